//! Certificates that the balancers obtain from a CA with ACME (RFC 8555). The ACME client publishes a [`Managed`], and
//! the modules that serve clients read it.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::SystemTime;

use aws_lc_rs::digest::{SHA256, digest};
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::Chain;
use crate::name::{DomainPattern, Hostname, NameError};

/// A snapshot of this balancer's ACME certificates and challenges.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Managed {
    /// The certificates that exist. There is at most one for each name.
    pub certificates: Vec<Arc<ManagedCertificate>>,
    /// Names that have no certificate yet, including those whose DNS records do not point to this cluster. Port 443 is
    /// open for them with a self-signed certificate, because a proxy in front may forward the CA's validation there.
    pub pending: Vec<CertificateName>,
    /// Names whose certificate every live balancer has and serves on port 443: their clients may be redirected to
    /// HTTPS.
    pub everywhere: Vec<CertificateName>,
    /// Thumbprint of the ACME account key (RFC 8555, 8.1). The response to the HTTP-01 challenge with the token `TOKEN`
    /// is `TOKEN.THUMBPRINT`. `None` if this balancer does not use ACME.
    pub thumbprint: Option<Box<str>>,
    /// The pending ACME challenges that a balancer must recognize, each as the name and the SHA-256 digest of the key
    /// authorization. These are all TLS-ALPN-01 challenges (RFC 8737), and the HTTP-01 challenges of the domains in
    /// `passed`.
    pub challenges: Vec<(CertificateName, [u8; 32])>,
    /// The domains of `lb.acme.pass-challenges`. ACME challenges for them that this cluster has not ordered are
    /// forwarded to their applications.
    pub passed: Vec<DomainPattern>,
}

impl Managed {
    /// The prefix of the fake challenge tokens with which balancers check that a domain leads to this cluster.
    pub const CHECK_TOKEN: &'static str = "scrimp-";

    /// Whether a CA's validation request for `host` is forwarded to the application, instead of being handled by the
    /// balancer. `token` is the request's HTTP-01 token, if it has one.
    #[must_use]
    pub fn passes(&self, host: &str, token: Option<&str>) -> bool {
        let is_own = |token: &str| {
            let key_authorization = format!("{token}.{}", self.thumbprint.as_deref().unwrap_or_default());
            let hash = digest(&SHA256, key_authorization.as_bytes());
            let is_open = self.challenges.iter().any(|(_, open)| open.as_slice() == hash.as_ref());
            is_open || token.starts_with(Self::CHECK_TOKEN)
        };

        let Ok(host) = host.parse().map(DomainPattern::Exact) else { return false };
        self.passed.iter().any(|domain| domain.covers(&host)) && !token.is_some_and(is_own)
    }

    /// Whether the balancer responds to a CA's validation request itself. With ACME it does, unless it
    /// [passes](Self::passes) the request on.
    #[must_use]
    pub fn reserves(&self, host: &str, token: Option<&str>) -> bool {
        self.thumbprint.is_some() && !self.passes(host, token)
    }

    /// Returns a watch channel for a balancer that does not use ACME. Its value never changes.
    #[must_use]
    pub fn none() -> watch::Receiver<Arc<Self>> {
        watch::channel(Arc::default()).1
    }

    /// Returns the data needed to generate an nginx or HAProxy configuration, without certificate chains and private
    /// keys.
    #[must_use]
    pub fn summary(&self) -> ManagedSummary {
        ManagedSummary {
            issued: self.certificates.iter().map(|one| (one.name.clone(), one.leaf_hash())).collect(),
            pending: self.pending.clone(),
            everywhere: self.everywhere.clone(),
            thumbprint: self.thumbprint.clone(),
        }
    }
}

/// A summary of the ACME state in [`Managed`], without certificate chains and private keys. It holds no secret: the
/// account key's thumbprint is public, because any client of port 80 can request it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagedSummary {
    /// The name and the [`ManagedCertificate::leaf_hash`] of each certificate that exists.
    pub issued: Vec<(CertificateName, String)>,
    /// The names that have no certificate yet. See [`Managed::pending`].
    pub pending: Vec<CertificateName>,
    /// The names whose certificate every live balancer serves. See [`Managed::everywhere`].
    pub everywhere: Vec<CertificateName>,
    /// The thumbprint of the ACME account key. See [`Managed::thumbprint`].
    pub thumbprint: Option<Box<str>>,
}

