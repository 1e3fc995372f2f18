//! Invalid input to the real program, from users and from the network. Each error must give its location and a fix,
//! running nodes must not be disturbed, and no output may contain the cluster key.

use std::assert_matches;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use rustix::process::Signal;
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};
use serde_json::Value;
use support::node::{Cluster, Node, http_get, receive, scrimp, write_key};
use support::{Origin, PATIENCE, Running, eventually, eventually_within, free_port, promise, short_or_full};

/// Runs a command that exits by itself. Returns its exit status and its output.
fn run_to_end(command: &mut Command) -> (i32, String) {
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts");
    let began = Instant::now();
    while child.try_wait().unwrap().is_none() {
        if began.elapsed() > PATIENCE {
            let _ = child.kill();
            let output = child.wait_with_output().unwrap();
            panic!("still running: {command:?}\n{}", String::from_utf8_lossy(&output.stderr));
        }
        thread::sleep(Duration::from_millis(5));
    }
    let output = child.wait_with_output().unwrap();
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    (output.status.code().unwrap_or(-1), text)
}

/// Runs `scrimp` in a directory, with arguments that are separated by spaces. Returns the exit status and the output.
fn run_scrimp(directory: &Path, words: &str) -> (i32, String) {
    run_to_end(scrimp().current_dir(directory).args(words.split_whitespace()))
}

/// Runs `scrimp` and checks its exit status and that the output contains all `fragments`.
#[track_caller]
fn expect_output(directory: &Path, words: &str, status: i32, fragments: &[&str]) {
    let (ended, text) = run_scrimp(directory, words);
    for fragment in fragments {
        assert!(text.contains(fragment), "scrimp {words}\n{fragment:?} is not in:\n{text}");
    }
    assert_eq!(ended, status, "scrimp {words}\n{text}");
}

fn directory() -> tempfile::TempDir {
    tempfile::tempdir().unwrap()
}

fn put(directory: &Path, name: &str, text: &str) -> PathBuf {
    let path = directory.join(name);
    fs::write(&path, text).unwrap();
    path
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Runs `work` on a thread whose child processes must obey file permissions, even if the tests run as root.
fn with_file_permissions<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let restrict_and_work = || {
        // Only root has the capabilities that bypass file permissions.
        if rustix::process::geteuid().is_root() {
            remove_capability_from_bounding_set(CapabilitySet::DAC_OVERRIDE).unwrap();
            remove_capability_from_bounding_set(CapabilitySet::DAC_READ_SEARCH).unwrap();
        }
        work()
    };
    thread::scope(|scope| scope.spawn(restrict_and_work).join().unwrap())
}

/// Runs a command against a running node. Returns the exit status and the output.
fn ask(node: &Node, command: &str) -> (i32, String) {
    let admin = format!("unix:{}", node.socket.display());
    run_to_end(scrimp().args(command.split_whitespace()).args(["--admin", &admin]))
}

/// Checks that none of the texts contains the key in this file.
#[track_caller]
fn assert_no_key(key: &Path, texts: &[String]) {
    let key = fs::read_to_string(key).unwrap();
    let key = key.trim().to_lowercase();
    for text in texts {
        assert!(!text.to_lowercase().contains(&key[..16]), "the key is in:\n{text}");
        assert!(!text.to_lowercase().contains(&key[48..]), "the key is in:\n{text}");
    }
}

fn count(log: &str, fragment: &str) -> usize {
    log.lines().filter(|line| line.contains(fragment)).count()
}

fn tcp_spec(name: &str, origin: &Origin, listen: SocketAddr) -> String {
    format!("{name}:{}/tcp,listen={}", origin.port(), listen.port())
}

fn member_count(node: &Node, name: &str, state: &str) -> usize {
    let members = node.json("/v1/members");
    let members = members["members"].as_array().cloned().unwrap_or_default();
    members.iter().filter(|member| member["name"] == name && member["state"] == state).count()
}

/// Returns the sum of a metric over all its labels.
fn metric_sum(node: &Node, name: &str) -> u64 {
    let (_, text) = node.get("/metrics").unwrap_or_default();
    let values = text.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
    values.filter_map(|(_, value)| value.parse::<f64>().ok()).sum::<f64>() as u64
}

// === configuration ===

#[test]
fn all_mistakes_in_a_file_are_listed_with_lines() {
    let directory = directory();
    put(
        directory.path(),
        "bad.toml",
        "[node]\nnam = \"x\"\nbind = \"127.0.0.1\"\n[lb]\nworkers = \"many\"\n[lb.timeouts]\nheader = 10\n",
    );
    let expected = [
        "bad.toml:2:1: node.nam: \"nam\" is not known here: did you mean name?",
        "bad.toml:5:11: lb.workers: expected a whole number from 0 to 256, found \"many\"",
        "bad.toml:7:10: lb.timeouts.header: expected a duration with its unit, like \"10s\"",
        "3 errors in the configuration",
    ];
    expect_output(directory.path(), "lb --config bad.toml", 78, &expected);
    expect_output(directory.path(), "check --config bad.toml", 78, &expected);
    expect_output(directory.path(), "lb --config ./bad.toml --bind nowhere", 78, &["--bind: expected an IP address"]);
    put(directory.path(), "worse.toml", "[node\nname = 1\n");
    expect_output(directory.path(), "lb --config worse.toml", 78, &["worse.toml:1:", "this is not TOML"]);
}

