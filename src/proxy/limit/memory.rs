//! The memory budget (`lb.limits.memory`): one limit for all memory that clients can make the proxy hold.
//!
//! ```text
//!  Charge ──► Account of a connection ──► Ledger of its worker ──in steps of 64 KiB──► Budget
//! ```
//!
//! Each holder of memory has a [`Charge`], and updates it before its task waits. That takes no lock and writes to no
//! memory that other workers use. There are two kinds of memory:
//!
//! - **Needed** memory, such as a request's head, is never refused. If the total exceeds the budget, connections of the
//!   address that holds the most are evicted (see `victims`). All other connections pause until that memory is free.
//! - **Optional** memory, such as a compression encoder or a large window, is taken only within [`Account::spare`].
//!
//! The budget does not count the kernel's memory for sockets and pipes, or tables with a small fixed size.

mod account;
pub(crate) mod victims;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

pub(crate) use account::{Account, Charge, Ledger, Usage};
use parking_lot::Mutex;
use scrimp_report::ProxyCounters;
use scrimp_sys::procfs;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::limit::clients::Clients;
use crate::settings::Limits;

/// The default budget is a quarter of the machine's memory. The rest is for the allocator's overhead, the kernel's
/// socket buffers and other programs.
const MACHINE_PART: u64 = 4;

/// The memory that is assumed for a machine whose `/proc` cannot be read.
const MACHINE_BYTES: u64 = 512 << 20;

/// An eviction frees an eighth of the budget, so that the search for victims is rare.
const FREED_PART: usize = 8;

/// Maximum time for which connections pause while evicted connections close. After that, more are evicted.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// For this long after connections were evicted to free memory, the client address that held the most is slowed down:
/// its connections make progress in only one of [`SLOWED_TURNS`] polls. Otherwise they would delay the requests of
/// ordinary clients.
const SLOWED_FOR: Duration = Duration::from_secs(2);
const SLOWED_TURNS: u8 = 32;

/// Maximum number of requests from one client address that may be queued for a backend. Further requests must wait
/// before they can join a queue.
const QUEUED_MAX: usize = 8;

/// Returns the memory budget in bytes: the configured one, or else a quarter of the memory of the machine or cgroup.
pub(crate) fn limit(limits: &Limits) -> usize {
    limits.memory.unwrap_or_else(|| {
        let bytes = procfs::memory_limit().unwrap_or(MACHINE_BYTES) / MACHINE_PART;
        usize::try_from(bytes).unwrap_or(usize::MAX).max(Limits::MEMORY_MIN)
    })
}

/// The memory budget, shared by all workers.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: AtomicUsize,
    /// The bytes of memory in use, as the worker threads have reported them.
    used: AtomicUsize,
    /// Set when `used` exceeds `limit`. [`Self::make_room`] clears it when no connection has to wait any more.
    is_pressed: AtomicBool,
    /// Number of evicted connections that still hold memory.
    leaving: AtomicUsize,
    last_eviction: Mutex<Option<Eviction>>,
    /// The state that the connections of one client share, keyed by its IPv4 address or IPv6 /64 network.
    shares: Mutex<HashMap<IpAddr, Arc<Share>>>,
    /// Number of `Share` values: one for each client network in `shares`, plus those of trusted proxies' connections.
    share_count: AtomicUsize,
    counters: Arc<ProxyCounters>,
}

/// One occasion on which connections were closed to free memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Eviction {
    pub(crate) at: Instant,
    /// The client network that held the most memory. `None` for a trusted proxy.
    pub(crate) network: Option<IpAddr>,
}

/// The state that the connections of one address share. It exists only for addresses that compete for optional memory
/// or wait in a queue.
#[derive(Debug)]
struct Share {
    /// Total memory of the address's connections, each rounded down to a multiple of 64 KiB.
    bytes: AtomicUsize,
    /// Limits how many requests from this client address are queued for a backend to [`QUEUED_MAX`].
    queued: Semaphore,
}

impl Budget {
    /// Creates a budget of `limit` bytes, which publishes its state in `counters`.
    pub(crate) fn new(limit: usize, counters: &Arc<ProxyCounters>) -> Arc<Self> {
        counters.memory_limit.set(limit as u64);
        Arc::new(Self {
            limit: AtomicUsize::new(limit),
            used: AtomicUsize::new(0),
            is_pressed: AtomicBool::new(false),
            leaving: AtomicUsize::new(0),
            last_eviction: Mutex::default(),
            shares: Mutex::default(),
            share_count: AtomicUsize::new(0),
            counters: Arc::clone(counters),
        })
    }

