//! What a balancer knows about one site on each machine. This module does no I/O.

use scrimp_model::name::SiteName;

use super::{Balancer, Facts, Presence};
use crate::digest::Digest;
use crate::rollout::command::{Machine, MachineStatus, Standing};
use crate::rollout::message::{Installed, SiteOrder, SiteReport};
use crate::rollout::record::{Record, Release};
use crate::rollout::sealed::Sealed;
use crate::selector::Match;

/// The report of a machine that has never heard of the site.
static UNAWARE: SiteReport = SiteReport {
    record: None,
    installed: Installed::Nothing,
    promised: 0,
    lease: None,
    fault: None,
    is_working: false,
    is_admitted: false,
    is_stopped: false,
    is_withdrawn: false,
};

/// Returns whether and why `release` names `machine`.
pub(super) fn naming(release: &Release, machine: &Machine) -> Option<Match> {
    release.code.machines.matches(&machine.identity)
}

/// Whether `release` names `machine`, and its key permits it.
pub(super) fn is_for(release: &Release, machine: &Machine, facts: &dyn Facts) -> bool {
    naming(release, machine).is_some() && facts.permits(machine, release.code.digest)
}

/// Whether `parcel` is a part of `release` that is no longer valid.
pub(super) fn is_revoked(release: &Release, parcel: Digest, facts: &dyn Facts) -> bool {
    release.signers.get(&parcel).is_some_and(|signer| facts.is_revoked(parcel, signer))
}

/// Whether all parts of `release` are still valid.
pub(super) fn is_valid(release: &Release, facts: &dyn Facts) -> bool {
    !release.parcels().any(|parcel| is_revoked(release, parcel, facts))
}

/// Returns why a machine takes `release` only from a deploy.
pub(super) fn held_back(release: &Release, machine: &Machine, report: &SiteReport) -> Option<Standing> {
    if report.is_stopped {
        return Some(Standing::Stopped);
    }
    (naming(release, machine) == Some(Match::Exact) && !report.is_admitted).then_some(Standing::AwaitsDeploy)
}

pub(super) struct View<'a> {
    pub balancer: &'a Balancer,
    pub site: &'a SiteName,
    pub facts: &'a dyn Facts,
}

