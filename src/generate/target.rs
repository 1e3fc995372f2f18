//! Replaces the generated file atomically, with rollback. Other programs always see a complete file, and after a
//! failure it is the old one, byte for byte.
//!
//! Further files can exist in the same directory. They are hidden, so that nginx's `include *.conf` does not load them:
//!
//! - `.scrimp.conf.candidate`: the new file, while it is checked
//! - `.scrimp.conf.previous`: the old file, from the replacement until the reload has succeeded
//! - `.scrimp.conf.rejected`: the newest file that did not pass the check, for the administrator
//! - `.scrimp.conf.reloading`: an empty file that announces a reload to nginx

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use scrimp_model::Failure;

use super::template::RENDERED_BYTES_MAX;
use super::{Error, reload_guard};

/// Content of the backup (the `previous` file) if the generated file did not exist before, so that there was nothing to
/// back up.
const NO_FILE: &str = "# scrimp: there was no file before this one\n";

/// The mode of files without secrets. All users can read them, because nginx may run as another user.
const MODE: u32 = 0o644;

/// The mode of files that contain password hashes, or the secret paths of password files.
const PRIVATE_MODE: u32 = 0o600;

/// The permission bit that lets all users write.
const WORLD_WRITABLE: u32 = 0o002;

/// The sticky bit of a directory, which keeps users from replacing each other's files in it.
const STICKY: u32 = 0o1000;

/// The generated file and the hidden files next to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The path in `lb.generate.target`.
    pub path: PathBuf,
    directory: PathBuf,
    /// The temporary file that holds a new configuration while it is checked, before it replaces the file at `path`.
    pub candidate: PathBuf,
    previous: PathBuf,
    rejected: PathBuf,
    /// Whether the next file to be written contains secrets, and must be unreadable for other users.
    pub is_private: bool,
}

impl Target {
    /// Checks that the file can be written safely, without changing anything.
    ///
    /// # Errors
    /// If the directory does not exist or all users may write to it, or if the target exists but is not a regular file.
    pub fn new(path: &Path) -> Result<Self, Error> {
        let path = std::path::absolute(path).map_err(|error| Error::Target(error.to_string().into()))?;
        let (Some(directory), Some(_)) = (path.parent(), path.file_name()) else {
            return Err(Error::Target(
                format!("lb.generate.target {} is not the path of a file", path.display()).into(),
            ));
        };

        let target = Self {
            directory: directory.to_owned(),
            candidate: hidden_sibling(&path, "candidate"),
            previous: hidden_sibling(&path, "previous"),
            rejected: hidden_sibling(&path, "rejected"),
            is_private: false,
            path,
        };

        target.check_directory()?;
        target.read()?;
        Ok(target)
    }

    fn check_directory(&self) -> Result<(), Error> {
        let directory = self.directory.display();
        let metadata = fs::metadata(&self.directory).map_err(|error| {
            Error::Target(Failure::new(
                format!("cannot use {directory}, the directory of lb.generate.target: {error}"),
                format!("create it (mkdir -p {directory}) or correct the path"),
            ))
        })?;

        let is_open_to_all = metadata.mode() & WORLD_WRITABLE != 0 && metadata.mode() & STICKY == 0;
        if is_open_to_all {
            return Err(Error::Target(
                format!(
                    "all users may write to {directory}, so any of them could replace the file that nginx loads: \
                 chmod o-w {directory}, or use another directory"
                )
                .into(),
            ));
        }

        Ok(())
    }

    /// Takes an exclusive lock on the directory, and blocks until it is free. The lock lasts until the returned file is
    /// closed.
    ///
    /// # Errors
    /// If the directory cannot be opened or locked.
    pub fn lock(&self) -> Result<File, Error> {
        let directory = File::open(&self.directory).map_err(|error| self.failed("open the directory of", &error))?;
        directory.lock().map_err(|error| self.failed("lock the directory of", &error))?;
        Ok(directory)
    }

