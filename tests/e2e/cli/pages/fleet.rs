//! The daily tasks and the faults of a Django site with a worker and Postgres, by the guides.

use std::time::{Duration, Instant};

use support::systemd::{Lab, RELEASE};
use support::{promise, require, short_or_full};

use super::{BACKENDS, Block, DOMAIN, FIRST_SITE, LB, blocks, boot_laptop, empty_machines, old_script, paste};

const DJANGO: &str = include_str!("../../../../deploy/docs/guides/django.md");
const DATABASE: &str = include_str!("../../../../deploy/docs/guides/database.md");
const REPLACE: &str = include_str!("../../../../deploy/docs/guides/replace-backend.md");
const CLOUD_INIT: &str = include_str!("../../../../deploy/cloud/cloud-init.yaml");
const WEB: &str = BACKENDS[0].0;

/// Commits a release with a database migration and a rule that blocks `/admin`.
const SECOND_RELEASE: &str = r#"cd ~/shop
echo 'INSTALLED_APPS += ["django.contrib.sites"]' >> shop/settings.py
printf '[[app.rule]]\npath = "/admin"\nclients = "none"\n' >> scrimp.toml
git commit -am Second"#;
/// Checks that the second release serves.
const IS_PROTECTED: &str =
    "wait_for 'get / && get /static/admin/css/base.css -o /dev/null'; ends_with 22 403 get /admin/login/";

/// Runs a script with the functions of `fleet.sh`.
#[track_caller]
pub(super) fn run(lab: &Lab, machine: &str, script: &str) -> String {
    let output = lab.run(machine, &format!("DOMAIN={DOMAIN}\n{}\n{script}", include_str!("fleet.sh")));
    println!("== on {machine}\n{output}");
    output
}

/// Follows the guides up to a site on one or two backends.
pub(super) fn shop(backends: usize) -> Lab {
    let lab = empty_machines(&BACKENDS[..backends]);
    boot_laptop(&lab);
    start_shop(&lab, &shop_guide(backends));
    lab
}

/// Joins the balancer `lb-2` at 10.0.0.2.
pub(super) fn add_second_balancer(lab: &Lab) {
    lab.create("lb-2", &["10.0.0.2", "198.18.0.2"]);
    let invitation = lab.run(LB, "scrimp invite --lb 2> /dev/null | grep -o 'scrimp1-[^ ]*'");
    lab.run("lb-2", &format!("curl -fsSL {RELEASE}/install.sh | sh; scrimp join {} --lb", invitation.trim()));
}

/// Returns the blocks that lead from empty machines to the site of the Django guide.
pub(super) fn shop_guide(backends: usize) -> Vec<Block> {
    let mut guide: Vec<_> = blocks(FIRST_SITE).into_iter().take(3).chain(blocks(DJANGO)).collect();
    for block in guide.iter_mut().filter(|_| backends == 1) {
        block.script = block.script.replace(" 10.0.0.12", "");
    }
    guide
}

/// Pastes the blocks of [`shop_guide`].
pub(super) fn start_shop(lab: &Lab, guide: &[Block]) {
    require::file("/usr/bin/django-admin", "python3-django");
    require::file("/usr/bin/pg_ctlcluster", "postgresql");
    assert!(paste(lab, guide).contains("0 customers"));
}

#[test]
#[ignore = "interop: needs root for systemd"]
fn site_of_the_old_script_moves_to_releases_and_reaches_a_replacement() {
    let lab = old_script::shop(empty_machines(&BACKENDS), 2);
    old_script::prepare_for_releases(&lab);
    let output = run(
        &lab,
        "laptop",
        &format!("{SECOND_RELEASE}; repeat get /; sh ~/deploy .; stop; diff /dev/null /tmp/failed"),
    );
    assert_eq!(output.matches("Applying sites.0001_initial").count(), 1);
    old_script::assert_is_refused(&lab);
    run(&lab, "laptop", IS_PROTECTED);

    let commit = lab.run("laptop", "git -C shop rev-parse HEAD");
    let release = lab.run(WEB, &format!("cd /srv/shop/releases; ls -d 1-{}-*", &commit[..7]));
    let view: serde_json::Value = serde_json::from_str(&lab.run(LB, "scrimp apps --json")).unwrap();
    let nodes =
        BACKENDS.map(|(node, _)| serde_json::json!({"node": node, "state": "running", "release": release.trim()}));
    assert_eq!(view["workers"], serde_json::json!([{"name": "jobs", "nodes": nodes}]));
    let files = view["apps"].as_array().unwrap().iter().find(|app| app["name"] == "shop-static").unwrap();
    assert_eq!(files["backends"][0]["release"], release.trim());

    let began = Instant::now();
    let output = lab.run("laptop", "sh deploy shop");
    promise::time("an unchanged deploy", began.elapsed(), Duration::from_secs(2));
    assert!(output.contains("shop: unchanged: release 1 "), "{output}");

    lab.power_off("web-2");
    lab.create("new", &["10.0.0.13"]);
    let guide = blocks(REPLACE);
    assert!(guide[0].script.lines().count() <= 5);
    paste(&lab, &guide[..1]);
    run(&lab, "new", "wait_for '[ -e /etc/scrimp/sites.d/shop.toml ]'");

    // The site survives the loss of web-1, but a worker that was added only there does not.
    run(&lab, WEB, "scrimp add mail --user shop --directory / -- sleep 1000");
    run(&lab, LB, "wait_for 'scrimp status > /tmp/said'; collect_alerts");
    lab.power_off(WEB);
    run(
        &lab,
        LB,
        "wait_for 'grep \"no machine runs the worker mail: web-1 is down\" /tmp/alerts'; scrimp revoke web-1",
    );
    run(&lab, "laptop", IS_PROTECTED);
    assert_eq!(run(&lab, LB, "grep -iv resolved /tmp/alerts").lines().count(), 1);

    paste(&lab, &guide[1..]);
    lab.run("new", "! pgrep -u shop");
}

