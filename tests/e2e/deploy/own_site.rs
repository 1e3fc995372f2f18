//! `scrimp deploy`, `add`, `delete` and `restart` change only their own site, and a deleted site is no outage.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;

use support::node::{Cluster, Node, http_get, receive};
use support::recorder::{Recorder, Step};
use support::{Origin, PATIENCE, Wire, eventually, eventually_within, ok, require};

/// The user `ann` with the password `secret`, and with another one.
const USERS: &str = "ann:$2b$04$X6AGMGslU8.PBZsrm9ARQOsjnhUsCUwNBOgeI1/sIKy8PyuV3W4wC\n";
const EDITED_USERS: &str = "ann:$2b$04$lq0gJVYqlL/1EebQzLHG.u6iuoQuu2yjiOeLOdL/45CzfiK2UvRke\n";
const LOGIN: &str = "authorization: Basic YW5uOnNlY3JldA==";

/// A line that closes an application to the tests' requests.
const CLOSED: &str = "clients = ['10.9.9.9']\n";

/// A machine whose nodes and commands have a temporary directory as `/etc`. It has no services and no users.
struct Machine {
    cluster: Cluster,
    etc: PathBuf,
}

impl Machine {
    fn new(main_file: &str) -> Self {
        require::sandbox();
        let cluster = Cluster::new();
        let machine = Self { etc: cluster.path("etc"), cluster };

        fs::create_dir_all(machine.path("sites.d")).unwrap();
        fs::copy(&machine.cluster.key, machine.path("cluster.key")).unwrap();
        machine.write("config.toml", main_file);
        machine
    }

    /// Returns the path of a file in `/etc/scrimp`, as the test sees it.
    fn path(&self, file: &str) -> PathBuf {
        self.etc.join("scrimp").join(file)
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.path(file), text).unwrap();
    }

    fn edit(&self, file: &str, change: impl FnOnce(String) -> String) {
        self.write(file, &change(fs::read_to_string(self.path(file)).unwrap()));
    }

    /// Like [`Machine::spawn`], and waits until the node is ready.
    fn start(&mut self, role: &str, name: &str) -> Node {
        let node = self.spawn(role, name);
        node.wait_ready();
        node
    }

    /// Starts a node that reads `/etc/scrimp`, and that the commands find at its default socket.
    fn spawn(&mut self, role: &str, name: &str) -> Node {
        // The script drops the two arguments `--config FILE`, which follow the role.
        let script = r#"mount --bind "$0" /etc && program=$1 role=$2 && shift 4 && exec "$program" "$role" "$@""#;
        let etc = self.etc.to_str().unwrap();
        self.cluster.under = ["unshare", "--mount", "sh", "-c", script, etc].map(str::to_owned).into();

        fs::create_dir_all(format!("/run/scrimp-{role}")).unwrap();
        let for_test = format!("unix:{}", self.cluster.path(&format!("{name}.sock")).display());
        let default = format!("unix:/run/scrimp-{role}/scrimp.sock");
        let node = self.cluster.start(role, name, "", &["--admin", &for_test, "--admin", &default]);

        self.cluster.under.clear();
        node
    }

    /// Runs a command of scrimp on the machine, checks its exit status, and returns its output.
    #[track_caller]
    fn expect(&self, words: &str, status: i32) -> String {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", r#"mount --bind "$0" /etc && exec "$@""#]).arg(&self.etc);
        let output = command.arg(support::program()).args(words.split(' ')).output().unwrap();

        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert_eq!(output.status.code(), Some(status), "{words}: {text}");
        text
    }
}

/// Returns the table of an application at the domain `NAME.test`.
fn app(name: &str, port: u16, more: &str) -> String {
    format!("[[app]]\nname = '{name}'\nport = {port}\ndomains = ['{name}.test']\n{more}")
}

/// Creates a release of the site `shop` whose program responds with the release's name, and returns its directory.
fn release(name: &str, more: &str) -> String {
    let directory = format!("/run/shop/{name}");
    let command = format!("exec {} demo-app --listen 127.0.0.1:$PORT --name {name}", support::program());
    let program = format!("[[program]]\nname = 'shop'\ncommand = ['sh', '-c', '{command}']\n");
    let app = "[[app]]\nname = 'shop'\nport = 'auto'\ndomains = ['shop.test']\n";

    fs::create_dir_all(&directory).unwrap();
    fs::write(format!("{directory}/scrimp.toml"), format!("{program}{app}{more}")).unwrap();
    directory
}

