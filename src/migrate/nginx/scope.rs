//! Inheritance of nginx directives from `http` to `server` to `location`, and the tables of directives that are
//! unneeded or unsupported.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;

use super::parse::Directive;
use crate::notes::{SourceLine, UNKNOWN, UPLOAD_LIMIT};
use crate::plan::{Plan, Setting};

/// The inherited directives of a block.
#[derive(Debug, Clone, Default)]
pub(super) struct Scope {
    pub(super) compress: bool,
    /// Whether `proxy_request_buffering` is off.
    pub(super) streams_requests: bool,
    /// The value of `proxy_set_header Host`.
    host: Option<String>,
    /// The access control directives in effect, by their kind.
    guards: BTreeMap<&'static str, (SourceLine, String)>,
    /// Whether the certificates of backends are verified.
    pub(super) verifies: bool,
}

/// Directives that scrimp does not need, grouped by reason.
const UNNEEDED: &[(&str, &[&str])] = &[
    (
        "scrimp does this by itself",
        &[
            "worker_processes",
            "worker_rlimit_nofile",
            "worker_connections",
            "worker_cpu_affinity",
            "worker_priority",
            "worker_shutdown_timeout",
            "multi_accept",
            "accept_mutex",
            "use",
            "pcre_jit",
            "thread_pool",
            "sendfile",
            "tcp_nopush",
            "tcp_nodelay",
            "aio",
            "directio",
            "http2",
            "http2_max_concurrent_streams",
            "keepalive",
            "keepalive_requests",
            "keepalive_time",
            "keepalive_disable",
            "reset_timedout_connection",
            "lingering_close",
            "lingering_time",
            "lingering_timeout",
            "proxy_http_version",
            "proxy_buffering",
            "proxy_buffer_size",
            "proxy_buffers",
            "proxy_busy_buffers_size",
            "proxy_max_temp_file_size",
            "proxy_temp_file_write_size",
            "proxy_temp_path",
            "proxy_socket_keepalive",
            "proxy_next_upstream",
            "proxy_next_upstream_timeout",
            "proxy_next_upstream_tries",
            "client_body_buffer_size",
            "client_header_buffer_size",
            "client_body_temp_path",
            "client_body_in_file_only",
            "client_body_in_single_buffer",
            "types_hash_max_size",
            "types_hash_bucket_size",
            "server_names_hash_bucket_size",
            "server_names_hash_max_size",
            "variables_hash_max_size",
            "variables_hash_bucket_size",
            "proxy_headers_hash_max_size",
            "proxy_headers_hash_bucket_size",
            "map_hash_bucket_size",
            "map_hash_max_size",
            "http2_recv_buffer_size",
            "preread_buffer_size",
            "preread_timeout",
            "request_pool_size",
            "connection_pool_size",
            "output_buffers",
            "postpone_output",
            "http2_chunk_size",
            "zone",
            "open_file_cache",
            "open_file_cache_valid",
            "open_file_cache_min_uses",
            "open_file_cache_errors",
        ],
    ),
    (
        "scrimp's own program, user and log have their settings in its systemd unit",
        &[
            "user",
            "pid",
            "daemon",
            "master_process",
            "error_log",
            "load_module",
            "env",
            "lock_file",
            "working_directory",
            "debug_connection",
            "worker_aio_requests",
            "log_not_found",
            "log_subrequest",
            "ssl_engine",
        ],
    ),
    (
        "scrimp uses TLS 1.2 and 1.3 with the ciphers that Mozilla recommends",
        &[
            "ssl_protocols",
            "ssl_ciphers",
            "ssl_prefer_server_ciphers",
            "ssl_session_cache",
            "ssl_session_timeout",
            "ssl_session_tickets",
            "ssl_session_ticket_key",
            "ssl_dhparam",
            "ssl_ecdh_curve",
            "ssl_buffer_size",
            "ssl_conf_command",
            "ssl_stapling",
            "ssl_stapling_verify",
            "ssl_trusted_certificate",
            "ssl_early_data",
            "proxy_ssl_protocols",
            "proxy_ssl_ciphers",
            "proxy_ssl_session_reuse",
            "proxy_ssl_server_name",
        ],
    ),
    (
        "scrimp chooses itself which responses it compresses, and how",
        &[
            "gzip_types",
            "gzip_comp_level",
            "gzip_vary",
            "gzip_proxied",
            "gzip_min_length",
            "gzip_buffers",
            "gzip_http_version",
            "gzip_disable",
            "gzip_static",
            "gunzip",
        ],
    ),
    (
        "only for files, and each location with files is listed",
        &[
            "root",
            "alias",
            "index",
            "types",
            "default_type",
            "charset_types",
            "autoindex",
            "etag",
            "if_modified_since",
            "max_ranges",
            "disable_symlinks",
            "server_tokens",
            "absolute_redirect",
            "port_in_redirect",
            "server_name_in_redirect",
            "merge_slashes",
            "recursive_error_pages",
            "override_charset",
            "try_files",
            "msie_padding",
            "msie_refresh",
            "chunked_transfer_encoding",
        ],
    ),
    (
        "a definition; the lines that use it are listed",
        &[
            "map",
            "geo",
            "log_format",
            "limit_req_zone",
            "limit_conn_zone",
            "limit_req_status",
            "limit_conn_status",
            "limit_req_log_level",
            "limit_conn_log_level",
            "split_clients",
            "proxy_cache_path",
            "set",
            "set_random",
            "resolver",
            "resolver_timeout",
            "upstream",
            "fastcgi_param",
            "fastcgi_index",
            "fastcgi_split_path_info",
            "fastcgi_cache_path",
            "include",
            "auth_basic_user_file",
            "proxy_cache_key",
            "proxy_cache_valid",
            "proxy_cache_lock",
            "proxy_cache_use_stale",
            "proxy_cache_bypass",
            "proxy_no_cache",
            "proxy_cache_methods",
            "proxy_cache_revalidate",
            "proxy_cache_background_update",
            "proxy_cache_min_uses",
            "proxy_cache_lock_timeout",
            "real_ip_recursive",
            "ssl_client_certificate",
            "ssl_verify_depth",
            "ssl_crl",
            "auth_request_set",
            "rewrite_log",
            "uninitialized_variable_warn",
        ],
    ),
];

