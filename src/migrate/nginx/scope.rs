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
    /// The number of blocks that were entered. It is 1 in `http`.
    depth: usize,
    pub(super) values: Values,
    /// The directives that may refuse requests: all that are not known to be harmless.
    pub(super) unknown: Vec<&'a Directive>,
    /// The `root`, or the `alias` with the path of its location.
    pub(super) root: Option<(&'a Directive, &'a str)>,
    /// The `types` of the site, if it has its own.
    pub(super) types: Option<&'a Directive>,
    pub(super) default_type: Option<&'a Directive>,
    pub(super) index: Option<&'a Directive>,
    pub(super) is_internal: bool,
    /// An `error_page` that leads to a named location. That may have a backend.
    pub(super) named_error_page: Option<&'a Directive>,
    /// The lines `proxy_set_header` and `grpc_set_header`.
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
        let (root, types, default_type, index, is_internal, named_error_page) = Default::default();
        let (values, unknown, request_headers) = (Values::new(), Vec::new(), Vec::new());
        Self {
            definitions,
            depth: 0,
            values,
            unknown,
            root,
            types,
            default_type,
            index,
            is_internal,
            named_error_page,
            request_headers,
            verifies: false,
        }
    }

    /// Returns the scope of a nested block. Translates all of its directives that `is_own` does not name. `path` is that of
    /// its location, or empty.
    pub(super) fn enter(
        &self,
        block: &'a [Directive],
        path: &'a str,
        plan: &mut Plan,
        is_own: impl Fn(&str) -> bool,
    ) -> Self {
        let mut scope = Self { depth: self.depth + 1, ..self.clone() };
        scope.values.enter(block, self.definitions);
        // A block with such a directive inherits none of its kind.
        scope.request_headers.retain(|outer| !block.iter().any(|one| one.name == outer.name));
        scope
            .unknown
            .retain(|outer| !block.iter().any(|one| one.name == outer.name && directives::is_switched_off(one)));
        for directive in block.iter().filter(|directive| !is_own(&directive.name)) {
            scope.apply(directive, path, plan);
        }
        scope
    }

    fn apply(&mut self, directive: &'a Directive, path: &'a str, plan: &mut Plan) {
        let (position, text, value) = (&directive.position, directive.text(), directive.arg(0));
        let is_server_error = |code: &String| code.starts_with('5');
        match directive.name.as_str() {
            "proxy_ssl_verify" | "grpc_ssl_verify" => self.verifies = value == "on",
            "set_real_ip_from" => trust(directive, plan),
            "proxy_set_header" | "grpc_set_header" => self.request_headers.push(directive),
            "root" => self.root = Some((directive, "")),
            "alias" => self.root = Some((directive, path)),
            "types" => self.types = Some(directive).filter(|_| !position.file.ends_with("mime.types")).or(self.types),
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
            "error_page"
                if directive
                    .args
                    .split_last()
                    .is_some_and(|(page, codes)| page.starts_with('/') && codes.iter().all(is_server_error)) =>
            {
                plan.notes.advise(
                    position,
                    &text,
                    "scrimp shows a page of your own if you set lb.error-page to its file",
                );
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
                directives::known(directive, plan);
                self.unknown.extend((!directives::is_harmless(directive)).then_some(directive));
            }
        }
    }

    /// Sets the request headers that the backends of `pass` get in a site. Notes those that scrimp cannot send.
    pub(super) fn set_request_headers(&self, pass: &Directive, site: &Site, keys: &mut Keys, plan: &mut Plan) {
        let lines =
            || self.request_headers.iter().filter(|line| line.name.split('_').next() == pass.name.split('_').next());
        if pass.name == "proxy_pass" && !lines().any(|line| line.arg(0).eq_ignore_ascii_case("host")) {
            let message = "nginx sent the upstream's name as Host, and scrimp sends the client's: let the application accept that";
            plan.notes.list(&pass.position, &pass.text(), message);
        }
        if pass.name == "grpc_pass" && self.values.hides_headers() {
            plan.notes.list(
                &pass.position,
                &pass.text(),
                "scrimp also removes the headers of proxy_hide_header from these responses",
            );
        }
        for line in lines() {
            let (name, value) = (line.arg(0).to_ascii_lowercase(), line.arg(1));
            let fixed = match value {
                "$scheme" => Some(site.scheme().to_owned()),
                "$server_port" => Some(site.port.to_string()),
                "$https" => Some(if site.is_tls { "on" } else { "" }.to_owned()),
                _ => (!value.contains('$')).then(|| value.to_owned()),
            };
            let is_same = SAME_HEADERS.iter().any(|(known, values)| *known == name && values.contains(&value))
                || name == "x-forwarded-proto" && value == site.scheme()
                || !name.starts_with("x-forwarded-")
                    && value.eq_ignore_ascii_case(&format!("$http_{}", name.replace('-', "_")));
            if is_same {
                plan.notes.skip(&format!("{} {name}", line.name), "scrimp sends this header itself");
            } else if let Err(message) = keys.set_request_header(line.arg(0), fixed.as_deref()) {
                plan.notes.list(&line.position, &line.text(), message);
            }
        }
    }
}

/// Translates the directives that belong to the whole balancer. Returns whether this is one of them. `is_local` says
/// whether it is in a server or location.
pub(super) fn global(directive: &Directive, is_local: bool, plan: &mut Plan) -> bool {
    let (position, text, value) = (&directive.position, directive.text(), directive.arg(0));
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
            plan.notes.advise(
                position,
                &text,
                "this is not copied: scrimp has no timeout of its own for sending to a backend",
            );
        }
        "large_client_header_buffers" => {
            let line = size(directive.arg(1)).unwrap_or(8192);
            let all = line.saturating_mul(value.parse().unwrap_or(4));
            if is_local || line < 256 || !(1024..=1 << 20).contains(&all) {
                plan.notes.advise(
                    position,
                    &text,
                    "this became lb.limits, which hold for all applications and are at most 1MiB",
                );
            }
            let clamp = |bytes: u64, least| Setting::Number(bytes.clamp(least, 1 << 20));
            plan.set(position, &text, "lb.limits", "header-bytes", clamp(all.max(line), 1024));
            plan.set(position, &text, "lb.limits", "target-bytes", clamp(line, 256));
        }
        "proxy_ssl_trusted_certificate" if value.starts_with('/') => {
            plan.set(position, &text, "lb.backend-tls", "ca", Setting::Text(value.to_owned()));
        }
        _ => return false,
    }
    true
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
            "w" => Duration::from_secs(7 * 86400),
            "M" => Duration::from_secs(30 * 86400),
            "y" => Duration::from_secs(365 * 86400),
            _ => return None,
        };
        total = total.checked_add(unit.checked_mul(number)?)?;
        rest = after[letters..].trim_start();
    }
    Some(total).filter(|_| !text.trim().is_empty())
}

/// Parses a size of nginx: `8192`, `8k`, `1m`, `2g`.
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
