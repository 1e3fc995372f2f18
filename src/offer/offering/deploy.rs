//! Tells the cluster about the deploys of this node, and finds the applications of a program that fail their checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use scrimp_config::{AppConfig, ProgramConfig};
use scrimp_health::smoke::{self, Destination};
use scrimp_model::app::AppState;
use scrimp_model::deploy::{DEPLOY_APPS_MAX, Deploy, Deploys, Takeover};
use scrimp_model::name::{Port, ProgramName};
use scrimp_model::smoke::{Answer, Page, SmokeTest};
use scrimp_model::worker::Worker;
use scrimp_report::events::EventLog;
use scrimp_report::{JoinReport, LocalAppReport, changes};
use scrimp_sys::watch::Watched as _;

use super::{AppKey, Apps, Offering, Run, contains_app};

impl Offering {
    /// Asks the balancers to compare the two programs of these applications. An empty list ends that, and so does
    /// [`Offering::end_deploy`].
    pub async fn watch_traffic(&self, watched: Vec<Takeover>) {
        self.change_deploys(|deploys| deploys.watched = watched).await;
    }

    /// Gives the visitors of the watched applications to the old program, or back to the new one.
    pub async fn let_old_serve(&self, old_serves: bool) {
        if self.apps.get().old_serves != old_serves {
            self.apps.send_modify(|own| own.old_serves = old_serves);
            self.publish().await;
        }
    }

    /// Returns the applications that must drain because of a deploy. These are normally at the ports of the old
    /// program. While the old program serves again and is healthy, they are at the ports of the new one.
    pub(super) fn drained_ports(&self, apps: &Apps, reports: &[LocalAppReport]) -> Vec<AppKey> {
        let watched = self.deploys.get().watched;
        let side_to_drain = |LocalAppReport { app: old, state, .. }: &LocalAppReport| {
            let old_serves = apps.old_serves && matches!(state, AppState::Ready | AppState::Busy);
            let port = match watched.iter().find(|takeover| takeover.old == old.port) {
                Some(takeover) if old_serves => takeover.new,
                _ => old.port,
            };
            (old.name.clone(), port)
        };

        reports.iter().filter(|report| contains_app(&apps.old, &report.app)).map(side_to_drain).collect()
    }

    /// Returns the results of the health checks, also before they are offered.
    pub fn checked(&self) -> Arc<Vec<LocalAppReport>> {
        self.health.reports.get()
    }

    /// Returns the newest feedback of the balancers.
    pub fn join_report(&self) -> Arc<JoinReport> {
        self.gossip.join.get()
    }

    /// Asks an application of this machine for a page of its smoke test.
    pub async fn smoke_test(&self, app: &AppConfig, test: &SmokeTest, page: &Page) -> Answer {
        let reports = self.health.reports.get();
        let report = reports.iter().find(|report| contains_app(std::slice::from_ref(app), &report.app));
        match report.and_then(|report| report.location.as_ref()) {
            Some(location) => smoke::ask(test, page, Destination::Local(location), page.timeout).await,
            None => Answer::NotSent(format!("the program does not listen at port {}", app.app.port)),
        }
    }

    /// Notes whether the programs have several users. A balancer cannot check who answers on the direct path, so it
    /// then gets their applications only through the tunnel.
    pub fn note_users(&self, programs: &[ProgramConfig]) {
        let differ = programs.windows(2).any(|pair| pair[0].process.user != pair[1].process.user);
        self.apps.send_modify(|own| own.has_several_users = differ);
    }

    /// Keeps the present releases of `files` in the offer, until [`Self::publish_file_releases`]. Otherwise a balancer
    /// could cache an old file as one of the new release.
    pub fn hold_file_releases(&self) {
        self.apps.send_modify(|own| own.served_releases = Some(own.file_releases()));
    }

    /// Offers the releases of `files` that the servers have now. Returns whether they have changed.
    pub async fn publish_file_releases(&self) -> bool {
        let mut has_changed = false;
        self.apps.send_modify(|own| has_changed = own.served_releases.take() != Some(own.file_releases()));
        self.publish().await;
        has_changed
    }

    /// Notes the run that serves `apps`. Its release is named from the next offer on.
    pub fn set_run(&self, apps: &[AppConfig], run: &Run) {
        self.change_apps(|own| {
            // Forget the runs at ports that no application has any more.
            let ports: Vec<Port> = own.all().map(|app| app.app.port).collect();
            own.runs.retain(|port, _| ports.contains(port));

            own.runs.extend(apps.iter().map(|app| (app.app.port, run.clone())));
        });
    }

    /// Takes `apps` out of use until their next run. Another user can have their ports from now on.
    pub fn end_run(&self, apps: &[AppConfig]) {
        self.change_apps(|own| {
            for app in apps {
                if let Some(run) = own.runs.get_mut(&app.app.port) {
                    run.has_exited = true;
                }
            }
        });
    }

    /// Returns the run of a program at each port.
    pub fn runs(&self) -> BTreeMap<Port, Run> {
        self.apps.get().runs
    }

    /// Takes over the [`Offering::runs`] of the process that this one replaces.
    pub fn continue_runs(&self, runs: BTreeMap<Port, Run>) {
        self.change_apps(|own| own.runs = runs);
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
            if was_watched {
                deploys.watched.clear();
            }
            deploys.last = Some(deploy);
        })
        .await;
    }

    /// Offers the program `name` as a worker, or with `None` no longer.
    pub async fn set_worker(&self, name: &ProgramName, worker: Option<Worker>) {
        if self.apps.get().workers.get(name) == worker.as_ref() {
            return;
        }

        self.apps.send_modify(|own| {
            match worker {
                Some(worker) => own.workers.insert(name.clone(), worker),
                None => own.workers.remove(name),
            };
        });
        self.publish().await;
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
        let reports = self.health.reports.get();
        let mut down =
            reports.iter().filter(|report| report.state == AppState::Starting && contains_app(apps, &report.app));
        down.find_map(|report| Some(format!("{} fails its health check: {}", report.app.name, report.reason.as_ref()?)))
    }

    /// Waits for an [`Offering::health_failure`].
    pub async fn wait_for_health_failure(&self, apps: &[AppConfig]) -> String {
        let mut reports = self.health.reports.clone();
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
