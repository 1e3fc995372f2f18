//! Starts the parts of a balancer, and connects them.

use std::sync::Arc;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use scrimp_acme::certificate_files::{Snapshot, Watcher};
use scrimp_acme::{Https, secure_hosts};
use scrimp_admin::Sources;
use scrimp_config::{Config, Mode};
use scrimp_health::{connect_probes, open_ports, outliers};
use scrimp_model::member::Role;
use scrimp_offer::offering::Offering;
use scrimp_pools::pool::{Pools, SecureHosts};
use scrimp_replication::removals;
use scrimp_report::changes;
use scrimp_report::requests::{DeployRequest, RemovalRequest};
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::{AliasListeners, Broker};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

use super::output::{Output, Running};
use super::pools::Serving;
use super::pools::{Verdict, WitnessedAddresses};
use super::routing::{BackendFindings, Routing, TakenAliases, TakeoverChannels};
use super::{
    Balancer, Certificates, Tunnel, acme, alerts, depot, external_proxy, failover, invitations, leave, open, probes,
    readiness, share_settings,
};
use crate::upgrade::check::{CHECK_TIMEOUT, Obstacle};
use crate::upgrade::sockets;
use crate::upgrade::trial::Trials;
use crate::{Node, tasks};

impl Balancer {
    /// Starts a balancer. In an upgrade, it also takes over from the old process.
    ///
    /// A stage can use the results of the ones before it. All that can fail comes before the takeover, so that the old
    /// process keeps serving after a failed upgrade.
    pub(super) async fn start(config: Config, deploys: mpsc::Sender<DeployRequest>) -> anyhow::Result<Self> {
        // 1. Check the templates and certificates, so that a mistake in them stops the start before any socket is
        //    bound. Take the snapshot of the certificate files before loading them, so that a file that changes in
        //    between is noticed and reloaded.
        let certificate_files = Snapshot::take(&config.lb.proxy.certificates, &config.lb.proxy.backend_tls).await;
        let output = Output::prepare(&config)?;
        let depot_thread = tasks::start_thread("depot").context("cannot start the thread for releases")?;

        // 2. Join the cluster. Start the list of removed backends before the pools, which must not use the offer of a
        //    removed backend.
        let mut node = Node::start(config, Role::Balancer).await?;
        let is_successor = node.old.is_some();
        let takeover_deadline = Instant::now() + CHECK_TIMEOUT;
        share_settings(&node);
        let removals = start_removals(&mut node);

        // 3. Compute the pools. Every later stage reads them, and some report back to them through `observers`.
        let (routing, observers) = Routing::start(&mut node, removals.trust, output.template_support()).await?;
        let mut startup = Startup::new(node, &routing);
        startup.check_backends(observers.backends);

        // 4. Serve the pools, with the proxy or a generated nginx or HAProxy configuration. Both need the channel of
        //    the ACME certificates, so create that first.
        let https = acme::prepare(&startup.node.config);
        let output = startup.start_output(output, https.as_ref(), observers.serving)?;
        startup.record_events();

        // 5. Handle `scrimp open`, `invite`, `revoke` and `drain`. The last two must know which backends and clients the output
        //    still serves.
        startup.sources.open = Some(open::serve(&mut startup.node, routing.pools.clone(), observers.opened));
        startup.serve_membership_commands(removals.invitations, removals.requests);
        startup.confirm_removals(&removals.effect, &routing);
        let leave = startup.start_leave(&routing.offering, &output);

        // 6. Let nginx and HAProxy reach backends through the tunnel, and relay the connections of backends to internal
        //    applications.
        let tunnel = startup.start_tunnel(observers.taken_aliases);

        // 7. Watch the certificate files, and order certificates for the routes.
        let certificates = startup.start_certificates(certificate_files, https, observers.secure_hosts)?;

        // 8. Publish this balancer's readiness, which depends on the pools, the proxy or generator, and the
        //    certificates.
        startup.start_readiness(&certificates, observers.witnessed);

        // 9. In an upgrade, take over as soon as this process can serve all that the old one does.
        startup.take_over(observers.takeover, &output, takeover_deadline).await?;

        // 10. Start the alerts, the failover and the depot only now, because two processes of one balancer must not
        //     both run them.
        let Startup { mut node, mut sources, failover, pools } = startup;
        let alerts = alerts::start(&mut node, pools.clone(), &mut sources);
        failover::start(&mut node, &failover, pools, &mut sources);
        sources.depot = Some(depot::start(&mut node, &depot_thread, tunnel.broker.reports()));

        // 11. Serve the admin API, which reads the reports of all other parts.
        sources.deploys = Some(deploys);
        node.serve_admin(sources);
        node.ready();

        Ok(Self { node, routing, output, tunnel, certificates, leave, alerts, failover, is_successor })
    }
}

