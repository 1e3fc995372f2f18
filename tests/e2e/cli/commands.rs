//! Tests of all commands of the real program.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use rustix::process::Signal;
use serde_json::Value;
use support::node::{Cluster, Node, http_get, run, scrimp, write_key};
use support::{Origin, PATIENCE, eventually, eventually_within, free_port, repository, require};

/// Runs `scrimp` with these arguments, separated by spaces. Returns the exit status and the output.
fn run_scrimp(words: &str) -> (i32, String) {
    let (status, text) = run(&words.split_whitespace().collect::<Vec<_>>());
    (status.code().unwrap_or(-1), text)
}

/// Runs a command against a running node. Returns the exit status and the output.
fn ask(node: &Node, command: &str) -> (i32, String) {
    run_scrimp(&format!("{command} --admin unix:{}", node.socket.display()))
}

/// Runs a command against a running node, and returns the output. Panics if the exit status is not 0.
#[track_caller]
fn answer(node: &Node, command: &str) -> String {
    let (status, text) = ask(node, command);
    assert_eq!(status, 0, "scrimp {command}\n{text}");
    text
}

/// Runs `scrimp status` for a node that has a problem or may have one, and returns the output.
#[track_caller]
fn status_text(node: &Node) -> String {
    let (status, text) = ask(node, "status");
    assert_eq!(status, if text.ends_with("no problems\n") { 0 } else { 3 }, "{text}");
    text
}

#[track_caller]
fn json(node: &Node, command: &str) -> Value {
    let text = answer(node, command);
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("scrimp {command}: {error}\n{text}"))
}

fn keys(value: &Value) -> BTreeSet<&str> {
    value.as_object().unwrap_or_else(|| panic!("not a JSON object: {value}")).keys().map(String::as_str).collect()
}

/// Returns the words of each line of a table.
fn rows(text: &str) -> Vec<Vec<&str>> {
    text.lines().map(|line| line.split_whitespace().collect()).collect()
}

/// A balancer and a backend with one HTTP and one TCP application.
struct Setup {
    cluster: Cluster,
    lb: Node,
    backend: Node,
    web: SocketAddr,
    db: SocketAddr,
    origins: [Origin; 2],
}

impl Setup {
    fn new() -> Self {
        let cluster = Cluster::new();
        let (web, db) = (cluster.listen(), cluster.listen());
        let origins = [Origin::http_line("web"), Origin::line("db")];
        let lb = cluster.balancer("lb", "");
        let apps = [
            format!(
                "web:{},listen={},domain=example.com,domain=*.example.com,path=/shop,weight=200",
                origins[0].port(),
                web.port()
            ),
            format!("db:{}/tcp,listen={}", origins[1].port(), db.port()),
        ];
        let backend = cluster.backend("a", &apps.each_ref().map(String::as_str));
        lb.wait_ready_backends("web", 1);
        lb.wait_ready_backends("db", 1);
        lb.wait_alive(&["a", "lb"]);
        backend.wait_alive(&["a", "lb"]);
        Self { cluster, lb, backend, web, db, origins }
    }
}

// === commands that query a running node ===

#[test]
fn members_prints_table_or_json() {
    let setup = Setup::new();
    eventually("the backend has answered an echo", || answer(&setup.lb, "members").contains("RTT"));
    let text = answer(&setup.lb, "members");
    let table = rows(&text);
    assert_eq!(table[0], ["NODE", "ROLE", "ADDRESS", "STATE", "RTT", "SINCE", "VERSION", "APPS"]);
    assert_eq!(&table[1][..2], ["a", "backend"]);
    assert_eq!((table[1][3], &table[1][table[1].len() - 2..]), ("alive", &["db,", "web"][..]));
    assert_eq!((&table[2][..2], table[2].last()), (&["lb", "balancer"][..], Some(&"-")));

    for node in [&setup.lb, &setup.backend] {
        let view = json(node, "members --json");
        assert_eq!(keys(&view), BTreeSet::from(["cluster", "members"]));
        assert_eq!(view["cluster"], "default");
        let members = view["members"].as_array().unwrap();
        assert_eq!(members.len(), 2);
        for (member, (name, role)) in members.iter().zip([("a", "backend"), ("lb", "balancer")]) {
            // Only a balancer knows the readiness of balancers, and the distance of backends.
            let readiness = BTreeSet::from(["ready", "not_ready_reason", "has_problems", "rtt_us"]);
            assert_eq!(member.get("ready").is_some(), name == "lb" && node.name == "lb");
            assert_eq!(
                &keys(member) - &readiness,
                BTreeSet::from([
                    "id",
                    "name",
                    "version",
                    "role",
                    "address",
                    "state",
                    "reach",
                    "since",
                    "key",
                    "has_cluster_key",
                    "domains",
                    "apps"
                ])
            );
            assert_eq!(
                (&member["name"], &member["role"], &member["state"]),
                (&name.into(), &role.into(), &"alive".into())
            );
            assert_eq!(member["id"].as_str().unwrap().len(), 16);
            assert!(member["address"].as_str().unwrap().parse::<SocketAddr>().unwrap().ip().is_loopback());
            humantime::parse_rfc3339(member["since"].as_str().unwrap()).unwrap();
        }
        assert_eq!(members[0]["apps"], serde_json::json!(["db", "web"]));
        assert_eq!(members[1]["apps"], serde_json::json!([]));
    }
}

