//! Finds the backends whose offers make nginx or HAProxy reject the file, so that it is still written for the other sites.
//!
//! These programs have limits that no check of an offer can foresee, such as the size of a hash bucket. So their own check
//! decides, in a binary search. Only backends with `--domain` are suspects: the others may take any site anyway. This module
//! does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use scrimp_model::name::NodeName;
use scrimp_model::pool::{Pools, Route};

/// Maximum number of checks in one search. It finds one of 128 backends. Each check can take 10 s.
const CHECKS_MAX: usize = 15;
/// Minimum time until a backend that is left out is checked again.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The pause grows by this multiple of the time for the check, which delays the changes of other sites.
const RETRY_FACTOR: u32 = 6;

/// A backend. `None` stands for the routes that backends have left behind when they went down.
pub(crate) type Suspect = Option<NodeName>;
pub(crate) type Suspects = BTreeSet<Suspect>;

/// Returns the suspects in the pools.
pub(crate) fn suspects(pools: &Pools) -> Suspects {
    let endpoints = pools.endpoints.values();
    let limited = endpoints.filter(|endpoint| endpoint.load.pass().is_some_and(|pass| pass.domains.is_some()));
    let routes = pools.routes.iter().filter(|route| route.pool.site.is_some());
    routes.flat_map(makers).chain(limited.map(|endpoint| Some(endpoint.node_name.clone()))).collect()
}

/// Returns the routes in which none of `left_out` has a part. A route that is shared goes too: without the backend's other
/// routes, it could get the requests that these protect.
pub(crate) fn routes<'a>(pools: &'a Pools, left_out: &Suspects) -> Vec<&'a Route> {
    let is_kept = |route: &&Route| left_out.is_empty() || !makers(route).any(|maker| left_out.contains(&maker));
    pools.routes.iter().filter(is_kept).collect()
}

fn makers(route: &Route) -> impl Iterator<Item = Suspect> {
    let is_left_behind = route.nodes.is_empty() && route.pool.site.is_some();
    route.nodes.iter().cloned().map(Some).chain(is_left_behind.then_some(None))
}

/// The backends that are left out, each with the error of the check and the time of the next one.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rejected(BTreeMap<Suspect, (String, Instant)>);

impl Rejected {
    pub(crate) fn suspects(&self) -> Suspects {
        self.0.keys().cloned().collect()
    }

    /// Forgets the backends that are gone, and returns the one whose next check is most overdue.
    pub(crate) fn due(&mut self, pools: &Pools, now: Instant) -> Option<Suspect> {
        let present = if self.0.is_empty() { return None } else { suspects(pools) };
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

    /// Returns a warning for each backend.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(suspect, (error, _))| {
            let whose = suspect.as_ref().map_or("backends that are down", NodeName::as_str);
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
        let all: Vec<Suspect> = suspects(pools).into_iter().filter(|one| !found.0.contains_key(one)).collect();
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
        numbers.into_iter().map(|number| format!("n{number}").parse().ok()).collect()
    }

    #[test]
    fn search_finds_the_backends_that_fail_and_is_bounded() {
        (0..128).for_each(|bad| assert_eq!(search(128, &[bad]).0, named([bad])));
        assert_eq!([search(10, &[2, 7]).0, search(10, &[]).0], [named([2, 7]), named([])]);
        assert_eq!(search(128, &Vec::from_iter(0..128)), (named(0..128), CHECKS_MAX));
    }
}
