//! Writes the files of users for nginx, which cannot have them in its configuration.
//!
//! nginx's workers read them for each request, as a user that scrimp does not know. So all users may read the files, but
//! none may list their directory. The name of a file is a hash of its salted contents, and only the generated file has it,
//! which is then private. A file never changes: the old configuration stays valid until the new one is in use.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use scrimp_model::Failure;
use scrimp_sys::state_file::write_atomic;

use crate::Error;
use crate::rules::UserList;

/// Returns the hidden directory beside the generated file.
pub(crate) fn directory(target: &Path) -> PathBuf {
    crate::target::hidden_sibling(&std::path::absolute(target).unwrap_or_else(|_| target.to_owned()), "users")
}

/// Writes the files that `text` names and that do not exist yet.
pub(crate) fn write(directory: &Path, lists: &[UserList], text: &str) -> Result<(), Error> {
    let write = |list: &UserList| -> io::Result<()> {
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o711))?;
        let lines: String = list.users.iter().map(|user| format!("{}:{}\n", user.name, user.hash.expose())).collect();
        write_atomic(Path::new(&list.names.file), lines.as_bytes(), 0o644)
    };
    let mut missing =
        lists.iter().filter(|list| !Path::new(&list.names.file).exists() && text.contains(&list.names.file));
    missing.try_for_each(write).map_err(|error| {
        Error::Target(Failure::new(
            format!("cannot write the files of users into {}: {error}", directory.display()),
            "check its disk",
        ))
    })
}

/// Removes all files but those of `lists`.
pub(crate) fn tidy(directory: &Path, lists: &[UserList]) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if !lists.iter().any(|list| entry.path() == Path::new(&list.names.file)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}
