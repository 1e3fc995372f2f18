//! Reports a URL path that used to work and now keeps failing for visitors, even if scrimp cannot test it with a
//! request of its own. This module does no I/O.
//!
//! Any client can cause these failure counts. So they only lead to a message, and never to an ejection or a rollback.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::alert::PageName;
use scrimp_model::name::{AppName, NodeName};
use scrimp_model::section::SECTIONS_MAX;
use scrimp_pools::backend::{AppLoad, ClientBucket, Incident, IncidentKind, PathHash};
use scrimp_pools::outlier::Symptom;
use scrimp_pools::pool::Endpoint;

use crate::rules::{ALARM_CLIENTS, ALARM_FAILURES, ALARM_TIME_MAX, CALM, DEADLINE};

/// The failing paths of each site. The map's key is the memory address of the site's [`AppLoad`]. The value holds an
/// `Arc` of it, so that the address is not reused.
#[derive(Debug, Default)]
pub(crate) struct Alarms(BTreeMap<usize, (Arc<AppLoad>, BTreeMap<PathHash, Alarm>)>);

/// The recent failures of one path.
#[derive(Debug, Clone)]
struct Alarm {
    /// The application and node at which the path last failed.
    backend: (AppName, NodeName),
    symptom: Symptom,
    failed_at: Instant,
    /// When counting `failures` and `successes` began.
    since: Instant,
    failures: u32,
    successes: u32,
    /// The clients whose requests for this URL path have failed since the last successful request for it.
    clients: BTreeSet<ClientBucket>,
    /// Whether this URL path is reported as failing in the status.
    is_raised: bool,
}

impl Alarms {
    /// Counts a request that failed or timed out towards the alarm for its URL path. Ignores paths that have never
    /// worked.
    pub(crate) fn record(&mut self, incident: &Incident, app: &AppName, endpoint: &Endpoint, now: Instant) {
        let Incident { method, page, path, .. } = incident;
        let site = endpoint.load.app();
        let (_, alarms) = self.0.entry(Arc::as_ptr(site).addr()).or_insert_with(|| (Arc::clone(site), BTreeMap::new()));

        let has_worked = alarms.contains_key(path) || site.good_paths().contains(*path);
        if !has_worked || !matches!(incident.kind, IncidentKind::Failed | IncidentKind::TimedOut) {
            return;
        }

        let symptom = Symptom::PageFails(format!("{method} {page} keeps failing"), PageName::of(method, page));
        let backend = (app.clone(), endpoint.node_name.clone());
        let mut alarm = match alarms.remove(path) {
            Some(alarm) => Alarm { backend, symptom, failed_at: now, ..alarm },
            None => {
                // Reset the path's count of successful requests, so that the new alarm counts only those after this
                // first failure.
                site.good_paths().take_successes(*path);
                Alarm {
                    backend,
                    symptom,
                    failed_at: now,
                    since: now,
                    failures: 0,
                    successes: 0,
                    clients: BTreeSet::new(),
                    is_raised: false,
                }
            }
        };

        alarm.failures = alarm.failures.saturating_add(incident.count);
        alarm.clients.insert(ClientBucket::of(incident.client));

        // If the site has too many alarms, evict the one whose last failure is oldest. Prefer alarms that are not
        // reported in the status yet.
        if alarms.len() >= SECTIONS_MAX {
            let evicted =
                alarms.iter().min_by_key(|(_, alarm)| (alarm.is_raised, alarm.failed_at)).map(|(path, _)| *path);
            alarms.retain(|path, _| Some(*path) != evicted);
        }

        alarms.insert(*path, alarm);
    }

    /// Counts the requests that have succeeded since the last call, and appends each path that keeps failing to
    /// `symptoms`. On entry, `symptoms` must hold the failures that scrimp's own test requests (page checks) have
    /// found.
    pub(crate) fn update(&mut self, symptoms: &mut Vec<((AppName, NodeName), Symptom)>, now: Instant) {
        self.0.retain(|_, (site, alarms)| {
            // Drop the alarms of backends that `symptoms` already lists as failing scrimp's own test requests. Test
            // requests notice a recovery at once, while an alarm, which counts visitors' failures, would keep reporting
            // the problem for longer.
            alarms.retain(|_, alarm| symptoms.iter().all(|(backend, _)| *backend != alarm.backend));
            alarms.retain(|path, alarm| {
                let is_kept = alarm.update(site.good_paths().take_successes(*path), now);

                // The timeout of an alarm does not prove a recovery. The path's alert must wait for a request that succeeds.
                if !is_kept && alarm.is_raised && !alarm.clients.is_empty() {
                    site.good_paths().forget(*path);
                }
                is_kept
            });

            // Forget a site if this table holds the last `Arc` of it, which means that the site has no backends left.
            !alarms.is_empty() && Arc::strong_count(site) > 1
        });

        let raised = self.0.values().flat_map(|(_, alarms)| alarms.values()).filter(|alarm| alarm.is_raised);
        symptoms.extend(raised.map(|alarm| (alarm.backend.clone(), alarm.symptom.clone())));
    }
}

impl Alarm {
    /// Adds `successes` to the count of successful requests for this URL path, and raises the alarm if too many
    /// requests keep failing. Returns `false` if the alarm can be dropped, because the failures are rare or have
    /// stopped.
    fn update(&mut self, successes: u32, now: Instant) -> bool {
        self.successes = self.successes.saturating_add(successes);
        if successes > 0 {
            self.clients.clear();
        }

        let a_third_fails = self.failures >= ALARM_FAILURES && self.failures >= self.successes / 2;
        let all_clients_fail = self.clients.len() >= ALARM_CLIENTS && self.successes == 0;
        if self.failed_at >= self.since + DEADLINE && (a_third_fails || all_clients_fail) {
            // Reset the counts, so that the failures of a long outage do not delay noticing the recovery.
            *self = Self { since: now, failures: 0, successes: 0, is_raised: true, ..self.clone() };
        }

        let is_rare = self.successes / 2 > self.failures.max(ALARM_FAILURES);
        let has_recovered = self.clients.is_empty() && now >= self.failed_at + CALM;
        !is_rare && !has_recovered && now < self.failed_at + ALARM_TIME_MAX
    }
}
