//! A balancer's planned *leave*, for a drain or a shutdown: decides when it gives up its *assignment* (its floating IP
//! or DNS records), and how long it keeps serving.
//!
//! This module does no I/O.
//!
//! ```text
//!  Staying ──► Moving ── the assignment is released ──► Cached ── the TTL is over ──► Gone
//!     │          ├── for too long ──► Stuck ◄─────────┤ the public name servers still differ
//!     └──────────┴── no other balancer is ready ──────┴──► Last
//! ```
//!
//! Two balancers that begin to leave at the same moment each count on the other, and then find no balancer ready. The
//! one with the lower name cancels its leave at once. The one with the higher name waits until the first is ready
//! again.

use std::time::{Duration, Instant};

use scrimp_model::name::NodeName;
use scrimp_report::balancers::OtherBalancer;

use crate::assignment::{Assignment, CACHE_MARGIN, PublicDns};

/// How long a leaving balancer waits until its floating IP has moved or its DNS records are removed. With DNS records
/// the TTL is added, because some providers confirm a change only after a minute.
const MOVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Minimum time that a balancer keeps serving after it begins to drain or stop. The other balancers need time to hear
/// of it, and its own failover may be in the middle of taking the floating IP or adding a DNS record.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// How long a draining or stopping balancer waits for another balancer to become ready and take over its clients. This
/// covers the 3 s that a balancer needs after cancelling its own drain, and the time until the new process of an
/// upgrade has heard from the other balancers.
const RETURN_TIMEOUT: Duration = Duration::from_secs(8);

/// The inputs that decide whether and when a draining or stopping balancer can hand its clients over to other
/// balancers.
#[derive(Debug, Clone, Copy)]
pub struct Facts {
    /// Whether this balancer has the floating IP or a DNS record, and so gets new clients.
    pub assignment: Assignment,
    /// Whether the public name servers differ from the DNS provider, so that a removed record may still be in use.
    pub public_dns: PublicDns,
    /// The TTL of this balancer's DNS records. `None` if it manages none.
    pub ttl: Option<Duration>,
    /// Whether the cloud has sent a termination notice for this machine.
    pub has_notice: bool,
    /// Whether another balancer could take over this one's clients: it is ready, and is not draining or stopping.
    pub has_substitute: bool,
    /// Whether another live balancer has a name that sorts before this one's. This breaks the tie if two drain at once:
    /// the lower name cancels its drain.
    pub has_lower_name: bool,
}

impl Facts {
    /// Collects what the balancer `name` needs to decide on handing its clients over. `others` are the other balancers,
    /// and `has_notice` says whether its machine has a termination notice.
    #[must_use]
    pub fn new(
        assignment: Assignment,
        ttl: Option<Duration>,
        has_notice: bool,
        name: &NodeName,
        others: &[OtherBalancer],
    ) -> Self {
        let has_substitute = others.iter().any(|other| other.is_ready() && !other.is_stopping);
        let has_lower_name = others.iter().any(|other| other.is_present() && other.name < *name);
        Self { assignment, public_dns: PublicDns::default(), ttl, has_notice, has_substitute, has_lower_name }
    }
}

/// How far a draining or stopping balancer has come in handing its clients over to other balancers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The balancer has no reason to hand its clients over: it is neither draining nor about to stop.
    Staying,
    /// The balancer should leave, but the failover is off, so it has no floating IP or DNS record to give up.
    Unmanaged,
    /// The balancer should hand its clients over, but keeps its floating IP or DNS records, because no other balancer
    /// is ready.
    Last,
    /// The balancer waits for its floating IP to move or its DNS records to be removed, at most until this time.
    Moving(Instant),
    /// The balancer's DNS records are removed. Resolvers may cache them until this time.
    Cached(Instant),
    /// The floating IP was not moved, or the DNS records were not removed, in time. The balancer is still leaving.
    Stuck,
    /// No new clients are led to the balancer any more.
    Gone,
}

impl Stage {
    /// Returns whether the balancer is handing its clients over to other balancers. While it does, it announces that to
    /// them, and closes client connections between requests.
    #[must_use]
    pub fn is_leaving(self) -> bool {
        !matches!(self, Self::Staying | Self::Unmanaged | Self::Last)
    }