/// Returns the status with which a balancer responds to `ann` for the domain `NAME.test`.
fn status(balancer: SocketAddr, name: &str) -> u16 {
    let mut wire = Wire::new(TcpStream::connect(balancer).unwrap());
    wire.send(format!("GET / HTTP/1.1\r\nhost: {name}.test\r\n{LOGIN}\r\n\r\n"));
    wire.response().status()
}

#[test]
#[ignore = "needs namespaces"]
fn commands_apply_no_pending_edit_of_another_file() {
    let origin = Origin::named("other");
    let port = origin.port();
    let mut machine = Machine::new(&app("main", port, CLOSED));
    machine.write("users", USERS);
    machine.write("sites.d/blog.toml", &app("blog", port, CLOSED));
    machine.write("sites.d/listed.toml", &app("listed", port, &format!("backends = ['127.0.0.1']\n{CLOSED}")));
    machine.write("sites.d/wiki.toml", &app("wiki", port, "users = '/etc/scrimp/users'\n"));
    machine.write("sites.d/old.toml", &app("old", port, ""));
    let lb = machine.start("lb", "lb");
    let backend = machine.start("backend", "web");
    lb.wait_alive(&["lb", "web"]);
    lb.wait_ready_backends("old", 1);

    let address = SocketAddr::from(([127, 0, 0, 1], 80));
    let others = || ["main", "blog", "listed", "wiki", "old", "new"].map(|name| status(address, name));
    let unchanged = [403, 403, 403, 200, 200, 404];
    eventually("the sites are served", || others() == unchanged);

    // Edit, add and delete files, and do not reload.
    for file in ["config.toml", "sites.d/blog.toml", "sites.d/listed.toml"] {
        machine.edit(file, |text| text.replace(CLOSED, ""));
    }
    machine.write("users", EDITED_USERS);
    machine.write("sites.d/new.toml", &app("new", port, ""));
    fs::remove_file(machine.path("sites.d/old.toml")).unwrap();

    let add = format!("add docs --app docs:{port},domain=docs.test,users=/etc/scrimp/users");
    for command in [&format!("deploy shop {}", release("v1", "")), &add, "delete docs"] {
        machine.expect(command, 0);
        assert_eq!(others(), unchanged, "after {command}");
    }
    for node in [&lb, &backend] {
        node.wait_problem(&["has changed, but this node has not read it again"]);
    }

    // A site must fit both the files on disk and the configuration that runs.
    assert!(machine.expect(&format!("add other --app new:{port},domain=a.test"), 78).contains("is taken"));
    assert!(machine.expect(&format!("add other --app old:{port},domain=a.test"), 78).contains("`scrimp reload`"));

    // Broken files block neither a deploy nor its rollback. The rollback does not apply the site's own edit either.
    let broken = ["config.toml", "sites.d/blog.toml", "users"];
    for file in broken {
        machine.edit(file, |text| text + "[broken\n");
    }
    machine.edit("sites.d/shop.toml", |text| text.replace("domains =", &format!("{CLOSED}domains =")));
    let failing = release("v2", "[[program]]\nname = 'jobs'\ncommand = ['false']\n");
    let output = machine.expect(&format!("deploy shop {failing} -- true"), 1);
    assert!(output.contains("shop is as it was before") && output.contains("sites.d/blog.toml:"), "{output}");
    let (code, page) = http_get(address, "shop.test", "/").unwrap();
    assert!(code == 200 && page.contains("v1"), "{code} {page}");
    assert_eq!(others(), unchanged, "after the rollback");

    for command in ["restart shop", "delete shop"] {
        machine.expect(command, 0);
        assert_eq!(others(), unchanged, "after {command}");
    }

    // A reload applies all edits.
    for file in broken {
        machine.edit(file, |text| text.replace("[broken\n", ""));
    }
    machine.expect("reload", 0);
    let expected = [("main", 200), ("blog", 200), ("listed", 200), ("wiki", 401), ("new", 200)];
    eventually("the edits are in use", || expected.iter().all(|(name, code)| status(address, name) == *code));
}

