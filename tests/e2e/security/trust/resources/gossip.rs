//! Attacks on the port of the gossip and the tunnel. A backend has a key for it, and a visitor makes one up.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use scrimp_gossip::testing::Forger;
use scrimp_gossip::{Applicant, Invitation, InvitationKind, JoinFailure};
use scrimp_model::key::ClusterKey;
use scrimp_model::pass::{Credentials, Pass};
use scrimp_tunnel::tls::{self, Purpose};
use support::nginx::block_on;
use support::pebble::write_hosts;
use support::{eventually, is_ended};
use tokio::io::AsyncReadExt as _;

use super::offers::certify_shop;
use super::stage::{ATTACKER, Attack, HTTP, Stage, ask, connect, new_address, status};

/// The cluster key that a visitor guesses.
const WRONG_KEY: ClusterKey = ClusterKey([66; 32]);

/// The time after which the balancer closes a silent connection anyway.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(3);

/// The second byte of the addresses of the members that a backend or a visitor invents.
const BACKEND_NETWORK: u8 = 98;
const VISITOR_NETWORK: u8 = 99;

/// Joins from an address of its own, and opens silent connections from there.
pub(super) fn connections_of_a_member(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let address = new_address();
    let key = stage.cluster.invited_key("flooder", &["evil.test"]);
    let app = format!("flooder:{},domain=flooder.evil.test", stage.origin_port);

    let arguments = ["--key", &key, "--bind", &format!("{address}:0"), "--app", &app];
    let mut member = stage.cluster.start("backend", "flooder", "", &arguments);
    eventually("the backend has joined", || stage.lb.alive().contains(&member.name));

    let effect = fill_slots(attack, address, 1024);
    member.end();
    effect
}

/// Opens silent connections from an unknown address.
pub(super) fn connections_of_a_stranger(attack: &Attack<'_>) -> String {
    fill_slots(attack, ATTACKER, 128)
}

/// Opens more silent connections from `source` than the `limit` for it, again and again. The shop's machine must still
/// reach the database through that port.
fn fill_slots(attack: &Attack<'_>, source: Ipv4Addr, limit: usize) -> String {
    let stage = attack.stage;
    let port = stage.lb.gossip_address();

    let round = |_| {
        let began = Instant::now();
        let streams: Vec<TcpStream> = (0..limit + 100).map(|_| connect(source, port)).collect::<io::Result<_>>()?;
        let open = || streams.iter().filter(|stream| !is_ended(stream)).count();
        eventually("the balancer closes connections", || open() <= limit);

        // Count the round only if this limit has closed the connections, and neither a lower one nor the timeout.
        let kept = open();
        let is_at_limit = kept > limit / 2 && began.elapsed() < FIRST_BYTE_TIMEOUT;
        let evicted = if is_at_limit { streams.len() - kept } else { 0 };

        streams.into_iter().for_each(support::reset);
        Ok(evicted as u64)
    };

    let use_database = || drop(open_database(stage.shop_database).unwrap());
    let (evicted, _) = attack.alongside(|| attack.repeat(1, 100, round), use_database);
    format!("{evicted} connections evicted above {limit}")
}

/// Connects to the database through the local port of a `[[use]]`, and waits for an echo.
fn open_database(port: u16) -> io::Result<TcpStream> {
    let mut stream = connect(Ipv4Addr::LOCALHOST, (Ipv4Addr::LOCALHOST, port).into())?;
    stream.write_all(b"?")?;
    stream.read_exact(&mut [0]).map(|()| stream)
}

/// Opens connections to the database until one is refused.
pub(super) fn internal_connections(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let open: Vec<TcpStream> = (0..600).map_while(|_| open_database(stage.evil_database).ok()).collect();
    assert_eq!(open.len(), 512);

    open_database(stage.shop_database).unwrap();
    attack.hold();
    "512 connections, and the next one refused".to_owned()
}

/// Returns credentials that would allow the use of the database. They have the public id of the cluster key,
/// but derive from another key.
fn forged_credentials(stage: &Stage) -> Credentials {
    let pass = stage.cluster.invited_with("stranger", "--use db").pass;
    Credentials::invited(Pass::clone(&pass), &WRONG_KEY)
}

