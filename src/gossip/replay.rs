//! Replay protection: detects repeated message counters of a session with the sliding window of RFC 6479.
//!
//! This module does no I/O.

/// Size of the replay window. A datagram whose counter is this far or further behind the newest one is rejected. A node
/// that sends 250 datagrams a second fills the window in 4 s.
const WIDTH: u64 = 1024;

/// The sliding window for replay protection: the highest message counter seen, and one bit for each of the last
/// [`WIDTH`] counters that says whether it was seen.
#[derive(Debug, Default)]
pub(crate) struct Window {
    newest: u64,
    bits: [u64; (WIDTH / 64) as usize],
}

impl Window {
    /// Returns whether a counter was not seen yet and is not too old. Counters begin at 1.
    pub(crate) fn is_new(&self, counter: u64) -> bool {
        if counter > self.newest {
            return true;
        }
        counter != 0 && self.newest - counter < WIDTH && !self.bit(counter)
    }

    /// Marks a counter as seen. Call it only for authentic messages, because it moves the window.
    pub(crate) fn mark(&mut self, counter: u64) {
        if counter > self.newest {
            // `bits` is a ring buffer. As the window advances, clear the bits that are reused for the new counters.
            let first = (self.newest + 1).max(counter.saturating_sub(WIDTH - 1));
            for passed in first..=counter {
                self.bits[word(passed)] &= !mask(passed);
            }
            self.newest = counter;
        }

        self.bits[word(counter)] |= mask(counter);
    }

    fn bit(&self, counter: u64) -> bool {
        self.bits[word(counter)] & mask(counter) != 0
    }
}

fn word(counter: u64) -> usize {
    (counter % WIDTH / 64) as usize
}

fn mask(counter: u64) -> u64 {
    1 << (counter % 64)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn zero_is_never_new() {
        assert!(!Window::default().is_new(0));
    }

    proptest! {
        /// Compares the window with a set of all counters seen.
        #[test]
        fn window_agrees_with_set(steps in proptest::collection::vec((0..3000_u64, any::<bool>()), 1..400)) {
            let mut window = Window::default();
            let mut seen = HashSet::new();
            let mut newest = 0_u64;

            for (step, is_jump) in steps {
                let counter = if is_jump { newest + step + 1 } else { newest.saturating_sub(step) };
                let expected = counter > newest
                    || (counter > 0 && newest - counter < WIDTH && !seen.contains(&counter));
                prop_assert_eq!(window.is_new(counter), expected, "{} after {}", counter, newest);

                if expected {
                    window.mark(counter);
                    seen.insert(counter);
                    newest = newest.max(counter);
                }
            }
        }
    }
}
