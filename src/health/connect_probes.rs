//! A balancer's active health checks: detects backends that are unreachable or hung, even without client requests.
//!
//! `Probes` decides which endpoints to probe, and which of them count as unreachable. [`run`] opens the connections.
//!
//! A stopped or hung application accepts connections but never responds. If requests have waited for 0.7 s while the
//! application sent no data, the probe is a request (`OPTIONS *`, see `probe_bytes`). Its timeout is 1.1 s if the
//! application usually responds within 1 s, and 10 s otherwise. A stopped application is found after about 2 s. A slow
//! application stays in use: it is not probed while it responds to any request, and one that needs 5 s for each
//! response has 10 s for the probe.
//!
//! TCP applications get no request, since any byte could do harm. But nearly all of them close a connection whose
//! client has half-closed it. So the probe is a client that connects, sends nothing and half-closes.
//!
//! Some healthy applications never respond to a probe request: WebSocket-only servers, for example. So each application
//! gets one when it is new, and then every 120 s until it responds. Until then, a missing response does not count as a
//! failure.
//!
//! Two kinds of TCP applications need care. The clients of syslog never get a response and always seem to wait, so
//! probes of such applications use exponential backoff. MySQL speaks first, and may lock out a client that closes the
//! connection, so such applications are probed only after a client's connect has failed.
//!
//! For TCP applications, and for all applications in generate mode, the kernel's socket statistics (`KernelSockets`)
//! show whether requests are waiting.
//!
//! A tunnelled application is probed through the tunnel. The probe request is sent once the backend has connected to
//! the application. The timeouts grow with the round-trip time to the backend.

mod probe;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use probe::{Reaction, TestRequest, TestResult};
use scrimp_model::app::{AppState, Protocol, ProxyProtocol, Transport};
use scrimp_model::backoff::Backoff;
use scrimp_model::member::NodeId;
use scrimp_pools::backend::{BackendHealth, CONNECT_PROBE_TIMEOUT, ConnectFailure, HealthReason, Load};
use scrimp_pools::pool::{ConnectFailures, Endpoint, EndpointKey, Pools};
use scrimp_sys::sock_diag::{KernelSockets, Traffic};
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use scrimp_tunnel::Tunnels;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Interval of the search for probes that are due.
const TICK: Duration = Duration::from_millis(250);

/// An endpoint is probed when it has sent nothing for this long.
const SILENCE: Duration = Duration::from_secs(4);

/// Like [`SILENCE`], for endpoints behind the tunnel. It is longer because each probe costs a TLS handshake, and
/// because the backend checks its own connection to the application anyway.
const SILENCE_IN_TUNNEL: Duration = Duration::from_secs(60);

/// Silence after which an endpoint with open requests is probed. A firewall may have cut their connections, or the
/// application may be hung.
const SILENCE_IN_USE: Duration = Duration::from_millis(700);

/// Probe interval while the same requests keep waiting, as long polls may do for hours.
const INTERVAL_WHILE_WAITING: Duration = Duration::from_secs(10);

/// Interval of probe requests for an application that has never responded to one.
const LEARN_INTERVAL: Duration = Duration::from_secs(120);

/// Backoff between probe requests to a TCP application that reacts to them, but sends nothing to its clients.
const MUTE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(960));

/// Timeout of a probe request if the application usually responds within 1 s. It leaves room for one lost packet, which
/// TCP retransmits after 1 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1100);

/// Timeout of a probe request if the application is not known to be quick, or has not responded to the last one.
const SLOW_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum interval between probes of an endpoint.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Maximum backoff between probes of a failing endpoint.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Maximum number of concurrent probes. Each uses one of the reserved file descriptors, which clients cannot take.
const PROBES_MAX: usize = 16;

