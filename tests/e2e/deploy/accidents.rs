//! Tests of the real program with common accidents: a log that cannot be written, a panic in one part, a secret in
//! place of its file, two services on one machine.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::UdpSocket;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use rustix::fs::OFlags;
use rustix::process::{Gid, Pid, Signal, getegid, geteuid, getgroups, kill_process};
use support::node::{Cluster, Node, run, scrimp};
use support::systemd::Lab;
use support::{PATIENCE, Running, eventually, eventually_within, free_port, node, program, repository, require};

// === the log ===

/// Creates a named pipe as the log. Returns its path and a reader, which does not read yet.
fn pipe(cluster: &Cluster) -> (PathBuf, File) {
    let path = cluster.pipe("log.pipe");
    let flags = i32::try_from(OFlags::NONBLOCK.bits()).unwrap();
    let reader = File::options().read(true).write(true).custom_flags(flags).open(&path).unwrap();
    (path, reader)
}

/// Redirects the standard error of all following nodes to `path`.
fn log_to(cluster: &mut Cluster, path: &Path) {
    let script = format!("exec \"$@\" 2>{}", path.display());
    cluster.under = ["sh", "-c", &script, "sh"].map(str::to_owned).into();
}

/// Checks that a node works although it cannot write its log. To make it log a warning, this sends an invalid datagram.
#[track_caller]
fn check_node_without_log(cluster: &mut Cluster, lb: &Node, reason: &str) {
    lb.wait_ready();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut datagram = [7; 100];
    // The second byte identifies a cluster key. Make sure that it does not match the node's key by chance.
    datagram[..2].copy_from_slice(&[0x58, !cluster.cluster_key().id().0[0]]);
    socket.send_to(&datagram, lb.gossip_address()).unwrap();
    eventually("the datagram is dropped", || {
        lb.metric("scrimp_gossip_dropped_total{reason=\"unknown-key\"}") == Some(1.0)
    });
    cluster.under.clear();
    let _backend = cluster.backend("a", &["web:1"]);
    lb.wait_alive(&["a", "lb"]);
    lb.wait_problem(&[&format!("the log cannot be written: {reason}")]);
    assert!(lb.metric("scrimp_log_lines_lost_total").unwrap() > 0.0);
}

#[test]
fn full_disk_under_the_log_is_only_reported() {
    let mut cluster = Cluster::new();
    log_to(&mut cluster, Path::new("/dev/full"));
    let mut lb = cluster.balancer("lb", "");
    check_node_without_log(&mut cluster, &lb, "No space left on device");
    assert!(lb.end().success());
}

#[test]
fn closed_log_pipe_is_only_reported() {
    let mut cluster = Cluster::new();
    let (path, reader) = pipe(&cluster);
    log_to(&mut cluster, &path);
    let mut lb = cluster.balancer("lb", "");
    lb.wait_ready();
    drop(reader);
    check_node_without_log(&mut cluster, &lb, "Broken pipe");
    assert!(lb.end().success());
}

#[test]
fn hanging_log_reader_blocks_nothing() {
    let mut cluster = Cluster::new();
    let (path, mut reader) = pipe(&cluster);
    while reader.write(&[b'x'; 4096]).is_ok() {}
    log_to(&mut cluster, &path);
    let mut lb = cluster.balancer("lb", "");
    check_node_without_log(&mut cluster, &lb, "its reader does not read");
    // After the reader continues, the problem disappears.
    let mut read_all = || while reader.read(&mut [0; 4096]).is_ok() {};
    read_all();
    lb.signal(Signal::HUP);
    eventually("the problem is gone", || {
        read_all();
        !lb.problems().contains("the log")
    });
    assert!(lb.end().success());
}

