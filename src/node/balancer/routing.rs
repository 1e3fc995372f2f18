//! Starts the computation of the pools, and the sources of backends that are not in the gossip: service discovery, and
//! the applications on the balancer's own machine.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use scrimp_config::{AppConfig, Config, LbConfig, Mode};
use scrimp_external_discovery::saved_lists::SavedLists;
use scrimp_generate::omitted::TemplateSupport;
use scrimp_generate::worker_user::WorkerUser;
use scrimp_generate::workers::Program;
use scrimp_health::open_ports::PortTests;
use scrimp_judge::WatchReports;
use scrimp_model::closed_id::ClosedId;
use scrimp_model::pool_settings::{Direct, PoolSettings};
use scrimp_model::ready_path::Identity;
use scrimp_offer::feedback::{Feedback, OpenInOldProcesses};
use scrimp_offer::listed;
use scrimp_offer::offering::{Offering, OwnFeedback};
use scrimp_pools::outlier::Findings;
use scrimp_pools::pool::{ConnectFailures, ListedApp, Pools, SecureHosts};
use scrimp_replication::removals::Trust;
use scrimp_replication::routes::KnownRoutes;
use scrimp_report::{CountOldWorkers, ListReport, changes, problem};
use scrimp_sys::inherited;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::timeout;

use super::pools::{
    self, InputChannels, Progress, Publisher, Serving, Updater, Verdicts, Warnings, WitnessedAddresses,
};
use crate::Node;
use crate::upgrade::check::Outcomes;
use crate::upgrade::sockets;

/// Timeout for a reload to wait for recomputed pools. It is needed because a balancer computes no pools until it knows
/// the list of removed backends.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(2);

/// The channel for reporting the loopback aliases of tunnelled applications that another process has bound.
pub(super) type TakenAliases = watch::Sender<Arc<HashSet<SocketAddr>>>;

/// A balancer's current pools, and the channels through which a reload changes the inputs from which they are computed.
pub(super) struct Routing {
    pub(super) pools: watch::Receiver<Arc<Pools>>,
    /// The applications on this balancer's own machine.
    pub(super) offering: Offering,
    /// The state of each list of backends that service discovery reads.
    pub(super) list_reports: watch::Receiver<Arc<Vec<ListReport>>>,
    /// The requests and connections that this balancer's processes from before an upgrade still have open.
    pub(super) open_in_old_processes: watch::Receiver<OpenInOldProcesses>,
    /// Counts the workers of nginx or HAProxy that still run an old configuration. `None` in proxy mode.
    pub(super) count_old_workers: Option<CountOldWorkers>,
    /// The settings of generate mode, from which `count_old_workers` knows the program to look for.
    pub(super) generate: watch::Sender<Option<scrimp_generate::Config>>,
    settings: watch::Sender<PoolSettings>,
    /// The user of nginx or HAProxy whom the tunnel admits. `None` with the built-in proxy.
    pub(super) worker_user: Option<WorkerUser>,
    /// The applications whose backends come from service discovery.
    listed_apps: watch::Sender<Arc<Vec<AppConfig>>>,
}

/// The channels on which tasks such as health checks report their results to the computation of the pools. These tasks
/// also read the pools, so they start later.
pub(super) struct Observers {
    pub(super) backends: BackendFindings,
    pub(super) taken_aliases: TakenAliases,
    pub(super) secure_hosts: watch::Sender<SecureHosts>,
    pub(super) witnessed: watch::Sender<WitnessedAddresses>,
    pub(super) opened: watch::Sender<Option<ClosedId>>,
    pub(super) takeover: TakeoverChannels,
    pub(super) serving: watch::Sender<Serving>,
}

/// The channels on which a balancer's checks of its backends report their findings, such as connect failures and
/// outliers.
#[derive(Default)]
pub(super) struct BackendFindings {
    pub(super) connect_failures: watch::Sender<Arc<ConnectFailures>>,
    pub(super) open_ports: watch::Sender<Arc<PortTests>>,
    pub(super) outliers: watch::Sender<Arc<Findings>>,
    /// Reports on how new programs handle requests, while their deploys can still be rolled back automatically. Each
    /// report is sent to the deploying backend.
    pub(super) watch_reports: watch::Sender<WatchReports>,
}

