//! Zero-downtime binary upgrade of a node: the side of the old process. `takeover` is the side of the new process,
//! `link` the protocol between them, and `sockets` takes the inherited sockets. `check` and `trial` make sure that the
//! new process serves all that the old one does.
//!
//! In generate mode, an upgrade may first wait for up to 15 s, so that nginx or HAProxy has the newest backends.

pub(crate) mod check;
mod drains;
pub(crate) mod link;
mod old_node;
pub(crate) mod paths;
pub(crate) mod sockets;
pub(crate) mod takeover;
pub(crate) mod trial;

use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, fs};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use scrimp_admin::ReloadReply;
use scrimp_gossip::Pause;
use scrimp_model::Failure;
use scrimp_model::version::VERSION;
use scrimp_offer::feedback::{COUNT_INTERVAL, OpenInOldProcesses, count_all};
use scrimp_pools::pool::Pools;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_seed::StoredRemovals;
use scrimp_sys::inherited;
use scrimp_sys::inherited::PassedSocket;
use scrimp_sys::watch::Watched as _;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::upgrade::link::{Link, VARIABLE};
use crate::upgrade::takeover::ATTACHED;
use crate::{Node, notify_systemd};
pub(crate) use old_node::OldNode;

/// Timeout for the new process to read its configuration, and again for it to open its ports.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after which a draining proxy has closed all its idle client connections.
const IDLE_CLOSE_DELAY: Duration = Duration::from_secs(2);

/// How long to wait for the exit status of an upgrade's new process, after it has closed its connection to this
/// process.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a replaced process to finish its open connections.
pub(super) const FINISH_TIMEOUT: Duration = Duration::from_secs(3600);

/// A new binary could not replace this process. The next successful reload clears the problem.
pub(super) const FAILED: Kind = Kind::new("upgrade", Alerting::Local("upgrade"));

/// The path of this process's binary.
pub(super) struct Executable(PathBuf);

impl Executable {
    /// Finds the path with which this process was started. A symbolic link is not followed, since an upgrade may change
    /// its target.
    pub(super) fn current() -> Self {
        let running = env::current_exe().unwrap_or_default();
        let named = env::args_os().next().and_then(|name| absolute(name).ok());
        let is_running = |path: &PathBuf| fs::canonicalize(path).is_ok_and(|path| path == running);
        Self(named.filter(is_running).unwrap_or(running))
    }

    /// Waits for `start`, which replaces this process with a new one, and reports the outcome in the log and to
    /// `reply`. Returns `None` if the upgrade fails, and this process keeps running as before.
    pub(super) async fn upgrade(
        &self,
        start: impl Future<Output = anyhow::Result<(u32, Successor)>>,
        reply: Option<ReloadReply>,
    ) -> Option<Successor> {
        let path = self.0.display();
        info!("starting {path} to replace this process");

        let (outcome, new) = match start.await {
            Ok((process, new)) => {
                info!("process {process} has replaced this one, which finishes its open connections");
                (Ok(format!("process {process} of {path} has replaced the old one")), Some(new))
            }
            Err(error) => {
                let problem = format!("{path} could not replace this process, which keeps running: {error:#}");
                let fix = format!(
                    "correct the cause and run `scrimp reload`, or install {VERSION} again, before a reboot starts that program"
                );
                let failed = Problem::new(&path, &problem).with_fix(&fix);
                FAILED.set([failed.logged_again_with_text()]);
                (Err(format!("{problem}\nWhat to do: {fix}").into()), None)
            }
        };

        if let Some(reply) = reply {
            let _ = reply.send(outcome);
        }
        new
    }

    /// Whether the file at the path differs from the running binary.
    pub(super) fn is_replaced(&self) -> bool {
        let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        identity(&self.0).is_some_and(|found| Some(found) != identity(Path::new("/proc/self/exe")))
    }

    /// Returns a suggested fix that tells the user how to upgrade if the binary on disk differs from the running one, or else an
    /// empty string.
    pub(super) fn note(&self) -> String {
        if self.is_replaced() {
            let fix = if has_service_manager() { "run `scrimp reload` again" } else { "send this node USR2" };
            format!("; {} is a new binary: {fix} to upgrade without downtime", self.0.display())
        } else {
            String::new()
        }
    }
}

