//! Validates the addresses of backends, against forwarding loops and server-side request forgery (SSRF).
//!
//! A backend announces at which address and port its application runs. Unchecked, an offer could lead a balancer to
//! another balancer's listen port, so that one request loops forever, to a service that listens on the balancer's
//! loopback address, or to a cloud's metadata service. [`ClusterMap::destination`] is the only way to get a
//! [`Destination`], and only a [`Destination`] becomes a backend of a pool.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};

use scrimp_model::app::{App, IpProtocol};
use scrimp_model::member::{Member, MemberState, NodeId, Role, Roster};
use scrimp_model::name::AppName;
use scrimp_model::network::{forbidden, receives, unwrap_ipv4};
use scrimp_model::tunnel::{ALIAS_PORTS, is_alias};

use super::Refused;

/// The machine of a balancer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Machine {
    /// The addresses of its network interfaces.
    pub addresses: Vec<IpAddr>,
    /// The addresses that this node has bound for gossip and the admin API.
    pub sockets: Vec<(SocketAddr, IpProtocol)>,
    /// The secret from which the balancer derives a local loopback address (alias) for each application that it reaches
    /// through the tunnel. A backend that knew the secret could make its alias collide with that of another backend.
    pub alias_secret: u128,
    /// Whether this balancer may open ports below 1024.
    pub has_low_ports: bool,
}

/// An address to which a balancer may connect.
#[derive(Debug, Clone, Copy)]
pub(super) struct Destination(SocketAddr);

impl Destination {
    pub(super) fn address(self) -> SocketAddr {
        self.0
    }
}

/// The reason for a refusal and a suggested fix, as text for the user.
#[derive(Debug, Clone)]
pub(super) struct Refusal {
    pub(super) reason: String,
    pub(super) fix: &'static str,
}

impl Refusal {
    /// Completes this refusal of an offer with the node and the application that it concerns.
    pub(super) fn of(self, node: NodeId, app: &AppName) -> Refused {
        Refused { node, app: app.clone(), reason: self.reason, fix: self.fix }
    }
}

/// The suggested fix for an application whose port conflicts with a listen port.
pub(super) const CHOOSE_PORT: &str = "choose another `listen` or `port` for one of the two";

const CHOOSE_OWN_PORT: &str = "choose another `listen` or `port` for the application";
const NAME_PORT: &str = "set `port` to the port at which the application runs";
const ADVERTISE: &str =
    "set node.advertise of that node to an address at which balancers reach it (`scrimp addresses` lists them)";

/// Returns the reason for a refusal if the application at `address` needs a port that is reserved for the aliases of
/// the tunnel.
fn alias_conflict(address: SocketAddr, app: &App) -> Option<String> {
    let port = if is_alias(address) { address.port() } else { app.listen.get() };
    ALIAS_PORTS.contains(&port).then(|| format!("port {port} is reserved for the tunnel"))
}

/// The addresses of this machine and of the cluster's nodes, against which the destinations of offers are validated.
pub(super) struct ClusterMap<'a> {
    /// The address that this balancer advertises.
    me: Option<IpAddr>,
    machine: &'a Machine,
    /// Addresses of all balancers.
    balancers: HashSet<IpAddr>,
    /// The addresses at which members listen for gossip, and which no offer may therefore use for an application.
    /// Backends listen only on UDP. Members behind NAT are left out. So are less trusted members (backends invited only
    /// for certain domains, and members without a role), which could otherwise block another site's application by
    /// announcing its address as their own.
    gossip: HashSet<(SocketAddr, IpProtocol)>,
}

impl<'a> ClusterMap<'a> {
    pub(super) fn new(roster: &Roster, machine: &'a Machine) -> Self {
        let ip = |member: &Member| unwrap_ipv4(member.address.ip());
        // Include the address of a balancer that is down, because it may come back at any time. Leave out one that has
        // left the cluster.
        let is_balancer = |member: &&Member| member.role == Some(Role::Balancer) && member.state != MemberState::Left;

        let active = roster.members.iter().filter(|member| member.state.is_active() && !member.is_behind_nat);
        let mut gossip = HashSet::new();
        for member in active.filter(|member| member.role.is_some() && !member.is_limited()) {
            let address = SocketAddr::new(ip(member), member.address.port());
            gossip.insert((address, IpProtocol::Udp));
            if member.role != Some(Role::Backend) {
                gossip.insert((address, IpProtocol::Tcp));
            }
        }

        Self {
            me: roster.this_node().map(ip),
            machine,
            balancers: roster.members.iter().filter(is_balancer).map(ip).collect(),
            gossip,
        }
    }

