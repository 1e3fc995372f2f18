//! Runs a balancer: computes the pools from the roster, and serves them with the proxy or through nginx.

pub(crate) mod acme;
mod alerts;
mod failover;
pub(crate) mod invitations;
mod leave;
mod output;
mod pools;
mod probes;
mod readiness;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use output::{Output, Running};
use pools::{InputChannels, Publisher, Verdict, update_pools};
use scrimp_acme::certificate_files::{Snapshot, Watcher};
use scrimp_acme::{Https, Inbox, secure_hosts};
use scrimp_config::{AppConfig, Config, LbConfig, Mode};
use scrimp_discovery::saved_lists::SavedLists;
use scrimp_generate::TemplateSource;
use scrimp_generate::workers::{self, Program};
use scrimp_health::{connect_probes, open_ports, outliers};
use scrimp_model::app::AppState;
use scrimp_model::certificate::Managed;
use scrimp_model::member::Role;
use scrimp_model::pool::{ListedApp, PoolSettings, Pools, SecureHosts};
use scrimp_model::ready_path::Identity;
use scrimp_model::shared_settings::SharedSetting;
use scrimp_offer::feedback::{Feedback, OpenInOldProcesses};
use scrimp_offer::offering::{Offering, OwnFeedback};
use scrimp_offer::{DRAIN_TIMEOUT, listed};
use scrimp_replication::removals;
use scrimp_replication::routes::KnownRoutes;
use scrimp_report::{ConfigReport, CountOldWorkers, ListReport, changes, problem};
use scrimp_sys::inherited;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::{AliasListeners, Broker, ExternalProxy};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use super::reload::{Refusal, read_again};
use super::upgrade::{self, Executable, FINISH_TIMEOUT, OldNode, Successor, has_service_manager};
use super::{Node, NodeEvent, ReadConfig};
use crate::upgrade::check::{CHECK_TIMEOUT, Reached};
use crate::upgrade::sockets;

/// Minimum time for other balancers to finish their requests to the applications of this machine.
const DRAIN_MIN: Duration = Duration::from_secs(5);

/// Runs a balancer until a stop signal, or until a new process replaces it.
///
/// # Errors
/// If it cannot start, or if a part of it has stopped.
pub async fn run(config: Config, read_config: ReadConfig) -> anyhow::Result<()> {
    let program = Executable::current();
    let mut balancer = Balancer::start(config).await?;
    loop {
        let event = tokio::select! {
            event = balancer.node.next_event() => event,
            files = balancer.certificate_files.next_change() => {
                balancer.reload_certificates(files).await;
                continue;
            }
        };
        let answer = match event {
            NodeEvent::Stop => break,
            // Do not drain: a quick restart serves the clients sooner.
            NodeEvent::PartFailed(error) => return Err(error),
            NodeEvent::Upgrade => None,
            NodeEvent::Reload(answer) if program.is_replaced() && has_service_manager() => answer,
            NodeEvent::Reload(answer) => {
                let outcome = balancer.reload(&read_config).await;
                if outcome.is_ok() {
                    upgrade::FAILED.clear();
                }
                let outcome = outcome.map(|(done, report)| (done + &program.note(), report));
                balancer.node.finish_reload(answer, outcome);
                continue;
            }
        };
        if let Some(new) = program.upgrade(balancer.start_successor(&program), answer).await {
            return balancer.finish_replaced(new).await;
        }
    }
    balancer.hand_over(&read_config).await?;
    info!("draining: open requests have {DRAIN_TIMEOUT:?} to finish");
    let Balancer { mut node, output, aliases, broker, offering, .. } = balancer;
    let began = Instant::now();
    node.begin_shutdown();
    output.end().await;
    let finished = async { tokio::join!(aliases.wait_until_quiet(), broker.wait_until_idle()) };
    let _ = timeout(DRAIN_TIMEOUT.saturating_sub(began.elapsed()), finished).await;
    // Until now, the last clients of this balancer could use its applications.
    if offering.has_apps() {
        let left = Duration::from_secs(DRAIN_TIMEOUT.saturating_sub(began.elapsed()).as_secs());
        if let Err(error) = offering.used_by_others().drain(&[], AppState::Draining, left.max(DRAIN_MIN)).await {
            warn!("{error}");
        }
    }
    scrimp_alert::hand_over(&node.balancers).await;
    node.finish_shutdown().await;
    Ok(())
}

