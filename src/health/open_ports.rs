//! Tests whether tunnelled applications also accept connections at their node's address.
//!
//! If the port is open at a public address, any client can bypass the balancer. If it is open on a private network, the
//! firewall no longer blocks it, and the balancer can connect directly again. A test only connects, and sends no data.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::app::{AppSettings, AppState, AppStatus, Protocol};
use scrimp_pools::backend::{BackendHealth, CONNECT_PROBE_TIMEOUT};
use scrimp_pools::pool::{Endpoint, EndpointKey, Path, Pools};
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

/// The latest result for each tunnelled endpoint whose port has been tested.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortTests(HashMap<EndpointKey, Outcome>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Outcome {
    is_open: bool,
    tested: EndpointState,
}

/// The state of an endpoint when a test begins. A deploy changes it even if the port stays the same, and the new
/// program may listen at another address. So a result holds only for the state that was tested.
#[derive(Debug, Clone, PartialEq, Eq)]
struct EndpointState {
    /// When the endpoint's health or its application's state last changed.
    since: Instant,
    settings: Arc<AppSettings>,
    status: AppStatus,
}

impl EndpointState {
    fn of(endpoint: &Endpoint) -> Self {
        Self { since: endpoint.condition.since, settings: Arc::clone(&endpoint.settings), status: endpoint.status }
    }
}

/// Whether clients on the internet can connect to an application without the balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exposure {
    /// The test of the application in its current state has not finished.
    Untested,
    /// The application accepts connections at this public address.
    OpenAt(SocketAddr),
    /// The port is closed, or this balancer has no public address at which to test it.
    NotFound,
}

impl PortTests {
    /// Returns the endpoints whose port accepted the last test connection.
    #[must_use]
    pub fn open(&self) -> HashSet<EndpointKey> {
        self.0.iter().filter(|(_, outcome)| outcome.is_open).map(|(key, _)| key.clone()).collect()
    }

    /// Returns whether `endpoint` is open to the internet in its current state.
    #[must_use]
    pub fn exposure(&self, key: &EndpointKey, endpoint: &Endpoint) -> Exposure {
        let Some(address) = tested_address(endpoint) else { return Exposure::NotFound };
        let is_private = endpoint.path == Path::Blocked;
        if is_private {
            return Exposure::NotFound;
        }

        match self.0.get(key).filter(|outcome| outcome.tested == EndpointState::of(endpoint)) {
            None => Exposure::Untested,
            Some(outcome) if outcome.is_open => Exposure::OpenAt(address),
            Some(_) => Exposure::NotFound,
        }
    }
}

/// Tests which tunnelled applications in `pools` also accept direct connections at their node's address, and publishes
/// the `results`. Runs until `closed` is cancelled.
pub async fn run(
    mut pools: watch::Receiver<Arc<Pools>>,
    results: watch::Sender<Arc<PortTests>>,
    closed: CancellationToken,
) {
    let mut ports = Ports::default();
    let mut running = JoinSet::new();

    loop {
        let free = TESTS_MAX - running.len();
        for (key, address, tested) in ports.start_due(&pools.get_and_update(), free, Instant::now()) {
            running.spawn(async move {
                let is_open = matches!(timeout(CONNECT_PROBE_TIMEOUT, crate::test_connect(address)).await, Ok(Ok(())));
                (key, Outcome { is_open, tested })
            });
        }

        results.send_if_new(Arc::new(ports.results()));

        let due = if running.len() < TESTS_MAX { ports.next_due() } else { None };
        tokio::select! {
            Some(Ok((key, outcome))) = running.join_next() => ports.record(&key, outcome, Instant::now()),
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
    state: EndpointState,
    /// The result of the last test. It stays while a changed endpoint is tested again, so that an open port does not
    /// disappear from the status during a deploy.
    outcome: Option<Outcome>,
    /// When to test next whether the port accepts connections. `None` while a test is running.
    due: Option<Instant>,
}

impl Port {
    fn has_current_outcome(&self) -> bool {
        self.outcome.as_ref().is_some_and(|outcome| outcome.tested == self.state)
    }

    fn is_due(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| due <= now || !self.has_current_outcome())
    }
}

impl Ports {
    /// Starts at most `free` tests that are due. New and changed endpoints come first, because a deploy may wait for
    /// their result, and then the most overdue ones. Forgets endpoints that currently need no test.
    fn start_due(&mut self, pools: &Pools, free: usize, now: Instant) -> Vec<(EndpointKey, SocketAddr, EndpointState)> {
        self.0.retain(|key, port| pools.endpoints.get(key).and_then(tested_address) == Some(port.address));
        for (key, endpoint) in &pools.endpoints {
            let Some(address) = tested_address(endpoint) else { continue };
            let is_public = endpoint.path != Path::Blocked;
            let state = EndpointState::of(endpoint);

            let new = Port { address, is_public, state: state.clone(), outcome: None, due: Some(now) };
            self.0.entry(key.clone()).or_insert(new).state = state;
        }

        let mut due: Vec<_> = self.0.iter_mut().filter(|(_, port)| port.is_due(now)).collect();
        due.sort_by_key(|(_, port)| (port.has_current_outcome(), port.due));

        let start = |(key, port): (&EndpointKey, &mut Port)| {
            port.due = None;
            (key.clone(), port.address, port.state.clone())
        };
        due.into_iter().take(free).map(start).collect()
    }

    fn record(&mut self, key: &EndpointKey, outcome: Outcome, now: Instant) {
        if let Some(port) = self.0.get_mut(key) {
            let interval = if port.is_public && !outcome.is_open { INTERVAL_WHILE_SAFE } else { INTERVAL };
            port.due = Some(now + interval);
            port.outcome = Some(outcome);
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.0.values().filter_map(|port| port.due).min()
    }

    fn results(&self) -> PortTests {
        PortTests(self.0.iter().filter_map(|(key, port)| Some((key.clone(), port.outcome.clone()?))).collect())
    }
}
