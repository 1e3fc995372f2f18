//! The settings of the failover. This module does no I/O.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use scrimp_model::name::Hostname;
use scrimp_provider::dns::{DnsProvider, DnsSettings};
use scrimp_provider::floating::{FloatingProvider, FloatingSettings};

/// The settings `lb.public-addresses`, `lb.standby-timeout`, `[lb.floating-ip]` and `[lb.dns]`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// The addresses at which clients reach this balancer. `None` if the balancer detects them automatically.
    pub public_addresses: Option<Vec<IpAddr>>,
    /// The floating addresses: at most one for IPv4, then one for IPv6. They have the same provider.
    pub floating: Vec<FloatingSettings>,
    /// The DNS provider, and the names whose records follow the ready balancers.
    pub dns: Option<Records>,
    /// Time after which a missing second balancer is reported as a problem. `None` if a single balancer is intended.
    pub standby_timeout: Option<Duration>,
}

/// The settings of `[lb.dns]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Records {
    /// The DNS provider and how to access it.
    pub provider: DnsSettings,
    /// The DNS names whose records follow the ready balancers. Empty if the provider is only used for ACME `dns-01`
    /// challenges.
    pub names: Vec<Hostname>,
}

impl Settings {
    /// Returns the floating addresses.
    #[must_use]
    pub fn floating_addresses(&self) -> Vec<IpAddr> {
        self.floating.iter().map(|floating| floating.address).collect()
    }

    /// Returns the floating IP address that replaces a machine's own public address while it is assigned to that
    /// machine, as an Elastic IP at AWS does. `None` if no configured address works that way.
    #[must_use]
    pub fn replacing_address(&self) -> Option<IpAddr> {
        self.floating.iter().find(|floating| floating.replaces_own_address()).map(|floating| floating.address)
    }

    /// Returns whether failover is enabled, which needs a floating address or at least one DNS name.
    #[must_use]
    pub fn is_on(&self) -> bool {
        !self.floating.is_empty() || self.dns.as_ref().is_some_and(|dns| !dns.names.is_empty())
    }

    /// Returns the paths of the files with the API tokens of the floating IP provider and the DNS provider.
    pub fn token_files(&self) -> impl Iterator<Item = &Path> {
        let floating = self.floating.first().and_then(FloatingSettings::token);
        let dns = self.dns.as_ref().and_then(|dns| dns.provider.token());
        floating.into_iter().chain(dns).map(|token| token.0.as_path())
    }

    /// Returns the paths of the programs that act as providers, configured with `exec:`.
    pub fn programs(&self) -> impl Iterator<Item = &Path> {
        let floating = match self.floating.first().map(|floating| &floating.provider) {
            Some(FloatingProvider::Exec(program)) => Some(program),
            _ => None,
        };
        let dns = match self.dns.as_ref().map(|dns| &dns.provider.provider) {
            Some(DnsProvider::Program(program)) => Some(program),
            _ => None,
        };

        floating.into_iter().chain(dns).map(|program| program.0.as_path())
    }
}
