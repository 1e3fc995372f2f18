//! Runs a balancer: computes the pools from the roster, and serves them with the proxy or through nginx.

pub(crate) mod acme;
pub(crate) mod invitations;
mod pool_inputs;

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pool_inputs::InputChannels;
use scrimp_acme::{Https, Inbox, certificate_files, secure_hosts};
use scrimp_admin::ReloadAnswer;
use scrimp_config::{AppConfig, Config, Mode};
use scrimp_discovery::saved_lists::SavedLists;
use scrimp_generate::Generator;
use scrimp_generate::workers::Program;
use scrimp_gossip::Gossip;
use scrimp_health::connect_probes;
use scrimp_model::app::{AppState, IpProtocol};
use scrimp_model::certificate::{Certificate, Managed};
use scrimp_model::member::Role;
use scrimp_model::name::Port;
use scrimp_model::pool::{ListedApp, Machine, PoolSettings, Pools, SecureHosts};
use scrimp_offer::feedback::{COUNT_INTERVAL, Feedback, OpenInOldProcesses};
use scrimp_offer::offering::{Offering, OpenHere};
use scrimp_offer::{DRAIN_TIMEOUT, listed};
use scrimp_proxy::Proxy;
use scrimp_report::problem::{Kind, Problem};
use scrimp_report::{ConfigReport, GenerateCounters, GenerateReport, ListReport, ProxyCounters, changes, problem};
use scrimp_seed::KnownMembers;
use scrimp_sys::inherited::PassedSocket;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use scrimp_sys::{address, inherited};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tracing::{info, warn};

use super::upgrade::{Executable, Successor, has_service_manager};
use super::{Node, NodeEvent, ReadConfig, Refusal, notify_systemd, read_again};
use crate::upgrade::sockets;

/// Timeout for a replaced process to finish its open connections.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3600);

/// Minimum time for other balancers to finish their requests to the applications of this machine.
const DRAIN_MIN: Duration = Duration::from_secs(5);

/// A new binary could not replace this process. The next successful reload ends the problem.
const UPGRADE_FAILED: Kind = Kind::new("upgrade");

/// Runs a balancer until a stop signal, or until a new process replaces it.
///
/// # Errors
/// If it cannot start, or if a part of it has stopped.
pub async fn run(config: Config, read_config: ReadConfig) -> anyhow::Result<()> {
    let program = Executable::current();
    let mut balancer = Balancer::start(config).await?;
    loop {
        match balancer.node.next_event().await {
            NodeEvent::Stop => break,
            // Do not drain: a quick restart serves the clients sooner.
            NodeEvent::PartFailed(error) => return Err(error),
            NodeEvent::Upgrade => {
                if let Some(new) = balancer.upgrade(&program, None).await {
                    return balancer.finish_replaced(new).await;
                }
            }
            NodeEvent::Reload(answer) if program.is_replaced() && has_service_manager() => {
                if let Some(new) = balancer.upgrade(&program, answer).await {
                    return balancer.finish_replaced(new).await;
                }
            }
            NodeEvent::Reload(answer) => {
                let outcome = balancer.reload(&read_config).await;
                if outcome.is_ok() {
                    UPGRADE_FAILED.clear();
                }
                let outcome = outcome.map(|(done, report)| (done + &program.note(), report));
                balancer.node.finish_reload(answer, outcome);
            }
        }
    }
    info!("draining: open requests have {DRAIN_TIMEOUT:?} to finish");
    let Balancer { mut node, output, offering, .. } = balancer;
    let began = Instant::now();
    node.begin_shutdown();
    output.end().await;
    // Until now, the last clients of this balancer could use its applications.
    if offering.has_apps() {
        let left = Duration::from_secs(DRAIN_TIMEOUT.saturating_sub(began.elapsed()).as_secs());
        if let Err(error) = offering.used_by_others().drain(&[], AppState::Draining, left.max(DRAIN_MIN)).await {
            warn!("{error}");
        }
    }
    node.finish_shutdown().await;
    Ok(())
}

