//! Runs a node (`scrimp lb` or `scrimp backend`): starts the parts of its role, connects them, and stops them in order.
//!
//! ```text
//!  balancer:  seed ──addresses──► gossip ──Roster──► pool ──Pools──► proxy or generate
//!  backend:   health ──states──► gossip ◄──addresses── seed
//!  both:      notice says when the machine stops; admin reads the reports of all parts
//! ```
//!
//! All sockets are bound before the first task starts, so that the error for a wrong address names its setting. The
//! parts exchange their newest state through `watch` channels: a slow reader skips old states and never falls behind.
//!
//! `balancer` and `backend` wire the two roles. `upgrade` replaces a balancer's process without downtime. `supervisor`
//! and `watchdog` detect parts that have stopped or hang.

mod address;
mod backend;
mod balancer;
mod rejoin;
mod supervisor;
mod upgrade;
mod watchdog;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
pub use backend::run as run_backend;
pub use balancer::run as run_balancer;
use scrimp_admin::{Admin, AdminAddr, Lifecycle, NodeInfo, ReloadAnswer, Sources};
use scrimp_config::{AppConfig, Config, ConfigErrors};
use scrimp_gossip::{Bound, ClusterKey, Gossip};
use scrimp_model::app::IpProtocol;
use scrimp_model::certificate::Managed;
use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::name::Port;
use scrimp_offer::offering::{Offering, OpenHere};
use scrimp_offer::{DRAIN_TIMEOUT, notices};
use scrimp_report::events::EventLog;
use scrimp_report::{
    ConfigReport, GossipCounters, JoinReport, KeyId, NoticeReport, SeedCounters, SeedReport, changes, problem,
};
use scrimp_seed::{Pace, SeedUrl, Seeker};
use scrimp_sys::address::{Advertise, reachable_addresses, resolve};
use scrimp_sys::inherited;
use scrimp_sys::inherited::PassedSocket;
use scrimp_sys::watch::Watched as _;
use socket2::Type;
use supervisor::Supervisor;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::address::{SeedSource, follow_interface, publish_addresses, watch_addresses};
use crate::upgrade::sockets;
use crate::upgrade::takeover::{OldNode, Takeover};
pub use crate::upgrade::takeover::{connect as connect_old_process, detach, report_failure};

/// Reads the configuration again, from the same sources as at the start.
pub type ReadConfig = Box<dyn Fn() -> Result<Config, ConfigErrors> + Send>;

/// Capacity of the channel that carries lists of addresses from the seed stores to the gossip.
const FOUND_MAX: usize = 16;
/// How many reload requests can wait. Further ones get the answer that a reload is in progress.
const RELOADS_MAX: usize = 1;

/// The parts that nodes of both roles have.
struct Node {
    config: Config,
    gossip: Arc<Gossip>,
    lifecycle: watch::Sender<Lifecycle>,
    seeds: watch::Receiver<Arc<SeedReport>>,
    seed_counters: Arc<SeedCounters>,
    /// The state of the configuration files.
    files: watch::Sender<Arc<ConfigReport>>,
    /// The termination notices for this machine.
    notices: watch::Sender<Arc<NoticeReport>>,
    /// The events of the last day.
    events: Arc<EventLog>,
    reload: mpsc::Sender<ReloadAnswer>,
    reload_requests: mpsc::Receiver<ReloadAnswer>,
    signals: Signals,
    started: SystemTime,
    /// Cancelled when the graceful shutdown begins.
    stopping: CancellationToken,
    /// Cancelled at the second stop signal, which aborts the shutdown steps in progress.
    abort: CancellationToken,
    /// Cancelled when this node has left the cluster. The remaining tasks end then.
    closed: CancellationToken,
    /// Cancelled when another process has become this node.
    replaced: CancellationToken,
    parts: Supervisor,
    admin: Option<Admin>,
    /// Copies of the admin sockets, for the process that replaces this one.
    admin_sockets: Vec<PassedSocket>,
    /// The old process that this one replaces.
    old: Option<(Takeover, OldNode)>,
    /// The start of the first of all processes that have replaced each other.
    first_started: SystemTime,
    /// The ports of the gossip and the admin API, each with whether it is for UDP.
    own_ports: Vec<(Port, IpProtocol)>,
}

