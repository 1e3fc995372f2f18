//! The pool of HTTP/2 connections to backends. Each worker multiplexes requests over its own connections, and opens
//! another one when they are full.
//!
//! A request never waits in `h2` for a free stream. There it would depend on the requests of other clients, and `h2`
//! would keep its head in memory even after it was cancelled, outside the memory budget.
//!
//! Clients can make the pool grow, by one connection for each request if the backend allows only one stream. So each
//! connection is charged to the memory budget: first to the client whose request has opened it, and after that request
//! to the worker. Evictions only free the memory of clients, so the pool closes idle connections itself when the budget
//! is over 5/8 full.
//!
//! Requests for different hosts share these connections, so the certificate of an `h2` backend is checked by the same
//! names for all of them.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use h2::client::{Builder, SendRequest};
use scrimp_model::pass::PassDigest;
use scrimp_pools::backend::{Backend, Load};
use socket2::SockRef;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::http2::frames::FRAME_BYTES_MAX;
use crate::http2::receive_window::{ReceiveWindow, STREAM_BYTES_MIN};
use crate::http2::wire::{RESET_STREAMS_MAX, SMALL_FRAMES_BUDGET, Wire};
use crate::limit::fair_queue::{Payer, Work};
use crate::limit::memory::{Account, Charge};
use crate::limit::scheduler::{self, Turns};
use crate::upstream::http1_pool::{IDLE_AGE_MAX_NO_RETRY, Upstream};

/// Number of requests on a connection after which another one is opened. A backend may set a lower limit.
const STREAMS_MAX: usize = 100;

/// The flow-control window of a connection in bytes. It has room for the windows of all streams, so streams whose
/// clients do not read cannot use it up and block the other streams.
const WINDOW_BYTES: u32 = STREAMS_MAX as u32 * STREAM_BYTES_MIN;

/// Maximum number of requests that may share a connection while its streams have large flow-control windows. With more,
/// streams whose clients do not read could fill the connection's window and block the rest.
const LARGE_STREAMS_MAX: u32 = 2;

/// Maximum number of bytes that wait to be sent on one stream.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

/// Maximum length of a response head, as for HTTP/1.1.
const HEADER_BYTES_MAX: u32 = 64 * 1024;

/// Memory of a connection without its streams, mostly the buffers of `h2`.
const CONNECTION_BYTES: usize = 56 * 1024;

/// Idle timeout of a pooled connection.
const IDLE_AGE_MAX: Duration = Duration::from_secs(60);

/// How long sent bytes may remain without a TCP acknowledgement (`TCP_USER_TIMEOUT`). After that the connection is
/// lost.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(20);

/// The address of a backend, and its [`Backend::tunnel_pass`].
type Key = (SocketAddr, Option<PassDigest>);

/// All connections of a worker, by backend.
pub(crate) struct Connections {
    backends: RefCell<HashMap<Key, Rc<BackendConnections>>>,
    /// The worker thread's account in the memory budget. It is charged for the connections and their large flow-control
    /// windows.
    account: Rc<Account>,
}

/// The connections to one backend.
#[derive(Default)]
struct BackendConnections {
    connections: RefCell<Vec<Rc<Connection>>>,
    /// Held by the request that is opening a connection. Other requests wait for the lock, because they can share the
    /// new connection.
    opening: Mutex<()>,
    /// How often opening a connection has failed.
    failures: Cell<u64>,
}

/// A connection to a backend.
pub(crate) struct Connection {
    sender: SendRequest<Bytes>,
    pub(crate) wire: Wire,
    pub(crate) window: Rc<ReceiveWindow>,
    /// Number of requests in progress.
    open: Rc<Cell<usize>>,
    /// Whether the connection accepts no new requests.
    is_over: Rc<Cell<bool>>,
    idle_since: Cell<Instant>,
    load: Arc<Load>,
    /// The share of CPU time in which the connection and its requests run.
    work: Work,
    /// The connection's memory in bytes, including its TLS layers but not its streams.
    bytes: usize,
    /// The connection's memory as charged to the worker thread's account in the memory budget. It is 0 while the client
    /// whose request has opened the connection is charged instead.
    charge: Charge,
}

impl Connection {
    /// Marks the connection as accepting no new requests. Requests in progress continue.
    pub(crate) fn retire(&self) {
        self.is_over.set(true);
    }

