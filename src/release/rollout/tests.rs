//! Single rules, each in a world without random faults.

mod limits;

use std::time::{Duration, Instant};

use scrimp_model::key::ClusterKey;

use super::message::{InvalidMessage, decode, encode};
use super::simulation::world::{BALANCERS, MACHINES, World};
use super::*;

const DB: usize = 0;
const SPOT: usize = 1;
const WEB: [usize; 3] = [2, 3, 4];
const GOOD: [u8; 2] = [0, 0];

fn world() -> World {
    let mut world = World::new(1);
    world.run(5_000);
    world
}

fn finish(world: &mut World, balancer: usize, command: Command) -> Outcome {
    let id = world.submit(balancer, command);
    world.settle();
    world.history.outcomes[&id].clone()
}

fn deploy(world: &mut World, machines: &str, broken: [u8; 2]) -> Outcome {
    let (code, variables) = (world.code(machines, broken), Variables::Initial(world.parcel()));
    let command = world.deploy(Some(code), variables);
    finish(world, 0, command)
}

#[track_caller]
fn done(outcome: Outcome) -> Release {
    let Outcome::Done(summary) = outcome else { panic!("{outcome:?}") };
    *summary.release.unwrap()
}

fn running(world: &World) -> [Option<Id>; MACHINES] {
    std::array::from_fn(|machine| world.installed(machine).release())
}

fn on_web(release: &Release) -> [Option<Id>; MACHINES] {
    std::array::from_fn(|machine| WEB.contains(&machine).then_some(release.id))
}

fn standing(world: &World, machine: usize) -> Standing {
    let node = &world.nodes[0];
    let machines = node.core.as_ref().unwrap().status(&world.site, &node.disk).machines;
    machines.into_iter().find(|status| status.machine == world.hosts[machine].machine).unwrap().standing
}

fn keys(preferred: u8, others: &[u8]) -> Keys {
    Keys::new(&ClusterKey([preferred; 32]), &others.iter().map(|key| ClusterKey([*key; 32])).collect::<Vec<_>>())
}

fn set_keys(world: &mut World, keys: &Keys) {
    world.nodes[0].core.as_mut().unwrap().set_keys(keys.clone());
    world.disconnect(0, DB);
    world.run(10_000);
}

fn sealed(world: &World) -> Sealed {
    world.nodes[0].disk.record.clone().unwrap()
}

#[test]
fn rollback_brings_back_code_and_variables_and_later_commands_build_on_it() {
    let mut world = world();
    let first = done(deploy(&mut world, "web-*", GOOD));
    let second = done(deploy(&mut world, "web-*", GOOD));
    assert_eq!((second.number, second.variables), (2, first.variables), "only the first deploy takes the file");

    assert_eq!(done(finish(&mut world, 1, Command::Rollback(None))).id, first.id);
    let secret = world.parcel();
    let command = world.deploy(None, Variables::Replace(secret));
    let third = done(finish(&mut world, 2, command));
    assert_eq!((third.number, &third.code, third.variables), (3, &first.code, Some(secret)));
    assert_eq!(third.changed_variables, ["SECRET"]);

    assert_eq!(done(finish(&mut world, 0, Command::Rollback(None))).id, first.id, "the second was rolled back");
    assert_eq!(running(&world), on_web(&first));
    assert_eq!(world.history.migrated.len(), 2);
    assert_eq!(finish(&mut world, 0, Command::Rollback(None)), Outcome::Refused(Refusal::NotKept(None)));
}

#[test]
fn five_releases_are_kept_and_the_parcels_of_others_can_go() {
    let mut world = world();
    let releases: Vec<_> = (0..5).map(|_| done(deploy(&mut world, "web-*", GOOD))).collect();
    done(finish(&mut world, 0, Command::Rollback(Some(1))));
    done(deploy(&mut world, "web-*", GOOD));
    assert_eq!(sealed(&world).record().kept.iter().map(|release| release.number).collect::<Vec<_>>(), [1, 3, 4, 5, 6]);

    let core = world.nodes[0].core.as_ref().unwrap();
    let may_prune = |index: usize, hours| core.may_prune(releases[index].code.digest, Duration::from_hours(hours));
    assert_eq!([may_prune(1, 2), may_prune(1, 0), may_prune(0, 2)], [true, false, false]);
    assert!(!world.hosts[WEB[0]].local.parcels.contains(&releases[1].code.digest));
}

