//! Routes: which application owns them, and which backends serve them.

use std::assert_matches;

use scrimp_model::app::PolicyName;
use scrimp_model::path::RequestPath;

use super::*;

#[test]
fn exact_host_wins_over_wildcard_and_any() {
    let apps = [
        app("exact", &["www.example.com"], "/"),
        app("near", &["*.b.example.com"], "/"),
        app("wide", &["*.example.com"], "/"),
        app("any", &[], "/"),
    ];
    let pools = pools(&[node(1, &apps)]);

    assert_eq!(served(&pools, "www.example.com", "/"), "exact 1");
    assert_eq!(served(&pools, "x.example.com", "/"), "wide 1");
    assert_eq!(served(&pools, "x.y.example.com", "/"), "wide 1");
    assert_eq!(served(&pools, "x.b.example.com", "/"), "near 1");
    assert_eq!(served(&pools, "b.example.com", "/"), "wide 1");
    assert_eq!(served(&pools, "example.com", "/"), "any 1");
    assert_eq!(served(&pools, "notexample.com", "/"), "any 1");
    assert_eq!(served(&pools, "", "/"), "any 1");
    assert!(pools.refused.is_empty());
}

#[test]
fn longest_path_prefix_wins_within_a_host() {
    let apps = [
        app("api", &["a.com"], "/api"),
        app("deep", &["a.com"], "/api/v2/x"),
        app("wild", &["*.com"], "/"),
        app("any", &[], "/only/any"),
    ];
    let pools = pools(&[node(1, &apps)]);

    assert_eq!(served(&pools, "a.com", "/api/v2"), "api 1");
    assert_eq!(served(&pools, "a.com", "/api/v2/x/y"), "deep 1");
    assert_eq!(served(&pools, "a.com", "/apix"), "wild 1", "the exact host has no such path");
    assert_eq!(served(&pools, "a.org", "/only/any"), "any 1");
    assert_eq!(served(&pools, "a.org", "/"), "nobody");
}

#[test]
fn final_slash_makes_no_other_route() {
    let pools =
        pools(&[node(1, &[app("a", &[], "/x/")]), node(2, &[app("a", &[], "/x")]), node(3, &[app("b", &[], "/x/")])]);
    assert_eq!(served(&pools, "h", "/x"), "a 1 2");
    assert_eq!(pools.routes.len(), 1);
    assert_eq!(refused(&pools), ["3 b: any host on port 80/x belongs to application a"]);
}

#[test]
fn backend_serves_only_routes_that_it_offers() {
    let pools = pools(&[
        node(1, &[app("a", &["old.com", "both.com"], "/")]),
        node(2, &[app("a", &["both.com", "new.com"], "/")]),
    ]);
    assert_eq!(served(&pools, "old.com", "/"), "a 1");
    assert_eq!(served(&pools, "both.com", "/"), "a 1 2");
    assert_eq!(served(&pools, "new.com", "/"), "a 2");
    assert!(pools.refused.is_empty());

    // All routes to one application at one address share the same load counters.
    let load = |host| Arc::as_ptr(&found(&pools, host, "/").unwrap().backends[0].load);
    assert_eq!(load("old.com"), load("both.com"));
    assert_eq!(pools.endpoints.len(), 2);
}

#[test]
fn routes_with_the_same_backends_share_a_pool() {
    let names: Vec<String> = (0..300).map(|i| format!("d{i}.com")).collect();
    let of = |n: usize| {
        app(&format!("app{n}"), &names.iter().skip(n).step_by(3).map(String::as_str).collect::<Vec<_>>(), "/")
    };
    let apps = [of(0), of(1), of(2)];
    let pools = pools(&[node(1, &apps), node(2, &apps)]);

    let first = found(&pools, "d0.com", "/").unwrap();
    assert!((0..300).step_by(3).all(|i| Arc::ptr_eq(first, found(&pools, &format!("d{i}.com"), "/").unwrap())));
    assert!(!Arc::ptr_eq(first, found(&pools, "d1.com", "/").unwrap()));
}

