//! Tests of a single core, which receives one message after another. The simulation tests several cores together.

mod formats;

use std::sync::LazyLock;

use bytes::{BufMut as _, BytesMut};
use foca::{Codec as _, Header, Member, State};
use scrimp_model::app::{APPS_MAX, AppState, DOMAINS_MAX, VERSIONS_MAX};
use scrimp_model::deploy::{
    CheckState, DEPLOY_APPS_MAX, FaultCounts, REPORTED_SECTIONS_MAX, TakeoverTraffic, TrafficReport,
};
use scrimp_model::key::KeyId;
use scrimp_model::section::Section;
use scrimp_report::OfferProblem;
use scrimp_report::warning::OfferWarning;

use super::guard::UNHEARD_MEMBERS_MAX;
use super::*;
use crate::keyring::samples;
use crate::seal;
use crate::simulation::scenario::offer;

pub(super) const ME: NodeId = NodeId(7);

pub(super) fn identity(number: u32, epoch: u64) -> Identity {
    let addr = SocketAddr::from((std::net::Ipv4Addr::from(0x0a00_0000 + number), 7377));
    Identity::new(addr, epoch, NodeId(u64::from(number)))
}

/// Creates the core of a balancer with the id 7.
pub(super) fn balancer(now: Instant) -> Core {
    let settings = Settings {
        cluster: "test".parse().unwrap(),
        identity: identity(7, 1),
        is_auto: true,
        secret: RunSecret([7; 16]),
        role: Role::Balancer,
    };
    let keyring = Keyring::new(settings.cluster.clone(), samples::holder("lb", &samples::keys(&[1])));
    Core::new(settings, Arc::new(keyring), now, SystemTime::UNIX_EPOCH, 1)
}

fn holder() -> Sender {
    static KEY: LazyLock<KeyId> = LazyLock::new(|| samples::keys(&[1])[0].id());
    Sender::Holder(*KEY)
}

/// Delivers a message to the gossip core under test. Its sender `from` has the cluster key and knows the core's node
/// id.
pub(super) fn receive(core: &mut Core, now: Instant, from: Identity, message: Message<'_>) -> Result<(), Dropped> {
    let stamp = Stamp { node: from.node, to: Tag::of(ME), addr: from.addr, version: 1 };
    core.handle(now, Input::Message { from: from.addr, sender: holder(), bytes: &message::encode(&stamp, message) })
}

/// Encodes a packet of foca that lists these members as alive.
pub(super) fn packet(from: Identity, kind: foca::Message<Identity>, members: &[Identity]) -> Vec<u8> {
    packet_with_states(from, kind, &members.iter().copied().map(Member::alive).collect::<Vec<_>>())
}

fn packet_with_states(from: Identity, kind: foca::Message<Identity>, members: &[Member<Identity>]) -> Vec<u8> {
    let header = Header { src: from, src_incarnation: 0, dst: identity(7, 1), message: kind };
    let mut packet = BytesMut::with_capacity(1 << 16);
    Codec.encode_header(&header, &mut packet).unwrap();
    packet.put_u16(members.len() as u16);
    for member in members {
        Codec.encode_member(member, &mut packet).unwrap();
    }
    packet.to_vec()
}

/// Lets the core receive a packet in which `from` lists these members as alive.
pub(super) fn introduce(core: &mut Core, now: Instant, from: Identity, members: &[Identity]) -> Result<(), Dropped> {
    let packet = packet(from, foca::Message::Gossip, members);
    receive(core, now, from, Message::Swim(&packet))
}

pub(super) fn record_of(id: Identity, version: u32, apps: &Offer) -> Record {
    let (apps, states): (Vec<_>, _) = apps.apps.iter().cloned().unzip();
    let name = format!("n{}", id.node.0).parse().unwrap();
    Record { version, states, apps: Apps::Inline(apps.into()), ..Record::new(id.node, name, Role::Backend) }
}

/// Advances the gossip core to 30 ms after `now`, so that it publishes its pending changes, and returns the newest
/// roster.
pub(super) fn roster(core: &mut Core, now: Instant) -> Arc<Roster> {
    core.handle(now + Duration::from_millis(30), Input::Wake).unwrap();
    let mut found = core.published.roster.clone();
    while let Some(effect) = core.next_effect() {
        if let Effect::Roster(roster) = effect {
            found = Some(roster);
        }
    }
    found.unwrap()
}

