//! Timeouts for slow clients and backends, limits on connections, and draining.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use scrimp_model::name::Port;
use support::http_proxy::{HttpProxy, NEVER, without_timeouts};
use support::{
    Node, Origin, SAFE_TIMEOUT, SOON, TestProxy, Wire, http_app, is_ended, is_reset, ok, promise, reset, until,
};

use super::GET;

#[test]
fn silent_and_slow_clients_are_closed() {
    const FIRST_BYTE: Duration = SAFE_TIMEOUT;
    const HEADER: Duration = FIRST_BYTE.saturating_add(Duration::from_millis(750));
    const IDLE: Duration = HEADER.saturating_add(Duration::from_millis(1500));
    let origin = Origin::named("a");
    let check = |what: &str, begin: &str, drip: bool, timeout: Duration, late_ms: u64| {
        // Keep the timeouts up to `timeout`, which must not close the connection early. Disable the longer ones, so
        // that only the timeout under test can close it.
        let proxy = TestProxy::with(|config| {
            let times = [FIRST_BYTE, HEADER, IDLE].map(|time| if time <= timeout { time } else { NEVER });
            [config.timeouts.first_byte, config.timeouts.header, config.timeouts.idle] = times;
        });
        let proxy = HttpProxy::on(proxy, &[origin.address]);
        let start = Instant::now();
        let mut wire = proxy.wire();
        wire.send(begin);
        if begin == GET {
            wire.response();
        }
        until(&format!("{what} is closed"), || {
            if drip {
                let _ = wire.stream.write_all(b"x");
                thread::sleep(Duration::from_millis(50));
            }
            is_ended(&wire.stream)
        });
        let took = start.elapsed();
        assert!(took >= timeout, "{what} is closed after only {took:?}");
        promise::time(&format!("delay after the timeout of {what}"), took - timeout, Duration::from_millis(late_ms));
    };
    thread::scope(|scope| {
        scope.spawn(|| check("a silent client", "", false, FIRST_BYTE, 740));
        scope.spawn(|| check("a stalled client", "GET / HTTP/1.1\r\nHost: a", false, HEADER, 1400));
        // The timeout is for the whole header.
        scope.spawn(|| check("a slow client", "GET / HTTP/1.1\r\nX: ", true, HEADER, 1400));
        scope.spawn(|| check("an idle client", GET, false, IDLE, 2500));
    });
}

#[test]
fn stalled_bodies_are_aborted() {
    let origin = Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        wire.request();
        wire.send("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf");
        let _ = wire.stream.read(&mut [0]);
    });
    let proxy = HttpProxy::on(
        TestProxy::with(|config| {
            config.timeouts.body_progress = Duration::from_millis(300);
            config.timeouts.response_pause = Duration::from_millis(300);
        }),
        &[origin.address],
    );
    let slow_client = proxy.ask("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\nhalf");
    assert_eq!(slow_client.status(), 408);
    assert_eq!(origin.accepted(), 0, "the backend got no request");
    let slow_backend = proxy.get("/");
    assert!(slow_backend.is_cut);
    until("the aborted response is counted", || proxy.counters.broken.get() == 1);
}

#[test]
fn client_that_reads_nothing_is_reset() {
    let (sender, receiver) = mpsc::channel();
    let origin = Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        wire.request();
        wire.send("HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n");
        while wire.stream.write_all(&[0; 65536]).is_ok() {}
        let _ = sender.send(());
    });
    let proxy = HttpProxy::on(
        TestProxy::with(|config| config.timeouts.body_progress = Duration::from_millis(300)),
        &[origin.address],
    );
    let mut wire = proxy.wire();
    wire.send(GET);
    receiver.recv_timeout(SOON).expect("the connection to the backend is closed");
    until("the aborted response is counted", || proxy.counters.broken.get() == 1);
    let mut buffer = vec![0; 1 << 20];
    let end = std::iter::repeat_with(|| wire.stream.read(&mut buffer)).find(|read| !matches!(read, Ok(1..)));
    assert!(end.unwrap().is_err(), "the response does not look complete");
}

