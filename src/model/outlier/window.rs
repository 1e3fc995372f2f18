//! The recent responses of one backend, and the clients that got them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::backend::Outcomes;

/// The window has the responses of this time.
const LENGTH: Duration = Duration::from_secs(5);
/// On a quiet site, older responses stay until the window has this number without them.
const RESPONSES_MIN: u64 = 10;
/// No response stays longer, so that a problem ends within a minute of its last error.
const LENGTH_MAX: Duration = Duration::from_secs(45);
/// Errors of more clients than this count even if most clients are served.
const FEW_CLIENTS: u32 = 8;

/// The recent responses of one backend.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// The responses of each interval that had some, the oldest first.
    parts: VecDeque<(Instant, Outcomes)>,
}

impl Window {
    /// Adds the newest responses, and drops those that are too old.
    pub(super) fn add(&mut self, new: Outcomes, now: Instant) {
        if new != Outcomes::default() {
            self.parts.push_back((now, new));
        }
        let mut all = self.sum().counts.all();
        while let Some(&(at, oldest)) = self.parts.front() {
            all -= oldest.counts.all();
            if now < at + if all >= RESPONSES_MIN { LENGTH } else { LENGTH_MAX } {
                break;
            }
            self.parts.pop_front();
        }
    }

    /// Forgets the responses.
    pub(super) fn clear(&mut self) {
        self.parts.clear();
    }

    /// Returns all responses in the window.
    pub(super) fn sum(&self) -> Outcomes {
        self.parts.iter().fold(Outcomes::default(), |sum, (_, part)| sum + *part)
    }
}

/// Whether more clients got errors than were served without one, or more than [`FEW_CLIENTS`]. One client with a
/// thousand errors does not outvote one that was served once.
pub(super) fn affects_most_clients(outcomes: &Outcomes) -> bool {
    outcomes.failed.count() > (outcomes.served - outcomes.failed).count().min(FEW_CLIENTS)
}
