//! A worker of the proxy: one thread, its runtime, and the connections that it has accepted.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::ops::Deref;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use scrimp_model::app::IpProtocol;
use scrimp_model::name::Port;
use scrimp_model::share::Owner;
use scrimp_pools::pool::{Pool, Pools, PortRoutes};
use scrimp_sys::inherited;
use scrimp_sys::watch::Watched as _;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use crate::access::ListChanges;
use crate::http::page::Page;
use crate::io::notify::LocalNotify;
use crate::limit::admission::Slot;
use crate::limit::fair_queue::{ClientId, Payer, Work};
use crate::limit::idle;
use crate::limit::idle::IdleClients;
use crate::limit::memory::{Account, Charge, Ledger, Usage};
use crate::log::requests::Lines;
use crate::settings::Config;
use crate::shared::Shared;
use crate::udp::flow::Udp;
use crate::upstream::http1_pool::UpstreamPool;
use crate::upstream::http2_pool::Connections;

/// How often a client that waits for a slot checks whether another client has become idle and can be evicted.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long a draining proxy waits for the next request on a connection.
const DRAIN_IDLE: Duration = Duration::from_secs(1);

/// With at least this many client addresses, a full memory budget may be caused by ordinary visitors rather than an
/// attack.
const CROWD_ADDRESSES: usize = 64;

/// An address with at least this many connections is treated as a flood while connection slots are short. A browser
/// opens six for each host.
const FLOOD_CONNECTIONS: usize = 128;

/// The state that all tasks of one worker share.
pub(super) struct Worker {
    pub(super) shared: Arc<Shared>,
    pub(super) ledger: Rc<Ledger>,
    /// Tracks this worker's memory that belongs to no client connection. Evicting clients cannot free it, so each
    /// component that allocates such memory has its own limit.
    pub(super) account: Rc<Account>,
    pub(super) upstreams: UpstreamPool,
    pub(super) http2_connections: Connections,
    /// Notified when new pools have been published and the usage state (`Load`) of their backends is up to date, and
    /// when the proxy drains.
    pub(super) changes: Rc<LocalNotify>,
    pub(super) list_changes: ListChanges,
    /// Notified when the proxy begins to drain.
    pub(super) drain_started: Rc<LocalNotify>,
    /// Keep-alive clients that have no request in progress.
    pub(super) idle_clients: Rc<IdleClients>,
    /// Orders the clients that wait for a connection slot. The client that holds this lock gets the next slot.
    pub(super) slot_queue: Mutex<()>,
    /// When the proxy began to drain, because it is shutting down or because the balancer is leaving. `None` if it does
    /// not drain.
    pub(super) draining_since: Cell<Option<Instant>>,
    /// Whether the proxy drains because this process is about to exit. Unlike a drain that only takes the balancer out
    /// of service, this one cannot be cancelled.
    pub(super) is_ending: Cell<bool>,
    /// Whether the proxy drains because the balancer stops. `false` after an upgrade: the replaced process drains too,
    /// but keeps its long-lived streams open.
    pub(super) is_stopping: Cell<bool>,
    pub(super) udp: Udp,
    pub(super) request_lines: Rc<Lines>,
    pub(super) index: usize,
    pub(super) pools: RefCell<CurrentPools>,
    pub(super) config: RefCell<Rc<Settings>>,
}

/// A worker's cached snapshot of the newest pools. While they do not change, an access costs one atomic load.
pub(super) struct CurrentPools {
    pub(super) source: watch::Receiver<Arc<Pools>>,
    pub(super) pools: Arc<Pools>,
}

/// The settings, wrapped so that the connections of one worker can share them through an `Rc`. Cloning the `Arc`
/// instead would make all workers contend for its reference count.
pub(super) struct Settings(pub(super) Arc<Config>);

