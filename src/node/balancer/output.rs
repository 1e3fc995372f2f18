//! The part that serves the pools: the proxy, or the generator of nginx's or HAProxy's configuration.

use std::io;
use std::sync::Arc;

use scrimp_config::Config;
use scrimp_generate::omitted::TemplateSupport;
use scrimp_generate::ready_path::Responder;
use scrimp_generate::{Generator, Template};
use scrimp_model::Failure;
use scrimp_model::certificate::Managed;
use scrimp_offer::DRAIN_TIMEOUT;
use scrimp_pools::pool::Pools;
use scrimp_proxy::{Connector, Proxy, Revocations};
use scrimp_report::balancers::BalancerState;
use scrimp_report::{GenerateCounters, GenerateReport, ProxyCounters};
use scrimp_seed::KnownMembers;
use scrimp_sys::inherited::PassedSocket;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tracing::warn;

use super::pools::Serving;
use crate::Node;
use crate::upgrade::FINISH_TIMEOUT;

/// The built-in proxy, or the generator of nginx's or HAProxy's configuration, after its settings were checked and
/// before it starts.
pub(super) enum Output {
    Proxy,
    Generate(Box<Generator>, Arc<GenerateCounters>, watch::Sender<Option<TemplateSupport>>),
}

/// The running proxy or generator.
pub(super) enum Running {
    Proxy(Proxy),
    Generate(Box<Generating>),
}

/// The running generator of nginx's or HAProxy's configuration.
pub(super) struct Generating {
    channels: GeneratorChannels,
    /// The hash of the files that the generated configuration refers to. If a reload changes it, nginx or HAProxy must
    /// reload too.
    files_hash: u64,
    /// The template in use. Only a reload of the configuration reads its file again.
    template: Template,
    /// Stops `task`.
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
    /// Serves the balancer's readiness URL (the ready path). `None` if the nginx or HAProxy template has no such URL.
    responder: Option<Responder>,
}

/// The channels between the generator of nginx's or HAProxy's configuration and the rest of the balancer. They are kept
/// when a reload replaces the generator.
#[derive(Clone)]
struct GeneratorChannels {
    pools: watch::Receiver<Arc<Pools>>,
    /// The certificates from ACME.
    managed: watch::Receiver<Arc<Managed>>,
    /// The state of this balancer, from which its readiness URL reports whether it can take requests.
    state: watch::Receiver<Arc<BalancerState>>,
    report: watch::Sender<Arc<GenerateReport>>,
    counters: Arc<GenerateCounters>,
    /// The settings that the current template applies.
    support: watch::Sender<Option<TemplateSupport>>,
    /// Cancelled if the generator's task exits although it was not stopped.
    failed: CancellationToken,
    /// Gets the channels of each generator that starts, for the deploys that wait for nginx or HAProxy.
    serving: watch::Sender<Serving>,
}

impl Output {
    /// Checks what the balancer needs to start: the nginx or HAProxy template in generate mode, and otherwise the
    /// proxy's certificates. Binds no socket and writes no file.
    pub(super) fn prepare(config: &Config) -> anyhow::Result<Self> {
        match &config.lb.generate {
            Some(generate) => {
                let counters = Arc::<GenerateCounters>::default();
                let generator = Generator::new(generate.clone(), Arc::clone(&counters))?;
                log_ignored_keys(config, Some(&generator));
                let support = watch::Sender::new(Some(generator.support()));
                Ok(Self::Generate(Box::new(generator), counters, support))
            }
            None => {
                scrimp_proxy::tls::load(&config.lb.proxy)?;
                log_ignored_keys(config, None);
                Ok(Self::Proxy)
            }
        }
    }

    /// Subscribes to the settings that the template applies. The value is `None` for the proxy, which applies all.
    pub(super) fn template_support(&self) -> watch::Receiver<Option<TemplateSupport>> {
        match self {
            Self::Proxy => watch::channel(None).1,
            Self::Generate(_, _, support) => support.subscribe(),
        }
    }

    /// Starts the proxy or the configuration generator for `pools`. `sources` is the data behind the admin API: this
    /// reads the ACME certificates from it, and adds the status and counters of the proxy or generator. `serving`
    /// gets the channels from which deploys learn what is served.
    pub(super) fn start(
        self,
        node: &Node,
        pools: watch::Receiver<Arc<Pools>>,
        sources: &mut scrimp_admin::Sources,
        serving: watch::Sender<Serving>,
    ) -> anyhow::Result<Running> {
        let managed = sources.managed.clone();
        let state = node.balancers.own();

        match self {
            Self::Proxy => {
                let settings = node.config.lb.proxy.clone();
                let tunnels = Arc::clone(&node.gossip.tunnels);
                let revocations = Revocations {
                    removals: node.gossip.removals.subscribe(),
                    credentials: node.gossip.credentials.subscribe(),
                };
                let counters = Arc::<ProxyCounters>::default();
                let proxy = Proxy::start(settings, pools, managed, state, tunnels, revocations, Arc::clone(&counters))?;

                serving.send_replace(Serving::Proxy {
                    counters: Arc::clone(&counters),
                    listeners: proxy.listeners(),
                    ports: proxy.port_probe(),
                });
                sources.listeners = Some(proxy.listeners());
                sources.proxy_counters = Some(counters);
                Ok(Running::Proxy(proxy))
            }
            Self::Generate(mut generator, counters, support) => {
                generator.expects_members = !KnownMembers::new(&node.config.state).read().is_empty();

                let (report, report_rx) = watch::channel(Arc::default());
                sources.generate = Some(report_rx);
                sources.generate_counters = Some(Arc::clone(&counters));

                let failed = CancellationToken::new();
                let channels = GeneratorChannels { pools, managed, state, report, counters, support, failed, serving };
                Ok(Running::Generate(Box::new(Generating::start(*generator, channels, None))))
            }
        }
    }
}

