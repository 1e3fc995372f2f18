//! The promises that the simulation checks. They rest on what the drivers see, not on the state of the cores.

use std::collections::{BTreeMap, BTreeSet};

use super::world::{MACHINES, World};
use crate::rollout::*;
use crate::selector::Match;

/// What has happened so far.
#[derive(Default)]
pub(crate) struct History {
    pub commands: BTreeMap<Id, Command>,
    /// The balancer of each command that has not ended.
    pub open: BTreeMap<Id, usize>,
    pub outcomes: BTreeMap<Id, Outcome>,
    /// The balancers that were restored, and have not learned a record from a machine since.
    pub restored: BTreeSet<usize>,
    pub machines: [Past; MACHINES],
    /// The record that each rollout has written.
    pub committed: BTreeMap<Id, Sealed>,
    pub migrated: BTreeSet<Id>,
    /// The machines that were down during a command, as its balancer saw it.
    pub absent: BTreeSet<(Id, usize)>,
    /// The machines on which a deploy has failed, although they had followed each record.
    vetoes: BTreeSet<(Id, usize)>,
    /// The most machines that have activated a release at the same time.
    pub most_switching: usize,
    /// Whether a change of the cluster key may lower a generation.
    pub may_go_back: bool,
}

/// What has happened on one machine.
#[derive(Default)]
pub(crate) struct Past {
    /// The site that was deployed by hand, until a release has taken it over.
    pub by_hand: Option<Installed>,
    /// The deploys that have begun to activate their release here, in their order.
    trials: Vec<Id>,
    /// The release that a rollout has last staged here.
    staged_on_trial: Option<Id>,
    /// The rollouts whose record the machine has had while it ran their release.
    confirmed: BTreeSet<Id>,
    has_activated: bool,
    /// Whether a rollout has brought the site here, and the machine has not run a current release since.
    is_new: bool,
    /// Whether it has ever failed to follow its record.
    has_failed: bool,
    /// The latest deploy in the machine's record when a user deleted the site, until it is activated again.
    stop: Option<Option<Id>>,
    was_stopped: bool,
}

impl History {
    pub(super) fn forget(&mut self, machine: usize) {
        // What the old machine has confirmed may still be on its way.
        let confirmed = std::mem::take(&mut self.machines[machine].confirmed);
        self.machines[machine] = Past { confirmed, ..Past::default() };
    }
}

impl World {
    #[track_caller]
    fn ensure(&self, holds: bool, promise: &str) {
        assert!(holds, "SCRIMP_TEST_SEED={} at {} ms: {promise}", self.seed, self.time);
    }

    fn record_of(&self, machine: usize) -> Option<&Record> {
        self.hosts[machine].state.as_ref()?.record()
    }

    fn last_deploy_of(&self, machine: usize) -> Option<Id> {
        self.record_of(machine)?.last_deploy()
    }

    fn naming(&self, release: &Release, machine: usize) -> Option<Match> {
        release.code.machines.matches(&self.hosts[machine].machine.identity)
    }

    pub(super) fn note_stop(&mut self, machine: usize) {
        self.count("site deleted by hand");
        let stop = Some(self.last_deploy_of(machine));
        let past = &mut self.history.machines[machine];
        (past.stop, past.was_stopped, past.by_hand) = (stop, true, None);
    }

    pub(super) fn note_failure(&mut self, machine: usize, job: &Job) {
        let past = &mut self.history.machines[machine];
        match job {
            Job::Stage { release, .. } | Job::Activate { release, .. } if past.staged_on_trial == Some(release.id) => {
                if !past.has_failed && past.by_hand.is_none() {
                    self.history.vetoes.insert((release.id, machine));
                }
            }
            _ => past.has_failed = true,
        }
    }

    pub(super) fn note_report(&mut self, machine: usize) {
        let installed = self.installed(machine).release();
        let Some(record) = self.hosts[machine].state.as_ref().and_then(SiteState::record) else { return };
        if record.current().map(|release| release.id) == installed {
            let past = &mut self.history.machines[machine];
            past.confirmed.insert(record.rollout);
            past.is_new &= installed.is_none() || past.was_stopped || self.hosts[machine].job.is_some();
        }
    }