/// Unsupported directives, grouped by remedy.
const LISTED: &[(&str, &[&str])] = &[
    (
        "scrimp has no cache: the application gets all requests. If it needs a cache, put that in front of it",
        &["proxy_cache", "fastcgi_cache", "proxy_store"],
    ),
    (
        "scrimp does not limit how often clients ask: `connections` in the [[app]] limits the open requests of each backend",
        &["limit_req", "limit_conn"],
    ),
    (
        "scrimp changes no responses: let the application do this",
        &[
            "sub_filter",
            "sub_filter_once",
            "sub_filter_types",
            "proxy_hide_header",
            "proxy_pass_header",
            "proxy_cookie_path",
            "proxy_cookie_domain",
            "proxy_cookie_flags",
            "proxy_ignore_headers",
            "more_set_headers",
            "more_clear_headers",
            "add_trailer",
            "add_before_body",
            "add_after_body",
            "ssi",
            "userid",
            "proxy_force_ranges",
            "charset",
            "expires",
        ],
    ),
    (
        "scrimp shows a page of your own if an application cannot answer: set lb.error-page to its file",
        &["error_page", "proxy_intercept_errors"],
    ),
    (
        "scrimp passes each request on once, and unchanged: let the application do this",
        &["mirror", "proxy_method", "proxy_set_body", "proxy_pass_request_body", "proxy_pass_request_headers"],
    ),
    ("scrimp does not change paths: let the application serve the path that clients see", &["rewrite"]),
    (
        "write the port on which the old server answered this into your monitoring anew: scrimp has /metrics on its admin \
      address, see operations.md",
        &["stub_status"],
    ),
    (
        "set `connection-bandwidth` in the [[app]]: it limits the bytes per second of each connection",
        &["limit_rate", "limit_rate_after", "proxy_limit_rate"],
    ),
];

