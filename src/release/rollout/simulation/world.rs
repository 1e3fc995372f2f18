//! The drivers of the simulation, with their disks, their network and their clock. Times are in milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use scrimp_model::key::ClusterKey;
use scrimp_model::name::{NodeName, SiteName};

use super::checks::History;
use crate::digest::Digest;
use crate::rollout::*;
use crate::selector::Identity;

pub(crate) const BALANCERS: usize = 3;
pub(crate) const MACHINES: usize = 5;

/// The names of the machines. The one that begins with `spot` has joined with the invitation `fleet`.
const NAMES: [&str; MACHINES] = ["db", "spot-1", "web-1", "web-2", "web-3"];

/// Time between two rounds of timers, connections, gossip and replication.
const TICK: u64 = 3_000;

/// A balancer's disk, or the seed store.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    pub record: Option<Sealed>,
    pub parcels: BTreeSet<Digest>,
    /// The machines whose keys do not permit the site.
    pub forbidden: Vec<Machine>,
    pub conflict: Option<Conflict>,
    /// The parcels of removed deployers.
    pub revoked: Vec<Digest>,
}

impl Facts for Disk {
    fn has(&self, parcel: Digest) -> bool {
        self.parcels.contains(&parcel)
    }

    fn is_revoked(&self, parcel: Digest, _: &str) -> bool {
        self.revoked.contains(&parcel)
    }

    fn permits(&self, machine: &Machine, code: Digest) -> bool {
        self.has(code) && !self.forbidden.contains(machine)
    }

    fn conflict(&self, change: &Change<'_>) -> Option<Conflict> {
        self.conflict.clone().filter(|conflict| match conflict {
            Conflict::Route { .. } => true,
            Conflict::Database { machine, .. } => change.dropped.contains(&machine),
        })
    }

    fn changed_variables(&self, old: Option<Digest>, new: Option<Digest>) -> Vec<String> {
        if old == new { Vec::new() } else { vec!["SECRET".to_owned()] }
    }
}

pub(crate) struct Node {
    pub name: NodeName,
    pub core: Option<Balancer>,
    pub disk: Disk,
    pub roster: [Presence; MACHINES],
    backup: Disk,
    side: bool,
}

pub(crate) struct Host {
    pub machine: Machine,
    pub core: Option<Applier>,
    pub state: Option<SiteState>,
    pub local: Local,
    pub job: Option<Job>,
    /// What the roster says while the machine is reachable.
    pub presence: Presence,
    /// Whether the disk is too full to stage a new release.
    pub is_full: bool,
    /// Whether the applier is stuck, and takes no session.
    pub is_mute: bool,
    /// Whether the site can neither be removed nor be taken out of rotation.
    pub is_read_only: bool,
    unpacked: BTreeSet<Id>,
    saved_by_hand: Option<Installed>,
    boots: u64,
    side: bool,
}

#[derive(Clone, Copy, Default)]
struct Link {
    /// The number of the session. Messages of an earlier one are lost.
    session: u64,
    is_open: bool,
    /// When the last message arrives. The next one cannot overtake it.
    busy_until: u64,
}

enum Event {
    Tick,
    Report(usize, usize, u64, Report),
    Orders(usize, usize, u64, Orders),
    JobEnd(usize, u64),
    ShareEnd(usize, Id, Vec<Digest>),
}

pub(crate) struct World {
    pub rng: fastrand::Rng,
    pub site: SiteName,
    pub nodes: Vec<Node>,
    pub hosts: Vec<Host>,
    pub history: History,
    pub counts: BTreeMap<&'static str, u64>,
    /// Whether power fails between actions, and messages and copies fail or are late.
    pub is_hostile: bool,
    pub is_verbose: bool,
    pub is_seamless: bool,
    pub has_store: bool,
    pub seed: u64,
    pub time: u64,
    pub last_message: u64,
    /// For each code, the machines on which staging fails, and those on which activating does, as bits.
    pub broken: BTreeMap<Digest, [u8; 2]>,
    store: Disk,
    links: [[Link; MACHINES]; BALANCERS],
    events: BTreeMap<(u64, u64), Event>,
    serial: u64,
    start: Instant,
    keys: Keys,
}

