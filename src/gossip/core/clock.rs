//! Detects clock skew between this machine and other members. The gossip itself works with any clock, but certificates
//! and S3 stores do not. This module does no I/O.

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rand::RngExt as _;
use scrimp_report::problem::Problem;

use super::{Core, Message, NodeId};

/// Clocks that differ by less than this are considered equal.
const TOLERANCE: Duration = Duration::from_secs(60);

/// The number of members whose clocks are compared with this machine's. If most of them differ, this one is wrong.
const SAMPLES_MAX: usize = 3;

/// One moment by the monotonic clock and by the wall clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClockReading {
    pub(super) instant: Instant,
    pub(super) wall: SystemTime,
}

impl ClockReading {
    /// Returns the time of the wall clock at `now`, assuming that it was not set since this reading.
    pub(super) fn wall_at(self, now: Instant) -> SystemTime {
        self.wall + (now - self.instant)
    }
}

/// The time that a member has reported, and this machine's time when the reply arrived.
#[derive(Debug)]
struct Sample {
    node: NodeId,
    own: SystemTime,
    reported: SystemTime,
}

impl Sample {
    /// Returns by how much this machine's clock differs from the member's, in either direction.
    fn skew(&self) -> Duration {
        self.own.duration_since(self.reported).unwrap_or_else(|behind| behind.duration())
    }
}

/// This machine's clock, and the clocks of other members.
#[derive(Debug)]
pub(super) struct Clocks {
    /// The latest reading of this machine's clocks.
    own: ClockReading,
    /// The clock readings of the members that replied most recently, the oldest first.
    samples: VecDeque<Sample>,
}

impl Clocks {
    pub(super) fn new(own: ClockReading) -> Self {
        Self { own, samples: VecDeque::new() }
    }

    /// Returns the Unix time of this node in milliseconds.
    pub(super) fn unix_ms(&self, now: Instant) -> u64 {
        let since_epoch = self.own.wall_at(now).duration_since(UNIX_EPOCH);
        since_epoch.map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
    }
}

impl Core {
    /// Sets the current time of the wall clock, which may have been changed since the last call.
    pub(crate) fn set_wall_clock(&mut self, now: Instant, wall: SystemTime) {
        self.clocks.own = ClockReading { instant: now, wall };
    }

    /// Requests the time of a random member.
    pub(super) fn request_time(&mut self) {
        let count = self.foca.num_members();
        if count == 0 {
            return;
        }

        let at = self.rng.random_range(..count);
        let member = self.foca.iter_members().nth(at).map(|member| *member.id());
        if let Some(id) = member {
            self.send(id.addr, id.node, Message::TimeRequest);
        }
    }

    pub(super) fn handle_time_request(&mut self, now: Instant, to: &super::Stamp) {
        let time = self.clocks.own.wall_at(now).duration_since(UNIX_EPOCH).unwrap_or_default();
        self.send(to.addr, to.node, Message::Time(time.as_secs()));
    }

    /// Handles a member's reply to [`Message::TimeRequest`].
    pub(super) fn handle_time(&mut self, now: Instant, node: NodeId, seconds: u64) {
        let Some(reported) = UNIX_EPOCH.checked_add(Duration::from_secs(seconds)) else { return };
        let own = self.clocks.own.wall_at(now);

        let samples = &mut self.clocks.samples;
        samples.retain(|sample| sample.node != node);
        samples.push_back(Sample { node, own, reported });
        if samples.len() > SAMPLES_MAX {
            samples.pop_front();
        }

        self.schedule_publish(now);
    }

    /// Describes for the user that this machine's clock differs from those of most other members.
    pub(super) fn clock_problem(&self) -> Option<Problem> {
        let samples = &self.clocks.samples;
        let skewed: Vec<&Sample> = samples.iter().filter(|sample| sample.skew() > TOLERANCE).collect();
        let is_majority = 2 * skewed.len() > samples.len();
        if !is_majority {
            return None;
        }

        let sample = skewed.first()?;
        let record = self.peers.get(&sample.node).and_then(|peer| peer.record.as_ref());
        let name = record.map_or_else(|| "another member".to_owned(), |record| record.name.to_string());
        let minutes = sample.skew().as_secs().div_ceil(60);
        let direction = if sample.own >= sample.reported { "ahead of" } else { "behind" };

        let text = format!("the clock of this machine is {minutes} min {direction} that of {name}");
        Some(Problem::new("clock", text).with_fix(
            "set the wrong one, for example with `timedatectl set-ntp true`, or certificates and S3 stores may fail",
        ))
    }
}
