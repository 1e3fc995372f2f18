//! Tests with real processes: the cluster key is changed while the cluster serves, and attackers without the key send
//! datagrams.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use support::flood::{Flood, Kind, Relay};
use support::keygen;
use support::node::{Cluster, Node, http_get, run, scrimp};
use support::{Origin, PATIENCE, Running, eventually, eventually_within, promise, short_or_full};

/// Writes a key file. The first key is the one in use.
fn put_keys(cluster: &Cluster, name: &str, keys: &[&str]) -> PathBuf {
    let path = cluster.path(&format!("{name}.key"));
    fs::write(&path, keys.join("\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    path
}

fn ask(node: &Node, command: &str) -> (bool, String) {
    let (status, text) = run(&[command, "--admin", &format!("unix:{}", node.socket.display())]);
    (status.success(), text)
}

/// Returns the number of datagrams that were dropped for this reason.
fn dropped(node: &Node, reason: &str) -> u64 {
    let name = format!("scrimp_gossip_dropped_total{{reason=\"{reason}\"}}");
    node.metric(&name).map_or_else(|| panic!("{} has no {name}", node.name), |count| count as u64)
}

fn all_dropped(node: &Node) -> u64 {
    let (_, text) = node.get("/metrics").unwrap();
    let values = text.lines().filter_map(|line| line.strip_prefix("scrimp_gossip_dropped_total")?.rsplit_once(' '));
    values.filter_map(|(_, value)| value.parse::<u64>().ok()).sum()
}

/// Clients that send requests continuously.
struct Clients {
    stop: Arc<AtomicBool>,
    served: Arc<AtomicUsize>,
    failures: Arc<std::sync::Mutex<Vec<String>>>,
    threads: Vec<std::thread::JoinHandle<()>>,
}

impl Clients {
    fn start(listen: SocketAddr) -> Self {
        let (stop, served) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let failures = Arc::new(std::sync::Mutex::new(Vec::new()));
        let client = |_| {
            let (stop, served, failures) = (Arc::clone(&stop), Arc::clone(&served), Arc::clone(&failures));
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    match http_get(listen, "example.com", "/") {
                        Ok((200, _)) => drop(served.fetch_add(1, Ordering::Relaxed)),
                        other => failures.lock().unwrap().push(format!("{other:?}")),
                    }
                    std::thread::sleep(Duration::from_millis(short_or_full(50, 2)));
                }
            })
        };
        let threads = (0..2).map(client).collect();
        Self { stop, served, failures, threads }
    }

    /// Stops the clients after more than 300 requests were served, and returns the failures.
    fn end(self) -> Vec<String> {
        let context = || format!("failed: {:?}", self.failures.lock().unwrap());
        let has_enough = || (self.served.load(Ordering::Relaxed) > 300).then_some(());
        eventually_within(PATIENCE, "more than 300 requests are served", context, has_enough);
        self.stop.store(true, Ordering::Relaxed);
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        self.failures.lock().unwrap().clone()
    }
}

