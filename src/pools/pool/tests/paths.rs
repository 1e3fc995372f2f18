//! Tests the choice between a direct connection and the tunnel, the loopback aliases of tunnelled backends, and the
//! domains that a backend's credential allows.

use std::assert_matches;

use scrimp_model::pool_settings::Direct;
use scrimp_model::tunnel::{LocalAddress, is_alias};

use super::*;

fn web() -> App {
    app("a", &["h.com"], "/")
}

fn local(mut app: App) -> App {
    app.status.is_local_only = true;
    app
}

fn at_home(id: u8, router: &str) -> Node {
    Node { is_behind_nat: true, ..node(id, &[web()]).at(router) }
}

/// Returns inputs for building the pools, in which `nodes` have a tunnel to the balancer.
fn connected(nodes: &[Node]) -> PoolInputs {
    PoolInputs { tunnels: Arc::new(nodes.iter().map(|node| node.pass().digest()).collect()), ..PoolInputs::default() }
}

/// Returns the key and value of the single entry in `pools.endpoints`.
fn only(pools: &Pools) -> (&EndpointKey, &Endpoint) {
    assert_eq!(pools.endpoints.len(), 1);
    pools.endpoints.iter().next().unwrap()
}

#[test]
fn path_is_direct_only_within_lb_direct() {
    let at = |ip| node(1, &[web()]).at(ip);
    let [public, hidden] = [true, false].map(|is_public| Path::Tunnel { is_public });
    let direct = Path::Direct { fallback: None };
    let of_version = |version, ip| Node { version: Some(version), ..at(ip) };

    for (lb, backend, networks, expected) in [
        ("10.0.0.9", of_version("0.11.0", "10.0.0.1"), None, &hidden),
        ("fd00::9", of_version("1.0.0-rc.1", "fd00::1"), None, &hidden),
        ("10.0.0.9", of_version("0.11.0", "10.0.0.1"), Some("10.0.0.0/8"), &direct),
        ("10.0.0.9", of_version("0.11.0", "10.0.0.9"), None, &direct),
        ("127.0.0.1", of_version("0.11.0", "127.0.0.2"), None, &direct),
        ("10.0.0.9", of_version("0.10.0", "10.0.0.1"), None, &direct),
        ("10.0.0.9", at("10.0.0.1"), None, &direct),
        ("127.0.0.1", at("127.0.0.1"), None, &direct),
        ("fd00::9", at("fd00::1"), None, &direct),
        ("10.0.0.9", at("::ffff:10.0.0.1"), None, &direct),
        ("10.0.0.9", at("203.0.113.1"), None, &public),
        ("fd00::9", at("2001:db8::1"), None, &public),
        ("203.0.113.9", at("10.0.0.1"), None, &hidden),
        ("203.0.113.9", at("203.0.113.9"), None, &hidden),
        ("100.64.0.9", at("100.64.0.1"), None, &hidden),
        ("100.64.0.9", at("100.64.0.1"), Some("100.64.0.0/10"), &direct),
        ("10.0.0.9", at("10.0.0.1"), Some(""), &hidden),
        ("10.0.0.9", at_home(1, "10.0.0.1"), None, &hidden),
        ("10.0.0.9", node(1, &[local(web())]), None, &hidden),
        ("10.0.0.9", Node { apps: vec![(local(web()), AppState::Ready)], ..at_home(1, "203.0.113.1") }, None, &hidden),
    ] {
        let mut inputs = PoolInputs::default();
        if let Some(networks) = networks {
            let networks = networks.split_whitespace().map(|network| network.parse().unwrap());
            inputs.settings.direct = Direct::Networks(networks.collect());
        }
        let real = SocketAddr::new(backend.ip, 8080);

        let pools = next_with(&Pools::default(), &[balancer(0, lb), backend], &inputs);
        let ((_, address), endpoint) = only(&pools);
        assert_eq!((&endpoint.path, endpoint.shown_address(*address)), (expected, real), "{lb} {real}");

        // No node has a tunnel in this test. A backend that needs the tunnel must not fall back to a direct connection
        // because of that.
        let is_tunnelled = *expected != direct;
        assert_eq!([is_alias(*address), endpoint.lacks_tunnel()], [is_tunnelled; 2], "{lb} {real}");
        assert_eq!(found(&pools, "h.com", "/").unwrap().backends[0].tunnel, endpoint.tunnel);
    }
}

