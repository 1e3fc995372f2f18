//! HTTP/2 through the proxy. Clients send raw frames, valid and invalid ones; origins are real servers.

mod backends;
mod clients;
mod floods;
mod links;
mod requests;
mod sections;

use std::net::{SocketAddr, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use scrimp_proxy::Config;
use sections::{CASES, Case, Want};
use support::frames::*;
use support::http_proxy::HttpProxy;
use support::{Message, Origin, SOON, TestProxy, Wire};

/// Counts the requests that have reached an origin.
#[derive(Default)]
struct RequestCounts {
    /// Requests whose head has arrived.
    heads: AtomicUsize,
    /// Requests that have arrived completely.
    whole: Arc<AtomicUsize>,
    /// Complete requests for `/count`. Late requests for other paths do not disturb this number.
    counted: AtomicUsize,
}

/// Sets the client timeouts far above the deadlines of tests, so that a timeout cannot be mistaken for the expected
/// reaction.
fn without_timeouts(config: &mut Config) {
    let (timeouts, hour) = (&mut config.timeouts, Duration::from_secs(3600));
    (timeouts.first_byte, timeouts.header, timeouts.body_progress, timeouts.idle) = (hour, hour, hour, hour);
}

/// The time that the origin takes to respond to `/page`.
const PAGE_TIME: Duration = Duration::from_millis(8);

/// Starts an origin whose response depends on the path. Returns it with its counter of complete requests.
fn origin() -> (Origin, Arc<AtomicUsize>) {
    let (origin, seen) = counting_origin();
    (origin, Arc::clone(&seen.whole))
}

/// Like [`origin`], with all counters.
fn counting_origin() -> (Origin, Arc<RequestCounts>) {
    let seen = Arc::new(RequestCounts::default());
    let count = Arc::clone(&seen);
    let origin = Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        while let Some(request) = wire.head() {
            count.heads.fetch_add(1, Ordering::SeqCst);
            let (head, mut request) = (request.clone(), request);
            if head.line.contains("/stall ") {
                // Reads nothing of the body for the rest of the test.
                std::thread::sleep(SOON);
                return;
            }
            read_body(&mut wire, &mut request);
            if request.is_cut {
                return;
            }
            count.whole.fetch_add(1, Ordering::SeqCst);
            count.counted.fetch_add(usize::from(head.line.contains("/count ")), Ordering::SeqCst);
            match answer(&head, &request) {
                Some(answer) => wire.send(answer),
                None => drop(wire.rest()),
            }
        }
    });
    (origin, seen)
}

/// Reads the body of a request, if its fields announce one.
fn read_body(wire: &mut Wire, request: &mut Message) {
    if request.field("transfer-encoding").is_some() || request.field("content-length").is_some() {
        wire.body(request);
    }
}

/// Returns the response to a request, or `None` if the origin must never respond.
fn answer(head: &Message, request: &Message) -> Option<Vec<u8>> {
    let is = |path: &str| head.line.split(' ').nth(1) == Some(path);
    let body = match () {
        () if is("/wait") => return None,
        () if is("/page") => {
            std::thread::sleep(PAGE_TIME);
            b"ok".to_vec()
        }
        () if is("/big") => vec![b'x'; 100_000],
        () if is("/head") => {
            let fields = head.fields.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
            format!("{}\r\n{}", head.line, fields.collect::<String>()).into_bytes()
        }
        () if head.line.starts_with("POST") => request.body.clone(),
        () => b"ok".to_vec(),
    };
    let mut answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len()).into_bytes();
    if !head.line.starts_with("HEAD") {
        answer.extend(body);
    }
    Some(answer)
}

/// Checks the server's reaction. `check_origin` fails if a request has reached the origin that should not.
fn check(client: &mut Client, want: Want, check_origin: &dyn Fn() -> Result<(), String>) -> Result<(), String> {
    let fail = |client: &Client, what: &str| {
        let answers: Vec<_> =
            client.responses.iter().map(|(id, it)| (id, it.status, it.is_complete, it.reset)).collect();
        Err(format!("{what}; closed: {}, GOAWAY {:?}, responses {answers:?}", client.is_closed, client.goaways))
    };
    let is_goaway =
        |codes: &'static [u32]| move |client: &Client| client.goaways.iter().any(|it| codes.contains(&it.1));
    match want {
        Want::Alive if client.is_alive() => Ok(()),
        Want::Alive => fail(client, "the connection has ended"),
        Want::Served(stream) => {
            client.until_within(SOON, |client| client.responses.get(&stream).is_some_and(Response::is_over));
            match client.responses.get(&stream) {
                Some(answer) if answer.status == 200 && answer.is_complete => {}
                _ => return fail(client, "no complete response with status 200"),
            }
            if client.is_alive() { Ok(()) } else { fail(client, "the connection has ended") }
        }
        Want::Connection(codes) => {
            client.until_within(SOON, |client| client.is_closed);
            if client.is_closed && is_goaway(codes)(client) {
                Ok(())
            } else {
                fail(client, "not the expected connection error")
            }
        }
        Want::Stream(stream, codes) => {
            let is_reset = |client: &Client| {
                client.responses.get(&stream).and_then(|it| it.reset).is_some_and(|code| codes.contains(&code))
            };
            client.until_within(SOON, |client| is_reset(client) || is_goaway(codes)(client));
            if is_reset(client) && !client.goaways.iter().any(|it| it.1 != NO_ERROR) {
                return if client.is_alive() { Ok(()) } else { fail(client, "a stream error ended the connection") };
            }
            if is_goaway(codes)(client) { Ok(()) } else { fail(client, "not the expected error") }
        }
        Want::Malformed(stream) | Want::Broken(stream) => {
            check(client, Want::Stream(stream, &[PROTOCOL_ERROR, COMPRESSION_ERROR]), check_origin)?;
            check_origin().or_else(|what| fail(client, &what))
        }
        Want::Status(stream, status) => {
            client.until_within(SOON, |client| client.responses.get(&stream).is_some_and(|it| it.status != 0));
            if client.responses.get(&stream).is_none_or(|it| it.status != status) {
                return fail(client, "not the expected status");
            }
            check_origin().or_else(|what| fail(client, &what))
        }
        Want::Closed => {
            client.until_within(SOON, |client| client.is_closed);
            if client.is_closed { Ok(()) } else { fail(client, "the connection is still open") }
        }
        Want::Check(holds) if holds(client) => Ok(()),
        Want::Check(_) => fail(client, "not the expected reaction"),
    }
}

