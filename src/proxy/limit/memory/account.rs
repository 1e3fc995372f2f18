//! Memory accounting on three levels: a [`Charge`] for each request or buffer, an [`Account`] for each connection, and
//! a [`Ledger`] for each worker. They all stay on their worker's thread.

use std::cell::{Cell, OnceCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use parking_lot::Mutex;
use scrimp_model::share::Owner;
use scrimp_pools::backend::{AppLoad, Rank};

use super::{Budget, Share, replace_part};
use crate::limit::hosts::network;

/// Granularity in bytes with which changes of memory usage are reported to other threads. An ordinary request uses
/// less, and so causes no report. Must be a power of 2.
const STEP_BYTES: usize = 64 * 1024;

/// Counts the memory that the client connections of one worker thread use, and reports it to the shared budget.
#[derive(Debug)]
pub(crate) struct Ledger {
    budget: Arc<Budget>,
    bytes: Cell<usize>,
    /// The value of `bytes` that was last reported to the budget.
    reported: Cell<usize>,
}

impl Ledger {
    pub(crate) fn new(budget: &Arc<Budget>) -> Rc<Self> {
        Rc::new(Self { budget: Arc::clone(budget), bytes: Cell::new(0), reported: Cell::new(0) })
    }

    /// Reports this worker thread's exact memory usage to the budget that all workers share.
    #[cold]
    pub(crate) fn report(&self) {
        self.budget.report(self.reported.replace(self.bytes.get()), self.bytes.get());
    }
}

/// The part of an [`Account`] that other workers see when they search for connections to evict.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// The connection's memory. Only its own worker writes this counter, so an update needs no atomic
    /// read-modify-write.
    bytes: AtomicUsize,
    /// The site of the connection's latest request. The default stands for no site.
    owner: Mutex<Owner>,
    /// Whether the connection has a provisional slot: see `admission`.
    is_provisional: AtomicBool,
    is_evicted: AtomicBool,
}

impl Usage {
    /// Returns the memory of the connection in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Returns the site whose share the connection counts against. The default stands for no site.
    pub(crate) fn owner(&self) -> Owner {
        *self.owner.lock()
    }

    /// Counts the connection, its memory and its new temporary files against the share of `owner`.
    pub(crate) fn set_owner(&self, owner: Owner) {
        *self.owner.lock() = owner;
    }

    /// Whether the connection is above the limit, so that its requests must not reach a backend yet.
    #[inline]
    pub(crate) fn is_provisional(&self) -> bool {
        self.is_provisional.load(Relaxed)
    }

    /// Sets whether the connection has a provisional slot, and returns the previous value.
    pub(crate) fn replace_provisional(&self, is_provisional: bool) -> bool {
        self.is_provisional.swap(is_provisional, Relaxed)
    }

    /// Marks the connection as evicted. Until it has freed its memory, it is counted in [`Budget::leaving`], the number
    /// of evictions in progress. Call this at most once.
    pub(super) fn evict(&self, budget: &Budget) {
        budget.leaving.fetch_add(1, Relaxed);
        self.is_evicted.store(true, Relaxed);
    }
}

/// Counts the memory that one client connection uses, including all its requests.
#[derive(Debug)]
pub(crate) struct Account {
    ledger: Rc<Ledger>,
    usage: Arc<Usage>,
    /// The client's network, by which memory usage is grouped. `None` for a trusted proxy: it forwards many clients, so
    /// each of its connections counts as a separate client.
    network: Cell<Option<IpAddr>>,
    /// The state shared with other connections of the same address. Looked up on first use, since most connections
    /// never need it.
    share: OnceCell<Arc<Share>>,
}

impl Account {
    /// Opens the account of a connection from `address`, which is `None` for a trusted proxy.
    pub(crate) fn new(ledger: &Rc<Ledger>, usage: Arc<Usage>, address: Option<IpAddr>) -> Rc<Self> {
        let network = Cell::new(address.map(network));
        Rc::new(Self { ledger: Rc::clone(ledger), usage, network, share: OnceCell::new() })
    }

    /// Opens an account with a budget of its own, of `limit` bytes.
    #[cfg(test)]
    pub(crate) fn standalone(limit: usize) -> Rc<Self> {
        Self::new(&Ledger::new(&Budget::new(limit, &Arc::default())), Arc::default(), None)
    }