#[test]
fn route_stays_with_its_first_application() {
    let a = app("a", &["h.com"], "/");
    let b = app("b", &["h.com"], "/");
    let both = [node(1, std::slice::from_ref(&a)), node(2, std::slice::from_ref(&b))];

    let smallest = pools(&both);
    assert_eq!(served(&smallest, "h.com", "/"), "a 1");
    assert_eq!(refused(&smallest), ["2 b: h.com:80/ belongs to application a"]);

    let b_first = pools(&[node(2, &[b])]);
    let later = next(&b_first, &both);
    assert_eq!(served(&later, "h.com", "/"), "b 2");
    assert_eq!(refused(&later), ["1 a: h.com:80/ belongs to application b"]);

    // The first application keeps the route while a node offers it, even if that node is draining.
    let draining = next(&later, &[both[0].clone(), both[1].clone().with(AppState::Draining)]);
    assert_eq!(served(&draining, "h.com", "/"), "b");
    assert_eq!(served(&next(&draining, &both[..1]), "h.com", "/"), "a 1");
}

#[test]
fn node_that_is_down_loses_contested_routes() {
    let b_first = pools(&[node(2, &[app("b", &["h.com"], "/")])]);
    let down = node(2, &[app("b", &["h.com"], "/")]).is(MemberState::Down);
    let other = node(1, &[app("z", &["h.com"], "/")]);
    let after = next(&b_first, &[down.clone(), other.clone()]);
    assert_eq!(served(&after, "h.com", "/"), "z 1");
    assert!(after.refused.is_empty(), "{:?}", after.refused);

    // Likewise, if a node that is down wants a port for TCP and a live node wants it for HTTP, the live node gets it.
    let tcp_first = pools(&[node(2, &[stream("b", Protocol::Tcp, 80)])]);
    let down = node(2, &[stream("b", Protocol::Tcp, 80)]).is(MemberState::Down);
    assert_eq!(served(&next(&tcp_first, &[down, other]), "h.com", "/"), "z 1");
}

#[test]
fn suspected_node_keeps_contested_routes() {
    let b_first = pools(&[node(2, &[app("b", &["h.com"], "/")])]);
    let other = node(1, &[app("a", &["h.com"], "/")]);
    for (state, reach) in [(MemberState::Alive, Reach::Silent), (MemberState::Down, Reach::Responds)] {
        let holder = node(2, &[app("b", &["h.com"], "/")]).is(state).reached(reach);
        assert_eq!(served(&next(&b_first, &[holder, other.clone()]), "h.com", "/"), "b 2");
    }
}

#[test]
fn http_and_tcp_cannot_share_a_port() {
    let both = [node(1, &[stream("t", Protocol::Tcp, 80)]), node(2, &[app("h", &[], "/")])];
    let smallest = pools(&both);
    assert_eq!(served(&smallest, "x", "/"), "h 2");
    assert_eq!(refused(&smallest), ["1 t: port 80 is already served with another protocol"]);

    let later = next(&pools(&both[..1]), &both);
    assert_eq!(tcp(&later, 80), "t 1");
    assert_eq!(refused(&later), ["2 h: port 80 is already served with another protocol"]);
    assert_eq!(served(&next(&later, &both[1..]), "x", "/"), "h 2");
}

#[test]
fn udp_and_tcp_can_share_a_port_number() {
    let apps = [stream("dns-t", Protocol::Tcp, 5353), stream("dns-u", Protocol::Udp, 5353)];
    let pools_both = pools(&[node(1, &apps), node(2, &[stream("other", Protocol::Udp, 5353)])]);
    assert_eq!(tcp(&pools_both, 5353), "dns-t 1");
    assert!(
        matches!(pools_both.ports.get(&(port(5353), IpProtocol::Udp)), Some(PortRoutes::Udp(pool)) if shown(pool) == "dns-u 1")
    );
    assert_eq!(refused(&pools_both), ["2 other: UDP port 5353 belongs to application dns-u"]);

    let two = pools(&[node(1, &[stream("a", Protocol::Tcp, 5000)]), node(2, &[stream("b", Protocol::Tcp, 5000)])]);
    assert_eq!(refused(&two), ["2 b: TCP port 5000 belongs to application a"]);
}

