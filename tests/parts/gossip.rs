//! Tests of cluster membership over real sockets on loopback.

use std::assert_matches;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use scrimp_gossip::{Applicant, Bound, Config, Gossip, Grant, JoinSettings, redeem};
use scrimp_model::app::{App, AppState, Offer, Protocol};
use scrimp_model::invitation::Terms;
use scrimp_model::key::ClusterKey;
use scrimp_model::key::KeyId;
use scrimp_model::member::{Member, MemberState, Role, Roster};
use scrimp_model::name::Port;
use scrimp_report::{GossipCounters, KeyReport};
use scrimp_sys::watch::Watched as _;
use support::flood::{Flood, Kind, Relay};
use support::{promise, short_or_full};
use tokio::time::timeout;

/// The timeout for everything that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(10);

fn key(byte: u8) -> Vec<ClusterKey> {
    vec![ClusterKey([byte; 32])]
}

fn config(cluster: &str, name: &str, role: Role, keys: Vec<ClusterKey>) -> Config {
    Config {
        is_auto: false,
        invited: None,
        cluster: cluster.parse().unwrap(),
        keys,
        name: name.parse().unwrap(),
        role,
        bind: "127.0.0.1:0".parse().unwrap(),
    }
}

fn start(name: &str, role: Role, keys: Vec<ClusterKey>) -> (Gossip, SocketAddr) {
    let bound = Bound::bind(config("test", name, role, keys)).unwrap();
    let address = bound.address();
    (bound.start(address, Arc::new(GossipCounters::default())).unwrap(), address)
}

/// Replaces the cluster keys of a node.
async fn rekey(node: &Gossip, keys: Vec<ClusterKey>) -> anyhow::Result<()> {
    let me = node.roster.clone().wait_for(|roster| roster.this_node().is_some()).await?.this_node().unwrap().clone();
    node.rekey(scrimp_model::pass::Credentials::self_issued(&keys, &me.name.unwrap(), me.address)).await
}

fn offer(apps: usize, domains: usize) -> Offer {
    let app = |i: usize| App {
        domains: (0..domains).map(|d| format!("d{d}-{i}.example.com").parse().unwrap()).collect(),
        ..App::new(
            format!("app-{i:03}").parse().unwrap(),
            Protocol::Http,
            Port::new(8080).unwrap(),
            Port::new(80).unwrap(),
        )
    };
    Offer::new((0..apps).map(|i| (app(i), AppState::Ready)).collect())
}

async fn wait_for(gossip: &Gossip, what: &str, condition: impl FnMut(&Arc<Roster>) -> bool) -> Arc<Roster> {
    let mut roster = gossip.roster.clone();
    let found = timeout(TIMEOUT, roster.wait_for(condition)).await;
    let found =
        found.unwrap_or_else(|_| panic!("condition not met within {TIMEOUT:?}: {what}; {:?}", gossip.roster.get()));
    Arc::clone(&found.unwrap())
}

fn backend<'a>(roster: &'a Roster, name: &str) -> Option<&'a Member> {
    roster.members.iter().find(|member| member.name.as_ref().is_some_and(|known| known.as_str() == name))
}

fn apps_of(roster: &Roster, name: &str) -> usize {
    backend(roster, name).and_then(|member| member.offer.as_ref()).map_or(0, |offer| offer.apps.len())
}

#[tokio::test]
async fn small_and_large_offers_and_goodbye_arrive() {
    let (lb, lb_address) = start("lb", Role::Balancer, key(1));
    let (web, _) = start("web", Role::Backend, key(1));
    web.set_offer(offer(2, 1)).await;
    web.set_seeds(vec![lb_address]).await;
    wait_for(&lb, "two applications are known", |roster| apps_of(roster, "web") == 2).await;
    let large = offer(200, 4);
    assert_eq!(lb.counters.offers_pulled.get(), 0, "the first offer fits a datagram");
    web.set_offer(large.clone()).await;
    let roster = wait_for(&lb, "200 applications are known", |roster| apps_of(roster, "web") == 200).await;
    assert_eq!(*backend(&roster, "web").unwrap().offer.clone().unwrap(), large);
    assert!(lb.counters.offers_pulled.get() > 0);
    web.leave().await;
    wait_for(&lb, "the backend has left", |roster| backend(roster, "web").unwrap().state == MemberState::Left).await;
}

