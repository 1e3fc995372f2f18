//! Inheritance of nginx directives from `http` to `server` to `location`.

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;

use super::directives::{self, BY_ITSELF, NO_CHANGES};
use super::keys::{Definitions, Values};
use super::parse::Directive;
use crate::keys::Keys;
use crate::plan::{Plan, Setting};
use crate::site::Site;

/// The inherited directives of a block.
#[derive(Clone)]
pub(super) struct Scope<'a> {
    pub(super) definitions: &'a Definitions<'a>,
    /// The nesting depth of the nginx block. It is 1 in `http`.
    depth: usize,
    pub(super) values: Values,
    /// The nginx directives that the translation must treat as access control, because they are not known to be harmless.
    pub(super) unknown: Vec<&'a Directive>,
    /// The `root` or `alias` directive in effect. An `alias` is paired with the path of its `location`, and a `root`
    /// with an empty path.
    pub(super) root: Option<(&'a Directive, &'a str)>,
    /// The site's own `types` block. The standard one in `mime.types` does not count.
    pub(super) types: Option<&'a Directive>,
    pub(super) default_type: Option<&'a Directive>,
    pub(super) index: Option<&'a Directive>,
    pub(super) is_internal: bool,
    /// An `error_page` that leads to a named location, which may pass the request to a backend.
    pub(super) named_error_page: Option<&'a Directive>,
    /// The `proxy_set_header` and `grpc_set_header` directives.
    request_headers: Vec<&'a Directive>,
    /// Whether the certificates of backends are verified.
    pub(super) verifies: bool,
}

/// Request headers that scrimp sets itself, with the equivalent values in nginx.
const SAME_HEADERS: &[(&str, &[&str])] = &[
    ("host", &["$host", "$http_host", "$host:$server_port"]),
    ("x-real-ip", &["$remote_addr", "$realip_remote_addr"]),
    ("x-forwarded-for", &["$proxy_add_x_forwarded_for", "$remote_addr"]),
    ("x-forwarded-proto", &["$scheme", "$http_x_forwarded_proto"]),
    ("x-forwarded-host", &["$host", "$http_host", "$host:$server_port"]),
    ("x-request-id", &["$request_id"]),
    ("upgrade", &["$http_upgrade"]),
    ("connection", &["", "upgrade", "Upgrade", "$connection_upgrade", "$http_connection", "keep-alive", "close"]),
    ("proxy", &[""]),
];

impl<'a> Scope<'a> {
    /// Returns the scope outside of `http`, with the defaults of nginx.
    pub(super) fn new(definitions: &'a Definitions<'a>) -> Self {
        Self {
            definitions,
            depth: 0,
            values: Values::new(),
            unknown: Vec::new(),
            root: None,
            types: None,
            default_type: None,
            index: None,
            is_internal: false,
            named_error_page: None,
            request_headers: Vec::new(),
            verifies: false,
        }
    }

    /// Returns the scope of a nested block, and translates its directives. Skips those for which `is_own` is true,
    /// since the caller handles them. `path` is the path of the block's location, or empty.
    pub(super) fn enter(
        &self,
        block: &'a [Directive],
        path: &'a str,
        plan: &mut Plan,
        is_own: impl Fn(&str) -> bool,
    ) -> Self {
        let mut scope = Self { depth: self.depth + 1, ..self.clone() };
        scope.values.enter(block, self.definitions);

        // Apply nginx's inheritance rules. A block with its own `proxy_set_header` (or `grpc_set_header`) inherits none
        // of the outer ones. An access control directive that is set to `off` cancels the inherited one with the same
        // name.
        scope.request_headers.retain(|outer| !block.iter().any(|own| own.name == outer.name));
        scope
            .unknown
            .retain(|outer| !block.iter().any(|own| own.name == outer.name && directives::is_switched_off(own)));

        for directive in block.iter().filter(|directive| !is_own(&directive.name)) {
            scope.apply(directive, path, plan);
        }
        scope
    }

