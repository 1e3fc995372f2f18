//! Runs a node (`scrimp lb` or `scrimp backend`): starts the parts of its role, connects them, and stops them in order.
//!
//! ```text
//!  balancer:  seed ──addresses──► gossip ──Roster──► pool ──Pools──► proxy or generate
//!  backend:   health ──states──► gossip ◄──addresses── seed
//!  both:      spot warns before the machine stops; admin reads the reports of all parts
//! ```
//!
//! All sockets are bound before the first task starts, so that the error for a wrong address names its setting. The
//! parts exchange their newest state through `watch` channels: a slow reader skips old states and never falls behind.
//!
//! `balancer` and `backend` wire the two roles: begin with `balancer/start.rs`. `upgrade` replaces a node's process
//! without downtime. `tasks` and `watchdog` detect parts that have stopped or hang.

mod address;
mod backend;
mod balancer;
mod bind;
mod rejoin;
mod relay;
mod reload;
mod seeds;
mod signals;
mod skipped;
mod tasks;
mod tunnel;
mod unreadable;
mod upgrade;
mod watchdog;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
pub use backend::{prepare as prepare_backend, run as run_backend};
pub use balancer::run as run_balancer;
use scrimp_admin::{Admin, Lifecycle, NodeInfo, Recorder, ReloadReply, Sources};
use scrimp_config::{AppConfig, Config, ConfigErrors, Reread};
use scrimp_gossip::Gossip;
use scrimp_model::app::IpProtocol;
use scrimp_model::certificate::Managed;
use scrimp_model::member::Role;
use scrimp_offer::offering::{Offering, OwnFeedback};
use scrimp_offer::{DRAIN_TIMEOUT, notices};
use scrimp_replication::store::Locations;
use scrimp_report::balancers::Balancers;
use scrimp_report::events::EventLog;
use scrimp_report::{ConfigReport, GossipCounters, NoticeReport, SeedCounters, SeedReport, changes, problem};
use scrimp_sys::address::resolve;
use scrimp_sys::inherited::PassedSocket;
use tasks::Tasks;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use crate::bind::{bind_admin, bind_gossip, own_sockets};
use crate::reload::files_in_use;
use crate::signals::Signals;
use crate::upgrade::takeover::Takeover;
pub use crate::upgrade::takeover::{connect as connect_old_process, detach, is_successor, report_failure};
use crate::upgrade::{OldNode, sockets};

/// Capacity of the channel for reload requests. A further request is refused, because a reload is in progress.
const RELOADS_MAX: usize = 1;

/// A stop signal within this time after the first one is ignored, because some supervisors and terminals send two.
const SAME_STOP: Duration = Duration::from_millis(500);

/// Time that the shutdown gets to kill the programs after a second stop signal, before the process exits.
const ABORT_DELAY: Duration = Duration::from_millis(100);