impl Node {
    /// Starts the new binary, passes it `sockets` and those of the gossip and the admin API, and lets it take over.
    /// Returns its process ID and the connection to it. `describe` returns the part of the handover that depends on the
    /// role. It gets the new process's announcement of its [`paths`].
    pub(super) async fn start_successor(
        &self,
        program: &Executable,
        mut sockets: Vec<PassedSocket>,
        describe: impl AsyncFnOnce(&str) -> OldNode,
    ) -> anyhow::Result<(u32, Successor)> {
        for one in &self.admin_sockets {
            sockets.push(PassedSocket::copy(&one.socket, one.is_kept)?);
        }
        sockets.extend(self.gossip.sockets().await?);
        sockets.extend(inherited::copy_unused()?);

        let mut new = Successor::start(program, &sockets, self, describe).await?;
        self.save_history();
        let process = new.process();

        // Also reset systemd's watchdog timer. A new process sends its first keep-alive only after 15 s, so a series of
        // quick upgrades would otherwise let the timer expire.
        notify_systemd(&[sd_notify::NotifyState::MainPid(process), sd_notify::NotifyState::Watchdog]);
        new.finish().await?;
        inherited::set_successor();
        Ok((process, new))
    }

    /// Stops the tasks of a node that another process has replaced. Returns a future that completes when they have
    /// exited.
    pub(super) fn step_down(&mut self) -> impl Future<Output = ()> + use<> {
        self.replaced.cancel();

        // Close the copies of the admin sockets. If the new process crashed, they would keep a restarted scrimp from
        // binding.
        self.admin_sockets.clear();

        self.gossip.tunnels.close_spares();
        self.closed.cancel();

        // Closing the task tracker does not stop the relayed connections; it only lets the caller wait for them. They
        // must go on: other balancers may still reach this machine's applications through this process, and nginx may
        // still use its tunnels.
        self.relays.close();
        std::mem::take(&mut self.parts).join()
    }
}

/// Returns whether systemd, or a program like it, can be notified that another process is now the service's main
/// process.
#[expect(clippy::disallowed_methods, reason = "systemd sets this variable")]
pub(super) fn has_service_manager() -> bool {
    env::var_os("NOTIFY_SOCKET").is_some()
}

/// A new process that is about to replace this one. Dropping it before [`Successor::finish`] kills that process, and
/// resumes the gossip of this one.
pub(super) struct Successor {
    link: Link,
    child: Child,
    process: Option<Pid>,
    pause: Option<Pause>,
}

impl Successor {
    /// Starts the binary with the arguments of this process, and waits until it serves.
    ///
    /// # Errors
    /// If the new process exits, hangs or refuses its configuration.
    async fn start(
        program: &Executable,
        sockets: &[PassedSocket],
        old: &Node,
        describe: impl AsyncFnOnce(&str) -> OldNode,
    ) -> anyhow::Result<Self> {
        anyhow::ensure!(
            std::process::id() != 1,
            Failure::new(
                "this is the first process of a container, which stops when it exits",
                "start a new container instead"
            )
        );

        let (ours, theirs) = UnixStream::pair()?;
        inherited::send(&ours, sockets).context("cannot pass on the sockets")?;

        let mut arguments = env::args_os();
        let child = Command::new(&program.0)
            .arg0(arguments.next().unwrap_or_default())
            .args(arguments)
            .env(VARIABLE, ATTACHED)
            // The new process gets the sockets from systemd over its connection to this process, like all other
            // sockets. Remove systemd's variable, so that it does not look for them by itself.
            .env_remove("LISTEN_PID")
            .stdin(OwnedFd::from(theirs))
            .kill_on_drop(true)
            .spawn()
            .context("it cannot be started")?;

        let mut new = Self { link: Link::new(ours)?, child, process: None, pause: None };
        let announcement = new.wait_for("prepared").await?;
        let of_role = describe(&announcement).await;

        let mut node = OldNode {
            started: Some(old.first_started),
            state: Arc::unwrap_or_clone(old.balancers.own().get()),
            removals: Some(StoredRemovals::new(&old.gossip.removals.get(), &old.config.cluster.name, &[])),
            ..of_role
        };
        node.set_members(&old.gossip.roster.get());
        timeout(STEP_TIMEOUT, new.link.send("node", &serde_json::to_string(&node)?))
            .await
            .context("it does not read")??;

        new.pause = Some(old.gossip.pause().await);
        new.link.send("begin", "").await?;
        new.wait_for("ready").await?;
        Ok(new)
    }