fn new_host(name: &str) -> Host {
    let name: NodeName = name.parse().unwrap();
    let identity = if name.as_str() == "spot-1" {
        Identity::Invited("fleet".parse().unwrap())
    } else {
        Identity::Named(name.clone())
    };
    Host {
        machine: Machine { name, identity },
        core: None,
        state: None,
        local: Local::default(),
        job: None,
        presence: Presence::Ready,
        is_full: false,
        is_mute: false,
        is_read_only: false,
        unpacked: BTreeSet::new(),
        saved_by_hand: None,
        boots: 0,
        side: false,
    }
}

fn new_node(index: usize) -> Node {
    let (name, roster) = (format!("lb-{index}").parse().unwrap(), [Presence::Down; MACHINES]);
    Node { name, core: None, disk: Disk::default(), roster, backup: Disk::default(), side: false }
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut world = Self {
            is_seamless: rng.bool(),
            rng,
            site: "shop".parse().unwrap(),
            nodes: (0..BALANCERS).map(new_node).collect(),
            hosts: NAMES.into_iter().map(new_host).collect(),
            history: History::default(),
            counts: BTreeMap::new(),
            is_hostile: false,
            is_verbose: false,
            has_store: false,
            seed,
            time: 0,
            last_message: 0,
            broken: BTreeMap::new(),
            store: Disk::default(),
            links: Default::default(),
            events: BTreeMap::new(),
            serial: 0,
            start: Instant::now(),
            keys: Keys::new(&ClusterKey([1; 32]), &[]),
        };
        (0..MACHINES).for_each(|machine| world.start_machine(machine));
        (0..BALANCERS).for_each(|balancer| world.start_balancer(balancer));
        world.schedule(0, Event::Tick);
        world
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.time)
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn schedule(&mut self, delay: u64, event: Event) {
        let key = (self.time + delay, self.next_serial());
        self.events.insert(key, event);
    }

    fn is_unlucky(&mut self, one_in: u32) -> bool {
        self.is_hostile && self.rng.u32(..one_in) == 0
    }

    pub(crate) fn count(&mut self, case: &'static str) {
        self.log(format_args!("{case}"));
        *self.counts.entry(case).or_default() += 1;
    }

    fn log(&self, text: std::fmt::Arguments<'_>) {
        if self.is_verbose {
            println!("{:>8} {text}", self.time);
        }
    }

    pub(crate) fn installed(&self, machine: usize) -> Installed {
        self.hosts[machine].local.sites.get(&self.site).copied().unwrap_or_default()
    }

    pub(crate) fn is_withdrawn(&self, machine: usize) -> bool {
        self.hosts[machine].local.withdrawn.contains(&self.site)
    }

    pub(crate) fn run(&mut self, duration: u64) {
        let end = self.time + duration;
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= end) {
            let ((time, _), event) = entry.remove_entry();
            self.time = time;
            self.handle(event);
        }
        self.time = end;
    }

    /// Runs until all commands have ended, and then for longer than the longest backoff.
    pub(crate) fn settle(&mut self) {
        let deadline = self.time + 1_800_000;
        while self.nodes.iter().filter_map(|node| node.core.as_ref()).any(Balancer::needs_ticks) {
            assert!(self.time < deadline, "seed {}: a command does not end", self.seed);
            self.run(10_000);
        }
        self.run(150_000);
        if self.hosts.iter().filter_map(|host| host.core.as_ref()).any(Applier::needs_ticks) {
            self.run(330_000);
        }
    }

    fn handle(&mut self, event: Event) {
        let now = self.now();
        match event {
            Event::Tick => self.tick(),
            Event::Report(balancer, machine, session, report) if self.links[balancer][machine].session == session => {
                let core = self.nodes[balancer].core.as_mut().unwrap();
                let before = core.records().get(&self.site).cloned();
                core.receive(&self.hosts[machine].machine, report);
                if core.records().get(&self.site) != before.as_ref() && self.history.restored.remove(&balancer) {
                    self.count("record recovered from a machine");
                }
                self.step_balancer(balancer);
            }
            Event::Orders(balancer, machine, session, orders) if self.links[balancer][machine].session == session => {
                self.hosts[machine].core.as_mut().unwrap().receive(&self.nodes[balancer].name, orders, now);
                self.step_machine(machine);
            }
            Event::JobEnd(machine, boots) if self.hosts[machine].boots == boots => {
                let job = self.hosts[machine].job.clone().unwrap();
                let result = self.end_job(machine);
                if matches!(result, JobResult::Failed(_)) {
                    self.note_failure(machine, &job);
                }
                self.hosts[machine].core.as_mut().unwrap().finished(&self.site, result, now);
                self.step_machine(machine);
            }
            Event::ShareEnd(balancer, id, parcels) if self.nodes[balancer].core.is_some() => {
                let result = if self.is_unlucky(40) { Err("the store is full".to_owned().into()) } else { Ok(()) };
                if result.is_ok() {
                    self.share(balancer, &parcels);
                }
                self.nodes[balancer].core.iter_mut().for_each(|core| core.shared(id, result.clone()));
                self.step_balancer(balancer);
            }
            _ => {}
        }
    }

    fn tick(&mut self) {
        self.schedule(TICK, Event::Tick);
        for balancer in 0..BALANCERS {
            let mut has_news = false;
            for machine in 0..MACHINES {
                has_news |= self.update_link(balancer, machine);
            }
            has_news |= self.recover(balancer);
            if has_news || self.nodes[balancer].core.as_ref().is_some_and(Balancer::needs_ticks) {
                self.step_balancer(balancer);
            }
            if !self.is_unlucky(2) {
                self.share(balancer, &[]);
            }
        }

        for machine in 0..MACHINES {
            if self.hosts[machine].core.as_ref().is_some_and(Applier::needs_ticks) {
                self.step_machine(machine);
            }
        }
    }

    /// Lets the roster and the session follow the network, often late. Returns whether the roster has changed.
    fn update_link(&mut self, balancer: usize, machine: usize) -> bool {
        let (node, host) = (&self.nodes[balancer], &self.hosts[machine]);
        let is_reachable = host.core.is_some() && host.side == node.side;
        let presence = if is_reachable { host.presence } else { Presence::Down };
        let should_open = is_reachable && presence == Presence::Ready && !host.is_mute;
        if node.core.is_none() {
            return false;
        }

        if should_open && !self.links[balancer][machine].is_open && !self.is_unlucky(3) {
            self.links[balancer][machine].is_open = true;
            assert!(self.nodes[balancer].core.as_mut().unwrap().opened(self.hosts[machine].machine.clone()));
            assert!(self.hosts[machine].core.as_mut().unwrap().opened(self.nodes[balancer].name.clone()));
            self.step_machine(machine);
        }

        let is_news = self.nodes[balancer].roster[machine] != presence && !self.is_unlucky(2);
        if is_news {
            let node = &mut self.nodes[balancer];
            node.roster[machine] = presence;
            let open = self.history.open.iter().filter(|(_, at)| **at == balancer);
            self.history.absent.extend(open.map(|(id, _)| (*id, machine)));
            let roster = self.hosts.iter().map(|host| host.machine.clone()).zip(node.roster).collect();
            node.core.as_mut().unwrap().set_roster(roster);
        }
        is_news
    }

    fn peers(&self, balancer: usize) -> Vec<usize> {
        let is_near = |node: &Node| node.core.is_some() && node.side == self.nodes[balancer].side;
        (0..BALANCERS).filter(|peer| *peer != balancer && is_near(&self.nodes[*peer])).collect()
    }

    /// Passes a balancer's record and these parcels to its peers and the store.
    fn share(&mut self, balancer: usize, parcels: &[Digest]) {
        if self.nodes[balancer].core.is_none() {
            return;
        }
        let record = self.nodes[balancer].disk.record.clone();
        for peer in self.peers(balancer) {
            self.nodes[peer].disk.parcels.extend(parcels);
            self.offer(peer, record.as_ref());
        }

        if self.has_store {
            self.store.parcels.extend(parcels);
            if record.as_ref().map(Sealed::rank) > self.store.record.as_ref().map(Sealed::rank) {
                self.store.record = record;
            }
            self.offer(balancer, self.store.record.clone().as_ref());
        }
    }

    fn offer(&mut self, balancer: usize, record: Option<&Sealed>) {
        let node = &mut self.nodes[balancer];
        if let (Some(core), Some(record)) = (&mut node.core, record)
            && node.disk.record.as_ref() != Some(record)
        {
            core.merge(record).unwrap();
            self.step_balancer(balancer);
        }
    }

    /// Fetches the parcels that a balancer lacks. Returns whether it got one.
    fn recover(&mut self, balancer: usize) -> bool {
        let node = &self.nodes[balancer];
        let Some(core) = &node.core else { return false };
        let mut found = false;

        for (parcel, machines) in core.missing(&node.disk) {
            let has_copy =
                self.store.has(parcel) || self.peers(balancer).iter().any(|i| self.nodes[*i].disk.has(parcel));
            if has_copy || !machines.is_empty() {
                self.count(if has_copy { "parcel recovered from a copy" } else { "parcel recovered from a machine" });
                found |= self.nodes[balancer].disk.parcels.insert(parcel);
            }
        }
        found
    }

    /// Returns the delay of the next message on a link, and its session.
    fn transmit(&mut self, balancer: usize, machine: usize) -> (u64, u64) {
        let delay = if self.is_unlucky(150) { self.rng.u64(..70_000) } else { self.rng.u64(1..300) };
        let link = &mut self.links[balancer][machine];
        link.busy_until = link.busy_until.max(self.time + delay);
        self.last_message = self.time;
        (link.busy_until - self.time, link.session)
    }

    fn step_balancer(&mut self, balancer: usize) {
        let now = self.now();
        let node = &mut self.nodes[balancer];
        let Some(core) = &mut node.core else { return };

        let mut odds = 1_500;
        for action in core.step(now, &node.disk) {
            if self.is_unlucky(odds) {
                return self.cut_balancer(balancer);
            }
            if !matches!(action, BalancerAction::Send(..)) {
                self.log(format_args!("lb-{balancer} {action:?}"));
            }
            match action {
                BalancerAction::Persist(sealed) => {
                    // The moment after a commit is the most delicate one.
                    odds = if self.check_record(&sealed) { 20 } else { odds };
                    self.nodes[balancer].disk.record = Some(sealed);
                }
                BalancerAction::Share(id, parcels) => {
                    let delay = self.rng.u64(..2_000);
                    self.schedule(delay, Event::ShareEnd(balancer, id, parcels));
                }
                BalancerAction::Send(machine, orders) => {
                    let machine = self.hosts.iter().position(|host| host.machine == machine).unwrap();
                    let (delay, session) = self.transmit(balancer, machine);
                    self.schedule(delay, Event::Orders(balancer, machine, session, orders));
                }
                BalancerAction::Progress(id, progress) => self.note_progress(balancer, id, &progress),
                BalancerAction::Finish(id, outcome) => self.check_outcome(balancer, id, outcome),
            }
        }
    }

    fn step_machine(&mut self, machine: usize) {
        let now = self.now();
        let host = &mut self.hosts[machine];
        let Some(core) = &mut host.core else { return };

        for action in core.step(now, &host.local) {
            if self.is_unlucky(1_500) {
                return self.cut_machine(machine);
            }
            match action {
                ApplierAction::Persist(_, state) => {
                    self.check_state(machine, &state);
                    self.hosts[machine].state = Some(state);
                }
                ApplierAction::Start(_, job) => self.start_job(machine, job),
                ApplierAction::Prune { releases, parcels, by_hand, .. } => {
                    let host = &mut self.hosts[machine];
                    host.unpacked.retain(|id| releases.contains(id));
                    host.local.parcels.retain(|parcel| parcels.contains(parcel));
                    host.saved_by_hand.take_if(|_| !by_hand);
                }
                ApplierAction::Forget(_) => unreachable!("one site leaves room"),
                ApplierAction::Send(balancer, report) => {
                    self.note_report(machine);
                    let balancer = self.nodes.iter().position(|node| node.name == balancer).unwrap();
                    let (delay, session) = self.transmit(balancer, machine);
                    self.schedule(delay, Event::Report(balancer, machine, session, report));
                }
            }
        }
    }

    fn start_job(&mut self, machine: usize, job: Job) {
        self.log(format_args!("{} starts {job:?}", NAMES[machine]));
        self.check_job(machine, &job);
        let watch = if let Job::Activate { watch: Some(watch), .. } = &job { watch.as_secs() * 1_000 } else { 0 };
        let start = if let Job::Activate { release, .. } = &job { release.code.deadline } else { None };
        let delay = watch + start.map_or(0, |start| start.as_secs() * 1_000) + self.rng.u64(100..4_000);

        assert!(self.hosts[machine].job.replace(job).is_none(), "seed {}: two jobs at once", self.seed);
        self.schedule(delay, Event::JobEnd(machine, self.hosts[machine].boots));
    }

    fn fetch(&mut self, machine: usize, parcel: Digest) -> bool {
        let host = &mut self.hosts[machine];
        let is_offered = self.nodes.iter().zip(&self.links).any(|(node, links)| {
            let may_fetch = |core: &Balancer| core.may_fetch(&host.machine, parcel, &node.disk);
            links[machine].is_open && node.disk.has(parcel) && node.core.as_ref().is_some_and(may_fetch)
        });
        host.local.parcels.extend(is_offered.then_some(parcel));
        host.local.parcels.contains(&parcel)
    }

    pub(crate) fn breaks(&self, release: &Release, machine: usize) -> [bool; 2] {
        self.broken[&release.code.digest].map(|machines| machines & 1 << machine != 0)
    }

    fn end_job(&mut self, machine: usize) -> JobResult {
        let failed = JobResult::Failed(Fault::Job { message: "it is broken".to_owned().into(), fix: None });
        let before = self.installed(machine);

        let installed = match self.hosts[machine].job.take().unwrap() {
            Job::Stage { release, .. } => {
                let is_known = self.hosts[machine].unpacked.contains(&release.id);
                let is_blocked = self.hosts[machine].is_full || self.breaks(&release, machine)[0];
                if !is_known && (is_blocked || !release.parcels().all(|parcel| self.fetch(machine, parcel))) {
                    return failed;
                }
                self.hosts[machine].unpacked.insert(release.id);
                return JobResult::Staged { is_seamless: self.is_seamless };
            }
            Job::Activate { release, .. } if self.breaks(&release, machine)[1] => return failed,
            Job::Activate { release, .. } => {
                assert!(self.hosts[machine].unpacked.contains(&release.id), "seed {}: not staged", self.seed);
                if matches!(before, Installed::ByHand { .. }) {
                    self.hosts[machine].saved_by_hand = Some(before);
                }
                Installed::Release { id: release.id }
            }
            Job::Remove(_) | Job::Withdraw if self.hosts[machine].is_read_only => return failed,
            Job::Remove(Removal::Deleted(parcel)) if !self.fetch(machine, parcel) => return failed,
            Job::Remove(_) => Installed::Nothing,
            Job::Withdraw => {
                self.hosts[machine].local.withdrawn.insert(self.site.clone());
                return JobResult::Done;
            }
            Job::Restore => self.hosts[machine].saved_by_hand.expect("the site by hand is saved"),
        };
        self.log(format_args!("{} has {installed:?}", NAMES[machine]));
        self.hosts[machine].local.sites.insert(self.site.clone(), installed);
        self.hosts[machine].local.withdrawn.clear();
        JobResult::Done
    }
}

