//! Reads the addresses of backends.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use scrimp_model::name::{Hostname, Port};

use crate::notes::{Notes, SourceLine};

/// The note in the report for an application whose only backend is a Unix socket.
pub(super) const SOCKET: &str = "this became `socket`: the user scrimp needs write permission for it";

/// The note in the report for a server that used sticky sessions by cookie.
pub(super) const OWN_COOKIE: &str = "this became policy = \"cookie\": scrimp sets a cookie of its own, so each session changes its backend at most once";

/// The IP address or host name of a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Host {
    Ip(IpAddr),
    Name(Hostname),
}

impl Host {
    pub(super) const LOOPBACK: Self = Self::Ip(IpAddr::V4(Ipv4Addr::LOCALHOST));
}

/// A backend of an application, with its weight relative to the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) host: Host,
    pub(super) port: Port,
    pub(super) weight: u32,
}

impl Backend {
    /// Reads `HOST:PORT`, or `HOST` with the port `default`. Returns `None`, and adds a note, if scrimp cannot use the
    /// address. A host name gets advice, because the balancer must be able to resolve it.
    pub(super) fn read(
        position: &SourceLine,
        text: &str,
        default: Port,
        weight: u32,
        notes: &mut Notes,
    ) -> Option<Self> {
        let text = text.trim();
        let Some((host, port)) = host_and_port(text, default) else {
            let message = if text.starts_with("unix") {
                "`socket` is the only backend of an application, at a fixed path: let this one listen on a port"
            } else if text.contains(['$', '{']) {
                "scrimp chooses backends by host and path, not by variables: add an [[app]] for each of them"
            } else {
                "this is not the address of a backend: write HOST:PORT and run this again"
            };
            notes.list(position, text, message);
            return None;
        };

        if let Host::Name(_) = host {
            let message =
                "the balancer must be able to resolve this name: if it cannot, write the IP address in `backends`";
            notes.advise(position, text, message);
        }

        Some(Self { host, port, weight })
    }

    /// Formats the address for the key `backends`. Omits the port if it is `default`, the port of the application.
    pub(super) fn address(&self, default: Port) -> String {
        match (&self.host, self.port == default) {
            (Host::Ip(ip), true) => ip.to_string(),
            (Host::Ip(ip), false) => SocketAddr::new(*ip, self.port.get()).to_string(),
            (Host::Name(name), true) => name.to_string(),
            (Host::Name(name), false) => format!("{name}:{}", self.port),
        }
    }
}

fn host_and_port(text: &str, default: Port) -> Option<(Host, Port)> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some((Host::Ip(address.ip()), Port::new(address.port())?));
    }

    if let Ok(ip) = text.trim_matches(['[', ']']).parse() {
        return Some((Host::Ip(ip), default));
    }

    let (name, port) = match text.split_once(':') {
        // In Caddy, an address without a host, such as `:8080`, means the local machine.
        Some(("", port)) => ("localhost", port.parse().ok()?),
        Some((name, port)) => (name, port.parse().ok()?),
        None => (text, default),
    };
    let name: Hostname = name.parse().ok()?;
    if name.as_str() == "localhost" {
        return Some((Host::LOOPBACK, port));
    }

    // Reject a mistyped IP address such as 10.0.0.300: it parses as a host name, but `backends` would refuse it.
    let is_number = name.as_str().rsplit('.').next()?.bytes().all(|byte| byte.is_ascii_digit());
    (!is_number).then_some((Host::Name(name), port))
}
