//! The TCP port of the gossip: which nodes listen on it, which clients get a response, and floods. Also UDP through the
//! tunnel.

mod udp;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use scrimp_model::document::Topic;
use scrimp_model::key::ClusterKey;
use scrimp_model::pass::{Credentials, Origin, Pass};
use scrimp_tunnel::tls::{self, Purpose, Refusal};
use socket2::{Domain, Socket, Type};
use support::hosts::{GOSSIP_PORT, Lab};
use support::nginx::block_on;
use support::node::{Cluster, Node, http_get};
use support::{PATIENCE, eventually, promise};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

/// The request for the newest state of a balancer.
const STATE: &[u8] = &[3, Topic::State as u8];

fn refusals(lb: &Node) -> f64 {
    lb.metric("scrimp_gossip_connections_refused_total").unwrap()
}

/// Returns the credentials of another machine that has the cluster key.
fn key_holder(key: ClusterKey) -> Credentials {
    Credentials::self_issued(&[key], &"other".parse().unwrap(), ([127, 0, 0, 1], 1).into())
}

fn frame(content: &[u8]) -> Vec<u8> {
    [&u32::try_from(content.len()).unwrap().to_be_bytes(), content].concat()
}

/// Sends bytes over TLS. Returns the content of the response, or `None` if there is none.
async fn ask_on(stream: tokio::net::TcpStream, credentials: &Credentials, bytes: &[u8]) -> Option<Vec<u8>> {
    let mut stream = tls::connect(stream, credentials, Purpose::Request).await.ok()?;
    stream.write_all(bytes).await.ok()?;
    stream.flush().await.ok()?;
    let mut response = vec![0; stream.read_u32().await.ok()? as usize];
    stream.read_exact(&mut response).await.ok()?;
    Some(response)
}

fn ask(lb: SocketAddr, credentials: &Credentials, bytes: &[u8]) -> Option<Vec<u8>> {
    block_on(async { ask_on(tokio::net::TcpStream::connect(lb).await.unwrap(), credentials, bytes).await })
}

/// Starts a balancer, and waits until it gives its state to a holder of the cluster key.
fn balancer_with_state(cluster: &Cluster) -> (Node, SocketAddr) {
    let lb = cluster.balancer("lb", "");
    let (address, holder) = (lb.gossip_address(), key_holder(cluster.cluster_key()));
    eventually("it has a state", || ask(address, &holder, &frame(STATE)).is_some_and(|state| !state.is_empty()));
    (lb, address)
}

/// Returns the bytes that a holder of the cluster key sends for a successful request.
fn record_request(cluster: &Cluster, lb: SocketAddr) -> Vec<u8> {
    let middle = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, holder) = (middle.local_addr().unwrap(), key_holder(cluster.cluster_key()));
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(ask(address, &holder, &frame(STATE)).is_some()));
        let (mut client, mut server) = (middle.accept().unwrap().0, TcpStream::connect(lb).unwrap());
        let (mut to_client, mut from_server) = (client.try_clone().unwrap(), server.try_clone().unwrap());
        scope.spawn(move || std::io::copy(&mut from_server, &mut to_client));
        let (mut recorded, mut buffer) = (Vec::new(), [0; 4096]);
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            recorded.extend(&buffer[..length]);
            let _ = server.write_all(&buffer[..length]);
        }
        recorded
    })
}

#[test]
fn only_the_cluster_key_gets_documents() {
    let cluster = Cluster::new();
    let (_lb, address) = balancer_with_state(&cluster);
    let backend = cluster.invited("web", &[]);
    assert_eq!(ask(address, &backend, &frame(b"\x02no applications")), Some(Vec::new()), "a backend may send an offer");
    for topic in [Topic::State, Topic::Certificates] {
        assert_eq!(ask(address, &backend, &frame(&[3, topic as u8])), None, "{topic:?}");
    }
    let pass = Arc::new(Pass { origin: Origin::ClusterKey, ..Pass::clone(&backend.pass) });
    assert_eq!(ask(address, &Credentials { pass, ..backend }, &frame(STATE)), None, "a backend with a changed pass");
    assert_eq!(ask(address, &key_holder(ClusterKey([7; 32])), &frame(STATE)), None, "another cluster key");
}

#[test]
fn removed_key_gets_no_tunnel() {
    let cluster = Cluster::new();
    let (lb, address) = balancer_with_state(&cluster);
    let [bad, good] = ["bad", "good"].map(|name| cluster.invited(name, &[]));
    let dial = |credentials: &Credentials| {
        block_on(async {
            let stream = tokio::net::TcpStream::connect(address).await.unwrap();
            tls::connect(stream, credentials, Purpose::Spare).await.map(drop).map_err(|error| Refusal::of(&error))
        })
    };
    assert_eq!(dial(&bad), Ok(()));
    lb.expect("revoke bad --force", 0, &[]);
    assert_eq!([dial(&bad), dial(&good)], [Err(Some(Refusal::Removed)), Ok(())]);
}