/// foca 2.0.0 tells a suspected member that it is dead (`TurnUndead`), even if the member refuted the suspicion in
/// time. `Core::send_packet` filters out that message. If this test fails, foca has fixed the defect: remove the filter
/// and this test.
#[test]
fn foca_still_sends_turn_undead_after_refutation() {
    let me = identity(7, 1);
    let other = identity(1, 1);
    let mut foca = Foca::new(me, foca_config(|_| true), StdRng::seed_from_u64(1), Codec);
    let mut runtime = AccumulatingRuntime::new();
    foca.apply_many(std::iter::once(Member::alive(other)), false, &mut runtime).unwrap();

    let scheduled = std::iter::from_fn(|| runtime.to_schedule());
    let token = scheduled.into_iter().find_map(|(_, timer)| match timer {
        foca::Timer::ProbeRandomMember(token) => Some(token),
        _ => None,
    });
    let token = token.expect("foca starts to probe");

    for (incarnation, state) in [(0, State::Suspect), (1, State::Alive)] {
        let update = Member::new(other, incarnation, state);
        foca.apply_many(std::iter::once(update), false, &mut runtime).unwrap();
    }
    while runtime.to_send().is_some() {}

    let timeout = foca::Timer::ChangeSuspectToDown { member_id: other, incarnation: 0, token };
    foca.handle_timer(timeout, &mut runtime).unwrap();

    assert!(foca.iter_members().any(|member| *member.id() == other), "foca has removed the member");
    let sent = std::iter::from_fn(|| runtime.to_send());
    let turn_undead =
        sent.filter(|(_, packet)| Codec.decode_header(&packet[..]).unwrap().message == foca::Message::TurnUndead);
    assert_eq!(turn_undead.map(|(to, _)| to).collect::<Vec<_>>(), [other]);
}

#[test]
fn core_drops_turn_undead_to_active_members() {
    let now = Instant::now();
    let mut core = balancer(now);
    let other = identity(1, 1);
    introduce(&mut core, now, other, &[]).unwrap();
    while core.next_effect().is_some() {}

    core.send_packet(now, &other, &packet(identity(7, 1), foca::Message::TurnUndead, &[]));
    assert_eq!(core.next_effect(), None);

    let dead = identity(2, 1);
    core.send_packet(now, &dead, &packet(identity(7, 1), foca::Message::TurnUndead, &[]));
    assert!(
        matches!(core.next_effect(), Some(Effect::Send { to, .. }) if to == dead.addr),
        "a dead member was not told that it is dead"
    );
}

#[test]
fn member_that_is_down_before_its_first_roster_is_no_firewall_problem() {
    let start = Instant::now();
    let one = identity(1, 1);
    let dead = identity(3, 1);
    let mut core = balancer(start);
    introduce(&mut core, start, one, &[identity(2, 1), dead]).unwrap();

    let down = packet_with_states(one, foca::Message::Gossip, &[Member::new(dead, 0, State::Down)]);
    receive(&mut core, start, one, Message::Swim(&down)).unwrap();
    roster(&mut core, start);

    for peer in core.peers.values_mut() {
        peer.exchange.ignores_record = true;
    }
    let problems = format!("{:?}", core.join_report().problems);
    assert!(problems.contains(&one.addr.to_string()) && !problems.contains(&dead.addr.to_string()), "{problems}");
}

/// Returns whether exactly one [`Effect::Renewed`] was emitted since the last call.
fn is_renewed(core: &mut Core) -> bool {
    std::iter::from_fn(|| core.next_effect()).filter(|effect| *effect == Effect::Renewed).count() == 1
}

#[test]
fn renewal_is_reported_but_address_change_is_not() {
    let now = Instant::now();
    let mut core = balancer(now);
    let other = identity(1, 1);

    core.handle(now, Input::LocalAddresses(vec![identity(7, 1).addr.ip()])).unwrap();
    core.handle(now, Input::LocalAddresses(vec![[10, 0, 0, 70].into()])).unwrap();
    assert_eq!((core.identity().epoch, is_renewed(&mut core)), (2, false));

    core.handle(now, Input::LocalAddresses(vec![identity(7, 1).addr.ip()])).unwrap();
    introduce(&mut core, now, other, &[]).unwrap();
    assert!(!is_renewed(&mut core));

    // Another member knows this node under a higher epoch (the timestamp in its identity), which dates from before this
    // node's clock was set back. The node must renew its identity with an epoch above that.
    receive(&mut core, now, other, Message::NewerEpoch(50)).unwrap();
    assert_eq!((core.identity().epoch, is_renewed(&mut core)), (51, true));

    // Another member has marked this node as down, so foca itself renews the identity.
    let header = Header { src: other, src_incarnation: 0, dst: core.identity(), message: foca::Message::TurnUndead };
    let mut turn_undead = BytesMut::with_capacity(1 << 10);
    Codec.encode_header(&header, &mut turn_undead).unwrap();
    turn_undead.put_u16(0);
    receive(&mut core, now, other, Message::Swim(&turn_undead)).unwrap();
    assert_eq!((core.identity().epoch, is_renewed(&mut core)), (52, true));
}