#[test]
fn apps_prints_table_or_json() {
    let setup = Setup::new();
    for _ in 0..3 {
        assert_eq!(http_get(setup.web, "www.example.com", "/shop/x").unwrap().0, 200);
    }
    let text = answer(&setup.lb, "apps");
    let (web, db) = (setup.web.port(), setup.db.port());
    assert!(text.contains(&format!("db: tcp on port {db}\n")), "{text}");
    assert!(text.contains(&format!("web: http on port {web} for example.com, *.example.com, path /shop\n")), "{text}");
    let table = rows(&text);
    assert!(
        table.contains(&vec!["NODE", "ADDRESS", "VIA", "STATE", "FOR", "ACTIVE", "REQUESTS", "5XX/MIN", "FAIL/MIN"]),
        "{text}"
    );
    let at = format!("127.0.0.1:{}", setup.origins[0].port());
    assert!(table.iter().any(|row| row.starts_with(&["a", &at, "direct", "ready"]) && row[7] == "3"), "{text}");

    let view = json(&setup.lb, "apps --json");
    assert_eq!(keys(&view), BTreeSet::from(["apps", "routing", "workers"]));
    let apps = view["apps"].as_array().unwrap();
    assert_eq!(apps.len(), 2);
    for app in apps {
        let mut expected = BTreeSet::from(["name", "protocol", "listen", "https", "domains", "path", "backends"]);
        expected.extend((app["protocol"] == "tcp").then_some("clients"));
        assert_eq!(keys(app), expected);
        let backend = &app["backends"][0];
        let expected =
            "node address via state reason since weight active requests failures recent_failures errors recent_errors"
                .split(' ');
        assert_eq!(keys(backend), expected.collect());
        assert_eq!(
            (&backend["node"], &backend["state"], &backend["reason"]),
            (&"a".into(), &"ready".into(), &Value::Null)
        );
    }
    assert_eq!((&apps[0]["name"], &apps[0]["protocol"], &apps[0]["listen"]), (&"db".into(), &"tcp".into(), &db.into()));
    assert_eq!((&apps[0]["domains"], &apps[0]["path"]), (&serde_json::json!([]), &serde_json::json!(["/"])));
    assert_eq!(apps[1]["domains"], serde_json::json!(["example.com", "*.example.com"]));
    assert_eq!((&apps[1]["path"], &apps[1]["listen"]), (&serde_json::json!(["/shop"]), &web.into()));
    let backend = &apps[1]["backends"][0];
    assert_eq!((&backend["weight"], &backend["requests"], &backend["failures"]), (&200.into(), &3.into(), &0.into()));
    assert_eq!(backend["address"], at);
}

