//! Support for TLS tests: generated certificates, and rustls clients on plain sockets.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, ServerConfig, ServerConnection, StreamOwned};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use scrimp_model::certificate::Certificate;
use tokio_rustls::rustls;

pub const DAY: Duration = Duration::from_secs(24 * 3600);

/// Read and write timeout of clients.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A test CA, and a directory for the certificates that it signs.
pub struct Authority {
    pub directory: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

/// Returns the section `[[lb.certificate]]` that makes a balancer use these certificate files.
pub fn setting(Certificate { chain, key }: &Certificate) -> String {
    format!("[[lb.certificate]]\nchain = {chain:?}\nkey = {key:?}\n")
}

/// A certificate: the files of its chain and key, and the leaf that clients see.
#[derive(Debug, Clone)]
pub struct TestCertificate {
    pub files: Certificate,
    pub leaf: CertificateDer<'static>,
}

impl Authority {
    pub fn new() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "a CA of the tests");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign, rcgen::KeyUsagePurpose::CrlSign];

        let pem = params.self_signed(&key).unwrap().pem();
        Self { directory: tempfile::tempdir().unwrap(), issuer: Issuer::new(params, key), pem }
    }

    /// Writes the CA's own certificate to a file, and returns its path.
    pub fn file(&self) -> PathBuf {
        self.write("authority.pem", &self.pem)
    }

    /// Makes a certificate for these names or IP addresses, in `FILE.pem` and `FILE.key`.
    pub fn site(&self, file: &str, names: &[&str]) -> TestCertificate {
        self.site_with(file, names, |_| {})
    }

    /// Like [`Authority::site`], but `change` can adjust the certificate's parameters before it is signed.
    pub fn site_with(
        &self,
        file: &str,
        names: &[&str],
        change: impl FnOnce(&mut CertificateParams),
    ) -> TestCertificate {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        let now = SystemTime::now();
        valid(&mut params, now - DAY, now + 90 * DAY);
        change(&mut params);

        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        self.written(file, &certificate.pem(), &key)
    }

    /// Makes a certificate with an RSA key, for clients that support no other key type.
    pub fn rsa(&self, file: &str, names: &[&str]) -> TestCertificate {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let key = KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
        let certificate = CertificateParams::new(names).unwrap().signed_by(&key, &self.issuer).unwrap();
        self.written(file, &certificate.pem(), &key)
    }

    /// Makes a self-signed certificate that is marked as a CA, like those of `openssl req -x509`.
    pub fn self_signed(&self, file: &str, names: &[&str]) -> TestCertificate {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);

        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        self.written(file, &certificate.pem(), &key)
    }

    fn written(&self, file: &str, chain: &str, key: &KeyPair) -> TestCertificate {
        let files = Certificate {
            chain: self.write(&format!("{file}.pem"), chain),
            key: self.write(&format!("{file}.key"), &key.serialize_pem()),
        };
        let leaf = CertificateDer::from_pem_slice(chain.as_bytes()).unwrap();
        TestCertificate { files, leaf }
    }

    pub fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.directory.path().join(name);
        fs::write(&path, text).unwrap();
        path
    }
}

/// Sets the days between which a certificate is valid.
pub fn valid(params: &mut CertificateParams, from: SystemTime, until: SystemTime) {
    let date = |time| {
        let text = humantime::format_rfc3339_seconds(time).to_string();
        let number = |digits: std::ops::Range<usize>| text[digits].parse::<u16>().unwrap();
        let [month, day] = [5..7, 8..10].map(|digits| u8::try_from(number(digits)).unwrap());
        rcgen::date_time_ymd(number(0..4).into(), month, day)
    };

    params.not_before = date(from);
    params.not_after = date(until);
}

impl TestCertificate {
    /// Returns the configuration of a TLS server with this certificate.
    pub fn server(&self) -> Arc<ServerConfig> {
        let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![self.leaf.clone()], PrivateKeyDer::from_pem_file(&self.files.key).unwrap())
            .unwrap();
        Arc::new(config)
    }
}

