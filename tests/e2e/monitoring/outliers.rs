//! Outlier detection: backends and applications that pass their health checks, but respond with errors. The module
//! `quiet` has the smoke tests.

use std::io::{Read as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use support::frames::{self, END_HEADERS, END_STREAM, Frame};
use support::node::Node;
use support::{Origin, PATIENCE, Site, Wire, eventually, ok, promise};

const ERROR: &[u8] = b"HTTP/1.1 500 Oops\r\ncontent-length: 0\r\n\r\n";
/// The delay between requests, which bounds the load.
const PAUSE: Duration = Duration::from_millis(5);

/// An application that responds to `/broken` with 500. While `is_broken` is set, it does so for every page but `/up`.
struct Program {
    origin: Origin,
    is_broken: Arc<AtomicBool>,
}

impl Program {
    fn start(name: &'static str) -> Self {
        let is_broken = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_broken);
        let origin = Origin::http(move |request| {
            let fails =
                request.line.contains(" /broken") || flag.load(Ordering::Relaxed) && !request.line.contains(" /up ");
            Some(if fails { ERROR.to_vec() } else { ok(name) })
        });
        Self { origin, is_broken }
    }

    fn set_broken(&self, is_broken: bool) {
        self.is_broken.store(is_broken, Ordering::Relaxed);
    }
}

/// Starts a balancer whose list has a backend at each of `ports`. `settings` are further keys of the application.
fn start(ports: &[u16], settings: &str) -> Site {
    let backends: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let site =
        Site::new(&format!("[[app]]\nname = 'web'\nport = 1\nlisten = {{port}}\nbackends = {backends:?}\n{settings}"));
    site.lb.wait_ready_backends("web", ports.len());
    site
}

fn serve(programs: &[Program], settings: &str) -> Site {
    start(&programs.iter().map(|program| program.origin.port()).collect::<Vec<_>>(), settings)
}

/// Sends a request. Returns the name of the backend that has served it, or `None` for an error.
fn ask(client: &mut Wire, path: &str) -> Option<String> {
    thread::sleep(PAUSE);
    client.send(format!("GET {path} HTTP/1.1\r\nhost: example.com\r\n\r\n"));
    let response = client.response();
    (response.status() == 200).then(|| response.text().to_owned())
}

/// Calls `request` until `condition` holds for the balancer's problems. Returns them.
#[track_caller]
fn load_until(lb: &Node, condition: impl Fn(&str) -> bool, mut request: impl FnMut()) -> String {
    // Use a long deadline, because an ejection lasts for 30 s.
    let deadline = Instant::now() + PATIENCE * 3;
    loop {
        (0..20).for_each(|_| request());
        let problems = lb.problems();
        if condition(&problems) {
            return problems;
        }
        assert!(Instant::now() < deadline, "problems: {problems}\n{}", lb.log());
    }
}

/// Returns the entry of `/v1/apps` for the backend at `port`.
fn backend(lb: &Node, port: u16) -> Value {
    let apps = lb.json("/v1/apps");
    let mut all = apps["apps"][0]["backends"].as_array().unwrap().iter();
    all.find(|backend| backend["address"] == format!("127.0.0.1:{port}")).unwrap().clone()
}

