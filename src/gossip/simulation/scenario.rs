//! The cases of the benchmark `gossip`. Each one runs a simulation with a given seed and returns measures with their
//! goals.
//!
//! By default the network loses 1 % of the datagrams, delays them by 1 to 20 ms, duplicates 1 in 1,000 and delays 1 in
//! 100,000 by another 2 s. Three nodes are balancers, the others backends.

use std::sync::OnceLock;
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use scrimp_model::app::{App, AppState, OFFER_BYTES_MAX, Offer, Protocol};
use scrimp_model::member::{MemberState, Role};
use scrimp_model::name::{Port, Weight};

use super::network::{Bursts, Network};
use super::site::Site;
use super::store::Health;
use super::{MINUTE, MS, Mode, SECOND, Seeds, Simulation, Start, address_of};
use crate::core::{DATAGRAM_BYTES_MAX, Extension, Input};
use crate::record::encode_apps;

const HOUR: Duration = Duration::from_secs(3600);

/// The gossip interval. It is the unit in which the spreading of changes is measured.
const INTERVAL: Duration = Duration::from_millis(200);

/// If something takes longer than this, the benchmark reports that it never happens.
const NEVER: Duration = Duration::from_secs(600);

/// The parameters of one run of a gossip simulation.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    /// The seed for everything random.
    pub seed: u64,
    /// The implementation to run.
    pub mode: Mode,
    /// Whether to run a shortened version of the benchmark case.
    pub quick: bool,
    /// The extension of the gossip protocol that is disabled, to measure its effect.
    pub(super) without: Option<Extension>,
    /// If set, every second backend is behind NAT. The value is the number of balancers.
    pub(super) homes: Option<u32>,
}

impl Setup {
    /// Creates the parameters of a run with all extensions.
    #[must_use]
    pub const fn new(seed: u64, mode: Mode, quick: bool) -> Self {
        Self { seed, mode, quick, without: None, homes: None }
    }

    /// Puts every second backend behind NAT. `balancers` is the number of balancers, which tells where the backends'
    /// host numbers begin.
    pub(super) const fn with_homes(self, balancers: u32) -> Self {
        Self { homes: Some(balancers), ..self }
    }

    fn simulation(&self, size: u32) -> Simulation {
        let mut sim = Simulation::new(self.seed, self.mode, size);
        sim.without = self.without;
        if let Some(balancers) = self.homes {
            sim.sites.of.extend((balancers..size).step_by(2).map(|host| (host, Site::Home(40_000))));
        }
        sim
    }

    /// Returns `quick` if the benchmark runs in its shortened version, and `full` otherwise.
    fn pick<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }
}

/// The limits for a measure. A measure without any limit is only shown.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Goal {
    /// The upper limit for the median of the measured values.
    pub p50: Option<f64>,
    /// The upper limit for the 99th percentile of the measured values.
    pub p99: Option<f64>,
    /// The upper limit for the 99.9th percentile of the measured values.
    pub p999: Option<f64>,
    /// The upper limit for the largest measured value.
    pub max: Option<f64>,
}

impl Goal {
    const SHOWN: Self = Self { p50: None, p99: None, p999: None, max: None };
    const ZERO: Self = Self::max(0.0);

    const fn max(limit: f64) -> Self {
        Self { max: Some(limit), ..Self::SHOWN }
    }
}

/// A measured quantity, with one or more values from each run.
#[derive(Debug, Clone)]
pub struct Measure {
    /// The name in the benchmark's output.
    pub name: &'static str,
    /// The unit of its values.
    pub unit: &'static str,
    /// The limits that the measured values must stay within.
    pub goal: Goal,
    /// The measured values. Infinity stands for an event that never happened.
    pub values: Vec<f64>,
}

/// Returns the nearest-rank percentile of sorted values, with `share` from 0 to 1. Returns NaN if there are no values.
#[must_use]
pub fn percentile(sorted: &[f64], share: f64) -> f64 {
    let index = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(index.max(1) - 1).copied().unwrap_or(f64::NAN)
}

impl Measure {
    /// Returns whether the measured values meet all limits of the goal. `self.values` must already be sorted.
    #[must_use]
    pub fn is_met(&self) -> bool {
        let goal = &self.goal;
        let limits = [(goal.p50, 0.5), (goal.p99, 0.99), (goal.p999, 0.999), (goal.max, 1.0)];

        // A measure without values fails every limit, because its percentile is NaN.
        limits.into_iter().all(|(limit, share)| limit.is_none_or(|limit| percentile(&self.values, share) <= limit))
    }
}

/// The function that runs a case.
type Run = Box<dyn Fn(&Setup) -> Vec<Measure> + Send + Sync>;

/// A case of the benchmark.
pub struct Case {
    /// The name that selects the case on the command line.
    pub name: String,
    /// How many random seeds the case is run with by default.
    pub seeds: u64,
    /// Whether the case can also run with plain foca, without scrimp's extensions, as a baseline for comparison.
    pub has_baseline: bool,
    /// Whether the case measures CPU time, and so must not run in parallel with others.
    pub runs_alone: bool,
    run: Run,
}

impl std::fmt::Debug for Case {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Case").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Case {
    /// Runs the case once.
    #[must_use]
    pub fn run(&self, setup: &Setup) -> Vec<Measure> {
        (self.run)(setup)
    }
}