#[tokio::test]
async fn node_with_other_key_stays_outside_and_learns_why() {
    let (lb, lb_address) = start("lb", Role::Balancer, key(1));
    let (stranger, _) = start("stranger", Role::Backend, key(2));
    stranger.set_seeds(vec![lb_address]).await;
    let mut join = stranger.join.clone();
    let report =
        join.wait_for(|join| join.contacts.iter().any(|contact| contact.outcome.to_string().contains("cluster key")));
    let report = timeout(TIMEOUT, report).await.expect("the node reports the wrong key").unwrap().clone();
    assert!(report.alone);
    let outcome = &report.contacts[0].outcome;
    assert!(
        outcome.to_string().contains(&format!("or port {} belongs to another program", lb_address.port())),
        "{outcome}"
    );
    assert!(lb.counters.dropped_unknown_key.get() > 0);
    let refused = || lb.counters.connections_refused.get() > 0;
    let counted = async {
        while !refused() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, counted).await.expect("the refused question over TCP is counted");
    assert_eq!(lb.roster.get().members.len(), 1, "the balancer accepted the node");
}

#[tokio::test]
async fn nodes_with_one_common_key_communicate() {
    let both = [key(2), key(1)].concat();
    let (old, old_address) = start("old", Role::Balancer, [key(1), key(2)].concat());
    let (new, _) = start("new", Role::Backend, both);
    new.set_seeds(vec![old_address]).await;
    wait_for(&old, "the node that prefers the other key has joined", |roster| backend(roster, "new").is_some()).await;
}

/// Sends datagrams of each kind that an attacker without the key can send. All are dropped, nothing changes, and memory
/// does not grow.
#[tokio::test]
async fn forged_and_replayed_datagrams_change_nothing() {
    let bound = Bound::bind(config("test", "lb", Role::Balancer, key(1))).unwrap();
    let lb_address = bound.address();
    let relay = Relay::start(Some(lb_address));
    let lb = bound.start(relay.address, Arc::default()).unwrap();
    let (web, _) = start("web", Role::Backend, key(1));
    web.set_offer(offer(1, 1)).await;
    web.set_seeds(vec![relay.address]).await;
    wait_for(&lb, "the backend has joined", |roster| apps_of(roster, "web") == 1).await;
    // Record foreign datagrams: some with another key, some for another cluster.
    let sink = Relay::start(None);
    let (stranger, _) = start("stranger", Role::Backend, key(2));
    stranger.set_seeds(vec![sink.address]).await;
    let other_cluster = Bound::bind(config("other", "x", Role::Backend, key(1))).unwrap();
    let address = other_cluster.address();
    let other_cluster = other_cluster.start(address, Arc::default()).unwrap();
    other_cluster.set_seeds(vec![sink.address]).await;
    let (ours, foreign) = (relay.recorded(50), sink.recorded(6));
    stranger.leave().await;
    other_cluster.leave().await;
    assert!(foreign.iter().any(|datagram| datagram[1] == ours[0][1]), "no foreign datagram names our key");

    // Compare the members without their distance, which the balancer's own probes keep changing.
    let members = || -> Vec<_> {
        lb.roster.get().members.iter().map(|member| Member { distance: None, ..member.clone() }).collect()
    };
    let (before, counters) = (members(), &lb.counters);
    let reasons = || {
        let all = [
            &counters.dropped_malformed,
            &counters.dropped_unknown_key,
            &counters.dropped_unauthenticated,
            &counters.dropped_replayed,
            &counters.dropped_invalid,
        ];
        all.map(scrimp_report::Counter::get)
    };
    let seed = support::test_seed();
    let dropped = || reasons().iter().sum();
    let random = fastrand::Rng::with_seed(seed);
    let mut flood = Flood { to: lb_address, ours: &ours, foreign: &foreign, batch: 64, dropped: &dropped, random };
    let mut resident = 0;
    for (kind, expected) in [
        (Kind::Replayed, [false, false, false, true]),
        (Kind::Forged, [false, false, true, false]),
        (Kind::Foreign, [false, true, true, false]),
        (Kind::Flipped, [true, true, true, true]),
        (Kind::Cut, [true, false, false, true]),
        (Kind::Noise, [true, true, true, false]),
    ] {
        let before = reasons();
        flood.send(kind, short_or_full(10_000, 100_000));
        let after = reasons();
        let grown = [0, 1, 2, 3].map(|at| after[at] > before[at]);
        assert_eq!(grown, expected, "{kind:?}: malformed, unknown key, unauthenticated, replayed");
        assert_eq!(after[4], before[4], "{kind:?}: a datagram was opened");
        resident = if resident == 0 { resident_kib() } else { resident };
    }
    let grown = resident_kib().saturating_sub(resident);
    promise::at_most("growth of memory during a flood of datagrams", grown as f64, 4096.0, "KiB");
    assert_eq!(members(), before);
    web.set_offer(offer(2, 1)).await;
    wait_for(&lb, "the backend can still change its offer", |roster| apps_of(roster, "web") == 2).await;
}