/// What users and faults do.
impl World {
    pub(crate) fn parcel(&mut self) -> Digest {
        Digest::of(&self.next_serial().to_be_bytes())
    }

    pub(crate) fn code(&mut self, machines: &str, broken: [u8; 2]) -> Code {
        let digest = self.parcel();
        self.broken.insert(digest, broken);
        Code {
            digest,
            machines: machines.parse().unwrap(),
            migrates: true,
            commit: "7b420def".to_owned(),
            signed_machines: None,
            identity: Some(digest),
            deadline: None,
        }
    }

    /// Returns a deploy of the code that is current at a balancer, in a new parcel.
    pub(crate) fn redeploy(&mut self, balancer: usize) -> Command {
        let current = self.nodes[balancer].disk.record.as_ref().and_then(|sealed| sealed.record().current().cloned());
        let code = current.map(|release| {
            let digest = self.parcel();
            self.broken.insert(digest, self.broken[&release.code.digest]);
            Code { digest, ..release.code }
        });
        self.deploy(code, Variables::Keep)
    }

    pub(crate) fn deploy(&mut self, code: Option<Code>, variables: Variables) -> Command {
        let watch = self.is_unlucky(8).then_some(Duration::from_secs(60));
        let signers = code.iter().map(|code| (code.digest, "SHA256:key".to_owned())).collect();
        Command::Deploy(Deploy { code, variables, watch, time: self.time, deployer: "ada".to_owned(), signers })
    }