    /// Returns the content of the file, or `None` if it does not exist.
    ///
    /// # Errors
    /// If it cannot be read, is not a regular file, or is larger than any file that scrimp writes.
    pub fn read(&self) -> Result<Option<Vec<u8>>, Error> {
        let path = self.path.display();
        let metadata = match fs::symlink_metadata(&self.path) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.failed("read", &error)),
        };

        if metadata.is_symlink() {
            return Err(Error::Target(Failure::new(
                format!(
                    "{path} is a symbolic link, and writing it would replace the link instead of the file behind it"
                ),
                "set lb.generate.target to the path of the file itself, or remove the link",
            )));
        }

        if !metadata.is_file() || metadata.len() > 4 * RENDERED_BYTES_MAX as u64 {
            return Err(Error::Target(Failure::new(
                format!("{path} is not a file that scrimp wrote"),
                "set lb.generate.target to another path",
            )));
        }

        fs::read(&self.path).map(Some).map_err(|error| self.failed("read", &error))
    }

    /// Restores the old file if a crash happened between the replacement and the reload, and returns whether it did so.
    /// Also removes the temporary files of a crash before the replacement.
    ///
    /// # Errors
    /// If the old file cannot be restored.
    pub fn recover(&self) -> Result<bool, Error> {
        let was_interrupted = match fs::read(&self.previous) {
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => return Err(self.failed("restore", &error)),
            Ok(previous) => {
                self.restore(previous != NO_FILE.as_bytes())?;
                true
            }
        };

        if fs::symlink_metadata(&self.candidate).is_ok() {
            // Remove `rejected` too: `keep_previous` uses that path as a temporary file, so it may be incomplete.
            remove_if_exists(&self.rejected).map_err(|error| self.failed("remove the temporary file of", &error))?;
            self.discard()?;
        }
        for marker in reload_guard::marker_paths(&self.path) {
            let _ = fs::remove_file(marker);
        }

        Ok(was_interrupted)
    }

    /// Writes a new configuration to the temporary `candidate` file, and syncs it to the disk.
    ///
    /// # Errors
    /// If it cannot be written. No partial file remains.
    pub fn stage(&self, text: &str) -> Result<(), Error> {
        write_whole(&self.candidate, text.as_bytes(), self.mode()).map_err(|error| {
            let _ = fs::remove_file(&self.candidate);
            Error::Target(Failure::new(
                format!("cannot write {}: {error}", self.candidate.display()),
                self.suggested_fix(&error),
            ))
        })
    }

    /// Removes the temporary `candidate` file with the new configuration, without installing it.
    ///
    /// # Errors
    /// If it cannot be removed.
    pub fn discard(&self) -> Result<(), Error> {
        remove_if_exists(&self.candidate).map_err(|error| self.failed("remove the temporary file of", &error))
    }

    /// Replaces the target by the candidate. Keeps the old file, so that [`Target::restore`] can restore it.
    ///
    /// # Errors
    /// If the target cannot be replaced.
    pub fn swap_in(&self) -> Result<(), Error> {
        self.keep_previous()
            .and_then(|()| fs::rename(&self.candidate, &self.path))
            .and_then(|()| sync_directory(&self.directory))
            .map_err(|error| {
                let _ = fs::remove_file(&self.candidate);
                self.failed("replace", &error)
            })
    }

    /// Saves the current file as `previous`. That file must appear atomically, because [`Target::recover`] cannot tell
    /// a partial copy from a complete one.
    fn keep_previous(&self) -> io::Result<()> {
        remove_if_exists(&self.previous)?;
        let content = match fs::hard_link(&self.path, &self.previous) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => NO_FILE.into(),
            // Copy the file if hard links are not supported here, or not permitted for this user.
            Err(_) => fs::read(&self.path)?,
        };

        // Write the copy to a temporary path and then rename it, so that it appears atomically. Use the path of the
        // `rejected` file for that: its content, an older configuration that failed its check, is no longer of
        // interest.
        let mode = fs::metadata(&self.path).map_or(MODE, |metadata| metadata.mode() & 0o777);
        let copied =
            write_whole(&self.rejected, &content, mode).and_then(|()| fs::rename(&self.rejected, &self.previous));
        if copied.is_err() {
            let _ = fs::remove_file(&self.rejected);
        }
        copied
    }

    /// Restores the file that [`Target::swap_in`] has replaced, or removes the new one if the target did not exist
    /// before (`existed` is false).
    ///
    /// # Errors
    /// If that fails. [`Target::recover`] can retry later.
    pub fn restore(&self, existed: bool) -> Result<(), Error> {
        let restored = if existed { fs::rename(&self.previous, &self.path) } else { remove_if_exists(&self.path) };

        // Remove `previous` explicitly: the rename leaves it in place if both paths are hard links to the same file.
        let restored = restored.and_then(|()| remove_if_exists(&self.previous));
        restored.and_then(|()| sync_directory(&self.directory)).map_err(|error| self.failed("restore", &error))
    }

    /// Makes the new file permanent: removes the old one and any rejected one.
    ///
    /// # Errors
    /// If they cannot be removed.
    pub fn commit(&self) -> Result<(), Error> {
        remove_if_exists(&self.rejected)
            .and_then(|()| remove_if_exists(&self.previous))
            .map_err(|error| self.failed("remove the old version of", &error))
    }

    /// Removes the temporary `candidate` file after its configuration has failed the check, and keeps `text` in the
    /// `rejected` file for the administrator. Errors are ignored.
    pub fn reject(&self, text: &str) {
        let _ = remove_if_exists(&self.candidate);
        if write_whole(&self.rejected, text.as_bytes(), self.mode()).is_err() {
            let _ = fs::remove_file(&self.rejected);
        }
    }

    fn mode(&self) -> u32 {
        if self.is_private { PRIVATE_MODE } else { MODE }
    }

    /// Builds the error for a failed `operation` on the target, such as "read".
    fn failed(&self, operation: &str, error: &io::Error) -> Error {
        Error::Target(Failure::new(
            format!("cannot {operation} {}: {error}", self.path.display()),
            self.suggested_fix(error),
        ))
    }

    /// Returns the suggested fix for an I/O error in the target's directory.
    fn suggested_fix(&self, error: &io::Error) -> String {
        let directory = self.directory.display();
        match error.kind() {
            ErrorKind::PermissionDenied => format!("let the user that scrimp runs as write to {directory}"),
            ErrorKind::StorageFull => format!("free some space on the disk of {directory}"),
            ErrorKind::ReadOnlyFilesystem => {
                format!(
                    "if scrimp runs as a service, install its drop-in scrimp-lb-nginx.conf or scrimp-lb-haproxy.conf; \
                     otherwise mount the disk of {directory} writable (Linux makes a disk read-only after an error: see dmesg)"
                )
            }
            _ => format!("check the permissions of {directory} and its disk"),
        }
    }
}