/// A proxy and an origin for requests that must not reach the origin. The proxy has one worker and an open connection
/// to the origin, so that a request would be forwarded at once.
struct GuardedOrigin {
    proxy: HttpProxy,
    origin: Origin,
    seen: Arc<RequestCounts>,
}

impl GuardedOrigin {
    fn new() -> Self {
        let (origin, seen) = counting_origin();
        let guarded = Self { proxy: HttpProxy::with(&[origin.address], without_timeouts), origin, seen };
        assert_eq!(guarded.proxy.http2_client().ask(1, "/").status, 200);
        guarded
    }

    /// Counts the connections that the origin has accepted, the request heads, and the complete requests.
    fn counts(&self) -> [usize; 3] {
        [self.origin.accepted(), self.seen.heads.load(Ordering::SeqCst), self.seen.whole.load(Ordering::SeqCst)]
    }

    /// Fails if something has reached the origin since `before`. Sends one request of its own first, so that a late
    /// request is noticed too.
    fn expect_nothing_new(&self, before: [usize; 3]) -> Result<(), String> {
        let status = self.proxy.http2_client().ask(1, "/").status;
        let [accepted, heads, whole] = before;
        let after = self.counts();
        let is_expected = (status, after) == (200, [accepted, heads + 1, whole + 1]);
        if is_expected {
            Ok(())
        } else {
            Err(format!("the request has reached the origin: {before:?} before, {after:?} after, then status {status}"))
        }
    }
}

/// With `SCRIMP_TEST_H2=ADDRESS` in the environment the cases run against another server. That is how the cases
/// themselves were checked.
#[test]
fn proxy_obeys_every_section_of_rfc_9113() {
    let (origin, seen) = counting_origin();
    let other: Option<SocketAddr> = std::env::var("SCRIMP_TEST_H2").ok().map(|at| at.parse().unwrap());
    let ours = other
        .is_none()
        .then(|| (HttpProxy::on(TestProxy::with(without_timeouts), &[origin.address]), GuardedOrigin::new()));
    let mut wrong = Vec::new();
    for Case { section, what, want, has_settings, act } in CASES {
        let result = catch_unwind(AssertUnwindSafe(|| {
            // Requests that must not reach an origin get one of their own, which no other case uses.
            let is_guarded = matches!(want, Want::Malformed(_) | Want::Status(..));
            let connection = match &ours {
                Some((_, guarded)) if is_guarded => guarded.proxy.connect(guarded.proxy.port),
                Some((proxy, _)) => proxy.connect(proxy.port),
                None => TcpStream::connect(other.unwrap()).unwrap(),
            };
            let before = (seen.counted.load(Ordering::SeqCst), ours.as_ref().map(|(_, guarded)| guarded.counts()));
            let mut client = if *has_settings { Client::new(connection) } else { Client::without_preface(connection) };
            act(&mut client);
            check(&mut client, *want, &|| match (&ours, before.1) {
                (Some((_, guarded)), Some(before)) if is_guarded => guarded.expect_nothing_new(before),
                _ if seen.counted.load(Ordering::SeqCst) != before.0 => {
                    Err("the whole request has reached the origin".to_owned())
                }
                _ => Ok(()),
            })
        }));
        match result {
            Ok(Ok(())) => {}
            Ok(Err(why)) => wrong.push(format!("{section}, {what}: {why}")),
            Err(_) => wrong.push(format!("{section}, {what}: panic")),
        }
    }
    assert!(CASES.len() >= 150, "{} cases", CASES.len());
    assert!(wrong.is_empty(), "{} of {} cases failed:\n{}", wrong.len(), CASES.len(), wrong.join("\n"));
}