/// A running balancer.
struct Balancer {
    node: Node,
    output: Running,
    /// Lets nginx, HAProxy and older processes use the tunnel.
    aliases: AliasListeners,
    /// Has the connections to internal applications.
    broker: Broker,
    pools: watch::Receiver<Arc<Pools>>,
    /// The open connections of older processes.
    elsewhere: watch::Receiver<OpenInOldProcesses>,
    pool_settings: watch::Sender<PoolSettings>,
    /// The applications whose backends run no scrimp.
    listed: watch::Sender<Arc<Vec<AppConfig>>>,
    /// The applications of this machine.
    offering: Offering,
    leave: leave::Handle,
    /// Whether this process has replaced an older one.
    is_successor: bool,
    certificate_files: Watcher,
    /// The settings of generate mode, for the parts that follow its reloads.
    generate: watch::Sender<Option<scrimp_generate::Config>>,
    /// Passes new keys to the ACME client. `None` if automatic HTTPS is off.
    inbox: Option<Inbox>,
    /// The settings of the alerts and the heartbeat.
    alerts: watch::Sender<scrimp_alert::Settings>,
    /// The channels of the failover.
    failover: failover::Handle,
}

impl Balancer {
    async fn start(config: Config) -> anyhow::Result<Self> {
        let loaded = Snapshot::take(&config.lb.proxy.certificates, &config.lb.proxy.backend_tls).await;
        // Check templates and certificates before binding any socket.
        let output = Output::prepare(&config)?;
        let mut node = Node::start(config, Role::Balancer).await?;
        let is_successor = node.old.is_some();
        let deadline = tokio::time::Instant::now() + CHECK_TIMEOUT;
        let failover = failover::Handle::new(&node.config.lb.failover);
        let pool_settings = watch::Sender::new(node.config.lb.pools.clone());
        share_settings(&node);
        let connect_failures = watch::Sender::new(Arc::default());
        let findings = watch::Sender::new(Arc::default());
        let hosts = watch::Sender::new(SecureHosts::default());
        let removals::Handles { requests: removal_requests, trust, invitations: seen, effect } =
            start_removals(&mut node);
        let (open_ports, taken_aliases) = (watch::Sender::default(), watch::Sender::default());
        let (listed_backends, listed_pools) = watch::channel(Arc::default());
        let (open, elsewhere) = watch::channel((!is_successor).then(HashMap::new));
        let (listed, lists) = start_lists(&mut node, listed_backends)?;
        let (offering, own_feedback) = start_offering(&mut node).await;
        let witnessed = watch::Sender::default();
        let inputs = InputChannels {
            witnessed: witnessed.subscribe(),
            trust,
            settings: pool_settings.subscribe(),
            credentials: node.gossip.credentials.subscribe(),
            connect_failures: connect_failures.subscribe(),
            open_ports: open_ports.subscribe(),
            tunnels: node.gossip.tunnels.connected(),
            taken_aliases: taken_aliases.subscribe(),
            local_apps: offering.local_apps(),
            findings: findings.subscribe(),
            secure_hosts: hosts.subscribe(),
            listed: listed_pools,
        };
        let (generate, settings) = watch::channel(node.config.lb.generate.clone());
        let old_workers = (node.config.lb.mode == Mode::Generate).then(|| count_old_workers(settings.clone()));
        let watch_reports = watch::Sender::default();
        let feedback =
            Feedback::new(old_workers.clone(), elsewhere.clone(), watch_reports.subscribe(), problem::board());
        let (pools, verdict) = start_pools(&mut node, inputs, feedback, lists.clone(), offering.clone(), own_feedback);
        let is_generating = node.config.lb.mode == Mode::Generate;
        let tunnels = Arc::clone(&node.gossip.tunnels);
        node.spawn(connect_probes::run(pools.clone(), connect_failures, tunnels, is_generating, node.closed.clone()));
        node.spawn(open_ports::run(pools.clone(), open_ports, node.closed.clone()));
        if !is_generating {
            node.spawn(outliers::run(
                pools.clone(),
                findings,
                watch_reports,
                Arc::clone(&node.gossip.tunnels),
                node.closed.clone(),
            ));
        }
        let events = Arc::clone(&node.events);
        let mut sources = node.sources(Role::Balancer);
        sources.lists = Some(lists);
        sources.pools = Some(pools.clone());
        sources.invitations = Some(invitations::serve(&mut node, seen));
        sources.removals = Some(removal_requests);
        sources.local_apps = Some(offering.offered());
        let https = acme::prepare(&node.config);
        let managed = https.as_ref().map_or_else(Managed::none, Https::managed);
        sources.managed = managed.clone();
        let output = output.start(&node.config, pools.clone(), managed.clone(), &node.gossip.tunnels, &mut sources)?;
        let (leave, requests) = leave::start(&mut node, &failover, &offering, output.leaving());
        sources.backend = Some(requests);
        let udp_idle = node.config.lb.proxy.timeouts.udp_idle;
        let aliases = AliasListeners::new(Arc::clone(&node.gossip.tunnels), node.relays.clone(), udp_idle);
        aliases.set_external_proxy(external_proxy(&node.config.lb));
        node.spawn_relay(aliases.clone().run(pools.clone(), taken_aliases));
        let broker = Broker::new(Arc::clone(&node.gossip.tunnels), pools.clone(), node.stopping.clone());
        sources.uses = Some(broker.reports());
        node.spawn_relay(broker.clone().run());
        let listeners = sources.listeners.clone();
        node.spawn(changes::routes::run(pools.clone(), listeners, Arc::clone(&events), node.stopping.clone()));
        node.spawn(changes::deploys::run(node.gossip.roster.clone(), Arc::clone(&events), node.closed.clone()));
        let certificate_files = Watcher::new(loaded, is_generating);
        let certificate_reports = certificate_files.reports();
        let (files, closed) = (certificate_reports.clone(), node.closed.clone());
        node.spawn(secure_hosts::watch(managed, files, hosts, events, closed));
        let inbox = https.as_ref().map(Https::inbox);
        effect.follow(removals::Senders { pools: pools.clone(), generate: sources.generate.clone().zip(old_workers) });
        node.balancers.publish(|state| state.generates = is_generating);
        if let Some(https) = https {
            let files = certificate_reports.clone();
            acme::start(https, &mut node, &mut sources, pools.clone(), files, &failover)?;
        }
        let (roster, files) = (node.gossip.roster.clone(), certificate_reports.clone());
        let (managed, ports) = (sources.managed.clone(), sources.listeners.clone());
        let facts = readiness::Inputs {
            roster,
            pools: pools.clone(),
            managed,
            files,
            ports,
            generate: sources.generate.clone(),
            failover: probes::start(&mut node, &failover, witnessed),
            losses: failover.losses.subscribe(),
        };
        node.spawn_until_closed(readiness::publish(node.balancers.clone(), facts));
        let (balancers, keys) = (node.balancers.clone(), node.gossip.keys.clone());
        node.spawn_until_closed(readiness::report_silences(balancers, keys, failover.settings.subscribe()));
        sources.certificates = Some(certificate_reports);
        node.watch(output.name(), output.stopped());
        if let Some((mut old, _)) = node.old.take() {
            wait_for_verdict(verdict, deadline).await?;
            sockets::wait_until_used().await;
            old.finish().await?;
            tokio::spawn(old.follow(open, pools.clone()));
        }
        let alerts = alerts::start(&mut node, pools.clone());
        failover::start(&mut node, &failover, pools.clone(), &mut sources);
        node.serve_admin(sources);
        node.ready();
        Ok(Self {
            node,
            output,
            aliases,
            broker,
            pools,
            elsewhere,
            pool_settings,
            listed,
            offering,
            leave,
            is_successor,
            certificate_files,
            generate,
            inbox,
            alerts,
            failover,
        })
    }

