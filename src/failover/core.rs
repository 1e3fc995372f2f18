//! The rules of the failover. There is no election and no quorum. The provider is the source of truth, and each
//! balancer repeatedly reads its state, compares it with the desired state, and repairs it. A balancer only adds
//! itself, and it replaces another one only while it is ready itself.
//!
//! | module | decides |
//! |---|---|
//! | `detector` | when a balancer loses its assignment, and when a partition protects it |
//! | `records` | the changes to the records of one name |
//! | `floating` | the move of the floating address |
//! | `schedule` | when to read, write and retry |
//! | `budget` | how many rounds may repair nothing |
//!
//! The driver calls [`Core::update`] after each change of the [`Facts`], after each [`Core::finish`], and at
//! [`Core::due`]. This module does no I/O.

pub(crate) mod budget;
mod detector;
mod floating;
mod records;
mod schedule;
#[cfg(test)]
mod simulation;
mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use scrimp_provider::floating::MachineId;
use scrimp_provider::{ErrorKind, ProviderError};

use self::detector::{Detector, RecordOwner};
use self::floating::Floating;
use self::records::Name;
pub(crate) use self::records::mark;
use self::schedule::Schedule;
pub use self::types::{
    Call, CallId, DnsSetup, Event, Facts, FloatingSetup, Observation, Reason, Reply, Request, Setup, Target, Warning,
};
use crate::{Assignment, HeldBy, Holders};

/// Maximum number of addresses in [`Core::suspects`].
const SUSPECTS_MAX: usize = 64;

/// Maximum number of warnings for one floating address or DNS name.
const WARNINGS_MAX: usize = 16;

/// Maximum number of events that wait for [`Core::take_events`]. Older ones are dropped.
const EVENTS_MAX: usize = 256;

/// The failover logic for one [`Target`], a floating address or a DNS name. It remembers the state that was last read
/// from the provider, and derives the necessary writes from it.
trait Rules: std::fmt::Debug + Send + Sync {
    /// Applies new settings.
    fn configure(&mut self, setup: &Setup);

    /// Returns the requests that read the current state from the provider. Each cycle of reading and repairing begins
    /// with them.
    fn reads(&self) -> Vec<Request>;

    /// Records the provider's reply to a read. Returns whether it shows that this balancer has unexpectedly lost its
    /// floating address or DNS record.
    fn note_read(&mut self, read: &Request, reply: Reply, detector: &mut Detector, now: Instant) -> bool;

    /// Records that a write is being sent. From now on it may take effect, even if the call times out.
    fn note_write(&mut self, write: &Request);

    /// Records that the provider has rejected the last write, so that it will not take effect.
    fn note_refusal(&mut self, _kind: ErrorKind) {}

    /// Returns whether the state that was last read from the provider shows that `write` has taken effect.
    fn shows(&self, write: &Request) -> bool;

    /// Returns the writes that are due now or later, the most urgent first. Each is safe even if the other writes never
    /// happen.
    fn changes(&self, detector: &Detector, now: Instant) -> Vec<Change>;

    /// Returns a harmless write that tests the permissions of the provider's API token. `None` until this balancer
    /// knows the address or machine id that the write needs.
    fn write_check(&self, detector: &Detector) -> Option<Request>;

    /// Returns whether other provider calls may start while the test write from `write_check` is still in progress.
    fn may_overtake_check(&self, _detector: &Detector) -> bool {
        true
    }

    /// Returns the machines to which the floating address or DNS name points, for the failure detector to track. Each
    /// comes with the address at which to probe it.
    fn owners(&self) -> Vec<(RecordOwner, IpAddr)>;

    /// Returns whether clients are led to this balancer: one result for a floating address, or one for each record set
    /// of a DNS name.
    fn assignments(&self, detector: &Detector) -> Vec<Assignment>;

    /// Returns the current and future warnings, each with the time at which it begins.
    fn warnings(&self, detector: &Detector, now: Instant) -> Vec<(Instant, Warning)>;

    /// Returns the state of the floating address or DNS name as last read from the provider, or `None` before the first
    /// read.
    fn observation(&self, detector: &Detector) -> Option<Observation>;

