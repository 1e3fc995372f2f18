//! The UDP proxy. The datagrams from one client address form a flow, and each flow has one backend.
//!
//! Each worker has its own socket for each listen port. The kernel always gives a client's datagrams to the same
//! socket, so that a flow belongs to one worker and needs no lock. Towards the backend, every flow has a connected
//! socket: the kernel then assigns replies to flows, drops datagrams from other senders, and reports unreachable
//! backends. This takes one file descriptor for each flow.
//!
//! The number of flows is limited. At the limit, a new flow evicts the one that has been idle longest, unless that is
//! proven (see `flows`) or may still get a reply. So a flood costs only a few lookups for each datagram, and known
//! clients are still served. If all flows are proven, a client with few flows evicts one of a host that has a large
//! share of them.

pub(super) mod flow;
mod flows;
mod socket;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flows::{FlowId, Flows, Group, Key};
use rustix::io::Errno;
use scrimp_model::app::AppState;
use scrimp_model::name::Port;
use scrimp_model::tunnel::UDP_UPGRADE_GRACE;
use scrimp_pools::backend::{Backend, BackendHealth, Lease, Load};
use scrimp_pools::pool::Pool;
use scrimp_report::Counter;
use socket::Received;
use socket2::Socket;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::limit::admission::FlowSlot;
use crate::limit::fair_queue::{ClientId, Payer, Work};
use crate::limit::hosts::network;
use crate::limit::scheduler;
use crate::shared::Shared;
use crate::udp::flow::{Entry, Flow, Listener};
use crate::upstream::connect::{is_local_error, is_own_listener};
use crate::upstream::removal::{RemovalWatch, must_abort};
use crate::worker::{Worker, is_full};

/// After reading this many datagrams, a task yields to other tasks.
const BATCH_MAX: usize = 64;

/// How long a backend's reply may take. For this long, a flow is not evicted even if its client's address may be
/// spoofed, and a flow that changes its backend keeps its old socket open.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a flow stays with a suspected backend that has replied before but is silent now. The machine may only have
/// paused, and moving the flows would, for example, cost a game server its players.
const SUSPECTED_SILENCE_MAX: Duration = Duration::from_secs(5);

/// How many backends are tried for one datagram, and how many failed ones a flow remembers.
const TRIES: usize = 8;

/// Shortest interval between two sweeps for idle flows.
const SWEEP_MIN: Duration = Duration::from_millis(10);

/// Longest interval between two sweeps for idle flows.
const SWEEP_MAX: Duration = Duration::from_secs(1);

/// Interval between two sweeps after the listen ports have closed. It is short because a restart waits for the last
/// flow.
const CLOSING_SWEEP: Duration = Duration::from_millis(100);

/// The events for which UDP sockets are registered. Writability is left out, because the kernel would report it after
/// each datagram.
const INTEREST: Interest = Interest::READABLE.add(Interest::ERROR);

/// Removes the flows of a listening socket when it is closed.
struct GroupGuard {
    worker: Rc<Worker>,
    group: Group,
}

impl Drop for GroupGuard {
    fn drop(&mut self) {
        let shared = &self.worker.shared;
        let mut flows = self.worker.udp.flows.borrow_mut();
        for id in flows.of_group(self.group) {
            let is_needed = flows.get(id).is_some_and(|entry| entry.flow.survives_port_close(shared, Instant::now()));
            if !(is_needed && shared.closing.is_cancelled()) {
                flows.remove(id);
            }
        }

        // Remove the group that tracks this socket's flows, if it is empty. While the proxy drains, flows that wait for
        // a reply remain in it, and the group then stays until the worker exits.
        flows.close_group(self.group);
    }
}

#[expect(deprecated, reason = "its successor is unsafe, for types that do not own their descriptor; sockets do")]
fn watched<T: AsRawFd>(socket: T) -> io::Result<AsyncFd<T>> {
    AsyncFd::with_interest(socket, INTEREST)
}

/// Serves the datagrams that one socket receives, until it is aborted.
pub(super) async fn serve(worker: Rc<Worker>, port: Port, socket: Arc<UdpSocket>) -> io::Result<()> {
    let bound = socket.local_addr()?;
    let listener = Rc::new(Listener { socket: watched(socket)?, bound });
    let group = worker.udp.flows.borrow_mut().open_group();
    let guard = GroupGuard { worker: Rc::clone(&worker), group };

    loop {
        let mut ready = listener.socket.readable().await?;
        let pool = worker.udp_pool(port);
        scheduler::assign(Work::of(pool.as_ref().map(|pool| pool.owner)));

        let batch = ReadBatch { worker: &guard.worker, listener: &listener, group, pool, now: None };
        if batch.read() {
            ready.clear_ready();
        } else {
            drop(ready);
            tokio::task::yield_now().await;
        }
    }
}

