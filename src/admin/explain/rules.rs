//! Describes, for `scrimp explain`, how an application's settings affect a request for one URL, in the order in which
//! the proxy applies them.

use std::time::Duration;

use scrimp_model::app::{Case, FixedHeader, LoginServer, Place, RateLimit, RuleTable, without_ignored_parameters};
use scrimp_model::path::RequestPath;
use scrimp_pools::pool::{Pool, Pools};

use super::Target;

/// Returns a sentence for each setting that applies to a request for `target`. `path` is the target's path as the proxy
/// routes it. The first sentence is `next_backend`, unless a rule responds before the request reaches a backend.
pub(super) fn notes(
    pools: &Pools,
    pool: &Pool,
    rules: &RuleTable,
    method: &str,
    target: &Target,
    path: &str,
    next_backend: String,
) -> Vec<String> {
    let cached_target = without_ignored_parameters(path.as_bytes(), &pool.settings.cache_ignore);
    let has_ignored_parameters = cached_target.len() < path.len();

    let path = &RequestPath::read(path);
    let found = rules.find(method, path, false);
    let guard = found.guard;
    let values = found.values;
    let for_backend = values.of_backend(None);

    let mut notes = Vec::new();
    if !std::ptr::eq(values, &raw const rules.base) {
        notes.push(format!("the rule for {}{} applies", values.path, conditions(&values.case)));
    }

    // Go through the settings in the proxy's order until one of them responds to the request itself, such as a
    // redirect. `early_response` gets that setting's name and a description of its effect.
    let mut add = |key: &str, text: String| notes.push(format!("the setting `{key}` {text}"));
    let redirect = |key, location: &str| Some((key, format!("sends clients to {location}")));
    let early_response = 'steps: {
        if let Some(host) = rules.canonical.as_ref().filter(|host| host.as_str() != target.host) {
            break 'steps redirect("canonical", host.as_str());
        }

        if let Some(clients) = &guard.clients {
            add("clients", format!("admits: {clients}; others get 403"));
        }
        if let Some(RateLimit { rate, burst, .. }) = &values.rate {
            add("rate", format!("allows each client {rate} at each balancer, and {burst} at once; more get 429"));
        }
        if let Some(users) = &guard.users {
            add("users", format!("asks for the password of: {users}; others get 401"));
        }
        if let Some(server) = &guard.auth {
            add("auth", login(pools, server));
        }

        if rules.hides(path) {
            break 'steps Some(("dotfiles", "responds with 404".to_owned()));
        }
        if let Some(response) = found.respond() {
            break 'steps Some(("respond", format!("responds with {}", response.status())));
        }
        if let Some(location) = values.redirect(path) {
            break 'steps redirect("redirect", &location);
        }

        if let Some(bytes) = values.max_body {
            add("max-body", format!("allows {}; larger bodies get 413", size(bytes.get())));
        }
        if let Some(time) = values.cache {
            let needs_login = guard.users.is_some() || guard.auth.is_some();
            add("cache", cache(time, method, needs_login));

            let may_be_anonymous = !needs_login && matches!(method, "GET" | "HEAD");
            if may_be_anonymous && has_ignored_parameters {
                let cached_target = String::from_utf8_lossy(&cached_target);
                add("cache-ignore", format!("shortens an anonymous request to {cached_target}"));
            }
        }

        if rules.strip_path
            && let Some(rest) = path.rest(&rules.prefix)
        {
            if rest.is_empty() && matches!(method, "GET" | "HEAD") {
                let query = path.query().map_or_default(|query| format!("?{query}"));
                break 'steps redirect("strip-path", &format!("{}/{query}", rules.prefix));
            }
            let rest = rest.trim_start_matches('/');
            add("strip-path", format!("removes {}, so a backend gets /{rest}", rules.prefix));
        }

        for header in for_backend.request_headers.as_slice() {
            add("request-headers", header_change(header, false));
        }
        if let Some(timeout) = for_backend.timeout {
            add("response-timeout", format!("gives a backend {}", humantime::format_duration(timeout)));
        }
        None
    };

    if let Some((key, effect)) = &early_response {
        add(key, format!("{effect}, so no backend gets this request"));
    }
    for header in for_backend.headers.as_slice() {
        if !header.is_added() || !header.value().is_empty() {
            add("headers", header_change(header, true));
        }
    }

    if early_response.is_none() {
        notes.insert(0, next_backend);
    }
    if !rules.differences.is_empty() {
        notes.push(format!("the backends of this route differ in {}", rules.differences.join(", ")));
    }
    notes
}

fn cache(time: Duration, method: &str, needs_login: bool) -> String {
    if needs_login {
        "does not apply, because the path needs a login".to_owned()
    } else if !matches!(method, "GET" | "HEAD") {
        "applies only to GET and HEAD".to_owned()
    } else {
        let time = humantime::format_duration(time);
        format!(
            "serves anonymous requests from the cache for up to {time}, and longer in an outage; see the header Cache-Status"
        )
    }
}

/// Describes which requests a rule matches, as a suffix such as ` (methods GET, HEAD)`. Empty if it matches all
/// requests.
fn conditions(Case { place, spelling, extensions, methods }: &Case) -> String {
    let place = match place {
        Place::Any => None,
        Place::Bare => Some("without a last slash".to_owned()),
        Place::Slash => Some("with a last slash".to_owned()),
        Place::Written(path) => Some(format!("exactly {path}")),
    };

    let spelling = spelling.as_ref().map(|path| format!("spelled {path}"));
    let lists = [("extensions", extensions), ("methods", methods)].into_iter().filter(|(_, list)| !list.is_empty());
    let parts: Vec<String> = place
        .into_iter()
        .chain(spelling)
        .chain(lists.map(|(key, list)| format!("{key} {}", list.join(", "))))
        .collect();
    if parts.is_empty() { String::new() } else { format!(" ({})", parts.join("; ")) }
}

/// Describes the login server and its state.
fn login(pools: &Pools, server: &LoginServer) -> String {
    let LoginServer::At(domain) = server else {
        return "specifies different login servers on equally many backends, so all requests get 503".to_owned();
    };

    let state = match pools.login_server(domain) {
        None => "which no application offers, so all requests get 503".to_owned(),
        Some(pool) => match pool.all_backends().filter(|backend| backend.settings.auth_path.is_some()).count() {
            0 => format!("the application {}, which has no ready backend, so all requests get 503", pool.app),
            1 => format!("the application {} with 1 ready backend", pool.app),
            count => format!("the application {} with {count} ready backends", pool.app),
        },
    };
    format!("asks the login server {domain}, {state}")
}

/// Describes how a setting changes a header. Pass `false` as `shows_value` for a request header, whose value may be a
/// secret.
fn header_change(header: &FixedHeader, shows_value: bool) -> String {
    let verb = if header.is_added() { "adds" } else { "sets" };
    match header.value() {
        "" => format!("removes {}", header.name()),
        value if shows_value => format!("{verb} {}: {value}", header.name()),
        _ => format!("{verb} {}", header.name()),
    }
}

/// Formats a number of bytes exactly, as a configuration would have it: `25MB`, `1MiB`.
fn size(bytes: u64) -> String {
    const UNITS: [(u64, &str); 6] =
        [(1 << 30, "GiB"), (1_000_000_000, "GB"), (1 << 20, "MiB"), (1_000_000, "MB"), (1 << 10, "KiB"), (1000, "KB")];

    let (unit, name) = UNITS.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)).unwrap_or((1, "B"));
    format!("{}{name}", bytes / unit)
}