/// Warns about each configured setting that has no effect in this mode, or with this template.
fn log_ignored_keys(config: &Config, generator: Option<&Generator>) {
    for message in config.lb.ignored_keys(generator) {
        warn!("{message}");
    }
}

impl Running {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Proxy(_) => "proxy",
            Self::Generate(_) => "generate",
        }
    }

    /// Returns the proxy's way to connect to backends. `None` in generate mode.
    pub(super) fn connector(&self) -> Option<Connector> {
        match self {
            Self::Proxy(proxy) => Some(proxy.connector()),
            Self::Generate(_) => None,
        }
    }

    /// Returns a future that completes when a task of the proxy or of the configuration generator has exited, for
    /// example after a panic.
    pub(super) fn stopped(&self) -> WaitForCancellationFutureOwned {
        match self {
            Self::Proxy(proxy) => proxy.stopped(),
            Self::Generate(generating) => generating.channels.failed.clone().cancelled_owned(),
        }
    }

    /// Applies the settings that can change while running. On an error, the old ones stay in use.
    pub(super) async fn reload(&mut self, new: &Config) -> Result<(), Failure> {
        match self {
            Self::Proxy(proxy) => {
                proxy.reload_certificates(&new.lb.proxy).map_err(|error| error.to_string())?;
                proxy.reconfigure(new.lb.proxy.clone());
            }
            Self::Generate(generating) => {
                if let Some(generate) = &new.lb.generate {
                    let generator = Generator::new(generate.clone(), Arc::clone(&generating.channels.counters))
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
                let template = generating.template.clone();
                let counters = Arc::clone(&generating.channels.counters);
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

    /// Returns the switch that makes the proxy close its client connections while this balancer leaves: see
    /// [`Proxy::leaving`]. In generate mode the switch does nothing, so nginx and HAProxy keep their connections.
    pub(super) fn leaving(&self) -> watch::Sender<bool> {
        match self {
            Self::Proxy(proxy) => proxy.leaving(),
            Self::Generate(_) => watch::Sender::default(),
        }
    }

    /// Returns the function that tells the proxy's connections that a backend's drain has changed: see
    /// [`Proxy::drain_notifier`]. Returns `None` in generate mode, where this process has no client connections.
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

    /// Stops accepting clients at a shutdown, and waits up to [`DRAIN_TIMEOUT`] for the open requests.
    pub(super) async fn end(self) {
        match self {
            Self::Proxy(proxy) => {
                let cut = proxy.drain(DRAIN_TIMEOUT).await;
                if cut > 0 {
                    warn!("closed {cut} connections that were still open after {DRAIN_TIMEOUT:?}");
                }
            }
            // Only the generator stops. nginx or HAProxy keeps running with the last valid file.
            Self::Generate(generating) => generating.end().await,
        }
    }
}

impl Generating {
    /// Starts the generator. It reuses `old_responder` if the address is the same, so that the ready path has no gap.
    fn start(generator: Generator, channels: GeneratorChannels, old_responder: Option<Responder>) -> Self {
        let GeneratorChannels { pools, managed, state, report, failed, serving, .. } = &channels;
        serving.send_replace(Serving::Generate { report: report.subscribe(), dry_runs: generator.dry_runs() });

        let responder = generator.ready_address().map(|address| {
            let reusable = old_responder.filter(|old| old.address() == address);
            reusable.unwrap_or_else(|| Responder::start(address, pools.clone(), state.clone()))
        });

        let files_hash = generator.files_hash();
        let template = generator.template().clone();
        let stop = CancellationToken::new();
        let run = generator.run(pools.clone(), managed.clone(), report.clone(), stop.clone());

        // Report a failure if the generator's task panics, or exits without being stopped: dropping this guard cancels
        // the token `failed`.
        let failure_guard = failed.clone().drop_guard();
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            tracing::trace!("started: generate");
            run.await;
            if stopped.is_cancelled() {
                failure_guard.disarm();
            }
        });

        Self { channels, files_hash, template, stop, task, responder }
    }

    /// Stops the running generator, and starts `generator` in its place.
    async fn replace(&mut self, mut generator: Generator) {
        if generator.files_hash() != self.files_hash {
            generator.force_reload();
        }

        self.stop.cancel();
        let _ = (&mut self.task).await;

        self.channels.support.send_replace(Some(generator.support()));
        *self = Self::start(generator, self.channels.clone(), self.responder.take());
    }

    async fn end(self) {
        self.stop.cancel();
        let _ = self.task.await;
    }
}
