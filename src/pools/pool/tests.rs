//! Nodes and helpers for the tests of pools.

mod access;
mod deleted;
mod endpoints;
mod known;
mod limited;
mod outliers;
mod paths;
mod protected;
mod refusals;
mod routes;
mod rules;
mod workers;

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use scrimp_model::app::{App, AppState, Offer, Protocol};
use scrimp_model::member::{Member, MemberState, Reach, Role};
use scrimp_model::name::Weight;
use scrimp_model::pass::{IssuedName, Origin, Pass};

use super::*;

/// One member of a roster. [`node`] fills in defaults.
#[derive(Clone)]
struct Node {
    id: u64,
    name: String,
    role: Role,
    ip: IpAddr,
    state: MemberState,
    reach: Reach,
    distance: Option<Duration>,
    since: u64,
    is_behind_nat: bool,
    version: Option<&'static str>,
    /// The domains that the node's credential (pass) allows it to serve. `None` if it is unrestricted.
    domains: Option<&'static [&'static str]>,
    apps: Vec<(App, AppState)>,
    deleted: Vec<AppName>,
}

fn node(id: u8, apps: &[App]) -> Node {
    Node {
        id: u64::from(id),
        name: format!("n{id}"),
        role: Role::Backend,
        ip: IpAddr::from([10, 0, 0, id]),
        state: MemberState::Alive,
        reach: Reach::Unknown,
        distance: None,
        since: 0,
        is_behind_nat: false,
        version: None,
        domains: None,
        apps: apps.iter().map(|app| (app.clone(), AppState::Ready)).collect(),
        deleted: Vec::new(),
    }
}

impl Node {
    fn member(&self) -> Member {
        Member {
            name: Some(self.name.parse().unwrap()),
            role: Some(self.role),
            state: self.state,
            since: SystemTime::UNIX_EPOCH + Duration::from_secs(self.since),
            reach: self.reach,
            distance: self.distance,
            pass: Some(Arc::new(self.pass())),
            is_behind_nat: self.is_behind_nat,
            version: self.version.map(|version| version.parse().unwrap()),
            offer: Some(Arc::new(Offer { deleted: self.deleted.clone(), ..Offer::new(self.apps.clone()) })),
            ..Member::new(NodeId(self.id), SocketAddr::new(self.ip, 7377))
        }
    }

    /// Returns a credential (pass) derived from the node's name and address, so that it stays the same when the node
    /// restarts.
    fn pass(&self) -> Pass {
        Pass {
            id: scrimp_model::document::digest_of(self.ip.to_string().as_bytes()),
            node: IssuedName {
                name: self.name.parse().unwrap(),
                key: scrimp_model::key::KeyId::default(),
                generation: 0,
            },
            origin: Origin::Invitation,
            permissions: scrimp_model::invitation::Permissions::parse(self.domains.unwrap_or_default(), &[], &[])
                .unwrap()
                .unwrap_or_default(),
        }
    }

    /// Converts this test node into a backend as service discovery would list it.
    fn listed(&self) -> ListedBackend {
        ListedBackend { member: self.member(), priority: 0 }
    }

    fn at(mut self, ip: &str) -> Self {
        self.ip = ip.parse().unwrap();
        self
    }

    fn is(mut self, state: MemberState) -> Self {
        self.state = state;
        self
    }

    fn reached(mut self, reach: Reach) -> Self {
        self.reach = reach;
        self
    }

    fn with(mut self, state: AppState) -> Self {
        for (_, old) in &mut self.apps {
            *old = state;
        }
        self
    }
}

/// Returns every combination of a member's gossip state (except `Left`) with the result of this balancer's own probes
/// of it.
fn all_views() -> Vec<(MemberState, Reach)> {
    let states = [MemberState::Alive, MemberState::Suspect, MemberState::Down];
    let reaches = [Reach::Unknown, Reach::Responds, Reach::Silent];
    states.into_iter().flat_map(|state| reaches.map(|reach| (state, reach))).collect()
}

