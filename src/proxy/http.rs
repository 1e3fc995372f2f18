//! Parses and writes HTTP messages: heads, headers, bodies, and the proxy's own error pages.
//!
//! Both versions of HTTP use these modules. Connections are served in `server`.

pub(super) mod body;
pub(super) mod body_timeout;
pub(super) mod chunked;
pub(super) mod date;
pub(super) mod forwarded;
pub(super) mod head;
pub(super) mod header_index;
pub(super) mod headers;
pub(super) mod names;
pub(super) mod own_response;
pub(super) mod page;
pub(super) mod request;
pub(super) mod request_id;
#[cfg(feature = "testing")]
pub mod testing;
pub(super) mod write;