/// Three of four nodes add, promote and remove keys in a random order. The fourth one does not follow. It is lost when
/// the others have removed its only key, and returns after it gets the new one. No request fails, and no other node
/// counts as down.
#[test]
#[ignore = "slow: waits until a node is lost and has returned"]
fn key_change_node_by_node_fails_no_request() {
    let seed = support::test_seed();
    let mut random = fastrand::Rng::with_seed(seed);
    // The ids of these keys differ in their first byte. With the same byte, the old key would count as `unauthenticated`.
    let old = "1234".repeat(16);
    let new = "5678".repeat(16);

    let cluster = Cluster::new();
    let listen = cluster.listen();
    let origins = ["a", "b", "c"].map(Origin::http_line);
    let key = |name: &str| put_keys(&cluster, name, &[&old]).display().to_string();
    let lb_config = format!("[lb]\nbind = [\"{}\"]\n", cluster.ip);
    let lb = cluster.start("lb", "lb", &lb_config, &["--key", &key("lb")]);
    let backend = |name: &str, origin: &Origin| {
        let app = format!("web:{},listen={}", origin.port(), listen.port());
        cluster.start("backend", name, "", &["--key", &key(name), "--app", &app])
    };
    let [a, b, late] =
        [("a", &origins[0]), ("b", &origins[1]), ("late", &origins[2])].map(|(name, origin)| backend(name, origin));

    let all = ["a", "b", "late", "lb"];
    let nodes = [&lb, &a, &b, &late];
    for node in nodes {
        node.wait_alive(&all);
    }
    lb.wait_ready_backends("web", 3);

    let old_id = lb.wait_json("/v1/status", "the id of the key", |status| status["keys"][0]["id"].is_string());
    let old_id = old_id["keys"][0]["id"].as_str().unwrap().to_owned();
    let clients = Clients::start(listen);

    // Each of the three nodes adds the new key and then makes it the first one.
    let steps: [&[&str]; 2] = [&[&old, &new], &[&new, &old]];
    let mut done = [0; 3];
    let mut new_id = String::new();
    while done != [2; 3] {
        let at = random.usize(..3);
        if done[at] < 2 {
            put_keys(&cluster, &nodes[at].name, steps[done[at]]);
            let (is_done, text) = ask(nodes[at], "reload");
            assert!(is_done && text.contains("cluster key") && text.contains("also accepted"), "{text}");
            done[at] += 1;
            let keys = nodes[at].json("/v1/status")["keys"].clone();
            assert_eq!(keys[done[at] - 1]["id"], old_id.as_str(), "the reload has not applied the keys: {keys:#}");
            keys[2 - done[at]]["id"].as_str().unwrap().clone_into(&mut new_id);
        }
    }

    check_late_node_is_reported(&lb, &old_id, &new_id);
    check_no_node_is_lost(&nodes, &late, &all);

    // When the others remove the old key, the late node is lost.
    let mut order = [0, 1, 2];
    random.shuffle(&mut order);
    for at in order {
        put_keys(&cluster, &nodes[at].name, &[&new]);
        let (is_done, text) = ask(nodes[at], "reload");
        let names_late = text.contains("unreachable until they get one of these keys: late");
        assert!(is_done && names_late && text.contains(&format!("cluster key {new_id} is in use")), "{text}");
    }
    for node in &nodes[..3] {
        node.wait_alive(&["a", "b", "lb"]);
        assert_eq!(node.json("/v1/status")["keys"].as_array().map(Vec::len), Some(1));
    }

    check_key_mismatch_is_reported(&nodes[..3], &late, &old_id, &new_id);

    // The late node gets the new key and returns.
    put_keys(&cluster, "late", &[&new]);
    assert!(ask(&late, "reload").0);
    for node in nodes {
        node.wait_alive(&all);
    }
    lb.wait_ready_backends("web", 3);
    let (_, text) = ask(&lb, "status");
    assert!(text.contains(&format!("{new_id} is in use\n")), "{text}");

    assert_eq!(clients.end(), [""; 0], "requests failed");
    for node in [&lb, &a, &b] {
        let log = node.log();
        let missed = log.lines().filter(|line| line.contains(" is down") && !line.contains("backend late"));
        assert_eq!(missed.collect::<Vec<_>>(), [""; 0], "{}", node.name);
        assert_eq!(dropped(node, "unauthenticated"), 0);
        for secret in [&old, &new] {
            assert!(!log.contains(secret.as_str()));
        }
    }
}

/// Checks that the status and the member list of `lb` show that only the node `late` still uses the old key.
fn check_late_node_is_reported(lb: &Node, old_id: &str, new_id: &str) {
    let status = lb.wait_json("/v1/status", "the late node is known to lack the new key", |status| {
        let keys = &status["keys"];
        keys[0]["id"] == new_id
            && keys[0]["missing_at"] == serde_json::json!(["late"])
            && keys[1]["id"] == old_id
            && keys[1]["used_by"] == serde_json::json!(["late"])
    });
    assert_eq!(status["keys"][0]["used_by"], serde_json::json!(["a", "b"]));

    let (_, text) = ask(lb, "status");
    assert!(text.contains(&format!("{new_id} is in use, missing at 1: late")), "{text}");
    assert!(text.contains(&format!("{old_id} is accepted, needed by 1: late")), "{text}");

    let (_, text) = ask(lb, "members");
    assert!(
        text.contains(&format!("key {old_id}: late")) && text.contains(&format!("key {new_id}: a, b, lb")),
        "{text}"
    );
}

/// Waits for longer than the gossip needs to detect a lost node, measured in datagrams that `late` receives. Then
/// checks that each of `nodes` still sees all `members`, and has dropped no datagram because of its key.
fn check_no_node_is_lost(nodes: &[&Node], late: &Node, members: &[&str]) {
    let received = || late.metric("scrimp_gossip_datagrams_total{direction=\"received\"}").unwrap();
    let before = received();
    eventually_within(Duration::from_secs(60), "the late node receives 100 datagrams", String::new, || {
        (received() - before > 100.0).then_some(())
    });

    for node in nodes {
        assert_eq!(node.alive(), members, "{} sees", node.name);
        assert_eq!((dropped(node, "unknown-key"), dropped(node, "unauthenticated")), (0, 0), "{}", node.name);
        assert!(!node.log().contains(" is down") && !node.log().contains("does not respond"), "{}", node.log());
    }
}

