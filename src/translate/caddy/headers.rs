//! Translates Caddy's changes of headers: `header`, `request_header`, `header_up` and `header_down`.

use std::collections::BTreeMap;

use super::list;
use crate::json::Json;
use crate::keys::{Keys, NO_FIXED_HEADER, header};
use crate::plan::Plan;
use crate::site::Site;

/// Request headers that scrimp sends itself, each with a placeholder of Caddy that gives the same value.
const SAME_HEADERS: [(&str, &str); 7] = [
    ("host", "{http.request.host}"),
    ("host", "{http.request.hostport}"),
    ("x-real-ip", "{http.request.remote.host}"),
    ("x-forwarded-for", "{http.request.remote.host}"),
    ("x-forwarded-proto", "{http.request.scheme}"),
    ("x-forwarded-host", "{http.request.host}"),
    ("x-forwarded-host", "{http.request.hostport}"),
];

/// Whether a string has a Caddy placeholder such as `{http.request.host}`, or an escaped brace. Braces that no letter
/// follows are ignored, because they may be JSON.
pub(super) fn has_placeholder(text: &str) -> bool {
    text.split('{').skip(1).any(|rest| rest.starts_with(|first: char| first.is_ascii_alphabetic()))
        || text.contains("\\{")
}

/// Returns the name and JSON value of each header of an operation. `add` and `set` have an object of names and values,
/// and `delete` has an array of names.
fn headers_of(operation: &Json) -> impl Iterator<Item = (&str, &Json)> {
    let with_values = operation.entries().iter().map(|(name, values)| (name.as_str(), values));
    with_values.chain(operation.elements().iter().map(|name| (name.text(), name)))
}

/// Translates a Caddy handler's changes of request headers into the settings in `keys`. Returns `false` if scrimp
/// cannot change one of these headers: a client could then supply a value that Caddy used to overwrite.
pub(super) fn change_request(request: Option<&Json>, site: &Site, keys: &mut Keys, plan: &mut Plan) -> bool {
    for (operation, headers) in request.map_or_default(Json::entries) {
        for (name, json) in headers_of(headers) {
            let is_hop_by_hop = ["connection", "upgrade"].contains(&&*name.to_ascii_lowercase());
            if header(name, "").is_err() && !is_hop_by_hop {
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

/// The changes of response headers that the handlers of a request have collected.
#[derive(Default)]
pub(super) struct Changes<'j> {
    /// Changes that Caddy applies before the backend responds. The backend's headers are added to their result.
    early: Vec<&'j Json>,
    /// The `header_down` setting of Caddy's `reverse_proxy`, which changes the headers of the backend's response.
    pub(super) of_backend: Option<&'j Json>,
    /// Changes that Caddy applies to the complete response, in reverse order.
    pub(super) deferred: Vec<&'j Json>,
}

/// The state of one response header after some changes.
struct Header<'j> {
    /// The name as it is written.
    name: &'j str,
    /// The first Caddy setting that changed the header. Notes in the report refer to it.
    json: &'j Json,
    /// The header's values. A `None` is a placeholder for the values that the backend sends.
    values: Vec<Option<&'j str>>,
}

/// Headers by their names in lower case.
type Headers<'j> = BTreeMap<String, Header<'j>>;

impl<'j> Changes<'j> {
    /// Adds the `response` changes of a `headers` handler.
    pub(super) fn add(&mut self, response: Option<&'j Json>) {
        match response {
            Some(changes) if changes.text_of("deferred") == Some("true") => self.deferred.push(changes),
            Some(changes) => self.early.push(changes),
            None => {}
        }
    }

    /// Returns `keys` with the response headers that result from all changes. Reports those that the key `headers`
    /// cannot express.
    pub(super) fn apply(&self, mut keys: Keys, plan: &mut Plan) -> Keys {
        let mut all = Headers::new();
        for changes in &self.early {
            run(changes, &mut all, &[], plan);
        }

        // Append the header values that the backend sends, after applying Caddy's `header_down` to them.
        let mut of_backend = Headers::new();
        if let Some(changes) = self.of_backend {
            run(changes, &mut of_backend, &[None], plan);
        }
        for (lower, header) in &mut all {
            if !of_backend.contains_key(lower) {
                header.values.push(None);
            }
        }
        for (lower, Header { name, json, values }) in of_backend {
            all.entry(lower).or_insert(Header { name, json, values: Vec::new() }).values.extend(values);
        }

        for changes in self.deferred.iter().rev() {
            run(changes, &mut all, &[None], plan);
        }

        for header in all.into_values() {
            if let Err(message) = header.write(&mut keys) {
                plan.notes.weaken(&header.json.position, &header.json.setting(), message);
            }
        }
        keys
    }
}

impl Header<'_> {
    /// Translates this header into the settings in `keys`, as far as possible. The error is a message for the
    /// report.
    fn write(&self, keys: &mut Keys) -> Result<(), &'static str> {
        let keeps_backend_values = self.values.contains(&None);
        let removed =
            if keeps_backend_values { Ok(()) } else { header(self.name, "").map(|removal| keys.set_header(removal)) };

        let added = self.values.iter().flatten().try_for_each(|value| {
            if has_placeholder(value) { Err(NO_FIXED_HEADER) } else { keys.add_header(self.name, value) }
        });
        removed.and(added)
    }
}

/// Applies the changes of one handler to `all`, in Caddy's order. A header that is not in `all` yet starts with the
/// values `unchanged`.
fn run<'j>(changes: &'j Json, all: &mut Headers<'j>, unchanged: &[Option<&'j str>], plan: &mut Plan) {
    if let Some(other) = super::guards::others(changes, "add set delete deferred").next() {
        return plan.notes.weaken(&other.position, &other.setting(), NO_FIXED_HEADER);
    }

    for operation in ["add", "set", "delete"] {
        let Some(headers) = changes.get(operation) else { continue };
        for (name, json) in headers_of(headers) {
            let header = all.entry(name.to_ascii_lowercase()).or_insert_with(|| Header {
                name,
                json,
                values: unchanged.to_vec(),
            });
            if operation != "add" {
                header.values.clear();
            }
            header.values.extend(json.texts().map(Some));
        }
    }
}
