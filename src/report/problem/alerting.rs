//! Says which problems cause an alert, and under which subject.

use std::time::Instant;

use scrimp_model::alert::{Awaited, Harm, Subject};
use scrimp_model::name::NodeName;
use scrimp_model::share::Owner;

use super::{Board, Problem};

/// Whether a lasting problem causes an alert, and which problems share one alert. Only balancers send alerts.
///
/// An alert's subject may include the problem's *name*: what the problem is about, such as a domain, or the value given
/// to [`Problem::alerts_as`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alerting {
    /// No alert: the problem is part of a planned operation, the cluster compensates for it, or another kind of problem
    /// reports its effect.
    Never,
    /// The problem harms the visitors of a site in the given way. Problems that concern the same site share one alert.
    Site(Harm),
    /// A balancer has stopped responding. Problems that concern the same balancer share one alert.
    Balancer,
    /// Several balancers may find the same problem, and share one alert. The alert's subject is this prefix followed by
    /// the problem's name, as in `certificate example.com`.
    Shared(&'static str),
    /// The problem concerns only this balancer. The alert's subject is this prefix followed by the balancer's name, as
    /// in `ports of balancer lb1`.
    Local(&'static str),
}

/// A current problem that causes an alert if it lasts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The subject of the alert.
    pub subject: Subject,
    /// The thing that must be seen before the alert is resolved.
    pub awaited: Awaited,
    /// See [`Problem::owned_by`].
    pub owner: Owner,
    /// The description of the problem, followed by advice on how to fix it.
    pub sentence: String,
    /// Whether the problem has not yet lasted long enough to be logged. It may still be a normal transient, so it must
    /// not cause an alert even if the configured delay `after` is shorter.
    pub is_tentative: bool,
}

impl Alerting {
    fn subject(self, problem: &Problem, node: &NodeName) -> Option<Subject> {
        let name = problem.alert_name.as_ref().unwrap_or(&problem.subject);
        let shared = |what: &str| Subject::Shared(format!("{what} {name}").into());
        Some(match self {
            Self::Never => return None,
            Self::Site(harm) => Subject::Site(name.clone().into(), harm),
            Self::Balancer => name.parse().map_or_else(|_| shared("balancer"), Subject::Balancer),
            Self::Shared(what) => shared(what),
            Self::Local(part) => Subject::Part(part.to_owned().into(), node.clone()),
        })
    }
}

impl Board {
    /// Returns the current problems that cause alerts. `node` is the name of this node.
    #[must_use]
    pub fn findings(&self, node: &NodeName, now: Instant) -> Vec<Finding> {
        let sections = self.sections.lock();
        let entries = sections.iter().flat_map(|section| section.entries.iter().map(|entry| (section.kind, entry)));
        let findings = entries.filter_map(|(kind, entry)| {
            let subject = kind.alerting.subject(&entry.problem, node)?;
            let awaited = entry.problem.awaited.clone().or_else(|| subject.awaited());
            Some(Finding {
                subject,
                awaited: awaited.unwrap_or_else(|| Awaited::Observer(node.clone())),
                owner: entry.problem.owner,
                sentence: entry.problem.to_string(),
                is_tentative: kind.log_delay.is_some_and(|delay| now < entry.began + delay),
            })
        });
        findings.collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::problem::Kind;

    #[test]
    fn kind_and_name_make_the_subject() {
        let board = Board::default();
        let web = Problem::new("web on port 80", "down").alerts_as("web");
        board.set(Kind::new("a", Alerting::Never), [web.clone()]);
        board.set(Kind::new("b", Alerting::Site(Harm::Down)), [web.clone()]);
        board.set(Kind::new("c", Alerting::Shared("offer of")), [web.clone()]);
        board.set(Kind::new("d", Alerting::Local("ports")).logged_after(Duration::from_hours(1)), [web]);

        let findings = board.findings(&"lb".parse().unwrap(), Instant::now());
        let found: Vec<_> =
            findings.iter().map(|finding| format!("{} {}", finding.subject, finding.is_tentative)).collect();
        assert_eq!(found, ["web false", "offer of web false", "ports of balancer lb true"]);
    }
}
