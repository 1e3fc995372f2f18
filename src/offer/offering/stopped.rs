//! Finds the balancers whose scrimp is stopped, while their nginx or HAProxy still sends requests to this backend.
//!
//! Such a balancer takes no part in a deploy, and its file keeps the old port. The site would be down there once the
//! old program stops. So the backend remembers which balancers connect to it directly from a generated file. If one of
//! them is not in the cluster, a deploy tests whether it still accepts clients. A machine that is gone does not.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::Request;
use scrimp_config::AppConfig;
use scrimp_model::app::{App, AppState, Protocol};
use scrimp_model::name::{NodeName, Port};
use scrimp_model::ready_path::{self, BODY_BYTES_MAX, Identity};
use scrimp_model::{Failure, wire};
use scrimp_report::{JoinReport, LocalAppReport};
use scrimp_sys::http_client::{Client, Route};
use scrimp_sys::probe::test_connect;
use scrimp_sys::state_file::StateFile;
use scrimp_sys::tls_client::Trust;
use scrimp_sys::watch::Watched as _;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tracing::warn;

use super::{Offering, PROBE_TIMEOUT, contains_app};

/// Maximum number of balancers that are remembered. A full list drops its oldest entry.
const BALANCERS_MAX: usize = 32;

/// Timeout of each test of a stopped balancer. It allows for one lost packet.
const TEST_TIMEOUT: Duration = Duration::from_secs(2);

const FORMAT_VERSION: u64 = 1;

/// A balancer whose generated file has this backend's own address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DirectBalancer {
    name: NodeName,
    ip: IpAddr,
    /// Whether its nginx or HAProxy serves the ready path, which tells the balancer's name even without scrimp.
    has_ready_path: bool,
    /// The ports of this backend's applications in that file.
    ports: Vec<Port>,
}

/// The content of the state file.
#[derive(Serialize, Deserialize)]
struct Saved {
    version: u64,
    balancers: Vec<DirectBalancer>,
}

fn to_json(balancers: Vec<DirectBalancer>) -> String {
    serde_json::to_string(&Saved { version: FORMAT_VERSION, balancers }).unwrap_or_default()
}

fn from_json(text: &str) -> Result<Vec<DirectBalancer>, Failure> {
    let saved: Saved = wire::decode_stored(text.as_bytes(), FORMAT_VERSION)?;
    Ok(saved.balancers)
}

impl Offering {
    /// Restores the balancers with a generated file from `file`. Returns the task that keeps both up to date.
    pub fn remember_balancers(&self, file: StateFile) -> impl Future<Output = ()> + use<> {
        self.direct_balancers.send_replace(file.load(from_json).content().unwrap_or_default());
        self.clone().follow_balancers(file)
    }

    async fn follow_balancers(self, file: StateFile) {
        let mut reports = self.gossip.join.clone();
        let mut offered = self.offered();

        loop {
            // Wait for feedback about the newest offer, because the ports of a balancer come from that offer.
            let report = self.gossip.wait_for_feedback(PROBE_TIMEOUT).await;
            let report = report.unwrap_or_else(|| JoinReport::clone(&reports.get()));

            let last = self.direct_balancers.get();
            let next = self.updated(last.clone(), &report);
            if next != last {
                file.write(&to_json(next.clone()));
                self.direct_balancers.send_replace(next);
            }

            tokio::select! {
                Ok(()) = reports.changed() => {}
                Ok(()) = offered.changed() => {}
                else => return,
            }
        }
    }

    /// Updates `balancers` from the feedback on the current offer, and returns them.
    fn updated(&self, mut balancers: Vec<DirectBalancer>, report: &JoinReport) -> Vec<DirectBalancer> {
        let roster = self.gossip.roster.get();
        let ports: Vec<Port> = self.directly_served().iter().map(|app| app.port).collect();

        for (name, feedback) in report.feedback.iter().filter(|(_, feedback)| feedback.verdict.is_some()) {
            let Some(file) = feedback.direct_file else {
                balancers.retain(|known| known.name != *name);
                continue;
            };

            let mut active = roster.members.iter().filter(|member| member.state.is_active());
            let Some(member) = active.find(|member| member.name.as_ref() == Some(name)) else { continue };
            let balancer = DirectBalancer {
                name: name.clone(),
                ip: member.address.ip(),
                has_ready_path: file.has_ready_path,
                ports: ports.clone(),
            };
            match balancers.iter_mut().find(|known| known.name == *name) {
                Some(known) => *known = balancer,
                None => balancers.push(balancer),
            }
        }

        balancers.drain(..balancers.len().saturating_sub(BALANCERS_MAX));
        balancers
    }