#[test]
fn one_member_introduces_at_most_1024_unheard_members() {
    let now = Instant::now();
    let mut core = balancer(now);
    let faulty = identity(1, 1);
    let made_up: Vec<Identity> = (1000..20_000).map(|number| identity(number, 1)).collect();

    let mut refused = 0;
    for members in made_up.chunks(32) {
        match introduce(&mut core, now, faulty, members) {
            Ok(()) => assert_eq!(refused, 0, "a packet was accepted after another was refused"),
            Err(dropped) => {
                assert_eq!(dropped, Dropped::Excess);
                refused += 1;
            }
        }
    }

    assert!(refused > 100);
    assert_eq!(core.foca.num_members(), 1 + UNHEARD_MEMBERS_MAX);
    assert_eq!(roster(&mut core, now).members.len(), 2 + UNHEARD_MEMBERS_MAX);

    // The limit on nodes that were only heard of applies to each member that gossips about them, so another member can
    // still introduce nodes. Once such a node sends a message itself, it no longer counts towards the limit of the
    // faulty member.
    introduce(&mut core, now, identity(2, 1), &[identity(3, 1)]).unwrap();
    for heard in &made_up[..32] {
        receive(&mut core, now, *heard, Message::RecordRequest).unwrap();
    }
    introduce(&mut core, now, faulty, &made_up[5000..5032]).unwrap();
    assert_eq!(introduce(&mut core, now, faulty, &made_up[6000..6001]), Err(Dropped::Excess));
}

#[test]
#[ignore = "slow: 4,096 members"]
fn cluster_has_at_most_4096_members() {
    let now = Instant::now();
    let mut core = balancer(now);

    for introducer in 1..=6_u32 {
        for first in (0..1024).step_by(32) {
            let members: Vec<Identity> = (first..first + 32).map(|at| identity(introducer * 10_000 + at, 1)).collect();
            let _ = introduce(&mut core, now, identity(introducer, 1), &members);
        }
    }

    let members = core.foca.iter_membership_state().len();
    assert!((MEMBERS_MAX - 32..=MEMBERS_MAX).contains(&members), "{members}");

    // The number of member records that are accepted from unknown nodes is limited too.
    let mut dropped = 0;
    for number in 100_000..100_000 + 3 * MEMBERS_MAX as u32 {
        let unknown = identity(number, 1);
        let record = record_of(unknown, 1, &offer(1, 1, 1)).encode();
        match receive(&mut core, now, unknown, Message::Record(&record)) {
            Err(Dropped::Excess) => dropped += 1,
            other => assert_eq!((other, dropped), (Ok(()), 0)),
        }
    }

    assert!(dropped > MEMBERS_MAX, "{dropped}");
    assert!(core.peers.len() <= 2 * MEMBERS_MAX, "{}", core.peers.len());
    assert!(roster(&mut core, now).members.len() <= MEMBERS_MAX + 1);
}

