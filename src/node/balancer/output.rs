//! The part that serves the pools: the proxy, or the generator of nginx's or HAProxy's configuration.

use std::io;
use std::sync::Arc;

use scrimp_config::Config;
use scrimp_generate::ready_path::Responder;
use scrimp_generate::{Generator, Template};
use scrimp_model::Failure;
use scrimp_model::certificate::Managed;
use scrimp_model::pool::Pools;
use scrimp_offer::DRAIN_TIMEOUT;
use scrimp_proxy::Proxy;
use scrimp_report::balancers::BalancerState;
use scrimp_report::{GenerateCounters, GenerateReport, ProxyCounters};
use scrimp_seed::KnownMembers;
use scrimp_sys::inherited::PassedSocket;
use scrimp_tunnel::Tunnels;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tracing::warn;

use crate::upgrade::FINISH_TIMEOUT;

/// The proxy or the generator, checked and not yet running.
pub(super) enum Output {
    Proxy,
    Generate(Box<Generator>, Arc<GenerateCounters>),
}

/// The running proxy or generator.
pub(super) enum Running {
    Proxy(Proxy),
    Generate(Box<Generating>),
}

pub(super) struct Generating {
    pools: watch::Receiver<Arc<Pools>>,
    managed: watch::Receiver<Arc<Managed>>,
    report: watch::Sender<Arc<GenerateReport>>,
    counters: Arc<GenerateCounters>,
    /// See [`Generator::files_hash`].
    files_hash: u64,
    /// The template in use. Only a reload reads its file again.
    template: Template,
    stop: CancellationToken,
    /// Cancelled if the task ends although `stop` was not cancelled.
    failed: CancellationToken,
    task: tokio::task::JoinHandle<()>,
    /// The state of this balancer, for the ready path.
    state: watch::Receiver<Arc<BalancerState>>,
    /// `None` if the template has no ready path.
    responder: Option<Responder>,
}

impl Output {
    pub(super) fn prepare(config: &Config) -> anyhow::Result<Self> {
        match &config.lb.generate {
            Some(generate) => {
                let counters = Arc::<GenerateCounters>::default();
                let generator = Generator::new(generate.clone(), Arc::clone(&counters))?;
                log_ignored_keys(config, Some(&generator));
                Ok(Self::Generate(Box::new(generator), counters))
            }
            None => {
                scrimp_proxy::tls::load(&config.lb.proxy)?;
                log_ignored_keys(config, None);
                Ok(Self::Proxy)
            }
        }
    }

    pub(super) fn start(
        self,
        config: &Config,
        pools: watch::Receiver<Arc<Pools>>,
        managed: watch::Receiver<Arc<Managed>>,
        tunnels: &Arc<Tunnels>,
        sources: &mut scrimp_admin::Sources,
    ) -> anyhow::Result<Running> {
        let state = sources.balancers.clone().unwrap_or_default().own();
        match self {
            Self::Proxy => {
                let counters = Arc::<ProxyCounters>::default();
                let proxy = Proxy::start(
                    config.lb.proxy.clone(),
                    pools,
                    managed,
                    state,
                    Arc::clone(tunnels),
                    Arc::clone(&counters),
                )?;
                sources.listeners = Some(proxy.listeners());
                sources.proxy_counters = Some(counters);
                Ok(Running::Proxy(proxy))
            }
            Self::Generate(mut generator, counters) => {
                generator.expects_members = !KnownMembers::new(&config.state).read().is_empty();
                let (report, report_rx) = watch::channel(Arc::default());
                sources.generate = Some(report_rx);
                sources.generate_counters = Some(Arc::clone(&counters));
                let failed = CancellationToken::new();
                Ok(Running::Generate(Box::new(Generating::start(
                    *generator, pools, managed, report, counters, failed, state, None,
                ))))
            }
        }
    }
}

fn log_ignored_keys(config: &Config, generator: Option<&Generator>) {
    config.lb.ignored_keys(generator).iter().for_each(|sentence| warn!("{sentence}"));
}

