//! The settings of `[lb]` that templates get. This module does no I/O.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};
use scrimp_model::name::{DomainPattern, Port};
use scrimp_model::timeouts::Timeouts;
use serde::Serialize;

/// The balancer's settings that apply to a generated nginx or HAProxy configuration as well as to the built-in proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LbSettings {
    /// The networks of proxies in front of the balancer whose `X-Forwarded-…` headers are trusted.
    pub trusted_proxies: Vec<IpNet>,
    /// Listen ports at which the trusted proxies send a PROXY protocol header.
    pub proxy_protocol: Vec<Port>,
    /// Whether port 80 redirects to HTTPS.
    pub https_redirect: bool,
    /// The domains of `lb.acme.pass-challenges`.
    pub pass_challenges: Vec<DomainPattern>,
    /// Timeouts for clients and backends.
    pub timeouts: Timeouts,
    /// Whether the template must serve the balancer's readiness check URL, which the failover between balancers needs.
    pub needs_ready_path: bool,
    /// The id of the user that runs the workers of nginx or HAProxy (`lb.generate.user`). With `None`, the user is read
    /// from that program's main configuration file.
    pub user: Option<u32>,
}

impl Default for LbSettings {
    fn default() -> Self {
        Self {
            trusted_proxies: Vec::new(),
            proxy_protocol: Vec::new(),
            https_redirect: true,
            pass_challenges: Vec::new(),
            timeouts: Timeouts::default(),
            needs_ready_path: false,
            user: None,
        }
    }
}

impl LbSettings {
    /// Whether port 80 accepts a trusted proxy's header that says that the client used HTTPS.
    pub(crate) fn trusts_headers_at_80(&self) -> bool {
        !self.trusted_proxies.is_empty() && !self.proxy_protocol.iter().any(|port| port.get() == 80)
    }
}

/// The [`LbSettings`] in the form in which templates get them, as top-level variables.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct LbModel {
    /// The networks of the trusted proxies, sorted.
    pub trusted_proxies: Vec<String>,
    /// The listen ports at which the trusted proxies send a PROXY protocol header.
    pub proxy_protocol_ports: Vec<u16>,
    /// The timeouts in milliseconds, by the names of their settings with `_` in place of `-`, such as `first_byte`.
    pub timeouts: BTreeMap<&'static str, u64>,
}

impl LbModel {
    pub(crate) fn new(settings: &LbSettings) -> Self {
        let all = &settings.timeouts;
        let timeouts = [
            ("connect", all.connect),
            ("first_byte", all.first_byte),
            ("header", all.header),
            ("body_progress", all.body_progress),
            ("idle", all.idle),
            ("response", all.response),
            ("response_pause", all.response_pause),
            ("tcp_idle", all.tcp_idle),
            ("udp_idle", all.udp_idle),
        ];

        Self {
            trusted_proxies: networks_text(&settings.trusted_proxies),
            proxy_protocol_ports: settings.proxy_protocol.iter().map(|port| port.get()).collect(),
            timeouts: timeouts.map(|(key, span)| (key, u64::try_from(span.as_millis()).unwrap_or(u64::MAX))).into(),
        }
    }
}

/// Formats networks for a template, such that nginx and HAProxy match the same clients as the built-in proxy.
pub(crate) fn networks_text(networks: &[IpNet]) -> Vec<String> {
    let portable = |network: IpNet| match network {
        // Drop 255.255.255.255: nginx cannot parse it, and no client has it.
        IpNet::V4(v4) if v4.addr() == Ipv4Addr::BROADCAST => Vec::new(),
        // HAProxy matches IPv4 clients against IPv6 networks as mapped addresses, so `::/0` would admit them all.
        // Replace such a network with its parts outside of `::/8`, plus `::1`, which is the only real client in `::/8`.
        IpNet::V6(v6) if v6.contains(&Ipv4Addr::UNSPECIFIED.to_ipv6_mapped()) => {
            let upper_half = |bits: u8| Ipv6Net::new_assert(Ipv6Addr::from_bits(1 << (128 - bits)), bits);
            (v6.prefix_len() + 1..=8).chain([128]).rev().map(upper_half).map(IpNet::V6).collect()
        }
        _ => vec![network],
    };

    IpNet::aggregate(&networks.to_vec()).into_iter().flat_map(portable).map(|network| network.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_mean_the_same_to_all_programs() {
        let text = |networks: &[&str]| {
            networks_text(&networks.iter().map(|net| net.parse().unwrap()).collect::<Vec<_>>()).join(" ")
        };
        assert_eq!(text(&["10.0.0.0/8", "10.1.2.3/32", "255.255.255.255/32", "::1/128"]), "10.0.0.0/8 ::1/128");
        assert_eq!(text(&["::/0"]), "::1/128 100::/8 200::/7 400::/6 800::/5 1000::/4 2000::/3 4000::/2 8000::/1");
    }
}
