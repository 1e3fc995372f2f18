//! Decides the changes to the A and AAAA records of one name.
//!
//! - A balancer marks each of its addresses with a TXT record `CLUSTER ADDRESS` at `_scrimp.NAME`. The mark is written
//!   before the record, and deleted after it. A record without a mark is *foreign*, and is never changed.
//! - A balancer adopts a foreign record with its own address by marking it.
//! - A balancer removes another one only from a set that has its own record, and its own only while a ready balancer is
//!   in the set. So dead AAAA records stay while no ready balancer has an IPv6 address.
//! - Without conditional writes, two balancers may remove each other at the same time. The one with the higher address
//!   waits 5 s longer to make that rare. A balancer that finds the set empty restores its record, ready or not.
//!
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_model::name::{ClusterName, Hostname};
use scrimp_provider::dns::{RecordSet, Values};

use super::judge::{Judge, Occupant, Standing, UNKNOWN_WAIT};
use super::{Change, Entry, Event, Finding, Reason, Reply, Request, Rules, Setup, Sighting, Target};
use crate::place::{CACHE_MARGIN, Place};

/// The further wait of the balancer with the higher address, without conditional writes.
const CROSSING_WAIT: Duration = Duration::from_secs(5);
/// Time after the removal of its record in which a balancer refills an empty set although it is not ready.
const RESTORE_TIME: Duration = Duration::from_secs(60);
/// Time for which a mark may lack its record. The record may be on its way, and without its mark it would stay for good.
/// The slowest call, that of a program, takes 30 s.
const STRAY_WAIT: Duration = Duration::from_secs(35);
/// Maximum number of entries in a [`Sighting`].
const ENTRIES_MAX: usize = 64;

/// The A or the AAAA records.
#[derive(Debug)]
struct Set {
    id: RecordSet,
    /// The values of the last read, as the provider gave them.
    values: Values,
    addresses: BTreeSet<IpAddr>,
    /// `None` before the first read.
    read_at: Option<Instant>,
    /// When a read last found that a record of this balancer was gone.
    own_gone_at: Option<Instant>,
    /// Whether this balancer has asked to add a record since the last read.
    is_adding: bool,
    /// The record that this balancer has asked to remove since the last read.
    removing: Option<IpAddr>,
    /// The records that have lost their marks since the last read. They are probably gone too.
    unmarked: BTreeSet<IpAddr>,
}

impl Set {
    fn new(id: RecordSet) -> Self {
        let (values, addresses, unmarked) = (Values::new(), BTreeSet::new(), BTreeSet::new());
        Self { id, values, addresses, unmarked, read_at: None, own_gone_at: None, is_adding: false, removing: None }
    }

    fn fits(&self, address: &IpAddr) -> bool {
        address.is_ipv4() == matches!(self.id, RecordSet::A(_))
    }

    /// Returns the addresses of this balancer that belong in the set.
    fn own<'a>(&'a self, judge: &'a Judge) -> impl Iterator<Item = IpAddr> + 'a {
        judge.own_addresses().iter().filter(|address| self.fits(address)).copied()
    }

    /// Returns the records that are not this balancer's.
    fn others<'a>(&'a self, judge: &'a Judge) -> impl Iterator<Item = IpAddr> + 'a {
        self.addresses.iter().filter(|address| !judge.own_addresses().contains(address)).copied()
    }

    /// Returns the lowest record of this balancer.
    fn own_record(&self, judge: &Judge) -> Option<IpAddr> {
        self.own(judge).filter(|own| self.addresses.contains(own)).min()
    }

    /// Returns whether another ready balancer is in the set, or can add itself.
    fn has_successor(&self, judge: &Judge) -> bool {
        let is_ready = |other| matches!(judge.standing(&Occupant::Address(other)), Some(Standing::Ready(_)));
        judge.has_ready_peer(|addresses| addresses.iter().any(|address| self.fits(address)))
            || self.others(judge).any(is_ready)
    }

    fn change(&self, due: Instant, write: Request, event: Option<Event>) -> Change {
        Change { due, basis: Request::List(self.id.clone()), write, event }
    }
}