/// Probes the endpoints of `pools` until `closed`, and publishes the unreachable ones in `failures`. `is_generating`
/// means generate mode, in which nginx or HAProxy forwards the requests.
pub async fn run(
    mut pools: watch::Receiver<Arc<Pools>>,
    failures: watch::Sender<Arc<ConnectFailures>>,
    tunnels: Arc<Tunnels>,
    is_generating: bool,
    closed: CancellationToken,
) {
    let mut probes = Probes { is_generating, ..Probes::default() };
    let mut running = JoinSet::new();

    loop {
        let current = pools.get_and_update();
        probes.read_socket_stats(&current);
        for (key, request) in probes.start_due(&current, PROBES_MAX - running.len(), Instant::now()) {
            let Some(endpoint) = current.endpoints.get(&key).cloned() else { continue };
            let tunnels = Arc::clone(&tunnels);
            running.spawn(async move {
                let result = probe::run(key.1, &endpoint, request, &tunnels).await;
                (key, result)
            });
        }

        let next = Arc::new(probes.failures(&current, Instant::now()));
        failures.send_if_new(next);

        tokio::select! {
            Some(Ok((key, result))) = running.join_next() => probes.record(&key, result, &current, Instant::now()),
            changed = pools.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(TICK) => {}
            () = closed.cancelled() => return,
        }
    }
}

/// Returns the bytes of a probe request, to which every application with the endpoint's protocol reacts. For TCP
/// applications, they are only a PROXY protocol header, or empty. `OPTIONS *` is meant as a ping (RFC 9110, 9.3.7). An
/// application that expects TLS responds to it with an alert.
fn probe_bytes(endpoint: &Endpoint) -> Vec<u8> {
    let ping = format!(
        "OPTIONS * HTTP/1.1\r\nhost: {}\r\nuser-agent: scrimp-health\r\nconnection: close\r\n\r\n",
        endpoint.probe_host()
    );
    let request: &[u8] = match endpoint.protocol {
        Protocol::Http | Protocol::Https => ping.as_bytes(),
        // The HTTP/2 connection preface, with an empty SETTINGS frame.
        Protocol::H2c | Protocol::H2 => b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
        Protocol::Tcp | Protocol::Tls | Protocol::Udp => b"",
    };

    // These PROXY protocol headers declare that the connection comes from the proxy itself, and has no client.
    let header: &[u8] = match endpoint.settings.proxy_protocol {
        None => b"",
        Some(ProxyProtocol::V1) => b"PROXY UNKNOWN\r\n",
        Some(ProxyProtocol::V2) => b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0",
    };
    [header, request].concat()
}

/// Returns whether an endpoint is probed: its application is ready and uses TCP, and its node is responsive and has a
/// tunnel if it needs one.
fn is_probed(endpoint: &Endpoint) -> bool {
    let condition = endpoint.condition;
    let is_up =
        condition.health() <= BackendHealth::Busy || matches!(condition.reason, HealthReason::CannotConnect { .. });
    is_up && !endpoint.lacks_tunnel() && condition.app_state == AppState::Ready && endpoint.protocol != Protocol::Udp
}

fn is_http(endpoint: &Endpoint) -> bool {
    endpoint.protocol.transport() == Transport::Http
}

/// Returns the kernel's statistics of the connections to `endpoint`, whose own address is `address`. The two programs of
/// a deploy share a stable alias, so the traffic there counts only for a program to which connections are relayed.
fn traffic_of(sockets: &KernelSockets, address: SocketAddr, endpoint: &Endpoint) -> Traffic {
    match endpoint.stable_alias {
        None => sockets.to(address),
        Some(alias) if endpoint.load.active.load(Ordering::Relaxed) > 0 => sockets.to(alias),
        Some(_) => Traffic::default(),
    }
}

/// Returns whether only the kernel's socket statistics show if requests wait for an endpoint. The proxy sees neither
/// the requests inside TCP connections, nor any in generate mode.
fn is_by_kernel(endpoint: &Endpoint, is_generating: bool) -> bool {
    is_generating || !is_http(endpoint)
}

/// The probe state of all endpoints. The caller passes the time.
#[derive(Debug, Default)]
struct Probes {
    by_endpoint: HashMap<EndpointKey, Probe>,
    /// Whether nginx or HAProxy forwards the requests (generate mode), so that each endpoint's `Load` does not count
    /// them.
    is_generating: bool,
    sockets: KernelSockets,
}