    /// Changes the limit, in bytes. A lower limit also applies to connections that are already open.
    pub(crate) fn set_limit(&self, limit: usize) {
        self.limit.store(limit, Relaxed);
        self.counters.memory_limit.set(limit as u64);

        // Report a change of zero bytes, which checks the current usage against the new limit.
        self.report(0, 0);
    }

    /// Returns the limit in bytes.
    pub(crate) fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    /// Returns the bytes in use. Each worker may hold up to 64 KiB that it has not reported yet.
    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Whether over 5/8 of the memory budget is in use. Idle connections should then release memory, to leave room for
    /// optional features such as compression.
    pub(crate) fn is_crowded(&self) -> bool {
        self.used() > self.limit() / 8 * 5
    }

    /// Returns when connections were last closed to free memory, and which client held the most. `None` if that never
    /// happened.
    pub(crate) fn last_eviction(&self) -> Option<Eviction> {
        *self.last_eviction.lock()
    }

    /// Closes some of the connections in `clients` if the memory budget is exceeded. Returns `false` if the calling
    /// task must yield, because evicted connections have not closed yet, or because its own client has caused the
    /// shortage. `at` is the index of the calling task's connection in `clients`.
    #[inline]
    pub(crate) fn make_room(&self, clients: &Clients, at: Option<u32>) -> bool {
        !self.is_pressed.load(Relaxed) || self.make_room_under_pressure(clients, at)
    }

    #[cold]
    fn make_room_under_pressure(&self, clients: &Clients, at: Option<u32>) -> bool {
        let mut last = self.last_eviction.lock();
        let eviction_within = |time| last.filter(|last| last.at.elapsed() < time);
        let used = self.used();
        let limit = self.limit();

        if used > limit {
            // Before evicting more connections, give the previously evicted ones time to close and free their memory.
            if self.leaving.load(Relaxed) > 0 && eviction_within(PAUSE_MAX).is_some() {
                return false;
            }

            let wanted = used - limit + limit / FREED_PART;
            let evicted =
                clients.evict(|candidates| victims::choose(candidates, wanted, limit), |usage| usage.evict(self));
            if let Some(first) = evicted.first() {
                self.counters.memory_evictions.add(evicted.len() as u64);
                *last = Some(Eviction { at: Instant::now(), network: first.network });
                drop(last);

                // Return the pages that earlier evictions have freed to the kernel. The allocator would keep them for
                // at least 1 s, and meanwhile take new pages for blocks of other sizes.
                mimalloc::collect(true);
                return false;
            }
        }

        let Some(slowed) = eviction_within(SLOWED_FOR).and_then(|last| last.network) else {
            self.is_pressed.store(false, Relaxed);
            return true;
        };

        let is_slowed = at.and_then(|at| clients.network(at)) == Some(slowed);
        !is_slowed || fastrand::u8(..SLOWED_TURNS) == 0
    }

    /// Replaces a worker's report of `before` bytes by one of `after` bytes.
    fn report(&self, before: usize, after: usize) {
        let used = replace_part(&self.used, before, after);
        self.counters.memory_used.set(used as u64);
        if used > self.limit() {
            self.is_pressed.store(true, Relaxed);
        }
    }

    /// Returns how many bytes one client address may hold and still get optional memory, such as for compression. That
    /// is three quarters of the budget, minus the memory in use.
    ///
    /// The result is never less than a quarter of the budget divided by the number of addresses that compete for
    /// memory. Granting this minimum is safe even when the budget is full, because the addresses that filled it hold
    /// more and are evicted first.
    fn allowance(&self) -> usize {
        let quarter = self.limit() / 4;
        (3 * quarter).saturating_sub(self.used()).max(quarter / self.share_count.load(Relaxed).max(1))
    }

    /// Returns the state that all connections from the client `network` share. A connection of a trusted proxy (`None`)
    /// gets a state of its own. Release it with [`Self::leave_share`].
    fn join_share(&self, network: Option<IpAddr>) -> Arc<Share> {
        let create = || {
            self.share_count.fetch_add(1, Relaxed);
            Arc::new(Share { bytes: AtomicUsize::new(0), queued: Semaphore::new(QUEUED_MAX) })
        };

        match network {
            Some(network) => Arc::clone(self.shares.lock().entry(network).or_insert_with(create)),
            None => create(),
        }
    }