/// A running balancer.
struct Balancer {
    node: Node,
    output: Running,
    pools: watch::Receiver<Arc<Pools>>,
    /// The open connections of older processes.
    elsewhere: watch::Receiver<OpenInOldProcesses>,
    pool_settings: watch::Sender<PoolSettings>,
    /// The applications whose backends run no scrimp.
    listed: watch::Sender<Arc<Vec<AppConfig>>>,
    /// The applications of this machine.
    offering: Offering,
    /// Whether this process has replaced an older one.
    is_successor: bool,
    /// The certificates in use, for the reports about them.
    certificates: watch::Sender<Vec<Certificate>>,
    /// The settings of generate mode, for the ACME client.
    generate: watch::Sender<Option<scrimp_generate::Config>>,
    /// Passes new keys to the ACME client. `None` if automatic HTTPS is off.
    inbox: Option<Inbox>,
}

impl Balancer {
    async fn start(config: Config) -> anyhow::Result<Self> {
        // Check templates and certificates before binding any socket.
        let output = Output::prepare(&config)?;
        let mut node = Node::start(config, Role::Balancer).await?;
        let is_successor = node.old.is_some();
        let pool_settings = watch::Sender::new(node.config.lb.pools.clone());
        let connect_failures = watch::Sender::new(Arc::default());
        let hosts = watch::Sender::new(SecureHosts::default());
        let listed_backends = watch::Sender::new(Arc::default());
        let inputs = InputChannels {
            settings: pool_settings.subscribe(),
            connect_failures: connect_failures.subscribe(),
            secure_hosts: hosts.subscribe(),
            listed: listed_backends.subscribe(),
        };
        let (open, elsewhere) = watch::channel((!is_successor).then(HashMap::new));
        let (listed, lists) = start_lists(&mut node, listed_backends)?;
        let (offering, open_here) = start_offering(&mut node).await;
        let generate = node.config.lb.generate.as_ref().filter(|_| node.config.lb.mode == Mode::Generate);
        let feedback = Feedback::new(generate.map(Program::of), elsewhere.clone(), Arc::clone(problem::board()));
        let pools = start_pools(&mut node, inputs, feedback, lists.clone(), offering.clone(), open_here);
        let is_generating = node.config.lb.mode == Mode::Generate;
        node.spawn(connect_probes::run(pools.clone(), connect_failures, is_generating, node.closed.clone()));
        let events = Arc::clone(&node.events);
        let mut sources = node.sources(Role::Balancer);
        sources.lists = Some(lists);
        sources.pools = Some(pools.clone());
        sources.invitations = Some(invitations::serve(&mut node));
        sources.local_apps = Some(offering.offered());
        let (requests, answer) = offering.answer_requests(node.closed.clone());
        node.spawn(answer);
        sources.backend = Some(requests);
        let https = acme::prepare(&node.config);
        let managed = https.as_ref().map_or_else(Managed::none, Https::managed);
        sources.managed = managed.clone();
        let output = output.start(&node.config, pools.clone(), managed.clone(), &mut sources)?;
        let listeners = sources.listeners.clone();
        node.spawn(changes::routes::run(pools.clone(), listeners, Arc::clone(&events), node.stopping.clone()));
        let (certificates, loaded) = watch::channel(node.config.lb.certificates.clone());
        let (reports, mut certificate_reports) = watch::channel(Arc::default());
        let is_generating = node.config.lb.mode == Mode::Generate;
        node.spawn(certificate_files::watch(loaded, is_generating, reports, node.closed.clone()));
        let _ = certificate_reports.changed().await;
        let (files, closed) = (certificate_reports.clone(), node.closed.clone());
        node.spawn(secure_hosts::watch(managed, files, hosts, events, closed));
        let inbox = https.as_ref().map(Https::inbox);
        let (generate, settings) = watch::channel(node.config.lb.generate.clone());
        if let Some(https) = https {
            let files = certificate_reports.clone();
            acme::start(https, &mut node, &mut sources, pools.clone(), files, output.visited(), settings);
        }
        sources.certificates = Some(certificate_reports);
        node.watch(output.name(), output.stopped());
        if let Some((mut old, _)) = node.old.take() {
            sockets::wait_until_used().await;
            old.finish().await?;
            tokio::spawn(old.follow(open, pools.clone()));
        }
        node.serve_admin(sources);
        node.ready();
        Ok(Self {
            node,
            output,
            pools,
            elsewhere,
            pool_settings,
            listed,
            offering,
            is_successor,
            certificates,
            generate,
            inbox,
        })
    }

