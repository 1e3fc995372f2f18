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
//! Programs with port `auto` that serve visitors take over together. The others follow the order of the site's file,
//! and workers come last. An application's settings take effect with its new program, and all other settings after the
//! workers.

mod event;
mod files;
mod programs;
mod proof;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use event::History;
use programs::targets;
use scrimp_config::{AppConfig, Config, ProgramConfig, Reread, SiteFile, check_deploy};
use scrimp_model::app::{App, AppState};
use scrimp_model::member::Role;
use scrimp_model::name::{AppName, Port, SiteName};
use scrimp_offer::offering::Offering;
use scrimp_offer::smoke::SmokeRun;
use scrimp_report::requests::{DeployRequest, DeployStep, UNCHANGED};
use scrimp_report::{JoinReport, OfferProblem};
use scrimp_supervisor::program::Target;
use scrimp_sys::watch::Watched as _;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{Backend, Event};
use crate::reload::Refusal;
use crate::{NodeEvent, skipped};

/// Interval for polling whether `scrimp deploy` still holds its lock on the new site file, and whether programs have
/// finished restarting or stopping.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) const IN_PROGRESS: &str = "a deploy is in progress: try again when it has finished";
const STOPPING: &str = "the backend is shutting down";
const INTERRUPTED: &str = "the command has exited";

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
    fn open(name: &SiteName, limit: Duration, offering: &Offering) -> Result<Self, String> {
        let site = SiteFile::read(name, SiteFile::candidate_path(name))?;
        let file = scrimp_sys::paths::open(&site.path).map_err(|error| error.to_string())?;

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
            return Err(INTERRUPTED.into());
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
            let _ = reply.send(Err(IN_PROGRESS.to_owned()));
        }
        _ => warn!("the signal to reload or upgrade is ignored: {IN_PROGRESS}"),
    }
}

impl Backend {
    /// Runs one step of a deploy, and sends the result to the CLI command that has requested it.
    pub(super) async fn deploy(&mut self, DeployRequest { site, step, limit, watch, reply }: DeployRequest) {
        self.finish_abandoned().await;

        let outcome = match (step, self.deployment.clone()) {
            (_, Some(other)) if other.site.name != site => Err(IN_PROGRESS.to_owned()),
            (DeployStep::Prepare, _) => self.prepare(&site, limit).await.inspect_err(|_| self.deployment = None),
            (DeployStep::DryRun, Some(deployment)) => self.dry_run(deployment, watch).await,
            (DeployStep::Apply, Some(deployment)) => {
                self.announce_candidate(&deployment).await;
                self.apply_candidate(&deployment, watch).await
            }
            (DeployStep::DryRun | DeployStep::Apply, None) => {
                Err("the backend has started again in the meantime".to_owned())
            }
            (DeployStep::Finish | DeployStep::RollBack, _) => self.finish_and_report(&site, step, limit).await,
        };

        if let Some(own) = self.deployment.as_mut().filter(|own| own.site.name == site)
            && matches!(step, DeployStep::DryRun | DeployStep::Apply)
        {
            own.history.record(step, &outcome);
        }
        let _ = reply.send(outcome);
    }

    /// If `scrimp deploy` has exited in the middle of a deploy, finishes that deploy. Rolls it back, unless the command
    /// has already saved the site.
    pub(super) async fn finish_abandoned(&mut self) {
        let Some(Deployment { site, limit, .. }) = self.deployment.clone().filter(Deployment::is_abandoned) else {
            return;
        };

        let saved = SiteFile::read(&site.name, SiteFile::installed_path(&site.name));
        let is_saved = saved.map_or_default(|saved| saved.text) == site.text;
        let step = if is_saved { DeployStep::Finish } else { DeployStep::RollBack };
        let version = if is_saved { "its saved file" } else { "its previous settings" };
        warn!("the deploy of {} was interrupted: the site follows {version}", site.name);

        // Ignore the result: `scrimp deploy` is no longer there to receive it, and `finish` reports a failure in the
        // status.
        let _ = self.finish(&site.name, step, limit).await;
    }

