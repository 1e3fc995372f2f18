//! The tunnel of one node, as a balancer sees it: its idle connections ("spares"), the clients that wait for one, and
//! the connections in use.
//!
//! A new connection takes up to 4 round trips, and downloads can saturate a home uplink for seconds. So a client keeps
//! waiting while the tunnel delivers data. A backend that has just lost its power or its link looks slow at first: if
//! no other one is healthy, a client waits until 5 s after its last data, even with a shorter `lb.hold`.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use scrimp_model::member::NodeId;
use scrimp_model::pass::{BackendKey, Pass};
use tokio_util::task::AbortOnDropHandle;

use super::spare::{Loss, Spare};
use super::waiters::{Lane, Waiter, Waiters};
use crate::DIALS_MAX;
use crate::shared_time::SharedTime;
use crate::socket::{Handle, Source};

/// Number of idle tunnel connections that a node may keep open without the balancer asking for them. During an upgrade
/// it needs 8: 4 for each of its two processes.
const UNASKED_SPARES_MAX: usize = 16;

/// Time without received data after which a tunnel counts as silent. A silent tunnel that has no idle connection is
/// closed. The value allows for two lost SYNs, or for retransmissions behind a long queue.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The longest wait for a new tunnel connection while existing ones still deliver data. It needs a limit, because a
/// firewall may block only new connections.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);

/// Interval at which a node is asked again to open tunnel connections while clients wait, in case the request was lost.
const URGENT_INTERVAL: Duration = Duration::from_millis(200);

/// Interval at which a node without idle tunnel connections is asked again to open some, while no client waits.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Time after the start of a backend's new process during which its old process may still open tunnel connections.
const TAKEOVER_MAX: Duration = Duration::from_secs(15);

/// The tunnel connections from one node to this balancer.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// The node's credential. `None` until its first tunnel connection has arrived.
    pass: Option<Arc<Pass>>,
    /// The idle connections, oldest first.
    spares: VecDeque<Watched>,
    waiters: Waiters,
    in_use: Vec<Weak<Handle>>,
    /// When a connection in use last delivered data, or a waiting client got a new tunnel connection.
    last_data: Arc<SharedTime>,
    supply: Supply,
    /// When the node was last asked to open more tunnel connections. `None` makes such a request due at once.
    last_request: Option<LastRequest>,
    /// The highest number of waiting clients for which the node was asked to open tunnel connections. It may keep that
    /// many idle connections in addition to [`UNASKED_SPARES_MAX`].
    allowance: usize,
    /// The round-trip times measured in the handshakes of the two newest tunnel connections.
    round_trips: [Duration; 2],
    /// The backend key with which the newest tunnel connection was authenticated.
    key: Option<BackendKey>,
    /// The node's address in the roster.
    address: Option<IpAddr>,
    /// The node's previous address, until the connections from there have been reset.
    former_address: Option<IpAddr>,
    /// The id of the node's newest process. It changes with each restart or upgrade.
    run: Option<NodeId>,
    /// When a new process of the node replaced an older one. Cleared after [`TAKEOVER_MAX`].
    replaced_at: Option<Instant>,
    frames: Frames,
}

/// Whether a node's process understands `Mode::Framed`. One that does not closes the
/// connection without a reply, so at first it seems to have exited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Frames {
    /// The node has replied to the last request for frames, or has got none.
    #[default]
    Accepted,
    /// The node has closed a connection instead of replying.
    Unanswered,
    /// The node has dialed since then, so it is running.
    Doubted,
    /// The running node has closed another connection instead of replying.
    Rejected,
}

/// When a node was last asked to open more tunnel connections, and for how many waiting clients.
#[derive(Debug, Clone, Copy)]
struct LastRequest {
    at: Instant,
    waiting: usize,
}

/// An idle tunnel connection, with the task that removes it when it closes.
#[derive(Debug)]
struct Watched {
    id: u64,
    spare: Spare,
    _watcher: AbortOnDropHandle<()>,
}

/// Whether a node keeps this balancer supplied with idle tunnel connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Supply {
    /// The node has no tunnel.
    #[default]
    Down,
    /// At least one idle tunnel connection from the node is available.
    Stocked,
    /// The node has had no idle tunnel connection since this time, but is expected to open a new one.
    EmptySince(Instant),
}

