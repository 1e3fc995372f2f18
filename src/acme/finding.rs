//! The result of a domain check (`domain_check.rs`), and the messages that explain a failed one.
//!
//! This module does no I/O.

use std::net::IpAddr;

use scrimp_model::certificate::CertificateName;

use crate::reason::Reason;

/// The result of probing each address of a name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DomainCheck {
    /// The result of the probe of each address, sorted by address.
    pub(super) probes: Vec<(IpAddr, ProbeResult)>,
    /// Why the name could not be resolved.
    pub(super) dns_error: Option<String>,
    /// Whether the name is a wildcard, and the DNS lacks the TXT record that authorizes its certificate.
    pub(super) lacks_record: bool,
    /// Whether the CA validates the name through a zone of `[lb.dns]`. The name then needs no address, and `probes` is
    /// empty.
    pub(super) uses_dns_01: bool,
}

/// The results of earlier attempts to get a certificate, which decide whether a name uses the `dns-01` challenge. Both
/// flags are `false` unless a certificate order is due.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct History {
    /// Whether the checks that the domain points to this cluster have failed for long enough to switch to `dns-01`: for
    /// 3 s, or for up to an hour if the name still has a valid certificate.
    pub(super) is_failure_lasting: bool,
    /// Whether the DNS provider can be used for `dns-01`. `false` if it failed in the last attempt to get the
    /// certificate.
    pub(super) is_provider_usable: bool,
}

/// The result of requesting a made-up ACME challenge from one address of a domain name, to see whether it leads to this
/// cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// A balancer of this cluster has responded.
    Ours,
    /// A balancer of this cluster has responded over TLS, but not on port 80.
    OursOverTls,
    /// A server that is not a balancer of this cluster has responded, with this HTTP status.
    Other(u16),
    /// The connection or the request failed, for this reason.
    Unreachable(String),
    /// The address is not part of the public internet. It was not probed.
    Private,
}

impl DomainCheck {
    /// Whether the CA can validate the domain name. It can if the name uses `dns-01`. Otherwise the name must point
    /// only to this cluster, and a wildcard also needs the TXT record that authorizes its certificate. An unreachable
    /// address is tolerated, because the CA may choose another one.
    pub(super) fn is_ready(&self) -> bool {
        let is_wrong = |result: &ProbeResult| matches!(result, ProbeResult::Other(_) | ProbeResult::Private);
        let points_here = self.reaches_us() && !self.probes.iter().any(|(_, result)| is_wrong(result));
        self.uses_dns_01 || (points_here && !self.lacks_record)
    }

    /// Whether the name has a public address, or needs none because it uses `dns-01`.
    pub(super) fn is_public(&self) -> bool {
        self.uses_dns_01 || self.probes.iter().any(|(_, result)| *result != ProbeResult::Private)
    }

    /// Whether a balancer of this cluster has responded at any address.
    pub(super) fn reaches_us(&self) -> bool {
        self.probes.iter().any(|(_, result)| matches!(result, ProbeResult::Ours | ProbeResult::OursOverTls))
    }

    /// Whether the certificate order must use the TLS-ALPN-01 challenge, because an address of the name responds only
    /// over TLS and not on port 80.
    pub(super) fn needs_tls(&self) -> bool {
        self.probes.iter().any(|(_, result)| *result == ProbeResult::OursOverTls)
    }

    /// Whether the name should use `dns-01`, because port 80 cannot validate it. If the DNS provider has failed and
    /// port 443 works, the next order tries TLS-ALPN-01 instead.
    pub(super) fn needs_dns_01(&self, history: History) -> bool {
        if self.is_ready() { self.needs_tls() && history.is_provider_usable } else { history.is_failure_lasting }
    }