    /// Returns the id of the new process.
    fn process(&self) -> u32 {
        self.process.map_or(0, |process| process.as_raw_nonzero().get().unsigned_abs())
    }

    /// Makes the new process this node. The gossip of this one stops without announcing a leave.
    ///
    /// # Errors
    /// If the new process has exited in the meantime.
    async fn finish(&mut self) -> anyhow::Result<()> {
        self.link.send("finish", "").await.context("it has exited")?;

        self.process = None;
        if let Some(pause) = self.pause.take() {
            pause.stop_gossip();
        }
        Ok(())
    }

    /// Reports the open requests of this process and older ones to the new process, until the new process disconnects.
    /// It must not confirm a backend's drain before these requests have finished. In return, it reports which backends
    /// drain, and `notify` passes that on to the open connections.
    pub(super) async fn report_open(
        mut self,
        pools: watch::Receiver<Arc<Pools>>,
        older: watch::Receiver<OpenInOldProcesses>,
        notify: Option<impl Fn() + Send>,
    ) {
        // Do not report the number of open requests until the idle client connections are closed, because clients could
        // still send new requests on them.
        sleep(IDLE_CLOSE_DELAY).await;

        let mut last = None;
        loop {
            let open = count_all(&pools.get(), &older.get());
            if open != last
                && let Some(counts) = &open
            {
                let counts: Vec<String> = counts.iter().map(|(address, count)| format!("{address}={count}")).collect();
                if self.link.send("open", &counts.join(" ")).await.is_err() {
                    return;
                }
                last = open;
            }

            match timeout(COUNT_INTERVAL, self.link.receive()).await {
                Ok(Ok(Some((word, text)))) if word == drains::WORD => {
                    drains::apply(&text, &pools.get(), Instant::now());
                    if let Some(notify) = &notify {
                        notify();
                    }
                }
                Ok(Ok(None) | Err(_)) => return,
                Ok(Ok(Some(_))) | Err(_) => {}
            }
        }
    }

    /// Waits for the new process to report balancers as lost, and closes this process's connections to internal
    /// applications that go through them. This process has left the gossip, so it cannot notice a lost balancer by
    /// itself.
    pub(super) async fn follow_losses(mut self) {
        while let Ok(Some((word, text))) = self.link.receive().await {
            if word == "lost"
                && let Ok(balancer) = text.parse()
            {
                scrimp_tunnel::losses::declare(balancer);
            }
        }
    }

    /// Reads lines from the new process until one begins with `expected`, and returns the rest of that line. Fails if
    /// the process reports a failure, exits, or takes longer than [`STEP_TIMEOUT`].
    async fn wait_for(&mut self, expected: &str) -> anyhow::Result<String> {
        let wait = async {
            while let Some((word, text)) = self.link.receive().await? {
                match word.as_str() {
                    "process" => self.process = text.parse().ok().and_then(Pid::from_raw),
                    "failed" => anyhow::bail!("{text}"),
                    _ if word == expected => return Ok(text),
                    _ => {}
                }
            }

            // The process has exited. Forget its ID, so that `drop` cannot kill another process that reuses it.
            self.process = None;
            match timeout(STATUS_TIMEOUT, self.child.wait()).await {
                Ok(Ok(status)) if !status.success() => anyhow::bail!("it exited ({status})"),
                _ => anyhow::bail!("it exited before it was ready"),
            }
        };

        timeout(STEP_TIMEOUT, wait)
            .await
            .unwrap_or_else(|_| Err(anyhow::anyhow!("it was not ready within {STEP_TIMEOUT:?}")))
    }
}

impl Drop for Successor {
    fn drop(&mut self) {
        if let Some(process) = self.process {
            let _ = kill_process(process, Signal::KILL);
        }
    }
}
