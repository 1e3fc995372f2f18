//! Tells the cluster about the deploys of this node, and finds the applications of a program that fail their checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use scrimp_config::{AppConfig, ProgramConfig};
use scrimp_health::smoke::{self, Destination};
use scrimp_model::app::AppState;
use scrimp_model::deploy::{DEPLOY_APPS_MAX, Deploy, Deploys, Takeover};
use scrimp_model::name::{AppName, Port, ProgramName};
use scrimp_model::smoke::{Answer, Page, SmokeTest};
use scrimp_model::worker::Worker;
use scrimp_report::events::EventLog;
use scrimp_report::{JoinReport, LocalAppReport, changes};
use scrimp_sys::watch::Watched as _;

use super::{Apps, Offering, Run, has};

impl Offering {
    /// Asks the balancers to compare the two programs of these applications. An empty list ends that, and so does
    /// [`Offering::end_deploy`].
    pub async fn watch_traffic(&self, watched: Vec<Takeover>) {
        self.change_deploys(|deploys| deploys.watched = watched).await;
    }

    /// Gives the visitors of the watched applications to the old program, or back to the new one.
    pub async fn let_old_serve(&self, old_serves: bool) {
        if self.apps.get().old_serves != old_serves {
            self.apps.send_modify(|all| all.old_serves = old_serves);
            self.publish().await;
        }
    }

    /// Returns the ports of the programs that get no visitors: the old ones, or the new ones while the old ones serve. An old
    /// program that fails its health check never serves.
    pub(super) fn drained_ports(&self, apps: &Apps, reports: &[LocalAppReport]) -> Vec<(AppName, Port)> {
        let watched = self.deploys.get().watched;
        let port = |LocalAppReport { app, state, .. }: &LocalAppReport| {
            let is_fit = matches!(state, AppState::Ready | AppState::Busy);
            let takeover = watched.iter().find(|takeover| takeover.old == app.port && apps.old_serves && is_fit);
            (app.name.clone(), takeover.map_or(app.port, |takeover| takeover.new))
        };
        reports.iter().filter(|report| has(&apps.old, &report.app)).map(port).collect()
    }

    /// Returns the results of the health checks, also before they are offered.
    pub fn checked(&self) -> Arc<Vec<LocalAppReport>> {
        self.reports.get()
    }

    /// Returns the newest feedback of the balancers.
    pub fn join_report(&self) -> Arc<JoinReport> {
        self.gossip.join.get()
    }

    /// Asks an application of this machine for a page of its smoke test.
    pub async fn smoke_test(&self, app: &AppConfig, test: &SmokeTest, page: &Page) -> Answer {
        let reports = self.reports.get();
        let report = reports.iter().find(|report| has(std::slice::from_ref(app), &report.app));
        match report.and_then(|report| report.location.as_ref()) {
            Some(location) => smoke::ask(test, page, Destination::Local(location), page.timeout).await,
            None => Answer::NotSent(format!("the program does not listen at port {}", app.app.port)),
        }
    }

    /// Notes whether the programs have several users. A balancer cannot check who answers on the direct path, so it
    /// then gets their applications only through the tunnel.
    pub fn note_users(&self, programs: &[ProgramConfig]) {
        let differ = programs.windows(2).any(|pair| pair[0].process.user != pair[1].process.user);
        self.apps.send_modify(|all| all.has_several_users = differ);
    }

    /// Keeps the present releases of `files` in the offer, until [`Self::publish_file_releases`]. Otherwise a balancer
    /// could cache an old file as one of the new release.
    pub fn hold_file_releases(&self) {
        self.apps.send_modify(|all| all.served_releases = Some(all.file_releases()));
    }

    /// Offers the releases of `files` that the servers have now. Returns whether they have changed.
    pub async fn publish_file_releases(&self) -> bool {
        let mut has_changed = false;
        self.apps.send_modify(|all| has_changed = all.served_releases.take() != Some(all.file_releases()));
        self.publish().await;
        has_changed
    }

    /// Notes the run that serves `apps`. Its release is named from the next offer on.
    pub fn set_run(&self, apps: &[AppConfig], run: &Run) {
        self.change_apps(|all| {
            let ports: Vec<Port> = all.all().map(|app| app.app.port).collect();
            all.runs.retain(|port, _| ports.contains(port));
            all.runs.extend(apps.iter().map(|app| (app.app.port, run.clone())));
        });
    }

    /// Takes `apps` out of use until their next run. Another user can have their ports from now on.
    pub fn end_run(&self, apps: &[AppConfig]) {
        let is_its = |port: &Port| apps.iter().any(|app| app.app.port == *port);
        self.change_apps(|all| all.runs.iter_mut().for_each(|(port, run)| run.has_exited |= is_its(port)));
    }

    /// Returns the run of a program at each port.
    pub fn runs(&self) -> BTreeMap<Port, Run> {
        self.apps.get().runs
    }

    /// Takes over the [`Offering::runs`] of the process that this one replaces.
    pub fn continue_runs(&self, runs: BTreeMap<Port, Run>) {
        self.change_apps(|all| all.runs = runs);
    }

    /// Makes the end of a deploy an event, here and on all balancers, and gives it its number. Only this node's event has
    /// `details`. Ends the watch if the deploy `was_watched`.
    pub async fn end_deploy(&self, mut deploy: Deploy, was_watched: bool, details: &str, events: &EventLog) {
        deploy.apps.truncate(DEPLOY_APPS_MAX);
        deploy.number = self.deploys.get().last.map_or(1, |last| last.number.wrapping_add(1));
        if let Some(name) = self.gossip.roster.get().this_node().and_then(|me| me.name.as_ref()) {
            changes::deploys::log(name, &deploy, details, events);
        }
        self.change_deploys(|deploys| {
            deploys.watched.retain(|_| !was_watched);
            deploys.last = Some(deploy);
        })
        .await;
    }

    /// Offers the program `name` as a worker, or with `None` no longer.
    pub async fn set_worker(&self, name: &ProgramName, worker: Option<Worker>) {
        if self.apps.get().workers.get(name) != worker.as_ref() {
            self.apps.send_modify(|all| {
                all.workers.remove(name);
                all.workers.extend(worker.map(|worker| (name.clone(), worker)));
            });
            self.publish().await;
        }
    }

    /// Tells the balancers whether a floating address does not answer this node.
    pub async fn set_misses_floating(&self, misses: bool) {
        if self.deploys.get().misses_floating != misses {
            self.change_deploys(|deploys| deploys.misses_floating = misses).await;
        }
    }

    async fn change_deploys(&self, change: impl FnOnce(&mut Deploys)) {
        self.deploys.send_modify(change);
        self.gossip.set_deploys(self.deploys.get().shortened()).await;
    }

    /// Returns a sentence about one of `apps` that fails its health check. A check that times out does not count: the
    /// application may be busy.
    pub fn health_failure(&self, apps: &[AppConfig]) -> Option<String> {
        let reports = self.reports.get();
        let mut down = reports.iter().filter(|report| report.state == AppState::Starting && has(apps, &report.app));
        down.find_map(|report| Some(format!("{} fails its health check: {}", report.app.name, report.reason.as_ref()?)))
    }

    /// Waits for an [`Offering::health_failure`].
    pub async fn wait_for_health_failure(&self, apps: &[AppConfig]) -> String {
        let mut reports = self.reports.clone();
        loop {
            reports.mark_unchanged();
            if let Some(failure) = self.health_failure(apps) {
                return failure;
            }
            if reports.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}