impl Running {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Proxy(_) => "proxy",
            Self::Generate(_) => "generate",
        }
    }

    /// Returns a future that completes when a part of the proxy or the generator has stopped.
    pub(super) fn stopped(&self) -> WaitForCancellationFutureOwned {
        match self {
            Self::Proxy(proxy) => proxy.stopped(),
            Self::Generate(generating) => generating.failed.clone().cancelled_owned(),
        }
    }

    /// Applies the settings that can change while running. On an error, the old ones stay in use.
    pub(super) async fn reload(&mut self, new: &Config) -> Result<(), String> {
        match self {
            Self::Proxy(proxy) => {
                proxy.reload_certificates(&new.lb.proxy).map_err(|error| error.to_string())?;
                proxy.reconfigure(new.lb.proxy.clone());
            }
            Self::Generate(generating) => {
                if let Some(generate) = &new.lb.generate {
                    let generator = Generator::new(generate.clone(), Arc::clone(&generating.counters))
                        .map_err(|error| error.to_string())?;
                    log_ignored_keys(new, Some(&generator));
                    generating.replace(generator).await;
                }
            }
        }
        Ok(())
    }

    /// Reads the certificates of the running configuration again. On an error, the old ones stay in use.
    pub(super) async fn reload_certificates(&mut self, config: &Config) -> Result<(), Failure> {
        match (self, &config.lb.generate) {
            (Self::Proxy(proxy), _) => {
                proxy
                    .reload_certificates(&config.lb.proxy)
                    .map_err(|error| scrimp_report::list_errors(&error.0).unwrap_or_default())?;
            }
            (Self::Generate(generating), Some(generate)) => {
                let (template, counters) = (generating.template.clone(), Arc::clone(&generating.counters));
                let generator = Generator::with_template(generate.clone(), template, counters);
                generating.replace(generator.map_err(|error| error.failure())?).await;
            }
            (Self::Generate(_), None) => {}
        }
        Ok(())
    }

    /// Returns copies of the listening sockets, for the process that replaces this one.
    pub(super) fn sockets(&self) -> io::Result<Vec<PassedSocket>> {
        match self {
            Self::Proxy(proxy) => proxy.sockets(),
            Self::Generate(generating) => {
                generating.responder.iter().filter_map(|responder| responder.socket().transpose()).collect()
            }
        }
    }

    /// See [`Proxy::leaving`]. In generate mode the switch does nothing: nginx and HAProxy keep their connections.
    pub(super) fn leaving(&self) -> watch::Sender<bool> {
        match self {
            Self::Proxy(proxy) => proxy.leaving(),
            Self::Generate(_) => watch::Sender::default(),
        }
    }

    /// See [`Proxy::drain_notifier`]. In generate mode, this process has no connections.
    pub(super) fn drain_notifier(&self) -> Option<impl Fn() + Send + use<>> {
        match self {
            Self::Proxy(proxy) => Some(proxy.drain_notifier()),
            Self::Generate(_) => None,
        }
    }

    /// Finishes open connections, while another process serves new clients.
    pub(super) async fn finish(self) {
        match self {
            Self::Proxy(proxy) => {
                let cut = proxy.finish(FINISH_TIMEOUT).await;
                if cut > 0 {
                    warn!("closed {cut} connections that were still open after {FINISH_TIMEOUT:?}");
                }
            }
            Self::Generate(generating) => generating.end().await,
        }
    }

    pub(super) async fn end(self) {
        match self {
            Self::Proxy(proxy) => {
                let cut = proxy.drain(DRAIN_TIMEOUT).await;
                if cut > 0 {
                    warn!("closed {cut} connections that were still open after {DRAIN_TIMEOUT:?}");
                }
            }
            // nginx keeps running with the last valid file.
            Self::Generate(generating) => generating.end().await,
        }
    }
}

impl Generating {
    /// Starts the generator. The `last` responder stays if its address does, so that the ready path has no gap.
    #[allow(clippy::too_many_arguments)]
    fn start(
        generator: Generator,
        pools: watch::Receiver<Arc<Pools>>,
        managed: watch::Receiver<Arc<Managed>>,
        report: watch::Sender<Arc<GenerateReport>>,
        counters: Arc<GenerateCounters>,
        failed: CancellationToken,
        state: watch::Receiver<Arc<BalancerState>>,
        last: Option<Responder>,
    ) -> Self {
        let responder = generator.ready_address().map(|address| {
            let same = last.filter(|last| last.address() == address);
            same.unwrap_or_else(|| Responder::start(address, pools.clone(), state.clone()))
        });
        let (stop, files_hash) = (CancellationToken::new(), generator.files_hash());
        let template = generator.template().clone();
        let run = generator.run(pools.clone(), managed.clone(), report.clone(), stop.clone());
        let (guard, stopped) = (failed.clone().drop_guard(), stop.clone());
        let task = tokio::spawn(async move {
            tracing::trace!("started: generate");
            run.await;
            if stopped.is_cancelled() {
                guard.disarm();
            }
        });
        Self { pools, managed, report, counters, files_hash, template, stop, failed, task, state, responder }
    }

    async fn replace(&mut self, mut generator: Generator) {
        if generator.files_hash() != self.files_hash {
            generator.force_reload();
        }
        self.stop.cancel();
        let _ = (&mut self.task).await;
        let (report, counters) = (self.report.clone(), Arc::clone(&self.counters));
        let (pools, managed) = (self.pools.clone(), self.managed.clone());
        let (state, responder) = (self.state.clone(), self.responder.take());
        *self = Self::start(generator, pools, managed, report, counters, self.failed.clone(), state, responder);
    }

    async fn end(self) {
        self.stop.cancel();
        let _ = self.task.await;
    }
}
