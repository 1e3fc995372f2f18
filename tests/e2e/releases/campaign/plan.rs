//! The commands and the faults of a history. This module does no I/O.

use std::time::Duration;

use fastrand::Rng;

use crate::releases::world::LB;

pub(super) const BALANCERS: [&str; 2] = [LB, "lb-2"];
pub(super) const BACKENDS: [&str; 3] = ["web-1", "web-2", "web-3"];

/// Texts in the progress of a command, each with the milliseconds for which its step usually lasts.
const STARTING: (&str, u64) = ("the machines", 0);
const STAGING: (&str, u64) = ("fetch, verify", 300);
const TRYING: (&str, u64) = ("tries the release", 5000);
const SPREADING: (&str, u64) = ("the release runs on", 4000);
const CONFIRMING: (&str, u64) = ("the change is current", 0);
const RETURNING: (&str, u64) = ("the machines return", 2000);

/// The longest time between a fault and the commands after it. In that time, the cluster may or may not notice it.
const HEAD_START_MILLIS: u64 = 5000;

/// Rounds that follow each other without a repair. After the last, all faults end and the machines must agree.
#[derive(Debug)]
pub(super) struct History {
    pub(super) rounds: Vec<Round>,
    /// Whether the balancers get new backups first. Otherwise they keep older ones.
    pub(super) makes_backups: bool,
    /// Whether the machines must agree before a dead balancer returns.
    pub(super) is_patient: bool,
}

/// One command, or two at once by different deployers at different balancers.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) commands: Vec<(Kind, &'static str)>,
    pub(super) blow: Option<Blow>,
}

/// What a command changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Code,
    Variables,
    CodeAndVariables,
    Rollback,
    Broken(Defect),
}

/// Where a broken release fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Defect {
    Prepare,
    Migration,
    Start,
    /// It starts everywhere but on this machine.
    On(&'static str),
}

/// A fault, and when it strikes.
#[derive(Debug)]
pub(super) struct Blow {
    pub(super) fault: Fault,
    /// The text in the output of the first command that the fault follows. Without one, the commands follow the fault.
    pub(super) moment: Option<&'static str>,
    /// The time between the two.
    pub(super) delay: Duration,
    /// The time after which all faults are repaired, if a command still runs then.
    pub(super) length: Option<Duration>,
}

#[derive(Debug)]
pub(super) enum Fault {
    PowerCut(&'static str),
    /// The processes of a balancer die, but its machine closes their connections.
    KilledBalancer(&'static str),
    /// The first command of the round dies, as with its SSH connection.
    KilledCommand,
    /// These machines reach only each other.
    Partition(Vec<&'static str>),
    /// These balancers lose their disks at once, and start from their backups.
    Restore(Vec<&'static str>),
    /// A backend vanishes, and an empty machine with a new name joins in its place.
    Join(&'static str),
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Code | Self::CodeAndVariables => "deploy",
            Self::Variables => "variables",
            Self::Rollback => "rollback",
            Self::Broken(Defect::On(_)) => "release that one machine refuses",
            Self::Broken(_) => "broken release",
        }
    }

    fn random(random: &mut Rng) -> Self {
        match random.u8(..16) {
            0..5 => Self::Code,
            5..7 => Self::CodeAndVariables,
            7..9 => Self::Variables,
            9..12 => Self::Rollback,
            12 => Self::Broken(pick(random, &[Defect::Prepare, Defect::Migration])),
            13 => Self::Broken(Defect::Start),
            _ => Self::Broken(Defect::On(pick(random, &BACKENDS))),
        }
    }
}

impl Fault {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::PowerCut(machine) if BALANCERS.contains(machine) => "power cut of a balancer",
            Self::PowerCut(_) => "power cut of a backend",
            Self::KilledBalancer(_) => "killed balancer",
            Self::KilledCommand => "killed command",
            Self::Partition(_) => "partition",
            Self::Restore(_) => "restored backup",
            Self::Join(_) => "join",
        }
    }

    /// Chooses a fault. It prefers the balancer of the first command.
    fn random(random: &mut Rng, commanded: &'static str) -> Self {
        let (any, backend) = (pick(random, &BALANCERS), pick(random, &BACKENDS));
        let balancer = pick(random, &[commanded, any]);
        match random.u8(..20) {
            0..3 => Self::PowerCut(backend),
            3..5 => Self::PowerCut(balancer),
            5..8 => Self::KilledBalancer(balancer),
            8..10 => Self::KilledCommand,
            10 => Self::Partition(vec![backend]),
            11 => Self::Partition(vec![balancer]),
            12..14 => Self::Partition(vec![any, backend]),
            14 => Self::Restore(vec![balancer]),
            15..17 => Self::Restore(BALANCERS.to_vec()),
            _ => Self::Join(backend),
        }
    }
}

impl Round {
    fn random(random: &mut Rng) -> Self {
        let mut balancers = BALANCERS;
        random.shuffle(&mut balancers);
        let count = pick(random, &[1, 1, 2]);
        let commands: Vec<_> = balancers[..count].iter().map(|balancer| (Kind::random(random), *balancer)).collect();

        let fault = Fault::random(random, balancers[0]);
        let (text, millis) = match commands[0].0 {
            Kind::Broken(_) => pick(random, &[STAGING, TRYING, RETURNING]),
            _ => pick(random, &[STARTING, STAGING, TRYING, TRYING, SPREADING, SPREADING, CONFIRMING]),
        };
        let is_early = !matches!(fault, Fault::KilledCommand) && random.u8(..4) == 0;
        let (moment, millis) = if is_early { (None, HEAD_START_MILLIS) } else { (Some(text), millis) };
        let delay = Duration::from_millis(random.u64(..=millis));
        let length = (random.u8(..3) == 0).then(|| Duration::from_millis(random.u64(..10_000)));

        Self { commands, blow: (random.u8(..6) > 0).then_some(Blow { fault, moment, delay, length }) }
    }

    pub(super) fn kills_command(&self) -> bool {
        matches!(self.blow, Some(Blow { fault: Fault::KilledCommand, .. }))
    }
}

impl History {
    /// Chooses up to two faults. A third could destroy or hide all copies of a record, which nothing survives.
    pub(super) fn random(random: &mut Rng) -> Self {
        let mut rounds = vec![Round::random(random)];

        // The rollout of a killed command goes on, so the order of it and a further command would be unknown.
        if !rounds[0].kills_command() && random.u8(..3) > 0 {
            rounds.push(Round::random(random));
        }
        Self { rounds, makes_backups: random.u8(..4) == 0, is_patient: random.bool() }
    }
}

/// Returns histories that wait for no lease.
pub(super) fn short() -> Vec<History> {
    let history = |rounds| History { rounds, makes_backups: false, is_patient: false };
    let midway = |fault| Some(Blow { fault, moment: Some(SPREADING.0), delay: Duration::ZERO, length: None });

    let [first, second] = BALANCERS;
    let both = vec![(Kind::Code, first), (Kind::Variables, second)];
    vec![
        history(vec![Round { commands: both, blow: midway(Fault::Join(BACKENDS[2])) }]),
        history(vec![
            Round { commands: vec![(Kind::Broken(Defect::Migration), second)], blow: None },
            Round { commands: vec![(Kind::Code, first)], blow: midway(Fault::Restore(BALANCERS.to_vec())) },
        ]),
    ]
}

fn pick<T: Copy>(random: &mut Rng, choices: &[T]) -> T {
    choices[random.usize(..choices.len())]
}
