//! The cached responses of all workers, and the requests that fetch new ones. `forward::cached` uses them.
//!
//! Each response belongs to the key and site of the backend that made it. When the cache is full, the largest owner
//! loses a response (`fair_map`). When a key is removed, all its responses are purged (`source`).

mod fair_map;
pub(crate) mod policy;
mod source;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use scrimp_model::app::AppSettings;
use scrimp_model::share::{Owner, keep_fairly};
use scrimp_pools::backend::Backend;
use scrimp_pools::pool::{Origin, Pools, Validity};
pub use source::Revocations;
use source::Source;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cache::fair_map::FairMap;
use crate::cache::policy::{RequestHeader, Terms};
use crate::http::head::OwnedHead;
use crate::limit::memory::{Budget, SharedCharge};

/// Maximum number of cached responses for one URL, which differ in the request headers that `Vary` lists.
const VARIANTS_MAX: usize = 8;

/// After an uncacheable response, requests for its URL go straight to a backend for this long, instead of waiting for
/// each other.
const PASS_TIME: Duration = Duration::from_secs(10);

/// Maximum number of URLs that are remembered as uncacheable for [`PASS_TIME`].
const PASSES_MAX: usize = 4096;

/// Maximum number of former backends whose stale responses are kept. Each keeps its counters in memory.
const STALE_SOURCES_MAX: usize = 128;

/// Bytes of memory that a cached response uses in addition to its key, head and body: its structs and its table entry.
const OVERHEAD_BYTES: usize = 640;

/// A response without its body, which may be stored.
#[derive(Debug)]
pub(crate) struct Storable {
    pub(crate) head: OwnedHead,
    pub(crate) terms: Terms,
    backend: Arc<Backend>,
    /// Tracks whether the backend's responses are still valid. If `None`, the response is not stored, and only goes to
    /// the requests that already wait for it.
    source: Option<Arc<Source>>,
}

impl Storable {
    pub(crate) fn new(head: OwnedHead, terms: Terms, backend: &Arc<Backend>, source: Option<Arc<Source>>) -> Self {
        // A stored response gets the source's copy of the backend, so that it keeps no old settings in memory.
        let backend = Arc::clone(source.as_ref().map_or(backend, |source| &source.origin.backend));
        Self { head, terms, backend, source }
    }
}

/// A cached response.
#[derive(Debug)]
pub(crate) struct Cached {
    pub(crate) response: Storable,
    pub(crate) body: Box<[u8]>,
    pub(crate) stored_at: Instant,
    /// The request headers that select this response among those for its URL: see [`Terms::variant`].
    variant: Vec<u8>,
    /// Whether a request such as a POST may have modified the resource at this URL since the response was fetched.
    is_outdated: AtomicBool,
    charge: SharedCharge,
}

impl Cached {
    /// Returns the settings of the backend that has sent the response, or `None` if no backend has them any more.
    pub(crate) fn settings(&self) -> Option<Arc<AppSettings>> {
        match &self.response.source {
            Some(source) => source.origin.settings(),
            None => Some(Arc::clone(&self.response.backend.settings)),
        }
    }

    /// Returns the backend that has sent the response. It may lack most settings: see [`Origin::backend`].
    pub(crate) fn backend(&self) -> &Arc<Backend> {
        &self.response.backend
    }

    /// Whether the response may be served without contacting a backend. `limit` is the value of the key `cache`.
    pub(crate) fn is_fresh(&self, limit: Duration, now: Instant) -> bool {
        now - self.stored_at < self.response.terms.fresh_for(limit)
            && self.response.source.as_ref().is_some_and(|source| source.validity() == Validity::Current)
            && !self.is_outdated.load(Relaxed)
    }

    /// Whether the response may be served stale, while no backend can respond. `limit` is the value of the key `cache`.
    pub(crate) fn allows_stale(&self, limit: Duration) -> bool {
        self.response.terms.allows_stale(self.stored_at.elapsed(), limit) && !self.is_purged()
    }

    fn is_purged(&self) -> bool {
        self.response.source.as_ref().is_none_or(|source| source.validity() == Validity::Purged)
    }

    /// Whether the response matches a request with these headers, according to its `Vary`.
    pub(crate) fn fits(&self, headers: &[RequestHeader<'_>]) -> bool {
        self.response.terms.variant(headers) == self.variant
    }
}

/// The cached responses for one URL, the newest first.
type Variants = Vec<Arc<Cached>>;

/// Identifies a [`Fill`]. The order of the fields keeps the fills of one URL and variant together in a sorted map.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FillId {
    /// The hash of the cache key.
    url: u64,
    /// The hash of the request headers that `Vary` lists.
    variant: u64,
    serial: u64,
}