/// Returns all cases in the order in which they are shown. Long ones come last.
#[must_use]
pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();

    // Failure detection and false positives.
    for size in [10, 50, 200] {
        cases.push(case(format!("stop-using-dead-{size}"), move |setup| stop_using_dead(setup, size)));
    }
    for size in [2, 3, 5, 10, 50] {
        let run = move |setup: &Setup| false_removals(setup, size, 0.3, setup.pick(HOUR, 5 * MINUTE));
        cases.push(case(format!("false-removals-30-{size}"), run));
    }

    // Backends behind NAT.
    for size in [10, 150] {
        let run = move |setup: &Setup| stop_using_dead(&setup.with_homes(BALANCERS), size);
        cases.push(case(format!("nat-stop-using-dead-{size}"), run).without_baseline());
    }
    for (size, balancers, time) in [(10, 1, HOUR), (10, 2, HOUR), (150, 1, 5 * MINUTE), (150, 2, 5 * MINUTE)] {
        let run =
            move |setup: &Setup| false_removals(&setup.with_homes(balancers), size, 0.3, setup.pick(time, time / 12));
        cases.push(case(format!("nat-false-removals-30-{size}-lb{balancers}"), run).without_baseline());
    }
    cases.push(case("nat-calm-10", |setup| calm(&setup.with_homes(1), 10)).without_baseline());

    // Impaired nodes and networks.
    cases.push(case("bursts-50", |setup| bursts(setup, 50)));
    cases.push(case("restart-storm-50", |setup| restart_storm(setup, 50, setup.pick(5 * MINUTE, 2 * MINUTE))));
    cases.push(case("throttled-50", |setup| throttled(setup, 50, setup.pick(HOUR, 5 * MINUTE))));
    cases.push(case("paused-50", |setup| paused(setup, 50)));
    cases.push(case("stuttering-50", |setup| stuttering(setup, 50)));
    cases.push(case("deaf-50", |setup| deaf(setup, 50)));
    cases.push(case("one-link-50", |setup| one_link(setup, 50)));
    cases.push(case("partition-50", |setup| partition(setup, 50)));

    // Cases that measure how fast changes spread through the cluster, and how much traffic that costs.
    cases.push(case("cold-start-50", |setup| cold_start(setup, 50, 3.0)));
    for (size, goal) in [(10, 6.0), (100, 8.0)] {
        cases.push(case(format!("change-{size}"), move |setup| change(setup, size, goal)));
    }
    cases.push(case("drain-50", |setup| drain(setup, 50)).without_baseline());
    for size in [2, 10, 50, 200] {
        cases.push(case(format!("traffic-{size}"), move |setup| traffic(setup, size)));
    }
    cases.push(case("metadata-100", |setup| metadata(setup, 100)).without_baseline());

    // Recovery from restarts, outages and changes of the configuration.
    cases.push(case("restart-10", restart));
    cases.push(case("cluster-restart-20", cluster_restart));
    cases.push(case("late-balancers-10", late_balancers));
    cases.push(case("left-behind-10", left_behind));
    cases.push(case("most-die-5", most_die));
    cases.push(case("blackout-50", |setup| blackout(setup, 50)));
    cases.push(case("store-failing-10", store_failing));
    cases.push(case("duplicate-address-10", duplicate_address));
    cases.push(case("ghosts-50", |setup| ghosts(setup, 50)));
    cases.push(case("key-rotation-20", |setup| key_rotation(setup, 20)).without_baseline());

    // Long-running cases.
    for size in [100, 1000] {
        let case = case(format!("work-{size}"), move |setup| work(setup, size));
        cases.push(Case { seeds: 4, runs_alone: true, ..case });
    }
    cases.push(case("cold-start-500", |setup| cold_start(setup, 500, 30.0)));
    cases.push(case("traffic-500", |setup| traffic(setup, 500)));
    cases.push(case("change-1000", |setup| change(setup, 1000, 11.0)));
    let run = |setup: &Setup| false_removals(setup, 50, 0.05, setup.pick(24 * HOUR, 10 * MINUTE));
    cases.push(case("false-removals-5-50", run));
    cases.push(case("churn-500", |setup| churn(setup, 500, setup.pick(HOUR, 5 * MINUTE))));

    cases
}

fn case(name: impl Into<String>, run: impl Fn(&Setup) -> Vec<Measure> + Send + Sync + 'static) -> Case {
    Case { name: name.into(), seeds: 20, has_baseline: true, runs_alone: false, run: Box::new(run) }
}

impl Case {
    fn without_baseline(self) -> Self {
        Self { has_baseline: false, ..self }
    }
}

/// An ablation study: a case is run with and without one of our extensions of foca, to show what the extension is good
/// for.
#[derive(Debug)]
pub struct Ablation {
    /// The name of the gossip protocol extension that the study turns off.
    pub name: String,
    /// The case to run.
    pub case: Case,
    /// The name of the measurement that gets worse when the protocol extension is disabled.
    pub what: &'static str,
    extension: Extension,
}

impl Ablation {
    /// Runs the case once, with or without the extension.
    #[must_use]
    pub fn run(&self, setup: &Setup, is_left_out: bool) -> Vec<Measure> {
        self.case.run(&Setup { without: is_left_out.then_some(self.extension), ..*setup })
    }
}

/// Returns an ablation study for each of scrimp's extensions of the gossip protocol.
#[must_use]
pub fn ablations() -> Vec<Ablation> {
    use Extension::{
        Announcements, DownConfirmation, EchoRequests, Forwarding, JoinRetries, NewerEpochNotice, Rejoin,
        StallCorrection, Transmissions, TurnUndeadFilter,
    };
    let effects = [
        (EchoRequests, "stop-using-dead-50", "power off until out of rotation"),
        (Forwarding, "nat-calm-10", "changes in member lists"),
        (TurnUndeadFilter, "false-removals-30-50", "identity changes"),
        (Transmissions, "false-removals-30-50", "healthy members marked as down"),
        (Announcements, "partition-50", "converged after the partition ended"),
        (StallCorrection, "stuttering-50", "false verdicts by the stuttering node"),
        (DownConfirmation, "deaf-50", "others marked as down by healthy members"),
        (Rejoin, "most-die-5", "dead members are marked as down"),
        (JoinRetries, "late-balancers-10", "converged after the balancers started"),
        (NewerEpochNotice, "restart-10", "converged after restart with clock 1 h back"),
    ];

    let case_named = |name: &str| cases().into_iter().find(|case| case.name == name).expect("the case exists");
    let ablation =
        |(extension, name, what)| Ablation { name: format!("{extension:?}"), case: case_named(name), what, extension };
    effects.into_iter().map(ablation).collect()
}

// === helpers that build simulated clusters and collect measurements ===