/// The rules for one name.
#[derive(Debug)]
pub(super) struct Name {
    name: Hostname,
    cluster: ClusterName,
    ttl: Duration,
    has_conditional_writes: bool,
    /// The addresses that this cluster has marked, each with the text of its mark.
    marks: BTreeMap<IpAddr, String>,
    /// The marks without a record, each with the time from which it may be deleted.
    strays: BTreeMap<IpAddr, Instant>,
    /// The A records and the AAAA records.
    sets: [Set; 2],
}

impl Name {
    pub(super) fn new(name: Hostname, cluster: ClusterName) -> Self {
        Self {
            sets: [RecordSet::A(name.clone()), RecordSet::Aaaa(name.clone())].map(Set::new),
            name,
            cluster,
            ttl: Duration::ZERO,
            has_conditional_writes: false,
            marks: BTreeMap::new(),
            strays: BTreeMap::new(),
        }
    }

    fn mark_set(&self) -> RecordSet {
        RecordSet::Marks(self.name.clone())
    }

    fn mark(&self, address: IpAddr) -> String {
        format!("{} {address}", self.cluster)
    }

    /// Returns the address in a mark of this cluster.
    fn parse_mark(&self, text: &str) -> Option<IpAddr> {
        text.strip_prefix(self.cluster.as_str())?.strip_prefix(' ')?.parse().ok()
    }

    /// Whether all sets have been read. The marks come first in each round.
    fn is_known(&self) -> bool {
        self.sets.iter().all(|set| set.read_at.is_some())
    }

    fn cached_until(&self, set: &Set) -> Option<Instant> {
        set.own_gone_at.map(|gone| gone + self.ttl + CACHE_MARGIN)
    }

    /// Takes the values of a set. Returns whether this balancer has lost its place without planning to.
    fn note_records(&mut self, index: usize, values: Values, judge: &mut Judge, now: Instant) -> bool {
        let set = &mut self.sets[index];
        let addresses = values.iter().filter_map(|value| value.parse().ok()).collect();
        let last = std::mem::replace(&mut set.addresses, addresses);
        let removing = set.removing.take();
        set.unmarked.clear();
        (set.values, set.is_adding) = (values, false);
        self.strays.retain(|address, _| !set.addresses.contains(address));
        for address in self.marks.keys().filter(|marked| set.fits(marked) && !set.addresses.contains(marked)) {
            let has_left = removing == Some(*address) && judge.is_leaving() && judge.own_addresses().contains(address);
            let wait = if has_left { Duration::ZERO } else { STRAY_WAIT };
            self.strays.entry(*address).or_insert(now + wait);
        }
        let Some(read_at) = set.read_at.replace(now) else { return false };
        for new in set.addresses.difference(&last) {
            judge.note_arrival(&Occupant::Address(*new), now);
        }
        let gone = set.own(judge).find(|own| last.contains(own) && !set.addresses.contains(own));
        if gone.is_some() {
            set.own_gone_at = Some(now);
        }
        // A balancer that removes a record has its own in the set, and any of them may have done it.
        let was_removed = gone.is_some() && gone != removing;
        let is_explained = !was_removed || judge.has_forfeited_own(read_at, now);
        let marked = set.others(judge).filter(|other| self.marks.contains_key(other));
        for actor in marked.filter(|other| was_removed || !last.contains(other)).collect::<Vec<_>>() {
            judge.note_change(Occupant::Address(actor), is_explained, read_at, now);
        }
        gone.is_some() && !set.addresses.is_empty() && judge.note_loss(read_at, now)
    }

    /// Whether this balancer's addresses belong in the set now.
    fn belongs_in(set: &Set, judge: &Judge, now: Instant) -> bool {
        judge.is_ready() || (set.addresses.is_empty() && set.own_gone_at.is_some_and(|gone| now < gone + RESTORE_TIME))
    }