    /// Returns the deadline of this stage if it delays the balancer's shutdown or the completion of `scrimp drain`.
    /// Otherwise returns `None`.
    #[must_use]
    pub fn waits_until(self) -> Option<Instant> {
        match self {
            Self::Moving(end) | Self::Cached(end) => Some(end),
            _ => None,
        }
    }
}

/// The progress of `scrimp drain` on a balancer. An upgrade passes it to the new process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Drain {
    /// The drain is in progress, and new clients may still arrive. It fails if no other balancer is ready to take them.
    Waiting,
    /// The drain is complete. The user may already rely on that, so only `scrimp undrain` cancels it, even if no other
    /// balancer is ready.
    Finished,
}

/// The state machine with which this balancer hands its clients over to other balancers, when it drains or stops.
#[derive(Debug, Default)]
pub struct Leave {
    drain: Option<Drain>,
    is_stopping: bool,
    /// When the balancer was last requested to leave. `None` while it is not leaving.
    since: Option<Instant>,
    /// The time since which no other balancer has been ready.
    last_since: Option<Instant>,
    /// The end of the grace period after an upgrade. Until then, the new process may wrongly see no other balancer as
    /// ready, because it has not heard from them yet.
    grace_ends: Option<Instant>,
    /// Until when resolvers may cache a removed DNS record of this balancer.
    cached_until: Option<Instant>,
}

impl Leave {
    /// Restores the state after an upgrade, continuing the old process's `drain` if it had one. The time at which that
    /// process removed its DNS records is unknown, so the TTL counts from `now`.
    #[must_use]
    pub fn resume(drain: Option<Drain>, ttl: Option<Duration>, now: Instant) -> Self {
        let is_finished = drain == Some(Drain::Finished);
        let cached_until = if is_finished { None } else { ttl.map(|ttl| now + ttl + CACHE_MARGIN) };

        Self {
            drain,
            since: drain.map(|_| now),
            grace_ends: Some(now + RETURN_TIMEOUT),
            cached_until,
            ..Self::default()
        }
    }

    /// Returns the progress of `scrimp drain`, or `None` if the balancer is not drained.
    #[must_use]
    pub fn drain(&self) -> Option<Drain> {
        self.drain
    }

    /// Handles `scrimp drain`. If the balancer is already leaving, the timeout restarts.
    pub fn begin_drain(&mut self, now: Instant) {
        self.drain.get_or_insert(Drain::Waiting);
        self.restart_timeout(now);
    }

    /// Cancels the drain, for `scrimp undrain`. The balancer still hands its clients over if it has received a
    /// termination notice or a stop signal.
    pub fn end_drain(&mut self) {
        self.drain = None;
    }

    /// Handles a stop signal. If the balancer is already handing its clients over, this restarts the timeout for giving
    /// up its floating IP or DNS records.
    pub fn stop(&mut self, now: Instant) {
        self.is_stopping = true;
        self.restart_timeout(now);
    }

    fn restart_timeout(&mut self, now: Instant) {
        if self.since.is_some() {
            self.since = Some(now);
        }
    }

    /// Advances the state machine, and returns its stage. Call it whenever `facts` change, and at
    /// [`Stage::waits_until`]. If it returns [`Stage::Last`] or [`Stage::Unmanaged`], any drain has been cancelled.
    pub fn update(&mut self, facts: &Facts, now: Instant) -> Stage {
        let stage = self.decide(facts, now);

        if !stage.is_leaving() {
            self.drain = None;
            self.since = None;
            self.last_since = None;
        } else if stage == Stage::Gone && self.drain.is_some() {
            self.drain = Some(Drain::Finished);
        }

        stage
    }

