//! Tests that a balancer misses a worker until it runs again, or until the user has deleted it.

use scrimp_model::pass::{Origin, Pass};
use scrimp_model::worker::{WORKERS_MAX, Worker};

use super::*;

const MINUTE: Duration = Duration::from_mins(1);

/// Returns the member for `node`, with the worker `mail`.
fn with_mail(node: &Node) -> Member {
    let worker = Worker { name: "mail".parse().unwrap(), site: None, release: None, is_failing: false };
    Member { offer: Some(Arc::new(Offer { workers: vec![worker], ..Offer::default() })), ..node.member() }
}

fn after(last: &KnownWorkers, learned: &[KnownWorkers], members: &[Member], now: Instant) -> KnownWorkers {
    last.next(learned, &Roster { members: members.to_vec(), ..roster(&[]) }, &BTreeSet::new(), now)
}

/// Returns `workers` as another process reads them. The clocks of both began at `start`.
fn copied(workers: &KnownWorkers, start: Instant, now: Instant) -> KnownWorkers {
    let start = (start, SystemTime::UNIX_EPOCH);
    KnownWorkers::read(&Pools { workers: workers.clone(), ..Pools::default() }.known_routes(start), start, now)
}

fn lost(workers: &KnownWorkers) -> Vec<&str> {
    let lost = workers.fates().filter(|(_, _, fate)| matches!(fate, WorkerFate::Lost(_)));
    lost.map(|(_, node, _)| node.as_str()).collect()
}

#[test]
fn worker_stays_lost_until_a_related_machine_runs_it() {
    let now = Instant::now();
    let none = KnownWorkers::default();
    let limited = |id, domains| with_mail(&Node { domains: Some(domains), ..node(id, &[]) });
    let running = after(&none, &[], &[limited(1, &["shop.example"])], now);

    let restarted = after(&none, &[copied(&running, now, now)], &[], now);
    assert_eq!(restarted.recently_lost(now).count(), 1);

    let later = now + MINUTE * 600;
    let stranger = after(&restarted, &[], &[limited(2, &["other.example"])], later);
    assert_eq!(lost(&stranger), ["n1"]);
    assert_eq!(lost(&after(&restarted, &[], &[limited(3, &["shop.example"])], later)), [""; 0]);
}

#[test]
fn worker_of_another_site_replaces_none() {
    let now = Instant::now();
    let in_site = |id, site: Option<&str>| {
        let site = site.map(|site| site.parse().unwrap());
        let worker = Worker { name: "mail".parse().unwrap(), site, release: None, is_failing: false };
        Member { offer: Some(Arc::new(Offer { workers: vec![worker], ..Offer::default() })), ..node(id, &[]).member() }
    };
    let running = after(&KnownWorkers::default(), &[], &[in_site(1, Some("shop"))], now);

    for (site, expected) in [(Some("shop"), &[][..]), (Some("blog"), &["n1"]), (None, &["n1"])] {
        assert_eq!(lost(&after(&running, &[], &[in_site(2, site)], now)), expected, "{site:?}");
    }
}

#[test]
fn unrelated_machine_that_deletes_its_worker_hides_no_lost_one() {
    let now = Instant::now();
    let blog = Node { domains: Some(&["blog.example"]), ..node(2, &[]) };
    let both = after(&KnownWorkers::default(), &[], &[with_mail(&node(1, &[])), with_mail(&blog)], now);

    let died = after(&both, &[], &[with_mail(&blog)], now + MINUTE);
    assert_eq!(lost(&after(&died, &[], &[blog.member()], now + MINUTE * 2)), ["n1"]);
}

#[test]
fn only_the_last_machine_of_a_worker_is_missed() {
    let now = Instant::now();
    let none = KnownWorkers::default();
    let [first, second] = [1, 2].map(|id| with_mail(&node(id, &[])));
    let stopped = with_mail(&node(2, &[]).is(MemberState::Left));
    let without = node(1, &[]).member();
    let both = after(&none, &[], &[first.clone(), second.clone()], now);

    // The worker has moved to the second machine, which then stops.
    let moved = after(&both, &[], &[without.clone(), second], now + MINUTE);
    assert_eq!(lost(&after(&moved, &[], &[without.clone(), stopped.clone()], now + MINUTE * 2)), ["n2"]);

    // The second machine is retired, and then the worker is deleted.
    let retired = after(&both, &[], &[first, stopped.clone()], now + MINUTE);
    let deleted = after(&retired, &[], &[without.clone(), stopped], now + MINUTE * 2);
    assert_eq!(lost(&deleted), [""; 0]);

    // A balancer that has missed both steps learns them, and does not mislead the other one.
    let later = now + MINUTE * 3;
    let members = [without];
    let stale = after(&none, &[copied(&both, now, later)], &members, later);
    assert_eq!(lost(&stale), ["n1", "n2"], "it has not seen the deletion");
    for (own, other) in [(&stale, &deleted), (&deleted, &stale)] {
        assert_eq!(lost(&after(own, &[copied(other, now, later)], &members, later)), [""; 0]);
    }
}

#[test]
fn ended_workers_expire_but_lost_ones_do_not() {
    let now = Instant::now();
    let day = Duration::from_hours(24);
    let limited = |id, domains| Node { domains: Some(domains), ..node(id, &[]) };
    let dead = limited(1, &["blog.example"]);
    let [replaced, deleting] = [2, 3].map(|id| limited(id, &["shop.example"]));

    let all = after(&KnownWorkers::default(), &[], &[&dead, &replaced, &deleting].map(with_mail), now);
    let one = after(&all, &[], &[with_mail(&deleting)], now + MINUTE);
    let ended = after(&one, &[], &[deleting.member()], now + MINUTE);
    assert_eq!(after(&ended, &[], &[], now + day * 89).fates().count(), 3);

    // Another balancer that still has the records does not bring them back.
    let later = now + day * 91;
    let expired = after(&ended, &[copied(&ended, now, later)], &[], later);
    assert_eq!(expired.fates().count(), 1);
    assert_eq!(lost(&expired), ["n1"]);
}

#[test]
fn machines_of_one_reusable_invitation_hide_no_lost_worker_of_another_key() {
    let now = Instant::now();

    let worker =
        |number| Worker { name: format!("a{number}").parse().unwrap(), site: None, release: None, is_failing: false };
    let offer = Arc::new(Offer { workers: (0..WORKERS_MAX).map(worker).collect(), ..Offer::default() });
    let shop = Node { domains: Some(&["shop.example"]), ..node(1, &[]) }.member();
    let shop = Member { offer: Some(Arc::clone(&offer)), ..shop };

    // If each of these machines had its own share, no machine could keep all of its workers.
    let invitation =
        scrimp_model::pass::Removals::default().issue(scrimp_model::key::KeyId::default(), &"fleet".parse().unwrap());
    let stolen = |id| {
        let member = Node { domains: Some(&["other.example"]), ..node(id, &[]) }.member();
        let pass = Pass { origin: Origin::Reusable(invitation.clone()), ..Pass::clone(member.pass.as_ref().unwrap()) };
        Member { pass: Some(Arc::new(pass)), offer: Some(Arc::clone(&offer)), ..member }
    };
    let flood: Vec<Member> = (2..140).map(stolen).collect();

    let running = after(&KnownWorkers::default(), &[], &[shop], now);
    let flooded = after(&running, &[], &flood, now);
    assert_eq!(lost(&flooded), ["n1"; WORKERS_MAX]);
    assert_eq!(lost(&copied(&flooded, now, now)), ["n1"; WORKERS_MAX]);
}
