//! The client-facing side of the proxy. Each worker thread accepts connections and hands them to their protocol:
//! `http1`, `http2`, or the crate's modules `tcp` and `udp`. The HTTP servers parse requests and pass them to
//! `forward`. `pressure` reports limits that are reached, and returns freed memory to the kernel.

pub(crate) mod http1;
pub(crate) mod http2;
pub(crate) mod pressure;

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::task::ready;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context;
use scrimp_model::backoff::Backoff;
use scrimp_model::name::Port;
use scrimp_pools::pool::{Pools, PortRoutes};
use scrimp_sys::watch::Watched as _;
use scrimp_sys::{descriptors, heartbeat};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};
use tracing::trace;

use crate::access::ListChanges;
use crate::io::proxy_protocol::Parsed;
use crate::io::stream::reset_on_close;
use crate::io::{buffer, proxy_protocol, splice};
use crate::limit::admission::{Slot, Waiting};
use crate::limit::fair_queue::Payer;
use crate::limit::memory::{Account, Ledger};
use crate::limit::scheduler::{self, Turns};
use crate::listen::{ListenSocket, Listening, Sockets};
use crate::log::requests::{Batch, Lines};
use crate::shared::Shared;
use crate::udp::flow::Udp;
use crate::upstream::http1_pool::UpstreamPool;
use crate::upstream::http2_pool::Connections;
use crate::worker::{ConnectionGuard, CurrentPools, Settings, Worker};
use crate::{tcp, udp};

/// How often unused backend connections and buffers are freed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Memory of a client connection without buffers: its task, its timer and its sockets. An idle one takes about 2.5 KiB.
const CONNECTION_BYTES: usize = 3 * 1024;

/// Backoff after a failed accept.
const ACCEPT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(50));

/// Starts worker `index`, which runs until the proxy stops.
pub(super) fn spawn(
    index: usize,
    shared: &Arc<Shared>,
    pools: watch::Receiver<Arc<Pools>>,
    sockets: watch::Receiver<Sockets>,
    request_log: mpsc::Sender<Batch>,
) -> anyhow::Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    let (started, has_started) = std::sync::mpsc::channel();

    let thread = std::thread::Builder::new().name(format!("proxy-{index}")).spawn(move || {
        let _guard = shared.stopped.clone().drop_guard();

        // A `LocalRuntime` cannot move between threads, so the worker's thread creates it and reports the result.
        match runtime() {
            Ok(runtime) => {
                let _ = started.send(Ok(()));
                runtime.block_on(run(index, shared, pools, sockets, request_log));
                // Do not wait for the blocking threads: they may be stuck on a disk that hangs.
                runtime.shutdown_background();
            }
            Err(error) => {
                let _ = started.send(Err(error));
            }
        }
    });

    let thread = thread.context("no thread can be started")?;
    has_started.recv().context("a worker exited at its start")?.context("no event queue can be made")?;
    Ok(thread)
}

fn runtime() -> io::Result<LocalRuntime> {
    // A few blocking threads are enough: they are mainly used for temporary files.
    Builder::new_current_thread().enable_all().max_blocking_threads(4).build_local(LocalOptions::default())
}

/// Runs a worker's main loop until the proxy stops: follows drains, pools and listen ports, and frees unused resources.
async fn run(
    index: usize,
    shared: Arc<Shared>,
    pools: watch::Receiver<Arc<Pools>>,
    mut sockets: watch::Receiver<Sockets>,
    request_log: mpsc::Sender<Batch>,
) {
    let mut loads_updated = shared.loads_updated.subscribe();
    let mut leaving = shared.leaving.subscribe();
    leaving.mark_changed();

    let worker = Worker::start(index, &shared, pools, request_log);
    trace!("started: proxy worker {index}");
    tokio::task::spawn_local(heartbeat::beat());
    tokio::task::spawn_local(keep_early_timer());
    let mut rounds = tokio::task::spawn_local(scheduler::run_rounds());
    let mut udp_sweep = tokio::task::spawn_local(udp::sweep(Rc::clone(&worker)));

    let mut accepting = HashMap::new();
    let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
    loop {
        tokio::select! {
            () = shared.stop.cancelled() => break,
            // The UDP sweep returns only if it panics. Stop the worker then, because its flows would never expire.
            _ = &mut udp_sweep => break,
            // The scheduler's task also returns only if it panics. Tasks in its queue would then wait forever.
            _ = &mut rounds => break,
            () = shared.draining.cancelled(), if !worker.is_ending.get() => {
                worker.is_ending.set(true);
                worker.is_stopping.set(shared.admission.is_draining());
                worker.set_draining(true);
            }
            Ok(()) = leaving.changed(), if !worker.is_ending.get() => worker.set_draining(leaving.get_and_update()),
            () = shared.admission.room_requested.notified() => {
                worker.close_idle();
            }
            Ok(()) = loads_updated.changed() => {
                worker.changes.notify_waiters();
                worker.note_list_changes();
                worker.upstreams.sweep(&shared.admission, Instant::now());
            }
            // An error means that the task that manages the listen sockets has exited, and all ports are
            // closed. The `Ok` pattern then disables this branch.
            Ok(()) = sockets.changed() => {}
            _ = sweep.tick() => worker.free_unused(),
        }

        worker.update_sockets(&sockets.get_and_update(), &mut accepting);
    }

    // The caller shuts the runtime down next, which drops all remaining connections.
}