/// Returns the settings with which a balancer sends its alerts to `webhook` after 1 s.
fn alerts_to(webhook: &Recorder) -> String {
    format!("[lb.alerts]\nwebhook = 'http://{}/'\nafter = '1s'\n", webhook.address)
}

/// Waits for an alert that mentions `text`, and returns all alerts so far.
#[track_caller]
fn wait_for_alert(webhook: &Recorder, text: &str) -> String {
    let all = || {
        let bodies = webhook.requests().into_iter().map(|request| request.message.body);
        String::from_utf8_lossy(&bodies.collect::<Vec<_>>().concat()).into_owned()
    };
    eventually_within(PATIENCE * 2, text, all, || Some(all()).filter(|all| all.contains(text)))
}

#[test]
#[ignore = "needs namespaces"]
fn deleted_site_is_no_outage_on_any_balancer() {
    let webhook = Recorder::named("ok");
    let origin = Origin::named("other");
    let (slow, gate) = Recorder::gated(|request, wait| match request.target() {
        "/slow" => vec![Step::Body, wait, Step::send(ok("late"))],
        _ => Step::respond(ok("docs")),
    });
    let mut machine = Machine::new("");
    machine.write("sites.d/blog.toml", &app("blog", origin.port(), ""));
    machine.write("sites.d/docs.toml", &app("docs", slow.address.port(), ""));

    let addresses = [1, 2].map(|number| SocketAddr::from(([127, 0, 1, number], 80)));
    let start_balancer = |machine: &Machine, index: usize| {
        let node = machine.cluster.balancer_at(addresses[index].ip(), &format!("lb{index}"), &alerts_to(&webhook), &[]);
        node.wait_ready_backends("blog", 1);
        node
    };
    let mut backend = machine.start("backend", "web");
    let lb = start_balancer(&machine, 0);
    let mut absent = start_balancer(&machine, 1);

    // A first deploy that fails leaves no outage either.
    let failing = "[[program]]\nname = 'jobs'\ncommand = ['false']\n";
    machine.expect(&format!("deploy shop {}", release("v1", failing)), 1);
    eventually("the rollback has removed the route", || status(addresses[0], "shop") == 404);

    machine.expect(&format!("deploy shop {}", release("v2", "")), 0);
    absent.wait_ready_backends("shop", 1);
    absent.end();

    // An open request finishes during the delete.
    std::thread::scope(|scope| {
        let request = scope.spawn(|| http_get(addresses[0], "docs.test", "/slow").unwrap());
        eventually("the request has arrived", || slow.requests().iter().any(|request| request.target() == "/slow"));
        let delete = scope.spawn(|| machine.expect("delete docs", 0));
        eventually("the site drains", || backend.log().contains("draining: the balancers have"));
        gate.open();
        assert_eq!(request.join().unwrap(), (200, "late".to_owned()));
        delete.join().unwrap();
    });
    machine.expect("delete shop", 0);
    lb.wait_in_use();
    assert_eq!(["shop", "docs"].map(|name| status(addresses[0], name)), [404, 404]);

    // The second balancer has saved both routes, and returns only after the backend has restarted.
    backend.end();
    let _backend = machine.start("backend", "web");
    let returned = start_balancer(&machine, 1);
    assert_eq!(["shop", "docs"].map(|name| status(addresses[1], name)), [404, 404]);

    // A site whose file is lost has an outage, even if a site of that name was deleted before.
    machine.expect(&format!("add docs --app lost:{},domain=lost.test", origin.port()), 0);
    machine.expect("delete docs", 0);
    machine.write("sites.d/docs.toml", &app("lost", origin.port(), ""));
    machine.expect("reload", 0);
    for balancer in [&lb, &returned] {
        balancer.wait_ready_backends("lost", 1);
    }
    fs::remove_file(machine.path("sites.d/docs.toml")).unwrap();
    machine.expect("reload", 0);

    for balancer in [&lb, &returned] {
        balancer.wait_problem(&["lost.test does not respond", "web runs, but no longer offers it"]);
        let problems = balancer.problems();
        assert!(["shop", "docs", "revoke --force"].iter().all(|word| !problems.contains(word)), "{problems}");
    }
    let alerts = wait_for_alert(&webhook, "lost.test");
    assert!(!alerts.contains("shop") && !alerts.contains("docs"), "{alerts}");

    // A repair that fails does not end that outage.
    let repair = release("v3", &format!("{}{failing}", app("lost", origin.port(), "")));
    machine.expect(&format!("deploy shop {repair}"), 1);
    lb.wait_in_use();
    assert_eq!(["shop", "lost"].map(|name| status(addresses[0], name)), [404, 503]);
}

