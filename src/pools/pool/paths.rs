//! Chooses how a balancer reaches each application: directly (in clear text), or through the encrypted tunnel.
//!
//! The path is direct only if all of this holds:
//!
//! - The gossip addresses of the balancer and of the backend are in `lb.direct`.
//!   [`Direct`](scrimp_model::pool_settings::Direct) has the rule for a missing setting.
//! - The application is not internal.
//! - The backend is not behind NAT, and the application listens at its address.
//! - No probe has found that the direct connect fails while the tunnel works.
//!
//! The default needs a tunnel that admits nginx or HAProxy. Until that is certain, the paths in private networks are
//! direct, as with 0.10, and the status reports them.
//!
//! A failing tunnel never makes a path direct. Backends from service discovery have no tunnel. A balancer reaches its
//! own applications directly, with two exceptions: a Unix socket, and TCP or UDP at a loopback address. Such a program
//! may trust every client at 127.0.0.1, so its connections go through the tunnel, which connects from 127.0.0.2.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use scrimp_model::app::{App, PRIVATE_NETWORKS, Protocol, Transport};
use scrimp_model::member::{Member, NodeId, Roster};
use scrimp_model::name::{AppName, Port};
use scrimp_model::pass::{Pass, PassDigest};
use scrimp_model::tunnel::{LocalAddress, SOCKET_PORT, TunnelTarget, alias_port};

use super::alias::Aliases;
use super::destination::{ClusterMap, Destination, Refusal};
use super::stable_alias::can_change_program;
use super::{Endpoint, EndpointKey, PoolInputs, Pools};
use crate::backend::ConnectFailure;

/// How a balancer connects to an application on a backend: directly or through the tunnel, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Path {
    /// The balancer connects directly to the application's address, without the tunnel.
    Direct {
        /// The tunnel to try if the direct connect fails. `None` while the node has no tunnel.
        fallback: Option<Arc<TunnelTarget>>,
    },
    /// A direct connection without TLS that `lb.direct` does not allow: to a backend from service discovery, or to a member
    /// whose tunnel may refuse nginx or HAProxy.
    Unencrypted,
    /// The balancer uses the tunnel because direct connections fail, most likely at a firewall. It connects directly
    /// again when a probe succeeds.
    Blocked,
    /// The tunnel, because the direct path is not allowed or not possible.
    Tunnel {
        /// Whether the backend has a public IP address. The balancer then probes the application's port there, to warn
        /// the user if it is open to the internet.
        is_public: bool,
    },
}

/// The address at which the balancer reaches each offered application, by node, application name and offered port.
pub type Addresses = HashMap<(NodeId, AppName, Port), SocketAddr>;

/// How this balancer reaches one application: the address to connect to, and the kind of path.
pub(super) struct Way {
    /// The application's own address, or the loopback alias that stands for it if it is reached through the tunnel.
    pub(super) address: SocketAddr,
    pub(super) tunnel: Option<Arc<TunnelTarget>>,
    pub(super) path: Path,
}

/// Chooses how this balancer reaches each application, directly or through the tunnel, while the pools are rebuilt.
pub(super) struct Paths<'a> {
    last: &'a Pools,
    inputs: &'a PoolInputs,
    me: Option<&'a Member>,
    aliases: Arc<Aliases>,
    /// The nodes to which a firewall blocked a direct connection ([`Path::Blocked`]) in the previous pools.
    firewalled: HashSet<PassDigest>,
}

impl<'a> Paths<'a> {
    /// Creates the state for a rebuild of the pools. Carries over from the `last` pools the loopback aliases, and which
    /// nodes are behind a firewall.
    pub(super) fn new(last: &'a Pools, inputs: &'a PoolInputs, roster: &'a Roster) -> Self {
        let blocked = last.endpoints.values().filter(|endpoint| endpoint.path == Path::Blocked);
        let firewalled = blocked.filter_map(|endpoint| Some(endpoint.tunnel.as_ref()?.node)).collect();
        Self { last, inputs, me: roster.this_node(), aliases: aliases_after_renewals(last, roster), firewalled }
    }

