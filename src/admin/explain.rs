//! Explains how a balancer would handle a request for a URL. Like the proxy, it takes its decisions from
//! [`scrimp_model::routing`] and [`scrimp_model::fate`].

mod rules;
mod verdict;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use http::Uri;
use http::uri::InvalidUri;
use scrimp_model::app::Transport;
use scrimp_model::certificate;
use scrimp_model::fate::Interception;
use scrimp_model::member::{Member, Roster};
use scrimp_model::name::{DomainPattern, HTTP_PORT, HTTPS_PORT, Hostname, Port};
use scrimp_model::path::RequestPath;
use scrimp_model::redact;
use scrimp_model::routing::RouteTable;
use scrimp_pools::pool::{AutoHttps, Pool, Pools, PortRoutes, Refused, Route, TcpRoutes};
use scrimp_report::{CertificateReport, CertificateState, ListenReport};
use scrimp_sys::watch::Watched as _;
pub use verdict::{Balancer, Verdict};

use super::view::{AppView, BackendView, ExplainView};
use super::{Sources, show};

/// Minimum Jaro-Winkler similarity, from 0 to 1, at which a served domain is suggested for an unknown host.
const SIMILARITY_MIN: f64 = 0.7;

/// Maximum number of refused offers in an explanation.
const REFUSED_MAX: usize = 20;

/// A parsed URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    is_tls: bool,
    /// The host, in lower case and without a trailing dot.
    host: String,
    port: Port,
    /// Path and query.
    path: String,
}

impl Target {
    /// Returns the host as an exact domain, or `None` if it is not a valid host name.
    fn domain(&self) -> Option<DomainPattern> {
        self.host.parse::<Hostname>().ok().map(DomainPattern::Exact)
    }

    /// Returns the path and the query with which a balancer routes and forwards the request.
    fn routed_path(&self, pools: &Pools) -> &str {
        match pools.tcp_port_routes(self.port) {
            Some(PortRoutes::Http(routes)) => routes.routed_target(&self.host, &self.path),
            _ => &self.path,
        }
    }
}

/// Converts the host of a URL to its ASCII form, if it is an international name.
fn with_ascii_host(url: String) -> String {
    let host = url.split_once("://").and_then(|(_, rest)| rest.split([':', '/', '?', '#']).next()).unwrap_or_default();
    match host.parse::<Hostname>() {
        Ok(ascii) if !host.is_ascii() => url.replacen(host, ascii.as_str(), 1),
        _ => url,
    }
}

impl FromStr for Target {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let shown = redact::url(text);
        let wrong =
            |why: &str| format!("{shown:.100} is not a URL: {why}; expected for example https://example.com/path");

        let whole = if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
        let url: Uri = with_ascii_host(whole).parse().map_err(|error: InvalidUri| wrong(&error.to_string()))?;
        let is_tls = match url.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(wrong("only http and https can be explained")),
        };

        let host = url.host().unwrap_or_default().to_ascii_lowercase();
        let host = host.trim_suffix('.');
        if host.is_empty() {
            return Err(wrong("it has no host"));
        }

        // `Uri` treats an invalid port like a missing one, so check whether the URL has text after the host.
        let authority = url.authority().map_or("", |authority| authority.as_str());
        let has_port = authority.rsplit_once(url.host().unwrap_or_default()).is_some_and(|(_, port)| port.len() > 1);
        let port = match url.port_u16() {
            None if has_port => return Err(wrong("its port is not a number from 1 to 65535")),
            None if is_tls => HTTPS_PORT,
            None => HTTP_PORT,
            Some(port) => Port::new(port).ok_or_else(|| wrong("its port is not a number from 1 to 65535"))?,
        };

        let path = url.path_and_query().map_or("/", |path| path.as_str());
        let slash = if path.starts_with('/') { "" } else { "/" };
        Ok(Self { is_tls, host: host.to_owned(), port, path: format!("{slash}{path}") })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}{}", self.host, self.port, self.path)
    }
}

