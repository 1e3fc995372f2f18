//! How requests and responses pass through the proxy: fields, bodies, trailers, interim responses, and the use of
//! connections for several requests.

use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use support::frames::{END_HEADERS, END_STREAM, HEADERS, request};
use support::http_proxy::{HELD_BYTES_MAX, HttpProxy, without_files};
use support::recorder::Recorder;
use support::{Message, Origin, SOON, TestProxy, Wire, closed_address, ok, until};

use super::GET;

#[test]
fn connections_are_reused_on_both_sides() {
    let origin = Origin::named("a");
    let proxy = HttpProxy::new(&[origin.address]);
    let mut wire = proxy.wire();
    for _ in 0..10 {
        wire.send(GET);
        assert_eq!(wire.response().text(), "a");
    }
    assert_eq!((origin.accepted(), proxy.counters.connections.get()), (1, 1));
    // Another client takes over the same connection to the backend.
    assert_eq!(proxy.get("/").text(), "a");
    assert_eq!(origin.accepted(), 1);
    // Pipelined requests get their responses in order.
    wire.send(GET.repeat(5));
    assert!((0..5).all(|_| wire.response().text() == "a"));
}

#[test]
fn connection_closes_if_the_client_asks() {
    let origin = Origin::named("a");
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    for request in ["GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n", "GET / HTTP/1.0\r\nHost: a\r\n\r\n"] {
        let mut wire = proxy.wire();
        wire.send(request);
        assert_eq!(wire.response().text(), "a");
        assert_eq!(wire.rest().unwrap(), b"");
    }
}

#[test]
fn http_1_0_connection_stays_open_if_the_client_asks() {
    let origin = Origin::named("a");
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let mut wire = proxy.wire();
    for _ in 0..3 {
        wire.send("GET / HTTP/1.0\r\nHost: a\r\nConnection: keep-alive\r\n\r\n");
        let response = wire.response();
        assert_eq!((response.text(), response.field("connection")), ("a", Some("keep-alive")));
    }
}

#[test]
fn hop_by_hop_and_forged_fields_do_not_reach_the_backend() {
    let mirror = Origin::mirror();
    let proxy = HttpProxy::on(TestProxy::new(), &[mirror.address]);
    let response = proxy.ask(
        "GET http://a.example:80/x?y HTTP/1.1\r\nHost: a.example:80\r\n\
         Connection: x-secret, keep-alive, host, authorization\r\nKeep-Alive: 1\r\nProxy-Connection: x\r\n\
         Proxy-Authorization: x\r\nTE: trailers, gzip\r\nUpgrade: h2c\r\nX-Secret: 1\r\nAuthorization: Basic x\r\n\
         X-Forwarded-For: 6.6.6.6\r\nX-Forwarded-Proto: https\r\nX-Forwarded-Host: evil\r\nX-Forwarded-Port: 1\r\n\
         Forwarded: for=6.6.6.6\r\nX-Real-IP: 6.6.6.6\r\nAccept: a\r\nAccept: b\r\n\r\n",
    );
    let (line, fields) = response.text().split_once('\n').unwrap();
    assert_eq!(line, "GET /x?y HTTP/1.1");
    let id = response.field("x-request-id").unwrap();
    assert!(id.len() == 16, "{id}");
    let mut fields: Vec<&str> = fields.lines().filter(|line| !line.is_empty()).collect();
    fields.sort_unstable();
    let ip = proxy.wire().stream.local_addr().unwrap().ip();
    let expected = [
        "accept: a".to_owned(),
        "accept: b".to_owned(),
        "authorization: Basic x".to_owned(),
        "cdn-loop: scrimp".to_owned(),
        "host: a.example:80".to_owned(),
        "te: trailers".to_owned(),
        format!("x-forwarded-for: {ip}"),
        "x-forwarded-host: a.example:80".to_owned(),
        "x-forwarded-proto: http".to_owned(),
        format!("x-real-ip: {ip}"),
        format!("x-request-id: {id}"),
    ];
    assert_eq!(fields, expected);
}

