//! The documents that balancers share: their states, the certificates, the routes and the list of removed backends.
//!
//! - [`exchange()`] replicates the documents of one topic between the running balancers. The gossip carries the bytes.
//! - [`exchange_states`] uses that exchange for the state of each balancer.
//! - [`store`] keeps a document in the state directory and in the seed stores, for the time when no balancer runs.
//! - [`removals`] exchanges and stores the list of removed backends, and handles `scrimp revoke`.
//! - [`routes`] exchanges and stores the known routes.

mod exchange;
pub mod removals;
pub mod routes;
mod states;
pub mod store;

pub use exchange::{Reader, exchange};
pub use states::exchange_states;
