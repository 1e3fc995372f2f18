//! Health checks. A node probes its own applications (this file and `udp.rs`), and a balancer probes the backends
//! ([`connect_probes`], [`open_ports`]). A balancer also judges the backends' responses ([`outliers`]), its own
//! [`readiness`] and whether other balancers have died ([`silence`]). Backends and balancers both send [`smoke`] tests.
//!
//! [`Health`] decides whether an application is up, and when to probe it again. It does no I/O. [`run`] sends the
//! probes. An application is up (healthy) after the first successful probe, and down after two failures in a row, so
//! that a single lost probe does not take it out of service. If its probes have only timed out, it is busy: it may be
//! working on a slow request, so balancers keep it as a last resort.
//!
//! Each probe first finds the address at which the application listens: see `location.rs`.

pub mod connect_probes;
mod location;
pub mod open_ports;
mod options;
pub mod outliers;
pub mod readiness;
pub mod silence;
pub mod smoke;
mod udp;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use http::header::{CONNECTION, HOST, USER_AGENT};
use http_body_util::Full;
use scrimp_model::Failure;
use scrimp_model::app::{App, AppState, PHP_EXTENSIONS, Protocol};
use scrimp_model::name::{AppName, PathPrefix, Port};
use scrimp_model::redact;
use scrimp_model::tunnel::{LocalAddress, Location};
use scrimp_report::LocalAppReport;
use scrimp_sys::local_address::is_local;
use scrimp_sys::paths::{Purpose, Resolved};
use scrimp_sys::probe::test_connect;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use scrimp_sys::{http_client, peer, tls_client};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::trace;

use crate::location::Listener;
pub use crate::options::{CheckOptions, StatusRange};

/// An application of this node and its health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The application. Probes go to its `port`.
    pub app: App,
    /// Whether the node has chosen the application's port, and passes it to the program in an environment variable.
    pub has_auto_port: bool,
    /// The uid under which the application's program runs. If a socket of another user listens at the application's
    /// port, the health check does not connect to it.
    pub user: Option<u32>,
    /// Whether the program has exited. The application is then down at once, even if something else responds at its
    /// port.
    pub has_exited: bool,
    /// The address for the probes. With `None`, the loopback addresses and the node's own address are tried.
    pub address: Option<IpAddr>,
    /// The Unix socket for the probes, in place of the address and the port.
    pub socket: Option<PathBuf>,
    /// The directory that the node serves as this application. The application is down while it cannot be read.
    pub directory: Option<PathBuf>,
    /// The kind of probe.
    pub check: Check,
    /// Options of the health check: a separate port to probe, and the HTTP statuses that count as healthy.
    pub options: CheckOptions,
    /// The time between two probes while the application is up.
    pub interval: Duration,
}

/// The kind of health check.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Check {
    /// No check: the application always counts as up.
    None,
    /// The application is up if it accepts a TCP connection.
    Tcp,
    /// The application is up if it responds to a GET request for `path` with an expected status. This falls back to
    /// [`Check::Tcp`] if the application does not speak HTTP/1 and no separate check port is set.
    Http {
        /// The path, optionally with a query.
        path: String,
    },
    /// The application is up if a process on this machine listens on its UDP port.
    Udp,
    /// Like [`Check::Udp`], and the application must answer a DNS query.
    Dns,
}

/// Why a probe has failed, with a message for the user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum ProbeError {
    /// No response arrived in time.
    TimedOut(Failure),
    /// The connection failed, or the response was malformed.
    Failed(Failure),
    /// The application responded with an unexpected status.
    WrongStatus(Failure),
}

impl ProbeError {
    fn failed(failure: impl Into<Failure>) -> Self {
        Self::Failed(failure.into())
    }

    /// Returns the description.
    #[must_use]
    pub fn failure(&self) -> &Failure {
        let (Self::TimedOut(failure) | Self::Failed(failure) | Self::WrongStatus(failure)) = self;
        failure
    }
}

const EXITED: &str = "its program has exited";

/// Maximum number of concurrent probes.
const PROBES_MAX: usize = 32;

/// Longest timeout of a probe. With a shorter interval, the interval is the timeout.
const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// Shortest time between two probes.
const RETRY_MIN: Duration = Duration::from_millis(100);

/// Maximum backoff between probes of an application that is down.
const RETRY_MAX: Duration = Duration::from_secs(2);

/// The minimum delay between probes of an application that is down is this value times the number of such applications.
/// That limits them to 50 probes per second in total: hundreds of them would otherwise use a whole CPU core.
const RETRY_SHARE: Duration = Duration::from_millis(20);

/// Retry delay after the first failure of an application that is up. It gives the application time to recover from a
/// short stall.
const RECHECK_AFTER: Duration = Duration::from_millis(500);

/// Number of failures in a row after which an application is down.
const FAILURES_TO_DOWN: u32 = 2;