#[test]
fn status_describes_both_roles() {
    let mut setup = Setup::new();
    let text = answer(&setup.lb, "status");
    assert!(text.starts_with("lb: balancer of cluster default, running\n"), "{text}");
    assert!(text.contains("members      1 balancer, 1 backend\n"), "{text}");
    assert!(text.contains(&format!("{} http", setup.web.port())), "{text}");
    assert!(text.contains(&setup.cluster.seed) && text.ends_with("no problems\n"), "{text}");
    let text = answer(&setup.backend, "status");
    assert!(text.starts_with("a: backend of cluster default, running\n"), "{text}");
    assert!(text.contains(&format!("db on port {}, ready", setup.origins[1].port())), "{text}");
    assert!(text.ends_with("no problems\n"), "{text}");

    let view = json(&setup.lb, "status --json");
    assert_eq!(
        (&view["node"]["name"], &view["node"]["role"], &view["state"]),
        (&"lb".into(), &"balancer".into(), &"ready".into())
    );
    assert_eq!((&view["members"]["backends"], &view["routes"]), (&1.into(), &3.into()));
    assert_eq!(view["problems"], serde_json::json!([]));
    assert_eq!(view["join"]["alone"], false);

    setup.lb.kill();
    let text = || status_text(&setup.backend);
    let context = || format!("{}\n{}", text(), setup.backend.log());
    eventually_within(PATIENCE, "the backend's status says that it is alone", context, || {
        text().contains("this node is alone").then_some(())
    });
}

#[test]
fn status_matches_its_snapshots() {
    let setup = Setup::new();
    let mut settings = insta::Settings::clone_current();
    settings.add_filter(r"file://\S+/seeds", "[STORE]");
    settings.add_filter(r"\b[0-9a-f]{16}\b", "[ID]");
    settings.add_filter(r"(keys +)[0-9a-f]{8}\b", "$1[KEY]");
    settings.add_filter(r"(version +)[^,]+", "$1[VERSION]");
    settings.add_filter(r"(balancers +lb is )[^\n]+", "$1[READY]");
    settings.add_filter(r"(up for )[^\n]+", "$1[TIME]");
    settings.add_filter(r"just now|(\d+ min )?\d+ (s|min) ago", "[AGO]");
    // Ports are sorted by number, so either protocol can be first.
    settings.add_filter(r"\b\d{4,5} (http|tcp)\b", "[PORT] [PROTOCOL]");
    settings.add_filter(r"\b\d{4,5}\b", "[PORT]");
    let _scope = settings.bind_to_scope();
    for (name, node) in [("status_of_balancer", &setup.lb), ("status_of_backend", &setup.backend)] {
        let status = || answer(node, "status");
        let text = eventually_within(PATIENCE, "the node knows the balancer's seed", status, || {
            Some(status()).filter(|text| text.contains(", 1 seed, responded "))
        });
        insta::assert_snapshot!(name, text);
    }
}

#[test]
fn status_names_a_seed_at_which_no_node_answers() {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", "");
    lb.wait_alive(&["lb"]);
    let (right, wrong) = (lb.gossip_address().to_string(), "127.0.0.99:7377");
    let backend = cluster.start("backend", "a", "", &["--app", "web:1", "--seed", &right, "--seed", wrong]);
    backend.wait_alive(&["a", "lb"]);
    let status = || status_text(&backend);
    let text = eventually_within(PATIENCE, "the right seed has answered", status, || {
        Some(status()).filter(|text| text.contains(&format!("{right}, 1 seed, has responded")))
    });
    assert!(text.contains(&format!("{wrong}, 1 seed, no response from there")), "{text}");
    assert!(!backend.log().contains("seed store responds"), "{}", backend.log());
}

#[test]
fn commands_explain_that_no_node_answers() {
    let directory = tempfile::tempdir().unwrap();
    let nowhere = format!("unix:{}", directory.path().join("no.sock").display());
    for command in ["status", "status --json", "members", "apps", "reload", "healthcheck", "render"] {
        let (status, text) = run_scrimp(&format!("{command} --admin {nowhere}"));
        assert_eq!(status, 1, "scrimp {command}\n{text}");
        let expected = format!("scrimp: nothing responds at {nowhere}: is scrimp running here?");
        assert!(text.starts_with(&expected) && text.contains("use --admin"), "scrimp {command}\n{text}");
        assert_eq!(text.lines().count(), 1, "{text}");
    }
    let (status, text) = run_scrimp(&format!("status --admin 127.0.0.1:{}", free_port()));
    assert!(status == 1 && text.contains("nothing responds at 127.0.0.1:"), "{status} {text}");
    // The server at the address is not scrimp.
    let other = Origin::http_line("something else");
    let (status, text) = run_scrimp(&format!("status --admin 127.0.0.1:{}", other.port()));
    assert!(status == 1 && text.contains("responds, but not like scrimp"), "{status} {text}");
    let (status, text) = run_scrimp("status --admin somewhere");
    assert!(status == 78 && text.contains("expected unix:/PATH or IP:PORT"), "{status} {text}");
}