    fn additions(&self, set: &Set, judge: &Judge, now: Instant, changes: &mut Vec<Change>) {
        let belongs = Self::belongs_in(set, judge, now);
        for address in set.own(judge) {
            let has_record = set.addresses.contains(&address);
            if !self.marks.contains_key(&address) && (belongs || has_record) {
                changes.push(set.change(now, Request::Add(self.mark_set(), self.mark(address)), None));
            } else if belongs && !has_record {
                let event = Event::Added { name: self.name.clone(), address };
                changes.push(set.change(now, Request::Add(set.id.clone(), address.to_string()), Some(event)));
            }
        }
    }

    /// Returns when a marked record must go, and why. `None` if it stays.
    fn removal(&self, set: &Set, address: IpAddr, judge: &Judge) -> Option<(Instant, Reason)> {
        if judge.own_addresses().contains(&address) {
            // Two balancers behind one NAT have the same address.
            let is_shared = judge.has_ready_peer(|addresses| addresses.contains(&address));
            let withdrawals = set.others(judge).filter_map(|other| judge.withdrawal(&Occupant::Address(other)));
            return withdrawals.min_by_key(|(due, _)| *due).filter(|_| !is_shared);
        }
        let own = set.own_record(judge)?;
        let must_wait = !self.has_conditional_writes && own > address;
        judge.verdict(&Occupant::Address(address), if must_wait { CROSSING_WAIT } else { Duration::ZERO })
    }

    fn removals(&self, set: &Set, judge: &Judge, changes: &mut Vec<Change>) {
        for address in set.addresses.iter().filter(|address| self.marks.contains_key(address)).copied() {
            if let Some((due, reason)) = self.removal(set, address, judge) {
                let expected = self.has_conditional_writes.then(|| set.values.clone());
                let event = Event::Removed { name: self.name.clone(), address, reason };
                changes.push(set.change(
                    due,
                    Request::Remove(set.id.clone(), address.to_string(), expected),
                    Some(event),
                ));
            }
        }
    }

    fn cleanups(&self, set: &Set, judge: &Judge, now: Instant, changes: &mut Vec<Change>) {
        for (address, from) in self.strays.iter().filter(|(address, _)| set.fits(address)) {
            let due = if judge.own_addresses().contains(address) {
                (!Self::belongs_in(set, judge, now)).then_some(*from)
            } else {
                // Its balancer may have sent the record just before it failed.
                judge
                    .verdict(&Occupant::Address(*address), Duration::ZERO)
                    .map(|(due, _)| (due + STRAY_WAIT).max(*from))
            };
            if let (Some(due), Some(text)) = (due, self.marks.get(address)) {
                changes.push(set.change(due, Request::Remove(self.mark_set(), text.clone(), None), None));
            }
        }
    }
}

impl Rules for Name {
    fn configure(&mut self, setup: &Setup) {
        if let Some(dns) = &setup.dns {
            (self.ttl, self.has_conditional_writes) = (dns.ttl, dns.has_conditional_writes);
        }
    }

    fn reads(&self) -> Vec<Request> {
        // Most changes concern the A records, and can then follow without a further read.
        [self.mark_set(), self.sets[1].id.clone(), self.sets[0].id.clone()].map(Request::List).into()
    }

    fn note_read(&mut self, read: &Request, reply: Reply, judge: &mut Judge, now: Instant) -> bool {
        let (Request::List(id), Reply::Values(values)) = (read, reply) else { return false };
        if let Some(index) = self.sets.iter().position(|set| set.id == *id) {
            return self.note_records(index, values, judge, now);
        }
        let marks = values.into_iter().filter_map(|text| Some((self.parse_mark(&text)?, text))).collect();
        let last = std::mem::replace(&mut self.marks, marks);
        for set in &mut self.sets {
            let is_unmarked = |address: &&IpAddr| last.contains_key(*address) && !self.marks.contains_key(*address);
            set.unmarked.extend(set.addresses.iter().filter(is_unmarked));
        }
        self.strays.retain(|address, _| self.marks.contains_key(address));
        false
    }

    fn note_write(&mut self, write: &Request) {
        let (Request::Add(id, value) | Request::Remove(id, value, _)) = write else { return };
        let (Some(set), Ok(address)) = (self.sets.iter_mut().find(|set| set.id == *id), value.parse()) else { return };
        if matches!(write, Request::Add(..)) {
            set.is_adding = true;
            self.strays.remove(&address);
        } else {
            set.removing = Some(address);
        }
    }

