//! The faults that a deploy cannot fix, and so reports: open ports, ignored settings, and machines that differ in their
//! release.

use std::fs;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use serde_json::Value;
use support::haproxy::Haproxy;
use support::hosts::{GOSSIP_PORT, Lab};
use support::nginx::Nginx;
use support::node::{Cluster, http_get, scrimp};
use support::{Origin, Running, eventually, ok, program, require};

/// The copy of the program under test that the user of the sites may run.
const PROGRAM: &str = "/run/bin/scrimp";

/// A balancer and a backend with public addresses. The backend takes its sites from the sandbox's own `/etc/scrimp`.
struct Machines {
    _backend: Running,
    lab: Lab,
}

impl Machines {
    /// Starts the balancer with the configuration `lb`, and then the backend.
    fn start(mut lab: Lab, lb: &str) -> Self {
        let script = r#"cp -a /etc /run/etc
            mount --bind /run/etc /etc
            rm -rf /etc/scrimp
            mkdir -p /etc/scrimp/sites.d /run/bin /run/releases /run/scrimp-backend
            touch /run/bin/scrimp
            mount --bind "$0" /run/bin/scrimp"#;
        require::sandbox();
        assert!(Command::new("sh").args(["-ec", script, &program()]).status().unwrap().success());

        let lb_address = lab.address("lb").to_string();
        lab.start_with("lb", "lb", lb, &["--advertise", &lb_address]);
        lab.node("lb").wait_ready();

        let config = format!("[cluster]\nseeds = ['{}']\n", lab.at("lb", GOSSIP_PORT));
        fs::write("/etc/scrimp/config.toml", config).unwrap();
        fs::copy(&lab.cluster.key, "/etc/scrimp/cluster.key").unwrap();

        let mut command = scrimp();
        command.args(["backend", "--name", "web", "--advertise", &lab.address("web").to_string()]);
        command.env("STATE_DIRECTORY", "/run/scrimp-backend").env("RUNTIME_DIRECTORY", "/run/scrimp-backend");
        let backend = Running(lab.inside("web", || command.stdin(Stdio::null()).spawn().unwrap()));

        let machines = Self { _backend: backend, lab };
        eventually("the backend has joined", || machines.run(&["members"]).1.contains("balancer"));
        machines
    }

    /// Runs a command on the backend's machine. Returns its exit status and its output.
    fn run(&self, words: &[&str]) -> (i32, String) {
        let (status, text) = self.lab.inside("web", || support::node::run(words));
        (status.code().unwrap(), text)
    }

    /// Deploys a release of the site `flows`, whose program listens at `ip`. `keys` are those of its `[[app]]`.
    fn try_deploy(&self, release: &str, ip: &str, keys: &str) -> (i32, String) {
        let directory = format!("/run/releases/flows/{release}");
        let command = format!("exec {PROGRAM} demo-app --name {release} --listen {ip}:${{PORT:-8080}}");
        let text = format!(
            "[[program]]\nname = 'flows'\nuser = 'nobody'\ncommand = ['/bin/sh', '-c', '{command}']\n\
             [[app]]\nname = 'flows'\ndomains = ['flows.example']\n{keys}\n"
        );
        fs::create_dir_all(&directory).unwrap();
        fs::write(format!("{directory}/scrimp.toml"), text).unwrap();

        self.run(&["deploy", "flows", &directory])
    }

    /// Like [`Machines::try_deploy`], for a deploy that must succeed. Returns its warnings.
    #[track_caller]
    fn deploy(&self, release: &str, ip: &str, keys: &str) -> Vec<String> {
        warnings(self.try_deploy(release, ip, keys))
    }
}

/// Returns the warnings of a successful command, without their hints.
#[track_caller]
fn warnings((status, text): (i32, String)) -> Vec<String> {
    assert_eq!(status, 0, "{text}");
    let warnings = text.lines().filter_map(|line| line.strip_prefix("warning: "));
    warnings.map(|line| line.split(". What to do").next().unwrap().to_owned()).collect()
}

#[test]
#[ignore = "needs root for the users of the sites"]
fn open_port_is_printed_by_each_deploy_and_alerts_once() {
    const AUTO: &str = "port = 'auto'";
    require::root();
    let lab = Lab::public(&["lb", "web"]);
    let alerts = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&alerts);
    let _webhook = lab.inside("lb", || {
        Origin::http_at("127.0.0.1:9000", move |request| {
            let message: Value = serde_json::from_slice(&request.body).unwrap();
            let text = message["text"].as_str().unwrap();
            if text.contains("open port of flows") {
                received.lock().unwrap().push(message["state"].as_str().unwrap().to_owned());
            }
            Some(ok(""))
        })
    });
    let machines = Machines::start(lab, "[lb.alerts]\nwebhook = 'http://127.0.0.1:9000/'\nafter = '2s'");
    let lb = machines.lab.node("lb");
    let open = format!("flows is open to the internet at {}:", machines.lab.address("web"));

    let first = machines.deploy("r1", "0.0.0.0", AUTO);
    assert!(first.len() == 1 && first[0].starts_with(&open), "{first:?}");
    assert_eq!(machines.deploy("r1", "0.0.0.0", AUTO), first, "an unchanged deploy");
    eventually("the backend's status has the port", || machines.run(&["status"]).1.contains(&open));
    eventually("the alert has arrived", || !alerts.lock().unwrap().is_empty());

    let second = machines.deploy("r2", "0.0.0.0", AUTO);
    assert!(second.len() == 1 && second[0].starts_with(&open) && second != first, "{second:?}");
    let other_site = machines.run(&["add", "blog", "--app", "blog:9000,domain=blog.example"]);
    assert_eq!(warnings(other_site), [""; 0]);
    assert_eq!(*alerts.lock().unwrap(), ["problem"]);

    assert_eq!(machines.deploy("r3", "127.0.0.1", AUTO), [""; 0]);
    eventually("the backend's status is clear", || !machines.run(&["status"]).1.contains(&open));
    eventually("the recovery has arrived", || alerts.lock().unwrap().len() > 1);
    assert_eq!(*alerts.lock().unwrap(), ["problem", "resolved"]);
    assert_eq!(lb.log().lines().filter(|line| line.contains(&open) && !line.contains("resolved")).count(), 1);
}

