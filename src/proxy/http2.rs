//! The parts of HTTP/2 that connections to clients (`server/http2`) and to backends (`forward/http2.rs`,
//! `upstream/http2_pool.rs`) share. The crate `h2` implements the protocol.
//!
//! - `wire` is a connection that watches the frames of its peer. `frames` reads their heads and `hpack` some of their
//!   fields. `flood_meter` ends connections whose peer causes useless work.
//! - `incoming_body` receives bodies. `receive_window` lets distant peers send more at once.

pub(crate) mod flood_meter;
pub(super) mod frames;
mod hpack;
pub(crate) mod incoming_body;
mod pinned;
pub(crate) mod receive_window;
pub(crate) mod wire;
