//! Users keep their copies of the script that deployed to each host over SSH, so it must work unchanged.

use support::repository;
use support::systemd::Lab;

use super::fleet::{run, shop_guide, start_shop};
use super::{BACKENDS, INIT, LB, boot_laptop};

/// Git's id of `deploy/examples/deploy` in the commit 7b420def. `old_deploy` is a copy of that file.
const BLOB: &str = "40f44d08dd4b8e5dfaba015c477e4774953ff185";

/// The lines of `deploy.conf` that have replaced `hosts`.
const NEW_SETTINGS: &str = "balancer = root@10.0.0.1\nmachines = web-*";

/// Follows the guides up to a site, but with the old script and without deployers. Each version of scrimp supports that.
pub(super) fn shop(lab: Lab, backends: usize) -> Lab {
    boot_laptop(&lab);
    lab.copy("laptop", &repository("tests/e2e/cli/pages/old_deploy"), "/root/old-deploy");
    assert_eq!(lab.run("laptop", "git hash-object old-deploy").trim(), BLOB);

    let hosts = Vec::from_iter(BACKENDS[..backends].iter().map(|(_, address)| format!("root@{address}"))).join(" ");
    let mut guide = shop_guide(backends);
    for block in &mut guide {
        let script = block.script.replace(INIT, "scrimp init").replace("sh ~/deploy", "sh ~/old-deploy");
        block.script = script.replace(NEW_SETTINGS, &format!("hosts = {hosts}"));
    }
    start_shop(&lab, &guide);
    lab
}

/// Prepares a [`shop`] on two backends for its first release, as the changelog says. The old script must still deploy
/// when the machines have deployers.
pub(super) fn prepare_for_releases(lab: &Lab) {
    lab.run(LB, INIT);
    for (backend, _) in BACKENDS {
        lab.run(backend, "scrimp join --deployers /root/.ssh/authorized_keys");
    }

    let twice = "cd ~/shop; git commit --allow-empty -m Again
        repeat get /; sh ~/old-deploy .; sh ~/old-deploy .; stop; diff /dev/null /tmp/failed";
    let output = run(lab, "laptop", twice);
    for outcome in ["deployed", "unchanged"] {
        assert!(output.contains(&format!("root@10.0.0.11: {outcome}\nroot@10.0.0.12: {outcome}\n")), "{output}");
    }

    let change_settings = format!(
        "cd ~/shop; ends_with 2 'hosts is no longer a key' sh ~/deploy .
        sed -i /^hosts/d deploy.conf; echo '{NEW_SETTINGS}' >> deploy.conf"
    );
    run(lab, "laptop", &change_settings);
}

/// Checks that the old script cannot replace a release of the cluster.
pub(super) fn assert_is_refused(lab: &Lab) {
    let script = "git clone -q shop old; git -C old checkout -q HEAD~1
        ends_with 1 'which would undo a change' sh ~/old-deploy old";
    run(lab, "laptop", script);
}