/// Asks for the database through the tunnel with a forged key, and by its name at the port for HTTP.
pub(super) fn internal_connections_without_a_key(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let port = stage.lb.gossip_address();
    let credentials = forged_credentials(stage);
    let refusals = || stage.metric("scrimp_gossip_connections_refused_total");
    let before = refusals();

    let round = |_| {
        assert_eq!(status(&ask(new_address(), "GET / HTTP/1.1\r\nhost: db\r\n\r\n")?), 404);

        let stream = connect(new_address(), port)?;
        stream.set_nonblocking(true)?;
        let reply = block_on(async {
            let stream = tokio::net::TcpStream::from_std(stream)?;
            tls::connect(stream, &credentials, Purpose::Use).await?.read_u8().await
        });
        assert!(reply.is_err(), "the balancer has replied");
        Ok(1)
    };
    let use_database = || drop(open_database(stage.shop_database).unwrap());
    let (refused, _) = attack.alongside(|| attack.repeat(8, 600, round), use_database);

    eventually("the balancer has refused each attempt", || refusals() >= before + refused);
    format!("{refused} connections refused")
}

/// Runs `scrimp invite` with `flags`.
fn invite(stage: &Stage, flags: &str) -> Invitation {
    let (_, output) = stage.lb.command(&format!("invite {flags}"));
    output.split_whitespace().find(|word| word.starts_with("scrimp1-")).expect(&output).parse().unwrap()
}

/// Asks the balancer at `port` for the key of a new backend.
fn join(port: SocketAddr, invitation: &Invitation) -> Result<(), JoinFailure> {
    let applicant = Applicant::Backend(format!("m{}", u32::from(new_address())).parse().unwrap());
    let result = block_on(scrimp_gossip::redeem(invitation, &applicant, &[port]));
    result.map(drop).map_err(|mut failures| failures.remove(0).1)
}

/// Takes keys with a stolen reusable invitation, until the balancer refuses. Another machine must still get one.
pub(super) fn stolen_invitation(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let port = stage.lb.gossip_address();
    let stolen = invite(stage, "--reusable stolen --domain evil.test");
    eventually("the invitation works", || join(port, &stolen).is_ok());

    let refused = attack.repeat(4, 10, |_| Ok(matches!(join(port, &stolen), Err(JoinFailure::Refused(_))).into()));

    join(port, &invite(stage, "--domain shop.test")).unwrap();
    format!("{refused} joins refused")
}

/// Copies the public part of the shop's reusable invitation, and tries it more often than it may be used in a minute.
/// The real one must still work.
pub(super) fn forged_invitation(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let port = stage.lb.gossip_address();
    let real = invite(stage, "--reusable shops --domain shop.test");
    eventually("the invitation works", || join(port, &real).is_ok());

    let InvitationKind::Reusable { cluster, seeds, name, permissions } = real.kind().clone() else { panic!() };
    let forged = Invitation::reusable(&WRONG_KEY, cluster, seeds, name, permissions).unwrap();
    let refused = attack.repeat(4, 300, |_| {
        let failure = join(port, &forged).expect_err("a forged invitation has worked");
        Ok(matches!(failure, JoinFailure::Closed).into())
    });

    join(port, &real).unwrap();
    format!("{refused} joins refused")
}

/// A node that reports 60 members which do not exist.
struct Liar {
    forger: Forger,
    socket: UdpSocket,
    invented: Vec<SocketAddr>,
}

impl Liar {
    /// The invented members have the addresses `127.NETWORK.NUMBER.*`.
    fn new(stage: &Stage, credentials: Credentials, network: u8, number: u8) -> Self {
        let port = stage.lb.gossip_address();
        let socket = UdpSocket::bind((new_address(), 0)).unwrap();
        socket.connect(port).unwrap();
        socket.set_nonblocking(true).unwrap();

        let forger = Forger::new(stage.cluster_name(), credentials, socket.local_addr().unwrap(), port);
        let invented = (1..=60).map(|host| ([127, network, number, host], 7377).into()).collect();
        Self { forger, socket, invented }
    }

