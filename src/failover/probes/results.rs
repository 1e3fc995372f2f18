//! Chooses the addresses to probe, and turns the responses into the results that balancers share.
//!
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use scrimp_model::member::{MemberState, NodeId};
use scrimp_model::network::forbidden;
use scrimp_model::ready_path::sockets;
use scrimp_report::balancers::OtherBalancer;
use scrimp_report::failover::Reachability;

use super::Probes;
use crate::core::FloatingSetup;
use crate::{HeldBy, Holders};

/// Maximum number of probed ports. Ten balancers with IPv4, IPv6 and HTTPS have 40.
const TARGETS_MAX: usize = 128;

/// Time for which probes must fail before an address is reported as unreachable.
const UNREACHED_AFTER: Duration = Duration::from_secs(10);

fn serves_https(other: &OtherBalancer) -> bool {
    other.is_present() && other.state.as_ref().is_some_and(|state| state.failover.serves_https)
}

fn sockets_of(other: &OtherBalancer) -> impl Iterator<Item = SocketAddr> {
    let addresses = other.state.iter().flat_map(|state| &state.failover.public_addresses);
    addresses.flat_map(|address| sockets(*address, serves_https(other)))
}

fn floating_sockets(floating: &[FloatingSetup], others: &[OtherBalancer]) -> impl Iterator<Item = SocketAddr> {
    floating.iter().flat_map(|floating| sockets(floating.address, others.iter().any(serves_https)))
}

/// Returns the socket addresses to probe. If there are too many, floating IPs take priority, then live balancers, then
/// unresponsive ones, and last `suspects`, the addresses to which DNS records and floating IPs lead.
pub(super) fn targets(
    others: &[OtherBalancer],
    suspects: &BTreeSet<IpAddr>,
    floating: &[FloatingSetup],
) -> BTreeSet<SocketAddr> {
    let running = others.iter().filter(|other| other.membership != MemberState::Left);
    let (present, silent): (Vec<_>, Vec<_>) = running.partition(|other| other.is_present());
    let of_balancers = present.into_iter().chain(silent).flat_map(sockets_of);
    let of_suspects = suspects.iter().flat_map(|address| sockets(*address, false));

    let by_priority = floating_sockets(floating, others).chain(of_balancers).chain(of_suspects);
    by_priority.filter(|socket| forbidden(socket.ip()).is_none()).take(TARGETS_MAX).collect()
}

/// The recent probe results of the live balancers and of the floating addresses.
#[derive(Debug, Default)]
pub(crate) struct Results {
    /// The probe history of each address and port. The map key includes the probed balancer's node id, which changes at
    /// each start, so that a restarted balancer begins with no history. For a floating address, the id is `None`.
    histories: BTreeMap<(SocketAddr, Option<NodeId>), History>,
    holders: Holders,
    /// How often this balancer has lost each floating IP since its probes last reached another balancer at that IP.
    handovers: BTreeMap<IpAddr, u32>,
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
    /// Returns when the next failing port becomes unreachable, even if no probe result changes.
    #[cfg(test)]
    pub(crate) fn due(&self, now: Instant) -> Option<Instant> {
        let ends = self.histories.values().filter_map(|history| Some(history.failing_since? + UNREACHED_AFTER));
        ends.filter(|end| now < *end).min()
    }

    /// Records which machine currently has each floating address, and counts the addresses that this balancer has lost.
    /// Call it before each [`Results::update`].
    pub(super) fn note_holders(&mut self, holders: Holders) {
        for (address, last) in std::mem::replace(&mut self.holders, holders) {
            if last == HeldBy::This && self.holders.get(&address) != Some(&last) {
                *self.handovers.entry(address).or_default() += 1;
            }
        }

        // Forget how often this balancer has lost a floating IP once its probes have reached all ports of that IP.
        let histories = &self.histories;
        self.handovers.retain(|address, _| {
            let mut ports = histories.iter().filter(|((socket, _), _)| socket.ip() == *address).peekable();
            ports.peek().is_none() || ports.any(|(_, history)| !history.was_reached)
        });
    }

