//! Finds the sites whose machines run different releases, as after a deploy that has missed a machine. The status lists
//! them at once, and reports a problem if the difference lasts and is not a canary. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use scrimp_model::member::Roster;
use scrimp_model::name::{NodeName, Release};
use scrimp_model::worker::WorkerInstance;
use scrimp_pools::backend::Backend;
use scrimp_pools::pool::{Pool, Pools};
use scrimp_report::list_names;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};

use super::sites;

/// How long the releases must stay as they are before their difference is a problem.
const DELAY: Duration = Duration::from_mins(10);

const MIXED_RELEASES: Kind = Kind::new("mixed-releases", Alerting::Never).shown_after(DELAY);

/// The machines that run each release.
type Releases<'a> = BTreeMap<&'a Release, BTreeSet<&'a NodeName>>;

/// Several machines that run different releases of the same applications or workers.
pub(crate) struct Mixture<'a> {
    /// The names of the affected sites, internal applications and workers.
    names: BTreeSet<String>,
    releases: Releases<'a>,
    /// Whether the user wants the difference: the releases have different weights (a canary), or one of the machines
    /// is in a deploy with `--watch`.
    is_intended: bool,
}

impl fmt::Display for Mixture<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let releases =
            self.releases.iter().map(|(release, nodes)| format!("{release} on {}", list_names(nodes.iter())));
        write!(f, "{}: {}", list_names(self.names.iter()), Vec::from_iter(releases).join("; "))
    }
}

impl Mixture<'_> {
    /// Returns whether a machine has the same release here as in `releases`.
    fn overlaps(&self, releases: &Releases<'_>) -> bool {
        releases.iter().any(|(release, nodes)| self.releases.get(release).is_some_and(|own| !own.is_disjoint(nodes)))
    }
}

/// Sets a problem for each difference of releases that the user does not intend.
pub(super) fn set(board: &Board, roster: &Roster, pools: &Pools) {
    let problem = |mixture: &Mixture<'_>| {
        // The subject includes the releases, so the delay starts again whenever a rolling deploy reaches another
        // machine. Such a deploy may therefore take longer than the delay in total.
        Problem::new(mixture, format!("the machines run different releases of {mixture}"))
            .with_fix("deploy one release to all of them, or give a canary another `weight`")
    };

    board.set(MIXED_RELEASES, mixtures(roster, pools).iter().filter(|mixture| !mixture.is_intended).map(problem));
}

/// Returns the current differences of releases. The parts of a site that differ in the same way share one entry.
pub(crate) fn mixtures<'a>(roster: &'a Roster, pools: &'a Pools) -> Vec<Mixture<'a>> {
    let mut mixtures = Vec::new();

    let public = sites::all(pools).into_iter().map(|site| (site.route.site_name(), &site.route.pool));
    let internal = pools.internal.iter().map(|(app, pool)| (format!("application {app}"), pool));
    for (name, pool) in public.chain(internal) {
        let Some(releases) = group_if_mixed(released_backends(pool).map(|(release, one)| (release, &one.node_name)))
        else {
            continue;
        };

        let is_watched = pools.watched.iter().any(|pair| pair.new.app == pool.app);
        add(&mut mixtures, name, releases, is_watched || is_canary(pool));
    }

    let mut workers: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for instance in roster.workers().into_iter().filter(WorkerInstance::is_present) {
        let worker = instance.worker;
        if let (Some(site), Some(release)) = (&worker.site, &worker.release) {
            workers.entry((site, &worker.name)).or_default().push((release, instance.node));
        }
    }

    for ((_, name), instances) in workers {
        let Some(releases) = group_if_mixed(instances.into_iter()) else { continue };

        // A worker has no weight. It belongs to a canary if an application on its machine does.
        let is_intended = mixtures.iter().any(|other| other.is_intended && other.overlaps(&releases));
        add(&mut mixtures, format!("worker {name}"), releases, is_intended);
    }
    mixtures
}

/// Adds `name` to the entry with the same releases on the same machines, or else to a new entry.
fn add<'a>(mixtures: &mut Vec<Mixture<'a>>, name: String, releases: Releases<'a>, is_intended: bool) {
    match mixtures.iter_mut().find(|other| other.releases == releases) {
        Some(same) => {
            same.names.insert(name);
            // A canary takes a whole machine, so a weight in one application of the site covers its others.
            same.is_intended |= is_intended;
        }
        None => mixtures.push(Mixture { names: [name].into(), releases, is_intended }),
    }
}

/// Returns the backends of `pool` that are in service and have a release, each with that release.
fn released_backends(pool: &Pool) -> impl Iterator<Item = (&Release, &Backend)> {
    let backends = pool.all_backends().chain(&pool.ejection.ejected);
    backends.filter_map(|backend| Some((backend.settings.release.as_ref()?, &**backend)))
}

