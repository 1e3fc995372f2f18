//! A balancer's part: keeps the records, passes them to the machines, and runs commands. This module does no I/O.

mod leases;
mod plan;
mod run;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use scrimp_model::name::SiteName;

use self::run::Rollout;
use self::view::View;
use super::command::{Command, Conflict, Machine, MachineStatus, Outcome, Progress, Refusal};
use super::message::{Orders, PARCELS_MAX, Report, SITES_MAX, SiteOrder, Text};
use super::record::{Id, Release};
use super::sealed::{InvalidRecord, Keys, Sealed};
use crate::digest::Digest;

/// Maximum number of sites, including deleted ones.
const RECORDS_MAX: usize = 1024;

/// Maximum number of commands that run or wait, for one site and for all.
const QUEUE_MAX: usize = 8;
const COMMANDS_MAX: usize = 64;

/// Maximum number of sessions.
const SESSIONS_MAX: usize = 4096;

/// Time for which a parcel stays without a record. It may belong to an upload, or to a rollout at another balancer.
const PRUNE_DELAY: Duration = Duration::from_secs(3600);

/// The machines of the cluster, including those of balancers.
pub type Roster = BTreeMap<Machine, Presence>;

/// Whether a machine can take a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// It is running, and should have a session.
    Ready,
    /// It is running a version without releases.
    TooOld,
    /// It is running without deployers.
    NoDeployers,
    /// It is a balancer's, and root has not let it run releases. No pattern includes it.
    NoBackend,
    /// It is down, or leaving.
    Down,
}

/// What only the driver knows. Each answer must be quick, because each step may ask again.
pub trait Facts {
    /// Whether the parcel is on this balancer's disk.
    fn has(&self, parcel: Digest) -> bool;

    /// Whether a parcel is no longer valid, because the deployer with the fingerprint `signer` has been removed.
    fn is_revoked(&self, parcel: Digest, signer: &str) -> bool;

    /// Whether the machine's key permits all domains and internal applications of this code. False without the parcel.
    fn permits(&self, machine: &Machine, code: Digest) -> bool;

    /// Returns how a change would harm another site.
    fn conflict(&self, change: &Change<'_>) -> Option<Conflict>;

    /// Returns the names in which two parcels of variables differ.
    fn changed_variables(&self, old: Option<Digest>, new: Option<Digest>) -> Vec<String>;
}

/// A change that is about to begin.
#[derive(Debug)]
pub struct Change<'a> {
    /// The site.
    pub site: &'a SiteName,
    /// Its next release, or `None` for a deletion.
    pub release: Option<&'a Release>,
    /// The machines that would lose the site, including those that are down.
    pub dropped: Vec<&'a Machine>,
    /// The code of the other sites: the current one, and that of this balancer's rollouts.
    pub others: &'a [(SiteName, Digest)],
}

/// What the driver of a balancer must do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BalancerAction {
    /// Replace the site's record on disk, and then offer it to the peers and the stores.
    Persist(Sealed),
    /// Bring these parcels and all persisted records to the running balancers and the seed stores. Then call
    /// [`Balancer::shared`]. Skip a balancer that is too old, or goes down.
    Share(Id, Vec<Digest>),
    /// Send a message on this machine's session.
    Send(Machine, Orders),
    /// Show the progress of a command.
    Progress(Id, Progress),
    /// End a command.
    Finish(Id, Outcome),
}

/// The state of a site, for users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteStatus {
    /// The machines that should run the site, or still do.
    pub machines: Vec<MachineStatus>,
    /// The progress of this balancer's rollout.
    pub progress: Option<Progress>,
    /// Whether a machine takes part in a rollout, at whichever balancer.
    pub is_changing: bool,
}

#[derive(Debug, Default)]
struct Session {
    report: Option<Report>,
    /// The sites for which the machine has shown a valid record.
    proved: BTreeSet<SiteName>,
    sent: Option<Orders>,
}

/// The state machine of a balancer. The [module](super) tells how to drive it.
#[derive(Debug)]
pub struct Balancer {
    keys: Keys,
    roster: Roster,
    records: BTreeMap<SiteName, Sealed>,
    unsaved: BTreeSet<SiteName>,
    sessions: BTreeMap<Machine, Session>,
    /// The commands of each site. Only the first one runs.
    queues: BTreeMap<SiteName, VecDeque<Rollout>>,
}

impl Balancer {
    /// Starts with the records from the balancer's own disk. They are trusted even if their key is gone.
    #[must_use]
    pub fn new(keys: Keys, stored: impl IntoIterator<Item = Sealed>) -> Self {
        let mut balancer = Self {
            keys: keys.clone(),
            roster: Roster::new(),
            records: stored.into_iter().map(|sealed| (sealed.record().site.clone(), sealed)).collect(),
            unsaved: BTreeSet::new(),
            sessions: BTreeMap::new(),
            queues: BTreeMap::new(),
        };
        balancer.set_keys(keys);
        balancer
    }