/// Creates an offer. The first application has the weight `tag`, which identifies the version of the offer.
pub(crate) fn offer(apps: usize, domains: usize, tag: u16) -> Offer {
    let app = |i: usize| App {
        domains: (0..domains).map(|d| format!("d{d}-{i:03}.example.com").parse().expect("a valid domain")).collect(),
        weight: Weight::try_from(if i == 0 { tag } else { 100 }).expect("a valid weight"),
        ..App::new(
            format!("app-{i:03}").parse().expect("a valid name"),
            Protocol::Http,
            Port::new(8080).expect("a valid port"),
            Port::new(80).expect("a valid port"),
        )
    };

    let mut offer = Offer::new((0..apps).map(|i| (app(i), AppState::Ready)).collect());
    for (app, _) in &mut offer.apps {
        app.normalize();
    }
    offer
}

const BALANCERS: u32 = 3;

impl Simulation {
    /// Starts a simulated host: as a balancer if its number is below `balancers`, and otherwise as a backend.
    pub(super) fn begin(&mut self, host: u32, balancers: u32, seeds: Seeds) {
        let role = if host < balancers { Role::Balancer } else { Role::Backend };
        self.start(Start::new(host, role, seeds, offer(1, 1, 1)));
    }

    /// Starts a host whose seeds are the balancers.
    fn join(&mut self, host: u32, balancers: u32) {
        self.begin(host, balancers, Seeds::Fixed((0..balancers).collect()));
    }

    /// Returns a random healthy backend.
    fn any_backend(&mut self, balancers: u32) -> u32 {
        loop {
            let host = self.rng.random_range(balancers..self.hosts.len() as u32);
            if self.is_healthy(host) {
                return host;
            }
        }
    }

    /// Returns a random backend for even seeds of the simulation and a balancer for odd ones.
    fn any_victim(&mut self, balancers: u32) -> u32 {
        if self.seed.is_multiple_of(2) { self.any_backend(balancers) } else { balancers - 1 }
    }

    /// Marks a host as impaired by the scenario, or as healthy again.
    fn set_impaired(&mut self, host: u32, is_impaired: bool) {
        if let Some(node) = self.host_mut(host) {
            node.is_impaired = is_impaired;
        }
    }

    pub(super) fn identity_changes(&self) -> u64 {
        self.identity_changes_of(|_| true)
    }

    fn identity_changes_of(&self, is_counted: impl Fn(u32) -> bool) -> u64 {
        self.alive().filter(|(host, _)| is_counted(*host)).map(|(_, host)| host.counters.identity_changes).sum()
    }

    /// Runs until all healthy hosts see each other and the balancers have all offers.
    fn converge(&mut self, limit: Duration) -> Option<Duration> {
        self.wait(limit, |sim| sim.has_converged() && sim.has_all_offers())
    }

    /// Returns for each balancer the seconds from `began` until its view of the host in `self.watched` satisfied
    /// `wanted` for good. Infinity if that did not happen.
    fn times_seen_by_balancers(
        &self,
        balancers: u32,
        began: std::time::Instant,
        wanted: impl Fn(&super::PeerView) -> bool,
    ) -> Vec<f64> {
        let time_of = |balancer: u32| {
            let changes: Vec<_> = self.view_changes.iter().filter(|change| change.observer == balancer).collect();
            let first_final = changes.iter().rposition(|change| !wanted(&change.seen)).map_or(0, |index| index + 1);
            changes.get(first_final).map_or(f64::INFINITY, |change| (change.at - began).as_secs_f64())
        };

        (0..balancers).map(time_of).collect()
    }
}

/// Forms a cluster in a network without loss, then replaces the network.
fn converged_cluster(setup: &Setup, size: u32, balancers: u32, network: Network) -> Simulation {
    let mut sim = setup.simulation(size);
    form_cluster(&mut sim, size, balancers);

    sim.network = network;
    sim.reset_counters();
    sim
}

/// Starts a cluster and runs it until it has converged.
fn form_cluster(sim: &mut Simulation, size: u32, balancers: u32) {
    for host in 0..size {
        sim.join(host, balancers);
        // Start large clusters in about 100 groups. Running the simulation after every single join would be slow,
        // because each host would build a new roster each time.
        if host.is_multiple_of(1 + size / 100) {
            sim.run(10 * MS);
        }
    }

    if sim.mode == Mode::PlainFoca {
        sim.introduce_all();
    }

    // Ignore a timeout: plain foca may not converge in time, and the case then measures it as it is.
    let _ = sim.converge(NEVER);
    sim.run(20 * SECOND);
}

fn ordinary(loss: f64) -> Network {
    Network { loss, ..Network::ordinary() }
}

fn measure(name: &'static str, unit: &'static str, goal: Goal, values: Vec<f64>) -> Measure {
    Measure { name, unit, goal, values }
}

fn count(name: &'static str, goal: Goal, number: u64) -> Measure {
    measure(name, "", goal, vec![number as f64])
}

fn took(name: &'static str, goal: f64, time: Option<Duration>) -> Measure {
    measure(name, "s", Goal::max(goal), vec![seconds(time)])
}

fn removals(sim: &Simulation) -> Vec<Measure> {
    vec![
        count("healthy backends removed", Goal::ZERO, sim.false_removals),
        count("identity changes", Goal::ZERO, sim.identity_changes()),
        count("healthy members marked as down", Goal::SHOWN, sim.false_downs),
    ]
}

// === benchmark cases: one function for each simulated scenario ===

pub(super) fn stop_using_dead(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, BALANCERS, ordinary(0.05));
    let mut times = Vec::new();

    for _ in 0..setup.pick(10, 3) {
        let victim = sim.any_backend(BALANCERS);
        sim.watched = Some(victim);
        sim.view_changes.clear();
        sim.crash(victim);

        let began = sim.now;
        let is_out = |seen: &super::PeerView| seen.is_removed || seen.state.is_none();
        let all_out = |sim: &Simulation| (0..BALANCERS).all(|balancer| is_out(&sim.seen(balancer, victim)));
        sim.wait(MINUTE, all_out);
        times.extend(sim.times_seen_by_balancers(BALANCERS, began, is_out));
        sim.watched = None;

        sim.run(SECOND);
        sim.join(victim, BALANCERS);
        sim.converge(MINUTE);
        let delay = SECOND * sim.rng.random_range(1..5);
        sim.run(delay);
    }

    let goal = Goal { p50: Some(1.6), p99: Some(2.0), ..Goal::SHOWN };
    let mut measures = vec![measure("power off until out of rotation", "s", goal, times)];
    measures.push(count("healthy backends removed", Goal::ZERO, sim.false_removals));
    measures
}

