//! The settings of `[lb.acme]`. This module does no I/O.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use scrimp_model::name::DomainPattern;
use scrimp_model::redact;

use crate::Binding;

/// The settings of `[lb.acme]`, if automatic HTTPS is enabled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// When automatic HTTPS is enabled.
    pub mode: Mode,
    /// The CA that issues the certificates.
    pub authority: Authority,
    /// The credentials for external account binding (EAB), if the CA requires it.
    pub binding: Option<Binding>,
    /// The file that holds the credentials for external account binding (EAB).
    pub binding_file: Option<PathBuf>,
    /// The domains whose applications may respond to ACME challenges themselves.
    pub pass_challenges: Vec<DomainPattern>,
}

/// When a balancer gets certificates automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Get certificates only if the cluster may be reachable from the internet. In generate mode, also require the
    /// built-in nginx or HAProxy template, because a custom one may not serve HTTPS.
    Auto,
    /// Always get certificates automatically.
    On,
}

/// A certificate authority (CA) that speaks ACME.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Authority {
    /// Let's Encrypt.
    #[default]
    LetsEncrypt,
    /// The staging environment of Let's Encrypt. Browsers do not accept its certificates.
    LetsEncryptStaging,
    /// ZeroSSL.
    ZeroSsl,
    /// Google Trust Services.
    Google,
    /// Another CA, by the URL of its ACME directory.
    Directory(Box<str>),
}

impl Authority {
    /// Returns the URL of the ACME directory (RFC 8555, 7.1.1).
    #[must_use]
    pub fn directory(&self) -> &str {
        match self {
            Self::LetsEncrypt => instant_acme::LetsEncrypt::Production.url(),
            Self::LetsEncryptStaging => instant_acme::LetsEncrypt::Staging.url(),
            Self::ZeroSsl => instant_acme::ZeroSsl::Production.url(),
            Self::Google => "https://dv.acme-v02.api.pki.goog/directory",
            Self::Directory(url) => url,
        }
    }

    /// Whether the CA requires external account binding ([`Settings::binding`]).
    #[must_use]
    pub fn needs_binding(&self) -> bool {
        matches!(self, Self::ZeroSsl | Self::Google)
    }

    /// Whether the CA issues certificates only for names and addresses of the public internet. A CA that is given by
    /// its URL may be private, so scrimp leaves it to that CA to reject a name.
    pub(super) fn is_public(&self) -> bool {
        !matches!(self, Self::Directory(_))
    }
}

impl FromStr for Authority {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "letsencrypt" => Ok(Self::LetsEncrypt),
            "letsencrypt-staging" => Ok(Self::LetsEncryptStaging),
            "zerossl" => Ok(Self::ZeroSsl),
            "google" => Ok(Self::Google),
            url if url.starts_with("https://") && url.parse::<http::Uri>().is_ok() => Ok(Self::Directory(url.into())),
            other => Err(format!(
                "expected letsencrypt, letsencrypt-staging, zerossl, google or the URL of an ACME directory (https://…), \
                 found {:?}",
                redact::url(other)
            )),
        }
    }
}

impl fmt::Display for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::LetsEncrypt => "Let's Encrypt",
            Self::LetsEncryptStaging => "the staging service of Let's Encrypt",
            Self::ZeroSsl => "ZeroSSL",
            Self::Google => "Google Trust Services",
            Self::Directory(url) => return f.pad(&redact::url(url)),
        })
    }
}

/// Prints the redacted `Display` form, because the URL may contain a secret.
impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