#[test]
fn record_is_accepted_only_from_its_owner_and_if_newer() {
    let now = Instant::now();
    let mut core = balancer(now);
    let web = identity(1, 1);
    let other = identity(2, 1);
    introduce(&mut core, now, web, &[other]).unwrap();
    let send_record =
        |core: &mut Core, from, record: &Record| receive(core, now, from, Message::Record(&record.encode()));

    send_record(&mut core, web, &record_of(web, 2, &offer(1, 1, 1))).unwrap();
    let apps_of_web = |core: &Core| core.peers[&web.node].offer.as_ref().map(|offer| offer.apps.len());
    assert_eq!(apps_of_web(&core), Some(1));

    let more = record_of(web, 9, &offer(3, 1, 1));
    assert_eq!(send_record(&mut core, other, &more), Err(Dropped::Invalid), "record of another node");

    for too_much in [offer(APPS_MAX + 1, 0, 1), offer(APPS_MAX, 1 + VERSIONS_MAX * DOMAINS_MAX / APPS_MAX, 1)] {
        let record = record_of(web, 9, &too_much);
        // Serialize the member record directly, because `Record::encode` would replace such a long list of applications
        // by its digest.
        let bytes = postcard::to_vec(&record).unwrap();
        assert_eq!(receive(&mut core, now, web, Message::Record(&bytes)), Err(Dropped::Invalid));
    }

    send_record(&mut core, web, &record_of(web, 1, &offer(2, 1, 1))).unwrap();
    assert_eq!(apps_of_web(&core), Some(1), "an older record was accepted");
    assert_eq!(core.peers[&web.node].record.as_ref().unwrap().states, [AppState::Ready]);

    send_record(&mut core, web, &more).unwrap();
    assert_eq!(apps_of_web(&core), Some(3));
}

#[test]
fn unreadable_record_is_a_problem_until_a_valid_one_arrives() {
    let now = Instant::now();
    let web = identity(1, 1);
    let mut core = balancer(now);
    introduce(&mut core, now, web, &[]).unwrap();
    roster(&mut core, now);
    let is_reported =
        |core: &Core| core.join_report().problems.iter().any(|one| one.to_string().contains("cannot read"));

    let now = now + Duration::from_millis(30);
    let record = record_of(web, 1, &offer(1, 1, 1)).encode();
    assert_eq!(receive(&mut core, now, web, Message::Record(&record[..record.len() - 1])), Err(Dropped::Invalid));
    assert!(is_reported(&core));

    receive(&mut core, now, web, Message::Record(&record)).unwrap();
    assert!(!is_reported(&core));
}

/// Takes the messages that the core wants to send, with their destinations.
fn sent_messages(core: &mut Core) -> Vec<(SocketAddr, Vec<u8>)> {
    let effects = std::iter::from_fn(|| core.next_effect());
    let sent = effects.filter_map(|effect| match effect {
        Effect::Send { to, message, .. } => Some((to, message)),
        _ => None,
    });
    sent.collect()
}

#[test]
fn balancer_uses_offer_only_after_reply_from_its_address() {
    let now = Instant::now();
    let mut core = balancer(now);
    let web = identity(1, 1);
    introduce(&mut core, now, web, &[]).unwrap();
    let record = record_of(web, 2, &offer(1, 1, 1)).encode();
    receive(&mut core, now, web, Message::Record(&record)).unwrap();

    let has_offer = |core: &Core| {
        let roster = core.published.roster.clone().unwrap();
        roster.members.iter().any(|member| member.id == web.node && member.offer.is_some())
    };

    let mut number = 0;
    for after in (0..5000).step_by(10) {
        let then = now + Duration::from_millis(after);
        core.handle(then, Input::Wake).unwrap();
        // The test simulates a backend that never receives the balancer's echo requests. It can only guess the number
        // in them, which a valid reply must repeat.
        receive(&mut core, then, web, Message::EchoReply(after as u32)).unwrap();

        let mut requests =
            sent_messages(&mut core).into_iter().filter_map(|(to, message)| match message::decode(&message)?.1 {
                Message::EchoRequest(number) if to == web.addr => Some(number),
                _ => None,
            });
        number = requests.next_back().unwrap_or(number);
        assert!(!has_offer(&core), "after {after} ms");
    }

    let then = now + Duration::from_millis(5000);
    receive(&mut core, then, web, Message::EchoReply(number)).unwrap();
    core.handle(then + Duration::from_millis(30), Input::Wake).unwrap();
    assert!(has_offer(&core));
}

/// Delivers a reply to a join request to the gossip core. In it, the member `by` reports that the request came from
/// `ip`.
fn observe(core: &mut Core, now: Instant, by: Identity, ip: [u8; 4]) {
    receive(core, now, by, Message::ObservedAddress((ip, 7377).into())).unwrap();
}

