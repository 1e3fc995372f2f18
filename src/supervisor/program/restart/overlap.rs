//! The actions of a restart in which the new program runs alongside the old one.

use std::time::Duration;

use scrimp_config::AppConfig;
use scrimp_deploy::restart::Purpose;
use scrimp_model::deploy::OnlyCheck;
use scrimp_model::name::AppName;
use scrimp_model::worker::ProgramKind;
use scrimp_report::changes::deploys::on_one_line;
use scrimp_sys::watch::Watched as _;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tracing::{info, warn};

use super::responses::{WatchResult, takeovers, watch_responses};
use super::{Event, Progress, Restart, Retirement, SMOKE_TEST, show_progress};
use crate::process::Program;
use crate::program::cohort::Milestone;
use crate::program::outcome::{Aftermath, LateDrain, NoRollback, RestartError, Service};
use crate::program::{ProgramSupervisor, exit_status};

/// Time from SIGTERM to SIGKILL for a new program that has failed its checks, and so has served no client.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(5);

impl Restart {
    /// Returns those of `old_apps` for which a stopped balancer can make this restart fail: the ones that get another
    /// port. Returns none in a rollback, which has no better version to keep.
    fn refusable(&self, old_apps: &[AppConfig]) -> Vec<AppConfig> {
        old_apps.iter().filter(|app| app.has_auto_port && self.plan.purpose != Purpose::Rollback).cloned().collect()
    }

    /// Records the result of `--watch` for a program that has passed its trial. If that program got no requests, the
    /// result includes which check it has passed instead.
    fn record_trial(&mut self, watched: Option<WatchResult>, progress: &mut Progress) {
        let has_smoke_test = progress.new_apps.iter().any(|app| app.app.smoke_test().is_some());
        let has_passed_smoke_test = has_smoke_test && progress.notes.is_empty();
        let check = if has_passed_smoke_test { OnlyCheck::SmokeTest } else { OnlyCheck::HealthCheck };
        let saw_no_requests = watched.as_ref().is_some_and(|watched| !watched.has_requests);
        self.only_check = saw_no_requests.then_some(check);
        self.watch_summary = watched.as_ref().map(|watched| on_one_line(&watched.text));

        progress.service = Service::TookOver(self.only_check);
        progress.notes.extend(watched.map(|watched| watched.text));
    }
}

impl ProgramSupervisor {
    pub(super) async fn start_alongside(
        &self,
        restart: &mut Restart,
        progress: &mut Progress,
    ) -> Result<(), RestartError> {
        // A deploy has had the balancers record their baseline already, for all applications of its site.
        let old_names: Vec<AppName> = self.apps().into_iter().map(|app| app.app.name).collect();
        let baseline = self.shared.offering.baseline(if restart.plan.is_of_deploy() { &[] } else { &old_names });

        let (started, ()) = tokio::join!(self.start_next(restart, progress), baseline);
        started
    }

    /// Starts a new program at other ports, and waits until it passes its checks. Stops it again if it fails them, or
    /// if the client disconnects first.
    async fn start_next(&self, restart: &mut Restart, progress: &mut Progress) -> Result<(), RestartError> {
        let name = Some(self.name());
        let mut apps = self.apps_after(restart)?;
        apps.retain(|app| app.has_auto_port && app.program == name);
        self.shared.offering.start_checking_next(apps.clone())?;
        let mut next = self.start_new(&apps, restart)?;

        let deadline = restart.deadline;
        let offering = &self.shared.offering;
        let smoke_test = restart.smoke_test(offering, &apps);
        let old_apps = restart.refusable(&self.apps());
        let member = &restart.member;
        let checked = async {
            offering.wait_for_next(&apps, deadline).await?;

            show_progress(&self.report, SMOKE_TEST);
            let remarks = smoke_test.await?;
            offering.check_stopped_balancers(&old_apps).await?;
            member.reach(Milestone::Tested).await;
            Ok(remarks)
        };

        let outcome = tokio::select! {
            checked = checked => checked,
            () = member.failure() => Err(RestartError::OtherFailed),
            status = next.wait() => Err(restart.exited(status)),
            () = restart.reply.closed() => Err(RestartError::Cancelled),
        };
        match outcome {
            Ok(remarks) => {
                progress.next = Some(next);
                progress.new_apps = apps;
                progress.notes = remarks;
                Ok(())
            }
            Err(error) => {
                restart.member.fail();
                next.stop(UNUSED_TIMEOUT, ProgramKind::Server).await;
                Err(error)
            }
        }
    }

