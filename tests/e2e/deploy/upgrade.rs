//! Balancers that are stopped, restarted, reloaded and replaced by a new program while clients use them.
//!
//! The tests act as systemd: they open the sockets of a `.socket` unit, and read the balancer's notifications.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};
use rustix::process::{Pid, Signal, kill_process};
use support::application::Application;
use support::node::{self, Cluster, Node, Successor, Via, http_get};
use support::traffic::{Load, Traffic};
use support::{Origin, PATIENCE, Wire, eventually, program, require, short_or_full};

/// Sockets that this test opens for a balancer, like systemd for a service with a `.socket` unit.
struct Sockets(Vec<OwnedFd>);

impl Sockets {
    /// Keeps copies of these sockets, which all later children of this process inherit.
    fn keep(sockets: &[&dyn AsFd]) -> Self {
        // Use bash, because `sh` cannot redirect file descriptors above 9.
        require::program("bash");
        // Put the copies at 100 and above, because the shell overwrites the low file descriptors when it passes them
        // on.
        let copies = sockets.iter().map(|socket| fcntl_dupfd_cloexec(socket, 100).unwrap());
        let copies: Vec<OwnedFd> = copies.collect();
        copies.iter().for_each(|copy| fcntl_setfd(copy, FdFlags::empty()).unwrap());
        Self(copies)
    }

    /// Returns the command that starts a program with these sockets.
    fn under(&self) -> Vec<String> {
        let numbers = || self.0.iter().map(AsRawFd::as_raw_fd);
        let moved: String = numbers().zip(3..).map(|(from, to)| format!(" {to}<&{from}")).collect();
        let closed: String = numbers().map(|from| format!(" {from}<&-")).collect();
        let script = format!("LISTEN_PID=$$ LISTEN_FDS={} exec \"$@\"{moved}{closed}", self.0.len());
        ["bash", "-c", &script, "bash"].map(str::to_owned).to_vec()
    }
}

/// Two backends with an application each. The tests start the balancer.
struct TwoBackends {
    listen: SocketAddr,
    applications: [Application; 2],
    backends: Vec<Node>,
    /// Dropped last, so that the nodes of a failed test can print their logs.
    cluster: Cluster,
}

impl TwoBackends {
    /// Starts the applications, but no node.
    fn without_nodes() -> Self {
        let cluster = Cluster::new();
        let listen = cluster.listen();
        let applications = [(); 2].map(|()| {
            let mut application = Application::new(cluster.directory.path());
            application.start();
            application
        });
        Self { listen, applications, backends: Vec::new(), cluster }
    }

    fn start() -> Self {
        let mut site = Self::without_nodes();
        for (name, at) in [("a", 0), ("b", 1)] {
            let spec = format!("web:{},listen={}", site.applications[at].port, site.listen.port());
            site.backends.push(site.cluster.backend(name, &[&spec]));
        }
        site
    }

    /// Sends requests while `change` runs. Fails unless each gets its response.
    fn use_during(&self, change: impl FnOnce()) {
        // Send no slow requests in a short run: each would take as long as the rest of the test.
        let traffic = Traffic::start(&[self.listen], Load { slow_every: short_or_full(0, 500), ..Load::light() });
        traffic.wait_for(100);
        change();
        traffic.wait_for(100);
        let account = traffic.stop(&self.applications);
        println!("{account}");
        account.check_all_succeeded();
    }

    /// Fails if a backend has seen a balancer leave or fail.
    fn check_nobody_left(&self) {
        for backend in &self.backends {
            let log = backend.log();
            let is_departure = |line: &&str| {
                line.contains("balancer lb") && ["left", "is down"].iter().any(|word| line.contains(word))
            };
            assert_eq!(log.lines().find(is_departure), None, "{log}");
            assert!(!log.contains("alone"), "{log}");
        }
    }
}

/// A balancer whose service manager is this test.
struct Service {
    node: Node,
    notices: UnixDatagram,
    /// The main process of the service.
    process: Pid,
    /// A symbolic link to the program.
    program: PathBuf,
}