#[test]
#[ignore = "needs namespaces"]
fn broken_site_stops_no_other_and_opens_nothing() {
    let origin = Origin::named("shop");
    let mut machine = Machine::new("");
    let at = machine.cluster.listen();
    let site = |name: &str, more: &str| {
        let (port, listen) = (origin.port(), at.port());
        format!("[[app]]\nname = '{name}'\nport = {port}\nlisten = {listen}\ndomains = ['shop.test']\n{more}")
    };
    let admin = site("admin", &format!("path = '/admin'\n{CLOSED}"));
    machine.write("sites.d/shop.toml", &site("shop", ""));
    machine.write("sites.d/admin.toml", &admin);
    machine.write("sites.d/old.toml", &site("old", "path = '/old'\n"));
    let statuses = || ["/", "/admin"].map(|path| http_get(at, "shop.test", path).map_or(0, |(status, _)| status));

    // A running node refuses the broken files.
    let mut web = machine.start("backend", "web");
    machine.write("sites.d/admin.toml", &admin.replace("path", "pth"));
    machine.write("sites.d/old.toml", "[broken");
    machine.expect("reload", 1);
    machine.expect("check", 78);

    // The second start must know the routes too. The balancer is new, so it remembers none.
    web.end();
    machine.start("backend", "web").end();
    let mut web = machine.start("backend", "web");
    let lb = machine.cluster.balancer("lb", "");
    web.wait_problem(&["sites.d/admin.toml:6:1", "pth", "scrimp reload"]);
    lb.wait_problem(&["/admin does not respond"]);
    lb.wait_ready_backends("shop", 1);
    assert_eq!(statuses(), [200, 503]);

    // A command for another site neither releases the route, nor may it take it.
    machine.expect("delete old", 0);
    assert!(!web.problems().contains("old.toml"), "{}", web.problems());
    let output = machine.expect(&format!("add rival --app admin:{},domain=rival.test", origin.port()), 78);
    assert!(output.contains("admin.toml") || output.contains("skipped site admin"), "{output}");
    assert_eq!(statuses(), [200, 503]);

    machine.write("sites.d/admin.toml", &admin);
    machine.expect("reload", 0);
    eventually("the corrected site is served", || statuses() == [200, 403]);
    assert!(!web.problems().contains("admin.toml"), "{}", web.problems());

    // A new file that conflicts with a protected site does not get its route.
    web.end();
    machine.write("sites.d/a-copy.toml", &site("copy", "path = '/admin'\n"));
    let web = machine.start("backend", "web");
    web.wait_problem(&["the site in /etc/scrimp/sites.d/a-copy.toml", "is on one route"]);
    eventually("the old sites are served", || statuses() == [200, 403]);
}

#[test]
#[ignore = "needs namespaces"]
fn skipped_site_changes_no_setting_of_its_routes() {
    let origin = Origin::named("shop");
    let port = origin.port();
    let raw = Origin::start(|stream| Wire::new(stream).send("secret"));
    let mut machine = Machine::new("");
    let at = machine.cluster.listen();
    let shared =
        format!("[[app]]\nname = 'raw'\nprotocol = 'tcp'\nport = {}\nlisten = {}\n{CLOSED}", raw.port(), at.port());
    machine.write("sites.d/shop.toml", &(shared.clone() + &app("shop", port, CLOSED)));
    machine.write("sites.d/blog.toml", &app("blog", port, ""));

    let lb = machine.cluster.balancer("lb", "");
    let _healthy = machine.cluster.start("backend", "healthy", &shared, &[]);
    let mut web = machine.start("backend", "web");
    lb.wait_ready_backends("raw", 2);
    lb.wait_ready_backends("shop", 1);

    web.kill();
    lb.wait_ready_backends("blog", 0);
    machine.edit("sites.d/shop.toml", |text| text + "unknown = 1\n");
    let _web = machine.start("backend", "web");
    lb.wait_ready_backends("blog", 1);

    // The default of `clients` would admit this test to both applications.
    assert_eq!(receive(at).unwrap_or_default(), "");
    assert_eq!(status(SocketAddr::new(at.ip(), 80), "shop"), 403);
}