/// Creates the response to `GET /v1/explain`. Returns `None` on a backend, which has no routes.
pub(super) fn explain(sources: &Sources, method: &str, target: &Target) -> Option<ExplainView> {
    let pools = sources.pools.as_ref()?.get();
    let roster = sources.roster.get();
    let certificates = show::certificates(sources).unwrap_or_default();
    let managed = sources.managed.get();
    let balancer = Balancer {
        certificates: &certificates,
        serves_tls: serves_tls(sources),
        opens_clear_port: opens_clear_port(sources),
        ..Balancer::new(&pools, &managed)
    };

    let verdict = balancer.decide(method, target);
    let mut view = describe(&balancer, method, target, &verdict);
    if let Verdict::Pool(pool) = &verdict {
        view.backends = backends(&show::apps(sources).apps, &pools, target, pool);
    }

    if let Some(listeners) = &sources.listeners {
        add_port_problem(&mut view, &listeners.get(), target);
    }
    view.notes.extend(refused(&pools, &roster, target));
    if target.is_tls {
        view.notes.push(certificate(&certificates, &target.host));
    }
    Some(view)
}

/// Puts the verdict on a request into words. The result lists no backends.
#[must_use]
pub fn describe(balancer: &Balancer<'_>, method: &str, target: &Target, verdict: &Verdict<'_>) -> ExplainView {
    let pools = balancer.pools;
    let mut view = ExplainView { host: target.host.clone(), port: target.port.get(), ..ExplainView::default() };

    view.summary = match verdict {
        Verdict::Pool(pool) => {
            view.app = Some(pool.app.to_string());
            view.notes = rules::notes(pools, pool, method, target, next_backend(pool));
            served(pools, target, pool)
        }
        Verdict::WrongMethod => format!("{target}: a request gets 405, because no balancer forwards {method}"),
        Verdict::Intercepted(interception) => format!("{target}: {}", intercepted(pools, target, *interception)),
        Verdict::UnclearPath => format!(
            "{target}: a request gets 400, because other servers could read this path as one of another application or rule"
        ),
        Verdict::NoRoute | Verdict::NoHttp => {
            view.notes.extend(nearest(pools, target));
            not_served(pools, target, balancer.certificates, balancer.serves_tls)
        }
    };
    view
}

/// Describes the response that the balancer sends itself.
fn intercepted(pools: &Pools, target: &Target, interception: Interception<'_>) -> String {
    match interception {
        Interception::Readiness => "the balancer responds itself, with its readiness".to_owned(),
        Interception::Challenge(_) => "the balancer responds itself, to a certificate authority's challenge".to_owned(),
        Interception::Reserved => {
            "a request gets 404, because this path is reserved for certificate authorities".to_owned()
        }
        Interception::Misdirected => "a request gets 421, because its connection is for another host".to_owned(),
        Interception::Https => format!("clients are sent to https://{}{}", target.host, target.routed_path(pools)),
    }
}

/// If this balancer could not open the target's port at some or all addresses, makes that error the main answer of the
/// explanation `view`. The previous answer becomes the first note.
fn add_port_problem(view: &mut ExplainView, listeners: &[ListenReport], target: &Target) {
    let is_port = |report: &&ListenReport| report.port == target.port && report.transport != Transport::Udp;
    let Some(report) = listeners.iter().find(is_port) else { return };
    let Some(error) = &report.error else { return };

    let problem = if report.addresses.is_empty() {
        // The port is not open at any address, so no request arrives. Drop the explanation's notes about backends and
        // rules, since none of them applies.
        view.notes.clear();
        format!("no request for {target} arrives here: {error}")
    } else {
        format!("requests for {target} arrive here only at {}: {error}", report.hosts())
    };
    view.notes.insert(0, std::mem::replace(&mut view.summary, problem));
}

/// Whether this balancer listens on port 443, which another program may occupy. In generate mode this is assumed,
/// because nginx opens the port itself.
fn serves_tls(sources: &Sources) -> bool {
    let is_open = |report: &ListenReport| report.port == HTTPS_PORT && !report.addresses.is_empty();
    sources.listeners.as_ref().is_none_or(|listeners| listeners.get().iter().any(is_open))
}

/// Whether the proxy serves HTTP on port 80. It may do so without any route there, for redirects and ACME challenges.
fn opens_clear_port(sources: &Sources) -> bool {
    let is_http = |report: &ListenReport| report.port == HTTP_PORT && report.transport == Transport::Http;
    sources.listeners.as_ref().is_some_and(|listeners| listeners.get().iter().any(is_http))
}

/// Returns the sentence that says which application serves `target`, and which route has matched.
fn served(pools: &Pools, target: &Target, pool: &Arc<Pool>) -> String {
    let mut routes = RouteTable::default();
    for route in pools.routes.iter().filter(|route| route.listen == target.port && Arc::ptr_eq(&route.pool, pool)) {
        routes.insert(route.domain.as_ref(), route.path.clone(), Arc::new(route));
    }

    let Some(route) = routes.find(&target.host, RequestPath::read(&target.path).resolved()) else {
        return format!("{target} is served by {}", pool.app);
    };

    let domain = route.domain.as_ref().map_or_else(|| "any host".to_owned(), |domain| format!("host {domain}"));
    let copy = if route.https == AutoHttps::Copy { ", which port 443 has from port 80" } else { "" };
    format!("{target} is served by {}: {domain}, path {}{copy}", pool.app, route.path)
}

