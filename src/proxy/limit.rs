//! Limits on file descriptors, memory, CPU time, disk, bandwidth, request rates and logins, and their fair sharing.

pub(crate) mod admission;
mod allowances;
pub(crate) mod clients;
mod disk_shares;
pub(crate) mod fair_queue;
pub(crate) mod handshakes;
pub(crate) mod hosts;
pub(crate) mod idle;
pub(crate) mod logins;
pub(crate) mod memory;
pub(crate) mod rates;
pub(crate) mod scheduler;
pub(crate) mod temporary_file;
pub(crate) mod throttle;
