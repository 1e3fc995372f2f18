//! A balancer that forwards requests itself and one that lets nginx do it serve the same requests the same way.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;

use scrimp_model::certificate::Certificate;
use support::nginx::{Client, wait_for_old_workers};
use support::node::{Cluster, Node};
use support::{Origin, PATIENCE, poll_slowly, require, tls};

use super::{LIMIT, Place, web};

/// Two balancers for one application. Each has a cluster of its own, because nginx takes the port at all addresses.
pub(crate) struct BothModes {
    pub(crate) proxy: SocketAddr,
    pub(crate) nginx: SocketAddr,
    _nodes: [Node; 4],
    _cluster: Cluster,
    _place: Place,
}

impl BothModes {
    /// Waits until both balancers serve the application that listens at `port`. `more` are further settings of it.
    pub(crate) fn new(port: u16, certificate: Option<&Certificate>, more: &str) -> Self {
        let certificate = certificate.map_or_default(|Certificate { chain, key }| {
            format!("[[lb.certificate]]\nchain = {chain:?}\nkey = {key:?}\n")
        });
        let (cluster, place) = (Cluster::new(), Place::new());
        let (proxy, nginx) = (cluster.listen(), SocketAddr::from(([127, 0, 0, 1], place.port())));
        let nodes = [
            cluster.balancer("lb", &certificate),
            cluster.start("backend", "web", &web(port, proxy.port(), more), &[]),
            place.balancer_with("lb", &(place.settings("nginx", &place.target()) + &certificate)),
            place.cluster.start("backend", "web", &web(port, place.port(), more), &[]),
        ];
        let is_served = |address: SocketAddr| match certificate.is_empty() {
            true => {
                Client::at(address).and_then(|mut client| client.get("a", "/")).is_ok_and(|answer| answer.status == 200)
            }
            false => tls::connect(address, &tls::any_client(), None)
                .and_then(|mut client| tls::get(&mut client, "a", "/"))
                .is_ok_and(|(head, _)| head.starts_with("http/1.1 200")),
        };
        let context = || format!("{}\n{}\n{}", nodes[0].log(), nodes[2].log(), place.nginx.error_log());
        for address in [proxy, nginx] {
            poll_slowly(LIMIT, "the application is served", context, || is_served(address).then_some(()));
        }
        wait_for_old_workers();
        Self { proxy, nginx, _nodes: nodes, _cluster: cluster, _place: place }
    }
}

/// Request headers that the balancers may send differently. nginx sends the length of a chunked body that has arrived
/// as a whole.
const PRIVATE_FIELDS: [&str; 4] = ["cdn-loop", "connection", "content-length", "transfer-encoding"];

/// Responds with the request: its first line, its headers in alphabetical order, and the length of its body. Some paths
/// get further headers. Long values are replaced by their length.
fn answer(line: &str, fields: &[(String, String)], body: &[u8]) -> Vec<u8> {
    let mut lines: Vec<String> = fields
        .iter()
        .filter(|(name, _)| !PRIVATE_FIELDS.contains(&name.as_str()))
        .map(|(name, value)| match value.len() {
            1000.. => format!("{name}: {} bytes\n", value.len()),
            _ => format!("{name}: {value}\n"),
        })
        .collect();
    lines.sort();
    let text = format!("{line}\n{}{} bytes\n", lines.concat(), body.len());
    let more = match line.split(' ').nth(1) {
        Some("/large-header") => format!("x-large: {}\r\n", "x".repeat(20_000)),
        Some("/accel") => "x-accel-redirect: /other\r\n".to_owned(),
        _ => String::new(),
    };
    let head = "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\netag: \"strong\"\r\nserver: mine\r\n\
                date: Thu, 01 Jan 2026 00:00:00 GMT\r\n";
    format!("{head}{more}content-length: {}\r\n\r\n{text}", text.len()).into_bytes()
}