pub(super) fn false_removals(setup: &Setup, size: u32, loss: f64, time: Duration) -> Vec<Measure> {
    let mut sim =
        converged_cluster(setup, size, setup.homes.unwrap_or_else(|| BALANCERS.min(size / 2)), ordinary(loss));

    sim.run(time);
    sim.network.loss = Network::ordinary().loss;
    let converged = sim.converge(NEVER);

    let mut measures = removals(&sim);
    measures.push(took("converged after the loss ended", 20.0, converged));
    measures
}

/// Runs a cluster without failures or packet loss, in which no member should be suspected.
pub(super) fn calm(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, setup.homes.unwrap_or(BALANCERS), Network::default());
    sim.run(10 * SECOND);
    let before = sim.view_version;
    sim.run(setup.pick(10 * MINUTE, MINUTE));

    let members = sim.alive().filter_map(|(_, node)| node.roster.as_ref()).flat_map(|roster| &roster.members);
    vec![
        count("changes in member lists", Goal::ZERO, sim.view_version - before),
        count("members without a name", Goal::ZERO, members.filter(|member| member.name.is_none()).count() as u64),
    ]
}

pub(super) fn bursts(setup: &Setup, size: u32) -> Vec<Measure> {
    // Limit a burst to 500 ms, because bursts in both directions can follow each other and then last 1 s together. A
    // longer outage would be indistinguishable from a dead machine, which balancers have to notice within 2 s.
    let bursts = Bursts { good: 10 * SECOND, bad: 500 * MS, longest: 500 * MS, loss: 0.9 };
    let mut sim = converged_cluster(setup, size, BALANCERS, Network { bursts: Some(bursts), ..ordinary(0.01) });

    sim.run(setup.pick(HOUR, 5 * MINUTE));
    removals(&sim)
}

pub(super) fn churn(setup: &Setup, size: u32, time: Duration) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, BALANCERS, ordinary(0.05));

    let minutes = time.as_secs() / 60;
    for minute in 0..minutes {
        match minute % 3 {
            0 => sim.join(sim.hosts.len() as u32, BALANCERS),
            1 => {
                let host = sim.any_backend(BALANCERS);
                sim.leave(host);
                sim.run(5 * SECOND);
                sim.crash(host);
            }
            _ => {
                let host = sim.any_backend(BALANCERS);
                sim.crash(host);
            }
        }
        sim.run(55 * SECOND);
    }
    removals(&sim)
}

/// Half of all nodes, including balancers, restart at their own addresses. Some of them are marked as down in the
/// meantime, and many are gone at the same time.
pub(super) fn restart_storm(setup: &Setup, size: u32, time: Duration) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, BALANCERS, ordinary(0.01));

    let mut order: Vec<u32> = (0..size).collect();
    order.shuffle(&mut sim.rng);
    let (restarting, staying) = order.split_at(size as usize / 2);

    let mut steps = Vec::new();
    for host in restarting {
        let down_at = time.mul_f64(sim.rng.random_range(0.0..1.0));
        let down_for = MS * sim.rng.random_range(100..20_000);
        steps.extend([(down_at, *host, false), (down_at + down_for, *host, true)]);
    }
    steps.sort();

    let began = sim.now;
    for (due, host, is_start) in steps {
        let delay = began + due - sim.now;
        sim.run(delay);
        if is_start { sim.join(host, BALANCERS) } else { sim.crash(host) }
    }

    let converged = sim.converge(NEVER);
    sim.run(MINUTE);

    vec![
        // The first two counts include restarted nodes that are wrongly considered down, because the simulation treats
        // a node as healthy as soon as it runs again.
        count("healthy backends removed", Goal::ZERO, sim.false_removals),
        count("healthy members marked as down", Goal::SHOWN, sim.false_downs),
        count("identity changes of other members", Goal::ZERO, sim.identity_changes_of(|host| staying.contains(&host))),
        count(
            "identity changes of restarted members",
            Goal::SHOWN,
            sim.identity_changes_of(|host| restarting.contains(&host)),
        ),
        took("converged after the last restart", 20.0, converged),
    ]
}

pub(super) fn throttled(setup: &Setup, size: u32, time: Duration) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, BALANCERS, ordinary(0.01));

    // If the random seed is odd, the first host to be throttled is a balancer. All others are backends.
    let victim = sim.any_victim(BALANCERS);
    sim.throttle(victim);
    for _ in 1..size / 10 {
        let host = sim.any_backend(BALANCERS);
        sim.throttle(host);
    }

    sim.run(time);

    vec![
        count("healthy backends removed by healthy balancers", Goal::ZERO, sim.false_removals),
        count("healthy members marked as down by healthy ones", Goal::ZERO, sim.false_downs),
        count("identity changes of healthy members", Goal::ZERO, sim.identity_changes_of(|host| sim.is_healthy(host))),
        count(
            "identity changes of throttled members",
            Goal::SHOWN,
            sim.identity_changes_of(|host| !sim.is_healthy(host)),
        ),
    ]
}

pub(super) fn paused(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, BALANCERS, ordinary(0.01));

    let victim = sim.any_victim(BALANCERS);
    sim.pause(victim);
    sim.run(MINUTE);
    let unaware = (0..size).filter(|other| *other != victim && sim.seen(*other, victim).is_active()).count();

    sim.reset_counters();
    sim.resume(victim);
    let converged = sim.converge(NEVER);
    sim.run(MINUTE);

    vec![
        count("members that still saw the paused node as active", Goal::ZERO, unaware as u64),
        took("converged after the pause", 3.0, converged),
        count(
            "false verdicts by the paused node",
            Goal::ZERO,
            sim.false_verdicts_by.get(&victim).copied().unwrap_or_default(),
        ),
        count("healthy backends removed by others", Goal::ZERO, sim.false_removals),
        count("healthy members marked as down", Goal::ZERO, sim.false_downs),
    ]
}

