//! TLS termination for clients, with certificates selected by SNI, and TLS towards backends, whose certificates are
//! verified. Within the proxy, only this module and `io::stream` use rustls.

mod backends;
mod hello;
mod load;
mod names;
mod refusal;
mod server;
mod table;

use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use arc_swap::ArcSwap;
pub(crate) use backends::BackendHello;
use backends::Backends;
use bytes::{Bytes, BytesMut};
use hello::Hello;
use scrimp_model::Failure;
use scrimp_model::app::IpProtocol;
use scrimp_model::name::{Hostname, Port};
use scrimp_pools::backend::Backend;
use scrimp_pools::pool::{Pools, PortRoutes};
use server::Server;
use table::{Files, host_of};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsStream;

use crate::io::stream::Stream;
use crate::io::tls_socket::Carrier;
use crate::limit::memory::Charge;
use crate::settings::{Config, Timeouts};

/// All errors found in the certificates. Each one reports the file and how to fix it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", Vec::from_iter(.0.iter().map(ToString::to_string)).join("\n"))]
pub struct TlsError(pub Vec<Failure>);

/// Loads all certificates in `config`, and checks them.
///
/// # Errors
/// All errors, including certificates that have expired.
pub fn check(config: &Config) -> Result<(), TlsError> {
    let files = Files::load(&config.certificates);
    let backends = Backends::load(&config.backend_tls);

    let mut errors = Vec::new();
    match &files {
        Ok(files) => errors.extend(files.validity_errors().map(Failure::from)),
        Err(TlsError(more)) => errors.extend_from_slice(more),
    }
    if let Err(TlsError(more)) = backends {
        errors.extend(more);
    }

    if errors.is_empty() { Ok(()) } else { Err(TlsError(errors)) }
}

/// Loads all certificates in `config`, as the proxy does when it starts.
///
/// # Errors
/// If the proxy could not start with them.
pub fn load(config: &Config) -> Result<(), TlsError> {
    Tls::new(config).map(drop)
}

/// TLS on both sides of the proxy.
#[derive(Debug)]
pub(super) struct Tls {
    pub(super) server: Server,
    backends: ArcSwap<Backends>,
}

impl Tls {
    /// Loads the certificates in `config`. Expired or not yet valid certificates are served anyway: a machine that
    /// restarts after a failed renewal should serve as much as possible.
    pub(super) fn new(config: &Config) -> Result<Self, TlsError> {
        let files = Files::load(&config.certificates)?;
        Ok(Self { server: Server::new(files)?, backends: ArcSwap::from_pointee(Backends::load(&config.backend_tls)?) })
    }

    /// Loads all certificates again. Changes nothing if there is an error.
    pub(super) fn reload(&self, config: &Config) -> Result<(), TlsError> {
        let files = Files::load(&config.certificates)?;
        let backends = Backends::load(&config.backend_tls)?;

        self.server.replace_files(files)?;
        self.backends.store(backends.into());
        Ok(())
    }

    /// Whether there are certificates from files.
    pub(super) fn has_files(&self) -> bool {
        self.server.table().has_files()
    }

    /// Whether an HTTP port uses TLS. With certificates from files, every port except 80 does. Port 443 does even
    /// without a certificate, so that it never serves plain HTTP.
    pub(super) fn is_tls_port(&self, port: Port, config: &Config) -> bool {
        port != config.https.clear_port && (port == config.https.tls_port || self.server.table().has_files())
    }

    /// Does the TLS handshake of a new connection to a backend, and verifies its certificate.
    pub(super) async fn connect(
        &self,
        carrier: Carrier,
        backend: &Backend,
        hello: BackendHello<'_>,
    ) -> std::io::Result<Stream> {
        // Hold a reference to the current settings, because a reload may replace them during the handshake.
        let backends = self.backends.load_full();
        backends.connect(carrier, backend, hello).await
    }

    /// Whether a client's connection may carry a request for `host` (lower case, no port, no final dot). If not, the
    /// client gets status 421 and must open another connection.
    pub(super) fn covers(&self, client: &ClientEncryption, host: &str) -> bool {
        match client {
            ClientEncryption::Plain => true,
            ClientEncryption::Tls { sni } => self.server.table().covers(sni.as_deref(), host),
        }
    }

    /// Returns port 80 if it must be open although no application uses it: to redirect clients to HTTPS, or to respond
    /// to ACME HTTP-01 challenges. Like every other port, it stays closed until a starting balancer has computed its
    /// first real pools, because during an upgrade the old process still serves it.
    pub(super) fn extra_port(&self, config: &Config, pools: &Pools) -> Option<Port> {
        let https = &config.https;
        let table = self.server.table();

        let has_site = matches!(pools.tcp_port_routes(https.tls_port), Some(PortRoutes::Http(_)));
        let is_needed = table.has_managed() || (has_site && https.redirect && table.has_files());
        let is_free = pools.tcp_port_routes(https.clear_port).is_none()
            && !pools.local_ports.contains_key(&(https.clear_port, IpProtocol::Tcp));

        (is_needed && is_free && !pools.is_provisional).then_some(https.clear_port)
    }

    /// Whether any certificate covers `host`.
    pub(super) fn has_certificate_for(&self, host: &str) -> bool {
        self.server.table().has_certificate_for(host)
    }

    /// Whether clients may be redirected to HTTPS for `host`. That requires a certificate from a file, or one that
    /// every balancer has.
    pub(super) fn is_secure(&self, host: &str) -> bool {
        self.server.table().is_secure(host)
    }

