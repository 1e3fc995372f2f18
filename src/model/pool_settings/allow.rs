//! The allowlist `lb.allow`: which listen ports and domains backends may claim.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::name::{DomainPattern, Port};

/// The allowlist of listen ports and domains that backends may claim for their applications on this balancer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Allow {
    /// The rules. A backend may claim a route if at least one rule matches all three: its address, the port and the
    /// domain.
    pub rules: Vec<AllowRule>,
}

/// One rule of [`Allow`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AllowRule {
    /// The domains that a backend may claim for its applications. If empty, it may claim any domain, and also offer
    /// catch-all applications without a domain.
    pub domains: Vec<DomainPattern>,
    /// The listen ports that a backend may claim. If empty: 80 and 443, and also all ports from 1024 on unless the
    /// backend's credential restricts it to certain domains.
    pub ports: Vec<Port>,
    /// Networks of the backends that the rule applies to. If empty: all backends.
    pub networks: Vec<IpNet>,
}

impl Default for Allow {
    fn default() -> Self {
        Self { rules: vec![AllowRule::default()] }
    }
}

impl Allow {
    /// Whether the backend at `ip` may claim a listen port, for at least some domains.
    #[must_use]
    pub fn allows_port(&self, ip: IpAddr, listen: Port) -> bool {
        self.rules.iter().any(|rule| rule.covers_backend(ip) && rule.covers_port(listen))
    }

    /// Whether the backend at `ip` may claim a domain at a listen port. `None` stands for any host.
    #[must_use]
    pub fn allows(&self, ip: IpAddr, listen: Port, domain: Option<&DomainPattern>) -> bool {
        let covers =
            |rule: &AllowRule| rule.covers_backend(ip) && rule.covers_port(listen) && rule.covers_domain(domain);
        self.rules.iter().any(covers)
    }

    /// Whether a rule lets the backend at `ip` claim `domain`, and lists the port `listen` explicitly.
    #[must_use]
    pub fn lists_port(&self, ip: IpAddr, listen: Port, domain: &DomainPattern) -> bool {
        let mut listing = self.rules.iter().filter(|rule| rule.ports.contains(&listen));
        listing.any(|rule| rule.covers_backend(ip) && rule.covers_domain(Some(domain)))
    }
}

impl AllowRule {
    fn covers_backend(&self, ip: IpAddr) -> bool {
        self.networks.is_empty() || self.networks.iter().any(|network| network.contains(&ip))
    }

    fn covers_port(&self, listen: Port) -> bool {
        if self.ports.is_empty() { matches!(listen.get(), 80 | 443 | 1024..) } else { self.ports.contains(&listen) }
    }

    fn covers_domain(&self, domain: Option<&DomainPattern>) -> bool {
        self.domains.is_empty()
            || domain.is_some_and(|claimed| self.domains.iter().any(|allowed| allowed.covers(claimed)))
    }
}
