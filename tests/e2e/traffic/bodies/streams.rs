//! Streamed request bodies, and protocol upgrades.

use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::{io, thread};

use support::frames::{self, END_STREAM};
use support::recorder::{Recorder, Step};
use support::{Origin, Wire, eventually, ok};

use super::{CHUNKED, EXPECT, GRPC, PUT, Site, UPGRADE, chunk, measuring_origin, serve, uploads};

/// Returns the response that switches to `protocol`. Its key is that of the example in RFC 6455, 1.3.
fn switch(protocol: &str) -> String {
    let key = "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";
    format!("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n{key}\r\n\r\n")
}

/// Starts an application that switches protocols for each request, before or after it reads the body. It then sends the
/// length of the body and a line feed, and echoes 4 bytes. It closes connections that begin with HTTP/2.
pub(super) fn switching_origin(switches_early: bool) -> Origin {
    Origin::start(move |stream| {
        let mut start = [0; 3];
        if stream.peek(&mut start).is_ok() && start == *b"PRI" {
            return;
        }
        let mut wire = Wire::new(stream);
        let Some(mut request) = wire.head() else { return };
        let Some(switch) = request.field("upgrade").map(switch) else { return wire.send(ok("no upgrade")) };
        let (before, after) = if switches_early { (&*switch, "") } else { ("", &*switch) };
        wire.send(before);
        if request.field("content-length").is_some() {
            wire.body(&mut request);
        }
        wire.send(format!("{after}{:08}\n", request.body.len()));
        let ping = wire.read_exactly(4);
        wire.send(ping);
    })
}

/// Sends an upgrade to a [`switching_origin`], and checks that it gets `length` bytes and that the tunnel works.
pub(super) fn check_upgrade(site: &Site, request: &str, length: usize) {
    let mut wire = site.send(request);
    assert_eq!(wire.response().status(), 101);
    assert_eq!(wire.read_exactly(9), format!("{length:08}\n").as_bytes());
    wire.send("ping");
    assert_eq!(wire.read_exactly(4), b"ping");
}

#[test]
fn upgrade_passes_with_its_body() {
    const LONG: usize = 9 << 20;
    for switches_early in [false, true] {
        let origin = switching_origin(switches_early);
        let site = serve(origin.port());
        let head = format!("POST / HTTP/1.1\r\nHost: a\r\n{UPGRADE}");
        check_upgrade(&site, &format!("{head}Content-Length: 12\r\n\r\n{{\"Tty\":true}}"), 12);
        check_upgrade(&site, &format!("{head}{CHUNKED}\r\n{}0\r\n\r\n", chunk(LONG)), LONG);
    }
}

#[test]
fn upgrade_reaches_an_h2c_application_over_http1() {
    let origin = switching_origin(false);
    let site = serve(format!("{}/h2c", origin.port()));
    check_upgrade(&site, &format!("GET / HTTP/1.1\r\nHost: a\r\n{UPGRADE}\r\n"), 0);
    // The body of an upgrade must be buffered even with the content type of gRPC, which is otherwise streamed.
    let head = format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Type: application/grpc\r\n{UPGRADE}{CHUNKED}");
    check_upgrade(&site, &format!("{head}\r\n{}0\r\n\r\n", chunk(5)), 5);
}

/// Starts a TCP relay to `address`. It is needed because an application must listen at the address of its node.
fn relay_to(address: SocketAddr) -> Origin {
    Origin::start(move |client| {
        let Ok(server) = TcpStream::connect(address) else { return };
        thread::scope(|scope| {
            for (mut from, mut to) in [(&client, &server), (&server, &client)] {
                scope.spawn(move || {
                    let _ = io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        });
    })
}

#[test]
fn h2c_application_gets_only_grpc_as_a_stream() {
    let origin = Recorder::named("done");
    // A balancer that buffers nothing serves as the application.
    let inner = serve(format!("{},buffer-requests=false", origin.address.port()));
    let relay = relay_to(inner.listen);
    let site = serve(format!("{}/h2c", relay.port()));
    let mut client = site.http2(Ipv4Addr::LOCALHOST);
    client.post(1, "/call", &[GRPC]);
    client.data(1, 0, "first");
    eventually("the call has begun", || uploads(&origin).len() == 1);
    client.send(frames::HEADERS, frames::END_HEADERS | END_STREAM, 1, frames::block(&[("x-sum", "7")]));
    assert_eq!(client.response(1).text(), "done");
    assert_eq!(site.send(format!("{PUT}{CHUNKED}\r\n{}0\r\n\r\n", chunk(300_000))).response().text(), "done");
    let seen = uploads(&origin);
    assert_eq!(seen[0].message.trailers, [("x-sum".to_owned(), "7".to_owned())]);
    assert_eq!((seen[1].field("content-length"), seen[1].message.body.len()), (Some("300000"), 300_000));
}

#[test]
fn unbuffered_application_may_refuse_before_the_body() {
    let origin = Recorder::new(|seen| match seen.target() {
        "/refused" => vec![Step::send("HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\n\r\n"), Step::UntilEnd],
        _ => Step::respond(ok("done")),
    });
    let site = serve(format!("{},buffer-requests=false", origin.address.port()));
    let mut refused = site.send(format!("PUT /refused HTTP/1.1\r\nHost: a\r\n{EXPECT}Content-Length: 5\r\n\r\n"));
    // Skip interim responses: on a busy machine, the balancer's 100 may come first.
    assert_eq!(std::iter::repeat_with(|| refused.response().status()).find(|status| *status != 100), Some(413));
    // The application ignores `Expect`, so the balancer must send the 100 itself.
    let mut wire = site.send(format!("{PUT}{EXPECT}Content-Length: 5\r\n\r\n"));
    assert_eq!(wire.response().status(), 100);
    wire.send("hello");
    assert_eq!(wire.response().text(), "done");
}

#[test]
fn bodies_are_buffered_while_backends_disagree() {
    let origins = [measuring_origin(), measuring_origin()];
    let site = serve(format!("{},buffer-requests=false", origins[0].port()));
    let ask = || site.send(format!("{PUT}{CHUNKED}\r\n{}0\r\n\r\n", chunk(5))).response().text().to_owned();
    assert_eq!(ask(), "none 5", "a stream stays chunked, even if it arrives at once");
    let mut other = site.backend("other", origins[1].port());
    site.lb.wait_ready_backends("web", 2);
    eventually("bodies are buffered", || ask() == "5 5");
    assert_eq!([ask(), ask(), ask(), ask()], ["5 5"; 4]);
    other.end();
    eventually("bodies are streams again", || ask() == "none 5");
}
