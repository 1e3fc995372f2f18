//! Describes, for `scrimp explain`, the steps that an application's rules take for one request.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use scrimp_model::app::{
    Case, Clients, FixedHeader, LoginServer, Place, RateLimit, RuleTable, without_ignored_parameters,
};
use scrimp_model::fate::{self, Fate, Step, Stripped};
use scrimp_model::path::RequestPath;
use scrimp_pools::pool::{Pool, Pools};

use super::Target;

/// Returns a sentence for each setting that applies to a request for `target`. The first sentence is `next_backend`,
/// unless a rule responds before the request reaches a backend.
pub(super) fn notes(pools: &Pools, pool: &Pool, method: &str, target: &Target, next_backend: String) -> Vec<String> {
    let path = &RequestPath::read(target.routed_path(pools));

    let mut notes = match &pool.rules {
        Some(table) => {
            let fate = Fate::decide(table, || &target.host, method, path, false);
            Notes { pools, pool, table, method, path, fate, needs_login: false, sentences: Vec::new() }
                .write(next_backend)
        }
        None => vec![next_backend],
    };

    if pool.all_backends().any(|backend| backend.settings.challenges(method, path)) {
        notes
            .push("the setting `challenge` lets clients with a cookie go first while all backends are full".to_owned());
    }
    notes
}

/// The sentences about one request to an application with rules.
struct Notes<'a> {
    pools: &'a Pools,
    pool: &'a Pool,
    table: &'a RuleTable,
    method: &'a str,
    path: &'a RequestPath<'a>,
    fate: Fate<'a>,
    /// Whether one of the steps so far requires a login.
    needs_login: bool,
    sentences: Vec<String>,
}

impl Notes<'_> {
    fn write(mut self, next_backend: String) -> Vec<String> {
        let values = self.fate.found.values;
        if !std::ptr::eq(values, &raw const self.table.base) {
            self.sentences.push(format!("the rule for {}{} applies", values.path, conditions(&values.case)));
        }

        let reaches_backend = self.fate.steps().try_for_each(|step| self.add_step(step)).is_continue();
        if reaches_backend {
            self.sentences.insert(0, next_backend);
        }

        for header in values.of_backend(None).headers.as_slice() {
            if !header.is_added() || !header.value().is_empty() {
                self.add("headers", &header_change(header, true));
            }
        }
        if !self.table.differences.is_empty() {
            self.sentences.push(format!("the backends of this route differ in {}", self.table.differences.join(", ")));
        }
        self.sentences
    }

    /// Describes a step. Breaks if it responds to every client.
    fn add_step(&mut self, step: Step<'_>) -> ControlFlow<()> {
        match step {
            Step::Canonical(host) => self.redirect("canonical", host.as_str())?,
            Step::CheckClient(clients) if *clients == Clients::none() => {
                self.respond("clients", "admits: none. It responds with 403")?;
            }
            Step::CheckClient(clients) => self.add("clients", &format!("admits: {clients}; others get 403")),
            Step::LimitRate(RateLimit { rate, burst, .. }) => {
                let effect = format!("allows each client {rate} at each balancer, and {burst} at once; more get 429");
                self.add("rate", &effect);
            }
            Step::Login { users, server } => {
                self.needs_login = true;
                if let Some(users) = users {
                    self.add("users", &format!("asks for the password of: {users}; others get 401"));
                }
                if let Some(server) = server {
                    self.add("auth", &login(self.pools, server));
                }
            }
            Step::Hide => self.respond("dotfiles", "responds with 404")?,
            Step::Respond(fixed) => self.respond("respond", &format!("responds with {}", fixed.status()))?,
            Step::Redirect(redirect) => self.redirect("redirect", &redirect.location(self.path))?,
            Step::LimitBody(bytes) => {
                self.add("max-body", &format!("allows {}; larger bodies get 413", size(bytes.get())));
            }
            Step::Cache(time) => self.add_cache(time),
            Step::Forward => self.add_forward()?,
        }
        Continue(())
    }

    fn add_cache(&mut self, time: Duration) {
        self.add("cache", &cache(time, self.method, self.needs_login));

        let target = self.path.target();
        let cached_target = without_ignored_parameters(target.as_bytes(), &self.pool.settings.cache_ignore);
        let may_be_anonymous = !self.needs_login && self.is_get_or_head();
        if may_be_anonymous && cached_target.len() < target.len() {
            let cached_target = String::from_utf8_lossy(&cached_target);
            self.add("cache-ignore", &format!("shortens an anonymous request to {cached_target}"));
        }
    }

    /// Describes the settings that depend on the backend, with the values of most backends.
    fn add_forward(&mut self) -> ControlFlow<()> {
        if self.table.strip_path {
            let prefix = &self.table.prefix;
            match fate::strip_path(self.path, prefix, self.is_get_or_head()) {
                Stripped::Path(path) => {
                    let query = self.path.query().map_or_default(|query| format!("?{query}"));
                    self.add("strip-path", &format!("removes {prefix}, so a backend gets {path}{query}"));
                }
                Stripped::Redirect(location) => self.redirect("strip-path", &location)?,
                Stripped::Unclear => {
                    self.respond("strip-path", &format!("responds with 400 to a path that leaves {prefix}"))?;
                }
            }
        }

        let values = self.fate.found.values.of_backend(None);
        for header in values.request_headers.as_slice() {
            self.add("request-headers", &header_change(header, false));
        }
        if let Some(timeout) = values.timeout {
            self.add("response-timeout", &format!("gives a backend {}", humantime::format_duration(timeout)));
        }
        Continue(())
    }

    fn add(&mut self, key: &str, effect: &str) {
        self.sentences.push(format!("the setting `{key}` {effect}"));
    }

    /// Describes a setting that ends the request.
    fn respond(&mut self, key: &str, effect: &str) -> ControlFlow<()> {
        self.add(key, &format!("{effect}, so no backend gets this request"));
        Break(())
    }

    fn redirect(&mut self, key: &str, location: &str) -> ControlFlow<()> {
        self.respond(key, &format!("sends clients to {location}"))
    }

    fn is_get_or_head(&self) -> bool {
        matches!(self.method, "GET" | "HEAD")
    }
}

