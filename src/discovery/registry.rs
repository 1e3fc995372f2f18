//! The addresses of directories.

use std::fmt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use http::header::HOST;
use http::{Request, Response, request};
use scrimp_model::certificate;
use scrimp_sys::http_client::Body;
use tokio::io::AsyncReadExt as _;
use tokio_rustls::rustls::RootCertStore;

use super::connection::{Connection, connect, send, tls_connector};

/// Maximum size of a file that an address names. The authorities of a whole system have 250 KiB.
const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// Maximum length of an address.
const ADDRESS_BYTES_MAX: usize = 1024;

/// The files that each pod in Kubernetes has.
const POD_FILES: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The name of the API server within a cluster of Kubernetes.
const POD_SERVER: &str = "kubernetes.default.svc";

/// The kind of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// The values of all keys with a prefix.
    Etcd,
    /// The healthy instances of a service.
    Consul,
    /// The members of a set.
    Redis,
    /// The data of a node's children.
    ZooKeeper,
    /// The ready endpoints of a service: `NAMESPACE/SERVICE`.
    Kubernetes,
}

/// The properties of a kind: its name in addresses, its usual port, what the path names, and the known files.
type Properties = (Kind, &'static str, u16, &'static str, &'static [&'static str]);

const KINDS: [Properties; 5] = [
    (Kind::Etcd, "etcd", 2379, "PREFIX", &["password", "ca"]),
    (Kind::Consul, "consul", 8500, "SERVICE", &["token", "ca"]),
    (Kind::Redis, "redis", 6379, "KEY", &["password", "ca"]),
    (Kind::ZooKeeper, "zookeeper", 2181, "PATH", &["password", "ca"]),
    (Kind::Kubernetes, "kubernetes", 443, "NAMESPACE/SERVICE", &["token", "ca"]),
];

/// The address of a list in a directory: `KIND://[USER@]HOST[:PORT]/KEY[?password=FILE&token=FILE&ca=FILE]`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Directory {
    /// The kind of the directory.
    pub(super) kind: Kind,
    /// The name of the list in the directory. Its meaning depends on the kind.
    pub(super) key: String,
    pub(super) user: Option<String>,
    host: String,
    port: u16,
    /// The file with the password or the token.
    secret: Option<PathBuf>,
    /// The authorities of the server's certificate. Without them, the connection has no TLS.
    ca: Option<PathBuf>,
}

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, scheme, ..) = self.kind.properties();
        let Self { host, port, key, .. } = self;
        if host == POD_SERVER { write!(f, "{scheme}:{key}") } else { write!(f, "{scheme}://{host}:{port}/{key}") }
    }
}

impl Kind {
    fn properties(self) -> Properties {
        KINDS.into_iter().find(|(kind, ..)| *kind == self).unwrap_or(KINDS[0])
    }
}

impl Directory {
    /// Reads an address. Returns `None` if it does not begin with the name of a directory.
    pub(super) fn parse(text: &str) -> Option<Result<Self, String>> {
        let (scheme, rest) = text.split_once(':')?;
        let properties = KINDS.into_iter().find(|(_, name, ..)| *name == scheme)?;
        Some(Self::parse_rest(properties, rest).map_err(|problem| {
            let (_, scheme, port, key, files) = properties;
            let files: Vec<String> = files.iter().map(|file| format!("{file}=FILE")).collect();
            format!("{problem}: write {scheme}://HOST:{port}/{key}, if needed with ?{}", files.join("&"))
        }))
    }

    fn parse_rest(properties: Properties, rest: &str) -> Result<Self, String> {
        let (kind, _, usual_port, key_form, files) = properties;
        if rest.len() > ADDRESS_BYTES_MAX || rest.chars().any(|char| char.is_control() || char.is_whitespace()) {
            return Err("the address is too long, or has spaces".to_owned());
        }
        let (rest, options) = rest.split_once('?').unwrap_or((rest, ""));
        let Some(rest) = rest.strip_prefix("//") else {
            if kind != Kind::Kubernetes || !options.is_empty() {
                return Err("the address names no server".to_owned());
            }
            let in_pod = format!("//{POD_SERVER}/{rest}?ca={POD_FILES}/ca.crt&token={POD_FILES}/token");
            return Self::parse_rest(properties, &in_pod);
        };
        let (server, key) = rest.split_once('/').unwrap_or((rest, ""));
        if key.is_empty() || (kind == Kind::Kubernetes && !is_service(key)) || (kind == Kind::Consul && !is_name(key)) {
            return Err(format!("the address has no {key_form}"));
        }
        let (user, server) = server.split_once('@').map_or((None, server), |(user, server)| (Some(user), server));
        if user.is_some_and(|user| user.contains(':')) {
            return Err("the password must be in a file".to_owned());
        }
        let (host, port) = host_and_port(server).ok_or("the server is not HOST or HOST:PORT")?;
        let (mut secret, mut ca) = (None, None);
        for option in options.split('&').filter(|option| !option.is_empty()) {
            let (name, file) = option.split_once('=').unwrap_or((option, ""));
            let place = if name == "ca" { &mut ca } else { &mut secret };
            if !files.contains(&name) || place.is_some() {
                return Err(format!("{name:?} is not known here, or given twice"));
            }
            if !Path::new(file).is_absolute() {
                return Err(format!("{name} must be the path of a file, from /"));
            }
            *place = Some(PathBuf::from(file));
        }
        if user.is_some() && secret.is_none() {
            return Err("the user has no password".to_owned());
        }
        let port = port.unwrap_or(usual_port);
        Ok(Self { kind, key: key.to_owned(), user: user.map(str::to_owned), host: host.to_owned(), port, secret, ca })
    }

