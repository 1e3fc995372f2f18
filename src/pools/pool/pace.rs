//! Limits how often the changed offers of one backend key reach the pools, so that no backend can use up a balancer's
//! CPU.
//!
//! Each key has a token bucket, measured in time. A change takes 20 times the CPU time that it has cost, and at least
//! 200 ms. While the bucket is empty, the key's earlier offers stay in use.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::app::Offer;
use scrimp_model::member::{NodeId, Owner, Roster};

/// The capacity of the token bucket that limits how often a backend's offer can change. It must allow for a deploy,
/// which makes about ten changes.
const BURST: Duration = Duration::from_secs(10);

/// The minimum cost of one change of an offer. The token buckets of this rate limit are measured in time.
const CHANGE_MIN: Duration = Duration::from_millis(200);

/// A changed offer is charged the CPU time of processing it, multiplied by this factor. So the backends that share one
/// credential can use at most a twentieth of a balancer's CPU.
const COST_FACTOR: u32 = 20;

/// Limits how often backends can change their offers. Holds the offers in use, and a token bucket for each backend
/// credential.
#[derive(Debug, Default)]
pub struct OfferPace {
    in_use: HashMap<NodeId, Arc<Offer>>,
    /// For each backend credential, the time at which its token bucket is full again.
    full_at: HashMap<Owner, Instant>,
    /// The backend credentials whose changed offers were let through, but not yet charged to their token buckets.
    changed: HashSet<Owner>,
}

impl OfferPace {
    /// Rate-limits changes of offers, with a token bucket for each member's credential. If a member has changed its
    /// offer while its bucket is empty, puts its previous offer back into `roster`. Returns when the first delayed
    /// offer will be allowed, or `None` if none is delayed.
    pub fn admit(&mut self, roster: &mut Arc<Roster>, now: Instant) -> Option<Instant> {
        self.full_at.retain(|_, full_at| *full_at > now);

        let mut delayed = Vec::new();
        for (index, member) in roster.members.iter().enumerate().filter(|(_, member)| member.id != roster.me) {
            let last = self.in_use.get(&member.id);
            if member.offer.is_none() || member.offer.as_ref() == last {
                continue;
            }

            // The token bucket is empty if the time until it is full again exceeds its capacity, `BURST`.
            match self.full_at.get(&member.owner()).filter(|full_at| **full_at > now + BURST) {
                Some(full_at) => delayed.push((*full_at - BURST, index, last.cloned())),
                None => {
                    self.changed.insert(member.owner());
                }
            }
        }

        let due = delayed.iter().map(|(due, ..)| *due).min();
        for (_, index, last) in delayed {
            Arc::make_mut(roster).members[index].offer = last;
        }

        self.in_use = roster.members.iter().filter_map(|member| Some((member.id, member.offer.clone()?))).collect();
        due
    }

    /// Charges the token bucket of each backend whose changed offer has caused the pools to be recomputed. Only the
    /// emptiest bucket pays for the CPU time `cost`, and the other buckets pay the minimum. So a backend is not
    /// penalized for another one's flood of changes.
    pub fn charge(&mut self, cost: Duration, now: Instant) {
        let payer = self.changed.iter().max_by_key(|key| self.full_at.get(*key)).copied();
        for key in self.changed.drain() {
            let share = if payer == Some(key) { cost } else { Duration::ZERO };
            *self.full_at.entry(key).or_insert(now) += CHANGE_MIN.max(share * COST_FACTOR);
        }
    }
}