/// A balancer is paused for seconds, again and again.
pub(super) fn stuttering(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, BALANCERS, ordinary(0.05));
    let victim = BALANCERS - 1;
    let mut verdicts = 0;
    let mut removed = 0;
    let mut down = 0;

    for _ in 0..setup.pick(100, 20) {
        sim.pause(victim);
        let pause = MS * sim.rng.random_range(1000..10_000);
        sim.run(pause);

        sim.reset_counters();
        sim.resume(victim);
        let running = MS * sim.rng.random_range(2000..5000);
        sim.run(running);

        verdicts += sim.false_verdicts_by.get(&victim).copied().unwrap_or_default();
        removed += sim.false_removals;
        down += sim.false_downs - sim.false_downs_of.get(&victim).copied().unwrap_or_default();
    }

    vec![
        count("false verdicts by the stuttering node", Goal::ZERO, verdicts),
        count("healthy backends removed", Goal::ZERO, removed),
        count("others marked as down", Goal::ZERO, down),
    ]
}

/// One node sends but receives nothing.
pub(super) fn deaf(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, BALANCERS, ordinary(0.01));
    let victim = sim.any_victim(BALANCERS);
    sim.network.deaf.insert(victim);
    measure_impaired(sim, victim)
}

/// One node can only communicate with the first balancer.
pub(super) fn one_link(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, BALANCERS, ordinary(0.01));
    let victim = sim.any_victim(BALANCERS);
    sim.network.only.insert(victim, 0);
    measure_impaired(sim, victim)
}

/// Measures how the host `victim`, whose network is faulty, disturbs the other members: for 5 minutes, and after its
/// network is repaired.
fn measure_impaired(mut sim: Simulation, victim: u32) -> Vec<Measure> {
    sim.set_impaired(victim, true);
    sim.run(5 * MINUTE);

    let removed = sim.false_removals;
    let down = sim.false_downs;
    let others_renewed = sim.identity_changes_of(|host| host != victim);
    let victim_renewed = sim.identity_changes_of(|host| host == victim);
    let is_marked_down = |host: u32| sim.seen(victim, host).state == Some(MemberState::Down);
    let marked_down = sim.alive().filter(|(host, _)| is_marked_down(*host)).count();

    sim.network.deaf.clear();
    sim.network.only.clear();
    sim.set_impaired(victim, false);
    sim.reset_counters();
    let converged = sim.converge(NEVER);
    sim.run(MINUTE);

    // Do not count how often the impaired host itself is marked as down: messages from before its connection was
    // restored may still cause that.
    let down_later = sim.false_downs - sim.false_downs_of.get(&victim).copied().unwrap_or_default();
    vec![
        count("others removed by healthy balancers", Goal::ZERO, removed),
        count("others marked as down by healthy members", Goal::ZERO, down),
        count("identity changes of others", Goal::ZERO, others_renewed),
        count("members that the impaired node marked as down", Goal::SHOWN, marked_down as u64),
        count("identity changes of the impaired node", Goal::SHOWN, victim_renewed),
        measure("converged after the repair", "s", Goal::SHOWN, vec![seconds(converged)]),
        count("healthy backends removed after the repair", Goal::ZERO, sim.false_removals),
        count("others marked as down after the repair", Goal::ZERO, down_later),
    ]
}

fn seconds(time: Option<Duration>) -> f64 {
    time.map_or(f64::INFINITY, |time| time.as_secs_f64())
}

/// The network is split into halves for 2 minutes.
pub(super) fn partition(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = setup.simulation(size);
    sim.keeps_pools = true;
    form_cluster(&mut sim, size, 4);

    // Give each backend an application that only it offers. During the partition, the balancers in the other half
    // cannot reach that application, but must keep its route.
    for host in 4..size {
        let mut own = offer(1, 1, 1);
        let (mut app, state) = own.apps[0].clone();
        app.name = format!("own-{host}").parse().expect("a valid name");
        app.domains = vec![format!("own-{host}.example.com").parse().expect("a valid domain")];
        own.apps.push((app, state));
        sim.input(host, Input::Offer(own));
    }
    sim.run(5 * SECOND);

    sim.network = ordinary(0.01);
    sim.network.parts = (0..size).map(|host| (host % 2) as u8).collect();
    sim.network.cut_parts = [(0, 1), (1, 0)].into();
    sim.reset_counters();
    sim.run(2 * MINUTE);

    sim.network.cut_parts.clear();
    let converged = sim.converge(NEVER);
    sim.run(MINUTE);

    let mut measures = vec![
        took("converged after the partition ended", 20.0, converged),
        count("members marked as down within a half", Goal::SHOWN, sim.false_downs),
    ];
    if sim.mode == Mode::Scrimp {
        let lost = sim.alive().map(|(_, host)| host.routes_lost).sum();
        let routes = sim.alive().filter_map(|(_, host)| Some(host.pools.as_ref()?.routes.len())).min();
        assert_eq!(routes, Some(size as usize - 3), "one route for each backend, and one for the common application");
        measures.insert(1, count("routes lost", Goal::ZERO, lost));
    }
    measures
}

/// All nodes start at the same time and find each other through the seed store.
pub(super) fn cold_start(setup: &Setup, size: u32, goal: f64) -> Vec<Measure> {
    let mut sim = setup.simulation(size);
    sim.network = Network::ordinary();
    for host in 0..size {
        sim.begin(host, BALANCERS, Seeds::Store);
    }

    let converged = sim.converge(NEVER);
    vec![took("converged", goal, converged), count("identity changes", Goal::SHOWN, sim.identity_changes())]
}

