//! Takes the listening sockets that a balancer inherits from systemd (socket activation) or from the old process of an
//! upgrade. Clients wait in the listen backlog meanwhile.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use scrimp_config::{LbConfig, Mode};
use scrimp_gossip::Gossip;
use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::pass::PassDigest;
use scrimp_model::tunnel::is_alias;
use scrimp_pools::pool::Pools;
use scrimp_sys::inherited;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::takeover::Takeover;

/// Timeout for the offers of all members to arrive, while the first clients wait.
const OFFERS_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for the proxy to listen on all inherited sockets, once it has its first pools.
const SOCKET_USE_TIMEOUT: Duration = Duration::from_secs(4);

/// How often to check whether the proxy listens on all inherited sockets yet.
const USE_INTERVAL: Duration = Duration::from_millis(5);

/// Takes the sockets that systemd (`LISTEN_FDS`) or an older process has opened for this process. Returns the
/// connection to the older process, if there is one.
pub(crate) fn take() -> anyhow::Result<Option<Takeover>> {
    let take = || {
        let numbers: Vec<RawFd> = sd_notify::listen_fds()?.collect();
        inherited::add(inherited::own(&numbers)?, true)
    };
    take().context("cannot take the sockets that systemd has opened (LISTEN_FDS)")?;
    Takeover::start()
}

/// Fails if systemd has opened ports that this balancer cannot serve, because clients would hang there without a
/// response.
pub(crate) fn check_ports(mode: Mode) -> anyhow::Result<()> {
    if let [address, ..] = inherited::dual_stack().as_slice() {
        anyhow::bail!(
            "systemd has opened {address} for IPv4 too: write BindIPv6Only=ipv6-only into the .socket unit, and give it a \
             second ListenStream=0.0.0.0:{}",
            address.port()
        );
    }

    if let (Mode::Generate, [address, ..]) = (mode, inherited::unused_ports().as_slice()) {
        anyhow::bail!(
            "systemd has opened {address}, but nginx serves the clients (lb.mode = \"generate\"): run `systemctl disable \
             --now scrimp-lb.socket`"
        );
    }
    Ok(())
}

/// Returns the addresses of the old process's sockets that a proxy with these settings would not listen at.
pub(crate) fn unbound_addresses(lb: &LbConfig) -> Vec<SocketAddr> {
    let is_unbound = |address: &SocketAddr| !lb.proxy.bind.contains(&address.ip()) && !is_alias(*address);
    let addresses = if lb.mode == Mode::Proxy { inherited::unused_of_predecessor() } else { Vec::new() };
    addresses.into_iter().filter(is_unbound).collect()
}

/// Waits for at most 3 s until this node knows the applications of all members, and has their tunnels. Serving earlier
/// would give 404 or 503 for the missing applications. In an upgrade, `expected` has the addresses of the members that
/// the old process knew.
pub(crate) async fn wait_for_offers(
    gossip: &Gossip,
    mut tunnels: watch::Receiver<Arc<HashSet<PassDigest>>>,
    expected: Option<&[SocketAddr]>,
) {
    let _ = timeout(OFFERS_TIMEOUT, async {
        wait_for_members(gossip, expected).await;
        let nodes = nodes_with_apps(&gossip.roster.get());
        let _ = tunnels.wait_for(|connected| nodes.is_subset(connected)).await;
    })
    .await;
}

/// Waits until this node knows all members and their applications, for at most 3 s. See [`wait_for_offers`].
pub(crate) async fn wait_for_members(gossip: &Gossip, expected: Option<&[SocketAddr]>) {
    let mut join = gossip.join.clone();
    let mut roster = gossip.roster.clone();

    let is_known = |member: &&Member| match member.role {
        Some(Role::Balancer) => true,
        Some(Role::Backend) => member.offer.is_some(),
        None => false,
    };
    let all_known = |roster: &Arc<Roster>| {
        let active = || roster.members.iter().filter(|one| one.state.is_active());
        match expected {
            None => roster.members.len() > 1 && active().all(|member| is_known(&member)),
            Some(expected) => {
                let known: HashSet<SocketAddr> = active().filter(is_known).map(|member| member.address).collect();
                expected.iter().all(|address| known.contains(address))
            }
        }
    };

    let _ = timeout(OFFERS_TIMEOUT, async {
        if expected.is_none() {
            let _ = join.wait_for(|join| !join.alone).await;
        }
        let _ = roster.wait_for(all_known).await;
    })
    .await;
}

/// Returns the active members that offer applications. Each of them dials a tunnel.
fn nodes_with_apps(roster: &Roster) -> HashSet<PassDigest> {
    let has_apps = |member: &&Member| member.offer.as_ref().is_some_and(|offer| !offer.apps.is_empty());
    let active = roster.members.iter().filter(|member| member.state.is_active());
    active.filter(has_apps).filter_map(|member| Some(member.pass.as_ref()?.digest())).collect()
}

/// Waits for at most 4 s until this process listens on all inherited sockets. Then closes the unused ones.
///
/// It does not wait for the alias of a backend that `pools` lack, such as one that hangs. The old process gets no new
/// tunnel connection meanwhile, so that backend would delay the requests of all others.
pub(crate) async fn wait_until_used(pools: &watch::Receiver<Arc<Pools>>) {
    let count_unneeded = || {
        let pools = pools.get();
        let needed = pools.endpoints_by_alias();
        let is_unneeded = |address: &&SocketAddr| is_alias(**address) && !needed.contains_key(*address);
        inherited::unused_of_predecessor().iter().filter(is_unneeded).count()
    };

    let _ = timeout(SOCKET_USE_TIMEOUT, async {
        while inherited::count_unused() > count_unneeded() {
            sleep(USE_INTERVAL).await;
        }
    })
    .await;
    inherited::close_unused();
}
