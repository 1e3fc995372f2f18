//! Request bodies: what an application receives never depends on load or timing.

mod generated;
mod storage;
mod streams;

use std::net::Ipv4Addr;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use support::django::Django;
use support::frames::END_STREAM;
use support::node::http_get;
use support::recorder::{ReceivedRequest, Recorder, Step};
use support::{Origin, PATIENCE, Site, eventually, ok, require};

const PUT: &str = "PUT / HTTP/1.1\r\nHost: a\r\n";
const CHUNKED: &str = "Transfer-Encoding: chunked\r\n";
const EXPECT: &str = "Expect: 100-continue\r\n";
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: tcp\r\n";
const GRPC: (&str, &str) = ("content-type", "application/grpc");

/// Starts a site with one backend. `app` is as for [`Site::web`].
fn serve(app: impl std::fmt::Display) -> Site {
    Site::new("").with_backend("web", app)
}

/// Starts an application that responds with the declared and the received length of the body, such as `5 5` or `none
/// 5`.
fn measuring_origin() -> Origin {
    Origin::http(|request| {
        Some(ok(&format!("{} {}", request.field("content-length").unwrap_or("none"), request.body.len())))
    })
}

/// Returns the requests that have reached `origin`, without the health checks.
fn uploads(origin: &Recorder) -> Vec<ReceivedRequest> {
    origin.requests().into_iter().filter(|seen| ["PUT", "POST"].contains(&seen.method())).collect()
}

/// Returns a chunked body of `length` bytes, without its last chunk.
fn chunk(length: usize) -> String {
    format!("{length:x}\r\n{}\r\n", "x".repeat(length))
}

#[test]
#[ignore = "interop: needs Django and curl"]
fn django_reads_a_long_chunked_put() {
    let django = Django::start();
    let site = serve(django.port);
    let file = site.cluster.path("upload");
    std::fs::write(&file, vec![0; 9 << 20]).unwrap();
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        let output = require::command("curl")
            .args(["--silent", "--noproxy", "*", "--max-time", "60", version, "--upload-file", "-"])
            .arg(format!("http://{}/file", site.listen))
            .stdin(Stdio::from(std::fs::File::open(&file).unwrap()))
            .output();
        assert_eq!(String::from_utf8(output.unwrap().stdout).unwrap(), "9437184", "{version}");
    }
    assert_eq!(django.requests(), ["PUT /file"; 2]);
}

#[test]
fn paused_body_and_body_with_trailers_arrive_with_their_length() {
    let origin = measuring_origin();
    let site = serve(origin.port());
    let mut paused = site.send(format!("{PUT}{CHUNKED}\r\n{}", chunk(5)));
    // This sleep waits for nothing: the client's pause is what the test is about.
    thread::sleep(Duration::from_millis(5500));
    paused.send("0\r\n\r\n");
    assert_eq!(paused.response().text(), "5 5");
    for length in [1, 65_535, 65_536, 65_537, 200_000] {
        let mut wire = site.send(format!("{PUT}{CHUNKED}\r\n{}0\r\nX-Sum: 7\r\n\r\n", chunk(length)));
        assert_eq!(wire.response().text(), format!("{length} {length}"));
    }
}

#[test]
#[ignore = "interop: needs Django"]
fn no_stalled_upload_blocks_django() {
    let django = Django::start();
    let site = serve(format!("{},connections=2", django.port));
    let mut stalled = [
        format!("{PUT}{EXPECT}Content-Length: 5\r\n\r\n"),
        format!("{PUT}{EXPECT}{CHUNKED}\r\n"),
        format!("{PUT}{UPGRADE}Content-Length: 5\r\n\r\nhel"),
        format!("{PUT}Content-Length: 900000000\r\n\r\nhel"),
        format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Type: application/grpc\r\nTE: trailers\r\n{CHUNKED}\r\n"),
    ]
    .map(|request| site.send(request));
    let mut http2 = site.http2(Ipv4Addr::LOCALHOST);
    http2.post(1, "/", &[GRPC, ("te", "trailers")]);
    http2.post(3, "/", &[("expect", "100-continue"), ("content-length", "5")]);
    assert!(http2.is_alive());
    assert_eq!(stalled[0].response().status(), 100);
    assert_eq!(http_get(site.listen, "a", "/up").unwrap().0, 200);
    stalled[0].send("hello");
    assert_eq!(stalled[0].response().text(), "5");
    assert_eq!(django.requests(), ["PUT /"], "Django sees only the complete request, and sees it once");
}

#[test]
fn balancer_asks_for_the_body() {
    let origin = Recorder::named("done");
    let site = serve(origin.address.port());
    let mut wire = site.send(format!("{PUT}{EXPECT}Content-Length: 1\r\n\r\n"));
    assert_eq!(wire.response().status(), 100);
    let mut http2 = site.http2(Ipv4Addr::LOCALHOST);
    http2.post(1, "/", &[("expect", "100-continue"), ("content-length", "1")]);
    http2.until("100 Continue", |client| client.responses.get(&1).is_some_and(|answer| answer.informational == [100]));
    assert!(uploads(&origin).is_empty(), "a client that is slow now holds no backend");
    wire.send("x");
    http2.data(1, END_STREAM, "x");
    assert_eq!((wire.response().text(), http2.response(1).text()), ("done", "done"));
    assert_eq!(site.send(format!("{PUT}{EXPECT}Content-Length: 1\r\n\r\nx")).response().text(), "done");
    let seen = uploads(&origin);
    assert!(seen.len() == 3 && seen.iter().all(|seen| seen.is_complete && seen.field("expect").is_none()), "{seen:?}");
}

#[test]
fn expect_is_a_list_that_may_be_empty() {
    let origin = measuring_origin();
    let site = serve(origin.port());
    let mut http2 = site.http2(Ipv4Addr::LOCALHOST);
    let cases = [("", 200), (",", 200), ("100-continue, 100-Continue,", 200), ("100-continue, x", 417)];
    for (stream, (value, status)) in (1..).step_by(2).zip(cases) {
        let mut wire = site.send(format!("{PUT}Expect: {value}\r\nContent-Length: 1\r\n\r\nx"));
        assert_eq!(wire.response().status(), status, "{value:?}");
        http2.post(stream, "/", &[("expect", value), ("content-length", "1")]);
        http2.data(stream, END_STREAM, "x");
        assert_eq!(http2.response(stream).status, status, "{value:?} over HTTP/2");
    }
}

#[test]
fn application_gets_the_whole_body_of_a_client_that_has_left() {
    // More than the kernel buffers for a connection that is not read.
    const LENGTH: usize = 20 << 20;
    let (origin, read) = Recorder::gated(|seen, wait| match seen.method() {
        "PUT" => vec![wait, Step::Body],
        _ => Step::respond(ok("up")),
    });
    let site = serve(origin.address.port());
    let mut wire = site.send(format!("{PUT}Content-Length: {LENGTH}\r\n\r\n"));
    wire.stream.set_write_timeout(Some(PATIENCE)).unwrap();
    wire.send(vec![0; LENGTH]);
    eventually("the application has the head", || uploads(&origin).len() == 1);
    let stream = wire.stream.try_clone().unwrap();
    drop(wire);
    support::reset(stream);
    // Give the balancer time to notice the reset: it checks twice per second.
    thread::sleep(Duration::from_secs(1));
    read.open();
    eventually("the application has the body", || uploads(&origin)[0].is_complete);
}
