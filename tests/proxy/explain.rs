//! `scrimp explain` agrees with the proxy: for random applications and requests, both find the same application.

use fastrand::Rng;
use scrimp_admin::explain::{Balancer, Target, Verdict};
use scrimp_model::app::{App, AppState};
use scrimp_model::certificate::Managed;
use scrimp_model::name::Port;
use support::{Message, Node, Origin, TestProxy, Wire, eventually, http_app};

/// The number of random clusters.
const ROUNDS: usize = 25;
const DOMAINS: [&str; 7] =
    ["example.com", "*.example.com", "www.example.com", "*.www.example.com", "shop.test", "*.test", ""];
const PREFIXES: [&str; 7] = ["/", "/", "/api", "/api/v1", "/a", "/a/b", "/public"];
const HOSTS: [&str; 10] = [
    "example.com",
    "EXAMPLE.com.",
    "www.example.com",
    "a.www.example.com",
    "a.b.example.com",
    "shop.test",
    "x.shop.test",
    "other",
    "10.0.0.1",
    "[2001:db8::1]",
];
const PATHS: [&str; 20] = [
    "/",
    "/api",
    "/api/",
    "/apix",
    "/api/v1?q=/a",
    "/api/v1/x",
    "/api/v2",
    "/a/b/c",
    "/a/bc",
    "/public/../api",
    "/a/../b",
    "/a/./b",
    "//api",
    "/a//b",
    "/%61pi",
    "/api%2fv1",
    "/a/%2e%2e/api",
    "/API",
    "/public;x=1/y",
    "/a%20b",
];

fn pick<'a>(random: &mut Rng, all: &[&'a str]) -> &'a str {
    all[random.usize(..all.len())]
}

fn random_app(random: &mut Rng, origins: &[Origin], ports: &[Port]) -> App {
    let at = random.usize(..origins.len());
    let mut domains: Vec<&str> = (0..random.usize(1..4)).map(|_| pick(random, &DOMAINS)).collect();
    domains.sort_unstable();
    domains.dedup();
    domains.retain(|domain| !domain.is_empty());
    let listen = ports[random.usize(..ports.len())];
    http_app(&format!("app-{at}"), listen, origins[at].address, &domains, pick(random, &PREFIXES))
}

/// Returns the status and the body that the proxy must respond with, according to `verdict`.
fn expected(verdict: &Verdict<'_>) -> (u16, String) {
    match verdict {
        // The route of an application stays for a minute after its last backend has left.
        Verdict::Pool(pool) if pool.backends.is_empty() => (503, String::new()),
        Verdict::Pool(pool) => (200, pool.app.to_string()),
        Verdict::UnclearPath => (400, String::new()),
        Verdict::NoRoute => (404, String::new()),
        Verdict::WrongMethod | Verdict::Intercepted(_) | Verdict::NoHttp => panic!("{verdict:?}"),
    }
}

/// Sends all requests at once, on a new connection. Returns each status, with the body if that is 200.
fn ask(proxy: &TestProxy, port: Port, requests: &[(&str, &str)]) -> Vec<(u16, String)> {
    let mut wire = Wire::new(proxy.connect(port));
    let request = |(host, path): &(&str, &str)| format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n");
    wire.send(requests.iter().map(request).collect::<String>());
    let answers = requests.iter().map(|_| wire.response());
    let body = |answer: &Message| if answer.status() == 200 { answer.text().trim().to_owned() } else { String::new() };
    answers.map(|answer| (answer.status(), body(&answer))).collect()
}

#[test]
fn explanation_agrees_with_the_proxy_in_random_cases() {
    let seed = support::test_seed();
    let mut random = Rng::with_seed(seed);
    // One worker, so that all connections see new applications at the same time.
    let proxy = TestProxy::with(|config| config.workers = 1);
    let origins: Vec<Origin> = (0..6).map(|at| Origin::http_line(&format!("app-{at}"))).collect();
    let ports = [proxy.free_port(), proxy.free_port()];
    let cases_per_round = support::quick_or_usual(40, 400);
    let (mut cases, mut served, mut waiting) = (0, 0, 0);
    for round in 0..ROUNDS {
        // A host that exists only in this round shows when the worker has the new applications.
        let marker = format!("round-{round}.marker");
        let mut apps: Vec<App> =
            ports.iter().map(|port| http_app("app-0", *port, origins[0].address, &[&marker], "/")).collect();
        apps.extend((0..random.usize(1..6)).map(|_| random_app(&mut random, &origins, &ports)));
        let mut nodes = vec![Node::new(1, apps)];
        // Other backends may be starting or draining, so some pools are empty.
        for id in 2..random.u64(2..5) {
            let apps = (0..random.usize(1..4)).map(|_| random_app(&mut random, &origins, &ports)).collect();
            let states = [AppState::Ready, AppState::Starting, AppState::Draining];
            nodes.push(Node::new(id, apps).with_state(states[random.usize(..states.len())]));
        }
        let pools = proxy.publish(&nodes);
        for port in ports {
            proxy.until_open(port);
            eventually("the worker has the new applications", || ask(&proxy, port, &[(&marker, "/")])[0].0 == 200);
            let requests = (0..cases_per_round / 2).map(|_| (pick(&mut random, &HOSTS), pick(&mut random, &PATHS)));
            let wanted = |(host, path): &(&str, &str)| {
                let target: Target = format!("http://{host}:{port}{path}").parse().unwrap();
                expected(&Balancer::new(&pools, &Managed::default()).decide("GET", &target))
            };
            // The proxy closes the connection after status 400, so each such request needs its own. The other requests
            // share connections.
            let (refused, others): (Vec<_>, Vec<_>) = requests.partition(|request| wanted(request).0 == 400);
            for requests in refused.chunks(1).chain(others.chunks(40)) {
                for (request, answer) in requests.iter().zip(ask(&proxy, port, requests)) {
                    assert_eq!(answer, wanted(request), "{request:?}");
                    (cases, served) = (cases + 1, served + usize::from(answer.0 == 200));
                    waiting += usize::from(answer.0 == 503);
                }
            }
        }
    }
    println!("{cases} cases, {served} of them served, {waiting} without a ready backend");
    assert!(cases == ROUNDS * cases_per_round && served > cases / 50 && waiting > 0 && served + waiting < cases);
}
