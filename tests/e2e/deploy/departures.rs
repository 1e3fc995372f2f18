//! Backends that are drained, restarted and killed while clients send requests.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use support::application::Application;
use support::node::{self, Cluster, Node, Via};
use support::traffic::{Account, Load, Traffic};
use support::{Origin, PATIENCE, promise, require, short_or_full, traffic};

/// Returns how many requests a test with several departures must send at least.
fn requests_min() -> u64 {
    short_or_full(0, 100_000)
}

/// The default of `lb.hold`: how long a balancer holds a request for which it has no backend.
const HOLD: Duration = Duration::from_secs(5);

/// Two balancers, and backends with an application each.
struct BalancerPair {
    balancers: [Node; 2],
    listen: [SocketAddr; 2],
    via: Via,
    cluster: Cluster,
}

impl BalancerPair {
    fn new(via: Via) -> Self {
        Self::with_settings(via, "")
    }

    /// Starts balancers that hold requests for 15 s. That is enough for a restart on a busy machine, where the
    /// handshakes for a burst of clients also take seconds.
    fn with_long_hold(via: Via) -> Self {
        Self::with_settings(via, "hold = '15s'\ntimeouts.connect = '10s'")
    }

    /// Starts balancers with these settings of `[lb]`.
    fn with_settings(via: Via, settings: &str) -> Self {
        let settings = format!("{}{settings}", via.setting());
        let cluster = Cluster::new();
        let first = cluster.listen();
        let [_, b, c, d] = cluster.ip.octets();
        let second = SocketAddr::from((Ipv4Addr::new(127, b, c, if d == 255 { 1 } else { d + 1 }), first.port()));
        let start = |(at, name): (SocketAddr, _)| cluster.balancer_at(at.ip(), name, &settings, &[]);
        let balancers = [(first, "lb1"), (second, "lb2")].map(start);
        Self { balancers, listen: [first, second], via, cluster }
    }