/// The output closes early in a command such as `scrimp status 2>&1 | head -1`.
#[test]
fn closed_output_causes_no_panic() {
    let closed = || {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        writer
    };
    for (words, status) in
        [("keygen", 0), ("status --admin unix:/nonexistent/s", 1), ("lb --bind nowhere", 78), ("render --from no", 1)]
    {
        let ended = scrimp().args(words.split(' ')).stdout(closed()).stderr(closed()).status().unwrap();
        assert_eq!(ended.code(), Some(status), "scrimp {words}");
    }
    let mut demo = scrimp().args(["demo", "--backends", "1"]).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(demo.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    let ended = || demo.try_wait().unwrap();
    assert_eq!(eventually_within(PATIENCE, "the demo ends", String::new, ended).code(), Some(0));
}

// === panics ===

/// Makes a cluster whose nodes panic when they first log a line with `text`.
fn panicking_cluster(text: &str) -> Cluster {
    let mut cluster = Cluster::new();
    // Only a debug build reads this variable, and the program under test may be the release build.
    cluster.program = env!("CARGO_BIN_EXE_scrimp").into();
    cluster.env.push(("SCRIMP_TEST_PANIC".to_owned(), text.to_owned()));
    // Turn off backtraces: one costs more CPU time than the rest of such a test.
    cluster.env.push(("RUST_BACKTRACE".to_owned(), "0".to_owned()));
    cluster
}

/// Starts a node in which the part that logs `started: PART` panics.
fn start_failing(role: &str, config: &str, part: &str) -> (Cluster, Node) {
    let cluster = panicking_cluster(&format!("started: {part}"));
    let config = config.replace("OUT", &cluster.path("out.conf").display().to_string());
    let arguments: &[&str] = if role == "backend" { &["--app", "web:1"] } else { &[] };
    let node = cluster.start(role, "n", &config, &[arguments, &["--log", "info,scrimp=trace"]].concat());
    (cluster, node)
}

#[test]
fn panic_in_a_part_ends_the_node() {
    let proxy = "[lb]\nbind = [\"127.0.0.1\"]\n";
    let generate =
        "[lb]\nmode = \"generate\"\n[lb.generate]\ntarget = \"OUT\"\ncheck = [\"true\"]\nreload = [\"true\"]\n";
    for (role, config, part) in [
        ("lb", proxy, "gossip"),
        ("lb", proxy, "answers over TCP"),
        ("lb", proxy, "reader of seeds"),
        ("lb", proxy, "admin listener"),
        ("lb", proxy, "report::changes::members::run"),
        ("lb", proxy, "node::balancer::routing::start_updater"),
        ("lb", proxy, "tunnel"),
        ("lb", proxy, "proxy manager"),
        ("lb", proxy, "proxy worker 0"),
        ("lb", proxy, "sweep of UDP flows"),
        ("lb", generate, "generate"),
        ("backend", "", "offer::offering::check_health"),
        ("backend", "", "offer::offering::Offering::follow"),
    ] {
        let (_cluster, mut node) = start_failing(role, config, part);
        let status = node.wait_end();
        let log = node.log();
        assert_eq!(status.code(), Some(1), "{part}\n{log}");
        assert!(log.contains("panicked at") && log.contains("a part of this node has stopped"), "{part}\n{log}");
    }
}

#[test]
fn program_of_a_failed_backend_gets_sigterm() {
    // The part that logs changes of members fails when a balancer joins.
    let mut cluster = panicking_cluster(") joined");
    let note = cluster.path("note");
    let script = format!("trap 'echo ended > {0}; exit 0' TERM; : > {0}; while :; do sleep 0.01; done", note.display());
    let mut backend = cluster.start("backend", "a", "", &["--app", "web:1", "--", "sh", "-c", &script]);
    eventually("the program handles SIGTERM", || note.exists());
    cluster.env.clear();
    let _lb = cluster.balancer("lb", "");
    assert_eq!(backend.wait_end().code(), Some(1));
    assert_eq!(fs::read_to_string(note).unwrap(), "ended\n");
}

#[test]
fn panic_in_a_request_or_probe_ends_only_that() {
    let (_cluster, lb) = start_failing("lb", "[lb]\nbind = [\"127.0.0.1\"]\n", "admin request /v1/members");
    lb.wait_ready();
    assert_eq!(lb.get("/v1/members"), None);
    assert_eq!(lb.get("/v1/members").unwrap().0, 200);

    let cluster = panicking_cluster("started: health check of web");
    let origin = support::Origin::http_line("web");
    let app = format!("web:{}", origin.port());
    let backend = cluster.start("backend", "a", "", &["--log", "info,scrimp=trace", "--app", &app]);
    backend.wait_json("/v1/status", "the application is ready", |status| status["local_apps"][0]["state"] == "ready");
    assert!(backend.log().contains("panicked at"), "{}", backend.log());
}

// === secrets ===

#[test]
fn key_in_place_of_its_path_is_not_shown() {
    let key = support::keygen();
    for (words, status) in [("lb", 78), ("backend --app web:1", 78), ("check --role lb", 78), ("seeds", 78)] {
        let output = scrimp().args(words.split(' ')).env("SCRIMP_KEY", &key).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains("SCRIMP_KEY: expected the path of a file, found a key"), "{words}\n{text}");
        assert!(!text.contains(&key[..8]), "{words}\n{text}");
        assert_eq!(output.status.code(), Some(status), "{words}\n{text}");
    }
}

