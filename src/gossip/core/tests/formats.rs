//! Checks the gossip's wire formats against their fixtures, and that they tolerate the additions of a later version.

use std::net::SocketAddr;
use std::sync::Arc;

use foca::Codec as _;
use scrimp_model::app::{App, AppState, Protocol, RawField};
use scrimp_model::deploy::{
    CheckState, Deploy, DeployOutcome, Deploys, FaultCounts, OnlyCheck, Takeover, TakeoverTraffic, TrafficReport,
};
use scrimp_model::document::{Topic, digest_of};
use scrimp_model::invitation::Permissions;
use scrimp_model::member::{NodeId, Role};
use scrimp_model::pass::Pass;
use scrimp_model::rollout::{PlainHost, Query, Question, RemoteRoute, Surroundings, WorkingPage};
use scrimp_model::section::Section;
use scrimp_model::shared_settings::{SharedSetting, SharedValue};
use scrimp_model::standby::PrimaryChoice;
use scrimp_model::testing::{Growth, backend, check_format, check_text, vector, vector_bytes, with_unknown_variants};
use scrimp_model::worker::Worker;
use scrimp_model::{Failure, wire};
use scrimp_report::warning::OfferWarning;
use scrimp_report::{DirectFile, IdleApps, OfferFeedback, OfferProblem, Verdict};

use crate::codec::{self, Codec};
use crate::core::feedback::Feedback;
use crate::core::mesh::Announcement;
use crate::identity::Identity;
use crate::invitation::{Invitation, wire as joining};
use crate::keyring::{Keyring, MeshKey, Seal, samples};
use crate::message::{self, Hop, Message, Refusal, Stamp, Tag};
use crate::record::{Apps, Catalog, Head, Holder, Presence, Record, decode_apps, encode_apps};
use crate::request::Request;
use crate::seal::Cipher;

fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

fn address() -> SocketAddr {
    parse("[2001:db8::1]:7377")
}

fn keyring() -> Arc<Keyring> {
    Arc::new(Keyring::new(parse("shop"), samples::holder("lb", &samples::keys(&[1]))))
}

fn record() -> Record {
    use AppState::{Busy, Closing, Draining, Finishing, Pausing, Ready, Starting};
    use Protocol::{H2, H2c, Http, Https, Tcp, Tls, Udp};
    let app = |(protocol, at)| App::new(parse(&format!("app-{at}")), protocol, parse("8080"), parse(&format!("8{at}")));
    let apps = [Http, Https, H2c, Tcp, Udp, Tls, H2].into_iter().zip(0..).map(app).collect();
    let workers =
        vec![Worker { name: parse("jobs"), site: Some(parse("shop")), release: Some(parse("v2")), is_failing: true }];

    let last = Deploy {
        number: 2,
        apps: vec![parse("shop")],
        outcome: DeployOutcome::RolledBack,
        release: Some(parse("v3")),
        only_check: Some(OnlyCheck::HealthCheck),
        details: Some(String::from("it is slow").into()),
    };
    let watched = vec![Takeover { old: parse("8080"), new: parse("8081"), deadline_seconds: 30, diverts_gets: true }];

    Record {
        version: 3,
        scrimp_version: Some(parse("0.1.0")),
        presence: Presence::Stopping,
        other_address: Some(address()),
        holder: Holder::of(&keyring()),
        deploys: Deploys { watched, last: Some(last), misses_floating: true },
        states: vec![Ready, Starting, Draining, Busy, Finishing, Pausing, Closing],
        apps: Apps::Inline(Catalog { apps, workers, ..Catalog::default() }),
        ..Record::new(NodeId(7), parse("lb"), Role::Balancer)
    }
}

fn first_app(record: &mut Record) -> &mut App {
    let Apps::Inline(catalog) = &mut record.apps else { panic!("no applications") };
    &mut catalog.apps[0]
}

