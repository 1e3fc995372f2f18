//! Finds the settings of Caddy that may refuse requests: all that are not known to be harmless.

use scrimp_model::name::DomainPattern;

use super::matcher::PathRule;
use crate::json::Json;
use crate::protection::{Extent, Guard, LineId, is_harmless_answer, is_harmless_header, is_same_site};
use crate::site::Site;

/// The harmless keys of a server.
const SERVER: &str = "automatic_https client_ip_headers enable_full_duplex errors idle_timeout keepalive_count \
    keepalive_idle keepalive_interval listen listen_protocols listener_wrappers logs max_header_bytes metrics \
    named_routes protocols read_header_timeout read_timeout routes strict_sni_host tls_connection_policies \
    trusted_proxies trusted_proxies_strict write_timeout";
/// The harmless keys of a TLS connection policy.
const POLICY: &str = "alpn certificate_selection cipher_suites curves default_sni fallback_sni match protocol_max \
    protocol_min";
/// The harmless keys of `reverse_proxy`. `forward_auth` is one with `rewrite` and `handle_response`.
const PROXY: &str = "dynamic_upstreams flush_interval handler headers health_checks load_balancing request_buffers \
    response_buffers stream_close_delay stream_timeout transport trusted_proxies upstreams verbose_logs";

/// Returns the values of a table whose keys are not in `harmless`.
fn others<'j>(table: &'j Json, harmless: &'static str) -> impl Iterator<Item = &'j Json> {
    let is_other = move |key: &str| !harmless.split_whitespace().any(|known| known == key);
    table.entries().iter().filter(move |(key, _)| is_other(key)).map(|(_, value)| value)
}

fn guard(line: &Json, path: &PathRule) -> Guard {
    let extent = if path.is_exact { Extent::Exact } else { Extent::Prefix };
    Guard {
        position: line.position.clone(),
        setting: line.setting(),
        id: LineId::of(line),
        path: path.prefix.to_string(),
        extent,
    }
}

/// Records that a setting may refuse requests for these paths.
pub(super) fn protect(line: &Json, paths: &[PathRule], site: &mut Site) {
    site.guards.extend(paths.iter().map(|path| guard(line, path)));
}

/// Returns the guards that a server has before all routes of these hosts, such as client certificates (mTLS).
pub(super) fn of_server(server: &Json, domains: &[DomainPattern]) -> Vec<Guard> {
    let elements = |key: &str| server.get(key).map(Json::elements).unwrap_or_default();
    let mut lines: Vec<&Json> = others(server, SERVER).collect();
    let is_harmless = |wrapper: &&Json| match wrapper.text_of("wrapper") {
        Some("proxy_protocol") => others(wrapper, "wrapper timeout allow").next().is_none(),
        name => matches!(name, Some("tls" | "http_redirect")),
    };
    lines.extend(elements("listener_wrappers").iter().filter(|wrapper| !is_harmless(wrapper)));
    let may_be_mine = |name: &str| match name.parse::<DomainPattern>() {
        Ok(name) => domains.is_empty() || domains.iter().any(|domain| domain.covers(&name) || name.covers(domain)),
        Err(_) => true,
    };
    for policy in elements("tls_connection_policies") {
        let matchers = policy.get("match");
        if matchers.and_then(|all| all.get("sni")).is_none_or(|names| names.texts().any(may_be_mine)) {
            lines.extend(others(policy, POLICY).chain(matchers.into_iter().flat_map(|all| others(all, "sni"))));
        }
    }
    lines.into_iter().map(|line| guard(line, &PathRule::root())).collect()
}

/// Whether a handler is known to refuse no request for `paths`, in a site with these hosts. `is_partial` says whether it
/// gets only some of these requests.
pub(super) fn is_harmless(handler: &Json, paths: &[PathRule], is_partial: bool, domains: &[DomainPattern]) -> bool {
    match handler.text_of("handler").unwrap_or_default() {
        "subroute" | "encode" | "vars" | "map" | "tracing" | "log_append" | "push" | "templates" | "request_body"
        | "file_server" => true,
        "headers" => has_harmless_headers(handler),
        "rewrite" => others(handler, "handler strip_path_prefix").next().is_none(),
        "reverse_proxy" => {
            let upstreams = handler.get("upstreams").map(Json::elements).unwrap_or_default();
            // A `map` can choose another backend for strangers.
            let is_variable = upstreams.iter().filter_map(|one| one.text_of("dial")).any(|dial| dial.contains('{'));
            let has_other_keys = others(handler, PROXY).next().is_some();
            !is_variable && !has_other_keys && handler.get("headers").is_none_or(has_harmless_headers)
        }
        "static_response" => {
            let location =
                handler.get("headers").and_then(|all| all.get("Location")?.texts().next()).unwrap_or_default();
            let host = location.strip_prefix("https://").and_then(|rest| rest.strip_suffix("{http.request.uri}"));
            let is_own = host.is_some_and(|host| host == "{http.request.host}" || is_same_site(host, domains));
            let is_public =
                |path: &PathRule| is_harmless_answer(path.prefix.as_str(), path.is_exact, status(handler), location);
            paths.iter().all(is_public) || (is_own && !is_partial && paths == [PathRule::root()])
        }
        _ => false,
    }
}

/// Returns the status of a `static_response`. One that aborts the connection has 444, as in nginx.
pub(super) fn status(handler: &Json) -> &str {
    if handler.text_of("abort") == Some("true") { "444" } else { handler.text_of("status_code").unwrap_or("200") }
}

/// Whether the changes in `request` (`set`, `add`, `replace` and `delete`) concern only harmless headers.
fn has_harmless_headers(headers: &Json) -> bool {
    let changes = headers.get("request").map(Json::entries).unwrap_or_default();
    changes.iter().all(|(_, change)| {
        change.texts().chain(change.entries().iter().map(|(name, _)| name.as_str())).all(is_harmless_header)
    })
}
