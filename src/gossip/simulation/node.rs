//! A simulated host: its node, when it may run, and how it sees the other hosts.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use scrimp_model::app::AppState;
use scrimp_model::document::{Indexes, Topic};
use scrimp_model::member::{Member, MemberState, NodeId, Role, Roster};
use scrimp_pools::backend::{BackendHealth, HealthReason};
use scrimp_pools::pool::{PoolInputs, Pools};
use scrimp_report::JoinReport;

use super::baseline::Plain;
use super::envelope::Envelope;
use crate::core::{Core, Dropped, Effect, Input};
use crate::identity::Identity;

/// The size of a UDP socket's receive buffer. The gossip requests more, but Linux grants at most `rmem_max` (212,992
/// bytes by default) and doubles it.
const INBOX_BYTES_MAX: usize = 2 * 212_992;

/// The bookkeeping overhead that Linux charges to the receive buffer for each small datagram (`SKB_TRUESIZE`).
const INBOX_OVERHEAD_BYTES: usize = 768;

/// A throttled host runs only in the first [`THROTTLED_RUN`] of each [`THROTTLED_PERIOD`].
const THROTTLED_RUN: Duration = Duration::from_millis(10);
const THROTTLED_PERIOD: Duration = Duration::from_millis(200);

/// The implementation that a node runs: our core, or plain foca for comparison.
pub(super) enum NodeCore {
    Scrimp(Box<Core>),
    PlainFoca(Box<Plain>),
}

/// An output of a node that the simulation must carry out or record.
#[derive(Debug)]
pub(super) enum Action {
    Core(Effect),
    /// Plain foca sees a member in a new state.
    StateChanged(NodeId, MemberState),
}

impl NodeCore {
    pub(super) fn handle(&mut self, now: Instant, input: Input<'_>) -> Result<(), Dropped> {
        match self {
            Self::Scrimp(core) => core.handle(now, input),
            Self::PlainFoca(plain) => {
                plain.handle(now, input);
                Ok(())
            }
        }
    }

    pub(super) fn next_action(&mut self) -> Option<Action> {
        match self {
            Self::Scrimp(core) => core.next_effect().map(Action::Core),
            Self::PlainFoca(plain) => plain.next_action(),
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        match self {
            Self::Scrimp(core) => core.next_deadline(),
            Self::PlainFoca(plain) => plain.next_deadline(),
        }
    }

    pub(super) fn identity(&self) -> Identity {
        match self {
            Self::Scrimp(core) => core.identity(),
            Self::PlainFoca(plain) => plain.identity(),
        }
    }
}

/// Measures the CPU time of this thread, if the simulation has enabled that. Time that other threads take does not
/// count.
pub(super) struct CpuTimer(Option<Duration>);

impl CpuTimer {
    pub(super) fn start(is_measured: bool) -> Self {
        Self(is_measured.then(thread_time))
    }

    pub(super) fn elapsed(self) -> Duration {
        self.0.map_or(Duration::ZERO, |began| thread_time().saturating_sub(began))
    }
}

/// Returns the CPU time of this thread. The call takes 0.2 to 0.3 µs, and about half of that is included in the result.
fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// When a host may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    Runs,
    /// The host is stopped; datagrams wait in its socket.
    Paused,
    /// The host runs for 10 ms in every 200 ms. The duration is a phase offset, so that throttled hosts do not all run
    /// at the same time.
    Throttled(Duration),
}

impl Pace {
    /// Returns when the host may run next, or `None` if it must be resumed first.
    pub(super) fn next_turn(self, start: Instant, now: Instant) -> Option<Instant> {
        match self {
            Self::Runs => Some(now),
            Self::Paused => None,
            Self::Throttled(phase) => {
                let period = THROTTLED_PERIOD.as_nanos();
                let elapsed = ((now - start + phase).as_nanos() % period) as u64;
                let elapsed = Duration::from_nanos(elapsed);
                Some(if elapsed < THROTTLED_RUN { now } else { now + (THROTTLED_PERIOD - elapsed) })
            }
        }
    }
}

/// The receive buffer of a host's socket.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    datagrams: VecDeque<(SocketAddr, Vec<u8>)>,
    bytes: usize,
}

impl Inbox {
    /// Stores a datagram. Drops it if the buffer is full, like a socket.
    pub(super) fn push(&mut self, from: SocketAddr, datagram: Vec<u8>) {
        let bytes = datagram.len() + INBOX_OVERHEAD_BYTES;
        if self.bytes + bytes <= INBOX_BYTES_MAX {
            self.bytes += bytes;
            self.datagrams.push_back((from, datagram));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.datagrams.len()
    }

    pub(super) fn pop(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        let (from, datagram) = self.datagrams.pop_front()?;
        self.bytes -= datagram.len() + INBOX_OVERHEAD_BYTES;
        Some((from, datagram))
    }
}

/// Statistics of a host.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counters {
    pub(super) datagrams_out: u64,
    pub(super) datagrams_in: u64,
    /// Includes the encryption overhead but not the headers of UDP and IP.
    pub(super) bytes_out: u64,
    pub(super) echoes_out: u64,
    pub(super) echo_bytes_out: u64,
    pub(super) identity_changes: u64,
    /// How often the node warned that another node uses its address.
    pub(super) times_contested: u64,
    /// The largest number of datagrams that were still waiting in the socket when timers were handled.
    pub(super) unread: usize,
    /// Received messages that were malformed or introduced too many members. Correct nodes never send any, so tests
    /// expect 0.
    pub(super) invalid: u64,
    /// Received messages that were addressed to another node id, such as the one that the node had before a restart.
    pub(super) misaddressed: u64,
    /// Received datagrams that could not be decrypted.
    pub(super) refused: u64,
    /// CPU time of the core, encryption included, if the simulation measures it.
    pub(super) work: Duration,
}

