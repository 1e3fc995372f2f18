//! Decides whether this balancer serves HTTPS: another program on the machine may own port 443, or need it after boot.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use scrimp_model::app::{IpProtocol, Transport};
use scrimp_model::certificate::CertificateName;
use scrimp_model::member::{NodeId, Roster};
use scrimp_model::name::Port;
use scrimp_model::pool::{Pools, Route};
use scrimp_report::{CertificateReport, ListenReport, Remark};

use super::redirects::Redirects;

const HTTP: Port = const { Port::new(80).unwrap() };
const HTTPS: Port = const { Port::new(443).unwrap() };
/// Time after boot within which all services of the machine are assumed to have started.
const BOOT_TIME: Duration = Duration::from_secs(60);

/// The owner of port 443 on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Port443 {
    /// This balancer, for HTTP. Also nginx, if it is configured by this balancer.
    Ours,
    /// The port is not open yet. It opens as soon as a name needs it.
    Closed,
    /// Another program or application, or it could not be opened. Holds the reason and a remedy.
    Taken(String),
    /// A TCP application of the cluster, which had the port before any site had a certificate. Holds the reason and a
    /// remedy.
    Tcp(String),
}

impl Port443 {
    /// Determines the owner from the proxy's `listeners`. `None` means that nginx or HAProxy is known to own the port.
    pub(super) fn of(pools: &Pools, listeners: Option<&[ListenReport]>) -> Self {
        let is_tcp = |route: &&Route| route.listen == HTTPS && route.transport == Transport::Tcp;
        if let Some(Route { pool, .. }) = pools.routes.iter().find(is_tcp) {
            return Self::Tcp(format!(
                "port 443 is for the TCP application {}: give that another listen port, or set lb.https.mode = \"off\"",
                pool.app
            ));
        }
        let Some(listeners) = listeners else { return Self::Ours };
        if let Some(app) = pools.local_ports.get(&(HTTPS, IpProtocol::Tcp)) {
            return Self::Taken(format!("port 443 of this machine belongs to the application {}", app.name));
        }
        let find = |port: Port| listeners.iter().find(|report| report.port == port && report.transport == "http");
        let addresses = |port: Port| -> BTreeSet<IpAddr> {
            find(port).iter().flat_map(|report| &report.addresses).map(SocketAddr::ip).collect()
        };
        match find(HTTPS) {
            // Clients that reach port 80 must also reach port 443: another program may have it for IPv4 alone.
            Some(ListenReport { error: Some(error), .. })
                if addresses(HTTPS).is_empty() || !addresses(HTTP).is_subset(&addresses(HTTPS)) =>
            {
                Self::Taken(error.clone())
            }
            Some(report) if !report.addresses.is_empty() => Self::Ours,
            _ => Self::Closed,
        }
    }

    /// Returns why this balancer cannot serve HTTPS, if it cannot.
    pub(super) fn problem(&self) -> Option<&str> {
        match self {
            Self::Taken(reason) | Self::Tcp(reason) => Some(reason),
            Self::Ours | Self::Closed => None,
        }
    }
}

/// Decides what the state of port 443 means for the names.
#[derive(Debug)]
pub(super) struct Serving {
    port: Port443,
    pub(super) redirects: Redirects,
    /// Says which balancer cannot serve HTTPS although others can. The DNS may send clients to it.
    without_https: Option<String>,
    /// Until then, port 443 stays free for other programs that start with this machine. A program that terminates TLS
    /// in front of this balancer could not start if the balancer were faster.
    free_until: Option<Instant>,
    /// Whether port 443 must be free before any certificate is used.
    asks_first: bool,
}

impl Serving {
    /// Creates the state. With `defer_443_at_boot`, port 443 stays free for 60 s after boot. For `asks_first` see
    /// [`super::Sources`].
    pub(super) fn new(defer_443_at_boot: bool, asks_first: bool, now: Instant) -> Self {
        let uptime = clock_gettime(ClockId::Boottime).try_into().unwrap_or(BOOT_TIME);
        let free_until = BOOT_TIME.checked_sub(uptime).filter(|_| defer_443_at_boot).map(|wait| now + wait);
        Self { port: Port443::Closed, redirects: Redirects::default(), without_https: None, free_until, asks_first }
    }