#[test]
fn closed_client_ends_its_request_at_the_backend() {
    let (sender, receiver) = mpsc::channel();
    let origin = Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        wire.request();
        let _ = sender.send(());
        let _ = wire.rest();
        let _ = sender.send(());
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let mut wire = proxy.wire();
    wire.send(GET);
    receiver.recv_timeout(SOON).unwrap();
    let start = Instant::now();
    drop(wire);
    receiver.recv_timeout(SOON).expect("the backend's connection ends");
    promise::time("closing the backend's connection", start.elapsed(), Duration::from_secs(1));
}

#[test]
fn closed_client_ends_its_response_at_the_backend() {
    let (sender, receiver) = mpsc::channel();
    let origin = Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        wire.request();
        wire.send("HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n");
        let _ = wire.rest();
        let _ = sender.send(());
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    for leave in [drop, |wire: Wire| reset(wire.stream)] {
        let mut wire = proxy.wire();
        wire.send(GET);
        assert_eq!(wire.head().unwrap().status(), 200);
        let start = Instant::now();
        leave(wire);
        receiver.recv_timeout(SOON).expect("the backend's connection ends");
        promise::time("closing the backend's connection", start.elapsed(), Duration::from_secs(1));
    }
}

#[test]
fn draining_finishes_requests_and_closes_idle_connections() {
    let (release, released) = mpsc::channel::<()>();
    let released = std::sync::Mutex::new(released);
    let (begun, has_begun) = mpsc::channel();
    let origin = Origin::http(move |request| {
        if request.line.contains("wait") {
            begun.send(()).unwrap();
            released.lock().unwrap().recv().unwrap();
        }
        Some(ok("done"))
    });
    let mut proxy = HttpProxy::on(TestProxy::with(without_timeouts), &[origin.address]);
    let (mut idle, mut busy, fresh) = (proxy.wire(), proxy.wire(), proxy.wire());
    idle.send(GET);
    assert_eq!(idle.response().text(), "done");
    busy.send("GET /wait HTTP/1.1\r\nHost: a\r\n\r\n");
    has_begun.recv_timeout(SOON).unwrap();
    until("all connections are accepted", || proxy.counters.connections.get() == 3);
    let drained = proxy.drain(NEVER);
    until("idle connections are closed", || is_ended(&idle.stream) && is_ended(&fresh.stream));
    release.send(()).unwrap();
    let response = busy.response();
    assert_eq!((response.text(), response.field("connection")), ("done", Some("close")));
    assert_eq!(busy.rest().unwrap(), b"");
    let start = Instant::now();
    assert_eq!(drained.recv_timeout(SOON).unwrap(), 0);
    promise::time("ending the drain after the last response", start.elapsed(), Duration::from_secs(2));
}

#[test]
fn fabio_908_draining_proxy_answers_idle_and_new_connections() {
    let origin = endless_origin();
    let mut proxy = HttpProxy::new(&[origin.address]);
    // The port stays open while this client is busy.
    let busy = busy_client(&proxy, "1.1");
    let mut idle = proxy.wire();
    idle.send(GET);
    assert_eq!(idle.response().field("connection"), None);
    let start = Instant::now();
    let drained = proxy.drain(NEVER);
    until("a new connection is closed after its response", || {
        let response = proxy.get("/");
        assert_eq!(response.text(), "a");
        response.field("connection") == Some("close")
    });
    thread::sleep(Duration::from_millis(500).saturating_sub(start.elapsed()));
    idle.send(GET);
    if let Some(mut response) = idle.head() {
        idle.body(&mut response);
        assert_eq!((response.text(), response.field("connection")), ("a", Some("close")));
    } else {
        assert!(start.elapsed() >= Duration::from_secs(1), "the idle client had only {:?}", start.elapsed());
    }
    let mut http2 = proxy.http2_client();
    assert_eq!(http2.ask(1, "/").text(), "a");
    http2.until("GOAWAY", |client| !client.goaways.is_empty());
    drop((busy, idle));
    assert_eq!(drained.recv_timeout(SOON).unwrap(), 0);
}

