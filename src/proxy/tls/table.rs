//! The table of certificates in use: those from files, those from ACME, and a self-signed fallback.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use rcgen::{CertificateParams, CustomExtension, DistinguishedName};
use rustls_pki_types::PrivateKeyDer;
use scrimp_model::certificate::{Certificate, CertificateName, Managed, ManagedCertificate, SelfSigned};
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::server::ClientHello;
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::tls::load::Loaded;
use crate::tls::names::Names;
use crate::tls::{TlsError, load};

/// The certificates from files, in order of preference.
#[derive(Debug, Default)]
pub(super) struct Files(Vec<Loaded>);

impl Files {
    /// Loads all certificates. Returns all errors, not only the first one.
    pub(super) fn load(files: &[Certificate]) -> Result<Self, TlsError> {
        let provider = aws_lc_rs::default_provider();
        let now = SystemTime::now();

        let mut loaded = Vec::new();
        let mut errors = Vec::new();
        for certificate in files {
            match load::load(certificate, &provider, now) {
                Ok(certificate) => loaded.push(certificate),
                Err(error) => errors.push(error),
            }
        }

        if errors.is_empty() { Ok(Self(loaded)) } else { Err(TlsError(errors)) }
    }

    /// Returns an error message for each certificate that has expired or is not valid yet.
    pub(super) fn validity_errors(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|loaded| loaded.validity_error.as_deref())
    }

    /// Checks whether `next` may replace the current certificates. One that is already in use may stay even if it has
    /// expired, but each new one must be valid.
    pub(super) fn check_replacement(&self, next: &Self) -> Result<(), TlsError> {
        let is_in_use = |loaded: &Loaded| self.0.iter().any(|current| current.key.cert == loaded.key.cert);
        let new = next.0.iter().filter(|loaded| !is_in_use(loaded));
        let errors: Vec<String> = new.filter_map(|loaded| loaded.validity_error.clone()).collect();

        if errors.is_empty() { Ok(()) } else { Err(TlsError(errors.into_iter().map(Into::into).collect())) }
    }
}

/// An ACME certificate whose key is loaded.
#[derive(Debug)]
struct Ready {
    certificate: Arc<ManagedCertificate>,
    key: Arc<CertifiedKey>,
}

/// The certificates from ACME.
#[derive(Debug, Default)]
pub(super) struct Acme {
    managed: Arc<Managed>,
    ready: Vec<Ready>,
    /// The placeholder for names that have no certificate yet. `None` if the balancer does not use ACME.
    self_signed: Option<Arc<CertifiedKey>>,
}

impl Acme {
    /// Returns the certificates for a new state of ACME. Reuses the keys of unchanged certificates, and loads only new
    /// ones.
    pub(super) fn next(&self, managed: Arc<Managed>) -> Self {
        let known: HashMap<&CertificateName, &Ready> =
            self.ready.iter().map(|ready| (&ready.certificate.name, ready)).collect();
        let ready = managed.certificates.iter().filter_map(|certificate| {
            let key = match known.get(&certificate.name) {
                Some(previous) if previous.certificate == *certificate => Arc::clone(&previous.key),
                _ => certified(certificate)?,
            };
            Some(Ready { certificate: Arc::clone(certificate), key })
        });
        let ready = ready.collect();

        let uses_acme = managed.thumbprint.is_some();
        let self_signed =
            if uses_acme { self.self_signed.clone().or_else(|| signed(SelfSigned::placeholder()?)) } else { None };

        Self { managed, ready, self_signed }
    }
}

/// Loads the key of a managed certificate. If the key is invalid, logs a warning and returns `None`.
fn certified(certificate: &ManagedCertificate) -> Option<Arc<CertifiedKey>> {
    let key = PrivateKeyDer::Pkcs8(certificate.key.clone_key());
    match aws_lc_rs::default_provider().key_provider.load_private_key(key) {
        Ok(key) => Some(Arc::new(CertifiedKey::new(certificate.chain.clone(), key))),
        Err(error) => {
            let name = &certificate.name;
            tracing::warn!("the certificate for {name} cannot be used, because its key is invalid: {error}");
            None
        }
    }
}

/// Creates the certificate that fulfils a TLS-ALPN-01 challenge (RFC 8737, 3).
pub(super) fn challenge_certificate(name: &str, digest: &[u8; 32]) -> Option<Arc<CertifiedKey>> {
    let mut params = CertificateParams::new([name.to_owned()]).ok()?;
    params.distinguished_name = DistinguishedName::new();
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(digest)];
    signed(SelfSigned::sign(&params)?)
}

fn signed(SelfSigned { leaf, key }: SelfSigned) -> Option<Arc<CertifiedKey>> {
    let key = aws_lc_rs::default_provider().key_provider.load_private_key(PrivateKeyDer::Pkcs8(key)).ok()?;
    Some(Arc::new(CertifiedKey::new(vec![leaf], key)))
}

/// An immutable index of all certificates. Each change builds a new table.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// Certificates from files, then the self-signed one, then the managed ones.
    keys: Vec<Arc<CertifiedKey>>,
    /// How many entries at the start of `keys` were loaded from files.
    file_count: usize,
    names: Names,
    /// Certificates for IP addresses of this balancer.
    addresses: Vec<(IpAddr, Arc<CertifiedKey>)>,
    pub(super) managed: Arc<Managed>,
    /// The names whose certificate every balancer has ([`Managed::everywhere`]), indexed for fast lookup.
    everywhere: Names,
}