/// Wraps the server's side of a connection in TLS.
pub fn accept(stream: TcpStream, config: &Arc<ServerConfig>) -> StreamOwned<ServerConnection, TcpStream> {
    StreamOwned::new(ServerConnection::new(Arc::clone(config)).unwrap(), stream)
}

/// Returns the configuration of a client that accepts any certificate, so that the test can check which one the server
/// sent.
pub fn client(versions: &[&'static rustls::SupportedProtocolVersion]) -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_protocol_versions(versions)
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAll))
        .with_no_client_auth()
}

pub fn any_client() -> Arc<ClientConfig> {
    Arc::new(client(rustls::ALL_VERSIONS))
}

pub type Tls = StreamOwned<ClientConnection, TcpStream>;

/// Connects and completes the TLS handshake. Without `name`, the client sends no server name (SNI).
pub fn connect(address: SocketAddr, config: &Arc<ClientConfig>, name: Option<&str>) -> std::io::Result<Tls> {
    let stream = TcpStream::connect(address)?;
    handshake(stream, config, name)
}

/// Completes the handshake on an open connection, like [`connect`]. Keeps the timeouts that the caller has set.
pub fn handshake(mut stream: TcpStream, config: &Arc<ClientConfig>, name: Option<&str>) -> std::io::Result<Tls> {
    stream.set_read_timeout(stream.read_timeout()?.or(Some(TIMEOUT)))?;
    stream.set_write_timeout(stream.write_timeout()?.or(Some(TIMEOUT)))?;

    // Without a name, use an IP address, for which rustls sends no SNI.
    let name = ServerName::try_from(name.unwrap_or("127.0.0.1").to_owned()).unwrap();
    let mut connection = ClientConnection::new(Arc::clone(config), name).unwrap();

    while connection.is_handshaking() {
        connection.complete_io(&mut stream)?;
    }
    Ok(StreamOwned::new(connection, stream))
}

/// Returns the certificate that the server has sent.
pub fn leaf(stream: &Tls) -> CertificateDer<'static> {
    stream.conn.peer_certificates().unwrap()[0].clone().into_owned()
}

/// Sends one request and returns the response's head in lower case, and its body. The connection stays open.
pub fn ask(stream: &mut (impl Read + Write), request: &str) -> std::io::Result<(String, String)> {
    stream.write_all(request.as_bytes())?;
    stream.flush()?;

    let head = String::from_utf8_lossy(&read_head(stream)?).to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0);
    let mut body = vec![0; if request.starts_with("HEAD") { 0 } else { length }];
    stream.read_exact(&mut body)?;
    Ok((head, String::from_utf8_lossy(&body).into_owned()))
}

/// Reads an HTTP head, including its final empty line. It reads byte by byte, so that it consumes nothing of the body.
pub fn read_head(stream: &mut impl Read) -> std::io::Result<Vec<u8>> {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        stream.read_exact(&mut byte)?;
        head.push(byte[0]);
    }
    Ok(head)
}

pub fn get(stream: &mut (impl Read + Write), host: &str, path: &str) -> std::io::Result<(String, String)> {
    ask(stream, &format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n"))
}

/// Overwrites the files of the certificate `place` with those of `by`.
pub fn replace(place: &Certificate, by: &Certificate) {
    let copy = |from: &Path, to: &Path| {
        // Copy to a temporary name and then rename, as certbot does, so that no reader sees a partial file.
        let fresh = to.with_extension("new");
        fs::copy(from, &fresh).unwrap();
        fs::rename(&fresh, to).unwrap();
    };

    copy(&by.chain, &place.chain);
    copy(&by.key, &place.key);
}

#[derive(Debug)]
struct AcceptAll;

impl ServerCertVerifier for AcceptAll {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = default_provider().signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, leaf, signed, &algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = default_provider().signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, leaf, signed, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}