#[test]
fn draining_proxy_without_clients_accepts_for_1_s() {
    let origin = Origin::named("a");
    let mut proxy = HttpProxy::new(&[origin.address]);
    let start = Instant::now();
    let drained = proxy.drain(NEVER);
    until("the port closes", || {
        thread::sleep(Duration::from_millis(20));
        TcpStream::connect_timeout(&proxy.address(proxy.port), Duration::from_millis(100)).is_err()
    });
    assert!(start.elapsed() >= Duration::from_secs(1), "the port closed after only {:?}", start.elapsed());
    assert_eq!(drained.recv_timeout(SOON).unwrap(), 0);
}

#[test]
fn full_application_gives_503() {
    let (release, released) = mpsc::channel::<()>();
    let released = std::sync::Mutex::new(released);
    let origin = Origin::http(move |_| {
        released.lock().unwrap().recv().unwrap();
        Some(ok("done"))
    });
    let proxy = HttpProxy::on(TestProxy::with(|config| config.limits.app_connections = Some(2)), &[origin.address]);
    let mut held = [proxy.wire(), proxy.wire()];
    held.iter_mut().for_each(|wire| wire.send(GET));
    until("both requests are at the origin", || origin.accepted() == 2);
    let response = proxy.get("/");
    assert_eq!((response.status(), response.field("retry-after")), (503, Some("1")));
    (0..3).for_each(|_| release.send(()).unwrap());
    assert!(held.iter_mut().all(|wire| wire.response().text() == "done"));
    assert_eq!(proxy.get("/").text(), "done");
}

#[test]
fn free_place_goes_to_a_waiting_client_of_any_port() {
    let origin = Origin::named("a");
    let proxy = TestProxy::with(|config| {
        config.workers = 1;
        config.limits.connections = Some(1);
    });
    let ports = [proxy.free_port(), proxy.free_port()];
    let apps = ports.map(|port| http_app(&format!("web-{port}"), port, origin.address, &[], "/"));
    proxy.publish(&[Node::new(1, apps.to_vec())]);
    let is_open = |port: &Port| proxy.report(*port).is_some_and(|report| !report.addresses.is_empty());
    until("the listen ports open", || ports.iter().all(is_open));
    for port in [ports[0], ports[0], ports[1], ports[1], ports[0], ports[1]] {
        let (mut first, mut second) = (Wire::new(proxy.connect(port)), Wire::new(proxy.connect(port)));
        first.send(GET);
        assert_eq!(first.response().text(), "a");
        second.send(GET);
        drop(first);
        assert_eq!(second.response().text(), "a");
    }
}

/// Starts an origin that sends an endless response for `/begun`, and `a` for other paths.
fn endless_origin() -> Origin {
    let begun = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n";
    Origin::http(|request| Some(if request.line.contains("begun") { begun.to_vec() } else { ok("a") }))
}

/// Connects a client and waits for the head of a response that never ends.
fn busy_client(proxy: &HttpProxy, version: &str) -> Wire {
    let mut wire = proxy.wire();
    wire.send(format!("GET /begun HTTP/{version}\r\nHost: a\r\n\r\n"));
    assert_eq!(wire.head().unwrap().status(), 200);
    wire
}

#[test]
fn closed_busy_client_of_http_1_0_sees_a_reset() {
    let origin = endless_origin();
    let proxy = HttpProxy::on(TestProxy::with(|config| config.limits.connections = Some(3)), &[origin.address]);
    let crowd = [(); 3].map(|()| {
        let mut wire = busy_client(&proxy, "1.0");
        assert_eq!(wire.read_exactly(5), b"hello");
        wire
    });
    let mut other = Wire::new(proxy.connect_from(9, proxy.port));
    other.send(GET);
    assert_eq!(other.response().text(), "a");
    until("one connection is reset", || crowd.iter().any(|wire| is_reset(&wire.stream)));
}