#[test]
fn deletion_removes_the_site_also_from_a_machine_that_was_down() {
    let mut world = world();
    done(deploy(&mut world, "web-*", GOOD));
    world.cut_machine(WEB[0]);
    let deletion = Command::Delete(world.parcel());
    assert!(matches!(finish(&mut world, 0, deletion), Outcome::Done(_)));

    world.start_machine(WEB[0]);
    world.settle();
    assert_eq!(running(&world), [None; MACHINES]);
    assert!(!world.hosts[WEB[0]].core.as_ref().unwrap().manages(&world.site));
    assert_eq!(done(deploy(&mut world, "web-*", GOOD)).number, 2);
}

#[test]
fn refusals_name_the_machine() {
    let mut world = world();
    let [db, web] = [DB, WEB[1]].map(|machine| world.hosts[machine].machine.clone());
    assert_eq!(deploy(&mut world, "none-*", GOOD), Outcome::Refused(Refusal::NoMachine));

    let cases =
        [(Presence::TooOld, Refusal::TooOld(web.clone())), (Presence::NoDeployers, Refusal::NoDeployers(web.clone()))];
    for (presence, refusal) in cases {
        world.hosts[WEB[1]].presence = presence;
        world.run(5_000);
        assert_eq!(deploy(&mut world, "web-*", GOOD), Outcome::Refused(refusal));
    }

    (world.hosts[WEB[1]].presence, world.hosts[WEB[1]].is_mute) = (Presence::Ready, true);
    world.disconnect(0, WEB[1]);
    world.run(5_000);
    assert_eq!(deploy(&mut world, "web-*", GOOD), Outcome::Refused(Refusal::Silent(web)));
    assert_eq!(running(&world), [None; MACHINES]);

    done(deploy(&mut world, "db", GOOD));
    let conflict = Conflict::Database { application: "postgres".to_owned(), machine: db };
    world.nodes[0].disk.conflict = Some(conflict.clone());
    assert_eq!(deploy(&mut world, "fleet", GOOD), Outcome::Refused(Refusal::Conflict(conflict)));
    done(deploy(&mut world, "db fleet", GOOD));

    let conflict = Conflict::Route { route: "example.com".to_owned(), site: "staging".parse().unwrap() };
    world.nodes[0].disk.conflict = Some(conflict.clone());
    assert_eq!(deploy(&mut world, "db fleet", GOOD), Outcome::Refused(Refusal::Conflict(conflict)));
}

#[test]
fn machine_of_another_site_gets_neither_a_parcel_nor_the_record() {
    let mut world = world();
    let limited = world.hosts[WEB[0]].machine.clone();
    world.nodes.iter_mut().for_each(|node| node.disk.forbidden.push(limited.clone()));
    assert_eq!(deploy(&mut world, "web-1 web-2", GOOD), Outcome::Refused(Refusal::Forbidden(limited)));

    let release = done(deploy(&mut world, "web-* spot-*", GOOD));
    let node = &world.nodes[0];
    for parcel in release.parcels() {
        let may_fetch =
            |host: usize| node.core.as_ref().unwrap().may_fetch(&world.hosts[host].machine, parcel, &node.disk);
        assert_eq!([DB, SPOT, WEB[0], WEB[1]].map(may_fetch), [false, false, false, true]);
    }
    assert!([DB, SPOT, WEB[0]].iter().all(|machine| world.hosts[*machine].state.is_none()));
    assert_eq!(standing(&world, WEB[0]), Standing::Forbidden);
}