#[test]
#[ignore = "interop: needs root for systemd"]
fn refused_or_failed_deploy_leaves_the_old_site() {
    let lab = old_script::shop(empty_machines(&BACKENDS[..1]), 1);
    run(&lab, WEB, include_str!("failed_deploys.sh"));

    // Deleting the site sends no alert. One about the site would arrive before that of the later drill.
    run(&lab, LB, "wait_for 'scrimp status > /tmp/said'; collect_alerts");
    run(&lab, WEB, DELETE);
    run(&lab, LB, "scrimp status; scrimp add drill --app drill:8099,domain=drill.internal,backend=127.0.0.1");
    let alerts = run(&lab, LB, "wait_for 'grep -q drill.internal /tmp/alerts'; cat /tmp/alerts");
    assert!(alerts.lines().count() == 1 && !alerts.contains(DOMAIN), "{alerts}");
}

const DELETE: &str = r#"
scrimp delete shop
[ -z "$(ls -A /etc/scrimp/sites.d; pgrep -u shop || true)" ]
ends_with 0 '^shop: unchanged$' scrimp delete shop
: > /etc/scrimp/sites.d/shop.toml
ends_with 0 '^shop: deleted$' scrimp delete shop"#;

/// The steps of a deploy. Each has a pattern for a line of the deploy's output or of its strace log, and the number of
/// the `rename` call that completes the step.
const STEPS: [(&str, u8); 8] = [
    ("/run/scrimp-deploy/shop.toml", 3),
    ("running python3", 4),
    ("process [0-9]+|smoke test|on trial", 4),
    ("the new program gets the requests", 4),
    ("the new worker jobs", 4),
    ("tmp.*sites.d/.shop.*env.*= 0", 4),
    ("sites.d/shop.toml.*= 0", SAVED),
    ("sites.d/shop.env.*= 0", 6),
];
/// The number of the `rename` call with which a deploy saves the site.
const SAVED: u8 = 5;

