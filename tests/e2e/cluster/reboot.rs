//! A cluster that starts again without its seeds.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use support::hosts::Lab;
use support::node::{Cluster, Node, http_get};
use support::{BlackHole, Origin, closed_address, eventually, free_port, promise, require};

/// Promised time from the last boot to the first response of the site.
const BACK_WITHIN: Duration = Duration::from_secs(5);
/// The nodes that outlive the first balancer.
const SURVIVORS: [&str; 3] = ["a", "b", "lb-2"];

/// Two backends and a balancer, whose gossip ports stay the same. All have one state directory.
struct Survivors {
    cluster: Cluster,
    listen: SocketAddr,
    origin: Origin,
    ports: [u16; 3],
}

impl Survivors {
    fn new() -> Self {
        let cluster = Cluster::new();
        Self { listen: cluster.listen(), cluster, origin: Origin::named("shop"), ports: SURVIVORS.map(|_| free_port()) }
    }

    /// Forms the cluster through a first balancer, which is its only seed. Then stops that balancer permanently.
    fn form(&mut self) -> [Node; 3] {
        let first = format!("127.0.0.1:{}", free_port());
        self.cluster.seed.clone_from(&first);
        let _first = self.cluster.start("lb", "lb-1", "[lb]\nbind = [\"127.0.0.1\"]", &["--bind", &first]);
        let nodes = SURVIVORS.map(|name| self.boot(name));
        for node in &nodes {
            node.wait_alive(&["a", "b", "lb-1", "lb-2"]);
        }
        nodes
    }

    /// Starts a node with an empty runtime directory.
    fn boot(&self, name: &str) -> Node {
        empty_runtime_directory(&self.cluster, name);
        let port = self.ports[SURVIVORS.iter().position(|known| *known == name).unwrap()];
        let bind = format!("127.0.0.1:{port}");
        if name.starts_with("lb") {
            return self.cluster.balancer_at(self.cluster.ip, name, "", &["--bind", &bind]);
        }
        let app = format!("web:{},listen={}", self.origin.port(), self.listen.port());
        self.cluster.start("backend", name, "", &["--bind", &bind, "--app", &app])
    }

    /// Boots the nodes, each after the previous one is ready. Waits until the site responds and has both backends.
    fn boot_all(&self, order: [&str; 3]) -> [Node; 3] {
        let nodes = order.map(|name| {
            let node = self.boot(name);
            node.wait_ready();
            node
        });
        eventually("the site answers", || answers(self.listen));
        promise::time("from the last boot to the first answer", nodes[2].started.elapsed(), BACK_WITHIN);
        nodes.iter().find(|node| node.name == "lb-2").unwrap().wait_ready_backends("web", 2);
        nodes
    }
}

/// Removes the files that are named like a node's admin socket, except for the test's own.
fn empty_runtime_directory(cluster: &Cluster, name: &str) {
    for entry in fs::read_dir(cluster.directory.path()).unwrap().flatten() {
        let file = entry.file_name().into_string().unwrap();
        if file.strip_prefix(&format!("{name}.")).is_some_and(|kind| !["log", "toml"].contains(&kind)) {
            fs::remove_file(entry.path()).unwrap();
        }
    }
}

fn answers(at: SocketAddr) -> bool {
    http_get(at, "example.com", "/").is_ok_and(|(status, _)| status == 200)
}

/// Returns the content of the files with saved members in a directory, except for that of the first balancer.
fn saved_members(directory: &Path) -> Vec<String> {
    let files = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_of_survivor = |name: &str| name.ends_with(".members") && !name.ends_with("lb-1.members");
    let files = files.filter(|file| file.to_str().is_some_and(is_of_survivor));
    files.filter_map(|file| fs::read_to_string(file).ok()).collect()
}

/// Waits until the address of each survivor is saved, and cuts the power.
fn cut_power(site: &Survivors, nodes: [Node; 3]) {
    eventually("the members are saved", || {
        let files = saved_members(site.cluster.directory.path());
        let count = |port: &u16| files.iter().filter(|text| text.contains(&format!(":{port}\n"))).count();
        site.ports.iter().all(|port| count(port) == SURVIVORS.len() - 1)
    });
    drop(nodes);
}

#[test]
fn site_is_back_without_its_first_balancer() {
    let mut site = Survivors::new();
    let nodes = site.form();
    cut_power(&site, nodes);
    drop(site.boot_all(["a", "b", "lb-2"]));
    site.boot_all(["lb-2", "b", "a"]);
}

#[test]
fn site_is_back_while_the_seed_store_is_down() {
    let (mut site, silent) = (Survivors::new(), BlackHole::new());
    let nodes = site.form();
    cut_power(&site, nodes);
    let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
    site.cluster.env.extend(keys.map(|name| (name.to_owned(), "test".to_owned())));
    for store in [closed_address(), silent.address] {
        site.cluster.seed = format!("s3://bucket?region=test&endpoint=http://{store}");
        site.boot_all(["a", "lb-2", "b"]);
    }
}