/// The channels between the computation of the pools and the task that takes over from the old process in an upgrade.
pub(super) struct TakeoverChannels {
    pub(super) progress: Progress,
    /// The channel for reporting the results of the trial connections.
    pub(super) trials: watch::Sender<Outcomes>,
    /// The channel for reporting how many requests and connections the old process still has open after an upgrade.
    pub(super) open_in_old_processes: watch::Sender<OpenInOldProcesses>,
}

/// The channels to and from the task that discovers backends which run no scrimp.
struct Discovery {
    apps: watch::Sender<Arc<Vec<AppConfig>>>,
    backends: watch::Receiver<Arc<Vec<ListedApp>>>,
    reports: watch::Receiver<Arc<Vec<ListReport>>>,
}

impl Routing {
    /// Starts the task that computes the pools. `trust` tells it which backends were removed, and `template` which
    /// settings the template of generate mode applies.
    ///
    /// # Errors
    /// In an upgrade, if a list of backends comes from standard input: the new process does not inherit that input.
    pub(super) async fn start(
        node: &mut Node,
        trust: Trust,
        template: watch::Receiver<Option<TemplateSupport>>,
    ) -> anyhow::Result<(Self, Observers)> {
        let discovery = start_discovery(node)?;
        let (offering, own_feedback) = start_offering(node).await;
        let (publisher, pools, progress) = start_publisher(node);

        // After an upgrade, the number of requests that the old process still has open is unknown (`None`) until it
        // reports them.
        let open_at_start = if node.old.is_some() { None } else { Some(HashMap::new()) };
        let observers = Observers {
            backends: BackendFindings::default(),
            taken_aliases: watch::Sender::default(),
            secure_hosts: watch::Sender::default(),
            opened: watch::Sender::default(),
            witnessed: watch::Sender::default(),
            serving: watch::Sender::default(),
            takeover: TakeoverChannels {
                progress,
                trials: watch::Sender::default(),
                open_in_old_processes: watch::Sender::new(open_at_start),
            },
        };

        let generate = watch::Sender::new(node.config.lb.generate.clone());
        let is_generating = node.config.lb.mode == Mode::Generate;
        let worker_user = worker_user(&node.config.lb);
        let routing = Self {
            pools,
            offering,
            list_reports: discovery.reports,
            open_in_old_processes: observers.takeover.open_in_old_processes.subscribe(),
            count_old_workers: is_generating.then(|| count_old_workers(generate.subscribe())),
            generate,
            settings: watch::Sender::new(pool_settings(&node.config.lb, worker_user.as_ref())),
            worker_user,
            listed_apps: discovery.apps,
        };

        let inputs = InputChannels {
            trust,
            settings: routing.settings.subscribe(),
            credentials: node.gossip.credentials.subscribe(),
            tunnels: node.gossip.tunnels.connected(),
            local_apps: routing.offering.local_apps(),
            listed: discovery.backends,
            opened: observers.opened.subscribe(),
            connect_failures: observers.backends.connect_failures.subscribe(),
            open_ports: observers.backends.open_ports.subscribe(),
            findings: observers.backends.outliers.subscribe(),
            taken_aliases: observers.taken_aliases.subscribe(),
            secure_hosts: observers.secure_hosts.subscribe(),
            witnessed: observers.witnessed.subscribe(),
            trials: observers.takeover.trials.subscribe(),
            template,
        };
        let feedback = Feedback::new(
            routing.count_old_workers.clone(),
            routing.open_in_old_processes.clone(),
            observers.backends.watch_reports.subscribe(),
            problem::board(),
        );
        let updater = Updater {
            gossip: Arc::clone(&node.gossip),
            inputs,
            machine: pools::machine(node),
            publisher,
            feedback,
            verdicts: Verdicts::new(observers.serving.subscribe()),
            warnings: Warnings::default(),
            own_feedback,
            closed: node.closed.clone(),
        };
        start_updater(node, &routing, updater);

        Ok((routing, observers))
    }