#[test]
#[ignore = "needs namespaces"]
fn deploy_and_delete_print_the_paths_that_they_open() {
    let origin = Origin::named("admin");
    let mut machine = Machine::new("");
    let lb = machine.cluster.balancer("lb", "");
    let _web = machine.start("backend", "web");
    let at = SocketAddr::from((machine.cluster.ip, 80));

    let shop = app("shop", origin.port(), "");
    let admin = app("admin", origin.port(), CLOSED).replace("admin.test", "shop.test");
    let with_admin_at = |name: &str, path: &str| {
        let directory = format!("/run/shop/{name}");
        fs::create_dir_all(&directory).unwrap();
        fs::write(format!("{directory}/scrimp.toml"), format!("{shop}{admin}path = '{path}'\n")).unwrap();
        directory
    };
    let output = machine.expect(&format!("deploy shop {}", with_admin_at("v1", "/admin")), 0);
    assert!(!output.contains("this opens"), "{output}");

    let output = machine.expect(&format!("deploy shop {}", with_admin_at("v2", "/staff")), 0);
    assert!(output.contains("this opens shop.test/admin"), "{output}");
    eventually("the path is open", || http_get(at, "shop.test", "/admin").unwrap().0 == 200);

    machine.write("users", USERS);
    machine.expect(&format!("add wiki --app wiki:{},domain=wiki.test,users=/etc/scrimp/users", origin.port()), 0);
    let output = machine.expect("delete wiki", 0);
    assert!(output.contains("this opens wiki.test/"), "{output}");
    lb.wait_no_problem();
}

#[test]
#[ignore = "needs namespaces"]
fn use_port_of_a_skipped_site_stays_bound() {
    let origin = Origin::named("blog");
    let mut machine = Machine::new("");
    let port = machine.cluster.listen().port();
    machine.write("sites.d/shop.toml", &format!("[[use]]\napp = 'db'\nport = {port}\n"));
    machine.write("sites.d/blog.toml", &app("blog", origin.port(), ""));
    let is_bound = || TcpListener::bind(("127.0.0.1", port)).is_err();
    machine.start("backend", "web").end();

    // The second start must know the port too.
    machine.write("sites.d/shop.toml", "[broken");
    machine.start("backend", "web").end();
    let _web = machine.start("backend", "web");
    assert!(is_bound());

    machine.expect("delete blog", 0);
    assert!(is_bound());

    machine.expect("delete shop", 0);
    eventually("the port is free", || !is_bound());
}

#[test]
#[ignore = "needs namespaces"]
fn start_applies_no_half_of_a_change() {
    let origin = Origin::named("shop");
    let port = origin.port();
    let main = app("main", port, CLOSED);
    let mut machine = Machine::new(&main);
    machine.write("sites.d/shop.toml", &app("shop", port, "rule = [{ path = '/admin', clients = ['10.9.9.9'] }]\n"));
    machine.write("sites.d/blog.toml", &app("blog", port, ""));
    machine.start("backend", "web").end();

    // Move the protection into a new file, with a typo. The second start must know the former text too.
    let admin = app("shop", port, &format!("path = '/admin'\n{CLOSED}")).replace("'shop'", "'admin'");
    machine.write("sites.d/shop.toml", &app("shop", port, ""));
    machine.write("sites.d/admin.toml", &admin.replace("clients", "client"));
    machine.start("backend", "web").end();
    let mut web = machine.start("backend", "web");
    let lb = machine.cluster.balancer("lb", "");
    lb.wait_ready_backends("blog", 1);

    let at = SocketAddr::from((machine.cluster.ip, 80));
    let statuses = || ["/", "/admin"].map(|path| http_get(at, "shop.test", path).map_or(0, |(status, _)| status));
    assert_eq!(statuses(), [503, 503]);
    web.wait_problem(&["shop.toml", "has changed"]);

    machine.write("sites.d/admin.toml", &admin);
    machine.expect("reload", 0);
    eventually("the whole change is applied", || statuses() == [200, 403]);

    // The main file cannot be skipped.
    web.end();
    machine.write("config.toml", &main.replace(CLOSED, ""));
    machine.write("sites.d/admin.toml", "[broken");
    assert_eq!(machine.spawn("backend", "web").wait_end().code(), Some(78));
}

