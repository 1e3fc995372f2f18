//! Simulations of invited backends: their keys, their removal, and what a *thief* can do, an attacker who has stolen
//! the files of one.

use bytes::BufMut as _;
use foca::{Codec as _, Header, State};
use scrimp_model::key::ClusterKey;
use scrimp_model::member::Member;
use scrimp_model::pass::PassDigest;
use scrimp_model::testing;

use super::nat_tests::converge;
use super::scenario::offer;
use super::site::Site;
use super::*;
use crate::codec::Codec;
use crate::core::{BACKEND_HINTS_MAX, BALANCER_HINTS_MAX};
use crate::message::{self, Hop, Message, Stamp, Tag};
use crate::record::{Apps, Presence, Record};

const THIEF: u32 = 2;
const VICTIM: u32 = 3;

/// Starts the balancers 0 and 1 and the invited backends 2 to 5, with real encryption. Host 5 is behind NAT. Only host
/// 0 is a seed.
fn cluster(seed: u64) -> Simulation {
    let mut sim = Simulation::new(seed, Mode::Scrimp, 10);
    sim.seals = true;
    sim.sites.of.insert(5, Site::Home(40_000));
    (0..6).for_each(|host| start(&mut sim, host));

    converge(&mut sim, 2 * SECOND);
    sim.run(5 * SECOND);
    sim.reset_counters();
    sim
}

fn start(sim: &mut Simulation, host: u32) {
    sim.begin(host, 2, Seeds::Fixed(vec![0]));
}

fn identity(sim: &Simulation, host: u32) -> Identity {
    sim.host(host).unwrap().identity
}

fn member(sim: &Simulation, observer: u32, host: u32) -> Option<&Member> {
    let id = identity(sim, host).node;
    sim.host(observer).unwrap().roster.as_ref().unwrap().members.iter().find(|member| member.id == id)
}

fn problems(sim: &Simulation, host: u32) -> String {
    format!("{:?}", sim.host(host).unwrap().join.as_ref().unwrap().problems)
}

/// Makes the attacker send `message` with the forged sender `from`, in three ways: encrypted with the key that all
/// invited backends share, and with its own backend key both directly and through a balancer.
fn forge(sim: &mut Simulation, from: Identity, to: u32, message: Message<'_>) {
    let to = identity(sim, to);
    let stamp = Stamp { node: from.node, to: Tag::of(to.node), addr: from.addr, version: 1000 };
    let bytes = message::encode(&stamp, message);

    sim.send(THIEF, to.addr, Seal::Mesh, bytes.clone());
    sim.send(THIEF, address_of(0), Seal::ToBalancer, message::wrap(Hop::To(to.node), &bytes));
    sim.send(THIEF, to.addr, Seal::ToBalancer, bytes);
}

fn record(node: NodeId, role: Role, presence: Presence) -> Vec<u8> {
    let (apps, states): (Vec<_>, _) = offer(1, 1, 999).apps.into_iter().unzip();
    let name = "boss".parse().unwrap();
    Record { version: 1000, presence, states, apps: Apps::Inline(apps.into()), ..Record::new(node, name, role) }
        .encode()
}

fn packet(src: Identity, dst: Identity, updates: &[(Identity, State)]) -> Vec<u8> {
    let mut packet = Vec::new();
    Codec.encode_header(&Header { src, src_incarnation: 0, dst, message: foca::Message::Gossip }, &mut packet).unwrap();
    packet.put_u16(updates.len() as u16);

    for (id, state) in updates {
        Codec.encode_member(&foca::Member::new(*id, 0, *state), &mut packet).unwrap();
    }

    packet
}

#[test]
fn balancers_know_passes_and_backends_only_outlines() {
    let mut sim = cluster(0);
    sim.input(0, Input::Offer(offer(1, 1, 1)));
    sim.run(SECOND);

    let domains =
        |observer, host| member(&sim, observer, host).unwrap().offer.as_ref().unwrap().apps[0].0.domains.len();
    for host in 2..6 {
        let pass = &sim.host(host).unwrap().envelope.keyring.credentials.pass;
        for balancer in 0..2 {
            assert_eq!((member(&sim, balancer, host).unwrap().pass.as_ref(), domains(balancer, host)), (Some(pass), 1));
        }
        for other in (2..6).filter(|other| *other != host) {
            assert_eq!((member(&sim, other, host).unwrap().pass.as_ref(), domains(other, host)), (None, 0));
        }
        assert_eq!((domains(host, 0), domains(1, 0)), (0, 1), "the offer of a balancer");
    }
}