#[test]
#[ignore = "needs root for the users of the sites, and HAProxy"]
fn deploy_behind_haproxy_prints_that_chunked_uploads_have_no_limit() {
    require::root();
    let lab = Lab::public(&["lb", "web"]);
    let haproxy = lab.inside("lb", Haproxy::start);
    let config = haproxy.config();
    let (target, check, reload) = (config.target, config.check.unwrap(), config.reload);
    let reload = reload.map_or_default(|reload| format!("reload = {reload:?}"));
    let generate = format!("template = 'haproxy'\ntarget = {target:?}\ncheck = {check:?}\n{reload}");
    let machines = Machines::start(lab, &format!("[lb]\nmode = 'generate'\n[lb.generate]\n{generate}"));

    let ignored = "balancer lb ignores `max-body for chunked uploads` of application flows: its template lacks that";
    assert_eq!(machines.deploy("r1", "127.0.0.1", "port = 8080\nmax-body = '1MB'"), [ignored]);
    assert_eq!(machines.deploy("r2", "127.0.0.1", "port = 8080\nmax-body = 'off'"), [""; 0]);
}

#[test]
#[ignore = "needs root for the users of the sites, nginx and nft"]
fn deploy_behind_nginx_prints_ignored_settings_and_a_slow_open_port() {
    const FIXED: &str = "port = 8080";
    require::root();
    let lab = Lab::public(&["lb", "web"]);
    let nginx = lab.inside("lb", Nginx::start);
    let machines = Machines::start(lab, &format!("[lb]\nmode = 'generate'\n{}", nginx.section("nginx")));
    let lab = &machines.lab;

    let cached = machines.deploy("r1", "127.0.0.1", &format!("{FIXED}\ncache = '10s'"));
    assert_eq!(cached, ["balancer lb ignores `cache` of application flows: its template lacks that"]);

    // The port was closed a moment ago, so the balancer must not rely on that result. Each connection loses its first
    // packet, so the new test takes 1 s, and the deploy must wait for it.
    lab.filter("web", &["tcp dport 8080 tcp flags syn numgen inc mod 2 == 0 drop".to_owned()]);
    let open =
        format!("flows is open to the internet at {}, so any client can bypass the balancers", lab.at("web", 8080));
    assert_eq!(machines.deploy("r2", "0.0.0.0", FIXED), [open]);

    // nginx does not serve an application if the template lacks one of its protections.
    let (status, text) = machines.try_deploy("r3", "0.0.0.0", &format!("{FIXED}\ndotfiles = 'deny'"));
    assert!(status == 1 && text.contains("does not apply `dotfiles`"), "{text}");
    eventually("the old release serves", || {
        let response = lab.inside("lb", || http_get(lab.at("lb", 80), "flows.example", "/"));
        response.is_ok_and(|(status, body)| status == 200 && body.contains("r2"))
    });

    let added = machines.run(&["add", "blog", "--app", "blog:9000,domain=blog.example,policy=cookie"]);
    assert_eq!(warnings(added), ["balancer lb ignores `cookie` of application blog: its template lacks that"]);
}

#[test]
fn status_lists_a_site_with_two_releases() {
    let cluster = Cluster::new();
    let listen = cluster.listen().port();
    let lb = cluster.balancer("lb", "");
    let backend = |name: &str, release: &str| {
        let directory = cluster.path(release);
        fs::create_dir_all(&directory).unwrap();
        let command = format!("exec {} demo-app --name {name} --listen 127.0.0.1:$PORT", program());
        let config =
            format!("[[program]]\nname = 'web'\ncommand = ['sh', '-c', '{command}']\ndirectory = {directory:?}");
        cluster.start("backend", name, &config, &["--app", &format!("web:auto,listen={listen},domain=shop.example")])
    };

    let mut old = backend("web-1", "v1");
    let _new = backend("web-2", "v2");
    lb.wait_ready_backends("web", 2);
    lb.expect("status", 0, &[&format!("releases     shop.example:{listen}: v1 on web-1; v2 on web-2")]);

    old.end();
    let _updated = backend("web-1", "v2");
    lb.wait_json("/v1/status", "the releases are equal", |status| status["mixed_releases"].is_null());
}
