//! Requests, errors and response times of the last day, by application and by backend, for the status page and `top`.
//!
//! [`History::sample`] reads the proxy's counters every 2 s, and adds the differences to the steps of each [`Range`].
//! A series with traffic all day takes about 15 kB, and an idle one 0.3 kB. At most 100 series are kept.
//!
//! This module does no I/O.
//!
//! The figures of a backend continue across a deploy. The node saves the history in its state directory, so a crash
//! loses at most the last minute. The requests that an old process finishes after an upgrade are not counted.

mod meter;
mod series;
mod steps;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use meter::Meter;
pub(crate) use meter::OwnResponses;
use scrimp_model::name::AppName;
use scrimp_model::share::{Owner, Shares, keep_fairly};
use scrimp_pools::pool::Pools;
use serde::{Deserialize, Serialize};
use series::{RATE, Series};
use steps::{Axis, Steps};

use super::view::HistoryView;

/// Interval at which the proxy's traffic counters are read into the history.
pub(super) const STEP: Duration = Duration::from_secs(Range::Recent.axis().step_seconds as u64);

/// Maximum plausible time between two samples. A longer gap means that the machine was suspended or its clock was set.
const SAMPLE_GAP_MAX: Duration = Duration::from_secs(30);

/// Maximum number of series. Backends beyond the limit have no history of their own, but still count for their
/// application.
const SERIES_MAX: usize = 100;

/// The part of the history that a client wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Range {
    /// The last 5 minutes.
    Recent,
    /// The last hour.
    Hour,
    /// The last day.
    Day,
}

impl Range {
    const ALL: [Self; 3] = [Self::Recent, Self::Hour, Self::Day];

    const fn axis(self) -> Axis {
        match self {
            Self::Recent => Axis { step_seconds: 2, steps: 150 },
            Self::Hour => Axis { step_seconds: 30, steps: 120 },
            Self::Day => Axis { step_seconds: 300, steps: 288 },
        }
    }
}

impl FromStr for Range {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "recent" => Ok(Self::Recent),
            "hour" => Ok(Self::Hour),
            "day" => Ok(Self::Day),
            _ => Err("history must be recent, hour or day"),
        }
    }
}

/// The traffic of all applications in the last day. A [`Recorder`](crate::Recorder) fills it.
#[derive(Debug, Default)]
pub struct History {
    record: Record,
    meter: Meter,
    sampled_at: Option<SystemTime>,
}

/// The traffic time series that are saved, so that this node can continue its history after a restart.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Record {
    /// How many milliseconds of each time step the balancer was running and counting traffic. There is one time series
    /// for each of [`Range::ALL`].
    counted: [Steps<u32>; 3],
    series: Vec<Series>,
}

impl History {
    /// Reads the counters of all backends at `now`. Returns whether there was traffic since the last sample.
    pub(super) fn sample(&mut self, pools: &Pools, own: OwnResponses, now: SystemTime) -> bool {
        let elapsed = match self.sampled_at.replace(now).map(|last| now.duration_since(last)) {
            None => Duration::ZERO,
            Some(Ok(elapsed)) if elapsed <= SAMPLE_GAP_MAX => elapsed,
            // The clock has jumped, or the machine was suspended, so the real elapsed time is unknown. Assume the
            // regular sampling interval.
            Some(_) => STEP,
        };

        // Add the new traffic to the time step in which the measured period began, so that a late reading of the
        // counters leaves no step empty.
        let began = before(now, elapsed);
        for (counted, range) in self.record.counted.iter_mut().zip(Range::ALL) {
            let millis = counted.entry(range.axis().step(began));
            *millis = millis.saturating_add((elapsed.as_secs_f64() * 1000.0).round() as u32);
        }

        self.record.follow(pools);
        let traffic = self.meter.read(pools, own);
        for series in &mut self.record.series {
            if let Some(traffic) = traffic.get(&series.key) {
                series.add(traffic, began);
            }
        }

        self.record.merge_replaced();
        self.record.prune(before(now, STEP));
        !traffic.is_empty()
    }

    /// Returns the history up to the last complete step of 2 s. It is empty before the first sample.
    pub(super) fn view(&self, range: Range) -> HistoryView {
        let axis = range.axis();
        let step_seconds = u64::from(axis.step_seconds);
        let Some(end) = self.sampled_at.map(|time| before(time, STEP)) else {
            return HistoryView { step_seconds, ..HistoryView::default() };
        };

        let counted = |range: Range, step| {
            Duration::from_millis(self.record.counted[range as usize].get(step).copied().unwrap_or(0).into())
        };
        let rate_period = RATE.until(end).map(|step| counted(Range::Recent, step)).sum::<Duration>().max(STEP);

        let is_shown = |series: &&Series| series.is_present || series.is_application();
        let mut shown: Vec<&Series> = self.record.series.iter().filter(is_shown).collect();
        shown.sort_by_key(|series| &series.key);

        HistoryView {
            step_seconds,
            times: axis.until(end).map(|step| u64::from(step) * step_seconds).collect(),
            seconds: axis.until(end).map(|step| counted(range, step).as_millis() as f64 / 1000.0).collect(),
            traffic: shown.into_iter().map(|series| series.view(range, end, rate_period)).collect(),
        }
    }

