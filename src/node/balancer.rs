//! Runs a balancer: computes the pools from the roster, and serves them with the proxy or through nginx or HAProxy.
//!
//! [`start`] lists the parts of a balancer in the order in which they start. This file has the rest of its life:
//! reloads, upgrades and the shutdown.

mod acme;
mod alerts;
mod depot;
mod failover;
mod invitations;
mod leave;
mod open;
mod output;
mod pools;
mod probes;
mod readiness;
mod routing;
mod start;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use output::{Output, Running};
use routing::Routing;
pub(super) use routing::{pool_settings, worker_user};
use scrimp_acme::Inbox;
use scrimp_acme::certificate_files::{Snapshot, Watcher};
use scrimp_config::{Config, LbConfig, Mode, Reread};
use scrimp_generate::TemplateSource;
use scrimp_generate::worker_user::WorkerUser;
use scrimp_model::Failure;
use scrimp_model::app::AppState;
use scrimp_model::member::Role;
use scrimp_model::name::SiteName;
use scrimp_model::shared_settings::SharedSetting;
use scrimp_offer::{DRAIN_TIMEOUT, listed, offering};
use scrimp_replication::removals;
use scrimp_report::ConfigReport;
use scrimp_report::requests::{DeployRequest, DeployStep, StepReply};
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::{AliasListeners, Broker, ExternalProxy};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep_until, timeout, timeout_at};
use tracing::{info, warn};

use super::reload::{Refusal, read_again};
use super::upgrade::{self, Executable, FINISH_TIMEOUT, OldNode, Successor, has_service_manager};
use super::{Node, NodeEvent, ReadConfig, skipped};
use crate::upgrade::check::{Reached, Target};
use crate::upgrade::trial::Trials;

/// Minimum time that other balancers get at a shutdown to finish their requests to the applications of this machine.
const DRAIN_MIN: Duration = Duration::from_secs(5);

/// Timeout for nginx or HAProxy to load a newly generated configuration. It allows for the minimum delay between
/// reloads, and for validating the file.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// How often to look at the user of nginx or HAProxy, which may start later than the balancer.
const WORKER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Minimum time between two such checks, because any local user can cause a refusal.
const WORKER_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// Runs a balancer until a stop signal, or until a new process replaces it.
///
/// # Errors
/// If it cannot start, or if one of its parts has stopped.
pub async fn run(config: Config, read_config: ReadConfig) -> anyhow::Result<()> {
    let executable = Executable::current();
    let (deploys, mut deploy_requests) = mpsc::channel(offering::REQUESTS_MAX);
    let mut balancer = Balancer::start(config, deploys).await?;
    let mut workers_checked = Instant::now();

    loop {
        let event = tokio::select! {
            event = balancer.node.next_event() => event,
            files = balancer.certificates.files.next_change() => {
                balancer.reload_certificates(files).await;
                continue;
            }
            Some(request) = deploy_requests.recv() => {
                balancer.deploy(request, &read_config).await;
                continue;
            }
            () = next_worker_check(&balancer.tunnel.aliases, workers_checked), if balancer.routing.worker_user.is_some() => {
                workers_checked = Instant::now();
                balancer.routing.check_worker_user();
                continue;
            }
        };

        let upgrade_reply = match event {
            NodeEvent::Stop => break,
            // Exit without draining: the sooner the service manager restarts the balancer, the sooner clients are
            // served.
            NodeEvent::PartFailed(error) => return Err(error),
            NodeEvent::Upgrade => None,
            // A reload also upgrades a service whose binary has been replaced on disk.
            NodeEvent::Reload(reply) if executable.is_replaced() && has_service_manager() => reply,
            NodeEvent::Reload(reply) => {
                let outcome = balancer.reload(&read_config).await;
                if outcome.is_ok() {
                    upgrade::FAILED.clear();
                }

                let outcome = outcome.map(|(message, report)| (message + &executable.note(), report));
                balancer.node.finish_reload(reply, outcome);
                continue;
            }
        };

        if let Some(successor) = executable.upgrade(balancer.start_successor(&executable), upgrade_reply).await {
            drop(deploy_requests);
            return balancer.finish_replaced(successor).await;
        }
    }

    // Close the channel, so that a waiting `scrimp deploy` fails now and not after the shutdown.
    drop(deploy_requests);
    balancer.hand_over(&read_config).await?;
    balancer.shut_down().await;
    Ok(())
}

