//! Simulates Caddy's handlers for one sample request, to translate a Caddy configuration. Any handler or JSON key that
//! is not known here is assumed to be able to refuse the request.

use std::num::NonZeroU64;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use scrimp_model::app::Users;

use super::guards::others;
use super::headers::{self, Changes, has_placeholder};
use super::routes::Run;
use super::{BY_ITSELF, list, proxy, texts_of};
use crate::handling::{ABORT, Action, Handling, NO_FIXED_RESPONSE, Target};
use crate::json::Json;
use crate::keys::{Keys, header, read_users};
use crate::notes::UNKNOWN;
use crate::plan::app_name;
use crate::site::Upstream;

/// The `response-timeout` for a `reverse_proxy` that sets no timeout. It is long because Caddy waits without limit
/// then.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The JSON keys of Caddy's `reverse_proxy` that are known never to make it refuse a request. `rewrite` and
/// `handle_response` are left out, because Caddy implements `forward_auth`, which does refuse requests, as a
/// `reverse_proxy` with these two keys.
const PROXY: &str = "dynamic_upstreams flush_interval handler headers health_checks load_balancing request_buffers \
    response_buffers stream_close_delay stream_timeout transport trusted_proxies upstreams verbose_logs";

const UNKNOWN_HANDLER: &str = "scrimp cannot follow this, and it may refuse requests";
const ONLY_STRIPS: &str = "scrimp only strips the path of an application: let it serve the path that clients see";
const NO_FILES: &str = "`files` serves one directory at a plain path, with index.html";
const NO_TEMPLATES: &str = "scrimp renders no templates, and would send their source";
const FORWARD_AUTH: &str = "forward_auth is not translated: give the login server an [[app]] with `auth-path`, and this \
    application `auth` with that server's domain, see guides/single-sign-on.md";

/// The changes that earlier handlers have made to a request.
pub(super) struct State<'j> {
    /// The path, after `uri strip_prefix`.
    pub(super) path: String,
    stripped: String,
    keys: Keys,
    changes: Changes<'j>,
    root: &'j str,
    /// The last file of a `try_files`, which is served if the requested one does not exist.
    fallback: Option<&'j str>,
}

impl<'j> State<'j> {
    pub(super) fn new(path: &str) -> Self {
        Self {
            path: path.to_owned(),
            stripped: String::new(),
            keys: Keys::default(),
            changes: Changes::default(),
            root: "",
            fallback: None,
        }
    }

    /// Records the fallback file if `route` is the JSON form of a `try_files`, and none is recorded yet. Returns
    /// whether it did, in which case the route need not run.
    pub(super) fn takes_fallback(&mut self, route: &'j Json) -> bool {
        if self.fallback.is_some() {
            return false;
        }

        self.fallback = fallback_file(route);
        self.fallback.is_some()
    }
}

/// Returns the last file of a route that `caddy adapt` made from a directive like `try_files {path} /index.html`.
/// `None` for any other route.
fn fallback_file(route: &Json) -> Option<&str> {
    // The JSON of a `try_files` route has one `file` matcher with only a list of files, and one handler with only its
    // name and a `uri`.
    let ([set], [handler]) = (route.get("match")?.elements(), route.get("handle")?.elements()) else {
        return None;
    };
    let ([(_, file)], [_, _]) = (set.entries(), handler.entries()) else { return None };
    let [(_, files)] = file.entries() else { return None };
    let (last, tries) = files.elements().split_last()?;

    let is_requested_file = |file: &Json| {
        let suffix = file.text().strip_prefix("{http.request.uri.path}");
        suffix.is_some_and(|suffix| ["", "/", ".html", "/index.html"].contains(&suffix))
    };
    let is_rewrite = handler.text_of("uri") == Some("{http.matchers.file.relative}");
    (is_rewrite && !tries.is_empty() && tries.iter().all(is_requested_file)).then(|| last.text())
}

