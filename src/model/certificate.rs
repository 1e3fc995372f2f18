//! TLS certificates: parses PEM chains, and reads their names, keys and validity periods.

mod managed;
mod pem;
mod self_signed;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use managed::{CertificateName, Managed, ManagedCertificate, ManagedSummary};
pub use pem::{lacks_line_end, read_chain, read_key};
use rustls_pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer};
pub use self_signed::SelfSigned;
use webpki::EndEntityCert;
use x509_parser::extensions::ParsedExtension;
use x509_parser::parse_x509_certificate;
use x509_parser::time::ASN1Time;

use crate::name::Hostname;

/// A certificate chain and its key, as paths to PEM files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The chain, the leaf first.
    pub chain: PathBuf,
    /// The leaf's private key.
    pub key: PathBuf,
}

/// The certificates of a file, the leaf first.
pub type Chain = Vec<CertificateDer<'static>>;

/// Settings for the certificates of backends (`[lb.backend-tls]`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendTls {
    /// Whether certificates are verified.
    pub verify: bool,
    /// A CA bundle in PEM format, which may also hold the backends' own certificates. `None`: the system's trusted CAs.
    pub ca: Option<PathBuf>,
    /// The name that all certificates must have. Without it, each must have its application's first domain, its node's
    /// name or its node's address.
    pub server_name: Option<Hostname>,
}

impl Default for BackendTls {
    fn default() -> Self {
        Self { verify: true, ca: None, server_name: None }
    }
}

/// Sorts a chain so that each certificate is followed by its issuer, as TLS 1.2 requires. The first one stays first.
/// Certificates that do not belong to its path come last.
pub fn sort_chain(chain: &mut [CertificateDer<'_>]) {
    let mut rest = chain;
    while let Some((below, above)) = rest.split_first_mut() {
        let Ok((_, below)) = parse_x509_certificate(below) else { return };
        let is_issuer = |other: &CertificateDer<'_>| {
            parse_x509_certificate(other).is_ok_and(|(_, other)| other.subject().as_raw() == below.issuer().as_raw())
        };

        let Some(at) = above.iter().position(is_issuer) else { return };
        above[..=at].rotate_right(1);
        rest = above;
    }
}

/// Returns the public key of a certificate of any X.509 version, or `None` if the certificate is malformed.
#[must_use]
pub fn public_key_info(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    if let Ok(parsed) = EndEntityCert::try_from(certificate) {
        return Some(parsed.subject_public_key_info());
    }

    // Fall back to `x509_parser`, because webpki reads only version 3 certificates without unknown critical extensions.
    let (rest, parsed) = parse_x509_certificate(certificate).ok()?;
    rest.is_empty().then(|| parsed.public_key().raw.to_vec().into())
}

/// Returns the DNS names (subject alternative names) of a certificate in lower case, wildcards as `*.example.com`.
#[must_use]
pub fn dns_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok(certificate) = EndEntityCert::try_from(certificate) else { return Vec::new() };
    certificate.valid_dns_names().map(str::to_ascii_lowercase).collect()
}

/// Whether a certificate is for an IP address.
#[must_use]
pub fn is_for_address(certificate: &CertificateDer<'_>, address: IpAddr) -> bool {
    let address = ServerName::from(address);
    EndEntityCert::try_from(certificate)
        .is_ok_and(|certificate| certificate.verify_is_valid_for_subject_name(&address).is_ok())
}

/// Whether a certificate has the public key `key`, given as the raw bytes of the field `subjectPublicKey`.
#[must_use]
pub fn has_public_key(certificate: &CertificateDer<'_>, key: &[u8]) -> bool {
    parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| *parsed.public_key().subject_public_key.data == *key)
}

/// Returns the authority key identifier (RFC 5280, 4.2.1.1) and the bytes of the serial number. Together they identify
/// a certificate in ACME renewal information (ARI, RFC 9773, 4.1). Returns `None` if it has no such identifier.
#[must_use]
pub fn issuer_key_and_serial(certificate: &CertificateDer<'_>) -> Option<(Vec<u8>, Vec<u8>)> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let key = parsed.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
        _ => None,
    })?;
    Some((key.0.to_vec(), parsed.raw_serial().to_vec()))
}

