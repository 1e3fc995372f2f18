//! The checks that make a deploy's exit status 0 a promise: the site's pages still work, and each running balancer
//! serves the new version. A program's own restart takes the same steps for its applications.

use std::sync::Arc;
use std::time::Duration;

use scrimp_config::{AppConfig, Config};
use scrimp_model::app::App;
use scrimp_model::name::{AppName, SiteName};
use scrimp_offer::smoke::{Replacement, SmokeRun};

use super::outcome::{DeployError, Note};
use super::{Backend, Deployment};

impl Backend {
    /// Asks the balancers whether they would serve the new site file, records how the old site works, and tests the pages
    /// that need no new program. This comes before the migration, which could break the old version, and cannot be undone.
    pub(super) async fn dry_run(
        &mut self,
        mut deployment: Deployment,
        watch: Option<Duration>,
    ) -> Result<(), DeployError> {
        let site = &deployment.site.name;
        let limit = deployment.limit;
        let mut new = self.read_site(&deployment.site)?;
        let new_apps = self.programs.state().continue_in(&mut new)?;
        self.check_restarts(site, &new, watch)?;
        let offering = self.offering.clone();
        let old_apps = offering.apps();

        // Balancers must load an application if its settings change, or if its new program gets another port.
        let needs_loading = |app: &&AppConfig| is_at_new_port(app) || old_apps.iter().all(|old| old.app != app.app);
        let proposed: Vec<App> = of_site(&new_apps, site).filter(needs_loading).map(|app| app.app.clone()).collect();
        let is_replaced = |old: &&AppConfig| proposed.iter().any(|new| new.name == old.app.name);
        let replaced: Vec<AppConfig> = old_apps.iter().filter(is_replaced).cloned().collect();
        let mut involved = names(of_site(&old_apps, site).chain(of_site(&new_apps, site)));
        involved.sort();
        involved.dedup();

        offering.set_candidate(site, names(of_site(&new_apps, site)));

        // The smoke test must know what other machines serve, even if the balancers have nothing to load.
        let has_changes = !proposed.is_empty();
        let survey = if has_changes {
            self.supervise(offering.dry_run(proposed)).await??
        } else {
            let is_tested = |app: &App| !app.is_internal() && app.smoke_test().is_some();
            let tested = of_site(&new_apps, site).map(|app| app.app.clone()).filter(is_tested).collect();
            self.supervise(offering.survey(tested)).await?
        };

        let is_added = |name: &&AppName| old_apps.iter().all(|old| old.app.name != **name);
        deployment.deleted_by_rollback.extend(survey.surroundings.new_apps.iter().filter(is_added).cloned());

        let record_faults = async {
            if has_changes {
                offering.baseline(&involved).await;
            }
        };
        let record_pages = SmokeRun::begin(&offering, Some(site), &new_apps, |_| true, limit, Some(survey));
        let ((), smoke) = self.supervise(async { tokio::join!(record_faults, record_pages) }).await?;

        // Static files and the responses of rules need no program.
        let without_program: Vec<AppConfig> =
            of_site(&new.apps, site).filter(|app| app.program.is_none()).cloned().collect();
        let remarks = self.test_pages(&smoke, &without_program, limit).await?;

        // Check this last. A balancer that was just killed counts as stopped only after the queries have waited for it.
        self.supervise(offering.check_stopped_balancers(&replaced)).await??;

        self.deployment = Some(Deployment { smoke: Some(Arc::new(smoke)), remarks, ..deployment });
        Ok(())
    }

    /// Runs the smoke test for the pages that need no applications besides `started` and those that have started
    /// earlier. Returns one line for each page that fails, but does not stop the deploy.
    pub(super) async fn test_pages(
        &mut self,
        smoke: &SmokeRun,
        started: &[AppConfig],
        limit: Duration,
    ) -> Result<Vec<String>, DeployError> {
        Ok(self.supervise(smoke.check(started, Replacement::Alongside, limit)).await??)
    }

    /// Returns the applications of `site` in `new` whose programs a deploy has started or kept, with their current ports.
    pub(super) fn apps_of_programs(&self, site: &SiteName, new: &Config) -> Vec<AppConfig> {
        let running = self.offering.apps();
        let current = |app: &AppConfig| {
            let at_auto_port = running.iter().find(|running| app.has_auto_port && running.app.name == app.app.name);
            at_auto_port.unwrap_or(app).clone()
        };
        of_site(&new.apps, site).filter(|app| app.program.is_some()).map(current).collect()
    }

    /// Waits until the balancers serve the applications that differ from `old_apps`.
    pub(super) async fn confirm_changes(&mut self, old_apps: &[AppConfig], limit: Duration) -> Result<(), DeployError> {
        let offering = self.offering.clone();
        let is_changed = |app: &&AppConfig| old_apps.iter().all(|old| old.app != app.app);
        let changed = names(offering.apps().iter().filter(is_changed));

        Ok(self.supervise(offering.confirm(&changed, limit)).await??)
    }

    /// Waits until the balancers serve the old version of `site` again. Returns a warning if one of them does not.
    pub(super) async fn confirm_rollback(
        &mut self,
        site: &SiteName,
        limit: Duration,
    ) -> Result<Option<Note>, DeployError> {
        let offering = self.offering.clone();
        let restored = names(of_site(&offering.apps(), site));

        let confirmed = self.supervise(offering.confirm_rollback(&restored, limit)).await?;
        Ok(confirmed.err().map(Note::Unconfirmed))
    }
}

/// Whether each new program of the application listens at another port.
fn is_at_new_port(app: &AppConfig) -> bool {
    app.has_auto_port && app.program.is_some()
}

pub(super) fn of_site<'a>(apps: &'a [AppConfig], site: &'a SiteName) -> impl Iterator<Item = &'a AppConfig> {
    apps.iter().filter(move |app| app.site.as_ref() == Some(site))
}

pub(super) fn names<'a>(apps: impl Iterator<Item = &'a AppConfig>) -> Vec<AppName> {
    apps.map(|app| app.app.name.clone()).collect()
}