/// Starts to store the list of removed backends, and to exchange it with the other balancers.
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

/// The state of a starting balancer once its pools exist. Its methods start the components that read the pools.
struct Startup {
    node: Node,
    /// The channels that the admin API will read. Each stage of the startup adds the channels of the parts that it
    /// starts.
    sources: Sources,
    /// The channels of the failover. Other parts subscribe to them before the failover itself starts.
    failover: failover::Handle,
    pools: watch::Receiver<Arc<Pools>>,
}

impl Startup {
    fn new(node: Node, routing: &Routing) -> Self {
        let mut sources = node.sources(Role::Balancer);
        sources.lists = Some(routing.list_reports.clone());
        sources.pools = Some(routing.pools.clone());
        sources.local_apps = Some(routing.offering.offered());

        let failover = failover::Handle::new(&node.config.lb.failover);
        Self { node, sources, failover, pools: routing.pools.clone() }
    }

    fn is_generating(&self) -> bool {
        self.node.config.lb.mode == Mode::Generate
    }

    /// Starts the probes of the backends and the outlier detection.
    fn check_backends(&mut self, findings: BackendFindings) {
        let is_generating = self.is_generating();
        let Self { node, pools, .. } = self;
        let tunnels = Arc::clone(&node.gossip.tunnels);
        let closed = node.closed.clone();

        let failures = findings.connect_failures;
        node.spawn(connect_probes::run(pools.clone(), failures, Arc::clone(&tunnels), is_generating, closed.clone()));
        node.spawn(open_ports::run(pools.clone(), findings.open_ports, closed.clone()));

        // Outlier detection needs the results of requests, which scrimp does not see in generate mode.
        if !is_generating {
            let balancers = node.balancers.clone();
            node.spawn(outliers::run(
                pools.clone(),
                balancers,
                findings.outliers,
                findings.watch_reports,
                tunnels,
                closed,
            ));
        }
    }

    /// Connects `scrimp invite` and `scrimp revoke` to the tasks that carry them out.
    fn serve_membership_commands(
        &mut self,
        seen_invitations: removals::SeenInvitations,
        removal_requests: mpsc::Sender<RemovalRequest>,
    ) {
        self.sources.invitations = Some(invitations::serve(&mut self.node, seen_invitations));
        self.sources.removals = Some(removal_requests);
    }

    /// Starts the proxy or the generator. The node exits if that part stops.
    fn start_output(
        &mut self,
        output: Output,
        https: Option<&Https>,
        serving: watch::Sender<Serving>,
    ) -> anyhow::Result<Running> {
        if let Some(https) = https {
            self.sources.managed = https.managed();
        }
        let output = output.start(&self.node, self.pools.clone(), &mut self.sources, serving)?;
        self.node.watch(output.name(), output.stopped());

        let is_generating = self.is_generating();
        self.node.balancers.publish(|state| state.generates = is_generating);
        Ok(output)
    }

    /// Starts the task that moves this balancer's clients away after `scrimp drain`, a termination notice or a stop
    /// signal.
    fn start_leave(&mut self, offering: &Offering, output: &Running) -> leave::Handle {
        let (leave, drain_requests) = leave::start(&mut self.node, &self.failover, offering, output.leaving());
        self.sources.backend = Some(drain_requests);
        leave
    }

    /// Tells the handler of `scrimp revoke` which backends the proxy, nginx or HAProxy may still send requests to. It
    /// confirms a removal only when the removed backend is not among them.
    fn confirm_removals(&self, effect: &removals::Effect, routing: &Routing) {
        let generate = self.sources.generate.clone().zip(routing.count_old_workers.clone());
        effect.set_senders(removals::Senders { pools: self.pools.clone(), generate });
    }

    /// Records the changes of routes and the deploys in the event log.
    fn record_events(&mut self) {
        let node = &mut self.node;
        let listeners = self.sources.listeners.clone();

        node.spawn(changes::routes::run(
            self.pools.clone(),
            listeners,
            Arc::clone(&node.events),
            node.stopping.clone(),
        ));
        node.spawn(changes::deploys::run(node.gossip.roster.clone(), Arc::clone(&node.events), node.closed.clone()));
    }

