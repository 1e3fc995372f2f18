//! Addresses that a balancer must not connect to, and ports that it must not open because they belong to other
//! programs.

use std::fs;
use std::io::Write as _;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use socket2::SockRef;
use support::hosts::{APP_PORT, GOSSIP_PORT, Lab};
use support::node::{Cluster, Node, http_get, receive, run};
use support::{Origin, PATIENCE, eventually, eventually_within, promise, require};

/// Gossip port of a second node on a host.
const SECOND_GOSSIP_PORT: u16 = 7378;

/// Returns the sum of a metric over all its labels.
fn metric_sum(node: &Node, name: &str) -> f64 {
    let (_, text) = node.get("/metrics").unwrap();
    let values = text.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
    values.filter_map(|(_, value)| value.parse::<f64>().ok()).sum()
}

/// Makes hosts and starts a balancer on the first one, which the other nodes will join. Each node is told to advertise
/// the address of its host, because a host without a default route would choose loopback at first.
fn lab(hosts: &[&str]) -> Lab {
    let mut lab = Lab::new(hosts, false);
    lab.cluster.seed = lab.at(hosts[0], GOSSIP_PORT).to_string();
    // Limit the file descriptors, so that a forwarding loop cannot starve other tests on the machine.
    require::program("prlimit");
    lab.cluster.under = ["prlimit", "--nofile=256"].map(str::to_owned).into();
    start_balancer(&mut lab, hosts[0]);
    lab
}

fn start_balancer(lab: &mut Lab, host: &str) {
    let address = lab.address(host).to_string();
    lab.start(host, "lb", &["--advertise", &address]);
}

fn start_backend(lab: &mut Lab, host: &str, apps: &[&str]) {
    let address = lab.address(host).to_string();
    lab.start_backend(host, apps, &["--advertise", &address]);
}

/// Starts one more node on a host. It advertises `address`.
fn start_second(lab: &Lab, host: &str, role: &str, name: &str, address: SocketAddr, more: &[&str]) -> Node {
    let address = address.to_string();
    let arguments = [&["--bind", &address, "--advertise", &address], more].concat();
    lab.inside(host, || lab.cluster.start(role, name, "", &arguments))
}

/// Accepts connections at an address of a host, closes each at once and counts them.
fn count_connections(lab: &Lab, host: &str, address: SocketAddr) -> Arc<AtomicUsize> {
    let count = Arc::new(AtomicUsize::new(0));
    let listener = lab.inside(host, || TcpListener::bind(address).unwrap());
    let counted = Arc::clone(&count);
    lab.spawn(host, move || {
        for stream in listener.incoming() {
            drop(stream);
            counted.fetch_add(1, Ordering::SeqCst);
        }
    });
    count
}

/// Closes a listener immediately. After a plain drop it may still listen in a process that another test is just
/// forking.
fn stop_listening(listener: TcpListener) {
    SockRef::from(&listener).shutdown(Shutdown::Both).unwrap();
    drop(listener);
}

