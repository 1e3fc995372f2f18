//! Tests of the offers that a balancer refuses: for the hosts and ports that they claim, for their destination address,
//! or for a conflict with a local port.

use scrimp_model::pool_settings::{Allow, AllowRule};

use super::*;

#[test]
fn claims_outside_of_lb_allow_are_refused() {
    let low = pools(&[node(1, &[stream("ssh", Protocol::Tcp, 22), stream("ok", Protocol::Tcp, 1024)])]);
    assert_eq!((tcp(&low, 22), tcp(&low, 1024)), ("nobody".to_owned(), "ok 1".to_owned()));
    assert_eq!(refused(&low), ["1 ssh: lb.allow does not let backends claim port 22"]);

    let rule = |domains: &[&str], ports: &[u16]| AllowRule {
        domains: domains.iter().map(|domain| domain.parse().unwrap()).collect(),
        ports: ports.iter().map(|number| port(*number)).collect(),
        networks: Vec::new(),
    };
    let allow = Allow { rules: vec![rule(&["*.example.com"], &[80]), rule(&[], &[22])] };
    let inputs = PoolInputs { settings: PoolSettings { allow, ..PoolSettings::default() }, ..PoolInputs::default() };
    let apps = [
        app("a", &["a.example.com", "*.b.example.com", "evil.com", "*.com", "example.com"], "/"),
        app("any", &[], "/"),
        stream("ssh", Protocol::Tcp, 22),
    ];

    let pools = next_with(&Pools::default(), &[node(1, &apps)], &inputs);
    let hosts: Vec<String> =
        pools.routes.iter().filter_map(|route| route.domain.as_ref().map(ToString::to_string)).collect();
    assert_eq!(hosts, ["a.example.com", "*.b.example.com"]);
    assert_eq!(tcp(&pools, 22), "ssh 1");
    assert_eq!(
        refused(&pools),
        [
            "1 a: lb.allow does not let backends claim *.com on port 80",
            "1 a: lb.allow does not let backends claim evil.com on port 80",
            "1 a: lb.allow does not let backends claim example.com on port 80",
            "1 any: lb.allow does not let backends claim any host on port 80",
        ]
    );
}

#[test]
fn allow_rule_applies_only_to_its_networks() {
    let rule = |domain: &str, network: &str| AllowRule {
        domains: vec![domain.parse().unwrap()],
        networks: vec![network.parse().unwrap()],
        ..AllowRule::default()
    };
    let allow = Allow { rules: vec![rule("a.com", "10.0.0.0/31"), rule("b.com", "fd00::/64")] };
    let inputs = PoolInputs { settings: PoolSettings { allow, ..PoolSettings::default() }, ..PoolInputs::default() };
    let apps = [app("a", &["a.com"], "/"), app("b", &["b.com"], "/")];
    let nodes = [node(1, &apps), node(2, &apps), node(3, &apps).at("fd00::3"), node(4, &apps).at("fd00:0:0:1::4")];

    let pools = next_with(&Pools::default(), &nodes, &inputs);
    assert_eq!((served(&pools, "a.com", "/"), served(&pools, "b.com", "/")), ("a 1".into(), "b fd00::3".into()));
    let refused = refused(&pools);
    assert_eq!(refused.len(), 6, "{refused:?}");
    assert_eq!(refused[1], "2 a: lb.allow does not let a backend at 10.0.0.2 claim port 80");
    assert_eq!(refused[0], "1 b: lb.allow does not let a backend at 10.0.0.1 claim b.com on port 80");
}

#[test]
fn loopback_backend_serves_only_loopback_balancers() {
    let offer = node(1, &[app("a", &["h.com"], "/")]);
    for (lb, backend, is_served) in [
        ("127.0.0.1", "127.0.0.1", true),
        ("127.0.0.1", "127.9.9.9", true),
        ("::1", "127.0.0.1", true),
        ("127.0.0.1", "10.0.0.1", true),
        ("10.0.0.9", "127.0.0.1", false),
        ("10.0.0.9", "::1", false),
        ("10.0.0.9", "::ffff:127.0.0.1", false),
        // A backend on the balancer's own machine is served normally if it advertises a non-loopback address.
        ("10.0.0.1", "10.0.0.1", true),
    ] {
        let pools = pools(&[balancer(0, lb), offer.clone().at(backend)]);
        assert_eq!(found(&pools, "h.com", "/").is_some(), is_served, "{lb} {backend}");
        assert_eq!(refused(&pools).is_empty(), is_served, "{lb} {backend}");
    }
}

