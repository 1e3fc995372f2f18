//! After `scrimp revoke`, nothing that a machine ever held brings it back: no key, no invitation and no cached page.
//!
//! A history is a list of [`Step`]s in the life of one machine, in a cluster with two balancers. It ends with the
//! removal. The machine then tries each invitation with each of its keys, and each key at each balancer.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use scrimp_gossip::{Applicant, Grant, Invitation, JoinFailure, Refusal};
use scrimp_model::pass::Credentials;
use scrimp_tunnel::tls::{self, Purpose};
use support::nginx::block_on;
use support::node::{Cluster, Node, http_get};
use support::{Origin, PATIENCE, eventually, eventually_within, free_port, ok, poll_slowly, short_or_full, test_seed};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const DOMAIN: &str = "shop.example";

/// The flags of `scrimp invite` for the machine's permissions.
const PERMISSIONS: &str = "--domain shop.example --use db";

/// The body of each page of the machine.
const PAGE: &str = "from the intruder";

/// The configuration of a backend that offers `origin` as the internal application `db`.
fn database(origin: &Origin) -> String {
    format!("[[app]]\nname = 'db'\nprotocol = 'tcp'\nport = {}\ninternal = true\n", origin.port())
}

/// Returns whether `key` gets a connection to the database through the balancer at `gossip`. Speaks the tunnel's
/// protocol itself, because an honest backend does not try a balancer that has refused it.
fn reaches_database(gossip: SocketAddr, key: &Credentials) -> bool {
    let mut received = Vec::new();
    let exchange = async {
        let tcp = tokio::net::TcpStream::connect(gossip).await?;
        let mut stream = tls::connect(tcp, key, Purpose::Use).await?;
        stream.write_all(b"\0\x02db").await?;
        stream.shutdown().await?;
        stream.read_to_end(&mut received).await
    };

    // A refusal may or may not be an error, so only the database's greeting counts.
    let _ = block_on(exchange);
    received.ends_with(b"rows")
}

/// Presents an invitation to the balancer at `gossip`. Returns `None` if that refuses it for good.
fn redeem(gossip: SocketAddr, invitation: &Invitation, applicant: &Applicant) -> Option<Grant> {
    let attempt = || match block_on(scrimp_gossip::redeem(invitation, applicant, &[gossip])) {
        Ok((_, welcome)) => Some(Some(welcome.grant)),
        Err(failures) => match failures[0].1 {
            JoinFailure::Unreachable(_) | JoinFailure::Refused(Refusal::TryLater) => None,
            JoinFailure::Closed | JoinFailure::Refused(_) => Some(None),
        },
    };
    poll_slowly(PATIENCE, "the balancer decides on the invitation", String::new, attempt)
}

/// The kinds of invitation.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Backend,
    Renewal,
    /// A renewal that adds a domain, so that the new key differs from the old one.
    WiderRenewal,
    Reusable,
    Balancer,
}

/// An event in the life of the machine. Each number is the index of a balancer.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// The machine sees an invitation, and keeps it for later.
    Keep(usize, Kind),
    /// The machine renews its key, and keeps the old key and the used invitation.
    Renew(usize, Kind),
    /// A visitor gets a page of the machine, which the balancer stores in its cache.
    Visit(usize),
    /// The machine withdraws its offer, and stops scrimp.
    Leave,
    Crash,
    RestartBalancer(usize),
    CrashBalancer(usize),
}

#[derive(Debug)]
struct History {
    joins_with: Kind,
    steps: Vec<Step>,
    /// The index of the balancer at which `scrimp revoke` runs.
    removed_at: usize,
    /// Whether the other balancer is stopped during the removal.
    is_other_stopped: bool,
    /// The index of a balancer that crashes after the removal.
    crashes_afterwards: Option<usize>,
}

impl History {
    /// Returns a history in which the removal runs at the first balancer, and both keep running.
    fn of(steps: Vec<Step>) -> Self {
        Self { joins_with: Kind::Backend, steps, removed_at: 0, is_other_stopped: false, crashes_afterwards: None }
    }

    fn random(random: &mut fastrand::Rng) -> Self {
        const KINDS: [Kind; 5] = [Kind::Backend, Kind::Renewal, Kind::WiderRenewal, Kind::Reusable, Kind::Balancer];

        let step = |_| {
            let at = random.usize(..2);
            match random.u8(..16) {
                0..5 => Step::Keep(at, KINDS[random.usize(..5)]),
                5..8 => Step::Renew(at, KINDS[random.usize(..4)]),
                8..11 => Step::Visit(at),
                11..13 => Step::Leave,
                13 => Step::Crash,
                14 => Step::RestartBalancer(at),
                _ => Step::CrashBalancer(at),
            }
        };
        let steps = (0..8).map(step).collect();

        // Stop a balancer only in some histories, because a restart ends its invitations and its cache anyway.
        Self {
            joins_with: if random.bool() { Kind::Backend } else { Kind::Reusable },
            steps,
            removed_at: random.usize(..2),
            is_other_stopped: random.u8(..3) == 0,
            crashes_afterwards: [Some(0), Some(1), None, None][random.usize(..4)],
        }
    }
}

