//! Counts the traffic of an old and a new program on a balancer, for `scrimp restart --watch`.
//!
//! The old program is measured by its recent requests, not by all since its start. So the balancer notes the counters of
//! each endpoint from time to time, and counts from the last note but one. With 20 requests a second or more, that
//! covers the last 5 to 10 s. With fewer, it goes further back. This module does no I/O.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use scrimp_model::app::Transport;
use scrimp_model::backend::Load;
use scrimp_model::deploy::{RequestCounts, Takeover, TakeoverTraffic};
use scrimp_model::member::Member;
use scrimp_model::name::Port;
use scrimp_model::pool::{Endpoint, EndpointKey, Pools};

/// Time between two calls of [`RecentTraffic::sample`].
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of requests after which the next note is taken. Fewer say little about a share of errors.
const REQUESTS_PER_NOTE: u64 = 100;
/// On a quiet site, the next note is taken after this time, if there were [`QUIET_REQUESTS_PER_NOTE`].
const QUIET_NOTE_INTERVAL: Duration = Duration::from_secs(30);
const QUIET_REQUESTS_PER_NOTE: u64 = 20;

/// The counters of a [`Load`] at one time.
#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    requests: u64,
    /// The responses with a status of 500 or more, and the failed connections.
    failed: u64,
    /// [`Load::errors`]. It has the errors of gRPC, but no failure after which a retry succeeded.
    errors: u64,
}

impl Totals {
    fn of(load: &Load) -> Self {
        let [.., server_errors] = load.responses.by_class();
        Self {
            failed: server_errors + load.failures.load(Ordering::Relaxed),
            errors: load.errors.load(Ordering::Relaxed),
            requests: load.requests.load(Ordering::Relaxed),
        }
    }

    fn since(self, earlier: Self) -> RequestCounts {
        RequestCounts {
            requests: self.requests.saturating_sub(earlier.requests),
            // Most errors are in both counters.
            errors: self.failed.saturating_sub(earlier.failed).max(self.errors.saturating_sub(earlier.errors)),
        }
    }
}

/// Returns the requests of a new program that are evidence. For HTTP, a failure counts only if the old program has served
/// the request.
fn judged(Endpoint { protocol, load, .. }: &Endpoint) -> RequestCounts {
    if protocol.transport() != Transport::Http {
        return Totals::of(load).since(Totals::default());
    }
    let [good @ .., _] = load.responses.by_class();
    let served = good.iter().sum::<u64>().saturating_sub(load.comparison.grpc_errors.load(Ordering::Relaxed));
    let errors = load.comparison.regressions.load(Ordering::Relaxed);
    RequestCounts { requests: served + errors, errors }
}

/// The last two notes about one endpoint.
#[derive(Debug)]
struct Notes {
    /// An endpoint gets new counters when its node goes down.
    load: Weak<Load>,
    older: Totals,
    newer: Totals,
    newer_at: Instant,
    /// Whether the endpoint was an outlier when it last got requests.
    was_outlier: bool,
}

impl Notes {
    fn new(load: &Arc<Load>, now: Instant) -> Self {
        let (older, newer) = Default::default();
        Self { load: Arc::downgrade(load), older, newer, newer_at: now, was_outlier: false }
    }

    fn is_about(&self, load: &Arc<Load>) -> bool {
        self.load.as_ptr() == Arc::as_ptr(load)
    }

    fn update(&mut self, load: &Load, now: Instant) {
        let is_overdue = now.saturating_duration_since(self.newer_at) >= QUIET_NOTE_INTERVAL;
        let needed = if is_overdue { QUIET_REQUESTS_PER_NOTE } else { REQUESTS_PER_NOTE };
        if load.requests.load(Ordering::Relaxed) >= self.newer.requests + needed {
            (self.older, self.newer, self.newer_at) = (self.newer, Totals::of(load), now);
        }
    }
}

/// The notes about all endpoints of a balancer.
#[derive(Debug, Default)]
pub(super) struct RecentTraffic(HashMap<EndpointKey, Notes>);

impl RecentTraffic {
    /// Takes the notes that are due, and forgets the endpoints that are gone.
    pub(super) fn sample(&mut self, pools: &Pools, now: Instant) {
        self.0.retain(|key, notes| pools.endpoints.get(key).is_some_and(|endpoint| notes.is_about(&endpoint.load)));
        for (key, endpoint) in pools.endpoints.iter().filter(|(_, endpoint)| !endpoint.load.is_unready()) {
            let notes = self.0.entry(key.clone()).or_insert_with(|| Notes::new(&endpoint.load, now));
            notes.update(&endpoint.load, now);
            notes.was_outlier = pools.findings.outliers.contains_key(key);
        }
    }

