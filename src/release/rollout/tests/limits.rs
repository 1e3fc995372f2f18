//! What a command must leave alone, and what a balancer cannot make a machine do.

use super::*;
use crate::rollout::message::{SITES_MAX, SiteOrder};

fn redeploy(world: &mut World) -> Outcome {
    let command = world.redeploy(0);
    finish(world, 0, command)
}

#[test]
fn pattern_leaves_out_a_balancer_without_a_backend_and_its_name_is_refused() {
    let mut world = world();
    world.hosts[DB].presence = Presence::NoBackend;
    (0..BALANCERS).for_each(|balancer| world.disconnect(balancer, DB));
    world.run(5_000);

    let balancer = world.hosts[DB].machine.clone();
    for machines in ["db web-*", "d*"] {
        assert_eq!(deploy(&mut world, machines, GOOD), Outcome::Refused(Refusal::NoBackend(balancer.clone())));
    }
    let Outcome::Done(summary) = deploy(&mut world, "d* web-*", GOOD) else { panic!() };
    assert_eq!((summary.machines.len(), running(&world)), (3, on_web(&summary.release.unwrap())));

    world.nodes[0].disk.conflict = Some(Conflict::Database { application: "postgres".to_owned(), machine: balancer });
    done(deploy(&mut world, "web-*", GOOD));
}

#[test]
fn unchanged_deploy_ends_at_once_and_starts_no_job() {
    let mut world = world();
    let first = done(deploy(&mut world, "web-*", GOOD));
    let command = world.redeploy(1);
    let id = world.submit(1, command);

    for _ in 0..100 {
        world.run(50);
        assert!(world.hosts.iter().all(|host| host.job.is_none()));
    }
    let Outcome::Done(summary) = world.history.outcomes[&id].clone() else { panic!() };
    assert_eq!((summary.is_unchanged, summary.release.as_deref()), (true, Some(&first)));
    assert_eq!(sealed(&world).record().kept, [first]);
}

#[test]
fn unchanged_deploy_reaches_the_machines_that_wait_for_a_deploy() {
    let mut world = world();
    let first = done(deploy(&mut world, "db web-*", GOOD));
    let everywhere = running(&world);

    // One that is stopped and down follows when it returns. Each stop needs its own deploy.
    for _ in 0..2 {
        world.replace_machine(DB);
        world.delete_by_hand(WEB[0]);
        world.delete_by_hand(WEB[1]);
        world.cut_machine(WEB[1]);
        world.settle();
        assert_eq!([DB, WEB[0]].map(|it| standing(&world, it)), [Standing::AwaitsDeploy, Standing::Stopped]);

        assert_eq!(done(redeploy(&mut world)), first);
        world.start_machine(WEB[1]);
        world.settle();
        assert_eq!((running(&world), world.history.migrated.len()), (everywhere, 1));
    }
}

#[test]
fn unchanged_deploy_fails_for_a_stopped_machine_but_not_for_a_latecomer() {
    let mut world = world();
    let first = done(deploy(&mut world, "web-*", GOOD));
    world.broken.insert(first.code.digest, [0, 1 << WEB[2]]);
    world.delete_by_hand(WEB[1]);
    world.delete_by_hand(WEB[2]);
    assert!(matches!(redeploy(&mut world), Outcome::Failed { cause: Cause::Fault(..), .. }));
    assert_eq!([WEB[1], WEB[2]].map(|it| standing(&world, it)), [Standing::Stopped, Standing::Stopped]);

    world.replace_machine(WEB[2]);
    world.settle();
    for _ in 0..2 {
        assert_eq!(done(redeploy(&mut world)), first);
    }
}

#[test]
fn same_code_with_other_variables_or_after_a_loss_is_a_new_release() {
    let mut world = world();
    let first = done(deploy(&mut world, "web-*", GOOD));
    let variables = Variables::Replace(world.parcel());
    let command = world.deploy(Some(first.code.clone()), variables);
    assert_eq!(done(finish(&mut world, 0, command)).number, 2);

    // No copy of the code is left.
    let command = world.redeploy(0);
    world.nodes.iter_mut().for_each(|node| node.disk.parcels.retain(|parcel| *parcel != first.code.digest));
    world.hosts.iter_mut().for_each(|host| host.local.parcels.clear());
    (0..BALANCERS).for_each(|balancer| WEB.into_iter().for_each(|machine| world.disconnect(balancer, machine)));
    assert_eq!(done(finish(&mut world, 0, command)).number, 3);
}