/// Keeps a timer pending that is due before the timer of any request. tokio makes a system call whenever a new timer is
/// the earliest one, and this saves that call for each request.
async fn keep_early_timer() {
    loop {
        tokio::time::sleep(scrimp_pools::backend::LATE * 9 / 10).await;
    }
}

/// The protocol of a listen port.
enum PortProtocol {
    Tcp {
        /// Whether the server name in a client's first TLS message selects the application.
        is_by_name: bool,
    },
    /// HTTP, where each request is routed separately.
    Http,
    /// A UDP port, on which no TCP connection is served.
    None,
}

impl PortProtocol {
    fn of(routes: Option<&PortRoutes>) -> Self {
        match routes {
            Some(PortRoutes::Tcp(routes)) => Self::Tcp { is_by_name: routes.is_by_name() },
            // Treat a port without routes as HTTP: it either redirects clients to HTTPS, or has just lost its last
            // route.
            Some(PortRoutes::Http(_)) | None => Self::Http,
            Some(PortRoutes::Udp(_)) => Self::None,
        }
    }
}

impl Worker {
    /// Creates the state of worker `index`, and starts the task that flushes its request log.
    fn start(
        index: usize,
        shared: &Arc<Shared>,
        pools: watch::Receiver<Arc<Pools>>,
        request_log: mpsc::Sender<Batch>,
    ) -> Rc<Self> {
        let first_pools = pools.get();
        splice::set_pipe_limit(shared.admission.pipes);

        let request_lines = Lines::new(request_log, Arc::clone(&shared.counters));
        tokio::task::spawn_local(Rc::clone(&request_lines).run());

        let ledger = Ledger::new(&shared.memory);
        let account = Account::new(&ledger, Arc::default(), None);
        Rc::new(Self {
            shared: Arc::clone(shared),
            upstreams: UpstreamPool::default(),
            http2_connections: Connections::new(&account),
            ledger,
            account,
            changes: Rc::default(),
            list_changes: ListChanges::default(),
            drain_started: Rc::default(),
            idle_clients: Rc::default(),
            slot_queue: Mutex::default(),
            draining_since: Cell::default(),
            is_ending: Cell::default(),
            is_stopping: Cell::default(),
            udp: Udp::default(),
            request_lines,
            index,
            pools: RefCell::new(CurrentPools { source: pools, pools: first_pools }),
            config: RefCell::new(Rc::new(Settings(shared.config.load_full()))),
        })
    }

    /// Frees unused backend connections and buffers, and reports the worker's exact memory usage to the proxy's shared
    /// memory budget.
    fn free_unused(&self) {
        self.upstreams.sweep(&self.shared.admission, Instant::now());
        self.http2_connections.sweep();
        buffer::sweep();

        // The allocator keeps freed pages for each thread, and only that thread can return them to the kernel.
        mimalloc::collect(true);
        self.ledger.report();
    }

    /// Makes sure that each of `sockets` has an accept task in `accepting`, and aborts the tasks of all other sockets.
    fn update_sockets(self: &Rc<Self>, sockets: &Sockets, accepting: &mut HashMap<usize, AbortHandle>) {
        let wanted: HashSet<usize> = sockets.iter().map(|socket| socket.socket.key()).collect();
        accepting.retain(|key, task| {
            let stays = wanted.contains(key) && !task.is_finished();
            if !stays {
                task.abort();
            }
            stays
        });

        for socket in sockets.iter() {
            accepting.entry(socket.socket.key()).or_insert_with(|| {
                let task = scheduler::in_turns(Payer::default(), Rc::clone(self).accept(socket.clone()));
                tokio::task::spawn_local(task).abort_handle()
            });
        }
    }