/// Reads the configuration again, with the same flags and variables as when the node started.
pub type ReadConfig = Arc<dyn Fn(Reread<'_>) -> Result<Config, ConfigErrors> + Send + Sync>;

/// The state and tasks of a running node that balancers and backends have in common.
struct Node {
    /// The configuration in use. A deploy changes it only after the site was saved.
    config: Config,
    gossip: Arc<Gossip>,
    /// The state that this balancer publishes to the other balancers, and the state that each of them publishes. Unused
    /// on a backend.
    balancers: Balancers,
    /// The node's essential tasks. If one of them stops or panics, the node exits with an error.
    parts: Tasks,

    /// The address at which the gossip listens.
    bind: SocketAddr,
    /// The address that this node advertised at startup. A node that has the cluster key needs no invitation and issues
    /// its own credential, whose id is derived from this address.
    first_address: SocketAddr,
    /// The floating IP addresses, which this node never advertises. A reload can change them.
    floating: watch::Sender<Vec<IpAddr>>,
    /// The addresses at which this node's gossip and admin API listen. A balancer rejects offered applications that
    /// would forward clients to these sockets.
    own_sockets: Vec<(SocketAddr, IpProtocol)>,

    /// The tasks that relay tunnel traffic: one for each tunnel connection to an application of this node, and one for
    /// each connection to a loopback alias (where nginx or HAProxy enters the tunnel).
    relays: TaskTracker,
    /// The thread that runs the tunnel. On a balancer it does nothing else, so that processing a large offer cannot
    /// delay a database query.
    relay_thread: Handle,

    /// The admin API server, held here between binding its sockets and starting to serve. `None` afterwards.
    admin: Option<Admin>,
    lifecycle: watch::Sender<Lifecycle>,
    seeds: watch::Receiver<Arc<SeedReport>>,
    seed_counters: Arc<SeedCounters>,
    /// The state of the configuration files, for the status.
    files: watch::Sender<Arc<ConfigReport>>,
    /// The termination notices for this machine.
    notices: watch::Sender<Arc<NoticeReport>>,
    /// The event log, which covers the last day.
    events: Arc<EventLog>,
    /// Saves the traffic history and the events for the next process. `None` until the node has started.
    recorder: Option<Arc<Recorder>>,

    signals: Signals,
    reload: mpsc::Sender<ReloadReply>,
    reload_requests: mpsc::Receiver<ReloadReply>,

    /// Cancelled when the graceful shutdown begins.
    stopping: CancellationToken,
    /// Cancelled at the second stop signal, which aborts the shutdown steps in progress.
    abort: CancellationToken,
    /// Cancelled when this node has left the cluster, which makes the remaining tasks exit.
    closed: CancellationToken,
    /// Cancelled when a new process has taken over in an upgrade.
    replaced: CancellationToken,

    /// When this process started.
    started: SystemTime,
    /// When the node started. After an upgrade, that is the start of its first process.
    first_started: SystemTime,
    /// In an upgrade, the connection to the old process and the state that it has handed over.
    old: Option<(Takeover, OldNode)>,
    /// Copies of the admin sockets, for the process that replaces this one.
    admin_sockets: Vec<PassedSocket>,
}

/// An event that the main loop of a node handles.
enum NodeEvent {
    /// A stop signal: drain, leave the cluster, exit.
    Stop,
    /// A request to read the configuration again. If it came through the admin API, it has a channel for the reply.
    Reload(Option<ReloadReply>),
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

        // Take the inherited sockets first, so that binding reuses them.
        let takeover = if role == Role::Balancer { sockets::take()? } else { Takeover::start()? };
        let admin = bind_admin(&config)?;
        let bound = bind_gossip(&config, role, admin.is_some())?;
        sockets::check_ports(config.lb.mode)?;

        let bind = bound.address();
        let floating = config.lb.failover.floating_addresses();
        let (advertise, reason) = resolve(&config.node.advertise, bind, &floating).await.context("node.advertise")?;

        // In a binary upgrade, the old and the new process share the gossip socket. The old process must stop reading
        // from it before this one starts.
        let old = match takeover {
            Some(mut takeover) => {
                let settings = balancer::pool_settings(&config.lb, balancer::worker_user(&config.lb).as_ref());
                let old_node = takeover.begin(&settings.effective_direct()).await?;
                Some((takeover, old_node))
            }
            None => None,
        };
        let gossip = Arc::new(bound.start(advertise, Arc::<GossipCounters>::default())?);
        let balancers = restore_cluster_state(&gossip, &config, old.as_ref().map(|(_, old_node)| old_node)).await;

        info!(
            "{} {} of cluster {} listens for gossip at {bind} and advertises {advertise} ({reason})",
            role.as_str(),
            config.node.name,
            config.cluster.name
        );
        warn_about_identity(&config);

        let own_sockets = own_sockets(bind, admin.as_ref());
        let (reload, reload_requests) = mpsc::channel(RELOADS_MAX);
        let (seeds_tx, seeds) = watch::channel(Arc::default());
        let relay_thread = match role {
            Role::Balancer => tasks::start_thread("relay").context("cannot start the thread of the tunnel")?,
            Role::Backend => Handle::current(),
        };

        let mut node = Self {
            files: watch::Sender::new(Arc::new(files_in_use(&config, role))),
            notices: watch::Sender::default(),
            events: Arc::clone(problem::board().events()),
            recorder: None,
            first_address: advertise,
            gossip,
            relays: TaskTracker::new(),
            relay_thread,
            bind,
            floating: watch::Sender::new(floating),
            balancers,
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
            parts: Tasks::default(),
            admin_sockets: admin.as_ref().map_or_else(|| Ok(Vec::new()), Admin::sockets)?,
            admin,
            first_started: old.as_ref().and_then(|(_, node)| node.started).unwrap_or(started),
            old,
            own_sockets,
            config,
        };

        node.watch("gossip", node.gossip.stopped());
        node.start_watchdog();
        node.start_seeds(role, bind, advertise, seeds_tx).await?;
        node.start_member_events(role);

        if role == Role::Balancer {
            node.start_tunnels();
            node.spawn_until_closed(scrimp_replication::exchange_states(
                Arc::clone(&node.gossip),
                node.balancers.clone(),
            ));
        }
        Ok(node)
    }

    /// Sends keep-alive pings to systemd's watchdog until a binary upgrade replaces this process. After that, systemd
    /// would reject them: it accepts notifications only from a service's main process.
    fn start_watchdog(&mut self) {
        let replaced = self.replaced.clone();
        self.spawn_until_closed(async move {
            replaced.run_until_cancelled(watchdog::run()).await;
        });
    }

    /// Starts to record the members that join and leave, and to watch for a termination notice for this machine.
    fn start_member_events(&mut self, role: Role) {
        let roster = self.gossip.roster.clone();
        let join = self.gossip.join.clone();
        self.spawn(changes::members::run(roster.clone(), join, Arc::clone(&self.events), self.closed.clone()));

        if let Some(source) = self.config.node.notices.source() {
            self.spawn(notices::run(source, role, roster, self.notices.clone(), self.closed.clone()));
        }
    }

    /// Starts a task. If it exits or panics before the node closes, the node exits with an error.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.parts.spawn(task);
    }

    /// Starts a task that is cancelled when the node closes. It may return earlier, but a panic makes the node exit.
    fn spawn_until_closed(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.parts.spawn_named(tasks::name_of(&task), until_closed(self.closed.clone(), task));
    }

    /// Like [`Node::spawn_until_closed`], but on the thread of the tunnel. Tasks that `task` spawns run there too.
    fn spawn_relay(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.parts.spawn_on(&self.relay_thread, "tunnel", until_closed(self.closed.clone(), task));
    }

    /// Like [`Node::spawn`], for a component that runs on its own threads: the node exits with an error if `stopped`
    /// completes before the node closes.
    fn watch(&mut self, name: &'static str, stopped: impl Future<Output = ()> + Send + 'static) {
        let closed = self.closed.clone();
        self.parts.spawn_named(name, async move {
            let _ = closed.run_until_cancelled(stopped).await;
        });
    }

    /// Returns where this node stores the documents that balancers share: its state directory and the seed stores.
    fn locations(&self) -> Locations {
        Locations {
            state: self.config.state.clone(),
            seeds: self.config.cluster.seeds.clone(),
            cluster: self.config.cluster.name.clone(),
            node: self.config.node.name.clone(),
        }
    }

    /// Starts the health checks of this node's applications, and its end of the tunnel. See [`Offering::new`].
    fn start_offering(&mut self, apps: Vec<AppConfig>, own_feedback: Option<watch::Receiver<OwnFeedback>>) -> Offering {
        let (offering, checks) =
            Offering::new(&self.gossip, self.notices.subscribe(), apps, own_feedback, self.closed.clone());
        skipped::update(&self.config, &offering);
        let offering = offering.with_saved_drains(self.config.state.file("drained"));
        let offering = offering.with_saved_terms(self.config.state.file("databases"));
        let offering = offering.with_saved_deletions(self.config.state.file("deleted"), &self.config.apps);
        self.spawn(checks);
        self.spawn_until_closed(offering.clone().follow_elections());
        self.spawn_until_closed(offering.remember_balancers(self.config.state.file("balancers.json")));
        self.start_agent(&offering);
        offering
    }

    /// Collects the state from which the admin API builds its responses, as far as both roles have it. The caller adds
    /// the state that is specific to a balancer or a backend.
    fn sources(&self, role: Role) -> Sources {
        Sources {
            node: NodeInfo {
                name: self.config.node.name.clone(),
                role,
                started: self.started,
                is_upgrade: self.first_started != self.started,
            },
            lifecycle: self.lifecycle.subscribe(),
            roster: self.gossip.roster.clone(),
            balancers: (role == Role::Balancer).then(|| self.balancers.clone()),
            pools: None,
            managed: Managed::none(),
            join: self.gossip.join.clone(),
            keys: self.gossip.keys.clone(),
            seeds: self.seeds.clone(),
            files: self.files.subscribe(),
            notices: self.notices.subscribe(),
            problems: Arc::clone(problem::board()),
            history: Arc::default(),
            listeners: None,
            generate: None,
            certificates: None,
            https: None,
            https_counters: None,
            failover: None,
            failover_counters: None,
            local_apps: None,
            programs: None,
            lists: None,
            uses: None,
            gossip_counters: Arc::clone(&self.gossip.counters),
            seed_counters: Arc::clone(&self.seed_counters),
            proxy_counters: None,
            generate_counters: None,
            reload: self.reload.clone(),
            backend: None,
            deploys: None,
            key_reload: None,
            invitations: None,
            removals: None,
            open: None,
            relay: None,
            alerts: None,
            depot: None,
        }
    }

    /// Starts the admin API, if there is one. In any case, starts the task that finds the problems for the status,
    /// because these are also logged.
    fn serve_admin(&mut self, mut sources: Sources) {
        self.start_recorder(sources.clone());
        self.spawn_until_closed(unreadable::report(self.config.state.clone()));
        self.spawn_until_closed(scrimp_admin::problems::follow(sources.clone()));
        if let Some(admin) = self.admin.take() {
            for address in admin.addresses() {
                info!("admin API listens at {address}");
            }
            let (relay, requests) = mpsc::channel(1);
            sources.relay = Some(relay);
            self.spawn_until_closed(relay::run(Arc::clone(&self.gossip), requests));

            let closed = self.closed.clone();
            self.spawn(async move { admin.serve(sources, closed).await });
        }
    }

    /// Restores the traffic history and the events that the previous process saved, and keeps recording. In an upgrade,
    /// call this only after taking over from the old process, because that saves them just before it hands over.
    fn start_recorder(&mut self, sources: Sources) {
        let recorder = Arc::new(Recorder::restore(sources, &self.config.state));
        self.recorder = Some(Arc::clone(&recorder));
        self.spawn_until_closed(async move { recorder.run().await });
    }

    /// Saves the history and the events for the next process.
    fn save_history(&self) {
        if let Some(recorder) = &self.recorder {
            recorder.save();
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
            Some(reply) = self.reload_requests.recv() => NodeEvent::Reload(Some(reply)),
            error = self.parts.failure() => NodeEvent::PartFailed(error),
        }
    }

    /// Begins the graceful shutdown: the node reports that it is not ready, and removes its address from the seed
    /// stores. A further stop signal makes the process exit immediately, unless it comes within [`SAME_STOP`].
    fn begin_shutdown(&mut self) {
        self.lifecycle.send_replace(Lifecycle::Draining);
        notify_systemd(&[sd_notify::NotifyState::Stopping]);
        self.stopping.cancel();

        let mut signals = std::mem::replace(&mut self.signals, Signals::none());
        let abort = self.abort.clone();
        let began = Instant::now();
        tokio::spawn(async move {
            loop {
                let is_stop = matches!(signals.next().await, NodeEvent::Stop);
                if is_stop && began.elapsed() >= SAME_STOP {
                    break;
                }
            }
            warn!("second stop signal: exiting immediately");
            abort.cancel();
            tokio::time::sleep(ABORT_DELAY).await;
            std::process::exit(1);
        });
    }

    /// Waits until this process, which a binary upgrade has replaced, must close its remaining connections: 30 s after
    /// a stop signal, or as soon as a second one arrives.
    async fn wait_for_drain_deadline(&mut self) {
        self.signals.stop().await;
        info!("stop signal: open connections have {DRAIN_TIMEOUT:?} to finish");
        let _ = timeout(DRAIN_TIMEOUT, self.signals.stop()).await;
    }

    /// Leaves the cluster and waits until all tasks have exited.
    async fn finish_shutdown(self) {
        self.gossip.leave().await;
        self.save_history();
        self.closed.cancel();
        self.parts.join().await;
        info!("left the cluster, exiting");
    }
}