#[test]
fn admin_address_comes_from_flag_file_or_environment() {
    let cluster = Cluster::new();
    let lb = cluster.start("lb", "lb", "", &["--admin", "127.0.0.1:0"]);
    let logged = || {
        lb.log()
            .lines()
            .find_map(|line| line.split_once("admin API listens at ").map(|(_, address)| address.trim().to_owned()))
    };
    let admin = eventually_within(PATIENCE, "the node has logged its admin address", || lb.log(), logged);
    eventually("the node is ready", || run_scrimp(&format!("healthcheck --admin {admin}")).0 == 0);
    for command in ["status", "members", "apps", "healthcheck", "reload"] {
        let (status, text) = run_scrimp(&format!("{command} --admin {admin}"));
        // Accept exit status 3 from `status`: after 5 s it reports that this node is alone.
        assert!(status == 0 || (command, status) == ("status", 3), "scrimp {command}\n{text}");
    }
    let file = cluster.path("client.toml");
    // Mistakes in other parts of the file do not matter for these commands.
    fs::write(&file, format!("[admin]\nlisten = [\"{admin}\"]\n[lb]\nbnd = 1\n")).unwrap();
    let (status, text) = run_scrimp(&format!("status --config {}", file.display()));
    assert!(matches!(status, 0 | 3) && text.contains("lb: balancer"), "{text}");
    let output = scrimp().arg("status").env("SCRIMP_ADMIN", &admin).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("lb: balancer"), "{output:?}");
    // A web page in a browser must not be able to use the API: its requests have a foreign Host or Origin.
    let answer = http(&admin, "POST /v1/reload HTTP/1.1\r\nhost: evil.example\r\n");
    assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
    let answer = http(&admin, "GET /v1/status HTTP/1.1\r\nhost: localhost\r\norigin: http://evil.example\r\n");
    assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
    assert!(http(&admin, "GET /v1/nothing HTTP/1.1\r\nhost: localhost\r\n").starts_with("HTTP/1.1 404"));
}

