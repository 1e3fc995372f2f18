//! The sources of service discovery, as they are written in the setting `backends`.
//!
//! This module does no I/O.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use scrimp_model::name::Host;
use scrimp_model::redact;
use scrimp_sys::dns::DNS_PORT;
use scrimp_sys::local_address::OwnAddresses;

use super::consul::Consul;
use super::dns_srv::Srv;
use super::etcd::Etcd;
use super::file::File;
use super::fixed::Fixed;
use super::kubernetes::Kubernetes;
use super::line::Line;
use super::provider::Provider;
use super::redis::Redis;
use super::stream::{Input, Program};
use super::web::{HttpUrl, Web};
use super::zookeeper::ZooKeeper;
use crate::registry::{Kind, Registry};
use crate::registry_client::RegistryClient;

/// A source of service discovery: where a list of backends is read.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// One backend in the configuration itself, written like a line of a list.
    Fixed(String),
    /// A file: `file:///PATH`.
    File(PathBuf),
    /// Standard input: `-`. An empty line or the end of the input completes a list.
    Input,
    /// The output of a program: `exec:PROGRAM ARGUMENT…`, quoted as in a shell. An empty line or the end of the output
    /// completes a list.
    Command(Vec<String>),
    /// A registry, such as etcd.
    Registry(Registry),
    /// An HTTP URL: `http://HOST/PATH` or `https://HOST/PATH`.
    Web(HttpUrl),
    /// SRV records: `srv:NAME`, or `srv:NAME?server=IP[:PORT]` to query a specific DNS server.
    Srv {
        /// The name of the records, such as `_web._tcp.example.com`. A final dot turns the search domains off.
        name: String,
        /// The DNS server to query. `None` uses the servers in `/etc/resolv.conf`.
        server: Option<SocketAddr>,
    },
}

impl Source {
    /// Whether this discovery source reads its backend list from this machine. A server counts as local if it is
    /// configured by an address of this machine, or as `localhost`. The system's DNS servers never count as local,
    /// because they forward the answers of remote servers.
    pub(super) fn is_local(&self, own: &OwnAddresses) -> bool {
        match self {
            Self::Fixed(_) | Self::File(_) | Self::Input | Self::Command(_) => true,
            Self::Registry(registry) => registry.servers.iter().all(|(host, _)| own.is_host(host)),
            Self::Web(address) => own.is_host(address.host()),
            Self::Srv { server, .. } => server.is_some_and(|server| own.contains(server.ip())),
        }
    }

    /// Returns the provider that reads backend lists from this source. It connects to its server, or starts its
    /// command, only on the first read.
    pub(super) fn open(&self) -> Box<dyn Provider> {
        match self {
            Self::Fixed(text) => Box::new(Fixed(text.clone())),
            Self::File(path) => Box::new(File::new(path.clone())),
            Self::Input => Box::new(Input::open()),
            Self::Command(words) => Box::new(Program::new(words.clone())),
            Self::Registry(registry) => {
                let client = RegistryClient::new(registry.clone());
                match registry.kind() {
                    Kind::Etcd => Box::new(Etcd::new(client)),
                    Kind::Consul => Box::new(Consul::new(client)),
                    Kind::Redis => Box::new(Redis::new(client)),
                    Kind::ZooKeeper => Box::new(ZooKeeper::new(client)),
                    Kind::Kubernetes => Box::new(Kubernetes::new(client)),
                }
            }
            Self::Web(address) => Box::new(Web::new(address.clone())),
            Self::Srv { name, server } => Box::new(Srv::new(name.clone(), *server)),
        }
    }
}

/// Why a value of the setting `backends` is not a valid source.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SourceError(String);

/// Returns an error with `problem` and a list of the valid forms, for a value that may have been meant as any kind of
/// source.
fn unknown(problem: impl fmt::Display) -> SourceError {
    SourceError(format!(
        "{problem}: write HOST, HOST:PORT, srv:NAME, https://HOST/PATH, file:///PATH, exec:PROGRAM, etcd://…, or - for standard input"
    ))
}

impl FromStr for Source {
    type Err = SourceError;

