//! The proxy, `scrimp explain` and the smoke test of a deploy agree on the fate of random requests to random sites.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Instant;

use fastrand::Rng;
use scrimp_admin::explain::{Balancer, Target, describe};
use scrimp_admin::view::ExplainView;
use scrimp_judge::visit::{Address, Site, Visit, VisitStep};
use scrimp_model::app::{App, Clients, Rule, Switch};
use scrimp_model::certificate::Managed;
use scrimp_model::name::{DomainPattern, Port};
use scrimp_model::path::{RequestPath, merge_first_slashes};
use scrimp_pools::pool::{PoolInputs, Pools, PortRoutes};
use support::{Message, Node, Origin, TestProxy, Wire, http_app, ok, until};
use url::{Position, Url};

const SITES: usize = 30;
const APPS_MAX: usize = 4;
/// The number of redirects that a browser follows.
const REDIRECTS_MAX: usize = 20;

const DOMAINS: [&[&str]; 6] =
    [&[], &["a.test"], &["a.test", "www.a.test"], &["a.test", "*.a.test"], &["*.a.test"], &["*.test"]];
const HOSTS: [&str; 6] = ["a.test", "a.test", "www.a.test", "x.y.a.test", "b.test", "other"];
const PREFIXES: [&str; 5] = ["/", "/", "/api", "/api/v1", "/app/"];
const RULE_PATHS: [&str; 4] = ["", "/admin", "/old", "/old/x"];
const ELSEWHERE: &str = "https://elsewhere.invalid/";
const REDIRECTS: [&str; 5] = ["/api", "/new/*", "/api/old/*", "/admin?from=old", ELSEWHERE];
const METHODS: [&str; 10] = ["GET", "GET", "GET", "GET", "GET", "GET", "POST", "POST", "OPTIONS", "TRACE"];

const PLAIN_ENDS: [&str; 8] = ["", "/", "/x", "/admin", "/OLD/x", "/old/a.css", "/.env", "/old/.git/x"];
const ODD_ENDS: [&str; 8] = ["/../api/x", "/x/../old", "/./x", "//x", "/%61dmin", "/old;a/x", "/a%20b%2fc", "/%zz"];
const CHALLENGE: &str = "/.well-known/acme-challenge/token";
const OWN_PATHS: [&str; 5] = [
    "/.well-known/scrimp-ready",
    "/.well-known/scrimp-ready/x",
    CHALLENGE,
    "/.well-known/acme-challenge/a.b",
    "/.well-known/pki-validation/x",
];

/// The body of each POST. It is larger than each `max-body`.
const BODY: &str = "body";

fn pick<T: Copy>(random: &mut Rng, all: &[T]) -> T {
    all[random.usize(..all.len())]
}

fn one_in(random: &mut Rng, count: usize) -> bool {
    random.usize(..count) == 0
}

/// Sets one of the keys that both an application and a rule can have.
fn set_shared_key(random: &mut Rng, rule: &mut Rule) {
    match random.usize(..6) {
        0 => rule.clients = Some(Clients::none()),
        1 => rule.clients = Some(vec!["127.0.0.0/8".parse().unwrap()].try_into().unwrap()),
        2 => rule.users = Some(Switch::On(format!("ann:$2b$04${}", ".".repeat(53)).parse().unwrap())),
        3 => rule.auth = Some("login.invalid".parse().unwrap()),
        4 => rule.rate = Some("100000/s".parse().unwrap()),
        _ => rule.max_body = NonZeroU64::new(3).map(Switch::On),
    }
}

fn random_rule(random: &mut Rng, prefix: &str) -> Rule {
    let path = format!("{}{}", prefix.trim_end_matches('/'), pick(random, &RULE_PATHS));
    let mut rule = Rule::new(if path.is_empty() { "/" } else { &path }.parse().unwrap());
    match random.usize(..8) {
        0 => rule.exact = true,
        1 => rule.methods = ["POST".parse().unwrap()].into(),
        2 => rule.extensions = ["css".parse().unwrap()].into(),
        _ => {}
    }

    match random.usize(..3) {
        0 => rule.redirect = Some(pick(random, &REDIRECTS).parse().unwrap()),
        1 => rule.respond = Some(Switch::On((pick(random, &[204_u16, 410]), String::new()).try_into().unwrap())),
        _ => set_shared_key(random, &mut rule),
    }
    if one_in(random, 3) {
        set_shared_key(random, &mut rule);
    }
    rule
}

