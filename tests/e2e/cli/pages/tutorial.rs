//! Follows the tutorial and the deploy guide while web-2 is behind NAT, and has no SSH server.

use support::short_or_full;
use support::systemd::{Lab, RELEASE};

use super::fleet::run;
use super::{BACKENDS, Block, DEPLOY, DOMAIN, FIRST_SITE, LB, PUBLIC, blocks, paste, wait_for_page};

const PACKAGES: &str = include_str!("../../../../deploy/docs/packages.md");

/// The address of web-2 behind its router.
const AT_HOME: &str = "192.168.1.10";

/// Boots web-2, which no other machine can reach. Its next boot brings back SSH and the private network.
pub(super) fn boot_backend_behind_nat(lab: &Lab) {
    let (name, private) = BACKENDS[1];
    lab.create(name, &[private, AT_HOME]);
    lab.run(name, "ip link delete eth0; systemctl stop ssh.socket");
    assert_eq!(lab.run(name, "ss -Hltn"), "");
}

/// Pastes the tutorial's blocks. On web-2, takes the steps that it has for a backend without SSH.
pub(super) fn deploy_first_site(lab: &Lab) {
    let (name, private) = BACKENDS[1];
    let mut guide = blocks(FIRST_SITE);
    assert!(guide.iter().all(|block| !block.machines.is_empty()), "a block names no machine: {guide:#?}");
    for block in &mut guide {
        block.script = block.script.replace(&format!(" {private}"), "");
    }

    let (cluster, site) = guide.split_at(3);
    paste(lab, cluster);
    let install = PACKAGES.lines().find(|line| line.starts_with("curl ") && line.contains("install.sh")).unwrap();
    lab.run(name, &install.replace("https://ADDRESS", RELEASE));
    let invite = cluster[2].script.split('"').nth(1).unwrap().replace("example.com", DOMAIN);
    lab.run(name, &lab.run(LB, &format!("{invite} 2> /dev/null")));

    let output = paste(lab, site);
    assert!(output.contains(" runs on web-1, web-2\n") && output.contains("Hello from web-"));
    assert_serves_the_build(lab, "HEAD");
}

/// Deploys a staging copy, changes a secret, and rolls that back. No request to the site may fail meanwhile.
pub(super) fn stage_change_a_secret_and_roll_back(lab: &Lab) {
    lab.set_dns(&format!("staging.{DOMAIN}"), PUBLIC);
    run(lab, "laptop", "repeat get /");

    assert!(paste(lab, &block_with("--conf staging.conf")).contains(" runs on web-1, web-2\n"));
    wait_for_page(lab, "https://staging.example.com/", "Hello from web-");
    assert_eq!(lab.run(LB, "su - postgres -c \"psql -Atc 'SELECT count(*) > 0 FROM visits' staging\""), "t\n");
    assert_eq!(lab.run(BACKENDS[1].0, "stat -c %a /home/staging"), "700\n");

    let output = paste(lab, &block_with("--env"));
    assert!(output.contains("changed variables: API_KEY\n") && !output.contains("my-secret"));
    assert_eq!(secrets_of(lab, "scrimp-program"), ["my-secret\n"; 2]);
    assert_eq!(secrets_of(lab, "staging"), [""; 2]);

    paste(lab, &block_with("scrimp rollback"));
    assert_eq!(secrets_of(lab, "scrimp-program"), [""; 2]);
    run(lab, "laptop", "stop; diff /dev/null /tmp/failed");

    let addresses = format!("-e {} -e {} -e {AT_HOME}", BACKENDS[0].1, BACKENDS[1].1);
    for (machine, files) in [("laptop", "shop deploy .ssh/config"), (LB, "/etc/scrimp")] {
        assert_eq!(lab.run(machine, &format!("grep -rlF {addresses} {files} || [ $? = 1 ]")), "");
    }
}

/// Pastes more blocks of the deploy guide, of which some need SSH. The short run skips them: each deploy takes 9 s.
pub(super) fn follow_rest_of_deploy_guide(lab: &Lab) {
    if short_or_full(true, false) {
        return;
    }

    for (text, greeting, commit) in [("Another greeting", "Welcome", "HEAD"), ("scrimp rollback", "Hello", "HEAD~1")] {
        paste(lab, &block_with(text));
        let page = run(lab, "laptop", "get /");
        assert!(page.starts_with(&format!("{greeting} from web-")), "{page}");
        assert_serves_the_build(lab, commit);
    }
    paste(lab, &block_with("scrimp run"));
    assert!(paste(lab, &block_with("journalctl")).contains("web-2 shop["));

    lab.set_dns(&format!("blog.{DOMAIN}"), PUBLIC);
    paste(lab, &block_with("Add a blog"));
    wait_for_page(lab, "https://blog.example.com/", "Hello from the blog");
}

/// Returns the only block of the deploy guide that contains `text`.
fn block_with(text: &str) -> [Block; 1] {
    let mut guide = blocks(DEPLOY);
    guide.retain(|block| block.script.contains(text));
    guide.try_into().unwrap()
}

/// Checks that each backend has the file that the build makes from this commit, and that visitors get it.
fn assert_serves_the_build(lab: &Lab, commit: &str) {
    let checksum = lab.run("laptop", &format!("test ! -e shop/static; git -C shop show {commit}:shop.py | cksum"));
    let built = format!("{} shop.py\n", checksum.trim());
    for (backend, _) in BACKENDS {
        assert_eq!(lab.run(backend, "scrimp run shop -- cat static/version"), built);
    }
    assert_eq!(run(lab, "laptop", "get /static/version"), built);
}

/// Returns the value of `API_KEY` in the newest process of `user`, for each backend.
fn secrets_of(lab: &Lab, user: &str) -> [String; 2] {
    let script =
        format!(r"tr '\0' '\n' < /proc/$(pgrep -nu {user})/environ > /tmp/said; sed -n s/^API_KEY=//p /tmp/said");
    BACKENDS.map(|(backend, _)| lab.run(backend, &script))
}
