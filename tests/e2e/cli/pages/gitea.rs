//! Installs, backs up, upgrades and restores the real Gitea, by guides/gitea.md.

use std::fs;
use std::os::unix::fs::symlink;

use support::require;
use support::systemd::{Lab, RELEASE};

use super::fleet::run;
use super::{BACKENDS, Block, DOMAIN, FIRST_SITE, INIT, LB, PUBLIC, blocks, boot_laptop, empty_machines, paste};

const GUIDE: &str = include_str!("../../../../deploy/docs/guides/gitea.md");
const OLD_VERSION: &str = "1.25.4";
const NEW_VERSION: &str = "1.25.5";

/// Makes a repository in Gitea's database, and pushes a commit to it.
const FIRST_PUSH: &str = r#"
wait_for 'get /api/healthz'
get /api/v1/user/repos --netrc -d name=notes -o /dev/null
git clone -q "https://$DOMAIN/alice/notes"
git -C notes commit -q --allow-empty -m 'Before the backup'
git -C notes push -q origin HEAD"#;

/// Pushes another commit. That runs the repository's hooks, which have the path of the release.
const SECOND_PUSH: &str = "
git -C notes commit -q --allow-empty -m 'After the upgrade'
git -C notes push -q origin HEAD";

/// Prints Gitea's version, and the commits of a new clone.
const STATE: &str = r#"
wait_for 'get /api/healthz > /tmp/said 2>&1'
get /api/v1/version | cut -d '"' -f 4
rm -rf copy
git clone -q "https://$DOMAIN/alice/notes" copy
git -C copy log --reverse --format=%s"#;

#[test]
#[ignore = "interop: needs gitea, and root for systemd"]
fn data_survives_an_upgrade_and_a_restore() {
    let lab = tutorial_cluster();
    let [install, backup, upgrade, restore] = guide_with_local_downloads(&lab);
    let on_laptop = |script: &str| run(&lab, "laptop", &format!("DOMAIN=git.$DOMAIN\n{script}"));

    let output = paste(&lab, &[install]);
    let (_, rest) = output.split_once("password is '").unwrap();
    let (password, _) = rest.split_once('\'').unwrap();
    on_laptop(&format!("echo 'default login alice password {password}' > .netrc{FIRST_PUSH}"));
    paste(&lab, &[backup]);

    let output = paste(&lab, &[upgrade]);
    assert!(output.contains("the old program had to stop first"));
    on_laptop(SECOND_PUSH);
    assert_eq!(on_laptop(STATE), format!("{NEW_VERSION}\nBefore the backup\nAfter the upgrade\n"));

    // A backup that is cut short must stop the restore before it touches the running site.
    on_laptop("head -c 5000 ~/gitea-*.tar.gz > ~/cut && mv ~/cut ~/gitea-9999.tar.gz");
    assert!(lab.try_run("laptop", &restore.script).is_err());
    assert_eq!(on_laptop(STATE), format!("{NEW_VERSION}\nBefore the backup\nAfter the upgrade\n"));
    on_laptop("rm ~/gitea-9999.tar.gz");

    paste(&lab, &[restore]);
    assert_eq!(on_laptop(STATE), format!("{OLD_VERSION}\nBefore the backup\n"));
}

/// Follows the tutorial until one backend has joined, but starts no Postgres. Gitea's subdomain gets no renewal.
fn tutorial_cluster() -> Lab {
    let lab = empty_machines(&BACKENDS[..1]);
    lab.set_dns(&format!("git.{DOMAIN}"), PUBLIC);
    boot_laptop(&lab);

    let mut tutorial = blocks(FIRST_SITE);
    for block in &mut tutorial {
        block.script = block.script.replace(" 10.0.0.12", "");
    }

    paste(&lab, &tutorial[..1]);
    lab.run(LB, INIT);
    paste(&lab, &tutorial[2..3]);
    lab
}

/// Puts both versions of Gitea on the lab's web server, and returns the guide's blocks, which download them from there.
fn guide_with_local_downloads(lab: &Lab) -> [Block; 4] {
    for (version, tool) in [(OLD_VERSION, "gitea-old"), (NEW_VERSION, "gitea")] {
        let directory = lab.release().join("gitea").join(version);
        fs::create_dir_all(&directory).unwrap();
        let binary = require::tool(&format!("{tool}/bin/gitea"));
        symlink(binary, directory.join(format!("gitea-{version}-linux-amd64"))).unwrap();
    }

    let mut guide = blocks(GUIDE);
    guide[0].script = guide[0].script.replace("https://dl.gitea.com", RELEASE);
    guide.try_into().unwrap()
}
