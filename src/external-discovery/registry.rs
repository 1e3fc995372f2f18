//! The URLs of service registries, such as etcd or Consul.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use scrimp_model::redact;

/// Maximum number of servers in a URL. Clusters of etcd and ZooKeeper have 3 to 7.
const SERVERS_MAX: usize = 16;

/// Maximum length of a registry's URL, without its scheme.
const ADDRESS_BYTES_MAX: usize = 1024;

/// The directory in which Kubernetes gives each pod its token and the CA of the API server.
const POD_FILES: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The host name of the API server inside a Kubernetes cluster.
const POD_SERVER: &str = "kubernetes.default.svc";

/// The kind of a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// etcd. The backends are the values of all keys with a given prefix.
    Etcd,
    /// Consul. The backends are the healthy instances of a service.
    Consul,
    /// Redis. The backends are the members of a set.
    Redis,
    /// ZooKeeper. Each child of a given znode has a backend as its data.
    ZooKeeper,
    /// Kubernetes. The backends are the ready endpoints of a service, written `NAMESPACE/SERVICE`.
    Kubernetes,
}

/// A URL scheme of a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Scheme {
    kind: Kind,
    name: &'static str,
    default_port: u16,
    /// The placeholder for the URL's path in error messages, such as `PREFIX`.
    path: &'static str,
    /// The name of the URL option that specifies the file with the secret: `password` or `token`.
    secret: &'static str,
}

/// The scheme of Redis over TLS.
const REDISS: &str = "rediss";

const SCHEMES: [Scheme; 6] = [
    Scheme { kind: Kind::Etcd, name: "etcd", default_port: 2379, path: "PREFIX", secret: "password" },
    Scheme { kind: Kind::Consul, name: "consul", default_port: 8500, path: "SERVICE", secret: "token" },
    Scheme { kind: Kind::Redis, name: "redis", default_port: 6379, path: "KEY", secret: "password" },
    Scheme { kind: Kind::Redis, name: REDISS, default_port: 6379, path: "KEY", secret: "password" },
    Scheme { kind: Kind::ZooKeeper, name: "zookeeper", default_port: 2181, path: "PATH", secret: "password" },
    Scheme {
        kind: Kind::Kubernetes,
        name: "kubernetes",
        default_port: 443,
        path: "NAMESPACE/SERVICE",
        secret: "token",
    },
];

/// The URL of a list of backends in a service registry: `KIND://[USER@]HOST[:PORT]/KEY[?OPTION=FILE&…]`.
///
/// The options are `password` or `token`, `ca`, and `cert` with `key`. etcd and ZooKeeper take several servers, with
/// commas between them. Redis takes a database number before the key: `redis://HOST/2/KEY`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Registry {
    scheme: Scheme,
    /// Where the registry keeps the list of backends: a key prefix, a service, a set or a path, depending on the kind
    /// of registry.
    pub(super) key: String,
    /// The database number of Redis, if the URL has one.
    pub(super) database: Option<u32>,
    pub(super) user: Option<String>,
    /// At least one host with its port. An IPv6 address is in brackets.
    pub(super) servers: Vec<(String, u16)>,
    /// The file with the password or the token.
    pub(super) secret: Option<PathBuf>,
    /// The CA bundle that verifies the server. `None` uses the CAs of this machine.
    pub(super) ca: Option<PathBuf>,
    /// The files of the client certificate and of its private key.
    pub(super) identity: Option<(PathBuf, PathBuf)>,
}

/// Writes the URL without user and options.
impl fmt::Display for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = self.scheme.name;
        let key = &self.key;
        if self.servers.iter().all(|(host, _)| host == POD_SERVER) {
            return write!(f, "{scheme}:{key}");
        }

        let servers: Vec<String> = self.servers.iter().map(|(host, port)| format!("{host}:{port}")).collect();
        let database = self.database.map_or_default(|number| format!("{number}/"));
        f.write_str(&redact::url(&format!("{scheme}://{}/{database}{key}", servers.join(","))))
    }
}

