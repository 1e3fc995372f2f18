//! Simulation of whole clusters on a virtual clock, over a network that loses, delays, duplicates and blocks datagrams.
//! Nothing waits for real time: one virtual hour of 50 nodes takes seconds. The seed determines each run completely,
//! and failing tests print it.
//!
//! - `queue`: future events in the order of their time
//! - `network`: the links between hosts
//! - `site`: NAT routers, firewalls and IP families
//! - `store`: the seed store
//! - `node`: a host and its node
//! - `envelope`: its keys
//! - `baseline`: plain foca with its preset for local networks, for comparison
//! - [`scenario`]: the cases of the benchmark `gossip`

mod baseline;
mod envelope;
#[cfg(test)]
mod key_tests;
#[cfg(test)]
mod nat_tests;
mod network;
mod node;
mod queue;
pub mod scenario;
mod site;
mod store;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use scrimp_model::app::Offer;
use scrimp_model::backoff::Backoff;
use scrimp_model::member::{MemberState, NodeId, Role};
use scrimp_pools::pool::Pools;

use self::baseline::Plain;
use self::envelope::Envelope;
use self::network::Network;
use self::node::{Action, Counters, CpuTimer, Host, Inbox, NodeCore, Pace, PeerView, is_echo};
use self::queue::{Completion, Event, Queue};
use self::site::Sites;
use self::store::{Health, Store};
use super::core::{Core, Effect, Extension, Input, Settings};
use super::driver::DATAGRAMS_PER_ITERATION;
use super::identity::{Identity, RunSecret};
use super::keyring::{Keyring, Seal, samples};
use super::seal::{self, OpenError, Opened};
use super::stream::CONNECT_TIMEOUT;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// The implementation that a simulation runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// scrimp's own gossip implementation.
    Scrimp,
    /// foca alone, with its preset for local networks.
    PlainFoca,
}

/// The settings of a node that is started.
struct Start {
    host: u32,
    role: Role,
    seeds: Seeds,
    offer: Offer,
    /// How far the host's wall clock is set back.
    clock_back: Duration,
    /// An existing host whose address this one uses too, to simulate an address conflict.
    twin_of: Option<u32>,
}

impl Start {
    /// Returns the settings of a node with a correct clock and an address of its own.
    fn new(host: u32, role: Role, seeds: Seeds, offer: Offer) -> Self {
        Self { host, role, seeds, offer, clock_back: Duration::ZERO, twin_of: None }
    }
}

/// Where a node gets its seeds.
enum Seeds {
    /// From the node's configuration, which lists these hosts as seeds.
    Fixed(Vec<u32>),
    /// From the seed store.
    Store,
}

/// A change in the state that the host `observer` believes another host to be in. Recorded only for the host in
/// [`Simulation::watched`].
#[derive(Debug, Clone, Copy)]
struct ViewChange {
    at: Instant,
    observer: u32,
    seen: PeerView,
}

struct Simulation {
    mode: Mode,
    /// The extension of the gossip protocol that is disabled, to measure its effect.
    without: Option<Extension>,
    seed: u64,
    /// The cluster size from which plain foca derives its configuration.
    cluster_size: u32,
    start: Instant,
    now: Instant,
    wall: SystemTime,
    rng: StdRng,
    queue: Queue,
    network: Network,
    sites: Sites,
    store: Store,
    hosts: Vec<Option<Box<Host>>>,
    /// Maps a host to the second host that uses the same address.
    twins: HashMap<u32, u32>,
    /// The number of nodes started so far.
    runs: u32,
    /// For each host, the run number of the node that it started last, even if that node has stopped. Each start of a
    /// node gets a new run number.
    latest_runs: Vec<u32>,
    /// Incremented whenever a host's view of another one changes. Conditions on the views only need checking then.
    view_version: u64,
    /// The host whose `view_changes` are recorded.
    watched: Option<u32>,
    view_changes: Vec<ViewChange>,
    /// How often a healthy host marked a healthy one as down.
    false_downs: u64,
    /// How often a healthy balancer took a healthy backend out of rotation.
    false_removals: u64,
    /// For each observer, healthy or not: how often it marked a healthy host as down or took it out of rotation.
    false_verdicts_by: HashMap<u32, u64>,
    /// For each healthy host: how often a healthy observer marked it as down.
    false_downs_of: HashMap<u32, u64>,
    largest_datagram: usize,
    events: u64,
    /// Whether messages are encrypted.
    seals: bool,
    /// Whether new backends join with an invitation. Otherwise they have the cluster key.
    invites: bool,
    /// For each node that was started: its host, and the sequence number of that start in the simulation.
    ids: HashMap<NodeId, (u32, u32)>,
    /// Whether CPU time is measured.
    measures_work: bool,
    /// Whether balancers build pools from their rosters.
    keeps_pools: bool,
    /// A reused buffer for the actions that a node requests, which avoids an allocation for each event.
    actions: Vec<Action>,
    scratch: Vec<PeerView>,
}

