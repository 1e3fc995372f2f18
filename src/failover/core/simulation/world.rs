//! Balancers, their network and a provider in simulated time. Each balancer runs the real [`Core`], [`Leave`],
//! [`ReadinessCheck`] and [`Results`]. The gossip and the probes are modelled by their delays. Times are in
//! milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fastrand::Rng;
use scrimp_health::readiness::{self, FailoverFacts, ReadinessCheck, ServedNames};
use scrimp_model::member::{MemberState, NodeId, Reach};
use scrimp_model::name::{Hostname, NodeName};
use scrimp_provider::dns::{RecordSet, Values};
use scrimp_provider::floating::MachineId;
use scrimp_provider::{ErrorKind, ProviderError};
use scrimp_report::balancers::{BalancerState, OtherBalancer, Readiness};

use super::provider::{Caller, Health, Provider};
use crate::core::{Call, Core, DnsSetup, Event, Facts, FloatingSetup, Reply, Request, Setup};
use crate::leave::{self, Leave, Stage};
use crate::probes::results::Results;
use crate::probes::{Probe, ProbeResponse, Probes, reached_balancers};

pub(super) const FLOATING: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 250));

/// A web server that is not a balancer.
pub(super) const FOREIGN_SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1));

pub(super) const TTL: Duration = Duration::from_secs(5);

/// The kind of DNS or floating address provider that is simulated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    ConditionalDns,
    PlainDns,
    /// A floating address provider that identifies the machine with the floating address by that machine's own IP
    /// address.
    Hetzner,
    /// A provider whose floating address replaces the public address of the machine to which it is assigned.
    Aws,
    /// A floating address provider that identifies the machine with the floating address only by name.
    Exec,
}

impl Kind {
    pub(super) const ALL: [Self; 5] = [Self::ConditionalDns, Self::PlainDns, Self::Hetzner, Self::Aws, Self::Exec];

    pub(super) fn is_dns(self) -> bool {
        matches!(self, Self::ConditionalDns | Self::PlainDns)
    }
}

/// A machine, which may run a balancer.
#[derive(Debug)]
pub(super) struct Machine {
    pub(super) name: NodeName,
    pub(super) id: MachineId,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) has_backend: bool,
    /// The applications that the machine's balancer reaches.
    pub(super) apps: BTreeSet<u32>,
    pub(super) reaches_provider: bool,
    /// Whether the cloud has sent a termination notice for the machine.
    pub(super) has_notice: bool,
    pub(super) run: Option<Run>,
}

/// A simulated balancer, from its start until it stops. Its node id and state survive an upgrade.
#[derive(Debug)]
pub(super) struct Run {
    id: NodeId,
    /// Identifies the process. Unlike `id`, it changes at an upgrade.
    process: u64,
    pub(super) core: Core,
    check: ReadinessCheck,
    pub(super) state: Arc<BalancerState>,
    /// The time since which the balancer is ready.
    pub(super) ready_since: Option<u64>,
    leave: Leave,
    pub(super) stage: Stage,
    /// Whether the balancer has received SIGTERM.
    pub(super) is_stopping: bool,
    results: Results,
    others: Vec<OtherBalancer>,
    probes: Probes,
    suspects: BTreeSet<IpAddr>,
    wakes_at: Option<u64>,
    /// The values of each DNS record set, as the balancer last read them from the provider.
    pub(super) seen: BTreeMap<RecordSet, Values>,
    pub(super) seen_holder: Option<MachineId>,
    /// The time until which a `Retry-After` forbids the balancer to call the provider.
    pub(super) limited_until: u64,
    pub(super) events: Vec<Event>,
}

/// The network link from one machine to another, and the traffic that it lets through.
#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    pub(super) gossip: bool,
    pub(super) http: bool,
    pub(super) since: u64,
}

