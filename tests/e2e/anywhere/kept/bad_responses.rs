//! Programs that send too much or too little. No client gets a cut response as complete, or another request's bytes.

use support::eventually;

use super::{
    CLOSING_RESPONSE, Ending, KEEP_ALIVE_RESPONSE, MANUAL, Persistence, Program, abort, check_page, send, start_site,
    used_connections, wait_for_close,
};

/// Surplus bytes that would pass as the response to the next request.
const FORGED: &str = "HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nforged";

#[test]
fn bytes_after_a_response_reach_no_other_request() {
    let program = Program::start(Persistence::KeepAlive);
    let site = start_site(program.origin.port());

    let length = format!("Content-Length: {}", FORGED.len());
    let responses = [
        ("GET", KEEP_ALIVE_RESPONSE.to_owned()),
        ("GET", CLOSING_RESPONSE.to_owned()),
        ("GET", "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\npage\r\n0\r\n\r\n".to_owned()),
        ("HEAD", format!("HTTP/1.1 200 OK\r\n{length}\r\n\r\n")),
        ("HEAD", format!("HTTP/1.1 200 OK\r\nConnection: close\r\n{length}\r\n\r\n")),
    ];
    for (method, response) in responses {
        for next_method in ["GET", "POST"] {
            let mut client = send(&site, method, MANUAL);
            let mut server = program.receive();
            server.send(format!("{response}{FORGED}"));
            assert_eq!(client.head().unwrap().status(), 200);

            check_page(&mut send(&site, next_method, "/"), &format!("{next_method} after {response:?}"));
            wait_for_close(server);
        }
    }
}

#[test]
fn bytes_on_an_idle_connection_reach_no_request() {
    let program = Program::start(Persistence::KeepAlive);
    let site = start_site(program.origin.port());

    let timeout = "HTTP/1.1 408 Request Timeout\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
    for unsolicited in [timeout, FORGED] {
        for next_method in ["GET", "POST"] {
            let mut client = send(&site, "GET", MANUAL);
            let mut server = program.receive();
            server.send(KEEP_ALIVE_RESPONSE);
            check_page(&mut client, "the first response");

            // On loopback, these bytes reach the backend before the next request does.
            server.send(unsolicited);
            check_page(&mut send(&site, next_method, "/"), &format!("{next_method} after {unsolicited:?}"));
            wait_for_close(server);
        }
    }
}

#[test]
#[ignore = "needs ss"]
fn cut_response_is_incomplete_and_closes_its_tunnel_connection() {
    let program = Program::start(Persistence::KeepAlive);
    let site = start_site(program.origin.port());

    let with_length = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 5\r\n\r\npage";
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\npage\r\n";
    let cases: [(&str, Ending); 5] = [
        (with_length, drop),
        (with_length, abort),
        (chunked, drop),
        (chunked, abort),
        ("HTTP/1.0 200 OK\r\n\r\npage", abort),
    ];
    for (beginning, close) in cases {
        let mut client = send(&site, "GET", MANUAL);
        let mut server = program.receive();
        assert_eq!(used_connections(&site).len(), 1);
        server.send(beginning);
        let mut response = client.head().unwrap();

        close(server);
        client.body(&mut response);
        assert!(response.is_cut, "{beginning:?} became {response:?}");
        eventually("the tunnel connection is closed", || used_connections(&site).is_empty());
    }
}

#[test]
fn response_without_a_length_is_incomplete_if_the_backend_dies() {
    let program = Program::start(Persistence::Close);
    let mut site = start_site(program.origin.port());

    let mut client = send(&site, "GET", MANUAL);
    let mut server = program.receive();
    server.send("HTTP/1.0 200 OK\r\n\r\npage");
    let mut response = client.head().unwrap();

    site.backends[0].kill();
    client.body(&mut response);
    assert!(response.is_cut, "{response:?}");
}

#[test]
#[ignore = "needs ss"]
fn invalid_head_gets_502_and_closes_its_tunnel_connection() {
    let program = Program::start(Persistence::KeepAlive);
    let site = start_site(program.origin.port());

    let two_lengths = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 1\r\nContent-Length: 4\r\n\r\npage";
    for invalid in ["HTTP/1.1 200 OK\r\nContent-Le", "no HTTP\r\n\r\n", two_lengths] {
        let mut client = send(&site, "POST", MANUAL);
        let mut server = program.receive();
        assert_eq!(used_connections(&site).len(), 1);
        server.send(invalid);
        drop(server);

        assert_eq!(client.response().status(), 502, "{invalid:?}");
        eventually("the tunnel connection is closed", || used_connections(&site).is_empty());
    }
}