/// Creates a balancer with a public and a private address that has just sent join requests to two seeds.
fn joining_balancer(now: Instant) -> Core {
    let mut core = balancer(now);

    let local = [[203, 0, 113, 7], [10, 9, 0, 7]].map(IpAddr::from);
    core.handle(now, Input::LocalAddresses(vec![core.identity().addr.ip()])).unwrap();
    core.handle(now, Input::LocalAddresses(vec![local[0]])).unwrap();
    core.handle(now, Input::LocalAddresses(local.to_vec())).unwrap();
    assert_eq!(core.identity().addr, ([203, 0, 113, 7], 7377).into());
    core.handle(now, Input::Seeds(vec![identity(1, 1).addr, identity(2, 1).addr])).unwrap();
    core
}

#[test]
fn address_of_this_machine_is_taken_again_when_it_returns() {
    let now = Instant::now();
    let mut core = balancer(now);
    let own = core.identity().addr.ip();
    let [public, private, ipv6] = ["203.0.113.7", "10.9.0.7", "2001:db8::7"].map(|ip| ip.parse::<IpAddr>().unwrap());

    for (local, wanted) in [
        (vec![own, ipv6], own),
        // The DHCP lease of the address expires and is renewed, twice.
        (vec![ipv6], ipv6),
        (vec![own, ipv6], own),
        (vec![ipv6], ipv6),
        (vec![], ipv6),
        (vec![ipv6, own], own),
        // Another address replaces the old one, after a moment without any.
        (vec![], own),
        (vec![public, private], private),
        (vec![public], public),
        (vec![public, private], private),
    ] {
        core.handle(now, Input::LocalAddresses(local.clone())).unwrap();
        assert_eq!(core.identity().addr.ip(), wanted, "{local:?}");
    }
}

#[test]
fn backend_is_not_joined_before_it_knows_its_addresses() {
    let now = Instant::now();
    let public = SocketAddr::from(([203, 0, 113, 2], 7377));
    let member = identity(1, 1).addr;
    let mut core = balancer(now);

    core.change_address(now, public);
    core.settings.role = Role::Backend;
    assert!(core.must_choose_first(now, member));

    core.handle(now, Input::LocalAddresses(vec![public.ip()])).unwrap();
    assert!(!core.must_choose_first(now, member));
}

/// Returns the versions of member records that the core has acknowledged to `by` since the last call.
fn acknowledged(core: &mut Core, by: Identity) -> Vec<u32> {
    let sent = sent_messages(core).into_iter().filter(|(to, _)| *to == by.addr);
    let versions = sent.filter_map(|(_, message)| match message::decode(&message)?.1 {
        Message::RecordAck(version) => Some(version),
        _ => None,
    });
    versions.collect()
}

#[test]
fn machine_restored_with_its_memory_gets_a_newer_record() {
    let now = Instant::now();
    let mut core = balancer(now);
    let web = identity(1, 1);
    introduce(&mut core, now, web, &[]).unwrap();

    // The last member record repeats version 10 with different applications, as after a restore from a snapshot. The
    // balancer must acknowledge version 11, which makes the backend publish its record with a higher version.
    for (version, apps, known) in [(9, 1, 9), (5, 1, 9), (10, 1, 10), (10, 1, 10), (10, 2, 11)] {
        let record = record_of(web, version, &offer(apps, 1, 1)).encode();
        receive(&mut core, now, web, Message::Record(&record)).unwrap();
        assert_eq!(acknowledged(&mut core, web), [known]);
    }

    // Now the node under test is the one that was restored from a snapshot. Another member acknowledges a version of
    // its member record that is higher than its current one, so it must raise its version above that.
    let own = core.record.version;
    receive(&mut core, now, web, Message::RecordAck(own + 4)).unwrap();
    assert_eq!(core.record.version, own + 5);

    receive(&mut core, now, web, Message::RecordAck(u32::MAX)).unwrap();
    assert_eq!(core.record.version, own + 5, "no node is that far ahead");
}

#[test]
fn late_applications_do_not_replace_newer_ones() {
    let now = Instant::now();
    let mut core = balancer(now);
    let web = identity(1, 1);
    introduce(&mut core, now, web, &[]).unwrap();
    let record = record_of(web, 2, &offer(1, 1, 1)).encode();
    receive(&mut core, now, web, Message::Record(&record)).unwrap();

    let apps = |core: &Core| core.peers[&web.node].apps.clone();
    let newest = apps(&core);
    core.handle(now, Input::Apps(&encoded(offer(2, 1, 1)))).unwrap();
    assert!(apps(&core) == newest);
}

fn encoded(offer: Offer) -> Vec<u8> {
    crate::record::encode_apps(&offer.apps.into_iter().map(|(app, _)| app).collect::<Vec<_>>().into())
}

