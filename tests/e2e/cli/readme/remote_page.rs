//! `scrimp ui USER@HOST`, through a real SSH server.

use std::fs;

use support::{PATIENCE, eventually, eventually_within, require};

use super::Machines;

const LB: &str = "10.0.0.1";
const LAPTOP: &str = "10.0.0.11";

const SERVER: &str = "\
HostKey /etc/ssh/machine
AuthorizedKeysFile /etc/ssh/user.pub
StrictModes no
UsePAM no
PidFile none
";

const CLIENT: &str = "\
Host *
    IdentityFile /etc/ssh/user
    UserKnownHostsFile /etc/ssh/known
    BatchMode yes
";

#[test]
#[ignore = "interop: needs root for sshd, which changes its user"]
fn page_of_another_machine_is_shown_through_ssh() {
    require::root();
    require::program("ssh");
    let server = require::program("sshd");
    let mut machines = Machines::new(&[LB, LAPTOP]);
    let [there, here] = [LB, LAPTOP].map(|machine| machines.directory.join(machine).join("etc/ssh"));
    for (directory, name) in [(&there, "machine"), (&here, "user")] {
        fs::create_dir_all(directory).unwrap();
        let mut command = require::command("ssh-keygen");
        command.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(directory.join(name));
        assert!(command.status().unwrap().success());
    }
    fs::copy(here.join("user.pub"), there.join("user.pub")).unwrap();
    let key = fs::read_to_string(there.join("machine.pub")).unwrap();
    fs::write(here.join("known"), format!("{LB} {key}")).unwrap();
    fs::write(there.join("sshd_config"), SERVER).unwrap();
    fs::write(here.join("ssh_config"), CLIENT).unwrap();

    machines.run(LB, "scrimp keygen /etc/scrimp/cluster.key").unwrap();
    machines.start(LB, "scrimp lb");
    eventually("the balancer is ready", || machines.run(LB, "scrimp healthcheck").is_some());
    machines.run(LB, "mkdir /run/sshd").unwrap();
    machines.start(LB, &format!("{} -D -e", server.display()));
    eventually("the SSH server answers", || machines.run(LAPTOP, &format!("ssh root@{LB} true")).is_some());

    machines.start(LAPTOP, &format!("env -u DISPLAY -u WAYLAND_DISPLAY -u BROWSER scrimp ui root@{LB}"));
    let log = || fs::read_to_string(machines.log(LAPTOP)).unwrap_or_default();
    let url = eventually_within(PATIENCE, "the command prints a URL", log, || {
        log().lines().find(|line| line.starts_with("http://127.0.0.1:")).map(str::to_owned)
    });
    let curl = "curl -sfL -c /run/cookies -b /run/cookies";
    let page = machines.run(LAPTOP, &format!("{curl} '{url}'")).unwrap();
    assert!(page.contains("<h1"), "{page}");
    let (address, _) = url.split_once("/?").unwrap();
    let overview = machines.run(LAPTOP, &format!("{curl} {address}/v1/overview")).unwrap();
    assert!(overview.contains("\"role\":\"balancer\""), "{overview}");
}