    /// Accepts connections or receives datagrams on one listen port, until the task is aborted.
    async fn accept(self: Rc<Self>, ListenSocket { port, socket: listening, .. }: ListenSocket) {
        let result = match &listening {
            // All workers accept from one socket, so that no client waits for a busy worker while another one is free.
            Listening::Tcp(socket) => match socket.try_clone().and_then(TcpListener::from_std) {
                Ok(listener) => {
                    self.accept_all(port, &listener).await;
                    Ok(())
                }
                Err(error) => Err(error),
            },
            Listening::Udp(sockets) => match sockets.get(self.index) {
                Some(socket) => udp::serve(Rc::clone(&self), port, Arc::clone(socket)).await,
                None => Ok(()),
            },
        };

        // Listening fails only if no file descriptor was left. Just count the failure, because `update_sockets` soon
        // starts this task again.
        if result.is_err() {
            self.shared.counters.accept_failures.inc();
        }
        drop(listening);
    }

    /// Accepts clients until the port is closed. Counts errors, and backs off after each.
    async fn accept_all(self: &Rc<Self>, port: Port, listener: &TcpListener) {
        let mut delay = ACCEPT_BACKOFF.initial;
        loop {
            match listener.accept().await {
                Ok((client, peer)) => {
                    delay = ACCEPT_BACKOFF.initial;
                    self.admit(port, client, peer);
                    if scheduler::is_turn_over() {
                        tokio::task::yield_now().await;
                    }
                }
                Err(error) => {
                    self.shared.counters.accept_failures.inc();
                    if descriptors::is_shortage(&error) {
                        self.upstreams.clear();
                    }

                    tokio::time::sleep(delay).await;
                    delay = ACCEPT_BACKOFF.after(delay);
                }
            }
        }
    }

    /// Serves a new client as soon as there is a free slot.
    fn admit(self: &Rc<Self>, port: Port, client: TcpStream, peer: SocketAddr) {
        // Exempt a trusted proxy from the limits per address, because it forwards the connections of many clients.
        let address = if self.config().trusts(peer.ip()) { None } else { Some(peer.ip()) };

        self.thin_out_idle();
        if let Some(slot) = self.find_slot(address, false) {
            return self.serve(port, client, peer, address, slot);
        }

        let Some(waiting) = Waiting::take(&self.shared.admission) else {
            // The queue of clients that wait for a connection slot is full, possibly with clients of a single address.
            // Before rejecting the new client, try to evict another one, even one that is not idle.
            if let Some(slot) = self.find_slot(address, true) {
                return self.serve(port, client, peer, address, slot);
            }
            self.shared.counters.connections_refused.inc();
            return reset_on_close(&client);
        };

        let worker = Rc::clone(self);
        tokio::task::spawn_local(async move {
            let slot = worker.wait_for_slot(address).await;
            drop(waiting);
            if let Some(slot) = slot {
                worker.serve(port, client, peer, address, slot);
            }
        });
    }

    /// Reads the PROXY protocol header of a trusted proxy, and returns the client's address, or `peer` if the header
    /// has none. Returns `None` if no valid header has arrived in time.
    async fn proxied_address(&self, client: &TcpStream, peer: SocketAddr) -> Option<SocketAddr> {
        match timeout(self.config().timeouts.first_byte, read_proxy_header(client)).await {
            Ok(Ok(source)) => Some(source.unwrap_or(peer)),
            Ok(Err(_)) | Err(_) => {
                self.shared.counters.proxy_header_failures.inc();
                None
            }
        }
    }

