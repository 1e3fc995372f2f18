//! Buffers the bodies of slow clients in temporary files, so that these clients do not tie up an application's workers.
//!
//! A file has no name, so the kernel deletes it when it is closed, also after a crash. Threads of the runtime read and write
//! it: a slow disk must not stop the other clients of a worker.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use rustix::fs::FallocateFlags;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::limit::admission::BackendSlot;
use crate::settings::TemporaryFiles;

/// A client that moves more than this many bytes per second is not slow. A disk may be slower.
const FAST_BYTES_PER_SECOND: u128 = 8 << 20;
/// Maximum number of bytes that are written or read at once.
const PIECE_BYTES: usize = 64 * 1024;
/// How much of a piece stays in memory while its receiver accepts nothing.
const KEPT_BYTES: usize = 1024;
/// The part of a file that was read is freed on disk in steps of this many bytes.
const FREED_BYTES: u64 = 1 << 20;
/// This share of the disk stays free: a tenth.
const FREE_SHARE: u64 = 10;
/// Backoff after a failed write: no file is created for this time.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);
/// Minimum time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// Whether a client that has moved `bytes` in this time is slow.
pub(crate) fn is_slow(bytes: u64, time: Duration) -> bool {
    u128::from(bytes) * 1000 < FAST_BYTES_PER_SECOND * time.as_millis()
}

/// A temporary file. Bytes are appended to it, and a [`Reader`] reads them.
pub(crate) struct TemporaryFile {
    storage: Arc<Storage>,
    length: u64,
    /// The piece that is being written, and its length.
    writing: Option<(Operation<()>, usize)>,
}

/// The file on the disk. It is created when the first piece is written.
struct Storage {
    settings: Arc<TemporaryFiles>,
    file: OnceLock<File>,
    /// Counts its file descriptor.
    _slot: Option<BackendSlot>,
    usage: Arc<Usage>,
    /// Up to this length, `usage` counts the file.
    counted: AtomicU64,
    /// The part before this offset is freed, on disk and in `usage`.
    freed: AtomicU64,
}

impl Storage {
    fn write(&self, piece: &[u8], at: u64) -> io::Result<()> {
        let file = match self.file.get() {
            Some(file) => file,
            None => {
                let file = tempfile::tempfile_in(&self.settings.directory)?;
                self.file.get_or_init(|| file)
            }
        };
        let disk = rustix::fs::fstatvfs(file)?;
        if disk.f_bavail < disk.f_blocks / FREE_SHARE {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "less than a tenth of the disk is free"));
        }
        file.write_all_at(piece, at)
    }

    fn read(&self, count: usize, at: u64) -> io::Result<Vec<u8>> {
        let mut piece = vec![0; count];
        self.file.get().ok_or(io::ErrorKind::NotFound)?.read_exact_at(&mut piece, at)?;
        Ok(piece)
    }

    /// Frees the part before `end`, as far as that is worth a call.
    fn free(&self, end: u64) {
        let (from, to) = (self.freed.load(Relaxed), end - end % FREED_BYTES);
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if to > from
            && let Some(file) = self.file.get()
            && rustix::fs::fallocate(file, flags, from, to - from).is_ok()
        {
            self.freed.store(to, Relaxed);
            self.usage.bytes.fetch_sub(to - from, Relaxed);
        }
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.usage.bytes.fetch_sub(self.counted.load(Relaxed) - self.freed.load(Relaxed), Relaxed);
    }
}

impl TemporaryFile {
    /// Creates a file and reserves `length` bytes. Returns `None` if they do not fit in.
    pub(crate) fn new(
        settings: &Arc<TemporaryFiles>,
        usage: &Arc<Usage>,
        slot: Option<BackendSlot>,
        length: u64,
    ) -> Option<Self> {
        let storage = Storage {
            settings: Arc::clone(settings),
            file: OnceLock::new(),
            _slot: slot,
            usage: Arc::clone(usage),
            counted: AtomicU64::new(0),
            freed: AtomicU64::new(0),
        };
        let file = Self { storage: Arc::new(storage), length: 0, writing: None };
        let has_failed = usage.failure.lock().unwrap_or_else(PoisonError::into_inner).is_recent(Instant::now());
        (settings.size_max > 0 && !has_failed && file.reserve(length)).then_some(file)
    }

