//! Two balancers, three backends and two deployers; their faults; and what the machines really run.
//!
//! The probes start no process, so that many clusters can wait side by side.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, fs};

use rustix::process::{Signal, kill_process};
use serde_json::Value;
use support::{PATIENCE, eventually, poll_slowly};

use super::plan::{BACKENDS, BALANCERS, Fault};
use crate::releases::laptop::Laptop;
use crate::releases::world::{DOMAIN, LB, World, visit};

/// Timeout for a machine to start or to join.
const BOOT_TIME: Duration = Duration::from_secs(60);

/// The number of requests with which a balancer is probed.
const VISITS: usize = 12;

/// The site's program. It notes each start with its process id.
const PROGRAM: &str = r#"read -r version < version || true
[ ! -e broken-start ] && [ ! -e "/srv/refuses-$version" ] || exit 1
echo "$$ $version $GREETING" >> /srv/data/starts
exec /run/bin/scrimp demo-app --name "$version $GREETING $(uname -n)"
"#;

/// The migration takes a moment, so that faults can strike during it.
const MIGRATION: &str = r#"echo "$(cat version)" >> /srv/data/migrations; sleep 0.5; [ ! -e broken-migration ]"#;

/// What tells one release from all others: its code, and its variable.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Page {
    pub(super) version: String,
    pub(super) greeting: String,
}

impl fmt::Debug for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.version, self.greeting)
    }
}

pub(super) struct Cluster {
    pub(super) world: World,
    second_laptop: Laptop,
    /// The machines on which nothing runs.
    pub(super) off: BTreeSet<&'static str>,
    /// The machines that are on a switch of their own.
    apart: Vec<&'static str>,
    last_name: usize,
    /// The releases on which all machines have agreed, by their numbers.
    pub(super) releases: BTreeMap<u64, Page>,
    /// The number of the last of them.
    pub(super) current: u64,
}

impl Cluster {
    /// Starts a cluster, deploys its first release, and makes backups.
    pub(super) fn start() -> Self {
        // Joins have short timeouts, which many clusters that start at once would miss.
        static STARTING: Mutex<()> = Mutex::new(());
        let turn = STARTING.lock().unwrap_or_else(PoisonError::into_inner);

        let mut world = World::installed(&[&BALANCERS[1..], &BACKENDS].concat());
        world.lab.ip("switch", "link add br1 type bridge\nlink set br1 up\n");
        let second_laptop = world.new_laptop("bob");
        let keys = [&world.laptop, &second_laptop].map(|laptop| fs::read_to_string(laptop.public_key()).unwrap());
        fs::write(world.path(LB, "/srv/deployers"), keys.concat()).unwrap();

        world.init();
        world.start(BALANCERS[1], &format!("{} --lb", world.invitation("--lb")));
        world.wait_for_member(BALANCERS[1]);
        BACKENDS.iter().for_each(|backend| world.join(backend));
        drop(turn);

        let first = Page { version: "v0".into(), greeting: "g0".into() };
        let (off, apart, releases) = (BTreeSet::new(), Vec::new(), [(1, first)].into());
        let cluster = Self { world, second_laptop, off, apart, last_name: 0, releases, current: 1 };
        cluster.deploy_first();
        cluster.make_backups();
        cluster
    }

    fn deploy_first(&self) {
        for laptop in [self.laptop(0), self.laptop(1)] {
            laptop.write("start", PROGRAM);
            laptop.write("prepare", "[ ! -e broken-prepare ]\n");
        }

        let laptop = self.laptop(0);
        configure(laptop, LB);
        laptop.write("shop.env", "GREETING=g0\n");
        laptop.commit("v0");
        laptop.deploy("").expect(0, &["runs on web-1, web-2, web-3"]);
        poll_slowly(BOOT_TIME, "the first release runs", || self.describe(), || self.agreement(&BALANCERS));
    }

    pub(super) fn laptop(&self, deployer: usize) -> &Laptop {
        [&self.world.laptop, &self.second_laptop][deployer]
    }

