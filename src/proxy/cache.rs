//! The cached responses of all workers, and the requests that fetch new ones. `forward::cached` uses them.

pub(crate) mod policy;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quick_cache::unsync::{self, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use scrimp_model::backend::Backend;
use scrimp_model::pool::{Origin, Pools, Validity};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cache::policy::{Line, Terms};
use crate::http::head::OwnedHead;
use crate::limit::memory::{Budget, SharedCharge};

/// Maximum number of copies of one URL.
const VARIANTS_MAX: usize = 8;
/// After a response that is not stored, the requests for its URL do not wait for each other for this long.
const PASS_TIME: Duration = Duration::from_secs(10);
/// Maximum number of such URLs.
const PASSES_MAX: usize = 4096;
/// Maximum number of former backends that have copies. Each keeps its settings in memory.
const STALE_SOURCES_MAX: usize = 128;
/// The memory of a copy besides its texts: its structures, and its entry in the table.
const OVERHEAD_BYTES: usize = 640;
/// The part of the cache that URLs with only one request cannot take from others.
const PROTECTED_SHARE: f64 = 0.75;

/// The backend of some copies.
#[derive(Debug)]
pub(crate) struct Source {
    origin: Origin,
    /// The worst validity so far.
    validity: Mutex<Validity>,
}

impl Source {
    fn is(&self, validity: Validity) -> bool {
        *self.validity.lock() == validity
    }
}

/// A response without its body, which may be stored.
#[derive(Debug)]
pub(crate) struct Storable {
    pub(crate) head: OwnedHead,
    pub(crate) terms: Terms,
    pub(crate) backend: Arc<Backend>,
    /// With `None`, only the requests that wait for it get it.
    pub(crate) source: Option<Arc<Source>>,
}

/// A copy of a response.
#[derive(Debug)]
pub(crate) struct Cached {
    pub(crate) response: Storable,
    pub(crate) body: Box<[u8]>,
    pub(crate) stored_at: Instant,
    /// See [`Terms::variant`].
    variant: Vec<u8>,
    /// Whether a request such as a POST has changed the URL since.
    is_outdated: AtomicBool,
    charge: SharedCharge,
}

impl Cached {
    /// Returns the backend that has made it.
    pub(crate) fn backend(&self) -> &Arc<Backend> {
        &self.response.backend
    }

    /// Whether it answers without a backend. `limit` is the value of the key `cache`.
    pub(crate) fn is_fresh(&self, limit: Duration, now: Instant) -> bool {
        now - self.stored_at < self.response.terms.fresh_for(limit)
            && self.response.source.as_ref().is_some_and(|source| source.is(Validity::Current))
            && !self.is_outdated.load(Relaxed)
    }

    /// Whether it may answer while no backend can.
    pub(crate) fn allows_stale(&self, limit: Duration) -> bool {
        self.response.terms.allows_stale(self.stored_at.elapsed(), limit) && !self.is_purged()
    }

    fn is_purged(&self) -> bool {
        self.response.source.as_ref().is_none_or(|source| source.is(Validity::Purged))
    }

