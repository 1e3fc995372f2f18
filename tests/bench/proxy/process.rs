//! Runs the processes of proxies and origins.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};

use crate::meter::Tree;

pub const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A process that is stopped on drop, or when the benchmark dies.
pub struct Process {
    pub child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a program on these cores. Without any, it runs on the core of the load.
    pub fn start(program: &Path, arguments: &[String], cores: &[usize], log: &Path) -> anyhow::Result<Self> {
        let file = fs::File::create(log)?;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "TERM"]);
        if !cores.is_empty() {
            let cores: Vec<String> = cores.iter().map(ToString::to_string).collect();
            command.args(["taskset", "--cpu-list", &cores.join(",")]);
        }
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("SCRIMP_") || name.starts_with("AWS_")) {
            command.env_remove(name);
        }
        // Caddy is written in Go, whose runtime uses all cores unless GOMAXPROCS limits it.
        command.env("GOMAXPROCS", "1").env("AWS_EC2_METADATA_DISABLED", "true");
        command.env("STATE_DIRECTORY", log.with_extension("state"));
        command.arg(program).args(arguments);
        let child = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn();
        let child = child.with_context(|| format!("cannot start {} by setpriv and taskset", program.display()))?;
        Ok(Self { child, log: log.to_owned() })
    }

    pub fn tree(&self) -> Tree {
        Tree::of(self.child.id())
    }

    /// Returns the last 20 lines of the process's output.
    pub fn log(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n") + "\n"
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let began = Instant::now();
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        // Allow more time for `deploy/packages/build --train`, where scrimp writes its profile data as it exits.
        let limit = Duration::from_secs(if std::env::var_os("LLVM_PROFILE_FILE").is_some() { 20 } else { 1 });
        while began.elapsed() < limit {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return;
            }
            thread::sleep(Duration::from_millis(10));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns a free loopback address. Its port is below the range from which the kernel gives ports to clients.
pub fn free_address() -> SocketAddr {
    loop {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, fastrand::u16(10_000..32_000)));
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
            return address;
        }
    }
}
