//! TLS 1.3 between a node and a balancer. Both sides prove that they know the node's secret, its backend key.
//!
//! Two Ed25519 keys are derived from the backend key, one for each side. They are sent as raw public keys (RFC 7250).
//! The SNI contains the digest of the node's credential (pass), from which the balancer derives the backend key. The
//! credential itself follows after the handshake, encrypted. Sessions are never resumed, so each connection is checked
//! against the current cluster keys and the list of removed backends.

mod keys;

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::{Acceptor, AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::{AlertDescription, ClientConfig, ServerConfig, version};
use scrimp_model::pass::{BackendKey, Credentials, Pass, Removals};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, client, server};

#[cfg(feature = "testing")]
pub(crate) use self::keys::check_server_name;
use self::keys::{BalancerSide, Name, NodeSide};
use crate::socket::{self, Socket};
use crate::wire::{self, Hello, Names, Status};

/// The first byte of each TLS connection: the record type `handshake` (RFC 8446, 5.1).
pub const FIRST_BYTE: u8 = 22;

/// The record with the fatal alert `access_denied` (RFC 8446, 6).
const ACCESS_DENIED: [u8; 7] = [21, 3, 3, 0, 2, 2, 49];

/// The cryptography for tunnel connections. It offers only X25519, so that the client computes only one key share.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    Arc::new(CryptoProvider { kx_groups: vec![aws_lc_rs::kx_group::X25519], ..aws_lc_rs::default_provider() })
});

/// Why a node has dialed a balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The connection stays idle until the balancer uses it to reach one of the node's applications.
    Spare = 0,
    /// The node sends one request of the gossip protocol over TCP, and reads the response.
    Request = 1,
    /// A program of the node connects to an internal application.
    Use = 2,
    /// The node subscribes to the availability of the internal applications that it uses.
    Watch = 3,
    /// The node talks to the balancer's depot about releases.
    Releases = 4,
}

/// A TLS connection that a balancer has accepted from a node, after checking the node's credential.
#[derive(Debug)]
pub struct Accepted {
    /// The TLS stream, after its handshake.
    pub stream: server::TlsStream<Socket>,
    /// The node's credential. It was not revoked at the time of the handshake.
    pub pass: Arc<Pass>,
    /// Why the node has dialed.
    pub purpose: Purpose,
    /// The key with which the node has authenticated.
    pub(crate) key: BackendKey,
    /// The time that the node took to respond during the handshake.
    pub(crate) round_trip: Duration,
}

/// Why a balancer refuses a node. Both sides get it inside an error of the kind `PermissionDenied`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The node's key is not derived from any cluster key of the balancer. This refusal is not authenticated, so an
    /// attacker on the network path can forge it.
    #[error("the balancer does not accept the node's key")]
    UnknownKey,
    /// The node was removed from the cluster.
    #[error("the node was removed from the cluster")]
    Removed,
}

impl Refusal {
    /// Returns the refusal in an error of [`connect`] or [`accept`], or `None` if the error has another cause.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        Self::new(io::ErrorKind::PermissionDenied, refusal)
    }
}

/// Does the TLS handshake with a balancer, and waits until it has accepted this node's credential. Has no timeout.
///
/// # Errors
/// A [`Refusal`], or `InvalidData` if the other side is not a balancer of this cluster, or an error of the connection.
pub async fn connect(
    tcp: TcpStream,
    credentials: &Credentials,
    purpose: Purpose,
) -> io::Result<client::TlsStream<TcpStream>> {
    connect_for(tcp, credentials, purpose, None).await
}

/// Like [`connect`], but sends `names`, the internal applications that the node wants, right after the node's
/// credential. That saves a round trip.
pub(crate) async fn connect_for(
    tcp: TcpStream,
    credentials: &Credentials,
    purpose: Purpose,
    names: Option<&Names>,
) -> io::Result<client::TlsStream<TcpStream>> {
    socket::set_options(&tcp);

    let side = Arc::new(NodeSide::new(credentials)?);
    let name = side.name.to_string().try_into().map_err(io::Error::other)?;
    let mut config = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_protocol_versions(&[&version::TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(side.clone())
        .with_client_cert_resolver(side);
    config.resumption = Resumption::disabled();

    let mut stream = TlsConnector::from(Arc::new(config)).connect(name, tcp).await.map_err(alert_to_refusal)?;
    wire::send(&mut stream, &Hello { purpose, pass: Pass::clone(&credentials.pass) }).await?;
    if let Some(names) = names {
        wire::send(&mut stream, names).await?;
    }

    match wire::receive_status(&mut stream).await? {
        Status::Connected => Ok(stream),
        Status::Refused => Err(Refusal::Removed.into()),
        Status::Unknown => Err(wire::malformed()),
    }
}

/// Turns the TLS alert `access_denied` into a [`Refusal`]. A balancer sends that alert if it does not know this node's
/// key.
fn alert_to_refusal(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::AlertReceived(AlertDescription::AccessDenied)) => Refusal::UnknownKey.into(),
        _ => error,
    }
}

/// Does the TLS handshake as a balancer, and checks the node's credential. Has no timeout. A client without a valid SNI
/// is rejected before any costly public key operation.
///
/// # Errors
/// A [`Refusal`], or `InvalidData` for a malformed or forged handshake, or an error of the connection.
pub async fn accept(tcp: TcpStream, credentials: &Credentials, removals: &Removals) -> io::Result<Accepted> {
    socket::set_options(&tcp);
    let mut start = LazyConfigAcceptor::new(Acceptor::default(), Socket::new(tcp)).await?;

    let name = start.client_hello().server_name().and_then(Name::parse);
    let Some((digest, key)) = name.and_then(|name| Some((name.pass, name.find_key(&credentials.cluster_keys)?))) else {
        let _ = start.io.write_all(&ACCESS_DENIED).await;
        return Err(Refusal::UnknownKey.into());
    };

    let began = Instant::now();
    let mut stream = start.into_stream(server_config(&key)?).await?;
    let round_trip = began.elapsed();

    let Hello { purpose, pass } = wire::receive(&mut stream).await?;
    if pass.digest() != digest {
        return Err(wire::malformed());
    }
    if removals.revokes(&pass) {
        let _ = wire::send_status(&mut stream, Status::Refused).await;
        return Err(Refusal::Removed.into());
    }

    wire::send_status(&mut stream, Status::Connected).await?;
    Ok(Accepted { stream, pass: Arc::new(pass), purpose, key, round_trip })
}

fn server_config(key: &BackendKey) -> io::Result<Arc<ServerConfig>> {
    let side = Arc::new(BalancerSide::new(key)?);
    let own_key = Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&side.keys.balancer)));

    let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_protocol_versions(&[&version::TLS13])
        .map_err(io::Error::other)?
        .with_client_cert_verifier(side)
        .with_cert_resolver(own_key);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}