    /// Reserves the bytes before `end`. Returns `false` if the file would take more than what all files together leave free,
    /// so that one client cannot take all.
    fn reserve(&self, end: u64) -> bool {
        let Storage { settings, usage, counted, freed, .. } = &*self.storage;
        let more = end.saturating_sub(counted.load(Relaxed));
        let mine = end.saturating_sub(freed.load(Relaxed));
        let add = |bytes: u64| bytes.checked_add(more).filter(|all| all.saturating_add(mine) <= settings.size_max);
        let has_room = more == 0 || usage.bytes.fetch_update(Relaxed, Relaxed, add).is_ok();
        if has_room {
            counted.fetch_add(more, Relaxed);
        }
        has_room
    }

    /// Reserves room for the next piece, of at most `rest` bytes. Returns `false` if there is none.
    pub(crate) fn has_room(&self, rest: u64) -> bool {
        self.writing.is_some() || self.reserve(self.length + rest.min(PIECE_BYTES as u64))
    }

    /// Returns the memory of the piece that is being written, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.writing.as_ref().map_or(0, |(_, count)| *count)
    }

    /// Whether a piece is being written.
    pub(crate) fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Appends the first bytes of `bytes`. Returns how many were written, or 0 if there is no room. While this is pending, call
    /// it again with the same bytes.
    ///
    /// # Errors
    /// The file cannot be created or written. Its contents have not changed.
    pub(crate) fn poll_append(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let piece = bytes.get(..PIECE_BYTES).unwrap_or(bytes);
        if self.writing.is_none() && (piece.is_empty() || !self.reserve(self.length + piece.len() as u64)) {
            return Poll::Ready(Ok(0));
        }
        let (writing, count) = self.writing.get_or_insert_with(|| {
            let (storage, at, piece) = (Arc::clone(&self.storage), self.length, piece.to_vec());
            let count = piece.len();
            (Operation::start(move || storage.write(&piece, at)), count)
        });
        let (written, count) = (ready!(writing.poll(cx)), *count);
        self.writing = None;
        if let Err(error) = written {
            self.warn(&error);
            return Poll::Ready(Err(error));
        }
        self.length += count as u64;
        Poll::Ready(Ok(count))
    }

    fn warn(&self, error: &io::Error) {
        let mut failure = self.storage.usage.failure.lock().unwrap_or_else(PoisonError::into_inner);
        if failure.record(Instant::now()) {
            let directory = self.storage.settings.directory.display();
            tracing::warn!(
                target: "scrimp_proxy",
                "cannot write a temporary file in {directory} (lb.temporary-files): {error}. Slow clients keep applications busy \
                 for as long as they send or receive"
            );
        }
    }
}

/// The disk space that all temporary files use together, and the last failure.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    bytes: AtomicU64,
    failure: Mutex<Failure>,
}

/// The last failure to write a temporary file.
#[derive(Debug, Default)]
struct Failure {
    last: Option<Instant>,
    warned: Option<Instant>,
}

impl Failure {
    fn is_recent(&self, now: Instant) -> bool {
        self.last.is_some_and(|last| now < last + FAILURE_PAUSE)
    }

    /// Records a failure. Returns whether to log it.
    fn record(&mut self, now: Instant) -> bool {
        self.last = Some(now);
        let is_due = self.warned.is_none_or(|warned| now >= warned + WARNING_INTERVAL);
        if is_due {
            self.warned = Some(now);
        }
        is_due
    }
}

/// Reads a [`TemporaryFile`] from its start.
#[derive(Default)]
pub(crate) struct Reader {
    /// Where the next piece begins.
    next: u64,
    /// The piece that was read last. Its first `used` bytes are consumed.
    piece: Vec<u8>,
    used: usize,
    reading: Option<Operation<Vec<u8>>>,
    /// Whether to free the part of the file that was read.
    frees_read_part: bool,
}

impl Reader {
    /// Creates a reader that frees each part of the file after it was read.
    pub(crate) fn freeing() -> Self {
        Self { frees_read_part: true, ..Self::default() }
    }

    /// Returns the memory of the piece that was read or is being read, in bytes.
    pub(crate) fn memory(&self) -> usize {
        if self.reading.is_some() { PIECE_BYTES } else { self.piece.capacity() }
    }

    /// Whether all that was written has been consumed.
    pub(crate) fn is_at_end(&self, file: &TemporaryFile) -> bool {
        self.piece.is_empty() && self.reading.is_none() && self.next == file.length
    }

