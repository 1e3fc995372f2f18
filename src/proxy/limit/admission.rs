//! Admission control: limits connections and UDP flows by file descriptors. Every file descriptor that clients can make
//! the proxy open takes a slot.
//!
//! Some file descriptors are reserved for seed stores, gossip, health checks, the admin API and logs. Listening sockets
//! take theirs from the remainder first. UDP flows may take most of what is left, but connections and flows always
//! leave each other some.
//!
//! A client connection takes two slots, its own and one for a connection to a backend, so that every accepted client
//! can be served. Extra backend connections, beyond the one reserved per client, take one slot each. They are needed
//! for parallel requests of one HTTP/2 client, for idle pooled connections, and for connections that many clients
//! share. A temporary file also takes an extra slot.
//!
//! When slots for clients run out, idle clients are closed, and then clients of the address with the most connections
//! (see `clients`). When slots for extra backend connections run out, HTTP/2 clients with many open requests wait
//! first.
//!
//! One site can hold all slots with clients from many addresses. A new client then gets a *provisional* slot above the
//! limit, in which it can only say which site it wants, and `Worker::confirm_slot` decides whether it must wait. Over
//! HTTP/1, the balancer's own rules, such as the ready path, respond at once and close the connection.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_report::ProxyCounters;
use scrimp_sys::descriptors;
use tokio::sync::Notify;
use tracing::warn;

use crate::limit::clients::Clients;
use crate::limit::memory::{Account, Charge, Ledger, Usage};
use crate::settings::Limits;

/// How often a drain checks whether the remaining connections have closed.
const DRAIN_INTERVAL: Duration = Duration::from_millis(20);

/// Number of file descriptors of one worker's event loop.
const DESCRIPTORS_PER_WORKER: u64 = 4;

/// One splice pipe is allowed for every 64 file descriptors. Each pipe takes two of them.
const DESCRIPTORS_PER_PIPE: u64 = 64;

/// Maximum number of splice pipes of all workers. The kernel's per-user limit on pipe memory allows no more of their
/// size.
const PIPES_MAX: u64 = 256;

/// One in 32 file descriptors is for clients that wait for a slot, but at most as many as the kernel's listen backlog
/// holds.
const WAITING_PART: u64 = 32;
const WAITING_MAX: u64 = 4096;

/// Listening sockets must leave at least a quarter of the file descriptors to clients.
const SHARE_OF_CLIENTS: usize = 4;

/// UDP flows must leave a quarter of the file descriptor slots to connections.
const SHARE_OF_CONNECTIONS: usize = 4;

/// Connections must leave 1/16 of the slots to UDP flows.
const SHARE_OF_FLOWS: usize = 16;

/// Client connections must leave 1/8 of the connection slots to extra backend connections.
const SHARE_OF_EXTRA: usize = 8;

/// Memory that one UDP flow takes, including its task and its entries in lookup tables.
const FLOW_BYTES: usize = 2048;

/// UDP flows may take a quarter of the memory budget. Their source addresses can be forged, so they have this separate
/// limit and are not evicted by address like connections.
const MEMORY_PART_OF_FLOWS: usize = 4;

/// Non-essential uses of a file descriptor, such as an idle backend connection, get the same low priority as a client
/// with this many other open requests.
const LOWEST_PRIORITY_REQUESTS: usize = 100;

/// Counts open connections and flows, and limits their number.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// Number of open client connections.
    pub(crate) open: AtomicUsize,
    /// Whether the proxy drains.
    is_draining: AtomicBool,
    /// How many of the open client connections were accepted since the proxy began to drain.
    late: AtomicUsize,
    /// Number of client connections that wait for a slot.
    waiting: AtomicUsize,
    /// How many of the open client connections have a provisional slot.
    provisional: AtomicUsize,
    /// Whether a client has got a regular slot since the last call of [`Self::take_has_admitted`].
    has_admitted: AtomicBool,
    /// Number of backend connections beyond the one reserved per client.
    extra: AtomicUsize,
    pub(crate) flows: AtomicUsize,
    /// Number of file descriptors of listening sockets.
    listening: AtomicUsize,
    /// Limit of client connections in the settings, or 0 for none.
    pub(crate) limit: AtomicUsize,
    pub(crate) flows_limit: AtomicUsize,
    /// The file descriptor limit of this process (`RLIMIT_NOFILE`), for messages.
    descriptors_max: u64,
    /// Number of file descriptors for listening sockets, connections and flows.
    pub(crate) descriptors: usize,
    /// Maximum number of client connections that wait for a slot. The same number may exceed the connection limit,
    /// because each replaces an evicted connection that is still closing.
    waiting_max: usize,
    /// Maximum number of pipes of one worker.
    pub(crate) pipes: usize,
    pub(crate) clients: Clients,
    /// Notified when a slot becomes free.
    pub(crate) room: Notify,
    /// Notified when a regular slot becomes free. It is separate from `room`, so that the clients in provisional slots
    /// do not consume the notifications for clients without a slot.
    pub(crate) regular_room: Notify,
    /// Notified when a client waits for a slot and its worker has no idle client to evict.
    pub(crate) room_requested: Notify,
}