    /// Asks to join unless it has joined, and then reports a new process at the address of each invented member.
    fn lie(&mut self) {
        let mut datagram = [0; 2000];
        while let Ok(length) = self.socket.recv(&mut datagram) {
            self.forger.receive(&mut datagram[..length]);
        }

        let mut datagrams = if self.forger.has_joined() { Vec::new() } else { self.forger.greet().to_vec() };
        datagrams.extend(self.invented.chunks(20).map(|addresses| self.forger.invent(addresses)));
        for datagram in datagrams {
            self.socket.send(&datagram).unwrap();
        }
    }
}

/// Returns the addresses in `127.NETWORK.*.*` at which the balancer lists a member.
fn members_in(stage: &Stage, network: u8) -> BTreeSet<String> {
    let members = stage.lb.json("/v1/members");
    let addresses = members["members"].as_array().unwrap().iter().filter_map(|member| member["address"].as_str());
    addresses.filter(|address| address.starts_with(&format!("127.{network}."))).map(str::to_owned).collect()
}

/// Calls `round` again and again, until `probe` has returned on another thread.
fn repeat_during(mut round: impl FnMut(), probe: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let probe = scope.spawn(probe);
        while !probe.is_finished() {
            round();
        }
    });
}

/// Asserts that a new machine can join, and that the real ones are still members.
fn assert_real_members(attack: &Attack<'_>) {
    let stage = attack.stage;
    let name = format!("new-despite-{}", attack.site);
    let app = format!("{name}:{},domain={name}.shop.test", stage.origin_port);
    let mut newcomer = stage.cluster.invited_backend(&name, &["*.shop.test"], &[&app]);
    stage.lb.wait_ready_backends(&name, 1);
    newcomer.end();

    let is_alive = |name: &str| stage.lb.alive().iter().any(|other| other == name);
    eventually("the real members are alive", || is_alive("good") && is_alive("services"));
}

/// Invents members with ten stolen keys, and replaces them twice a second. The shop must still get a certificate,
/// although a balancer waits with its orders for each new balancer.
pub(super) fn invented_members(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let liar = |number| {
        let credentials = stage.cluster.invited(&format!("liar{number}"), &["evil.test"]);
        Liar::new(stage, credentials, BACKEND_NETWORK, number)
    };
    let mut liars: Vec<Liar> = (0..10).map(liar).collect();
    let lie = || {
        liars.iter_mut().for_each(Liar::lie);
        thread::sleep(Duration::from_millis(500));
    };

    let mut listed = BTreeSet::new();
    repeat_during(lie, || {
        eventually("the balancer lists 256 invented members", || {
            listed.extend(members_in(stage, BACKEND_NETWORK));
            listed.len() >= 256
        });

        let names = ["despite-members.shop.test".to_owned()];
        write_hosts(&names, &[HTTP.ip()]);
        certify_shop(stage, &names);
        assert_real_members(attack);

        attack.hold();
        listed.extend(members_in(stage, BACKEND_NETWORK));
    });

    assert_eq!(listed.len(), 256);
    for number in 0..10 {
        let prefix = format!("127.{BACKEND_NETWORK}.{number}.");
        let count = listed.iter().filter(|address| address.starts_with(&prefix)).count();
        assert!(count <= 32, "one key has added {count} members");
    }
    "256 of 600 invented members listed".to_owned()
}

/// Floods the port with requests to join and with invented members, under a forged key.
pub(super) fn members_without_a_key(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let mut liar = Liar::new(stage, forged_credentials(stage), VISITOR_NETWORK, 0);
    let flood = || {
        (0..20).for_each(|_| liar.lie());
        thread::sleep(Duration::from_millis(10));
    };

    let count = |reason| stage.metric(&format!("scrimp_gossip_dropped_total{{reason=\"{reason}\"}}"));
    let dropped = || count("unauthenticated") + count("unknown-key");
    let before = dropped();
    repeat_during(flood, || {
        eventually("the balancer drops the flood", || dropped() > before + 1000);
        assert_real_members(attack);
        attack.hold();
    });

    assert!(!liar.forger.has_joined());
    assert_eq!(members_in(stage, VISITOR_NETWORK), BTreeSet::new());
    format!("{} datagrams dropped", dropped() - before)
}
