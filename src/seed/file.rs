//! A directory as a seed store, on a local disk or on one that several machines share.
//!
//! Other users may be able to write to the directory, so symbolic links that lead out of it are not followed.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use scrimp_model::Failure;
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_sys::paths::{Purpose, Resolved, is_refusal};
use scrimp_sys::state_file::write_atomic;

use super::chunk::{self, CHUNK_BYTES_MAX, CHUNKS_MAX, Chunk, ChunkName};
use super::{
    Blocking, COLLECTED_BYTES_MAX, Collection, FetchResult, InvalidObject, ListedObject, Listing, OBJECT_BYTES_MAX,
    OBJECTS_MAX, RETRY_FIX, SeedError, SeedErrorKind, SeedObject, file_name_of, node_of,
};

/// Maximum number of directory entries that one read looks at. A seeds directory normally has fewer than ten.
const ENTRIES_MAX: usize = 4096;

/// The mode of an object. All users may read it: see [`enter`].
const FILE_MODE: u32 = 0o644;

/// The mode of a directory that scrimp creates in the store.
const DIRECTORY_MODE: u32 = 0o755;

/// A kind of access to the store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Read,
    Write,
    Remove,
}

impl Operation {
    /// Returns the verb for error messages, as in "cannot read".
    fn verb(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Remove => "remove",
        }
    }
}

/// A seed store that keeps each object as a file below a directory.
#[derive(Debug)]
pub(super) struct FileStore {
    /// The configured directory. It must exist: if a shared disk is not mounted, a new directory in its place would be
    /// seen by this machine only.
    root: PathBuf,
    /// The directory of this cluster's seed objects, relative to `root`.
    directory: PathBuf,
    disk: Blocking,
}

impl FileStore {
    pub(super) fn new(root: &Path, cluster: &ClusterName) -> Self {
        let directory = Path::new("clusters").join(cluster.as_str()).join("seeds");
        Self { root: root.to_owned(), directory, disk: Blocking::default() }
    }

    pub(super) async fn list(&self) -> Result<Listing, SeedError> {
        self.work_in(Operation::Read, self.directory.clone(), None, list).await
    }

    pub(super) async fn read(&self, node: &NodeName) -> FetchResult {
        let name = file_name_of(node);
        let node = node.clone();
        let read = move |directory: &Resolved| Ok(Some(SeedObject::read(&node, &read(directory, &node)?)));
        self.work_in(Operation::Read, self.directory.clone(), Some(name), read).await
    }

    pub(super) async fn remove(&self, collection: Collection, node: &NodeName) -> Result<(), SeedError> {
        let name = file_name_of(node);
        let file = Some(name.clone());
        let remove = move |directory: &Resolved| fs::remove_file(directory.stable_path().join(name));
        self.work_in(Operation::Remove, self.directory_of(collection), file, remove).await
    }

    pub(super) async fn read_from(
        &self,
        collection: Collection,
        node: &NodeName,
    ) -> Result<Option<Vec<u8>>, SeedError> {
        let name = file_name_of(node);
        let node = node.clone();
        let read = move |directory: &Resolved| read_up_to(directory, &node, COLLECTED_BYTES_MAX).map(Some);
        self.work_in(Operation::Read, self.directory_of(collection), Some(name), read).await
    }

    pub(super) async fn list_collection(
        &self,
        collection: Collection,
    ) -> Result<Vec<(SystemTime, NodeName)>, SeedError> {
        self.work_in(Operation::Read, self.directory_of(collection), None, list_collection).await
    }

    /// Replaces a file atomically: readers see either the old content or the new one, even after a power failure.
    pub(super) async fn write_to(
        &self,
        collection: Collection,
        node: &NodeName,
        bytes: Vec<u8>,
    ) -> Result<(), SeedError> {
        let name = file_name_of(node);
        let file = Some(name.clone());
        let write = move |directory: &Resolved| write_atomic(&directory.stable_path().join(name), &bytes, FILE_MODE);
        self.work_in(Operation::Write, self.directory_of(collection), file, write).await
    }

    /// Lists the chunks whose names begin with `prefix`. Returns `None` if the directory has too many entries.
    pub(super) async fn list_chunks(&self, prefix: String) -> Result<Option<Vec<Chunk>>, SeedError> {
        let list = move |directory: &Resolved| list_chunks(directory, &prefix);
        let (chunks, entries) = self.work_in(Operation::Read, self.chunk_directory(), None, list).await?;
        Ok((entries <= CHUNKS_MAX).then_some(chunks))
    }

