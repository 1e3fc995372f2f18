//! Watches this machine's IP addresses, and publishes changes to the gossip and the seed stores.
//!
//! A seed store does not decide which address a node advertises. A node takes a new one only when a member with the
//! cluster key sees it there, and never a public address that its machine does not have.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use scrimp_gossip::Gossip;
use scrimp_model::name::NodeName;
use scrimp_report::NoticeReport;
use scrimp_seed::SeedObject;
use scrimp_sys::address::{Advertise, local_addresses, reachable_addresses, resolve};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;

/// How often this machine's addresses are read.
const INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of addresses in a seed object: the advertised one and others that may reach this node.
const ADDRESSES_MAX: usize = 4;

/// Reads this machine's addresses every 2 s and passes changes to the gossip.
pub(super) async fn watch_addresses(
    gossip: Arc<Gossip>,
    bind: SocketAddr,
    floating: watch::Receiver<Vec<IpAddr>>,
    local: watch::Sender<Vec<IpAddr>>,
    closed: CancellationToken,
) {
    loop {
        // Keep the known addresses if the network interfaces cannot be read.
        if let Ok(addresses) = reachable_addresses(bind, &floating.get())
            && addresses != *local.get()
        {
            local.send_replace(addresses.clone());
            gossip.set_local_addresses(addresses).await;
        }

        if closed.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_none() {
            return;
        }
    }
}

/// Advertises a new address when the `current` one is gone or has become a floating IP. This task runs only if
/// `node.advertise` selects an interface or IPv6.
pub(super) async fn follow_interface(
    gossip: Arc<Gossip>,
    setting: Advertise,
    bind: SocketAddr,
    floating: watch::Receiver<Vec<IpAddr>>,
    mut current: SocketAddr,
    closed: CancellationToken,
) {
    while closed.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        let is_gone = local_addresses().is_ok_and(|all| all.iter().all(|address| address.ip != current.ip()));
        let floating = floating.get();
        let is_unusable = is_gone || floating.contains(&current.ip());

        if is_unusable && let Ok((address, reason)) = resolve(&setting, bind, &floating).await {
            info!("advertises {address} now instead of {current} ({reason})");
            gossip.advertise(address).await;
            current = address;
        }
    }
}

/// The parts of a balancer's seed object that do not change while it runs.
#[derive(Debug)]
pub(super) struct SeedSource {
    pub(super) node: NodeName,
    pub(super) started: SystemTime,
    /// Whether the node's advertised address is detected automatically, rather than configured.
    pub(super) is_auto: bool,
}

impl SeedSource {
    /// Returns the object for the seed stores. If the address is configured, it is the only one in the object. Returns
    /// `None` while a node that finds its address by itself has only a loopback address, because other machines cannot
    /// use that.
    pub(super) fn object(&self, advertised: SocketAddr, local: &[IpAddr]) -> Option<SeedObject> {
        if self.is_auto && advertised.ip().is_loopback() {
            return None;
        }

        let others = local.iter().map(|ip| SocketAddr::new(*ip, advertised.port()));
        let others = others.filter(|other| self.is_auto && *other != advertised);
        let since_1970 = self.started.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Some(SeedObject {
            node: self.node.clone(),
            addresses: std::iter::once(advertised).chain(others).take(ADDRESSES_MAX).collect(),
            epoch: u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX),
            written_at: self.started,
        })
    }
}

/// Updates the balancer's seed object when its addresses change. Removes it when the machine is about to stop.
pub(super) async fn publish_addresses(
    gossip: Arc<Gossip>,
    source: SeedSource,
    mut local: watch::Receiver<Vec<IpAddr>>,
    mut notices: watch::Receiver<Arc<NoticeReport>>,
    publish: watch::Sender<Option<SeedObject>>,
    closed: CancellationToken,
) {
    let mut roster = gossip.roster.clone();
    loop {
        let me = roster.get_and_update().this_node().map(|member| member.address);
        if let Some(advertised) = me {
            let stops_soon = notices.get_and_update().stops_soon;
            let object = source.object(advertised, &local.get_and_update());
            let next = if stops_soon { None } else { object };

            publish.send_if_modified(|last| {
                let is_new = last.as_ref().map(|last| &last.addresses) != next.as_ref().map(|next| &next.addresses);
                if is_new {
                    *last = next;
                }
                is_new
            });
        }

        tokio::select! {
            changed = roster.changed() => if changed.is_err() { return },
            Ok(()) = local.changed() => {}
            Ok(()) = notices.changed() => {}
            () = closed.cancelled() => return,
        }
    }
}