    /// Applies the applications of `config`, and the pool settings of `lb`.
    pub(super) async fn reload(&self, config: &Config, lb: &LbConfig) {
        self.settings.send_replace(pool_settings(lb, self.worker_user.as_ref()));
        self.listed_apps.send_replace(Arc::new(listed_apps(config)));
        self.offering.replace_apps(local_apps(config), Vec::new()).await;
    }

    /// Updates whether the tunnel admits nginx or HAProxy. While no worker runs, the last finding stays.
    pub(super) fn check_worker_user(&self) {
        let Some(user) = self.worker_user.as_ref().filter(|user| user.has_workers()) else { return };

        let found = user.tunnel_obstacle();
        self.settings
            .send_if_modified(|settings| std::mem::replace(&mut settings.tunnel_obstacle, found.clone()) != found);
    }

    /// Changes only the setting `lb.direct`, and waits until the pools have applied it.
    pub(super) async fn set_direct(&self, direct: Direct) {
        if self.settings.get().direct == direct {
            return;
        }

        self.settings.send_modify(|settings| settings.direct = direct.clone());
        let mut pools = self.pools.clone();
        let _ = timeout(UPDATE_TIMEOUT, pools.wait_for(|pools| pools.settings.direct == direct)).await;
    }

    /// Waits until the pools reflect the current inputs. That takes two updates, because one may already be running
    /// with older inputs.
    pub(super) async fn wait_for_pools(&mut self) {
        for _ in 0..2 {
            self.pools.mark_unchanged();

            // Mark an input as changed, to cause an update.
            self.settings.send_modify(|_| {});
            let _ = timeout(UPDATE_TIMEOUT, self.pools.changed()).await;
        }
    }
}

/// Finds the user of nginx or HAProxy. Returns `None` if the built-in proxy is used.
pub(crate) fn worker_user(lb: &LbConfig) -> Option<WorkerUser> {
    if lb.mode == Mode::Generate { lb.generate.as_ref().map(WorkerUser::of) } else { None }
}

/// Returns the pool settings of `lb`, with what keeps the workers of `user` from the tunnel.
pub(crate) fn pool_settings(lb: &LbConfig, user: Option<&WorkerUser>) -> PoolSettings {
    PoolSettings { tunnel_obstacle: user.and_then(WorkerUser::tunnel_obstacle), ..lb.pools.clone() }
}

/// Returns the applications whose backends run no scrimp, and come from service discovery.
pub(super) fn listed_apps(config: &Config) -> Vec<AppConfig> {
    config.apps.iter().filter(|app| !app.backends.is_empty()).cloned().collect()
}

/// Returns the configured applications that the balancer offers itself. It cannot offer any that needs a program or a
/// file server.
fn local_apps(config: &Config) -> Vec<AppConfig> {
    config.apps.iter().filter(|app| app.backends.is_empty() && !app.needs_backend()).cloned().collect()
}

/// Returns a function that counts the old workers of the nginx or HAProxy in the newest `settings`.
fn count_old_workers(settings: watch::Receiver<Option<scrimp_generate::Config>>) -> CountOldWorkers {
    Arc::new(move || settings.get().map_or(0, |settings| Program::of(&settings).count_old_workers()))
}

/// Starts service discovery for the backends that run no scrimp.
fn start_discovery(node: &mut Node) -> anyhow::Result<Discovery> {
    let apps = listed_apps(&node.config);
    listed::check_input(&apps, node.old.is_some())?;

    let (apps, apps_rx) = watch::channel(Arc::new(apps));
    let (backends_tx, backends) = watch::channel(Arc::default());
    let (reports_tx, reports) = watch::channel(Arc::default());
    let saved = SavedLists::new(&node.config.state);
    node.spawn(listed::run(apps_rx, saved, backends_tx, reports_tx, node.closed.clone()));

    Ok(Discovery { apps, backends, reports })
}