    fn shows(&self, write: &Request) -> bool {
        let (Request::Add(id, value) | Request::Remove(id, value, _)) = write else { return true };
        let exists = match self.sets.iter().find(|set| set.id == *id) {
            Some(set) => value.parse().is_ok_and(|address| set.addresses.contains(&address)),
            None => self.parse_mark(value).is_some_and(|address| self.marks.contains_key(&address)),
        };
        exists == matches!(write, Request::Add(..))
    }

    fn changes(&self, judge: &Judge, now: Instant) -> Vec<Change> {
        let mut changes = Vec::new();
        if self.is_known() {
            self.sets.iter().for_each(|set| self.additions(set, judge, now, &mut changes));
            self.sets.iter().for_each(|set| self.removals(set, judge, &mut changes));
            self.sets.iter().for_each(|set| self.cleanups(set, judge, now, &mut changes));
        }
        changes
    }

    fn harmless_write(&self, judge: &Judge) -> Option<Request> {
        judge.own_addresses().first().map(|address| Request::CheckDns(self.name.clone(), self.mark(*address)))
    }

    fn occupants(&self) -> Vec<(Occupant, IpAddr)> {
        let foreign = self.sets.iter().flat_map(|set| &set.addresses).filter(|one| !self.marks.contains_key(one));
        self.marks.keys().chain(foreign).map(|address| (Occupant::Address(*address), *address)).collect()
    }

    fn places(&self, judge: &Judge) -> Vec<Place> {
        let place = |set: &Set| {
            let is_unread = set.read_at.is_none() && set.own(judge).next().is_some();
            if !is_unread && !set.is_adding && set.own_record(judge).is_none() {
                Place::Released { cached_until: self.cached_until(set) }
            } else if set.has_successor(judge) {
                Place::Held
            } else {
                Place::Last
            }
        };
        self.sets.iter().map(place).collect()
    }

    fn can_hand_over(&self, judge: &Judge) -> bool {
        self.sets.iter().any(|set| set.own(judge).next().is_some() && set.has_successor(judge))
    }

    fn findings(&self, judge: &Judge, now: Instant) -> Vec<(Instant, Finding)> {
        let mut findings = Vec::new();
        for set in &self.sets {
            let name = || self.name.clone();
            if judge.is_leaving() && !set.has_successor(judge) && self.can_hand_over(judge) {
                findings
                    .extend(set.own_record(judge).map(|address| (now, Finding::LastRecord { name: name(), address })));
            }
            for address in set.others(judge).filter(|other| !set.unmarked.contains(other)) {
                let occupant = Occupant::Address(address);
                findings.extend(judge.unclaimed(&occupant, address, Target::Name(name())));
                findings.extend(if !self.marks.contains_key(&address) {
                    let from = judge.missing_since(&occupant).map(|since| since + UNKNOWN_WAIT);
                    from.map(|from| (from, Finding::ForeignRecord { name: name(), address }))
                } else if set.own(judge).next().is_some() || set.has_successor(judge) {
                    judge.partition(&occupant, Target::Name(name()), now)
                } else {
                    let verdict = judge.verdict(&occupant, Duration::ZERO);
                    verdict.map(|(due, _)| (due, Finding::LastRecord { name: name(), address }))
                });
            }
        }
        findings
    }

    fn sighting(&self, judge: &Judge) -> Option<Sighting> {
        let entry = |address: &IpAddr| {
            let is_own = judge.own_addresses().contains(address);
            let balancer = if is_own { Some(judge.node()) } else { judge.balancer(&Occupant::Address(*address)) };
            let is_managed = self.marks.contains_key(address);
            Entry { address: Some(*address), machine: None, balancer: balancer.cloned(), is_managed }
        };
        self.is_known().then(|| Sighting {
            target: Target::Name(self.name.clone()),
            is_own: self.sets.iter().any(|set| set.own_record(judge).is_some()),
            entries: self.sets.iter().flat_map(|set| &set.addresses).take(ENTRIES_MAX).map(entry).collect(),
        })
    }
}
