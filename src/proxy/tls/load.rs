//! Loads certificates from files and checks them. Every error reports the file and how to fix it.
//!
//! A chain begins with the site's own certificate. The other certificates may come in any order.

use std::sync::Arc;
use std::time::SystemTime;

use rustls_pki_types::CertificateDer;
use scrimp_model::Failure;
use scrimp_model::certificate;
use scrimp_model::certificate::Certificate;
use scrimp_sys::pem_file::{no_certificate, read_chain, read_key};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::sign::{CertifiedKey, SigningKey};

/// A certificate with its key. All checks have passed, except that it may have expired.
#[derive(Debug)]
pub(super) struct Loaded {
    pub(super) key: Arc<CertifiedKey>,
    /// The certificate's DNS names, in lower case.
    pub(super) names: Vec<String>,
    /// Why clients currently reject the certificate: it has expired, or is not valid yet. `None` if it is valid.
    pub(super) validity_error: Option<String>,
}

/// Loads a certificate and its key, and checks them.
pub(crate) fn load(files: &Certificate, provider: &CryptoProvider, now: SystemTime) -> Result<Loaded, Failure> {
    let mut chain = read_chain(&files.chain)?;
    let key = read_key(&files.key)?;
    let key = provider.key_provider.load_private_key(key).map_err(|_| {
        format!(
            "the key in {} has an unsupported type: make an ECDSA key (P-256) or RSA (2048 bits)",
            files.key.display()
        )
    })?;

    check_key(files, &chain, &*key)?;
    certificate::sort_chain(&mut chain);
    let key = CertifiedKey::new(chain, key);
    let leaf = key.cert.first().ok_or_else(|| no_certificate(&files.chain))?;

    Ok(Loaded {
        names: certificate::dns_names(leaf),
        validity_error: certificate::validity(leaf)
            .and_then(|validity| certificate::validity_error(&files.chain, validity, now))
            .map(|(message, fix)| format!("{message}: {fix}")),
        key: Arc::new(key),
    })
}

/// Checks that a key belongs to the first certificate of a chain.
fn check_key(files: &Certificate, chain: &[CertificateDer<'_>], key: &dyn SigningKey) -> Result<(), String> {
    let Some(public) = key.public_key() else { return Ok(()) };
    let has_key = |certificate| certificate::public_key_info(certificate).is_some_and(|info| info == public);
    let position = chain.iter().position(has_key);

    let chain = files.chain.display();
    let key = files.key.display();
    match position {
        Some(0) => Ok(()),
        Some(_) => {
            Err(format!("{chain} does not begin with the certificate of {key}: put the site's own certificate first"))
        }
        None => {
            Err(format!("{key} is not the key of the certificate in {chain}: give the two that were made together"))
        }
    }
}