/// Measures how fast changed offers, joins and goodbyes reach all members.
pub(super) fn change(setup: &Setup, size: u32, goal: f64) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, BALANCERS, ordinary(0.01));
    let mut offers = Vec::new();
    let mut joins = Vec::new();
    let mut leaves = Vec::new();

    let intervals = |time: Option<Duration>| seconds(time) / INTERVAL.as_secs_f64();
    let newcomer = size;
    let others = move |sim: &Simulation, host: u32| -> Vec<u32> {
        sim.alive().map(|(other, _)| other).filter(|other| *other != host).collect()
    };

    for tag in 2..setup.pick(50, 5) + 2 {
        if sim.mode == Mode::Scrimp {
            let host = sim.any_backend(BALANCERS);
            let others = others(&sim, host);
            sim.input(host, Input::Offer(offer(1, 1, tag)));
            let all_have_it = |sim: &Simulation| others.iter().all(|other| sim.seen(*other, host).offer == tag);
            offers.push(intervals(sim.wait(30 * SECOND, all_have_it)));
        }

        let delay = MS * sim.rng.random_range(500..1500);
        sim.run(delay);

        sim.join(newcomer, BALANCERS);
        let others = others(&sim, newcomer);
        let sees_newcomer = |sim: &Simulation, other: &u32| sim.seen(*other, newcomer).is_active();
        sim.wait(10 * SECOND, |sim| others.iter().any(|other| sees_newcomer(sim, other)));
        joins.push(intervals(sim.wait(30 * SECOND, |sim| others.iter().all(|other| sees_newcomer(sim, other)))));
        sim.run(2 * SECOND);

        sim.leave(newcomer);
        let is_gone = |sim: &Simulation| others.iter().all(|other| !sim.seen(*other, newcomer).is_active());
        leaves.push(intervals(sim.wait(30 * SECOND, is_gone)));
        sim.run(2 * SECOND);
        sim.crash(newcomer);
    }

    let goal = Goal { p999: Some(goal), ..Goal::SHOWN };
    let mut measures = vec![
        measure("join, from the first member that sees it", "×0.2 s", goal, joins),
        measure("goodbye", "×0.2 s", goal, leaves),
    ];
    if sim.mode == Mode::Scrimp {
        measures.insert(0, measure("changed offer", "×0.2 s", goal, offers));
    }
    measures
}

/// Measures how fast five balancers learn that a backend drains.
pub(super) fn drain(setup: &Setup, size: u32) -> Vec<Measure> {
    let balancers = 5;
    let mut sim = converged_cluster(setup, size, balancers, ordinary(0.05));
    let mut times = Vec::new();

    for _ in 0..setup.pick(50, 20) {
        let host = sim.any_backend(balancers);
        let mut draining = offer(1, 1, 1);
        draining.apps[0].1 = AppState::Draining;
        sim.input(host, Input::Offer(draining));

        let all_know = |sim: &Simulation| (0..balancers).all(|balancer| sim.seen(balancer, host).is_draining);
        times.push(seconds(sim.wait(MINUTE, all_know)) * 1000.0);

        sim.run(SECOND);
        sim.input(host, Input::Offer(offer(1, 1, 1)));
        let delay = MS * sim.rng.random_range(1000..2000);
        sim.run(delay);
    }

    let goal = Goal { p99: Some(250.0), ..Goal::SHOWN };
    vec![measure("until all five balancers know it", "ms", goal, times)]
}

pub(super) fn traffic(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, BALANCERS.min(size / 2), ordinary(0.01));

    // Wait until the traffic from forming the cluster has stopped.
    sim.run(MINUTE);
    sim.reset_counters();

    // Measure for 2 minutes. Announcements go to random members, and this is long enough to even that out.
    let time = 120.0;
    sim.run(Duration::from_secs_f64(time));

    let rates = |counter: fn(&super::Counters) -> u64| -> Vec<f64> {
        sim.alive().map(|(_, host)| counter(&host.counters) as f64 / time).collect()
    };
    let kilobytes = |rates: Vec<f64>| rates.into_iter().map(|rate| rate / 1000.0).collect();
    let steady = rates(|counters| counters.bytes_out - counters.echo_bytes_out);

    vec![
        measure("sent by a node, without echoes", "kB/s", Goal::max(0.8), kilobytes(steady)),
        measure(
            "datagrams sent by a node, without echoes",
            "/s",
            Goal::SHOWN,
            rates(|counters| counters.datagrams_out - counters.echoes_out),
        ),
        measure("echoes sent by a node", "kB/s", Goal::SHOWN, kilobytes(rates(|counters| counters.echo_bytes_out))),
    ]
}

/// Returns an offer of almost 64 KiB, which is the limit.
pub(super) fn large_offer(host: u32) -> Offer {
    let make = |host: u32, length: usize| {
        let mut offer = offer(256, 0, 1);
        for (index, (app, _)) in offer.apps.iter_mut().enumerate() {
            let domain = |d: usize| format!("{:0>length$}.h{host}-{d}-{index}.example.com", "x");
            app.domains = (0..4).map(|d| domain(d).parse().expect("a valid domain")).collect();
            app.normalize();
        }
        offer
    };

    // Find the longest domain names with which the offer still fits. Use host 999, because the names contain the host
    // number, and a three-digit one is the worst case.
    static LENGTH: OnceLock<usize> = OnceLock::new();
    let length = *LENGTH.get_or_init(|| {
        let bytes = |offer: &Offer| {
            encode_apps(&offer.apps.iter().map(|(app, _)| app.clone()).collect::<Vec<_>>().into()).len()
        };
        let fits = |offer: &Offer| bytes(offer) <= OFFER_BYTES_MAX && offer.check().is_ok();
        (1..60).rev().find(|length| fits(&make(999, *length))).unwrap_or(1)
    });

    make(host, length)
}