/// Checks that both sides report why they have lost each other: one of the `updated` nodes, which have only the new
/// key, and `late`, which has only the old one.
fn check_key_mismatch_is_reported(updated: &[&Node], late: &Node, old_id: &str, new_id: &str) {
    let reason = format!("(it uses a key {}…, this node has: {new_id})", &old_id[..2]);
    eventually_within(
        PATIENCE,
        "a node logs the reason",
        || updated[0].log(),
        || updated.iter().any(|node| node.log().contains(&reason)).then_some(()),
    );

    let why = "it has another cluster key or cluster name";
    let context = || format!("{}\n{}", late.problems(), late.log());
    eventually_within(Duration::from_secs(40), "the late node reports the reason", context, || {
        (late.problems().contains(why) && late.log().contains(why)).then_some(())
    });
}

#[test]
fn reload_with_an_invalid_key_file_changes_nothing() {
    let (cluster, key) = (Cluster::new(), keygen());
    let file = put_keys(&cluster, "own", &[&key]);
    let arguments = ["--key", file.to_str().unwrap()];
    let (lb, other) = (cluster.start("lb", "lb", "", &arguments), cluster.start("lb", "other", "", &arguments));
    lb.wait_alive(&["lb", "other"]);
    other.wait_alive(&["lb", "other"]);
    let keys = lb.json("/v1/status")["keys"].clone();
    let five: Vec<String> = (0..5).map(|_| keygen()).collect();
    let five: Vec<&str> = five.iter().map(String::as_str).collect();
    for (wrong, reason) in [
        (vec!["hunter2"], ":1: 7 characters: a key is 64 hex digits"),
        (vec![], "the file has no key"),
        (vec![&key, &key], ":2: this key is in the file twice"),
        (five, "5 keys, but at most 4 are allowed"),
    ] {
        put_keys(&cluster, "own", &wrong);
        let (is_done, text) = ask(&lb, "reload");
        assert!(!is_done && text.contains(reason) && text.contains("the old one stays in use"), "{text}");
        assert!(!text.contains("hunter2") && !text.contains(&key), "{text}");
    }
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    assert!(ask(&lb, "reload").1.contains("chmod o="));
    fs::remove_file(&file).unwrap();
    assert!(ask(&lb, "reload").1.contains("scrimp keygen /"));
    assert_eq!(lb.json("/v1/status")["keys"], keys);
    assert_eq!(other.alive(), ["lb", "other"]);
}

