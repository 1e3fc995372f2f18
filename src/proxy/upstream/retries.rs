//! Retry limits: the failed attempts of one request or connection, and whether it may fail over to another backend.

use std::net::SocketAddr;
use std::time::Duration;

use scrimp_pools::backend::Backend;
use scrimp_pools::pool::Pool;
use tokio::time::Instant;

use crate::Config;
use crate::worker::Worker;

/// Maximum number of backends on which a request may fail before it is given up. Most pools have fewer.
const BACKENDS_MAX: usize = 10;

/// Maximum number of backends that one request tries if its failed attempts together take longer than one connect
/// timeout.
const SLOW_MAX: usize = 3;

/// Maximum number of backends that may fail after receiving the request. It is low because the request itself may be
/// crashing them.
const RECEIVED_MAX: usize = 3;

/// Minimum timeout for the last connection attempt before a deadline. It is long enough for most round trips.
const CONNECT_MIN: Duration = Duration::from_millis(200);

/// The backends on which one request or connection has failed. Up to 10 are tried if they fail quickly, as when they
/// refuse the connection, or if they lack a file. Only 3 are tried if they time out.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    addresses: Vec<SocketAddr>,
    /// How many of the failed backends had received the request.
    received: usize,
    /// How many of the backends have responded that they lack the requested file.
    backends_without_file: usize,
    /// One connect timeout after the first failure. If a backend fails after this time, the failures count as slow, and
    /// fewer backends are tried.
    slow_at: Option<Instant>,
    is_slow: bool,
    /// When to stop trying backends that seem to be gone. `None` until such a backend is tried.
    deadline: Option<Instant>,
    is_past_deadline: bool,
}

impl Attempts {
    pub(crate) fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// Returns how many backends have received the request.
    pub(crate) fn received(&self) -> usize {
        self.received
    }

    /// Returns how many backends have failed. One that only lacks the requested file has not.
    pub(crate) fn failures(&self) -> usize {
        self.addresses.len() - self.backends_without_file
    }

    /// Whether another backend may be tried.
    pub(crate) fn allows_another(&self) -> bool {
        let has_waited_enough = self.is_past_deadline || (self.is_slow && self.failures() >= SLOW_MAX);

        self.addresses.len() < BACKENDS_MAX && self.received < RECEIVED_MAX && !has_waited_enough
    }

    /// Returns the timeout for connecting to `backend` of `pool`.
    ///
    /// Backends that seem to be gone are tried only as a last resort, which counts as waiting for a backend. So all
    /// such attempts share one deadline: `lb.hold`, or one connect timeout if that is longer.
    pub(crate) fn connect_timeout(
        &mut self,
        worker: &Worker,
        config: &Config,
        pool: &Pool,
        backend: &Backend,
    ) -> Duration {
        if pool.is_last_resort && worker.with_pools(|pools| pools.seems_gone(backend)) {
            return self.time_for_last_resort(config.hold, config.timeouts.connect, Instant::now());
        }
        config.timeouts.connect
    }

    fn time_for_last_resort(&mut self, hold: Duration, connect: Duration, now: Instant) -> Duration {
        let deadline = *self.deadline.get_or_insert_with(|| now + hold.max(connect));
        deadline.saturating_duration_since(now).max(CONNECT_MIN).min(connect)
    }

    /// Returns the time at which the request stops trying backends that seem to be down, or `None` if it has not tried
    /// such a backend.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Whether the request may wait for a backend to become available. It may not if several backends have failed after
    /// receiving it, because it may be crashing them.
    pub(crate) fn may_wait(&self) -> bool {
        self.received < RECEIVED_MAX
    }

    /// Forgets the failed backends so that all may be tried again. Call it after the request has waited for a backend.
    pub(crate) fn begin_again(&mut self) {
        *self = Self { received: self.received, deadline: self.deadline, ..Self::default() };
    }

    /// Records a failed attempt on the backend at `address`. `was_received` says whether the backend received the
    /// request, and `connect` is the connect timeout.
    pub(crate) fn record_failure(&mut self, address: SocketAddr, was_received: bool, connect: Duration, now: Instant) {
        let slow_at = *self.slow_at.get_or_insert(now + connect);
        self.is_slow = now >= slow_at;

        // The deadline limits attempts on backends that seem to be down. This backend has received the request, so it
        // was reachable, and the deadline no longer applies.
        if was_received {
            self.deadline = None;
        }
        self.is_past_deadline = self.deadline.is_some_and(|deadline| now >= deadline);

        self.received += usize::from(was_received);
        self.addresses.push(address);
    }

    /// Records that the backend at `address` lacks the requested file. That counts only against the total number of
    /// backends, however long it took: to end the search early would send a 404 for a file that exists.
    pub(crate) fn record_missing_file(&mut self, address: SocketAddr) {
        self.backends_without_file += 1;
        self.addresses.push(address);

        // Restart the clock, so that the time of this attempt does not make later failures count as slow.
        self.slow_at = None;
        self.is_slow = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONNECT: Duration = Duration::from_secs(2);

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    /// Returns how many backends are tried if each failure takes `each`.
    fn tried(was_received: bool, each: Duration) -> usize {
        let mut tried = Attempts::default();
        let mut now = Instant::now();
        for port in 0.. {
            if !tried.allows_another() {
                break;
            }
            now += each;
            tried.record_failure(address(port), was_received, CONNECT, now);
        }

        tried.addresses().len()
    }

    #[test]
    fn search_for_a_file_passes_two_dead_backends() {
        let start = Instant::now();
        let mut attempts = Attempts::default();

        attempts.record_failure(address(0), false, CONNECT, start);
        attempts.record_failure(address(1), false, CONNECT, start + CONNECT);
        for port in 2..10 {
            assert!(attempts.allows_another(), "{port}");
            attempts.record_missing_file(address(port));
        }

        assert!(!attempts.allows_another());
    }

    #[test]
    fn slow_404_does_not_make_refused_connections_slow() {
        let start = Instant::now();
        let mut attempts = Attempts::default();

        attempts.record_failure(address(0), false, CONNECT, start);
        attempts.record_missing_file(address(1));
        attempts.record_failure(address(2), false, CONNECT, start + CONNECT);
        attempts.record_failure(address(3), false, CONNECT, start + CONNECT);

        assert!(attempts.allows_another());
    }

    #[test]
    fn backends_that_seem_gone_share_the_time_to_wait() {
        for (hold, expected) in [(5, vec![2, 2, 1]), (4, vec![2, 2]), (0, vec![2])] {
            let mut attempts = Attempts::default();
            let mut now = Instant::now();
            let mut timeouts = Vec::new();

            while attempts.allows_another() {
                attempts.begin_again();
                let timeout = attempts.time_for_last_resort(Duration::from_secs(hold), CONNECT, now);
                now += timeout;
                attempts.record_failure(address(80), false, CONNECT, now);
                timeouts.push(timeout.as_secs());
            }

            assert_eq!(timeouts, expected, "hold = {hold} s");
        }
    }

    #[test]
    fn slow_failures_allow_fewer_attempts() {
        assert_eq!(tried(false, Duration::from_millis(1)), BACKENDS_MAX);
        assert_eq!(tried(false, CONNECT), SLOW_MAX);
        assert_eq!(tried(false, 10 * CONNECT), SLOW_MAX);
        assert_eq!(tried(true, Duration::from_millis(1)), RECEIVED_MAX);
    }
}
