//! Simulates balancers, their network and a webhook. A failure prints its seed.

use std::ops::Range;

use scrimp_model::alert::Harm;
use scrimp_model::testing::{quick_or_usual, seeds, test_seed};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_hours(1);
const STEP: Duration = Duration::from_millis(250);
/// Time without contact after which the gossip considers a balancer silent.
const SILENCE: Duration = Duration::from_millis(1500);
const BOTH: [News; 2] = [News::Problem, News::Resolved];

fn app(name: &str) -> Subject {
    Subject::Site(name.to_owned().into(), Harm::Down)
}

fn name(index: usize) -> NodeName {
    format!("lb{index}").parse().unwrap()
}

struct Process {
    core: Core,
    started: Duration,
    /// The alert that is being posted to the webhook, and when that request began.
    post: Option<(Message, Duration)>,
    /// The uptime at which this process last reached the webhook.
    reached: Option<Duration>,
    /// For each other balancer: when this process last heard from it, and the last state that it received from it.
    heard: BTreeMap<usize, (Duration, Option<AlertState>)>,
}

#[derive(Default)]
struct Machine {
    process: Option<Process>,
    /// The old balancer process after an upgrade. It only finishes its pending request to the webhook.
    replaced: Option<Process>,
    file: Ledger,
    has_no_webhook: bool,
    is_stopping: bool,
    is_not_ready: bool,
    /// Whether this machine cannot reach the webhook, so that its posts fail.
    is_offline: bool,
    reaches_remote_backend: bool,
    /// Whether the alert states of the other balancers never arrive, although the gossip reaches them.
    is_deaf: bool,
    /// The side of a network partition. Machines on different sides cannot reach each other.
    side: u8,
    /// The index of a machine that this machine cannot reach, although both are on the same side of the partition.
    misses: Option<usize>,
    /// Problems that only this balancer has.
    problems: BTreeSet<Subject>,
}

struct World {
    random: fastrand::Rng,
    time: Duration,
    step: Duration,
    after: Duration,
    /// The duration of a request to the webhook. The webhook receives the message after half of this time.
    post_time: Duration,
    machines: Vec<Machine>,
    /// The problems that every simulated balancer currently detects.
    problems: BTreeSet<Subject>,
    /// The thing that the problems wait for, unless their subjects imply it.
    awaited: Option<Awaited>,
    evidence: BTreeMap<Awaited, Evidence>,
    attempts: Vec<Duration>,
    /// The time, the sender and the content of each message that has arrived.
    received: Vec<(Duration, usize, Message)>,
}

impl World {
    fn new(seed: u64, balancers: usize) -> Self {
        println!("seed {seed}");
        let mut world = Self {
            random: fastrand::Rng::with_seed(seed),
            time: HOUR * 1000,
            step: STEP,
            after: SECOND * 5,
            post_time: SECOND,
            machines: (0..balancers).map(|_| Machine::default()).collect(),
            problems: BTreeSet::new(),
            awaited: None,
            evidence: BTreeMap::from([(Awaited::site("web"), Evidence::Seen)]),
            attempts: Vec::new(),
            received: Vec::new(),
        };

        for index in 0..balancers {
            world.start(index);
        }
        world
    }

    fn start(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let core = Core::new(name(index), NodeId(index as u64), &machine.file, self.time, self.random.u64(..));
        machine.process = Some(Process { core, started: self.time, post: None, reached: None, heard: BTreeMap::new() });
        machine.is_stopping = false;
    }

    fn kill(&mut self, index: usize) {
        self.machines[index].process = None;
    }

    fn upgrade(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        machine.replaced = machine.process.take().filter(|old| old.post.is_some()).or_else(|| machine.replaced.take());
        self.start(index);
    }

    /// Stops a balancer gracefully.
    fn stop(&mut self, index: usize) {
        self.machines[index].is_stopping = true;
        self.run(self.post_time + SECOND);
        self.kill(index);
    }

    fn core(&mut self, index: usize) -> &mut Core {
        &mut self.machines[index].process.as_mut().unwrap().core
    }

