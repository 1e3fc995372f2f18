//! Requests and response times of the last day, by application and by backend, for the status page.
//!
//! The proxy's counters only grow. [`History::sample`] reads them every 2 s and keeps the differences: the last 5 minutes
//! in steps of 2 s, and the last day in steps of 5 minutes. That takes at most 0.26 MB, and 0.2 kB for each backend.
//!
//! This module does no I/O.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use scrimp_model::backend::{BOUNDS_MS, Load};
use scrimp_model::name::AppName;
use scrimp_model::pool::Pools;

use super::view::TrafficView;

/// Time between two samples.
pub(super) const STEP: Duration = Duration::from_secs(2);
/// Number of samples in the recent history: 5 minutes.
const RECENT_SLOTS: usize = 150;
/// Number of periods in the long history: a day.
const DAY_SLOTS: usize = 288;
/// Number of samples in one period of the long history.
const PERIOD_STEPS: usize = RECENT_SLOTS;
/// Number of samples in one part of [`Series::minute`], which has four.
const PART_STEPS: usize = 8;
/// Maximum number of series. Further backends have no history of their own.
const SERIES_MAX: usize = 64;

/// Number of classes of response times.
const TIMES: usize = BOUNDS_MS.len() + 1;

/// The part of the history that a client wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Range {
    /// The last 5 minutes.
    Recent,
    /// The last day.
    Day,
}

/// An application, or one of its backends.
type Key = (AppName, Option<SocketAddr>);

/// The history of all applications.
#[derive(Debug, Default)]
pub(super) struct History {
    series: BTreeMap<Key, Series>,
    /// The counters at the last sample.
    last: HashMap<(AppName, SocketAddr), (Arc<Load>, Counts)>,
    sampled_at: Option<Instant>,
    steps: usize,
}

#[derive(Debug)]
struct Series {
    recent: VecDeque<Slot>,
    day: VecDeque<Slot>,
    /// The counts of the last minute in four parts, the newest last.
    minute: [Counts; 4],
    /// The counts since the last slot of `day`.
    period: Counts,
    /// Number of samples since the backend or application was last seen.
    absent: usize,
}

/// Numbers of requests and responses, within a period of time or since the start.
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    requests: u32,
    failures: u32,
    /// Responses by the time until they began: see `ResponseCounts::by_time`.
    times: [u32; TIMES],
}

/// One step of a plot, in 8 bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Slot {
    requests: u32,
    failures: u16,
    /// Response times on a logarithmic scale: see [`to_scale`].
    p50: u8,
    p99: u8,
}

impl History {
    /// Reads the counters of all backends at `now`.
    pub(super) fn sample(&mut self, pools: &Pools, now: Instant) {
        let elapsed = self.sampled_at.map_or(STEP, |last| now.saturating_duration_since(last));
        let missed = (elapsed.as_millis() / STEP.as_millis()).saturating_sub(1);
        self.sampled_at = Some(now);
        // The machine may have slept. Nothing was served then.
        for _ in 0..missed.min((DAY_SLOTS * PERIOD_STEPS) as u128) {
            self.end_step(None);
        }
        let mut new: HashMap<Key, Counts> = HashMap::new();
        let mut last = HashMap::with_capacity(pools.endpoints.len());
        for ((app, address), endpoint) in &pools.endpoints {
            let (key, load) = ((app.clone(), *address), &endpoint.load);
            let total = Counts::of(load);
            let before = self.last.get(&key).filter(|(known, _)| Arc::ptr_eq(known, load));
            let counts = total.since(&before.map_or_else(Counts::default, |(_, counts)| *counts));
            new.entry((app.clone(), None)).or_default().add(&counts);
            new.insert((app.clone(), Some(*address)), counts);
            last.insert(key, (Arc::clone(load), total));
        }
        self.last = last;
        self.make_room(&new);
        self.end_step(Some(&new));
    }

    /// Creates the series of new applications and backends. If there are too many, applications win.
    fn make_room(&mut self, new: &HashMap<Key, Counts>) {
        self.series.retain(|_, series| series.absent < RECENT_SLOTS);
        let mut missing: Vec<&Key> = new.keys().filter(|key| !self.series.contains_key(*key)).collect();
        missing.sort_by_key(|(app, address)| (address.is_some(), app, address));
        for key in missing {
            if self.series.len() >= SERIES_MAX {
                let is_backend = |(_, address): &&Key| address.is_some();
                let Some(other) = self.series.keys().rfind(is_backend).filter(|_| key.1.is_none()).cloned() else {
                    return;
                };
                self.series.remove(&other);
            }
            self.series.insert(key.clone(), Series::default());
        }
    }

    /// Adds a slot to each series. `new` is `None` if nothing is known about this step.
    fn end_step(&mut self, new: Option<&HashMap<Key, Counts>>) {
        self.steps += 1;
        for (key, series) in &mut self.series {
            let counts = new.and_then(|new| new.get(key));
            series.absent = if counts.is_some() { 0 } else { series.absent + usize::from(new.is_some()) };
            series.push(&counts.copied().unwrap_or_default(), self.steps);
        }
    }

