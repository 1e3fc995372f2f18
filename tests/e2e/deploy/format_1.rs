//! The changelog's steps from the build that has written format 1, with that build's real files.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Command;

use scrimp_model::version::VERSION;
use support::application::Application;
use support::node::{Cluster, Node, Via, http_get};
use support::pebble::{Pebble, write_hosts};
use support::recorder::Recorder;
use support::service::Service;
use support::tls::{any_client, connect, leaf};
use support::traffic::{Load, Traffic};
use support::{Origin, PATIENCE, eventually, free_port, program, require, until_ok, until_within};

use super::two_versions::{database_settings, greeting};

/// The parts of a cluster that outlive its nodes.
struct World {
    cluster: Cluster,
    pebble: Pebble,
    hook: Recorder,
    shop: Origin,
    databases: [Origin; 2],
    /// The port at which the backend `web` reaches the database.
    db_port: u16,
    /// The ports of the applications `early` and `late`, which have an outage.
    broken_ports: [u16; 2],
}

/// The nodes of a [`World`].
struct Nodes {
    lb: Node,
    web: Node,
    revoked: Node,
    databases: [Node; 2],
}

impl World {
    fn new() -> Self {
        let mut cluster = Cluster::new();
        let pebble = Pebble::start(cluster.ip, &[]);
        write_hosts(&["shop.test"], &[cluster.ip]);
        cluster.env = vec![("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string())];

        Self {
            cluster,
            pebble,
            hook: Recorder::named("hook"),
            shop: Origin::named("shop"),
            databases: [Origin::greeting("one"), Origin::greeting("two")],
            db_port: free_port(),
            broken_ports: [free_port(), free_port()],
        }
    }

    /// Starts the balancer. `acme` is the name of the section for automatic HTTPS.
    fn balancer(&self, acme: &str) -> Node {
        let alerts = format!("[lb.alerts]\nwebhook = 'http://{}/'\nafter = '1s'", self.hook.address);
        self.cluster
            .balancer("lb", &format!("{alerts}\n[lb.{acme}]\nmode = 'on'\nauthority = {:?}", self.pebble.directory()))
    }

    /// Starts a backend. It gets a key with these flags of `scrimp invite`, unless it has one already.
    fn backend(&self, name: &str, permissions: &str, config: &str) -> Node {
        let key = self.cluster.path(&format!("{name}.key"));
        if !key.exists() {
            self.cluster.key_with(name, permissions);
        }
        self.cluster.start("backend", name, config, &["--key", key.to_str().unwrap()])
    }

    fn web(&self) -> Node {
        let [early, late] = self.broken_ports;
        let apps = format!(
            "[[app]]\nname = 'shop'\nport = {}\ndomains = ['shop.test']\n\
             [[app]]\nname = 'early'\nprotocol = 'tcp'\nport = {early}\nlisten = 9001\n\
             [[app]]\nname = 'late'\nprotocol = 'tcp'\nport = {late}\nlisten = 9002\n\
             [[use]]\napp = 'db'\nport = {}\n",
            self.shop.port(),
            self.db_port
        );
        self.backend("web", "--domain * --offer early --offer late --use db", &apps)
    }

    fn revoked(&self) -> Node {
        self.backend("stolen", "", &format!("[[app]]\nname = 'stolen'\nport = {}\nlisten = 9003", self.shop.port()))
    }

    fn database(&self, index: usize) -> Node {
        self.backend(["one", "two"][index], "--offer db", &database_settings(&self.databases[index]))
    }

    /// Returns the certificate that the CA has issued for the shop, once the balancer serves it.
    fn certificate(&self) -> Vec<u8> {
        until_ok("the certificate", || {
            let stream = connect((self.cluster.ip, 443).into(), &any_client(), Some("shop.test")).ok();
            let issued = stream.filter(|stream| stream.conn.peer_certificates().is_some_and(|chain| chain.len() > 1));
            issued.map(|stream| leaf(&stream).to_vec()).ok_or(())
        })
    }

    fn serves_revoked(&self) -> bool {
        http_get(SocketAddr::from((self.cluster.ip, 9003)), "stolen.test", "/").is_ok_and(|(status, _)| status == 200)
    }

    /// Returns the state in each message about the application `app`.
    fn alerts(&self, app: &str) -> Vec<String> {
        let requests = self.hook.requests().into_iter().filter(|request| request.is_complete);
        let messages =
            requests.map(|request| serde_json::from_slice::<serde_json::Value>(&request.message.body).unwrap());

        let subject = format!("application {app} ");
        let about_app =
            messages.filter(|one| one["text"].as_str().unwrap().lines().any(|line| line.starts_with(&subject)));
        about_app.map(|message| message["state"].as_str().unwrap().to_owned()).collect()
    }

    fn wait_alerts(&self, app: &str, count: usize) {
        until_within(&format!("{count} messages about {app}"), 3 * PATIENCE, || self.alerts(app).len() >= count);
    }

    /// Runs a command of the cluster's current program for `node`. Returns whether it has succeeded.
    fn command(&self, node: &Node, words: &[&str]) -> bool {
        let admin = format!("unix:{}", node.socket.display());
        Command::new(&self.cluster.program).args(words).args(["--admin", &admin]).status().unwrap().success()
    }

    /// Starts the old build, and gives its cluster a moved database, a revoked machine and two open alerts.
    fn start_old_cluster(&self) -> Nodes {
        let applications = self.broken_ports.map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
        let lb = self.balancer("https");
        let web = self.web();
        let revoked = self.revoked();
        let one = self.database(0);
        assert_eq!(until_ok("the first database", || greeting(self.db_port)), "one");

        let two = self.database(1);
        assert!(self.command(&one, &["drain", "db"]));
        eventually("the move", || self.command(&two, &["undrain", "db"]));
        assert_eq!(until_ok("the second database", || greeting(self.db_port)), "two");

        eventually("the machine serves", || self.serves_revoked());
        assert!(self.command(&lb, &["remove", "stolen"]));

        drop(applications);
        self.wait_alerts("early", 1);
        self.wait_alerts("late", 1);
        Nodes { lb, web, revoked, databases: [one, two] }
    }
}

#[test]
#[ignore = "long: needs the build with format 1"]
fn steps_from_format_1_lose_and_repeat_nothing() {
    let mut world = World::new();
    world.cluster.program = require::tool("format-1/scrimp");
    let Nodes { lb, web, revoked, databases: [one, two] } = world.start_old_cluster();
    let certificate = world.certificate();
    for mut node in [lb, web, revoked, one, two] {
        node.end();
    }

    // One outage ends during the upgrade. The machine with the old data returns first, and has lost its drain.
    let _early = TcpListener::bind(("127.0.0.1", world.broken_ports[0])).unwrap();
    fs::remove_file(world.cluster.path("default.backend.one.drained")).unwrap();
    world.pebble.pause();
    world.cluster.program = program().into();
    let lb = world.balancer("acme");
    let _backends = [world.web(), world.revoked(), world.database(0)];

    lb.wait_problem(&["two has the database db"]);
    assert!(greeting(world.db_port).is_err());
    let _two = world.database(1);
    assert_eq!(until_ok("the database", || greeting(world.db_port)), "two");

    assert_eq!(world.certificate(), certificate);
    assert!(!world.serves_revoked());

    world.wait_alerts("early", 2);
    let _late = TcpListener::bind(("127.0.0.1", world.broken_ports[1])).unwrap();
    world.wait_alerts("late", 2);
    for app in ["early", "late"] {
        assert_eq!(world.alerts(app), ["problem", "resolved"], "{app}");
    }
    assert!(!lb.problems().contains("unreadable"), "{}", lb.problems());
}

/// Starts a balancer that reaches its backends `via` that path.
fn start_balancer(cluster: &Cluster, via: Via, bind: &[&str]) -> Node {
    cluster.balancer_at(cluster.ip, "lb", via.setting(), bind)
}

/// Starts a cluster with format 1, and tries to upgrade its balancer under load. Stops that balancer, and returns the
/// address of the site, its backend and its application.
fn refuse_upgrade(cluster: &mut Cluster, via: Via) -> (SocketAddr, Node, Application) {
    cluster.program = require::tool("format-1/scrimp");
    let old = cluster.program.clone();
    let listen = cluster.listen();
    let lb = Service::start(cluster, "lb", &old, |cluster, bind| start_balancer(cluster, via, bind));

    let mut application = Application::new(cluster.directory.path());
    application.start();
    let web = cluster.invited_backend("web", &[], &[&format!("shop:{},listen={}", application.port, listen.port())]);
    eventually("the site", || is_served(listen));

    let traffic = Traffic::start(&[listen], Load { slow_every: 0, ..Load::light() });
    traffic.wait_for(100);
    lb.install(&PathBuf::from(program()));
    lb.node.expect("reload", 1, &["a restart of all machines", VERSION, "before 0.10.0", "Upgrading"]);
    traffic.wait_for(300);
    traffic.stop([&application]).check_all_succeeded();

    // The new process has not joined the cluster, so it has taken no tunnel connection.
    assert_eq!(lb.node.log().matches("listens for gossip").count(), 1);
    (listen, web, application)
}

fn is_served(listen: SocketAddr) -> bool {
    http_get(listen, "shop.test", "/").is_ok_and(|(status, _)| status == 200)
}

#[test]
#[ignore = "long: needs the build with format 1"]
fn balancer_refuses_an_upgrade_that_its_old_backend_would_not_understand() {
    let mut cluster = Cluster::new();
    let (listen, _web, _application) = refuse_upgrade(&mut cluster, Via::Tunnel);

    // After a restart, the new balancer cannot serve the site, and must say why.
    cluster.program = program().into();
    let lb = start_balancer(&cluster, Via::Tunnel, &[]);
    lb.wait_ready_backends("shop", 1);
    assert!(!is_served(listen));
    lb.wait_problem(&["does not understand the requests in the tunnel", "the backend runs 0.10.0"]);
}

/// The backend could not read the new balancer's feedback, which its drains and deploys need.
#[test]
#[ignore = "long: needs the build with format 1"]
fn balancer_refuses_an_upgrade_beside_a_direct_old_backend() {
    refuse_upgrade(&mut Cluster::new(), Via::Direct);
}

#[test]
#[ignore = "long: needs the build with format 1"]
fn old_backend_without_a_program_refuses_an_upgrade_before_it_joins() {
    let mut cluster = Cluster::new();
    cluster.program = require::tool("format-1/scrimp");
    let (old, listen) = (cluster.program.clone(), cluster.listen());
    let _lb = start_balancer(&cluster, Via::Tunnel, &[]);

    let mut application = Application::new(cluster.directory.path());
    application.start();
    let app = format!("shop:{},listen={}", application.port, listen.port());
    let start =
        |cluster: &Cluster, bind: &[&str]| cluster.start("backend", "web", "", &[bind, &["--app", &app]].concat());
    let web = Service::start(&mut cluster, "web", &old, start);
    eventually("the site", || is_served(listen));

    let traffic = Traffic::start(&[listen], Load { slow_every: 0, ..Load::light() });
    traffic.wait_for(100);
    web.install(&PathBuf::from(program()));
    web.node.expect("reload", 1, &["a restart of all machines", VERSION, "before 0.10.0", "Upgrading"]);
    traffic.wait_for(300);
    traffic.stop([&application]).check_all_succeeded();
}
