//! The machines of a cluster, without systemd. Each has a network namespace, a host name, and its own `/etc`, `/run`,
//! `/srv` and `/var/lib`. They are set up with the commands of a user.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;
use support::hosts::Lab;
use support::{PATIENCE, Running, poll_slowly, program, require};

use super::laptop::Laptop;

/// The first balancer.
pub(super) const LB: &str = "lb";

/// The domain of the site. scrimp orders no certificate for it.
pub(super) const DOMAIN: &str = "example.com";

/// Timeout for what needs a deploy on a machine, with its trial.
const DEPLOY_TIME: Duration = Duration::from_secs(60);

const ETC: [(&str, &str); 3] = [
    ("passwd", "root:x:0:0::/run:/bin/sh\nshop:x:2001:2001::/:/bin/sh\n"),
    ("group", "root:x:0:\nshop:x:2001:\n"),
    ("hosts", "127.0.0.1 localhost\n"),
];

/// The result of a command, with its standard error and then its standard output.
#[derive(Debug)]
pub(super) struct Exit {
    pub(super) status: Option<i32>,
    pub(super) output: String,
}

impl From<Output> for Exit {
    fn from(Output { status, stdout, stderr }: Output) -> Self {
        Self { status: status.code(), output: String::from_utf8_lossy(&[stderr, stdout].concat()).into_owned() }
    }
}

impl Exit {
    /// Checks the status, and that the output has each of `texts`. Returns the output.
    #[track_caller]
    pub(super) fn expect(self, status: i32, texts: &[&str]) -> String {
        let Self { status: found, output } = self;
        assert_eq!(found, Some(status), "{output}");
        for text in texts {
            assert!(output.contains(text), "{text:?} is missing in:\n{output}");
        }
        output
    }
}

pub(super) struct World {
    // Declared first, so that the processes stop before their directories and namespaces are removed.
    services: BTreeMap<String, Vec<Running>>,
    pub(super) lab: Lab,
    /// The computer of the first deployer.
    pub(super) laptop: Laptop,
}

impl World {
    /// Creates the balancer [`LB`] and these other machines. Only the balancer runs scrimp yet.
    pub(super) fn new(others: &[&str]) -> Self {
        let mut world = Self::installed(others);
        world.init();
        world
    }

    /// Like [`World::new`], but nothing runs yet.
    pub(super) fn installed(others: &[&str]) -> Self {
        require::root();
        for name in ["hostname", "mount", "unshare"] {
            require::program(name);
        }

        let machines = [&[LB], others].concat();
        let lab = Lab::new(&machines, false);
        let laptop = Laptop::new(&lab.cluster.path("ada"), &lab.cluster.path("machines"));
        let world = Self { services: BTreeMap::new(), lab, laptop };
        machines.iter().for_each(|machine| world.install(machine));

        fs::copy(world.laptop.public_key(), world.path(LB, "/srv/deployers")).unwrap();
        world
    }

    /// Starts the first balancer.
    pub(super) fn init(&mut self) {
        self.start(LB, "scrimp init --deployers /srv/deployers");
        self.wait_for_member(LB);
    }

    /// Like [`World::new`], but the machines have joined as backends.
    pub(super) fn with_backends(backends: &[&str]) -> Self {
        let mut world = Self::new(backends);
        backends.iter().for_each(|backend| world.join(backend));
        world
    }

    /// Returns the computer of another person, whose key is no deployer.
    pub(super) fn new_laptop(&self, name: &str) -> Laptop {
        Laptop::new(&self.lab.cluster.path(name), &self.lab.cluster.path("machines"))
    }

    /// Returns the place of a machine's file, such as `/etc/passwd`, outside of that machine.
    pub(super) fn path(&self, machine: &str, path: &str) -> PathBuf {
        self.lab.cluster.path("machines").join(machine).join(path.trim_start_matches('/'))
    }

    /// Writes the disk of a new machine. Programs can write to `/srv/data`.
    fn install(&self, machine: &str) {
        for directory in ["etc", "run/bin", "srv/data", "var/lib"] {
            fs::create_dir_all(self.path(machine, directory)).unwrap();
        }
        fs::set_permissions(self.path(machine, "srv/data"), Permissions::from_mode(0o777)).unwrap();
        for (name, text) in ETC {
            fs::write(self.path(machine, "etc").join(name), text).unwrap();
        }

        symlink(program(), self.path(machine, "scrimp")).unwrap();
        File::create(self.path(machine, "run/bin/scrimp")).unwrap();
        write_script(&self.path(machine, "enter"), include_str!("enter.sh"));
    }

    /// Replaces a machine's binary by a copy of `program`, as a package does. Running processes keep the old one.
    pub(super) fn install_program(&self, machine: &str, program: &Path) {
        let (new, installed) = (self.path(machine, "run/bin/new"), self.path(machine, "run/bin/scrimp"));
        fs::copy(program, &new).unwrap();
        fs::rename(new, &installed).unwrap();

        fs::remove_file(self.path(machine, "scrimp")).unwrap();
        symlink(installed, self.path(machine, "scrimp")).unwrap();
    }

    /// Returns the command with which a new machine joins. `flags` are those of `scrimp invite`.
    pub(super) fn invitation(&self, flags: &str) -> String {
        self.run(LB, &format!("scrimp invite {flags} 2> /dev/null")).expect(0, &[]).trim().to_owned()
    }

