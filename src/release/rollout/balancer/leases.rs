//! Gets the leases of a rollout from its machines, without a deadlock. This module does no I/O.
//!
//! A rollout asks all machines at once. If another has the lease of one, it gives up all machines after that one, and
//! waits. So it never waits for a machine while it has a later one, and no cycle can form.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::plan::activates;
use super::view::{View, is_for};
use crate::rollout::command::{Command, Machine, Progress, Refusal};
use crate::rollout::message::{Lease, Reached, Step};
use crate::rollout::record::{Id, Release};

/// Time that a rollout waits for a machine to respond. It is longer than the lease of a dead balancer.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// The same for a machine without a veto, which should not delay a rollback much.
const SHORT_PATIENCE: Duration = Duration::from_secs(15);

/// A machine on which a rollout has a claim.
#[derive(Debug)]
pub(super) struct Member {
    pub ticket: u64,
    pub step: Step,
    /// When it got this step.
    pub since: Instant,
    /// When it last had a session.
    pub heard: Instant,
    /// Whether it activates the release. The others are locked because they have the site.
    pub activates: bool,
    /// Whether its failure ends the rollout.
    pub has_veto: bool,
    /// The value of [`Claim::place`](crate::rollout::message::Claim::place).
    pub place: Option<u32>,
    /// The number of its lines of output that the user has got.
    printed: u64,
}

impl Member {
    pub(super) fn order(&mut self, step: Step, now: Instant) {
        (self.step, self.since) = (step, now);
    }

    /// Returns the lease that `machine` reports for this claim of `rollout`.
    fn lease<'a>(&self, rollout: Id, machine: &Machine, view: &View<'a>) -> Option<&'a Lease> {
        view.report(machine)?.lease.as_ref().filter(|lease| (lease.rollout, lease.ticket) == (rollout, self.ticket))
    }
}

/// The claims of one rollout.
#[derive(Debug)]
pub(super) struct Leases {
    rollout: Id,
    pub members: BTreeMap<Machine, Member>,
    /// Whether the rollout waits for another one.
    pub is_blocked: bool,
    /// The machines without a veto that have not granted a lease in time.
    skipped: BTreeSet<Machine>,
    tickets: u64,
}

impl Leases {
    pub(super) fn new(rollout: Id) -> Self {
        Self { rollout, members: BTreeMap::new(), is_blocked: true, skipped: BTreeSet::new(), tickets: 0 }
    }

    /// Returns how far a member has come, or `None` if it does not report its lease.
    pub(super) fn reached<'a>(&self, machine: &Machine, view: &View<'a>) -> Option<&'a Reached> {
        Some(&self.members.get(machine)?.lease(self.rollout, machine, view)?.reached)
    }

    /// Returns what the members have printed since the last call.
    pub(super) fn new_output(&mut self, view: &View<'_>) -> Vec<Progress> {
        let mut output = Vec::new();
        for (machine, member) in &mut self.members {
            let Some(lease) = member.lease(self.rollout, machine, view) else { continue };
            let lines = lease.output.after(member.printed);
            member.printed = lease.output.count;
            if !lines.is_empty() {
                output.push(Progress::Output { machine: machine.clone(), lines });
            }
        }
        output
    }

    fn is_taken(&self, machine: &Machine, view: &View<'_>) -> bool {
        view.report(machine).and_then(|report| report.lease.as_ref()).is_some_and(|lease| lease.rollout != self.rollout)
    }

    /// Claims the machines that a change to `target` involves. Returns whether it has all their leases.
    pub(super) fn acquire(
        &mut self,
        command: &Command,
        target: Option<&Release>,
        view: &View<'_>,
        now: Instant,
    ) -> Result<bool, Refusal> {
        let involved =
            view.ready().filter(|machine| !self.skipped.contains(*machine) && involves(machine, target, view));
        let involved: Vec<_> = involved.collect();
        let taken = involved.iter().filter(|machine| self.is_taken(machine, view)).count();
        self.is_blocked = taken > 0;

        let mut earlier = std::mem::take(&mut self.members);
        for &machine in &involved {
            let mut member = earlier.remove(machine).unwrap_or_else(|| self.new_member(now));
            member.activates = target.is_some_and(|release| activates(command, release, machine, view));
            member.has_veto = member.activates && matches!(command, Command::Deploy(_));
            member.heard = now;

            // The word of a single machine without a veto does not make a rollout wait for long.
            let is_taken = self.is_taken(machine, view);
            if is_taken && (member.has_veto || taken > 1 || involved.len() == 1) {
                member.since = now;
            }
            self.members.insert(machine.clone(), member);
            if is_taken {
                break;
            }
        }
        self.check(view, now)
    }

    fn new_member(&mut self, now: Instant) -> Member {
        self.tickets += 1;
        Member {
            ticket: self.tickets,
            step: Step::Lock,
            since: now,
            heard: now,
            activates: false,
            has_veto: false,
            place: None,
            printed: 0,
        }
    }

    /// Gives up on the members that take too long. Returns whether all have granted their lease.
    fn check(&mut self, view: &View<'_>, now: Instant) -> Result<bool, Refusal> {
        let (granted, pending): (Vec<_>, Vec<_>) =
            self.members.keys().cloned().partition(|machine| self.reached(machine, view).is_some());
        for machine in granted {
            self.members.entry(machine).and_modify(|member| member.since = now);
        }

        for machine in &pending {
            let member = &self.members[machine];
            let patience = if member.has_veto || self.is_taken(machine, view) { PATIENCE } else { SHORT_PATIENCE };
            if now.duration_since(member.since) < patience {
                continue;
            }
            if member.has_veto {
                return Err(Refusal::Silent(machine.clone()));
            }
            self.skipped.insert(machine.clone());
        }
        Ok(pending.is_empty())
    }
}

/// Whether a machine has the site, should have it, or will.
fn involves(machine: &Machine, target: Option<&Release>, view: &View<'_>) -> bool {
    let has_site =
        view.report(machine).is_some_and(|report| report.lease.is_some() || report.installed.release().is_some());
    target.into_iter().chain(view.current()).any(|release| is_for(release, machine, view.facts))
        || has_site && (view.is_proved(machine) || view.record().is_none())
}
