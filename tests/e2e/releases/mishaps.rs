//! Full disks, damaged files, backups and secrets: what goes wrong on a machine changes nothing, or mends itself.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::PathBuf;
use std::process::Command;

use super::world::{LB, World};

const BACKENDS: [&str; 2] = ["web-1", "web-2"];

/// A directory of a machine that is on a disk of its own. Create it before anything runs there.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn new(world: &World, machine: &str, directory: &str) -> Self {
        let path = world.path(machine, directory);
        fs::create_dir_all(&path).unwrap();
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", "size=48m,mode=755", "tmpfs"]).arg(&path).status();
        assert!(mounted.unwrap().success());
        Self(path)
    }

    /// Runs `work` while no byte is free.
    fn while_full(&self, work: impl FnOnce()) {
        let filler = self.0.join("filler");
        let filled = io::copy(&mut io::repeat(0).take(64 << 20), &mut File::create(&filler).unwrap());
        assert_eq!(filled.unwrap_err().kind(), io::ErrorKind::StorageFull);

        work();
        fs::remove_file(filler).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Checks that a deploy of a second release fails with `texts`, and that no visitor or database notices it.
#[track_caller]
fn assert_refused(world: &World, machines: &[&str], texts: &[&str]) {
    let pages = world.under_load(|| drop(world.laptop.deploy("").expect(1, texts)));
    assert!(pages.iter().all(|page| page.starts_with("v1 ")), "{pages:?}");
    assert_eq!((world.site()["releases"].as_array().unwrap().len(), world.migrations()), (1, 1));
    world.wait_for_pages("v1 none", machines);
}

/// Returns the directory with the releases of the first balancer.
fn depot(world: &World) -> PathBuf {
    world.path(LB, world.run(LB, "find /var/lib -name '*.releases'").expect(0, &[]).trim())
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn full_disk_of_a_balancer_changes_nothing() {
    let mut world = World::installed(&["lb-2", "web-1"]);
    let disks = [LB, "lb-2"].map(|machine| SmallDisk::new(&world, machine, "/var/lib"));
    world.init();
    world.start("lb-2", &format!("{} --lb", world.invitation("--lb")));
    world.wait_for_member("lb-2");
    world.join("web-1");
    world.laptop.deploy("").expect(0, &[]);
    world.wait_for_pages("v1 none", &["web-1"]);

    world.laptop.commit("v2");
    for (disk, culprit) in disks.iter().zip(["lb refuses the request", "the balancer lb-2 keeps no copy"]) {
        disk.while_full(|| assert_refused(&world, &["web-1"], &[culprit, "/var/lib/", "free space on that disk"]));
    }
    world.laptop.deploy("").expect(0, &["shop: release 2 "]);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn full_disk_of_a_machine_changes_nothing() {
    let mut world = World::new(&BACKENDS);
    let directories = ["/var/lib", "/srv/shop"];
    let disks = directories.map(|directory| SmallDisk::new(&world, "web-2", directory));
    for machine in BACKENDS {
        world.join(machine);
    }
    world.laptop.deploy("").expect(0, &[]);
    world.wait_for_pages("v1 none", &BACKENDS);

    world.laptop.commit("v2");
    for (disk, directory) in disks.iter().zip(directories) {
        let texts = ["web-2 cannot run the release", directory, "space on that disk"];
        disk.while_full(|| assert_refused(&world, &BACKENDS, &texts));
    }
    world.laptop.deploy("").expect(0, &["shop: release 2 ", "runs on web-1, web-2"]);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn pattern_that_matches_no_machine_is_refused_before_the_build() {
    let world = World::with_backends(&BACKENDS[..1]);
    world.laptop.deploy("").expect(0, &[]);
    world.wait_for_pages("v1 none", &BACKENDS[..1]);

    world.laptop.run("sed -i 's/web-/wbe-/; s|^build = |&touch ~/built; |' deploy.conf").expect(0, &[]);
    world.laptop.commit("v2");
    assert_refused(&world, &BACKENDS[..1], &["shop is unchanged", "no running machine matches", "`scrimp members`"]);
    world.laptop.run("test ! -e ~/built").expect(0, &[]);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn parcels_that_are_damaged_on_a_balancer_come_back_from_a_machine() {
    let mut world = World::new(&BACKENDS);
    world.join("web-1");
    world.laptop.write("shop.env", "GREETING=hello\n");
    world.laptop.deploy("").expect(0, &[]);

    let files = fs::read_dir(depot(&world).join("parcels")).unwrap().map(|file| file.unwrap().path());
    let parcels = files.filter(|path| path.extension().is_none());
    let intact: Vec<_> = parcels.map(|path| (fs::read(&path).unwrap(), path)).collect();
    assert_eq!(intact.len(), 2, "the code and the variables");
    for (bytes, path) in &intact {
        let mut damaged = bytes.clone();
        *damaged.last_mut().unwrap() ^= 1;
        fs::write(path, damaged).unwrap();
    }

    world.join("web-2");
    world.wait_for_pages("v1 hello", &BACKENDS);
    assert!(intact.iter().all(|(bytes, path)| fs::read(path).unwrap() == *bytes));
    assert!(world.logs().contains("is damaged, so this balancer gets another copy"));
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn balancer_from_a_backup_gets_the_record_and_the_bytes_from_a_machine() {
    let mut world = World::new(&BACKENDS);
    world.join("web-1");
    world.laptop.deploy("").expect(0, &[]);
    world.run(LB, "cp -a $(find /var/lib -name '*.releases') /srv/backup").expect(0, &[]);
    world.laptop.write("shop.env", "GREETING=hello\n");
    world.laptop.commit("v2");
    world.laptop.deploy("HEAD --env").expect(0, &["shop: release 2 "]);

    world.stop(LB);
    let depot = depot(&world);
    fs::remove_dir_all(&depot).unwrap();
    fs::rename(world.path(LB, "/srv/backup"), depot).unwrap();
    world.start(LB, "scrimp lb");
    world.wait_for_output("scrimp releases", "shop: release 2 is current");

    // Only the balancer can give the release to a new machine.
    world.join("web-2");
    world.wait_for_pages("v2 hello", &BACKENDS);
    assert_eq!(world.logs().matches("deploying release 1").count(), 1, "a machine has returned to the old release");
    world.laptop.commit("v3");
    world.laptop.deploy("").expect(0, &["shop: release 3 "]);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn no_failure_shows_the_value_of_a_variable() {
    let world = World::with_backends(&BACKENDS[..1]);
    world.laptop.write("shop.env", "TOKEN=secret-old\n");
    let mut said = world.laptop.deploy("").expect(0, &[]);

    for file in ["TOKEN='secret-unclosed\n", "secret-without-a-name\n", "TOKEN secret-after=a-space\n"] {
        world.laptop.write("shop.env", file);
        said += &world.laptop.deploy("--env").expect(1, &["shop.env, line 1"]);
    }

    world.laptop.write("shop.env", "TOKEN=secret-new\n");
    let migration = "MIGRATE='echo cannot log in with $TOKEN; false' sh ~/deploy . HEAD --env";
    said += &world.laptop.run(migration).expect(1, &["cannot log in with ***"]);
    said += &world.logs();

    // A program's own output goes to its log unchanged, so only the messages count from here on.
    world.laptop.write("start", "echo cannot start with $TOKEN >&2; exit 1\n");
    world.laptop.commit("v2");
    said += &world.laptop.deploy("HEAD --env").expect(1, &["web-1 cannot run the release"]);
    for machine in [LB, "web-1"] {
        said += &world.run(machine, "scrimp status --json").output;
    }
    said += &world.run(LB, "scrimp releases --json").expect(0, &[]);
    said += &fs::read_to_string(world.path(LB, "log")).unwrap();
    assert!(!said.contains("secret-"), "{said}");
}
