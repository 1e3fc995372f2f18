//! The methods of `Offering` that deploys use. They announce deploys to the cluster, track the processes of programs,
//! and find the applications that fail their health checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use scrimp_config::{AppConfig, ProgramConfig};
use scrimp_model::app::{AppState, SITES_BYTES_MAX};
use scrimp_model::deploy::{DEPLOY_APPS_MAX, Deploy, Deploys, Takeover};
use scrimp_model::name::{AppName, Port, ProgramName, SiteName};
use scrimp_model::tunnel::Location;
use scrimp_model::worker::Worker;
use scrimp_model::{Failure, wire};
use scrimp_report::events::EventLog;
use scrimp_report::{JoinReport, LocalAppReport, changes};
use scrimp_sys::watch::Watched as _;

use super::{Apps, Offering, PROBE_TIMEOUT, Run, contains_app, target};

impl Apps {
    /// Returns the site of each application, for the offer. Those of a dry run come first if not all fit.
    pub(super) fn sites(&self) -> BTreeMap<AppName, SiteName> {
        let proposed = self.query.iter().flat_map(|query| query.question.proposed_apps());
        let proposed = proposed.filter_map(|app| {
            let (site, names) = self.candidate.as_ref()?;
            names.contains(&app.name).then_some((&app.name, site))
        });
        let running = self.running.iter().filter_map(|config| Some((&config.app.name, config.site.as_ref()?)));

        let mut bytes = 0;
        let fitting = proposed.chain(running).take_while(|entry| {
            bytes += wire::encode(entry).len();
            bytes <= SITES_BYTES_MAX
        });
        fitting.map(|(app, site)| (app.clone(), site.clone())).collect()
    }
}

impl Offering {
    /// Records that the applications `names` belong to `site` in the following dry runs.
    pub fn set_candidate(&self, site: &SiteName, names: Vec<AppName>) {
        self.apps.send_modify(|own| own.candidate = Some((site.clone(), names)));
    }

    /// Asks the balancers to compare the old and the new program of each application in `watched`, so that a bad deploy
    /// can be rolled back. They do so until [`Offering::end_watch`] or [`Offering::end_deploy`].
    pub async fn watch_traffic(&self, watched: Vec<Takeover>) {
        self.change_deploys(|deploys| deploys.watched.extend(watched)).await;
    }

    /// Stops the comparison of all old and new programs.
    pub async fn end_watch(&self) {
        self.change_deploys(|deploys| deploys.watched.clear()).await;
    }

    /// Tells the balancers whether to send the GETs for the new `apps` to their old program: see
    /// [`Takeover::diverts_gets`].
    pub async fn divert_gets(&self, apps: &[AppConfig], diverts: bool) {
        let must_change = |takeover: &Takeover| {
            takeover.diverts_gets != diverts && apps.iter().any(|app| app.app.port == takeover.new)
        };
        if !self.deploys.get().watched.iter().any(must_change) {
            return;
        }

        self.change_deploys(|deploys| {
            for takeover in deploys.watched.iter_mut().filter(|takeover| must_change(takeover)) {
                takeover.diverts_gets = diverts;
            }
        })
        .await;
    }

    /// Returns the latest results of the health checks, including those of applications that are not offered yet.
    pub fn checked(&self) -> Arc<Vec<LocalAppReport>> {
        self.health.reports.get()
    }

    /// Returns the newest report on this node's membership, which includes the balancers' feedback on its offer.
    pub fn join_report(&self) -> Arc<JoinReport> {
        self.gossip.join.get()
    }

    /// Returns where the last health check has found `app`, or `None` if it does not listen or is not checked.
    pub(crate) fn checked_location(&self, app: &AppConfig) -> Option<Location> {
        let reports = self.health.reports.get();
        let report = reports.iter().find(|report| contains_app(std::slice::from_ref(app), &report.app));
        report?.location.clone()
    }

    /// Finds out where `app` listens now. Returns `None` if it does not.
    pub(crate) async fn locate(&self, app: &AppConfig) -> Option<Location> {
        let advertised = self.gossip.roster.get().this_node().map(|me| me.address.ip());
        scrimp_health::locate(&target(app), advertised, PROBE_TIMEOUT).await
    }