#[test]
fn unreadable_files_are_named_with_a_fix() {
    let directory = directory();
    let directory = directory.path();
    fs::create_dir(directory.join("box")).unwrap();
    expect_output(
        directory,
        "lb --config no.toml",
        78,
        &["--config: cannot read no.toml: No such file", "check the path"],
    );
    expect_output(directory, "lb --config box", 78, &["--config: cannot read box", "specify a file in it"]);
    expect_output(
        directory,
        "lb --key no.key",
        78,
        &[
            "--key: cannot read no.key",
            ": scrimp keygen no.key on the first balancer; other machines get their key from `scrimp join`",
        ],
    );
    expect_output(directory, "lb --key box", 78, &["--key: box is a directory", "specify a file in it"]);
    let open = write_key(directory, "open.key");
    chmod(&open, 0o644);
    expect_output(
        directory,
        "lb --key open.key",
        78,
        &["--key: every user of this machine can access open.key", "chmod o= open.key"],
    );
    let short = put(directory, "short.key", "hunter2hunter2\n");
    chmod(&short, 0o600);
    expect_output(directory, "lb --key short.key", 78, &["--key: short.key:1: 14 characters", "scrimp keygen"]);
    assert!(!run_scrimp(directory, "lb --key short.key").1.contains("hunter2"), "the output shows a possible secret");
    put(directory, "token.toml", "[node]\nbind = \"127.0.0.1:0\"\n[admin]\ntoken = \"no.token\"\n");
    expect_output(
        directory,
        "lb --config token.toml",
        78,
        &["token.toml:4:9: admin.token: cannot read", "check the path"],
    );
}

#[test]
fn files_without_permission_are_named_with_a_fix() {
    let directory = directory();
    let directory = directory.path();
    chmod(&write_key(directory, "its.key"), 0o000);
    chmod(&put(directory, "its.toml", ""), 0o000);
    let run = |words: &str| with_file_permissions(|| run_scrimp(directory, words));
    for (words, place) in [
        ("lb --bind 127.0.0.1:0 --key its.key", "--key: cannot read its.key: Permission denied"),
        ("lb --bind 127.0.0.1:0 --config its.toml", "--config: cannot read its.toml: Permission denied"),
    ] {
        let (status, text) = run(words);
        assert!(text.contains(place) && text.contains("run scrimp as a user that may read it"), "{words}\n{text}");
        assert_eq!(status, 78, "{words}\n{text}");
    }
    // A socket that cannot be created, and a socket without permission, are reported too.
    let closed = directory.join("closed");
    fs::create_dir(&closed).unwrap();
    chmod(&closed, 0o500);
    let (status, text) = run(&format!("lb --bind 127.0.0.1:0 --admin unix:{}/no/such/place.sock", closed.display()));
    assert!(text.contains("cannot open the admin socket") && text.contains("choose a path with --admin"), "{text}");
    assert_eq!(status, 1, "{text}");
    let listener = std::os::unix::net::UnixListener::bind(directory.join("its.sock")).unwrap();
    chmod(&directory.join("its.sock"), 0o000);
    let (status, text) = run(&format!("status --admin unix:{}/its.sock", directory.display()));
    assert!(text.contains("no permission to connect to") && text.contains("run this as root"), "{text}");
    assert_eq!(status, 1, "{text}");
    drop(listener);
}

#[test]
fn invalid_seeds_are_refused_with_a_fix() {
    let directory = directory();
    for (seed, fix) in [
        ("ftp://example.com/x", "write s3://BUCKET/PREFIX, file:///DIR or HOST:PORT"),
        ("http://minio:9000/bucket", "s3://BUCKET/PREFIX?endpoint=http://HOST"),
        ("10.0.0.1", "write 10.0.0.1:7377"),
        ("lb.example.com", "the gossip port is missing, as in HOST:7377"),
        ("10.0.0.1:port", "\"port\" is not a port"),
        ("s3:/bucket/x", "the slashes are missing; write s3://bucket/x"),
        ("file:/var/seeds", "the slashes are missing; write file:///var/seeds"),
        ("file://seeds", "file:///var/lib/scrimp/seeds"),
        ("s3://", "the bucket is missing"),
        ("s3://bucket?regoin=x", "did you mean region?"),
        ("s3://bucket?endpoint=minio", "write endpoint=http://HOST:PORT"),
    ] {
        let words = format!("backend --bind 127.0.0.1:0 --app web:8080 --seed {seed}");
        expect_output(directory.path(), &words, 78, &["--seed: ", seed.split('?').next().unwrap(), fix]);
    }
    let words = "lb --bind 127.0.0.1:0 --seed s3://AKIAEXAMPLE:topsecret@bucket/x";
    expect_output(directory.path(), words, 78, &["access keys must not be in the address"]);
    assert!(!run_scrimp(directory.path(), words).1.contains("topsecret"));
    let (status, text) = run_to_end(scrimp().args(["lb", "--bind", "127.0.0.1:0"]).env("SCRIMP_SEED", "nonsense"));
    assert!(status == 78 && text.contains("SCRIMP_SEED: seed \"nonsense\""), "{status} {text}");
}

#[test]
fn conflicting_applications_are_refused() {
    let directory = directory();
    let start = "backend --bind 127.0.0.1:0";
    let apps = "--app web:8080,domain=example.com --app api:8443/https,domain=example.com";
    expect_output(
        directory.path(),
        &format!("{start} {apps}"),
        78,
        &["--app \"api:8443/https", "one route with different protocols (https and http)", "change domains, path or"],
    );
    let apps = "--app web:8080 --app db:5432/tcp,listen=80";
    let expected = ["db wants listen port 80 for tcp", "has it for http", "give one of them another listen port"];
    expect_output(directory.path(), &format!("{start} {apps}"), 78, &expected);
    expect_output(
        directory.path(),
        &format!("{start} --app web"),
        78,
        &["write NAME:PORT[/PROTOCOL]", "for example web:8080"],
    );
    expect_output(directory.path(), &format!("{start} --app web:80,helth=/up"), 78, &["did you mean health?"]);
    expect_output(directory.path(), start, 78, &["nothing to offer", "--app NAME:PORT"]);
}

