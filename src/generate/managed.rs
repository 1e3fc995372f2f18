//! Writes the certificates from ACME to PEM files, for nginx and HAProxy.
//!
//! They are in a hidden directory next to the generated file, because nginx needs the file and the certificates when it
//! starts, even if scrimp has not started yet. Each PEM file has a chain and its key. Its name includes a hash of the
//! certificate, so that a file never changes: the old configuration stays valid until the new one is in use.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use scrimp_model::Failure;
use scrimp_model::certificate::{Certificate, CertificateName, Managed, ManagedSummary, SelfSigned};
use scrimp_sys::state_file::write_atomic;

use super::Error;
use super::certificate::CertificateNames;

/// File name of the self-signed placeholder for names that have no certificate yet.
const PLACEHOLDER: &str = "none-yet.pem";

/// The certificates from ACME, in the form that templates need.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AcmeCertificates {
    /// The thumbprint of the ACME account key, for HTTP-01 challenges. Empty if automatic HTTPS is off.
    pub(super) thumbprint: String,
    /// The certificates. The first one is for clients whose SNI is missing or unknown.
    pub(super) certificates: Vec<CertificateNames>,
    /// The names whose certificate every balancer has. Their clients may be redirected to HTTPS.
    pub(super) everywhere: BTreeSet<String>,
}

/// The hidden directory with the certificate files.
#[derive(Debug, Clone)]
pub(super) struct CertificateDirectory(PathBuf);

impl CertificateDirectory {
    pub(super) fn next_to(target: &Path) -> Self {
        Self(crate::target::hidden_sibling(target, "certificates"))
    }

    /// Returns the certificates with the paths of their files. Reads and writes nothing.
    pub(super) fn describe(&self, managed: &ManagedSummary) -> AcmeCertificates {
        let Some(thumbprint) = &managed.thumbprint else { return AcmeCertificates::default() };

        let everywhere = managed.everywhere.iter().map(ToString::to_string).collect();
        let mut acme = AcmeCertificates { thumbprint: thumbprint.to_string(), everywhere, certificates: Vec::new() };
        if managed.issued.is_empty() && managed.pending.is_empty() {
            return acme;
        }

        let pending = managed.pending.iter().map(ToString::to_string).collect();
        acme.certificates.push(names(self.0.join(PLACEHOLDER), pending));

        let mut addresses = 0;
        for (name, leaf_hash) in &managed.issued {
            let path = self.path(name, leaf_hash);
            match name {
                CertificateName::Host(name) => acme.certificates.push(names(path, vec![name.to_string()])),
                // Put certificates for IP addresses at the front, because clients without SNI get the first
                // certificate. IPv4 stays ahead of IPv6, because more of these clients use it.
                CertificateName::Address(_) => {
                    acme.certificates.insert(addresses, names(path, Vec::new()));
                    addresses += 1;
                }
            }
        }

        acme
    }

    /// Writes the certificate files that do not exist yet, and returns all certificates with their paths.
    pub(super) fn write(&self, managed: &Managed) -> Result<AcmeCertificates, Error> {
        let acme = self.describe(&managed.summary());
        if acme.certificates.is_empty() {
            return Ok(acme);
        }

        let error = |error: io::Error| {
            Error::Certificate(Failure::new(
                format!("cannot write certificates into {}: {error}", self.0.display()),
                "check its disk",
            ))
        };
        self.create_placeholder().map_err(error)?;

        for issued in &managed.certificates {
            let chain = issued.chain.iter().map(|certificate| pem("CERTIFICATE", certificate));
            let text = chain.chain([pem("PRIVATE KEY", issued.key.secret_pkcs8_der())]).collect::<String>();
            self.create(&self.path(&issued.name, &issued.leaf_hash()), &text).map_err(error)?;
        }
        Ok(acme)
    }

    fn path(&self, name: &CertificateName, leaf_hash: &str) -> PathBuf {
        self.0.join(format!("{:.200}-{leaf_hash}.pem", name.to_string().replace([':', '*'], "_")))
    }

