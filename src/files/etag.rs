//! Computes entity tags (`ETag`) from the content of files. A file therefore has the same tag on all machines, and a
//! changed file gets a new tag regardless of its modification time.

use std::collections::{HashMap, HashSet};
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest::{Context, SHA256};
use http::HeaderValue;
use parking_lot::Mutex;

use crate::site::OpenedFile;

/// Maximum size of a file that is hashed before its first response is sent. Hashing this much takes about 10 ms.
const INLINE_BYTES_MAX: u64 = 8 << 20;

/// Maximum number of cached tags. Together they take about 1 MiB.
const TAGS_MAX: usize = 14_000;

/// Maximum number of large files that wait to be hashed in the background. Each holds a file descriptor.
const WAITING_MAX: usize = 32;

/// Size of one read while hashing. For a large file, other requests are served between two reads.
const CHUNK_BYTES: usize = 64 * 1024;

/// Minimum time since a file's last change before its hash is cached. The kernel's clock for file times advances in
/// steps of up to 10 ms, so a younger file could change again without getting a new `ctime`.
const SETTLED_AFTER: Duration = Duration::from_millis(20);

/// Identifies the content of a file on this machine. It uses `ctime` rather than the modification time, because no
/// program can set `ctime` to hide a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Version {
    device: u64,
    inode: u64,
    bytes: u64,
    changed: Duration,
}

impl Version {
    fn of(metadata: &Metadata) -> Self {
        let seconds = metadata.ctime().unsigned_abs();
        let nanoseconds = metadata.ctime_nsec().unsigned_abs();
        let changed = Duration::from_secs(seconds).saturating_add(Duration::from_nanos(nanoseconds));

        Self { device: metadata.dev(), inode: metadata.ino(), bytes: metadata.len(), changed }
    }

    fn is_settled(self) -> bool {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().abs_diff(self.changed) >= SETTLED_AFTER
    }
}

/// The first half of a file's SHA-256.
type Hash = [u8; 16];

/// A cache of the entity tags of one directory's files.
#[derive(Debug, Default)]
pub struct EtagCache {
    state: Mutex<State>,
    /// Held while a large file is hashed, so that the disk reads only one such file at a time.
    background_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    hashes: HashMap<Version, Hash>,
    waiting: HashSet<Version>,
}

impl EtagCache {
    /// Returns the `ETag` of a file. Returns `None` for a large file until it has been hashed in the background, and
    /// for a file that changes while it is hashed or cannot be read.
    pub(crate) async fn get(self: &Arc<Self>, found: &Arc<OpenedFile>) -> Option<HeaderValue> {
        let version = Version::of(&found.metadata);
        let cached = self.state.lock().hashes.get(&version).copied();

        let hash = match cached {
            Some(hash) => hash,
            None if version.bytes > INLINE_BYTES_MAX => {
                self.hash_in_background(found, version);
                return None;
            }
            None => self.hash(found, version).await.ok()?,
        };

        format!("\"{:032x}\"", u128::from_be_bytes(hash)).try_into().ok()
    }

    /// Starts a task that hashes a file. Does nothing if the file is already queued, or if the queue is full.
    fn hash_in_background(self: &Arc<Self>, found: &Arc<OpenedFile>, version: Version) {
        let mut state = self.state.lock();
        if state.waiting.len() >= WAITING_MAX || state.waiting.contains(&version) {
            return;
        }
        state.waiting.insert(version);

        let etags = Arc::clone(self);
        let found = Arc::clone(found);
        tokio::spawn(async move {
            tokio::time::sleep(SETTLED_AFTER).await;
            let _guard = etags.background_lock.lock().await;

            // Ignore a failure: the next request for the file starts another attempt.
            let _ = etags.hash(&found, version).await;
            etags.state.lock().waiting.remove(&version);
        });
    }

    /// Hashes a file, and caches the result unless the file was changed very recently. Fails if the file changes while
    /// it is read.
    async fn hash(&self, found: &OpenedFile, version: Version) -> io::Result<Hash> {
        let is_settled = version.is_settled();

        let mut context = Context::new(&SHA256);
        let mut position = 0;
        while position < version.bytes {
            let mut chunk = vec![0; usize::try_from(version.bytes - position).unwrap_or(usize::MAX).min(CHUNK_BYTES)];
            found.file.read_exact_at(&mut chunk, position)?;
            if Version::of(&found.file.metadata()?) != version {
                return Err(io::ErrorKind::InvalidData.into());
            }

            context.update(&chunk);
            position += chunk.len() as u64;
            drop(chunk);

            // Only a large file yields to other tasks. A small file is hashed in one go, so that concurrent requests
            // for it find the cached hash instead of hashing it again.
            if version.bytes > INLINE_BYTES_MAX {
                tokio::task::yield_now().await;
            }
        }

        let hash = *context.finish().as_ref().first_chunk().ok_or(io::ErrorKind::InvalidData)?;
        if is_settled {
            self.cache(version, hash);
        }

        Ok(hash)
    }

    fn cache(&self, version: Version, hash: Hash) {
        let hashes = &mut self.state.lock().hashes;
        if hashes.len() >= TAGS_MAX {
            // Evict the smaller half of the files, because they are the cheapest to hash again.
            let mut entries: Vec<(Version, Hash)> = hashes.drain().collect();
            entries.sort_unstable_by_key(|(version, _)| (version.bytes, version.changed));
            hashes.extend(entries.drain(TAGS_MAX / 2..));
        }

        hashes.insert(version, hash);
    }
}