fn feedback() -> OfferFeedback {
    let cause = || Failure::new("no", "mend it").into();
    let traffic = TakeoverTraffic {
        port: parse("8081"),
        sequence: 1,
        requests: 2,
        client_errors: 3,
        total: FaultCounts { failed: 4, served_by_old: 5, late: 6 },
        check: CheckState::Avoided,
        sections: vec![(Section::of("GET", "/cart"), FaultCounts { failed: 1, served_by_old: 2, late: 3 })],
    };
    OfferFeedback {
        problems: vec![
            OfferProblem::More(2),
            OfferProblem::Refused(parse("a"), cause()),
            OfferProblem::Unreachable(parse("b"), address(), cause()),
            OfferProblem::NotFetched(cause()),
            OfferProblem::Silent(parse("c"), address()),
            OfferProblem::Waits(parse("db"), Some(parse("db-1"))),
            OfferProblem::NoLoginServer(parse("d"), parse("login.example.com")),
        ],
        choices: vec![(parse("db"), PrimaryChoice { term: 3, is_primary: true })],
        open: Some(4),
        idle: IdleApps::all_but([&parse("shop")]),
        traffic: TrafficReport::Counted(vec![traffic]),
        floating: vec![(parse("10.0.0.5"), parse("10.0.0.1"))],
        verdict: Some(Verdict::CannotLoad(cause())),
        direct_file: None,
        surroundings: Some(Surroundings {
            routes: Some(vec![RemoteRoute {
                listen: parse("80"),
                domain: Some(parse("example.com")),
                path: parse("/docs"),
            }]),
            working_pages: vec![WorkingPage { app: parse("shop"), index: 1, status: 200 }],
            new_apps: vec![parse("blog")],
            plain_hosts: None,
        }),
        warnings: vec![
            OfferWarning::UntestedPort(parse("a")),
            OfferWarning::OpenPort(parse("b"), address()),
            OfferWarning::UnknownSettings(parse("c"), vec![43, 900]),
            OfferWarning::NotInTemplate(parse("d"), vec!["cache".to_owned().into()]),
            OfferWarning::More,
        ],
    }
}

#[test]
fn format_of_records_and_feedback() {
    assert_eq!(check_format("record", Growth::Bytes, record().encode(), Record::decode), record());
    check_format("record-outline", Growth::Bytes, record().encode_outline(), Record::decode);
    check_format(
        "record-digest",
        Growth::Bytes,
        Record { apps: Apps::Digest([9; 16]), ..record() }.encode(),
        Record::decode,
    );

    let mut catalog = record().contained_apps().unwrap();
    catalog.query = Some(Query { number: 4, question: Question::DryRun(catalog.apps[..1].to_vec()) });
    let catalog = encode_apps(&catalog);
    check_format("catalog", Growth::Bytes, catalog, |bytes| decode_apps(bytes, &digest_of(bytes)).ok());

    let sites = Some([(parse("app-0"), parse("shop"))].into());
    let catalog = encode_apps(&Catalog { sites, ..record().contained_apps().unwrap() });
    check_format("catalog-sites", Growth::Bytes, catalog, |bytes| decode_apps(bytes, &digest_of(bytes)).ok());

    let worker = Worker { name: parse("mail"), site: None, release: None, is_failing: true };
    let more_workers = Some(crate::record::MoreWorkers(vec![worker]));
    let catalog = encode_apps(&Catalog { more_workers, ..Catalog::default() });
    check_format("catalog-more-workers", Growth::Bytes, catalog, |bytes| decode_apps(bytes, &digest_of(bytes)).ok());

    check_format("feedback", Growth::Bytes, wire::encode(&(3_u32, feedback())), wire::decode::<Feedback>);
    let direct = OfferFeedback { direct_file: Some(DirectFile { has_ready_path: true }), ..feedback() };
    check_format("feedback-direct-file", Growth::Bytes, wire::encode(&(3_u32, direct)), wire::decode::<Feedback>);

    let mut with_hosts = feedback();
    let plain_hosts = [None, Some(parse("example.com"))].map(|domain| PlainHost { app: parse("shop"), domain });
    with_hosts.surroundings.as_mut().unwrap().plain_hosts = Some(plain_hosts.into());
    check_format("feedback-plain-hosts", Growth::Bytes, wire::encode(&(3_u32, with_hosts)), wire::decode::<Feedback>);

    let key = MeshKey::of(&samples::keys(&[1, 2]), &samples::removal("web-3"));
    check_format(
        "mesh",
        Growth::Bytes,
        wire::encode(&(2_u32, key, 1_u64, vec![(NodeId(5), address())])),
        wire::decode::<Announcement>,
    );
}

#[test]
fn unknown_variant_in_a_record_spoils_only_its_own_part() {
    type Change = fn(&mut Record);
    let changed = |change: Change| {
        let mut record = record();
        change(&mut record);
        record
    };

    // Each case has two functions. The first changes one enum in the member record, so that comparing the encodings
    // finds the byte to overwrite with an unknown variant. The second turns the original record into what the corrupted
    // bytes should decode to.
    let cases: [(Change, Change); 6] = [
        (|new| new.role = Role::Backend, |read| read.role = Role::Backend),
        (|new| new.presence = Presence::Leaving, |read| read.presence = Presence::Staying),
        (|new| new.states[0] = AppState::Busy, |read| read.states[0] = AppState::Starting),
        (|new| new.deploys.last.as_mut().unwrap().outcome = DeployOutcome::Failed, |read| read.deploys.last = None),
        (
            |new| new.deploys.last.as_mut().unwrap().only_check = Some(OnlyCheck::SmokeTest),
            |read| read.deploys.last = None,
        ),
        (
            |new| first_app(new).protocol = Protocol::H2,
            |read| {
                first_app(read).settings_mut().unknown =
                    Some(RawField { tag: 0, is_required: true, value: Vec::new() });
            },
        ),
    ];

    for (place, result) in cases {
        for bytes in with_unknown_variants(record().encode(), &changed(place).encode()) {
            assert_eq!(Record::decode(&bytes), Some(changed(result)));
        }
    }

    for bytes in with_unknown_variants(record().encode(), &changed(|new| new.apps = Apps::Digest([0; 16])).encode()) {
        assert_eq!(
            (Record::decode(&bytes), wire::decode::<Head>(&bytes).unwrap().scrimp_version),
            (None, record().scrimp_version)
        );
    }
}

