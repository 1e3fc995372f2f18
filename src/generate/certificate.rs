//! Reads and checks the configured TLS files for nginx and HAProxy: the host names in the server certificates, and the
//! CA bundle that verifies backends.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use scrimp_model::Failure;
use scrimp_model::certificate;
use scrimp_model::certificate::{BackendTls, Certificate};
use scrimp_model::name::DomainPattern;

use super::Error;

/// A certificate's files and the names in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateNames {
    /// Its files, as absolute paths.
    pub files: Certificate,
    /// Its DNS names. Empty if this process has no permission to read the file.
    pub names: Vec<String>,
    /// Whether it comes from ACME, not from a configured file.
    pub is_managed: bool,
}

impl CertificateNames {
    /// Reads the names of one configured certificate.
    ///
    /// # Errors
    /// The file is missing or holds no certificate, or a path has a character with a special meaning in nginx.
    pub fn load(files: &Certificate) -> Result<Self, Error> {
        let files = Certificate { chain: literal_path(&files.chain)?, key: literal_path(&files.key)? };
        let names = match scrimp_sys::paths::read(&files.chain, u64::MAX) {
            Ok(pem) if certificate::lacks_line_end(&pem) => return Err(no_line_end(&files.chain)),
            Ok(pem) => leaf_names(&pem).ok_or_else(|| {
                Error::Certificate(Failure::new(
                    format!("{} does not begin with a certificate in PEM form", files.chain.display()),
                    "give the path of the full chain, the site's own certificate first",
                ))
            })?,
            // Tolerate a file that this process may not read: nginx reads certificates as root.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Vec::new(),
            Err(error) => {
                return Err(Error::Certificate(Failure::new(
                    format!("certificate {} cannot be read: {error}", files.chain.display()),
                    "correct lb.certificate",
                )));
            }
        };

        Ok(Self { files, names, is_managed: false })
    }

    /// Whether the certificate is valid for all hosts of `domain`. For a wildcard, only hosts one label below it count.
    #[must_use]
    pub fn covers(&self, domain: &DomainPattern) -> bool {
        let wanted = domain.to_string();
        self.names.iter().any(|name| certificate::covers(name, &wanted))
    }
}

/// Paths of the system's CA bundle on common distributions.
const SYSTEM_CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Returns the settings with the system's CA bundle, if none is configured. `ca` is `None` if verification is off.
///
/// # Errors
/// The path of the configured file has a character with a special meaning in nginx.
pub fn with_ca_bundle(tls: &BackendTls) -> Result<BackendTls, Error> {
    let ca = match &tls.ca {
        _ if !tls.verify => None,
        Some(file) => Some(literal_path(file)?),
        None => SYSTEM_CA_BUNDLES.iter().map(PathBuf::from).find(|file| file.exists()),
    };
    Ok(BackendTls { ca, ..tls.clone() })
}

/// Checks that HAProxy will find the private key of a certificate. HAProxy looks only in the chain's file, and in the
/// file with `.key` appended to the chain's path.
///
/// # Errors
/// If the key is elsewhere. The message has the command that creates a symbolic link.
pub fn check_haproxy_key(files: &Certificate) -> Result<(), Error> {
    let mut key_path = files.chain.clone().into_os_string();
    key_path.push(".key");
    let key_path = PathBuf::from(key_path);

    let real = |path: &Path| path.canonicalize().ok();
    let is_found = [&files.chain, &key_path].into_iter().any(|path| {
        // Compare the paths as written first: this process may lack the permission to resolve them.
        *path == files.key || matches!((real(path), real(&files.key)), (Some(path), Some(key)) if path == key)
    });
    if is_found {
        return Ok(());
    }

    Err(Error::Certificate(
        format!(
            "HAProxy looks for the key of {0} in {1}: ln -s {2} {1}",
            files.chain.display(),
            key_path.display(),
            files.key.display()
        )
        .into(),
    ))
}