#[test]
fn large_offer_is_taken_by_its_digest_and_only_once() {
    let now = Instant::now();
    let mut core = balancer(now);
    let web = identity(1, 1);
    let large = offer(256, 4, 1);
    introduce(&mut core, now, web, &[]).unwrap();
    receive(&mut core, now, web, Message::Record(&record_of(web, 2, &large).encode())).unwrap();
    let is_waiting = |core: &Core| core.peers[&web.node].apps_fetch.delay.is_some();

    core.handle(now, Input::Apps(&encoded(offer(256, 4, 2)))).unwrap();
    assert!(is_waiting(&core), "applications with another digest were taken");

    core.handle(now, Input::Apps(&encoded(large.clone()))).unwrap();
    assert!(!is_waiting(&core));

    receive(&mut core, now, web, Message::Record(&record_of(web, 3, &large).encode())).unwrap();
    assert!(!is_waiting(&core), "a new record with the same applications needs a transfer");
}

#[test]
fn seed_that_is_this_node_is_no_problem() {
    let now = Instant::now();
    let mut core = balancer(now);
    let public = SocketAddr::from(([203, 0, 113, 7], 7377));
    core.handle(now, Input::Seeds(vec![public])).unwrap();

    let requests = sent_messages(&mut core);
    let (_, request) = requests.iter().find(|(to, _)| *to == public).unwrap();
    assert_eq!(core.join_report().contacts.len(), 1);

    assert!(core.handle(now, Input::Message { from: public, sender: holder(), bytes: request }).is_err());
    assert_eq!(core.join_report().contacts, []);

    for seconds in 1..30 {
        core.handle(now + Duration::from_secs(seconds), Input::Wake).unwrap();
        let effects = std::iter::from_fn(|| core.next_effect());
        assert!(!effects.into_iter().any(|effect| matches!(effect, Effect::DiagnoseSeed(_))));
    }
}

#[test]
fn private_address_is_preferred_if_all_members_see_it() {
    let now = Instant::now();
    let one = identity(1, 1);
    let other = identity(2, 1);
    let mut core = joining_balancer(now);

    for by in [one, other] {
        receive(&mut core, now, by, Message::JoinReply).unwrap();
        observe(&mut core, now, by, [10, 9, 0, 7]);
    }
    core.handle(now + Duration::from_millis(310), Input::Wake).unwrap();
    assert_eq!(core.identity().addr, ([10, 9, 0, 7], 7377).into());

    // If only one of the two members sees this balancer at its private address, the balancer keeps advertising its
    // public one.
    let mut core = joining_balancer(now);
    receive(&mut core, now, other, Message::JoinReply).unwrap();
    receive(&mut core, now, one, Message::JoinReply).unwrap();
    observe(&mut core, now, one, [10, 9, 0, 7]);
    core.handle(now + Duration::from_millis(310), Input::Wake).unwrap();
    assert_eq!(core.identity().addr, ([203, 0, 113, 7], 7377).into());
}

#[test]
fn earlier_replies_do_not_bring_a_lost_address_back() {
    let now = Instant::now();
    let one = identity(1, 1);
    let other = identity(2, 1);
    let mut core = joining_balancer(now);
    for by in [one, other] {
        receive(&mut core, now, by, Message::JoinReply).unwrap();
    }

    core.handle(now, Input::LocalAddresses(vec![[203, 0, 113, 8].into()])).unwrap();
    observe(&mut core, now, one, [203, 0, 113, 8]);
    assert_eq!(core.identity().addr, ([203, 0, 113, 8], 7377).into());
}

#[test]
fn public_address_of_another_machine_is_reported_not_taken() {
    let now = Instant::now();
    let mut core = joining_balancer(now);

    for ip in [[198, 51, 100, 1], [127, 0, 0, 1], [169, 254, 1, 1]] {
        observe(&mut core, now, identity(1, 1), ip);
    }
    observe(&mut core, now, identity(2, 1), [198, 51, 100, 1]);

    core.handle(now + Duration::from_secs(1), Input::Wake).unwrap();
    assert_eq!(core.identity().addr, ([203, 0, 113, 7], 7377).into());
    let problems = core.join_report().problems;
    assert!(problems.len() == 1 && problems[0].to_string().contains("198.51.100.1:7377"), "{problems:?}");
}

