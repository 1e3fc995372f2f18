//! The state directory of a node, and atomic writes of files.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use scrimp_model::wire::{DAMAGED, PARTLY_UNREADABLE};

/// Maximum number of bytes that are read from a state file. The largest one has about 50 KB per 1,024 listed backends.
pub const BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Permissions of a state file. Other users have no access.
const FILE_MODE: u32 = 0o640;

/// The extension of the backup that is kept of an unreadable file, which is named `FILE.INODE.unreadable`.
const UNREADABLE: &str = "unreadable";

/// The result of reading a document from a file or a store. It distinguishes an unreadable document from a missing one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stored<T> {
    /// The file or stored document does not exist.
    Missing,
    /// The parsed content of the document.
    Read(T),
    /// The document exists, but cannot be used. The string is the reason, such as "it is damaged".
    Unreadable(String),
}

impl<T> Stored<T> {
    /// Returns the content, and treats an unreadable document like a missing one. Use this only for state that the node
    /// can learn again.
    pub fn content(self) -> Option<T> {
        match self {
            Self::Read(content) => Some(content),
            Self::Missing | Self::Unreadable(_) => None,
        }
    }
}

/// The directory in which a node keeps state across restarts and reboots. Several nodes can share it. It is created at
/// the first write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateDirectory {
    /// The path of the directory that holds the state files.
    pub path: PathBuf,
    /// The prefix of this node's file names, such as `default.backend`. It is unique among the nodes of a machine.
    pub prefix: String,
}

impl StateDirectory {
    /// Returns a file of this node: for `members`, it is for example `default.backend.members`.
    #[must_use]
    pub fn file(&self, kind: &str) -> StateFile {
        StateFile(self.path.join(format!("{}.{kind}", self.prefix)))
    }

    /// Returns the files of this node that were found unreadable, each with the path of its backup.
    #[must_use]
    pub fn unreadable_files(&self) -> Vec<(PathBuf, PathBuf)> {
        let paths = fs::read_dir(&self.path).into_iter().flatten().flatten().map(|entry| entry.path());
        let backups = paths.filter(|path| path.extension().is_some_and(|extension| extension == UNREADABLE));

        // Strip `.INODE.unreadable` to get the original path.
        let pairs = backups.map(|backup| (backup.with_extension("").with_extension(""), backup));
        pairs.filter(|(file, _)| file.file_stem().is_some_and(|stem| *stem == *self.prefix)).collect()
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

/// A text file with state for the next process of a node.
#[derive(Debug, Clone)]
pub struct StateFile(PathBuf);

impl StateFile {
    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Reads and parses the first 16 MiB of the file. Keeps a backup of an unreadable file: see
    /// [`StateDirectory::unreadable_files`].
    pub fn load<T, E: ToString>(&self, parse: impl FnOnce(&str) -> Result<T, E>) -> Stored<T> {
        self.load_parts(parse, |_, _| true)
    }

    /// Like [`StateFile::load`], for a parser that skips the parts which it cannot read, and returns the rest. The next
    /// write would destroy those parts, so the file also gets a backup unless `is_whole` accepts its text and content.
    pub fn load_parts<T, E: ToString>(
        &self,
        parse: impl FnOnce(&str) -> Result<T, E>,
        is_whole: impl FnOnce(&str, &T) -> bool,
    ) -> Stored<T> {
        let stored = self.peek(|text| {
            let content = parse(text).map_err(|error| error.to_string())?;
            if !is_whole(text, &content) {
                self.keep_backup(PARTLY_UNREADABLE);
            }
            Ok(content)
        });

        if let Stored::Unreadable(reason) = &stored {
            self.keep_backup(reason);
        }
        stored
    }

    /// Like [`StateFile::load_parts`], for a file of lines. Returns all complete lines, even from a damaged file. Keeps a
    /// backup unless each line is complete, and `is_known` accepts it.
    pub fn load_lines(&self, is_known: impl Fn(&str) -> bool) -> String {
        let is_complete = |line: &&str| line.ends_with('\n') && !line.contains(['\0', char::REPLACEMENT_CHARACTER]);
        let parse = |text: &str| {
            let is_intact = text.split_inclusive('\n').all(|line| is_complete(&line));
            if is_intact { Ok(text.to_owned()) } else { Err(DAMAGED.to_owned()) }
        };

        if let Some(text) = self.load_parts(parse, |text, _| text.lines().all(&is_known)).content() {
            return text;
        }

        let bytes = self.bytes().unwrap_or_default();
        String::from_utf8_lossy(&bytes).split_inclusive('\n').filter(is_complete).collect()
    }

    /// Backs up the file with a hard link, which works even on a full disk. Later writes cannot change the backup,
    /// because they replace the file instead of modifying it.
    fn keep_backup(&self, reason: &str) {
        if let Ok(copy) = self.backup_path()
            && fs::hard_link(&self.0, &copy).is_ok()
        {
            tracing::warn!("cannot read {}: {reason}. Its bytes are kept in {}", self.0.display(), copy.display());
        }
    }

    /// Like [`StateFile::load`], but creates no backup of an unreadable file.
    pub fn peek<T>(&self, parse: impl FnOnce(&str) -> Result<T, String>) -> Stored<T> {
        match self.bytes().and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other)) {
            Ok(text) => parse(&text).map_or_else(Stored::Unreadable, Stored::Read),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Stored::Missing,
            Err(error) => Stored::Unreadable(error.to_string()),
        }
    }