#[test]
fn backends_with_and_without_the_cluster_key_form_one_cluster() {
    let mut sim = cluster(1);

    sim.invites = false;
    (6..8).for_each(|host| start(&mut sim, host));
    converge(&mut sim, 2 * SECOND);
    sim.run(10 * SECOND);

    let version = sim.view_version;
    sim.run(MINUTE);
    assert_eq!(sim.view_version, version, "a host saw another one change");

    for (observer, host) in (0..8).flat_map(|observer| (0..8).map(move |host| (observer, host))) {
        assert!(member(&sim, observer, host).unwrap().name.is_some(), "{observer} about {host}");
        assert_eq!(problems(&sim, observer), "[]");
    }
}

#[test]
fn key_decides_name_and_role() {
    let mut sim = cluster(2);
    let thief = identity(&sim, THIEF);

    for to in [0, 1, 4] {
        forge(&mut sim, thief, to, Message::Record(&record(thief.node, Role::Balancer, Presence::Staying)));
        sim.run(100 * MS);

        let seen = member(&sim, to, THIEF).unwrap();
        assert_eq!(seen.role, Some(Role::Backend));
        assert!(to == 4 || seen.name.as_ref().unwrap().as_str() == "n2", "{seen:?}");
    }
}

#[test]
fn thief_cannot_speak_for_a_backend_or_a_balancer() {
    let mut sim = cluster(3);
    let pass = sim.host(THIEF).unwrap().envelope.keyring.credentials.pass.encode();
    let proof = [&secret_of(sim.host(THIEF).unwrap().run).0[..], &pass].concat();

    for (victim, to) in [(VICTIM, 0), (VICTIM, 1), (1, 0), (0, 4), (1, 4)] {
        let id = identity(&sim, victim);
        let before = member(&sim, to, victim).cloned();

        forge(&mut sim, id, to, Message::Pass(&proof));
        sim.run(100 * MS);
        forge(&mut sim, id, to, Message::Record(&record(id.node, Role::Backend, Presence::Leaving)));
        sim.run(SECOND);

        assert_eq!(member(&sim, to, victim).cloned(), before, "host {to} about {victim}");
    }
}

#[test]
fn unverified_update_cannot_kill_move_or_replace_a_member() {
    let mut sim = cluster(4);
    sim.host_mut(THIEF).unwrap().is_impaired = true;

    for round in 0..120 {
        let thief = identity(&sim, THIEF);
        let victim = identity(&sim, [VICTIM, 1][round % 2]);
        let newer = Identity { epoch: victim.epoch + 1000, ..victim };
        let lies = [
            (victim, State::Down),
            (newer, State::Down),
            (Identity { addr: thief.addr, ..newer }, State::Alive),
            (Identity { node: thief.node, ..newer }, State::Alive),
            (Identity { node: NodeId(77), ..newer }, State::Alive),
            (Identity { node: NodeId(78), epoch: u64::MAX, ..victim }, State::Down),
        ];

        let lie = lies[round / 2 % lies.len()];
        for to in [0, 1, 3, 4] {
            let dst = identity(&sim, to);
            forge(&mut sim, thief, to, Message::Swim(&packet(thief, dst, &[lie])));
            let usurper = Identity { node: thief.node, addr: thief.addr, ..newer };
            forge(&mut sim, thief, to, Message::Swim(&packet(usurper, dst, &[])));
        }

        for _ in 0..10 {
            sim.run(25 * MS);
            for (observer, host) in [(0, VICTIM), (1, VICTIM), (0, 1), (4, 1)] {
                let seen =
                    member(&sim, observer, host).unwrap_or_else(|| panic!("round {round}: {observer} lost {host}"));
                let is_usable = seen.state.is_active() && seen.address == address_of(host) && seen.offer.is_some();
                assert!(is_usable, "round {round}, {observer} about {host}: {seen:?}");
            }
        }
    }

    assert_eq!(sim.false_removals, 0);
}

