//! Finds the public addresses of this balancer, and starts to probe the other balancers.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use scrimp_config::Mode;
use scrimp_failover::probes::{Prober, Probes, reached_balancers, witness};
use scrimp_failover::{HeldBy, Holders, Settings};
use scrimp_health::readiness::{FailoverFacts, Obstacle};
use scrimp_model::member::Roster;
use scrimp_model::name::NodeName;
use scrimp_report::balancers::{BalancerState, Balancers};
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_spot::{PublicAddress, Source, droplet_anchor};
use scrimp_sys::address::{local_addresses, public_addresses};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::watch;
use tokio::time::Instant;

use super::failover::Handle;
use super::pools::WitnessedAddresses;
use crate::Node;

/// Interval at which the addresses of this machine are read again.
const INTERVAL: Duration = Duration::from_secs(2);

/// The problem that the balancer finds no public address. It is logged only after 10 s, because at AWS a machine has
/// none for some seconds after it has lost the floating IP.
const NO_ADDRESS: Kind =
    Kind::new("no-public-address", Alerting::Local("public address")).logged_after(Duration::from_secs(10));

/// The balancer would not be able to accept clients at a floating IP address.
const NOT_AT_FLOATING: Kind = Kind::new("floating-ip-interface", Alerting::Local("public address"));

/// The channels that provide the [`FailoverFacts`], on which the readiness of this balancer depends.
pub(super) struct Observations {
    name: NodeName,
    settings: watch::Receiver<Settings>,
    probes: watch::Receiver<Arc<Probes>>,
    addresses: watch::Receiver<Vec<IpAddr>>,
    holders: watch::Receiver<Holders>,
    obstacle: watch::Receiver<Option<Obstacle>>,
    state: watch::Receiver<Arc<BalancerState>>,
}

impl Observations {
    /// Returns the facts from which this balancer decides whether it is ready for clients, such as its public addresses
    /// and the balancers that it reaches. Returns `None` if failover between balancers is off.
    pub(super) fn facts(&mut self) -> Option<FailoverFacts> {
        let holders = self.holders.get_and_update().into_iter();
        let facts = FailoverFacts {
            reached: reached_balancers(&self.probes.get_and_update(), &self.name),
            addresses: self.addresses.get_and_update(),
            held: holders.filter(|(_, holder)| *holder == HeldBy::This).map(|(address, _)| address).collect(),
            obstacle: self.obstacle.get_and_update(),
            misses_provider: self.state.get_and_update().failover.misses_provider,
        };
        self.settings.get_and_update().is_on().then_some(facts)
    }

    pub(super) fn has_floating(&self) -> bool {
        !self.settings.get().floating.is_empty()
    }

    /// Waits until the result of `facts` may have changed.
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.settings.changed() => {}
            Ok(()) = self.probes.changed() => {}
            Ok(()) = self.addresses.changed() => {}
            Ok(()) = self.obstacle.changed() => {}
            Ok(()) = self.holders.changed() => {}
            Ok(()) = self.state.changed() => {}
            else => std::future::pending().await,
        }
    }
}

/// Starts to search for this balancer's public addresses, and to probe the other balancers.
pub(super) fn start(node: &mut Node, failover: &Handle, witnessed: watch::Sender<WitnessedAddresses>) -> Observations {
    let config = &node.config;
    let balancers = node.balancers.clone();

    let finder = Finder {
        bind: (config.lb.mode == Mode::Proxy).then(|| config.lb.proxy.bind.clone()),
        cloud: config.node.notices.source().and_then(PublicAddress::new),
        of_cloud: None,
        metadata: config.node.notices.source(),
        anchor: None,
        roster: node.gossip.roster.clone(),
        holders: failover.holders.subscribe(),
        witnessed,
        balancers: balancers.clone(),
        addresses: watch::Sender::default(),
        obstacle: watch::Sender::default(),
    };

    let observations = Observations {
        name: config.node.name.clone(),
        settings: failover.settings.subscribe(),
        probes: failover.probes.subscribe(),
        addresses: finder.addresses.subscribe(),
        obstacle: finder.obstacle.subscribe(),
        holders: failover.holders.subscribe(),
        state: balancers.own(),
    };

    let prober = Prober {
        cluster: config.cluster.name.clone(),
        balancers,
        settings: failover.settings.subscribe(),
        suspects: failover.suspects.subscribe(),
        own: finder.addresses.subscribe(),
        holders: failover.holders.subscribe(),
        probes: failover.probes.clone(),
    };

    node.spawn_until_closed(finder.run(failover.settings.subscribe()));
    node.spawn_until_closed(prober.run());
    observations
}

