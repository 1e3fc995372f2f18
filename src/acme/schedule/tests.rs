use std::assert_matches;
use std::collections::BTreeSet;
use std::net::IpAddr;

use scrimp_model::member::{Member, MemberState};
use scrimp_report::CertificateState;

use super::*;
use crate::exchange::{Entry, is_confirmed_by_all};
use crate::finding::ProbeResult;

const DAY: Duration = minutes(24 * 60);

/// Returns an empty certificate list for each of `balancers` except the first, which is the balancer under test.
fn others(balancers: &[u64]) -> Arc<Others> {
    Arc::new(balancers[1..].iter().map(|id| (NodeId(*id), Default::default())).collect())
}

/// Simulates a CA, a clock and the tasks of one balancer, without a network.
struct World {
    core: Core,
    now: Now,
    lifetime: Duration,
    certificates: BTreeMap<CertificateName, (SystemTime, SystemTime)>,
    /// The time and name of each order.
    orders: Vec<(Instant, CertificateName)>,
    /// The number of orders that have led to a certificate.
    issued: u64,
    /// The renewal window that the CA suggests.
    window: Option<Window>,
    address: IpAddr,
    /// A second IP address to which each domain resolves, and which refuses connections.
    closed_address: Option<IpAddr>,
    points_here: bool,
    is_authority_up: bool,
    /// Whether the CA does not respond while it is down. If `false`, it rejects all orders instead.
    is_outage: bool,
    /// The step that the user must take before the CA issues a certificate.
    manual_step: Option<ManualStep>,
    /// Whether the DNS provider in `[lb.dns]` hosts the zones of all domains.
    has_zone: bool,
    /// The error of each order while the DNS provider fails.
    provider_error: Option<OrderError>,
}

fn name(text: &str) -> CertificateName {
    text.parse().unwrap()
}

fn offers(names: &[&str]) -> Names {
    names.iter().map(|text| (name(text), Claimant(1))).collect()
}

fn roster(balancers: &[u64]) -> Roster {
    let address = ([10, 0, 0, 1], 7377).into();
    let member = |id: &u64| Member { role: Some(Role::Balancer), ..Member::new(NodeId(*id), address) };
    Roster {
        cluster: "test".parse().unwrap(),
        me: NodeId(balancers[0]),
        members: balancers.iter().map(member).collect(),
    }
}

impl World {
    fn report(&self) -> Vec<CertificateReport> {
        self.core.report(self.now, |_| "it is not offered")
    }

    fn new(names: &Names) -> Self {
        let clock = SystemTime::UNIX_EPOCH + 20_000 * DAY;
        let now = Now { instant: Instant::now(), clock, is_from_ca: true };
        let mut core = Core::default();
        core.set_balancers(&roster(&[1]), Arc::default(), now);
        core.set_names(names.clone(), now);
        core.set_may_order(true);
        Self {
            core,
            now,
            lifetime: 45 * DAY,
            certificates: BTreeMap::new(),
            orders: Vec::new(),
            issued: 0,
            window: None,
            address: [203, 0, 113, 1].into(),
            closed_address: None,
            points_here: true,
            is_authority_up: true,
            is_outage: false,
            manual_step: None,
            has_zone: false,
            provider_error: None,
        }
    }

    /// Returns the suggested fix for the first name.
    fn fix(&self) -> String {
        self.report()[0].fix.clone().unwrap_or_default()
    }

    /// Reloads the balancer, and runs everything that is then due.
    fn reload(&mut self) {
        self.core.end_backoffs(self.now);
        self.core.announce_reload();
        self.run(Duration::ZERO);
    }

    /// Receives the index of the only other balancer, as the main loop does.
    fn hear(&mut self, ids: [u64; 2], index: Index) {
        let others = Arc::new(Others::from([(NodeId(ids[1]), ([0; 16], index.into()))]));
        if self.core.has_peer_reloaded(&others) {
            self.core.end_backoffs(self.now);
        }
        self.core.set_balancers(&roster(&ids), others, self.now);
        self.core.set_names(offers(&["shop.de"]), self.now);
    }

    fn pass(&mut self, time: Duration) {
        self.now.instant += time;
        self.now.clock += time;
    }

