//! UDP applications through the tunnel.

use std::collections::HashSet;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::Signal;
use scrimp_generate::TemplateSource;
use support::hosts::Lab;
use support::nginx::Nginx;
use support::node::{Cluster, Node, Successor, Via};
use support::{PATIENCE, eventually, free_port, require};

/// How long a client waits before it repeats a datagram.
const RETRY: Duration = Duration::from_millis(100);

/// A UDP server. It replies with its name, the address of the sender and the datagram, separated by spaces.
struct Echo {
    port: u16,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Echo {
    fn start(name: &'static str) -> Self {
        let (port, stop) = (free_port(), Arc::new(AtomicBool::new(false)));
        let (socket, stopped) = (UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).unwrap(), Arc::clone(&stop));
        socket.set_read_timeout(Some(RETRY)).unwrap();
        let thread = std::thread::spawn(move || {
            let mut buffer = vec![0; 65_536];
            while !stopped.load(Ordering::Relaxed) {
                if let Ok((length, from)) = socket.recv_from(&mut buffer) {
                    let _ = socket.send_to(&[format!("{name} {from} ").as_bytes(), &buffer[..length]].concat(), from);
                }
            }
        });
        Self { port, stop, thread: Some(thread) }
    }

    /// Starts a backend that offers this server.
    fn offer(&self, cluster: &Cluster, name: &str, listen: SocketAddr) -> Node {
        cluster.invited_backend(name, &[], &[&format!("echo:{}/udp,listen={}", self.port, listen.port())])
    }
}

impl Drop for Echo {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

fn client(listen: SocketAddr) -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(listen).unwrap();
    socket.set_read_timeout(Some(RETRY)).unwrap();
    socket
}

/// Repeats a datagram until it comes back. Returns the server's name, and the sender that the server has seen.
fn ask(client: &UdpSocket, text: &str) -> (String, SocketAddr) {
    let (mut buffer, mut found) = (vec![0; 65_536], None);
    eventually("an answer", || {
        let _ = client.send(text.as_bytes());
        while found.is_none()
            && let Ok(length) = client.recv(&mut buffer)
        {
            let words: Vec<&str> = str::from_utf8(&buffer[..length]).unwrap().splitn(3, ' ').collect();
            found = (words[2] == text).then(|| (words[0].to_owned(), words[1].parse().unwrap()));
        }
        found.is_some()
    });
    found.unwrap()
}

/// Checks that the server sees a distinct and stable source address for each client, with datagrams of these lengths.
fn check_flows(listen: SocketAddr, lengths: &[usize]) {
    let clients: Vec<UdpSocket> = (0..20).map(|_| client(listen)).collect();
    let first: Vec<SocketAddr> = clients.iter().zip(0..).map(|(client, at)| ask(client, &format!("{at}")).1).collect();
    assert_eq!(first.iter().collect::<HashSet<_>>().len(), clients.len());
    assert!(first.iter().all(|sender| sender.ip() == Ipv4Addr::new(127, 0, 0, 2)), "{first:?}");
    for length in lengths {
        let again: Vec<SocketAddr> = clients.iter().map(|client| ask(client, &"x".repeat(*length)).1).collect();
        assert_eq!(again, first, "{length} bytes");
    }
}

#[test]
fn each_client_keeps_its_flow_through_the_tunnel() {
    let (cluster, echo) = (Cluster::new(), Echo::start("a"));
    let (listen, lb) = (cluster.listen(), cluster.balancer("lb", "direct = []"));
    let _backend = echo.offer(&cluster, "a", listen);
    lb.wait_ready_backends("echo", 1);
    check_flows(listen, &[0, 1400, 65_000]);
}

