//! The client side of internal applications: passes the connections of a backend's programs to a balancer, which relays
//! them to the application.
//!
//! The node keeps a *watch* connection to each balancer, on which the balancer reports whether it can reach the
//! applications. A program's connection goes to the nearest balancer that can reach its application. After 1 s without
//! a reply, the node also tries the next balancer. That is safe, because none of the program's data is sent before the
//! reply.

mod drops;
mod listeners;
mod queue;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use scrimp_model::backoff::Backoff;
use scrimp_model::member::Roster;
use scrimp_model::name::AppName;
use scrimp_model::pass::Credentials;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_report::{Availability, UseReport};
use scrimp_sys::descriptors;
use scrimp_sys::watch::Watched as _;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::{debug, warn};

use self::drops::Drops;
use self::listeners::Listener;
pub use self::listeners::UseListeners;
use self::queue::{Program, Queue, WAIT_MAX};
use crate::agent::balancers;
use crate::agent::dialer::{CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, MANY_CONNECTIONS};
use crate::broker::FULL;
use crate::relay::{self, Stream, reset_on_close};
use crate::socket::KEEPALIVE;
use crate::tls::{self, Purpose};
use crate::wire::{self, Names};
use crate::{DIALS_MAX, raise_descriptor_limit};

/// Time after which a watch connection, on which a balancer reports the availability of applications, is replaced. That
/// measures the round trip to the balancer again.
pub(crate) const WATCH_LIFE: Duration = Duration::from_secs(60);

/// The backoff before reopening a watch connection, on which a balancer reports the availability of applications.
const WATCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Time without a reply from a balancer after which the next balancer is tried in parallel.
const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// Delay before a balancer is tried again after it has failed to connect a program to an internal application. Also the
/// delay after a failed `accept`.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Delay before a balancer is tried again after a refusal at a connection limit. It is long, because each attempt costs
/// the balancer a TLS handshake.
const FULL_DELAY: Duration = Duration::from_secs(2);

/// While a program's connection to an internal application waits for a balancer, the interval at which to look for one
/// again, and to check whether the program has closed the connection.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const CANNOT_LISTEN: Kind = Kind::new("use-port", Alerting::Never);

/// The problem that an internal application is unavailable. It causes no alert here, because the balancers send one. It
/// is logged only after a delay, because nodes may start in any order.
const UNAVAILABLE: Kind = Kind::new("use", Alerting::Never).logged_after(WAIT_MAX);

/// The state of one balancer, as this node sees it.
#[derive(Debug, Clone, Default)]
struct Balancer {
    /// The availability of each application, as the balancer has reported it. Empty while there is no watch connection.
    states: HashMap<AppName, Availability>,
    /// The duration of the TCP handshake of the last watch connection. `None` if the balancer has been slow or has
    /// failed since.
    round_trip: Option<Duration>,
    /// Whether the gossip reports the balancer as dead.
    is_down: bool,
    /// Makes the watch task reconnect at once, to find out whether the balancer still responds.
    recheck: Arc<Notify>,
    /// When the balancer last closed the connection on which it reports the availability of applications, as happens
    /// when its process dies.
    watch_broke_at: Option<Instant>,
}

type Balancers = BTreeMap<SocketAddr, Balancer>;

/// How suitable a balancer is for a connection. The smallest rank is the best, and earlier fields take precedence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_doubted: bool,
    state: Availability,
    is_down: bool,
    round_trip: Option<Duration>,
    address: SocketAddr,
}

/// Returns the best balancer for `app` among those for which `may_try` holds, or `None` if each of them would refuse.
fn choose(balancers: &Balancers, app: &AppName, may_try: impl Fn(SocketAddr) -> bool) -> Option<SocketAddr> {
    let rank = |(&address, balancer): (&SocketAddr, &Balancer)| {
        let state = balancer.states.get(app).copied().unwrap_or(Availability::Failing);
        if state > Availability::Failing || !may_try(address) {
            return None;
        }

        let Balancer { is_down, round_trip, .. } = *balancer;
        Some(Rank { is_doubted: round_trip.is_none(), state, is_down, round_trip, address })
    };
    balancers.iter().filter_map(rank).min().map(|best| best.address)
}