    /// Advances the simulation by `time`, and runs everything that becomes due.
    fn run(&mut self, time: Duration) {
        let end = self.now.instant + time;
        loop {
            let actions = self.core.start(self.now);
            if !actions.is_empty() {
                actions.into_iter().for_each(|action| self.finish(action));
                continue;
            }

            match self.core.due(self.now) {
                Some(due) if due <= end => self.pass(due.saturating_duration_since(self.now.instant)),
                _ => break,
            }
        }

        self.pass(end - self.now.instant);
    }

    fn finish(&mut self, action: Action) {
        match action {
            Action::FetchRenewalInfo(name) => self.core.record_renewal_info(&name, self.window, self.now),
            Action::CheckDomain(name) => {
                let result = if self.points_here { ProbeResult::Ours } else { ProbeResult::Other(404) };
                let lacks_record = self.manual_step.is_some() && self.core.missing_record(&name).is_some();
                let mut probes = vec![(self.address, result)];
                if let Some(address) = self.closed_address {
                    probes.push((address, ProbeResult::Unreachable("refused".to_owned())));
                }
                let mut finding = DomainCheck { probes, lacks_record, ..DomainCheck::default() };

                let history = self.core.history(&name, self.now);
                if self.has_zone && (name.wildcard_parent().is_some() || finding.needs_dns_01(history)) {
                    finding = DomainCheck { uses_dns_01: true, ..DomainCheck::default() };
                }
                self.core.record_domain_check(&name, finding, self.now);
            }
            Action::Order(name) => {
                self.orders.push((self.now.instant, name.clone()));
                if let Some(error) = self.provider_error.clone() {
                    self.core.failed(&name, error, self.now);
                } else if let Some(manual_step) = self.manual_step.clone()
                    && !self.core.uses_dns_01(&name)
                {
                    self.core.failed(&name, OrderError::waits_for(manual_step), self.now);
                } else if self.is_authority_up {
                    self.issued += 1;
                    let dates = (self.now.clock - minutes(60), self.now.clock - minutes(60) + self.lifetime);
                    self.certificates.insert(name.clone(), dates);
                    self.core.ordered(&name, self.now);
                    let certificates =
                        self.certificates.iter().map(|(name, (from, until))| (name, *from, *until, Fit::Current));
                    self.core.set_certificates(certificates, self.now);
                } else {
                    self.core.failed(
                        &name,
                        OrderError { is_outage: self.is_outage, ..OrderError::new("it is down") },
                        self.now,
                    );
                }
            }
        }
    }
}

#[test]
fn name_that_leads_elsewhere_is_never_ordered() {
    let mut world = World::new(&offers(&["shop.de"]));
    world.points_here = false;
    world.run(DAY);
    assert_eq!(world.orders, []);
    let report = world.report();
    assert!(
        report[0].state.why_missing().unwrap().contains("points to 203.0.113.1, which is not a balancer"),
        "{report:?}"
    );

    world.points_here = true;
    world.run(BACKOFF_MAX);
    assert_eq!(world.orders.len(), 1, "it is ordered within a minute after the DNS has changed");
}

#[test]
fn new_name_waits_briefly_for_an_address_that_does_not_answer() {
    let mut world = World::new(&offers(&["shop.de"]));
    world.closed_address = Some([203, 0, 113, 2].into());
    world.run(Duration::from_secs(1));
    assert_eq!(world.orders.len(), 0);

    world.run(Duration::from_secs(1));
    assert_eq!(world.orders.len(), 1);
}

#[test]
fn wrong_dns_is_reported_only_3_s_after_a_start_or_a_new_key() {
    let mut world = World::new(&offers(&["shop.de"]));
    let check = |world: &mut World| {
        world.points_here = false;
        for (seconds, is_reported) in [(0, false), (3, false), (1, true)] {
            world.run(Duration::from_secs(seconds));
            let shown = format!("{:?} {:?}", world.report(), world.core.index(world.now));
            assert_eq!(shown.contains("change the DNS"), is_reported, "{shown}");
        }
    };

    check(&mut world);

    world.points_here = true;
    world.run(DAY);
    let with_old_key = world.certificates.iter().map(|(name, (from, until))| (name, *from, *until, Fit::OldKey));
    world.core.set_certificates(with_old_key, world.now);
    check(&mut world);
}