/// Returns all backends that offer the application, including backends without requests.
fn backends(apps: &[AppView], pools: &Pools, target: &Target, pool: &Arc<Pool>) -> Vec<BackendView> {
    let is_copy =
        |route: &Route| route.listen == target.port && Arc::ptr_eq(&route.pool, pool) && route.https == AutoHttps::Copy;
    let listen = if pools.routes.iter().any(is_copy) { HTTP_PORT } else { target.port };

    // Also match the domain: applications with the same name may have different domains, and then have different pools.
    let has_route = |app: &&AppView| {
        let mut routes = pools.routes.iter().filter(|route| Arc::ptr_eq(&route.pool, pool));
        routes.any(|route| {
            route.domain.as_ref().map_or(app.domains.is_empty(), |domain| app.domains.contains(&domain.to_string()))
        })
    };

    let apps = apps.iter().filter(|app| app.name == pool.app.as_str() && app.listen == listen.get()).filter(has_route);
    let mut backends: Vec<_> = apps.flat_map(|app| app.backends.clone()).collect();
    backends.sort_by(|a, b| (&a.node, &a.address).cmp(&(&b.node, &b.address)));
    backends.dedup_by(|a, b| (&a.node, &a.address) == (&b.node, &b.address));
    backends
}

fn next_backend(pool: &Pool) -> String {
    let mut names: Vec<&str> = pool.backends.iter().map(|backend| backend.node_name.as_str()).collect();
    names.sort_unstable();

    match names.as_slice() {
        [] => "no backend is ready: a request waits for one (lb.hold), then gets 503".to_owned(),
        [only] if pool.is_last_resort => format!("a request goes to {only}, which may not respond: no other is left"),
        some if pool.is_last_resort => {
            format!("a request goes to one of {}, which may not respond: no others are left", some.join(", "))
        }
        [only] => format!("a request now goes to {only}"),
        some => format!("a request now goes to one of {} ({})", some.join(", "), pool.balancer.policy().as_str()),
    }
}

/// Returns the sentence that says what happens to a request for which no HTTP route matches.
fn not_served(pools: &Pools, target: &Target, certificates: &[CertificateReport], serves_tls: bool) -> String {
    let Target { host, port, path, .. } = target;
    let is_served_on_443 = match pools.tcp_port_routes(HTTPS_PORT) {
        Some(PortRoutes::Http(routes)) if *port == HTTP_PORT => {
            matches!(routes.route(host, &RequestPath::read(path)), Ok(Some(_)))
        }
        _ => false,
    };

    let has_redirect =
        |report: &CertificateReport| report.state.why_missing().is_none() && report.no_redirect.is_none();
    let is_redirected = is_served_on_443
        && serves_tls
        && pools.settings.https_redirect
        && covering(certificates, host).is_some_and(has_redirect);
    if is_redirected {
        return format!("{target}: clients are sent to https://{host}{path}");
    }

    match pools.tcp_port_routes(*port) {
        _ if is_served_on_443 => format!("nothing is served for {host} at port 80, only at port 443 (https)"),
        Some(PortRoutes::Http(_)) if pools.may_lack_routes => format!(
            "nothing is served for {host}{path} at port {port}: a request gets 404, or 503 while this new balancer waits \
             for the routes that others know"
        ),
        Some(PortRoutes::Http(_)) => format!("nothing is served for {host}{path} at port {port}: a request gets 404"),
        Some(PortRoutes::Tcp(routes)) => explain_tcp(routes, target),
        _ => format!("no application is offered for port {port}"),
    }
}

/// Explains what happens to a client of a TCP port. Only TLS clients can select an application by host, through SNI.
fn explain_tcp(routes: &TcpRoutes, target: &Target) -> String {
    let Target { host, port, is_tls, .. } = target;
    let by_name = routes.find(Some(host));
    match (by_name, routes.find(None)) {
        (Some(pool), _) if *is_tls => passed_on(*port, pool),
        (_, Some(pool)) => passed_on(*port, pool),
        (Some(pool), None) => format!(
            "port {port} passes on {host} to {app}, but only clients that begin with TLS and ask for that name: all others \
             are disconnected, because {app} has a domain; offer it without a domain to serve them",
            app = pool.app
        ),
        (None, None) => format!("no application on TCP port {port} has the domain {host}: clients are disconnected"),
    }
}

