//! The documents that balancers share: their states, the certificates and the removals.
//!
//! - [`exchange()`] replicates the documents of one topic between the running balancers. The gossip carries the bytes.
//! - [`exchange_states`] uses it for the state of each balancer.
//! - [`store`] keeps a document in the state directory and in the seed stores, for the time when no balancer runs.
//! - [`removals`] uses both for the list of removed backends, and answers `scrimp remove`.

mod exchange;
pub mod removals;
mod states;
pub mod store;

pub use exchange::{Reader, exchange};
pub use states::exchange_states;