fn http(address: &str, head: &str) -> String {
    use std::io::Read as _;
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    write!(stream, "{head}connection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn healthcheck_fails_while_draining() {
    let setup = Setup::new();
    for node in [&setup.lb, &setup.backend] {
        let (status, text) = ask(node, "healthcheck");
        assert_eq!((status, text.as_str()), (0, ""));
    }
    // An open connection keeps the balancer in the draining state.
    let origin = Origin::start(|mut stream| drop(std::io::Read::read(&mut stream, &mut [0])));
    let listen = setup.cluster.listen();
    let _backend = setup.cluster.backend("b", &[&format!("hold:{}/tcp,listen={}", origin.port(), listen.port())]);
    setup.lb.wait_ready_backends("hold", 1);
    let _open = std::net::TcpStream::connect(listen).unwrap();
    eventually("the balancer has a connection", || {
        setup.lb.metric("scrimp_connections_open").is_some_and(|open| open >= 1.0)
    });
    setup.lb.signal(Signal::TERM);
    eventually("the healthcheck fails", || {
        let (status, text) = ask(&setup.lb, "healthcheck");
        status == 1 && text == "scrimp: the node is not ready: draining\n"
    });
}

#[test]
fn reload_names_settings_that_need_a_restart() {
    let setup = Setup::new();
    let text = answer(&setup.lb, "reload");
    assert!(text.contains("in use") && !text.contains("restart"), "{text}");
    assert!(answer(&setup.backend, "reload").contains("the same 2 applications offered"));
    let changed = format!(
        "[lb]\nbind = [\"{}\", \"127.0.0.1\"]\npolicy = \"random\"\n[cluster]\nname = \"other\"\n",
        setup.cluster.ip
    );
    fs::write(&setup.lb.config, changed).unwrap();
    let text = answer(&setup.lb, "reload");
    assert!(text.contains("only a restart applies: cluster.name, lb.bind"), "{text}");
    assert!(setup.lb.log().contains("configuration read again: rules and limits are in use"), "{}", setup.lb.log());
    assert_eq!(setup.lb.alive(), ["a", "lb"]);
}

// === seeds and addresses ===

#[test]
fn seeds_lists_objects_and_prunes_dead_ones() {
    let cluster = Cluster::new();
    let words = format!("seeds --seed {}", cluster.seed);
    let (status, text) = run_scrimp(&words);
    assert_eq!((status, text), (0, format!("{}: empty\n", cluster.seed)));
    let lb = cluster.balancer("lb", "");
    lb.wait_ready();
    let directory = Path::new(cluster.seed.strip_prefix("file://").unwrap()).join("clusters/default/seeds");
    let address = lb.gossip_address().to_string();
    eventually("the balancer has written its seed object", || directory.join("lb.json").exists());
    let old = "{\"version\":1,\"node\":\"old\",\"addresses\":[\"127.0.0.1:9\"],\"epoch\":1,\"written_at\":\"2020-01-01T00:00:00Z\"}";
    fs::write(directory.join("old.json"), old).unwrap();
    let then = SystemTime::now() - Duration::from_secs(3600);
    fs::File::options().write(true).open(directory.join("old.json")).unwrap().set_modified(then).unwrap();
    // This seed's own timestamp is years old, as from a slow clock, but the store says that the object is new.
    fs::write(directory.join("slow.json"), old.replace("\"old\"", "\"slow\"")).unwrap();
    fs::write(directory.join("junk.json"), "not json").unwrap();
    let (status, text) = run_scrimp(&words);
    assert_eq!(status, 0, "{text}");
    let line = |name: &str| text.lines().find(|line| line.trim_start().starts_with(name)).unwrap_or_default();
    assert!(line("lb").contains(&address) && line("lb").contains("ago") && !line("lb").contains("dead"), "{text}");
    assert!(
        line("old").contains("127.0.0.1:9") && line("old").contains("probably dead; `scrimp seeds --prune` removes it"),
        "{text}"
    );
    assert!(line("slow").contains("127.0.0.1:9") && !line("slow").contains("dead"), "{text}");
    assert!(line("junk").contains("ignored"), "{text}");
    let (status, text) = run_scrimp(&format!("{words} --prune"));
    assert!(status == 0 && text.contains("removed old") && text.matches(": removed ").count() == 1, "{text}");
    assert!(!directory.join("old.json").exists() && directory.join("lb.json").exists());

    let (status, text) = run_scrimp("seeds");
    assert!(status == 1 && text.contains("no seed store is configured: use --seed URL"), "{text}");
    let file = cluster.path("file");
    fs::write(&file, "").unwrap();
    let (status, text) = run_scrimp(&format!("seeds --seed file://{}", file.display()));
    assert_eq!(status, 1, "{text}");
    assert!(text.contains(&file.display().to_string()), "{text}");
}

#[test]
fn addresses_shows_the_automatic_choice() {
    let (status, text) = run_scrimp("addresses");
    assert_eq!(status, 0, "{text}");
    assert!(rows(&text).iter().any(|row| row.get(1) == Some(&"127.0.0.1")), "{text}");
    assert!(
        text.contains("advertise = \"auto\" chooses ") || text.contains("advertise = \"auto\" finds no address"),
        "{text}"
    );
}

#[test]
fn keygen_prints_a_usable_key() {
    let keys: BTreeSet<String> = (0..3).map(|_| run_scrimp("keygen").1).collect();
    assert_eq!(keys.len(), 3);
    for key in &keys {
        assert!(key.len() == 65 && key.trim().bytes().all(|b| b.is_ascii_hexdigit()), "{key}");
    }
    let mut cluster = Cluster::new();
    // Create the key with the command from the help text.
    let made = Command::new("sh")
        .arg("-c")
        .arg(format!("umask 077; {} keygen > new.key", support::program()))
        .current_dir(cluster.directory.path())
        .status()
        .unwrap();
    assert!(made.success());
    cluster.key = cluster.path("new.key");
    let lb = cluster.balancer("lb", "");
    let _backend = cluster.backend("a", &["web:1"]);
    lb.wait_alive(&["a", "lb"]);
}

// === configuration ===

#[test]
fn check_describes_a_valid_configuration() {
    let directory = tempfile::tempdir().unwrap();
    let key = write_key(directory.path(), "cluster.key");
    let file = directory.path().join("config.toml");
    fs::write(
        &file,
        "[node]\nname = \"web-1\"\n[cluster]\nname = \"shop\"\nkey = \"cluster.key\"\nseeds = [\"10.0.0.1:7377\"]\n\
         [[app]]\nname = \"web\"\nport = 8080\n",
    )
    .unwrap();
    let (status, text) = run_scrimp(&format!("check --config {}", file.display()));
    assert_eq!(status, 0, "{text}");
    assert!(text.contains(&format!("read: {}", file.display())), "{text}");
    assert!(text.contains("valid for a backend web-1 of cluster shop; seeds: 10.0.0.1:7377"), "{text}");
    assert!(text.contains("application web: http on port 8080, served on port 80"), "{text}");
    let (status, text) = run_scrimp(&format!("check --config {} --role lb", file.display()));
    assert!(status == 0 && text.contains("for a balancer web-1"), "{text}");
    // A flag has priority over the environment, and the environment over the file.
    let check = |name: Option<&str>| {
        let mut command = scrimp();
        command.args(["check", "--config"]).arg(&file).env("SCRIMP_NAME", "env-1");
        command.args(name.into_iter().flat_map(|name| ["--name", name]));
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    };
    assert!(check(None).contains("backend env-1 of"));
    assert!(check(Some("flag-1")).contains("backend flag-1 of"));
    let text = fs::read_to_string(&key).unwrap();
    assert!(!check(None).contains(&text[..16]));
}

#[test]
fn check_refuses_port_auto_of_a_balancer() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("config.toml");
    fs::write(&file, "[node]\nbind = \"127.0.0.1:0\"\n[lb]\n[[app]]\nname = \"web\"\nport = \"auto\"\n").unwrap();
    let check = format!("check --config {}", file.display());
    let (status, text) = run_scrimp(&check);
    assert!(
        status == 78 && text.contains("web: a balancer starts no program") && text.contains("`scrimp backend"),
        "{text}"
    );
    // With `--role`, the file is accepted: it may be for a machine that runs both a balancer and a backend.
    let (status, text) = run_scrimp(&format!("{check} --role lb"));
    assert!(status == 0 && text.contains("a balancer ignores it"), "{text}");
    let (status, text) = run_scrimp(&format!("{check} --role backend"));
    assert!(status == 0 && !text.contains("ignores"), "{text}");
}