impl<'a> View<'a> {
    fn sealed(&self) -> Option<&'a Sealed> {
        self.balancer.records.get(self.site)
    }

    pub(super) fn digest(&self) -> Option<Digest> {
        self.sealed().map(Sealed::digest)
    }

    pub(super) fn record(&self) -> Option<&'a Record> {
        self.sealed().map(Sealed::record)
    }

    pub(super) fn current(&self) -> Option<&'a Release> {
        self.record()?.current()
    }

    pub(super) fn is_ready(&self, machine: &Machine) -> bool {
        self.balancer.roster.get(machine) == Some(&Presence::Ready)
    }

    pub(super) fn ready(&self) -> impl Iterator<Item = &'a Machine> + use<'a> {
        self.balancer.roster.iter().filter(|(_, presence)| **presence == Presence::Ready).map(|(machine, _)| machine)
    }

    /// Whether a machine is a balancer's that takes no releases.
    pub(super) fn lacks_backend(&self, machine: &Machine) -> bool {
        self.balancer.roster.get(machine) == Some(&Presence::NoBackend)
    }

    /// Returns what a machine has said about the site, or `None` if it has no session.
    pub(super) fn report(&self, machine: &Machine) -> Option<&'a SiteReport> {
        let report = self.balancer.sessions.get(machine)?.report.as_ref()?;
        Some(report.sites.get(self.site).unwrap_or(&UNAWARE))
    }

    /// Whether a machine says that it has a record of the site.
    pub(super) fn knows(&self, machine: &Machine) -> bool {
        self.report(machine).is_some_and(|report| report.record.is_some())
    }

    /// Whether a machine has shown a valid record of the site. A backend of another site can claim anything but that.
    pub(super) fn is_proved(&self, machine: &Machine) -> bool {
        self.balancer.sessions.get(machine).is_some_and(|session| session.proved.contains(self.site))
    }

    /// Whether a machine has the same record as this balancer.
    pub(super) fn agrees(&self, machine: &Machine) -> bool {
        self.report(machine).is_some_and(|report| report.record.as_ref().map(Sealed::digest) == self.digest())
    }

    /// Whether a machine may read the record: it should run the site, or must learn that it no longer should.
    fn may_read(&self, record: &Record, machine: &Machine) -> bool {
        let was_meant = || record.kept.iter().any(|release| is_for(release, machine, self.facts));

        self.is_proved(machine)
            || record.current().is_some_and(|release| is_for(release, machine, self.facts))
            || self.knows(machine) && (record.deletion.is_some() || was_meant())
    }

    /// Returns the order for a machine, without the claim of a rollout.
    pub(super) fn order(&self, machine: &Machine) -> SiteOrder {
        let (Some(sealed), Some(report)) = (self.sealed(), self.report(machine)) else { return SiteOrder::default() };
        let theirs = report.record.as_ref();
        let seen = theirs.map(Sealed::digest);

        if !self.agrees(machine) || !theirs.is_some_and(|theirs| self.balancer.keys.is_renewed(theirs)) {
            let may_read = self.may_read(sealed.record(), machine);
            return SiteOrder {
                seen: seen.filter(|_| may_read),
                record: may_read.then(|| sealed.clone()),
                ..<_>::default()
            };
        }

        // An outdated release is still better than none.
        let withdraw = report.fault.is_some()
            && report.installed.release().is_some()
            && self.ready().any(|other| self.standing(other) == Some(Standing::Serves));
        SiteOrder { seen: seen.filter(|_| withdraw), withdraw, ..<_>::default() }
    }

    /// Returns the state of a machine, unless it neither should run the site nor does.
    pub(super) fn status(&self, machine: &Machine) -> Option<MachineStatus> {
        Some(self.status_with(machine, self.standing(machine)?))
    }

    pub(super) fn status_with(&self, machine: &Machine, standing: Standing) -> MachineStatus {
        let installed = self.report(machine).map(|report| report.installed);
        MachineStatus { machine: machine.clone(), installed, standing }
    }

    fn standing(&self, machine: &Machine) -> Option<Standing> {
        let release = self.current().filter(|release| naming(release, machine).is_some());
        let report = self.report(machine);
        let has_site = report.is_some_and(|report| report.installed.release().is_some() || report.is_working);
        if release.is_none() && !has_site {
            return None;
        }

        match self.balancer.roster.get(machine) {
            Some(Presence::Ready) => {}
            Some(Presence::TooOld) => return Some(Standing::TooOld),
            Some(Presence::NoDeployers) => return Some(Standing::NoDeployers),
            Some(Presence::NoBackend) => {
                let is_listed = release.is_some_and(|release| naming(release, machine) == Some(Match::Exact));
                return is_listed.then_some(Standing::NoBackend);
            }
            Some(Presence::Down) | None => return Some(Standing::Down),
        }
        let code = release.map(|release| release.code.digest);
        if code.is_some_and(|code| self.facts.has(code) && !self.facts.permits(machine, code)) {
            return Some(Standing::Forbidden);
        }

        let Some(report) = report else { return Some(Standing::Silent) };
        Some(match (&report.fault, release, report.installed.release()) {
            _ if !self.agrees(machine) => Standing::Changing,
            (Some(fault), None, Some(_)) => Standing::NotRemoved(fault.clone()),
            (Some(fault), ..) => Standing::Failed(fault.clone()),
            _ if report.is_working => Standing::Changing,
            (None, Some(release), Some(id)) if id == release.id => Standing::Serves,
            (None, Some(release), None) => held_back(release, machine, report).unwrap_or(Standing::Changing),
            _ => Standing::Changing,
        })
    }
}
