//! Finds the offers that make nginx or HAProxy reject the generated configuration, so that it can be written without
//! them and still serves the other sites.
//!
//! These programs have limits that scrimp's validation of an offer cannot foresee, such as the size of a hash bucket.
//! So a binary search runs their own check on files with different sets of backends. Only backends invited with
//! `--domain` are left out, because all others are trusted to claim any site anyway. Small offers are tried first, so
//! that a large offer cannot get a small one rejected by colliding with it. All applications of a rejected backend are
//! left out, and retried every 10 to 70 s. If no other site would be left, the last good file stays.
//!
//! The check does not notice that another program uses a port; only the reload fails. Such a port is left out if only
//! backends with `--domain` or automatic HTTPS need it.
//!
//! This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use scrimp_model::Failure;
use scrimp_model::app::IpProtocol;
use scrimp_model::name::{HTTPS_PORT, NodeName, Port};
use scrimp_pools::pool::{AutoHttps, Pools, Route};

/// Maximum number of configuration checks in one binary search for the backends that make nginx or HAProxy reject the
/// configuration. Each check can take 10 s. This is enough to find one backend among 128.
const CHECKS_MAX: usize = 15;

/// Minimum time until a backend that made the generated configuration invalid is tried in it again.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The retry of a backend that made the configuration invalid is further delayed by this multiple of the time that the
/// configuration check took. A check holds up the changes of all other sites, so slow checks must be rare.
const RETRY_FACTOR: u32 = 6;

/// Time until an occupied listen port is put back into the configuration even though it is still in use. The program
/// that uses it may be nginx itself, in which case the configuration will load.
const PORT_RETRY_DELAY: Duration = Duration::from_secs(600);

/// A set of routes that can be left out of the generated file as a unit, if nginx or HAProxy rejects the file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Group {
    /// The routes that a backend offers.
    Backend(NodeName),
    /// The routes of backends that were already down when this balancer learned of them.
    Down,
    /// The routes of a TCP listen port. There is no variant for UDP: ports are only left out for backends invited with
    /// `--domain` or for automatic HTTPS, and neither can claim a UDP port.
    Port(Port),
}

pub(crate) type Groups = BTreeSet<Group>;

/// Returns the backends that were invited with `--domain`. Only these less trusted backends may be left out of the
/// generated configuration if they make it invalid.
pub(crate) fn limited_backends(pools: &Pools) -> Groups {
    let endpoints = pools.public_endpoints().map(|(_, endpoint)| endpoint);
    let limited =
        endpoints.filter(|endpoint| endpoint.load.pass().is_some_and(|pass| pass.permissions.domains.is_some()));
    let routes = pools.routes.iter().filter(|route| route.pool.site.is_some());
    routes.flat_map(backends_of).chain(limited.map(|endpoint| Group::Backend(endpoint.node_name.clone()))).collect()
}

/// Returns the listen ports that only [`limited_backends`] claim. Such a port may be left out of the generated
/// configuration if another program uses it.
pub(crate) fn claimed_ports(pools: &Pools) -> BTreeSet<Port> {
    let limited = limited_backends(pools);
    let is_claimed =
        |route: &&Route| route.https == AutoHttps::None && backends_of(route).any(|one| limited.contains(&one));

    let tcp = pools.routes.iter().filter(|route| tcp_port(route).is_some() && route.https != AutoHttps::Copy);
    let (claimed, others): (Vec<&Route>, Vec<&Route>) = tcp.partition(is_claimed);

    let ports = |routes: Vec<&Route>| routes.iter().map(|route| route.listen).collect::<BTreeSet<_>>();
    &ports(claimed) - &ports(others)
}

/// Returns the TCP ports of all routes.
pub(crate) fn tcp_ports(pools: &Pools) -> BTreeSet<Port> {
    pools.routes.iter().filter_map(tcp_port).collect()
}

/// Whether an application claims port 443 itself. If none does, the port is open only because of certificates.
pub(crate) fn claims_https_port(pools: &Pools) -> bool {
    pools.routes.iter().any(|route| tcp_port(route) == Some(HTTPS_PORT) && route.https != AutoHttps::Copy)
}

/// Returns the routes to put into the generated configuration: all except those of the backends and ports in
/// `left_out`.
///
/// A route that a left-out backend shares with other backends is dropped too. If it stayed, it could receive the
/// requests for that backend's more specific routes, without their access restrictions.
pub(crate) fn routes<'a>(pools: &'a Pools, left_out: &Groups) -> Vec<&'a Route> {
    if left_out.is_empty() {
        return pools.routes.iter().collect();
    }

    let is_left_out = |route: &Route| {
        backends_of(route).chain(tcp_port(route).map(Group::Port)).any(|group| left_out.contains(&group))
    };
    pools.routes.iter().filter(|route| !is_left_out(route)).collect()
}

/// Returns the listen port of a route, unless it is for UDP.
pub(crate) fn tcp_port(route: &Route) -> Option<Port> {
    (route.transport.ip_protocol() == IpProtocol::Tcp).then_some(route.listen)
}

