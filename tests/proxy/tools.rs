//! Tests of the proxy with third-party programs: attacks by slowhttptest, a WebSocket client and server, and httplint,
//! which checks the proxy's own responses. `tests/install` installs them.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use scrimp_model::app::AppState;
use support::http_proxy::HttpProxy;
use support::recorder::{Recorder, Step};
use support::{
    Node, Origin, PATIENCE, Running, SAFE_TIMEOUT, closed_address, http_app, ok, promise, repository, require, until,
};

/// Prepares a Python command that can import `package`, which `tests/install` has installed in its own directory.
fn python(package: &str, arguments: &[&str]) -> Command {
    let mut command = require::command("python3");
    command.args(arguments).env("PYTHONPATH", require::tool(package)).env("PYTHONDONTWRITEBYTECODE", "1");
    command
}

#[test]
#[ignore = "interop: needs python3 and websockets"]
fn websocket_client_and_server_work_through_the_proxy() {
    let script = repository("tests/tools/websocket.py");
    let script = script.to_str().unwrap();
    let mut server =
        python("websockets", &[script, "serve"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut port = String::new();
    BufReader::new(server.stdout.as_mut().unwrap()).read_line(&mut port).unwrap();
    let server = Running(server);
    let proxy = HttpProxy::new(&[SocketAddr::from(([127, 0, 0, 1], port.trim().parse().unwrap()))]);
    let url = format!("ws://{}", proxy.address(proxy.port));
    let output = python("websockets", &[script, "client", &url]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains("passed 73"),
        "{text}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    proxy.until_all_closed();
    drop(server);
}

/// All timeouts of the proxy during an attack.
const DEADLINE: Duration = SAFE_TIMEOUT;
/// The promised additional time in which the proxy closes 1,000 connections. It is needed because the proxy keeps
/// reading for a while after it has sent an error.
const MARGIN: Duration = Duration::from_secs(5);
/// Time in which slowhttptest must have opened 1,000 connections.
const ARRIVAL_MAX: Duration = Duration::from_secs(30);

/// How often slowhttptest has reported so far that the service is available, and that it is not.
#[derive(Default)]
struct Verdicts {
    yes: AtomicUsize,
    no: AtomicUsize,
}

/// Attacks the proxy with 1,000 connections. Checks that other clients are served during the attack, and that the proxy
/// closes all attacking connections in time.
fn attack(mode: &[&str], path: &str) {
    let origin = Origin::http(|request| {
        let is_large = request.line.contains("/large");
        Some(ok(&"x".repeat(if is_large { 300_000 } else { 10 })))
    });
    let proxy = HttpProxy::with(&[origin.address], |config| {
        config.workers = 2;
        config.timeouts.first_byte = DEADLINE;
        config.timeouts.header = DEADLINE;
        config.timeouts.body_progress = DEADLINE;
        config.timeouts.idle = DEADLINE;
    });
    let counters = &proxy.counters;
    let url = format!("http://{}{path}", proxy.address(proxy.port));
    let start = Instant::now();
    // `stdbuf -oL` makes slowhttptest flush each line. Otherwise it would be killed before its output buffer fills, and
    // print nothing.
    let mut command = Command::new("stdbuf");
    command.arg("-oL").arg(require::program("slowhttptest")).args(mode);
    command.args(["-c", "1000", "-r", "500", "-l", "60", "-p", "2", "-v", "1", "-u", &url]);
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let mut child = Running(child.unwrap());
    let output = BufReader::new(child.0.stdout.take().unwrap());
    let verdicts = Arc::new(Verdicts::default());
    let reading = thread::spawn({
        let verdicts = Arc::clone(&verdicts);
        move || {
            let mut text = String::new();
            for line in output.lines().map_while(Result::ok) {
                let is_verdict = line.contains("service available");
                verdicts.yes.fetch_add(usize::from(is_verdict && line.contains("YES")), Ordering::SeqCst);
                verdicts.no.fetch_add(usize::from(is_verdict && line.contains("NO")), Ordering::SeqCst);
                text += &(line + "\n");
            }
            text
        }
    });
    let (mut slowest, mut requests) = (Duration::ZERO, 0);
    // When all attackers were connected, and how long after that the last one was disconnected. This uses the proxy's
    // own counters, because an attacker that reads slowly notices a closed connection late.
    let (mut all_connected, mut all_closed_after) = (None, None);
    // slowhttptest's first verdict comes before the attack begins, so wait for at least two.
    while all_closed_after.is_none() || verdicts.yes.load(Ordering::SeqCst) + verdicts.no.load(Ordering::SeqCst) < 2 {
        let begin = Instant::now();
        assert_eq!(proxy.get("/").status(), 200);
        slowest = slowest.max(begin.elapsed());
        requests += 1;
        // Give the proxy time to close this test's own connection, so that it does not count as an attacker's.
        thread::sleep(Duration::from_millis(20));
        let (closed, accepted) = (counters.connections_closed.get(), counters.connections.get());
        if accepted >= requests + 1000 {
            let all_connected = *all_connected.get_or_insert_with(Instant::now);
            if closed == accepted {
                all_closed_after.get_or_insert_with(|| all_connected.elapsed());
            }
            let limit = DEADLINE + MARGIN + PATIENCE;
            let is_in_time = all_closed_after.is_some() || all_connected.elapsed() < limit;
            assert!(is_in_time, "some attackers are still connected after {limit:?}: {counters:?}");
        }
        assert!(
            start.elapsed() < ARRIVAL_MAX + DEADLINE + MARGIN + PATIENCE,
            "slowhttptest has not attacked or not reported: {accepted} connections, {requests} of them from this test"
        );
    }
    drop(child);
    let text = reading.join().unwrap();
    let (yes, no) = (verdicts.yes.load(Ordering::SeqCst), verdicts.no.load(Ordering::SeqCst));
    println!(
        "{text}\nslowhttptest reported {yes} times that the service was available, and {no} times that it was not"
    );
    promise::time("closing all attackers", all_closed_after.unwrap(), DEADLINE + MARGIN);
    assert_eq!(no, 0, "probes of slowhttptest had no answer in 2 s");
    promise::time("the slowest request of another client", slowest, Duration::from_secs(3));
}

#[test]
#[ignore = "interop: needs slowhttptest"]
fn slowloris_attack_does_not_block_other_clients() {
    attack(&["-H", "-i", "1"], "/");
}

#[test]
#[ignore = "interop: needs slowhttptest"]
fn slowbody_attack_does_not_block_other_clients() {
    // Each attacker announces a Content-Length and sends a few bytes of the body every second.
    attack(&["-B", "-i", "1", "-x", "10"], "/");
}

#[test]
#[ignore = "interop: needs slowhttptest"]
fn slowread_attack_does_not_block_other_clients() {
    attack(&["-X", "-w", "512", "-y", "1024", "-n", "5", "-z", "32"], "/large");
}

#[test]
#[ignore = "interop: needs python3 and httplint"]
fn generated_error_responses_pass_httplint() {
    let silent = Recorder::new(|_| vec![Step::UntilEnd]);
    let proxy = HttpProxy::with(&[silent.address], |config| {
        config.timeouts.response = Duration::from_millis(100);
        config.timeouts.body_progress = Duration::from_millis(100);
        config.hold = Duration::ZERO;
    });
    let app = |name: &str, at| http_app(name, proxy.port, at, &[&format!("{name}.example")], "/");
    let nodes = [
        // Keep the application `web`, which had all hosts, with only one host. If it were removed, its route for all
        // hosts would stay for a minute.
        Node::new(1, vec![app("none", closed_address()), app("web", closed_address())]).with_state(AppState::Starting),
        Node::new(2, vec![app("refused", closed_address()), app("silent", silent.address)]),
    ];
    proxy.publish(&nodes);
    until("the applications are there", || proxy.get("/").status() == 404);
    let large = "x".repeat(40_000);
    let mut failures = Vec::new();
    for (request, status) in [
        ("GET / HTTP/1.1\r\nHost: unknown.example\r\n\r\n".to_owned(), 404),
        ("GET / HTTP/1.1\r\nHost: none.example\r\n\r\n".to_owned(), 503),
        ("GET / HTTP/1.1\r\nHost: refused.example\r\n\r\n".to_owned(), 502),
        ("GET / HTTP/1.1\r\nHost: silent.example\r\n\r\n".to_owned(), 504),
        ("GET / HTTP/1.1\r\n\r\n".to_owned(), 400),
        ("TRACE / HTTP/1.1\r\nHost: silent.example\r\n\r\n".to_owned(), 405),
        ("POST / HTTP/1.1\r\nHost: silent.example\r\nContent-Length: 5\r\n\r\n".to_owned(), 408),
        (format!("GET /{} HTTP/1.1\r\nHost: a\r\n\r\n", &large[..9000]), 414),
        ("POST / HTTP/1.1\r\nHost: silent.example\r\nExpect: x\r\nContent-Length: 5\r\n\r\n".to_owned(), 417),
        (format!("GET / HTTP/1.1\r\nHost: a\r\nA: {large}\r\n\r\n"), 431),
    ] {
        // httplint compares the response's date with the clock, so the request waits until Python has loaded it.
        let script = "from httplint.cli import main; print(flush=True); main()";
        let mut lint = python("httplint", &["-c", script, "--now"]);
        let mut lint = lint.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        BufReader::new(lint.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        let mut client = proxy.client();
        client.send(&request);
        let (mut message, mut raw) = client.reader.head().unwrap();
        assert_eq!(message.status(), status);
        client.reader.body(&mut message, support::reader::DefaultBody::UntilClose).unwrap();
        raw.extend_from_slice(&message.body);
        lint.stdin.take().unwrap().write_all(&raw).unwrap();
        let output = lint.wait_with_output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && text.contains("[GOOD]"),
            "{text}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        // httplint also warns about the meaning of some statuses, such as 414. Ignore that: the status is expected.
        let is_about_status =
            |line: &str| ["understand the request", "accept a URI this long"].iter().any(|words| line.contains(words));
        let is_problem = |line: &&str| (line.contains("[BAD]") || line.contains("[WARN]")) && !is_about_status(line);
        let problems: Vec<&str> = text.lines().filter(is_problem).collect();
        if !problems.is_empty() {
            failures.push(format!("{status}: {problems:?} in {}", String::from_utf8_lossy(&raw)));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
