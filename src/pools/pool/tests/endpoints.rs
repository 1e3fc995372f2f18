//! Tests of the health and the load counters of endpoints. An endpoint is one application at one address.

use std::sync::atomic::Ordering;

use super::*;

#[test]
fn node_is_down_only_if_gossip_and_probes_agree() {
    let apps = [app("a", &["h.com"], "/"), stream("t", Protocol::Tcp, 5000)];
    let other = node(9, &apps);

    for (state, reach) in all_views() {
        let expected = match (state, reach) {
            (MemberState::Alive | MemberState::Suspect, Reach::Unknown | Reach::Responds) => BackendHealth::Healthy,
            (MemberState::Down, Reach::Responds) => BackendHealth::Healthy,
            (MemberState::Alive | MemberState::Suspect, Reach::Silent) => BackendHealth::Suspected,
            (MemberState::Down, Reach::Unknown | Reach::Silent) => BackendHealth::Down,
            (MemberState::Left, _) => unreachable!(),
        };

        let one = node(1, &apps).is(state).reached(reach);
        let both = pools(&[one.clone(), other.clone()]);

        let is_healthy = expected == BackendHealth::Healthy;
        let octets = if is_healthy { " 1 9" } else { " 9" };
        assert_eq!(served(&both, "h.com", "/"), format!("a{octets}"), "{state:?} {reach:?}");
        assert_eq!(tcp(&both, 5000), format!("t{octets}"), "{state:?} {reach:?}");
        assert!(!found(&both, "h.com", "/").unwrap().is_last_resort);
        let of_one = both.endpoints.iter().filter(|((_, address), _)| address.ip() == one.ip);
        assert_eq!(of_one.map(|(_, endpoint)| endpoint.condition.health()).collect::<Vec<_>>(), [expected; 2]);
        assert_eq!(both.unhealthy(), if is_healthy { 0 } else { 2 });

        // If there is no other backend, a suspected backend serves as a last resort. A backend that is down does so
        // only if it is reached through the tunnel, because its IP address may belong to another machine by now.
        let alone = pools(std::slice::from_ref(&one));
        let octet = if expected == BackendHealth::Down { "" } else { " 1" };
        assert_eq!((served(&alone, "h.com", "/"), tcp(&alone, 5000)), (format!("a{octet}"), format!("t{octet}")));
        assert_eq!(found(&alone, "h.com", "/").unwrap().is_last_resort, expected == BackendHealth::Suspected);
        let tunnelled = pools(&[Node { is_behind_nat: true, ..one }]);
        assert_eq!(found(&tunnelled, "h.com", "/").unwrap().backends.len(), 1, "{state:?} {reach:?}");
    }
}

#[test]
fn reported_state_counts_even_for_the_last_backend() {
    for (state, reach) in all_views() {
        for reported in [AppState::Draining, AppState::Starting] {
            let pools = pools(&[node(1, &[app("a", &["h.com"], "/")]).is(state).reached(reach).with(reported)]);
            assert_eq!(served(&pools, "h.com", "/"), "a", "{state:?} {reach:?} {reported:?}");
            assert!(!found(&pools, "h.com", "/").unwrap().is_last_resort);
        }
    }

    for reach in [Reach::Unknown, Reach::Responds, Reach::Silent] {
        let left = pools(&[node(1, &[app("a", &["h.com"], "/")]).is(MemberState::Left).reached(reach)]);
        assert_eq!((left.routes.len(), left.ports.len(), left.endpoints.len(), left.unhealthy()), (0, 0, 0, 0));
    }
}

