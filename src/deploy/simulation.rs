//! Runs whole deploys on a simulated machine, and fails each of their actions in turn.

mod sites;
mod world;

use std::collections::BTreeSet;

use sites::{Shape, Spec};
use world::{Injected, Release, Setup, Timing, World};

use crate::command::Outcome;
use crate::restart;
use crate::site::Comparison;

const WHOLE_MACHINE: Setup = Setup { has_backend: true, has_balancer: true, has_migration: true, is_watched: true };

/// A site with each kind of program and application.
fn shop() -> Spec {
    use Shape::{Auto, Database, Fixed, Worker};
    let programs = [("jobs", Worker), ("web", Auto), ("git", Fixed), ("db", Database), ("api", Auto)];
    Spec::new(&programs, &["docs", "legacy"])
}

/// Returns pairs of an old and a new version. An empty old version is a new site, and an empty new one a deleted site.
fn changes() -> Vec<(Spec, Spec)> {
    use Shape::{Auto, Database, Fixed, Worker};
    let mut versions = vec![Spec::default(), shop(), Spec::new(&[("web", Auto), ("mail", Worker)], &["docs"])];
    versions.extend([Auto, Fixed, Database, Worker].map(|shape| Spec::new(&[("web", shape)], &[])));

    let pairs = versions.iter().flat_map(|old| versions.iter().map(move |new| (old.clone(), new.clone())));
    pairs.filter(|(old, new)| !old.is_empty() || !new.is_empty()).collect()
}

/// Returns each change on a backend, and those that need no program on a balancer alone.
fn worlds() -> Vec<World> {
    let plain = Setup { has_backend: true, has_balancer: false, has_migration: false, is_watched: false };
    let on_backend = |(old, new): (Spec, Spec)| [WHOLE_MACHINE, plain].map(|setup| World::new(setup, &old, &new));
    let mut worlds: Vec<World> = changes().into_iter().flat_map(on_backend).collect();

    let (none, listed) = (Spec::default(), Spec::new(&[], &["legacy"]));
    for has_migration in [false, true] {
        let balancer = Setup { has_backend: false, has_balancer: true, has_migration, ..plain };
        let changes = [(&none, &listed), (&listed, &listed), (&listed, &none)];
        worlds.extend(changes.map(|(old, new)| World::new(balancer, old, new)));
    }
    worlds
}

/// Returns each way in which one of the actions at `positions` can fail.
fn faults(positions: std::ops::Range<usize>) -> impl Iterator<Item = (usize, Timing)> {
    positions.flat_map(|at| [(at, Timing::BeforeEffect), (at, Timing::AfterEffect)])
}

fn run(start: &World, faults: &[(usize, Timing)]) -> (World, Outcome<Injected>) {
    let mut world = start.clone();
    let outcome = world.run(faults);
    (world, outcome)
}

/// Returns an action of [`World::actions`] without its arguments.
fn name_of(action: &str) -> &str {
    action.split('(').next().unwrap()
}

/// Returns the names of `actions`, with a new line whenever another plan takes over.
fn lines(actions: &[String]) -> Vec<String> {
    let actions: Vec<_> = actions.iter().map(|action| name_of(action).split_once(' ').unwrap()).collect();
    let line = |of_plan: &[(&str, &str)]| {
        let names: Vec<&str> = of_plan.iter().map(|(_, name)| *name).collect();
        format!("{}: {}", of_plan[0].0, names.join(" "))
    };
    actions.chunk_by(|one, next| one.0 == next.0).map(line).collect()
}

fn position_of_save(world: &World) -> usize {
    world.actions.iter().position(|action| action == "command Save").unwrap()
}

