//! Monitors the proxy's memory budget and connection limits, and reports a problem in the status while clients wait
//! or are evicted because of them. Also decides whether the proxy is full, so that the balancer is not ready.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use scrimp_report::ProxyCounters;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::watch::SendIfNew as _;
use tokio::time::{Instant, sleep};

use crate::limit::admission::Admission;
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

/// For how many checks the proxy must admit no client to count as full, and for how many it must admit clients to
/// recover. A short peak must not move a floating IP or DNS record.
const FULL_CHECKS: u8 = 10;

/// Periodically enforces the memory budget and reports shortages of memory or connections, until the proxy stops.
pub(crate) async fn run(shared: Arc<Shared>) {
    let memory = &shared.memory;
    let mut crowding = Crowding::default();
    let mut queueing = Queueing::default();
    let mut fullness = Fullness::default();

    while shared.stop.run_until_cancelled(sleep(CHECK_INTERVAL)).await.is_some() {
        // Evict connections here too if the memory budget is exceeded. Normally connections do that when polled, but
        // the one that exceeded the budget may stay idle for a long time.
        memory.make_room(&shared.admission.clients, None);

        let shortage = memory_problem(memory);
        let is_short = shortage.is_some();
        MEMORY_SHORT.set(shortage);

        let has_evicted = crowding.is_recent(&shared.counters);
        let has_queued = queueing.persists(&shared.admission);
        CONNECTIONS_SHORT.set((has_evicted || has_queued).then(|| connections_problem(&shared)));

        let admission = &shared.admission;
        let has_room = admission.take_has_admitted() || admission.has_regular_slot();
        shared.counters.is_full.send_if_new(fullness.update(has_room, admission.has_waiting_clients()));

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
    let fix = "block the address if it attacks, or raise lb.limits.memory, or add memory or a balancer";
    Some(Problem::new("lb.limits.memory", message).with_fix(fix))
}

fn connections_problem(shared: &Shared) -> Problem {
    let limit = shared.admission.limit();
    let message = format!(
        "too many connections: clients want more than {limit}, or over {} TLS handshakes, so some wait or are evicted",
        shared.admission.handshake_limit()
    );
    let fix = "block the address if it attacks, or raise lb.limits.connections or the descriptor limit \
        (LimitNOFILE= in a systemd unit)";
    Problem::new("lb.limits.connections", message).with_fix(fix)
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

/// Detects that clients wait for a slot. That happens if no connection can be evicted, because none is idle and no
/// address has more than the others.
#[derive(Default)]
struct Queueing {
    /// Whether clients waited at the last check.
    had_waiting_clients: bool,
    /// When the shortage was last seen. `None` once it is over.
    last: Option<Instant>,
}

impl Queueing {
    /// Whether clients have waited at two checks in a row. A shorter wait is normal while an idle connection makes room.
    /// The result stays for as long as the balancer is full, and for [`PROBLEM_STAYS`] after that. Otherwise visitors
    /// that come rarely and give up soon would never cause an alert.
    fn persists(&mut self, admission: &Admission) -> bool {
        let is_full = !admission.has_regular_slot();
        let has_waiting_clients = is_full && admission.has_waiting_clients();
        let is_wait_long = has_waiting_clients && self.had_waiting_clients;
        self.had_waiting_clients = has_waiting_clients;

        self.last.take_if(|last| last.elapsed() >= PROBLEM_STAYS);
        if is_wait_long || (is_full && self.last.is_some()) {
            self.last = Some(Instant::now());
        }
        self.last.is_some()
    }
}

/// Detects that the proxy admits hardly any new client. One that is at its limit, but keeps admitting clients as others
/// leave or are evicted, is only busy.
#[derive(Default)]
struct Fullness {
    /// Whether a client has had to wait, and no slot has become free since. It stays set when that client gives up,
    /// because no new clients may come to a balancer that is not ready.
    is_blocked: bool,
    /// A counter from 0 to [`FULL_CHECKS`]. Each check adds one if the proxy is blocked, and subtracts one if not.
    level: u8,
    is_full: bool,
}

impl Fullness {
    /// Returns whether the proxy is full. `has_room` is whether it has a free slot, or has admitted a client since the
    /// last check.
    fn update(&mut self, has_room: bool, has_waiting_clients: bool) -> bool {
        self.is_blocked = !has_room && (self.is_blocked || has_waiting_clients);
        self.level = if self.is_blocked { FULL_CHECKS.min(self.level + 1) } else { self.level.saturating_sub(1) };
        self.is_full = self.level == FULL_CHECKS || (self.is_full && self.level > 0);
        self.is_full
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `F` for each check at which the proxy is full. In `checks`, `w` means that clients wait in vain, `q` that
    /// there is no room and no new client, and `.` that clients are admitted.
    fn course(checks: &str) -> String {
        let mut fullness = Fullness::default();
        checks.chars().map(|check| if fullness.update(check == '.', check != 'q') { 'F' } else { '-' }).collect()
    }

    #[test]
    fn only_a_lasting_blockage_makes_the_proxy_full() {
        for (checks, expected) in [
            ("wwwwwwwww.........wwwww", "-----------------------"),
            ("w.w.w.w.w.w.w.w.w.w.w.w", "-----------------------"),
            ("qqqqqqqqqqqqqqqqqqqqqqq", "-----------------------"),
            ("wqqqqqqqqqqq...........", "---------FFFFFFFFFFFF--"),
            ("wwww.wwww.wwww.wwww.www", "-------------FFFFFFFFFF"),
        ] {
            assert_eq!(course(checks), expected, "{checks}");
        }
    }
}