    /// Returns a copy of all series, for the next process of this node.
    pub(super) fn record(&self) -> Record {
        self.record.clone()
    }

    /// Replaces all series by those that an earlier process has saved. Drops duplicates, expired steps, and series
    /// beyond [`SERIES_MAX`].
    pub(super) fn restore(&mut self, mut record: Record, now: SystemTime) {
        let mut keys = HashSet::new();
        record.series.retain(|series| keys.len() < SERIES_MAX && keys.insert(series.key.clone()));
        record.prune(before(now, STEP));
        self.record = record;
    }
}

impl Record {
    /// Updates the set of traffic time series to match the applications and backends in `pools`.
    fn follow(&mut self, pools: &Pools) {
        let apps = app_owners(pools);

        for series in &mut self.series {
            if let (app, Some(address)) = &series.key {
                let endpoint = pools.endpoints.get(&(app.clone(), *address));
                series.is_present = endpoint.is_some();
                if let Some(endpoint) = endpoint {
                    series.node = Some(endpoint.node_name.clone());
                    series.owner = endpoint.owner;
                }
            } else {
                let owner = apps.get(&series.key.0);
                series.is_present = owner.is_some();
                series.owner = owner.copied().unwrap_or_default();
            }
        }

        // Create the series of new applications and backends.
        let known: HashSet<_> = self.series.iter().map(|series| (&series.key.0, series.key.1)).collect();
        let of_apps = apps.into_iter().map(|(app, owner)| (app, None, None, owner));
        let of_backends = pools
            .endpoints
            .iter()
            .map(|((app, address), endpoint)| (app, Some(*address), Some(&endpoint.node_name), endpoint.owner));
        let mut missing: Vec<_> =
            of_apps.chain(of_backends).filter(|(app, address, ..)| !known.contains(&(*app, *address))).collect();
        keep_fairly(&mut missing, SERIES_MAX, |(.., owner)| *owner);
        for (app, address, node, owner) in missing {
            self.series.push(Series::new((app.clone(), address), node.cloned(), owner));
        }

        // If there are too many time series, share them fairly between the owners that are still in the pools. Each
        // owner keeps its application before single backends, and older series before newer ones.
        self.series.sort_by_key(|series| Reverse((series.is_present, series.is_application())));
        let absent = self.series.split_off(self.series.partition_point(|series| series.is_present));
        keep_fairly(&mut self.series, SERIES_MAX, |series| series.owner);
        self.series.extend(absent);
        self.series.truncate(SERIES_MAX);

        for series in &mut self.series {
            let endpoint = series.key.1.and_then(|address| pools.endpoints.get(&(series.key.0.clone(), address)));
            series.behind_alias = endpoint.and_then(|endpoint| Some(endpoint.tunnel.as_ref()?.node_address));
        }
    }

    /// Merges the time series of a removed backend into that of its successor: the only remaining backend of the same
    /// application on the same node. This keeps the traffic chart continuous when a deploy changes a container's
    /// address or an automatically assigned port.
    fn merge_replaced(&mut self) {
        let removed: Vec<_> =
            self.series.extract_if(.., |series| !series.is_present && series.node.is_some()).collect();
        for gone in removed {
            let is_successor =
                |series: &&mut Series| series.is_present && series.key.0 == gone.key.0 && series.node == gone.node;
            let mut successors = self.series.iter_mut().filter(is_successor);
            match (successors.next(), successors.next()) {
                (Some(successor), None) => successor.merge(&gone),
                _ => self.series.push(gone),
            }
        }
    }

    /// Drops the steps that are too old for the time axes ending at `end`, and then the empty series of applications
    /// and backends that are gone.
    fn prune(&mut self, end: SystemTime) {
        for (counted, range) in self.counted.iter_mut().zip(Range::ALL) {
            counted.prune(range.axis(), end);
        }
        for series in &mut self.series {
            series.prune(end);
        }

        self.series.retain(|series| series.is_present || !series.is_empty());
    }
}

/// Returns the applications in `pools`, each with the owner of its series. If several keys use one name, that is the key
/// with the fewest backends. Otherwise a key could get another site's series dropped by copying its name.
fn app_owners(pools: &Pools) -> BTreeMap<&AppName, Owner> {
    let sizes: Shares = pools.endpoints.values().map(|endpoint| (endpoint.owner, 1)).collect();
    let offered = pools.endpoints.iter().map(|((app, _), endpoint)| (app, endpoint.owner));
    let routed = pools.routes.iter().map(|route| (&route.pool.app, route.pool.owner));

    let mut owners = BTreeMap::new();
    for (app, owner) in offered.chain(routed) {
        let chosen: &mut Owner = owners.entry(app).or_insert(owner);
        if (sizes.of_key(owner.key), owner) < (sizes.of_key(chosen.key), *chosen) {
            *chosen = owner;
        }
    }
    owners
}

/// Returns the time that lies `period` before `time`.
fn before(time: SystemTime, period: Duration) -> SystemTime {
    time.checked_sub(period).unwrap_or(UNIX_EPOCH)
}
