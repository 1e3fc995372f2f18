//! Simulates years of a cluster, its CA and its seed store. It uses the real decisions, certificates and messages, with
//! time as an argument, so a year takes a second.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rcgen::{CertificateParams, KeyPair};
use scrimp_model::certificate::CertificateName;
use scrimp_model::document::Documents;
use scrimp_model::key::ClusterKey;
use scrimp_model::member::{Member, NodeId, Role, Roster};
use scrimp_model::testing::{quick_or_usual, test_seed};
use scrimp_replication::Reader as _;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

use super::chains::{Chains, Issued};
use super::clock::{CaDate, Now};
use super::exchange::{Challenges, Inbox, Others, documents};
use super::finding::{DomainCheck, ProbeResult};
use super::keys::KeySource;
use super::names::Names;
use super::order::OrderError;
use super::quota::Claimant;
use crate::schedule::{Action, Core};

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A balancer whose clock is wrong by more than this rejects the CA's TLS certificate, and so cannot reach the CA.
const TLS_TOLERANCE: Duration = Duration::from_secs(20 * 24 * 3600);

/// The time that scrimp may take to renew a certificate after all simulated faults are repaired.
const GRACE: Duration = Duration::from_secs(4 * 3600);

/// A point in the simulation's true time. The clock of a simulated balancer may deviate from it.
#[derive(Clone, Copy)]
struct Moment {
    instant: Instant,
    date: SystemTime,
}

struct Balancer {
    id: NodeId,
    core: Core,
    inbox: Inbox,
    ca_date: Option<CaDate>,
    /// The offset of the balancer's clock from the real time, in seconds.
    error: i64,
    /// The certificates that the balancer last wrote to its disk.
    written: Arc<Chains>,
    disk: Vec<u8>,
    /// The serialized certificates that other balancers can fetch from this one.
    offer: Documents,
    due: Option<Instant>,
}

struct World {
    random: fastrand::Rng,
    now: Moment,
    lifetime: Duration,
    names: Names,
    balancers: Vec<Balancer>,
    store: BTreeMap<NodeId, Vec<u8>>,
    is_store_up: bool,
    is_authority_up: bool,
    /// Whether the CA can reach the names to validate them.
    is_reachable: bool,
    /// The probability, in 256ths, that the simulated CA refuses an order with `Retry-After`.
    refusals: u8,
    /// Whether a balancer has done anything since the balancers last exchanged their certificates.
    has_changed: bool,
    /// The moment since which nothing has prevented a renewal.
    fine_since: Instant,
    /// When each name got a certificate.
    issued: BTreeMap<CertificateName, Vec<Instant>>,
    /// When the CA could not reach each name.
    refused: BTreeMap<CertificateName, Vec<Instant>>,
    expired: Vec<String>,
}

impl Balancer {
    fn new(id: u64) -> Self {
        let keys = KeySource { cluster: "test".parse().unwrap(), directory: "https://ca.example/dir".into() };
        let inbox = Inbox {
            chains: watch::Sender::new(Arc::new(Chains::new(keys.derive(&[ClusterKey([7; 32])])))),
            others: watch::Sender::new(Arc::<Others>::default()),
            documents: watch::Sender::default(),
            may_order: watch::Sender::new(true),
            keys,
        };
        let written = inbox.chains.get();
        Self {
            id: NodeId(id),
            core: Core::default(),
            inbox,
            ca_date: None,
            error: 0,
            written,
            disk: Vec::new(),
            offer: Documents::default(),
            due: None,
        }
    }

    fn clock(&self, now: Moment) -> SystemTime {
        let offset = secs(self.error.unsigned_abs());
        if self.error > 0 { now.date + offset } else { now.date - offset }
    }

    fn now(&self, now: Moment) -> Now {
        Now::new(now.instant, self.clock(now), self.ca_date)
    }

    /// Records the `Date` header of a response from the CA.
    fn hear(&mut self, now: Moment) {
        self.ca_date = Some(CaDate { date: now.date, instant: now.instant, clock: self.clock(now) });
    }
}

fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn roster(me: NodeId, count: usize) -> Roster {
    let address = ([10, 0, 0, 1], 7377).into();
    let member = |id: usize| Member { role: Some(Role::Balancer), ..Member::new(NodeId(id as u64 + 1), address) };
    Roster { cluster: "test".parse().unwrap(), me, members: (0..count).map(member).collect() }
}

impl World {
    fn new(seed: u64, lifetime: Duration, balancers: u64) -> Self {
        let now = Moment { instant: Instant::now(), date: UNIX_EPOCH + 20_000 * DAY };
        Self {
            random: fastrand::Rng::with_seed(seed),
            now,
            lifetime,
            names: (0..4).map(|number| (format!("a{number}.de").parse().unwrap(), Claimant(9))).collect(),
            balancers: (1..=balancers).map(Balancer::new).collect(),
            store: BTreeMap::new(),
            is_store_up: true,
            is_authority_up: true,
            is_reachable: true,
            refusals: 0,
            has_changed: false,
            fine_since: now.instant,
            issued: BTreeMap::new(),
            refused: BTreeMap::new(),
            expired: Vec::new(),
        }
    }

    /// Advances the simulation by `time`, and runs everything that becomes due.
    fn run(&mut self, time: Duration) {
        let end = self.now.instant + time;
        loop {
            for at in 0..self.balancers.len() {
                if self.balancers[at].due.is_none_or(|due| due <= self.now.instant) {
                    self.work(at);
                }
            }

            if self.has_changed {
                self.has_changed = false;
                self.exchange();
                continue;
            }

            self.check();
            let due = self.balancers.iter().filter_map(|one| one.due).min();
            let next = due.unwrap_or(end).min(end);
            self.now.date += next.saturating_duration_since(self.now.instant);
            self.now.instant = self.now.instant.max(next);
            if next == end {
                return;
            }
        }
    }

    /// Runs the due tasks of the balancer at index `at`, until none is left.
    fn work(&mut self, at: usize) {
        let now = self.now;
        let count = self.balancers.len();
        let one = &mut self.balancers[at];

        let mut has_changed = one.due.is_none();
        if has_changed {
            let time = one.now(now);
            let others = one.inbox.others.get();
            one.core.set_balancers(&roster(one.id, count), others, time);
            one.core.set_names(self.names.clone(), time);
            one.core.set_may_order(true);
            one.core.set_certificates(one.inbox.chains.get().dates(), time);
        }

        loop {
            let time = self.balancers[at].now(now);
            let actions = self.balancers[at].core.start(time);
            if actions.is_empty() {
                break;
            }
            has_changed = true;
            actions.into_iter().for_each(|action| self.finish(at, action));
        }

        let one = &mut self.balancers[at];
        one.due = one.core.due(one.now(now));
        if !has_changed {
            return;
        }

        let offer = documents(&one.inbox.chains.get(), &Challenges::new(), one.core.index(one.now(now)));
        self.has_changed |= offer.index != one.offer.index;
        one.offer = offer;
    }

