//! Old programs that must stay: for the other programs of their site, or for a balancer that cannot load a new file.

use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use scrimp_generate::worker_user::WorkerUser;
use scrimp_generate::{Config, TemplateSource};
use support::haproxy::Haproxy;
use support::hosts::Lab;
use support::nginx::Nginx;
use support::node::{Cluster, http_get, run};
use support::site::generate_mode;
use support::{Origin, eventually, free_port, require};

use super::one_process::{Machine, app, program};
use crate::program_site::ProgramSite;

/// Serves the page `/auth/LOGIN`, and redirects `/` to `/auth/LINK`. Both names are arguments. The body of the redirect
/// is its target.
const SERVER: &str = "
import http.server, os, sys
login, link = ('/auth/' + name for name in sys.argv[1:])
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response({'/': 302, login: 200}.get(self.path, 404))
        self.send_header('Location', link)
        self.send_header('Content-Length', len(link))
        self.end_headers()
        self.wfile.write(link.encode())
    def log_message(*_): pass
http.server.ThreadingHTTPServer(('', int(os.environ['PORT'])), Handler).serve_forever()
";

#[test]
#[ignore = "needs namespaces"]
fn programs_of_a_site_take_over_together() {
    let python = require::program("python3");
    let machine = Machine::start();
    fs::write("/run/server.py", SERVER).unwrap();

    let site = |link: &str, login: &str| {
        let run = |login: &str| format!("exec {} /run/server.py {login} {link}", python.display());
        let auth_keys = format!("{}path = '/auth'\nsmoke-test = []\n", machine.public("'auto'"));
        let front = program("front", &run("none")) + &app("front", "front", &machine.public("'auto'"));
        front + &program("auth", &run(login)) + &app("auth", "auth", &auth_keys)
    };
    let visit = || {
        let (_, link) = http_get(machine.listen, "x", "/").unwrap();
        (http_get(machine.listen, "x", &link).unwrap().0, link)
    };
    machine.deploy(&site("login", "login"), "20s", 0, &[]);

    // The front page of the new release can only be tested once both programs have started.
    thread::scope(|scope| {
        let refused = scope.spawn(|| {
            machine.deploy(&site("logn", "login"), "20s", 1, &["smoke test of front: GET / returns 404"]);
        });
        while !refused.is_finished() {
            assert_eq!(visit(), (200, "/auth/login".to_owned()));
            thread::sleep(Duration::from_millis(20));
        }
    });

    machine.deploy(&site("v2", "v2"), "20s", 0, &["program front", "program auth"]);
    assert_eq!(visit(), (200, "/auth/v2".to_owned()));
}

#[test]
fn replaced_program_runs_until_a_balancer_has_recovered() {
    let cluster = Cluster::new();
    let broken = cluster.path("broken");
    let generate = format!(
        "mode = 'generate'\n[lb.generate]\ntarget = {:?}\ncheck = ['true']\nreload = ['test', '!', '-e', {broken:?}]\n",
        cluster.path("out.conf")
    );
    let site = ProgramSite::start(cluster, &[&generate], "auto", "", &[]);

    // After a failed reload, nobody knows which of the two ports the balancer uses.
    fs::write(&broken, "").unwrap();
    let (status, text) = site.run(&["restart", "--deadline", "2s"]);
    assert!(status == 1 && text.contains("balancer lb0 cannot load a new configuration"), "{text}");
    eventually("the program is kept", || site.backend.log().contains("keeps running, because balancer lb0"));
    let offered = || site.backend.json("/v1/status")["local_apps"].as_array().unwrap().len();
    assert_eq!(offered(), 2);

    fs::remove_file(&broken).unwrap();
    site.balancers[0].expect("reload", 0, &[]);
    eventually("the program has stopped", || offered() == 1);
}

#[test]
#[ignore = "needs nginx"]
fn deploy_on_the_machine_of_nginx_needs_no_reload() {
    let python = require::program("python3");
    require::sandbox();
    let nginx = Nginx::start();
    let machine = Machine::with_balancer(&generate_mode("nginx", &nginx.config(TemplateSource::Nginx), ""));
    fs::write("/run/server.py", SERVER).unwrap();

    let server = program("web", &format!("exec {} /run/server.py login login", python.display()));
    let site = server + &app("web", "web", &machine.public("'auto'"));
    machine.deploy(&site, "20s", 0, &[]);
    machine.lb.wait_in_use();

    let reloads = || machine.lb.metric("scrimp_generate_reloads_total");
    let reloads_before = reloads();
    machine.deploy(&site, "20s", 0, &[]);
    assert_eq!(reloads(), reloads_before, "{}", machine.lb.log());
    assert_eq!(http_get(machine.listen, "x", "/auth/login").unwrap().0, 200);
}