/// The probe state of one endpoint.
#[derive(Debug, Default)]
struct Probe {
    /// When the probe in progress began.
    started: Option<Instant>,
    /// When the last probe ended.
    ended: Option<Instant>,
    /// When the current series of failed probes began, and how the latest probe failed. `None` after a success.
    failing: Option<(Instant, ConnectFailure)>,
    /// The endpoint's request counters when the last probe began.
    counts: RequestCounts,
    /// Time since which requests have waited while the application sent no data.
    waiting_since: Option<Instant>,
    /// Whether requests have come since the last probe.
    has_new_requests: bool,
    /// When the last probe request was sent. `None` if all probes only connected.
    request_sent_at: Option<Instant>,
    /// When the application last responded to a probe request within [`RESPONSE_TIMEOUT`].
    quick_at: Option<Instant>,
    /// When the application last responded to a probe request, but needed more than [`RESPONSE_TIMEOUT`].
    slow_at: Option<Instant>,
    /// Whether the application sends data before its client does, as MySQL does.
    speaks_first: bool,
    /// When data last came from the application to a client.
    heard: Option<Instant>,
    /// How many probe requests a TCP application has reacted to while it left its clients waiting. Resets when it sends
    /// data to a client. The higher the count, the longer the delay from [`MUTE_BACKOFF`] before the next probe.
    mute_tests: u32,
}

/// A snapshot of an endpoint's request counters.
#[derive(Debug, Default)]
struct RequestCounts {
    total: u64,
    failed: u64,
}

impl RequestCounts {
    fn of(load: &Load) -> Self {
        Self { total: load.requests.load(Ordering::Relaxed), failed: load.failures.load(Ordering::Relaxed) }
    }
}

impl Probe {
    /// Records whether requests wait for the endpoint while it sends nothing. `traffic` has the kernel's socket
    /// statistics, or is `None` if the proxy counts the requests in `load`.
    fn observe(&mut self, load: &Load, traffic: Option<Traffic>, now: Instant) {
        let last_success = load.since_success(now).and_then(|since| now.checked_sub(since));
        let waiting_since = match traffic {
            Some(traffic) => {
                self.has_new_requests = traffic.newest_wait > self.request_sent_at;
                traffic.oldest_wait
            }
            None => {
                self.has_new_requests = RequestCounts::of(load).total != self.counts.total;
                let is_in_use = load.active.load(Ordering::Relaxed) > 0;
                is_in_use.then(|| self.waiting_since.unwrap_or(now))
            }
        };

        // Measure the waiting time from the last successful response at the earliest, because that response shows that
        // the application was alive.
        self.waiting_since = if waiting_since.is_some() { waiting_since.max(last_success) } else { None };

        let heard = last_success.max(traffic.and_then(|traffic| traffic.last_received));
        if heard > self.heard.max(self.ended) {
            self.mute_tests = 0;
        }
        self.heard = heard;
    }

    /// Returns whether requests have waited for [`SILENCE_IN_USE`] while nothing came from the endpoint.
    fn has_waiting_requests(&self, now: Instant) -> bool {
        self.waiting_since.is_some_and(|since| now.saturating_duration_since(since) >= SILENCE_IN_USE)
    }

    /// Returns whether to probe the endpoint now.
    fn is_due(&self, Endpoint { load, tunnel, .. }: &Endpoint, now: Instant) -> bool {
        let Some(ended) = self.ended else { return true };

        let silence = if tunnel.is_some() { SILENCE_IN_TUNNEL } else { SILENCE };
        let interval = match self.failing {
            Some((since, _)) => ((ended - since) / 2).clamp(INTERVAL_MIN, BACKOFF_MAX),
            // Probe soon after a client's request has failed: the endpoint may no longer accept connections.
            None if RequestCounts::of(load).failed != self.counts.failed => INTERVAL_MIN,
            None if self.speaks_first => return false,
            None if self.mute_tests > 0 => MUTE_BACKOFF.delay(self.mute_tests - 1),
            None if self.must_learn(now) => INTERVAL_MIN,
            None if self.has_waiting_requests(now) && self.has_new_requests => INTERVAL_MIN,
            None if self.has_waiting_requests(now) => INTERVAL_WHILE_WAITING,
            None if load.since_success(now).is_some_and(|since| since < silence) => return false,
            None => silence,
        };

        now.saturating_duration_since(ended) >= interval
    }

