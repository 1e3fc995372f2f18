//! Requests between two machines of a private network, with the default settings.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use socket2::{Domain, Protocol, Socket, Type};
use support::hosts::{APP_PORT, GOSSIP_PORT, Lab};
use support::node::{Via, http_get};
use support::service::Service;
use support::tls::read_head;
use support::{PATIENCE, ok, program, require, until_within};

/// `ETH_P_IP` of `linux/if_ether.h`, in network byte order.
const IPV4: u16 = 0x0800_u16.to_be();

/// The addresses from which an application has got requests for `/secret`.
type Sources = Arc<Mutex<BTreeSet<IpAddr>>>;

/// Starts an HTTP server that listens at all addresses of the host `web`.
fn start_application(lab: &Lab) -> Sources {
    let listener = lab.inside("web", || TcpListener::bind(lab.any(APP_PORT)).unwrap());
    let sources = Sources::default();

    let seen = Arc::clone(&sources);
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let seen = Arc::clone(&seen);
            thread::spawn(move || {
                while let Ok(head) = read_head(&mut client) {
                    if head.starts_with(b"GET /secret") {
                        seen.lock().unwrap().insert(client.peer_addr().unwrap().ip());
                    }
                    let _ = client.write_all(&ok("secret"));
                }
            });
        }
    });
    sources
}

/// Starts a node with the default settings from the binary `program`.
fn start(lab: &mut Lab, host: &str, role: &str, program: &Path) -> Service {
    let bind = lab.at(host, GOSSIP_PORT).to_string();
    let app = format!("web:{APP_PORT}");
    let arguments = if role == "backend" { vec!["--bind", &bind, "--app", &app] } else { vec!["--bind", &bind] };

    let installed = Service::prepare(&mut lab.cluster, host, program);
    let node = lab.inside(host, || lab.cluster.start(role, host, "", &arguments));
    installed.running(&mut lab.cluster, node)
}

fn visit(lab: &Lab) {
    let response = lab.inside("lb", || http_get(lab.at("lb", 80), "localhost", "/secret"));
    assert_eq!(response.unwrap(), (200, "secret".to_owned()));
}

/// Sends a request, and returns whether the host `web` has received it from the balancer in clear text.
fn is_readable_on_the_wire(lab: &Lab) -> bool {
    let protocol = Some(Protocol::from(i32::from(IPV4)));
    let tap = lab.inside("web", || Socket::new(Domain::PACKET, Type::DGRAM, protocol).unwrap());
    tap.set_nonblocking(true).unwrap();
    visit(lab);

    let IpAddr::V4(balancer) = lab.address("lb") else { unreachable!() };
    let mut packet = vec![0; 1 << 16];
    let mut from_balancer = Vec::new();
    while let Ok(length) = (&tap).read(&mut packet) {
        // The source address is at byte 12 of the IP header.
        if packet[12..16] == balancer.octets() {
            from_balancer.extend_from_slice(&packet[..length]);
        }
    }

    assert!(from_balancer.len() > 100, "the recording is incomplete");
    from_balancer.windows(6).any(|word| word == b"secret")
}

fn check_default(firewall: &[String]) {
    let mut lab = Lab::new(&["lb", "web"], false);
    lab.filter("web", firewall);
    let sources = start_application(&lab);

    let lb = start(&mut lab, "lb", "lb", program().as_ref());
    let _web = start(&mut lab, "web", "backend", program().as_ref());
    lb.node.wait_ready_backends("web", 1);

    assert!(!is_readable_on_the_wire(&lab));
    assert_eq!(*sources.lock().unwrap(), BTreeSet::from([lab.address("web")]));
    lb.node.wait_no_problem();
}

#[test]
#[ignore = "needs namespaces and nft"]
fn request_to_another_machine_is_encrypted_and_does_not_look_local() {
    check_default(&[]);
}

#[test]
#[ignore = "needs namespaces and nft"]
fn request_does_not_look_local_if_the_machine_cannot_reach_itself() {
    check_default(&[format!("iif lo ip daddr != 127.0.0.0/8 tcp dport {APP_PORT} drop")]);
}

