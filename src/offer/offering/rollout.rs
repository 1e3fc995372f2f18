//! Asks the balancers during a deploy whether they would serve a new version, and whether they serve it now. See
//! [`scrimp_model::rollout`].
//!
//! 1. [`Offering::dry_run`] finds refused settings before any request is affected.
//! 2. [`Offering::baseline`] has the balancers record the faults that the old version has too.
//! 3. The deploy switches to the new version. Meanwhile the old one stays [in reserve](Offering::keep_in_reserve).
//! 4. [`Offering::confirm`] waits until each running balancer has loaded the new version, and can connect to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use scrimp_config::AppConfig;
use scrimp_model::Failure;
use scrimp_model::app::{App, AppState};
use scrimp_model::name::{AppName, NodeName};
use scrimp_model::rollout::{Query, Question, Surroundings, Survey};
use scrimp_report::{JoinReport, LocalAppReport, Verdict};
use scrimp_sys::watch::Watched as _;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use super::{Apps, Offering, contains_app};
use crate::DRAIN_TIMEOUT;

/// Timeout of the queries before a switch. A balancer that does not reply to them is judged after the switch.
const EARLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for two health checks at the default interval, after which a healthy application is offered as ready.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// The verdict of each running balancer. `None` for one that has not replied to the query.
type Verdicts = BTreeMap<NodeName, Option<Verdict>>;

/// The replies of the balancers to one query.
struct Replies {
    verdicts: Verdicts,
    surroundings: Surroundings,
}

/// Returns the failure of the first verdict that must stop the deploy.
fn find_failure(verdicts: &Verdicts) -> Option<Failure> {
    verdicts.iter().find_map(|(balancer, verdict)| verdict.as_ref()?.failure(balancer))
}

/// Returns a balancer that has not decided yet.
fn find_undecided(verdicts: &Verdicts) -> Option<&NodeName> {
    verdicts.iter().find(|(_, verdict)| matches!(verdict, None | Some(Verdict::Pending))).map(|(balancer, _)| balancer)
}

fn is_complete(verdicts: &Verdicts) -> bool {
    find_undecided(verdicts).is_none()
}

/// Whether the remaining verdicts cannot change the result: all have arrived, or one is a failure.
fn is_decided(verdicts: &Verdicts) -> bool {
    is_complete(verdicts) || find_failure(verdicts).is_some()
}

/// Keeps a query in the offer. Dropping it withdraws the query, even if the deploy is cancelled.
struct Asking {
    offering: Offering,
    /// Held because an offer has room for only one query.
    _turn: OwnedMutexGuard<()>,
}

impl Drop for Asking {
    fn drop(&mut self) {
        self.offering.apps.send_modify(|own| own.query = None);

        let offering = self.offering.clone();
        tokio::spawn(async move { offering.publish().await });
    }
}

impl Offering {
    /// Asks the balancers whether they would serve `apps`, in place of the offered applications with the same names.
    /// Skips that if the offer has no room for both versions. A refusal is then found by [`Offering::confirm`].
    /// Returns what other machines serve around them.
    ///
    /// # Errors
    /// If a balancer would refuse one of them, or could not load it. The message has its name and its error.
    pub async fn dry_run(&self, apps: Vec<App>) -> Result<Survey, Failure> {
        let Some(Replies { verdicts, surroundings }) = self.propose(&apps, is_decided).await else {
            return Ok(Survey::default());
        };
        find_failure(&verdicts).map_or(Ok(Survey { apps, surroundings }), Err)
    }

    /// Asks what other machines serve around `apps`, which are offered already. The balancers have nothing to load, so
    /// one reply is enough, and a refusal does not matter.
    pub async fn survey(&self, apps: Vec<App>) -> Survey {
        let is_enough = |verdicts: &Verdicts| {
            is_complete(verdicts) || verdicts.values().any(|verdict| *verdict == Some(Verdict::Passed))
        };
        let replies = self.propose(&apps, is_enough).await;
        replies.map_or_default(|Replies { surroundings, .. }| Survey { apps, surroundings })
    }

    /// Asks for a dry run of `apps`. Returns `None` if there are none, or if the offer has no room for them.
    async fn propose(&self, apps: &[App], is_enough: fn(&Verdicts) -> bool) -> Option<Replies> {
        let question = Question::DryRun(apps.to_vec());
        let with_query = Apps { query: Some(Query { number: 0, question: question.clone() }), ..self.apps.get() };
        if apps.is_empty() || self.check_room(&with_query).is_err() {
            return None;
        }

        Some(self.ask(question, is_enough, EARLY_TIMEOUT).await)
    }

    /// Has the balancers record how they serve the applications in `names` now, before a deploy replaces them or adds
    /// them.
    pub async fn baseline(&self, names: &[AppName]) {
        if !names.is_empty() && !self.published.reports.get().is_empty() {
            self.ask(Question::Baseline(Question::list(names)), is_complete, EARLY_TIMEOUT).await;
        }
    }

