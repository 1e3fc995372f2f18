//! Tests of the history, with a simulated clock.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use scrimp_model::app::Protocol;
use scrimp_model::share::KeyOwner;
use scrimp_pools::backend::Load;
use scrimp_pools::pool::Endpoint;

use super::*;
use crate::view::TrafficView;

/// The Unix time at which the tests start. It falls on a boundary between two time buckets in each range (5 minutes,
/// hour, day).
const START: u64 = 1_800_000_000;

struct Balancer {
    history: History,
    pools: Pools,
    unanswered: BTreeMap<AppName, u64>,
    now: SystemTime,
}

impl Balancer {
    fn new() -> Self {
        let now = UNIX_EPOCH + Duration::from_secs(START) + Duration::from_millis(3);
        let mut balancer = Self { history: History::default(), pools: Pools::default(), unanswered: [].into(), now };
        balancer.wait(Duration::ZERO);
        balancer
    }

    /// Adds a backend. Nodes whose names differ only in a final number have the same key.
    fn add(&mut self, app: &str, node: &str, port: u16) -> Arc<Load> {
        let load = Arc::<Load>::default();
        let mut endpoint = Endpoint::healthy(Arc::clone(&load), Instant::now());
        endpoint.node_name = node.parse().unwrap();
        endpoint.protocol = Protocol::Http;
        endpoint.owner = KeyOwner::named(node.trim_end_matches(char::is_numeric)).site(&app.parse().unwrap());
        self.pools.endpoints.insert((app.parse().unwrap(), SocketAddr::from(([127, 0, 0, 1], port))), endpoint);
        load
    }

    fn remove(&mut self, port: u16) {
        self.pools.endpoints.retain(|(_, address), _| address.port() != port);
    }

    /// Advances the clock by `time`, and lets the history read the request counters once.
    fn wait(&mut self, time: Duration) {
        self.now += time;
        self.history.sample(
            &self.pools,
            OwnResponses { unanswered: self.unanswered.clone(), ..OwnResponses::default() },
            self.now,
        );
    }

    /// Returns the traffic of the application `web`, or of its backend with this port.
    fn traffic(&self, range: Range, port: Option<u16>) -> TrafficView {
        let address = port.map(|port| format!("127.0.0.1:{port}"));
        self.history.view(range).traffic.into_iter().find(|one| one.app == "web" && one.address == address).unwrap()
    }

    /// Simulates a restart with `pause` of downtime: saves the history, and restores it in a new process.
    fn restart(&mut self, pause: Duration) {
        let json = serde_json::to_string(&self.history.record()).unwrap();

        self.history = History::default();
        self.pools = Pools::default();
        self.now += pause;

        self.history.restore(serde_json::from_str(&json).unwrap(), self.now);
        self.wait(Duration::ZERO);
    }
}

fn serve(load: &Load, requests: u64, status: u16, millis: u64) {
    load.requests.fetch_add(requests, Ordering::Relaxed);
    for _ in 0..requests {
        load.responses.record_time(Duration::from_millis(millis));
        load.record_response(status, Instant::now(), Duration::ZERO);
    }
}

fn last<T>(values: &[T], count: usize) -> &[T] {
    &values[values.len() - count..]
}

#[track_caller]
fn assert_near(shown: Option<f64>, exact: u64) {
    assert!((shown.unwrap() / exact as f64 - 1.0).abs() <= 0.032, "{exact} ms became {shown:?}");
}