/// The health of one application. The caller passes the current time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    interval: Duration,
    /// When the application went down, `None` while it is up.
    down_since: Option<Instant>,
    /// Number of consecutive failed probes while the application is up.
    failures: u32,
    /// Whether a probe has failed for a reason other than a timeout since the last success.
    has_failed: bool,
    /// Why the application is down, `None` while it is up.
    reason: Option<ProbeError>,
    /// When the next probe is due.
    next: Instant,
}

impl Health {
    /// Returns the state before the first probe: the application is down, and a probe is due.
    #[must_use]
    pub fn new(interval: Duration, now: Instant) -> Self {
        let interval = interval.max(RETRY_MIN);
        Self { interval, down_since: Some(now), failures: 0, has_failed: false, reason: None, next: now }
    }

    /// Records the result of a probe. When the application comes up, the next probe follows after `spread` (0 to 1) of
    /// the interval. This jitter keeps applications that start together from always being probed together.
    pub fn record(&mut self, outcome: Result<(), ProbeError>, now: Instant, spread: f64) {
        self.has_failed = match outcome {
            Ok(()) => false,
            Err(ProbeError::TimedOut(_)) => self.has_failed,
            Err(ProbeError::Failed(_) | ProbeError::WrongStatus(_)) => true,
        };

        let wait = match (outcome, self.down_since) {
            (Ok(()), down_since) => {
                let came_up = down_since.is_some();
                self.down_since = None;
                self.failures = 0;
                self.reason = None;

                if came_up { self.interval.mul_f64(spread.clamp(0.0, 1.0)).max(RETRY_MIN) } else { self.interval }
            }
            (Err(reason), Some(since)) => {
                self.reason = Some(reason);
                // Back off by a fifth of the downtime so far, so that a recovery is detected at most 20 % late.
                (now.saturating_duration_since(since) / 5).clamp(RETRY_MIN, RETRY_MAX)
            }
            (Err(reason), None) => self.fail_while_up(reason, now),
        };

        self.next = now + wait;
    }

    /// Counts a failed probe of an application that is up, and marks it down if needed. Returns the delay until the
    /// next probe.
    fn fail_while_up(&mut self, reason: ProbeError, now: Instant) -> Duration {
        self.failures += 1;
        if self.failures < FAILURES_TO_DOWN {
            return self.interval.min(RECHECK_AFTER);
        }

        self.down_since = Some(now);
        self.failures = 0;
        self.reason = Some(reason);
        RETRY_MIN
    }

    /// Returns whether the application is up.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.down_since.is_none()
    }

    /// Returns the state in which the application is offered.
    #[must_use]
    pub fn state(&self) -> AppState {
        match self.reason {
            _ if self.is_up() => AppState::Ready,
            Some(_) if !self.has_failed => AppState::Busy,
            _ => AppState::Starting,
        }
    }

    /// Returns the timeout of a probe.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.interval.min(PROBE_TIMEOUT_MAX)
    }
}

/// Probes all `targets`, which may change, until `shutdown`. Publishes their states in `out`, sorted as in an offer.
/// The first report comes before the first probe: it lists every application as `Starting`. `advertised` returns the
/// current address to which balancers connect.
pub async fn run(
    mut targets: watch::Receiver<Arc<Vec<Target>>>,
    advertised: impl Fn() -> Option<IpAddr>,
    out: watch::Sender<Arc<Vec<LocalAppReport>>>,
    shutdown: CancellationToken,
) {
    let mut prober = Prober::default();
    prober.retarget(&targets.get_and_update(), Instant::now());
    let mut may_change = true;

    loop {
        prober.publish(&out);
        let wake = prober.start_due(advertised(), Instant::now());

        tokio::select! {
            () = shutdown.cancelled() => return,
            () = sleep_until(wake) => {}
            Some(done) = prober.probes.join_next() => {
                if let Ok((key, search, outcome)) = done {
                    prober.record(&key, search, outcome, Instant::now());
                }
            }
            changed = targets.changed(), if may_change => match changed {
                Ok(()) => prober.retarget(&targets.get_and_update(), Instant::now()),
                Err(_) => may_change = false,
            },
        }
    }
}

/// Identifies an application across changes of the configuration, so that it keeps its health if only other settings
/// change, such as its domains or weight.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Key {
    name: AppName,
    port: Port,
    address: Option<IpAddr>,
    socket: Option<PathBuf>,
    protocol: Protocol,
    check: Check,
}

impl Key {
    fn of(target: &Target) -> Self {
        Self {
            name: target.app.name.clone(),
            port: target.app.port,
            address: target.address,
            socket: target.socket.clone(),
            protocol: target.app.protocol,
            check: target.check.clone(),
        }
    }

    /// Returns whether both keys identify the same application, even if the kind of its health check differs.
    fn is_same_app(&self, other: &Self) -> bool {
        self.name == other.name
            && self.port == other.port
            && self.address == other.address
            && self.socket == other.socket
            && self.protocol == other.protocol
    }
}

/// Where an application was last found to listen.
#[derive(Debug, Clone, Default)]
struct Search {
    location: Option<Location>,
    listener: Option<Listener>,
}