    async fn reload(&mut self, read_config: &ReadConfig) -> Result<(String, ConfigReport), Refusal> {
        let (new, note, report) = read_again(&self.node.config, Role::Balancer, read_config)?;
        listed::check_input(&with_lists(&new), self.is_successor).map_err(|error| error.to_string())?;
        let files = Snapshot::take(&new.lb.proxy.certificates, &new.lb.proxy.backend_tls).await;
        self.output.reload(&new).await?;
        self.certificate_files.set_loaded(files);
        let keys = self.node.apply_keys(&new).await?;
        self.pool_settings.send_replace(new.lb.pools.clone());
        self.node.config.apps = new.apps;
        self.listed.send_replace(Arc::new(with_lists(&self.node.config)));
        self.offering.replace_apps(of_this_machine(&self.node.config), Vec::new()).await;
        let lb = &mut self.node.config.lb;
        lb.reload(new.lb);
        self.generate.send_replace(lb.generate.clone());
        self.alerts.send_replace(lb.alerts.clone());
        self.failover.settings.send_replace(lb.failover.clone());
        self.node.floating.send_replace(lb.failover.floating_addresses());
        self.aliases.set_udp_idle(lb.proxy.timeouts.udp_idle);
        self.aliases.set_external_proxy(external_proxy(lb));
        self.inbox.iter().for_each(|inbox| inbox.rekey(&self.node.config.cluster.keys));
        share_settings(&self.node);
        self.wait_for_pools().await;
        Ok((format!("rules and limits are in use{keys}{note}"), report))
    }

