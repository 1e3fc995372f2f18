//! Chooses the state directory, and the names of a node's files in it.
//!
//! Nodes can share a directory: the file names contain the cluster, the role, and the node's name if it is not the
//! hostname.

use std::path::PathBuf;

use scrimp_model::member::Role;
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_sys::state_file::StateDirectory;

use super::node::host_name;
use super::source::Environment;

/// The state directory of root. It differs from the directory of the service, because the service's user could plant
/// symbolic links there for root to follow.
const ROOT_DIRECTORY: &str = "/var/lib/scrimp-root";

/// The state directory of a user without a home directory.
const FALLBACK_DIRECTORY: &str = "/var/lib/scrimp";

/// Returns where a node keeps its state.
pub(super) fn choose(
    cluster: &ClusterName,
    role: Option<Role>,
    name: &NodeName,
    env: Environment<'_>,
) -> StateDirectory {
    let role = role.map_or("node", Role::as_str);
    // If the node's name is the machine's hostname, leave it out of the state files' names, because a cloud may change
    // the hostname at a reboot. Include any other node name, so that two nodes with the same role on one machine do not
    // share files.
    let prefix = if *name == host_name() { format!("{cluster}.{role}") } else { format!("{cluster}.{role}.{name}") };

    StateDirectory { path: directory(env, rustix::process::geteuid().is_root()), prefix }
}

fn directory(env: Environment<'_>, is_root: bool) -> PathBuf {
    // systemd creates the directories of `StateDirectory=`, and passes them separated by colons. Use the first.
    let from_systemd = env("STATE_DIRECTORY").filter(|list| !list.is_empty());
    if let Some(first) = from_systemd.as_deref().and_then(|list| list.split(':').next()) {
        return first.into();
    }

    if is_root {
        return ROOT_DIRECTORY.into();
    }

    // Other users follow the XDG Base Directory Specification, which ignores relative paths.
    let absolute = |variable| env(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")));
    base.map_or_else(|| FALLBACK_DIRECTORY.into(), |base| base.join("scrimp"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_comes_before_the_directory_of_the_user() {
        for (variables, is_root, expected) in [
            (&[("STATE_DIRECTORY", "/a:/b"), ("HOME", "/h")][..], true, "/a"),
            (&[("STATE_DIRECTORY", ""), ("HOME", "/h")], true, ROOT_DIRECTORY),
            (&[("XDG_STATE_HOME", "/x"), ("HOME", "/h")], false, "/x/scrimp"),
            (&[("XDG_STATE_HOME", "x"), ("HOME", "/h")], false, "/h/.local/state/scrimp"),
            (&[], false, FALLBACK_DIRECTORY),
        ] {
            let env =
                |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, text)| (*text).to_owned());
            assert_eq!(directory(&env, is_root), PathBuf::from(expected));
        }
    }
}
