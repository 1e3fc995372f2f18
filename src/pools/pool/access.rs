//! Access control by IP address: applies the setting `clients` of a pool to a client.
//!
//! While backends disagree, a client must be in the list of one of them. A backend that is down counts until it
//! returns, or for one hour.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::app::{Case, Clients, PathValues, RuleTable};
use scrimp_model::member::{Member, MemberState, Roster};
use scrimp_model::name::{Hostname, NodeName, PathPrefix};
use scrimp_model::network::forbidden;
use scrimp_model::path::RequestPath;
use scrimp_model::pool_settings::Direct;

use super::destination::ClusterMap;
use super::{Pool, Pools, PortRoutes, Route};
use crate::backend::{Backend, BackendHealth, HealthReason};

impl Pools {
    /// Whether a client may use a pool.
    #[must_use]
    pub fn admits(&self, pool: &Pool, client: IpAddr) -> bool {
        pool.settings.root.clients.as_ref().is_none_or(|clients| clients.admits(client, &self.members))
    }

    /// Records on `backend` that `client` has connected to it over unencrypted TCP, so that the status can warn about
    /// that. Does nothing unless `client` is a cluster member outside the trusted networks (`lb.direct`).
    pub fn note_plain_tcp(&self, pool: &Pool, backend: &Backend, client: IpAddr, now: fn() -> Instant) {
        let Some(member) = self.remote_members.get(&client.to_canonical()) else { return };

        // If the member is behind NAT and the port is open to all clients, the connection may come from someone else
        // behind the same router. Do not attribute it to the member.
        let is_public = pool.settings.root.clients.as_ref().is_none_or(Clients::is_any);
        let may_be_visitor = member.is_behind_nat && is_public;
        if !backend.has_domains && !may_be_visitor {
            backend.load.record_remote_member(&member.name, now());
        }
    }

    /// Returns the pool of the login server (for forward authentication) at `domain`: an application with `auth-path`
    /// and exactly that domain. Normal routing is not used, because it could fall back to another application, whose
    /// 200 would admit all clients.
    #[must_use]
    pub fn login_server(&self, domain: &Hostname) -> Option<&Arc<Pool>> {
        let hosts = self.ports.values().filter_map(|routes| match routes {
            PortRoutes::Http(routes) => routes.exact.get(domain.as_str()),
            PortRoutes::Tcp(_) | PortRoutes::Udp(_) => None,
        });

        let servers = hosts.flat_map(|paths| &paths.0).map(|(_, pool)| pool);
        servers.filter(|pool| pool.settings.auth_path.is_some()).min_by_key(|pool| pool.backends.is_empty())
    }

    /// Whether a program that serves `host` might rely on the headers that identify a logged-in user. That is assumed
    /// if any application on its node uses a login server (`auth`).
    #[must_use]
    pub fn has_auth(&self, host: &str) -> bool {
        let has_auth = |pool: &Pool| pool.rules.as_ref().is_some_and(|rules| rules.has_auth);
        let with_auth = self.routes.iter().filter(|route| has_auth(&route.pool));
        let nodes: HashSet<_> =
            with_auth.flat_map(|route| route.pool.all_backends()).map(|backend| backend.node).collect();
        let is_affected =
            |pool: &Pool| has_auth(pool) || pool.all_backends().any(|backend| nodes.contains(&backend.node));

        self.ports.values().any(|routes| {
            let PortRoutes::Http(routes) = routes else { return false };
            routes.layers(host).flat_map(|paths| &paths.0).any(|(_, pool)| is_affected(pool))
        })
    }

    /// Whether the list `clients`, such as that of a rule, admits the address `client`.
    #[must_use]
    pub fn list_admits(&self, clients: &Clients, client: IpAddr) -> bool {
        clients.admits(client, &self.members)
    }

