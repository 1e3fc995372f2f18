//! Deploys: a drain closes connections that never finish by themselves, waits for all others, and loses no request.

mod connections;
mod departures;
mod last_backend;
mod several_machines;

use std::fs::{self, File};
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use support::node::{self, Cluster, Node, http_get};
use support::{Origin, PATIENCE, Running, Wire, eventually, eventually_within, free_port, ok, repository, require};

/// A WebSocket close frame with status 1012, "service restart".
const CLOSE_FRAME: &[u8] = b"\x88\x02\x03\xf4";
/// The example of a WebSocket handshake in RFC 6455, 1.3. HAProxy checks it.
const KEY: &str = "sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==";
const ACCEPT: &str = "sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";

/// Runs a command for a node. Returns its exit status and its output.
fn command(node: &Node, words: &[&str]) -> (Option<i32>, String) {
    let admin = format!("unix:{}", node.socket.display());
    let (status, text) = node::run(&[&words[..1], &["--admin", &admin], &words[1..]].concat());
    (status.code(), text)
}

/// Runs a command that must succeed without reaching its deadline.
#[track_caller]
fn succeed(node: &Node, words: &[&str]) {
    let (status, text) = command(node, words);
    assert!(status == Some(0) && !text.contains("not drained") && !text.contains("although"), "{status:?} {text}");
}

fn spec(name: &str, port: u16, listen: SocketAddr) -> String {
    format!("{name}:{port},listen={}", listen.port())
}