#[test]
fn token_in_place_of_its_path_is_not_shown() {
    let cluster = Cluster::new();
    let config = "[node]\nbind = \"127.0.0.1:0\"\n[admin]\ntoken = \"hunter2\"\n";
    let mut lb = cluster.start("lb", "lb", config, &[]);
    assert_eq!(lb.wait_end().code(), Some(78));
    assert!(
        lb.log().contains("admin.token: expected the path of a file") && !lb.log().contains("hunter2"),
        "{}",
        lb.log()
    );
}

// === settings ===

#[test]
fn seed_in_two_spellings_counts_once() {
    let cluster = Cluster::new();
    let seed = cluster.seed.as_str();
    let twice = ["--seed", seed, "--seed", seed, "--seed", "S3://bucket/x?endpoint=http://127.0.0.1:9/"];
    let again = ["--seed", "s3://bucket/x/?endpoint=http%3A%2F%2F127.0.0.1:9"];
    let lb = cluster.start("lb", "lb", "", &[&twice[..], &again].concat());
    lb.wait_ready();
    lb.wait_json("/v1/status", "two stores", |status| status["seeds"].as_array().is_some_and(|all| all.len() == 2));
    let text = lb.get("/metrics").unwrap().1;
    let mut known = HashSet::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let series = line.rsplit_once(' ').unwrap().0;
        assert!(known.insert(series), "{series} is listed twice in\n{text}");
    }
}

#[test]
fn keygen_creates_a_private_file_and_overwrites_none() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("etc/scrimp/cluster.key");
    let words = ["keygen", file.to_str().unwrap()];
    let (status, text) = run(&words);
    assert!(status.success() && text.contains("only balancers need it"), "{text}");
    let key = fs::read_to_string(&file).unwrap();
    assert!(key.len() == 65 && !text.contains(key.trim()), "{text}");
    // The group scrimp exists where a package is installed. Only root and its members can give a file to it.
    let may_use = |group| geteuid().is_root() || getegid() == group || getgroups().unwrap().contains(&group);
    let mode = if scrimp_sys::users::group("scrimp").map(Gid::from_raw).is_some_and(may_use) { 0o640 } else { 0o600 };
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, mode);
    let (status, text) = run(&words);
    assert!(status.code() == Some(1) && text.contains("exists, and was left as it is"), "{text}");
    assert_eq!(fs::read_to_string(&file).unwrap(), key);
    let check = format!("check --role lb --key {}", file.display());
    assert!(run(&check.split(' ').collect::<Vec<_>>()).0.success());
}

#[test]
fn restarted_node_joins_while_the_seed_store_is_down() {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", "");
    let mut backend = cluster.backend("a", &["web:1"]);
    backend.wait_alive(&["a", "lb"]);
    eventually("the members are remembered", || cluster.path("default.backend.a.members").exists());
    fs::rename(cluster.path("seeds"), cluster.path("unmounted")).unwrap();
    backend.kill();
    let backend = cluster.backend("a", &["web:1"]);
    backend.wait_alive(&["a", "lb"]);
    let status = backend.json("/v1/status");
    assert_eq!(status["seeds"][0]["ok"], false, "{status:#}");
    drop(lb);
}

// === services ===

/// Reads a file from `deploy/examples` if it is a configuration, else from `deploy/systemd`.
fn deployed(name: &str) -> String {
    let directory = if name.ends_with(".toml") { "deploy/examples" } else { "deploy/systemd" };
    fs::read_to_string(repository(directory).join(name)).unwrap()
}

/// Returns the value of a directive in a unit, or an empty string if it is missing.
fn directive<'a>(unit: &'a str, name: &str) -> &'a str {
    unit.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

/// Returns the setup commands in the header comment of a unit, one per line.
fn steps(unit: &str) -> String {
    let text = deployed(unit);
    let steps = text.lines().skip_while(|line| !line.ends_with("with these commands:")).skip(1);
    let steps = steps.map_while(|line| line.strip_prefix("#   "));
    // A remark in parentheses may follow the command.
    let steps: Vec<&str> = steps.map(|step| step.split("   (").next().unwrap()).collect();
    assert!(steps.len() >= 3, "{steps:?}");
    steps.join("\n")
}

/// Boots a machine with systemd and runs a shell script there. Returns its output. The machine has the program under
/// test as `/usr/bin/scrimp`, the directory `deploy` at `/mnt/deploy`, and `files` at `/mnt/files`.
#[track_caller]
fn run_under_systemd(script: &str, files: Option<&Path>) -> String {
    let lab = Lab::new();
    lab.create("server", &["10.0.0.1"]);
    lab.copy("server", Path::new(&program()), "/usr/bin/scrimp");
    lab.copy("server", &repository("deploy"), "/mnt/deploy");
    if let Some(files) = files {
        lab.copy("server", files, "/mnt/files");
    }
    lab.run(
        "server",
        &format!("cat > /mnt/commands <<'SCRIPT'\n{script}\nSCRIPT\ncd /\ntimeout 240 sh -ex /mnt/commands"),
    )
}