#[test]
fn unchanged_pool_is_reused_and_continues_its_turn() {
    let nodes = [node(1, &[app("a", &["h.com", "i.com"], "/")]), node(2, &[app("a", &["h.com", "i.com"], "/")])];
    let first = pools(&nodes);
    assert_eq!(pick(&first, "h.com"), 1);

    let second = next(&first, &nodes);
    assert!(Arc::ptr_eq(found(&first, "h.com", "/").unwrap(), found(&second, "h.com", "/").unwrap()));

    // A new route with the same backends reuses the existing pool, even if its host name sorts before those of the
    // existing routes.
    let more: Vec<Node> = [1, 2].map(|id| node(id, &[app("a", &["a.com", "h.com", "i.com"], "/")])).into();
    let third = next(&second, &more);
    assert!(Arc::ptr_eq(found(&first, "h.com", "/").unwrap(), found(&third, "a.com", "/").unwrap()));
    assert_eq!(pick(&third, "a.com"), 2);

    // With one more backend, the pool is new, but round robin continues at its position.
    let three = [&more[..], &[node(3, &[app("a", &["h.com"], "/")])]].concat();
    let fourth = next(&third, &three);
    assert_eq!([pick(&fourth, "h.com"), pick(&fourth, "h.com"), pick(&fourth, "h.com")], [1, 2, 3]);
}

#[test]
fn application_policy_wins_over_balancer_policy() {
    let mut named = app("named", &["h.com"], "/");
    named.settings_mut().policy = Some(PolicyName::Hash);
    let inputs = PoolInputs {
        settings: PoolSettings { policy: PolicyName::TwoChoices, ..PoolSettings::default() },
        ..PoolInputs::default()
    };
    let nodes = [node(1, &[named, app("plain", &["p.com"], "/")])];
    let pools = next_with(&Pools::default(), &nodes, &inputs);

    let policy = |pools: &Pools, host| found(pools, host, "/").unwrap().balancer.policy();
    assert_eq!((policy(&pools, "h.com"), policy(&pools, "p.com")), (PolicyName::Hash, PolicyName::TwoChoices));

    let changed = next(&pools, &nodes);
    assert_eq!(policy(&changed, "p.com"), PolicyName::RoundRobin);
}

#[test]
fn order_of_members_does_not_matter() {
    let mut nodes: Vec<Node> = (1..=6)
        .map(|id| {
            node(
                id,
                &[app(["a", "b"][usize::from(id % 2)], &["h.com", "*.i.com"], "/"), stream("t", Protocol::Tcp, 80)],
            )
        })
        .collect();

    let forward = pools(&nodes);
    nodes.reverse();
    let backward = pools(&nodes);
    assert_eq!(served(&forward, "h.com", "/"), served(&backward, "h.com", "/"));
    assert_eq!(forward.refused, backward.refused);
}

#[test]
fn domains_of_tls_and_udp_applications_are_ignored() {
    let domains = vec!["h.com".parse().unwrap(), "i.com".parse().unwrap()];
    let odd = App { domains: domains.clone(), ..stream("t", Protocol::Tls, 5000) };
    let pools_odd = pools(&[node(1, &[odd])]);
    assert_eq!((pools_odd.routes.len(), tcp(&pools_odd, 5000)), (1, "t 1".to_owned()));

    let odd = App { domains, ..stream("u", Protocol::Udp, 5000) };
    assert_eq!(pools(&[node(1, &[odd])]).routes.len(), 1);
}

#[test]
fn tcp_applications_share_a_port_by_server_name() {
    let named = |name: &str, domains: &[&str]| {
        let domains = domains.iter().map(|domain| domain.parse().unwrap()).collect();
        App { domains, ..stream(name, Protocol::Tcp, 5000) }
    };
    let apps = [named("exact", &["db.a.com"]), named("wide", &["*.a.com", "b.com"])];
    let by_name = pools(&[node(1, &apps)]);
    let found = |pools: &Pools, name: Option<&str>| match pools.tcp_port_routes(port(5000)) {
        Some(PortRoutes::Tcp(routes)) => routes.find(name).map_or_default(|pool| shown(pool)),
        _ => "not tcp".to_owned(),
    };

    assert_eq!(found(&by_name, Some("db.a.com")), "exact 1");
    assert_eq!(found(&by_name, Some("x.y.a.com")), "wide 1");
    assert_eq!(found(&by_name, Some("b.com")), "wide 1");
    for unknown in [Some("a.com"), Some("x.b.com"), None] {
        assert_eq!(found(&by_name, unknown), "", "{unknown:?}");
    }

    let with_any = next(&by_name, &[node(1, &apps), node(2, &[stream("any", Protocol::Tcp, 5000)])]);
    assert_eq!(found(&with_any, Some("db.a.com")), "exact 1");
    assert_eq!((found(&with_any, Some("c.com")), found(&with_any, None)), ("any 2".to_owned(), "any 2".to_owned()));

    let clash = next(&by_name, &[node(1, &apps), node(2, &[named("late", &["b.com"])])]);
    assert_eq!(refused(&clash), ["2 late: b.com on TCP port 5000 belongs to application wide"]);
    assert_matches!(with_any.tcp_port_routes(port(5000)), Some(PortRoutes::Tcp(routes)) if routes.is_by_name());

    let alone = pools(&[node(1, &[stream("any", Protocol::Tcp, 5000)])]);
    assert_matches!(alone.tcp_port_routes(port(5000)), Some(PortRoutes::Tcp(routes)) if !routes.is_by_name());
}