/// An event that the main loop of a node handles.
enum NodeEvent {
    /// A stop signal: drain, leave the cluster, exit.
    Stop,
    /// A request to read the configuration again. If it came through the admin API, it has a channel for the answer.
    Reload(Option<ReloadAnswer>),
    /// A request for a binary upgrade: replace this process with a new one, started from the same path.
    Upgrade,
    /// A part that the node needs has stopped. The node must exit.
    PartFailed(anyhow::Error),
}

impl Node {
    /// Binds the sockets of the admin API and the gossip, then starts the gossip and the search for seeds.
    async fn start(config: Config, role: Role) -> anyhow::Result<Self> {
        let started = SystemTime::now();
        let signals = Signals::new()?;
        let takeover = if role == Role::Balancer { sockets::take()? } else { None };
        let admin = bind_admin(&config)?;
        let bound = bind_gossip(&config, role, admin.is_some())?;
        sockets::check_ports(config.lb.mode)?;
        let bind = bound.address();
        let (advertise, reason) = resolve(&config.node.advertise, bind).await.context("node.advertise")?;
        let counters = Arc::new(GossipCounters::default());
        let old = match takeover {
            Some(mut takeover) => {
                let node = takeover.begin().await?;
                Some((takeover, node))
            }
            None => None,
        };
        let gossip = Arc::new(bound.start(advertise, counters)?);
        if let Some((_, node)) = &old {
            gossip.seeds(node.members.clone()).await;
        }
        info!(
            "{} {} of cluster {} listens for gossip at {bind} and advertises {advertise} ({reason})",
            role.as_str(),
            config.node.name,
            config.cluster.name
        );
        if config.cluster.keys.is_empty() {
            warn!("no cluster key: other users of this machine can read the gossip; it never leaves this machine");
        }
        let own_ports = own_ports(bind, admin.as_ref());
        let (reload, reload_requests) = mpsc::channel(RELOADS_MAX);
        let (seeds_tx, seeds) = watch::channel(Arc::default());
        let mut node = Self {
            files: watch::Sender::new(Arc::new(files_in_use(&config, role))),
            notices: watch::Sender::default(),
            events: Arc::clone(problem::board().events()),
            gossip,
            lifecycle: watch::Sender::new(Lifecycle::Starting),
            seeds,
            seed_counters: Arc::default(),
            reload,
            reload_requests,
            signals,
            started,
            stopping: CancellationToken::new(),
            abort: CancellationToken::new(),
            closed: CancellationToken::new(),
            replaced: CancellationToken::new(),
            parts: Supervisor::default(),
            admin_sockets: admin.as_ref().map_or_else(|| Ok(Vec::new()), Admin::sockets)?,
            admin,
            first_started: old.as_ref().map_or(started, |(_, node)| node.started),
            old,
            own_ports,
            config,
        };
        node.watch("gossip", node.gossip.stopped());
        let replaced = node.replaced.clone();
        // systemd accepts notifications only from the newest process of a service.
        node.spawn_until_closed(async move {
            replaced.run_until_cancelled(watchdog::run()).await;
        });
        node.start_seeds(role, bind, advertise, seeds_tx).await?;
        let (roster, join) = (node.gossip.roster.clone(), node.gossip.join.clone());
        node.spawn(changes::members::run(roster, join, Arc::clone(&node.events), node.closed.clone()));
        if let Some(source) = node.config.node.notices.source() {
            let (roster, report) = (node.gossip.roster.clone(), node.notices.clone());
            node.spawn(notices::run(source, role, roster, report, node.closed.clone()));
        }
        if role == Role::Balancer {
            let (gossip, report) = (Arc::clone(&node.gossip), node.notices.subscribe());
            node.spawn(notices::announce(gossip, report, node.stopping.clone(), node.closed.clone()));
        }
        Ok(node)
    }