#[test]
#[ignore = "interop: needs root for systemd"]
fn program_has_its_own_user_and_nothing_of_scrimp() {
    for name in ["curl", "pgrep", "python3", "runuser"] {
        require::program(name);
    }
    run_under_systemd(include_str!("program_user.sh"), None);
}

#[test]
#[ignore = "interop: needs root for systemd"]
fn units_work_with_systemd() {
    require::program("bash");
    require::program("runuser");
    let script = format!(
        r#"
cd /mnt/deploy/examples
cp ../systemd/scrimp-lb.service ../systemd/scrimp-backend.service /etc/systemd/system/
echo SCRIMP_SEED=file:///var/lib/scrimp/seeds > /etc/default/scrimp
systemctl daemon-reload
{steps}
useradd --system --gid scrimp scrimp-backend
install -d -o scrimp /var/lib/scrimp/seeds
sed -n '/^\[\[app/,$p' backend.toml >> /etc/scrimp/config.toml
systemctl reload scrimp-lb
systemctl start scrimp-backend
systemctl reload scrimp-backend
useradd alice
usermod --append --groups scrimp alice
runuser -u alice -- scrimp status || [ $? = 3 ]
# The backend saves the balancer's address, and its user cannot signal the balancer.
until grep balancer /var/lib/scrimp-backend/default.backend.members; do sleep 0.1; done
runuser -u scrimp-backend -- sh -c "kill -0 $(systemctl show --property MainPID --value scrimp-lb)" && exit 1
cp /etc/scrimp/config.toml /tmp/right
echo 'colour = "red"' >> /etc/scrimp/config.toml
systemctl reload scrimp-lb && exit 1
systemctl reload scrimp-backend && exit 1
scrimp status || [ $? = 3 ]
cp /tmp/right /etc/scrimp/config.toml
systemctl reload scrimp-lb scrimp-backend
systemctl restart scrimp-lb
# An application notes whether scrimp still runs when a shutdown stops it.
cat > /etc/systemd/system/web.service << END
[Service]
ExecStart=/bin/sleep infinity
ExecStop=/bin/sh -c 'systemctl is-active scrimp-backend > /tmp/scrimp-state; true'
[Install]
WantedBy=multi-user.target
END
printf '[Unit]\nConflicts=%s\n' 'web.service scrimp-backend.service multi-user.target' > /etc/systemd/system/down.target
systemctl enable scrimp-backend web
systemctl start web
systemctl start --job-mode=ignore-dependencies multi-user.target
systemctl start down.target
systemctl stop web
grep -x inactive /tmp/scrimp-state
# With the .socket unit, a restart refuses no client.
cp ../systemd/scrimp-lb.socket /etc/systemd/system/
systemctl daemon-reload
{socket_steps}
bash -c 'until [ -e /tmp/over ]; do exec 3<>/dev/tcp/127.0.0.1/80; sleep 0.01; done' > /tmp/refused 2>&1 &
systemctl restart scrimp-lb
touch /tmp/over
wait
cat /tmp/refused
[ ! -s /tmp/refused ]
# A reload starts a new program, which systemd then supervises.
old=$(systemctl show --property MainPID --value scrimp-lb)
cp /usr/bin/scrimp /usr/bin/scrimp.new
mv /usr/bin/scrimp.new /usr/bin/scrimp
systemctl reload scrimp-lb
new=$(systemctl show --property MainPID --value scrimp-lb)
[ "$old" != "$new" ]
scrimp status --role lb || [ $? = 3 ]
kill -9 "$new"
until [ "$(systemctl show --property NRestarts --value scrimp-lb)" = 1 ]; do sleep 0.1; done
until scrimp healthcheck --role lb; do sleep 0.1; done
systemctl stop scrimp-lb.socket scrimp-lb scrimp-backend
# A new machine joins with an invitation, and its service starts. Here the balancer is on the same machine.
systemctl disable scrimp-backend
mv /etc/scrimp /root/balancer
rm /etc/default/scrimp
scrimp demo-app --listen 0.0.0.0:8080 --name web &
scrimp lb --config /root/balancer/config.toml --key /root/balancer/cluster.key --admin unix:/run/lb.sock \
    --seed file:///var/lib/scrimp/seeds &
until scrimp healthcheck --admin unix:/run/lb.sock; do sleep 0.1; done
$(scrimp invite --admin unix:/run/lb.sock) --app web:8080,domain=example.com
systemctl is-enabled scrimp-backend
stat --format '%a %U %G' /etc/scrimp/cluster.key
"#,
        steps = steps("scrimp-lb.service"),
        socket_steps = steps("scrimp-lb.socket")
    );
    let text = run_under_systemd(&script, None);
    assert_eq!(text.matches("the configuration files were refused at").count(), 2, "{text}");
    assert!(text.contains("scrimp-backend runs and has joined the cluster default\n"), "{text}");
    assert!(text.contains("640 root scrimp\n"), "{text}");
}

