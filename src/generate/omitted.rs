//! Warnings for applications that a template does not serve as their backends expect.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use scrimp_model::Failure;
use scrimp_model::app::{App, AppKey, PolicyName, Protocol, Transport};
use scrimp_model::name::{AppName, Weight};
use scrimp_model::tunnel::is_alias;
use scrimp_pools::pool::{Pools, Route};

use super::TemplateSource;
use super::declaration::{COOKIE, Declaration, READY_PATH, WEIGHT};
use super::pools::PoolModel;
use crate::rules::RuleModel;
use crate::variables::{Model, StreamPort};

/// Maximum number of warnings. If there are more, a final warning gives the number of omitted ones.
const WARNINGS_MAX: usize = 10;

/// The protocols for which nginx uses its gRPC module, which has fewer features than its proxy module.
const HTTP2_PROTOCOLS: [&str; 2] = ["h2c", "h2"];

/// The part of `max-body` that HAProxy lacks. It cannot count the bytes of a body while it relays them.
const CHUNKED_MAX_BODY: AppKey = AppKey { name: "max-body for chunked uploads", is_required: false };

/// Tells which settings a template applies, without rendering it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemplateSupport {
    pub(crate) source: TemplateSource,
    pub(crate) declaration: Declaration,
}

impl TemplateSupport {
    /// Whether the template serves the ready path, provided that port 80 has a route.
    #[must_use]
    pub fn has_ready_path(&self) -> bool {
        self.declaration.has(READY_PATH)
    }

    /// Returns the settings of `app` that have no effect with the template. If one of them is required, the application
    /// is not served. The result is empty for an internal application, which scrimp relays itself, and for a transport
    /// that the template leaves to another balancer.
    #[must_use]
    pub fn missing_keys(&self, app: &App) -> BTreeSet<AppKey> {
        let transport = app.protocol.transport();
        if app.is_internal() || !self.declaration.serves(transport) {
            return BTreeSet::new();
        }

        let mut keys = app.settings.keys();
        if app.weight != Weight::default() {
            keys.insert(WEIGHT);
        }
        if app.settings.policy == Some(PolicyName::Cookie) && transport == Transport::Http {
            keys.insert(COOKIE);
        }

        if self.source == TemplateSource::Haproxy && keys.iter().any(|key| key.name == "max-body") {
            keys.insert(CHUNKED_MAX_BODY);
        }

        keys.retain(|key| !self.declaration.has(key.name) || self.program_lacks(key.name, app));
        keys
    }

    /// Returns whether nginx or HAProxy cannot apply the setting `key` to `app`, although its template declares that
    /// setting. [`program_limits`] reports the same cases in the status.
    fn program_lacks(&self, key: &str, app: &App) -> bool {
        let is_nginx_http2 = self.source == TemplateSource::Nginx && HTTP2_PROTOCOLS.contains(&app.protocol.as_str());
        let cannot_buffer = is_nginx_http2 || self.source == TemplateSource::Haproxy;

        match key {
            "buffer-requests" => cannot_buffer && app.settings.buffer_requests == Some(true),
            "connection-bandwidth" => is_nginx_http2,
            _ => false,
        }
    }
}

/// Whether a local user could bypass the `clients` restriction of a UDP route that goes through the tunnel. nginx
/// reaches the tunnel at a loopback address. Any user can send datagrams there with any loopback source address, and so
/// pose as nginx.
pub(crate) fn is_forgeable(route: &Route, pools: &Pools) -> bool {
    let is_tunneled_udp =
        route.transport == Transport::Udp && route.pool.all_backends().any(|backend| is_alias(backend.address));
    if !is_tunneled_udp {
        return false;
    }
    let Some(clients) = &route.pool.settings.root.clients else { return false };

    // A local user gains nothing by forging datagrams if the `clients` restriction already admits this machine's
    // addresses.
    let mut own_addresses = pools.own_address.into_iter().chain([Ipv4Addr::LOCALHOST.into()]);
    !own_addresses.any(|ip| pools.list_admits(clients, ip))
}

/// Returns the warning for a route that is not served because local users could bypass its `clients` restriction: see
/// [`is_forgeable`].
fn forgeable_warning(route: &Route) -> Failure {
    Failure::new(
        format!(
            "application {} is not served: in the tunnel, each user of this machine can forge nginx's datagrams",
            route.pool.app
        ),
        "add 127.0.0.1 to its `clients` if you accept that, or use lb.mode = \"proxy\"",
    )
}