    /// Starts a task. If it ends before the node does, the node exits with an error.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.parts.spawn(task);
    }

    /// Starts a task that ends with the node, or before.
    fn spawn_until_closed(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let closed = self.closed.clone();
        self.spawn(async move {
            closed.run_until_cancelled(task).await;
            closed.cancelled().await;
        });
    }

    /// Like [`Node::spawn`], for a part that has its own threads. `stopped` completes when the part has stopped.
    fn watch(&mut self, name: &'static str, stopped: impl Future<Output = ()> + Send + 'static) {
        let closed = self.closed.clone();
        self.parts.spawn_named(name, async move {
            let _ = closed.run_until_cancelled(stopped).await;
        });
    }

    async fn start_seeds(
        &mut self,
        role: Role,
        bind: SocketAddr,
        advertise: SocketAddr,
        report: watch::Sender<Arc<SeedReport>>,
    ) -> anyhow::Result<()> {
        let urls = self.config.cluster.seed_urls().map(str::parse).collect::<Result<Vec<SeedUrl>, _>>()?;
        if urls.is_empty() {
            info!("no seeds are configured (cluster.seeds): other nodes need the address of this node as their seed");
        }
        let seeker = Seeker {
            urls,
            cluster: self.config.cluster.name.clone(),
            me: self.config.node.name.clone(),
            id: self.gossip.id,
            role,
            pace: Pace::default(),
            counters: Arc::clone(&self.seed_counters),
            report,
        };
        let is_auto = self.config.node.finds_address();
        let (local, local_rx) = watch::channel(Vec::new());
        if is_auto {
            local.send_replace(reachable_addresses(bind).unwrap_or_default());
            self.gossip.local_addresses(local.get()).await;
            self.spawn(watch_addresses(Arc::clone(&self.gossip), bind, local, self.closed.clone()));
        }
        if let setting @ (Advertise::Interface(_) | Advertise::Ipv6) = self.config.node.advertise.clone() {
            self.spawn(follow_interface(Arc::clone(&self.gossip), setting, bind, advertise, self.closed.clone()));
        }
        let source = SeedSource { node: self.config.node.name.clone(), started: self.first_started, is_auto };
        // Create the object before the seeker starts, so that the seeker writes it before its first read.
        let object = (role == Role::Balancer).then(|| source.object(advertise, &local_rx.get())).flatten();
        let (publish, publish_rx) = watch::channel(object);
        let (alone, alone_rx) = watch::channel(true);
        let (found, found_rx) = mpsc::channel(FOUND_MAX);
        self.spawn(watch_isolation(
            role,
            self.gossip.roster.clone(),
            self.gossip.join.clone(),
            alone,
            self.closed.clone(),
        ));
        if role == Role::Balancer {
            let (gossip, notices) = (Arc::clone(&self.gossip), self.notices.subscribe());
            self.spawn(publish_addresses(gossip, source, local_rx, notices, publish, self.closed.clone()));
        }
        self.spawn(forward_seeds(Arc::clone(&self.gossip), found_rx, self.closed.clone()));
        rejoin::start(self, role, alone_rx.clone());
        let (stopping, replaced) = (self.stopping.clone(), self.replaced.clone());
        self.spawn(async move {
            // A new process keeps the seed object of this node.
            replaced.run_until_cancelled(seeker.run(publish_rx, alone_rx, found, stopping)).await;
        });
        Ok(())
    }

    /// Starts the health checks of this node's applications. See [`Offering::new`].
    fn start_offering(&mut self, apps: Vec<AppConfig>, open_here: Option<watch::Receiver<OpenHere>>) -> Offering {
        let (offering, checks) =
            Offering::new(&self.gossip, self.notices.subscribe(), apps, open_here, self.closed.clone());
        self.spawn(checks);
        offering
    }

    /// Returns the sources of the admin API that both roles have. The caller adds those of its role.
    fn sources(&self, role: Role) -> Sources {
        Sources {
            node: NodeInfo { name: self.config.node.name.clone(), role, started: self.started },
            lifecycle: self.lifecycle.subscribe(),
            roster: self.gossip.roster.clone(),
            pools: None,
            managed: Managed::none(),
            join: self.gossip.join.clone(),
            keys: self.gossip.keys.clone(),
            seeds: self.seeds.clone(),
            files: self.files.subscribe(),
            notices: self.notices.subscribe(),
            problems: Arc::clone(problem::board()),
            listeners: None,
            generate: None,
            certificates: None,
            https: None,
            https_counters: None,
            local_apps: None,
            program: None,
            lists: None,
            gossip_counters: Arc::clone(&self.gossip.counters),
            seed_counters: Arc::clone(&self.seed_counters),
            proxy_counters: None,
            generate_counters: None,
            reload: self.reload.clone(),
            backend: None,
            invitations: None,
        }
    }

    /// Starts the admin API, and the search for problems in the reports. The log needs that even without the API.
    fn serve_admin(&mut self, sources: Sources) {
        self.spawn_until_closed(scrimp_admin::problems::follow(sources.clone()));
        if let Some(admin) = self.admin.take() {
            for address in admin.addresses() {
                info!("admin API listens at {address}");
            }
            let closed = self.closed.clone();
            self.spawn(async move { admin.serve(sources, closed).await });
        }
    }

    /// Reports to the admin API and to systemd that the node is ready.
    fn ready(&self) {
        self.lifecycle.send_replace(Lifecycle::Ready);
        notify_systemd(&[sd_notify::NotifyState::Ready]);
    }

    /// Waits for the next event.
    async fn next_event(&mut self) -> NodeEvent {
        tokio::select! {
            event = self.signals.next() => event,
            Some(answer) = self.reload_requests.recv() => NodeEvent::Reload(Some(answer)),
            error = self.parts.failure() => NodeEvent::PartFailed(error),
        }
    }

    /// Applies the cluster keys of a new configuration. Returns a text about them, which is empty if they did not
    /// change.
    async fn apply_keys(&mut self, new: &Config) -> Result<String, String> {
        let keys = &new.cluster.keys;
        if *keys == self.config.cluster.keys {
            return Ok(String::new());
        }
        self.gossip.rekey(keys.clone()).await.map_err(|error| format!("cluster.key: {error}"))?;
        self.config.cluster.keys.clone_from(keys);
        let ids: Vec<KeyId> = keys.iter().map(ClusterKey::id).collect();
        let lost = self.lost_without(&ids);
        if !lost.is_empty() {
            warn!("these members have none of this node's cluster keys now: {}", lost.join(", "));
        }
        let names: Vec<String> = ids.iter().map(ToString::to_string).collect();
        let in_use = match names.as_slice() {
            [only] => format!("; cluster key {only} is in use"),
            [first, others @ ..] => format!("; cluster key {first} is in use, also accepted: {}", others.join(", ")),
            [] => String::new(),
        };
        let lost = match lost.as_slice() {
            [] => String::new(),
            some => format!("; unreachable until they get one of these keys: {}", some.join(", ")),
        };
        Ok(in_use + &lost)
    }

    /// Logs and reports the outcome of a reload, and sends it to the client that has requested the reload. A refusal stays
    /// in the report until a reload succeeds.
    fn finish_reload(&self, answer: Option<ReloadAnswer>, outcome: Result<(String, ConfigReport), Refusal>) {
        let outcome = match outcome {
            Ok((done, report)) => {
                info!("configuration read again: {done}");
                self.files.send_replace(Arc::new(report));
                Ok(done)
            }
            Err(Refusal { reason, blocks_start }) => {
                warn!("{NOT_RELOADED}: {}", reason.replace('\n', "; "));
                self.files.send_modify(|report| {
                    let report = Arc::make_mut(report);
                    report.refused_at = Some(SystemTime::now().into());
                    (report.error, report.blocks_start) = (Some(reason.clone()), blocks_start);
                });
                Err(format!("{NOT_RELOADED}:\n{reason}"))
            }
        };
        answer.map(|answer| answer.send(outcome));
    }

    /// Returns the names of active members that have none of these keys, at most 20.
    fn lost_without(&self, keys: &[KeyId]) -> Vec<String> {
        let (roster, report) = (self.gossip.roster.get(), self.gossip.keys.get());
        let has_none = |member: &&Member| {
            let known = report.members.get(&member.id).filter(|_| member.state.is_active());
            known.is_some_and(|known| !known.opens.iter().any(|id| keys.contains(id)))
        };
        let name =
            |member: &Member| member.name.as_ref().map_or_else(|| member.address.to_string(), ToString::to_string);
        roster.members.iter().filter(has_none).take(20).map(name).collect()
    }

    /// Begins the graceful shutdown: the node is no longer ready, and the seeker removes its seed object. A further
    /// stop signal ends the process immediately, unless it comes within [`SAME_STOP`]: some supervisors and terminals
    /// send two.
    fn begin_shutdown(&mut self) {
        self.lifecycle.send_replace(Lifecycle::Draining);
        notify_systemd(&[sd_notify::NotifyState::Stopping]);
        self.stopping.cancel();
        let mut signals = std::mem::replace(&mut self.signals, Signals::none());
        let abort = self.abort.clone();
        let began = Instant::now();
        tokio::spawn(async move {
            while !matches!(signals.next().await, NodeEvent::Stop) || began.elapsed() < SAME_STOP {}
            warn!("second stop signal: exiting immediately");
            abort.cancel();
            tokio::time::sleep(ABORT_DELAY).await;
            std::process::exit(1);
        });
    }

    /// Waits for the drain deadline: 30 s after the first stop signal, or the second signal.
    async fn wait_for_drain_deadline(&mut self) {
        self.signals.stop().await;
        info!("stop signal: open connections have {DRAIN_TIMEOUT:?} to finish");
        let _ = timeout(DRAIN_TIMEOUT, self.signals.stop()).await;
    }

    /// Leaves the cluster and waits until all tasks have ended.
    async fn finish_shutdown(self) {
        self.gossip.leave().await;
        self.closed.cancel();
        self.parts.join().await;
        info!("left the cluster, exiting");
    }
}

