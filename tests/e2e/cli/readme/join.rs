//! Machines that join a cluster with `scrimp join`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::thread::sleep;
use std::time::{Duration, Instant};

use support::hosts::GOSSIP_PORT;
use support::node::clock_one_hour_back;
use support::{PATIENCE, eventually, eventually_within, promise};

use super::{Machines, host};

/// Promised time from the start of `scrimp join` to the first request that the new machine serves.
const SERVING_WITHIN: Duration = Duration::from_secs(15);

const LB: &str = "10.0.0.1";
const LB_2: &str = "10.0.0.2";
const WEB: &str = "10.0.0.11";

/// Starts a balancer on the first machine.
fn cluster() -> Machines {
    let mut machines = Machines::new(&[LB, LB_2, WEB]);
    machines.run(LB, "scrimp keygen /etc/scrimp/cluster.key").unwrap();
    start_balancer(&mut machines);
    machines
}

fn start_balancer(machines: &mut Machines) {
    machines.start(LB, "scrimp lb");
    eventually("the balancer has started", || machines.run(LB, "scrimp members").is_some());
}

fn invite(machines: &Machines, arguments: &str) -> String {
    let line = machines.run(LB, &format!("scrimp invite {arguments}")).unwrap();
    assert!(line.starts_with("scrimp join scrimp1-") && line.lines().count() == 1, "{line}");
    line.trim().to_owned()
}

/// Runs a command that must fail with this message.
fn refuse(machines: &Machines, machine: &str, line: &str, expected: &str) {
    let output = machines.output(machine, line);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(expected), "{line}: {error}");
}

/// Makes a machine drop all packets to its gossip port.
fn close(machines: &Machines, machine: &str, protocol: &str) {
    machines.lab.filter(host(machine), &[format!("{protocol} dport {GOSSIP_PORT} drop")]);
}

fn wait_answer(machines: &Machines, balancer: &str) {
    let context = || fs::read_to_string(machines.log(WEB)).unwrap_or_default();
    let request = format!("curl -sf -m 2 -H 'Host: example.com' http://{balancer}/");
    eventually_within(PATIENCE, &format!("{balancer} passes requests to the new machine"), context, || {
        machines.run(WEB, &request).filter(|answer| answer.contains("the-app"))
    });
}

#[test]
#[ignore = "needs namespaces and curl"]
fn invited_machines_serve_within_15_s() {
    let mut machines = cluster();
    machines.start(WEB, "scrimp demo-app --listen 0.0.0.0:8080 --name the-app");
    let line = invite(&machines, "");
    let began = Instant::now();
    machines.start(WEB, &format!("{line} --app web:8080,domain=example.com,health=/up"));
    wait_answer(&machines, LB);
    promise::time("from `scrimp join` to the first request", began.elapsed(), SERVING_WITHIN);
    let directory = |machine: &str| machines.directory.join(machine).join("etc/scrimp");
    let mode = |file: &str| directory(WEB).join(file).metadata().unwrap().permissions().mode() & 0o777;
    assert!([0o600, 0o640].contains(&mode("cluster.key")));
    assert_eq!(mode("config.toml"), 0o644);

    // A used invitation is rejected and reveals no secret. A new one adds another balancer.
    let used = "refuses this invitation: it was used before, by ";
    refuse(&machines, LB_2, &format!("{line} --lb"), used);
    assert!(!directory(LB_2).exists());
    let line = invite(&machines, "--lb --for 10m");
    machines.start(LB_2, &format!("{line} --lb"));
    wait_answer(&machines, LB_2);
}