#[test]
fn check_notes_that_a_domain_on_tcp_needs_tls_clients() {
    let app = |more: &str| run_scrimp(&format!("check --bind 127.0.0.1:0 --app db:8080/tcp,listen=5432{more}"));
    let (status, text) = app(",domain=db.example.com");
    assert!(
        status == 0 && text.contains("note: db: it has a domain, so it gets only clients that begin with"),
        "{text}"
    );
    assert!(!app("").1.contains("note"));
}

/// Each invalid configuration has a snapshot of its messages next to it, which the tests in `tests/parts/config.rs`
/// write.
#[test]
fn check_reports_every_mistake() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/config/invalid");
    let mut tested = 0;
    for entry in fs::read_dir(fixtures).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        // Skip the cases that need key files with certain modes, which git does not store. tests/parts/config.rs covers
        // them.
        if name.contains(".snap") || name.starts_with("key-") || name.starts_with("no-key") {
            continue;
        }
        let directory = tempfile::tempdir().unwrap();
        let file = format!("config.{}", path.extension().unwrap().to_str().unwrap());
        fs::copy(&path, directory.path().join(&file)).unwrap();
        let output = scrimp().current_dir(directory.path()).args(["check", "--config", &file]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(78), "{name}\n{text}");
        let snapshot = fs::read_to_string(format!("{}.snap", path.display())).unwrap();
        let (_header, expected) = snapshot.split_once("\n---\n").unwrap();
        // Skip the last line, which is the number of mistakes, and messages about seeds, which differ in this program.
        let messages: Vec<&str> = expected
            .lines()
            .filter(|line| !line.ends_with("in the configuration") && !line.contains("is no seed"))
            .collect();
        for message in &messages {
            assert!(text.contains(message), "{name}: {message:?} is not in:\n{text}");
        }
        assert!(text.lines().last().unwrap().ends_with("in the configuration"), "{name}\n{text}");
        tested += messages.len();
    }
    assert!(tested > 80, "only {tested} messages were tested");
}