/// Two balancers, a database, and a good backend whose pages all fail with 503. The first balancer uses the direct
/// path, and the second the tunnel.
struct World {
    balancers: [Node; 2],
    gossip: [SocketAddr; 2],
    listen: [SocketAddr; 2],
    _backends: [(Node, Origin); 2],
    cluster: Cluster,
}

impl World {
    fn start() -> Self {
        let cluster = Cluster::new();
        let port = cluster.listen().port();
        let [a, b, c, _] = cluster.ip.octets();
        let listen = [1, 2].map(|last| SocketAddr::from((Ipv4Addr::new(a, b, c, last), port)));
        let gossip = [(); 2].map(|()| SocketAddr::from((Ipv4Addr::LOCALHOST, free_port())));
        let balancers = [0, 1].map(|at| Self::start_balancer(&cluster, at, listen[at], gossip[at]));

        let rows = Origin::greeting("rows");
        let db = cluster.start("backend", "db", &database(&rows), &["--key", &cluster.key_with("db", "--offer db")]);

        let failing = Origin::http(|request| match request.line.contains("/page") {
            true => Some(b"HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n".to_vec()),
            false => Some(ok("good")),
        });
        let good = cluster.invited_backend("good", &[DOMAIN], &[&Self::app(&failing, port)]);

        let world = Self { balancers, gossip, listen, _backends: [(db, rows), (good, failing)], cluster };
        world.wait_until_serving();
        world
    }

    /// Returns the value of `--app` for the shop. Its cached pages are served only while the backends fail.
    fn app(origin: &Origin, listen: u16) -> String {
        format!("shop:{},domain={DOMAIN},listen={listen},cache=0s", origin.port())
    }

    fn start_balancer(cluster: &Cluster, at: usize, listen: SocketAddr, gossip: SocketAddr) -> Node {
        let path = ["", "direct = []"][at];
        let config = format!("workers = 1\nallow = [{{}}, {{ ports = [{}] }}]\n{path}", listen.port());
        cluster.balancer_at(listen.ip(), &format!("lb-{at}"), &config, &["--bind", &gossip.to_string()])
    }

    /// Starts a balancer again that has exited.
    fn resume(&mut self, at: usize) {
        self.balancers[at] = Self::start_balancer(&self.cluster, at, self.listen[at], self.gossip[at]);
        self.wait_until_serving();
    }

    /// Waits until the balancers know each other, and each serves the good backend and the database.
    fn wait_until_serving(&self) {
        let user = self.cluster.invited_with("user", "--use db");
        for (at, lb) in self.balancers.iter().enumerate() {
            let other = &self.balancers[1 - at].name;
            eventually("the balancers have met", || lb.alive().contains(other));
            eventually("the good backend serves", || self.get(at, "/") == "good");

            let is_served = || reaches_database(self.gossip[at], &user).then_some(());
            poll_slowly(PATIENCE, "the database serves", String::new, is_served);
        }
    }

    /// Returns the body of the response to a visitor, or an empty string if there is none.
    fn get(&self, at: usize, path: &str) -> String {
        http_get(self.listen[at], DOMAIN, path).map_or_default(|(_, body)| body)
    }

    /// Runs `scrimp revoke` until it exits with status 0. It fails while the balancer still expects a confirmation from
    /// a process that has just exited.
    fn remove(&self, at: usize, name: &str) {
        let lb = &self.balancers[at];
        let attempt = || (lb.command(&format!("revoke --force {name}")).0 == 0).then_some(());
        poll_slowly(2 * PATIENCE, "the removal is confirmed", || lb.log(), attempt);
    }

    /// Plays one history, with a new machine called `name`.
    fn check(&mut self, name: &str, history: &History) {
        println!("{name}: {history:?}");
        let mut machine = Machine::join(self, name, history.joins_with);
        for step in &history.steps {
            machine.take(*step, self);
        }

        // Follow the advice of `scrimp revoke`, and remove the machine's reusable invitation too.
        let other = 1 - history.removed_at;
        if history.is_other_stopped {
            self.balancers[other].end();
        }
        self.remove(history.removed_at, name);
        if machine.has_reusable {
            self.remove(history.removed_at, &machine.reusable_name());
        }
        let requests = machine.requests.load(SeqCst);

        if history.is_other_stopped {
            self.resume(other);
        }
        if let Some(at) = history.crashes_afterwards {
            self.balancers[at].kill();
            self.resume(at);
        }

        machine.check_pages_are_gone(self);
        machine.try_all_invitations(self);
        machine.check_keys_are_refused(self);
        assert_eq!(machine.requests.load(SeqCst), requests, "the removed machine got a request");
    }
}