    /// Reads the password or the token, if the address names its file.
    pub(super) async fn secret(&self) -> Result<Option<String>, String> {
        let Some(path) = &self.secret else { return Ok(None) };
        let text = read_file(path).await?;
        Ok(Some(String::from_utf8_lossy(&text).trim().to_owned()))
    }

    /// Connects to the directory, with TLS if the address has `ca`.
    pub(super) async fn connect(&self) -> Result<Connection, String> {
        let tls = match &self.ca {
            Some(ca) => Some(tls_connector(authorities(ca).await?)?),
            None => None,
        };
        connect(&self.host, self.port, tls.as_ref()).await
    }

    /// Sends an HTTP request without body to the directory. See [`Directory::exchange`].
    pub(super) async fn get(&self, path: &str, headers: &[(&str, &str)]) -> Result<Response<Body>, String> {
        self.exchange(Request::get(path), headers, Bytes::new()).await
    }

    /// Sends an HTTP request to the directory and returns the response, whose body may still arrive.
    ///
    /// # Errors
    /// If there is no response, or if its status is not 200.
    pub(super) async fn exchange(
        &self,
        mut request: request::Builder,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response<Body>, String> {
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.header(HOST, format!("{}:{}", self.host, self.port));
        send(self.connect().await?, request, body).await
    }
}

/// Reads a file with a secret or with authorities.
async fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    let failed = |error: std::io::Error| format!("cannot read {}: {error}", path.display());
    let file = tokio::fs::File::open(path).await.map_err(failed)?;
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).await.map_err(failed)?;
    Ok(bytes)
}

async fn authorities(ca: &Path) -> Result<RootCertStore, String> {
    let chain =
        certificate::read_chain(&read_file(ca).await?).ok_or_else(|| format!("{} has no certificate", ca.display()))?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(chain);
    Ok(roots)
}

/// Splits `HOST[:PORT]`. An IPv6 address is in brackets.
fn host_and_port(text: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port.parse::<u16>().ok().filter(|port| *port > 0)?)),
        _ => (text, None),
    };
    let is_ipv6 = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).is_some_and(|ip| ip.contains(':'));
    (is_ipv6 || is_name(host)).then_some((host, port))
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

fn is_service(text: &str) -> bool {
    text.split_once('/').is_some_and(|(namespace, service)| is_name(namespace) && is_name(service))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Directory, String> {
        Directory::parse(text).unwrap_or_else(|| Err("no directory".to_owned()))
    }

    #[test]
    fn address_names_server_list_and_files() {
        let etcd = parse("etcd://me@10.0.0.9/web/?ca=/etc/ca.pem&password=/etc/secret").unwrap();
        assert_eq!((etcd.host.as_str(), etcd.port, etcd.key.as_str()), ("10.0.0.9", 2379, "web/"));
        assert_eq!((etcd.user.as_deref(), etcd.secret.as_deref()), (Some("me"), Some(Path::new("/etc/secret"))));
        // Neither user nor files are shown.
        assert_eq!(etcd.to_string(), "etcd://10.0.0.9:2379/web/");
        assert_eq!(parse("redis://[fd00::1]:7000/web").unwrap().to_string(), "redis://[fd00::1]:7000/web");
        assert_eq!(parse("etcd://[fd00::1]//web").unwrap().key, "/web");
        let pod = parse("kubernetes:shop/web").unwrap();
        assert_eq!((pod.to_string().as_str(), pod.port), ("kubernetes:shop/web", 443));
        assert!(pod.ca.is_some() && pod.secret.is_some());
    }

    #[test]
    fn wrong_addresses_are_explained() {
        for (address, reason) in [
            ("etcd:web", "names no server"),
            ("etcd://host", "no PREFIX: write etcd://HOST:2379/PREFIX, if needed with ?password=FILE&ca=FILE"),
            ("etcd://host:0/web", "not HOST or HOST:PORT"),
            ("etcd://fd00::1/web", "not HOST or HOST:PORT"),
            ("redis://:secret@host/web", "must be in a file"),
            ("redis://me@host/web", "no password"),
            ("redis://host/web?token=/a", "\"token\" is not known here"),
            ("consul://host/web?token=secret", "the path of a file"),
            ("consul://host/web?token=/a&token=/b", "given twice"),
            ("consul://host/a/b", "no SERVICE"),
            ("kubernetes:web", "no NAMESPACE/SERVICE"),
            ("zookeeper://host/a b", "has spaces"),
        ] {
            let error = parse(address).unwrap_err();
            assert!(error.contains(reason), "{address}: {error}");
        }
        assert_eq!(Directory::parse("10.0.0.5:80"), None);
    }
}