    /// Returns the table of loopback aliases for the new pools. If it has changed and is too large, the least recently
    /// used aliases are dropped, but never those of `endpoints`.
    pub(super) fn finish(mut self, endpoints: &HashMap<EndpointKey, Endpoint>) -> Arc<Aliases> {
        if !Arc::ptr_eq(&self.aliases, &self.last.aliases) {
            Arc::make_mut(&mut self.aliases).trim(endpoints.values().filter_map(|endpoint| endpoint.tunnel.as_deref()));
        }
        self.aliases
    }

    /// Chooses how to reach an application of a member: directly or through the tunnel. Returns `None` if it needs the
    /// tunnel, but the member's credential is not known yet. Fails if no loopback alias is free for the tunnel.
    pub(super) fn choose(
        &mut self,
        map: &ClusterMap<'_>,
        member: &Member,
        app: &App,
        destination: Destination,
    ) -> Result<Option<Way>, Refusal> {
        let address = destination.address();
        let target = member.pass.as_ref().map(|pass| {
            Arc::new(TunnelTarget { node: pass.digest(), app: app.name.clone(), port: app.port, node_address: address })
        });

        let path = if self.me.is_some_and(|me| me.id == member.id) {
            if !app.is_internal()
                && let Some(address) = self.own_address(member, app, address)
            {
                return Ok(Some(Way { address, tunnel: None, path: Path::Direct { fallback: None } }));
            }
            Path::Tunnel { is_public: false }
        } else if app.is_internal() || !self.may_be_direct(map, member, app) {
            // `is_public` makes the balancer probe the application's port, to warn the user if it is open to the
            // internet. Skip that for an application behind NAT that listens only locally, because the router may
            // forward that port to another machine. Also skip it on this machine, where a connection passes no
            // firewall.
            let is_elsewhere = member.is_behind_nat && app.status.is_local_only;
            let can_test = !is_elsewhere && !map.is_here(address.ip()) && app.port != SOCKET_PORT;
            Path::Tunnel { is_public: can_test && is_public(address.ip()) }
        } else if target.as_ref().is_some_and(|target| self.is_blocked(target, app.protocol)) {
            Path::Blocked
        } else if self.is_unwillingly_direct(map, member, app) {
            return Ok(Some(Way { address, tunnel: None, path: Path::Unencrypted }));
        } else {
            let fallback = target.filter(|target| self.has_tunnel(target));
            return Ok(Some(Way { address, tunnel: None, path: Path::Direct { fallback } }));
        };

        let Some(target) = target else { return Ok(None) };
        let port = alias_port(self.inputs.machine.has_low_ports);
        let address = self.aliases.assign(self.inputs, &target).ok_or_else(|| Refusal {
            reason: format!("it needs the tunnel, but another program has port {port} on the balancer's machine"),
            fix: "find that program with `ss -ltunp`, and stop it",
        })?;

        let address = if app.is_internal() { SocketAddr::new(address.ip(), 0) } else { address };
        Ok(Some(Way { address, tunnel: Some(target), path }))
    }

    /// Returns how to reach a backend that comes from service discovery. The connection is always direct, and is marked
    /// `Unencrypted` if it sends clear text over an untrusted network.
    pub(super) fn listed(&self, map: &ClusterMap<'_>, app: &App, destination: Destination) -> Way {
        let address = destination.address();
        let ip = address.ip().to_canonical();

        // A TCP application with a domain is routed by SNI, so its traffic is already encrypted by the client's TLS.
        let has_tls = app.protocol.is_tls() || (app.protocol == Protocol::Tcp && !app.domains.is_empty());
        let is_safe = has_tls || ip.is_loopback() || map.is_here(ip) || self.inputs.settings.direct.tolerates(ip);
        Way { address, tunnel: None, path: if is_safe { Path::Direct { fallback: None } } else { Path::Unencrypted } }
    }

    /// Whether the node of `target` has a tunnel to this balancer.
    pub(super) fn has_tunnel(&self, target: &TunnelTarget) -> bool {
        self.inputs.tunnels.contains(&target.node)
    }

    /// Returns the address at which this balancer connects directly to an application that it offers itself, or `None`
    /// if the application must be reached through the tunnel.
    fn own_address(&self, me: &Member, app: &App, advertised: SocketAddr) -> Option<SocketAddr> {
        if !app.status.is_local_only && !me.is_behind_nat {
            return Some(advertised);
        }

        match &self.inputs.local_apps.get(&(app.name.clone(), app.port))?.location.address {
            LocalAddress::Ip(address) => {
                Some(*address).filter(|at| !at.ip().is_loopback() || app.protocol.transport() == Transport::Http)
            }
            LocalAddress::Unix(_) => None,
        }
    }

