//! Remembers which machines have run which workers. The roster forgets a machine after an hour, and a restarted balancer
//! never learns of a dead one, so the roster alone cannot tell that a worker is missing.
//!
//! Balancers save and share this memory with their routes (`known.rs`). A worker on one machine is one line: its name,
//! machine, site, state, the Unix time at which that state was seen to begin, and the machine's permissions. The state of
//! a lost worker is the Unix time at which it was first missed. The last field is the machine's reusable
//! invitation, or `*`. A later version may append fields.
//!
//! ```text
//! worker mail web-1 shop running 1798761600 example.com - db *
//! ```
//!
//! Beyond a machine's first [`OLD_WORKERS_MAX`] workers, a line begins with `more-worker`. A balancer of scrimp 0.10 skips
//! it. It does not see these workers in the machine's offer, and so would report them as missing.
//!
//! Another machine replaces a lost worker only if it runs the worker in the same site, and may serve all domains or has
//! each permission of the lost machine. If the lost machine had no domain, their permissions must be equal.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::{Duration, Instant};

use scrimp_model::invitation::{Permissions, SMALL_BYTES_MAX};
use scrimp_model::member::Roster;
use scrimp_model::name::{NodeName, ProgramName, SiteName};
use scrimp_model::pass::Origin;
use scrimp_model::share::{KeyOwner, keep_fairly};
use scrimp_model::worker::{OLD_WORKERS_MAX, WorkerInstance};

use super::known::{KEPT, Start, is_before, read_time, write_time};

/// Maximum number of remembered workers.
const KNOWN_MAX: usize = 4096;

/// How long a deleted or replaced worker is remembered. Its record corrects a balancer that was switched off meanwhile,
/// and would otherwise miss the worker. A lost worker never expires, and a missing record resolves no alert.
const ENDED_KEPT: Duration = Duration::from_hours(90 * 24);

/// The last known state of a worker on one machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerFate {
    /// The machine runs the worker.
    Running,
    /// The worker disappeared with its machine at this time, and no machine has run it since.
    Lost(Instant),
    /// Another machine was seen to run the worker after this one had stopped. This one is no longer missed.
    Replaced,
    /// The user has deleted the worker from its running machine, or has removed the machine from the cluster.
    Deleted,
}

/// A worker on one machine, as a balancer remembers it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KnownWorker {
    site: Option<SiteName>,
    /// The permissions of the worker's machine.
    permissions: Permissions,
    /// The reusable invitation with which the worker's machine has joined.
    invitation: Option<NodeName>,
    fate: WorkerFate,
    /// When a balancer saw `fate` begin. If two balancers disagree, the later time wins.
    changed_at: Instant,
}

impl KnownWorker {
    fn running(instance: &WorkerInstance<'_>, since: Instant) -> Self {
        let pass = instance.member.pass.as_ref().filter(|pass| pass.origin != Origin::ClusterKey);
        let permissions = pass.map_or_default(|pass| pass.permissions.clone());
        let invitation = match pass.map(|pass| &pass.origin) {
            Some(Origin::Reusable(invitation)) => Some(invitation.name.clone()),
            _ => None,
        };
        Self {
            site: instance.worker.site.clone(),
            permissions,
            invitation,
            fate: WorkerFate::Running,
            changed_at: since,
        }
    }

    /// Returns the share of the worker's machine, whose name is `node`.
    fn key(&self, node: &NodeName) -> KeyOwner {
        KeyOwner::named(self.invitation.as_ref().unwrap_or(node).as_str())
    }

    /// Whether this worker can do the work of `other`, which has the same name. The name is not enough, because an
    /// unrelated worker could hide an outage. The site tells two honest workers apart. A compromised backend can
    /// claim any site, but cannot choose its permissions.
    fn can_replace(&self, other: &Self) -> bool {
        self.site == other.site && self.permissions.can_replace(&other.permissions)
    }
}

/// The workers that machines run or have run, by the names of the worker and of the machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownWorkers(BTreeMap<(ProgramName, NodeName), KnownWorker>);

impl KnownWorkers {
    /// Returns the name, the machine and the fate of each worker, sorted by name.
    pub fn fates(&self) -> impl Iterator<Item = (&ProgramName, &NodeName, WorkerFate)> {
        self.0.iter().map(|((name, node), worker)| (name, node, worker.fate))
    }

    /// Returns the share that is charged for the worker `name` on the machine `node`.
    #[must_use]
    pub fn key(&self, name: &ProgramName, node: &NodeName) -> KeyOwner {
        self.0.get(&(name.clone(), node.clone())).map_or(KeyOwner::BALANCER, |worker| worker.key(node))
    }

