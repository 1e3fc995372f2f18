//! Access control by IP address: applies the setting `clients` of a pool to a client.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::destination::forbidden;
use super::{Pool, Pools, Route};
use crate::app::{Clients, PathValues};
use crate::backend::{Backend, BackendHealth, HealthReason};
use crate::member::{Member, MemberState, Roster};

impl Pools {
    /// Whether a client may use a pool.
    #[must_use]
    pub fn admits(&self, pool: &Pool, client: IpAddr) -> bool {
        pool.settings.clients.as_ref().is_none_or(|clients| clients.admits(client, &self.members))
    }

    /// Whether a client may keep its open connection to a backend. It may if a route of that backend admits it at some
    /// path, or if the backend has no route any more.
    #[must_use]
    pub fn still_admits(&self, backend: &Backend, client: IpAddr) -> bool {
        let is_its = |route: &&Route| route.pool.app == backend.app && route.nodes.contains(&backend.node_name);
        let mut routes = self.routes.iter().filter(is_its).peekable();
        let admits =
            |values: &PathValues| values.clients.as_ref().is_none_or(|list| list.admits(client, &self.members));
        routes.peek().is_none()
            || routes.any(|route| match &route.pool.rules {
                Some(rules) => rules.entries().any(admits),
                None => self.admits(&route.pool, client),
            })
    }
}

/// Returns the addresses of the members that are up. Each stands for one address, never for a network. The address of
/// a member that is gone may soon belong to a stranger. Strangers may share the address of a NAT router. A member without a
/// role is known only from other members, so its address is not proved. A limited backend is trusted only by its
/// own site.
pub(super) fn member_addresses(roster: &Roster) -> BTreeSet<IpAddr> {
    let is_up = |member: &&Member| {
        member.role.is_some()
            && !member.is_limited()
            && !member.is_behind_nat
            && member.state != MemberState::Left
            && HealthReason::of(member).health() != BackendHealth::Down
    };
    let addresses = roster.members.iter().filter(is_up).map(|member| member.address.ip().to_canonical());
    addresses.filter(|ip| forbidden(*ip).is_none()).collect()
}

/// Whether two routing tables differ in the routes that have a list of clients, or in these lists.
pub(super) fn lists_differ(last: &[Route], next: &[Route]) -> bool {
    fn lists(routes: &[Route]) -> impl Iterator<Item = (super::claims::RouteKey, &Clients)> {
        routes.iter().filter_map(|route| route.pool.settings.clients.as_ref().map(|clients| (route.key(), clients)))
    }
    lists(last).ne(lists(next))
}