    fn set_outage(&mut self, is_down: bool) {
        self.problems = is_down.then(|| app("web")).into_iter().collect();
    }

    fn seconds(&mut self, range: Range<u32>) -> Duration {
        SECOND * self.random.u32(range)
    }

    fn run(&mut self, duration: Duration) {
        let end = self.time + duration;
        while self.time < end {
            self.time += self.step;
            for index in 0..self.machines.len() {
                if let Some(mut old) = self.machines[index].replaced.take() {
                    self.advance_post(index, &mut old);
                    self.machines[index].replaced = old.post.is_some().then_some(old);
                }

                if let Some(mut process) = self.machines[index].process.take() {
                    self.listen(index, &mut process);
                    self.update(index, &mut process);
                    self.advance_post(index, &mut process);
                    self.machines[index].process = Some(process);
                }
            }
        }
    }

    /// Delivers the alert states of the other balancers to the balancer `index`. A state arrives up to two simulation
    /// steps late.
    fn listen(&mut self, index: usize, process: &mut Process) {
        let own = &self.machines[index];
        let is_due = (self.time.as_millis() / self.step.as_millis()).is_multiple_of(2);

        for (other, machine) in self.machines.iter().enumerate().filter(|(_, machine)| machine.side == own.side) {
            let Some(peer) = &machine.process else { continue };
            if own.misses == Some(other) {
                continue;
            }

            let (at, state) = process.heard.entry(other).or_default();
            if self.time > *at + SILENCE.max(self.step) {
                *state = None;
            }
            *at = self.time;

            if !own.is_deaf && (is_due || self.random.bool()) {
                *state = Some(peer.core.state().clone());
            }
        }
    }

    fn update(&mut self, index: usize, process: &mut Process) {
        let machine = &self.machines[index];
        let heard = process.heard.iter().filter(|(_, (at, _))| self.time <= *at + SILENCE);
        let peers = heard.map(|(other, (_, state))| Peer {
            name: name(*other),
            id: NodeId(*other as u64),
            is_ready: true,
            state: state.clone(),
        });

        // Simulate that a new process needs 2 s before it detects any problem.
        let uptime = self.time - process.started;
        let finding = |subject: &Subject| {
            let awaited =
                self.awaited.clone().or_else(|| subject.awaited()).unwrap_or_else(|| Awaited::Observer(name(index)));

            // Subjects such as `a-1` and `a-2` have the same key.
            let owner = KeyOwner::named(subject.to_string().split('-').next().unwrap()).into();
            Finding { subject: subject.clone(), awaited, owner, sentence: "x".into(), is_tentative: false }
        };
        let findings = if uptime > SECOND * 2 {
            self.problems.union(&machine.problems).map(finding).collect()
        } else {
            Vec::new()
        };

        if !machine.is_offline {
            process.reached = Some(uptime);
        }
        let view = View {
            now: Now { uptime, clock: self.time },
            after: self.after,
            can_send: !machine.has_no_webhook && !machine.is_stopping,
            has_sender: self.machines.iter().any(|machine| !machine.has_no_webhook),
            webhook_reached: process.reached,
            reaches_remote_backend: machine.reaches_remote_backend,
            is_ready: !machine.is_not_ready,
            findings,
            evidence: self.evidence.clone(),
            peers: peers.collect(),
        };

        if process.core.is_settling() {
            process.core.merge(&machine.file, self.time);
        }
        if let Some(message) = process.core.update(&view) {
            self.attempts.push(self.time);
            assert!(process.post.replace((message, self.time)).is_none());
        }
    }

    fn advance_post(&mut self, index: usize, process: &mut Process) {
        let machine = &mut self.machines[index];
        if let Some((message, began)) = process.post.take() {
            let now = Now { uptime: self.time - process.started, clock: self.time };
            let arrival = began + self.post_time / 2;
            if !machine.is_offline && (arrival..arrival + self.step).contains(&self.time) {
                self.received.push((self.time, index, message.clone()));
            }

            if machine.is_offline || self.time >= began + self.post_time {
                process.core.posted(&message, !machine.is_offline, now);
            } else {
                process.post = Some((message, began));
            }
        }

        machine.file.merge(&process.core.state().ledger, self.time);
    }

