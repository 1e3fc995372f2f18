//! Tests whether tunnelled applications also accept connections at their node's address.
//!
//! If the port is open at a public address, any client can bypass the balancer. If it is open on a private network, the
//! firewall no longer blocks it, and the balancer can connect directly again. A test only connects, and sends no data.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::app::{AppState, Protocol};
use scrimp_model::backend::{BackendHealth, CONNECT_PROBE_TIMEOUT};
use scrimp_model::pool::{Endpoint, EndpointKey, Path, Pools};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Interval between connect tests of a tunnelled application's port, while that port is open, or is blocked on a
/// private network.
const INTERVAL: Duration = Duration::from_secs(5);

/// Interval between connect tests of a tunnelled application's port at a public address, while that port is closed as
/// it should be.
const INTERVAL_WHILE_SAFE: Duration = Duration::from_secs(30);

/// Maximum number of concurrent connect tests of tunnelled applications' ports.
const TESTS_MAX: usize = 4;

/// Tests which tunnelled applications in `pools` also accept direct connections at their node's address, and publishes
/// them in `open`. Runs until `closed` is cancelled.
pub async fn run(
    mut pools: watch::Receiver<Arc<Pools>>,
    open: watch::Sender<Arc<HashSet<EndpointKey>>>,
    closed: CancellationToken,
) {
    let mut ports = Ports::default();
    let mut running = JoinSet::new();

    loop {
        for (key, address) in ports.start_due(&pools.get_and_update(), TESTS_MAX - running.len(), Instant::now()) {
            running.spawn(async move {
                (key, matches!(timeout(CONNECT_PROBE_TIMEOUT, crate::test_connect(address)).await, Ok(Ok(()))))
            });
        }

        let next = Arc::new(ports.open());
        open.send_if_new(next);

        let due = if running.len() < TESTS_MAX { ports.next_due() } else { None };
        tokio::select! {
            Some(Ok((key, is_open))) = running.join_next() => ports.record(&key, is_open, Instant::now()),
            changed = pools.changed() => if changed.is_err() { return },
            () = sleep_until(due) => {}
            () = closed.cancelled() => return,
        }
    }
}

/// Returns the node address at which to test a tunnelled endpoint's port. Returns `None` if the endpoint needs no test,
/// is not up, or uses UDP.
fn tested_address(endpoint: &Endpoint) -> Option<SocketAddr> {
    let is_wanted = matches!(endpoint.path, Path::Blocked | Path::Tunnel { is_public: true });
    let is_up =
        endpoint.condition.app_state != AppState::Starting && endpoint.condition.health() != BackendHealth::Down;
    if !is_wanted || !is_up || endpoint.protocol == Protocol::Udp {
        return None;
    }

    Some(endpoint.tunnel.as_ref()?.node_address)
}

/// The state of the connect test of each tunnelled endpoint's port. The caller supplies the current time.
#[derive(Default)]
struct Ports(HashMap<EndpointKey, Port>);

struct Port {
    address: SocketAddr,
    is_public: bool,
    is_open: bool,
    /// When to test next whether the port accepts connections. `None` while a test is running.
    due: Option<Instant>,
}

impl Ports {
    /// Starts at most `free` tests that are due, the most overdue first. Forgets endpoints that currently need no test,
    /// so that an application is tested at once after a restart.
    fn start_due(&mut self, pools: &Pools, free: usize, now: Instant) -> Vec<(EndpointKey, SocketAddr)> {
        self.0.retain(|key, port| pools.endpoints.get(key).and_then(tested_address) == Some(port.address));
        for (key, endpoint) in &pools.endpoints {
            if let Some(address) = tested_address(endpoint) {
                let is_public = endpoint.path != Path::Blocked;
                self.0.entry(key.clone()).or_insert(Port { address, is_public, is_open: false, due: Some(now) });
            }
        }

        let mut due: Vec<_> = self.0.iter_mut().filter(|(_, port)| port.due.is_some_and(|due| due <= now)).collect();
        due.sort_by_key(|(_, port)| port.due);

        let start = |(key, port): (&EndpointKey, &mut Port)| {
            port.due = None;
            (key.clone(), port.address)
        };
        due.into_iter().take(free).map(start).collect()
    }

    fn record(&mut self, key: &EndpointKey, is_open: bool, now: Instant) {
        if let Some(port) = self.0.get_mut(key) {
            port.is_open = is_open;
            let interval = if port.is_public && !is_open { INTERVAL_WHILE_SAFE } else { INTERVAL };
            port.due = Some(now + interval);
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.0.values().filter_map(|port| port.due).min()
    }

    fn open(&self) -> HashSet<EndpointKey> {
        self.0.iter().filter(|(_, port)| port.is_open).map(|(key, _)| key.clone()).collect()
    }
}