    pub(crate) fn submit(&mut self, balancer: usize, command: Command) -> Id {
        let (id, now) = (Id(self.rng.u64(..)), self.now());
        self.log(format_args!("lb-{balancer} gets {id:?} {command:?}"));
        let node = &mut self.nodes[balancer];
        node.disk.parcels.extend(command.parcels().into_iter().flatten());

        if node.core.as_mut().is_some_and(|core| core.submit(id, self.site.clone(), command.clone(), now).is_ok()) {
            self.history.open.insert(id, balancer);
            self.history.commands.insert(id, command);
            self.step_balancer(balancer);
        }
        id
    }

    pub(crate) fn disconnect(&mut self, balancer: usize, machine: usize) {
        let link = &mut self.links[balancer][machine];
        *link = Link { session: link.session + 1, is_open: false, busy_until: 0 };
        let (node, host) = (&mut self.nodes[balancer], &mut self.hosts[machine]);
        node.core.iter_mut().for_each(|core| core.closed(&host.machine));
        host.core.iter_mut().for_each(|core| core.closed(&node.name));
    }

    /// Delays all further messages on a link for longer than a lease.
    pub(crate) fn stall(&mut self, balancer: usize, machine: usize) {
        let link = &mut self.links[balancer][machine];
        link.busy_until = link.busy_until.max(self.time + 55_000);
    }