    /// Validates the new site file of a deploy, and opens its new local ports for internal applications (`[[use]]`).
    /// Returns [`UNCHANGED`] if the machine already runs this configuration, and otherwise an empty string.
    async fn prepare(&mut self, name: &SiteName, limit: Duration) -> Result<String, String> {
        let deployment = Deployment::open(name, limit, &self.offering)?;
        self.deployment = Some(deployment.clone());
        self.wait_for_programs(name).await?;

        let mut new = self.read_site(&deployment.site)?;
        self.deployment = Some(Deployment { history: History::new(name, &new), ..deployment });

        let used = self.uses.get().uses();
        let running = self.offering.apps();
        check_deploy(name, &running, &used, &new)?;

        let has_same_uses = used == new.uses;
        self.keep_uses(&mut new);
        let change = self.check_change(new).map_err(Refusal::into_reason)?;

        let changed = || change.apps.iter().filter(|app| !running.contains(app));
        scrimp_offer::files::check_directories(changed())?;
        for app in changed() {
            self.offering.check_replacement(app).await?;
        }

        let mut is_same = has_same_uses
            && running == change.apps
            && self.programs.has_names_of(&change.new)
            && self.engine.get() == change.new.engine;
        for target in targets(name, &change.new, false) {
            is_same &= self.programs.is_up_to_date(&target)?;
        }

        if !is_same {
            self.offering.check_room_for_deploy(name, &change.apps)?;
        }

        self.set_uses(change.listeners);
        Ok(if is_same { UNCHANGED } else { "" }.to_owned())
    }

    /// Tells the balancers which applications the new site file of a deploy deletes, before any of them drains.
    async fn announce_candidate(&self, deployment: &Deployment) {
        if let Ok(new) = self.read_site(&deployment.site) {
            self.offering.announce_deletions(&self.offering.apps(), &new.apps).await;
        }
    }

    /// Applies the new site file of a deploy: restarts the programs whose settings have changed, and then applies the
    /// other settings. Returns one line of output for each restarted program, and one for the other settings.
    async fn apply_candidate(&mut self, deployment: &Deployment, watch: Option<Duration>) -> Result<String, String> {
        let Deployment { site, limit, smoke, remarks, history, .. } = deployment;
        let smoke = smoke.as_ref().ok_or("the dry run is missing: use the command of this backend's version")?;
        let mut new = self.read_site(site)?;
        self.keep_uses(&mut new);

        // Remember the applications' states and refusals from before the deploy, so that only new failures make the
        // deploy fail.
        let offering = self.offering.clone();
        let old_apps = offering.apps();
        let old_states = offering.offered().get();
        let old_refusals = refusals(&self.node.gossip.join.get());

        let mut lines = remarks.clone();
        self.file_servers.announce(&old_apps, &new.apps);
        offering.note_users(&[self.programs.configs(), new.programs.clone()].concat());

        // Restart the programs. Then test the pages that lead to a program that needed no restart.
        let of_this_deploy =
            |target| Target { smoke: Some(Arc::clone(smoke)), results: history.restarts.clone(), ..target };
        let targets = targets(&site.name, &new, false).into_iter().map(of_this_deploy).collect();
        self.wait_for_programs(&site.name).await?;
        let cohorts = self.cohorts(targets, watch)?;
        let has_several_steps = cohorts.len() > 1;
        for cohort in cohorts {
            lines.extend(self.restart(cohort, *limit, watch).await?);
        }
        if has_several_steps {
            self.supervise(smoke.repeat(*limit)).await??;
        }
        lines.extend(self.test_pages(smoke, &self.apps_of_programs(&site.name, &new), *limit).await?);

        self.replace_files(&site.name, &new, *limit).await?;

        // Drain the removed applications whose program scrimp does not run. The others are drained when their program
        // stops.
        let is_removed =
            |old: &&AppConfig| old.program.is_none() && new.apps.iter().all(|app| app.app.name != old.app.name);
        let removed: Vec<AppName> = old_apps.iter().filter(is_removed).map(|old| old.app.name.clone()).collect();
        lines.push(self.apply_without(&removed, new, *limit).await?);

        // Wait for the changed applications to become healthy. Skip one that scrimp does not run and that was not ready
        // before, because the user may start it later.
        let changed: Vec<AppConfig> = offering.apps().into_iter().filter(|app| !old_apps.contains(app)).collect();
        let was_ready =
            |name: &AppName| old_states.iter().any(|old| old.app.name == *name && old.state == AppState::Ready);
        let must_be_healthy = |name: &AppName| {
            changed
                .iter()
                .any(|app| app.app.name == *name && (app.program.is_some() || app.files.is_some() || was_ready(name)))
        };
        self.supervise(offering.wait_until_healthy(must_be_healthy, Instant::now() + *limit)).await??;
        self.confirm_changes(&old_apps, *limit).await?;

        let is_newly_refused =
            |name: &AppName| !old_refusals.contains_key(name) && changed.iter().any(|app| app.app.name == *name);
        let new_refusals = refusals(&self.node.gossip.join.get());
        if let Some((_, refusal)) = new_refusals.into_iter().find(|(name, _)| is_newly_refused(name)) {
            return Err(refusal);
        }

        self.wait_for_programs(&site.name).await?;
        Ok(lines.join("\n"))
    }