#[test]
fn rollback_brings_a_withdrawn_release_back_into_rotation() {
    let mut world = world();
    let old = done(deploy(&mut world, "web-*", GOOD));
    world.cut_machine(WEB[0]);
    done(deploy(&mut world, "web-*", [0, 1 << WEB[0]]));
    world.start_machine(WEB[0]);
    world.settle();
    assert!(world.is_withdrawn(WEB[0]));

    world.cut_machine(WEB[0]);
    done(finish(&mut world, 0, Command::Rollback(None)));
    world.start_machine(WEB[0]);
    world.settle();
    assert_eq!((running(&world), world.is_withdrawn(WEB[0])), (on_web(&old), false));
}

/// Gives a record to a copy of the first web machine, and then orders it to withdraw. Staging fails there. Returns the
/// other jobs that it starts.
fn jobs_after(world: &World, state: &SiteState, record: Option<Record>) -> Vec<Job> {
    let (host, balancer, now) = (&world.hosts[WEB[0]], &world.nodes[0].name, Instant::now());
    let mut applier = Applier::new(host.machine.identity.clone(), [(world.site.clone(), state.clone())]);
    assert!(applier.opened(balancer.clone()));

    let (seen, record) = (state.record().map(|_| sealed(world).digest()), record.map(|it| keys(1, &[]).seal(it)));
    let withdraw = SiteOrder { seen: record.as_ref().map(Sealed::digest), withdraw: true, ..SiteOrder::default() };
    let mut jobs = Vec::new();
    for order in [SiteOrder { seen, record, ..SiteOrder::default() }, withdraw] {
        applier.receive(balancer, Orders { sites: [(world.site.clone(), order)].into() }, now);
        for action in applier.step(now, &host.local) {
            match action {
                ApplierAction::Start(site, Job::Stage { .. }) => {
                    applier.finished(&site, JobResult::Failed(Fault::Unknown), now);
                }
                ApplierAction::Start(_, job) => jobs.push(job),
                _ => {}
            }
        }
    }
    jobs
}

