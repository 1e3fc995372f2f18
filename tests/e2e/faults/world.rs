//! The machines of one history. Each has a network namespace, a key file and a small disk of its own.

use std::fmt::Display;
use std::fs;
use std::iter::successors;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Instant, SystemTime};

use rustix::process::{Pid, Signal, kill_process};
use support::hosts::Lab;
use support::nginx::Nginx;
use support::node::{Cluster, Node, run};
use support::{eventually, repository, require};

use super::clients::{App, USER};
use super::history::{History, Host};
use super::program;
use super::services::{self, Bucket, Services};

/// The distance between the successive addresses of one host, so that the low bits always identify the host.
pub(super) const ADDRESS_STEP: u32 = 32;
/// The variable with the log level of all nodes.
pub(super) const LOG_LEVEL: &str = "SCRIMP_TEST_LOG";

pub(super) fn next_address(address: IpAddr) -> IpAddr {
    let IpAddr::V4(address) = address else { unreachable!() };
    Ipv4Addr::from_bits(address.to_bits() + ADDRESS_STEP).into()
}

/// Returns the percentage of the last 10 s in which a task has waited for `resource`, or `None` if the kernel has no PSI.
fn pressure(resource: &str) -> Option<String> {
    let text = fs::read_to_string(format!("/proc/pressure/{resource}")).ok()?;
    Some(text.strip_prefix("some avg10=")?.split(' ').next()?.to_owned())
}

pub(super) struct Machine {
    pub(super) host: Host,
    /// The machine's public address.
    pub(super) address: Arc<Mutex<IpAddr>>,
    /// The number of backends that were removed from the machine.
    pub(super) removals: AtomicU32,
    /// The times at which the machine may have lost its state.
    pub(super) amnesias: Mutex<Vec<Instant>>,
    /// Held by a step that stops or starts the machine's processes.
    pub(super) power: Mutex<()>,
    /// Held by a step that changes the machine's address or its network queue.
    pub(super) interface: Mutex<()>,
    pub(super) nginx: Option<Mutex<Nginx>>,
    node: Mutex<Option<Arc<Node>>>,
    /// The machine's files. A backend's copy of the cluster key serves only to invite it.
    pub(super) files: Cluster,
}

impl Machine {
    fn new(host: Host, lab: &Lab, services: &Services, has_nginx: bool) -> Self {
        let mut files = Cluster::new();
        fs::copy(&lab.cluster.key, &files.key).unwrap();
        let state = files.path("state");
        let mut mount = require::command("mount");
        assert!(
            mount
                .args(["--mkdir", "-t", "tmpfs", "-o", "size=1m,mode=750", "tmpfs"])
                .arg(&state)
                .status()
                .unwrap()
                .success()
        );
        let variables = [("STATE_DIRECTORY", state), ("SSL_CERT_FILE", services.pebble.trusted())];
        files.env = variables.map(|(name, path)| (name.to_owned(), path.display().to_string())).into();
        files.env.extend(std::env::var(LOG_LEVEL).map(|level| ("SCRIMP_LOG".to_owned(), level)));
        files.seed.clone_from(&services.seed);
        Self {
            host,
            address: Arc::new(Mutex::new(lab.address(host.edge()))),
            removals: AtomicU32::new(0),
            amnesias: Mutex::default(),
            power: Mutex::default(),
            interface: Mutex::default(),
            nginx: has_nginx.then(|| Mutex::new(lab.inside(host.name(), Nginx::start))),
            node: Mutex::default(),
            files,
        }
    }

    /// Returns the node that was started last.
    pub(super) fn node(&self) -> Arc<Node> {
        self.node.lock().unwrap().clone().unwrap()
    }

    /// Returns the name of the machine's current node.
    pub(super) fn name(&self) -> String {
        match self.removals.load(Ordering::Relaxed) {
            0 => self.host.to_string(),
            count => format!("{}-{count}", self.host),
        }
    }

    pub(super) fn state(&self) -> PathBuf {
        self.files.path("state")
    }

    pub(super) fn backend_key(&self) -> PathBuf {
        self.files.path(&format!("{}.key", self.name()))
    }

    /// Returns the logs of all nodes that have run on the machine.
    pub(super) fn log(&self) -> String {
        let files = fs::read_dir(self.files.directory.path()).unwrap().map(|entry| entry.unwrap().path());
        let logs = files.filter(|path| path.extension().is_some_and(|end| end == "log"));
        logs.map(|path| fs::read_to_string(path).unwrap()).collect()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = require::command("umount").arg("--lazy").arg(self.state()).status();
    }
}

pub(super) struct World {
    pub(super) history: History,
    pub(super) machines: Vec<Machine>,
    pub(super) services: Services,
    /// Held by the step that adds latency to a link.
    pub(super) delay: Mutex<()>,
    /// The steps and commands, with the same timestamps as the logs.
    journal: Mutex<String>,
    pub(super) lab: Lab,
}

impl World {
    /// Starts everything. Does not wait for the cluster.
    pub(super) fn start(history: &History, bucket: &Bucket) -> Self {
        let hosts = history.hosts();
        let edges: Vec<_> =
            [services::HOST, "client"].into_iter().chain(hosts.iter().map(|host| host.edge())).collect();
        let mut lab = Lab::public(&edges);
        lab.add_home(Host::Home.edge(), Host::Home.name(), 60);
        lab.filter(Host::Firewall.name(), &["ct state != { established, related } drop".to_owned()]);
        // Turn off segmentation offload, or the kernel would pass several segments as one large packet.
        edges.iter().for_each(|host| lab.ip(host, "link set eth0 gso_max_segs 1\n"));
        let services = Services::start(&lab, bucket, history.balancer_hosts());
        let machine = |host| Machine::new(host, &lab, &services, history.has_nginx && host == Host::Lb1);
        let machines = hosts.into_iter().map(machine).collect();
        let (delay, journal) = Default::default();
        let world = Self { history: history.clone(), machines, services, delay, journal, lab };
        world.machines.iter().for_each(|machine| world.start_node(machine));
        world
    }

