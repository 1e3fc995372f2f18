//! Tests of the IP allowlist (`clients`), and of applications with a setting that this version does not know.

use scrimp_model::app::{ClientRange, Clients, RawField};

use super::*;

fn only(mut app: App, range: &str) -> App {
    app.settings_mut().root.clients = Some(Clients::try_from(vec![range.parse::<ClientRange>().unwrap()]).unwrap());
    app
}

/// Whether the first route admits a client.
fn admits(pools: &Pools, client: &str) -> bool {
    pools.admits(&pools.routes[0].pool, client.parse().unwrap())
}

#[test]
fn ports_without_a_domain_are_internal_by_default() {
    for protocol in Protocol::ALL {
        for domains in [&[][..], &["h.com"]] {
            // Build the offer without the usual normalization, because a hostile member could skip it too.
            let offer = App { protocol, ..app("a", domains, "/") };
            let is_public = offer.has_domains() && (protocol != Protocol::Tcp || !domains.is_empty());

            let usual = pools(&[node(1, std::slice::from_ref(&offer))]);
            assert_eq!((admits(&usual, "8.8.8.8"), admits(&usual, "10.9.9.9")), (is_public, true), "{offer:?}");
            assert!(admits(&pools(&[node(1, &[only(offer, "any")])]), "8.8.8.8"));
        }
    }
}

#[test]
fn member_is_admitted_only_at_its_address_while_it_is_up() {
    let db = node(1, &[stream("db", Protocol::Tcp, 5432)]);
    let with = |member: Node| pools(&[db.clone(), member]);
    let member = node(2, &[]).at("::ffff:203.0.113.7");

    assert!(admits(&with(member.clone()), "203.0.113.7") && !admits(&with(member.clone()), "203.0.113.8"));
    assert!(admits(&with(member.clone().is(MemberState::Suspect)), "203.0.113.7"));
    for state in [MemberState::Down, MemberState::Left] {
        assert!(!admits(&with(member.clone().is(state)), "203.0.113.7"));
    }

    for ip in ["0.0.0.0", "::", "255.255.255.255"] {
        assert_eq!(with(member.clone().at(ip)).members.len(), 1, "{ip}");
    }
}

#[test]
fn any_backend_protects_the_route_and_a_kept_route_stays_protected() {
    let open = node(1, &[app("a", &[], "/")]);
    let closed = node(2, &[only(app("a", &[], "/"), "private")]);

    let first = pools(std::slice::from_ref(&open));
    let both = next(&first, &[open, closed.with(AppState::Starting)]);
    let kept = next(&both, &[]);

    assert_eq!([&first, &both, &kept].map(|pools| admits(pools, "8.8.8.8")), [true, false, false]);
    assert_eq!([&first, &both, &kept].map(|pools| pools.clients_revision), [0, 1, 1]);

    let backend = &first.routes[0].pool.backends[0];
    assert_eq!(["8.8.8.8", "10.0.0.7"].map(|ip| both.still_admits(backend, ip.parse().unwrap(), None)), [false, true]);
}

#[test]
fn unknown_required_setting_keeps_the_route_without_its_backend() {
    let newer = |mut app: App| {
        app.settings_mut().unknown = Some(RawField { tag: 900, is_required: true, value: Vec::new() });
        app
    };

    let apps = [app("site", &[], "/"), newer(app("admin", &[], "/admin")), newer(stream("ssh", Protocol::Tcp, 22))];
    let pools = pools(&[node(1, &apps)]);

    assert_eq!((served(&pools, "h", "/"), served(&pools, "h", "/admin/x")), ("site 1".into(), "admin".into()));
    assert!(
        refused(&pools)[0].contains("a setting that this balancer's version does not know"),
        "{:?}",
        refused(&pools)
    );
    assert_eq!(tcp(&pools, 22), "nobody", "lb.allow still applies");
}

#[test]
fn older_pools_do_not_revive_an_expelled_backend() {
    let older = pools(&[node(1, &[app("a", &[], "/")])]);
    let load = &older.routes[0].pool.backends[0].load;

    load.revoke();
    older.update_loads(&older);
    assert_eq!(load.health(), BackendHealth::Down);
}