#[test]
fn wildcard_is_ordered_again_only_when_its_record_is_in_the_dns() {
    let directory = serde_json::json!({ "meta": { "caaIdentities": ["ca.example"] } });
    let record = Record::new(&"shop.de".parse().unwrap(), &directory, "https://ca.example/1", std::iter::empty());
    let mut world = World::new(&offers(&["*.shop.de"]));
    world.manual_step = record.map(|record| ManualStep::AddRecord(record.into()));

    world.run(10 * DAY);
    assert_eq!(world.orders.len(), 1);
    let report = &world.report()[0];
    assert!(
        report
            .state
            .why_missing()
            .unwrap()
            .starts_with("set the TXT record _validation-persist.shop.de to ca.example;")
    );
    assert_eq!(report.problem, None, "a wildcard may do without HTTPS");
    assert_matches!(report.state, CertificateState::Waiting { .. }, "{report:?}");

    world.manual_step = None;
    world.run(BACKOFF_MAX);
    assert_eq!(world.certificates.len(), 1);
}

#[test]
fn authority_is_asked_daily_whether_it_can_check_wildcards() {
    let mut world = World::new(&offers(&["*.shop.de"]));
    world.manual_step = Some(ManualStep::SetProvider);
    world.run(10 * DAY);
    assert!((9..=11).contains(&world.orders.len()), "{}", world.orders.len());
    assert!(world.report()[0].state.why_missing().unwrap().contains("[lb.dns] with a token"));

    world.has_zone = true;
    world.core.end_backoffs(world.now);
    world.run(Duration::ZERO);
    assert_eq!(world.certificates.len(), 1, "a token for the zone works at once");
}

#[test]
fn name_in_a_zone_uses_dns_01_after_port_80_has_failed_for_3_s() {
    let mut world = World::new(&offers(&["shop.de"]));
    let shop = name("shop.de");
    world.has_zone = true;
    world.points_here = false;

    world.run(Duration::from_secs(3));
    assert_eq!(world.issued, 0);
    world.run(Duration::from_secs(1));
    assert_eq!((world.issued, world.core.uses_dns_01(&shop)), (1, true));

    world.run(31 * DAY);
    assert_eq!((world.issued, world.core.uses_dns_01(&shop)), (2, true));

    world.points_here = true;
    world.run(31 * DAY);
    assert_eq!((world.issued, world.core.uses_dns_01(&shop)), (3, false));
}

#[test]
fn valid_certificate_waits_for_dns_01_longer_than_a_wrong_one() {
    for (fit, wait) in [(Fit::Current, 60), (Fit::OtherCa, 2), (Fit::OldKey, 2)] {
        let mut world = World::new(&offers(&["shop.de"]));
        let shop = name("shop.de");
        world.has_zone = true;
        world.points_here = false;
        let held = (&shop, world.now.clock - 80 * DAY, world.now.clock + 10 * DAY, fit);
        world.core.set_certificates(std::iter::once(held), world.now);

        world.run(minutes(wait - 1));
        assert_eq!(world.issued, 0, "{fit:?}");
        world.run(minutes(wait + 1));
        assert_eq!((world.issued, world.core.uses_dns_01(&shop)), (1, true), "{fit:?}");
    }
}

#[test]
fn port_443_validates_if_port_80_is_closed_and_the_provider_fails() {
    let mut world = World::new(&offers(&["shop.de"]));
    let shop = name("shop.de");
    let finding = DomainCheck { probes: vec![(world.address, ProbeResult::OursOverTls)], ..DomainCheck::default() };
    assert!(finding.needs_dns_01(world.core.history(&shop, world.now)));
    world.core.failed(&shop, OrderError::of_provider("it is read-only".to_owned(), None), world.now);

    assert!(!finding.needs_dns_01(world.core.history(&shop, world.now)));
}

#[test]
fn name_and_its_wildcard_use_their_txt_records_in_turn() {
    let mut world = World::new(&offers(&["shop.de", "*.shop.de"]));
    assert_eq!(world.core.start(world.now).len(), 2);
    for text in ["shop.de", "*.shop.de"] {
        let finding = DomainCheck { uses_dns_01: true, ..DomainCheck::default() };
        world.core.record_domain_check(&name(text), finding, world.now);
    }

    for _ in 0..2 {
        let [order] = &world.core.start(world.now)[..] else { panic!("one order at a time") };
        world.finish(order.clone());
    }
    assert_eq!(world.issued, 2);
}