    /// Drains the `removed` applications, and then applies `new` like a reload.
    async fn apply_without(&mut self, removed: &[AppName], new: Config, limit: Duration) -> Result<String, String> {
        if removed.is_empty() {
            return self.apply(new).await.map_err(Refusal::into_reason);
        }

        let offering = self.offering.clone();
        let take_back = offering.give_up_databases(removed);
        let applied = match self.supervise(offering.drain(removed, AppState::Draining, limit)).await {
            Ok(drained) => {
                // A drain that times out does not stop the deploy.
                if let Err(error) = drained {
                    warn!("{error}");
                }
                self.apply(new).await.map_err(Refusal::into_reason)
            }
            Err(interruption) => Err(interruption),
        };

        take_back();
        offering.resume(removed).await;
        applied
    }

    /// Takes the last step of a deploy, and returns its output. After a success, that has the warnings about the site.
    async fn finish_and_report(
        &mut self,
        site: &SiteName,
        step: DeployStep,
        limit: Duration,
    ) -> Result<String, String> {
        let mut lines = self.finish(site, step, limit).await?;
        if step == DeployStep::Finish {
            lines.extend(self.site_warnings(site).await?);
        }
        Ok(lines.join("\n"))
    }

    /// Ends a deploy with `step`, which is `Finish` or `RollBack`, and records its event. Returns one line for each
    /// program that it rolls back.
    async fn finish(&mut self, site: &SiteName, step: DeployStep, limit: Duration) -> Result<Vec<String>, String> {
        let history = self.deployment.as_ref().map(|deployment| deployment.history.clone());
        let outcome = self.run_final_version(site, step, limit).await;

        let error = outcome.as_ref().err().map(String::as_str);
        if let Some((deploy, details)) = history.and_then(|history| history.event(step, error)) {
            self.offering.end_deploy(deploy, false, &details, &self.node.events).await;
        }
        outcome
    }

