//! Translates `listen`: the ports of a server, its addresses, and the default server of each.

use std::collections::BTreeSet;
use std::net::IpAddr;

use scrimp_model::name::{HTTP_PORT, Port};

use super::parse::Directive;
use crate::plan::{ONE_ADDRESS, Plan, Setting};

/// A port at which a server listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Listen {
    /// The IP address. `None` for the wildcard address.
    pub(super) ip: Option<IpAddr>,
    is_ipv6: bool,
    pub(super) port: Port,
    pub(super) is_tls: bool,
    pub(super) is_default: bool,
    pub(super) is_udp: bool,
    pub(super) has_proxy_protocol: bool,
}

/// Parses the arguments of `listen`. Returns `None` for a Unix socket or a malformed address.
fn listen(args: &[String]) -> Option<Listen> {
    let text = args.first()?.as_str();
    let has = |word: &str| args.iter().any(|argument| argument == word);

    let (host, port) = match text.parse::<Port>() {
        Ok(port) => ("*", port),
        Err(_) => match text.rsplit_once(':') {
            Some((host, port)) if !port.contains(']') => (host, port.parse().ok()?),
            _ => (text, HTTP_PORT),
        },
    };

    let ip: Option<IpAddr> = match host.trim_matches(['[', ']']) {
        "*" => None,
        "localhost" => Some(IpAddr::from([127, 0, 0, 1])),
        ip => Some(ip.parse().ok()?),
    };

    Some(Listen {
        ip: ip.filter(|ip| !ip.is_unspecified()),
        is_ipv6: ip.is_some_and(|ip| ip.is_ipv6()),
        port,
        is_tls: has("ssl") || has("quic"),
        is_default: has("default_server") || has("default"),
        is_udp: has("udp"),
        has_proxy_protocol: has("proxy_protocol"),
    })
}

impl Listen {
    fn is_same_socket(&self, other: &Self) -> bool {
        self.ip == other.ip && self.is_ipv6 == other.is_ipv6 && self.port == other.port
    }
}

/// Returns the `listen` directives of a server that can be parsed. A server without any listens on `*:80`.
pub(super) fn listens(block: &[Directive]) -> Vec<Listen> {
    let mut all = block.iter().filter(|directive| directive.name == "listen").peekable();
    if all.peek().is_none() {
        return Vec::from_iter(listen(&["*:80".to_owned()]));
    }
    all.filter_map(|directive| listen(&directive.args)).collect()
}

/// The default server of each address and port, which gets the requests for unknown hosts.
pub(super) struct Defaults(Vec<(Listen, usize)>);

impl Defaults {
    pub(super) fn of(servers: &[&Directive]) -> Self {
        let of_server =
            |(at, server): (usize, &&Directive)| listens(server.inner()).into_iter().map(move |listen| (listen, at));
        let mut all: Vec<(Listen, usize)> = servers.iter().enumerate().flat_map(of_server).collect();

        // The first entry for a socket is its default server. The stable sort puts `default_server` first, and
        // otherwise keeps the first server in front, as nginx does.
        all.sort_by_key(|(listen, _)| !listen.is_default);
        Self(all)
    }

    /// Whether the nginx `server` block with this index is the default server for the address and port of `listen`.
    pub(super) fn is_default(&self, server: usize, listen: &Listen) -> bool {
        self.0.iter().find(|(other, _)| other.is_same_socket(listen)).is_some_and(|(_, at)| *at == server)
    }
}

/// The addresses of one port of a server. `None` is the wildcard address.
type Ips = BTreeSet<Option<IpAddr>>;

/// Returns the addresses in `all` that have the same port and transport as `of`.
fn ips(all: &[Listen], of: &Listen) -> Ips {
    all.iter().filter(|listen| listen.port == of.port && listen.is_udp == of.is_udp).map(|listen| listen.ip).collect()
}

/// The addresses at which nginx's servers listen. They matter because scrimp opens all ports at one set of addresses.
pub(super) struct Addresses {
    /// The addresses for `lb.bind`, if all ports listen at the same specific ones. Ports that listen only at loopback
    /// addresses are ignored, unless there are no other ports.
    common: Option<Ips>,
}

impl Addresses {
    pub(super) fn of<'d>(servers: impl Iterator<Item = &'d Directive>) -> Self {
        let mut all = BTreeSet::new();
        for listens in servers.map(|server| listens(server.inner())) {
            all.extend(listens.iter().map(|listen| ips(&listens, listen)));
        }

        if all.len() > 1 {
            all.retain(|ips| !ips.iter().all(|ip| ip.is_some_and(|ip| ip.is_loopback())));
        }
        Self { common: all.pop_first().filter(|ips| all.is_empty() && !ips.contains(&None)) }
    }

    /// Sets `lb.bind`, if all ports listen at the same specific addresses.
    pub(super) fn bind(&self, plan: &mut Plan) {
        if let Some(common) = &self.common {
            let bind = Setting::Texts(common.iter().flatten().map(ToString::to_string).collect());
            plan.settings.entry("lb").or_default().insert("bind", bind);
        }
    }

    /// Returns the ports of a server that scrimp can open without exposing them at more addresses than nginx did.
    /// Reports the other ports.
    pub(super) fn ports(&self, block: &[Directive], plan: &mut Plan) -> Vec<Listen> {
        let all = listens(block);
        let can_open = |listen: &Listen| {
            let ips = ips(&all, listen);
            ips.contains(&None) || self.common.as_ref() == Some(&ips)
        };

        for directive in block.iter().filter(|directive| directive.name == "listen") {
            let message = match listen(&directive.args) {
                None => "scrimp listens only on ports: this is left out",
                Some(listen) if !can_open(&listen) => ONE_ADDRESS,
                Some(_) if directive.args.iter().any(|argument| argument == "quic") => {
                    let message = "scrimp has no HTTP/3: clients use HTTP/2";
                    plan.notes.advise(&directive.position, &directive.text(), message);
                    continue;
                }
                Some(_) => continue,
            };
            plan.notes.list(&directive.position, &directive.text(), message);
        }

        all.iter().copied().filter(can_open).collect()
    }
}
