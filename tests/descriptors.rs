//! Tests the proxy without free file descriptors. The limit applies to a whole process, so this is a separate test
//! binary with a single test, which runs all parts one after another.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use scrimp_model::app::Protocol;
use support::{
    Node, Origin, SOON, TestProxy, Wire, app, http_app, is_ended, ok, promise, read_exactly, tcp_app, until,
};

#[test]
fn proxy_recovers_after_running_out_of_descriptors() {
    // The first runtime of a process opens descriptors for signals, which stay open.
    drop(tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap());
    let count = || ["/proc/self/fd", "/proc/self/task"].map(|path| std::fs::read_dir(path).unwrap().count());
    let before = count();
    for part in [
        accepts_pause_until_descriptors_are_free,
        bulk_data_is_copied_without_descriptors_for_a_pipe,
        idle_backend_connection_is_closed_for_a_new_one,
        quiet_udp_flow_is_ended_for_a_new_one,
    ] {
        part();
        until("the dropped proxy has closed its descriptors and ended its threads", || count() == before);
    }
}

fn accepts_pause_until_descriptors_are_free() {
    let proxy = TestProxy::with(|config| config.limits.connections = Some(10_000));
    let (port, origin) = (proxy.free_port(), Origin::greeting("a"));
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    proxy.settle();
    // Proxy and clients are one process. Create the clients' sockets first, so that only the proxy runs out.
    let stat = File::open("/proc/self/stat").unwrap();
    let used = std::fs::read_dir("/proc/self/fd").unwrap().count() as u64;
    let hard = getrlimit(Resource::Nofile).maximum;
    let clients: Vec<socket2::Socket> =
        (0..60).map(|_| socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap()).collect();
    setrlimit(Resource::Nofile, Rlimit { current: Some(used + 60 + 30), maximum: hard }).unwrap();
    for client in &clients {
        client.connect(&proxy.address(port).into()).unwrap();
    }
    until("accepts fail", || proxy.counters.accept_failures.get() > 0);
    // After a failed accept, each of the two workers backs off for 10 to 50 ms instead of retrying at once.
    let (start, accepted) = (Instant::now(), proxy.counters.connections.get());
    let before = (proxy.counters.accept_failures.get(), cpu_time(&stat));
    std::thread::sleep(Duration::from_millis(500));
    let (failures, used) = (proxy.counters.accept_failures.get() - before.0, cpu_time(&stat) - before.1);
    let (took, accepted) = (start.elapsed(), proxy.counters.connections.get() - accepted);
    // A client that gets no backend frees its file descriptor. The next accept succeeds, and the backoff restarts at 10
    // ms.
    let limit = 80.0 * took.as_secs_f64() + 2.0 * accepted as f64;
    assert!((failures as f64) < limit, "accepts are retried too often: {failures} in {took:?}, {accepted} succeeded");
    drop(clients);
    setrlimit(Resource::Nofile, Rlimit { current: hard, maximum: hard }).unwrap();
    promise::time("CPU time in 500 ms without descriptors", used, Duration::from_millis(250));
    until("the proxy serves again", || {
        TcpStream::connect(proxy.address(port)).is_ok_and(|client| {
            client.set_read_timeout(Some(SOON)).unwrap();
            (&client).read_exact(&mut [0]).is_ok()
        })
    });
    assert_eq!(read_exactly(&proxy.connect(port), 1), b"a");
}

/// Counts the pipes that this process has open.
fn pipes() -> usize {
    let fds = std::fs::read_dir("/proc/self/fd").unwrap();
    let is_pipe = |to: PathBuf| to.to_string_lossy().starts_with("pipe:");
    fds.filter(|fd| std::fs::read_link(fd.as_ref().unwrap().path()).is_ok_and(is_pipe)).count()
}

/// Waits until this process has opened and closed no descriptor for 200 ms: threads of earlier connections close theirs
/// a little later.
fn until_descriptors_rest() {
    let count = || std::fs::read_dir("/proc/self/fd").unwrap().count();
    let (mut last, mut since) = (count(), Instant::now());
    while since.elapsed() < Duration::from_millis(200) {
        std::thread::sleep(Duration::from_millis(10));
        if count() != last {
            (last, since) = (count(), Instant::now());
        }
    }
}

