//! Failover: keeps a floating IP address or DNS records at the balancers that are ready.

mod assignment;
pub mod core;
pub mod driver;
pub mod leave;
pub mod probes;
mod settings;

pub use assignment::Assignment;
pub use settings::{Records, Settings};