#[test]
fn failure_of_the_provider_is_a_problem_and_has_its_own_backoff() {
    let mut world = World::new(&offers(&["*.shop.de"]));
    let wildcard = name("*.shop.de");
    let error = |retry_after| OrderError::of_provider("it is read-only".to_owned(), retry_after);
    let problem = |world: &World| world.report()[0].problem.clone();

    world.has_zone = true;
    world.provider_error = Some(OrderError { unfinished: Some("url".into()), ..error(None) });
    world.run(minutes(30));
    assert_eq!(world.orders.len(), 13, "after 2 s, 4 s and so on, then every 5 min");
    assert_eq!(problem(&world).unwrap(), "*.shop.de has no certificate: it is read-only");
    assert_matches!(world.report()[0].state, CertificateState::Failed { .. });
    assert_eq!(world.fix(), "run `scrimp reload`, or wait for the next attempt at 2024-10-04T00:33:30Z");

    world.provider_error = Some(error(Some(minutes(60))));
    world.run(minutes(60));
    assert_eq!(world.orders.len(), 14, "Retry-After is obeyed");
    assert_eq!(world.core.unfinished(&wildcard).unwrap(), "url", "the CA gets no second order");

    world.provider_error = None;
    world.reload();
    assert_eq!(world.orders.len(), 14, "a reload does not end Retry-After");
    assert!(world.fix().ends_with("the DNS provider's limit forbids an earlier one"), "{}", world.fix());

    world.provider_error = Some(error(None));
    world.run(minutes(30));
    world.provider_error = None;
    world.reload();
    assert_eq!((world.issued, problem(&world)), (1, None));

    world.provider_error = Some(error(None));
    world.run(31 * DAY);
    assert_eq!(problem(&world).unwrap(), "the certificate of *.shop.de cannot be renewed: it is read-only");
    assert_matches!(world.report()[0].state, CertificateState::Overdue { .. });
}

#[test]
fn reload_ends_the_backoff_of_orders_and_of_an_outage() {
    for (is_outage, next) in [(false, "01:51:00Z"), (true, "00:31:00Z")] {
        let mut world = World::new(&offers(&["shop.de"]));
        world.is_authority_up = false;
        world.is_outage = is_outage;
        world.run(minutes(20));
        let report = world.report();
        assert_eq!(world.fix(), format!("run `scrimp reload`, or wait for the next attempt at 2024-10-04T{next}"));

        world.is_authority_up = true;
        world.run(minutes(5));
        assert_eq!(world.report(), report, "the status does not change during the wait");

        world.reload();
        assert_eq!(world.issued, 1);
    }
}

#[test]
fn reload_repeats_a_failed_domain_check() {
    let mut world = World::new(&offers(&["shop.de"]));
    world.points_here = false;
    world.run(minutes(20));

    world.points_here = true;
    world.reload();
    assert_eq!(world.issued, 1);
}

#[test]
fn reload_and_new_address_do_not_end_retry_after() {
    for is_outage in [false, true] {
        let mut world = World::new(&offers(&["shop.de"]));
        let error = OrderError { retry_after: Some(minutes(50)), is_outage, ..OrderError::new("too many") };
        world.core.failed(&name("shop.de"), error, world.now);

        for part in 0..49 {
            world.address = [203, 0, 113, part].into();
            world.run(minutes(1));
            world.reload();
        }
        assert_eq!(world.orders, []);
        let expected = "wait for the next attempt at 2024-10-04T00:50:00Z: the CA's limit forbids an earlier one";
        assert_eq!(world.fix(), expected);

        world.run(minutes(1));
        assert_eq!(world.issued, 1);
    }
}

#[test]
fn status_says_when_the_limit_allows_a_reload() {
    let mut world = World::new(&offers(&["shop.de"]));
    world.is_authority_up = false;
    (0..5).for_each(|_| world.reload());
    let expected = "run `scrimp reload` for an attempt at 2024-10-04T01:00:00Z, when the CA's limit ends, \
                    or wait until 2024-10-05T00:00:00Z";
    assert_eq!(world.fix(), expected);

    world.is_authority_up = true;
    world.reload();
    world.run(minutes(59));
    assert_eq!(world.issued, 0);
    world.run(minutes(1));
    assert_eq!(world.issued, 1);
}

