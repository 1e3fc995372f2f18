//! Decides the next job for one site on a machine. This module does no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;
use scrimp_model::name::{NodeName, SiteName};
use serde::{Deserialize, Serialize};

use super::{ApplierAction, Job, JobResult, Local, Removal, SESSIONS_MAX};
use crate::digest::Digest;
use crate::rollout::message::{
    Claim, Fault, Installed, LEASE, Lease, Output, Reached, SiteOrder, SiteReport, Step, Text,
};
use crate::rollout::record::{Id, Record, Release};
use crate::rollout::sealed::Sealed;
use crate::selector::{Identity, Match};

/// The delays of a machine that cannot follow its record.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

/// Time between the returns of two machines whose balancer has left its rollout. A site with a fixed port is down on a
/// machine while that switches.
const RETURN_INTERVAL: Duration = Duration::from_secs(20);

/// The last place in that order. Further machines share it.
const PLACE_MAX: u32 = 15;

/// What a machine must remember about a site across a power cut. Its JSON only grows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteState {
    record: Option<Sealed>,
    /// The generation of the last rollout that had a lease.
    promised: u64,
    /// The last rollout for which an activation has begun.
    trial: Option<Id>,
    /// Whether a release that was current has been here.
    is_admitted: bool,
    /// Whether a release is installed that the applier is not removing. If it is gone, a user has deleted it.
    is_present: bool,
    /// Whether a rollout has brought the site here, and none has become current since. Only then it may go unsigned.
    is_tentative: bool,
    /// The deploys that a user's `scrimp delete` overrules. Any other ends the stop.
    stopped: Vec<Id>,
    /// Whether a site that was deployed by hand is still the one to return to.
    is_by_hand: bool,
    /// Whether that site has variables.
    has_own_variables: bool,
}

impl SiteState {
    /// Returns the record that the machine follows.
    #[must_use]
    pub fn record(&self) -> Option<&Record> {
        self.record.as_ref().map(Sealed::record)
    }

    fn digest(&self) -> Option<Digest> {
        self.record.as_ref().map(Sealed::digest)
    }

    fn last_deploy(&self) -> Option<Id> {
        self.record()?.last_deploy()
    }

    fn is_stopped(&self) -> bool {
        self.last_deploy().is_some_and(|id| self.stopped.contains(&id))
    }

    /// Returns the release that the machine should run outside a rollout.
    fn wanted(&self, identity: &Identity) -> Option<&Release> {
        let release = self.record()?.current()?;
        let may_follow = release.code.machines.matches(identity)? == Match::Group || self.is_admitted;
        (may_follow && !self.is_stopped()).then_some(release)
    }
}

/// Why a job runs.
#[derive(Debug, Clone, Copy)]
enum Purpose {
    /// It brings the site to this release of its record, or removes it.
    Follow(Option<Id>),
    /// It takes an outdated release out of rotation.
    Withdraw,
    /// It executes a step for the lease with this rollout and ticket.
    Trial(Id, u64),
}

/// The failed attempts to follow the record.
#[derive(Debug)]
struct Setback {
    wanted: Option<Id>,
    fault: Fault,
    retries: u32,
    retry_at: Instant,
    has_withdrawn: bool,
}

#[derive(Debug)]
pub(super) struct Site {
    state: SiteState,
    saved: SiteState,
    installed: Installed,
    is_withdrawn: bool,
    /// The last order of each balancer, and when it expires.
    orders: BTreeMap<NodeName, (SiteOrder, Instant)>,
    lease: Option<(NodeName, Lease)>,
    /// The release that the lease activates, and the machine's place in its rollout.
    turn: Option<(Id, u32)>,
    /// The release of an abandoned rollout, and when it is this machine's turn to leave it.
    pause: Option<(Id, Instant)>,
    job: Option<Purpose>,
    /// The release that was staged for the running attempt to follow the record.
    staged: Option<Id>,
    setback: Option<Setback>,
    pruned: Option<ApplierAction>,
}

impl Site {
    pub(super) fn new(state: SiteState) -> Self {
        Self {
            saved: state.clone(),
            state,
            installed: Installed::Nothing,
            is_withdrawn: false,
            orders: BTreeMap::new(),
            lease: None,
            turn: None,
            pause: None,
            job: None,
            staged: None,
            setback: None,
            pruned: None,
        }
    }

