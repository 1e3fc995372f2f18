//! Tests of a single balancer that gets forged gossip from a compromised backend.

use bytes::BufMut as _;
use foca::{Codec as _, State};
use scrimp_model::pass::{Origin, Pass, PassDigest};

use super::hints::{BALANCER_HINTS_MAX, ENTRIES_PER_NODE_MAX, HINTS_PER_PASS_MAX};
use super::reusable::INVITATION_KEYS_MAX;
use super::tests::{ME, balancer, identity, introduce, packet, receive, record_of, roster};
use super::*;
use crate::keyring::samples;
use crate::simulation::scenario::offer;

const MS: Duration = Duration::from_millis(1);

/// An invited backend.
struct Backend {
    id: Identity,
    /// The source address of the backend's datagrams.
    from: SocketAddr,
    sender: Sender,
    /// The body of the [`Message::Pass`] with which the backend proves its identity: the secret from which its node id
    /// is derived, and its pass (credential).
    proof: Vec<u8>,
}

impl Backend {
    fn new(number: u8) -> Self {
        Self::with_pass(number.into(), RunSecret([number; 16]), &samples::invited(&format!("n{number}"), 1).pass)
    }

    /// Creates a backend that has joined with the reusable invitation of this name.
    fn of_invitation(number: u32, invitation: &str) -> Self {
        let origin = Origin::Reusable(samples::invited(invitation, 1).pass.node.clone());
        let pass = Pass { origin, ..Pass::clone(&samples::invited(&format!("n{number}"), 1).pass) };
        Self::with_pass(number, RunSecret(u128::from(number).to_be_bytes()), &pass)
    }

    fn with_pass(number: u32, secret: RunSecret, pass: &Pass) -> Self {
        let id = Identity { node: secret.node(), pass: Some(pass.digest()), ..identity(number, 1) };
        let sender = Sender::Invited(pass.digest(), samples::keys(&[1])[0].id());
        Self { id, from: id.addr, sender, proof: [&secret.0[..], &pass.encode()].concat() }
    }

    fn join(self, core: &mut Core, now: Instant) -> Self {
        self.send(core, now, Message::Pass(&self.proof));
        self.tell(core, now, State::Alive, &[]);
        self
    }

    fn send(&self, core: &mut Core, now: Instant, message: Message<'_>) {
        let stamp = Stamp { node: self.id.node, to: Tag::of(ME), addr: self.id.addr, version: 1 };
        let bytes = message::encode(&stamp, message);
        core.handle(now, Input::Message { from: self.from, sender: self.sender, bytes: &bytes }).unwrap();
    }

    /// Sends a gossip packet that claims that these members are in this state.
    fn tell(&self, core: &mut Core, now: Instant, state: State, members: &[Identity]) {
        let mut packet = packet(self.id, foca::Message::Gossip, &[]);
        packet.truncate(packet.len() - 2);
        packet.put_u16(members.len() as u16);
        for id in members {
            Codec.encode_member(&foca::Member::new(*id, 0, state), &mut packet).unwrap();
        }

        self.send(core, now, Message::Swim(&packet));
    }

    /// Returns the backend's entry in the balancer's roster 30 ms after `now`.
    fn member(&self, core: &mut Core, now: Instant) -> Member {
        roster(core, now).members.iter().find(|member| member.id == self.id.node).unwrap().clone()
    }
}

fn entries(core: &Core) -> usize {
    core.foca.iter_membership_state().len()
}

#[test]
fn one_node_id_gets_few_entries() {
    for state in [State::Alive, State::Down] {
        let now = Instant::now();
        let mut core = balancer(now);
        let thief = Backend::new(1).join(&mut core, now);

        for (first, node, expected) in [(1000, ME, 1), (2000, NodeId(99), 1 + ENTRIES_PER_NODE_MAX)] {
            let lies: Vec<Identity> = (first..first + 200).map(|at| Identity { node, ..identity(at, 1) }).collect();
            for lies in lies.chunks(20) {
                thief.tell(&mut core, now, state, lies);
            }
            assert_eq!(entries(&core), expected, "{node:?}, {state:?}");
        }
    }
}