    fn from_str(text: &str) -> Result<Self, SourceError> {
        // Try a plain backend first, because `redis:6379` is a host with a port, not a registry URL.
        let Err(problem) = text.parse::<Line<Host>>() else { return Ok(Self::Fixed(text.to_owned())) };

        if text == "-" {
            return Ok(Self::Input);
        }

        if let Some(path) = text.strip_prefix("file://") {
            let path = PathBuf::from(path);
            return if path.is_absolute() {
                Ok(Self::File(path))
            } else {
                Err(unknown(format_args!("{} has no path from /", redact::url(text))))
            };
        }

        if let Some(command) = text.strip_prefix("exec:") {
            let unclosed = "exec: has an unclosed quote or ends with a backslash: quote arguments as in a shell";
            let words = shlex::split(command).ok_or_else(|| SourceError(unclosed.to_owned()))?;
            return if words.is_empty() { Err(unknown("exec: has no program")) } else { Ok(Self::Command(words)) };
        }

        if text.starts_with("docker:") {
            let form = "write `backends = \"docker:\"` in an [[app]] without other keys, on the backend that has them";
            return Err(SourceError(format!("containers name their applications themselves: {form}")));
        }

        if let Some(registry) = Registry::parse(text) {
            return registry.map(Self::Registry).map_err(SourceError);
        }
        if text.starts_with("http://") || text.starts_with("https://") {
            return text.parse().map(Self::Web).map_err(unknown);
        }

        if let Some(rest) = text.strip_prefix("srv:") {
            let wrong = || unknown(format_args!("{} is not like srv:_web._tcp.example.com", redact::url(text)));
            return parse_srv(rest).ok_or_else(wrong);
        }

        if let Some((scheme, _)) = text.split_once("://") {
            return Err(unknown(format_args!("the scheme {:?} is not known", redact::url(scheme))));
        }
        Err(unknown(problem))
    }
}

/// Parses `NAME[?server=IP[:PORT]]`, the part after `srv:`. Returns `None` if it is invalid.
fn parse_srv(text: &str) -> Option<Source> {
    let (name, server) = match text.split_once('?') {
        Some((name, option)) => (name, Some(parse_dns_server(option.strip_prefix("server=")?)?)),
        None => (text, None),
    };
    is_dns_name(name).then(|| Source::Srv { name: name.to_owned(), server })
}

/// Parses `IP[:PORT]`. The default port is 53.
fn parse_dns_server(text: &str) -> Option<SocketAddr> {
    let with_default_port = |ip: IpAddr| SocketAddr::new(ip, DNS_PORT);
    text.parse::<SocketAddr>().or_else(|_| text.parse().map(with_default_port)).ok()
}

/// Whether `name` is a valid DNS name. Unlike a host name, it may contain underscores.
fn is_dns_name(name: &str) -> bool {
    const NAME_BYTES_MAX: usize = 253;
    const LABEL_BYTES_MAX: usize = 63;

    let labels = name.trim_suffix('.');
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &str| (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_allowed);
    labels.len() <= NAME_BYTES_MAX && labels.split('.').all(is_label)
}

/// Uses the redacted output of `Display`, because URLs and arguments may contain secrets.
impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(text) => f.write_str(text),
            Self::File(path) => write!(f, "file://{}", path.display()),
            Self::Input => f.write_str("standard input"),
            // Show only the program, because its arguments may contain secrets.
            Self::Command(words) => write!(f, "exec:{}", words.first().map_or("", String::as_str)),
            Self::Registry(registry) => registry.fmt(f),
            Self::Web(address) => write!(f, "{address}"),
            Self::Srv { name, server: None } => write!(f, "srv:{name}"),
            Self::Srv { name, server: Some(server) } => write!(f, "srv:{name}?server={server}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn host_may_have_the_name_of_a_registry() {
        for text in ["redis:6379", "consul:8500", "srv:80", "docker:2375", "web,weight=5"] {
            assert_eq!(text.parse(), Ok(Source::Fixed(text.to_owned())));
        }
        assert_matches!("redis://host/web".parse(), Ok(Source::Registry(_)));
        assert_matches!("exec:cat list".parse(), Ok(Source::Command(_)));
        assert!("redis:web".parse::<Source>().is_err());
    }

    #[test]
    fn command_is_split_as_in_a_shell() {
        let words = ["sh", "-c", "echo $A", "b c", "d e"].map(str::to_owned).to_vec();
        assert_eq!(r#"exec:sh -c 'echo $A' "b c" d\ e"#.parse(), Ok(Source::Command(words)));
    }

    #[test]
    fn debug_output_has_no_secret() {
        for text in ["https://secret:secret@x/?secret", "exec:get secret", "etcd://secret@x/web?password=/secret"] {
            let shown = format!("{:?}", text.parse::<Source>().unwrap());
            assert!(!shown.contains("secret"), "{shown}");
        }
    }

    #[test]
    fn errors_quote_no_secret() {
        for text in ["https://me:secret@x:y/", "htps://me:secret@x/", "rediss://:secret@x/web", "exec:get 'secret"] {
            let error = text.parse::<Source>().unwrap_err().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