    async fn reload(&mut self, read_config: &ReadConfig) -> Result<(String, ConfigReport), Refusal> {
        let (new, note, report) = read_again(&self.node.config, Role::Balancer, read_config)?;
        listed::check_input(&with_lists(&new), self.is_successor).map_err(|error| error.to_string())?;
        self.output.reload(&self.node.config, &new).await?;
        let keys = self.node.apply_keys(&new).await?;
        self.pool_settings.send_replace(new.lb.pools.clone());
        self.node.config.apps = new.apps;
        self.listed.send_replace(Arc::new(with_lists(&self.node.config)));
        self.offering.replace_apps(of_this_machine(&self.node.config)).await;
        let lb = &mut self.node.config.lb;
        lb.pools = new.lb.pools;
        lb.generate = new.lb.generate;
        lb.certificates = new.lb.certificates;
        lb.proxy = scrimp_proxy::Config { bind: lb.proxy.bind.clone(), workers: lb.proxy.workers, ..new.lb.proxy };
        self.certificates.send_replace(lb.certificates.clone());
        self.generate.send_replace(lb.generate.clone());
        self.inbox.iter().for_each(|inbox| inbox.rekey(&acme::secrets(&self.node.config)));
        Ok((format!("rules and limits are in use{keys}{note}"), report))
    }

    /// Upgrades the binary: replaces this process with a new one, started from the same path. Returns `None` if that
    /// fails. Then nothing has changed.
    async fn upgrade(&self, program: &Executable, answer: Option<ReloadAnswer>) -> Option<Successor> {
        let path = program.path().display();
        info!("starting {path} to replace this process");
        let (outcome, new) = match self.start_successor(program).await {
            Ok((process, new)) => {
                info!("process {process} has replaced this one, which finishes its open connections");
                (Ok(format!("process {process} of {path} has replaced the old one")), Some(new))
            }
            Err(error) => {
                let problem = format!("{path} could not replace this process, which goes on as before: {error:#}");
                UPGRADE_FAILED.set([Problem::new(&path, &problem).logged_again_with_text()]);
                (Err(problem), None)
            }
        };
        answer.map(|answer| answer.send(outcome));
        new
    }

    /// Starts the binary with all sockets and makes its process this node. Also returns the id of the process.
    async fn start_successor(&self, program: &Executable) -> anyhow::Result<(u32, Successor)> {
        let node = &self.node;
        let admin = node.admin_sockets.iter().map(|one| PassedSocket::copy(&one.socket, one.is_kept));
        let mut sockets = admin.collect::<io::Result<Vec<_>>>()?;
        sockets.extend(node.gossip.sockets().await?);
        sockets.extend(self.output.sockets()?);
        sockets.extend(inherited::copy_unused()?);
        let mut new =
            Successor::start(program, &sockets, &node.gossip, node.first_started, self.offering.select(true)).await?;
        let process = new.process();
        notify_systemd(&[sd_notify::NotifyState::MainPid(process)]);
        new.finish().await?;
        inherited::set_successor();
        Ok((process, new))
    }

    /// Finishes the open connections, after another process has become this node.
    async fn finish_replaced(self, new: Successor) -> anyhow::Result<()> {
        let Self { mut node, output, pools, mut elsewhere, .. } = self;
        node.replaced.cancel();
        node.closed.cancel();
        let parts = std::mem::take(&mut node.parts).join();
        tokio::spawn(new.report_open(pools, elsewhere.clone(), output.drain_notifier()));
        // The new process learns about the connections of older ones through this one.
        let older = async { drop(elsewhere.wait_for(|open| open.as_ref().is_some_and(HashMap::is_empty)).await) };
        tokio::select! {
            _ = async { tokio::join!(output.finish(), parts, older) } => info!("all connections have ended, exiting"),
            () = node.wait_for_drain_deadline() => {}
        }
        Ok(())
    }
}

/// Returns the applications whose backends run no scrimp.
fn with_lists(config: &Config) -> Vec<AppConfig> {
    config.apps.iter().filter(|app| !app.backends.is_empty()).cloned().collect()
}

/// Returns the applications that run on the balancer's own machine. A balancer starts no program, so it cannot know the
/// port `auto`.
fn of_this_machine(config: &Config) -> Vec<AppConfig> {
    config.apps.iter().filter(|app| app.backends.is_empty() && !app.has_auto_port).cloned().collect()
}