/// Connects the programs of this machine to internal applications.
#[derive(Debug, Clone)]
pub struct InternalClient {
    credentials: watch::Receiver<Arc<Credentials>>,
    /// Tracks one task for each connection. These tasks keep running after [`InternalClient::run`] is dropped.
    relays: TaskTracker,
    balancers: watch::Sender<Balancers>,
    /// Counts the open connections from local programs to internal applications.
    open: TaskTracker,
    drops: Drops,
}

impl InternalClient {
    /// Creates the client side of internal applications. It accepts connections while [`InternalClient::run`] runs.
    #[must_use]
    pub fn new(credentials: watch::Receiver<Arc<Credentials>>, relays: TaskTracker) -> Self {
        Self {
            credentials,
            relays,
            balancers: watch::Sender::default(),
            open: TaskTracker::new(),
            drops: Drops::default(),
        }
    }

    /// Waits for at most 5 s until the programs' connections have closed, so that data that a program wrote just before
    /// it exited is still delivered.
    pub async fn finish(&self) {
        // Give the accept loop time to pick up connections that are still in the listen queue.
        sleep(POLL_INTERVAL).await;

        self.open.close();
        if timeout(WAIT_MAX, self.open.wait()).await.is_err() {
            warn!("the stop resets {} connections to internal applications", self.open.len());
        }
    }

    /// Accepts connections at the newest `listeners`, and keeps trying to open the sockets that have failed. Never
    /// returns.
    pub async fn run(self, listeners: watch::Sender<UseListeners>, roster: watch::Receiver<Arc<Roster>>) {
        // Report dropped connections from a separate task, because the connections keep running after this future is
        // dropped.
        tokio::spawn(self.drops.report());

        let mut newest = listeners.subscribe();
        let mut credentials = self.credentials.clone();
        loop {
            let current = newest.get_and_update();
            credentials.mark_unchanged();
            CANNOT_LISTEN.set(current.problems());

            let mut tasks = JoinSet::new();
            for (entry, sockets) in &current.0 {
                let queue = Arc::new(Queue::new());
                for socket in sockets.iter().flatten() {
                    tasks.spawn(self.clone().accept(entry.app.clone(), Arc::clone(socket), Arc::clone(&queue)));
                }
            }

            // Any change of the listeners or the credentials restarts the accept tasks and the connections that watch
            // the balancers.
            let names: BTreeSet<AppName> = current.uses().into_iter().map(|entry| entry.app).collect();
            tokio::select! {
                biased;
                Ok(()) = newest.changed() => {}
                Ok(()) = credentials.changed() => {}
                () = self.watch_balancers(Names(names.into_iter().collect()), roster.clone()) => {}
                repaired = current.wait_for_repair() => {
                    listeners.send_replace(repaired);
                }
            }
        }
    }

    /// Keeps a connection to each balancer, on which it reports the availability of the applications in `names`.
    /// Reports unavailable applications as problems. Never returns.
    async fn watch_balancers(&self, names: Names, mut roster: watch::Receiver<Arc<Roster>>) {
        let mut watches = HashMap::new();
        let mut changes = self.balancers.subscribe();
        UNAVAILABLE.clear();

        // The balancers need a moment for their first report. A program's connection waits for `WAIT_MAX`, so their
        // silence becomes a problem only after that time.
        let reports_due_at = Instant::now() + WAIT_MAX;

        while !names.0.is_empty() {
            let members = roster.get_and_update();
            let addresses: BTreeSet<SocketAddr> = balancers(&members).map(|balancer| balancer.address).collect();
            watches.retain(|address, _| addresses.contains(address));

            self.balancers.send_modify(|known| {
                known.retain(|address, _| addresses.contains(address));
                for address in addresses {
                    // Look at all members with this address: after an upgrade, the old and the new process share it.
                    let is_down = !members.members.iter().any(|run| run.address == address && run.state.is_active());
                    let balancer = known.entry(address).or_default();
                    if balancer.is_down != is_down {
                        balancer.is_down = is_down;
                        balancer.recheck.notify_one();
                    }

                    watches.entry(address).or_insert_with(|| {
                        let watch = self.clone().watch(address, names.clone(), Arc::clone(&balancer.recheck));
                        AbortOnDropHandle::new(tokio::spawn(watch))
                    });
                }
            });

            let known = changes.get_and_update();
            let are_reports_due = Instant::now() >= reports_due_at;
            let is_reported = |app: &AppName| known.values().any(|balancer| balancer.states.contains_key(app));
            let judged = names.0.iter().filter(|app| are_reports_due || is_reported(app));
            UNAVAILABLE.set(judged.filter_map(|app| self.problem(app, &known)));

            tokio::select! {
                Ok(()) = roster.changed() => {}
                _ = changes.changed() => {}
                () = sleep_until(reports_due_at), if !are_reports_due => {}
            }
        }

        std::future::pending::<()>().await;
    }

