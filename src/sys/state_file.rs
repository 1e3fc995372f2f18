//! The state directory of a node, and atomic writes of files.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Maximum number of bytes that are read from a state file. The largest one has about 50 KB per 1,024 listed backends.
const BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Permissions of a state file. Other users have no access.
const FILE_MODE: u32 = 0o640;

/// Where a node keeps state for its next start, also after a reboot. Several nodes can share the directory. It is
/// created at the first write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateDirectory {
    /// The directory.
    pub path: PathBuf,
    /// The beginning of this node's file names, such as `default.backend`. No other node of the machine has it.
    pub prefix: String,
}

impl StateDirectory {
    /// Returns a file of this node: for `members`, it is for example `default.backend.members`.
    #[must_use]
    pub fn file(&self, kind: &str) -> StateFile {
        StateFile(self.path.join(format!("{}.{kind}", self.prefix)))
    }

    /// Creates the directory if it does not exist.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn create(&self) -> io::Result<()> {
        create_directory(&self.path)
    }
}

fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o750).create(path)
}

/// A text file with state that the node can also learn again. A missing or damaged file never stops a node.
#[derive(Debug, Clone)]
pub struct StateFile(PathBuf);

impl StateFile {
    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Reads the first 16 MiB of the file. The text is empty if the file cannot be read.
    #[must_use]
    pub fn read(&self) -> String {
        let mut bytes = Vec::new();
        // Opening a named pipe would block.
        if self.0.is_file() {
            let _ = File::open(&self.0).and_then(|file| file.take(BYTES_MAX).read_to_end(&mut bytes));
        }
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Replaces the file atomically, and ignores errors. Does not wait for the disk, so an async task may call this.
    pub fn write(&self, text: &str) {
        let write = || replace(&self.0, FILE_MODE, |file| file.write_all(text.as_bytes()));
        let _ = self.create_directory().and_then(|()| write());
    }

    /// Replaces the file atomically, and blocks until it would survive a power failure.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write_durably(&self, text: &str) -> io::Result<()> {
        self.create_directory()?;
        write_atomic(&self.0, text.as_bytes(), FILE_MODE)
    }

    fn create_directory(&self) -> io::Result<()> {
        self.0.parent().map_or(Ok(()), create_directory)
    }

    /// Reads at most `count_max` values, one per line. Skips invalid lines.
    #[must_use]
    pub fn read_lines<T: FromStr>(&self, count_max: usize) -> Vec<T> {
        self.read().lines().filter_map(|line| line.parse().ok()).take(count_max).collect()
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
    fn invalid_and_surplus_lines_are_skipped() {
        let directory = tempfile::tempdir().unwrap();
        let file = StateDirectory { path: directory.path().join("new/state"), prefix: "a".into() }.file("numbers");
        assert_eq!(file.read(), "");
        file.write("1\nx\n2\n3\n");
        assert_eq!(file.read_lines::<u8>(2), [1, 2]);
        fs::write(file.path(), b"\xff\0\n7\n").unwrap();
        assert_eq!(file.read_lines::<u8>(2), [7]);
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