#[test]
fn last_backend_serves_while_it_finishes() {
    let [one, other] = [1, 2].map(|id| node(id, &[app("a", &["h.com"], "/")]));
    let others = [
        (other.clone(), "a 2"),
        (other.clone().with(AppState::Starting), "a 1"),
        (other.clone().with(AppState::Draining), "a 1"),
        (other.clone().reached(Reach::Silent), "a 1"),
        (other.with(AppState::Finishing), "a 1 2"),
    ];

    for (other, expected) in others {
        let pools = pools(&[one.clone().with(AppState::Finishing), other]);
        assert_eq!(served(&pools, "h.com", "/"), expected);
        assert_eq!(pools.drain_of(&pools.endpoints[&key(1)]).unwrap().is_last, expected != "a 2");
    }

    for (state, without_hold) in [(AppState::Pausing, "a 1"), (AppState::Closing, "a 1"), (AppState::Draining, "a")] {
        let nodes = [one.clone().with(state)];
        assert_eq!(served(&pools(&nodes), "h.com", "/"), "a");
        let mut inputs = PoolInputs::default();
        inputs.settings.can_hold = false;
        assert_eq!(served(&next_at(&Pools::default(), &nodes, &inputs, Instant::now()), "h.com", "/"), without_hold);
    }
}

#[test]
fn istio_20135_last_resort_is_the_healthiest_that_is_left() {
    let all: Vec<Node> = (1..=3).map(|id| node(id, &[app("a", &["h.com"], "/")])).collect();
    let seen = |views: [(MemberState, Reach); 3]| {
        let nodes: Vec<Node> =
            all.iter().zip(views).map(|(node, (state, reach))| node.clone().is(state).reached(reach)).collect();
        let pools = pools(&nodes);
        let is_last_resort = found(&pools, "h.com", "/").unwrap().is_last_resort;
        (served(&pools, "h.com", "/"), is_last_resort)
    };

    let fine = (MemberState::Alive, Reach::Responds);
    let suspected = (MemberState::Alive, Reach::Silent);
    let down = (MemberState::Down, Reach::Silent);
    assert_eq!(seen([fine, suspected, down]), ("a 1".to_owned(), false));
    assert_eq!(seen([suspected, suspected, down]), ("a 1 2".to_owned(), true));
    assert_eq!(seen([down, suspected, down]), ("a 2".to_owned(), true));
    assert_eq!(seen([down, down, down]), ("a".to_owned(), false));
    assert_eq!(seen([down, (MemberState::Down, Reach::Responds), suspected]), ("a 2".to_owned(), false));

    // Of a draining backend and one that has stopped responding, the latter gets the requests: a draining backend is
    // never used as a last resort.
    let draining = all[0].clone().with(AppState::Draining);
    let rest = all[1].clone().reached(Reach::Silent);
    assert_eq!(served(&pools(&[draining, rest]), "h.com", "/"), "a 2");
}

#[test]
fn recent_data_keeps_a_backend_healthy_for_a_second() {
    let nodes = [1, 2].map(|id| node(id, &[app("a", &["h.com"], "/")]));
    let start = Instant::now();
    let first = next_at(&Pools::default(), &nodes, &PoolInputs::default(), start);
    let load = Arc::clone(&found(&first, "h.com", "/").unwrap().backends[0].load);
    let after = |millis| start + Duration::from_millis(millis);
    load.record_success(after(100));

    let down = [nodes[0].clone().is(MemberState::Down), nodes[1].clone()];
    let after_down = next_at(&first, &down, &PoolInputs::default(), after(100));
    assert_eq!(served(&after_down, "h.com", "/"), "a 2", "another machine may have sent the data");

    for (state, reach) in [(MemberState::Alive, Reach::Silent), (MemberState::Suspect, Reach::Silent)] {
        let doubted = [nodes[0].clone().is(state).reached(reach), nodes[1].clone()];
        let at = |millis| next_at(&first, &doubted, &PoolInputs::default(), after(millis));
        for millis in [100, 101, 600, 1098] {
            let held = at(millis);
            assert_eq!(served(&held, "h.com", "/"), "a 1 2", "{state:?} {reach:?} {millis}");
            assert!(held.unhealthy() == 0 && Arc::ptr_eq(&held.endpoints[&key(1)].load, &load));
            let again = held.recheck_at.unwrap().duration_since(after(millis));
            let left = Duration::from_millis(1100 - millis);
            assert!(again >= left.saturating_sub(Duration::from_millis(1)), "{again:?} {left:?}");
            assert!(again <= left.max(endpoint::RECHECK_MIN) + Duration::from_millis(1), "{again:?} {left:?}");
        }

        let over = at(1101);
        assert_eq!((served(&over, "h.com", "/"), over.recheck_at), ("a 2".to_owned(), None), "{state:?} {reach:?}");
    }

    // If all backends are healthy, no recheck is scheduled. A backend that reports that it drains gets no requests,
    // even if it has recently sent data.
    assert_eq!(next_at(&first, &nodes, &PoolInputs::default(), after(200)).recheck_at, None);
    let draining = [nodes[0].clone().with(AppState::Draining).reached(Reach::Silent), nodes[1].clone()];
    assert_eq!(served(&next_at(&first, &draining, &PoolInputs::default(), after(200)), "h.com", "/"), "a 2");
}