impl Table {
    /// Merges the certificates from files and from ACME. Files win for each name that they cover.
    pub(super) fn new(files: &Files, acme: &Acme) -> Self {
        let mut keys: Vec<Arc<CertifiedKey>> = files.0.iter().map(|loaded| Arc::clone(&loaded.key)).collect();
        let mut names: Vec<Vec<String>> = files.0.iter().map(|loaded| loaded.names.clone()).collect();
        let file_count = keys.len();
        let in_files = Names::new(names.iter().map(Vec::as_slice));
        let is_free = |name: &str| in_files.find(name).is_empty();

        let mut addresses = Vec::new();
        let mut ready = HashMap::new();
        for Ready { certificate, key } in &acme.ready {
            match &certificate.name {
                CertificateName::Host(name) => {
                    let name = name.to_string();
                    if is_free(&name) {
                        ready.insert(name, key);
                    }
                }
                CertificateName::Address(ip) => addresses.push((ip.to_canonical(), Arc::clone(key))),
            }
        }

        // The self-signed certificate stands in for all names that still wait for a real one.
        if let Some(key) = &acme.self_signed {
            let pending = acme.managed.pending.iter().map(ToString::to_string);
            names.push(pending.filter(|name| is_free(name) && !ready.contains_key(name)).collect());
            keys.push(Arc::clone(key));
        }
        for (name, key) in ready {
            names.push(vec![name]);
            keys.push(Arc::clone(key));
        }

        let everywhere: Vec<String> = acme.managed.everywhere.iter().map(ToString::to_string).collect();
        Self {
            names: Names::new(names.iter().map(Vec::as_slice)),
            everywhere: Names::new([everywhere.as_slice()]),
            managed: Arc::clone(&acme.managed),
            keys,
            file_count,
            addresses,
        }
    }

    /// Returns the first certificate for the SNI whose key the client supports, and prefers the exact name to a
    /// wildcard. Without SNI, or without a certificate for it, returns the first certificate from a file, or else the
    /// self-signed one.
    pub(super) fn resolve(&self, hello: &ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (preferred, wildcards) = match hello.server_name().map(host_of).map(|name| (name, self.names.find(name))) {
            None | Some((_, [])) => (&[0][..], &[][..]),
            Some((name, positions)) => (positions, self.names.wildcards(name)),
        };

        let mut keys = preferred.iter().chain(wildcards).filter_map(|at| self.keys.get(*at));
        let is_supported = |key: &&Arc<CertifiedKey>| key.key.choose_scheme(hello.signature_schemes()).is_some();
        keys.clone().find(is_supported).or_else(|| keys.next()).cloned()
    }

    /// Returns the certificate for a client that has connected to the address `local` without SNI. Behind NAT, `local`
    /// is a private address that has no certificate, so the fallback is one for another address, preferably of the same
    /// family.
    pub(super) fn of_address(&self, local: IpAddr) -> Option<&Arc<CertifiedKey>> {
        let local = local.to_canonical();
        let best = self.addresses.iter().min_by_key(|(ip, _)| (*ip != local, ip.is_ipv4() != local.is_ipv4()));
        best.map(|(_, key)| key)
    }

    /// Returns the digest for the open TLS-ALPN-01 challenge of a name.
    pub(super) fn alpn_digest(&self, name: &str) -> Option<&[u8; 32]> {
        self.managed.challenges.iter().find(|(wanted, _)| wanted.to_string() == name).map(|(_, digest)| digest)
    }

    /// Whether there is any certificate, even if only a self-signed one.
    pub(super) fn has_any(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Whether there are certificates from files.
    pub(super) fn has_files(&self) -> bool {
        self.file_count > 0
    }

    /// Whether the balancer uses ACME, and has or wants a certificate.
    pub(super) fn has_managed(&self) -> bool {
        let Managed { certificates, pending, thumbprint, .. } = &*self.managed;
        thumbprint.is_some() && !(certificates.is_empty() && pending.is_empty())
    }

    /// Whether any certificate covers `host`.
    pub(super) fn has_certificate_for(&self, host: &str) -> bool {
        !self.names.find(host).is_empty()
    }

    /// Whether clients may be sent to HTTPS for `host`: its certificate comes from a file, or every balancer has it.
    pub(super) fn is_secure(&self, host: &str) -> bool {
        let is_in_file = || self.names.find(host).iter().any(|at| *at < self.file_count);
        !self.everywhere.find(host).is_empty() || is_in_file()
    }

    /// Whether a request for `host` may use a TLS connection that was opened for `sni`: see [`Names::covers`]. A client
    /// without SNI may request any host.
    pub(super) fn covers(&self, sni: Option<&str>, host: &str) -> bool {
        (sni.is_none() && !self.has_files()) || self.names.covers(sni, host)
    }
}

/// Removes a final dot, which does not change the meaning of a host name.
pub(super) fn host_of(name: &str) -> &str {
    name.trim_suffix('.')
}
