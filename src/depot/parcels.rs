//! The directory of parcels. Each call blocks, and needs a constant amount of memory.
//!
//! | file | content |
//! |---|---|
//! | `DIGEST` | a parcel that was verified. It appears only when it and its label are durable |
//! | `DIGEST.json` | its [`Label`] |
//! | `DIGEST.summary` | what the depot has found in its archive, so that a start reads no archive |
//! | `DIGEST.part` | the start of a parcel, from which a transfer resumes |
//! | `RANDOM.part` | an upload |

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read as _, Seek as _, Write};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use scrimp_model::name::SiteName;
use scrimp_release::digest::Digest;
use scrimp_release::signed::{
    Chain, Code, Content, Deletion, PARCEL_BYTES_MAX, Refusal, Signature, Variables, Verified, Verifier,
};
use scrimp_sys::state_file::write_atomic;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The size of the pieces in which a parcel is read.
pub const PIECE_BYTES: usize = 64 * 1024;

/// The space that parcels leave free on the disk, for records, certificates and logs.
const RESERVE_BYTES: u64 = 16 * 1024 * 1024;

/// Maximum number of bytes that wait for the disk. So no other writer's `fsync` has to wait for a whole parcel.
const UNSYNCED_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// Time after which an untouched part is deleted.
const PART_AGE_MAX: Duration = Duration::from_secs(3600);

/// The extensions of the files that belong to a parcel.
const SIDE_FILES: [&str; 2] = ["json", "summary"];

/// Parcels have secrets, so only the node's user can read them.
pub(crate) const FILE_MODE: u32 = 0o600;

/// The parcels on a balancer's disk. The directory is created at the first write.
#[derive(Debug, Clone)]
pub struct Parcels {
    directory: PathBuf,
}

/// What must be known of a parcel to verify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// The site for which it is signed.
    pub site: SiteName,
    /// Its signature.
    pub signature: Signature,
}

/// A parcel that is open for reading.
#[derive(Debug)]
pub struct Stored {
    /// Its bytes.
    pub file: File,
    /// Their number.
    pub size: u64,
    /// Its site and signature.
    pub label: Label,
}

/// A verified parcel of any kind.
#[derive(Debug, Clone)]
pub enum Parcel {
    /// A site's files.
    Code(Box<Verified<Code>>),
    /// A site's variables.
    Variables(Box<Verified<Variables>>),
    /// The removal of a site.
    Deletion(Box<Verified<Deletion>>),
}

/// A parcel that is being written. It does not count before it is verified.
#[derive(Debug)]
pub struct Incoming {
    parcels: Parcels,
    path: PathBuf,
    file: File,
    length: u64,
    /// Whether the bytes stay for another attempt if this one is dropped.
    is_resumable: bool,
}

/// Why a parcel cannot be stored or read.
#[derive(Debug, thiserror::Error)]
pub enum ParcelError {
    /// The disk has failed, or is full.
    #[error(transparent)]
    Disk(#[from] io::Error),
    /// The parcel is not trusted.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Another transfer is writing the same parcel.
    #[error("the same release is arriving from elsewhere")]
    Busy,
}

impl ParcelError {
    /// Whether a parcel that was once verified has changed on the disk, or is lost.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::Disk(error) => {
                matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
                    || error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
            }
            Self::Refused(refusal) => matches!(refusal, Refusal::Changed | Refusal::OtherSite(_) | Refusal::TooLarge),
            Self::Busy => false,
        }
    }
}

impl Parcels {
    /// Uses this directory, which need not exist.
    #[must_use]
    pub fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Whether the parcel is here.
    #[must_use]
    pub fn has(&self, parcel: Digest) -> bool {
        self.path(parcel).is_file()
    }

    /// Returns all parcels that are here.
    #[must_use]
    pub fn list(&self) -> BTreeSet<Digest> {
        self.entries().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
    }

    /// Returns the time since the parcel was last stored or [touched](Self::touch).
    #[must_use]
    pub fn age(&self, parcel: Digest) -> Duration {
        age(&self.path(parcel))
    }

    /// Protects a parcel from pruning as if it had just arrived. Returns whether it is here.
    #[must_use]
    pub fn touch(&self, parcel: Digest) -> bool {
        File::open(self.path(parcel)).and_then(|file| file.set_modified(std::time::SystemTime::now())).is_ok()
    }