    /// Returns the next bytes, or none if all that were written have been read. Reads at most `limit` bytes from the disk.
    ///
    /// # Errors
    /// The disk is damaged.
    pub(crate) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        file: &TemporaryFile,
        limit: usize,
    ) -> Poll<io::Result<&[u8]>> {
        if self.piece.is_empty() && !self.is_at_end(file) {
            let (at, frees) = (self.next, self.frees_read_part);
            let reading = self.reading.get_or_insert_with(|| {
                let storage = Arc::clone(&file.storage);
                let count = usize::try_from(file.length - at).unwrap_or(usize::MAX).min(PIECE_BYTES).min(limit);
                Operation::start(move || {
                    if frees {
                        storage.free(at);
                    }
                    storage.read(count, at)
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
            (self.piece, self.used) = (Vec::new(), 0);
        }
    }

    /// Frees most of the piece while its receiver accepts nothing. It is read again later.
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
struct Operation<T>(JoinHandle<io::Result<T>>);

impl<T: Send + 'static> Operation<T> {
    fn start(operation: impl FnOnce() -> io::Result<T> + Send + 'static) -> Self {
        Self(spawn_blocking(operation))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        Pin::new(&mut self.0).poll(cx).map(|ended| ended.unwrap_or_else(|error| Err(error.into())))
    }
}

impl<T> Drop for Operation<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::path::PathBuf;

    use super::*;

    fn settings(directory: &str, size_max: u64) -> Arc<TemporaryFiles> {
        Arc::new(TemporaryFiles { directory: PathBuf::from(directory), size_max })
    }

    async fn append(file: &mut TemporaryFile, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let count = poll_fn(|cx| file.poll_append(cx, bytes)).await.unwrap();
            bytes = &bytes[count..];
        }
    }

    /// Reads in pieces of any size.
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
        let (settings, usage) = (settings("/var/tmp", 100 << 20), Arc::new(Usage::default()));
        let mut file = TemporaryFile::new(&settings, &usage, None, 3 << 20).unwrap();
        let bytes: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..)).take(3 << 20).collect();
        append(&mut file, &bytes[..100]).await;
        append(&mut file, &bytes[100..]).await;
        assert!(read_all(&file, Reader::default()).await == bytes);
        assert!(read_all(&file, Reader::default()).await == bytes, "it can be read again");
        assert_eq!(usage.bytes.load(Relaxed), 3 << 20);
        assert!(read_all(&file, Reader::freeing()).await == bytes);
        assert_eq!(usage.bytes.load(Relaxed), 1 << 20, "the part that was read is free");
        drop(file);
        assert_eq!(usage.bytes.load(Relaxed), 0);
    }

    #[test]
    fn a_file_takes_at_most_what_the_others_leave_free() {
        let (settings, usage) = (settings("/var/tmp", 1_000_000), Arc::new(Usage::default()));
        let new = |length| TemporaryFile::new(&settings, &usage, None, length);
        assert!(new(500_001).is_none());
        let first = new(500_000).unwrap();
        assert!(first.has_room(u64::MAX) && new(250_001).is_none());
        let second = new(250_000).unwrap();
        drop(first);
        let growing = new(0).unwrap();
        assert!(growing.reserve(375_000) && !growing.reserve(375_001));
        drop((second, growing));
        assert_eq!(usage.bytes.load(Relaxed), 0);
        let off = Arc::new(TemporaryFiles { size_max: 0, ..TemporaryFiles::default() });
        assert!(TemporaryFile::new(&off, &usage, None, 0).is_none());
    }

    #[tokio::test]
    async fn failed_write_changes_nothing() {
        let (settings, usage) = (settings("/proc/no such directory", 1_000_000), Arc::new(Usage::default()));
        let mut file = TemporaryFile::new(&settings, &usage, None, 0).unwrap();
        assert!(poll_fn(|cx| file.poll_append(cx, b"lost")).await.is_err());
        assert!(Reader::default().is_at_end(&file));
        assert!(TemporaryFile::new(&settings, &usage, None, 0).is_none(), "no further attempt for now");
    }

    #[test]
    fn failures_are_logged_once_per_hour() {
        let (mut failure, start) = (Failure::default(), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        let is_logged = [0, 10, 3599, 3600, 3601].map(|seconds| failure.record(after(seconds)));
        assert_eq!(is_logged, [true, false, false, true, false]);
        assert!(failure.is_recent(after(3610)) && !failure.is_recent(after(3611)));
    }

    #[test]
    fn slow_clients_move_less_than_8_mib_per_second() {
        assert!(is_slow(0, Duration::from_millis(1)) && is_slow(1 << 20, Duration::from_millis(200)));
        assert!(!is_slow(2 << 20, Duration::from_millis(200)) && !is_slow(0, Duration::ZERO));
    }
}
