//! Values on a time axis with steps of equal length. This module does no I/O.
//!
//! Steps are numbered from 1970. So all series have the same step boundaries, even across processes and balancers.

use std::ops::RangeInclusive;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// Maximum number of entries by which [`Steps`] grows at once. The doubling of a `Vec` would leave up to half of its
/// memory unused.
const GROWTH: usize = 8;

/// A time axis.
#[derive(Debug, Clone, Copy)]
pub(super) struct Axis {
    /// The length of a step.
    pub(super) step_seconds: u32,
    /// The number of steps, at least 1.
    pub(super) steps: u32,
}

impl Axis {
    /// Returns the number of the step that contains `time`.
    pub(super) fn step(self, time: SystemTime) -> u32 {
        let seconds = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        u32::try_from(seconds / u64::from(self.step_seconds)).unwrap_or(u32::MAX)
    }

    /// Returns the numbers of the time steps that this axis covers when its last step contains `end`.
    pub(super) fn until(self, end: SystemTime) -> RangeInclusive<u32> {
        let last = self.step(end);
        last.saturating_sub(self.steps - 1)..=last
    }
}

/// A value for each step in which something has happened, sorted by step. Other steps take no memory.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<(u32, T)>")]
pub(super) struct Steps<T>(Vec<(u32, T)>);

impl<T: Default> Steps<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the value of a step, if it has one.
    pub(super) fn get(&self, step: u32) -> Option<&T> {
        self.find(step).ok().map(|index| &self.0[index].1)
    }

    /// Returns the value of a step, and first inserts the default if the step has none.
    pub(super) fn entry(&mut self, step: u32) -> &mut T {
        let index = self.find(step).unwrap_or_else(|index| {
            if self.0.len() == self.0.capacity() {
                self.0.reserve_exact(GROWTH.min(self.0.len() + 1));
            }
            self.0.insert(index, (step, T::default()));
            index
        });
        &mut self.0[index].1
    }

    /// Adds each value of `other` to the value of the same step.
    pub(super) fn merge(&mut self, other: &Self, add: impl Fn(&mut T, &T)) {
        for (step, value) in &other.0 {
            add(self.entry(*step), value);
        }
    }

    /// Drops the values of the time steps that lie before the range of `axis`, when that range ends at `end`. Steps
    /// after `end` are kept, because the clock may be behind for a moment, for example after a boot. At most
    /// `axis.steps + 1` values remain, so the first step after `end` always fits.
    pub(super) fn prune(&mut self, axis: Axis, end: SystemTime) {
        let first = *axis.until(end).start();
        let room = axis.steps as usize + 1;

        self.0.drain(..self.0.partition_point(|(step, _)| *step < first));
        self.0.truncate(room);
        self.0.shrink_to(self.0.len() + GROWTH);
    }

    fn find(&self, step: u32) -> Result<usize, usize> {
        self.0.binary_search_by_key(&step, |(step, _)| *step)
    }
}

impl<T> TryFrom<Vec<(u32, T)>> for Steps<T> {
    type Error = &'static str;

    fn try_from(steps: Vec<(u32, T)>) -> Result<Self, Self::Error> {
        if !steps.is_sorted_by(|(step, _), (next, _)| step < next) {
            return Err("the steps are not sorted");
        }
        Ok(Self(steps))
    }
}