/// Starts service discovery for backends that run no scrimp. Returns the applications with lists, which may change, and
/// the state of the lists.
fn start_lists(node: &mut Node, backends: watch::Sender<Arc<Vec<ListedApp>>>) -> anyhow::Result<(Listed, ListReports)> {
    let with_lists = with_lists(&node.config);
    listed::check_input(&with_lists, node.old.is_some())?;
    let (listed, apps) = watch::channel(Arc::new(with_lists));
    let (reports, reports_rx) = watch::channel(Arc::default());
    let saved = SavedLists::new(&node.config.state);
    node.spawn(listed::run(apps, saved, backends, reports, node.closed.clone()));
    Ok((listed, reports_rx))
}

type Listed = watch::Sender<Arc<Vec<AppConfig>>>;
type ListReports = watch::Receiver<Arc<Vec<ListReport>>>;

/// Starts to offer the applications of this machine. The returned sender takes the number of requests that this
/// balancer has open to them while they drain.
async fn start_offering(node: &mut Node) -> (Offering, watch::Sender<OpenHere>) {
    let (open_here, open_here_rx) = watch::channel(None);
    let apps = of_this_machine(&node.config);
    let offering = node.start_offering(apps, Some(open_here_rx));
    if let Some((_, old)) = &node.old {
        // The other balancers use the applications all the time, so they must not hear that these are starting.
        offering.wait_until_checked().await;
        if let Some(names) = &old.drained {
            offering.set(names, Some(AppState::Draining)).await;
        }
    }
    node.spawn(offering.clone().follow(node.closed.clone()));
    node.spawn(offering.clone().defer_to_local_backend(node.closed.clone()));
    let (events, closed) = (Arc::clone(&node.events), node.closed.clone());
    node.spawn(changes::apps::run(offering.offered(), false, events, closed));
    (offering, open_here)
}

/// Starts to compute the pools. If clients wait already, the first pools wait until all applications are known.
fn start_pools(
    node: &mut Node,
    inputs: InputChannels,
    feedback: Feedback,
    lists: ListReports,
    offering: Offering,
    open_here: watch::Sender<OpenHere>,
) -> watch::Receiver<Arc<Pools>> {
    let known = node.old.as_ref().map(|(_, node)| node.members.clone());
    let places = with_lists(&node.config).iter().map(|app| app.backends.len()).sum();
    let (pools_tx, pools) = watch::channel(Arc::default());
    let (gossip, closed, own_ports) = (Arc::clone(&node.gossip), node.closed.clone(), node.own_ports.clone());
    node.spawn(async move {
        if known.is_some() || !inherited::unused_ports().is_empty() {
            let offers = sockets::wait_for_offers(&gossip, known.as_deref());
            let own = offering.wait_until_offered();
            let all = async { tokio::join!(offers, own, listed::wait_until_read(lists, places)) };
            let _ = closed.run_until_cancelled(all).await;
        }
        update_pools(gossip, inputs, own_ports, pools_tx, feedback, open_here, closed).await;
    });
    pools
}

/// Computes the pools again when the roster or an input changes, and when `recheck_at` of the last pools is due. Tells
/// the backends which of their applications are refused, and how much is open there while they drain.
async fn update_pools(
    gossip: Arc<Gossip>,
    mut inputs: InputChannels,
    own_ports: Vec<(Port, IpProtocol)>,
    pools: watch::Sender<Arc<Pools>>,
    mut feedback: Feedback,
    open_here: watch::Sender<OpenHere>,
    closed: CancellationToken,
) {
    let mut roster = gossip.roster.clone();
    loop {
        // This machine's addresses may have changed since the last time.
        let addresses = address::local_addresses().unwrap_or_default().into_iter().map(|local| local.ip).collect();
        let members = roster.get_and_update();
        let next = {
            let machine = Machine { addresses, ports: own_ports.clone() };
            pools.get().next(&members, &inputs.read(machine), Instant::now())
        };
        let next = Arc::new(next);
        pools.send_replace(Arc::clone(&next));
        loop {
            let (mut all, is_waiting) = feedback.compute(&members, &next, Instant::now());
            let open = all.remove(&members.me).and_then(|own| own.open);
            open_here.send_replace(open.and_then(|open| Some((members.this_node()?.offer.clone()?, open))));
            gossip.offer_feedback(Arc::clone(&members), all).await;
            let recount_at = is_waiting.then(|| Instant::now() + COUNT_INTERVAL);
            tokio::select! {
                changed = roster.changed() => if changed.is_err() { return } else { break },
                has_changed = inputs.changed() => if has_changed { break } else { return },
                () = sleep_until(next.recheck_at) => break,
                () = sleep_until(recount_at) => {}
                () = feedback.problems_changed() => {}
                () = closed.cancelled() => return,
            }
        }
    }
}

