//! Decides when this balancer takes the floating address. There is no failback to a recovered balancer, and the address
//! is never unassigned. A holder cannot give it away: it announces that it is leaving, and another balancer takes it.
//!
//! A balancer also takes the address from a ready holder if it reaches all of the holder's applications and more. A
//! backend can cause that by responding to only one balancer. To limit flapping, the former holder does not take the
//! address back for this reason for an hour, and DNS records have no such rule. This module does no I/O.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_provider::ErrorKind;
use scrimp_provider::floating::{Holder, MachineId};
use scrimp_report::failover::Destination;

use super::detector::{Detector, RecordOwner, Status};
use super::{Change, Event, Observation, Reason, Reply, Request, Rules, Setup, Target, Warning};
use crate::Assignment;

/// After losing the floating IP to a balancer that reaches more applications, a balancer waits this long before it may
/// take the IP back from one that is ready. This limits flapping.
const HOLD_DOWN: Duration = Duration::from_hours(1);

/// Longest time that a provider needs to move the address. The provider's client waits for a move for as long.
const MOVE_TIME_MAX: Duration = Duration::from_secs(30);

/// The result of the last query to the cloud provider for which machine holds the floating IP.
#[derive(Debug)]
struct Read {
    holder: Option<Holder>,
    at: Instant,
    /// When the provider first reported `holder` as having the floating IP, with no other result since.
    since: Instant,
}

/// The failover state for one floating IP. Decides when this balancer takes the IP over.
#[derive(Debug)]
pub(super) struct Floating {
    address: IpAddr,
    replaces_own_address: bool,
    /// The provider's id of this machine, once it has been looked up.
    own: Option<MachineId>,
    /// Whether `own` was looked up after the last configuration reload. If not, the next poll of the cloud provider
    /// looks it up again.
    is_own_current: bool,
    read: Option<Read>,
    /// Whether this balancer has requested the floating IP from the provider since it last read which machine has the
    /// IP.
    has_requested: bool,
    /// The approximate time at which another balancer began to move the floating IP. It is set when the provider
    /// rejects this balancer's own move as a conflict, to the time at which this balancer last queried who has the IP.
    busy_since: Option<Instant>,
    /// When this balancer last lost the floating IP to a balancer that may have taken it because it reaches more
    /// applications.
    gave_way_at: Option<Instant>,
}

impl Floating {
    pub(super) fn new(address: IpAddr) -> Self {
        Self {
            address,
            replaces_own_address: false,
            own: None,
            is_own_current: false,
            read: None,
            has_requested: false,
            busy_since: None,
            gave_way_at: None,
        }
    }

    fn holder(&self) -> Option<&Holder> {
        self.read.as_ref()?.holder.as_ref()
    }

    fn is_holder(&self) -> bool {
        self.holder().is_some_and(|holder| Some(&holder.machine) == self.own.as_ref())
    }

    /// Returns the machine that has the floating IP, unless that is this machine.
    fn other_holder(&self) -> Option<(RecordOwner, &Holder)> {
        if self.is_holder() {
            return None;
        }

        let holder = self.holder()?;
        Some((RecordOwner::Machine(holder.machine.clone()), holder))
    }

    /// Records which machine has the floating IP, as just read from the provider. Returns whether this balancer has
    /// lost the IP unexpectedly.
    fn note_holder(&mut self, holder: Option<Holder>, detector: &mut Detector, now: Instant) -> bool {
        let was_holder = self.is_holder();
        let last_other = self.other_holder().map(|(owner, _)| owner);
        let has_requested = std::mem::take(&mut self.has_requested);
        let is_same_holder = self.holder().map(|last| &last.machine) == holder.as_ref().map(|new| &new.machine);

        let last = self.read.take();
        let since = match &last {
            Some(last) if is_same_holder => last.since,
            _ => now,
        };
        self.read = Some(Read { holder, at: now, since });

        let busy_since = self.busy_since.filter(|since| now < *since + MOVE_TIME_MAX);
        if is_same_holder {
            self.busy_since = busy_since;
            return false;
        }
        self.busy_since = None;

        // Notify the failure detector only if the floating IP has moved to another machine since an earlier read.
        let (Some(last), Some((new_holder, _))) = (last, self.other_holder()) else { return false };
        let is_explained = if was_holder {
            detector.self_may_be_replaced(last.at, now)
        } else {
            !has_requested && last_other.is_none_or(|other| detector.may_be_replaced(&other, now))
        };

        // If the floating IP went to a balancer that reaches more applications, do not record an unexpected loss. That
        // would make this balancer unready, and so it would lose its DNS records too.
        let apps_differed = detector.apps_differed_at(now).is_some_and(|at| at + MOVE_TIME_MAX >= last.at);
        let gives_way = was_holder && apps_differed && detector.is_ready();
        if gives_way {
            self.gave_way_at = Some(now);
        }

        // A move of the floating IP only proves that its new holder was alive when it requested the move. Moves can be
        // slow, so date this one from when it began (`busy_since`) if that is known, and otherwise from the previous
        // query.
        let changed_since = busy_since.unwrap_or(last.at);
        detector.note_arrival(&new_holder, now);
        detector.note_change(new_holder, is_explained || apps_differed, changed_since, now);

        was_holder && !gives_way && detector.note_loss(last.at, now)
    }
}