#[test]
fn backend_that_accepts_no_connection_is_the_last_resort() {
    let web = |id| node(id, &[app("a", &["h.com"], "/")]);
    let nodes = [balancer(0, "10.0.0.9"), web(1), web(2)];
    let inputs = |octets: &[u8]| PoolInputs {
        connect_failures: Arc::new(octets.iter().map(|octet| (key(*octet), ConnectFailure::Refused)).collect()),
        ..PoolInputs::default()
    };

    let start = Instant::now();
    let first = next_at(&Pools::default(), &nodes, &PoolInputs::default(), start);

    let one = next_at(&first, &nodes, &inputs(&[1]), start);
    assert_eq!((served(&one, "h.com", "/"), one.unreachable().len()), ("a 2".to_owned(), 1));
    let sentence = scrimp_model::Failure::from(&one.unreachable()[0]).to_string();
    assert!(sentence.starts_with("cannot connect to a of n1 at 10.0.0.1:8080: connection refused. "), "{sentence}");

    let both = next_at(&one, &nodes, &inputs(&[1, 2]), start);
    assert_eq!(served(&both, "h.com", "/"), "a 1 2");
    assert!(found(&both, "h.com", "/").unwrap().is_last_resort);

    // A backend that is not ready is expected to refuse connections, so it is not reported as unreachable.
    let starting = nodes.clone().map(|node| node.with(AppState::Starting));
    assert_eq!(next_at(&one, &starting, &inputs(&[1, 2]), start).unreachable(), []);
}

#[test]
fn websocket_data_outweighs_gossip_but_no_unanswered_probe() {
    let nodes = [node(1, &[app("a", &["h.com"], "/")])];
    let start = Instant::now();
    let first = next_at(&Pools::default(), &nodes, &PoolInputs::default(), start);
    first.endpoints[&key(1)].load.record_upgraded_data(start);
    let health = |pools: &Pools| pools.endpoints[&key(1)].condition.health();

    let mut silent = nodes.clone();
    silent[0].reach = Reach::Silent;
    assert_eq!(health(&next_at(&first, &silent, &PoolInputs::default(), start)), BackendHealth::Healthy);

    let failures = [(key(1), ConnectFailure::Silent)].into();
    let inputs = PoolInputs { connect_failures: Arc::new(failures), ..PoolInputs::default() };
    assert_eq!(health(&next_at(&first, &nodes, &inputs, start)), BackendHealth::Busy);
}

#[test]
fn open_requests_stay_while_only_new_connections_fail() {
    let nodes = [node(1, &[app("a", &["h.com"], "/")])];
    let failures = [(key(1), ConnectFailure::NoAnswer)].into();
    let inputs = PoolInputs { connect_failures: Arc::new(failures), ..PoolInputs::default() };

    let start = Instant::now();
    let first = next_at(&Pools::default(), &nodes, &PoolInputs::default(), start);
    let load = Arc::clone(&first.endpoints[&key(1)].load);
    load.record_success(start);

    let serving = next_at(&first, &nodes, &inputs, start);
    first.update_loads(&serving);
    assert_eq!((load.health(), serving.unhealthy()), (BackendHealth::Healthy, 1));

    let silent = next_at(&serving, &nodes, &inputs, serving.recheck_at.unwrap() + Duration::from_millis(1));
    serving.update_loads(&silent);
    assert_eq!((load.health(), silent.recheck_at), (BackendHealth::Suspected, None));
}

