//! Zero-downtime binary upgrade of a node: the side of the new process, which takes over the sockets and the
//! cluster membership of the old one. See [`super::link`].

use std::collections::HashMap;
use std::env;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use scrimp_model::pool_settings::Direct;
use scrimp_model::version::VERSION;
use scrimp_offer::feedback::{COUNT_INTERVAL, OpenInOldProcesses};
use scrimp_pools::pool::Pools;
use scrimp_report::log;
use scrimp_sys::inherited;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

use super::link::{Link, VARIABLE};
use super::{OldNode, drains, paths};

/// The value of the environment variable [`VARIABLE`] with which the old process starts the new one in an upgrade. It
/// tells the new one to restart itself as a child of systemd: see [`detach`].
pub(crate) const ATTACHED: &str = "attached";

/// The value of the environment variable [`VARIABLE`] once the new process of an upgrade has restarted itself as a
/// child of systemd.
const DETACHED: &str = "detached";

/// During an upgrade, how long the new process waits for each step that the old process must take.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection to the old process, for reporting a failure. `None` without an upgrade, and after the takeover.
static OLD_PROCESS: Mutex<Option<UnixStream>> = Mutex::new(None);

/// If this process was started for an upgrade, starts the binary once more and returns the status with which this
/// process must exit. The orphaned second process becomes a child of systemd, which can only notice the exit of its own
/// children. Returns `None` if there is nothing to do.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "the old process sets this variable")]
pub fn detach() -> Option<ExitCode> {
    if env::var(VARIABLE).as_deref() != Ok(ATTACHED) {
        return None;
    }

    let start = || {
        let mut arguments = env::args_os();
        let mut command = Command::new(env::current_exe()?);
        command.arg0(arguments.next().unwrap_or_default()).args(arguments).env(VARIABLE, DETACHED).spawn()
    };

    match start() {
        Ok(_) => Some(ExitCode::SUCCESS),
        Err(error) => {
            log::print_error(format_args!("scrimp: cannot start again: {error}"));
            Some(ExitCode::FAILURE)
        }
    }
}

/// Tells the old process why this one cannot replace it. Does nothing outside of an upgrade.
pub fn report_failure(reason: &str) {
    let old = OLD_PROCESS.lock().take();
    if let Some(mut old) = old {
        // Ignore a failed write: the old process also notices the failure when this one exits.
        let _ = old.write_all(format!("failed {}\n", reason.trim().replace('\n', "; ")).as_bytes());
    }
}

/// Connects to the old process and sends it this process's ID. [`report_failure`] uses the connection later. Does
/// nothing outside of an upgrade.
pub fn connect() {
    let connect = || {
        let mut old: UnixStream = io::stdin().as_fd().try_clone_to_owned()?.into();
        old.write_all(format!("process {}\n", std::process::id()).as_bytes())?;
        io::Result::Ok(old)
    };

    if is_successor() {
        *OLD_PROCESS.lock() = connect().ok();
    }
}

/// Whether this process was started to replace another one.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "the old process sets this variable")]
pub fn is_successor() -> bool {
    env::var(VARIABLE).as_deref() == Ok(DETACHED)
}

/// The new process's end of its connection to the old process, during a binary upgrade.
pub(crate) struct Takeover(Link);

impl Takeover {
    /// Receives the sockets of the old process. Returns `None` if there is none.
    pub(crate) fn start() -> anyhow::Result<Option<Self>> {
        let old = OLD_PROCESS.lock();
        let Some(old) = old.as_ref() else { return Ok(None) };

        let receive = || {
            old.set_read_timeout(Some(STEP_TIMEOUT))?;
            inherited::set_predecessor(true);
            inherited::receive_all(old)?;
            Link::new(old.try_clone()?)
        };
        Ok(Some(Self(receive().context("cannot take the sockets of the old process")?)))
    }

