//! Failover: keeps a floating IP address or DNS records at the balancers that are ready.

pub mod core;
pub mod driver;
pub mod leave;
mod place;
pub mod probes;
mod settings;

pub use place::Place;
pub use settings::{Records, Settings};