    /// Returns the name and the machine of each worker that was lost within the last hour, sorted by name. After that
    /// hour, the worker's alert keeps it in the status, and lets the user end it.
    pub fn recently_lost(&self, now: Instant) -> impl Iterator<Item = (&ProgramName, &NodeName)> {
        let is_recent = move |fate| matches!(fate, WorkerFate::Lost(since) if now < since + KEPT);
        self.fates().filter(move |(_, _, fate)| is_recent(*fate)).map(|(name, node, _)| (name, node))
    }

    /// Returns the memory after a look at `roster`. `learned` are the memories of other balancers and of the previous
    /// process. `removed` are the machines that the user has just removed from the cluster.
    #[must_use]
    pub(super) fn next(&self, learned: &[Self], roster: &Roster, removed: &BTreeSet<NodeName>, now: Instant) -> Self {
        let saw_running =
            |key: &(ProgramName, NodeName)| self.0.get(key).is_some_and(|own| own.fate == WorkerFate::Running);

        let mut known = self.0.clone();
        for (key, other) in learned.iter().flat_map(|memory| &memory.0) {
            let own = known.entry(key.clone()).or_insert_with(|| other.clone());
            if !saw_running(key) && is_before(own.changed_at, other.changed_at) {
                own.clone_from(other);
            }
        }

        let mut running = BTreeMap::new();
        for instance in roster.workers().iter().filter(|one| one.is_present() && !removed.contains(one.node)) {
            let key = (instance.worker.name.clone(), instance.node.clone());
            let last = known.remove(&key).map(|last| last.changed_at);
            let since = if saw_running(&key) { last } else { None };
            running.insert(key, KnownWorker::running(instance, since.unwrap_or(now)));
        }

        // The workers that are left in `known` do not run now.
        let offering = roster.last_runs().filter(|member| member.is_running() && member.offer.is_some());
        let offering: BTreeSet<&NodeName> = offering.filter_map(|member| member.name.as_ref()).collect();
        for (key @ (name, node), worker) in &mut known {
            let is_replaced = || running.iter().any(|((other, _), by)| other == name && by.can_replace(worker));
            let fate = match worker.fate {
                WorkerFate::Replaced | WorkerFate::Deleted => continue,
                _ if is_replaced() => WorkerFate::Replaced,
                _ if removed.contains(node) => WorkerFate::Deleted,
                // A machine that returns without its worker may have lost its files, so the worker stays lost.
                WorkerFate::Lost(_) => continue,
                // Only a balancer that has watched the machine can tell a deletion from such a return.
                WorkerFate::Running if saw_running(key) && offering.contains(node) => WorkerFate::Deleted,
                WorkerFate::Running => WorkerFate::Lost(now),
            };
            worker.fate = fate;

            // If this process has never seen the worker run, it does not know when the worker was lost. Keep the old time,
            // so that the record of a better informed balancer wins.
            if saw_running(key) || !matches!(fate, WorkerFate::Lost(_)) {
                worker.changed_at = now;
            }
        }

        let (mut all, mut ended): (Vec<_>, Vec<_>) =
            known.into_iter().partition(|(_, worker)| matches!(worker.fate, WorkerFate::Lost(_)));
        ended.retain(|(_, worker)| now < worker.changed_at + ENDED_KEPT);

        // If there are too many, the key with the most loses some. It keeps its lost workers first, then its running
        // workers from the oldest on, and then its ended workers from the newest on.
        let mut running = Vec::from_iter(running);
        all.sort_by_key(|(_, worker)| Reverse(worker.changed_at));
        running.sort_by_key(|(_, worker)| worker.changed_at);
        ended.sort_by_key(|(_, worker)| Reverse(worker.changed_at));

        all.extend(running.into_iter().chain(ended));
        let limit = capacity(all.iter().map(|(_, worker)| worker));
        keep_fairly(&mut all, limit, |((_, node), worker)| worker.key(node).into());
        Self(all.into_iter().collect())
    }

    /// Parses the workers in `text`, which comes from [`Pools::known_routes`](super::Pools::known_routes). Skips all other
    /// lines.
    #[must_use]
    pub fn read(text: &str, start: Start, now: Instant) -> Self {
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        Self(lines.filter_map(|line| read_line(line, start, now)).take(KNOWN_MAX).collect())
    }