    /// Changes the cluster keys, and proves all records with them.
    pub fn set_keys(&mut self, keys: Keys) {
        self.keys = keys;
        for (site, sealed) in &mut self.records {
            let renewed = self.keys.renew(sealed);
            if renewed != *sealed {
                *sealed = renewed;
                self.unsaved.insert(site.clone());
            }
        }

        // A new key may prove what machines have reported.
        let sessions = self.sessions.iter_mut();
        let reports: Vec<_> =
            sessions.filter_map(|(key, session)| Some((key.clone(), session.report.take()?))).collect();
        for (machine, report) in reports {
            self.receive(&machine, report);
        }
    }

    /// Replaces the list of machines.
    pub fn set_roster(&mut self, roster: Roster) {
        self.roster = roster;
    }

    /// Takes a record from a peer or a store, if it is higher than the known one.
    ///
    /// # Errors
    /// If no key proves it, or there are too many sites.
    pub fn merge(&mut self, sealed: &Sealed) -> Result<(), InvalidRecord> {
        let site = &sealed.record().site;
        if !self.keys.accept(sealed) {
            return Err(InvalidRecord::Unproved);
        }
        let known = self.records.get(site).map(Sealed::rank);
        if known.is_none() && self.records.len() >= RECORDS_MAX {
            return Err(InvalidRecord::TooManySites);
        }

        // Renewing can lower the generation, so the rank counts only afterwards.
        let renewed = (known < Some(sealed.rank())).then(|| self.keys.renew(sealed));
        if let Some(renewed) = renewed.filter(|renewed| known < Some(renewed.rank())) {
            self.records.insert(site.clone(), renewed);
            self.unsaved.insert(site.clone());
        }
        Ok(())
    }

    /// Begins a session. Returns false if there are too many: the driver then closes it.
    #[must_use]
    pub fn opened(&mut self, machine: Machine) -> bool {
        let has_room = self.sessions.len() < SESSIONS_MAX || self.sessions.contains_key(&machine);
        if has_room {
            self.sessions.insert(machine, Session::default());
        }
        has_room
    }

    /// Ends a session.
    pub fn closed(&mut self, machine: &Machine) {
        self.sessions.remove(machine);
    }

    /// Takes a machine's message, and recovers the records in it.
    pub fn receive(&mut self, machine: &Machine, mut report: Report) {
        let Some(mut session) = self.sessions.remove(machine) else { return };
        report.sites = report.sites.into_iter().take(SITES_MAX).collect();
        report.parcels = report.parcels.into_iter().take(PARCELS_MAX).collect();

        for (site, new) in &report.sites {
            let old = session.report.as_ref().and_then(|old| old.sites.get(site)?.record.as_ref());
            if let Some(sealed) = new.record.as_ref().filter(|sealed| Some(*sealed) != old)
                && sealed.record().site == *site
                && self.merge(sealed).is_ok()
            {
                session.proved.insert(site.clone());
            }
        }
        session.report = Some(report);
        self.sessions.insert(machine.clone(), session);
    }

    /// Queues a command. `id` must be random. The command then runs to its end, whether or not its user waits.
    ///
    /// # Errors
    /// If there are too many commands or sites.
    pub fn submit(&mut self, id: Id, site: SiteName, command: Command, now: Instant) -> Result<(), Refusal> {
        let queued = self.queues.get(&site).map_or(0, VecDeque::len);
        if queued >= QUEUE_MAX || self.rollouts().count() >= COMMANDS_MAX {
            return Err(Refusal::Busy);
        }
        if !self.records.contains_key(&site) && self.records.len() + self.queues.len() >= RECORDS_MAX {
            return Err(Refusal::TooManySites);
        }

        self.queues.entry(site).or_default().push_back(Rollout::new(id, command, now));
        Ok(())
    }

    /// Takes the result of [`BalancerAction::Share`]. An error names the balancer or the store, and the fix.
    pub fn shared(&mut self, id: Id, result: Result<(), Text>) {
        if let Some(rollout) = self.queues.values_mut().flatten().find(|rollout| rollout.id == id) {
            rollout.shared = Some(result);
        }
    }