    fn is_usable(&self) -> bool {
        !self.is_over.get() && !self.load.removed.is_cancelled() && !self.wire.with_stream(|stream| stream.is_stale())
    }

    fn has_room(&self) -> bool {
        self.open.get() < STREAMS_MAX && self.has_free_stream()
    }

    /// Whether the backend accepts another request on this connection.
    fn has_free_stream(&self) -> bool {
        self.is_usable() && self.open.get() < self.sender.current_max_send_streams()
    }
}

/// Permission to send one request over a connection. It occupies one of the connection's streams until it is dropped.
pub(crate) struct StreamPermit {
    pub(crate) connection: Rc<Connection>,
    pub(crate) sender: SendRequest<Bytes>,
    pool: Rc<BackendConnections>,
    /// The connection's memory as charged to the client's account in the memory budget, if the connection was opened
    /// for this request.
    opener: Option<Charge>,
}

impl StreamPermit {
    fn new(pool: &Rc<BackendConnections>, connection: &Rc<Connection>, opener: Option<Charge>) -> Self {
        scheduler::assign(connection.work);
        connection.open.set(connection.open.get() + 1);
        Self { connection: Rc::clone(connection), sender: connection.sender.clone(), pool: Rc::clone(pool), opener }
    }

    /// Whether the connection was opened for this request.
    pub(crate) fn is_fresh(&self) -> bool {
        self.opener.is_some()
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let Connection { open, idle_since, window, bytes, charge, .. } = &*self.connection;

        // If this request opened the connection, its client has been charged for the connection's memory so far. Charge
        // the worker thread from now on.
        if let Some(opener) = self.opener.take() {
            drop(opener);
            charge.set(*bytes);
        }

        open.set(open.get() - 1);
        idle_since.set(Instant::now());

        if open.get() == 0 {
            window.reset();
            self.pool.shrink_if_crowded(charge.account());
        }
    }
}

impl BackendConnections {
    /// Closes idle connections if the memory budget of `account` is over 5/8 full. The first connection is kept, so
    /// that a backend with little traffic needs no handshake for each request.
    fn shrink_if_crowded(&self, account: &Account) {
        let mut connections = self.connections.borrow_mut();
        if connections.len() > 1 && account.is_budget_crowded() {
            connections.extract_if(1.., |connection| connection.open.get() == 0).for_each(drop);
        }
    }

    /// Retires the connections that have been idle for [`IDLE_AGE_MAX_NO_RETRY`], so that they get no new requests.
    fn retire_idle(&self) {
        for connection in self.connections.borrow().iter() {
            if connection.open.get() == 0 && connection.idle_since.get().elapsed() >= IDLE_AGE_MAX_NO_RETRY {
                connection.retire();
            }
        }
    }

    /// Returns a permit for a connection that has room for another request.
    fn find(self: &Rc<Self>) -> Option<StreamPermit> {
        let mut connections = self.connections.borrow_mut();
        connections.retain(|connection| connection.is_usable());
        connections
            .iter()
            .find(|connection| connection.has_room())
            .map(|connection| StreamPermit::new(self, connection, None))
    }

    /// Returns a permit for the connection with the fewest requests that has a free stream. It is the last resort if no
    /// other connection can be opened.
    fn least_loaded(self: &Rc<Self>) -> Option<StreamPermit> {
        let connections = self.connections.borrow();
        let free = connections.iter().filter(|connection| connection.has_free_stream());
        free.min_by_key(|connection| connection.open.get()).map(|connection| StreamPermit::new(self, connection, None))
    }
}

impl Connections {
    pub(crate) fn new(account: &Rc<Account>) -> Self {
        Self { backends: RefCell::default(), account: Rc::clone(account) }
    }