impl Registry {
    /// Parses a registry's URL. Returns `None` if its scheme is not that of a registry. No error quotes a secret.
    pub(super) fn parse(text: &str) -> Option<Result<Self, String>> {
        let (name, rest) = text.split_once(':')?;
        if name.starts_with("redis") && name.ends_with("sentinel") {
            return Some(Err("Redis Sentinel is not supported: write redis://HOST:6379/KEY for one server".to_owned()));
        }

        let scheme = SCHEMES.into_iter().find(|scheme| scheme.name == name)?;
        Some(Self::parse_rest(scheme, rest).map_err(|problem| {
            let Scheme { default_port, path, secret, .. } = scheme;
            let options = format!("{secret}=FILE&ca=FILE&cert=FILE&key=FILE");
            format!("{problem}: write {name}://HOST:{default_port}/{path}, if needed with ?{options}")
        }))
    }

    /// Parses the part of a URL after the scheme and its colon.
    fn parse_rest(scheme: Scheme, rest: &str) -> Result<Self, String> {
        let kind = scheme.kind;
        if rest.len() > ADDRESS_BYTES_MAX || rest.chars().any(|char| char.is_control() || char.is_whitespace()) {
            return Err("the address is too long, or has spaces".to_owned());
        }

        let (rest, options) = rest.split_once('?').unwrap_or((rest, ""));
        let Some(rest) = rest.strip_prefix("//") else {
            if kind != Kind::Kubernetes || !options.is_empty() {
                return Err("the address has no server".to_owned());
            }

            // Expand the short form `kubernetes:NAMESPACE/SERVICE` with the API server and the credentials of a pod.
            let in_pod = format!("//{POD_SERVER}/{rest}?ca={POD_FILES}/ca.crt&token={POD_FILES}/token");
            return Self::parse_rest(scheme, &in_pod);
        };

        let (servers, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (database, key) = if kind == Kind::Redis { database_and_key(path)? } else { (None, path) };
        let is_valid_key = match kind {
            Kind::Kubernetes => is_service(key),
            Kind::Consul => is_name(key),
            Kind::Etcd | Kind::Redis | Kind::ZooKeeper => !key.is_empty(),
        };
        if !is_valid_key {
            return Err(format!("the address has no {}", scheme.path));
        }

        let (user, servers) = servers.split_once('@').map_or((None, servers), |(user, rest)| (Some(user), rest));
        if user.is_some_and(|user| user.contains(':')) {
            return Err("the password must be in a file".to_owned());
        }

        let servers = parse_servers(scheme, servers)?;

        let mut files = parse_files(scheme, options)?;
        let secret = files.remove(scheme.secret);
        let ca = files.remove("ca");
        let identity = match (files.remove("cert"), files.remove("key")) {
            (Some(chain), Some(key)) => Some((chain, key)),
            (None, None) => None,
            _ => return Err("a client certificate needs both cert and key".to_owned()),
        };
        if user.is_some() && secret.is_none() {
            return Err("the user has no password".to_owned());
        }

        Ok(Self { scheme, key: key.to_owned(), database, user: user.map(str::to_owned), servers, secret, ca, identity })
    }

    pub(super) fn kind(&self) -> Kind {
        self.scheme.kind
    }

    pub(super) fn has_tls(&self) -> bool {
        self.scheme.name == REDISS || self.ca.is_some() || self.identity.is_some()
    }
}

/// Splits the path of a Redis URL, `[DATABASE/]KEY`. A first segment of digits is the database number, as is usual in
/// Redis URLs.
fn database_and_key(path: &str) -> Result<(Option<u32>, &str), String> {
    let (first, key) = path.split_once('/').unwrap_or((path, ""));
    if first.is_empty() || !first.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok((None, path));
    }
    Ok((Some(first.parse().map_err(|_| "the database number is too large")?), key))
}

/// Parses `HOST[:PORT][,HOST[:PORT]]…`.
fn parse_servers(scheme: Scheme, text: &str) -> Result<Vec<(String, u16)>, String> {
    let mut servers = Vec::new();
    for server in text.split(',') {
        let (host, port) = host_and_port(server).ok_or("the server is not HOST or HOST:PORT")?;
        servers.push((host.to_owned(), port.unwrap_or(scheme.default_port)));
    }

    if servers.len() > 1 && !matches!(scheme.kind, Kind::Etcd | Kind::ZooKeeper) {
        return Err("only etcd and ZooKeeper take several servers".to_owned());
    }
    if servers.len() > SERVERS_MAX {
        return Err(format!("the address has more than {SERVERS_MAX} servers"));
    }
    Ok(servers)
}