    /// Waits until the old process has paused its gossip, and returns the state that it has handed over. `direct` is
    /// this process's `lb.direct`.
    ///
    /// # Errors
    /// If that state already shows that the upgrade cannot work. No other node has seen this process then.
    pub(crate) async fn begin(&mut self, direct: &Direct) -> anyhow::Result<OldNode> {
        let is_old_build = is_before_first_release().await;
        self.0.send("prepared", &paths::write(direct)).await.context(GONE)?;

        // Read up to `begin` before any refusal, or else the old process would report its failed write instead.
        let mut json = None;
        loop {
            match self.receive().await? {
                (word, text) if word == "node" => json = Some(text),
                (word, _) if word == "begin" => break,
                _ => {}
            }
        }

        let json = json.context("the old process has handed over no state: restart the service")?;
        let node: OldNode = serde_json::from_str(&json)
            .with_context(|| needs_restart("the service", "it cannot read the state of the old process"))?;
        anyhow::ensure!(
            node.members.is_empty() || !(is_old_build || node.is_balancer_before_first_release()),
            needs_restart("all machines", "it cannot share a cluster with the running build, which is before 0.10.0")
        );
        Ok(node)
    }

    /// Takes over from the old process, which finishes its connections from then on.
    pub(crate) async fn finish(&mut self) -> anyhow::Result<()> {
        self.0.send("ready", "").await.context(GONE)?;
        while self.receive().await?.0 != "finish" {}

        inherited::set_predecessor(false);
        OLD_PROCESS.lock().take();
        Ok(())
    }

    /// Follows the old process after an upgrade, until it exits. Publishes its counts of open requests in `open`, and
    /// tells it which backends in `pools` drain.
    pub(crate) async fn follow(mut self, open: watch::Sender<OpenInOldProcesses>, pools: watch::Receiver<Arc<Pools>>) {
        let mut told = String::new();
        loop {
            match tokio::time::timeout(COUNT_INTERVAL, self.0.receive()).await {
                Ok(Ok(Some((word, text)))) if word == "open" => {
                    open.send_replace(Some(text.split(' ').filter_map(read_count).collect()));
                }
                Ok(Ok(None) | Err(_)) => break,
                Ok(Ok(Some(_))) | Err(_) => {}
            }

            let draining = drains::write(&pools.get());
            if draining != told && self.0.send(drains::WORD, &draining).await.is_ok() {
                told = draining;
            }
        }
        open.send_replace(Some(HashMap::new()));
    }

    /// Reports each lost balancer to the old process of a backend, so that it closes its connections through that
    /// balancer. Returns when the old process exits.
    pub(crate) async fn report_losses(mut self) {
        let mut losses = scrimp_tunnel::losses::subscribe();
        loop {
            let lost = tokio::select! {
                lost = losses.recv() => lost,
                line = self.0.receive() => if matches!(line, Ok(Some(_))) { continue } else { return },
            };
            if let Ok(balancer) = lost {
                let _ = self.0.send("lost", &balancer.to_string()).await;
            }
        }
    }

    async fn receive(&mut self) -> anyhow::Result<(String, String)> {
        let line =
            tokio::time::timeout(STEP_TIMEOUT, self.0.receive()).await.context("the old process does not respond")?;
        line.ok().flatten().context(GONE)
    }
}

/// Whether the old process is a build before 0.10.0, with which no later version shares a cluster. A backend's handover
/// does not show that, but only such a build has the command `remove`. Returns `false` if its binary cannot be run,
/// as that of a balancer with capabilities, or if it hangs.
async fn is_before_first_release() -> bool {
    let peer = OLD_PROCESS.lock().as_ref().map(rustix::net::sockopt::socket_peercred);
    let Some(Ok(peer)) = peer else { return false };

    let mut help = tokio::process::Command::new(format!("/proc/{}/exe", peer.pid.as_raw_nonzero()));
    help.args(["remove", "--help"]).env_clear().stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let status = tokio::time::timeout(HELP_TIMEOUT, help.kill_on_drop(true).status()).await;
    matches!(status, Ok(Ok(status)) if status.success())
}

/// Returns the message for a refusal that only a restart of `subject` overcomes.
fn needs_restart(subject: &str, cause: &str) -> String {
    format!(
        "only a restart of {subject} can start version {VERSION}, after the steps of \"Upgrading\" in the changelog, \
         because {cause}"
    )
}

/// Parses a backend's address and its number of open requests from a string like `10.0.0.11:8080=3`.
fn read_count(text: &str) -> Option<(SocketAddr, u32)> {
    let (address, count) = text.split_once('=')?;
    Some((address.parse().ok()?, count.parse().ok()?))
}

/// How long the old binary may take to print its help.
const HELP_TIMEOUT: Duration = Duration::from_secs(3);

const GONE: &str = "the old process does not want to be replaced any more";