/// The machine that is removed, with all that an intruder has collected there.
struct Machine {
    name: String,
    /// All its keys, the one in use last.
    keys: Vec<Credentials>,
    invitations: Vec<Invitation>,
    has_reusable: bool,
    node: Option<Node>,
    gossip: String,
    origin: Origin,
    /// Number of visitors' requests that its application has received.
    requests: Arc<AtomicUsize>,
}

impl Machine {
    fn join(world: &World, name: &str, kind: Kind) -> Self {
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&requests);
        let origin = Origin::http(move |request| {
            if !request.line.contains("/page") {
                return Some(ok(""));
            }
            counter.fetch_add(1, SeqCst);
            let head = format!("HTTP/1.1 200 OK\r\ncontent-type: text/html\r\ncontent-length: {}", PAGE.len());
            Some(format!("{head}\r\n\r\n{PAGE}").into_bytes())
        });

        let mut machine = Self {
            name: name.to_owned(),
            keys: Vec::new(),
            invitations: Vec::new(),
            has_reusable: false,
            node: None,
            gossip: format!("127.0.0.1:{}", free_port()),
            origin,
            requests,
        };
        machine.get_key(world, 0, kind, &Applicant::Backend(name.parse().unwrap()));

        // Make sure that the checks after the removal would notice a valid key.
        assert!(world.gossip.iter().all(|gossip| reaches_database(*gossip, &machine.keys[0])));
        machine
    }

    fn reusable_name(&self) -> String {
        format!("fleet-of-{}", self.name)
    }

    fn page(&self) -> String {
        format!("/page/{}", self.name)
    }

    /// Creates an invitation at a balancer, and keeps it.
    fn invite(&mut self, lb: &Node, kind: Kind) -> Invitation {
        let name = &self.name;
        let flags = match kind {
            Kind::Backend => PERMISSIONS.to_owned(),
            Kind::Renewal => format!("--renew {name}"),
            Kind::WiderRenewal => format!("--renew {name} --only {PERMISSIONS} --domain {}.example", self.keys.len()),
            Kind::Reusable => format!("--reusable {} {PERMISSIONS}", self.reusable_name()),
            Kind::Balancer => "--lb".to_owned(),
        };
        self.has_reusable |= matches!(kind, Kind::Reusable);

        let (_, output) = lb.command(&format!("invite {flags}"));
        let invitation = output.split_whitespace().find_map(|word| word.parse::<Invitation>().ok());
        let invitation = invitation.unwrap_or_else(|| panic!("{output}"));
        self.invitations.push(invitation.clone());
        invitation
    }

    /// Gets a key with a new invitation, and restarts scrimp with it.
    fn get_key(&mut self, world: &World, at: usize, kind: Kind, applicant: &Applicant) {
        let lb = &world.balancers[at];
        let invitation = self.invite(lb, kind);

        // Retry, because the balancer refuses a renewal while it sees only a killed process with an older key.
        let attempt = || redeem(world.gossip[at], &invitation, applicant);
        let Grant::Backend(key) = poll_slowly(PATIENCE, "the machine gets a key", || lb.log(), attempt) else {
            panic!("a backend has got the cluster key")
        };

        self.start(world, &key);
        self.keys.push(key);
    }

    /// Kills the machine's scrimp if it runs, and starts it with `key` to offer the shop.
    fn start(&mut self, world: &World, key: &Credentials) -> &Node {
        let app = World::app(&self.origin, world.listen[0].port());
        self.start_with(world, key, "", &["--app", &app])
    }

    fn start_with(&mut self, world: &World, key: &Credentials, config: &str, flags: &[&str]) -> &mut Node {
        self.node = None;

        let key_file = world.cluster.write_backend_key(key);
        let arguments = [flags, &["--key", &key_file, "--bind", &self.gossip]].concat();
        self.node.insert(world.cluster.start("backend", key.pass.node.name.as_str(), config, &arguments))
    }

    /// Restarts scrimp without an application, and stops it when no balancer has the machine in its pools any more.
    fn leave(&mut self, world: &World, key: &Credentials) {
        let name = format!("\"{}\"", self.name);
        let node = self.start_with(world, key, &format!("[[use]]\napp = 'db'\nport = {}", free_port()), &[]);
        node.wait_ready();

        for lb in &world.balancers {
            lb.wait_json("/v1/apps", "the offer is withdrawn", |apps| {
                let mut apps = apps["apps"].as_array().into_iter().flatten();
                apps.all(|app| !app["backends"].to_string().contains(&name))
            });
        }
        node.end();
        self.node = None;
    }

    fn take(&mut self, step: Step, world: &mut World) {
        let key = self.keys.last().unwrap().clone();
        match step {
            Step::Keep(at, kind) => _ = self.invite(&world.balancers[at], kind),
            Step::Renew(at, kind) => self.get_key(world, at, kind, &Applicant::Renewal(key)),
            Step::Visit(at) => {
                if self.node.is_none() {
                    self.start(world, &key);
                }
                let before = self.requests.load(SeqCst);
                let is_served = || world.get(at, &self.page()) == PAGE && self.requests.load(SeqCst) > before;
                eventually("the machine serves its page", is_served);
            }
            Step::Leave => self.leave(world, &key),
            Step::Crash => self.node = None,
            Step::RestartBalancer(at) => {
                world.balancers[at].end();
                world.resume(at);
            }
            Step::CrashBalancer(at) => {
                world.balancers[at].kill();
                world.resume(at);
            }
        }
    }

    /// Presents each invitation to each balancer, in each role and with each old key. Keeps the keys that this yields.
    fn try_all_invitations(&mut self, world: &World) {
        let alias = format!("{}-again", self.name);
        let mut applicants = Vec::from_iter(self.keys.iter().cloned().map(Applicant::Renewal));
        applicants.extend([&self.name, &alias].map(|name| Applicant::Backend(name.parse().unwrap())));
        applicants.insert(0, Applicant::Balancer(alias.parse().unwrap()));

        for invitation in &self.invitations {
            for applicant in &applicants {
                for grant in world.gossip.iter().filter_map(|gossip| redeem(*gossip, invitation, applicant)) {
                    let Grant::Backend(key) = grant else { panic!("the removed machine got the cluster key") };
                    self.keys.push(key);
                }
            }
        }
    }

    /// Checks that no key of the machine gets a connection to the database, or makes it a backend again.
    fn check_keys_are_refused(&mut self, world: &World) {
        let mut keys = self.keys.clone();
        keys.dedup();

        for key in keys {
            let is_connected = world.gossip.iter().any(|gossip| reaches_database(*gossip, &key));
            assert!(!is_connected, "the removed machine got a connection to the database with {:?}", key.pass);

            let node = self.start(world, &key);
            let is_refused = || node.problems().contains("this node was removed").then_some(());
            eventually_within(PATIENCE, "the key is refused", || node.problems(), is_refused);
            self.check_pages_are_gone(world);
        }
    }

    /// Checks that no visitor gets the machine's page, although the good backend responds with 503.
    fn check_pages_are_gone(&self, world: &World) {
        for at in [0, 1, 0, 1] {
            assert_ne!(world.get(at, &self.page()), PAGE, "a visitor of lb-{at} got a page of the removed machine");
        }
    }
}