impl Admission {
    /// Derives the limits from the settings, the memory budget in bytes, and the file descriptor limit.
    pub(crate) fn new(limits: &Limits, memory: usize, workers: usize) -> Self {
        let descriptors_max = descriptors::raise_limit();
        let workers = workers.max(1) as u64;
        let pipes = (descriptors_max / DESCRIPTORS_PER_PIPE).min(PIPES_MAX) / workers;
        let reserve = descriptors::reserve(descriptors_max) + (DESCRIPTORS_PER_WORKER + 2 * pipes) * workers;

        // Reserve `waiting` file descriptors twice: once for clients that wait for a connection slot, and once for
        // clients that take the slot of an evicted connection whose socket is still open.
        let waiting = (descriptors_max / WAITING_PART).clamp(1, WAITING_MAX);
        let descriptors = descriptors_max.saturating_sub(reserve + 2 * waiting).max(2);

        let admission = Self {
            descriptors_max,
            descriptors: usize::try_from(descriptors).unwrap_or(usize::MAX),
            waiting_max: usize::try_from(waiting).unwrap_or(1),
            pipes: usize::try_from(pipes).unwrap_or(0),
            ..Self::default()
        };
        admission.set_limits(limits, memory);
        admission
    }

    /// Applies the configured limits and a memory budget of `memory` bytes, and wakes the clients that wait for a slot.
    pub(crate) fn set_limits(&self, limits: &Limits, memory: usize) {
        let flows = (limits.udp_flows as usize).min(memory / MEMORY_PART_OF_FLOWS / FLOW_BYTES);
        self.flows_limit.store(flows, Ordering::Relaxed);

        let connections = limits.connections.map_or(0, |limit| limit as usize);
        let before = self.limit.swap(connections, Ordering::Relaxed);
        let allowed = self.allowed_connections();
        if connections > allowed && connections != before {
            warn!(
                target: "scrimp_proxy::accept",
                "lb.limits.connections is {connections}, but the descriptor limit allows {allowed}: raise that \
                 (LimitNOFILE= in a systemd unit)"
            );
        }

        self.room.notify_waiters();
    }

    /// Records how many file descriptors the listening sockets take. The remaining ones are available to clients.
    pub(crate) fn set_listening(&self, descriptors: usize) {
        self.listening.store(descriptors, Ordering::Relaxed);
    }

    /// Checks whether listening sockets may take this many file descriptors.
    ///
    /// # Errors
    /// Too few would be left for clients. The failure has a message and a suggested fix for the user.
    pub(crate) fn check_listening(&self, descriptors: usize) -> Result<(), Failure> {
        if descriptors <= self.descriptors - self.descriptors / SHARE_OF_CLIENTS {
            return Ok(());
        }

        Err(Failure::new(
            format!(
                "listening sockets would take {descriptors} of {} file descriptors, which leaves too few for clients",
                self.descriptors_max
            ),
            "raise the limit (LimitNOFILE= in a systemd unit), or lower lb.workers",
        ))
    }

    /// Returns the number of slots for connections and flows.
    fn slots(&self) -> usize {
        self.descriptors.saturating_sub(self.listening.load(Ordering::Relaxed))
    }

    /// Returns the number of slots for connections.
    fn connections(&self) -> usize {
        let slots = self.slots();
        let kept_for_flows = self.flows_limit.load(Ordering::Relaxed).min(slots / SHARE_OF_FLOWS);
        slots.saturating_sub(self.flows.load(Ordering::Relaxed).max(kept_for_flows))
    }

    /// Returns how many client connections the file descriptors allow.
    fn allowed_connections(&self) -> usize {
        let slots = self.connections();
        let kept_for_extra = self.extra.load(Ordering::Relaxed).max(slots / SHARE_OF_EXTRA);
        slots.saturating_sub(kept_for_extra) / 2
    }

    /// Returns the limit of client connections.
    pub(crate) fn limit(&self) -> usize {
        match self.limit.load(Ordering::Relaxed) {
            0 => self.allowed_connections(),
            configured => configured.min(self.allowed_connections()),
        }
    }