/// Request headers that scrimp sets itself, with the equivalent values in nginx.
const SAME_HEADERS: &[(&str, &[&str])] = &[
    ("host", &["$host", "$http_host", "$host:$server_port"]),
    ("x-real-ip", &["$remote_addr", "$realip_remote_addr"]),
    ("x-forwarded-for", &["$proxy_add_x_forwarded_for", "$remote_addr"]),
    ("x-forwarded-proto", &["$scheme", "$http_x_forwarded_proto"]),
    ("x-forwarded-host", &["$host", "$http_host"]),
    ("x-request-id", &["$request_id"]),
    ("upgrade", &["$http_upgrade"]),
    ("connection", &["", "upgrade", "Upgrade", "$connection_upgrade", "$http_connection", "keep-alive", "close"]),
    ("proxy", &[""]),
];

impl Scope {
    /// Returns the scope of a nested block. Translates all of its directives that `is_own` does not name.
    pub(super) fn enter(&self, block: &[Directive], plan: &mut Plan, is_own: impl Fn(&str) -> bool) -> Self {
        let mut scope = self.clone();
        let sets_fields = |directive: &Directive| matches!(&*directive.name, "proxy_set_header" | "grpc_set_header");
        if block.iter().any(sets_fields) {
            // A block with such a directive inherits none.
            scope.host = None;
        }
        if block.iter().any(|directive| matches!(&*directive.name, "allow" | "deny")) {
            // A block with such a rule inherits none.
            scope.guards.remove("deny");
        }
        for directive in block.iter().filter(|directive| !is_own(&directive.name)) {
            scope.apply(directive, plan);
        }
        scope
    }

    /// Handles an `if`. If it denies access, the locations in this scope are left out: they would be open to all
    /// clients.
    pub(super) fn condition(&mut self, directive: &Directive, plan: &mut Plan) {
        const HARMLESS: [&str; 4] = ["$http_user_agent", "$request_method", "$http_referer", "$host"];
        let refuses = directive.inner().iter().any(|one| one.name == "return" && one.arg(0).starts_with('4'));
        let (place, text) = (&directive.place, directive.text());
        if refuses && !HARMLESS.iter().any(|variable| text.contains(variable)) {
            self.guards.insert("if", (place.clone(), text));
        } else {
            plan.notes.list(place, &text, "scrimp has no conditions: let the application do this");
        }
    }

    /// Whether `proxy_set_header Host` is set. Without it, nginx sends the upstream's name.
    pub(super) fn passes_host(&self) -> bool {
        self.host.is_some()
    }

    /// Returns an access control directive that is in effect, with its file and line.
    pub(super) fn guard(&self) -> Option<&(SourceLine, String)> {
        self.guards.values().next()
    }

    fn apply(&mut self, directive: &Directive, plan: &mut Plan) {
        let (place, text, value) = (&directive.place, directive.text(), directive.arg(0));
        if let Some((kind, is_on)) = guard(directive) {
            if is_on {
                self.guards.insert(kind, (place.clone(), text));
            } else {
                self.guards.remove(kind);
            }
            return;
        }
        match directive.name.as_str() {
            "proxy_ssl_verify" | "grpc_ssl_verify" => self.verifies = value == "on",
            "set_real_ip_from" => trust(directive, plan),
            "allow" | "satisfy" => {}
            "proxy_request_buffering" => self.streams_requests = value == "off",
            "gzip" | "brotli" | "zstd" => self.compress = value == "on",
            "proxy_set_header" | "grpc_set_header" => self.request_header(directive, plan),
            "add_header" => response_header(directive, plan),
            "access_log" if value != "off" => {
                let message = "scrimp logs requests only if you ask for it: add [lb.request-log], see operations.md";
                plan.notes.list(place, &text, message);
            }
            "client_max_body_size" => plan.notes.list(place, &text, UPLOAD_LIMIT),
            "proxy_redirect" if matches!(value, "off" | "default") => plan.notes.skip(&text, UNNEEDED[0].0),
            "proxy_redirect" => plan.notes.list(place, &text, LISTED[2].0),
            "real_ip_header" if ["x-forwarded-for", "proxy_protocol"].contains(&&*value.to_ascii_lowercase()) => {}
            "real_ip_header" => {
                let message =
                    "scrimp takes the client's address only from X-Forwarded-For: let the proxy in front send that";
                plan.notes.list(place, &text, message);
            }
            _ if !global(directive, plan) => known(directive, plan),
            _ => {}
        }
    }