/// Creates a balancer at `ip`. The tests compute their pools from the view of the balancer with `id` 0.
fn balancer(id: u8, ip: &str) -> Node {
    Node { role: Role::Balancer, name: format!("lb{id}"), ..node(id, &[]) }.at(ip)
}

fn port(number: u16) -> Port {
    Port::new(number).unwrap()
}

fn app(name: &str, domains: &[&str], path: &str) -> App {
    let mut app = App {
        domains: domains.iter().map(|domain| domain.parse().unwrap()).collect(),
        paths: vec![path.parse().unwrap()],
        ..App::new(name.parse().unwrap(), Protocol::Http, port(8080), port(80))
    };
    app.normalize();
    app
}

fn stream(name: &str, protocol: Protocol, listen: u16) -> App {
    App { protocol, listen: port(listen), ..app(name, &[], "/") }
}

fn roster(nodes: &[Node]) -> Roster {
    Roster { cluster: "c".parse().unwrap(), me: NodeId(0), members: nodes.iter().map(Node::member).collect() }
}

fn next_at(last: &Pools, nodes: &[Node], inputs: &PoolInputs, now: Instant) -> Pools {
    last.next(&roster(nodes), inputs, now)
}

fn next_with(last: &Pools, nodes: &[Node], inputs: &PoolInputs) -> Pools {
    next_at(last, nodes, inputs, Instant::now())
}

fn next(last: &Pools, nodes: &[Node]) -> Pools {
    next_with(last, nodes, &PoolInputs::default())
}

fn pools(nodes: &[Node]) -> Pools {
    next(&Pools::default(), nodes)
}

fn found<'a>(pools: &'a Pools, host: &str, path: &str) -> Option<&'a Arc<Pool>> {
    match pools.tcp_port_routes(port(80)) {
        Some(PortRoutes::Http(routes)) => routes.find(host, path),
        _ => None,
    }
}

/// Returns the application that serves `host` and `path`, followed by the last octet of each of its backends' IP
/// addresses, such as `app 1 2`.
fn served(pools: &Pools, host: &str, path: &str) -> String {
    found(pools, host, path).map_or_else(|| "nobody".to_owned(), |pool| shown(pool))
}

fn shown(pool: &Pool) -> String {
    let octet = |backend: &Arc<Backend>| match backend.address.ip() {
        IpAddr::V4(ip) => format!(" {}", ip.octets()[3]),
        IpAddr::V6(ip) => format!(" {ip}"),
    };
    format!("{}{}", pool.app, pool.backends.iter().map(octet).collect::<String>())
}

fn tcp(pools: &Pools, number: u16) -> String {
    match pools.tcp_port_routes(port(number)) {
        Some(PortRoutes::Tcp(routes)) => routes.find(None).map_or_else(|| "nobody".to_owned(), |pool| shown(pool)),
        Some(_) => "not tcp".to_owned(),
        None => "nobody".to_owned(),
    }
}

fn refused(pools: &Pools) -> Vec<String> {
    pools.refused.iter().map(|refused| format!("{} {}: {}", refused.node.0, refused.app, refused.reason)).collect()
}

/// Routes a request for `host`, and returns the last octet of the chosen backend's IP address.
fn pick(pools: &Pools, host: &str) -> u8 {
    let lease = found(pools, host, "/").unwrap().pick(client(), &[]).unwrap();
    match lease.backend().address.ip() {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(_) => 0,
    }
}

fn client() -> IpAddr {
    IpAddr::from([9, 9, 9, 9])
}

/// Returns the map key for the endpoint of application `a` at the address `10.0.0.OCTET`.
fn key(octet: u8) -> EndpointKey {
    ("a".parse().unwrap(), SocketAddr::from(([10, 0, 0, octet], 8080)))
}