#[test]
fn feedback_fits_a_datagram_and_is_forgotten() {
    let now = Instant::now();
    let mut lb = balancer(now);
    let other = identity(1, 1);
    introduce(&mut lb, now, other, &[]).unwrap();
    receive(&mut lb, now, other, Message::Record(&record_of(other, 2, &offer(1, 1, 1)).encode())).unwrap();
    let mut members = Roster::clone(&roster(&mut lb, now));
    let backend = members.members.iter_mut().find(|member| member.id == other.node).unwrap();
    backend.offer.clone_from(&lb.peers[&other.node].offer);

    // Build the largest possible feedback.
    let problem = OfferProblem::Refused("shop".parse().unwrap(), "é\n".repeat(1000).into());
    let most = u16::MAX;
    let counts = FaultCounts { failed: most, served_by_old: most, late: most };
    let traffic = TakeoverTraffic {
        port: "65535".parse().unwrap(),
        sequence: u32::MAX,
        requests: u32::MAX,
        client_errors: u32::MAX,
        total: counts,
        check: CheckState::Avoided,
        sections: vec![(Section::of("GET", &"a".repeat(999)), counts); REPORTED_SECTIONS_MAX / DEPLOY_APPS_MAX],
    };
    let traffic = TrafficReport::Counted(vec![traffic; DEPLOY_APPS_MAX]);
    let feedback = OfferFeedback {
        direct_file: None,
        floating: Vec::new(),
        choices: Vec::new(),
        problems: vec![problem; 100],
        warnings: vec![OfferWarning::UntestedPort("shop".parse().unwrap()); 1000],
        open: Some(u32::MAX),
        idle: scrimp_report::IdleApps::all_but([]),
        traffic: traffic.clone(),
        verdict: Some(scrimp_report::Verdict::Pending),
        surroundings: Some(scrimp_model::rollout::Surroundings::default()),
    };

    let feedback = HashMap::from([(other.node, feedback)]);
    sent_messages(&mut lb);
    lb.handle(now, Input::OfferFeedback { roster: Arc::new(members), feedback }).unwrap();
    let [(to, message), ..] = &sent_messages(&mut lb)[..] else { panic!("expected a message") };
    assert!(*to == other.addr && message.len() + seal::OVERHEAD_BYTES <= DATAGRAM_BYTES_MAX, "{}", message.len());

    // Deliver that message to a second gossip core, which plays the node whose offer the balancer's feedback is about.
    let mut core = balancer(now);
    introduce(&mut core, now, other, &[]).unwrap();
    let record = Record { role: Role::Balancer, ..record_of(other, 1, &offer(0, 0, 0)) };
    receive(&mut core, now, other, Message::Record(&record.encode())).unwrap();
    receive(&mut core, now, other, message::decode(message).unwrap().1).unwrap();

    let [feedback] = &core.feedback().into_values().collect::<Vec<_>>()[..] else { panic!("expected one balancer") };
    let problems = &feedback.problems;
    assert_eq!(feedback.open, Some(u32::MAX));
    assert_eq!(core.traffic()[&other.node].1, traffic);
    assert_eq!(problems.last(), Some(&OfferProblem::More(99)), "{problems:?}");
    assert!(problems[0].to_string().starts_with("refuses application shop: é é é"), "{problems:?}");

    assert_eq!(core.warnings()[0].warnings.last(), Some(&OfferWarning::More));

    let Message::Feedback(body) = message::decode(message).unwrap().1 else { panic!("expected feedback") };
    for garbage in [&body[..body.len() / 2], &[], &[1, 1, 9]] {
        assert_eq!(receive(&mut core, now, other, Message::Feedback(garbage)), Err(Dropped::Invalid));
    }

    core.handle(now + Duration::from_secs(21), Input::Wake).unwrap();
    assert!(core.feedback().values().all(|feedback| feedback.problems.is_empty()), "{:?}", core.feedback());
    assert!(core.warnings().iter().all(|balancer| balancer.warnings.is_empty()), "{:?}", core.warnings());
}

