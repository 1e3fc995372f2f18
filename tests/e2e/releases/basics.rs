//! Each daily task with a release once, and its most likely failure.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;
use support::Running;

use super::world::{LB, World};

const BACKENDS: [&str; 2] = ["web-1", "web-2"];

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn deploy_with_a_build_reaches_both_backends_and_migrates_once() {
    let world = World::with_backends(&BACKENDS);
    world.run(LB, "scrimp releases").expect(0, &["no releases"]);
    world.run(LB, "scrimp releases shop").expect(1, &["shop has no release"]);

    world.laptop.deploy("").expect(0, &["web-1 runs the migration", "shop: release 1 ", "runs on web-1, web-2"]);
    world.wait_for_pages("v1 none", &BACKENDS);
    assert_eq!(world.migrations(), 1);

    let commit = world.laptop.commit("v2");
    world.under_load(|| {
        world.laptop.deploy("").expect(0, &[&format!("shop: release 2 (commit {})", &commit[..12])]);
    });
    assert!(world.pages().iter().all(|page| page.starts_with("v2 ")), "status 0 came too early");
    assert_eq!(world.migrations(), 2);

    let site = world.site();
    let newest = &site["releases"][0];
    assert_eq!((&site["current"], &newest["commit"]), (&json!(2), &json!(commit)));
    assert_eq!((&newest["change"], &newest["machines"]), (&json!("code"), &json!(BACKENDS)));
    world.run(LB, "scrimp releases").expect(0, &["shop: release 2 is current", "ada", "first release"]);
    world.run("web-1", "scrimp releases").expect(1, &["run this command on a balancer"]);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn variables_change_without_code_and_return_with_a_rollback() {
    let world = World::with_backends(&BACKENDS);
    world.laptop.write("shop.env", "GREETING=secret-one\nOTHER=secret-same\n");
    let mut said = world.laptop.deploy("").expect(0, &[]);
    said += &world.run(LB, "scrimp rollback shop").expect(1, &["no release before the current one"]);

    // Only --env applies the file, and it deploys no code.
    world.laptop.write("shop.env", "GREETING=secret-two\nOTHER=secret-same\n");
    world.laptop.commit("v2");
    said += &world.laptop.deploy("").expect(0, &["shop.env differs from the cluster's variables in GREETING."]);
    world.wait_for_pages("v2 secret-one", &BACKENDS);
    world.laptop.commit("v3");
    said += &world.laptop.deploy("--env").expect(0, &["shop: release 3 ", "changed variables: GREETING\n"]);
    world.wait_for_pages("v2 secret-two", &BACKENDS);

    let read_only = "--admin unix:/run/scrimp-lb/scrimp.sock.readonly";
    world.run(LB, &format!("scrimp rollback shop {read_only}")).expect(1, &["this socket only reads"]);
    said += &world.run(LB, &format!("scrimp releases --json {read_only}")).expect(0, &["variables GREETING"]);

    said += &world.run(LB, "scrimp rollback shop").expect(0, &["shop: release 2 ", "changed variables: GREETING\n"]);
    world.wait_for_pages("v2 secret-one", &BACKENDS);
    said += &world.run(LB, "scrimp rollback shop 9").expect(1, &["release 9 is not kept", "`scrimp releases shop`"]);
    said += &world.run(LB, "scrimp rollback shop 1").expect(0, &["shop: release 1 "]);
    world.wait_for_pages("v1 secret-one", &BACKENDS);

    assert_eq!(world.migrations(), 2, "only new code migrates");
    said += &world.logs();
    assert!(!said.contains("secret-"), "{said}");
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn release_that_fails_on_the_second_machine_returns_all_to_the_old_one() {
    let world = World::with_backends(&BACKENDS);
    world.laptop.deploy("").expect(0, &[]);
    world.wait_for_pages("v1 none", &BACKENDS);

    world.laptop.commit("v2");
    fs::write(world.path("web-2", "/srv/refuses-v2"), "").unwrap();
    let pages = world.under_load(|| {
        world.laptop.deploy("").expect(1, &["web-2 cannot run the release", "What to do: ", "no machine keeps"]);
    });

    assert!(pages.contains("v2 none web-1"), "the first machine never had the release: {pages:?}");
    assert!(world.pages().iter().all(|page| page.starts_with("v1 ")), "the failure was reported too early");
    world.wait_for_pages("v1 none", &BACKENDS);
    assert_eq!(world.site()["current"], 1);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn latecomer_follows_by_itself_or_is_a_problem() {
    let mut world = World::new(&["web-1", "web-2", "web-3", "other"]);
    world.join("web-1");
    world.laptop.write("shop.env", "GREETING=hello\n");
    world.laptop.deploy("").expect(0, &["runs on web-1\n"]);

    world.join("other");
    world.join("web-2");
    world.wait_for_pages("v1 hello", &BACKENDS);

    // This one joins last, because its backoff grows while it fails.
    fs::write(world.path("web-3", "/srv/refuses-v1"), "").unwrap();
    world.join("web-3");
    world.wait_for_output("scrimp status", "web-3 cannot run the current release of shop").expect(3, &["What to do"]);
    world.wait_for_pages("v1 hello", &BACKENDS);

    fs::remove_file(world.path("web-3", "/srv/refuses-v1")).unwrap();
    world.wait_for_pages("v1 hello", &["web-1", "web-2", "web-3"]);
    assert_eq!(world.migrations(), 1);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn unknown_key_or_changed_byte_changes_nothing() {
    let world = World::with_backends(&BACKENDS[..1]);
    world.laptop.deploy("").expect(0, &[]);
    let refusal = "lb refuses the request, so nothing has changed";

    // This release fills all buffers, so the refusal arrives during its upload.
    let stranger = world.new_laptop("eve");
    stranger.run("head -c 20000000 /dev/urandom > large").expect(0, &[]);
    stranger.commit("v2");
    stranger.deploy("").expect(1, &[refusal, "SHA256:"]);

    world.laptop.commit("v2");
    let changed = "FILTER=\"sed 's/^migrate echo done/migrate echo dune/'\" sh ~/deploy .";
    world.laptop.run(changed).expect(1, &[refusal, "signature"]);
    world.laptop.run("FILTER='head -c 900' sh ~/deploy .").expect(1, &[refusal, "incomplete"]);
    world.run(LB, "echo hello | scrimp publish").expect(1, &[refusal]);
    world.run(LB, "scrimp publish --config /etc/passwd").expect(2, &["unexpected argument"]);

    assert_eq!(world.site()["releases"].as_array().unwrap().len(), 1);
    assert_eq!(world.migrations(), 1);
    world.wait_for_pages("v1 none", &BACKENDS[..1]);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn site_that_was_deployed_by_hand_is_taken_over_without_a_failed_request() {
    let world = World::with_backends(&BACKENDS);
    let by_hand = "echo GREETING=hello | scrimp deploy shop /srv/old --set-environment -";
    for machine in BACKENDS {
        world.run(machine, "mkdir -p /srv/old/dist; echo v0 > /srv/old/dist/version").expect(0, &[]);
        for name in ["scrimp.toml", "start"] {
            fs::copy(world.laptop.path(name), world.path(machine, "/srv/old").join(name)).unwrap();
        }
        world.run(machine, by_hand).expect(0, &[]);
    }
    world.wait_for_pages("v0 hello", &BACKENDS);

    let pages = world.under_load(|| {
        world.laptop.deploy("").expect(1, &["deployed by hand with variables", "--env"]);
        world.laptop.write("shop.env", "GREETING=hello\n");
        world.laptop.deploy("").expect(0, &["runs on web-1, web-2"]);
    });
    assert!(pages.iter().all(|page| page.contains(" hello ")), "{pages:?}");

    assert_ne!(world.run("web-1", by_hand).status, Some(0), "the next check of the applier would undo it");
    world.wait_for_pages("v1 hello", &BACKENDS);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn rollout_outlives_its_command_and_starts_a_stopped_site() {
    let world = World::with_backends(&BACKENDS);
    world.laptop.deploy("").expect(0, &[]);
    world.run("web-2", "scrimp delete shop").expect(0, &[]);
    world.wait_for_output("scrimp status", "shop is stopped on web-2 by `scrimp delete`");
    world.wait_for_pages("v1 none", &BACKENDS[..1]);

    world.laptop.commit("v2");
    let mut script = world.laptop.command("sh ~/deploy . --watch 5s");
    let script = Running(script.process_group(0).stdout(Stdio::null()).spawn().unwrap());
    world.wait_for_output("scrimp releases", "rollout: web-1 runs the migration");
    kill_process_group(Pid::from_child(&script.0), Signal::KILL).unwrap();

    world.wait_for_output("scrimp releases", "shop: release 2 is current");
    world.wait_for_pages("v2 none", &BACKENDS);
    assert_eq!(world.migrations(), 2);
}
