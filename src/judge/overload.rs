//! Finds the HTTP applications that get more requests than they can handle. An overload is only reported, and never
//! causes an ejection or a rollback.
//! This module does no I/O.
//!
//! With a `connections` limit, the balancer rejects the excess requests. Without one, they pile up at a machine, and
//! most responses are slow. If requests pile up while responses are quick or absent, some requests hang. That is no
//! overload, and is left to the page checks.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use scrimp_model::name::{AppName, NodeName};
use scrimp_pools::backend::Load;
use scrimp_pools::outlier::Symptom;
use scrimp_pools::pool::{Endpoint, EndpointKey, Pools};

/// Length of one step: the window over which requests are counted.
const STEP: Duration = Duration::from_secs(5);

/// An application counts as full if more than this percentage of its requests is rejected within one `STEP`.
const TURNED_AWAY_PERCENT: u64 = 10;

/// Number of consecutive measuring intervals in which an application must be full (reject too many requests) before
/// that is reported.
const FULL_STEPS: u32 = 6;

/// Number of consecutive measuring intervals in which requests must pile up at a machine before that is reported.
const PILING_STEPS: u32 = 4;

/// Minimum number of requests that a machine must get in one measuring interval before they can count as piling up.
const REQUESTS_MIN: u64 = 5;

/// Requests count as piling up at a machine if it responds to less than this percentage of them within one measuring
/// interval.
const RESPONDED_PERCENT: u64 = 50;

#[derive(Debug, Default)]
pub(crate) struct Overloads {
    stepped: Option<Instant>,
    /// The request counters of each backend at the end of the last measuring interval.
    totals: HashMap<EndpointKey, Flow>,
    /// The history of each application on each machine. It is not keyed by endpoint, so that a deploy does not reset
    /// it.
    trends: BTreeMap<(AppName, NodeName), Trend>,
}

/// A backend's request counters, either as totals or for one measuring interval.
#[derive(Debug, Clone, Copy, Default)]
struct Flow {
    came: u64,
    answered: u64,
    slow: u64,
    /// The requests that the balancer has rejected because all backends were at their connection limit. This count is
    /// for the whole application, not for one backend.
    turned_away: u64,
}

#[derive(Debug, Default)]
struct Trend {
    full_steps: u32,
    piling_steps: u32,
    /// Whether most responses were slow in any interval since requests began to pile up, or in the interval before.
    /// This is remembered because clients may later give up before any response arrives, which leaves no slow responses
    /// to count.
    was_slow: bool,
    symptom: Option<Symptom>,
}

impl Overloads {
    /// Evaluates the request counters if a [`STEP`] has passed. Returns the kind of overload for each application and
    /// machine that has one.
    pub(crate) fn update(
        &mut self,
        pools: &Pools,
        now: Instant,
    ) -> impl Iterator<Item = ((AppName, NodeName), Symptom)> {
        if self.stepped.is_none_or(|stepped| now >= stepped + STEP) {
            self.stepped = Some(now);
            self.step(pools);
        }

        self.trends.iter().filter_map(|(machine, trend)| Some((machine.clone(), trend.symptom.clone()?)))
    }

    fn step(&mut self, pools: &Pools) {
        let last = std::mem::take(&mut self.totals);
        let mut machines = BTreeMap::new();
        let mut admitted = HashMap::<_, u64>::new();

        for (key, endpoint) in crate::http_endpoints(pools) {
            let total = Flow::of(&endpoint.load);
            let before = last.get(key).copied().unwrap_or(total);
            let (flow, _) = machines
                .entry((key.0.clone(), endpoint.node_name.clone()))
                .or_insert_with(|| (Flow::default(), endpoint));

            flow.came += total.came.saturating_sub(before.came);
            flow.answered += total.answered.saturating_sub(before.answered);
            flow.slow += total.slow.saturating_sub(before.slow);
            flow.turned_away = flow.turned_away.max(total.turned_away.saturating_sub(before.turned_away));

            *admitted.entry(Arc::as_ptr(endpoint.load.app())).or_default() += total.came.saturating_sub(before.came);
            self.totals.insert(key.clone(), total);
        }

        self.trends.retain(|machine, _| machines.contains_key(machine));
        for (machine, (flow, endpoint)) in machines {
            let admitted = admitted.get(&Arc::as_ptr(endpoint.load.app())).copied().unwrap_or_default();
            self.trends.entry(machine).or_default().step(flow, admitted, endpoint);
        }
    }
}

impl Flow {
    fn of(load: &Load) -> Self {
        Self {
            came: load.requests.load(Ordering::Relaxed),
            answered: load.responses.by_class().iter().sum(),
            slow: load.slow_responses.load(Ordering::Relaxed),
            turned_away: load.app().turned_away(),
        }
    }
}

impl Trend {
    /// Updates the overload state with the machine's request counters (`flow`) of one measuring interval. `admitted` is
    /// the number of requests that all machines of the site got in that interval.
    fn step(&mut self, flow: Flow, admitted: u64, Endpoint { settings, .. }: &Endpoint) {
        let turned_away = flow.turned_away * 100 / (flow.turned_away + admitted).max(1);
        let is_full = turned_away > TURNED_AWAY_PERCENT && settings.limits.connections.is_some();
        self.full_steps = if is_full { self.full_steps.saturating_add(1) } else { 0 };

        let responded = flow.answered * 100 / flow.came.max(1);
        let is_piling = flow.came >= REQUESTS_MIN && responded < RESPONDED_PERCENT;
        self.piling_steps = if is_piling { self.piling_steps.saturating_add(1) } else { 0 };
        self.was_slow = flow.slow * 2 > flow.answered || (self.was_slow && is_piling);

        self.symptom = if self.full_steps >= FULL_STEPS {
            Some(Symptom::Full { percent: turned_away, has_challenge: settings.has_challenge() })
        } else if self.was_slow && self.piling_steps >= PILING_STEPS {
            Some(Symptom::PilingUp { percent: responded })
        } else {
            None
        };
    }
}