    /// Starts a backend, and its application as a separate process.
    fn backend(&self, name: &'static str) -> Backend<'_> {
        self.start(name, false)
    }

    /// Starts a backend that starts its application itself, at a free port: `scrimp backend -- COMMAND`.
    fn backend_with_command(&self, name: &'static str) -> Backend<'_> {
        self.start(name, true)
    }

    fn start(&self, name: &'static str, has_command: bool) -> Backend<'_> {
        let mut application = Application::new(self.cluster.directory.path());
        if !has_command {
            application.start();
        }
        let node = self.node(name, &application, has_command);
        let backend = Backend { site: self, name, has_command, application, node };
        backend.wait_ready();
        for listen in self.listen {
            support::eventually("the balancers listen", || TcpStream::connect(listen).is_ok());
        }
        backend
    }

    fn node(&self, name: &str, application: &Application, has_command: bool) -> Node {
        let port = if has_command { "auto".to_owned() } else { application.port.to_string() };
        let spec = format!("web:{port},listen={}", self.listen[0].port());
        let command = if has_command { application.command_without_port() } else { Vec::new() };
        let mut arguments = vec!["--app", &spec];
        arguments.extend(has_command.then_some("--").into_iter().chain(command.iter().map(String::as_str)));
        self.cluster.start("backend", name, "", &arguments)
    }
}

/// A backend and its application, which test threads stop and start again.
struct Backend<'a> {
    site: &'a BalancerPair,
    name: &'static str,
    /// Whether the node starts the application.
    has_command: bool,
    application: Application,
    node: Node,
}

impl Backend<'_> {
    /// Waits until both balancers use this backend, on the path of the site.
    fn wait_ready(&self) {
        let via = self.site.via.name();
        for balancer in &self.site.balancers {
            balancer.wait_json("/v1/apps", &format!("{} is ready and has the path {via}", self.name), |apps| {
                let backends = apps["apps"].as_array().into_iter().flatten().flat_map(|app| app["backends"].as_array());
                backends.flatten().any(|one| one["node"] == self.name && one["state"] == "ready" && one["via"] == via)
            });
        }
    }

    /// Starts the node, and its application if that was stopped.
    fn start(&mut self) {
        if !self.has_command && !self.application.runs() {
            self.application.start();
        }
        self.node = self.site.node(self.name, &self.application, self.has_command);
    }

    /// Drains the backend, kills it like a power cut, and starts it again.
    fn drain_and_kill(&mut self) {
        self.node.expect("drain", 0, &[]);
        self.application.end(Signal::KILL);
        self.node.kill();
        self.start();
        self.node.wait_ready().expect("undrain", 0, &[]);
    }

    /// Stops the node. It drains first, and then stops the application if it has started the application itself.
    fn end_node(&mut self) {
        self.node.end();
    }

    /// Stops the node, then the application, and starts both again.
    fn stop(&mut self) {
        self.end_node();
        self.application.end(Signal::KILL);
        self.start();
    }

    /// Restarts the application while `scrimp drain -- COMMAND` keeps it out of use.
    fn restart_within_drain(&mut self) {
        let marker = self.site.cluster.path(&format!("{}-drained", self.name));
        let script = format!("touch {0}; while [ -e {0} ]; do sleep 0.01; done", marker.display());
        let admin = format!("unix:{}", self.node.socket.display());
        thread::scope(|scope| {
            let drained = scope.spawn(|| node::run(&["drain", "--admin", &admin, "--", "sh", "-c", &script]));
            support::eventually("the command runs", || marker.exists() || drained.is_finished());
            self.application.start();
            let _ = std::fs::remove_file(&marker);
            let (status, text) = drained.join().unwrap();
            assert!(status.success(), "{text}");
        });
    }
}

/// Rejects each HTTP/2 request with REFUSED_STREAM.
fn refuse_all(mut stream: TcpStream) {
    let _ = stream.read_exact(&mut [0; 24]);
    let mut head = [0; 9];
    while stream.read_exact(&mut head).is_ok() {
        let [_, a, b, kind, _, id @ ..] = head;
        let mut payload = vec![0; usize::from(u16::from_be_bytes([a, b]))];
        let _ = stream.read_exact(&mut payload);
        if kind == 1 {
            let _ = stream.write_all(&[&[0, 0, 4, 3, 0], &id[..], &[0, 0, 0, 7]].concat());
        }
    }
}

/// Tests the clients themselves: they must find the faults of a balancer.
#[test]
fn refused_requests_that_were_executed_are_found() {
    let directory = tempfile::tempdir().unwrap();
    let application = Application::new(directory.path());
    // According to this log, the application has executed each request twice.
    let log: String = (0..10_000).map(|id| format!("{id}\n{id}\n")).collect();
    std::fs::write(&application.log, log).unwrap();
    let balancer = Origin::start(refuse_all);
    let traffic = Traffic::start(&[balancer.address], Load { http1: 0, http2: 1, ..Load::default() });
    traffic.wait_for(100);
    let account = traffic.stop([&application]);
    let all = account.requests.len();
    assert!(all > 0);
    assert_eq!((account.failed().len(), account.wrongly_refused().len()), (all, all));
    assert!(!account.repeated_posts().is_empty());
}

#[test]
#[ignore = "slow: six backends leave under load, and requests take up to 3 s"]
fn fabio_991_departures_of_backends_fail_no_request() {
    check_departures(&BalancerPair::new(Via::Direct));
}

#[test]
#[ignore = "slow: six backends leave under load, and requests take up to 3 s"]
fn departures_through_the_tunnel_fail_no_request() {
    check_departures(&BalancerPair::new(Via::Tunnel));
}

fn check_departures(site: &BalancerPair) {
    let mut backends = Vec::from(["b1", "b2", "b3", "b4"].map(|name| site.backend(name)));
    backends.extend(["b5", "b6"].map(|name| site.backend_with_command(name)));
    let traffic = Traffic::start(&site.listen, Load::default());
    let (goal, began) = (requests_min(), Instant::now());
    thread::scope(|scope| {
        // Up to three of the six backends are away at the same time.
        for pair in backends.chunks_mut(2) {
            scope.spawn(|| depart(pair, short_or_full(1, 3), || traffic.sent() >= goal));
        }
    });
    let account = traffic.stop(backends.iter().map(|backend| &backend.application));
    println!("{account}, in {:?}", began.elapsed());
    account.check_all_succeeded();
}

/// Lets each of the backends leave and return at least `rounds` times, until `is_over`. Each time it leaves in another way.
fn depart(backends: &mut [Backend<'_>], rounds: usize, is_over: impl Fn() -> bool) {
    let mut round = 0;
    while round < rounds || !is_over() {
        for (at, backend) in backends.iter_mut().enumerate() {
            match (round + at) % 3 {
                0 | 2 if backend.has_command => backend.node.expect("restart", 0, &[]),
                _ if backend.has_command => backend.stop(),
                0 => backend.drain_and_kill(),
                1 => backend.restart_within_drain(),
                _ => backend.stop(),
            }
            backend.wait_ready();
        }
        round += 1;
    }
}

/// The time from before a kill until the kernel has closed the connections of the killed process.
struct Kill(Instant, Instant);

#[test]
#[ignore = "slow: six kills under load"]
fn kills_of_backends_fail_only_open_posts() {
    check_kills(&BalancerPair::new(Via::Direct));
}

#[test]
#[ignore = "slow: six kills under load"]
fn kills_through_the_tunnel_fail_only_open_posts() {
    check_kills(&BalancerPair::new(Via::Tunnel));
}

/// Kills applications and nodes under load. In the tunnel, the requests also pass through the node.
fn check_kills(site: &BalancerPair) {
    let mut backends = ["b1", "b2", "b3", "b4"].map(|name| site.backend(name));
    let goal = requests_min();
    // Half of the time between two kills.
    let pause = Duration::from_millis(short_or_full(500, 2500));
    let traffic = Traffic::start(&site.listen, Load::default());
    let mut kills = Vec::new();
    for number in 0.. {
        if number >= 6 && traffic.sent() >= goal {
            break;
        }
        thread::sleep(pause);
        let backend = &mut backends[number % 4];
        let began = Instant::now();
        let (kills_application, kills_node) = [(true, false), (false, true), (true, true)][number % 3];
        if kills_node {
            backend.node.kill();
        }
        if kills_application {
            backend.application.end(Signal::KILL);
        }
        let killed = Instant::now();
        thread::sleep(pause);
        if site.via == Via::Tunnel {
            // In the tunnel, a balancer learns that an idle connection has closed only once the node has relayed that.
            // Until then it may send a POST on it, so the kill counts as lasting through the sleep.
            kills.push(Kill(began, Instant::now()));
        } else if kills_application {
            kills.push(Kill(began, killed));
        }
        if kills_node {
            backend.start();
        } else {
            backend.application.start();
        }
        backend.wait_ready();
    }
    let account = traffic.stop(backends.iter().map(|backend| &backend.application));
    println!("{account}, with {} kills that cut requests", kills.len());
    account.check_executions();
    check_failures(&account, &kills);
}

/// Fails unless each failed request is a POST that was open at a kill, and got status 502.
fn check_failures(account: &Account, kills: &[Kill]) {
    let is_allowed = |request: &&&traffic::Request| {
        let was_open = kills.iter().any(|Kill(began, ended)| request.began <= *ended && request.ended >= *began);
        request.is_post && request.outcome == Ok(502) && was_open
    };
    let failed = account.failed();
    let wrong: Vec<_> = failed.iter().filter(|request| !is_allowed(request)).take(5).collect();
    assert!(wrong.is_empty(), "{account}, for example {wrong:#?}");
}

/// How long the only backend is away.
const AWAY: Duration = Duration::from_secs(1);

/// Sends requests to the site's only backend while it is away for [`AWAY`]. All must succeed.
fn leave_alone<'a>(mut backend: Backend<'a>, load: Load, end: fn(&mut Backend<'a>), start: fn(&mut Backend<'a>)) {
    let traffic = Traffic::start(&backend.site.listen, load);
    traffic.wait_for(50);
    end(&mut backend);
    thread::sleep(AWAY);
    start(&mut backend);
    traffic.wait_for(50);
    let account = traffic.stop([&backend.application]);
    println!("{account}");
    account.check_all_succeeded();
    promise::time("the longest request", account.longest(), HOLD);
}

#[test]
fn restart_of_the_only_application_fails_no_request() {
    restart_only_application(Via::Direct);
}

#[test]
fn restart_of_the_only_application_fails_no_request_in_the_tunnel() {
    restart_only_application(Via::Tunnel);
}

fn restart_only_application(via: Via) {
    // Send no POSTs: the application is killed, so an open POST would fail.
    let load = Load { has_posts: false, slow_every: 0, ..Load::light() };
    let end = |backend: &mut Backend<'_>| backend.application.end(Signal::KILL);
    leave_alone(BalancerPair::with_long_hold(via).backend("b1"), load, end, |backend| backend.application.start());
}

#[test]
fn restart_of_the_only_node_fails_no_request() {
    restart_only_node(Via::Direct);
}

#[test]
fn restart_of_the_only_node_fails_no_request_in_the_tunnel() {
    restart_only_node(Via::Tunnel);
}

fn restart_only_node(via: Via) {
    let load = Load { slow_every: 0, ..Load::light() };
    leave_alone(BalancerPair::with_long_hold(via).backend("b1"), load, Backend::end_node, Backend::start);
}

#[test]
fn restart_of_the_only_command_fails_no_request() {
    restart_only_command(Via::Direct);
}

#[test]
fn restart_of_the_only_command_fails_no_request_in_the_tunnel() {
    restart_only_command(Via::Tunnel);
}

fn restart_only_command(via: Via) {
    let load = Load { slow_every: 0, ..Load::light() };
    leave_alone(BalancerPair::with_long_hold(via).backend_with_command("b1"), load, Backend::end_node, Backend::start);
}

#[test]
#[ignore = "needs more than 1,024 file descriptors"]
fn clients_of_a_missing_backend_get_503_after_5_s() {
    let count = short_or_full(2000, 10_000);
    require::descriptors(count as u64 + 100);
    let site = BalancerPair::new(Via::Direct);
    let memory_kib = || site.balancers.iter().map(Node::resident_kib).sum::<u64>();
    let mut backend = site.backend("b1");
    backend.application.end(Signal::KILL);
    let before = memory_kib();
    let clients: Vec<(TcpStream, Instant)> = (0..count)
        .map(|number| {
            let mut client = TcpStream::connect(site.listen[number % 2]).unwrap();
            client.set_read_timeout(Some(PATIENCE)).unwrap();
            let asked = Instant::now();
            client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
            (client, asked)
        })
        .collect();
    thread::sleep(Duration::from_secs(2));
    let each = memory_kib().saturating_sub(before) * 1024 / count as u64;
    let mut waits = Vec::new();
    for (mut client, asked) in clients {
        let mut answer = String::new();
        client.read_to_string(&mut answer).unwrap();
        waits.push(asked.elapsed());
        assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("\r\nretry-after: "), "{answer}");
    }
    let (first, last) = (waits.iter().min().unwrap(), waits.iter().max().unwrap());
    println!("{count} clients waited {first:?} to {last:?} and took {each} bytes each");
    assert!(*first >= HOLD, "{first:?} to {last:?}");
    promise::time("the longest wait for status 503", *last, Duration::from_secs(15));
    promise::at_most("memory of a waiting client", each as f64 / 1024.0, 32.0, "KiB");
}