#[test]
fn pools_can_have_900_routes() {
    let names: Vec<String> = (0..900).map(|i| format!("site-{i}.example.com")).collect();
    let apps: Vec<App> = (0..256)
        .map(|n| {
            app(&format!("app-{n}"), &names.iter().skip(n).step_by(256).map(String::as_str).collect::<Vec<_>>(), "/")
        })
        .collect();
    let nodes: Vec<Node> = (1..=10).map(|id| node(id, &apps)).collect();

    let first = pools(&nodes);
    let second = next(&first, &nodes[..9]);
    assert_eq!(second.routes.len(), 900);
    assert_eq!(served(&second, "site-899.example.com", "/"), "app-131 1 2 3 4 5 6 7 8 9");
}

#[test]
fn http_route_outlives_its_last_backend_by_a_minute() {
    let web = app("web", &["h.com"], "/");
    let db = stream("db", Protocol::Tcp, 5432);
    let first = pools(&[node(1, &[web.clone(), db])]);
    let start = Instant::now();
    let at = |last: &Pools, nodes: &[Node], seconds| {
        next_at(last, nodes, &PoolInputs::default(), start + Duration::from_secs(seconds))
    };

    let gone = at(&first, &[], 10);
    assert_eq!((served(&gone, "h.com", "/"), tcp(&gone, 5432)), ("web".to_owned(), "nobody".to_owned()));
    assert_eq!(gone.recheck_at, Some(start + Duration::from_secs(70)));

    let later = at(&gone, &[], 69);
    assert_eq!(served(&later, "h.com", "/"), "web");
    assert_eq!((at(&later, &[], 70).routes.len(), at(&later, &[], 70).ports.len()), (0, 0));

    // The route continues if its application returns. When the application leaves again, the route stays for another
    // minute.
    let back = at(&later, &[node(2, &[web])], 69);
    assert_eq!((served(&back, "h.com", "/"), back.routes.len()), ("web 2".to_owned(), 1));
    assert_eq!(served(&at(&back, &[], 100), "h.com", "/"), "web");
}

#[test]
fn route_outlives_its_last_backend_although_another_site_has_an_application_of_that_name() {
    let mine = node(1, &[app("web", &["a.com"], "/")]);
    let other = node(2, &[app("web", &["b.com"], "/")]);
    let both = pools(&[mine.clone(), other.clone()]);

    let gone = next(&both, std::slice::from_ref(&other));
    assert_eq!([served(&gone, "a.com", "/"), served(&gone, "b.com", "/")], ["web", "web 2"]);
    assert_eq!(served(&next(&gone, &[mine, other]), "a.com", "/"), "web 1");
}

#[test]
fn route_returns_to_the_application_that_was_gone_for_some_minutes() {
    let owner = node(2, &[app("shop", &["h.com"], "/")]);
    let other = node(1, &[app("a-test", &["h.com"], "/")]);
    let first = pools(std::slice::from_ref(&owner));
    let start = Instant::now();
    let at = |last: &Pools, nodes: &[Node], seconds| {
        next_at(last, nodes, &PoolInputs::default(), start + Duration::from_secs(seconds))
    };

    let both = [owner, other.clone()];
    let taken = at(&at(&first, &both, 1), std::slice::from_ref(&other), 10);
    assert_eq!(served(&taken, "h.com", "/"), "a-test 1");
    let taken = at(&taken, std::slice::from_ref(&other), 20);

    let starting = [both[0].clone().with(AppState::Starting), other.clone()];
    assert_eq!(served(&at(&taken, &starting, 600), "h.com", "/"), "a-test 1");
    let down = both.clone().map(|node| node.is(MemberState::Down));
    assert_eq!(served(&at(&taken, &down, 600), "h.com", "/"), "a-test");
    assert_eq!(served(&at(&taken, &both, 609), "h.com", "/"), "shop 2");
    assert_eq!(served(&at(&taken, &both, 611), "h.com", "/"), "a-test 1");

    // Once `shop` has got its route back from `a-test`, it keeps the route.
    let back = at(&taken, &both, 609);
    assert_eq!(served(&at(&back, &both, 2000), "h.com", "/"), "shop 2");
}

