//! Finds users and groups through the C library. With musl, as in the static release, users of a directory service such as
//! LDAP are found only if nscd runs.

use std::ffi::CString;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;

use nix::unistd::{self, Gid, Group};

/// The group whose members may use the admin socket and read the cluster key. The service's user belongs to it.
pub const GROUP: &str = "scrimp";

/// A user of this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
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

/// Gives a file to the group `scrimp`, with these permissions. Does nothing if the group does not exist or this process may
/// not do that.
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
