//! The request log: its entries, its size limit, and requests while writing to it blocks.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use serde_json::Value;
use support::node::{Cluster, Node, http_get, run};
use support::{Origin, PATIENCE, eventually, eventually_within, promise, require};

/// Sends a request on a new connection. Returns the lines of the response's header and its body.
fn send(address: SocketAddr, line: &str, fields: &str) -> (Vec<String>, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    write!(stream, "{line} HTTP/1.1\r\nhost: a.example\r\nconnection: close\r\n{fields}\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.lines().map(str::to_owned).collect(), body.to_owned())
}

/// Returns the complete lines of a JSON log. The balancer may still be writing the last one.
fn entries(text: &str) -> Vec<Value> {
    let lines = text.split_inclusive('\n').filter(|line| line.starts_with('{') && line.ends_with('\n'));
    lines.map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Waits until a JSON log has an entry for this path, and returns it.
#[track_caller]
fn wait_entry(read: &dyn Fn() -> String, path: &str) -> Value {
    eventually_within(PATIENCE, &format!("an entry for {path}"), read, || {
        entries(&read()).into_iter().find(|entry| entry["path"] == path)
    })
}

/// Starts a balancer with these settings of the request log, and a backend with this application.
fn start(cluster: &Cluster, settings: &str, port: u16) -> (SocketAddr, Node, Node) {
    let at = cluster.listen();
    let lb = cluster.balancer("lb", &format!("trusted-proxies = [\"127.0.0.9\"]\n[lb.request-log]\n{settings}\n"));
    let backend = cluster.backend("web-1", &[&format!("web:{port},listen={}", at.port())]);
    lb.wait_ready_backends("web", 1);
    (at, lb, backend)
}

#[test]
#[ignore = "needs curl"]
fn each_request_has_a_line_with_its_id() {
    let (cluster, origin) = (Cluster::new(), Origin::mirror());
    let file = cluster.path("requests.log");
    let (at, mut lb, _backend) = start(&cluster, &format!("file = {file:?}"), origin.port());
    let read = || fs::read_to_string(&file).unwrap_or_default();

    let (head, body) = send(at, "GET /page?secret=1", "user-agent: a \"browser\"\r\n");
    let entry = wait_entry(&read, "/page");
    let id = entry["request_id"].as_str().unwrap().to_owned();
    assert!(id.len() == 16, "{id}");
    let field = format!("x-request-id: {id}");
    assert!(head.contains(&field) && body.lines().any(|line| line == field), "{head:?}\n{body}");
    for (name, value) in [
        ("app", "web"),
        ("backend", "web-1"),
        ("client", "127.0.0.1"),
        ("protocol", "HTTP/1.1"),
        ("method", "GET"),
        ("host", "a.example"),
        ("user_agent", "a \"browser\""),
    ] {
        assert_eq!(entry[name], value, "{entry:#}");
    }
    assert_eq!((&entry["status"], &entry["attempts"]), (&Value::from(200), &Value::from(1)), "{entry:#}");
    assert_eq!(entry["bytes"].as_u64(), Some(body.len() as u64), "{entry:#}");
    assert!(entry["duration_ms"].as_f64().unwrap() >= entry["first_byte_ms"].as_f64().unwrap(), "{entry:#}");
    assert!(entry["time"].as_str().unwrap().ends_with('Z') && entry.get("incomplete").is_none(), "{entry:#}");

    // The client address and the request ID are taken from the headers of a trusted proxy.
    let url = format!("http://{at}/second");
    let curl = ["-sf", "--http2-prior-knowledge", "--interface", "127.0.0.9", "-o", "/dev/null", "-d", "text", &url];
    let fields = ["-H", "x-forwarded-for: 198.51.100.7", "-H", "x-request-id: given-1"];
    assert!(require::command("curl").args(curl).args(fields).status().unwrap().success());
    let entry = wait_entry(&read, "/second");
    assert_eq!((&entry["request_id"], &entry["client"]), (&"given-1".into(), &"198.51.100.7".into()), "{entry:#}");
    assert_eq!((&entry["protocol"], &entry["method"]), (&"HTTP/2.0".into(), &"POST".into()), "{entry:#}");
    assert!(entry["bytes"].as_u64().unwrap() > 0 && entry["backend"] == "web-1", "{entry:#}");

    // Failures are logged regardless of the sample rate. The settings apply to open connections too.
    let config = fs::read_to_string(&lb.config).unwrap();
    fs::write(&lb.config, format!("{config}sample = \"0%\"\n")).unwrap();
    let (status, text) = run(&["reload", "--admin", &format!("unix:{}", lb.socket.display())]);
    assert!(status.success(), "{text}");
    assert_eq!(http_get(at, "a.example", "/well").unwrap().0, 200);
    origin.stop_listening();
    // Repeat until a request fails, because the balancer still has open connections to the application.
    let answer = || Some(send(at, "POST /fails", "content-length: 0\r\n").0).filter(|head| !head[0].contains(" 200 "));
    let head = eventually_within(PATIENCE, "the application is gone", read, answer);
    let entry = wait_entry(&read, "/fails");
    assert!(entry["status"].as_u64().unwrap() >= 502, "{entry:#}");
    assert!(head.contains(&format!("x-request-id: {}", entry["request_id"].as_str().unwrap())), "{head:?}");
    assert!(!read().contains("/well"), "{}", read());
    let responses = |class: &str| lb.metric(&format!("scrimp_app_responses_total{{app=\"web\",class=\"{class}\"}}"));
    assert_eq!(responses("5xx"), Some(1.0));
    let answered = responses("2xx").filter(|count| *count >= 3.0);
    assert!(answered.is_some(), "{:?}", lb.get("/metrics"));
    assert_eq!(lb.metric("scrimp_app_request_duration_seconds_count{app=\"web\"}"), answered);
    assert!(lb.end().success());
}

#[test]
fn standard_output_gets_lines_until_the_end() {
    let (cluster, origin) = (Cluster::new(), Origin::named("web"));
    let (at, mut lb, _backend) = start(&cluster, "file = \"journal\"\nformat = \"combined\"", origin.port());
    assert_eq!(http_get(at, "a.example", "/last").unwrap().0, 200);
    assert!(lb.end().success());
    let log = lb.log();
    let line = log.lines().find(|line| line.contains("/last")).unwrap_or_else(|| panic!("{log}"));
    assert!(
        line.starts_with("127.0.0.1 - - [") && line.ends_with("\"GET /last HTTP/1.1\" 200 3 \"-\" \"-\""),
        "{line}"
    );
}

/// Sends requests whose lines have about 1 KB each.
fn send_many(at: SocketAddr, count: usize) {
    let mut stream = TcpStream::connect(at).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let agent = "x".repeat(900);
    for number in 0..count {
        let request = format!("GET /{number} HTTP/1.1\r\nhost: a.example\r\nuser-agent: {agent}\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(b"\r\n\r\nweb") {
            let mut piece = [0; 1024];
            let length = stream.read(&mut piece).unwrap();
            assert!(length > 0, "closed after {number} requests");
            answer.extend_from_slice(&piece[..length]);
        }
    }
}

#[test]
fn log_never_passes_its_size() {
    const BYTES_MAX: u64 = 1 << 20;
    let (cluster, origin) = (Cluster::new(), Origin::named("web"));
    let file = cluster.path("requests.log");
    let (at, lb, _backend) = start(&cluster, &format!("file = {file:?}\nmax-size = \"1MiB\""), origin.port());
    let older = cluster.path("requests.log.1");
    let size = |path: &Path| path.metadata().map_or(0, |file| file.len());
    for round in 0..3 {
        send_many(at, 600);
        let sizes = [&file, &older].map(|path| size(path));
        assert!(sizes.iter().sum::<u64>() <= BYTES_MAX, "{sizes:?} in round {round}");
    }
    eventually("the last line is there", || {
        fs::read_to_string(&file).is_ok_and(|text| entries(&text).last().is_some_and(|last| last["path"] == "/599"))
    });
    let sizes = [&file, &older].map(|path| size(path));
    assert!(sizes.iter().sum::<u64>() <= BYTES_MAX && sizes[1] > BYTES_MAX / 4, "{sizes:?}");
    // Move the file, as a log rotation would. The balancer must create a new one.
    fs::rename(&file, cluster.path("moved.log")).unwrap();
    assert_eq!(http_get(at, "a.example", "/new").unwrap().0, 200);
    wait_entry(&|| fs::read_to_string(&file).unwrap_or_default(), "/new");
    assert_eq!(lb.metric("scrimp_request_log_lines_lost_total"), Some(0.0));
}

#[test]
fn requests_do_not_wait_for_a_log_that_hangs() {
    let (cluster, origin) = (Cluster::new(), Origin::named("web"));
    // Opening a pipe without a reader blocks, like a dead network disk.
    let pipe = cluster.pipe("pipe");
    let (at, mut lb, _backend) = start(&cluster, &format!("file = {pipe:?}"), origin.port());
    let lost = || lb.metric("scrimp_request_log_lines_lost_total").unwrap();
    let start = std::time::Instant::now();
    while lost() == 0.0 {
        send_many(at, 300);
        assert!(start.elapsed() < PATIENCE, "no line is lost");
    }
    promise::at_most("memory of a balancer whose request log hangs", lb.resident_kib() as f64, 60_000.0, "KiB");
    assert!(lb.end().success());
}
