//! The backend's part of `scrimp deploy`, `add` and `delete`.
//!
//! ```text
//!  command:  writes the candidate ─────────────────► migrates ─────────► saves the site, after a success ──►
//!  backend:                         Prepare, DryRun            Apply                                     Finish
//! ```
//!
//! The candidate is the new site file, before it is saved. `Apply` makes the machine run the candidate, and `Finish`
//! makes it run the saved file. After a failure, `RollBack` returns to the configuration from before the deploy. The
//! backend takes one of these two steps by itself if the command dies. Only a deploy reads a candidate, so a restart or
//! a reload cannot apply an unfinished one.
//!
//! No step reads the file of another site, or the main file: see [`Reread`].
//!
//! This file takes the requests, and runs `Prepare`. `DryRun` is in [`proof`]. [`apply`] and [`conclude`] execute the
//! plans of [`scrimp_deploy`], which has the order of the other steps.

mod apply;
mod conclude;
mod event;
mod files;
mod outcome;
mod programs;
mod proof;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use event::History;
pub(super) use outcome::DeployError;
use outcome::{Note, output};
use scrimp_config::{AppConfig, Config, ProgramConfig, Reread, SiteFile, check_deploy};
use scrimp_deploy::conclude::Ending;
use scrimp_deploy::restart::Purpose;
use scrimp_model::Failure;
use scrimp_model::app::App;
use scrimp_model::name::{AppName, Port, SiteName};
use scrimp_offer::offering::Offering;
use scrimp_offer::smoke::SmokeRun;
use scrimp_report::requests::{DeployRequest, DeployStep, StepReply};
use scrimp_report::{JoinReport, OfferProblem};
use scrimp_sys::watch::Watched as _;
use tokio::time::sleep;
use tracing::warn;

use super::{Backend, Event};
use crate::NodeEvent;

/// Interval for polling whether `scrimp deploy` still holds its lock on the new site file, and whether programs have
/// finished restarting or stopping.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A deploy between its first step and its last.
#[derive(Clone)]
pub(super) struct Deployment {
    site: SiteFile,
    /// The new site file that is being deployed. `scrimp deploy` holds a lock on it, so a free lock means that the
    /// command has exited.
    file: Arc<File>,
    /// The timeout of each drain and each wait for a health check.
    limit: Duration,
    /// The smoke test, with the results of the old site. `None` until the step `DryRun`.
    smoke: Option<Arc<SmokeRun>>,
    /// One line for each page that has failed in the step `DryRun`, but does not stop the deploy.
    remarks: Vec<String>,
    /// The applications that count as deleted after a rollback: those that did before the deploy, and those that no
    /// balancer knew. Another application that the deploy adds may be the repair of an outage, which then continues.
    deleted_by_rollback: Vec<AppName>,
    /// The applications of the machine before the deploy.
    apps_before: Vec<AppConfig>,
    history: History,
}

impl Deployment {
    fn open(name: &SiteName, limit: Duration, offering: &Offering) -> Result<Self, DeployError> {
        let site = SiteFile::read(name, SiteFile::candidate_path(name)).map_err(Failure::from)?;
        let file = scrimp_sys::paths::open(&site.path).map_err(|error| Failure::of(&error))?;

        let deployment = Self {
            site,
            file: Arc::new(file),
            limit,
            smoke: None,
            remarks: Vec::new(),
            deleted_by_rollback: offering.deletions(),
            apps_before: offering.apps(),
            history: History::default(),
        };
        if deployment.is_abandoned() {
            return Err(DeployError::Abandoned);
        }
        Ok(deployment)
    }

    pub(super) fn site_name(&self) -> &SiteName {
        &self.site.name
    }

    /// Returns whether `apps` differ from the applications before the deploy in more than the ports that scrimp chose.
    pub(super) fn changes_apps(&self, apps: &[AppConfig]) -> bool {
        let comparable = |config: &AppConfig| {
            let port = if config.has_auto_port { Port::MIN } else { config.app.port };
            App { port, ..config.app.clone() }
        };
        let before: BTreeSet<App> = self.apps_before.iter().map(comparable).collect();
        before != apps.iter().map(comparable).collect()
    }

    fn is_abandoned(&self) -> bool {
        self.file.try_lock_shared().is_ok()
    }
}

