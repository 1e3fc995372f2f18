//! Runs whole deploys on a simulated machine, and fails each of their actions in turn.

mod sites;
mod world;

use std::collections::BTreeSet;

use sites::{Shape, Spec};
use world::{Injected, Release, Setup, Timing, World};

use crate::command::Outcome;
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

    let balancer = Setup { has_backend: false, has_balancer: true, ..plain };
    let (none, listed) = (Spec::default(), Spec::new(&[], &["legacy"]));
    worlds.extend(
        [(&none, &listed), (&listed, &listed), (&listed, &none)].map(|(old, new)| World::new(balancer, old, new)),
    );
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

#[test]
fn each_failed_action_leaves_the_old_site_or_the_new_one() {
    let mut failed = BTreeSet::new();

    for start in worlds() {
        let (deployed, outcome) = run(&start, &[]);
        assert!(matches!(outcome, Outcome::Changed), "{outcome:?}");
        deployed.assert_whole(Release::New);

        for fault in faults(0..deployed.actions.len()) {
            let (mut world, outcome) = run(&start, &[fault]);
            failed.insert(world.actions[fault.0].split('(').next().unwrap().to_owned());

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
    assert_eq!(failed.len(), 41, "{failed:#?}");
}

/// [`World`] checks at each action that no settings apply to the programs of another release.
#[test]
fn failed_rollback_is_reported_and_keeps_the_old_file() {
    let start = World::new(WHOLE_MACHINE, &shop(), &shop());
    let save = run(&start, &[]).0.actions.iter().position(|action| action == "command Save").unwrap();
    let first = (save, Timing::BeforeEffect);

    for second in faults(save + 1..run(&start, &[first]).0.actions.len()) {
        let (world, outcome) = run(&start, &[first, second]);
        assert!(matches!(outcome, Outcome::UndoFailed(..)), "{outcome:?}: {world:#?}");
        assert_eq!(world.file, Release::Old);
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