    /// Sets the owner of port 443. Returns whether this balancer has the port from now on. Until then the proxy or nginx
    /// has passed challenges on to the applications, so earlier domain checks do not count.
    pub(super) fn set_port(&mut self, port: Port443) -> bool {
        let is_new = self.port != port;
        self.port = port;
        is_new && self.port == Port443::Ours
    }

    /// Sets which balancer cannot serve HTTPS although others can, and the reason. When none is left, redirects are checked
    /// again at once.
    pub(super) fn set_without_https(&mut self, balancer: Option<(NodeId, &Remark)>, roster: &Roster, now: Instant) {
        let text = |(node, reason): (NodeId, &Remark)| {
            if node == roster.me {
                return format!("this balancer serves no HTTPS, but others do: {reason}");
            }
            let member = roster.members.iter().find(|member| member.id == node);
            let name =
                member.and_then(|member| member.name.as_ref()).map_or_else(|| node.to_string(), ToString::to_string);
            format!("balancer {name} serves no HTTPS, but others do: {reason}")
        };
        let last = std::mem::replace(&mut self.without_https, balancer.map(text));
        if last.is_some() && self.without_https.is_none() {
            self.redirects.hurry(now);
        }
    }

    /// Returns the owner of port 443.
    pub(super) fn port(&self) -> &Port443 {
        &self.port
    }

    /// Returns when [`Serving::pending`] changes at the latest.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        self.free_until.filter(|until| *until > now).into_iter().chain(self.redirects.due()).min()
    }

    fn is_waiting(&self, now: Instant) -> bool {
        self.free_until.is_some_and(|until| now < until)
    }

    /// Whether certificates may be used. Otherwise nginx would open port 443 for them.
    pub(super) fn may_use_certificates(&self) -> bool {
        !self.asks_first || self.port == Port443::Ours
    }

    /// Returns the names without a certificate for which port 443 may open.
    pub(super) fn pending(&self, pending: Vec<CertificateName>, now: Instant) -> Vec<CertificateName> {
        if self.is_waiting(now) { Vec::new() } else { pending }
    }

    /// Adds to the reports why names are not served over HTTPS, or why port 80 does not redirect to it.
    pub(super) fn explain(&self, reports: &mut [CertificateReport], now: Instant) {
        for report in reports {
            let reason = match &self.port {
                Port443::Taken(reason) | Port443::Tcp(reason) => Some(reason.clone()),
                Port443::Closed if self.is_waiting(now) => {
                    Some("port 443 is left to other programs until this machine has run for 60 s".to_owned())
                }
                Port443::Closed | Port443::Ours => None,
            };
            match reason {
                Some(reason) if report.waits.is_some() => (report.waits, report.problem) = (Some(reason), None),
                Some(reason) => report.no_redirect = Some(reason),
                None if report.waits.is_none() => self.redirects.explain(report),
                None => {}
            }
            if let Port443::Tcp(reason) = &self.port {
                report.problem = Some(format!("{} is served without HTTPS, because {reason}", report.names.join(", ")));
            }
            if report.no_redirect.is_some() && self.without_https.is_some() {
                (report.no_redirect, report.problem) = (self.without_https.clone(), self.without_https.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opening_port_443_restarts_the_domain_checks_in_each_mode() {
        for asks_first in [false, true] {
            let mut serving = Serving::new(true, asks_first, Instant::now());
            let restarts = [Port443::Closed, Port443::Ours, Port443::Ours].map(|port| serving.set_port(port));
            assert_eq!(restarts, [false, true, false], "{asks_first}");
        }
    }

    #[test]
    fn port_443_must_be_open_wherever_port_80_is() {
        let report = |port: Port, ips: &[&str], error: Option<&str>| ListenReport {
            port,
            transport: "http".to_owned(),
            addresses: ips.iter().map(|ip| (ip.parse::<IpAddr>().unwrap(), port.get()).into()).collect(),
            error: error.map(str::to_owned),
            optional: port == HTTPS,
        };
        let of = |ips: &[&str], error| {
            let listeners = [report(HTTP, &["0.0.0.0", "::"], None), report(HTTPS, ips, error)];
            Port443::of(&Pools::default(), Some(&listeners))
        };
        assert_eq!(of(&["0.0.0.0", "::"], None), Port443::Ours);
        assert_eq!(of(&["0.0.0.0", "::"], Some("one address is missing")), Port443::Ours);
        assert_eq!(of(&["::"], Some("IPv4 is taken")), Port443::Taken("IPv4 is taken".to_owned()));
        assert_eq!(of(&[], None), Port443::Closed);
    }
}
