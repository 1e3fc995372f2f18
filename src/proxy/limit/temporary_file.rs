//! Temporary files for the bodies of requests, and for responses to slow clients.
//!
//! A file has no name, so the kernel deletes it when it is closed, even after a crash. All disk I/O runs on the
//! runtime's blocking threads, so that a slow disk does not stall the other clients of a worker.
//!
//! Only bytes that have arrived count against the limit. When space or file descriptors run out, a request evicts a
//! file of the site or address that holds the most (see `disk_shares`). A response evicts nothing, because its backend
//! can wait for the client instead.

mod error;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker, ready};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate, fstatfs, fstatvfs};
use scrimp_report::problem::Problem;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};

pub(crate) use self::error::FileError;
use crate::limit::admission::{Admission, BackendSlot};
pub(crate) use crate::limit::disk_shares::User;
use crate::limit::disk_shares::{DiskShares, FileId};
use crate::settings::TemporaryFiles;

/// Maximum number of bytes that are written or read at once.
const PIECE_BYTES: usize = 64 * 1024;

/// How many bytes that were read from a temporary file stay buffered in memory while the connection that they are sent
/// to is stalled.
const KEPT_BYTES: usize = 1024;

/// The part of a file that was read is freed on disk in steps of this many bytes.
const FREED_BYTES: u64 = 1 << 20;

/// Temporary files leave a tenth of the disk free for other programs, but at most 256 MiB.
const FREE_PART: u64 = 10;
const FREE_BYTES_MAX: u64 = 256 << 20;

/// On a tmpfs, which lives in memory, temporary files may take at most a quarter of the file system. By default, a
/// tmpfs is half as large as the machine's memory.
const TMPFS_PART: u64 = 4;

/// `TMPFS_MAGIC` in statfs(2), the type of a tmpfs.
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// Whether a temporary file holds the body of a request or of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Request,
    Response,
}

/// All temporary files of the proxy.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    shares: Mutex<DiskShares<Holder>>,
    next_id: AtomicU64,
    last_failure: watch::Sender<Option<Problem>>,
}

/// The handles that are needed to evict a temporary file: to truncate it, wake the task that uses it, and reuse its
/// slot in the limit on file descriptors.
#[derive(Debug)]
struct Holder {
    storage: Arc<Storage>,
    /// The file descriptor's slot in the limit that temporary files share with backend connections.
    slot: BackendSlot,
    /// Wakes the task that has the file.
    waker: Option<Waker>,
}

impl Holder {
    /// Wakes the task that uses an evicted file, so that it closes the file. Returns the file's slot in the limit on
    /// file descriptors, for reuse.
    fn notify(self) -> BackendSlot {
        if let Some(waker) = self.waker {
            waker.wake();
        }
        self.slot
    }
}

impl Usage {
    /// Creates an empty file for a body of `user`.
    ///
    /// # Errors
    /// No file descriptor is left.
    pub(crate) fn create(
        self: &Arc<Self>,
        settings: &Arc<TemporaryFiles>,
        admission: &Arc<Admission>,
        user: User,
        purpose: Purpose,
    ) -> Result<TemporaryFile, FileError> {
        let mut shares = self.shares.lock();
        let slot = match purpose {
            Purpose::Request => BackendSlot::take(admission, shares.held_by(user.address).files)
                .or_else(|| shares.evict_for_file(user).map(Holder::notify)),
            Purpose::Response => BackendSlot::take_spare(admission),
        };
        let slot = slot.ok_or(FileError::NoDescriptor)?;

        let storage = Arc::new(Storage {
            settings: Arc::clone(settings),
            usage: Arc::clone(self),
            id: self.next_id.fetch_add(1, Relaxed),
            user,
            purpose,
            file: OnceLock::new(),
            freed: AtomicU64::new(0),
        });

        shares.add(storage.id, user, Holder { storage: Arc::clone(&storage), slot, waker: None });
        Ok(TemporaryFile { storage, length: 0, writing: None })
    }

    /// Records a failure for `scrimp status`.
    pub(crate) fn record_failure(&self, settings: &TemporaryFiles, error: &FileError) {
        self.last_failure.send_replace(Some(error.problem(&settings.directory)));
    }

    /// Returns the task that reports failures of temporary files in `scrimp status`.
    pub(crate) fn report_failures(&self) -> impl Future<Output = ()> + use<> {
        error::report(self.last_failure.subscribe())
    }
}

/// The file on the disk. It is created when the first piece is written.
#[derive(Debug)]
struct Storage {
    settings: Arc<TemporaryFiles>,
    usage: Arc<Usage>,
    id: FileId,
    user: User,
    purpose: Purpose,
    file: OnceLock<File>,
    /// The bytes before this offset have been freed on disk, and no longer count in `usage`.
    freed: AtomicU64,
}