fn connect(listen: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(listen).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

fn get(listen: SocketAddr, path: &str) -> Wire {
    let mut client = Wire::new(connect(listen));
    client.send(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n"));
    client
}

fn upgrade(listen: SocketAddr, protocol: &str) -> Wire {
    let mut client = Wire::new(connect(listen));
    client.send(format!("GET /ws HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: {protocol}\r\n{KEY}\r\n\r\n"));
    assert_eq!(client.response().status(), 101);
    client
}

/// Waits until a balancer sees a backend that drains.
fn wait_draining(lb: &Node) {
    lb.wait_json("/v1/apps", "a backend drains", |apps| apps.to_string().contains(r#""state":"draining""#));
}

/// An application that accepts each upgrade. `/events` is an event stream. `/slow` and the second half of `/download`
/// wait for [`StreamingApp::release`]. Other paths respond with the application's name.
struct StreamingApp {
    origin: Origin,
    is_released: Arc<AtomicBool>,
    slow: Arc<AtomicUsize>,
}

impl StreamingApp {
    fn new(name: &'static str) -> Self {
        let (is_released, slow) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
        let shared = (Arc::clone(&is_released), Arc::clone(&slow));
        let origin = Origin::start(move |stream| {
            let _ = Self::serve(Wire::new(stream), name, &shared.0, &shared.1);
        });
        Self { origin, is_released, slow }
    }

    fn serve(mut wire: Wire, name: &str, is_released: &AtomicBool, slow: &AtomicUsize) -> std::io::Result<()> {
        const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n";
        let wait = || {
            slow.fetch_add(1, Ordering::SeqCst);
            support::until_within("the test releases the request", 3 * PATIENCE, || is_released.load(Ordering::SeqCst));
        };
        while let Some(request) = wire.request() {
            if let Some(protocol) = request.field("upgrade") {
                write!(
                    wire.stream,
                    "HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: {protocol}\r\n{ACCEPT}\r\n\r\n"
                )?;
                return wire.rest().map(drop);
            }
            match request.line.split(' ').nth(1) {
                Some("/events") => {
                    // One endless chunk, and each piece ends in the middle of an event.
                    write!(
                        wire.stream,
                        "{CHUNKED}content-type: text/event-stream; charset=utf-8\r\n\r\nffffff\r\ndata: "
                    )?;
                    loop {
                        wire.stream.write_all(b"tick\n\ndata: ")?;
                        thread::sleep(Duration::from_millis(50));
                    }
                }
                Some("/download") => {
                    write!(wire.stream, "{CHUNKED}\r\n5\r\nfirst\r\n")?;
                    wait();
                    wire.stream.write_all(b"4\r\nlast\r\n0\r\n\r\n")?;
                }
                path => {
                    if path == Some("/slow") {
                        wait();
                    }
                    wire.stream.write_all(&ok(name))?;
                }
            }
        }
        Ok(())
    }

    fn spec(&self, listen: SocketAddr) -> String {
        spec("web", self.origin.port(), listen)
    }

    /// Sends a request for `/slow` or `/download`, and returns when the application has it.
    fn begin(&self, listen: SocketAddr, path: &str) -> Wire {
        let before = self.slow.load(Ordering::SeqCst);
        let client = get(listen, path);
        eventually("the application has the request", || self.slow.load(Ordering::SeqCst) > before);
        client
    }

    fn release(&self) {
        self.is_released.store(true, Ordering::SeqCst);
    }
}

/// A client that sends one request after the other, and records the responses.
struct Visitor {
    answers: Arc<Mutex<Vec<String>>>,
    thread: thread::JoinHandle<()>,
    is_over: Arc<AtomicBool>,
}

impl Visitor {
    fn start(listen: SocketAddr) -> Self {
        let (answers, is_over) = (Arc::<Mutex<Vec<String>>>::default(), Arc::<AtomicBool>::default());
        let shared = (Arc::clone(&answers), Arc::downgrade(&is_over));
        let thread = thread::spawn(move || {
            while shared.1.upgrade().is_some_and(|is_over| !is_over.load(Ordering::SeqCst)) {
                let answer = match http_get(listen, "x", "/") {
                    Ok((200, name)) => name,
                    failure => format!("failed: {failure:?}"),
                };
                shared.0.lock().unwrap().push(answer);
                thread::sleep(Duration::from_millis(20));
            }
        });
        Self { answers, thread, is_over }
    }

    /// Waits for `count` more responses, and returns them.
    fn next(&self, count: usize) -> Vec<String> {
        let before = self.answers.lock().unwrap().len();
        let more = || Some(self.answers.lock().unwrap().get(before..before + count)?.to_vec());
        eventually_within(PATIENCE, "more requests are answered", String::new, more)
    }

    #[track_caller]
    fn assert_none_failed(self) {
        self.next(2);
        self.is_over.store(true, Ordering::SeqCst);
        self.thread.join().unwrap();
        let answers = self.answers.lock().unwrap();
        let failed: Vec<_> = answers.iter().filter(|answer| answer.starts_with("failed")).collect();
        assert!(failed.is_empty(), "{} of {} requests failed: {:?}", failed.len(), answers.len(), failed[0]);
    }
}

/// A process whose output is in a file.
struct Script {
    output: PathBuf,
    _process: Running,
}

impl Script {
    fn start(cluster: &Cluster, command: &mut Command) -> Self {
        let output = cluster.path(&format!("output-{}", fastrand::u64(..)));
        let process = command.stdin(Stdio::null()).stdout(File::create(&output).unwrap()).spawn().unwrap();
        Self { output, _process: Running(process) }
    }

    /// Starts `tests/tools/realtime.cjs`.
    fn realtime(cluster: &Cluster, arguments: &[&str]) -> Self {
        let mut node = require::command("node");
        node.env("NODE_PATH", require::tool("express").join("node_modules"));
        Self::start(cluster, node.arg(repository("tests/tools/realtime.cjs")).args(arguments))
    }

    /// Starts a WebSocket server, and its backend.
    fn realtime_backend(cluster: &Cluster, name: &str, listen: SocketAddr) -> (Self, Node) {
        let port = free_port();
        let server = Self::realtime(cluster, &["serve", &port.to_string(), name]);
        eventually("the server listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        (server, cluster.backend(name, &[&spec("web", port, listen)]))
    }

    /// Waits for the first `count` lines.
    fn lines(&self, count: usize) -> Vec<String> {
        let text = || fs::read_to_string(&self.output).unwrap();
        let lines =
            || (text().matches('\n').count() >= count).then(|| text().lines().take(count).map(str::to_owned).collect());
        eventually_within(PATIENCE, &format!("{count} lines"), text, lines)
    }
}