#[test]
fn unknown_variant_in_the_feedback_blocks_no_drain() {
    let with_problem = |problem| OfferFeedback { problems: vec![problem], ..feedback() };
    let [one, other] = [OfferProblem::More(200), OfferProblem::NotFetched(String::new().into())].map(with_problem);
    for bytes in with_unknown_variants(wire::encode(&one), &wire::encode(&other)) {
        assert_eq!(wire::decode(&bytes), Some(with_problem(OfferProblem::More(1))));
    }

    let [one, none] =
        [TrafficReport::Unseen, TrafficReport::None].map(|traffic| OfferFeedback { traffic, ..feedback() });
    for bytes in with_unknown_variants(wire::encode(&one), &wire::encode(&none)) {
        assert_eq!(wire::decode(&bytes).as_ref(), Some(&none));
    }
}

proptest::proptest! {
    #[test]
    fn unknown_setting_closes_its_application_only_if_it_is_required(tag in 1000..u16::MAX, is_required: bool, value: Vec<u8>) {
        use scrimp_model::member::{Reach, Roster};
        use scrimp_pools::pool::{PoolInputs, Pools};
        let mut sent = record();
        first_app(&mut sent).settings_mut().ignored.push(RawField { tag, is_required, value });

        let mut apps = Record::decode(&sent.encode()).unwrap().contained_apps().unwrap().apps;
        apps[1].protocol = Protocol::Http;
        apps[1].listen = parse("8001");
        let mut roster = Roster::of_one(parse("10.0.0.2:8080"), Protocol::Http, parse("80"), Reach::Responds);
        roster.members[1].offer = crate::record::build_offer(&apps[..2].to_vec().into(), &[AppState::Ready; 2]);

        let pools = Pools::default().next_with(&[], &roster, &PoolInputs::default(), std::time::Instant::now());
        let is_served = |name: &str| pools.routes.iter().any(|route| route.pool.app.as_str() == name && !route.pool.backends.is_empty());
        proptest::prop_assert_eq!(["app-0", "app-1"].map(is_served), [!is_required, true]);
    }
}

#[test]
fn format_of_datagrams() {
    let sealed = Cipher::new(keyring()).seal(Seal::Cluster(samples::keys(&[1])[0].id()), b"text").unwrap();
    check_format("envelope", Growth::Never, sealed, |bytes| {
        Some(Cipher::new(keyring()).open(&mut bytes.to_vec()).ok()?.message.to_vec())
    });

    let stamp = Stamp { node: NodeId(9), to: Tag::of(NodeId(7)), addr: address(), version: 4 };
    let with_body =
        [Message::Swim, Message::ShortSwim, Message::Record, Message::Feedback, Message::Pass, Message::Mesh];
    let others = [
        Message::RecordRequest,
        Message::RecordAck(5),
        Message::EchoRequest(6),
        Message::EchoReply(7),
        Message::JoinReply,
        Message::NewerEpoch(8),
        Message::ObservedAddress(address()),
        Message::AddressRequest(NodeId(3)),
        Message::OtherAddress(NodeId(3), address()),
        Message::AppsRequest,
        Message::SpareRequest(12),
        Message::TimeRequest,
        Message::Time(10),
        Message::PassRequest,
        Message::Refused(Refusal::Removed),
        Message::Refused(Refusal::KeyDeleted),
        Message::Refused(Refusal::InvitationFull),
        Message::MeshAck(12),
        Message::Index(Topic::Routes, [11; 16]),
    ];

    let mut kinds = Vec::new();
    for (sent, growth) in
        with_body.map(|kind| (kind(b"body"), Growth::Never)).into_iter().chain(others.map(|one| (one, Growth::Bytes)))
    {
        let bytes = message::encode(&stamp, sent);
        kinds.push(bytes[0]);
        assert!(check_format(&format!("messages/{}", bytes[0]), growth, bytes, |bytes| Some(
            message::decode(bytes)? == (stamp, sent)
        )));
    }

    let mut long = message::encode(&stamp, Message::Swim(&[4; 100]));
    check_format("hop", Growth::Never, message::wrap(Hop::To(NodeId(3)), b"body"), |bytes| {
        Some(message::split_hop(bytes)?.0)
    });
    for kind in 0..=u8::MAX {
        long[0] = kind;
        assert!(message::decode(&long).is_none() || kinds.contains(&kind), "the message {kind} has no fixture");
    }
}