#[test]
fn malformed_and_replayed_requests_get_nothing() {
    let cluster = Cluster::new();
    let ((lb, address), holder) = (balancer_with_state(&cluster), key_holder(cluster.cluster_key()));
    let lines = lb.log().lines().count();
    for bytes in [frame(&[]), frame(&[9]), frame(&[3, 200]), frame(b"\x01another-cluster"), vec![255; 4]] {
        assert_eq!(ask(address, &holder, &bytes), None, "{bytes:?}");
    }
    eventually("the refusals are counted", || refusals(&lb) == 5.0);
    let recorded = record_request(&cluster, address);
    let mut replay = TcpStream::connect(address).unwrap();
    replay.write_all(&recorded).unwrap();
    let _ = replay.shutdown(std::net::Shutdown::Write);
    eventually("the replay is refused", || refusals(&lb) == 6.0);
    assert!(lb.log().lines().count() <= lines + 2, "{}", lb.log());
}

/// Keeps up to 300 connections open until `stop`, each from a new address. Every second one begins a TLS handshake.
fn flood(lb: SocketAddr, hello: &[u8], opened: &AtomicUsize, stop: &AtomicBool) {
    let mut open = std::collections::VecDeque::new();
    for number in (0..20_000_u16).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let [high, low] = number.to_be_bytes();
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from((Ipv4Addr::new(127, 255, high, low), 0)).into()).unwrap();
        if socket.connect_timeout(&lb.into(), Duration::from_secs(1)).is_ok() && number % 2 == 1 {
            let _ = socket.send(hello);
        }
        open.push_back(socket);
        open.drain(..open.len().saturating_sub(300));
        opened.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn burst_of_a_member_passes_during_a_flood() {
    let cluster = Cluster::new();
    let ((lb, address), holder) = (balancer_with_state(&cluster), Arc::new(key_holder(cluster.cluster_key())));
    let recorded = record_request(&cluster, address);
    let hello = &recorded[..5 + usize::from(u16::from_be_bytes([recorded[3], recorded[4]]))];
    let descriptors = || fs::read_dir(format!("/proc/{}/fd", lb.child.id())).unwrap().count();
    let (before, resident) = (descriptors(), lb.resident_kib());
    let (opened, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| flood(address, hello, &opened, &stop));
        eventually("a flood", || opened.load(Ordering::Relaxed) >= 600);
        let (held, grown) = (descriptors().saturating_sub(before), lb.resident_kib().saturating_sub(resident));
        let answered = block_on(async {
            let mut burst = JoinSet::new();
            for _ in 0..100 {
                let holder = Arc::clone(&holder);
                burst.spawn(async move {
                    ask_on(tokio::net::TcpStream::connect(address).await.ok()?, &holder, &frame(STATE)).await
                });
            }
            tokio::time::timeout(PATIENCE, burst.join_all()).await.unwrap().into_iter().flatten().count()
        });
        stop.store(true, Ordering::Relaxed);
        assert_eq!(answered, 100);
        assert!(held <= 128 + 16, "the flood holds {held} file descriptors");
        promise::at_most("growth of memory during a flood of connections", grown as f64, 16_384.0, "KiB");
    });
    assert!(refusals(&lb) >= 300.0, "{}", refusals(&lb));
}

#[test]
#[ignore = "needs namespaces and nft"]
fn backend_without_a_tcp_port_sends_a_large_offer() {
    let mut lab = Lab::public(&["lb", "router"]);
    lab.add_home("router", "home", 30);
    lab.start("lb", "lb", &[]);
    let domains: String = (0..100).map(|number| format!(",domain=site-{number}.example.com")).collect();
    let (key, seed) = (lab.cluster.invited_key("home", &[]), lab.at("lb", GOSSIP_PORT).to_string());
    lab.start_backend("home", &[&format!("web{domains}")], &["--key", &key, "--seed", &seed]);
    let lb = lab.at("lb", 80);
    eventually("the last domain is served", || {
        lab.inside("home", || http_get(lb, "site-99.example.com", "/")).is_ok_and(|(status, _)| status == 200)
    });
    let connected = lab.inside("home", || TcpStream::connect((Ipv4Addr::LOCALHOST, GOSSIP_PORT)));
    assert!(connected.is_err(), "the backend listens for TCP");
}
