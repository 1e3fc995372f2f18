//! Runs balancers and machines through random histories, and checks the promises of a deploy.
//!
//! A history mixes commands with power cuts, partitions, late messages and restored backups. Then the faults end, and
//! all machines must agree. The seeds are fixed. `SCRIMP_TEST_SEED` runs one history and prints its steps, and
//! `SCRIMP_TEST_FULL` runs 10,000.

mod checks;
pub(super) mod world;

use std::collections::BTreeMap;

use self::world::{BALANCERS, MACHINES, World};
use super::{Command, Installed, Variables};

/// The values of `machines`. The first is the most common.
const SELECTORS: [&str; 8] = ["web-*", "web-*", "web-*", "web-* db", "web-* db fleet", "db", "web-1 fleet", "none-*"];

/// The cases that the histories must reach, so that a change cannot make them harmless unnoticed.
const CASES: [&str; 20] = [
    "deploy: done",
    "deploy: failed on a machine",
    "deploy: interrupted",
    "cut off before the commit",
    "cut off after the commit",
    "rollback: done",
    "delete: done",
    "waited for another balancer",
    "returned without a balancer",
    "power cut during an activation",
    "record recovered from a machine",
    "latecomer followed",
    "done without a machine that is down",
    "done without a machine that has no veto",
    "site by hand restored",
    "deploy: unchanged",
    "unchanged deploy reached a machine",
    "outdated release withdrawn",
    "site left a dropped machine",
    "first deploy undone",
];

#[expect(clippy::disallowed_methods, reason = "tests/run sets these variables")]
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn given_seed() -> Option<u64> {
    variable("SCRIMP_TEST_SEED")?.split('-').next()?.parse().ok()
}

fn submit_random(world: &mut World, balancer: usize) {
    let command = match world.rng.u8(..23) {
        0..3 => Command::Rollback(None),
        3 => Command::Rollback(Some(world.rng.u64(1..4))),
        4 => Command::Delete(world.parcel()),
        5..7 => {
            let variables = Variables::Replace(world.parcel());
            world.deploy(None, variables)
        }
        7..10 => world.redeploy(balancer),
        _ => {
            let mut broken = [0, 0];
            if world.rng.u8(..4) == 0 {
                broken[world.rng.usize(..2)] =
                    if world.rng.bool() { u8::MAX } else { 1 << world.rng.usize(..MACHINES) };
            }
            let machines = SELECTORS[world.rng.usize(..SELECTORS.len())];
            let code = world.code(machines, broken);
            let variables = if world.rng.u8(..4) == 0 { Variables::Keep } else { Variables::Initial(world.parcel()) };
            world.deploy(Some(code), variables)
        }
    };
    world.submit(balancer, command);
}

fn disturb(world: &mut World) {
    let (balancer, machine) = (world.rng.usize(..BALANCERS), world.rng.usize(..MACHINES));
    match world.rng.u8(..32) {
        0..9 => submit_random(world, balancer),
        9..12 => {
            submit_random(world, balancer);
            submit_random(world, (balancer + 1) % BALANCERS);
        }
        12..14 => world.cut_machine(machine),
        14..18 => (0..MACHINES).for_each(|machine| world.start_machine(machine)),
        18 => world.cut_balancer(balancer),
        19..22 => (0..BALANCERS).for_each(|balancer| world.start_balancer(balancer)),
        22 => world.back_up(balancer),
        23 => world.restore(balancer),
        24 => world.partition(),
        25..27 => world.heal(),
        27 => world.disconnect(balancer, machine),
        28 => world.replace_machine(machine),
        29 => world.delete_by_hand(machine),
        30 => world.hosts[machine].is_full ^= true,
        _ => world.stall(balancer, machine),
    }
}

fn run_history(seed: u64) -> BTreeMap<&'static str, u64> {
    let mut world = World::new(seed);
    world.is_verbose = given_seed().is_some();
    world.is_hostile = true;
    world.has_store = world.rng.bool();
    for machine in 0..MACHINES {
        match world.rng.u8(..8) {
            0 => world.cut_machine(machine),
            1 => world.deploy_by_hand(machine, Installed::ByHand { has_variables: seed.is_multiple_of(2) }),
            _ => {}
        }
    }

    for _ in 0..world.rng.usize(10..40) {
        let pause = if world.rng.u8(..4) == 0 { world.rng.u64(..90_000) } else { world.rng.u64(..8_000) };
        world.run(pause);
        disturb(&mut world);
    }

    world.is_hostile = false;
    world.hosts.iter_mut().for_each(|host| host.is_full = false);
    if world.rng.u8(..4) == 0 {
        (0..BALANCERS).for_each(|balancer| world.cut_balancer(balancer));
        world.run(150_000);
        world.check_no_trial_is_left();
    }

    // Some balancers stay dead.
    world.heal();
    (0..MACHINES).for_each(|machine| world.start_machine(machine));
    (0..world.rng.usize(1..=BALANCERS)).for_each(|balancer| world.start_balancer(balancer));
    world.settle();
    world.check_end();
    std::mem::take(&mut world.counts)
}

#[test]
fn all_machines_end_with_one_release_whatever_fails() {
    let histories = if variable("SCRIMP_TEST_FULL").is_some() { 10_000 } else { 100 };
    let seeds = given_seed().map_or(0..histories, |seed| seed..seed + 1);
    let mut counts = BTreeMap::<_, u64>::new();
    for (case, count) in seeds.flat_map(run_history) {
        *counts.entry(case).or_default() += count;
    }

    for (case, count) in &counts {
        println!("{count:>8} {case}");
    }
    let missing: Vec<_> = CASES.iter().filter(|case| !counts.contains_key(*case)).collect();
    assert!(missing.is_empty() || given_seed().is_some(), "no history had {missing:?}");
}