    fn decide(&mut self, facts: &Facts, now: Instant) -> Stage {
        if self.drain.is_none() && !self.is_stopping && !facts.has_notice {
            return Stage::Staying;
        }

        let is_last = match facts.assignment {
            Assignment::Unmanaged => return Stage::Unmanaged,
            Assignment::Last => true,
            Assignment::Held => false,
            Assignment::Released { cached_until } => {
                self.cached_until = self.cached_until.max(cached_until);
                // The DNS records are already removed. If the process is stopping, keep waiting for DNS caches to
                // expire even if no other balancer is ready: giving up would only make it exit sooner, while clients
                // still arrive.
                !facts.has_substitute && !self.is_stopping
            }
        };

        let is_finished = self.drain == Some(Drain::Finished);
        if is_last && (self.is_stopping || !is_finished) {
            return self.wait_for_return(facts, now).map_or(Stage::Last, Stage::Moving);
        }

        self.last_since = None;
        let since = *self.since.get_or_insert(now);
        if !matches!(facts.assignment, Assignment::Released { .. }) {
            let end = since + MOVE_TIMEOUT + facts.ttl.unwrap_or_default();
            return if now < end { Stage::Moving(end) } else { Stage::Stuck };
        }

        // Resolvers cache an address from a name server that lagged, so the TTL counts from the end of that lag.
        if let (PublicDns::Agrees { cached_until }, false) = (facts.public_dns, is_finished) {
            self.cached_until = self.cached_until.max(cached_until);
        }

        match self.cached_until {
            Some(end) if now < end => Stage::Cached(end),
            _ if now < since + SETTLE_TIME && !is_finished => Stage::Moving(since + SETTLE_TIME),
            _ if facts.public_dns == PublicDns::Differs && !is_finished => Stage::Stuck,
            _ => Stage::Gone,
        }
    }