#[test]
fn all_series_share_one_axis() {
    let mut lb = Balancer::new();
    let one = lb.add("web", "a", 1);
    for _ in 0..3 {
        serve(&one, 20, 200, 4);
        lb.wait(STEP);
    }
    serve(&lb.add("web", "b", 2), 10, 200, 4);
    lb.wait(STEP);

    let view = lb.history.view(Range::Recent);
    assert_eq!(last(&view.times, 5), [START - 2, START, START + 2, START + 4, START + 6]);
    assert_eq!(last(&view.seconds, 5), [0.0, 2.0, 2.0, 2.0, 2.0]);
    assert_eq!(last(&lb.traffic(Range::Recent, None).requests, 5), [0, 20, 20, 20, 10]);
    assert_eq!(last(&lb.traffic(Range::Recent, Some(2)).requests, 5), [0, 0, 0, 0, 10]);
    assert!((lb.traffic(Range::Day, None).rate - 70.0 / 8.0).abs() < 0.01);

    for (range, steps) in [(Range::Recent, 150), (Range::Hour, 120), (Range::Day, 288)] {
        let view = lb.history.view(range);
        let web = lb.traffic(range, None);
        assert_eq!([view.times.len(), view.seconds.len(), web.errors.len(), web.p50.len()], [steps; 4]);
        assert_eq!((web.requests.iter().sum::<u32>(), view.seconds.iter().sum::<f64>()), (70, 8.0));
    }
}

#[test]
fn quantiles_are_right_in_each_range() {
    for millis in [1, 2, 7, 33, 113, 322, 1_049, 3_333, 10_000] {
        let mut lb = Balancer::new();
        let quick = lb.add("web", "a", 1);
        let slow = lb.add("web", "b", 2);

        // Serve all slow responses within the first 2 s, which is one time bucket of the shortest range. The other
        // ranges have longer buckets, in which the slow responses make up 2 % and so determine p99.
        serve(&slow, 4, 200, millis * 5);
        for _ in 0..4 {
            serve(&quick, 49, 200, millis);
            lb.wait(STEP);
        }

        for range in Range::ALL {
            let web = lb.traffic(range, None);
            assert_near(web.p50_ms, millis);
            assert_near(web.p99_ms, millis * 5);
            assert_near(last(&web.p50, 1)[0], millis);
            assert_near(last(&web.p99, 1)[0], if range == Range::Recent { millis } else { millis * 5 });
        }
        assert_near(lb.traffic(Range::Day, Some(2)).p50_ms, millis * 5);

        (0..30).for_each(|_| lb.wait(STEP));
        assert_eq!(lb.traffic(Range::Day, None).p99_ms, None, "a minute has passed");
    }
}

#[test]
fn application_counts_the_errors_that_clients_get() {
    let mut lb = Balancer::new();
    let good = lb.add("web", "a", 1);
    let bad = lb.add("web", "b", 2);

    serve(&good, 5, 404, 1);
    serve(&bad, 3, 500, 1);
    // Add a failed attempt that was retried. It counts as an error of the backend, but not of the application.
    bad.requests.fetch_add(1, Ordering::Relaxed);
    bad.record_failure(Instant::now());
    lb.wait(STEP);
    assert_eq!(last(&lb.traffic(Range::Recent, Some(2)).errors, 1), [4]);

    // Remove both backends from the pools while `bad` still has an open request. Its response must still be counted
    // when it arrives.
    serve(&good, 2, 200, 1);
    bad.active.store(1, Ordering::Relaxed);
    lb.pools = Pools::default();
    lb.wait(STEP);

    serve(&bad, 1, 502, 1);
    lb.unanswered.insert("web".parse().unwrap(), 7);
    lb.wait(STEP);
    lb.wait(STEP);

    let web = lb.traffic(Range::Recent, None);
    assert_eq!((last(&web.requests, 4), last(&web.errors, 4)), (&[8, 2, 8, 0][..], &[3, 0, 8, 0][..]));
}

#[test]
fn tcp_application_counts_connections_and_failures() {
    let mut lb = Balancer::new();
    let load = lb.add("web", "a", 1);
    lb.pools.endpoints.values_mut().for_each(|endpoint| endpoint.protocol = Protocol::Tcp);

    load.requests.fetch_add(5, Ordering::Relaxed);
    load.record_failure(Instant::now());
    lb.wait(STEP);

    let web = lb.traffic(Range::Hour, None);
    assert_eq!((last(&web.requests, 1)[0], last(&web.errors, 1)[0], last(&web.p50, 1)[0]), (5, 1, None));
}

