//! Finds the settings of a Caddy server that may refuse requests: all that are not known to be harmless.

use scrimp_model::name::DomainPattern;

use crate::json::Json;

/// The keys of a server that are known to refuse no request.
const SERVER: &str = "automatic_https client_ip_headers enable_full_duplex errors idle_timeout keepalive_count \
    keepalive_idle keepalive_interval listen listen_protocols listener_wrappers logs max_header_bytes metrics \
    named_routes protocols read_header_timeout read_timeout routes strict_sni_host tls_connection_policies \
    trusted_proxies trusted_proxies_strict write_timeout";

/// The keys of a TLS connection policy that are known to refuse no request.
const POLICY: &str = "alpn certificate_selection cipher_suites curves default_sni fallback_sni match protocol_max \
    protocol_min";

/// Returns the values of an object whose keys are not in `harmless`, a list separated by spaces.
pub(super) fn others<'j>(table: &'j Json, harmless: &'static str) -> impl Iterator<Item = &'j Json> {
    let is_other = move |key: &str| !harmless.split_whitespace().any(|known| known == key);
    table.entries().iter().filter(move |(key, _)| is_other(key)).map(|(_, value)| value)
}

/// Returns a setting of `server` that may refuse requests for `domains` before any route runs, such as client
/// certificates (mTLS). `None` if there is no such setting.
pub(super) fn of_server<'j>(server: &'j Json, domains: &[DomainPattern]) -> Option<&'j Json> {
    let elements = |key: &str| server.get(key).map_or_default(Json::elements);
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
        let applies =
            matchers.and_then(|matchers| matchers.get("sni")).is_none_or(|names| names.texts().any(may_be_mine));
        if applies {
            lines.extend(others(policy, POLICY));
            lines.extend(matchers.into_iter().flat_map(|matchers| others(matchers, "sni")));
        }
    }

    lines.first().copied()
}
