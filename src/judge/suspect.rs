//! Tests whether one suspected backend is broken, by comparing it with another backend: with page checks (requests for
//! the same page to both) and a split (an A/B test with visitors' requests). This module does no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fastrand::Rng;
use scrimp_model::deploy::{CheckState, FaultCounts, TakeoverTraffic};
use scrimp_model::name::NodeName;
use scrimp_model::section::Section;
use scrimp_model::smoke::Page;
use scrimp_pools::backend::{BackendHealth, Incident, IncidentKind, Load};
use scrimp_pools::outlier::{Outlier, Severity, Split};
use scrimp_pools::pool::{Endpoint, EndpointKey, ProgramPair};

use crate::check::{Check, Conclusion, Plan};
use crate::pages::{Pages, Reason};
use crate::rules::{BROKEN_SCORE, CALM, DEADLINE, EJECTION, ROUNDS, SPLIT_TIME};

/// The evidence on whether one backend is broken. It comes from page checks (requests for the same page to this backend
/// and another one) and a split (an A/B test with visitors' requests).
#[derive(Debug)]
pub(crate) struct Suspect {
    load: Arc<Load>,
    pub(crate) node: NodeName,
    /// The old and the new program, if this backend is the new program of a deploy that may still be rolled back
    /// automatically.
    pub(crate) watch: Option<ProgramPair>,
    /// The requests that went wrong at the new program, while a deploy is watched for an automatic rollback.
    counts: BTreeMap<Section, FaultCounts>,
    pub(crate) pages: Pages,
    pub(crate) check: Option<Check>,
    split: Option<SplitState>,
    /// Whether the open alert of this backend's site has already caused a smoke test.
    is_tested_for_alert: bool,
}

#[derive(Debug)]
struct SplitState {
    split: Arc<Split>,
    /// When this A/B test begins. Until then, the backend stays ejected because it failed the previous one.
    begins: Instant,
    ejection: Option<Outlier>,
    /// The number of consecutive A/B tests that have ended with the ejection of the backend.
    ejections: u32,
    /// When the A/B test stops diverting requests to other backends. Each failed request postpones this time.
    pauses_at: Instant,
}

impl SplitState {
    fn new(random: &mut Rng, begins: Instant) -> Self {
        let split = Arc::new(Split::new(random.u64(..)));
        Self { split, begins, ejection: None, ejections: 0, pauses_at: begins + CALM }
    }
}

impl Suspect {
    pub(crate) fn new(endpoint: &Endpoint, watch: Option<&ProgramPair>, pages: Pages) -> Self {
        let load = Arc::clone(&endpoint.load);
        let node = endpoint.node_name.clone();
        Self {
            load,
            node,
            watch: watch.cloned(),
            counts: BTreeMap::new(),
            pages,
            check: None,
            split: None,
            is_tested_for_alert: false,
        }
    }

    /// Returns whether the evidence collected against this suspected backend still applies to `endpoint`. It does if
    /// that is the same program, and no deploy has begun or ended its observation period (`watch`) since.
    pub(crate) fn is_about(&self, endpoint: &Endpoint, watch: Option<&ProgramPair>) -> bool {
        Arc::ptr_eq(&self.load, &endpoint.load) && self.watch.is_some() == watch.is_some()
    }

    /// Returns whether `endpoint` serves the same site on the same machine as this suspected backend.
    pub(crate) fn is_same_site_and_node(&self, endpoint: &Endpoint) -> bool {
        self.node == endpoint.node_name && Arc::ptr_eq(self.load.app(), endpoint.load.app())
    }

    /// Aborts the running tests of this backend: the page check and the split (A/B test). Call it while the backend is
    /// out of use.
    pub(crate) fn suspend(&mut self) {
        self.check = None;
        self.split = None;
    }

    /// Counts requests that went wrong while a deploy is watched, for the report to the deploying backend.
    pub(crate) fn count(&mut self, incident: &Incident) {
        let section = Section::of(&incident.method, &incident.page.path).or_rest(&self.counts);
        let counts = self.counts.entry(section).or_default();
        let count = match incident.kind {
            IncidentKind::Failed | IncidentKind::TimedOut => &mut counts.failed,
            IncidentKind::Missing | IncidentKind::Regressed => &mut counts.served_by_old,
            IncidentKind::Late => &mut counts.late,
        };

        *count = count.saturating_add(incident.count.try_into().unwrap_or(u16::MAX));
    }