    /// Returns a name that begins with `prefix`, and that this cluster has not had.
    pub(super) fn new_name(&mut self, prefix: &str) -> String {
        self.last_name += 1;
        format!("{prefix}{}", self.last_name)
    }

    pub(super) fn make_backups(&self) {
        for balancer in BALANCERS {
            let as_in_the_guide = "tar -cf /srv/backup.tar etc/scrimp var/lib/scrimp-root || [ $? = 1 ]";
            self.world.run(balancer, as_in_the_guide).expect(0, &[]);
        }
    }

    // ---- faults

    pub(super) fn strike(&mut self, fault: &Fault) {
        match fault {
            Fault::PowerCut(machine) => self.cut_power(machine),
            Fault::KilledBalancer(balancer) => self.kill(balancer),
            Fault::KilledCommand => {}
            Fault::Partition(machines) => self.set_apart(machines),
            Fault::Restore(balancers) => {
                balancers.iter().for_each(|balancer| self.erase(balancer));
                for balancer in balancers {
                    self.world.run(balancer, "tar -xf /srv/backup.tar").expect(0, &[]);
                    self.boot(balancer);
                }
            }
            Fault::Join(backend) => self.replace(backend),
        }
    }

    /// Ends the partition, and starts all machines.
    pub(super) fn repair(&mut self) {
        self.set_apart(&[]);
        self.off.clone().into_iter().for_each(|machine| self.boot(machine));
    }

    fn set_apart(&mut self, machines: &[&'static str]) {
        let lab = &self.world.lab;
        let moves = self.apart.iter().map(|machine| (machine, "br0")).chain(machines.iter().map(|one| (one, "br1")));
        moves.for_each(|(one, switch)| lab.ip("switch", &format!("link set {} master {switch}\n", lab.port(one))));
        self.apart = machines.to_vec();
    }

    fn kill(&mut self, machine: &'static str) {
        eventually("the machine has no process", || {
            // Stop all first, so that none sees the death of another.
            let processes = self.world.lab.processes(machine);
            for signal in [Signal::STOP, Signal::KILL] {
                processes.iter().for_each(|process| _ = kill_process(*process, signal));
            }
            processes.is_empty()
        });
        self.world.stop(machine);
        self.off.insert(machine);
    }

    fn cut_power(&mut self, machine: &'static str) {
        self.world.lab.plug(machine, "down");
        self.kill(machine);

        let entries = fs::read_dir(self.world.path(machine, "/run")).unwrap().map(|entry| entry.unwrap().path());
        entries.filter(|path| !path.ends_with("bin")).for_each(|path| remove(&path));
    }

    /// Cuts the power, and deletes all that scrimp has written.
    fn erase(&mut self, machine: &'static str) {
        self.cut_power(machine);
        for path in ["/etc/scrimp", "/srv/shop", "/var/lib"] {
            remove(&self.world.path(machine, path));
        }
        fs::create_dir(self.world.path(machine, "/var/lib")).unwrap();
    }

    fn boot(&mut self, machine: &'static str) {
        self.world.lab.plug(machine, "up");
        self.off.remove(machine);

        if BALANCERS.contains(&machine) {
            self.world.start(machine, "scrimp lb");
            poll_slowly(BOOT_TIME, "the balancer responds", String::new, || self.ask(machine, "/v1/releases"));
        } else {
            self.world.start(machine, "scrimp backend");
            self.world.start(machine, "scrimp applier");
        }
    }

    /// Replaces a backend. An invitation needs a balancer, so this first repairs the other faults.
    fn replace(&mut self, backend: &'static str) {
        self.repair();
        self.erase(backend);
        self.world.lab.plug(backend, "up");
        self.off.remove(backend);

        let name = self.new_name(&format!("{backend}-"));
        let invitation = self.world.invitation(&format!("--domain {DOMAIN}"));
        self.world.start(backend, &format!("{invitation} --name {name}"));
        self.world.start(backend, "scrimp applier");

        let is_alive = |member: &Value| member["name"] == name && member["state"] == "alive";
        for balancer in BALANCERS {
            poll_slowly(BOOT_TIME, &format!("{balancer} knows {name}"), String::new, || {
                self.ask(balancer, "/v1/members")?["members"].as_array()?.iter().any(is_alive).then_some(())
            });
        }
    }

    // ---- probes

    fn ask(&self, balancer: &str, path: &str) -> Option<Value> {
        let mut stream = UnixStream::connect(self.world.path(balancer, "/run/scrimp-lb/scrimp.sock")).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes()).ok()?;

        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
    }