#[test]
fn render_output_is_equal_for_node_and_roster_file() {
    let cluster = Cluster::new();
    let (web, listen) = (Origin::http_line("web"), cluster.listen());
    let lb = cluster.balancer("lb", "");
    let _backend = cluster.backend("a", &[&format!("web:{},listen={},domain=example.com", web.port(), listen.port())]);
    lb.wait_ready_backends("web", 1);
    let admin = format!("unix:{}", lb.socket.display());
    let live = answer(&lb, "render");
    assert!(live.contains(&format!("server 127.0.0.1:{}", web.port())), "{live}");
    assert!(live.contains(&format!("listen {}", listen.port())) && live.contains("server_name example.com"), "{live}");
    let roster = cluster.path("roster.json");
    let saved = answer(&lb, "apps --json");
    fs::write(&roster, &saved).unwrap();
    let (status, from_file) = run_scrimp(&format!("render --from {}", roster.display()));
    assert_eq!((status, &from_file), (0, &live));
    // With another configuration file, its template is used. The target is not written.
    let target = cluster.path("out.conf");
    let template = cluster.path("mine.tera");
    fs::write(
        &template,
        "{% for pool in pools %}{% for one in pool.backends %}{{ pool.app }} {{ one.address }}{% endfor %}{% endfor %}",
    )
    .unwrap();
    let config = cluster.path("generate.toml");
    let text = format!(
        "[lb]\nmode = \"generate\"\n[lb.generate]\ntemplate = \"{}\"\ntarget = \"{}\"\n",
        template.display(),
        target.display()
    );
    fs::write(&config, text).unwrap();
    let (status, text) = run_scrimp(&format!("render --config {} --admin {admin}", config.display()));
    assert_eq!((status, text), (0, format!("web 127.0.0.1:{}\n", web.port())));
    assert!(!target.exists());

    for (content, expected) in [
        ("nonsense", "is not a list of applications: use the output of `scrimp apps --json`"),
        ("{\"apps\": 5}", "is not a list of applications"),
        ("{\"apps\": []}", "`scrimp apps --json` on a balancer"),
        (&saved.replace("\"pool\": 0", "\"pool\": 7"), "a route refers to pool 7, which is missing"),
        (&saved.replace("example.com", "exa mple"), "domain \"exa mple\" is not valid"),
    ] {
        fs::write(&roster, content).unwrap();
        let (status, text) = run_scrimp(&format!("render --from {}", roster.display()));
        assert!(status == 1 && text.contains(expected) && text.contains("scrimp: "), "{status} {text}");
    }
    let (status, text) = run_scrimp("render --from no.json");
    assert!(status == 1 && text.contains("cannot open no.json"), "{text}");
}

// === the command line itself ===

/// Returns the output of a command that prints help, as it looks without a terminal.
#[track_caller]
fn help(words: &str) -> String {
    let output = scrimp().args(words.split(' ')).env_remove("COLUMNS").env("NO_COLOR", "1").output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "scrimp {words}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn every_command_has_help() {
    let all = help("--help");
    insta::assert_snapshot!("help", all);
    assert_eq!(help("help"), all);
    let list = all.lines().take_while(|line| *line != "Options:");
    // The line of a long description continues with more indentation.
    let names = list.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let commands: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
    assert!(commands.len() >= 24, "{commands:?}");
    for command in commands {
        let text = help(&format!("{command} --help"));
        insta::assert_snapshot!(format!("help_{command}"), text);
        assert!(text.contains(&format!("Usage: scrimp {command}")), "{text}");
        assert_eq!(help(&format!("help {command}")), text);
        assert!(text.lines().all(|line| line.chars().count() <= 120), "{text}");
    }
    for words in ["lb --help", "backend --help"] {
        let text = run_scrimp(words).1;
        for variable in ["SCRIMP_CONFIG", "SCRIMP_SEED", "SCRIMP_KEY", "SCRIMP_CLUSTER", "SCRIMP_NAME", "SCRIMP_BIND"] {
            assert!(text.contains(variable), "{variable} is not in {words}:\n{text}");
        }
    }
    assert!(!all.contains("demo-app"), "{all}");
    // Compare only the first two words: a packaged binary appends its commit.
    let (status, version) = run_scrimp("--version");
    assert!(status == 0 && version.split_whitespace().take(2).eq(["scrimp", env!("CARGO_PKG_VERSION")]), "{version}");
}