/// Parses the options of a URL, `OPTION=FILE&…`, into the path for each option.
fn parse_files(scheme: Scheme, options: &str) -> Result<BTreeMap<&str, PathBuf>, String> {
    let mut files = BTreeMap::new();
    for option in options.split('&').filter(|option| !option.is_empty()) {
        // Do not quote an option without a name in the error, because it may be a token.
        let (name, file) = option.split_once('=').ok_or("an option is not NAME=FILE")?;
        if ![scheme.secret, "ca", "cert", "key"].contains(&name) || files.contains_key(name) {
            return Err(format!("{name:?} is not known here, or given twice"));
        }
        if !Path::new(file).is_absolute() {
            return Err(format!("{name} must be the path of a file, from /"));
        }
        files.insert(name, PathBuf::from(file));
    }
    Ok(files)
}

/// Splits `HOST[:PORT]`. An IPv6 address is in brackets.
fn host_and_port(text: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port.parse::<u16>().ok().filter(|port| *port > 0)?)),
        _ => (text, None),
    };
    let is_ipv6 = host.strip_circumfix('[', ']').is_some_and(|ip| ip.contains(':'));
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

    fn parse(text: &str) -> Result<Registry, String> {
        Registry::parse(text).unwrap_or_else(|| Err("no registry".to_owned()))
    }

    #[test]
    fn address_names_server_list_and_files() {
        let etcd = parse("etcd://me@10.0.0.9/web/?ca=/etc/ca.pem&password=/etc/secret").unwrap();
        assert_eq!((etcd.servers[0].0.as_str(), etcd.servers[0].1, etcd.key.as_str()), ("10.0.0.9", 2379, "web/"));
        assert_eq!((etcd.user.as_deref(), etcd.secret.as_deref()), (Some("me"), Some(Path::new("/etc/secret"))));
        // The URL is displayed without its user name and without the options that specify files.
        assert_eq!(etcd.to_string(), "etcd://10.0.0.9:2379/web/");

        assert_eq!(parse("redis://[fd00::1]:7000/web").unwrap().to_string(), "redis://[fd00::1]:7000/web");
        assert_eq!(parse("etcd://[fd00::1]//web").unwrap().key, "/web");

        let pod = parse("kubernetes:shop/web").unwrap();
        assert_eq!((pod.to_string().as_str(), pod.servers[0].1), ("kubernetes:shop/web", 443));
        assert!(pod.ca.is_some() && pod.secret.is_some());
    }

    #[test]
    fn address_names_database_tls_and_several_servers() {
        for (path, database, key) in [("2/web", Some(2), "web"), ("0/2/web", Some(0), "2/web"), ("a/2", None, "a/2")] {
            let redis = parse(&format!("redis://host/{path}")).unwrap();
            assert_eq!((redis.database, redis.key.as_str(), redis.has_tls()), (database, key, false));
            assert_eq!(redis.to_string(), format!("redis://host:6379/{path}"));
        }
        assert!(parse("rediss://host/web").unwrap().has_tls() && parse("etcd://a/b?cert=/c&key=/k").unwrap().has_tls());
        assert_eq!(parse("zookeeper://a,[::1]:7/2/b").unwrap().to_string(), "zookeeper://a:2181,[::1]:7/2/b");
    }

    #[test]
    fn wrong_addresses_are_explained() {
        for (address, reason) in [
            ("etcd:web", "has no server"),
            ("etcd://host", "no PREFIX: write etcd://HOST:2379/PREFIX, if needed with ?password=FILE&ca=FILE"),
            ("etcd://host:0/web", "not HOST or HOST:PORT"),
            ("etcd://fd00::1/web", "not HOST or HOST:PORT"),
            ("redis://:secret@host/web", "must be in a file"),
            ("redis://me@host/web", "no password"),
            ("redis://host/web?token=/a", "\"token\" is not known here"),
            ("consul://host/web?token=secret", "the path of a file"),
            ("consul://host/web?token=/a&token=/b", "given twice"),
            ("consul://host/a/b", "no SERVICE"),
            ("redis://host/2", "no KEY"),
            ("redis://a,b/web", "several servers"),
            ("redis+sentinel://host/main/web", "Sentinel is not supported"),
            ("etcd://a,/web", "not HOST or HOST:PORT"),
            ("etcd://host/web?cert=/a", "both cert and key"),
            ("kubernetes:web", "no NAMESPACE/SERVICE"),
            ("zookeeper://host/a b", "has spaces"),
        ] {
            let error = parse(address).unwrap_err();
            assert!(error.contains(reason), "{address}: {error}");
        }
        assert_eq!(Registry::parse("10.0.0.5:80"), None);
    }
}
