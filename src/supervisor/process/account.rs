//! Chooses the user of a program, and rejects users that could access scrimp's key or admin socket.

use std::path::PathBuf;

use rustix::process::geteuid;
use scrimp_sys::users::{self, GROUP, PROGRAM_USER, User};
use serde::{Deserialize, Serialize};

use super::CommandError;

/// A user to run a program as, other than the user of this process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) name: String,
    pub(super) home: PathBuf,
    pub(super) user: User,
    pub(super) groups: Vec<u32>,
}

impl Account {
    /// Returns the user for the value of `program.user`, or `None` if the program keeps the user of this process.
    pub(super) fn choose(name: Option<&str>) -> Result<Option<Self>, CommandError> {
        let default = || (users::can_change_user() && users::user(PROGRAM_USER).is_some()).then_some(PROGRAM_USER);
        let Some(name) = name.or_else(default) else { return Ok(None) };

        let create = format!("useradd --system --user-group --create-home {name}");
        let Some(user) = users::user(name) else {
            return Err(CommandError::User(format!("there is no user {name}: create it with `{create}`")));
        };
        let groups = users::groups_of(name);

        if let Some(reason) = why_privileged(&user, &groups) {
            return Err(CommandError::User(format!(
                "the user {name} {reason}, so the program could read the key and use the admin socket: specify a user \
                 of its own, such as {PROGRAM_USER}"
            )));
        }
        if user.id == geteuid().as_raw() {
            return Ok(None);
        }

        let home = users::home(name).unwrap_or_else(|| "/".into());
        Ok(Some(Self { name: name.to_owned(), home, user, groups }))
    }

    /// Returns the account of root, to read a file that only root can read.
    pub(super) fn root() -> Self {
        Self { name: "root".to_owned(), home: "/".into(), user: User { id: 0, group: 0 }, groups: Vec::new() }
    }
}

/// Returns why `user` could access scrimp's key and admin socket, or `None` if it cannot.
fn why_privileged(user: &User, groups: &[u32]) -> Option<String> {
    let has_id_of = |name: &str| users::user(name).is_some_and(|other| other.id == user.id);

    if user.id == 0 {
        Some("has all permissions".to_owned())
    } else if has_id_of("scrimp") || has_id_of("scrimp-backend") {
        Some("runs scrimp itself".to_owned())
    } else if users::group(GROUP).is_some_and(|group| groups.contains(&group)) {
        Some(format!("is in the group {GROUP}"))
    } else {
        None
    }
}
