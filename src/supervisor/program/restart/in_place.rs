//! The actions of a restart in which the old program stops before the new one starts.

use std::time::Duration;

use scrimp_config::ProgramConfig;
use scrimp_deploy::restart::{Cause, Strategy};
use scrimp_model::app::AppState;
use scrimp_model::deploy::TRIAL;
use scrimp_model::name::AppName;
use scrimp_model::worker::ProgramKind;
use scrimp_report::LocalAppReport;
use scrimp_sys::watch::Watched as _;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::{Event, Progress, Restart, SMOKE_TEST, show_progress};
use crate::process::Program;
use crate::program::gap::Gap;
use crate::program::outcome::{Aftermath, RestartError, Service};
use crate::program::{ProgramSupervisor, exit_status};

const OLD_LAUNCHER: &str = "the launcher is still version 0.10.0, whose TERM can abort a running job. Run `systemctl \
    restart scrimp-backend` while no job runs";

impl ProgramSupervisor {
    pub(super) async fn pause(&mut self, restart: &Restart, progress: &mut Progress) {
        progress.paused = self.undrained_names();
        if progress.paused.is_none() && self.kind() == ProgramKind::Server {
            progress.service = Service::Drained;
        }

        show_progress(&self.report, "waiting until the old program has finished its requests and has exited");
        if let (Some(names), Strategy::InPlace(cause)) = (&progress.paused, restart.plan.strategy) {
            let unserved_since = self.drain(names, restart.deadline).await;
            self.gap = Some(Gap::begin(names.clone(), cause, unserved_since.into_std(), self.gap.take()));
        }
    }

    /// Drains the applications in `names` for at most `limit`, or until the program exits. Returns the time since which
    /// they get no new requests. That is not the start of the drain: the last backend of a route keeps serving while a
    /// long request is open.
    async fn drain(&mut self, names: &[AppName], limit: Duration) -> Instant {
        let mut offered = self.shared.offering.offered();
        let is_serving = |report: &LocalAppReport| {
            let takes_requests = matches!(report.state, AppState::Ready | AppState::Busy | AppState::Finishing);
            takes_requests && names.contains(&report.app.name)
        };

        let mut unserved_since = None;
        let follow_offer = async {
            while offered.changed().await.is_ok() {
                if offered.get_and_update().iter().any(is_serving) {
                    unserved_since = None;
                } else {
                    unserved_since.get_or_insert_with(Instant::now);
                }
            }
        };

        tokio::select! {
            drained = self.shared.offering.drain(names, AppState::Pausing, limit) => {
                if let Err(error) = drained {
                    warn!("{error}");
                }
            }
            _ = exit_status(&mut self.program) => {}
            () = follow_offer => {}
        }
        unserved_since.unwrap_or_else(Instant::now)
    }

    /// Returns the names of the program's applications that are not drained. Returns `None` if there are none, because
    /// an empty list would mean all applications of the node to the offer.
    fn undrained_names(&self) -> Option<Vec<AppName>> {
        let drained = self.shared.offering.apps_by_drain_state(true);
        let is_drained =
            |name: &AppName| drained.as_ref().is_some_and(|names| names.is_empty() || names.contains(name));

        let names: Vec<AppName> =
            self.apps().into_iter().map(|app| app.app.name).filter(|name| !is_drained(name)).collect();
        if names.is_empty() { None } else { Some(names) }
    }

    pub(super) async fn resume(&self, progress: &Progress) {
        if let Some(names) = &progress.paused {
            self.shared.offering.resume(names).await;
        }
    }

    pub(super) fn choose_own_ports(&self, restart: &Restart, progress: &mut Progress) -> Result<(), RestartError> {
        let name = Some(self.name());
        progress.new_apps = self.apps_after(restart)?;
        progress.new_apps.retain(|app| app.program == name);
        Ok(())
    }

    pub(super) async fn stop_old(&mut self, restart: &Restart) {
        let ProgramConfig { name, stop_timeout, .. } = &restart.config;
        if restart.plan.strategy == Strategy::Worker {
            let progress = format!("waiting up to {stop_timeout:?} for the worker {name} to finish its job and exit");
            show_progress(&self.report, &progress);
        }

        let kind = self.kind();
        if let Some(program) = &mut self.program {
            program.stop(*stop_timeout, kind).await;
        }
        if let Some(stopped) = self.program.take()
            && restart.plan.strategy == Strategy::InPlace(Cause::Database)
        {
            self.note_survivor(stopped);
        }
    }