#[test]
fn false_report_of_another_machine_delays_no_deploy() {
    let mut world = world();
    done(deploy(&mut world, "web-*", GOOD));
    let lease = r#"{"rollout":1,"ticket":1,"reached":{"kind":"active"}}"#;
    let site = format!(r#"{{"is_working":true,"promised":{},"lease":{lease}}}"#, u64::MAX);
    let report = serde_json::from_str(&format!(r#"{{"sites":{{"shop":{site}}}}}"#)).unwrap();
    world.nodes[0].core.as_mut().unwrap().receive(&world.hosts[DB].machine, report);

    let secret = Variables::Replace(world.parcel());
    let command = world.deploy(None, secret);
    let id = world.submit(0, command);
    world.run(40_000);
    done(world.history.outcomes[&id].clone());
    assert!(sealed(&world).record().generation < 100_000);
    assert_eq!(world.hosts[DB].state, None, "it takes no part");
}

#[test]
fn one_healthy_machine_fails_a_deploy_at_either_step() {
    let mut world = world();
    let old = done(deploy(&mut world, "web-*", GOOD));
    for (broken, migrations) in [([1 << WEB[2], 0], 1), ([0, 1 << WEB[2]], 2)] {
        let outcome = deploy(&mut world, "web-*", broken);
        let Outcome::Failed { cause: Cause::Fault(machine, _), not_back } = outcome else { panic!("{outcome:?}") };
        assert_eq!((machine.name.as_str(), not_back), ("web-3", Vec::new()));
        assert_eq!((running(&world), world.history.migrated.len()), (on_web(&old), migrations));
    }
}

#[test]
fn machines_switch_together_only_with_port_auto() {
    for (is_seamless, most) in [(false, 1), (true, 4)] {
        let mut world = world();
        world.is_seamless = is_seamless;
        done(deploy(&mut world, "*", GOOD));
        assert!(matches!(deploy(&mut world, "*", [0, 1 << WEB[2]]), Outcome::Failed { .. }));
        assert_eq!(world.history.most_switching.min(4), most);
    }
}

#[test]
fn failed_latecomer_leaves_the_rotation_and_has_no_veto() {
    let mut world = world();
    let old = done(deploy(&mut world, "web-*", GOOD));
    world.cut_machine(WEB[0]);
    done(deploy(&mut world, "web-*", [0, 1 << WEB[0]]));

    world.start_machine(WEB[0]);
    world.run(3_600_000);
    assert!(matches!(standing(&world, WEB[0]), Standing::Failed(_)));
    assert_eq!((running(&world)[WEB[0]], world.is_withdrawn(WEB[0])), (Some(old.id), true));
    assert!((10..20).contains(&world.counts["latecomer followed"]), "it retries with a backoff");

    done(deploy(&mut world, "web-*", [1 << WEB[0], 0]));
    let repaired = done(deploy(&mut world, "web-*", GOOD));
    assert_eq!((running(&world), world.is_withdrawn(WEB[0])), (on_web(&repaired), false));
}

#[test]
fn no_single_machine_stops_a_rollback() {
    let mut world = world();
    let old = done(deploy(&mut world, "web-*", GOOD));
    done(deploy(&mut world, "web-*", GOOD));
    world.broken.insert(old.code.digest, [0, 1 << WEB[0]]);
    assert_eq!(done(finish(&mut world, 0, Command::Rollback(None))).id, old.id);

    world.hosts[WEB[1]].is_mute = true;
    (0..BALANCERS).for_each(|balancer| world.disconnect(balancer, WEB[1]));
    assert!(matches!(finish(&mut world, 0, Command::Rollback(Some(2))), Outcome::Unconfirmed(_)));
    assert_eq!([WEB[0], WEB[1]].map(|machine| standing(&world, machine)), [Standing::Serves, Standing::Silent]);
}

#[test]
fn replaced_or_stopped_machine_waits_for_a_deploy_and_not_for_a_rollback() {
    let mut world = world();
    done(deploy(&mut world, "db web-*", GOOD));
    done(deploy(&mut world, "db web-*", GOOD));
    world.replace_machine(DB);
    world.replace_machine(WEB[0]);
    world.delete_by_hand(WEB[1]);
    world.cut_machine(WEB[1]);
    world.start_machine(WEB[1]);
    world.settle();

    done(finish(&mut world, 0, Command::Rollback(None)));
    let standings = [DB, WEB[0], WEB[1]].map(|machine| standing(&world, machine));
    assert_eq!(standings, [Standing::AwaitsDeploy, Standing::Serves, Standing::Stopped]);

    done(deploy(&mut world, "db web-*", GOOD));
    assert_eq!([DB, WEB[1]].map(|machine| standing(&world, machine)), [Standing::Serves, Standing::Serves]);
}

#[test]
fn site_by_hand_keeps_its_variables_and_returns_after_a_failure() {
    let mut world = world();
    let by_hand = Installed::ByHand { has_variables: true };
    world.deploy_by_hand(WEB[0], by_hand);
    let code = world.code("web-*", GOOD);
    let command = world.deploy(Some(code), Variables::Keep);
    let outcome = finish(&mut world, 0, command);
    assert!(matches!(outcome, Outcome::Failed { cause: Cause::Fault(_, Fault::WouldLoseVariables), .. }));

    assert!(matches!(deploy(&mut world, "web-*", [0, 1 << WEB[2]]), Outcome::Failed { .. }));
    assert_eq!((world.installed(WEB[0]), world.counts["site by hand restored"]), (by_hand, 1));
    assert!(!world.hosts[WEB[0]].core.as_ref().unwrap().manages(&world.site));

    done(deploy(&mut world, "web-*", GOOD));
    assert!(world.hosts[WEB[0]].core.as_ref().unwrap().manages(&world.site));
}

#[test]
fn deploys_at_all_balancers_at_once_succeed_in_turn() {
    for seed in 0..10 {
        let mut world = World::new(seed);
        world.run(5_000);
        for balancer in (0..BALANCERS).chain(0..BALANCERS) {
            let code = world.code("web-*", GOOD);
            let command = world.deploy(Some(code), Variables::Keep);
            world.submit(balancer, command);
        }
        world.settle();

        let mut numbers: Vec<_> = world.history.outcomes.values().map(|outcome| done(outcome.clone()).number).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, [1, 2, 3, 4, 5, 6]);
    }
}

#[test]
fn only_balancer_recovers_record_and_parcels_from_the_machines() {
    let mut world = world();
    (1..BALANCERS).for_each(|balancer| world.cut_balancer(balancer));
    done(deploy(&mut world, "web-*", GOOD));
    world.back_up(0);
    let latest = done(deploy(&mut world, "web-*", GOOD));

    world.restore(0);
    world.replace_machine(WEB[0]);
    world.settle();
    assert_eq!(running(&world), on_web(&latest));
}

#[test]
fn new_cluster_key_keeps_the_record_and_overrules_the_highest_generation() {
    let mut world = world();
    (1..BALANCERS).for_each(|balancer| world.cut_balancer(balancer));
    let first = done(deploy(&mut world, "web-*", GOOD));
    let stolen =
        keys(1, &[]).seal(Record { generation: u64::MAX, last_number: u64::MAX, ..sealed(&world).record().clone() });
    world.nodes[0].core.as_mut().unwrap().merge(&stolen).unwrap();
    assert_eq!(deploy(&mut world, "web-*", GOOD), Outcome::Refused(Refusal::GenerationExhausted));

    world.cut_machine(WEB[0]);
    world.history.may_go_back = true;
    for keys in [keys(1, &[2]), keys(2, &[1])] {
        set_keys(&mut world, &keys);
    }
    let second = done(deploy(&mut world, "web-*", GOOD));
    assert_eq!(second.variables, first.variables);

    world.nodes[0].core.as_mut().unwrap().merge(&stolen).unwrap();
    set_keys(&mut world, &keys(2, &[]));
    world.start_machine(WEB[0]);
    world.settle();
    assert_eq!(running(&world), on_web(&second));
    assert_eq!(world.nodes[0].core.as_mut().unwrap().merge(&stolen), Err(InvalidRecord::Unproved));
}

#[test]
fn machines_get_the_proof_of_a_new_key() {
    let mut world = world();
    (1..BALANCERS).for_each(|balancer| world.cut_balancer(balancer));
    let release = done(deploy(&mut world, "web-*", GOOD));
    set_keys(&mut world, &keys(2, &[1]));

    world.restore(0);
    set_keys(&mut world, &keys(2, &[]));
    assert_eq!(sealed(&world).record().current(), Some(&release));
}

#[test]
fn changed_record_is_refused_and_fields_of_later_versions_survive() {
    let mut world = world();
    done(deploy(&mut world, "web-*", GOOD));
    let json = serde_json::to_string(&sealed(&world)).unwrap();
    let edit = |from: &str, to: &str| serde_json::from_str::<Sealed>(&json.replace(from, to));

    let mut balancer = Balancer::new(keys(1, &[]), []);
    let forged = edit(r#"generation\":1"#, r#"generation\":9"#).unwrap();
    assert_eq!(balancer.merge(&forged), Err(InvalidRecord::Unproved));
    assert!(edit(r#"current\":1"#, r#"current\":7"#).is_err());
    assert!(edit("ada", &"a".repeat(50_000)).is_err());

    let later = edit(r#"\"time\""#, r#"\"colour\":3,\"time\""#).unwrap();
    assert_eq!(keys(2, &[]).renew(&later).digest(), later.digest());
    assert!(serde_json::to_string(&keys(2, &[]).seal(later.record().clone())).unwrap().contains("colour"));
}

#[test]
fn messages_and_state_survive_their_encoding() {
    let mut world = world();
    let release = done(deploy(&mut world, "web-*", GOOD));
    let (host, node) = (&world.hosts[WEB[0]], &world.nodes[0]);
    let state: SiteState = serde_json::from_str(&serde_json::to_string(&host.state).unwrap()).unwrap();
    assert_eq!(Some(&state), host.state.as_ref());

    let mut applier = Applier::new(host.machine.identity.clone(), [(world.site.clone(), state)]);
    assert!(applier.opened(node.name.clone()));
    let Some(ApplierAction::Send(_, report)) = applier.step(Instant::now(), &host.local).pop() else { panic!() };
    let frame = encode(&report).unwrap();
    assert_eq!(decode(&frame).unwrap(), Some((report, frame.len())));
    assert_eq!(decode::<Report>(&frame[..frame.len() - 1]).unwrap(), None);
    assert!(matches!(decode::<Report>(&[255; 4]), Err(InvalidMessage::TooLarge)));
    assert!(matches!(decode::<Report>(&[0, 0, 0, 1, b'x']), Err(InvalidMessage::Damaged(_))));

    let step = message::Step::Activate { migrate: true, watch: Some(Duration::from_secs(30)) };
    let claim = message::Claim {
        rollout: Id(u64::MAX),
        ticket: 1,
        beat: 0,
        step,
        generation: Some(2),
        release: Some(release),
        place: Some(1),
    };
    let order = message::SiteOrder { claim: Some(claim), record: Some(sealed(&world)), ..Default::default() };
    let orders = Orders { sites: [(world.site.clone(), order)].into() };
    assert_eq!(decode::<Orders>(&encode(&orders).unwrap()).unwrap().unwrap().0, orders);
}

#[test]
fn report_of_a_later_version_is_read_and_its_texts_are_tamed() {
    let json =
        r#"{"new":1,"sites":{"a":{"fault":{"kind":"new","x":1}},"b":{"fault":{"kind":"job","message":"x\u001by"}}}}"#;
    let report: Report = serde_json::from_str(json).unwrap();
    let faults: Vec<_> = report.sites.into_values().filter_map(|site| site.fault).collect();
    assert_eq!(faults, [Fault::Unknown, Fault::Job { message: "x y".to_owned().into(), fix: None }]);
    assert_eq!(Text::from("é".repeat(9_000)).as_str().len(), 4_096);
}
