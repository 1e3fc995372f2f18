use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::app::Protocol;
use scrimp_model::invitation::Terms;
use scrimp_model::member::{MemberState, Reach, Roster};
use scrimp_model::name::{NodeName, Port};
use scrimp_model::pass::{BackendKey, Credentials, Pass, Removals};
use scrimp_model::shared_settings::{SharedSetting, SharedValue};

use super::issuer::{ENDED_MAX, REFUSAL_SHOWN, REFUSED_MAX};
use super::issuer::{Facts, Issuer, OPEN_MAX, RESERVED_MAX, SEED_BYTES_MAX, SETTINGS_BYTES_MAX, WARM_UP};
use super::wire::{Applicant, Grant, Refusal, Request, SEEDS_MAX, Welcome};
use super::*;
use crate::KEYS_MAX;

const HOUR: Duration = Duration::from_secs(3600);
const FROM: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));
const OLD: ClusterKey = ClusterKey([7; 32]);
const NEW: ClusterKey = ClusterKey([8; 32]);

fn name(text: &str) -> NodeName {
    text.parse().unwrap()
}

fn backend(text: &str) -> Applicant {
    Applicant::Backend(name(text))
}

fn shop() -> Permissions {
    Permissions::parse(&["shop.example"], &[], &["db"]).unwrap().unwrap()
}

/// A balancer named `lb` whose roster has one other member, `n1`.
struct Balancer {
    issuer: Issuer,
    now: Instant,
    roster: Roster,
    removals: Option<Removals>,
    seeds: Vec<String>,
    settings: Vec<SharedSetting>,
}

impl Balancer {
    fn new() -> Self {
        let started = Instant::now();
        let mut issuer = Issuer::new(started);
        issuer.set_keys(&[OLD], started);

        let roster = Roster::of_one("10.0.0.2:80".parse().unwrap(), Protocol::Tcp, Port::MIN, Reach::Responds);
        let removals = Some(Removals::default());
        Self { issuer, now: started + WARM_UP, roster, removals, seeds: Vec::new(), settings: Vec::new() }
    }