/// A running balancer.
struct Balancer {
    node: Node,
    routing: Routing,
    /// The part that serves the routes: the built-in proxy, or the generator of nginx or HAProxy configuration.
    output: Running,
    tunnel: Tunnel,
    certificates: Certificates,
    leave: leave::Handle,
    /// The settings of the alerts and the heartbeat.
    alerts: watch::Sender<scrimp_alert::Settings>,
    failover: failover::Handle,
    /// Whether this process has replaced an older one in an upgrade.
    is_successor: bool,
}

/// The listeners through which other processes and nodes reach backends over this balancer's tunnels. The built-in
/// proxy does not need them.
struct Tunnel {
    /// Lets nginx, HAProxy and this balancer's older processes reach tunnelled backends.
    aliases: AliasListeners,
    /// Relays the connections of other nodes to internal applications.
    broker: Broker,
}

/// The sources of a balancer's certificates.
struct Certificates {
    /// Notices when a configured certificate file changes.
    files: Watcher,
    /// Passes new cluster keys to the ACME client, and exports its certificates for an upgrade. `None` if automatic
    /// HTTPS is off.
    inbox: Option<Inbox>,
}

impl Balancer {
    /// Reads the configuration again and applies it. Returns the message for the user, and the new state of the files.
    async fn reload(&mut self, read_config: &ReadConfig) -> Result<(String, ConfigReport), Refusal> {
        let (new, note, report) = read_again(&self.node.config, Role::Balancer, read_config)?;
        listed::check_input(&routing::listed_apps(&new), self.is_successor)
            .map_err(|error| Failure::from(error.to_string()))?;

        // Begin with the steps that can refuse the new configuration.
        let certificate_files = Snapshot::take(&new.lb.proxy.certificates, &new.lb.proxy.backend_tls).await;
        self.output.reload(&new).await?;
        self.certificates.files.set_loaded(certificate_files);
        let keys_note = self.node.apply_keys(&new).await?;

        // An application that a reload removes is not announced as deleted, because its file may be lost by accident.
        self.routing.offering.announce_deletions(&[], &new.apps).await;
        self.node.config.adopt_sites(&new);
        skipped::update(&self.node.config, &self.routing.offering);
        self.routing.worker_user = worker_user(&new.lb);
        self.routing.reload(&self.node.config, &new.lb).await;

        self.node.config.lb.reload(new.lb);
        self.distribute_settings();

        self.routing.wait_for_pools().await;
        Ok((format!("rules and limits are in use{keys_note}{note}"), report))
    }

    /// Takes the last step of a deploy on this machine, and sends the result to the command.
    async fn deploy(&mut self, DeployRequest { site, step, reply, .. }: DeployRequest, read_config: &ReadConfig) {
        let outcome = match step {
            DeployStep::Finish => self.reload_site(&site, read_config).await.map(StepReply::Output),
            _ => Err("this node is a balancer, and only a backend can try a site before it is saved".into()),
        };
        let _ = reply.send(outcome);
    }

