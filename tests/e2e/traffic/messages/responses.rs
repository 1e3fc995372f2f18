//! Responses with many headers, interim responses, late heads and extra white space.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;
use std::thread::sleep;
use std::time::Duration;

use support::{Message, Origin, Running, SAFE_TIMEOUT, Wire, ok, repository, require};

use super::{VISITOR, get, get_http2, over_both_versions, serve};

const LINK: &str = "Link: </a.js>; rel=preload\r\n";

fn responding(response: String) -> Origin {
    Origin::http(move |_| Some(response.clone().into_bytes()))
}

/// Sends a request. Returns the number of interim responses and the final one.
fn ask(wire: &mut Wire, headers: &str) -> (usize, Message) {
    wire.send(format!("GET / HTTP/1.1\r\nHost: a\r\n{headers}\r\n"));
    std::iter::repeat_with(|| wire.response()).enumerate().find(|(_, response)| response.status() >= 200).unwrap()
}

#[test]
fn response_may_have_many_headers_and_trailers() {
    let (links, trailers) = (LINK.repeat(300), "A: b\r\n".repeat(300));
    let origin = responding(format!("HTTP/1.1 200 OK\r\n{links}Transfer-Encoding: chunked\r\n\r\n0\r\n{trailers}\r\n"));
    let count = |fields: &[(String, String)]| fields.iter().filter(|(name, _)| name == "link").count();
    for site in &over_both_versions("", &origin) {
        let response = site.get(VISITOR, "");
        assert_eq!((response.status(), count(&response.fields), response.trailers.len()), (200, 300, 300));
        let response = get_http2(&mut site.http2(VISITOR), 1, "/", &[]);
        assert_eq!((response.status, count(&response.fields), response.trailers.len()), (200, 300, 300));
    }
}

#[test]
fn early_hints_are_no_fault() {
    let hints = |count| format!("HTTP/1.1 103 Early Hints\r\n{LINK}\r\n").repeat(count);
    let origin = Origin::http(move |request| {
        let count = request.field("x-hints").map_or(40, |count| count.parse().unwrap());
        Some([hints(count).into_bytes(), ok("done")].concat())
    });
    for site in &over_both_versions("", &origin) {
        // Enough requests to use up the flood protection of an h2c connection, if hints counted as a flood.
        let mut wire = site.connect(VISITOR);
        for _ in 0..120 {
            let (hints, response) = ask(&mut wire, "");
            assert_eq!((hints, response.text()), (40, "done"));
        }
        let response = get_http2(&mut site.http2(VISITOR), 1, "/", &[("x-hints", "3000")]);
        assert!(response.text() == "done" && response.informational.len() < 300, "{}", response.status);
    }
}

#[test]
fn interim_response_is_a_sign_of_life() {
    let origin = Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        while wire.request().is_some() {
            for _ in 0..8 {
                let _ = wire.stream.write_all(b"HTTP/1.1 102 Processing\r\n\r\n");
                sleep(SAFE_TIMEOUT / 6);
            }
            let _ = wire.stream.write_all(&ok("done"));
        }
    });
    // The request passes both balancers, and so both kinds of backends.
    let [_, site] = &over_both_versions(&format!("[lb.timeouts]\nresponse = \"{SAFE_TIMEOUT:?}\""), &origin);
    assert_eq!(ask(&mut site.connect(VISITOR), "").1.text(), "done");
}

const IMPATIENT: &str = "[lb.timeouts]\nresponse = \"1s\"";

#[test]
#[ignore = "interop: needs python3 and grpcio"]
fn grpc_stream_may_be_silent_at_first() {
    let python = |script: &str| {
        let mut python = require::command("python3");
        python.arg(repository("tests/tools/grpc").join(script)).env("PYTHONPATH", require::tool("grpc"));
        python.env_remove("http_proxy").env_remove("https_proxy").stdout(Stdio::piped());
        python
    };
    let mut server = Running(python("server.py").spawn().unwrap());
    let port = BufReader::new(server.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let site = serve(IMPATIENT, &[port.parse().unwrap()], "/h2c");
    let output = python("late.py").args([&site.listen.to_string(), "2"]).output().unwrap();
    assert_eq!(output.stdout, b"late\n", "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn only_streams_wait_longer_than_pages() {
    let origin = Origin::http(|request| {
        sleep(if request.line.contains("/page") { support::PATIENCE } else { Duration::from_secs(2) });
        Some(ok("late"))
    });
    let site = serve(IMPATIENT, &[origin.port()], "");
    let streams = ["Content-Type: application/grpc-web+proto", "Accept: text/event-stream"].map(|header| {
        let mut wire = site.connect(VISITOR);
        wire.send(format!("POST / HTTP/1.1\r\nHost: a\r\n{header}\r\nContent-Length: 1\r\n\r\nx"));
        wire
    });
    assert_eq!(get(&mut site.connect(VISITOR), "/page", "").status(), 504);
    for mut wire in streams {
        assert_eq!(wire.response().text(), "late");
    }
}

#[test]
fn space_behind_a_chunk_size_is_removed() {
    let origin = responding("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2 \r\nok\r\n0\r\n\r\n".to_owned());
    let site = serve("", &[origin.port()], "");
    let mut wire = site.connect(VISITOR);
    wire.send("GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    assert_eq!(wire.head().unwrap().status(), 200);
    assert_eq!(wire.rest().unwrap(), b"2\r\nok\r\n0\r\n\r\n");
    assert_eq!(get_http2(&mut site.http2(VISITOR), 1, "/", &[]).text(), "ok");

    let mut wire = site.connect(VISITOR);
    wire.send("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2 \r\nok\r\n0\r\n\r\n");
    assert_eq!(wire.response().status(), 400, "requests stay strict");
}

#[test]
fn spare_white_space_in_a_response_head_is_removed() {
    let head = "HTTP/1.1  200 OK\r\nA : b\r\nC: d\r\n\te\r\nTransfer-Encoding : chunked\r\n\r\n";
    let origin = responding(format!("{head}2;x=y\t\r\nok\r\n0 \r\nF : g\r\n\r\n"));
    let response = serve("", &[origin.port()], "").get(VISITOR, "");
    assert_eq!((&*response.line, response.text()), ("HTTP/1.1 200 OK", "ok"));
    assert_eq!((response.field("a"), response.field("c")), (Some("b"), Some("d e")));
    assert_eq!(response.trailers, [("f".to_owned(), "g".to_owned())]);
}
