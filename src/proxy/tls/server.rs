//! TLS termination: does the handshake with clients, selects certificates by SNI, and reloads them without a restart.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use scrimp_model::certificate::Managed;
use scrimp_model::name::Port;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsStream;
use tokio_rustls::rustls::crypto::aws_lc_rs::{self, cipher_suite, kx_group};
use tokio_rustls::rustls::crypto::{CryptoProvider, SupportedKxGroup};
use tokio_rustls::rustls::server::{Accepted, Acceptor, ClientHello, NoServerSessionStorage, ResolvesServerCert};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{self, HandshakeKind, NamedGroup, ServerConfig, SupportedCipherSuite};
use tokio_rustls::server::StartHandshake;

use crate::io::stream::{ALPN_HTTP2, Stream};
use crate::io::tls_socket::TlsSocket;
use crate::limit::fair_queue::Work;
use crate::limit::handshakes::Handshakes;
use crate::limit::memory::{Account, Charge};
use crate::limit::scheduler;
use crate::settings::Timeouts;
use crate::tls::table::{Acme, Files, Table, challenge_certificate, host_of};
use crate::tls::{TlsError, refusal};
use crate::worker::Worker;

/// The ALPN protocols, the preferred one first.
const ALPN: &[&[u8]] = &[ALPN_HTTP2, b"http/1.1", b"http/1.0"];

/// The ALPN protocol of the ACME TLS-ALPN-01 challenge (RFC 8737).
const ALPN_ACME: &[u8] = b"acme-tls/1";

/// The cipher suites of Mozilla's intermediate profile in its order, without DHE, which no client needs any more. The
/// server's order takes precedence, because OpenSSL clients would choose AES-256, which costs more CPU time and
/// protects no better.
const SUITES: [SupportedCipherSuite; 9] = [
    cipher_suite::TLS13_AES_128_GCM_SHA256,
    cipher_suite::TLS13_AES_256_GCM_SHA384,
    cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    cipher_suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
];

/// How many bytes are read at once.
const READ_BYTES: usize = 4096;

/// Memory of a handshake's task and state, without the bytes that the client has sent.
const HANDSHAKE_BYTES: usize = 10 * 1024;

/// How long the proxy keeps reading from a client whose handshake it has rejected, before it closes the connection.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of bytes that the proxy discards from a client whose handshake it has rejected.
const LINGER_BYTES_MAX: usize = 64 * 1024;

/// The key exchange groups for most clients. P-384 is left out, because rustls would prefer it to the group of the
/// client's key share. That would cost a round trip for a `HelloRetryRequest`, and several times the CPU time.
/// rustls also prefers ML-KEM to the client's key share, but there the round trip buys post-quantum security.
const KEY_EXCHANGE_GROUPS: &[&dyn SupportedKxGroup] =
    &[kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1];

/// The key exchange groups for clients that prefer P-384, or have no other group.
const P384_KEY_EXCHANGE_GROUPS: &[&dyn SupportedKxGroup] = &[kx_group::X25519MLKEM768, kx_group::SECP384R1];

/// The fatal alert `decode_error` (RFC 8446, 6.2), in a record of TLS 1.2.
const DECODE_ERROR: [u8; 7] = [21, 3, 3, 0, 2, 2, 50];

/// Terminates the TLS connections of clients.
#[derive(Debug)]
pub(crate) struct Server {
    config: Arc<ServerConfig>,
    /// The configuration with [`P384_KEY_EXCHANGE_GROUPS`]. It has its own key for session tickets.
    p384_config: Arc<ServerConfig>,
    certificates: Arc<Certificates>,
    /// The certificates from files and from ACME, from which `certificates` is built.
    sources: Mutex<Sources>,
    handshakes: Handshakes,
}

/// All certificates, grouped by their origin.
#[derive(Debug, Default)]
struct Sources {
    files: Files,
    acme: Acme,
}

impl Sources {
    fn table(&self) -> Table {
        Table::new(&self.files, &self.acme)
    }
}

/// The certificates in use. A change affects new handshakes, but no open connections.
#[derive(Debug)]
struct Certificates(ArcSwap<Table>);

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.load().resolve(&hello)
    }
}