    pub(super) fn discard(&self, restart: &Restart) {
        restart.member.fail();
        self.shared.offering.stop_checking_next();
    }

    pub(super) async fn compare_responses(&self, restart: &Restart, progress: &Progress) {
        self.shared.offering.watch_traffic(takeovers(&self.apps(), &progress.new_apps, restart.deadline)).await;
    }

    pub(super) async fn switch_to_next(&mut self, restart: &Restart, progress: &mut Progress) {
        let Some(new) = progress.next.take() else { return };
        let new_pid = new.id().unwrap_or_default();

        self.shared.offering.keep_in_reserve(&self.apps()).await;
        progress.old_apps = self.switch(&progress.new_apps, restart).await;
        self.previous = self.set_program(new);
        self.forget_failures();

        if let Some(old_pid) = self.previous.as_ref().and_then(Program::id) {
            info!("restart: process {new_pid} takes over from process {old_pid}");
        }
    }

    /// Offers `apps` in place of the program's current applications. Returns the replaced ones, which now drain.
    async fn switch(&self, apps: &[AppConfig], restart: &Restart) -> Vec<AppConfig> {
        if restart.plan.is_of_deploy() {
            self.shared.offering.exchange(Some(&self.name()), apps).await
        } else {
            self.shared.offering.switch(apps).await
        }
    }

    pub(super) async fn try_alongside(&mut self, restart: &mut Restart, progress: &mut Progress) -> Event {
        let verdict = self.run_trial(restart, &progress.old_apps, &progress.new_apps).await;
        if verdict.is_err() {
            restart.member.fail();
        }

        let has_lost_old = self.previous.take_if(Program::has_ended).is_some();
        match (verdict, self.obstacle_to_rollback(&progress.old_apps)) {
            (Ok(Some(WatchResult { text, has_incidents: true, .. })), _) if has_lost_old => {
                Event::FailedForGood(RestartError::OldDied(text))
            }
            (Ok(watched), _) => {
                restart.record_trial(watched, progress);
                Event::Done
            }
            (Err(error), None) => Event::Failed(error),
            (Err(error), Some(obstacle)) => {
                progress.aftermath = Aftermath::NoRollback(obstacle);
                Event::FailedForGood(error)
            }
        }
    }

    /// Monitors the new program, whose `new_apps` replace `old_apps`, until the balancers have confirmed it and its
    /// trial period is over. Returns the request statistics with `--watch`, and otherwise `None`.
    async fn run_trial(
        &mut self,
        restart: &mut Restart,
        old_apps: &[AppConfig],
        new_apps: &[AppConfig],
    ) -> Result<Option<WatchResult>, RestartError> {
        // A trial period is useless without a rollback. `scrimp restart` can only roll back to an old process that
        // still runs, while a deploy can restore the previous programs itself.
        let is_deploy = restart.plan.is_of_deploy();
        let has_trial_period = self.previous.is_some() || is_deploy || restart.plan.watch.is_some();
        let length = if has_trial_period { restart.plan.trial() } else { Duration::ZERO };
        if !length.is_zero() {
            let note = if is_deploy { "" } else { ". The trial continues if this command is interrupted" };
            let progress = format!("the new program gets the requests, and is on trial for {length:?}{note}");
            show_progress(&self.report, &progress);
        }

        let offering = &self.shared.offering;
        let member = &restart.member;
        let refusable = restart.refusable(old_apps);
        let confirmed = async {
            let names: Vec<AppName> = new_apps.iter().map(|app| app.app.name.clone()).collect();
            offering.confirm(&names, restart.deadline).await?;
            offering.check_stopped_balancers(&refusable).await?;

            // An old application with a route that the new program lacks serves it until no rollback can come.
            let is_replaced = |old: &&AppConfig| new_apps.iter().any(|new| new.fully_replaces(old));
            let replaced: Vec<AppConfig> = old_apps.iter().filter(is_replaced).cloned().collect();
            offering.end_reserve(&replaced).await;
            Ok(())
        };
        let observed = async {
            if restart.plan.watch.is_none() {
                sleep(length).await;
                return Ok(None);
            }
            watch_responses(offering, &self.report, new_apps, length, restart.deadline).await.map(Some)
        };
        let passed = async {
            let ((), watched) = tokio::try_join!(confirmed, observed)?;
            member.reach(Milestone::Confirmed).await;
            Ok(watched)
        };

        tokio::select! {
            biased;
            status = exit_status(&mut self.program) => Err(restart.exited(status)),
            failure = self.shared.offering.wait_for_health_failure(new_apps) => Err(RestartError::Unhealthy(failure)),
            () = member.failure() => Err(RestartError::OtherFailed),
            verdict = passed => verdict,
            () = restart.reply.closed(), if is_deploy => Err(RestartError::Interrupted),
        }
    }

