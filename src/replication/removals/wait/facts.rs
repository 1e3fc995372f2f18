//! Decides how long a balancer that has started waits for the removals. This module does no I/O.

use std::time::Duration;

use crate::store::FirstRead;

/// Time for another balancer to appear. A node that is alone asks the members that it knows each second.
pub(super) const PEER_WAIT: Duration = Duration::from_secs(2);
/// Time for a read that is in progress, if this balancer has a copy.
const READ_WAIT: Duration = Duration::from_secs(5);

/// The facts on which the wait depends.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub(super) copy: OwnCopy,
    /// The result of [`combine`]. `None` if no seed store keeps objects.
    pub(super) stores: Option<FirstRead>,
    pub(super) peers: Peers,
    pub(super) hint: Hint,
}

/// The copy of the removals in the state directory, at the start.
#[derive(Debug, Clone, Copy)]
pub(super) enum OwnCopy {
    Missing,
    Saved,
    /// It is unreadable, or it is missing and that of a store is unreadable.
    Lost,
}

/// The other running balancers. The first variant that applies counts.
#[derive(Debug, Clone, Copy)]
pub(super) enum Peers {
    /// One of them has loaded the removals, and this balancer has read its list.
    Loaded,
    /// The list of one of them was not read yet, or that balancer has lost it.
    Unread,
    /// All lists were read, but these balancers still wait too.
    Waiting,
    /// No other balancer is known to run.
    Absent,
}

/// The strongest sign that the cluster has another balancer.
#[derive(Debug, Clone, Copy)]
pub(super) enum Hint {
    /// A fixed seed is another node, or may be one.
    FixedSeed,
    /// The last run of this node knew another balancer.
    LastRun,
    Nothing,
}

/// Combines the first reads of the seed stores: pending while any is, and then done if any is. `None` without a store.
pub(super) fn combine(reads: &[FirstRead]) -> Option<FirstRead> {
    [FirstRead::Pending, FirstRead::Done, FirstRead::Failed].into_iter().find(|read| reads.contains(read))
}

impl Facts {
    /// Returns how long after the start the wait ends, or `None` if it goes on until the facts change.
    pub(super) fn limit(self) -> Option<Duration> {
        match (self.copy, self.stores, self.peers, self.hint) {
            (_, Some(FirstRead::Done), _, _) | (_, _, Peers::Loaded, _) => Some(Duration::ZERO),
            // New balancers without a store have only each other.
            (OwnCopy::Missing | OwnCopy::Saved, None, Peers::Waiting, _) => Some(Duration::ZERO),
            // This may be the first balancer of a new cluster.
            (OwnCopy::Missing, None, Peers::Absent, Hint::LastRun | Hint::Nothing) => Some(PEER_WAIT),
            (OwnCopy::Missing | OwnCopy::Lost, ..) => None,
            (OwnCopy::Saved, Some(FirstRead::Pending), _, _) | (OwnCopy::Saved, _, Peers::Unread, _) => Some(READ_WAIT),
            (OwnCopy::Saved, _, _, Hint::FixedSeed | Hint::LastRun) => Some(PEER_WAIT),
            (OwnCopy::Saved, _, _, Hint::Nothing) => Some(Duration::ZERO),
        }
    }
}

#[cfg(test)]
mod tests {
    use FirstRead::{Done, Failed, Pending};

    use super::*;

    #[test]
    fn wait_has_no_limit_only_without_a_copy() {
        let new = Facts { copy: OwnCopy::Missing, stores: combine(&[]), peers: Peers::Absent, hint: Hint::Nothing };
        let old = Facts { copy: OwnCopy::Saved, ..new };
        let now = Some(Duration::ZERO);
        for (facts, expected) in [
            (new, Some(PEER_WAIT)),
            (Facts { hint: Hint::LastRun, ..new }, Some(PEER_WAIT)),
            (Facts { hint: Hint::FixedSeed, ..new }, None),
            (Facts { peers: Peers::Unread, ..new }, None),
            (Facts { hint: Hint::FixedSeed, peers: Peers::Waiting, ..new }, now),
            (Facts { stores: combine(&[Failed]), ..new }, None),
            (Facts { stores: combine(&[Failed]), peers: Peers::Waiting, ..new }, None),
            (Facts { stores: combine(&[Failed]), peers: Peers::Loaded, ..new }, now),
            (Facts { stores: combine(&[Done, Pending]), ..new }, None),
            (Facts { stores: combine(&[Failed, Done]), ..new }, now),
            (Facts { copy: OwnCopy::Lost, ..new }, None),
            (Facts { copy: OwnCopy::Lost, peers: Peers::Waiting, ..new }, None),
            (Facts { copy: OwnCopy::Lost, peers: Peers::Loaded, ..new }, now),
            (old, now),
            (Facts { hint: Hint::LastRun, ..old }, Some(PEER_WAIT)),
            (Facts { hint: Hint::FixedSeed, ..old }, Some(PEER_WAIT)),
            (Facts { peers: Peers::Unread, ..old }, Some(READ_WAIT)),
            (Facts { stores: combine(&[Pending]), ..old }, Some(READ_WAIT)),
            (Facts { stores: combine(&[Failed]), ..old }, now),
        ] {
            assert_eq!(facts.limit(), expected, "{facts:?}");
        }
    }
}
