//! The settings of `[lb.alerts]`. This module does no I/O.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use url::Url;

/// The settings of `[lb.alerts]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The webhook to which alerts are posted. `None` if this balancer sends no alerts.
    pub webhook: Option<Webhook>,
    /// How long a problem must last before an alert is sent, and how long it must be gone before a recovery message is
    /// sent.
    pub after: Duration,
    /// The URL that a ready balancer requests regularly, if any.
    pub heartbeat: Option<SecretUrl>,
    /// The interval between two requests to the heartbeat URL.
    pub heartbeat_every: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        let minute = Duration::from_mins(1);
        Self { webhook: None, after: minute, heartbeat: None, heartbeat_every: minute }
    }
}

/// An HTTP endpoint that receives alerts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Webhook {
    /// The URL to which messages are posted.
    pub url: SecretUrl,
    /// The message format that the webhook expects.
    pub format: Format,
}

/// The format in which an alert is posted to a webhook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// A JSON object with the fields `cluster`, `node`, `state` and `text`.
    Json,
    /// Plain text with the header `Title`, as ntfy expects it.
    Ntfy,
    /// A JSON object with the field `text`, as Slack expects it.
    Slack,
    /// A JSON object with the field `content`, as Discord expects it.
    Discord,
}

impl Format {
    /// Returns the format that the host of a URL expects. It is JSON for an unknown host.
    #[must_use]
    pub fn of(url: &SecretUrl) -> Self {
        let host = url.0.host_str().unwrap_or_default().trim_end_matches('.');
        let is_in = |domain: &str| host.strip_suffix(domain).is_some_and(|sub| sub.is_empty() || sub.ends_with('.'));

        if host.starts_with("ntfy.") {
            Self::Ntfy
        } else if is_in("slack.com") {
            Self::Slack
        } else if is_in("discord.com") || is_in("discordapp.com") {
            Self::Discord
        } else {
            Self::Json
        }
    }
}

/// An HTTP or HTTPS URL whose credentials, path and query are secret. It is displayed as `https://ntfy.sh/***`.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretUrl(Url);

impl SecretUrl {
    /// Returns the whole URL, for a request.
    pub(crate) fn expose(&self) -> &Url {
        &self.0
    }
}

impl FromStr for SecretUrl {
    type Err = String;

    /// Parses a URL. The error does not quote the URL, because it is secret.
    fn from_str(text: &str) -> Result<Self, String> {
        let url = Url::parse(text).map_err(|error| format!("the URL is not valid: {error}"))?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err("the URL must begin with https:// or http://".to_owned());
        }

        Ok(Self(url))
    }
}

impl fmt::Display for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/***", self.0.origin().ascii_serialization())
    }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_decides_the_format() {
        for (url, format) in [
            ("https://ntfy.sh/topic", Format::Ntfy),
            ("https://NTFY.example.com:8443/topic", Format::Ntfy),
            ("https://hooks.slack.com/services/T/B/x", Format::Slack),
            ("https://discord.com/api/webhooks/1/x", Format::Discord),
            ("https://canary.discordapp.com./api/webhooks/1/x", Format::Discord),
            ("https://notslack.com/ntfy.sh", Format::Json),
            ("http://[::1]:8080/", Format::Json),
        ] {
            assert_eq!(Format::of(&url.parse().unwrap()), format, "{url}");
        }
    }

    #[test]
    fn only_the_server_of_a_url_is_shown() {
        let url: SecretUrl = "https://secret:secret@a.test:8443/secret?secret#secret".parse().unwrap();
        assert_eq!(format!("{url} {url:?}"), "https://a.test:8443/*** https://a.test:8443/***");

        for wrong in ["secret://a.test/secret", "https://a.test:secret/", "secret"] {
            assert!(!wrong.parse::<SecretUrl>().unwrap_err().contains("secret"));
        }
    }
}
