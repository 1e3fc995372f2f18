//! Finds the things that alerts wait for in a balancer's view of the cluster. This module does no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use scrimp_model::alert::Awaited;
use scrimp_model::member::Roster;
use scrimp_model::pool::{Pools, WorkerFate};
use scrimp_report::{CertificateReport, CertificateState};

/// Maximum age of a response that counts for [`Awaited::Response`]. The problem that such an alert is about needs a minute
/// without a response, so a newer one came after that problem.
const RESPONSE_AGE_MAX: Duration = Duration::from_mins(1);

/// A balancer's knowledge about the thing that an alert waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The thing is there, so the absence of a problem means that it has recovered.
    Seen,
    /// The thing is not there, so the absence of a problem means nothing.
    Missing,
    /// The user has deleted, removed or replaced the thing.
    Retired,
}

/// Returns the evidence about each site, backend, worker and automatic certificate that this balancer knows.
pub(crate) fn collect(
    roster: &Roster,
    pools: &Pools,
    certificates: &[CertificateReport],
    now: Instant,
) -> BTreeMap<Awaited, Evidence> {
    // Begin with the retired things, so that one that has returned since overwrites its entry.
    let mut all: BTreeMap<_, _> = pools.retired.keys().map(|thing| (thing.clone(), Evidence::Retired)).collect();

    let sites = pools.routes.iter().map(|route| (route.site_name(), &route.pool));
    let internal = pools.internal.iter().map(|(app, pool)| (format!("application {app}"), pool));
    for (name, pool) in sites.chain(internal).filter(|(_, pool)| !pool.backends.is_empty()) {
        let mut responses = pool.all_backends().filter_map(|backend| backend.load.since_success(now));
        if responses.any(|age| age <= RESPONSE_AGE_MAX) {
            all.insert(Awaited::Response(name.clone().into()), Evidence::Seen);
        }
        all.insert(Awaited::Site(name.into()), Evidence::Seen);
    }

    let running = roster.members.iter().filter(|member| member.is_running() && member.offer.is_some());
    all.extend(running.filter_map(|member| Some((Awaited::Backend(member.name.clone()?), Evidence::Seen))));

    for (name, node, fate) in pools.workers.fates() {
        let evidence = match fate {
            WorkerFate::Running | WorkerFate::Replaced => Evidence::Seen,
            WorkerFate::Lost(_) => Evidence::Missing,
            WorkerFate::Deleted => Evidence::Retired,
        };
        all.insert(Awaited::Worker(name.clone(), node.clone()), evidence);
    }

    for report in certificates {
        let is_held = matches!(report.state, CertificateState::Held { .. } | CertificateState::NotRenewed { .. });
        let evidence = if is_held { Evidence::Seen } else { Evidence::Missing };
        all.insert(Awaited::Certificate(report.names.join(", ").into()), evidence);
    }

    all
}