    /// Returns the kinds of the messages about a subject that the webhook has received, in order.
    fn told(&self, subject: &Subject) -> Vec<News> {
        let messages = self.received.iter().map(|(_, _, message)| message);
        let is_about = |message: &&Message| message.alerts.iter().any(|alert| alert.subject == *subject);
        messages.filter(is_about).map(|message| message.news).collect()
    }

    /// Simulates an outage of 20 s, and calls `event` after `steps` steps. Returns the messages received about the
    /// outage.
    fn outage_with(&mut self, steps: u32, event: impl FnOnce(&mut Self)) -> Vec<News> {
        let mut event = Some(event);
        self.run(SECOND * 3);

        for step in 0..OUTAGE_STEPS {
            self.set_outage(step < 80);
            if step == steps
                && let Some(event) = event.take()
            {
                event(self);
            }
            self.run(STEP);
        }

        self.run(SECOND * 25);
        self.told(&app("web"))
    }
}

/// Number of steps from the beginning of an outage until after its recovery has been sent.
const OUTAGE_STEPS: u32 = 120;

/// Returns the times at which tests inject a fault, as numbers of simulation steps since an outage began.
fn fault_steps() -> impl Iterator<Item = u32> {
    (0..OUTAGE_STEPS).step_by(quick_or_usual(11, 1))
}

#[test]
fn lowest_name_sends_one_message_and_one_recovery() {
    for balancers in 1..=4 {
        let mut world = World::new(balancers as u64, balancers);
        let began = world.time + SECOND * 3;
        assert_eq!(world.outage_with(0, |_| {}), BOTH);

        let [(problem, 0, _), (resolved, 0, _)] = world.received[..] else { panic!("{:?}", world.received) };
        for delay in [problem - began, resolved - began - SECOND * 20] {
            assert!((world.after..world.after + SECOND * 3).contains(&delay), "{delay:?}");
        }
    }
}

#[test]
fn kill_of_the_sender_at_any_moment_loses_nothing() {
    for (balancers, pause) in [(1, Some(1)), (2, None), (2, Some(0)), (2, Some(8)), (3, Some(20))] {
        for steps in fault_steps() {
            let mut world = World::new(steps.into(), balancers);
            let mut killed = Duration::ZERO;
            let mut told = world.outage_with(steps, |world| {
                killed = world.time;
                world.kill(0);
                if let Some(seconds) = pause {
                    world.run(SECOND * seconds);
                    world.start(0);
                }
            });

            // Allow a duplicate alert if its sender was killed before the other balancers could learn that the webhook
            // had received it.
            let is_delivering = |(at, _, _): &(Duration, usize, Message)| (*at..=*at + SECOND).contains(&killed);
            if world.received.iter().any(is_delivering) {
                told.dedup();
            }
            assert_eq!(told, BOTH, "{balancers} balancers, pause {pause:?}");
        }
    }
}

#[test]
fn restart_or_upgrade_at_any_moment_repeats_nothing() {
    for (balancers, is_upgrade) in [(1, false), (1, true), (2, false), (2, true)] {
        for steps in fault_steps() {
            let mut world = World::new(steps.into(), balancers);
            world.post_time = SECOND * world.random.u32(1..=4);

            let told = world.outage_with(steps, |world| {
                if is_upgrade {
                    return world.upgrade(0);
                }
                world.stop(0);
                world.start(0);
            });

            assert_eq!(told, BOTH, "{balancers} balancers, upgrade: {is_upgrade}");
        }
    }
}

#[test]
fn newcomer_with_a_lower_name_repeats_nothing() {
    for steps in fault_steps() {
        let mut world = World::new(steps.into(), 3);
        world.post_time = SECOND * 8;
        world.kill(0);

        assert_eq!(world.outage_with(steps, |world| world.start(0)), BOTH);
    }
}

