//! Tests that the routes of a deleted application end at once, and that no other route does.

use super::*;

fn shop() -> App {
    app("shop", &["shop.example"], "/")
}

fn deleting_shop(node: Node) -> Node {
    Node { deleted: vec![shop().name], ..node }
}

#[test]
fn route_ends_when_its_deleted_application_stops_serving() {
    let first = pools(&[node(1, &[shop()])]);
    let deleting = deleting_shop(node(1, &[shop()]));
    assert_eq!(served(&next(&first, std::slice::from_ref(&deleting)), "shop.example", "/"), "shop 1");

    let draining = next(&first, &[deleting.with(AppState::Draining)]);
    assert_eq!(served(&draining, "shop.example", "/"), "nobody");
    assert_eq!(draining.endpoints.len(), 1, "the drain must still count the open requests");
    assert!(draining.retired.contains_key(&Awaited::site("shop.example")));
}

#[test]
fn deleted_route_stays_closed_while_a_broader_one_would_get_its_requests() {
    let web = app("web", &["shop.example"], "/");
    let admin = app("admin", &["shop.example"], "/admin");
    let deleting = |apps: &[App]| Node { deleted: vec![admin.name.clone()], ..node(1, apps) };
    let is_closed = |pools: &Pools| found(pools, "shop.example", "/admin").unwrap().is_in_maintenance();
    let after = |last: &Pools, node: Node, minutes| {
        next_at(last, &[node], &PoolInputs::default(), Instant::now() + Duration::from_mins(minutes))
    };

    let first = pools(&[node(1, &[web.clone(), admin.clone()])]);
    let mut draining = deleting(&[web.clone(), admin.clone()]);
    draining.apps[1].1 = AppState::Draining;
    let long_deploy = after(&after(&first, draining.clone(), 0), draining, 10);
    assert!(is_closed(&long_deploy));

    let gone = after(&long_deploy, deleting(std::slice::from_ref(&web)), 10);
    assert!(is_closed(&gone));
    assert_eq!(served(&after(&gone, deleting(&[web]), 12), "shop.example", "/admin"), "web 1");
}

#[test]
fn route_stays_unless_each_of_its_nodes_has_deleted_it() {
    let first = pools(&[node(1, &[shop()]), node(2, &[shop()])]);
    let deleted = |id| deleting_shop(node(id, &[]));
    assert_eq!(served(&next(&first, &[deleted(1), deleted(2)]), "shop.example", "/"), "nobody");

    let crashed = node(2, &[shop()]).is(MemberState::Down);
    let stopped = node(2, &[shop()]).is(MemberState::Left);
    let without_its_file = node(2, &[]);
    for second in [crashed, stopped, without_its_file] {
        let after = next(&first, &[deleted(1), second, deleted(3)]);
        assert_eq!(served(&after, "shop.example", "/"), "shop");
        assert!(after.retired.is_empty());
    }
}

#[test]
fn deleting_the_last_running_backend_is_an_outage_unless_the_stopped_one_was_drained() {
    for (is_drained, expected) in [(false, "shop"), (true, "nobody")] {
        let mut stopped = node(2, &[shop()]).is(MemberState::Left);
        stopped.apps[0].0.status.stays_drained = is_drained;

        let first = pools(&[node(1, &[shop()]), stopped.clone()]);
        let after = next(&first, &[deleting_shop(node(1, &[])), stopped]);
        assert_eq!(served(&after, "shop.example", "/"), expected);
        assert_eq!(after.retired.is_empty(), !is_drained);
    }
}

#[test]
fn deleting_the_last_serving_backend_starts_the_maintenance_of_a_drained_one() {
    let mut drained = shop();
    drained.status.stays_drained = true;
    let drained = node(1, &[drained]).with(AppState::Draining);

    let first = pools(&[drained.clone(), node(2, &[shop()])]);
    let after = next(&first, &[drained, deleting_shop(node(2, &[]))]);
    assert!(found(&after, "shop.example", "/").unwrap().is_in_maintenance());
}