    /// Opens a parcel, to send it.
    pub fn open(&self, parcel: Digest) -> io::Result<Stored> {
        let file = File::open(self.path(parcel))?;
        let label = serde_json::from_slice(&fs::read(self.path(parcel).with_extension("json"))?)?;
        Ok(Stored { size: file.metadata()?.len(), file, label })
    }

    /// Reads a whole parcel, and verifies it again.
    pub fn verify(&self, parcel: Digest, chain: &Chain) -> Result<Parcel, ParcelError> {
        let Stored { mut file, label, .. } = self.open(parcel)?;
        verify(&mut file, parcel, &label, chain)
    }

    /// Begins or resumes the transfer of a parcel with `size` bytes. Write those from [`Incoming::offset`] on, and call
    /// [`Incoming::finish`].
    pub fn receive(&self, parcel: Digest, size: u64) -> Result<Incoming, ParcelError> {
        (size <= PARCEL_BYTES_MAX).ok_or(Refusal::TooLarge)?;
        let mut incoming = self.begin(self.path(parcel).with_extension("part"), true)?;
        if incoming.length > size {
            incoming.file.set_len(0)?;
            incoming.length = 0;
        }

        incoming.check_room(size - incoming.length).inspect_err(|_| incoming.is_resumable = false)?;
        Ok(incoming)
    }

    /// Returns the number of bytes from which a transfer of the parcel would resume.
    #[must_use]
    pub fn received(&self, parcel: Digest) -> u64 {
        fs::metadata(self.path(parcel).with_extension("part")).map_or(0, |part| part.len())
    }

    /// Begins a parcel that the caller verifies while it writes it. Call [`Incoming::keep`] then.
    pub fn upload(&self) -> Result<Incoming, ParcelError> {
        self.begin(self.directory.join(format!("{:016x}.part", rand::random::<u64>())), false)
    }

    /// Stores a small parcel. `verified` must be the result for these `bytes`.
    pub fn store<C: Content>(&self, bytes: &[u8], verified: &Verified<C>) -> Result<(), ParcelError> {
        let mut incoming = self.upload()?;
        incoming.write_all(bytes)?;
        Ok(incoming.keep(verified)?)
    }

    /// Deletes a parcel. A transfer that has opened it goes on.
    pub fn remove(&self, parcel: Digest) {
        let _ = fs::remove_file(self.path(parcel));
        for extension in SIDE_FILES {
            let _ = fs::remove_file(self.path(parcel).with_extension(extension));
        }
    }

    /// Returns what [`Parcels::set_summary`] has stored.
    pub(crate) fn summary<T: DeserializeOwned>(&self, parcel: Digest) -> Option<T> {
        serde_json::from_slice(&fs::read(self.path(parcel).with_extension("summary")).ok()?).ok()
    }

    /// Stores something that can be computed from a parcel again, and so ignores errors.
    pub(crate) fn set_summary(&self, parcel: Digest, summary: &impl Serialize) {
        if let Ok(json) = serde_json::to_vec(summary) {
            let _ = write_atomic(&self.path(parcel).with_extension("summary"), &json, FILE_MODE);
        }
    }

    /// Deletes what interrupted transfers have left long ago.
    pub fn remove_leftovers(&self) {
        for path in self.entries().map(|entry| entry.path()) {
            let belongs_to_parcel = match path.extension() {
                Some(extension) => SIDE_FILES.iter().any(|own| extension == *own) && path.with_extension("").is_file(),
                None => true,
            };
            if !belongs_to_parcel && age(&path) >= PART_AGE_MAX {
                let _ = fs::remove_file(path);
            }
        }
    }

    fn begin(&self, path: PathBuf, is_resumable: bool) -> Result<Incoming, ParcelError> {
        create_directory(&self.directory)?;
        let file = OpenOptions::new().read(true).append(true).create(true).mode(FILE_MODE).open(&path)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => return Err(ParcelError::Busy),
            Err(TryLockError::Error(error)) => return Err(error.into()),
            Ok(()) => {}
        }

        // The last holder of the lock may have renamed or deleted the file since it was opened.
        let metadata = file.metadata()?;
        fs::metadata(&path).is_ok_and(|named| named.ino() == metadata.ino()).ok_or(ParcelError::Busy)?;
        Ok(Incoming { parcels: self.clone(), path, length: metadata.len(), file, is_resumable })
    }

    fn entries(&self) -> impl Iterator<Item = fs::DirEntry> {
        fs::read_dir(&self.directory).into_iter().flatten().flatten()
    }

    fn path(&self, parcel: Digest) -> PathBuf {
        self.directory.join(parcel.to_string())
    }
}