    /// Records the newest probe results. Returns, for each probed address and port, the reachability that this balancer
    /// shares with the other balancers.
    ///
    /// Addresses are left out if this balancer has no address of their family (IPv4 or IPv6) in `own`. A balancer's
    /// address counts as reached only if that same balancer responds there.
    pub(crate) fn update(
        &mut self,
        probes: &Probes,
        others: &[OtherBalancer],
        own: &[IpAddr],
        floating: &[FloatingSetup],
        now: Instant,
    ) -> BTreeMap<SocketAddr, Reachability> {
        let replacing = floating.iter().find(|floating| floating.replaces_own_address).map(|floating| floating.address);
        let responder = |address: IpAddr, port| Some(probes.get(&address)?.at_port(port)?.0);

        // At some providers, a floating address replaces a balancer's own public address. So a balancer also counts as
        // reached if it responds at that floating address.
        let present = others.iter().filter(|other| other.is_present());
        let of_balancers = present.flat_map(|other| {
            sockets_of(other).map(move |socket| {
                let mut probed =
                    replacing.into_iter().filter(|at| at.is_ipv4() == socket.is_ipv4()).chain([socket.ip()]);
                let is_reached = probed.any(|at| responder(at, socket.port()) == Some(&other.name));
                ((socket, Some(other.id)), is_reached)
            })
        });
        let of_floating =
            floating_sockets(floating, others).map(|at| ((at, None), responder(at.ip(), at.port()).is_some()));

        let can_judge =
            |address: IpAddr| probes.contains_key(&address) && own.iter().any(|own| own.is_ipv4() == address.is_ipv4());
        let advance =
            |(key, is_reached)| (key, self.histories.get(&key).copied().unwrap_or_default().next(is_reached, now));
        let samples = of_balancers.chain(of_floating);
        self.histories = samples.filter(|((socket, _), _)| can_judge(socket.ip())).map(advance).collect();

        self.reachability(replacing, now)
    }

    /// Returns, for each probed address and port, the reachability that this balancer shares with the other balancers.
    /// `replacing` is the floating address, if any, that replaces the public address of the machine that it is assigned
    /// to.
    fn reachability(&self, replacing: Option<IpAddr>, now: Instant) -> BTreeMap<SocketAddr, Reachability> {
        let mut results = BTreeMap::new();

        for ((socket, run), history) in &self.histories {
            // In some networks a standby balancer has no route to the floating IP, so its probes always fail. A
            // balancer whose probes have never reached the IP therefore reports their failure only if it has lost the
            // IP to another machine exactly once. Its report can then move the IP back to it once, but not back and
            // forth.
            let may_return = self.handovers.get(&socket.ip()) == Some(&1);
            let is_meaningful = run.is_some() || history.was_reached || may_return || replacing == Some(socket.ip());

            // If two balancers advertise the same address, only one of them responds there. The failed probes of the
            // other must not overwrite that success.
            let is_already_reached = results.get(socket) == Some(&Reachability::Reached);

            if is_meaningful
                && !is_already_reached
                && let Some(result) = history.result(now)
            {
                results.insert(*socket, result);
            }
        }

        results
    }

    /// Returns the first port of a floating address whose probes have failed for 10 s.
    pub(super) fn unreached_floating(&self, now: Instant) -> Option<SocketAddr> {
        let mut unreached =
            self.histories.iter().filter(|(_, history)| history.result(now) == Some(Reachability::Unreached));
        unreached.find_map(|((socket, run), _)| run.is_none().then_some(*socket))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, LazyLock};

    use scrimp_model::member::Reach;
    use scrimp_report::balancers::BalancerState;
    use scrimp_report::failover::Reachability::{Reached, Unreached};

    use super::super::{Probe, ProbeResponse};
    use super::*;

    static START: LazyLock<Instant> = LazyLock::new(Instant::now);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Returns a live balancer named `b`. Different values of `id` stand for different starts of it.
    fn other(id: u64, addresses: &[&str]) -> OtherBalancer {
        let mut state = BalancerState::default();
        state.failover.public_addresses = addresses.iter().map(|address| ip(address)).collect();
        OtherBalancer {
            id: NodeId(id),
            name: "b".parse().unwrap(),
            address: ([10, 0, 0, 2], 7377).into(),
            membership: MemberState::Alive,
            reach: Reach::Responds,
            is_stopping: false,
            state: Some(Arc::new(state)),
        }
    }

    /// Builds probe results from pairs of an address and the name of the balancer that has responded there. An empty
    /// name means no response.
    fn probes(responses: &[(&str, &str)]) -> Probes {
        let probe =
            |name: &str| Probe::new(name.parse().map_or(ProbeResponse::Missing, ProbeResponse::NotReady), *START);
        responses.iter().map(|(address, name)| (ip(address), probe(name))).collect()
    }