#[test]
fn last_message_is_true_after_partitions_and_kills() {
    for seed in seeds(40) {
        let mut world = World::new(seed, 3);
        world.run(SECOND * 3);

        for _ in 0..12 {
            let index = world.random.usize(..3);
            match world.random.u8(..6) {
                0 => world.machines[index].side = world.random.u8(..2),
                1 if world.machines[index].process.as_ref().is_some_and(|process| process.post.is_none()) => {
                    world.kill(index);
                }
                2 => world.upgrade(index),
                3 => world.machines[index].is_offline ^= true,
                _ => world.set_outage(world.problems.is_empty()),
            }

            let pause = world.seconds(0..25);
            world.run(pause);
        }

        for index in 0..3 {
            world.machines[index].side = 0;
            world.machines[index].is_offline = false;
            world.upgrade(index);
        }
        world.set_outage(true);
        world.run(MINUTE);
        world.set_outage(false);
        world.run(MINUTE);

        if world.received.len() >= MESSAGES_PER_HOUR {
            world.step = SECOND * 5;
            world.post_time = Duration::ZERO;
            world.run(HOUR);
        }

        let told = world.told(&app("web"));
        assert_eq!((told.first(), told.last()), (Some(&News::Problem), Some(&News::Resolved)));
        assert!(world.machines.iter().all(|machine| machine.file.alerts().is_empty()));
    }
}

#[test]
fn week_of_deploys_drains_and_notices_sends_nothing() {
    let mut world = World::new(test_seed(), 3);
    world.step = SECOND * 5;
    world.after = MINUTE;

    let end = world.time + HOUR * 24 * quick_or_usual(1, 7);
    while world.time < end {
        let index = world.random.usize(..3);
        let pause = world.seconds(5..50);
        match world.random.u8(..4) {
            // The only backend of an application restarts.
            0 => world.set_outage(true),
            // A balancer reboots, and is silent meanwhile.
            1 => {
                world.kill(index);
                world.problems.insert(Subject::Balancer(name(index)));
            }
            // A spot instance gets its termination notice. Its replacement starts with an empty disk.
            2 => {
                world.stop(index);
                world.machines[index].file = Ledger::default();
            }
            _ => world.upgrade(index),
        }
        world.run(pause);

        world.problems.clear();
        if world.machines[index].process.is_none() {
            world.start(index);
        }
        let pause = world.seconds(65..1800);
        world.run(pause);
    }

    assert_eq!(world.attempts.len(), 0);
}

#[test]
fn problem_that_returns_within_after_adds_up() {
    for (calm_seconds, expected) in [(3, &BOTH[..]), (11, &[])] {
        let mut world = World::new(0, 2);
        world.after = SECOND * 10;
        world.run(SECOND * 3);

        for _ in 0..5 {
            world.set_outage(true);
            world.run(SECOND * 9);
            world.set_outage(false);
            world.run(SECOND * calm_seconds);
        }
        assert_eq!(world.told(&app("web")), expected[..expected.len() / 2]);

        world.run(MINUTE);
        assert_eq!(world.told(&app("web")), expected);
    }
}

#[test]
fn problem_of_one_balancer_is_sent_by_another() {
    let mut world = World::new(0, 3);
    let ports = Subject::Part("ports".to_owned().into(), name(2));
    world.machines[0].has_no_webhook = true;
    world.machines[2].problems.insert(ports.clone());
    world.run(MINUTE);

    world.kill(2);
    world.run(MINUTE);
    assert_eq!(world.told(&ports), [News::Problem], "a dead balancer has solved nothing");

    world.machines[2].problems.clear();
    world.start(2);
    world.run(MINUTE);
    assert_eq!(world.told(&ports), BOTH);
    assert!(world.received.iter().all(|(_, sender, _)| *sender == 1));
}

