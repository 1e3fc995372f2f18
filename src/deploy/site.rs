//! Compares two versions of a site, and finds the safest order in which to restart its programs.
//!
//! Programs with port `auto` that serve visitors take over together. The others follow the order of the site's file.
//! Workers come last: an old worker stops before its new one starts, which should only happen once the other programs
//! have succeeded.
//!
//! This module does no I/O.

use std::collections::BTreeSet;

use scrimp_model::deploy::DEPLOY_APPS_MAX;
use scrimp_model::name::{AppName, ProgramName};
use scrimp_model::worker::ProgramKind;

/// Programs that take over together, or not at all.
pub type Cohort = Vec<ProgramName>;

/// One version of a site, as far as it decides the order of a deploy.
#[derive(Debug, Clone, Default)]
pub struct Site {
    programs: Vec<Program>,
    apps: Vec<App>,
}

/// A program of a [`Site`].
#[derive(Debug, Clone)]
pub struct Program {
    /// The name of the program.
    pub name: ProgramName,
    /// The kind of the program in this version.
    pub kind: ProgramKind,
}

/// An application of a [`Site`].
#[derive(Debug, Clone)]
pub struct App {
    /// The name of the application.
    pub name: AppName,
    /// The program that serves it, if scrimp runs one.
    pub program: Option<ProgramName>,
    /// Whether each new program gets another port.
    pub has_auto_port: bool,
    /// Whether only one process may serve it.
    pub is_database: bool,
    /// Whether only other programs connect to it.
    pub is_internal: bool,
}

impl Site {
    /// Creates a site from its `programs`, in the order of its file. `apps` may include those of other sites.
    #[must_use]
    pub fn new(mut programs: Vec<Program>, apps: Vec<App>) -> Self {
        programs.sort_by_key(|program| program.kind == ProgramKind::Worker);
        Self { programs, apps }
    }

    /// Returns the programs, with the workers last.
    #[must_use]
    pub fn programs(&self) -> &[Program] {
        &self.programs
    }

    fn kind_of(&self, name: &ProgramName) -> Option<ProgramKind> {
        self.programs.iter().find(|program| program.name == *name).map(|program| program.kind)
    }

    fn apps_of<'a>(&'a self, program: &'a Program) -> impl Iterator<Item = &'a App> {
        self.apps.iter().filter(|app| app.program.as_ref() == Some(&program.name))
    }
}

/// What a machine runs, and what it is to run.
#[derive(Debug, Clone, Default)]
pub struct Comparison {
    /// The programs and applications that the machine has now.
    pub running: Site,
    /// The new version in a deploy, and the old one in a rollback.
    pub wanted: Site,
    /// The programs of `wanted` that do not run yet, or not with its settings.
    pub outdated: BTreeSet<ProgramName>,
}

impl Comparison {
    /// Returns the restarts of a deploy, in their order. `is_watched` says whether it has `--watch`.
    #[must_use]
    pub fn restarts(&self, is_watched: bool) -> Vec<Cohort> {
        // Start a new internal application first, because the pages of the other programs may need it.
        let mut programs: Vec<&Program> = self.wanted.programs.iter().collect();
        programs.sort_by_key(|program| self.is_running(program) || !self.is_internal(program));

        // Balancers can watch only a limited number of applications at once.
        self.cohorts(programs, if is_watched { DEPLOY_APPS_MAX } else { usize::MAX })
    }

    /// Returns the restarts of a rollback, in their order. Leaves out the programs that the deploy has removed.
    pub(crate) fn restores(&self) -> Vec<Cohort> {
        // Go in reverse. The program that has failed then comes first, which matters if it is down.
        let mut programs: Vec<&Program> = self.wanted.programs.iter().rev().collect();
        programs.retain(|program| self.is_running(program));
        programs.sort_by_key(|program| program.kind == ProgramKind::Worker);

        self.cohorts(programs, usize::MAX)
    }

    /// Returns the applications of the wanted programs that the machine lacks.
    #[must_use]
    pub fn apps_of_missing_programs(&self) -> Vec<AppName> {
        let missing = self.wanted.programs.iter().filter(|program| !self.is_running(program));
        missing.flat_map(|program| self.wanted.apps_of(program)).map(|app| app.name.clone()).collect()
    }

    /// Returns the removed applications whose program scrimp does not run. The others drain when their program stops.
    pub(crate) fn apps_to_drain(&self) -> Vec<AppName> {
        let is_removed = |old: &&App| self.wanted.apps.iter().all(|app| app.name != old.name);
        let without_program = self.running.apps.iter().filter(|app| app.program.is_none());
        without_program.filter(is_removed).map(|app| app.name.clone()).collect()
    }

    /// Divides the outdated `programs` into cohorts. Those that can share one do so, up to `apps_max` applications.
    fn cohorts(&self, programs: Vec<&Program>, apps_max: usize) -> Vec<Cohort> {
        let mut cohorts: Vec<Cohort> = Vec::new();
        let mut shared: Option<usize> = None;
        let mut shared_apps = 0;

        for program in programs.into_iter().filter(|program| self.outdated.contains(&program.name)) {
            let name = program.name.clone();
            if !self.can_share_cohort(program) {
                cohorts.push(vec![name]);
                continue;
            }

            let apps = self.wanted.apps_of(program).count();
            let has_room = shared_apps + apps <= apps_max;
            if let Some(cohort) = shared.filter(|_| has_room).and_then(|at| cohorts.get_mut(at)) {
                cohort.push(name);
                shared_apps += apps;
            } else {
                shared = Some(cohorts.len());
                shared_apps = apps;
                cohorts.push(vec![name]);
            }
        }
        cohorts
    }

    /// Returns whether `program` serves visitors, and its old and new process can run at the same time.
    fn can_share_cohort(&self, program: &Program) -> bool {
        let serves_visitors = program.kind == ProgramKind::Server && !self.is_internal(program);
        let was_worker = self.running.kind_of(&program.name) == Some(ProgramKind::Worker);
        let mut apps = self.running.apps_of(program).chain(self.wanted.apps_of(program));

        serves_visitors && !was_worker && apps.all(|app| app.has_auto_port && !app.is_database)
    }

    fn is_running(&self, program: &Program) -> bool {
        self.running.kind_of(&program.name).is_some()
    }

    fn is_internal(&self, program: &Program) -> bool {
        program.kind == ProgramKind::Server && self.wanted.apps_of(program).all(|app| app.is_internal)
    }
}
