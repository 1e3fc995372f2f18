//! Does the I/O for the failover's state machine, the [core](crate::core): gives it the state of the balancers, makes
//! the API calls to the cloud or DNS provider that it requests, and publishes its results. The driver decides nothing.

mod calls;
pub mod delegation;
mod problems;
mod report;
pub mod token_check;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::name::{ClusterName, NodeName};
use scrimp_provider::dns::DnsProvider;
use scrimp_report::balancers::Balancers;
use scrimp_report::failover::{FailoverCounters, FailoverReport};
use scrimp_report::{changes, problem};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::watch;

use self::calls::Calls;
use self::report::Reads;
use crate::core::{Core, DnsSetup, Event, Facts, FloatingSetup, Setup};
use crate::probes::Probes;
use crate::{Assignment, Holders, PublicDns, Settings};

/// The channels between the failover and the other parts of a balancer. Each has one writer.
#[derive(Debug, Clone)]
pub struct Handle {
    /// The settings in use. A reload replaces them.
    pub settings: watch::Sender<Settings>,
    /// The results of probing the balancers' ready path (their readiness URL), by address.
    pub probes: watch::Sender<Arc<Probes>>,
    /// The IP addresses to which the DNS records and floating IPs currently lead clients. Their readiness is probed
    /// even if they belong to no known balancer.
    pub suspects: watch::Sender<BTreeSet<IpAddr>>,
    /// Whether a floating IP address or a DNS record leads new clients to this balancer.
    pub assignment: watch::Sender<Assignment>,
    /// Whether the public name servers of a DNS name differ from its provider, so that they may lead clients here.
    pub public_dns: watch::Sender<PublicDns>,
    /// Which balancer holds each floating IP address.
    pub holders: watch::Sender<Holders>,
    /// Counts how often this balancer has unexpectedly lost its floating IP address or DNS record.
    pub losses: watch::Sender<u64>,
    /// Counts the DNS address records that this balancer has added.
    pub records_added: watch::Sender<u64>,
    /// Where the floating IP address and the DNS names point, for the status.
    pub reports: watch::Sender<Arc<Vec<FailoverReport>>>,
    /// The counters for the metrics.
    pub counters: Arc<FailoverCounters>,
}

impl Handle {
    /// Creates the channels. Until the provider's API has been queried, the balancer assumes that a floating IP address
    /// or DNS record points to it.
    #[must_use]
    pub fn new(settings: &Settings) -> Self {
        Self {
            settings: watch::Sender::new(settings.clone()),
            probes: watch::Sender::default(),
            suspects: watch::Sender::default(),
            assignment: watch::Sender::new(if settings.is_on() { Assignment::Last } else { Assignment::Unmanaged }),
            public_dns: watch::Sender::default(),
            holders: watch::Sender::default(),
            losses: watch::Sender::default(),
            records_added: watch::Sender::default(),
            reports: watch::Sender::default(),
            counters: Arc::default(),
        }
    }
}

/// Runs the failover on one balancer: keeps the floating IP and the DNS records pointing to balancers that are ready.
#[derive(Debug)]
pub struct Driver {
    /// The name of the cluster, for the TXT records that mark its address records.
    pub cluster: ClusterName,
    /// The name of this balancer.
    pub node: NodeName,
    /// The state of this balancer and of the others.
    pub balancers: Balancers,
    /// The channels between the failover and the rest of this balancer.
    pub handle: Handle,
}

impl Driver {
    /// Keeps the floating IP address and the DNS records pointing to balancers that are ready. While neither is
    /// configured, it only waits for a reload. Never returns. Dropping the future aborts all API calls.
    pub async fn run(self) {
        let mut settings = self.handle.settings.subscribe();

        loop {
            if settings.get_and_update().is_on() {
                Box::pin(self.follow(&mut settings)).await;
                problems::clear();
            }

            self.withdraw();
            // Ignore the result: `self.handle` owns the sender, so the channel cannot close.
            let _ = settings.changed().await;
        }
    }