#[test]
fn broken_backend_is_ejected_and_returns_when_mended() {
    let (site, programs) = (Site::new(""), ["a", "b", "c"].map(Program::start));
    let offer = |at: usize| format!("{},health=/up,smoke-test=off", programs[at].origin.port());
    let _nodes = [(0, "a"), (1, "b"), (2, "c")].map(|(at, name)| site.backend(name, offer(at)));
    let lb = &site.lb;
    lb.wait_ready_backends("web", 3);
    let (port, mut client) = (programs[1].origin.port(), site.connect([127, 0, 0, 1]));

    programs[1].set_broken(true);
    let start = Instant::now();
    let problems = load_until(lb, |problems| problems.contains("is ejected"), || drop(ask(&mut client, "/")));
    promise::time("a broken backend is named", start.elapsed(), Duration::from_secs(10));
    assert!(problems.starts_with("web of b at") && problems.contains("fails requests for GET /"), "{problems}");
    assert!(!problems.contains("application web"), "{problems}");
    let failed = (0..200).filter(|_| ask(&mut client, "/").is_none()).count();
    println!("{failed} of 200 requests have failed after the ejection");
    assert!(failed <= 6);

    let view = backend(lb, port);
    assert_eq!(view["state"], "ejected");
    let errors = view["errors"].as_f64().unwrap();
    assert!(errors >= 8.0 && view["recent_errors"].as_u64() >= Some(8), "{view}");
    assert_eq!(backend(lb, programs[0].origin.port())["errors"], 0);
    let labels = format!("{{app=\"web\",node=\"b\",address=\"127.0.0.1:{port}\"}}");
    assert_eq!(lb.metric(&format!("scrimp_backend_errors_total{labels}")), Some(errors));
    assert_eq!(lb.metric(&format!("scrimp_backend_ejected{labels}")), Some(1.0));
    let text = lb.command("apps").1;
    assert!(text.contains("5XX/MIN") && text.contains(" ejected ") && text.contains("- b: it fails"), "{text}");
    let text = lb.command(&format!("explain http://{}/", site.listen)).1;
    assert!(text.contains(" ejected ") && text.contains("goes to one of a, c"), "{text}");

    programs[1].set_broken(false);
    let start = Instant::now();
    load_until(lb, |problems| !problems.contains("web of b"), || assert!(ask(&mut client, "/").is_some()));
    promise::time("a mended backend is back", start.elapsed(), Duration::from_mins(1));
    eventually("requests for the mended backend", || ask(&mut client, "/").as_deref() == Some("b"));
    assert_eq!(backend(lb, port)["state"], "ready");
}

#[test]
fn page_that_fails_everywhere_leaves_all_backends_in_use() {
    let programs = ["a", "b", "c"].map(Program::start);
    let site = serve(&programs, "");
    let mut client = site.connect([127, 0, 0, 1]);
    for number in 0..600 {
        ask(&mut client, if number % 5 == 0 { "/" } else { "/broken" });
    }
    for program in &programs {
        let view = backend(&site.lb, program.origin.port());
        assert!((90..=330).contains(&view["requests"].as_u64().unwrap()) && view["state"] == "ready", "{view}");
        assert!(view["errors"].as_u64() > Some(50), "{view}");
    }
}

#[test]
fn requests_in_step_with_round_robin_eject_nothing() {
    let programs = ["a", "b", "c"].map(Program::start);
    let site = serve(&programs, "");
    let mut client = site.connect([127, 0, 0, 1]);
    for number in 0..900 {
        ask(&mut client, if number % 3 == 0 { "/broken" } else { "/" });
    }
    assert!(!site.lb.log().contains("is ejected") && !site.lb.problems().contains("is ejected"), "{}", site.lb.log());
    let errors = programs.each_ref().map(|program| backend(&site.lb, program.origin.port())["errors"].as_u64());
    assert_eq!(errors.into_iter().sum::<Option<u64>>(), Some(300));
}

#[test]
fn stranger_with_a_sticky_session_changes_nothing() {
    let programs = ["a", "b"].map(Program::start);
    let site = serve(&programs, "policy = \"hash\"");
    let mut visitors = [2, 3, 4, 5].map(|number| site.connect([127, 0, 0, number]));
    let homes = visitors.each_mut().map(|visitor| ask(visitor, "/"));
    let mut stranger = site.connect([127, 0, 0, 9]);
    for _ in 0..20 {
        (0..40).for_each(|_| assert_eq!(ask(&mut stranger, "/broken"), None));
        assert_eq!(visitors.each_mut().map(|visitor| ask(visitor, "/")), homes);
        assert!(!site.lb.problems().contains("fail"), "{}", site.lb.problems());
    }
}