/// Whether two paths are equal, or lead to the same existing file or directory through symbolic links. On Debian, for
/// example, nginx loads a file in `sites-available` through a link in `sites-enabled`.
pub(crate) fn is_same_file(one: &Path, other: &Path) -> bool {
    one == other || matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}

/// Returns the path `.NAME.SUFFIX` in the directory of the generated file, whose name is `NAME`.
pub(crate) fn hidden_sibling(target: &Path, suffix: &str) -> PathBuf {
    let mut name = std::ffi::OsString::from(".");
    name.push(target.file_name().unwrap_or_default());
    name.push(format!(".{suffix}"));
    target.with_file_name(name)
}

/// Like [`hidden_sibling`], for a path that appears in the generated file, and so must be absolute.
pub(crate) fn absolute_sibling(target: &Path, suffix: &str) -> PathBuf {
    hidden_sibling(&std::path::absolute(target).unwrap_or_else(|_| target.to_owned()), suffix)
}

/// Writes a new file and syncs it. An existing file is removed first and not opened: it could be a symbolic link.
fn write_whole(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    remove_if_exists(path)?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(content)?;
    file.sync_all()
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        // Ignore the error if the file does not exist. A read-only disk reports its own error even for a missing file.
        Err(_) if fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound) => Ok(()),
        outcome => outcome,
    }
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<String> =
            fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn replaced_file_can_be_restored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("x.conf");
        fs::write(&path, "old").unwrap();
        let before = fs::metadata(&path).unwrap();
        let target = Target::new(&path).unwrap();

        target.stage("new").unwrap();
        target.swap_in().unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, MODE);

        target.restore(true).unwrap();
        let after = fs::metadata(&path).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        assert_eq!((before.ino(), before.mtime_nsec()), (after.ino(), after.mtime_nsec()));
        assert_eq!(names(directory.path()), ["x.conf"]);
    }

    #[test]
    fn old_file_is_restored_after_a_crash() {
        for old in [None, Some(""), Some("old")] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("x.conf");
            if let Some(old) = old {
                fs::write(&path, old).unwrap();
            }
            let target = Target::new(&path).unwrap();
            target.stage("new").unwrap();
            target.swap_in().unwrap();

            // The process crashes here and is started again.
            let target = Target::new(&path).unwrap();
            assert!(target.recover().unwrap());
            assert!(!target.recover().unwrap());
            assert_eq!(fs::read_to_string(&path).ok().as_deref(), old);
            assert_eq!(names(directory.path()).len(), usize::from(old.is_some()));
        }
    }

    #[test]
    fn crash_before_the_replacement_leaves_no_hidden_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("x.conf");
        fs::write(&path, "old").unwrap();
        let target = Target::new(&path).unwrap();
        target.stage("new").unwrap();
        target.keep_previous().unwrap();

        assert!(target.recover().unwrap());
        assert_eq!(
            (names(directory.path()), fs::read_to_string(&path).unwrap()),
            (vec!["x.conf".to_owned()], "old".to_owned())
        );
    }

    #[test]
    fn unsafe_targets_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let reason = |path: &Path| Target::new(path).unwrap_err().to_string();
        assert!(reason(&directory.path().join("no/x.conf")).contains("mkdir -p"));

        std::os::unix::fs::symlink("/etc/hostname", directory.path().join("link.conf")).unwrap();
        assert!(reason(&directory.path().join("link.conf")).contains("symbolic link"));
        assert!(reason(directory.path()).contains("not a file"));

        fs::set_permissions(directory.path(), Permissions::from_mode(0o777)).unwrap();
        assert!(reason(&directory.path().join("x.conf")).contains("chmod o-w"));
    }

    #[test]
    fn symbolic_links_under_hidden_names_are_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let victim = directory.path().join("victim");
        let path = directory.path().join("x.conf");
        fs::write(&victim, "untouched").unwrap();
        for hidden in [".x.conf.candidate", ".x.conf.rejected"] {
            std::os::unix::fs::symlink(&victim, directory.path().join(hidden)).unwrap();
        }

        let target = Target::new(&path).unwrap();
        target.stage("new").unwrap();
        target.reject("new");
        assert_eq!(fs::read_to_string(&victim).unwrap(), "untouched");
    }
}