#[test]
fn exit_statuses_are_0_1_2_and_78() {
    for (words, status) in [
        ("keygen", 0),
        ("--help", 0),
        ("check --bind 127.0.0.1:0", 0),
        ("status --admin unix:/nonexistent/s", 1),
        ("", 2),
        ("nonsense", 2),
        ("lb --nonsense", 2),
        ("lb stray", 2),
        ("completions nonsense", 2),
        ("demo --backends 0", 2),
        ("demo --for soon", 2),
        ("check --role neither", 2),
        ("lb --bind nowhere", 78),
        ("lb --config /nonexistent.toml", 78),
        ("lb --bind 127.0.0.1:0 --log loud", 78),
        ("lb --bind 127.0.0.1:0 --log-format xml", 78),
        ("backend --bind 127.0.0.1:0", 78),
    ] {
        let (ended, text) = run_scrimp(words);
        assert_eq!(ended, status, "scrimp {words}\n{text}");
        assert!(!text.trim().is_empty(), "scrimp {words} prints nothing");
    }
    let (_, text) = run_scrimp("statsu");
    assert!(text.contains("a similar subcommand exists: 'status'"), "{text}");
}

#[test]
fn man_pages_describe_the_visible_commands() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("man1");
    assert_eq!(run_scrimp(&format!("man-pages {}", directory.display())), (0, String::new()));
    let page = |name: &str| fs::read_to_string(directory.join(name));
    assert!(page("scrimp.1").unwrap().contains(r"scrimp\-healthcheck(1)"));
    assert!(page("scrimp-lb.1").unwrap().contains(r"\-\-seed"));
    assert!(page("scrimp-demo-app.1").is_err() && page("scrimp-man-pages.1").is_err());
    let (status, text) = run_scrimp("man-pages /dev/null/man1");
    assert!(status == 1 && text.contains("cannot write the man pages to /dev/null/man1"), "{text}");
}

#[test]
fn completions_name_commands_and_flags() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let (status, script) = run_scrimp(&format!("completions {shell}"));
        assert_eq!(status, 0, "{shell}");
        for word in ["healthcheck", "--seed", "--json"] {
            // A fish script has `-l seed` for the flag `--seed`.
            let word = if shell == "fish" { word.trim_start_matches('-') } else { word };
            assert!(script.contains(word), "{word} is not in the script for {shell}");
        }
    }
}

#[test]
#[ignore = "interop: needs bash, zsh and fish"]
fn completions_are_valid_shell_scripts() {
    for shell in ["bash", "zsh", "fish"] {
        let (status, script) = run_scrimp(&format!("completions {shell}"));
        assert_eq!(status, 0, "{shell}");
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("script");
        fs::write(&file, script).unwrap();
        // fish writes its settings into the home directory.
        let output = require::command(shell).arg("-n").arg(file).env("HOME", home.path()).output().unwrap();
        assert!(output.status.success(), "{shell}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
#[ignore = "needs bash"]
fn bash_completes_values() {
    let complete = |words: &str| {
        let (before, last) = words.rsplit_once(' ').unwrap();
        let previous = before.rsplit(' ').next().unwrap();
        let script = format!(
            "eval \"$({program} completions bash)\"; COMP_WORDS=({before} '{last}'); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))\n\
             _scrimp scrimp '{last}' '{previous}'; echo \"${{COMPREPLY[*]}}\"",
            program = support::program()
        );
        let output = require::command("bash").args(["-c", &script]).current_dir(repository(".")).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    for (words, expected) in [
        ("scrimp check --role ", "lb backend"),
        ("scrimp reload --role b", "backend"),
        ("scrimp lb --log-format ", "auto text json"),
        ("scrimp lb --log w", "warn"),
        ("scrimp backend --advertise a", "auto"),
        ("scrimp lb --key Cargo.to", "Cargo.toml"),
        ("scrimp lb --config Cargo.to", "Cargo.toml"),
        ("scrimp lb --seed ", ""),
    ] {
        let found = complete(words);
        assert!(found.starts_with(expected) && found.is_empty() == expected.is_empty(), "{words:?}: {found:?}");
    }
}

/// The output pipe closes early in a command such as `scrimp members | head -1`.
#[test]
fn closed_output_pipe_is_not_an_error() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output = scrimp().args(["completions", "bash"]).stdout(writer).stderr(Stdio::piped()).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}
