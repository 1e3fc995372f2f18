//! Translates Caddy's `reverse_proxy` handler: upstreams, transport, load balancing, health checks and headers.

use std::time::Duration;

use scrimp_model::app::{PolicyName, Protocol};
use scrimp_model::name::HTTP_PORT;

use super::{BY_ITSELF, advise, list};
use crate::backend::{Backend, OWN_COOKIE, SOCKET};
use crate::json::Json;
use crate::notes::UNKNOWN;
use crate::plan::{Plan, Setting};
use crate::site::{Health, Upstream};

const NO_LIMIT: &str = "this is not copied: scrimp has no such limit";

/// Longest path of a health check.
const HEALTH_PATH_BYTES_MAX: usize = 256;

/// Returns the backends of a `reverse_proxy` and their settings. Returns `None`, and adds a note, if scrimp can use
/// none of them.
pub(super) fn upstream(handler: &Json, plan: &mut Plan) -> Option<Upstream> {
    let mut upstream = Upstream::new(Protocol::Http);
    for (key, value) in handler.entries() {
        match key.as_str() {
            "handler" | "upstreams" | "headers" => {}
            "transport" => upstream.protocol = transport(value, plan)?,
            "health_checks" => health(value, &mut upstream, plan),
            "flush_interval" | "request_buffers" | "response_buffers" | "stream_close_delay" | "trusted_proxies"
            | "verbose_logs" => plan.notes.skip(key, BY_ITSELF),
            "stream_timeout" => advise(plan, value, NO_LIMIT),
            "load_balancing" => {}
            "dynamic_upstreams" => {
                list(plan, value, "scrimp takes lists from files and programs: see service-discovery.md");
            }
            _ => list(plan, value, UNKNOWN),
        }
    }

    let weights = handler.get("load_balancing").map(|balancing| self::balancing(balancing, &mut upstream, plan));
    let weights = weights.unwrap_or_default();

    let members = handler.get("upstreams").map_or_default(Json::elements);
    if let [only] = members
        && let Some(path) = only.text_of("dial").and_then(|dial| dial.strip_prefix("unix/"))
        && let Some(socket) = upstream.clone().at_socket(path)
    {
        advise(plan, handler, SOCKET);
        return Some(socket);
    }

    for (at, member) in members.iter().enumerate() {
        if member.get("max_requests").is_some() {
            list(plan, member, "set `connections` in the [[app]]: it limits the open requests of each backend");
        }
        member.note_unknown_keys(&["dial", "max_requests"], &mut plan.notes);

        // Leave out a backend with weight 0, because Caddy does not use it.
        let weight = weights.get(at).copied().unwrap_or(1);
        let dial = member.text_of("dial").unwrap_or_default();
        if let Some(backend) = Backend::read(&member.position, dial, HTTP_PORT, weight, &mut plan.notes)
            && weight > 0
        {
            upstream.backends.push(backend);
        }
    }

    if upstream.backends.is_empty() {
        list(plan, handler, "no address of a backend is left for this: add an [[app]] yourself, see settings.md");
        return None;
    }
    Some(upstream)
}

/// Translates a `transport`, and returns the protocol of the backends. Returns `None`, and adds a note, unless it is
/// HTTP.
fn transport(transport: &Json, plan: &mut Plan) -> Option<Protocol> {
    if transport.text_of("protocol") != Some("http") {
        list(plan, transport, crate::notes::ONLY_HTTP);
        return None;
    }

    let mut protocol = Protocol::Http;
    for (key, value) in transport.entries() {
        match key.as_str() {
            // Skip the timeout for responses here: `handlers.rs` translates it into `response-timeout`.
            "protocol" | "response_header_timeout" => {}
            "read_timeout" if transport.get("response_header_timeout").is_none() => {}
            "read_timeout" | "write_timeout" => advise(plan, value, NO_LIMIT),
            "max_conns_per_host" => {
                list(plan, value, "set `connections` in the [[app]]: it limits the open requests of each backend");
            }
            "versions" if value.texts().any(|version| version == "h2c") => protocol = Protocol::H2c,
            "dial_timeout" => plan.set_time(&value.position, &value.path, "connect", value.duration(), true),
            "tls" => {
                let is_h2 = super::texts_of(transport, "versions") == ["2"];
                protocol = if is_h2 { Protocol::H2 } else { Protocol::Https };
                backend_tls(value, plan);
            }
            "versions"
            | "keep_alive"
            | "compression"
            | "read_buffer_size"
            | "write_buffer_size"
            | "dial_fallback_delay"
            | "expect_continue_timeout" => {
                plan.notes.skip(key, BY_ITSELF);
            }
            _ => list(plan, value, UNKNOWN),
        }
    }
    Some(protocol)
}