#[test]
fn offer_over_a_limit_is_refused() {
    let directory = directory();
    let app =
        |number: usize, domains: &str| format!("[[app]]\nname = \"a{number}\"\nport = 8080\ndomains = [{domains}]\n");
    let base = "[node]\nbind = \"127.0.0.1:0\"\n";
    let apps: String = (0..257).map(|n| app(n, &format!("\"d{n}.example.com\""))).collect();
    let many = |count: usize, name: &dyn Fn(usize) -> String| {
        (0..count).map(|n| format!("\"{}\"", name(n))).collect::<Vec<_>>().join(",")
    };
    let domains = app(0, &many(1025, &|n| format!("d{n}.example.com")));
    let label = "x".repeat(60);
    let bytes = app(0, &many(400, &|n| format!("d{n}.{label}.{label}.{label}.example.com")));
    for (name, text, limit) in [
        ("apps.toml", &apps, "a node offers at most 256 applications, these are 257"),
        ("domains.toml", &domains, "a node offers at most 1024 domains, these are 1025"),
        ("bytes.toml", &bytes, "a node's offer takes at most 65536 bytes, this one takes"),
    ] {
        put(directory.path(), name, &format!("{base}{text}"));
        let expected = [name, limit, "1 error in the configuration"];
        expect_output(directory.path(), &format!("backend --config {name}"), 78, &expected);
        expect_output(directory.path(), &format!("check --config {name}"), 78, &expected);
    }
    let apps: String = (0..256).map(|n| app(n, &many(4, &|i| format!("d{n}-{i}.example.com")))).collect();
    put(directory.path(), "full.toml", &format!("{base}{apps}"));
    expect_output(directory.path(), "check --config full.toml", 0, &["valid for a backend"]);
}

#[test]
fn node_without_key_uses_only_loopback() {
    let directory = directory();
    let fix = ["the key is missing", "`scrimp init` creates /etc/scrimp/cluster.key", "or bind to 127.0.0.1"];
    expect_output(directory.path(), "lb", 78, &fix);
    expect_output(directory.path(), "lb --bind 0.0.0.0:0", 78, &fix);
    expect_output(directory.path(), "lb --bind 127.0.0.1:0 --advertise 192.0.2.1", 78, &["(at 192.0.2.1)"]);
    let socket = directory.path().join("s.sock");
    let log = directory.path().join("log");
    let mut lb = Running(
        scrimp()
            .args(["lb", "--bind", "127.0.0.1:0", "--admin", &format!("unix:{}", socket.display())])
            .stderr(fs::File::create(&log).unwrap())
            .spawn()
            .unwrap(),
    );
    let is_ready = || run_scrimp(directory.path(), &format!("healthcheck --admin unix:{}", socket.display())).0 == 0;
    eventually("the node is ready without a key", is_ready);
    let text = fs::read_to_string(&log).unwrap();
    assert_eq!(count(&text, "no cluster key: other users of this machine can read the gossip"), 1, "{text}");
    assert!(lb.0.try_wait().unwrap().is_none());
}

// === addresses in use ===

#[test]
fn addresses_in_use_are_named() {
    let cluster = Cluster::new();
    let lb = cluster.start("lb", "lb", "", &["--admin", "127.0.0.1:0"]);
    let logged = || {
        lb.log().lines().find_map(|line| line.split_once("admin API listens at ").map(|(_, at)| at.trim().to_owned()))
    };
    let admin = eventually_within(PATIENCE, "the node has logged its admin address", || lb.log(), logged);
    let gossip = eventually_within(
        PATIENCE,
        "the node has logged its gossip address",
        || lb.log(),
        || Some(lb.log().split_once("listens for gossip at ")?.1.split_once(' ')?.0.to_owned()),
    );
    let (directory, key) = (cluster.directory.path(), cluster.key.display());
    eventually("the node is ready", || run_scrimp(directory, &format!("healthcheck --admin {admin}")).0 == 0);
    expect_output(
        directory,
        &format!("lb --key {key} --bind {gossip} --admin unix:{}", directory.join("2.sock").display()),
        1,
        &[&format!("cannot listen for gossip at UDP {gossip}"), "is another scrimp running here?", "--bind"],
    );
    // The UDP port of the same number must be free, so use an address that no other test has.
    let taken = cluster.listen();
    let _holder = TcpListener::bind(taken).unwrap();
    expect_output(
        directory,
        &format!("lb --key {key} --bind {taken} --admin unix:{}", directory.join("2.sock").display()),
        1,
        &[&format!("cannot listen for gossip at TCP {taken}"), "--bind"],
    );
    expect_output(
        directory,
        &format!("lb --key {key} --bind 192.0.2.123:7377 --admin unix:{}", directory.join("2.sock").display()),
        1,
        &["192.0.2.123:7377", "this machine does not have that address", "scrimp addresses"],
    );
    let usual = format!("lb --key {key} --bind 127.0.0.1:0 --admin");
    expect_output(directory, &format!("{usual} {admin}"), 1, &[&admin, "is in use", "ss -ltnp", "--admin"]);
    let file = put(directory, "file", "mine");
    expect_output(
        directory,
        &format!("{usual} unix:{}", file.display()),
        1,
        &["exists and is not a socket", "--admin"],
    );
    assert_eq!(fs::read_to_string(file).unwrap(), "mine");
    let (status, text) = run_scrimp(directory, &format!("healthcheck --admin {admin}"));
    assert_eq!(status, 0, "the first node has stopped: {text}");
}

#[test]
fn admin_socket_is_reused_only_after_its_node_has_ended() {
    let cluster = Cluster::new();
    let mut lb = cluster.balancer("lb", "");
    lb.wait_ready();
    let socket = format!("unix:{}", lb.socket.display());
    let words = format!("lb --key {} --bind 127.0.0.1:0 --admin {socket}", cluster.key.display());
    expect_output(
        cluster.directory.path(),
        &words,
        1,
        &["admin.listen: another scrimp node uses", "choose another socket"],
    );
    assert_eq!(lb.get("/readyz").unwrap().0, 200);
    lb.kill();
    assert!(lb.socket.exists(), "the killed node has left no socket");
    let _next = cluster.start("lb", "next", "", &["--admin", &socket]);
    lb.wait_ready();
}

