//! The inputs of the pools, apart from the roster. Each input has a `watch` channel with one writer.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use scrimp_generate::omitted::TemplateSupport;
use scrimp_health::open_ports::PortTests;
use scrimp_model::closed_id::ClosedId;
use scrimp_model::member::Roster;
use scrimp_model::pass::{Credentials, PassDigest};
use scrimp_model::pool_settings::PoolSettings;
use scrimp_model::tunnel::LocalApps;
use scrimp_pools::backend::ConnectFailure;
use scrimp_pools::balance::CookieKey;
use scrimp_pools::outlier::Findings;
use scrimp_pools::pool::{ConnectFailures, ListedApp, Machine, PoolInputs, SecureHosts, Votes};
use scrimp_replication::removals::Trust;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

use crate::upgrade::check::{Outcome, Outcomes};

/// The floating IP addresses that this balancer asks backends to probe. Each is paired with one of the balancer's own
/// addresses, so that a backend can tell a broken floating IP from having no route to the balancer.
pub(crate) type WitnessedAddresses = Vec<(IpAddr, IpAddr)>;

/// The receiving ends of the channels with the inputs from which the balancer computes its pools.
pub(crate) struct InputChannels {
    /// The list of removed backends, whose offers must not be used.
    pub(crate) trust: Trust,
    /// The settings of the pools. A reload replaces them.
    pub(crate) settings: watch::Receiver<PoolSettings>,
    /// The keys of this node. They change when the cluster key is rotated.
    pub(crate) credentials: watch::Receiver<Arc<Credentials>>,
    /// The backends to which the connect probes cannot connect.
    pub(crate) connect_failures: watch::Receiver<Arc<ConnectFailures>>,
    /// The results of testing whether the ports of tunnelled applications are also reachable without the tunnel.
    pub(crate) open_ports: watch::Receiver<Arc<PortTests>>,
    /// The backends that have a tunnel to this balancer, each identified by the digest of its pass (credential).
    pub(crate) tunnels: watch::Receiver<Arc<HashSet<PassDigest>>>,
    /// The loopback aliases (local addresses that stand for tunnelled backends) at which another process already
    /// listens. Their backends need different aliases.
    pub(crate) taken_aliases: watch::Receiver<Arc<HashSet<SocketAddr>>>,
    /// The applications on this balancer's own machine, as their health checks found them.
    pub(crate) local_apps: watch::Receiver<Arc<LocalApps>>,
    /// The results of outlier detection, such as the ejected backends.
    pub(crate) findings: watch::Receiver<Arc<Findings>>,
    /// The hosts that are served over HTTPS although their applications claim port 80.
    pub(crate) secure_hosts: watch::Receiver<SecureHosts>,
    /// The floating IP addresses that this balancer asks backends to probe. They are only passed on in the feedback to
    /// the backends, and do not affect the pools.
    pub(crate) witnessed: watch::Receiver<WitnessedAddresses>,
    /// The settings that the template of generate mode applies. They affect only the feedback to the backends.
    pub(crate) template: watch::Receiver<Option<TemplateSupport>>,
    /// The backends that service discovery has found.
    pub(crate) listed: watch::Receiver<Arc<Vec<ListedApp>>>,
    /// The results of the trial connections while this process takes over in an upgrade. Empty at all other times.
    pub(crate) trials: watch::Receiver<Outcomes>,
    /// The closed routes that a running `scrimp open` opens.
    pub(crate) opened: watch::Receiver<Option<ClosedId>>,
}

impl InputChannels {
    /// Returns the newest inputs, and marks them as seen. The publisher adds what it knows of other balancers.
    pub(super) fn read(&mut self, source: Weak<Roster>, machine: Machine, trials: &Outcomes) -> PoolInputs {
        // The connect probes start only after an upgrade's takeover, which must already know the blocked ports.
        let mut connect_failures = self.connect_failures.get_and_update();
        for (key, _) in trials.iter().filter(|(_, outcome)| **outcome == Outcome::NeedsTunnel) {
            Arc::make_mut(&mut connect_failures).insert(key.clone(), ConnectFailure::Blocked);
        }

        PoolInputs {
            source,
            settings: self.settings.get_and_update(),
            machine,
            cookie_key: self.credentials.get_and_update().cluster_keys.first().map_or_default(CookieKey::of),
            connect_failures,
            open_ports: Arc::new(self.open_ports.get_and_update().open()),
            tunnels: self.tunnels.get_and_update(),
            taken_aliases: self.taken_aliases.get_and_update(),
            local_apps: self.local_apps.get_and_update(),
            findings: self.findings.get_and_update(),
            secure_hosts: self.secure_hosts.get_and_update(),
            listed: self.listed.get_and_update(),
            removed: self.trust.newly_removed(),
            may_lack_routes: false,
            votes: Votes::default(),
            learned_workers: Vec::new(),
            learned_protections: Vec::new(),
            opened: self.opened.get_and_update(),
        }
    }

    /// Waits until an input changes. Returns `false` if all senders are dropped. An input keeps its last value after
    /// its sender is dropped.
    pub(super) async fn changed(&mut self) -> bool {
        tokio::select! {
            Ok(()) = self.trust.changed() => true,
            Ok(()) = self.settings.changed() => true,
            Ok(()) = self.credentials.changed() => true,
            Ok(()) = self.connect_failures.changed() => true,
            Ok(()) = self.open_ports.changed() => true,
            Ok(()) = self.tunnels.changed() => true,
            Ok(()) = self.taken_aliases.changed() => true,
            Ok(()) = self.local_apps.changed() => true,
            Ok(()) = self.findings.changed() => true,
            Ok(()) = self.secure_hosts.changed() => true,
            Ok(()) = self.listed.changed() => true,
            Ok(()) = self.opened.changed() => true,
            Ok(()) = self.witnessed.changed() => true,
            Ok(()) = self.template.changed() => true,
            Ok(()) = self.trials.changed() => true,
            else => false,
        }
    }
}