    /// Returns a permit to send one request to this backend, opening a connection with `connect` if necessary. Returns
    /// `None` if no connection can be opened and no stream is free.
    ///
    /// A request that cannot be retried gets no connection that has been idle, because the backend may be closing it.
    /// `client` is charged for a new connection until the permit is dropped.
    pub(crate) async fn take<C>(
        &self,
        backend: &Backend,
        client: &Rc<Account>,
        is_retryable: bool,
        connect: C,
    ) -> Option<StreamPermit>
    where
        C: Future<Output = Option<Upstream>>,
    {
        let key = (backend.address, backend.tunnel_pass());
        let connections = Rc::clone(self.backends.borrow_mut().entry(key).or_default());
        if !is_retryable {
            connections.retire_idle();
        }
        if let Some(permit) = connections.find() {
            return Some(permit);
        }

        // Only one request connects at a time. Look again after the wait, because another request may have opened a
        // connection.
        let failures = connections.failures.get();
        let _opening = connections.opening.lock().await;
        if let Some(permit) = connections.find() {
            return Some(permit);
        }
        if connections.failures.get() != failures {
            // Another request failed to connect while this one waited for the lock, so do not try again immediately.
            return connections.least_loaded();
        }

        let connection = match connect.await {
            Some(upstream) => open(upstream, backend, &self.account).await,
            None => None,
        };
        let Some(connection) = connection.map(Rc::new) else {
            connections.failures.set(failures + 1);
            return connections.least_loaded();
        };

        connections.connections.borrow_mut().push(Rc::clone(&connection));
        Some(StreamPermit::new(&connections, &connection, Some(client.charge(connection.bytes))))
    }

    /// Drops connections that are closed or have been idle for long, or whose backend was removed.
    pub(crate) fn sweep(&self) {
        let is_wanted = |connection: &Rc<Connection>| {
            connection.is_usable()
                && (connection.open.get() > 0 || connection.idle_since.get().elapsed() < IDLE_AGE_MAX)
        };

        self.backends.borrow_mut().retain(|_, backend| {
            backend.shrink_if_crowded(&self.account);
            let mut connections = backend.connections.borrow_mut();
            connections.retain(is_wanted);
            // Keep the entry of a backend without connections if a request holds a reference to it, because that
            // request may be about to open a connection.
            !connections.is_empty() || Rc::strong_count(backend) > 1
        });
    }
}

/// Does the HTTP/2 handshake on a new connection. Returns `None` if that fails.
async fn open(upstream: Upstream, backend: &Backend, account: &Rc<Account>) -> Option<Connection> {
    // Set a TCP timeout, because a machine that has lost power does not close its connections. Ignore an error: the
    // loss is then only noticed later.
    let _ = SockRef::from(upstream.stream.tcp()).set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX));

    let bytes = CONNECTION_BYTES + upstream.stream.encryption_bytes();
    let wire = Wire::to_backend(upstream);
    let (sender, connection) = Builder::new()
        .enable_push(false)
        .initial_window_size(STREAM_BYTES_MIN)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .data_frame_budget(SMALL_FRAMES_BUDGET)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_concurrent_reset_streams(RESET_STREAMS_MAX)
        .handshake::<_, Bytes>(wire.clone())
        .await
        .ok()?;

    let is_over = Rc::new(Cell::new(false));
    let open = Rc::new(Cell::new(0));
    let window = Rc::new(ReceiveWindow::new(account, WINDOW_BYTES, LARGE_STREAMS_MAX));
    let work = Work::Multiplexed(backend.owner);
    spawn_driver(connection, work, wire.clone(), Rc::clone(&window), Rc::clone(&open), Rc::clone(&is_over));

    Some(Connection {
        sender,
        wire,
        window,
        open,
        is_over,
        idle_since: Cell::new(Instant::now()),
        load: Arc::clone(&backend.load),
        work,
        bytes,
        // The client that opens the connection pays for its memory, until that client's request has finished.
        charge: account.charge(0),
    })
}

/// Spawns the task that drives `connection` and sends the backend updates of its flow-control window sizes. The task
/// sets `is_over` when the connection closes.
fn spawn_driver(
    mut connection: h2::client::Connection<Wire, Bytes>,
    work: Work,
    wire: Wire,
    window: Rc<ReceiveWindow>,
    open: Rc<Cell<usize>>,
    is_over: Rc<Cell<bool>>,
) {
    tokio::task::spawn_local(async move {
        let mut drive = |cx: &mut Context<'_>| {
            wire.begin_turn();

            let set_stream_window = |size| connection.set_initial_window_size(size).is_ok();
            if let Some(size) = window.announce(open.get(), set_stream_window) {
                connection.set_target_window_size(size);
            }

            // Ignore the connection's error, because the requests in progress receive it too. If the backend floods the
            // proxy with useless frames, drop the connection, which fails its requests.
            match Pin::new(&mut connection).poll(cx) {
                Poll::Pending if wire.violation().is_none() => Poll::Pending,
                _ => Poll::Ready(()),
            }
        };

        let mut turns = Turns::new(Payer { work, ..Payer::default() });
        poll_fn(|cx| turns.poll(cx, &mut drive)).await;
        is_over.set(true);
    });
}
