//! `scrimp drain`: when it returns 0, the machine can be killed at once, and no client sees an error.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use scrimp_generate::TemplateSource;
use support::nginx::wait_for_old_workers;
use support::node::{Cluster, Node, Via, http_get};
use support::{
    Origin, PATIENCE, Running, eventually, eventually_within, free_port, haproxy, hosts, nginx, node, require,
};

// ---- the machine that is drained ------------------------------------------------------------------------------------

/// An application on a machine that can be killed. Requests for `/slow` are open until the test ends them.
struct Machine {
    origin: Origin,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    /// Whether slow requests must wait.
    is_held: Mutex<bool>,
    released: Condvar,
    /// The number of slow requests that are open.
    open: AtomicUsize,
    is_dead: AtomicBool,
    /// The number of requests that were open when the machine was killed, or came later.
    late: AtomicUsize,
}

impl Machine {
    fn new(name: &str) -> Self {
        let (name, state) = (name.to_owned(), Arc::<State>::default());
        let shared = Arc::clone(&state);
        let origin = Origin::http(move |request| {
            // Slow requests trigger page checks. Do not count those as requests of visitors.
            if request.field("user-agent") == Some("scrimp-smoke-test") {
                return Some(support::ok(""));
            }
            if request.line.contains("/slow") {
                shared.open.fetch_add(1, Ordering::SeqCst);
                drop(shared.released.wait_while(shared.is_held.lock().unwrap(), |is_held| *is_held));
                shared.open.fetch_sub(1, Ordering::SeqCst);
            }
            if shared.is_dead.load(Ordering::SeqCst) {
                shared.late.fetch_add(1, Ordering::SeqCst);
                return None;
            }
            Some(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{name}", name.len()).into_bytes())
        });
        Self { origin, state }
    }

    /// Makes slow requests wait, or lets them complete.
    fn hold(&self, is_held: bool) {
        *self.state.is_held.lock().unwrap() = is_held;
        self.state.released.notify_all();
    }

    fn kill(&self, is_dead: bool) {
        self.state.is_dead.store(is_dead, Ordering::SeqCst);
    }

    /// Sends `count` slow requests, and returns their connections when the application has all of them.
    fn begin_slow(&self, listen: SocketAddr, host: &str, count: usize) -> Vec<TcpStream> {
        let begin = || {
            let mut client = TcpStream::connect(listen).unwrap();
            client.set_read_timeout(Some(PATIENCE)).unwrap();
            write!(client, "GET /slow HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n").unwrap();
            client
        };
        let mut clients = Vec::new();
        while clients.len() < count {
            // Connect in batches, because the application's accept queue has room for only 128 connections.
            let next = count.min(clients.len() + 100);
            clients.extend((clients.len()..next).map(|_| begin()));
            eventually("all requests are open", || self.state.open.load(Ordering::SeqCst) == next);
        }
        clients
    }
}

/// Reads the responses to slow requests, and checks that all succeeded.
fn end_slow(clients: Vec<TcpStream>) {
    for mut client in clients {
        let mut text = String::new();
        client.read_to_string(&mut text).unwrap();
        assert!(text.starts_with("HTTP/1.1 200 "), "{text}");
    }
}

/// Runs a command for a node. Returns its exit status, and its output.
fn command(node: &Node, words: &[&str]) -> (Option<i32>, String) {
    let admin = format!("unix:{}", node.socket.display());
    let (status, text) = node::run(&[&words[..1], &["--admin", &admin], &words[1..]].concat());
    (status.code(), text)
}

/// Runs `scrimp drain` with a deadline that open requests make it miss, until its message contains `reason`. On a busy
/// machine, the count of a balancer can arrive after the first deadline.
#[track_caller]
fn wait_drain_fails_with(node: &Node, reason: &str) {
    support::until_ok(reason, || {
        let (status, text) = command(node, &["drain", "--deadline", "1s"]);
        assert_eq!(status, Some(1), "{text}");
        if text.contains(reason) { Ok(()) } else { Err(text) }
    });
}

// ---- drained and killed ---------------------------------------------------------------------------------------------

/// Drains a machine that has 0, 1 and many requests open, and kills it as soon as the command returns. Other clients send
/// requests all the time. Prints when the command returned.
fn drain_and_kill(mode: &str, via: Via, cluster: &Cluster, lb: &Node, listen: SocketAddr) {
    // 1,000 requests need 2,000 file descriptors in this process.
    require::descriptors(2200);
    let (a, b) = (Machine::new("a"), Machine::new("b"));
    let spec = |name: &str, machine: &Machine| format!("{name}:{},listen={}", machine.origin.port(), listen.port());
    let await_answers = |host: &str, name: &str, count: usize| {
        let answers = || http_get(listen, host, "/").is_ok_and(|answer| answer == (200, name.to_owned()));
        // During a reload, some requests still reach processes with the old configuration.
        let always = || (0..count).all(|_| answers()).then_some(());
        eventually_within(PATIENCE, &format!("{name} answers"), || lb.log(), always);
        wait_for_old_workers();
    };
    let _other = cluster.backend("b", &[&spec("web", &b)]);
    await_answers("x", "b", 1);
    let is_over = AtomicBool::new(false);
    let ask_all = || {
        while !is_over.load(Ordering::SeqCst) {
            assert_eq!(http_get(listen, "x", "/").unwrap().0, 200);
            thread::sleep(Duration::from_millis(5));
        }
    };
    thread::scope(|scope| {
        let clients = [0, 1].map(|_| scope.spawn(ask_all));
        let end = End(&is_over);
        // Send fewer requests through the tunnel: each needs a TLS handshake, which is slow in a debug build.
        for count in [0, 1, if via == Via::Tunnel { 20 } else { 1000 }] {
            a.kill(false);
            a.hold(true);
            let own = spec("own", &a) + ",domain=a.example";
            let mut node = cluster.backend("a", &[&spec("web", &a), &own]);
            node.wait_ready().expect("undrain", 0, &[]);
            await_answers("a.example", "a", 50);
            await_answers("x", "a", 1);
            lb.wait_ready_via("own", 1, via);
            let slow = a.begin_slow(listen, "a.example", count);
            let (status, text) = drain(&format!("{mode}, {count} open"), &node, &a, lb);
            node.kill();
            assert_eq!(status, Some(0), "{text}{}", lb.log());
            end_slow(slow);
            assert_eq!(a.state.late.load(Ordering::SeqCst), 0, "{mode}: requests at a killed machine, {count} open");
        }
        drop(end);
        clients.into_iter().for_each(|client| client.join().unwrap());
    });
}

/// Stops the clients on drop, even if the test fails.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Runs `scrimp drain`, lets the slow requests complete meanwhile, and kills the machine when the command returns.
/// Returns the outcome of the command.
fn drain(what: &str, node: &Node, machine: &Machine, lb: &Node) -> (Option<i32>, String) {
    let is_idle = machine.state.open.load(Ordering::SeqCst) == 0;
    let began = Instant::now();
    thread::scope(|scope| {
        let drained = scope.spawn(|| {
            let outcome = command(node, &["drain"]);
            machine.kill(true);
            (outcome, Instant::now())
        });
        lb.wait_json("/v1/apps", "one backend is ready", |apps| node::ready(apps, "web") == 1);
        thread::sleep(Duration::from_millis(500));
        assert!(is_idle || !drained.is_finished(), "{what}: drained too early");
        let released = Instant::now();
        machine.hold(false);
        let (outcome, returned) = drained.join().unwrap();
        println!(
            "{what}: returned {:?} after {} ms, {} ms after the last request",
            outcome.0,
            (returned - began).as_millis(),
            returned.saturating_duration_since(released).as_millis()
        );
        outcome
    })
}

#[test]
#[ignore = "needs more than 1,024 file descriptors"]
fn traefik_41_drained_machine_can_be_killed() {
    drain_behind_proxy(Via::Direct);
}

#[test]
#[ignore = "needs more than 1,024 file descriptors"]
fn drained_machine_can_be_killed_in_the_tunnel() {
    drain_behind_proxy(Via::Tunnel);
}

fn drain_behind_proxy(via: Via) {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", via.setting());
    drain_and_kill("proxy", via, &cluster, &lb, cluster.listen());
}

/// Starts a balancer that writes `target`.
fn generating(cluster: &Cluster, config: &scrimp_generate::Config, template: &str, via: Via) -> Node {
    if via == Via::Tunnel {
        // Use the sandbox, because the balancers of all tests take their aliases from the same loopback addresses.
        require::sandbox();
    }
    cluster.start("lb", "lb", &format!("[lb]\n{}", support::site::generate_mode(template, config, via.setting())), &[])
}

#[test]
#[ignore = "needs nginx"]
fn drained_machine_behind_nginx_can_be_killed() {
    drain_behind_nginx(Via::Direct);
}

#[test]
#[ignore = "needs nginx"]
fn drained_machine_behind_nginx_can_be_killed_in_the_tunnel() {
    drain_behind_nginx(Via::Tunnel);
}

fn drain_behind_nginx(via: Via) {
    let (cluster, mut nginx) = (Cluster::new(), nginx::Nginx::prepare());
    let (listen, config) = (cluster.listen(), nginx.config(TemplateSource::Nginx));
    // The balancer keeps an earlier file until it knows backends. Otherwise nginx would listen on port 80.
    std::fs::write(&config.target, "# from before\n").unwrap();
    nginx.launch();
    let lb = generating(&cluster, &config, "nginx", via);
    drain_and_kill("nginx", via, &cluster, &lb, SocketAddr::from(([127, 0, 0, 1], listen.port())));
}

#[test]
#[ignore = "needs haproxy"]
fn drained_machine_behind_haproxy_can_be_killed() {
    drain_behind_haproxy(Via::Direct);
}

#[test]
#[ignore = "needs haproxy"]
fn drained_machine_behind_haproxy_can_be_killed_in_the_tunnel() {
    drain_behind_haproxy(Via::Tunnel);
}

fn drain_behind_haproxy(via: Via) {
    let (cluster, haproxy) = (Cluster::new(), haproxy::Haproxy::start());
    let lb = generating(&cluster, &haproxy.config(), "haproxy", via);
    drain_and_kill("HAProxy", via, &cluster, &lb, SocketAddr::from(([127, 0, 0, 1], cluster.listen().port())));
}

/// A drain puts the last backend back into use while a request stays open. It must not mistake a slow reload of nginx
/// for such a request.
#[test]
#[ignore = "needs nginx"]
fn last_backend_is_drained_although_each_reload_is_slow() {
    let (cluster, mut nginx, machine) = (Cluster::new(), nginx::Nginx::prepare(), Machine::new("a"));
    let (listen, mut config) = (cluster.listen(), nginx.config(TemplateSource::Nginx));
    std::fs::write(&config.target, "# from before\n").unwrap();
    nginx.launch();
    config.check = Some(["sleep", "4"].map(str::to_owned).to_vec());
    let lb = generating(&cluster, &config, "nginx", Via::Direct);
    let node = cluster.backend("a", &[&format!("web:{},listen={}", machine.origin.port(), listen.port())]);
    let answers = || http_get(listen, "x", "/").is_ok_and(|answer| answer.0 == 200).then_some(());
    eventually_within(PATIENCE, "nginx uses the backend", || lb.log(), answers);
    let (status, text) = command(&node, &["drain"]);
    assert_eq!(status, Some(0), "{text}{}", lb.log());
}

// ---- balancers that do not confirm ----------------------------------------------------------------------------------

#[test]
#[ignore = "needs namespaces"]
fn drain_does_not_wait_for_dead_or_isolated_balancers() {
    drain_with_lost_balancers(Via::Direct);
}

#[test]
#[ignore = "needs namespaces"]
fn drain_does_not_wait_for_dead_or_isolated_balancers_in_the_tunnel() {
    drain_with_lost_balancers(Via::Tunnel);
}

fn drain_with_lost_balancers(via: Via) {
    let mut lab = hosts::Lab::new(&["lb", "dead", "cut", "web"], false);
    let balancers = ["lb", "dead", "cut"];
    balancers.iter().for_each(|host| lab.start_with(host, "lb", &format!("[lb]\n{}", via.setting()), &[]));
    lab.start_backend("web", &["web"], &[]);
    balancers.iter().for_each(|host| lab.node(host).wait_ready_via("web", 1, via));
    let drain = |lab: &hosts::Lab, what: &str| {
        let began = Instant::now();
        let (status, text) = command(lab.node("web"), &["drain"]);
        println!("{what}: returned {status:?} after {} ms", began.elapsed().as_millis());
        assert_eq!(status, Some(0), "{text}");
        assert_eq!(command(lab.node("web"), &["undrain"]).0, Some(0));
        lab.node("lb").wait_ready_via("web", 1, via);
    };
    drain(&lab, "three balancers");
    lab.nodes.get_mut("dead").unwrap().kill();
    drain(&lab, "one balancer just killed");
    lab.plug("cut", "down");
    drain(&lab, "one balancer just cut off");
}

#[test]
fn drain_names_the_balancer_at_its_deadline() {
    miss_deadline(Via::Direct);
}

#[test]
fn drain_names_the_balancer_at_its_deadline_in_the_tunnel() {
    miss_deadline(Via::Tunnel);
}

fn miss_deadline(via: Via) {
    let cluster = Cluster::new();
    let (listen, a) = (cluster.listen(), Machine::new("a"));
    let lb = cluster.balancer("lb", via.setting());
    let node = cluster.backend("a", &[&format!("web:{},listen={}", a.origin.port(), listen.port())]);
    lb.wait_ready_via("web", 1, via);
    a.hold(true);
    let slow = a.begin_slow(listen, "x", 1);
    wait_drain_fails_with(&node, "balancer lb still has 1 open");
    a.hold(false);
    end_slow(slow);
    assert_eq!(command(&node, &["drain"]).0, Some(0));
    assert_eq!(node::ready(&lb.json("/v1/apps"), "web"), 0);
    assert_eq!(command(&node, &["undrain"]).0, Some(0));
    lb.wait_ready_via("web", 1, via);
    let (status, text) = command(&lb, &["drain"]);
    assert!(status == Some(1) && text.contains("there is nothing to drain"), "{status:?} {text}");
    assert!(text.contains("warning: clients still come to this balancer"), "{text}");
}

// ---- applications of the balancer's own machine ----------------------------------------------------------------------

/// The address of a second balancer, which has the same ports.
const SECOND: [u8; 4] = [127, 0, 0, 88];

#[test]
fn balancers_serve_an_application_of_a_balancers_machine() {
    let (cluster, a) = (Cluster::new(), Machine::new("a"));
    let listen = cluster.listen();
    let (port, other_listen) = (a.origin.port(), SocketAddr::from((SECOND, listen.port())));
    let app = format!("[[app]]\nname = \"web\"\nport = {port}\nlisten = {}\nhealth = \"/\"\n", listen.port());
    let mut lb = cluster.balancer("lb", &app);
    let other = cluster.start("lb", "lb-2", "[lb]\nbind = [\"127.0.0.88\"]\n", &[]);
    let nodes = |apps: &serde_json::Value| {
        let backends = apps["apps"][0]["backends"].as_array().cloned().unwrap_or_default();
        backends.iter().map(|one| format!("{} {}", one["node"], one["state"]).replace('"', "")).collect::<Vec<_>>()
    };
    let await_nodes = |expected: &[&str]| {
        for node in [&lb, &other] {
            node.wait_json("/v1/apps", &format!("{expected:?}"), |apps| nodes(apps) == expected);
        }
    };
    await_nodes(&["lb ready"]);
    let has_succeeded = |listen| http_get(listen, "x", "/").is_ok_and(|answer| answer == (200, "a".to_owned()));
    let both_answer = || [listen, other_listen].into_iter().all(has_succeeded);
    eventually("both balancers answer", both_answer);
    // The balancer itself uses the application too.
    a.hold(true);
    let slow = a.begin_slow(listen, "x", 1);
    wait_drain_fails_with(&lb, "this balancer still has 1 open");
    a.hold(false);
    end_slow(slow);
    let (status, text) = command(&lb, &["drain"]);
    assert!(status == Some(0) && text.contains("warning: clients still come to this balancer"), "{text}");
    await_nodes(&["lb draining"]);
    assert_eq!(command(&lb, &["undrain"]).0, Some(0));
    await_nodes(&["lb ready"]);
    // A backend on the same machine may read the same configuration, and offer the same application. The balancer then
    // leaves the application to that backend.
    let mut backend = cluster.backend("b", &[&format!("web:{port},listen={},health=/", listen.port())]);
    await_nodes(&["b ready"]);
    assert!(backend.end().success());
    await_nodes(&["lb ready"]);
    assert!(both_answer());
    assert!(lb.end().success());
    assert!(!lb.log().contains("not drained"), "{}", lb.log());
}

// ---- limits of connections -------------------------------------------------------------------------------------------

#[test]
fn balancers_share_the_connections_that_a_backend_allows() {
    let (cluster, a) = (Cluster::new(), Machine::new("a"));
    let listen = cluster.listen();
    let other_listen = SocketAddr::from((SECOND, listen.port()));
    let lb = cluster.balancer("lb", "hold = \"30s\"\n");
    let other = cluster.start("lb", "lb-2", "[lb]\nbind = [\"127.0.0.88\"]\nhold = \"0s\"\n", &[]);
    let _backend = cluster.backend("a", &[&format!("web:{},listen={},connections=3", a.origin.port(), listen.port())]);
    for node in [&lb, &other] {
        node.wait_alive(&["a", "lb", "lb-2"]);
        node.wait_ready_backends("web", 1);
    }
    a.hold(true);
    // Each of the two balancers may open two connections.
    let mut slow = a.begin_slow(listen, "x", 2);
    let mut waiting = TcpStream::connect(listen).unwrap();
    waiting.set_read_timeout(Some(PATIENCE)).unwrap();
    write!(waiting, "GET /slow HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
    thread::sleep(Duration::from_millis(300));
    assert_eq!(a.state.open.load(Ordering::SeqCst), 2, "the third request waits at the balancer");
    assert_eq!(http_get(other_listen, "x", "/").unwrap().0, 200, "the other balancer has its own part");
    a.hold(false);
    slow.push(waiting);
    end_slow(slow);

    a.hold(true);
    let slow = a.begin_slow(other_listen, "x", 2);
    assert_eq!(http_get(other_listen, "x", "/").unwrap().0, 503, "no request waits there");
    eventually("the log names the limit", || other.log().contains("as its limit `connections` allows"));
    a.hold(false);
    end_slow(slow);
    assert_eq!(http_get(other_listen, "x", "/").unwrap().0, 200);
}

// ---- commands -------------------------------------------------------------------------------------------------------

#[test]
fn nomad_6955_stopping_backend_waits_for_open_requests() {
    stop_with_open_request(Via::Direct);
}

#[test]
fn stopping_backend_waits_for_open_requests_in_the_tunnel() {
    stop_with_open_request(Via::Tunnel);
}

fn stop_with_open_request(via: Via) {
    let cluster = Cluster::new();
    let (listen, a) = (cluster.listen(), Machine::new("a"));
    let lb = cluster.balancer("lb", via.setting());
    let spec = format!("web:{},listen={}", a.origin.port(), listen.port());
    let (started, ended) = (cluster.path("started"), cluster.path("ended"));
    let script =
        format!("trap ': > {}; exit 0' TERM; : > {}; while :; do sleep 0.01; done", ended.display(), started.display());
    let mut node = cluster.start("backend", "a", "", &["--app", &spec, "--", "sh", "-c", &script]);
    eventually("the program handles SIGTERM", || started.exists());
    lb.wait_ready_via("web", 1, via);
    a.hold(true);
    let slow = a.begin_slow(listen, "x", 1);
    node.signal(Signal::TERM);
    lb.wait_json("/v1/apps", "the backend drains", |apps| node::ready(apps, "web") == 0);
    thread::sleep(Duration::from_millis(500));
    assert!(!ended.exists(), "the program was told to end before its request had ended");
    a.hold(false);
    eventually("the program is told to end", || ended.exists());
    assert!(node.wait_end().success());
    end_slow(slow);
}

#[test]
fn docker_rollout_21_drain_runs_a_command_and_waits_for_the_application() {
    drain_with_command(Via::Direct);
}

#[test]
fn drain_runs_a_command_and_waits_for_the_application_in_the_tunnel() {
    drain_with_command(Via::Tunnel);
}

fn drain_with_command(via: Via) {
    let cluster = Cluster::new();
    let (listen, port) = (cluster.listen(), free_port());
    let lb = cluster.balancer("lb", via.setting());
    let address = format!("127.0.0.1:{port}");
    let start = || Running(node::scrimp().args(["demo-app", "--listen", &address, "--name", "a"]).spawn().unwrap());
    let mut app = start();
    // The application restarts between two regular health checks, which therefore miss the restart.
    let node = cluster.backend("a", &[&format!("web:{port},listen={}", listen.port())]);
    lb.wait_ready_via("web", 1, via);
    let kill = format!("kill {0}; while kill -0 {0}; do sleep 0.01; done; exit 7", app.0.id());
    thread::scope(|scope| {
        let drained = scope.spawn(|| command(&node, &["drain", "--", "sh", "-c", &kill]));
        app.0.wait().unwrap();
        thread::sleep(Duration::from_millis(500));
        assert!(!drained.is_finished(), "the application does not answer yet");
        app = start();
        let (status, text) = drained.join().unwrap();
        assert_eq!(status, Some(7), "{text}");
    });
    assert_eq!(http_get(listen, "x", "/").unwrap().0, 200);
}