#[test]
fn machines_with_one_address_have_their_own_endpoints() {
    let twin = Node { name: "n1".into(), ..at_home(3, "203.0.113.2") };
    let mut nodes = vec![at_home(1, "203.0.113.1"), at_home(2, "203.0.113.1"), twin];
    let inputs = connected(&nodes);
    let aliases = |pools: &Pools, nodes: &[Node]| -> Vec<SocketAddr> {
        nodes.iter().map(|node| pools.address_of(&node.member(), &web())).collect()
    };

    let first = next_with(&Pools::default(), &nodes, &inputs);
    assert_eq!((found(&first, "h.com", "/").unwrap().backends.len(), first.unhealthy()), (3, 0));
    let before = aliases(&first, &nodes);

    assert_eq!(aliases(&next_with(&Pools::default(), &nodes, &inputs), &nodes), before, "after a restart");
    let other = PoolInputs { machine: Machine { alias_secret: 1, ..Machine::default() }, ..inputs.clone() };
    assert_ne!(aliases(&next_with(&Pools::default(), &nodes, &other), &nodes), before, "with another secret");

    // A tunnelled backend keeps its loopback address (alias) when another one disappears, even if their nodes have the
    // same name.
    nodes.remove(0);
    assert_eq!(aliases(&next_with(&first, &nodes, &inputs), &nodes), before[1..]);
}

#[test]
fn thousands_of_endpoints_keep_distinct_aliases() {
    let apps: Vec<App> = (0..100).map(|n| local(app(&format!("a{n}"), &[&format!("h{n}.com")], "/"))).collect();
    let mut nodes: Vec<Node> = (1..=30).map(|id| node(id, &apps)).collect();
    let first = pools(&nodes);
    assert_eq!(first.endpoints.keys().map(|(_, alias)| alias).collect::<HashSet<_>>().len(), 3000);

    nodes.reverse();
    assert_eq!(next(&first, &nodes).addresses, first.addresses);
}

#[test]
fn alias_never_passes_to_another_endpoint() {
    let apps: Vec<App> = (0..100).map(|n| local(app(&format!("a{n}"), &[&format!("h{n}.com")], "/"))).collect();
    let nodes: Vec<Node> = (1..=20).map(|id| node(id, &apps)).collect();
    let (early, late) = nodes.split_at(10);
    let aliases = |pools: &Pools| pools.addresses.values().copied().collect::<HashSet<_>>();

    let first = pools(early);
    assert!(!aliases(&first).is_disjoint(&aliases(&pools(late))), "some of these collide");

    let restarted = Pools { aliases: Arc::new(Aliases::parse(&first.aliases.to_string())), ..Pools::default() };
    for last in [&next(&first, &[]), &restarted] {
        let second = next(last, late);
        assert!(aliases(&first).is_disjoint(&aliases(&second)));
        let third = next(&second, early);
        assert_eq!(third.addresses, first.addresses);
        assert!(Arc::ptr_eq(&second.aliases, &third.aliases), "there is nothing new to save");
    }
}

#[test]
fn only_added_permissions_keep_the_alias() {
    let with = |domains: &'static [&'static str]| Node { domains: Some(domains), ..at_home(1, "203.0.113.1") };
    let alias = |pools: &Pools, node: &Node| pools.address_of(&node.member(), &web());
    let old = with(&["h.com", "a.h.com"]);
    let wider = with(&["h.com", "*.h.com"]);

    for (new, is_kept) in [
        (wider.clone(), true),
        (Node { domains: None, ..old.clone() }, true),
        (with(&["h.com", "b.h.com"]), false),
        (Node { name: "other".into(), ..wider.clone() }, false),
        (Node { id: 2, ..wider }, false),
    ] {
        let first = pools(std::slice::from_ref(&old));
        let second = next(&first, std::slice::from_ref(&new));
        first.update_loads(&second);
        assert_eq!(alias(&second, &new) == alias(&first, &old), is_kept);
        assert_eq!(only(&first).1.load.is_removed(), !is_kept);

        // An attacker who joins with the old key must not share the endpoint of the new one.
        let thief = Node { id: 3, ..old.clone() };
        let third = next(&second, &[thief.clone(), new.clone()]);
        assert_eq!(alias(&third, &new), alias(&second, &new));
        assert_ne!(alias(&third, &thief), alias(&third, &new));
    }
}