#[test]
fn suspected_backend_keeps_its_load_and_turn() {
    let nodes = [1, 2, 3].map(|id| node(id, &[app("a", &["h.com"], "/")]));
    let with_second = |state, reach| {
        let mut nodes = nodes.clone();
        nodes[1] = nodes[1].clone().is(state).reached(reach);
        nodes
    };
    let pick = |pools: &Pools| pick(pools, "h.com");
    let health = |pools: &Pools| pools.endpoints[&key(2)].load.health();

    let first = pools(&nodes);
    let load = Arc::clone(&first.endpoints[&key(2)].load);
    assert_eq!([pick(&first), pick(&first), pick(&first), pick(&first)], [1, 2, 3, 1]);

    let suspected = next(&first, &with_second(MemberState::Alive, Reach::Silent));
    first.update_loads(&suspected);
    assert!(Arc::ptr_eq(&suspected.endpoints[&key(2)].load, &load));
    assert_eq!((health(&suspected), load.removed.is_cancelled()), (BackendHealth::Suspected, false));
    assert_eq!([pick(&suspected), pick(&suspected)], [3, 1]);
    let since = suspected.endpoints[&key(2)].condition.since;

    // While the backend stays suspected, `condition.since` does not change. When it recovers, it keeps its `Load`
    // counters.
    let still = next(&suspected, &with_second(MemberState::Suspect, Reach::Silent));
    assert_eq!(still.endpoints[&key(2)].condition.since, since);
    let back = next(&still, &nodes);
    still.update_loads(&back);
    assert!(Arc::ptr_eq(&back.endpoints[&key(2)].load, &load) && back.unhealthy() == 0);
    assert_eq!(health(&back), BackendHealth::Healthy);
    assert_eq!([pick(&back), pick(&back), pick(&back)], [3, 1, 2]);

    // When the node goes down, the backend's `Load` (its counters and health) is cancelled and replaced by a new one,
    // which is then kept while the node stays down.
    let down = next(&back, &with_second(MemberState::Down, Reach::Silent));
    back.update_loads(&down);
    assert_eq!((load.health(), load.removed.is_cancelled()), (BackendHealth::Down, true));
    let fresh = Arc::clone(&down.endpoints[&key(2)].load);
    assert!(!Arc::ptr_eq(&fresh, &load));
    assert_eq!((fresh.health(), fresh.removed.is_cancelled()), (BackendHealth::Down, false));

    let still = next(&down, &with_second(MemberState::Down, Reach::Unknown));
    down.update_loads(&still);
    assert!(Arc::ptr_eq(&still.endpoints[&key(2)].load, &fresh) && !fresh.removed.is_cancelled());

    // Requests that were sent to the backend as a last resort while its node was down are not cancelled when the node
    // recovers.
    let back = next(&still, &nodes);
    still.update_loads(&back);
    assert!(Arc::ptr_eq(&back.endpoints[&key(2)].load, &fresh) && !fresh.removed.is_cancelled());
    assert_eq!(fresh.health(), BackendHealth::Healthy);
}

