//! Limits how often the changed offers of one backend key reach the pools, so that no backend can use up a balancer's
//! CPU.
//!
//! Each key has a token bucket, measured in time. A change takes 20 times the CPU time that it has cost, and at least
//! 200 ms. While the bucket is empty, the key's earlier offers stay in use.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::app::Offer;
use crate::member::{NodeId, Owner, Roster};

/// The capacity of a key's token bucket. It must allow for a deploy, which makes about ten changes.
const BURST: Duration = Duration::from_secs(10);

/// The least that one change takes from a bucket.
const CHANGE_MIN: Duration = Duration::from_millis(200);

/// The factor by which CPU time is multiplied before it is taken from a bucket. So one key gets at most a twentieth of
/// a CPU.
const COST_FACTOR: u32 = 20;

/// The rate limiter for changes of offers: the offers in use, and a token bucket for each backend key.
#[derive(Debug, Default)]
pub struct OfferPace {
    in_use: HashMap<NodeId, Arc<Offer>>,
    /// When the bucket of each key is full again.
    full_at: HashMap<Owner, Instant>,
    /// The keys whose changes have passed since the last charge.
    changed: HashSet<Owner>,
}

impl OfferPace {
    /// Replaces each changed offer in `roster` with the member's earlier one if the bucket of its key is empty. Returns
    /// when the first delayed offer may pass, or `None` if none is delayed.
    pub fn admit(&mut self, roster: &mut Arc<Roster>, now: Instant) -> Option<Instant> {
        self.full_at.retain(|_, full_at| *full_at > now);

        let mut delayed = Vec::new();
        for (index, member) in roster.members.iter().enumerate().filter(|(_, member)| member.id != roster.me) {
            let last = self.in_use.get(&member.id);
            if member.offer.is_none() || member.offer.as_ref() == last {
                continue;
            }

            // A bucket is empty if it needs more than its capacity to refill.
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

    /// Charges the keys whose changes have caused new pools. Only the key with the emptiest bucket pays for the CPU
    /// time `cost`, so that a small change during another key's attack stays cheap.
    pub fn charge(&mut self, cost: Duration, now: Instant) {
        let payer = self.changed.iter().max_by_key(|key| self.full_at.get(*key)).copied();
        for key in self.changed.drain() {
            let share = if payer == Some(key) { cost } else { Duration::ZERO };
            *self.full_at.entry(key).or_insert(now) += CHANGE_MIN.max(share * COST_FACTOR);
        }
    }
}