    /// Waits until each running balancer has loaded the applications in `names`, and has connected to them. That may
    /// take `limit`, but at least 30 s, in which the gossip finds out whether a silent balancer is down.
    ///
    /// # Errors
    /// As soon as a balancer has a fault that was not in the [baseline](Self::baseline), or if one does not reply in
    /// time. The message has its name and its error.
    pub async fn confirm(&self, names: &[AppName], limit: Duration) -> Result<(), Failure> {
        self.roll_out(names, is_decided, limit).await
    }

    /// Like [`Self::confirm`], but waits for all balancers even if one has failed, because no other version is left to
    /// return to.
    ///
    /// # Errors
    /// If a balancer has a fault that was not in the baseline, or does not reply in time.
    pub async fn confirm_rollback(&self, names: &[AppName], limit: Duration) -> Result<(), Failure> {
        self.roll_out(names, is_complete, limit).await
    }

    async fn roll_out(
        &self,
        names: &[AppName],
        is_enough: fn(&Verdicts) -> bool,
        limit: Duration,
    ) -> Result<(), Failure> {
        if names.is_empty() {
            return Ok(());
        }

        self.wait_until_started(names).await;

        let limit = limit.max(DRAIN_TIMEOUT);
        let verdicts = self.ask(Question::Rollout(Question::list(names)), is_enough, limit).await.verdicts;
        if let Some(failure) = find_failure(&verdicts) {
            return Err(failure);
        }

        match find_undecided(&verdicts) {
            Some(balancer) => Err(format!(
                "balancer {balancer} runs, but has not confirmed within {limit:?} that it serves this version: see \
                 `scrimp status` on that machine, or raise --deadline"
            )
            .into()),
            None => Ok(()),
        }
    }

    /// Keeps `apps` in reserve once a new program has replaced them, until [`Self::end_reserve`]. A
    /// balancer then still uses them for the routes at which it has no other working backend. So no request fails if
    /// it refuses the new program, or cannot connect to it.
    pub async fn keep_in_reserve(&self, apps: &[AppConfig]) {
        self.apps.send_modify(|own| own.reserve.extend_from_slice(apps));
        self.publish().await;
    }

    /// Lets the replaced applications in `apps` drain. Also forgets the reserve of applications that are not replaced.
    pub async fn end_reserve(&self, apps: &[AppConfig]) {
        self.apps.send_modify(|own| {
            let stays = |app: &AppConfig| contains_app(&own.old, &app.app) && !contains_app(apps, &app.app);
            own.reserve.retain(stays);
        });
        self.publish().await;
    }

    /// Waits briefly until the applications in `names` are offered as ready, because balancers probe only those. The
    /// offer follows the health checks with a short delay.
    async fn wait_until_started(&self, names: &[AppName]) {
        // An application that scrimp does not run may be started much later, so do not wait once its check has failed.
        let apps = self.apps();
        let is_run_by_scrimp = |name: &AppName| {
            apps.iter().any(|app| app.app.name == *name && (app.program.is_some() || app.files.is_some()))
        };
        let is_starting = |LocalAppReport { app, state, reason, .. }: &LocalAppReport| {
            *state == AppState::Starting
                && names.contains(&app.name)
                && (reason.is_none() || is_run_by_scrimp(&app.name))
        };

        let _ = timeout(START_TIMEOUT, self.offered().wait_for(|reports| !reports.iter().any(is_starting))).await;
    }

    /// Puts `question` into the offer until `is_enough` accepts the verdicts, or `limit` has passed. Returns the last
    /// replies.
    async fn ask(&self, question: Question, is_enough: fn(&Verdicts) -> bool, limit: Duration) -> Replies {
        let _asking = Asking { offering: self.clone(), _turn: Arc::clone(&self.query_lock).lock_owned().await };

        let number = self.apps.get().queries.wrapping_add(1);
        self.apps.send_modify(|own| {
            own.queries = number;
            own.query = Some(Query { number, question: question.clone() });
        });
        self.publish().await;

        // A report from before the query has the verdicts on an earlier one.
        let is_current = |report: &JoinReport| report.query == Some(number);
        let verdicts = |report: &JoinReport| -> Verdicts {
            let current = |name: &NodeName| if is_current(report) { report.verdict_of(name, &question) } else { None };
            report.feedback.keys().map(|name| (name.clone(), current(name))).collect()
        };

        let mut reports = self.gossip.join.clone();
        let _ = timeout(limit, reports.wait_for(|report| is_current(report) && is_enough(&verdicts(report)))).await;

        let report = reports.get();
        let reported = report.feedback.values().filter_map(|feedback| feedback.surroundings.clone());
        let surroundings = if is_current(&report) { reported.reduce(Surroundings::merge) } else { None };
        Replies { verdicts: verdicts(&report), surroundings: surroundings.unwrap_or_default() }
    }
}
