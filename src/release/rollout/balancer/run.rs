//! Runs one command, from its leases to its outcome. This module does no I/O.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::BalancerAction;
use super::leases::{Leases, Member, PATIENCE};
use super::plan::{self, Plan};
use super::view::{View, is_valid, naming};
use crate::digest::Digest;
use crate::rollout::command::{Cause, Command, Machine, MachineStatus, Outcome, Progress, Refusal, Standing, Summary};
use crate::rollout::message::{Claim, LEASE, Reached, SiteReport, Step, Text};
use crate::rollout::record::{Id, Record, Release};
use crate::signed::DEADLINE_MAX;

/// Time between two renewals of the leases.
const BEAT: Duration = Duration::from_secs(10);

/// Longest time that a command waits for others.
const QUEUED_MAX: Duration = Duration::from_secs(6 * 3600);

/// Longest time for the copies, and for a step of a machine with a veto, without its watch.
const STEP_MAX: Duration = Duration::from_secs(3600);

/// Longest time for work that cannot fail the rollout, and for the recovery of a parcel.
const DELAY_MAX: Duration = Duration::from_secs(600);

#[derive(Debug)]
enum Phase {
    Lock,
    Copy,
    Apply,
    Confirm,
    Return(Cause),
}

/// A command, and how far it has come.
#[derive(Debug)]
pub(super) struct Rollout {
    pub id: Id,
    /// The result of the last [`BalancerAction::Share`].
    pub shared: Option<Result<(), Text>>,
    pub outcome: Option<Outcome>,
    command: Command,
    submitted: Instant,
    phase: Phase,
    /// When the phase began, or last made progress.
    since: Instant,
    leases: Leases,
    plan: Option<Plan>,
    /// The machines that were told to activate the release.
    touched: BTreeSet<Machine>,
    /// Whether a machine has passed the migration and the watch.
    is_proven: bool,
    /// Whether the machines may switch together.
    is_seamless: bool,
    /// Why the first machine that should activate the release was left out.
    first_loss: Option<Cause>,
    /// The progress of [`Phase::Apply`].
    applying: Progress,
    shown: Option<Progress>,
}

impl Rollout {
    pub(super) fn new(id: Id, command: Command, now: Instant) -> Self {
        Self {
            id,
            shared: None,
            outcome: None,
            command,
            submitted: now,
            phase: Phase::Lock,
            since: now,
            leases: Leases::new(id),
            plan: None,
            touched: BTreeSet::new(),
            is_proven: false,
            is_seamless: true,
            first_loss: None,
            applying: Progress::Staging,
            shown: None,
        }
    }

    /// Returns the release, once it has passed the checks.
    pub(super) fn release(&self) -> Option<&Release> {
        self.plan.as_ref()?.record.current()
    }