#[test]
fn hop_by_hop_fields_do_not_reach_the_client() {
    let origin = Origin::http(|_| {
        Some(
            b"HTTP/1.1 200 Fine\r\nContent-Length: 2\r\nConnection: x-hop\r\nX-Hop: 1\r\nKeep-Alive: timeout=5\r\n\
              Proxy-Authenticate: x\r\nUpgrade: h2c\r\nDate: Mon, 01 Jan 2024 00:00:00 GMT\r\nSet-Cookie: a\r\n\
              Set-Cookie: b\r\nServer: s\r\nX-Request-Id: its own\r\n\r\nok"
                .to_vec(),
        )
    });
    let response = HttpProxy::on(TestProxy::new(), &[origin.address]).get("/");
    assert_eq!(response.line, "HTTP/1.1 200 Fine");
    let mut names: Vec<&str> = response.fields.iter().map(|(name, _)| name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["content-length", "date", "server", "set-cookie", "set-cookie", "x-request-id"]);
    assert_eq!(response.field("date"), Some("Mon, 01 Jan 2024 00:00:00 GMT"), "only the origin's date");
}

#[test]
fn large_heads_pass_up_to_the_limit() {
    let origin = Origin::http(|request| {
        let got = request.field("x").map_or(0, str::len);
        let size: usize = request.line.split(['/', ' ']).nth(2).unwrap().parse().unwrap();
        Some(format!("HTTP/1.1 200 OK\r\nX-Got: {got}\r\nY: {}\r\nContent-Length: 0\r\n\r\n", "y".repeat(size)).into())
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let mut wire = proxy.wire();
    for (sent, answered) in [(30_000, 10), (10, 60_000), (16_300, 16_300), (16_384, 16_384)] {
        wire.send(format!("GET /{answered} HTTP/1.1\r\nHost: a\r\nX: {}\r\n\r\n", "x".repeat(sent)));
        let response = wire.response();
        assert_eq!(response.field("x-got"), Some(sent.to_string().as_str()));
        assert_eq!(response.field("y").map(str::len), Some(answered));
    }
    assert_eq!(proxy.get("/70000").status(), 502);
}

#[test]
fn bodies_pass_whole_and_with_a_length() {
    let origin = Origin::http(|request| {
        let framing = request.field("transfer-encoding").map_or("length", |_| "chunks");
        let mut response = format!("HTTP/1.1 200 OK\r\nX-Framing: {framing}\r\nTransfer-Encoding: chunked\r\n\r\n");
        for piece in request.body.chunks(7000) {
            response += &format!("{:x}\r\n{}\r\n", piece.len(), std::str::from_utf8(piece).unwrap());
        }
        Some((response + "0\r\n\r\n").into_bytes())
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let body = "0123456789".repeat(20_000);
    let mut wire = proxy.wire();
    for method in ["POST", "PUT", "DELETE"] {
        wire.send(format!("{method} / HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
        let response = wire.response();
        assert_eq!((response.field("x-framing"), response.text() == body), (Some("length"), true), "{method}");
        wire.send(format!("{method} / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"));
        for piece in body.as_bytes().chunks(60_000) {
            wire.send(format!("{:X}\r\n", piece.len()));
            wire.send(piece);
            wire.send("\r\n");
        }
        wire.send("0\r\n\r\n");
        let response = wire.response();
        assert_eq!((response.field("x-framing"), response.text() == body), (Some("length"), true), "{method}");
    }
}

/// A backend may ignore the body of a GET and read it as the next request, so the proxy must not reuse that connection.
#[test]
fn get_with_a_body_ends_the_backend_connection() {
    let origin = Recorder::named("a");
    let proxy = HttpProxy::new(&[origin.address]);
    let mut client = proxy.client();
    for method in ["GET", "HEAD", "DELETE"] {
        for fields in ["Content-Length: 5\r\n\r\nhello", "Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n"] {
            client.send(format!("{method} /body HTTP/1.1\r\nHost: a\r\n{fields}"));
            assert_eq!(client.response(method).status(), 200);
            client.send(GET);
            assert_eq!(client.response("GET").text(), "a");
        }
    }
    let mut http2 = proxy.http2_client();
    http2.send(HEADERS, END_HEADERS, 1, request("GET", "/body", &[]));
    http2.data(1, END_STREAM, "hello");
    assert_eq!(http2.response(1).status, 200);
    assert_eq!(http2.ask(3, "/").status, 200);
    let seen = origin.requests();
    assert_eq!(seen.len(), 14);
    for pair in seen.chunks(2) {
        assert_eq!((&*pair[0].message.body, pair[0].field("connection")), (&b"hello"[..], Some("close")));
        assert_ne!(pair[0].connection, pair[1].connection, "{pair:?}");
    }
}

#[test]
fn trailers_pass_both_ways() {
    let origin = Origin::http(|request| {
        let trailer = request.trailers.iter().any(|(name, value)| name == "x-sum" && value == "7");
        Some(
            format!(
                "HTTP/1.1 200 OK\r\nX-Got: {trailer}\r\nTrailer: x-end\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\
                 x-end: 9\r\n\r\n"
            )
            .into_bytes(),
        )
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]).streaming(&[origin.address]);
    let response = proxy.ask(
        "POST / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nTrailer: x-sum\r\nTransfer-Encoding: chunked\r\n\r\n\
         2\r\nhi\r\n0\r\nX-Sum: 7\r\n\r\n",
    );
    assert_eq!(response.field("x-got"), Some("true"));
    assert_eq!(response.trailers, [("x-end".to_owned(), "9".to_owned())]);
}

#[test]
fn harmful_trailers_are_removed() {
    let origin = Origin::http(|request| {
        let names: Vec<&str> = request.trailers.iter().map(|(name, _)| name.as_str()).collect();
        Some(
            format!(
                "HTTP/1.1 200 OK\r\nX-Got: {}\r\nTransfer-Encoding: chunked\r\n\r\n2;a=b\r\nok\r\n0;c\r\n\
                 Content-Length: 7\r\ngrpc-status: 0\r\nSet-Cookie: x\r\n\r\n",
                names.join(" ")
            )
            .into_bytes(),
        )
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]).streaming(&[origin.address]);
    let mut wire = proxy.wire();
    for _ in 0..2 {
        wire.send(
            "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2;x=\"y\"\r\nhi\r\n0\r\n\
             X-Sum: 7\r\nHost: b\r\nAuthorization: x\r\nX-Forwarded-For: y\r\nContent-Length: 3\r\n\r\n",
        );
        let response = wire.response();
        assert_eq!((response.field("x-got"), response.text()), (Some("x-sum"), "ok"));
        assert_eq!(response.trailers, [("grpc-status".to_owned(), "0".to_owned())]);
    }
    // HTTP/1.0 knows neither chunks nor trailers.
    let response = proxy.ask(GET.replace("/1.1", "/1.0"));
    assert_eq!((response.text(), response.is_cut), ("ok", false));
}

#[test]
fn responses_to_head_and_204_and_304_have_no_body() {
    let origin = Origin::http(|request| {
        Some(match request.line.split(' ').nth(1).unwrap() {
            "/204" => b"HTTP/1.1 204 No Content\r\n\r\n".to_vec(),
            "/304" => b"HTTP/1.1 304 Not Modified\r\nETag: x\r\nContent-Length: 5\r\n\r\n".to_vec(),
            "/chunked" => b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec(),
            _ => b"HTTP/1.1 200 OK\r\nContent-Length: 1234\r\n\r\n".to_vec(),
        })
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let mut wire = proxy.wire();
    for _ in 0..2 {
        wire.send("HEAD / HTTP/1.1\r\nHost: a\r\n\r\n");
        let head = wire.head().unwrap();
        assert_eq!((head.status(), head.field("content-length")), (200, Some("1234")));
        wire.send("HEAD /chunked HTTP/1.1\r\nHost: a\r\n\r\n");
        assert_eq!(wire.head().unwrap().status(), 200);
        wire.send("GET /204 HTTP/1.1\r\nHost: a\r\n\r\n");
        let none = wire.response();
        assert_eq!((none.status(), none.field("content-length")), (204, None));
        wire.send("GET /304 HTTP/1.1\r\nHost: a\r\n\r\n");
        let same = wire.response();
        assert_eq!((same.status(), same.field("etag")), (304, Some("x")));
    }
    wire.send("OPTIONS * HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    assert_eq!(wire.head().unwrap().status(), 200);
}

#[test]
fn bytes_after_a_response_without_body_are_discarded() {
    let origin = Origin::http(|request| {
        let status = if request.line.contains("/204") { "204 No Content" } else { "200 OK" };
        let length = if request.line.contains("/204") { "" } else { "Content-Length: 6\r\n" };
        Some(format!("HTTP/1.1 {status}\r\n{length}\r\npoison").into_bytes())
    });
    let proxy = HttpProxy::new(&[origin.address]);
    let mut wire = proxy.wire();
    for round in 1..4 {
        wire.send("HEAD / HTTP/1.1\r\nHost: a\r\n\r\n");
        let head = wire.head().unwrap();
        assert_eq!((head.status(), head.field("content-length")), (200, Some("6")));
        wire.send("GET /204 HTTP/1.1\r\nHost: a\r\n\r\n");
        assert_eq!(wire.response().status(), 204);
        assert_eq!(origin.accepted(), 2 * round, "such a connection is not used again");
    }
}

#[test]
fn response_without_request_is_discarded() {
    let (accepted, connections) = mpsc::channel();
    let origin = Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        if wire.request().is_some() {
            wire.stream.set_nodelay(true).unwrap();
            wire.send(ok("asked"));
            let _ = accepted.send(wire.stream.try_clone().unwrap());
            let _ = wire.rest();
        }
    });
    let proxy = HttpProxy::new(&[origin.address]);
    let mut wire = proxy.wire();
    for _ in 0..3 {
        wire.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi");
        assert_eq!(wire.response().text(), "asked");
        // The origin sends a second response while its connection is idle.
        let mut idle = connections.recv_timeout(SOON).unwrap();
        let _ = idle.write_all(b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n");
    }
    assert_eq!(origin.accepted(), 3);
}

#[test]
fn second_response_to_one_request_is_discarded() {
    let origin = Origin::http(|_| Some([ok("one"), ok("poison")].concat()));
    let proxy = HttpProxy::new(&[origin.address]);
    let mut wire = proxy.wire();
    for _ in 0..5 {
        wire.send(GET);
        assert_eq!(wire.response().text(), "one");
        assert_eq!(proxy.get("/").text(), "one");
    }
}

#[test]
fn response_without_length_ends_with_the_connection() {
    let origin = Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        wire.request();
        wire.send("HTTP/1.0 200 OK\r\n\r\nto the end");
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let response = proxy.get("/");
    assert_eq!((response.text(), response.is_cut), ("to the end", false));
    let mut wire = proxy.wire();
    wire.send("GET / HTTP/1.0\r\nHost: a\r\n\r\n");
    let response = wire.response();
    assert_eq!((response.text(), response.is_cut), ("to the end", false));
}

#[test]
fn aborted_response_is_aborted_for_the_client() {
    let origin = Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        let request = wire.request().unwrap();
        let framing = if request.line.contains("length") { "Content-Length: 10" } else { "Transfer-Encoding: chunked" };
        wire.send(format!("HTTP/1.1 200 OK\r\n{framing}\r\n\r\n"));
        wire.send(if request.line.contains("length") { "half!" } else { "5\r\nhalf!\r\n" });
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    for path in ["/length", "/chunked"] {
        let response = proxy.get(path);
        assert_eq!((response.status(), response.is_cut), (200, true), "{path}");
        assert_eq!(response.text(), "half!", "the client gets the bytes that had arrived");
    }
    // In HTTP/1.0 a normal close marks the end of the body, so the proxy must signal a truncated body with a reset.
    let mut wire = proxy.wire();
    wire.send("GET /chunked HTTP/1.0\r\nHost: a\r\n\r\n");
    let mut response = wire.head().unwrap();
    wire.body(&mut response);
    assert!(response.is_cut);
    until("all aborted responses are counted", || proxy.counters.broken.get() == 3);
}

#[test]
fn invalid_response_gives_502() {
    for response in [
        "hello\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nA b\r\n\r\n",
        "HTTP/1.1 200 OK\r\nA: b\0\r\n\r\n",
        "HTTP/1.1 099 Low\r\n\r\n",
    ] {
        let origin = Origin::http(move |_| Some(response.as_bytes().to_vec()));
        let answer = HttpProxy::on(TestProxy::new(), &[origin.address])
            .ask("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n");
        assert_eq!(answer.status(), 502, "{response:?}");
    }
}

#[test]
fn interim_responses_pass_in_order() {
    let origin = Origin::http(|_| {
        let hints =
            "HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\nContent-Length: 9\r\n\r\n";
        Some([hints.as_bytes(), &ok("done")].concat())
    });
    let proxy = HttpProxy::new(&[origin.address]);
    let mut wire = proxy.wire();
    for _ in 0..2 {
        wire.send(GET);
        let heads = [wire.head().unwrap(), wire.head().unwrap()];
        assert_eq!(heads.each_ref().map(Message::status), [102, 103]);
        assert_eq!((heads[1].field("link"), heads[1].field("content-length")), (Some("</a>"), None));
        assert_eq!(wire.response().text(), "done");
    }
    assert_eq!(origin.accepted(), 1);
    // HTTP/1.0 has no interim responses.
    assert_eq!(proxy.ask(GET.replace("/1.1", "/1.0")).text(), "done");
}

/// Starts an origin that sends `first` after the head of a request, then reads the body and echoes it in the response.
fn origin_with_interim(first: &'static str) -> Origin {
    Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        // The connection stays open, because the proxy may send the next POST on it.
        while let Some(mut request) = wire.head() {
            let expects = request.field("expect").unwrap_or("nothing").to_owned();
            wire.send(first);
            wire.body(&mut request);
            if request.is_cut {
                return;
            }
            wire.send(ok(&format!("{expects}: {}", request.text())));
        }
    })
}

#[test]
fn backend_asks_for_a_streamed_body() {
    const ASK: &str = "POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-Continue\r\nContent-Length: 5\r\n\r\n";
    let origin = origin_with_interim("HTTP/1.1 100 Continue\r\n\r\n");
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]).streaming(&[origin.address]);
    let mut wire = proxy.wire();
    wire.send(ASK);
    assert_eq!(wire.head().unwrap().status(), 100);
    wire.send("hello");
    assert_eq!(final_response(&mut wire).text(), "100-continue: hello");
    // A client may send the body at once. A client of HTTP/1.0 gets no interim response.
    assert_eq!(statuses(&proxy, &[ASK, "hello"].concat(), 2), [100, 200]);
    assert_eq!(statuses(&proxy, &[&ASK.replace("/1.1", "/1.0"), "hello"].concat(), 1), [200]);
    // After a refusal the client may send the body or leave it out, so the proxy closes the connection.
    let unwilling = origin_with_interim("HTTP/1.1 417 Expectation Failed\r\nContent-Length: 0\r\n\r\n");
    let proxy = HttpProxy::on(TestProxy::new(), &[unwilling.address]).streaming(&[unwilling.address]);
    let mut wire = proxy.wire();
    wire.send(ASK);
    let response = final_response(&mut wire);
    assert_eq!((response.status(), response.field("connection")), (417, Some("close")));
    assert_eq!(wire.rest().unwrap(), b"");
    // Without a reachable backend, the client gets no `100 Continue`.
    let closed = [closed_address()];
    let refused = HttpProxy::on(TestProxy::new(), &closed).streaming(&closed);
    assert_eq!(refused.ask(ASK).status(), 502);
}

/// Reads a response after any number of `100 Continue`. The proxy sends one too if the backend is slow.
fn final_response(wire: &mut Wire) -> Message {
    std::iter::repeat_with(|| wire.response()).find(|response| response.status() != 100).unwrap()
}

/// Sends `request` on a new connection and returns the statuses of the first `count` responses.
fn statuses(proxy: &HttpProxy, request: &str, count: usize) -> Vec<u16> {
    let mut wire = proxy.wire();
    wire.send(request);
    (0..count).map(|_| wire.response().status()).collect()
}

#[test]
fn early_response_closes_both_connections() {
    let origin = Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        wire.head();
        wire.send("HTTP/1.1 413 Content Too Large\r\nContent-Length: 3\r\n\r\nbig");
        let _ = wire.rest();
    });
    let proxy = HttpProxy::new(&[origin.address]).streaming(&[origin.address]);
    let mut wire = proxy.wire();
    wire.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10000000\r\n\r\nhello");
    let response = wire.response();
    assert_eq!((response.status(), response.text(), response.field("connection")), (413, "big", Some("close")));
    assert_eq!(wire.rest().unwrap(), b"", "the connection is closed, not reset");
    assert_eq!(proxy.get("/").status(), 413);
    assert_eq!(origin.accepted(), 2, "no connection was used again");
}

#[test]
fn without_temporary_files_a_slow_client_slows_down_the_backend() {
    let sent = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&sent);
    let origin = Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        wire.request();
        wire.send("HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n");
        while wire.stream.write_all(&[0; 65536]).is_ok() {
            count.fetch_add(65536, Ordering::SeqCst);
        }
    });
    let proxy = HttpProxy::with(&[origin.address], without_files);
    let mut wire = proxy.wire();
    wire.send(GET);
    assert_eq!(wire.head().unwrap().status(), 200);
    let (mut last, mut since) = (0, Instant::now());
    until("the origin stalls", || {
        let now = sent.load(Ordering::SeqCst);
        if now != last {
            (last, since) = (now, Instant::now());
        }
        since.elapsed() > Duration::from_millis(500)
    });
    assert!(last < HELD_BYTES_MAX, "{last} bytes left the origin");
    // The origin continues when the client reads.
    wire.read_exactly(100_000_000);
}

#[test]
fn slow_backend_slows_down_the_client() {
    let (release, released) = mpsc::channel::<()>();
    let released = std::sync::Mutex::new(released);
    let origin = Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        let mut request = wire.head().unwrap();
        released.lock().unwrap().recv().unwrap();
        wire.body(&mut request);
        wire.send(ok(&request.body.len().to_string()));
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]).streaming(&[origin.address]);
    let mut wire = proxy.wire();
    let size = 100_000_000;
    wire.send(format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {size}\r\n\r\n"));
    wire.stream.set_write_timeout(Some(Duration::from_millis(500))).unwrap();
    let mut sent = 0;
    while let Ok(count) = wire.stream.write(&[0; 65536]) {
        sent += count;
        assert!(sent < HELD_BYTES_MAX, "the proxy has taken {sent} bytes");
    }
    release.send(()).unwrap();
    wire.stream.set_write_timeout(Some(SOON)).unwrap();
    while sent < size {
        sent += wire.stream.write(&[0; 65536][..(size - sent).min(65536)]).unwrap();
    }
    assert_eq!(wire.response().text(), size.to_string());
}
