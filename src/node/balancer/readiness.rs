//! Publishes whether this balancer is ready, and reports other balancers that fell silent.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use scrimp_health::readiness::{
    Facts, Https, Obstacle, ReadinessCheck, ServedNames, accepts_clients, reached_apps, reaches_backend,
};
use scrimp_health::silence::{Ending, SilenceCheck};
use scrimp_model::certificate::Managed;
use scrimp_model::member::Roster;
use scrimp_pools::pool::Pools;
use scrimp_report::balancers::{Balancers, Readiness, SILENT_BALANCER};
use scrimp_report::problem::{self, Alerting, Kind, Problem};
use scrimp_report::{CertificateReport, GenerateReport, KeyReport, ListenReport};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

use super::probes::Observations;

/// The probes of the other balancers do not reach this one. This balancer sends no alert about it, because they do.
const UNREACHED: Kind = Kind::new("unreached", Alerting::Never);

/// The channels with the facts on which readiness depends.
pub(super) struct Inputs {
    pub(super) roster: watch::Receiver<Arc<Roster>>,
    pub(super) pools: watch::Receiver<Arc<Pools>>,
    /// The certificates from ACME.
    pub(super) managed: watch::Receiver<Arc<Managed>>,
    /// The certificates in files.
    pub(super) files: watch::Receiver<Arc<Vec<CertificateReport>>>,
    /// The ports of the proxy. `None` in generate mode.
    pub(super) ports: Option<watch::Receiver<Arc<Vec<ListenReport>>>>,
    /// Whether the proxy admits no new client. `None` in generate mode.
    pub(super) is_full: Option<watch::Receiver<bool>>,
    /// The state of generate mode. `None` in proxy mode.
    pub(super) generate: Option<watch::Receiver<Arc<GenerateReport>>>,
    pub(super) failover: Observations,
    /// Counts how often the floating IP or DNS record was taken from this balancer without a planned leave.
    pub(super) losses: watch::Receiver<u64>,
}

/// Keeps the readiness and the certificates in this balancer's state up to date. Never returns.
pub(super) async fn publish(balancers: Balancers, inputs: Inputs) {
    let Inputs { mut roster, mut pools, mut managed, mut files, ports, is_full, generate, mut failover, mut losses } =
        inputs;

    // `ports` and `is_full` are `None` in generate mode, and `generate` in proxy mode. Replace a missing one with a closed
    // channel that holds an empty report.
    let mut is_full = is_full.unwrap_or_else(|| watch::channel(false).1);
    let mut ports = ports.unwrap_or_else(|| watch::channel(Arc::default()).1);
    let mut generate = generate.unwrap_or_else(|| watch::channel(Arc::default()).1);

    let mut others = balancers.others();
    let mut check = ReadinessCheck::new(&balancers.own().get(), Instant::now());
    let mut known_losses = 0;
    loop {
        let now = Instant::now();
        let all_losses = losses.get_and_update();
        for _ in known_losses..all_losses {
            check.lose_assignment(now);
        }
        known_losses = all_losses;

        let newest_pools = pools.get_and_update();
        let failover_facts = failover.facts();
        let newest_ports = ports.get_and_update();
        let generated = generate.get_and_update();
        let certificates = ServedNames::new(&managed.get_and_update(), &files.get_and_update());

        let facts = Facts {
            is_leaving: roster.get_and_update().this_node().is_some_and(|me| me.is_stopping || !me.state.is_active()),
            reaches_backend: reaches_backend(&newest_pools),
            accepts_clients: accepts_clients(&newest_pools, &newest_ports, &generated),
            is_full: is_full.get_and_update(),
            https: Https::new(&newest_pools, &certificates, &newest_ports, &generated),
            certificates: &certificates,
            others: &others.get_and_update(),
            failover: failover_facts.as_ref(),
        };
        let outcome = check.update(&facts, now);

        UNREACHED.set(match &outcome {
            Err(obstacle @ Obstacle::Unreached(address)) => Some(Problem::new(
                address.ip(),
                obstacle.failure().reword(|reason| format!("this balancer is not ready, because {reason}")),
            )),
            _ => None,
        });

        let readiness = outcome.map_or_else(Readiness::from, |()| Readiness::Ready);
        balancers.publish(|state| {
            state.readiness = readiness;
            state.certificates = check.announced(now);

            // While the balancer starts, its pools are placeholders without backends. Until the real ones arrive, keep
            // the values that the previous process has handed over in an upgrade.
            if !newest_pools.is_provisional {
                state.failover.serves_https = facts.https == Https::Open;
                state.failover.apps = if failover.has_floating() { reached_apps(&newest_pools) } else { None };
            }
        });

        tokio::select! {
            // `Ok(())` ignores a closed channel, which would otherwise wake the loop forever.
            Ok(()) = roster.changed() => {}
            Ok(()) = pools.changed() => {}
            Ok(()) = managed.changed() => {}
            Ok(()) = files.changed() => {}
            Ok(()) = ports.changed() => {}
            Ok(()) = is_full.changed() => {}
            Ok(()) = generate.changed() => {}
            Ok(()) = others.changed() => {}
            Ok(()) = losses.changed() => {}
            () = failover.changed() => {}
            () = sleep_until(check.due(now)) => {}
        }
    }
}

/// Keeps the problems about silent balancers up to date. Never returns.
pub(super) async fn report_silences(
    balancers: Balancers,
    mut keys: watch::Receiver<Arc<KeyReport>>,
    mut failover: watch::Receiver<scrimp_failover::Settings>,
) {
    let mut changes = balancers.others();
    let mut check = SilenceCheck::new(balancers.own().get().silences.clone());
    loop {
        let others = changes.get_and_update();
        let now = Instant::now();
        let wall = SystemTime::now();
        let ended = check.update(&others, &keys.get_and_update().expelled, now, wall);

        let recovery_message =
            |problem: &Problem| match ended.iter().find(|(name, _)| name.as_str() == problem.subject())? {
                (name, Ending::Returned) => Some(format!("balancer {name} is ready again")),
                (name, Ending::Replaced(new)) => Some(format!("the new balancer {new} is ready in place of {name}")),
                (name, Ending::KeyDeleted) => {
                    Some(format!("balancer {name} is out of the cluster, because its key was deleted"))
                }
                (_, Ending::Expired) => None,
            };

        let problems = check.problems(&others, failover.get_and_update().is_on());
        problem::board().set_with_endings(SILENT_BALANCER, problems, recovery_message);
        balancers.publish(|state| state.silences.clone_from(check.silences()));

        tokio::select! {
            Ok(()) = changes.changed() => {}
            Ok(()) = keys.changed() => {}
            Ok(()) = failover.changed() => {}
            () = sleep_until(check.due(now, wall)) => {}
        }
    }
}
