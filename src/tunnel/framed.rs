//! Tunnel connections for HTTP/1.1, which stay open when the application closes its own connection.
//!
//! Many applications close their connection after each response, or after a few idle seconds. A new tunnel connection
//! would cost a TLS handshake, a round trip and slow start each time. So the bytes travel in frames, and "the application
//! has closed" is a frame too. The backend connects again when the next request arrives.
//!
//! ```text
//!  balancer                                     backend                  application
//!     │── Request, Data ───────────────────────────►│── connect if needed, write ──►│
//!     │◄─────────────────────────── Delivered, Data │◄──────────────────── response │
//!     │◄──────────────────────────── Closed or Reset│◄────────────────── FIN or RST │
//!     │── Close, unless the response allows reuse ─►│                               │
//!     │── Request, Data ───────────────────────────►│── connect is refused ────────►│
//!     │◄─────────────────────────────── NotDelivered│                               │
//! ```
//!
//! Only the balancer parses HTTP. The backend never writes a request twice. Its *receipt*, `Delivered` or `NotDelivered`,
//! says whether it has written a byte of it, and separates the frames of one request from those of the one before.
//!
//! - `frame` encodes and decodes the frames.
//! - `states` has the rules of both ends, without I/O.
//! - `balancer` and `backend` apply them to the sockets.

pub(crate) mod backend;
pub(crate) mod balancer;
pub(crate) mod frame;
mod states;