impl Link {
    pub(super) fn is_connected(&self) -> bool {
        self.supply != Supply::Down
    }

    pub(super) fn has_spare(&self) -> bool {
        !self.spares.is_empty()
    }

    pub(super) fn pass(&self) -> Option<&Pass> {
        self.pass.as_deref()
    }

    /// Returns the id of the newest idle tunnel connection. Later ones have larger ids.
    pub(super) fn newest_spare(&self) -> Option<u64> {
        self.spares.back().map(|watched| watched.id)
    }

    /// Closes all idle tunnel connections but the newest `count`, which must not be 0.
    pub(super) fn keep_spares(&mut self, count: usize) {
        self.spares.drain(..self.spares.len().saturating_sub(count));
    }

    /// Whether the node has neither a tunnel nor connections in use, so that the link can be dropped.
    pub(super) fn is_unused(&self) -> bool {
        !self.is_connected() && self.handles().next().is_none()
    }

    /// Gives a new tunnel connection to the client whose turn it is, or stores it if no client waits. For a
    /// stored connection, it calls `watcher` to spawn the task that notices when it closes.
    pub(super) fn add(&mut self, mut spare: Spare, id: u64, watcher: impl FnOnce() -> AbortOnDropHandle<()>) {
        let now = spare.arrived;
        self.pass = Some(Arc::clone(&spare.pass));
        self.record_round_trip(spare.round_trip);
        self.follow_source(&spare.source);
        self.supply = Supply::Stocked;
        if self.frames == Frames::Unanswered {
            self.frames = Frames::Doubted;
        }

        while let Some(waiter) = self.waiters.pop() {
            match waiter.send(spare) {
                Ok(()) => {
                    self.last_data.set(now);
                    return self.note_shortage(now);
                }
                Err(unused) => spare = unused,
            }
        }

        if self.spares.len() >= UNASKED_SPARES_MAX + self.allowance {
            self.spares.pop_front();
        }
        self.spares.push_back(Watched { id, spare, _watcher: watcher() });
    }

    fn record_round_trip(&mut self, newest: Duration) {
        self.round_trips = [self.round_trips[1], newest];
    }

    /// Returns the shorter round trip of the last two handshakes, because a lost packet can inflate a single
    /// measurement.
    pub(super) fn round_trip(&self) -> Duration {
        self.round_trips[0].min(self.round_trips[1])
    }

    /// Handles a new tunnel connection that shows that the node has a new backend key or IP address. Connections with
    /// the old key are no longer reused, and those to the old address are reset.
    fn follow_source(&mut self, new: &Source) {
        let has_new_key = self.key.replace(new.key.clone()).is_some_and(|old| old != new.key);
        if has_new_key {
            // Stop reusing the connections with the old key, because they will be reset when that key is deleted.
            self.handles().for_each(|handle| handle.mark_stale());
        }

        // If both the gossip and the new tunnel connection show the node's new address, the node has really moved.
        // Reset the connections to its former address, which would only hang.
        if self.address == Some(new.ip)
            && let Some(former) = self.former_address.take()
        {
            self.handles().filter(|handle| handle.source.ip == former).for_each(|handle| handle.cut());
        }
    }

    /// Sends the newest idle tunnel connection to `client`, or queues the client in `lane` until one arrives. Drops
    /// `client` if the node has no tunnel.
    pub(super) fn take(&mut self, lane: Lane<'_>, client: Waiter) {
        if let Some(Watched { spare, .. }) = self.spares.pop_back() {
            let _ = client.send(spare);
            self.note_shortage(Instant::now());
        } else if self.is_connected() {
            self.waiters.push(lane, client);
        }
    }

    /// Records that the node has run out of idle tunnel connections, if it just has. If no client waits, delays asking
    /// for more, because the node replaces a used connection by itself.
    fn note_shortage(&mut self, now: Instant) {
        if self.has_spare() || self.supply != Supply::Stocked {
            return;
        }
        self.supply = Supply::EmptySince(now);

        let waiting = self.waiters.len();
        if waiting == 0 {
            self.last_request = Some(LastRequest { at: now, waiting });
        } else if let Some(last) = &mut self.last_request {
            // Keep the time at which the node was last asked for connections. Otherwise connections that trickle in one
            // by one would keep postponing the next request while clients wait.
            last.waiting = waiting;
        }
    }