    /// Attributes the connection to `address`, the client address from a trusted proxy's PROXY protocol header. Has no
    /// effect once the connection's per-address state ([`Share`]) has been looked up.
    pub(crate) fn set_address(&self, address: IpAddr) {
        if self.share.get().is_none() {
            self.network.set(Some(network(address)));
        }
    }

    /// Returns the part of this account that other workers see.
    pub(crate) fn usage(&self) -> &Usage {
        &self.usage
    }

    /// Returns the client's network, or `None` for a trusted proxy.
    pub(crate) fn network(&self) -> Option<IpAddr> {
        self.network.get()
    }

    /// Adds `bytes` to this account until the returned charge is dropped.
    #[inline]
    pub(crate) fn charge(self: &Rc<Self>, bytes: usize) -> Charge {
        let charge = Charge { account: Rc::clone(self), bytes: Cell::new(0) };
        charge.set(bytes);
        charge
    }

    /// Returns the sum of all charges in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.usage.bytes()
    }

    /// Whether the connection was evicted to free memory. That aborts only the connection's own task, so the tasks of
    /// its requests must check this and stop.
    pub(crate) fn is_evicted(&self) -> bool {
        self.usage.is_evicted.load(Relaxed)
    }

    /// Returns how many more bytes the connections from this client's IP address may allocate for optional purposes.
    pub(crate) fn spare(&self) -> usize {
        let held = self.share().bytes.load(Relaxed);
        self.ledger.budget.allowance().saturating_sub(held)
    }

    /// Whether the connections from this client's IP address should release some memory, because less than a quarter of
    /// their allowance is [left](Self::spare).
    pub(crate) fn is_short(&self) -> bool {
        self.spare() < self.ledger.budget.allowance() / 4
    }

    /// Whether so much of the memory budget is in use that idle connections should release memory: see
    /// [`Budget::is_crowded`].
    pub(crate) fn is_budget_crowded(&self) -> bool {
        self.ledger.budget.is_crowded()
    }

    /// Waits in the queue of `app` until one of its requests or connections has finished and it is this client's turn.
    /// Each address has only a few slots in the queue, so addresses take turns no matter how many requests one of them
    /// has sent.
    pub(crate) async fn wait_for_room(&self, app: &AppLoad, rank: Rank) {
        let _slot = self.share().queued.acquire().await;
        let (_place, turn) = app.join_queue(rank);
        turn.await;
    }

    fn share(&self) -> &Share {
        self.share.get_or_init(|| self.ledger.budget.join_share(self.network.get()))
    }

    /// Replaces a charge of `before` bytes by one of `after` bytes.
    fn replace(&self, before: usize, after: usize) {
        let old = self.usage.bytes();
        let new = old - before + after;
        self.usage.bytes.store(new, Relaxed);
        if old / STEP_BYTES != new / STEP_BYTES {
            self.report_to_share(old, new);
        }

        let ledger = &*self.ledger;
        let worker_bytes = ledger.bytes.get() - before + after;
        ledger.bytes.set(worker_bytes);
        if worker_bytes.abs_diff(ledger.reported.get()) >= STEP_BYTES {
            ledger.report();
        }
    }

    #[cold]
    fn report_to_share(&self, old: usize, new: usize) {
        replace_part(&self.share().bytes, old - old % STEP_BYTES, new - new % STEP_BYTES);
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let budget = &self.ledger.budget;
        if let Some(share) = self.share.take() {
            budget.leave_share(self.network.get(), share);
        }
        if self.is_evicted() {
            budget.leaving.fetch_sub(1, Relaxed);
        }
    }
}

/// The memory that one object, such as a request or a buffer, uses. It counts against the proxy's memory budget until
/// this value is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    account: Rc<Account>,
    bytes: Cell<usize>,
}

impl Charge {
    /// Changes the number of bytes that this charge counts against the memory budget.
    #[inline]
    pub(crate) fn set(&self, bytes: usize) {
        if self.bytes.get() != bytes {
            self.account.replace(self.bytes.replace(bytes), bytes);
        }
    }

    /// Returns the number of bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Returns the account that is charged.
    pub(crate) fn account(&self) -> &Rc<Account> {
        &self.account
    }
}

impl Drop for Charge {
    #[inline]
    fn drop(&mut self) {
        self.set(0);
    }
}