    pub(super) fn machine(&self, host: Host) -> &Machine {
        self.machines.iter().find(|machine| machine.host == host).unwrap()
    }

    pub(super) fn balancers(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|machine| machine.host.is_balancer())
    }

    pub(super) fn apps(&self, host: Host) -> impl Iterator<Item = App> {
        App::SERVED.into_iter().filter(move |app| app.hosts(self.history.has_nginx).contains(&host))
    }

    /// Returns the file with the target of each POST that a program has run.
    pub(super) fn posts(&self) -> PathBuf {
        self.lab.cluster.path("posts")
    }

    /// Starts scrimp, and waits until it responds to commands.
    pub(super) fn start_node(&self, machine: &Machine) {
        let (role, config, more) = if machine.host.is_balancer() {
            ("lb", self.balancer_config(machine), Vec::new())
        } else {
            ("backend", program::config(machine.host, &self.posts()), self.backend_arguments(machine))
        };
        let arguments: Vec<_> = ["--bind", "0.0.0.0:7377"].into_iter().chain(more.iter().map(String::as_str)).collect();
        let node =
            self.lab.inside(machine.host.name(), || machine.files.start(role, &machine.name(), &config, &arguments));
        eventually("the node answers", || node.get("/readyz").is_some());
        *machine.node.lock().unwrap() = Some(Arc::new(node));
    }

    fn balancer_config(&self, machine: &Machine) -> String {
        let addresses =
            |host: &Host| successors(Some(self.lab.address(host.name())), |last| Some(next_address(*last))).take(4);
        let hosts = self.history.balancer_hosts().iter().chain([&Host::Direct]);
        let direct: Vec<_> = hosts.flat_map(addresses).map(|address| address.to_string()).collect();
        let mode = match &machine.nginx {
            Some(nginx) => format!("mode = 'generate'\n{}", nginx.lock().unwrap().section("nginx")),
            None => "workers = 1\n".to_owned(),
        };
        format!("[lb]\ndirect = {direct:?}\nhttps-redirect = false\n{mode}{}", self.services.settings())
    }

    fn backend_arguments(&self, machine: &Machine) -> Vec<String> {
        if !machine.backend_key().exists() {
            let verb = if machine.host == USER { "use" } else { "offer" };
            machine.files.key_with(&machine.name(), &format!("--domain * --{verb} database --{verb} cache"));
        }
        let mut arguments = vec!["--key".to_owned(), machine.backend_key().display().to_string()];
        arguments.extend(self.apps(machine.host).map(|app| format!("--app={}", app.spec())));
        arguments
    }

    /// Sends a signal to the processes of a machine whose name is `chosen`. Returns how many there are.
    pub(super) fn signal(&self, machine: &Machine, signal: Signal, chosen: impl Fn(&str) -> bool) -> usize {
        let name =
            |process: &Pid| fs::read_to_string(format!("/proc/{}/comm", process.as_raw_pid())).unwrap_or_default();
        let processes = self.lab.processes(machine.host.name()).into_iter().filter(|one| chosen(name(one).trim()));
        processes.filter(|process| kill_process(*process, signal).is_ok()).count()
    }

    /// Runs a command of scrimp for a machine. Returns its output, as an error if it fails.
    pub(super) fn command(&self, machine: &Machine, words: &str) -> Result<String, String> {
        let admin = format!("--admin=unix:{}", machine.node().socket.display());
        let (status, text) = run(&Vec::from_iter(words.split_whitespace().chain([admin.as_str()])));
        let line = format!("`scrimp {words}` on {} ends with {status}: {}", machine.host, text.trim());
        self.note(&line);
        if status.success() { Ok(text) } else { Err(line) }
    }

    /// Adds a line to the journal. It also says whether the real machine was overloaded.
    pub(super) fn note(&self, text: impl Display) {
        let time = humantime::format_rfc3339_millis(SystemTime::now());
        let [cpu, io] = ["cpu", "io"].map(|resource| pressure(resource).unwrap_or_else(|| "?".to_owned()));
        *self.journal.lock().unwrap() += &format!("{time} [pressure: cpu {cpu} %, io {io} %] {text}\n");
    }

    /// Writes all logs to a new directory, and returns it.
    pub(super) fn save_logs(&self, report: &str) -> PathBuf {
        fs::create_dir_all(repository("target/faults")).unwrap();
        let mut names = (1..1000).map(|run| repository(&format!("target/faults/{}.{run}", self.history.seed)));
        let directory = names.find(|path| fs::create_dir(path).is_ok()).expect("a new directory in target/faults");
        let write = |name: &str, text: &str| fs::write(directory.join(name), text).unwrap();
        write("report", report);
        write("steps.log", &self.journal.lock().unwrap());
        write("pebble", &self.services.pebble.log());
        write("alerts.json", &serde_json::to_string_pretty(&*self.services.messages.lock().unwrap()).unwrap());
        for machine in &self.machines {
            write(&format!("{}.log", machine.host), &machine.log());
            machine.nginx.iter().for_each(|nginx| write("nginx", &nginx.lock().unwrap().error_log()));
        }
        directory
    }
}

impl Drop for World {
    fn drop(&mut self) {
        for machine in &self.machines {
            self.signal(machine, Signal::KILL, |_| true);
        }
        // Stop the webhook, whose thread would keep the network namespace alive.
        self.lab.inside(services::HOST, || self.services.webhook.stop_listening());
    }
}