    pub(super) fn note_progress(&mut self, balancer: usize, id: Id, progress: &Progress) {
        let is_alone = !self.history.open.iter().any(|(other, at)| *other != id && *at == balancer);
        if *progress == Progress::Queued && is_alone {
            self.count("waited for another balancer");
        }
    }

    pub(super) fn note_cut_off(&mut self, balancer: usize) {
        let cut: Vec<_> = self.history.open.extract_if(.., |_, at| *at == balancer).collect();
        for (id, _) in cut {
            let is_committed = self.history.committed.contains_key(&id);
            self.count(if is_committed { "cut off after the commit" } else { "cut off before the commit" });
        }
    }

    /// Checks a record that a balancer persists. Returns whether it is new.
    pub(super) fn check_record(&mut self, sealed: &Sealed) -> bool {
        let id = sealed.record().rollout;
        let is_new = self.history.committed.insert(id, sealed.clone()).is_none();
        self.ensure(!is_new || self.history.open.contains_key(&id), "a command that has ended never commits");
        let has_veto = |key| self.history.vetoes.contains(&key) && !self.history.absent.contains(&key);
        self.ensure(!is_new || !(0..MACHINES).any(|machine| has_veto((id, machine))), "a healthy machine has a veto");
        self.ensure(sealed.record().kept.len() <= 5, "a site keeps five releases");
        is_new
    }

    pub(super) fn check_state(&mut self, machine: usize, state: &SiteState) {
        let generation = |record: Option<&Record>| record.map(|record| record.generation);
        let has_grown = generation(state.record()) >= generation(self.record_of(machine));
        self.ensure(has_grown || self.history.may_go_back, "no record goes back");

        let installed = self.installed(machine).release();
        let runs_kept = state.record().is_some_and(|record| record.kept.iter().any(|r| Some(r.id) == installed));
        if runs_kept && self.hosts[machine].job.is_none() && self.history.machines[machine].by_hand.take().is_some() {
            self.count("site by hand taken over");
        }
    }

    pub(super) fn check_job(&mut self, machine: usize, job: &Job) {
        let installed = self.installed(machine).release();
        let History { committed, outcomes, open, .. } = &self.history;
        let is_cut_off = |id| !committed.contains_key(&id) && !outcomes.contains_key(&id) && !open.contains_key(&id);
        if installed.is_some_and(is_cut_off) && !matches!(job, Job::Stage { .. }) {
            self.count("returned without a balancer");
        }

        match job {
            Job::Stage { release, balancer: Some(_) } => {
                self.history.machines[machine].staged_on_trial = Some(release.id);
            }
            Job::Stage { release, balancer: None } => {
                self.history.machines[machine].staged_on_trial.take_if(|id| *id == release.id);
            }
            Job::Activate { release, migrate, .. } => self.check_activation(machine, release, *migrate),
            Job::Remove(removal) => self.check_removal(machine, removal),
            Job::Withdraw => self.count("outdated release withdrawn"),
            Job::Restore => self.count("site by hand restored"),
        }
    }

    fn check_removal(&mut self, machine: usize, removal: &Removal) {
        self.ensure(self.installed(machine).release().is_some(), "only a release is removed");
        let (has_reason, case) = match removal {
            Removal::Deleted(parcel) => {
                (self.history.commands.values().any(|it| *it == Command::Delete(*parcel)), "deleted site removed")
            }
            Removal::Dropped(code) => {
                (code.machines.matches(&self.hosts[machine].machine.identity).is_none(), "site left a dropped machine")
            }
            Removal::Undone => (self.history.machines[machine].is_new, "first deploy undone"),
        };
        self.ensure(has_reason, "only the undoing of a first deploy removes a site without a signature");
        self.count(case);
    }

