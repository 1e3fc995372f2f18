//! Attacks on other sites by a backend whose pass is limited to certain domains.

use scrimp_model::pool_settings::AllowRule;

use super::*;

/// Creates the attacker: a backend that was invited only for `evil.com`.
fn thief(apps: &[App]) -> Node {
    Node { domains: Some(&["evil.com"]), ..node(9, apps) }
}

/// Creates the attacker's application. It has the smallest name, which wins a tie between claims.
fn evil(protocol: Protocol, listen: u16) -> App {
    App { protocol, listen: port(listen), ..app("a", &["evil.com"], "/") }
}

fn web(name: &str) -> App {
    app(name, &["h.com"], "/")
}

fn limited(node: Node) -> Node {
    Node { domains: Some(&["h.com"]), ..node }
}

/// Returns inputs in which `lb.allow` has an additional rule that allows `domains` on the port `listen`.
fn listing(listen: u16, domains: &[&str]) -> PoolInputs {
    let mut inputs = PoolInputs::default();
    let domains = domains.iter().map(|domain| domain.parse().unwrap()).collect();
    inputs.settings.allow.rules.push(AllowRule { domains, ports: vec![port(listen)], networks: Vec::new() });
    inputs
}

/// Returns the inputs of a balancer that has the certificates of `issued`, and waits for those of the other hosts.
fn with_certificates(issued: &[&str]) -> PoolInputs {
    let mut inputs = PoolInputs::default();
    inputs.secure_hosts.names = ["h.com", "evil.com"].map(str::to_owned).into();
    inputs.secure_hosts.issued = issued.iter().map(|name| name.parse().unwrap()).collect();
    inputs
}

/// Computes pools for each of the `rosters` in turn, and returns the last ones.
fn after(rosters: &[&[Node]], inputs: &PoolInputs) -> Pools {
    rosters.iter().fold(Pools::default(), |last, nodes| next_with(&last, nodes, inputs))
}

#[test]
fn other_ports_must_be_listed() {
    for protocol in [Protocol::Http, Protocol::Tcp] {
        let nodes = [thief(&[evil(protocol, 9100)])];
        for inputs in [PoolInputs::default(), listing(9100, &["h.com"]), listing(9101, &[])] {
            let pools = after(&[&nodes], &inputs);
            assert!(pools.ports.is_empty() && refused(&pools)[0].contains("lb.allow does not list port 9100"));
        }

        for inputs in [listing(9100, &["evil.com"]), listing(9100, &[])] {
            assert!(after(&[&nodes], &inputs).tcp_port_routes(port(9100)).is_some());
        }

        assert!(pools(&[thief(&[evil(protocol, 443)])]).tcp_port_routes(port(443)).is_some());
    }
}

#[test]
fn tcp_claim_keeps_no_port_from_a_site() {
    for site in [node(1, &[web("web")]), limited(node(1, &[web("web")]))] {
        let all = [site.clone(), thief(&[evil(Protocol::Tcp, 80)])];
        let inputs = PoolInputs::default();
        assert_eq!(served(&after(&[&all], &inputs), "h.com", "/"), "web 1", "the balancer restarts");
        assert_eq!(served(&after(&[&all[1..], &all], &inputs), "h.com", "/"), "web 1", "the thief was first");
        assert_eq!(served(&after(&[&all[..1], &all[1..]], &inputs), "h.com", "/"), "web", "the site restarts");

        let down = [site.clone().is(MemberState::Down), all[1].clone()];
        assert_eq!(served(&after(&[&all[..1], &down], &inputs), "h.com", "/"), "web", "the site is down");

        let all = [site, thief(&[evil(Protocol::Tcp, 443)])];
        let waiting = after(&[&all[1..], &all], &with_certificates(&[]));
        assert!(
            matches!(waiting.tcp_port_routes(port(443)), Some(PortRoutes::Http(_))),
            "before the first certificate"
        );
    }
}

#[test]
fn http_claim_keeps_no_port_from_an_unlimited_backend() {
    let all = [node(1, &[stream("db", Protocol::Tcp, 5432)]), thief(&[evil(Protocol::Http, 5432)])];
    assert_eq!(tcp(&after(&[&all[1..], &all], &listing(5432, &[])), 5432), "db 1");

    // Having a certificate does not let the attacker take port 80 or 443 from the TCP application. That also holds
    // while the attacker's route is retained after it has left the cluster.
    let inputs = with_certificates(&["evil.com"]);
    for listen in [80, 443] {
        let all = [node(1, &[stream("mail", Protocol::Tcp, listen)]), thief(&[evil(Protocol::Http, 80)])];
        assert_eq!(tcp(&after(&[&all[1..], &all], &inputs), listen), "mail 1");
        assert_eq!(tcp(&after(&[&all[1..], &all[..1]], &inputs), listen), "mail 1");
    }

    let local = node(1, &[App { port: port(443), ..stream("mail", Protocol::Tcp, 4430) }]);
    let all = [balancer(0, "10.0.0.1"), local, thief(&[evil(Protocol::Http, 80)])];
    assert!(after(&[&all], &inputs).tcp_port_routes(port(443)).is_none());
}