    fn with<T>(&mut self, work: impl FnOnce(&mut Issuer, &Facts<'_>) -> T) -> T {
        let Self { issuer, now, roster, removals, seeds, settings } = self;
        let addresses = &["10.0.0.1:7377".parse().unwrap(), "[2001:db8::1]:65535".parse().unwrap()];
        work(
            issuer,
            &Facts { now: *now, wall: UNIX_EPOCH, roster, removals: removals.as_ref(), addresses, seeds, settings },
        )
    }

    fn create(&mut self, terms: Terms) -> Result<Invitation, String> {
        self.with(|issuer, facts| issuer.create(terms, rand::random(), facts))
    }

    fn once(&mut self) -> Invitation {
        self.create(Terms::Backend(HOUR, None)).unwrap()
    }

    fn renewal(&mut self, of: &str) -> Invitation {
        self.create(Terms::Renewal(HOUR, name(of), None)).unwrap()
    }

    fn problems(&self) -> Vec<String> {
        self.issuer.problems(self.now).iter().map(ToString::to_string).collect()
    }

    fn reusable(&mut self) -> Invitation {
        self.create(Terms::Reusable(name("fleet"), shop())).unwrap()
    }

    fn respond(&mut self, request: &[u8]) -> Option<Vec<u8>> {
        Some(self.with(|issuer, facts| issuer.respond(&Request::decode(request)?, FROM, facts))?.response)
    }

    fn ask(&mut self, invitation: &Invitation, applicant: &Applicant) -> Option<Result<Welcome, Refusal>> {
        let (pending, request) = Request::create(invitation, applicant);
        assert!(request.len() <= REQUEST_BYTES_MAX);
        Some(pending.open(&self.respond(&request)?).unwrap())
    }

    fn admit(&mut self, invitation: &Invitation, applicant: &Applicant) -> Credentials {
        match self.ask(invitation, applicant).unwrap().unwrap().grant {
            Grant::Backend(credentials) => credentials,
            Grant::Balancer { .. } => panic!("a backend has got the cluster key"),
        }
    }

    /// Admits a backend with the name `wanted`, and puts it into the roster in place of the member `n1`.
    fn join(&mut self, wanted: &str) -> Credentials {
        let invitation = self.create(Terms::Backend(HOUR, Some(shop()))).unwrap();
        let credentials = self.admit(&invitation, &backend(wanted));

        let member = &mut self.roster.members[1];
        member.name = Some(name(wanted));
        member.pass = Some(credentials.pass.clone());
        credentials
    }

    fn remove(&mut self, text: &str) {
        let removals = self.removals.as_mut().unwrap();
        let IssuedName { name, key, generation } = removals.issue(OLD.id(), &name(text));
        removals.merge(&Removals::of(key, [(name, generation + 1)]));
        self.issuer.set_removals(Arc::new(removals.clone()), self.now);
    }
}

#[test]
fn reusable_invitation_keeps_the_anchor_of_its_text() {
    let mut lb = Balancer::new();
    let plain = lb.reusable();
    lb.issuer.anchor = Some([1; 32]);
    let anchored: Invitation = lb.reusable().to_string().parse().unwrap();

    lb.issuer.anchor = Some([2; 32]);
    for (invitation, expected) in [(&plain, None), (&anchored, Some([1; 32]))] {
        let welcome = lb.ask(invitation, &backend("web")).unwrap().unwrap();
        assert_eq!(invitation.anchor_after(&welcome), expected);
    }

    for anchor in [None, Some([2; 32])] {
        assert_eq!(lb.ask(&Invitation { anchor, ..anchored.clone() }, &backend("web")), None);
    }
}

#[test]
fn one_time_invitation_gets_its_anchor_from_the_balancer() {
    let mut lb = Balancer::new();
    for anchor in [None, Some([1; 32])] {
        lb.issuer.anchor = anchor;
        let invitation = lb.once();
        let welcome = lb.ask(&invitation, &backend("web")).unwrap().unwrap();
        assert_eq!((invitation.anchor(), invitation.anchor_after(&welcome)), (None, anchor));
    }

    let with_anchor = Invitation { anchor: Some([1; 32]), ..lb.once() };
    assert!(with_anchor.to_string().parse::<Invitation>().unwrap_err().contains("newer version"));
}

#[test]
fn first_valid_request_gets_a_backend_key_and_the_second_learns_who_has_it() {
    let mut lb = Balancer::new();
    let invitation = lb.create(Terms::Backend(HOUR, Some(shop()))).unwrap();
    let (pending, request) = Request::create(&invitation, &backend("web"));
    let (second, _) = Request::create(&invitation, &backend("web"));

    let response = lb.respond(&request).unwrap();
    assert_eq!((lb.respond(&request), lb.problems().len()), (None, 0), "a replay has an effect");

    let used = Refusal::Used(FROM, Role::Backend, name("web"));
    assert_eq!(lb.ask(&invitation, &backend("other")), Some(Err(used)));

    assert_eq!(second.open(&response), None, "another holder of the invitation cannot read the response");
    let Grant::Backend(got) = pending.open(&response).unwrap().unwrap().grant else { panic!() };
    assert_eq!((&got.pass.node.name, &got.pass.permissions), (&name("web"), &shop()));
    assert_eq!((got.key, got.cluster_keys), (BackendKey::of(got.pass.digest(), &OLD), Vec::new()));
}

#[test]
fn only_a_balancers_invitation_gives_the_cluster_key() {
    let mut lb = Balancer::new();
    let applicant = Applicant::Balancer(name("lb-2"));
    for invitation in [lb.once(), lb.reusable()] {
        assert_eq!(lb.ask(&invitation, &applicant), Some(Err(Refusal::OnlyBackend)));
        lb.admit(&invitation, &backend("web"));
    }

    let invitation = lb.create(Terms::Balancer(HOUR)).unwrap();
    let grant = lb.ask(&invitation, &applicant).unwrap().unwrap().grant;
    assert_eq!(grant, Grant::Balancer { name: name("lb-2"), keys: vec![OLD], settings: Vec::new() });
}

#[test]
fn ended_invitation_gets_only_the_reason() {
    let mut lb = Balancer::new();
    let expired = lb.once();
    let revoked = lb.once();
    lb.issuer.revoke(Some(&revoked.id()), lb.now);
    lb.now += HOUR;

    assert_eq!(lb.ask(&expired, &backend("web")), Some(Err(Refusal::Expired(1))));
    assert_eq!(lb.ask(&revoked, &backend("web")), Some(Err(Refusal::Revoked)));

    for _ in 0..ENDED_MAX {
        lb.once();
    }
    lb.issuer.revoke(None, lb.now);
    assert_eq!(lb.ask(&expired, &backend("web")), None);
}

#[test]
fn refusals_in_the_status_are_few_and_end() {
    let mut lb = Balancer::new();
    let invitations: Vec<Invitation> = (0..=REFUSED_MAX).map(|_| lb.once()).collect();
    for invitation in invitations.iter().chain(invitations.last()) {
        lb.ask(invitation, &Applicant::Balancer(name("lb-2"))).unwrap().unwrap_err();
    }
    assert_eq!(lb.problems().len(), REFUSED_MAX);

    lb.admit(&invitations[1], &backend("web"));
    lb.issuer.revoke(Some(&invitations[2].id()), lb.now);
    assert_eq!(lb.problems().len(), REFUSED_MAX - 2);

    lb.now += REFUSAL_SHOWN;
    assert_eq!(lb.problems(), [""; 0]);
}

#[test]
fn changed_request_gets_nothing_and_uses_nothing_up() {
    let mut lb = Balancer::new();
    for invitation in [lb.once(), lb.reusable()] {
        let (_, request) = Request::create(&invitation, &backend("web"));
        for at in 0..request.len() {
            let mut changed = request.clone();
            changed[at] ^= 1;
            assert_eq!([lb.respond(&changed), lb.respond(&request[..at])], [None, None], "byte {at}");
        }
        assert!(lb.respond(&request).is_some());
    }
}

#[test]
fn changed_response_is_refused() {
    let mut lb = Balancer::new();
    for length in [0, 31, 47, 48, 49, 70_000] {
        let (pending, request) = Request::create(&lb.once(), &backend("web"));
        let mut response = lb.respond(&request).unwrap();
        response.resize(length, 0);
        assert_eq!(pending.open(&response), None, "{length} bytes");
    }
}

#[test]
fn text_with_one_wrong_character_is_refused() {
    let mut lb = Balancer::new();
    for invitation in [lb.once(), lb.reusable()] {
        let text = invitation.to_string();
        assert_eq!(text.parse(), Ok(invitation));
        for at in 0..text.len() {
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            let changed = format!("{}{other}{}", &text[..at], &text[at + 1..]);
            assert!(changed.parse::<Invitation>().is_err(), "{changed}");
            assert!(text[..at].parse::<Invitation>().is_err(), "the first {at} characters");
        }
    }
}

#[test]
fn number_of_open_invitations_is_limited() {
    let mut lb = Balancer::new();
    assert_eq!((0..100).filter(|_| lb.create(Terms::Balancer(HOUR)).is_ok()).count(), OPEN_MAX);
    lb.now += HOUR;
    lb.once();
}

#[test]
fn largest_welcome_fits_into_a_response() {
    let mut lb = Balancer::new();
    lb.issuer.set_keys(&vec![OLD; KEYS_MAX], lb.now);
    let settings = |bytes| vec![SharedSetting { key: "k".repeat(bytes), value: SharedValue::Unset }];
    lb.settings = settings(SETTINGS_BYTES_MAX);
    assert!(lb.create(Terms::Balancer(HOUR)).is_err());

    lb.settings = settings(SETTINGS_BYTES_MAX - 5);
    lb.seeds = vec!["s".repeat(SEED_BYTES_MAX); SEEDS_MAX + 1];
    let invitation = lb.create(Terms::Balancer(HOUR)).unwrap();
    let welcome = lb.ask(&invitation, &Applicant::Balancer(name(&"n".repeat(64)))).unwrap().unwrap();
    assert_eq!(welcome.seeds.len(), SEEDS_MAX);
}

#[test]
fn names_in_use_are_not_given_again() {
    let mut lb = Balancer::new();
    let invitation = lb.reusable();
    let long = "n".repeat(64);
    lb.roster.members[1].state = MemberState::Down;

    assert_eq!(lb.admit(&invitation, &backend(&long)).pass.node.name, name(&long));
    for taken in ["lb", "LB", "n1", "fleet", &long] {
        let given = lb.admit(&invitation, &backend(taken)).pass.node.name.to_string();
        assert!(given.rsplit_once('-').is_some_and(|(stem, _)| taken.starts_with(stem)), "{given}");
    }
}

#[test]
fn removed_name_is_given_in_its_next_generation() {
    let mut lb = Balancer::new();
    let old = lb.join("web");
    for (generation, applicant) in [(1, Applicant::Renewal(old.clone())), (2, backend("web"))] {
        lb.remove("web");
        let invitation = lb.once();
        let new = lb.admit(&invitation, &applicant);
        assert_eq!(new.pass.node, IssuedName { name: name("web"), key: OLD.id(), generation });
        assert_ne!(new.pass.id, old.pass.id);
    }
}

#[test]
fn removal_revokes_all_earlier_one_time_invitations() {
    let mut lb = Balancer::new();
    let old = Applicant::Renewal(lb.join("web"));
    let earlier = [
        (lb.renewal("web"), old.clone()),
        (lb.once(), old.clone()),
        (lb.once(), backend("other")),
        (lb.create(Terms::Balancer(HOUR)).unwrap(), Applicant::Balancer(name("lb-2"))),
    ];

    lb.remove("web");
    for (invitation, applicant) in earlier {
        assert_eq!(lb.ask(&invitation, &applicant), Some(Err(Refusal::Revoked)), "{applicant:?}");
    }

    // A new copy of the same list revokes nothing. Neither does a list that has shrunk with a deleted cluster key.
    let later = lb.renewal("web");
    for removals in [lb.removals.clone().unwrap(), Removals::default()] {
        lb.issuer.set_removals(Arc::new(removals), lb.now);
    }
    lb.admit(&later, &old);
}

#[test]
fn terms_of_a_reusable_invitation_cannot_be_changed() {
    let mut lb = Balancer::new();
    let Invitation { secret, .. } = lb.reusable();
    lb.remove("fleet");
    for (text, generation, permissions) in
        [("fleet", 1, shop()), ("other", 0, shop()), ("fleet", 0, Permissions::default())]
    {
        let cluster = lb.roster.cluster.clone();
        let name = IssuedName { name: name(text), key: OLD.id(), generation };
        let kind = InvitationKind::Reusable { cluster, seeds: Vec::new(), name, permissions };
        assert_eq!(lb.ask(&Invitation { kind, secret, anchor: None }, &backend("web")), None);
    }
}

#[test]
fn reusable_invitation_works_at_each_balancer_until_it_is_removed() {
    let old = Balancer::new().reusable();
    let mut lb = Balancer::new();
    lb.admit(&old, &backend("web"));

    lb.remove("fleet");
    assert_eq!(lb.ask(&old, &backend("web")), Some(Err(Refusal::Removed(name("fleet")))));

    let new = lb.reusable();
    let pass = lb.admit(&new, &backend("web")).pass;
    assert!(pass.node.name == name("web") && !lb.removals.unwrap().revokes(&pass));
}

#[test]
fn balancer_that_knows_too_little_admits_no_backend() {
    let mut lb = Balancer::new();
    let once = lb.once();
    let reusable = lb.reusable();

    lb.now -= WARM_UP;
    assert_eq!(lb.ask(&reusable, &backend("web")), Some(Err(Refusal::TryLater)));

    let removals = lb.removals.take();
    assert_eq!(lb.ask(&once, &backend("web")), Some(Err(Refusal::TryLater)));
    assert!(lb.create(Terms::Reusable(name("fleet"), Permissions::default())).is_err());

    lb.removals = removals;
    lb.admit(&once, &backend("web"));
}

#[test]
fn reusable_invitation_of_an_old_key_gives_no_new_key() {
    let mut lb = Balancer::new();
    let invitation = lb.reusable();
    lb.issuer.set_keys(&[NEW, OLD], lb.now);
    let got = lb.admit(&invitation, &backend("web"));
    assert_eq!(got.key, BackendKey::of(got.pass.digest(), &OLD));

    lb.issuer.set_keys(&[NEW], lb.now);
    assert_eq!(lb.ask(&invitation, &backend("web")), None);
}

#[test]
fn replays_and_a_flood_crowd_out_no_other_invitation() {
    let mut lb = Balancer::new();
    let flooded = lb.reusable();
    let other = lb.create(Terms::Reusable(name("other"), Permissions::default())).unwrap();

    let (_, request) = Request::create(&flooded, &backend("web"));
    for _ in 0..10 {
        assert!(lb.respond(&request).is_some());
    }
    let admitted = (0..RESERVED_MAX).filter(|_| lb.ask(&flooded, &backend("web")).unwrap().is_ok()).count();
    assert_eq!(admitted, RESERVED_MAX - 1, "the replays count as one machine");

    lb.admit(&other, &backend("db"));
}

#[test]
fn renewal_keeps_the_terms_and_gets_the_new_key() {
    let mut lb = Balancer::new();
    let old = lb.join("web");
    lb.issuer.set_keys(&[NEW, OLD], lb.now);

    let invitation = lb.once();
    let new = lb.admit(&invitation, &Applicant::Renewal(old.clone()));
    let pass = Pass { node: IssuedName { key: NEW.id(), ..old.pass.node.clone() }, ..Pass::clone(&old.pass) };
    assert_eq!(new, Credentials::invited(pass, &NEW));
}

#[test]
fn renewed_backend_still_ends_with_its_reusable_invitation() {
    let mut lb = Balancer::new();
    let reusable = lb.reusable();
    let once = lb.once();
    let old = lb.admit(&reusable, &backend("web"));
    let new = lb.admit(&once, &Applicant::Renewal(old));

    lb.remove("fleet");
    assert!(lb.removals.unwrap().revokes(&new.pass));
}

#[test]
fn renewal_with_a_star_allows_all_domains() {
    for terms in
        [Terms::Backend(HOUR, Some(Permissions::default())), Terms::Reusable(name("fleet"), Permissions::default())]
    {
        let mut lb = Balancer::new();
        let old = lb.join("web");
        let invitation = lb.create(terms).unwrap();
        assert_eq!(lb.admit(&invitation, &Applicant::Renewal(old)).pass.permissions, Permissions::default());
    }
}

#[test]
fn renewal_needs_the_old_key_to_keep_a_members_name() {
    let mut lb = Balancer::new();
    let old = lb.join("web");
    let forged = Applicant::Renewal(Credentials { key: BackendKey([1; 32]), ..old.clone() });
    let taken = Some(Err(Refusal::NameTaken(name("web"))));
    let invitation = lb.once();
    assert_eq!(lb.ask(&invitation, &forged), taken);

    // A cluster key that was deleted may have been stolen, so a credential issued under it cannot take the name of a
    // live member.
    lb.issuer.set_keys(&[NEW], lb.now);
    let invitation = lb.once();
    assert_eq!(lb.ask(&invitation, &Applicant::Renewal(old.clone())), taken);

    lb.roster.members[1].state = MemberState::Down;
    assert_eq!(lb.ask(&invitation, &forged), taken);
    assert_eq!(lb.admit(&invitation, &Applicant::Renewal(old)).pass.node.name, name("web"));
}

#[test]
fn line_for_a_renewal_needs_the_key_of_its_backend() {
    for keys in [&[NEW, OLD][..], &[NEW]] {
        let mut lb = Balancer::new();
        let other = lb.join("db");
        let old = lb.join("web");
        lb.roster.members[1].state = MemberState::Down;
        lb.issuer.set_keys(keys, lb.now);
        let invitation = lb.renewal("web");

        let widened = Credentials {
            pass: Pass { permissions: Permissions::default(), ..Pass::clone(&old.pass) }.into(),
            ..old.clone()
        };
        let balancer = Applicant::Balancer(name("web"));
        for thief in [backend("web"), balancer, Applicant::Renewal(other), Applicant::Renewal(widened)] {
            assert_eq!(lb.ask(&invitation, &thief), Some(Err(Refusal::OnlyRenewalOf(name("web")))), "{thief:?}");
        }

        let new = lb.admit(&invitation, &Applicant::Renewal(old));
        assert_eq!((&new.pass.permissions, new.key), (&shop(), BackendKey::of(new.pass.digest(), &NEW)));
    }
}

#[test]
fn old_cluster_key_cannot_widen_a_running_backend() {
    let mut lb = Balancer::new();
    lb.join("web");
    lb.issuer.set_keys(&[NEW, OLD], lb.now);

    let invitation = lb.renewal("web");
    let made_up = Credentials::self_issued(&[OLD], &name("web"), (FROM, 1).into());
    assert_eq!(lb.ask(&invitation, &Applicant::Renewal(made_up)), Some(Err(Refusal::NameTaken(name("web")))));
}

#[test]
fn unproved_renewal_gets_only_the_domains_of_its_line() {
    let unlimited = Credentials::self_issued(&[NEW], &name("web"), (FROM, 1).into());
    let unknown = Applicant::Renewal(unlimited);
    let mut lb = Balancer::new();
    let plain = lb.once();
    let limited = lb.create(Terms::Backend(HOUR, Some(shop()))).unwrap();

    assert_eq!(lb.ask(&plain, &unknown), Some(Err(Refusal::UnknownDomains)));
    assert_eq!(lb.admit(&limited, &unknown).pass.permissions, shop());
}

#[test]
fn largest_permissions_need_new_balancers_and_can_be_renewed() {
    let with = |count| Permissions::parse(&vec!["a"; count], &[], &[]);
    let largest = (1..1000).map_while(|count| with(count).ok()?).last().unwrap();
    let longest = name(&"n".repeat(63));

    let mut lb = Balancer::new();
    let invitation = lb.create(Terms::Reusable(longest, largest.clone())).unwrap();
    let first = lb.admit(&invitation, &backend(&"m".repeat(63)));
    assert_eq!(lb.admit(&invitation, &Applicant::Renewal(first)).pass.permissions, largest);

    let other = &mut lb.roster.members[1];
    other.role = Some(Role::Balancer);
    other.version = "0.10.0".parse().ok();
    other.state = MemberState::Left;
    assert_eq!(lb.ask(&invitation, &backend("web")), Some(Err(Refusal::OldBalancer(name("n1")))));
    assert!(lb.create(Terms::Backend(HOUR, Some(largest))).unwrap_err().contains("balancer n1"));
    assert!(lb.create(Terms::Backend(HOUR, Some(shop()))).is_ok());
}

#[test]
fn invitations_match_the_vectors() {
    use scrimp_model::testing::{self, CLUSTER_KEY, vector, vector_bytes};

    let web = testing::backend();
    let cluster = "shop".parse::<ClusterName>().unwrap();
    let address = "10.0.0.1:7377";

    let once = Invitation::once(vec![address.parse().unwrap()], Role::Backend, UNIX_EPOCH + HOUR, None, [6; 16]);
    assert_eq!(vector("one-time invitation"), once.to_string());
    assert_eq!(vector_bytes("ticket"), encode(&once.ticket()));
    assert_eq!(vector_bytes("pre-shared key"), wire::pre_shared_key(once.secret));

    // A request has a random ephemeral key, so it cannot be compared byte by byte. Instead, decrypt the test vector as
    // a balancer does.
    let request = Request::decode(&vector_bytes("request")).unwrap();
    assert_eq!(request.open(once.secret).unwrap().1.claim, wire::Claim::Renewal(Pass::clone(&web.pass)));
    assert!(request.ticket == once.ticket() && request.proves(&web.pass, &[CLUSTER_KEY]));

    let welcome = Welcome {
        cluster: cluster.clone(),
        grant: Grant::Backend(web.clone()),
        seeds: Vec::new(),
        time: 0,
        anchor: None,
    };
    assert_eq!(vector_bytes("welcome"), wire::encode_response(Ok(welcome)));

    let fleet = Removals::default().issue(CLUSTER_KEY.id(), &name("fleet"));
    let domains = web.pass.permissions.clone();
    let seeds = vec![address.to_owned()];
    let anchored = Invitation::reusable_with(
        Some([8; 32]),
        &CLUSTER_KEY,
        cluster.clone(),
        seeds.clone(),
        fleet.clone(),
        domains.clone(),
    );
    assert_eq!(vector("anchored invitation"), anchored.unwrap().to_string());

    let reusable = Invitation::reusable(&CLUSTER_KEY, cluster, seeds, fleet, domains).unwrap();
    assert_eq!(vector("reusable invitation"), reusable.to_string());
}
