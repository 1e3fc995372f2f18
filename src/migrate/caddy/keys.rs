//! Translates the handlers that change later requests of some paths into keys: headers, limits, addresses and passwords.

use std::num::NonZeroU64;
use std::time::Duration;

use scrimp_model::app::{ClientRange, Clients, ResponseHeader, Users};

use super::guards::status;
use super::matcher::PathRule;
use super::{NO_CHANGES, list};
use crate::Disk;
use crate::json::Json;
use crate::keys::{Keys, NO_FIXED_HEADER, header, read_users};
use crate::plan::Plan;
use crate::protection::LineId;

/// The `response-timeout` in place of Caddy's default, which is no limit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3600);

/// A value that a handler sets.
#[derive(Debug, Clone)]
pub(super) enum Effect {
    Header(ResponseHeader),
    MaxBody(NonZeroU64),
    Clients(Clients),
    Users(Users),
    /// The directory of `file_server`. It is empty if it depends on more than the path.
    Root(String),
}

/// An effect on the requests for one path.
#[derive(Debug, Clone)]
pub(super) struct Change {
    pub(super) path: PathRule,
    pub(super) line: LineId,
    pub(super) effect: Effect,
}

impl Change {
    fn holds_for(&self, path: &PathRule) -> bool {
        self.path == *path || (!self.path.is_exact && self.path.prefix.covers(path.prefix.as_str()))
    }
}

/// Returns the keys for a path after these changes, and the lines of access control that they stand for.
pub(super) fn keys(changes: &[Change], path: &PathRule) -> (Keys, Vec<LineId>) {
    let (mut keys, mut enforced) = (Keys::default(), Vec::new());
    for Change { line, effect, .. } in changes.iter().filter(|change| change.holds_for(path)) {
        match effect {
            Effect::Header(header) => keys.set_header(header.clone()),
            Effect::MaxBody(bytes) => keys.max_body = Some(keys.max_body.map_or(*bytes, |old| old.min(*bytes))),
            // A request must pass all lists, but a key has only one. A second one stays a guard.
            Effect::Clients(clients) => {
                enforced.extend((keys.clients.get_or_insert_with(|| clients.clone()) == clients).then_some(*line));
            }
            Effect::Users(users) => {
                enforced.extend((keys.users.get_or_insert_with(|| users.clone()) == users).then_some(*line));
            }
            Effect::Root(_) => {}
        }
    }
    (keys, enforced)
}

/// Returns the directory for the files of a path, if all of them have the same.
pub(super) fn root<'c>(changes: &'c [Change], path: &PathRule) -> Option<&'c str> {
    let mut roots = changes.iter().filter_map(|change| {
        let Effect::Root(directory) = &change.effect else { return None };
        let overlaps = change.holds_for(path) || path.prefix.covers(change.path.prefix.as_str());
        overlaps.then_some((change, directory.as_str()))
    });
    // Of several in one block, Caddy uses the first and most specific. One in a nested block replaces the others.
    let (last, directory) = roots.next_back()?;
    let is_shorter = |other: &Change| other.holds_for(&last.path);
    (last.holds_for(path) && roots.all(|(other, _)| is_shorter(other))).then_some(directory)
}

/// Adds the values of a `reverse_proxy` itself: its timeout and its `header_down`.
pub(super) fn add_proxy(handler: &Json, keys: &mut Keys, plan: &mut Plan) {
    let transport = handler.get("transport");
    let limit = transport.and_then(|all| all.get("response_header_timeout").or_else(|| all.get("read_timeout")));
    let time = |limit: &Json| plan.time(&limit.position, &limit.path, "response-timeout", limit.duration());
    keys.response_timeout = limit.and_then(time).or(Some(RESPONSE_TIMEOUT));
    if let Some(response) = handler.get("headers").and_then(|all| all.get("response")) {
        headers(response, plan).into_iter().for_each(|header| keys.set_header(header));
    }
}

