//! Decides the changes to the A and AAAA records of one name.
//!
//! - A balancer marks each of its addresses with a TXT record `CLUSTER ADDRESS` at `_scrimp.NAME`. The mark is written
//!   before the record, and deleted after it. A record without a mark is *foreign*, and is never changed.
//! - A balancer adopts a foreign record with its own address by marking it.
//! - A balancer removes another one only from a set that has its own record, and its own only while a ready balancer is
//!   in the set. If no ready balancer has an IPv6 address, the A records count in place of the AAAA records. So the AAAA set
//!   may become empty, but the name keeps an address. A balancer without IPv6 may also empty it while its gossip with
//!   the last balancer that has IPv6 is cut.
//! - Without conditional writes, two balancers may remove each other at the same time. The one with the higher address
//!   waits 5 s longer to make that rare. A balancer that finds the set empty restores its record, ready or not.
//!
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_model::name::{ClusterName, Hostname};
use scrimp_provider::dns::{RecordSet, Values};
use scrimp_report::failover::Destination;

use super::detector::{Detector, RecordOwner, Status, UNKNOWN_WAIT};
use super::{Change, Event, Observation, Reason, Reply, Request, Rules, Setup, Target, Warning};
use crate::assignment::{Assignment, CACHE_MARGIN};

/// Additional delay before a balancer removes the DNS record of a balancer with a lower IP address, if the DNS provider
/// has no conditional writes. It makes it rare that two balancers remove each other's records at the same time.
const CROSSING_WAIT: Duration = Duration::from_secs(5);

/// Time after the removal of its record in which a balancer refills an empty record set, even if it is not ready.
const RESTORE_TIME: Duration = Duration::from_secs(60);

/// Time for which a TXT mark may lack its address record before the mark is deleted. The write of the record may still
/// be in progress, and a record without a mark would never be removed. The slowest call, that of an `exec:` program,
/// takes 30 s.
const STRAY_WAIT: Duration = Duration::from_secs(35);

/// Maximum number of DNS records that are listed in an [`Observation`].
const ENTRIES_MAX: usize = 64;

/// The state of one record set of a name: its A records or its AAAA records.
#[derive(Debug)]
struct Set {
    id: RecordSet,
    /// The values of the last read, as the provider gave them.
    values: Values,
    addresses: BTreeSet<IpAddr>,
    /// When the set was last read. `None` before the first read.
    read_at: Option<Instant>,
    /// When this balancer last noticed that one of its own DNS records had disappeared from the set.
    own_gone_at: Option<Instant>,
    /// Whether this balancer has sent a request to add a record since the last read.
    is_adding: bool,
    /// The address of the DNS record whose removal this balancer has requested since it last read the set.
    removing: Option<IpAddr>,
    /// The addresses whose ownership TXT records have disappeared since the set was last read. Their address records
    /// have probably been removed too, so they are not reported as records that someone else manages.
    unmarked: BTreeSet<IpAddr>,
}

impl Set {
    fn new(id: RecordSet) -> Self {
        Self {
            id,
            values: Values::new(),
            addresses: BTreeSet::new(),
            read_at: None,
            own_gone_at: None,
            is_adding: false,
            removing: None,
            unmarked: BTreeSet::new(),
        }
    }

    /// Returns whether the address is of the set's family, IPv4 or IPv6.
    fn fits(&self, address: &IpAddr) -> bool {
        address.is_ipv4() == matches!(self.id, RecordSet::A(_))
    }

    /// Returns this balancer's addresses of the record set's IP family, whether or not they have a DNS record.
    fn own<'a>(&'a self, detector: &'a Detector) -> impl Iterator<Item = IpAddr> + 'a {
        detector.own_addresses().iter().filter(|address| self.fits(address)).copied()
    }

    /// Returns the addresses in this DNS record set that are not this balancer's.
    fn others<'a>(&'a self, detector: &'a Detector) -> impl Iterator<Item = IpAddr> + 'a {
        self.addresses.iter().filter(|address| !detector.own_addresses().contains(address)).copied()
    }

    /// Returns the lowest address of this balancer that is in this DNS record set.
    fn own_record(&self, detector: &Detector) -> Option<IpAddr> {
        self.own(detector).filter(|own| self.addresses.contains(own)).min()
    }

    /// Returns whether another ready balancer is in this DNS record set, or has an address of the right IP family to
    /// add itself.
    fn has_successor(&self, detector: &Detector) -> bool {
        let is_ready = |other| matches!(detector.status(&RecordOwner::Address(other)), Some(Status::Ready(_)));
        detector.has_ready_peer(|addresses| addresses.iter().any(|address| self.fits(address)))
            || self.others(detector).any(is_ready)
    }

