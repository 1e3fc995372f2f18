//! Opens and closes listen ports as the pools need them, and publishes pools and ports to the workers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::app::{IpProtocol, Transport};
use scrimp_model::backoff::Backoff;
use scrimp_model::certificate::Managed;
use scrimp_model::name::Port;
use scrimp_pools::pool::{AutoHttps, Pools, PortRoutes};
use scrimp_report::ListenReport;
use scrimp_sys::inherited;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::listen;
use crate::listen::{ListenError, ListenSocket, Listening, Sockets};
use crate::shared::Shared;

/// Backoff after a port could not be opened. The first delay is short because a port that is closed and immediately
/// reopened is only busy until the last worker has dropped its old sockets.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(5));

/// How long after the start the proxy leaves a port from systemd unserved while no application uses it. Until then its
/// clients wait in the backlog; afterwards they are accepted and get an error.
const UNUSED_AFTER: Duration = Duration::from_secs(5);

/// How long the last clients of a closing port have to complete their TCP handshake.
const LAST_ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// Maximum time that a closing port stays open for busy workers to accept the clients in its backlog.
const LAST_ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Identifies a listen port at one address.
type PortKey = (Port, IpProtocol, SocketAddr);

/// The channels on which the manager of the listen ports publishes the pools, the open sockets and the status of each
/// port.
pub(crate) struct ManagerOutput {
    pub(crate) pools: watch::Receiver<Arc<Pools>>,
    pub(crate) sockets: watch::Receiver<Sockets>,
    pub(crate) reports: watch::Receiver<Arc<Vec<ListenReport>>>,
}

/// The task that keeps the listen ports in line with the pools and settings.
pub(crate) struct Manager {
    shared: Arc<Shared>,
    source: watch::Receiver<Arc<Pools>>,
    managed: watch::Receiver<Arc<Managed>>,
    pools: watch::Sender<Arc<Pools>>,
    sockets: watch::Sender<Sockets>,
    reports: watch::Sender<Arc<Vec<ListenReport>>>,
    worker_count: usize,
    /// When to start accepting clients on the ports that systemd has passed to this process, but that no application
    /// uses. `None` once that time has passed.
    open_unused_at: Option<Instant>,
    /// The state of each listen port at each address.
    ports: BTreeMap<PortKey, PortState>,
}

/// The state of one listen port at one address.
enum PortState {
    Open(ListenSocket),
    /// This machine does not support the address family (IPv4 or IPv6).
    Skipped,
    Failed {
        reason: Failure,
        /// Whether another socket has the port.
        is_taken: bool,
        retry_at: Instant,
        /// The backoff to use if the next attempt fails too.
        delay: Duration,
    },
}

impl PortState {
    /// Returns the state of a port that has not been tried yet. It is due immediately.
    fn new() -> Self {
        Self::Failed { reason: String::new().into(), is_taken: false, retry_at: Instant::now(), delay: BACKOFF.initial }
    }

    fn failed(reason: Failure, is_taken: bool, now: Instant, delay: Duration) -> Self {
        Self::Failed { reason, is_taken, retry_at: now + delay, delay: BACKOFF.after(delay) }
    }

    /// Returns when to try to open this port next. `None` if it is open or skipped.
    fn due(&self) -> Option<Instant> {
        match self {
            Self::Open(_) | Self::Skipped => None,
            Self::Failed { retry_at, .. } => Some(*retry_at),
        }
    }
}

impl Manager {
    pub(crate) fn new(
        shared: Arc<Shared>,
        worker_count: usize,
        mut source: watch::Receiver<Arc<Pools>>,
        mut managed: watch::Receiver<Arc<Managed>>,
    ) -> (Self, ManagerOutput) {
        let first = source.get_and_update();
        // Make the first turn of `run` apply the initial pools and certificates.
        source.mark_changed();
        managed.mark_changed();

        let (pools, pools_out) = watch::channel(first);
        let (sockets, sockets_out) = watch::channel(Sockets::default());
        let (reports, reports_out) = watch::channel(Arc::default());

        let open_unused_at = Some(Instant::now() + UNUSED_AFTER);
        let ports = BTreeMap::new();
        let manager = Self { shared, source, managed, pools, sockets, reports, worker_count, open_unused_at, ports };
        (manager, ManagerOutput { pools: pools_out, sockets: sockets_out, reports: reports_out })
    }