/// Periodically removes flows that are idle, or that a drain or shutdown ends. Runs until the worker exits.
pub(super) async fn sweep(worker: Rc<Worker>) {
    let udp = &worker.udp;
    let shared = &worker.shared;
    tracing::trace!("started: sweep of UDP flows");

    loop {
        if udp.flows.borrow().len() == 0 {
            udp.flow_started.notified().await;
        }

        let idle = shared.config.load().timeouts.udp_idle;
        let interval =
            if shared.closing.is_cancelled() { CLOSING_SWEEP } else { (idle / 4).clamp(SWEEP_MIN, SWEEP_MAX) };
        tokio::time::sleep(interval).await;

        let now = Instant::now();
        let mut flows = udp.flows.borrow_mut();
        while let Some(id) = flows.idle(now.into(), idle) {
            flows.remove(id);
        }
        for id in drained_flows(&flows, shared, now) {
            flows.remove(id);
        }
    }
}

/// Returns the flows that must end because their backend drains, or because the listen ports have closed.
fn drained_flows(flows: &Flows<Entry>, shared: &Shared, now: Instant) -> Vec<FlowId> {
    // A quiet flow must not delay a backend that drains. The client's next datagram simply starts a new flow.
    let is_unused = |load: &Load| load.is_unready() && !load.drain().is_some_and(|drain| drain.is_last);
    let quiet = flows.all_quiet(now.into(), REPLY_TIMEOUT);
    let quiet = quiet.filter(|(_, entry)| is_unused(&entry.flow.lease.backend().load));

    let all_flows = flows.all_quiet(now.into(), Duration::ZERO);
    let is_closing = shared.closing.is_cancelled();
    let overdue = all_flows.filter(|(_, Entry { flow, .. })| {
        is_grace_over(flow.lease.backend(), now) || (is_closing && !flow.survives_port_close(shared, now))
    });

    quiet.chain(overdue).map(|(id, _)| id).collect()
}

/// Whether a draining backend is closing or has used up its `drain-grace`, so that even its busy flows must end. It
/// still has busy flows only if no other backend could take them.
fn is_grace_over(backend: &Backend, now: Instant) -> bool {
    backend.load.drain().filter(|drain| !drain.is_last).is_some_and(|drain| {
        drain.state == AppState::Closing || drain.since + backend.settings.drain_grace() <= now.into_std()
    })
}

/// Reads several datagrams from one socket.
struct ReadBatch<'a> {
    worker: &'a Rc<Worker>,
    listener: &'a Rc<Listener>,
    group: Group,
    pool: Option<Arc<Pool>>,
    /// The clock is read at most once per batch.
    now: Option<Instant>,
}

