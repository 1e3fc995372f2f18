//! Reports the machines that cannot run the current release of a site, and the failures of the depot.
//! This module does no I/O.

use std::time::Duration;

use scrimp_model::alert::Awaited;
use scrimp_model::name::SiteName;
use scrimp_model::share::KeyOwner;
use scrimp_release::rollout::{MachineStatus, Standing};
use scrimp_release::selector::Identity;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};
use scrimp_report::releases::ReleasesReport;

use crate::releases::{sentences, show};

/// The problem that a machine has tried the current release, and has failed.
const FAILING: Kind = Kind::new("failing-release", Alerting::Shared("release of"));

/// The problem that a machine cannot even try. That is normal for a moment, while a machine or this balancer starts.
const MISSED: Kind = Kind::new("missed-release", Alerting::Shared("release of")).shown_after(Duration::from_secs(30));

const DEPOT: Kind = Kind::new("release-storage", Alerting::Local("releases"));

pub(crate) fn set(board: &Board, report: &ReleasesReport) {
    let (mut failing, mut missed) = (Vec::new(), Vec::new());
    for (site, status) in show::machines(report) {
        match status.standing {
            Standing::Failed(_) | Standing::NotRemoved(_) => failing.extend(problem(site, status)),
            Standing::Silent | Standing::Forbidden | Standing::TooOld | Standing::NoDeployers | Standing::NoBackend => {
                missed.extend(problem(site, status));
            }
            Standing::Serves | Standing::Changing | Standing::Down | Standing::Stopped | Standing::AwaitsDeploy => {}
        }
    }

    board.set(FAILING, failing);
    board.set(MISSED, missed);
    board.set(DEPOT, report.failures.iter().map(|failure| Problem::new(failure.description(), failure.clone())));
}

fn problem(site: &SiteName, status: &MachineStatus) -> Option<Problem> {
    let name = &status.machine.name;
    let (Identity::Named(key) | Identity::Invited(key)) = &status.machine.identity;

    let why = sentences::standing(site, status)?;
    let why = match status.standing {
        Standing::Failed(_) | Standing::NotRemoved(_) => why,
        _ => why.context(format!("{site} gets no releases on {name}")),
    };
    let problem = Problem::new(format_args!("{site} on {name}"), why);
    Some(problem.owned_by(KeyOwner::named(key.as_str()).into()).awaits(Awaited::Backend(name.clone())))
}