#[derive(Debug)]
enum Step {
    Wake,
    /// The balancer learns the state of machine `about` by gossip. With `is_timeout`, the balancer's pings to that
    /// machine time out instead.
    Hear {
        about: usize,
        is_timeout: bool,
    },
    /// The responses to the balancer's readiness probes arrive. With `is_timeout`, the probes that got no response time
    /// out as well.
    Probe {
        is_timeout: bool,
    },
    /// An API call takes effect at the provider. Its result reaches the balancer after `reply_delay`. That is `None` if
    /// the balancer gets a faked result instead.
    Apply {
        call: Call,
        caller: Caller,
        reply_delay: Option<u64>,
    },
    /// The result of a call reaches the balancer.
    Reply(Call, Result<Reply, ProviderError>),
}

#[derive(Debug)]
pub(super) struct World {
    pub(super) rng: Rng,
    pub(super) now: u64,
    start: Instant,
    pub(super) kind: Kind,
    pub(super) names: Vec<Hostname>,
    pub(super) machines: Vec<Machine>,
    /// `links[a][b]` tells whether `a` hears `b`, and whether its probes reach `b`.
    pub(super) links: Vec<Vec<Link>>,
    pub(super) provider: Provider,
    pub(super) health: Health,
    /// The addresses of outside machines that respond to probes as a ready balancer, each with the name that it claims.
    pub(super) impostors: BTreeMap<IpAddr, NodeName>,
    /// All addresses that have ever belonged to a balancer.
    pub(super) balancer_addresses: BTreeSet<IpAddr>,
    /// The DNS record sets that have lost all their records, each with the time and the machine that removed the last
    /// one.
    pub(super) emptied: BTreeMap<RecordSet, (u64, usize)>,
    pub(super) emptied_count: usize,
    /// For each machine, the last time at which it was started, killed or reloaded, or a provider fault affected its
    /// calls.
    pub(super) troubled_at: Vec<u64>,
    /// Each call to the provider's API, with its time and the index of the calling machine.
    pub(super) calls: Vec<(u64, usize, Request)>,
    /// The scheduled simulation events, ordered by time and sequence number. Each has the index of its machine and the
    /// id of its process.
    queue: BTreeMap<(u64, u64), (usize, u64, Step)>,
    counter: u64,
    pub(super) is_traced: bool,
}

impl World {
    /// Creates `count` machines with one IPv4 address each. None of them runs a balancer yet.
    pub(super) fn new(seed: u64, kind: Kind, count: usize) -> Self {
        let mut world = Self {
            rng: Rng::with_seed(seed),
            now: 0,
            start: Instant::now(),
            kind,
            names: if kind.is_dns() { vec!["example.com".parse().unwrap()] } else { Vec::new() },
            machines: Vec::new(),
            links: vec![vec![Link { gossip: true, http: true, since: 0 }; count]; count],
            provider: Provider::default(),
            health: Health::Good,
            impostors: BTreeMap::new(),
            balancer_addresses: BTreeSet::new(),
            emptied: BTreeMap::new(),
            emptied_count: 0,
            troubled_at: vec![0; count],
            calls: Vec::new(),
            queue: BTreeMap::new(),
            counter: 0,
            is_traced: scrimp_model::testing::given_seed().is_some(),
        };

        for _ in 0..count {
            let machine = world.new_machine(false);
            world.machines.push(machine);
        }

        world
    }