#[test]
#[ignore = "needs namespaces"]
fn taken_port_of_files_stops_only_its_site() {
    let origin = Origin::named("blog");
    let mut machine = Machine::new("");
    let port = support::free_port();
    let directory = machine.cluster.path("public");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("index.html"), "docs").unwrap();
    machine.write("sites.d/docs.toml", &app("docs", port, &format!("files = '{}'\n", directory.display())));
    machine.write("sites.d/blog.toml", &app("blog", origin.port(), ""));
    machine.start("backend", "web").end();

    let rival = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let web = machine.start("backend", "web");
    let lb = machine.cluster.balancer("lb", "");
    web.wait_problem(&["docs.toml", "another program"]);
    lb.wait_ready_backends("blog", 1);
    let at = SocketAddr::from((machine.cluster.ip, 80));
    assert_eq!(["blog", "docs"].map(|name| status(at, name)), [200, 503]);

    drop(rival);
    machine.expect("reload", 0);
    eventually("the files are served", || status(at, "docs") == 200);
}

#[test]
#[ignore = "needs namespaces"]
fn balancer_starts_without_a_broken_site() {
    let origin = Origin::named("other");
    let mut machine = Machine::new(&app("main", origin.port(), ""));
    machine.write("sites.d/listed.toml", &app("listed", origin.port(), "backends = ['127.0.0.1']\n"));
    machine.start("lb", "lb").end();

    machine.edit("sites.d/listed.toml", |text| text + "unknown = 1\n");
    let lb = machine.start("lb", "lb");
    lb.wait_problem(&["sites.d/listed.toml:6:1"]);
    lb.wait_ready_backends("main", 1);
    let address = SocketAddr::from(([127, 0, 0, 1], 80));
    assert_eq!(["main", "listed"].map(|name| status(address, name)), [200, 503]);

    machine.expect("delete listed", 0);
    eventually("the deleted site has no route", || status(address, "listed") == 404);
    lb.wait_no_problem();
}

#[test]
#[ignore = "needs namespaces"]
fn deleted_site_of_a_balancer_is_no_outage() {
    let webhook = Recorder::named("ok");
    let origin = Origin::named("other");
    let port = origin.port();
    let mut machine = Machine::new(&alerts_to(&webhook));
    machine.write("sites.d/lost.toml", &app("lost", port, ""));
    let lb = machine.start("lb", "lb");

    let address = SocketAddr::from(([127, 0, 0, 1], 80));
    for (name, more) in [("local", ""), ("listed", ",backend=127.0.0.1")] {
        machine.expect(&format!("add {name} --app {name}:{port},domain={name}.test{more}"), 0);
        lb.wait_ready_backends(name, 1);
        machine.expect(&format!("delete {name}"), 0);
        lb.wait_in_use();
        assert_eq!(status(address, name), 404);
    }

    fs::remove_file(machine.path("sites.d/lost.toml")).unwrap();
    machine.expect("reload", 0);
    let alerts = wait_for_alert(&webhook, "lost.test");
    assert!(!alerts.contains("local.test") && !alerts.contains("listed.test"), "{alerts}");
}

