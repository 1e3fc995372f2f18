//! The invariants of a simulation: those that hold at each step, and those that hold once all faults have stopped.

use std::collections::BTreeSet;
use std::net::IpAddr;

use scrimp_model::name::Hostname;
use scrimp_provider::dns::RecordSet;

use super::world::{Kind, Machine, World};
use crate::Assignment;
use crate::core::{Request, Warning};

/// Milliseconds after which all balancers know that one of them has become ready. They learn it from a probe or from
/// the gossip, and each takes less than 1.5 s.
const SPREAD_TIME: u64 = 3000;

/// Milliseconds within which a DNS record set that a balancer has emptied must have a record again.
const REFILL_TIME: u64 = 10_000;

/// Returns the IP address in an ownership TXT record of the simulated cluster, or `None` for any other TXT value.
fn marked(text: &str) -> Option<IpAddr> {
    text.strip_prefix("shop ")?.parse().ok()
}

fn is_ready(machine: &Machine) -> bool {
    machine.run.as_ref().is_some_and(|run| run.ready_since.is_some())
}

impl World {
    /// Asserts that the balancer on machine `index` is allowed to send `request` to the DNS or floating IP provider.
    pub(super) fn check_request(&self, index: usize, request: &Request) {
        let machine = &self.machines[index];
        let run = self.run(index);
        let has_seen = |set: &RecordSet, value: &str| run.seen[set].contains(value);
        assert!(self.now >= run.limited_until, "{index} ignores Retry-After");

        match request {
            Request::Add(RecordSet::Marks(_), text) => {
                assert!(marked(text).is_some_and(|one| machine.addresses.contains(&one)), "{index} marks {text}");
            }
            Request::Add(set @ (RecordSet::A(name) | RecordSet::Aaaa(name)), value) => {
                assert!(machine.addresses.contains(&value.parse().unwrap()), "{index} adds another: {value}");
                assert!(is_ready(machine) || run.seen[set].is_empty(), "{index} adds itself and is not ready");
                assert!(has_seen(&RecordSet::Marks(name.clone()), &format!("shop {value}")), "{value} has no mark yet");
            }
            Request::Remove(RecordSet::Marks(name), text, _) => {
                let address = marked(text).expect("a foreign mark is removed");
                assert!(!has_seen(&RecordSet::of(name.clone(), address), &address.to_string()), "{text} has a record");
            }
            Request::Remove(set @ (RecordSet::A(name) | RecordSet::Aaaa(name)), value, _) => {
                self.check_removal(index, set, name, value);
            }
            Request::Take(id) => {
                assert_eq!(*id, machine.id);
                assert!(
                    run.seen_holder.as_ref().is_none_or(|holder| holder.0 != "stranger") || !self.has_foreign_server()
                );

                // Taking the floating IP from a ready balancer is only a violation if this balancer knows who has it,
                // has had time to hear from that balancer, and does not reach more applications than it does.
                let is_settled = self.provider.changes.last().is_none_or(|moved| self.now >= moved + SPREAD_TIME);
                let victim = self.holder().filter(|holder| {
                    let holder = &self.machines[*holder];
                    is_settled
                        && run.seen_holder.as_ref() == Some(&holder.id)
                        && holder.apps.len() >= machine.apps.len()
                });
                self.check_replacement(index, victim);
            }
            _ => {}
        }
    }

    /// Checks the decision of the balancer on machine `index` to remove the address `value` from a set of `name`.
    fn check_removal(&self, index: usize, set: &RecordSet, name: &Hostname, value: &str) {
        let machine = &self.machines[index];
        let run = self.run(index);
        let has_seen = |set: &RecordSet, value: &str| run.seen[set].contains(value);

        let address = value.parse().unwrap();
        let is_marked = has_seen(&RecordSet::Marks(name.clone()), &format!("shop {value}"));
        assert!(is_marked && self.balancer_addresses.contains(&address), "{index} removes the foreign {value}");

        let ipv4 = RecordSet::A(name.clone());
        let mut records = run.seen[set].union(&run.seen[&ipv4]);
        assert!(records.any(|other| other != value), "{index} decides to empty the {set}");

        if machine.addresses.contains(&address) {
            assert!(!is_ready(machine), "{index} withdraws although it is ready");
            return;
        }

        let has_added =
            machine.addresses.iter().any(|own| [set, &ipv4].iter().any(|set| has_seen(set, &own.to_string())));
        assert!(has_added, "{index} removes {value} before it has added itself");

        // A machine without IPv6 cannot probe an IPv6 address. So it can only be expected to know that the balancer at
        // that address is ready if the two can gossip.
        let can_probe = machine.addresses.iter().any(|own| own.is_ipv4() == address.is_ipv4());
        let victim = self.machines.iter().position(|other| other.addresses.contains(&address));
        self.check_replacement(index, victim.filter(|victim| can_probe || self.links[index][*victim].gossip));
    }

    fn has_foreign_server(&self) -> bool {
        self.provider.holder.as_ref().is_some_and(|holder| holder.machine.0 == "stranger")
    }

