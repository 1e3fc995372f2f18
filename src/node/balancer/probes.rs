//! Finds the public addresses of this balancer, and starts the probes of the others.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use scrimp_config::Mode;
use scrimp_failover::Settings;
use scrimp_failover::probes::{Prober, Probes};
use scrimp_health::readiness::{FailoverFacts, interface_command};
use scrimp_model::name::NodeName;
use scrimp_notice::PublicAddress;
use scrimp_report::balancers::{BalancerState, Balancers};
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::address::{local_addresses, public_addresses};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::watch;
use tokio::time::Instant;

use super::failover::Handle;
use crate::Node;

/// How often the addresses are read.
const INTERVAL: Duration = Duration::from_secs(2);

/// The balancer finds no public address. At AWS, the former holder of the floating address has none for some seconds.
const NO_ADDRESS: Kind =
    Kind::new("no-public-address", Alerting::Local("public address")).logged_after(Duration::from_secs(10));
/// The provider needs the floating address on an interface, and none has it.
const NOT_ON_INTERFACE: Kind = Kind::new("floating-ip-interface", Alerting::Local("public address"));

/// The channels from which the [`FailoverFacts`] of readiness come.
pub(super) struct Observations {
    name: NodeName,
    settings: watch::Receiver<Settings>,
    probes: watch::Receiver<Arc<Probes>>,
    addresses: watch::Receiver<Vec<IpAddr>>,
    missing_on_interface: watch::Receiver<Option<IpAddr>>,
    state: watch::Receiver<Arc<BalancerState>>,
}

impl Observations {
    /// Returns the newest facts, or `None` if the failover is off.
    pub(super) fn facts(&mut self) -> Option<FailoverFacts> {
        let probes = self.probes.get_and_update();
        let answers = probes.iter().filter_map(|(address, probe)| {
            let node = probe.answer.node().filter(|node| **node != self.name)?;
            Some((*address, (node.clone(), probe.since)))
        });
        let facts = FailoverFacts {
            answers: answers.collect(),
            addresses: self.addresses.get_and_update(),
            missing_on_interface: self.missing_on_interface.get_and_update(),
            misses_provider: self.state.get_and_update().failover.misses_provider,
        };
        self.settings.get_and_update().is_on().then_some(facts)
    }

    /// Waits until the facts may have changed.
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.settings.changed() => {}
            Ok(()) = self.probes.changed() => {}
            Ok(()) = self.addresses.changed() => {}
            Ok(()) = self.missing_on_interface.changed() => {}
            Ok(()) = self.state.changed() => {}
            else => std::future::pending().await,
        }
    }
}

/// Starts the search for the public addresses, and the probes.
pub(super) fn start(node: &mut Node, failover: &Handle) -> Observations {
    let (config, balancers) = (&node.config, node.balancers.clone());
    let finder = Finder {
        bind: (config.lb.mode == Mode::Proxy).then(|| config.lb.proxy.bind.clone()),
        cloud: config.node.notices.source().and_then(PublicAddress::new),
        of_cloud: None,
        balancers: balancers.clone(),
        addresses: watch::Sender::default(),
        missing_on_interface: watch::Sender::default(),
    };
    let observations = Observations {
        name: config.node.name.clone(),
        settings: failover.settings.subscribe(),
        probes: failover.probes.subscribe(),
        addresses: finder.addresses.subscribe(),
        missing_on_interface: finder.missing_on_interface.subscribe(),
        state: balancers.own(),
    };
    let prober = Prober {
        cluster: config.cluster.name.clone(),
        balancers,
        settings: failover.settings.subscribe(),
        suspects: failover.suspects.subscribe(),
        own: finder.addresses.subscribe(),
        probes: failover.probes.clone(),
    };
    node.spawn_until_closed(finder.run(failover.settings.subscribe()));
    node.spawn_until_closed(prober.run());
    observations
}

/// Follows the addresses of this machine.
struct Finder {
    /// The addresses at which the proxy listens. `None` in generate mode, which listens at all.
    bind: Option<Vec<IpAddr>>,
    cloud: Option<PublicAddress>,
    /// The last answer of the cloud. It stays while the cloud does not answer.
    of_cloud: Option<Ipv4Addr>,
    balancers: Balancers,
    /// See [`FailoverFacts::addresses`].
    addresses: watch::Sender<Vec<IpAddr>>,
    missing_on_interface: watch::Sender<Option<IpAddr>>,
}

impl Finder {
    /// Publishes the addresses while the failover is on. Never returns.
    async fn run(mut self, mut changes: watch::Receiver<Settings>) {
        loop {
            let settings = changes.get_and_update();
            self.check_interface(&settings);
            let found = if settings.is_on() { self.find(&settings).await } else { Some(Vec::new()) };
            // If the interfaces cannot be read, the known addresses stay.
            if let Some(addresses) = found {
                self.publish(addresses, &settings);
            }
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = sleep_until(settings.is_on().then(|| Instant::now() + INTERVAL)) => {}
            }
        }
    }

    /// Returns the addresses at which clients reach this machine. They include the floating one only if it replaces the
    /// machine's own.
    async fn find(&mut self, settings: &Settings) -> Option<Vec<IpAddr>> {
        if let Some(given) = &settings.public_addresses {
            return Some(given.clone());
        }
        let floating = settings.floating.as_ref();
        let receives =
            |bound: &IpAddr, ip: &IpAddr| bound == ip || bound.is_unspecified() && bound.is_ipv4() == ip.is_ipv4();
        let mut local = public_addresses(floating.map(|floating| floating.address)).ok()?;
        local.retain(|ip| self.bind.as_ref().is_none_or(|all| all.iter().any(|bound| receives(bound, ip))));
        let mut ipv4 = local.iter().copied().find(IpAddr::is_ipv4);
        if let (None, Some(cloud)) = (ipv4, &mut self.cloud) {
            self.of_cloud = cloud.ask().await.unwrap_or(self.of_cloud);
            let counts = |ip: &IpAddr| floating.is_none_or(|one| one.address != *ip || one.replaces_own_address());
            ipv4 = self.of_cloud.map(IpAddr::V4).filter(counts);
        }
        Some(ipv4.into_iter().chain(local.into_iter().find(IpAddr::is_ipv6)).collect())
    }

    fn publish(&self, addresses: Vec<IpAddr>, settings: &Settings) {
        let floating = settings.floating.as_ref().map(|floating| floating.address);
        let own = addresses.iter().copied().filter(|ip| Some(*ip) != floating).collect();
        self.balancers.publish(|state| state.failover.public_addresses = own);
        NO_ADDRESS.set((settings.is_on() && addresses.is_empty()).then(|| {
            Problem::new("lb.public-addresses", "this balancer finds no public address of its own")
                .with_remedy("set lb.public-addresses to the addresses at which clients reach this machine")
        }));
        self.addresses.send_if_new(addresses);
    }

    fn check_interface(&self, settings: &Settings) {
        let needed = settings.floating.as_ref().filter(|one| one.needs_interface()).map(|one| one.address);
        let missing = needed.filter(|ip| local_addresses().is_ok_and(|all| all.iter().all(|local| local.ip != *ip)));
        NOT_ON_INTERFACE.set(missing.map(|ip| {
            Problem::new(ip, format!("the floating address {ip} is on no interface of this machine"))
                .with_remedy(format!("run `{}`, and make that permanent", interface_command(ip)))
        }));
        self.missing_on_interface.send_if_new(missing);
    }
}