    fn finish(&mut self, at: usize, action: Action) {
        let now = self.now;
        let is_reachable = self.is_reachable;
        let is_ca_reachable = self.is_authority_up && self.balancers[at].error.unsigned_abs() < TLS_TOLERANCE.as_secs();
        if is_ca_reachable && !matches!(action, Action::CheckDomain(_)) {
            self.balancers[at].hear(now);
        }

        let time = self.balancers[at].now(now);
        let core = &mut self.balancers[at].core;
        match action {
            Action::CheckDomain(name) => {
                let probes = vec![(IpAddr::from([203, 0, 113, 1]), ProbeResult::Ours)];
                core.record_domain_check(&name, DomainCheck { probes, ..DomainCheck::default() }, time);
            }
            Action::FetchRenewalInfo(name) => core.record_renewal_info(&name, None, time),
            Action::Order(name) if !is_ca_reachable => {
                core.failed(&name, OrderError { is_outage: true, ..OrderError::new("no answer") }, time);
            }
            Action::Order(name) if !is_reachable => {
                core.failed(&name, OrderError::new("the CA does not reach the name"), time);
                self.refused.entry(name).or_default().push(now.instant);
            }
            Action::Order(name) if self.random.u8(..) < self.refusals => {
                let wait = secs(self.random.u64(1..3600));
                core.failed(&name, OrderError { retry_after: Some(wait), ..OrderError::new("too many") }, time);
                self.fine_since = now.instant + wait;
            }
            Action::Order(name) => {
                let issued = self.issue(at, &name);
                let one = &mut self.balancers[at];
                one.inbox.chains.send_modify(|chains| assert!(Arc::make_mut(chains).add(&issued, now.date).is_ok()));
                one.core.ordered(&name, time);
                one.core.set_certificates(one.inbox.chains.get().dates(), time);
                self.issued.entry(name).or_default().push(now.instant);
            }
        }
    }

    fn issue(&mut self, at: usize, name: &CertificateName) -> Issued {
        let order = format!("https://ca.example/order/{}", self.random.u64(..));
        let keys = Arc::clone(self.balancers[at].inbox.chains.get().keys().unwrap());
        let mut wanted = CertificateParams::new([name.to_string()]).unwrap();
        wanted.not_before = (self.now.date - HOUR).into();
        wanted.not_after = (self.now.date - HOUR + self.lifetime).into();

        let key = KeyPair::try_from(&keys.certificate(&order)).unwrap();
        Issued::new(&keys, name.clone(), order, wanted.self_signed(&key).unwrap().pem())
    }

    /// Lets each balancer fetch the certificates of the others, and save its own.
    fn exchange(&mut self) {
        let offers: Vec<_> = self.balancers.iter().map(|one| (one.id, one.offer.clone())).collect();
        let indexes = offers.iter().map(|(id, documents)| (*id, documents.index)).collect::<BTreeMap<_, _>>();

        for one in &mut self.balancers {
            let mut indexes = indexes.clone();
            indexes.remove(&one.id);
            for (node, digest) in one.inbox.outdated(&indexes) {
                let (_, documents) = offers.iter().find(|(id, _)| *id == node).unwrap();
                let (index, wanted) = one.inbox.read(&documents.all[&digest]).unwrap();
                wanted.iter().for_each(|wanted| one.inbox.add(&documents.all[wanted]).unwrap());
                one.inbox.record_index(node, digest, index);
                one.due = None;
            }

            let chains = one.inbox.chains.get();
            if !Arc::ptr_eq(&chains, &one.written) {
                one.disk = chains.to_json();
                one.written = chains;
            }
            if self.is_store_up {
                self.store.insert(one.id, one.disk.clone());
            }
        }
    }

    /// Records each certificate that clients would reject, although it could have been renewed.
    fn check(&mut self) {
        let is_fine = self.is_authority_up
            && self.is_reachable
            && self.balancers.iter().any(|one| one.error.unsigned_abs() < TLS_TOLERANCE.as_secs());
        if !is_fine {
            self.fine_since = self.fine_since.max(self.now.instant);
        }

        if self.now.instant < self.fine_since + GRACE {
            return;
        }

        for one in &self.balancers {
            let chains = one.inbox.chains.get();
            for name in self.issued.keys() {
                let dates = chains.dates().find(|(known, ..)| *known == name);
                if !dates.is_some_and(|(_, from, until, _)| (from..until).contains(&self.now.date)) {
                    self.expired.push(format!(
                        "{name} at {:?}: {:?}",
                        one.id,
                        one.core.report(one.now(self.now), |_| "")
                    ));
                }
            }
        }
    }