    /// Waits until the pools follow the present inputs. That takes two updates: one may be running already.
    async fn wait_for_pools(&mut self) {
        /// A balancer that waits for the removals computes none.
        const TIMEOUT: Duration = Duration::from_secs(2);
        for _ in 0..2 {
            self.pools.mark_unchanged();
            self.pool_settings.send_modify(|_| {});
            let _ = timeout(TIMEOUT, self.pools.changed()).await;
        }
    }

    /// Loads the certificates again after their files have changed. The rest of the configuration is not read.
    async fn reload_certificates(&mut self, files: Snapshot) {
        match self.output.reload_certificates(&self.node.config).await {
            Ok(()) => {
                info!("certificate files have changed, and were read again");
                self.certificate_files.set_loaded(files);
            }
            Err(error) => self.certificate_files.set_refused(files, &error),
        }
    }

    async fn start_successor(&self, program: &Executable) -> anyhow::Result<(u32, Successor)> {
        /// Timeout for nginx or HAProxy to reload. That includes the pause after the last reload, and the check of the file.
        const RELOAD_TIMEOUT: Duration = Duration::from_secs(15);
        if self.node.config.lb.mode == Mode::Generate {
            // The file in use may still have the aliases of a backend that has just got a new key.
            let _ = timeout(RELOAD_TIMEOUT, self.aliases.wait_until_none_lingers()).await;
        }
        // That repairs an unreadable file.
        let _ = self.offering.save_drains();
        let mut sockets = self.output.sockets()?;
        sockets.extend(self.aliases.sockets()?);
        let describe = || OldNode {
            routes: self.pools.get().known_routes((Instant::now(), SystemTime::now())),
            certificates: self.inbox.as_ref().and_then(|inbox| String::from_utf8(inbox.object()).ok()),
            drained: self.offering.select(true),
            drain: self.leave.drain(),
            reached: Reached::of(
                &self.pools.get(),
                &self.node.gossip.tunnels.connected().get(),
                &self.node.config.apps,
            ),
            ..OldNode::default()
        };
        self.node.start_successor(program, sockets, describe).await
    }

    /// Finishes the open connections, after another process has become this node.
    async fn finish_replaced(self, new: Successor) -> anyhow::Result<()> {
        let Self { mut node, output, broker, pools, mut elsewhere, .. } = self;
        let (parts, relays) = (node.step_down(), node.relays.clone());
        let state = node.config.state.clone();
        tokio::spawn(removals::follow_successor(
            state,
            node.gossip.removals.clone(),
            pools.clone(),
            output.drain_notifier(),
        ));
        tokio::spawn(new.report_open(pools, elsewhere.clone(), output.drain_notifier()));
        // The new process learns about the connections of older ones through this one.
        let older = async { drop(elsewhere.wait_for(|open| open.as_ref().is_some_and(HashMap::is_empty)).await) };
        let relayed = async {
            // Until they have ended, the parts can accept more connections.
            parts.await;
            timeout(FINISH_TIMEOUT, async { tokio::join!(relays.wait(), broker.wait_until_idle()) }).await
        };
        tokio::select! {
            _ = async { tokio::join!(output.finish(), older, relayed) } => info!("all connections have ended, exiting"),
            () = node.wait_for_drain_deadline() => {}
        }
        Ok(())
    }
}

/// Gives the settings in which balancers must agree to the other balancers, and to the invitations.
fn share_settings(node: &Node) {
    let settings = node.config.lb.shared();
    node.balancers.publish(|state| state.settings = settings.iter().map(SharedSetting::brief).collect());
    let seeds = node.config.cluster.seeds.clone();
    node.gossip.inviter.set_handout(scrimp_gossip::Handout { seeds, settings });
}

/// Returns the function that counts the old workers of the nginx or HAProxy in the newest `settings`.
fn count_old_workers(settings: watch::Receiver<Option<scrimp_generate::Config>>) -> CountOldWorkers {
    Arc::new(move || settings.get().map_or(0, |settings| Program::of(&settings).count_old_workers()))
}

