//! Leaves the cluster on graceful shutdown: first sends the node's last record, which members acknowledge, then foca's
//! own leave message. This module does no I/O.

use std::time::{Duration, Instant};

use super::{Core, Effect, Presence, Timer};

/// Timeout for the acknowledgements of the last record.
const LEAVE_DELAY: Duration = Duration::from_secs(1);
/// foca's leave message is sent until this round, at intervals of [`LEAVE_ROUND`].
const LEAVE_ROUNDS: u8 = 4;
const LEAVE_ROUND: Duration = Duration::from_millis(60);

impl Core {
    /// Tells the members whether this node is about to stop.
    pub(super) fn set_stopping(&mut self, now: Instant, is_stopping: bool) {
        let presence = if is_stopping { Presence::Stopping } else { Presence::Staying };
        if self.leaving.is_none() && self.record.presence != presence {
            self.record.presence = presence;
            self.distribute_record(now);
        }
    }

    /// Sends the last record of this node, which says that it leaves.
    pub(super) fn start_leaving(&mut self, now: Instant) {
        if self.leaving.is_some() {
            return;
        }
        self.leaving = Some(false);
        self.record.presence = Presence::Leaving;
        self.distribute_record(now);
        let delay = if self.is_alone() { Duration::ZERO } else { LEAVE_DELAY };
        self.schedule(now, delay, Timer::Leave(0));
    }

    /// Leaves foca's membership. From now on the core ignores messages.
    pub(super) fn leave_foca(&mut self, now: Instant) {
        if self.leaving == Some(true) {
            return;
        }
        self.leaving = Some(true);
        drop(self.foca.leave_cluster(&mut self.runtime));
        self.drain_foca(now);
        self.schedule(now, LEAVE_ROUND, Timer::Leave(1));
    }

    /// Takes the next step of leaving. Step 0 ends the wait for acknowledgements, the others repeat foca's leave
    /// message.
    pub(super) fn continue_leaving(&mut self, now: Instant, round: u8) {
        match round {
            0 if self.is_alone() && self.leaving == Some(false) => self.effects.push_back(Effect::Left),
            0 => self.leave_foca(now),
            LEAVE_ROUNDS => self.effects.push_back(Effect::Left),
            _ => {
                drop(self.foca.gossip(&mut self.runtime));
                self.drain_foca(now);
                self.schedule(now, LEAVE_ROUND, Timer::Leave(round + 1));
            }
        }
    }
}
