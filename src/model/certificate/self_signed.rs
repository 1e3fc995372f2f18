//! Self-signed certificates, for names that have no certificate from a CA yet.

use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};

/// A self-signed certificate with its key. Clients do not trust it, even if it has the right host name.
#[derive(Debug)]
pub struct SelfSigned {
    /// The certificate in DER encoding.
    pub leaf: CertificateDer<'static>,
    /// Its private key. Its `Debug` output hides it.
    pub key: PrivatePkcs8KeyDer<'static>,
}

impl SelfSigned {
    /// Creates the placeholder certificate for all names that have none yet. Returns `None` if the system's random
    /// number generator fails.
    #[must_use]
    pub fn placeholder() -> Option<Self> {
        let mut wanted = CertificateParams::default();
        wanted.distinguished_name = DistinguishedName::new();
        wanted.distinguished_name.push(DnType::CommonName, "this site has no certificate yet");
        Self::sign(&wanted)
    }

    /// Creates a certificate with a new key and signs it with that key. Returns `None` if either step fails.
    #[must_use]
    pub fn sign(wanted: &CertificateParams) -> Option<Self> {
        let key = KeyPair::generate().ok()?;
        Some(Self { leaf: wanted.self_signed(&key).ok()?.der().clone(), key: key.serialize_der().into() })
    }
}