impl Storage {
    fn write(&self, piece: &[u8], at: u64) -> Result<(), FileError> {
        let file = match self.file.get() {
            Some(file) => file,
            None => {
                let file = tempfile::tempfile_in(&self.settings.directory)?;
                self.file.get_or_init(|| file)
            }
        };

        while let Some(evicted) = self.reserve(file, piece.len() as u64)? {
            evicted.storage.clear();
            evicted.notify();
        }

        Ok(file.write_all_at(piece, at)?)
    }

    /// Reserves `more` bytes for this file, and returns `None` on success. If it had to evict another file, it reserves
    /// nothing and returns that file's owner: the caller must clear that file and try again.
    fn reserve(&self, file: &File, more: u64) -> Result<Option<Holder>, FileError> {
        let disk = Disk::of(file)?;
        let mut shares = self.usage.shares.lock();
        shares.handle(self.id).ok_or(FileError::Evicted)?;

        let limit = disk.limit(shares.bytes()).min(self.settings.size_max);
        if shares.bytes() + more <= limit {
            shares.resize(self.id, |bytes| bytes + more);
            return Ok(None);
        }

        if self.purpose == Purpose::Request
            && let Some(evicted) = shares.evict_for_bytes(self.user, more)
        {
            return Ok(Some(evicted));
        }

        Err(if limit < self.settings.size_max { FileError::DiskFull } else { FileError::Full })
    }

    fn read(&self, mut piece: Vec<u8>, at: u64) -> io::Result<Vec<u8>> {
        self.file.get().ok_or(io::ErrorKind::NotFound)?.read_exact_at(&mut piece, at)?;

        // Fail if the file was evicted. Eviction truncates it, and a later write leaves zeros where its earlier bytes
        // were.
        self.usage.shares.lock().handle(self.id).ok_or(io::ErrorKind::NotFound)?;
        Ok(piece)
    }

    /// Frees the disk space before offset `end`, in steps of [`FREED_BYTES`] to save system calls.
    fn free(&self, end: u64) {
        let from = self.freed.load(Relaxed);
        let to = end - end % FREED_BYTES;
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;

        if to > from
            && let Some(file) = self.file.get()
            && fallocate(file, flags, from, to - from).is_ok()
        {
            self.freed.store(to, Relaxed);
            self.usage.shares.lock().resize(self.id, |bytes| bytes.saturating_sub(to - from));
        }
    }

    /// Frees the whole file on the disk. If that fails, closing the file frees it.
    fn clear(&self) {
        if let Some(file) = self.file.get() {
            let _ = file.set_len(0);
        }
    }
}

/// The file system that holds the temporary files. Sizes are in bytes.
struct Disk {
    size: u64,
    free: u64,
    is_tmpfs: bool,
}

impl Disk {
    fn of(file: &File) -> io::Result<Self> {
        let disk = fstatvfs(file)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        let is_tmpfs = fstatfs(file)?.f_type == TMPFS_MAGIC;
        Ok(Self { size: bytes(disk.f_blocks), free: bytes(disk.f_bavail), is_tmpfs })
    }

    /// Returns the maximum total size of the temporary files in bytes, given that they currently take `used` bytes.
    fn limit(&self, used: u64) -> u64 {
        let kept_free = FREE_BYTES_MAX.min(self.size / FREE_PART);
        let limit = used.saturating_add(self.free).saturating_sub(kept_free);

        match self.size {
            // The file system does not report its size, so no limit can be derived from it.
            0 => u64::MAX,
            size if self.is_tmpfs => limit.min(size / TMPFS_PART),
            _ => limit,
        }
    }
}

/// A temporary file. Bytes are appended to it, and a [`Reader`] reads them.
pub(crate) struct TemporaryFile {
    storage: Arc<Storage>,
    length: u64,
    /// The disk write in progress, and its length in bytes.
    writing: Option<(Operation<(), FileError>, usize)>,
}

impl TemporaryFile {
    /// Returns how many bytes were appended.
    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// Whether the next chunk of a response body, of at most `rest` bytes, may be appended to this file. For fairness,
    /// the files of one client address may take no more disk space than remains free.
    pub(crate) fn has_room(&self, rest: u64) -> bool {
        let Storage { settings, usage, user, .. } = &*self.storage;
        self.is_writing()
            || usage.shares.lock().is_within_share(user.address, rest.min(PIECE_BYTES as u64), settings.size_max)
    }

    /// Returns how many bytes of memory the disk write in progress holds.
    pub(crate) fn memory(&self) -> usize {
        self.writing.as_ref().map_or(0, |(_, count)| *count)
    }

