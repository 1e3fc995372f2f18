//! Tells the cluster about the deploys of this node, and finds the applications of a program that fail their checks.

use std::sync::Arc;

use scrimp_config::AppConfig;
use scrimp_model::app::AppState;
use scrimp_model::deploy::{DEPLOY_APPS_MAX, Deploy, DeployOutcome, Takeover};
use scrimp_model::name::AppName;
use scrimp_report::events::EventLog;
use scrimp_report::{JoinReport, changes};
use scrimp_sys::watch::Watched as _;

use super::{Offering, has};

impl Offering {
    /// Asks the balancers to report the traffic of these applications, until [`Offering::end_deploy`].
    pub async fn watch_traffic(&self, watched: Vec<Takeover>) {
        self.deploys.send_modify(|deploys| deploys.watched = watched);
        self.gossip.set_deploys(self.deploys.get()).await;
    }

    /// Returns the newest feedback of the balancers.
    pub fn join_report(&self) -> Arc<JoinReport> {
        self.gossip.join.get()
    }

    /// Makes the end of a deploy of `apps` an event, here and on all balancers. Only this node's event has `details`.
    pub async fn end_deploy(&self, mut apps: Vec<AppName>, outcome: DeployOutcome, details: &str, events: &EventLog) {
        apps.truncate(DEPLOY_APPS_MAX);
        let number = self.deploys.get().last.map_or(1, |last| last.number.wrapping_add(1));
        let deploy = Deploy { number, apps, outcome };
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
