//! Decides how long a balancer that has started waits for the removals. This module does no I/O.

use std::time::Duration;

use crate::store::FirstRead;

/// How long to wait for another balancer to appear. A node that is alone contacts the members that it knows once a
/// second.
pub(super) const PEER_WAIT: Duration = Duration::from_secs(2);

/// How long to wait for a read of a store or another balancer, if this balancer has a saved list of removals.
const READ_WAIT: Duration = Duration::from_secs(5);

/// The facts that decide how long a balancer waits for the removals.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub(super) copy: OwnCopy,
    /// The [combined](combine) first reads of the seed stores. `None` if no seed store keeps objects.
    pub(super) stores: Option<FirstRead>,
    pub(super) peers: Peers,
    pub(super) hint: Hint,
}

/// The copy of the removals in the state directory, at the start.
#[derive(Debug, Clone, Copy)]
pub(super) enum OwnCopy {
    Missing,
    Saved,
    /// The copy is unreadable, or it is missing and a seed store's copy is unreadable.
    Lost,
}

/// Whether the other running balancers can supply the removals. The first variant that applies counts.
#[derive(Debug, Clone, Copy)]
pub(super) enum Peers {
    /// Another balancer has loaded the removals, and this one has read its list.
    Loaded,
    /// The list of another balancer was not read yet, or that balancer has lost its saved list.
    Unread,
    /// The lists of all other balancers were read, but they are all still waiting for the removals themselves.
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

/// Combines the first reads of the seed stores: `Pending` if any is pending, else `Done` if any has succeeded, else
/// `Failed`. `None` without a store.
pub(super) fn combine(reads: &[FirstRead]) -> Option<FirstRead> {
    [FirstRead::Pending, FirstRead::Done, FirstRead::Failed].into_iter().find(|read| reads.contains(read))
}

impl Facts {
    /// Returns the maximum wait, counted from the start. `None` means to keep waiting until the facts change.
    pub(super) fn limit(self) -> Option<Duration> {
        match (self.copy, self.stores, self.peers, self.hint) {
            (_, Some(FirstRead::Done), _, _) | (_, _, Peers::Loaded, _) => Some(Duration::ZERO),
            // All balancers are waiting and there is no seed store, so there is no other source to wait for.
            (OwnCopy::Missing | OwnCopy::Saved, None, Peers::Waiting, _) => Some(Duration::ZERO),
            // Wait only briefly, because this may be the first balancer of a new cluster.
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
