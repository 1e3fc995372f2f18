//! Chooses the user of the program, and refuses users that could get at scrimp's key or admin socket.

use std::path::PathBuf;

use rustix::process::geteuid;
use scrimp_sys::users::{self, GROUP, PROGRAM_USER, User};
use serde::{Deserialize, Serialize};

/// A user other than that of this process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) name: String,
    pub(super) home: PathBuf,
    pub(super) user: User,
    pub(super) groups: Vec<u32>,
}

impl Account {
    /// Returns the user for the value of `program.user`, or `None` if the program keeps the user of this process.
    pub(super) fn choose(name: Option<&str>) -> Result<Option<Self>, String> {
        let default = || (users::can_change_user() && users::user(PROGRAM_USER).is_some()).then_some(PROGRAM_USER);
        let Some(name) = name.or_else(default) else { return Ok(None) };
        let create = format!("useradd --system --user-group --create-home {name}");
        let user = users::user(name).ok_or_else(|| format!("there is no user {name}: create it with `{create}`"))?;
        let groups = users::groups_of(name);
        let is_it = |other: &str| users::user(other).is_some_and(|other| other.id == user.id);
        let reason = if user.id == 0 {
            "has all rights".to_owned()
        } else if is_it("scrimp") || is_it("scrimp-backend") {
            "runs scrimp itself".to_owned()
        } else if users::group(GROUP).is_some_and(|group| groups.contains(&group)) {
            format!("is in the group {GROUP}")
        } else {
            let home = users::home(name).unwrap_or_else(|| "/".into());
            return Ok((user.id != geteuid().as_raw()).then(|| Self { name: name.to_owned(), home, user, groups }));
        };
        Err(format!(
            "the user {name} {reason}, so the program could read the key and use the admin socket: name a user of its \
             own, such as {PROGRAM_USER}"
        ))
    }

    /// Returns root, for a file that only root can read.
    pub(super) fn root() -> Self {
        Self { name: "root".to_owned(), home: "/".into(), user: User { id: 0, group: 0 }, groups: Vec::new() }
    }
}