fn backends_of(route: &Route) -> impl Iterator<Item = Group> {
    let is_left_behind = route.nodes.is_empty() && route.pool.site.is_some();
    route.nodes.iter().cloned().map(Group::Backend).chain(is_left_behind.then_some(Group::Down))
}

/// The backends and listen ports that are left out of the generated configuration, because nginx or HAProxy failed with
/// them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rejected {
    backends: BTreeMap<Group, Rejection>,
    /// The listen ports that are left out of the configuration because they were in use, each with the time of its next
    /// retry.
    ports: BTreeMap<Port, Instant>,
    /// The left-out listen port that the current attempt puts back into the configuration, to test whether it works
    /// now.
    retried: Option<Port>,
}

/// Why a backend is left out of the generated configuration, and until when.
#[derive(Debug, Clone)]
struct Rejection {
    /// The error that the configuration check reported while this backend was included.
    error: String,
    retry_at: Instant,
}

impl Rejected {
    pub(crate) fn groups(&self) -> Groups {
        self.backends.keys().cloned().chain(self.ports.keys().copied().map(Group::Port)).collect()
    }

    pub(crate) fn ports(&self) -> BTreeSet<Port> {
        self.ports.keys().copied().collect()
    }

    /// Returns the left-out backend whose retry is most overdue, if any. Also forgets those that are no longer in
    /// `pools`.
    pub(crate) fn due_backend(&mut self, pools: &Pools, now: Instant) -> Option<Group> {
        if self.backends.is_empty() {
            return None;
        }

        let current = limited_backends(pools);
        self.backends.retain(|backend, _| current.contains(backend));

        let (backend, rejection) = self.backends.iter().min_by_key(|(_, rejection)| rejection.retry_at)?;
        (rejection.retry_at <= now).then(|| backend.clone())
    }

    /// Records the result of checking a configuration that included `backend`. If the check failed, the backend is left
    /// out until its next retry. Otherwise it is readmitted.
    pub(crate) fn record(&mut self, backend: Group, check: &Check) {
        if let Some(error) = &check.error {
            let retry_at = check.ended + RETRY_DELAY + RETRY_FACTOR * check.took;
            self.backends.insert(backend, Rejection { error: error.clone(), retry_at });
        } else {
            self.backends.remove(&backend);
        }
    }

    /// Returns a copy that also leaves the listen ports `in_use` out of the generated configuration, or `None` if all
    /// of them are already left out.
    ///
    /// A newly rejected port is due for a retry at once, because it may not have caused the failed reload: another of
    /// the ports may have, or the reload may have failed by chance. Only a port that has just failed its own retry
    /// waits longer.
    pub(crate) fn without_ports(&self, in_use: &BTreeSet<Port>, now: Instant) -> Option<Self> {
        let new = in_use - &self.ports();
        if new.is_empty() {
            return None;
        }

        let has_failed_retry = new.iter().eq(&self.retried);
        let due = if has_failed_retry { now + PORT_RETRY_DELAY } else { now };

        let mut next = self.clone();
        next.ports.extend(new.iter().map(|port| (*port, due)));
        Some(next)
    }

    /// Stops leaving out the listen ports that nothing claims any more, or that are no longer `in_use` by another
    /// program. Also readmits at most one port whose retry is due. `for_acme` are the ports that automatic HTTPS
    /// claims.
    pub(crate) fn retry_ports(
        &mut self,
        pools: &Pools,
        for_acme: &BTreeSet<Port>,
        in_use: &BTreeSet<Port>,
        now: Instant,
    ) {
        self.retried = None;
        if self.ports.is_empty() {
            return;
        }

        let claimed = &claimed_ports(pools) | for_acme;
        self.ports.retain(|port, _| claimed.contains(port) && in_use.contains(port));

        if let Some((&port, _)) = self.ports.iter().find(|(_, due)| **due <= now) {
            self.ports.remove(&port);
            self.retried = Some(port);
        }
    }

    /// Returns a warning for each backend and each listen port that is left out of the generated configuration.
    pub(crate) fn warnings(&self, pools: &Pools) -> Vec<Failure> {
        let backends = self.backends.iter().map(|(backend, Rejection { error, .. })| {
            let whose = if let Group::Backend(name) = backend { name.as_str() } else { "backends that are down" };
            Failure::new(
                format!("the applications of {whose} are not served: with them, {error}"),
                "change them, or use lb.mode = \"proxy\"",
            )
        });

        let ports = self.ports.keys().map(|port| {
            if *port == HTTPS_PORT && !claims_https_port(pools) {
                return Failure::new(
                    "HTTPS is not served, because another program or your own configuration has port 443",
                    "free the port, or set lb.acme.mode = \"off\" and restart scrimp",
                );
            }

            let nodes =
                pools.routes.iter().filter(|route| tcp_port(route) == Some(*port)).flat_map(|route| route.nodes.iter());
            let names = Vec::from_iter(nodes.map(NodeName::as_str).collect::<BTreeSet<_>>()).join(", ");
            Failure::new(
                format!("port {port} is not served for {names}, because another program has it"),
                "stop that program, or change `listen`",
            )
        });

        backends.chain(ports).collect()
    }
}