impl ReadBatch<'_> {
    /// Reads and forwards up to [`BATCH_MAX`] datagrams. Returns `true` if the socket is empty, so the caller must wait
    /// for readiness.
    fn read(mut self) -> bool {
        let socket = self.listener.socket.get_ref();
        let bound = self.listener.bound.ip();
        let udp = &self.worker.udp;
        let mut buffer = udp.buffer.borrow_mut();
        let mut control = udp.control.borrow_mut();

        for _ in 0..BATCH_MAX {
            match socket::receive(socket, bound, &mut buffer, &mut control) {
                Ok(Received { length, client, local }) => self.forward(buffer.get(..length), client, local),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The socket is empty, or receiving this one datagram failed. In both cases, the next datagram wakes
                // the task.
                Err(_) => return true,
            }
        }

        false
    }

    fn count(&self, of: impl Fn(&scrimp_report::ProxyCounters) -> &Counter) {
        of(&self.worker.shared.counters).inc();
    }

    /// Counts and logs a datagram that is dropped because no backend can be reached.
    fn record_unserved(&self, client: SocketAddr) {
        self.count(|counters| &counters.udp_no_backend);

        // Skip the log message if the listen port has no pool of backends, which means that the port is being closed.
        let Some(Pool { app, owner, .. }) = self.pool.as_deref() else { return };
        let port = self.listener.bound.port();
        let client = client.ip().to_canonical();
        let line = || format!("UDP port {port} for {client}: {app} has no backend that can be reached");
        self.worker.shared.failures.record(*owner, app, line);
    }

    /// Forwards one datagram of a client.
    fn forward(&mut self, bytes: Option<&[u8]>, client: SocketAddr, local: IpAddr) {
        let Some(bytes) = bytes else {
            return;
        };

        let port = self.listener.bound.port();
        if !can_reply_to(client, SocketAddr::new(local, port)) {
            self.count(|counters| &counters.udp_unanswerable);
            return;
        }
        if let Some(pool) = &self.pool
            && !self.worker.admits(pool, client.ip(), format_args!("UDP port {port}"))
        {
            return;
        }

        let now = *self.now.get_or_insert_with(Instant::now);
        let key = Key { group: self.group, client, local };
        let mut flows = self.worker.udp.flows.borrow_mut();
        let found = flows.find(&key);
        let flow = match found.and_then(|id| Some((id, Rc::clone(&flows.get(id)?.flow)))) {
            Some((id, flow)) => {
                flows.touch(id, now.into());
                if flow.has_reply.get() {
                    flows.prove(id);
                }
                if self.is_current(&flow, now) { Some(flow) } else { self.reassign(&mut flows, id, &flow, now) }
            }
            None => self.start_flow(&mut flows, key, now),
        };

        if let Some(flow) = flow {
            self.send(&mut flows, flow, bytes, now);
        }
    }

    /// Sends a datagram to the backend of its flow, or to another one if that is unreachable.
    fn send(&self, flows: &mut Flows<Entry>, mut flow: Rc<Flow>, bytes: &[u8], now: Instant) {
        for _ in 0..TRIES {
            match flow.backend.get_ref().send(bytes) {
                Ok(_) => {
                    flow.record_sent(now);
                    return self.count(|counters| &counters.udp_in);
                }
                // The error was caused by an earlier datagram. This one was not sent, so retry it with another backend.
                Err(error) if is_unreachable_error(&error) => {
                    flow.record_unreachable(self.worker);
                    let Some(id) = flow.id.get() else {
                        break;
                    };
                    match self.reassign(flows, id, &flow, now) {
                        Some(next) => flow = next,
                        None => return,
                    }
                }
                Err(_) => break,
            }
        }

        self.count(|counters| &counters.udp_unsent);
    }

    /// Whether a UDP flow should keep its current backend. It leaves a draining backend at once, unless the pool has no
    /// other, because UDP has no connection whose end a drain could wait for. It stays with a backend that is suspected
    /// of having failed as long as that backend replies to it.
    fn is_current(&self, flow: &Flow, now: Instant) -> bool {
        let backend = flow.lease.backend();
        if flow.is_unreachable.get() || backend.load.is_removed() {
            return false;
        }

        let Some(pool) = &self.pool else {
            return true;
        };
        if Arc::ptr_eq(pool, &flow.pool.borrow()) {
            return true;
        }

        let found = pool.backends.binary_search_by_key(&backend.address, |other| other.address);
        if found.is_ok_and(|at| Arc::ptr_eq(&pool.backends[at].load, &backend.load)) {
            *flow.pool.borrow_mut() = Arc::clone(pool);
            return true;
        }

        // The flow's backend is no longer in the pool. The flow leaves a healthy backend (such as a draining one) at
        // once, and an unhealthy one when it stops replying. It stays if the pool is empty.
        let is_silent = |limit| flow.awaiting_since.get().is_some_and(|at| now.duration_since(at) >= limit);
        match backend.load.health() {
            _ if pool.backends.is_empty() => true,
            BackendHealth::Healthy => false,
            BackendHealth::Busy | BackendHealth::Suspected if flow.has_reply.get() => !is_silent(SUSPECTED_SILENCE_MAX),
            BackendHealth::Busy | BackendHealth::Suspected | BackendHealth::Down => !is_silent(REPLY_TIMEOUT),
        }
    }

    /// Starts a flow for a new client. Returns `None`, and counts the reason, if the datagram must be dropped.
    fn start_flow(&self, flows: &mut Flows<Entry>, key: Key, now: Instant) -> Option<Rc<Flow>> {
        let shared = &self.worker.shared;

        // Drop a datagram whose source is one of our own listen ports. The reply would arrive there as a new datagram,
        // and loop.
        if is_own_listener(&shared.listening_udp.load(), key.client) {
            self.count(|counters| &counters.udp_unanswerable);
            return None;
        }

        let limit = shared.config.load().limits.app_connections;
        let Some(pool) = self.pool.as_ref().filter(|pool| !pool.backends.is_empty()) else {
            self.record_unserved(key.client);
            return None;
        };
        flows.set_owner(self.group, pool.owner);
        let slot = if is_full(pool, limit) { None } else { self.take_slot(flows, &key, now) };
        let Some(slot) = slot else {
            self.count(|counters| &counters.udp_full);
            return None;
        };

        let mut tried = Vec::new();
        let flow = self.connect(flows, pool, &key, &mut tried, now)?;
        let entry =
            Entry { reply_task: spawn_reply_task(self.worker, &flow), flow: Rc::clone(&flow), _slot: slot, tried };

        if flows.len() == 0 {
            self.worker.udp.flow_started.notify_one();
        }
        flow.id.set(Some(flows.insert(key, entry, now.into())));
        Some(flow)
    }

    /// Reserves room for the new flow `key` within the limit on flows, and evicts another flow if necessary.
    fn take_slot(&self, flows: &mut Flows<Entry>, key: &Key, now: Instant) -> Option<FlowSlot> {
        if let Some(slot) = self.take_free_slot() {
            return Some(slot);
        }

        let victim = flows.victim(key, now.into(), REPLY_TIMEOUT)?;
        flows.remove(victim);
        self.take_free_slot()
    }

    fn take_free_slot(&self) -> Option<FlowSlot> {
        FlowSlot::take(&self.worker.shared.admission, &self.worker.shared.counters, &self.worker.account)
    }

    /// Moves a flow to another backend. Returns `None` if there is none; the flow is removed then.
    fn reassign(&self, flows: &mut Flows<Entry>, id: FlowId, flow: &Flow, now: Instant) -> Option<Rc<Flow>> {
        let entry = flows.get_mut(id)?;
        let mut tried = std::mem::take(&mut entry.tried);
        if flow.is_unreachable.get() {
            tried.push(flow.lease.backend().address);
            self.count(|counters| &counters.retries);
        }

        let key = Key { group: self.group, client: flow.client, local: flow.local };
        let connected = match &self.pool {
            Some(pool) if tried.len() <= TRIES => self.connect(flows, pool, &key, &mut tried, now),
            _ => {
                self.record_unserved(key.client);
                None
            }
        };
        let Some(next) = connected else {
            // No backend is left to try. Remove the flow, so that the client's next datagram starts afresh.
            flows.remove(id);
            return None;
        };

        next.id.set(Some(id));
        next.has_reply.set(flow.has_reply.get());
        flow.id.set(None);
        let reply_task = spawn_reply_task(self.worker, &next);

        let entry = flows.get_mut(id)?;
        entry.tried = tried;
        let old = std::mem::replace(&mut entry.reply_task, reply_task);
        entry.flow = Rc::clone(&next);

        self.retire(flow, old, now);
        Some(next)
    }

    /// Aborts `reply_task`, which reads the socket of a flow's previous backend. If that backend may still reply to an
    /// earlier datagram, the abort is delayed by [`REPLY_TIMEOUT`].
    fn retire(&self, flow: &Flow, reply_task: AbortHandle, now: Instant) {
        let may_reply = flow.awaits_reply(now) && !flow.is_unreachable.get() && !self.is_killed(flow);

        // Keeping the socket to the previous backend open takes a slot in the limit on flows. If no slot is free, close
        // it now.
        if may_reply && let Some(slot) = self.take_free_slot() {
            tokio::task::spawn_local(async move {
                tokio::time::sleep(REPLY_TIMEOUT).await;
                reply_task.abort();
                drop(slot);
            });
        } else {
            reply_task.abort();
        }
    }

    /// Whether the flow must be aborted, because its backend was removed and may not finish its open connections.
    fn is_killed(&self, flow: &Flow) -> bool {
        must_abort(&self.worker.shared, &flow.lease.backend().load)
    }

    /// Opens a flow to a backend that is not in `tried`, and adds the backends that fail to `tried`. On `None`, the
    /// failure is already counted.
    fn connect(
        &self,
        flows: &mut Flows<Entry>,
        pool: &Arc<Pool>,
        key: &Key,
        tried: &mut Vec<SocketAddr>,
        now: Instant,
    ) -> Option<Rc<Flow>> {
        while let Some(lease) = pick(pool, key.client, tried, now)
            && tried.len() <= TRIES
        {
            let address = lease.backend().address;
            match self.open_socket(flows, address, now) {
                Ok(backend) => {
                    return Some(Rc::new(Flow {
                        listener: Rc::clone(self.listener),
                        client: key.client,
                        local: key.local,
                        backend,
                        lease,
                        pool: RefCell::new(Arc::clone(pool)),
                        id: Cell::new(None),
                        awaiting_since: Cell::new(None),
                        sent_at: Cell::new(now),
                        has_reply: Cell::new(false),
                        is_unreachable: Cell::new(false),
                    }));
                }
                Err(error) => {
                    self.count(|counters| &counters.connect_failures);
                    if is_local_error(&error) {
                        self.count(|counters| &counters.udp_full);
                        return None;
                    }

                    lease.record_failure(Instant::now().into());
                    tried.push(address);
                }
            }
        }

        self.record_unserved(key.client);
        None
    }

    /// Opens a socket to the backend at `address`. Refuses our own listen ports, where the datagrams would loop.
    fn open_socket(&self, flows: &mut Flows<Entry>, address: SocketAddr, now: Instant) -> io::Result<AsyncFd<Socket>> {
        let is_own_port = is_own_listener(&self.worker.shared.listening_udp.load(), address);
        let open = || {
            if is_own_port { Err(io::ErrorKind::ConnectionRefused.into()) } else { watched(socket::connect(address)?) }
        };

        open().or_else(|error| match flows.evictable(now.into(), REPLY_TIMEOUT, |_| true) {
            // A local error may mean that no file descriptor is left. Evict a flow to free one, and try again.
            Some(id) if is_local_error(&error) => {
                flows.remove(id);
                open()
            }
            _ => Err(error),
        })
    }
}