impl Service {
    fn start(site: &mut TwoBackends, lb: &str) -> Self {
        let cluster = &mut site.cluster;
        let (program, socket) = (cluster.path("scrimp"), cluster.path("notify"));
        symlink(support::program(), &program).unwrap();
        // Copy with `cp`: a file that is open for writing cannot be executed, and with `fs::copy` a child of another
        // test could inherit it.
        assert!(Command::new("cp").arg(&program).arg(cluster.path("scrimp-2")).status().unwrap().success());
        let notices = UnixDatagram::bind(&socket).unwrap();
        notices.set_read_timeout(Some(PATIENCE)).unwrap();
        cluster.env.push(("NOTIFY_SOCKET".to_owned(), socket.display().to_string()));
        cluster.program.clone_from(&program);
        let node = cluster.balancer_at(cluster.ip, "lb", lb, &["--bind", &cluster.listen().to_string()]);
        cluster.env.pop();
        let process = Pid::from_child(&node.child);
        let service = Self { node, notices, process, program };
        service.wait_notice("READY=1");
        service.node.wait_ready_backends("web", site.backends.len().max(1));
        service
    }

    /// Waits for a notification with a line that begins with `start`, and returns the whole notification.
    fn wait_notice(&self, start: &str) -> String {
        loop {
            let mut bytes = [0; 1000];
            let length = self.notices.recv(&mut bytes).unwrap_or_else(|error| panic!("no {start}: {error}"));
            let text = String::from_utf8_lossy(&bytes[..length]).into_owned();
            if text.lines().any(|line| line.starts_with(start)) {
                return text;
            }
        }
    }

    /// Makes the program's path lead to another file.
    fn install(&self, file: &str) {
        let new = self.program.with_extension("new");
        symlink(file, &new).unwrap();
        fs::rename(new, &self.program).unwrap();
    }

    /// Runs `scrimp reload`, and returns whether it succeeded, and its output.
    fn reload(&self) -> (bool, String) {
        let (status, text) = node::run(&["reload", "--admin", &format!("unix:{}", self.node.socket.display())]);
        (status.success(), text)
    }

    /// Waits until a new process has become the main process of the service.
    fn wait_upgraded(&mut self) {
        let notice = self.wait_notice("MAINPID=");
        assert!(notice.contains("WATCHDOG=1"), "upgrades in quick succession would starve the watchdog: {notice}");
        let process =
            notice.lines().find_map(|line| Pid::from_raw(line.strip_prefix("MAINPID=")?.parse().ok()?)).unwrap();
        assert_ne!(process, self.process);
        self.process = process;
        self.wait_notice("READY=1");
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.node.child.kill();
        // Kill the processes from upgrades too. They are not children of this test, so find them by the test's
        // directory in their command line.
        let directory = self.program.parent().unwrap().display().to_string();
        for process in fs::read_dir("/proc").unwrap().flatten() {
            let line = fs::read(process.path().join("cmdline")).unwrap_or_default();
            let id = process.file_name().to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw);
            if let Some(id) = id.filter(|_| String::from_utf8_lossy(&line).contains(&directory)) {
                let _ = kill_process(id, Signal::KILL);
            }
        }
    }
}

/// The size of a download.
const DOWNLOAD_BYTES: usize = 100_000_000;
/// The content of a download repeats after this many bytes.
const PERIOD: usize = 251 * 1000;
/// The most bytes of a download that are sent or received at once.
const PART_BYTES: usize = 50_000;

/// Returns a buffer in which each part of a download starts at its position modulo [`PERIOD`].
fn content() -> Vec<u8> {
    (0..PERIOD + PART_BYTES).map(|at| (at / 1000 % 251) as u8).collect()
}

/// A WebSocket and a download that stay open until `finish`.
struct LongConnections {
    tunnel: TcpStream,
    download: Option<JoinHandle<usize>>,
    may_end: Arc<AtomicBool>,
    backend: Node,
    _origin: Origin,
}