    /// Applies the saved file of one site, and no edit of another file. Returns the message for the user. After an
    /// error, nothing has changed.
    async fn reload_site(&mut self, site: &SiteName, read_config: &ReadConfig) -> Result<String, Failure> {
        let new = read_config(Reread::File { running: &self.node.config, site: Some(site) });
        let new = new.map_err(|errors| self.node.explain_site_errors(&errors, read_config))?;
        listed::check_input(&routing::listed_apps(&new), self.is_successor).map_err(|error| error.to_string())?;

        let mut old_apps = self.node.config.apps.clone();
        old_apps.retain(|app| !app.needs_backend());
        self.routing.offering.announce_deletions(&old_apps, &new.apps).await;
        skipped::announce_deletions(&self.node.config, site, &new, &self.routing.offering).await;

        self.node.config.adopt_sites(&new);
        skipped::update(&self.node.config, &self.routing.offering);
        self.routing.reload(&self.node.config, &new.lb).await;
        self.routing.offering.wait_until_in_roster().await;
        self.routing.wait_for_pools().await;

        let would_reload = || self.node.read_unedited(read_config).is_some_and(|saved| Output::prepare(&saved).is_ok());
        self.node.report_site_change(Role::Balancer, would_reload);
        info!("the site {site} was read again");
        Ok("the balancer has read the site".to_owned())
    }

    /// Passes the node's current configuration to the parts that keep a copy of some settings.
    fn distribute_settings(&self) {
        let lb = &self.node.config.lb;

        self.routing.generate.send_replace(lb.generate.clone());
        self.alerts.send_replace(lb.alerts.clone());
        self.failover.settings.send_replace(lb.failover.clone());
        self.node.floating.send_replace(lb.failover.floating_addresses());

        self.tunnel.aliases.set_udp_idle(lb.proxy.timeouts.udp_idle);
        self.tunnel.aliases.set_external_proxy(external_proxy(lb, self.routing.worker_user.as_ref()));

        if let Some(inbox) = &self.certificates.inbox {
            inbox.rekey(&self.node.config.cluster.keys);
        }
        share_settings(&self.node);
    }

    /// Loads the certificates again after their files have changed. The rest of the configuration is not read.
    async fn reload_certificates(&mut self, files: Snapshot) {
        match self.output.reload_certificates(&self.node.config).await {
            Ok(()) => {
                info!("certificate files have changed, and were read again");
                self.certificates.files.set_loaded(files);
            }
            Err(error) => self.certificates.files.set_refused(files, &error),
        }
    }

    /// Starts the process that replaces this one, and hands it the sockets and the state. Returns its process ID, and
    /// the connection to it.
    async fn start_successor(&self, executable: &Executable) -> anyhow::Result<(u32, Successor)> {
        let Self { node, routing, tunnel, .. } = self;

        // nginx or HAProxy reaches a tunnelled backend at loopback aliases, which change when the backend gets a new
        // key. The new process would not listen at the old aliases, so wait until a configuration without them is
        // loaded.
        if node.config.lb.mode == Mode::Generate {
            let _ = timeout(RELOAD_TIMEOUT, tunnel.aliases.wait_until_none_lingers()).await;
        }

        // Make sure that the state file with the drained applications is up to date. If the new process found it
        // damaged, it would drain all databases, because another machine may have become their primary.
        let _ = routing.offering.save_drains();

        // Find the backends that requests really reach. A backend that is already broken must not block the upgrade.
        let trials = Trials { proxy: self.output.connector(), tunnels: Arc::clone(&node.gossip.tunnels) };
        let outcomes = trials.run_once(Target::all(&routing.pools.get())).await;

        let mut sockets = self.output.sockets()?;
        sockets.extend(tunnel.aliases.sockets()?);

        let reached =
            Reached::of(&routing.pools.get(), &node.gossip.tunnels.connected().get(), &node.config.apps, &outcomes);
        let own_direct = &node.config.lb.pools.direct;
        let describe = async |announcement: &str| {
            routing.set_direct(upgrade::paths::for_handover(announcement, own_direct)).await;
            OldNode {
                routes: routing.pools.get().known_routes((Instant::now(), SystemTime::now())),
                certificates: self
                    .certificates
                    .inbox
                    .as_ref()
                    .and_then(|inbox| String::from_utf8(inbox.to_json()).ok()),
                drained: routing.offering.apps_by_drain_state(true),
                drain: self.leave.drain(),
                reached,
                ..OldNode::default()
            }
        };

        let started = node.start_successor(executable, sockets, describe).await;
        if started.is_err() {
            routing.set_direct(own_direct.clone()).await;
        }
        started
    }

