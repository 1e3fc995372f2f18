//! TLS towards backends: verifies certificates, and does the handshake.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use rustls_pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use scrimp_model::Failure;
use scrimp_model::app::Transport;
use scrimp_model::certificate::{BackendTls, public_key_info};
use scrimp_model::name::Hostname;
use scrimp_pools::backend::Backend;
use tokio::sync::OnceCell;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    self, AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use tokio_rustls::{TlsConnector, TlsStream};
use webpki::RawPublicKeyEntity;

use crate::io::stream::{ALPN_HTTP2, Stream};
use crate::io::tls_socket::{Carrier, TlsSocket};
use crate::tls::TlsError;

/// The ALPN identifier of HTTP/1.1.
const ALPN_HTTP: &[u8] = b"http/1.1";

/// The parts of a handshake with a backend or its tunnel that depend on the request.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BackendHello<'a> {
    /// The host of the request, for SNI, if the application has domains and the connection serves only this host.
    pub(crate) host: Option<&'a str>,
    /// Whether the connection is for HTTP/2. The backend must then agree to that by ALPN (RFC 9113, 3.2).
    pub(crate) is_http2: bool,
    /// Whether a tunnel connection carries HTTP/1.1 in frames: see [`scrimp_tunnel::Framing`].
    pub(crate) is_framed: bool,
}

impl BackendHello<'_> {
    /// Returns the handshake for a request to `backend` without an `Upgrade` header. Leaves the host unset.
    #[inline]
    pub(crate) fn ordinary(backend: &Backend) -> Self {
        let is_framed = backend.tunnel.is_some() && backend.protocol.is_framed_in_tunnel();
        Self { host: None, is_http2: backend.protocol.is_http2(), is_framed }
    }
}

/// TLS towards backends.
#[derive(Debug)]
pub(super) struct Backends {
    /// The name that the certificates of all backends must have, if it is set.
    name: Option<Hostname>,
    source: Source,
    /// Created when the first backend needs TLS, because most clusters have none, and the system's CA certificates take
    /// memory.
    clients: OnceCell<Clients>,
}

/// The source of the certificates that are trusted when backends are verified.
#[derive(Debug)]
enum Source {
    /// The CAs that the system trusts.
    System,
    /// A CA bundle, which may also hold the backends' own certificates.
    File(Vec<CertificateDer<'static>>),
    /// Certificates are not verified.
    Unverified,
}

/// The rustls client configurations, which differ only in the ALPN protocol that they offer.
#[derive(Debug)]
struct Clients {
    http: Arc<ClientConfig>,
    http2: Arc<ClientConfig>,
    tcp: Arc<ClientConfig>,
    verifier: Arc<Verifier>,
}

impl Backends {
    pub(super) fn load(config: &BackendTls) -> Result<Self, TlsError> {
        let source = match (&config.ca, config.verify) {
            (_, false) => Source::Unverified,
            (Some(file), true) => Source::File(load_ca_bundle(file)?),
            (None, true) => Source::System,
        };
        let name = config.server_name.clone();
        Ok(Self { name, source, clients: OnceCell::new() })
    }

    /// Does the TLS handshake of a new connection to a backend, and verifies its certificate. An error has the kind
    /// `InvalidData`, and includes a suggested fix if the cause is the certificate or missing support for HTTP/2.
    pub(super) async fn connect(
        &self,
        carrier: Carrier,
        backend: &Backend,
        hello: BackendHello<'_>,
    ) -> io::Result<Stream> {
        self.handshake(carrier, backend, hello).await.map_err(|error| {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            let fix = match cause {
                Some(rustls::Error::InvalidCertificate(_)) => {
                    let names: Vec<_> =
                        self.names(backend, hello.host).iter().map(|name| name.to_str().into_owned()).collect();
                    let names = names.join(" or ");
                    format!("; it must be for {names} and from a CA that this machine, or lb.backend-tls.ca, knows")
                }
                Some(
                    rustls::Error::NoApplicationProtocol
                    | rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol),
                ) if hello.is_http2 => "; it does not speak HTTP/2: give the application the protocol https".to_owned(),
                _ => String::new(),
            };
            io::Error::new(io::ErrorKind::InvalidData, format!("{error}{fix}"))
        })
    }

    async fn handshake(&self, carrier: Carrier, backend: &Backend, hello: BackendHello<'_>) -> io::Result<Stream> {
        let clients = self.clients.get_or_try_init(|| Clients::new(&self.source)).await?;
        let config = match backend.protocol.transport() {
            Transport::Http if hello.is_http2 => &clients.http2,
            Transport::Http => &clients.http,
            Transport::Tcp | Transport::Udp => &clients.tcp,
        };

        let names = self.names(backend, hello.host);
        let name = names.first().cloned().unwrap_or_else(|| ServerName::from(node_ip(backend)));
        let stream = TlsConnector::from(Arc::clone(config)).connect(name, TlsSocket::to_backend(carrier)).await?;

        let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        clients.verifier.check_name(leaf, &names).map_err(io::Error::other)?;
        if hello.is_http2 && stream.get_ref().1.alpn_protocol() != Some(ALPN_HTTP2) {
            return Err(io::Error::other(rustls::Error::NoApplicationProtocol));
        }

        Ok(Stream::from(TlsStream::from(stream)))
    }