    /// Whether responses on this connection may carry the HSTS header.
    pub(super) fn may_send_hsts(&self, client: &ClientEncryption) -> bool {
        let table = self.server.table();
        match client {
            ClientEncryption::Plain => false,
            ClientEncryption::Tls { sni } => {
                sni.as_deref().map_or_else(|| table.has_files(), |sni| table.is_secure(sni))
            }
        }
    }

    /// Returns the ACME account's thumbprint, the last part of the response to an HTTP-01 challenge (RFC 8555, 8.1).
    /// `None` if this balancer does not use ACME.
    pub(super) fn thumbprint(&self) -> Option<String> {
        self.server.table().managed.thumbprint.as_deref().map(str::to_owned)
    }

    /// Whether this balancer responds to a CA's validation request for `host` itself: see
    /// [`scrimp_model::certificate::Managed::reserves`].
    pub(super) fn reserves_validation(&self, host: &str, token: Option<&str>) -> bool {
        self.server.table().managed.reserves(host, token)
    }
}

/// Whether a client's connection uses TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ClientEncryption {
    /// Without TLS.
    Plain,
    /// With TLS. `sni` is the client's server name indication, without a final dot.
    Tls { sni: Option<Rc<str>> },
}

impl ClientEncryption {
    pub(super) fn of(stream: &Stream) -> Self {
        match stream {
            Stream::Tls(tls) => Self::Tls {
                sni: match &**tls {
                    TlsStream::Server(tls) => tls.get_ref().1.server_name().map(host_of).map(Rc::from),
                    TlsStream::Client(_) => None,
                },
            },
            Stream::Plain(_) | Stream::Tunnel(_) => Self::Plain,
        }
    }
}

/// How long to wait for a `ClientHello` from a client that may expect the server to speak first, as with MySQL, SMTP
/// and SSH.
const GREETING_WAIT: Duration = Duration::from_secs(2);

/// Reads from a TCP client until its SNI is known, or until it is clear that it does not use TLS. Returns all bytes
/// that were read, which the backend must get, and the SNI.
///
/// Returns `None` if the client has closed its connection or timed out, counted from `since`. With `may_be_silent`, a
/// client that sends nothing for 2 s counts as having no SNI instead.
pub(super) async fn read_sni(
    client: &TcpStream,
    since: Instant,
    timeouts: &Timeouts,
    may_be_silent: bool,
    charge: &Charge,
) -> Option<(Bytes, Option<Hostname>)> {
    /// Size of each read from the client while looking for its SNI.
    const READ_BYTES: usize = 2048;

    let mut received = BytesMut::new();
    loop {
        // The client is silent if no bytes have been read yet. Readiness does not tell, because a new socket is
        // reported as readable even if nothing has arrived.
        let is_silent = received.is_empty();
        let wait = match is_silent {
            true if may_be_silent => GREETING_WAIT.min(timeouts.first_byte),
            true => timeouts.first_byte,
            false => timeouts.first_byte.max(timeouts.header),
        };
        match timeout_at(since + wait, client.readable()).await {
            Ok(readable) => readable.ok()?,
            Err(_) if is_silent && may_be_silent => return Some((Bytes::new(), None)),
            Err(_) => return None,
        }

        received.reserve(READ_BYTES);
        charge.set(received.capacity());
        match client.try_read_buf(&mut received) {
            Ok(0) => return None,
            Ok(_) => match hello::read(&received) {
                Hello::Incomplete => {}
                Hello::Tls(name) => return Some((received.freeze(), name)),
                Hello::Other => return Some((received.freeze(), None)),
            },
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(_) => return None,
        }
    }
}

/// Entry points for tests and the fuzzer.
#[cfg(any(test, feature = "testing"))]
pub mod testing {
    use tokio_rustls::rustls::server::Acceptor;

    use super::hello::{self, Hello};

    /// Finds the SNI in a `ClientHello`. Returns `None` if the message is incomplete, and `Some(None)` if it holds no
    /// name.
    ///
    /// # Panics
    /// If rustls finds another name.
    #[must_use]
    pub fn name_in_hello(bytes: &[u8]) -> Option<Option<String>> {
        let ours = hello::read(bytes);
        let theirs = by_rustls(bytes);

        match (&ours, &theirs) {
            (Hello::Tls(ours), Some(theirs)) => {
                let ours = ours.as_ref().map(|name| name.as_str().to_owned());
                assert_eq!(ours, *theirs, "rustls reads another name");
            }
            (Hello::Incomplete, Some(_)) => panic!("the message is complete"),
            // These differences are expected: our parser rejects some messages that rustls accepts, and skips parts
            // that rustls validates.
            (Hello::Other, _) | (_, None) => {}
        }

        match ours {
            Hello::Incomplete => None,
            Hello::Other => Some(None),
            Hello::Tls(name) => Some(name.map(|name| name.as_str().to_owned())),
        }
    }

    fn by_rustls(mut bytes: &[u8]) -> Option<Option<String>> {
        let mut acceptor = Acceptor::default();
        while !bytes.is_empty() && acceptor.read_tls(&mut bytes).is_ok_and(|count| count > 0) {}
        let accepted = acceptor.accept().ok()??;
        Some(accepted.client_hello().server_name().map(|name| name.trim_end_matches('.').to_ascii_lowercase()))
    }
}