#[test]
fn changed_site_and_its_rollback_keep_their_order() {
    let auto = [
        "restart: StartAlongside CompareResponses Switch TrialAlongside RetireOld",
        "restart: StartAlongside Switch TrialAlongside RetireOld",
    ];
    let fixed = [
        "restart: Pause ChoosePorts StopOld StartInPlace Undrain CheckInPlace TrialInPlace",
        "restart: Pause ChoosePorts StopOld StartInPlace Undrain CheckInPlace",
    ];

    for (shape, [restart, restore]) in [(Shape::Auto, auto), (Shape::Fixed, fixed)] {
        let site = Spec::new(&[("web", shape)], &[]);
        let start = World::new(WHOLE_MACHINE, &site, &site);

        let (deployed, _) = run(&start, &[]);
        let deploy = [
            "command: Prepare DryRun Migrate Apply",
            "apply: AnnounceDeletions Begin WaitForPrograms Compare Restart",
            restart,
            "apply: TestPages ReplaceFiles ApplySettings WaitUntilHealthy Confirm CheckRefusals WaitForPrograms",
            "command: Save Finish",
            "conclude: AdoptSaved WaitForPrograms Compare WaitForPrograms ReplaceFiles ApplySettings WaitForPrograms \
             WaitUntilStarted",
            "command: UpdateBalancer",
        ];
        assert_eq!(lines(&deployed.actions), deploy);

        let save = position_of_save(&deployed);
        let (undone, _) = run(&start, &[(save, Timing::BeforeEffect)]);
        let rollback = [
            "command: Save RollBack",
            "conclude: RestoreDeletions WaitForPrograms Compare Restart",
            restore,
            "conclude: WaitForPrograms ReplaceFiles ApplySettings WaitForPrograms WaitUntilStarted ConfirmRollback",
        ];
        assert_eq!(lines(&undone.actions[save..]), rollback);
    }
}

#[test]
fn each_failed_action_leaves_the_old_site_or_the_new_one() {
    let mut failed = BTreeSet::new();

    for start in worlds() {
        let (deployed, outcome) = run(&start, &[]);
        assert!(matches!(outcome, Outcome::Changed), "{outcome:?}");
        deployed.assert_whole(Release::New);

        for fault in faults(0..deployed.actions.len()) {
            let (mut world, outcome) = run(&start, &[fault]);
            failed.insert(name_of(&world.actions[fault.0]).to_owned());

            match outcome {
                Outcome::Rejected(_) | Outcome::Undone(_) => world.assert_whole(Release::Old),
                Outcome::Incomplete(_) => {
                    world.assert_serves(Release::New);

                    // The message asks the user to run the command again.
                    assert!(matches!(world.run(&[]), Outcome::Unchanged), "{world:#?}");
                    world.assert_whole(Release::New);
                }
                other => panic!("{other:?} after one failure: {world:#?}"),
            }
        }
    }

    // These are all actions but the undos, `SkipMigration` and `RecordPages`.
    assert_eq!(failed.len(), 42, "{failed:#?}");
}

/// [`World`] checks at each action that no settings apply to the programs of another release.
///
/// `Discard`, `SwitchBack`, `KeepSettings` and the `Resume` of a restart cannot fail in their drivers.
#[test]
fn second_failure_is_neither_a_success_nor_undone() {
    let mut failed = BTreeSet::new();

    for start in worlds() {
        let (deployed, _) = run(&start, &[]);
        let save = position_of_save(&deployed);

        for first in faults(0..deployed.actions.len()) {
            let (once, _) = run(&start, &[first]);

            // The backend has the most to do after a failed save, so fail its own actions only there.
            let is_chosen = |(at, _): &(usize, Timing)| first.0 == save || once.actions[*at].starts_with("command ");
            for second in faults(first.0 + 1..once.actions.len()).filter(is_chosen) {
                let (world, outcome) = run(&start, &[first, second]);
                let action = world.actions[second.0].as_str();
                failed.extend(action.strip_prefix("command ").map(str::to_owned));

                let is_restore_missing = action == "command RestoreFile" && second.1 == Timing::BeforeEffect;
                match outcome {
                    Outcome::UndoFailed(..) if !is_restore_missing => assert_eq!(world.file, Release::Old),
                    Outcome::UndoFailed(..) | Outcome::Incomplete(_) => assert_eq!(world.file, Release::New),
                    other => panic!("{other:?} after two failures: {world:#?}"),
                }
            }
        }
    }

    assert_eq!(Vec::from_iter(failed), ["FinishAnyway", "RestoreBalancer", "RestoreFile", "RollBack"]);
}

