//! Runs the commands of the README as they stand there: each `sh` block, on the machine that the comment above it names. The
//! machines are network namespaces with an `/etc`, a `/run` and a host name of their own.

mod homes;
mod join;
mod remote_page;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use support::hosts::Lab;
use support::{PATIENCE, Running, eventually, eventually_within, repository, require};

const README: &str = include_str!("../../../README.md");

/// A command and the machine on which a reader types it, none for the machine with the checkout.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Step {
    machine: Option<String>,
    line: String,
}

fn steps() -> Vec<Step> {
    let (mut steps, mut machine, mut is_shell) = (Vec::new(), None, false);
    for line in README.lines() {
        if let Some(on) = line.strip_prefix("<!-- on ").and_then(|rest| rest.strip_suffix(" -->")) {
            machine = Some(on.to_owned());
        } else if line.starts_with("```") {
            is_shell = line == "```sh";
            if line == "```" {
                machine = None;
            }
        } else if is_shell {
            steps.push(Step { machine: machine.clone(), line: line.to_owned() });
        }
    }
    steps
}

#[test]
fn readme_is_short_and_has_commands() {
    assert!(README.lines().count() <= 250);
    let steps = steps();
    assert!(steps.iter().any(|step| step.machine.is_none()) && steps.len() >= 8, "{steps:#?}");
}

#[test]
#[ignore = "long: needs the release build"]
fn commands_for_a_checkout_work() {
    require::sandbox();
    require::program("cargo");
    // A build inside this test would take longer than its timeout.
    let release = repository("target/release/scrimp");
    assert!(release.exists(), "{} is missing. Build it with `cargo build --release`.", release.display());
    // The commands install into a layer above /usr/bin, which ends with the sandbox.
    for directory in ["/run/upper", "/run/work"] {
        fs::create_dir(directory).unwrap();
    }
    let layers = "lowerdir=/usr/bin,upperdir=/run/upper,workdir=/run/work";
    let mounted = require::command("mount").args(["-t", "overlay", "overlay", "-o", layers, "/usr/bin"]).status();
    assert!(mounted.unwrap().success());
    for step in steps().into_iter().filter(|step| step.machine.is_none()) {
        let mut command = Command::new("sh");
        command.args(["-c", &step.line]).current_dir(repository("."));
        // Cargo sets these for a test. Build scripts that watch them would run again.
        let is_for_test = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
        for (name, _) in std::env::vars().filter(|(name, _)| is_for_test(name)) {
            command.env_remove(name);
        }
        let output = command.output().unwrap();
        assert!(output.status.success(), "{}: {}", step.line, String::from_utf8_lossy(&output.stderr));
    }
    assert!(Path::new("/run/upper/scrimp").exists());
}

/// The files in `/etc` of a new machine. An ordinary user cannot copy the real directory. sshd needs a user of its own.
const ETC: [(&str, &str); 3] = [
    ("passwd", "root:x:0:0::/run:/bin/sh\nsshd:x:100:65534::/run/sshd:/bin/false\n"),
    ("group", "root:x:0:\nnogroup:x:65534:\n"),
    ("hosts", "127.0.0.1 localhost\n"),
];

/// The machines of the README's first cluster.
struct Machines {
    // Ended before the directories and namespaces go.
    running: Vec<Running>,
    lab: Lab,
    directory: PathBuf,
}

/// Returns the host that stands for a machine. A machine is named by its address in the README, or like its host.
fn host(machine: &str) -> &str {
    match machine {
        "10.0.0.1" => "lb",
        "10.0.0.2" => "lb-2",
        "10.0.0.11" => "web",
        name => name,
    }
}

impl Machines {
    fn new(machines: &[&str]) -> Self {
        let hosts: Vec<&str> = machines.iter().map(|machine| host(machine)).collect();
        let lab = Lab::new(&hosts, false);
        for machine in machines {
            lab.ip(host(machine), &format!("address flush dev eth0\naddress add {machine}/24 dev eth0\n"));
        }
        Self::in_lab(lab, machines)
    }

