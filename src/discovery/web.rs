//! A list at a web address: lines as in a file, or JSON.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, HOST};
use http::uri::{PathAndQuery, Scheme};
use http::{Request, Uri};
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::RootCertStore;

use super::connection;
use super::source::{BYTES_MAX, Listing, Source, Work};

/// Time between two reads.
const INTERVAL: Duration = Duration::from_secs(5);

/// The address of a list: `http://HOST[:PORT]/PATH` or `https://…`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WebAddress(String);

impl FromStr for WebAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let uri: Uri = text.parse().map_err(|_| "is not a web address")?;
        let host = uri.host().filter(|host| !host.is_empty()).ok_or("names no host")?;
        if uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err("has a user or a password, which is not supported");
        }
        ServerName::try_from(host.trim_matches(['[', ']'])).map_err(|_| "names no valid host")?;
        Ok(Self(text.to_owned()))
    }
}

/// Writes the address without its query, which may contain a secret.
impl fmt::Display for WebAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.split('?').next().unwrap_or_default())
    }
}

pub(super) struct Web {
    address: WebAddress,
    /// Set after the first connection with TLS.
    tls: Option<TlsConnector>,
}

impl Web {
    pub(super) fn new(address: WebAddress) -> Self {
        Self { address, tls: None }
    }

    async fn text(&mut self) -> Result<String, String> {
        let uri: Uri = self.address.0.parse().map_err(|_| "the address is not valid")?;
        let authority = uri.authority().ok_or("the address names no host")?;
        let is_tls = uri.scheme() == Some(&Scheme::HTTPS);
        let port = authority.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let tls = if is_tls { Some(self.tls().await?) } else { None };
        let connection = connection::connect(authority.host(), port, tls).await?;
        let path = uri.path_and_query().map_or("/", PathAndQuery::as_str);
        let request =
            Request::get(path).header(HOST, authority.as_str()).header(ACCEPT, "text/plain, application/json, */*");
        let response = connection::send(connection, request, Bytes::new()).await?;
        let body = response.into_body().read(BYTES_MAX).await.map_err(|error| error.to_string())?;
        lines(&String::from_utf8_lossy(&body))
    }

    /// Returns a connector that trusts the authorities of this machine.
    async fn tls(&mut self) -> Result<&TlsConnector, String> {
        if self.tls.is_none() {
            let found =
                spawn_blocking(rustls_native_certs::load_native_certs).await.map_err(|error| error.to_string())?;
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(found.certs);
            self.tls = Some(connection::tls_connector(roots)?);
        }
        self.tls.as_ref().ok_or_else(|| "TLS is not ready".to_owned())
    }
}

impl Source for Web {
    fn read(&mut self) -> Work<'_, Listing> {
        Box::pin(async { self.text().await.map(Into::into) })
    }

    fn interval(&self) -> Duration {
        INTERVAL
    }
}

/// Returns the lines of a list. JSON is an array of lines, of Prometheus' `{"targets": [LINE…]}`, or of `{"addr": LINE}`.
fn lines(text: &str) -> Result<String, String> {
    // A line can begin with the bracket of an IPv6 address.
    let Ok(Value::Array(entries)) = serde_json::from_str(text) else { return Ok(text.to_owned()) };
    let mut lines = Vec::new();
    for (at, entry) in entries.iter().enumerate() {
        let found = match (entry, &entry["targets"], &entry["addr"]) {
            (Value::String(line), _, _) | (_, _, Value::String(line)) => Some(vec![line.as_str()]),
            (_, Value::Array(targets), _) => targets.iter().map(Value::as_str).collect(),
            _ => None,
        };
        lines.extend(found.ok_or_else(|| format!("entry {} of the JSON names no address", at + 1))?);
    }
    Ok(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_of_three_kinds_is_read() {
        for (text, expected) in [
            (r#"["10.0.0.1:80", "10.0.0.2:80,weight=5"]"#, "10.0.0.1:80\n10.0.0.2:80,weight=5"),
            (r#"[{"targets": ["a:80", "b:80"], "labels": {}}, {"targets": []}]"#, "a:80\nb:80"),
            (r#"[{"addr": "10.0.0.1:80", "score": 5}]"#, "10.0.0.1:80"),
            ("[]", ""),
            ("10.0.0.1:80\n", "10.0.0.1:80\n"),
            ("[fd00::1]:80", "[fd00::1]:80"),
        ] {
            assert_eq!(lines(text).as_deref(), Ok(expected), "{text}");
        }
        assert!(lines(r#"["a", {"host": "b"}]"#).unwrap_err().contains("entry 2"));
        assert!(lines(r#"[{"targets": [1]}]"#).is_err());
    }

    #[test]
    fn address_is_shown_without_secrets() {
        let address = |text: &str| text.parse::<WebAddress>().map(|address| address.to_string());
        assert_eq!(address("https://x.test/list?token=secret").as_deref(), Ok("https://x.test/list"));
        assert_eq!(address("http://[::1]:81/").as_deref(), Ok("http://[::1]:81/"));
        for wrong in ["http://", "http:///x", "http://me:secret@x.test/", "http://a b/"] {
            assert!(address(wrong).is_err(), "{wrong}");
        }
    }
}