/// Returns the index of the first host certificate in a CA bundle that is neither self-signed nor signed by a
/// certificate of the bundle.
#[must_use]
pub fn position_without_issuer(authorities: &[CertificateDer<'_>]) -> Option<usize> {
    let parsed: Vec<EndEntityCert<'_>> =
        authorities.iter().map(EndEntityCert::try_from).collect::<Result<_, _>>().unwrap_or_default();
    let is_signed = |one: &EndEntityCert<'_>| parsed.iter().any(|other| other.subject() == one.issuer());
    parsed.iter().position(|one| one.valid_dns_names().next().is_some() && !is_signed(one))
}

/// Whether a certificate for `name` is valid for `host`. A wildcard covers exactly one label. If `host` is a wildcard
/// itself, only the same wildcard covers it. Both must be in lower case.
#[must_use]
pub fn covers(name: &str, host: &str) -> bool {
    let parent = host.split_once('.').map(|(_, parent)| parent);
    name == host || name.strip_prefix("*.").is_some_and(|below| Some(below) == parent)
}

/// Returns the first and the last moment at which a certificate is valid, limited to the years 1970 to 9999. Returns
/// `None` if the certificate is malformed or ends before it begins.
#[must_use]
pub fn validity(certificate: &CertificateDer<'_>) -> Option<(SystemTime, SystemTime)> {
    /// The end of the year 9999 in seconds since 1970. humantime cannot format a later time.
    const LAST: i64 = 253_402_300_799;

    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let system = |time: ASN1Time| UNIX_EPOCH + Duration::from_secs(time.timestamp().clamp(0, LAST).unsigned_abs());
    let from = system(parsed.validity().not_before);
    let until = system(parsed.validity().not_after);
    (from <= until).then_some((from, until))
}

/// The suggested fix for a certificate that has expired or will soon.
pub const RENEW: &str = "renew it";

/// Number of days before its expiry from which a certificate is reported as a problem.
const WARNING_DAYS: u64 = 14;

/// Returns why clients reject the certificate in `path` at `now`, and a suggested fix. Returns `None` if it is
/// valid.
#[must_use]
pub fn validity_error(
    path: &Path,
    (from, until): (SystemTime, SystemTime),
    now: SystemTime,
) -> Option<(String, &'static str)> {
    let shown = path.display();
    let date = |time| humantime::format_rfc3339_seconds(time);

    if now > until {
        Some((format!("the certificate {shown} expired on {}", date(until)), RENEW))
    } else if now < from {
        let fix = "set this machine's clock, or use another certificate";
        Some((format!("the certificate {shown} is not valid before {}", date(from)), fix))
    } else {
        None
    }
}

/// Returns a warning if the certificate in `path` expires within 14 days.
#[must_use]
pub fn expiry_warning(path: &Path, until: SystemTime, now: SystemTime) -> Option<String> {
    let days = until.duration_since(now).ok()?.as_secs() / (24 * 3600);
    (days < WARNING_DAYS).then(|| format!("the certificate {} expires in {days} days", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_name_covers_one_label() {
        assert!(covers("example.com", "example.com") && covers("*.example.com", "www.example.com"));
        assert!(covers("*.example.com", "*.example.com"));
        assert!(!covers("*.example.com", "example.com") && !covers("*.example.com", "a.b.example.com"));
        assert!(!covers("example.com", "www.example.com") && !covers("*.com", "com"));
    }

    #[test]
    fn files_without_certificates_are_refused() {
        let begin = "-----BEGIN CERTIFICATE-----\n";
        let end = "-----END CERTIFICATE-----\n";
        assert_eq!(read_chain(b""), None);
        assert_eq!(read_chain(b"hello"), None);
        assert_eq!(read_chain(format!("{begin}AAAA\n{end}").as_bytes()), None);
        assert_eq!(read_chain(format!("{begin}!!\n{end}").as_bytes()), None);
    }

    #[test]
    fn chain_is_sorted_from_the_leaf_to_the_root() {
        let issue = |name: &str, issuer: &str| {
            let [subject, issuer] = [name, issuer].map(|name| {
                let mut wanted = rcgen::CertificateParams::default();
                wanted.distinguished_name.push(rcgen::DnType::CommonName, name);
                wanted
            });
            let issuer = rcgen::Issuer::new(issuer, rcgen::KeyPair::generate().unwrap());
            subject.signed_by(&rcgen::KeyPair::generate().unwrap(), &issuer).unwrap().der().clone()
        };

        let sorted = [issue("leaf", "middle"), issue("middle", "root"), issue("root", "root"), issue("other", "x")];
        for order in [[0, 1, 2, 3], [0, 2, 1, 3], [0, 3, 2, 1]] {
            let mut chain = order.map(|at| sorted[at].clone());
            sort_chain(&mut chain);
            assert_eq!(chain, sorted, "{order:?}");
        }
    }

    #[test]
    fn names_and_validity_are_read() {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut wanted =
            rcgen::CertificateParams::new(["Shop.example".to_owned(), "*.shop.example".to_owned()]).unwrap();
        wanted.not_before = rcgen::date_time_ymd(2020, 1, 1);
        wanted.not_after = rcgen::date_time_ymd(2020, 1, 2);
        let chain = read_chain(wanted.self_signed(&key).unwrap().pem().as_bytes()).unwrap();

        assert_eq!(dns_names(&chain[0]), ["shop.example", "*.shop.example"]);
        let day = |number: u64| UNIX_EPOCH + Duration::from_secs(number * 24 * 3600);
        assert_eq!(validity(&chain[0]), Some((day(18262), day(18263))));
    }

    #[test]
    fn validity_is_ordered_and_begins_in_1970_at_the_earliest() {
        let of_years = |from, until| {
            let mut wanted = rcgen::CertificateParams::default();
            wanted.not_before = rcgen::date_time_ymd(from, 1, 1);
            wanted.not_after = rcgen::date_time_ymd(until, 1, 1);
            validity(wanted.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der())
        };

        assert_eq!(of_years(1960, 1971), Some((UNIX_EPOCH, UNIX_EPOCH + Duration::from_secs(365 * 24 * 3600))));
        assert_eq!(of_years(2021, 2020), None);
    }

    #[test]
    fn key_identifier_serial_and_public_key_are_read() {
        // Use a serial number that could confuse a parser: it needs a leading zero in DER, and contains the bytes of
        // the object identifier of the authority key identifier extension.
        let serial = [0, 0x87, 6, 3, 0x55, 0x1d, 0x23];
        let key = rcgen::KeyPair::generate().unwrap();
        let mut wanted = rcgen::CertificateParams::default();
        wanted.serial_number = Some(rcgen::SerialNumber::from_slice(&serial[1..]));
        wanted.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![7; 20]);

        assert_eq!(issuer_key_and_serial(wanted.self_signed(&key).unwrap().der()), None);

        wanted.use_authority_key_identifier_extension = true;
        let certificate = wanted.self_signed(&key).unwrap();
        assert_eq!(issuer_key_and_serial(certificate.der()), Some((vec![7; 20], serial.to_vec())));
        assert!(has_public_key(certificate.der(), key.public_key_raw()));
        assert!(!has_public_key(certificate.der(), &key.public_key_raw()[1..]));
    }
}