#[test]
fn route_stays_with_the_application_that_had_it_first() {
    let cluster = Cluster::new();
    let (port, route) = (cluster.listen(), cluster.listen());
    let (db, web) = (Origin::line("db"), Origin::http_line("web"));
    let lb = cluster.balancer("lb", "");
    let mut first = cluster.backend(
        "first",
        &[&tcp_spec("db", &db, port), &format!("web:{},listen={},domain=example.com", web.port(), route.port())],
    );
    lb.wait_ready_backends("db", 1);
    lb.wait_ready_backends("web", 1);
    // These application names sort before the existing ones, to show that the first offer wins and not the first name.
    let late = Origin::http_line("late");
    let _second = cluster.backend(
        "second",
        &[
            &format!("aaa:{},listen={}", late.port(), port.port()),
            &format!("api:{}/https,listen={},domain=example.com", late.port(), route.port()),
        ],
    );
    let fix = "give one of the two applications another listen port, domain or path";
    let is_served = format!("port {} is already served", port.port());
    lb.wait_problem(&["application aaa of second is not served in full: ", &is_served, fix]);
    lb.wait_problem(&["application api of second is not served in full: ", "belongs to application web", fix]);
    let status = lb.json("/v1/status");
    let refused: Vec<_> =
        status["refused"].as_array().unwrap().iter().map(|one| one["app"].as_str().unwrap()).collect();
    assert_eq!(refused, ["aaa", "api"]);
    assert_eq!(lb.metric("scrimp_refused_offers"), Some(2.0));
    let apps = lb.json("/v1/apps");
    let aaa = apps["apps"].as_array().unwrap().iter().find(|app| app["name"] == "aaa").unwrap();
    assert!(aaa["backends"][0]["reason"].as_str().unwrap().contains("already served"), "{aaa}");
    for _ in 0..4 {
        assert_eq!(receive(port).unwrap(), "db\n");
        assert_eq!(http_get(route, "example.com", "/").unwrap(), (200, "web\n".to_owned()));
    }
    // After the first backend has left, the second one gets the port.
    assert!(first.end().success());
    eventually("the second has the port", || {
        http_get(port, "x", "/").is_ok_and(|answer| answer == (200, "late\n".into()))
    });
}

#[test]
fn offers_that_lb_allow_forbids_are_reported() {
    let cluster = Cluster::new();
    let origin = Origin::http_line("a");
    let listen = cluster.listen();
    let lb = cluster.balancer("lb", "allow = [{ domains = [\"*.example.com\"] }]\n");
    let port = listen.port();
    let _backend = cluster.backend(
        "a",
        &[
            &format!("good:{},listen={port},domain=www.example.com", origin.port()),
            &format!("evil:{},listen={port},domain=example.org", origin.port()),
            &format!("low:{}/tcp,listen=22", origin.port()),
        ],
    );
    let reason = "is not served in full: lb.allow does not let backends claim";
    let fix = "allow it in lb.allow of the balancer";
    lb.wait_problem(&["application evil of a ", reason, &format!("example.org on port {port}"), fix]);
    lb.wait_problem(&["application low of a ", reason, "port 22", fix]);
    eventually("the allowed application is served", || {
        http_get(listen, "www.example.com", "/").is_ok_and(|(status, _)| status == 200)
    });
    assert_eq!(http_get(listen, "example.org", "/").unwrap().0, 404);
}

// === generate mode ===

fn generate(directory: &Path, more: &str) -> String {
    format!("[lb]\nmode = \"generate\"\n[lb.generate]\ntarget = \"{}\"\n{more}", directory.join("out.conf").display())
}

#[test]
fn invalid_template_is_a_configuration_error() {
    let directory = directory();
    put(directory.path(), "t.tera", "upstream x {\n{% if apps %}\n");
    put(
        directory.path(),
        "g.toml",
        &generate(directory.path(), "template = \"t.tera\"\ncheck = [\"true\"]\nreload = [\"true\"]\n"),
    );
    for command in ["check", "lb"] {
        let words = format!("{command} --bind 127.0.0.1:0 --config g.toml");
        expect_output(
            directory.path(),
            &words,
            78,
            &["t.tera, line 3: ", "nginx.conf.tera lists what a template can use"],
        );
    }
    fs::remove_file(directory.path().join("t.tera")).unwrap();
    let expected = ["g.toml:5:12: lb.generate.template: cannot read", "No such file", "check the path"];
    expect_output(directory.path(), "lb --bind 127.0.0.1:0 --config g.toml", 78, &expected);
    assert!(!directory.path().join("out.conf").exists());
}

#[test]
fn missing_nginx_is_reported_with_a_fix() {
    let mut cluster = Cluster::new();
    cluster.env.push(("PATH".to_owned(), "/nonexistent".to_owned()));
    let lb = cluster.start("lb", "lb", &generate(cluster.directory.path(), ""), &[]);
    lb.wait_ready();
    lb.wait_problem(&[
        "the new configuration is not in use in",
        "out.conf",
        "the program nginx does not exist",
        "apt-get install nginx",
    ]);
    let config = lb.config.display();
    let words = format!("check --bind 127.0.0.1:0 --config {config}");
    let (status, text) = run_to_end(scrimp().args(words.split_whitespace()).env("PATH", "/nonexistent"));
    assert!(status == 78 && text.contains("lb.generate: the program nginx does not exist"), "{status} {text}");
    assert!(!cluster.path("out.conf").exists());
}