    /// Returns the time left until the tunnel counts as silent if no more data arrives, or `None` if it already does. No
    /// silence counts before `paused_until`, because this balancer accepted no connection.
    pub(super) fn delivers_for(&self, now: Instant, paused_until: Option<Instant>) -> Option<Duration> {
        let silent_at = self.last_data.get().max(paused_until)? + SILENCE_MAX;
        silent_at.checked_duration_since(now).filter(|remaining| !remaining.is_zero())
    }

    /// Adds a connection to the table of connections in use. It stays there until the returned handle is dropped.
    pub(super) fn register(&mut self, socket: std::net::TcpStream, source: Source) -> Arc<Handle> {
        let handle = Arc::new(Handle::new(socket, source, Arc::clone(&self.last_data)));

        // Remove closed connections only when the table is full.
        if self.in_use.len() == self.in_use.capacity() {
            self.in_use.retain(|handle| handle.strong_count() > 0);
            // Leave room for as many new entries as remain, so that the cleanup takes amortized constant time.
            self.in_use.reserve(self.in_use.len());
        }

        self.in_use.push(Arc::downgrade(&handle));
        handle
    }

    pub(super) fn handles(&self) -> impl Iterator<Item = Arc<Handle>> {
        self.in_use.iter().filter_map(Weak::upgrade)
    }

    /// Returns `Ready` when the idle tunnel connection with this id is gone. Removes the connection if it has closed,
    /// or if the node has sent unexpected data on it.
    pub(super) fn poll_spare(&mut self, id: u64, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(index) = self.spares.iter().position(|watched| watched.id == id) {
            let loss = ready!(self.spares[index].spare.poll_input(cx)).err().unwrap_or(Loss::Broken);
            self.spares.remove(index);
            self.record_loss(loss, Instant::now());
        }
        Poll::Ready(())
    }

    /// Updates the link after an idle tunnel connection was lost. If it broke instead of closing normally, the other
    /// idle connections that arrived before `time` are presumed dead too.
    pub(super) fn record_loss(&mut self, loss: Loss, time: Instant) {
        match loss {
            Loss::Exited if self.spares.is_empty() => self.close(),
            Loss::Closed | Loss::Exited => self.note_shortage(Instant::now()),
            Loss::Broken => self.distrust(time),
        }
    }

    pub(super) fn frames(&self) -> Frames {
        self.frames
    }

    /// Records that the node has replied to a request for frames.
    pub(super) fn accept_frames(&mut self) {
        self.frames = Frames::Accepted;
    }

    /// Records that a connection has ended instead of the reply to a request for frames. The tunnel stays up if the node
    /// is known to be running.
    pub(super) fn record_unanswered_frames(&mut self, time: Instant) {
        let (frames, loss) = match self.frames {
            Frames::Accepted | Frames::Unanswered => (Frames::Unanswered, Loss::Exited),
            Frames::Doubted | Frames::Rejected => (Frames::Rejected, Loss::Closed),
        };
        self.frames = frames;
        self.record_loss(loss, time);
    }

    /// Handles a possible change of the network path: drops the idle tunnel connections that arrived before `time`, and
    /// keeps the connections in use from being reused.
    fn distrust(&mut self, time: Instant) {
        self.spares.retain(|watched| watched.spare.arrived > time);
        self.handles().for_each(|handle| handle.mark_stale());
        self.note_shortage(Instant::now());

        // Ask for new tunnel connections at once, because the node may not know that its old ones are dead.
        self.last_request = None;
    }

    /// Closes the idle tunnel connections, and fails the clients that wait for one.
    pub(super) fn close(&mut self) {
        self.spares.clear();
        self.waiters = Waiters::default();
        self.supply = Supply::Down;
    }

