//! Decides when this balancer takes the floating address. The address never moves back, and is never unassigned. A
//! holder cannot give it away: it says that it leaves, and another balancer takes it. This module does no I/O.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_provider::floating::{Holder, MachineId};

use super::judge::{Judge, Occupant, Standing};
use super::{Change, Entry, Event, Finding, Reason, Reply, Request, Rules, Setup, Sighting, Target};
use crate::Place;

/// The result of the last read.
#[derive(Debug)]
struct Read {
    holder: Option<Holder>,
    at: Instant,
    /// The time of the first read in a row with this holder.
    since: Instant,
}

/// The rules for the floating address.
#[derive(Debug)]
pub(super) struct Floating {
    address: IpAddr,
    replaces_own_address: bool,
    own: Option<MachineId>,
    /// Whether `own` was found with the current settings.
    is_own_current: bool,
    read: Option<Read>,
    /// Whether this balancer has asked for the address since the last read.
    has_asked: bool,
}

impl Floating {
    pub(super) fn new(address: IpAddr) -> Self {
        Self { address, replaces_own_address: false, own: None, is_own_current: false, read: None, has_asked: false }
    }

    fn holder(&self) -> Option<&Holder> {
        self.read.as_ref()?.holder.as_ref()
    }

    fn is_holder(&self) -> bool {
        self.holder().is_some_and(|holder| Some(&holder.machine) == self.own.as_ref())
    }

    /// Returns the holder, unless it is this machine.
    fn other(&self) -> Option<(Occupant, &Holder)> {
        let holder = self.holder().filter(|_| !self.is_holder())?;
        Some((Occupant::Machine(holder.machine.clone()), holder))
    }

    fn note_holder(&mut self, holder: Option<Holder>, judge: &mut Judge, now: Instant) -> bool {
        let (was_holder, last_other) = (self.is_holder(), self.other().map(|(occupant, _)| occupant));
        let has_asked = std::mem::take(&mut self.has_asked);
        let is_same = self.holder().map(|last| &last.machine) == holder.as_ref().map(|new| &new.machine);
        let last = self.read.take();
        let since = last.as_ref().filter(|_| is_same).map_or(now, |last| last.since);
        self.read = Some(Read { holder, at: now, since });
        let (Some(last), Some((new, _)), false) = (last, self.other(), is_same) else { return false };
        let is_explained = if was_holder {
            judge.has_forfeited_own(last.at, now)
        } else {
            !has_asked && last_other.is_none_or(|other| judge.has_forfeited(&other, now))
        };
        judge.note_arrival(&new, now);
        judge.note_change(new, is_explained, last.at, now);
        was_holder && judge.note_loss(last.at, now)
    }
}

impl Rules for Floating {
    fn configure(&mut self, setup: &Setup) {
        self.replaces_own_address = setup.floating.as_ref().is_some_and(|floating| floating.replaces_own_address);
        self.is_own_current = false;
    }

    fn reads(&self) -> Vec<Request> {
        if self.is_own_current { vec![Request::Holder] } else { vec![Request::OwnMachine, Request::Holder] }
    }

    fn note_read(&mut self, _: &Request, reply: Reply, judge: &mut Judge, now: Instant) -> bool {
        match reply {
            Reply::Holder(holder) => return self.note_holder(holder, judge, now),
            Reply::Machine(machine) => {
                if self.own.as_ref() != Some(&machine) {
                    self.read = None;
                }
                (self.own, self.is_own_current) = (Some(machine), true);
            }
            Reply::Values(_) | Reply::Done => {}
        }
        false
    }

    fn note_write(&mut self, _: &Request) {
        self.has_asked = true;
    }

    fn shows(&self, _: &Request) -> bool {
        self.is_holder()
    }

    fn changes(&self, judge: &Judge, _: Instant) -> Vec<Change> {
        let (Some(own), Some(read), false) = (&self.own, &self.read, self.is_holder()) else { return Vec::new() };
        let verdict = match self.other() {
            Some((holder, _)) => judge.verdict(&holder, Duration::ZERO),
            None => judge.turn(read.since).map(|due| (due, Reason::Unassigned)),
        };
        Vec::from_iter(verdict.map(|(due, reason)| Change {
            due,
            basis: Request::Holder,
            write: Request::Take(own.clone()),
            event: Some(Event::Took { address: self.address, reason }),
        }))
    }

    fn harmless_write(&self, _: &Judge) -> Option<Request> {
        self.own.clone().map(Request::CheckFloating)
    }

    fn occupants(&self) -> Vec<(Occupant, IpAddr)> {
        let probed = |holder: &Holder| holder.address.filter(|_| !self.replaces_own_address).unwrap_or(self.address);
        Vec::from_iter(self.other().map(|(occupant, holder)| (occupant, probed(holder))))
    }

    fn places(&self, judge: &Judge) -> Vec<Place> {
        vec![if self.read.is_some() && !self.is_holder() && !self.has_asked {
            Place::Released { cached_until: None }
        } else if self.can_hand_over(judge) {
            Place::Held
        } else {
            Place::Last
        }]
    }

    fn can_hand_over(&self, judge: &Judge) -> bool {
        judge.has_ready_peer(|_| true)
    }

    fn findings(&self, judge: &Judge, now: Instant) -> Vec<(Instant, Finding)> {
        let Some((occupant, holder)) = self.other() else { return Vec::new() };
        if judge.standing(&occupant) == Some(&Standing::Stranger) {
            return vec![(now, Finding::Stranger { address: self.address, holder: holder.clone() })];
        }
        let target = || Target::Floating(self.address);
        let unclaimed = judge.unclaimed(&occupant, holder.address.unwrap_or(self.address), target());
        Vec::from_iter(unclaimed.or_else(|| judge.partition(&occupant, target(), now)))
    }

    fn sighting(&self, judge: &Judge) -> Option<Sighting> {
        let is_own = self.is_holder();
        let entry = self.read.as_ref()?.holder.as_ref().map(|holder| {
            let occupant = Occupant::Machine(holder.machine.clone());
            Entry {
                address: holder.address,
                machine: Some(holder.machine.clone()),
                balancer: if is_own { Some(judge.node()) } else { judge.balancer(&occupant) }.cloned(),
                is_managed: is_own || judge.standing(&occupant) != Some(&Standing::Stranger),
            }
        });
        Some(Sighting { target: Target::Floating(self.address), is_own, entries: Vec::from_iter(entry) })
    }

    fn expects_successor(&self, judge: &Judge) -> bool {
        judge.is_leaving() && self.is_holder() && self.can_hand_over(judge)
    }

    fn machine(&self) -> Option<&MachineId> {
        self.own.as_ref()
    }
}