    /// Returns the deadline until which this draining or stopping balancer waits for another balancer to become ready.
    /// `None` if it must give up the handover now.
    fn wait_for_return(&mut self, facts: &Facts, now: Instant) -> Option<Instant> {
        // Wait for another balancer only if this one had already begun to hand its clients over. A new drain is refused
        // at once if no other balancer is ready.
        self.since?;

        // If two balancers drain at once, the one whose name sorts first cancels its drain. So if another balancer's
        // name sorts before this one's, wait for it to become ready again.
        let timeout_at = *self.last_since.get_or_insert(now) + RETURN_TIMEOUT;
        let lower_returns_by = facts.has_lower_name.then_some(timeout_at);

        lower_returns_by.max(self.grace_ends).filter(|end| now < *end)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::Stage::{Cached, Gone, Last, Moving, Staying, Stuck, Unmanaged};
    use super::*;

    const TTL: Option<Duration> = Some(Duration::from_secs(60));
    const HELD: Facts = Facts {
        assignment: Assignment::Held,
        public_dns: PublicDns::Agrees { cached_until: None },
        ttl: None,
        has_notice: false,
        has_substitute: true,
        has_lower_name: false,
    };
    const LAST: Facts = Facts { assignment: Assignment::Last, has_substitute: false, ..HELD };
    const RELEASED: Facts = Facts { assignment: Assignment::Released { cached_until: None }, ..HELD };

    fn at(seconds: u64) -> Instant {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        *START + Duration::from_secs(seconds)
    }

    fn cached(until: u64) -> Facts {
        Facts { assignment: Assignment::Released { cached_until: Some(at(until)) }, ttl: TTL, ..HELD }
    }

    /// Returns the state of a balancer for which `begin` has started a drain or stop at time 0, while another balancer
    /// is ready.
    fn leaving(begin: fn(&mut Leave, Instant)) -> Leave {
        let mut leave = Leave::default();
        assert_eq!(leave.update(&HELD, at(0)), Staying);

        begin(&mut leave, at(0));
        assert_eq!(leave.update(&HELD, at(0)), Moving(at(20)));
        leave
    }

    #[test]
    fn leave_waits_for_the_move_and_then_for_the_caches() {
        assert_eq!(leaving(Leave::stop).update(&RELEASED, at(1)), Gone);

        let mut leave = leaving(Leave::stop);
        assert_eq!([1, 65, 66].map(|now| leave.update(&cached(66), at(now))), [Cached(at(66)), Cached(at(66)), Gone]);
    }

    #[test]
    fn wait_for_a_failing_provider_ends_and_begins_again_on_request() {
        let mut leave = leaving(Leave::begin_drain);
        assert_eq!([19, 20].map(|now| leave.update(&HELD, at(now))), [Moving(at(20)), Stuck]);

        leave.begin_drain(at(30));
        let dns = Facts { ttl: TTL, ..HELD };
        assert_eq!([30, 110].map(|now| leave.update(&dns, at(now))), [Moving(at(110)), Stuck]);
    }

    #[test]
    fn drain_is_stuck_while_the_name_servers_differ() {
        let mut leave = leaving(Leave::begin_drain);
        let differing = Facts { public_dns: PublicDns::Differs, ..cached(66) };

        assert_eq!([1, 66].map(|now| leave.update(&differing, at(now))), [Cached(at(66)), Stuck]);

        // The TTL begins again when the name servers have caught up. A finished drain stays finished.
        let caught_up = |until| Facts { public_dns: PublicDns::Agrees { cached_until: Some(at(until)) }, ..differing };
        assert_eq!([70, 135].map(|now| leave.update(&caught_up(135), at(now))), [Cached(at(135)), Gone]);
        assert_eq!([differing, caught_up(200)].map(|facts| leave.update(&facts, at(140))), [Gone, Gone]);
    }

    #[test]
    fn last_balancer_refuses_a_drain_but_follows_a_notice_later() {
        for facts in [Facts { has_lower_name: true, ..LAST }, Facts { has_substitute: false, ..RELEASED }] {
            let mut leave = Leave::default();
            leave.begin_drain(at(0));
            assert_eq!([facts, HELD].map(|facts| leave.update(&facts, at(0))), [Last, Staying]);

            let noticed = [facts, HELD].map(|facts| leave.update(&Facts { has_notice: true, ..facts }, at(1)));
            assert_eq!(noticed, [Last, Moving(at(21))]);
        }
    }

    #[test]
    fn of_two_that_leave_at_once_the_lower_name_stays() {
        let [mut lower, mut higher, mut forsaken] = [(); 3].map(|()| leaving(Leave::begin_drain));
        assert_eq!(lower.update(&LAST, at(1)), Last);

        let waiting = Facts { has_lower_name: true, ..LAST };
        assert_eq!(higher.update(&waiting, at(1)), Moving(at(9)));
        assert_eq!(higher.update(&RELEASED, at(5)), Gone);

        assert_eq!([1, 9].map(|now| forsaken.update(&waiting, at(now))), [Moving(at(9)), Last]);
    }

    #[test]
    fn loss_of_the_substitute_ends_only_a_drain_that_still_waits() {
        let alone = Facts { has_substitute: false, ..cached(66) };
        assert_eq!(leaving(Leave::begin_drain).update(&alone, at(2)), Last);
        assert_eq!(leaving(Leave::stop).update(&alone, at(2)), Cached(at(66)));

        let mut leave = leaving(Leave::begin_drain);
        assert_eq!([cached(66), alone].map(|facts| leave.update(&facts, at(70))), [Gone, Gone]);

        leave.end_drain();
        assert_eq!(leave.update(&alone, at(71)), Staying);
    }

    #[test]
    fn undrain_ends_neither_a_stop_nor_a_notice() {
        let mut leave = leaving(Leave::stop);
        leave.end_drain();
        assert_eq!(leave.update(&HELD, at(1)), Moving(at(20)));

        let mut leave = leaving(Leave::begin_drain);
        leave.end_drain();
        assert_eq!(leave.update(&Facts { has_notice: true, ..HELD }, at(1)), Moving(at(20)));
    }

    #[test]
    fn drain_survives_an_upgrade_before_the_others_are_known() {
        let mut leave = Leave::resume(Some(Drain::Waiting), TTL, at(0));
        assert_eq!([LAST, RELEASED].map(|facts| leave.update(&facts, at(0))), [Moving(at(8)), Cached(at(65))]);

        let mut leave = Leave::resume(Some(Drain::Finished), TTL, at(0));
        assert_eq!([LAST, RELEASED].map(|facts| leave.update(&facts, at(0))), [Moving(at(20)), Gone]);
    }

    #[test]
    fn nothing_waits_without_a_failover() {
        assert_eq!(leaving(Leave::stop).update(&Facts { assignment: Assignment::Unmanaged, ..HELD }, at(1)), Unmanaged);
    }
}
