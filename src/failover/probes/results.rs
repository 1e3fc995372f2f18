//! Chooses the addresses to probe, and turns the answers into the results that balancers share. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_model::member::{MemberState, NodeId};
use scrimp_model::pool::forbidden;
use scrimp_report::balancers::OtherBalancer;
use scrimp_report::failover::Reachability;

use super::Probes;

/// Maximum number of probed addresses. Ten balancers with IPv4 and IPv6 have 20.
const TARGETS_MAX: usize = 128;
/// Time for which probes must fail before an address is unreached.
const UNREACHED_AFTER: Duration = Duration::from_secs(10);

fn addresses_of(other: &OtherBalancer) -> impl Iterator<Item = IpAddr> {
    other.state.iter().flat_map(|state| &state.failover.public_addresses).copied()
}

/// Returns the addresses to probe. `floating` is the floating address if it replaces the own address of its holder.
pub(super) fn targets(
    others: &[OtherBalancer],
    suspects: &BTreeSet<IpAddr>,
    floating: Option<IpAddr>,
) -> BTreeSet<IpAddr> {
    let running = others.iter().filter(|other| other.membership != MemberState::Left);
    let (present, silent): (Vec<_>, Vec<_>) = running.partition(|other| other.is_present());
    let of_balancers = present.into_iter().chain(silent).flat_map(addresses_of);
    let all = floating.into_iter().chain(of_balancers).chain(suspects.iter().copied());
    all.filter(|address| forbidden(*address).is_none()).take(TARGETS_MAX).collect()
}

/// The recent probes of the addresses of the present balancers.
#[derive(Debug, Default)]
pub(crate) struct Results {
    /// By address and run of a balancer, so that a restart inherits nothing. The floating address has no run.
    histories: BTreeMap<(IpAddr, Option<NodeId>), History>,
}

#[derive(Debug, Clone, Copy, Default)]
struct History {
    was_reached: bool,
    failing_since: Option<Instant>,
}

impl History {
    fn next(self, is_reached: bool, now: Instant) -> Self {
        let failing_since = (!is_reached).then(|| self.failing_since.unwrap_or(now));
        Self { was_reached: self.was_reached || is_reached, failing_since }
    }

    fn result(self, now: Instant) -> Option<Reachability> {
        match self.failing_since {
            Some(since) if now >= since + UNREACHED_AFTER => Some(Reachability::Unreached),
            _ => self.was_reached.then_some(Reachability::Reached),
        }
    }
}

impl Results {
    /// Returns when a result changes although the probes do not.
    #[cfg(test)]
    pub(crate) fn due(&self, now: Instant) -> Option<Instant> {
        let ends = self.histories.values().filter_map(|history| Some(history.failing_since? + UNREACHED_AFTER));
        ends.filter(|end| now < *end).min()
    }

    /// Returns the results to publish. It has only addresses of a family, IPv4 or IPv6, of which this balancer has one in
    /// `own`. An address counts as reached only if the balancer that claims it answers.
    pub(crate) fn update(
        &mut self,
        probes: &Probes,
        others: &[OtherBalancer],
        own: &[IpAddr],
        floating: Option<IpAddr>,
        now: Instant,
    ) -> BTreeMap<IpAddr, Reachability> {
        let answering = |address: IpAddr| probes.get(&address).and_then(|probe| probe.answer.node());
        let present = others.iter().filter(|other| other.is_present());
        let of_balancers = present.flat_map(|other| {
            addresses_of(other).map(move |address| {
                let mut probed = floating.into_iter().filter(|at| at.is_ipv4() == address.is_ipv4()).chain([address]);
                ((address, Some(other.id)), probed.any(|at| answering(at) == Some(&other.name)))
            })
        });
        let all = of_balancers.chain(floating.map(|address| ((address, None), answering(address).is_some())));
        let can_judge =
            |address: IpAddr| probes.contains_key(&address) && own.iter().any(|own| own.is_ipv4() == address.is_ipv4());
        let next =
            |(key, is_reached)| (key, self.histories.get(&key).copied().unwrap_or_default().next(is_reached, now));
        self.histories = all.filter(|((address, _), _)| can_judge(*address)).map(next).collect();
        let mut results = BTreeMap::new();
        for ((address, _), history) in &self.histories {
            // If two balancers claim an address, the one that does not get it must not spoil the other's result.
            if let Some(result) = history.result(now)
                && results.get(address) != Some(&Reachability::Reached)
            {
                results.insert(*address, result);
            }
        }
        results
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, LazyLock};

