//! Finds the backends whose offers make nginx or HAProxy reject the file, so that it is still written for the other sites.
//!
//! These programs have limits that no check of an offer can foresee, such as the size of a hash bucket. So their own check
//! decides, in a binary search. Only backends with `--domain` are suspects: the others may take any site anyway. Small offers
//! are tried first, so a large one cannot put the blame on another with which it collides.
//!
//! The check does not notice a port that another program has. Only the reload fails then, and that port is left out.
//!
//! This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use scrimp_model::name::{NodeName, Port};
use scrimp_model::pool::{AutoHttps, Pools, Route};

/// Maximum number of checks in one search. It finds one of 128 backends. Each check can take 10 s.
const CHECKS_MAX: usize = 15;
/// Minimum time until a backend that is left out is checked again.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The pause grows by this multiple of the time for the check, which delays the changes of other sites.
const RETRY_FACTOR: u32 = 6;

/// A group of routes that can be left out.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Suspect {
    Backend(NodeName),
    /// The routes of backends that were already down when this balancer learned of them.
    Down,
    Port(Port),
}

pub(crate) type Suspects = BTreeSet<Suspect>;

/// Returns the backends that are suspects.
pub(crate) fn suspects(pools: &Pools) -> Suspects {
    let endpoints = pools.endpoints.values();
    let limited = endpoints.filter(|endpoint| endpoint.load.pass().is_some_and(|pass| pass.domains.is_some()));
    let routes = pools.routes.iter().filter(|route| route.pool.site.is_some());
    routes.flat_map(makers).chain(limited.map(|endpoint| Suspect::Backend(endpoint.node_name.clone()))).collect()
}

/// Returns the ports that are open only because suspects claim them.
pub(crate) fn ports(pools: &Pools) -> BTreeSet<Port> {
    let suspects = suspects(pools);
    let is_claimed =
        |route: &&Route| route.https == AutoHttps::None && makers(route).any(|one| suspects.contains(&one));
    let (claimed, others): (Vec<&Route>, Vec<&Route>) = pools.routes.iter().partition(is_claimed);
    let ports = |routes: Vec<&Route>| routes.iter().map(|route| route.listen).collect::<BTreeSet<_>>();
    &ports(claimed) - &ports(others)
}

/// Returns the routes in which none of `left_out` has a part. A route that is shared goes too: without the backend's other
/// routes, it could get the requests that these protect.
pub(crate) fn routes<'a>(pools: &'a Pools, left_out: &Suspects) -> Vec<&'a Route> {
    let is_kept = |route: &&Route| {
        left_out.is_empty() || !makers(route).chain([Suspect::Port(route.listen)]).any(|one| left_out.contains(&one))
    };
    pools.routes.iter().filter(is_kept).collect()
}

fn makers(route: &Route) -> impl Iterator<Item = Suspect> {
    let is_left_behind = route.nodes.is_empty() && route.pool.site.is_some();
    route.nodes.iter().cloned().map(Suspect::Backend).chain(is_left_behind.then_some(Suspect::Down))
}

/// The suspects that are left out, each with the error of its check and the time of the next one. For a port, the text has
/// the names of its backends.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rejected(BTreeMap<Suspect, (String, Instant)>);

impl Rejected {
    pub(crate) fn suspects(&self) -> Suspects {
        self.0.keys().cloned().collect()
    }

    /// Forgets the backends that are gone, and returns the one whose next check is most overdue.
    pub(crate) fn due(&mut self, pools: &Pools, now: Instant) -> Option<Suspect> {
        let mut present = if self.0.is_empty() { return None } else { suspects(pools) };
        present.extend(ports(pools).into_iter().map(Suspect::Port));
        self.0.retain(|suspect, _| present.contains(suspect));
        let (suspect, (_, due)) = self.0.iter().min_by_key(|(_, (_, due))| *due)?;
        (*due <= now).then(|| suspect.clone())
    }

    /// Records the check of a file that had the routes of `suspect`.
    pub(crate) fn record(&mut self, suspect: Suspect, check: &Check) {
        match &check.error {
            Some(error) => {
                self.0.insert(suspect, (error.clone(), check.ended + RETRY_PAUSE + RETRY_FACTOR * check.took))
            }
            None => self.0.remove(&suspect),
        };
    }