/// Starts to offer the applications of this machine. The returned sender takes this balancer's feedback about them,
/// such as the number of open requests while they drain.
async fn start_offering(node: &mut Node) -> (Offering, watch::Sender<OwnFeedback>) {
    let (own_feedback, own_feedback_rx) = watch::channel(None);
    let apps = local_apps(&node.config);
    let offering = node.start_offering(apps, Some(own_feedback_rx));

    // In an upgrade, other balancers keep using these applications. Check their health before the first offer, which
    // would otherwise announce them as starting.
    if let Some((_, old)) = &node.old {
        offering.wait_until_checked().await;
        if let Some(names) = &old.drained {
            offering.continue_drain(names).await;
        }
    }

    node.spawn(offering.clone().follow(node.closed.clone()));
    node.spawn(offering.clone().defer_to_local_backend(node.closed.clone()));
    node.spawn(changes::apps::run(offering.offered(), false, Arc::clone(&node.events), node.closed.clone()));
    (offering, own_feedback)
}

/// Creates the publisher of the pools, and starts to exchange the known routes with the other balancers. Also returns
/// the channel with the pools, and the progress of an upgrade's check that this process reaches all applications that
/// the old process reached.
fn start_publisher(node: &mut Node) -> (Publisher, watch::Receiver<Arc<Pools>>, Progress) {
    let known_routes = KnownRoutes::default();
    node.spawn_until_closed(known_routes.run(&node.gossip, &node.locations()));

    let old = node.old.as_ref().map(|(_, old)| old);
    let identity = Identity { cluster: node.config.cluster.name.clone(), node: node.config.node.name.clone() };
    let inherited_routes = old.map(|old| old.routes.clone());
    let (mut publisher, pools) = Publisher::new(&node.config.state, identity, inherited_routes, known_routes);

    let reached = old.and_then(|old| {
        let mut reached = old.reached.clone().still_wanted(&node.config.apps)?;
        reached.has_same_tls_settings = old.started.is_some_and(|started| has_same_tls_settings(&node.config, started));
        reached.unbound = sockets::unbound_addresses(&node.config.lb);
        Some(reached)
    });
    let progress = publisher.require(reached);
    (publisher, pools, progress)
}

/// Whether neither a configuration file nor the CA bundle for backends has changed `since` that time.
fn has_same_tls_settings(config: &Config, since: SystemTime) -> bool {
    let mut files = config.files.iter().chain(&config.lb.proxy.backend_tls.ca);
    files.all(|file| file.metadata().and_then(|file| file.modified()).is_ok_and(|changed_at| changed_at <= since))
}

/// Spawns the task that computes the pools. After an upgrade or with sockets from systemd, clients may already be
/// waiting, and incomplete pools would fail their requests. In these cases, the task first waits until all applications
/// are known.
fn start_updater(node: &mut Node, routing: &Routing, updater: Updater) {
    let old_members = node.old.as_ref().map(|(_, old)| old.members.clone());
    let list_count = listed_apps(&node.config).iter().map(|app| app.backends.len()).sum();
    let tunnels = node.gossip.tunnels.connected();
    let list_reports = routing.list_reports.clone();
    let offering = routing.offering.clone();

    node.spawn(async move {
        let may_have_clients = old_members.is_some() || !inherited::unused_ports().is_empty();
        if may_have_clients {
            let all_known = async {
                tokio::join!(
                    sockets::wait_for_offers(&updater.gossip, tunnels, old_members.as_deref()),
                    offering.wait_until_offered(),
                    updater.inputs.trust.wait_until_known(),
                    listed::wait_until_read(list_reports, list_count),
                )
            };
            let _ = updater.closed.run_until_cancelled(all_known).await;
        }

        updater.run().await;
    });
}