    /// Runs the failover's state machine until a reload turns the failover off.
    async fn follow(&self, reloads: &mut watch::Receiver<Settings>) {
        let mut own = self.balancers.own();
        let mut others = self.balancers.others();
        let mut probes = self.handle.probes.subscribe();
        let mut settings = reloads.get_and_update();

        let mut calls = Calls::default();
        calls.configure(&settings, &self.node);
        let mut core = Core::new(self.setup(&settings, &calls), Instant::now());
        let mut reads = Reads::default();

        while settings.is_on() {
            let own_state = own.get_and_update();
            let facts = Facts { own: &own_state, others: &others.get_and_update(), probes: &probes.get_and_update() };

            for call in core.update(&facts, Instant::now()) {
                calls.start(call, settings.public_addresses.as_ref().unwrap_or(&own_state.failover.public_addresses));
            }

            for event in core.take_events() {
                self.announce(&event);
            }

            self.publish(&core, &settings, &reads);
            problems::set_long_ttls(&calls.ttls, &settings);

            tokio::select! {
                Ok(()) = reloads.changed() => {
                    let new = reloads.get_and_update();
                    let now = Instant::now();

                    calls.configure(&new, &self.node);
                    core.configure(self.setup(&new, &calls), now);
                    reads.retain(&new);
                    settings = new;
                }
                (call, result) = calls.next() => {
                    let counters = &self.handle.counters;
                    if result.is_ok() {
                        counters.calls_succeeded.inc();
                        reads.note(&call);
                    } else {
                        counters.calls_failed.inc();
                    }

                    core.finish(call.id, result, Instant::now());
                }
                Ok(()) = own.changed() => {}
                Ok(()) = others.changed() => {}
                Ok(()) = probes.changed() => {}
                () = sleep_until(core.due()) => {}
            }
        }
    }

    fn setup(&self, settings: &Settings, calls: &Calls) -> Setup {
        Setup {
            cluster: self.cluster.clone(),
            node: self.node.clone(),
            floating: settings.floating.iter().map(FloatingSetup::from).collect(),
            dns: settings.dns.as_ref().map(|dns| DnsSetup {
                names: dns.names.clone(),
                ttl: dns.provider.cache_time(),
                has_conditional_writes: calls.has_conditional_writes(),
                is_program: matches!(dns.provider.provider, DnsProvider::Program(_)),
            }),
        }
    }

    /// Logs an event, and counts it for the metrics.
    fn announce(&self, event: &Event) {
        let Handle { losses, records_added, counters, .. } = &self.handle;
        match event {
            Event::Added { .. } => {
                counters.records_added.inc();
                records_added.send_modify(|count| *count += 1);
            }
            Event::Removed { .. } => counters.records_removed.inc(),
            Event::Took { .. } => counters.moves.inc(),
            Event::Lost { .. } => losses.send_modify(|count| *count += 1),
        }

        changes::log(vec![report::line(event, &self.node)], problem::board().events());
    }

    fn publish(&self, core: &Core, settings: &Settings, reads: &Reads) {
        let warnings = core.warnings();
        problems::set(&warnings, settings);

        self.handle.assignment.send_if_new(core.assignment());
        self.handle.holders.send_if_new(core.holders());
        self.handle.suspects.send_if_new(core.suspects());
        self.handle.reports.send_if_new(Arc::new(report::targets(settings, &core.observations(), &warnings, reads)));

        self.balancers.publish(|state| {
            state.failover.misses_provider = core.misses_provider();

            // After an upgrade, keep announcing the provider's id of this machine that the old process found, until
            // this process has looked it up. The other balancers need it to recognize which balancer holds the floating
            // IP address.
            if core.machine().is_some() || settings.floating.is_empty() {
                state.failover.machine = core.machine().map(|machine| machine.0.clone().into());
            }
        });
    }

    /// Resets everything that the failover has published. The floating address and the DNS records stay as they are.
    fn withdraw(&self) {
        self.handle.assignment.send_if_new(Assignment::Unmanaged);
        self.handle.holders.send_if_new(Holders::new());
        self.handle.suspects.send_if_new(BTreeSet::new());
        self.handle.reports.send_if_new(Arc::default());

        self.balancers.publish(|state| {
            state.failover.machine = None;
            state.failover.misses_provider = false;
        });
    }
}