#[test]
fn no_record_removes_a_site_without_something_to_verify() {
    let mut world = world();
    let first = done(deploy(&mut world, "web-*", GOOD));
    world.delete_by_hand(WEB[0]);
    let second = done(deploy(&mut world, "web-*", GOOD));

    let (real, state) = (sealed(&world).record().clone(), world.hosts[WEB[0]].state.clone().unwrap());
    let with = |release: Release| Some(Record { current: Some(release.number), kept: vec![release], ..real.clone() });
    let on = |machines: &str| Release {
        id: Id(7),
        code: Code { machines: machines.parse().unwrap(), ..second.code.clone() },
        ..second.clone()
    };

    // These records claim that the machine is dropped, is still stopped, or has never had the site.
    assert_eq!(jobs_after(&world, &state, with(on("db"))), [Job::Remove(Removal::Dropped(on("db").code))]);
    assert_eq!(jobs_after(&world, &state, with(first)), [Job::Withdraw]);
    assert_eq!(jobs_after(&world, &SiteState::default(), with(on("web-1"))), [Job::Withdraw]);

    // A machine that has lost its state does not take its site for the trial of a first deploy.
    assert_eq!(jobs_after(&world, &serde_json::from_str(r#"{"trial":7}"#).unwrap(), None), []);
}

#[test]
fn release_of_a_removed_deployer_neither_returns_nor_finishes_its_rollout() {
    let mut world = world();
    let first = done(deploy(&mut world, "web-*", GOOD));
    let second = done(deploy(&mut world, "web-*", GOOD));
    world.nodes[0].disk.revoked.push(first.code.digest);
    assert_eq!(finish(&mut world, 0, Command::Rollback(None)), Outcome::Refused(Refusal::Revoked(1)));

    // No balancer could verify a copy, so none looks for one.
    let node = &mut world.nodes[0];
    node.disk.parcels.remove(&first.code.digest);
    assert!(node.core.as_ref().unwrap().missing(&node.disk).is_empty());
    assert_eq!(finish(&mut world, 0, Command::Rollback(Some(1))), Outcome::Refused(Refusal::Revoked(1)));

    let code = world.code("web-*", GOOD);
    let command = world.deploy(Some(code.clone()), Variables::Keep);
    let id = world.submit(0, command);
    for _ in 0..1_000 {
        world.run(if world.history.migrated.contains(&id) { 0 } else { 50 });
    }
    world.nodes[0].disk.revoked.push(code.digest);
    world.settle();
    assert_eq!(world.history.outcomes[&id], Outcome::Failed { cause: Cause::Revoked, not_back: Vec::new() });
    assert_eq!(running(&world), on_web(&second));
}

#[test]
fn rollback_waits_for_a_program_with_a_long_deadline() {
    let mut world = world();
    let code = Code { deadline: Some(Duration::from_mins(15)), ..world.code("db", GOOD) };
    let command = world.deploy(Some(code), Variables::Keep);
    let slow = done(finish(&mut world, 0, command));
    done(deploy(&mut world, "db", GOOD));

    assert_eq!(done(finish(&mut world, 0, Command::Rollback(None))).id, slow.id);
}

#[test]
fn rollback_is_done_only_when_a_failed_machine_is_out_of_rotation() {
    for is_read_only in [false, true] {
        let mut world = world();
        let old = done(deploy(&mut world, "web-*", GOOD));
        done(deploy(&mut world, "web-*", GOOD));
        world.broken.insert(old.code.digest, [0, 1 << WEB[0]]);
        world.hosts[WEB[0]].is_read_only = is_read_only;

        let id = world.submit(0, Command::Rollback(None));
        while !world.history.outcomes.contains_key(&id) {
            world.run(10);
        }
        let outcome = &world.history.outcomes[&id];
        assert_eq!(matches!(outcome, Outcome::Unconfirmed(_)), is_read_only, "{outcome:?}");
        assert_eq!(world.is_withdrawn(WEB[0]), !is_read_only);
    }
}

#[test]
fn machine_that_cannot_remove_the_site_leaves_the_command_unconfirmed() {
    for is_deletion in [false, true] {
        let mut world = world();
        done(deploy(&mut world, "web-*", GOOD));
        world.hosts[WEB[0]].is_read_only = true;

        let deletion = Command::Delete(world.parcel());
        let outcome = if is_deletion { finish(&mut world, 0, deletion) } else { deploy(&mut world, "web-2", GOOD) };
        assert!(matches!(outcome, Outcome::Unconfirmed(_)), "{outcome:?}");
        assert!(matches!(standing(&world, WEB[0]), Standing::NotRemoved(_)));

        world.hosts[WEB[0]].is_read_only = false;
        world.settle();
        assert_eq!(running(&world)[WEB[0]], None);
    }
}

#[test]
fn machines_with_a_fixed_port_return_in_turn_without_their_balancer() {
    for restarts in [false, true] {
        let mut world = world();
        world.is_seamless = false;
        let old = done(deploy(&mut world, "web-*", GOOD));
        let code = world.code("web-*", GOOD);
        let command = world.deploy(Some(code), Variables::Keep);
        let id = world.submit(0, command);
        while running(&world).iter().filter(|release| **release == Some(id)).count() < WEB.len() {
            world.run(1);
        }

        world.cut_balancer(0);
        if restarts {
            world.start_balancer(0);
        }
        world.settle();
        assert_eq!((running(&world), world.history.most_switching), (on_web(&old), 1));
    }
}

#[test]
fn deleted_site_makes_room_for_a_new_one_but_not_for_another_deletion() {
    let mut world = world();
    done(deploy(&mut world, "web-*", GOOD));
    let alive = sealed(&world).record().clone();
    let deletion = Command::Delete(world.parcel());
    finish(&mut world, 0, deletion);
    let deleted = sealed(&world).record().clone();

    let (balancer, now) = (&world.nodes[0].name, Instant::now());
    let mut applier = Applier::new(world.hosts[WEB[0]].machine.identity.clone(), []);
    assert!(applier.opened(balancer.clone()));
    let mut offer = |record: &Record, numbers: std::ops::Range<usize>| {
        let sites = numbers.map(|number| {
            let record = Record { site: format!("site-{number}").parse().unwrap(), ..record.clone() };
            (record.site.clone(), SiteOrder { record: Some(keys(1, &[]).seal(record)), ..SiteOrder::default() })
        });
        applier.receive(balancer, Orders { sites: sites.collect() }, now);
        applier.step(now, &Local::default())
    };

    offer(&deleted, 0..SITES_MAX);
    assert_eq!(offer(&deleted, 1_000..1_001), []);
    let actions = offer(&alive, 1_001..1_002);
    assert_eq!(actions[0], ApplierAction::Forget("site-0".parse().unwrap()));
    assert!(actions.iter().any(|action| matches!(action, ApplierAction::Start(..))), "{actions:?}");
}
