//! Sockets, buffers and timers, and small tools for code that each request runs.

pub(crate) mod alarm;
pub(crate) mod buffer;
pub(crate) mod decimal;
pub(crate) mod discard;
pub(crate) mod lru;
pub(crate) mod notify;
pub(crate) mod proxy_protocol;
pub(crate) mod splice;
pub(crate) mod stream;