#[test]
#[ignore = "needs nginx and the sandbox"]
fn nginx_reaches_udp_through_the_tunnel() {
    require::sandbox();
    let (cluster, nginx, echo) = (Cluster::new(), Nginx::start(), Echo::start("a"));
    let scrimp_generate::Config { target, check, reload, .. } = nginx.config(TemplateSource::NginxStream);
    let (listen, check, reload) = (cluster.listen(), check.unwrap(), reload.unwrap());
    let generate = format!("template = \"nginx-stream\"\ntarget = {target:?}\ncheck = {check:?}\nreload = {reload:?}");
    let _lb = cluster.balancer("lb", &format!("direct = []\nmode = \"generate\"\n[lb.generate]\n{generate}\n"));
    let _backend = echo.offer(&cluster, "a", listen);
    let (name, sender) = ask(&client(listen), &"x".repeat(1400));
    assert_eq!((name.as_str(), sender.ip()), ("a", Ipv4Addr::new(127, 0, 0, 2).into()));
}

#[test]
fn flow_leaves_a_closed_port_before_the_health_check() {
    let (cluster, a, b) = (Cluster::new(), Echo::start("a"), Echo::start("b"));
    let (listen, lb) = (cluster.listen(), cluster.balancer("lb", "direct = []"));
    let config = format!(
        "[[app]]\nname = \"echo\"\nprotocol = \"udp\"\nport = {}\nlisten = {}\nhealth = {{ interval = \"5m\" }}\n",
        a.port,
        listen.port()
    );
    let _first = cluster.start("backend", "a", &config, &[]);
    let client = client(listen);
    assert_eq!(ask(&client, "first").0, "a");
    let _second = b.offer(&cluster, "b", listen);
    lb.wait_ready_backends("echo", 2);
    drop(a);
    assert_eq!(ask(&client, "second").0, "b");
}

#[test]
fn udp_goes_on_after_restarts_and_idle_flows_end() {
    let (cluster, echo) = (Cluster::new(), Echo::start("a"));
    let (listen, _lb) = (cluster.listen(), cluster.balancer("lb", "direct = []\n[lb.timeouts]\nudp-idle = \"1s\""));
    let (mut backend, client) = (echo.offer(&cluster, "a", listen), client(listen));
    let sender = ask(&client, "first").1;
    eventually("the backend closes the socket of the flow", || UdpSocket::bind(sender).is_ok());
    ask(&client, "after a pause");
    backend.kill();
    let _backend = echo.offer(&cluster, "a", listen);
    ask(&client, "after a restart of the backend");
}

#[test]
fn udp_goes_on_through_an_upgrade() {
    let (cluster, echo) = (Cluster::new(), Echo::start("a"));
    let (listen, mut lb) = (cluster.listen(), cluster.balancer("lb", "direct = []"));
    let (_backend, client) = (echo.offer(&cluster, "a", listen), client(listen));
    ask(&client, "before");
    let _successor = std::thread::scope(|scope| {
        let upgrade = scope.spawn(|| Successor::alongside(&lb));
        eventually("a new process serves", || ask(&client, "during").0 == "a" && upgrade.is_finished());
        upgrade.join().unwrap()
    });
    assert!(lb.wait_end().success());
    check_flows(listen, &[1]);
    assert!(!lb.log().contains("cannot listen"), "{}", lb.log());
}

#[test]
fn datagrams_that_a_silent_tunnel_drops_are_logged() {
    let (cluster, echo) = (Cluster::new(), Echo::start("a"));
    let (listen, lb) = (cluster.listen(), cluster.balancer("lb", "direct = []"));
    let backend = echo.offer(&cluster, "a", listen);
    lb.wait_ready_via("echo", 1, Via::Tunnel);
    backend.signal(Signal::STOP);
    client(listen).send(b"lost").unwrap();
    eventually("the warning", || lb.log().contains("dropped datagrams for echo"));
    assert!(lb.log().contains("at least 1 so far"), "{}", lb.log());
}

#[test]
fn late_udp_answers_outlast_an_upgrade() {
    answer_after_upgrade(Via::Direct);
}