    /// Records whether another program has a port.
    pub(crate) fn record_port(&mut self, pools: &Pools, port: Port, is_taken: bool, now: Instant) {
        let nodes = pools.routes.iter().filter(|route| route.listen == port).flat_map(|route| route.nodes.iter());
        let names = Vec::from_iter(nodes.map(NodeName::as_str).collect::<BTreeSet<_>>());
        let error = is_taken.then(|| names.join(", "));
        self.record(Suspect::Port(port), &Check { error, ended: now, took: Duration::ZERO });
    }

    /// Returns a warning for each suspect.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(suspect, (error, _))| {
            let whose = match suspect {
                Suspect::Backend(name) => name.as_str(),
                Suspect::Down => "backends that are down",
                Suspect::Port(port) => {
                    return format!(
                        "port {port} is not served for {error}, because another program has it: stop that program, or \
                         change `listen`"
                    );
                }
            };
            format!("the applications of {whose} are not served: change them, or use lb.mode = \"proxy\"; with them, {error}")
        })
    }
}

/// The result of one check.
pub(crate) struct Check {
    pub(crate) error: Option<String>,
    pub(crate) ended: Instant,
    pub(crate) took: Duration,
}

/// A binary search. It adds groups of suspects to a file that passes without them.
pub(crate) struct Search {
    /// The groups that are not in the file yet. The last one is tried next.
    pending: Vec<Vec<Suspect>>,
    checks: usize,
    pub(crate) found: Rejected,
}

impl Search {
    pub(crate) fn new(pools: &Pools, found: Rejected) -> Self {
        let mut all: Vec<Suspect> = suspects(pools).into_iter().filter(|one| !found.0.contains_key(one)).collect();
        // Large offers come first in this list, and so last in the search.
        all.sort_by_cached_key(|one| {
            let own = pools.routes.iter().filter(|route| makers(route).any(|maker| maker == *one));
            Reverse(own.map(|route| route.domain.as_ref().map_or(1, |host| host.to_string().len())).sum::<usize>())
        });
        let mut search = Self { pending: Vec::new(), checks: 0, found };
        search.split(&all);
        search
    }

    /// Returns the suspects that the next check leaves out, or `None` at the end.
    pub(crate) fn left_out(&self) -> Option<Suspects> {
        let (_, later) = self.pending.split_last()?;
        Some(later.iter().flatten().chain(self.found.0.keys()).cloned().collect())
    }

    /// Records the check of [`Search::left_out`]. After the last one, all that is undecided stays out until its own check.
    pub(crate) fn record(&mut self, check: &Check) {
        let group = self.pending.pop().unwrap_or_default();
        self.checks += 1;
        match (&check.error, &group[..]) {
            (None, _) => {}
            (Some(_), [one]) => self.found.record(one.clone(), check),
            (Some(_), _) => self.split(&group),
        }
        if self.checks >= CHECKS_MAX {
            let unchecked = ("the file is not checked yet".to_owned(), check.ended);
            self.found.0.extend(self.pending.drain(..).flatten().map(|suspect| (suspect, unchecked.clone())));
        }
    }

    fn split(&mut self, group: &[Suspect]) {
        self.pending.extend(group.chunks(group.len().div_ceil(2).max(1)).map(<[Suspect]>::to_vec));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(count: usize, bad: &[usize]) -> (Suspects, usize) {
        let mut search = Search { pending: Vec::new(), checks: 0, found: Rejected::default() };
        search.split(&Vec::from_iter(named(0..count)));
        while let Some(left_out) = search.left_out() {
            let error = (!left_out.is_superset(&named(bad.iter().copied()))).then(String::new);
            search.record(&Check { error, ended: Instant::now(), took: Duration::ZERO });
        }
        (search.found.suspects(), search.checks)
    }

    fn named(numbers: impl IntoIterator<Item = usize>) -> Suspects {
        numbers.into_iter().map(|number| Suspect::Backend(format!("n{number}").parse().unwrap())).collect()
    }

    #[test]
    fn search_finds_the_backends_that_fail_and_is_bounded() {
        (0..128).for_each(|bad| assert_eq!(search(128, &[bad]).0, named([bad])));
        assert_eq!([search(10, &[2, 7]).0, search(10, &[]).0], [named([2, 7]), named([])]);
        assert_eq!(search(128, &Vec::from_iter(0..128)), (named(0..128), CHECKS_MAX));
    }
}
