//! The balancer's side of internal applications: relays the connection of a node that uses one to an idle tunnel
//! connection of a backend.
//!
//! Access and limits depend only on the node's pass (credential), not on its address or its state in the roster. A node
//! that drains therefore still reaches its database. Each node also keeps a *watch* open: a connection on which the
//! balancer reports whether the node's applications are available. From the open watches, the balancer knows which
//! nodes use an application.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::io;
use std::net::Ipv6Addr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use scrimp_model::alert::Harm;
use scrimp_model::name::AppName;
use scrimp_model::pass::{Origin, Pass};
use scrimp_model::share::{KeyOwner, Owner};
use scrimp_pools::backend::drain::{Draining, Usage};
use scrimp_pools::backend::{Backend, BackendHealth, Lease};
use scrimp_pools::pool::Pools;
use scrimp_report::problem::{Alerting, Kind};
use scrimp_report::{Availability, UseReport};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::debug;

use crate::aliases::slots::{Slot, Slots, share_of};
use crate::client_watch::ClientWatch;
use crate::relay::{Relay, reset_on_close};
use crate::socket::{reset_if_delivered, wait_until_dead};
use crate::tls::{Accepted, Purpose};
use crate::uses::WATCH_LIFE;
use crate::wire::{self, Names};
use crate::{Connection, Socket, Tunnels};

/// Maximum number of connections of one node to one internal application. Each application has its own limit, so that
/// a program with too many connections takes none from the other programs of its machine.
const CONNECTIONS_PER_USE: usize = 512;

/// Maximum number of connections of all nodes together. Each takes 3 file descriptors, and about 40 KB while it is
/// idle.
const CONNECTIONS_MAX: u64 = 2048;

/// The connections that a balancer relays to internal applications are limited to its file descriptor limit divided by
/// this number.
const DESCRIPTORS_PER_CONNECTION: u64 = 8;

/// Maximum number of connections on which one node subscribes to the availability of internal applications (watches). A
/// process needs two while it replaces its subscription, and a node has several processes during upgrades.
const WATCHES_PER_PASS: usize = 8;

/// Maximum number of watches (connections that report the availability of applications) of all nodes together. Also the
/// capacity of the broker's queue of new connections.
const WATCHES_MAX: usize = 1024;

/// Timeout for a backend to connect to its application. It is extended while the backend's tunnel delivers data.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of backends that one connection tries.
const ATTEMPTS_MAX: usize = 3;

/// Interval at which a draining connection checks whether it can be closed.
const DRAIN_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for transferring the last bytes of a connection that the balancer closes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Idle time after which a connection is closed if the application has half-closed it, but the client program has not.
const HALF_CLOSED_IDLE: Duration = Duration::from_secs(30);

/// Delay before the reports are updated, so that a burst of changes causes only one update.
const REPORT_DELAY: Duration = Duration::from_millis(50);

/// How long an application must be unavailable before that is logged or alerted, because nodes may start in any order.
const START_DELAY: Duration = Duration::from_secs(10);

/// The kind of problem that is reported when nodes use an internal application that has no available backend.
const UNAVAILABLE: Kind = Kind::new("internal-app", Alerting::Site(Harm::Down)).logged_after(START_DELAY);

/// The kind of problem that is reported when a node requests an application that its pass (credential) does not permit.
/// It is separate from `UNAVAILABLE`, because the application itself has no outage.
const NOT_ALLOWED: Kind = Kind::new("use-not-allowed", Alerting::Shared("permission of"));

/// The kind of problem that is reported when a connection to an internal application is refused because of a connection
/// limit.
pub(crate) const FULL: Kind = Kind::new("use-limit", Alerting::Never);

/// Relays the connections of nodes to the backends of internal applications.
#[derive(Debug, Clone)]
pub struct Broker {
    tunnels: Arc<Tunnels>,
    pools: watch::Receiver<Arc<Pools>>,
    /// Cancelled when this balancer stops.
    stopping: CancellationToken,
    /// Tracks one task for each connection that is being relayed to an internal application.
    open: TaskTracker,
    reports: watch::Sender<Arc<Vec<UseReport>>>,
}

/// A node that has subscribed to the availability of internal applications, and the applications that it uses.
struct Watcher {
    pass: Arc<Pass>,
    apps: Vec<AppName>,
}

impl Broker {
    /// Creates the broker. It accepts connections while [`Broker::run`] runs, and drains them when `stopping` is
    /// cancelled.
    #[must_use]
    pub fn new(tunnels: Arc<Tunnels>, pools: watch::Receiver<Arc<Pools>>, stopping: CancellationToken) -> Self {
        let open = TaskTracker::new();
        open.close();
        Self { tunnels, pools, stopping, open, reports: watch::Sender::default() }
    }

