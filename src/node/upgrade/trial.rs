//! Trial connections of a balancer's upgrade, which take the same path to each backend as its requests do.
//!
//! The old process tries each backend once, to find those that it really serves. The new process repeats its trials
//! until they succeed. [`check`](super::check) compares the results.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, stream};
use scrimp_model::app::Protocol;
use scrimp_model::tunnel::TunnelTarget;
use scrimp_proxy::Connector;
use scrimp_sys::probe::test_connect;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::Tunnels;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::check::{Outcome, Outcomes, Target};

/// Timeout of one connect, in addition to [`ROUND_TRIPS`].
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Round trips of a connect through the tunnel: up to 4 for a new tunnel connection, and 2 for the application's TLS.
const ROUND_TRIPS: u32 = 6;

/// Time after which the old process starts the new one, even if some of its own trials have not ended.
const OLD_PROCESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before the new process repeats a trial that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of concurrent trials, each of which takes a file descriptor.
const CONCURRENT_MAX: usize = 32;

/// Opens the trial connections.
pub(crate) struct Trials {
    /// `None` in generate mode.
    pub(crate) proxy: Option<Connector>,
    pub(crate) tunnels: Arc<Tunnels>,
}

impl Trials {
    /// Tries each of the `targets` once, and returns the outcomes. A trial that has not ended after 3 s has none.
    pub(crate) async fn run_once(&self, targets: Vec<Target>) -> Outcomes {
        let trial = async |target: Target| (target.backend.key(), self.attempt(&target).await);
        let outcomes = stream::iter(targets).map(trial).buffer_unordered(CONCURRENT_MAX);
        outcomes.take_until(sleep(OLD_PROCESS_TIMEOUT)).collect().await
    }

    /// Tries each target that appears in `targets` until it works, and publishes the latest `outcomes`. Clears them, and
    /// returns, when the sender of `targets` is dropped.
    pub(crate) async fn run(&self, mut targets: watch::Receiver<Vec<Target>>, outcomes: watch::Sender<Outcomes>) {
        let slots = Semaphore::new(CONCURRENT_MAX);
        let mut started = HashSet::new();
        let mut running = FuturesUnordered::new();

        loop {
            tokio::select! {
                changed = targets.changed() => if changed.is_err() { break },
                Some(()) = running.next() => continue,
            }

            for target in targets.get_and_update() {
                if started.insert(target.backend.key()) {
                    running.push(self.repeat(target, &slots, &outcomes));
                }
            }
        }

        outcomes.send_if_modified(|all| !std::mem::take(all).is_empty());
    }

    async fn repeat(&self, target: Target, slots: &Semaphore, outcomes: &watch::Sender<Outcomes>) {
        loop {
            let slot = slots.acquire().await;
            let outcome = self.attempt(&target).await;
            drop(slot);

            let is_final = matches!(outcome, Outcome::Works | Outcome::NeedsTunnel);
            outcomes.send_if_modified(|all| all.insert(target.backend.key(), outcome.clone()) != Some(outcome));
            if is_final {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Connects once. After a failure, it finds out whether the application or the path is at fault.
    async fn attempt(&self, target: &Target) -> Outcome {
        let backend = &target.backend;
        let Err(error) = self.within_timeout(backend.tunnel.as_deref(), self.connect(target)).await else {
            return Outcome::Works;
        };

        match error.kind() {
            io::ErrorKind::InvalidData => return Outcome::TlsFails(error.to_string()),
            io::ErrorKind::Unsupported => return Outcome::Incompatible(error.to_string()),
            _ => {}
        }
        if let Some(fallback) = &target.fallback
            && self.probe(fallback).await.is_ok()
        {
            return Outcome::NeedsTunnel;
        }

        // A probe needs nothing of the backend's scrimp except a connect, so it fails only if the application does. A
        // hung application passes the probe, but does not respond to a TLS handshake.
        let Some(tunnel) = &backend.tunnel else { return Outcome::AppFails(error.to_string()) };
        let is_app_at_fault = match self.probe(tunnel).await {
            Ok(()) => backend.protocol.is_tls() && error.kind() == io::ErrorKind::TimedOut,
            Err(error) => matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::TimedOut),
        };
        if is_app_at_fault { Outcome::AppFails(error.to_string()) } else { Outcome::PathFails(error.to_string()) }
    }

    /// Connects as the part does that serves the backend's clients: the proxy, the broker of internal applications, or
    /// nginx and HAProxy.
    async fn connect(&self, Target { backend, host, is_internal, .. }: &Target) -> io::Result<()> {
        let is_udp = backend.protocol == Protocol::Udp;
        match (&self.proxy, &backend.tunnel) {
            (Some(proxy), _) if !is_udp && !is_internal => proxy.test(backend, host.as_deref()).await,
            (_, Some(tunnel)) => {
                // Close cleanly, or else the application would get a reset.
                let _ = self.tunnels.open(tunnel).await?.shutdown().await;
                Ok(())
            }
            // UDP has no connection to test.
            (_, None) if is_udp => Ok(()),
            (_, None) => test_connect(backend.address).await,
        }
    }

    async fn probe(&self, tunnel: &TunnelTarget) -> io::Result<()> {
        self.within_timeout(Some(tunnel), self.tunnels.probe(tunnel)).await
    }

    async fn within_timeout(
        &self,
        tunnel: Option<&TunnelTarget>,
        connect: impl Future<Output = io::Result<()>>,
    ) -> io::Result<()> {
        let round_trip = tunnel.map_or_default(|tunnel| self.tunnels.round_trip(tunnel.node));
        timeout(CONNECT_TIMEOUT + ROUND_TRIPS * round_trip, connect).await?
    }
}