#[test]
#[ignore = "needs namespaces"]
fn site_with_another_name_gets_no_clients_of_production() {
    let origin = Origin::named("production");
    let internal = format!("[[app]]\nname = 'api'\nport = {}\ninternal = true\n", origin.port());
    let mut production = Machine::new("");
    production.write("sites.d/www.toml", &(app("shop", origin.port(), "") + &internal));
    let lb = production.cluster.balancer_at([127, 0, 0, 1], "lb", "", &[]);
    let _first = production.start("backend", "web-1");
    lb.wait_ready_backends("shop", 1);

    // The second machine joins the same cluster. The commands reach it, because it takes over the default socket.
    fs::remove_file("/run/scrimp-backend/scrimp.sock").unwrap();
    let mut machine = Machine { etc: production.cluster.path("etc-2"), cluster: production.cluster };
    fs::create_dir_all(machine.path("sites.d")).unwrap();
    fs::copy(&machine.cluster.key, machine.path("cluster.key")).unwrap();
    machine.write("config.toml", &app("main", origin.port(), ""));
    let second = machine.start("backend", "web-2");
    second.wait_alive(&["lb", "web-1", "web-2"]);
    lb.wait_ready_backends("main", 1);

    let with_api = release("v2", &internal);
    let file = format!("{with_api}/scrimp.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("shop.test", "staging.test")).unwrap();
    for (directory, app) in [(release("v1", ""), "shop"), (with_api, "api")] {
        let output = machine.expect(&format!("deploy staging {directory} -- touch /run/migrated"), 1);
        assert!(output.contains(&format!("{app}: it would get the clients of the site www on web-1")), "{output}");
        assert!(!fs::exists("/run/migrated").unwrap());
    }

    machine.expect(&format!("deploy www {}", release("v3", "")), 0);
    lb.wait_ready_backends("shop", 2);

    // A renamed site stays in its pool, and can be deployed while the other machine has the old name.
    fs::rename(machine.path("sites.d/www.toml"), machine.path("sites.d/store.toml")).unwrap();
    machine.expect("reload", 0);
    machine.expect(&format!("deploy store {}", release("v4", "")), 0);
    lb.wait_ready_backends("shop", 2);
}

#[test]
#[ignore = "needs namespaces"]
fn deploy_says_what_has_happened() {
    let mut machine = Machine::new("");
    let lb = machine.start("lb", "lb");
    let _backend = machine.start("backend", "web");
    lb.wait_alive(&["lb", "web"]);

    let deploy = |name: &str, more: &str, status| {
        let directory = release(name, more);
        fs::create_dir(format!("{directory}/static")).unwrap();
        machine.expect(&format!("deploy shop {directory}"), status)
    };
    let first = deploy("v1", "", 0);
    assert!(first.contains("shop: started") && first.contains("now 1 application"), "{first}");
    let second = deploy("v2", "", 0);
    assert!(second.contains("shop: restarted") && second.contains("the same 1 application"), "{second}");

    let assets = "[[app]]\nname = 'assets'\nport = 'auto'\ndomains = ['cdn.test']\npath = '/static'\n\
        strip-path = true\nfiles = 'static'\n";
    let with_assets = deploy("v3", assets, 0);
    let is_progress = |line: &str| line == "waiting for the smoke test of the new program";
    assert!(with_assets.lines().filter(|line| line.contains("smoke test")).all(is_progress), "{with_assets}");

    let header = format!("headers = {{ x-long = '{}' }}\n", "x".repeat(1700));
    let apps: String = (0..40).map(|number| app(&format!("a{number}"), 8080, &header)).collect();
    let too_large = deploy("v4", &apps, 78);
    assert!(too_large.contains("shorter headers"), "{too_large}");

    // Ruby prints the error before the stack trace.
    let broken = release("v5", "");
    let file = format!("{broken}/scrimp.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("exec ", "echo LoadError; seq 99; exit 1; ")).unwrap();
    let failure = machine.expect(&format!("deploy shop {broken}"), 1);
    assert!(failure.contains("| LoadError") && failure.contains("| 99"), "{failure}");

    let with_escape = "/run/shop/v6\x1b[2J";
    fs::rename(release("v6", ""), with_escape).unwrap();
    let escaped = machine.expect(&format!("deploy shop {with_escape}"), 0);
    assert!(!escaped.contains('\x1b'), "{escaped:?}");
}

#[test]
#[ignore = "needs namespaces"]
fn read_only_configuration_is_not_blamed_on_the_user() {
    let machine = Machine::new("");
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", r#"mount --bind -o ro "$0" /etc && exec "$@""#]).arg(&machine.etc);
    let output = command.arg(support::program()).args(["delete", "shop"]).output().unwrap();

    assert!(String::from_utf8_lossy(&output.stderr).contains("mount it for writing"), "{output:?}");
}