/// An attacker claims that a paused member has moved to another address. The victim is in turn an invited backend, a
/// backend with the cluster key, and a balancer.
#[test]
fn unverified_update_cannot_move_a_member_that_is_silent_for_a_moment() {
    for (victim, other_pass) in [(VICTIM, false), (VICTIM, true), (6, false), (6, true), (1, false)] {
        let mut sim = cluster(9);
        sim.invites = false;
        start(&mut sim, 6);
        converge(&mut sim, 2 * SECOND);
        sim.run(5 * SECOND);

        let thief = identity(&sim, THIEF);
        let real = identity(&sim, victim);
        let pass = if other_pass { Some(PassDigest([9; 16])) } else { real.pass };
        let lie = Identity { addr: address_of(99), epoch: real.epoch + 1000, pass, ..real };

        sim.pause(victim);
        for round in 0..70 {
            if round == 25 {
                sim.resume(victim);
            }

            for to in [0, 4] {
                let dst = identity(&sim, to);
                forge(&mut sim, thief, to, Message::Swim(&packet(thief, dst, &[(lie, State::Alive)])));
            }
            sim.run(100 * MS);

            let seen = member(&sim, 0, victim).unwrap();
            let is_in_use = victim == 1 || (!sim.seen(0, victim).is_removed && seen.offer.is_some());
            assert!(seen.address == real.addr && (is_in_use || round < 35), "{lie:?}, round {round}: {seen:?}");
        }
    }
}

#[test]
fn flood_of_false_members_is_bounded_and_keeps_no_backend_out() {
    let mut sim = cluster(10);
    sim.host_mut(THIEF).unwrap().is_impaired = true;

    let made_up = |number: u32| Identity {
        pass: Some(PassDigest(u128::from(number).to_be_bytes())),
        ..Identity::new(address_of(number), 1, NodeId(number.into()))
    };

    // All invited backends share the mesh key, so it does not prove who is sending. The attacker can therefore claim a
    // new identity in each packet.
    for first in (1000..4000).step_by(20) {
        let lies: Vec<_> = (first + 1..first + 20).map(|number| (made_up(number), State::Alive)).collect();
        for (src, to) in [(made_up(first), 4), (identity(&sim, THIEF), 0)] {
            let dst = identity(&sim, to);
            forge(&mut sim, src, to, Message::Swim(&packet(src, dst, &lies)));
        }
        sim.run(MS);
    }

    sim.run(2 * SECOND);
    start(&mut sim, 6);
    sim.run(2 * SECOND);

    let listed = |host| sim.host(host).unwrap().roster.as_ref().unwrap().members.len() - 7;
    assert!(listed(0) <= 2 * BALANCER_HINTS_MAX, "{}", listed(0));
    assert!((1000..=BACKEND_HINTS_MAX + 2 * BALANCER_HINTS_MAX).contains(&listed(4)), "{}", listed(4));
    for (balancer, host) in [0, 1].into_iter().flat_map(|balancer| (3..7).map(move |host| (balancer, host))) {
        let seen = member(&sim, balancer, host).unwrap();
        assert!(seen.offer.is_some() && !sim.seen(balancer, host).is_removed, "{balancer} about {host}: {seen:?}");
    }
    assert_eq!(sim.false_removals, 0);
}

#[test]
fn removed_backend_is_out_at_once_and_for_good() {
    let mut sim = cluster(5);
    let removals = Arc::new(samples::removal("n2"));
    let stolen = sim.host(THIEF).unwrap().envelope.keyring.mesh[0];
    sim.host_mut(THIEF).unwrap().is_impaired = true;

    (0..2).for_each(|balancer| sim.input(balancer, Input::Removals(Arc::clone(&removals))));
    sim.run(50 * MS);
    assert!(problems(&sim, THIEF).contains("was removed"));

    let stays_out = |sim: &mut Simulation| {
        for _ in 0..600 {
            assert_eq!((member(sim, 0, THIEF), member(sim, 1, THIEF)), (None, None));
            sim.run(100 * MS);
        }
        assert!(problems(sim, THIEF).contains("was removed"));
    };
    stays_out(&mut sim);

    assert!((3..6).all(|host| !sim.host(host).unwrap().envelope.keyring.mesh.contains(&stolen)));
    assert!(!sim.seen(VICTIM, THIEF).is_active());

    sim.crash(THIEF);
    start(&mut sim, THIEF);
    sim.host_mut(THIEF).unwrap().is_impaired = true;
    stays_out(&mut sim);

    assert_eq!((sim.false_removals, sim.false_downs), (0, 0));
}

