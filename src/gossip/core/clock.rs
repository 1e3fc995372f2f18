//! Detects clock skew between this machine and other members. The gossip itself works with any clock, but certificates
//! and S3 stores do not. This module does no I/O.

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rand::RngExt as _;
use scrimp_report::problem::Problem;

use super::{Core, Message, NodeId};

/// Clocks that differ by less than this are considered equal.
const TOLERANCE: Duration = Duration::from_secs(60);
/// The number of members whose last answers are compared. If most of them differ, this machine's clock is wrong.
const ANSWERS_MAX: usize = 3;

/// This machine's clock, and the clocks of other members.
#[derive(Debug)]
pub(super) struct Clocks {
    /// A recent time of the wall clock, and the same moment by the monotonic clock.
    wall: (Instant, SystemTime),
    /// The members that were asked last, and the time of each by this machine's clock and by its own.
    answers: VecDeque<(NodeId, SystemTime, SystemTime)>,
}

impl Clocks {
    pub(super) fn new(now: Instant, wall: SystemTime) -> Self {
        Self { wall: (now, wall), answers: VecDeque::new() }
    }

    /// Returns the Unix time of this node in milliseconds.
    pub(super) fn unix_ms(&self, now: Instant) -> u64 {
        self.now(now).duration_since(UNIX_EPOCH).map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
    }

    fn now(&self, now: Instant) -> SystemTime {
        self.wall.1 + (now - self.wall.0)
    }
}

impl Core {
    /// Sets the current time of the wall clock, which may have been changed since the last call.
    pub(crate) fn set_wall_clock(&mut self, now: Instant, wall: SystemTime) {
        self.clocks.wall = (now, wall);
    }

    /// Asks a random member for its time.
    pub(super) fn ask_time(&mut self) {
        let count = self.foca.num_members();
        if count > 0 {
            let at = self.rng.random_range(..count);
            let member = self.foca.iter_members().nth(at).map(|member| *member.id());
            member.iter().for_each(|id| self.send(id.addr, id.node, Message::TimeRequest));
        }
    }

    pub(super) fn answer_time_request(&mut self, now: Instant, to: &super::Stamp) {
        let time = self.clocks.now(now).duration_since(UNIX_EPOCH).unwrap_or_default();
        self.send(to.addr, to.node, Message::Time(time.as_secs()));
    }

    /// Handles a member's answer to [`Message::TimeRequest`].
    pub(super) fn handle_time(&mut self, now: Instant, node: NodeId, seconds: u64) {
        let Some(time) = UNIX_EPOCH.checked_add(Duration::from_secs(seconds)) else { return };
        let own = self.clocks.now(now);
        let answers = &mut self.clocks.answers;
        answers.retain(|(known, ..)| *known != node);
        answers.push_back((node, own, time));
        if answers.len() > ANSWERS_MAX {
            answers.pop_front();
        }
        self.schedule_publish(now);
    }

    /// Describes for the user that this machine's clock differs from those of most other members.
    pub(super) fn clock_problem(&self) -> Option<Problem> {
        let answers = &self.clocks.answers;
        let difference = |own: &SystemTime, other: &SystemTime| match own.duration_since(*other) {
            Ok(ahead) => (ahead, "ahead of"),
            Err(behind) => (behind.duration(), "behind"),
        };
        let wrong = answers.iter().map(|(node, own, other)| (node, difference(own, other)));
        let wrong: Vec<_> = wrong.filter(|(_, (difference, _))| *difference > TOLERANCE).collect();
        let (node, (difference, direction)) = wrong.first().filter(|_| 2 * wrong.len() > answers.len())?;
        let record = self.peers.get(node).and_then(|peer| peer.record.as_ref());
        let name = record.map_or_else(|| "another member".to_owned(), |record| record.name.to_string());
        let minutes = difference.as_secs().div_ceil(60);
        let text = format!("the clock of this machine is {minutes} min {direction} that of {name}");
        Some(Problem::new("clock", text).with_remedy(
            "set the wrong one, for example with `timedatectl set-ntp true`, or certificates and S3 stores may fail",
        ))
    }
}