/// Returns the nginx or HAProxy that uses the aliases, or `None` in proxy mode.
fn external_proxy(lb: &LbConfig) -> Option<ExternalProxy> {
    let generate = lb.generate.as_ref().filter(|_| lb.mode == Mode::Generate)?;
    Some(ExternalProxy { user: workers::user(generate), serves_tcp: generate.template != TemplateSource::Nginx })
}

/// Returns the applications whose backends run no scrimp.
fn with_lists(config: &Config) -> Vec<AppConfig> {
    config.apps.iter().filter(|app| !app.backends.is_empty()).cloned().collect()
}

/// Returns the applications of its own machine that the balancer can offer. It starts no program and serves no files.
fn of_this_machine(config: &Config) -> Vec<AppConfig> {
    config.apps.iter().filter(|app| app.backends.is_empty() && !app.needs_backend()).cloned().collect()
}

/// Starts to store and exchange the list of removed backends.
fn start_removals(node: &mut Node) -> removals::Handles {
    let (handles, tasks) = removals::start(&removals::Inputs {
        gossip: Arc::clone(&node.gossip),
        balancers: node.balancers.clone(),
        seeds: node.seeds.clone(),
        locations: node.locations(),
    });
    node.spawn_until_closed(tasks);
    handles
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
async fn start_offering(node: &mut Node) -> (Offering, watch::Sender<OwnFeedback>) {
    let (own_feedback, own_feedback_rx) = watch::channel(None);
    let apps = of_this_machine(&node.config);
    let offering = node.start_offering(apps, Some(own_feedback_rx));
    if let Some((_, old)) = &node.old {
        // The other balancers use the applications all the time, so they must not hear that these are starting.
        offering.wait_until_checked().await;
        if let Some(names) = &old.drained {
            offering.continue_drain(names).await;
        }
    }
    node.spawn(offering.clone().follow(node.closed.clone()));
    node.spawn(offering.clone().defer_to_local_backend(node.closed.clone()));
    let (events, closed) = (Arc::clone(&node.events), node.closed.clone());
    node.spawn(changes::apps::run(offering.offered(), false, events, closed));
    (offering, own_feedback)
}

/// Starts to compute the pools. If clients wait already, the first pools wait until all applications are known.
fn start_pools(
    node: &mut Node,
    inputs: InputChannels,
    feedback: Feedback,
    lists: ListReports,
    offering: Offering,
    own_feedback: watch::Sender<OwnFeedback>,
) -> (watch::Receiver<Arc<Pools>>, watch::Receiver<Verdict>) {
    let known = node.old.as_ref().map(|(_, node)| node.members.clone());
    let sources = with_lists(&node.config).iter().map(|app| app.backends.len()).sum();
    let identity = Identity { cluster: node.config.cluster.name.clone(), node: node.config.node.name.clone() };
    let routes = node.old.as_ref().map(|(_, old)| old.routes.clone());
    let shared = KnownRoutes::default();
    node.spawn_until_closed(shared.run(&node.gossip, &node.locations()));
    let (mut pools_tx, pools) = Publisher::new(&node.config.state, identity, routes, shared);
    let verdict =
        pools_tx.require(node.old.as_ref().and_then(|(_, old)| old.reached.clone().still_wanted(&node.config.apps)));
    let (gossip, closed, machine) = (Arc::clone(&node.gossip), node.closed.clone(), pools::machine(node));
    let connected = node.gossip.tunnels.connected();
    node.spawn(async move {
        if known.is_some() || !inherited::unused_ports().is_empty() {
            let offers = sockets::wait_for_offers(&gossip, connected, known.as_deref());
            let own = offering.wait_until_offered();
            let all = async {
                tokio::join!(offers, own, inputs.trust.wait_until_known(), listed::wait_until_read(lists, sources))
            };
            let _ = closed.run_until_cancelled(all).await;
        }
        update_pools(gossip, inputs, machine, pools_tx, feedback, own_feedback, closed).await;
    });
    (pools, verdict)
}

/// Waits until the pools reach all that those of the old process do. The first verdict may come after the deadline.
async fn wait_for_verdict(mut verdict: watch::Receiver<Verdict>, deadline: tokio::time::Instant) -> anyhow::Result<()> {
    verdict.wait_for(Option::is_some).await?;
    let _ = tokio::time::timeout_at(deadline, verdict.wait_for(|verdict| *verdict == Some(Ok(())))).await;
    verdict.get().transpose().map(drop).map_err(anyhow::Error::msg)
}