fn passed_on(port: Port, pool: &Pool) -> String {
    let only = only_for(pool).map_or_default(|only| format!("; {only}"));
    format!("port {port} passes on TCP connections to {}, which decides about the request{only}", pool.app)
}

/// Returns a sentence that lists the clients that may use a pool, or `None` if all clients may.
fn only_for(pool: &Pool) -> Option<String> {
    pool.settings.root.clients.as_ref().map(|clients| format!("the setting `clients` admits: {clients}"))
}

/// Returns a suggested fix for a URL that is not served: another port or path at which its host is served, or else the most
/// similar host that is served.
fn nearest(pools: &Pools, target: &Target) -> Option<String> {
    served_elsewhere(pools, target).or_else(|| similar_host(pools, target))
}

fn served_elsewhere(pools: &Pools, target: &Target) -> Option<String> {
    let host = target.domain();
    let is_for_host = |route: &&Route| match &route.domain {
        Some(domain) => host.as_ref().is_some_and(|host| domain.covers(host)),
        None => route.transport == Transport::Http,
    };
    let is_elsewhere = |route: &&Route| route.transport == Transport::Http || route.listen != target.port;

    let routes = pools.routes.iter().filter(is_for_host).filter(is_elsewhere);
    let route = routes.min_by_key(|route| route.domain.is_none())?;
    let path = if route.path.as_str() == "/" { String::new() } else { format!(" for the path {}", route.path) };
    Some(format!("{} is served on port {}{path} ({})", target.host, route.listen, route.pool.app))
}

fn similar_host(pools: &Pools, target: &Target) -> Option<String> {
    let similar = |route: &Route| {
        let domain = route.domain.as_ref()?.to_string();
        Some((strsim::jaro_winkler(&domain, &target.host), domain, route.pool.app.clone()))
    };

    let candidates =
        pools.routes.iter().filter_map(similar).filter(|(score, ..)| (SIMILARITY_MIN..1.0).contains(score));
    let (_, domain, app) = candidates.max_by(|a, b| a.0.total_cmp(&b.0).then_with(|| b.1.cmp(&a.1)))?;
    Some(format!(
        "the nearest name is {domain} ({app}); a backend offers this one by --app NAME:PORT,domain={}",
        target.host
    ))
}

/// Returns a sentence for each refused offer for this host and port.
fn refused(pools: &Pools, roster: &Roster, target: &Target) -> Vec<String> {
    let host = target.domain();
    let is_for = |domain: &DomainPattern| host.as_ref().is_some_and(|host| domain.covers(host));
    let ports = if target.port == HTTPS_PORT { [HTTPS_PORT, HTTP_PORT] } else { [target.port; 2] };

    let sentence = |refused: &Refused| {
        let member: &Member = roster.members.iter().find(|member| member.id == refused.node)?;
        let mut apps = member.offer.iter().flat_map(|offer| &offer.apps).map(|(app, _)| app);
        let is_for_target = apps.any(|app| {
            app.name == refused.app
                && ports.contains(&app.listen)
                && (app.domains.is_empty() || app.domains.iter().any(is_for))
        });
        if !is_for_target {
            return None;
        }

        let node = member.name.as_ref().map_or_else(|| member.id.to_string(), ToString::to_string);
        Some(format!("refused: {} of {node}: {}: {}", refused.app, refused.reason, refused.fix))
    };

    pools.refused.iter().filter_map(sentence).take(REFUSED_MAX).collect()
}

fn covering<'a>(certificates: &'a [CertificateReport], host: &str) -> Option<&'a CertificateReport> {
    certificates.iter().find(|report| report.names.iter().any(|name| certificate::covers(name, host)))
}

