//! Tests that a balancer saves its routes, and restores them after a restart.

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

/// Simulates a balancer's restart at the Unix time `after`, and returns the pools that it restores from the saved
/// routes in `text`.
fn restart(text: &str, now: Instant, after: Duration) -> Pools {
    Pools {
        routes: read_known_routes(text, &roster(&[]), (now, SystemTime::UNIX_EPOCH + after), now),
        ..Pools::default()
    }
}

/// Returns the saved routes of a balancer, as text, and its two nodes. Node 1 offers `shop`, and node 2 an application
/// for any host.
fn saved(now: Instant) -> (String, [Node; 2]) {
    let nodes = [node(1, &[app("shop", &["shop.example"], "/api")]), node(2, &[app("any", &[], "/")])];
    (pools(&nodes).known_routes((now, SystemTime::UNIX_EPOCH)), nodes)
}

#[test]
fn known_route_stays_for_an_hour_across_restarts() {
    let now = Instant::now();
    let inputs = PoolInputs::default();
    let (text, nodes) = saved(now);

    // Neither of these applications matches all requests for the host and path of `shop`, so they do not replace its
    // restored route.
    let others = [node(3, &[app("blog", &["blog.example"], "/"), app("old", &["shop.example"], "/api/v1")])];
    let second = next_at(&restart(&text, now, Duration::ZERO), &others, &inputs, now);
    assert_eq!(served(&second, "shop.example", "/api"), "shop");
    assert_eq!(served(&next_at(&second, &nodes, &inputs, now), "shop.example", "/api"), "shop 1");

    let text = second.known_routes((now, SystemTime::UNIX_EPOCH));
    let third = next_at(&restart(&text, now, 50 * MINUTE), &others, &inputs, now + 9 * MINUTE);
    assert_eq!(served(&third, "shop.example", "/api"), "shop");
    assert_eq!(served(&next_at(&third, &others, &inputs, now + 10 * MINUTE), "shop.example", "/api"), "nobody");
}

#[test]
fn broader_route_gets_no_request_of_a_known_one_for_an_hour() {
    let now = Instant::now();
    let inputs = PoolInputs::default();
    let (text, nodes) = saved(now);

    let second = next_at(&restart(&text, now, Duration::ZERO), &nodes[1..], &inputs, now);
    assert_eq!([served(&second, "shop.example", "/api"), served(&second, "shop.example", "/")], ["shop", "any 2"]);

    let later = next_at(&second, &nodes[1..], &inputs, now + 59 * MINUTE);
    assert_eq!(served(&later, "shop.example", "/api"), "shop");
    assert_eq!(served(&next_at(&later, &nodes[1..], &inputs, now + 60 * MINUTE), "shop.example", "/api"), "any 2");
}

#[test]
fn known_route_ends_a_minute_after_its_node_is_back_without_it() {
    let now = Instant::now();
    let inputs = PoolInputs::default();
    let (text, _) = saved(now);

    let back = next_at(&restart(&text, now, Duration::ZERO), &[node(1, &[])], &inputs, now);
    assert_eq!(served(&back, "shop.example", "/api"), "shop");

    // After a minute, the route of `shop` is dropped, and its requests go to the catch-all route. That one stays,
    // because its node 2 has not been heard from since the restart.
    assert_eq!(served(&next_at(&back, &[node(1, &[])], &inputs, now + MINUTE), "shop.example", "/api"), "any");
}

#[test]
fn cut_text_gives_no_other_route() {
    let now = Instant::now();
    let (text, nodes) = saved(now);
    let keys: Vec<_> = pools(&nodes).routes.iter().map(Route::key).collect();

    for length in 0..text.len() {
        let routes = restart(&text[..length], now, Duration::ZERO).routes;
        assert!(routes.iter().all(|route| keys.contains(&route.key())), "{length}");
    }
}

#[test]
fn restart_keeps_the_start_of_a_maintenance() {
    let began = Instant::now();
    let inputs = PoolInputs::default();
    let mut drained = node(1, &[app("shop", &["shop.example"], "/")]);
    drained.apps[0].0.status.stays_drained = true;
    drained.apps[0].1 = AppState::Draining;
    let nodes = [drained];
    let text = next_at(&Pools::default(), &nodes, &inputs, began).known_routes((began, SystemTime::UNIX_EPOCH));

    let now = began + 50 * MINUTE;
    assert_eq!(
        next_at(&restart(&text, now, 50 * MINUTE), &nodes, &inputs, now).routes[0].pool.drained_since,
        Some(began)
    );
}