#[test]
fn failed_check_keeps_the_last_valid_file() {
    let cluster = Cluster::new();
    let (origin, listen) = (Origin::http_line("a"), cluster.listen());
    let allow = put(cluster.directory.path(), "allow", "");
    let check =
        format!("test -e {} || {{ echo 'directive is not allowed here in x.conf:3' >&2; exit 1; }}", allow.display());
    let more = format!("check = [\"sh\", \"-c\", \"{check}\"]\nreload = [\"true\"]\n");
    let lb = cluster.start("lb", "lb", &generate(cluster.directory.path(), &more), &[]);
    let target = cluster.path("out.conf");
    // The file exists for a moment before it is checked, so wait for the report.
    lb.wait_json("/v1/status", "the first file is in use", |status| status["generate"]["ok"] == true);
    let first = fs::read(&target).unwrap();
    fs::remove_file(&allow).unwrap();
    let _backend = cluster.backend("a", &[&format!("web:{},listen={}", origin.port(), listen.port())]);
    lb.wait_problem(&["the last good file stays in use", "failed (exit status: 1)", "not allowed here in x.conf:3"]);
    // Poll, because each retry replaces the file for the duration of its check.
    eventually("the last valid file is back", || fs::read(&target).unwrap() == first);
    assert_eq!(lb.get("/readyz").unwrap().0, 200);
    fs::write(&allow, "").unwrap();
    eventually("the next attempt succeeds", || fs::read_to_string(&target).is_ok_and(|text| text.contains("web")));
    lb.wait_json("/v1/status", "the generated file is up to date", |status| status["generate"]["ok"] == true);
}

// === reload ===

#[test]
fn reload_with_mistakes_changes_nothing() {
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::line("it"));
    let lb = cluster.balancer("lb", "");
    let _backend = cluster.backend("a", &[&tcp_spec("db", &origin, listen)]);
    lb.wait_ready_backends("db", 1);
    let right = fs::read_to_string(&lb.config).unwrap();
    let refusal = "the new configuration was not applied, the old one stays in use: ";
    for (number, wrong) in ["[lb\n", "[lb]\nbnd = [\"127.0.0.1\"]\nworkers = -1\n"].into_iter().enumerate() {
        fs::write(&lb.config, wrong).unwrap();
        lb.signal(Signal::HUP);
        eventually("the log has the error", || count(&lb.log(), refusal) == 2 * number + 1);
        let (status, text) = ask(&lb, "reload");
        assert_eq!(status, 1, "{text}");
        let place = format!("{}:", lb.config.display());
        assert!(text.contains(refusal.trim_end()) && text.contains(&place), "{text}");
        assert_eq!(receive(listen).unwrap(), "it\n");
        lb.wait_problem(&["the configuration files were refused at 20", &place, "a restart would fail"]);
        assert_eq!(lb.metric("scrimp_config_refused"), Some(1.0));
    }
    assert!(lb.log().contains("did you mean bind?; "), "the mistakes are not in one line:\n{}", lb.log());
    assert!(!lb.log().contains("\\n"), "{}", lb.log());
    fs::remove_file(&lb.config).unwrap();
    assert_eq!(ask(&lb, "reload").0, 1, "the file does not exist");
    fs::write(&lb.config, right).unwrap();
    let (status, text) = ask(&lb, "reload");
    assert!(status == 0 && text.contains("in use"), "{status} {text}");
    assert!(!lb.problems().contains("configuration"), "{}", lb.problems());
}

#[test]
fn changed_configuration_is_reported_until_it_is_read() {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", "");
    lb.wait_ready();
    let change = |more: &str| fs::write(&lb.config, fs::read_to_string(&lb.config).unwrap() + more).unwrap();
    change("policy = \"random\"\n");
    lb.wait_problem(&[&lb.config.display().to_string(), "has not read it again", "`scrimp reload`"]);
    assert_eq!(ask(&lb, "reload").0, 0);
    assert!(!lb.problems().contains("configuration") && !lb.problems().contains("read it"), "{}", lb.problems());
    change("workers = 3\n");
    assert_eq!(ask(&lb, "reload").0, 0);
    lb.wait_problem(&["only a restart applies: lb.workers"]);
}

#[test]
fn application_of_a_balancer_is_reported_if_it_does_not_answer() {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", "[[app]]\nname = \"web\"\nport = 1\n");
    lb.wait_problem(&["application web is not ready", "cannot connect to 127.0.0.1:1"]);
}

#[test]
fn read_only_seed_store_is_reported() {
    let cluster = Cluster::new();
    chmod(&cluster.path("seeds"), 0o555);
    let lb = with_file_permissions(|| cluster.balancer("lb", ""));
    lb.wait_problem(&[&cluster.seed, "cannot write", "give the user that scrimp runs as permission"]);
    chmod(&cluster.path("seeds"), 0o755);
}

#[test]
fn backend_keeps_its_offer_if_the_new_one_is_invalid() {
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::line("it"));
    let lb = cluster.balancer("lb", "");
    let app = |name: &str, port: u16| {
        let listen = listen.port();
        format!("[[app]]\nname = \"{name}\"\nprotocol = \"tcp\"\nport = {port}\nlisten = {listen}\n")
    };
    let right = app("db", origin.port());
    let backend = cluster.start("backend", "a", &right, &[]);
    lb.wait_ready_backends("db", 1);
    let many: String =
        (0..257).map(|n| format!("[[app]]\nname = \"a{n}\"\nport = 1\ndomains = [\"d{n}.x\"]\n")).collect();
    for (wrong, reason) in [
        (many, "at most 256 applications"),
        (String::new(), "nothing to offer"),
        (format!("{right}{}", app("other", 1)), "one route with db"),
    ] {
        fs::write(&backend.config, wrong).unwrap();
        let (status, text) = ask(&backend, "reload");
        assert!(
            status == 1 && text.contains(reason) && text.contains("the old one stays in use"),
            "{reason}: {status} {text}"
        );
        assert_eq!(receive(listen).unwrap(), "it\n");
    }
    assert_eq!(backend.json("/v1/status")["local_apps"].as_array().map(Vec::len), Some(1));
}

// === nodes with another key or cluster name ===

