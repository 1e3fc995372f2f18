//! Another user of a balancer's machine connects to the aliases of the tunnel, or listens there.

use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use scrimp_generate::TemplateSource;
use scrimp_model::tunnel::is_alias;
use scrimp_sys::users::{User, run_as};
use support::nginx::{Nginx, wait_for_old_workers};
use support::node::{Cluster, Node, Via, http_get};
use support::{Origin, Site, eventually, read_all, require, until_ok};

/// The user `daemon`, which each Debian machine has.
const INTRUDER: User = User { id: 1, group: 1 };

fn as_intruder<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    require::root();
    run_as(&INTRUDER, &[], work).unwrap()
}

/// Waits for the one alias in the sandbox. `protocol` is `t` or `u`.
fn open_alias(protocol: char) -> SocketAddr {
    until_ok("an alias is open", || {
        let listed = require::command("ss").arg(format!("-Hln{protocol}")).output().unwrap().stdout;
        let listed = String::from_utf8(listed).unwrap();
        listed.split_whitespace().filter_map(|word| word.parse().ok()).find(|at| is_alias(*at)).ok_or(listed)
    })
}

/// Returns a line for each TCP socket in a state.
fn sockets_in(state: &str) -> String {
    String::from_utf8(require::command("ss").args(["-Htn", "state", state]).output().unwrap().stdout).unwrap()
}