#[test]
fn new_port_continues_the_series_of_its_node() {
    let mut lb = Balancer::new();
    let old = lb.add("web", "a", 1);
    serve(&lb.add("web", "b", 9), 100, 200, 1);
    serve(&old, 10, 200, 1);
    lb.wait(STEP);

    serve(&old, 3, 200, 1);
    serve(&lb.add("web", "a", 2), 4, 200, 1);
    lb.wait(STEP);

    lb.remove(1);
    lb.remove(9);
    lb.wait(STEP);

    assert_eq!(last(&lb.traffic(Range::Recent, Some(2)).requests, 3), [10, 7, 0]);
    assert_eq!(lb.history.view(Range::Recent).traffic.len(), 2);
}

#[test]
fn restart_leaves_a_gap_and_loses_nothing() {
    let mut lb = Balancer::new();
    serve(&lb.add("web", "a", 1), 10, 500, 900);
    lb.wait(STEP);

    lb.restart(STEP * 2);
    serve(&lb.add("web", "a", 1), 90, 200, 5);
    lb.wait(STEP);

    assert_eq!(last(&lb.history.view(Range::Recent).seconds, 4), [2.0, 0.0, 0.0, 2.0]);
    assert_eq!(last(&lb.traffic(Range::Recent, Some(1)).requests, 4), [10, 0, 0, 90]);
    let day = lb.traffic(Range::Day, None);
    assert_eq!((last(&day.requests, 1)[0], last(&day.errors, 1)[0]), (100, 10));
    assert_near(last(&day.p99, 1)[0], 900);

    lb.restart(Duration::from_secs(25 * 3600));
    assert_eq!(lb.history.view(Range::Day).traffic, []);
}

#[test]
fn clock_that_is_wrong_after_a_boot_loses_nothing() {
    let mut lb = Balancer::new();
    serve(&lb.add("web", "a", 1), 10, 200, 5);
    lb.wait(STEP);

    let right = std::mem::replace(&mut lb.now, UNIX_EPOCH);
    lb.restart(Duration::ZERO);
    (0..5).for_each(|_| lb.wait(STEP));

    lb.now = right;
    lb.wait(STEP * 30);
    assert_eq!(lb.traffic(Range::Hour, None).requests.iter().sum::<u32>(), 10);
}

#[test]
fn size_of_a_series_is_limited() {
    let mut lb = Balancer::new();
    let load = lb.add("web", "a", 1);
    for step in 0..4000 {
        serve(&load, 1, 200, step % 500);
        lb.wait(if step < 3800 { SAMPLE_GAP_MAX } else { STEP });
    }

    let bytes = serde_json::to_string(&lb.history.record()).unwrap().len();
    assert!(bytes < 50_000, "two series take {bytes} bytes as JSON");
    assert!(lb.traffic(Range::Day, None).requests.iter().all(|count| *count > 0));
}

#[test]
fn number_of_series_is_limited_and_applications_come_first() {
    let mut lb = Balancer::new();
    (1..=5000).for_each(|port| serve(&lb.add("web", &format!("n{port}"), port), 1, 200, 1));
    lb.wait(STEP);
    assert_eq!(lb.history.record.series.len(), SERIES_MAX);
    assert_eq!(last(&lb.traffic(Range::Recent, None).requests, 1), [5000]);

    for number in 0..150 {
        lb.add(&format!("app-{number}"), "n1", 1);
    }
    lb.wait(STEP);
    let traffic = lb.history.view(Range::Recent).traffic;
    assert!(traffic.len() == SERIES_MAX && traffic.iter().all(|one| one.address.is_none()));
    assert_eq!(last(&lb.traffic(Range::Recent, None).requests, 2), [5000, 0]);
}

#[test]
fn key_with_many_applications_leaves_series_to_another() {
    let mut lb = Balancer::new();
    for number in 0..150 {
        lb.add(&format!("app-{number}"), "flood", 1);
    }
    lb.wait(STEP);

    serve(&lb.add("web", "shop", 2), 3, 200, 1);
    lb.add("web", "flood", 3);
    lb.wait(STEP);
    assert_eq!(last(&lb.traffic(Range::Recent, None).requests, 1), [3]);
    assert_eq!(lb.history.record.series.iter().filter(|series| series.key.0.as_str() == "web").count(), 2);
}