    /// Starts the task that serves a client which has got a connection slot. A panic in it closes only this connection.
    /// `address` is the client's IP address for the limits per address, or `None` for a trusted proxy.
    fn serve(self: &Rc<Self>, port: Port, client: TcpStream, peer: SocketAddr, address: Option<IpAddr>, slot: Slot) {
        self.shared.counters.connections.inc();
        let memory = slot.open_account(&self.ledger, address).charge(CONNECTION_BYTES);
        let guard = ConnectionGuard { shared: Arc::clone(&self.shared), slot, memory };
        let since = Instant::now();

        let config = self.config();
        let expects_proxy_header = config.proxy_protocol.contains(&port) && config.trusts(peer.ip());
        if !expects_proxy_header {
            return self.start_task(port, client, peer, since, guard);
        }

        let worker = Rc::clone(self);
        self.spawn(guard.slot.at(), guard.payer(), async move {
            let _buffers = guard.account().charge(3 * proxy_protocol::V2_BYTES_MAX);
            match worker.proxied_address(&client, peer).await {
                Some(source) => {
                    if source != peer {
                        guard.slot.set_address(source.ip());
                        guard.account().set_address(source.ip());
                    }
                    worker.start_task(port, client, source, since, guard);
                }
                None => reset_on_close(&client),
            }
        });
    }

    /// Spawns `task` for the connection at position `at` in the table of clients. An eviction of the connection aborts
    /// it. The task's CPU time is charged to `payer`, until the task finds its site.
    fn spawn(self: &Rc<Self>, at: u32, payer: Payer, task: impl Future<Output = ()> + 'static) {
        let worker = Rc::clone(self);
        // Box the task and wrap it with `poll_fn` to save memory: an `async` block around it would reserve space for
        // its future twice.
        let mut task = Box::pin(task);
        let mut turns = Turns::new(payer);
        let task = poll_fn(move |cx| {
            turns.poll(cx, |cx| {
                ready!(worker.poll_memory(cx, Some(at)));
                task.as_mut().poll(cx)
            })
        });

        self.shared.admission.clients.set_task(at, tokio::task::spawn_local(task).abort_handle());
    }

    /// Starts the task that serves the port's protocol. The PROXY protocol header and the TLS handshake run in separate
    /// tasks, so that a connection does not hold their memory for its whole life.
    fn start_task(
        self: &Rc<Self>,
        port: Port,
        client: TcpStream,
        peer: SocketAddr,
        since: Instant,
        guard: ConnectionGuard,
    ) {
        let worker = Rc::clone(self);
        let at = guard.slot.at();
        let payer = guard.payer();

        // Copy only the protocol out of the pools. A connection can last for hours, and must not keep old pools alive.
        match self.with_pools(|pools| PortProtocol::of(pools.tcp_port_routes(port))) {
            PortProtocol::Tcp { is_by_name } => {
                self.spawn(at, payer, tcp::serve(worker, client, peer, port, is_by_name, since, guard));
            }
            PortProtocol::Http if self.shared.tls.is_tls_port(port, &self.shared.config.load()) => {
                self.spawn(at, payer, async move {
                    let server = &worker.shared.tls.server;
                    if let Some(client) = server.accept(&worker, guard.account(), client, port, since).await {
                        // Restart the clock, so that the handshake does not count against the timeout for the first
                        // request.
                        let serving = http1::serve(Rc::clone(&worker), client, peer, port, Instant::now(), guard);
                        worker.spawn(at, scheduler::payer(), serving);
                    }
                });
            }
            PortProtocol::Http => self.spawn(at, payer, http1::serve(worker, client.into(), peer, port, since, guard)),
            PortProtocol::None => {}
        }
    }
}