    /// Returns the problem that explains why `app` is unavailable at all balancers, or `None` if it is available.
    fn problem(&self, app: &AppName, balancers: &Balancers) -> Option<Problem> {
        let Some(state) = balancers.values().filter_map(|balancer| balancer.states.get(app)).min() else {
            let problem = Problem::new(app, format!("no balancer responds, so connections to {app} are refused"));
            return Some(problem.with_fix("start a balancer, and allow its TCP port for gossip, usually 7377"));
        };
        self.report(app, *state).problem()
    }

    fn report(&self, app: &AppName, state: Availability) -> UseReport {
        UseReport { app: app.clone(), node: self.credentials.get().pass.node.name.clone(), state }
    }

    fn change(&self, address: SocketAddr, change: impl FnOnce(&mut Balancer)) {
        self.balancers.send_if_modified(|known| {
            let Some(balancer) = known.get_mut(&address) else { return false };
            change(balancer);
            true
        });
    }

    /// Keeps a connection to one balancer, and records what it reports about the availability of the applications in
    /// `names`.
    async fn watch(self, address: SocketAddr, names: Names, recheck: Arc<Notify>) {
        let mut failures = 0;
        // Keep the previous connection open until the next one is established, so that the balancer lists this node
        // without a gap.
        let mut _last = None;
        let record_states = |states: Vec<Availability>| {
            self.change(address, |balancer| balancer.states = names.0.iter().cloned().zip(states).collect());
        };

        loop {
            match self.clone().dial(address, Purpose::Watch, names.clone(), Instant::now() + CONNECT_TIMEOUT).await {
                Ok(Dialed { stream, states, round_trip }) => {
                    let stream = _last.insert(stream);
                    failures = 0;
                    self.change(address, |balancer| balancer.round_trip = Some(round_trip));
                    record_states(states);

                    let follow = async {
                        while let Ok(states) = wire::receive_states(stream, names.0.len()).await {
                            record_states(states);
                        }
                        self.change(address, |balancer| balancer.watch_broke_at = Some(Instant::now()));
                    };
                    tokio::select! {
                        _ = timeout(WATCH_LIFE, follow) => {}
                        () = recheck.notified() => {}
                    }
                }
                Err(error) => {
                    debug!("balancer {address} does not say whether internal applications are available: {error}");
                    self.change(address, |balancer| {
                        balancer.states = HashMap::new();
                        balancer.round_trip = None;
                        if balancer.is_down {
                            crate::losses::declare(address);
                        }
                    });

                    let _ = timeout(WATCH_BACKOFF.delay(failures), recheck.notified()).await;
                    failures = failures.saturating_add(1);
                }
            }

            sleep(WATCH_BACKOFF.initial).await;
        }
    }

    /// Connects to a balancer, sends `names`, and waits for the reply. `deadline` limits only the TCP handshake.
    async fn dial(self, address: SocketAddr, purpose: Purpose, names: Names, deadline: Instant) -> io::Result<Dialed> {
        let began = Instant::now();
        let tcp = timeout_at(deadline, TcpStream::connect(address)).await??;
        let round_trip = began.elapsed();

        let credentials = self.credentials.get();
        let handshake = async {
            let mut stream = Box::new(tls::connect_for(tcp, &credentials, purpose, Some(&names)).await?);
            let states = wire::receive_states(&mut stream, names.0.len()).await?;
            Ok(Dialed { stream, states, round_trip })
        };
        timeout(HANDSHAKE_TIMEOUT, handshake).await?
    }