#[test]
fn forbidden_address_is_never_used() {
    for ip in [
        "0.0.0.0",
        "0.1.2.3",
        "::",
        "169.254.169.254",
        "169.254.1.1",
        "::ffff:169.254.169.254",
        "::169.254.169.254",
        "64:ff9b::169.254.169.254",
        "fe80::1",
        "100.100.100.200",
        "168.63.129.16",
        "fd00:ec2::254",
        "fd20:ce::254",
        "224.0.0.1",
        "ff02::1",
        "255.255.255.255",
    ] {
        for lb in ["10.0.0.9", "127.0.0.1"] {
            for (state, reach) in all_views() {
                let offer = node(1, &[app("a", &["h.com"], "/"), stream("t", Protocol::Tcp, 5000)]);
                let pools = pools(&[balancer(0, lb), offer.at(ip).is(state).reached(reach)]);
                assert!(pools.routes.is_empty() && pools.endpoints.is_empty(), "{ip} {state:?} {reach:?}");
                let is_reported = (state, reach) == (MemberState::Down, Reach::Responds) || state.is_active();
                assert_eq!(refused(&pools).len(), if is_reported { 2 } else { 0 }, "{ip} {state:?} {reach:?}");
            }
        }
    }

    let allowed = ["100.64.0.1", "192.168.0.1", "172.16.0.1", "fd00::1", "2001:db8::1", "203.0.113.1"];
    for ip in allowed {
        assert!(found(&pools(&[node(1, &[app("a", &["h.com"], "/")]).at(ip)]), "h.com", "/").is_some(), "{ip}");
    }
}

#[test]
fn offer_of_a_scrimp_port_is_refused() {
    let at_port = |number, protocol| App { port: port(number), ..stream("a", protocol, 5000) };
    let machine = Machine {
        addresses: vec!["10.1.0.9".parse().unwrap()],
        sockets: [("0.0.0.0:9377", IpProtocol::Tcp), ("[::]:7377", IpProtocol::Tcp), ("[::]:7377", IpProtocol::Udp)]
            .map(|(address, protocol)| (address.parse().unwrap(), protocol))
            .to_vec(),
        ..Machine::default()
    };
    let inputs = PoolInputs { machine, ..PoolInputs::default() };

    for (ip, number, protocol, is_served) in [
        // An offer that points to a port that this balancer has bound is refused, at each of the balancer's addresses.
        ("10.0.0.9", 9377, Protocol::Tcp, false),
        ("10.1.0.9", 9377, Protocol::Tcp, false),
        ("10.1.0.9", 7377, Protocol::Udp, false),
        ("10.1.0.9", 9377, Protocol::Udp, true),
        ("10.1.0.9", 9378, Protocol::Tcp, true),
        // The balancer knows only the gossip port of another member, so it refuses only offers that point to that port.
        ("10.0.0.8", 7377, Protocol::Tcp, false),
        ("10.0.0.8", 7377, Protocol::Udp, false),
        ("10.0.0.8", 9377, Protocol::Tcp, true),
        // A backend gossips only over UDP, so an application may use the TCP port with the same number.
        ("10.0.0.1", 7377, Protocol::Udp, false),
        ("10.0.0.1", 7377, Protocol::Tcp, true),
    ] {
        let offer = node(1, &[at_port(number, protocol)]).at(ip);
        let nodes = [balancer(0, "10.0.0.9"), balancer(8, "10.0.0.8"), offer];
        let pools = next_with(&Pools::default(), &nodes, &inputs);
        assert_eq!(pools.routes.len(), usize::from(is_served), "{ip} {number} {protocol}: {:?}", refused(&pools));
    }
}

/// Returns the inputs of a balancer with three interfaces, and with a TCP socket at port 8080 of `bound`.
fn with_own_socket(bound: &str) -> PoolInputs {
    let machine = Machine {
        addresses: ["10.0.0.9", "10.1.0.9", "fd00::9"].map(|ip| ip.parse().unwrap()).to_vec(),
        sockets: vec![(SocketAddr::new(bound.parse().unwrap(), 8080), IpProtocol::Tcp)],
        ..Machine::default()
    };
    PoolInputs { machine, ..PoolInputs::default() }
}