const NOT_RELOADED: &str = "the new configuration was not applied, the old one stays in use";

const NO_KEY_LEFT: &str = "cluster.key: this node runs with a key, and the new configuration has none: restore the key file, \
                           or restart the node to run without a key";
const FIRST_KEY: &str = "cluster.key: this node runs without a key: restart all nodes of the cluster to introduce one";

/// Why a new configuration was not applied.
struct Refusal {
    reason: String,
    /// Whether a restart with this configuration would fail too.
    blocks_start: bool,
}

impl From<String> for Refusal {
    fn from(reason: String) -> Self {
        Self { reason, blocks_start: true }
    }
}

impl Refusal {
    /// Returns the refusal of a change that only a restart can apply.
    fn until_restart(reason: &str) -> Self {
        Self { reason: reason.to_owned(), blocks_start: false }
    }
}

/// Returns the report for a configuration that was just applied.
fn files_in_use(config: &Config, role: Role) -> ConfigReport {
    let is_ignored = |app: &&AppConfig| role == Role::Balancer && app.backends.is_empty() && app.has_auto_port;
    let ignored = config.apps.iter().filter(is_ignored);
    ConfigReport {
        files: config.files.iter().filter_map(|file| Some((file.clone(), scrimp_admin::read_regular(file)?))).collect(),
        ignored_apps: ignored.map(|app| app.app.name.clone()).collect(),
        ..ConfigReport::default()
    }
}

