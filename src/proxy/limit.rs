//! Limits on file descriptors, memory, disk and bandwidth, and their fair sharing among clients.

pub(crate) mod admission;
pub(crate) mod body_memory;
pub(crate) mod clients;
pub(crate) mod hosts;
pub(crate) mod idle;
pub(crate) mod temporary_file;
pub(crate) mod throttle;
