//! Failover: keeps a floating IP address or DNS records at the balancers that are ready.

mod assignment;
pub mod core;
pub mod driver;
pub mod leave;
pub mod probes;
mod settings;
pub mod standby;

pub use assignment::{Assignment, HeldBy, Holders, PublicDns};
pub use settings::{Records, Settings};