    /// Returns the applications that take requests, and that a balancer can reach without the tunnel.
    fn directly_served(&self) -> Vec<App> {
        let is_served = |LocalAppReport { app, state, .. }: &&LocalAppReport| {
            matches!(state, AppState::Ready | AppState::Busy) && !app.is_internal() && !app.status.is_local_only
        };
        self.published.reports.get().iter().filter(is_served).map(|report| report.app.clone()).collect()
    }

    /// Checks that no stopped balancer depends on `old_apps`, which are being replaced. An application that is down or
    /// drained does not count, because the site does not work with it anyway.
    ///
    /// # Errors
    /// If the nginx or HAProxy of such a balancer still accepts clients. The message has its name, and what to do.
    pub async fn check_stopped_balancers(&self, old_apps: &[AppConfig]) -> Result<(), Failure> {
        let reports = self.published.reports.get();
        let works = |report: &&LocalAppReport| {
            let takes_requests = matches!(report.state, AppState::Ready | AppState::Busy | AppState::Finishing);
            takes_requests && contains_app(old_apps, &report.app)
        };
        let apps: Vec<&App> = reports.iter().filter(works).map(|report| &report.app).collect();

        let running = self.gossip.join.get();
        let mut stopped = self.direct_balancers.get();
        stopped.retain(|balancer| !running.feedback.contains_key(&balancer.name));

        let results = join_all(stopped.iter().map(|balancer| balancer.check(&apps))).await;
        results.into_iter().collect()
    }
}

impl DirectBalancer {
    /// Fails if this stopped balancer still sends requests to one of `apps`.
    async fn check(&self, apps: &[&App]) -> Result<(), Failure> {
        // A UDP port cannot be tested.
        let in_file = apps.iter().filter(|app| self.ports.contains(&app.port) && app.protocol != Protocol::Udp);
        let served = join_all(in_file.map(|app| self.if_accepted(app))).await;
        let Some(App { name: app, listen, .. }) = served.into_iter().flatten().next() else { return Ok(()) };

        if self.has_ready_path && self.is_other_server().await {
            return Ok(());
        }

        let Self { name, ip, .. } = self;
        let address = SocketAddr::new(*ip, listen.get());
        Err(format!(
            "balancer {name} is stopped or cut off, but its nginx or HAProxy still serves {app} at {address}, and would \
             not learn of the new version: run `systemctl start scrimp-lb` on {name}, or stop nginx or HAProxy there"
        ).into())
    }

    /// Returns `app` if this balancer accepts connections at its listen port.
    async fn if_accepted<'a>(&self, app: &'a App) -> Option<&'a App> {
        let address = SocketAddr::new(self.ip, app.listen.get());
        let Ok(connected) = timeout(TEST_TIMEOUT, test_connect(address)).await else {
            warn!("balancer {} is stopped and does not respond at {address}, so the deploy ignores it", self.name);
            return None;
        };
        connected.is_ok().then_some(app)
    }

    /// Returns whether the ready path shows that another server has this balancer's address by now.
    async fn is_other_server(&self) -> bool {
        let address = SocketAddr::new(self.ip, ready_path::PORT.get());
        let url = format!("http://{address}{}", ready_path::PATH);
        let Ok(request) = Request::get(url).body(Bytes::new()) else { return false };

        let client = Client::new(&Route::Direct, &Trust::default(), Some(TEST_TIMEOUT));
        let Ok(response) = client.send(&request).await else { return false };

        let status = response.status().as_u16();
        let body = response.into_body().read(BODY_BYTES_MAX).await.unwrap_or_default();
        Identity::from_response(status, &body).is_none_or(|(identity, _)| identity.node != self.name)
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::testing::{Growth, check_text};

    use super::*;

    #[test]
    fn format_of_the_direct_balancers() {
        let balancer = DirectBalancer {
            name: "lb-1".parse().unwrap(),
            ip: [10, 0, 0, 1].into(),
            has_ready_path: true,
            ports: vec![Port::new(8080).unwrap()],
        };
        check_text("state-balancers.json", Growth::Json, &to_json(vec![balancer]), |text| from_json(text).ok());
    }
}