    /// Updates `results` at `second`, as a balancer that has only IPv4, and returns what it would publish.
    fn update_at(
        results: &mut Results,
        other: &OtherBalancer,
        responses: &[(&str, &str)],
        floating: Option<&str>,
        second: u64,
    ) -> Vec<Reachability> {
        let others = std::slice::from_ref(other);
        let now = *START + Duration::from_secs(second);
        let floating = floating.map(|address| FloatingSetup { address: ip(address), replaces_own_address: true });

        results.update(&probes(responses), others, &[ip("192.0.2.1")], floating.as_slice(), now).into_values().collect()
    }

    #[test]
    fn address_is_unreached_after_10_seconds_without_its_balancer() {
        for foreign in ["", "c"] {
            let mut results = Results::default();
            let b = other(1, &["192.0.2.2"]);
            let mut after = |b, name, second| update_at(&mut results, b, &[("192.0.2.2", name)], None, second);

            assert_eq!(after(&b, foreign, 0), []);
            assert_eq!(after(&b, "b", 1), [Reached]);
            assert_eq!([2, 11, 12].map(|second| after(&b, foreign, second)), [[Reached], [Reached], [Unreached]]);
            assert_eq!(after(&b, "b", 13), [Reached]);

            let restarted = other(2, &["192.0.2.2"]);
            assert_eq!(after(&restarted, foreign, 14), []);
        }
    }

    #[test]
    fn balancer_without_ipv6_judges_no_ipv6_address() {
        let mut results = Results::default();
        let b = other(1, &["2001:db8::2"]);

        assert_eq!([0, 20].map(|second| update_at(&mut results, &b, &[("2001:db8::2", "")], None, second)), [[], []]);
    }

    #[test]
    fn holder_is_reached_at_the_address_that_replaces_its_own() {
        let mut results = Results::default();
        let b = other(1, &["192.0.2.2"]);
        let responses = [("192.0.2.2", ""), ("192.0.2.100", "b")];

        assert_eq!(update_at(&mut results, &b, &responses, Some("192.0.2.100"), 0), [Reached, Reached]);
    }

    #[test]
    fn floating_address_that_was_never_reached_is_named_but_not_moved() {
        let mut results = Results::default();
        let floating = [FloatingSetup { address: ip("192.0.2.100"), replaces_own_address: false }];
        let mut after = |name, second| {
            let now = *START + Duration::from_secs(second);
            let published = results.update(&probes(&[("192.0.2.100", name)]), &[], &[ip("192.0.2.1")], &floating, now);
            (published.into_values().next(), results.unreached_floating(now).is_some())
        };

        assert_eq!(
            [after("", 0), after("", 10), after("b", 11)],
            [(None, false), (None, true), (Some(Reached), false)]
        );
        assert_eq!([after("", 12), after("", 22)], [(Some(Reached), false), (Some(Unreached), true)]);
    }

    #[test]
    fn floating_address_that_is_dead_after_a_move_returns_once() {
        let mut results = Results::default();
        let address = ip("192.0.2.100");
        let own = [ip("192.0.2.1")];
        let floating = [FloatingSetup { address, replaces_own_address: false }];
        let dead = probes(&[("192.0.2.100", "")]);

        for expected in [Some(Unreached), None] {
            for holder in [HeldBy::This, HeldBy::Other] {
                results.note_holders([(address, holder)].into());
            }
            results.update(&dead, &[], &own, &floating, *START);
            assert_eq!(
                results.update(&dead, &[], &own, &floating, *START + UNREACHED_AFTER).into_values().next(),
                expected
            );
        }
    }

    #[test]
    fn targets_are_allowed_and_limited() {
        let silent = OtherBalancer { reach: Reach::Silent, ..other(1, &["192.0.2.2", "169.254.169.254"]) };
        let others = [silent, OtherBalancer { membership: MemberState::Left, ..other(2, &["192.0.2.3"]) }];
        let suspects = BTreeSet::from([ip("::ffff:169.254.169.254"), ip("192.0.2.9")]);
        assert_eq!(targets(&others, &suspects, &[]), ["192.0.2.2", "192.0.2.9"].map(|one| (ip(one), 80).into()).into());

        let many = targets(&others, &(0..=255).map(|last| IpAddr::from([10, 0, 0, last])).collect(), &[]);
        assert!(many.len() == TARGETS_MAX && many.contains(&(ip("192.0.2.2"), 80).into()));
    }
}