/// Reads a PROXY protocol header, and no byte beyond it. Returns the client's address, or `None` if the proxy has
/// opened the connection on its own behalf or does not know the client.
pub(super) async fn read_proxy_header(stream: &TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut header = Vec::new();
    let mut peeked = vec![0; proxy_protocol::V2_BYTES_MAX];

    loop {
        let count = stream.peek(&mut peeked).await?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let before = header.len();
        header.extend_from_slice(&peeked[..count]);
        let parsed = proxy_protocol::parse(&header);
        let header_bytes = match parsed {
            Parsed::Whole { length, .. } => length - before,
            Parsed::Partial => count,
            Parsed::Invalid => return Err(io::ErrorKind::InvalidData.into()),
        };

        // Consume only the bytes of the header. They were already peeked, so the read cannot block.
        if stream.try_read(&mut peeked[..header_bytes])? != header_bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if let Parsed::Whole { source, .. } = parsed {
            return Ok(source);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;
    use std::sync::Mutex;
    use std::time::Duration;

    use scrimp_model::app::Protocol;
    use scrimp_model::certificate::Managed;
    use scrimp_model::member::{Reach, Roster};
    use scrimp_pools::pool::PoolInputs;
    use scrimp_report::ProxyCounters;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tracing::field::Field;
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Metadata, Subscriber};

    use super::*;
    use crate::forward::PANIC_PATH;
    use crate::{Config, Proxy};

    /// Returns the pools for one application at `listen` whose backend refuses connections.
    fn pools(listen: Port) -> Pools {
        let roster = Roster::of_one(([127, 0, 0, 1], 9).into(), Protocol::Http, listen, Reach::Unknown);
        Pools::default().next(&roster, &PoolInputs::default(), std::time::Instant::now())
    }

    async fn until(what: &str, condition: impl Fn() -> bool) {
        let start = Instant::now();
        while !condition() {
            assert!(start.elapsed() < Duration::from_secs(10), "{what}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn get(client: &mut TcpStream, path: &str) -> String {
        client.write_all(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = [0; 1024];
        let count = client.read(&mut response).await.unwrap_or(0);
        String::from_utf8_lossy(&response[..count]).into_owned()
    }

    async fn get_http2(sender: &h2::client::SendRequest<bytes::Bytes>, path: &str) -> Result<u16, h2::Error> {
        let mut sender = sender.clone().ready().await?;
        let request = http::Request::builder().uri(format!("http://a{path}")).body(()).unwrap();
        Ok(sender.send_request(request, true)?.0.await?.status().as_u16())
    }

    /// The warnings and errors that [`Logger`] has captured in this test process.
    static LOG: Mutex<String> = Mutex::new(String::new());

    struct Logger;

    impl Subscriber for Logger {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            *metadata.level() <= tracing::Level::WARN
        }
        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }
        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn event(&self, event: &Event<'_>) {
            let mut log = LOG.lock().unwrap();
            event.record(&mut |_: &Field, value: &dyn Debug| log.push_str(&format!("{value:?}\n")));
        }
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    #[tokio::test]
    async fn panic_ends_only_its_connection_or_stream() {
        tracing::subscriber::set_global_default(Logger).unwrap();
        let _sockets = scrimp_sys::inherited::TEST_LOCK.lock().await;

        // Listen on a loopback address that no other test uses, so that none can take the port before the proxy binds
        // it.
        let ip = [127, 0, 0, 72].into();
        let listen = Port::new(std::net::TcpListener::bind((ip, 0)).unwrap().local_addr().unwrap().port()).unwrap();
        let counters = Arc::new(ProxyCounters::default());
        let config = Config { bind: vec![ip], workers: 1, hold: Duration::ZERO, ..Config::default() };
        let (_pools, source) = watch::channel(Arc::new(pools(listen)));
        let state = watch::channel(Arc::default()).1;
        let proxy = Proxy::start(
            config,
            source,
            Managed::none(),
            state,
            Arc::default(),
            crate::Revocations::none(),
            Arc::clone(&counters),
        )
        .unwrap();
        let listeners = proxy.listeners();
        until("the port opens", || listeners.get().iter().any(|report| !report.addresses.is_empty())).await;

        let address = SocketAddr::new(ip, listen.get());
        let mut other = TcpStream::connect(address).await.unwrap();
        assert!(get(&mut other, "/").await.starts_with("HTTP/1.1 502 "));

        // A panic in an HTTP/1 request closes its connection.
        for panics in 1..=3 {
            let mut client = TcpStream::connect(address).await.unwrap();
            assert_eq!(get(&mut client, PANIC_PATH).await, "", "the connection ends");
            until("the panic is counted", || {
                (counters.panics.get(), counters.connections_closed.get()) == (panics, panics)
            })
            .await;
        }

        // A panic in an HTTP/2 request resets only its stream.
        let (sender, connection) = h2::client::handshake(TcpStream::connect(address).await.unwrap()).await.unwrap();
        let connection = tokio::spawn(connection);
        for panics in 4..=6 {
            let (broken, fine) = tokio::join!(get_http2(&sender, PANIC_PATH), get_http2(&sender, "/"));
            assert!(broken.unwrap_err().is_reset());
            assert_eq!((fine.unwrap(), counters.panics.get()), (502, panics));
        }

        assert!(get(&mut other, "/").await.starts_with("HTTP/1.1 502 "), "other connections are not affected");
        assert_eq!((counters.connections.get(), counters.connections_closed.get()), (5, 3));

        let line = format!("GET a{PANIC_PATH} for 127.0.0.1: the proxy panicked");
        until("the request is logged", || LOG.lock().unwrap().contains(&line)).await;
        connection.abort();
    }
}