/// Reads the configuration again. Also returns a note that names the changed settings which only a restart applies, and
/// the report for the time when the configuration is applied.
fn read_again(old: &Config, role: Role, read_config: &ReadConfig) -> Result<(Config, String, ConfigReport), Refusal> {
    let new = read_config().map_err(|config_errors| config_errors.to_string())?;
    match (old.cluster.keys.is_empty(), new.cluster.keys.is_empty()) {
        (false, true) => return Err(Refusal::until_restart(NO_KEY_LEFT)),
        (true, false) => return Err(Refusal::until_restart(FIRST_KEY)),
        _ => {}
    }
    let changed = scrimp_config::restart_needed(old, &new);
    let note = match changed.as_slice() {
        [] => String::new(),
        some => format!("; changed, but only a restart applies: {}", some.join(", ")),
    };
    let needs_restart = changed.into_iter().map(str::to_owned).collect();
    let report = ConfigReport { needs_restart, ..files_in_use(&new, role) };
    Ok((new, note, report))
}

fn bind_admin(config: &Config) -> anyhow::Result<Option<Admin>> {
    let token = config.admin.token.as_ref().map(|path| {
        std::fs::read_to_string(path)
            .map(|text| text.lines().next().unwrap_or_default().trim().to_owned())
            .with_context(|| format!("admin.token: cannot read {}", path.display()))
    });
    match Admin::bind(&config.admin.listen, token.transpose()?) {
        Ok(admin) => Ok(Some(admin.with_hosts(config.admin.hosts.clone()))),
        // The default socket was not asked for, so the node also runs without it.
        Err(error) if config.admin.is_default => {
            warn!("`scrimp status` will not reach this node: {error}");
            Ok(None)
        }
        Err(error) => Err(anyhow::Error::new(error).context("admin.listen")),
    }
}

/// Lists the ports at which this node itself answers. No offer may lead there.
fn own_ports(gossip: SocketAddr, admin: Option<&Admin>) -> Vec<(Port, IpProtocol)> {
    let admin = admin.into_iter().flat_map(Admin::addresses).filter_map(|address| match address {
        AdminAddr::Tcp(address) => Some((address.port(), IpProtocol::Tcp)),
        AdminAddr::Unix(_) => None,
    });
    let all = [(gossip.port(), IpProtocol::Tcp), (gossip.port(), IpProtocol::Udp)].into_iter().chain(admin);
    all.filter_map(|(port, protocol)| Some((Port::new(port)?, protocol))).collect()
}

