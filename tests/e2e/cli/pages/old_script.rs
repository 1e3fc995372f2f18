//! Users keep their copies of the script that deployed to each host over SSH, so it must work unchanged.

use std::fs;
use std::process::Command;

use support::repository;

use super::fleet::{IS_PROTECTED, SECOND_RELEASE, follow, run, shop_guide};
use super::{BACKENDS, LB, empty_machines};

/// The script of the first release, as Git names it.
const OLD_SCRIPT: &str = "7b420def76d6870d428cd06b4c09dfc2bff6612f:deploy/examples/deploy";

const OLD_SETTINGS: &str = "hosts = root@10.0.0.11 root@10.0.0.12";
const NEW_SETTINGS: &str = "balancer = root@10.0.0.1\nmachines = web-*";

fn old_script() -> String {
    let output = Command::new("git").args(["show", OLD_SCRIPT]).current_dir(repository(".")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "interop: needs the first release, and root for systemd"]
fn old_script_still_deploys_and_its_site_moves_to_releases() {
    let lab = empty_machines(&BACKENDS);
    let file = lab.release().join("old-deploy");
    fs::write(&file, old_script()).unwrap();
    lab.copy(LB, &file, "/root/old-deploy");

    let mut guide = shop_guide(2);
    for block in &mut guide {
        let script = block.script.replace(NEW_SETTINGS, OLD_SETTINGS);
        block.script = script.replace("sh ~/deploy .", "scp root@10.0.0.1:old-deploy ~\nsh ~/old-deploy .");
    }
    let lab = follow(lab, &guide);

    let twice = "repeat get /; sh ~/old-deploy .; sh ~/old-deploy .; stop; diff /dev/null /tmp/failed";
    let output = run(&lab, "laptop", &format!("{SECOND_RELEASE}; {twice}"));
    for outcome in ["deployed", "unchanged"] {
        assert!(output.contains(&format!("root@10.0.0.11: {outcome}\nroot@10.0.0.12: {outcome}\n")), "{output}");
    }
    run(&lab, "laptop", IS_PROTECTED);

    let move_over = format!(
        "cd ~/shop; ends_with 2 'hosts is no longer a key' sh ~/deploy .
        sed -i /^hosts/d deploy.conf; echo '{NEW_SETTINGS}' >> deploy.conf
        repeat get /; ends_with 0 'runs on web-1, web-2' sh ~/deploy .; stop; diff /dev/null /tmp/failed
        git checkout deploy.conf; ends_with 1 'which would undo a change' sh ~/old-deploy ."
    );
    run(&lab, "laptop", &move_over);
    run(&lab, "laptop", IS_PROTECTED);
}