    /// Reacts to requests that went wrong at this backend. Depending on the `incident`, it starts a split (an A/B test
    /// against other backends) and queues pages to check. The new program of a watched deploy gets no split.
    pub(crate) fn investigate(&mut self, incident: &Incident, endpoint: &Endpoint, random: &mut Rng, now: Instant) {
        let Incident { kind, method, page, client, .. } = incident;
        if matches!(kind, IncidentKind::Failed | IncidentKind::TimedOut) {
            self.record_for_alert(method, page, false);
        }

        let is_watched = self.watch.is_some();
        if *kind == IncidentKind::Failed && !is_watched {
            let state = self.split.get_or_insert_with(|| SplitState::new(random, now));
            state.split.open(&Section::of(method, &page.path), 0, Some(*client));
            state.pauses_at = state.pauses_at.max(now + CALM);
        }

        let Some(test) = &endpoint.smoke_test else { return };
        let reason = match kind {
            IncidentKind::Regressed if is_watched => Some(Reason::Regressed),
            IncidentKind::Regressed | IncidentKind::Missing => return,
            _ if self.has_worked(page) => Some(Reason::MustWork),
            IncidentKind::Late if is_watched => Some(Reason::Late),
            _ => None,
        };
        if let Some(reason) = reason
            && !page.target.is_empty()
        {
            self.pages.add(page, reason, now);
        }

        // Also check the pages of the smoke test. While a deploy is watched, do so only after a slow request: the new
        // program has just passed that test, but hanging requests may have taken all its threads since.
        if !is_watched || *kind == IncidentKind::Late {
            for page in &test.pages {
                self.pages.add(page, Reason::MustWork, now);
            }
        }
    }

    /// Queues one smoke test for each alert that says that this backend's site is failing. `has_alert` says whether such
    /// an alert is open.
    pub(crate) fn follow_alert(&mut self, has_alert: bool, endpoint: &Endpoint, now: Instant) {
        if !has_alert {
            self.is_tested_for_alert = false;
            return;
        }

        // Wait until the backend is healthy. Until then its health is the site's problem, and keeps the alert open.
        let is_healthy = endpoint.condition.health() == BackendHealth::Healthy;
        if let Some(test) = &endpoint.smoke_test
            && is_healthy
            && !self.is_tested_for_alert
        {
            self.pages.presume_failing(test, now);
            self.is_tested_for_alert = true;
        }
    }

    /// Records whether a request has succeeded, in case the alert about this backend waits for its section.
    fn record_for_alert(&self, method: &str, page: &Page, works: bool) {
        self.load.app().awaited_sections.record(&self.node, &Section::of(method, &page.path), works);
    }

    fn has_worked(&self, Page { host, target, .. }: &Page) -> bool {
        let paths = self.load.app().good_paths();
        let host = host.as_deref().unwrap_or_default();
        paths.contains(paths.hash(host.as_bytes(), format!("GET {target}").as_bytes()))
    }

    /// Begins the next page check, which requests one page from this backend and from another one to compare them. Does
    /// nothing while a check is running. `find_peer` chooses that other backend for a page.
    pub(crate) fn begin_check(
        &mut self,
        key: &EndpointKey,
        find_peer: impl FnOnce(&Page) -> Option<EndpointKey>,
        now: Instant,
    ) {
        let is_decided = self.watch.is_some() && self.pages.outlier().is_some();
        if self.check.is_some() || is_decided {
            return;
        }
        let Some(entry) = self.pages.next(now) else { return };

        let watch = self.watch.as_ref();
        let plan = Plan {
            page: Arc::clone(&entry.page),
            suspect: key.clone(),
            reference: watch.map(|pair| pair.old.key()).or_else(|| find_peer(&entry.page)),
            must_work: entry.reason == Some(Reason::MustWork),
            is_watched: watch.is_some(),
            rounds: if entry.broken.is_some() { 1 } else { ROUNDS },
            deadline: watch.map_or(DEADLINE, |pair| Duration::from_secs(pair.takeover.deadline_seconds.into())),
        };

        self.check = Some(Check::begin(plan, now));
    }

    /// Applies `step` to the running page check, if any, and records the conclusion if the check has finished.
    pub(crate) fn advance_check(&mut self, step: impl FnOnce(&mut Check) -> Option<Conclusion>, now: Instant) {
        if let Some(conclusion) = self.check.as_mut().and_then(step)
            && let Some(check) = self.check.take()
        {
            self.conclude(check.page(), conclusion, now);
        }
    }

