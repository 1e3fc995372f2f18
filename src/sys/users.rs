//! Finds users and groups through the C library. With musl, as in the static release, users of a directory service such
//! as LDAP are found only if nscd runs.

use std::ffi::CString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::thread;

use nix::unistd::{self, Gid, Group};
use rustix::process::{self, DumpableBehavior, Uid};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, set_capabilities, set_thread_gid, set_thread_groups,
    set_thread_res_uid,
};
use serde::{Deserialize, Serialize};

/// The group whose members may use the admin socket and read the cluster key. The service's user belongs to it.
pub const GROUP: &str = "scrimp";
/// The default user of a backend's program. The packages create it.
pub const PROGRAM_USER: &str = "scrimp-program";

/// A user of this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user's id.
    pub id: u32,
    /// The id of the user's primary group.
    pub group: u32,
}

/// Returns a user, or `None` if it does not exist.
#[must_use]
pub fn user(name: &str) -> Option<User> {
    let user = unistd::User::from_name(name).ok()??;
    Some(User { id: user.uid.as_raw(), group: user.gid.as_raw() })
}

/// Whether `user` is root, or the user of this process.
#[must_use]
pub fn is_root_or_own(user: u32) -> bool {
    user == 0 || user == process::geteuid().as_raw()
}

/// Returns the name of the user with this id, or the id itself if it has none.
#[must_use]
pub fn name_of(id: u32) -> String {
    unistd::User::from_uid(id.into()).ok().flatten().map_or_else(|| id.to_string(), |user| user.name)
}

/// Returns the home directory of a user, or `None` if the user does not exist.
#[must_use]
pub fn home(name: &str) -> Option<PathBuf> {
    Some(unistd::User::from_name(name).ok()??.dir)
}

/// Returns whether this thread has the capabilities that [`change_to`] needs.
#[must_use]
pub fn can_change_user() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SETUID | CapabilitySet::SETGID))
}

/// Changes this thread's user and groups, and drops its capabilities.
///
/// With `is_real`, the real user id changes too, so that user can send signals to the whole process from then on.
/// Otherwise only the effective id changes: the thread can signal that user's processes, but not the other way round.
///
/// # Errors
/// If this thread cannot change users.
pub fn change_to(user: &User, groups: &[u32], is_real: bool) -> io::Result<()> {
    set_thread_groups(&groups.iter().map(|id| process::Gid::from_raw(*id)).collect::<Vec<_>>())?;
    set_thread_gid(process::Gid::from_raw(user.group))?;

    let effective = Uid::from_raw(user.id);
    let real = if is_real { effective } else { process::getuid() };
    set_thread_res_uid(real, effective, real)?;

    // Keep the new user from attaching a debugger to this thread. Set this last, because changing the user resets it.
    process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    clear_capabilities()
}

/// Runs `work` on a thread that has changed to `user`. That user can kill the whole process meanwhile, so use this only
/// in CLI commands, and never in a node.
///
/// # Errors
/// If this thread cannot change users.
pub fn run_as<T: Send>(user: &User, groups: &[u32], work: impl FnOnce() -> T + Send) -> io::Result<T> {
    on_thread(|| change_to(user, groups, true).map(|()| work()))
}

/// Runs `work` on a thread that has called [`drop_capabilities`].
///
/// # Errors
/// If the thread cannot start, or the kernel refuses to drop its capabilities.
pub fn run_unprivileged<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    on_thread(|| drop_capabilities().map(|()| work()))
}

fn on_thread<T: Send>(run: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        thread::Builder::new()
            .spawn_scoped(scope, run)?
            .join()
            .map_err(|_| io::Error::other("a thread has panicked"))?
    })
}

/// Drops all capabilities of this thread, and so of the threads and processes that it starts later. Does nothing for
/// root, which would regain them by executing any program.
///
/// # Errors
/// If the kernel refuses to drop the capabilities.
pub fn drop_capabilities() -> io::Result<()> {
    // Skip the call if there is nothing to drop: a seccomp filter may forbid `capset`.
    let has_none = capabilities(None).is_ok_and(|sets| sets.permitted.is_empty());
    if has_none || process::geteuid().is_root() { Ok(()) } else { clear_capabilities() }
}

/// Clears the effective, permitted and inheritable capabilities of this thread. The kernel then clears the ambient set
/// too.
fn clear_capabilities() -> io::Result<()> {
    let none = CapabilitySet::empty();
    Ok(set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?)
}

/// Returns the id of a group, or `None` if it does not exist.
#[must_use]
pub fn group(name: &str) -> Option<u32> {
    Some(Group::from_name(name).ok()??.gid.as_raw())
}

/// Returns the ids of all groups of a user, including the primary one. The list is empty if the user does not exist.
#[must_use]
pub fn groups_of(name: &str) -> Vec<u32> {
    let list = || unistd::getgrouplist(&CString::new(name).ok()?, Gid::from_raw(user(name)?.group)).ok();
    list().into_iter().flatten().map(Gid::as_raw).collect()
}

/// Changes the group of a file to `scrimp`, and its permissions to `mode`. Does nothing if the group does not exist, or
/// this process may not change the file's group.
pub fn share_with_group(path: &Path, mode: u32) {
    if group(GROUP).is_some_and(|group| chown(path, None, Some(group)).is_ok()) {
        let _ = fs::set_permissions(path, Permissions::from_mode(mode));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_is_found_and_unknown_names_are_not() {
        assert_eq!(user("root"), Some(User { id: 0, group: 0 }));
        assert_eq!(group("root"), Some(0));
        assert_eq!((user("no-such-user"), group("")), (None, None));
        assert!(groups_of("root").contains(&0) && groups_of("no-such-user").is_empty());
    }
}