    /// Restarts the balancer at index `at`. It keeps only the certificates that it can load from its disk and from the
    /// seed store.
    fn restart(&mut self, at: usize) {
        let old = &self.balancers[at];
        let mut new = Balancer::new(old.id.0);
        new.error = old.error;
        new.disk = old.disk.clone();

        let mut objects: Vec<&Vec<u8>> = if self.is_store_up { self.store.values().collect() } else { Vec::new() };
        objects.push(&old.disk);
        for object in objects.into_iter().filter(|object| !object.is_empty()) {
            let _ = new.inbox.restore(object);
        }

        self.balancers[at] = new;
        self.has_changed = true;
    }

    /// Returns the largest number of `moments` that one name has within any window of length `period`.
    fn most(moments: &BTreeMap<CertificateName, Vec<Instant>>, period: Duration) -> usize {
        let within =
            |all: &Vec<Instant>, start: Instant| all.iter().filter(|at| (start..start + period).contains(*at)).count();
        moments.values().flat_map(|all| all.iter().map(|start| within(all, *start))).max().unwrap_or(0)
    }

    /// Injects or repairs a random fault, with a small probability.
    fn disturb(&mut self) {
        let at = self.random.usize(..self.balancers.len());
        match self.random.u16(..1000) {
            0..4 => self.is_authority_up = false,
            4..6 => self.is_reachable = false,
            6..26 => {
                self.is_authority_up = true;
                self.is_reachable = true;
            }
            26..30 => self.is_store_up = !self.is_store_up,
            30..34 => {
                let days = self.random.i64(-60..60);
                self.balancers[at].error = days * 86_400;
            }
            // The machine reboots with its clock set to 1970.
            34..36 if self.is_reachable => {
                self.balancers[at].error = -(20_000 * 86_400);
                self.restart(at);
            }
            36..60 => self.balancers[at].error = 0,
            // Restart only while the CA can validate the names. A restarted balancer forgets its failed validations,
            // and could then exceed the CA's hourly limit on them.
            60..64 if self.is_reachable => self.restart(at),
            _ => {}
        }
    }
}

#[test]
fn year_with_wrong_clocks_and_outages_has_no_avoidable_end() {
    let seed = test_seed();
    for lifetime in [45 * DAY, 160 * HOUR] {
        let mut world = World::new(seed, lifetime, 3);
        world.refusals = 50;
        for _ in 0..quick_or_usual(60, 365) * 24 {
            world.disturb();
            world.run(HOUR);
        }

        let weekly = World::most(&world.issued, 7 * DAY);
        let failed = World::most(&world.refused, HOUR);
        let count: usize = world.issued.values().map(Vec::len).sum();
        println!("{lifetime:?}: {count} certificates, at most {weekly} a week for a name, {failed} failures an hour");
        assert_eq!(world.expired.first(), None, "{} times", world.expired.len());
        // Let's Encrypt allows five certificates a week for a name, and five failed validations an hour.
        assert!(weekly <= 5 && failed <= 5, "{weekly} certificates a week, {failed} failures an hour");
    }
}

#[test]
fn month_without_authority_and_store_harms_nobody() {
    for (lifetime, outage) in [(90 * DAY, 30 * DAY), (45 * DAY, 14 * DAY), (160 * HOUR, 3 * DAY)] {
        let mut world = World::new(test_seed(), lifetime, 3);

        // The outage begins at the worst moment: just before the renewals.
        world.run(if lifetime < 10 * DAY { lifetime * 48 / 100 } else { lifetime * 65 / 100 });
        assert_eq!(world.issued.values().map(Vec::len).sum::<usize>(), world.names.len());

        world.is_authority_up = false;
        world.is_store_up = false;
        for at in 0..3 {
            world.run(outage / 4);
            world.restart(at);
        }
        world.run(outage / 4);

        for one in &world.balancers {
            let ends: Vec<SystemTime> = one.inbox.chains.get().dates().map(|(_, _, until, _)| until).collect();
            assert!(ends.len() == world.names.len() && ends.iter().all(|end| *end > world.now.date), "{ends:?}");
        }

        world.is_authority_up = true;
        world.is_store_up = true;
        world.run(GRACE);
        assert_eq!(world.issued.values().map(Vec::len).sum::<usize>(), 2 * world.names.len(), "all are renewed");
    }
}