    /// Records the result of a check of `page`. For a visitor's page that is reported as failing, it also updates the
    /// paths that have worked, which are the evidence for the page's alert.
    fn conclude(&mut self, page: &Arc<Page>, conclusion: Conclusion, now: Instant) {
        match conclusion {
            Conclusion::Works => self.record_for_alert("GET", page, true),
            Conclusion::Broken(_) | Conclusion::Fails(_) => self.record_for_alert("GET", page, false),
            Conclusion::Unknown => {}
        }

        let has_recovered = matches!(conclusion, Conclusion::Works) && self.pages.is_failing(page);
        self.pages.conclude(page, conclusion, now);

        let Some(host) = &page.host else { return };
        let paths = self.load.app().good_paths();
        let hash = |query: &str| paths.hash(host.as_bytes(), format!("GET {}{query}", page.target).as_bytes());

        if has_recovered {
            paths.record(hash(""), || true);
        } else if self.pages.is_failing(page) {
            // Erase the successes from before the failure. They would resolve the alert when the backend restarts.
            paths.forget(hash(""));
            paths.forget(hash("?"));
        }
    }

    /// Ejects the backend if its split (A/B test) has shown that it is broken, and drops a split that has expired.
    pub(crate) fn judge_split(&mut self, random: &mut Rng, now: Instant) {
        let Some(state) = &mut self.split else { return };
        if now >= state.begins {
            state.ejection = None;
        }

        let scores = state.split.scores();
        let Some((section, score)) = scores.iter().max_by_key(|(_, score)| **score) else { return };

        let total = scores.values().copied().fold(0, i32::saturating_add);
        if total.max(*score) >= BROKEN_SCORE {
            // Eject the backend, and prepare the A/B test that starts when the ejection ends. Its initial score is so
            // high that one more failure ejects the backend again.
            let reason = format!("it fails requests for {section} that another backend serves");
            let known = (!section.is_rest()).then(|| section.clone());
            *state = SplitState {
                ejection: Some(Outlier { severity: Severity::Requests, since: now, reason, section: known }),
                ejections: state.ejections.saturating_add(1),
                ..SplitState::new(random, now + EJECTION.delay(state.ejections))
            };
            state.split.open(section, BROKEN_SCORE - 1, None);
        } else if now >= state.begins + SPLIT_TIME {
            self.split = None;
        }
    }

    /// Returns the running split: the A/B test that divides requests between this suspected backend and others. Returns
    /// `None` if there is none or it is paused.
    pub(crate) fn split(&self, now: Instant) -> Option<&Arc<Split>> {
        let is_running = |state: &&SplitState| (state.begins..state.pauses_at).contains(&now);
        self.split.as_ref().filter(is_running).map(|state| &state.split)
    }

    /// Returns why this backend should be ejected from its pools, or `None` if it should not. Always `None` while a
    /// deploy is watched, because the deploying backend then shifts the traffic between its old and new program itself.
    pub(crate) fn outlier(&self) -> Option<Outlier> {
        if self.watch.is_some() {
            return None;
        }

        let proofs = self.pages.outlier().into_iter().chain(self.split.iter().flat_map(|state| &state.ejection));
        let avoided = self.check.iter().filter(|check| check.avoids).map(|check| Outlier {
            severity: Severity::Unproven,
            since: check.began,
            reason: format!("GET {} is slow", check.page()),
            section: None,
        });
        proofs.cloned().chain(avoided).min()
    }

    /// Returns the report from which a deploying backend learns how its new program handles requests. Returns `None`
    /// unless this is the new program of a watched deploy.
    pub(crate) fn report(&self, sequence: u32) -> Option<TakeoverTraffic> {
        let port = self.watch.as_ref()?.takeover.new;

        let check = match (self.pages.outlier(), &self.check) {
            (Some(outlier), _) => CheckState::Broken(outlier.reason.clone().into()),
            (_, Some(check)) if check.avoids => CheckState::Avoided,
            (_, Some(check)) if check.has_reference() => CheckState::Checked,
            _ if self.pages.has_regression() => CheckState::Checked,
            _ => CheckState::Normal,
        };

        let mut sections = Vec::from_iter(self.counts.clone());
        sections.sort_by_key(|(_, counts)| Reverse(*counts));

        Some(TakeoverTraffic {
            port,
            sequence,
            requests: self.load.requests.load(Ordering::Relaxed).try_into().unwrap_or(u32::MAX),
            client_errors: self.load.client_errors().try_into().unwrap_or(u32::MAX),
            total: self.counts.values().copied().sum(),
            check,
            sections,
        })
    }
}