    /// Returns the request for the next probe, or `None` if a connect is enough. `is_by_kernel` means that the proxy
    /// does not see this endpoint's requests, so that only the kernel's socket statistics show whether clients wait.
    fn test_request(&self, endpoint: &Endpoint, is_by_kernel: bool, now: Instant) -> Option<TestRequest> {
        let has_failed = matches!(self.failing, Some((_, ConnectFailure::Silent)));
        // A client may legitimately wait hours for an event. So if only the kernel's socket statistics show the waiting
        // clients, send one probe request when a client starts to wait, and do not repeat it.
        let is_needed = self.can_judge() && self.has_waiting_requests(now) && (self.has_new_requests || !is_by_kernel);
        if !has_failed && !is_needed && !self.must_learn(now) {
            return None;
        }

        let quick_at = endpoint.load.since_quick(now).and_then(|since| now.checked_sub(since)).max(self.quick_at);
        let is_quick = quick_at.is_some() && quick_at > self.slow_at;
        let limit = if is_quick && !has_failed { RESPONSE_TIMEOUT } else { SLOW_RESPONSE_TIMEOUT };
        Some(TestRequest { bytes: probe_bytes(endpoint), half_close: !is_http(endpoint), limit })
    }

    /// Returns whether a missing response counts as a failure. It does once the application has responded to a probe
    /// request.
    fn can_judge(&self) -> bool {
        self.quick_at.max(self.slow_at).is_some()
    }

    /// Returns whether it is time to find out if the application responds to probe requests at all.
    fn must_learn(&self, now: Instant) -> bool {
        !self.can_judge() && self.request_sent_at.is_none_or(|at| now.saturating_duration_since(at) >= LEARN_INTERVAL)
    }

    /// Returns why the endpoint is unreachable, or `None` if it is not. A timeout or a blocked port counts at once.
    /// Other failures must have lasted for [`CONNECT_PROBE_TIMEOUT`], because an application may restart quickly.
    fn failure(&self) -> Option<ConnectFailure> {
        let (since, failure) = self.failing?;
        let is_at_once = matches!(failure, ConnectFailure::NoAnswer | ConnectFailure::Silent | ConnectFailure::Blocked);
        (is_at_once || self.ended?.saturating_duration_since(since) >= CONNECT_PROBE_TIMEOUT).then_some(failure)
    }
}

impl Probes {
    /// Reads the kernel's socket statistics for the endpoints whose requests the proxy does not see.
    fn read_socket_stats(&mut self, pools: &Pools) {
        let Self { sockets, is_generating, .. } = self;
        let is_needed = |endpoint: &Endpoint| is_probed(endpoint) && is_by_kernel(endpoint, *is_generating);
        let needed = pools.endpoints.iter().filter(|(_, endpoint)| is_needed(endpoint));
        sockets.update(needed.map(|((_, address), endpoint)| endpoint.stable_alias.unwrap_or(*address)));

        // In generate mode, the responses go to nginx or HAProxy, so scrimp cannot record them. Instead, count any data
        // that the kernel has received from the application as a successful response.
        if *is_generating {
            for ((_, address), endpoint) in &pools.endpoints {
                if let Some(heard) = traffic_of(sockets, *address, endpoint).last_received {
                    endpoint.load.record_success(heard);
                }
            }
        }
    }