    /// Returns the history of each application and backend.
    pub(super) fn traffic(&self, range: Range) -> Vec<TrafficView> {
        let view = |((app, address), series): (&Key, &Series)| {
            let slots = if range == Range::Recent { &series.recent } else { &series.day };
            let mut minute = Counts::default();
            series.minute.iter().for_each(|part| minute.add(part));
            // The last sample alone would jump.
            let newest: u32 = series.recent.iter().rev().take(5).map(|slot| slot.requests).sum();
            TrafficView {
                app: app.to_string(),
                address: address.map(|address| address.to_string()),
                rate: f64::from(newest) / (5.0 * STEP.as_secs_f64()),
                p50_ms: minute.quantile(0.5),
                p99_ms: minute.quantile(0.99),
                requests: slots.iter().map(|slot| slot.requests).collect(),
                failures: slots.iter().map(|slot| slot.failures).collect(),
                p99: slots.iter().map(|slot| from_scale(slot.p99)).collect(),
            }
        };
        self.series.iter().map(view).collect()
    }
}

impl Range {
    /// Returns the seconds between two slots.
    pub(super) fn step_seconds(self) -> u64 {
        match self {
            Self::Recent => STEP.as_secs(),
            Self::Day => STEP.as_secs() * PERIOD_STEPS as u64,
        }
    }
}

impl Default for Series {
    fn default() -> Self {
        Self {
            recent: VecDeque::with_capacity(RECENT_SLOTS),
            day: VecDeque::with_capacity(DAY_SLOTS),
            minute: Default::default(),
            period: Counts::default(),
            absent: 0,
        }
    }
}

impl Series {
    fn push(&mut self, counts: &Counts, step: usize) {
        push(&mut self.recent, counts.slot(), RECENT_SLOTS);
        self.period.add(counts);
        if step.is_multiple_of(PERIOD_STEPS) {
            push(&mut self.day, std::mem::take(&mut self.period).slot(), DAY_SLOTS);
        }
        if step.is_multiple_of(PART_STEPS) {
            self.minute.rotate_left(1);
            self.minute[3] = Counts::default();
        }
        self.minute[3].add(counts);
    }
}

fn push(slots: &mut VecDeque<Slot>, slot: Slot, max: usize) {
    if slots.len() >= max {
        slots.pop_front();
    }
    slots.push_back(slot);
}

impl Counts {
    /// Reads the counters of a backend. They may wrap around, which [`Counts::since`] allows for.
    fn of(load: &Load) -> Self {
        Self {
            requests: load.requests.load(Ordering::Relaxed) as u32,
            failures: load.failures.load(Ordering::Relaxed) as u32,
            times: load.responses.get().by_time().map(|count| count as u32),
        }
    }

    fn since(&self, before: &Self) -> Self {
        let mut times = self.times;
        times.iter_mut().zip(before.times).for_each(|(count, before)| *count = count.wrapping_sub(before));
        Self {
            requests: self.requests.wrapping_sub(before.requests),
            failures: self.failures.wrapping_sub(before.failures),
            times,
        }
    }

    fn add(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.failures = self.failures.saturating_add(other.failures);
        self.times.iter_mut().zip(other.times).for_each(|(count, more)| *count = count.saturating_add(more));
    }

    /// Returns the time in milliseconds within which this share of the responses began, or `None` if there was none. The
    /// times between two bounds are taken to be spread evenly. Those behind the last bound count as that bound.
    fn quantile(&self, share: f64) -> Option<f64> {
        let total: f64 = self.times.iter().map(|count| f64::from(*count)).sum();
        let (mut below, mut lower) = (0.0, 0.0);
        for (count, upper) in self.times.iter().zip(BOUNDS_MS) {
            let (here, upper) = (f64::from(*count), upper as f64);
            if here > 0.0 && below + here >= total * share {
                return Some(lower + (upper - lower) * (total * share - below) / here);
            }
            (below, lower) = (below + here, upper);
        }
        (total > 0.0).then_some(lower)
    }

    fn slot(&self) -> Slot {
        let scaled = |share| self.quantile(share).map_or(0, to_scale);
        Slot {
            requests: self.requests,
            failures: u16::try_from(self.failures).unwrap_or(u16::MAX),
            p50: scaled(0.5),
            p99: scaled(0.99),
        }
    }
}

/// Number of steps of the scale for each factor of ten. Two neighbours differ by 6 %.
const SCALE: f64 = 40.0;

/// Converts a time from 0.1 ms to 30 s to a number from 1 to 220. 0 stands for no response.
fn to_scale(millis: f64) -> u8 {
    let decades = (millis.max(0.1) * 10.0).log10();
    (1.0 + decades * SCALE).round().min(255.0) as u8
}