    /// Closes the tunnel connections for which `is_cut` returns true. Those in use are reset.
    pub(super) fn cut(&mut self, is_cut: impl Fn(&Pass, &Source) -> bool) {
        let Some(pass) = self.pass.clone() else { return };
        self.handles().filter(|handle| is_cut(&pass, &handle.source)).for_each(|handle| handle.cut());
        self.spares.retain(|watched| !is_cut(&pass, &watched.spare.source));
        self.note_shortage(Instant::now());
    }

    /// Records the address that the roster lists for the node, and drops its idle tunnel connections if that has
    /// changed. A switch between IPv4 and IPv6 does not count as a change, because the node may have both addresses.
    pub(super) fn follow_address(&mut self, address: IpAddr, now: Instant) {
        let address = address.to_canonical();
        let former = self.address.replace(address);

        let has_moved = former.is_some_and(|former| former != address && former.is_ipv4() == address.is_ipv4());
        if has_moved {
            self.former_address = former;
            self.distrust(now);
        }
    }

    /// Records the id of the node's newest process, to detect a restart or upgrade. Call this every second.
    ///
    /// After an upgrade, the node's old process exits only when its connections have closed, so they must not be
    /// reused. The balancer cannot tell which process a connection belongs to, so it marks all as stale for
    /// [`TAKEOVER_MAX`].
    pub(super) fn follow_run(&mut self, run: NodeId, now: Instant) {
        if self.run.replace(run).is_some_and(|former| former != run) {
            self.replaced_at = Some(now);
            self.frames = Frames::Accepted;
        }

        if let Some(replaced_at) = self.replaced_at {
            self.handles().for_each(|handle| handle.mark_stale());
            if now >= replaced_at + TAKEOVER_MAX {
                self.replaced_at = None;
            }
        }
    }

    /// If it is time to ask the node for more tunnel connections, returns the number of waiting clients and records the
    /// request as sent.
    pub(super) fn request(&mut self, now: Instant) -> Option<u16> {
        self.waiters.remove_closed();
        let waiting = self.waiters.len().min(DIALS_MAX);

        let has_more_waiters = self.last_request.is_none_or(|last| waiting > last.waiting);
        let is_too_early = !has_more_waiters && self.next_request().is_some_and(|due| now < due);
        if self.has_spare() || is_too_early {
            return None;
        }

        self.last_request = Some(LastRequest { at: now, waiting });
        self.allowance = self.allowance.max(waiting);
        u16::try_from(waiting).ok()
    }

    /// Returns when to ask the node again for more tunnel connections, or `None` if no such request is pending.
    pub(super) fn next_request(&self) -> Option<Instant> {
        if self.has_spare() {
            return None;
        }

        let interval = if self.waiters.is_empty() { IDLE_INTERVAL } else { URGENT_INTERVAL };
        self.last_request.map(|last| last.at + interval)
    }

    /// Closes the tunnel if it has had no idle connection for too long. Returns when to call this again, or `None` if
    /// no timeout is running. `paused_until` is as for [`Link::delivers_for`].
    pub(super) fn expire(&mut self, now: Instant, paused_until: Option<Instant>) -> Option<Instant> {
        let Supply::EmptySince(since) = self.supply else { return None };
        let silent_since = self.last_data.get().max(paused_until).map_or(since, |last| last.max(since));
        let deadline = (silent_since + SILENCE_MAX).min(since + WAIT_MAX);
        if now < deadline {
            return Some(deadline);
        }

        self.close();
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_handshake_does_not_raise_the_round_trip() {
        let mut link = Link::default();
        let believed = [10, 10, 2000, 10, 600, 600].map(|millis| {
            link.record_round_trip(Duration::from_millis(millis));
            link.round_trip().as_millis()
        });
        assert_eq!(believed, [0, 10, 10, 10, 10, 600]);
    }

    #[test]
    fn tunnel_without_spares_lasts_while_it_delivers() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);

        for (last_data, now, is_connected) in
            [(0, 4, true), (0, 6, false), (8, 12, true), (8, 14, false), (31, 31, false)]
        {
            let mut link = Link { supply: Supply::EmptySince(start), ..Link::default() };
            link.last_data.set(at(last_data));
            assert_eq!(link.delivers_for(at(now), None).is_some(), now < last_data + 5);

            link.expire(at(now), None);
            assert_eq!(link.is_connected(), is_connected, "data at {last_data} s, now {now} s");
        }
    }
}