    /// Runs until the ports close or the proxy stops.
    pub(crate) async fn run(mut self) {
        let closing = self.shared.closing.clone();
        let stop = self.shared.stop.clone();
        tracing::trace!("started: proxy manager");

        loop {
            let due = self.next_due();
            tokio::select! {
                () = closing.cancelled() => break,
                () = stop.cancelled() => break,
                Ok(()) = self.source.changed() => self.publish_pools(),
                Ok(()) = self.managed.changed() => {
                    self.take_managed();
                    self.update_wanted_ports();
                }
                () = self.shared.reconfigured.notified() => self.reconfigure(),
                () = sleep_until(due) => {}
            }

            if self.open_unused_at.is_some_and(|at| at <= Instant::now()) {
                self.open_unused_at = None;
                self.update_wanted_ports();
            }

            self.open_ports();
            self.publish_ports();

            // Report this revision of the pools as in use without waiting for the worker threads: they read the newest
            // pools for each request, and the kernel queues the clients of a new port.
            self.shared.counters.revision.set(self.pools.get().revision);
        }

        if !stop.is_cancelled() {
            self.refuse_new_clients().await;
        }
        self.ports.clear();
        self.publish_ports();
    }

    /// Stops new connections, and waits until the workers have accepted those in the backlog, because closing a port
    /// would reset them. Skips ports that systemd or the next process keeps open: their backlog survives.
    async fn refuse_new_clients(&self) {
        if inherited::has_successor() {
            return;
        }

        let mut closing = Vec::new();
        for state in self.ports.values() {
            if let PortState::Open(ListenSocket { socket: Listening::Tcp(socket), is_kept: false, .. }) = state
                && listen::refuse_new_clients(socket).is_ok()
            {
                closing.push(socket);
            }
        }

        let deadline = Instant::now() + LAST_ACCEPT_TIMEOUT;
        while !closing.is_empty() && Instant::now() < deadline {
            tokio::time::sleep(LAST_ACCEPT_DELAY).await;
            closing.retain(|socket| listen::has_queued_clients(socket));
        }
    }

    /// Installs the newest certificates from automatic HTTPS.
    fn take_managed(&mut self) {
        self.shared.tls.server.replace_managed(self.managed.get_and_update());
    }

    /// Publishes new pools to the worker threads. Then signals the backends' new states to their open requests, and
    /// updates which ports should be open.
    ///
    /// The order matters. A request that has picked a removed backend from the old pools still gets the signal, and no
    /// request can pick that backend after the signal.
    fn publish_pools(&mut self) {
        // Install pending certificates first: the new pools may open port 443, which needs them.
        if self.managed.has_changed().unwrap_or(false) {
            self.take_managed();
        }

        let next = self.source.get_and_update();
        self.shared.cache.follow(&next);
        let last = self.pools.send_replace(Arc::clone(&next));
        last.update_loads(&next);
        self.shared.loads_updated.send_replace(());

        self.update_wanted_ports();
    }

    /// Applies new settings, and tries all ports again at once.
    fn reconfigure(&mut self) {
        self.ports.retain(|_, state| matches!(state, PortState::Open(_) | PortState::Skipped));
        self.update_wanted_ports();
    }