/// Returns a warning for each way in which the nginx or HAProxy template does not serve the applications as configured.
/// `routes` are the routes in `model`, and `forgeable` the routes that were left out because of [`is_forgeable`].
pub(crate) fn warnings(
    source: &TemplateSource,
    declaration: &Declaration,
    model: &Model,
    routes: &[&Route],
    forgeable: &[&Route],
) -> Vec<Failure> {
    // Do not warn about routes whose transport, such as UDP, the template does not support: another balancer may serve
    // them.
    let mut missing: BTreeMap<&AppName, BTreeSet<AppKey>> = BTreeMap::new();
    for route in routes.iter().filter(|route| declaration.serves(route.transport)) {
        missing.entry(&route.pool.app).or_default().extend(declaration.missing_keys(route));
    }

    // Warn first about applications that are not served at all, because the list of warnings may be truncated.
    let mut warnings: Vec<Failure> = missing.iter().filter_map(|(app, keys)| closed(source, app, keys)).collect();
    if declaration.serves(Transport::Udp) {
        warnings.extend(forgeable.iter().copied().map(forgeable_warning));
    }

    warnings.extend(program_limits(source, model, forgeable));
    for (app, keys) in &missing {
        warnings.extend(keys.iter().filter(|key| !key.is_required).map(|key| ignored_key(source, app, key.name)));
    }

    if let Some(more @ 1..) = warnings.len().checked_sub(WARNINGS_MAX) {
        warnings.truncate(WARNINGS_MAX);
        warnings.push(format!("and {more} more warnings about the template").into());
    }
    warnings
}

/// Returns the warnings about features that nginx or HAProxy itself lacks. A custom template gets none.
fn program_limits(source: &TemplateSource, model: &Model, forgeable: &[&Route]) -> Vec<Failure> {
    match source {
        TemplateSource::Haproxy => {
            let bodies =
                model.all_pools().filter_map(|pool| buffering(pool, "HAProxy buffers at most 16 KiB of a body"));
            let ports = model.udp.iter().map(|port| udp(port.listen, &port.app));
            let left_out = forgeable.iter().map(|route| udp(route.listen.get(), route.pool.app.as_str()));
            ports.chain(left_out).chain(bodies).chain(of_rules(model, haproxy_rule)).collect()
        }
        TemplateSource::NginxStream => {
            let headers = model.tcp.iter().filter_map(|port| proxy_protocol(model, port));
            headers.chain(model.tcp.iter().filter_map(tls_with_sni_routes)).chain(backups(model, false)).collect()
        }
        TemplateSource::Nginx => {
            let http2 = model.all_pools().filter(|pool| HTTP2_PROTOCOLS.contains(&pool.protocol));
            backups(model, true).chain(http2.flat_map(nginx_http2)).chain(of_rules(model, nginx_rule)).collect()
        }
        TemplateSource::File(_) => Vec::new(),
    }
}

/// Returns the ways in which a template can lose data or sessions, or responds differently from the built-in proxy,
/// even though it applies all settings.
pub fn caveats(source: &TemplateSource) -> &'static [&'static str] {
    const HASH: &str = "with the policy hash, nginx moves clients to other machines when a port changes: give applications \
        with sticky sessions a fixed port; for the policy cookie, nginx uses hash";
    const TIMEOUT: &str = "response-timeout also limits the pauses inside a response: give event streams a rule with a \
        longer one";
    const MAJORITY: &str = "while backends disagree, headers and response-timeout are those of most backends, and backends \
        with the rarer strip-path get no requests";
    const DOTS: &str =
        "with strip-path, each path with a .. segment gets 400, also one that stays inside the application";

    match source {
        TemplateSource::Haproxy => &[
            "HAProxy passes on a chunked upload without a Content-Length, and some applications, such as Django, read it as \
             empty: for those, use lb.mode = \"proxy\" or the template nginx",
            "HAProxy forgets the counters of rate and of wrong passwords at each reload, and verifies passwords in the \
             threads that serve requests: keep the bcrypt cost at 10 or less",
            TIMEOUT,
            DOTS,
            MAJORITY,
        ],
        TemplateSource::Nginx => &[
            HASH,
            "with users, nginx verifies the password of each request in its workers, and does not limit wrong ones: set a \
             rate alongside users",
            "nginx responds with 413 for max-body before it checks canonical, clients, rate and users, and adds the final slash \
             for strip-path before rate and users",
            TIMEOUT,
            DOTS,
            MAJORITY,
        ],
        TemplateSource::NginxStream => &[HASH],
        TemplateSource::File(_) => &[],
    }
}