/// Checks two nodes that cannot read each other's messages. Each must log the failure at most once per minute, and the
/// status of the backend must explain it.
fn check_foreign_nodes(cluster: &Cluster, lb: &Node, backend: &mut Node) {
    let both = || format!("balancer:\n{}\nbackend:\n{}", lb.log(), backend.log());
    let dropped = |reason| metric_sum(lb, &format!("scrimp_gossip_dropped_total{{reason=\"{reason}\"}}"));
    let drops = || dropped("unauthenticated") + dropped("unknown-key");
    // The backend sends its eighth join request after about 16 s. Until then it also sends two requests over TCP.
    eventually_within(Duration::from_secs(60), "eight join requests were dropped", both, || {
        (drops() >= 8).then_some(())
    });
    let fix = "the same cluster.key file and the same cluster.name";
    let text = backend.problems();
    assert!(text.contains("this node is alone: no seed let it in"), "{text}");
    assert!(text.contains("it has another cluster key or cluster name") && text.contains(fix), "{text}");
    assert_eq!(text.matches(&lb.gossip_address().to_string()).count(), 1, "the address is not listed once: {text}");
    let (_, shown) = ask(backend, "status");
    assert!(shown.contains("this node is alone"), "{shown}");
    assert_eq!(lb.alive(), ["lb"]);
    assert!(backend.end().success());
    let (theirs, ours) = (lb.log(), backend.log());
    let dropped = "with another cluster key or cluster name";
    assert_eq!(count(&theirs, dropped), 1, "{theirs}");
    assert_eq!(count(&theirs, fix), 1, "{theirs}");
    assert_eq!(count(&ours, "it has another cluster key or cluster name"), 1, "{ours}");
    assert_eq!(count(&ours, "WARN"), 1 + count(&ours, "WARN web is not ready"), "{ours}");
    assert_no_key(&cluster.key, &[theirs, ours, text, shown]);
}

#[test]
#[ignore = "slow: waits up to 16 s for eight join requests"]
fn wrong_key_is_logged_once_a_minute() {
    let cluster = Cluster::new();
    let lb = cluster.start("lb", "lb", "", &["--log", "trace"]);
    lb.wait_ready();
    let other = write_key(cluster.directory.path(), "other.key");
    let arguments = ["--key", other.to_str().unwrap(), "--app", "web:1"];
    let mut backend = cluster.start("backend", "a", "", &arguments);
    check_foreign_nodes(&cluster, &lb, &mut backend);
    assert_no_key(&other, &[lb.log(), backend.log()]);
}

#[test]
#[ignore = "slow: waits up to 16 s for eight join requests"]
fn wrong_cluster_name_is_logged_once_a_minute() {
    let cluster = Cluster::new();
    let lb = cluster.start("lb", "lb", "", &[]);
    let seed = lb.gossip_address().to_string();
    let mut backend = cluster.start("backend", "a", "", &["--cluster", "other", "--seed", &seed, "--app", "web:1"]);
    check_foreign_nodes(&cluster, &lb, &mut backend);
}

#[test]
fn no_output_contains_the_key() {
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::line("it"));
    let lb = cluster.start("lb", "lb", &format!("[lb]\nbind = [\"{}\"]\n", cluster.ip), &["--log", "trace"]);
    let app = tcp_spec("db", &origin, listen);
    let mut backend = cluster.start("backend", "a", "", &["--log", "trace", "--log-format", "json", "--app", &app]);
    lb.wait_ready_backends("db", 1);
    let answers = ["/v1/status", "/v1/members", "/v1/apps", "/metrics"].map(|path| lb.get(path).unwrap().1);
    let seeds = run_scrimp(cluster.directory.path(), &format!("seeds --seed {}", cluster.seed)).1;
    let check = run_scrimp(
        cluster.directory.path(),
        &format!("check --key {} --seed {} --role lb", cluster.key.display(), cluster.seed),
    );
    assert_eq!(check.0, 0, "{}", check.1);
    assert!(backend.end().success());
    let mut all = vec![lb.log(), backend.log(), seeds, check.1];
    all.extend(answers);
    assert_no_key(&cluster.key, &all);
    let broken: String = fs::read_to_string(&cluster.key).unwrap().trim().chars().take(63).collect();
    chmod(&put(cluster.directory.path(), "broken.key", &broken), 0o600);
    let (status, text) = run_scrimp(cluster.directory.path(), "lb --key broken.key --bind 127.0.0.1:0");
    assert!(status == 78 && text.contains("63 characters"), "{text}");
    assert_no_key(&cluster.key, &[text]);
}

/// Random datagrams from a fixed seed, so that a failure can be repeated.
struct Noise(fastrand::Rng);

impl Noise {
    /// Returns a datagram. One in four begins like a valid envelope, so that the node tries to decrypt it.
    fn datagram(&mut self) -> Vec<u8> {
        let length = self.0.usize(..1400);
        let mut bytes: Vec<u8> = (0..length).map(|_| self.0.u8(..)).collect();
        if let (Some(first), 0) = (bytes.first_mut(), self.0.u8(..4)) {
            *first = 0x58;
        }
        bytes
    }
}