impl LongConnections {
    fn open(site: &TwoBackends, lb: &Node) -> Self {
        let may_end = Arc::new(AtomicBool::new(false));
        let is_last = Arc::clone(&may_end);
        let origin = Origin::start(move |stream| answer_at_length(stream, &is_last));
        let listen = site.listen.port();
        let spec = format!("long:{},listen={listen},domain=long.example", origin.port());
        let echo = format!("echo:{}/udp,listen={listen}", start_udp_echo());
        let backend = site.cluster.backend("long", &[&spec, &echo]);
        lb.wait_ready_backends("long", 1);
        lb.wait_ready_backends("echo", 1);
        let open = |path: &str, fields: &str| {
            let mut stream = TcpStream::connect(site.listen).unwrap();
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            write!(stream, "GET /{path} HTTP/1.1\r\nhost: long.example\r\n{fields}\r\n").unwrap();
            let head = read_head(&mut stream);
            (stream, head)
        };
        let (tunnel, head) = open("tunnel", "connection: upgrade\r\nupgrade: websocket\r\n");
        assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
        let (mut stream, head) = open("download", "");
        assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
        let download = thread::spawn(move || {
            let (mut received, mut bytes, content) = (0, vec![0; PART_BYTES], content());
            while received < DOWNLOAD_BYTES {
                let count = stream.read(&mut bytes).unwrap();
                assert!(count > 0, "the download ended after {received} bytes");
                assert!(bytes[..count] == content[received % PERIOD..][..count], "wrong bytes after {received}");
                received += count;
            }
            received
        });
        Self { tunnel, download: Some(download), may_end, backend, _origin: origin }
    }

    /// Drains the backend of these connections. Returns whether no balancer uses it any more, and the output.
    fn drain(&self, limit: &str) -> (bool, String) {
        let admin = format!("unix:{}", self.backend.socket.display());
        let (status, text) = node::run(&["drain", "--deadline", limit, "--admin", &admin]);
        (status.success(), text)
    }

    fn use_tunnel(&mut self) {
        self.tunnel.write_all(b"still here").unwrap();
        let mut echo = [0; 10];
        self.tunnel.read_exact(&mut echo).unwrap();
        assert_eq!(&echo, b"still here");
    }

    /// Waits for the end of the download.
    fn finish(&mut self) {
        let download = self.download.take().unwrap();
        assert!(!download.is_finished(), "the download ended too early");
        self.may_end.store(true, Ordering::Relaxed);
        assert_eq!(download.join().unwrap(), DOWNLOAD_BYTES);
        let _ = self.tunnel.shutdown(Shutdown::Both);
    }
}

/// Reads the head of a message, and no byte after it. Returns an incomplete head if the connection closes.
fn read_head(stream: &mut TcpStream) -> String {
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\r\n\r\n") && stream.read_exact(&mut byte).is_ok() {
        head.push(byte[0]);
    }
    String::from_utf8(head).unwrap()
}