/// Returns the headers that the `response` of a handler sets or removes. Notes its other changes.
pub(super) fn headers(response: &Json, plan: &mut Plan) -> Vec<ResponseHeader> {
    if response.get("require").is_some() {
        list(plan, response, NO_FIXED_HEADER);
        return Vec::new();
    }
    let mut all = Vec::new();
    for (key, value) in response.entries() {
        let results: Vec<(&Json, Result<ResponseHeader, &str>)> = match key.as_str() {
            "deferred" => continue,
            "delete" => value.elements().iter().map(|name| (name, header(name.text(), ""))).collect(),
            "set" => value.entries().iter().map(|(name, values)| (values, fixed_header(name, values))).collect(),
            _ => vec![(value, Err(NO_CHANGES))],
        };
        all.extend(results.into_iter().filter_map(|(json, one)| one.map_err(|message| list(plan, json, message)).ok()));
    }
    all
}

fn fixed_header(name: &str, values: &Json) -> Result<ResponseHeader, &'static str> {
    match values.elements() {
        // Braces are placeholders, unless they begin JSON.
        [value] if !value.text().replace("{\"", "").contains('{') => header(name, value.text()),
        _ => Err(NO_FIXED_HEADER),
    }
}

/// Returns the users of a `basic_auth` if the file `path` has the same, or some of them. Otherwise notes how to write it.
pub(super) fn users(handler: &Json, path: &str, disk: &dyn Disk, plan: &mut Plan) -> Option<Users> {
    let [(_, basic)] = handler.get("providers")?.entries() else { return None };
    let accounts = basic.get("accounts")?.elements();
    let is_account = |name: &str, hash: &str| {
        accounts.iter().any(|one| one.text_of("username") == Some(name) && one.text_of("password") == Some(hash))
    };
    let is_same =
        |users: &Users| users.as_slice().iter().all(|user| is_account(user.name.as_str(), user.hash.expose()));
    let users = read_users(disk, path).ok().filter(is_same);
    match &users {
        Some(users) => plan.add_users(&handler.position, &handler.path, users, path),
        None => {
            let message = format!(
                "this becomes users = \"{path}\" once that file exists: write each name and bcrypt hash of this directive \
                 into it as a line NAME:HASH, and run this again"
            );
            list(plan, handler, message);
        }
    }
    users
}

/// Returns the clients that pass a route which refuses all other addresses: `@out not remote_ip …` and `respond @out 403`.
/// `matchers` are the names of the matchers that see the same address as scrimp.
pub(super) fn allowed_clients(route: &Json, matchers: &[&str]) -> Option<Clients> {
    let [set] = route.get("match")?.elements() else { return None };
    let [negated] = set.get("not")?.elements() else { return None };
    let [(name, addresses)] = negated.entries() else { return None };
    let [(_, ranges)] = addresses.entries() else { return None };
    let is_plain = set.entries().iter().all(|(key, _)| matches!(key.as_str(), "not" | "path" | "host"));
    let network =
        |text: &str| text.parse::<ClientRange>().ok().filter(|range| matches!(range, ClientRange::Network(_)));
    let networks: Vec<ClientRange> = ranges.texts().map(network).collect::<Option<_>>()?;
    networks.try_into().ok().filter(|_| is_plain && matchers.contains(&name.as_str()) && refuses(route))
}

/// Whether a route does nothing but refuse its requests.
fn refuses(route: &Json) -> bool {
    let [handler] = route.get("handle").map(Json::elements).unwrap_or_default() else { return false };
    match (handler.text_of("handler"), handler.get("routes").map(Json::elements)) {
        (Some("error"), _) => true,
        (Some("static_response"), _) => status(handler).starts_with('4'),
        (Some("subroute"), Some([inner])) => inner.get("match").is_none() && refuses(inner),
        _ => false,
    }
}

/// Returns the last file of a route that `try_files {path} /index.html` has become.
pub(super) fn fallback(route: &Json) -> Option<&str> {
    const PATH: &str = "{http.request.uri.path}";
    let ([set], [handler]) = (route.get("match")?.elements(), route.get("handle")?.elements()) else { return None };
    let ([(_, file)], [_, _]) = (set.entries(), handler.entries()) else { return None };
    let [(_, files)] = file.entries() else { return None };
    let (last, tries) = files.elements().split_last()?;
    let is_same = |file: &Json| {
        file.text().strip_prefix(PATH).is_some_and(|end| ["", "/", ".html", "/index.html"].contains(&end))
    };
    let is_rewrite = handler.text_of("uri") == Some("{http.matchers.file.relative}");
    (is_rewrite && !tries.is_empty() && tries.iter().all(is_same)).then(|| last.text())
}