#[test]
#[ignore = "slow: sends 20,000 datagrams"]
fn random_datagrams_change_nothing() {
    let datagrams: u64 = short_or_full(20_000, 100_000);
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::line("it"));
    let lb = cluster.balancer("lb", "");
    let backend = cluster.backend("a", &[&tcp_spec("db", &origin, listen)]);
    lb.wait_ready_backends("db", 1);
    lb.wait_alive(&["a", "lb"]);
    let gossip = lb.gossip_address();
    lb.wait_json("/v1/members", "the balancer is ready", |all| all["members"][1]["ready"] == true);
    let members = crate::steady_members(&lb);
    let lines = lb.log().lines().count();
    let apps_before = offers(&lb);
    let clients = Clients::start(listen);

    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut noise = Noise(fastrand::Rng::with_seed(7));
    let drops = || metric_sum(&lb, "scrimp_gossip_dropped_total");
    let (before, mut resident) = (drops(), 0);
    for sent in (0..datagrams).step_by(100) {
        for _ in 0..100 {
            // Sending can fail while the receiver's buffer is full. Then send another one.
            while socket.send_to(&noise.datagram(), gossip).is_err() {}
        }
        // Wait until the node has counted this batch, so that its receive buffer does not overflow.
        let context = || format!("{} of {} counted\n{}", drops() - before, sent + 100, lb.log());
        eventually_within(PATIENCE, "the datagrams are counted", context, || {
            (drops() - before >= sent + 100).then_some(())
        });
        if sent == datagrams / 5 {
            resident = lb.resident_kib();
        }
    }
    let grown = lb.resident_kib().saturating_sub(resident);
    promise::at_most("memory growth in the last 80 % of the datagrams", grown as f64, 4096.0, "KiB");
    eventually("more than 100 connections are served", || clients.served.load(Ordering::Relaxed) > 100);
    let (served, failed) = clients.end();
    assert_eq!(failed, 0, "{served} connections were served");
    assert_eq!(crate::steady_members(&lb), members);
    assert_eq!(offers(&lb), apps_before);
    assert_eq!(backend.alive(), ["a", "lb"]);
    let log = lb.log();
    assert!(log.lines().count() <= lines + 2, "{log}");
    assert!(metric_sum(&lb, "scrimp_gossip_dropped_total{reason=\"malformed\"}") > datagrams / 2);
    assert!(metric_sum(&lb, "scrimp_gossip_dropped_total{reason=\"unknown-key\"}") > datagrams / 5);
    assert!(metric_sum(&lb, "scrimp_gossip_dropped_total{reason=\"unauthenticated\"}") > 0);
    // Send random bytes to the gossip's TCP port too.
    for length in [0, 3, 4, 300, 100_000] {
        let mut stream = TcpStream::connect(gossip).unwrap();
        let bytes: Vec<u8> = (0..length).map(|_| noise.0.u8(..)).collect();
        let _ = stream.write_all(&bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        // The only permitted response is a TLS alert, for bytes that begin like TLS.
        assert_matches!(answer[..], [] | [21, _, _, 0, 2, _, _], "the node has answered invalid bytes: {answer:?}");
    }
    assert_eq!(lb.alive(), ["a", "lb"]);
    assert!(lb.log().lines().count() <= lines + 2, "{}", lb.log());
}

/// Returns the addresses and states of all offers.
fn offers(lb: &Node) -> Vec<(Value, Value)> {
    let apps = lb.json("/v1/apps");
    let apps = apps["apps"].as_array().cloned().unwrap_or_default();
    let backends = |app: &Value| {
        app["backends"]
            .as_array()
            .unwrap()
            .iter()
            .map(|one| (one["address"].clone(), one["state"].clone()))
            .collect::<Vec<_>>()
    };
    apps.iter().flat_map(backends).collect()
}

/// A client that connects again and again.
struct Clients {
    stop: Arc<AtomicBool>,
    served: Arc<AtomicUsize>,
    failed: Arc<AtomicUsize>,
    thread: thread::JoinHandle<()>,
}

impl Clients {
    fn start(listen: SocketAddr) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (served, failed) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let (stopped, good, bad) = (Arc::clone(&stop), Arc::clone(&served), Arc::clone(&failed));
        let thread = thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                let is_good = receive(listen).is_ok_and(|text| text == "it\n");
                if is_good { &good } else { &bad }.fetch_add(1, Ordering::Relaxed);
                thread::sleep(Duration::from_millis(5));
            }
        });
        Self { stop, served, failed, thread }
    }

    fn end(self) -> (usize, usize) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
        (self.served.load(Ordering::Relaxed), self.failed.load(Ordering::Relaxed))
    }
}

// === restarts and shutdown ===

#[test]
fn killed_backend_rejoins_with_its_address_and_name() {
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::line("it"));
    let lb = cluster.balancer("lb", "");
    let app = tcp_spec("db", &origin, listen);
    let bind = format!("127.0.0.1:{}", free_port());
    let arguments = ["--bind", bind.as_str(), "--app", &app];
    let mut last = cluster.start("backend", "a", "", &arguments);
    lb.wait_ready_backends("db", 1);
    for _ in 0..3 {
        let old = lb.json("/v1/members");
        let old_id =
            old["members"].as_array().unwrap().iter().find(|member| member["name"] == "a").unwrap()["id"].clone();
        last.kill();
        last = cluster.start("backend", "a", "", &arguments);
        lb.wait_json("/v1/members", "only the new run is alive", |members| {
            let all = members["members"].as_array().cloned().unwrap_or_default();
            let alive: Vec<_> = all.iter().filter(|one| one["name"] == "a" && one["state"] == "alive").collect();
            alive.len() == 1 && alive[0]["id"] != old_id
        });
        lb.wait_ready_backends("db", 1);
        assert_eq!(receive(listen).unwrap(), "it\n");
    }
    assert!(last.end().success());
}

#[test]
fn two_backends_with_one_name_both_serve() {
    let cluster = Cluster::new();
    let (listen, one, two) = (cluster.listen(), Origin::line("one"), Origin::line("two"));
    let lb = cluster.balancer("lb", "");
    let (app_one, app_two) = (tcp_spec("db", &one, listen), tcp_spec("db", &two, listen));
    let _one = cluster.start("backend", "one", "", &["--name", "same", "--app", &app_one]);
    let mut second = cluster.start("backend", "two", "", &["--name", "same", "--app", &app_two]);
    lb.wait_ready_backends("db", 2);
    let mut answers = [receive(listen).unwrap(), receive(listen).unwrap()];
    answers.sort();
    assert_eq!(answers, ["one\n", "two\n"]);
    lb.wait_problem(&["2 nodes are named same", "give each a name of its own (node.name or --name)"]);
    assert!(second.end().success());
    assert_eq!(member_count(&lb, "same", "alive"), 1);
    eventually("the problem is gone", || !lb.problems().contains("named same"));
}