/// The proxy or the generator, checked and not yet running.
enum Output {
    Proxy,
    Generate(Box<Generator>, Arc<GenerateCounters>),
}

/// The running proxy or generator.
enum Running {
    Proxy(Proxy),
    Generate(Generating),
}

struct Generating {
    pools: watch::Receiver<Arc<Pools>>,
    managed: watch::Receiver<Arc<Managed>>,
    report: watch::Sender<Arc<GenerateReport>>,
    counters: Arc<GenerateCounters>,
    /// See [`Generator::files_hash`].
    files_hash: u64,
    stop: CancellationToken,
    /// Cancelled if the task ends although `stop` was not cancelled.
    failed: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl Output {
    fn prepare(config: &Config) -> anyhow::Result<Self> {
        match (config.lb.mode, &config.lb.generate) {
            (Mode::Generate, Some(generate)) => {
                let counters = Arc::<GenerateCounters>::default();
                let generator = Generator::new(generate.clone(), Arc::clone(&counters))?;
                log_ignored_keys(config, Some(&generator));
                Ok(Self::Generate(Box::new(generator), counters))
            }
            (Mode::Generate, None) => anyhow::bail!("lb.mode is \"generate\", but lb.generate is missing"),
            (Mode::Proxy, _) => {
                scrimp_proxy::tls::load(&config.lb.proxy)?;
                log_ignored_keys(config, None);
                Ok(Self::Proxy)
            }
        }
    }

    fn start(
        self,
        config: &Config,
        pools: watch::Receiver<Arc<Pools>>,
        managed: watch::Receiver<Arc<Managed>>,
        sources: &mut scrimp_admin::Sources,
    ) -> anyhow::Result<Running> {
        match self {
            Self::Proxy => {
                let counters = Arc::<ProxyCounters>::default();
                let proxy = Proxy::start(config.lb.proxy.clone(), pools, managed, Arc::clone(&counters))?;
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
                Ok(Running::Generate(Generating::start(*generator, pools, managed, report, counters, failed)))
            }
        }
    }
}

fn log_ignored_keys(config: &Config, generator: Option<&Generator>) {
    config.lb.ignored_keys(generator).iter().for_each(|sentence| warn!("{sentence}"));
}

impl Running {
    /// See [`Proxy::visited`]. Generate mode has no such data.
    fn visited(&self) -> Option<watch::Receiver<Arc<BTreeSet<SocketAddr>>>> {
        match self {
            Self::Proxy(proxy) => Some(proxy.visited()),
            Self::Generate(_) => None,
        }
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Proxy(_) => "proxy",
            Self::Generate(_) => "generate",
        }
    }

    /// Returns a future that completes when a part of the proxy or the generator has stopped.
    fn stopped(&self) -> WaitForCancellationFutureOwned {
        match self {
            Self::Proxy(proxy) => proxy.stopped(),
            Self::Generate(generating) => generating.failed.clone().cancelled_owned(),
        }
    }

    /// Applies the settings that can change while running. On an error, the old ones stay in use.
    async fn reload(&mut self, old: &Config, new: &Config) -> Result<(), String> {
        match self {
            Self::Proxy(proxy) => {
                proxy.reload_certificates(&new.lb.proxy).map_err(|error| error.to_string())?;
                proxy.reconfigure(new.lb.proxy.clone());
            }
            Self::Generate(generating) => {
                if let Some(generate) = &new.lb.generate
                    && old.lb.mode == new.lb.mode
                {
                    let generator = Generator::new(generate.clone(), Arc::clone(&generating.counters))
                        .map_err(|error| error.to_string())?;
                    log_ignored_keys(new, Some(&generator));
                    generating.replace(generator).await;
                }
            }
        }
        Ok(())
    }

    /// Returns copies of the listening sockets, for the process that replaces this one.
    fn sockets(&self) -> io::Result<Vec<PassedSocket>> {
        match self {
            Self::Proxy(proxy) => proxy.sockets(),
            Self::Generate(_) => Ok(Vec::new()),
        }
    }

    /// See [`Proxy::drain_notifier`]. In generate mode, this process has no connections.
    fn drain_notifier(&self) -> Option<impl Fn() + Send + use<>> {
        match self {
            Self::Proxy(proxy) => Some(proxy.drain_notifier()),
            Self::Generate(_) => None,
        }
    }