/// The task that tracks the public addresses of this machine.
struct Finder {
    /// The addresses at which the proxy listens. `None` in generate mode, where nginx or HAProxy listens at all
    /// addresses.
    bind: Option<Vec<IpAddr>>,
    /// The client for the public address in the cloud's metadata service. `None` outside of a known cloud.
    cloud: Option<PublicAddress>,
    /// The public address that the metadata service reported last. It is kept while the service does not respond.
    of_cloud: Option<Ipv4Addr>,
    metadata: Option<Source>,
    /// The anchor address of a DigitalOcean Droplet, at which the traffic for its floating IP arrives. `None` until it
    /// is known.
    anchor: Option<Ipv4Addr>,
    roster: watch::Receiver<Arc<Roster>>,
    holders: watch::Receiver<Holders>,
    /// Publishes the floating IPs that backends should probe for this balancer: see [`witness::update`].
    witnessed: watch::Sender<WitnessedAddresses>,
    balancers: Balancers,
    /// Publishes the addresses at which clients reach this machine: see [`FailoverFacts::addresses`].
    addresses: watch::Sender<Vec<IpAddr>>,
    obstacle: watch::Sender<Option<Obstacle>>,
}

impl Finder {
    /// Periodically finds and publishes this machine's public addresses while the failover is on. Never returns.
    async fn run(mut self, mut changes: watch::Receiver<Settings>) {
        loop {
            let settings = changes.get_and_update();

            let needs_anchor = |bind: &Vec<IpAddr>| settings.floating.iter().any(|one| one.needs_anchor(bind));
            if self.anchor.is_none() && self.bind.as_ref().is_some_and(needs_anchor) {
                self.anchor = droplet_anchor(self.metadata.clone()).await;
            }
            self.check_floating(&settings);

            let found = if settings.is_on() { self.find(&settings).await } else { Some(Vec::new()) };
            // Keep the known addresses if the network interfaces cannot be read.
            if let Some(addresses) = found {
                self.publish(addresses, &settings);
            }

            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = sleep_until(settings.is_on().then(|| Instant::now() + INTERVAL)) => {}
            }
        }
    }

    /// Returns the addresses at which clients reach this machine: the configured ones, or else at most one IPv4 and one
    /// IPv6 address. A floating IP is included only if it replaces the machine's own public address, as an Elastic IP
    /// at AWS does. Returns `None` if the network interfaces cannot be read.
    async fn find(&mut self, settings: &Settings) -> Option<Vec<IpAddr>> {
        if let Some(given) = &settings.public_addresses {
            return Some(given.clone());
        }

        let floating = settings.floating_addresses();
        let mut local = public_addresses(&floating).ok()?;
        local.retain(|ip| self.listens_at(*ip));

        // Behind a cloud's NAT, no interface has the public IPv4 address, so request it from the metadata service.
        let mut ipv4 = local.iter().copied().find(IpAddr::is_ipv4);
        if let (None, Some(cloud)) = (ipv4, &mut self.cloud) {
            self.of_cloud = cloud.fetch().await.unwrap_or(self.of_cloud);
            let is_own = |ip: &IpAddr| !floating.contains(ip) || settings.replacing_address() == Some(*ip);
            ipv4 = self.of_cloud.map(IpAddr::V4).filter(is_own);
        }

        Some(ipv4.into_iter().chain(local.into_iter().find(IpAddr::is_ipv6)).collect())
    }

    fn publish(&self, addresses: Vec<IpAddr>, settings: &Settings) {
        let floating = settings.floating_addresses();
        let own = addresses.iter().copied().filter(|ip| !floating.contains(ip)).collect();
        self.balancers.publish(|state| state.failover.public_addresses = own);

        NO_ADDRESS.set((settings.is_on() && addresses.is_empty()).then(|| {
            Problem::new("lb.public-addresses", "this balancer finds no public address of its own")
                .with_fix("set lb.public-addresses to the addresses at which clients reach this machine")
        }));

        self.witnessed.send_if_new(witness::update(&self.holders.get(), &addresses, &self.roster.get()));
        self.addresses.send_if_new(addresses);
    }

    /// Whether the balancer accepts clients at an address of this machine.
    fn listens_at(&self, ip: IpAddr) -> bool {
        let receives = |bound: &IpAddr| *bound == ip || (bound.is_unspecified() && bound.is_ipv4() == ip.is_ipv4());
        self.bind.as_ref().is_none_or(|all| all.iter().any(receives))
    }

    /// Checks that this machine could accept clients at each floating IP, and reports a problem in the status if not.
    fn check_floating(&self, settings: &Settings) {
        let found = settings.floating.iter().find_map(|floating| {
            let ip = floating.address;
            let is_on_interface = local_addresses().ok()?.iter().any(|local| local.ip == ip);

            let obstacle = if is_on_interface {
                (!self.listens_at(ip)).then_some(Obstacle::NotBound(ip))
            } else if self.bind.as_ref().is_some_and(|bind| floating.misses_anchor(bind, self.anchor)) {
                Some(Obstacle::NotAtAnchor(ip))
            } else {
                floating.needs_interface().then_some(Obstacle::NotOnInterface(ip))
            };
            Some((ip, obstacle?))
        });

        NOT_AT_FLOATING.set(found.as_ref().map(|(ip, obstacle)| Problem::new(ip, obstacle.failure())));
        self.obstacle.send_if_new(found.map(|(_, obstacle)| obstacle));
    }
}
