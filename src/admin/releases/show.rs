//! Converts the report of a depot to JSON, and to lines of the status. This module does no I/O.

use std::time::{Duration, UNIX_EPOCH};

use scrimp_model::Failure;
use scrimp_model::name::SiteName;
use scrimp_release::rollout::{Installed, MachineStatus, Record, Release, SiteStatus, Standing};
use scrimp_report::releases::{ReleasesReport, SiteReleases};

use super::sentences;
use crate::view::{ReleaseView, ReleasesView, SiteMachineView, SiteView};

/// Creates the response to `GET /v1/releases`.
pub(crate) fn releases(report: &ReleasesReport) -> ReleasesView {
    let sites = report.sites.iter().map(|(name, releases)| site(name, releases));
    let is_shown = |site: &SiteView| site.current.is_some() || site.rollout.is_some() || !site.machines.is_empty();
    ReleasesView { sites: sites.filter(is_shown).collect() }
}

/// Returns a line for each running rollout.
pub(crate) fn rollouts(report: &ReleasesReport) -> Vec<String> {
    report.sites.iter().filter_map(|(name, site)| Some(format!("{name}: {}", rollout(&site.status)?))).collect()
}

/// Returns a line for each machine on which a site waits for the next deploy.
pub(crate) fn stopped_sites(report: &ReleasesReport) -> Vec<String> {
    let stopped =
        machines(report).filter(|(_, one)| matches!(one.standing, Standing::Stopped | Standing::AwaitsDeploy));
    stopped.filter_map(|(site, status)| sentences::standing(site, status)).map(|why| why.to_string()).collect()
}

/// Returns the state of each site on each of its machines.
pub(crate) fn machines(report: &ReleasesReport) -> impl Iterator<Item = (&SiteName, &MachineStatus)> {
    report.sites.iter().flat_map(|(name, site)| site.status.machines.iter().map(move |status| (name, status)))
}

fn site(name: &SiteName, SiteReleases { record, status }: &SiteReleases) -> SiteView {
    let kept = record.iter().flat_map(|record| record.kept.iter().rev().map(move |kept| release(record, kept, status)));
    SiteView {
        name: name.to_string(),
        current: record.as_ref().and_then(|record| record.current),
        rollout: rollout(status),
        releases: kept.collect(),
        machines: status.machines.iter().map(|one| machine(name, record.as_ref(), one)).collect(),
    }
}

fn rollout(status: &SiteStatus) -> Option<String> {
    let elsewhere = status.is_changing.then(|| "another balancer runs a rollout".to_owned());
    status.progress.as_ref().map(sentences::progress).or(elsewhere)
}

fn release(record: &Record, release: &Release, status: &SiteStatus) -> ReleaseView {
    // A stolen cluster key can write any time.
    let time = UNIX_EPOCH.checked_add(Duration::from_secs(release.time)).unwrap_or(UNIX_EPOCH);
    let running = status.machines.iter().filter(|one| runs(one, release));

    ReleaseView {
        number: release.number,
        commit: release.code.commit.clone(),
        time: time.into(),
        deployer: release.deployer.clone(),
        change: change(record, release),
        changed_variables: release.changed_variables.clone(),
        selector: release.code.machines.to_string(),
        machines: running.map(|one| one.machine.name.to_string()).collect(),
    }
}

fn runs(status: &MachineStatus, release: &Release) -> bool {
    status.installed.and_then(Installed::release) == Some(release.id)
}

/// Describes how a release differs from the one that it has replaced.
fn change(record: &Record, release: &Release) -> String {
    let Some(previous) = release.previous else { return "first release".to_owned() };
    let has_new_code = record.release(previous).map(|previous| previous.code.digest != release.code.digest);
    let names = release.changed_variables.join(", ");

    match (has_new_code, names.is_empty()) {
        (Some(false), true) => "nothing".to_owned(),
        (Some(false), false) => format!("variables {names}"),
        (Some(true) | None, true) => "code".to_owned(),
        (Some(true), false) => format!("code; variables {names}"),
        (None, false) => format!("variables {names}; perhaps code"),
    }
}

fn machine(site: &SiteName, record: Option<&Record>, status: &MachineStatus) -> SiteMachineView {
    let state = match status.standing {
        Standing::Serves => "current",
        Standing::Changing => "changing",
        Standing::Down => "down",
        Standing::Stopped => "stopped",
        Standing::AwaitsDeploy => "awaits-deploy",
        Standing::Failed(_) | Standing::NotRemoved(_) => "failing",
        Standing::Silent => "silent",
        Standing::Forbidden | Standing::TooOld | Standing::NoDeployers | Standing::NoBackend => "unable",
    };
    let running = record.and_then(|record| record.kept.iter().find(|release| runs(status, release)));
    let (reason, fix) = sentences::standing(site, status).map(Failure::into_parts).unzip();

    SiteMachineView {
        name: status.machine.name.to_string(),
        state: state.to_owned(),
        release: running.map(|release| release.number),
        reason,
        fix: fix.flatten(),
    }
}