#[test]
fn load_is_renewed_once_when_a_node_goes_down() {
    let up = Node { is_behind_nat: true, ..node(1, &[app("a", &["h.com"], "/")]) };
    let down = up.clone().is(MemberState::Down);
    let first = pools(std::slice::from_ref(&up));
    let key = first.endpoints.keys().next().unwrap().clone();

    let second = next(&first, std::slice::from_ref(&down));
    first.update_loads(&second);
    assert!(first.endpoints[&key].load.removed.is_cancelled());
    let pool = found(&second, "h.com", "/").unwrap();
    assert!(pool.is_last_resort && !pool.backends[0].load.removed.is_cancelled());
    let lease = pool.pick(client(), &[]).unwrap();

    // An unrelated change of the roster neither rebuilds the pool nor cancels the backend's open request.
    let third = next(&second, &[down.clone(), node(5, &[app("z", &["z.com"], "/")])]);
    second.update_loads(&third);
    assert!(Arc::ptr_eq(found(&third, "h.com", "/").unwrap(), pool) && !lease.backend().load.removed.is_cancelled());

    // Although its node is down, each successful response makes the backend count as healthy for a second. Open
    // requests are not cancelled when that second ends.
    let mut last = third;
    for round in 0..3 {
        let now = Instant::now() + Duration::from_secs(round * 10);
        lease.backend().load.record_success(now);
        for (after, is_out) in [(0, false), (2, true)] {
            let later = now + Duration::from_secs(after);
            let pools = next_at(&last, std::slice::from_ref(&down), &PoolInputs::default(), later);
            last.update_loads(&pools);
            assert_eq!(pools.endpoints[&key].condition.health() != BackendHealth::Healthy, is_out);
            assert!(Arc::ptr_eq(&pools.endpoints[&key].load, &lease.backend().load));
            assert!(!lease.backend().load.removed.is_cancelled());
            last = pools;
        }
    }

    // The node recovers and goes down a second time, which cancels its open requests again.
    let back = next(&last, std::slice::from_ref(&up));
    let dead = next_at(&back, &[down], &PoolInputs::default(), Instant::now() + Duration::from_secs(60));
    back.update_loads(&dead);
    assert!(lease.backend().load.removed.is_cancelled());
}

#[test]
fn offer_of_a_node_that_is_down_ends_when_it_returns() {
    let down = Node { since: 10, ..node(1, &[app("a", &["h.com"], "/")]).is(MemberState::Down) };

    // The node restarts with another offer, which replaces the offer of its old process.
    let back = Node { id: 7, ..node(1, &[app("a", &["other.com"], "/")]) };
    let after = pools(&[down.clone(), back]);
    assert_eq!((served(&after, "h.com", "/"), served(&after, "other.com", "/")), ("nobody".into(), "a 1".into()));

    // A later process of the same node has left the cluster. That also removes the routes of the earlier process, which
    // is down.
    let left = |since| Node { id: 7, since, ..node(1, &[app("a", &["h.com"], "/")]).is(MemberState::Left) };
    assert!(pools(&[down.clone(), left(20)]).routes.is_empty());
    assert_eq!(served(&pools(&[down.clone(), left(5)]), "h.com", "/"), "a", "an earlier run left");

    // Another node with the same name replaces the one that is down. If both respond to probes, both serve.
    let twin = Node { id: 8, name: "n1".to_owned(), ..node(2, &[app("a", &["h.com"], "/")]) };
    assert_eq!(served(&pools(&[down.clone(), twin.clone()]), "h.com", "/"), "a 2");
    assert_eq!(served(&pools(&[down.reached(Reach::Responds), twin]), "h.com", "/"), "a 1 2");
}

#[test]
fn healthier_of_two_runs_at_one_address_counts() {
    let old = Node { id: 4, ..node(1, &[app("a", &["h.com"], "/")]) };
    let new = Node { id: 3, name: "renamed".to_owned(), ..node(1, &[app("a", &["h.com"], "/")]) };

    for (state, reach) in [(MemberState::Alive, Reach::Silent), (MemberState::Down, Reach::Unknown)] {
        let first = pools(std::slice::from_ref(&old));
        for both in
            [[old.clone().is(state).reached(reach), new.clone()], [new.clone(), old.clone().is(state).reached(reach)]]
        {
            let pools = next(&first, &both);
            first.update_loads(&pools);
            let pool = found(&pools, "h.com", "/").unwrap();
            assert_eq!((shown(pool), pool.is_last_resort, pool.backends[0].node), ("a 1".to_owned(), false, NodeId(3)));
            assert_eq!((pools.unhealthy(), pools.endpoints[&key(1)].load.health()), (0, BackendHealth::Healthy));
        }

        // The old and the new process of a restarted node share one address. If the new process drains, requests are
        // not sent to the old one either.
        let draining = new.clone().with(AppState::Draining);
        assert_eq!(served(&next(&first, &[old.clone().is(state).reached(reach), draining]), "h.com", "/"), "a");
    }
}

