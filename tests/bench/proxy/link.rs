//! Two hosts with a long-distance link between them. It delays packets, so TCP's slow start is real.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use support::hosts::DISTANT_ENDS;
use support::{Running, repository};

const ROUND_TRIP_MS: u32 = 40;
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";

/// A network namespace, and its address.
pub struct Host {
    pub address: IpAddr,
    /// A process that keeps the namespace alive until the benchmark ends. `None` for the benchmark's own namespace.
    holder: Option<Running>,
}

impl Host {
    pub const LOOPBACK: Self = Self { address: IpAddr::V4(Ipv4Addr::LOCALHOST), holder: None };

    fn new(address: Ipv4Addr) -> anyhow::Result<Self> {
        let holder = start(Command::new("unshare").args(["--net", "sh", "-c", "echo ready && exec cat"]));
        let holder = holder.context("cannot create a network namespace: this row needs root")?;
        Ok(Self { address: address.into(), holder: Some(holder) })
    }

    /// Runs `work` on this host. Sockets and processes that it creates stay there.
    pub fn inside<T>(&self, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let Some(holder) = &self.holder else { return work() };
        let outside = File::open(OWN_NAMESPACE)?;
        let inside = File::open(format!("/proc/{}/ns/net", holder.0.id()))?;

        // Move this thread instead of starting another, because a `Process` ends with the thread that has started it.
        move_into_link_name_space(inside.as_fd(), Some(LinkNameSpaceType::Network))?;
        let result = work();
        move_into_link_name_space(outside.as_fd(), Some(LinkNameSpaceType::Network))?;
        result
    }

    fn ip(&self, command: &str) -> anyhow::Result<()> {
        let program = crate::programs::find("ip").map_err(anyhow::Error::msg)?;
        let status = self.inside(|| Ok(Command::new(program).args(command.split(' ')).status()?))?;
        ensure!(status.success(), "`ip {command}` has failed");
        Ok(())
    }
}

/// A link of 1 Gbit/s with a round trip of [`ROUND_TRIP_MS`].
pub struct Link {
    /// The host of the visitors and the balancers.
    pub near: Host,
    /// The host of the backends and the programs.
    pub far: Host,
    _script: Running,
}

impl Link {
    /// Creates both hosts, and starts the script that simulates the link on `core`. Needs root.
    pub fn new(core: usize) -> anyhow::Result<Self> {
        let near = Host::new(DISTANT_ENDS[0])?;
        let far = Host::new(DISTANT_ENDS[1])?;
        let holders = [&near, &far].into_iter().flat_map(|host| &host.holder);

        let mut command = Command::new("taskset");
        command.args(["--cpu-list", &core.to_string(), "python3"]).arg(repository("tests/tools/distance.py"));
        command.args(holders.map(|holder| holder.0.id().to_string()));
        command.args([&ROUND_TRIP_MS.to_string(), "gigabit"]);
        let script = near.inside(|| start(&mut command)).context("cannot start the link")?;

        for (host, other, device) in [(&near, &far, "far0"), (&far, &near, "far1")] {
            host.ip("link set lo up")?;
            host.ip(&format!("address add {}/32 dev {device}", host.address))?;
            host.ip(&format!("link set {device} txqueuelen 5000 up"))?;
            // Cubic is the default of most distributions, but this machine may have another.
            host.ip(&format!("route add {} dev {device} congctl cubic", other.address))?;
        }
        Ok(Self { near, far, _script: script })
    }
}

/// Starts a program that prints a line when it is ready, and that ends with its standard input.
fn start(command: &mut Command) -> anyhow::Result<Running> {
    let mut running = Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    let output = running.0.stdout.take().context("the program has no output")?;
    let length = BufReader::new(output).read_line(&mut String::new())?;
    ensure!(length > 0, "{command:?} has failed");
    Ok(running)
}
