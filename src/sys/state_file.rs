//! The state directory of a node, and atomic writes of files.

use std::fmt::Display;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Maximum number of bytes that are read from a state file. The largest one has about 50 KB per 1,024 listed backends.
const BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Where a node keeps state for its next start. A node also runs without any such directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StateDirectory {
    /// The first unix socket of the admin API. The node can write to its directory, which a reboot usually empties.
    pub admin_socket: Option<PathBuf>,
    /// The directory that survives a reboot, from the variable `STATE_DIRECTORY`.
    pub persistent: Option<PathBuf>,
}

impl StateDirectory {
    /// Returns the persistent directory, or else that of the admin socket.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        self.persistent.as_deref().or_else(|| self.admin_socket.as_deref()?.parent())
    }

    /// Returns a file beside the admin socket: for `members` and `/run/scrimp.sock`, it is `/run/scrimp.members`.
    #[must_use]
    pub fn runtime_file(&self, name: &str) -> StateFile {
        StateFile(self.admin_socket.as_ref().map(|socket| socket.with_extension(name)))
    }

    /// Returns a file in the persistent directory. Without that directory, returns the [runtime file](Self::runtime_file).
    #[must_use]
    pub fn persistent_file(&self, name: &str) -> StateFile {
        match &self.persistent {
            Some(directory) => StateFile(Some(directory.join(name))),
            None => self.runtime_file(name),
        }
    }
}

/// A text file with state that the node can also learn again, so errors are ignored. Without a state directory, it is
/// always empty.
#[derive(Debug, Clone)]
pub struct StateFile(Option<PathBuf>);

impl StateFile {
    /// Reads the first 16 MiB of the file. The text is empty if the file cannot be read.
    #[must_use]
    pub fn read(&self) -> String {
        let mut text = String::new();
        if let Some(file) = self.0.as_ref().and_then(|path| File::open(path).ok()) {
            let _ = file.take(BYTES_MAX).read_to_string(&mut text);
        }
        text
    }

    /// Replaces the file atomically. Does not wait for the disk, so an async task may call this.
    pub fn write(&self, text: &str) {
        if let Some(path) = &self.0 {
            let _ = replace(path, 0o666, |file| file.write_all(text.as_bytes()));
        }
    }

    /// Reads at most `count_max` values, one per line. Skips invalid lines.
    #[must_use]
    pub fn read_lines<T: FromStr>(&self, count_max: usize) -> Vec<T> {
        self.read().lines().filter_map(|line| line.parse().ok()).take(count_max).collect()
    }

    /// Replaces the file by one with a line for each value.
    pub fn write_lines(&self, values: impl IntoIterator<Item = impl Display>) {
        self.write(&values.into_iter().map(|value| format!("{value}\n")).collect::<String>());
    }
}

/// Replaces or creates a file, and waits for the disk. Readers see either the old content or the new one, even after a
/// power failure. The file gets the permissions `mode`, such as `0o600`, whatever the umask is.
///
/// # Errors
/// If the directory does not exist or cannot be written. No temporary file is left.
pub fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace(path, mode, |file| {
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(bytes)?;
        file.sync_all()
    })?;
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    File::open(directory.unwrap_or_else(|| Path::new(".")))?.sync_all()
}

/// Creates a hidden temporary file beside `path`, lets `fill` write it, and renames it to `path`.
fn replace(path: &Path, mode: u32, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let name = path.file_name().ok_or(ErrorKind::InvalidInput)?.to_string_lossy();
    // The name is random, so that two processes never write into one file.
    let temporary = path.with_file_name(format!(".{name}.{:016x}.tmp", rand::random::<u64>()));
    // `create_new` follows no symbolic link of another user.
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
    let result = fill(&mut file).and_then(|()| fs::rename(&temporary, path));
    if result.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_beside_the_socket_unless_persistent() {
        let mut state = StateDirectory { admin_socket: Some("/run/a/scrimp.sock".into()), persistent: None };
        assert_eq!(state.path(), Some(Path::new("/run/a")));
        assert_eq!(state.persistent_file("visited").0, Some("/run/a/scrimp.visited".into()));
        state.persistent = Some("/var/lib/a".into());
        assert_eq!(state.path(), Some(Path::new("/var/lib/a")));
        assert_eq!(state.persistent_file("visited").0, Some("/var/lib/a/visited".into()));
        assert_eq!(state.runtime_file("members").0, Some("/run/a/scrimp.members".into()));
    }

    #[test]
    fn invalid_and_surplus_lines_are_skipped() {
        let directory = tempfile::tempdir().unwrap();
        let file = StateFile(Some(directory.path().join("numbers")));
        assert_eq!(file.read(), "");
        file.write_lines(["1", "x", "2", "3"]);
        assert_eq!(file.read_lines::<u8>(2), [1, 2]);
    }

    #[test]
    fn atomic_write_replaces_a_symlink_and_sets_the_mode() {
        let directory = tempfile::tempdir().unwrap();
        let (path, other) = (directory.path().join("file"), directory.path().join("other"));
        fs::write(&other, "other").unwrap();
        std::os::unix::fs::symlink(&other, &path).unwrap();
        write_atomic(&path, b"new", 0o660).unwrap();
        assert_eq!([&path, &other].map(|file| fs::read_to_string(file).unwrap()), ["new", "other"]);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
    }

    #[test]
    fn failed_write_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("directory");
        fs::create_dir(&path).unwrap();
        assert!(write_atomic(&path, b"new", 0o600).is_err());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