/// Groups machines by their release. Returns `None` unless there are several releases on several machines.
fn group_if_mixed<'a>(instances: impl Iterator<Item = (&'a Release, &'a NodeName)>) -> Option<Releases<'a>> {
    let mut releases = Releases::new();
    let mut nodes = BTreeSet::new();
    for (release, node) in instances {
        releases.entry(release).or_default().insert(node);
        nodes.insert(node);
    }

    (releases.len() > 1 && nodes.len() > 1).then_some(releases)
}

/// Returns whether the weights explain the different releases: all backends with the same weight run the same release.
fn is_canary(pool: &Pool) -> bool {
    let mut release_by_weight = BTreeMap::new();
    released_backends(pool)
        .all(|(release, backend)| *release_by_weight.entry(u16::from(backend.weight)).or_insert(release) == release)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Instant, SystemTime};

    use scrimp_model::app::{App, AppState, Offer, Protocol};
    use scrimp_model::member::{Member, NodeId, Role};
    use scrimp_model::worker::Worker;
    use scrimp_pools::pool::PoolInputs;

    use super::*;

    /// Returns a cluster in which each machine runs an application and a worker, with this release and weight.
    fn cluster(machines: &[(&str, u16)]) -> (Roster, Pools) {
        let member = |(number, (release, weight)): (u8, &(&str, u16))| {
            let release = release.parse().ok();
            let mut app =
                App::new("web".parse().unwrap(), Protocol::Http, "8080".parse().unwrap(), "80".parse().unwrap());
            app.domains = vec!["shop.example".parse().unwrap()];
            app.weight = (*weight).try_into().unwrap();
            app.settings_mut().release.clone_from(&release);

            let worker =
                Worker { name: "jobs".parse().unwrap(), site: "shop".parse().ok(), release, is_failing: false };
            Member {
                name: format!("web-{number}").parse().ok(),
                role: Some(Role::Backend),
                offer: Some(Arc::new(Offer { workers: vec![worker], ..Offer::new(vec![(app, AppState::Ready)]) })),
                ..Member::new(NodeId(number.into()), ([10, 0, 0, number], 7377).into())
            }
        };

        let members = (1..).zip(machines).map(member).collect();
        let roster = Roster { cluster: "c".parse().unwrap(), me: NodeId(0), members };
        let pools = Pools::default().next(&roster, &PoolInputs::default(), Instant::now());
        (roster, pools)
    }

    /// Returns the problems that the machines cause, at first and after the delay. The board logs a problem at the time
    /// at which it begins to show it.
    fn problems(machines: &[(&str, u16)]) -> (Vec<String>, Vec<String>) {
        let (roster, pools) = cluster(machines);
        let board = Board::default();
        set(&board, &roster, &pools);
        let at_first = board.summary().problems.iter().map(ToString::to_string).collect();

        board.log_due(Instant::now() + DELAY);
        let events = board.events().view(0, SystemTime::UNIX_EPOCH, SystemTime::now()).events;
        (at_first, events.into_iter().map(|event| event.text).collect())
    }

    #[test]
    fn lasting_difference_with_equal_weights_is_a_problem() {
        let (at_first, later) = problems(&[("v1", 100), ("v2", 100), ("v2", 100)]);
        assert_eq!((at_first.len(), later.len()), (0, 1));

        let text =
            "the machines run different releases of shop.example, worker jobs: v1 on web-1; v2 on web-2, web-3. ";
        assert!(later[0].starts_with(text), "{later:?}");
    }

    #[test]
    fn canary_is_listed_but_is_no_problem() {
        let machines = [("v2", 10), ("v1", 100), ("v1", 100)];
        let (roster, pools) = cluster(&machines);
        assert_eq!((mixtures(&roster, &pools).len(), problems(&machines).1.len()), (1, 0));

        assert_eq!(problems(&[("v2", 10), ("v1", 100), ("v0", 100)]).1.len(), 1, "a canary hides a missed deploy");
    }

    #[test]
    fn equal_or_unknown_releases_are_not_listed() {
        let (roster, pools) = cluster(&[("v1", 100), ("v1", 100), ("", 100)]);
        assert!(mixtures(&roster, &pools).is_empty());
    }

    #[test]
    fn each_step_of_a_rolling_deploy_restarts_the_delay() {
        let board = Board::default();
        let step = |machines: &[(&str, u16)]| {
            let (roster, pools) = cluster(machines);
            set(&board, &roster, &pools);
            board.log_due(Instant::now()).unwrap()
        };

        let first_due = step(&[("v2", 100), ("v1", 100), ("v1", 100)]);
        assert_eq!(step(&[("v2", 100), ("v1", 100), ("v1", 100)]), first_due);
        assert!(step(&[("v2", 100), ("v2", 100), ("v1", 100)]) > first_due);
    }
}