    /// Whether an address is one of this balancer's machine.
    pub(super) fn is_here(&self, ip: IpAddr) -> bool {
        let ip = unwrap_ipv4(ip);
        self.me == Some(ip) || self.machine.addresses.contains(&ip)
    }

    /// Whether a balancer runs at an address.
    pub(super) fn has_balancer(&self, ip: IpAddr) -> bool {
        self.is_here(ip) || self.balancers.contains(&unwrap_ipv4(ip))
    }

    /// Returns the addresses at which this node has bound the port of `app`, for its protocol.
    fn own_binds(&self, app: &App) -> impl Iterator<Item = IpAddr> {
        let port = (app.port.get(), app.protocol.transport().ip_protocol());
        let sockets = self.machine.sockets.iter().filter(move |(bound, protocol)| (bound.port(), *protocol) == port);
        sockets.map(|(bound, _)| unwrap_ipv4(bound.ip()))
    }

    /// Whether the port of `app` at the [`unwrap_ipv4`] address `ip` leads to a socket of this node.
    fn is_own_socket(&self, ip: IpAddr, app: &App) -> bool {
        // If no local interface has the address that this node advertises, that address belongs to a NAT router, which
        // may forward its ports to any address of this machine.
        let is_forwarded = self.me == Some(ip) && !ip.is_loopback() && !self.machine.addresses.contains(&ip);
        let is_ip_or_localhost = ip.is_loopback() || self.is_here(ip);
        is_ip_or_localhost
            && self.own_binds(app).any(|bound| receives(bound, ip) || (is_forwarded && !bound.is_loopback()))
    }

    /// Returns the validated address at which `member` offers `app`.
    ///
    /// # Errors
    /// If this balancer must not connect to that address.
    pub(super) fn destination(&self, member: &Member, app: &App) -> Result<Destination, Refusal> {
        let ip = unwrap_ipv4(member.address.ip());
        let address = SocketAddr::new(ip, app.port.get());
        let refuse = |reason: String, fix| Err(Refusal { reason, fix });

        if let Some(kind) = forbidden(ip) {
            return refuse(format!("{ip} {kind}"), ADVERTISE);
        }

        // Accept a loopback address only if this balancer advertises one too, as in the demo and most tests.
        if ip.is_loopback() && !self.me.is_some_and(|me| me.is_loopback()) {
            return refuse(format!("{ip} is a loopback address, which leads each machine to itself"), ADVERTISE);
        }

        // An application that only the tunnel reaches (`is_local_only`) may listen at any address of its machine. So if
        // it is on this machine, its port must differ from all ports that this node has bound, at whatever address.
        let is_scrimp = self.gossip.contains(&(address, app.protocol.transport().ip_protocol()))
            || self.is_own_socket(ip, app)
            || (app.status.is_local_only && self.is_here(ip) && self.own_binds(app).next().is_some());
        // For a member behind NAT, `ip` is its router's address and the application listens on another machine. So its
        // port cannot conflict with one that scrimp uses at `ip`.
        if is_scrimp && !member.is_behind_nat {
            return refuse(format!("{address} is a port of scrimp itself, for gossip or the admin API"), NAME_PORT);
        }

        if !app.is_internal()
            && let Some(reason) = alias_conflict(address, app)
        {
            return refuse(reason, CHOOSE_OWN_PORT);
        }
        if app.port == app.listen && self.balancers.contains(&ip) {
            let reason = format!("the application and the balancer on {ip} both need port {}", app.listen);
            return refuse(reason, CHOOSE_OWN_PORT);
        }

        Ok(Destination(SocketAddr::new(member.address.ip(), app.port.get())))
    }

    /// Returns the validated address of a backend from service discovery. A local address is allowed, because service
    /// discovery accepts one only from a source on this machine.
    ///
    /// # Errors
    /// If the address leads to a cloud's metadata service, to scrimp itself, or back to this balancer.
    pub(super) fn listed_destination(&self, member: &Member, app: &App) -> Result<Destination, Refusal> {
        let ip = unwrap_ipv4(member.address.ip());
        let is_own = ip.is_loopback() || self.is_here(ip);

        let reason = match forbidden(ip) {
            Some(kind) => format!("{ip} {kind}"),
            None if let Some(reason) = alias_conflict(SocketAddr::new(ip, app.port.get()), app) => reason,
            None if self.is_own_socket(ip, app) => {
                format!("{ip}:{} is a port of scrimp itself", app.port)
            }
            None if is_own && app.port == app.listen => {
                format!("{ip}:{} is where this balancer itself serves the application", app.port)
            }
            None => return Ok(Destination(SocketAddr::new(member.address.ip(), app.port.get()))),
        };

        Err(Refusal { reason, fix: "correct the list in `backends`" })
    }
}