/// The probe state of one application.
#[derive(Debug)]
struct Watched {
    target: Target,
    health: Health,
    /// Where the application was last found to listen. It is kept while the application is down, so that balancers do
    /// not switch between a direct connection and the tunnel during a restart.
    search: Search,
    /// Whether a probe is in flight.
    is_probing: bool,
    /// The jitter for [`Health::record`], from 0 to 1.
    spread: f64,
}

impl Watched {
    /// Returns the health state that this application keeps when its health check configuration is replaced by
    /// `target`.
    fn health_for(self, target: &Target, now: Instant) -> Health {
        if self.target.has_exited != target.has_exited {
            // Earlier probes say nothing about a program that has exited or restarted since.
            let reason = Some(ProbeError::failed(EXITED));
            Health { reason, has_failed: true, ..Health::new(target.interval, now) }
        } else if self.target.interval == target.interval {
            self.health
        } else {
            Health { interval: target.interval.max(RETRY_MIN), next: now, ..self.health }
        }
    }
}

#[derive(Debug, Default)]
struct Prober {
    watched: HashMap<Key, Watched>,
    /// Whether a report has changed since the last call of `publish`.
    has_changes: bool,
    probes: JoinSet<(Key, Search, Result<(), ProbeError>)>,
}

impl Prober {
    /// Replaces the set of applications to probe. Those that remain keep their health and location.
    fn retarget(&mut self, targets: &[Target], now: Instant) {
        self.has_changes = true;

        // First take the applications whose `Key` is unchanged out of the old set. Those that remain in `unmatched` are
        // no longer configured, or have a different kind of health check now.
        let mut unmatched = std::mem::take(&mut self.watched);
        let exact_matches: Vec<Option<Watched>> =
            targets.iter().map(|target| unmatched.remove(&Key::of(target))).collect();

        for ((index, target), known) in targets.iter().enumerate().zip(exact_matches) {
            let key = Key::of(target);
            let spread = (index + 1) as f64 / targets.len() as f64;
            let with_old_check = || unmatched.iter().filter(|(old, _)| old.is_same_app(&key));

            let previous = known.as_ref().or_else(|| with_old_check().next().map(|(_, watched)| watched));
            let search = match previous {
                Some(previous) => previous.search.clone(),
                None => Search { location: location::of_socket(target), listener: None },
            };

            let is_probing = known.as_ref().is_some_and(|known| known.is_probing);
            let health = if let Some(known) = known {
                known.health_for(target, now)
            } else {
                // An application that was up stays up if only its check has changed.
                let was_up = with_old_check().any(|(old, watched)| old.check == Check::None || watched.health.is_up());
                let new = Health::new(target.interval, now);
                if was_up { Health { down_since: None, ..new } } else { new }
            };

            self.watched.insert(key, Watched { target: target.clone(), health, search, is_probing, spread });
        }
    }

    /// Starts the probes that are due, the most overdue first, up to [`PROBES_MAX`]. Returns when the next one is due,
    /// or `None` if the limit is reached or there is nothing to probe.
    fn start_due(&mut self, advertised: Option<IpAddr>, now: Instant) -> Option<Instant> {
        while self.probes.len() < PROBES_MAX {
            let waiting = self.watched.values_mut().filter(|watched| !watched.is_probing);
            let watched = waiting.min_by_key(|watched| watched.health.next)?;
            if watched.health.next > now {
                return Some(watched.health.next);
            }

            watched.is_probing = true;
            let target = watched.target.clone();
            let last = watched.search.clone();
            let limit = watched.health.timeout();
            let is_up = watched.health.is_up();

            self.probes.spawn(async move {
                let key = Key::of(&target);
                let listener = last.listener;

                // Run the probe in its own task, so that a panic counts as a failed probe.
                let result =
                    tokio::spawn(async move { find_and_check(&target, advertised, listener, is_up, limit).await });
                let panicked = |error| (last, Err(ProbeError::failed(format!("the health check panicked: {error}"))));
                let (search, outcome) = result.await.unwrap_or_else(panicked);
                (key, search, outcome)
            });
        }

        None
    }

    fn record(&mut self, key: &Key, search: Search, outcome: Result<(), ProbeError>, now: Instant) {
        let apps_down = self.watched.values().filter(|watched| !watched.health.is_up()).count();
        let Some(watched) = self.watched.get_mut(key) else { return };
        let before = report(watched);
        watched.is_probing = false;

        // If the program's user has once owned the listening socket, keep requiring that, even if this probe has found
        // no socket. A missing socket is otherwise tolerated because a NAT rule may forward the port, but the earlier
        // socket rules that out.
        let last = watched.search.location.take();
        let user = last.as_ref().and_then(|last| last.user).and(watched.target.user);
        let location = search.location.map(|found| Location { user: found.user.or(user), ..found });
        watched.search = Search { location: location.or(last), ..search };

        let outcome = if watched.target.has_exited { Err(ProbeError::failed(EXITED.to_owned())) } else { outcome };
        watched.health.record(outcome, now, watched.spread);
        if !watched.health.is_up() {
            watched.health.next = watched.health.next.max(now + RETRY_SHARE * apps_down as u32);
        }

        self.has_changes |= report(watched) != before;
    }