#[test]
fn reload_neither_adds_a_first_key_nor_removes_the_last() {
    let cluster = Cluster::new();
    let with = format!("[cluster]\nkey = \"{}\"\n", cluster.key.display());
    for (first, second, reason) in [
        (with.as_str(), "", "runs with a key, and the new configuration has none"),
        ("", with.as_str(), "runs without a key"),
    ] {
        let config = cluster.path("node.toml");
        fs::write(&config, first).unwrap();
        let admin = format!("unix:{}", cluster.path("node.sock").display());
        let mut command = scrimp();
        command.args(["lb", "--bind", "127.0.0.1:0", "--admin", &admin, "--config"]).arg(&config);
        let _node = Running(command.stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        eventually("the node is ready", || run(&["healthcheck", "--admin", &admin]).0.success());
        fs::write(&config, second).unwrap();
        let (status, text) = run(&["reload", "--admin", &admin]);
        assert!(!status.success() && text.contains(reason) && text.contains("the old one stays in use"), "{text}");
    }
}

#[test]
#[ignore = "slow: sends a flood of datagrams"]
fn flood_of_invalid_datagrams_changes_nothing() {
    let count = short_or_full(20_000, 1_000_000);
    let cluster = Cluster::new();
    let gossip = SocketAddr::from(([127, 0, 0, 1], support::free_port()));
    let relay = Relay::start(Some(gossip));
    let (bind, advertise) = (gossip.to_string(), relay.address.to_string());
    let lb = cluster.start("lb", "lb", "", &["--bind", &bind, "--advertise", &advertise]);
    let web = cluster.backend("web", &["web:1"]);
    lb.wait_alive(&["lb", "web"]);
    web.wait_alive(&["lb", "web"]);
    let sinks = [(); 2].map(|()| Relay::start(None));
    let [stranger, elsewhere] = sinks.each_ref().map(|sink| sink.address.to_string());
    let other = put_keys(&cluster, "other", &[&keygen()]);
    let mut strangers = [
        cluster.start("lb", "stranger", "", &["--key", other.to_str().unwrap(), "--seed", &stranger]),
        cluster.start("lb", "elsewhere", "", &["--cluster", "other", "--seed", &elsewhere]),
    ];
    let (ours, [stranger, elsewhere]) = (relay.recorded(50), sinks.each_ref().map(|sink| sink.recorded(4)));
    strangers.iter_mut().for_each(Node::kill);
    let (members, lines, own) = (crate::steady_members(&lb), lb.log().lines().count(), dropped(&web, "replayed"));
    let seed = support::test_seed();
    let counted = || all_dropped(&lb);
    let random = fastrand::Rng::with_seed(seed);
    let mut flood = Flood { to: gossip, ours: &ours, foreign: &stranger, batch: 200, dropped: &counted, random };
    let began = std::time::Instant::now();
    flood.send(Kind::Replayed, 1000);
    let resident = lb.resident_kib();
    // An envelope identifies its key by one byte, which can be the same for two keys.
    let of_stranger = if stranger[0][1] == ours[0][1] { "unauthenticated" } else { "unknown-key" };
    // A damaged datagram can also be dropped as a replay, because its counter is checked before it is decrypted.
    let damaged = "malformed unknown-key unauthenticated replayed";
    let floods = [
        (Kind::Replayed, count, &stranger, "replayed"),
        (Kind::Forged, count, &stranger, "unauthenticated"),
        (Kind::Foreign, count / 2, &stranger, of_stranger),
        (Kind::Foreign, count / 2, &elsewhere, "unauthenticated"),
        (Kind::Flipped, count / 10, &stranger, damaged),
        (Kind::Cut, count / 10, &stranger, "malformed replayed"),
    ];
    for (kind, count, foreign, reasons) in floods {
        let counted = || reasons.split(' ').map(|reason| dropped(&lb, reason)).sum::<u64>();
        let before = counted();
        flood.foreign = foreign;
        flood.send(kind, count);
        assert_eq!(counted() - before, count, "not all {kind:?} datagrams were counted as {reasons}");
    }
    let grown = lb.resident_kib().saturating_sub(resident);
    promise::at_most("growth of memory in a flood of gossip", grown as f64, 2048.0, "KiB");
    assert_eq!(crate::steady_members(&lb), members);
    assert_eq!((web.alive(), dropped(&web, "replayed")), (vec!["lb".to_owned(), "web".to_owned()], own));
    // Allow one log line per minute for the warning about another key.
    let warnings = 1 + began.elapsed().as_secs() as usize / 60;
    assert!(lb.log().lines().count() <= lines + warnings, "{}", lb.log());
}

/// Returns a valid datagram with this counter, in the session of the node that has sent `envelope`.
fn forge(key: &str, envelope: &[u8], counter: u32) -> Vec<u8> {
    use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
    let secret: Vec<u8> = (0..32).map(|at| u8::from_str_radix(&key[2 * at..2 * at + 2], 16).unwrap()).collect();
    let session_key = scrimp_model::key::derive(&secret, "gossip session", &[&envelope[..18], b"default"]);
    let session_key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, &session_key).unwrap());
    let header = [&envelope[..18], &counter.to_be_bytes()].concat();
    let nonce = [&[0; 8][..], &counter.to_be_bytes()].concat();
    let mut sealed = vec![99];
    let additional = Aad::from(&header);
    let nonce = Nonce::try_assume_unique_for_key(&nonce).unwrap();
    session_key.seal_in_place_append_tag(nonce, additional, &mut sealed).unwrap();
    [header, sealed].concat()
}

/// A virtual machine that is restored from a snapshot continues with old counters, so the other nodes drop its
/// datagrams as replays. This test has the same effect: it sends the others a datagram with a higher counter in the
/// node's session.
#[test]
#[ignore = "slow: a node begins a new session after 20 s"]
fn node_restored_from_a_snapshot_rejoins() {
    let cluster = Cluster::new();
    let key = fs::read_to_string(&cluster.key).unwrap();
    let listener = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    listener.set_read_timeout(Some(PATIENCE)).unwrap();
    let listener_address = listener.local_addr().unwrap().to_string();
    let lb = cluster.balancer("lb", "");
    let seeds = ["--app", "web:8080", "--seed", &cluster.seed, "--seed", &listener_address];
    let restored = cluster.start("backend", "restored", "", &seeds);
    let mut datagram = [0; 1500];
    let length = listener.recv(&mut datagram).unwrap();
    lb.wait_alive(&["lb", "restored"]);
    let address = lb.gossip_address().to_string();
    listener.send_to(&forge(key.trim(), &datagram[..length], 1 << 30), &address).unwrap();
    eventually("the node's datagrams are dropped as replays", || dropped(&lb, "replayed") > 3);
    lb.wait_json("/v1/members", "the node is down", |members| members.to_string().contains("\"down\""));
    let context = || format!("{:?} {:?}\n{}", lb.alive(), restored.alive(), restored.log());
    eventually_within(Duration::from_secs(60), "both nodes see each other again", context, || {
        (lb.alive() == ["lb", "restored"] && restored.alive() == ["lb", "restored"]).then_some(())
    });
}
