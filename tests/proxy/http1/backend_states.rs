//! Requests in progress and new ones when a backend is removed, suspected or down.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::app::AppState;
use scrimp_model::member::{MemberState, Reach};
use scrimp_pools::backend::Load;
use scrimp_proxy::OnRemoval;
use support::http_proxy::{GET, HttpProxy, NEVER, POST, without_timeouts};
use support::recorder::{Gate, Recorder, Step};
use support::{
    BlackHole, Node, Origin, SOON, TestProxy, Wire, closed_address, frames, is_ended, ok, promise, reset, until,
};

use super::upgrades::{UPGRADE, upgrading_origin};

/// An HTTP server that holds back its responses until [`PausedOrigin::answer_all`].
struct PausedOrigin {
    origin: Recorder,
    gate: Gate,
}

impl PausedOrigin {
    fn new(name: &'static str) -> Self {
        let (origin, gate) = Recorder::gated(move |_, wait| vec![Step::Body, wait, Step::send(ok(name))]);
        Self { origin, gate }
    }

    fn requests(&self) -> usize {
        self.origin.log().requests.len()
    }

    fn answer_all(&self) {
        self.gate.open();
    }
}

/// Starts an origin that sends `half`, and `rest` when the gate is open.
fn halting_origin() -> (Recorder, Gate) {
    const HALF: &str = "HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\nhalf";
    Recorder::gated(|_, wait| vec![Step::Body, Step::send(HALF), wait, Step::send("rest")])
}

/// Requests a response of [`halting_origin`] and reads its first half.
fn read_half(proxy: &HttpProxy) -> Wire {
    let mut wire = proxy.wire();
    wire.send(GET);
    assert_eq!(wire.head().unwrap().status(), 200);
    assert_eq!(wire.read_exactly(4), b"half");
    wire
}

/// Sends `request` on new connections until one of them reaches `paused`, and returns that connection.
fn send_to(proxy: &HttpProxy, paused: &PausedOrigin, request: &str) -> Wire {
    let before = paused.requests();
    loop {
        let mut wire = proxy.wire();
        wire.send(request);
        let mut answered = false;
        until("a backend has the request", || {
            answered = wire.is_readable();
            answered || paused.requests() > before
        });
        if !answered {
            return wire;
        }
    }
}

/// Publishes these backends. The first `count` of them have this state.
fn publish_as(proxy: &HttpProxy, backends: &[SocketAddr], count: usize, state: MemberState, reach: Reach) {
    let mut nodes = proxy.nodes(backends);
    for node in &mut nodes[..count] {
        *node = node.clone().seen(state, reach);
    }
    proxy.publish(&nodes);
}

/// Removes all backends and waits until the open connections have been notified.
fn remove_all(proxy: &HttpProxy) {
    let before = proxy.pools();
    proxy.publish(&[]);
    until("the removal has taken effect", || before.loads().all(|load| load.is_removed()));
}

#[test]
fn on_removal_applies_to_tunnels() {
    for on_removal in [OnRemoval::Kill, OnRemoval::Drain] {
        let origin = upgrading_origin();
        let proxy = HttpProxy::on(TestProxy::with(|config| config.on_removal = on_removal), &[origin.address]);
        let mut wire = proxy.wire();
        wire.send(UPGRADE);
        assert_eq!(wire.head().unwrap().status(), 101);
        remove_all(&proxy);
        match on_removal {
            OnRemoval::Kill => {
                until("the tunnel ends", || is_ended(&wire.stream));
                until("the abort is counted", || proxy.counters.killed.get() == 1);
            }
            OnRemoval::Drain => {
                wire.send("hello");
                assert_eq!(wire.read_exactly(5), b"hello");
            }
        }
    }
}

#[test]
fn on_removal_applies_to_responses() {
    for on_removal in [OnRemoval::Kill, OnRemoval::Drain] {
        let (origin, gate) = halting_origin();
        let proxy = HttpProxy::on(TestProxy::with(|config| config.on_removal = on_removal), &[origin.address]);
        let mut wire = read_half(&proxy);
        remove_all(&proxy);
        if on_removal == OnRemoval::Kill {
            until("the connection ends", || is_ended(&wire.stream));
            until("the abort is counted", || proxy.counters.killed.get() == 1);
        } else {
            gate.open();
            assert_eq!(wire.read_exactly(4), b"rest");
        }
    }
}