    /// Starts to listen at the loopback addresses through which nginx or HAProxy reaches tunnelled backends, and to
    /// relay connections to internal applications.
    fn start_tunnel(&mut self, taken_aliases: TakenAliases) -> Tunnel {
        let node = &mut self.node;

        let udp_idle = node.config.lb.proxy.timeouts.udp_idle;
        let aliases = AliasListeners::new(Arc::clone(&node.gossip.tunnels), node.relays.clone(), udp_idle);
        aliases.set_external_proxy(external_proxy(&node.config.lb, super::worker_user(&node.config.lb).as_ref()));
        node.spawn_relay(aliases.clone().run(self.pools.clone(), taken_aliases));

        let broker = Broker::new(Arc::clone(&node.gossip.tunnels), self.pools.clone(), node.stopping.clone());
        self.sources.uses = Some(broker.reports());
        node.spawn_relay(broker.clone().run());

        Tunnel { aliases, broker }
    }

    /// Starts to watch the certificate files that were `loaded`, and starts the ACME client if automatic HTTPS is on.
    fn start_certificates(
        &mut self,
        loaded: Snapshot,
        https: Option<Https>,
        secure_hosts: watch::Sender<SecureHosts>,
    ) -> anyhow::Result<Certificates> {
        let files = Watcher::new(loaded, self.is_generating());
        let Self { node, sources, failover, pools } = self;
        sources.certificates = Some(files.reports());

        let managed = sources.managed.clone();
        let events = Arc::clone(&node.events);
        node.spawn(secure_hosts::watch(managed, files.reports(), secure_hosts, events, node.closed.clone()));

        let inbox = https.as_ref().map(Https::inbox);
        if let Some(https) = https {
            acme::start(https, node, sources, pools.clone(), files.reports(), failover)?;
        }
        Ok(Certificates { files, inbox })
    }

    /// Starts to publish whether this balancer is ready, to probe the other balancers, and to report those that fall
    /// silent.
    fn start_readiness(&mut self, certificates: &Certificates, witnessed: watch::Sender<WitnessedAddresses>) {
        let Self { node, sources, failover, pools } = self;

        let inputs = readiness::Inputs {
            roster: node.gossip.roster.clone(),
            pools: pools.clone(),
            managed: sources.managed.clone(),
            files: certificates.files.reports(),
            ports: sources.listeners.clone(),
            is_full: sources.proxy_counters.as_ref().map(|counters| counters.is_full.subscribe()),
            generate: sources.generate.clone(),
            failover: probes::start(node, failover, witnessed),
            losses: failover.losses.subscribe(),
        };
        node.spawn_until_closed(readiness::publish(node.balancers.clone(), inputs));

        let keys = node.gossip.keys.clone();
        node.spawn_until_closed(readiness::report_silences(
            node.balancers.clone(),
            keys,
            failover.settings.subscribe(),
        ));
    }

    /// In an upgrade, tells the old process to stop accepting clients, once this one serves the same applications and
    /// ports.
    ///
    /// # Errors
    /// If this process does not reach those applications by the `deadline`, or if the old process cannot be told.
    async fn take_over(
        &mut self,
        channels: TakeoverChannels,
        output: &Running,
        deadline: Instant,
    ) -> anyhow::Result<()> {
        let Some((mut old_process, _)) = self.node.old.take() else { return Ok(()) };

        let trials = Trials { proxy: output.connector(), tunnels: Arc::clone(&self.node.gossip.tunnels) };
        let run_trials = trials.run(channels.progress.targets, channels.trials).map(Ok);
        tokio::try_join!(run_trials, wait_for_verdict(channels.progress.verdict, deadline))?;

        sockets::wait_until_used(&self.pools).await;
        old_process.finish().await?;

        // A draining backend must also wait for the requests that the old process is still finishing.
        tokio::spawn(old_process.follow(channels.open_in_old_processes, self.pools.clone()));
        Ok(())
    }
}

/// In an upgrade, waits until this process can reach all applications that the old process could. Fails with the reason
/// as soon as that is final, or at the `deadline`.
async fn wait_for_verdict(mut verdict: watch::Receiver<Verdict>, deadline: Instant) -> anyhow::Result<()> {
    // Wait for the first result of the check even past the deadline. It arrives when the pools are first computed, and
    // without it the error could not say which applications are missing.
    verdict.wait_for(Option::is_some).await?;
    let _ = timeout_at(deadline, verdict.wait_for(|verdict| !matches!(verdict, Some(Err(Obstacle::Pending(_)))))).await;

    match verdict.get() {
        Some(Err(Obstacle::Pending(reason) | Obstacle::Final(reason))) => Err(anyhow::Error::msg(reason)),
        _ => Ok(()),
    }
}