    /// Subscribes to the sorted list of which nodes use which applications.
    #[must_use]
    pub fn reports(&self) -> watch::Receiver<Arc<Vec<UseReport>>> {
        self.reports.subscribe()
    }

    /// Waits until no connection is open.
    pub async fn wait_until_idle(&self) {
        self.open.wait().await;
    }

    /// Serves the nodes' connections to internal applications, and their watches (subscriptions to the availability of
    /// these). Dropping the future closes only the watches.
    pub async fn run(mut self) {
        let (sender, mut accepted) = mpsc::channel(WATCHES_MAX);
        let _ = self.tunnels.broker.set(sender);

        let mut connections = None;
        let watch_slots = Arc::new(Slots::new(WATCHES_MAX));
        let mut watches = JoinSet::new();
        let mut watchers = HashMap::new();
        let mut report_at = None;
        let mut knows_removals = false;

        loop {
            tokio::select! {
                Some((mut client, Names(names))) = accepted.recv() => {
                    // Move the socket to this runtime, because the thread that did the handshake stops before the
                    // broker's thread does.
                    if client.stream.get_mut().0.move_here().is_err() {
                        continue;
                    }

                    if client.purpose == Purpose::Use {
                        // Create the connection slots lazily, on the first connection, because doing so raises the
                        // process's limit of file descriptors.
                        let slots = Arc::clone(connections.get_or_insert_with(connection_slots));
                        self.open.spawn(self.clone().serve(Box::new(client), names, slots));
                        continue;
                    }

                    let owner = share_of(client.pass.digest()).into();
                    let Some(slot) = take_slot(&watch_slots, owner, WATCHES_PER_PASS) else { continue };
                    let watcher = Watcher { pass: Arc::clone(&client.pass), apps: names.clone() };
                    let task = watches.spawn(self.clone().watch(Box::new(client), names, slot));
                    watchers.insert(task.id(), watcher);
                }
                Some(ended) = watches.join_next_with_id() => {
                    let task = ended.map_or_else(|error| error.id(), |(id, ())| id);
                    watchers.remove(&task);
                }
                Ok(()) = self.pools.changed() => {}
                () = self.tunnels.removals_known.cancelled(), if !knows_removals => knows_removals = true,
                () = sleep_until(report_at) => {
                    report_at = None;
                    self.report(watchers.values());
                    continue;
                }
            }

            report_at = report_at.or_else(|| Some(Instant::now() + REPORT_DELAY));
        }
    }

