//! Loads certificates from files and checks them. Every error names the file and says what to do.

use std::io::{ErrorKind, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use scrimp_model::certificate;
use scrimp_model::certificate::{Certificate, Chain};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::sign::{CertifiedKey, SigningKey};

/// Maximum length of a file. Certificate chains and CA bundles are far shorter.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A certificate with its key. All checks have passed, except that it may have expired.
#[derive(Debug)]
pub(super) struct Loaded {
    pub(super) key: Arc<CertifiedKey>,
    /// Its DNS names, in lower case.
    pub(super) names: Vec<String>,
    /// Why clients refuse it today, if they do: it has expired, or it is not valid yet.
    pub(super) validity_error: Option<String>,
}

/// Loads a certificate and its key, and checks them.
pub(crate) fn load(files: &Certificate, provider: &CryptoProvider, now: SystemTime) -> Result<Loaded, String> {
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
            .and_then(|validity| certificate::validity_error(&files.chain, validity, now, certificate::RENEW)),
        key: Arc::new(key),
    })
}

/// Loads the certificates of a file.
///
/// # Errors
/// The file cannot be read, or it holds no valid certificates.
pub fn read_chain(path: &Path) -> Result<Chain, String> {
    let pem = read(path, "certificate")?;
    certificate::read_chain(&pem).ok_or_else(|| no_certificate(path))
}

fn no_certificate(path: &Path) -> String {
    format!(
        "{} holds no certificates in PEM form, or a damaged one: give the path of the full chain, the site's own \
         certificate first (fullchain.pem)",
        path.display()
    )
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let pem = read(path, "key")?;
    certificate::read_key(&pem).ok_or_else(|| {
        let shown = path.display();
        if pem.windows(9).any(|window| window == b"ENCRYPTED") {
            format!("the key in {shown} is locked with a password: openssl pkey -in {shown} -out NEW_FILE removes it")
        } else {
            format!("{shown} holds no private key in PEM form: give the path of the certificate's key (privkey.pem)")
        }
    })
}

fn read(path: &Path, what: &str) -> Result<Vec<u8>, String> {
    let shown = path.display();
    let failed = |error: std::io::Error| {
        let remedy = match error.kind() {
            ErrorKind::NotFound => ": correct lb.certificate, or put the file there",
            ErrorKind::PermissionDenied => {
                ": the user that scrimp runs as must be able to read it (with its group: chgrp scrimp, chmod 640)"
            }
            _ => "",
        };
        format!("cannot read the {what} {shown}: {error}{remedy}")
    };
    let mut bytes = Vec::new();
    let file = scrimp_sys::paths::open(path).map_err(failed)?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
    match u64::try_from(bytes.len()) {
        Ok(0..=FILE_BYTES_MAX) => Ok(bytes),
        _ => {
            Err(format!("the {what} {shown} is longer than {} MiB: give the path of a PEM file", FILE_BYTES_MAX >> 20))
        }
    }
}

/// Checks that a key belongs to the first certificate of a chain.
fn check_key(files: &Certificate, chain: &[CertificateDer<'_>], key: &dyn SigningKey) -> Result<(), String> {
    let Some(public) = key.public_key() else { return Ok(()) };
    let has_key = |one| certificate::public_key_info(one).is_some_and(|own| own == public);
    let (position, chain, key) = (chain.iter().position(has_key), files.chain.display(), files.key.display());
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