    /// Whether `step` must be called each second.
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        !self.queues.is_empty()
    }

    /// Decides what follows from all inputs so far.
    #[must_use]
    pub fn step(&mut self, now: Instant, facts: &dyn Facts) -> Vec<BalancerAction> {
        let mut events = Vec::new();
        for site in self.queues.keys().cloned().collect::<Vec<_>>() {
            self.run_queue(&site, now, facts, &mut events);
        }

        let unsaved = std::mem::take(&mut self.unsaved);
        let records = unsaved.iter().filter_map(|site| self.records.get(site).cloned());
        let mut actions: Vec<_> = records.map(BalancerAction::Persist).chain(events).collect();

        let changed: Vec<_> = self.sessions.keys().filter_map(|machine| self.new_orders(machine, now, facts)).collect();
        for (machine, orders) in changed {
            self.sessions.entry(machine.clone()).and_modify(|session| session.sent = Some(orders.clone()));
            actions.push(BalancerAction::Send(machine, orders));
        }
        actions
    }

    fn run_queue(&mut self, site: &SiteName, now: Instant, facts: &dyn Facts, actions: &mut Vec<BalancerAction>) {
        let Some(mut queue) = self.queues.remove(site) else { return };
        while let Some(rollout) = queue.front_mut() {
            if let Some(record) = rollout.advance(&self.view(site, facts), now, actions) {
                self.records.insert(site.clone(), self.keys.seal(record));
                self.unsaved.insert(site.clone());
            } else if let Some(outcome) = rollout.outcome.take() {
                actions.push(BalancerAction::Finish(rollout.id, outcome));
                queue.pop_front();
            } else {
                break;
            }
        }

        actions.extend(queue.iter_mut().filter_map(Rollout::new_progress));
        if !queue.is_empty() {
            self.queues.insert(site.clone(), queue);
        }
    }

    /// Returns the orders for a machine that has reported, if they differ from the last ones.
    fn new_orders(&self, machine: &Machine, now: Instant, facts: &dyn Facts) -> Option<(Machine, Orders)> {
        let session = self.sessions.get(machine).filter(|session| session.report.is_some())?;
        let first_deploys = self.queues.keys().filter(|site| !self.records.contains_key(*site));

        let mut orders = Orders::default();
        for site in self.records.keys().chain(first_deploys) {
            let claim = self.running(site).and_then(|rollout| rollout.claim(machine, now));
            let order = SiteOrder { claim, ..self.view(site, facts).order(machine) };
            if order != SiteOrder::default() {
                orders.sites.insert(site.clone(), order);
            }
        }
        (session.sent.as_ref() != Some(&orders)).then(|| (machine.clone(), orders))
    }

    fn view<'a>(&'a self, site: &'a SiteName, facts: &'a dyn Facts) -> View<'a> {
        View { balancer: self, site, facts }
    }

    fn running(&self, site: &SiteName) -> Option<&Rollout> {
        self.queues.get(site)?.front()
    }

    fn rollouts(&self) -> impl Iterator<Item = &Rollout> {
        self.queues.values().flatten()
    }

    /// Returns the record of each site. After `step` and its actions, they are all persisted.
    #[must_use]
    pub fn records(&self) -> &BTreeMap<SiteName, Sealed> {
        &self.records
    }

    /// Returns the state of a site on its machines.
    #[must_use]
    pub fn status(&self, site: &SiteName, facts: &dyn Facts) -> SiteStatus {
        let view = self.view(site, facts);
        SiteStatus {
            machines: self.roster.keys().filter_map(|machine| view.status(machine)).collect(),
            progress: self.running(site).map(Rollout::progress),
            is_changing: self.sessions.keys().filter_map(|key| view.report(key)).any(|report| report.lease.is_some()),
        }
    }

    /// Whether a machine may read a parcel: one of a current release or a running rollout that is meant for it.
    #[must_use]
    pub fn may_fetch(&self, machine: &Machine, parcel: Digest, facts: &dyn Facts) -> bool {
        let mut records = self.records.values().map(Sealed::record);
        let current = records.clone().filter_map(|record| record.current());
        let mut releases = current.chain(self.rollouts().filter_map(Rollout::release));

        releases.any(|release| release.parcels().any(|own| own == parcel) && view::is_for(release, machine, facts))
            || records.any(|record| record.deletion == Some(parcel) && self.view(&record.site, facts).knows(machine))
    }

    /// Returns the parcels that the records and the commands need.
    #[must_use]
    pub fn parcels(&self) -> BTreeSet<Digest> {
        let kept = self.records.values().flat_map(|sealed| sealed.record().parcels());
        kept.chain(self.rollouts().flat_map(Rollout::parcels)).collect()
    }

    /// Returns the parcels to recover from a peer or a store, each with the machines that also offer it.
    #[must_use]
    pub fn missing(&self, facts: &dyn Facts) -> BTreeMap<Digest, Vec<Machine>> {
        let kept = self.records.values().flat_map(|sealed| &sealed.record().kept);
        let is_revoked = |parcel| kept.clone().any(|release| view::is_revoked(release, parcel, facts));
        let missing = self.parcels().into_iter().filter(|parcel| !facts.has(*parcel) && !is_revoked(*parcel));
        missing.map(|parcel| (parcel, self.holders(parcel).cloned().collect())).collect()
    }

    fn holders(&self, parcel: Digest) -> impl Iterator<Item = &Machine> {
        let reports = self.sessions.iter().filter_map(|(machine, session)| Some((machine, session.report.as_ref()?)));
        reports.filter(move |(_, report)| report.parcels.contains(&parcel)).map(|(machine, _)| machine)
    }

    /// Whether a parcel that was stored `age` ago can be deleted. For a store, first merge all its records.
    #[must_use]
    pub fn may_prune(&self, parcel: Digest, age: Duration) -> bool {
        let mut reports = self.sessions.values().filter_map(|session| session.report.as_ref());
        let is_on_trial = reports
            .any(|report| report.parcels.contains(&parcel) && report.sites.values().any(|site| site.lease.is_some()));
        age >= PRUNE_DELAY && !is_on_trial && !self.parcels().contains(&parcel)
    }
}
