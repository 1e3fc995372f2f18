//! The documents that balancers share: their states, the certificates, the routes and the removals.
//!
//! - [`exchange()`] replicates the documents of one topic between the running balancers. The gossip carries the bytes.
//! - [`exchange_states`] uses it for the state of each balancer.
//! - [`store`] keeps a document in the state directory and in the seed stores, for the time when no balancer runs.
//! - [`removals`] uses both for the list of removed backends, and answers `scrimp remove`.
//! - [`routes`] uses both for the known routes.

mod exchange;
pub mod removals;
pub mod routes;
mod states;
pub mod store;

pub use exchange::{Reader, exchange};
pub use states::exchange_states;