#[test]
fn get_leaves_a_suspected_backend_and_post_waits() {
    let (paused, good) = (PausedOrigin::new("paused"), Origin::named("good"));
    let both = [paused.origin.address, good.address];
    let proxy = HttpProxy::on(TestProxy::with(|config| config.on_removal = OnRemoval::Kill), &both);
    let (mut get, mut post) = (send_to(&proxy, &paused, GET), send_to(&proxy, &paused, POST));
    publish_as(&proxy, &both, 1, MemberState::Alive, Reach::Silent);
    assert_eq!(get.response().text(), "good");
    for _ in 0..5 {
        assert_eq!(proxy.get("/").text(), "good");
    }
    assert!(!post.is_readable(), "a POST request is neither retried nor aborted");
    paused.answer_all();
    assert_eq!(post.response().text(), "paused");
    assert_eq!((paused.requests(), proxy.counters.killed.get()), (2, 0));
    // A waiting GET moves to the good backend again each time that its backend recovers and is suspected anew.
    let paused = PausedOrigin::new("paused");
    let both = [paused.origin.address, good.address];
    for _ in 0..3 {
        publish_as(&proxy, &both, 0, MemberState::Alive, Reach::Responds);
        let mut get = send_to(&proxy, &paused, GET);
        publish_as(&proxy, &both, 1, MemberState::Suspect, Reach::Silent);
        assert_eq!(get.response().text(), "good");
    }
}

#[test]
fn requests_of_6_suspected_backends_move_to_the_last_one() {
    let (all_paused, good): (Vec<PausedOrigin>, _) =
        ((0..6).map(|_| PausedOrigin::new("paused")).collect(), Origin::named("good"));
    let mut all: Vec<SocketAddr> = all_paused.iter().map(|paused| paused.origin.address).collect();
    all.push(good.address);
    let proxy = HttpProxy::on(TestProxy::new(), &all);
    let asked = || all_paused.iter().map(PausedOrigin::requests).sum::<usize>();
    let answered = |wires: &[Wire]| wires.iter().filter(|wire| wire.is_readable()).count();
    let mut wires = Vec::new();
    until("each paused backend has a request", || {
        let mut wire = proxy.wire();
        wire.send(GET);
        wires.push(wire);
        until("each request has reached a backend", || asked() + answered(&wires) == wires.len());
        all_paused.iter().all(|paused| paused.requests() > 0)
    });
    let before = asked();
    publish_as(&proxy, &all, 6, MemberState::Alive, Reach::Silent);
    for wire in &mut wires {
        assert_eq!(wire.response().text(), "good");
    }
    assert_eq!((asked(), proxy.counters.retries.get()), (before, before as u64));
}

#[test]
fn suspicion_ends_a_hanging_connect() {
    let (hole, good) = (BlackHole::new(), Origin::named("good"));
    let both = [hole.address, good.address];
    let proxy = HttpProxy::on(TestProxy::with(|config| config.timeouts.connect = NEVER), &both);
    let mut wires: Vec<Wire> = (0..2)
        .map(|_| {
            let mut wire = proxy.wire();
            wire.send(GET);
            wire
        })
        .collect();
    until("one request is answered", || wires.iter().any(Wire::is_readable));
    publish_as(&proxy, &both, 1, MemberState::Alive, Reach::Silent);
    for wire in &mut wires {
        assert_eq!(wire.response().text(), "good");
    }
}