    fn bytes(&self) -> io::Result<Vec<u8>> {
        // Treat anything but a regular file as missing: opening a named pipe would block.
        if !self.0.metadata()?.is_file() {
            return Err(ErrorKind::NotFound.into());
        }

        let mut bytes = Vec::new();
        File::open(&self.0)?.take(BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn backup_path(&self) -> io::Result<PathBuf> {
        Ok(self.0.with_added_extension(format!("{}.{UNREADABLE}", self.0.metadata()?.ino())))
    }

    /// Replaces the file atomically, and ignores errors. Does not wait for the disk, so an async task may call this.
    pub fn write(&self, text: &str) {
        let write = || replace(&self.0, FILE_MODE, |file| file.write_all(text.as_bytes()));
        let _ = self.prepare_write().and_then(|()| write());
    }

    /// Replaces the file atomically, and blocks until it would survive a power failure.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write_durably(&self, text: &str) -> io::Result<()> {
        self.prepare_write()?;
        write_atomic(&self.0, text.as_bytes(), FILE_MODE)
    }

    /// Creates the directory. If this user may not read the current file, renames it to its backup path first, because
    /// the kernel refuses a hard link to such a file.
    fn prepare_write(&self) -> io::Result<()> {
        let is_inaccessible =
            self.0.is_file() && File::open(&self.0).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
        if is_inaccessible {
            fs::rename(&self.0, self.backup_path()?)?;
        }

        self.0.parent().map_or(Ok(()), create_directory)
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

    // Sync the directory too, so that the rename survives a power failure.
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    File::open(directory.unwrap_or_else(|| Path::new(".")))?.sync_all()
}

/// Creates a hidden temporary file next to `path`, lets `fill` write it, and renames it to `path`.
fn replace(path: &Path, mode: u32, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let name = path.file_name().ok_or(ErrorKind::InvalidInput)?.to_string_lossy();
    // Use a random name, so that two processes never write to the same temporary file.
    let temporary = path.with_file_name(format!(".{name}.{:016x}.tmp", rand::random::<u64>()));

    // Use `create_new`, which does not follow a symbolic link that another user may have put there.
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
    fn unreadable_file_is_not_empty_and_keeps_its_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let state = StateDirectory { path: directory.path().join("new/state"), prefix: "a.b".into() };
        let file = state.file("numbers");
        let load = || file.load_lines(|line| line.parse::<u8>().is_ok());
        assert_eq!(load(), "");

        let damaged = [(&b"\xff\n7\n"[..], "7\n"), (b"1\n2", "1\n"), (b"1\n\0\0\n", "1\n")];
        let unknown = [(&b"x\n"[..], "x\n"), (b"1\nnew\n", "1\nnew\n")];
        for (bytes, whole) in damaged.into_iter().chain(unknown) {
            file.write("1\n2\n");
            assert_eq!((load(), state.unreadable_files()), ("1\n2\n".into(), Vec::new()));

            fs::write(file.path(), bytes).unwrap();
            assert_eq!([load(), load()], [whole; 2]);

            file.write("2\n");
            let [(original, copy)] = state.unreadable_files().try_into().unwrap();
            assert_eq!((&*original, &*fs::read(&copy).unwrap()), (file.path(), bytes));
            fs::remove_file(copy).unwrap();
        }
    }

    #[test]
    fn atomic_write_replaces_a_symlink_and_sets_the_mode() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let other = directory.path().join("other");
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
