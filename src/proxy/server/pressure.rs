//! Watches the limits that clients share. Reports a problem while clients are evicted, and returns freed memory to the
//! kernel.
//!
//! The allocator keeps freed memory for later, and for the thread that has used it. After some thousand connections,
//! that is tens of megabytes, on machines that have 512 MB for everything.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use scrimp_report::ProxyCounters;
use scrimp_report::problem::{Alerting, Kind, Problem};
use tokio::time::{Instant, sleep};

use crate::limit::memory::Budget;
use crate::shared::Shared;

/// Clients want more memory than the budget has.
const MEMORY_SHORT: Kind = Kind::new("memory-short", Alerting::Local("memory"));
/// Clients want more connections or TLS handshakes than the limits allow.
const CONNECTIONS_SHORT: Kind = Kind::new("connections-short", Alerting::Local("connections"));

/// How often the limits are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a problem stays after the last eviction.
const PROBLEM_STAYS: Duration = Duration::from_secs(10);
/// Smallest burst that counts, in bytes. A smaller one leaves too little behind to search the heap for it.
const BURST_MIN: usize = 1 << 20;
/// Memory is returned at most at every fifth check, unless it is short. Workers free unused buffers as often.
const CHECKS_PER_TRIM: u64 = 5;

/// Checks the limits until the proxy stops.
pub(crate) async fn run(shared: Arc<Shared>) {
    let (memory, mut burst, mut crowding) = (&shared.memory, Burst::default(), Crowding::default());
    let mut checks = 0_u64;
    while shared.stop.run_until_cancelled(sleep(CHECK_INTERVAL)).await.is_some() {
        // The last connection that took memory may not run again for a long time.
        memory.make_room(&shared.admission.clients, None);
        let shortage = memory_problem(memory);
        let is_short = shortage.is_some();
        MEMORY_SHORT.set(shortage);
        CONNECTIONS_SHORT.set(crowding.is_recent(&shared.counters).then(|| connections_problem(&shared)));
        checks += 1;
        if checks.is_multiple_of(CHECKS_PER_TRIM) && burst.has_ended(memory.take_peak(), memory.used()) || is_short {
            // Takes some milliseconds for every 10 MB, so it must not block a runtime.
            let _ = tokio::task::spawn_blocking(|| mimalloc::collect(true)).await;
        }
    }
}

/// Returns a problem if connections were evicted lately, or if they were and the budget is still nearly full.
fn memory_problem(memory: &Budget) -> Option<Problem> {
    let (eviction, limit) = (memory.last_eviction()?, memory.limit());
    if eviction.at.elapsed() >= PROBLEM_STAYS && memory.used() < limit / 4 * 3 {
        return None;
    }
    let holder = match eviction.network {
        Some(IpAddr::V4(address)) => address.to_string(),
        Some(IpAddr::V6(network)) => format!("{network}/64"),
        None => "a trusted proxy".to_owned(),
    };
    let text = format!(
        "memory is short: clients want more than {} MiB, so connections of those that hold most are closed, last of \
         {holder}",
        limit >> 20
    );
    let remedy = "block the address if it attacks; otherwise raise lb.limits.memory, or add memory or a balancer";
    Some(Problem::new("lb.limits.memory", text).with_remedy(remedy))
}

fn connections_problem(shared: &Shared) -> Problem {
    let limit = shared.admission.limit();
    let text = format!(
        "connections are short: clients want more than {limit}, or more than {} TLS handshakes at once, so \
         connections of the address with the most are closed",
        shared.admission.handshake_limit()
    );
    let remedy = "block the address if it attacks; otherwise raise lb.limits.connections or the descriptor limit \
                  (LimitNOFILE= in a systemd unit)";
    Problem::new("lb.limits.connections", text).with_remedy(remedy)
}

/// Detects that connections were evicted or refused for want of a slot.
#[derive(Default)]
struct Crowding {
    /// Their number at the last check.
    count: u64,
    last: Option<Instant>,
}

impl Crowding {
    /// Whether that has happened within [`PROBLEM_STAYS`].
    fn is_recent(&mut self, counters: &ProxyCounters) -> bool {
        let count = counters.connections_ended.get() + counters.connections_refused.get();
        if std::mem::replace(&mut self.count, count) != count {
            self.last = Some(Instant::now());
        }
        self.last.is_some_and(|last| last.elapsed() < PROBLEM_STAYS)
    }
}

/// Detects that clients held much memory and have freed most of it.
#[derive(Default)]
struct Burst {
    /// Most bytes in use since the last burst ended.
    peak: usize,
    /// How many more checks report the end: workers free the last buffers of a burst a little later.
    repeats: u8,
}

impl Burst {
    /// Whether a burst has ended and memory should be returned: at least half of its memory is free. `most` is the
    /// highest number of bytes in use since the last call, `used` the present one.
    fn has_ended(&mut self, most: usize, used: usize) -> bool {
        self.peak = self.peak.max(most).max(used);
        if self.peak >= BURST_MIN && used <= self.peak / 2 {
            (self.peak, self.repeats) = (used, 3);
        }
        let has_ended = self.repeats > 0;
        self.repeats = self.repeats.saturating_sub(1);
        has_ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_returned_when_half_of_a_burst_is_free() {
        let mut burst = Burst::default();
        let mut check = |kib: &[usize]| kib.iter().map(|kib| burst.has_ended(kib << 10, kib << 10)).collect::<Vec<_>>();
        assert_eq!(check(&[0, 1023, 0, 0]), [false; 4], "too little for a burst");
        assert_eq!(check(&[18_000, 16_000, 9001]), [false; 3]);
        assert_eq!(check(&[9000, 8800, 8600, 8400]), [true, true, true, false]);
        assert_eq!(check(&[4000, 1024, 0, 0, 0, 0]), [true, true, true, true, true, false]);
        assert_eq!(check(&[200, 0]), [false; 2]);
        assert!(burst.has_ended(BURST_MIN, 0), "a burst between two checks counts");
    }
}
