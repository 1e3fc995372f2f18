//! Unpacks the archive of a verified release, with a constant amount of memory.
//!
//! The crate `tar` only reads the archive. This file creates each entry itself, and never follows a link, so no entry
//! can leave the directory. A symbolic link may point anywhere, because a site keeps its uploads behind one.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use flate2::read::GzDecoder;
use scrimp_depot::archive::Allowance;
use tar::{Archive, Entry, EntryType};
use tokio_util::sync::CancellationToken;

/// Maximum size of all files of a release.
const BYTES_MAX: u64 = 8 << 30;

/// Maximum number of files, links and directories.
const ENTRIES_MAX: usize = 1_000_000;

/// The space that a release leaves free on its disk, for the sites that run there.
const RESERVE_BYTES: u64 = 32 << 20;

/// The unit in which a file takes space.
const BLOCK_BYTES: u64 = 4096;

/// Why an archive is not unpacked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnpackError {
    /// The archive is damaged, or the disk has failed or is full.
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the path {0:?} leads out of the release, or through a link")]
    Escapes(PathBuf),
    #[error("{0:?} is not a file, a directory or a symbolic link")]
    Special(PathBuf),
    #[error("the release has more than {} GiB or {ENTRIES_MAX} files when it is unpacked", BYTES_MAX >> 30)]
    TooLarge,
}

/// Reads until its job is cancelled.
struct Cancellable<'a, R> {
    inner: R,
    cancelled: &'a CancellationToken,
}

impl<R: Read> Read for Cancellable<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (!self.cancelled.is_cancelled()).ok_or(ErrorKind::TimedOut)?;
        self.inner.read(buffer)
    }
}

/// Returns how many bytes a release may take in `directory`.
pub(crate) fn room(directory: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(directory)?;
    // Some file systems report no size at all.
    let free = if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) };
    Ok(free.saturating_sub(RESERVE_BYTES))
}

/// Unpacks a tar.gz into an empty directory that no other user can change. The files belong to the caller, and only it
/// can write to them. Fails before the file with which they would take more than `room` bytes.
pub(crate) fn unpack(
    archive: impl Read,
    directory: &Path,
    room: u64,
    cancelled: &CancellationToken,
) -> Result<(), UnpackError> {
    let allowance = Allowance::default();
    let mut archive = Archive::new(allowance.meter(Cancellable { inner: GzDecoder::new(archive), cancelled }));
    let mut bytes = 0_u64;

    for (index, entry) in archive.entries()?.enumerate() {
        let mut entry = entry?;
        bytes = bytes.saturating_add(entry.size().div_ceil(BLOCK_BYTES).max(1).saturating_mul(BLOCK_BYTES));
        (bytes <= BYTES_MAX && index < ENTRIES_MAX).ok_or(UnpackError::TooLarge)?;
        (bytes <= room).ok_or_else(|| io::Error::from(ErrorKind::StorageFull))?;

        allowance.admit(&entry);
        create(&mut entry, directory)?;
    }
    Ok(())
}

fn create(entry: &mut Entry<'_, impl Read>, top: &Path) -> Result<(), UnpackError> {
    let name = entry.path()?.into_owned();
    match entry.header().entry_type() {
        // Git notes the commit in such a header.
        EntryType::XGlobalHeader => {}
        EntryType::Directory => create_directories(top, &name, &name)?,
        EntryType::Symlink => {
            let target = entry.link_name()?.ok_or_else(|| UnpackError::Special(name.clone()))?;
            symlink(target, place(top, &name)?)?;
        }
        EntryType::Regular => {
            // Only the permission to execute is taken over, so no file is set-uid, or writable for others.
            let mode = if entry.header().mode()? & 0o100 == 0 { 0o644 } else { 0o755 };
            let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(place(top, &name)?)?;
            (io::copy(entry, &mut file)? == entry.size()).ok_or_else(|| io::Error::from(ErrorKind::UnexpectedEof))?;

            // With the archive's time, all machines send the same `Last-Modified`.
            if let Some(time) = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(entry.header().mtime()?)) {
                file.set_modified(time)?;
            }
        }
        _ => return Err(UnpackError::Special(name)),
    }
    Ok(())
}

/// Returns the path for the file or link `name`, after creating its directories.
fn place(top: &Path, name: &Path) -> Result<PathBuf, UnpackError> {
    let (parent, file) = name.parent().zip(name.file_name()).ok_or_else(|| UnpackError::Escapes(name.to_owned()))?;
    create_directories(top, parent, name)?;
    Ok(top.join(parent).join(file))
}

