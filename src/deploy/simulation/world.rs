//! A machine without processes. It executes the actions of all four plans, as their drivers do.
//!
//! The programs of a cohort restart one after the other here. That only leaves more for a rollback to do.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use scrimp_model::name::ProgramName;

use super::sites::{Shape, Spec};
use crate::conclude::Ending;
use crate::restart::Purpose;
use crate::site::Comparison;
use crate::{apply, command, conclude, restart};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    Old,
    New,
}

/// When an action fails. A lost reply is an example of a failure after the effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Timing {
    BeforeEffect,
    AfterEffect,
}

/// The error of an action that the test has failed.
#[derive(Debug)]
pub(super) struct Injected;

#[derive(Debug, Clone, Copy)]
pub(super) struct Setup {
    pub(super) has_backend: bool,
    pub(super) has_balancer: bool,
    pub(super) has_migration: bool,
    pub(super) is_watched: bool,
}

/// The state of a program's supervisor.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Supervised {
    settings: Release,
    /// The shape that the offer has. A program that a deploy adds has no applications yet.
    shape: Shape,
    /// The process that gets the requests or the jobs.
    current: Option<Release>,
    /// The new process before a switch, and the old one after it.
    other: Option<(Release, Shape)>,
    is_paused: bool,
    has_failed_trial: bool,
}

impl Supervised {
    fn running(release: Release, shape: Shape) -> Self {
        Self {
            settings: release,
            shape,
            current: Some(release),
            other: None,
            is_paused: false,
            has_failed_trial: false,
        }
    }

    fn swap_processes(&mut self) {
        let previous = self.current.map(|release| (release, self.shape));
        self.current = self.other.map(|(release, _)| release);
        self.shape = self.other.map_or(self.shape, |(_, shape)| shape);
        self.other = previous;
    }

    /// Executes `action` for a restart that leads to `release` with `shape`.
    fn execute(&mut self, action: restart::Action, release: Release, shape: Shape) {
        use restart::Action::*;

        match action {
            StartAlongside => {
                let can_overlap = shape == Shape::Auto && (self.current.is_none() || self.shape == Shape::Auto);
                assert!(can_overlap, "a second process of {self:?}");
                self.other = Some((release, shape));
            }
            Switch => self.swap_processes(),
            SwitchBack => {
                self.swap_processes();
                self.other = None;
            }
            RetireOld | Discard => self.other = None,
            Pause => self.is_paused = true,
            Undrain | Resume => self.is_paused = false,
            StopOld => {
                assert!(self.is_paused || self.shape == Shape::Worker, "stopped without a drain: {self:?}");
                self.current = None;
            }
            StartInPlace => {
                assert_eq!(self.current, None, "a second process");
                self.current = Some(release);
                self.shape = shape;
            }
            RecordPages | CompareResponses | ChoosePorts => {}
            TrialAlongside | CheckInPlace | TrialInPlace | TrialOfWorker => {}
        }
    }

    /// Executes `action`, which fails at `timing`. Returns the event that the driver would report.
    fn fail(
        &mut self,
        action: restart::Action,
        timing: Timing,
        release: Release,
        shape: Shape,
    ) -> restart::Event<Injected> {
        use restart::Action::*;

        // The driver always completes these two.
        if timing == Timing::AfterEffect || matches!(action, Switch | RetireOld) {
            self.execute(action, release, shape);
        }

        // An early failure of a check is an exit of the new program. In a late one, the old program cannot help.
        match (action, timing) {
            (Undrain | CheckInPlace | TrialInPlace | TrialOfWorker, Timing::BeforeEffect) => self.current = None,
            (TrialAlongside | Undrain | CheckInPlace | TrialInPlace, Timing::AfterEffect) => {
                return restart::Event::FailedForGood(Injected);
            }
            (TrialAlongside, _) if self.other.is_none() => return restart::Event::FailedForGood(Injected),
            _ => {}
        }
        restart::Event::Failed(Injected)
    }
}

#[derive(Debug, Clone)]
pub(super) struct World {
    setup: Setup,
    old: Spec,
    new: Spec,