    fn lines(&self, backend: &str, path: &str) -> Vec<String> {
        fs::read_to_string(self.world.path(backend, path)).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    /// Returns each program that a backend has started, the oldest first, and whether it still runs.
    pub(super) fn starts(&self, backend: &str) -> Vec<(Page, bool)> {
        let parse = |line: &String| {
            let (process, text) = line.split_once(' ')?;
            let (version, greeting) = text.split_once(' ')?;
            let arguments = fs::read_to_string(format!("/proc/{process}/cmdline")).unwrap_or_default();
            let page = Page { version: version.into(), greeting: greeting.into() };
            Some((page, arguments.contains(&format!("\0{text} {backend}\0"))))
        };
        self.lines(backend, "/srv/data/starts").iter().filter_map(parse).collect()
    }

    /// Returns the pages of the programs that run on a backend.
    pub(super) fn running(&self, backend: &str) -> BTreeSet<Page> {
        self.starts(backend).into_iter().filter_map(|(page, is_running)| is_running.then_some(page)).collect()
    }

    /// Returns how often the migration of each version has begun, on all machines together.
    pub(super) fn migrations(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for version in BACKENDS.iter().flat_map(|backend| self.lines(backend, "/srv/data/migrations")) {
            *counts.entry(version).or_default() += 1;
        }
        counts
    }

    /// Returns the different responses that visitors get from a balancer, and their errors.
    pub(super) fn visits(&self, balancer: &str) -> BTreeSet<String> {
        let visits = || (0..VISITS).map(|_| visit().unwrap_or_else(|error| error.to_string())).collect();
        self.world.lab.inside(balancer, visits)
    }

    /// Returns the number and the page of the release on which all backends, these balancers and their visitors agree.
    pub(super) fn agreement(&self, balancers: &[&str]) -> Option<(u64, Page)> {
        let current = |balancer: &&str| {
            let site = self.ask(balancer, "/v1/releases")?["sites"].get_mut(0)?.take();
            let states = site["machines"].as_array()?.iter().map(|machine| &machine["state"]);
            let all_serve = states.filter(|state| *state != "down").eq(["current"; BACKENDS.len()].iter());
            site["current"].as_u64().filter(|_| all_serve && site["rollout"].is_null())
        };
        let number = only(balancers.iter().map(current))??;
        let page = only(only(BACKENDS.map(|backend| self.running(backend)))?)?;

        let expected = BACKENDS.map(|backend| format!("{page:?} {backend}")).into();
        balancers.iter().all(|balancer| self.visits(balancer) == expected).then_some((number, page))
    }

    /// Describes what each machine runs, and what each balancer believes.
    pub(super) fn describe(&self) -> String {
        let backends = BACKENDS.map(|backend| format!("{backend} runs {:?}\n", self.running(backend)));
        let balancers = BALANCERS.map(|balancer| {
            let view = self.world.run(balancer, "scrimp releases; scrimp status").output;
            format!("visitors of {balancer} get {:?}\n{view}", self.visits(balancer))
        });
        backends.concat() + &balancers.concat()
    }
}

/// Makes a laptop deploy to this balancer, without a build.
pub(super) fn configure(laptop: &Laptop, balancer: &str) {
    let settings = format!("site = shop\nmachines = web-*\nbalancer = root@{balancer}\nmigrate = {MIGRATION}\n");
    laptop.write("deploy.conf", &settings);
}

/// Returns the value that all items have, if there is one.
fn only<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Option<T> {
    let mut items = items.into_iter();
    items.next().filter(|first| items.all(|item| item == *first))
}

/// Deletes a file or a directory, if it exists.
pub(super) fn remove(path: &Path) {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path).unwrap(),
        Ok(_) => fs::remove_file(path).unwrap(),
        Err(_) => {}
    }
}