    async fn accept(self, app: AppName, listener: Arc<Listener>, queue: Arc<Queue>) {
        // Each accepted connection holds a permit until it has reached a balancer. While no permit is free, new
        // connections stay in the listen queue.
        let waiting = Arc::new(Semaphore::new(DIALS_MAX));
        while let Ok(permit) = Arc::clone(&waiting).acquire_owned().await {
            if self.relays.len() >= MANY_CONNECTIONS {
                raise_descriptor_limit();
            }

            if descriptors::check_next(descriptors::Purpose::Tunnel).is_err() {
                sleep(RETRY_DELAY).await;
                continue;
            }

            let client = self.clone();
            let app = app.clone();
            let queue = Arc::clone(&queue);
            let started = match &*listener {
                Listener::Tcp(socket) => socket
                    .accept()
                    .await
                    .map(|(program, _)| self.relays.spawn(client.serve(app, program, queue, permit))),
                Listener::Unix(socket, _) => socket
                    .accept()
                    .await
                    .map(|(program, _)| self.relays.spawn(client.serve(app, program, queue, permit))),
            };
            if started.is_err() {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Relays one connection of a local program to the internal application `app`, through a balancer. On a failure,
    /// resets the program's connection.
    async fn serve(
        self,
        app: AppName,
        mut program: impl AsyncRead + AsyncWrite + AsFd + Unpin,
        queue: Arc<Queue>,
        permit: OwnedSemaphorePermit,
    ) {
        // Make a reset the default way to close. It then also happens if this process exits, so that a truncated
        // response does not look complete.
        reset_on_close(&program);
        let _ = SockRef::from(&program).set_tcp_nodelay(true);
        // Without keepalive, a full close by the program looks like a half close.
        let _ = SockRef::from(&program).set_tcp_keepalive(&KEEPALIVE);
        let _counted = self.open.token();

        let opening = Box::pin(queue.run(|| state_of(&program), |deadline| self.open(&app, deadline)));
        let Some(mut stream) = opening.await else { return self.drops.record(&app, state_of(&program)) };
        drop(permit);

        let balancer = stream.get_ref().0.peer_addr().ok();
        match relay::copy(&mut stream, relay::Program::Client, &mut program).await {
            Ok(()) => {
                // The relay has completed, so close normally instead of with a reset.
                let _ = SockRef::from(&program).set_linger(None);
            }
            Err(relay::Cut { error, is_unanswered, is_one_way }) => {
                debug!("a connection to {app} has failed: {error}");

                // Either side may close with a reset in normal operation. Only other errors, such as the loss of a
                // balancer, count as a dropped connection.
                let is_cut = !matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe);
                let mut state = state_of(&program);
                drop((program, stream));

                // A missing response alone does not mean that data was lost: a session may end normally with a client's
                // command such as QUIT, after which the server resets the connection. Require a second sign of a
                // failure.
                if is_unanswered && (is_cut || is_one_way || Box::pin(self.has_just_died(balancer)).await) {
                    state = Program::LeftData;
                }

                if is_cut || state == Program::LeftData {
                    self.drops.record(&app, state);
                }
            }
        }
    }

    /// Returns whether the process of `balancer` seems to have just died: the connection on which it reports the
    /// availability of applications broke within 500 ms before or after this call. Waits for 500 ms to find out.
    async fn has_just_died(&self, balancer: Option<SocketAddr>) -> bool {
        /// The largest expected gap between the closes of two connections of a dead process. Its kernel closes them
        /// together, but one packet may be lost.
        const SPREAD: Duration = Duration::from_millis(500);

        let now = Instant::now();
        sleep(SPREAD).await;

        let broke_at = balancer.and_then(|address| self.balancers.get().get(&address)?.watch_broke_at);
        broke_at.is_some_and(|at| now <= at + SPREAD)
    }

    /// Connects to an internal application through any balancer. Starts no attempt after `deadline`, and returns `None`
    /// if all attempts have failed.
    async fn open(&self, app: &AppName, deadline: Instant) -> Option<Box<Stream>> {
        let mut next_at = Instant::now();
        let mut attempts = JoinSet::new();
        let mut trying = Vec::new();
        // When each balancer that has failed may be tried again.
        let mut retry_at = HashMap::new();
        let mut is_full = false;

        while Instant::now() < deadline || !attempts.is_empty() {
            let now = Instant::now();
            let is_attempt_due =
                next_at <= now && now < deadline && descriptors::check_next(descriptors::Purpose::Tunnel).is_ok();
            let may_try = |address| !trying.contains(&address) && retry_at.get(&address).is_none_or(|at| *at <= now);
            if is_attempt_due && let Some(address) = choose(&self.balancers.get(), app, may_try) {
                let connect_deadline = deadline.min(now + CONNECT_TIMEOUT);
                let dial = self.clone().dial(address, Purpose::Use, Names(vec![app.clone()]), connect_deadline);
                attempts.spawn(async move { (address, dial.await) });
                trying.push(address);
                next_at = now + HEDGE_DELAY;
            }

            let (address, dialed) = tokio::select! {
                Some(ended) = attempts.join_next() => ended.ok()?,
                () = sleep(POLL_INTERVAL) => continue,
            };
            match dialed {
                Ok(Dialed { stream, states, .. }) if states == [Availability::Ready] => {
                    // Make the balancers that were tried earlier, and have still not replied, the last choice for new
                    // connections.
                    trying.iter().take_while(|slower| **slower != address).for_each(|slower| self.doubt(*slower));
                    return Some(stream);
                }
                Ok(Dialed { states, .. }) => is_full |= states == [Availability::Full],
                Err(_) => self.doubt(address),
            }

            // The attempt has failed, so try the next balancer at once.
            next_at = Instant::now();
            trying.retain(|other| *other != address);
            retry_at.insert(address, next_at + if is_full { FULL_DELAY } else { RETRY_DELAY });
        }

        if is_full && let Some(problem) = self.report(app, Availability::Full).problem() {
            FULL.note(app, || problem);
        }
        None
    }

    /// Makes a balancer the last choice for new connections, until this node has reconnected to it and got a response.
    fn doubt(&self, address: SocketAddr) {
        self.change(address, |balancer| {
            if balancer.round_trip.take().is_some() {
                balancer.recheck.notify_one();
            }
        });
    }
}

/// Returns whether the local program has closed or reset its connection, and if so, whether it has left unread data.
fn state_of(socket: &impl AsFd) -> Program {
    let is_closed =
        poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default())).is_ok_and(|ready| ready > 0);
    if !is_closed {
        return Program::Waits;
    }