/// Does the same as [`with_ca_bundle`], and checks that nginx and HAProxy can use the result. For the built-in
/// templates.
///
/// # Errors
/// If there is no CA bundle, or OpenSSL cannot use the configured one.
pub fn for_openssl(tls: &BackendTls) -> Result<BackendTls, Error> {
    if let Some(file) = &tls.ca {
        check_ca_bundle(file)?;
    }

    let tls = with_ca_bundle(tls)?;
    if tls.verify && tls.ca.is_none() {
        return Err(Error::Certificate(Failure::new(
            "this machine has no CA bundle to verify backends' certificates by",
            "install ca-certificates, or set lb.backend-tls.ca to a PEM file of them",
        )));
    }
    Ok(tls)
}

/// Checks that nginx can use a CA bundle. The built-in proxy trusts each certificate in the bundle, but nginx needs
/// every chain to end at a self-signed one.
fn check_ca_bundle(file: &Path) -> Result<(), Error> {
    let chain = match scrimp_sys::paths::read(file, u64::MAX) {
        Ok(pem) if certificate::lacks_line_end(&pem) => return Err(no_line_end(file)),
        Ok(pem) => certificate::read_chain(&pem),
        // Skip the check if this process may not read the file: nginx reads it as root.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(()),
        Err(error) => {
            return Err(Error::Certificate(Failure::new(
                format!("{} cannot be read: {error}", file.display()),
                "correct lb.backend-tls.ca",
            )));
        }
    };

    let chain = chain.ok_or_else(|| {
        Error::Certificate(Failure::new(
            format!("{} holds no certificates in PEM form, or something else too", file.display()),
            "correct lb.backend-tls.ca",
        ))
    })?;

    match certificate::position_without_issuer(&chain) {
        Some(at) => Err(Error::Certificate(Failure::new(
            format!(
                "certificate {} in {} (lb.backend-tls.ca) is not self-signed, so nginx needs its issuer too",
                at + 1,
                file.display()
            ),
            "add that CA's certificate to the file",
        ))),
        None => Ok(()),
    }
}

/// Returns the absolute path, or an error if it has a character with a special meaning in nginx.
fn literal_path(path: &Path) -> Result<PathBuf, Error> {
    let absolute = std::path::absolute(path).map_err(|error| Error::Certificate(error.to_string().into()))?;
    let is_literal = |text: &str| !text.chars().any(|c| c.is_control() || matches!(c, '"' | '\\' | '$' | '{' | '}'));
    match absolute.to_str() {
        Some(text) if is_literal(text) => Ok(absolute),
        _ => Err(Error::Certificate(Failure::new(
            format!("certificate path {} cannot be used in an nginx configuration", path.display()),
            "use one without quotes, backslashes, dollar signs and braces",
        ))),
    }
}

fn no_line_end(file: &Path) -> Error {
    Error::Certificate(format!(
        "{} lacks a line end between two blocks, so nginx and HAProxy cannot read it: begin a new line at each -----BEGIN",
        file.display()
    ).into())
}

/// Returns the DNS names of the first certificate in a PEM chain, or `None` if the chain cannot be parsed.
fn leaf_names(pem: &[u8]) -> Option<Vec<String>> {
    certificate::read_chain(pem)?.first().map(certificate::dns_names)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(names: &[&str]) -> CertificateNames {
        CertificateNames {
            files: Certificate { chain: "/c.pem".into(), key: "/k.pem".into() },
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            is_managed: false,
        }
    }

    #[test]
    fn wildcard_name_covers_one_label() {
        let certificate = named(&["example.com", "*.example.com"]);
        let covers = |domain: &str| certificate.covers(&domain.parse().unwrap());
        assert!(covers("example.com") && covers("www.example.com") && covers("*.example.com"));
        assert!(!covers("a.b.example.com") && !covers("example.org") && !covers("*.b.example.com"));
        assert!(!named(&[]).covers(&"example.com".parse().unwrap()));
    }

    #[test]
    fn path_with_special_characters_is_refused() {
        for bad in ["/a$b.pem", "/a\"b.pem", "/a\nb.pem", "/a\\b.pem"] {
            assert!(literal_path(Path::new(bad)).is_err(), "{bad:?}");
        }
        assert_eq!(literal_path(Path::new("/etc/my certs/a.pem")).unwrap(), Path::new("/etc/my certs/a.pem"));
    }
}