    /// Whether a disk write is in progress.
    pub(crate) fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Appends the first bytes of `bytes`, and returns how many were written. While this is pending, call it again with
    /// the same bytes.
    ///
    /// # Errors
    /// The file has no room or cannot be written. Unless it was evicted, its contents have not changed.
    pub(crate) fn poll_append(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize, FileError>> {
        let (writing, count) = self.writing.get_or_insert_with(|| {
            let piece = bytes.get(..PIECE_BYTES).unwrap_or(bytes).to_vec();
            let storage = Arc::clone(&self.storage);
            let at = self.length;
            let count = piece.len();
            (Operation::start(move || storage.write(&piece, at)), count)
        });

        let written = ready!(writing.poll(cx));
        let count = *count;
        self.writing = None;

        if let Err(error @ (FileError::Io(_) | FileError::DiskFull)) = &written {
            self.storage.usage.record_failure(&self.storage.settings, error);
        }
        written?;

        self.length += count as u64;
        Poll::Ready(Ok(count))
    }

    /// Completes when this file has been evicted to make room for another request's file. Its contents are lost.
    pub(crate) fn poll_evicted(&self, cx: &Context<'_>) -> Poll<()> {
        let mut shares = self.storage.usage.shares.lock();
        let Some(owner) = shares.handle(self.storage.id) else { return Poll::Ready(()) };
        owner.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Protects the file from the other clients of its site, so that a backend gets the whole body.
    ///
    /// # Errors
    /// The file was evicted before.
    pub(crate) fn pin(&self) -> Result<(), FileError> {
        let is_pinned = self.storage.usage.shares.lock().pin(self.storage.id);
        if is_pinned { Ok(()) } else { Err(FileError::Evicted) }
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        let owner = self.storage.usage.shares.lock().remove(self.storage.id);

        // Truncate a large file on a blocking thread: freeing its blocks would stall the worker.
        if self.length > FREED_BYTES
            && let Ok(runtime) = Handle::try_current()
        {
            let storage = Arc::clone(&self.storage);
            runtime.spawn_blocking(move || {
                storage.clear();
                drop(owner);
            });
        }
    }
}

/// Reads a [`TemporaryFile`] from its start.
#[derive(Default)]
pub(crate) struct Reader {
    /// The file offset at which the next piece begins.
    next: u64,
    /// The piece that was read last. Its first `used` bytes are consumed.
    piece: Vec<u8>,
    used: usize,
    reading: Option<Operation<Vec<u8>, io::Error>>,
    /// Whether to free the part of the file that was read.
    frees_read_part: bool,
}

impl Reader {
    /// Creates a reader that frees each part of the file after it was read.
    pub(crate) fn freeing() -> Self {
        Self { frees_read_part: true, ..Self::default() }
    }

    /// Returns how many bytes of memory the read buffer takes, also while a disk read is filling it.
    pub(crate) fn memory(&self) -> usize {
        if self.reading.is_some() { PIECE_BYTES } else { self.piece.capacity() }
    }

    /// Whether all that was written has been consumed.
    pub(crate) fn is_at_end(&self, file: &TemporaryFile) -> bool {
        self.piece.is_empty() && self.reading.is_none() && self.next == file.length
    }

    /// Returns the next unconsumed bytes, or an empty slice at the end of the file. Reads at most `limit` bytes from
    /// the disk.
    ///
    /// # Errors
    /// The disk is damaged, or the file was evicted.
    pub(crate) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        file: &TemporaryFile,
        limit: usize,
    ) -> Poll<io::Result<&[u8]>> {
        if self.piece.is_empty() && !self.is_at_end(file) {
            let at = self.next;
            let frees = self.frees_read_part;
            let reading = self.reading.get_or_insert_with(|| {
                let storage = Arc::clone(&file.storage);
                let count = usize::try_from(file.length - at).unwrap_or(usize::MAX).min(PIECE_BYTES).min(limit);

                // Allocate the buffer on the worker's thread. Otherwise the allocator would keep free pages for each
                // blocking thread that has ever read a file.
                let piece = vec![0; count];
                Operation::start(move || {
                    if frees {
                        storage.free(at);
                    }
                    storage.read(piece, at)
                })
            });

            let piece = ready!(reading.poll(cx));
            self.reading = None;
            self.piece = piece?;
            self.next += self.piece.len() as u64;
        }

        Poll::Ready(Ok(self.piece.get(self.used..).unwrap_or_default()))
    }

    /// Removes the first `count` bytes that [`Self::poll_read`] has returned.
    pub(crate) fn consume(&mut self, count: usize) {
        self.used += count;
        if self.used >= self.piece.len() {
            self.piece = Vec::new();
            self.used = 0;
        }
    }

    /// Frees most of the buffered piece, for use while the receiver is not accepting data. The freed bytes are read
    /// from the disk again later.
    pub(crate) fn shrink(&mut self) {
        let rest = self.piece.get(self.used..).unwrap_or_default();
        if rest.len() > KEPT_BYTES {
            self.next -= (rest.len() - KEPT_BYTES) as u64;
            self.piece = rest.get(..KEPT_BYTES).unwrap_or_default().to_vec();
            self.used = 0;
        }
    }
}

/// A disk operation on another thread. Dropping it cancels it if it has not begun.
struct Operation<T, E>(JoinHandle<Result<T, E>>);

impl<T: Send + 'static, E: From<io::Error> + Send + 'static> Operation<T, E> {
    fn start(operation: impl FnOnce() -> Result<T, E> + Send + 'static) -> Self {
        Self(spawn_blocking(operation))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<T, E>> {
        let joined = ready!(Pin::new(&mut self.0).poll(cx));
        Poll::Ready(joined.unwrap_or_else(|error| Err(io::Error::from(error).into())))
    }
}

impl<T, E> Drop for Operation<T, E> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::future::poll_fn;
    use std::path::PathBuf;