    /// Translates one directive of this scope's block. `path` is the path of the block's location, or empty.
    fn apply(&mut self, directive: &'a Directive, path: &'a str, plan: &mut Plan) {
        let position = &directive.position;
        let text = directive.text();
        let value = directive.arg(0);

        match directive.name.as_str() {
            "proxy_ssl_verify" | "grpc_ssl_verify" => self.verifies = value == "on",
            "set_real_ip_from" => trust(directive, plan),
            "proxy_set_header" | "grpc_set_header" => self.request_headers.push(directive),
            "root" => self.root = Some((directive, "")),
            "alias" => self.root = Some((directive, path)),
            "types" if position.file.ends_with("mime.types") => {}
            "types" => self.types = Some(directive),
            "default_type" => self.default_type = Some(directive),
            "index" => self.index = Some(directive),
            "internal" => self.is_internal = true,

            "autoindex" if value == "on" => {
                plan.notes.list(position, &text, "scrimp lists no directories: add an index.html");
            }
            "access_log" if value != "off" => {
                let message = "scrimp logs requests only if you ask for it: add [lb.request-log], see monitoring.md";
                plan.notes.advise(position, &text, message);
            }
            "error_page" if is_page_for_server_errors(directive) => {
                let message = "scrimp shows a page of your own if you set lb.error-page to its file";
                plan.notes.advise(position, &text, message);
            }
            "proxy_redirect" if value == "off" => plan.notes.skip(&text, BY_ITSELF),
            "proxy_redirect" => plan.notes.list(position, &text, NO_CHANGES),
            "real_ip_header" if ["x-forwarded-for", "proxy_protocol"].contains(&&*value.to_ascii_lowercase()) => {}
            "real_ip_header" => {
                let message =
                    "scrimp takes the client's address only from X-Forwarded-For: let the proxy in front send that";
                plan.notes.list(position, &text, message);
            }
            "allow" | "deny" | "autoindex" | "real_ip_recursive" => {}
            "grpc_hide_header" => {
                plan.notes.weaken(position, &text, "remove this header with `headers` in the [[app]]");
            }

            _ if self.values.apply(directive, self.definitions, plan) || global(directive, self.depth > 1, plan) => {}
            name => {
                if name == "error_page" && directive.args.last().is_some_and(|page| page.starts_with('@')) {
                    self.named_error_page = Some(directive);
                }

                directives::report_untranslated(directive, plan);
                if !directives::is_harmless(directive) {
                    self.unknown.push(directive);
                }
            }
        }
    }

    /// Translates the request headers that nginx sets for `pass`, a `proxy_pass` or `grpc_pass` directive, into
    /// settings in `keys`. Adds a note for each header that scrimp cannot send.
    pub(super) fn set_request_headers(&self, pass: &Directive, site: &Site, keys: &mut Keys, plan: &mut Plan) {
        // `proxy_set_header` applies only to `proxy_pass`, and `grpc_set_header` only to `grpc_pass`.
        let lines =
            || self.request_headers.iter().filter(|line| line.name.split('_').next() == pass.name.split('_').next());

        if pass.name == "proxy_pass" && !lines().any(|line| line.arg(0).eq_ignore_ascii_case("host")) {
            let message = "nginx sent the upstream's name as Host, and scrimp sends the client's: let the application accept that";
            plan.notes.list(&pass.position, &pass.text(), message);
        }
        if pass.name == "grpc_pass" && self.values.hides_headers() {
            let message = "scrimp also removes the headers of proxy_hide_header from these responses";
            plan.notes.list(&pass.position, &pass.text(), message);
        }

        for line in lines() {
            let name = line.arg(0).to_ascii_lowercase();
            let value = line.arg(1);
            let fixed = match value {
                "$scheme" => Some(site.scheme().to_owned()),
                "$server_port" => Some(site.port.to_string()),
                "$https" => Some(if site.is_tls { "on" } else { "" }.to_owned()),
                _ => (!value.contains('$')).then(|| value.to_owned()),
            };

            if is_sent_anyway(&name, value, site) {
                plan.notes.skip(&format!("{} {name}", line.name), "scrimp sends this header itself");
            } else if let Err(message) = keys.set_request_header(line.arg(0), fixed.as_deref()) {
                plan.notes.list(&line.position, &line.text(), message);
            }
        }
    }
}

/// Whether scrimp sends a request header with this value even without a setting. `name` is in lower case.
fn is_sent_anyway(name: &str, value: &str, site: &Site) -> bool {
    let is_own = SAME_HEADERS.iter().any(|(known, values)| *known == name && values.contains(&value));
    let is_scheme = name == "x-forwarded-proto" && value == site.scheme();
    let repeats_client = value.eq_ignore_ascii_case(&format!("$http_{}", name.replace('-', "_")));
    is_own || is_scheme || (repeats_client && !name.starts_with("x-forwarded-"))
}

/// Whether an `error_page` serves a local path, and only for 5xx statuses.
fn is_page_for_server_errors(error_page: &Directive) -> bool {
    let Some((page, statuses)) = error_page.args.split_last() else { return false };
    page.starts_with('/') && statuses.iter().all(|status| status.starts_with('5'))
}