    pub(super) fn receive(&mut self, name: &SiteName, balancer: &NodeName, order: Option<SiteOrder>, now: Instant) {
        // A lease that has expired stays lost, however late the next step comes.
        self.update_lease(now);
        self.orders.remove(balancer);
        let Some(mut order) = order else { return };

        if let Some(sealed) = order.record.take()
            && order.seen == self.state.digest()
            && sealed.record().site == *name
        {
            self.state.record = Some(sealed);
        }
        if self.orders.len() < SESSIONS_MAX {
            self.orders.insert(balancer.clone(), (order, now + LEASE));
        }
    }

    pub(super) fn finished(&mut self, result: JobResult, now: Instant) {
        match (self.job.take(), result) {
            (Some(Purpose::Follow(wanted)), JobResult::Staged { .. }) => self.staged = wanted,
            (Some(Purpose::Follow(wanted)), JobResult::Failed(fault)) => self.set_back(wanted, fault, now),
            (Some(Purpose::Trial(rollout, ticket)), result) => {
                let Some((_, lease)) = &mut self.lease else { return };
                if (lease.rollout, lease.ticket) == (rollout, ticket) {
                    lease.reached = match result {
                        JobResult::Staged { is_seamless } => Reached::Staged { is_seamless },
                        JobResult::Done => Reached::Active,
                        JobResult::Failed(fault) => Reached::Failed { fault },
                    };
                }
            }
            (Some(Purpose::Follow(_) | Purpose::Withdraw) | None, _) => {}
        }
    }