    fn publish(&mut self, out: &watch::Sender<Arc<Vec<LocalAppReport>>>) {
        if !std::mem::take(&mut self.has_changes) {
            return;
        }

        let mut reports: Vec<_> = self.watched.values().map(report).collect();
        reports.sort_by(|one, other| one.app.cmp(&other.app));
        out.send_if_new(Arc::new(reports));
    }
}

fn report(watched: &Watched) -> LocalAppReport {
    let (state, reason) = match watched.target.check {
        Check::None => (AppState::Ready, None),
        _ => (watched.health.state(), watched.health.reason.as_ref()),
    };
    let has_wrong_status = matches!(reason, Some(ProbeError::WrongStatus(_)));
    let reason = reason.map(|reason| reason.failure().clone());

    let Target { app, address, .. } = &watched.target;
    let location = watched.search.location.clone();
    LocalAppReport { app: app.clone(), address: *address, location, state, reason, has_wrong_status, since: None }
}

/// Runs one health check of an application, with the timeout `limit`. `advertised` is the address to which balancers
/// connect.
///
/// # Errors
/// If the application is unhealthy, or does not respond in time.
pub async fn probe(target: &Target, advertised: Option<IpAddr>, limit: Duration) -> Result<(), ProbeError> {
    find_and_check(target, advertised, None, false, limit).await.1
}

/// Returns where an application listens, or `None` if it does not. `advertised` is the address to which balancers
/// connect, and `limit` the timeout of each connect.
pub async fn locate(target: &Target, advertised: Option<IpAddr>, limit: Duration) -> Option<Location> {
    location::find(target, advertised, &mut None, limit).await.ok()
}

/// Like [`probe`], but also returns where the application listens if it was found, even if it is unhealthy. `listener`
/// is the result of the last search, and `is_up` says whether the application currently counts as up.
async fn find_and_check(
    target: &Target,
    advertised: Option<IpAddr>,
    mut listener: Option<Listener>,
    is_up: bool,
    limit: Duration,
) -> (Search, Result<(), ProbeError>) {
    trace!("started: health check of {}", target.app.name);

    // Keep these results outside of the future `work`, so that they can be returned even if it times out.
    let mut found = None;
    let mut other_address = None;

    let work = async {
        let location = found.insert(location::find(target, advertised, &mut listener, limit / 4).await?);
        if let Some(directory) = &target.directory {
            check_directory(directory).await?;
        }

        // Before an application at a Unix socket comes up, make sure that it speaks HTTP and not, say, FastCGI.
        let is_unix_socket = matches!(location.address, LocalAddress::Unix(_));
        if is_unix_socket && target.app.protocol == Protocol::Http && !is_up {
            // Ignore a timeout: a slow response does not show that the protocol is wrong.
            timeout(limit / 4, check_speaks_http(&target.app, location)).await.unwrap_or(Ok(()))?;
        }

        let Some(port) = target.options.port else { return check(target, location).await };
        let (own, other) = split(target, port);
        check(&own, location).await?;

        // Search for the check port separately: it may be open at a different address, such as only 127.0.0.1.
        let mut last = listener;
        let address = location::find(&other, advertised, &mut last, limit / 4).await?;
        check(&other, other_address.insert(address)).await
    };

    let result = timeout(limit, work).await.unwrap_or_else(|_| {
        let address = other_address.as_ref().or(found.as_ref()).map(|at| &at.address);
        let shown = address.map_or_else(|| format!("port {}", target.app.port), ToString::to_string);
        let query = if target.check == Check::Dns { " to a DNS query" } else { "" };
        Err(ProbeError::TimedOut(format!("no response{query} from {shown} within {} ms", limit.as_millis()).into()))
    });
    (Search { location: found, listener }, result)
}

/// Splits a health check at a separate `port` into two targets. The first tests that the application's own port is
/// open. The second runs the configured check at `port`, with TLS only for an `https` application.
fn split(target: &Target, port: Port) -> (Target, Target) {
    let is_open = if target.app.protocol == Protocol::Udp { Check::Udp } else { Check::Tcp };
    let protocol = if target.app.protocol == Protocol::Https { Protocol::Https } else { Protocol::Http };
    let app = App { port, protocol, ..target.app.clone() };
    (Target { check: is_open, ..target.clone() }, Target { app, socket: None, user: None, ..target.clone() })
}