#[test]
#[ignore = "needs namespaces and nft"]
fn requests_take_the_tunnel_once_it_knows_the_user_of_nginx() {
    let mut lab = Lab::new(&["lb", "web"], false);
    start_application(&lab);
    let _web = start(&mut lab, "web", "backend", program().as_ref());

    let target = lab.cluster.path("out.conf");
    let settings =
        format!("[lb]\nmode = 'generate'\n[lb.generate]\ntarget = {target:?}\ncheck = ['true']\nreload = ['true']\n");
    let bind = lab.at("lb", GOSSIP_PORT).to_string();
    let lb = lab.inside("lb", || lab.cluster.start("lb", "lb", &settings, &["--bind", &bind]));
    lb.wait_ready_via("web", 1, Via::Direct);
    lb.wait_problem(&["are not encrypted", "does not know which user runs nginx", "set user in [lb.generate]"]);

    let config = fs::read_to_string(&lb.config).unwrap();
    fs::write(&lb.config, config.replace("[lb.generate]\n", "[lb.generate]\nuser = 'daemon'\n")).unwrap();
    lb.expect("reload", 0, &[]);
    lb.wait_ready_via("web", 1, Via::Tunnel);
    lb.wait_no_problem();
}

#[test]
#[ignore = "interop: needs the first release"]
fn upgrade_moves_requests_into_the_tunnel_without_a_failure() {
    let old = require::tool("first-release/scrimp");
    let new = PathBuf::from(program());
    let mut lab = Lab::new(&["lb", "lb2", "web"], false);
    let sources = start_application(&lab);

    let lb = start(&mut lab, "lb", "lb", &old);
    let old_lb = start(&mut lab, "lb2", "lb", &old);

    // Without TCP to the balancers, the backend works only on the direct path.
    lab.filter("web", &[format!("tcp sport {GOSSIP_PORT} drop")]);
    let web = start(&mut lab, "web", "backend", &old);
    lb.node.wait_ready_via("web", 1, Via::Direct);
    old_lb.node.wait_ready_via("web", 1, Via::Direct);
    web.node.wait_in_use();
    web.install(&new);
    web.node.expect("reload", 1, &["does not accept its tunnel"]);
    lab.filter("web", &[]);
    lb.node.wait_ready_via("web", 1, Via::Direct);

    for (service, via) in [(&lb, Via::Direct), (&web, Via::Tunnel)] {
        while_visiting(&lab, || {
            service.upgrade(&new);
            lb.node.wait_ready_via("web", 1, via);
        });
        assert_eq!(is_readable_on_the_wire(&lab), via == Via::Direct);
    }

    assert_eq!(*sources.lock().unwrap(), BTreeSet::from([lab.address("lb"), lab.address("web")]));
    lb.node.wait_no_problem();
    old_lb.node.wait_no_problem();
}

/// Runs `work` while a visitor sends requests through the balancer `lb`, none of which may fail.
fn while_visiting(lab: &Lab, work: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        until_within("the end of the work", 3 * PATIENCE, || {
            visit(lab);
            worker.is_finished()
        });
    });
}

#[test]
#[ignore = "interop: needs the first release"]
fn backend_needs_a_tunnel_to_each_balancer_for_its_upgrade() {
    let old = require::tool("first-release/scrimp");
    let new = PathBuf::from(program());
    let mut lab = Lab::new(&["lb", "lb2", "web"], false);
    start_application(&lab);

    lab.filter("lb", &[format!("ip saddr {} tcp dport {GOSSIP_PORT} drop", lab.address("web"))]);
    let balancers = ["lb", "lb2"].map(|host| start(&mut lab, host, "lb", &new));
    let web = start(&mut lab, "web", "backend", &old);
    for balancer in &balancers {
        balancer.node.wait_ready_via("web", 1, Via::Direct);
    }
    web.node.wait_in_use();

    web.install(&new);
    while_visiting(&lab, || web.node.expect("reload", 1, &["balancer lb does not accept its tunnel", "TCP"]));

    lab.filter("lb", &[]);
    while_visiting(&lab, || {
        web.upgrade(&new);
        balancers[0].node.wait_ready_via("web", 1, Via::Tunnel);
    });
}

#[test]
#[ignore = "interop: needs the first release"]
fn balancer_can_be_downgraded_right_after_an_upgrade_of_its_backend() {
    let old = require::tool("first-release/scrimp");
    let new = PathBuf::from(program());
    let mut lab = Lab::new(&["lb", "web"], false);
    start_application(&lab);

    let lb = start(&mut lab, "lb", "lb", &old);
    let web = start(&mut lab, "web", "backend", &old);
    lb.node.wait_ready_via("web", 1, Via::Direct);
    web.node.wait_in_use();

    while_visiting(&lab, || {
        lb.upgrade(&new);
        web.upgrade(&new);
        lb.node.wait_ready_via("web", 1, Via::Tunnel);
        thread::sleep(Duration::from_secs(3));
        lb.upgrade(&old);
        lb.node.wait_ready_via("web", 1, Via::Direct);
    });
}