fn backend_tls(tls: &Json, plan: &mut Plan) {
    let is_insecure = tls.text_of("insecure_skip_verify") == Some("true");
    let verify = Setting::Text(if is_insecure { "off" } else { "on" }.to_owned());
    plan.set(&tls.position, &tls.path, "lb.backend-tls", "verify", verify);

    for (key, value) in tls.entries() {
        match key.as_str() {
            "insecure_skip_verify" => {}
            "server_name" if value.text().parse::<scrimp_model::name::Hostname>().is_ok() => {
                let name = Setting::Text(value.text().to_owned());
                plan.set(&value.position, &value.path, "lb.backend-tls", "server-name", name);
            }
            _ => list(plan, value, "see lb.backend-tls in tls.md"),
        }
    }
}

/// Sets the load balancing policy, and returns the weights of the backends.
fn balancing(balancing: &Json, upstream: &mut Upstream, plan: &mut Plan) -> Vec<u32> {
    let known = ["selection_policy", "retries", "try_duration", "try_interval", "retry_match"];
    balancing.note_unknown_keys(&known, &mut plan.notes);

    let Some(policy) = balancing.get("selection_policy") else { return Vec::new() };
    policy.note_unknown_keys(&["policy", "weights", "choose", "name"], &mut plan.notes);

    upstream.policy = match policy.text_of("policy").unwrap_or_default() {
        "random" => Some(PolicyName::Random),
        "least_conn" => Some(PolicyName::LeastConnections),
        "random_choose" => Some(PolicyName::TwoChoices),
        "ip_hash" | "client_ip_hash" => Some(PolicyName::Hash),
        "round_robin" | "weighted_round_robin" => Some(PolicyName::RoundRobin),
        "cookie" => {
            advise(plan, policy, OWN_COOKIE);
            Some(PolicyName::Cookie)
        }
        "header" | "query" | "uri_hash" => {
            let message = "scrimp hashes only the client's address: that is policy = \"hash\"";
            list(plan, policy, message);
            Some(PolicyName::Hash)
        }
        "first" => {
            let message = "all of these serve: to make backups, add \",priority=1\", \",priority=2\" and so on to the \
                later ones in `backends`";
            list(plan, policy, message);
            None
        }
        _ => {
            list(plan, policy, UNKNOWN);
            None
        }
    };

    let weights = policy.get("weights").map(Json::texts).into_iter().flatten();
    weights.map(|weight| weight.parse().unwrap_or(1)).collect()
}

/// Translates `active`, the settings of Caddy's active health check. Returns `None` if they have no path that scrimp
/// accepts.
fn active_check(active: &[(String, Json)]) -> Option<Health> {
    const INTERVAL_MIN: Duration = Duration::from_millis(100);
    const INTERVAL_MAX: Duration = Duration::from_secs(3600);

    let text = |key: &str| active.iter().find_map(|(name, value)| (name == key).then(|| value.text()));
    let is_valid = |path: &&str| {
        path.starts_with('/')
            && path.len() <= HEALTH_PATH_BYTES_MAX
            && path.bytes().all(|b| b.is_ascii_graphic() && b != b'#')
    };
    let path = text("uri").or_else(|| text("path")).filter(is_valid)?;

    let interval = text("interval").and_then(|nanos| nanos.parse().ok()).map(Duration::from_nanos);
    let interval = interval.map(|time| time.clamp(INTERVAL_MIN, INTERVAL_MAX));
    let status = text("expect_status").and_then(|status| match status.parse::<u16>().ok()? {
        class @ 2..=5 => Some(format!("{class}00-{class}99")),
        status => (200..600).contains(&status).then(|| status.to_string()),
    });
    let port = text("port").and_then(|port| port.parse().ok());
    Some(Health { path: path.to_owned(), interval, port, status })
}

/// Sets the health check of `upstream`, and reports the settings of `health_checks` that scrimp does not have.
fn health(checks: &Json, upstream: &mut Upstream, plan: &mut Plan) {
    let active = checks.get("active").map_or_default(Json::entries);
    if let Some(health) = active_check(active) {
        upstream.health = Some(health);
    }

    for (key, value) in active {
        match key.as_str() {
            "uri" | "path" | "interval" => {}
            "port" if upstream.health.as_ref().is_some_and(|health| health.port.is_some()) => {}
            "expect_status" if upstream.health.as_ref().is_some_and(|health| health.status.is_some()) => {}
            "timeout" => {
                advise(plan, value, "this is not copied: see `health` in settings.md for the timeout of a check");
            }
            "passes" | "fails" | "follow_redirects" => plan.notes.skip(key, BY_ITSELF),
            _ => list(plan, value, "scrimp's health check is a GET request for a path, and looks only at the status"),
        }
    }

    checks.note_unknown_keys(&["active", "passive"], &mut plan.notes);
    if let Some(passive) = checks.get("passive") {
        let known = ["fail_duration", "max_fails", "unhealthy_latency", "unhealthy_request_count", "unhealthy_status"];
        passive.note_unknown_keys(&known, &mut plan.notes);
        plan.notes.skip("health_checks.passive", BY_ITSELF);
    }
}