/// Builds the packages of a release around a stub that starts `/srv/scrimp`. Packaging the real binary takes minutes.
fn build_packages(directory: &Path, mask: &str) -> PathBuf {
    let (program, out) = (directory.join("program"), directory.join(mask));
    let text = r#"#!/bin/sh
[ ! -x /srv/scrimp ] || exec /srv/scrimp "$@"
[ "$1" != man-pages ] || { mkdir -p "$2" && echo .TH scrimp 1 > "$2/scrimp.1"; }
"#;
    fs::write(&program, text).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let script = format!("umask {mask} && exec deploy/packages/build $(uname -m)={}", program.display());
    let mut command = Command::new("sh");
    command.current_dir(repository(""));
    command.args(["-c", &script]).env("SCRIMP_OUT", &out).env("SCRIMP_URL", "http://127.0.0.1:8000");
    let output = command.env("SOURCE_DATE_EPOCH", "1766000000").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    out
}

#[test]
#[ignore = "interop: needs root for systemd"]
fn packages_install_and_upgrade_without_a_lost_request() {
    require::root();
    for name in ["bash", "curl", "dpkg", "gzip", "python3", "tar"] {
        require::program(name);
    }
    require::tool("nfpm");
    require::tool("certifi");
    let directory = tempfile::tempdir().unwrap();
    let [files, again] = ["022", "077"].map(|mask| build_packages(directory.path(), mask));
    let sums = |directory: &Path| fs::read_to_string(directory.join("SHA256SUMS")).unwrap();
    assert_eq!(sums(&files), sums(&again));
    let script = r#"
mv /usr/bin/scrimp /srv/scrimp
cd /mnt/files
python3 -m http.server 8000 > /dev/null 2>&1 &
until curl -fsS http://127.0.0.1:8000/install.sh > /srv/install.sh; do sleep 0.1; done
# A changed package is refused.
mkdir changed
for package in *.deb; do (cat $package; echo changed) > changed/$package; done
SCRIMP_URL=http://127.0.0.1:8000/changed sh /srv/install.sh && exit 1
dpkg --status scrimp && exit 1
curl -fsS http://127.0.0.1:8000/install.sh | sh
# Only the applier was started, and no key was made.
systemctl is-enabled scrimp-applier
until journalctl -u scrimp-applier | grep 'takes no release until'; do sleep 0.1; done
systemctl is-active scrimp-lb scrimp-backend && exit 1
[ -z "$(ls -A /etc/scrimp)" ]
scrimp keygen /etc/scrimp/cluster.key
printf '[cluster]\nseeds = ["10.0.0.1:7377"]\n[[app]]\nname = "web"\nport = 8000\n' > /etc/scrimp/config.toml
systemctl enable --now scrimp-lb scrimp-backend
until curl -fsS http://10.0.0.1/SHA256SUMS > /dev/null; do sleep 0.1; done
# An upgrade starts the new program without losing a request.
old=$(systemctl show --property MainPID --value scrimp-lb)
sh -c 'until [ -e /srv/over ]; do curl -fsS http://10.0.0.1/SHA256SUMS || echo lost; done' > /srv/answers 2>&1 &
load=$!
until [ -s /srv/answers ]; do sleep 0.1; done
cp /srv/scrimp /srv/scrimp.new
mv /srv/scrimp.new /srv/scrimp
curl -fsS http://127.0.0.1:8000/install.sh | sh
new=$(systemctl show --property MainPID --value scrimp-lb)
[ "$old" != "$new" ]
touch /srv/over
wait $load
grep -q install.sh /srv/answers
grep lost /srv/answers && exit 1
until [ "$(readlink /proc/$(systemctl show --property MainPID --value scrimp-applier)/exe)" = /srv/scrimp ]; do sleep 0.1; done
# An upgrade leaves a disabled applier off.
systemctl disable --now scrimp-applier
curl -fsS http://127.0.0.1:8000/install.sh | sh
systemctl is-enabled scrimp-applier && exit 1
systemctl is-active scrimp-applier && exit 1
systemctl enable --now scrimp-applier
# A removal stops the services and leaves the configuration.
dpkg --purge scrimp
systemctl is-active scrimp-lb scrimp-backend scrimp-applier && exit 1
[ -s /etc/scrimp/cluster.key ]
[ -s /etc/scrimp/config.toml ]
"#;
    let text = run_under_systemd(script, Some(&files));
    assert!(text.contains("is damaged or was changed"), "{text}");
    assert_eq!(text.matches("'scrimp init' on the first machine").count(), 1, "{text}");
}