#[test]
fn orderly_shutdown_and_lonely_reboots_lose_no_address() {
    let mut site = Survivors::new();
    let [mut a, mut b, mut lb] = site.form();
    // The backends see the last balancer leave before they stop.
    lb.end();
    a.wait_alive(&["a", "b"]);
    b.end();
    a.end();
    for name in ["a", "a", "b"] {
        let mut node = site.boot(name);
        node.wait_ready();
        node.end();
    }
    // Damage some lines in the files of saved members. The intact lines must still be used.
    for entry in fs::read_dir(site.cluster.directory.path()).unwrap().flatten() {
        if entry.file_name().to_string_lossy().ends_with(".members") {
            let text = fs::read(entry.path()).unwrap();
            fs::write(entry.path(), [&b"\xff\0 balancer\nbalancer 0.0.0.0:0\n"[..], &text].concat()).unwrap();
        }
    }
    drop(site.boot_all(["a", "b", "lb-2"]));
    // The balancer comes back at another address.
    site.ports[2] = free_port();
    site.boot_all(["a", "b", "lb-2"]);
}

#[test]
#[ignore = "needs namespaces"]
fn site_is_back_when_the_network_comes_up_late() {
    let mut lab = Lab::new(&["lb", "web"], false);
    let boot = |lab: &mut Lab| {
        lab.start("lb", "lb", &[]);
        lab.start_backend("web", &["web"], &[]);
    };
    boot(&mut lab);
    lab.node("lb").wait_ready_backends("web", 1);
    for (name, mut node) in std::mem::take(&mut lab.nodes) {
        node.end();
        empty_runtime_directory(&lab.cluster, &name);
    }
    fs::remove_dir_all(lab.cluster.path("seeds")).unwrap();
    lab.plug("web", "down");
    boot(&mut lab);
    lab.node("web").wait_problem(&["this node is alone"]);
    lab.plug("web", "up");
    let (began, site) = (Instant::now(), lab.at("lb", 80));
    eventually("the site answers", || lab.inside("lb", || answers(site)));
    promise::time("from the network's start to the first answer", began.elapsed(), BACK_WITHIN);
}

#[test]
#[ignore = "needs namespaces"]
fn nodes_that_are_started_by_hand_keep_their_state() {
    require::sandbox();
    assert!(require::command("mount").args(["-t", "tmpfs", "none", "/var/lib"]).status().unwrap().success());
    let mut cluster = Cluster::new();
    let home = cluster.path("home");
    let env = [("STATE_DIRECTORY", ""), ("XDG_STATE_HOME", ""), ("HOME", home.to_str().unwrap())];
    cluster.env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let _lb = cluster.balancer("lb", "");
    cluster.under = ["unshare", "--map-user=1000", "--map-group=1000"].map(str::to_owned).into();
    let _backend = cluster.backend("a", &["web:1"]);
    let has = |directory: &Path, role: &str| saved_members(directory).concat().starts_with(role);
    eventually("root saves the backend", || has(Path::new("/var/lib/scrimp-root"), "backend "));
    eventually("the user saves the balancer", || has(&home.join(".local/state/scrimp"), "balancer "));
}

#[test]
fn unwritable_state_directory_is_a_problem_until_it_is_mended() {
    let mut cluster = Cluster::new();
    let (_lb, state) = (cluster.balancer("lb", ""), cluster.path("state"));
    fs::write(&state, "a file in the way").unwrap();
    cluster.env.push(("STATE_DIRECTORY".to_owned(), state.display().to_string()));
    let backend = cluster.backend("a", &["web:1"]);
    backend.wait_problem(&["cannot write", "needs its seeds after a reboot", "STATE_DIRECTORY"]);
    backend.wait_alive(&["a", "lb"]);
    fs::remove_file(&state).unwrap();
    eventually("the problem ends", || !backend.problems().contains("STATE_DIRECTORY"));
    assert_eq!(saved_members(&state).len(), 1);
}

#[test]
fn known_site_gets_503_after_a_crash_of_the_balancer() {
    let (cluster, origin) = (Cluster::new(), Origin::named("shop"));
    let listen = cluster.listen();
    let mut lb = cluster.balancer("lb", "");
    let backend = cluster.backend("a", &[&format!("web:{},listen={},domain=shop.test", origin.port(), listen.port())]);
    lb.wait_ready_backends("web", 1);
    lb.kill();
    drop(backend);
    let _lb = cluster.balancer("lb", "hold = '100ms'");
    let status = |host: &str| http_get(listen, host, "/").ok().map(|(status, _)| status);
    eventually("the port is open", || status("other.test").is_some());
    assert_eq!([status("shop.test"), status("other.test")], [Some(503), Some(404)]);
}

#[test]
fn last_good_list_survives_a_reboot() {
    let (cluster, origin) = (Cluster::new(), Origin::named("shop"));
    let (listen, list) = (cluster.listen(), cluster.path("list"));
    fs::write(&list, format!("127.0.0.1:{}\n", origin.port())).unwrap();
    let app =
        format!("[[app]]\nname = 'web'\nport = 1\nlisten = {}\nbackends = 'file://{}'", listen.port(), list.display());
    let mut lb = cluster.balancer("lb", &app);
    eventually("the site answers", || answers(listen));
    lb.end();
    empty_runtime_directory(&cluster, "lb");
    fs::remove_file(&list).unwrap();
    let _lb = cluster.balancer("lb", &app);
    eventually("the site answers without its list", || answers(listen));
}