/// Sends bytes to a node, and returns its response.
fn tell(address: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(bytes).unwrap();
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    answer
}

/// A man in the middle records the exchange between the balancer and a new machine, and replays both sides of it.
#[tokio::test]
async fn recorded_invitation_gives_nothing_away() {
    let bound = Bound::bind(config("hidden-name", "lb", Role::Balancer, key(77))).unwrap();
    let lb_address = bound.address();
    let middle = TcpListener::bind("127.0.0.1:0").unwrap();
    let (lb, addresses) = (bound.start(lb_address, Arc::default()).unwrap(), [middle.local_addr().unwrap()]);
    let (seed, applicant) = ("10.0.0.1:7377".to_owned(), Applicant::Balancer("lb-2".parse().unwrap()));
    lb.inviter.set_handout(JoinSettings { seeds: vec![seed.clone()], settings: Vec::new() });
    let invite = || lb.inviter.create(Terms::Balancer(Duration::from_secs(3600)), &[]).unwrap();
    let invitation = invite();
    let recorder = std::thread::spawn(move || {
        let mut stream = middle.accept().unwrap().0;
        // Read the request: a 4-byte length, followed by that many bytes.
        let mut request = vec![0; 4];
        stream.read_exact(&mut request).unwrap();
        request.resize(4 + u32::from_be_bytes(request[..4].try_into().unwrap()) as usize, 0);
        stream.read_exact(&mut request[4..]).unwrap();
        let response = tell(lb_address, &request);
        stream.write_all(&response).unwrap();
        // Replay the recorded response to the second machine that uses the invitation.
        let mut second = middle.accept().unwrap().0;
        second.write_all(&response).unwrap();
        let _ = second.read_to_end(&mut Vec::new());
        (request, response)
    });
    let (_, welcome) = redeem(&invitation, &applicant, &addresses).await.unwrap();
    assert_eq!((welcome.cluster.as_str(), welcome.seeds.last()), ("hidden-name", Some(&seed)));
    assert_matches!(welcome.grant, Grant::Balancer { keys, .. } if keys == key(77));
    let second = redeem(&invitation, &applicant, &addresses).await.unwrap_err();
    assert!(second[0].1.to_string().contains("is not from the balancer"), "{second:?}");
    let (request, response) = recorder.join().unwrap();
    for secret in [&[77; 8][..], b"hidden-name", b"10.0.0.1"] {
        assert!(![&request[..], &response].concat().windows(secret.len()).any(|part| part == secret), "{secret:?}");
    }
    assert_eq!(tell(lb_address, &request), b"", "the balancer answers a repeated request");
    let unused = invite();
    assert_eq!(tell(lb_address, &request), b"", "a request for another invitation is answered");
    assert_ne!(unused, invitation);
    support::eventually("the refusals are counted", || lb.counters.connections_refused.get() >= 2);
}