#[test]
#[ignore = "needs nginx"]
fn nginx_of_a_stopped_balancer_prevents_the_migration() {
    let python = require::program("python3");
    require::sandbox();
    let mut nginx = Nginx::start();
    let settings = generate_mode("nginx", &nginx.config(TemplateSource::Nginx), "direct = ['127.0.0.0/8']");
    let mut machine = Machine::with_balancer(&settings);
    fs::write("/run/server.py", SERVER).unwrap();

    let server = program("web", &format!("exec {} /run/server.py login login", python.display()));
    let site = server + &app("web", "web", &machine.public("'auto'"));
    machine.deploy(&site, "20s", 0, &[]);
    machine.lb.end();

    fs::create_dir("/run/next").unwrap();
    fs::write("/run/next/scrimp.toml", site).unwrap();
    let deploy = || run(&["deploy", "shop", "/run/next", "--", "touch", "/run/migrated"]);

    let (status, text) = deploy();
    assert!(status.code() == Some(1) && text.contains("balancer lb is stopped"), "{text}");
    assert!(!fs::exists("/run/migrated").unwrap());
    assert_eq!(http_get(machine.listen, "x", "/auth/login").unwrap().0, 200);

    // A balancer that is gone does not block the deploy.
    nginx.stop();
    let (status, text) = deploy();
    assert!(status.success() && fs::exists("/run/migrated").unwrap(), "{text}");
}

/// Asserts that the deploy of `site` is refused with `cause`, before its migration.
#[track_caller]
fn assert_refused_early(machine: &Machine, site: &str, cause: &str) {
    let site = program("worker", "exec sleep 1000") + site;
    let (status, text) = machine.try_deploy("shop", &site, &["--", "touch", "/run/migrated"]);
    assert!(status == 1 && text.contains(cause), "{status}: {text}");
    assert!(!fs::exists("/run/migrated").unwrap(), "{text}");
}

/// Returns the table of an application that serves the release's files at the port `listen`.
fn files_at(listen: u16) -> String {
    format!("[[app]]\nname = 'at-{listen}'\nfiles = 'public'\nport = 'auto'\nlisten = {listen}\n")
}

fn check_taken_port_prevents_the_migration(template: &str, config: &Config) {
    let machine = Machine::with_balancer(&generate_mode(template, config, ""));
    let site = files_at(machine.listen.port());
    machine.deploy(&site, "20s", 0, &[]);

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let larger = site + &files_at(port);
    assert_refused_early(&machine, &larger, &format!("port {port} is taken"));
    assert_eq!(http_get(machine.listen, "x", "/").unwrap().0, 200);

    drop(taken);
    machine.deploy(&larger, "20s", 0, &[]);
}

#[test]
#[ignore = "needs nginx"]
fn taken_port_of_nginx_prevents_the_migration() {
    require::sandbox();
    let nginx = Nginx::start();
    check_taken_port_prevents_the_migration("nginx", &nginx.config(TemplateSource::Nginx));
}

#[test]
#[ignore = "needs nginx"]
fn port_of_an_own_server_is_shared_only_if_that_listens_at_all_addresses() {
    require::sandbox();
    let mut nginx = Nginx::prepare();
    let config = nginx.config(TemplateSource::Nginx);
    let [narrow, wide] = [free_port(), free_port()];
    let own = format!("server {{ listen 127.0.0.9:{narrow}; listen {wide}; server_name own.test; return 200 own; }}");
    fs::write(config.target.with_file_name("own.conf"), own).unwrap();
    nginx.launch();

    let machine = Machine::with_balancer(&generate_mode("nginx", &config, ""));
    machine.deploy(&files_at(machine.listen.port()), "20s", 0, &[]);
    assert_refused_early(&machine, &files_at(narrow), &format!("port {narrow} is taken"));
    machine.deploy(&(files_at(wide) + "domains = ['shop.test']\n"), "20s", 0, &[]);
}

/// Starts an nginx whose workers run as the user daemon. Returns it with settings that reload it by a script.
fn nginx_behind_a_script() -> (Nginx, Config) {
    require::root();
    let mut nginx = Nginx::prepare();
    let main = nginx.directory.path().join("nginx.conf");
    fs::write(&main, fs::read_to_string(&main).unwrap().replace("user root;", "user daemon;")).unwrap();
    nginx.launch();

    let mut config = nginx.config(TemplateSource::Nginx);
    config.reload = config.reload.as_deref().map(as_script);
    (nginx, config)
}

fn as_script(command: &[String]) -> Vec<String> {
    vec!["sh".to_owned(), "-c".to_owned(), command.join(" ")]
}

#[test]
#[ignore = "needs root and nginx"]
fn tunnel_admits_the_workers_of_the_nginx_that_checks_the_file() {
    let (_nginx, config) = nginx_behind_a_script();
    let machine = Machine::with_balancer(&generate_mode("nginx", &config, ""));

    machine.deploy(&files_at(machine.listen.port()), "20s", 0, &[]);
    assert_eq!(http_get(machine.listen, "x", "/").unwrap().0, 200);
}

#[test]
#[ignore = "needs root and nginx"]
fn deploy_is_refused_if_the_tunnel_would_not_admit_the_workers() {
    let (_nginx, mut config) = nginx_behind_a_script();
    config.check = config.check.as_deref().map(as_script);
    let machine = Machine::with_balancer(&generate_mode("nginx", &config, "direct = []"));

    assert_refused_early(&machine, &files_at(machine.listen.port()), "the tunnel does not admit the user daemon");
}