    pub(super) fn printed(&mut self, line: Text) {
        if let Some((_, lease)) = &mut self.lease {
            lease.output.push(line);
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.lease.is_some() || self.job.is_some()
    }

    fn set_back(&mut self, wanted: Option<Id>, fault: Fault, now: Instant) {
        let earlier = self.setback.take().filter(|setback| setback.wanted == wanted);
        let retries = earlier.map_or(0, |setback| setback.retries.saturating_add(1));
        self.setback =
            Some(Setback { wanted, fault, retries, retry_at: now + RETRY.delay(retries), has_withdrawn: false });
    }

    pub(super) fn step(
        &mut self,
        name: &SiteName,
        identity: &Identity,
        local: &Local,
        now: Instant,
        actions: &mut Vec<ApplierAction>,
    ) {
        self.update_lease(now);
        if self.job.is_none() {
            self.is_withdrawn = local.withdrawn.contains(name);
            self.observe(local.sites.get(name).copied().unwrap_or_default());
        }

        // A fault is about one release, and ends when the machine runs that.
        let wanted = self.state.wanted(identity).map(|release| release.id);
        let has_arrived = self.runs(wanted);
        self.setback.take_if(|setback| setback.wanted != wanted || has_arrived);

        let (is_idle, installed) = (self.job.is_none(), self.installed.release());
        self.pause.take_if(|(id, end)| *end <= now || is_idle && (has_arrived || installed != Some(*id)));

        let next = if is_idle && self.pause.is_none() { self.next_job(identity, now) } else { None };
        if next.is_some() || self.state != self.saved {
            self.saved = self.state.clone();
            actions.push(ApplierAction::Persist(name.clone(), self.state.clone()));
        }

        if let Some((purpose, job)) = next {
            (self.job, self.pruned) = (Some(purpose), None);
            actions.push(ApplierAction::Start(name.clone(), job));
        } else if self.job.is_none() && self.lease.is_none() {
            let prune = self.prune(name);
            if self.pruned.as_ref() != Some(&prune) {
                actions.push(self.pruned.insert(prune).clone());
            }
        }
    }

    /// Whether this release is in rotation. For `None`, whether the machine has no release.
    fn runs(&self, release: Option<Id>) -> bool {
        self.installed.release() == release && (release.is_none() || !self.is_withdrawn)
    }

    /// Returns the claim that has the lease.
    fn claim(&self) -> Option<&Claim> {
        let (balancer, lease) = self.lease.as_ref()?;
        let claim = self.orders.get(balancer)?.0.claim.as_ref()?;
        ((claim.rollout, claim.ticket) == (lease.rollout, lease.ticket)).then_some(claim)
    }

    /// Ends a lease whose claim has ended or expired, and grants the next one.
    fn update_lease(&mut self, now: Instant) {
        for (order, _) in self.orders.values_mut().filter(|(_, expiry)| *expiry <= now) {
            order.claim = None;
        }
        self.orders
            .retain(|_, (order, _)| order.claim.is_some() || order.withdraw && order.seen == self.state.digest());

        if self.claim().is_none() {
            if let Some((release, place)) = self.turn.take() {
                self.pause = Some((release, now + RETURN_INTERVAL * place.min(PLACE_MAX)));
            }
            self.lease = self.orders.iter().find_map(|(balancer, (order, _))| {
                let claim = order.claim.as_ref().filter(|claim| claim.step == Step::Lock)?;
                let Claim { rollout, ticket, .. } = *claim;
                Some((balancer.clone(), Lease { rollout, ticket, reached: Reached::Locked, output: Output::default() }))
            });
        }

        let Some(&Claim { step, generation, place, ref release, .. }) = self.claim() else { return };
        let activated = release.as_ref().filter(|_| matches!(step, Step::Activate { .. })).map(|release| release.id);
        self.turn = activated.zip(place);
        self.state.promised = generation.unwrap_or(self.state.promised);
        if step == Step::Hold {
            self.reach(Reached::Held);
        }
    }

    fn reach(&mut self, reached: Reached) {
        if let Some((_, lease)) = &mut self.lease {
            lease.reached = reached;
        }
    }

    /// Draws the conclusions from what the machine runs, while no job changes that.
    fn observe(&mut self, installed: Installed) {
        self.installed = installed;
        if self.state.is_present && installed == Installed::Nothing {
            let is_on_trial = self.claim().is_some_and(|claim| matches!(claim.step, Step::Activate { .. }));
            self.state.stopped = self.state.last_deploy().into_iter().chain(self.state.trial).collect();
            if is_on_trial {
                self.reach(Reached::Failed { fault: Fault::Stopped });
            }
        }

        let state = &mut self.state;
        let is_kept =
            |id: Option<Id>| state.record().is_some_and(|record| record.kept.iter().any(|r| Some(r.id) == id));
        let (runs_kept, has_tried_kept) = (is_kept(installed.release()), is_kept(state.trial));
        let has_tried_last = state.trial.is_some() && state.trial == state.last_deploy();
        state.is_present = installed.release().is_some();
        state.is_tentative &= state.is_present && (!runs_kept || state.is_stopped());

        // No record can make the machine wait for a deploy, and so remove the site, once that is there to stay.
        let is_settled = state.is_present && !state.is_tentative;
        state.is_admitted |= is_settled || runs_kept || has_tried_kept || has_tried_last;
        if is_settled || matches!(installed, Installed::ByHand { .. }) {
            state.stopped.clear();
        }

        match installed {
            Installed::ByHand { has_variables } => (state.is_by_hand, state.has_own_variables) = (true, has_variables),
            Installed::Release { .. } if !runs_kept => {}
            _ => (state.is_by_hand, state.has_own_variables) = (false, false),
        }
    }

    /// Chooses the next job. A machine tries the current release before it stages another: its veto depends on that.
    fn next_job(&mut self, identity: &Identity, now: Instant) -> Option<(Purpose, Job)> {
        match self.claim().map(|claim| claim.step) {
            None | Some(Step::Lock | Step::Hold) => self.follow(identity, now).or_else(|| self.withdraw()),
            Some(Step::Stage) if self.setback.is_none() => self.follow(identity, now).or_else(|| self.try_release()),
            Some(Step::Stage | Step::Activate { .. } | Step::Unknown) => self.try_release(),
        }
    }

    /// Returns the next job on the way to what the record says.
    fn follow(&mut self, identity: &Identity, now: Instant) -> Option<(Purpose, Job)> {
        let staged = self.staged.take();
        let wanted = self.state.wanted(identity);
        let is_waiting = self.setback.as_ref().is_some_and(|setback| now < setback.retry_at);
        if is_waiting || self.runs(wanted.map(|release| release.id)) {
            return None;
        }

        let Some(release) = wanted.cloned() else { return Some((Purpose::Follow(None), self.clear()?)) };
        if self.would_lose_variables(&release) {
            self.set_back(Some(release.id), Fault::WouldLoseVariables, now);
            return None;
        }

        let purpose = Purpose::Follow(Some(release.id));
        if staged == Some(release.id) {
            return Some((purpose, Job::Activate { release, migrate: false, watch: None }));
        }
        Some((purpose, Job::Stage { release, balancer: None }))
    }

    fn withdraw(&mut self) -> Option<(Purpose, Job)> {
        let is_ordered = self.orders.values().any(|(order, _)| order.withdraw && order.seen == self.state.digest());
        let setback = self.setback.as_mut().filter(|setback| setback.wanted.is_some() && !setback.has_withdrawn)?;
        if !is_ordered || self.installed.release().is_none() {
            return None;
        }

        setback.has_withdrawn = true;
        let is_undone = self.state.is_tentative || self.state.is_by_hand;
        let job = if is_undone { self.clear() } else { (!self.is_withdrawn).then_some(Job::Withdraw) };
        Some((Purpose::Withdraw, job?))
    }

    /// Returns the job that takes the installed release away. A missing record is no reason for that.
    fn clear(&mut self) -> Option<Job> {
        let job = if self.state.is_by_hand {
            Job::Restore
        } else if self.state.is_tentative {
            Job::Remove(Removal::Undone)
        } else {
            let record = self.state.record()?;
            let dropped = record.current().map(|release| Removal::Dropped(release.code.clone()));
            Job::Remove(dropped.or_else(|| record.deletion.map(Removal::Deleted))?)
        };
        self.state.is_present = false;
        Some(job)
    }

    fn would_lose_variables(&self, release: &Release) -> bool {
        self.state.has_own_variables && release.variables.is_none()
    }

    /// Returns the job for the step of the rollout that has the lease.
    fn try_release(&mut self) -> Option<(Purpose, Job)> {
        let (claim, (balancer, lease)) = (self.claim()?, self.lease.as_ref()?);
        let (rollout, purpose) = (claim.rollout, Purpose::Trial(claim.rollout, claim.ticket));

        let fault = match (claim.step, &lease.reached, claim.release.clone()) {
            (_, Reached::Failed { .. } | Reached::Active, _) | (Step::Stage, Reached::Staged { .. }, _) => return None,
            (Step::Stage, _, Some(release)) if self.would_lose_variables(&release) => Fault::WouldLoseVariables,
            (Step::Stage, _, Some(release)) => {
                return Some((purpose, Job::Stage { release, balancer: Some(balancer.clone()) }));
            }
            (Step::Activate { migrate, watch }, Reached::Staged { .. }, Some(release))
                if self.state.trial != Some(rollout) =>
            {
                self.state.trial = Some(rollout);
                self.state.is_tentative |= self.installed.release().is_none();
                return Some((purpose, Job::Activate { release, migrate, watch }));
            }
            _ => Fault::InvalidOrder,
        };
        self.reach(Reached::Failed { fault });
        None
    }

    fn prune(&self, name: &SiteName) -> ApplierAction {
        let kept = self.state.record().into_iter().flat_map(|record| &record.kept);
        ApplierAction::Prune {
            site: name.clone(),
            releases: kept.map(|release| release.id).chain(self.installed.release()).collect(),
            parcels: self.state.record().into_iter().flat_map(Record::parcels).collect(),
            by_hand: self.state.is_by_hand,
        }
    }

    pub(super) fn report(&self) -> SiteReport {
        SiteReport {
            record: self.state.record.clone(),
            installed: self.installed,
            promised: self.state.promised,
            lease: self.lease.as_ref().map(|(_, lease)| lease.clone()),
            fault: self.setback.as_ref().map(|setback| setback.fault.clone()),
            is_working: self.job.is_some(),
            is_admitted: self.state.is_admitted,
            is_stopped: self.state.is_stopped(),
            is_withdrawn: self.is_withdrawn,
        }
    }

    pub(super) fn is_managed(&self, identity: &Identity) -> bool {
        self.is_busy() || self.state.is_present || self.state.is_stopped() || self.state.wanted(identity).is_some()
    }

    pub(super) fn needs_ticks(&self) -> bool {
        self.lease.is_some() || self.setback.is_some() || self.pause.is_some()
    }

    /// Whether the site is deleted, and only its record is left.
    pub(super) fn is_deleted(&self) -> bool {
        let is_gone = self.installed == Installed::Nothing && self.pruned.is_some() && !self.is_busy();
        is_gone && self.state.record().is_some_and(|record| record.deletion.is_some() && record.current.is_none())
    }

    /// Whether there is nothing to remember, as after a claim that came to nothing.
    pub(super) fn is_blank(&self) -> bool {
        self.orders.is_empty() && self.job.is_none() && self.state == SiteState::default()
    }
}