/// Restores what the node knew about its cluster: the list of removed backends and, in an upgrade, the members and the
/// state that it published to other balancers.
async fn restore_cluster_state(gossip: &Gossip, config: &Config, old_node: Option<&OldNode>) -> Balancers {
    let inherited_removals = old_node.and_then(|old_node| old_node.removals.clone());
    scrimp_replication::removals::restore(gossip, &config.state, inherited_removals);

    let balancers = Balancers::default();
    if let Some(old_node) = old_node {
        balancers.publish(|state| state.clone_from(&old_node.state));
        gossip.remember(old_node.absent.iter().cloned().map(Into::into).collect()).await;
        gossip.set_seeds(old_node.members.clone()).await;
    }
    balancers
}

/// Logs a warning if `node.name` is ignored because the backend has joined under another name, and another if the
/// cluster has no key.
fn warn_about_identity(config: &Config) {
    if let Some(ignored) = &config.node.ignored_name {
        warn!("node.name {ignored} is ignored: this backend has joined as {}, and its key says so", config.node.name);
    }
    if !config.cluster.has_key() {
        warn!("no cluster key: other users of this machine can read the gossip; it never leaves this machine");
    }
}

/// Runs `task` until `closed` is cancelled. If `task` finishes first, keeps waiting for `closed`, because the node
/// treats a task that exits early as a fatal error.
async fn until_closed(closed: CancellationToken, task: impl Future<Output = ()>) {
    closed.run_until_cancelled(task).await;
    closed.cancelled().await;
}

/// Sends a state to systemd. Does nothing if this process is not a systemd service.
fn notify_systemd(state: &[sd_notify::NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        warn!("cannot notify systemd: {error}");
    }
}