    pub(super) async fn read_chunk(&self, name: ChunkName) -> Result<Option<Vec<u8>>, SeedError> {
        let read = move |directory: &Resolved| {
            let file = directory.below(name.to_string().as_ref())?.open_regular()?;
            let mut bytes = Vec::with_capacity(CHUNK_BYTES_MAX + 1);
            file.take(CHUNK_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
            Ok(Some(bytes))
        };
        self.work_in(Operation::Read, self.chunk_directory(), Some(name.to_string()), read).await
    }

    pub(super) async fn write_chunk(&self, name: ChunkName, bytes: Vec<u8>) -> Result<(), SeedError> {
        let write = move |directory: &Resolved| {
            write_atomic(&directory.stable_path().join(name.to_string()), &bytes, FILE_MODE)
        };
        self.work_in(Operation::Write, self.chunk_directory(), Some(name.to_string()), write).await
    }

    pub(super) async fn remove_chunk(&self, name: ChunkName) -> Result<(), SeedError> {
        let remove = move |directory: &Resolved| fs::remove_file(directory.stable_path().join(name.to_string()));
        self.work_in(Operation::Remove, self.chunk_directory(), Some(name.to_string()), remove).await
    }

    fn chunk_directory(&self) -> PathBuf {
        self.directory.with_file_name(chunk::DIRECTORY)
    }

    /// Opens `directory` below the store's root, and runs `work` in it on a blocking thread.
    ///
    /// A write creates missing directories. Other operations return `T::default()` if a directory or file is missing.
    /// `file` is used only in error messages.
    async fn work_in<T: Default + Send + 'static>(
        &self,
        operation: Operation,
        directory: PathBuf,
        file: Option<String>,
        work: impl FnOnce(&Resolved) -> io::Result<T> + Send + 'static,
    ) -> Result<T, SeedError> {
        let root = self.root.clone();
        let is_write = operation == Operation::Write;
        let purpose = if operation == Operation::Read { Purpose::Read } else { Purpose::Write };

        let run = move || {
            check_exists(&root)?;

            let opened = Resolved::new(&root, purpose)
                .and_then(|top| directory.iter().try_fold(top, |parent, name| enter(&parent, name, is_write)));
            match opened.and_then(|opened| work(&opened)) {
                Ok(value) => Ok(value),
                Err(error) if is_absent(&error) && !is_write => Ok(T::default()),
                Err(error) => {
                    let mut path = root.join(directory);
                    path.extend(file);
                    Err(explain(operation, &path, &error))
                }
            }
        };

        self.disk.run(run).await
    }

    fn directory_of(&self, collection: Collection) -> PathBuf {
        self.directory.with_file_name(collection.directory())
    }
}

fn check_exists(root: &Path) -> Result<(), SeedError> {
    match fs::metadata(root) {
        Err(error) if is_absent(&error) => {
            let root = root.display();
            let message = Failure::new(
                format!("the directory {root} does not exist on this machine"),
                format!("mount the shared disk, or run `mkdir -p {root}` and let scrimp's user write there"),
            );
            Err(SeedError::new(SeedErrorKind::Missing, message))
        }
        _ => Ok(()),
    }
}

/// Reads the newest [`OBJECTS_MAX`] seed objects in `directory`.
fn list(directory: &Resolved) -> io::Result<Listing> {
    let entries = fs::read_dir(directory.stable_path())?;
    let mut listing = Listing::default();

    let mut candidates: Vec<(SystemTime, NodeName)> = Vec::new();
    for entry in entries.take(ENTRIES_MAX) {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        match (node_of(&name), fs::symlink_metadata(&path)) {
            // Skip an entry without metadata: the file was removed after the directory was read.
            (_, Err(_)) => {}
            // Skip hidden files: they are the temporary files of writes in progress.
            (None, _) if name.starts_with('.') => {}
            (Some(node), Ok(data)) if data.is_file() => {
                candidates.push((data.modified().unwrap_or(SystemTime::UNIX_EPOCH), node));
            }
            _ => listing.invalid.push(InvalidObject::new(&name, "not a seed object")),
        }
    }

    candidates.sort_by(|one, other| other.cmp(one));
    for (stored_at, node) in candidates.into_iter().take(OBJECTS_MAX) {
        match read(directory, &node).map(|bytes| SeedObject::read(&node, &bytes)) {
            Ok(Ok(object)) => listing.objects.push(ListedObject { object, stored_at }),
            Ok(Err(problem)) => listing.invalid.push(InvalidObject::new(&file_name_of(&node), &problem)),
            Err(error) if is_absent(&error) => {}
            Err(error) => listing.invalid.push(InvalidObject::new(&file_name_of(&node), &error.to_string())),
        }
    }

    Ok(listing)
}