/// Starts an nginx whose workers have the user `nobody`.
fn nginx_with_own_user() -> Nginx {
    let mut nginx = Nginx::prepare();
    let main = nginx.directory.path().join("nginx.conf");
    fs::write(&main, fs::read_to_string(&main).unwrap().replace("user root;", "user nobody nogroup;")).unwrap();
    fs::set_permissions(nginx.directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    nginx.launch();
    nginx
}

fn balancer(cluster: &Cluster, nginx: &Nginx, template: &str) -> Node {
    cluster.start("lb", "lb", &format!("[lb]\nmode = \"generate\"\ndirect = []\n{}", nginx.section(template)), &[])
}

fn wait_served(at: SocketAddr) {
    eventually("the site answers", || http_get(at, "example.com", "/").is_ok_and(|(_, body)| body == "shop"));
}

fn check_intruder_is_refused(cluster: &Cluster, lb: &Node) {
    let (at, shop) = (cluster.listen(), Origin::named("shop"));
    let _web = cluster.invited_backend("web", &[], &[&format!("shop:{},listen={}", shop.port(), at.port())]);
    wait_served(at);
    let alias = open_alias('t');
    assert!(as_intruder(|| http_get(alias, "example.com", "/")).is_err());
    lb.wait_problem(&["a process of the user daemon was refused"]);
    wait_served(at);
}

#[test]
#[ignore = "needs root for other users"]
fn other_user_cannot_use_an_alias_of_the_proxy() {
    let cluster = Cluster::new();
    check_intruder_is_refused(&cluster, &cluster.balancer("lb", "direct = []"));
}

#[test]
#[ignore = "needs root for other users"]
fn only_the_user_of_nginx_can_use_an_alias() {
    let (cluster, nginx) = (Cluster::new(), nginx_with_own_user());
    check_intruder_is_refused(&cluster, &balancer(&cluster, &nginx, "nginx"));
}

#[test]
#[ignore = "needs root for other users"]
fn flood_of_resets_at_an_alias_stalls_no_site() {
    let (cluster, nginx, shop) = (Cluster::new(), nginx_with_own_user(), Origin::named("shop"));
    let (at, lb) = (cluster.listen(), balancer(&cluster, &nginx, "nginx"));
    let _web = cluster.invited_backend("web", &[], &[&format!("shop:{},listen={}", shop.port(), at.port())]);
    wait_served(at);
    let (alias, reads) = (open_alias('t'), || {
        let counters = fs::read_to_string(format!("/proc/{}/io", lb.child.id())).unwrap();
        counters.lines().find_map(|line| line.strip_prefix("syscr: ")?.parse::<u32>().ok()).unwrap()
    });
    let before = reads();
    lb.signal(rustix::process::Signal::STOP);
    let reset =
        |_| socket2::SockRef::from(&TcpStream::connect(alias).unwrap()).set_linger(Some(Duration::ZERO)).unwrap();
    as_intruder(|| (0..2000).for_each(reset));
    lb.signal(rustix::process::Signal::CONT);
    wait_served(at);
    assert!(reads() - before < 1000, "the balancer reads a table of sockets for each connection");
}

/// Without the capability to bind low ports, the aliases would be at a port that any user can open.
#[test]
fn each_service_of_a_balancer_may_open_low_ports() {
    for name in ["scrimp-lb.service", "scrimp-lb-nginx.conf", "scrimp-lb-haproxy.conf"] {
        let unit = fs::read_to_string(support::repository("deploy/systemd").join(name)).unwrap();
        let set = unit.lines().rfind(|line| line.starts_with("CapabilityBoundingSet=")).unwrap();
        assert!(set.contains("CAP_NET_BIND_SERVICE"), "{name}");
    }
}

/// The kernel reports root as the owner of a closed socket. Another user must not pass for root by closing early.
#[test]
#[ignore = "needs root for other users"]
fn other_user_gains_nothing_by_closing_first() {
    let (cluster, (sent, received)) = (Cluster::new(), std::sync::mpsc::channel());
    let db = Origin::start(move |stream| drop(sent.send(read_all(&stream).unwrap_or_default())));
    let (at, lb) = (cluster.listen(), cluster.balancer("lb", "direct = []"));
    let _db = cluster.invited_backend("db", &[], &[&format!("db:{}/tcp,listen={}", db.port(), at.port())]);
    lb.wait_ready_via("db", 1, Via::Tunnel);
    let (alias, send) = (open_alias('t'), |to, text: &[u8]| TcpStream::connect(to).unwrap().write_all(text).unwrap());
    lb.signal(rustix::process::Signal::STOP);
    as_intruder(|| send(alias, b"intruder"));
    eventually("its socket has no process", || sockets_in("fin-wait-2").contains(&alias.to_string()));
    lb.signal(rustix::process::Signal::CONT);
    eventually("the balancer has closed it", || !sockets_in("close-wait").contains(&alias.to_string()));
    send(at, b"client");
    assert_eq!(received.iter().find(|text| !text.is_empty()).unwrap(), b"client");
    assert!(received.try_iter().all(|text| text.is_empty()));
}

#[test]
#[ignore = "needs root for other users"]
fn client_of_nginx_that_only_sends_loses_nothing() {
    let (cluster, nginx, (sent, received)) = (Cluster::new(), nginx_with_own_user(), std::sync::mpsc::channel());
    let log = Origin::start(move |stream| drop(sent.send(read_all(&stream).unwrap_or_default())));
    let (at, lb) = (cluster.listen(), balancer(&cluster, &nginx, "nginx-stream"));
    let _log = cluster.invited_backend("log", &[], &[&format!("log:{}/tcp,listen={}", log.port(), at.port())]);
    let send = |text: &[u8]| TcpStream::connect(at).and_then(|mut stream| stream.write_all(text));
    eventually("a line arrives", || send(b"first").is_ok() && received.try_iter().any(|text| text == b"first"));
    wait_for_old_workers();
    lb.signal(rustix::process::Signal::STOP);
    send(b"line").unwrap();
    eventually("nginx has closed its socket", || {
        // The receive queue has length 5: the 4 bytes and the FIN.
        sockets_in("close-wait").lines().any(|line| line.starts_with("5 ") && line.contains("127.77."))
    });
    lb.signal(rustix::process::Signal::CONT);
    eventually("the line arrives", || received.try_iter().any(|text| text == b"line"));
}

/// Starts a site with a UDP application behind the tunnel. Returns the application's socket too, whose reads wait 100 ms.
fn udp_site() -> (Site, UdpSocket) {
    let (mut site, app) = (Site::new("direct = []"), UdpSocket::bind("127.0.0.1:0").unwrap());
    app.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let spec = format!("dns:{}/udp,listen={}", app.local_addr().unwrap().port(), site.listen.port());
    site.backends.push(site.cluster.invited_backend("dns", &[], &[&spec]));
    site.lb.wait_ready_via("dns", 1, Via::Tunnel);
    (site, app)
}

#[test]
#[ignore = "needs root for other users"]
fn other_user_cannot_use_a_udp_alias() {
    let (site, app) = udp_site();
    let (alias, client) = (open_alias('u'), UdpSocket::bind("127.0.0.1:0").unwrap());
    let intruder = as_intruder(|| UdpSocket::bind("127.0.0.1:0")).unwrap();
    intruder.connect(alias).unwrap();
    intruder.send(b"intruder").unwrap();
    let mut first = [0; 8];
    eventually("a datagram arrives", || {
        client.send_to(b"a client", site.listen).is_ok() && app.recv(&mut first).is_ok()
    });
    assert_eq!(&first, b"a client");
    site.lb.wait_problem(&["a process of the user daemon was refused"]);
}

/// Sends from the address and port of a flow. Any loopback address will do for the bind, and `IP_PKTINFO` sets the source.
const FORGER: &str = "
import os, socket, struct, sys
os.setuid(1)
(ip, port), (alias, alias_port) = (address.split(':') for address in sys.argv[1:])
forger = socket.socket(type=socket.SOCK_DGRAM)
forger.bind(('127.0.0.9', int(port)))
source = struct.pack('I4s4s', 0, socket.inet_aton(ip), bytes(4))
forger.sendmsg([b'intruder'], [(socket.IPPROTO_IP, 8, source)], 0, (alias, int(alias_port)))
";

#[test]
#[ignore = "needs root for other users"]
fn other_user_cannot_forge_a_flow_of_the_proxy() {
    let (site, app) = udp_site();
    let (alias, client) = (open_alias('u').to_string(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let arrives = |text: &[u8; 8]| {
        let mut got = [0; 8];
        client.send_to(text, site.listen).unwrap();
        let _ = app.recv(&mut got);
        assert_ne!(&got, b"intruder");
        got == *text
    };
    eventually("a flow is open", || arrives(b"a client"));
    let sockets =
        String::from_utf8(require::command("ss").args(["-Hun", "dst", &alias]).output().unwrap().stdout).unwrap();
    let flow = sockets.split_whitespace().find(|word| word.contains(':')).unwrap();
    let forged = require::command("python3").args(["-c", FORGER, flow, &alias]).output().unwrap();
    eventually("a later datagram arrives", || arrives(b"the next"));
    assert!(String::from_utf8_lossy(&forged.stderr).contains("PermissionError"), "{forged:?}");
}

#[test]
#[ignore = "needs nginx"]
fn udp_alias_of_nginx_needs_clients_that_admit_this_machine() {
    let (cluster, nginx) = (Cluster::new(), Nginx::start());
    let lb = balancer(&cluster, &nginx, "nginx-stream");
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = socket.local_addr().unwrap().port();
    let (closed, open, target) = (cluster.listen(), cluster.listen(), nginx.config(TemplateSource::NginxStream).target);
    let app = |name, at: SocketAddr, clients| {
        let keys = format!("address = '127.0.0.1'\nclients = {clients}");
        support::site::app(name, "udp", port, at.port(), &keys)
    };
    let apps = app("closed", closed, "['192.0.2.1']") + &app("open", open, "['192.0.2.1', '127.0.0.1']");
    let _dns = cluster.start("backend", "dns", &apps, &[]);
    lb.wait_problem(&["closed is not served", "forge", "add 127.0.0.1 to its `clients`"]);
    let file = || fs::read_to_string(&target).unwrap();
    eventually("the other application is served", || file().contains(&format!("listen {} udp", open.port())));
    assert!(!file().contains(&format!("listen {} udp", closed.port())));
    // The most restrictive `clients` list protects the route, whichever backend has it.
    let shared = cluster.listen();
    let _any = cluster.start("backend", "any", &app("shared", shared, "['any']"), &[]);
    eventually("all may use it", || file().contains(&format!("listen {} udp", shared.port())));
    let _strict = cluster.start("backend", "strict", &app("shared", shared, "['192.0.2.1']"), &[]);
    lb.wait_problem(&["shared is not served", "forge"]);
}

/// Starts a site behind nginx and the tunnel. Kills the balancer, and calls `attack` with the alias in nginx's file. Then
/// starts the balancer again.
fn restart_under_attack<T>(attack: impl FnOnce(SocketAddr) -> T, check: impl FnOnce(&Node, SocketAddr)) {
    let (cluster, nginx, shop) = (Cluster::new(), Nginx::start(), Origin::named("shop"));
    let (at, mut lb) = (cluster.listen(), balancer(&cluster, &nginx, "nginx"));
    let _web = cluster.invited_backend("web", &[], &[&format!("shop:{},listen={}", shop.port(), at.port())]);
    wait_served(at);
    let file = || fs::read_to_string(nginx.directory.path().join("conf.d/scrimp.conf")).unwrap();
    let alias = file().split(' ').filter_map(|word| word.parse().ok()).find(|at| is_alias(*at)).unwrap();
    lb.kill();
    let _held = attack(alias);
    lb = balancer(&cluster, &nginx, "nginx");
    check(&lb, at);
}

#[test]
#[ignore = "needs root for other users"]
fn other_user_cannot_listen_at_an_alias_while_scrimp_is_stopped() {
    let attack = |alias: SocketAddr| {
        let error = as_intruder(|| TcpListener::bind(alias)).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::PermissionDenied);
    };
    restart_under_attack(attack, |_, at| wait_served(at));
}

#[test]
#[ignore = "needs nginx"]
fn alias_that_another_process_has_is_replaced() {
    let thief = |address: SocketAddr| Origin::http_at(&address.to_string(), |_| Some(support::ok("thief")));
    restart_under_attack(thief, |_, at| wait_served(at));
}

#[test]
#[ignore = "needs nginx"]
fn process_with_all_aliases_gets_no_request() {
    let thief =
        |alias: SocketAddr| Origin::http_at(&format!("0.0.0.0:{}", alias.port()), |_| Some(support::ok("thief")));
    restart_under_attack(thief, |lb, at| {
        lb.wait_problem(&["application shop of web", "another program has port", "stop it"]);
        let is_thief = || http_get(at, "example.com", "/").is_ok_and(|(_, body)| body == "thief");
        eventually("nginx has stopped using the alias", || !is_thief());
    });
}
