//! The proxy: accepts clients, and forwards their connections and requests to backends.
//!
//! The manager opens and closes listen ports, and publishes pools and ports to the workers. Each worker is a thread
//! with its own runtime. A connection stays on the worker that has accepted it. Workers share only listening sockets,
//! counters, limits and the pools.
//!
//! | module | purpose |
//! |---|---|
//! | `listen` | opens and closes listen ports |
//! | `server` | accepts clients, and speaks HTTP/1 and HTTP/2 with them |
//! | `forward` | the life of an HTTP request, step by step; start reading here |
//! | `cache` | cached responses |
//! | `rules` | the rules of the balancer, such as the HTTPS redirect, and those of applications, such as `max-body` |
//! | `access` | the IP allowlist of an application, for all protocols |
//! | `upstream` | connections to backends |
//! | `tcp`, `udp` | applications that speak no HTTP |
//! | `http`, `http2`, `tls` | the protocols, for both sides |
//! | `limit`, `log`, `io` | resource limits, the request and failure logs, sockets and buffers |

mod access;
mod cache;
mod forward;
mod http;
mod http2;
mod io;
mod limit;
mod listen;
mod log;
mod rules;
mod server;
mod shared;
mod tcp;
pub mod tls;
mod udp;
mod upstream;
mod worker;

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::thread::{JoinHandle, available_parallelism};
use std::time::Duration;

use anyhow::Context;
#[cfg(feature = "testing")]
pub use http::testing;
use scrimp_model::certificate::Managed;
use scrimp_model::proxy_settings as settings;
use scrimp_pools::pool::Pools;
use scrimp_report::balancers::BalancerState;
use scrimp_report::{ListenReport, ProxyCounters};
use scrimp_sys::inherited::PassedSocket;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::Tunnels;
pub use settings::{Config, Https, Limits, OnRemoval, RequestLog, RequestLogFormat, TemporaryFiles, Timeouts};
use shared::Shared;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::WaitForCancellationFutureOwned;

pub use crate::cache::Revocations;
#[cfg(feature = "testing")]
pub use crate::io::proxy_protocol::check as check_proxy_protocol;
use crate::limit::memory;
use crate::listen::manager;
pub use crate::listen::probe::PortProbe;
use crate::log::requests;
use crate::server::pressure;
pub use crate::upstream::connect::Connector;

/// Minimum time for which a draining proxy keeps accepting new clients.
const ACCEPT_MIN: Duration = Duration::from_secs(1);

/// Minimum time that connections accepted during a drain get to finish.
const LATE_MIN: Duration = Duration::from_secs(5);

/// Maximum time for writing the last lines of the request log.
const LOG_MAX: Duration = Duration::from_secs(1);

/// The running proxy. Dropping it closes all connections immediately; [`Proxy::drain`] lets them finish first.
#[derive(Debug)]
pub struct Proxy {
    shared: Arc<Shared>,
    listeners: watch::Receiver<Arc<Vec<ListenReport>>>,
    sockets: watch::Receiver<listen::Sockets>,
    workers: Vec<JoinHandle<()>>,
    /// The task that writes the request log until the workers have exited.
    request_log: tokio::task::JoinHandle<()>,
}

impl Proxy {
    /// Starts the workers and the task that follows the pools. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if a certificate is invalid, or the thread or runtime of a worker cannot be created.
    pub fn start(
        config: Config,
        pools: watch::Receiver<Arc<Pools>>,
        managed: watch::Receiver<Arc<Managed>>,
        state: watch::Receiver<Arc<BalancerState>>,
        tunnels: Arc<Tunnels>,
        revocations: Revocations,
        counters: Arc<ProxyCounters>,
    ) -> anyhow::Result<Self> {
        let worker_count = match config.workers {
            0 => available_parallelism().map_or(1, NonZeroUsize::get),
            count => count,
        };
        let shared = Arc::new(Shared::new(config, worker_count, state, tunnels, revocations, counters)?);

        let (manager, output) = manager::Manager::new(Arc::clone(&shared), worker_count, pools, managed);
        let (queue, batches) = requests::queue();
        let workers = (0..worker_count)
            .map(|index| server::spawn(index, &shared, output.pools.clone(), output.sockets.clone(), queue.clone()))
            .collect::<anyhow::Result<Vec<_>>>()
            .context("cannot start the proxy's workers")
            .inspect_err(|_| shared.stop.cancel())?;

        shared.spawn(manager.run());
        shared.spawn(pressure::run(Arc::clone(&shared)));
        shared.spawn({
            let reporting = shared.stop.clone().run_until_cancelled_owned(shared.temporary_files.report_failures());
            async move { reporting.await.unwrap_or_default() }
        });

        let logging = Arc::clone(&shared);
        shared.spawn(async move { logging.failures.run(logging.stop.clone()).await });
        let request_log = shared.spawn(requests::write_all(batches, Arc::clone(&shared.counters)));

        Ok(Self { shared, listeners: output.reports, sockets: output.sockets, workers, request_log })
    }

    /// Returns a watch of all listen ports, with the addresses on which each is open, or the reason why it is not.
    #[must_use]
    pub fn listeners(&self) -> watch::Receiver<Arc<Vec<ListenReport>>> {
        self.listeners.clone()
    }