/// The shared state of a fetch for the cache (a [`Fill`]), through which other requests wait for its response.
#[derive(Debug, Default)]
struct Pending {
    /// Sends the new response to the waiting requests, or `None` if no backend could respond. It closes without a value
    /// if the response cannot be shared, or the fetch was abandoned.
    result: watch::Sender<Option<Arc<Cached>>>,
    /// Whether a request such as a POST may have modified the resource at this URL during the fetch.
    is_outdated: bool,
}

#[derive(Debug)]
struct State {
    /// The cached responses of each URL, weighed in bytes.
    entries: FairMap<Arc<[u8]>, Variants>,
    /// The hashes of URLs that recently had an uncacheable response, each with the time until which its requests go
    /// straight to a backend: see [`PASS_TIME`].
    passes: FairMap<u64, Instant>,
    fills: BTreeMap<FillId, Pending>,
    last_serial: u64,
    /// The backends from which cached responses came, the oldest first.
    sources: Vec<Weak<Source>>,
    pools: Arc<Pools>,
}

impl State {
    fn find(&mut self, key: &[u8], headers: &[RequestHeader<'_>]) -> Option<Arc<Cached>> {
        self.entries.get(key)?.iter().find(|cached| cached.fits(headers) && !cached.is_purged()).cloned()
    }

    /// Stores the response to a request with these headers. It replaces the responses that match the request, unless
    /// they also serve requests that it does not.
    fn store(&mut self, key: &[u8], headers: &[RequestHeader<'_>], new: &Arc<Cached>) {
        let is_covered = |old: &Cached| new.response.terms.is_as_general_as(&old.response.terms);
        let is_obsolete = |old: &Cached| old.is_purged() || (old.fits(headers) && is_covered(old));
        let others = self.entries.peek(key).into_iter().flatten().filter(|old| !is_obsolete(old));
        let mut variants: Variants = [new].into_iter().chain(others).cloned().collect();

        // Evict the oldest variant that is no more general than the new one. Otherwise a few responses with
        // `Vary: User-Agent` would evict the page of all other visitors.
        if variants.len() > VARIANTS_MAX {
            let oldest = variants.iter().rposition(|old| is_covered(old)).filter(|at| *at > 0);
            variants.remove(oldest.unwrap_or(VARIANTS_MAX));
        }

        // If several keys serve a site, the key of the newest response pays for all variants of the URL.
        let owner = new.backend().owner;
        let bytes = variants.iter().map(|cached| cached.charge.bytes()).sum();
        self.entries.insert(key.into(), variants, owner, bytes);
    }
}

/// The next step of a request that has found no fresh cached response.
pub(crate) enum Turn {
    /// A fresh response has been stored in the meantime.
    Hit(Arc<Cached>),
    /// Another request is fetching the response. This receiver gets it: see [`Pending::result`].
    Wait(watch::Receiver<Option<Arc<Cached>>>),
    /// The request must fetch the response itself.
    Fetch(Fill),
}

/// The response cache of a balancer. In its methods, `key` identifies a URL, and `headers` are those of a request.
#[derive(Debug)]
pub(crate) struct Cache {
    state: Mutex<State>,
    hasher: RandomState,
    budget: Arc<Budget>,
    revocations: Revocations,
}

impl Cache {
    /// Creates an empty cache with a capacity of `bytes`, but at most half of the memory budget.
    pub(crate) fn new(budget: &Arc<Budget>, bytes: usize, revocations: Revocations) -> Arc<Self> {
        let state = State {
            entries: FairMap::new(capacity(budget, bytes)),
            passes: FairMap::new(PASSES_MAX),
            fills: BTreeMap::new(),
            last_serial: 0,
            sources: Vec::new(),
            pools: Arc::default(),
        };
        Arc::new(Self { state: Mutex::new(state), hasher: RandomState::new(), budget: Arc::clone(budget), revocations })
    }

    /// Sets the size in bytes. It is at most half of the memory budget.
    pub(crate) fn set_limit(&self, bytes: usize) {
        self.state.lock().entries.set_capacity(capacity(&self.budget, bytes));
    }

    /// Marks cached responses as stale, or purges them, if their backends have changed in the new `pools`. Call it
    /// before requests use these pools.
    pub(crate) fn follow(&self, pools: &Arc<Pools>) {
        let state = &mut *self.state.lock();
        state.pools = Arc::clone(pools);

        let sources: Vec<Arc<Source>> = state.sources.iter().filter_map(Weak::upgrade).collect();
        for source in &sources {
            source.degrade(source.origin.validity(pools));
        }
        limit_stale_sources(&sources);

        let valid = sources.iter().filter(|source| source.validity() != Validity::Purged);
        state.sources = valid.map(Arc::downgrade).collect();
        if state.sources.len() < sources.len() {
            state.entries.remove_if(|variants| variants.iter().all(|cached| cached.is_purged()));
        }
    }

    /// Returns the handle that tracks whether the cached responses of `backend` are still valid. Returns `None` if its
    /// response must not be stored, for example while a deploy can still be rolled back.
    pub(crate) fn source(&self, backend: &Arc<Backend>) -> Option<Arc<Source>> {
        let mut state = self.state.lock();
        let origin = Origin::new(backend, &state.pools)?;
        let validity = origin.validity(&state.pools);
        if validity == Validity::Purged || self.revocations.covers(backend) {
            return None;
        }

        state.sources.retain(|source| source.strong_count() > 0);
        let mut sources = state.sources.iter().filter_map(Weak::upgrade);
        if let Some(known) = sources.find(|source| source.origin.is_of(backend) && source.validity() == validity) {
            return Some(known);
        }

        let source = Arc::new(Source::new(origin, validity, self.revocations.clone()));
        state.sources.push(Arc::downgrade(&source));
        Some(source)
    }

    /// Returns the cached response for a request, if there is one. It may be stale.
    pub(crate) fn find(&self, key: &[u8], headers: &[RequestHeader<'_>]) -> Option<Arc<Cached>> {
        self.state.lock().find(key, headers)
    }

    /// Decides the next step of a request after a cache miss. Only one request fetches a response. Concurrent requests
    /// for it wait for that fetch if `may_wait` is set, and otherwise fetch it too. `owner` is that of the
    /// request's pool.
    pub(crate) fn take_turn(
        self: &Arc<Self>,
        owner: Owner,
        key: &[u8],
        headers: &[RequestHeader<'_>],
        limit: Duration,
        may_wait: bool,
    ) -> Turn {
        let mut state = self.state.lock();
        let now = Instant::now();
        if let Some(cached) = state.find(key, headers).filter(|cached| cached.is_fresh(limit, now)) {
            return Turn::Hit(cached);
        }

        let newest = state.entries.peek(key).and_then(|variants| variants.first());
        let variant = newest.map_or_default(|cached| cached.response.terms.variant(headers));
        let url = self.hasher.hash_one(key);
        let variant = self.hasher.hash_one(variant);
        let fill_id = |serial| FillId { url, variant, serial };

        if may_wait
            && state.passes.get(&url).is_none_or(|end| *end <= now)
            && let Some((_, pending)) = state.fills.range(fill_id(0)..fill_id(u64::MAX)).next_back()
        {
            return Turn::Wait(pending.result.subscribe());
        }

        state.last_serial += 1;
        let id = fill_id(state.last_serial);
        state.fills.insert(id, Pending::default());
        Turn::Fetch(Fill { cache: Arc::clone(self), id, owner, key: key.to_vec(), limit })
    }

    /// Makes the cached responses for a URL stale, including those that are still being fetched.
    pub(crate) fn invalidate(&self, key: &[u8]) {
        let mut state = self.state.lock();
        for cached in state.entries.peek(key).into_iter().flatten() {
            cached.is_outdated.store(true, Relaxed);
        }

        let url = self.hasher.hash_one(key);
        let first = FillId { url, variant: 0, serial: 0 };
        let last = FillId { url, variant: u64::MAX, serial: u64::MAX };
        for (_, fill) in state.fills.range_mut(first..last) {
            fill.is_outdated = true;
        }
    }
}

fn capacity(budget: &Budget, bytes: usize) -> usize {
    bytes.min(budget.limit() / 2)
}

/// Purges the stale sources beyond [`STALE_SOURCES_MAX`]: the oldest ones of the owners that have the most. `sources`
/// has the oldest first.
fn limit_stale_sources(sources: &[Arc<Source>]) {
    let stale: Vec<&Arc<Source>> = sources.iter().rev().filter(|source| source.validity() == Validity::Stale).collect();
    let mut kept = stale.clone();
    keep_fairly(&mut kept, STALE_SOURCES_MAX, |source| source.origin.backend.owner);

    for source in stale {
        if !kept.iter().any(|other| Arc::ptr_eq(other, source)) {
            source.degrade(Validity::Purged);
        }
    }
}

/// Marks a request as the one that fetches a response for the cache, while other requests for the same response wait.
/// If this is dropped without a result, a waiting request takes over.
pub(crate) struct Fill {
    cache: Arc<Cache>,
    id: FillId,
    owner: Owner,
    key: Vec<u8>,
    /// The maximum time for which the response is fresh: the value of the key `cache`.
    limit: Duration,
}

impl Fill {
    /// Whether other requests wait for this fetch.
    pub(crate) fn is_awaited(&self) -> bool {
        self.cache.state.lock().fills.get(&self.id).is_some_and(|pending| !pending.result.is_closed())
    }

    /// Stores a complete response. If it is fresh, also passes it to the requests that wait for it.
    pub(crate) fn store(self, headers: &[RequestHeader<'_>], response: Storable, body: Box<[u8]>) -> Arc<Cached> {
        let variant = response.terms.variant(headers);
        let now = Instant::now();
        let bytes = OVERHEAD_BYTES + self.key.len() + variant.capacity() + response.head.memory() + body.len();
        let charge = SharedCharge::new(&self.cache.budget, bytes);

        let mut state = self.cache.state.lock();
        let is_outdated = state.fills.get(&self.id).is_some_and(|fill| fill.is_outdated).into();
        let cached = Arc::new(Cached { response, body, stored_at: now, variant, is_outdated, charge });

        // Keep the old response if the new response could never be served, either fresh or stale.
        let is_never_fresh = cached.response.terms.fresh_for(self.limit).is_zero();
        let is_useless = is_never_fresh && !cached.allows_stale(self.limit);
        if !is_useless && !cached.is_purged() {
            state.store(&self.key, headers, &cached);
        }

        // If the backend was removed during the fetch, the waiting requests must ask another one.
        if self.cache.revocations.covers(cached.backend()) {
            return cached;
        }

        if is_never_fresh {
            state.passes.insert(self.id.url, now + PASS_TIME, self.owner, 1);
        } else if let Some(pending) = state.fills.get(&self.id).filter(|pending| !pending.is_outdated) {
            pending.result.send_replace(Some(Arc::clone(&cached)));
            state.passes.remove(&self.id.url);
        }
        cached
    }

    /// Ends this fetch without storing a response, so each waiting request goes to a backend itself. The old cached
    /// response is kept for an outage, because the new one may concern only this client, such as a 403 for its
    /// `User-Agent`.
    pub(crate) fn pass(self) {
        self.cache.state.lock().passes.insert(self.id.url, Instant::now() + PASS_TIME, self.owner, 1);
    }

    /// Notifies the waiting requests that no backend could respond.
    pub(crate) fn fail(self) {
        if let Some(pending) = self.cache.state.lock().fills.get(&self.id) {
            pending.result.send_replace(None);
        }
    }
}

impl Drop for Fill {
    fn drop(&mut self) {
        self.cache.state.lock().fills.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::app::Protocol;
    use scrimp_model::member::{Reach, Roster};
    use scrimp_model::name::Port;
    use scrimp_model::share::KeyOwner;
    use scrimp_pools::pool::PoolInputs;

    use super::*;

    #[test]
    fn stale_source_frees_the_settings_of_its_backend() {
        let roster =
            Roster::of_one(([10, 0, 0, 1], 8080).into(), Protocol::Http, Port::new(80).unwrap(), Reach::Responds);
        let pools = Pools::default().next(&roster, &PoolInputs::default(), Instant::now().into());

        // Copy the settings, as each new offer does.
        let mut backend = Backend::clone(&pools.routes[0].pool.backends[0]);
        backend.settings = Arc::new(AppSettings::clone(&backend.settings));
        let backend = Arc::new(backend);
        let settings = Arc::downgrade(&backend.settings);

        let source = Source::new(Origin::new(&backend, &pools).unwrap(), Validity::Current, Revocations::none());
        drop(backend);
        assert_eq!(source.origin.validity(&pools), Validity::Current);

        source.degrade(Validity::Stale);
        assert_eq!(settings.strong_count(), 0);
    }

    #[test]
    fn changing_backend_purges_no_stale_page_of_another() {
        let roster =
            Roster::of_one(([10, 0, 0, 1], 8080).into(), Protocol::Http, Port::new(80).unwrap(), Reach::Responds);
        let pools = Pools::default().next(&roster, &PoolInputs::default(), Instant::now().into());
        let stale_source = |key: &str| {
            let backend =
                Backend { owner: KeyOwner::named(key).into(), ..Backend::clone(&pools.routes[0].pool.backends[0]) };
            let origin = Origin::new(&Arc::new(backend), &pools).unwrap();
            Arc::new(Source::new(origin, Validity::Stale, Revocations::none()))
        };

        let sources: Vec<_> = ["shop"].into_iter().chain(["changing"; 200]).map(stale_source).collect();
        limit_stale_sources(&sources);

        let is_kept: Vec<bool> = sources.iter().map(|source| source.validity() == Validity::Stale).collect();
        assert_eq!(is_kept, [&[true][..], &[false; 73], &[true; 127]].concat());
    }
}