#[test]
fn end_of_a_watch_is_not_confirmed_with_an_older_count() {
    let now = Instant::now();
    let mut lb = balancer(now);
    let backend = identity(1, 1);
    introduce(&mut lb, now, backend, &[]).unwrap();

    let record = |version, watched| {
        let mut record = record_of(backend, version, &offer(1, 1, 1));
        record.deploys.watched = watched;
        record.encode()
    };
    let report_idle = |lb: &mut Core| {
        let mut members = Roster::clone(&roster(lb, now));
        let member = members.members.iter_mut().find(|member| member.id == backend.node).unwrap();
        member.offer.clone_from(&lb.peers[&backend.node].offer);

        let feedback = HashMap::from([(backend.node, OfferFeedback { open: Some(0), ..OfferFeedback::default() })]);
        lb.handle(now, Input::OfferFeedback { roster: Arc::new(members), feedback }).unwrap();
    };
    let has_sent_feedback = |lb: &mut Core| {
        sent_messages(lb).iter().any(|(_, bytes)| matches!(message::decode(bytes).unwrap().1, Message::Feedback(_)))
    };

    // During the watch, the old program happens to have no open request.
    let port = "8080".parse().unwrap();
    let watched =
        vec![scrimp_model::deploy::Takeover { old: port, new: port, deadline_seconds: 30, diverts_gets: true }];
    receive(&mut lb, now, backend, Message::Record(&record(2, watched))).unwrap();
    report_idle(&mut lb);
    assert!(has_sent_feedback(&mut lb));

    // The watch ends, and the offer stays the same.
    receive(&mut lb, now, backend, Message::Record(&record(3, Vec::new()))).unwrap();
    assert!(!has_sent_feedback(&mut lb), "the balancer has not applied the end of the watch yet");

    report_idle(&mut lb);
    assert!(has_sent_feedback(&mut lb));
}

#[test]
fn feedback_counts_once_it_is_published() {
    let now = Instant::now();
    let mut core = balancer(now);
    core.handle(now, Input::Offer(offer(1, 1, 1))).unwrap();
    core.schedule_publish(now);
    assert!(!core.is_offer_evaluated());

    core.publish(now);
    assert!(core.is_offer_evaluated());
}

#[test]
fn nothing_waits_for_a_replaced_balancer() {
    let now = Instant::now();
    let mut core = balancer(now);
    let old = identity(1, 1);
    let new = Identity::new(old.addr, 2, NodeId(2));

    for run in [old, new] {
        introduce(&mut core, now, run, &[]).unwrap();
        let record = Record { role: Role::Balancer, ..record_of(run, 1, &offer(0, 0, 0)) };
        receive(&mut core, now, run, Message::Record(&record.encode())).unwrap();
    }

    let members = roster(&mut core, now).members.clone();
    assert!(members.iter().all(|member| member.state.is_active()), "a member seems to have left: {members:?}");
    assert_eq!(members.len(), 2);
    assert_eq!(core.feedback().into_keys().map(|name| name.to_string()).collect::<Vec<_>>(), ["n2"]);
}

#[test]
fn new_index_reaches_other_balancers_although_a_datagram_is_lost() {
    let now = Instant::now();
    let other = identity(1, 1);
    let mut core = balancer(now);
    introduce(&mut core, now, other, &[]).unwrap();
    let record = Record { role: Role::Balancer, ..record_of(other, 1, &offer(0, 0, 0)) };
    receive(&mut core, now, other, Message::Record(&record.encode())).unwrap();
    core.handle(now, Input::Index(Topic::State, [1; 16])).unwrap();

    let is_announced = |core: &mut Core| {
        let sent = sent_messages(core);
        sent.iter().any(|(to, message)| {
            let body = message::decode(message).map(|(_, body)| body);
            *to == other.addr && body == Some(Message::Index(Topic::State, [1; 16]))
        })
    };

    assert!(is_announced(&mut core));
    core.handle(now + Duration::from_millis(300), Input::Wake).unwrap();
    assert!(is_announced(&mut core), "the first message may be lost");
}

#[test]
fn balancer_without_applications_is_silent_within_2_seconds() {
    let start = Instant::now();
    let other = identity(1, 1);
    let mut core = balancer(start);
    introduce(&mut core, start, other, &[]).unwrap();
    let record = Record { role: Role::Balancer, ..record_of(other, 1, &Offer::new(Vec::new())) };
    receive(&mut core, start, other, Message::Record(&record.encode())).unwrap();

    let end = start + Duration::from_secs(2);
    while let Some(now) = core.next_deadline().filter(|deadline| *deadline < end) {
        core.handle(now, Input::Wake).unwrap();
    }

    let roster = core.published.roster.unwrap();
    let seen = roster.members.iter().find(|member| member.id == other.node).unwrap();
    assert!(seen.reach == Reach::Silent && seen.state.is_active(), "{seen:?}");
}
