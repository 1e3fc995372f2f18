//! Collects the lines that end the output of `scrimp deploy` and `add`: the faults of the site that a deploy cannot
//! fix, such as a port that is open to the internet.

use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::app::App;
use scrimp_model::member::{Member, Roster};
use scrimp_model::name::SiteName;
use scrimp_report::JoinReport;
use scrimp_sys::watch::Watched as _;
use tokio::time::{Instant, sleep};

use super::{Backend, DeployError};

/// Timeout for the balancers to check a site. The test of a port behind a firewall takes 2 s, and a balancer runs four
/// such tests at a time.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval for polling the balancers' feedback.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Backend {
    /// Waits until each active balancer has checked the applications of `site`, and returns one line for each refusal
    /// and each warning. Fails if the node must stop.
    pub(super) async fn site_warnings(&mut self, site: &SiteName) -> Result<Vec<String>, DeployError> {
        let of_site = self.offering.apps().into_iter().filter(|config| config.site.as_ref() == Some(site));
        let apps: Vec<App> = of_site.map(|config| config.app).collect();
        if apps.is_empty() {
            return Ok(Vec::new());
        }

        // The offer follows the health checks with a short delay, and balancers do not test an application that is
        // offered as starting. So publish the newest state before asking for feedback.
        self.offering.publish().await;

        let gossip = self.node.gossip.clone();
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let checked = async {
            loop {
                let time_left = deadline.saturating_duration_since(Instant::now());
                let Some(report) = gossip.wait_for_feedback(time_left).await else {
                    return JoinReport::clone(&gossip.join.get());
                };
                if is_complete(&report, &gossip.roster.get(), &apps) || Instant::now() >= deadline {
                    return report;
                }
                sleep(POLL_INTERVAL).await;
            }
        };

        let report = self.supervise(checked).await?;
        Ok(lines(&report, &apps))
    }
}

/// Returns whether all active balancers have checked `apps`. A backend that has just joined may not know the role of
/// each member yet, and such a member may be a balancer.
fn is_complete(report: &JoinReport, roster: &Roster, apps: &[App]) -> bool {
    let may_be_balancer = |member: &Member| member.state.is_active() && member.role.is_none();
    !roster.members.iter().any(may_be_balancer) && report.warnings.iter().all(|balancer| balancer.has_checked(apps))
}

/// Returns the refusals and the warnings about `apps`. A finding of several balancers, such as an open port, appears
/// once.
fn lines(report: &JoinReport, apps: &[App]) -> Vec<String> {
    let mut messages: Vec<Failure> = report.warnings.iter().flat_map(|balancer| balancer.messages(apps)).collect();
    if report.warnings.is_empty() {
        let text = "no balancer is in the cluster, so the ports and settings of this site are not checked";
        messages.push(Failure::new(text, "start a balancer, and run `scrimp status` there"));
    }

    let refusals = super::deploy::refusals(report);
    let mut lines: Vec<String> = apps.iter().filter_map(|app| refusals.get(&app.name).cloned()).collect();
    for message in messages {
        let line = format!("warning: {message}");
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
    lines
}
