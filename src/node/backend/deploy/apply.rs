//! The step `Apply`: runs the new site file of a deploy. [`scrimp_deploy::apply`] decides the order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use scrimp_config::{AppConfig, Config};
use scrimp_deploy::apply::{Action, Event, Machine};
use scrimp_deploy::restart::Purpose;
use scrimp_model::Failure;
use scrimp_model::app::AppState;
use scrimp_model::name::{AppName, ProgramName};
use scrimp_offer::smoke::SmokeRun;
use scrimp_report::LocalAppReport;
use scrimp_supervisor::program::Target;
use scrimp_sys::watch::Watched as _;
use tokio::time::Instant;
use tracing::warn;

use super::outcome::{DeployError, Note};
use super::programs::targets;
use super::{Backend, Deployment, refusals};

/// The state of the step.
struct Applying<'a> {
    deployment: &'a Deployment,
    smoke: &'a Arc<SmokeRun>,
    watch: Option<Duration>,
    new: Config,
    before: Before,
    /// The applications that the step has changed or added.
    changed: Vec<AppConfig>,
    /// Lets this machine be the primary of the drained databases again.
    take_back: Option<Box<dyn FnOnce() + Send>>,
    notes: Vec<Note>,
}

/// The applications before the step. Only a new failure makes the deploy fail.
#[derive(Default)]
struct Before {
    apps: Vec<AppConfig>,
    states: Arc<Vec<LocalAppReport>>,
    refusals: BTreeMap<AppName, String>,
}

impl Applying<'_> {
    fn changed_app(&self, name: &AppName) -> Option<&AppConfig> {
        self.changed.iter().find(|app| app.app.name == *name)
    }

    /// Returns whether the deploy waits for the health check of `name`. It skips an application that scrimp does not
    /// run and that was not ready before, because the user may start it later.
    fn must_be_healthy(&self, name: &AppName) -> bool {
        let was_ready = self.before.states.iter().any(|old| old.app.name == *name && old.state == AppState::Ready);
        self.changed_app(name).is_some_and(|app| app.program.is_some() || app.files.is_some() || was_ready)
    }
}

impl Backend {
    /// Restarts the programs whose settings have changed, and then applies the other settings. Returns a note for each
    /// restarted program, and one for the other settings.
    pub(super) async fn apply_candidate(
        &mut self,
        deployment: &Deployment,
        watch: Option<Duration>,
    ) -> Result<Vec<Note>, DeployError> {
        let smoke = deployment.smoke.as_ref().ok_or(DeployError::NoDryRun)?;
        let mut state = Applying {
            deployment,
            smoke,
            watch,
            new: self.read_site(&deployment.site)?,
            before: Before::default(),
            changed: Vec::new(),
            take_back: None,
            notes: deployment.remarks.iter().cloned().map(Note::Remark).collect(),
        };
        self.keep_uses(&mut state.new);

        let mut machine = Machine::new(watch.is_some());
        while let Some(action) = machine.next_action() {
            let event = self.execute_apply(action, &mut state).await;
            machine.handle(event.unwrap_or_else(Event::Failed));
        }
        machine.outcome().map(|()| state.notes)
    }

    async fn execute_apply(
        &mut self,
        action: Action,
        state: &mut Applying<'_>,
    ) -> Result<Event<DeployError>, DeployError> {
        let site = state.deployment.site_name();
        let limit = state.deployment.limit;

        match action {
            Action::AnnounceDeletions => self.offering.announce_deletions(&self.offering.apps(), &state.new.apps).await,
            Action::Begin => self.begin_apply(state),
            Action::WaitForPrograms => self.wait_for_programs(site).await?,
            Action::Compare => return Ok(Event::Compared(self.compare(site, &state.new, Purpose::Deploy)?)),
            Action::Restart(cohort) => self.deploy_cohort(&cohort, state).await?,
            Action::RepeatSmokeTest => self.supervise(state.smoke.repeat(limit)).await??,
            Action::TestPages => {
                let remarks = self.test_pages(state.smoke, &self.apps_of_programs(site, &state.new), limit).await?;
                state.notes.extend(remarks.into_iter().map(Note::Remark));
            }
            Action::ReplaceFiles => self.replace_files(site, &state.new, limit).await?,
            Action::Drain(removed) => self.drain_removed(&removed, state).await?,
            Action::ApplySettings => {
                let summary = self.apply(state.new.clone()).await?;
                state.notes.push(Note::Remark(summary));
            }
            Action::Resume(removed) => self.resume_removed(&removed, state).await,
            Action::WaitUntilHealthy => self.wait_for_changed(state).await?,
            Action::Confirm => self.confirm_changes(&state.before.apps, limit).await?,
            Action::CheckRefusals => self.check_refusals(state)?,
        }
        Ok(Event::Done)
    }

    fn begin_apply(&self, state: &mut Applying<'_>) {
        state.before = Before {
            apps: self.offering.apps(),
            states: self.offering.offered().get(),
            refusals: refusals(&self.node.gossip.join.get()),
        };

        self.file_servers.announce(&state.before.apps, &state.new.apps);
        self.offering.note_users(&[self.programs.configs(), state.new.programs.clone()].concat());
    }

    async fn deploy_cohort(&mut self, cohort: &[ProgramName], state: &mut Applying<'_>) -> Result<(), DeployError> {
        let Deployment { limit, history, .. } = state.deployment;
        let of_this_deploy =
            |target| Target { smoke: Some(Arc::clone(state.smoke)), records: history.restarts.clone(), ..target };
        let targets = targets(cohort, &state.new, Purpose::Deploy).into_iter().map(of_this_deploy).collect();

        let restarted = self.restart(targets, *limit, state.watch).await?;
        state.notes.extend(restarted.into_iter().map(|(name, restarted)| Note::Restarted(name, restarted)));
        Ok(())
    }

    async fn drain_removed(&mut self, removed: &[AppName], state: &mut Applying<'_>) -> Result<(), DeployError> {
        let offering = self.offering.clone();
        state.take_back = Some(Box::new(offering.give_up_databases(removed)));

        // A drain that times out does not stop the deploy.
        if let Err(error) = self.supervise(offering.drain(removed, AppState::Draining, state.deployment.limit)).await? {
            warn!("{error}");
        }
        Ok(())
    }

    async fn resume_removed(&self, removed: &[AppName], state: &mut Applying<'_>) {
        if let Some(take_back) = state.take_back.take() {
            take_back();
        }
        self.offering.resume(removed).await;
    }

    async fn wait_for_changed(&mut self, state: &mut Applying<'_>) -> Result<(), DeployError> {
        let offering = self.offering.clone();
        state.changed = offering.apps().into_iter().filter(|app| !state.before.apps.contains(app)).collect();

        let deadline = Instant::now() + state.deployment.limit;
        Ok(self.supervise(offering.wait_until_healthy(|name| state.must_be_healthy(name), deadline)).await??)
    }

    fn check_refusals(&self, state: &Applying<'_>) -> Result<(), Failure> {
        let is_new = |name: &AppName| !state.before.refusals.contains_key(name) && state.changed_app(name).is_some();
        let refused = refusals(&self.node.gossip.join.get()).into_iter().find(|(name, _)| is_new(name));
        refused.map_or(Ok(()), |(_, refusal)| Err(refusal.into()))
    }
}