/// Returns a valid application. One in five has no rules.
fn random_app(random: &mut Rng, name: &str, listen: Port, origin: &Origin) -> App {
    let prefix = pick(random, &PREFIXES);
    let mut app = http_app(name, listen, origin.address, pick(random, &DOMAINS), prefix);
    if one_in(random, 5) {
        return app;
    }

    let has_main_domain = app.domains.contains(&"a.test".parse().unwrap());
    let settings = app.settings_mut();
    settings.strip_path = prefix != "/" && random.bool();
    settings.denies_dotfiles = random.bool();
    settings.canonical = (has_main_domain && random.bool()).then(|| "a.test".parse().unwrap());
    if one_in(random, 3) {
        set_shared_key(random, &mut settings.root);
    }

    for _ in 0..random.usize(..5) {
        app.settings_mut().rules.push(random_rule(random, prefix));
        if !app.check().is_empty() {
            app.settings_mut().rules.pop();
        }
    }
    app.normalize();
    app
}

/// Returns applications that have no route in common.
fn random_apps(random: &mut Rng, listen: Port, origins: &[Origin]) -> Vec<App> {
    let mut apps: Vec<App> = Vec::new();
    for (at, origin) in origins.iter().enumerate() {
        let app = random_app(random, &format!("app-{at}"), listen, origin);
        let shares_domain = |other: &App| {
            let has_domain = |domain: &DomainPattern| other.domains.contains(domain);
            other.domains == app.domains || app.domains.iter().any(has_domain)
        };
        if !apps.iter().any(|other| other.paths == app.paths && shares_domain(other)) {
            apps.push(app);
        }
    }
    apps
}

fn random_path(random: &mut Rng) -> String {
    let query = if one_in(random, 4) { "?q=/../1" } else { "" };
    if one_in(random, 8) {
        return format!("{}{query}", pick(random, &OWN_PATHS));
    }

    let slash = if one_in(random, 12) { "/" } else { "" };
    let prefix = pick(random, &PREFIXES).trim_end_matches('/');
    let ends = if one_in(random, 3) { ODD_ENDS } else { PLAIN_ENDS };
    let path = format!("{prefix}{}", pick(random, &ends));
    format!("{slash}{}{query}", if path.is_empty() { "/" } else { &path })
}

/// What a client gets, in as much detail as `explain` tells.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// An application gets the request with this target. Its leading slashes are merged.
    Forwarded {
        app: String,
        target: String,
    },
    /// A redirect to the same URL at this host.
    Canonical(String),
    Redirect(String),
    Status(u16),
    Readiness,
    Challenge,
    Reserved,
}

impl Outcome {
    fn of_response(response: &Message) -> Self {
        let body = response.text();
        if let Some(location) = response.field("location") {
            return match body.contains("another name") {
                true => Self::Canonical(Url::parse(location).unwrap().host_str().unwrap().to_owned()),
                false => Self::Redirect(location.to_owned()),
            };
        }

        match body.split_once(' ') {
            Some((app, target)) if app.starts_with("app-") => Self::forwarded(app, target),
            Some(("ready" | "not-ready", _)) => Self::Readiness,
            _ if body == "token.thumb" => Self::Challenge,
            _ if body.contains("reserved for") => Self::Reserved,
            _ => Self::Status(response.status()),
        }
    }

    /// Reads an explanation as a user would: the first sentence that ends the request counts.
    fn of_explanation(view: &ExplainView, method: &str, path: &str) -> Self {
        let Some(app) = &view.app else {
            return match &view.summary {
                summary if summary.contains("its readiness") => Self::Readiness,
                summary if summary.contains("authority's challenge") => Self::Challenge,
                summary if summary.contains("reserved for") => Self::Reserved,
                summary => Self::Status(word_after(summary, "a request gets ").expect(summary).parse().unwrap()),
            };
        };

        let ending = view.notes.iter().find_map(|note| Self::of_note(note, method));
        let stripped = view.notes.iter().find_map(|note| word_after(note, "so a backend gets "));
        ending.unwrap_or_else(|| Self::forwarded(app, stripped.unwrap_or(path)))
    }

    fn of_note(note: &str, method: &str) -> Option<Self> {
        if let Some(host) = word_after(note, "`canonical` sends clients to ") {
            return Some(Self::Canonical(host.to_owned()));
        }
        if let Some(location) = word_after(note, "sends clients to ") {
            return Some(Self::Redirect(location.to_owned()));
        }

        let status = match word_after(note, "responds with ") {
            Some(status) => status,
            None if note.contains("`users`") => word_after(note, "get ")?,
            None if note.contains("`auth`") => word_after(note, "all requests get ")?,
            None if note.contains("`max-body`") && method == "POST" => word_after(note, "bodies get ")?,
            None => return None,
        };
        Some(Self::Status(status.parse().unwrap()))
    }

