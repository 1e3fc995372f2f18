//! Upgrades and downgrades a cluster between the oldest compatible build and this one, with real packages and under load.

use std::process::Command;

use support::systemd::Lab;
use support::{program, require, test_seed};

use super::fleet::{add_second_balancer, run};
use super::{BACKENDS, LB, boot_machines, old_script};

const BALANCERS: [&str; 2] = ["lb", "lb-2"];
const WEB: &str = BACKENDS[0].0;
/// The backend that must stay out of the cluster with each version.
const REVOKED: &str = BACKENDS[1].0;

/// Requests a page that needs the database from both balancers.
const VISIT: &str = "visit() { get / && get / --connect-to ::10.0.0.2:; }";
/// Prints the serial number of each balancer's certificate.
const SERIALS: &str = "for at in 1 2; do openssl s_client -connect 10.0.0.$at:443 -servername $DOMAIN < /dev/null 2> /dev/null | openssl x509 -noout -serial; done";
/// Checks that a balancer has no problem, reaches `web-1` through the tunnel, and sees the worker running.
const IS_WELL: &str = r#"wait_for 'scrimp status > /tmp/said'
scrimp apps --json | python3 -c 'import json, sys
view = json.load(sys.stdin)
shop = next(app for app in view["apps"] if app["name"] == "shop")
assert [(one["node"], one["via"]) for one in shop["backends"]] == [("web-1", "tunnel")], shop
assert [one["state"] for one in view["workers"][0]["nodes"]] == ["running"], view["workers"]'"#;
/// Waits until a node has declared all other members down.
const IS_ALONE: &str = r#"is_alone() { scrimp members --json | tee /tmp/said | python3 -c 'import json, sys
members = json.load(sys.stdin)["members"]
sys.exit(sum(one["state"] in ("alive", "suspect") for one in members) != 1)'; }
wait_for is_alone"#;
/// Checks that the service runs the installed program.
const IS_INSTALLED: &str = r#"systemctl show -P MainPID scrimp-lb scrimp-backend | grep '[1-9]' | while read -r pid; do [ "/proc/$pid/exe" -ef /usr/bin/scrimp ]; done"#;

/// Returns the version number that a build of scrimp prints.
fn version_of(program: &str) -> String {
    let output = Command::new(program).arg("--version").output().unwrap();
    let line = String::from_utf8(output.stdout).unwrap();
    line.split_whitespace().nth(1).unwrap().to_owned()
}

/// Waits until both balancers list `machine` with this version number.
fn wait_for_version(lab: &Lab, machine: &str, number: &str) {
    let script = format!(
        r#"has_version() {{ scrimp members --json | tee /tmp/said | python3 -c 'import json, sys
members = json.load(sys.stdin)["members"]
versions = {{one["version"] for one in members if one["name"] == "{machine}" and one["state"] == "alive"}}
sys.exit(versions != {{"{number}"}})'; }}
wait_for has_version"#
    );
    for balancer in BALANCERS {
        run(lab, balancer, &script);
    }
}

#[test]
#[ignore = "long: needs the first release, and root for systemd"]
fn packages_of_two_versions_share_a_cluster() {
    let mut random = fastrand::Rng::with_seed(test_seed());
    let old_program = require::tool("first-release/scrimp").display().to_string();
    let old_number = version_of(&old_program);
    let new_number = version_of(&program());
    assert_ne!(old_number, new_number, "raise the version in Cargo.toml");

    // The guide puts the database on the balancer `lb`.
    let lab = Lab::with_release_of(&old_program);
    let lab = old_script::shop(boot_machines(lab, &BACKENDS), 2);
    add_second_balancer(&lab);
    let (new, all) = (lab.pack(&program()), ["lb", "lb-2", "web-1", "web-2"]);
    for machine in all {
        lab.copy(machine, &lab.release(), "/root/old");
        lab.copy(machine, &new, "/root/new");
    }

    // A backend that still counts on its balancers refuses an upgrade whose new process cannot reach them.
    lab.run(LB, &format!("scrimp revoke {REVOKED}"));
    run(&lab, REVOKED, IS_ALONE);

    run(&lab, "laptop", &format!("{VISIT}; wait_for visit; repeat visit"));
    let serials = run(&lab, "laptop", SERIALS);
    let programs = || lab.run(WEB, "pgrep -o gunicorn; pgrep -u shop -of jobs.sh");
    let first_programs = programs();

    // Upgrade all machines and downgrade them again, twice. Each round has a random order.
    for (version, number) in [("new", &new_number), ("old", &old_number)].repeat(2) {
        let mut order = all;
        random.shuffle(&mut order);
        println!("== order for the {version} version: {order:?}");

        for machine in order {
            println!("== {machine} gets the {version} version");
            run(&lab, machine, &format!("dpkg -i /root/{version}/*.deb; {IS_INSTALLED}"));
            run(
                &lab,
                "laptop",
                "before=$(wc -l < /tmp/done); wait_for '[ $(wc -l < /tmp/done) -gt $((before + 10)) ]'",
            );
            BALANCERS.iter().for_each(|balancer| drop(run(&lab, balancer, IS_WELL)));
            if machine != REVOKED {
                wait_for_version(&lab, machine, number);
            }
        }
    }
    assert_eq!(programs(), first_programs);
    // This deploy has old balancers, a new backend and an old launcher.
    lab.run(WEB, "dpkg -i /root/new/*.deb");
    run(&lab, WEB, "release next; deploy next; runs_only next");
    // Read the journals of the other machines, which have the cause if a visitor has seen an error.
    for machine in [WEB, LB, "lb-2"] {
        run(&lab, machine, "journalctl -o short-precise -u 'scrimp-*'");
    }
    run(&lab, "laptop", "stop; diff /dev/null /tmp/failed");

    // Each version starts from the files of the other, without a running balancer.
    for version in ["new", "old"] {
        for command in
            ["systemctl stop scrimp-lb", &format!("dpkg -i /root/{version}/*.deb; systemctl start scrimp-lb")]
        {
            BALANCERS.iter().for_each(|balancer| drop(lab.run(balancer, command)));
        }
        run(&lab, "laptop", &format!("{VISIT}; wait_for visit"));
        BALANCERS.iter().for_each(|balancer| drop(run(&lab, balancer, IS_WELL)));
        assert_eq!(run(&lab, "laptop", SERIALS), serials, "a certificate was ordered again");
    }
}