/// Two balancers whose orders for `shop.de` fail.
struct Pair([World; 2]);

impl Pair {
    fn new() -> Self {
        let mut pair = Self([(); 2].map(|()| World::new(&offers(&["shop.de"]))));
        pair.0[1].now = pair.0[0].now;

        for balancer in &mut pair.0 {
            balancer.is_authority_up = false;
            balancer.core = Core::default();
        }
        pair.run(Duration::from_secs(1));
        pair
    }

    /// Lets each balancer read the index of the other and do what is due, and then advances the clocks by `time`.
    fn run(&mut self, time: Duration) {
        for (at, ids) in [(0, [1, 2]), (1, [2, 1])] {
            let other = &self.0[1 - at];
            let index = other.core.index(other.now);
            self.0[at].hear(ids, index);
            self.0[at].core.set_may_order(true);
            self.0[at].run(Duration::ZERO);
        }
        self.0.iter_mut().for_each(|world| world.pass(time));
    }

    /// Returns the times of the orders of both balancers, sorted.
    fn orders(&self) -> Vec<Instant> {
        let mut times: Vec<Instant> = self.0.iter().flat_map(|world| &world.orders).map(|(at, _)| *at).collect();
        times.sort_unstable();
        times
    }
}

#[test]
fn reloads_and_restarts_of_two_balancers_cause_five_failures_an_hour() {
    let mut pair = Pair::new();
    for step in 1..6 * 360 {
        // Reload a balancer every 20 s, and restart one every 25 min.
        if step % 2 == 0 {
            pair.0[step / 2 % 2].reload();
        } else if step % 150 == 1 {
            pair.0[step / 150 % 2].core = Core::default();
        }
        pair.run(Duration::from_secs(10));
    }

    let orders = pair.orders();
    assert_eq!(orders.len(), 30, "five in each of six hours");
    assert!(orders.windows(6).all(|six| six[5] - six[0] >= minutes(60)));
}

#[test]
fn reload_of_either_balancer_causes_one_order() {
    for (restarted, reloaded) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let mut pair = Pair::new();
        (0..50).for_each(|_| pair.run(minutes(1)));
        pair.0[restarted].core = Core::default();

        // By its own uptime, the restarted balancer is still in the first turn, and the other is in the second.
        (0..45).for_each(|_| pair.run(minutes(1)));
        let before = pair.orders().len();

        pair.0[reloaded].reload();
        (0..2).for_each(|_| pair.run(Duration::from_secs(1)));
        assert_eq!(pair.orders().len(), before + 1, "restarted {restarted}, reloaded {reloaded}");
    }
}

#[test]
fn wildcards_with_a_token_stay_within_the_quota() {
    let names = (0..300).map(|number| (name(&format!("*.a{number}.shop.de")), Claimant(1))).collect();
    let mut world = World::new(&names);
    world.has_zone = true;
    world.run(Duration::from_secs(1));
    assert_eq!(world.orders.len(), 203);
}

#[test]
fn failed_orders_are_repeated_less_and_less_often() {
    let mut world = World::new(&offers(&["shop.de"]));
    world.is_authority_up = false;
    world.run(10 * DAY);
    assert!((10..=14).contains(&world.orders.len()), "{}", world.orders.len());
    let problem = world.report()[0].problem.clone().unwrap();
    assert_eq!(problem, "shop.de has no certificate: it is down");

    // Let's Encrypt allows five failed orders an hour. The balancer must stay within that limit even if the domain
    // keeps resolving to a new IP address.
    world.orders.clear();
    for part in 0..24 * 6 {
        world.address = [203, 0, 113, part].into();
        world.run(minutes(10));
    }

    let within_an_hour =
        |at: Instant| world.orders.iter().filter(|(other, _)| (at..at + minutes(60)).contains(other)).count();
    assert!(world.orders.len() > 24, "a change of the DNS leads to a new try");
    assert!(world.orders.iter().all(|(at, _)| within_an_hour(*at) <= 5));
}