    /// Asserts that the balancer on machine `index` may take the floating IP or DNS record away from `victim`. Only a
    /// ready balancer may do so, and never to a ready one that it reaches by gossip or by a probe.
    fn check_replacement(&self, index: usize, victim: Option<usize>) {
        assert!(is_ready(&self.machines[index]), "{index} replaces another and is not ready");

        let Some(victim) = victim else { return };
        let Some(ready_since) = self.machines[victim].run.as_ref().and_then(|run| run.ready_since) else { return };

        let link = self.links[index][victim];
        // Gossip shows that a balancer has the floating IP only once that balancer has looked up its machine id at the
        // provider. Until then, only probes can show it.
        let is_known = self.kind.is_dns() || self.run(victim).state.failover.machine.is_some();
        let is_heard =
            (link.http || (link.gossip && is_known)) && self.now >= link.since.max(ready_since) + SPREAD_TIME;
        assert!(!is_heard, "{index} replaces {victim}, which is ready");
    }

    /// Checks a DNS change that the provider has carried out for machine `index`, and records whether it has left a
    /// name without A records.
    pub(super) fn check_change(&mut self, index: usize, request: &Request) {
        let (Request::Add(set, _) | Request::Remove(set, ..)) = request else { return };
        self.emptied.remove(set);

        if self.provider.sets[set].is_empty() && matches!(set, RecordSet::A(_)) {
            assert_eq!(self.kind, Kind::PlainDns, "{index} has emptied the {set}");
            self.emptied.insert(set.clone(), (self.now, index));
            self.emptied_count += 1;
        }
    }

    /// Asserts that a balancer that has emptied a record set refills it in time, unless a fault has hit that balancer.
    pub(super) fn check_refill(&self) {
        for (set, (since, index)) in &self.emptied {
            let is_disturbed = self.troubled_at[*index] + 1000 >= *since;
            assert!(is_disturbed || self.now <= since + REFILL_TIME, "the {set} have been empty since {since}");
        }
    }

    /// Returns the A and AAAA records of a name.
    pub(super) fn records(&self, name: &Hostname) -> BTreeSet<IpAddr> {
        let sets = [RecordSet::A(name.clone()), RecordSet::Aaaa(name.clone())];
        sets.iter().flat_map(|set| self.provider.values(set)).map(|value| value.parse().unwrap()).collect()
    }

    /// Returns the IP addresses for which this cluster has an ownership TXT record under `name`.
    pub(super) fn marks(&self, name: &Hostname) -> BTreeSet<IpAddr> {
        self.provider.values(&RecordSet::Marks(name.clone())).iter().filter_map(|text| marked(text)).collect()
    }

    /// Returns the addresses in the DNS records of `name` that were made by hand: no balancer has ever added an
    /// ownership TXT record for them.
    fn foreign(&self, name: &Hostname) -> BTreeSet<IpAddr> {
        let was_marked =
            |one: &IpAddr| self.provider.added.contains(&(RecordSet::Marks(name.clone()), format!("shop {one}")));
        self.records(name).into_iter().filter(|one| !was_marked(one)).collect()
    }

    /// Returns whether any ownership TXT record lacks the A or AAAA record that it refers to.
    pub(super) fn has_stray_mark(&self) -> bool {
        self.names.iter().any(|name| !self.marks(name).is_subset(&self.records(name)))
    }

    /// Describes a way in which the world has not converged yet, or returns `None` if it has. It assumes that all
    /// faults have stopped, and that some balancer can serve.
    pub(super) fn flaw(&self) -> Option<String> {
        let ready = self.machines.iter().filter(|machine| is_ready(machine));
        let ready: BTreeSet<IpAddr> = ready.flat_map(|machine| machine.addresses.clone()).collect();

        for (index, machine) in self.machines.iter().enumerate() {
            let Some(run) = &machine.run else { continue };
            let has_record = |name| machine.addresses.iter().any(|own| self.records(name).contains(own));
            let has_assignment = self.holder() == Some(index) || self.names.iter().any(has_record);

            let is_trouble = |one: &Warning| {
                matches!(one, Warning::Failed { .. } | Warning::Partition { .. } | Warning::Unverified { .. })
            };

            if is_ready(machine) != (machine.has_backend && !run.state.is_leaving) || run.is_stopping {
                return Some(format!("{index} has the readiness {:?}", run.state.readiness));
            } else if has_assignment == matches!(run.core.assignment(), Assignment::Released { .. }) {
                return Some(format!("{index} has the assignment {:?}", run.core.assignment()));
            } else if run.core.warnings().iter().any(is_trouble) {
                return Some(format!("{index} has the warnings {:?}", run.core.warnings()));
            }
        }

        if !self.kind.is_dns() {
            let is_right =
                self.has_foreign_server() || self.holder().is_some_and(|holder| is_ready(&self.machines[holder]));
            return (!is_right).then(|| format!("the holder is {:?}", self.provider.holder));
        }

        self.names.iter().find_map(|name| {
            let records = self.records(name);
            let marks = self.marks(name);
            let managed: BTreeSet<_> = &records - &self.foreign(name);
            (managed != ready || !marks.is_superset(&ready))
                .then(|| format!("{name} has {records:?} and {marks:?}, not {ready:?}"))
        })
    }
}