impl Server {
    pub(super) fn new(files: Files) -> Result<Self, TlsError> {
        let sources = Sources { files, acme: Acme::default() };
        let certificates = Arc::new(Certificates(ArcSwap::from_pointee(sources.table())));
        let config_with = |groups| {
            let config = config(Arc::clone(&certificates), groups);
            config.map(Arc::new).map_err(|error| TlsError(vec![error.to_string().into()]))
        };

        Ok(Self {
            config: config_with(KEY_EXCHANGE_GROUPS)?,
            p384_config: config_with(P384_KEY_EXCHANGE_GROUPS)?,
            certificates,
            sources: Mutex::new(sources),
            handshakes: Handshakes::default(),
        })
    }

    /// Returns the certificates in use.
    pub(super) fn table(&self) -> Guard<Arc<Table>> {
        self.certificates.0.load()
    }

    /// Replaces the certificates from files.
    ///
    /// # Errors
    /// A new certificate has expired or is not valid yet. The current ones stay in use then.
    pub(super) fn replace_files(&self, files: Files) -> Result<(), TlsError> {
        self.update(|sources| {
            sources.files.check_replacement(&files)?;
            sources.files = files;
            Ok(())
        })
    }

    /// Replaces the ACME certificates. New handshakes use them.
    pub(crate) fn replace_managed(&self, managed: Arc<Managed>) {
        self.update(|sources| sources.acme = sources.acme.next(managed));
    }

    /// Applies `change` to the sources of certificates, and rebuilds the table of certificates in use.
    fn update<T>(&self, change: impl FnOnce(&mut Sources) -> T) -> T {
        let mut sources = self.sources.lock();
        let result = change(&mut sources);
        self.certificates.0.store(Arc::new(sources.table()));
        result
    }

