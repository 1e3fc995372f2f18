//! `scrimp applier`: the root service that verifies the cluster's releases, and applies them to this machine.
//!
//! ```text
//!  balancers ◄──TLS── node ◄──admin socket── session ◄──► service ──► job ──► scrimp applier-task ──► node
//!                    (relays)                            (decides)   (fetches, verifies, unpacks)
//! ```
//!
//! `service` drives [`scrimp_release::rollout::Applier`]. The node only passes bytes on, and nothing from it or from a
//! balancer is trusted: `job` verifies each parcel before it reads it. A [`task`] makes the change as `scrimp deploy`
//! does, so it is atomic on this machine.

mod child;
mod deployers;
mod executable;
mod job;
mod link;
mod machine;
mod refusal;
mod releases;
mod secrets;
mod service;
mod session;
mod state;
pub mod task;
#[cfg(test)]
mod tests;
mod transfer;
mod unpack;

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::Mode;
use scrimp_config::{CANDIDATES, DEPLOY_LOCK};
use scrimp_model::Failure;
use scrimp_model::name::SiteName;
use scrimp_release::wire::Hello;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use crate::deployers::Deployers;
use crate::executable::Executable;
pub use crate::machine::{CONSENT_FILE, Machine};
pub use crate::state::ByHand;
use crate::state::State;

/// Interval at which the service looks at its files: the deployers, the sites and its own binary.
const TICK: Duration = Duration::from_secs(1);

/// What the applier needs from the commands, which read the machine's configuration.
#[derive(Debug, Clone, Copy)]
pub struct Hooks {
    /// Returns the admin sockets at which a node of this machine may listen, the backend's first.
    pub sockets: fn() -> Vec<PathBuf>,
    /// Reads what root's files say about this machine.
    pub machine: fn() -> Result<Machine, Failure>,
    /// Returns the values of the variables that a site has on this machine, and of those in a new `SITE.env`.
    pub values: fn(&SiteName, &[u8]) -> Vec<String>,
}

/// Returns whether a site belongs to the cluster on this machine, so that the applier would undo a deploy by hand.
#[must_use]
pub fn manages(site: &SiteName) -> bool {
    let runs_release = || state::installed(site).release().is_some();
    Path::new(scrimp_trust::FILE).exists() && (State::default().is_managed(site) || runs_release())
}

/// Runs the service until a stop signal.
///
/// # Errors
/// If it cannot start, or cannot read its state.
pub async fn run(hooks: Hooks) -> Result<(), Failure> {
    rustix::process::geteuid().is_root().ok_or_else(|| Failure::new("the applier needs root", "run this as root"))?;
    rustix::process::umask(Mode::from_raw_mode(0o022));

    let stopping = stop_on_signal().map_err(|error| Failure::of(&error).context("cannot handle signals"))?;
    let mut executable = Executable::current();
    let (mut complaint, mut refusing) = (None, None);

    while !stopping.is_cancelled() {
        executable.upgrade_if_replaced().await;

        let state = State::default();
        match Deployers::read(Path::new(scrimp_trust::FILE), &state) {
            Ok(Some(deployers)) if !machine::has_consent() && (hooks.machine)().is_ok_and(|it| it.is_balancer) => {
                (complaint, refusing) = (None, None);
                stopping.run_until_cancelled(wait_for_consent(hooks, &deployers, &executable)).await;
            }
            Ok(Some(deployers)) => {
                (complaint, refusing) = (None, None);
                let _only_service = state.lock()?;
                stopping.run_until_cancelled(wait_for_earlier_task()).await;
                service::run(hooks, state, deployers, &executable, &stopping).await?;
            }
            found => {
                refusing.get_or_insert_with(|| refuse(hooks, Hello::NoDeployers));
                let failure = found.err();
                if complaint.replace(failure.clone()).as_ref() != Some(&failure) {
                    match failure {
                        Some(failure) => warn!("this machine takes no release: {failure}"),
                        None => info!("this machine takes no release until it has {}", scrimp_trust::FILE),
                    }
                }
                stopping.run_until_cancelled(tokio::time::sleep(TICK)).await;
            }
        }
    }
    Ok(())
}

/// Tells the balancers why this machine takes no release, until the result is dropped.
fn refuse(hooks: Hooks, reason: Hello) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(refusal::run(hooks.sockets, reason)))
}

/// Keeps a balancer's machine from all releases, until root changes that, its deployers or the binary.
async fn wait_for_consent(hooks: Hooks, deployers: &Deployers, executable: &Executable) {
    info!("this machine is a balancer's, so it takes no release until `scrimp init --backend`");
    let _refusing = refuse(hooks, Hello::NoBackend);
    while !machine::has_consent() && !deployers.is_outdated() && !executable.is_replaced() {
        tokio::time::sleep(TICK).await;
    }
}

fn stop_on_signal() -> io::Result<CancellationToken> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let stopping = CancellationToken::new();
    let guard = stopping.clone().drop_guard();

    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        drop(guard);
    });
    Ok(stopping)
}

/// Waits until no deploy runs on this machine. A task of a service that was killed may still be rolling back.
async fn wait_for_earlier_task() {
    let Ok(lock) = File::open(Path::new(CANDIDATES).join(DEPLOY_LOCK)) else { return };
    while matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
        tokio::time::sleep(TICK).await;
    }
}

/// Runs work that blocks on another thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Returns the failure of an operation on a file, with a fix if the disk is full.
fn disk_failure(error: &io::Error, action: &str, path: &Path) -> Failure {
    let failure = Failure::of(error).context(format!("cannot {action} {}", path.display()));
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => failure.with_fix("free some space on that disk"),
        _ => failure,
    }
}