#[test]
#[ignore = "needs nginx"]
fn proxy_and_nginx_forward_the_same_message() {
    let origin = Origin::http(|request| Some(answer(&request.line, &request.fields, &request.body)));
    let both = BothModes::new(origin.port(), None, "");
    let get = |fields: &str| format!("GET / HTTP/1.1\r\nHost: site.example\r\n{fields}\r\n");
    let post = |fields: &str, body: &str| format!("POST / HTTP/1.1\r\nHost: site.example\r\n{fields}\r\n{body}");
    // Each request, and a line that the response or the mirrored request must have.
    let cases = [
        (get(""), "x-forwarded-host: site.example"),
        (get("").replace("site.example", "Site.Example.:81"), "host: Site.Example.:81"),
        (get(&format!("Cookie: {}\r\n", "x".repeat(16_000))), "cookie: 16000 bytes"),
        (get("Accept-Encoding: gzip\r\n"), "etag: \"strong\""),
        (get("Accept-Encoding: gzip\r\n"), "server: mine"),
        (
            get("X-Forwarded-For: 6.6.6.6\r\nX-Real-IP: 6.6.6.6\r\nForwarded: for=6.6.6.6\r\n"),
            "x-forwarded-for: 127.0.0.1",
        ),
        (get("X-Forwarded-Proto: https\r\nX-Forwarded-Port: 6\r\nProxy: 6.6.6.6\r\n"), "x-forwarded-proto: http"),
        (get("X-Request-Id: 6.6.6.6\r\n"), "x-request-id: ID"),
        (get("Range: bytes=0-1\r\nIf-None-Match: \"a\"\r\n"), "range: bytes=0-1"),
        (get("").replace("GET / ", "GET /large-header "), "x-large: 20000 bytes"),
        (get("").replace("GET / ", "GET /accel "), "GET /accel HTTP/1.1"),
        (get("").replace("GET / ", "PROPFIND / "), "PROPFIND / HTTP/1.1"),
        (post("Content-Length: 3000000\r\n", &"x".repeat(3_000_000)), "3000000 bytes"),
        (post("Transfer-Encoding: chunked\r\n", "3\r\nabc\r\n0\r\n\r\n"), "3 bytes"),
    ];
    let mut wrong = Vec::new();
    for (request, expected) in cases {
        let [proxy, nginx] = [both.proxy, both.nginx].map(|address| {
            let response = Client::at(address).and_then(|mut client| client.send(&request)).unwrap();
            // Skip the headers that may differ. That includes the length, because the request ids of nginx are longer.
            let is_private =
                |name: &str| ["connection", "content-length"].contains(&name) || name.starts_with("x-accel");
            let fields = response.headers.iter().filter(|(name, _)| !is_private(name));
            let fields = fields.map(|(name, value)| match value.len() {
                1000.. => format!("{name}: {} bytes\n", value.len()),
                _ => format!("{name}: {value}\n"),
            });
            // The application and the client get the same id.
            let id = response.headers.get("x-request-id").map_or("no id", String::as_str);
            format!("{}\n{}{}", response.status, fields.collect::<String>(), response.body).replace(id, "ID")
        });
        if proxy != nginx || !proxy.lines().any(|line| line == expected) {
            let shown = &request[..request.len().min(200)];
            wrong.push(format!("{shown}\n-- expected {expected}; the proxy's answer:\n{proxy}-- nginx's:\n{nginx}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n====\n"));
}

#[test]
#[ignore = "needs nginx"]
fn proxy_and_nginx_forward_streams_at_once() {
    let (arrived, arrivals) = mpsc::channel();
    // Reports each piece that arrives. After the first one, it starts a response whose body lasts until the connection
    // closes.
    let origin = Origin::start(move |mut stream| {
        let mut piece = [0; 4096];
        let mut is_first = true;
        while let Ok(length @ 1..) = stream.read(&mut piece) {
            let text = String::from_utf8_lossy(&piece[..length]).into_owned();
            if text.starts_with("GET ") && std::mem::take(&mut is_first) {
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\nfirst");
            }
            let _ = arrived.send(text);
        }
    });
    let both = BothModes::new(origin.port(), None, "buffer-requests = false\n");
    for address in [both.proxy, both.nginx] {
        let mut client = TcpStream::connect(address).unwrap();
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        client.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        let mut seen = String::new();
        while !seen.contains("first") {
            let mut piece = [0; 4096];
            let length = client.read(&mut piece).unwrap_or_else(|error| panic!("{address}: {error} after {seen:?}"));
            assert!(length > 0, "{address}: closed after {seen:?}");
            seen += &String::from_utf8_lossy(&piece[..length]);
        }
        let mut client = TcpStream::connect(address).unwrap();
        client
            .write_all(b"POST /upload HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n5\r\npiece\r\n")
            .unwrap();
        let mut seen = String::new();
        while !seen.contains("piece") {
            seen += &arrivals.recv_timeout(PATIENCE).unwrap_or_else(|_| panic!("{address}: only {seen:?} arrived"));
        }
    }
}

#[test]
#[ignore = "needs nginx and curl"]
fn text_is_compressed_if_the_application_asks_for_it() {
    let text = "All work and no play makes Jack a dull boy.\n".repeat(1000);
    let page = text.clone();
    let origin = Origin::http(move |request| {
        let fields = match request.line.split(' ').nth(1) {
            Some("/image") => "content-type: image/png",
            Some("/events") => "content-type: text/event-stream",
            _ => "content-type: text/html; charset=utf-8",
        };
        Some(format!("HTTP/1.1 200 OK\r\n{fields}\r\ncontent-length: {}\r\n\r\n{page}", page.len()).into_bytes())
    });
    for setting in ["", "compress = true\n"] {
        let both = BothModes::new(origin.port(), None, setting);
        for (address, best) in [(both.proxy, "zstd"), (both.nginx, "gzip")] {
            for (path, accepted, coding) in [
                ("/page", "gzip", "gzip"),
                ("/page", "gzip, deflate, br, zstd", best),
                ("/page", "br", ""),
                ("/image", "gzip", ""),
                ("/events", "gzip", ""),
            ] {
                let (accepts, url) = (format!("Accept-Encoding: {accepted}"), format!("http://{address}{path}"));
                // curl decodes the body.
                let arguments = ["--silent", "--show-error", "--include", "--compressed", "--header", &accepts, &url];
                let output = require::command("curl").args(arguments).output().unwrap();
                let answer = String::from_utf8_lossy(&output.stdout);
                let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
                let head = head.to_ascii_lowercase();
                let seen = head.lines().find_map(|line| line.strip_prefix("content-encoding: ")).unwrap_or_default();
                let expected = if setting.is_empty() { "" } else { coding };
                assert!(seen == expected && body == text, "{setting}{url} with {accepts}: {head}");
            }
        }
    }
}