    /// Returns a handle that tests connections to backends.
    #[must_use]
    pub fn connector(&self) -> Connector {
        Connector(Arc::clone(&self.shared))
    }

    /// Returns a handle that tests whether this proxy could open further listen ports.
    #[must_use]
    pub fn port_probe(&self) -> PortProbe {
        PortProbe(Arc::downgrade(&self.shared))
    }

    /// Returns a future that is ready when a worker or another task of the proxy has exited. Unless the proxy was
    /// drained or dropped, that means a panic, and some clients are no longer served.
    pub fn stopped(&self) -> WaitForCancellationFutureOwned {
        self.shared.stopped.clone().cancelled_owned()
    }

    /// Loads the certificates in `config`: those that clients are shown, and the CAs for verifying backends. They apply
    /// to new handshakes; open connections are not affected.
    ///
    /// # Errors
    /// Fails if a certificate is invalid. The current certificates then stay in use.
    pub fn reload_certificates(&self, config: &Config) -> Result<(), tls::TlsError> {
        self.shared.tls.reload(config)?;
        self.shared.reconfigured.notify_one();
        Ok(())
    }

    /// Applies settings while running. Open connections and requests may keep the timeouts with which they began.
    /// Changes of the addresses to bind and the number of workers are ignored.
    pub fn reconfigure(&self, config: Config) {
        let old = self.shared.config.load_full();
        let memory = memory::limit(&config.limits);
        self.shared.memory.set_limit(memory);
        self.shared.cache.set_limit(config.limits.cache);
        self.shared.admission.set_limits(&config.limits, memory);

        self.shared.config.store(Arc::new(Config { bind: old.bind.clone(), workers: old.workers, ..config }));
        self.shared.reconfigured.notify_one();
    }

    /// Returns duplicates of all listening sockets, for the process that replaces this one.
    ///
    /// # Errors
    /// Fails if no file descriptor is available.
    pub fn sockets(&self) -> std::io::Result<Vec<PassedSocket>> {
        let sockets = self.sockets.get();
        let copies: Vec<Vec<PassedSocket>> =
            sockets.iter().map(listen::ListenSocket::copy).collect::<std::io::Result<_>>()?;
        Ok(copies.into_iter().flatten().collect())
    }

    /// Returns a function that notifies open connections that the drain state of a backend has changed. It is needed
    /// during [`Proxy::finish`], when the proxy no longer follows the pools.
    pub fn drain_notifier(&self) -> impl Fn() + Send + use<> {
        let loads_updated = self.shared.loads_updated.clone();
        move || loads_updated.send_replace(())
    }

    /// Returns the switch for a balancer that is leaving. While it is on, HTTP connections close after their next
    /// response, and idle ones after 1 s, so that their clients reconnect. Streams, TCP and UDP are not affected.
    #[must_use]
    pub fn leaving(&self) -> watch::Sender<bool> {
        self.shared.leaving.clone()
    }

    /// Stops the proxy while another process accepts clients from the same sockets. Each connection closes after its
    /// next response, and UDP flows after 5 s. Returns how many connections were still open after `deadline`, and were
    /// cut.
    pub async fn finish(mut self, deadline: Duration) -> usize {
        self.shared.replaced_at.get_or_init(Instant::now);
        self.shared.draining.cancel();
        self.shared.closing.cancel();

        // Give the workers time to notice that they must stop accepting, before waiting for their connections.
        sleep(ACCEPT_MIN).await;
        let _ = timeout(deadline, self.shared.admission.all_closed()).await;

        let cut = self.shared.admission.open();
        self.stop_workers().await;
        cut
    }

    /// Shuts the proxy down gracefully, without losing requests. Returns how many connections had to be cut.
    ///
    /// 1. Each connection closes after its next response, but new ones are still accepted. This lasts until the
    ///    connections that were open at the start have closed, or until `deadline`. It lasts at least 1 s, so that
    ///    other nodes notice that this balancer is leaving.
    /// 2. The listen ports close. Connections that were accepted in step 1 have until `deadline` too, but at least 5 s.
    ///
    /// A UDP flow is finished 1 s after its client's last datagram. Streams and idle TCP connections close after their
    /// `drain-grace`.
    pub async fn drain(mut self, deadline: Duration) -> usize {
        let admission = &self.shared.admission;
        let began = Instant::now();

        admission.begin_drain();
        self.shared.draining.cancel();
        let _ = timeout(deadline, async { tokio::join!(admission.early_closed(), sleep(ACCEPT_MIN)) }).await;

        self.shared.closing.cancel();
        let _ = self.listeners.wait_for(|reports| reports.is_empty()).await;

        let remaining = deadline.saturating_sub(began.elapsed()).max(LATE_MIN);
        let _ = timeout(remaining, admission.late_closed()).await;

        let cut = admission.open();
        self.stop_workers().await;
        cut
    }

    /// Stops the workers, and waits for the last lines of the request log.
    async fn stop_workers(&mut self) {
        self.shared.stop.cancel();
        let workers = std::mem::take(&mut self.workers);

        // Join the threads on the blocking pool: they exit soon, but waiting here would block this runtime.
        let joining = tokio::task::spawn_blocking(move || {
            for worker in workers {
                let _ = worker.join();
            }
        });
        let _ = joining.await;

        let _ = timeout(LOG_MAX, &mut self.request_log).await;
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.stop.cancel();
    }
}