    /// Starts at most `free` probes that are due, the least recently probed first. Nodes take turns. Returns their endpoints, and the
    /// request to send if a connect is not enough. Forgets endpoints that are gone, not ready, or on an unresponsive
    /// node.
    fn start_due(&mut self, pools: &Pools, free: usize, now: Instant) -> Vec<(EndpointKey, Option<TestRequest>)> {
        self.by_endpoint.retain(|key, _| pools.endpoints.get(key).is_some_and(is_probed));

        let mut due = Vec::new();
        let mut probes_of: HashMap<NodeId, usize> = HashMap::new();
        for (key, endpoint) in pools.endpoints.iter().filter(|(_, endpoint)| is_probed(endpoint)) {
            let traffic =
                is_by_kernel(endpoint, self.is_generating).then(|| traffic_of(&self.sockets, key.1, endpoint));
            let probe = self.by_endpoint.entry(key.clone()).or_default();
            probe.observe(&endpoint.load, traffic, now);
            if probe.started.is_some() {
                *probes_of.entry(endpoint.node).or_default() += 1;
            } else if probe.is_due(endpoint, now) {
                due.push((probe.ended, key, endpoint));
            }
        }

        // Prefer the nodes with the fewest probes. Otherwise one node with many silent ports could occupy all probes,
        // and make each deploy on another node wait for its confirmation.
        due.sort_by_key(|(ended, ..)| *ended);
        due.sort_by_cached_key(|(.., endpoint)| {
            let count = probes_of.entry(endpoint.node).or_default();
            *count += 1;
            *count
        });
        due.truncate(free);

        let start = |(_, key, endpoint): (Option<Instant>, &EndpointKey, &Endpoint)| {
            let is_by_kernel = is_by_kernel(endpoint, self.is_generating);
            let probe = self.by_endpoint.entry(key.clone()).or_default();
            let request = probe.test_request(endpoint, is_by_kernel, now);

            probe.started = Some(now);
            probe.counts = RequestCounts::of(&endpoint.load);
            if request.is_some() {
                probe.request_sent_at = Some(now);
            }
            (key.clone(), request)
        };
        due.into_iter().map(start).collect()
    }

    /// Records the result of a probe.
    fn record(&mut self, key: &EndpointKey, result: TestResult, pools: &Pools, now: Instant) {
        let (Some(probe), Some(endpoint)) = (self.by_endpoint.get_mut(key), pools.endpoints.get(key)) else { return };
        let Some(started) = probe.started.take() else { return };
        probe.ended = Some(now);

        let has_served = endpoint.load.since_success(now).is_some_and(|since| since < now - started);
        match (result, probe.failing) {
            // A missing response proves nothing if the application has served a client meanwhile, or has never
            // responded to a probe request.
            (Err(Some(ConnectFailure::Silent)), _) if has_served || !probe.can_judge() => probe.failing = None,
            (Ok(reaction), _) => {
                probe.speaks_first |= reaction == Reaction::SpeaksFirst;
                if probe.request_sent_at == Some(started) {
                    probe.mute_tests += u32::from(!is_http(endpoint) && probe.has_waiting_requests(started));
                    if now - started > RESPONSE_TIMEOUT {
                        probe.slow_at = Some(now);
                    } else {
                        probe.quick_at = Some(now);
                    }
                }
                probe.failing = None;
            }
            // Keep the previous state if the probe could not be sent. Also keep `Silent` if connects now time out: the
            // kernel accepts connections for a stopped application only until its accept queue is full.
            (Err(Some(ConnectFailure::NoAnswer)), Some((_, ConnectFailure::Silent))) | (Err(None), _) => {}
            (Err(Some(failure)), failing) => {
                probe.failing = Some((failing.map_or(started, |(since, _)| since), failure));
                if !probe.can_judge() {
                    probe.request_sent_at = None;
                }
            }
        }
    }

