//! Keeps the `[[use]]` ports open for as long as a program runs. These are the local ports through which programs
//! connect to other applications, such as a database. If one were closed, another local user could listen at it, and
//! collect the database password that the program sends.
//!
//! | process that dies | holder of the ports until the programs have ended |
//! |---|---|
//! | any process, under systemd | systemd, in its file descriptor store |
//! | the node | the launcher |
//! | the launcher | the node |

use std::os::fd::RawFd;

use scrimp_supervisor::process::Launcher;
use scrimp_sys::inherited;
use scrimp_tunnel::UseListeners;
use sd_notify::NotifyState::{FdName, FdStore, FdStoreRemove};
use tracing::warn;

/// The name under which the `[[use]]` sockets are kept in systemd's file descriptor store.
const NAME: &str = "use";

/// Takes the sockets that systemd has kept in its file descriptor store since the previous process.
pub(super) fn take_stored() -> std::io::Result<()> {
    let numbers: Vec<RawFd> = sd_notify::listen_fds()?.collect();
    inherited::add(inherited::own(&numbers)?, false)
}

/// Gives copies of the `[[use]]` sockets to the launcher (the parent process of the programs) and to systemd, replacing
/// the earlier copies. They keep the ports bound if this process dies.
pub(super) fn share(listeners: &UseListeners, launcher: Option<&Launcher>) {
    let ports = listeners.ports();
    if let Some(launcher) = launcher {
        launcher.hold(&ports);
    }

    crate::notify_systemd(&[FdStoreRemove, FdName(NAME)]);
    if !ports.is_empty()
        && let Err(error) = sd_notify::notify_with_fds(&[FdStore, FdName(NAME)], &ports)
    {
        warn!("cannot give the ports of [[use]] to systemd: {error}");
    }
}