#[test]
fn newer_of_two_remembered_states_counts() {
    let now = Instant::now();
    let with = |state| restart(&format!("80 http shop.example / shop unlimited - a {state}\n"), now, MINUTE);
    let maintenance = "30 30";

    for (state, goes_on) in [("served 20", true), ("outage 20", true), ("served 40", false), ("outage 40", false)] {
        for (own, learned) in [(maintenance, state), (state, maintenance)] {
            let next = with(own).next_with(&with(learned).routes, &roster(&[]), &PoolInputs::default(), now);
            assert_eq!(next.routes[0].pool.is_in_maintenance(), goes_on, "{own} learns {learned}");
        }
    }
}

#[test]
fn death_beside_a_drained_backend_stays_an_outage() {
    let now = Instant::now();
    let inputs = PoolInputs::default();
    let shop = [app("shop", &["shop.example"], "/")];
    let mut drained = node(1, &shop).with(AppState::Draining);
    drained.apps[0].0.status.stays_drained = true;

    for end in [MemberState::Left, MemberState::Down] {
        let before = pools(&[drained.clone(), node(2, &shop)]);
        let witness = next(&before, &[drained.clone(), node(2, &shop).is(end)]);
        let saved = restart(&witness.known_routes((now, SystemTime::UNIX_EPOCH)), now, Duration::ZERO);
        let rest = [drained.clone()];
        let late = pools(&rest).next_with(&saved.routes, &roster(&rest), &inputs, now);

        for (balancer, pools) in [("witness", witness), ("restarted", saved), ("late", late)] {
            assert!(!next(&pools, &rest).routes[0].pool.is_in_maintenance(), "{end:?}, {balancer}");
        }
    }
}

#[test]
fn outage_outlasts_a_reboot_of_the_drained_backend() {
    let now = Instant::now();
    let inputs = PoolInputs::default();

    for shop in [[app("shop", &["shop.example"], "/")], [stream("shop", Protocol::Tcp, 2222)]] {
        let mut drained = node(1, &shop).with(AppState::Draining);
        drained.apps[0].0.status.stays_drained = true;
        let text = pools(&[drained.clone(), node(2, &shop)]).known_routes((now, SystemTime::UNIX_EPOCH));

        let mut pools = restart(&text, now, Duration::ZERO);
        let up = MemberState::Alive;
        let off = MemberState::Left;
        for (minute, state) in [(0, up), (1, off), (5, off), (6, up)] {
            pools = next_at(&pools, &[drained.clone().is(state)], &inputs, now + minute * MINUTE);
            assert!(pools.routes.iter().any(|route| !route.pool.is_in_maintenance()), "minute {minute}: {text}");
        }
    }
}

fn drained(id: u8, apps: &[App]) -> Node {
    let mut drained = node(id, apps).with(AppState::Draining);
    drained.apps[0].0.status.stays_drained = true;
    drained
}

/// Returns the next pools of `own` after it has received the routes of `other`. Both clocks began at `start`.
fn learn(own: &Pools, other: &Pools, nodes: &[Node], start: Instant, now: Instant) -> Pools {
    let start = (start, SystemTime::UNIX_EPOCH);
    let learned = read_known_routes(&other.known_routes(start), &roster(nodes), start, now);
    own.next_with(&learned, &roster(nodes), &PoolInputs::default(), now)
}

#[test]
fn outage_outlasts_its_route() {
    let now = Instant::now();
    let inputs = PoolInputs::default();

    for shop in [[app("shop", &["shop.example"], "/")], [stream("shop", Protocol::Tcp, 2222)]] {
        let both = [drained(1, &shop), node(2, &shop)];
        let mut pools = next_at(&Pools::default(), &both, &inputs, now);
        let off = both.clone().map(|node| node.is(MemberState::Left));
        for (minute, nodes) in [(1, &off[..]), (3, &off), (600, &[])] {
            pools = next_at(&pools, nodes, &inputs, now + minute * MINUTE);
        }
        assert!(pools.routes.is_empty());

        let later = now + 601 * MINUTE;
        let back = &both[..1];
        let witness = next_at(&pools, back, &inputs, later);
        let restarted = learn(&Pools::default(), &pools, back, now, later);
        let late = learn(&next_at(&Pools::default(), back, &inputs, later), &pools, back, now, later);
        for (balancer, pools) in [("witness", witness), ("restarted", restarted), ("late", late)] {
            assert!(!pools.routes[0].pool.is_in_maintenance(), "{balancer}");
        }
    }
}