#[test]
fn only_ready_applications_get_requests() {
    let [starting, ready, draining] = [(1, AppState::Starting), (2, AppState::Ready), (3, AppState::Draining)]
        .map(|(id, state)| node(id, &[app("a", &[], "/")]).with(state));
    let pools = pools(&[starting.clone(), ready, draining.clone()]);
    assert_eq!(served(&pools, "h", "/"), "a 2");
    assert_eq!(pools.endpoints.len(), 3, "a draining backend may still have connections");

    let none = next(&pools, &[starting, draining]);
    assert_eq!(served(&none, "h", "/"), "a");
    assert!(found(&none, "h", "/").unwrap().pick(client(), &[]).is_none());
}

#[test]
fn two_runs_at_one_address_are_one_backend() {
    let old = node(1, &[app("a", &[], "/")]).is(MemberState::Suspect);
    let new = Node { id: 9, name: "renamed".to_owned(), ..node(1, &[app("a", &[], "/")]) };
    let pools = pools(&[old, new]);
    assert_eq!(served(&pools, "h", "/"), "a 1");
    assert_eq!(pools.endpoints.len(), 1);
}

#[test]
fn endpoint_is_ready_while_one_of_two_runs_is() {
    let ready = node(1, &[app("a", &[], "/")]);
    let draining = Node { id: 9, ..ready.clone() }.with(AppState::Draining);
    for both in [[ready.clone(), draining.clone()], [draining, ready]] {
        let pools = pools(&both);
        let state = pools.endpoints[&key(1)].condition.app_state;
        assert_eq!((served(&pools, "h", "/"), state), ("a 1".to_owned(), AppState::Ready));
    }
}

#[test]
fn load_is_kept_until_its_endpoint_is_gone() {
    let nodes = [node(1, &[app("a", &[], "/")]), node(2, &[app("a", &[], "/")])];
    let first = pools(&nodes);
    let leases: Vec<Lease> = (0..2).map(|_| found(&first, "h", "/").unwrap().pick(client(), &[]).unwrap()).collect();
    let is_removed = || leases.iter().map(|lease| lease.backend().load.removed.is_cancelled()).collect::<Vec<_>>();

    // After a change of weight or the start of a drain, the backends keep their `Load` counters and their open
    // requests.
    let mut heavy = nodes.clone();
    heavy[0].apps[0].0.weight = Weight::try_from(300).unwrap();
    let heavy = next(&first, &[heavy[0].clone(), heavy[1].clone().with(AppState::Draining)]);
    first.update_loads(&heavy);
    assert_eq!(is_removed(), [false, false]);
    let open = |pools: &Pools| pools.loads().map(|load| load.active.load(Ordering::Relaxed)).sum::<u32>();
    assert_eq!(open(&heavy), 2);

    // One node goes down, then the other leaves.
    let one = next(&heavy, &[nodes[0].clone(), nodes[1].clone().is(MemberState::Down)]);
    heavy.update_loads(&one);
    assert_eq!(is_removed(), [false, true]);
    let lost = || heavy.loads().filter(|load| load.health() == BackendHealth::Down).count();
    assert_eq!(lost(), 1);

    let none = next(&one, &[nodes[0].clone().is(MemberState::Left)]);
    one.update_loads(&none);
    assert_eq!(is_removed(), [true, true]);
    assert_eq!((lost(), none.endpoints.len()), (1, 0), "only one went down");

    // Nodes that come back get new `Load` counters, which start at zero.
    let back = next(&none, &nodes);
    assert_eq!((back.endpoints.len(), open(&back)), (2, 0));
    let all = |pools: &Pools| pools.open_counts().map(|(_, open)| open).sum::<u32>();
    assert_eq!([&none, &back].map(all), [2, 2], "their connections may still be open");
    assert!(back.loads().all(|load| !load.removed.is_cancelled()));

    drop(leases);
    assert_eq!((open(&back), all(&next(&back, &nodes))), (0, 0));
}