#[test]
fn scrimp_port_is_refused_only_at_its_bound_address() {
    let web = app("web", &[], "/");
    for (bound, listed, is_served) in [
        ("127.0.0.1", "127.0.0.1", false),
        ("127.0.0.1", "::ffff:127.0.0.1", false),
        ("::ffff:127.0.0.1", "127.0.0.1", false),
        ("127.0.0.1", "127.0.0.2", true),
        ("127.0.0.1", "10.0.0.9", true),
        ("10.0.0.9", "10.1.0.9", true),
        ("0.0.0.0", "127.0.0.2", false),
        ("0.0.0.0", "::ffff:10.1.0.9", false),
        ("0.0.0.0", "fd00::9", true),
        ("0.0.0.0", "10.0.0.1", true),
        ("::", "127.0.0.2", false),
        ("::", "fd00::9", false),
        // No interface has the balancer's advertised address, so it belongs to a NAT router. That router may forward to
        // any local address except loopback.
        ("10.0.0.9", "203.0.113.9", false),
        ("127.0.0.1", "203.0.113.9", true),
    ] {
        let backends = vec![node(1, std::slice::from_ref(&web)).at(listed).listed()];
        let list = Arc::new(vec![ListedApp { app: web.clone(), backends }]);
        let inputs = PoolInputs { listed: list, ..with_own_socket(bound) };
        let pools = next_with(&Pools::default(), &[balancer(0, "203.0.113.9")], &inputs);
        assert_eq!(pools.endpoints.len(), usize::from(is_served), "{bound} {listed}: {:?}", refused(&pools));
    }
}

#[test]
fn tunnel_to_a_scrimp_port_on_loopback_is_refused() {
    for is_local_only in [false, true] {
        let mut web = app("web", &[], "/");
        web.status.is_local_only = is_local_only;
        let nodes = [balancer(0, "10.0.0.9"), node(1, &[web]).at("10.1.0.9")];
        let pools = next_with(&Pools::default(), &nodes, &with_own_socket("127.0.0.1"));
        assert_eq!(refused(&pools).len(), usize::from(is_local_only), "{:?}", refused(&pools));
    }
}

#[test]
fn application_on_its_listen_port_is_refused_beside_a_balancer() {
    let web = App { listen: port(8080), ..app("web", &[], "/") };
    let db = App { port: port(5432), ..stream("db", Protocol::Tcp, 5432) };
    let dns = App { port: port(53), listen: port(5353), ..stream("dns", Protocol::Udp, 53) };
    let other = App { port: port(5353), name: "other".parse().unwrap(), ..dns.clone() };
    let offers = [1, 2].map(|id| node(id, &[web.clone(), db.clone(), dns.clone(), other.clone()]));

    // Node 1 shares its machine with a balancer, whose listen ports would conflict with those of its applications.
    // Every balancer refuses these applications, not only the one on that machine.
    for me in ["10.0.0.9", "10.0.0.1"] {
        let mut nodes = vec![balancer(7, "10.0.0.1"), balancer(0, me)];
        nodes.extend(offers.clone());
        let pools = pools(&nodes);

        let own: Vec<String> = refused(&pools).into_iter().filter(|text| text.contains("both need port")).collect();
        assert_eq!(
            own,
            [("db", 5432), ("other", 5353), ("web", 8080)].map(|(app, port)| format!(
                "1 {app}: the application and the balancer on 10.0.0.1 both need port {port}"
            ))
        );
        let destinations = pools.endpoints.keys().map(|(app, address)| format!("{app} {address}"));
        assert!(destinations.clone().any(|one| one == "db 10.0.0.2:5432"), "{:?}", destinations.collect::<Vec<_>>());
    }

    // A balancer that is down still keeps applications on its machine from using its listen port, because it may come
    // back at any time. One that has left the cluster does not.
    let with = |state| {
        let pools = pools(&[balancer(7, "10.0.0.1").is(state), node(1, std::slice::from_ref(&db))]);
        tcp(&pools, 5432)
    };
    assert_eq!((with(MemberState::Down), with(MemberState::Left)), ("nobody".to_owned(), "db 1".to_owned()));
}

