//! The tunnel: TLS connections that a backend dials to each balancer, and over which the balancer reaches its
//! applications. The backend identifies itself with its *pass* (credential). An idle tunnel connection is called a
//! *spare*.
//!
//! ```text
//!  backend (Agent)                                balancer (Tunnels)
//!     │── TLS 1.3 handshake, then the pass ──────────►│
//!     │◄──────────────────────────────── accepted ────│   the connection waits as a spare
//!     │◄──────── name and port of an application ─────│   a client needs a connection
//!     │── connected, refused or unknown ─────────────►│
//!     │◄═════════ the bytes of the client ═══════════►│
//! ```
//!
//! Each connection to an application has its own TLS connection, so no request waits for another. The TLS alert
//! `close_notify` stands for a TCP half close. A balancer that runs out of spares requests more over the gossip.
//! When a backend's scrimp crashes, its tunnelled applications are out of rotation at once. Direct ones take about 5 s.
//!
//! - [`tls`] authenticates both sides. `wire` defines the messages.
//! - [`Tunnels`] keeps the spares of a balancer.
//! - [`AliasListeners`] let nginx and HAProxy connect through the tunnel.
//! - [`Agent`] dials the spares of a backend. `relay` connects a spare to an application.
//! - `client_watch` ends a relay whose client is gone.
//! - [`Framing`] keeps a connection for HTTP/1.1 open when the application closes its own.
//! - [`UseListeners`] accept the connections of programs to internal applications, and a [`Broker`] on a balancer
//!   relays them.
//! - [`udp`] carries the datagrams of an application through one connection.
//! - A [`ReleaseStream`] connects a node to a balancer's depot.

mod agent;
mod aliases;
mod broker;
mod client_watch;
mod forgotten;
mod framed;
pub mod losses;
mod relay;
mod releases;
mod shared_time;
mod socket;
#[cfg(test)]
mod tests;
pub mod tls;
mod tunnels;
pub mod udp;
mod uses;
mod wire;

use std::sync::Once;

use scrimp_model::member::NodeId;

pub use self::agent::Agent;
pub use self::agent::dialer::{connected_balancers, wait_for_renewed_tunnels};
pub use self::aliases::AliasListeners;
pub use self::aliases::gate::ExternalProxy;
pub use self::broker::Broker;
pub use self::framed::balancer::Framing;
pub use self::releases::{ReleaseClient, ReleaseStream};
pub use self::socket::{Connection, InUse, READ_AHEAD_BYTES, Socket, reset_if_delivered};
pub use self::tunnels::{Frames, Tunnels};
pub use self::uses::{InternalClient, UseListeners};
#[cfg(feature = "testing")]
pub use self::wire::check as check_messages;

/// Maximum number of connections that a backend dials to one balancer at the same time.
pub const DIALS_MAX: usize = 256;

/// A balancer's request that a backend dial more tunnel connections, because the balancer has no idle one (spare) left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpareRequest {
    /// The other node. For the balancer that sends this request, it is the backend. For the backend that receives it,
    /// it is the balancer.
    pub node: NodeId,
    /// The number of clients that wait for a connection.
    pub waiting: u16,
}

/// Raises a backend's limit of file descriptors as far as possible. Call this only when many are needed, because
/// programs that the node starts later inherit the limit, and some programs cannot cope with a high limit.
fn raise_descriptor_limit() {
    static RAISED: Once = Once::new();
    RAISED.call_once(|| _ = scrimp_sys::descriptors::raise_limit());
}
