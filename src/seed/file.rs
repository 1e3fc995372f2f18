//! A directory as a seed store, on a local disk or on one that several machines share.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use scrimp_model::name::{ClusterName, NodeName};
use scrimp_sys::state_file::write_atomic;

use super::{
    Blocking, COLLECTED_BYTES_MAX, COLLECTED_OBJECTS_MAX, Collection, FetchResult, InvalidObject, ListedObject,
    Listing, OBJECT_BYTES_MAX, OBJECTS_MAX, RETRIED, SeedError, SeedErrorKind, SeedObject, file_name_of, node_of,
};

/// Maximum number of directory entries that one read looks at. A seeds directory normally has fewer than ten.
const ENTRIES_MAX: usize = 4096;

/// A directory of objects.
#[derive(Debug)]
pub(super) struct FileStore {
    /// The configured directory. It must exist: if a shared disk is not mounted, a new directory in its place would be
    /// seen by this machine only.
    root: PathBuf,
    /// The directory of this cluster's objects below it.
    directory: PathBuf,
    disk: Blocking,
}

impl FileStore {
    pub(super) fn new(root: &Path, cluster: &ClusterName) -> Self {
        let directory = root.join("clusters").join(cluster.as_str()).join("seeds");
        Self { root: root.to_owned(), directory, disk: Blocking::default() }
    }

    pub(super) async fn list(&self) -> Result<Listing, SeedError> {
        let (root, directory) = (self.root.clone(), self.directory.clone());
        self.disk
            .run(move || {
                check_exists(&root).and_then(|()| list(&directory).map_err(|error| explain("read", &directory, &error)))
            })
            .await
    }

    pub(super) async fn read(&self, node: &NodeName) -> FetchResult {
        let (path, node) = (self.path(node), node.clone());
        self.disk
            .run(move || match read(&path) {
                Ok(bytes) => Ok(Some(SeedObject::read(&node, &bytes))),
                Err(error) if is_absent(&error) => Ok(None),
                Err(error) => Err(explain("read", &path, &error)),
            })
            .await
    }

    pub(super) async fn write(&self, node: &NodeName, bytes: Vec<u8>) -> Result<(), SeedError> {
        let (root, path) = (self.root.clone(), self.path(node));
        self.disk
            .run(move || {
                check_exists(&root).and_then(|()| write(&path, &bytes).map_err(|error| explain("write", &path, &error)))
            })
            .await
    }

    pub(super) async fn remove(&self, node: &NodeName) -> Result<(), SeedError> {
        let path = self.path(node);
        self.disk
            .run(move || match fs::remove_file(&path) {
                Err(error) if !is_absent(&error) => Err(explain("remove", &path, &error)),
                _ => Ok(()),
            })
            .await
    }

    pub(super) async fn read_collection(&self, collection: Collection) -> Result<Vec<Vec<u8>>, SeedError> {
        let (root, directory) = (self.root.clone(), self.directory_of(collection));
        let read = move || read_newest(&directory).map_err(|error| explain("read", &directory, &error));
        self.disk.run(move || check_exists(&root).and_then(|()| read())).await
    }

    pub(super) async fn write_to(
        &self,
        collection: Collection,
        node: &NodeName,
        bytes: Vec<u8>,
    ) -> Result<(), SeedError> {
        let (root, path) = (self.root.clone(), self.directory_of(collection).join(file_name_of(node)));
        self.disk
            .run(move || {
                check_exists(&root).and_then(|()| write(&path, &bytes).map_err(|error| explain("write", &path, &error)))
            })
            .await
    }

    fn directory_of(&self, collection: Collection) -> PathBuf {
        self.directory.with_file_name(collection.directory())
    }

    fn path(&self, node: &NodeName) -> PathBuf {
        self.directory.join(file_name_of(node))
    }
}

fn check_exists(root: &Path) -> Result<(), SeedError> {
    match fs::metadata(root) {
        Err(error) if is_absent(&error) => {
            let root = root.display();
            let message = format_args!(
                "the directory {root} does not exist on this machine: mount the disk that all machines share, or create the \
                 folder (mkdir -p {root}) and let the user that scrimp runs as write to it"
            );
            Err(SeedError::new(SeedErrorKind::Missing, message))
        }
        _ => Ok(()),
    }
}

