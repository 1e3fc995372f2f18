//! Tests that routes carry and enforce the per-path rules of their applications.

use scrimp_model::app::{Clients, RawField, Rule};
use scrimp_model::path::RequestPath;

use super::*;

/// Creates an application with two paths, which refuses all clients at `/a/admin`.
fn shop() -> App {
    let mut shop = App { paths: ["/a", "/b"].map(|path| path.parse().unwrap()).into(), ..app("shop", &[], "/") };
    shop.settings_mut().rules.push(Rule { clients: Some(Clients::none()), ..Rule::new("/a/admin".parse().unwrap()) });
    shop
}

fn is_closed(pools: &Pools, path: &str) -> bool {
    found(pools, "h", path)
        .unwrap()
        .rules
        .as_ref()
        .is_some_and(|rules| rules.find("GET", &RequestPath::read(path), false).guard.clients.is_some())
}

#[test]
fn each_path_is_a_route_and_a_kept_route_keeps_its_rules() {
    let first = pools(&[node(1, &[shop()])]);
    assert_eq!(["/a", "/b/x", "/c"].map(|path| served(&first, "h", path)), ["shop 1", "shop 1", "nobody"]);
    for pools in [&first, &next(&first, &[]), &first.snapshot().restore().unwrap()] {
        assert_eq!(["/a/ADMIN", "/a/x", "/b/admin"].map(|path| is_closed(pools, path)), [true, false, false]);
    }

    let again = next(&first, &[node(1, &[shop()])]);
    assert!(Arc::ptr_eq(&first.routes[0].pool, &again.routes[0].pool));
}

#[test]
fn host_with_rules_refuses_unclear_paths() {
    let pools = pools(&[node(1, &[App { paths: vec![scrimp_model::name::PathPrefix::root()], ..shop() }])]);
    let Some(PortRoutes::Http(routes)) = pools.tcp_port_routes(port(80)) else { panic!("port 80 is closed") };

    let is_refused = ["/a/%61dmin", "/a/x/../admin", "/a\\admin", "/a/x%20y"]
        .map(|path| routes.route("h", &RequestPath::read(path)).is_err());
    assert_eq!((routes.has_path_rules("h"), is_refused), (true, [true, true, true, false]));
}

#[test]
fn unusable_backend_gets_no_requests_and_still_protects() {
    let mut newer = shop();
    newer.settings_mut().rules[0].unknown.push(RawField { tag: 900, is_required: true, value: Vec::new() });
    let mut wrong = shop();
    wrong.settings_mut().canonical = "evil.example".parse().ok();

    for (unusable, reason) in
        [(newer, "a setting that this balancer's version does not know"), (wrong, "canonical: evil.example")]
    {
        let alone = pools(&[node(1, &[unusable.clone(), app("site", &[], "/")])]);
        assert_eq!(served(&alone, "h", "/a"), "shop");
        assert_eq!(found(&alone, "h", "/a").unwrap().rules.as_ref().unwrap().canonical, None);
        assert!(refused(&alone)[0].contains(reason), "{:?}", refused(&alone));

        let both = pools(&[node(1, &[unusable]), node(2, &[app("shop", &[], "/a")])]);
        assert_eq!((served(&both, "h", "/a").as_str(), is_closed(&both, "/a/admin")), ("shop 2", true));
    }
}