impl Counters {
    /// Counts a datagram that was sent.
    pub(super) fn count_out(&mut self, bytes: u64, is_echo: bool) {
        self.datagrams_out += 1;
        self.bytes_out += bytes;
        if is_echo {
            self.echoes_out += 1;
            self.echo_bytes_out += bytes;
        }
    }

    /// Counts a received message as misaddressed or invalid if the gossip logic has dropped it.
    pub(super) fn count_outcome(&mut self, outcome: Result<(), Dropped>) {
        match outcome {
            Ok(()) => {}
            Err(Dropped::Misaddressed) => self.misaddressed += 1,
            Err(Dropped::Invalid | Dropped::Excess) => self.invalid += 1,
        }
    }
}

/// How one host sees another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PeerView {
    /// The peer's membership state. `None` if the observer does not know the peer.
    pub(super) state: Option<MemberState>,
    /// Whether a balancer with this view would take the peer out of rotation.
    pub(super) is_removed: bool,
    /// The version of the peer's offer, which the simulation encodes as the weight of its first application. 0 without
    /// an offer.
    pub(super) offer: u16,
    pub(super) is_draining: bool,
}

impl PeerView {
    pub(super) fn is_active(self) -> bool {
        self.state.is_some_and(MemberState::is_active)
    }

    pub(super) fn of(member: &Member) -> Self {
        let app = member.offer.as_ref().and_then(|offer| offer.apps.first());
        Self {
            state: Some(member.state),
            is_removed: is_out(member),
            offer: app.map_or(0, |(app, _)| app.weight.get()),
            is_draining: app.is_some_and(|(_, state)| *state == AppState::Draining),
        }
    }

    pub(super) fn by_plain_foca(state: MemberState) -> Self {
        Self { state: Some(state), is_removed: !state.is_active(), ..Self::default() }
    }
}

/// Returns whether a balancer would take a member out of rotation, judging only by the roster and not by the results of
/// requests.
fn is_out(member: &Member) -> bool {
    member.state == MemberState::Left || HealthReason::of(member).health() != BackendHealth::Healthy
}

/// Returns whether an encoded message is an echo request or an echo reply.
pub(super) fn is_echo(message: &[u8]) -> bool {
    matches!(message, [4 | 5, ..])
}

/// A host with a node.
pub(super) struct Host {
    /// A number that is unique to this start of the node, among all starts of all nodes in the simulation.
    pub(super) run: u32,
    pub(super) core: NodeCore,
    pub(super) role: Role,
    pub(super) addr: SocketAddr,
    pub(super) pace: Pace,
    pub(super) inbox: Inbox,
    /// Results of asynchronous operations that arrived while the host was paused or throttled.
    pub(super) delayed: Vec<super::queue::Completion>,
    /// The time of the scheduled wake event.
    pub(super) wake_at: Option<Instant>,
    pub(super) has_turn_planned: bool,
    pub(super) envelope: Envelope,
    pub(super) identity: Identity,
    pub(super) counters: Counters,
    /// How this host sees each host, by index. Its own entry is unused.
    pub(super) view: Vec<PeerView>,
    /// The number of other hosts that this host sees as active.
    pub(super) active: usize,
    /// The number of nodes that this host's last roster showed as active although they had stopped.
    pub(super) ghosts: usize,
    /// Whether the scenario pauses, throttles or cuts off this host. Marking it as down then does not count as an
    /// error, and its own verdicts are left out of the totals.
    pub(super) is_impaired: bool,
    pub(super) is_leaving: bool,
    pub(super) has_left: bool,
    pub(super) roster: Option<Arc<Roster>>,
    pub(super) indexes: Arc<BTreeMap<Topic, Indexes>>,
    pub(super) join: Option<Arc<JoinReport>>,
    /// How often the node has reported that it has finished sending an update of its member record to all members.
    pub(super) times_heard: u32,
    /// How often the node has read the seed store since it last lost contact with all members. `None` if it does not
    /// use the store.
    pub(super) store_reads: Option<u32>,
    pub(super) pools: Option<Pools>,
    /// How often a route disappeared from the pools, so that its clients got 404 instead of 503.
    pub(super) routes_lost: u64,
}

impl Host {
    pub(super) fn is_alone(&self) -> bool {
        self.active == 0
    }

    /// Updates the pools of a balancer, if the simulation keeps them.
    pub(super) fn update_pools(&mut self, now: Instant, roster: &Roster) {
        let Some(pools) = &self.pools else { return };
        let next = pools.next(roster, &PoolInputs::default(), now);
        self.routes_lost += u64::from(next.routes.len() < pools.routes.len());
        self.pools = Some(next);
    }
}