impl Deref for Settings {
    type Target = Config;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Worker {
    /// Calls `look` with the newest pools.
    pub(super) fn with_pools<T>(&self, look: impl FnOnce(&Pools) -> T) -> T {
        let mut newest = self.pools.borrow_mut();
        if newest.source.has_changed().unwrap_or(false) {
            let pools = newest.source.get_and_update();
            newest.pools = pools;
        }

        look(&newest.pools)
    }

    /// Whether the proxy drains, so that connections should close after their next response.
    pub(super) fn is_draining(&self) -> bool {
        self.draining_since.get().is_some()
    }

    /// Starts or cancels a drain, and wakes the connections.
    pub(super) fn set_draining(&self, is_draining: bool) {
        self.draining_since.set(is_draining.then(Instant::now));
        self.changes.notify_waiters();
        self.drain_started.notify_waiters();
        self.idle_clients.wake();
    }

    /// Whether a client connected while the balancer was already draining to go out of service (not to exit). Such a
    /// client gets the normal timeout for its first request, not the short one of a drain.
    pub(super) fn is_late_client(&self, connected: Instant) -> bool {
        !self.is_ending.get() && self.draining_since.get().is_some_and(|since| since <= connected)
    }

    /// Returns when a draining proxy closes a connection that has been idle since `idle_since`, or `None` if it does
    /// not drain. The close is delayed because a request may already be in flight.
    pub(super) fn drain_deadline(&self, idle_since: Instant) -> Option<Instant> {
        self.draining_since.get().map(|since| since.max(idle_since) + DRAIN_IDLE)
    }

    /// Returns the current settings.
    pub(super) fn config(&self) -> Rc<Settings> {
        let newest = self.shared.config.load();
        let mut config = self.config.borrow_mut();
        if !Arc::ptr_eq(&config.0, &newest) {
            *config = Rc::new(Settings(Arc::clone(&newest)));
        }
        Rc::clone(&config)
    }

    /// Counts a response that the proxy has generated itself.
    pub(super) fn count(&self, page: Page) {
        let counters = &self.shared.counters;
        match page {
            Page::NoRoute => counters.no_route.inc(),
            Page::NoBackend | Page::Busy => counters.no_backend.inc(),
            Page::BadGateway => counters.bad_gateway.inc(),
            Page::GatewayTimeout => counters.gateway_timeout.inc(),
            Page::Loop => counters.loops.inc(),
            _ => {}
        }
    }

    /// Ready unless the memory budget is exceeded. In that case the task yields, so that evicted connections close
    /// before other tasks take even more memory. `at` is the index, in the table of clients, of the connection that the
    /// task reads from.
    #[inline]
    pub(super) fn poll_memory(&self, cx: &Context<'_>, at: Option<u32>) -> Poll<()> {
        if self.shared.memory.make_room(&self.shared.admission.clients, at) {
            return Poll::Ready(());
        }

        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Evicts an idle client of this worker. Returns whether there was one.
    pub(super) fn close_idle(&self) -> bool {
        let clients = &self.shared.admission.clients;
        self.idle_clients.close_one(Instant::now(), |address| clients.count(address))
    }

    /// Closes an idle client connection to make room for a new one, if much of the memory budget is in use and the
    /// clients come from many IP addresses. Otherwise idle keep-alive connections would fill the budget, and busy
    /// clients would be evicted because they hold more memory.
    pub(super) fn thin_out_idle(&self) {
        if self.shared.memory.is_crowded() && self.shared.admission.clients.address_count() >= CROWD_ADDRESSES {
            self.close_idle();
        }
    }

    /// Finds a slot for a client from `address`: a free one, or else by evicting an idle client, or else by evicting a
    /// client of the address with the most connections, or else a provisional one. Busy clients are evicted only if the
    /// new client `has_waited`, if no client is idle, or if they belong to a flood.
    pub(super) fn find_slot(&self, address: Option<IpAddr>, has_waited: bool) -> Option<Slot> {
        let admission = &self.shared.admission;
        if let Some(slot) = Slot::take(admission, address) {
            return Some(slot);
        }

        if !self.close_idle() {
            let may_evict_busy = has_waited || self.idle_clients.is_empty();
            let count_min = if may_evict_busy { 0 } else { FLOOD_CONNECTIONS };
            if !admission.clients.evict_from_busiest(address, count_min) {
                // One site may hold all slots. Read the client's request, to learn whether it is for another site.
                let is_contested = admission.clients.are_mostly_routed() && self.has_several_sites();
                return if is_contested { Slot::take_provisional(admission, address) } else { None };
            }
            self.shared.counters.connections_ended.inc();
        }

        Slot::take_over(admission, address)
    }

    fn has_several_sites(&self) -> bool {
        self.with_pools(|pools| {
            let mut owners = pools.all_pools().map(|pool| pool.owner);
            owners.next().is_some_and(|first| owners.any(|other| other != first))
        })
    }

    /// Makes the provisional slot of a connection a regular one, now that its site is known. A client of a small site
    /// evicts a connection of a much larger one. Any other waits until a connection closes.
    ///
    /// Returns `false` if too many clients wait already, so that this one must be refused.
    pub(super) async fn confirm_slot(&self, usage: &Usage) -> bool {
        let admission = &self.shared.admission;
        let has_room = || admission.has_regular_slot() || self.close_idle();

        if has_room() {
            admission.confirm(usage);
        } else if admission.clients.evict_for_site(usage.owner()) {
            self.shared.counters.connections_ended.inc();
            admission.confirm(usage);
        } else if !admission.may_wait_provisionally() {
            self.shared.counters.connections_refused.inc();
            return false;
        }

        // Another request of the same HTTP/2 connection may confirm the slot meanwhile.
        while usage.is_provisional() {
            admission.request_room();
            let _ = timeout(CHECK_INTERVAL, admission.regular_room.notified()).await;
            if has_room() {
                admission.confirm(usage);
            }
        }
        admission.note_admitted();
        true
    }

    /// Waits for a connection slot, behind this worker's clients that came earlier. Returns `None` if the listen ports
    /// close.
    pub(super) async fn wait_for_slot(&self, address: Option<IpAddr>) -> Option<Slot> {
        let admission = &self.shared.admission;
        let began = Instant::now();

        let mut queued = pin!(self.slot_queue.lock());
        let _turn = match timeout(idle::IDLE_MIN, &mut queued).await {
            Ok(turn) => turn,
            Err(_) => {
                // After waiting for a while, try once to get a slot ahead of the queue. The clients in front may all
                // come from the IP address with the most connections, and so may not evict anyone, whereas this client
                // may.
                if let Some(slot) = self.find_slot(address, true) {
                    return Some(slot);
                }
                queued.await
            }
        };

        loop {
            // Register before the check, so that a slot that becomes free in between is not missed.
            let mut room = pin!(admission.room.notified());
            room.as_mut().enable();

            if self.shared.closing.is_cancelled() && !inherited::has_successor() {
                return None;
            }
            if let Some(slot) = self.find_slot(address, began.elapsed() >= idle::IDLE_MIN) {
                return Some(slot);
            }

            admission.request_room();
            let _ = timeout(CHECK_INTERVAL, room).await;
        }
    }

    /// Returns the owner of the site that serves `/` of `host` at an HTTP listen port, or `None` if there is none.
    pub(super) fn owner_of_host(&self, port: Port, host: &str) -> Option<Owner> {
        self.with_pools(|pools| match pools.tcp_port_routes(port) {
            Some(PortRoutes::Http(routes)) => routes.find(host, "/").map(|pool| pool.owner),
            _ => None,
        })
    }

    /// Returns the pool of a UDP listen port.
    pub(super) fn udp_pool(&self, port: Port) -> Option<Arc<Pool>> {
        self.with_pools(|pools| match pools.ports.get(&(port, IpProtocol::Udp)) {
            Some(PortRoutes::Udp(pool)) => Some(Arc::clone(pool)),
            _ => None,
        })
    }
}

/// Holds a client connection's slot and memory, and counts the connection as closed when dropped, even after a panic.
pub(super) struct ConnectionGuard {
    pub(super) shared: Arc<Shared>,
    pub(super) slot: Slot,
    /// The connection's fixed overhead, charged to its memory account. Declared after `slot`, so that the account is
    /// dropped after the slot.
    pub(super) memory: Charge,
}

impl ConnectionGuard {
    /// Returns the account for all memory of the connection.
    pub(super) fn account(&self) -> &Rc<Account> {
        self.memory.account()
    }

    /// Returns the payer of the connection's CPU time while its site is not known.
    pub(super) fn payer(&self) -> Payer {
        let client = match self.account().network() {
            Some(network) => ClientId::Network(network),
            None => ClientId::Proxied(self.slot.at()),
        };
        Payer { work: Work::Unrouted, client }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let counters = &self.shared.counters;
        counters.connections_closed.inc();
        if std::thread::panicking() {
            counters.panics.inc();
        }
    }
}

/// Whether an application has reached its `limit` of connections and flows. Workers check this without a lock, so the
/// limit may be exceeded by a few.
pub(super) fn is_full(pool: &Pool, limit: Option<u32>) -> bool {
    limit.is_some_and(|limit| limit <= pool.open_requests())
}