    use super::*;
    use crate::settings::Limits;

    fn create(usage: &Arc<Usage>, directory: &str, host: u8, purpose: Purpose) -> TemporaryFile {
        let settings = Arc::new(TemporaryFiles { directory: PathBuf::from(directory), size_max: 4 << 20 });
        let admission = Arc::new(Admission::new(&Limits::default(), 64 << 20, 1));
        let user = User { site: scrimp_model::share::Owner::default(), address: [192, 0, 2, host].into() };
        usage.create(&settings, &admission, user, purpose).unwrap()
    }

    async fn append(file: &mut TemporaryFile, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let count = poll_fn(|cx| file.poll_append(cx, bytes)).await.unwrap();
            bytes = &bytes[count..];
        }
    }

    /// Reads the whole file, consuming random amounts and shrinking the reader at random.
    async fn read_all(file: &TemporaryFile, mut reader: Reader) -> Vec<u8> {
        let mut all = Vec::new();
        while !reader.is_at_end(file) {
            let piece = poll_fn(|cx| reader.poll_read(cx, file, 50_000).map_ok(<[u8]>::to_vec)).await.unwrap();
            let count = piece.len().min(fastrand::usize(1..20_000));
            all.extend_from_slice(&piece[..count]);
            reader.consume(count);
            if fastrand::bool() {
                reader.shrink();
            }
        }
        all
    }

    #[tokio::test]
    async fn files_are_read_as_written() {
        let usage = Arc::default();
        let mut file = create(&usage, "/var/tmp", 1, Purpose::Response);
        let bytes: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..)).take(3 << 20).collect();
        append(&mut file, &bytes[..100]).await;
        append(&mut file, &bytes[100..]).await;

        assert!(read_all(&file, Reader::default()).await == bytes);
        assert!(read_all(&file, Reader::default()).await == bytes, "it can be read again");
        assert_eq!(usage.shares.lock().bytes(), 3 << 20);

        assert!(read_all(&file, Reader::freeing()).await == bytes);
        assert_eq!(usage.shares.lock().bytes(), 1 << 20, "the part that was read is free");

        drop(file);
        assert_eq!(usage.shares.lock().bytes(), 0);
    }

    #[tokio::test]
    async fn only_requests_evict_files() {
        let usage = Arc::default();
        let mut large = create(&usage, "/var/tmp", 1, Purpose::Request);
        append(&mut large, &vec![1; 4 << 20]).await;

        for (host, purpose) in [(1, Purpose::Request), (2, Purpose::Response)] {
            let mut file = create(&usage, "/var/tmp", host, purpose);
            assert_matches!(poll_fn(|cx| file.poll_append(cx, b"x")).await, Err(FileError::Full));
        }

        append(&mut create(&usage, "/var/tmp", 2, Purpose::Request), b"x").await;
        poll_fn(|cx| large.poll_evicted(cx)).await;

        let mut reader = Reader::default();
        assert!(large.pin().is_err() && poll_fn(|cx| reader.poll_read(cx, &large, 1).map_ok(drop)).await.is_err());
    }

    #[tokio::test]
    async fn failed_write_changes_nothing() {
        let mut file = create(&Arc::default(), "/proc/no such directory", 1, Purpose::Response);
        assert!(poll_fn(|cx| file.poll_append(cx, b"lost")).await.is_err());
        assert!(Reader::default().is_at_end(&file));
    }

    #[test]
    fn files_leave_disk_space_and_memory_free() {
        let limit =
            |size: u64, free: u64, is_tmpfs| Disk { size: size << 20, free: free << 20, is_tmpfs }.limit(5 << 20);

        assert_eq!([limit(1000, 500, false), limit(1000, 90, false)], [405 << 20, 0]);
        assert_eq!(limit(100_000, 1000, false), 749 << 20);
        assert_eq!([limit(1000, 900, true), limit(1000, 200, true)], [250 << 20, 105 << 20]);
    }
}