#[test]
fn port_of_a_local_application_stays_reserved_for_its_restart() {
    let local = node(1, &[app("shop", &[], "/")]);
    let other = node(2, &[stream("other", Protocol::Tcp, 8080), stream("fine", Protocol::Udp, 8080)]);
    let start = Instant::now();
    let at = |last: &Pools, me: &str, inputs: &PoolInputs, nodes: &[&Node], after| {
        let nodes: Vec<Node> = [&balancer(0, me)].into_iter().chain(nodes.iter().copied()).cloned().collect();
        next_at(last, &nodes, inputs, start + after)
    };
    let inputs = PoolInputs::default();
    let zero = Duration::ZERO;

    // Balancers on other machines serve both applications.
    let elsewhere = at(&Pools::default(), "10.0.0.9", &inputs, &[&local, &other], zero);
    assert_eq!((served(&elsewhere, "h", "/"), tcp(&elsewhere, 8080)), ("shop 1".to_owned(), "other 2".to_owned()));

    let here = at(&Pools::default(), "10.0.0.1", &inputs, &[&local, &other], zero);
    assert_eq!((served(&here, "h", "/"), tcp(&here, 8080)), ("shop 1".to_owned(), "nobody".to_owned()));
    assert!(here.ports.contains_key(&(port(8080), IpProtocol::Udp)), "the UDP port is free");
    assert_eq!(refused(&here), ["2 other: port 8080 is not opened on the balancer's machine: application shop has it"]);

    // The port is also reserved if the backend uses another address of the balancer's machine.
    let machine = Machine { addresses: vec![local.ip], ..Machine::default() };
    let homed = PoolInputs { machine, ..PoolInputs::default() };
    assert_eq!(tcp(&at(&Pools::default(), "10.0.0.9", &homed, &[&local, &other], zero), 8080), "nobody");

    // When the backend is gone, its port stays reserved for 30 s.
    for gone in [None, Some(local.clone().is(MemberState::Left)), Some(local.clone().is(MemberState::Down))] {
        let nodes: Vec<&Node> = gone.iter().chain([&other]).collect();
        let first = at(&here, "10.0.0.1", &inputs, &nodes, Duration::from_secs(1));
        assert_eq!((tcp(&first, 8080), first.recheck_at), ("nobody".to_owned(), Some(start + Duration::from_secs(31))));
        let later = at(&first, "10.0.0.1", &inputs, &nodes, Duration::from_secs(30));
        assert_eq!(tcp(&later, 8080), "nobody");
        let over = at(&later, "10.0.0.1", &inputs, &nodes, Duration::from_secs(31));
        assert_eq!(tcp(&over, 8080), "other 2");

        // The port's reservation has expired. The only timer that may remain is for the route of the departed
        // application, which is kept for a minute, or for an hour after a stop.
        let is_stopped = gone.as_ref().is_some_and(|node| node.state == MemberState::Left);
        let route_end = start + Duration::from_secs(if is_stopped { 3601 } else { 61 });
        assert!(over.recheck_at.is_none_or(|at| at == route_end), "{:?}", over.recheck_at);
    }
}

#[test]
fn failover_keeps_port_80_from_tcp_and_local_applications() {
    let settings = PoolSettings { keeps_port_80: true, ..PoolSettings::default() };
    let inputs = PoolInputs { settings, ..PoolInputs::default() };
    let local = App { port: port(80), listen: port(443), ..app("local", &[], "/") };
    let nodes = [balancer(0, "10.0.0.2"), node(1, &[stream("raw", Protocol::Tcp, 80)]), node(2, &[local])];

    let pools = next_with(&Pools::default(), &nodes, &inputs);
    let reason = "port 80 is needed for the readiness checks of balancers, because [lb.dns] or [lb.floating-ip] is set";
    assert_eq!(refused(&pools), [format!("1 raw: {reason}"), format!("2 local: {reason}")]);
    for pools in [pools.snapshot().restore().unwrap(), pools] {
        assert!(matches!(pools.tcp_port_routes(port(80)), Some(PortRoutes::Http(_))) && pools.local_ports.is_empty());
    }
}

#[test]
fn application_that_fills_the_budget_can_be_replaced() {
    let version = |release: &str, domains: usize, at: u16| {
        let mut version = App { port: port(at), ..app("shop", &["shop.example"], "/") };
        version.domains = (0..domains).map(|number| format!("d{number}.example").parse().unwrap()).collect();
        version.settings_mut().release = Some(release.parse().unwrap());
        version
    };
    let is_served = |apps: &[App]| pools(&[node(1, apps)]).refused.is_empty();

    let sizes: Vec<usize> = (1..5000).collect();
    let largest = sizes.partition_point(|size| is_served(&[version("v1", *size, 8000)]));
    assert!(largest < sizes.len());

    assert!(is_served(&[version("v1", largest, 8000), version("v2", largest, 8001)]));
    assert!(!is_served(&[version("v1", largest + 1, 8000), version("v2", largest + 1, 8001)]));
}
