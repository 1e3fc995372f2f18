//! Tells the cluster about the deploys of this node, and finds the applications of a program that fail their checks.

use std::net::Ipv4Addr;
use std::sync::Arc;

use scrimp_config::AppConfig;
use scrimp_health::smoke::{self, Destination};
use scrimp_model::app::AppState;
use scrimp_model::deploy::{DEPLOY_APPS_MAX, Deploy, Takeover};
use scrimp_model::name::{APP_NAME_BYTES_MAX, Port, Release};
use scrimp_model::smoke::{SmokeFailure, SmokeTest};
use scrimp_model::tunnel::LocalAddress;
use scrimp_report::events::EventLog;
use scrimp_report::{JoinReport, changes};
use scrimp_sys::watch::Watched as _;

use super::{Offering, has};

impl Offering {
    /// Asks the balancers to compare the two programs of these applications. An empty list ends that, and so does
    /// [`Offering::end_deploy`].
    pub async fn watch_traffic(&self, watched: Vec<Takeover>) {
        self.deploys.send_modify(|deploys| deploys.watched = watched);
        self.gossip.set_deploys(self.deploys.get()).await;
    }

    /// Returns the newest feedback of the balancers.
    pub fn join_report(&self) -> Arc<JoinReport> {
        self.gossip.join.get()
    }

    /// Runs a smoke test at an application of this machine. Returns the pages that fail.
    pub async fn smoke_test(&self, app: &AppConfig, test: &SmokeTest) -> Vec<SmokeFailure> {
        let reports = self.reports.get();
        let report = reports.iter().find(|report| has(std::slice::from_ref(app), &report.app));
        // A program that was never found fails to connect at its port.
        let unknown = LocalAddress::Ip((Ipv4Addr::LOCALHOST, app.app.port.get()).into());
        let address = report.and_then(|report| report.location.as_ref()).map_or(&unknown, |at| &at.address);
        smoke::run(test, Destination::Local(address)).await
    }

    /// Names the release of the program that serves `apps`, from the next offer on.
    pub fn set_release(&self, apps: &[AppConfig], release: Option<&Release>) {
        self.apps.send_modify(|all| {
            let ports: Vec<Port> = all.all().filter(|app| !has(apps, &app.app)).map(|app| app.app.port).collect();
            all.releases.retain(|port, _| ports.contains(port));
            all.releases.extend(apps.iter().filter_map(|app| Some((app.app.port, release?.clone()))));
        });
    }

    /// Makes the end of a deploy an event, here and on all balancers, and gives it its number. Only this node's event has
    /// `details`.
    pub async fn end_deploy(&self, mut deploy: Deploy, details: &str, events: &EventLog) {
        deploy.apps.truncate(DEPLOY_APPS_MAX);
        // The record of this node must fit into a datagram, also with the longest names.
        let name_bytes: usize = deploy.apps.iter().map(|app| app.as_str().len()).sum();
        deploy.release.take_if(|_| name_bytes > (DEPLOY_APPS_MAX - 1) * APP_NAME_BYTES_MAX);
        deploy.number = self.deploys.get().last.map_or(1, |last| last.number.wrapping_add(1));
        if let Some(name) = self.gossip.roster.get().this_node().and_then(|me| me.name.as_ref()) {
            changes::deploys::log(name, &deploy, details, events);
        }
        self.deploys.send_modify(|deploys| (deploys.watched, deploys.last) = (Vec::new(), Some(deploy)));
        self.gossip.set_deploys(self.deploys.get()).await;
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
