//! The balancer's side of the tunnel: keeps the idle connections ("spares") that backends have dialed, and uses them to
//! connect to applications.

mod link;
mod spare;
mod waiters;

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use scrimp_model::member::{Member, MemberState, Reach, Roster};
use scrimp_model::pass::{BackendKey, Credentials, Pass, PassDigest, Removals};
use scrimp_model::tunnel::TunnelTarget;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{MissedTickBehavior, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

pub use self::link::Frames;
use self::link::{Link, WAIT_MAX};
use self::spare::{Loss, Spare};
use self::waiters::Lane;
use crate::socket::{Connection, InUse};
use crate::tls::Accepted;
use crate::wire::{self, Mode, Names, Open, Status};
use crate::{Framing, SpareRequest};

/// Maximum number of guests with a tunnel. A guest is a node that has a valid credential, but is not in the roster. A
/// new member is a guest until the gossip reports it. If this limit closes its idle tunnel connections meanwhile, the
/// balancer requests new ones.
const GUESTS_MAX: usize = 16;

/// Maximum number of idle tunnel connections from a guest (a node that is not in the roster). A backend dials at most 4
/// unless the balancer requests more.
const GUEST_SPARES_MAX: usize = 4;

/// Maximum number of idle tunnel connections that one connect tries. It exceeds the 4 that a backend usually keeps
/// open, because the backend may close all of them at the same moment.
const ATTEMPTS_MAX: usize = 8;

/// Interval of the search for connections in use whose packets a router drops, because it has lost their state.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Upper limit for the result of [`Tunnels::round_trip`], because a backend can inflate the measurement by delaying its
/// handshake.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

/// The tunnels of a balancer. All threads share them.
#[derive(Debug, Default)]
pub struct Tunnels {
    state: Mutex<State>,
    connected: watch::Sender<Arc<HashSet<PassDigest>>>,
    /// Wakes [`Tunnels::run`] when a node has no idle tunnel connection left.
    shortage: Notify,
    /// Wakes the tasks in [`Tunnels::wait_until_revoked`] when the cluster keys or the list of removed backends change.
    restricted: Notify,
    /// Cancelled by [`Tunnels::set_removals_known`].
    pub(crate) removals_known: CancellationToken,
    /// The channel to the [`Broker`](crate::Broker). It is unset until the broker runs.
    pub(crate) broker: OnceLock<mpsc::Sender<(Accepted, Names)>>,
}

#[derive(Debug, Default)]
struct State {
    /// The tunnels of members, of guests, and of other nodes that still have connections in use.
    links: HashMap<PassDigest, Link>,
    /// The credential digests of the members in the roster, except for members that have left.
    members: HashSet<PassDigest>,
    /// Decides which nodes may have a tunnel. `None` until the first call of [`Tunnels::set_access_rules`], and all
    /// credentials are accepted until then.
    rules: Option<AccessRules>,
    is_closed: bool,
    last_spare_id: u64,
    /// Whether this process accepts no tunnel connection, because the new process of an upgrade checks itself.
    is_paused: bool,
    /// When the last pause has ended.
    resumed_at: Option<Instant>,
}

impl State {
    /// Returns the end of the last pause, which is `now` while it lasts.
    fn paused_until(&self, now: Instant) -> Option<Instant> {
        if self.is_paused { Some(now) } else { self.resumed_at }
    }

    /// Whether a backend's pass (credential) and key are still valid. The handshake checks them too, but they may have
    /// been revoked since it began.
    fn accepts(&self, pass: &Pass, node: PassDigest, key: &BackendKey) -> bool {
        self.rules.as_ref().is_none_or(|rules| rules.accepts(pass, node, key))
    }
}

/// The cluster keys and the list of removed backends, which decide which nodes may have a tunnel.
#[derive(Debug)]
struct AccessRules {
    credentials: Arc<Credentials>,
    removals: Arc<Removals>,
}

impl AccessRules {
    /// Whether the credential `pass` is not revoked, and `key` is derived from a current cluster key. `node` is the
    /// digest of `pass`.
    fn accepts(&self, pass: &Pass, node: PassDigest, key: &BackendKey) -> bool {
        !self.removals.revokes(pass)
            && self.credentials.cluster_keys.iter().any(|cluster_key| BackendKey::of(node, cluster_key) == *key)
    }
}

impl Tunnels {
    /// Keeps an accepted tunnel connection idle, as a spare, until [`Tunnels::open`] needs it. Spawns a task on the
    /// current runtime that removes the connection if it is closed before then.
    pub fn add_spare(self: &Arc<Self>, accepted: Accepted) {
        let node = accepted.pass.digest();
        let Ok(spare) = Spare::new(accepted) else { return };

        let mut state = self.state.lock();
        if state.is_closed || !state.accepts(&spare.pass, node, &spare.source.key) {
            return;
        }

        state.last_spare_id += 1;
        let id = state.last_spare_id;
        let watcher = || AbortOnDropHandle::new(tokio::spawn(watch_spare(Arc::downgrade(self), node, id)));
        self.change(node, state.links.entry(node).or_default(), |link| link.add(spare, id, watcher));

        if !state.members.contains(&node) {
            self.limit_guests(&mut state);
        }
    }

    /// Reads which internal applications a node wants to connect to, and passes its connection to the broker, which
    /// relays it to a backend. Has no timeout.
    ///
    /// # Errors
    /// If the message is malformed, or the broker is not running, or its queue is full.
    pub async fn add_internal_client(&self, mut accepted: Accepted) -> io::Result<()> {
        let names = wire::receive(&mut accepted.stream).await?;
        let sent = self.broker.get().and_then(|broker| broker.try_send((accepted, names)).ok());
        sent.ok_or_else(|| io::Error::other("this balancer takes no connection to an internal application now"))
    }

    /// Waits until the node with `pass` is removed from the cluster, or the cluster key from which `key` is derived is
    /// deleted.
    pub(crate) async fn wait_until_revoked(&self, pass: &Pass, key: &BackendKey) {
        loop {
            let restricted = self.restricted.notified();
            if !self.state.lock().accepts(pass, pass.digest(), key) {
                return;
            }
            restricted.await;
        }
    }

    /// Enforces the limits for guests, the nodes that are not in the roster: closes their surplus spares, and the
    /// tunnels of all but the newest [`GUESTS_MAX`] guests. Connections in use stay open.
    fn limit_guests(&self, State { links, members, .. }: &mut State) {
        let mut guests: Vec<_> =
            links.iter_mut().filter(|(node, link)| link.is_connected() && !members.contains(*node)).collect();
        guests.sort_by_key(|(_, link)| Reverse(link.newest_spare()));

        for (rank, (node, link)) in guests.into_iter().enumerate() {
            if rank < GUESTS_MAX {
                link.keep_spares(GUEST_SPARES_MAX);
            } else {
                self.change(*node, link, Link::close);
            }
        }

        links.retain(|node, link| members.contains(node) || !link.is_unused());
    }

    /// Records which nodes are members, and treats all other nodes as guests. Returns the members that should have a
    /// tunnel.
    fn update_members(&self, roster: &Roster) -> HashMap<PassDigest, Member> {
        let current = roster.members.iter().filter(|member| member.state != MemberState::Left);
        let members = current.filter_map(|member| Some(member.pass.as_ref()?.digest())).collect();

        let mut state = self.state.lock();
        state.members = members;
        self.limit_guests(&mut state);
        drop(state);

        members_with_apps(roster)
    }

    /// Connects to an application. The connection belongs to the caller's runtime. Has no timeout.
    ///
    /// # Errors
    /// After an error, the application has received no data. The kind is `ConnectionRefused` if the backend cannot
    /// connect to the application or does not offer it, `HostUnreachable` if the backend has no tunnel, and
    /// `NotConnected` after [`Tunnels::close_spares`].
    pub async fn open(&self, target: &TunnelTarget) -> io::Result<Connection> {
        self.connect(target, Lane::Client(&target.app), Mode::Relay).await
    }

    /// Like [`Tunnels::open`], for HTTP/1.1 requests without an upgrade. The connection stays open when the application
    /// closes its own. Read and write it only through the [`Framing`].
    ///
    /// # Errors
    /// As for [`Tunnels::open`]. The kind is `Unsupported` if the backend does not understand frames.
    pub async fn open_framed(&self, target: &TunnelTarget) -> io::Result<(Connection, Framing)> {
        let mut tls = self.connect(target, Lane::Client(&target.app), Mode::Framed).await?;
        let framing = Framing::new(&mut tls);
        Ok((tls, framing))
    }

    /// Like [`Tunnels::open`], for a probe that sends a request. It gets a tunnel connection before all waiting clients.
    ///
    /// # Errors
    /// As for [`Tunnels::open`].
    pub async fn open_for_probe(&self, target: &TunnelTarget) -> io::Result<Connection> {
        self.connect(target, Lane::Probe, Mode::Relay).await
    }

    /// Like [`Tunnels::open`], but fails after the timeout `limit`. While other connections of the node receive data,
    /// the connect may merely be queued behind that data, so the timeout is extended, to about 30 s in total.
    pub(crate) async fn open_within(&self, target: &TunnelTarget, mut limit: Duration) -> io::Result<Connection> {
        let began = Instant::now();
        let mut opening = pin!(self.open(target));

        loop {
            let elapsed = match timeout(limit, opening.as_mut()).await {
                Ok(opened) => return opened,
                Err(elapsed) => elapsed,
            };
            match self.delivers_for(target.node) {
                Some(extension) if began.elapsed() < WAIT_MAX => limit = extension,
                _ => return Err(elapsed.into()),
            }
        }
    }

    /// Returns for how much longer a node's tunnel counts as delivering data, or `None` if it has been silent for 5 s.
    /// Callers extend their connect timeout by this time, because a slow connect may merely be queued behind that data,
    /// or wait for the end of a [pause](Tunnels::pause).
    #[must_use]
    pub fn delivers_for(&self, node: PassDigest) -> Option<Duration> {
        let state = self.state.lock();
        let now = Instant::now();
        state.links.get(&node)?.delivers_for(now, state.paused_until(now))
    }

    /// Returns whether a node understands the frames of [`Tunnels::open_framed`], as far as these calls have shown.
    #[must_use]
    pub fn frames(&self, node: PassDigest) -> Frames {
        self.state.lock().links.get(&node).map_or_default(Link::frames)
    }

    /// Notes that this process accepts no tunnel connection until [`Tunnels::resume`]. The backends are not to blame for
    /// that, so their tunnels stay up, and clients keep waiting.
    pub fn pause(&self) {
        self.state.lock().is_paused = true;
    }

    /// Ends a [pause](Tunnels::pause).
    pub fn resume(&self) {
        let mut state = self.state.lock();
        state.is_paused = false;
        state.resumed_at = Some(Instant::now());
    }

    /// Whether there has been a [pause](Tunnels::pause) since `time`.
    #[must_use]
    pub fn has_paused_since(&self, time: Instant) -> bool {
        self.state.lock().paused_until(Instant::now()) >= Some(time)
    }

    /// Returns the shorter round trip of a node's last two handshakes, or zero if it has no tunnel.
    #[must_use]
    pub fn round_trip(&self, node: PassDigest) -> Duration {
        self.state.lock().links.get(&node).map_or(Duration::ZERO, |link| link.round_trip().min(ROUND_TRIP_MAX))
    }

    /// Tests whether [`Tunnels::open`] would succeed. An application at a TCP port never sees the test connection. This
    /// matters because MySQL blocks a client that aborts many connections.
    ///
    /// # Errors
    /// As for [`Tunnels::open`].
    pub async fn probe(&self, target: &TunnelTarget) -> io::Result<()> {
        self.connect(target, Lane::Probe, Mode::Probe).await.map(drop)
    }

    async fn connect(&self, target: &TunnelTarget, lane: Lane<'_>, mode: Mode) -> io::Result<Connection> {
        let open = Open { app: target.app.clone(), port: target.port, mode };

        for _ in 0..ATTEMPTS_MAX {
            let mut spare = self.take(target.node, lane).await?;
            let began = Instant::now();
            self.register(target.node, &mut spare)?;

            let reply = spare.request_open(&open).await;
            if mode == Mode::Framed && reply.is_ok() {
                self.with_link(target.node, Link::accept_frames);
            }

            let reason = match reply {
                Ok(Status::Connected) => return Ok(Connection::Server(*spare.stream)),
                Ok(Status::Refused) => "the application has refused the connection",
                Ok(Status::Unknown) => "the backend does not offer the application",
                Err(Loss::Exited) if mode == Mode::Framed => {
                    self.with_link(target.node, |link| link.record_unanswered_frames(began));
                    if self.frames(target.node) != Frames::Rejected {
                        continue;
                    }
                    let reason = "the backend's version of scrimp does not understand the request";
                    return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
                }
                Err(loss) => {
                    debug!("an idle tunnel connection of {} did not respond: {loss:?}", spare.pass.node.name);
                    self.with_link(target.node, |link| link.record_loss(loss, began));
                    continue;
                }
            };
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, reason));
        }

        Err(self.no_tunnel())
    }

    /// Takes an idle tunnel connection of `node`, or waits in `lane` until the node dials one.
    async fn take(&self, node: PassDigest, lane: Lane<'_>) -> io::Result<Spare> {
        let (sender, receiver) = oneshot::channel();
        self.with_link(node, |link| link.take(lane, sender));
        receiver.await.map_err(|_| self.no_tunnel())
    }

    /// Moves an idle tunnel connection to the current runtime, and adds it to the node's table of connections in use.
    /// Fails if the node's tunnel is gone, or its credential or key was revoked.
    fn register(&self, node: PassDigest, spare: &mut Spare) -> io::Result<()> {
        let socket = spare.stream.get_mut().0.move_here()?;

        let mut state = self.state.lock();
        let is_valid = state.accepts(&spare.pass, node, &spare.source.key);
        let handle = match state.links.get_mut(&node) {
            Some(link) if is_valid => Some(link.register(socket, spare.source.clone())),
            _ => None,
        };
        drop(state);

        let handle = handle.ok_or_else(|| self.no_tunnel())?;
        spare.stream.get_mut().0.in_use = InUse(Some(handle));
        Ok(())
    }

    fn no_tunnel(&self) -> io::Error {
        if self.is_closed() {
            io::Error::new(io::ErrorKind::NotConnected, "a newer process has the tunnels")
        } else {
            io::Error::new(io::ErrorKind::HostUnreachable, "the backend has no tunnel")
        }
    }

    /// Subscribes to the set of nodes that have a tunnel. A node enters the set with its first idle tunnel connection.
    /// It leaves the set when its process exits, when it is removed from the cluster, or when it has had no idle
    /// connection for 5 s (30 s while it delivers data).
    #[must_use]
    pub fn connected(&self) -> watch::Receiver<Arc<HashSet<PassDigest>>> {
        self.connected.subscribe()
    }

    /// Resets the connections of removed nodes and of nodes whose cluster key was deleted, and rejects their new
    /// connections.
    pub fn set_access_rules(&self, credentials: Arc<Credentials>, removals: Arc<Removals>) {
        let mut state = self.state.lock();
        let rules = AccessRules { credentials, removals };

        for (node, link) in &mut state.links {
            self.change(*node, link, |link| {
                link.cut(|pass, source| !rules.accepts(pass, *node, &source.key));

                // A removed node cannot dial new spares, so fail the clients that wait for one.
                if link.pass().is_some_and(|pass| rules.removals.revokes(pass)) {
                    link.close();
                }
            });
        }

        state.rules = Some(rules);
        self.restricted.notify_waiters();
    }

    /// Lets invited backends connect to internal applications. Call it once [`Tunnels::set_access_rules`] has got the
    /// loaded list of removed backends. Until then, any of them may have been removed while this balancer was stopped.
    pub fn set_removals_known(&self) {
        self.removals_known.cancel();
    }

    /// Waits until [`Tunnels::set_removals_known`] has been called.
    pub async fn wait_until_removals_known(&self) {
        self.removals_known.cancelled().await;
    }

    /// Closes all idle tunnel connections and rejects new ones, because a newer process has taken over. Connections in
    /// use stay open, and [`Tunnels::connected`] keeps its last value.
    pub fn close_spares(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.links.values_mut().for_each(Link::close);
    }

    /// Whether [`Tunnels::close_spares`] was called.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Maintains the tunnels: requests idle tunnel connections from members that have none left, tracks the members'
    /// addresses, and resets connections whose state a NAT router has lost. `send` transmits the requests, and may lose
    /// some. Returns when the roster's channel is closed.
    pub async fn run(self: Arc<Self>, mut roster: watch::Receiver<Arc<Roster>>, send: impl Fn(Vec<SpareRequest>)) {
        let mut members = self.update_members(&roster.get_and_update());
        let mut search = tokio::time::interval(SEARCH_INTERVAL);
        search.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let (requests, due) = self.review(&members, Instant::now());
            if !requests.is_empty() {
                send(requests);
            }

            tokio::select! {
                changed = roster.changed() => match changed {
                    Ok(()) => members = self.update_members(&roster.get_and_update()),
                    Err(_) => return,
                },
                () = self.shortage.notified() => {}
                () = sleep_until(due) => {}
                _ = search.tick() => self.cut_forgotten(),
            }
        }
    }

    /// Resets the tunnel connections in use whose packets go unacknowledged, as when a NAT router has lost their state.
    /// Only resets those whose requests can be retried.
    fn cut_forgotten(&self) {
        let handles_by_node: Vec<(PassDigest, Vec<_>)> =
            self.state.lock().links.iter().map(|(node, link)| (*node, link.handles().collect())).collect();

        for (node, mut handles) in handles_by_node {
            handles.retain(|handle| handle.is_retryable() && handle.is_forgotten());
            if handles.is_empty() {
                continue;
            }
            debug!("{} tunnel connections of {node} get no acknowledgement", handles.len());

            // The NAT router has probably lost the state of the node's idle connections too. Drop them first, so that
            // no retry uses one.
            self.with_link(node, |link| link.record_loss(Loss::Broken, Instant::now()));

            // Check again that each connection is safe to reset: it may meanwhile have begun another request, which
            // cannot be retried.
            handles.iter().filter(|handle| handle.is_retryable()).for_each(|handle| handle.cut());
        }
    }

    /// Updates each tunnel from the roster, and closes those that have had no idle connection for too long. Returns the
    /// requests for new connections that are due to be sent to backends at `now`, and when to call this again.
    fn review(&self, members: &HashMap<PassDigest, Member>, now: Instant) -> (Vec<SpareRequest>, Option<Instant>) {
        let mut state = self.state.lock();
        if state.is_closed {
            return (Vec::new(), None);
        }

        let mut requests = Vec::new();
        let mut deadlines = Vec::new();
        for (node, member) in members {
            let link = state.links.entry(*node).or_default();
            link.follow_address(member.address.ip(), now);
            link.follow_run(member.id, now);
            if let Some(waiting) = link.request(now) {
                requests.push(SpareRequest { node: member.id, waiting });
            }
            deadlines.extend(link.next_request());
        }

        let paused_until = state.paused_until(now);
        state.links.retain(|node, link| {
            let was_connected = link.is_connected();
            deadlines.extend(link.expire(now, paused_until));
            self.publish(*node, was_connected, link.is_connected());
            members.contains_key(node) || !link.is_unused()
        });

        (requests, deadlines.into_iter().min())
    }

    /// Applies `change` to the tunnel state of `node`, if it has one. After [`Tunnels::close_spares`], subscribers are
    /// no longer told whether the node has a tunnel.
    fn with_link(&self, node: PassDigest, change: impl FnOnce(&mut Link)) {
        let mut state = self.state.lock();
        let is_closed = state.is_closed;
        match state.links.get_mut(&node) {
            Some(link) if is_closed => change(link),
            Some(link) => self.change(node, link, change),
            None => {}
        }
    }

    /// Applies `change` to a node's tunnel state. Tells subscribers whether the node still has a tunnel, and wakes
    /// [`Tunnels::run`] if it has no idle connection left.
    fn change(&self, node: PassDigest, link: &mut Link, change: impl FnOnce(&mut Link)) {
        let was_connected = link.is_connected();
        change(link);

        self.publish(node, was_connected, link.is_connected());
        if !link.has_spare() {
            self.shortage.notify_one();
        }
    }

    fn publish(&self, node: PassDigest, was_connected: bool, is_connected: bool) {
        if was_connected == is_connected {
            return;
        }

        debug!("the tunnel of {node} is {}", if is_connected { "up" } else { "down" });
        self.connected.send_modify(|connected| {
            let connected = Arc::make_mut(connected);
            if is_connected {
                connected.insert(node);
            } else {
                connected.remove(&node);
            }
        });
    }
}