    /// Returns whether this balancer is leaving, and waits for another balancer to take over the floating address or
    /// DNS name.
    fn expects_successor(&self, _detector: &Detector) -> bool {
        false
    }

    /// Returns the provider's id of this machine. `None` until it has been looked up, and for DNS names.
    fn machine(&self) -> Option<&MachineId> {
        None
    }
}

/// A planned call to the provider's API that changes a floating address or DNS records.
#[derive(Debug)]
struct Change {
    /// The earliest time at which the write may be sent.
    due: Instant,
    /// The request that reads the provider's state directly before `write` is sent, so that `write` is based on fresh
    /// data.
    basis: Request,
    write: Request,
    /// The event to report once a read shows that the write has taken effect.
    event: Option<Event>,
}

/// The failover of one balancer.
#[derive(Debug)]
pub struct Core {
    detector: Detector,
    targets: BTreeMap<Target, Schedule>,
    /// For each provider, the time until which its `Retry-After` forbids calls. Indexed by [`provider_index`].
    limited_until: [Option<Instant>; 2],
    last_call: CallId,
    events: Vec<Event>,
    /// The time of the last update.
    now: Instant,
}

impl Core {
    /// Creates the failover with no knowledge of the provider's state. After an upgrade, it needs no state from the old
    /// process.
    #[must_use]
    pub fn new(setup: Setup, now: Instant) -> Self {
        let mut core = Self {
            detector: Detector::new(setup.node.clone(), now),
            targets: BTreeMap::new(),
            limited_until: [None; 2],
            last_call: CallId(0),
            events: Vec::new(),
            now,
        };
        core.configure(setup, now);
        core
    }

    /// Applies reloaded settings. All floating addresses and DNS names are read from their providers again, and the API
    /// tokens are checked. That waits for no backoff, but for a `Retry-After` and for the rate limit. The results of earlier calls are ignored. The DNS records of a name that is no longer
    /// configured stay as they are.
    #[expect(clippy::needless_pass_by_value, reason = "the caller builds the setup for this call")]
    pub fn configure(&mut self, setup: Setup, now: Instant) {
        let floating = setup.floating.iter().map(|floating| Target::Floating(floating.address));
        let names = setup.dns.iter().flat_map(|dns| &dns.names).cloned().map(Target::Name);

        let mut old = std::mem::take(&mut self.targets);
        for target in floating.chain(names).collect::<BTreeSet<_>>() {
            let mut schedule = old.remove(&target).unwrap_or_else(|| match &target {
                Target::Floating(address) => Schedule::new(Box::new(Floating::new(*address)), now),
                Target::Name(name) => Schedule::new(Box::new(Name::new(name.clone(), setup.cluster.clone())), now),
            });

            schedule.rules.configure(&setup);
            schedule.restart(now);
            self.targets.insert(target, schedule);
        }

        // All DNS names share the rate limit of one provider.
        let name_count = self.targets.keys().filter(|target| matches!(target, Target::Name(_))).count();
        for (_, schedule) in self.targets.iter_mut().filter(|(target, _)| matches!(target, Target::Name(_))) {
            schedule.budget.share(name_count * schedule.rules.reads().len());
        }
    }

    /// Applies the current facts, and returns the provider calls to start. The calls may run concurrently. The result
    /// of each must be passed to [`Core::finish`].
    pub fn update(&mut self, facts: &Facts<'_>, now: Instant) -> Vec<Call> {
        self.now = now;
        let owners = self.targets.values().flat_map(|schedule| schedule.rules.owners());
        let peer_change = self.detector.update(facts, owners, now);

        let mut calls = Vec::new();
        for (target, schedule) in &mut self.targets {
            schedule.note_peer_change(peer_change, now);

            let id = CallId(self.last_call.0 + 1);
            let limited_until = self.limited_until[provider_index(target)].filter(|end| now < *end);
            if let Some(request) = schedule.update(id, &self.detector, limited_until, now) {
                self.last_call = id;
                calls.push(Call { id, target: target.clone(), request });
            }
        }

        calls
    }