/// Binds the port of the gossip. If a balancer and a backend run on one machine and no port is configured, the second
/// one uses the next port. `has_admin` says whether this node could bind its admin addresses. If not, another node of
/// the same role runs here, and a port in use is an error.
fn bind_gossip(config: &Config, role: Role, has_admin: bool) -> anyhow::Result<Bound> {
    let first = config.gossip(role);
    let next = SocketAddr::new(first.bind.ip(), scrimp_config::GOSSIP_PORT + 1);
    if config.node.is_default_bind && inherited::has(Type::DGRAM, &next.into()) {
        return Bound::bind(scrimp_gossip::Config { bind: next, ..first });
    }
    let has_choice = config.node.is_default_bind && has_admin;
    Bound::bind(first).or_else(|error| {
        let second = scrimp_gossip::Config { bind: next, ..config.gossip(role) };
        let bound = has_choice.then(|| Bound::bind(second).ok()).flatten().ok_or(error)?;
        info!(
            "port {} is in use: the gossip uses {next}; open this port between the machines too",
            scrimp_config::GOSSIP_PORT
        );
        Ok(bound)
    })
}

/// Tells the seeker whether this node is isolated and needs a seed soon. A backend that knows no balancer counts as
/// isolated: a balancer that restarts does not know the backends, and its address is in the seed stores.
async fn watch_isolation(
    role: Role,
    mut roster: watch::Receiver<Arc<Roster>>,
    mut join: watch::Receiver<Arc<JoinReport>>,
    alone: watch::Sender<bool>,
    closed: CancellationToken,
) {
    loop {
        let lacks_balancer = role == Role::Backend && roster.get_and_update().active(Role::Balancer) == 0;
        let is_alone = join.get_and_update().alone || lacks_balancer;
        alone.send_if_modified(|last| std::mem::replace(last, is_alone) != is_alone);
        tokio::select! {
            changed = roster.changed() => if changed.is_err() { return },
            changed = join.changed() => if changed.is_err() { return },
            () = closed.cancelled() => return,
        }
    }
}

/// Forwards the addresses that the seeker finds to the gossip.
async fn forward_seeds(gossip: Arc<Gossip>, mut found: mpsc::Receiver<Vec<SocketAddr>>, closed: CancellationToken) {
    while let Some(Some(seeds)) = closed.run_until_cancelled(found.recv()).await {
        gossip.seeds(seeds).await;
    }
}

/// Sends a state to systemd. Does nothing if this process is not a systemd service.
fn notify_systemd(state: &[sd_notify::NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        warn!("cannot notify systemd: {error}");
    }
}

/// The Unix signals that a node handles.
struct Signals {
    stop: Option<(Signal, Signal)>,
    reload: Option<Signal>,
    reopen: Option<Signal>,
    upgrade: Option<Signal>,
}

impl Signals {
    fn new() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self {
            stop: Some((listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?)),
            reload: Some(listen(SignalKind::hangup())?),
            reopen: Some(listen(SignalKind::user_defined1())?),
            upgrade: Some(listen(SignalKind::user_defined2())?),
        })
    }

    fn none() -> Self {
        Self { stop: None, reload: None, reopen: None, upgrade: None }
    }

    /// Waits for the next signal to stop.
    async fn stop(&mut self) {
        match &mut self.stop {
            Some((terminate, interrupt)) => {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                }
            }
            None => std::future::pending().await,
        }
    }

    /// Waits for the next signal.
    async fn next(&mut self) -> NodeEvent {
        let (Some((terminate, interrupt)), Some(reload), Some(reopen), Some(upgrade)) =
            (&mut self.stop, &mut self.reload, &mut self.reopen, &mut self.upgrade)
        else {
            return std::future::pending().await;
        };
        loop {
            tokio::select! {
                _ = terminate.recv() => return NodeEvent::Stop,
                _ = interrupt.recv() => return NodeEvent::Stop,
                _ = reload.recv() => return NodeEvent::Reload(None),
                _ = upgrade.recv() => return NodeEvent::Upgrade,
                // Some tools send this signal so that a program reopens its log file. There is none, but without this
                // branch the signal would kill the process.
                _ = reopen.recv() => {}
            }
        }
    }
}

/// Stop signals that follow the first one within this time count as the same one.
const SAME_STOP: Duration = Duration::from_millis(500);
/// Time between aborting the shutdown steps and the exit of the process.
const ABORT_DELAY: Duration = Duration::from_millis(100);