#[test]
fn newer_knowledge_wins_between_balancers() {
    let now = Instant::now();
    let inputs = PoolInputs::default();
    let shop = [app("shop", &["shop.example"], "/")];
    let both = vec![node(1, &shop), node(2, &shop)];
    let one = vec![node(1, &shop)];
    let paused = vec![drained(1, &shop)];
    let replaced = vec![drained(1, &shop), node(2, &shop)];

    // One balancer sees only the first step of each history. It returns after the last, which is the same in all.
    let histories = [
        ("the second is retired", [&both, &one, &paused], Some(now + 2 * MINUTE)),
        ("the second comes and goes", [&one, &replaced, &paused], None),
        ("the second ends a maintenance, and goes", [&paused, &replaced, &paused], None),
        ("a new maintenance begins", [&paused, &one, &paused], Some(now + 2 * MINUTE)),
    ];
    for (history, steps, expected) in histories {
        let saved = next_at(&Pools::default(), steps[0], &inputs, now);
        let step =
            |pools: Pools, (minute, nodes): (u32, &Vec<Node>)| next_at(&pools, nodes, &inputs, now + minute * MINUTE);
        let witness = (0..).zip(steps).fold(Pools::default(), step);

        let later = now + 10 * MINUTE;
        let stale = learn(&Pools::default(), &saved, &paused, now, later);
        for (own, other) in [(&witness, &stale), (&stale, &witness)] {
            assert_eq!(learn(own, other, &paused, now, later).routes[0].pool.drained_since, expected, "{history}");
        }
    }
}

#[test]
fn route_that_its_machine_has_given_up_is_not_remembered() {
    let start = (Instant::now(), SystemTime::UNIX_EPOCH);
    let old = app("shop", &["old.example", "shop.example"], "/");
    let first = pools(&[node(1, &[old])]);

    let changed = node(1, &[app("shop", &["shop.example"], "/")]);
    let stopped = next(&next(&first, std::slice::from_ref(&changed)), &[changed.is(MemberState::Left)]);
    let text = stopped.known_routes(start);
    assert!(text.contains("shop.example") && !text.contains("old.example"), "{text}");

    // An application that is merely missing may be lost by accident.
    let missing = next(&first, &[node(1, &[])]);
    let later = next_at(&missing, &[node(1, &[])], &PoolInputs::default(), start.0 + 2 * MINUTE);
    assert_eq!(later.expired.len(), 2);
}

#[test]
fn stopped_site_stays_for_an_hour_unless_another_application_would_get_its_requests() {
    let now = Instant::now();
    let inputs = PoolInputs::default();
    let site = node(1, &[app("shop", &["shop.example"], "/"), app("api", &["shop.example"], "/api")]);
    let first = next_at(&Pools::default(), std::slice::from_ref(&site), &inputs, now);
    let off = site.with(AppState::Draining).is(MemberState::Left);
    let stopped = next_at(&first, std::slice::from_ref(&off), &inputs, now);
    let api_after = |last: &Pools, nodes: &[Node], minutes: u32| {
        let next = next_at(last, nodes, &inputs, now);
        served(&next_at(&next, nodes, &inputs, now + minutes * MINUTE), "shop.example", "/api")
    };

    let restarted = restart(&stopped.known_routes((now, SystemTime::UNIX_EPOCH)), now, Duration::ZERO);
    for (last, nodes) in [(&stopped, std::slice::from_ref(&off)), (&restarted, &[])] {
        assert_eq!([59, 60].map(|minutes| api_after(last, nodes, minutes)), ["api", "nobody"]);
    }

    assert_eq!(api_after(&stopped, &[node(1, &[])], 1), "nobody");
    assert_eq!(api_after(&stopped, &[off, node(2, &[app("new", &["*.example"], "/")])], 1), "new 2");
}