#[test]
fn requests_wait_while_all_backends_are_suspected() {
    let (one, two) = (PausedOrigin::new("one"), PausedOrigin::new("two"));
    let both = [one.origin.address, two.origin.address];
    let proxy = HttpProxy::on(TestProxy::new(), &both);
    let ask = || {
        let mut wire = proxy.wire();
        wire.send(GET);
        wire
    };
    let mut wires = vec![ask(), ask()];
    until("each backend has a request", || (one.requests(), two.requests()) == (1, 1));
    publish_as(&proxy, &both, 2, MemberState::Alive, Reach::Silent);
    // Suspected backends still get new requests if there are no others.
    until("each backend has one more request", || {
        wires.push(ask());
        until("each request has reached a backend", || one.requests() + two.requests() == wires.len());
        one.requests() > 1 && two.requests() > 1
    });
    assert!(!wires.iter().any(Wire::is_readable), "no backend has answered");
    // One of the two suspected backends responds.
    let at_two = two.requests();
    two.answer_all();
    until("its requests are answered", || wires.iter().filter(|wire| wire.is_readable()).count() == at_two);
    wires.retain_mut(|wire| !wire.is_readable() || wire.response().text() != "two");
    assert_eq!(wires.len(), one.requests(), "no request moves to another suspected backend");
    assert_eq!(two.requests(), at_two);
    // Once backend two is no longer suspected, the requests that wait at backend one move to it.
    let mut nodes = proxy.nodes(&both);
    nodes[0] = nodes[0].clone().seen(MemberState::Alive, Reach::Silent);
    proxy.publish(&nodes);
    for wire in &mut wires {
        assert_eq!(wire.response().text(), "two");
    }
}

#[test]
fn envoy_3263_only_backend_still_gets_requests_until_it_is_down() {
    for on_removal in [OnRemoval::Kill, OnRemoval::Drain] {
        let paused = PausedOrigin::new("paused");
        let at = [paused.origin.address];
        let proxy = HttpProxy::on(TestProxy::with(|config| config.on_removal = on_removal), &at);
        publish_as(&proxy, &at, 1, MemberState::Suspect, Reach::Silent);
        // The suspected backend still gets requests, and later changes of its state do not abort them.
        let mut late = send_to(&proxy, &paused, POST);
        publish_as(&proxy, &at, 1, MemberState::Alive, Reach::Silent);
        publish_as(&proxy, &at, 1, MemberState::Alive, Reach::Responds);
        paused.answer_all();
        assert_eq!(late.response().text(), "paused", "{on_removal:?}");
        assert_eq!(proxy.counters.no_backend.get(), 0);
        // A backend that is down gets no requests, because its address may belong to another machine by now.
        publish_as(&proxy, &at, 1, MemberState::Down, Reach::Silent);
        until("the workers have the new state", || {
            proxy.pools().loads().all(|load| load.health() == scrimp_pools::backend::BackendHealth::Down)
        });
        assert_eq!(proxy.get("/").status(), 503, "{on_removal:?}");
    }
    // If nothing listens at the backend's port, the client gets status 502.
    let gone = [closed_address()];
    let proxy = HttpProxy::on(TestProxy::new(), &gone);
    publish_as(&proxy, &gone, 1, MemberState::Suspect, Reach::Silent);
    assert_eq!(proxy.get("/").status(), 502);
}

#[test]
fn get_leaves_a_backend_that_goes_down() {
    for on_removal in [OnRemoval::Kill, OnRemoval::Drain] {
        let (paused, good) = (PausedOrigin::new("paused"), Origin::named("good"));
        let both = [paused.origin.address, good.address];
        let proxy = HttpProxy::on(TestProxy::with(|config| config.on_removal = on_removal), &both);
        let (mut get, mut post) = (send_to(&proxy, &paused, GET), send_to(&proxy, &paused, POST));
        publish_as(&proxy, &both, 1, MemberState::Down, Reach::Silent);
        assert_eq!(get.response().text(), "good", "{on_removal:?}");
        match on_removal {
            OnRemoval::Kill => assert_eq!(post.response().status(), 502),
            OnRemoval::Drain => {
                assert!(!post.is_readable());
                paused.answer_all();
                assert_eq!(post.response().text(), "paused");
            }
        }
    }
}

#[test]
fn suspicion_does_not_abort_a_response() {
    let (origin, gate) = halting_origin();
    let good = Origin::named("good");
    let both = [origin.address, good.address];
    let proxy = HttpProxy::on(TestProxy::with(|config| config.on_removal = OnRemoval::Kill), &both[..1]);
    let mut wire = read_half(&proxy);
    // Publish repeatedly, because a backend is not suspected within 1 s after it has sent the head of a response.
    until("the backend is suspected", || {
        publish_as(&proxy, &both, 1, MemberState::Alive, Reach::Silent);
        proxy.pools().unhealthy() > 0
    });
    assert!(!is_ended(&wire.stream));
    gate.open();
    assert_eq!(wire.read_exactly(4), b"rest");
}

