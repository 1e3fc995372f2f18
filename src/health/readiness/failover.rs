//! The conditions of readiness that apply only with `[lb.dns]` or `[lb.floating-ip]`. The other balancers probe this
//! balancer's public addresses and any floating address that it holds, and publish the results. They probe port 80, and
//! with HTTPS also port 443.
//!
//! - A *newcomer* has not been ready yet. Each of its addresses that a ready balancer can probe must be reached once.
//! - A balancer is not ready if probes have failed at one of its addresses for 10 s, and none has reached it. It then
//!   becomes a newcomer again, so that it stays unready while the other balancers restart.
//! - If two balancers cannot reach each other, the failed probes do not count, because the fault may be on either side.
//!   They do count against a balancer that is the only one of the two that cannot reach the provider's API.
//! - The holder of a floating address must respond there. A standby probes that, unless it has the address on an
//!   interface itself. A standby that has never had a response from the address only reports a problem, and a former
//!   holder takes it back once.
//!
//! This module does no I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use scrimp_model::name::NodeName;
use scrimp_model::ready_path::sockets;
use scrimp_report::balancers::OtherBalancer;
use scrimp_report::failover::{FailoverState, Reachability};

use super::Obstacle;

/// Time for which this balancer must have had an address before failed probes count. Earlier ones may have gone to the
/// former owner of the address.
const ADDRESS_AGE_MIN: Duration = Duration::from_secs(10);

/// Time for which another balancer must have been reachable before its failed probes count. After a partition, its
/// results are out of date for a moment.
const REACHABLE_MIN: Duration = Duration::from_secs(5);

/// The state of the failover (floating IPs or DNS records) that affects whether this balancer is ready.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FailoverFacts {
    /// The addresses at which other balancers probe this one: its public addresses, or the floating address while that
    /// replaces one of them.
    pub addresses: Vec<IpAddr>,
    /// The floating addresses that this balancer holds.
    pub held: Vec<IpAddr>,
    /// What would keep this balancer from serving clients at a floating IP address, if anything.
    pub obstacle: Option<Obstacle>,
    /// The addresses at which this balancer's latest probe has reached another balancer. Each has that balancer's name,
    /// and the time since which it has been reachable.
    pub reached: BTreeMap<SocketAddr, (NodeName, Instant)>,
    /// Whether this balancer seems unable to reach the API of its DNS or floating IP provider.
    pub misses_provider: bool,
}

/// The state of the readiness conditions that apply only with failover.
#[derive(Debug)]
pub(super) struct FailoverCheck {
    /// Whether this balancer must be reached by a probe before it can be ready.
    pub(super) is_newcomer: bool,
    /// The addresses and ports at which this balancer is probed, each with the time since which it has had that
    /// address.
    addresses: BTreeMap<SocketAddr, Instant>,
    /// The next time at which other balancers' failed probes may start to make this balancer unready. They are ignored
    /// for a while after an address is added or the prober becomes reachable.
    pub(super) due: Option<Instant>,
}

impl FailoverCheck {
    pub(super) fn new(is_newcomer: bool) -> Self {
        Self { is_newcomer, addresses: BTreeMap::new(), due: None }
    }

    /// Returns why this balancer is not ready according to the failover's readiness conditions, or `None` if it meets
    /// them all. `facts` is `None` if failover is off.
    pub(super) fn update(
        &mut self,
        facts: Option<&FailoverFacts>,
        serves_https: bool,
        others: &[OtherBalancer],
        now: Instant,
    ) -> Option<Obstacle> {
        self.track_addresses(facts, serves_https, now);

        let facts = facts?;
        if let Some(obstacle) = &facts.obstacle {
            return Some(obstacle.clone());
        }

        let present = others.iter().filter(|other| other.is_present());
        let probers: Vec<Prober<'_>> =
            present.filter_map(|other| Some(Prober { other, state: &other.state.as_ref()?.failover })).collect();
        let is_reached = |address| probers.iter().any(|prober| prober.reports(address, Reachability::Reached));
        let unconfirmed = self.addresses.iter().filter(|(address, _)| !is_reached(**address));

        let has_failed = |address| probers.iter().any(|prober| prober.proves_failure(address, facts, now));
        let unreached =
            unconfirmed.clone().find(|(address, since)| now >= **since + ADDRESS_AGE_MIN && has_failed(**address));
        if let Some((address, _)) = unreached {
            self.is_newcomer = true;
            return Some(Obstacle::Unreached(*address));
        }

        if !self.is_newcomer {
            return None;
        }

        // A balancer that has not been ready yet must first be reached by a probe. Require that only for the IP
        // families that some ready balancer can probe, because otherwise no probe would ever come.
        let probed_by_ready = || probers.iter().filter(|prober| prober.other.is_ready()).flat_map(Prober::addresses);
        if facts.addresses.is_empty() {
            return probed_by_ready().next().map(|_| Obstacle::NoPublicAddress);
        }

        let mut own = unconfirmed.filter(|(address, _)| facts.addresses.contains(&address.ip()));
        let waiting = own.find(|(address, _)| probed_by_ready().any(|other| other.is_ipv4() == address.is_ipv4()));
        waiting.map(|(address, _)| Obstacle::NotProbed(*address))
    }