/// Calls `warnings` for each path rule of each pool, and returns the results without duplicates.
fn of_rules(model: &Model, warnings: fn(&PoolModel, &RuleModel) -> Vec<Failure>) -> BTreeSet<Failure> {
    model.all_pools().flat_map(|pool| pool.settings.rules.iter().flat_map(move |rule| warnings(pool, rule))).collect()
}

fn haproxy_rule(pool: &PoolModel, rule: &RuleModel) -> Vec<Failure> {
    if rule.max_body == 0 {
        return Vec::new();
    }

    vec![Failure::new(
        format!(
            "max-body of application {} does not hold for chunked uploads: HAProxy limits only bodies with a Content-Length",
            pool.app
        ),
        "use lb.mode = \"proxy\" or the template nginx",
    )]
}

fn nginx_rule(pool: &PoolModel, rule: &RuleModel) -> Vec<Failure> {
    let app = &pool.app;
    let rate = rule.rate.iter().filter(|rate| rate.is_rounded).map(|rate| {
        Failure::new(
            format!(
                "rate of application {app} is rounded up to {}: nginx counts whole requests in a minute",
                rate.nginx
            ),
            "write it as N/m, or use lb.mode = \"proxy\"",
        )
    });

    let headers = rule.headers.iter().filter(|header| !header.fits_nginx).map(|header| {
        Failure::new(
            format!(
                "header {} of application {app} has no effect: nginx cannot change Server, Date or very long headers",
                header.name
            ),
            "use lb.mode = \"proxy\", or at most 46 bytes for names and 4000 for values",
        )
    });
    let mut warnings: Vec<Failure> = rate.chain(headers).collect();

    if rule.strip.is_some() && HTTP2_PROTOCOLS.contains(&pool.protocol) {
        warnings.push(Failure::new(
            format!("strip-path of application {app} decodes %2F: nginx rewrites paths for HTTP/2"),
            "use lb.mode = \"proxy\"",
        ));
    }
    warnings
}

/// Returns the warnings for an `h2c` or `h2` pool, for which nginx uses its module for gRPC.
fn nginx_http2(pool: &PoolModel) -> Vec<Failure> {
    let mut warnings = Vec::from_iter(buffering(pool, &format!("nginx cannot buffer bodies for {}", pool.protocol)));
    if pool.settings.connection_bandwidth > 0 {
        warnings.push(ignored_key(&TemplateSource::Nginx, &pool.app, "connection-bandwidth"));
    }
    warnings
}

/// Returns a warning that `app` is not served, if one of the `missing` settings is required. These are the
/// application's settings that the template does not implement.
fn closed(source: &TemplateSource, app: &AppName, missing: &BTreeSet<AppKey>) -> Option<Failure> {
    Some(missing_required_keys(source, missing)?.context(format!("application {app} is not served")))
}

/// Returns a message about the settings in `missing` without which an application must not be served, or `None` if all
/// are optional.
pub(crate) fn missing_required_keys(source: &TemplateSource, missing: &BTreeSet<AppKey>) -> Option<Failure> {
    let required: Vec<String> =
        missing.iter().filter(|key| key.is_required).map(|key| format!("`{}`", key.name)).collect();
    (!required.is_empty())
        .then(|| Failure::new(format!("the template does not apply {}", required.join(", ")), suggested_fix(source)))
}