/// Returns a sentence for the user that describes the certificate for `host`, or says why there is none.
fn certificate(certificates: &[CertificateReport], host: &str) -> String {
    let Some(report) = covering(certificates, host) else {
        return format!("no certificate covers {host}: browsers refuse the connection");
    };
    if let Some(reason) = report.state.why_missing() {
        let yet = if matches!(report.state, CertificateState::LeftOut { .. }) { "" } else { " yet" };
        return format!("{host} has no certificate{yet}, so browsers refuse it: {reason}");
    }

    let names = report.names.join(", ");
    match report.expires {
        Some(expires) => format!("certificate: {names}, until {:.10}", expires.to_string()),
        None => format!("certificate: {names}"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use scrimp_model::app::{App, AppState, Offer, Protocol};
    use scrimp_model::member::{NodeId, Role};
    use scrimp_pools::pool::PoolInputs;

    use super::*;

    fn app(name: &str, protocol: Protocol, listen: u16, domains: &[&str]) -> App {
        App {
            domains: domains.iter().map(|domain| domain.parse().unwrap()).collect(),
            ..App::new(name.parse().unwrap(), protocol, Port::new(8080).unwrap(), Port::new(listen).unwrap())
        }
    }

    /// Returns the pools of a balancer with one backend, which offers these applications.
    fn pools(apps: impl IntoIterator<Item = App>) -> Pools {
        let backend = Member {
            name: Some("w1".parse().unwrap()),
            role: Some(Role::Backend),
            offer: Some(Arc::new(Offer::new(apps.into_iter().map(|app| (app, AppState::Ready)).collect()))),
            ..Member::new(NodeId(2), ([10, 0, 0, 2], 7377).into())
        };
        let roster = Roster { cluster: "c".parse().unwrap(), me: NodeId(1), members: vec![backend] };
        Pools::default().next(&roster, &PoolInputs::default(), Instant::now())
    }

    #[test]
    fn tcp_application_with_a_domain_needs_tls_clients() {
        let pools = pools([app("db", Protocol::Tcp, 5432, &["db.example.com"])]);
        let answer = |url: &str| not_served(&pools, &url.parse().unwrap(), &[], false);

        let plain = answer("db.example.com:5432");
        assert!(plain.contains("only clients that begin with TLS") && plain.contains("without a domain"), "{plain}");
        assert!(answer("https://db.example.com:5432").contains("passes on TCP connections to db"));
        assert!(answer("https://other.example:5432").contains("no application on TCP port 5432 has the domain"));
    }

    #[test]
    fn lasting_difference_names_application_and_keys() {
        let old = [app("web", Protocol::Http, 80, &[]), app("db", Protocol::Tcp, 5432, &[])];
        let mut new = old.clone().map(|app| App { port: Port::new(8081).unwrap(), ..app });
        new[0].settings_mut().root.rate = "5/m".parse().ok();
        new[1].settings_mut().root.clients = Some(scrimp_model::app::Clients::any());

        assert_eq!(crate::problems::rules::differences(&pools(new.clone())), []);

        let problems = crate::problems::rules::differences(&pools(old.into_iter().chain(new)));
        assert!(problems[0].to_string().starts_with("the backends of application db differ in clients. "));
        assert!(problems[1].to_string().starts_with("the backends of application web differ in rate. "));
    }

    #[test]
    fn nearest_name_can_be_the_same_on_another_port() {
        let api = App { paths: vec!["/api".parse().unwrap()], ..app("api", Protocol::Http, 80, &["api.example.com"]) };
        let web = app("web", Protocol::Http, 80, &["example.com", "*.pages.example"]);
        let pools = pools([web, api, app("shop", Protocol::Http, 80, &["shop.example.com"])]);
        let nearest = |url: &str| nearest(&pools, &url.parse().unwrap()).unwrap_or_default();

        assert_eq!(nearest("https://example.com"), "example.com is served on port 80 (web)");
        assert_eq!(nearest("example.com:8080"), "example.com is served on port 80 (web)");
        assert_eq!(nearest("https://a.pages.example"), "a.pages.example is served on port 80 (web)");
        assert_eq!(nearest("api.example.com/x"), "api.example.com is served on port 80 for the path /api (api)");
        assert!(nearest("shops.example.com").starts_with("the nearest name is shop.example.com (shop); "));
        assert_eq!(nearest("other.test"), "");
    }

    #[test]
    fn urls_are_read_as_browsers_send_them() {
        let read = |text: &str| text.parse::<Target>().map(|target| (target.is_tls, target.to_string()));
        assert_eq!(read("example.com"), Ok((false, "example.com:80/".into())));
        assert_eq!(read("https://Example.COM./a/b?c=d"), Ok((true, "example.com:443/a/b?c=d".into())));
        assert_eq!(read("http://10.0.0.1:8080"), Ok((false, "10.0.0.1:8080/".into())));
        assert_eq!(read("https://[2001:db8::1]:8443/x"), Ok((true, "[2001:db8::1]:8443/x".into())));

        for wrong in ["", "ftp://example.com", "http:///x", "http://a b/", "example.com:0", "http://x:99999/"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
