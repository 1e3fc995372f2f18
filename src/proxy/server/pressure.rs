//! Monitors the proxy's memory budget and connection limits, and reports a problem in the status while clients are
//! evicted because of them.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use scrimp_report::ProxyCounters;
use scrimp_report::problem::{Alerting, Kind, Problem};
use tokio::time::{Instant, sleep};

use crate::limit::memory::Budget;
use crate::shared::Shared;

/// The problem that clients need more memory than the budget allows.
const MEMORY_SHORT: Kind = Kind::new("memory-short", Alerting::Local("memory"));

/// The problem that clients need more connections or TLS handshakes than the limits allow.
const CONNECTIONS_SHORT: Kind = Kind::new("connections-short", Alerting::Local("connections"));

/// How often the memory budget and the connection limits are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long the status keeps reporting a shortage of memory or connections after the last client was evicted.
const PROBLEM_STAYS: Duration = Duration::from_secs(10);

/// Periodically enforces the memory budget and reports shortages of memory or connections, until the proxy stops.
pub(crate) async fn run(shared: Arc<Shared>) {
    let memory = &shared.memory;
    let mut crowding = Crowding::default();

    while shared.stop.run_until_cancelled(sleep(CHECK_INTERVAL)).await.is_some() {
        // Evict connections here too if the memory budget is exceeded. Normally connections do that when polled, but
        // the one that exceeded the budget may stay idle for a long time.
        memory.make_room(&shared.admission.clients, None);

        let shortage = memory_problem(memory);
        let is_short = shortage.is_some();
        MEMORY_SHORT.set(shortage);
        CONNECTIONS_SHORT.set(crowding.is_recent(&shared.counters).then(|| connections_problem(&shared)));

        if is_short {
            // Return the memory of evicted clients to the kernel now, without waiting for the workers' next sweep.
            let _ = tokio::task::spawn_blocking(|| mimalloc::collect(true)).await;
        }
    }
}

/// Returns a problem for the status if connections were evicted to free memory. It lasts for [`PROBLEM_STAYS`] after
/// the last eviction, and beyond that while the memory budget is at least three quarters full.
fn memory_problem(memory: &Budget) -> Option<Problem> {
    let eviction = memory.last_eviction()?;
    let limit = memory.limit();
    let is_over = eviction.at.elapsed() >= PROBLEM_STAYS && memory.used() < limit / 4 * 3;
    if is_over {
        return None;
    }

    let holder = match eviction.network {
        Some(IpAddr::V4(address)) => address.to_string(),
        Some(IpAddr::V6(network)) => format!("{network}/64"),
        None => "a trusted proxy".to_owned(),
    };
    let message = format!(
        "memory is short: clients want more than {} MiB, so connections are evicted, last of {holder}",
        limit >> 20
    );
    let hint = "block the address if it attacks, or raise lb.limits.memory, or add memory or a balancer";
    Some(Problem::new("lb.limits.memory", message).with_remedy(hint))
}

fn connections_problem(shared: &Shared) -> Problem {
    let limit = shared.admission.limit();
    let message = format!(
        "too many connections: clients want more than {limit}, or over {} TLS handshakes, so some are evicted",
        shared.admission.handshake_limit()
    );
    let hint = "block the address if it attacks, or raise lb.limits.connections or the descriptor limit \
        (LimitNOFILE= in a systemd unit)";
    Problem::new("lb.limits.connections", message).with_remedy(hint)
}

/// Detects that connections were evicted or refused because no slot was free.
#[derive(Default)]
struct Crowding {
    /// Total number of evicted and refused connections at the last check.
    count: u64,
    /// When `count` last changed.
    last: Option<Instant>,
}

impl Crowding {
    /// Whether a connection was evicted or refused within [`PROBLEM_STAYS`].
    fn is_recent(&mut self, counters: &ProxyCounters) -> bool {
        let count = counters.connections_ended.get() + counters.connections_refused.get();
        if std::mem::replace(&mut self.count, count) != count {
            self.last = Some(Instant::now());
        }

        self.last.is_some_and(|last| last.elapsed() < PROBLEM_STAYS)
    }
}