    /// Records the result of a provider call, unless the call has been abandoned. Call [`Core::update`] next.
    pub fn finish(&mut self, id: CallId, result: Result<Reply, ProviderError>, now: Instant) {
        let Some((target, schedule)) = self.targets.iter_mut().find(|(_, schedule)| schedule.expects(id)) else {
            return;
        };

        if let Err(ProviderError { kind: ErrorKind::RateLimited(Some(wait)), .. }) = &result {
            let end = &mut self.limited_until[provider_index(target)];
            *end = (*end).max(Some(now + *wait));
        }

        self.events.extend(schedule.finish(target, result, &mut self.detector, now));
        self.events.drain(..self.events.len().saturating_sub(EVENTS_MAX));
    }

    /// Returns when [`Core::update`] must be called even if no input has changed. `None` if no timer is pending.
    #[must_use]
    pub fn due(&self) -> Option<Instant> {
        let deadlines = |schedule: &Schedule| {
            let warning_starts = schedule.rules.warnings(&self.detector, self.now).into_iter().map(|(from, _)| from);
            warning_starts.chain(schedule.due())
        };

        self.targets.values().flat_map(deadlines).chain(self.detector.due()).filter(|due| *due > self.now).min()
    }

    /// Returns whether a floating address or DNS record directs clients to this balancer.
    #[must_use]
    pub fn assignment(&self) -> Assignment {
        self.targets.values().flat_map(|schedule| schedule.rules.assignments(&self.detector)).max().unwrap_or_default()
    }

    /// Returns the addresses that must be probed because a DNS record or a floating address leads to them. This
    /// balancer's own addresses are left out.
    #[must_use]
    pub fn suspects(&self) -> BTreeSet<IpAddr> {
        let owners = self.targets.values().flat_map(|schedule| schedule.rules.owners());

        let mut suspects = BTreeSet::new();
        for (_, address) in owners.filter(|(_, address)| !self.detector.own_addresses().contains(address)) {
            if suspects.len() < SUSPECTS_MAX {
                suspects.insert(address);
            }
        }

        suspects
    }

    /// Returns the conditions that currently need the operator's attention.
    #[must_use]
    pub fn warnings(&self) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for (target, schedule) in &self.targets {
            warnings.extend(schedule.warning(target, self.now));

            let current = schedule.rules.warnings(&self.detector, self.now).into_iter();
            let current = current.filter(|(from, _)| *from <= self.now).map(|(_, warning)| warning);
            warnings.extend(current.take(WARNINGS_MAX));
        }

        warnings
    }

    /// Returns the state of each floating address and DNS name as last read from its provider. Those that have not been
    /// read yet are left out.
    #[must_use]
    pub fn observations(&self) -> Vec<Observation> {
        self.targets.values().filter_map(|schedule| schedule.rules.observation(&self.detector)).collect()
    }

    /// Returns the balancers that hold the floating addresses.
    #[must_use]
    pub fn holders(&self) -> Holders {
        let holder = |(target, schedule): (&Target, &Schedule)| {
            let Target::Floating(address) = target else { return None };
            let Observation { is_own, entries, .. } = schedule.rules.observation(&self.detector)?;
            let has_known_holder = entries.first()?.balancer.is_some();
            let held_by = if is_own { HeldBy::This } else { HeldBy::Other };
            has_known_holder.then_some((*address, held_by))
        };

        self.targets.iter().filter_map(holder).collect()
    }

    /// Returns the id of this machine at the provider of the floating address, once it is known.
    #[must_use]
    pub fn machine(&self) -> Option<&MachineId> {
        self.targets.values().find_map(|schedule| schedule.rules.machine())
    }

    /// Returns whether a provider seems unreachable: a call has found it unavailable, or a read has had no response for
    /// 5 s.
    #[must_use]
    pub fn misses_provider(&self) -> bool {
        self.targets.values().any(|schedule| schedule.misses_provider(self.now))
    }

    /// Removes and returns the events that have accumulated.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

/// Returns 0 for the provider of the floating addresses, and 1 for the DNS provider.
fn provider_index(target: &Target) -> usize {
    usize::from(matches!(target, Target::Name(_)))
}
