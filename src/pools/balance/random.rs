//! The `random` policy: a random choice by weight, with an alias table (Walker 1977, built as in Vose 1991).
//!
//! A draw reads one slot, however many backends there are. Each backend has a slot, and each slot has as many tickets
//! as the sum of all weights. Example: backends A and B with weights 1 and 3 have slots of 4 tickets. In A's slot, 2
//! tickets belong to A and 2 to B; in B's slot, all belong to B. So A has 2 of 8 tickets, which is exactly its share.

#[derive(Debug)]
pub(super) struct Random {
    /// One slot for each backend.
    slots: Vec<Slot>,
    /// The sum of the weights. After choosing a slot, a draw picks a random number (a ticket) below this sum.
    total: u64,
}

#[derive(Debug, Clone, Copy)]
struct Slot {
    /// A draw selects this slot's own backend if its random number (ticket) is below `bound`.
    bound: u32,
    /// The index of the backend that a draw selects if its random number (ticket) is at least `bound`.
    alias: u32,
}

impl Random {
    pub(super) fn new(weights: &[u16]) -> Self {
        let total: u64 = weights.iter().map(|weight| u64::from(*weight)).sum();
        let count = weights.len() as u64;

        // Build the alias table. Each slot has `total` tickets (equally likely outcomes), and `owed` is the number of
        // tickets that each backend has yet to receive: at first, its weight times the number of slots.
        let mut owed: Vec<u64> = weights.iter().map(|weight| u64::from(*weight) * count).collect();
        let mut slots: Vec<Slot> =
            (0..weights.len()).map(|at| Slot { bound: to_u32(total), alias: to_u32(at as u64) }).collect();

        // A backend is light if it is owed fewer tickets than one slot has, and otherwise heavy. Fill the rest of each
        // light backend's slot with tickets of a heavy backend, which may then become light itself.
        let backends = 0..owed.len();
        let (mut light, mut heavy): (Vec<usize>, Vec<usize>) = backends.partition(|at| owed[*at] < total);
        while let Some(owner) = light.pop()
            && let Some(&alias) = heavy.last()
        {
            slots[owner] = Slot { bound: to_u32(owed[owner]), alias: to_u32(alias as u64) };
            owed[alias] -= total - owed[owner];
            if owed[alias] < total {
                heavy.pop();
                light.push(alias);
            }
        }

        Self { slots, total }
    }

    /// Draws the index of a backend, or returns `None` if there is none.
    pub(super) fn draw(&self) -> Option<usize> {
        if self.slots.is_empty() {
            return None;
        }

        let at = fastrand::usize(0..self.slots.len());
        let Slot { bound, alias } = self.slots[at];
        let is_own = fastrand::u64(0..self.total.max(1)) < u64::from(bound);
        Some(if is_own { at } else { alias as usize })
    }
}

/// Converts a number of tickets or an index to `u32`, saturating. A weight is at most 10,000 here, so it saturates only
/// in pools of more than 400,000 backends.
fn to_u32(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn tickets_match_weights_exactly(
            weights in proptest::collection::vec(1_u16..=1000, 1..300),
        ) {
            let random = Random::new(&weights);
            let mut tickets = vec![0_u64; weights.len()];
            for (at, slot) in random.slots.iter().enumerate() {
                tickets[at] += u64::from(slot.bound);
                tickets[slot.alias as usize] += random.total - u64::from(slot.bound);
            }

            let due: Vec<u64> = weights.iter().map(|weight| u64::from(*weight) * weights.len() as u64).collect();
            prop_assert_eq!(tickets, due);
        }
    }

    #[test]
    fn draws_follow_weights_of_ten_thousand() {
        let seed = scrimp_model::testing::test_seed();
        fastrand::seed(seed);
        let weights: Vec<u16> = (0..10_000).map(|at| if at % 100 == 7 { 900 } else { 100 }).collect();
        let random = Random::new(&weights);

        let to_heavy = (0..100_000).filter(|_| random.draw().unwrap() % 100 == 7).count();
        // The backends with weight 900 have 8.33 % of the total weight, so they should get 8,333 draws. The range
        // allows seven standard deviations, of 87 draws each, on either side.
        assert!((7730..8940).contains(&to_heavy), "{to_heavy}");
    }
}