    /// Returns the limit of TLS handshakes in progress. It is half of the connections, so that stalled handshakes leave
    /// room for clients that have finished theirs and for ports without TLS.
    pub(crate) fn handshake_limit(&self) -> usize {
        (self.limit() / 2).max(1)
    }

    /// Makes every worker evict an idle client.
    pub(crate) fn request_room(&self) {
        self.room_requested.notify_waiters();
    }

    /// Returns the number of open client connections.
    pub(crate) fn open(&self) -> usize {
        self.open.load(Ordering::Acquire)
    }

    /// Whether the connections with a regular slot are below the limit.
    pub(crate) fn has_regular_slot(&self) -> bool {
        self.open().saturating_sub(self.provisional.load(Ordering::Acquire)) < self.limit()
    }

    /// Whether a client waits for a slot, or has only a provisional one.
    pub(crate) fn has_waiting_clients(&self) -> bool {
        self.waiting.load(Ordering::Acquire) > 0 || self.provisional.load(Ordering::Acquire) > 0
    }

    /// Whether another client may wait in a provisional slot. A third of these slots stays free for other sites.
    pub(crate) fn may_wait_provisionally(&self) -> bool {
        self.provisional.load(Ordering::Acquire) <= self.waiting_max / 2
    }

    /// Makes the slot of a connection a regular one, unless it is that already.
    pub(crate) fn confirm(&self, usage: &Usage) {
        if usage.replace_provisional(false) {
            self.provisional.fetch_sub(1, Ordering::AcqRel);
        }
    }

    /// Records that a client has got a regular slot.
    pub(crate) fn note_admitted(&self) {
        self.has_admitted.store(true, Ordering::Relaxed);
    }

    /// Returns whether a client has got a regular slot since the last call.
    pub(crate) fn take_has_admitted(&self) -> bool {
        self.has_admitted.swap(false, Ordering::Relaxed)
    }

    /// Marks the start of a graceful shutdown. Connections accepted from now on are counted separately, so that the
    /// shutdown can wait for the earlier ones on their own.
    pub(crate) fn begin_drain(&self) {
        self.is_draining.store(true, Ordering::Release);
    }

    /// Whether [`Self::begin_drain`] was called.
    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Acquire)
    }

    /// Waits until all connections that were open when the drain began have closed.
    pub(crate) async fn early_closed(&self) {
        while self.open() > self.late.load(Ordering::Acquire) {
            tokio::time::sleep(DRAIN_INTERVAL).await;
        }
    }

    /// Waits until all UDP flows, and all connections accepted since the drain began, have closed.
    pub(crate) async fn late_closed(&self) {
        while self.late.load(Ordering::Acquire) > 0 || self.flows.load(Ordering::Acquire) > 0 {
            tokio::time::sleep(DRAIN_INTERVAL).await;
        }
    }

    /// Waits until all connections and all UDP flows have closed.
    pub(crate) async fn all_closed(&self) {
        while self.open() > 0 || self.flows.load(Ordering::Acquire) > 0 {
            tokio::time::sleep(DRAIN_INTERVAL).await;
        }
    }

    /// Counts a new UDP flow. Returns `false` if there is no slot for it.
    pub(crate) fn enter_flow(&self) -> bool {
        let slots = self.slots().saturating_sub(self.extra.load(Ordering::Relaxed));
        let unused_by_clients = slots.saturating_sub(self.open.load(Ordering::Relaxed).saturating_mul(2));

        // Keep a quarter of the slots for connections, or fewer if their configured limit needs fewer.
        let needed_by_connections = match self.limit.load(Ordering::Relaxed) {
            0 => usize::MAX,
            configured => configured.saturating_mul(2),
        };
        let flows_max = slots - needed_by_connections.min(slots / SHARE_OF_CONNECTIONS);

        enter(&self.flows, self.flows_limit.load(Ordering::Relaxed).min(flows_max).min(unused_by_clients))
    }

    /// Returns the limit of extra backend connections for a client with `others` other open requests. With 1 other
    /// request, the client may fill 3/4 of the slots, with 2 others 2/3, and with 99 others half. So clients with few
    /// requests still find slots.
    fn extra_limit(&self, others: usize) -> usize {
        let slots = self.connections();
        let unused_by_clients = slots.saturating_sub(self.open.load(Ordering::Relaxed).saturating_mul(2));
        let half = unused_by_clients.min(slots / 2) / 2;
        half + half / (others + 1)
    }

    /// Whether [`BackendSlot::take_spare`] would succeed.
    pub(crate) fn has_spare_backend_slots(&self) -> bool {
        self.extra.load(Ordering::Relaxed) < self.extra_limit(LOWEST_PRIORITY_REQUESTS)
    }

    /// Decrements `count`, the counter of connections or of flows, and wakes a client that waits for a slot.
    pub(crate) fn leave(&self, count: &AtomicUsize) {
        count.fetch_sub(1, Ordering::AcqRel);
        self.room.notify_one();
    }
}