    /// Records since when this balancer has had each address. Also updates `due`: the next time at which a grace period
    /// ends, during which other balancers' failed probes are ignored.
    fn track_addresses(&mut self, facts: Option<&FailoverFacts>, serves_https: bool, now: Instant) {
        let since = |socket| (socket, self.addresses.get(&socket).copied().unwrap_or(now));
        let ips = facts.iter().flat_map(|facts| facts.addresses.iter().chain(&facts.held));
        self.addresses = ips.flat_map(|address| sockets(*address, serves_https)).map(since).collect();

        let reachable = facts.iter().flat_map(|facts| facts.reached.values()).map(|(_, since)| *since + REACHABLE_MIN);
        let aged = self.addresses.values().map(|since| *since + ADDRESS_AGE_MIN);
        self.due = aged.chain(reachable).filter(|at| *at > now).min();
    }
}

/// Another live balancer, and the results of its probes.
struct Prober<'a> {
    other: &'a OtherBalancer,
    state: &'a FailoverState,
}

impl Prober<'_> {
    fn reports(&self, address: SocketAddr, result: Reachability) -> bool {
        self.state.probes.get(&address) == Some(&result)
    }

    /// Returns at least one address of each IP family that the other balancer can probe.
    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.state.public_addresses.iter().copied().chain(self.state.probes.keys().map(SocketAddr::ip))
    }

    /// Returns whether the other balancer's probes of this balancer's `address` have failed, and this balancer is to
    /// blame: it can reach the other one, or it alone cannot reach the provider's API.
    fn proves_failure(&self, address: SocketAddr, facts: &FailoverFacts, now: Instant) -> bool {
        let is_reachable_from_here = facts.reached.iter().any(|(at, (name, since))| {
            (at.is_ipv4(), at.port()) == (address.is_ipv4(), address.port())
                && *name == self.other.name
                && now >= *since + REACHABLE_MIN
        });
        let only_we_miss_provider = facts.misses_provider && !self.state.misses_provider;

        self.reports(address, Reachability::Unreached) && (is_reachable_from_here || only_we_miss_provider)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::sync::Arc;

    use scrimp_model::member::Reach;
    use scrimp_report::balancers::{BalancerState, Readiness};
    use scrimp_report::failover::Reachability::{Reached, Unreached};

    use super::super::tests::{FINE, at, other};
    use super::super::{Facts, ReadinessCheck};
    use super::*;

    const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));
    const OWN_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));

    fn http(address: IpAddr) -> SocketAddr {
        (address, 80).into()
    }

    /// Returns a ready balancer named `lb-NUMBER`, with an IPv4 address, that reports `results` for its probes of other
    /// balancers.
    fn prober(number: u8, results: &[(IpAddr, Reachability)]) -> OtherBalancer {
        changed(other(number.into(), &format!("lb-{number}")), |state| {
            state.failover.public_addresses = vec![[203, 0, 113, number].into()];
            state.failover.probes = results.iter().map(|(address, result)| (http(*address), *result)).collect();
        })
    }

    fn changed(mut other: OtherBalancer, change: impl FnOnce(&mut BalancerState)) -> OtherBalancer {
        change(Arc::make_mut(other.state.as_mut().unwrap()));
        other
    }

    /// Returns the failover state of a balancer whose probes have reached `lb-2` since second `reaches_since` of the
    /// test. With `None`, they do not reach `lb-2`.
    fn own(reaches_since: Option<u64>) -> FailoverFacts {
        let entry = |second| (http([203, 0, 113, 2].into()), ("lb-2".parse().unwrap(), at(second)));
        let reached = reaches_since.map(entry).into_iter().collect();
        FailoverFacts { addresses: vec![OWN], reached, ..FailoverFacts::default() }
    }

    fn update(
        check: &mut ReadinessCheck,
        own: &FailoverFacts,
        others: &[OtherBalancer],
        second: u64,
    ) -> Result<(), Obstacle> {
        check.update(&Facts { failover: Some(own), others, ..FINE }, at(second))
    }

    /// Returns the readiness of a balancer 3 s after its start, given its `own` failover state and the other balancers.
    fn newcomer(own: &FailoverFacts, others: &[OtherBalancer]) -> Result<(), Obstacle> {
        let mut check = ReadinessCheck::new(&BalancerState::default(), at(0));
        let _ = update(&mut check, own, others, 0);
        update(&mut check, own, others, 3)
    }

    /// Returns a balancer that started alone at second 0, and is ready.
    fn ready() -> ReadinessCheck {
        let mut check = ReadinessCheck::new(&BalancerState::default(), at(0));
        let _ = update(&mut check, &own(None), &[], 0);
        assert_eq!(update(&mut check, &own(None), &[], 3), Ok(()));
        check
    }

    #[test]
    fn newcomer_waits_for_a_probe_of_a_ready_balancer() {
        let obstacle = newcomer(&own(None), &[prober(2, &[])]).unwrap_err();
        assert!(obstacle.failure().to_string().contains("open TCP port 80 of 203.0.113.1"), "{obstacle}");
        assert_eq!(newcomer(&own(None), &[prober(2, &[(OWN, Reached)])]), Ok(()));

        let unready = changed(prober(2, &[]), |state| state.readiness = Readiness::default());
        let silent = OtherBalancer { reach: Reach::Silent, ..prober(2, &[]) };
        let without_failover = other(2, "lb-2");
        assert_eq!(newcomer(&own(None), &[unready, silent, without_failover]), Ok(()));

        assert_eq!(newcomer(&FailoverFacts::default(), &[prober(2, &[])]), Err(Obstacle::NoPublicAddress));
        assert_eq!(newcomer(&FailoverFacts::default(), &[]), Ok(()));
    }

    #[test]
    fn newcomer_needs_ipv6_only_if_a_ready_balancer_has_it() {
        let both = FailoverFacts { addresses: vec![OWN, OWN_V6], ..own(None) };
        let with_ipv4 = prober(2, &[(OWN, Reached)]);
        let with_both =
            changed(with_ipv4.clone(), |state| state.failover.public_addresses.push("2001:db8::2".parse().unwrap()));

        assert_eq!(newcomer(&both, &[with_ipv4]), Ok(()));
        assert_eq!(newcomer(&both, &[with_both]), Err(Obstacle::NotProbed(http(OWN_V6))));
    }

    #[test]
    fn unreached_balancer_is_unready_until_a_probe_reaches_it() {
        let mut check = ready();
        let own = own(Some(0));
        let failing = prober(2, &[(OWN, Unreached)]);

        assert_eq!(update(&mut check, &own, &[prober(2, &[])], 20), Ok(()));
        assert_eq!(update(&mut check, &own, &[failing.clone(), prober(3, &[(OWN, Reached)])], 20), Ok(()));
        assert_eq!(update(&mut check, &own, &[failing], 20), Err(Obstacle::Unreached(http(OWN))));

        let restarted = prober(2, &[]);
        assert_eq!(update(&mut check, &own, &[restarted], 30), Err(Obstacle::NotProbed(http(OWN))));

        let reaching = [prober(2, &[(OWN, Reached)])];
        assert_eq!([40, 43].map(|second| update(&mut check, &own, &reaching, second).is_ok()), [false, true]);
    }

    #[test]
    fn mutual_failure_counts_only_for_the_side_without_provider() {
        let failing = prober(2, &[(OWN, Unreached)]);
        let also_missing = changed(failing.clone(), |state| state.failover.misses_provider = true);
        let failing = [failing];
        let missing = FailoverFacts { misses_provider: true, ..own(None) };

        assert_eq!(update(&mut ready(), &own(None), &failing, 20), Ok(()));
        assert_eq!(update(&mut ready(), &missing, &[also_missing], 20), Ok(()));
        assert_eq!(update(&mut ready(), &missing, &failing, 20), Err(Obstacle::Unreached(http(OWN))));
    }

    #[test]
    fn old_failures_count_neither_after_a_partition_nor_for_a_new_address() {
        let mut check = ready();
        let failing = [prober(2, &[(OWN, Unreached)])];
        assert_eq!((update(&mut check, &own(Some(20)), &failing, 20), check.due(at(20))), (Ok(()), Some(at(25))));
        assert_eq!(update(&mut check, &own(Some(20)), &failing, 25), Err(Obstacle::Unreached(http(OWN))));

        let floating = IpAddr::from([203, 0, 113, 100]);
        let mut check = ready();
        let failing = [prober(2, &[(floating, Unreached)])];
        let holder = FailoverFacts { addresses: vec![floating], ..own(Some(0)) };
        assert_eq!((update(&mut check, &holder, &failing, 20), check.due(at(20))), (Ok(()), Some(at(30))));
        assert_eq!(update(&mut check, &holder, &failing, 30), Err(Obstacle::Unreached(http(floating))));
    }

    #[test]
    fn upgraded_balancer_is_no_newcomer() {
        let last = BalancerState { readiness: Readiness::Ready, ..BalancerState::default() };
        let mut check = ReadinessCheck::new(&last, at(0));
        assert_eq!([0, 6].map(|second| update(&mut check, &own(None), &[prober(2, &[])], second)), [Ok(()), Ok(())]);
    }

    #[test]
    fn missing_floating_address_names_the_command() {
        let facts = FailoverFacts { obstacle: Some(Obstacle::NotOnInterface([203, 0, 113, 100].into())), ..own(None) };
        let obstacle = update(&mut ready(), &facts, &[], 4).unwrap_err();
        assert!(obstacle.failure().to_string().contains("`ip addr add 203.0.113.100/32 dev lo`"), "{obstacle}");
    }
}