impl Flow {
    fn record_sent(&self, now: Instant) {
        self.sent_at.set(now);
        self.awaiting_since.update(|first| first.or(Some(now)));
    }

    fn record_reply(&self) {
        self.awaiting_since.set(None);
        self.has_reply.set(true);
    }

    /// Whether a reply to the client's last datagram may still come. This goes by time alone, because a reply can
    /// consist of any number of datagrams.
    fn awaits_reply(&self, now: Instant) -> bool {
        now < self.sent_at.get() + REPLY_TIMEOUT
    }

    /// Whether the flow stays open for replies after the listen ports have closed. In an upgrade of scrimp, it does for
    /// a grace period. In a shutdown, it does only while a reply is due, because no process serves the ports in the
    /// meantime.
    fn survives_port_close(&self, shared: &Shared, now: Instant) -> bool {
        match shared.replaced_at.get() {
            Some(replaced_at) => now < *replaced_at + UDP_UPGRADE_GRACE,
            None => self.awaits_reply(now),
        }
    }

    /// Records that the network reports the backend as unreachable.
    fn record_unreachable(&self, worker: &Worker) {
        if !self.is_unreachable.replace(true) {
            worker.shared.counters.connect_failures.inc();
            let now = Instant::now().into();
            self.lease.record_failure(now);
            self.lease.backend().load.refusals.record(now);
        }
    }
}

