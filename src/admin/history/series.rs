//! The history of one application or backend. This module does no I/O.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use scrimp_model::name::NodeName;
use scrimp_model::share::Owner;
use scrimp_pools::backend::ResponseTimes;
use serde::{Deserialize, Serialize};

use super::Range;
use super::meter::{Key, Traffic};
use super::steps::{Axis, Steps};
use crate::view::TrafficView;

/// The window for the current p50 and p99: the last 50 to 60 s.
const MINUTE: Axis = Axis { step_seconds: 10, steps: 6 };

/// The window for the current request rate: the last 10 s of [`Range::Recent`].
pub(super) const RATE: Axis = Axis { steps: 5, ..Range::Recent.axis() };

/// The window for the current error ratio: the last minute of [`Range::Recent`].
const ERROR_SHARE: Axis = Axis { steps: 30, ..Range::Recent.axis() };

/// The history of an application or a backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Series {
    pub(super) key: Key,
    /// The node of a backend. `None` for an application.
    pub(super) node: Option<NodeName>,
    /// Whether the application or backend was in the routing table when the traffic counters were last read.
    #[serde(skip)]
    pub(super) is_present: bool,
    /// The share that the series counts against while it is present.
    #[serde(skip)]
    pub(super) owner: Owner,
    /// The address to show to users, if the address in `key` is only the local loopback address through which nginx or
    /// HAProxy reaches a tunnelled backend.
    #[serde(skip)]
    pub(super) behind_alias: Option<SocketAddr>,
    /// The history for each time range in [`Range::ALL`]: 5 minutes, an hour and a day.
    tracks: [Track; 3],
    minute: Steps<ResponseTimes>,
}

/// The traffic history for one time [`Range`], such as the last hour.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Track {
    points: Steps<Point>,
    /// The distribution of response times in the chart's current time step. It is kept until the step is over, because
    /// quantiles of parts of a step cannot be combined into those of the whole step.
    times: Steps<ResponseTimes>,
}

/// One step of a chart. In JSON it is a list of 4 numbers.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(from = "[u32; 4]", into = "[u32; 4]")]
struct Point {
    requests: u32,
    errors: u32,
    /// The median of the response times in microseconds, or 0 without a response.
    p50: u32,
    p99: u32,
}

impl Series {
    pub(super) fn new(key: Key, node: Option<NodeName>, owner: Owner) -> Self {
        Self {
            key,
            node,
            owner,
            is_present: true,
            behind_alias: None,
            tracks: Default::default(),
            minute: Steps::default(),
        }
    }

    /// Whether this is the series of a whole application, and not of one backend.
    pub(super) fn is_application(&self) -> bool {
        self.key.1.is_none()
    }

    /// Whether there was no traffic in the last day.
    pub(super) fn is_empty(&self) -> bool {
        self.tracks.iter().all(|track| track.points.is_empty())
    }

    /// Adds traffic to the steps that contain `time`.
    pub(super) fn add(&mut self, traffic: &Traffic, time: SystemTime) {
        let count = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        for (track, range) in self.tracks.iter_mut().zip(Range::ALL) {
            let step = range.axis().step(time);
            let point = track.points.entry(step);
            let times = track.times.entry(step);
            times.add(&traffic.times);

            let micros = |share| times.quantile(share).map_or(0, |time| count(time.as_micros() as u64));
            *point = Point {
                requests: point.requests.saturating_add(count(traffic.requests)),
                errors: point.errors.saturating_add(count(traffic.errors)),
                p50: micros(0.5),
                p99: micros(0.99),
            };
        }

        self.minute.entry(MINUTE.step(time)).add(&traffic.times);
    }

    /// Merges in the history of this backend's predecessor, so that the chart stays continuous when a deploy changes
    /// the backend's address.
    pub(super) fn merge(&mut self, other: &Self) {
        for (track, other) in self.tracks.iter_mut().zip(&other.tracks) {
            track.points.merge(&other.points, Point::merge);
            track.times.merge(&other.times, ResponseTimes::add);
        }
        self.minute.merge(&other.minute, ResponseTimes::add);
    }

    /// Drops the data points that are too old to appear in a chart that ends at `end`.
    pub(super) fn prune(&mut self, end: SystemTime) {
        for (track, range) in self.tracks.iter_mut().zip(Range::ALL) {
            track.points.prune(range.axis(), end);
            track.times.prune(Axis { steps: 1, ..range.axis() }, end);
        }
        self.minute.prune(MINUTE, end);
    }

    /// Returns the history on a time axis that ends at `end`. `rate_period` is how long the balancer was counting
    /// within the window [`RATE`], and is the divisor of the request rate.
    pub(super) fn view(&self, range: Range, end: SystemTime, rate_period: Duration) -> TrafficView {
        let point = |range: Range, step| self.tracks[range as usize].points.get(step).copied().unwrap_or_default();
        let points = || range.axis().until(end).map(|step| point(range, step));
        let newest: f64 = RATE.until(end).map(|step| f64::from(point(Range::Recent, step).requests)).sum();
        let recent = || ERROR_SHARE.until(end).map(|step| point(Range::Recent, step));

        let mut minute = ResponseTimes::default();
        for times in MINUTE.until(end).filter_map(|step| self.minute.get(step)) {
            minute.add(times);
        }
        let quantile_millis = |share| minute.quantile(share).map(|time| time.as_micros() as f64 / 1000.0);
        let millis = |micros: u32| (micros > 0).then(|| f64::from(micros) / 1000.0);

        TrafficView {
            app: self.key.0.to_string(),
            address: self.behind_alias.or(self.key.1).map(|address| address.to_string()),
            node: self.behind_alias.and(self.node.as_ref()).map(ToString::to_string),
            rate: newest / rate_period.as_secs_f64(),
            recent_requests: recent().map(|point| u64::from(point.requests)).sum(),
            recent_errors: recent().map(|point| u64::from(point.errors)).sum(),
            p50_ms: quantile_millis(0.5),
            p99_ms: quantile_millis(0.99),
            requests: points().map(|point| point.requests).collect(),
            errors: points().map(|point| point.errors).collect(),
            p50: points().map(|point| millis(point.p50)).collect(),
            p99: points().map(|point| millis(point.p99)).collect(),
        }
    }
}

impl Point {
    /// Adds the counts of `other`. Quantiles cannot be added, so this keeps those of the point with more requests.
    fn merge(&mut self, other: &Self) {
        let larger = if other.requests > self.requests { *other } else { *self };
        *self = Self {
            requests: self.requests.saturating_add(other.requests),
            errors: self.errors.saturating_add(other.errors),
            ..larger
        };
    }
}

impl From<[u32; 4]> for Point {
    fn from([requests, errors, p50, p99]: [u32; 4]) -> Self {
        Self { requests, errors, p50, p99 }
    }
}

impl From<Point> for [u32; 4] {
    fn from(Point { requests, errors, p50, p99 }: Point) -> Self {
        [requests, errors, p50, p99]
    }
}