#[test]
fn routes_without_backends_give_way() {
    let first = pools(&[node(1, &[app("web", &["h.com"], "/"), app("api", &["h.com"], "/api")])]);

    // The node still offers the application, but for another domain. So the old route is dropped at once.
    let moved = next(&first, &[node(1, &[app("web", &["i.com"], "/"), app("api", &["h.com"], "/api")])]);
    assert_eq!([served(&moved, "h.com", "/"), served(&moved, "h.com", "/api")], ["nobody", "api 1"]);

    // The node of `web` is gone, and another application claims the same host and path. It gets the route at once.
    let taken = next(&first, &[node(2, &[app("new", &["h.com"], "/")])]);
    assert_eq!([served(&taken, "h.com", "/"), served(&taken, "h.com", "/api")], ["new 2", "api"]);

    // A TCP application claims port 80, whose HTTP routes have no backends left. It gets the port at once.
    let tcp_port = next(&first, &[node(2, &[stream("db", Protocol::Tcp, 80)])]);
    assert_eq!((tcp(&tcp_port, 80), tcp_port.routes.len()), ("db 2".to_owned(), 1));
}

/// Returns the ports on which a host is served, with the application.
fn ports(pools: &Pools, host: &str, path: &str) -> String {
    let served = pools.ports.iter().filter_map(|((port, _), routes)| match routes {
        PortRoutes::Http(routes) => Some(format!("{port}:{}", routes.find(host, path)?.app)),
        PortRoutes::Tcp(_) | PortRoutes::Udp(_) => None,
    });
    served.collect::<Vec<_>>().join(" ")
}

fn secure(names: &[&str], everywhere: &[&str]) -> PoolInputs {
    let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let secure_hosts = SecureHosts { names: set(names), everywhere: set(everywhere), ..SecureHosts::default() };
    PoolInputs { secure_hosts, ..PoolInputs::default() }
}

#[test]
fn host_with_certificate_is_served_on_443_too() {
    let apps = [
        app("web", &["a.com", "b.com"], "/"),
        app("files", &["*.files.com"], "/"),
        app("any", &[], "/any"),
        App { listen: port(8080), ..app("admin", &["a.com"], "/") },
    ];
    let inputs = secure(&["a.com", "*.files.com"], &["a.com"]);
    let pools = next_with(&Pools::default(), &[node(1, &apps)], &inputs);

    assert_eq!(ports(&pools, "a.com", "/"), "80:web 443:web 8080:admin");
    assert_eq!(ports(&pools, "b.com", "/"), "80:web");
    assert_eq!(ports(&pools, "x.files.com", "/"), "80:files 443:files");
    assert_eq!(ports(&pools, "c.com", "/any"), "80:any");

    let redirects = |host| pools.redirects(port(80), port(443), host, &RequestPath::read("/x?y"));
    assert!(redirects("a.com") && !redirects("b.com") && !redirects("x.files.com"));

    // Without the certificates, the routes are no longer copied to port 443.
    assert_eq!(ports(&next(&pools, &[node(1, &apps)]), "a.com", "/"), "80:web 8080:admin");

    // The application that has no domains is served on port 443 only if there is a certificate for the balancer's IP
    // address.
    let has_address =
        PoolInputs { secure_hosts: SecureHosts { has_address: true, ..SecureHosts::default() }, ..inputs };
    assert_eq!(ports(&next_with(&pools, &[node(1, &apps)], &has_address), "c.com", "/any"), "80:any 443:any");
}