    fn forwarded(app: &str, target: &str) -> Self {
        Self::Forwarded { app: app.to_owned(), target: merge_first_slashes(target).to_owned() }
    }

    /// Whether the smoke test skips the step with this outcome: an access check, or a path of the balancer itself.
    fn is_outside_smoke_test(&self) -> bool {
        matches!(self, Self::Status(401 | 403 | 503) | Self::Readiness | Self::Challenge | Self::Reserved)
    }

    fn kind(&self) -> String {
        match self {
            Self::Forwarded { .. } => "Forwarded".to_owned(),
            Self::Canonical(_) => "Canonical".to_owned(),
            Self::Redirect(_) => "Redirect".to_owned(),
            other => format!("{other:?}"),
        }
    }
}

/// Returns the word that follows `marker` in `text`, without a final comma.
fn word_after<'t>(text: &'t str, marker: &str) -> Option<&'t str> {
    let (_, rest) = text.split_once(marker)?;
    rest.split(' ').next().map(|word| word.trim_end_matches(','))
}

/// A proxy that serves one site on the port that stands for 80.
struct ServedSite {
    proxy: TestProxy,
    port: Port,
    pools: Arc<Pools>,
    managed: Arc<Managed>,
    site: Site,
    /// The kinds of outcomes so far.
    seen: BTreeSet<String>,
}

impl ServedSite {
    fn start(random: &mut Rng, origins: &[Origin]) -> Self {
        let port = Port::new(support::free_port()).unwrap();
        let proxy = TestProxy::with(|config| {
            config.workers = 1;
            config.https.clear_port = port;
        });

        let managed = Arc::new(Managed { thumbprint: random.bool().then(|| "thumb".into()), ..Managed::default() });
        proxy.managed.send_replace(Arc::clone(&managed));

        let site = Site { apps: random_apps(random, port, origins), ..Site::default() };
        let pools = proxy.publish(&[Node::new(1, site.apps.clone())]);
        assert!(pools.refused.is_empty(), "{:?}\n{}", pools.refused, show_apps(&site));
        proxy.until_open(port);

        let served = Self { proxy, port, pools, managed, site, seen: BTreeSet::new() };
        if served.managed.thumbprint.is_some() {
            until("the thumbprint is known", || served.send("GET", "a.test", CHALLENGE).text() == "token.thumb");
        }
        served
    }