    fn request_header(&mut self, directive: &Directive, plan: &mut Plan) {
        let (name, value) = (directive.arg(0).to_ascii_lowercase(), directive.arg(1));
        let same = SAME_HEADERS.iter().find(|(known, _)| *known == name);
        let is_same = same.is_some_and(|(_, values)| values.contains(&value));
        if name == "host" {
            self.host = Some(value.to_owned());
        }
        let message = match (name.as_str(), is_same) {
            (_, true) => {
                return plan.notes.skip(&format!("{} {name}", directive.name), "scrimp sends this header itself");
            }
            ("host", false) => "applications get the Host that the client sent: let this one accept that",
            _ => {
                "scrimp adds only X-Forwarded-For, -Proto and -Host, X-Real-IP and X-Request-Id to requests: let the \
                  application do without this header"
            }
        };
        plan.notes.list(&directive.place, &directive.text(), message);
    }
}

/// Returns the kind of an access control directive, and whether it turns the restriction on or off. `allow` alone
/// restricts nothing, and `satisfy` only says how the others are combined.
pub(super) fn guard(directive: &Directive) -> Option<(&'static str, bool)> {
    const KINDS: [&str; 8] = [
        "auth_basic",
        "auth_request",
        "auth_jwt",
        "auth_digest",
        "auth_pam",
        "secure_link",
        "limit_except",
        "internal",
    ];
    let value = directive.arg(0);
    match directive.name.as_str() {
        "deny" => Some(("deny", true)),
        "ssl_verify_client" => Some(("ssl_verify_client", !matches!(value, "off" | "optional_no_ca"))),
        name => KINDS.into_iter().find(|kind| *kind == name).map(|kind| (kind, value != "off")),
    }
}

/// Translates the directives that belong to the whole balancer. Returns whether this is one of them.
pub(super) fn global(directive: &Directive, plan: &mut Plan) -> bool {
    let (place, text, value) = (&directive.place, directive.text(), directive.arg(0));
    let timeouts = [
        ("proxy_connect_timeout", "connect"),
        ("grpc_connect_timeout", "connect"),
        ("proxy_read_timeout", "response"),
        ("grpc_read_timeout", "response"),
        ("keepalive_timeout", "idle"),
        ("client_header_timeout", "header"),
        ("client_body_timeout", "body-progress"),
        ("send_timeout", "body-progress"),
        ("proxy_send_timeout", "body-progress"),
        ("grpc_send_timeout", "body-progress"),
    ];
    if let Some((_, key)) = timeouts.iter().find(|(name, _)| *name == directive.name) {
        plan.set_time(place, &text, key, duration(value));
        return true;
    }
    match directive.name.as_str() {
        "large_client_header_buffers" => {
            let line = size(directive.arg(1)).unwrap_or(8192);
            let all = line.saturating_mul(value.parse().unwrap_or(4));
            let clamp = |bytes: u64, least| Setting::Number(bytes.clamp(least, 1 << 20));
            plan.set(place, &text, "lb.limits", "header-bytes", clamp(all.max(line), 1024));
            plan.set(place, &text, "lb.limits", "target-bytes", clamp(line, 256));
        }
        "proxy_ssl_trusted_certificate" if value.starts_with('/') => {
            plan.set(place, &text, "lb.backend-tls", "ca", Setting::Text(value.to_owned()));
        }
        _ => return false,
    }
    true
}

