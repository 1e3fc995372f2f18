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
        let (provider, now) = (aws_lc_rs::default_provider(), SystemTime::now());
        let mut errors = Vec::new();
        let mut load = |files| load::load(files, &provider, now).map_err(|error| errors.push(error)).ok();
        let all: Vec<Loaded> = files.iter().filter_map(&mut load).collect();
        if errors.is_empty() { Ok(Self(all)) } else { Err(TlsError(errors)) }
    }

    /// Returns the reasons why clients refuse some certificates today.
    pub(super) fn validity_errors(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|one| one.validity_error.as_deref())
    }

    /// Checks certificates that are to replace these. Present ones may stay after they have expired, but new ones must
    /// be valid.
    pub(super) fn check_replacement(&self, next: &Self) -> Result<(), TlsError> {
        let is_present = |one: &Loaded| self.0.iter().any(|mine| mine.key.cert == one.key.cert);
        let new = next.0.iter().filter(|one| !is_present(one));
        let errors: Vec<String> = new.filter_map(|one| one.validity_error.clone()).collect();
        if errors.is_empty() { Ok(()) } else { Err(TlsError(errors.into_iter().map(Into::into).collect())) }
    }
}

/// A managed certificate, ready for use.
type Ready = (Arc<ManagedCertificate>, Arc<CertifiedKey>);

/// The certificates from ACME.
#[derive(Debug, Default)]
pub(super) struct Own {
    managed: Arc<Managed>,
    ready: Vec<Ready>,
    /// For names that have no certificate yet. `None` if the balancer does not use ACME.
    self_signed: Option<Arc<CertifiedKey>>,
}

impl Own {
    /// Takes over a new state. Only keys of new certificates are loaded.
    pub(super) fn next(&self, managed: Arc<Managed>) -> Self {
        let known: HashMap<&CertificateName, &Ready> = self.ready.iter().map(|one| (&one.0.name, one)).collect();
        let is_on = managed.thumbprint.is_some();
        let ready = managed.certificates.iter().filter_map(|one| match known.get(&one.name) {
            Some((last, key)) if last == one => Some((Arc::clone(one), Arc::clone(key))),
            _ => Some((Arc::clone(one), certified(one)?)),
        });
        Self {
            ready: ready.collect(),
            self_signed: self.self_signed.clone().or_else(|| signed(SelfSigned::placeholder()?)).filter(|_| is_on),
            managed,
        }
    }
}

/// Loads the key of a managed certificate. If that fails, the certificate is not used, which is logged.
fn certified(one: &ManagedCertificate) -> Option<Arc<CertifiedKey>> {
    let key = aws_lc_rs::default_provider().key_provider.load_private_key(PrivateKeyDer::Pkcs8(one.key.clone_key()));
    match key {
        Ok(key) => Some(Arc::new(CertifiedKey::new(one.chain.clone(), key))),
        Err(error) => {
            tracing::warn!("the certificate for {} cannot be used, because its key is invalid: {error}", one.name);
            None
        }
    }
}

/// Creates the certificate that answers a TLS-ALPN-01 challenge (RFC 8737, 3).
pub(super) fn answer_to_challenge(name: &str, digest: &[u8; 32]) -> Option<Arc<CertifiedKey>> {
    let mut wanted = CertificateParams::new([name.to_owned()]).ok()?;
    wanted.distinguished_name = DistinguishedName::new();
    wanted.custom_extensions = vec![CustomExtension::new_acme_identifier(digest)];
    signed(SelfSigned::sign(&wanted)?)
}

fn signed(SelfSigned { leaf, key }: SelfSigned) -> Option<Arc<CertifiedKey>> {
    let key = aws_lc_rs::default_provider().key_provider.load_private_key(PrivateKeyDer::Pkcs8(key)).ok()?;
    Some(Arc::new(CertifiedKey::new(vec![leaf], key)))
}

/// An index of all certificates. It never changes: a new one replaces it.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// Certificates from files, then the self-signed one, then the managed ones.
    keys: Vec<Arc<CertifiedKey>>,
    /// The number of `keys` from files.
    file_count: usize,
    names: Names,
    /// Certificates for addresses of this balancer.
    addresses: Vec<(IpAddr, Arc<CertifiedKey>)>,
    pub(super) managed: Arc<Managed>,
    /// [`Managed::everywhere`], for fast search.
    everywhere: Names,
}