    /// Does the TLS handshake of a connection that was accepted at `since`. If it fails, sends the client an alert or
    /// error page where possible, counts the failure and returns `None`.
    pub(crate) async fn accept(
        &self,
        worker: &Worker,
        account: &Rc<Account>,
        client: TcpStream,
        port: Port,
        since: Instant,
    ) -> Option<Stream> {
        let shared = &worker.shared;
        let counters = &shared.counters;
        let config = shared.config.load_full();
        let _state = account.charge(HANDSHAKE_BYTES);

        let slot = self.handshakes.begin(account.network(), shared.admission.handshake_limit());
        let result = tokio::select! {
            biased;
            result = self.handshake(worker, client, account.charge(0), port, since, &config.timeouts) => result,
            () = slot.evicted() => {
                counters.connections_ended.inc();
                Err(HandshakeEnd::Dropped)
            }
        };

        match result {
            Ok(stream) => {
                counters.tls_handshakes.inc();
                if stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed) {
                    counters.tls_resumed.inc();
                }
                Some(Stream::from(stream))
            }
            Err(end) => {
                match end {
                    HandshakeEnd::Closed => {}
                    HandshakeEnd::Validated(..) => counters.tls_handshakes.inc(),
                    HandshakeEnd::Dropped | HandshakeEnd::Rejected(..) => counters.tls_failures.inc(),
                }

                if let HandshakeEnd::Rejected(client, reply) | HandshakeEnd::Validated(client, reply) = end {
                    linger(client, &reply).await;
                }
                None
            }
        }
    }

    /// Returns the configuration with the key exchange groups for a client. Two kinds of clients also need a special
    /// certificate: those without SNI, which get the one for this balancer's address, and CAs that validate a
    /// TLS-ALPN-01 challenge.
    fn config_for(&self, hello: &ClientHello<'_>, client: &TcpStream) -> Arc<ServerConfig> {
        let base = if prefers_p384(hello) { &self.p384_config } else { &self.config };

        let table = self.table();
        let special = match hello.server_name().map(host_of) {
            None => {
                let local = client.local_addr().map(|address| address.ip());
                local.ok().and_then(|ip| table.of_address(ip)).map(|key| (Arc::clone(key), ALPN))
            }
            Some(name) if hello.alpn().is_some_and(|offered| offered.eq([ALPN_ACME])) => {
                let digest = table.alpn_digest(name);
                digest.and_then(|digest| challenge_certificate(name, digest)).map(|key| (key, &[ALPN_ACME][..]))
            }
            Some(_) => None,
        };
        let Some((key, protocols)) = special else { return Arc::clone(base) };

        let mut config = ServerConfig::clone(base);
        config.cert_resolver = Arc::new(SingleCertAndKey::from(key));
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Arc::new(config)
    }

    /// Reads the `ClientHello` and completes the handshake. `charge` accounts for the buffers of rustls.
    async fn handshake(
        &self,
        worker: &Worker,
        client: TcpStream,
        charge: Charge,
        port: Port,
        since: Instant,
        timeouts: &Timeouts,
    ) -> Result<TlsStream<TlsSocket>, HandshakeEnd> {
        let deadline = since + timeouts.header.max(timeouts.first_byte);
        let first_byte_deadline = since + timeouts.first_byte;
        let accepted =
            match read_hello(&client, &charge, port, self.table().has_any(), first_byte_deadline, deadline).await {
                Ok(accepted) => accepted,
                Err(HelloError::Closed) => return Err(HandshakeEnd::Closed),
                Err(HelloError::TimedOut) => return Err(HandshakeEnd::Dropped),
                Err(HelloError::Rejected(reply)) => return Err(HandshakeEnd::Rejected(client, reply)),
            };

        // The key exchange and the signature are the expensive part. Do them in the time of the site that the client
        // asks for, so that a flood of handshakes does not delay the new connections of other sites.
        let owner = worker.owner_of_host(port, accepted.client_hello().server_name().map_or("", host_of));
        if scheduler::assign(Work::of(owner)) {
            tokio::task::yield_now().await;
        }

        let config = self.config_for(&accepted.client_hello(), &client);
        let hello_bytes = charge.bytes();
        let client = TlsSocket::to_client(client, charge, hello_bytes);
        let rest = StartHandshake::from_parts(accepted, client).into_stream(config).into_fallible();

        match timeout_at(deadline, rest).await {
            // A CA needs only the handshake to validate a TLS-ALPN-01 challenge, so close its connection right away.
            Ok(Ok(stream)) if stream.get_ref().1.alpn_protocol() == Some(ALPN_ACME) => {
                let (client, mut connection) = stream.into_inner();
                let mut reply = Vec::new();
                connection.send_close_notify();
                let _ = connection.write_tls(&mut reply);
                Err(client.into_tcp().map_or(HandshakeEnd::Dropped, |tcp| HandshakeEnd::Validated(tcp, reply)))
            }
            Ok(Ok(stream)) => Ok(stream.into()),
            // rustls has sent an alert. Give the client time to read it, since closing now could cause a reset.
            Ok(Err((_, client))) => {
                Err(client.into_tcp().map_or(HandshakeEnd::Dropped, |tcp| HandshakeEnd::Rejected(tcp, Vec::new())))
            }
            Err(_) => Err(HandshakeEnd::Dropped),
        }
    }
}

/// Whether P-384 is the first of the client's key exchange groups, among the elliptic curves that this server has.
fn prefers_p384(hello: &ClientHello<'_>) -> bool {
    let curves = [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1];
    let first_curve = hello.named_groups().unwrap_or_default().iter().find(|group| curves.contains(group));
    first_curve == Some(&NamedGroup::secp384r1)
}

