//! Releases in a cluster with machines of an earlier version, and across upgrades.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::{fs, thread};

use support::{PATIENCE, poll_slowly, program, require};

use super::world::{DOMAIN, LB, World};

const BACKENDS: [&str; 2] = ["web-1", "web-2"];

/// Starts a node as a service manager does. Only then does a reload start a new binary.
fn start_service(world: &mut World, machine: &str, line: &str) {
    let notifications = UnixDatagram::bind(world.path(machine, "/run/notify")).unwrap();
    thread::spawn(move || while notifications.recv(&mut [0; 1000]).is_ok() {});
    world.start(machine, &format!("env NOTIFY_SOCKET=/run/notify {line}"));
    world.wait_for_member(machine);
}

fn upgrade(world: &World, machine: &str) {
    world.install_program(machine, Path::new(&program()));
    world.run(machine, "scrimp reload").expect(0, &["has replaced the old one"]);
}

fn log(world: &World, machine: &str) -> String {
    fs::read_to_string(world.path(machine, "log")).unwrap()
}

fn wait_for_log(world: &World, machine: &str, text: &str) {
    let is_logged = || log(world, machine).contains(text).then_some(());
    poll_slowly(PATIENCE, &format!("{machine} logs {text:?}"), String::new, is_logged);
}

/// Checks that a deploy is refused with `texts`. One that has waited for a machine would give another reason.
#[track_caller]
fn assert_refused_at_once(world: &World, texts: &[&str]) {
    world.laptop.deploy("").expect(1, &[&["shop is unchanged"], texts].concat());
    assert_eq!(world.migrations(), 0);
}

/// Follows the advice of a refusal for a machine without deployers.
fn give_deployers(world: &World, machine: &str) {
    let fix = format!("run `scrimp join --deployers FILE` as root on {machine}");
    assert_refused_at_once(world, &[&format!("{machine} has no deployers"), &fix]);

    fs::copy(world.laptop.public_key(), world.path(machine, "/srv/deployers")).unwrap();
    world.run(machine, "scrimp join --deployers /srv/deployers").expect(0, &["SHA256:"]);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn machine_without_deployers_refuses_a_deploy_until_it_has_them() {
    let mut world = World::new(&BACKENDS);
    world.join("web-1");
    world.start("web-2", &world.invitation(""));
    world.wait_for_member("web-2");
    fs::remove_file(world.path("web-2", "/etc/scrimp/deployers")).unwrap();
    world.start("web-2", "scrimp applier");

    give_deployers(&world, "web-2");
    world.laptop.deploy("").expect(0, &["runs on web-1, web-2"]);
}

#[test]
#[ignore = "interop: needs the first release, and root"]
fn backend_of_the_first_release_refuses_a_deploy_until_its_upgrade() {
    let mut world = World::new(&BACKENDS);
    world.join("web-1");
    world.install_program("web-2", &require::tool("first-release/scrimp"));
    let invitation = world.invitation(&format!("--domain {DOMAIN}"));
    start_service(&mut world, "web-2", &invitation);

    let too_old = ["the version of scrimp on web-2 takes no releases", "upgrade scrimp on web-2"];
    assert_refused_at_once(&world, &too_old);
    world.laptop.run("sed -i 's/web-[*]/web-1 web-2/' deploy.conf").expect(0, &[]);
    assert_refused_at_once(&world, &too_old);

    upgrade(&world, "web-2");
    world.start("web-2", "scrimp applier");
    wait_for_log(&world, "web-2", "reaching the balancers");
    give_deployers(&world, "web-2");
    world.laptop.deploy("").expect(0, &["runs on web-1, web-2"]);
}

#[test]
#[ignore = "interop: needs the first release, and root"]
fn balancer_of_the_first_release_disturbs_nothing_and_gets_copies_with_its_upgrade() {
    // Its name is the lowest, so a change of the deployers would ask it first.
    const OLD: &str = "a-lb";
    let mut world = World::new(&[OLD, "web-1", "web-2"]);
    world.install_program(OLD, &require::tool("first-release/scrimp"));
    let invitation = format!("{} --lb", world.invitation("--lb"));
    start_service(&mut world, OLD, &invitation);
    world.join("web-1");

    let mut said = world.laptop.deploy("").expect(0, &["runs on web-1"]);
    world.laptop.commit("v2");
    said += &world.laptop.deploy("").expect(0, &["runs on web-1"]);
    said += &world.laptop.deploy("--deployers ~/.ssh/id_ed25519.pub").expect(0, &["list 2 of deployers"]);
    said += &world.run(LB, "scrimp rollback shop").expect(0, &["shop: release 1 "]);
    assert!(!said.contains(OLD) && !said.contains("What to do"), "{said}");

    world.join("web-2");
    world.wait_for_pages("v1 none", &BACKENDS);
    assert!(!log(&world, OLD).contains("WARN"));
    for machine in [LB, OLD] {
        let is_healthy = || (world.run(machine, "scrimp status").status == Some(0)).then_some(());
        poll_slowly(PATIENCE, "no problem is left", || world.run(machine, "scrimp status").output, is_healthy);
    }

    upgrade(&world, OLD);
    let has_record = || world.run(OLD, "scrimp releases").output.contains("release 1 is current").then_some(());
    poll_slowly(PATIENCE, "the upgraded balancer has the record", String::new, has_record);
    world.run(OLD, "scrimp rollback shop 2").expect(0, &["runs on web-1, web-2"]);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn releases_work_after_the_upgrade_of_a_balancer_and_of_a_backend() {
    let mut world = World::installed(&BACKENDS);
    start_service(&mut world, LB, "scrimp init --deployers /srv/deployers");
    let invitation = world.invitation("");
    start_service(&mut world, "web-1", &invitation);
    world.start("web-1", "scrimp applier");
    world.laptop.write("shop.env", "GREETING=hello\n");
    world.laptop.deploy("").expect(0, &[]);
    world.wait_for_pages("v1 hello", &BACKENDS[..1]);

    world.under_load(|| {
        for (machine, version) in [(LB, "v2"), ("web-1", "v3")] {
            upgrade(&world, machine);
            world.laptop.commit(version);
            world.laptop.deploy("").expect(0, &["runs on web-1"]);
        }
    });
    wait_for_log(&world, "web-1", "in place of this process");

    world.run(LB, "scrimp rollback shop 1").expect(0, &["runs on web-1"]);
    world.join("web-2");
    world.wait_for_pages("v1 hello", &BACKENDS);
    assert_eq!(world.migrations(), 3);
}