    /// Sends a request on a new connection, because the proxy closes one after some errors.
    fn send(&self, method: &str, host: &str, path: &str) -> Message {
        let body = if method == "POST" { BODY } else { "" };
        let mut wire = Wire::new(self.proxy.connect(self.port));
        wire.send(format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\ncontent-length: {}\r\n\r\n{body}", body.len()));
        wire.response()
    }

    /// Sends a request, and asserts that `explain` predicts the response.
    fn check_explanation(&mut self, method: &str, host: &str, path: &str) -> Message {
        let target: Target = format!("http://{host}:{}{path}", self.port).parse().unwrap();
        let balancer = Balancer { clear_port: self.port, ..Balancer::new(&self.pools, &self.managed) };
        let view = describe(&balancer, method, &target, &balancer.decide(method, &target));

        let response = self.send(method, host, path);
        let outcome = Outcome::of_response(&response);
        assert_eq!(
            outcome,
            Outcome::of_explanation(&view, method, path),
            "the proxy (left) and explain (right) differ on {method} {host}{path}\n{view:#?}\n{}",
            show_apps(&self.site)
        );

        self.seen.insert(outcome.kind());
        response
    }

    /// Follows the proxy's redirects like a browser, and describes the end as [`Self::visit`] does. Returns `None` if
    /// the way ends at a step that the smoke test skips.
    fn browse(&mut self, host: &str, path: &str) -> Option<String> {
        let mut host = host.to_owned();
        let mut path = path.to_owned();

        for _ in 0..=REDIRECTS_MAX {
            let response = self.check_explanation("GET", &host, &path);
            let outcome = Outcome::of_response(&response);
            if outcome.is_outside_smoke_test() {
                return None;
            }

            // A visit that leaves the site has the status of a redirect.
            let location = response.field("location");
            if !self.has_route(&host, &path) || location.is_some_and(|location| location.starts_with(ELSEWHERE)) {
                return Some("returns 301".to_owned());
            }

            let Some(location) = location else {
                return Some(match outcome {
                    Outcome::Forwarded { .. } => response.text().to_owned(),
                    _ => format!("returns {}", response.status()),
                });
            };
            let next = Url::parse(&format!("http://{host}{path}")).unwrap().join(location).unwrap();
            host = next.host_str().unwrap().to_owned();
            path = next[Position::BeforePath..Position::AfterQuery].to_owned();
        }
        Some("redirects in a loop".to_owned())
    }

    fn has_route(&self, host: &str, path: &str) -> bool {
        let Some(PortRoutes::Http(routes)) = self.pools.tcp_port_routes(self.port) else { return false };
        routes.find(host, RequestPath::read(path).resolved()).is_some()
    }

    /// Returns the application and the target of the smoke test's first request, or else its result.
    fn visit(&self, host: &str, path: &str) -> String {
        let address = Address::new(&self.site.apps[0], Some(host.to_owned()), path.to_owned());
        match Visit::new(&self.site, address).step() {
            VisitStep::Send(request) => format!("{} {}", request.app, request.target),
            VisitStep::Done(result) => result.to_string(),
        }
    }
}

/// Describes the applications for a counterexample, each on one line.
fn show_apps(site: &Site) -> String {
    let show = |app: &App| {
        let settings = serde_json::to_string(&*app.settings).unwrap();
        format!("{} {:?} {:?} {settings}\n", app.name, app.domains, app.paths)
    };
    site.apps.iter().map(show).collect()
}

/// Starts a server that responds with the name of its application and the target of the request.
fn start_origin(at: usize) -> Origin {
    Origin::http(move |request| Some(ok(&format!("app-{at} {}", request.line.split(' ').nth(1)?))))
}

#[test]
fn proxy_explanation_and_smoke_test_agree_on_random_requests() {
    let mut random = Rng::with_seed(support::test_seed());
    let origins: Vec<Origin> = (0..APPS_MAX).map(start_origin).collect();
    let requests_per_site = support::quick_or_usual(60, 150);
    let mut seen = BTreeSet::new();
    let mut visits = 0;

    for _ in 0..SITES {
        let mut served = ServedSite::start(&mut random, &origins);
        for _ in 0..requests_per_site {
            let method = pick(&mut random, &METHODS);
            let host = pick(&mut random, &HOSTS);
            let path = random_path(&mut random);

            if method != "GET" {
                served.check_explanation(method, host, &path);
            } else if let Some(end) = served.browse(host, &path) {
                assert_eq!(
                    end,
                    served.visit(host, &path),
                    "the proxy (left) and the smoke test (right) differ on {host}{path}\n{}",
                    show_apps(&served.site)
                );
                visits += 1;
            }
        }
        seen.append(&mut served.seen);
    }

    println!("{visits} visits; outcomes: {seen:?}");
    assert!(visits > SITES * requests_per_site / 5 && seen.len() >= 10, "too few cases: {visits} visits, {seen:?}");
}

#[test]
fn explanation_has_the_responses_that_no_backend_sends() {
    let listen = Port::new(80).unwrap();
    let mut app = http_app("api", listen, ([127, 0, 0, 1], 8000).into(), &["a.test"], "/api");
    app.settings_mut().strip_path = true;
    let pools =
        Pools::default().next(&support::roster(&[Node::new(1, vec![app])]), &PoolInputs::default(), Instant::now());
    let managed = Managed { thumbprint: Some("thumb".into()), ..Managed::default() };
    let balancer = Balancer::new(&pools, &managed);

    for (method, path, expected) in [
        ("GET", "/api/x", Outcome::forwarded("api", "/x")),
        ("GET", "/api/../api/x", Outcome::Status(400)),
        ("TRACE", "/api/x", Outcome::Status(405)),
        ("GET", "/.well-known/scrimp-ready", Outcome::Readiness),
        ("POST", "/.well-known/scrimp-ready", Outcome::Status(404)),
        ("GET", CHALLENGE, Outcome::Challenge),
        ("POST", CHALLENGE, Outcome::Reserved),
    ] {
        let target: Target = format!("a.test{path}").parse().unwrap();
        let view = describe(&balancer, method, &target, &balancer.decide(method, &target));
        assert_eq!(Outcome::of_explanation(&view, method, path), expected, "{method} {path}: {view:#?}");
    }
}
