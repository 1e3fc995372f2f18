//! Response times, the history of traffic, and how it and the events survive upgrades and restarts.

use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde_json::Value;
use support::node::{Successor, http_get};
use support::site::app;
use support::{Origin, PATIENCE, Site, Wire, eventually_within, ok, promise, short_or_full};

/// Starts a site with one backend. `lb` has keys of `[lb]`, and `settings` further keys of the application.
fn start(lb: &str, settings: &str) -> Site {
    let mut site = Site::new(lb);
    site.origins.push(origin());
    let app = app("web", "http", site.origins[0].port(), site.listen.port(), settings);
    site.backends.push(site.cluster.start("backend", "a", &app, &[]));
    site.lb.wait_ready_backends("web", 1);
    eventually_within(PATIENCE, "the port is open", || site.lb.log(), || TcpStream::connect(site.listen).ok());
    site
}

/// Waits until the application has these sums in all ranges. Returns its traffic of the last day.
fn wait_sums(site: &Site, requests: u64, errors: u64) -> Value {
    let has_sums = |view: &Value| {
        let web = &view["traffic"][0];
        web.is_object() && (sum(&web["requests"]), sum(&web["errors"])) == (requests, errors)
    };
    let what = format!("{requests} requests with {errors} errors");
    let wait = |range| site.lb.wait_json(&format!("/v1/overview?history={range}"), &what, has_sums);
    let [.., day] = ["recent", "hour", "day"].map(wait);
    day["traffic"][0].clone()
}

/// Returns p50 and p99 in milliseconds as the JSON and `scrimp top` show them, after `requests` were counted.
fn shown_times(site: &Site, requests: u64) -> [[f64; 2]; 2] {
    let web = wait_sums(site, requests, 0);
    let (_, top) = site.lb.command("top");
    let row: Vec<&str> = top.lines().find(|line| line.starts_with("web ")).unwrap().split_whitespace().collect();
    let millis = |pair: &[&str]| match pair[1] {
        "ms" => pair[0].parse::<f64>().ok(),
        "s" => Some(pair[0].parse::<f64>().ok()? * 1000.0),
        _ => None,
    };
    let in_top: Vec<f64> = row.windows(2).filter_map(millis).collect();
    [["p50_ms", "p99_ms"].map(|name| web[name].as_f64().unwrap()), in_top.try_into().expect(&top)]
}

/// Returns the events, after one of them has `text`.
fn wait_event(site: &Site, text: &str) -> Vec<Value> {
    let view = site.lb.wait_json("/v1/events", text, |view| view["events"].to_string().contains(text));
    view["events"].as_array().unwrap().clone()
}

fn start_balancer(site: &mut Site) {
    site.lb = site.cluster.balancer("lb", "");
    site.lb.wait_ready();
}

/// Starts an application that responds to `/fail` with 500, and to `/N` after N microseconds. With `/N?hints`, it sends
/// an interim response after half of that time.
fn origin() -> Origin {
    Origin::start(|stream| {
        stream.set_nodelay(true).unwrap();
        let mut wire = Wire::new(stream);
        while let Some(request) = wire.request() {
            let target = request.line.split(' ').nth(1).unwrap().trim_start_matches('/');
            let half = Duration::from_micros(target.trim_end_matches("?hints").parse().unwrap_or(0)) / 2;
            thread::sleep(half);
            if target.ends_with("?hints") {
                wire.send("HTTP/1.1 103 Early Hints\r\nlink: </a.css>; rel=preload\r\n\r\n");
            }
            thread::sleep(half);
            let failure = b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n".to_vec();
            let _ = wire.stream.write_all(&if target == "fail" { failure } else { ok("web") });
        }
    })
}

fn sum(history: &Value) -> u64 {
    history.as_array().into_iter().flatten().filter_map(Value::as_u64).sum()
}

/// Sends requests for `paths` on one connection, one after the other. Returns the milliseconds that each has taken.
fn measure(listen: SocketAddr, paths: &[String]) -> Vec<f64> {
    let mut wire = Wire::new(TcpStream::connect(listen).unwrap());
    let time = |path: &String| {
        let request = format!("GET {path} HTTP/1.1\r\nhost: shop.example\r\n\r\n");
        let began = Instant::now();
        wire.send(request);
        while wire.response().status() != 200 {}
        began.elapsed().as_secs_f64() * 1000.0
    };
    paths.iter().map(time).collect()
}