/// The test's sandbox as a new machine: `/etc` and `/var/lib` are empty, and root is the only user.
struct Machine;

impl Machine {
    fn new() -> Self {
        require::root();
        for name in ["mount", "setpriv", "useradd"] {
            require::program(name);
        }
        // Other users may have no access to the directory of the program under test.
        let script = r#"mkdir -m 0777 /run/bin /run/seeds
            touch /run/bin/scrimp
            mount --bind "$0" /run/bin/scrimp
            mount -t tmpfs none /etc
            mount -t tmpfs none /var/lib
            echo root:x:0:0::/root:/bin/sh > /etc/passwd
            echo root:x:0: > /etc/group"#;
        assert!(Command::new("sh").args(["-ec", script, &program()]).status().unwrap().success());
        Self
    }

    /// Prepares a command on this machine. `/usr/bin/scrimp` stands for the program under test.
    #[expect(clippy::unused_self, reason = "commands must not run before the machine exists")]
    fn command(&self, words: &str) -> Command {
        let mut words = words.split(' ').map(|word| if word == "/usr/bin/scrimp" { "/run/bin/scrimp" } else { word });
        let mut command = Command::new(words.next().unwrap());
        command.args(words).current_dir("/").env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        // On a real machine, these variables could be set in /etc/default/scrimp.
        command.env("SCRIMP_SEED", "file:///run/seeds").env("AWS_EC2_METADATA_DISABLED", "true");
        command
    }

    /// Runs `scrimp` and returns its exit status and its output.
    fn scrimp(&self, words: &str) -> (i32, String) {
        let Output { status, stdout, stderr } = self.command(&format!("/usr/bin/scrimp {words}")).output().unwrap();
        (status.code().unwrap_or(-1), String::from_utf8([stdout, stderr].concat()).unwrap())
    }

    fn write(&self, path: &str, text: &str) {
        let mut child =
            self.command(&format!("tee {path}")).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
        assert!(child.wait().unwrap().success());
    }