#[test]
fn next_balancer_sends_if_the_first_cannot() {
    for is_deaf in [false, true] {
        let mut world = World::new(0, 2);
        world.machines[0].is_deaf = is_deaf;
        world.machines[0].is_offline = !is_deaf;

        world.machines[1].problems.insert(app("web"));
        world.run(MINUTE);
        world.machines[1].problems.clear();
        world.run(MINUTE * 2);

        assert_eq!(world.told(&app("web")), BOTH);
    }
}

#[test]
fn failed_post_is_retried_with_backoff_and_outlives_its_problem() {
    let mut world = World::new(0, 1);
    world.machines[0].is_offline = true;
    world.outage_with(0, |_| {});
    world.run(MINUTE * 20);

    let pauses: Vec<u64> = world.attempts.windows(2).map(|pair| (pair[1] - pair[0]).as_secs()).collect();
    assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);

    world.machines[0].is_offline = false;
    world.run(MINUTE * 6);
    assert_eq!(world.told(&app("web")), BOTH);
}

#[test]
fn messages_beyond_the_limit_are_collected() {
    let mut world = World::new(0, 2);
    let subjects: Vec<Subject> = (0..20).map(|number| Subject::Shared(number.to_string().into())).collect();

    for (number, subject) in subjects.iter().enumerate() {
        world.problems = BTreeSet::from([subject.clone()]);
        world.run(SECOND * 30);
        if number == 10 {
            world.kill(0);
        }
    }
    world.problems.clear();

    assert_eq!(world.received.len(), MESSAGES_PER_HOUR, "the limit holds for the successor too");
    assert!(world.received[MESSAGES_PER_HOUR - 1].2.reaches_limit);

    world.step = SECOND;
    world.run(HOUR);
    assert!(subjects.iter().all(|subject| world.told(subject) == BOTH));
    assert!(world.received.len() <= MESSAGES_PER_HOUR + 3, "{}", world.received.len());
}

#[test]
fn hundred_problems_share_one_message() {
    let mut world = World::new(0, 3);
    world.problems = (0..100).map(|number| Subject::Shared(number.to_string().into())).collect();
    world.run(SECOND * 20);

    world.problems.clear();
    world.run(SECOND * 20);
    assert_eq!((world.received.len(), world.told(&overflow())), (2, BOTH.into()));
}

#[test]
fn restart_resolves_no_overflow_alert() {
    let mut world = World::new(0, 1);
    world.problems = (0..100).map(|number| Subject::Shared(number.to_string().into())).collect();
    world.run(SECOND * 20);

    world.kill(0);
    world.problems.clear();
    world.start(0);
    world.run(SECOND * 60);
    assert_eq!(world.told(&overflow()), [News::Problem]);
}

#[test]
fn alerts_of_one_key_leave_room_for_another() {
    let mut world = World::new(0, 2);

    // The sites of the flood vanish after their alerts, which therefore stay open.
    for round in 0..3 {
        world.problems = (0..30).map(|number| app(&format!("flood-{round}-{number}"))).collect();
        world.run(SECOND * 20);
    }

    world.problems.insert(app("web"));
    world.run(SECOND * 20);
    assert_eq!(world.told(&app("web")), [News::Problem]);
}

#[test]
fn open_overflow_alert_hides_no_later_problem() {
    let mut world = World::new(0, 2);
    let shared = |name: String| Subject::Shared(name.into());

    // Many keys fill the ledger.
    world.problems = (0..100).map(|number| shared(format!("flood{number}"))).collect();
    world.run(SECOND * 20);
    let before = world.received.len();

    world.problems.insert(shared("worker mail".to_owned()));
    world.run(SECOND * 20);
    assert_eq!(world.received.len(), before + 1);

    let alert = world.machines[0].file.get(&overflow()).unwrap();
    assert!(alert.text.to_string().starts_with("worker mail"), "{}", alert.text);
}

