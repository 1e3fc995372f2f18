//! Connects the seed stores with the gossip: publishes this node's address, and passes on those of others.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use scrimp_gossip::Gossip;
use scrimp_model::member::{Role, Roster};
use scrimp_report::{JoinReport, SeedReport};
use scrimp_seed::{PollIntervals, SeedObject, SeedPoller, SeedUrl};
use scrimp_sys::address::{Advertise, reachable_addresses};
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::address::{SeedSource, follow_interface, publish_addresses, watch_addresses};
use crate::{Node, rejoin};

/// Capacity of the channel that carries lists of addresses from the seed stores to the gossip.
const FOUND_MAX: usize = 16;

impl Node {
    /// Starts to read the seed stores and to contact former members. A balancer also publishes its addresses in the
    /// stores.
    pub(super) async fn start_seeds(
        &mut self,
        role: Role,
        bind: SocketAddr,
        advertise: SocketAddr,
        report: watch::Sender<Arc<SeedReport>>,
    ) -> anyhow::Result<()> {
        let urls = self.config.cluster.seed_urls().map(str::parse).collect::<Result<Vec<SeedUrl>, _>>()?;
        if urls.is_empty() {
            info!("no seeds are configured (cluster.seeds): other nodes need the address of this node as their seed");
        }
        let poller = SeedPoller {
            urls,
            cluster: self.config.cluster.name.clone(),
            me: self.config.node.name.clone(),
            id: self.gossip.id,
            role,
            intervals: PollIntervals::default(),
            counters: Arc::clone(&self.seed_counters),
            report,
        };

        let local_addresses = self.watch_own_addresses(bind, advertise).await;

        let (is_isolated_tx, is_isolated) = watch::channel(true);
        let roster = self.gossip.roster.clone();
        self.spawn(watch_isolation(role, roster, self.gossip.join.clone(), is_isolated_tx, self.closed.clone()));

        let seed_object = match role {
            Role::Balancer => self.publish_seed_object(advertise, local_addresses),
            Role::Backend => watch::channel(None).1,
        };

        let (found, found_rx) = mpsc::channel(FOUND_MAX);
        self.spawn(forward_seeds(Arc::clone(&self.gossip), found_rx, self.closed.clone()));
        rejoin::start(self, role, is_isolated.clone());

        // When an upgrade replaces this process, cancel the task that accesses the seed stores. A normal stop would
        // delete this balancer's file in the stores, which the new process needs.
        let stopping = self.stopping.clone();
        let replaced = self.replaced.clone();
        self.spawn(async move {
            replaced.run_until_cancelled(poller.run(seed_object, is_isolated, found, stopping)).await;
        });
        Ok(())
    }

    /// Starts to track the addresses of this machine, unless the user has configured a fixed one. Returns the channel
    /// with the addresses at which other nodes may reach this one. It stays empty if the advertised address is
    /// configured.
    async fn watch_own_addresses(&mut self, bind: SocketAddr, advertise: SocketAddr) -> watch::Receiver<Vec<IpAddr>> {
        let (local, local_rx) = watch::channel(Vec::new());
        if self.config.node.finds_address() {
            local.send_replace(reachable_addresses(bind, &self.floating.get()).unwrap_or_default());
            self.gossip.set_local_addresses(local.get()).await;

            let floating = self.floating.subscribe();
            self.spawn(watch_addresses(Arc::clone(&self.gossip), bind, floating, local, self.closed.clone()));
        }

        if let setting @ (Advertise::Interface(_) | Advertise::Ipv6) = self.config.node.advertise.clone() {
            let gossip = Arc::clone(&self.gossip);
            let floating = self.floating.subscribe();
            self.spawn(follow_interface(gossip, setting, bind, floating, advertise, self.closed.clone()));
        }
        local_rx
    }

    /// Starts a task that keeps the seed object up to date: the file with this balancer's addresses for the seed
    /// stores. Returns a channel with its current content.
    fn publish_seed_object(
        &mut self,
        advertise: SocketAddr,
        local_addresses: watch::Receiver<Vec<IpAddr>>,
    ) -> watch::Receiver<Option<SeedObject>> {
        let source = SeedSource {
            node: self.config.node.name.clone(),
            started: self.first_started,
            is_auto: self.config.node.finds_address(),
        };

        // Create the object now, so that the task that accesses the seed stores publishes this balancer's addresses
        // before its first read.
        let (object, object_rx) = watch::channel(source.object(advertise, &local_addresses.get()));

        let gossip = Arc::clone(&self.gossip);
        let notices = self.notices.subscribe();
        self.spawn(publish_addresses(gossip, source, local_addresses, notices, object, self.closed.clone()));
        object_rx
    }
}

/// Publishes in `alone` whether this node is isolated, and so must read the seed stores often. A backend also counts as
/// isolated if no balancer responds, because a new balancer does not know the backends: they must find it in the seed
/// stores.
async fn watch_isolation(
    role: Role,
    mut roster: watch::Receiver<Arc<Roster>>,
    mut join: watch::Receiver<Arc<JoinReport>>,
    alone: watch::Sender<bool>,
    closed: CancellationToken,
) {
    loop {
        let lacks_balancer = role == Role::Backend && roster.get_and_update().active(Role::Balancer) == 0;
        let report = join.get_and_update();
        let is_alone = report.alone || report.misses_balancers || lacks_balancer;
        alone.send_if_new(is_alone);

        tokio::select! {
            changed = roster.changed() => if changed.is_err() { return },
            changed = join.changed() => if changed.is_err() { return },
            () = closed.cancelled() => return,
        }
    }
}

/// Forwards the addresses that are found in the seed stores to the gossip.
async fn forward_seeds(gossip: Arc<Gossip>, mut found: mpsc::Receiver<Vec<SocketAddr>>, closed: CancellationToken) {
    while let Some(Some(seeds)) = closed.run_until_cancelled(found.recv()).await {
        gossip.set_seeds(seeds).await;
    }
}