    /// Adds an entry for each port and address that the pools and settings need. Removes all other entries, except
    /// ports that systemd keeps open.
    fn update_wanted_ports(&mut self) {
        let pools = self.pools.get();
        let config = self.shared.config.load_full();
        let extra_port = self.shared.tls.extra_port(&config, &pools).map(|port| (port, IpProtocol::Tcp));
        let wanted: BTreeSet<(Port, IpProtocol)> = pools.ports.keys().copied().chain(extra_port).collect();

        let is_kept = |state: &PortState| matches!(state, PortState::Open(socket) if socket.is_kept);
        self.ports.retain(|(port, protocol, _), state| wanted.contains(&(*port, *protocol)) || is_kept(state));
        for (port, protocol) in &wanted {
            for ip in &config.bind {
                let key = (*port, *protocol, SocketAddr::new(*ip, port.get()));
                self.ports.entry(key).or_insert_with(PortState::new);
            }
        }

        // Serve the ports from systemd even if no application uses them, so that their clients do not hang.
        if self.open_unused_at.is_none() {
            for address in inherited::unused_ports() {
                if let Some(port) = Port::new(address.port()) {
                    self.ports.entry((port, IpProtocol::Tcp, address)).or_insert_with(PortState::new);
                }
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.ports.values().filter_map(PortState::due).chain(self.open_unused_at).min()
    }

    /// Tries to open every port that is due.
    fn open_ports(&mut self) {
        let now = Instant::now();
        let mut descriptors = self.descriptors();

        for ((port, protocol, address), state) in &mut self.ports {
            if state.due().is_none_or(|due| due > now) {
                continue;
            }

            let delay = if let PortState::Failed { delay, .. } = state { *delay } else { BACKOFF.initial };
            let needed = listen::descriptors(*protocol, self.worker_count);
            let opened = if let Err(reason) = self.shared.admission.check_listening(descriptors + needed) {
                Err(ListenError::Failed(reason.context(format!("port {port} is not opened at {}", address.ip()))))
            } else {
                listen::open(*port, *address, *protocol, self.worker_count)
            };

            *state = match opened {
                Ok(socket) => {
                    descriptors += needed;
                    PortState::Open(socket)
                }
                Err(ListenError::NoSuchFamily) => PortState::Skipped,
                Err(ListenError::Taken) => {
                    // Reuse the previous explanation: finding the program that has the port is too slow to repeat on
                    // each retry.
                    let reason = match state {
                        PortState::Failed { reason, is_taken: true, .. } => std::mem::take(reason),
                        _ => listen::explain_taken(*address, *protocol),
                    };
                    PortState::failed(reason, true, now, delay)
                }
                Err(ListenError::Failed(reason)) => PortState::failed(reason, false, now, delay),
            };
        }
    }

    /// Returns what the user can do so that this balancer does not need a port.
    fn alternative(&self, port: Port, transport: Transport) -> &'static str {
        let pools = self.pools.get();
        let mut routes = pools.routes.iter().filter(|route| route.listen == port && route.transport == transport);
        let is_only_for_auto_https = routes.all(|route| route.https == AutoHttps::Copy);

        match (is_only_for_auto_https, self.shared.tls.has_files()) {
            (true, false) => "set lb.acme.mode = \"off\" and restart scrimp",
            (true, true) => "remove lb.certificate to serve only HTTP",
            (false, _) => "give the application another listen port",
        }
    }

    /// Returns the listen ports that are open, with their sockets.
    fn open_sockets(&self) -> impl Iterator<Item = (&PortKey, &ListenSocket)> {
        self.ports.iter().filter_map(|(key, state)| match state {
            PortState::Open(socket) => Some((key, socket)),
            PortState::Skipped | PortState::Failed { .. } => None,
        })
    }

    /// Returns the addresses at which ports of `protocol` are open.
    fn open_addresses(&self, protocol: IpProtocol) -> Vec<SocketAddr> {
        self.open_sockets()
            .filter(|((_, other, _), _)| *other == protocol)
            .map(|((_, _, address), _)| *address)
            .collect()
    }

    /// Returns how many file descriptors the open listen ports take.
    fn descriptors(&self) -> usize {
        self.open_sockets().map(|((_, protocol, _), _)| listen::descriptors(*protocol, self.worker_count)).sum()
    }

    /// Publishes the open ports to admission control and to the workers, and the reports of all ports for the status.
    fn publish_ports(&self) {
        self.shared.admission.set_listening(self.descriptors());
        self.shared.listening.store(Arc::new(self.open_addresses(IpProtocol::Tcp)));
        self.shared.listening_udp.store(Arc::new(self.open_addresses(IpProtocol::Udp)));

        let sockets: Vec<ListenSocket> = self.open_sockets().map(|(_, socket)| socket.clone()).collect();
        self.sockets.send_if_modified(|old| {
            let is_same = old.len() == sockets.len()
                && old.iter().zip(&sockets).all(|(old, new)| old.socket.key() == new.socket.key());
            if !is_same {
                *old = Arc::new(sockets);
            }
            !is_same
        });

        let reports = Arc::new(self.make_reports());
        self.reports.send_if_new(reports);
    }

    fn make_reports(&self) -> Vec<ListenReport> {
        if self.shared.closing.is_cancelled() {
            return Vec::new();
        }

        let pools = self.pools.get();
        let claimed = pools.ports.iter().map(|((port, _), routes)| (*port, transport(routes)));
        let extra_port = self.shared.tls.extra_port(&self.shared.config.load(), &pools);
        let ports = claimed.chain(extra_port.map(|port| (port, Transport::Http)));

        let mut reports: Vec<ListenReport> = ports.map(|(port, transport)| self.report(port, transport)).collect();
        reports.sort_by_key(|report| report.port);
        reports
    }

    fn report(&self, port: Port, transport: Transport) -> ListenReport {
        let protocol = transport.ip_protocol();
        let first = (port, protocol, SocketAddr::from(([0, 0, 0, 0], 0)));
        let is_this_port = |key: &PortKey| (key.0, key.1) == (port, protocol);

        let mut addresses = Vec::new();
        let mut reasons = Vec::new();
        for ((_, _, address), state) in self.ports.range(first..).take_while(|(key, _)| is_this_port(key)) {
            match state {
                PortState::Open(_) => addresses.push(*address),
                PortState::Failed { reason, is_taken: true, .. } => {
                    let fix = format!("{}, or {}", reason.fix().unwrap_or_default(), self.alternative(port, transport));
                    reasons.push(reason.clone().with_fix(fix));
                }
                PortState::Failed { reason, .. } => reasons.push(reason.clone()),
                PortState::Skipped => {}
            }
        }

        if addresses.is_empty() && reasons.is_empty() {
            reasons.push("this machine supports none of the addresses in lb.bind".into());
        }

        // Report only the first reason: IPv4 and IPv6 usually fail for the same one.
        let error = reasons.into_iter().next();
        ListenReport { port, transport, addresses, error }
    }
}

fn transport(routes: &PortRoutes) -> Transport {
    match routes {
        PortRoutes::Http(_) => Transport::Http,
        PortRoutes::Tcp(_) => Transport::Tcp,
        PortRoutes::Udp(_) => Transport::Udp,
    }
}