    /// Finishes open connections, while another process serves new clients.
    async fn finish(self) {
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

    async fn end(self) {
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
    fn start(
        generator: Generator,
        pools: watch::Receiver<Arc<Pools>>,
        managed: watch::Receiver<Arc<Managed>>,
        report: watch::Sender<Arc<GenerateReport>>,
        counters: Arc<GenerateCounters>,
        failed: CancellationToken,
    ) -> Self {
        let (stop, files_hash) = (CancellationToken::new(), generator.files_hash());
        let run = generator.run(pools.clone(), managed.clone(), report.clone(), stop.clone());
        let (guard, stopped) = (failed.clone().drop_guard(), stop.clone());
        let task = tokio::spawn(async move {
            tracing::trace!("started: generate");
            run.await;
            if stopped.is_cancelled() {
                guard.disarm();
            }
        });
        Self { pools, managed, report, counters, files_hash, stop, failed, task }
    }

    async fn replace(&mut self, mut generator: Generator) {
        if generator.files_hash() != self.files_hash {
            generator.force_reload();
        }
        self.stop.cancel();
        let _ = (&mut self.task).await;
        let (report, counters) = (self.report.clone(), Arc::clone(&self.counters));
        let (pools, managed) = (self.pools.clone(), self.managed.clone());
        *self = Self::start(generator, pools, managed, report, counters, self.failed.clone());
    }

    async fn end(self) {
        self.stop.cancel();
        let _ = self.task.await;
    }
}

#[cfg(test)]
mod tests {

    use scrimp_gossip::Bound;
    use scrimp_model::app::Protocol;
    use scrimp_model::member::{Reach, Roster};

    use super::*;

    fn roster(reach: Reach) -> Arc<Roster> {
        let backend = ([10, 0, 0, 1], 8080).into();
        Arc::new(Roster::of_one(backend, Protocol::Tcp, Port::new(8080).unwrap(), reach))
    }

    fn start_gossip() -> Gossip {
        let bind = ([127, 0, 0, 1], 0).into();
        let (cluster, name) = ("test".parse().unwrap(), "lb".parse().unwrap());
        let config =
            scrimp_gossip::Config { cluster, keys: Vec::new(), name, role: Role::Balancer, bind, is_auto: false };
        let bound = Bound::bind(config).unwrap();
        let address = bound.address();
        bound.start(address, Arc::default()).unwrap()
    }

    #[tokio::test]
    async fn postponed_suspicion_takes_effect_without_a_new_roster() {
        let (rosters, roster_rx) = watch::channel(roster(Reach::Answers));
        let (_settings, settings) = watch::channel(PoolSettings::default());
        let inputs = InputChannels {
            settings,
            connect_failures: watch::channel(Arc::default()).1,
            secure_hosts: watch::channel(SecureHosts::default()).1,
            listed: watch::channel(Arc::default()).1,
        };
        let (pools_tx, mut pools) = watch::channel(Arc::default());
        let closed = CancellationToken::new();
        let mut gossip = start_gossip();
        gossip.roster = roster_rx;
        let task = tokio::spawn(update_pools(
            Arc::new(gossip),
            inputs,
            Vec::new(),
            pools_tx,
            Feedback::new(None, watch::channel(Some(HashMap::new())).1, Arc::default()),
            watch::Sender::new(None),
            closed.clone(),
        ));
        pools.changed().await.unwrap();
        let load = Arc::clone(pools.get_and_update().loads().next().unwrap());
        load.record_success(Instant::now());
        rosters.send_replace(roster(Reach::Silent));
        pools.changed().await.unwrap();
        let is_postponed = pools.get_and_update().unhealthy() == 0;
        // On a busy machine the success may be old already.
        let is_old = load.since_success(Instant::now()).unwrap() >= scrimp_model::pool::EVIDENCE;
        assert!(is_postponed || is_old, "the recent success postpones the suspicion");
        // No further roster arrives.
        let soon = tokio::time::timeout(Duration::from_secs(20), pools.wait_for(|pools| pools.unhealthy() > 0));
        assert!(soon.await.is_ok_and(|pools| pools.is_ok()));
        assert!(load.since_success(Instant::now()).unwrap() >= scrimp_model::pool::EVIDENCE);
        closed.cancel();
        task.await.unwrap();
    }
}
