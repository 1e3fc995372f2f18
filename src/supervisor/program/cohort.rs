//! Lets several programs of a site take over together, or not at all.
//!
//! Their pages may lead to each other. If they were replaced one by one, visitors would get a mix of two releases for the
//! length of each trial. And a program could not return to its old process once a later one fails.

use std::sync::Arc;

use tokio::sync::watch;

/// A point in a restart at which it waits for the rest of its cohort.
#[derive(Debug, Clone, Copy)]
pub(super) enum Milestone {
    /// The new program has passed its health check and its smoke test, and gets no requests yet.
    Tested,
    /// The new program has passed its trial, and the old one still runs.
    Confirmed,
}

#[derive(Debug, Default)]
struct Progress {
    /// The number of restarts that have reached each [`Milestone`].
    arrivals: [usize; 2],
    has_failed: bool,
}

/// One restart's place in its cohort. Dropping it before the last milestone fails the others.
#[derive(Debug)]
pub struct Member {
    progress: Arc<watch::Sender<Progress>>,
    size: usize,
}

impl Member {
    /// Creates a cohort, and returns its `size` members. With more than one, the caller must hold
    /// [`Shared::restart_lock`](super::Shared::restart_lock) for all of them.
    #[must_use]
    pub fn cohort(size: usize) -> Vec<Self> {
        let progress = Arc::default();
        (0..size).map(|_| Self { progress: Arc::clone(&progress), size }).collect()
    }

    /// Returns the member of a restart that waits for no other.
    pub(crate) fn alone() -> Self {
        Self { progress: Arc::default(), size: 1 }
    }

    pub(super) fn is_alone(&self) -> bool {
        self.size == 1
    }

    /// Waits until all members have reached `milestone`. Never returns if one fails, so select on [`Self::failure`] too.
    pub(super) async fn reach(&self, milestone: Milestone) {
        let at = milestone as usize;
        self.progress.send_modify(|progress| progress.arrivals[at] += 1);
        let _ = self.progress.subscribe().wait_for(|progress| progress.arrivals[at] == self.size).await;
    }

    /// Makes the other members give up, unless all have passed their trials.
    pub(super) fn fail(&self) {
        let last = Milestone::Confirmed as usize;
        self.progress.send_modify(|progress| progress.has_failed |= progress.arrivals[last] < self.size);
    }

    /// Waits until a member has failed.
    pub(super) async fn failure(&self) {
        let _ = self.progress.subscribe().wait_for(|progress| progress.has_failed).await;
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.fail();
    }
}
