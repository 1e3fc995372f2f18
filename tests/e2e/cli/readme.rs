//! Runs the commands that set up a cluster, on machines without systemd: network namespaces with an `/etc`, a `/run` and a
//! host name of their own. The addresses are those of the README. `pages.rs` runs the README itself.

mod homes;
mod join;
mod remote_page;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use support::hosts::Lab;
use support::{Running, require};

/// The files in `/etc` of a new machine. An ordinary user cannot copy the real directory. sshd needs a user of its own.
const ETC: [(&str, &str); 3] = [
    ("passwd", "root:x:0:0::/run:/bin/sh\nsshd:x:100:65534::/run/sshd:/bin/false\n"),
    ("group", "root:x:0:\nnogroup:x:65534:\n"),
    ("hosts", "127.0.0.1 localhost\n"),
];

/// The machines of the README's first cluster.
struct Machines {
    // Declared first, so that the processes stop before their directories and namespaces are removed.
    running: Vec<Running>,
    lab: Lab,
    directory: PathBuf,
}

/// Returns the lab host for a machine, which is given by its address in the README or by the name of its host.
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

    /// Runs a command to completion and returns its output, or `None` if it failed.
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