    fn change(&self, due: Instant, write: Request, event: Option<Event>) -> Change {
        Change { due, basis: Request::List(self.id.clone()), write, event }
    }
}

/// The failover state for one DNS name. Decides which of its A and AAAA records this balancer adds or removes.
#[derive(Debug)]
pub(super) struct Name {
    name: Hostname,
    cluster: ClusterName,
    ttl: Duration,
    has_conditional_writes: bool,
    is_program: bool,
    /// The addresses that this cluster manages, each with the value of the TXT record that marks it.
    marks: BTreeMap<IpAddr, String>,
    /// The addresses that have an ownership TXT record but no A or AAAA record, each with the earliest time at which
    /// the TXT record may be deleted.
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
            is_program: false,
            marks: BTreeMap::new(),
            strays: BTreeMap::new(),
        }
    }

    fn mark_set(&self) -> RecordSet {
        RecordSet::Marks(self.name.clone())
    }

    /// Returns whether the A and AAAA records have been read from the DNS provider. The ownership TXT records are then
    /// known too, because they are always read first.
    fn is_known(&self) -> bool {
        self.sets.iter().all(|set| set.read_at.is_some())
    }

    fn cached_until(&self, set: &Set) -> Option<Instant> {
        set.own_gone_at.map(|gone| gone + self.ttl + CACHE_MARGIN)
    }

    /// Stores the A or AAAA records just read from the provider in `self.sets[index]`. Returns whether this balancer
    /// has lost its DNS record unexpectedly.
    fn note_records(&mut self, index: usize, values: Values, detector: &mut Detector, now: Instant) -> bool {
        let set = &mut self.sets[index];
        let addresses = values.iter().filter_map(|value| value.parse().ok()).collect();
        let last = std::mem::replace(&mut set.addresses, addresses);
        let removing = set.removing.take();
        set.unmarked.clear();
        set.values = values;
        set.is_adding = false;

        // Schedule the deletion of ownership TXT records that have no address record. If this balancer is shutting down
        // and has removed its own address record, it will not add it again, so no wait is needed.
        self.strays.retain(|address, _| !set.addresses.contains(address));
        for address in self.marks.keys().filter(|marked| set.fits(marked) && !set.addresses.contains(marked)) {
            let has_left =
                removing == Some(*address) && detector.is_leaving() && detector.own_addresses().contains(address);
            let wait = if has_left { Duration::ZERO } else { STRAY_WAIT };
            self.strays.entry(*address).or_insert(now + wait);
        }

        // If this is the first read, there are no earlier DNS records to compare with.
        let Some(read_at) = set.read_at.replace(now) else { return false };
        for new in set.addresses.difference(&last) {
            detector.note_arrival(&RecordOwner::Address(*new), now);
        }

        let gone = set.own(detector).find(|own| last.contains(own) && !set.addresses.contains(own));
        if gone.is_some() {
            set.own_gone_at = Some(now);
        }

        // Tell the failure detector which balancers may have changed the DNS records. A new record was added by the
        // balancer with that address. If this balancer's record was removed, any balancer in the set may have done it.
        let was_removed = gone.is_some() && gone != removing;
        let is_explained = !was_removed || detector.self_may_be_replaced(read_at, now);
        let marked = set.others(detector).filter(|other| self.marks.contains_key(other));
        for actor in marked.filter(|other| was_removed || !last.contains(other)).collect::<Vec<_>>() {
            detector.note_change(RecordOwner::Address(actor), is_explained, read_at, now);
        }

        gone.is_some() && !set.addresses.is_empty() && detector.note_loss(read_at, now)
    }

    /// Returns the DNS record set that clients will use after a record is removed from `set`. If a ready balancer can
    /// still serve the IP family of `set`, that is `set` itself. Otherwise it is the set of A records, because clients
    /// fall back to IPv4 when a name has no AAAA record left.
    fn fallback<'a>(&'a self, set: &'a Set, detector: &Detector) -> &'a Set {
        let is_served = set.has_successor(detector) || (detector.is_ready() && set.own(detector).next().is_some());
        let [ipv4, _] = &self.sets;
        if is_served { set } else { ipv4 }
    }

    /// Returns whether this balancer should have DNS records in `set` now. It should if it is ready, or if its record
    /// was just removed and neither `set` nor the A records have an address left.
    fn belongs_in(&self, set: &Set, detector: &Detector, now: Instant) -> bool {
        let [ipv4, _] = &self.sets;
        let is_empty = set.addresses.is_empty() && ipv4.addresses.is_empty();
        let was_just_removed = set.own_gone_at.is_some_and(|gone| now < gone + RESTORE_TIME);

        detector.is_ready() || (is_empty && was_just_removed)
    }

    /// Appends the writes that add this balancer to `set`. The TXT mark of an address comes before its record.
    fn additions(&self, set: &Set, detector: &Detector, now: Instant, changes: &mut Vec<Change>) {
        let belongs = self.belongs_in(set, detector, now);

        for address in set.own(detector) {
            let has_record = set.addresses.contains(&address);
            if !self.marks.contains_key(&address) && (belongs || has_record) {
                changes.push(set.change(now, Request::Add(self.mark_set(), mark(&self.cluster, address)), None));
            } else if belongs && !has_record {
                let event = Event::Added { name: self.name.clone(), address };
                changes.push(set.change(now, Request::Add(set.id.clone(), address.to_string()), Some(event)));
            }
        }
    }

    /// Returns when and why this balancer must remove the DNS record for `address`, which the cluster manages. `None`
    /// if the record stays.
    fn removal(&self, set: &Set, address: IpAddr, detector: &Detector) -> Option<(Instant, Reason)> {
        let set = self.fallback(set, detector);

        if detector.own_addresses().contains(&address) {
            // Keep the record if a ready balancer shares the address, as two balancers behind one NAT do.
            if detector.has_ready_peer(|addresses| addresses.contains(&address)) {
                return None;
            }

            let withdrawals =
                set.others(detector).filter_map(|other| detector.withdrawal(&RecordOwner::Address(other)));
            return withdrawals.min_by_key(|(due, _)| *due);
        }

        // Remove another balancer's DNS record only if this balancer has one itself, so that clients still have an
        // address to connect to.
        let own = set.own_record(detector)?;

        // A balancer without IPv6 cannot probe the address of an AAAA record. Keep that record while an A record leads
        // to a machine that responds as a ready balancer but is not a member: both records may belong to a live
        // balancer whose gossip is cut off.
        let is_unverified =
            |other| matches!(detector.status(&RecordOwner::Address(other)), Some(Status::Unverified(_)));
        if !set.fits(&address) && set.others(detector).any(is_unverified) {
            return None;
        }

        let must_wait = !self.has_conditional_writes && own > address;
        let wait = if must_wait { CROSSING_WAIT } else { Duration::ZERO };
        detector.replacement(&RecordOwner::Address(address), wait)
    }

    /// Appends the writes that remove managed records from `set`.
    fn removals(&self, set: &Set, detector: &Detector, changes: &mut Vec<Change>) {
        for address in set.addresses.iter().filter(|address| self.marks.contains_key(address)).copied() {
            let Some((due, reason)) = self.removal(set, address, detector) else { continue };

            let expected = self.has_conditional_writes.then(|| set.values.clone());
            let write = Request::Remove(set.id.clone(), address.to_string(), expected);
            let event = Event::Removed { name: self.name.clone(), address, reason };
            changes.push(set.change(due, write, Some(event)));
        }
    }

    /// Appends to `changes` the deletions of ownership TXT records whose address records are missing from `set`.
    fn cleanups(&self, set: &Set, detector: &Detector, now: Instant, changes: &mut Vec<Change>) {
        for (address, from) in self.strays.iter().filter(|(address, _)| set.fits(address)) {
            let due = if detector.own_addresses().contains(address) {
                (!self.belongs_in(set, detector, now)).then_some(*from)
            } else {
                // Wait longer before deleting the ownership TXT record of a failed balancer. It may have requested its
                // address record just before failing, and that write may still take effect.
                detector
                    .replacement(&RecordOwner::Address(*address), Duration::ZERO)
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
            self.ttl = dns.ttl;
            self.has_conditional_writes = dns.has_conditional_writes;
            self.is_program = dns.is_program;
        }
    }

    fn reads(&self) -> Vec<Request> {
        // Read the A records last. A DNS record set may be written only directly after it was read, and most writes
        // concern the A records, so this order saves a second read.
        let [ipv4, ipv6] = &self.sets;
        [self.mark_set(), ipv6.id.clone(), ipv4.id.clone()].map(Request::List).into()
    }

    fn note_read(&mut self, read: &Request, reply: Reply, detector: &mut Detector, now: Instant) -> bool {
        let (Request::List(id), Reply::Values(values)) = (read, reply) else { return false };
        if let Some(index) = self.sets.iter().position(|set| set.id == *id) {
            return self.note_records(index, values, detector, now);
        }

        // The reply is for neither the A nor the AAAA records, so it has the ownership TXT records.
        let marks = values.into_iter().filter_map(|text| Some((parse_mark(&self.cluster, &text)?, text))).collect();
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
            None => parse_mark(&self.cluster, value).is_some_and(|address| self.marks.contains_key(&address)),
        };

        exists == matches!(write, Request::Add(..))
    }

    fn changes(&self, detector: &Detector, now: Instant) -> Vec<Change> {
        if !self.is_known() {
            return Vec::new();
        }

        // Order the changes by urgency.
        let mut changes = Vec::new();
        for set in &self.sets {
            self.additions(set, detector, now, &mut changes);
        }
        for set in &self.sets {
            self.removals(set, detector, &mut changes);
        }
        for set in &self.sets {
            self.cleanups(set, detector, now, &mut changes);
        }

        changes
    }

    fn write_check(&self, detector: &Detector) -> Option<Request> {
        let address = detector.own_addresses().first()?;
        Some(Request::CheckDns(self.name.clone(), mark(&self.cluster, *address)))
    }

    fn may_overtake_check(&self, detector: &Detector) -> bool {
        // To test write access, an `exec:` DNS provider adds this balancer's ownership TXT record if it is missing, and
        // then removes it. Other calls must wait in that case, because the test would also remove the record if one of
        // them had added it meanwhile.
        !self.is_program || detector.own_addresses().first().is_some_and(|address| self.marks.contains_key(address))
    }

    fn owners(&self) -> Vec<(RecordOwner, IpAddr)> {
        let foreign =
            self.sets.iter().flat_map(|set| &set.addresses).filter(|address| !self.marks.contains_key(address));
        self.marks.keys().chain(foreign).map(|address| (RecordOwner::Address(*address), *address)).collect()
    }

    fn assignments(&self, detector: &Detector) -> Vec<Assignment> {
        let [ipv4, _] = &self.sets;
        let assignment = |set: &Set| {
            let is_unread = set.read_at.is_none() && set.own(detector).next().is_some();
            let may_have_record = is_unread || set.is_adding || set.own_record(detector).is_some();

            if !may_have_record {
                Assignment::Released { cached_until: self.cached_until(set) }
            } else if set.has_successor(detector) || ipv4.has_successor(detector) {
                Assignment::Held
            } else {
                Assignment::Last
            }
        };

        self.sets.iter().map(assignment).collect()
    }

    fn warnings(&self, detector: &Detector, now: Instant) -> Vec<(Instant, Warning)> {
        let name = || self.name.clone();
        let mut warnings = Vec::new();

        for set in &self.sets {
            for address in set.others(detector).filter(|other| !set.unmarked.contains(other)) {
                let owner = RecordOwner::Address(address);
                warnings.extend(detector.unverified(&owner, address, Target::Name(name())));

                let warning = if !self.marks.contains_key(&address) {
                    let from = detector.missing_since(&owner).map(|since| since + UNKNOWN_WAIT);
                    from.map(|from| (from, Warning::ForeignRecord { name: name(), address }))
                } else if address.is_ipv6() || set.own(detector).next().is_some() || set.has_successor(detector) {
                    detector.partition(&owner, Target::Name(name()), now)
                } else {
                    // Neither this balancer nor another ready one has an IPv4 address, so this A record cannot be
                    // replaced.
                    let replacement = detector.replacement(&owner, Duration::ZERO);
                    replacement.map(|(due, _)| (due, Warning::LastRecord { name: name(), address }))
                };
                warnings.extend(warning);
            }
        }

        warnings
    }

    fn observation(&self, detector: &Detector) -> Option<Observation> {
        let entry = |address: &IpAddr| {
            let is_own = detector.own_addresses().contains(address);
            let balancer =
                if is_own { Some(detector.node()) } else { detector.balancer(&RecordOwner::Address(*address)) };
            let is_managed = self.marks.contains_key(address);

            Destination {
                address: Some(*address),
                machine: None,
                balancer: balancer.map(ToString::to_string),
                is_managed,
            }
        };

        self.is_known().then(|| Observation {
            target: Target::Name(self.name.clone()),
            is_own: self.sets.iter().any(|set| set.own_record(detector).is_some()),
            entries: self.sets.iter().flat_map(|set| &set.addresses).take(ENTRIES_MAX).map(entry).collect(),
        })
    }
}

/// Returns the value of the TXT record that marks `address` as managed by this cluster.
pub(crate) fn mark(cluster: &ClusterName, address: IpAddr) -> String {
    format!("{cluster} {address}")
}

/// Parses the value of an ownership TXT record, `CLUSTER ADDRESS`, and returns the address. `None` if it is malformed
/// or belongs to another cluster.
fn parse_mark(cluster: &ClusterName, text: &str) -> Option<IpAddr> {
    text.strip_prefix(cluster.as_str())?.strip_prefix(' ')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_of_a_mark() {
        use scrimp_model::testing::{Growth, check_text};

        let cluster = "shop".parse().unwrap();
        check_text("dns-address-mark", Growth::Never, &mark(&cluster, [192, 0, 2, 1].into()), |text| {
            parse_mark(&cluster, text)
        });
    }
}