#[test]
fn route_on_443_stays_with_its_first_application() {
    let own = node(2, &[App { listen: port(443), ..app("own", &["a.com"], "/") }]);
    let both = [node(1, &[app("web", &["a.com"], "/")]), own];
    let inputs = secure(&["a.com"], &["a.com"]);

    for (first, served, loser) in [(0, "80:web 443:web", "own"), (1, "80:web 443:own", "web")] {
        let pools = next_with(&next_with(&Pools::default(), &both[first..=first], &inputs), &both, &inputs);
        assert_eq!(ports(&pools, "a.com", "/"), served);
        assert!(pools.redirects(port(80), port(443), "a.com", &RequestPath::read("/")));
        assert_eq!(refused_apps(&pools), [loser]);
    }
}

fn refused_apps(pools: &Pools) -> Vec<&str> {
    let mut apps: Vec<&str> = pools.refused.iter().map(|refused| refused.app.as_str()).collect();
    apps.dedup();
    apps
}

/// Returns the inputs of a balancer that has the ACME certificate of `a.com`.
fn issued() -> PoolInputs {
    let mut inputs = secure(&["a.com"], &["a.com"]);
    inputs.secure_hosts.issued.insert("a.com".parse().unwrap());
    inputs
}

#[test]
fn site_with_a_certificate_keeps_both_ports_in_any_order() {
    let named = |listen| App { domains: vec!["mail.com".parse().unwrap()], ..stream("mail", Protocol::Tcp, listen) };
    for (site, listen) in [(80, 80), (80, 443), (443, 80), (443, 443)] {
        for rival in [stream("mail", Protocol::Tcp, listen), stream("mail", Protocol::Tls, listen), named(listen)] {
            let both = [node(1, &[App { listen: port(site), ..app("web", &["a.com"], "/") }]), node(2, &[rival])];
            for first in [&both[..0], &both[..1], &both[1..]] {
                let pools = next_with(&next_with(&Pools::default(), first, &issued()), &both, &issued());
                assert!(ports(&pools, "a.com", "/").ends_with("443:web") && refused_apps(&pools) == ["mail"]);

                // While the site's backend restarts, the site keeps the port. After a minute without it, the TCP
                // application gets the port.
                let now = Instant::now();
                let kept = next_at(&pools, &both[1..], &issued(), now);
                assert_eq!(refused_apps(&kept), ["mail"]);
                let later = next_at(&kept, &both[1..], &issued(), now + Duration::from_secs(61));
                let Some(PortRoutes::Tcp(routes)) = later.tcp_port_routes(port(listen)) else {
                    panic!("no TCP on {listen}")
                };
                assert_eq!(shown(routes.find(Some("mail.com")).unwrap()), "mail 2");
            }
        }
    }

    let udp = [node(1, &[app("web", &["a.com"], "/"), stream("quic", Protocol::Udp, 443)])];
    assert!(next_with(&Pools::default(), &udp, &issued()).refused.is_empty());
}

#[test]
fn site_that_waits_for_its_certificate_keeps_only_newcomers_out() {
    let both = [node(1, &[app("web", &["a.com"], "/")]), node(2, &[stream("mail", Protocol::Tcp, 443)])];
    let inputs = secure(&["a.com"], &[]);
    let after = |first| next_with(&next_with(&Pools::default(), first, &inputs), &both, &inputs);
    assert_eq!(ports(&after(&both[..1]), "a.com", "/"), "80:web 443:web");
    assert_eq!(tcp(&after(&both[1..]), 443), "mail 2");
}

#[test]
fn application_for_other_hosts_does_not_end_a_redirect() {
    let site = App { listen: port(443), ..app("web", &["a.com"], "/") };
    for other in [app("other", &[], "/"), app("other", &["*.com"], "/")] {
        let pools = next_with(&Pools::default(), &[node(1, &[site.clone(), other])], &issued());
        let redirects = |host| pools.redirects(port(80), port(443), host, &RequestPath::read("/"));
        assert!(redirects("a.com") && !redirects("b.com") && pools.refused.is_empty());
    }
}

#[test]
fn copied_route_is_kept_as_long_as_its_original() {
    let inputs = secure(&["a.com"], &["a.com"]);
    let present = next_with(&Pools::default(), &[node(1, &[app("web", &["a.com"], "/")])], &inputs);
    let now = Instant::now();

    let kept = next_at(&present, &[], &inputs, now);
    assert_eq!(ports(&kept, "a.com", "/"), "80:web 443:web");
    assert_eq!(ports(&next_at(&kept, &[], &PoolInputs::default(), now), "a.com", "/"), "80:web");
    assert_eq!(ports(&next_at(&kept, &[], &inputs, now + Duration::from_secs(61)), "a.com", "/"), "");
}

