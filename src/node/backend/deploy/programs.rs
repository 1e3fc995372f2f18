//! Compares the programs of a site with the running ones, and has their supervisors restart them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use scrimp_config::{AppConfig, Config, ProgramConfig};
use scrimp_deploy::restart::Purpose;
use scrimp_deploy::site::{App, Comparison, Program, Site};
use scrimp_model::Failure;
use scrimp_model::deploy::DEPLOY_APPS_MAX;
use scrimp_model::name::{ProgramName, SiteName};
use scrimp_supervisor::program::Target;
use scrimp_supervisor::program::cohort::Member;
use scrimp_supervisor::program::outcome::Restarted;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::sleep;

use super::outcome::DeployError;
use super::{Backend, POLL_INTERVAL};

/// Returns the settings and applications that `config` has for the programs in `names`.
pub(super) fn targets(names: &[ProgramName], config: &Config, purpose: Purpose) -> Vec<Target> {
    let target = |program: &ProgramConfig| Target {
        config: program.clone(),
        apps: config.apps.iter().filter(|app| app.program.as_ref() == Some(&program.name)).cloned().collect(),
        purpose,
        smoke: None,
        records: watch::Sender::default(),
    };
    names.iter().filter_map(|name| find(config, name)).map(target).collect()
}

fn find<'a>(config: &'a Config, name: &ProgramName) -> Option<&'a ProgramConfig> {
    config.programs.iter().find(|program| program.name == *name)
}

/// Describes `programs` and `apps` for a plan.
fn describe<'a>(programs: impl Iterator<Item = &'a ProgramConfig>, apps: &[AppConfig]) -> Site {
    let programs = programs.map(|program| Program { name: program.name.clone(), kind: program.kind(apps) });
    let apps = apps.iter().map(|AppConfig { app, program, has_auto_port, .. }| App {
        name: app.name.clone(),
        program: program.clone(),
        has_auto_port: *has_auto_port,
        is_database: app.is_database(),
        is_internal: app.is_internal(),
    });
    Site::new(programs.collect(), apps.collect())
}

impl Backend {
    /// Compares what this machine runs with the version of `site` in `config`. Fails if a running program could not
    /// start with its new settings.
    pub(super) fn compare(&self, site: &SiteName, config: &Config, purpose: Purpose) -> Result<Comparison, Failure> {
        let running = describe(self.programs.configs().iter(), &self.offering.apps());
        let wanted =
            describe(config.programs.iter().filter(|program| program.site.as_ref() == Some(site)), &config.apps);

        let mut outdated = BTreeSet::new();
        for program in wanted.programs().iter().filter_map(|program| find(config, &program.name)) {
            if !self.programs.is_up_to_date(program, &config.apps, purpose)? {
                outdated.insert(program.name.clone());
            }
        }
        Ok(Comparison { running, wanted, outdated })
    }

    /// Checks that the supervisors would not reject the restarts that the configuration `new` of `site` needs.
    pub(super) fn check_restarts(&self, site: &SiteName, new: &Config, watch: Option<Duration>) -> Result<(), Failure> {
        let restarted = self.compare(site, new, Purpose::Deploy)?.restarts(watch.is_some()).concat();
        if !restarted.is_empty()
            && let Some(error) = self.uses.get().error(&[])
        {
            return Err(error);
        }

        let running = self.programs.configs();
        for Target { config, apps, .. } in targets(&restarted, new, Purpose::Deploy) {
            let is_running = running.iter().any(|old| old.name == config.name);
            let watched = apps.iter().filter(|app| app.has_auto_port).count();
            if watch.is_some() && is_running && watched > DEPLOY_APPS_MAX {
                let limit = format!("--watch works for at most {DEPLOY_APPS_MAX} applications with port auto");
                return Err(format!("program {}: {limit}: deploy without --watch", config.name).into());
            }
        }
        Ok(())
    }

    /// Starts or replaces the programs of one cohort, and returns the result of each.
    ///
    /// # Errors
    /// With the error of the program that has failed first.
    pub(super) async fn restart(
        &mut self,
        cohort: Vec<Target>,
        limit: Duration,
        watch: Option<Duration>,
    ) -> Result<Vec<(ProgramName, Restarted)>, DeployError> {
        let names: Vec<_> = cohort.iter().map(|target| target.config.name.clone()).collect();
        while self.programs.is_busy(|program| names.contains(&program.name)) {
            self.supervise(sleep(POLL_INTERVAL)).await?;
        }

        // A single restart takes this lock itself.
        let lock = self.programs.restart_lock();
        let _turn = if cohort.len() > 1 { Some(self.supervise(lock.lock_owned()).await?) } else { None };

        let mut pending = Vec::new();
        for (member, target) in Member::cohort(cohort.len()).into_iter().zip(cohort) {
            pending.push(self.programs.deploy(target, member, limit, watch)?);
        }

        let mut restarted = Vec::new();
        let mut failures = Vec::new();
        for (name, result) in names.into_iter().zip(self.supervise(join_all(pending)).await?) {
            match result.map_err(|_| DeployError::Stopping)? {
                Ok(done) => restarted.push((name, done)),
                Err(failure) => failures.push((name, failure)),
            }
        }

        match failures.into_iter().min_by_key(|(_, failure)| failure.is_caused_by_other()) {
            Some((name, failure)) => Err(DeployError::Restart(name, failure)),
            None => Ok(restarted),
        }
    }
}
