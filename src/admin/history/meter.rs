//! Reads the proxy's counters, which only grow, and returns the differences. This module does no I/O.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use scrimp_model::app::Transport;
use scrimp_model::name::AppName;
use scrimp_pools::backend::{Load, ResponseTimes};
use scrimp_pools::pool::Pools;

/// An application, or one of its backends.
pub(super) type Key = (AppName, Option<SocketAddr>);

/// The requests, errors and response times of an application or backend between two readings of the proxy's counters.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    pub(super) requests: u64,
    pub(super) errors: u64,
    pub(super) times: ResponseTimes,
}

/// Remembers the proxy's traffic counters from the last reading, to compute how much they have grown.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// The backends, keyed by the memory address of their [`Load`]. A backend that is removed and added again has a new
    /// `Load`, whose counters start at zero.
    backends: HashMap<usize, Backend>,
    own: OwnResponses,
}

/// The number of responses that the balancer has sent itself, without a backend, by application. The counts are totals
/// since the balancer started.
#[derive(Debug, Default)]
pub(crate) struct OwnResponses {
    /// The error responses to requests that no backend could serve.
    pub(crate) unanswered: BTreeMap<AppName, u64>,
    /// The number of requests that were served from the cache with a response that had not expired.
    pub(crate) hits: BTreeMap<AppName, u64>,
}

#[derive(Debug)]
struct Backend {
    app: AppName,
    address: SocketAddr,
    is_http: bool,
    load: Arc<Load>,
    is_in_pools: bool,
    last: Counters,
}

#[derive(Debug, Clone, Copy, Default)]
struct Counters {
    /// Requests and connections that were started, including attempts that were then retried on another backend.
    attempts: u64,
    failures: u64,
    responses: u64,
    /// Responses with a status of 500 or more.
    server_errors: u64,
}

impl Meter {
    /// Returns the traffic since the last call. Applications and backends without traffic are left out.
    pub(super) fn read(&mut self, pools: &Pools, own: OwnResponses) -> HashMap<Key, Traffic> {
        for ((app, address), endpoint) in &pools.endpoints {
            let is_http = endpoint.protocol.transport() == Transport::Http;
            let new = || Backend {
                app: app.clone(),
                address: *address,
                is_http,
                load: Arc::clone(&endpoint.load),
                is_in_pools: true,
                last: Counters::default(),
            };
            let backend = self.backends.entry(Arc::as_ptr(&endpoint.load).addr()).or_insert_with(new);
            backend.is_in_pools = true;
            backend.is_http = is_http;
        }

        let mut traffic = HashMap::new();
        self.backends.retain(|_, backend| {
            // Keep reading the counters of a backend that was removed from the pools until its last request has
            // finished.
            let stays = std::mem::take(&mut backend.is_in_pools) || backend.load.active.load(Ordering::Relaxed) > 0;
            backend.read(&mut traffic);
            stays
        });

        for (app, count) in increases(&own.unanswered, &self.own.unanswered) {
            traffic.entry((app.clone(), None)).or_default().add(count, count, &ResponseTimes::default());
        }
        for (app, count) in increases(&own.hits, &self.own.hits) {
            traffic.entry((app.clone(), None)).or_default().add(count, 0, &ResponseTimes::default());
        }
        self.own = own;

        traffic
    }
}

/// Returns each application whose count has grown from `previous` to `current`, with the increase.
fn increases<'a>(
    current: &'a BTreeMap<AppName, u64>,
    previous: &BTreeMap<AppName, u64>,
) -> impl Iterator<Item = (&'a AppName, u64)> {
    current.iter().filter_map(|(app, count)| {
        let increase = count.saturating_sub(previous.get(app).copied().unwrap_or(0));
        (increase > 0).then_some((app, increase))
    })
}

impl Backend {
    /// Adds the new traffic of this backend to its own entry and to that of its application.
    fn read(&mut self, traffic: &mut HashMap<Key, Traffic>) {
        let now = Counters::of(&self.load);
        let new = now.since(std::mem::replace(&mut self.last, now));
        if new.attempts + new.failures + new.responses == 0 {
            return;
        }

        let times = self.load.responses.take_times();
        let own = traffic.entry((self.app.clone(), Some(self.address))).or_default();
        own.add(new.attempts, new.failures + new.server_errors, &times);

        // For the totals of an HTTP application, count the responses that clients got rather than the attempts at
        // backends. So a failed attempt is not an error if its retry succeeds.
        let (requests, errors) =
            if self.is_http { (new.responses, new.server_errors) } else { (new.attempts, new.failures) };
        traffic.entry((self.app.clone(), None)).or_default().add(requests, errors, &times);
    }
}

impl Traffic {
    fn add(&mut self, requests: u64, errors: u64, times: &ResponseTimes) {
        self.requests += requests;
        self.errors += errors;
        self.times.add(times);
    }
}

impl Counters {
    fn of(load: &Load) -> Self {
        let classes @ [.., server_errors] = load.responses.by_class();
        Self {
            attempts: load.requests.load(Ordering::Relaxed),
            failures: load.failures.load(Ordering::Relaxed),
            responses: classes.iter().sum(),
            server_errors,
        }
    }

    fn since(self, before: Self) -> Self {
        Self {
            attempts: self.attempts - before.attempts,
            failures: self.failures - before.failures,
            responses: self.responses - before.responses,
            server_errors: self.server_errors - before.server_errors,
        }
    }
}