/// A certificate from a CA, with its key.
#[derive(Debug, PartialEq, Eq)]
pub struct ManagedCertificate {
    /// The only name in the certificate.
    pub name: CertificateName,
    /// The chain, the leaf first.
    pub chain: Chain,
    /// The leaf's private key. Its `Debug` output hides it.
    pub key: PrivatePkcs8KeyDer<'static>,
    /// The first moment at which clients accept the certificate.
    pub not_before: SystemTime,
    /// The last moment at which clients accept the certificate.
    pub not_after: SystemTime,
}

impl ManagedCertificate {
    /// Returns 16 hex digits that distinguish the certificates of one name: the 64-bit FNV-1a hash of the leaf.
    #[must_use]
    pub fn leaf_hash(&self) -> String {
        let leaf = self.chain.first().map_or(&[][..], |leaf| &leaf[..]);
        let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        format!("{:016x}", leaf.iter().fold(0xcbf2_9ce4_8422_2325, step))
    }
}

/// The name for which an authority issues a certificate.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum CertificateName {
    /// A host name, or a wildcard for the hosts one label below a name.
    Host(DomainPattern),
    /// A public address of a balancer.
    Address(IpAddr),
}

impl CertificateName {
    /// Returns the part of a wildcard after `*.`, or `None` for other names.
    #[must_use]
    pub fn wildcard_parent(&self) -> Option<&Hostname> {
        match self {
            Self::Host(DomainPattern::Wildcard(parent)) => Some(parent),
            Self::Host(DomainPattern::Exact(_)) | Self::Address(_) => None,
        }
    }

    /// Returns the host name without `*.`, or `None` for an address.
    #[must_use]
    pub fn domain(&self) -> Option<&Hostname> {
        match self {
            Self::Host(DomainPattern::Exact(domain) | DomainPattern::Wildcard(domain)) => Some(domain),
            Self::Address(_) => None,
        }
    }

    /// Returns the address, or `None` for a host name.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        match self {
            Self::Host(_) => None,
            Self::Address(address) => Some(*address),
        }
    }
}

impl FromStr for CertificateName {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        // Try the IP address first, because `203.0.113.7` would also parse as a host name.
        text.parse().map(Self::Address).or_else(|_| text.parse().map(Self::Host))
    }
}

string_conversions!(CertificateName);

impl fmt::Display for CertificateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(name) => name.fmt(f),
            Self::Address(ip) => ip.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_they_are_written() {
        let name = |text: &str| text.parse::<CertificateName>().unwrap();
        for text in ["shop.de", "*.shop.de", "203.0.113.7", "2001:db8::7"] {
            assert_eq!(name(text).to_string(), text);
        }
        assert_eq!(name("*.shop.de").wildcard_parent().unwrap().as_str(), "shop.de");
        assert_eq!(name("203.0.113.7").address(), Some([203, 0, 113, 7].into()));
        assert!("a.*.de".parse::<CertificateName>().is_err());
    }

    #[test]
    fn only_foreign_tokens_of_listed_domains_are_passed() {
        let open: [u8; 32] = digest(&SHA256, b"own.thumb").as_ref().try_into().unwrap();
        let managed = Managed {
            thumbprint: Some("thumb".into()),
            challenges: vec![("mail.de".parse().unwrap(), open)],
            passed: vec!["mail.de".parse().unwrap(), "*.shop.de".parse().unwrap()],
            ..Managed::default()
        };

        for (host, token, expected) in [
            ("mail.de", Some("other"), true),
            ("mail.de", None, true),
            ("a.b.shop.de", Some("other"), true),
            ("mail.de", Some("own"), false),
            ("mail.de", Some("scrimp-1"), false),
            ("www.mail.de", Some("other"), false),
            ("shop.de", None, false),
        ] {
            assert_eq!(managed.passes(host, token), expected, "{host} {token:?}");
        }
    }

    #[test]
    fn debug_output_hides_the_key() {
        let certificate = ManagedCertificate {
            name: CertificateName::Address([203, 0, 113, 7].into()),
            chain: Vec::new(),
            key: vec![0x5a; 8].into(),
            not_before: SystemTime::UNIX_EPOCH,
            not_after: SystemTime::UNIX_EPOCH,
        };

        let shown = format!("{certificate:?}");
        assert!(shown.contains("203.0.113.7") && !shown.contains("90, 90") && !shown.contains("5a"), "{shown}");
    }
}
