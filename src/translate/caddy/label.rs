//! Labels routes and handlers as a Caddyfile would, such as `shop.test: reverse_proxy /api/*`. Messages would otherwise
//! call them `routes[0].handle[0]`.

use crate::json::{Json, Value};

/// Labels each Caddy route within `json` for messages, such as `shop.test: reverse_proxy /api/*`, in place of its JSON
/// path. `site` and `paths` are the hosts and paths that the enclosing routes match.
pub(super) fn routes(json: &mut Json, site: &str, paths: &str) {
    match &mut json.value {
        Value::Table(entries) => {
            for (key, value) in entries {
                match (key.as_str(), &mut value.value) {
                    ("routes", Value::List(all)) => all.iter_mut().for_each(|element| route(element, site, paths)),
                    _ => routes(value, site, paths),
                }
            }
        }
        Value::List(all) => all.iter_mut().for_each(|element| routes(element, site, paths)),
        Value::Word(_) | Value::Text(_) => {}
    }
}

fn route(route: &mut Json, site: &str, paths: &str) {
    let matcher = |key: &str| route.get("match")?.elements().iter().find_map(|set| set.get(key)?.texts().next());
    let site = matcher("host").map_or_else(|| site.to_owned(), |host| format!("{host}: "));
    let paths = matcher("path").map_or_else(|| paths.to_owned(), |path| format!(" {path}"));
    rename(route, route.path.len(), &format!("{site}handle{paths}"));

    let Value::Table(entries) = &mut route.value else { return };
    for (_, handlers) in entries.iter_mut().filter(|(key, _)| key == "handle") {
        let Value::List(handlers) = &mut handlers.value else { continue };
        for handler in handlers {
            let name = format!("{site}{}{paths}", directive(handler));
            rename(handler, handler.path.len(), &name);
            routes(handler, &site, &paths);
        }
    }
}

/// Replaces the first `bytes` bytes of the JSON path by `name`, in `json` and in all values within it.
fn rename(json: &mut Json, bytes: usize, name: &str) {
    let rest = json.path.get(bytes..).unwrap_or_default();
    json.path = rest.strip_prefix('.').map_or_else(|| format!("{name}{rest}"), |keys| format!("{name}, {keys}"));

    match &mut json.value {
        Value::Table(entries) => entries.iter_mut().for_each(|(_, value)| rename(value, bytes, name)),
        Value::List(all) => all.iter_mut().for_each(|value| rename(value, bytes, name)),
        Value::Word(_) | Value::Text(_) => {}
    }
}

/// Returns the Caddyfile directive that a handler usually comes from.
fn directive(handler: &Json) -> &str {
    let has = |key: &str| handler.get(key).is_some();
    let inner = |table: &str, key: &str| handler.get(table).and_then(|table| table.get(key));
    match handler.text_of("handler").unwrap_or("handler") {
        "subroute" => "handle",
        "reverse_proxy" if has("handle_response") && has("rewrite") => "forward_auth",
        "reverse_proxy" if inner("transport", "protocol").is_some_and(|name| name.text() == "fastcgi") => "php_fastcgi",
        "static_response" if has("abort") => "abort",
        "static_response" if inner("headers", "Location").is_some() => "redir",
        "static_response" => "respond",
        "authentication" if inner("providers", "http_basic").is_some() => "basic_auth",
        "headers" if has("request") => "request_header",
        "headers" => "header",
        "rewrite" if has("strip_path_prefix") => "uri strip_prefix",
        "vars" if has("root") => "root",
        name => name,
    }
}