#[test]
fn entries_of_one_node_id_count_towards_the_limit_of_members() {
    let now = Instant::now();
    let mut core = balancer(now);
    let faulty = identity(1, 1);
    let lies: Vec<Identity> = (1000..5200).map(|at| Identity { node: faulty.node, ..identity(at, 1) }).collect();

    let refused = lies.chunks(32).filter(|lies| introduce(&mut core, now, faulty, lies).is_err()).count();
    assert!(refused > 0 && entries(&core) <= MEMBERS_MAX, "{} entries", entries(&core));
}

#[test]
fn keys_of_one_reusable_invitation_crowd_out_nobody() {
    let now = Instant::now();
    let mut core = balancer(now);
    let is_admitted = |core: &mut Core, now: Instant, backend: Backend| {
        backend.send(core, now, Message::Pass(&backend.proof));
        core.peers.contains_key(&backend.id.node)
    };

    let numbers = (1000..).take(INVITATION_KEYS_MAX + 10);
    let admitted = numbers.filter(|number| is_admitted(&mut core, now, Backend::of_invitation(*number, "stolen")));
    assert_eq!(admitted.count(), INVITATION_KEYS_MAX);
    assert!(is_admitted(&mut core, now, Backend::of_invitation(10, "other")));
    assert!(is_admitted(&mut core, now, Backend::new(11)));

    // These backends have never become members, so the balancer forgets them after a minute.
    let later = now + Duration::from_secs(120);
    core.publish(later);
    assert!(is_admitted(&mut core, later, Backend::of_invitation(12, "stolen")));
}

#[test]
fn false_members_of_one_pass_crowd_out_nobody() {
    let now = Instant::now();
    let mut core = balancer(now);
    let flood = |core: &mut Core, by: &Backend, first: u32| {
        let lies: Vec<Identity> = (first..first + 300).map(|number| identity(number, 1)).collect();
        for lies in lies.chunks(20) {
            by.tell(core, now, State::Alive, lies);
        }
    };

    let thief = Backend::new(1).join(&mut core, now);
    flood(&mut core, &thief, 1000);
    assert_eq!(entries(&core), 1 + HINTS_PER_PASS_MAX);

    // Another balancer relays the members that the attacking backend has forged. They must stay unconfirmed and still
    // count against the number of members that the attacker may introduce, so that it cannot add more.
    let repeated: Vec<Identity> = (1000..1020).map(|number| identity(number, 1)).collect();
    introduce(&mut core, now, identity(2, 1), &repeated).unwrap();
    flood(&mut core, &thief, 2000);
    assert_eq!(entries(&core), 2 + HINTS_PER_PASS_MAX);

    Backend::new(3).join(&mut core, now).tell(&mut core, now, State::Alive, &[identity(4, 1)]);
    assert!(core.listed_identity(identity(4, 1).member_key()).is_some(), "an honest backend cannot name a balancer");

    // Honest backends relay forged members too, so a limit per backend is not enough. The total number of hints
    // (members that only backends have reported) is limited as well.
    for number in 10..20 {
        let backend = Backend::new(number).join(&mut core, now);
        flood(&mut core, &backend, 1000 * u32::from(number));
    }
    assert_eq!(entries(&core), 13 + BALANCER_HINTS_MAX);

    Backend::new(20).join(&mut core, now);
    introduce(&mut core, now, identity(2, 1), &[identity(5, 1)]).unwrap();
    assert_eq!(entries(&core), 15 + BALANCER_HINTS_MAX, "a real member was kept out");
}

#[test]
fn dead_identities_in_one_entry_share_a_timer() {
    let now = Instant::now();
    let mut core = balancer(now);
    let thief = Backend::new(1).join(&mut core, now);

    for epoch in 1..100 {
        thief.tell(&mut core, now, State::Down, &[identity(1000, epoch)]);
    }

    let timers = core.timers.queue.values();
    assert_eq!(timers.filter(|timer| matches!(timer, Timer::Foca(foca::Timer::RemoveDown(_)))).count(), 1);
}