    /// Whether `Vary` selects it for a request with these headers.
    pub(crate) fn fits(&self, lines: &[Line<'_>]) -> bool {
        self.response.terms.variant(lines) == self.variant
    }
}

/// The copies of one URL, the newest first.
type Variants = Vec<Arc<Cached>>;

#[derive(Clone)]
struct ByMemory;

impl Weighter<Vec<u8>, Variants> for ByMemory {
    fn weight(&self, _: &Vec<u8>, variants: &Variants) -> u64 {
        variants.iter().map(|copy| copy.charge.bytes() as u64).sum()
    }
}

/// The hashes of a URL and its variant, and a serial number.
type FillId = (u64, u64, u64);

/// A [`Fill`] as other requests see it.
#[derive(Debug, Default)]
struct Pending {
    /// Sends the new copy, or `None` if no backend could answer. Only closes if each request needs a response of its own.
    result: watch::Sender<Option<Arc<Cached>>>,
    /// See [`Cached::is_outdated`].
    is_outdated: bool,
}

#[derive(Debug)]
struct State {
    copies: unsync::Cache<Vec<u8>, Variants, ByMemory, RandomState>,
    /// The end of the [`PASS_TIME`], by the hash of the URL.
    passes: unsync::Cache<u64, Instant>,
    fills: BTreeMap<FillId, Pending>,
    last_serial: u64,
    /// The oldest first.
    sources: Vec<Weak<Source>>,
    pools: Arc<Pools>,
}

impl State {
    fn find(&self, key: &[u8], lines: &[Line<'_>]) -> Option<Arc<Cached>> {
        self.copies.get(key)?.iter().find(|copy| copy.fits(lines) && !copy.is_purged()).cloned()
    }

    /// Replaces or deletes the copies that a request would get.
    fn replace(&mut self, key: &[u8], lines: &[Line<'_>], new: Option<Arc<Cached>>) {
        let others = self.copies.peek(key).into_iter().flatten().filter(|copy| !copy.fits(lines) && !copy.is_purged());
        let variants: Variants = new.into_iter().chain(others.cloned()).take(VARIANTS_MAX).collect();
        if variants.is_empty() {
            self.copies.remove(key);
        } else {
            self.copies.insert(key.to_vec(), variants);
        }
    }
}

/// The next step of a request that has found no fresh copy.
pub(crate) enum Turn {
    /// One has arrived meanwhile.
    Hit(Arc<Cached>),
    /// Another request fetches one: see [`Pending::result`].
    Wait(watch::Receiver<Option<Arc<Cached>>>),
    Fetch(Fill),
}

/// The cache of a balancer. A `key` stands for a URL, and `lines` are the headers of a request.
#[derive(Debug)]
pub(crate) struct Cache {
    state: Mutex<State>,
    hasher: RandomState,
    budget: Arc<Budget>,
}

impl Cache {
    /// Creates an empty cache: see [`Self::set_limit`].
    pub(crate) fn new(budget: &Arc<Budget>, bytes: usize) -> Arc<Self> {
        let options =
            OptionsBuilder::new().weight_capacity(capacity(budget, bytes)).hot_allocation(PROTECTED_SHARE).build();
        let options = options.expect("the capacity is set");
        let state = State {
            copies: unsync::Cache::with_options(options, ByMemory, RandomState::new(), DefaultLifecycle::default()),
            passes: unsync::Cache::new(PASSES_MAX),
            fills: BTreeMap::new(),
            last_serial: 0,
            sources: Vec::new(),
            pools: Arc::default(),
        };
        Arc::new(Self { state: Mutex::new(state), hasher: RandomState::new(), budget: Arc::clone(budget) })
    }

    /// Sets the size in bytes. It is at most half of the memory budget.
    pub(crate) fn set_limit(&self, bytes: usize) {
        self.state.lock().copies.set_capacity(capacity(&self.budget, bytes));
    }

    /// Applies new pools to the copies. Call it before requests use them.
    pub(crate) fn follow(&self, pools: &Arc<Pools>) {
        let state = &mut *self.state.lock();
        let last = std::mem::replace(&mut state.pools, Arc::clone(pools));
        let (mut stale, mut has_purged) = (0, false);
        for source in state.sources.iter().rev().filter_map(Weak::upgrade) {
            let mut validity = source.validity.lock();
            // Only the last pools show that a machine was removed.
            *validity = validity.max(source.origin.validity(&last)).max(source.origin.validity(pools));
            stale += usize::from(*validity == Validity::Stale);
            if *validity == Validity::Stale && stale > STALE_SOURCES_MAX {
                *validity = Validity::Purged;
            }
            has_purged |= *validity == Validity::Purged;
        }
        state.sources.retain(|source| source.upgrade().is_some_and(|source| !source.is(Validity::Purged)));
        if has_purged {
            state.copies.retain(|_, variants| !variants.iter().all(|copy| copy.is_purged()));
        }
    }

    /// Returns the source for a response of `backend`, or `None` if a deploy forbids storing that.
    pub(crate) fn source(&self, backend: &Arc<Backend>) -> Option<Arc<Source>> {
        let mut state = self.state.lock();
        let origin = Origin::new(backend, &state.pools)?;
        let validity = Some(origin.validity(&state.pools)).filter(|validity| *validity != Validity::Purged)?;
        state.sources.retain(|source| source.strong_count() > 0);
        let known =
            state.sources.iter().filter_map(Weak::upgrade).find(|one| one.is(validity) && one.origin.is_same(&origin));
        Some(known.unwrap_or_else(|| {
            let source = Arc::new(Source { origin, validity: Mutex::new(validity) });
            state.sources.push(Arc::downgrade(&source));
            source
        }))
    }

    /// Returns the copy for a request. It may be stale.
    pub(crate) fn find(&self, key: &[u8], lines: &[Line<'_>]) -> Option<Arc<Cached>> {
        self.state.lock().find(key, lines)
    }

    /// Lets one request for a copy fetch it. The others wait, if they `may_wait`.
    pub(crate) fn take_turn(self: &Arc<Self>, key: &[u8], lines: &[Line<'_>], limit: Duration, may_wait: bool) -> Turn {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if let Some(copy) = state.find(key, lines).filter(|copy| copy.is_fresh(limit, now)) {
            return Turn::Hit(copy);
        }
        let newest = state.copies.peek(key).and_then(|variants| variants.first());
        let variant = newest.map(|copy| copy.response.terms.variant(lines)).unwrap_or_default();
        let (url, variant) = (self.hasher.hash_one(key), self.hasher.hash_one(variant));
        if may_wait
            && state.passes.get(&url).is_none_or(|end| *end <= now)
            && let Some((_, pending)) = state.fills.range((url, variant, 0)..(url, variant, u64::MAX)).next_back()
        {
            return Turn::Wait(pending.result.subscribe());
        }
        state.last_serial += 1;
        let id = (url, variant, state.last_serial);
        state.fills.insert(id, Pending::default());
        Turn::Fetch(Fill { cache: Arc::clone(self), id, key: key.to_vec(), limit })
    }

    /// Makes the copies of a URL stale, also those on their way.
    pub(crate) fn invalidate(&self, key: &[u8]) {
        let (mut state, url) = (self.state.lock(), self.hasher.hash_one(key));
        state.copies.peek(key).into_iter().flatten().for_each(|copy| copy.is_outdated.store(true, Relaxed));
        state.fills.range_mut((url, 0, 0)..(url, u64::MAX, u64::MAX)).for_each(|(_, fill)| fill.is_outdated = true);
    }
}

fn capacity(budget: &Budget, bytes: usize) -> u64 {
    bytes.min(budget.limit() / 2) as u64
}

/// A request that fetches a copy. If it is only dropped, a waiting request takes over.
pub(crate) struct Fill {
    cache: Arc<Cache>,
    id: FillId,
    key: Vec<u8>,
    /// The value of the key `cache`.
    limit: Duration,
}

impl Fill {
    /// Whether other requests wait for it.
    pub(crate) fn is_awaited(&self) -> bool {
        self.cache.state.lock().fills.get(&self.id).is_some_and(|pending| !pending.result.is_closed())
    }

    /// Stores a complete response.
    pub(crate) fn store(self, lines: &[Line<'_>], response: Storable, body: Box<[u8]>) -> Arc<Cached> {
        let (variant, now) = (response.terms.variant(lines), Instant::now());
        let bytes = OVERHEAD_BYTES + self.key.len() + variant.capacity() + response.head.memory() + body.len();
        let charge = SharedCharge::new(&self.cache.budget, bytes);
        let mut state = self.cache.state.lock();
        let is_outdated = state.fills.get(&self.id).is_some_and(|fill| fill.is_outdated).into();
        let copy = Arc::new(Cached { response, body, stored_at: now, variant, is_outdated, charge });
        if !copy.is_purged() {
            state.replace(&self.key, lines, Some(Arc::clone(&copy)));
        }
        if copy.response.terms.fresh_for(self.limit).is_zero() {
            state.passes.insert(self.id.0, now + PASS_TIME);
        } else if let Some(pending) = state.fills.get(&self.id).filter(|pending| !pending.is_outdated) {
            pending.result.send_replace(Some(Arc::clone(&copy)));
            state.passes.remove(&self.id.0);
        }
        copy
    }

    /// Deletes the old copy, because the URL now has a response that must not be stored.
    pub(crate) fn delete(self, lines: &[Line<'_>]) {
        self.cache.state.lock().replace(&self.key, lines, None);
        self.pass();
    }

    /// Keeps the old copy, and lets all waiting requests ask a backend.
    pub(crate) fn pass(self) {
        self.cache.state.lock().passes.insert(self.id.0, Instant::now() + PASS_TIME);
    }

    /// Tells the waiting requests that no backend could answer.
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