    fn in_lab(lab: Lab, machines: &[&str]) -> Self {
        for name in ["curl", "hostname", "mount"] {
            require::program(name);
        }
        let directory = lab.cluster.path("machines");
        for machine in machines {
            fs::create_dir_all(directory.join(machine).join("run")).unwrap();
            let etc = directory.join(machine).join("etc");
            fs::create_dir(&etc).unwrap();
            for (name, text) in ETC {
                fs::write(etc.join(name), text).unwrap();
            }
        }
        let bin = directory.join("bin");
        fs::create_dir_all(&bin).unwrap();
        std::os::unix::fs::symlink(support::program(), bin.join("scrimp")).unwrap();
        Self { running: Vec::new(), lab, directory }
    }

    fn command(&self, machine: &str, line: &str) -> Command {
        let (own, bin, name) = (self.directory.join(machine), self.directory.join("bin"), host(machine));
        let script = format!(
            "mount --bind {own}/etc /etc && mount --bind {own}/run /run && hostname {name} && PATH={bin}:$PATH && {line}",
            own = own.display(),
            bin = bin.display()
        );
        let mut command = require::command("unshare");
        command.args(["--mount", "--uts", "sh", "-c", &script]).stdin(Stdio::null());
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("SCRIMP_") || name.starts_with("AWS_")) {
            command.env_remove(name);
        }
        command.env("AWS_EC2_METADATA_DISABLED", "true").env("STATE_DIRECTORY", own.join("state"));
        command
    }

    /// Runs a command to its end and returns its output, none if it failed.
    fn run(&self, machine: &str, line: &str) -> Option<String> {
        let output = self.output(machine, line);
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn output(&self, machine: &str, line: &str) -> Output {
        self.lab.inside(host(machine), || self.command(machine, line).output().unwrap())
    }

    /// Starts a command that runs until it is stopped.
    fn start(&mut self, machine: &str, line: &str) {
        let log = fs::File::options().create(true).append(true).open(self.log(machine)).unwrap();
        let mut command = self.command(machine, &format!("exec {line}"));
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let child = self.lab.inside(host(machine), move || command.spawn().unwrap());
        self.running.push(Running(child));
    }

    fn log(&self, machine: &str) -> PathBuf {
        Path::new(&self.directory).join(format!("{machine}.log"))
    }
}

#[test]
#[ignore = "needs namespaces and curl"]
fn commands_of_the_first_cluster_work() {
    let mut machines = Machines::new(&["10.0.0.1", "10.0.0.11"]);
    machines.start("10.0.0.11", "scrimp demo-app --listen 0.0.0.0:8080 --name the-app");
    let mut invitation = String::new();
    for Step { machine, line } in steps() {
        let Some(machine) = machine else { continue };
        let line = line.replace("scrimp join scrimp1-...", &invitation);
        if ["scrimp lb", "scrimp backend", "scrimp join"].iter().any(|command| line.starts_with(command)) {
            machines.start(&machine, &line);
            eventually(&format!("{line} is ready"), || machines.run(&machine, "scrimp healthcheck").is_some());
            continue;
        }
        let expected = match &line {
            curl if curl.starts_with("curl") => "the-app",
            apps if apps == "scrimp apps" => "web: http on port 80 for example.com",
            invite if invite.starts_with("scrimp invite") => "scrimp join scrimp1-",
            _ => "",
        };
        let context = || fs::read_to_string(machines.log(&machine)).unwrap_or_default();
        let output = eventually_within(PATIENCE, &format!("{line} prints {expected:?}"), context, || {
            machines.run(&machine, &line).filter(|output| output.contains(expected))
        });
        if line.starts_with("scrimp invite") {
            output.trim().clone_into(&mut invitation);
        }
    }
}
