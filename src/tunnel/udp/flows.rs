//! The table of UDP flows that one tunnel connection carries, in LRU order. This module does no I/O.

use std::hash::RandomState;
use std::time::{Duration, Instant};

use lru::LruCache;

use super::frame::Flow;

/// A table of flows with a limit. A new flow evicts the one that has been idle longest.
#[derive(Debug)]
pub(super) struct Flows<T> {
    /// The flows with the times of their last use. The cache is unbounded and `add` enforces the limit, because a
    /// bounded `LruCache` allocates all of its memory at once.
    table: LruCache<Flow, (Instant, T), RandomState>,
    limit: usize,
}

impl<T> Flows<T> {
    pub(super) fn new(limit: usize) -> Self {
        Self { table: LruCache::unbounded_with_hasher(RandomState::new()), limit }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Records that a flow has carried a datagram, and returns its value. Returns `None` if the flow is unknown.
    pub(super) fn touch(&mut self, flow: Flow, now: Instant) -> Option<&T> {
        let (last_use, value) = self.table.get_mut(&flow)?;
        *last_use = now;
        Some(value)
    }

    /// Adds a flow that is not in the table.
    pub(super) fn add(&mut self, flow: Flow, value: T, now: Instant) {
        if self.table.len() >= self.limit {
            self.evict();
        }
        self.table.put(flow, (now, value));
    }

    pub(super) fn remove(&mut self, flow: Flow) {
        self.table.pop(&flow);
    }

    /// Removes the flow that has been idle longest.
    pub(super) fn evict(&mut self) {
        self.table.pop_lru();
    }

    /// Removes the flows that have been idle for `idle`.
    pub(super) fn expire(&mut self, now: Instant, idle: Duration) {
        while self.table.peek_lru().is_some_and(|(_, (last_use, _))| now.duration_since(*last_use) >= idle) {
            self.evict();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flow_that_was_idle_longest_ends_first() {
        let start = Instant::now();
        let mut flows = Flows::new(2);
        let flow = |port| Flow::new([127, 0, 0, 1].into(), port);
        let at = |seconds| start + Duration::from_secs(seconds);

        flows.add(flow(1), (), at(0));
        flows.add(flow(2), (), at(1));
        flows.touch(flow(1), at(2));
        flows.add(flow(3), (), at(3));
        assert_eq!(flows.touch(flow(2), at(3)), None, "the limit has not evicted it");

        flows.expire(at(12), Duration::from_secs(10));
        assert_eq!([1, 3].map(|port| flows.touch(flow(port), at(12)).is_some()), [false, true]);
    }
}
