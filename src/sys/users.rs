//! Finds users and groups of this machine in `/etc/passwd` and `/etc/group`. Users of a directory service are not found.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;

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
    let line = entry("/etc/passwd", name)?;
    let mut ids = line.split(':').skip(2).map_while(|id| id.parse().ok());
    Some(User { id: ids.next()?, group: ids.next()? })
}

/// Returns the id of a group, or `None` if it does not exist.
#[must_use]
pub fn group(name: &str) -> Option<u32> {
    entry("/etc/group", name)?.split(':').nth(2)?.parse().ok()
}

/// Returns the ids of the groups that list this user as a member.
#[must_use]
pub fn groups_of(user: &str) -> Vec<u32> {
    let text = fs::read_to_string("/etc/group").unwrap_or_default();
    let id = |line: &str| {
        let mut fields = line.split(':').skip(2);
        let id = fields.next()?.parse().ok()?;
        fields.next()?.split(',').any(|member| member == user).then_some(id)
    };
    text.lines().filter_map(id).collect()
}

/// Gives a file to the group `scrimp`, with these permissions. Does nothing if the group does not exist or this process may
/// not do that.
pub fn share_with_group(path: &Path, mode: u32) {
    if group(GROUP).is_some_and(|group| chown(path, None, Some(group)).is_ok()) {
        let _ = fs::set_permissions(path, Permissions::from_mode(mode));
    }
}

/// Returns the line of a file that begins with `name:`.
fn entry(file: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find(|line| line.split(':').next() == Some(name)).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_is_found_and_unknown_names_are_not() {
        assert_eq!(user("root"), Some(User { id: 0, group: 0 }));
        assert_eq!(group("root"), Some(0));
        assert_eq!((user("no-such-user"), group("")), (None, None));
    }
}