    fn is_unchanged(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.is_unchanged)
    }

    /// Returns [`DELAY_MAX`], and the time for which a machine can wait for the deadline of either release.
    fn delay_max(&self, view: &View<'_>) -> Duration {
        let deadline = self.release().into_iter().chain(view.current()).filter_map(|it| it.code.deadline).max();
        DELAY_MAX + 2 * deadline.unwrap_or_default().min(DEADLINE_MAX)
    }

    pub(super) fn parcels(&self) -> impl Iterator<Item = Digest> {
        self.command.parcels().into_iter().flatten().chain(self.release().into_iter().flat_map(Release::parcels))
    }

    pub(super) fn claim(&self, machine: &Machine, now: Instant) -> Option<Claim> {
        let member = self.leases.members.get(machine)?;
        Some(Claim {
            rollout: self.id,
            ticket: member.ticket,
            beat: now.duration_since(self.submitted).as_secs() / BEAT.as_secs(),
            step: member.step,
            generation: self.plan.as_ref().map(|plan| plan.record.generation),
            release: self.release().filter(|_| member.activates).cloned(),
            place: member.place,
        })
    }

    pub(super) fn progress(&self) -> Progress {
        match self.phase {
            Phase::Lock if self.leases.is_blocked => Progress::Queued,
            Phase::Lock => Progress::Starting,
            Phase::Copy => Progress::Copying,
            Phase::Apply => self.applying.clone(),
            Phase::Confirm => Progress::Confirming,
            Phase::Return(_) => Progress::Returning,
        }
    }

    pub(super) fn new_progress(&mut self) -> Option<BalancerAction> {
        let progress = self.progress();
        let is_new = self.shown.replace(progress.clone()).as_ref() != Some(&progress);
        is_new.then_some(BalancerAction::Progress(self.id, progress))
    }

    /// Goes as far as possible. Returns the new record at the moment of the commit.
    pub(super) fn advance(
        &mut self,
        view: &View<'_>,
        now: Instant,
        actions: &mut Vec<BalancerAction>,
    ) -> Option<Record> {
        actions.extend(self.leases.new_output(view).into_iter().map(|lines| BalancerAction::Progress(self.id, lines)));

        if matches!(self.phase, Phase::Lock) {
            match self.lock(view, now) {
                Ok(Some(plan)) => actions.extend(self.begin(plan, now)),
                Ok(None) => {}
                Err(refusal) => self.outcome = Some(Outcome::Refused(refusal)),
            }
        }

        if matches!(self.phase, Phase::Copy | Phase::Apply) {
            match self.apply(view, now) {
                Ok(false) => {}
                Ok(true) => {
                    (self.phase, self.since, self.shared) = (Phase::Confirm, now, None);
                    actions.push(BalancerAction::Share(self.id, Vec::new()));
                    return self.plan.as_ref().map(|plan| plan.record.clone());
                }
                Err(cause) => (self.phase, self.since) = (Phase::Return(cause), now),
            }
        }

        match &self.phase {
            Phase::Confirm => self.outcome = self.confirm(view, now),
            Phase::Return(cause) => {
                let cause = cause.clone();
                self.outcome = self.go_back(view, now).map(|not_back| Outcome::Failed { cause, not_back });
            }
            Phase::Lock | Phase::Copy | Phase::Apply => {}
        }
        None
    }

    /// Gets the leases. Only then is the record known to be the latest, so only then can the command be judged.
    fn lock(&mut self, view: &View<'_>, now: Instant) -> Result<Option<Plan>, Refusal> {
        if now.duration_since(self.submitted) > QUEUED_MAX {
            return Err(Refusal::Busy);
        }
        let target = plan::target(self.id, &self.command, view);
        if !self.leases.acquire(&self.command, target.as_ref().ok().and_then(Option::as_ref), view, now)? {
            self.since = now;
            return Ok(None);
        }

        let target = target?;
        target.iter().try_for_each(|release| plan::check_signers(release, view))?;
        if let Some(parcel) = target.iter().flat_map(Release::parcels).find(|parcel| !view.facts.has(*parcel)) {
            let is_late = now.duration_since(self.since) > DELAY_MAX;
            return if is_late { Err(Refusal::ParcelMissing(parcel)) } else { Ok(None) };
        }

        let plan = plan::make(self.id, &self.command, target, view)?;
        if plan.record.current.is_some() && !self.leases.members.values().any(|member| member.activates) {
            plan.is_unchanged.ok_or(Refusal::NoMachine)?;
            self.applying = Progress::Starting;
        }
        Ok(Some(plan))
    }

    fn begin(&mut self, plan: Plan, now: Instant) -> Option<BalancerAction> {
        let parcels =
            plan.record.current().into_iter().flat_map(Release::parcels).chain(plan.record.deletion).collect();
        self.leases.members.values_mut().for_each(|member| member.order(Step::Hold, now));
        (self.phase, self.since, self.plan) = (Phase::Copy, now, Some(plan));

        // The copies of a kept release exist, and a broken store must not stop a rollback.
        if matches!(self.command, Command::Rollback(_)) || self.is_unchanged() {
            self.shared = Some(Ok(()));
            return None;
        }
        Some(BalancerAction::Share(self.id, parcels))
    }

    /// Copies, stages and activates the release. Returns whether it can become current.
    fn apply(&mut self, view: &View<'_>, now: Instant) -> Result<bool, Cause> {
        if self.plan.as_ref().is_some_and(|plan| plan.base != view.digest()) {
            return Err(Cause::Superseded);
        }
        if self.release().is_some_and(|release| !is_valid(release, view.facts)) {
            return Err(Cause::Revoked);
        }
        self.check_members(view, now)?;

        if matches!(self.phase, Phase::Copy) {
            match self.shared.take() {
                Some(result) => result.map_err(|text| Cause::Copy(Some(text)))?,
                None if now.duration_since(self.since) > STEP_MAX => return Err(Cause::Copy(None)),
                None => return Ok(false),
            }
            self.phase = Phase::Apply;
            let members = self.leases.members.values_mut();
            members.filter(|member| member.activates).for_each(|member| member.order(Step::Stage, now));
        }

        self.activate_next(view, now);
        let mut members = self.leases.members.iter();
        Ok(members.all(|(machine, member)| member.step != Step::Stage && self.is_done(machine, member, view)))
    }

    fn is_done(&self, machine: &Machine, member: &Member, view: &View<'_>) -> bool {
        matches!(
            (member.step, self.leases.reached(machine, view)),
            (Step::Hold, Some(Reached::Held))
                | (Step::Stage, Some(Reached::Staged { .. }))
                | (Step::Activate { .. }, Some(Reached::Active))
        )
    }

    /// Leaves out the members that have failed or are gone, or fails the rollout for them.
    fn check_members(&mut self, view: &View<'_>, now: Instant) -> Result<(), Cause> {
        let is_deploy = matches!(self.command, Command::Deploy(_));
        for (machine, member) in &mut self.leases.members {
            if let Some(report) = view.report(machine) {
                member.heard = now;
                member.has_veto = is_deploy && member.activates && report.fault.is_none();
            }
        }

        let mut lost = Vec::new();
        for (machine, member) in &self.leases.members {
            match self.leases.reached(machine, view) {
                Some(Reached::Staged { is_seamless }) => self.is_seamless &= is_seamless,
                Some(Reached::Active) => self.is_proven = true,
                _ => {}
            }
            let Some(cause) = self.trouble(machine, member, view, now) else { continue };

            // Nobody knows how far a migration has come, so no other machine may take it over.
            let is_migrating = matches!(member.step, Step::Activate { migrate: true, .. }) && !self.is_proven;
            if is_migrating || member.has_veto && view.is_ready(machine) {
                return Err(cause);
            }
            if member.activates {
                self.first_loss.get_or_insert(cause);
            }
            lost.push(machine.clone());
        }

        self.leases.members.retain(|machine, _| !lost.contains(machine));
        let has_machine = self.is_unchanged() || self.leases.members.values().any(|member| member.activates);
        self.first_loss.take_if(|_| !has_machine).map_or(Ok(()), Err)
    }

    fn trouble(&self, machine: &Machine, member: &Member, view: &View<'_>, now: Instant) -> Option<Cause> {
        let work_max = if member.has_veto { STEP_MAX } else { self.delay_max(view) };
        let limit = match member.step {
            Step::Activate { watch, .. } => work_max.saturating_add(watch.unwrap_or_default()),
            Step::Stage => work_max,
            Step::Lock | Step::Hold | Step::Unknown => PATIENCE,
        };
        let may_reconnect = view.report(machine).is_none() && now.duration_since(member.heard) < LEASE;

        match self.leases.reached(machine, view) {
            Some(Reached::Failed { fault }) => Some(Cause::Fault(machine.clone(), fault.clone())),
            reached if !view.is_ready(machine) || reached.is_none() && !may_reconnect => {
                Some(Cause::Interrupted(machine.clone()))
            }
            Some(_) if !self.is_done(machine, member, view) && now.duration_since(member.since) > limit => {
                Some(Cause::Timeout(machine.clone()))
            }
            _ => None,
        }
    }

    /// Tells the machines whose turn it is to activate the release.
    fn activate_next(&mut self, view: &View<'_>, now: Instant) {
        let (mut staged, mut active, mut is_switching, mut is_staging) = (Vec::new(), 0, false, false);
        for (machine, member) in &self.leases.members {
            match (member.step, self.is_done(machine, member, view)) {
                (Step::Stage, true) => staged.push((!member.has_veto, machine.clone())),
                (Step::Stage, false) => is_staging |= member.has_veto,
                (Step::Activate { .. }, true) => active += 1,
                (Step::Activate { .. }, false) => is_switching = true,
                _ => {}
            }
        }
        staged.sort();

        let (turns, migrate, watch) = match &self.command {
            _ if self.is_proven && self.is_seamless => (staged.len(), false, None),
            _ if self.is_proven => (usize::from(!is_switching), false, None),
            Command::Deploy(deploy) => {
                let migrate = deploy.code.as_ref().is_some_and(|code| code.migrates) && !self.is_unchanged();
                (usize::from(!is_switching && !is_staging), migrate, deploy.watch)
            }
            Command::Rollback(_) | Command::Delete(_) => (usize::from(!is_switching), false, None),
        };
        for (_, machine) in staged.into_iter().take(turns) {
            if let Some(member) = self.leases.members.get_mut(&machine) {
                member.order(Step::Activate { migrate, watch }, now);
                member.place = u32::try_from(self.touched.len()).ok().filter(|_| !self.is_seamless);
            }
            self.touched.insert(machine.clone());
            self.applying = Progress::Trying { machine, migrate };
        }

        if self.is_proven {
            let total = self.leases.members.values().filter(|member| member.activates).count();
            self.applying = Progress::Spreading { done: active, total };
        }
    }

    /// Waits until all running machines follow the new record, also those that have joined meanwhile.
    fn confirm(&mut self, view: &View<'_>, now: Instant) -> Option<Outcome> {
        // A member that lacks the new record would return to the old release.
        for (_, member) in self.leases.members.iter_mut().filter(|(machine, _)| view.agrees(machine)) {
            member.step = Step::Hold;
        }

        let is_named = |machine| self.release().is_some_and(|release| naming(release, machine).is_some());
        let concerned = view.balancer.roster.keys().filter(|machine| {
            is_named(machine) || view.is_proved(machine) || self.leases.members.contains_key(*machine)
        });
        let machines: Vec<_> = concerned.filter_map(|machine| self.status(machine, view)).collect();

        let is_superseded = view.record().is_none_or(|record| record.rollout != self.id);
        let is_sharing = self.shared.is_none() && now.duration_since(self.since) < PATIENCE;
        let open: Vec<_> = machines.iter().filter(|it| is_pending(it) || serves_wrong_release(it, view)).collect();
        if !is_superseded && (is_sharing || self.is_worth_waiting(open.iter().copied(), view, now)) {
            return None;
        }

        let is_served = self.release().is_none() || machines.iter().any(|status| status.standing == Standing::Serves);
        let is_done = is_served && !is_superseded && open.is_empty();
        let summary = Summary {
            release: self.release().cloned().map(Box::new),
            changed_variables: self.plan.as_ref()?.changed_variables.clone(),
            machines,
            is_shared: self.shared == Some(Ok(())),
            is_superseded,
            is_unchanged: self.is_unchanged(),
        };
        Some(if is_done { Outcome::Done(summary) } else { Outcome::Unconfirmed(summary) })
    }

    /// Returns the machines to the current release. At the end, returns those that are not back.
    fn go_back(&mut self, view: &View<'_>, now: Instant) -> Option<Vec<MachineStatus>> {
        let is_pinned = |member: &Member| matches!(member.step, Step::Activate { .. });
        let has_left = |machine: &&Machine| !self.leases.members.get(*machine).is_some_and(is_pinned);
        let left: Vec<_> = self.touched.iter().filter(has_left).filter_map(|key| self.status(key, view)).collect();

        let mut has_turn =
            self.is_seamless || !self.is_worth_waiting(left.iter().filter(|it| is_pending(it)), view, now);
        for member in self.leases.members.values_mut() {
            if !is_pinned(member) {
                member.step = Step::Hold;
            } else if has_turn {
                (member.step, self.since, has_turn) = (Step::Hold, now, self.is_seamless);
            }
        }

        let mut machines: Vec<_> = self.touched.iter().filter_map(|machine| self.status(machine, view)).collect();
        let pending = machines.iter().filter(|it| is_pending(it));
        if self.leases.members.values().any(is_pinned) || self.is_worth_waiting(pending, view, now) {
            return None;
        }
        machines
            .retain(|status| !matches!(status.standing, Standing::Serves | Standing::Stopped | Standing::AwaitsDeploy));
        Some(machines)
    }

    /// Returns the state of a machine. That of a member counts only after it has seen the end of the rollout.
    fn status(&self, machine: &Machine, view: &View<'_>) -> Option<MachineStatus> {
        if !self.leases.members.contains_key(machine) && !self.touched.contains(machine) {
            return view.status(machine);
        }

        let standing = match self.leases.reached(machine, view) {
            _ if !view.is_ready(machine) => Standing::Down,
            _ if view.report(machine).is_none() => Standing::Silent,
            Some(Reached::Held) | None => return view.status(machine),
            Some(_) => Standing::Changing,
        };
        Some(view.status_with(machine, standing))
    }

    fn is_worth_waiting<'a>(
        &self,
        mut open: impl Iterator<Item = &'a MachineStatus>,
        view: &View<'_>,
        now: Instant,
    ) -> bool {
        open.any(|status| {
            let is_working = view.report(&status.machine).is_some_and(|report| report.is_working);
            now.duration_since(self.since) < if is_working { self.delay_max(view) } else { PATIENCE }
        })
    }
}

/// Whether a running machine has neither followed the record nor given a reason.
fn is_pending(status: &MachineStatus) -> bool {
    matches!(status.standing, Standing::Changing | Standing::Silent)
}

/// Whether a machine has failed to follow the record, and still gets requests for what it ran before.
fn serves_wrong_release(status: &MachineStatus, view: &View<'_>) -> bool {
    let is_in_rotation = |report: &SiteReport| report.installed.release().is_some() && !report.is_withdrawn;
    match status.standing {
        Standing::Failed(_) => view.report(&status.machine).is_some_and(is_in_rotation),
        Standing::NotRemoved(_) => true,
        _ => false,
    }
}