#[test]
#[ignore = "needs namespaces, curl, nft and faketime"]
fn join_names_what_is_in_the_way() {
    support::use_debug_build();
    let mut machines = cluster();
    let expired = invite(&machines, "--for 1s");
    let (line, second) = (invite(&machines, ""), invite(&machines, ""));
    let app = "--app web:8080,domain=example.com";
    let changed = format!("{}{}", &line[..line.len() - 1], if line.ends_with('A') { 'B' } else { 'A' });
    refuse(&machines, WEB, &format!("{changed} {app}"), "copy all that");
    refuse(&machines, WEB, &format!("{line} --app web:8080,domian=example.com"), "domian");
    close(&machines, LB, "tcp");
    let closed = "10.0.0.1:7377 does not respond: if the balancer there is up, allow TCP and UDP port 7377";
    refuse(&machines, WEB, &format!("{line} {app}"), closed);
    close(&machines, LB, "udp");
    sleep(Duration::from_secs(1));
    refuse(&machines, WEB, &format!("{expired} {app}"), "it has expired 1 min ago");

    // None of the failed attempts has used up the invitation.
    let clock = clock_one_hour_back();
    let clock: Vec<String> = clock.iter().map(|(name, value)| format!("{name}='{value}'")).collect();
    machines.start(WEB, &format!("env {} {line} {app}", clock.join(" ")));
    let log = || fs::read_to_string(machines.log(WEB)).unwrap_or_default();
    eventually_within(PATIENCE, "the closed port is named", log, || {
        log().contains("it responds over TCP but not over UDP. What to do: allow UDP port 7377").then_some(())
    });
    assert!(log().contains("the clock of this machine is 60 min behind that of the balancer"));
    let configured = "/etc/scrimp/config.toml exists, so this machine is configured already";
    refuse(&machines, WEB, &format!("{second} {app}"), configured);

    // A restart of the balancer invalidates its invitations.
    machines.running[0].0.kill().unwrap();
    machines.running[0].0.wait().unwrap();
    refuse(&machines, LB_2, &format!("{second} --lb"), "10.0.0.1:7377 refuses connections");
    machines.lab.filter(host(LB), &[]);
    start_balancer(&mut machines);
    refuse(&machines, LB_2, &format!("{second} --lb"), "or the balancer was restarted");
}

#[test]
#[ignore = "needs namespaces and curl"]
fn second_balancer_gets_the_settings_but_no_secret() {
    const ALLOW: &str = "allow = [{domains = [\"example.com\"]}]";
    let mut machines = cluster();
    let file = |machine: &str| machines.directory.join(machine).join("etc/scrimp/config.toml");
    let (first, second, third) = (file(LB), file(LB_2), file(WEB));
    let restart = |machines: &mut Machines, settings: &str| {
        machines.running.clear();
        fs::write(&first, settings).unwrap();
        start_balancer(machines);
    };
    let acme = "[lb.acme]\nauthority = \"https://10.0.0.1:1/acme\"\n";
    restart(&mut machines, acme);
    // The invitation has the settings of the last reload.
    let alerts = "[lb.alerts]\nwebhook = \"http://10.0.0.1:1/my-topic\"\n";
    fs::write(&first, format!("[lb]\n{ALLOW}\nhsts = \"1m\"\nworkers = 1\n{acme}{alerts}")).unwrap();
    machines.run(LB, "scrimp reload").unwrap();
    machines.start(LB_2, "scrimp demo-app --listen 0.0.0.0:8080 --name the-app");
    machines.start(LB_2, &format!("{} --lb --app web:8080,domain=example.com", invite(&machines, "--lb")));
    wait_answer(&machines, LB);
    wait_answer(&machines, LB_2);
    let written = fs::read_to_string(second).unwrap();
    for line in [ALLOW, "hsts = \"max-age=60\"", "authority = \"https://10.0.0.1:1/acme\""] {
        assert!(written.contains(line), "{written}");
    }
    assert!(["workers", "my-topic"].iter().all(|word| !written.contains(word)), "{written}");
    let log = fs::read_to_string(machines.log(LB_2)).unwrap();
    assert!(log.contains("Copy these settings from the other balancer: lb.alerts.webhook\n"), "{log}");

    // A balancer that cannot start without a secret says so.
    machines
        .run(LB, "umask 077 && printf 'customer\\nc2NyaW1wIHNjcmltcCBzY3JpbXAgc2NyaW1w\\n' > /etc/scrimp/eab")
        .unwrap();
    machines.run(LB, "umask 077 && echo hmac-sha256:key:c2NyaW1w > /etc/scrimp/dns.token").unwrap();
    let dns = "[lb.dns]\nprovider = \"rfc2136\"\nnames = []\n";
    let local = "token = \"dns.token\"\nendpoint = \"10.0.0.1:1\"\n";
    restart(&mut machines, &format!("[lb.acme]\nauthority = \"zerossl\"\neab = \"/etc/scrimp/eab\"\n{dns}{local}"));
    let line = invite(&machines, "--lb");
    refuse(&machines, WEB, &format!("{line} --lb --app web:auto -- true"), "the program needs a user of its own");
    refuse(&machines, WEB, &format!("{line} --lb"), "correct this, then start the services");
    let written = fs::read_to_string(third).unwrap();
    for key in ["lb.acme.eab", "lb.dns.token", "lb.dns.endpoint"] {
        assert!(written.contains(&format!("# Copy {key} from another balancer.")), "{written}");
    }
    assert!(written.contains(dns), "{written}");
}
