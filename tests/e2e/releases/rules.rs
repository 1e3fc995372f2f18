//! The limits of a deploy: where it may run, what it may remove, and when it changes nothing.

use std::fs;

use super::world::{DOMAIN, LB, World};

const BACKENDS: [&str; 2] = ["web-1", "web-2"];

/// Sets a key of `deploy.conf`.
fn set(world: &World, key: &str, value: &str) {
    world.laptop.run(&format!("sed -i /^{key}/d deploy.conf; echo '{key} = {value}' >> deploy.conf")).expect(0, &[]);
}

fn has_site(world: &World, machine: &str) -> bool {
    world.path(machine, "/etc/scrimp/sites.d/shop.toml").exists()
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn balancer_runs_a_release_only_after_root_has_allowed_that() {
    let mut world = World::with_backends(&BACKENDS[..1]);
    world.laptop.write("prepare", "touch /srv/prepared");
    world.laptop.commit("v1");
    let step = "run `scrimp init --backend` as root on lb";

    set(&world, "machines", LB);
    world.laptop.deploy("").expect(1, &[step]);

    // A backend for another purpose, such as a database, is no permission.
    world.start(LB, "scrimp applier");
    world.start(LB, "scrimp backend");
    world.wait_for_output("scrimp members | grep -c ' backend '", "2");
    world.laptop.deploy("").expect(1, &[step]);
    set(&world, "machines", "*");
    world.laptop.deploy("").expect(0, &["runs on web-1\n"]);
    assert!(["/srv/prepared", "/var/lib/scrimp-applier/sites/shop"].iter().all(|path| !world.path(LB, path).exists()));

    world.run(LB, "scrimp init --backend").expect(0, &["each deployer can read the cluster key"]);
    world.wait_for_pages("v1 none", &[LB, "web-1"]);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn dropped_machine_removes_the_site_without_getting_the_new_code() {
    let world = World::with_backends(&BACKENDS);
    world.laptop.deploy("").expect(0, &[]);
    let parcels = || world.run("web-2", "ls /var/lib/scrimp-applier/sites/shop/parcels").expect(0, &[]);
    let before = parcels();

    set(&world, "machines", "web-1");
    world.laptop.deploy("").expect(0, &["release 2 ", "runs on web-1\n"]);
    assert_eq!((has_site(&world, "web-2"), parcels()), (false, before));

    world.laptop.deploy("--delete shop").expect(0, &["shop: deleted"]);
    assert!(!has_site(&world, "web-1"));
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn machine_that_cannot_save_its_state_leaves_the_rotation() {
    let world = World::with_backends(&BACKENDS);
    world.laptop.deploy("").expect(0, &[]);
    world.laptop.commit("v2");
    world.laptop.deploy("").expect(0, &[]);

    world.run("web-2", "cd /var/lib/scrimp-applier/sites/shop; rm applier.state; mkdir applier.state").expect(0, &[]);
    world.run(LB, "scrimp rollback shop").expect(0, &["web-2 cannot run the current release"]);
    world.wait_for_pages("v1 none", &BACKENDS[..1]);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn machine_that_cannot_follow_keeps_its_site_out_of_rotation() {
    let world = World::with_backends(&BACKENDS);
    world.laptop.deploy("").expect(0, &[]);
    world.laptop.commit("v2");
    world.laptop.deploy("").expect(0, &[]);

    fs::write(world.path("web-2", "/srv/refuses-v1"), "").unwrap();
    world.under_load(|| {
        world.run(LB, "scrimp rollback shop").expect(0, &["web-2 cannot run the current release"]);
        world.wait_for_output("scrimp apps --json | tr -d ' '", r#""priority":65535"#);
        world.wait_for_pages("v1 none", &BACKENDS[..1]);
    });
    assert!(has_site(&world, "web-2"));

    // The release that it has kept returns to the rotation.
    world.run(LB, "scrimp rollback shop 2").expect(0, &["runs on web-1, web-2"]);
    world.wait_for_pages("v2 none", &BACKENDS);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn unchanged_deploy_only_starts_a_stopped_site() {
    let world = World::with_backends(&BACKENDS);
    let starts = || BACKENDS.map(|machine| fs::read(world.path(machine, "/srv/data/starts")).unwrap().len());
    world.laptop.run("sed -i '1i echo >> /srv/data/starts' start").expect(0, &[]);
    world.laptop.commit("v1");
    world.laptop.write("shop.env", "GREETING=hello\n");
    world.laptop.deploy("").expect(0, &[]);

    let unchanged = ["shop: unchanged: release 1 ", "runs on web-1, web-2"];
    world.laptop.write("shop.env", "# The same value.\nGREETING='hello'\n");
    for arguments in ["", "--env", "HEAD --env"] {
        world.laptop.deploy(arguments).expect(0, &unchanged);
    }
    assert_eq!(starts(), [1, 1]);

    world.run("web-2", "scrimp delete shop").expect(0, &[]);
    world.wait_for_output("scrimp status", "shop is stopped on web-2");
    world.laptop.deploy("").expect(0, &unchanged);
    world.wait_for_pages("v1 hello", &BACKENDS);
    assert_eq!((starts(), world.migrations()), ([1, 2], 1));
    assert_eq!(world.site()["releases"].as_array().unwrap().len(), 1);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn deadline_belongs_to_its_release() {
    let world = World::with_backends(&BACKENDS[..1]);
    set(&world, "deadline", "1h");
    world.laptop.deploy("").expect(1, &["from 1s to 15m"]);

    world.laptop.run("sed -i '1i [ ! -e /srv/hangs ] || exec sleep 600' start").expect(0, &[]);
    world.laptop.commit("v1");
    set(&world, "deadline", "11s");
    world.laptop.deploy("").expect(0, &[]);
    set(&world, "deadline", "2m");
    world.laptop.deploy("").expect(0, &["release 2 "]);

    fs::write(world.path("web-1", "/srv/hangs"), "").unwrap();
    world.run(LB, "scrimp rollback shop").expect(1, &["web-1 cannot run the release", " 11s"]);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn masked_applier_stops_neither_init_nor_join() {
    let mut world = World::installed(&BACKENDS[..1]);
    for machine in [LB, "web-1"] {
        world.run(machine, "mkdir -p /run/systemd/system /etc/systemd/system").expect(0, &[]);
        world.run(machine, "ln -s /dev/null /etc/systemd/system/scrimp-applier.service").expect(0, &[]);
    }

    world.init();
    world.start("web-1", &world.invitation(&format!("--domain {DOMAIN}")));
    world.wait_for_member("web-1");
    assert_eq!(world.logs().matches("scrimp-applier is masked, so this machine takes no release").count(), 2);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn removed_deployer_keeps_only_the_current_release() {
    let mut world = World::new(&BACKENDS);
    world.join("web-1");
    let eve = world.new_laptop("eve");
    world.laptop.run(&format!("cat ~/.ssh/id_ed25519.pub {} > ~/both", eve.public_key().display())).expect(0, &[]);
    world.laptop.deploy("--deployers ~/both").expect(0, &["list 2 "]);

    eve.write("shop.env", "GREETING=hello\n");
    eve.deploy("").expect(0, &[]);
    eve.commit("v2");
    eve.deploy("").expect(0, &[]);
    let shown = ["shop: release 2 ", "code by eve, variables by eve", "list 3 "];
    world.laptop.deploy("--deployers ~/.ssh/id_ed25519.pub").expect(0, &shown);

    world.run(LB, "scrimp rollback shop").expect(1, &["release 1 is no longer valid", "has been removed"]);
    world.join("web-2");
    world.wait_for_pages("v2 hello", &BACKENDS);
    assert!(world.logs().contains("eve (removed, but releases of this key stay valid)"));
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn deployers_do_not_change_while_a_balancer_is_missing() {
    let mut world = World::new(&["lb-2"]);
    world.start("lb-2", &format!("{} --lb", world.invitation("--lb")));
    world.wait_for_member("lb-2");
    let change = "--deployers ~/.ssh/id_ed25519.pub";
    world.laptop.deploy(change).expect(0, &["list 2 "]);

    // From here, a balancer that is killed looks like one behind a partition.
    world.stop("lb-2");
    world.wait_for_output("scrimp members | grep lb-2", "down");
    world.laptop.deploy(change).expect(1, &["nothing has changed", "the balancer lb-2 is down"]);

    world.start("lb-2", "scrimp lb");
    world.wait_for_member("lb-2");
    world.laptop.deploy(change).expect(0, &["list 3 "]);
}