    /// Records whether the programs run as different users. If so, balancers must reach their applications through the
    /// tunnel, because on a direct connection they cannot verify which user listens at the port.
    pub fn note_users(&self, programs: &[ProgramConfig]) {
        let differ = programs.windows(2).any(|pair| pair[0].process.user != pair[1].process.user);
        self.apps.send_modify(|own| own.has_several_users = differ);
    }

    /// Keeps announcing the current releases of static files until [`Self::publish_file_releases`] is called. If a new
    /// release were announced before it is served, a balancer could cache a file of the old release as part of the new
    /// one.
    pub fn hold_file_releases(&self) {
        self.apps.send_modify(|own| own.served_releases = Some(own.file_releases()));
    }

    /// Announces to the balancers which releases of static files this node serves now. Returns whether they differ from
    /// those announced before.
    pub async fn publish_file_releases(&self) -> bool {
        let mut has_changed = false;
        self.apps.send_modify(|own| has_changed = own.served_releases.take() != Some(own.file_releases()));
        self.publish().await;
        has_changed
    }

    /// Records information about the running process of the program that serves `apps`, so that the next offer can
    /// announce which release they run.
    pub fn set_run(&self, apps: &[AppConfig], run: &Run) {
        self.change_apps(|own| {
            // The process information is stored by port. Drop it for ports that no application uses any more.
            let ports: Vec<Port> = own.all().map(|app| app.app.port).collect();
            own.runs.retain(|port, _| ports.contains(port));

            own.runs.extend(apps.iter().map(|app| (app.app.port, run.clone())));
        });
    }

    /// Records that the program of `apps` has exited. Applications with port `auto` then count as down until it starts
    /// again, because another user of the machine could take their ports.
    pub fn end_run(&self, apps: &[AppConfig]) {
        self.change_apps(|own| {
            for app in apps {
                if let Some(run) = own.runs.get_mut(&app.app.port) {
                    run.has_exited = true;
                }
            }
        });
    }

    /// Returns information about the process of the program that serves each port.
    pub fn runs(&self) -> BTreeMap<Port, Run> {
        self.apps.get().runs
    }

    /// Restores the information about running programs ([`Offering::runs`]) that the previous scrimp process has handed
    /// over in an upgrade.
    pub fn continue_runs(&self, runs: BTreeMap<Port, Run>) {
        self.change_apps(|own| own.runs = runs);
    }

    /// Gives a finished deploy the next sequence number, and adds it to the event logs of this node and all balancers.
    /// Only this node's event includes `details`. `was_watched` says that the balancers were comparing the old and the
    /// new program, which they now stop doing.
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

    /// Adds or updates the worker (a program without an application) called `name` in this node's offer. `None` removes
    /// it.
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

    /// Reports to the balancers whether this node gets no response from a floating IP address, although the machine
    /// that holds the address responds.
    pub async fn set_misses_floating(&self, misses: bool) {
        if self.deploys.get().misses_floating != misses {
            self.change_deploys(|deploys| deploys.misses_floating = misses).await;
        }
    }

    async fn change_deploys(&self, change: impl FnOnce(&mut Deploys)) {
        self.deploys.send_modify(change);
        self.gossip.set_deploys(self.deploys.get().shortened()).await;
    }

    /// Returns a message about one of `apps` that fails its health check, or `None` if none does. A check that times
    /// out does not count: the application may just be busy.
    pub fn health_failure(&self, apps: &[AppConfig]) -> Option<Failure> {
        let reports = self.health.reports.get();
        let mut down =
            reports.iter().filter(|report| report.state == AppState::Starting && contains_app(apps, &report.app));
        down.find_map(|report| {
            Some(report.reason.as_ref()?.context(format!("{} fails its health check", report.app.name)))
        })
    }

    /// Waits until [`Offering::health_failure`] finds a failing application, and returns its message.
    pub async fn wait_for_health_failure(&self, apps: &[AppConfig]) -> Failure {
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
