//! Reads PEM files, tolerating the flaws that editors and `cat` introduce.

use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::{Chain, public_key_info};

/// The end of one PEM block directly followed by the beginning of the next. `cat` produces this from a file without a
/// final newline.
const JOINED: &str = "----------BEGIN ";

/// The byte order mark (BOM) that Windows programs write at the beginning of a file.
const BOM: char = '\u{feff}';

/// Reads the certificates of a PEM file in their order. Skips duplicates, keys and text. Returns `None` if there is
/// no certificate, or if one is malformed.
#[must_use]
pub fn read_chain(pem: &[u8]) -> Option<Chain> {
    let mut chain = Chain::new();
    for certificate in CertificateDer::pem_slice_iter(repair(pem).as_bytes()) {
        let certificate = certificate.ok().filter(|certificate| public_key_info(certificate).is_some())?;
        if !chain.contains(&certificate) {
            chain.push(certificate);
        }
    }
    (!chain.is_empty()).then_some(chain)
}

/// Reads the first private key of a PEM file. Returns `None` if there is none, or if it is encrypted.
#[must_use]
pub fn read_key(pem: &[u8]) -> Option<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(repair(pem).as_bytes()).ok()
}

/// Whether a PEM block begins on the line on which the previous one ends. OpenSSL rejects such a file.
#[must_use]
pub fn lacks_line_end(pem: &[u8]) -> bool {
    String::from_utf8_lossy(pem).replace(BOM, "").contains(JOINED)
}

/// Removes byte order marks and splits joined lines, so that each block begins at the start of a line. The parser would
/// otherwise skip the block silently.
fn repair(pem: &[u8]) -> String {
    String::from_utf8_lossy(pem).replace(BOM, "").replace(JOINED, "-----\n-----BEGIN ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untidy_files_are_read_in_full() {
        let pair = || rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
        let first = pair();
        let second = pair();
        let a = first.cert.pem();
        let b = second.cert.pem();
        let key = first.signing_key.serialize_pem();
        let commented: String = pair().cert.pem().lines().map(|line| format!("# {line}\n")).collect();

        for text in [
            format!("{}{}{}", a.trim_end(), b.trim_end(), key.trim_end()),
            format!("{BOM}{key}{BOM}{}{BOM}{b}", a.trim_end()),
            format!("{a}{a}{b}{a}{key}"),
            format!("{a}{key}{b}").replace('\n', "\r\n"),
            format!("{a}{key}{b}").replace('\n', " \n"),
            format!("Bag Attributes\n{a}subject=CN = \u{fc}\n\n{commented}{b}{key}"),
        ] {
            assert_eq!(read_chain(text.as_bytes()).unwrap(), [first.cert.der().clone(), second.cert.der().clone()]);
            assert_eq!(read_key(text.as_bytes()).unwrap().secret_der(), first.signing_key.serialized_der());
        }
    }
}