fn cache(time: Duration, method: &str, needs_login: bool) -> String {
    if needs_login {
        "does not apply, because the path needs a login".to_owned()
    } else if !matches!(method, "GET" | "HEAD") {
        "applies only to GET and HEAD".to_owned()
    } else {
        let time = humantime::format_duration(time);
        format!(
            "serves anonymous requests from the cache for up to {time}, and longer in an outage; see the header Cache-Status"
        )
    }
}

/// Describes which requests a rule matches, as a suffix such as ` (methods GET, HEAD)`. Empty if it matches all
/// requests.
fn conditions(Case { place, spelling, extensions, methods }: &Case) -> String {
    let place = match place {
        Place::Any => None,
        Place::Bare => Some("without a last slash".to_owned()),
        Place::Slash => Some("with a last slash".to_owned()),
        Place::Written(path) => Some(format!("exactly {path}")),
    };

    let spelling = spelling.as_ref().map(|path| format!("spelled {path}"));
    let lists = [("extensions", extensions), ("methods", methods)].into_iter().filter(|(_, list)| !list.is_empty());
    let parts: Vec<String> = place
        .into_iter()
        .chain(spelling)
        .chain(lists.map(|(key, list)| format!("{key} {}", list.join(", "))))
        .collect();
    if parts.is_empty() { String::new() } else { format!(" ({})", parts.join("; ")) }
}

/// Describes the login server and its state.
fn login(pools: &Pools, server: &LoginServer) -> String {
    let LoginServer::At(domain) = server else {
        return "specifies different login servers on equally many backends, so all requests get 503".to_owned();
    };

    let state = match pools.login_server(domain) {
        None => "which no application offers, so all requests get 503".to_owned(),
        Some(pool) => match pool.all_backends().filter(|backend| backend.settings.auth_path.is_some()).count() {
            0 => format!("the application {}, which has no ready backend, so all requests get 503", pool.app),
            1 => format!("the application {} with 1 ready backend", pool.app),
            count => format!("the application {} with {count} ready backends", pool.app),
        },
    };
    format!("asks the login server {domain}, {state}")
}

/// Describes how a setting changes a header. Pass `false` as `shows_value` for a request header, whose value may be a
/// secret.
fn header_change(header: &FixedHeader, shows_value: bool) -> String {
    let verb = if header.is_added() { "adds" } else { "sets" };
    match header.value() {
        "" => format!("removes {}", header.name()),
        value if shows_value => format!("{verb} {}: {value}", header.name()),
        _ => format!("{verb} {}", header.name()),
    }
}

/// Formats a number of bytes exactly, as a configuration would have it: `25MB`, `1MiB`.
fn size(bytes: u64) -> String {
    const UNITS: [(u64, &str); 6] =
        [(1 << 30, "GiB"), (1_000_000_000, "GB"), (1 << 20, "MiB"), (1_000_000, "MB"), (1 << 10, "KiB"), (1000, "KB")];

    let (unit, name) = UNITS.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)).unwrap_or((1, "B"));
    format!("{}{name}", bytes / unit)
}