#[test]
fn authority_decides_when_it_is_asked_again() {
    let mut world = World::new(&offers(&["shop.de"]));
    let [check] = &world.core.start(world.now)[..] else { panic!("one check") };
    world.finish(check.clone());
    assert_eq!(world.core.start(world.now), [Action::Order(name("shop.de"))]);

    let error = OrderError { retry_after: Some(DAY), ..OrderError::new("too many") };
    world.core.failed(&name("shop.de"), error, world.now);
    world.run(DAY - minutes(2));
    assert_eq!(world.orders, []);
    world.run(minutes(4));
    assert_eq!(world.orders.len(), 1);
}

#[test]
fn backend_with_many_names_delays_only_itself() {
    let mut names: Names = (0..1000).map(|number| (name(&format!("a{number}.de")), Claimant(1))).collect();
    let mut world = World::new(&names);
    world.run(minutes(1));
    let first = world.orders.len();
    assert!((200..quota::ORDERS_MAX).contains(&first), "{first}");

    names.insert(name("zzz.de"), Claimant(2));
    world.core.set_names(names, world.now);
    world.run(minutes(1));
    assert!(world.certificates.contains_key(&name("zzz.de")), "another backend need not wait");

    world.run(quota::PERIOD);
    assert!(world.orders.len() > 2 * first - 10, "the next ones come after three hours");
}

#[test]
fn orders_of_other_balancers_count_for_the_limit() {
    let names: Names = (0..1000).map(|number| (name(&format!("a{number}.de")), Claimant(1))).collect();
    let mut world = World::new(&names);
    let dates = (world.now.clock - minutes(30), world.now.clock + 45 * DAY);
    let ordered: Vec<CertificateName> = (0..180).map(|number| name(&format!("a{number}.de"))).collect();
    let certificates = ordered.iter().map(|name| (name, dates.0, dates.1, Fit::Current));
    world.certificates = certificates.clone().map(|(name, from, until, _)| (name.clone(), (from, until))).collect();
    world.core.set_certificates(certificates, world.now);

    world.run(minutes(1));
    assert!((1..30).contains(&world.orders.len()), "{}", world.orders.len());
}

#[test]
fn silent_authority_gets_few_requests_and_delays_no_name_for_long() {
    let names: Names = (0..100).map(|number| (name(&format!("a{number}.de")), Claimant(1))).collect();
    let mut world = World::new(&names);
    world.is_authority_up = false;
    world.is_outage = true;
    world.run(minutes(6 * 60));
    assert!(world.orders.len() < 12 * ORDERS_MAX, "{} orders", world.orders.len());

    world.is_authority_up = true;
    world.run(OUTAGE_BACKOFF.max + 2 * BACKOFF_MAX);
    assert_eq!(world.certificates.len(), 100);
}

#[test]
fn backend_that_comes_and_goes_causes_no_more_orders() {
    let mut world = World::new(&offers(&["shop.de"]));
    world.is_authority_up = false;

    for _ in 0..60 {
        world.core.set_names(offers(&["shop.de"]), world.now);
        world.run(minutes(1) / 2);
        world.core.set_names(offers(&[]), world.now);
        assert_eq!(world.report(), []);
        world.run(minutes(1) / 2);
    }

    assert!((2..=3).contains(&world.orders.len()), "{:?}", world.orders);
}

#[test]
fn certificate_of_another_ca_is_replaced_at_once() {
    let mut world = World::new(&offers(&["shop.de"]));
    let shop = name("shop.de");
    let held = (&shop, world.now.clock - DAY, world.now.clock + 89 * DAY, Fit::OtherCa);
    world.now.is_from_ca = false;
    world.core.set_certificates(std::iter::once(held), world.now);
    let report = &world.report()[0];
    assert!(report.problem.as_ref().unwrap().contains("from another CA") && !report.needs_old_key, "{report:?}");

    world.run(Duration::ZERO);
    assert_eq!(world.issued, 1);
    assert_eq!(world.report()[0].problem, None);
}

#[test]
fn wrong_clock_causes_no_renewal() {
    let mut world = World::new(&offers(&["shop.de"]));
    world.run(minutes(1));

    world.now.clock += 40 * DAY;
    world.now.is_from_ca = false;
    world.run(DAY);
    assert_eq!(world.issued, 1, "the CA must tell the date first");

    world.now.is_from_ca = true;
    world.run(minutes(61));
    assert_eq!(world.issued, 2);
}