    /// Publishes which nodes use which applications, and sets the problems of those that are unavailable or forbidden.
    fn report<'a>(&self, watchers: impl Iterator<Item = &'a Watcher>) {
        let uses = watchers.flat_map(|Watcher { pass, apps }| apps.iter().map(move |app| (pass, app)));
        let report = |(pass, app): (&Arc<Pass>, &AppName)| UseReport {
            app: app.clone(),
            node: pass.node.name.clone(),
            state: self.state(pass, app),
        };
        let reports: BTreeMap<_, _> = uses.map(|used @ (pass, _)| (report(used), KeyOwner::of_pass(pass))).collect();

        for (kind, is_forbidden) in [(UNAVAILABLE, false), (NOT_ALLOWED, true)] {
            let of_kind =
                reports.iter().filter(|(report, _)| (report.state == Availability::NotAllowed) == is_forbidden);
            let problems = of_kind.filter_map(|(report, key)| Some(report.problem()?.owned_by(key.site(&report.app))));
            let by_subject = problems.map(|problem| (problem.subject().to_owned(), problem));
            kind.set(by_subject.collect::<BTreeMap<_, _>>().into_values());
        }

        self.reports.send_if_new(Arc::new(reports.into_keys().collect()));
    }

    /// Returns whether a node can use an application. A node without permission always gets `NotAllowed`, so that it
    /// learns nothing about the application.
    fn state(&self, pass: &Pass, app: &AppName) -> Availability {
        let pools = self.pools.get();
        let may_be_removed = pass.origin != Origin::ClusterKey && !self.tunnels.removals_known.is_cancelled();

        match pools.internal.get(app) {
            _ if !pass.may_use(app) => Availability::NotAllowed,
            _ if may_be_removed => Availability::NotReady,
            None if pools.is_provisional => Availability::NotReady,
            None => Availability::NotOffered,
            Some(pool) if pool.backends.is_empty() => Availability::NotReady,
            Some(pool) if pool.is_last_resort => Availability::Failing,
            Some(_) if self.stopping.is_cancelled() => Availability::Stopping,
            Some(_) => Availability::Ready,
        }
    }

    /// Serves a node's watch connection: sends it the availability of the internal applications `names` whenever that
    /// changes. Closes the connection after 1.5 times [`WATCH_LIFE`], by when the node has opened a new one.
    async fn watch(mut self, client: Box<Accepted>, names: Vec<AppName>, slot: Slot) {
        let Accepted { mut stream, pass, key, .. } = *client;
        let tunnels = Arc::clone(&self.tunnels);

        let follow = async {
            let mut last = Vec::new();
            loop {
                let is_stopping = self.stopping.is_cancelled();
                let knows_removals = tunnels.removals_known.is_cancelled();
                let states: Vec<Availability> = names.iter().map(|app| self.state(&pass, app)).collect();
                if states != last {
                    wire::send_states(&mut stream, &states).await?;
                    last = states;
                }

                tokio::select! {
                    Ok(()) = self.pools.changed() => {}
                    () = self.stopping.cancelled(), if !is_stopping => {}
                    () = tunnels.removals_known.cancelled(), if !knows_removals => {}
                    // The node never sends data on this connection, so any input, including EOF, means that it is
                    // finished.
                    _ = stream.fill_buf() => return Ok(()),
                }
            }
        };

        tokio::select! {
            biased;
            () = tunnels.wait_until_revoked(&pass, &key) => {}
            _ = timeout(WATCH_LIFE * 3 / 2, slot.hold(follow)) => {}
        }
    }

    /// Serves one connection of a node to an internal application. Any failure resets the connections to both the node
    /// and the backend.
    async fn serve(self, mut client: Box<Accepted>, names: Vec<AppName>, slots: Arc<Slots>) {
        let [app] = &names[..] else { return };
        let Accepted { stream, pass, key, .. } = &mut *client;
        let mut backend = None;
        let dead = wait_until_dead(&stream.get_ref().0.tcp);

        let work = async {
            let owner = share_of(pass.digest()).site(app);
            let admitted = match self.state(pass, app) {
                state if state > Availability::Failing => Err(state),
                _ => take_slot(&slots, owner, CONNECTIONS_PER_USE).ok_or(Availability::Full),
            };
            let opened = match &admitted {
                // Box the large connect future, so that a connection that idles for days does not keep its memory.
                Ok(slot) => Box::pin(self.open(pass, app)).await.map(|opened| (slot, opened)),
                Err(state) => Err(*state),
            };
            let (slot, (lease, connection)) = match opened {
                Ok(opened) => opened,
                Err(state) => {
                    return refuse(stream, UseReport { app: app.clone(), node: pass.node.name.clone(), state }).await;
                }
            };

            wire::send_states(stream, &[Availability::Ready]).await?;
            let connection = backend.insert(connection);
            slot.hold(self.carry(stream, connection, lease.backend())).await?;
            drop((lease, backend.take()));

            // Discard the node's remaining input. Closing with unread input sends a reset, which could drop the end of
            // the last response.
            let _ = timeout(CLOSE_TIMEOUT, tokio::io::copy_buf(stream, &mut tokio::io::sink())).await;
            Ok(())
        };

        let outcome = tokio::select! {
            biased;
            () = self.tunnels.wait_until_revoked(pass, key) => Err(io::Error::other("its key is no longer valid")),
            outcome = work => outcome,
            error = dead => Err(error),
        };

        if let Err(error) = outcome {
            debug!("a connection of {} to {app} has failed: {error}", pass.node.name);
            reset_on_close(&stream.get_ref().0.tcp);
            if let Some(backend) = &backend {
                reset_on_close(&backend.get_ref().0.tcp);
            }
        }
    }

    /// Chooses a backend by the policy of the pool, and connects to it. Tries up to [`ATTEMPTS_MAX`] backends. The
    /// error is the state to report to the node.
    async fn open(&self, pass: &Pass, app: &AppName) -> Result<(Lease, Box<Connection>), Availability> {
        // Use the digest of the node's pass (credential) as the client address, so that the balancing policy `hash`
        // keeps a node on one backend even if its real address changes.
        let client_ip = Ipv6Addr::from(pass.digest().0).into();
        let mut tried = Vec::new();

        while tried.len() < ATTEMPTS_MAX {
            let pool = self.pools.get().internal.get(app).cloned().ok_or(Availability::NotOffered)?;
            let Some(lease) = pool.pick(client_ip, &tried) else {
                return Err(if pool.are_backends_full() { Availability::Full } else { Availability::Failing });
            };

            let target = lease.backend().tunnel.as_ref().ok_or(Availability::Failing)?;
            match self.tunnels.open_within(target, OPEN_TIMEOUT).await {
                Ok(connection) => return Ok((lease, Box::new(connection))),
                Err(error) => debug!("cannot connect to {}: {error}", lease.backend()),
            }

            lease.record_failure(Instant::now());
            tried.push(lease.backend().address);
        }

        Err(Availability::Failing)
    }

    /// Copies between a node and an application until both directions are closed, a drain closes them, or the client
    /// is gone. Fails when the backend's node is declared dead, so that the client's connection pool does not hang.
    async fn carry(&self, client: &mut TlsStream<Socket>, app: &mut Connection, backend: &Backend) -> io::Result<()> {
        client.get_mut().1.set_buffer_limit(None);
        let mut dead = pin!(wait_until_dead(&app.get_ref().0.tcp));
        let mut relay = Relay::new(client, app);
        let mut client = ClientWatch::default();
        let load = &backend.load;

        let mut draining = Draining::default();
        let mut active_at = Instant::now();
        // Whether the connection to the application was half-closed because of a drain, and its last response is still
        // awaited.
        let mut is_half_closed = false;

        loop {
            let changed = load.changed.notified();
            let is_stopping = self.stopping.is_cancelled();
            let now = Instant::now();

            if load.is_removed() && load.health() == BackendHealth::Down {
                return Err(io::Error::other("the backend is down"));
            }
            let has_app_closed = relay.is_download_closed();
            if has_app_closed && now >= active_at + HALF_CLOSED_IDLE {
                return Ok(());
            }

            let is_busy = relay.is_stalled() || (is_half_closed && relay.is_response_due);
            let idle_since = (!is_busy).then_some(active_at);
            let awaits_response = relay.is_response_due && !is_half_closed && !has_app_closed;
            let usage = if awaits_response { Usage::Pending { idle_since } } else { Usage::Unknown { idle_since } };
            let must_close = draining.decide(backend, is_stopping, usage, now).0.is_some();
            if must_close {
                relay.end_upload();
                if is_half_closed || !relay.is_response_due {
                    relay.end_download();
                    return timeout(CLOSE_TIMEOUT, poll_fn(|cx| relay.poll(cx))).await?;
                }

                // The connection looks idle, but may be waiting for a slow query. Keep relaying from the application,
                // and restart the drain timer: the application responds to the query before it notices the half close.
                is_half_closed = true;
                draining = Draining::default();
            }

            let due = if is_half_closed || draining.is_active() {
                Some(now + DRAIN_INTERVAL)
            } else if has_app_closed {
                Some(active_at + HALF_CLOSED_IDLE)
            } else {
                None
            };

            // Yields `None` when the application half-closes, so that the loop starts the idle timeout.
            let copy = poll_fn(|cx| {
                let reads = relay.reads;
                let writes = relay.writes;
                let polled = relay.poll(cx);

                if reads != relay.reads || writes != relay.writes {
                    active_at = Instant::now();
                }
                if reads != relay.reads {
                    load.record_success(active_at);
                }

                match polled {
                    Poll::Pending if relay.is_download_closed() != has_app_closed => Poll::Ready(None),
                    Poll::Pending => {
                        let gone = client.poll(cx, &relay.tls.get_ref().0.tcp, relay.upload_input());
                        gone.map_ok(|()| reset_if_delivered(&relay.app.get_ref().0.tcp)).map(Some)
                    }
                    ended => ended.map(Some),
                }
            });

            tokio::select! {
                biased;
                outcome = copy => if let Some(outcome) = outcome { return outcome },
                error = &mut dead => return Err(error),
                () = changed => {}
                () = self.stopping.cancelled(), if !is_stopping => {}
                () = sleep_until(due) => {}
            }
        }
    }
}

/// Takes a connection slot for `owner`. Returns `None` if it already has `limit` slots, or if all slots are taken and it
/// has its fair share.
fn take_slot(slots: &Arc<Slots>, owner: Owner, limit: usize) -> Option<Slot> {
    if slots.count_of(owner) < limit { slots.try_take(owner) } else { None }
}

fn connection_slots() -> Arc<Slots> {
    let connections = CONNECTIONS_MAX.min(scrimp_sys::descriptors::raise_limit() / DESCRIPTORS_PER_CONNECTION);
    Arc::new(Slots::new(usize::try_from(connections).unwrap_or(usize::MAX)))
}

/// Sends a node the reason why it cannot connect to an application, and closes its connection.
async fn refuse(client: &mut TlsStream<Socket>, report: UseReport) -> io::Result<()> {
    if report.state == Availability::Full
        && let Some(problem) = report.problem()
    {
        FULL.note(&report.app, || problem);
    }

    wire::send_states(client, &[report.state]).await?;
    client.shutdown().await
}