#[test]
#[ignore = "needs root and nginx"]
fn default_path_avoids_a_tunnel_that_would_not_admit_the_workers() {
    let (_nginx, mut config) = nginx_behind_a_script();
    config.check = config.check.as_deref().map(as_script);
    let machine = Machine::with_balancer(&generate_mode("nginx", &config, ""));

    machine.deploy(&files_at(machine.listen.port()), "20s", 0, &[]);
    assert_eq!(http_get(machine.listen, "x", "/").unwrap().0, 200);
}

#[test]
#[ignore = "needs root and nginx"]
fn path_follows_the_workers_and_not_an_edit_of_their_file() {
    let (nginx, config) = nginx_behind_a_script();
    let machine = Machine::with_balancer(&generate_mode("nginx", &config, ""));
    machine.deploy(&files_at(machine.listen.port()), "20s", 0, &[]);

    let main = nginx.directory.path().join("nginx.conf");
    fs::write(&main, fs::read_to_string(&main).unwrap().replace("user daemon;", "user bin;")).unwrap();
    let reload = config.reload.as_deref().unwrap();
    assert!(Command::new(&reload[0]).args(&reload[1..]).status().unwrap().success());

    eventually("the file avoids the tunnel", || {
        !fs::read_to_string(&config.target).unwrap().contains("server 127.77.")
    });
    eventually("the site is served", || http_get(machine.listen, "x", "/").is_ok_and(|(status, _)| status == 200));
}

#[test]
#[ignore = "needs root and nginx"]
fn nginx_with_a_network_of_its_own_cannot_use_the_tunnel_as_any_user() {
    require::root();
    let (lab, mut nginx) = (Lab::new(&["container"], false), Nginx::prepare());
    lab.inside("container", || nginx.launch());

    let mut config = nginx.config(TemplateSource::Nginx);
    config.lb.user = Some(0);
    let user = WorkerUser::of(&config);
    eventually("a worker runs", || user.has_workers());
    assert!(user.tunnel_obstacle().unwrap().description().contains("nginx has a network of its own"));
}

#[test]
#[ignore = "needs root and nginx"]
fn user_of_the_checked_nginx_counts_only_if_nothing_disproves_it() {
    let (nginx, mut config) = nginx_behind_a_script();
    let obstacle = |config: &Config| WorkerUser::of(config).tunnel_obstacle().map(|failure| failure.description());

    let main = nginx.directory.path().join("nginx.conf");
    let right = fs::read_to_string(&main).unwrap();
    fs::write(&main, right.replace("user daemon;", "user nobody;")).unwrap();
    eventually("a worker runs", || obstacle(&config).is_some());
    assert_eq!(obstacle(&config).unwrap(), "the tunnel does not admit the user daemon, who runs nginx");

    fs::write(&main, right).unwrap();
    assert_eq!(obstacle(&config), None);

    drop(nginx);
    eventually("the workers have exited", || obstacle(&config).is_none());
    let in_container = ["docker", "exec", "web", "nginx", "-s", "reload"].map(str::to_owned);
    for reload in [in_container.to_vec(), as_script(&in_container)] {
        config.reload = Some(reload);
        assert_eq!(obstacle(&config).unwrap(), "the tunnel does not know which user runs nginx");
    }
}

#[test]
#[ignore = "needs haproxy"]
fn taken_port_of_haproxy_prevents_the_migration() {
    require::sandbox();
    let haproxy = Haproxy::start();
    check_taken_port_prevents_the_migration("haproxy", &haproxy.config());
}

#[test]
#[ignore = "needs namespaces"]
fn oversized_file_prevents_the_migration() {
    require::sandbox();
    let directory = tempfile::tempdir().unwrap();
    let target = directory.path().join("out.conf");
    let settings =
        format!("mode = 'generate'\n[lb.generate]\ntarget = {target:?}\ncheck = ['true']\nreload = ['true']\n");
    let machine = Machine::with_balancer(&settings);
    let origin = Origin::named("web");
    let public = machine.public(&origin.port().to_string());

    // The rules of an application for any host are repeated for each domain whose own routes leave paths to it.
    let with_rules = |name: &str| {
        let rule = |number| format!("[[app.rule]]\npath = '/{name}/{number}'\nmax-body = '{}KB'\n", number + 1);
        let config =
            format!("[[app]]\nname = '{name}'\npath = '/{name}'\n{public}") + &String::from_iter((0..30).map(rule));
        let backend = machine.cluster.start("backend", name, &config, &[]);
        machine.lb.wait_ready_backends(name, 1);
        backend
    };
    let _backends = ["one", "two", "three", "four"].map(with_rules);

    let at_domain =
        |number| format!("[[app]]\nname = 'a{number}'\ndomains = ['a{number}.test']\npath = '/own'\n{public}");
    assert_refused_early(&machine, &String::from_iter((0..100).map(at_domain)), "more than 16 MiB");
    machine.deploy(&at_domain(0), "20s", 0, &[]);
}