#[test]
fn backend_exits_with_the_status_of_its_program() {
    let cluster = Cluster::new();
    for (text, status) in [("exit 0", 0), ("exit 42", 42), ("kill -9 $$", 137)] {
        let mut backend = cluster.start("backend", "a", "", &["--app", "web:1", "--", "sh", "-c", text]);
        assert_eq!(backend.wait_end().code(), Some(status), "{text}\n{}", backend.log());
    }
    let mut backend = cluster.start("backend", "a", "", &["--app", "web:1", "--", "no-such-program-here"]);
    assert_eq!(backend.wait_end().code(), Some(127), "{}", backend.log());
    assert!(
        backend.log().contains("cannot start no-such-program-here: there is no such program. What to do: check"),
        "{}",
        backend.log()
    );
    let plain = put(cluster.directory.path(), "plain", "text").display().to_string();
    let mut backend = cluster.start("backend", "a", "", &["--app", "web:1", "--", &plain]);
    assert_eq!(backend.wait_end().code(), Some(126), "{}", backend.log());
    assert!(backend.log().contains("chmod +x"), "{}", backend.log());
}

#[test]
fn traefik_4544_program_is_offered_when_ready_and_drained_before_stop() {
    let cluster = Cluster::new();
    let listen = cluster.listen();
    let lb = cluster.balancer("lb", "hold = \"0s\"");
    let port = free_port();
    let (go, at_term) = (cluster.path("go"), cluster.path("at-term.json"));
    // On SIGTERM, the program records the state in which the balancer sees this backend at that moment.
    let program = format!(
        "trap '{scrimp} apps --json --admin unix:{socket} > {at_term}; exit 7' TERM\n\
         while ! test -e {go}; do sleep 0.02; done\n\
         {scrimp} demo-app --listen 127.0.0.1:{port} --name program & wait",
        scrimp = support::program(),
        socket = lb.socket.display(),
        at_term = at_term.display(),
        go = go.display(),
    );
    let app = format!("web:{port},listen={}", listen.port());
    let mut backend = cluster.start("backend", "a", "", &["--app", &app, "--", "sh", "-c", &program]);
    let state = |wanted: &'static str| move |apps: &Value| apps["apps"][0]["backends"][0]["state"] == wanted;
    lb.wait_json("/v1/apps", "the application is starting", state("starting"));
    backend.wait_json("/v1/status", "the status has the reason", |status| {
        let text = status["problems"][0]["text"].as_str();
        text.is_some_and(|text| text.contains("application web is not ready: cannot connect"))
    });
    eventually("requests get status 503", || http_get(listen, "x", "/").is_ok_and(|(status, _)| status == 503));
    fs::write(&go, "").unwrap();
    lb.wait_ready_backends("web", 1);
    assert_eq!(http_get(listen, "x", "/").unwrap().0, 200);
    assert_eq!(backend.end().code(), Some(7), "{}", backend.log());
    let seen: Value = serde_json::from_str(&fs::read_to_string(&at_term).unwrap()).unwrap();
    assert!(state("draining")(&seen), "{seen:#}");
    assert_eq!(member_count(&lb, "a", "left"), 1);
}

/// Returns whether the process is running. A zombie is not.
fn is_running(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

/// Stop signals within this time count as one.
const SAME_STOP: Duration = Duration::from_millis(500);

#[test]
fn two_stop_signals_at_once_are_one() {
    let cluster = Cluster::new();
    let ready = cluster.path("ready");
    let program = format!("trap 'sleep 0.3; exit 9' TERM; : > {}; while :; do sleep 0.01; done", ready.display());
    let mut backend = cluster.start("backend", "a", "", &["--app", "web:1", "--", "sh", "-c", &program]);
    backend.wait_ready();
    eventually("the program runs", || ready.exists());
    // The paused node gets both stop signals when it continues. Use TERM and INT, because the kernel merges equal
    // signals.
    for signal in [Signal::STOP, Signal::TERM, Signal::INT, Signal::CONT] {
        backend.signal(signal);
    }
    assert_eq!(backend.wait_end().code(), Some(9), "{}", backend.log());
    assert!(!backend.log().contains("second stop signal"), "{}", backend.log());
}

#[test]
fn second_stop_signal_ends_immediately() {
    let cluster = Cluster::new();
    let pid = cluster.path("pid");
    let program = format!("trap '' TERM\necho $$ > {}\nwhile :; do sleep 0.05; done", pid.display());
    let mut backend = cluster.start("backend", "a", "", &["--app", "web:1", "--", "sh", "-c", &program]);
    backend.wait_ready();
    let written =
        || fs::read_to_string(&pid).ok().filter(|text| text.ends_with('\n')).map(|text| text.trim().to_owned());
    let pid = eventually_within(PATIENCE, "the program runs", String::new, written);
    let began = Instant::now();
    backend.signal(Signal::TERM);
    eventually("the node drains", || backend.get("/readyz").is_some_and(|(status, _)| status == 503));
    thread::sleep(SAME_STOP);
    backend.signal(Signal::TERM);
    assert_eq!(backend.wait_end().code(), Some(1), "{}", backend.log());
    assert!(began.elapsed() < PATIENCE, "the node has waited 30 s for its program");
    assert_eq!(count(&backend.log(), "second stop signal: exiting immediately"), 1);
    eventually("the program has ended", || !is_running(&pid));

    // Without the second signal, the balancer would wait for the open connection.
    let (listen, origin) = (cluster.listen(), Origin::start(|mut stream| drop(stream.read(&mut [0]))));
    let mut lb = cluster.balancer("lb", "");
    let _other = cluster.backend("b", &[&tcp_spec("db", &origin, listen)]);
    lb.wait_ready_backends("db", 1);
    let _open = TcpStream::connect(listen).unwrap();
    eventually("the connection is open", || lb.metric("scrimp_connections_open").is_some_and(|open| open >= 1.0));
    let began = Instant::now();
    lb.signal(Signal::TERM);
    eventually("the node drains", || lb.get("/readyz").is_some_and(|(status, _)| status == 503));
    thread::sleep(SAME_STOP);
    lb.signal(Signal::INT);
    assert_eq!(lb.wait_end().code(), Some(1), "{}", lb.log());
    assert!(began.elapsed() < PATIENCE, "the node has waited 30 s for the connection");
}