    /// Deletes the files in this directory that belong to no certificate in `acme`, except the placeholder certificate.
    pub(super) fn tidy(&self, acme: &AcmeCertificates) {
        let used: BTreeSet<&Path> = acme.certificates.iter().map(|one| one.files.chain.as_path()).collect();
        for entry in fs::read_dir(&self.0).into_iter().flatten().flatten() {
            let path = entry.path();
            if !used.contains(path.as_path()) && !path.ends_with(PLACEHOLDER) {
                let _ = fs::remove_file(path);
            }
        }
    }

    /// Writes the self-signed placeholder certificate, unless it exists. Reusing it keeps the configuration from
    /// changing with each start.
    fn create_placeholder(&self) -> io::Result<()> {
        let path = self.0.join(PLACEHOLDER);
        if !path.exists() {
            let made = SelfSigned::placeholder().ok_or_else(|| io::Error::other("no random numbers"))?;
            let text = pem("CERTIFICATE", &made.leaf) + &pem("PRIVATE KEY", made.key.secret_pkcs8_der());
            self.create(&path, &text)?;
        }
        Ok(())
    }

    /// Writes a file atomically with mode 0600, unless it exists.
    fn create(&self, path: &Path, text: &str) -> io::Result<()> {
        if path.exists() {
            return Ok(());
        }

        match DirBuilder::new().mode(0o700).create(&self.0) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }

        write_atomic(path, text.as_bytes(), 0o600)
    }
}

fn names(file: PathBuf, names: Vec<String>) -> CertificateNames {
    CertificateNames { files: Certificate { chain: file.clone(), key: file }, names, is_managed: true }
}

fn pem(label: &str, der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect::<Vec<_>>().join("\n");
    format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::sync::Arc;
    use std::time::SystemTime;

    use rustls_pki_types::pem::PemObject as _;
    use rustls_pki_types::{CertificateDer, PrivateKeyDer};
    use scrimp_model::certificate::ManagedCertificate;

    use super::*;

    fn managed(names: &[&str]) -> Managed {
        let certificate = |name: &&str| {
            let SelfSigned { leaf, key } = SelfSigned::placeholder().unwrap();
            let not_before = SystemTime::now();
            let not_after = SystemTime::now();
            let name = CertificateName::Host(name.parse().unwrap());
            Arc::new(ManagedCertificate { name, chain: vec![leaf], key, not_before, not_after })
        };
        Managed {
            certificates: names.iter().map(certificate).collect(),
            pending: vec!["soon.example".parse().unwrap()],
            thumbprint: Some("thumb".into()),
            ..Managed::default()
        }
    }

    #[test]
    fn files_have_chain_and_key_for_this_user_alone() {
        let directory = tempfile::tempdir().unwrap();
        let directory = CertificateDirectory::next_to(&directory.path().join("scrimp.conf"));
        let first = managed(&["a.example", "b.example"]);
        let second = managed(&["a.example"]);

        let acme = directory.write(&first).unwrap();
        assert_eq!(directory.write(&first).unwrap(), acme, "nothing changes without a new certificate");
        assert_eq!(
            acme.certificates.iter().map(|one| one.names[0].as_str()).collect::<Vec<_>>(),
            ["soon.example", "a.example", "b.example"]
        );

        let file = &acme.certificates[1].files.chain;
        assert_eq!(fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::metadata(&directory.0).unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(CertificateDer::from_pem_file(file).unwrap(), first.certificates[0].chain[0]);
        assert_eq!(
            PrivateKeyDer::from_pem_file(file).unwrap().secret_der(),
            first.certificates[0].key.secret_pkcs8_der()
        );

        let renewed = directory.write(&second).unwrap();
        assert!(file.exists(), "the old configuration needs it");
        directory.tidy(&renewed);
        assert!(!file.exists() && renewed.certificates.iter().all(|one| one.files.chain.exists()));

        assert_eq!(directory.write(&Managed::default()).unwrap(), AcmeCertificates::default());
    }
}