#[test]
fn balancers_share_the_names_and_replace_each_other() {
    let names: Vec<String> = (0..100).map(|number| format!("a{number}.de")).collect();
    let offers: Names = names.iter().map(|text| (name(text), Claimant(9))).collect();
    let mine = |balancers: &[u64]| {
        let mut world = World::new(&offers);
        world.core.set_balancers(&roster(balancers), others(balancers), world.now);
        world.run(minutes(1));
        world.orders.into_iter().map(|(_, name)| name).collect::<BTreeSet<_>>()
    };

    let one = mine(&[1, 2, 3]);
    let two = mine(&[2, 1, 3]);
    let three = mine(&[3, 2, 1]);
    assert!([&one, &two, &three].iter().all(|part| part.len() > 10));
    assert_eq!((one.len() + two.len() + three.len(), one.union(&two).count()), (100, one.len() + two.len()));

    let after_loss = mine(&[1, 2]);
    assert!(after_loss.is_superset(&one) && after_loss.len() > one.len(), "the names of the third one are taken over");

    // An application occupies port 443 of the second balancer, so that balancer orders nothing.
    let mut world = World::new(&offers);
    let index = Index { no_https: true, ..Index::default() };
    let others = Arc::new(Others::from([(NodeId(2), ([0; 16], index.into()))]));
    world.core.set_balancers(&roster(&[1, 2]), others, world.now);
    world.run(minutes(1));
    assert_eq!(world.orders.len(), 100, "the first one orders all certificates");
}

#[test]
fn only_so_many_orders_run_at_once() {
    let names: Names = (0..50).map(|number| (name(&format!("a{number}.de")), Claimant(1))).collect();
    let mut world = World::new(&names);
    let checks = world.core.start(world.now);
    assert_eq!(checks.len(), DOMAIN_CHECKS_MAX);
    checks.into_iter().for_each(|check| world.finish(check));

    let actions = world.core.start(world.now);
    assert_eq!(actions.iter().filter(|action| matches!(action, Action::Order(_))).count(), ORDERS_MAX);
}

/// Returns what the other balancers have announced about their certificates: balancer 2 lists the certificate `name`,
/// which it does not have yet. `is_ordering` says whether it is ordering it.
fn says(name: CertificateName, is_ordering: bool) -> Arc<Others> {
    let entry =
        Entry { name, certificate: None, challenge: None, is_ordering, is_public: true, problem: None, attempts: None };
    let index = Index { entries: vec![entry], ..Index::default() };
    Arc::new(Others::from([(NodeId(2), ([u8::from(is_ordering); 16], index.into()))]))
}

#[test]
fn index_confirms_the_challenges_of_other_balancers() {
    let mut world = World::new(&offers(&[]));
    let is_confirmed = |challenge: Option<[u8; 32]>| {
        let entry = Entry { challenge, ..says(name("shop.de"), true)[&NodeId(2)].1.entries[0].clone() };
        let index = Index { entries: vec![entry], ..Index::default() };
        let others = Others::from([(NodeId(2), ([0; 16], index.into()))]);
        world.core.set_balancers(&roster(&[1, 2]), Arc::new(others), world.now);
        is_confirmed_by_all(&Others::from([(NodeId(1), ([0; 16], world.core.index(world.now).into()))]), &[7; 32])
    };

    assert_eq!([None, Some([8; 32]), Some([7; 32])].map(is_confirmed), [false, false, true]);
}

#[test]
fn balancer_orders_only_after_it_has_heard_the_others() {
    let says = |is_ordering| says(name("shop.de"), is_ordering);
    let mut world = World::new(&offers(&["shop.de"]));
    world.core.set_balancers(&roster(&[1, 2]), Arc::default(), world.now);
    world.run(INDEX_TIMEOUT / 2);
    assert_eq!(world.orders, [], "the other balancer may have the certificate");

    world.core.set_balancers(&roster(&[1, 2]), says(true), world.now);
    world.run(minutes(60));
    assert_eq!(world.orders, [], "the other balancer orders it");

    // The other balancer disappears while it is ordering the certificate, so this balancer orders it instead.
    world.core.set_balancers(&roster(&[1]), Arc::default(), world.now);
    world.run(minutes(1));
    assert_eq!(world.orders.len(), 1);
    assert_eq!(world.core.everywhere(world.now), [name("shop.de")]);

    world.core.set_balancers(&roster(&[1, 2]), says(false), world.now);
    assert_eq!(world.core.everywhere(world.now), [], "the other balancer has no certificate");
}