/// Checks that a directory served with `files` has no PHP scripts at its top level, unless a rule of the application
/// responds to requests for them. Blocks on disk I/O.
///
/// # Errors
/// If there is such a script. The message contains its name and a suggested fix.
pub fn check_php(directory: &Path, app: &App) -> Result<(), Failure> {
    /// Maximum number of directory entries to search for PHP scripts. Overlooking one is safe, because the file server
    /// never sends a script's source.
    const NAMES_MAX: usize = 1000;

    let names =
        std::fs::read_dir(directory).into_iter().flatten().flatten().take(NAMES_MAX).map(|entry| entry.file_name());
    let mut scripts = names.filter_map(|name| {
        let extension = Path::new(&name).extension()?.to_str()?.to_ascii_lowercase();
        PHP_EXTENSIONS.contains(&extension.as_str()).then_some((name, extension))
    });

    // Consider only the path prefixes that map to the top of the directory. Without `strip-path`, an application for
    // `/assets` serves only the subdirectory `assets`.
    let tops = app.paths.iter().filter(|path| path.is_root() || app.settings.strip_path);
    let lacks_rule = |top: &PathPrefix, extension: &str| {
        !app.settings.is_handled_by_balancer(&format!("{}/script.{extension}", top.as_str().trim_end_matches('/')))
    };

    match scripts.find(|(_, extension)| tops.clone().any(|top| lacks_rule(top, extension))) {
        Some((script, extension)) => Err(Failure::new(
            format!("{} has the script {:?}, and `files` runs no PHP", directory.display(), script.to_string_lossy()),
            format!("follow guides/php.md, or add a rule with extensions = [{extension:?}] and respond = 404"),
        )),
        None => Ok(()),
    }
}

/// Checks that this process can list a directory and open its files.
async fn check_directory(directory: &Path) -> Result<(), ProbeError> {
    let path = directory.to_owned();
    let list = move || {
        // Append a dot, so that listing also requires the permission to enter the directory.
        std::fs::read_dir(Resolved::new(&path, Purpose::Publish)?.stable_path().join(".")).map(drop)
    };

    let listed = tokio::task::spawn_blocking(list).await.unwrap_or_else(|panic| Err(panic.into()));
    listed.map_err(|error| {
        let failure = Failure::of(&error).or_fix("let scrimp's user read it");
        ProbeError::failed(failure.context(format!("cannot read the directory {}", directory.display())))
    })
}

/// Fails if the program at `location` accepts connections, but sends no HTTP response. Tries `OPTIONS *` first, and
/// requests a real page only if that fails.
async fn check_speaks_http(app: &App, location: &Location) -> Result<(), ProbeError> {
    let host = &app.probe_host().unwrap_or_else(|| "localhost".to_owned());
    let send = |request: http::request::Builder| async move {
        let request = request.header(HOST, host).header(USER_AGENT, "scrimp-health").body(Full::default());
        let (Ok(stream), Ok(request)) = (peer::connect(location, None).await, request) else { return Ok(()) };
        http_client::send(stream, request).await.map(drop)
    };

    if send(Request::options("*")).await.is_ok() {
        return Ok(());
    }

    send(Request::get("/")).await.map_err(|error| {
        ProbeError::failed(Failure::new(
            format!("{} does not speak HTTP ({error})", location.address),
            "if it speaks FastCGI or uwsgi, as PHP-FPM does, run `scrimp php` or a web server as the program: see guides/php.md",
        ))
    })
}

/// Runs the target's check against `location`, without a timeout.
async fn check(target: &Target, location: &Location) -> Result<(), ProbeError> {
    let address = &location.address;
    let failed = |error: io::Error| {
        // A Unix socket with a full listen queue fails at once with `WouldBlock`. Treat that like a TCP timeout: the
        // application is busy.
        let kind = if error.kind() == io::ErrorKind::WouldBlock { ProbeError::TimedOut } else { ProbeError::Failed };
        kind(Failure::of(&error).context(format!("cannot connect to {address}")))
    };

    let has_path = matches!(target.app.protocol, Protocol::Http | Protocol::Https);
    match (&target.check, address) {
        (Check::None, _) => Ok(()),
        (Check::Udp | Check::Dns, LocalAddress::Ip(ip)) => probe_udp(*ip, target).await,
        (Check::Http { path }, _) if has_path => {
            check_path(peer::connect(location, None).await.map_err(failed)?, target, address, path).await
        }
        (_, LocalAddress::Ip(ip)) => test_connect(*ip).await.map_err(failed),
        (_, LocalAddress::Unix(_)) => peer::connect(location, None).await.map(drop).map_err(failed),
    }
}

/// Requests `path` over a new connection, with TLS if the application speaks it.
async fn check_path(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    target: &Target,
    address: &LocalAddress,
    path: &str,
) -> Result<(), ProbeError> {
    if target.app.protocol != Protocol::Https {
        return get(stream, target, address, path).await;
    }

    let name = target.app.probe_host().unwrap_or_else(|| match address {
        LocalAddress::Ip(address) => address.ip().to_string(),
        LocalAddress::Unix(_) => "localhost".to_owned(),
    });

    let stream = tls_client::connect(stream, &name).await;
    let failed = |error| ProbeError::failed(format!("the TLS handshake with {address} failed: {error}"));
    get(stream.map_err(failed)?, target, address, path).await
}