/// Returns the warning for an optional `key` of `app` that the template does not apply.
fn ignored_key(source: &TemplateSource, app: impl std::fmt::Display, key: &str) -> Failure {
    if key == COOKIE.name {
        return Failure::new(
            format!(
                "application {app} gets no cookie for its sticky sessions: the template uses the policy hash instead"
            ),
            "set policy = \"hash\", or use lb.mode = \"proxy\" or the template haproxy",
        );
    }

    if ["exact", "extensions", "methods"].contains(&key) {
        return Failure::new(
            format!("rules of application {app} with `{key}` are left out: the template does not apply it"),
            suggested_fix(source),
        );
    }

    let fix = match key {
        // scrimp cannot close the connections itself, because nginx or HAProxy holds them.
        "drain-grace" => "set worker_shutdown_timeout in nginx or hard-stop-after in HAProxy",
        _ => suggested_fix(source),
    };
    Failure::new(format!("the setting `{key}` of application {app} has no effect: the template does not apply it"), fix)
}

/// Returns the general suggested fix for a setting that the template does not implement.
fn suggested_fix(source: &TemplateSource) -> &'static str {
    match source {
        TemplateSource::File(_) => {
            "use lb.mode = \"proxy\", or extend your template as nginx.md says, and only then its `applies:`"
        }
        _ => "use lb.mode = \"proxy\", or remove the setting and write your own lines in the file of nginx or HAProxy",
    }
}

fn udp(listen: u16, app: &str) -> Failure {
    Failure::new(
        format!("UDP port {listen} of application {app} is not served: HAProxy cannot forward UDP"),
        "run a second balancer with lb.mode = \"proxy\" or with the template nginx-stream",
    )
}

/// Returns a warning for each pool whose backups nginx cannot use: it supports backups only with `round-robin` and
/// `least-connections`. `is_http` selects the HTTP pools, or else the TCP and UDP pools.
fn backups(model: &Model, is_http: bool) -> impl Iterator<Item = Failure> {
    let pools = model.all_pools().filter(move |pool| (pool.transport == Transport::Http) == is_http);
    let pools = pools.filter(|pool| !["round-robin", "least-connections"].contains(&pool.policy));
    pools.filter(|pool| pool.backends.iter().any(|backend| backend.backup)).map(|pool| {
        Failure::new(
            format!(
                "nginx does not retry requests of application {} at backups (a larger `priority`) with the policy {}",
                pool.app, pool.policy
            ),
            "use round-robin or least-connections",
        )
    })
}

/// Returns a warning if the pool has `buffer-requests = true`. `reason` says why its bodies are not buffered.
fn buffering(pool: &PoolModel, reason: &str) -> Option<Failure> {
    (pool.settings.buffer_requests == Some(true)).then(|| {
        Failure::new(
            format!("buffer-requests of application {} does not hold: {reason}", pool.app),
            "use lb.mode = \"proxy\"",
        )
    })
}

/// Returns a warning if a TCP port has both TLS backends and routes by SNI. nginx can enable TLS towards backends only
/// for a whole port.
fn tls_with_sni_routes(port: &StreamPort) -> Option<Failure> {
    (port.protocol == Protocol::Tls.as_str() && !port.names.is_empty()).then(|| {
        Failure::new(
            format!(
                "application {} is not served: nginx cannot use TLS for only some backends of TCP port {}",
                port.app, port.listen
            ),
            "give the application a port of its own",
        )
    })
}

/// Returns a warning if nginx cannot send the PROXY protocol header that the backends of a TCP port expect. nginx sends
/// only version 1, and can enable it only for a whole port.
fn proxy_protocol(model: &Model, port: &StreamPort) -> Option<Failure> {
    let expects_header = |pool: &str| {
        let mut backends = model.all_pools().filter(|other| other.name == pool).flat_map(|pool| &pool.backends);
        backends.any(|backend| !backend.proxy_protocol.is_empty())
    };

    let is_shared = !port.names.is_empty();
    let is_expected = || {
        port.names.iter().any(|name| expects_header(&name.settings.access.pool))
            || expects_header(&port.settings.access.pool)
    };
    if is_shared && is_expected() {
        return Some(Failure::new(
            format!(
                "no application on TCP port {} gets a PROXY protocol header: nginx sends it to all or none",
                port.listen
            ),
            "give the application a port of its own",
        ));
    }

    (port.proxy_protocol == "v2").then(|| {
        Failure::new(
            format!(
                "application {} on TCP port {} expects version 2 of the PROXY protocol, and nginx sends version 1",
                port.app, port.listen
            ),
            "set proxy-protocol to \"v1\" if the application can read it",
        )
    })
}