#[test]
fn new_cluster_key_and_new_passes_cost_no_backend() {
    for invites in [true, false] {
        let mut sim = cluster(6);
        sim.invites = invites;
        (6..8).for_each(|host| start(&mut sim, host));
        converge(&mut sim, 2 * SECOND);

        for balancer in 0..2 {
            sim.change_keys(balancer, &[2, 1]);
            sim.run(5 * SECOND);
        }

        for host in 3..7 {
            sim.input(host, Input::Credentials(samples::invited(&format!("n{host}"), 2)));
            sim.run(5 * SECOND);
        }

        for late in [THIEF, 7] {
            sim.host_mut(late).unwrap().is_impaired = true;
        }
        for balancer in 0..2 {
            sim.change_keys(balancer, &[2]);
            sim.run(50 * MS);
            assert_eq!((member(&sim, balancer, THIEF), member(&sim, balancer, 7)), (None, None));
            sim.run(SECOND);
        }
        sim.run(MINUTE);

        assert!(problems(&sim, THIEF).contains("no longer accepts"));
        assert_eq!(sim.false_removals, 0, "invites: {invites}");
        assert!(sim.has_converged(), "invites: {invites}");
        assert_eq!(problems(&sim, 0), "[]");

        sim.crash(7);
        sim.input(THIEF, Input::Credentials(samples::invited("n2", 2)));
        sim.host_mut(THIEF).unwrap().is_impaired = false;
        converge(&mut sim, 30 * SECOND);
    }
}

#[test]
fn holder_that_only_claims_the_new_key_is_expelled() {
    let mut sim = cluster(7);
    sim.invites = false;
    start(&mut sim, 6);
    converge(&mut sim, 2 * SECOND);

    let liar = identity(&sim, 6);
    let mut record = Record::decode(&record(liar.node, Role::Backend, Presence::Staying)).unwrap();
    record.holder = crate::record::Holder::of(&Keyring::new(
        "test".parse().unwrap(),
        samples::holder("n6", &samples::keys(&[2, 1])),
    ));

    let stamp = Stamp { node: liar.node, to: Tag::of(identity(&sim, 0).node), addr: liar.addr, version: 1000 };
    let bytes = message::encode(&stamp, Message::Record(&record.encode()));
    sim.send(6, address_of(0), Seal::Cluster(ClusterKey([1; 32]).id()), bytes);
    sim.run(100 * MS);

    sim.change_keys(0, &[2]);
    sim.run(2100 * MS);
    assert_eq!(member(&sim, 0, 6), None);
}

#[test]
fn restarted_balancer_has_its_backends_back_at_once() {
    for seed in testing::seeds(5) {
        let mut sim = cluster(seed);

        sim.crash(1);
        sim.run(30 * SECOND);
        let addresses = (2..6).map(|host| member(&sim, 0, host).unwrap().address).collect();

        sim.crash(0);
        start(&mut sim, 0);
        sim.input(0, Input::Seeds(addresses));

        let took = sim.wait(MINUTE, Simulation::has_all_offers);
        assert!(took.is_some_and(|took| took < 500 * MS), "seed {seed}: {took:?}");
    }
}

#[test]
fn epoch_of_a_thief_locks_no_balancer_out() {
    for ahead in [1 << 45, (1 << 46) - 1_800_000_100_000, 1 << 47].map(Duration::from_millis) {
        let mut sim = cluster(9);

        // Simulate an attacker who has the cluster key and runs at the address of balancer 1, with an epoch (start
        // time) far in the future. Then start the real balancer there again.
        for wall in [sim.wall + ahead, sim.wall] {
            sim.crash(1);
            sim.wall = wall;
            start(&mut sim, 1);
            sim.run(15 * SECOND);
        }

        let is_listed = |observer, host| member(&sim, observer, host).is_some_and(|member| member.state.is_active());
        assert!(is_listed(0, 1) && is_listed(1, 0), "{ahead:?}");
    }
}