#[test]
fn application_that_vanishes_is_down_until_it_returns() {
    for (seconds, expected) in [(10, &[][..]), (59, &BOTH)] {
        let mut world = World::new(0, 2);
        world.step = SECOND;
        world.after = MINUTE * 2;

        world.set_outage(true);
        world.run(SECOND * seconds);
        world.set_outage(false);

        let evidence = std::mem::take(&mut world.evidence);
        world.run(HOUR * 2);
        assert_eq!(world.told(&app("web")), expected[..expected.len() / 2]);

        world.evidence = evidence;
        world.run(MINUTE * 3);
        assert_eq!(world.told(&app("web")), expected);
    }
}

#[test]
fn silent_balancer_recovers_by_return_or_replacement_only() {
    for (returning, expected) in [(Some(0), &BOTH[..]), (Some(2), &BOTH), (None, &[News::Problem])] {
        let mut world = World::new(0, 3);
        let silent = Subject::Balancer(name(0));
        world.step = SECOND;

        world.kill(0);
        world.kill(2);
        world.problems.insert(silent.clone());
        world.run(MINUTE);

        // The surviving balancer restarts. It then no longer knows the silent balancer, and so stops reporting it as a
        // problem.
        world.upgrade(1);
        world.problems.clear();
        world.run(MINUTE);
        assert_eq!(world.told(&silent), [News::Problem]);

        if let Some(index) = returning {
            world.start(index);
        }
        world.run(HOUR * 2);
        assert_eq!(world.told(&silent), expected);
        assert_eq!(world.core(1).unresolved().count(), usize::from(returning.is_none()));
    }
}

#[test]
fn known_balancer_that_becomes_ready_replaces_no_other() {
    let mut world = World::new(0, 3);
    let silent = Subject::Balancer(name(0));
    world.kill(0);
    world.kill(2);
    world.machines[1].is_not_ready = true;
    world.problems.extend([silent.clone(), Subject::Balancer(name(2))]);
    world.run(MINUTE);

    // The other two recover, and the problem of the first one expires.
    world.machines[1].is_not_ready = false;
    world.start(2);
    world.problems.clear();
    world.run(MINUTE);
    assert_eq!(world.told(&silent), [News::Problem]);
    assert_eq!(world.told(&Subject::Balancer(name(2))), BOTH);
}

#[test]
fn cut_off_balancer_blames_no_other() {
    for (cut, healthy) in [(0, 1), (1, 0)] {
        let mut world = World::new(0, 2);
        world.after = SECOND * 10;
        world.run(SECOND * 3);

        world.machines[cut].side = 1;
        world.machines[cut].is_offline = true;
        world.machines[cut].problems.extend([Subject::Balancer(name(healthy)), app("web")]);
        world.machines[healthy].problems.insert(Subject::Balancer(name(cut)));
        world.run(SECOND * 25);

        // The cut-off balancer can reach the webhook again before its gossip has reconnected, so it still considers the
        // healthy balancer silent.
        world.machines[cut].is_offline = false;
        world.run(SECOND * 4);

        world.machines[cut].side = 0;
        world.machines.iter_mut().for_each(|machine| machine.problems.clear());
        world.run(MINUTE);

        assert_eq!(world.told(&Subject::Balancer(name(cut))), BOTH);
        assert!(world.told(&Subject::Balancer(name(healthy))).is_empty() && world.told(&app("web")).is_empty());
    }
}

#[test]
fn death_of_the_balancer_with_the_webhook_is_told_after_its_return() {
    let mut world = World::new(0, 2);
    let silent = Subject::Balancer(name(0));

    world.kill(0);
    world.machines[1].is_offline = true;
    world.machines[1].reaches_remote_backend = true;
    world.machines[1].problems.insert(silent.clone());
    world.run(MINUTE * 2);

    world.start(0);
    world.machines[1].is_offline = false;
    world.machines[1].problems.clear();
    world.run(MINUTE * 6);
    assert_eq!(world.told(&silent), BOTH);
}