/// Whether a list of handlers responds to every request that it gets, so that no later route sees one.
pub(super) fn always_responds(handlers: &Json) -> bool {
    handlers.elements().iter().any(|handler| match handler.text_of("handler") {
        Some("subroute") => handler.get("routes").into_iter().flat_map(Json::elements).any(|route| {
            route.get("match").or_else(|| route.get("group")).is_none()
                && route.get("handle").is_some_and(always_responds)
        }),
        name => matches!(name, Some("reverse_proxy" | "static_response" | "file_server")),
    })
}

/// Whether an entry of `file_server`'s `hide` is certain to match no file below `root`, and so can be ignored. Such
/// entries are common, because Caddy adds its own configuration files to the list.
fn is_outside(file: &str, root: &str) -> bool {
    if file.contains(['*', '?', '[', '{', '\\']) {
        return false;
    }
    if !file.starts_with('/') {
        // `file` is a relative path. Ignore it only if it is the Caddyfile, which Caddy itself adds to `hide` in this
        // form. It must also contain a slash, because a bare name would hide files of that name in every directory,
        // including `root`.
        return file.contains('/') && file.contains("Caddyfile");
    }

    let is_apart = |one: &str, other: &str| !one.contains("/..") && !Path::new(one).starts_with(other);
    is_apart(file, root) && is_apart(root, file)
}

