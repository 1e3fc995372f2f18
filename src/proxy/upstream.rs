//! Connections to backends: connecting, connection pools and retry limits.

pub(crate) mod connect;
pub(crate) mod drain;
pub(crate) mod http1_pool;
pub(crate) mod http2_pool;
pub(crate) mod private;
pub(crate) mod removal;
pub(crate) mod retries;