#[tokio::test]
async fn cluster_keys_change_without_losing_members() {
    let (lb, lb_address) = start("lb", Role::Balancer, key(1));
    let (a, _) = start("a", Role::Backend, key(1));
    let (b, _) = start("b", Role::Backend, key(1));
    for node in [&a, &b] {
        node.set_offer(offer(1, 1)).await;
        node.set_seeds(vec![lb_address]).await;
    }
    let nodes = [&lb, &a, &b];
    for node in nodes {
        wait_for(node, "three members are known", |roster| {
            roster.members.iter().filter(|member| member.name.is_some()).count() == 3
        })
        .await;
    }
    let [old, new] = [1, 2].map(|byte| ClusterKey([byte; 32]).id());
    let wait_for_key = async |node: &Gossip, what: &str, key: KeyId| {
        let mut keys = node.keys.clone();
        let all = |keys: &Arc<KeyReport>| {
            keys.members.len() == 2 && keys.members.values().all(|member| member.sealed_with == key)
        };
        let found = timeout(TIMEOUT, keys.wait_for(all)).await.map(drop);
        found.unwrap_or_else(|_| panic!("{what}: {:?}", node.keys.get()));
    };
    wait_for_key(&lb, "all members use the old key", old).await;
    let both = [key(2), key(1)].concat();
    // One node gets the new key before all others. It keeps using the old key for messages to them.
    rekey(&a, both.clone()).await.unwrap();
    for node in [&lb, &b] {
        let mut keys = node.keys.clone();
        let knows = |keys: &Arc<KeyReport>| keys.members.get(&a.id).is_some_and(|member| member.opens == [new, old]);
        timeout(TIMEOUT, keys.wait_for(knows)).await.map(drop).expect("the others learn that the node has the new key");
    }
    wait_for_key(&a, "the other members still use the old key", old).await;
    rekey(&lb, both.clone()).await.unwrap();
    rekey(&b, both).await.unwrap();
    for node in nodes {
        wait_for_key(node, "all members use the new key", new).await;
        rekey(node, key(2)).await.unwrap();
        assert_eq!(node.keys.get().own, [new]);
    }
    // A large offer is fetched over TCP, now with the new key.
    a.set_offer(offer(200, 4)).await;
    wait_for(&lb, "200 applications are known", |roster| apps_of(roster, "a") == 200).await;
    for node in nodes {
        let counters = &node.counters;
        let refused = [&counters.dropped_unknown_key, &counters.dropped_unauthenticated, &counters.dropped_invalid];
        assert_eq!(refused.map(scrimp_report::Counter::get), [0; 3]);
        let roster = node.roster.get();
        assert!(roster.members.iter().all(|member| member.state == MemberState::Alive), "{roster:?}");
    }
    assert!(rekey(&lb, Vec::new()).await.unwrap_err().to_string().contains("needs a restart to run without one"));
    let five: Vec<ClusterKey> = (1..=5).flat_map(key).collect();
    assert!(rekey(&lb, five).await.unwrap_err().to_string().contains("at most 4"));
    let (open, _) = start("open", Role::Backend, Vec::new());
    assert!(rekey(&open, key(1)).await.unwrap_err().to_string().contains("needs a restart to use one"));
    assert_eq!(open.keys.get().own, []);
}

/// An authentic datagram for another run, or a recorded join request, must not change what a node knows about its
/// sender's keys. Otherwise the node would seal its replies with a key that the sender has since removed.
#[tokio::test]
async fn replay_for_another_run_does_not_change_known_keys() {
    let (lb, lb_address) = start("lb", Role::Balancer, key(1));
    let other = Bound::bind(config("test", "other", Role::Balancer, key(1))).unwrap();
    let relay = Relay::start(Some(other.address()));
    let other = other.start(relay.address, Arc::default()).unwrap();
    let (web, _) = start("web", Role::Backend, key(1));
    web.set_offer(offer(1, 1)).await;
    web.set_seeds(vec![relay.address]).await;
    // Record join requests and other messages to the other balancer, before the first balancer knows it.
    let recorded = relay.recorded(20);
    lb.set_seeds(vec![relay.address]).await;
    wait_for(&lb, "the backend is known", |roster| apps_of(roster, "web") == 1).await;
    // The first balancer lags behind in the key rotation: it prefers the old key as long as the receiver has it.
    rekey(&lb, [key(1), key(2)].concat()).await.unwrap();
    for keys in [[key(2), key(1)].concat(), key(2)] {
        for node in [&web, &other] {
            rekey(node, keys.clone()).await.unwrap();
        }
        let ids: Vec<KeyId> = keys.iter().map(ClusterKey::id).collect();
        let knows = |report: &Arc<KeyReport>| {
            report.members.len() == 2 && report.members.values().all(|member| member.opens == ids)
        };
        let found = timeout(TIMEOUT, lb.keys.clone().wait_for(knows)).await.map(drop);
        found.unwrap_or_else(|_| panic!("the balancer does not know the new keys: {:?}", lb.keys.get()));
    }
    let mut known_keys = lb.keys.clone();
    // Wait until everything has arrived that was sent before the balancer knew the new keys.
    lb.set_offer(offer(0, 0)).await;
    assert!(lb.wait_for_delivery(TIMEOUT).await);
    known_keys.mark_unchanged();
    let (refused, misaddressed) = (&web.counters.dropped_unknown_key, &lb.counters.dropped_misaddressed);
    let before = (refused.get(), misaddressed.get());
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for datagram in &recorded {
        socket.send_to(datagram, lb_address).unwrap();
    }
    // Send a malformed datagram last. Once the balancer has counted it, it has read all earlier ones too.
    socket.send_to(&[0], lb_address).unwrap();
    let read = async {
        while lb.counters.dropped_malformed.get() == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, read).await.expect("the recorded datagrams are read");
    let for_other_runs = misaddressed.get() - before.1;
    assert!(for_other_runs > 5, "only {for_other_runs} datagrams were for another run");
    assert!(!known_keys.has_changed().unwrap(), "{:?}", lb.keys.get());
    lb.set_offer(offer(0, 0)).await;
    assert!(lb.wait_for_delivery(TIMEOUT).await);
    // Each recorded join request gets one reply, sealed with the key of the request. Nothing else may use the removed
    // key.
    let join_requests = recorded.len() as u64 - for_other_runs;
    let with_removed_key = refused.get() - before.0;
    assert!(with_removed_key <= join_requests, "{with_removed_key} datagrams were sealed with the removed key");
}