    /// Returns the endpoints that are unreachable. UDP applications are not probed: refused datagrams of clients show
    /// their failures.
    fn failures(&self, pools: &Pools, now: Instant) -> ConnectFailures {
        let tested = self.by_endpoint.iter().filter_map(|(key, probe)| Some((key.clone(), probe.failure()?)));

        let is_refused =
            |endpoint: &Endpoint| endpoint.protocol == Protocol::Udp && endpoint.load.refusals.is_backing_off(now);
        let refused = pools.endpoints.iter().filter(|(_, endpoint)| is_refused(endpoint));
        tested.chain(refused.map(|(key, _)| (key.clone(), ConnectFailure::Refused))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use scrimp_model::app::{App, Offer};
    use scrimp_model::member::{Member, Reach, Roster};
    use scrimp_model::name::Port;

    use scrimp_pools::pool::PoolInputs;

    use super::*;

    /// A balancer with one endpoint, whose connects have a given result.
    struct Bench {
        probes: Probes,
        pools: Pools,
        now: Instant,
    }

    impl Bench {
        fn new(protocol: Protocol, reach: Reach) -> Self {
            let roster = Roster::of_one(([10, 0, 0, 1], 8080).into(), protocol, Port::new(8081).unwrap(), reach);
            let now = Instant::now();
            Self { probes: Probes::default(), pools: Pools::default().next(&roster, &PoolInputs::default(), now), now }
        }

        /// Simulates the time `limit` in steps of 100 ms. Each probe takes the time `takes`, and fails with `error` if
        /// that is set. Returns the start times of the probes in milliseconds.
        fn run(&mut self, limit: Duration, takes: Duration, error: Option<io::ErrorKind>) -> Vec<u128> {
            let start = self.now;
            let mut tests = Vec::new();

            while self.now - start < limit {
                for (key, _) in self.probes.start_due(&self.pools, PROBES_MAX, self.now) {
                    tests.push((self.now - start).as_millis());
                    self.now += takes;
                    let result = error.map_or(OK, |kind| Err(ConnectFailure::of(&kind.into())));
                    self.probes.record(&key, result, &self.pools, self.now);
                }
                self.now += Duration::from_millis(100);
            }
            tests
        }

        fn failure(&self) -> Option<ConnectFailure> {
            self.probes.failures(&self.pools, self.now).into_values().next()
        }
    }

    #[test]
    fn node_with_many_ports_does_not_occupy_all_probes() {
        let mut roster =
            Roster::of_one(([10, 0, 0, 1], 8080).into(), Protocol::Tcp, Port::new(8081).unwrap(), Reach::Responds);
        let honest = roster.members[1].clone();
        let (app, state) = honest.offer.as_ref().unwrap().apps[0].clone();
        let at = |port| {
            let port = Port::new(port).unwrap();
            (App { name: format!("app-{port}").parse().unwrap(), port, listen: port, ..app.clone() }, state)
        };
        roster.members.push(Member {
            id: NodeId(99),
            name: "greedy".parse().ok(),
            address: ([10, 0, 0, 2], 7377).into(),
            offer: Some(Arc::new(Offer::new((9000..9200).map(at).collect()))),
            ..honest.clone()
        });

        let now = Instant::now();
        let pools = Pools::default().next(&roster, &PoolInputs::default(), now);
        assert!(pools.endpoints.len() > 100, "{:?}", pools.refused.first());
        let started = Probes::default().start_due(&pools, 2, now);
        assert!(started.iter().any(|(key, _)| pools.endpoints[key].node == honest.id), "{started:?}");
    }

    const OK: TestResult = Ok(Reaction::Normal);
    const SECOND: Duration = Duration::from_secs(1);
    const REFUSED: Option<io::ErrorKind> = Some(io::ErrorKind::ConnectionRefused);

    #[test]
    fn silent_endpoint_is_tested_at_once_and_again_and_again() {
        let mut bench = Bench::new(Protocol::Http, Reach::Responds);
        assert_eq!(bench.run(SECOND * 9, Duration::ZERO, None), [0, 4000, 8000]);
        assert_eq!(bench.failure(), None);

        // Successful requests make probes unnecessary.
        bench.pools.loads().for_each(|load| load.record_success(bench.now + SECOND));
        assert_eq!(bench.run(SECOND * 5, Duration::ZERO, None), Vec::<u128>::new());

        // Client requests that wait for a response trigger a probe after 0.7 s.
        bench.pools.loads().for_each(|load| {
            load.record_success(bench.now);
            load.active.fetch_add(1, Ordering::Relaxed);
            load.requests.fetch_add(1, Ordering::Relaxed);
        });
        assert_eq!(bench.run(SECOND * 4, Duration::ZERO, None), [700]);

        // A failed request causes a probe.
        bench.pools.loads().for_each(|load| {
            load.record_success(bench.now);
            load.failures.fetch_add(1, Ordering::Relaxed);
        });
        assert_eq!(bench.run(SECOND * 3, Duration::ZERO, None), [0]);
    }

    #[test]
    fn endpoint_that_cannot_be_reached_for_two_seconds_is_reported() {
        let mut bench = Bench::new(Protocol::Http, Reach::Responds);
        bench.run(SECOND * 2, Duration::ZERO, REFUSED);
        assert_eq!(bench.failure(), None, "the application may be restarting");
        bench.run(SECOND, Duration::ZERO, REFUSED);
        assert_eq!(bench.failure(), Some(ConnectFailure::Refused));

        // The interval between probes grows while they fail.
        assert_eq!(bench.run(SECOND * 60, Duration::ZERO, REFUSED).len(), 14);
        bench.run(BACKOFF_MAX, Duration::ZERO, None);
        assert_eq!(bench.failure(), None);

        // One timed-out probe is enough to suspect the backend. A single lost packet cannot cause it, because TCP
        // retransmits after 1 s, before the probe's timeout.
        let mut bench = Bench::new(Protocol::Http, Reach::Responds);
        assert_eq!(bench.run(SECOND, CONNECT_PROBE_TIMEOUT, Some(io::ErrorKind::TimedOut)), [0]);
        assert_eq!(bench.failure(), Some(ConnectFailure::NoAnswer));
    }

    impl Bench {
        /// Creates a test balancer that learns of waiting requests only from the kernel's socket statistics, as for TCP
        /// applications or in generate mode. Its first probe has the result `first`.
        fn by_kernel(protocol: Protocol, is_generating: bool, first: TestResult) -> Self {
            let mut bench = Self::new(protocol, Reach::Responds);
            bench.probes.is_generating = is_generating;
            let (key, request) = bench.probes.start_due(&bench.pools, PROBES_MAX, bench.now).remove(0);
            assert!(request.is_some(), "its reaction is learned when it is new");
            bench.probes.record(&key, first, &bench.pools, bench.now);
            bench
        }

        /// Simulates a hung application for at most `limit`: a client's request waits, and probe requests get no
        /// response. Returns the number of probe requests, and the time it took to mark the endpoint as failed.
        fn wait_in_vain(&mut self, limit: Duration) -> (usize, Option<Duration>) {
            let since = self.now;
            let mut count = 0;
            let address = self.pools.endpoints.keys().next().unwrap().1;
            let wait = Some(since);
            self.probes.sockets.set(address, Traffic { oldest_wait: wait, newest_wait: wait, last_received: wait });

            while self.now - since < limit && self.failure().is_none() {
                for (key, request) in self.probes.start_due(&self.pools, PROBES_MAX, self.now) {
                    count += usize::from(request.is_some());
                    self.now += request.as_ref().map_or(Duration::ZERO, |request| request.limit);
                    let result = request.map_or(OK, |_| Err(Some(ConnectFailure::Silent)));
                    self.probes.record(&key, result, &self.pools, self.now);
                }
                self.now += if self.failure().is_none() { TICK } else { Duration::ZERO };
            }

            (count, self.failure().map(|_| self.now - since))
        }
    }

    #[test]
    fn stopped_application_is_found_by_its_waiting_connections() {
        let found_after = |protocol, is_generating| {
            let mut bench = Bench::by_kernel(protocol, is_generating, OK);
            bench.now += SECOND * 7;
            bench.wait_in_vain(SECOND * 60)
        };

        for (protocol, is_generating) in [(Protocol::Tcp, false), (Protocol::Tcp, true), (Protocol::Http, true)] {
            let (count, after) = found_after(protocol, is_generating);
            assert!(count == 1 && after.unwrap() <= INTERVAL_MIN + TICK + RESPONSE_TIMEOUT, "{protocol}: {after:?}");
        }
    }

    #[test]
    fn application_that_never_answered_a_test_is_not_judged() {
        for (protocol, is_generating) in [(Protocol::Tcp, false), (Protocol::Http, true)] {
            let mut bench = Bench::by_kernel(protocol, is_generating, Err(Some(ConnectFailure::Silent)));
            assert_eq!(bench.wait_in_vain(SECOND * 60), (0, None));
            assert_eq!(bench.wait_in_vain(LEARN_INTERVAL), (1, None), "it may have been stuck at its first test");

            // Once the application has responded to a probe request, a missing response counts as a failure.
            bench.now += LEARN_INTERVAL;
            let (key, request) = bench.probes.start_due(&bench.pools, PROBES_MAX, bench.now).remove(0);
            assert!(request.is_some());
            bench.probes.record(&key, OK, &bench.pools, bench.now);
            bench.now += SECOND;
            assert_eq!(bench.wait_in_vain(SECOND * 60).0, 1);
            assert_eq!(bench.failure(), Some(ConnectFailure::Silent));
        }
    }

    /// Returns how many probes a TCP application gets in an hour in which clients send it data every second, and it
    /// sends them nothing. The first probe has the result `first`.
    fn tests_in_a_mute_hour(first: TestResult) -> usize {
        let mut bench = Bench::by_kernel(Protocol::Tcp, false, first);
        let address = bench.pools.endpoints.keys().next().unwrap().1;
        let oldest_wait = Some(bench.now);
        let mut count = 0;

        for _ in 0..3600 {
            let newest_wait = Some(bench.now);
            bench.probes.sockets.set(address, Traffic { oldest_wait, newest_wait, last_received: None });
            bench.now += SECOND;
            for (key, _) in bench.probes.start_due(&bench.pools, PROBES_MAX, bench.now) {
                count += 1;
                bench.probes.record(&key, OK, &bench.pools, bench.now);
            }
        }

        assert_eq!(bench.failure(), None);
        count
    }

    #[test]
    fn tcp_applications_that_never_answer_or_speak_first_get_few_tests() {
        assert_eq!(tests_in_a_mute_hour(OK), 8);
        assert_eq!(tests_in_a_mute_hour(Ok(Reaction::SpeaksFirst)), 0);
    }

    #[test]
    fn connection_that_waits_for_hours_causes_one_test_request() {
        let mut bench = Bench::by_kernel(Protocol::Tcp, false, OK);
        let address = bench.pools.endpoints.keys().next().unwrap().1;
        let wait = Some(bench.now + SECOND);
        bench.probes.sockets.set(address, Traffic { oldest_wait: wait, newest_wait: wait, last_received: None });

        let mut requests = 0;
        for _ in 0..4000 {
            for (key, request) in bench.probes.start_due(&bench.pools, PROBES_MAX, bench.now) {
                requests += usize::from(request.is_some());
                bench.probes.record(&key, OK, &bench.pools, bench.now);
            }
            bench.now += TICK;
        }
        assert_eq!((requests, bench.failure()), (1, None));
    }

    #[test]
    fn only_reachable_tcp_endpoints_are_tested() {
        for (protocol, reach) in [(Protocol::Udp, Reach::Responds), (Protocol::Http, Reach::Silent)] {
            assert_eq!(Bench::new(protocol, reach).run(SECOND * 9, Duration::ZERO, REFUSED), Vec::<u128>::new());
        }

        // A local error of the balancer does not mark the backend as failed.
        let mut bench = Bench::new(Protocol::Http, Reach::Responds);
        bench.run(SECOND * 9, Duration::ZERO, Some(io::ErrorKind::AddrNotAvailable));
        assert_eq!(bench.failure(), None);
    }
}