    fn check_activation(&mut self, machine: usize, release: &Release, migrate: bool) {
        let past = &self.history.machines[machine];
        let is_trial = past.staged_on_trial == Some(release.id);
        let is_deploy = is_trial && !self.history.committed.contains_key(&release.id);
        self.ensure(self.naming(release, machine).is_some(), "only a named machine runs a site");
        self.ensure(is_trial || !migrate, "a latecomer runs no migration");
        if past.by_hand == Some(Installed::ByHand { has_variables: true }) {
            self.ensure(release.variables.is_some(), "a takeover loses no variables");
        }

        if !is_trial {
            let is_first = self.naming(release, machine) == Some(Match::Exact) && !past.has_activated;
            self.ensure(!is_first, "an exact name gets its first release from a deploy");
            self.ensure(past.stop != Some(self.last_deploy_of(machine)), "a stop lasts until the next deploy");
            self.ensure(self.history.committed.contains_key(&release.id), "only a trial runs an uncommitted release");
            self.count("latecomer followed");
        }
        if migrate {
            let is_first = self.history.migrated.insert(release.id);
            self.ensure(is_first, "no deploy runs its migration twice");
        } else if is_deploy && matches!(&self.history.commands[&release.id], Command::Deploy(d) if d.code.is_some()) {
            self.ensure(self.history.migrated.contains(&release.id), "the migration comes first");
        }

        let switching = self.hosts.iter().filter(|host| matches!(host.job, Some(Job::Activate { .. }))).count();
        self.history.most_switching = self.history.most_switching.max(switching + 1);
        let is_empty = self.installed(machine).release().is_none();
        let is_current = self.record_of(machine).and_then(Record::current).is_some_and(|it| it.id == release.id);
        if is_trial && is_empty && is_current {
            self.count("unchanged deploy reached a machine");
        }

        let past = &mut self.history.machines[machine];
        past.has_activated = true;
        past.is_new |= is_trial && is_empty;
        past.trials.extend(is_deploy.then_some(release.id));
    }

    pub(super) fn check_outcome(&mut self, balancer: usize, id: Id, outcome: Outcome) {
        self.history.open.remove(&id);
        let is_committed = self.history.committed.contains_key(&id);
        self.ensure(
            is_committed == matches!(outcome, Outcome::Done(_) | Outcome::Unconfirmed(_)),
            "a failure never commits",
        );

        match &outcome {
            Outcome::Done(summary) => self.check_success(balancer, id, summary),
            Outcome::Refused(_) => {
                self.ensure(
                    !self.history.machines.iter().any(|past| past.trials.contains(&id)),
                    "a refusal changes nothing",
                );
            }
            Outcome::Failed { not_back, .. } => {
                for (machine, host) in self.hosts.iter().enumerate() {
                    let is_listed = not_back.iter().any(|status| status.machine == host.machine);
                    let is_back = self.installed(machine).release() != Some(id);
                    self.ensure(is_back || is_listed, "after a failure, a machine is back or listed");
                }
            }
            Outcome::Unconfirmed(_) => {}
        }

        self.count(match (&self.history.commands[&id], &outcome) {
            (Command::Deploy(_), Outcome::Done(summary)) if summary.is_unchanged => "deploy: unchanged",
            (Command::Deploy(_), Outcome::Done(_)) => "deploy: done",
            (Command::Rollback(_), Outcome::Done(_)) => "rollback: done",
            (Command::Delete(_), Outcome::Done(_)) => "delete: done",
            (_, Outcome::Unconfirmed(_)) => "committed, but not confirmed",
            (_, Outcome::Refused(Refusal::Silent(_))) => "refused for a silent machine",
            (_, Outcome::Refused(_)) => "refused",
            (_, Outcome::Failed { cause: Cause::Superseded, .. }) => "superseded",
            (_, Outcome::Failed { cause: Cause::Copy(_), .. }) => "copy failed",
            (Command::Deploy(_), Outcome::Failed { cause: Cause::Fault(..), .. }) => "deploy: failed on a machine",
            (Command::Deploy(_), Outcome::Failed { .. }) => "deploy: interrupted",
            (_, Outcome::Failed { .. }) => "rollback: failed on all machines",
        });
        self.history.outcomes.insert(id, outcome);
    }

    /// Checks that each running machine serves the release. A message takes time, so it may have moved on since.
    fn check_success(&mut self, balancer: usize, id: Id, summary: &Summary) {
        let Some(release) = &summary.release else { return };
        let mut serving = 0;

        for machine in (0..MACHINES).filter(|machine| self.naming(release, *machine).is_some()).collect::<Vec<_>>() {
            let status = summary.machines.iter().find(|status| status.machine == self.hosts[machine].machine);
            let is_running = self.nodes[balancer].roster[machine] == Presence::Ready;
            match status.map(|status| &status.standing) {
                _ if !is_running => self.count("done without a machine that is down"),
                Some(Standing::Failed(_)) => self.count("done without a machine that has no veto"),
                Some(Standing::Stopped | Standing::AwaitsDeploy) => self.count("done without a machine that waits"),
                Some(Standing::Forbidden) => {}
                _ => {
                    let has_served = self.history.machines[machine].confirmed.contains(&id);
                    self.ensure(has_served, "after status 0, each running machine serves the release");
                    serving += 1;
                }
            }
        }
        self.ensure(serving > 0, "after status 0, a machine serves the release");
    }

