//! Upgrades and downgrades a cluster between the oldest compatible build and this one, with real packages and under load.

use support::systemd::Lab;
use support::{program, require};

use super::fleet::{add_second_balancer, run, shop_on};
use super::{BACKENDS, LB, boot_machines};

const BALANCERS: [&str; 2] = ["lb", "lb-2"];
const WEB: &str = BACKENDS[0].0;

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
/// Checks that the service runs the installed program.
const IS_INSTALLED: &str = r#"systemctl show -P MainPID scrimp-lb scrimp-backend | grep '[1-9]' | while read -r pid; do [ "/proc/$pid/exe" -ef /usr/bin/scrimp ]; done"#;

#[test]
#[ignore = "long: needs the first release, and root for systemd"]
fn two_versions_share_a_cluster() {
    let lab = Lab::with_release_of(require::tool("first-release/scrimp").to_str().unwrap());
    let lab = shop_on(boot_machines(lab, &BACKENDS), 2);
    add_second_balancer(&lab);
    let (new, all) = (lab.pack(&program()), ["lb", "lb-2", "web-1", "web-2"]);
    for machine in all {
        lab.copy(machine, &lab.release(), "/root/old");
        lab.copy(machine, &new, "/root/new");
    }
    lab.run(LB, "scrimp revoke web-2");
    run(&lab, "laptop", &format!("{VISIT}; wait_for visit; repeat visit"));
    let serials = run(&lab, "laptop", SERIALS);
    let programs = || lab.run(WEB, "pgrep -o gunicorn; pgrep -u shop -of jobs.sh");
    let first_programs = programs();

    // Balancers and backends each go first, in both directions. `lb` has the database.
    let rounds = [
        ("new", ["lb", "lb-2", "web-1", "web-2"]),
        ("old", ["web-2", "web-1", "lb-2", "lb"]),
        ("new", ["web-2", "web-1", "lb-2", "lb"]),
        ("old", ["lb", "lb-2", "web-1", "web-2"]),
    ];
    for (version, order) in rounds {
        for machine in order {
            println!("== {machine} gets the {version} version");
            run(&lab, machine, &format!("dpkg -i /root/{version}/*.deb; {IS_INSTALLED}"));
            run(
                &lab,
                "laptop",
                "before=$(wc -l < /tmp/done); wait_for '[ $(wc -l < /tmp/done) -gt $((before + 10)) ]'",
            );
            BALANCERS.iter().for_each(|balancer| drop(run(&lab, balancer, IS_WELL)));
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