impl Table {
    /// Merges both kinds of certificates. Files win for each name that they cover.
    pub(super) fn new(files: &Files, own: &Own) -> Self {
        let mut keys: Vec<Arc<CertifiedKey>> = files.0.iter().map(|one| Arc::clone(&one.key)).collect();
        let mut names: Vec<Vec<String>> = files.0.iter().map(|one| one.names.clone()).collect();
        let (file_count, in_files) = (keys.len(), Names::new(names.iter().map(Vec::as_slice)));
        let is_free = |name: &str| in_files.find(name).is_empty();
        let mut addresses = Vec::new();
        let mut ready = HashMap::new();
        for (one, key) in &own.ready {
            match &one.name {
                CertificateName::Host(name) => {
                    let name = name.to_string();
                    if is_free(&name) {
                        ready.insert(name, key);
                    }
                }
                CertificateName::Address(ip) => addresses.push((ip.to_canonical(), Arc::clone(key))),
            }
        }
        if let Some(key) = &own.self_signed {
            let pending = own.managed.pending.iter().map(ToString::to_string);
            names.push(pending.filter(|name| is_free(name) && !ready.contains_key(name)).collect());
            keys.push(Arc::clone(key));
        }
        for (name, key) in ready {
            names.push(vec![name]);
            keys.push(Arc::clone(key));
        }
        let everywhere: Vec<String> = own.managed.everywhere.iter().map(ToString::to_string).collect();
        Self {
            names: Names::new(names.iter().map(Vec::as_slice)),
            everywhere: Names::new([everywhere.as_slice()]),
            managed: Arc::clone(&own.managed),
            keys,
            file_count,
            addresses,
        }
    }

    /// Returns the first certificate for the SNI whose key the client supports, and prefers the exact name to a
    /// wildcard. Without SNI, or without a certificate for it, returns the first certificate from a file, or else the
    /// self-signed one.
    pub(super) fn resolve(&self, hello: &ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (positions, others) = match hello.server_name().map(host_of).map(|name| (name, self.names.find(name))) {
            None | Some((_, [])) => (&[0][..], &[][..]),
            Some((name, positions)) => (positions, self.names.wildcards(name)),
        };
        let mut keys = positions.iter().chain(others).filter_map(|at| self.keys.get(*at));
        let suits = |key: &&Arc<CertifiedKey>| key.key.choose_scheme(hello.signature_schemes()).is_some();
        keys.clone().find(suits).or_else(|| keys.next()).cloned()
    }

    /// Returns the certificate for a client that has connected to `local` without SNI. Behind NAT, `local` is a private
    /// address. Then a certificate for an address of the same family is taken.
    pub(super) fn of_address(&self, local: IpAddr) -> Option<&Arc<CertifiedKey>> {
        let local = local.to_canonical();
        let best = self.addresses.iter().min_by_key(|(ip, _)| (*ip != local, ip.is_ipv4() != local.is_ipv4()));
        best.map(|(_, key)| key)
    }

    /// Returns the digest for the open TLS-ALPN-01 challenge of a name.
    pub(super) fn alpn_digest(&self, name: &str) -> Option<&[u8; 32]> {
        self.managed.challenges.iter().find(|(wanted, _)| wanted.to_string() == name).map(|(_, digest)| digest)
    }

    /// Whether there is any certificate, also a self-signed one.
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

    /// Whether a certificate has this host.
    pub(super) fn has(&self, host: &str) -> bool {
        !self.names.find(host).is_empty()
    }

    /// Whether clients may be told to use only HTTPS for this host: its certificate is in a file, or every balancer has
    /// it.
    pub(super) fn is_secure(&self, host: &str) -> bool {
        let is_in_file = || self.names.find(host).iter().any(|at| *at < self.file_count);
        !self.everywhere.find(host).is_empty() || is_in_file()
    }

    /// See [`Names::covers`]. Clients without `sni` that got a self-signed certificate may request any host.
    pub(super) fn covers(&self, sni: Option<&str>, host: &str) -> bool {
        (sni.is_none() && !self.has_files()) || self.names.covers(sni, host)
    }
}

/// Removes a final dot, which does not change the meaning of a host name.
pub(super) fn host_of(name: &str) -> &str {
    name.strip_suffix('.').unwrap_or(name)
}
