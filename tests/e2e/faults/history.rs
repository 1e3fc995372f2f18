//! Generates the steps of a history from a random seed. This module does no I/O.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use fastrand::Rng;

/// Time within which all steps begin, in milliseconds.
const SPAN: u64 = 12_000;

/// A machine that runs scrimp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Host {
    Lb1,
    Lb2,
    Lb3,
    /// A backend on the direct path.
    Direct,
    /// A backend that accepts no connection.
    Firewall,
    /// A backend behind NAT.
    Home,
}

impl Host {
    pub(super) const BALANCERS: [Self; 3] = [Self::Lb1, Self::Lb2, Self::Lb3];
    pub(super) const BACKENDS: [Self; 3] = [Self::Direct, Self::Firewall, Self::Home];

    pub(super) fn name(self) -> &'static str {
        ["lb1", "lb2", "lb3", "direct", "firewall", "home"][self as usize]
    }

    /// Returns the host that has this machine's public address and its cable to the switch.
    pub(super) fn edge(self) -> &'static str {
        if self == Self::Home { "router" } else { self.name() }
    }

    pub(super) fn is_balancer(self) -> bool {
        Self::BALANCERS.contains(&self)
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// scrimp gets SIGKILL, and starts again when the fault is over.
    Kill,
    /// All processes of the machine are suspended. Its kernel still responds.
    Freeze,
    /// The power fails, so no connection is closed and no peer is notified.
    Reboot,
    RebootWithoutState,
    /// Each state file loses its second half in the power failure.
    RebootWithCutState,
    /// A balancer leaves before the other faults. A new machine joins in its place, with another address and no state.
    LateJoin,
    /// The machine reaches nothing.
    Isolation,
    Partition {
        peer: Host,
    },
    /// Only the packets to the peer are lost.
    OneWayPartition {
        peer: Host,
    },
    Loss {
        percent: u8,
    },
    Delay {
        round_trip_ms: u32,
    },
    /// The uplink has 256 kbit/s and a queue of 1.5 s.
    NarrowLine,
    /// Packets above 1,280 bytes vanish, without ICMP.
    SmallMtu,
    NewAddress,
    NatForgets,
    FullDisk,
    /// The S3 server refuses all machines.
    StoreDown,
    /// Requests through this balancer occupy the only worker of the program `sites`, on all backends.
    SlowRequests,
}

/// A command of the operator, who runs one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    Drain,
    Deploy,
    Reload,
    Upgrade,
    /// The backend is drained and removed, and a new backend starts on its machine.
    Removal,
    NewClusterKey,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Fault(Fault),
    Planned(Work),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) at: Duration,
    /// The length of a fault. Planned work takes its own time.
    pub(super) lasts: Duration,
    pub(super) host: Host,
    pub(super) action: Action,
}

impl Step {
    pub(super) fn is_fault(&self) -> bool {
        matches!(self.action, Action::Fault(_))
    }