    /// Returns the addresses of the name.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        self.probes.iter().map(|(address, _)| *address).collect()
    }

    /// Whether any address is unreachable.
    pub(super) fn has_unreachable(&self) -> bool {
        self.probes.iter().any(|(_, result)| matches!(result, ProbeResult::Unreachable(_)))
    }

    /// Whether any address responds, but not as a balancer of this cluster.
    pub(super) fn has_other(&self) -> bool {
        self.probes.iter().any(|(_, result)| matches!(result, ProbeResult::Other(_)))
    }

    /// Describes the first address that does not point to this cluster, or the lack of addresses.
    pub(super) fn problem(&self, name: &CertificateName) -> Option<Reason> {
        if let Some(error) = &self.dns_error {
            let text = format!("{name} has no address in the DNS ({error})");
            return Some(Reason::new(text).with_fix("add a record that points to the balancers"));
        }

        let wrong = self.probes.iter().find_map(|(address, result)| wrong(name, *address, result));
        wrong.or_else(|| self.probes.iter().find_map(|(address, result)| self.unreachable(name, *address, result)))
    }

    fn unreachable(&self, name: &CertificateName, address: IpAddr, result: &ProbeResult) -> Option<Reason> {
        let ProbeResult::Unreachable(error) = result else { return None };
        Some(if self.reaches_us() {
            Reason::new(format!("{address} is in the DNS of {name} but does not respond on port 80 ({error})"))
                .with_fix("open the port, or remove the address from the DNS")
        } else {
            Reason::new(format!(
                "{name} points to {address}, which responds neither on port 80 ({error}) nor on port 443"
            ))
            .with_fix("open both ports to the internet")
        })
    }
}

/// Describes an address that is private or belongs to another server. Returns `None` for any other probe result.
fn wrong(name: &CertificateName, address: IpAddr, result: &ProbeResult) -> Option<Reason> {
    let points = format!("{name} points to {address}");
    Some(match result {
        ProbeResult::Other(status @ 300..400) => {
            Reason::new(format!("{points}, which redirects ACME challenges away from the balancers (status {status})"))
                .with_fix("let it pass /.well-known/acme-challenge/ on to port 80 of the balancers")
        }
        ProbeResult::Other(status) => {
            Reason::new(format!("{points}, which is not a balancer of this cluster (status {status})"))
                .with_fix("change the DNS")
        }
        ProbeResult::Private if address.is_loopback() => {
            Reason::new(format!("{points} on this machine")).with_fix("remove it from /etc/hosts")
        }
        ProbeResult::Private => Reason::new(format!("{points}, which is not reachable from the internet")),
        ProbeResult::Ours | ProbeResult::OursOverTls | ProbeResult::Unreachable(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(probes: &[ProbeResult]) -> DomainCheck {
        let address = |at: usize| IpAddr::from([203, 0, 113, u8::try_from(at).unwrap()]);
        let probes = probes.iter().enumerate().map(|(at, result)| (address(at), result.clone())).collect();
        DomainCheck { probes, ..DomainCheck::default() }
    }

    #[test]
    fn one_wrong_address_prevents_orders_but_an_unreachable_one_does_not() {
        let unreachable = || ProbeResult::Unreachable("no answer".to_owned());
        let name = "shop.de".parse().unwrap();

        assert!(finding(&[ProbeResult::Ours]).is_ready());
        assert_eq!(finding(&[ProbeResult::Ours]).problem(&name), None);
        assert!(finding(&[ProbeResult::OursOverTls]).is_ready() && finding(&[ProbeResult::OursOverTls]).needs_tls());
        assert!(!finding(&[]).is_ready() && !finding(&[unreachable()]).is_ready());

        let mixed = finding(&[ProbeResult::Ours, unreachable()]);
        assert!(
            mixed.is_ready()
                && mixed.problem(&name).unwrap().to_string().contains("203.0.113.1 is in the DNS of shop.de")
        );

        let wrong = finding(&[unreachable(), ProbeResult::Ours, ProbeResult::Other(404)]);
        assert!(
            !wrong.is_ready()
                && wrong.problem(&name).unwrap().to_string().contains("203.0.113.2, which is not a balancer")
        );

        assert!(!finding(&[ProbeResult::Ours, ProbeResult::Private]).is_ready());
        assert!(finding(&[unreachable()]).problem(&name).unwrap().to_string().contains("both ports"));

        let redirected = finding(&[ProbeResult::Other(301)]);
        assert!(
            !redirected.is_ready()
                && redirected.problem(&name).unwrap().to_string().contains("redirects ACME challenges")
        );
    }
}