    /// Returns the traffic of the applications that `member` watches.
    pub(super) fn report(&self, member: &Member, pools: &Pools) -> Vec<TakeoverTraffic> {
        let endpoint = |port: Port| {
            let mut apps = member.offer.iter().flat_map(|offer| &offer.apps).filter(|(app, _)| app.port == port);
            apps.find_map(|(app, _)| pools.endpoints.get_key_value(&(app.name.clone(), pools.address_of(member, app))))
        };
        let traffic = |takeover: &Takeover| {
            let (old, new) = (endpoint(takeover.old), endpoint(takeover.new));
            let notes = old.and_then(|(key, old)| self.0.get(key).filter(|notes| notes.is_about(&old.load)));
            let old_totals = old.map(|(_, old)| Totals::of(&old.load)).unwrap_or_default();
            TakeoverTraffic {
                port: takeover.new,
                old: old_totals.since(notes.map(|notes| notes.older).unwrap_or_default()),
                begun: new.map_or(0, |(_, new)| new.load.requests.load(Ordering::Relaxed)),
                new: new.map(|(_, new)| judged(new)).unwrap_or_default(),
                uncompared: new.map(|(_, new)| new.load.comparison.uncompared()).unwrap_or_default(),
                waiting: new.map_or(0, |(_, new)| new.load.waiting_regressions()),
                is_outlier: new.is_some_and(|(key, _)| pools.findings.outliers.contains_key(key))
                    && !notes.is_some_and(|notes| notes.was_outlier),
            }
        };
        member.deploys.watched.iter().map(traffic).collect()
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::app::Protocol;
    use scrimp_model::member::{Reach, Roster};
    use scrimp_model::outlier::{Findings, Outlier};
    use scrimp_model::pool::PoolInputs;

    use super::*;

    /// Sends `rate` requests in each sample interval: for `bad` intervals they fail, and then for `good` ones they
    /// succeed. Returns the recent requests.
    fn recent(rate: u64, bad: u32, good: u32) -> RequestCounts {
        let (port, start) = (|port| Port::new(port).unwrap(), Instant::now());
        let mut roster = Roster::of_one(([10, 0, 0, 1], 8080).into(), Protocol::Http, port(80), Reach::Answers);
        roster.members[1].deploys.watched.push(Takeover { old: port(8080), new: port(8081) });
        let pools = Pools::default().next(&roster, &PoolInputs::default(), start);
        let (load, mut traffic) = (pools.loads().next().unwrap(), RecentTraffic::default());
        for step in 0..bad + good {
            let now = start + SAMPLE_INTERVAL * step;
            traffic.sample(&pools, now);
            load.requests.fetch_add(rate, Ordering::Relaxed);
            (0..rate).for_each(|_| load.record_response(if step < bad { 500 } else { 200 }, now, Duration::ZERO));
        }
        traffic.report(&roster.members[1], &pools)[0].old
    }

    #[test]
    fn outlier_counts_unless_the_old_program_was_one() {
        let (port, now) = (|port| Port::new(port).unwrap(), Instant::now());
        let mut roster = Roster::of_one(([10, 0, 0, 1], 8080).into(), Protocol::Http, port(80), Reach::Answers);
        // With one port in both roles, the sample is about the old program and the report about the new one.
        roster.members[1].deploys.watched.push(Takeover { old: port(8080), new: port(8080) });
        let normal = Pools::default().next(&roster, &PoolInputs::default(), now);
        let outlier = Outlier { since: now, reason: String::new() };
        let outliers = normal.endpoints.keys().map(|key| (key.clone(), outlier.clone())).collect();
        let findings = Arc::new(Findings { outliers, ..Findings::default() });
        let ejected = normal.next(&roster, &PoolInputs { findings, ..PoolInputs::default() }, now);
        let reported = [(&normal, &normal), (&normal, &ejected), (&ejected, &ejected)].map(|(before, after)| {
            let mut traffic = RecentTraffic::default();
            traffic.sample(before, now);
            traffic.report(&roster.members[1], after)[0].is_outlier
        });
        assert_eq!(reported, [false, true, false]);
    }

    #[test]
    fn errors_of_the_past_do_not_count() {
        let counts = |requests, errors| RequestCounts { requests, errors };
        assert_eq!(recent(100, 50, 2), counts(200, 0), "a busy site, 10 s after an outage");
        assert_eq!(recent(100, 50, 1), counts(200, 100), "a busy site, 5 s after an outage");
        assert_eq!(recent(5, 48, 12), counts(60, 0), "a quiet site, a minute after an outage");
        assert_eq!(recent(1, 3, 7), counts(10, 3), "all requests of a site that had few");
    }
}