/// Translates a directive that becomes a setting of the whole balancer. Returns `false` for any other directive.
/// `is_local` says whether the directive is in a server or location.
pub(super) fn global(directive: &Directive, is_local: bool, plan: &mut Plan) -> bool {
    let position = &directive.position;
    let text = directive.text();
    let value = directive.arg(0);

    let timeouts = [
        ("proxy_connect_timeout", "connect"),
        ("grpc_connect_timeout", "connect"),
        ("keepalive_timeout", "idle"),
        ("client_header_timeout", "header"),
        ("client_body_timeout", "body-progress"),
        ("send_timeout", "body-progress"),
    ];
    if let Some((_, key)) = timeouts.iter().find(|(name, _)| *name == directive.name) {
        plan.set_time(position, &text, key, duration(value), is_local);
        return true;
    }

    match directive.name.as_str() {
        "proxy_send_timeout" | "grpc_send_timeout" => {
            let message = "this is not copied: scrimp has no timeout of its own for sending to a backend";
            plan.notes.advise(position, &text, message);
        }
        "large_client_header_buffers" => header_limits(directive, is_local, plan),
        "proxy_ssl_trusted_certificate" if value.starts_with('/') => {
            plan.set(position, &text, "lb.backend-tls", "ca", Setting::Text(value.to_owned()));
        }
        _ => return false,
    }
    true
}

/// Translates `large_client_header_buffers NUMBER SIZE` into `lb.limits`. `is_local` says whether the directive is in a
/// server or location.
fn header_limits(directive: &Directive, is_local: bool, plan: &mut Plan) {
    const DEFAULT_BUFFERS: u64 = 4;
    const DEFAULT_BUFFER_BYTES: u64 = 8192;
    const HEADER_BYTES_MIN: u64 = 1024;
    const TARGET_BYTES_MIN: u64 = 256;
    const BYTES_MAX: u64 = 1 << 20;

    // nginx has NUMBER buffers of SIZE bytes. The request line must fit into one of them, and the whole request head
    // into all of them together.
    let line_bytes = size(directive.arg(1)).unwrap_or(DEFAULT_BUFFER_BYTES);
    let total_bytes = line_bytes.saturating_mul(directive.arg(0).parse().unwrap_or(DEFAULT_BUFFERS));

    let position = &directive.position;
    let text = directive.text();
    let is_in_range = line_bytes >= TARGET_BYTES_MIN && (HEADER_BYTES_MIN..=BYTES_MAX).contains(&total_bytes);
    if is_local || !is_in_range {
        let message = "this became lb.limits, which hold for all applications and are at most 1MiB";
        plan.notes.advise(position, &text, message);
    }

    let clamp = |bytes: u64, least| Setting::Number(bytes.clamp(least, BYTES_MAX));
    plan.set(position, &text, "lb.limits", "header-bytes", clamp(total_bytes.max(line_bytes), HEADER_BYTES_MIN));
    plan.set(position, &text, "lb.limits", "target-bytes", clamp(line_bytes, TARGET_BYTES_MIN));
}

/// Adds the network of a `set_real_ip_from` to `lb.trusted-proxies`.
fn trust(directive: &Directive, plan: &mut Plan) {
    let network = directive.arg(0);
    if network.parse::<IpNet>().is_err() && network.parse::<IpAddr>().is_err() {
        let message = "add the address of this proxy to lb.trusted-proxies yourself";
        return plan.notes.list(&directive.position, &directive.text(), message);
    }

    let table = plan.settings.entry("lb").or_default();
    let Setting::Texts(all) = table.entry("trusted-proxies").or_insert_with(|| Setting::Texts(Vec::new())) else {
        return;
    };
    if !all.iter().any(|known| known == network) {
        all.push(network.to_owned());
    }
}

/// Parses a duration in nginx's syntax: `60`, `90s`, `1h 30m`. Returns `None` if it is empty, malformed or too large.
pub(super) fn duration(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    if rest.is_empty() {
        return None;
    }

    let mut total = Duration::ZERO;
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
            "w" => Duration::from_secs(7 * 86400),
            "M" => Duration::from_secs(30 * 86400),
            "y" => Duration::from_secs(365 * 86400),
            _ => return None,
        };

        total = total.checked_add(unit.checked_mul(number)?)?;
        rest = after[letters..].trim_start();
    }
    Some(total)
}

/// Parses a size in nginx's syntax into bytes: `8192`, `8k`, `1m`, `2g`. Returns `None` if it is malformed or too
/// large.
pub(super) fn size(text: &str) -> Option<u64> {
    let with_unit = |(unit, factor): (char, u64)| Some((text.strip_suffix([unit, unit.to_ascii_uppercase()])?, factor));
    let (digits, factor) =
        [('k', 1 << 10), ('m', 1 << 20), ('g', 1 << 30)].into_iter().find_map(with_unit).unwrap_or((text, 1));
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
}