    /// Returns the name of the action, without its parameters.
    pub(super) fn kind(&self) -> String {
        format!("{:?}", self.action).split(['(', ')', ' ']).nth(1).unwrap().to_owned()
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {:4.1} s on {}: ", self.at.as_secs_f64(), self.host)?;
        match self.action {
            Action::Fault(fault) => write!(f, "{fault:?} for {:.1} s", self.lasts.as_secs_f64()),
            Action::Planned(work) => write!(f, "{work:?}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct History {
    pub(super) seed: u64,
    pub(super) balancers: usize,
    /// Whether the first balancer configures nginx. The cluster then has no TCP or UDP application.
    pub(super) has_nginx: bool,
    /// Sorted by time.
    pub(super) steps: Vec<Step>,
}

impl History {
    /// Every third seed has nginx, and every fifth only planned work. Every tenth has only slow requests, and some
    /// others have slow requests in addition to their faults.
    pub(super) fn random(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mut history = Self { seed, balancers: rng.usize(2..=3), has_nginx: seed % 3 == 2, steps: Vec::new() };
        let (faults, planned) = match seed % 10 {
            4 | 9 => (0, 5),
            7 => (0, 0),
            _ => (rng.usize(3..=5), rng.usize(1..=2)),
        };
        for number in 0..faults + planned {
            let (host, action) = if number < faults { history.fault(&mut rng) } else { history.work(&mut rng) };
            // Let some faults last longer than the 20 s that the gossip may need to mark a member as down.
            let longest = if rng.u8(..10) == 0 { 25_000 } else { 10_000 };
            let [at, lasts] = [rng.u64(..SPAN), rng.u64(500..longest)].map(Duration::from_millis);
            history.steps.push(Step { at, lasts, host, action });
        }
        if matches!(seed % 10, 2 | 5 | 7) {
            let [at, lasts] = [rng.u64(..SPAN), rng.u64(6000..12_000)].map(Duration::from_millis);
            history.steps.push(Step { at, lasts, host: Host::Lb2, action: Action::Fault(Fault::SlowRequests) });
        }
        if faults > 0 && history.balancers == 3 {
            let lasts = Duration::from_millis(rng.u64(2000..SPAN));
            history.steps.push(Step {
                at: Duration::ZERO,
                lasts,
                host: Host::Lb3,
                action: Action::Fault(Fault::LateJoin),
            });
        }
        history.steps.sort_by_key(|step| step.at);
        history
    }

    fn fault(&self, rng: &mut Rng) -> (Host, Action) {
        let host = rng.choice(self.hosts()).unwrap();
        // Always involve a balancer, because backends exchange little traffic with each other.
        let peers = self.hosts().into_iter().filter(|peer| *peer != host && (host.is_balancer() || peer.is_balancer()));
        let peer = rng.choice(Vec::from_iter(peers)).unwrap();
        let faults = [
            Fault::Kill,
            Fault::Freeze,
            Fault::Reboot,
            Fault::RebootWithoutState,
            Fault::RebootWithCutState,
            Fault::Isolation,
            Fault::Partition { peer },
            Fault::OneWayPartition { peer },
            Fault::Loss { percent: rng.u8(5..=30) },
            Fault::Delay { round_trip_ms: rng.u32(100..=600) },
            Fault::NarrowLine,
            Fault::SmallMtu,
            Fault::NewAddress,
            Fault::NatForgets,
            Fault::FullDisk,
            Fault::StoreDown,
        ];
        let fault = rng.choice(faults).unwrap();
        (if fault == Fault::NatForgets { Host::Home } else { host }, Action::Fault(fault))
    }

    fn work(&self, rng: &mut Rng) -> (Host, Action) {
        let (balancer, any) = (*rng.choice(self.balancer_hosts()).unwrap(), rng.choice(self.hosts()).unwrap());
        let (host, work) = match rng.u8(..10) {
            0 | 1 => (any, Work::Drain),
            2 | 3 => (rng.choice(Host::BACKENDS).unwrap(), Work::Deploy),
            4 => (any, Work::Reload),
            // Remove only this backend: each of the others is the only backend of some application.
            5 => (Host::Direct, Work::Removal),
            6 if !self.has(Action::Planned(Work::NewClusterKey)) => (balancer, Work::NewClusterKey),
            _ => (balancer, Work::Upgrade),
        };
        (host, Action::Planned(work))
    }

    pub(super) fn balancer_hosts(&self) -> &'static [Host] {
        &Host::BALANCERS[..self.balancers]
    }

    pub(super) fn hosts(&self) -> Vec<Host> {
        [self.balancer_hosts(), &Host::BACKENDS].concat()
    }

    pub(super) fn has(&self, action: Action) -> bool {
        self.steps.iter().any(|step| step.action == action)
    }

    pub(super) fn is_planned(&self) -> bool {
        !self.steps.iter().any(Step::is_fault)
    }

    pub(super) fn has_only_load(&self) -> bool {
        self.steps.iter().all(|step| step.action == Action::Fault(Fault::SlowRequests))
    }

    /// Leaves out one step after the other, as long as the history still fails. `first_failure` runs candidates, and returns
    /// the position of one that fails.
    pub(super) fn shrink(&self, first_failure: impl Fn(&[Self]) -> Option<usize>) -> Self {
        let without = |at: usize| Self { steps: [&self.steps[..at], &self.steps[at + 1..]].concat(), ..*self };
        let candidates: Vec<_> = (0..self.steps.len()).map(without).collect();
        first_failure(&candidates).map_or_else(|| self.clone(), |at| candidates[at].shrink(first_failure))
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nginx = if self.has_nginx { ", lb1 with nginx" } else { "" };
        writeln!(f, "seed {}: {} balancers{nginx}", self.seed, self.balancers)?;
        self.steps.iter().try_for_each(|step| writeln!(f, "  {step}"))
    }
}

#[test]
fn shrinking_keeps_only_the_steps_that_cause_a_failure() {
    let history = History::random(1);
    let causes = [history.steps[1], history.steps[3]];
    let fails = |candidate: &History| causes.iter().all(|cause| candidate.steps.contains(cause));
    assert_eq!(history.shrink(|candidates| candidates.iter().position(fails)).steps, causes);
}

#[test]
fn fifty_seeds_have_all_24_kinds_of_steps() {
    let kinds: BTreeSet<_> = (1..=50).flat_map(|seed| History::random(seed).steps).map(|step| step.kind()).collect();
    assert_eq!(kinds.len(), 24, "{kinds:?}");
}