/// A backend with the address of another one, for example from a copied configuration, counts as behind NAT. The other
/// node is not affected.
#[tokio::test]
async fn backend_with_address_of_another_is_reached_at_its_source() {
    let (lb, lb_address) = start("lb", Role::Balancer, key(1));
    let (web, web_address) = start("web", Role::Backend, key(1));
    web.set_offer(offer(1, 1)).await;
    web.set_seeds(vec![lb_address]).await;
    wait_for(&lb, "the backend has joined", |roster| apps_of(roster, "web") == 1).await;
    let copy = Bound::bind(config("test", "copy", Role::Backend, key(1))).unwrap();
    let copy = copy.start(web_address, Arc::default()).unwrap();
    copy.set_offer(offer(2, 1)).await;
    copy.set_seeds(vec![lb_address]).await;
    wait_for(&lb, "the copy has joined", |roster| apps_of(roster, "copy") == 2).await;
    let roster = lb.roster.get();
    assert!(roster.members.iter().all(|member| member.state.is_active()), "{roster:?}");
    assert!(roster.members.iter().all(|member| member.is_behind_nat == (member.id == copy.id)), "{roster:?}");
    let at_address: Vec<_> = roster.members.iter().filter(|member| member.address == web_address).collect();
    assert!(at_address.len() == 1 && at_address[0].id == web.id, "{roster:?}");
}

/// Returns the resident memory of this process.
fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[test]
fn without_key_only_loopback_addresses_are_allowed() {
    let config = |bind: &str| Config {
        is_auto: false,
        invited: None,
        cluster: "test".parse().unwrap(),
        keys: Vec::new(),
        name: "x".parse().unwrap(),
        role: Role::Backend,
        bind: bind.parse().unwrap(),
    };
    let refused = Bound::bind(config("0.0.0.0:0")).unwrap_err().to_string();
    assert!(refused.contains("scrimp keygen"), "{refused}");
    let bound = Bound::bind(config("127.0.0.1:0")).unwrap();
    let counters = Arc::new(GossipCounters::default());
    let refused = bound.start("192.0.2.1:7377".parse().unwrap(), counters).unwrap_err().to_string();
    assert!(refused.contains("scrimp keygen"), "{refused}");
}

#[test]
fn error_for_taken_port_names_the_setting() {
    let holder = UdpSocket::bind("127.0.0.1:0").unwrap();
    let config = Config {
        is_auto: false,
        invited: None,
        cluster: "test".parse().unwrap(),
        keys: key(1),
        name: "x".parse().unwrap(),
        role: Role::Backend,
        bind: holder.local_addr().unwrap(),
    };
    let refused = format!("{:#}", Bound::bind(config).unwrap_err());
    assert!(refused.contains("node.bind") && refused.contains("in use"), "{refused}");
}