/// Lets `clients` send these requests at the same time. Returns p50 and p99 of their times in milliseconds.
fn client_times(listen: SocketAddr, clients: usize, paths: &[String]) -> [f64; 2] {
    let mut times: Vec<f64> = thread::scope(|scope| {
        let clients: Vec<_> = (0..clients).map(|_| scope.spawn(|| measure(listen, paths))).collect();
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    times.sort_by(f64::total_cmp);
    [0.5, 0.99].map(|share| times[(share * times.len() as f64).ceil() as usize - 1])
}

/// Compares the balancer's p50 and p99 with those that the clients have `measured`. `least` are lower bounds: the times
/// that the application has certainly taken.
fn compare(site: &Site, requests: u64, measured: [f64; 2], least: [f64; 2]) {
    for (place, shown) in ["the JSON", "top"].into_iter().zip(shown_times(site, requests)) {
        for (at, name) in ["p50", "p99"].into_iter().enumerate() {
            let (shown, measured, least) = (shown[at], measured[at], least[at]);
            println!("{name} in {place}: {shown} ms; the clients have measured {measured:.3} ms");
            // These bounds hold on a busy machine too.
            assert!((least * 0.95..=measured * 1.05).contains(&shown), "{name} in {place}: {shown} for {measured} ms");
            // The balancer cannot see the time that the client needs to send and to wake up: 0.1 to 0.3 ms.
            let limit = (measured * 0.1).max(0.4);
            promise::at_most(
                &format!("error of {name} in {place} at {least} ms"),
                (shown - measured).abs(),
                limit,
                "ms",
            );
        }
    }
}

#[test]
fn response_times_are_those_of_the_client() {
    let all: &[u64] = short_or_full(&[3, 322], &[1, 3, 20, 113, 322, 1_049, 5_000]);
    for millis in all.iter().copied() {
        let site = start("", "");
        // One of 10 requests takes twice as long. Long requests run at the same time.
        let (clients, each) = if millis < 100 { (1, 200) } else { (10, 2) };
        let factor = |at: usize| if at % 10 == 1 { 2 } else { 1 };
        let paths: Vec<String> = (0..each).map(|at| format!("/{}", millis * 1000 * factor(at))).collect();
        let measured = client_times(site.listen, clients, &paths);
        compare(&site, (clients * each) as u64, measured, [millis as f64, millis as f64 * 2.0]);
    }
}

#[test]
fn response_time_includes_the_queue_and_interim_responses() {
    let site = start("", "connections = 1");
    let measured = client_times(site.listen, 3, &["/500000?hints".to_owned()]);
    // The requests take 0.5, 1 and 1.5 s if they arrive at the same time. One may be late on a busy machine.
    compare(&site, 3, measured, [500.0, 600.0]);
}

#[test]
fn errors_count_also_without_a_backend() {
    let mut site = start("hold = '0s'", "");
    site.ask(5, "/", 200);
    site.ask(2, "/fail", 500);
    wait_sums(&site, 7, 2);
    site.backends[0].end();
    site.lb.wait_ready_backends("web", 0);
    let refused: Vec<_> = (0..3).map(|_| http_get(site.listen, "shop.example", "/").unwrap().0).collect();
    assert_eq!(refused, [503; 3]);
    wait_sums(&site, 10, 5);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    for (range, step, steps) in [("recent", 2, 150), ("hour", 30, 120), ("day", 300, 288)] {
        let view = site.lb.json(&format!("/v1/overview?history={range}"));
        let times: Vec<u64> = serde_json::from_value(view["times"].clone()).unwrap();
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] == step), "{times:?}");
        assert!(times[steps - 1].abs_diff(now) < step + PATIENCE.as_secs(), "{times:?} at {now}");
        for name in ["requests", "errors", "p50", "p99"] {
            assert_eq!(view["traffic"][0][name].as_array().unwrap().len(), steps, "{name} of {range}");
        }
    }
    assert_eq!(site.lb.get("/v1/overview?history=year").unwrap().0, 400);
}

#[test]
fn history_and_events_survive_an_upgrade() {
    let mut site = start("", "");
    let before = wait_event(&site, "is served");
    site.ask(1, "/fail", 500);
    // Upgrade right after these requests. They must be counted even if no regular sample has seen them.
    site.ask(9, "/50000", 200);
    let _successor = Successor::of(&mut site.lb);
    assert!(wait_sums(&site, 10, 1)["p50_ms"].as_f64().unwrap() > 45.0);
    site.ask(5, "/", 200);
    wait_sums(&site, 15, 1);
    let after = wait_event(&site, "lb was upgraded to scrimp ");
    assert_eq!(after[..before.len()], before);
    assert!(after.iter().map(|event| event["number"].as_u64().unwrap()).eq(1..=after.len() as u64), "{after:#?}");
}

#[test]
fn history_and_events_survive_a_restart() {
    let mut site = start("", "");
    let (before, since) = (wait_event(&site, "is served"), site.lb.json("/v1/events")["since"].clone());
    site.ask(4, "/", 200);
    site.ask(1, "/fail", 500);
    site.lb.end();
    start_balancer(&mut site);
    wait_sums(&site, 5, 1);
    assert_eq!(wait_event(&site, "lb has started again with scrimp ")[..before.len()], before);
    assert_eq!(site.lb.json("/v1/events")["since"], since);
}

#[test]
fn damaged_or_foreign_file_changes_nothing() {
    let mut site = start("", "");
    site.ask(4, "/", 200);
    // Wait for a sample before the backend stops: the history misses a backend that comes and goes between two samples.
    wait_sums(&site, 4, 0);
    site.backends[0].end();
    wait_event(&site, ") left");
    site.lb.end();
    let state_file = site.cluster.path("default.balancer.lb.history");
    let good = fs::read_to_string(&state_file).unwrap();
    let foreign = good.replace("default.balancer.lb", "other.balancer.lb");
    let newer = good.replace("\"version\":1", "\"version\":2");
    for text in [&good[..good.len() - 9], &foreign, &newer, &"[".repeat(100_000)] {
        fs::write(&state_file, text).unwrap();
        start_balancer(&mut site);
        let view = site.lb.json("/v1/overview");
        // The known route gives the application an empty series, as soon as a sample sees it.
        assert!(view["traffic"].as_array().unwrap().iter().all(|series| sum(&series["requests"]) == 0), "{view}");
        assert!(!view["events"].to_string().contains(") left"), "{view}");
        site.lb.end();
    }
    fs::write(&state_file, good).unwrap();
    start_balancer(&mut site);
    wait_sums(&site, 4, 0);
}