/// All backends have offers of maximum size, which reach the balancers over TCP.
pub(super) fn metadata(setup: &Setup, backends: u32) -> Vec<Measure> {
    let mut sim = setup.simulation(backends + BALANCERS);
    sim.network = Network::ordinary();

    for host in 0..backends + BALANCERS {
        let role = if host < BALANCERS { Role::Balancer } else { Role::Backend };
        let seeds = Seeds::Fixed((0..BALANCERS).collect());
        let start = Start::new(host, role, seeds, large_offer(host));
        sim.run(20 * MS);
        sim.start(start);
    }

    let converged = sim.converge(MINUTE);
    let largest =
        measure("largest datagram", "B", Goal::max(DATAGRAM_BYTES_MAX as f64), vec![sim.largest_datagram as f64]);
    vec![took("all balancers have all offers after the last join", 5.0, converged), largest]
}

/// Measures the CPU time that the gossip protocol needs in a cluster of `size` nodes.
pub(super) fn work(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = setup.simulation(size);
    sim.seals = true;
    form_cluster(&mut sim, size, BALANCERS);

    sim.network = ordinary(0.01);
    sim.reset_counters();
    sim.measures_work = true;
    let time = setup.pick(30.0, 10.0);
    sim.run(Duration::from_secs_f64(time));

    let mut packets = 0;
    let mut spent = Duration::ZERO;
    let mut shares = Vec::new();
    for (_, host) in sim.alive() {
        packets += host.counters.datagrams_in + host.counters.datagrams_out;
        spent += host.counters.work;
        shares.push(host.counters.work.as_secs_f64() / time * 100.0);
    }

    let per_packet = spent.as_secs_f64() * 1e6 / packets.max(1) as f64;
    let share = if size <= 100 { Goal::max(0.1) } else { Goal::SHOWN };
    vec![
        measure("CPU time per packet, encryption included", "µs", Goal::max(20.0), vec![per_packet]),
        measure("CPU time of a node, share of one core", "%", share, shares),
    ]
}

/// Backends restart at their own addresses, before or after they are marked as down. One in three restarts twice in a
/// row.
pub(super) fn restart(setup: &Setup) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, 10, BALANCERS, ordinary(0.01));

    let mut after = |clock_back: Duration| -> Vec<f64> {
        let round = |round| {
            let host = sim.any_backend(BALANCERS);
            sim.crash(host);
            let down_for = MS * sim.rng.random_range(100..20_000);
            sim.run(down_for);

            let start = |sim: &mut Simulation| {
                let seeds = Seeds::Fixed((0..BALANCERS).collect());
                sim.start(Start { clock_back, ..Start::new(host, Role::Backend, seeds, offer(1, 1, 1)) });
            };
            start(&mut sim);
            if round == 2 {
                let uptime = MS * sim.rng.random_range(1..500);
                sim.run(uptime);
                sim.crash(host);
                start(&mut sim);
            }

            let converged = seconds(sim.converge(MINUTE));
            sim.run(10 * SECOND);
            converged
        };
        (0..3).map(round).collect()
    };

    vec![
        measure("converged after restart", "s", Goal::max(5.0), after(Duration::ZERO)),
        measure("converged after restart with clock 1 h back", "s", Goal::max(5.0), after(HOUR)),
    ]
}

/// The whole cluster restarts: backends at their old addresses, balancers at new ones. The seed store is full of old
/// addresses.
pub(super) fn cluster_restart(setup: &Setup) -> Vec<Measure> {
    let mut sim = setup.simulation(20);
    sim.network = Network::ordinary();
    (0..20).for_each(|host| sim.begin(host, BALANCERS, Seeds::Store));
    let _ = sim.converge(NEVER);
    sim.run(MINUTE);

    (0..20).for_each(|host| sim.crash(host));
    for old in 500..520 {
        sim.store.leave_stale(old, address_of(old));
    }
    sim.run(10 * SECOND);

    (3..20).for_each(|host| sim.begin(host, BALANCERS, Seeds::Store));
    for host in 30..30 + BALANCERS {
        sim.start(Start::new(host, Role::Balancer, Seeds::Store, Offer::default()));
    }

    vec![took("converged after all nodes restarted", 30.0, sim.converge(NEVER))]
}

/// The backends start a minute before the balancers, which are their only seeds.
pub(super) fn late_balancers(setup: &Setup) -> Vec<Measure> {
    let mut sim = setup.simulation(10);
    sim.network = Network::ordinary();

    (BALANCERS..10).for_each(|host| sim.join(host, BALANCERS));
    sim.run(MINUTE);

    (0..BALANCERS).for_each(|host| sim.join(host, BALANCERS));
    vec![took("converged after the balancers started", 6.0, sim.converge(MINUTE))]
}

/// A backend is cut off while all other nodes restart at their own addresses.
pub(super) fn left_behind(setup: &Setup) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, 10, BALANCERS, ordinary(0.01));

    let victim = sim.any_backend(BALANCERS);
    sim.network.parts = (0..10).map(|host| u8::from(host == victim)).collect();
    sim.network.cut_parts = [(0, 1), (1, 0)].into();

    for host in (0..10).filter(|host| *host != victim) {
        sim.crash(host);
        sim.run(SECOND);
        sim.join(host, BALANCERS);
        sim.run(5 * SECOND);
    }

    sim.network.cut_parts.clear();
    vec![took("converged after the connection was restored", 20.0, sim.converge(NEVER))]
}

/// Three of five nodes die at once: two balancers and one backend. The two survivors then hear too few members to mark
/// any as down in the usual way.
pub(super) fn most_die(setup: &Setup) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, 5, BALANCERS, ordinary(0.01));

    [1, 2, 4].into_iter().for_each(|host| sim.crash(host));
    let is_out = |sim: &Simulation| sim.seen(0, 4).is_removed || sim.seen(0, 4).state.is_none();
    let out = sim.wait(NEVER, is_out);
    let converged = sim.converge(MINUTE).zip(out).map(|(later, out)| later + out);
    sim.run(MINUTE);

    vec![
        took("the dead backend is out of rotation", 2.0, out),
        took("dead members are marked as down", 30.0, converged),
        count("the healthy backend removed", Goal::ZERO, sim.false_removals),
    ]
}

