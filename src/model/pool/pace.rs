//! Limits how often the offers of one key reach the pools, so that no key can spend a balancer's processor.
//!
//! Each key has a token bucket of time. A change takes 20 times the processor time that it has cost, and at least 200 ms. While
//! the bucket is empty, the key's earlier offers stay in use.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::app::Offer;
use crate::member::{NodeId, Owner, Roster};

/// The size of a bucket. A deploy makes about ten changes.
const BURST: Duration = Duration::from_secs(10);
const CHANGE_MIN: Duration = Duration::from_millis(200);
/// One key gets a twentieth of a processor.
const COST_FACTOR: u32 = 20;

/// The offers in use, and the buckets of their keys.
#[derive(Debug, Default)]
pub struct OfferPace {
    in_use: HashMap<NodeId, Arc<Offer>>,
    /// When the bucket of each key is full again.
    full_at: HashMap<Owner, Instant>,
    /// The keys whose changes have passed since the last charge.
    changed: HashSet<Owner>,
}

impl OfferPace {
    /// Replaces the offers that must wait with the earlier ones. Returns when the first of them may pass.
    pub fn admit(&mut self, roster: &mut Arc<Roster>, now: Instant) -> Option<Instant> {
        self.full_at.retain(|_, full_at| *full_at > now);

        let mut delayed = Vec::new();
        for (index, member) in roster.members.iter().enumerate().filter(|(_, member)| member.id != roster.me) {
            let last = self.in_use.get(&member.id);
            if member.offer.is_none() || member.offer.as_ref() == last {
                continue;
            }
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

    /// Charges the keys that have caused new pools. The one with the emptiest bucket pays for the processor time, so that a
    /// small change beside an attack stays cheap.
    pub fn charge(&mut self, cost: Duration, now: Instant) {
        let payer = self.changed.iter().max_by_key(|key| self.full_at.get(*key)).copied();
        for key in self.changed.drain() {
            let share = if payer == Some(key) { cost } else { Duration::ZERO };
            *self.full_at.entry(key).or_insert(now) += CHANGE_MIN.max(share * COST_FACTOR);
        }
    }
}