    /// Returns the names of which a backend's certificate must have at least one. The first is sent as SNI. The backend
    /// announces these names itself, which is acceptable because only authenticated cluster members can do that.
    fn names(&self, backend: &Backend, host: Option<&str>) -> Vec<ServerName<'static>> {
        let parse = |name: &str| ServerName::try_from(name.to_owned()).ok();
        if let Some(configured) = &self.name {
            return parse(configured.as_str()).into_iter().collect();
        }

        let domain = backend.domain.as_ref().and_then(|domain| parse(domain.as_str()));

        // Use the node's name only as a DNS name. One like 10.0.0.1 would parse as an IP address that the node may not
        // own.
        let node = backend.node_name.as_str().parse::<Hostname>().ok().and_then(|node| parse(node.as_str()));
        let node = node.filter(|name| matches!(name, ServerName::DnsName(_)));

        let ip = ServerName::from(node_ip(backend).to_canonical());
        host.and_then(parse).into_iter().chain(domain).chain(node).chain([ip]).collect()
    }
}

/// Returns the IP address of the backend's machine. For a tunnelled backend, that is not its `address`, which is only a
/// local alias.
fn node_ip(backend: &Backend) -> IpAddr {
    backend.tunnel.as_ref().map_or(backend.address, |target| target.node_address).ip()
}

/// Loads a CA bundle, and checks that rustls can use each certificate in it.
fn load_ca_bundle(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let invalid = |error: Failure| TlsError(vec![error.context("lb.backend-tls.ca")]);
    let bundle = scrimp_sys::pem_file::read_chain(file).map_err(invalid)?;

    let mut roots = RootCertStore::empty();
    for (at, certificate) in bundle.iter().enumerate() {
        roots.add(certificate.clone()).map_err(|error| {
            invalid(format!("certificate {} of {} cannot be used: {error}: remove it", at + 1, file.display()).into())
        })?;
    }

    Ok(bundle)
}

impl Clients {
    async fn new(source: &Source) -> io::Result<Self> {
        let mut roots = RootCertStore::empty();
        let mut pins = Vec::new();
        match source {
            Source::Unverified => {}
            Source::File(bundle) => {
                roots.add_parsable_certificates(bundle.iter().cloned());
                pins.clone_from(bundle);
            }
            Source::System => {
                let found = tokio::task::spawn_blocking(rustls_native_certs::load_native_certs).await?;
                roots.add_parsable_certificates(found.certs);
                if roots.is_empty() {
                    let message = "this machine has no CA bundle: install ca-certificates, or set lb.backend-tls.ca";
                    return Err(io::Error::other(message));
                }
            }
        }

        let provider = scrimp_sys::tls_client::provider();
        let algorithms = provider.signature_verification_algorithms;
        let verifier = Arc::new(Verifier { roots, pins, is_off: matches!(source, Source::Unverified), algorithms });

        let tcp = client_config(provider, Arc::clone(&verifier)).map_err(io::Error::other)?;
        let offering = |protocol: &[u8]| {
            let mut config = tcp.clone();
            config.alpn_protocols = vec![protocol.to_vec()];
            Arc::new(config)
        };
        let http = offering(ALPN_HTTP);
        let http2 = offering(ALPN_HTTP2);
        Ok(Self { http, http2, tcp: Arc::new(tcp), verifier })
    }
}

fn client_config(provider: Arc<CryptoProvider>, verifier: Arc<Verifier>) -> Result<ClientConfig, rustls::Error> {
    Ok(ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth())
}

/// Verifies the signatures of a backend's certificate. Its name is checked after the handshake instead, because rustls
/// knows only one expected name and any of several is acceptable.
#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    /// Pinned certificates, which are trusted without a CA: for example self-signed ones of backends.
    pins: Vec<CertificateDer<'static>>,
    is_off: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Whether `leaf` is accepted without a CA: it is pinned, or verification is off.
    fn is_pinned(&self, leaf: &CertificateDer<'_>) -> bool {
        self.is_off || self.pins.iter().any(|pin| pin == leaf)
    }

    fn check_name(&self, leaf: Option<&CertificateDer<'_>>, names: &[ServerName<'_>]) -> Result<(), rustls::Error> {
        let leaf = leaf.ok_or(rustls::Error::NoCertificatesPresented)?;
        if self.is_pinned(leaf) {
            return Ok(());
        }

        let leaf = ParsedCertificate::try_from(leaf)?;
        let is_for = |name: &ServerName<'_>| verify_server_name(&leaf, name).is_ok();
        if names.iter().any(is_for) { Ok(()) } else { Err(CertificateError::NotValidForName.into()) }
    }
}

/// Returns the public key of `leaf`, which must have signed the handshake. rustls itself can extract it only from X.509
/// version 3 certificates.
fn public_key(leaf: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    public_key_info(leaf).ok_or(CertificateError::BadEncoding)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if !self.is_pinned(leaf) {
            scrimp_sys::tls_client::verify_chain(leaf, intermediates, &self.roots, now, &self.algorithms)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = public_key(leaf)?;
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;

        // rustls cannot verify a TLS 1.2 signature with a raw key, so do it here. In TLS 1.2, one signature scheme
        // stands for several curves, so try all of its algorithms.
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
        let is_valid =
            algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok());

        if is_valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(leaf)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