#[test]
fn backend_is_not_suspected_within_1_s_after_a_response() {
    let (a, b) = (Origin::named("a"), Origin::named("b"));
    let both = [a.address, b.address];
    let proxy = HttpProxy::on(TestProxy::new(), &both);
    let load = |at: SocketAddr| -> Arc<Load> {
        let pools = proxy.pools();
        Arc::clone(&pools.endpoints.iter().find(|((_, address), _)| *address == at).unwrap().1.load)
    };
    assert_eq!(load(a.address).since_success(Instant::now()), None);
    until("a has answered", || proxy.get("/").text() == "a");
    assert!(load(a.address).since_success(Instant::now()).unwrap() < SOON);
    for (state, reach) in [(MemberState::Alive, Reach::Silent), (MemberState::Suspect, Reach::Silent)] {
        publish_as(&proxy, &both, 0, MemberState::Alive, Reach::Responds);
        let asked = || {
            until("a has answered", || proxy.get("/").text() == "a");
            publish_as(&proxy, &both, 1, state, reach);
            load(a.address).since_success(Instant::now())
        };
        // Repeat this if the machine was too slow for the limit of 900 ms.
        until("the backend is not suspected", || {
            asked().is_some_and(|since| since < Duration::from_millis(900)) && proxy.pools().unhealthy() == 0
        });
        until("the backend is suspected after 1 s", || {
            publish_as(&proxy, &both, 1, state, reach);
            let pools = proxy.pools();
            let is_old =
                load(a.address).since_success(Instant::now()).is_none_or(|since| since >= Duration::from_secs(1));
            assert!(pools.unhealthy() == 0 || is_old);
            pools.unhealthy() > 0
        });
        assert_eq!(proxy.get("/").text(), "b");
    }
}

/// Starts a proxy that holds requests while no backend is ready. Its only application is in the state `Starting`.
fn holding_proxy(backend: SocketAddr) -> HttpProxy {
    let proxy = TestProxy::with(|config| {
        without_timeouts(config);
        config.hold = NEVER;
    });
    let proxy = HttpProxy { port: proxy.free_port(), proxy };
    let starting: Vec<Node> =
        proxy.nodes(&[backend]).into_iter().map(|node| node.with_state(AppState::Starting)).collect();
    proxy.publish(&starting);
    proxy.until_bound(proxy.port);
    proxy
}

#[test]
fn held_requests_are_answered_when_the_backend_is_ready() {
    let origin = Origin::named("a");
    let proxy = holding_proxy(origin.address);
    let (mut get, mut post, mut http2) = (proxy.wire(), proxy.wire(), proxy.http2_client());
    get.send(GET);
    post.send(POST);
    http2.get(1, "/");
    http2.post(3, "/", &[("content-length", "5")]);
    until("the requests are held", || proxy.counters.requests.get() == 4);
    std::thread::sleep(Duration::from_millis(150));
    assert!(!get.is_readable() && !post.is_readable(), "no answer yet");
    http2.data(3, frames::END_STREAM, "hello");
    proxy.publish(&proxy.nodes(&[origin.address]));
    assert_eq!((get.response().text(), post.response().text()), ("a", "a"));
    assert_eq!([http2.response(1).text(), http2.response(3).text()], ["a", "a"]);
}

#[test]
fn held_requests_end_with_their_clients() {
    let proxy = holding_proxy(closed_address());
    let (mut get, mut upload, mut http2) = (proxy.wire(), proxy.wire(), proxy.http2_client());
    get.send(GET);
    upload.send("POST / HTTP/1.1\r\nHost: a.example\r\nContent-Length: 5\r\n\r\nhel");
    http2.get(1, "/");
    until("the requests are held", || proxy.counters.requests.get() == 3);
    drop((get, http2));
    let abort = |wire: Wire| reset(wire.stream);
    abort(upload);
    let since = Instant::now();
    proxy.until_all_closed();
    promise::time("the end of held requests", since.elapsed(), Duration::from_secs(2));
}