/// Checks the wire format of SWIM packets. The gossip library foca assembles them, so an update of it can change the
/// format.
#[test]
fn format_of_swim_packets() {
    use rand::SeedableRng as _;
    let [sender, me, third] = [1, 2, 3].map(|at| Identity::new(([10, 0, 0, at], 7377).into(), 5, NodeId(at.into())));
    let third = Identity { pass: Some(backend().pass.digest()), ..third };

    let mut packet = Vec::new();
    let header = foca::Header { src: sender, src_incarnation: 1, dst: me, message: foca::Message::Ping(3) };
    Codec.encode_header(&header, &mut packet).unwrap();
    packet.extend([0, 1]);
    Codec.encode_member(&foca::Member::alive(third), &mut packet).unwrap();

    let members = check_format("swim", Growth::Never, &packet, |bytes| {
        let mut foca = foca::Foca::new(me, foca::Config::simple(), rand::rngs::StdRng::seed_from_u64(1), Codec);
        foca.handle_data(bytes, &mut foca::AccumulatingRuntime::new()).ok()?;
        Some(foca.iter_members().map(|member| *member.id()).collect::<Vec<_>>())
    });
    assert!(members.contains(&sender) && members.contains(&third));

    check_format("swim-short", Growth::Never, codec::shorten(&packet).unwrap(), |bytes| {
        codec::expand(bytes, (sender.addr, sender.node), me).ok()
    });
}

#[test]
fn format_of_requests_and_invitations() {
    for (name, growth, request) in [
        ("request-hello", Growth::After(b' '), Request::Hello("shop", "0.1.0")),
        ("request-apps", Growth::Never, Request::Apps(b"body")),
        ("request-document", Growth::Bytes, Request::Document(Topic::Removals, Some([7; 16]))),
    ] {
        assert!(check_format(name, growth, request.encode(), |bytes| Some(Request::decode(bytes)? == request)));
    }

    check_format("pass", Growth::Never, backend().pass.encode(), Pass::decode);

    let hosts = (0..14).map(|number| format!("bakery-{number:02}.example"));
    let domains = hosts.flat_map(|host| [parse(&host), parse(&format!("*.{host}"))]).chain([parse("*.shop.example")]);
    let permissions = Permissions { domains: Some(domains.collect()), offers: Vec::new(), uses: vec![parse("db")] };
    let large = Pass { permissions, ..Pass::clone(&backend().pass) };
    check_format("pass-large", Growth::Never, large.encode(), Pass::decode);

    // Only check that the invitations in the protocol's test vectors parse. `invitations_match_the_vectors` compares
    // them with the bytes that this build writes.
    for (name, text) in [
        ("invitation-once", "one-time invitation"),
        ("invitation-reusable", "reusable invitation"),
        ("invitation-anchored", "anchored invitation"),
    ] {
        check_text(name, Growth::Never, &vector(text), |text| text.parse::<Invitation>().ok());
        let newer = vector(text).replace("scrimp1-", "scrimp9-").parse::<Invitation>();
        assert!(newer.unwrap_err().contains("newer version"));
    }

    check_format("join-request", Growth::Never, vector_bytes("request"), |bytes| {
        Some(wire::encode(&joining::Request::decode(bytes)?))
    });

    let settings = vec![SharedSetting { key: "lb.hsts".into(), value: SharedValue::Toml("1".into()) }];
    let grant = joining::Grant::Balancer { name: parse("lb-2"), keys: samples::keys(&[1]), settings };
    let welcome = joining::Welcome { cluster: parse("shop"), grant, seeds: Vec::new(), time: 5, anchor: None };
    let anchored = joining::encode_response(Ok(joining::Welcome { anchor: Some([8; 32]), ..welcome.clone() }));
    let anchored = check_format("join-welcome-anchored", Growth::Bytes, anchored, joining::decode_response);
    assert_eq!(anchored.unwrap().anchor, Some([8; 32]));

    let response = joining::encode_response(Ok(welcome));
    assert!(check_format("join-welcome-balancer", Growth::Bytes, response, joining::decode_response).is_ok());
    assert!(check_format("join-welcome", Growth::Bytes, vector_bytes("welcome"), joining::decode_response).is_ok());
}
