//! The parts of HTTP/2 that connections to clients (`server/http2`) and to backends (`forward/http2.rs`,
//! `upstream/http2_pool.rs`) share. The crate `h2` implements the protocol.
//!
//! - `wire` is the connection below `h2`, which inspects the peer's frames. `frames` parses their headers, and `hpack`
//!   some of their fields. `flood_meter` closes connections whose peer causes useless work.
//! - `incoming_body` receives bodies. `receive_window` grows the flow-control windows for peers with a long round-trip
//!   time.

pub(crate) mod flood_meter;
pub(super) mod frames;
mod hpack;
pub(crate) mod incoming_body;
mod pinned;
pub(crate) mod receive_window;
pub(crate) mod wire;
