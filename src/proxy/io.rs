//! I/O building blocks of the proxy: streams, buffer pools, splice, the PROXY protocol, timers and an LRU list.

pub(crate) mod alarm;
pub(crate) mod boundary;
pub(crate) mod buffer;
pub(crate) mod decimal;
pub(crate) mod discard;
pub(crate) mod lru;
pub(crate) mod notify;
pub(crate) mod proxy_protocol;
pub(crate) mod splice;
pub(crate) mod stream;
pub(crate) mod tls_socket;
pub(crate) mod tunnel;