#[test]
fn busy_clients_of_one_address_stay_while_idle_ones_can_go() {
    let origin = endless_origin();
    let proxy = TestProxy::with(|config| {
        config.workers = 1;
        config.limits.connections = Some(6);
    });
    let proxy = HttpProxy::on(proxy, &[origin.address]);
    let crowd = [(); 4].map(|()| busy_client(&proxy, "1.1"));
    let ask_from = |client| {
        let mut wire = Wire::new(proxy.connect_from(client, proxy.port));
        wire.send(GET);
        assert_eq!(wire.response().text(), "a");
        wire
    };
    // A client is not evicted in its first idle second, so the new clients wait for up to 1 s.
    let idle = [2, 3].map(ask_from);
    let _new = [4, 5].map(ask_from);
    assert!(idle.iter().all(|wire| is_ended(&wire.stream)));
    assert!(!crowd.iter().any(|wire| is_ended(&wire.stream)));
}

#[test]
fn new_client_does_not_wait_behind_a_flood_of_one_address() {
    const FLOOD: u32 = 130;
    let origin = endless_origin();
    let proxy = TestProxy::with(|config| {
        config.workers = 1;
        config.limits.connections = Some(FLOOD + 1);
    });
    let proxy = HttpProxy::on(proxy, &[origin.address]);
    let flood: Vec<Wire> = (0..FLOOD).map(|_| busy_client(&proxy, "1.0")).collect();

    // The clients stay idle. If each waited until the one before it can be evicted, the flood would lose nothing.
    let mut idle = Vec::new();
    until("the flood loses a connection", || {
        let mut wire = Wire::new(proxy.connect_from(2, proxy.port));
        wire.send(GET);
        assert_eq!(wire.response().text(), "a");
        idle.push(wire);
        flood.iter().any(|wire| is_reset(&wire.stream))
    });
}

#[test]
fn longest_idle_client_is_closed_at_the_limit() {
    for workers in [1, 2] {
        check_idle_clients_are_replaced(workers);
    }
}

fn check_idle_clients_are_replaced(workers: usize) {
    const LIMIT: usize = 20;
    let (release, released) = mpsc::channel::<()>();
    let released = std::sync::Mutex::new(released);
    let origin = Origin::http(move |request| {
        if request.line.contains("wait") {
            released.lock().unwrap().recv().unwrap();
        }
        Some(ok("a"))
    });
    let proxy = TestProxy::with(|config| {
        without_timeouts(config);
        config.workers = workers;
        config.limits.connections = Some(u32::try_from(LIMIT).unwrap());
    });
    let proxy = HttpProxy::on(proxy, &[origin.address]);
    let mut busy = proxy.wire();
    busy.send("GET /wait HTTP/1.1\r\nHost: a\r\n\r\n");
    let mut half = proxy.wire();
    half.send("GET / HTTP/1.1\r\n");
    let ask = || {
        let mut wire = proxy.wire();
        wire.send(GET);
        assert_eq!(wire.response().text(), "a");
        wire
    };
    let first: Vec<Wire> = (2..LIMIT).map(|_| ask()).collect();
    assert!(!first.iter().any(|wire| is_ended(&wire.stream)), "no client is closed below the limit");
    // Connect one new client for each idle one. They must evict the idle clients, and no others.
    let start = Instant::now();
    let second: Vec<(Instant, Wire)> = (2..LIMIT).map(|_| (Instant::now(), ask())).collect();
    promise::time("letting in 18 new clients", start.elapsed(), Duration::from_secs(4));
    let ended_first = || first.iter().filter(|wire| is_ended(&wire.stream)).count();
    let ended_second = || second.iter().filter(|(_, wire)| is_ended(&wire.stream));
    until("18 idle clients are closed", || ended_first() + ended_second().count() >= LIMIT - 2);
    // Each worker evicts only its own clients. So with two workers, a new client may be evicted too once it has been
    // idle for 1 s.
    let may_go = |connected: &Instant| workers > 1 && connected.elapsed() >= Duration::from_secs(1);
    assert!(ended_second().all(|(connected, _)| may_go(connected)), "the newest clients stay");
    half.send("Host: a\r\n\r\n");
    assert_eq!(half.response().text(), "a");
    release.send(()).unwrap();
    assert_eq!(busy.response().text(), "a");
}