    /// Installs a unit, and runs the setup commands in its header comment.
    fn install(&self, unit: &str) {
        assert!(self.command("mkdir -p /etc/systemd/system").status().unwrap().success());
        self.write(&format!("/etc/systemd/system/{unit}"), &deployed(unit));
        let script = steps(unit).replace("systemctl ", "true ");
        let mut shell = self.command("sh -ex -c");
        shell.arg(format!("PATH=/run/bin:$PATH\n{script}")).current_dir(repository("deploy/examples"));
        let output = shell.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Starts a service like systemd: creates its directory and runs its command as its user.
    fn start(&self, unit: &str) -> Service {
        let unit = deployed(unit);
        let (user, directory) = (directive(&unit, "User"), directive(&unit, "RuntimeDirectory"));
        let state = format!("/var/lib/{}", directive(&unit, "StateDirectory"));
        let install = format!("install -d -o {user} -g scrimp -m 0755 /run/{directory} {state}");
        let made = self.command(&install).status().unwrap();
        assert!(made.success());
        let capabilities = "--inh-caps=+net_bind_service --ambient-caps=+net_bind_service";
        let start = directive(&unit, "ExecStart");
        let user = format!("setpriv --reuid={user} --regid=scrimp --init-groups {capabilities} {start}");
        Service(Running(self.command(&user).env("STATE_DIRECTORY", state).spawn().unwrap()))
    }

    /// Runs `scrimp` as an unprivileged user that belongs to these groups.
    fn scrimp_as_user(&self, groups: &str, words: &str) -> (i32, String) {
        let user = format!("setpriv --reuid=65534 --regid=65534 {groups} /usr/bin/scrimp {words}");
        let Output { status, stdout, stderr } = self.command(&user).output().unwrap();
        (status.code().unwrap_or(-1), String::from_utf8([stdout, stderr].concat()).unwrap())
    }

    /// Runs `scrimp` until its output contains all `fragments`, whether or not it reports problems. Returns the output.
    fn wait_for_output(&self, words: &str, fragments: &[&str]) -> String {
        let context = || self.scrimp(words).1;
        eventually_within(PATIENCE, &format!("scrimp {words}: {fragments:?}"), context, || {
            let (status, text) = self.scrimp(words);
            (matches!(status, 0 | 3) && fragments.iter().all(|fragment| text.contains(fragment))).then_some(text)
        })
    }
}

/// A running service.
struct Service(Running);

impl Service {
    fn stop(mut self) {
        kill_process(Pid::from_child(&self.0.0), Signal::TERM).unwrap();
        assert!(self.0.0.wait().unwrap().success());
    }
}

#[test]
#[ignore = "interop: needs root for the user of the services"]
fn packaged_balancer_and_backend_share_a_machine() {
    let machine = Machine::new();
    machine.install("scrimp-lb.service");
    let (lb, backend) = (deployed("lb.toml"), deployed("backend.toml"));
    machine.write("/etc/scrimp/config.toml", &(lb + &backend[backend.find("\n[[app]]").unwrap()..]));
    let _app = Running(machine.command("/usr/bin/scrimp demo-app --listen 0.0.0.0:8080 --name shop").spawn().unwrap());

    let lb = machine.start("scrimp-lb.service");
    machine.wait_for_output("healthcheck", &[]);
    machine.wait_for_output("status", &[": balancer of cluster default, running"]);
    machine.write("/etc/systemd/system/scrimp-backend.service", &deployed("scrimp-backend.service"));
    assert!(machine.command("useradd --system --gid scrimp scrimp-backend").status().unwrap().success());
    let backend = machine.start("scrimp-backend.service");
    // The commands find both nodes without `--admin`.
    machine.wait_for_output("apps", &["web: http on port 80 for example.com", "10.99.0.1:8080  direct  ready "]);
    let members = machine.wait_for_output("members", &[":7377", ":7378"]);
    assert!(members.contains(" balancer ") && members.contains(" backend "), "{members}");
    let status =
        machine.wait_for_output("status", &[": balancer of cluster", "no problems\n\n", ": backend of cluster"]);
    assert!(status.ends_with("no problems\n"), "{status}");
    machine.wait_for_output("healthcheck", &[]);
    let reloaded =
        machine.wait_for_output("reload", &["rules and limits are in use", "the same 1 application offered"]);
    assert!(reloaded.contains("unix:/run/scrimp-lb/scrimp.sock: "), "{reloaded}");
    let (code, text) = machine.scrimp("status --json");
    assert!(code == 1 && text.contains("choose one with --role lb or --role backend"), "{text}");
    let (code, text) = machine.scrimp("status --json --role backend");
    assert!(code == 0 && text.contains("\"role\": \"backend\""), "{text}");

    // Only members of the group may use the socket.
    let (code, text) = machine.scrimp_as_user("--groups=scrimp", "status");
    assert!(code == 0 && text.contains(": balancer of") && text.contains(": backend of"), "{text}");
    let (code, text) = machine.scrimp_as_user("--clear-groups", "status");
    assert!(code == 1 && text.contains("as a member of the group scrimp"), "{text}");

    check_closed_files(&machine);
    check_reload_command(&machine);

    backend.stop();
    let status = machine.wait_for_output("status", &[": balancer of cluster"]);
    assert!(!status.contains(": backend of"), "the stopped backend is still listed: {status}");
    let backend = machine.start("scrimp-backend.service");
    machine.wait_for_output("status", &[": balancer of cluster", ": backend of cluster"]);
    lb.stop();
    machine.wait_for_output("healthcheck", &[]);
    assert!(!machine.scrimp("status").1.contains(": balancer of"));
    backend.stop();
}

/// Checks that `scrimp check`, run by root, lists the files that the service's user cannot read, with commands that fix
/// it.
fn check_closed_files(machine: &Machine) {
    let (code, text) = machine.scrimp("check");
    assert!(code == 0 && text.contains("valid for a balancer and a backend, both"), "{text}");
    let run = |line: &str| assert!(machine.command("sh -c").arg(line).status().unwrap().success(), "{line}");
    run("mkdir -p /etc/scrimp/closed && echo secret > /etc/scrimp/closed/token && chmod 0700 /etc/scrimp/closed");
    run("cd /etc/scrimp && chown root:root cluster.key && chmod 0600 cluster.key closed/token");
    run("cp /etc/scrimp/config.toml /etc/scrimp/before && \
         printf '[admin]\\ntoken = \"closed/token\"\\n' >> /etc/scrimp/config.toml");
    let mut fixes = 0;
    loop {
        let (code, text) = machine.scrimp("check");
        if code == 0 {
            break;
        }
        assert!(code == 78 && text.contains("scrimp-lb.service runs as the user scrimp, which cannot use"), "{text}");
        let commands: Vec<&str> =
            text.lines().filter_map(|line| line.strip_prefix("  ")?.split_once(": ")).map(|(_, fix)| fix).collect();
        assert!(fixes > 0 || commands.len() == 2, "the key and the token are closed: {text}");
        commands.into_iter().for_each(run);
        fixes += 1;
        assert!(fixes < 4, "the fixes do not help: {text}");
    }
    assert_eq!(fixes, 2, "first the directory and the key, then the file in the directory");
    run("cd /etc/scrimp && echo 'customer c2NyaW1w' > eab && chown root:scrimp eab && chmod 0640 eab && \
         printf '[lb.acme]\\neab = \"eab\"\\n' >> /etc/scrimp/config.toml");
    let note = "scrimp-backend.service can read /etc/scrimp/eab";
    assert!(machine.scrimp("check").1.contains(note), "{}", machine.scrimp("check").1);
    run("groupadd scrimp-lb && usermod --append --groups scrimp-lb scrimp && chgrp scrimp-lb /etc/scrimp/eab");
    let (code, text) = machine.scrimp("check");
    assert!(code == 0 && !text.contains(note), "{text}");
    run("mv /etc/scrimp/before /etc/scrimp/config.toml");
}

/// `systemctl reload` fails if the new configuration is refused, and reloads only its own service.
fn check_reload_command(machine: &Machine) {
    let reload = |unit: &str| {
        let Output { status, stdout, stderr } =
            machine.command(directive(&deployed(unit), "ExecReload")).output().unwrap();
        (status.success(), String::from_utf8([stdout, stderr].concat()).unwrap())
    };
    let (is_done, text) = reload("scrimp-lb.service");
    assert!(is_done && text.contains("rules and limits are in use") && !text.contains("offered"), "{text}");
    let (is_done, text) = reload("scrimp-backend.service");
    assert!(is_done && text.contains("application offered") && !text.contains("rules"), "{text}");
    let right = machine.command("cat /etc/scrimp/config.toml").output().unwrap().stdout;
    machine.write("/etc/scrimp/config.toml", "[lb]\nbnd = 1\n");
    let (is_done, text) = reload("scrimp-lb.service");
    assert!(!is_done && text.contains("did you mean bind?"), "{text}");
    machine.write("/etc/scrimp/config.toml", &String::from_utf8(right).unwrap());
    assert!(reload("scrimp-lb.service").0);
}

/// Hardening directives of systemd that can break the user's program.
const HARD: [&str; 12] = [
    "MemoryDenyWriteExecute",
    "ProtectSystem",
    "ProtectHome",
    "PrivateDevices",
    "NoNewPrivileges",
    "CapabilityBoundingSet",
    "RestrictAddressFamilies",
    "RestrictNamespaces",
    "LockPersonality",
    "SystemCallArchitectures",
    "SystemCallFilter",
    "UMask",
];

#[test]
fn backend_unit_does_not_restrict_the_program() {
    let (lb, backend, hard) =
        (deployed("scrimp-lb.service"), deployed("scrimp-backend.service"), deployed("scrimp-backend-hard.conf"));
    for name in HARD {
        assert_eq!(directive(&backend, name), "", "{name}");
        assert!(lb.contains(&format!("\n{name}=")) && hard.contains(&format!("\n{name}=")), "{name}");
    }
    // With the default `KillMode`, systemd would stop the program before the balancers know that it drains.
    assert_eq!(directive(&backend, "KillMode"), "mixed");
    // A Go program exits with 2 after a panic, and must be restarted.
    assert_eq!(directive(&backend, "RestartPreventExitStatus"), "78");
}

#[test]
#[ignore = "interop: needs node"]
fn packaged_backend_can_run_node() {
    require::program("node");
    let mut cluster = Cluster::new();
    let lb = cluster.balancer("lb", "");
    if directive(&deployed("scrimp-backend.service"), "MemoryDenyWriteExecute") == "yes" {
        require::program("python3");
        // Imitate the directive, which calls prctl with PR_SET_MDWE (65).
        let deny =
            "import ctypes, os, sys; ctypes.CDLL(None).prctl(65, 1, 0, 0, 0); os.execv(sys.argv[1], sys.argv[1:])";
        cluster.under = ["python3", "-c", deny].map(str::to_owned).into();
    }
    let (port, listen) = (free_port(), cluster.listen());
    let server = format!("require('http').createServer((_, answer) => answer.end('node')).listen({port}, '127.0.0.1')");
    let app = format!("web:{port},listen={},health=/", listen.port());
    let mut backend = cluster.start("backend", "a", "", &["--app", &app, "--", "node", "-e", &server]);
    lb.wait_ready_backends("web", 1);
    assert_eq!(node::http_get(listen, "x", "/").unwrap(), (200, "node".to_owned()));
    // Stopping the backend stops its application too.
    backend.end();
}
