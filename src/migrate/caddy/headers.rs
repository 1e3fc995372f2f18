//! Translates Caddy's changes of headers: `header`, `request_header`, `header_up` and `header_down`.

use std::collections::BTreeMap;

use super::list;
use crate::json::Json;
use crate::keys::{Keys, NO_FIXED_HEADER, header};
use crate::plan::Plan;
use crate::site::Site;

/// Request headers that scrimp sends with the same values.
const SAME_HEADERS: [(&str, &str); 7] = [
    ("host", "{http.request.host}"),
    ("host", "{http.request.hostport}"),
    ("x-real-ip", "{http.request.remote.host}"),
    ("x-forwarded-for", "{http.request.remote.host}"),
    ("x-forwarded-proto", "{http.request.scheme}"),
    ("x-forwarded-host", "{http.request.host}"),
    ("x-forwarded-host", "{http.request.hostport}"),
];

/// Whether a text has a placeholder such as `{http.request.host}`. Other braces may be JSON.
pub(super) fn has_placeholder(text: &str) -> bool {
    text.split('{').skip(1).any(|rest| rest.starts_with(|first: char| first.is_ascii_alphabetic()))
        || text.contains("\\{")
}

/// Applies the `request` of a handler to `keys`. Returns `false` if a client could then send a header that Caddy changed.
pub(super) fn change_request(request: Option<&Json>, site: &Site, keys: &mut Keys, plan: &mut Plan) -> bool {
    for (operation, headers) in request.map(Json::entries).unwrap_or_default() {
        let named = headers.entries().iter().map(|(name, values)| (name.as_str(), values));
        for (name, json) in named.chain(headers.elements().iter().map(|name| (name.text(), name))) {
            if header(name, "").is_err() && !["connection", "upgrade"].contains(&&*name.to_ascii_lowercase()) {
                return false;
            }
            let value = match (operation.as_str(), json.elements()) {
                ("delete", _) => Some(""),
                ("set", [value]) if SAME_HEADERS.contains(&(&name.to_ascii_lowercase(), value.text())) => {
                    plan.notes.skip(name, "scrimp sends this header itself");
                    continue;
                }
                ("set", [value]) if value.text() == "{http.request.scheme}" => Some(site.scheme()),
                ("set", [value]) => Some(value.text()).filter(|text| !text.is_empty() && !has_placeholder(text)),
                _ => None,
            };
            if let Err(message) = keys.set_request_header(name, value) {
                list(plan, json, message);
            }
        }
    }
    true
}

/// The changes of a response that the handlers of a request have asked for.
#[derive(Default)]
pub(super) struct Changes<'j> {
    /// Changes that Caddy applies before the backend answers. The backend's headers are added to their result.
    early: Vec<&'j Json>,
    /// The `header_down` of the proxy, which changes the backend's headers.
    of_backend: Option<&'j Json>,
    /// Changes that Caddy applies to the complete response, the last first.
    pub(super) deferred: Vec<&'j Json>,
}

/// The values of each header by its name in lower case, with its name as it is written. `None` stands for the backend's.
type Values<'j> = BTreeMap<String, (&'j str, &'j Json, Vec<Option<&'j str>>)>;

impl<'j> Changes<'j> {
    /// Adds the `response` of a handler.
    pub(super) fn add(&mut self, response: Option<&'j Json>, is_of_backend: bool) {
        match response {
            _ if is_of_backend => self.of_backend = response,
            Some(changes) if changes.text_of("deferred") == Some("true") => self.deferred.push(changes),
            _ => self.early.extend(response),
        }
    }

    /// Returns `keys` with the headers of all changes. Notes those that `headers` cannot have.
    pub(super) fn apply(&self, mut keys: Keys, plan: &mut Plan) -> Keys {
        let (mut all, mut of_backend) = (Values::new(), Values::new());
        self.early.iter().for_each(|changes| run(changes, &mut all, &[], plan));
        self.of_backend.iter().for_each(|changes| run(changes, &mut of_backend, &[None], plan));
        all.iter_mut()
            .filter(|(name, _)| !of_backend.contains_key(*name))
            .for_each(|(_, (.., values))| values.push(None));
        for (lower, (name, json, values)) in of_backend {
            all.entry(lower).or_insert((name, json, Vec::new())).2.extend(values);
        }
        self.deferred.iter().rev().for_each(|changes| run(changes, &mut all, &[None], plan));
        for (name, json, values) in all.into_values() {
            let replaced = (!values.contains(&None)).then(|| header(name, "").map(|removal| keys.set_header(removal)));
            let mut texts = values.into_iter().flatten();
            let added = texts.try_for_each(|text| {
                if has_placeholder(text) { Err(NO_FIXED_HEADER) } else { keys.add_header(name, text) }
            });
            if let Err(message) = replaced.unwrap_or(Ok(())).and(added) {
                plan.notes.weaken(&json.position, &json.setting(), message);
            }
        }
        keys
    }
}

/// Applies the changes of one handler in Caddy's order. `unchanged` are the values of a header that `all` lacks.
fn run<'j>(changes: &'j Json, all: &mut Values<'j>, unchanged: &[Option<&'j str>], plan: &mut Plan) {
    let mut others = super::guards::others(changes, "add set delete deferred");
    if let Some(other) = others.next() {
        return plan.notes.weaken(&other.position, &other.setting(), NO_FIXED_HEADER);
    }
    for operation in ["add", "set", "delete"] {
        let Some(headers) = changes.get(operation) else { continue };
        let named = headers.entries().iter().map(|(name, values)| (name.as_str(), values));
        for (name, json) in named.chain(headers.elements().iter().map(|name| (name.text(), name))) {
            let (.., values) = all.entry(name.to_ascii_lowercase()).or_insert_with(|| (name, json, unchanged.to_vec()));
            if operation != "add" {
                values.clear();
            }
            values.extend(json.texts().map(Some));
        }
    }
}