/// An attacker who impersonates a balancer must not keep the real one out of the roster for good: `scrimp revoke` waits
/// for confirmation only from the balancers in the roster.
#[test]
fn thief_at_the_address_of_a_balancer_hides_it_only_until_its_key_is_deleted() {
    for (seed, ahead) in testing::seeds(12).zip([1000, 1 << 45].into_iter().cycle()) {
        let mut sim = cluster(seed);
        sim.run(MINUTE);

        let old_key = Seal::Cluster(ClusterKey([1; 32]).id());
        sim.invites = false;
        start(&mut sim, 6);
        (0..2).for_each(|host| sim.change_keys(host, &[2, 1]));
        sim.run(2 * SECOND);

        let epoch = identity(&sim, 1).epoch + ahead;
        for step in 0..seed * 10 + 1 {
            let to = identity(&sim, 0);
            let lie = Identity::new(address_of(1), epoch + step * 100, NodeId(666));
            let stamp = Stamp { node: lie.node, to: Tag::of(to.node), addr: lie.addr, version: 0 };
            sim.send(6, to.addr, old_key, message::encode(&stamp, Message::Swim(&packet(lie, to, &[]))));
            sim.run(100 * MS);
        }

        sim.crash(6);
        (0..2).for_each(|host| sim.change_keys(host, &[2]));
        sim.run(50 * MS);

        let is_active = |sim: &Simulation| member(sim, 0, 1).expect("the balancer is hidden").state.is_active();
        assert!(sim.wait(5 * SECOND, is_active).is_some(), "seed {seed}");
    }
}

#[test]
fn old_backend_returns_when_a_copy_of_it_stops() {
    for stop in [Simulation::leave, Simulation::crash] {
        let mut sim = cluster(8);

        // Host 6 looks like a backend that started a day ago. Host 7 is a newly started clone of it, with the same
        // credentials.
        for (host, clock_back) in [(6, 24 * 60 * MINUTE), (7, Duration::ZERO)] {
            sim.start(Start { clock_back, ..Start::new(host, Role::Backend, Seeds::Fixed(vec![0]), offer(1, 1, 1)) });
            sim.input(host, Input::Credentials(samples::invited("original", 1)));
            sim.run(2 * SECOND);
        }

        let is_used = |sim: &Simulation, balancer, host| {
            member(sim, balancer, host).is_some_and(|member| member.state.is_active() && member.offer.is_some())
        };
        assert!(is_used(&sim, 0, 7) && !is_used(&sim, 0, 6), "the copy has the entry");

        stop(&mut sim, 7);
        let took = sim.wait(15 * SECOND, |sim| is_used(sim, 0, 6) && is_used(sim, 1, 6));
        assert!(took.is_some(), "the original stays out of use");
    }
}

#[test]
fn two_machines_with_one_pass_are_reported() {
    let mut sim = cluster(8);
    sim.start(Start::new(6, Role::Backend, Seeds::Fixed(vec![0]), offer(1, 1, 1)));
    sim.input(6, Input::Credentials(samples::invited("n3", 1)));
    sim.run(20 * SECOND);

    assert!(problems(&sim, 0).contains("two machines use the key of n3"), "{}", problems(&sim, 0));

    sim.crash(6);
    sim.run(30 * SECOND);
    converge(&mut sim, 30 * SECOND);
    assert_eq!(problems(&sim, 0), "[]");
}

#[test]
fn rumour_of_a_dead_node_blames_no_firewall() {
    let mut sim = cluster(1);
    let sender = identity(&sim, THIEF);
    let dead = Identity::new(address_of(9), 0, NodeId(999));

    // Keep spreading a rumour that a nonexistent node is alive, each time with a higher SWIM incarnation number, which
    // overrides any suspicion. The node thus stays listed for so long that its silence could be mistaken for a firewall
    // problem.
    for incarnation in 0..100 {
        let mut rumour = packet(sender, identity(&sim, VICTIM), &[]);
        rumour.truncate(rumour.len() - size_of::<u16>());
        rumour.put_u16(1);
        Codec.encode_member(&foca::Member::new(dead, incarnation, State::Alive), &mut rumour).unwrap();

        forge(&mut sim, sender, VICTIM, Message::Swim(&rumour));
        sim.run(SECOND / 4);
        assert!(!problems(&sim, VICTIM).contains("allow UDP"), "incarnation {incarnation}");
    }
}