    /// Returns why a rollback to the old program, which serves `old_apps`, would not help. `None` allows the rollback.
    fn obstacle_to_rollback(&mut self, old_apps: &[AppConfig]) -> Option<NoRollback> {
        if self.previous.is_none() {
            return Some(NoRollback::NotRunning);
        }

        // If the new program has exited, even an unhealthy old program is better than none.
        if self.program.as_mut().is_none_or(Program::has_ended) {
            return None;
        }

        self.shared.offering.health_failure(old_apps).map(NoRollback::Unhealthy)
    }

    pub(super) async fn switch_back(&mut self, restart: &Restart, progress: &Progress) {
        let new_apps = self.switch(&progress.old_apps, restart).await;
        self.shared.offering.end_reserve(&progress.old_apps).await;

        if let Some(old) = self.previous.take()
            && let Some(new) = self.set_program(old)
        {
            drop(self.retire(new, new_apps, restart.deadline));
        }

        self.shared.offering.wait_until_confirmed().await;
    }

    pub(super) async fn retire_old(&mut self, restart: &mut Restart, progress: &mut Progress) {
        let old_apps = std::mem::take(&mut progress.old_apps);
        self.shared.offering.end_reserve(&old_apps).await;
        self.shared.offering.end_watch().await;

        match self.previous.take() {
            Some(old) => restart.retirement = Some(self.retire(old, old_apps, restart.deadline)),
            None => self.shared.offering.remove_old(&old_apps).await,
        }
    }

    /// Stops `program` in the background, once no balancer uses its draining `apps` any more, or after `limit`.
    pub(in crate::program) fn retire(
        &mut self,
        mut program: Program,
        apps: Vec<AppConfig>,
        limit: Duration,
    ) -> Retirement {
        let offering = self.shared.offering.clone();
        let stop_now = self.stop_retiring.clone();
        let stop_timeout = self.config.get().stop_timeout;
        let busy = self.busy.subscribe();
        let (done, retired) = oneshot::channel();

        self.retiring.spawn(async move {
            let pid = program.id().unwrap_or_default();
            let drained = stop_now.run_until_cancelled(offering.drain_old(&apps, limit)).await;
            let balancers = drained.and_then(Result::err);

            // Clear the busy state before replying, so that the client's next command is not rejected.
            let mut reply = Some(move |late: Option<LateDrain>| {
                drop(busy);
                let _ = done.send(late);
            });

            // A balancer that has not confirmed the drain may know no other port. Stopping the program would then take
            // the site down there, so let the command end, and keep the program until that balancer has recovered.
            if let Some(balancers) = &balancers
                && offering.is_still_needed(&apps)
                && let Some(reply) = reply.take()
            {
                let late = LateDrain::KeptRunning { pid, balancers: balancers.clone() };
                warn!("restart: {late}");
                reply(Some(late));
                stop_now.run_until_cancelled(offering.wait_until_unneeded(&apps)).await;
            }

            program.stop(stop_timeout, ProgramKind::Server).await;
            drop(program);
            offering.remove_old(&apps).await;

            let Some(reply) = reply else { return };
            let late = balancers.map(|balancers| LateDrain::Stopped { pid, limit, balancers });
            if let Some(late) = &late {
                warn!("restart: {late}");
            }
            reply(late);
        });
        retired
    }
}