    /// Checks that the machines have returned to their records, some time after the last balancer has died.
    pub(super) fn check_no_trial_is_left(&self) {
        for machine in (0..MACHINES).filter(|machine| self.hosts[*machine].core.is_some()) {
            let Some(installed) = self.installed(machine).release() else { continue };
            let record = self.record_of(machine);
            let current = record.and_then(Record::current);
            let lacks_parcel =
                record.into_iter().flat_map(Record::parcels).any(|p| !self.hosts[machine].local.parcels.contains(&p));
            let is_unable = lacks_parcel || current.is_some_and(|release| !self.can_run(release, machine));
            self.ensure(current.is_some_and(|release| release.id == installed) || is_unable, "a lease ends");
        }
    }

    fn can_run(&self, release: &Release, machine: usize) -> bool {
        let needs_variables = self.history.machines[machine].by_hand == Some(Installed::ByHand { has_variables: true });
        !self.breaks(release, machine).contains(&true) && (release.variables.is_some() || !needs_variables)
    }

    /// Checks that all machines follow one record, some time after the last fault.
    pub(crate) fn check_end(&mut self) {
        let alive: Vec<_> = self.nodes.iter().filter(|node| node.core.is_some()).collect();
        let disk = alive[0].disk.clone();
        self.ensure(alive.iter().all(|node| node.disk.record == disk.record), "all balancers have one record");
        let record = disk.record.as_ref().map(Sealed::record);
        let current = record.and_then(Record::current);
        let needed = current.into_iter().flat_map(Release::parcels).chain(record.and_then(|record| record.deletion));
        if !needed.into_iter().all(|parcel| disk.has(parcel)) {
            return self.count("all copies of a parcel lost");
        }

        let serves = |machine| {
            !self.is_withdrawn(machine) && current.is_some_and(|it| self.installed(machine).release() == Some(it.id))
        };
        for machine in 0..MACHINES {
            let (past, installed) = (&self.history.machines[machine], self.installed(machine));
            let named = current.and_then(|release| self.naming(release, machine));
            let is_able = current.is_some_and(|release| self.can_run(release, machine));
            let has_served = past.trials.iter().any(|id| past.confirmed.contains(id));
            let may_wait = past.was_stopped || named == Some(Match::Exact) && !has_served;

            if installed.release().is_some() {
                let is_last_resort = !is_able && (self.is_withdrawn(machine) || !(0..MACHINES).any(serves));
                self.ensure(named.is_some() && (serves(machine) || is_last_resort), "all end with the same release");
            } else {
                self.ensure(named.is_none() || !is_able || may_wait, "each named machine ends with the release");
                self.ensure(past.by_hand.is_none_or(|by_hand| by_hand == installed), "a site by hand is not lost");
            }
            self.check_order(past, record);
        }

        if !self.hosts.iter().filter_map(|host| host.core.as_ref()).any(Applier::needs_ticks) {
            self.run(30_000);
            let last_message = self.last_message;
            self.run(30_000);
            self.ensure(self.last_message == last_message, "an idle cluster is quiet");
        }
    }

    /// Checks that no deploy outranks a later one on the same machine, and that a success is not forgotten.
    fn check_order(&self, past: &Past, last: Option<&Record>) {
        let records = past.trials.iter().filter_map(|id| self.history.committed.get(id));
        let generations: Vec<_> = records.map(|sealed| sealed.record().generation).collect();
        self.ensure(generations.is_sorted_by(|a, b| a < b), "a later deploy on the same machine wins");

        for id in past.trials.iter().filter(|id| past.confirmed.contains(id)) {
            let generation = self.history.committed[id].record().generation;
            self.ensure(last.is_some_and(|last| last.generation >= generation), "a success is not rolled back");
        }
    }
}