/// Increments `count` if it is below `limit`. Returns whether it did.
fn enter(count: &AtomicUsize, limit: usize) -> bool {
    count.try_update(Ordering::AcqRel, Ordering::Acquire, |open| (open < limit).then_some(open + 1)).is_ok()
}

/// The slot of one client connection. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct Slot {
    admission: Arc<Admission>,
    /// The position of the connection in `Admission::clients`.
    at: u32,
    /// Whether the proxy was draining when the client was accepted.
    is_late: bool,
    usage: Arc<Usage>,
}

impl Slot {
    /// Takes a free slot for a client at `address`, or returns `None` at the limit. `address` is `None` for a trusted
    /// proxy, which forwards many clients.
    pub(crate) fn take(admission: &Arc<Admission>, address: Option<IpAddr>) -> Option<Self> {
        Self::take_below(admission, address, admission.limit()).inspect(|_| admission.note_admitted())
    }

    /// Takes the slot of an evicted connection. That one may still be closing, so the number of connections may briefly
    /// exceed the limit.
    pub(crate) fn take_over(admission: &Arc<Admission>, address: Option<IpAddr>) -> Option<Self> {
        Self::take_below(admission, address, admission.limit() + admission.waiting_max)
            .inspect(|_| admission.note_admitted())
    }

    /// Takes a provisional slot above the limit, or returns `None` if none is left. These slots use three quarters of
    /// the file descriptors that are reserved for [`Self::take_over`].
    pub(crate) fn take_provisional(admission: &Arc<Admission>, address: Option<IpAddr>) -> Option<Self> {
        let slot = Self::take_below(admission, address, admission.limit() + admission.waiting_max * 3 / 4)?;
        slot.usage.replace_provisional(true);
        admission.provisional.fetch_add(1, Ordering::AcqRel);
        Some(slot)
    }

    fn take_below(admission: &Arc<Admission>, address: Option<IpAddr>, limit: usize) -> Option<Self> {
        if !enter(&admission.open, limit) {
            return None;
        }

        let is_late = admission.is_draining.load(Ordering::Acquire);
        if is_late {
            admission.late.fetch_add(1, Ordering::AcqRel);
        }

        let usage = Arc::default();
        let at = admission.clients.add(address, Arc::clone(&usage));
        Some(Self { admission: Arc::clone(admission), at, is_late, usage })
    }

    /// Creates the account that tracks this connection's memory use. The account must outlive the slot.
    pub(crate) fn open_account(&self, ledger: &Rc<Ledger>, address: Option<IpAddr>) -> Rc<Account> {
        Account::new(ledger, Arc::clone(&self.usage), address)
    }

    /// Attributes the connection to `address`, the client address that a trusted proxy has reported.
    pub(crate) fn set_address(&self, address: IpAddr) {
        self.admission.clients.set_address(self.at, address);
    }

    /// Returns the position of the connection in `Admission::clients`.
    pub(crate) fn at(&self) -> u32 {
        self.at
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.admission.clients.remove(self.at);
        if self.is_late {
            self.admission.late.fetch_sub(1, Ordering::AcqRel);
        }

        let was_regular = !self.usage.is_provisional();
        self.admission.confirm(&self.usage);
        self.admission.leave(&self.admission.open);
        if was_regular {
            self.admission.regular_room.notify_one();
        }
    }
}

/// A client connection that waits for a slot. It is counted until this is dropped.
#[derive(Debug)]
pub(crate) struct Waiting(Arc<Admission>);