#[test]
fn new_port_is_a_new_endpoint() {
    let old = pools(&[node(1, &[app("a", &[], "/")])]);
    let moved = next(&old, &[node(1, &[App { port: port(8081), ..app("a", &[], "/") }])]);
    let load = old.loads().next().unwrap();
    old.update_loads(&moved);
    assert!(load.removed.is_cancelled());
}

#[test]
fn load_is_cancelled_after_an_unpublished_absence() {
    let nodes = [node(1, &[app("a", &[], "/")])];
    let first = pools(&nodes);
    // The node disappears and returns, but the pools without it are never passed to `update_loads`. Its old `Load` must
    // be cancelled anyway.
    let back = next(&next(&first, &[]), &nodes);
    first.update_loads(&back);
    assert!(first.loads().all(|load| load.removed.is_cancelled()));
    assert!(back.loads().all(|load| !load.removed.is_cancelled()));
}

#[test]
fn traefik_4845_new_backend_gets_its_full_share_after_10_s() {
    let nodes = [1, 2, 3].map(|id| node(id, &[app("a", &["h.com"], "/")]));
    let start = Instant::now();
    let at = |last: &Pools, nodes: &[Node], second| {
        next_at(last, nodes, &PoolInputs::default(), start + Duration::from_secs(second))
    };
    let tenths = |pools: &Pools| {
        found(pools, "h.com", "/").unwrap().backends.iter().map(|backend| backend.tenths).collect::<Vec<_>>()
    };

    // Backends that all become ready within 10 s, as when the cluster or this balancer starts, skip slow start and get
    // their full weight.
    let mut pools = at(&at(&Pools::default(), &nodes[..1], 0), &nodes[..2], 9);
    assert_eq!((tenths(&pools), pools.recheck_at), (vec![10, 10], None));

    pools = at(&pools, &nodes, 60);
    assert_eq!(tenths(&pools), [10, 10, 1]);
    assert_eq!(tenths(&at(&pools, &nodes[2..], 61)), [10], "the only backend is not held back");

    let mut steps = Vec::new();
    while let Some(recheck_at) = pools.recheck_at {
        pools = next_at(&pools, &nodes, &PoolInputs::default(), recheck_at);
        steps.push(((recheck_at - start).as_secs() - 60, tenths(&pools)[2]));
    }
    assert_eq!(steps, [2, 3, 4, 5, 6, 7, 8, 9, 10].map(|second| (second, second as u8)));

    // A backend that returns after it was suspected goes through slow start again.
    let away = [nodes[0].clone().reached(Reach::Silent), nodes[1].clone(), nodes[2].clone()];
    assert_eq!(tenths(&at(&at(&pools, &away, 100), &nodes, 101)), [1, 10, 10]);
    let with_one_old = [nodes[0].clone(), nodes[1].clone().with(AppState::Finishing), nodes[2].clone()];
    assert_eq!(tenths(&at(&at(&pools, &nodes[1..], 100), &with_one_old, 101)), [7, 10], "none gets more than 60 %");

    // A deployment restarts one backend after the other. Slow start must not hold the restarted ones back so much that
    // the last old backend gets nearly all requests.
    pools = at(&at(&pools, &nodes[1..], 200), &nodes, 202);
    assert_eq!(tenths(&pools), [1, 10, 10]);
    pools = at(&at(&pools, &[nodes[0].clone(), nodes[2].clone()], 203), &nodes, 205);
    assert_eq!((tenths(&pools), pools.recheck_at), (vec![10, 10, 10], None));
}