    /// Releases `share`, and removes it from the table if no other connection of `network` holds it.
    fn leave_share(&self, network: Option<IpAddr>, share: Arc<Share>) {
        let mut shares = self.shares.lock();
        drop(share);

        if let Some(network) = network {
            if shares.get(&network).is_none_or(|share| Arc::strong_count(share) > 1) {
                return;
            }

            shares.remove(&network);
            if shares.is_empty() {
                shares.shrink_to_fit();
            }
        }

        self.share_count.fetch_sub(1, Relaxed);
    }
}

/// A guard for memory that belongs to no connection, such as a cached response. The memory counts against the budget
/// until the guard is dropped.
#[derive(Debug)]
pub(crate) struct SharedCharge {
    budget: Arc<Budget>,
    bytes: usize,
}

impl SharedCharge {
    pub(crate) fn new(budget: &Arc<Budget>, bytes: usize) -> Self {
        budget.report(0, bytes);
        Self { budget: Arc::clone(budget), bytes }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for SharedCharge {
    fn drop(&mut self) {
        self.budget.report(self.bytes, 0);
    }
}

/// Subtracts `before` from `sum` and adds `after`, in one atomic step. Returns the new sum.
fn replace_part(sum: &AtomicUsize, before: usize, after: usize) -> usize {
    // Wraps around to a subtraction if `after` is lower.
    let change = after.wrapping_sub(before);
    sum.fetch_add(change, Relaxed).wrapping_add(change)
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    const MIB: usize = 1 << 20;

    fn account(ledger: &Rc<Ledger>, address: &str) -> Rc<Account> {
        Account::new(ledger, Arc::default(), address.parse().ok())
    }

    #[test]
    fn small_charges_stay_on_their_worker() {
        let budget = Budget::new(64 * MIB, &Arc::default());
        let account = account(&Ledger::new(&budget), "192.0.2.1");

        let charge = account.charge(20_000);
        assert_eq!((account.bytes(), budget.used()), (20_000, 0));

        charge.set(MIB);
        assert_eq!(budget.used(), MIB);

        drop(charge);
        assert_eq!((account.bytes(), budget.used()), (0, 0));
    }

    #[test]
    fn full_budget_leaves_optional_memory_to_other_addresses() {
        let budget = Budget::new(64 * MIB, &Arc::default());
        let ledger = Ledger::new(&budget);
        let [first, same, other] = ["2001:db8::1", "2001:db8::2", "192.0.2.1"].map(|address| account(&ledger, address));

        let charge = first.charge(10 * MIB);
        assert_eq!([same.spare(), other.spare()], [28 * MIB, 38 * MIB]);

        charge.set(63 * MIB);
        assert_eq!([same.spare(), other.spare()], [0, 8 * MIB]);
        assert!(same.is_short() && !other.is_short());

        drop((charge, first, same, other));
        assert_eq!((budget.share_count.load(Relaxed), budget.shares.lock().len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn connections_pause_until_evicted_ones_have_closed() {
        let budget = Budget::new(64 * MIB, &Arc::default());
        let clients = Clients::default();
        let ledger = Ledger::new(&budget);
        let open = |address: &str, bytes| {
            let usage = Arc::<Usage>::default();
            clients.add(address.parse().ok(), Arc::clone(&usage));
            Account::new(&ledger, usage, address.parse().ok()).charge(bytes)
        };

        let small = open("192.0.2.1", 20 * MIB);
        let large = open("192.0.2.2", 44 * MIB);
        assert!(budget.make_room(&clients, None));

        large.set(45 * MIB);
        assert!(!budget.make_room(&clients, None) && !budget.make_room(&clients, None));
        assert!(large.account().is_evicted() && !small.account().is_evicted());

        drop(large);
        let _again = open("192.0.2.2", 0);
        let turns = |at| (0..1000).filter(|_| budget.make_room(&clients, Some(at))).count();
        assert!(turns(0) == 1000 && (1..200).contains(&turns(2)), "only the address that held most is slowed");

        // An evicted connection that does not close pauses the other connections for at most `PAUSE_MAX`.
        budget.set_limit(16 * MIB);
        assert!(!budget.make_room(&clients, None) && small.account().is_evicted());
        tokio::time::advance(PAUSE_MAX).await;
        assert!(budget.make_room(&clients, None));
    }
}