    pub(super) file: Release,
    balancer: Release,
    /// The configuration that the backend has adopted.
    in_use: Release,
    /// The settings that the backend has applied.
    settings: Release,
    file_servers: Release,
    /// The release whose deletions the balancers know.
    deletions: Release,
    programs: BTreeMap<ProgramName, Supervised>,
    /// Whether the ports or files of both releases are available.
    has_both_releases: bool,
    is_draining: bool,
    /// Whether a signal waits for an action that it may cancel.
    pub(super) has_signal: bool,
    /// The undos of the executed actions of [`apply`], until they run.
    pending_undos: Vec<conclude::Action>,

    /// The actions of the last command, each after the name of its plan.
    pub(super) actions: Vec<String>,
    /// The actions to fail, by their position in `actions`.
    faults: Vec<(usize, Timing)>,
}

impl World {
    /// Returns a machine that runs `old`, and is to get `new`.
    pub(super) fn new(setup: Setup, old: &Spec, new: &Spec) -> Self {
        Self {
            setup,
            old: old.clone(),
            new: new.clone(),
            file: Release::Old,
            balancer: Release::Old,
            in_use: Release::Old,
            settings: Release::Old,
            file_servers: Release::Old,
            deletions: Release::Old,
            programs: running(old, Release::Old),
            has_both_releases: false,
            is_draining: false,
            has_signal: false,
            pending_undos: Vec::new(),
            actions: Vec::new(),
            faults: Vec::new(),
        }
    }

    /// Asserts that `release` is saved, and that it alone serves on the backend.
    pub(super) fn assert_serves(&self, release: Release) {
        assert_eq!(self.file, release, "{self:#?}");
        assert!(!self.setup.has_backend || self.backend_serves(release), "not only {release:?} serves: {self:#?}");
    }

    /// Like [`Self::assert_serves`], and asserts that nothing is left of the other release.
    pub(super) fn assert_whole(&self, release: Release) {
        self.assert_serves(release);

        let is_adopted = self.in_use == release && self.deletions == release && !self.has_both_releases;
        assert!(!self.setup.has_backend || is_adopted, "the backend has not adopted {release:?}: {self:#?}");
        assert!(!self.setup.has_balancer || self.balancer == release, "the balancer lacks {release:?}: {self:#?}");
    }

    /// Returns the release of the process that gets the requests or the jobs of the program `name`.
    pub(super) fn process_of(&self, name: &ProgramName) -> Option<Release> {
        self.programs[name].current
    }

    fn backend_serves(&self, release: Release) -> bool {
        let has_programs = self.programs == running(self.spec(release), release);
        has_programs && self.settings == release && self.file_servers == release && !self.is_draining
    }

    fn spec(&self, release: Release) -> &Spec {
        if release == Release::Old { &self.old } else { &self.new }
    }

    /// Records an action, and returns when it is to fail.
    fn begin(&mut self, plan: &str, action: &impl Debug) -> Option<Timing> {
        let position = self.actions.len();
        self.actions.push(format!("{plan} {action:?}"));
        self.faults.iter().find(|(at, _)| *at == position).map(|(_, timing)| *timing)
    }

    /// Runs the command that deploys the new release.
    pub(super) fn run(&mut self, faults: &[(usize, Timing)]) -> command::Outcome<Injected> {
        use command::{Action, Event};

        self.actions.clear();
        self.pending_undos.clear();
        self.faults = faults.to_vec();
        let Setup { has_backend, has_balancer, has_migration, .. } = self.setup;
        let is_saved = self.file == Release::New;

        let mut machine = command::Machine::new(command::Facts { has_backend, has_balancer, has_migration, is_saved });
        while let Some(action) = machine.next_action() {
            let fault = self.begin("command", &action);
            let is_early = fault == Some(Timing::BeforeEffect);
            let is_interrupted = action.is_interruptible() && std::mem::take(&mut self.has_signal);
            let has_failed = is_early || is_interrupted || self.execute_for_command(action).is_err() || fault.is_some();

            machine.handle(match action {
                Action::Prepare | Action::TryBalancer if is_early => Event::Refused(Injected),
                _ if has_failed => Event::Failed { error: Injected, is_file_replaced: self.file == Release::New },
                Action::Prepare if self.backend_serves(Release::New) => Event::Unchanged,
                _ => Event::Done,
            });
        }

        let outcome = machine.outcome();
        let is_undone = matches!(outcome, command::Outcome::Undone(_));
        assert!(!is_undone || self.pending_undos.is_empty(), "the rollback lacks an undo: {self:#?}");
        outcome
    }

