//! Attacks on what a backend gets by offering applications: ports, routes and certificates. A visitor can only ask for
//! those that do not exist.

use std::net::{TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::Arc;

use rustls_pki_types::CertificateDer;
use scrimp_gossip::{Bound, Gossip};
use scrimp_model::app::{App, AppState, Offer, Protocol};
use scrimp_model::certificate::dns_names;
use scrimp_model::member::Role;
use scrimp_model::name::Port;
use support::nginx::block_on;
use support::pebble::write_hosts;
use support::site::app;
use support::{PATIENCE, free_port, poll_slowly, tls};

use super::attacks;
use super::stage::{Attack, CUSTOMER, HTTP, HTTPS, LENGTH_MAX, Stage, UDP, ask, connect, new_address, request};
use crate::security::trust::offers::expanding_apps;

/// Ports that `lb.allow` does not list.
const UNLISTED_PORTS: Range<u16> = 2000..2200;

/// Offers UDP applications, at the port of another one and at a port that the key may use for HTTP. Both are refused,
/// so the backend owns no flow, and can only flood like a visitor.
pub(super) fn udp_apps(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let server = UdpSocket::bind((HTTP.ip(), free_port())).unwrap();
    let ports = [HTTPS.port(), UDP.port()];
    let claim = |listen| {
        let [port, listen] = [server.local_addr().unwrap().port(), listen].map(|port| Port::new(port).unwrap());
        (App::new(format!("udp{listen}").parse().unwrap(), Protocol::Udp, port, listen), AppState::Ready)
    };

    let thief = join_unchecked(stage, "thief");
    block_on(thief.set_offer(Offer::new(ports.map(claim).to_vec())));
    for port in ports {
        stage.lb.wait_problem(&[&format!("application udp{port} of thief"), "invited only for"]);
    }

    let effect = attacks::udp_flows(attack);
    assert!(UdpSocket::bind(HTTPS).is_ok(), "the balancer has opened the port");
    block_on(thief.leave());

    server.set_nonblocking(true).unwrap();
    assert!(server.recv(&mut [0; 64]).is_err(), "the backend has got a datagram");
    format!("2 applications refused; {effect}")
}

/// Joins with a key for `evil.test`. Unlike the program, the returned gossip sends an offer that the key does not allow.
fn join_unchecked(stage: &Stage, name: &str) -> Gossip {
    let config = scrimp_gossip::Config {
        cluster: stage.cluster_name(),
        keys: Vec::new(),
        invited: Some(stage.cluster.invited(name, &["evil.test"])),
        name: name.parse().unwrap(),
        role: Role::Backend,
        bind: (HTTP.ip(), 0).into(),
        is_auto: false,
    };

    let bound = Bound::bind(config).unwrap();
    let address = bound.address();
    let gossip = bound.start(address, Arc::default()).unwrap();
    block_on(gossip.set_seeds(vec![stage.lb.gossip_address()]));
    gossip
}

/// Claims 200 ports.
pub(super) fn listen_ports(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let claim = |port| app(&format!("a{port}"), "http", stage.origin_port, port, "domains = ['evil.test']");
    stage.evil.offer(&UNLISTED_PORTS.map(claim).collect::<String>());

    stage.lb.wait_problem(&["of evil", "lb.allow does not list port"]);
    attack.hold();
    assert_eq!(open_unlisted_ports(), 0);
    "200 ports refused".to_owned()
}

/// Names 200 ports in requests, and connects to them.
pub(super) fn unknown_ports(attack: &Attack<'_>) -> String {
    let refused = attack.repeat(2, 200, |_| {
        for port in UNLISTED_PORTS {
            ask(new_address(), &format!("GET / HTTP/1.1\r\nhost: clear.{}.test:{port}\r\n\r\n", attack.site))?;
        }

        assert_eq!(open_unlisted_ports(), 0);
        Ok(UNLISTED_PORTS.len() as u64)
    });
    format!("{refused} connections refused")
}

fn open_unlisted_ports() -> usize {
    UNLISTED_PORTS.filter(|port| TcpStream::connect((HTTP.ip(), *port)).is_ok()).count()
}

/// Offers rules that expand far beyond the key's budget, and changes them again and again.
pub(super) fn routes(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let apps = expanding_apps(stage.origin_port, HTTP.port()).replace("evil.example", "large.evil.test");
    // Leave out the last application, because a backend may have only 1,024 routes.
    let (apps, _) = apps.rsplit_once("[[app]]").unwrap();
    stage.evil.offer(apps);
    stage.lb.wait_problem(&["of evil is not served", "MiB on the balancer"]);

    let offers = attack.repeat(1, 3, |_| {
        stage.evil.offer(&apps.replace("r = \"1\"", &format!("r = \"{}\"", new_address())));
        Ok(1)
    });
    format!("{offers} offers above the budget")
}

/// Asks for more hosts and paths than a balancer saves routes.
pub(super) fn unknown_routes(attack: &Attack<'_>) -> String {
    let routes = || attack.stage.metric("scrimp_routes");
    let before = routes();

    let refused = attack.repeat(4, 11_000, |_| {
        let unknown = |_| {
            let name = u32::from(new_address());
            request("GET", &format!("{name}.{}", attack.site), &format!("/{name}"), "")
        };
        let responses = ask(new_address(), &(0..200).map(unknown).collect::<String>())?;
        Ok(String::from_utf8_lossy(&responses).matches("HTTP/1.1 404").count() as u64)
    });

    assert!(routes() <= before, "the balancer has more than {before} routes");
    format!("{refused} hosts unknown")
}

/// Offers more names than the balancer may order certificates for, and waits until it has ordered the backend's share.
pub(super) fn certificates(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let names: Vec<String> = (0..300).map(|number| format!("n{number}.evil.test")).collect();

    let ordered = count_orders(attack, &names, || {
        let before = orders(stage);
        stage.evil.offer(&app("names", "http", stage.origin_port, HTTP.port(), &format!("domains = {names:?}")));

        let has_share = || (orders(stage) >= before + 200).then_some(());
        poll_slowly(LENGTH_MAX, "200 orders", || stage.lb.log(), has_share);
    });

    assert!(ordered <= 203, "{ordered} orders are more than three quarters of 270");
    format!("{ordered} of {} certificates ordered", names.len())
}

/// Begins TLS handshakes for names that point to the balancer, and that the key of the attacked site allows.
pub(super) fn unknown_server_names(attack: &Attack<'_>) -> String {
    let names: Vec<String> = (0..300).map(|number| format!("n{number}.{}.test", attack.site)).collect();

    let mut refused = 0;
    let ordered = count_orders(attack, &names, || {
        refused = attack.repeat(2, 300, |_| {
            for name in &names {
                let stream = connect(new_address(), HTTPS)?;
                assert!(certificate(stream, name).is_none(), "{name} has a certificate");
            }
            Ok(names.len() as u64)
        });
    });

    assert_eq!(ordered, 0);
    format!("{refused} handshakes, and no order")
}

/// Lets `names` point to the balancer, runs `run`, and returns the number of orders that it has caused. The shop must
/// keep a certificate that it has got before, and get another one afterwards.
fn count_orders(attack: &Attack<'_>, names: &[String], run: impl FnOnce()) -> u64 {
    let stage = attack.stage;
    let own = ["before", "after"].map(|time| format!("{time}-{}.shop.test", attack.site));
    write_hosts(&[names, &own].concat(), &[HTTP.ip()]);
    let first = certify_shop(stage, &own[..1]);
    let before = orders(stage);

    run();

    let both = certify_shop(stage, &own);
    assert_eq!(both[0], first[0], "the shop has lost its certificate");
    // The last order was the shop's.
    orders(stage) - before - 1
}

/// Lets the shop offer `names`, which must be in `/etc/hosts`. Waits for their certificates, and returns them.
pub(super) fn certify_shop(stage: &Stage, names: &[String]) -> Vec<CertificateDer<'static>> {
    stage.good.offer(&app("shop-names", "http", stage.origin_port, HTTP.port(), &format!("domains = {names:?}")));

    let wait = |name: &String| {
        let served = || certificate(connect(CUSTOMER, HTTPS).unwrap(), name);
        poll_slowly(2 * PATIENCE, &format!("a certificate for {name}"), String::new, served)
    };
    names.iter().map(wait).collect()
}

/// Makes a TLS handshake for `name`. Returns the balancer's certificate if a CA has issued it for that name.
fn certificate(stream: TcpStream, name: &str) -> Option<CertificateDer<'static>> {
    let stream = tls::handshake(stream, &tls::any_client(), Some(name)).ok()?;
    let leaf = tls::leaf(&stream);
    let has_issuer = stream.conn.peer_certificates()?.len() > 1;
    (has_issuer && dns_names(&leaf) == [name]).then_some(leaf)
}

/// Returns the number of orders that the balancer has finished.
fn orders(stage: &Stage) -> u64 {
    let count = |result| stage.metric(&format!("scrimp_certificate_orders_total{{result=\"{result}\"}}"));
    count("issued") + count("failed")
}