/// Chooses a backend that is not in `tried`. A backend that has refused datagrams is chosen only if no other is left,
/// or to try it again after its backoff.
fn pick(pool: &Pool, client: SocketAddr, tried: &[SocketAddr], now: Instant) -> Option<Lease> {
    let mut avoided = tried.to_vec();
    while let Some(lease) = pool.pick(client.ip(), &avoided) {
        if lease.backend().load.refusals.allow(now.into()) {
            return Some(lease);
        }
        avoided.push(lease.backend().address);
    }

    pool.pick(client.ip(), tried)
}

/// Starts the task that forwards the backend's replies to the client. The task ends the flow if a change of the IP
/// allowlist excludes the client.
fn spawn_reply_task(worker: &Rc<Worker>, flow: &Rc<Flow>) -> AbortHandle {
    let worker = Rc::clone(worker);
    let flow = Rc::clone(flow);
    let changes_seen = worker.changes.notifications();
    let client = ClientId::Network(network(flow.client.ip()));
    let payer = Payer { work: Work::Site(flow.lease.backend().owner), client };

    let task = async move {
        let replies = pin!(forward_replies(&worker, &flow));
        let result =
            worker.run_while_admitted(flow.lease.backend(), flow.client.ip(), None, changes_seen, replies).await;
        if result.is_none() {
            end_flow(&worker, &flow);
        }
    };
    tokio::task::spawn_local(scheduler::in_turns(payer, task)).abort_handle()
}