/// The result of having nginx or HAProxy check a generated configuration.
pub(crate) struct Check {
    pub(crate) error: Option<String>,
    pub(crate) ended: Instant,
    pub(crate) took: Duration,
}

/// A binary search for the backends whose routes make nginx or HAProxy reject the generated file. It starts from a file
/// without any backend that could be the cause, adds them in batches, and splits each batch that fails the check.
pub(crate) struct Search {
    /// The batches of suspected backends that still have to be checked. The last one is tried next.
    pending: Vec<Vec<Group>>,
    checks: usize,
    found: Rejected,
}

impl Search {
    /// Begins a search for backends that make the generated configuration invalid, in addition to those already
    /// `found`. Returns `None` if there is no suspect left: only backends invited with `--domain` are suspected.
    pub(crate) fn new(pools: &Pools, found: Rejected) -> Option<Self> {
        let mut suspects = Vec::from_iter(&limited_backends(pools) - &found.groups());
        if suspects.is_empty() {
            return None;
        }

        // Sort the backends with large offers to the front. The search checks batches from the end of the list, so it
        // tries small offers first.
        suspects.sort_by_cached_key(|suspect| {
            let own = pools.routes.iter().filter(|route| backends_of(route).any(|backend| backend == *suspect));
            Reverse(own.map(|route| route.domain.as_ref().map_or(1, |host| host.to_string().len())).sum::<usize>())
        });

        let mut search = Self { pending: Vec::new(), checks: 0, found };
        search.split(&suspects);

        // Begin with an empty batch, to verify that the generated file passes its check when all suspected backends are
        // left out.
        search.pending.push(Vec::new());
        Some(search)
    }

    /// Returns the backends and ports to omit from the next configuration that is checked, or `None` if the search is
    /// complete.
    pub(crate) fn left_out(&self) -> Option<Groups> {
        let (_, later) = self.pending.split_last()?;
        Some(later.iter().flatten().cloned().chain(self.found.groups()).collect())
    }

    /// Records the result of checking a generated file that omits [`Search::left_out`]. Returns `None` if the file
    /// fails even without any of the suspected backends.
    ///
    /// After [`CHECKS_MAX`] checks the search stops, and each backend that is still undecided stays out of the file
    /// until it is retried on its own.
    pub(crate) fn record(mut self, check: &Check) -> Option<Self> {
        let batch = self.pending.pop().unwrap_or_default();
        self.checks += usize::from(!batch.is_empty());

        match (&check.error, &batch[..]) {
            (None, _) => {}
            (Some(_), []) => return None,
            (Some(_), [one]) => self.found.record(one.clone(), check),
            (Some(_), _) => self.split(&batch),
        }

        if self.checks >= CHECKS_MAX {
            let unchecked = Rejection { error: "the file is not checked yet".to_owned(), retry_at: check.ended };
            self.found.backends.extend(self.pending.drain(..).flatten().map(|backend| (backend, unchecked.clone())));
        }

        Some(self)
    }

    /// Returns the backends and ports to leave out of the generated file, or `None` if no route would remain. In that
    /// case it is better to keep the last good file.
    pub(crate) fn finish(self, pools: &Pools) -> Option<Rejected> {
        (!routes(pools, &self.found.groups()).is_empty()).then_some(self.found)
    }

    /// Splits a batch of suspected backends in half, and queues each half for its own configuration check.
    fn split(&mut self, batch: &[Group]) {
        self.pending.extend(batch.chunks(batch.len().div_ceil(2).max(1)).map(<[Group]>::to_vec));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(count: usize, bad: &[usize]) -> (Groups, usize) {
        let mut search = Search { pending: Vec::new(), checks: 0, found: Rejected::default() };
        search.split(&Vec::from_iter(named(0..count)));

        while let Some(left_out) = search.left_out() {
            let error = (!left_out.is_superset(&named(bad.iter().copied()))).then(String::new);
            search = search.record(&Check { error, ended: Instant::now(), took: Duration::ZERO }).unwrap();
        }
        (search.found.groups(), search.checks)
    }

    fn named(numbers: impl IntoIterator<Item = usize>) -> Groups {
        numbers.into_iter().map(|number| Group::Backend(format!("n{number}").parse().unwrap())).collect()
    }

    #[test]
    fn search_finds_the_backends_that_fail_and_is_bounded() {
        for bad in 0..128 {
            assert_eq!(search(128, &[bad]).0, named([bad]));
        }
        assert_eq!([search(10, &[2, 7]).0, search(10, &[]).0], [named([2, 7]), named([])]);
        assert_eq!(search(128, &Vec::from_iter(0..128)), (named(0..128), CHECKS_MAX));
    }

    #[test]
    fn port_is_blamed_only_after_a_second_failure() {
        let ports = BTreeSet::from([HTTPS_PORT]);
        let now = Instant::now();
        let due = |retried| {
            Rejected { retried, ..Rejected::default() }.without_ports(&ports, now).unwrap().ports[&HTTPS_PORT]
        };

        assert_eq!([due(None), due(Some(HTTPS_PORT))], [now, now + PORT_RETRY_DELAY]);
    }
}
