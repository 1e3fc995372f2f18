//! HTTP/2 towards clients, and towards backends without TLS (`h2c`).
//!
//! The crate `h2` implements the protocol. These modules use it:
//!
//! - `client` serves a client's connection, `stream` one of its requests. `validate` checks requests and `incoming_body`
//!   receives bodies. `session` and `send_budget` hold the state that all streams of the connection share.
//!   `receive_window` lets distant peers send more at once.
//! - `connections` keeps connections to backends, `exchange` sends one request over one of them.
//! - `wire` is a connection that watches the frames of its peer. `frames` reads their heads and `hpack` some of their
//!   fields. `meter` ends connections whose peer causes useless work.

pub(crate) mod flood_meter;
pub(super) mod frames;
mod hpack;
pub(crate) mod incoming_body;
pub(crate) mod receive_window;
pub(crate) mod wire;
