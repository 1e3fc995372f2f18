//! The steps `Finish` and `RollBack`: run the version of a site that stays. [`scrimp_deploy::conclude`] decides the
//! order.

use std::time::Duration;

use scrimp_config::{AppConfig, Config, Reread};
use scrimp_deploy::apply::Event;
use scrimp_deploy::conclude::{Action, Ending, Machine};
use scrimp_deploy::restart::Purpose;
use scrimp_model::member::Role;
use scrimp_model::name::{AppName, ProgramName, SiteName};
use tokio::time::Instant;
use tracing::info;

use super::outcome::{DeployError, Note, lines};
use super::programs::targets;
use super::{Backend, Deployment};
use crate::reload::Refusal;
use crate::skipped;

/// The state of the step.
struct Concluding<'a> {
    site: &'a SiteName,
    limit: Duration,
    /// `None` if the backend has started again, or `Prepare` has failed.
    deployment: Option<Deployment>,
    /// The configuration with the version that stays.
    config: Config,
    apps_before: Vec<AppConfig>,
    /// The applications of the programs that start with the settings, because the deploy had removed them.
    starting: Vec<AppName>,
    notes: Vec<Note>,
}

impl Backend {
    /// Ends a deploy, and records its event. Returns a note for each program that it rolls back. A failure stays in the
    /// status until a reload or a deploy succeeds.
    pub(super) async fn conclude(
        &mut self,
        site: &SiteName,
        ending: Ending,
        limit: Duration,
    ) -> Result<Vec<Note>, DeployError> {
        let mut state = Concluding {
            site,
            limit,
            deployment: self.deployment.take(),
            config: self.node.config.clone(),
            apps_before: self.offering.apps(),
            starting: Vec::new(),
            notes: Vec::new(),
        };

        let mut machine = Machine::new(ending);
        while let Some(action) = machine.next_action() {
            let event = self.execute_conclude(action, &mut state, machine.failures()).await;
            machine.handle(event.unwrap_or_else(Event::Failed));
        }
        let outcome = machine.outcome().map_err(DeployError::Several);

        let event = state.deployment.and_then(|deployment| deployment.history.event(ending, outcome.as_ref().err()));
        if let Some((deploy, details)) = event {
            self.offering.end_deploy(deploy, false, &details, &self.node.events).await;
        }
        outcome.map(|()| state.notes)
    }

    async fn execute_conclude(
        &mut self,
        action: Action,
        state: &mut Concluding<'_>,
        failures: &[DeployError],
    ) -> Result<Event<DeployError>, DeployError> {
        let Concluding { site, limit, .. } = *state;

        match action {
            Action::AdoptSaved => self.adopt_saved(state).await?,
            Action::RestoreDeletions => {
                if let Some(deployment) = &state.deployment {
                    self.offering.restore_deletions(deployment.deleted_by_rollback.clone()).await;
                }
            }
            Action::WaitForPrograms => self.wait_for_programs(site).await?,
            Action::Compare => {
                let comparison = self.compare(site, &state.config, Purpose::Rollback)?;
                state.starting = comparison.apps_of_missing_programs();
                return Ok(Event::Compared(comparison));
            }
            Action::Restart(cohort) => self.restore_cohort(&cohort, state).await?,
            Action::ReplaceFiles => self.replace_files(site, &state.config, limit).await?,
            Action::ApplySettings => {
                let applied = self.apply(state.config.clone()).await;
                self.report_settings(site, &applied);
                applied?;
            }
            Action::KeepSettings => self.report_settings(site, &Err(Refusal::only_of_reload(lines(failures)))),
            Action::WaitUntilStarted => {
                let offering = self.offering.clone();
                let is_starting = |name: &AppName| state.starting.contains(name);
                self.supervise(offering.wait_until_healthy(is_starting, Instant::now() + limit)).await??;
            }
            Action::ConfirmRollback => {
                let has_rolled_back = !state.notes.is_empty() || self.offering.apps() != state.apps_before;
                if has_rolled_back {
                    state.notes.extend(self.confirm_rollback(site, limit).await?);
                }
            }
        }
        Ok(Event::Done)
    }

    async fn adopt_saved(&mut self, state: &mut Concluding<'_>) -> Result<(), DeployError> {
        let saved = self.read(Reread::File { running: &self.node.config, site: Some(state.site) });
        let saved = saved.inspect_err(|errors| self.node.finish_reload(None, Err(errors.clone().into())))?;
        skipped::announce_deletions(&self.node.config, state.site, &saved, &self.offering).await;

        self.adopt_sites(&saved);
        state.config = self.node.config.clone();
        self.offering.announce_deletions(&self.offering.apps(), &state.config.apps).await;
        Ok(())
    }

    async fn restore_cohort(&mut self, cohort: &[ProgramName], state: &mut Concluding<'_>) -> Result<(), DeployError> {
        let restarted = self.restart(targets(cohort, &state.config, Purpose::Rollback), state.limit, None).await?;
        state.notes.extend(restarted.into_iter().map(|(name, restarted)| Note::Restored(name, restarted)));
        Ok(())
    }

    /// Updates the status of the configuration, after the settings of `site` were `applied` or refused.
    fn report_settings(&mut self, site: &SiteName, applied: &Result<String, Refusal>) {
        self.accept_program_changes();
        self.node.report_site_change(Role::Backend, || self.node.read_unedited(&self.read_config).is_some());

        match applied {
            Ok(message) => info!("the deploy of {site} has ended: {message}"),
            Err(refusal) => self.node.finish_reload(None, Err(refusal.clone())),
        }
    }
}