/// Forwards the backend's replies until the task is aborted, or until the backend is removed and its flows are cut.
async fn forward_replies(worker: &Worker, flow: &Flow) -> io::Result<()> {
    let load = &flow.lease.backend().load;
    let cancelled = pin!(load.removed.cancelled());
    let mut removal = RemovalWatch::new(&worker.shared, load, cancelled);

    loop {
        tokio::select! {
            biased;
            () = poll_fn(|cx| removal.poll(cx)) => {
                worker.shared.counters.killed.inc();
                end_flow(worker, flow);
                return Ok(());
            }
            ready = flow.backend.ready(INTEREST) => {
                let mut ready = ready?;
                if read_replies(worker, flow) {
                    ready.clear_ready();
                } else {
                    drop(ready);
                    tokio::task::yield_now().await;
                }
            }
        }
    }
}

/// Reads and forwards up to [`BATCH_MAX`] replies. Returns `true` if the socket is empty, so the caller must wait for
/// readiness.
fn read_replies(worker: &Worker, flow: &Flow) -> bool {
    let mut buffer = worker.udp.buffer.borrow_mut();
    for _ in 0..BATCH_MAX {
        match io::Read::read(&mut flow.backend.get_ref(), &mut buffer) {
            Ok(length) => forward_reply(worker, flow, buffer.get(..length).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
            Err(error) if is_unreachable_error(&error) => flow.record_unreachable(worker),
            // Keep reading after an interrupted call, or after another error that an earlier datagram has caused.
            Err(_) => {}
        }
    }

    false
}

/// Sends one datagram from the backend to the client, and records that the backend is alive.
fn forward_reply(worker: &Worker, flow: &Flow, bytes: &[u8]) {
    let now = Instant::now();
    let shared = &worker.shared;

    flow.record_reply();
    let load = &flow.lease.backend().load;
    load.record_success(now.into());
    load.refusals.clear();

    let listener = &flow.listener;
    match socket::reply(listener.socket.get_ref(), listener.bound.ip(), bytes, flow.client, flow.local) {
        Ok(()) => shared.counters.udp_out.inc(),
        Err(_) => shared.counters.udp_unsent.inc(),
    }

    let Some(id) = flow.id.get() else {
        return;
    };
    if shared.closing.is_cancelled() && !flow.survives_port_close(shared, now) {
        return end_flow(worker, flow);
    }

    let mut flows = worker.udp.flows.borrow_mut();
    flows.touch(id, now.into());
    if let Some(entry) = flows.get_mut(id) {
        entry.tried.clear();
    }
}

fn end_flow(worker: &Worker, flow: &Flow) {
    if let Some(id) = flow.id.take() {
        worker.udp.flows.borrow_mut().remove(id);
    }
}

/// Whether a reply may be sent to `client`. A spoofed datagram can carry our own address `local` as its source, and the
/// proxy would then talk to itself forever.
fn can_reply_to(client: SocketAddr, local: SocketAddr) -> bool {
    client.port() != 0 && (client.ip(), client.port()) != (local.ip(), local.port())
}

/// Whether the backend or a router on the way has reported that the address is unreachable.
fn is_unreachable_error(error: &io::Error) -> bool {
    const UNREACHABLE: [Errno; 5] =
        [Errno::CONNREFUSED, Errno::HOSTUNREACH, Errno::NETUNREACH, Errno::HOSTDOWN, Errno::PERM];
    error.raw_os_error().is_some_and(|code| UNREACHABLE.iter().any(|errno| errno.raw_os_error() == code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_with_our_own_address_is_not_answered() {
        let local: SocketAddr = "192.0.2.1:53".parse().unwrap();
        for (client, expected) in
            [("192.0.2.1:53", false), ("192.0.2.2:0", false), ("192.0.2.1:54", true), ("192.0.2.2:53", true)]
        {
            assert_eq!(can_reply_to(client.parse().unwrap(), local), expected, "{client}");
        }
    }
}