impl Waiting {
    /// Counts one more waiting connection. Returns `None` if too many wait already.
    pub(crate) fn take(admission: &Arc<Admission>) -> Option<Self> {
        enter(&admission.waiting, admission.waiting_max).then(|| Self(Arc::clone(admission)))
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The slot of one extra backend connection or temporary file. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct BackendSlot(Arc<Admission>);

impl BackendSlot {
    /// Takes a slot for a non-essential use, such as an idle backend connection. It gets the lowest priority, so that
    /// about half of the slots remain for requests that cannot do without one.
    pub(crate) fn take_spare(admission: &Arc<Admission>) -> Option<Self> {
        Self::take(admission, LOWEST_PRIORITY_REQUESTS)
    }

    /// Takes a slot for an extra backend connection, for a client that has `others` other open requests. Returns `None`
    /// at the limit, which is lower the more requests the client has.
    pub(crate) fn take(admission: &Arc<Admission>, others: usize) -> Option<Self> {
        enter(&admission.extra, admission.extra_limit(others)).then(|| Self(Arc::clone(admission)))
    }
}

impl Drop for BackendSlot {
    fn drop(&mut self) {
        self.0.extra.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The slot of one UDP flow. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct FlowSlot {
    pub(crate) admission: Arc<Admission>,
    pub(crate) counters: Arc<ProxyCounters>,
    _memory: Charge,
}

impl FlowSlot {
    pub(crate) fn take(
        admission: &Arc<Admission>,
        counters: &Arc<ProxyCounters>,
        account: &Rc<Account>,
    ) -> Option<Self> {
        if !admission.enter_flow() {
            return None;
        }

        counters.udp_flows.inc();
        Some(Self {
            admission: Arc::clone(admission),
            counters: Arc::clone(counters),
            _memory: account.charge(FLOW_BYTES),
        })
    }
}

impl Drop for FlowSlot {
    fn drop(&mut self) {
        self.counters.udp_flows_closed.inc();
        self.admission.leave(&self.admission.flows);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_slots(slots: usize, connections: Option<u32>, udp_flows: u32) -> Arc<Admission> {
        let admission = Admission { descriptors: slots, ..Admission::new(&Limits::default(), usize::MAX, 1) };
        admission.set_limits(&Limits { connections, udp_flows, ..Limits::default() }, usize::MAX);
        Arc::new(admission)
    }

    /// Admits as many flows as possible, then as many client connections. Returns both counts.
    fn enter_all(admission: &Arc<Admission>) -> (usize, usize) {
        let flows = (0..1000).take_while(|_| admission.enter_flow()).count();
        let clients: Vec<Slot> = (0..1000).map_while(|_| Slot::take(admission, None)).collect();
        (flows, clients.len())
    }

    #[test]
    fn slots_are_shared_between_connections_and_flows() {
        assert_eq!(enter_all(&with_slots(400, None, 100)), (100, 131));
        assert_eq!(enter_all(&with_slots(400, None, 1000)), (300, 44), "flows leave connections a quarter");
        assert_eq!(
            enter_all(&with_slots(400, Some(10), 1000)),
            (380, 9),
            "or the limit of connections, if that is lower"
        );
        assert_eq!(enter_all(&with_slots(400, Some(1000), 0)), (0, 175), "no more than the descriptors allow");
    }

    #[test]
    fn connections_leave_flows_some_slots() {
        let admission = with_slots(400, None, 1000);
        let clients: Vec<Slot> = (0..1000).map_while(|_| Slot::take(&admission, None)).collect();
        assert_eq!((clients.len(), enter_all(&admission).0), (164, 72));
    }

    #[test]
    fn flows_take_a_quarter_of_the_memory() {
        let admission = with_slots(400, None, 1000);
        admission.set_limits(&Limits::default(), 40 * FLOW_BYTES);
        assert_eq!(enter_all(&admission).0, 10);
    }

    #[test]
    fn listen_sockets_come_first() {
        let admission = with_slots(400, None, 0);
        assert_eq!(admission.check_listening(300), Ok(()));

        admission.set_listening(300);
        assert_eq!(enter_all(&admission), (0, 44));
        assert!(admission.check_listening(301).unwrap_err().to_string().contains("LimitNOFILE"));
    }

    #[test]
    fn client_with_many_requests_leaves_slots_to_others() {
        let admission = with_slots(400, None, 0);
        let mut extra = Vec::new();
        let mut open = |others| {
            extra.extend((0..1000).map_while(|_| BackendSlot::take(&admission, others)));
            extra.len()
        };

        assert_eq!([99, 2, 1, 0].map(&mut open), [101, 133, 150, 200]);

        // Each client connection takes another slot for a connection to a backend.
        assert_eq!(enter_all(&admission), (0, 100));
    }

    #[test]
    fn crowd_of_clients_leaves_slots_for_extra_connections() {
        let admission = with_slots(400, None, 0);
        let clients: Vec<Slot> = (0..1000).map_while(|_| Slot::take(&admission, None)).collect();
        let extra: Vec<BackendSlot> = (0..1000).map_while(|_| BackendSlot::take(&admission, 0)).collect();
        assert_eq!((clients.len(), extra.len()), (175, 50));
    }
}