/// Interrupts one deploy at each of these steps: by a power cut if the flag is true, otherwise by SIGKILL.
fn interrupt(faults: impl IntoIterator<Item = ((&'static str, u8), bool)>) {
    require::program("strace");
    let lab = old_script::shop(empty_machines(&BACKENDS[..1]), 1);
    run(&lab, WEB, "release r0; deploy r0");
    for (old, ((text, renames), is_power_cut)) in faults.into_iter().enumerate() {
        let new = old + 1;
        run(&lab, WEB, &format!("release r{new}; deploy_until r{new} '{text}' {renames}"));
        if is_power_cut {
            lab.power_off(WEB);
            lab.power_on(WEB);
        } else {
            lab.run(WEB, "pkill -KILL -f '^scrimp deploy'");
        }
        let kept = if renames >= SAVED { new } else { old };
        run(&lab, WEB, &format!("runs_only r{kept}; deploy r{new}; runs_only r{new}"));
        assert_eq!(lab.run(WEB, "ls -A /etc/scrimp/sites.d"), "shop.env\nshop.toml\n");
    }
}

#[test]
#[ignore = "long: needs root for systemd"]
fn killed_deploy_leaves_one_whole_site() {
    let all = STEPS.map(|step| (step, false));
    interrupt(short_or_full(vec![all[4], (STEPS[6], true)], all.to_vec()));
}

#[test]
#[ignore = "long: reboots eight times; needs root for systemd"]
fn power_cut_in_a_deploy_leaves_one_whole_site() {
    interrupt(STEPS.map(|step| (step, true)));
}

#[test]
#[ignore = "long: boots four machines; needs root for systemd"]
fn move_of_the_database_keeps_each_acknowledged_row() {
    let lab = shop(1);
    lab.create("db-2", &["10.0.0.21"]);
    lab.run("db-2", &format!("curl -fsSL {RELEASE}/install.sh | sh"));
    run(&lab, LB, "sql 'SET ROLE shop; CREATE TABLE orders (id uuid DEFAULT gen_random_uuid())'; collect_alerts");
    let insert = "INSERT INTO orders DEFAULT VALUES RETURNING id";
    run(&lab, WEB, &format!("repeat psql -qAt postgresql://shop:CHANGE-ME@127.0.0.1/shop -c '{insert}'"));
    let guide = blocks(DATABASE);
    paste(&lab, &guide[..2]);
    run(&lab, LB, "wait_for 'grep \"lb has the database db\" /tmp/alerts'");
    paste(&lab, &guide[2..]);
    run(&lab, WEB, "before=$(wc -l < /tmp/done); wait_for '[ $(wc -l < /tmp/done) -gt $((before + 5)) ]'; stop; get /");
    let (acknowledged, stored) = (lab.run(WEB, "cat /tmp/done"), run(&lab, "db-2", "sql 'SELECT id FROM orders'"));
    assert_eq!(acknowledged.lines().find(|row| !stored.contains(row)), None);
    run(&lab, LB, "wait_for 'scrimp status > /tmp/said'");
}

/// Runs the stages of cloud-init with the user data in /root. The lab's machines have a network and users already.
const FIRST_BOOT: &str = r#"
mkdir -p /etc/cloud /var/lib/cloud/seed/nocloud
mv user-data /var/lib/cloud/seed/nocloud/
echo 'instance-id: spot' > /var/lib/cloud/seed/nocloud/meta-data
echo '{datasource_list: [NoCloud], network: {config: disabled}, system_info: {distro: debian}, cloud_init_modules: [write-files],
  cloud_config_modules: [runcmd], cloud_final_modules: [package-update-upgrade-install, scripts-user]}' > /etc/cloud/cloud.cfg
for stage in 'init --local' init 'modules --mode config' 'modules --mode final'; do
    PYTHONPATH=/opt/cloud/usr/lib/python3/dist-packages timeout 200 /opt/cloud/usr/bin/cloud-init $stage
done
nft list table inet scrimp"#;

#[test]
#[ignore = "long: needs cloud-init, and root for systemd"]
fn backend_from_cloud_init_fetches_the_current_release() {
    let lab = shop(1);
    run(&lab, "laptop", &format!("{SECOND_RELEASE}; sh ~/deploy ."));
    lab.power_off(WEB);
    let invitation = lab.run(LB, &format!("scrimp invite --reusable web-spot --domain {DOMAIN} --use db 2>/dev/null"));
    let data = CLOUD_INIT.replace("INVITATION", invitation.trim()).replace("INSTALL-URL", RELEASE);
    lab.create("spot", &["10.0.0.13"]);
    lab.copy("spot", &require::tool("cloud-init"), "/opt/cloud");
    run(&lab, "spot", &format!("cat > user-data <<'DATA'\n{data}DATA{FIRST_BOOT}"));
    run(&lab, "laptop", IS_PROTECTED);
}

#[test]
#[ignore = "benchmark: needs root for systemd"]
fn cluster_in_use_takes_little_memory() {
    let lab = shop(2);
    // The guides have made three applications: Django, its static files and Postgres.
    let domains = ["blog", "docs", "help", "news", "wiki"].map(|name| {
        let domain = format!("{name}.{DOMAIN}");
        lab.set_dns(&domain, super::PUBLIC);
        let renew = format!("ssh root@{LB} scrimp invite --renew {WEB} --domain {domain} | scrimp join --renew");
        let page = format!("mkdir /srv/{name}; seq 5000 > /srv/{name}/index.html");
        run(
            &lab,
            WEB,
            &format!("{renew}; {page}; scrimp add {name} --app {name}:auto,domain={domain},files=/srv/{name}"),
        );
        domain
    });
    for domain in domains.iter().map(String::as_str).chain([DOMAIN]) {
        let load = "h2load -c 8 -n 1000 -H 'accept-encoding: gzip, br, zstd' https://$DOMAIN/";
        let output = run(&lab, "laptop", &format!("DOMAIN={domain}; wait_for 'get / -o /dev/null'; {load}"));
        assert!(output.contains("status codes: 1000 2xx"));
    }
    lab.run(LB, "scrimp status; scrimp apps");
    // The proportional set size counts the pages of the binary once for all processes.
    let sum = "for pid in $(pgrep -x scrimp); do cat /proc/$pid/smaps_rollup; done | awk '/^Pss:/ { sum += $2 } END { print sum }'";
    for machine in ["lb", WEB, "web-2"] {
        let kib: f64 = lab.run(machine, sum).trim().parse().unwrap();
        promise::at_most(&format!("memory of scrimp on {machine}"), kib * 1024.0 / 1e6, 36.0, "MB");
    }
}