    use scrimp_model::member::Reach;
    use scrimp_report::balancers::BalancerState;
    use scrimp_report::failover::Reachability::{Reached, Unreached};

    use super::super::{Answer, Probe};
    use super::*;

    static START: LazyLock<Instant> = LazyLock::new(Instant::now);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Returns a run of the balancer `b`.
    fn other(id: u64, addresses: &[&str]) -> OtherBalancer {
        let mut state = BalancerState::default();
        state.failover.public_addresses = addresses.iter().map(|address| ip(address)).collect();
        OtherBalancer {
            id: NodeId(id),
            name: "b".parse().unwrap(),
            address: ([10, 0, 0, 2], 7377).into(),
            membership: MemberState::Alive,
            reach: Reach::Answers,
            is_stopping: false,
            state: Some(Arc::new(state)),
        }
    }

    /// Returns probes with the name of the balancer that has answered at each address. An empty name is no answer.
    fn probes(answers: &[(&str, &str)]) -> Probes {
        let probe =
            |name: &str| Probe { answer: name.parse().map_or(Answer::Missing, Answer::NotReady), since: *START };
        answers.iter().map(|(address, name)| (ip(address), probe(name))).collect()
    }

    /// Returns the results of a balancer that has only IPv4.
    fn detector(
        results: &mut Results,
        other: &OtherBalancer,
        answers: &[(&str, &str)],
        floating: Option<&str>,
        second: u64,
    ) -> Vec<Reachability> {
        let (others, now) = (std::slice::from_ref(other), *START + Duration::from_secs(second));
        results.update(&probes(answers), others, &[ip("192.0.2.1")], floating.map(ip), now).into_values().collect()
    }

    #[test]
    fn address_is_unreached_after_10_seconds_without_its_balancer() {
        for stranger in ["", "c"] {
            let (mut results, b) = (Results::default(), other(1, &["192.0.2.2"]));
            let mut after = |b, name, second| detector(&mut results, b, &[("192.0.2.2", name)], None, second);
            assert_eq!(after(&b, stranger, 0), []);
            assert_eq!(after(&b, "b", 1), [Reached]);
            assert_eq!([2, 11, 12].map(|second| after(&b, stranger, second)), [[Reached], [Reached], [Unreached]]);
            assert_eq!(after(&b, "b", 13), [Reached]);
            let restarted = other(2, &["192.0.2.2"]);
            assert_eq!(after(&restarted, stranger, 14), []);
        }
    }

    #[test]
    fn balancer_without_ipv6_judges_no_ipv6_address() {
        let (mut results, b) = (Results::default(), other(1, &["2001:db8::2"]));
        assert_eq!([0, 20].map(|second| detector(&mut results, &b, &[("2001:db8::2", "")], None, second)), [[], []]);
    }

    #[test]
    fn holder_is_reached_at_the_address_that_replaces_its_own() {
        let (mut results, b) = (Results::default(), other(1, &["192.0.2.2"]));
        let answers = [("192.0.2.2", ""), ("192.0.2.100", "b")];
        assert_eq!(detector(&mut results, &b, &answers, Some("192.0.2.100"), 0), [Reached, Reached]);
    }

    #[test]
    fn targets_are_allowed_and_limited() {
        let silent = OtherBalancer { reach: Reach::Silent, ..other(1, &["192.0.2.2", "169.254.169.254"]) };
        let others = [silent, OtherBalancer { membership: MemberState::Left, ..other(2, &["192.0.2.3"]) }];
        let suspects = BTreeSet::from([ip("::ffff:169.254.169.254"), ip("192.0.2.9")]);
        assert_eq!(targets(&others, &suspects, None), BTreeSet::from([ip("192.0.2.2"), ip("192.0.2.9")]));
        let many = targets(&others, &(0..=255).map(|last| IpAddr::from([10, 0, 0, last])).collect(), None);
        assert!(many.len() == TARGETS_MAX && many.contains(&ip("192.0.2.2")));
    }
}