    match rustix::io::ioctl_fionread(socket) {
        Ok(1..) => Program::LeftData,
        _ => Program::LeftNothing,
    }
}

/// A new connection to a balancer, with the availability of the requested applications that it has reported.
struct Dialed {
    stream: Box<Stream>,
    states: Vec<Availability>,
    round_trip: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_ready_balancer_comes_first_and_refusing_ones_never() {
        use Availability::{Failing, NotAllowed, NotOffered, Ready, Stopping};

        let app: AppName = "db".parse().unwrap();
        let known = [(Ready, Some(9)), (Ready, Some(80)), (Stopping, Some(1)), (Failing, Some(1)), (Ready, None)];
        let refusing = [(NotOffered, Some(1)), (NotAllowed, Some(1))];
        let balancer = |((state, millis), port): ((Availability, Option<u64>), u16)| {
            let states = [(app.clone(), state)].into();
            let round_trip = millis.map(Duration::from_millis);
            (SocketAddr::from(([127, 0, 0, 1], 100 - port)), Balancer { states, round_trip, ..Balancer::default() })
        };
        let balancers: Balancers = known.into_iter().chain(refusing).zip(0..).map(balancer).collect();

        let mut order: Vec<u16> = Vec::new();
        while let Some(next) = choose(&balancers, &app, |address| !order.contains(&(100 - address.port()))) {
            order.push(100 - next.port());
        }
        assert_eq!(order, [0, 1, 2, 3, 4]);
    }
}
