//! Leaves the cluster on graceful shutdown. The node first sends a final member record, which says that it leaves, and
//! waits for acknowledgements. Then it sends the leave message of foca, the SWIM library. This module does no I/O.

use std::time::{Duration, Instant};

use super::{Core, Effect, Presence, Timer};

/// How long a leaving node waits for the members to acknowledge its final member record, which says that it leaves.
const LAST_RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// How often foca's leave message is sent, in case a datagram is lost.
const LEAVE_ROUNDS: u8 = 4;

/// Interval between two rounds of foca's leave message.
const ROUND_INTERVAL: Duration = Duration::from_millis(60);

/// How far this node has got with leaving the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lifecycle {
    /// The node is not leaving.
    Running,
    /// The node has announced in its member record that it leaves, and waits for the members to acknowledge that.
    SendingLastRecord,
    /// The node has sent foca's leave message, and ignores all messages.
    Left,
}

impl Core {
    /// Returns whether this node has started to leave the cluster, or has left it.
    pub(super) fn is_leaving(&self) -> bool {
        self.lifecycle != Lifecycle::Running
    }

    /// Announces to the members whether this node is about to stop.
    pub(super) fn set_stopping(&mut self, now: Instant, is_stopping: bool) {
        let presence = if is_stopping { Presence::Stopping } else { Presence::Staying };
        if !self.is_leaving() && self.record.presence != presence {
            self.record.presence = presence;
            self.distribute_record(now);
        }
    }

    /// Starts to leave the cluster, by announcing that in a final update of this node's member record.
    pub(super) fn start_leaving(&mut self, now: Instant) {
        if self.is_leaving() {
            return;
        }

        self.lifecycle = Lifecycle::SendingLastRecord;
        self.record.presence = Presence::Leaving;
        self.distribute_record(now);

        let delay = if self.is_alone() { Duration::ZERO } else { LAST_RECORD_TIMEOUT };
        self.schedule(now, delay, Timer::Leave(0));
    }

    /// Has foca, the SWIM library, announce that this node leaves the cluster. From now on, incoming messages are
    /// ignored.
    pub(super) fn leave_foca(&mut self, now: Instant) {
        if self.lifecycle == Lifecycle::Left {
            return;
        }

        self.lifecycle = Lifecycle::Left;
        let _ = self.foca.leave_cluster(&mut self.runtime);
        self.drain_foca(now);
        self.schedule(now, ROUND_INTERVAL, Timer::Leave(1));
    }

    /// Handles the timer for step `round` of leaving the cluster. Step 0 stops waiting for the members to acknowledge
    /// this node's final member record. The following steps repeat the SWIM leave message, and the last one emits
    /// [`Effect::Left`].
    pub(super) fn continue_leaving(&mut self, now: Instant, round: u8) {
        match round {
            0 if self.is_alone() && self.lifecycle == Lifecycle::SendingLastRecord => {
                self.effects.push_back(Effect::Left);
            }
            0 => self.leave_foca(now),
            LEAVE_ROUNDS => self.effects.push_back(Effect::Left),
            _ => {
                let _ = self.foca.gossip(&mut self.runtime);
                self.drain_foca(now);
                self.schedule(now, ROUND_INTERVAL, Timer::Leave(round + 1));
            }
        }
    }
}
