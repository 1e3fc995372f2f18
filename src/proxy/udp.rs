//! The UDP proxy. The datagrams from one client address form a flow, and each flow has one backend.
//!
//! Each worker has its own socket for each listen port. The kernel always gives a client's datagrams to the same
//! socket, so that a flow belongs to one worker and needs no lock. Towards the backend, every flow has a connected
//! socket: the kernel assigns answers to flows, drops datagrams from other senders, and reports unreachable backends.
//! This takes one file descriptor for each flow.
//!
//! The number of flows is limited. At the limit, a new flow evicts the one that has been idle longest, unless that is
//! proven (see `flows`) or may still get an answer. So a flood costs only a few lookups for each datagram, and known
//! clients are still served. If all flows are proven, a client with few flows evicts one of a host that has a large
//! part of them.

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
use scrimp_model::backend::{Backend, BackendHealth, Lease, Load};
use scrimp_model::name::Port;
use scrimp_model::pool::Pool;
use scrimp_model::tunnel::UDP_UPGRADE_GRACE;
use scrimp_report::Counter;
use socket::Received;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::limit::admission::FlowSlot;
use crate::shared::Shared;
use crate::udp::flow::{Entry, Flow, Listener};
use crate::upstream::connect::{is_local_error, is_own_listener};
use crate::upstream::removal::{RemovalWatch, is_cut};
use crate::worker::{Worker, is_full};

/// After this many datagrams, other tasks run.
const BATCH_MAX: usize = 64;
/// How long an answer may take. A flow that is not proven is not evicted within this time, and the old socket of a flow
/// that changes its backend stays open for it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a backend that has answered may be silent while it is only suspected. Its machine may pause, and a game would lose
/// its players.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How many backends are tried for one datagram, and how many failed ones a flow remembers.
const TRIES: usize = 8;
/// Shortest and longest interval between two searches for idle flows.
const SWEEP: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));
/// Interval between two searches after the listen ports have closed. A restart waits for the last flow.
const CLOSING_SWEEP: Duration = Duration::from_millis(100);

/// Events for which sockets are watched. Not for room to write, which the kernel would report after each datagram.
const INTEREST: Interest = Interest::READABLE.add(Interest::ERROR);

/// Removes the flows of a listening socket when it is closed.
struct GroupGuard {
    worker: Rc<Worker>,
    group: Group,
}

impl Drop for GroupGuard {
    fn drop(&mut self) {
        let (udp, shared) = (&self.worker.udp, &self.worker.shared);
        let mut flows = udp.flows.borrow_mut();
        for id in flows.of_group(self.group) {
            let is_needed = flows.get(id).is_some_and(|entry| entry.flow.outlasts_port(shared, Instant::now()));
            if !(is_needed && shared.closing.is_cancelled()) {
                flows.remove(id);
            }
        }
        // During a drain, some flows remain. Their group stays until the worker ends.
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
        let batch =
            ReadBatch { worker: &guard.worker, listener: &listener, group, pool: worker.udp_pool(port), now: None };
        if batch.read() {
            ready.clear_ready();
        } else {
            drop(ready);
            tokio::task::yield_now().await;
        }
    }
}

/// Removes idle flows until the worker ends.
pub(super) async fn sweep(worker: Rc<Worker>) {
    let (udp, shared) = (&worker.udp, &worker.shared);
    tracing::trace!("started: sweep of UDP flows");
    loop {
        if udp.flows.borrow().len() == 0 {
            udp.flow_started.notified().await;
        }
        let idle = shared.config.load().timeouts.udp_idle;
        let interval = if shared.closing.is_cancelled() { CLOSING_SWEEP } else { (idle / 4).clamp(SWEEP.0, SWEEP.1) };
        tokio::time::sleep(interval).await;
        let now = Instant::now();
        let mut flows = udp.flows.borrow_mut();
        while let Some(id) = flows.idle(now.into(), idle) {
            flows.remove(id);
        }
        // A quiet flow must not hold back a backend that drains. The client's next datagram starts a new flow.
        let is_unused = |load: &Load| load.is_unready() && !load.drain().is_some_and(|drain| drain.is_last);
        let quiet = flows.all_quiet(now.into(), ANSWER_TIMEOUT);
        let quiet = quiet.filter(|(_, entry)| is_unused(&entry.flow.lease.backend().load));
        let all = flows.all_quiet(now.into(), Duration::ZERO);
        let is_closing = shared.closing.is_cancelled();
        let overdue = all.filter(|(_, Entry { flow, .. })| {
            is_grace_over(flow.lease.backend(), now) || (is_closing && !flow.outlasts_port(shared, now))
        });
        let ended: Vec<FlowId> = quiet.chain(overdue).map(|(id, _)| id).collect();
        ended.into_iter().for_each(|id| drop(flows.remove(id)));
    }
}

/// Whether the drain of a backend ends its busy flows too. It has such flows only if no other backend could take them.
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
    now: Option<Instant>,
}