    /// Runs `scrimp restart` for the program `name`, whose files are those of the new release.
    pub(super) fn run_restart(&mut self, name: &ProgramName, faults: &[(usize, Timing)]) -> restart::Outcome<Injected> {
        self.actions.clear();
        self.faults = faults.to_vec();
        self.restart(name, Release::New, Purpose::Restart)
    }

    fn execute_for_command(&mut self, action: command::Action) -> Result<(), Injected> {
        use command::Action::*;

        match action {
            Prepare => self.has_both_releases = true,
            DryRun | Migrate => assert!(self.backend_serves(Release::Old), "{action:?} comes too late: {self:#?}"),
            CheckSignals | SkipMigration => {}
            Apply => return self.apply(),
            Save => self.file = Release::New,
            RestoreFile => self.file = Release::Old,
            Finish | FinishAnyway => return self.conclude(Ending::Finish),
            RollBack => return self.conclude(Ending::RollBack),
            UpdateBalancer | TryBalancer | RestoreBalancer => self.balancer = self.file,
        }
        Ok(())
    }

    fn apply(&mut self) -> Result<(), Injected> {
        use apply::{Action, Event};

        let mut machine = apply::Machine::new(self.setup.is_watched);
        while let Some(action) = machine.next_action() {
            self.pending_undos.extend_from_slice(action.undo());

            // The driver always completes `Resume`.
            let fault = self.begin("apply", &action);
            let is_early = fault == Some(Timing::BeforeEffect) && !matches!(action, Action::Resume(_));
            let has_failed = is_early || self.execute_for_apply(&action).is_err() || fault.is_some();

            machine.handle(match action {
                _ if has_failed => Event::Failed(Injected),
                Action::Compare => Event::Compared(self.compare(Release::New)),
                _ => Event::Done,
            });
        }
        machine.outcome()
    }

    fn execute_for_apply(&mut self, action: &apply::Action) -> Result<(), Injected> {
        use apply::Action::*;

        match action {
            AnnounceDeletions => self.deletions = Release::New,
            Begin => self.has_both_releases = true,
            Restart(cohort) => return self.restart_cohort(cohort, Release::New, Purpose::Deploy),
            ReplaceFiles => self.file_servers = Release::New,
            Drain(_) => {
                assert_eq!(self.deletions, Release::New, "the balancers would report an outage");
                self.is_draining = true;
            }
            ApplySettings => {
                let removes_app = self.old.others.iter().any(|name| !self.new.others.contains(name));
                assert!(self.is_draining || !removes_app, "removed without a drain: {self:#?}");
                self.apply_settings(Release::New);
            }
            Resume(_) => self.is_draining = false,
            WaitForPrograms | Compare | RepeatSmokeTest | TestPages | WaitUntilHealthy | Confirm | CheckRefusals => {}
        }
        Ok(())
    }

    fn conclude(&mut self, ending: Ending) -> Result<(), Injected> {
        use apply::Event;
        use conclude::Action;

        let mut machine = conclude::Machine::new(ending);
        while let Some(action) = machine.next_action() {
            self.pending_undos.retain(|undo| *undo != action);

            let fault = self.begin("conclude", &action);
            let is_early = fault == Some(Timing::BeforeEffect);
            let has_failed = is_early || self.execute_for_conclude(&action).is_err() || fault.is_some();

            machine.handle(match action {
                _ if has_failed => Event::Failed(Injected),
                Action::Compare => Event::Compared(self.compare(self.in_use)),
                _ => Event::Done,
            });
        }
        machine.outcome().map_err(|_| Injected)
    }