/// Returns the gossip address of a host.
fn address_of(host: u32) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::from(0x0a00_0000 + host)), 7377)
}

/// Returns the host at a gossip address.
fn host_of(addr: SocketAddr) -> u32 {
    match addr.ip() {
        IpAddr::V4(ip) => u32::from(ip) & 0x00ff_ffff,
        IpAddr::V6(ip) => ip.to_bits() as u32,
    }
}

/// Returns the secret from which a node's id is derived. `run` is the sequence number of the node's start in the
/// simulation.
fn secret_of(run: u32) -> RunSecret {
    RunSecret(u128::from(run).to_be_bytes())
}

impl Simulation {
    fn new(seed: u64, mode: Mode, cluster_size: u32) -> Self {
        let now = Instant::now();
        Self {
            mode,
            without: None,
            seed,
            cluster_size,
            start: now,
            now,
            wall: SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000),
            rng: StdRng::seed_from_u64(seed),
            queue: Queue::default(),
            network: Network::default(),
            sites: Sites::default(),
            store: Store::default(),
            hosts: Vec::new(),
            twins: HashMap::new(),
            runs: 0,
            latest_runs: Vec::new(),
            view_version: 0,
            watched: None,
            view_changes: Vec::new(),
            false_downs: 0,
            false_removals: 0,
            false_verdicts_by: HashMap::new(),
            false_downs_of: HashMap::new(),
            largest_datagram: 0,
            events: 0,
            seals: false,
            invites: mode == Mode::Scrimp,
            ids: HashMap::new(),
            measures_work: false,
            keeps_pools: false,
            actions: Vec::new(),
            scratch: Vec::new(),
        }
    }

    // === starting, stopping and accessing the nodes of hosts ===

    /// Starts a new run of a node. It replaces any node that the host has.
    fn start(&mut self, start: Start) {
        self.runs += 1;
        let run = self.runs;
        let host = start.host;
        let is_balancer = start.role == Role::Balancer;

        let node = self.new_host(&start, run);
        self.install(host, node);
        if let Some(other) = start.twin_of {
            self.twins.insert(other, host);
        }

        match start.seeds {
            Seeds::Fixed(hosts) => {
                let seeds = hosts.iter().map(|host| address_of(*host)).collect();
                self.input(host, Input::Seeds(seeds));
            }
            Seeds::Store => {
                // A balancer writes its address to the seed store before it reads the store. If two start together, at
                // least one of them then sees the other.
                let event = if is_balancer { Event::Write { host, run } } else { Event::Read { host, run } };
                self.queue.push(self.now, event);
            }
        }

        if !is_balancer {
            self.input(host, Input::Offer(start.offer));
        }
        self.act(host);
    }

    /// Creates the keys, the identity and the gossip state machine of a starting node. `run` numbers the node starts in
    /// the simulation.
    fn new_host(&mut self, start: &Start, run: u32) -> Host {
        let machine = start.twin_of.unwrap_or(start.host);
        let name = format!("n{machine}");
        let has_pass = start.role == Role::Backend && self.mode == Mode::Scrimp;
        let is_invited = has_pass && self.invites;
        let credentials =
            if is_invited { samples::invited(&name, 1) } else { samples::holder(&name, &samples::keys(&[1])) };
        let keyring = Arc::new(Keyring::new("test".parse().expect("a valid name"), credentials));

        let wall = self.wall + (self.now - self.start) - start.clock_back;
        let epoch = wall.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
        let addr = self.sites.advertised(machine);
        let secret = secret_of(run);
        let identity = Identity { pass: has_pass.then_some(keyring.pass), ..Identity::new(addr, epoch, secret.node()) };

        let random_seed = self.rng.random();
        let settings = Settings {
            cluster: "test".parse().expect("a valid name"),
            identity,
            is_auto: true,
            secret,
            role: start.role,
        };
        let core = match self.mode {
            Mode::Scrimp => {
                let core = Core::new(settings, Arc::clone(&keyring), self.now, wall, random_seed);
                NodeCore::Scrimp(Box::new(core.without(self.without)))
            }
            Mode::PlainFoca => NodeCore::PlainFoca(Box::new(Plain::new(identity, self.cluster_size, random_seed))),
        };

        Host {
            run,
            core,
            role: start.role,
            addr,
            pace: Pace::Runs,
            inbox: Inbox::default(),
            delayed: Vec::new(),
            wake_at: None,
            has_turn_planned: false,
            envelope: Envelope::new(keyring, self.seals),
            identity,
            counters: Counters::default(),
            view: Vec::new(),
            active: 0,
            ghosts: 0,
            is_impaired: false,
            is_leaving: false,
            has_left: false,
            roster: None,
            indexes: Arc::default(),
            join: None,
            times_heard: 0,
            store_reads: matches!(start.seeds, Seeds::Store).then_some(0),
            pools: (start.role == Role::Balancer && self.keeps_pools).then(Pools::default),
            routes_lost: 0,
        }
    }

    /// Stores the newly started `node` as the current node of `host`.
    fn install(&mut self, host: u32, node: Host) {
        let index = host as usize;
        if self.hosts.len() <= index {
            self.hosts.resize_with(index + 1, || None);
            self.latest_runs.resize(index + 1, 0);
        }

        self.ids.insert(node.identity.node, (host, node.run));
        self.latest_runs[index] = node.run;
        self.hosts[index] = Some(Box::new(node));

        // Reset what the other hosts know about this host: after a restart it is a new node, which none of them has
        // seen yet.
        for other in self.hosts.iter_mut().flatten() {
            if let Some(seen) = other.view.get_mut(index) {
                other.active -= usize::from(seen.is_active());
                *seen = PeerView::default();
            }
        }
        self.view_version += 1;
    }

    /// Kills a node at once, like a power failure.
    fn crash(&mut self, host: u32) {
        self.hosts[host as usize] = None;
        self.view_version += 1;
    }

    /// Lets a node leave the cluster gracefully. Its host sets `has_left` once the goodbye is sent.
    fn leave(&mut self, host: u32) {
        if let Some(node) = self.host_mut(host) {
            node.is_leaving = true;
        }
        self.input(host, Input::Leave);
    }

    fn pause(&mut self, host: u32) {
        if let Some(node) = self.host_mut(host) {
            node.pace = Pace::Paused;
            node.is_impaired = true;
        }
    }

    /// Lets a paused host run again. It first reads its socket, then handles its timers.
    fn resume(&mut self, host: u32) {
        if let Some(node) = self.host_mut(host) {
            node.pace = Pace::Runs;
            node.is_impaired = false;
        }
        self.take_turn(host);
    }

    fn throttle(&mut self, host: u32) {
        let phase = MS * self.rng.random_range(0..200);
        if let Some(node) = self.host_mut(host) {
            node.pace = Pace::Throttled(phase);
            node.is_impaired = true;
        }
    }

    /// Tells each node that runs plain `foca` (the gossip library without scrimp's extensions) about all members. It
    /// would otherwise need minutes to find them in a large cluster.
    fn introduce_all(&mut self) {
        let members: Vec<Identity> = self.alive().map(|(_, node)| node.identity).collect();

        for host in 0..self.hosts.len() as u32 {
            let now = self.now;
            if let Some(NodeCore::PlainFoca(plain)) = self.host_mut(host).map(|node| &mut node.core) {
                plain.add_members(now, &members);
                self.act(host);
            }
        }
    }

    /// Gives a host these cluster keys. This needs a simulation with real encryption.
    fn change_keys(&mut self, host: u32, keys: &[u8]) {
        self.input(host, Input::Credentials(samples::holder(&format!("n{host}"), &samples::keys(keys))));
    }

    fn host(&self, host: u32) -> Option<&Host> {
        self.hosts.get(host as usize)?.as_deref()
    }

    fn host_mut(&mut self, host: u32) -> Option<&mut Host> {
        self.hosts.get_mut(host as usize)?.as_deref_mut()
    }

    /// Returns all hosts with a node, even if it is paused or throttled.
    fn alive(&self) -> impl Iterator<Item = (u32, &Host)> {
        (0..).zip(&self.hosts).filter_map(|(index, host)| Some((index, host.as_deref()?)))
    }

    fn reset_counters(&mut self) {
        for host in self.hosts.iter_mut().flatten() {
            host.counters = Counters::default();
        }

        self.false_downs = 0;
        self.false_removals = 0;
        self.false_verdicts_by.clear();
        self.false_downs_of.clear();
    }

    // === advancing the virtual clock ===

    /// Advances the clock to the next event, and handles it. Returns `false` if there is none before `until`.
    fn step(&mut self, until: Instant) -> bool {
        let Some((due, event)) = self.queue.pop(until) else {
            self.now = until;
            return false;
        };

        self.now = due;
        self.events += 1;

        match event {
            Event::Datagram { from, to, bytes } => self.deliver(from, to, bytes),
            Event::Wake { host } => self.wake(host, due),
            Event::Turn { host, run } => {
                if let Some(node) = self.host_mut(host).filter(|node| node.run == run) {
                    node.has_turn_planned = false;
                    self.take_turn(host);
                }
            }
            Event::Completion { host, run, completion } => self.complete(host, run, completion),
            Event::Read { host, run } => self.read_store(host, run),
            Event::Write { host, run } => self.write_store(host, run),
        }

        true
    }

    fn run(&mut self, time: Duration) {
        let until = self.now + time;
        while self.step(until) {}
    }

    /// Runs until a condition on the hosts' views holds. Returns the time that this took, or `None` if it takes longer
    /// than `limit`.
    fn wait(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> Option<Duration> {
        let began = self.now;
        let until = began + limit;
        let mut checked_version = None;

        loop {
            if checked_version != Some(self.view_version) {
                checked_version = Some(self.view_version);
                if condition(self) {
                    return Some(self.now - began);
                }
            }

            if !self.step(until) {
                return None;
            }
        }
    }

    // === delivering datagrams, timers and results to a host's node ===

    fn input(&mut self, host: u32, input: Input<'_>) {
        let now = self.now;
        if let Some(node) = self.host_mut(host) {
            let outcome = node.core.handle(now, input);
            node.counters.count_outcome(outcome);
            self.act(host);
        }
    }

    /// Returns whether a host may run now. If it is throttled and must wait, schedules its next turn.
    fn may_run(&mut self, host: u32) -> bool {
        let start = self.start;
        let now = self.now;
        let Some(node) = self.host_mut(host) else { return false };
        let turn = node.pace.next_turn(start, now);
        if turn == Some(now) {
            return true;
        }

        if let Some(turn) = turn
            && !node.has_turn_planned
        {
            node.has_turn_planned = true;
            let run = node.run;
            self.queue.push(turn, Event::Turn { host, run });
        }

        false
    }

    /// Delivers a datagram. If two hosts share the address, a random one of them receives it.
    fn deliver(&mut self, from: SocketAddr, to: u32, bytes: Vec<u8>) {
        let to = match self.twins.get(&to) {
            Some(twin) if self.rng.random_bool(0.5) => *twin,
            _ => to,
        };

        if self.may_run(to) {
            self.open(from, to, bytes);
        } else if let Some(node) = self.host_mut(to) {
            node.inbox.push(from, bytes);
        }
    }

    /// Lets a host decrypt and handle a datagram.
    fn open(&mut self, from: SocketAddr, host: u32, mut bytes: Vec<u8>) {
        let now = self.now;
        let measures_work = self.measures_work;
        let Some(node) = self.host_mut(host) else { return };

        let timer = CpuTimer::start(measures_work);
        node.counters.datagrams_in += 1;
        let outcome = match node.envelope.open(&mut bytes) {
            Ok(Opened { sender, message }) => node.core.handle(now, Input::Message { from, sender, bytes: message }),
            Err(error) => {
                node.counters.refused += 1;
                if error == OpenError::NoClusterKey {
                    node.core.handle(now, Input::Undecryptable(from))
                } else {
                    Ok(())
                }
            }
        };

        node.counters.count_outcome(outcome);
        node.counters.work += timer.elapsed();
        self.act(host);
    }

    fn wake(&mut self, host: u32, due: Instant) {
        let Some(node) = self.host_mut(host).filter(|node| node.wake_at == Some(due)) else { return };
        node.wake_at = None;
        if self.may_run(host) {
            self.wake_if_due(host);
        }
    }

    /// Wakes a node if its deadline has passed.
    fn wake_if_due(&mut self, host: u32) {
        let now = self.now;
        let measures_work = self.measures_work;
        let Some(node) = self.host_mut(host) else { return };

        if node.core.next_deadline().is_some_and(|deadline| deadline <= now) {
            node.counters.unread = node.counters.unread.max(node.inbox.len());
            let timer = CpuTimer::start(measures_work);
            // Ignore the result: `Input::Wake` never returns an error.
            let _ = node.core.handle(now, Input::Wake);
            node.counters.work += timer.elapsed();
        }

        self.act(host);
    }

    /// Lets a paused or throttled host catch up. Like the real driver, it alternates between reading up to 64 datagrams
    /// and handling timers.
    fn take_turn(&mut self, host: u32) {
        let delayed = self.host_mut(host).map_or_default(|node| std::mem::take(&mut node.delayed));
        let run = self.host(host).map_or(0, |node| node.run);
        for completion in delayed {
            self.complete(host, run, completion);
        }

        loop {
            let mut read = 0;
            while read < DATAGRAMS_PER_ITERATION
                && let Some((from, bytes)) = self.host_mut(host).and_then(|node| node.inbox.pop())
            {
                self.open(from, host, bytes);
                read += 1;
            }

            self.wake_if_due(host);
            if read < DATAGRAMS_PER_ITERATION {
                return;
            }
        }
    }

    /// Delivers the result of an asynchronous operation to the node that started it, which `run` identifies. The result
    /// is dropped if that node has stopped, and deferred if the host is paused or throttled.
    fn complete(&mut self, host: u32, run: u32, completion: Completion) {
        if self.host(host).is_none_or(|node| node.run != run) {
            return;
        }

        if !self.may_run(host) {
            if let Some(node) = self.host_mut(host) {
                node.delayed.push(completion);
            }
            return;
        }

        match completion {
            Completion::Apps(apps) => self.input(host, Input::Apps(&apps)),
            Completion::Contacted { addr, outcome } => {
                self.input(host, Input::SeedDiagnosed { addr, outcome, version: None });
            }
            Completion::Found(found) => self.input(host, Input::Seeds(found)),
        }
    }

    // === performing the actions that a host's node requests ===

    /// Performs all pending actions of a host's node, and schedules its next wake-up.
    fn act(&mut self, host: u32) {
        let mut actions = std::mem::take(&mut self.actions);
        let measures_work = self.measures_work;
        let Some(node) = self.host_mut(host) else {
            self.actions = actions;
            return;
        };

        let run = node.run;
        let timer = CpuTimer::start(measures_work);
        while let Some(action) = node.core.next_action() {
            actions.push(action);
        }
        node.counters.work += timer.elapsed();

        let identity = node.core.identity();
        if identity != node.identity {
            // Count only the identity changes that were forced on the node. If its address has changed too, the node
            // chose the new identity itself.
            node.counters.identity_changes += u64::from(identity.addr == node.identity.addr);
            node.identity = identity;
        }

        for action in actions.drain(..) {
            self.perform(host, run, action);
        }
        self.actions = actions;
        self.plan_wake(host);
    }

    fn perform(&mut self, host: u32, run: u32, action: Action) {
        let Some(node) = self.hosts[host as usize].as_deref_mut() else { return };
        match action {
            Action::Core(Effect::Send { to, seal, message }) => self.send(host, to, seal, message),
            Action::Core(Effect::Keys(keyring)) => node.envelope.rekey(keyring),
            Action::Core(Effect::SendApps { to, apps }) => self.send_apps(host, to, apps),
            Action::Core(Effect::DiagnoseSeed(addr)) => {
                let completion = Completion::Contacted { addr, outcome: "asked".into() };
                self.queue.push(self.now + CONNECT_TIMEOUT, Event::Completion { host, run, completion });
            }
            Action::Core(Effect::Roster(roster)) => {
                node.update_pools(self.now, &roster);
                node.roster = Some(roster);
                self.update_views(host);
            }
            Action::Core(Effect::Indexes(indexes)) => node.indexes = indexes,
            Action::Core(Effect::KeyReport(_) | Effect::DialSpares(_)) => {}
            Action::Core(Effect::Join(join)) => {
                let has_become_alone = join.alone && node.join.as_ref().is_some_and(|last| !last.alone);
                node.join = Some(join);
                if has_become_alone && let Some(reads) = node.store_reads.as_mut() {
                    *reads = 0;
                    self.queue.push(self.now, Event::Read { host, run });
                }
            }
            Action::Core(Effect::RecordDelivered) => node.times_heard += 1,
            // Ignore the event that the node has a new identity: `act` detects that by comparing the old and the new
            // one. That also works for the plain `foca` library, which has no such event.
            Action::Core(Effect::Renewed) => {}
            Action::Core(Effect::NewSession) => node.envelope.begin_sessions(),
            Action::Core(Effect::AddressConflict(_)) => node.counters.times_contested += 1,
            Action::Core(Effect::Left) => {
                node.has_left = true;
                if node.store_reads.is_some() {
                    self.store.remove(host);
                }
                self.view_version += 1;
            }
            Action::StateChanged(node, state) => self.update_plain_view(host, node, state),
        }
    }

    fn send(&mut self, from: u32, to: SocketAddr, seal: Seal, message: Vec<u8>) {
        self.largest_datagram = self.largest_datagram.max(message.len() + seal::OVERHEAD_BYTES);
        let measures_work = self.measures_work;
        let Some(node) = self.host_mut(from) else { return };

        let is_echo = is_echo(&message) && matches!(node.core, NodeCore::Scrimp(_));
        let timer = CpuTimer::start(measures_work);
        let length = message.len() + seal::overhead_bytes(seal);
        let Some(bytes) = node.envelope.seal(seal, message) else { return };
        node.counters.work += timer.elapsed();

        node.counters.count_out(length as u64, is_echo);
        self.carry(from, to, bytes);
    }

    fn carry(&mut self, sender: u32, addr: SocketAddr, bytes: Vec<u8>) {
        let machine = self.twins.iter().find(|(_, twin)| **twin == sender).map_or(sender, |(other, _)| *other);
        let to = host_of(addr);
        let Some(from) = self.sites.pass(self.now, machine, to, addr) else { return };

        let [first, duplicate] = self.network.carry(&mut self.rng, self.now, sender, to);
        if let Some(delay) = duplicate {
            self.queue.push(self.now + delay, Event::Datagram { from, to, bytes: bytes.clone() });
        }
        if let Some(delay) = first {
            self.queue.push(self.now + delay, Event::Datagram { from, to, bytes });
        }
    }

    /// Simulates that the host `from` sends its serialized list of applications over TCP to the balancer at `to`.
    fn send_apps(&mut self, from: u32, to: SocketAddr, apps: Arc<[u8]>) {
        let host = host_of(to);
        if !self.is_connected(from, host) {
            return;
        }
        let Some(run) = self.host(host).map(|balancer| balancer.run) else { return };

        let delay = self.network.stream(&mut self.rng, apps.len());
        self.queue.push(self.now + delay, Event::Completion { host, run, completion: Completion::Apps(apps) });
    }

    /// Schedules a wake-up at a node's next deadline, unless an earlier one is already scheduled.
    fn plan_wake(&mut self, host: u32) {
        let now = self.now;
        let Some(node) = self.hosts[host as usize].as_deref_mut() else { return };
        let Some(deadline) = node.core.next_deadline() else { return };

        let due = deadline.max(now);
        if node.wake_at.is_none_or(|planned| due < planned) {
            node.wake_at = Some(due);
            self.queue.push(due, Event::Wake { host });
        }
    }

    // === seed store ===

    fn read_store(&mut self, host: u32, run: u32) {
        let Some(node) = self.host(host).filter(|node| node.run == run && !node.has_left) else { return };
        let addr = node.addr;
        let role = node.role;
        let is_alone = node.is_alone();

        let (latency, found) = match self.store.health {
            Health::Works => (MS * self.rng.random_range(30..100), Some(self.store.read(addr))),
            Health::Slow(latency) => (latency, Some(self.store.read(addr))),
            Health::Fails => (MS * self.rng.random_range(30..100), None),
        };
        if let Some(found) = found.filter(|found| !found.is_empty()) {
            self.queue.push(self.now + latency, Event::Completion { host, run, completion: Completion::Found(found) });
        }

        let intervals = scrimp_seed::PollIntervals::default();
        let delay = match (is_alone, role) {
            (true, _) => {
                let node = self.host_mut(host);
                let reads = node.and_then(|node| node.store_reads.as_mut());
                let tries = reads.map_or(0, |reads| std::mem::replace(reads, *reads + 1));
                let longest = Backoff::new(intervals.alone_first, intervals.alone_max).delay(tries);
                longest.mul_f64(self.rng.random_range(0.0..1.0))
            }
            (false, Role::Balancer) => intervals.balancer.mul_f64(self.rng.random_range(0.8..1.2)),
            (false, Role::Backend) => intervals.backend.mul_f64(self.rng.random_range(0.8..1.2)),
        };
        self.queue.push(self.now + latency + delay, Event::Read { host, run });
    }

    fn write_store(&mut self, host: u32, run: u32) {
        let Some(node) = self.host(host).filter(|node| node.run == run && !node.has_left) else { return };
        let addr = node.addr;
        let is_first = node.store_reads == Some(0);

        let latency = match self.store.health {
            Health::Slow(latency) => latency,
            Health::Works | Health::Fails => MS * self.rng.random_range(30..100),
        };

        if self.store.health != Health::Fails {
            self.store.write(host, addr, self.now);
        }

        let intervals = scrimp_seed::PollIntervals::default();
        let delay = match self.store.health {
            Health::Fails => intervals.refresh.mul_f64(self.rng.random_range(0.1..0.5)),
            _ => intervals.refresh.mul_f64(self.rng.random_range(0.8..1.2)),
        };
        self.queue.push(self.now + latency + delay, Event::Write { host, run });

        if is_first {
            self.queue.push(self.now + latency, Event::Read { host, run });
        }
    }

    // === tracking which hosts each host considers up or down ===

    /// Updates how a host sees all others from its new roster.
    fn update_views(&mut self, observer: u32) {
        let Some(roster) = self.host(observer).and_then(|node| node.roster.clone()) else { return };
        let mut next = std::mem::take(&mut self.scratch);
        next.clear();
        next.resize(self.hosts.len(), PeerView::default());

        let mut ghosts = 0;
        for member in &roster.members {
            let Some(&(host, run)) = self.ids.get(&member.id) else { continue };
            if host == observer {
                continue;
            }
            let Some(seen) = next.get_mut(host as usize) else { continue };

            let is_latest = self.latest_runs.get(host as usize) == Some(&run);
            if is_latest {
                *seen = PeerView::of(member);
            }

            let is_running = is_latest && self.host(host).is_some();
            ghosts += usize::from(member.state.is_active() && !is_running);
        }

        if let Some(node) = self.host_mut(observer) {
            node.ghosts = ghosts;
            node.active = next.iter().filter(|seen| seen.is_active()).count();
            std::mem::swap(&mut node.view, &mut next);

            // After the swap, `next` holds the previous view. Compare it with the new one.
            for index in 0..self.hosts.len() {
                let before = next.get(index).copied().unwrap_or_default();
                self.note_view_change(observer, index as u32, before);
            }
        }
        self.scratch = next;
    }

    /// Records that the host `observer`, which runs the plain `foca` gossip library, now sees `node` in `state`.
    fn update_plain_view(&mut self, observer: u32, node: NodeId, state: MemberState) {
        let Some(&(host, run)) = self.ids.get(&node) else { return };
        if host == observer || self.latest_runs.get(host as usize) != Some(&run) {
            return;
        }

        let host_count = self.hosts.len();
        let Some(node) = self.host_mut(observer) else { return };
        node.view.resize(host_count, PeerView::default());

        let before = node.view[host as usize];
        let after = PeerView::by_plain_foca(state);
        node.view[host as usize] = after;
        node.active = node.active + usize::from(after.is_active()) - usize::from(before.is_active());
        self.note_view_change(observer, host, before);
    }

    /// Records how a host's view of another has changed. Counts a *false verdict* if a healthy, reachable host was
    /// marked as down or taken out of rotation.
    fn note_view_change(&mut self, observer: u32, subject: u32, before: PeerView) {
        let seen = self.seen(observer, subject);
        if seen == before {
            return;
        }

        self.view_version += 1;
        if self.watched == Some(subject) {
            self.view_changes.push(ViewChange { at: self.now, observer, seen });
        }

        let is_down = |seen: PeerView| seen.state == Some(MemberState::Down);
        let is_gone = |seen: PeerView| seen.is_removed || seen.state.is_none();
        let marked_down = is_down(seen) && !is_down(before);
        let removed = is_gone(seen) && !is_gone(before);
        if !marked_down && !removed {
            return;
        }

        // Marking the subject as down or removing it is no false positive if it really is unhealthy or unreachable.
        if !self.is_healthy(subject) || !self.is_connected(observer, subject) {
            return;
        }

        *self.false_verdicts_by.entry(observer).or_default() += 1;
        if self.is_healthy(observer) {
            self.false_downs += u64::from(marked_down);
            *self.false_downs_of.entry(subject).or_default() += u64::from(marked_down);
            self.false_removals += u64::from(removed && self.is_routed(observer, subject));
        }
    }

    /// Returns how one host sees another.
    fn seen(&self, observer: u32, subject: u32) -> PeerView {
        let view = self.host(observer).map_or_default(|node| node.view.as_slice());
        view.get(subject as usize).copied().unwrap_or_default()
    }

    /// Returns whether a host has a node that runs normally and is not leaving.
    fn is_healthy(&self, host: u32) -> bool {
        self.host(host).is_some_and(|node| !node.is_impaired && !node.is_leaving)
    }

    fn is_connected(&self, one: u32, other: u32) -> bool {
        self.network.is_open(one, other) && self.network.is_open(other, one)
    }

    /// Returns whether `balancer` is a balancer and sends requests to `backend`.
    fn is_routed(&self, balancer: u32, backend: u32) -> bool {
        let role = |host: u32| self.host(host).map(|node| node.role);
        (role(balancer), role(backend)) == (Some(Role::Balancer), Some(Role::Backend))
    }

    /// Returns whether each healthy host sees all other healthy hosts as active, and no other host.
    fn has_converged(&self) -> bool {
        let healthy: Vec<u32> = (0..self.hosts.len() as u32).filter(|host| self.is_healthy(*host)).collect();
        let has_right_count = |node: &Host| node.ghosts == 0 && node.active + 1 == healthy.len();

        // Compare the counts first. That is cheap, and usually enough to show that the cluster has not converged.
        healthy.iter().filter_map(|host| self.host(*host)).all(has_right_count)
            && healthy.iter().all(|host| {
                healthy.iter().filter(|other| *other != host).all(|other| self.seen(*host, *other).is_active())
            })
    }

    /// Returns whether each balancer has the offers of all backends. Always true for plain foca, which has no offers.
    fn has_all_offers(&self) -> bool {
        let is_backend = |host: u32| self.host(host).is_some_and(|node| node.role == Role::Backend);
        let backends: Vec<u32> = (0..self.hosts.len() as u32).filter(|host| is_backend(*host)).collect();

        self.mode == Mode::PlainFoca
            || self
                .alive()
                .filter(|(_, node)| node.role == Role::Balancer)
                .all(|(balancer, _)| backends.iter().all(|backend| self.seen(balancer, *backend).offer > 0))
    }
}