#[test]
fn removal_ends_the_renewal_of_another_balancer() {
    World::start().check("web-1", &History::of(vec![Step::Keep(1, Kind::Renewal)]));
}

#[test]
fn removal_ends_the_pages_of_a_machine_that_has_left_on_both_balancers() {
    World::start().check("web-1", &History::of(vec![Step::Visit(0), Step::Visit(1), Step::Leave]));
}

#[test]
fn removed_machine_gets_nothing_after_random_histories() {
    let mut random = fastrand::Rng::with_seed(test_seed());
    let mut world = World::start();

    for number in 0..short_or_full(3, 40) {
        world.check(&format!("web-{number}"), &History::random(&mut random));
    }
}

#[test]
fn starting_balancer_keeps_invited_backends_from_the_database() {
    let cluster = Cluster::new();
    let rows = Origin::greeting("rows");

    // The balancer has no list of removals, and waits for that of a seed that does not respond. The policy spares it
    // the choice of the database's machine, which would wait for that seed too.
    let config = format!("{}policy = 'round-robin'", database(&rows));
    let seed = format!("127.0.0.1:{}", free_port());
    let lb = cluster.balancer_at(cluster.ip, "lb", &config, &["--seed", &seed]);
    let gossip = lb.gossip_address();
    let holder = Credentials::self_issued(&[cluster.cluster_key()], &"holder".parse().unwrap(), gossip);
    let [good, bad] = ["good", "bad"].map(|name| cluster.invited_with(name, "--use db"));
    let wait_served = |key: &Credentials| {
        poll_slowly(PATIENCE, "the database serves", || lb.log(), || reaches_database(gossip, key).then_some(()));
    };

    wait_served(&holder);
    assert!(!reaches_database(gossip, &bad), "the balancer admits a backend that may be removed");

    lb.expect("admit --except bad", 0, &[]);
    wait_served(&good);
    assert!(!reaches_database(gossip, &bad));
}