    fn may_be_direct(&self, map: &ClusterMap<'_>, member: &Member, app: &App) -> bool {
        let direct = &self.inputs.settings.direct;

        // On its own machine, a balancer needs the tunnel only for a stable alias. Without one, each deploy would reload
        // nginx, which can lose a request.
        let is_generating = !self.inputs.settings.can_hold;
        let needs_stable_alias = is_generating && app.settings.release.is_some() && can_change_program(app);
        let can_use_tunnel = self.inputs.settings.tunnel_obstacle.is_none();
        let takes_tunnel =
            can_use_tunnel && direct.prefers_tunnel(member) && (!is_here(map, member) || needs_stable_alias);

        let mut ends = self.me.into_iter().chain([member]);
        let is_allowed = ends.all(|end| direct.tolerates(end.address.ip())) && !takes_tunnel;
        let is_possible = !member.is_behind_nat && !app.status.is_local_only;
        is_allowed && is_possible
    }

    /// Whether the direct path to `app` sends clear text to another machine, although the user has not chosen that.
    fn is_unwillingly_direct(&self, map: &ClusterMap<'_>, member: &Member, app: &App) -> bool {
        self.inputs.settings.direct.prefers_tunnel(member) && !is_here(map, member) && !app.protocol.is_tls()
    }

    /// Whether an application that would be reached directly must use the tunnel instead, because a firewall blocks its
    /// port.
    fn is_blocked(&self, target: &TunnelTarget, protocol: Protocol) -> bool {
        // UDP cannot be probed, so it never counts as blocked.
        if protocol == Protocol::Udp {
            return false;
        }

        // An endpoint that was blocked stays so until a probe finds its port open.
        if let Some(alias) = self.aliases.get(&self.inputs.machine, target) {
            let key = (target.app.clone(), alias);
            if self.last.endpoints.get(&key).is_some_and(|last| last.path == Path::Blocked) {
                return !self.inputs.open_ports.contains(&key);
            }
        }

        let direct = (target.app.clone(), target.node_address);
        if self.inputs.connect_failures.get(&direct) == Some(&ConnectFailure::Blocked) {
            return true;
        }
        if self.last.endpoints.contains_key(&direct) {
            return false;
        }

        // If a firewall has blocked another port of this node, assume that a new port is blocked too until it is
        // probed. Otherwise, when a program restarts on a new port, requests would wait for a direct connection that
        // will fail.
        self.firewalled.contains(&target.node)
    }
}

/// Returns the loopback aliases of the `last` pools, after moving those of each renewed member to its new credential.
/// That applies only if the same process has a credential that [extends](Pass::extends) its last one. After any other
/// change, the member's endpoints get new aliases, and the connections to the old ones are drained.
fn aliases_after_renewals(last: &Pools, roster: &Roster) -> Arc<Aliases> {
    let passes: HashMap<NodeId, &Arc<Pass>> =
        roster.members.iter().filter_map(|member| Some((member.id, member.pass.as_ref()?))).collect();
    let mut aliases = Arc::clone(&last.aliases);

    for endpoint in last.endpoints.values() {
        let Some(target) = &endpoint.tunnel else { continue };
        let Some(old) = endpoint.load.pass() else { continue };
        let Some(&new) = passes.get(&endpoint.node) else { continue };

        if *new != old && new.extends(&old) {
            Arc::make_mut(&mut aliases).transfer(target, new.digest());
        }
    }

    aliases
}

/// Whether `member` runs on the balancer's machine.
fn is_here(map: &ClusterMap<'_>, member: &Member) -> bool {
    let ip = member.address.ip().to_canonical();
    ip.is_loopback() || map.is_here(ip)
}

/// Whether an address can be reached from the internet. 100.64.0.0/10 cannot: providers and VPNs use it internally (RFC
/// 6598).
fn is_public(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let is_shared = matches!(ip, IpAddr::V4(ip) if matches!(ip.octets(), [100, 64..128, ..]));
    !is_shared && !PRIVATE_NETWORKS.iter().any(|network| network.contains(&ip))
}