/// Waits until an idle tunnel connection is closed or breaks, and removes it from the node's tunnel. The task is
/// aborted when the connection is taken into use.
async fn watch_spare(tunnels: Weak<Tunnels>, node: PassDigest, id: u64) {
    poll_fn(|cx| {
        let mut ended = Poll::Ready(());
        if let Some(tunnels) = tunnels.upgrade() {
            tunnels.with_link(node, |link| ended = link.poll_spare(id, cx));
        }
        ended
    })
    .await;
}

/// Returns the members that should have a tunnel: those that are reachable and offer applications. If two runs (starts
/// of a node) share a pass, it prefers the one that is responsive and alive, and then the newer one.
fn members_with_apps(roster: &Roster) -> HashMap<PassDigest, Member> {
    let is_reachable =
        |run: &Member| run.state.is_active() || (run.state == MemberState::Down && run.reach == Reach::Responds);
    let has_apps = |run: &Member| run.offer.as_ref().is_some_and(|offer| !offer.apps.is_empty());
    let mut runs: Vec<&Member> = roster.members.iter().filter(|run| is_reachable(run) && has_apps(run)).collect();

    // Several members can share a credential, for example after a restart. Sort the preferred one last, because the map
    // keeps the last entry for each credential.
    runs.sort_by_key(|run| (run.reach != Reach::Silent, run.state == MemberState::Alive, run.since));
    runs.into_iter().filter_map(|run| Some((run.pass.as_ref()?.digest(), run.clone()))).collect()
}