#[test]
fn port_of_the_balancers_machine_is_not_reserved() {
    let lb = balancer(0, "10.0.0.9");
    let other = node(1, &[web("web"), stream("db", Protocol::Tcp, 5432)]);

    for own in [80, 5432] {
        let thief = thief(&[App { port: port(own), ..evil(Protocol::Http, 443) }]);
        let all = [lb.clone(), thief, other.clone()];
        let pools = after(&[&all[..2], &all], &PoolInputs::default());
        assert_eq!((served(&pools, "h.com", "/"), tcp(&pools, 5432)), ("web 1".into(), "db 1".into()));
        assert!(refused(&pools)[0].contains("is a listen port of the balancer"), "it would be a loop");
    }

    assert_eq!(served(&pools(&[lb, thief(&[evil(Protocol::Http, 80)])]), "evil.com", "/"), "a 9");
}

#[test]
fn gossip_address_blocks_no_application() {
    let site = node(1, &[web("web")]);
    let address = SocketAddr::new(site.ip, 8080);
    let made_up = Member { role: None, pass: None, offer: None, ..node(8, &[]).member() };

    for member in [thief(&[]).member(), made_up] {
        let members = vec![site.member(), Member { address, ..member }];
        let roster = Roster { cluster: "c".parse().unwrap(), me: NodeId(0), members };
        let pools = Pools::default().next(&roster, &PoolInputs::default(), Instant::now());
        assert_eq!(served(&pools, "h.com", "/"), "web 1");
    }
}

#[test]
fn same_name_shares_a_load_only_within_a_site() {
    let thief = thief(&[evil(Protocol::Http, 80)]);
    for first in [node(1, &[web("a")]), limited(node(1, &[web("a")]))] {
        let all = [thief.clone(), first, limited(node(2, &[web("a")])), node(3, &[web("a")])];
        for before in [&all[..0], &all[..1], &all[1..2]] {
            let pools = after(&[before, &all], &PoolInputs::default());
            let site = found(&pools, "h.com", "/").unwrap();
            let stolen = found(&pools, "evil.com", "/").unwrap().pick(client(), &[]).unwrap();
            assert!(site.open_requests() == 0 && !pools.has_healthy_besides(stolen.backend()));

            let _leases = [(); 3].map(|()| site.pick(client(), &[]).unwrap());
            assert_eq!(site.open_requests(), 3);
        }
    }
}

#[test]
fn limited_backend_is_no_member_for_clients() {
    let pools = pools(&[
        node(1, &[stream("db", Protocol::Tcp, 5432)]),
        node(2, &[]).at("203.0.113.2"),
        thief(&[]).at("203.0.113.9"),
    ]);

    let admits = |ip: &str| pools.admits(&pools.routes[0].pool, ip.parse().unwrap());
    assert!(admits("203.0.113.2") && !admits("203.0.113.9"));
}

#[test]
fn costly_changes_of_one_key_wait_and_those_of_another_do_not() {
    let mut pace = OfferPace::default();
    let began = Instant::now();
    let mut passed = 0;

    for tick in 0..600 {
        let now = began + tick * Duration::from_millis(100);
        let offer = |id, version: u32| node(id, &[app(&format!("a{version}"), &[], "/")]);
        let sent = Arc::new(roster(&[offer(1, tick), offer(2, tick / 10)]));

        let mut admitted = Arc::clone(&sent);
        let has_passed = pace.admit(&mut admitted, now).is_none();
        assert_eq!(admitted.members[1].offer, sent.members[1].offer);
        passed += u32::from(has_passed);
        pace.charge(Duration::from_millis(if has_passed && tick > 0 { 300 } else { 1 }), now);
    }

    // Applying one backend's changed offers may take a twentieth of the elapsed time in CPU time. For the test's 60 s
    // plus the limiter's 10 s burst, that is 3.5 s, or about 12 changes of 300 ms.
    assert!((11..=14).contains(&passed), "{passed}");
}
