//! The data that the proxy collects for outlier detection and automatic rollbacks (the `judge` crate): failed or slow
//! requests, and the paths that have had a successful response.
//!
//! A path *has worked* if it has returned a status below 400 to this balancer within 1 s.

use std::hash::{BuildHasher as _, Hasher as _};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use foldhash::fast::FixedState;
use scrimp_model::smoke::Page;

use super::Load;

/// A request counts as late after this time without a response. It is just below 2 s, because a client with a timeout
/// of 2 s starts its clock a little earlier than the balancer.
pub const LATE: Duration = Duration::from_millis(1900);

/// Maximum number of paths for which a backend buffers failed or slow requests, per [`IncidentKind`], until outlier
/// detection collects them.
const INCIDENTS_MAX: usize = 32;

/// The number of slots in [`GoodPaths`].
const SLOTS: usize = 4096;

/// The bits of a [`GoodPaths`] slot that count successes. The other bits are the tag, a part of the path's hash.
const COUNT_BITS: u32 = 0xffff;

/// The ways in which a request can go wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IncidentKind {
    /// The request got a 5xx, a server error of gRPC or a broken response.
    Failed,
    /// The request has had no response for the time [`LATE`].
    Late,
    /// The request has had no response until its timeout.
    TimedOut,
    /// During `restart --watch`, which runs a program's old and new version side by side, the request failed at this
    /// version, but then succeeded at the other.
    Regressed,
    /// During `restart --watch`, which runs a program's old and new version side by side, the request got a 404 from
    /// this version, but then succeeded at the other.
    Missing,
}

/// Requests for one path that went wrong in the same way at one backend.
#[derive(Debug)]
pub struct Incident {
    /// The way in which the requests went wrong.
    pub kind: IncidentKind,
    /// The hash of the requests' method, host and path. It is their key in [`GoodPaths`], the cache of paths that have
    /// worked.
    pub path: PathHash,
    /// The HTTP method of the requests.
    pub method: String,
    /// The first of this incident's failed or slow requests, stored so that the balancer can send it again to check the
    /// backend.
    pub page: Page,
    /// The number of requests for this path that went wrong in this way.
    pub count: u32,
    /// The IP address of the client that sent the first of the failed or slow requests.
    pub client: IpAddr,
}

impl Load {
    /// Records a failed or slow request to this backend, for outlier detection. Requests with the same `kind` and
    /// `path` are counted as one incident. `describe` returns the request's method and page, and is called only for a
    /// new incident.
    pub fn report(
        &self,
        kind: IncidentKind,
        path: PathHash,
        client: IpAddr,
        describe: impl FnOnce() -> (String, Page),
    ) {
        let mut incidents = self.incidents.lock();
        if let Some(known) = incidents.iter_mut().find(|known| (known.kind, known.path) == (kind, path)) {
            known.count = known.count.saturating_add(1);
        } else if incidents.iter().filter(|known| known.kind == kind).count() < INCIDENTS_MAX {
            let (method, page) = describe();
            incidents.push(Incident { kind, path, method, page, count: 1, client });
        }
    }

    /// Removes and returns the failed or slow requests that were recorded since the last call.
    #[must_use]
    pub fn take_incidents(&self) -> Vec<Incident> {
        std::mem::take(&mut self.incidents.lock())
    }
}

/// The hash of a method, a host and a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PathHash(u64);

/// The paths of a site that have worked: a direct-mapped cache of their hashes, each with a count of successes.
///
/// Threads update the slots without a lock, so concurrent updates can lose a count.
#[derive(Debug)]
pub struct GoodPaths {
    hasher: FixedState,
    slots: Box<[AtomicU32; SLOTS]>,
}

impl GoodPaths {
    pub(super) fn new() -> Self {
        Self { hasher: FixedState::with_seed(fastrand::u64(..)), slots: Box::new([const { AtomicU32::new(0) }; SLOTS]) }
    }

    /// Hashes a request whose `line` is like `GET /search?q=1`. The content of the query does not count, but its
    /// presence does: `/search` may never have worked without one.
    #[must_use]
    #[inline]
    pub fn hash(&self, host: &[u8], line: &[u8]) -> PathHash {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(host);
        hasher.write(memchr::memchr(b'?', line).and_then(|at| line.get(..=at)).unwrap_or(line));
        PathHash(hasher.finish())
    }

    /// Counts a successful response (status below 400) for `path`. A path that is not in this cache yet is added only
    /// if `is_quick` says that the response had a low latency.
    #[inline]
    pub fn record(&self, path: PathHash, is_quick: impl FnOnce() -> bool) {
        let (slot, tag) = self.slot(path);

        // If the slot holds this path, the XOR clears the tag and leaves the count. Otherwise the result exceeds
        // `COUNT_BITS`.
        match slot.load(Ordering::Relaxed) ^ tag {
            count @ ..COUNT_BITS => slot.store(tag | (count + 1), Ordering::Relaxed),
            // The count is saturated. Skip the write, so that threads do not contend for the slot of a busy path.
            COUNT_BITS => {}
            _ if is_quick() => slot.store(tag | 1, Ordering::Relaxed),
            _ => {}
        }
    }

    /// Whether the path is in this cache, which means that a request for it has succeeded.
    #[must_use]
    pub fn contains(&self, path: PathHash) -> bool {
        let (slot, tag) = self.slot(path);
        slot.load(Ordering::Relaxed) & !COUNT_BITS == tag
    }

    /// Removes the path from this cache, until a request for it succeeds again.
    pub fn forget(&self, path: PathHash) {
        if self.contains(path) {
            self.slot(path).0.store(0, Ordering::Relaxed);
        }
    }

    /// Returns and resets the number of successful responses for `path`. The count saturates at 65,535.
    pub fn take_successes(&self, path: PathHash) -> u32 {
        let (slot, tag) = self.slot(path);
        if self.contains(path) { slot.swap(tag, Ordering::Relaxed) & COUNT_BITS } else { 0 }
    }

    /// Returns the cache slot of a path, and the path's tag: the hash bits that show which path occupies a slot. The
    /// tag's top bit is always set, so that it never matches an empty slot.
    #[inline]
    fn slot(&self, PathHash(hash): PathHash) -> (&AtomicU32, u32) {
        (&self.slots[(hash >> 32) as usize % SLOTS], (hash as u32 | 1 << 31) & !COUNT_BITS)
    }
}
