//! Writes the password files for nginx's basic authentication, because nginx cannot have users in its configuration.
//!
//! nginx's workers read these files for each request, as a user that scrimp does not know. So all users may read the
//! files, but their names are secret: other users cannot list the directory, and each name is a hash of the salted
//! contents. The names appear only in the generated file, which is private in this case. A password file never changes,
//! so the old configuration stays valid until the new one is in use.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use scrimp_model::Failure;
use scrimp_sys::state_file::write_atomic;

use crate::Error;
use crate::rules::UserList;

/// Returns the hidden directory for password files, next to the generated file `target`.
pub(crate) fn directory(target: &Path) -> PathBuf {
    crate::target::absolute_sibling(target, "users")
}

/// Writes the password files that the rendered configuration `text` refers to, unless they exist.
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

/// Removes all password files in `directory` except those of `lists`.
pub(crate) fn tidy(directory: &Path, lists: &[UserList]) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if !lists.iter().any(|list| entry.path() == Path::new(&list.names.file)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}