#[test]
fn last_balancer_sends_when_the_webhook_is_back() {
    let mut world = World::new(0, 2);
    let silent = Subject::Balancer(name(0));

    world.kill(0);
    world.machines[1].is_offline = true;
    world.problems.extend([silent.clone(), app("web")]);
    world.run(MINUTE * 2);

    // While the webhook is unreachable, the route of the failed application expires, so the balancer no longer detects
    // that the application is down.
    world.problems.remove(&app("web"));
    world.evidence.clear();
    world.run(MINUTE);

    world.machines[1].is_offline = false;
    world.run(SECOND * 10);
    assert_eq!([world.told(&silent), world.told(&app("web"))], [[News::Problem]; 2]);
}

#[test]
fn site_that_is_deleted_during_its_outage_causes_no_alert() {
    let mut world = World::new(0, 1);
    world.after = MINUTE * 5;
    world.problems.insert(app("web"));
    world.run(MINUTE * 2);

    world.problems.clear();
    world.evidence.insert(Awaited::site("web"), Evidence::Retired);
    world.run(SECOND * 30);
    world.evidence.clear();
    world.run(MINUTE * 10);
    assert_eq!(world.told(&app("web")), []);
}

#[test]
fn suspended_sender_repeats_nothing() {
    let mut world = World::new(0, 2);
    let told = world.outage_with(22, |world| {
        let suspended = world.machines[0].process.take();
        world.run(SECOND * 20);
        world.machines[0].process = suspended;

        // Keep the resumed balancer isolated for a moment, because its gossip needs time to find the other balancer
        // again.
        world.machines[0].side = 1;
        world.run(SECOND * 3);
        world.machines[0].side = 0;
    });
    assert_eq!(told, BOTH);
}

#[test]
fn cut_between_two_of_three_balancers_is_one_message() {
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        let mut world = World::new(0, 3);
        world.run(SECOND * 3);

        for (own, missed) in [(one, other), (other, one)] {
            world.machines[own].misses = Some(missed);
            world.machines[own].problems.insert(Subject::Balancer(name(missed)));
        }
        world.run(MINUTE * 2);
        assert_eq!(world.received.len(), 1);

        for machine in &mut world.machines {
            machine.misses = None;
            machine.problems.clear();
        }
        world.run(MINUTE);
        assert_eq!([one, other].map(|index| world.told(&Subject::Balancer(name(index)))), [BOTH; 2]);
    }
}

#[test]
fn nothing_holds_back_the_first_message_about_an_outage() {
    let mut world = World::new(0, 2);
    world.problems.extend([app("staging"), Subject::Site("web".to_owned().into(), Harm::Pages)]);

    // Raise enough minor problems to use up the hourly limit of messages, and then to fill the list of active alerts.
    for number in 0..30 {
        world.problems.insert(Subject::Shared(number.to_string().into()));
        world.run(SECOND * 10);
    }
    assert_eq!(world.received.len(), MESSAGES_PER_HOUR);

    for is_down in [true, false].repeat(3) {
        world.set_outage(is_down);
        world.run(SECOND * 15);
        assert_eq!(world.told(&app("web")), [News::Problem], "a relapse waits for the limit");
    }
}

#[test]
fn broken_page_hides_no_second_outage() {
    let mut world = World::new(0, 1);
    world.machines[0].problems.insert(Subject::Site("web".to_owned().into(), Harm::Pages));
    world.outage_with(0, |_| {});
    assert_eq!(world.outage_with(0, |_| {}), BOTH.repeat(2));
}

/// Returns two balancers that have sent an alert which waits for `awaited`, and its subject. Its problem has disappeared
/// since, and so has all evidence.
fn vanished_problem(awaited: &Awaited) -> (World, Subject) {
    let mut world = World::new(0, 2);
    let subject = Subject::Shared("thing".to_owned().into());
    world.awaited = Some(awaited.clone());
    world.problems.insert(subject.clone());
    world.run(SECOND * 20);

    world.problems.clear();
    world.evidence = BTreeMap::from([(awaited.clone(), Evidence::Missing)]);
    world.run(SECOND * 20);
    (world, subject)
}

