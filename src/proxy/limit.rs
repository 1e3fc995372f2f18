//! Limits on file descriptors, memory, disk and bandwidth, and their fair sharing among clients.

pub(crate) mod admission;
pub(crate) mod clients;
mod disk_shares;
pub(crate) mod handshakes;
pub(crate) mod hosts;
pub(crate) mod idle;
pub(crate) mod memory;
pub(crate) mod temporary_file;
pub(crate) mod throttle;
