//! Other processes that look like nginx or HAProxy delay no reload and no drain.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use support::nginx::Nginx;
use support::node::{Cluster, run};
use support::site::{Mode, Site, app};
use support::{Origin, Running, eventually, require};

const NOBODY: u32 = 65_534;

/// Starts a shell whose script prints a line when its children run. They exit when its input closes.
fn imitate(command: &mut Command) -> Running {
    let mut shell = Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    assert!(BufReader::new(shell.0.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap() > 0);
    shell
}

/// Starts an nginx master with a worker, and with one that never finishes its requests.
fn imitate_nginx(user: u32) -> Running {
    let script = "exec 3<&0; for title in '' ' is shutting down'; do (exec -a \"nginx: worker process$title\" cat <&3) & \
                  done; echo; wait";
    imitate(require::command("bash").arg0("nginx: master process nginx").args(["-c", script]).uid(user))
}

/// Adds a backend, and drains it. That succeeds only if the reloads do, and if no old worker is left.
fn drain_a_backend(cluster: &Cluster) {
    let origin = Origin::named("new");
    let node = cluster.backend("new", &[&format!("new:{},listen=8001", origin.port())]);
    let is_served = || support::node::http_get(([127, 0, 0, 1], 8001).into(), "a", "/").is_ok_and(|got| got.0 == 200);
    eventually("the backend is served", is_served);
    let (status, text) = run(&["drain", "--admin", &format!("unix:{}", node.socket.display())]);
    assert!(status.success(), "{text}");
}

#[test]
#[ignore = "needs root for the processes of another user, and nginx"]
fn other_nginx_delays_no_drain() {
    require::root();
    let (cluster, nginx) = (Cluster::new(), Nginx::start());
    let _others = [0, NOBODY].map(imitate_nginx);
    // Use the default configuration path: the default commands have no option that identifies their nginx.
    let mut mount = require::command("mount");
    mount.arg("--bind").arg(nginx.directory.path().join("nginx.conf")).arg("/etc/nginx/nginx.conf");
    assert!(mount.status().unwrap().success());
    let target = nginx.directory.path().join("conf.d/scrimp.conf");
    let _lb = cluster.start("lb", "lb", &format!("[lb]\nmode = 'generate'\ngenerate.target = {target:?}"), &[]);
    drain_a_backend(&cluster);
}

#[test]
#[ignore = "needs root for the processes of another user, and haproxy"]
fn haproxy_of_another_user_delays_no_drain() {
    require::root();
    let (origin, directory) = (Origin::named("web"), tempfile::tempdir().unwrap());
    let site = Site::start(Mode::Haproxy, "", &app("web", "http", origin.port(), 8000, ""));
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o755)).unwrap();
    let shell = directory.path().join("haproxy");
    std::os::unix::fs::symlink(require::program("bash"), &shell).unwrap();
    let script = "trap '' USR2; exec 3<&0; read <&3 & read <&3 & echo; wait";
    let _other = imitate(Command::new(shell).args(["-c", script, "-f"]).arg(site.target.as_ref().unwrap()).uid(NOBODY));
    drain_a_backend(&site.cluster);
}