fn awaited_things() -> [Awaited; 4] {
    let node: NodeName = "web-1".parse().unwrap();
    [
        Awaited::site("web"),
        Awaited::Worker("mail".parse().unwrap(), node.clone()),
        Awaited::Backend(node),
        Awaited::Certificate("web".to_owned().into()),
    ]
}

#[test]
fn time_restart_and_new_sender_resolve_nothing() {
    for awaited in awaited_things() {
        let (mut world, subject) = vanished_problem(&awaited);
        world.upgrade(1);
        world.run(MINUTE);
        world.kill(0);

        world.step = UPDATE_GAP_MAX;
        world.run(HOUR * quick_or_usual(2, 8 * 24));
        assert_eq!(world.told(&subject), [News::Problem], "{awaited:?}");
        assert_eq!(world.core(1).unresolved().count(), 1, "{awaited:?}");

        world.step = STEP;
        world.evidence.insert(awaited, Evidence::Seen);
        world.run(MINUTE);
        assert_eq!(world.told(&subject), BOTH);
    }
}

#[test]
fn user_ends_an_alert_on_all_balancers_without_a_message() {
    for (awaited, is_deleted) in awaited_things().into_iter().zip([true, true, false, false]) {
        let (mut world, subject) = vanished_problem(&awaited);
        if is_deleted {
            world.evidence.insert(awaited, Evidence::Retired);
        } else {
            assert_eq!(world.core(1).forget(app("other").id()), None);
            assert_eq!(world.core(1).forget(subject.id()), Some(subject.clone()));
        }

        world.run(SECOND * 20);
        assert_eq!(world.told(&subject), [News::Problem]);
        assert!(world.machines.iter().all(|machine| machine.file.alerts().is_empty()));
    }
}

#[test]
fn unresolved_alert_hides_no_other_problem_of_its_subject() {
    let [first, second] = ["web-1", "web-2"].map(|node| Awaited::Backend(node.parse().unwrap()));
    let (mut world, subject) = vanished_problem(&first);

    world.awaited = Some(second.clone());
    world.problems.insert(subject.clone());
    world.run(MINUTE * 2);
    assert_eq!(world.told(&subject), [News::Problem; 2]);

    world.problems.clear();
    world.evidence.insert(second, Evidence::Seen);
    world.run(MINUTE);
    assert_eq!(world.told(&subject), [News::Problem; 2], "the first machine is still missing");
}

#[test]
fn failing_site_recovers_only_with_a_response() {
    let response = Awaited::Response("web".to_owned().into());
    let (mut world, subject) = vanished_problem(&response);
    world.evidence.insert(Awaited::site("web"), Evidence::Seen);
    world.run(MINUTE);
    assert_eq!(world.told(&subject), [News::Problem]);

    world.evidence.insert(response.clone(), Evidence::Seen);
    world.run(SECOND);
    world.evidence.remove(&response);
    world.run(MINUTE);
    assert_eq!(world.told(&subject), BOTH);
}

#[test]
fn death_of_the_only_balancer_that_saw_a_problem_is_no_recovery() {
    let mut world = World::new(0, 2);
    let store = Subject::Shared("seed store".to_owned().into());
    world.machines[1].problems.insert(store.clone());
    world.run(MINUTE);

    world.kill(1);
    world.run(MINUTE * 5);
    assert_eq!(world.told(&store), [News::Problem]);

    world.machines[1].problems.clear();
    world.start(1);
    world.run(MINUTE);
    assert_eq!(world.told(&store), BOTH);
}

#[test]
fn status_keeps_an_outage_without_a_webhook() {
    let mut world = World::new(0, 1);
    world.machines[0].has_no_webhook = true;
    world.set_outage(true);
    world.run(MINUTE);

    world.set_outage(false);
    let evidence = std::mem::take(&mut world.evidence);
    world.run(MINUTE);
    assert_eq!(world.core(0).unresolved().count(), 1);

    world.evidence = evidence;
    world.run(MINUTE);
    assert!(world.core(0).is_idle());
}