    /// Returns a machine whose name and addresses are new, and higher than all earlier ones.
    pub(super) fn new_machine(&mut self, has_ipv6: bool) -> Machine {
        let number = u8::try_from(self.balancer_addresses.len() + 1).unwrap();
        let mut addresses = vec![IpAddr::from([203, 0, 113, number])];
        if has_ipv6 {
            addresses.push(IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, number.into()]));
        }
        self.balancer_addresses.extend(&addresses);

        let name = format!("lb-{number:03}");
        let id = MachineId(if self.kind == Kind::Exec { name.clone() } else { number.to_string() });
        let name = name.parse().unwrap();

        Machine {
            name,
            id,
            addresses,
            has_backend: true,
            apps: BTreeSet::new(),
            reaches_provider: true,
            has_notice: false,
            run: None,
        }
    }

    pub(super) fn instant(&self) -> Instant {
        self.start + Duration::from_millis(self.now)
    }

    pub(super) fn trace(&self, what: std::fmt::Arguments<'_>) {
        if self.is_traced {
            println!("{:>8} {what}", self.now);
        }
    }

    pub(super) fn run(&self, index: usize) -> &Run {
        self.machines[index].run.as_ref().unwrap()
    }

    fn ttl(&self) -> Option<Duration> {
        self.kind.is_dns().then_some(TTL)
    }

    fn setup(&self, index: usize) -> Setup {
        let has_conditional_writes = self.kind == Kind::ConditionalDns;
        let dns = DnsSetup { names: self.names.clone(), ttl: TTL, has_conditional_writes, is_program: false };
        let floating = FloatingSetup { address: FLOATING, replaces_own_address: self.kind == Kind::Aws };

        Setup {
            cluster: "shop".parse().unwrap(),
            node: self.machines[index].name.clone(),
            floating: if self.kind.is_dns() { Vec::new() } else { vec![floating] },
            dns: self.kind.is_dns().then_some(dns),
        }
    }

    /// Starts a balancer. If one is already running, this is an upgrade, which a stopping balancer ignores.
    pub(super) fn start(&mut self, index: usize) {
        if self.machines[index].run.as_ref().is_some_and(|run| run.is_stopping) {
            return;
        }

        self.counter += 1;
        let last = self.machines[index].run.take();
        let now = self.instant();
        let state = last.as_ref().map_or_default(|last| last.state.clone());
        let leaving = last.as_ref().filter(|last| last.state.is_leaving);
        let leave = leaving.map_or_default(|last| Leave::resume(last.leave.drain(), self.ttl(), now));

        self.machines[index].run = Some(Run {
            id: last.as_ref().map_or(NodeId(self.counter), |last| last.id),
            process: self.counter,
            core: Core::new(self.setup(index), now),
            check: ReadinessCheck::new(&state, now),
            state,
            ready_since: last.as_ref().and_then(|last| last.ready_since),
            leave,
            stage: Stage::Staying,
            is_stopping: false,
            results: Results::default(),
            others: Vec::new(),
            probes: Probes::new(),
            suspects: BTreeSet::new(),
            wakes_at: None,
            seen: BTreeMap::new(),
            seen_holder: None,
            limited_until: 0,
            events: Vec::new(),
        });

        self.troubled_at[index] = self.now;
        self.update(index);
        self.spread(index);
        for other in 0..self.machines.len() {
            self.notify(index, other);
        }
    }

    pub(super) fn kill(&mut self, index: usize) {
        self.machines[index].run = None;
        self.troubled_at[index] = self.now;
        self.spread(index);
    }

    pub(super) fn reload(&mut self, index: usize) {
        let setup = self.setup(index);
        let now = self.instant();

        self.troubled_at[index] = self.now;
        self.change(index, |run| run.core.configure(setup, now));
    }

    /// Sends SIGTERM to the balancer on machine `index`.
    pub(super) fn stop(&mut self, index: usize) {
        let now = self.instant();
        self.change(index, |run| {
            run.is_stopping = true;
            run.leave.stop(now);
        });
    }

    pub(super) fn drain(&mut self, index: usize, is_drained: bool) {
        let now = self.instant();
        self.change(index, |run| if is_drained { run.leave.begin_drain(now) } else { run.leave.end_drain() });
    }

    pub(super) fn set_notice(&mut self, index: usize, has_notice: bool) {
        self.machines[index].has_notice = has_notice;
        self.update(index);
    }

    pub(super) fn set_backend(&mut self, index: usize, has_backend: bool) {
        self.machines[index].has_backend = has_backend;
        self.update(index);
    }

    pub(super) fn set_apps(&mut self, index: usize, apps: &[u32]) {
        self.machines[index].apps = apps.iter().copied().collect();
        self.update(index);
    }

    fn change(&mut self, index: usize, change: impl FnOnce(&mut Run)) {
        if let Some(run) = &mut self.machines[index].run {
            change(run);
            self.update(index);
        }
    }

    pub(super) fn set_link(&mut self, from: usize, to: usize, gossip: bool, http: bool) {
        let link = &mut self.links[from][to];
        if (link.gossip, link.http) != (gossip, http) {
            *link = Link { gossip, http, since: self.now };
            self.notify(from, to);
        }
    }

    /// Sets whether gossip and HTTP probes get through between machine `index` and all others, in both directions.
    pub(super) fn set_links(&mut self, index: usize, gossip: bool, http: bool) {
        for other in 0..self.machines.len() {
            self.set_link(index, other, gossip, http);
            self.set_link(other, index, gossip, http);
        }
    }

    fn schedule(&mut self, index: usize, delay: u64, step: Step) {
        if let Some(run) = &self.machines[index].run {
            self.counter += 1;
            self.queue.insert((self.now + delay, self.counter), (index, run.process, step));
        }
    }

    /// Lets all other balancers learn of a change of machine `index`.
    fn spread(&mut self, index: usize) {
        for other in 0..self.machines.len() {
            self.notify(other, index);
        }
    }

    /// Lets `listener` learn the state of machine `about` by gossip and by probe, each after a random delay.
    fn notify(&mut self, listener: usize, about: usize) {
        if listener == about {
            return;
        }

        let is_heard = self.links[listener][about].gossip && self.machines[about].run.is_some();
        let gossip_delay = if is_heard { self.rng.u64(1..900) } else { 0 };
        let probe_delay = self.rng.u64(1..=500);

        self.schedule(listener, gossip_delay, Step::Hear { about, is_timeout: false });
        self.schedule(listener, probe_delay, Step::Probe { is_timeout: false });
    }

    /// Advances the simulated time by `duration` milliseconds, and runs the steps that become due.
    pub(super) fn pass(&mut self, duration: u64) {
        let end = self.now + duration;
        while let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= end) {
            let ((at, _), (index, process, step)) = entry.remove_entry();
            self.now = at;

            let is_alive = self.machines[index].run.as_ref().is_some_and(|run| run.process == process);
            match step {
                // A call to the provider's API takes effect even if the calling process has died, but then nothing
                // receives the reply.
                Step::Apply { call, caller, reply_delay } => {
                    self.apply(index, call, &caller, if is_alive { reply_delay } else { None });
                }
                _ if !is_alive => {}
                Step::Wake if self.run(index).wakes_at == Some(at) => self.change(index, |run| run.wakes_at = None),
                Step::Wake => {}
                Step::Hear { about, is_timeout } => self.hear(index, about, is_timeout),
                Step::Probe { is_timeout } => self.probe(index, is_timeout),
                Step::Reply(call, result) => self.receive(index, &call, result),
            }

            self.check_refill();
        }

        self.now = end;
    }

    /// Returns the balancer on machine `about` as the gossip reports it to machine `index`. `None` if no gossip from it
    /// arrives there.
    fn gossiped(&self, index: usize, about: usize) -> Option<OtherBalancer> {
        if !self.links[index][about].gossip {
            return None;
        }

        let machine = &self.machines[about];
        let run = machine.run.as_ref()?;

        Some(OtherBalancer {
            id: run.id,
            name: machine.name.clone(),
            // Encode the index of the simulated machine as the port, so that the address identifies the machine.
            address: ([10, 0, 0, 1], about as u16).into(),
            membership: MemberState::Alive,
            reach: Reach::Responds,
            is_stopping: false,
            state: Some(run.state.clone()),
        })
    }

    /// Updates what the balancer on machine `index` knows about machine `about` from the gossip.
    fn hear(&mut self, index: usize, about: usize, is_timeout: bool) {
        let heard = self.gossiped(index, about);
        let id = heard.as_ref().map(|heard| heard.id);
        let others = &mut self.machines[index].run.as_mut().unwrap().others;
        let last = others.clone();

        // A balancer whose gossip no longer arrives is marked as silent only after a timeout.
        let mut timeout_delay = None;
        for gone in others.iter_mut().filter(|other| usize::from(other.address.port()) == about && Some(other.id) != id)
        {
            if is_timeout {
                gone.reach = Reach::Silent;
            } else if gone.is_present() {
                timeout_delay = Some(self.rng.u64(1200..=1700));
            }
        }

        // A newly started balancer first appears in the gossip without its `BalancerState`, which arrives after a
        // further delay.
        let mut state_delay = None;
        match (others.iter_mut().find(|other| Some(other.id) == id), heard) {
            (Some(known), Some(heard)) => *known = heard,
            (None, Some(heard)) => {
                others.push(OtherBalancer { state: None, ..heard });
                state_delay = Some(self.rng.u64(1..500));
            }
            (_, None) => {}
        }
        let has_changed = *others != last;

        if let Some(delay) = timeout_delay {
            self.schedule(index, delay, Step::Hear { about, is_timeout: true });
        }
        if let Some(delay) = state_delay {
            self.schedule(index, delay, Step::Hear { about, is_timeout: false });
        }
        if has_changed {
            self.schedule(index, 100, Step::Probe { is_timeout: false });
            self.update(index);
        }
    }

    /// Returns the machine that has the floating address.
    pub(super) fn holder(&self) -> Option<usize> {
        let holder = self.provider.holder.as_ref()?;
        self.machines.iter().position(|machine| machine.id == holder.machine)
    }

    fn probe_response(&self, index: usize, address: IpAddr) -> ProbeResponse {
        let is_held_by_foreign_server =
            self.provider.holder.as_ref().is_some_and(|holder| holder.machine.0 == "stranger");
        if address == FOREIGN_SERVER || (address == FLOATING && is_held_by_foreign_server) {
            return ProbeResponse::ForeignServer;
        }
        if let Some(name) = self.impostors.get(&address) {
            return ProbeResponse::Ready(name.clone());
        }

        // At AWS, the machine that has the floating address no longer responds at its own IPv4 address.
        let owner = self.machines.iter().position(|machine| machine.addresses.contains(&address));
        let owner = owner.filter(|owner| self.kind != Kind::Aws || address.is_ipv6() || self.holder() != Some(*owner));
        let target = if address == FLOATING { self.holder() } else { owner };

        match target.filter(|target| self.links[index][*target].http).map(|target| &self.machines[target]) {
            Some(Machine { name, run: Some(run), .. }) if run.ready_since.is_some() => {
                ProbeResponse::Ready(name.clone())
            }
            Some(Machine { name, run: Some(_), .. }) => ProbeResponse::NotReady(name.clone()),
            _ => ProbeResponse::Missing,
        }
    }

    fn probe(&mut self, index: usize, is_timeout: bool) {
        let run = self.run(index);
        let states = run.others.iter().filter(|one| one.membership != MemberState::Left).flat_map(|one| &one.state);
        let wanted = states.flat_map(|state| &state.failover.public_addresses).chain(&run.suspects).copied();
        let has_ipv6 = self.machines[index].addresses.len() > 1;
        let floating = (self.kind == Kind::Aws).then_some(FLOATING);
        let wanted = wanted.chain(floating).filter(|address| address.is_ipv4() || has_ipv6);

        // An unanswered probe is noticed only when it times out. Until then, keep the previous result for that address.
        let mut probes = Probes::new();
        let mut awaits_timeout = false;
        for address in wanted {
            let last = run.probes.get(&address);
            let response = self.probe_response(index, address);
            let is_new = last.is_none_or(|last| last.response != response);
            let is_known = is_timeout || response != ProbeResponse::Missing;
            awaits_timeout |= is_new && !is_known;

            let probe = if is_new && is_known { Some(Probe::new(response, self.instant())) } else { last.cloned() };
            if let Some(probe) = probe {
                probes.insert(address, probe);
            }
        }

        if probes != run.probes {
            self.change(index, |run| run.probes = probes);
        }
        if awaits_timeout {
            self.schedule(index, 1000, Step::Probe { is_timeout: true });
        }
    }

    /// Runs the failover logic of the balancer on machine `index` after an input has changed, standing in for the I/O
    /// code of a real balancer.
    fn update(&mut self, index: usize) {
        let now = self.instant();
        let certificates = ServedNames::default();
        let ttl = self.ttl();
        let floating =
            Vec::from_iter(self.setup(index).floating.into_iter().filter(|floating| floating.replaces_own_address));
        let Machine { run: Some(run), name, has_backend, apps, has_notice, addresses, .. } = &mut self.machines[index]
        else {
            return;
        };

        for event in run.core.take_events() {
            if matches!(event, Event::Lost { .. }) {
                run.check.lose_assignment(now);
            }
            run.events.push(event);
        }

        let mut state = BalancerState::clone(&run.state);
        let assignment = run.core.assignment();
        run.stage = run.leave.update(&leave::Facts::new(assignment, ttl, *has_notice, name, &run.others), now);
        if run.is_stopping && run.stage.waits_until().is_none() {
            return self.exit(index);
        }

        state.is_leaving = run.stage.is_leaving();
        state.failover.probes = run.results.update(&run.probes, &run.others, addresses, &floating, now);
        state.failover.misses_provider = run.core.misses_provider();
        state.failover.apps = Some(apps.clone());
        let failover = FailoverFacts {
            addresses: addresses.clone(),
            reached: reached_balancers(&run.probes, name),
            misses_provider: state.failover.misses_provider,
            ..FailoverFacts::default()
        };

        let facts = readiness::Facts {
            is_leaving: state.is_leaving,
            reaches_backend: *has_backend,
            accepts_clients: true,
            is_full: false,
            https: readiness::Https::Unused,
            certificates: &certificates,
            others: &run.others,
            failover: Some(&failover),
        };

        state.readiness =
            run.check.update(&facts, now).map_or_else(|_| Readiness::not_ready(""), |()| Readiness::Ready);
        state.failover.public_addresses.clone_from(addresses);
        if let Some(machine) = run.core.machine() {
            state.failover.machine = Some(machine.0.clone().into());
        }

        run.ready_since = state.readiness.is_ready().then(|| run.ready_since.unwrap_or(self.now));
        let has_changed = state != *run.state;
        if has_changed {
            run.state = Arc::new(state);
        }

        let calls = run.core.update(&Facts { own: &run.state, others: &run.others, probes: &run.probes }, now);
        let suspects = run.core.suspects();
        let has_new_suspects = std::mem::replace(&mut run.suspects, suspects) != run.suspects;

        let millis = |due: Instant| u64::try_from((due - self.start).as_millis()).unwrap();
        let dues = [run.core.due(), run.check.due(now), run.results.due(now), run.stage.waits_until()];
        let is_stale =
            run.core.assignment() != assignment || run.core.misses_provider() != run.state.failover.misses_provider;
        let due = dues.into_iter().flatten().chain(is_stale.then_some(now)).map(millis).min();
        if let Some(at) = due
            && run.wakes_at != due
        {
            run.wakes_at = due;
            self.schedule(index, at - self.now, Step::Wake);
        }

        if has_new_suspects {
            let delay = self.rng.u64(1..=500);
            self.schedule(index, delay, Step::Probe { is_timeout: false });
        }

        if has_changed {
            let BalancerState { readiness, is_leaving, .. } = &*self.run(index).state;
            self.trace(format_args!("{index} is {readiness:?}, leaving: {is_leaving}"));
            self.spread(index);
        }

        for call in calls {
            self.send(index, call);
        }
    }

    fn exit(&mut self, index: usize) {
        let id = self.run(index).id;
        self.trace(format_args!("{index} exits"));
        self.kill(index);

        for other in 0..self.machines.len() {
            if self.links[other][index].gossip {
                let leave = |one: &mut OtherBalancer| one.membership = MemberState::Left;
                self.change(other, |run| run.others.iter_mut().filter(|one| one.id == id).for_each(leave));
            }
        }
    }

    fn send(&mut self, index: usize, call: Call) {
        self.trace(format_args!("{index} asks {:?}", call.request));
        self.check_request(index, &call.request);
        self.calls.push((self.now, index, call.request.clone()));

        let machine = &self.machines[index];
        let health = if machine.reaches_provider { self.health } else { Health::Silent };
        let caller =
            Caller { machine: machine.id.clone(), address: (self.kind == Kind::Hetzner).then(|| machine.addresses[0]) };

        let mut fate = health.fate(&call.request, &mut self.rng);
        if matches!(call.request, Request::Take(_)) && health == Health::SlowMoves {
            fate = self.provider.begin_slow_move(self.now);
        }

        if health != Health::Good {
            self.troubled_at[index] =
                self.troubled_at[index].max(self.now + fate.responded.max(fate.applied.unwrap_or(0)));
        }

        if let Some(applied) = fate.applied {
            let reply_delay = fate.faked_result.is_none().then(|| fate.responded - applied);
            self.schedule(index, applied, Step::Apply { call: call.clone(), caller, reply_delay });
        }
        if let Some(result) = fate.faked_result {
            self.schedule(index, fate.responded, Step::Reply(call, result));
        }
    }

    fn apply(&mut self, index: usize, call: Call, caller: &Caller, reply_delay: Option<u64>) {
        let changes = self.provider.changes.len();
        let result = self.provider.apply(&call.request, caller, self.now);

        if self.provider.changes.len() > changes {
            self.trace(format_args!("the provider applies {:?} of {index}", call.request));
            self.check_change(index, &call.request);
            if !self.kind.is_dns() {
                for prober in 0..self.machines.len() {
                    self.schedule(prober, 250, Step::Probe { is_timeout: false });
                }
            }
        }

        if let Some(delay) = reply_delay {
            self.schedule(index, delay, Step::Reply(call, result));
        }
    }

    fn receive(&mut self, index: usize, call: &Call, result: Result<Reply, ProviderError>) {
        self.trace(format_args!("{index} gets {result:?}"));
        let millis = self.now;
        let now = self.instant();

        if let Err(ProviderError { kind: ErrorKind::RateLimited(Some(wait)), .. }) = &result {
            self.troubled_at[index] = self.troubled_at[index].max(millis + wait.as_secs() * 1000);
        }

        self.change(index, |run| {
            // Record the result of a provider call only if the balancer's failover logic still expects it. That logic
            // ignores the results of calls from before a reload.
            if run.core.targets.values().any(|schedule| schedule.expects(call.id)) {
                match (&call.request, &result) {
                    (Request::List(set), Ok(Reply::Values(values))) => {
                        run.seen.insert(set.clone(), values.clone());
                    }
                    (_, Ok(Reply::Holder(holder))) => run.seen_holder = holder.as_ref().map(|one| one.machine.clone()),
                    (_, Err(ProviderError { kind: ErrorKind::RateLimited(Some(wait)), .. })) => {
                        run.limited_until = run.limited_until.max(millis + wait.as_secs() * 1000);
                    }
                    _ => {}
                }
            }

            run.core.finish(call.id, result, now);
        });
    }
}