#[test]
fn late_udp_answers_outlast_an_upgrade_in_the_tunnel() {
    answer_after_upgrade(Via::Tunnel);
}

/// A DNS client queries A and AAAA from one socket. A slow server answers both only after the balancer's upgrade.
fn answer_after_upgrade(via: Via) {
    /// Long enough that a balancer that stops without an upgrade would have closed the flow.
    const ANSWER_DELAY: Duration = Duration::from_millis(2100);
    const QUESTIONS: [&[u8]; 2] = [b"A", b"AAAA"];
    let (cluster, port) = (Cluster::new(), free_port());
    let server = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
    let (listen, mut lb) = (cluster.listen(), cluster.balancer("lb", via.setting()));
    let _backend = cluster.backend("a", &[&format!("dns:{port}/udp,listen={}", listen.port())]);
    lb.wait_ready_via("dns", 1, via);
    let (client, mut buffer) = (client(listen), [0; 100]);
    for socket in [&client, &server] {
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
    }
    let received = QUESTIONS.map(|question| {
        client.send(question).unwrap();
        loop {
            // Skip other datagrams, such as those of health checks.
            let (length, from) = server.recv_from(&mut buffer).unwrap();
            if buffer[..length] == *question {
                return (question, from);
            }
        }
    });

    let _successor = Successor::alongside(&lb);
    std::thread::sleep(ANSWER_DELAY);
    for (question, from) in received {
        server.send_to(question, from).unwrap();
        let length = client.recv(&mut buffer).expect("the answer is lost");
        assert_eq!(&buffer[..length], question);
    }
    assert!(lb.wait_end().success(), "the old process ends although the flow is not idle yet");
}

#[test]
fn removal_ends_the_flows_of_a_backend() {
    let (cluster, bad, good) = (Cluster::new(), Echo::start("bad"), Echo::start("good"));
    let (listen, lb) = (cluster.listen(), cluster.balancer("lb", "direct = []\n[lb.timeouts]\nudp-idle = \"1h\""));
    let (_bad, client) = (bad.offer(&cluster, "bad", listen), client(listen));
    let sender = ask(&client, "before").1;
    let _good = good.offer(&cluster, "good", listen);
    lb.wait_ready_backends("echo", 2);
    lb.expect("revoke bad", 0, &[]);
    eventually("the backend closes the socket of the flow", || UdpSocket::bind(sender).is_ok());
    assert_eq!(ask(&client, "after").0, "good");
}

#[test]
#[ignore = "needs prlimit"]
fn backend_raises_its_soft_limit_for_many_flows() {
    require::program("prlimit");
    let (mut cluster, echo) = (Cluster::new(), Echo::start("a"));
    let (listen, _lb) = (cluster.listen(), cluster.balancer("lb", "direct = []\n[lb.timeouts]\nudp-idle = \"1h\""));
    cluster.under = ["prlimit", "--nofile=192:4096"].map(str::to_owned).into();
    let _backend = echo.offer(&cluster, "a", listen);
    let clients: Vec<UdpSocket> = (0..200).map(|_| client(listen)).collect();
    let senders = |text| clients.iter().map(|client| ask(client, text).1).collect::<Vec<_>>();
    assert!(senders("first") == senders("second"), "a flow has lost its socket");
}

#[test]
#[ignore = "needs namespaces and nft"]
fn udp_reaches_a_backend_behind_nat() {
    let mut lab = Lab::public(&["lb", "router"]);
    lab.add_home("router", "home", 30);
    let echo = lab.inside("home", || Echo::start("home"));
    lab.start("lb", "lb", &[]);
    lab.start("home", "backend", &["--app", &format!("echo:{}/udp,listen=5353", echo.port)]);
    lab.node("lb").wait_ready_backends("echo", 1);
    lab.inside("lb", || check_flows((Ipv4Addr::LOCALHOST, 5353).into(), &[1400, 65_000]));
}