impl ReadBatch<'_> {
    /// Returns whether all datagrams were read. The kernel reports later ones.
    fn read(mut self) -> bool {
        let (socket, bound) = (self.listener.socket.get_ref(), self.listener.bound.ip());
        let udp = &self.worker.udp;
        let (mut buffer, mut control) = (udp.buffer.borrow_mut(), udp.control.borrow_mut());
        for _ in 0..BATCH_MAX {
            match socket::receive(socket, bound, &mut buffer, &mut control) {
                Ok(Received { length, client, local }) => self.forward(buffer.get(..length), client, local),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The socket is empty, or only this datagram failed. The next one wakes the task.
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
        // Without a pool, the port is being closed.
        let Some(Pool { app, .. }) = self.pool.as_deref() else { return };
        let (port, client) = (self.listener.bound.port(), client.ip().to_canonical());
        let line = || format!("UDP port {port} for {client}: {app} has no backend that can be reached");
        self.worker.shared.failures.record(app, line);
    }

    /// Forwards one datagram of a client.
    fn forward(&mut self, bytes: Option<&[u8]>, client: SocketAddr, local: IpAddr) {
        let Some(bytes) = bytes else {
            return;
        };
        if !is_answerable(client, SocketAddr::new(local, self.listener.bound.port())) {
            self.count(|counters| &counters.udp_unanswerable);
            return;
        }
        let port = self.listener.bound.port();
        if self
            .pool
            .as_ref()
            .is_some_and(|pool| !self.worker.admits(pool, client.ip(), format_args!("UDP port {port}")))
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
                if flow.is_answered.get() {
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
                // This error was caused by an earlier datagram.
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

    /// Whether a flow keeps its backend. It leaves a draining backend at once, since a flow has no end to wait for,
    /// except if the pool has no other. It stays with a suspected backend, like a connection, as long as its own
    /// datagrams are answered.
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
        let is_silent = |limit| flow.asked_at.get().is_some_and(|at| now.duration_since(at) >= limit);
        match backend.load.health() {
            _ if pool.backends.is_empty() => true,
            BackendHealth::Healthy => false,
            BackendHealth::Busy | BackendHealth::Suspected if flow.is_answered.get() => !is_silent(PAUSE_MAX),
            BackendHealth::Busy | BackendHealth::Suspected | BackendHealth::Down => !is_silent(ANSWER_TIMEOUT),
        }
    }

    /// Starts a flow for a new client.
    fn start_flow(&self, flows: &mut Flows<Entry>, key: Key, now: Instant) -> Option<Rc<Flow>> {
        let shared = &self.worker.shared;
        // The sender claims an address of our own listen ports. The answer would arrive there as a new datagram.
        if is_own_listener(&shared.listening_udp.load(), key.client) {
            self.count(|counters| &counters.udp_unanswerable);
            return None;
        }
        let limit = shared.config.load().limits.app_connections;
        let Some(pool) = self.pool.as_ref().filter(|pool| !pool.backends.is_empty()) else {
            self.record_unserved(key.client);
            return None;
        };
        let slot = (!is_full(pool, limit)).then(|| self.take_slot(flows, key.client.ip(), now)).flatten();
        let Some(slot) = slot else {
            self.count(|counters| &counters.udp_full);
            return None;
        };
        let mut tried = Vec::new();
        let flow = self.connect(flows, pool, &key, &mut tried, now)?;
        let entry = Entry { answering: spawn_answers(self.worker, &flow), flow: Rc::clone(&flow), _slot: slot, tried };
        if flows.len() == 0 {
            self.worker.udp.flow_started.notify_one();
        }
        flow.id.set(Some(flows.insert(key, entry, now.into())));
        Some(flow)
    }

    /// Takes a slot for a flow of `client`, and evicts another flow if necessary.
    fn take_slot(&self, flows: &mut Flows<Entry>, client: IpAddr, now: Instant) -> Option<FlowSlot> {
        let take = || FlowSlot::take(&self.worker.shared.admission, &self.worker.shared.counters, &self.worker.account);
        take().or_else(|| {
            flows.remove(flows.evictable(now.into(), ANSWER_TIMEOUT).or_else(|| flows.evictable_of_busy_host(client))?);
            take()
        })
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
            // All backends were tried. The next datagram starts a new flow.
            flows.remove(id);
            return None;
        };
        next.id.set(Some(id));
        next.is_answered.set(flow.is_answered.get());
        flow.id.set(None);
        let answering = spawn_answers(self.worker, &next);
        let entry = flows.get_mut(id)?;
        entry.tried = tried;
        let old = std::mem::replace(&mut entry.answering, answering);
        entry.flow = Rc::clone(&next);
        // The old backend may still answer an earlier datagram.
        let awaits_answer = flow.awaits_answer(now) && !flow.is_unreachable.get() && !self.is_killed(flow);
        // The old socket stays open for the answer, and needs a slot of its own.
        match awaits_answer
            .then(|| FlowSlot::take(&self.worker.shared.admission, &self.worker.shared.counters, &self.worker.account))
            .flatten()
        {
            Some(slot) => {
                tokio::task::spawn_local(async move {
                    tokio::time::sleep(ANSWER_TIMEOUT).await;
                    old.abort();
                    drop(slot);
                });
            }
            None => old.abort(),
        }
        Some(next)
    }

    fn is_killed(&self, flow: &Flow) -> bool {
        is_cut(&self.worker.shared, &flow.lease.backend().load)
    }

    /// Opens a flow to a backend that is not in `tried`.
    fn connect(
        &self,
        flows: &mut Flows<Entry>,
        pool: &Arc<Pool>,
        key: &Key,
        tried: &mut Vec<SocketAddr>,
        now: Instant,
    ) -> Option<Rc<Flow>> {
        while let Some(lease) = pick(pool, key.client, tried, now).filter(|_| tried.len() <= TRIES) {
            let address = lease.backend().address;
            let is_own_port = is_own_listener(&self.worker.shared.listening_udp.load(), address);
            let open = || match is_own_port {
                true => Err(io::ErrorKind::ConnectionRefused.into()),
                false => watched(socket::connect(address)?),
            };
            let connected = open().or_else(|error| match flows.evictable(now.into(), ANSWER_TIMEOUT) {
                // There may be no file descriptor left. Evicting a flow frees one.
                Some(id) if is_local_error(&error) => {
                    flows.remove(id);
                    open()
                }
                _ => Err(error),
            });
            match connected {
                Ok(backend) => {
                    return Some(Rc::new(Flow {
                        listener: Rc::clone(self.listener),
                        client: key.client,
                        local: key.local,
                        backend,
                        lease,
                        pool: RefCell::new(Arc::clone(pool)),
                        id: Cell::new(None),
                        asked_at: Cell::new(None),
                        sent_at: Cell::new(now),
                        is_answered: Cell::new(false),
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
}

impl Flow {
    fn record_sent(&self, now: Instant) {
        self.sent_at.set(now);
        self.asked_at.update(|first| first.or(Some(now)));
    }

    fn record_answer(&self) {
        self.asked_at.set(None);
        self.is_answered.set(true);
    }

    /// Whether the client's last datagram may still be answered. An answer may have any number of datagrams.
    fn awaits_answer(&self, now: Instant) -> bool {
        now < self.sent_at.get() + ANSWER_TIMEOUT
    }

    /// Whether the flow stays for its answers after the listen ports have closed. A stop waits only briefly, because no
    /// process serves the ports meanwhile.
    fn outlasts_port(&self, shared: &Shared, now: Instant) -> bool {
        match shared.replaced_at.get() {
            Some(replaced_at) => now < *replaced_at + UDP_UPGRADE_GRACE,
            None => self.awaits_answer(now),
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

/// Starts a task that forwards the answers of a flow.
fn spawn_answers(worker: &Rc<Worker>, flow: &Rc<Flow>) -> AbortHandle {
    let (worker, flow) = (Rc::clone(worker), Rc::clone(flow));
    let changes_seen = worker.changes.notifications();
    let answer = async move {
        let answers = pin!(forward_answers(&worker, &flow));
        if worker
            .run_while_admitted(flow.lease.backend(), flow.client.ip(), None, changes_seen, answers)
            .await
            .is_none()
        {
            end_flow(&worker, &flow);
        }
    };
    tokio::task::spawn_local(answer).abort_handle()
}

/// Forwards answers until it is aborted, or the backend is removed and its flows are cut.
async fn forward_answers(worker: &Worker, flow: &Flow) -> io::Result<()> {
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
                if read_answers(worker, flow) {
                    ready.clear_ready();
                } else {
                    drop(ready);
                    tokio::task::yield_now().await;
                }
            }
        }
    }
}

/// Returns whether all answers were read.
fn read_answers(worker: &Worker, flow: &Flow) -> bool {
    let mut buffer = worker.udp.buffer.borrow_mut();
    for _ in 0..BATCH_MAX {
        match io::Read::read(&mut flow.backend.get_ref(), &mut buffer) {
            Ok(length) => forward_answer(worker, flow, buffer.get(..length).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
            Err(error) if is_unreachable_error(&error) => flow.record_unreachable(worker),
            // An interruption, or an error that an earlier datagram has caused.
            Err(_) => {}
        }
    }
    false
}

fn forward_answer(worker: &Worker, flow: &Flow, bytes: &[u8]) {
    let (now, shared) = (Instant::now(), &worker.shared);
    flow.record_answer();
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
    if shared.closing.is_cancelled() && !flow.outlasts_port(shared, now) {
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

/// Whether `client` may be answered. A spoofed datagram can carry our own address as its source: then the proxy would
/// talk to itself forever.
fn is_answerable(client: SocketAddr, local: SocketAddr) -> bool {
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
            assert_eq!(is_answerable(client.parse().unwrap(), local), expected, "{client}");
        }
    }
}