#[test]
fn application_is_named_if_all_backends_fail() {
    let all = ["a", "b", "c"].map(Program::start);
    all.iter().for_each(|program| program.set_broken(true));
    for programs in [&all[..1], &all[..]] {
        let site = serve(programs, "health = \"/up\"");
        let (start, mut clients) = (Instant::now(), [1, 2, 3].map(|number| site.connect([127, 0, 0, number])));
        let visit = || clients.iter_mut().for_each(|client| drop(ask(client, "/")));
        let problems = load_until(&site.lb, |problems| problems.contains("is failing"), visit);
        promise::time("a broken application is named", start.elapsed(), Duration::from_secs(10));
        assert!(problems.contains("is failing: GET / returns 500"), "{problems}");
        assert!(programs.iter().all(|program| backend(&site.lb, program.origin.port())["state"] == "ready"));
    }
}

#[test]
fn backend_that_causes_502_is_ejected() {
    let (good, bad) = (Origin::named("good"), Origin::http(|_| Some(b"nonsense\r\n\r\n".to_vec())));
    let site = start(&[good.port(), bad.port()], "");
    load_until(
        &site.lb,
        |problems| problems.contains("is ejected"),
        || drop(ask(&mut site.connect([127, 0, 0, 1]), "/")),
    );
    assert_eq!(backend(&site.lb, bad.port())["state"], "ejected");
}

/// Starts a gRPC server that ends each call with `status`: in trailers, or else in the head of the response.
fn grpc_server(status: &'static str, has_trailers: bool) -> Origin {
    Origin::start(move |stream| {
        stream.set_nodelay(true).unwrap();
        // Ignore failed writes: health checks reset their connections.
        let send = |bytes: Vec<u8>| drop((&stream).write_all(&bytes));
        let (mut input, mut buffer, mut at) = (Vec::new(), [0; 4096], frames::PREFACE.len());
        send(Frame::new(frames::SETTINGS, 0, 0, []).bytes());
        while let Ok(count @ 1..) = (&stream).read(&mut buffer) {
            input.extend_from_slice(&buffer[..count]);
            while let Some(frame) = input.get(at..).and_then(frames::next) {
                at += 9 + frame.payload.len();
                let headers = |flags, fields: &[(&str, &str)]| {
                    Frame::new(frames::HEADERS, END_HEADERS | flags, frame.stream, frames::block(fields)).bytes()
                };
                let fields = [(":status", "200"), ("content-type", "application/grpc"), ("grpc-status", status)];
                match frame.kind {
                    frames::SETTINGS | frames::PING if frame.flags == 0 => {
                        let payload = if frame.kind == frames::PING { frame.payload.as_slice() } else { &[] };
                        send(Frame::new(frame.kind, frames::ACK, 0, payload).bytes());
                    }
                    frames::HEADERS if has_trailers => {
                        send([headers(0, &fields[..2]), headers(END_STREAM, &fields[2..])].concat());
                    }
                    frames::HEADERS => send(headers(END_STREAM, &fields)),
                    _ => {}
                }
            }
        }
    })
}

#[test]
fn grpc_errors_of_the_server_eject_a_backend() {
    // OK, NOT_FOUND, INTERNAL and UNAVAILABLE.
    let servers = [("0", true), ("5", false), ("13", true), ("14", false)];
    let servers = servers.map(|(status, has_trailers)| grpc_server(status, has_trailers));
    let site = start(&servers.each_ref().map(Origin::port), "protocol = \"h2c\"");
    let mut client = site.http2([127, 0, 0, 1]);
    let mut streams = (1..).step_by(2);
    let call = || {
        thread::sleep(PAUSE);
        let stream = streams.next().unwrap();
        let head = frames::request("POST", "/shop.Cart/Get", &[("content-type", "application/grpc")]);
        client.send(frames::HEADERS, END_HEADERS | END_STREAM, stream, head);
        assert_eq!(client.response(stream).status, 200);
    };
    load_until(&site.lb, |problems| problems.matches("is ejected").count() == 2, call);
    let states = servers.each_ref().map(|server| backend(&site.lb, server.port())["state"].clone());
    assert_eq!(states, ["ready", "ready", "ejected", "ejected"]);
}