#[test]
fn blocked_port_uses_the_tunnel_until_it_opens() {
    let nodes = [node(1, &[web()])];
    let inputs = connected(&nodes);

    let direct = next_with(&Pools::default(), &nodes, &inputs);
    assert_matches!(only(&direct).1.path, Path::Direct { fallback: Some(_) });
    let lease = found(&direct, "h.com", "/").unwrap().pick(client(), &[]).unwrap();

    let connect_failures = Arc::new(HashMap::from([(key(1), ConnectFailure::Blocked)]));
    let blocked = next_with(&direct, &nodes, &PoolInputs { connect_failures, ..inputs.clone() });
    direct.update_loads(&blocked);

    let alias = only(&blocked).0.clone();
    assert_eq!((&only(&blocked).1.path, blocked.unhealthy()), (&Path::Blocked, 0));
    assert_eq!(lease.backend().load.health(), BackendHealth::Suspected);
    assert!(blocked.open_counts().any(|open| open == (&alias, 1)), "a drain still waits for the open request");
    assert_eq!(only(&next(&blocked, &nodes)).1.path, Path::Blocked, "also without a tunnel");

    let new_port = [node(1, &[App { port: port(8081), ..web() }])];
    assert_eq!(only(&next_with(&blocked, &new_port, &inputs)).1.path, Path::Blocked);

    let open = next_with(&blocked, &nodes, &PoolInputs { open_ports: Arc::new([alias].into()), ..inputs });
    assert_eq!((only(&open).0, open.exposed.len()), (&key(1), 0));
}

#[test]
fn own_application_needs_no_tunnel() {
    let loopback = LocalAddress::Ip(([127, 0, 0, 1], 8080).into());
    let socket = LocalAddress::Unix("/run/a.sock".into());
    for (app, at, expected) in [
        (web(), &loopback, Some("203.0.113.9:8080")),
        (local(web()), &loopback, Some("127.0.0.1:8080")),
        (local(web()), &socket, None),
        (local(stream("a", Protocol::Tcp, 6379)), &loopback, None),
    ] {
        let local_apps = Arc::new(HashMap::from([(
            (app.name.clone(), app.port),
            scrimp_model::tunnel::LocalTarget {
                protocol: app.protocol,
                location: at.clone().into(),
                is_internal: false,
            },
        )]));
        let me = Node { apps: vec![(app, AppState::Ready)], ..balancer(0, "203.0.113.9") };

        let pools = next_with(&Pools::default(), &[me], &PoolInputs { local_apps, ..PoolInputs::default() });
        let ((_, address), endpoint) = only(&pools);
        assert_eq!(endpoint.tunnel.is_none().then(|| address.to_string()).as_deref(), expected);
    }
}

#[test]
fn pass_limits_the_domains_of_applications() {
    let apps = [
        app("good", &["a.com", "x.b.com", "*.y.b.com"], "/"),
        app("mixed", &["z.b.com", "evil.com"], "/"),
        app("wide", &["*.a.com"], "/"),
        app("any", &[], "/"),
        stream("udp", Protocol::Udp, 5000),
    ];

    let pools = pools(&[Node { domains: Some(&["a.com", "*.b.com"]), ..node(1, &apps) }]);
    assert_eq!((only(&pools).0.0.as_str(), pools.routes.len()), ("good", 3));

    let no_domain = "an application without a domain";
    let expected = [("any", no_domain), ("mixed", "evil.com"), ("udp", no_domain), ("wide", "*.a.com")]
        .map(|(app, claim)| format!("1 {app}: its node was invited only for a.com, *.b.com, not for {claim}"));
    assert_eq!(refused(&pools), expected);
}

#[test]
fn nothing_may_name_an_alias() {
    let at_alias = node(1, &[App { port: port(7376), ..web() }]).at("127.77.1.2");
    let listed = |node: Node| Arc::new(vec![ListedApp { app: web(), backends: vec![node.listed()] }]);

    for (nodes, listed) in [
        (vec![at_alias.clone()], Arc::default()),
        (vec![node(1, &[stream("a", Protocol::Tcp, 7376)])], Arc::default()),
        (Vec::new(), listed(at_alias.clone())),
        (Vec::new(), listed(at_alias.at("::ffff:127.77.1.2"))),
    ] {
        let nodes = [vec![balancer(0, "127.0.0.1")], nodes].concat();
        let pools = next_with(&Pools::default(), &nodes, &PoolInputs { listed, ..PoolInputs::default() });

        assert_eq!(refused(&pools), ["1 a: port 7376 is reserved for the tunnel"]);
        assert!(pools.endpoints.is_empty());
    }
}

#[test]
fn machine_behind_the_balancers_router_reserves_no_port() {
    let neighbour =
        Node { apps: vec![(App { port: port(443), ..web() }, AppState::Ready)], ..at_home(1, "203.0.113.9") };
    assert!(pools(&[balancer(0, "203.0.113.9"), neighbour]).local_ports.is_empty());
}

#[test]
fn open_requests_leave_the_former_address_of_a_node() {
    let first = pools(&[node(1, &[web()]).at("10.0.0.1")]);
    // The node moves to a new address. It is given no applications there, because a balancer ignores a moved node's
    // offer until the node has responded at the new address.
    first.update_loads(&next(&first, &[node(1, &[]).at("10.0.0.2")]));
    assert_eq!(only(&first).1.load.health(), BackendHealth::Suspected);
}