async fn probe_udp(address: SocketAddr, target: &Target) -> Result<(), ProbeError> {
    // Look for the socket only at a local address. Any other belongs to a container, whose sockets this machine does
    // not list.
    if is_local(address.ip()) && !udp::is_bound(address).unwrap_or(true) {
        return Err(udp::not_bound(address.port()));
    }

    if target.check == Check::Udp {
        return Ok(());
    }

    let failed = |error| ProbeError::failed(format!("no answer to a DNS query at {address}: {error}"));
    udp::query_dns(address).await.map_err(failed)
}

async fn get(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    target: &Target,
    address: &LocalAddress,
    path: &str,
) -> Result<(), ProbeError> {
    // Redact the query, which may contain a token: error messages go to the log and to the balancers.
    let shown = redact::url(path);
    let request = Request::get(path)
        // Send one of the application's domains, because many applications reject requests for other hosts.
        .header(HOST, target.app.probe_host().unwrap_or_else(|| address.host()))
        .header("x-forwarded-proto", "https")
        .header(USER_AGENT, "scrimp-health")
        .header(CONNECTION, "close")
        .body(Full::default())
        .map_err(|error| ProbeError::failed(format!("the path {shown:?} of the health check is not valid: {error}")))?;

    let response = http_client::send(stream, request).await;
    let response = response.map_err(|error| ProbeError::failed(format!("GET {shown} at {address} failed: {error}")))?;

    target
        .options
        .check_status(response.status())
        .map_err(|problem| ProbeError::WrongStatus(format!("GET {shown} at {address} {problem}").into()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use socket2::SockRef;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpSocket};
    use tokio::time::sleep;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(2);

    fn fail() -> Result<(), ProbeError> {
        Err(ProbeError::failed("refused".to_owned()))
    }

    fn up(now: Instant) -> Health {
        let mut health = Health::new(INTERVAL, now);
        health.record(Ok(()), now, 1.0);
        health
    }

    #[test]
    fn one_success_brings_up_two_failures_take_down() {
        let now = Instant::now();
        let mut health = Health::new(INTERVAL, now);
        assert!(!health.is_up() && health.next == now);

        health.record(Ok(()), now, 1.0);
        assert!(health.is_up() && health.reason.is_none());

        health.record(fail(), now, 1.0);
        assert!(health.is_up(), "one failure does not take it down");
        health.record(Ok(()), now, 1.0);
        health.record(fail(), now, 1.0);
        assert!(health.is_up(), "the success between them resets the count");

        health.record(fail(), now, 1.0);
        assert!(!health.is_up());
        assert_eq!(health.reason, Some(ProbeError::failed("refused")));

        health.record(Ok(()), now, 1.0);
        assert!(health.is_up() && health.reason.is_none());
    }

    #[test]
    fn an_application_that_starts_is_probed_often_and_then_less_often() {
        let start = Instant::now();
        let mut health = Health::new(INTERVAL, start);
        let mut now = start;
        let mut probes = 0;

        while now < start + Duration::from_secs(60) {
            health.record(fail(), now, 1.0);
            let wait = health.next - now;
            assert!((RETRY_MIN..=RETRY_MAX).contains(&wait), "{wait:?}");
            assert!(wait <= RETRY_MIN.max((now - start) / 5), "{wait:?} after {:?}", now - start);

            now = health.next;
            probes += 1;
        }

        assert!((30..60).contains(&probes), "{probes}");
    }

    #[test]
    fn application_is_busy_while_probes_only_time_out() {
        let state_after = |outcomes: &[Result<(), ProbeError>]| {
            let mut health = Health::new(INTERVAL, Instant::now());
            for outcome in outcomes {
                health.record(outcome.clone(), Instant::now(), 1.0);
            }
            health.state()
        };
        let late = || Err(ProbeError::TimedOut("late".into()));

        assert_eq!(state_after(&[]), AppState::Starting);
        assert_eq!(state_after(&[late()]), AppState::Busy);
        assert_eq!(state_after(&[Ok(()), late()]), AppState::Ready);
        assert_eq!(state_after(&[fail(), Ok(()), late(), late()]), AppState::Busy);
        assert_eq!(state_after(&[Ok(()), fail(), late()]), AppState::Starting);
        assert_eq!(state_after(&[Ok(()), late(), late(), fail(), late()]), AppState::Starting);
    }

    #[test]
    fn failure_is_followed_by_a_quick_probe() {
        let now = Instant::now();
        let mut health = up(now);
        health.record(fail(), now, 1.0);

        assert_eq!(health.next, now + RECHECK_AFTER);
        health.record(fail(), now, 1.0);
        assert_eq!(health.next, now + RETRY_MIN);
    }

    #[test]
    fn probes_spread_over_the_interval() {
        let now = Instant::now();
        let at = |spread| {
            let mut health = Health::new(INTERVAL, now);
            health.record(Ok(()), now, spread);
            let first = health.next - now;
            health.record(Ok(()), now + first, spread);
            (first, health.next - now - first)
        };

        assert_eq!(at(0.25), (INTERVAL / 4, INTERVAL));
        assert_eq!(at(0.5), (INTERVAL / 2, INTERVAL));
        assert_eq!(at(0.0).0, RETRY_MIN);
    }

    fn target(name: &str, port: u16, check: Check) -> Target {
        let app = App {
            domains: vec!["*.example.com".parse().unwrap(), "www.example.com".parse().unwrap()],
            ..App::new(name.parse().unwrap(), Protocol::Http, Port::new(port).unwrap(), Port::new(80).unwrap())
        };
        Target {
            has_auto_port: false,
            user: None,
            has_exited: false,
            app,
            address: None,
            socket: None,
            directory: None,
            check,
            options: CheckOptions::default(),
            interval: Duration::from_millis(200),
        }
    }

    fn http(path: &str) -> Check {
        Check::Http { path: path.to_owned() }
    }

    /// Starts a server that responds to every request with `status`, which may change. Returns its port and the
    /// requests.
    async fn server(status: Arc<AtomicUsize>) -> (u16, Arc<Mutex<Vec<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let kept = Arc::clone(&requests);

        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut bytes = vec![0; 4096];
                let length = stream.read(&mut bytes).await.unwrap_or(0);
                kept.lock().unwrap().push(String::from_utf8_lossy(&bytes[..length]).into_owned());

                let status = status.load(Ordering::SeqCst);
                let response = format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\nset-cookie: a\r\n\r\n");
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });

        (port, requests)
    }

    type Reports = watch::Receiver<Arc<Vec<LocalAppReport>>>;

    fn start(targets: Vec<Target>) -> (watch::Sender<Arc<Vec<Target>>>, Reports, CancellationToken) {
        let (send_targets, targets) = watch::channel(Arc::new(targets));
        let (send, reports) = watch::channel(Arc::default());
        let shutdown = CancellationToken::new();
        tokio::spawn(run(targets, || None, send, shutdown.clone()));
        (send_targets, reports, shutdown)
    }

    async fn until(reports: &mut Reports, what: &str, wanted: impl Fn(&[LocalAppReport]) -> bool) {
        let waiting = reports.wait_for(|reports| wanted(reports));
        let found = timeout(Duration::from_secs(20), waiting).await.map(drop);
        assert!(found.is_ok(), "{what}: {:?}", reports.get());
    }

    #[tokio::test]
    async fn application_is_reported_up_and_down() {
        let status = Arc::new(AtomicUsize::new(503));
        let (port, requests) = server(Arc::clone(&status)).await;
        let (_targets, mut reports, _) = start(vec![target("web", port, http("/up?x=1"))]);
        let has_reason = |what: &'static str| {
            move |reports: &[LocalAppReport]| {
                reports[..]
                    .first()
                    .is_some_and(|report| report.reason.as_ref().is_some_and(|r| r.to_string().contains(what)))
            }
        };

        until(&mut reports, "status 503 is the reason", has_reason("returns 503")).await;

        status.store(302, Ordering::SeqCst);
        until(&mut reports, "a redirect counts as up", |reports| reports[0].state == AppState::Ready).await;

        let count = requests.lock().unwrap().len();
        let start = Instant::now();
        while requests.lock().unwrap().len() < count + 3 {
            assert!(start.elapsed() < Duration::from_secs(20), "no further probes within 20 s");
            sleep(Duration::from_millis(10)).await;
        }
        assert!(!reports.has_changed().unwrap(), "an unchanged report was published again");

        status.store(404, Ordering::SeqCst);
        until(&mut reports, "status 404 is the reason", has_reason("returns 404")).await;
        assert_eq!(reports.get()[0].state, AppState::Starting);

        let request = requests.lock().unwrap()[0].to_ascii_lowercase();
        for line in
            ["get /up?x=1 http/1.1", "host: www.example.com", "x-forwarded-proto: https", "user-agent: scrimp-health"]
        {
            assert!(request.contains(&format!("{line}\r\n")), "{request}");
        }
    }

    #[tokio::test]
    async fn failed_probe_names_its_reason() {
        // A socket that does not listen refuses connections, and keeps other tests from taking its port.
        let refusing = TcpSocket::new_v4().unwrap();
        refusing.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let closed = refusing.local_addr().unwrap().port();
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent_port = silent.local_addr().unwrap().port();

        let limit = Duration::from_secs(20);
        let reason = |target: Target| async move { probe(&target, None, limit).await.unwrap_err().to_string() };

        assert!(reason(target("a", closed, Check::Tcp)).await.contains("refused"));
        let late = probe(&target("a", silent_port, http("/")), None, Duration::from_millis(200)).await;
        assert_matches!(late, Err(ProbeError::TimedOut(text)) if text.to_string().contains("no response"));
        assert!(reason(target("a", silent_port, http("no path"))).await.contains("not valid"));
        assert_eq!(probe(&target("a", silent_port, Check::Tcp), None, limit).await, Ok(()));
    }

    #[tokio::test]
    async fn application_is_found_at_the_own_address_or_on_loopback() {
        let limit = Duration::from_secs(20);
        let advertised = Some(IpAddr::from([127, 0, 0, 2]));

        for (bound, configured, expected, is_local_only) in [
            ("127.0.0.1", None, "127.0.0.1", true),
            ("127.0.0.2", None, "127.0.0.2", false),
            ("0.0.0.0", None, "127.0.0.2", false),
            ("0.0.0.0", Some("127.0.0.1"), "127.0.0.1", true),
            ("0.0.0.0", Some("127.0.0.2"), "127.0.0.2", false),
        ] {
            // Pick a port below the kernel's ephemeral range (from 32,768), so that no other test has the same port at
            // another address.
            let bind = |port| std::net::TcpListener::bind((bound, port)).ok();
            let listener = (0..100).find_map(|_| bind(fastrand::u16(5000..10_000))).unwrap();
            let port = listener.local_addr().unwrap().port();

            let target = Target { address: configured.map(|ip| ip.parse().unwrap()), ..target("a", port, Check::Tcp) };
            let address = LocalAddress::Ip(SocketAddr::new(expected.parse().unwrap(), port));

            let (search, outcome) = find_and_check(&target, advertised, None, false, limit).await;
            assert_eq!(
                (search.location, outcome),
                (Some(Location { address, is_local_only, user: None, source: None }), Ok(())),
                "{bound}"
            );

            // Shut the socket down instead of dropping it. That also closes the file descriptor inherited by a child
            // process that another test has just forked.
            SockRef::from(&listener).shutdown(std::net::Shutdown::Both).unwrap();
            let error = probe(&target, advertised, limit).await.unwrap_err().to_string();
            assert!(error.contains("refused"), "{error}");
        }
    }

    #[tokio::test]
    async fn application_does_not_notice_a_connect_test() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for _ in 0..10 {
            test_connect(listener.local_addr().unwrap()).await.unwrap();
        }

        // Tolerate a few connections that reach the listener. On a busy machine, the kernel's delayed ACK may complete
        // the handshake before `test_connect` resets the connection.
        let mut noticed = 0;
        while timeout(Duration::from_millis(100), listener.accept()).await.is_ok() {
            noticed += 1;
        }
        assert!(noticed < 5, "{noticed} of 10");
    }

    #[tokio::test]
    async fn endless_response_head_is_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();

        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n").await;
            while stream.write_all(b"x-filler: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa\r\n").await.is_ok() {}
        });

        let error = probe(&target("a", port, http("/")), None, Duration::from_secs(10)).await.unwrap_err();
        assert!(error.to_string().contains("failed"), "{error}");
    }

    #[tokio::test]
    async fn health_survives_a_change_of_targets() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (targets, mut reports, _) = start(vec![target("web", port, Check::Tcp)]);
        until(&mut reports, "up", |reports| reports.first().is_some_and(|r| r.state == AppState::Ready)).await;

        let mut changed = target("web", port, Check::Tcp);
        changed.app.domains.clear();
        let more = target("more", port, Check::None);
        targets.send_replace(Arc::new(vec![changed.clone(), more]));
        reports.changed().await.unwrap();

        let now = reports.get_and_update();
        assert_eq!(now.len(), 2);
        assert_eq!(
            (&now[0].app.name, now[0].state),
            (&"more".parse().unwrap(), AppState::Ready),
            "not sorted, or an unchecked application is not ready"
        );
        assert_eq!(
            (&now[1].app, now[1].state),
            (&changed.app, AppState::Ready),
            "a change of domains took the application down"
        );
    }

    #[tokio::test]
    async fn number_of_concurrent_probes_is_limited() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let open = Arc::new(AtomicUsize::new(0));
        let most = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&open);
        let peak = Arc::clone(&most);
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let open = Arc::clone(&counted);
                peak.fetch_max(open.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                tokio::spawn(async move {
                    let _ = stream.read(&mut [0; 1024]).await;
                    sleep(Duration::from_millis(20)).await;
                    // Decrement the count of open probes before responding, because the next probe can start right
                    // after the response.
                    open.fetch_sub(1, Ordering::SeqCst);
                    let _ = stream.write_all(b"HTTP/1.1 204 X\r\n\r\n").await;
                });
            }
        });

        // The interval also limits the probe timeout, so make it long enough for a busy machine. A fixed address avoids
        // the connect tests that search for the application, which the server could count as probes.
        let address = Some(IpAddr::from([127, 0, 0, 1]));
        let slow = |target| Target { interval: Duration::from_secs(5), address, ..target };
        let targets = (0..200).map(|i| slow(target(&format!("a{i}"), port, http("/")))).collect();
        let (_targets, mut reports, _) = start(targets);

        let all_up =
            |reports: &[LocalAppReport]| reports.len() == 200 && reports.iter().all(|r| r.state == AppState::Ready);
        until(&mut reports, "all applications are up", all_up).await;

        let most = most.load(Ordering::SeqCst);
        assert!((2..=32).contains(&most), "{most} probes at the same time");
    }
}