#[test]
fn invented_members_delay_orders_only_once() {
    let mut world = World::new(&offers(&["shop.de"]));
    let invent = |world: &mut World, id| {
        let mut members = roster(&[1, id]);
        members.members[1].role = None;
        world.core.set_balancers(&members, Arc::default(), world.now);
        world.run(INDEX_TIMEOUT / 2);
    };

    invent(&mut world, 2);
    assert_eq!(world.orders, [], "the first member that a balancer meets may have the certificate");

    (3..10).for_each(|id| invent(&mut world, id));
    assert_eq!(world.orders.len(), 1);
    assert_eq!(world.core.everywhere(world.now), [name("shop.de")]);
}

#[test]
fn suspected_balancer_keeps_only_the_orders_that_it_has_begun() {
    let names: Vec<String> = (0..20).map(|number| format!("a{number}.de")).collect();
    let offers: Names = names.iter().map(|text| (name(text), Claimant(9))).collect();
    let mut world = World::new(&offers);
    let begun = offers.keys().find(|name| owner(name, &[NodeId(1), NodeId(2)], 0) == Some(NodeId(2))).unwrap();
    let says = says(begun.clone(), true);
    let mut members = roster(&[1, 2]);
    members.members[1].state = MemberState::Suspect;

    world.core.set_balancers(&members, says, world.now);
    world.core.set_names(offers.clone(), world.now);
    world.run(minutes(1));
    assert_eq!(world.orders.len(), 19);
    assert!(world.orders.iter().all(|(_, name)| name != begun));

    members.members[1].state = MemberState::Down;
    world.core.set_balancers(&members, Arc::default(), world.now);
    world.core.set_names(offers.clone(), world.now);
    assert_eq!(world.core.pending(), std::slice::from_ref(begun), "the CA may be checking the name");
    world.run(minutes(1));
    assert_eq!(world.orders.len(), 20);
}

#[test]
fn expired_certificate_is_reported_while_its_name_is_offered() {
    let mut world = World::new(&offers(&["shop.de"]));
    world.run(minutes(1));
    assert_eq!(world.core.everywhere(world.now), [name("shop.de")]);

    world.is_authority_up = false;
    world.run(world.lifetime);
    assert_eq!(world.core.everywhere(world.now), [], "port 80 does not redirect to an expired certificate");
    let [report] = &world.report()[..] else { panic!() };
    assert!(report.problem.as_ref().unwrap().contains("expired on") && report.state.renews().is_some(), "{report:?}");

    world.core.set_names(offers(&[]), world.now);
    assert_eq!(world.report(), [], "no backend offers the name");
}

#[test]
fn balancer_that_says_nothing_owns_no_names() {
    let names: Vec<String> = (0..20).map(|number| format!("a{number}.de")).collect();
    let mut world = World::new(&names.iter().map(|text| (name(text), Claimant(9))).collect());
    world.core.set_balancers(&roster(&[1, 2]), Arc::default(), world.now);
    world.pass(INDEX_TIMEOUT);
    world.core.set_balancers(&roster(&[1, 2]), Arc::default(), world.now);

    world.run(minutes(1));
    assert_eq!(world.certificates.len(), names.len());
    assert_eq!(world.core.everywhere(world.now), []);
}

#[test]
fn authority_can_ask_for_an_early_renewal_now_and_then() {
    let mut world = World::new(&offers(&["shop.de"]));
    world.run(minutes(1));
    assert_eq!(world.issued, 1);

    // The CA plans to revoke the certificate, so it suggests a renewal window in the past, which means "renew now". It
    // suggests the same window for each replacement certificate.
    world.window = Some((world.now.clock - minutes(2), world.now.clock - minutes(1)));
    world.run(DAY);
    assert_eq!(world.issued, 2);
    world.run(6 * DAY - minutes(2));
    assert_eq!(world.issued, 5, "Let's Encrypt allows five a week");

    world.window = Some((world.now.clock + 40 * DAY, world.now.clock + 41 * DAY));
    world.run(2 * DAY);
    let renews = world.report()[0].state.renews().unwrap().get();
    let now = world.now.clock;
    assert!(renews > now + 37 * DAY && renews < now + 41 * DAY, "the CA can also ask for a later one");
}