impl Incoming {
    /// Returns the number of bytes that are written.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.length
    }

    /// Verifies that the bytes are this signed parcel, and keeps it. Otherwise they are deleted.
    pub fn finish(mut self, parcel: Digest, label: &Label, chain: &Chain) -> Result<Parcel, ParcelError> {
        self.is_resumable = false;
        let verified = verify(&mut self.file, parcel, label, chain)?;
        self.commit(parcel, label)?;
        Ok(verified)
    }

    /// Keeps the parcel. `verified` must be the result for the written bytes.
    pub fn keep<C: Content>(self, verified: &Verified<C>) -> io::Result<()> {
        let label = Label { site: verified.site().clone(), signature: verified.signature().clone() };
        self.commit(verified.digest(), &label)
    }

    fn commit(mut self, parcel: Digest, label: &Label) -> io::Result<()> {
        let path = self.parcels.path(parcel);
        self.file.sync_all()?;
        write_atomic(&path.with_extension("json"), &serde_json::to_vec(label)?, FILE_MODE)?;
        fs::rename(&self.path, &path)?;

        // The old name may belong to another transfer by now.
        self.is_resumable = true;
        File::open(&self.parcels.directory)?.sync_all()
    }

    fn check_room(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::fstatvfs(&self.file)?;
        // Some file systems report no size at all.
        let has_room = disk.f_blocks == 0 || disk.f_bavail.saturating_mul(disk.f_frsize) >= bytes + RESERVE_BYTES;
        has_room.ok_or_else(|| io::Error::new(ErrorKind::StorageFull, "the disk is full"))
    }
}

impl Write for Incoming {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.check_room(bytes.len() as u64).and_then(|()| self.file.write(bytes));
        // A part must not keep a disk full.
        let written = written.inspect_err(|_| self.is_resumable = false)?;

        let before = self.length;
        self.length += written as u64;
        if before / UNSYNCED_BYTES_MAX != self.length / UNSYNCED_BYTES_MAX {
            self.file.sync_data()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.is_resumable || self.length == 0 {
            let _ = fs::remove_file(&self.path);
        }
        // A child process that is just starting has a copy of the descriptor, and would keep the lock.
        let _ = self.file.unlock();
    }
}

fn verify(file: &mut File, parcel: Digest, label: &Label, chain: &Chain) -> Result<Parcel, ParcelError> {
    file.rewind()?;
    let mut verifier = Verifier::new(label.signature.clone());
    let mut piece = Vec::with_capacity(PIECE_BYTES);
    let mut kind = None;
    while file.take(PIECE_BYTES as u64).read_to_end(&mut piece)? > 0 {
        kind.get_or_insert_with(|| claimed_kind(&piece).to_vec());
        verifier.update(&piece)?;
        piece.clear();
    }

    let (digest, verified) = match str::from_utf8(&kind.unwrap_or_default()) {
        Ok(Variables::KIND) => finish(verifier, label, chain, Parcel::Variables)?,
        Ok(Deletion::KIND) => finish(verifier, label, chain, Parcel::Deletion)?,
        _ => finish(verifier, label, chain, Parcel::Code)?,
    };
    (digest == parcel).ok_or(Refusal::Changed)?;
    Ok(verified)
}

fn finish<C: Content>(
    verifier: Verifier,
    label: &Label,
    chain: &Chain,
    wrap: fn(Box<Verified<C>>) -> Parcel,
) -> Result<(Digest, Parcel), Refusal> {
    let verified = verifier.finish(chain, &label.site)?;
    Ok((verified.digest(), wrap(Box::new(verified))))
}

/// Returns the kind in a header that is not verified. It only chooses as what the parcel is verified.
fn claimed_kind(start: &[u8]) -> &[u8] {
    start.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"kind ")).unwrap_or_default()
}

fn age(path: &Path) -> Duration {
    let modified = fs::metadata(path).and_then(|metadata| metadata.modified());
    modified.ok().and_then(|time| time.elapsed().ok()).unwrap_or_default()
}

/// Creates a private directory with its parents, so that it survives a power failure.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }

    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    for parent in path.ancestors().skip(1).filter_map(|parent| File::open(parent).ok()).take(2) {
        parent.sync_all()?;
    }
    Ok(())
}