    pub(super) async fn start_in_place(
        &mut self,
        restart: &mut Restart,
        progress: &mut Progress,
    ) -> Result<(), RestartError> {
        if restart.plan.is_of_deploy() {
            // Read the applications of the other programs now: their ports may have changed while this one stopped.
            let name = Some(self.name());
            let mut apps = std::mem::take(&mut progress.new_apps);
            apps.extend(self.shared.offering.apps().into_iter().filter(|app| app.program != name));
            self.shared.offering.replace_apps(apps, Vec::new()).await;
        }

        progress.new_apps = self.apps();
        let program = self.start_new(&progress.new_apps, restart).inspect_err(|error| self.fail_to_start(error))?;
        self.set_program(program);
        self.forget_failures();
        Ok(())
    }

    pub(super) async fn undrain(&mut self, restart: &Restart, progress: &mut Progress) -> Event {
        let undrained = async {
            if let Some(names) = &progress.paused {
                let offered = self.shared.offering.undrain(names, restart.deadline).await;
                progress.service = Service::Undrained(offered.map_err(RestartError::NotReady)?);
            }
            if let Some(gap) = &mut self.gap {
                gap.end(Instant::now().into_std());
            }
            Ok(())
        };
        unless_exited(&mut self.program, restart, undrained).await
    }

    pub(super) async fn check_in_place(&mut self, restart: &Restart, progress: &mut Progress) -> Event {
        let Progress { new_apps, notes, aftermath, .. } = progress;
        let offering = &self.shared.offering;

        let checked = async {
            // Check all of the program's applications, even those that the user keeps drained.
            let is_own = |name: &AppName| new_apps.iter().any(|app| app.app.name == *name);
            offering
                .wait_until_healthy(is_own, Instant::now() + restart.deadline)
                .await
                .map_err(RestartError::NotReady)?;

            show_progress(&self.report, SMOKE_TEST);
            let tested = restart.smoke_test(offering, new_apps).await;
            *notes = tested.inspect_err(|_| *aftermath = Aftermath::ServesAnyway)?;
            Ok(())
        };
        unless_exited(&mut self.program, restart, checked).await
    }

    pub(super) async fn try_in_place(&mut self, restart: &Restart, progress: &Progress) -> Event {
        show_progress(&self.report, &format!("the new program gets the requests, and is on trial for {TRIAL:?}"));

        let tried = async {
            sleep(TRIAL).await;
            let failure = self.shared.offering.health_failure(&progress.new_apps);
            failure.map_or(Ok(()), |failure| Err(RestartError::Unhealthy(failure)))
        };
        unless_exited(&mut self.program, restart, tried).await
    }

    pub(super) async fn try_worker(&mut self, restart: &Restart, progress: &mut Progress) -> Result<(), RestartError> {
        let name = &restart.config.name;
        let pid = restart.new_pid.unwrap_or_default();
        let trial = restart.plan.trial();
        show_progress(&self.report, &format!("the new worker {name} (process {pid}) is on trial for {trial:?}"));

        if let Ok(status) = timeout(trial, exit_status(&mut self.program)).await {
            progress.aftermath = Aftermath::WorkerStopped;
            return Err(restart.exited(status));
        }

        progress.service = Service::Worker(name.clone());
        if self.launcher.signals_jobs() {
            progress.notes.push(OLD_LAUNCHER.to_owned());
        }
        Ok(())
    }
}

/// Runs a `check` of the new `program`, until that exits. A program that only fails the check keeps the requests,
/// because the old one has stopped.
async fn unless_exited(
    program: &mut Option<Program>,
    restart: &Restart,
    check: impl Future<Output = Result<(), RestartError>>,
) -> Event {
    tokio::select! {
        checked = check => checked.map_or_else(Event::FailedForGood, |()| Event::Done),
        status = exit_status(program) => Event::Failed(restart.exited(status)),
    }
}