    fn execute_for_conclude(&mut self, action: &conclude::Action) -> Result<(), Injected> {
        use conclude::Action::*;

        match action {
            AdoptSaved => (self.in_use, self.deletions) = (self.file, self.file),
            RestoreDeletions => self.deletions = Release::Old,
            Restart(cohort) => return self.restart_cohort(cohort, self.in_use, Purpose::Rollback),
            ReplaceFiles => self.file_servers = self.in_use,
            ApplySettings => {
                self.apply_settings(self.in_use);
                self.has_both_releases = false;
            }
            WaitForPrograms | Compare | KeepSettings | WaitUntilStarted | ConfirmRollback => {}
        }
        Ok(())
    }

    fn compare(&self, release: Release) -> Comparison {
        let wanted = self.spec(release);
        let programs = self.programs.iter().map(|(name, program)| (name.clone(), program.shape)).collect();
        let running = Spec { programs, others: self.spec(self.settings).others.clone() };

        let is_up_to_date = |name: &ProgramName| {
            self.programs.get(name).is_some_and(|program| program.settings == release && !program.has_failed_trial)
        };
        let outdated = wanted.programs.iter().map(|(name, _)| name.clone()).filter(|name| !is_up_to_date(name));
        Comparison { running: running.describe(), wanted: wanted.describe(), outdated: outdated.collect() }
    }

    /// Applies `release` like a reload, which starts and stops programs, but replaces none.
    fn apply_settings(&mut self, release: Release) {
        let wanted = running(self.spec(release), release);
        self.programs.retain(|name, _| wanted.contains_key(name));
        for (name, program) in wanted {
            self.programs.entry(name).or_insert(program);
        }
        self.settings = release;

        let runs_other_release =
            self.programs.values().any(|program| program.current.is_some_and(|own| own != release));
        assert!(!runs_other_release && self.file_servers == release, "the rules of another release: {self:#?}");
    }

    fn restart_cohort(&mut self, cohort: &[ProgramName], release: Release, purpose: Purpose) -> Result<(), Injected> {
        cohort.iter().try_for_each(|name| match self.restart(name, release, purpose) {
            restart::Outcome::Succeeded => Ok(()),
            _ => Err(Injected),
        })
    }

    fn restart(&mut self, name: &ProgramName, release: Release, purpose: Purpose) -> restart::Outcome<Injected> {
        let shape = self.spec(release).shape_of(name).unwrap();
        let added = Supervised { current: None, ..Supervised::running(release, Shape::Worker) };
        let mut program = self.programs.remove(name).unwrap_or(added);
        let old_process = program.current;

        let facts = restart::Facts {
            old: program.shape.version(),
            new: shape.version(),
            is_running: old_process.is_some(),
            holds_fixed_address: old_process.is_some() && program.shape == Shape::Fixed,
        };
        let watch = (self.setup.is_watched && purpose != Purpose::Rollback).then_some(Duration::from_secs(1));
        let mut machine = restart::Machine::new(restart::Plan::new(purpose, &facts, watch).unwrap());
        while let Some(action) = machine.next_action() {
            match self.begin("restart", &action) {
                Some(timing) => machine.handle(program.fail(action, timing, release, shape)),
                None => {
                    program.execute(action, release, shape);
                    machine.handle(restart::Event::Done);
                }
            }
        }

        let outcome = machine.outcome();
        let has_succeeded = matches!(outcome, restart::Outcome::Succeeded);
        if matches!(outcome, restart::Outcome::Discarded(_) | restart::Outcome::RolledBack(_)) {
            assert_eq!(program.current, old_process, "{outcome:?}");
        }
        assert!(program.other.is_none() && !program.is_paused, "{name} is left as {program:?}: {self:#?}");

        if has_succeeded {
            program.settings = release;
        }
        if has_succeeded || program.current != old_process {
            program.has_failed_trial = !has_succeeded;
        }
        self.programs.insert(name.clone(), program);
        outcome
    }
}

/// Returns the programs of `spec`, each with one process of `release`.
fn running(spec: &Spec, release: Release) -> BTreeMap<ProgramName, Supervised> {
    spec.programs.iter().map(|(name, shape)| (name.clone(), Supervised::running(release, *shape))).collect()
}