/// Waits until the command of a deploy has exited. Without a deploy, this never returns.
pub(super) async fn wait_until_abandoned(deployment: Option<&Deployment>) {
    let Some(deployment) = deployment else { return std::future::pending().await };
    while !deployment.is_abandoned() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Refuses a reload or an upgrade during a deploy.
pub(super) fn refuse(event: NodeEvent) {
    match event {
        NodeEvent::Reload(Some(reply)) => {
            let _ = reply.send(Err(DeployError::InProgress.into()));
        }
        _ => warn!("the signal to reload or upgrade is ignored: {}", DeployError::InProgress),
    }
}

impl Backend {
    /// Runs one step of a deploy, and sends the result to the CLI command that has requested it.
    pub(super) async fn deploy(&mut self, DeployRequest { site, step, limit, watch, reply }: DeployRequest) {
        self.finish_abandoned().await;

        let outcome = match (step, self.deployment.clone()) {
            (_, Some(other)) if other.site.name != site => Err(DeployError::InProgress),
            (DeployStep::Prepare, _) => self.prepare(&site, limit).await.inspect_err(|_| self.deployment = None),
            (DeployStep::DryRun, Some(deployment)) => self.dry_run(deployment, watch).await.map(|()| output(&[])),
            (DeployStep::Apply, Some(deployment)) => {
                self.apply_candidate(&deployment, watch).await.map(|notes| output(&notes))
            }
            (DeployStep::DryRun | DeployStep::Apply, None) => Err(DeployError::NotPrepared),
            (DeployStep::Finish, _) => self.finish(&site, limit).await,
            (DeployStep::RollBack, _) => {
                self.conclude(&site, Ending::RollBack, limit).await.map(|notes| output(&notes))
            }
        };

        if let Some(own) = self.deployment.as_mut().filter(|own| own.site.name == site)
            && matches!(step, DeployStep::DryRun | DeployStep::Apply)
        {
            own.history.record(step, outcome.as_ref().err());
        }
        let _ = reply.send(outcome.map_err(Failure::from));
    }

    /// If `scrimp deploy` has exited in the middle of a deploy, finishes that deploy. Rolls it back, unless the command
    /// has already saved the site.
    pub(super) async fn finish_abandoned(&mut self) {
        let Some(Deployment { site, limit, .. }) = self.deployment.clone().filter(Deployment::is_abandoned) else {
            return;
        };

        let saved = SiteFile::read(&site.name, SiteFile::installed_path(&site.name));
        let is_saved = saved.map_or_default(|saved| saved.text) == site.text;
        let ending = if is_saved { Ending::Finish } else { Ending::RollBack };
        let version = if is_saved { "its saved file" } else { "its previous settings" };
        warn!("the deploy of {} was interrupted: the site follows {version}", site.name);

        // Ignore the result: `scrimp deploy` is no longer there to receive it, and a failure stays in the status.
        let _ = self.conclude(&site.name, ending, limit).await;
    }

    /// Validates the new site file of a deploy, and opens its new local ports for internal applications (`[[use]]`).
    async fn prepare(&mut self, name: &SiteName, limit: Duration) -> Result<StepReply, DeployError> {
        let deployment = Deployment::open(name, limit, &self.offering)?;
        self.deployment = Some(deployment.clone());
        self.wait_for_programs(name).await?;

        let mut new = self.read_site(&deployment.site)?;
        self.deployment = Some(Deployment { history: History::new(name, &new), ..deployment });

        let used = self.uses.get().uses();
        let running = self.offering.apps();
        check_deploy(name, &running, &used, &new).map_err(Failure::from)?;

        let has_same_uses = used == new.uses;
        self.keep_uses(&mut new);
        let change = self.check_change(new)?;

        let changed = || change.apps.iter().filter(|app| !running.contains(app));
        scrimp_offer::files::check_directories(changed())?;
        for app in changed() {
            self.offering.check_replacement(app).await?;
        }

        let has_same_programs = self.compare(name, &change.new, Purpose::Deploy)?.outdated.is_empty()
            && self.programs.has_names_of(&change.new);
        let is_same =
            has_same_programs && has_same_uses && running == change.apps && self.engine.get() == change.new.engine;

        if !is_same {
            self.offering.check_room_for_deploy(name, &change.apps)?;
        }

        self.set_uses(change.listeners);
        Ok(if is_same { StepReply::Unchanged } else { output(&[]) })
    }

    /// Ends a deploy whose site was saved. The output has the warnings about the site.
    async fn finish(&mut self, site: &SiteName, limit: Duration) -> Result<StepReply, DeployError> {
        let mut notes = self.conclude(site, Ending::Finish, limit).await?;
        notes.extend(self.site_warnings(site).await?.into_iter().map(Note::Remark));
        Ok(output(&notes))
    }

    /// Waits until no program of the site restarts or stops.
    async fn wait_for_programs(&mut self, site: &SiteName) -> Result<(), DeployError> {
        // Poll the programs' supervisors once, so that they begin any pending restart or stop before `is_busy` is read.
        self.supervise(async {}).await?;
        while self.programs.is_busy(|program| program.site.as_ref() == Some(site)) {
            self.supervise(sleep(POLL_INTERVAL)).await?;
        }
        Ok(())
    }

    /// Drives the supervisors of this backend's programs until `work` completes. Fails if the node must stop, or if the
    /// `scrimp deploy` command has exited.
    pub(super) async fn supervise<T>(&mut self, work: impl Future<Output = T>) -> Result<T, DeployError> {
        let mut work = pin!(work);
        while self.postponed.is_none() {
            tokio::select! {
                biased;
                event = self.next_event() => match event {
                    Event::Node(event @ (NodeEvent::Reload(_) | NodeEvent::Upgrade)) => refuse(event),
                    Event::Abandoned => return Err(DeployError::Abandoned),
                    end => self.postponed = Some(end),
                },
                outcome = &mut work => return Ok(outcome),
            }
        }
        Err(DeployError::Stopping)
    }

    /// Fails if a program runs a different release than its site file in `new`, as it does after a failed rollback.
    /// Applying that file would be unsafe, because the access rules of one release may not protect another.
    pub(super) fn check_releases(&self, new: &Config) -> Result<(), Failure> {
        let deploying = self.deployment.as_ref().map(|deployment| &deployment.site.name);
        let is_deploying = |site: &Option<SiteName>| deploying.is_some() && site.as_ref() == deploying;

        for ProgramConfig { name, site, release, .. } in self.programs.configs() {
            // Ask the saved program for its site too: a running one keeps the former name of a renamed site.
            let has_other_release =
                |saved: &ProgramConfig| saved.name == name && saved.release != release && !is_deploying(&saved.site);
            if !is_deploying(&site)
                && let Some(site) = site
                && new.programs.iter().any(has_other_release)
            {
                return Err(
                    format!("the program {name} runs another release than its site has: deploy {site} again").into()
                );
            }
        }
        Ok(())
    }

    /// Returns the configuration in use, with `site` in place of its running version.
    fn read_site(&self, site: &SiteFile) -> Result<Config, Failure> {
        self.read(Reread::Candidate { running: &self.node.config, site })
    }

    fn read(&self, scope: Reread<'_>) -> Result<Config, Failure> {
        let new = (self.read_config)(scope);
        let mut new = new.map_err(|errors| self.node.explain_site_errors(&errors, &self.read_config))?;
        new.keep_program_name(&self.programs.configs());
        Ok(new)
    }

    /// Adds the `[[use]]` entries (local ports for internal applications) that are open now to the configuration `new`.
    /// The old programs need these ports until the deploy has finished.
    fn keep_uses(&self, new: &mut Config) {
        let mut used = self.uses.get().uses();
        used.retain(|old| !new.uses.contains(old));
        new.uses.extend(used);
    }
}

/// Returns the applications that a balancer refuses, each with the reason.
pub(super) fn refusals(report: &JoinReport) -> BTreeMap<AppName, String> {
    let refusals = report.offer_problems().filter_map(|(balancer, problem)| match problem {
        OfferProblem::Refused(app, _) | OfferProblem::NoLoginServer(app, _) => {
            // A balancer that refuses a setting of a newer version does not know its name, so add that.
            let mut lines = vec![format!("balancer {balancer} {problem}")];
            let warnings = report.warnings.iter().filter(|warnings| warnings.balancer == *balancer);
            lines.extend(warnings.filter_map(|one| Some(one.unknown_settings(app)?.description())));
            Some((app.clone(), lines.join("\n")))
        }
        _ => None,
    });
    refusals.collect()
}
