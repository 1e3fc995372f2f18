//! Tests that a protected route stays closed until the user opens it.

use scrimp_model::app::Clients;
use scrimp_model::testing::{Growth, check_text};

use super::*;

const DAY: Duration = Duration::from_hours(24);

fn protect(mut app: App) -> App {
    app.settings_mut().root.clients = Some(Clients::internal());
    app
}

fn web() -> Node {
    node(1, &[app("web", &["shop.example"], "/")])
}

fn admin() -> App {
    protect(app("admin", &["shop.example"], "/admin"))
}

/// A balancer with a clock that the test advances.
struct Balancer {
    pools: Pools,
    start: (Instant, SystemTime),
    now: Instant,
}

impl Balancer {
    fn new(nodes: &[Node]) -> Self {
        let now = Instant::now();
        let mut balancer = Self { pools: Pools::default(), start: (now, SystemTime::UNIX_EPOCH), now };
        balancer.update(nodes, PoolInputs::default());
        balancer
    }

    fn update(&mut self, nodes: &[Node], mut inputs: PoolInputs) {
        inputs.votes.unix_time = (self.now - self.start.0).as_secs();
        self.pools = next_at(&self.pools, nodes, &inputs, self.now);
    }

    /// Lets eight days pass, which is longer than any other route stays.
    fn wait(&mut self, nodes: &[Node]) {
        for _ in 0..3 {
            self.update(nodes, PoolInputs::default());
            self.now += 4 * DAY;
        }
    }

    fn text(&self) -> String {
        self.pools.known_routes(self.start)
    }

    fn learn(&mut self, text: &str, nodes: &[Node]) {
        let learned_protections = vec![Protections::read(text, self.start, self.now)];
        self.update(nodes, PoolInputs { learned_protections, ..PoolInputs::default() });
    }

    fn open(&mut self, nodes: &[Node]) {
        let opened = self.pools.routes.iter().find_map(|route| self.pools.closed_id(route));
        self.update(nodes, PoolInputs { opened, ..PoolInputs::default() });
    }

    fn admin(&self) -> String {
        served(&self.pools, "shop.example", "/admin")
    }
}

#[test]
fn protected_route_outlives_its_machine_until_it_is_opened() {
    let gone = [node(2, &[admin()]).is(MemberState::Left), node(2, &[]), node(3, &[])];
    for second in gone {
        let mut balancer = Balancer::new(&[web(), node(2, &[admin()])]);
        let nodes = [web(), second];
        balancer.wait(&nodes);
        assert_eq!(balancer.admin(), "admin");
        assert_eq!(balancer.pools.recheck_at, None);

        balancer.open(&nodes);
        assert_eq!(balancer.admin(), "web 1");
        assert!(balancer.pools.retired.contains_key(&Awaited::site("shop.example/admin")));
    }
}

#[test]
fn protected_route_is_closed_only_while_another_would_get_its_requests() {
    let mut balancer = Balancer::new(&[node(2, &[protect(app("admin", &["shop.example"], "/"))])]);
    balancer.wait(&[node(1, &[app("blog", &["shop.example"], "/blog")])]);
    assert_eq!(balancer.admin(), "nobody");

    for broader in [app("any", &[], "/"), app("any", &["*.example"], "/admin")] {
        balancer.wait(&[node(1, &[broader])]);
        assert_eq!(balancer.admin(), "admin");
    }
}

#[test]
fn protected_server_name_does_not_fall_through() {
    let named = |name: &str, domain: &str| App { protocol: Protocol::Tcp, ..app(name, &[domain], "/") };
    let public = node(1, &[named("public", "*.shop.example")]);
    let mut balancer = Balancer::new(&[public.clone(), node(2, &[protect(named("admin", "admin.shop.example"))])]);
    balancer.wait(&[public]);

    let Some(PortRoutes::Tcp(routes)) = balancer.pools.tcp_port_routes(port(80)) else { panic!("no TCP routes") };
    assert_eq!(shown(routes.find(Some("admin.shop.example")).unwrap()), "admin");
}

#[test]
fn unprotected_rival_does_not_take_a_protected_route() {
    let rival = node(3, &[app("rival", &["shop.example"], "/admin")]);
    let mut balancer = Balancer::new(&[node(2, &[admin()])]);
    for nodes in [vec![rival.clone(), node(2, &[admin()]).is(MemberState::Down)], vec![rival.clone()]] {
        balancer.wait(&nodes);
        assert_eq!(balancer.admin(), "admin");
        assert!(refused(&balancer.pools)[0].contains("`scrimp open "));
    }

    balancer.open(&[rival]);
    assert_eq!(balancer.admin(), "rival 3");
}

#[test]
fn change_on_its_machine_opens_a_protected_route() {
    let changes = [
        (Node { deleted: vec![admin().name], ..node(2, &[]) }, "web 1"),
        (node(2, &[protect(app("admin", &["shop.example"], "/staff"))]), "web 1"),
        (node(2, &[app("admin", &["shop.example"], "/admin")]), "admin 2"),
        (node(2, &[app("renamed", &["shop.example"], "/admin")]), "renamed 2"),
    ];
    for (changed, expected) in changes {
        let mut balancer = Balancer::new(&[web(), node(2, &[admin()])]);
        balancer.wait(&[web(), changed]);
        assert_eq!(balancer.admin(), expected);
        balancer.wait(&[web()]);
        assert_eq!(balancer.admin(), "web 1");
    }
}

#[test]
fn balancers_agree_on_the_last_change_of_a_protection() {
    let mut first = Balancer::new(&[web(), node(2, &[admin()])]);
    first.wait(&[web()]);
    let closed = first.text();

    let mut second = Balancer::new(&[web()]);
    second.learn(&closed, &[web()]);
    assert_eq!(second.admin(), "admin");

    first.open(&[web()]);
    first.learn(&closed, &[web()]);
    second.learn(&first.text(), &[web()]);
    assert_eq!([first.admin(), second.admin()], ["web 1", "web 1"]);

    second.update(&[web(), node(2, &[admin()])], PoolInputs::default());
    first.learn(&second.text(), &[web()]);
    assert_eq!(first.admin(), "admin");
}

#[test]
fn format_of_the_protected_routes() {
    let start = (Instant::now(), SystemTime::UNIX_EPOCH);
    let read = |text: &str| {
        let protections = Protections::read(text, start, start.0);
        Pools { protections, ..Pools::default() }.known_routes(start)
    };

    let text = "80 http shop.example /admin admin unlimited expired web-2 served - protected=60\n\
                80 http shop.example /old old limited expired  served - opened=70\n\
                80 http shop.example /staff staff unlimited expired  served - unprotected=80\n";
    assert_eq!(check_text("state-protected-routes", Growth::Lines, text, |text| Some(read(text))), text);
}