/// Two machines are both balancer and backend, and their applications have the same number as port and listen port. If
/// the balancers opened these ports, each would forward clients to the other one, forever.
#[test]
#[ignore = "needs namespaces and prlimit"]
fn balancers_with_each_others_listen_port_make_no_loop() {
    const PORTS: [u16; 3] = [5000, 5001, 8080];
    let mut lab = lab(&["one", "two", "client"]);
    start_balancer(&mut lab, "two");
    // The applications do not run, so only a balancer could respond to their health checks.
    let apps = ["--app", "db:5000/tcp", "--app", "dns:5001/udp", "--app", "web:8080,listen=8080"];
    let _backends = ["one", "two"].map(|host| {
        start_second(&lab, host, "backend", &format!("{host}-apps"), lab.at(host, SECOND_GOSSIP_PORT), &apps)
    });
    for host in ["one", "two"] {
        lab.node(host).wait_json("/v1/apps", "both backends offer all three", |apps| {
            let apps = apps["apps"].as_array().cloned().unwrap_or_default();
            apps.len() == 3 && apps.iter().all(|app| app["backends"].as_array().is_some_and(|all| all.len() == 2))
        });
    }
    let [db, dns, web] = PORTS.map(|port| lab.at("one", port));
    lab.inside("client", || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        // Send for 5 s, which covers more than two health checks of an application.
        for _ in 0..50 {
            let _ = socket.send_to(b"round and round", dns);
            for address in [db, web] {
                if let Ok(mut stream) = TcpStream::connect_timeout(&address, Duration::from_millis(100)) {
                    let _ = stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n");
                }
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    for host in ["one", "two"] {
        let lb = lab.node(host);
        let forwarded = ["scrimp_udp_datagrams_total", "scrimp_connections_total"].map(|name| metric_sum(lb, name));
        assert!(
            forwarded[0] <= 50.0 && forwarded[1] <= 150.0,
            "{host} forwarded {forwarded:?} datagrams and connections"
        );
        let expected =
            ["db", "dns", "web"].map(|app| format!("application {app} of {host}-apps is not served in full"));
        expected.iter().for_each(|text| drop(lb.wait_problem(&[text])));
        lb.wait_problem(&["both need port", "choose another `listen` or `port`"]);
    }
}

/// The port of an application on the balancer's machine is also the listen port of another application.
#[test]
#[ignore = "needs namespaces and prlimit"]
fn port_of_a_local_application_is_never_opened() {
    let mut lab = lab(&["lb", "web", "client"]);
    // The local application does not run at the moment, so its port is free.
    let local = lab.at("lb", SECOND_GOSSIP_PORT);
    let _local = start_second(&lab, "lb", "backend", "local", local, &["--app", "shop:9000,listen=80"]);
    lab.node("lb").wait_json("/v1/apps", "the local application", |apps| apps["apps"][0]["name"] == "shop");
    start_backend(&mut lab, "web", &["other,listen=9000", "good,listen=8081"]);
    let (free, good) = (lab.at("lb", 9000), lab.at("lb", 8081));
    eventually("the other application's second port opens", || {
        lab.inside("client", || http_get(good, "a", "/")).is_ok_and(|(status, _)| status == 200)
    });
    assert!(lab.inside("client", || TcpStream::connect(free)).is_err(), "the balancer has opened the port");
    lab.node("lb").wait_problem(&[
        "application other of web",
        "port 9000 is not opened on the balancer's machine",
        "shop",
    ]);
    // The port is still free, so the local application can start.
    let _program = lab.inside("lb", || TcpListener::bind(free).unwrap());
}

#[test]
fn taken_port_is_a_problem_until_it_is_free() {
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::line("backend"));
    let program = TcpListener::bind(listen).unwrap();
    let lb = cluster.balancer("lb", "");
    let _backend = cluster.backend("a", &[&format!("db:{}/tcp,listen={}", origin.port(), listen.port())]);
    let port = listen.port();
    let taken = format!("port {port} is taken at {}", listen.ip());
    lb.wait_problem(&[&taken, &format!("(process {})", std::process::id()), "another listen port"]);
    let admin = format!("unix:{}", lb.socket.display());
    let (_, text) = run(&["status", "--admin", &admin]);
    assert!(text.contains(&taken), "{text}");
    stop_listening(program);
    eventually("the balancer serves at the port", || receive(listen).is_ok_and(|text| text == "backend\n"));
    lb.wait_json("/v1/status", "no problem left", |status| status["problems"].as_array().is_some_and(Vec::is_empty));
}

#[test]
fn balancer_takes_over_the_ports_of_one_that_ends() {
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::line("backend"));
    let old = cluster.balancer("old", "");
    let _backend = cluster.backend("a", &[&format!("db:{}/tcp,listen={}", origin.port(), listen.port())]);
    old.wait_ready_backends("db", 1);
    let new = cluster.balancer("new", "");
    new.wait_problem(&["is taken at"]);
    old.signal(rustix::process::Signal::TERM);
    let stopped = Instant::now();
    new.wait_ready_backends("db", 1);
    promise::time("the takeover of the port", stopped.elapsed(), Duration::from_secs(8));
    assert_eq!(receive(listen).unwrap(), "backend\n");
}

/// One backend, on the balancer's machine, advertises 127.0.0.1 to get access to a local service. Another one
/// advertises the address of the cloud's metadata service.
#[test]
#[ignore = "needs namespaces and prlimit"]
fn forbidden_destinations_are_never_connected_to() {
    const METADATA: &str = "169.254.169.254";
    let mut lab = lab(&["lb", "web", "client"]);
    for (host, address) in [("lb", "169.254.0.1"), ("web", METADATA)] {
        lab.ip(host, &format!("address add {address}/16 dev eth0\n"));
    }
    let metadata: SocketAddr = format!("{METADATA}:80").parse().unwrap();
    let local: SocketAddr = "127.0.0.1:9000".parse().unwrap();
    let counts = [count_connections(&lab, "lb", local), count_connections(&lab, "web", metadata)];
    let target = lab.cluster.path("nginx.conf");
    let generate = format!(
        "[lb]\ndirect = ['private']\nmode = \"generate\"\n[lb.generate]\ntarget = \"{}\"\ncheck = [\"true\"]\nreload = [\"true\"]\n",
        target.display()
    );
    let address = lab.at("lb", SECOND_GOSSIP_PORT).to_string();
    let nginx = lab
        .inside("lb", || lab.cluster.start("lb", "nginx", &generate, &["--bind", &address, "--advertise", &address]));
    start_backend(&mut lab, "web", &["good,listen=8081"]);
    let at = |ip: &str| SocketAddr::new(ip.parse().unwrap(), SECOND_GOSSIP_PORT + 1);
    let apps = ["--app", "local:9000,listen=5000"];
    let _local = start_second(&lab, "lb", "backend", "inside", at("127.0.0.1"), &apps);
    // The health check of this backend goes to the metadata service.
    let apps = ["--app", &format!("keys:80,listen=5001,address={METADATA}")];
    let _keys = start_second(&lab, "web", "backend", "cloud", at(METADATA), &apps);
    for lb in [lab.node("lb"), &nginx] {
        lb.wait_json("/v1/apps", "all three offers", |apps| {
            let apps = apps["apps"].as_array().cloned().unwrap_or_default();
            apps.len() == 3
                && apps.iter().all(|app| matches!(app["backends"][0]["state"].as_str(), Some("ready" | "refused")))
        });
    }
    let (good, ports) = (lab.at("lb", 8081), [5000, 5001].map(|port| lab.at("lb", port)));
    eventually("the allowed application is served", || {
        lab.inside("client", || http_get(good, "a", "/")).is_ok_and(|(status, _)| status == 200)
    });
    let before = counts.each_ref().map(|count| count.load(Ordering::SeqCst));
    lab.inside("client", || {
        for _ in 0..50 {
            for port in ports {
                let _ = http_get(port, "a", "/");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    let after = counts.each_ref().map(|count| count.load(Ordering::SeqCst));
    // Allow a few connections: the backends' own health checks connect every 2 s.
    assert!(after.iter().zip(before).all(|(after, before)| after - before < 10), "{before:?} {after:?} connections");
    // Wait for the nginx configuration that was made from all offers.
    let text = eventually_within(
        PATIENCE,
        "nginx's file",
        || nginx.log(),
        || fs::read_to_string(&target).ok().filter(|text| text.contains(&lab.at("web", APP_PORT).to_string())),
    );
    assert!(!text.contains("server 127.0.0.1") && !text.contains(METADATA), "{text}");
    for lb in [lab.node("lb"), &nginx] {
        let fix = "set node.advertise of that node";
        lb.wait_problem(&["application local of inside is not served in full: 127.0.0.1 is a loopback", fix]);
        lb.wait_problem(&["application keys of cloud is not served in full: 169.254.169.254 is a service", fix]);
    }
}
