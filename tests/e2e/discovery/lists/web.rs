//! Lists at HTTP URLs: redirects, basic authentication, keep-alive and forward proxies.

use std::io;
use std::net::TcpStream;
use std::sync::mpsc;
use std::thread;

use support::node::{Cluster, run};
use support::{Origin, PATIENCE, Wire, free_port, ok, tls};

use super::{await_answers, balancer, serve_files};

/// The `Authorization` header for `me:se@cret`.
const BASIC: &str = "Basic bWU6c2VAY3JldA==";

fn response(status: &str, location: &str) -> Vec<u8> {
    format!("HTTP/1.1 {status}\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n").into_bytes()
}

#[test]
fn redirect_is_followed_and_the_password_stays_with_its_server() {
    let (cluster, a) = (Cluster::new(), Origin::http_line("a"));
    let (list, listen) = (a.address.to_string(), cluster.listen());
    let other = Origin::http(move |request| {
        Some(
            match (request.field("authorization").or_else(|| request.field("referer")), request.line.contains("/last"))
            {
                (Some(_), _) => response("400 Leaked", "/"),
                (None, false) => response("302 Found", "/last"),
                (None, true) => ok(&list),
            },
        )
    });
    let elsewhere = format!("http://{}/first", other.address);
    let own = Origin::http(move |request| {
        Some(match (request.field("authorization"), request.line.contains("/old")) {
            (Some(BASIC), true) => response("301 Moved Permanently", "/new"),
            (Some(BASIC), false) => response("307 Temporary Redirect", &elsewhere),
            _ => response("401 Unauthorized", "/"),
        })
    });
    let (up, down) = (own.address, free_port());
    let lb =
        balancer(&cluster, listen, &format!("['http://me:se%40cret@{up}/old', 'http://me:secret@127.0.0.1:{down}/']"));
    await_answers(&lb, listen, &["a"]);
    lb.wait_problem(&[&format!("http://***@127.0.0.1:{down}/"), "cannot connect"]);
    let shown = format!("{} {} {}", lb.problems(), lb.log(), lb.json("/v1/apps"));
    assert!(!shown.contains("cret"), "{shown}");
}

#[test]
fn error_page_that_repeats_the_url_is_not_quoted() {
    let cluster = Cluster::new();
    let server = Origin::http(|request| {
        let page = format!("no such page: {}", request.line);
        Some(format!("HTTP/1.1 404 Not Found\r\ncontent-length: {}\r\n\r\n{page}", page.len()).into_bytes())
    });
    let lb = balancer(&cluster, cluster.listen(), &format!("'http://{}/?token=hunter2'", server.address));
    let shown = lb.wait_problem(&["status 404"]) + &lb.log();
    assert!(!shown.contains("hunter2"), "{shown}");
}

#[test]
fn mistake_in_a_flag_shows_no_password() {
    let (status, text) = run(&["check", "--role", "lb", "--app", "web:80,backend=https://me:hunter2@x.test/,weight=x"]);
    assert!(status.code() == Some(78) && text.contains("weight") && !text.contains("hunter2"), "{text}");
}

#[test]
fn reads_share_one_connection_and_loopback_needs_no_proxy() {
    let (mut cluster, (reads, read)) = (Cluster::new(), mpsc::channel());
    let server = Origin::http(move |_| reads.send(()).ok().map(|()| ok("")));
    cluster.env.push(("HTTP_PROXY".to_owned(), format!("http://127.0.0.1:{}", free_port())));
    let _lb = balancer(&cluster, cluster.listen(), &format!("\"http://{}/\"", server.address));
    for _ in 0..2 {
        read.recv_timeout(PATIENCE).unwrap();
    }
    assert_eq!(server.accepted(), 1);
}

#[test]
#[ignore = "needs nginx"]
fn list_is_read_through_https_proxy() {
    let mut cluster = Cluster::new();
    let (listen, port, authority) = (cluster.listen(), free_port(), tls::Authority::new());
    let _nginx = serve_files(authority.directory.path(), port, &authority.site("site", &["list.invalid"]).files);
    authority.write("web.txt", "127.0.0.1:81");
    // Only the proxy knows where list.invalid is.
    let proxy = Origin::start(move |stream| {
        let mut client = Wire::new(stream);
        assert_eq!(client.head().unwrap().line, "CONNECT list.invalid:443 HTTP/1.1");
        let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
        client.send("HTTP/1.1 200 OK\r\n\r\n");
        let client = client.stream;
        thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut &client, &mut &server));
            let _ = io::copy(&mut &server, &mut &client);
        });
    });
    cluster.env.push(("SSL_CERT_FILE".to_owned(), authority.file().display().to_string()));
    cluster.env.push(("HTTPS_PROXY".to_owned(), format!("http://{}", proxy.address)));
    // A list behind a proxy is remote, even if the proxy is on this machine.
    balancer(&cluster, listen, "\"https://list.invalid/web.txt\"").wait_problem(&["127.0.0.1:81 is this machine"]);
}