/// Converts a number of the scale to milliseconds.
fn from_scale(scaled: u8) -> Option<u32> {
    let millis = || 10_f64.powf(f64::from(scaled - 1) / SCALE) / 10.0;
    (scaled > 0).then(|| millis().ceil() as u32)
}

#[cfg(test)]
mod tests {
    use scrimp_model::pool::Endpoint;

    use super::*;

    fn pools(loads: &[(String, u16, Arc<Load>)]) -> Pools {
        let endpoints = loads.iter().map(|(name, port, load)| {
            let key = (name.parse().unwrap(), SocketAddr::from(([127, 0, 0, 1], *port)));
            (key, Endpoint::healthy(Arc::clone(load), Instant::now()))
        });
        Pools { endpoints: endpoints.collect(), ..Pools::default() }
    }

    fn serve(load: &Load, requests: u64, wait: Duration) {
        load.requests.fetch_add(requests, Ordering::Relaxed);
        (0..requests).for_each(|_| load.record_response(200, Instant::now(), wait));
    }

    #[test]
    fn history_has_differences_by_application_and_backend() {
        let (one, two) = (Arc::<Load>::default(), Arc::<Load>::default());
        let both = [("web".to_owned(), 1, Arc::clone(&one)), ("web".to_owned(), 2, Arc::clone(&two))];
        let (mut history, start) = (History::default(), Instant::now());
        for step in 0..5 {
            serve(&one, 20, Duration::from_millis(4));
            serve(&two, 10, Duration::from_millis(700));
            history.sample(&pools(&both), start + STEP * step);
        }
        // The second backend is replaced, so its counters start again.
        let replaced = [both[0].clone(), ("web".to_owned(), 2, Arc::default())];
        serve(&replaced[1].2, 3, Duration::from_millis(1));
        history.sample(&pools(&replaced), start + STEP * 5);
        let traffic = history.traffic(Range::Recent);
        let of = |address: Option<&str>| traffic.iter().find(|one| one.address.as_deref() == address).unwrap();
        assert_eq!(of(None).requests, [30, 30, 30, 30, 30, 3]);
        assert_eq!(of(Some("127.0.0.1:2")).requests, [10, 10, 10, 10, 10, 3]);
        assert!(of(Some("127.0.0.1:1")).p99_ms.unwrap() <= 10.0);
        assert!(of(None).p99_ms.unwrap() >= 300.0);
        assert!((of(None).rate - 12.3).abs() < 0.01, "{}", of(None).rate);
        // 10 minutes later, of which 5 were slept.
        history.sample(&pools(&replaced), start + STEP * 160);
        (161..320).for_each(|step| history.sample(&pools(&replaced), start + STEP * step));
        assert_eq!(history.traffic(Range::Day)[0].requests, [153, 0]);
        assert_eq!(history.traffic(Range::Recent)[0].requests, [0; RECENT_SLOTS]);
    }

    #[test]
    fn number_of_series_is_limited_and_applications_come_first() {
        let many: Vec<_> = (0..1000).map(|port| ("web".to_owned(), port + 1, Arc::default())).collect();
        let (mut history, start) = (History::default(), Instant::now());
        history.sample(&pools(&many), start);
        assert_eq!(history.series.len(), SERIES_MAX);
        let apps: Vec<_> = (0..90).map(|number| (format!("app-{number}"), 1, Arc::default())).collect();
        history.sample(&pools(&apps), start + STEP);
        assert_eq!(history.series.len(), SERIES_MAX);
        assert!(history.series.keys().all(|(_, address)| address.is_none()));
        let bytes = size_of::<Series>() + size_of::<Slot>() * (RECENT_SLOTS + DAY_SLOTS) + size_of::<Key>();
        assert!(bytes * SERIES_MAX < 260_000, "{bytes} bytes a series");
        (2..153).for_each(|step| history.sample(&Pools::default(), start + STEP * step));
        assert!(history.series.is_empty());
    }

    #[test]
    fn times_keep_their_order_of_magnitude() {
        for wanted in [0.1, 1.0, 33.0, 999.0, 30_000.0] {
            let millis = f64::from(from_scale(to_scale(wanted)).unwrap());
            assert!((millis - wanted).abs() <= wanted * 0.06 + 1.0, "{wanted} ms became {millis} ms");
        }
        assert_eq!(from_scale(0), None);
    }

    #[test]
    fn quantile_lies_between_the_bounds_of_its_time() {
        let mut counts = Counts::default();
        assert_eq!(counts.quantile(0.5), None);
        (counts.times[2], counts.times[6]) = (98, 2);
        assert!((3.0..=10.0).contains(&counts.quantile(0.5).unwrap()));
        assert!((300.0..=1000.0).contains(&counts.quantile(0.99).unwrap()));
        counts.times[TIMES - 1] = 100;
        assert_eq!(counts.quantile(0.99), Some(30_000.0));
    }
}