    /// Finishes the open connections, after another process has become this node.
    async fn finish_replaced(self, successor: Successor) -> anyhow::Result<()> {
        let Self { mut node, routing, output, tunnel, .. } = self;
        let mut open_in_older = routing.open_in_old_processes;
        let parts_stopped = node.step_down();
        let relays = node.relays.clone();

        // Keep cutting the connections to backends that get removed from the cluster, and report the open requests to
        // the new process.
        let state = node.config.state.clone();
        let removals = node.gossip.removals.clone();
        tokio::spawn(removals::follow_successor(state, removals, routing.pools.clone(), output.drain_notifier()));
        tokio::spawn(successor.report_open(routing.pools, open_in_older.clone(), output.drain_notifier()));

        // Processes from earlier upgrades may still have open connections. The new process learns about them only
        // through this one, so do not exit before they have closed.
        let older_finished = async {
            let _ = open_in_older.wait_for(|open| open.as_ref().is_some_and(HashMap::is_empty)).await;
        };
        let relays_finished = async {
            // Wait for this node's tasks to stop first: until then, they can accept more connections.
            parts_stopped.await;
            timeout(FINISH_TIMEOUT, async { tokio::join!(relays.wait(), tunnel.broker.wait_until_idle()) }).await
        };
        let all_finished = async { tokio::join!(output.finish(), older_finished, relays_finished) };

        tokio::select! {
            _ = all_finished => info!("all connections are closed, exiting"),
            () = node.wait_for_drain_deadline() => {}
        }
        Ok(())
    }

    /// Finishes the open requests, drains the applications of this machine, and leaves the cluster.
    async fn shut_down(self) {
        let Self { mut node, routing, output, tunnel, .. } = self;

        info!("draining: open requests have {DRAIN_TIMEOUT:?} to finish");
        let began = Instant::now();
        let time_left = || DRAIN_TIMEOUT.saturating_sub(began.elapsed());
        node.begin_shutdown();
        output.end().await;

        let tunnel_idle = async { tokio::join!(tunnel.aliases.wait_until_quiet(), tunnel.broker.wait_until_idle()) };
        let _ = timeout(time_left(), tunnel_idle).await;

        // Drain the local applications last, because this balancer's own clients could use them until now.
        if routing.offering.has_apps() {
            let limit = Duration::from_secs(time_left().as_secs()).max(DRAIN_MIN);
            if let Err(error) = routing.offering.used_by_others().drain(&[], AppState::Draining, limit).await {
                warn!("{error}");
            }
        }

        scrimp_alert::hand_over(&node.balancers).await;
        node.finish_shutdown().await;
    }
}

/// Publishes the settings on which all balancers must agree. The other balancers get them to compare with their own,
/// and the service that handles invitations gets them to pass on to a balancer that joins.
fn share_settings(node: &Node) {
    let settings = node.config.lb.shared();
    node.balancers.publish(|state| state.settings = settings.iter().map(SharedSetting::brief).collect());

    let seeds = node.config.cluster.seeds.clone();
    node.gossip.inviter.set_handout(scrimp_gossip::JoinSettings { seeds, settings });
}

/// Describes the nginx or HAProxy that connects to the loopback aliases of tunnelled backends. Returns `None` if the
/// built-in proxy is used.
fn external_proxy(lb: &LbConfig, user: Option<&WorkerUser>) -> Option<ExternalProxy> {
    Some(ExternalProxy { user: user?.id, serves_tcp: lb.generate.as_ref()?.template != TemplateSource::Nginx })
}

/// Waits until it is time to look at the workers of nginx or HAProxy again, after a check at `last`. That is sooner if
/// the tunnel refuses a connection. This is cancellation safe.
async fn next_worker_check(aliases: &AliasListeners, last: Instant) {
    sleep_until((last + WORKER_CHECK_PAUSE).into()).await;
    let _ = timeout_at((last + WORKER_CHECK_INTERVAL).into(), aliases.next_refusal()).await;
}