    /// Returns the lines for [`KnownWorkers::read`].
    pub(super) fn lines(&self, start: Start) -> impl Iterator<Item = String> {
        let mut counts: BTreeMap<&NodeName, usize> = BTreeMap::new();
        self.0.iter().map(move |((name, node), worker)| {
            // An offer lists its workers by name too.
            let is_expected = matches!(worker.fate, WorkerFate::Running | WorkerFate::Lost(_));
            let count = counts.entry(node).or_default();
            *count += usize::from(is_expected);
            let kind = if is_expected && *count > OLD_WORKERS_MAX { "more-worker" } else { "worker" };

            let site = worker.site.as_ref().map_or("*", SiteName::as_str);
            let fate = match worker.fate {
                WorkerFate::Running => "running".to_owned(),
                WorkerFate::Replaced => "replaced".to_owned(),
                WorkerFate::Deleted => "deleted".to_owned(),
                WorkerFate::Lost(since) => write_time(since, start),
            };
            let changed_at = write_time(worker.changed_at, start);

            let Permissions { domains, offers, uses } = &worker.permissions;
            let domains = domains.as_deref().map_or_else(|| "*".to_owned(), write_list);
            let [offers, uses] = [offers, uses].map(|apps| write_list(apps));
            let invitation = worker.invitation.as_ref().map_or("*", NodeName::as_str);
            format!("{kind} {name} {node} {site} {fate} {changed_at} {domains} {offers} {uses} {invitation}\n")
        })
    }
}

/// Returns how many of `workers` a balancer may remember. Each line repeats its machine's permissions, and the lines
/// must leave room for the routes in the list that balancers share. So large permissions lower the limit, to no less
/// than 1,000.
fn capacity<'a>(workers: impl ExactSizeIterator<Item = &'a KnownWorker>) -> usize {
    const ALWAYS_FIT: usize = 1000;
    if workers.len() <= ALWAYS_FIT {
        return KNOWN_MAX;
    }

    let largest = workers.map(|worker| worker.permissions.unpacked_bytes()).fold(SMALL_BYTES_MAX, usize::max);
    KNOWN_MAX * SMALL_BYTES_MAX / largest
}

fn write_list<T: ToString>(items: &[T]) -> String {
    if items.is_empty() { "-".to_owned() } else { items.iter().map(T::to_string).collect::<Vec<_>>().join(",") }
}

/// Parses the line of one worker. Returns `None` if it is invalid, or is not about a worker.
pub(super) fn read_line(line: &str, start: Start, now: Instant) -> Option<((ProgramName, NodeName), KnownWorker)> {
    let words: Vec<&str> = line.trim_prefix("more-").strip_prefix("worker ")?.split(' ').collect();
    let [name, node, site, fate, changed_at, domains, offers, uses, invitation, ..] = words[..] else {
        return None;
    };

    let fate = match fate {
        "running" => WorkerFate::Running,
        "replaced" => WorkerFate::Replaced,
        "deleted" => WorkerFate::Deleted,
        since => WorkerFate::Lost(read_time(since, start)?.min(now)),
    };
    let site = if site == "*" { None } else { Some(site.parse().ok()?) };
    let domains = if domains == "*" { None } else { Some(read_list(domains)?) };
    let permissions = Permissions { domains, offers: read_list(offers)?, uses: read_list(uses)? };

    let invitation = if invitation == "*" { None } else { Some(invitation.parse().ok()?) };
    let changed_at = read_time(changed_at, start)?.min(now);

    let worker = KnownWorker { site, permissions, invitation, fate, changed_at };
    Some(((name.parse().ok()?, node.parse().ok()?), worker))
}

fn read_list<T: FromStr>(word: &str) -> Option<Vec<T>> {
    if word == "-" { Some(Vec::new()) } else { word.split(',').map(|item| item.parse().ok()).collect() }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use scrimp_model::testing::{Growth, check_text};

    use super::*;

    #[test]
    fn format_of_the_known_workers() {
        let start = (Instant::now(), UNIX_EPOCH);
        let read = |text: &str| KnownWorkers::read(text, start, start.0).lines(start).collect::<String>();

        let text =
            "worker jobs web-2 * replaced 0 * - - *\nworker mail web-1 shop 0 0 *.a.example,b.example - db web\n";
        assert_eq!(check_text("state-workers", Growth::Lines, text, |text| Some(read(text))), text);
    }

    #[test]
    fn format_of_more_than_32_known_workers() {
        let start = (Instant::now(), UNIX_EPOCH);
        let read = |text: &str| KnownWorkers::read(text, start, start.0).lines(start).collect::<String>();

        let first = (0..OLD_WORKERS_MAX).map(|number| format!("worker job-{number:02} web-1 * running 0 * - - *\n"));
        let rest = "more-worker mail web-1 * running 0 * - - *\nworker mail web-2 * running 0 * - - *\n";
        let text = String::from_iter(first) + rest;
        assert_eq!(check_text("state-more-workers", Growth::Lines, &text, |text| Some(read(text))), text);
    }
}