#[test]
fn echo_reply_without_a_request_proves_nothing() {
    let now = Instant::now();
    let mut core = balancer(now);
    let thief = Backend::new(1).join(&mut core, now);
    thief.send(&mut core, now, Message::Record(&record_of(thief.id, 1, &offer(1, 1, 1)).encode()));

    // The balancer has not sent its first echo request yet, so this reply must not verify the address.
    thief.send(&mut core, now, Message::EchoReply(0));

    let seen = thief.member(&mut core, now);
    assert!(seen.name.is_some() && seen.offer.is_none() && seen.reach == Reach::Unknown, "{seen:?}");
}

#[test]
fn backend_cannot_claim_the_address_of_its_router() {
    let now = Instant::now();
    let router = SocketAddr::from(([203, 0, 113, 1], 40_000));
    let mut core = balancer(now);
    let thief = Backend { from: router, ..Backend::new(1) }.join(&mut core, now);
    let record = Record { other_address: Some(router), ..record_of(thief.id, 1, &offer(1, 1, 1)) };
    thief.send(&mut core, now, Message::Record(&record.encode()));

    let seen = thief.member(&mut core, now);
    assert!(seen.name.is_some() && seen.address == router && seen.is_behind_nat, "{seen:?}");
}

/// A balancer that has just started gets a forged identity for an honest backend, before it hears from that backend
/// itself. The identity with the proven credential must win, although the forged one claims to be newer.
#[test]
fn identity_with_the_proved_pass_outranks_a_newer_one() {
    let now = Instant::now();
    let mut core = balancer(now);
    let thief = Backend::new(1).join(&mut core, now);
    let victim = Backend::new(2);

    let lie = Identity { addr: thief.id.addr, epoch: 1000, pass: Some(PassDigest([9; 16])), ..victim.id };
    thief.tell(&mut core, now, State::Suspect, &[lie]);
    let victim = victim.join(&mut core, now);

    let seen = victim.member(&mut core, now);
    assert_eq!((seen.address, seen.state), (victim.id.addr, MemberState::Alive));
}

#[test]
fn earlier_lie_does_not_move_a_node_that_has_used_its_key() {
    let now = Instant::now();
    let mut core = balancer(now);
    let thief = Backend::new(1).join(&mut core, now);
    let invited = Backend::new(2);
    let holder = Backend::new(3).id;
    let other_balancer = identity(4, 1);

    let victims = [invited.id, holder, other_balancer];
    thief.tell(&mut core, now, State::Alive, &victims.map(|id| Identity { addr: thief.id.addr, epoch: 1000, ..id }));
    roster(&mut core, now);

    let now = now + 30 * MS;
    invited.join(&mut core, now);
    for id in [holder, other_balancer] {
        receive(&mut core, now, id, Message::RecordRequest).unwrap();
    }

    let roster = roster(&mut core, now);
    let address = |id: Identity| roster.members.iter().find(|member| member.id == id.node).unwrap().address;
    assert_eq!(victims.map(address), victims.map(|id| id.addr));
}

#[test]
fn pass_for_another_run_of_the_balancer_is_only_asked_for_again() {
    let now = Instant::now();
    let mut core = balancer(now);
    let old = Backend::new(1);

    for to in [Tag::ANY, Tag::of(NodeId(77))] {
        while core.next_effect().is_some() {}
        let bytes =
            message::encode(&Stamp { node: old.id.node, to, addr: old.id.addr, version: 1 }, Message::Pass(&old.proof));

        core.handle(now, Input::Message { from: old.from, sender: old.sender, bytes: &bytes }).unwrap();
        let Some(Effect::Send { message, .. }) = core.next_effect() else { panic!("no request") };
        assert_eq!(message::decode(&message).unwrap().1, Message::PassRequest);
        assert!(core.peers.is_empty() && core.next_effect().is_none());
    }
}

#[test]
fn late_passes_of_other_runs_do_not_evict_the_listed_one() {
    let now = Instant::now();
    let mut core = balancer(now);
    let running = Backend::new(1).join(&mut core, now);

    for number in 2..10 {
        let mut old = Backend::new(1);
        let secret = RunSecret([number; 16]);
        old.id.node = secret.node();
        old.proof[..16].copy_from_slice(&secret.0);
        old.send(&mut core, now + MS, Message::Pass(&old.proof));
    }

    assert!(core.peers.len() == 4 && core.peers[&running.id.node].trust.sender == Some(running.sender));
}