    /// Whether a client may keep its open connection to a backend. It may if a route of that backend admits it, or if
    /// the backend has no route any more. `target` is the target of the client's HTTP request. With `None`, it is
    /// enough that any one path admits the client.
    #[must_use]
    pub fn still_admits(&self, backend: &Backend, client: IpAddr, target: Option<&str>) -> bool {
        let path = target.map(RequestPath::read);
        let is_of_backend = |route: &&Route| route.pool.app == backend.app && route.nodes.contains(&backend.node_name);
        let covers = |route: &&Route| {
            route.path.is_root() || path.as_ref().is_none_or(|path| route.path.covers(path.resolved()))
        };

        let mut routes = self.routes.iter().filter(is_of_backend).filter(covers).peekable();
        if routes.peek().is_none() {
            return true;
        }

        routes.any(|route| match &route.pool.rules {
            Some(rules) => self.rules_admit(rules, path.as_ref(), client),
            None => self.admits(&route.pool, client),
        })
    }

    /// Whether the per-path `rules` still allow `client` to continue its open request for `path`. If `path` is `None`,
    /// it is enough that any rule allows the client.
    fn rules_admit(&self, rules: &RuleTable, path: Option<&RequestPath<'_>>, client: IpAddr) -> bool {
        let admits = |values: &PathValues| values.clients.as_ref().is_none_or(|list| self.list_admits(list, client));
        let Some(path) = path else { return rules.entries().any(admits) };

        // A path is ambiguous if the backend could interpret it differently than the balancer. An open request can have
        // such a path if the rules were added after it began. Any rule could then apply, so all of them must allow the
        // client.
        if path.is_unclear(rules.depth) || rules.is_unclear(path) {
            return rules.entries().all(admits);
        }

        // The method of the open request is not stored, so allow the client if any method would. Try each method that
        // has a rule, and "" for all others.
        let methods = rules.entries().filter_map(|values| values.case.methods.first());
        methods.map(String::as_str).chain([""]).any(|method| admits(rules.find(method, path, false).guard))
    }
}

/// Returns the addresses that the entry `members` of the setting `clients` admits: one for each trusted member, never a
/// network. These members are left out:
///
/// - one that is down or has left, because its address may soon belong to someone else;
/// - one behind NAT, because others may share the router's address;
/// - one without a role, because it is known only from other members, so its address is not verified;
/// - a backend that is restricted to certain domains, because only its own site trusts it.
pub(super) fn member_addresses(roster: &Roster) -> BTreeSet<IpAddr> {
    let is_trusted = |member: &&Member| {
        member.role.is_some()
            && !member.is_limited()
            && !member.is_behind_nat
            && member.state != MemberState::Left
            && HealthReason::of(member).health() != BackendHealth::Down
    };

    let addresses = roster.members.iter().filter(is_trusted).map(|member| member.address.ip().to_canonical());
    addresses.filter(|ip| forbidden(*ip).is_none()).collect()
}

/// A member whose connections to this balancer cross a network outside of `lb.direct`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RemoteMember {
    /// The member's name.
    name: NodeName,
    /// Whether the member's address is that of a NAT router: see [`Member::is_behind_nat`].
    is_behind_nat: bool,
}

/// Returns the active members on other machines, except those in the `direct` networks.
pub(super) fn remote_members(roster: &Roster, map: &ClusterMap<'_>, direct: &Direct) -> HashMap<IpAddr, RemoteMember> {
    let remote = |member: &Member| {
        let ip = member.address.ip().to_canonical();
        let is_near = ip.is_loopback() || map.is_here(ip) || direct.tolerates(ip);
        if is_near || !member.state.is_active() {
            return None;
        }

        Some((ip, RemoteMember { name: member.name.clone()?, is_behind_nat: member.is_behind_nat }))
    };

    roster.members.iter().filter_map(remote).collect()
}

/// Whether the setting `clients` differs between two routing tables, for any route or any of its rules.
pub(super) fn lists_differ(last: &[Route], next: &[Route]) -> bool {
    type Lists<'a> = Vec<(&'a PathPrefix, Option<&'a Case>, Option<&'a Clients>)>;

    fn lists(route: &Route) -> Option<(super::claims::RouteKey, Lists<'_>)> {
        let lists: Lists<'_> = match &route.pool.rules {
            Some(rules) => {
                rules.entries().map(|values| (&values.path, Some(&values.case), values.clients.as_ref())).collect()
            }
            None => vec![(&route.path, None, Some(route.pool.settings.root.clients.as_ref()?))],
        };

        lists.iter().any(|(.., clients)| clients.is_some()).then(|| (route.key(), lists))
    }

    last.iter().filter_map(lists).ne(next.iter().filter_map(lists))
}