    /// Makes the machine run the saved site for `Finish`, or the previous one for `RollBack`. A failure stays in the
    /// status until a reload or a deploy succeeds.
    async fn run_final_version(
        &mut self,
        site: &SiteName,
        step: DeployStep,
        limit: Duration,
    ) -> Result<Vec<String>, String> {
        let deployment = self.deployment.take();

        if step == DeployStep::Finish {
            let saved = self.read(Reread::File { running: &self.node.config, site: Some(site) });
            let saved = saved.inspect_err(|errors| self.node.finish_reload(None, Err(errors.clone().into())))?;
            skipped::announce_deletions(&self.node.config, site, &saved, &self.offering).await;
            self.adopt_sites(&saved);
        }
        let config = self.node.config.clone();

        let apps_before = self.offering.apps();
        if step == DeployStep::Finish {
            self.offering.announce_deletions(&apps_before, &config.apps).await;
        } else if let Some(deployment) = deployment {
            self.offering.restore_deletions(deployment.deleted_by_rollback).await;
        }
        self.wait_for_programs(site).await?;

        // Restart the running programs of the site that differ from `config`. `apply` starts the missing ones below.
        let running = self.programs.configs();
        let (present, missing): (Vec<_>, Vec<_>) = targets(site, &config, true)
            .into_iter()
            .partition(|target| running.iter().any(|old| old.name == target.config.name));
        let mut failures = Vec::new();
        let mut lines = Vec::new();
        for cohort in self.cohorts(present, None)? {
            match self.restart(cohort, limit, None).await {
                Ok(done) => lines.extend(done.iter().map(|line| format!("rollback of {line}"))),
                Err(failure) => failures.push(failure),
            }
        }
        self.wait_for_programs(site).await?;
        if let Err(failure) = self.replace_files(site, &config, limit).await {
            failures.push(failure);
        }

        // If a part of the rollback has failed, its new release still runs. Do not apply the old configuration then,
        // because the old access rules may not protect the new release's paths.
        let outcome = if failures.is_empty() {
            self.apply(config).await
        } else {
            Err(Refusal::only_of_reload(failures.join("\n")))
        };
        self.accept_program_changes();
        self.node.report_site_change(Role::Backend, || self.node.read_unedited(&self.read_config).is_some());
        match &outcome {
            Ok(message) => info!("the deploy of {site} has ended: {message}"),
            Err(refusal) => self.node.finish_reload(None, Err(refusal.clone())),
        }
        self.wait_for_programs(site).await?;
        outcome.map_err(Refusal::into_reason)?;

        let offering = self.offering.clone();
        let is_started =
            |name: &AppName| missing.iter().flat_map(|target| &target.apps).any(|app| app.app.name == *name);
        self.supervise(offering.wait_until_healthy(is_started, Instant::now() + limit)).await??;

        let has_rolled_back = !lines.is_empty() || offering.apps() != apps_before;
        if step == DeployStep::RollBack && has_rolled_back {
            lines.extend(self.confirm_rollback(site, limit).await?);
        }
        Ok(lines)
    }

    /// Waits until no program of the site restarts or stops.
    async fn wait_for_programs(&mut self, site: &SiteName) -> Result<(), String> {
        // Poll the programs' supervisors once, so that they begin any pending restart or stop before `is_busy` is read.
        self.supervise(async {}).await?;
        while self.programs.is_busy(|program| program.site.as_ref() == Some(site)) {
            self.supervise(sleep(POLL_INTERVAL)).await?;
        }
        Ok(())
    }

    /// Drives the supervisors of this backend's programs until `work` completes. Fails if the node must stop, or if the
    /// `scrimp deploy` command has exited.
    pub(super) async fn supervise<T>(&mut self, work: impl Future<Output = T>) -> Result<T, String> {
        let mut work = pin!(work);
        while self.postponed.is_none() {
            tokio::select! {
                biased;
                event = self.next_event() => match event {
                    Event::Node(event @ (NodeEvent::Reload(_) | NodeEvent::Upgrade)) => refuse(event),
                    Event::Abandoned => return Err(INTERRUPTED.to_owned()),
                    end => self.postponed = Some(end),
                },
                outcome = &mut work => return Ok(outcome),
            }
        }
        Err(STOPPING.to_owned())
    }

    /// Fails if a program runs a different release than its site file in `new`, as it does after a failed rollback.
    /// Applying that file would be unsafe, because the access rules of one release may not protect another.
    pub(super) fn check_releases(&self, new: &Config) -> Result<(), String> {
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
                return Err(format!("the program {name} runs another release than its site has: deploy {site} again"));
            }
        }
        Ok(())
    }

    /// Returns the configuration in use, with `site` in place of its running version.
    fn read_site(&self, site: &SiteFile) -> Result<Config, String> {
        self.read(Reread::Candidate { running: &self.node.config, site })
    }

    fn read(&self, scope: Reread<'_>) -> Result<Config, String> {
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