fn list(directory: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    let entries = match fs::read_dir(directory) {
        Err(error) if is_absent(&error) => return Ok(listing),
        entries => entries?,
    };
    let mut candidates: Vec<(SystemTime, NodeName, PathBuf)> = Vec::new();
    for entry in entries.take(ENTRIES_MAX) {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        match (node_of(&name), fs::metadata(&path)) {
            // The file was removed since the directory was read.
            (_, Err(_)) => {}
            // Hidden files are temporary files of writes in progress.
            (None, _) if name.starts_with('.') => {}
            (Some(node), Ok(data)) if data.is_file() => {
                candidates.push((data.modified().unwrap_or(SystemTime::UNIX_EPOCH), node, path.clone()));
            }
            _ => listing.invalid.push(InvalidObject::new(&name, "not a seed object")),
        }
    }
    candidates.sort_by(|one, other| other.cmp(one));
    for (stored_at, node, path) in candidates.into_iter().take(OBJECTS_MAX) {
        match read(&path).map(|bytes| SeedObject::read(&node, &bytes)) {
            Ok(Ok(object)) => listing.objects.push(ListedObject { object, stored_at }),
            Ok(Err(problem)) => listing.invalid.push(InvalidObject::new(&file_name_of(&node), &problem)),
            Err(error) if is_absent(&error) => {}
            Err(error) => listing.invalid.push(InvalidObject::new(&file_name_of(&node), &error.to_string())),
        }
    }
    Ok(listing)
}

/// Returns the content of the newest objects of a collection.
fn read_newest(directory: &Path) -> io::Result<Vec<Vec<u8>>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if is_absent(&error) => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files: Vec<(SystemTime, PathBuf)> = entries
        .take(ENTRIES_MAX)
        .filter_map(|entry| {
            let entry = entry.ok()?;
            node_of(&entry.file_name().to_string_lossy())?;
            Some((entry.metadata().ok().filter(fs::Metadata::is_file)?.modified().ok()?, entry.path()))
        })
        .collect();
    files.sort_by(|one, other| other.cmp(one));
    let newest = files.into_iter().take(COLLECTED_OBJECTS_MAX);
    let contents = newest.map(|(_, path)| read_up_to(&path, COLLECTED_BYTES_MAX));
    contents.filter(|content| !content.as_ref().is_err_and(is_absent)).collect()
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_up_to(path, OBJECT_BYTES_MAX)
}

/// Reads a file, but at most one byte more than an object may have, so that the caller notices larger ones.
fn read_up_to(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Replaces the file atomically: readers see either the old content or the new one, even after a power failure.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    create_directories(path.parent().ok_or(ErrorKind::InvalidInput)?)?;
    write_atomic(path, bytes, 0o644)
}

/// Creates missing directories. Other users may read them and the objects, which hold no secrets: another node on this
/// machine or on the same disk may run as another user.
fn create_directories(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    if let Some(parent) = directory.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        create_directories(parent)?;
    }
    match fs::create_dir(directory) {
        Ok(()) => fs::set_permissions(directory, Permissions::from_mode(0o755)),
        // Another node was faster.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

fn is_absent(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound
}

/// Adds what to do to a file error. `operation` is a verb such as "read".
fn explain(operation: &str, path: &Path, error: &io::Error) -> SeedError {
    let (kind, remedy) = match error.kind() {
        ErrorKind::PermissionDenied => {
            (SeedErrorKind::Forbidden, "give the user that scrimp runs as permission to read and write it")
        }
        ErrorKind::ReadOnlyFilesystem => (
            SeedErrorKind::Forbidden,
            "make the file system writable (for a systemd unit, add the directory to ReadWritePaths=)",
        ),
        ErrorKind::NotADirectory | ErrorKind::IsADirectory => (
            SeedErrorKind::Missing,
            "there is a file in the place of a directory, or a directory in the place of a file; use another directory",
        ),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => (SeedErrorKind::Failing, "free some disk space"),
        _ => (SeedErrorKind::Failing, RETRIED),
    };
    SeedError::new(kind, format_args!("cannot {operation} {}: {error}; {remedy}", path.display()))
}