#[test]
fn listed_backends_need_no_permission_and_may_be_on_this_machine() {
    let ssh = stream("a", Protocol::Tcp, 22);
    let served = |last: &Pools, backends: &[Node]| {
        let listed = ListedApp { app: ssh.clone(), backends: backends.iter().map(Node::listed).collect() };
        let inputs = PoolInputs { listed: Arc::new(vec![listed]), ..PoolInputs::default() };
        next_with(last, &[balancer(0, "10.0.0.9")], &inputs)
    };

    // An application whose backends come from service discovery has a route even while it has no backends.
    let empty = served(&Pools::default(), &[]);
    assert_eq!(tcp(&empty, 22), "a");

    let local = node(1, std::slice::from_ref(&ssh)).at("127.0.0.1");
    let pools = served(&empty, &[local, node(2, std::slice::from_ref(&ssh))]);
    assert_eq!((tcp(&pools, 22), refused(&pools)), ("a 2 1".to_owned(), vec![]));

    // A discovered backend is refused if its address is the balancer's own listening socket, because that would be a
    // loop.
    let own = node(1, &[App { port: port(22), ..ssh.clone() }]).at("127.0.0.1");
    let pools = served(&empty, &[own]);
    assert_eq!(tcp(&pools, 22), "a");
    assert_eq!(refused(&pools), ["1 a: 127.0.0.1:22 is where this balancer itself serves the application"]);
}

#[test]
fn backups_get_requests_that_no_backend_of_higher_priority_takes() {
    // Two backends with priority 1 and the weights 30 and 20, and two backups with the priorities 10 and 20.
    let weighted = |id, weight: u16, priority| {
        let app = App { weight: weight.try_into().unwrap(), ..app("web", &[], "/") };
        (node(id, &[app]), priority)
    };
    let all = [weighted(1, 30, 1), weighted(2, 20, 1), weighted(3, 30, 10), weighted(4, 30, 20)];
    let served = |last: &Pools, is_well: [bool; 4]| {
        let reach = |is_well| if is_well { Reach::Responds } else { Reach::Silent };
        let backends = all.iter().zip(is_well).map(|((node, priority), is_well)| {
            let priority = *priority;
            ListedBackend { priority, ..node.clone().reached(reach(is_well)).listed() }
        });
        let listed = ListedApp { app: app("web", &[], "/"), backends: backends.collect() };
        let inputs = PoolInputs { listed: Arc::new(vec![listed]), ..PoolInputs::default() };
        next_with(last, &[balancer(0, "10.0.0.9")], &inputs)
    };

    let pools = served(&Pools::default(), [true; 4]);
    let pool = Arc::clone(found(&pools, "h", "/").unwrap());
    let pick = |tried: &[SocketAddr]| pool.pick(client(), tried).map(|lease| lease.backend().address);
    let at = |id: u8| SocketAddr::from(([10, 0, 0, id], 8080));

    let picked: Vec<_> = (0..9).filter_map(|_| pick(&[])).collect();
    let count = |id| picked.iter().filter(|address| **address == at(id)).count();
    assert_eq!([1, 2, 3, 4].map(count), [5, 4, 0, 0], "{picked:?}");

    let tried = [at(1), at(2), at(3), at(4)];
    assert_eq!([1, 2, 3, 4].map(|tries| pick(&tried[..tries])), [Some(at(2)), Some(at(3)), Some(at(4)), None]);

    // A healthy backup is preferred to a backend of higher priority that has stopped responding.
    let pools = served(&pools, [false, false, true, true]);
    assert_eq!(shown(found(&pools, "h", "/").unwrap()), "web 3");
    assert!(!found(&pools, "h", "/").unwrap().is_last_resort);
    let pools = served(&pools, [false, true, true, true]);
    assert_eq!(shown(found(&pools, "h", "/").unwrap()), "web 2");
}

