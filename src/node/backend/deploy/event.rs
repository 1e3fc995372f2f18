//! Records one event for a whole deploy, when its outcome is certain. A program that has restarted well may still be
//! rolled back, because a later program fails or the site cannot be saved.

use scrimp_config::Config;
use scrimp_deploy::conclude::Ending;
use scrimp_model::deploy::{Deploy, DeployOutcome};
use scrimp_model::name::{AppName, Release, SiteName};
use scrimp_model::worker::ProgramKind;
use scrimp_report::changes::deploys::on_one_line;
use scrimp_report::requests::DeployStep;
use scrimp_supervisor::program::outcome::Record;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

use super::outcome::DeployError;
use super::proof::{names, of_site};

/// The steps and restarts of a deploy so far.
#[derive(Clone, Default)]
pub(super) struct History {
    /// The applications and workers of the new version.
    apps: Vec<AppName>,
    /// `None` for `scrimp add` and `scrimp delete`.
    release: Option<Release>,
    /// The result of each program's restart.
    pub(super) restarts: watch::Sender<Vec<Record>>,
    /// The last step that the backend has taken after `Prepare`, with the first line of its error.
    last_step: Option<(DeployStep, Option<String>)>,
}

impl History {
    /// Begins the history of a deploy of `site`, which leads to the configuration `new`.
    pub(super) fn new(site: &SiteName, new: &Config) -> Self {
        let programs = || new.programs.iter().filter(|program| program.site.as_ref() == Some(site));
        let workers = programs().filter(|program| program.kind(&new.apps) == ProgramKind::Worker);
        let mut apps = names(of_site(&new.apps, site));
        apps.extend(workers.map(|worker| AppName::from(worker.name.clone())));

        let of_files = || of_site(&new.apps, site).find_map(|app| app.files.as_ref()?.release.clone());
        let release = programs().find_map(|program| program.release.clone()).or_else(of_files);
        Self { apps, release, ..Self::default() }
    }

    /// Records the outcome of the step `DryRun` or `Apply`.
    pub(super) fn record(&mut self, step: DeployStep, error: Option<&DeployError>) {
        self.last_step = Some((step, error.map(DeployError::first_line)));
    }

    /// Returns the event for a deploy with this `end`, and the details for this node's own log. `end_error` is the error
    /// of its last step. Returns `None` if no release and no program was deployed.
    pub(super) fn event(&self, end: Ending, end_error: Option<&DeployError>) -> Option<(Deploy, String)> {
        let end_error = end_error.map(DeployError::first_line);
        let (step, step_error) = self.last_step.as_ref()?;
        let restarts = self.restarts.get();
        let release = self.release.clone().or_else(|| restarts.iter().find_map(|one| one.deploy.release.clone()));
        if release.is_none() && restarts.is_empty() {
            return None;
        }

        let outcome = DeployOutcome::Succeeded;
        let deploy = Deploy { number: 0, apps: self.apps.clone(), outcome, release, only_check: None, details: None };
        if end == Ending::Finish && end_error.is_none() {
            let messages: Vec<&str> = restarts.iter().map(|one| one.summary.as_str()).collect();
            let text = if messages.is_empty() { "the new version serves".to_owned() } else { messages.join("; ") };
            let only_check = restarts.iter().find_map(|one| one.deploy.only_check);
            let details = restarts.iter().find_map(|one| one.deploy.details.clone());
            return Some((Deploy { only_check, details, ..deploy }, text));
        }

        let failures = restarts.iter().filter(|one| one.deploy.outcome != DeployOutcome::Succeeded);
        let failed_restart = failures.min_by_key(|one| one.is_caused_by_other).map(|one| &one.summary);
        let cause = match (failed_restart.or(step_error.as_ref()), step) {
            (Some(cause), _) => cause.as_str(),
            _ if end == Ending::Finish => end_error.as_deref().unwrap_or_default(),
            (None, DeployStep::Apply) => "the site could not be saved, or the command was interrupted",
            (None, _) => "the migration has failed, or the command was interrupted",
        };

        let has_served = restarts.iter().any(|one| one.deploy.outcome != DeployOutcome::Failed)
            || (*step == DeployStep::Apply && step_error.is_none());
        let outcome = if has_served && end_error.is_none() { DeployOutcome::RolledBack } else { DeployOutcome::Failed };
        Some((Deploy { outcome, details: Some(on_one_line(cause).into()), ..deploy }, cause.to_owned()))
    }
}
