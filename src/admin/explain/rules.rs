//! Explains the values of an application's keys for one URL, in the order in which the proxy applies them.

use scrimp_model::app::{RateLimit, RuleTable};
use scrimp_model::path::RequestPath;

use super::Target;

/// Returns a sentence for each key that applies to `target`. `path` is its path as it is routed. The first sentence is
/// `next_backend`, unless the request is redirected.
pub(super) fn notes(rules: &RuleTable, target: &Target, path: &str, next_backend: String) -> Vec<String> {
    let (values, mut notes) = (rules.find(path), Vec::new());
    if values.path != rules.base.path {
        notes.push(format!("the rule for {} applies", values.path));
    }
    let mut add = |key: &str, text: String| notes.push(format!("the setting `{key}` {text}"));
    let response = values.response(None);
    let redirect = 'steps: {
        if let Some(host) = rules.canonical.as_ref().filter(|host| host.as_str() != target.host) {
            break 'steps Some(("canonical", host.to_string()));
        }
        if let Some(clients) = &values.clients {
            add("clients", format!("admits: {clients}; others get 403"));
        }
        if let Some(RateLimit { rate, burst, .. }) = &values.rate {
            add("rate", format!("allows each client {rate} at each balancer, and {burst} at once; more get 429"));
        }
        if let Some(users) = &values.users {
            add("users", format!("asks for the password of: {users}; others get 401"));
        }
        if let Some(location) = values.redirect(path) {
            break 'steps Some(("redirect", location));
        }
        if let Some(bytes) = values.max_body {
            add("max-body", format!("allows {}; larger bodies get 413", size(bytes.get())));
        }
        if let Some(rest) = RequestPath::read(path).rest(&rules.prefix).filter(|_| rules.strip_path) {
            if rest.is_empty() {
                let query = path.find('?').map_or("", |at| &path[at..]);
                break 'steps Some(("strip-path", format!("{}/{query}", rules.prefix)));
            }
            let rest = rest.trim_start_matches('/');
            add("strip-path", format!("removes {}, so a backend gets /{rest}", rules.prefix));
        }
        if let Some(timeout) = response.timeout {
            add("response-timeout", format!("gives a backend {}", humantime::format_duration(timeout)));
        }
        None
    };
    if let Some((key, location)) = &redirect {
        add(key, format!("sends clients to {location}, so no backend gets this request"));
    }
    for header in response.headers.as_slice() {
        match header.value() {
            "" => add("headers", format!("removes {}", header.name())),
            value => add("headers", format!("sets {}: {value}", header.name())),
        }
    }
    if redirect.is_none() {
        notes.insert(0, next_backend);
    }
    if !rules.differences.is_empty() {
        notes.push(format!("the backends of this route differ in {}", rules.differences.join(", ")));
    }
    notes
}

/// Formats a number of bytes exactly, as a configuration would have it: `25MB`, `1MiB`.
fn size(bytes: u64) -> String {
    const UNITS: [(u64, &str); 6] =
        [(1 << 30, "GiB"), (1_000_000_000, "GB"), (1 << 20, "MiB"), (1_000_000, "MB"), (1 << 10, "KiB"), (1000, "KB")];
    let (unit, name) = UNITS.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)).unwrap_or((1, "B"));
    format!("{}{name}", bytes / unit)
}