    pub(crate) fn partition(&mut self) {
        self.count("partition");
        self.nodes.iter_mut().for_each(|node| node.side = self.rng.bool());
        self.hosts.iter_mut().for_each(|host| host.side = self.rng.bool());
        for (balancer, machine) in (0..BALANCERS).flat_map(|balancer| (0..MACHINES).map(move |m| (balancer, m))) {
            if self.nodes[balancer].side != self.hosts[machine].side {
                self.disconnect(balancer, machine);
            }
        }
    }

    pub(crate) fn heal(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.side = false);
        self.hosts.iter_mut().for_each(|host| host.side = false);
    }

    pub(crate) fn cut_machine(&mut self, machine: usize) {
        self.log(format_args!("{} loses power", NAMES[machine]));
        if matches!(self.hosts[machine].job, Some(Job::Activate { .. })) {
            self.count("power cut during an activation");
        }
        // A job is atomic: it has happened, or not.
        if self.hosts[machine].job.is_some() && self.rng.bool() {
            self.end_job(machine);
        }

        let host = &mut self.hosts[machine];
        (host.core, host.job, host.boots) = (None, None, host.boots + 1);
        (0..BALANCERS).for_each(|balancer| self.disconnect(balancer, machine));
    }

    pub(crate) fn start_machine(&mut self, machine: usize) {
        let host = &mut self.hosts[machine];
        if host.core.is_none() {
            let stored = host.state.as_ref().map(|state| (self.site.clone(), state.clone()));
            host.core = Some(Applier::new(host.machine.identity.clone(), stored));
            self.step_machine(machine);
        }
    }

    /// Lets an empty machine join under the name of this one.
    pub(crate) fn replace_machine(&mut self, machine: usize) {
        self.cut_machine(machine);
        self.count("machine replaced");
        self.hosts[machine] = Host { boots: self.hosts[machine].boots, ..new_host(NAMES[machine]) };
        self.history.forget(machine);
        self.start_machine(machine);
    }

    pub(crate) fn deploy_by_hand(&mut self, machine: usize, installed: Installed) {
        self.hosts[machine].local.sites.insert(self.site.clone(), installed);
        self.history.machines[machine].by_hand = Some(installed);
    }

    pub(crate) fn delete_by_hand(&mut self, machine: usize) {
        let host = &self.hosts[machine];
        if host.core.is_some() && host.job.is_none() && self.installed(machine).release().is_some() {
            self.note_stop(machine);
            self.hosts[machine].local.sites.clear();
            self.hosts[machine].local.withdrawn.clear();
            self.step_machine(machine);
        }
    }

    pub(crate) fn cut_balancer(&mut self, balancer: usize) {
        self.log(format_args!("lb-{balancer} loses power"));
        self.nodes[balancer].core = None;
        (0..MACHINES).for_each(|machine| self.disconnect(balancer, machine));
        self.note_cut_off(balancer);
    }

    pub(crate) fn start_balancer(&mut self, balancer: usize) {
        let node = &mut self.nodes[balancer];
        if node.core.is_none() {
            node.core = Some(Balancer::new(self.keys.clone(), node.disk.record.clone()));
            node.roster = [Presence::Down; MACHINES];
        }
    }

    pub(crate) fn back_up(&mut self, balancer: usize) {
        self.nodes[balancer].backup = self.nodes[balancer].disk.clone();
    }

    pub(crate) fn restore(&mut self, balancer: usize) {
        self.cut_balancer(balancer);
        self.count("balancer restored");
        self.nodes[balancer].disk = self.nodes[balancer].backup.clone();
        self.history.restored.insert(balancer);
        self.start_balancer(balancer);
    }
}
