//! State shared by all workers and the manager of the listen ports.

use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use scrimp_report::ProxyCounters;
use scrimp_report::balancers::BalancerState;
use scrimp_tunnel::Tunnels;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cache::{Cache, Revocations};
use crate::limit::admission::Admission;
use crate::limit::logins::Logins;
use crate::limit::memory::{self, Budget};
use crate::limit::rates::Rates;
use crate::limit::temporary_file::Usage;
use crate::log::failures::FailureLog;
use crate::rules::Turns;
use crate::settings::Config;
use crate::tls;

/// The state that the manager and all workers share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) config: ArcSwap<Config>,
    pub(super) counters: Arc<ProxyCounters>,
    pub(super) tls: tls::Tls,
    pub(super) tunnels: Arc<Tunnels>,
    /// The state of this balancer, from which the proxy responds to readiness checks over HTTP.
    pub(super) state: watch::Receiver<Arc<BalancerState>>,
    pub(super) failures: FailureLog,
    /// Notified when the settings have changed.
    pub(super) reconfigured: Notify,
    pub(super) admission: Arc<Admission>,
    pub(super) memory: Arc<Budget>,
    pub(super) cache: Arc<Cache>,
    pub(super) rates: Rates,
    pub(super) logins: Arc<Logins>,
    pub(super) login_turns: Turns,
    pub(super) temporary_files: Arc<Usage>,
    /// Number of queued requests that wait for a backend.
    pub(super) held_requests: AtomicUsize,
    /// Addresses of the open TCP listen ports.
    pub(super) listening: ArcSwap<Vec<SocketAddr>>,
    /// Addresses of the open UDP listen ports.
    pub(super) listening_udp: ArcSwap<Vec<SocketAddr>>,
    /// Signals that new pools were published, and that each backend's `Load` (its counters and health) was updated to
    /// match.
    pub(super) loads_updated: watch::Sender<()>,
    /// Whether the balancer is being taken out of service, so that each connection closes after its next response.
    /// Unlike the shutdown that `draining` signals, this can be undone.
    pub(super) leaving: watch::Sender<bool>,
    /// Cancelled when the graceful shutdown (drain) begins: each connection closes after its next response. New
    /// connections are still accepted.
    pub(super) draining: CancellationToken,
    /// Cancelled when the listen ports close.
    pub(super) closing: CancellationToken,
    /// When a new process has taken over the listen ports, in an upgrade. It is set before `closing` is cancelled.
    pub(super) replaced_at: OnceLock<Instant>,
    /// Cancelled when all workers and tasks must stop immediately.
    pub(super) stop: CancellationToken,
    /// Cancelled when a worker or another task of the proxy has exited, since each holds a drop guard of this token.
    pub(super) stopped: CancellationToken,
}

impl Shared {
    /// Creates the state of a proxy with `worker_count` workers.
    ///
    /// # Errors
    /// Fails if a certificate is invalid, or the verification of passwords cannot be set up.
    pub(super) fn new(
        config: Config,
        worker_count: usize,
        state: watch::Receiver<Arc<BalancerState>>,
        tunnels: Arc<Tunnels>,
        revocations: Revocations,
        counters: Arc<ProxyCounters>,
    ) -> anyhow::Result<Self> {
        let memory = memory::limit(&config.limits);
        let budget = Budget::new(memory, &counters);

        Ok(Self {
            tls: tls::Tls::new(&config)?,
            tunnels,
            state,
            failures: FailureLog::default(),
            reconfigured: Notify::new(),
            admission: Arc::new(Admission::new(&config.limits, memory, worker_count)),
            cache: Cache::new(&budget, config.limits.cache, revocations),
            memory: budget,
            rates: Rates::new(Instant::now().into()),
            logins: Logins::new()?,
            login_turns: Turns::default(),
            temporary_files: Arc::default(),
            held_requests: AtomicUsize::new(0),
            config: ArcSwap::from_pointee(config),
            counters,
            listening: ArcSwap::default(),
            listening_udp: ArcSwap::default(),
            loads_updated: watch::Sender::new(()),
            leaving: watch::Sender::new(false),
            draining: CancellationToken::new(),
            closing: CancellationToken::new(),
            replaced_at: OnceLock::new(),
            stop: CancellationToken::new(),
            stopped: CancellationToken::new(),
        })
    }

    /// Spawns a task that the proxy needs for as long as it runs. When the task exits or panics, `stopped` is
    /// cancelled.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        let guard = self.stopped.clone().drop_guard();
        tokio::spawn(async move {
            task.await;
            drop(guard);
        })
    }
}