/// Serves a WebSocket that echoes, or a large file. Sends the file slowly until `is_last`, then as fast as possible.
fn answer_at_length(mut stream: TcpStream, is_last: &AtomicBool) {
    if read_head(&mut stream).starts_with("GET /tunnel ") {
        stream
            .write_all(b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
            .unwrap();
        let _ = std::io::copy(&mut stream.try_clone().unwrap(), &mut stream);
        return;
    }
    // Ignore a failed write: health checks connect and close without a request.
    let _ = write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {DOWNLOAD_BYTES}\r\n\r\n");
    let (mut sent, content) = (0, content());
    while sent < DOWNLOAD_BYTES {
        let is_last = is_last.load(Ordering::Relaxed);
        let part = (DOWNLOAD_BYTES - sent).min(if is_last { PART_BYTES } else { 1000 });
        if stream.write_all(&content[sent % PERIOD..][..part]).is_err() {
            return;
        }
        sent += part;
        if !is_last {
            thread::sleep(Duration::from_millis(5));
        }
    }
}

#[test]
#[ignore = "slow: reloads and upgrades under load, and a download of 100 MB"]
fn caddy_7222_reloads_and_upgrades_fail_no_request() {
    reload_and_upgrade(Via::Direct);
}

#[test]
#[ignore = "slow: reloads and upgrades under load, and a download of 100 MB"]
fn reloads_and_upgrades_fail_no_request_in_the_tunnel() {
    reload_and_upgrade(Via::Tunnel);
}

fn reload_and_upgrade(via: Via) {
    let mut site = TwoBackends::start();
    let mut lb = Service::start(&mut site, via.setting());
    let mut long = LongConnections::open(&site, &lb.node);
    [("web", 2), ("long", 1), ("echo", 1)].into_iter().for_each(|(app, count)| lb.node.wait_ready_via(app, count, via));
    let config = fs::read_to_string(&lb.node.config).unwrap();
    site.use_during(|| {
        for round in 0..short_or_full(10, 200) {
            fs::write(&lb.node.config, format!("{config}[lb.limits]\nconnections = {}\n", 2000 + round)).unwrap();
            let (is_done, text) = lb.reload();
            assert!(is_done, "{text}");
        }
        for round in 0..short_or_full(3, 20) {
            let began = Instant::now();
            if round % 2 == 0 {
                lb.install(["scrimp-2", &program()][round / 2 % 2]);
                let (is_done, text) = lb.reload();
                assert!(is_done && text.contains("has replaced the old one"), "{text}");
            } else {
                kill_process(lb.process, Signal::USR2).unwrap();
            }
            lb.wait_upgraded();
            check_udp(site.listen);
            println!("upgrade {round} took {:?}", began.elapsed());
        }
    });
    // The first process still holds the long connections. The newest process must count them when their backend drains.
    long.use_tunnel();
    eventually("the last process counts connections of the first", || {
        let (is_drained, text) = long.drain("1s");
        assert!(!is_drained, "{text}");
        // The drain closes the WebSocket, and waits for the download.
        text.contains("balancer lb still has 1 open")
    });
    long.finish();
    let (is_drained, text) = long.drain("20s");
    assert!(is_drained, "{text}");
    site.check_nobody_left();
    lb.node.wait_ready_via("web", 2, via);
    assert!(lb.node.wait_end().success(), "the first process ends when its connections have ended");
}

#[test]
fn upgrades_fail_no_request_through_the_tunnel() {
    let mut site = TwoBackends::start();
    let mut lb = Service::start(&mut site, Via::Tunnel.setting());
    let mut long = LongConnections::open(&site, &lb.node);
    let origin = Origin::named("uploaded");
    let _slow = site
        .cluster
        .backend("slow", &[&format!("slow:{},listen={},domain=slow.example", origin.port(), site.listen.port())]);
    lb.node.wait_ready_via("slow", 1, Via::Tunnel);
    let mut upload = TcpStream::connect(site.listen).unwrap();
    upload
        .write_all(b"POST / HTTP/1.1\r\nhost: slow.example\r\ncontent-length: 2\r\nconnection: close\r\n\r\na")
        .unwrap();
    site.use_during(|| {
        for _ in 0..2 {
            kill_process(lb.process, Signal::USR2).unwrap();
            lb.wait_upgraded();
        }
    });
    // The first process needs a backend connection only now, when the newest process already owns the tunnels.
    upload.write_all(b"b").unwrap();
    assert_eq!(Wire::new(upload).response().text(), "uploaded");
    long.use_tunnel();
    long.finish();
    site.check_nobody_left();
}

#[test]
fn upgrade_keeps_applications_of_the_machine_in_use() {
    // Advertise 127.0.0.1, where the application listens. `Service` binds the gossip to another address.
    const NODE: &str = "[node]\nadvertise = \"127.0.0.1\"\n";
    let mut site = TwoBackends::without_nodes();
    let (port, listen) = (site.applications[0].port, site.listen.port());
    let mut lb =
        Service::start(&mut site, &format!("[[app]]\nname = \"web\"\nport = {port}\nlisten = {listen}\n{NODE}"));
    let upgrade = |lb: &mut Service| {
        kill_process(lb.process, Signal::USR2).unwrap();
        lb.wait_upgraded();
    };
    site.use_during(|| (0..2).for_each(|_| upgrade(&mut lb)));
    let (status, text) = node::run(&["drain", "--admin", &format!("unix:{}", lb.node.socket.display())]);
    assert!(status.success(), "{text}");
    upgrade(&mut lb);
    let is_drained = |apps: &serde_json::Value| apps["apps"][0]["backends"][0]["state"] == "draining";
    lb.node.wait_json("/v1/apps", "the application stays drained", is_drained);
}

#[test]
#[ignore = "slow: waits 10 s for a program that hangs"]
fn program_that_does_not_get_ready_changes_nothing() {
    let mut site = TwoBackends::start();
    let mut lb = Service::start(&mut site, "");
    let members = lb.node.json("/v1/members")["members"].clone();
    assert!(members[0]["id"].is_string(), "{members}");
    let config = fs::read_to_string(&lb.node.config).unwrap();
    for (name, script) in [("ends", "#!/bin/sh\nexit 3\n"), ("hangs", "#!/bin/sh\nexec sleep 1000\n")] {
        let path = site.cluster.path(name);
        fs::write(&path, script).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    site.use_during(|| {
        for (program, config, reason) in [
            ("ends", config.clone(), "it exited (exit status: 3)"),
            ("scrimp-2", format!("{config}colour = 1\n"), "colour"),
            ("missing", config.clone(), "it cannot be started"),
            ("hangs", config.clone(), "it was not ready within 10s"),
        ] {
            fs::write(&lb.node.config, config).unwrap();
            lb.install(program);
            if program == "missing" {
                kill_process(lb.process, Signal::USR2).unwrap();
            } else {
                let (is_done, text) = lb.reload();
                assert!(!is_done && text.contains(reason), "{program}: {text}");
            }
            let problem = lb.node.wait_problem(&["could not replace this process", reason]);
            eventually("the log names the problem", || lb.node.log().contains(&problem));
        }
    });
    let left: Vec<String> =
        site.backends.iter().map(Node::log).filter(|log| log.contains("balancer lb left")).collect();
    assert_eq!(left, Vec::<String>::new());
    assert_eq!(lb.node.json("/v1/members")["members"][0]["id"], members[0]["id"]);
    lb.install("scrimp-2");
    assert!(lb.reload().0);
    lb.wait_upgraded();
    lb.node.wait_ready().wait_no_problem();
    site.check_nobody_left();
}

#[test]
fn watchdog_of_the_service_manager_hears_from_the_newest_process() {
    let mut site = TwoBackends::start();
    // This yields a watchdog notification every 6 s. The socket holds 10 unread ones, and then blocks the balancer.
    site.cluster.env.push(("WATCHDOG_USEC".to_owned(), "24000000".to_owned()));
    let mut lb = Service::start(&mut site, "");
    lb.wait_notice("WATCHDOG=1");
    lb.install("scrimp-2");
    assert!(lb.reload().0);
    lb.wait_upgraded();
    // Notifications do not identify their sender, so discard all that the old process may have sent.
    assert!(lb.node.wait_end().success());
    lb.notices.set_nonblocking(true).unwrap();
    while lb.notices.recv(&mut [0; 1000]).is_ok() {}
    lb.notices.set_nonblocking(false).unwrap();
    lb.wait_notice("WATCHDOG=1");
}

#[test]
fn stopped_balancer_answers_a_client_that_was_idle() {
    /// How long a draining balancer waits for the next request on a connection.
    const WAIT: Duration = Duration::from_secs(1);
    let site = TwoBackends::start();
    let mut lb = site.cluster.balancer("lb", "");
    lb.wait_ready_backends("web", 2);
    let [mut client, mut silent] = [(); 2].map(|()| TcpStream::connect(site.listen).unwrap());
    let request = b"GET /1/0 HTTP/1.1\r\nhost: x\r\n\r\n";
    for client in [&mut client, &mut silent] {
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        client.write_all(request).unwrap();
        assert!(!read_head(client).to_ascii_lowercase().contains("connection: close"));
        client.read_exact(&mut [0]).unwrap();
    }
    let stopped = Instant::now();
    lb.signal(Signal::TERM);
    eventually("the balancer drains", || TcpStream::connect(site.listen).is_err());
    thread::sleep((WAIT / 2).saturating_sub(stopped.elapsed()));
    client.write_all(request).unwrap();
    // The balancer may close the connection only if this thread has stalled beyond the wait.
    let is_late = stopped.elapsed() >= WAIT;
    let head = read_head(&mut client).to_ascii_lowercase();
    let is_last_answer = head.starts_with("http/1.1 200 ") && head.contains("connection: close");
    assert!(is_last_answer || is_late && head.is_empty(), "{head}");
    assert_eq!(silent.read(&mut [0]).unwrap(), 0);
    assert!(stopped.elapsed() >= WAIT, "an idle connection was closed after {:?}", stopped.elapsed());
    assert!(lb.wait_end().success());
}

#[test]
#[ignore = "needs bash"]
fn restarts_with_sockets_from_systemd_fail_no_request() {
    restart_with_sockets(Via::Direct);
}

#[test]
#[ignore = "needs bash"]
fn restarts_with_sockets_from_systemd_fail_no_request_in_the_tunnel() {
    restart_with_sockets(Via::Tunnel);
}

fn restart_with_sockets(via: Via) {
    let mut site = TwoBackends::start();
    let sockets = Sockets::keep(&[&TcpListener::bind(site.listen).unwrap()]);
    site.cluster.under = sockets.under();
    let start = || {
        // On a busy machine, the backends need seconds to find the new process and to dial it.
        let lb = site.cluster.balancer("lb", &format!("hold = '15s'\ntimeouts.connect = '15s'\n{}", via.setting()));
        lb.wait_ready();
        lb
    };
    let mut lb = start();
    lb.wait_ready_via("web", 2, via);
    site.use_during(|| {
        for round in 0..short_or_full(3, 20) {
            let began = Instant::now();
            assert!(lb.end().success());
            let ended = began.elapsed();
            lb = start();
            println!("restart {round}: ended after {ended:?}, ready after {:?}", began.elapsed());
        }
    });
}

/// Starts an application that echoes datagrams, and returns its port.
fn start_udp_echo() -> u16 {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = socket.local_addr().unwrap().port();
    thread::spawn(move || {
        let mut bytes = [0; 100];
        while let Ok((length, from)) = socket.recv_from(&mut bytes) {
            let _ = socket.send_to(&bytes[..length], from);
        }
    });
    port
}

/// Sends a datagram of each of 20 clients, and fails unless each is echoed. The kernel spreads clients over all sockets
/// of a port, so this finds a socket that is never read.
fn check_udp(listen: SocketAddr) {
    for _ in 0..20 {
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        client.send_to(b"hello", listen).unwrap();
        assert_eq!(client.recv(&mut [0; 100]).unwrap(), 5);
    }
}

/// Covers the cases in which other proxies have had bugs: two ports in one unit, IPv6, UDP and unix sockets.
#[test]
#[ignore = "needs bash, and namespaces for IPv6"]
fn traefik_9891_sockets_from_systemd_are_known_by_their_address() {
    require::sandbox();
    let mut cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::http_line("a"));
    let udp_port = start_udp_echo();
    let (v4, udp) = (TcpListener::bind(listen).unwrap(), UdpSocket::bind(listen).unwrap());
    let gossip = TcpListener::bind("127.0.0.1:0").unwrap();
    let gossip_at = gossip.local_addr().unwrap();
    let gossip_udp = UdpSocket::bind(gossip_at).unwrap();
    let admin = UnixListener::bind(cluster.path("lb.sock")).unwrap();
    let v6 = TcpListener::bind(("::1", listen.port())).unwrap();
    let unused = TcpListener::bind(cluster.listen()).unwrap();
    let sockets = Sockets::keep(&[&gossip, &admin, &v4, &gossip_udp, &udp, &unused, &v6]);
    cluster.under = sockets.under();
    let bind = [listen.ip().to_string(), "::1".to_owned()];
    // This test holds all of these ports, so the balancer cannot open them itself.
    let mut lb = cluster.start("lb", "lb", &format!("[lb]\nbind = {bind:?}"), &["--bind", &gossip_at.to_string()]);
    lb.wait_ready();
    let unused = unused.local_addr().unwrap();
    let unused = thread::spawn(move || http_get(unused, "x", "/"));
    cluster.under.clear();
    let web = format!("web:{},listen={}", origin.port(), listen.port());
    let udp_app = format!("echo:{udp_port}/udp,listen={}", listen.port());
    let _backend = cluster.backend("a", &[&web, &udp_app]);
    lb.wait_ready_backends("web", 1);
    lb.wait_ready_backends("echo", 1);
    assert_eq!(http_get(listen, "x", "/").unwrap().0, 200);
    assert_eq!(http_get(v6.local_addr().unwrap(), "x", "/").unwrap().0, 200);
    check_udp(listen);
    assert_eq!(unused.join().unwrap().unwrap().0, 404, "no application uses this port");
    assert!(lb.end().success());
    assert!(cluster.path("lb.sock").exists(), "the file of systemd's admin socket is gone");
}

#[test]
fn balancer_starts_after_a_crash_while_a_replaced_process_has_connections() {
    let (cluster, echo) = (Cluster::new(), Origin::echo());
    let (listen, lb) = (cluster.listen(), cluster.balancer("lb", ""));
    let _backend = cluster.backend("a", &[&format!("echo:{}/tcp,listen={}", echo.port(), listen.port())]);
    let connect = || {
        let mut stream = TcpStream::connect(listen).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(b"?").and_then(|()| stream.read_exact(&mut [0])).ok().map(|()| stream)
    };
    eventually("the application is served", || connect().is_some());
    let _open = connect().unwrap();
    drop(Successor::alongside(&lb));
    eventually("no process listens", || TcpStream::connect(listen).is_err());
    let _restarted = cluster.balancer("lb", "");
    eventually("the application is served again", || connect().is_some());
}