#[test]
fn pending_signal_leaves_the_old_site() {
    for mut world in worlds() {
        world.has_signal = true;

        assert!(matches!(world.run(&[]), Outcome::Undone(_)), "{world:#?}");
        assert!(!world.actions.iter().any(|action| action == "command Migrate"), "{world:#?}");
        world.assert_whole(Release::Old);
    }
}

/// [`World`] checks after each restart that no second process and no pause is left.
#[test]
fn plain_restart_reports_each_failed_action() {
    let in_place = "restart: RecordPages Pause StopOld StartInPlace Undrain CheckInPlace";
    let cases = [
        (Shape::Auto, false, "restart: RecordPages StartAlongside Switch TrialAlongside RetireOld"),
        (Shape::Auto, true, "restart: RecordPages StartAlongside CompareResponses Switch TrialAlongside RetireOld"),
        (Shape::Fixed, false, in_place),
        (Shape::Database, false, in_place),
        (Shape::Worker, true, "restart: RecordPages StopOld StartInPlace TrialOfWorker"),
    ];
    let name = "web".parse().unwrap();

    for (shape, is_watched, order) in cases {
        let site = Spec::new(&[("web", shape)], &[]);
        let start = World::new(Setup { is_watched, ..WHOLE_MACHINE }, &site, &site);

        let mut restarted = start.clone();
        assert!(matches!(restarted.run_restart(&name, &[]), restart::Outcome::Succeeded));
        assert_eq!(restarted.process_of(&name), Some(Release::New));
        assert_eq!(lines(&restarted.actions), [order]);

        for fault in faults(0..restarted.actions.len()) {
            let mut world = start.clone();
            match world.run_restart(&name, &[fault]) {
                restart::Outcome::Succeeded => panic!("a success after a failure: {world:#?}"),
                restart::Outcome::Discarded(_) | restart::Outcome::RolledBack(_) => world.assert_whole(Release::Old),
                restart::Outcome::Failed(_) => {
                    assert!(shape != Shape::Auto || world.process_of(&name).is_some(), "an outage: {world:#?}");
                }
            }
        }
    }
}

#[test]
fn unchanged_site_is_neither_migrated_nor_restarted() {
    let (mut world, _) = run(&World::new(WHOLE_MACHINE, &shop(), &shop()), &[]);
    assert!(matches!(world.run(&[]), Outcome::Unchanged));

    let of_command: Vec<&str> = world.actions.iter().filter_map(|action| action.strip_prefix("command ")).collect();
    assert_eq!(of_command, ["Prepare", "SkipMigration", "Finish", "UpdateBalancer"]);
    assert!(!world.actions.iter().any(|action| action.starts_with("restart ")), "{world:#?}");
}

#[test]
fn servers_at_auto_ports_take_over_together_and_workers_last() {
    let site = shop().describe();
    let outdated = site.programs().iter().map(|program| program.name.clone()).collect();
    let changed = Comparison { running: site.clone(), wanted: site, outdated };
    let new = Comparison { running: Spec::default().describe(), ..changed.clone() };

    let order = |cohorts: Vec<crate::site::Cohort>| -> Vec<String> {
        cohorts.iter().map(|cohort| Vec::from_iter(cohort.iter().map(ToString::to_string)).join("+")).collect()
    };
    assert_eq!(order(changed.restarts(false)), ["web+api", "git", "db", "jobs"]);
    assert_eq!(order(changed.restores()), ["api+web", "db", "git", "jobs"]);
    assert_eq!(order(new.restarts(false)), ["db", "web+api", "git", "jobs"]);
}
