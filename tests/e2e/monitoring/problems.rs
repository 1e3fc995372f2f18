//! The status reports each problem with its cause.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use support::nginx::Nginx;
use support::node::{Cluster, http_get};
use support::{Origin, Site, eventually, free_port, ok, promise};

#[test]
fn loser_of_a_route_is_refused() {
    let origin = Origin::named("page");
    let site = Site::new("").with_backend("a", origin.port());
    let _rival = site.cluster.backend("b", &[&format!("zoo:{},listen={}", origin.port(), site.listen.port())]);
    site.lb.wait_json("/v1/apps", "one is refused", |view| {
        [0, 1].map(|at| view["apps"][at]["backends"][0]["state"].as_str()) == [Some("ready"), Some("refused")]
    });
}

#[test]
fn slow_health_check_is_named() {
    let is_slow = Arc::new(AtomicBool::new(false));
    let waits = Arc::clone(&is_slow);
    let origin = Origin::http(move |request| {
        if request.line.contains("/up") && waits.load(Ordering::SeqCst) {
            thread::sleep(Duration::from_secs(6));
        }
        Some(ok("page"))
    });
    let site = Site::new("").with_backend("a", format!("{},health=/up", origin.port()));
    is_slow.store(true, Ordering::SeqCst);
    // Wait long: a busy application is not reported during its first 30 s.
    support::until_within("a problem", 5 * support::PATIENCE, || site.lb.problems().contains("the health check of"));
    site.ask(1, "/", 200);
}

#[test]
fn application_that_crashes_at_each_request_is_named() {
    let (site, port) = (Site::new("hold = '0s'"), free_port());
    let _backend = site.backend("a", port);
    for _ in 0..6 {
        let origin = Origin::http_at(&format!("127.0.0.1:{port}"), |request| {
            (!request.line.starts_with("POST")).then(|| ok(""))
        });
        site.lb.wait_ready_backends("web", 1);
        if site.lb.problems().contains("has failed all requests") {
            return;
        }
        site.send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n").response();
        origin.stop_listening();
        site.lb.wait_ready_backends("web", 0);
    }
    let _origin = Origin::http_at(&format!("127.0.0.1:{port}"), |_| Some(ok("")));
    site.lb.wait_problem(&["has failed all requests"]);
}

#[test]
#[ignore = "needs nginx"]
fn old_workers_of_many_reloads_are_named() {
    let (cluster, nginx) = (Cluster::new(), Nginx::start());
    let main = nginx.directory.path().join("nginx.conf");
    fs::write(&main, fs::read_to_string(&main).unwrap().replace("worker_shutdown_timeout 10s;", "")).unwrap();
    let endless = Origin::http(|request| {
        let length = usize::from(request.line.contains("/events"));
        Some(format!("HTTP/1.1 200 OK\r\nx-accel-buffering: no\r\ncontent-length: {length}\r\n\r\n").into_bytes())
    });
    let lb = cluster.start("lb", "lb", &format!("[lb]\nmode = 'generate'\n{}", nginx.section("nginx")), &[]);
    let site = Site::around(lb, cluster.listen(), cluster);
    let app = |round| {
        support::site::app("web", "http", endless.port(), site.listen.port(), &format!("domains = ['r{round}.test']"))
    };
    let backend = site.cluster.start("backend", "a", &app(0), &[]);
    let mut streams = Vec::new();
    for round in (0..20).take_while(|_| !site.lb.problems().contains("old workers")) {
        let host = format!("r{round}.test");
        eventually("nginx has the new file", || {
            http_get(site.listen, &host, "/").is_ok_and(|(status, _)| status == 200)
        });
        streams.extend((0..8).map(|_| site.send(format!("GET /events HTTP/1.1\r\nhost: {host}\r\n\r\n"))));
        fs::write(&backend.config, app(round + 1)).unwrap();
        backend.expect("reload", 0, &[]);
    }
    site.lb.wait_problem(&["old workers", "worker_shutdown_timeout"]);
}

#[test]
#[ignore = "benchmark"]
fn thousands_of_dead_applications_are_listed_soon() {
    let (site, closed) = (Site::new(""), free_port());
    site.lb.wait_ready();
    let began = Instant::now();
    let start = |node| {
        let app = |at| {
            let name = format!("a{node}-{at}");
            support::site::app(&name, "http", closed, site.listen.port(), &format!("domains = ['{name}.test']\n"))
        };
        site.cluster.start("backend", &format!("web-{node}"), &(0..180).map(app).collect::<String>(), &[])
    };
    let backends: Vec<_> = (0..20).map(start).collect();
    let has_all = || site.lb.json("/v1/apps")["apps"].as_array().filter(|apps| apps.len() == 3600).map(drop);
    support::poll_slowly(Duration::from_secs(120), "all are listed", String::new, has_all);
    promise::time("20 backends with 180 dead applications each are listed", began.elapsed(), Duration::from_secs(15));
    let used = || backends.iter().map(support::node::Node::cpu_time).sum::<Duration>();
    let before = used();
    thread::sleep(Duration::from_secs(5));
    promise::at_most("these backends take", (used() - before).as_secs_f64() / 5.0, 1.0, "processors");
}

#[test]
fn largest_offer_has_room_for_its_maintenance() {
    let (site, origin) = (Site::new(""), Origin::named("page"));
    let config = |padding: usize| {
        let domain = |at| format!("{}.{}{at}.test", "a".repeat((padding + at) / 700), "b".repeat(50));
        support::site::app(
            "web",
            "http",
            origin.port(),
            site.listen.port(),
            &format!("domains = {:?}", Vec::from_iter((0..700).map(domain))),
        )
    };
    let file = site.cluster.path("try.toml");
    let is_valid = |padding: &usize| {
        fs::write(&file, config(*padding)).unwrap();
        !support::node::run(&["check", "--config", file.to_str().unwrap()]).1.contains("offer takes at most")
    };
    let paddings = Vec::from_iter(700..42_000);
    let backend = site.cluster.start("backend", "a", &config(paddings[paddings.partition_point(is_valid) - 1]), &[]);
    site.lb.wait_ready_backends("web", 1);
    backend.expect("drain", 0, &[]);
    site.lb.wait_json("/v1/status", "it is a maintenance", |status| status["maintenance"][0] == "web");
}