    /// Joins a backend with a new invitation, and starts its applier.
    pub(super) fn join(&mut self, machine: &str) {
        self.start(machine, &self.invitation(&format!("--domain {DOMAIN}")));
        self.wait_for_member(machine);
        self.start(machine, "scrimp applier");
    }

    pub(super) fn wait_for_member(&self, machine: &str) {
        let is_alive = |member: &Value| member["name"] == machine && member["state"] == "alive";
        poll_slowly(PATIENCE, &format!("{machine} is a member"), String::new, || {
            let view: Value = serde_json::from_str(&self.run(LB, "scrimp members --json").output).ok()?;
            view["members"].as_array()?.iter().any(is_alive).then_some(())
        });
    }

    fn command(&self, machine: &str, line: &str) -> Command {
        let mut command = Command::new(self.path(machine, "enter"));
        command.args(["sh", "-ec", line]).stdin(Stdio::null());
        command
    }

    /// Runs a line of shell as root on a machine.
    pub(super) fn run(&self, machine: &str, line: &str) -> Exit {
        let mut command = self.command(machine, line);
        self.lab.inside(machine, move || command.output().unwrap()).into()
    }

    /// Starts a command that runs until the end of the test. Its output goes to the machine's log.
    pub(super) fn start(&mut self, machine: &str, line: &str) {
        let log = File::options().create(true).append(true).open(self.path(machine, "log")).unwrap();
        let mut command = self.command(machine, &format!("exec {line}"));
        command.stdout(log.try_clone().unwrap()).stderr(log);

        let child = self.lab.inside(machine, move || command.spawn().unwrap());
        self.services.entry(machine.to_owned()).or_default().push(Running(child));
    }

    /// Kills the commands that [`World::start`] has started on a machine.
    pub(super) fn stop(&mut self, machine: &str) {
        self.services.get_mut(machine).unwrap().clear();
    }

    /// Like [`World::stop`], but kills only the last command.
    pub(super) fn stop_latest(&mut self, machine: &str) {
        self.services.get_mut(machine).unwrap().pop();
    }

    /// Returns the logs of all machines.
    pub(super) fn logs(&self) -> String {
        let log = |machine| fs::read_to_string(self.path(machine, "log")).unwrap_or_default();
        self.services.keys().map(|machine| format!("== log of {machine}\n{}", log(machine))).collect()
    }

    /// Returns the site as `scrimp releases --json` shows it.
    pub(super) fn site(&self) -> Value {
        let output = self.run(LB, "scrimp releases shop --json").expect(0, &[]);
        serde_json::from_str::<Value>(&output).unwrap()["sites"][0].take()
    }

    /// Repeats a command on the balancer until its output has `text`.
    pub(super) fn wait_for_output(&self, line: &str, text: &str) -> Exit {
        let attempt = || Some(self.run(LB, line)).filter(|exit| exit.output.contains(text));
        poll_slowly(DEPLOY_TIME, &format!("`{line}` shows {text:?}"), || self.run(LB, line).output, attempt)
    }

    /// Returns the different pages that a number of visitors get, and their errors.
    pub(super) fn pages(&self) -> BTreeSet<String> {
        self.lab.inside(LB, || (0..40).map(|_| visit().unwrap_or_else(|error| error.to_string())).collect())
    }

    /// Waits until visitors get `page` from each of `machines`, and nothing else.
    pub(super) fn wait_for_pages(&self, page: &str, machines: &[&str]) {
        let expected: BTreeSet<_> = machines.iter().map(|machine| format!("{page} {machine}")).collect();
        let context = || format!("they get {:?}", self.pages());
        poll_slowly(DEPLOY_TIME, &format!("visitors get {expected:?}"), context, || {
            (self.pages() == expected).then_some(())
        });
    }

    /// Sends requests while `work` runs, and checks that none fails. Returns their different pages.
    pub(super) fn under_load(&self, work: impl FnOnce()) -> BTreeSet<String> {
        let is_done = Arc::new(AtomicBool::new(false));
        let must_stop = Arc::clone(&is_done);
        let visitor = self.lab.spawn(LB, move || {
            let mut pages = BTreeSet::new();
            while !must_stop.load(Ordering::Relaxed) {
                pages.insert(visit()?);
                thread::sleep(Duration::from_millis(10));
            }
            io::Result::Ok(pages)
        });

        work();
        is_done.store(true, Ordering::Relaxed);
        visitor.join().unwrap().expect("no request fails")
    }

    /// Returns how often a migration has run, on all machines together.
    pub(super) fn migrations(&self) -> usize {
        let files = self.services.keys().map(|machine| self.path(machine, "/srv/data/migrations"));
        files.map(|file| fs::read_to_string(file).unwrap_or_default().lines().count()).sum()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", self.logs());
        }
    }
}

pub(super) fn write_script(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
}

/// Requests the site from the balancer on this thread's machine. Returns its page, which [`Laptop`] describes.
pub(super) fn visit() -> io::Result<String> {
    visit_at(DOMAIN)
}

/// Like [`visit`], for a site with another domain.
pub(super) fn visit_at(domain: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect("127.0.0.1:80")?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {domain}\r\nConnection: close\r\n\r\n").as_bytes())?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    match response.split_once("GET / served by ") {
        Some((head, page)) if head.starts_with("HTTP/1.1 200 ") => Ok(page.trim().to_owned()),
        _ => Err(io::Error::other(response.lines().next().unwrap_or("no response").to_owned())),
    }
}