/// Reports a directive as unneeded, unsupported or unknown, by the tables above.
pub(super) fn known(directive: &Directive, plan: &mut Plan) {
    let name = directive.name.as_str();
    let is_off = directive.args.first().is_some_and(|value| value == "off") && directive.args.len() == 1;
    let find = |table: &'static [(&'static str, &'static [&'static str])]| {
        table.iter().find(|(_, names)| names.contains(&name)).map(|(text, _)| *text)
    };
    match (find(UNNEEDED), find(LISTED)) {
        (Some(reason), _) => plan.notes.skip(name, reason),
        _ if is_off => plan.notes.skip(&directive.text(), "scrimp does not do this either"),
        (None, Some(remedy)) => plan.notes.list(&directive.place, &directive.text(), remedy),
        (None, None) => {
            plan.notes.list(&directive.place, &directive.text(), UNKNOWN);
        }
    }
}

/// Adds the network of a `set_real_ip_from` to `lb.trusted-proxies`.
fn trust(directive: &Directive, plan: &mut Plan) {
    let network = directive.arg(0);
    if network.parse::<IpNet>().is_err() && network.parse::<IpAddr>().is_err() {
        let message = "add the address of this proxy to lb.trusted-proxies yourself";
        return plan.notes.list(&directive.place, &directive.text(), message);
    }
    let table = plan.settings.entry("lb").or_default();
    let Setting::Texts(all) = table.entry("trusted-proxies").or_insert_with(|| Setting::Texts(Vec::new())) else {
        return;
    };
    if !all.iter().any(|known| known == network) {
        all.push(network.to_owned());
    }
}

fn response_header(directive: &Directive, plan: &mut Plan) {
    let (place, value) = (&directive.place, directive.arg(1));
    let is_plain = value.len() <= 256 && value.bytes().all(|b| b == b' ' || b.is_ascii_graphic());
    if directive.arg(0).eq_ignore_ascii_case("strict-transport-security") && value.starts_with("max-age=") && is_plain {
        plan.set(place, &directive.text(), "lb", "hsts", Setting::Text(value.to_owned()));
    } else {
        let message =
            "scrimp adds no headers to responses, except Strict-Transport-Security: let the application send it";
        plan.notes.list(place, &directive.text(), message);
    }
}

/// Parses a duration of nginx: `60`, `90s`, `1h 30m`.
pub(super) fn duration(text: &str) -> Option<Duration> {
    let mut total = Duration::ZERO;
    let mut rest = text.trim();
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        let number: u32 = rest[..digits].parse().ok()?;
        let after = &rest[digits..];
        let letters = after.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after.len());
        let unit = match &after[..letters] {
            "ms" => Duration::from_millis(1),
            "" | "s" => Duration::from_secs(1),
            "m" => Duration::from_secs(60),
            "h" => Duration::from_secs(3600),
            "d" => Duration::from_secs(86400),
            _ => return None,
        };
        total = total.checked_add(unit.checked_mul(number)?)?;
        rest = after[letters..].trim_start();
    }
    Some(total).filter(|_| !text.trim().is_empty())
}

/// Parses a size of nginx: `8192`, `8k`, `1m`.
fn size(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let (digits, factor) = match (lower.strip_suffix('k'), lower.strip_suffix('m')) {
        (Some(digits), _) => (digits, 1 << 10),
        (_, Some(digits)) => (digits, 1 << 20),
        _ => (lower.as_str(), 1),
    };
    digits.parse::<u64>().ok()?.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units() {
        let cases = [("60", 60_000), ("5ms", 5), ("1h 30m", 5_400_000), ("1m30s", 90_000), ("2d", 172_800_000)];
        for (text, millis) in cases {
            assert_eq!(duration(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "s", "1x", "-1", "99999999999"] {
            assert_eq!(duration(text), None, "{text}");
        }
    }

    #[test]
    fn each_directive_is_in_one_table() {
        let mut names: Vec<&str> =
            [UNNEEDED, LISTED].concat().iter().flat_map(|(_, names)| names.iter().copied()).collect();
        names.sort_unstable();
        let twice: Vec<_> = names.windows(2).filter(|pair| pair[0] == pair[1]).collect();
        assert!(twice.is_empty(), "{twice:?}");
    }
}