fn config(
    certificates: Arc<Certificates>,
    groups: &[&'static dyn SupportedKxGroup],
) -> Result<ServerConfig, rustls::Error> {
    let provider =
        CryptoProvider { cipher_suites: SUITES.to_vec(), kx_groups: groups.to_vec(), ..aws_lc_rs::default_provider() };
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .with_no_client_auth()
        .with_cert_resolver(certificates);

    config.ignore_client_order = true;
    config.alpn_protocols = ALPN.iter().map(|protocol| protocol.to_vec()).collect();

    // Session resumption uses tickets, encrypted with a key that rotates every few hours. The proxy stores no sessions.
    config.ticketer = aws_lc_rs::Ticketer::new()?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(config)
}

/// How a handshake ended if it yields no connection for requests.
enum HandshakeEnd {
    /// The client left before it had sent a `ClientHello`, perhaps because it only checked whether the port is open.
    Closed,
    /// The client was too slow, or its handshake was evicted. The connection is closed without a reply.
    Dropped,
    /// The handshake failed. The client gets these bytes as a last reply; they are empty if rustls has already sent an
    /// alert.
    Rejected(TcpStream, Vec<u8>),
    /// The client is a CA that has validated a TLS-ALPN-01 challenge. The bytes are the `close_notify` to send to it.
    Validated(TcpStream, Vec<u8>),
}

/// Why a `ClientHello` could not be read.
enum HelloError {
    Closed,
    TimedOut,
    /// The input is invalid. The client gets these bytes as a reply: a TLS alert, or an error page for plain HTTP.
    Rejected(Vec<u8>),
}

/// Reads a `ClientHello`, and adds its size to `charge`. Its first bytes must arrive by `first_byte_deadline`, and all
/// of it by `hello_deadline`.
async fn read_hello(
    client: &TcpStream,
    charge: &Charge,
    port: Port,
    has_certificates: bool,
    first_byte_deadline: Instant,
    hello_deadline: Instant,
) -> Result<Accepted, HelloError> {
    let mut acceptor = Acceptor::default();
    let mut is_first = true;
    let mut parse = |bytes: &[u8]| {
        if std::mem::take(&mut is_first) && refusal::is_http(bytes) {
            return Err(HelloError::Rejected(refusal::page(bytes, port, has_certificates)));
        }
        feed(&mut acceptor, bytes).map_err(HelloError::Rejected)
    };

    let mut deadline = first_byte_deadline;
    loop {
        timeout_at(deadline, client.readable())
            .await
            .map_err(|_| HelloError::TimedOut)?
            .map_err(|_| HelloError::Closed)?;

        // Declare the buffer after the await, so that it is not part of the future while the client is silent.
        let mut buffer = [0; READ_BYTES];
        match client.try_read(&mut buffer) {
            Ok(0) => return Err(HelloError::Closed),
            Ok(count) => {
                // Extend the deadline only after a successful read: a new socket is reported as readable even if
                // nothing has arrived.
                deadline = hello_deadline;
                charge.set(charge.bytes() + count);
                if let Some(accepted) = parse(buffer.get(..count).unwrap_or_default())? {
                    return Ok(accepted);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return Err(HelloError::Closed),
        }
    }
}

/// Passes bytes to rustls. Returns the `ClientHello` once it is complete. The error is the TLS alert to send to the
/// client.
fn feed(acceptor: &mut Acceptor, mut bytes: &[u8]) -> Result<Option<Accepted>, Vec<u8>> {
    // Stop early if rustls takes no more bytes, which happens when its buffer is full without a complete message.
    while !bytes.is_empty() && acceptor.read_tls(&mut bytes).is_ok_and(|count| count > 0) {}

    match acceptor.accept() {
        // Reject the client if rustls has not taken all bytes, because the remainder would be lost.
        Ok(_) if !bytes.is_empty() => Err(DECODE_ERROR.to_vec()),
        Ok(accepted) => Ok(accepted),
        Err((_, mut alert)) => {
            let mut reply = Vec::new();
            let _ = alert.write_all(&mut reply);
            Err(if reply.is_empty() { DECODE_ERROR.to_vec() } else { reply })
        }
    }
}

/// Sends a last `reply`, and discards a little of what the client still sends. Closing at once could cause a reset that
/// destroys the reply.
async fn linger(mut client: TcpStream, reply: &[u8]) {
    let sending = async {
        if client.write_all(reply).await.is_err() || client.shutdown().await.is_err() {
            return;
        }

        let mut allowed = LINGER_BYTES_MAX;
        while client.readable().await.is_ok() {
            let mut buffer = [0; READ_BYTES];
            match client.try_read(&mut buffer) {
                Ok(0) => return,
                Ok(count) if count < allowed => allowed -= count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(_) | Err(_) => return,
            }
        }
    };

    let _ = timeout(LINGER_TIMEOUT, sending).await;
}