/// The proxy moves bulk data through a pipe (splice), and copies it if no pipe can be opened.
fn bulk_data_is_copied_without_descriptors_for_a_pipe() {
    const BYTES: usize = 4 * 1024 * 1024;
    let proxy = TestProxy::new();
    let origin = Origin::start(|mut stream| {
        while stream.read_exact(&mut [0]).is_ok() {
            stream.write_all(&vec![7; BYTES]).unwrap();
        }
    });
    let port = proxy.free_port();
    proxy.publish_and_open(&[Node::new(1, vec![tcp_app(port, origin.address)])], port);
    proxy.settle();
    let mut client = proxy.connect(port);
    let mut ask = || {
        client.write_all(b"?").unwrap();
        assert!(read_exactly(&client, BYTES).iter().all(|byte| *byte == 7));
    };
    until("the proxy is connected to the backend", || origin.accepted() == 2);
    until_descriptors_rest();
    let before = pipes();
    let exhausted = Exhausted::new();
    ask();
    drop(exhausted);
    assert_eq!(pipes(), before);
    ask();
    assert!(pipes() > before, "a pipe is used when there are descriptors");
}

/// Occupies all free descriptors until it is dropped.
struct Exhausted(Vec<File>);

impl Exhausted {
    fn new() -> Self {
        let hard = getrlimit(Resource::Nofile).maximum;
        let used = std::fs::read_dir("/proc/self/fd").unwrap().count() as u64;
        setrlimit(Resource::Nofile, Rlimit { current: Some(used + 10), maximum: hard }).unwrap();
        Self(std::iter::from_fn(|| File::open("/dev/null").ok()).collect())
    }
}

impl Drop for Exhausted {
    fn drop(&mut self) {
        let hard = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: hard, maximum: hard }).unwrap();
        self.0.clear();
    }
}

fn idle_backend_connection_is_closed_for_a_new_one() {
    let proxy = TestProxy::with(|config| config.workers = 1);
    let (port, origins) = (proxy.free_port(), [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap()));
    let app = |name: &str, origin: &TcpListener| {
        http_app(name, port, origin.local_addr().unwrap(), &[&format!("{name}.example")], "/")
    };
    proxy.publish_and_open(&[Node::new(1, vec![app("a", &origins[0]), app("b", &origins[1])])], port);
    proxy.settle();
    let mut client = Wire::new(proxy.connect(port));
    let ask = |client: &mut Wire, name: &str| client.send(format!("GET / HTTP/1.1\r\nHost: {name}.example\r\n\r\n"));
    // Accepts a new connection from the proxy and responds to the request on it.
    let answer = |client: &mut Wire, origin: &TcpListener, text: &str| {
        let mut wire = Wire::new(origin.accept().unwrap().0);
        wire.request().unwrap();
        wire.send(ok(text));
        assert_eq!(client.response().text(), text);
        wire
    };
    ask(&mut client, "a");
    let idle = answer(&mut client, &origins[0], "a");
    let exhausted = Exhausted::new();
    ask(&mut client, "b");
    until("the proxy closes the idle connection", || is_ended(&idle.stream));
    drop(exhausted);
    answer(&mut client, &origins[1], "b");
    ask(&mut client, "a");
    answer(&mut client, &origins[0], "a again");
}

fn quiet_udp_flow_is_ended_for_a_new_one() {
    let proxy = TestProxy::with(|config| config.workers = 1);
    let (port, server) = (proxy.free_port(), UdpSocket::bind("127.0.0.1:0").unwrap());
    server.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    proxy.publish(&[Node::new(1, vec![app("dns", Protocol::Udp, port, server.local_addr().unwrap())])]);
    proxy.until_bound(port);
    let clients = ["a", "b"].map(|name| (UdpSocket::bind("127.0.0.1:0").unwrap(), name));
    let reaches_server = |(client, name): &(UdpSocket, &str)| {
        client.send_to(name.as_bytes(), proxy.address(port)).unwrap();
        let mut received = [0; 10];
        server.recv(&mut received).is_ok_and(|length| &received[..length] == name.as_bytes())
    };
    until("the first client has a flow", || reaches_server(&clients[0]));
    let exhausted = Exhausted::new();
    until("the second client has a flow", || reaches_server(&clients[1]));
    drop(exhausted);
}

/// Reads the CPU time of this process so far from its open `/proc/self/stat`.
fn cpu_time(stat: &File) -> Duration {
    let mut text = [0; 1024];
    let length = stat.read_at(&mut text, 0).unwrap();
    let text = std::str::from_utf8(&text[..length]).unwrap();
    let fields: Vec<&str> = text.rsplit(')').next().unwrap().split_whitespace().collect();
    // utime and stime, in ticks of 10 ms.
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    Duration::from_millis(ticks * 10)
}