/// Makes sure that each part of `relative` is a real directory below `top`. `name` is the entry that needs them.
fn create_directories(top: &Path, relative: &Path, name: &Path) -> Result<(), UnpackError> {
    let mut path = top.to_owned();
    for component in relative.components().filter(|component| *component != Component::CurDir) {
        let Component::Normal(part) = component else { return Err(UnpackError::Escapes(name.to_owned())) };
        path.push(part);

        match fs::symlink_metadata(&path) {
            Ok(found) if found.is_dir() => {}
            Ok(_) => return Err(UnpackError::Escapes(name.to_owned())),
            Err(_) => DirBuilder::new().mode(0o755).create(&path)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::fs::MetadataExt as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use tar::{Builder, Header};
    use tempfile::TempDir;

    use super::*;

    /// Returns an archive. The text of an entry is its content, or the target of a link.
    fn pack(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut builder = Builder::new(Vec::new());
        for &(kind, name, text) in entries {
            let is_link = kind.is_symlink() || kind.is_hard_link();
            let (target, content) = if is_link { (text, "") } else { ("", text) };

            let mut header = Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
            header.set_entry_type(kind);
            header.set_mode(0o6777);
            header.set_mtime(1000);
            header.set_size(content.len() as u64);
            header.set_cksum();
            builder.append(&header, content.as_bytes()).unwrap();
        }

        let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
        compressed.write_all(&builder.into_inner().unwrap()).unwrap();
        compressed.finish().unwrap()
    }

    /// Unpacks into `release` below a new directory.
    fn try_unpack(archive: &[u8], room: u64) -> (TempDir, Result<(), UnpackError>) {
        let outer = tempfile::tempdir().unwrap();
        fs::create_dir(outer.path().join("release")).unwrap();
        let result = unpack(archive, &outer.path().join("release"), room, &CancellationToken::new());
        (outer, result)
    }

    #[test]
    fn files_keep_their_content_and_time_but_no_dangerous_permission() {
        let archive = pack(&[
            (EntryType::XGlobalHeader, "pax_global_header", "13 comment=1\n"),
            (EntryType::Directory, "./", ""),
            (EntryType::Regular, "bin/serve", "code"),
            (EntryType::Symlink, "uploads", "../uploads"),
        ]);
        let (outer, result) = try_unpack(&archive, u64::MAX);
        result.unwrap();

        let release = outer.path().join("release");
        let file = release.join("bin/serve").metadata().unwrap();
        assert_eq!((file.mode() & 0o7122, file.mtime()), (0o100, 1000));
        assert_eq!(fs::read_to_string(release.join("bin/serve")).unwrap(), "code");
        assert_eq!(release.join("uploads").read_link().unwrap(), Path::new("../uploads"));
        assert_eq!(release.read_dir().unwrap().count(), 2);
    }

    #[test]
    fn no_entry_leaves_the_directory() {
        let elsewhere = tempfile::tempdir().unwrap();
        let absolute = format!("{}/file", elsewhere.path().display());

        for entries in [
            &[(EntryType::Regular, "../file", "x")][..],
            &[(EntryType::Regular, &absolute, "x")],
            &[(EntryType::Directory, "a/../../file", "")],
            &[(EntryType::Symlink, "link", ".."), (EntryType::Regular, "link/file", "x")],
            &[(EntryType::Symlink, "link", "../file"), (EntryType::Regular, "link", "x")],
            &[(EntryType::Regular, "file", "x"), (EntryType::Link, "link", "file")],
            &[(EntryType::Char, "device", "")],
            &[(EntryType::Fifo, "pipe", "")],
        ] {
            let (outer, result) = try_unpack(&pack(entries), u64::MAX);
            assert!(result.is_err(), "{entries:?}");
            assert_eq!([&outer, &elsewhere].map(|top| top.path().read_dir().unwrap().count()), [1, 0], "{entries:?}");
        }
    }

    #[test]
    fn size_and_memory_are_limited() {
        let large = "x".repeat(2 << 20);
        let archive = pack(&[(EntryType::Regular, "large", &large)]);
        try_unpack(&archive, 2 << 20).1.unwrap();
        assert!(try_unpack(&archive[..archive.len() / 2], u64::MAX).1.is_err());

        let (outer, result) = try_unpack(&archive, 1 << 20);
        assert!(matches!(result, Err(UnpackError::Io(error)) if error.kind() == ErrorKind::StorageFull));
        assert!(!outer.path().join("release/large").exists());

        let archive = pack(&[(EntryType::GNULongName, "name", &large), (EntryType::Regular, "file", "")]);
        assert_eq!(try_unpack(&archive, u64::MAX).1.unwrap_err().to_string(), "a name in the archive is too long");
    }
}
