//! Decides how long a newly started balancer waits to load the list of removed backends, before it uses invited
//! backends. This module does no I/O.

use std::time::Duration;

use crate::store::FirstRead;

/// How long a starting balancer waits for another balancer to appear and supply the list of removed backends. A node
/// without peers tries to contact its known members once a second, so this covers a retry.
pub(super) const PEER_WAIT: Duration = Duration::from_secs(2);

/// How long a starting balancer that has a saved list of removed backends waits for a newer one from a seed store or
/// another balancer.
const READ_WAIT: Duration = Duration::from_secs(5);

/// The inputs that decide how long a starting balancer waits to load the list of removed backends.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub(super) copy: OwnCopy,
    /// The [combined](combine) result of the first attempt to read the list of removed backends from each seed store.
    /// `None` if no seed store can hold that list.
    pub(super) stores: Option<FirstRead>,
    pub(super) peers: Peers,
    pub(super) hint: Hint,
}

/// The state of this balancer's saved list of removed backends, as found in the state directory at startup.
#[derive(Debug, Clone, Copy)]
pub(super) enum OwnCopy {
    Missing,
    Saved,
    /// The saved list of removed backends is unreadable, or it is missing and the copy in a seed store is unreadable.
    Lost,
}

/// Whether the other running balancers can supply the list of removed backends. If several variants apply, the first is
/// used.
#[derive(Debug, Clone, Copy)]
pub(super) enum Peers {
    /// Another balancer has loaded the list of removed backends, and this one has read it from there.
    Loaded,
    /// Another balancer's list of removed backends was not read yet, or that balancer has lost its saved copy.
    Unread,
    /// This balancer has read every other balancer's list of removed backends, but all of them are still waiting to
    /// load an up-to-date list themselves.
    Waiting,
    /// No other balancer is known to run.
    Absent,
}

/// The strongest sign that the cluster has another balancer.
#[derive(Debug, Clone, Copy)]
pub(super) enum Hint {
    /// The configured seed addresses include one that belongs, or may belong, to another node.
    FixedSeed,
    /// This node knew another balancer before it was restarted.
    LastRun,
    Nothing,
}

/// Combines the first reads of the seed stores: `Pending` if any is pending, else `Done` if any has succeeded, else
/// `Failed`. `None` without a store.
pub(super) fn combine(reads: &[FirstRead]) -> Option<FirstRead> {
    [FirstRead::Pending, FirstRead::Done, FirstRead::Failed].into_iter().find(|read| reads.contains(read))
}

impl Facts {
    /// Returns how long after its start the balancer waits at most for the list of removed backends. `None` means to
    /// keep waiting until the facts change.
    pub(super) fn limit(self) -> Option<Duration> {
        match (self.copy, self.stores, self.peers, self.hint) {
            (_, Some(FirstRead::Done), _, _) | (_, _, Peers::Loaded, _) => Some(Duration::ZERO),
            // All other balancers are waiting for the list too, and there is no seed store, so nobody can supply it.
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