#[test]
fn starting_backend_decides_policy_but_not_compression() {
    let old = app("web", &[], "/");
    let mut new = old.clone();
    *new.settings_mut() = AppSettings { policy: Some(PolicyName::Hash), compress: true, ..AppSettings::default() };

    for (state, compress) in [(AppState::Starting, false), (AppState::Ready, true)] {
        let pools = pools(&[node(1, std::slice::from_ref(&old)), node(2, std::slice::from_ref(&new)).with(state)]);
        let pool = found(&pools, "h.com", "/").unwrap();
        assert_eq!((pool.balancer.policy(), pool.settings.compress), (PolicyName::Hash, compress));
        assert!(Arc::ptr_eq(&pool.backends[0].settings, &old.settings), "a backend shares the settings of its offer");
    }
}

#[test]
fn remembered_route_takes_no_port_that_the_balancer_needs() {
    let now = Instant::now();
    let site = node(1, &[app("web", &["a.com"], "/")]);
    let after = |route: &str, nodes: &[Node], inputs: &PoolInputs| {
        let known = Pools::with_known_routes(&format!("{route} - retired 0 0"), (now, SystemTime::UNIX_EPOCH));
        next_at(&known, nodes, inputs, now)
    };

    let waiting = secure(&["a.com"], &[]);
    for (route, inputs, has_https) in [
        ("443 tcp * / mail unlimited", &issued(), true),
        ("443 http a.com / web unlimited", &issued(), true),
        ("443 tcp * / mail limited", &waiting, true),
        ("443 tcp * / mail unlimited", &waiting, false),
    ] {
        for site in [site.clone(), Node { domains: Some(&["a.com"]), ..site.clone() }] {
            let routes = after(route, &[site], inputs).routes;
            assert_eq!(routes.iter().any(|route| route.https == AutoHttps::Copy), has_https, "{route}");
        }
    }

    let dead =
        Pools::with_known_routes("443 http a.com / web unlimited - dead outage 0", (now, SystemTime::UNIX_EPOCH));
    assert!(next_at(&dead, &[site], &issued(), now).routes.iter().all(|route| route.https != AutoHttps::Copy));

    let mut failover = PoolInputs::default();
    failover.settings.keeps_port_80 = true;
    assert!(after("80 tcp * / mail unlimited", &[], &failover).routes.is_empty());
}

#[test]
fn new_version_with_a_broader_route_serves_the_route_of_the_draining_one() {
    let old = app("shop", &["www.shop.example"], "/cart");
    let new = App { port: port(9999), ..app("shop", &["*.shop.example"], "/") };
    let mut deploying = node(1, &[old, new.clone()]);
    deploying.apps[0].1 = AppState::Draining;

    let during = pools(&[deploying]);
    let backends = &found(&during, "www.shop.example", "/cart").unwrap().backends;
    assert_eq!(Vec::from_iter(backends.iter().map(|backend| backend.address.port())), [9999]);
    assert_eq!(next(&during, &[node(1, &[new])]).routes.len(), 1);
}

#[test]
fn replaced_version_serves_a_dropped_domain_only_while_it_is_in_reserve() {
    let old = app("shop", &["old.example", "shop.example"], "/");
    let new = App { port: port(9999), ..app("shop", &["shop.example"], "/") };
    let deploying = |state| {
        let mut node = node(1, &[old.clone(), new.clone()]);
        node.apps[0].1 = state;
        [node]
    };

    for can_hold in [true, false] {
        let mut inputs = PoolInputs::default();
        inputs.settings.can_hold = can_hold;

        let on_trial = next_with(&Pools::default(), &deploying(AppState::Finishing), &inputs);
        assert_eq!(served(&on_trial, "old.example", "/"), "shop 1");

        for state in [AppState::Draining, AppState::Closing] {
            let draining = next_with(&on_trial, &deploying(state), &inputs);
            assert_eq!(served(&draining, "old.example", "/"), "nobody", "{state:?}");
            assert_eq!(served(&draining, "shop.example", "/"), "shop 1");
        }
    }
}

#[test]
fn replaced_version_gives_up_a_listen_port_that_its_successor_lacks() {
    let old = App { listen: port(8083), ..app("shop", &["shop.example"], "/") };
    let new = App { port: port(9999), ..app("shop", &["shop.example"], "/") };
    let mut deploying = node(1, &[old, new]);
    deploying.apps[0].1 = AppState::Draining;

    assert_eq!(Vec::from_iter(pools(&[deploying]).routes.iter().map(|route| route.listen.get())), [80]);
}