/// Returns the modification time and the name of each object in `directory`, newest first.
fn list_collection(directory: &Resolved) -> io::Result<Vec<(SystemTime, NodeName)>> {
    let mut files: Vec<(SystemTime, NodeName)> = fs::read_dir(directory.stable_path())?
        .take(ENTRIES_MAX)
        .filter_map(|entry| {
            let entry = entry.ok()?;
            let node = node_of(&entry.file_name().to_string_lossy())?;
            let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
            Some((metadata.modified().ok()?, node))
        })
        .collect();

    files.sort_by(|one, other| other.cmp(one));
    Ok(files)
}

/// Returns the chunks whose names begin with `prefix`, and the number of entries that were looked at.
fn list_chunks(directory: &Resolved, prefix: &str) -> io::Result<(Vec<Chunk>, usize)> {
    let mut chunks = Vec::new();
    let mut entries = 0;
    for entry in fs::read_dir(directory.stable_path())?.take(CHUNKS_MAX + 1) {
        let entry = entry?;
        entries += 1;

        let name = entry.file_name().to_str().filter(|name| name.starts_with(prefix)).and_then(ChunkName::parse);
        if let Some(name) = name
            && let Some(metadata) = entry.metadata().ok().filter(fs::Metadata::is_file)
        {
            chunks.push(Chunk { name, bytes: metadata.len(), stored_at: metadata.modified()? });
        }
    }
    Ok((chunks, entries))
}

fn read(directory: &Resolved, node: &NodeName) -> io::Result<Vec<u8>> {
    read_up_to(directory, node, OBJECT_BYTES_MAX)
}

/// Reads at most `bytes_max + 1` bytes of the file of `node`. The extra byte lets the caller detect an oversized file.
fn read_up_to(directory: &Resolved, node: &NodeName, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    directory.below(file_name_of(node).as_ref())?.open_regular()?.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Opens the directory `name` in `parent`. If it is missing and `may_create` is set, creates it.
///
/// All users may read a new directory, because another node that shares the disk may run as another user. The objects
/// hold no secrets in clear text.
fn enter(parent: &Resolved, name: &OsStr, may_create: bool) -> io::Result<Resolved> {
    match parent.below(name.as_ref()) {
        Err(error) if may_create && is_absent(&error) => {}
        outcome => return outcome,
    }

    match fs::create_dir(parent.stable_path().join(name)) {
        Ok(()) => {
            let directory = parent.below(name.as_ref())?;
            fs::set_permissions(directory.stable_path(), Permissions::from_mode(DIRECTORY_MODE))?;
            Ok(directory)
        }
        // Another node has created the directory in the meantime, so just open it.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => parent.below(name.as_ref()),
        Err(error) => Err(error),
    }
}

fn is_absent(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound
}

/// Converts an I/O error on `path` into a [`SeedError`] that suggests a fix.
fn explain(operation: Operation, path: &Path, error: &io::Error) -> SeedError {
    let (kind, fix) = match error.kind() {
        _ if is_refusal(error) => (SeedErrorKind::Forbidden, "find out who can write to the store"),
        ErrorKind::PermissionDenied => {
            (SeedErrorKind::Forbidden, "give the user that scrimp runs as permission to read and write it")
        }
        ErrorKind::ReadOnlyFilesystem => (
            SeedErrorKind::Forbidden,
            "make the file system writable (for a systemd unit, add the directory to ReadWritePaths=)",
        ),
        ErrorKind::NotADirectory | ErrorKind::IsADirectory => (
            SeedErrorKind::Missing,
            "check that the store is a directory that has only files, or use another directory",
        ),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => (SeedErrorKind::Failing, "free some disk space"),
        _ => (SeedErrorKind::Failing, RETRY_FIX),
    };

    // Use only the description of the I/O error, and drop any advice that is attached to it. The advice for a path that
    // was rejected as unsafe does not apply to a seed store.
    let error = Failure::of(error).description();
    SeedError::new(kind, Failure::new(format!("cannot {} {}: {error}", operation.verb(), path.display()), fix))
}