/// The network transports nothing for a minute, for example because a switch restarts.
pub(super) fn blackout(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = setup.simulation(size);
    sim.keeps_pools = true;
    form_cluster(&mut sim, size, BALANCERS);

    sim.network = Network { loss: 1.0, ..Network::ordinary() };
    sim.run(MINUTE);

    sim.reset_counters();
    sim.network.loss = 0.01;
    let converged = sim.converge(NEVER);
    sim.run(MINUTE);

    let mut measures = vec![
        took("converged after the outage", 20.0, converged),
        count("healthy backends removed after the outage", Goal::ZERO, sim.false_removals),
    ];
    if sim.mode == Mode::Scrimp {
        let lost = sim.alive().map(|(_, host)| host.routes_lost).sum();
        measures.push(count("routes lost", Goal::ZERO, lost));
    }
    measures
}

/// The seed store fails for minutes and is slow afterwards.
pub(super) fn store_failing(setup: &Setup) -> Vec<Measure> {
    let mut sim = setup.simulation(10);
    sim.network = Network::ordinary();
    (0..9).for_each(|host| sim.begin(host, BALANCERS, Seeds::Store));
    let _ = sim.converge(NEVER);
    sim.reset_counters();

    sim.store.health = Health::Fails;
    sim.run(setup.pick(10 * MINUTE, 2 * MINUTE));
    let removed = sim.false_removals + sim.false_downs;

    sim.begin(9, BALANCERS, Seeds::Store);
    sim.run(MINUTE);
    sim.store.health = Health::Slow(10 * SECOND);
    let converged = sim.converge(NEVER);

    vec![
        count("members lost while the store fails", Goal::ZERO, removed),
        took("converged with a new node once the store responds", 30.0, converged),
    ]
}

/// Two nodes use the same address.
pub(super) fn duplicate_address(setup: &Setup) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, 10, BALANCERS, ordinary(0.01));
    let victim = 5;
    let twin = 10;

    sim.set_impaired(victim, true);
    let seeds = Seeds::Fixed((0..BALANCERS).collect());
    sim.start(Start { twin_of: Some(victim), ..Start::new(twin, Role::Backend, seeds, offer(1, 1, 1)) });
    sim.set_impaired(twin, true);
    sim.run(setup.pick(5 * MINUTE, MINUTE));

    let removed = sim.false_removals;
    let down = sim.false_downs;
    let renewed = sim.identity_changes();
    let busiest = sim.alive().map(|(_, host)| host.counters.bytes_out - host.counters.echo_bytes_out).max();
    let busiest = busiest.unwrap_or_default() as f64 / 1000.0 / setup.pick(300.0, 60.0);

    let has_warned = |host: &super::Host| host.counters.times_contested > 0;
    let twins = [victim, twin];
    let silent_twins = twins.iter().filter(|host| !sim.host(**host).is_some_and(has_warned)).count();
    let other_warnings = sim.alive().filter(|(at, host)| !twins.contains(at) && has_warned(host)).count();

    sim.crash(twin);
    sim.twins.clear();
    sim.set_impaired(victim, false);

    vec![
        count("others removed", Goal::ZERO, removed),
        count("others marked as down", Goal::ZERO, down),
        count("identity changes", Goal::SHOWN, renewed),
        count("nodes at the address that do not warn", Goal::ZERO, silent_twins as u64),
        count("other nodes that warn", Goal::ZERO, other_warnings as u64),
        measure("sent by the busiest node, without echoes", "kB/s", Goal::SHOWN, vec![busiest]),
        took("converged after one of the two ended", 30.0, sim.converge(NEVER)),
    ]
}

/// Newcomers join a cluster with dead members, which must not appear alive again.
pub(super) fn ghosts(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = converged_cluster(setup, size, BALANCERS, ordinary(0.05));

    let mut dead = Vec::new();
    for _ in 0..size / 5 {
        let host = sim.any_backend(BALANCERS);
        sim.crash(host);
        dead.push(host);
        sim.run(SECOND);
    }
    sim.run(MINUTE);

    let mut seen = 0;
    for round in 0..setup.pick(120, 20) {
        // Add a newcomer, because it accepts everything that other members gossip, and so could bring a dead member
        // back.
        sim.join(size + round, BALANCERS);
        sim.run(20 * SECOND);

        seen += sim.alive().map(|(_, host)| host.ghosts as u64).sum::<u64>();
        let is_seen = |host: u32| sim.alive().filter(|(other, _)| sim.seen(*other, host).is_active()).count() as u64;
        if sim.mode == Mode::PlainFoca {
            seen += dead.iter().map(|host| is_seen(*host)).sum::<u64>();
        }

        sim.leave(size + round);
        sim.run(10 * SECOND);
        sim.crash(size + round);
    }

    vec![count("dead members seen as alive", Goal::ZERO, seen)]
}

/// Replaces the cluster key: all nodes add the new one, then prefer it, then remove the old one, each time in random
/// order. One node is late. It learns the new key only after the others prefer it, just before they remove the old one.
pub(super) fn key_rotation(setup: &Setup, size: u32) -> Vec<Measure> {
    let mut sim = setup.simulation(size);
    sim.seals = true;
    sim.invites = false;
    form_cluster(&mut sim, size, BALANCERS);

    sim.network = ordinary(0.01);
    sim.network.doubled = 0.0;
    sim.reset_counters();

    let late = sim.any_victim(BALANCERS);
    for keys in [&[1, 2][..], &[2, 1], &[2]] {
        let mut order: Vec<u32> = (0..size).filter(|host| *host != late).collect();
        order.shuffle(&mut sim.rng);
        if keys.len() == 1 {
            // One node has not got the new key yet, although all others prefer it. Give it that key before the old one
            // is removed.
            sim.change_keys(late, &[2, 1]);
            sim.run(MINUTE);
            order.push(late);
            order.shuffle(&mut sim.rng);
        }

        for host in order {
            let delay = MS * sim.rng.random_range(0..2000);
            sim.run(delay);
            sim.change_keys(host, keys);
        }

        // Let the last datagrams arrive.
        sim.run(MINUTE);
    }

    let refused = sim.alive().map(|(_, host)| host.counters.refused).sum();
    let mut measures = vec![count("datagrams refused", Goal::ZERO, refused)];
    measures.extend(removals(&sim));
    measures
}
