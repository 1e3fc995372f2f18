//! Reads certificates and private keys from PEM files. Every error reports the file, and suggests a fix.

use std::io::ErrorKind;
use std::path::Path;

use rustls_pki_types::PrivateKeyDer;
use scrimp_model::Failure;
use scrimp_model::certificate::{self, Chain};

use crate::{paths, text};

/// Maximum length of a file. Certificate chains and CA bundles are far shorter.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Loads the certificates of a file.
///
/// # Errors
/// The file cannot be read, or it holds no valid certificates.
pub fn read_chain(path: &Path) -> Result<Chain, Failure> {
    let pem = read(path, "certificate")?;
    certificate::read_chain(&pem).ok_or_else(|| no_certificate(path).into())
}

/// Returns the error for a file without a valid certificate.
#[must_use]
pub fn no_certificate(path: &Path) -> String {
    format!(
        "{} holds no certificates in PEM form, or a damaged one: give the path of the full chain, the site's own \
         certificate first (fullchain.pem)",
        path.display()
    )
}

/// Loads the private key of a file.
///
/// # Errors
/// The file cannot be read, or it holds no unencrypted private key.
pub fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, Failure> {
    let pem = read(path, "key")?;
    if let Some(key) = certificate::read_key(&pem) {
        return Ok(key);
    }

    let shown = path.display();
    let is_encrypted = pem.windows(9).any(|window| window == b"ENCRYPTED");
    let message = if is_encrypted {
        format!("the key in {shown} is locked with a password: openssl pkey -in {shown} -out NEW_FILE removes it")
    } else {
        format!("{shown} holds no private key in PEM form: give the path of the certificate's key (privkey.pem)")
    };
    Err(message.into())
}

fn read(path: &Path, what: &str) -> Result<Vec<u8>, Failure> {
    let shown = path.display();
    let pem = paths::read(path, FILE_BYTES_MAX).map(|bytes| text::decode_lossy(&bytes).into_bytes());
    pem.map_err(|error| {
        if error.kind() == ErrorKind::FileTooLarge {
            let mib = FILE_BYTES_MAX >> 20;
            return format!("the {what} {shown} is longer than {mib} MiB: give the path of a PEM file").into();
        }

        let failure = Failure::of(&error).context(format!("cannot read the {what} {shown}"));
        match error.kind() {
            ErrorKind::NotFound => failure.with_fix("correct lb.certificate, or put the file there"),
            ErrorKind::PermissionDenied => {
                failure.with_fix("let scrimp's user read it (with its group: chgrp scrimp, chmod 640)")
            }
            _ => failure,
        }
    })
}