impl Rules for Floating {
    fn configure(&mut self, setup: &Setup) {
        self.replaces_own_address = setup.floating.iter().any(|floating| floating.replaces_own_address);
        self.is_own_current = false;
    }

    fn reads(&self) -> Vec<Request> {
        if self.is_own_current { vec![Request::Holder] } else { vec![Request::OwnMachine, Request::Holder] }
    }

    fn note_read(&mut self, _: &Request, reply: Reply, detector: &mut Detector, now: Instant) -> bool {
        match reply {
            Reply::Holder(holder) => return self.note_holder(holder, detector, now),
            Reply::Machine(machine) => {
                if self.own.as_ref() != Some(&machine) {
                    self.read = None;
                }

                self.own = Some(machine);
                self.is_own_current = true;
            }
            Reply::Values(_) | Reply::Done => {}
        }

        false
    }

    fn note_write(&mut self, _: &Request) {
        self.has_requested = true;
    }

    fn note_refusal(&mut self, kind: ErrorKind) {
        self.has_requested = false;
        if kind == ErrorKind::Conflict && self.busy_since.is_none() {
            self.busy_since = self.read.as_ref().map(|read| read.at);
        }
    }

    fn shows(&self, _: &Request) -> bool {
        self.is_holder()
    }

    fn changes(&self, detector: &Detector, _: Instant) -> Vec<Change> {
        let (Some(own), Some(read)) = (&self.own, &self.read) else { return Vec::new() };
        if self.is_holder() {
            return Vec::new();
        }

        let takeover = match self.other_holder() {
            Some((holder, _)) => detector.replacement(&holder, Duration::ZERO).or_else(|| {
                let earliest = self.gave_way_at.map_or(read.since, |at| at + HOLD_DOWN);
                detector.improvement(&holder, earliest)
            }),
            None => detector.turn(read.since).map(|due| (due, Reason::Unassigned)),
        };
        let Some((due, reason)) = takeover else { return Vec::new() };

        vec![Change {
            due,
            basis: Request::Holder,
            write: Request::Take(own.clone()),
            event: Some(Event::Took { address: self.address, reason }),
        }]
    }

    fn write_check(&self, _: &Detector) -> Option<Request> {
        self.own.clone().map(Request::CheckFloating)
    }

    fn owners(&self) -> Vec<(RecordOwner, IpAddr)> {
        let Some((owner, holder)) = self.other_holder() else { return Vec::new() };
        let probed = match holder.address {
            Some(address) if !self.replaces_own_address => address,
            _ => self.address,
        };

        vec![(owner, probed)]
    }

    fn assignments(&self, detector: &Detector) -> Vec<Assignment> {
        let may_hold = self.read.is_none() || self.is_holder() || self.has_requested;
        let assignment = if !may_hold {
            Assignment::Released { cached_until: None }
        } else if detector.has_ready_peer(|_| true) {
            Assignment::Held
        } else {
            Assignment::Last
        };

        vec![assignment]
    }

    fn warnings(&self, detector: &Detector, now: Instant) -> Vec<(Instant, Warning)> {
        let Some((owner, holder)) = self.other_holder() else { return Vec::new() };
        if detector.status(&owner) == Some(&Status::ForeignServer) {
            return vec![(now, Warning::ForeignServer { address: self.address, holder: holder.clone() })];
        }

        let target = || Target::Floating(self.address);
        let unverified = detector.unverified(&owner, holder.address.unwrap_or(self.address), target());
        Vec::from_iter(unverified.or_else(|| detector.partition(&owner, target(), now)))
    }

    fn observation(&self, detector: &Detector) -> Option<Observation> {
        let is_own = self.is_holder();
        let entry = self.read.as_ref()?.holder.as_ref().map(|holder| {
            let owner = RecordOwner::Machine(holder.machine.clone());
            let balancer = if is_own { Some(detector.node()) } else { detector.balancer(&owner) };

            Destination {
                address: holder.address,
                machine: Some(holder.machine.0.clone().into()),
                balancer: balancer.map(ToString::to_string),
                is_managed: is_own || detector.status(&owner) != Some(&Status::ForeignServer),
            }
        });

        Some(Observation { target: Target::Floating(self.address), is_own, entries: Vec::from_iter(entry) })
    }

    fn expects_successor(&self, detector: &Detector) -> bool {
        detector.is_leaving() && self.is_holder() && detector.has_ready_peer(|_| true)
    }

    fn machine(&self) -> Option<&MachineId> {
        self.own.as_ref()
    }
}