impl<'j> Run<'_, 'j> {
    /// Runs a handler. Returns `None` if the request continues to the next handler.
    pub(super) fn handler(&mut self, handler: &'j Json) -> Option<Handling> {
        let unknown = |reason| Some(Handling::unknown(handler.line(), reason));
        let has_only = |keys: &'static str| others(handler, keys).next().is_none();

        match handler.text_of("handler").unwrap_or_default() {
            "subroute" => {
                handler.note_unknown_keys(&["handler", "routes"], &mut self.plan.notes);
                return self.routes(handler.get("routes").map_or_default(Json::elements));
            }
            "reverse_proxy" if has_only(PROXY) => {
                return self.reverse_proxy(handler).or_else(|| unknown("scrimp cannot use this backend"));
            }
            "reverse_proxy" if handler.get("handle_response").is_some() && handler.get("rewrite").is_some() => {
                return unknown(FORWARD_AUTH);
            }
            "file_server" => return self.files(handler).or_else(|| unknown(NO_FILES)),
            "static_response" if has_only("handler status_code body headers close abort") => {
                return self.static_response(handler).or_else(|| unknown(NO_FIXED_RESPONSE));
            }
            "error" => {
                let status =
                    handler.text_of("status_code").unwrap_or("500").parse().ok().filter(|status| *status >= 400);
                return status.map(|status| self.respond(handler, status, "")).or_else(|| unknown(NO_FIXED_RESPONSE));
            }
            "rewrite" if has_only("handler strip_path_prefix") => {
                if !self.strip_prefix(handler) {
                    return unknown(ONLY_STRIPS);
                }
            }
            "rewrite" => return unknown(ONLY_STRIPS),
            "templates" => return unknown(NO_TEMPLATES),

            // The remaining handlers change the request or its response, and pass it on.
            "authentication" => {
                let users = self.users(handler);
                let conflicts = self.state.keys.users.is_some() && self.state.keys.users != users;
                if users.is_none() || conflicts {
                    return unknown("scrimp needs one file with exactly these users");
                }
                self.state.keys.users = users;
            }
            "headers" if has_only("handler request response") => {
                self.state.changes.add(handler.get("response"));
                if !headers::change_request(handler.get("request"), self.site, &mut self.state.keys, self.plan) {
                    return unknown(UNKNOWN_HANDLER);
                }
            }
            "request_body" if has_only("handler max_size") => {
                let limit = handler.text_of("max_size").and_then(|bytes| bytes.parse::<NonZeroU64>().ok());
                self.state.keys.max_body = limit.into_iter().chain(self.state.keys.max_body).min();
            }
            "encode" => {
                let known = ["handler", "encodings", "prefer", "minimum_length", "match"];
                handler.note_unknown_keys(&known, &mut self.plan.notes);
                self.state.keys.compress = true;
            }
            "vars" if handler.get("root").is_some() => self.state.root = handler.text_of("root").unwrap_or_default(),
            name @ ("vars" | "tracing" | "map" | "log_append") => self.plan.notes.skip(name, BY_ITSELF),
            "push" => list(self.plan, handler, UNKNOWN),

            _ => {
                for key in others(handler, "handler") {
                    list(self.plan, key, UNKNOWN);
                }
                return unknown(UNKNOWN_HANDLER);
            }
        }
        None
    }

    /// Returns a fixed response, with the headers and access controls that earlier Caddy handlers have set for this
    /// request.
    pub(super) fn respond(&mut self, line: &Json, status: u16, body: &str) -> Handling {
        let keys = self.state.changes.apply(self.state.keys.clone(), self.plan).for_own_response();
        Handling::respond(line.line(), status, body, keys)
    }

    /// Returns Caddy's empty 200 response to a request that no handler responds to. Caddy skips deferred header changes
    /// in this case.
    pub(super) fn fall_through(&mut self, line: &Json) -> Handling {
        self.state.changes.deferred.clear();
        self.respond(line, 200, "")
    }

    /// Removes the handler's `strip_path_prefix` from the path, if the path has it. Returns `false` if `strip-path`
    /// could not do the same: it removes one fixed prefix of whole segments.
    fn strip_prefix(&mut self, handler: &Json) -> bool {
        let Some(prefix) = handler.text_of("strip_path_prefix") else { return false };
        if !prefix.starts_with('/') || prefix.contains(['{', '%']) {
            return false;
        }

        let parts =
            self.state.path.split_at_checked(prefix.len()).filter(|(start, _)| start.eq_ignore_ascii_case(prefix));
        let Some((_, rest)) = parts else { return true };
        let is_whole_segment = rest.is_empty() || rest.starts_with('/') || prefix.ends_with('/');
        if !is_whole_segment || !self.state.stripped.is_empty() {
            return false;
        }

        self.state.path = format!("/{}", rest.trim_start_matches('/'));
        self.state.stripped = prefix.trim_end_matches('/').to_owned();
        true
    }

    /// Runs a `reverse_proxy`. Returns `None` if scrimp cannot use its backends, or cannot send them the same request.
    fn reverse_proxy(&mut self, handler: &'j Json) -> Option<Handling> {
        let upstream = self
            .upstreams
            .entry(handler)
            .or_insert_with(|| proxy::upstream(handler, self.plan).map(Rc::new))
            .clone()?;

        let mut keys = self.state.keys.clone();
        let changes = handler.get("headers");
        if let Some(changes) = changes {
            changes.note_unknown_keys(&["request", "response"], &mut self.plan.notes);
        }
        let is_known = headers::change_request(
            changes.and_then(|changes| changes.get("request")),
            self.site,
            &mut keys,
            self.plan,
        );
        self.state.changes.of_backend = changes.and_then(|changes| changes.get("response"));

        let transport = handler.get("transport");
        let limit = transport
            .and_then(|transport| transport.get("response_header_timeout").or_else(|| transport.get("read_timeout")));
        let time = |limit: &Json| self.plan.time(&limit.position, &limit.path, "response-timeout", limit.duration());
        keys.response_timeout = limit.and_then(time).or(Some(RESPONSE_TIMEOUT));

        let action = Action::Pass(Target { upstream, stripped: self.state.stripped.clone() });
        let keys = self.state.changes.apply(keys, self.plan);
        (is_known && self.state.fallback.is_none()).then(|| Handling { line: handler.line(), action, keys })
    }

    /// Runs a `file_server`. Returns `None` if it does more than the key `files` can.
    fn files(&mut self, handler: &Json) -> Option<Handling> {
        let root = handler.text_of("root").unwrap_or(self.state.root);
        let hides_nothing = texts_of(handler, "hide").iter().all(|file| is_outside(file, root));
        let is_plain = others(handler, "handler hide root browse precompressed precompressed_order").next().is_none();
        if !hides_nothing || !is_plain {
            return None;
        }

        let upstream = Upstream::files(root, self.state.fallback)?;
        if let Some(browse) = handler.get("browse") {
            list(self.plan, browse, "scrimp lists no directories: add an index.html");
        }

        let mut keys = self.state.changes.apply(self.state.keys.clone(), self.plan).for_own_response();
        keys.compress = self.state.keys.compress;
        let action = Action::Pass(Target { upstream: Rc::new(upstream), stripped: self.state.stripped.clone() });
        Some(Handling { line: handler.line(), action, keys })
    }

    /// Returns the response of `respond`, `redir` or `abort`. Returns `None` if it is not fixed.
    fn static_response(&mut self, handler: &Json) -> Option<Handling> {
        if handler.text_of("abort") == Some("true") {
            return Some(self.respond(handler, ABORT, ""));
        }

        // scrimp cannot reproduce a body with Caddy placeholders. Drop such a body from an error response, and give up
        // on any other response.
        let status = handler.text_of("status_code").unwrap_or("200").parse().ok()?;
        let body = handler.text_of("body").unwrap_or_default();
        if has_placeholder(body) && status < 400 {
            return None;
        }
        let mut response = self.respond(handler, status, if has_placeholder(body) { "" } else { body });

        let has_type = response.keys.sent_headers().any(|(name, _)| name == "content-type");
        let is_json =
            body.trim_start().starts_with(['{', '[']) && serde_json::from_str::<serde_json::Value>(body).is_ok();
        if is_json && !has_type {
            response.keys.set_header(header("Content-Type", "application/json").ok()?);
        }

        let mut location = None;
        for (name, values) in handler.get("headers").map_or_default(Json::entries) {
            let [value] = values.elements() else { return None };
            match name.as_str() {
                "Location" => location = Some(value.text()),
                _ if has_placeholder(value.text()) => return None,
                _ => response.keys.set_header(header(name, value.text()).ok()?),
            }
        }

        let Some(to) = location else { return Some(response) };

        let to = to.replace("{http.request.scheme}", self.site.scheme()).replace("{http.request.host}", "$host");
        let (start, keeps_rest) =
            to.strip_suffix("{http.request.uri}").map_or((to.as_str(), false), |start| (start, true));
        let to = format!("{start}{}", if keeps_rest { self.state.path.as_str() } else { "" });
        if has_placeholder(start) || !body.is_empty() || self.state.fallback.is_some() {
            return None;
        }
        Some(Handling::redirect(handler.line(), status, (&to, keeps_rest), self.site.scheme(), response.keys))
    }

    /// Returns the users of a `basic_auth` if a password file in `/etc/scrimp` has exactly these accounts. Otherwise
    /// returns `None`, with a note on how to write that file.
    fn users(&mut self, handler: &Json) -> Option<Users> {
        let [(_, basic)] = handler.get("providers")?.entries() else { return None };
        let accounts = basic.get("accounts")?.elements();

        // Name the password file after the site and the URL path that it protects. `handler.path` is the handler's
        // label for messages, and its last word is that URL path.
        let path = handler.path.rsplit(' ').next().filter(|path| path.starts_with('/')).unwrap_or_default();
        let file = format!("/etc/scrimp/{}.users", app_name(&format!("{}{path}", self.site.name)));

        let is_account = |name: &str, hash: &str| {
            accounts
                .iter()
                .any(|account| account.text_of("username") == Some(name) && account.text_of("password") == Some(hash))
        };
        let is_same = |users: &Users| {
            let all = users.as_slice();
            all.len() == accounts.len() && all.iter().all(|user| is_account(user.name.as_str(), user.hash.expose()))
        };

        let users = read_users(self.context.file_source, &file).ok().filter(is_same);
        match &users {
            Some(users) => self.plan.add_users(&handler.position, &handler.path, users, &file),
            None => {
                let message = format!(
                    "this becomes users = \"{file}\" once that file exists: write each name and bcrypt hash of this directive \
                     into it as a line NAME:HASH, and run this again"
                );
                list(self.plan, handler, message);
            }
        }
        users
    }
}
