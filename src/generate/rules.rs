//! Template variables for the keys of a site: `canonical`, `strip-path`, and those that `[[app.rule]]` can change.
//!
//! The comment at the top of `templates/nginx.conf.tera` documents all fields. This module does no I/O.
//!
//! nginx applies some keys in another order than the proxy. Its 413 for `max-body` comes before the responses of
//! `canonical`, `clients`, `rate` and `users`, and the redirect that adds a slash for `strip-path` comes before `rate`
//! and `users`. Its `Retry-After` is always the whole time between two requests.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;
use std::path::Path;

use scrimp_model::app::{
    Clients, FixedHeader, PasswordHash, PathValues, Period, Place, RateLimit, RuleRedirect, RuleTable, Users,
};
use scrimp_pools::pool::Pool;
use serde::{Serialize, Serializer};

use crate::paths;
use crate::pools::{fnv1a, scope_text};
use crate::settings::networks_text;

/// Maximum length of a header's value, including escapes. nginx rejects tokens of more than 4096 bytes.
const NGINX_VALUE_BYTES_MAX: usize = 4000;

/// Maximum length of a header's name for `proxy_hide_header`. A longer one does not fit a hash bucket of nginx's
/// default size.
const NGINX_NAME_BYTES_MAX: usize = 46;

/// The largest limit on request bodies that a generated configuration may contain, in bytes. nginx and HAProxy parse it
/// as a signed 64-bit number.
const BODY_BYTES_MAX: u64 = u64::MAX >> 1;

/// The largest timeout that a generated nginx or HAProxy configuration may contain, in milliseconds: the maximum of a
/// signed 32-bit number.
const TIMEOUT_MS_MAX: u128 = 0x7fff_ffff;

/// The effective settings for those paths of a route that one rule covers.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct RuleModel {
    /// The path of the rule in lower case, or empty if the rule applies to the whole route.
    #[serde(skip)]
    pub path: String,
    /// The prefix that a request must have in this very letter case. `None` means any case.
    #[serde(skip)]
    pub spelling: Option<String>,
    /// The regular expression for the decoded request paths that the rule covers. It matches no path outside of the
    /// route.
    pub pattern: String,
    /// The host to which the other domains redirect, or empty.
    pub canonical: String,
    /// The client networks that are allowed. `None` allows all.
    pub clients: Option<ClientList>,
    /// The rate limit for each client.
    pub rate: Option<RateModel>,
    /// The lists of users for basic authentication. Unless this is empty, a client must log in as a user from one of
    /// them.
    pub users: Vec<UserFile>,
    /// Whether any path of the application requires a password.
    pub has_users: bool,
    /// The redirect that is sent instead of forwarding the request.
    pub redirect: Option<RedirectModel>,
    /// The largest body of a request in bytes. 0 means no limit.
    pub max_body: u64,
    /// The setting `response-timeout` in milliseconds. 0 means that the balancer's own timeout applies.
    pub response_timeout: u128,
    /// The prefix that `strip-path` removes.
    pub strip: Option<Strip>,
    /// The headers to set or remove in responses.
    pub headers: Vec<HeaderModel>,
}

/// A list of allowed client networks, from the key `clients`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ClientList {
    /// Its position in [`Shared::client_lists`], from 1.
    pub number: usize,
    /// The networks. Empty for `none`.
    pub networks: Vec<String>,
}

/// A rate limit from the key `rate`. Each has its own counters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct RateModel {
    /// Its position in [`Shared::rates`], from 1.
    pub number: usize,
    /// A name that is stable as long as the rule is unchanged. nginx keeps counters across a reload by this name.
    pub name: String,
    /// Identifies this rate limit by its application, site, rule and rate. Rate limits with equal keys share counters.
    #[serde(skip)]
    pub key: String,
    /// The number of requests that a client may send in a burst.
    pub burst: u32,
    /// The time between two requests in nanoseconds, at least 1000.
    pub interval_ns: u128,
    /// The interval between two requests at the allowed rate, in seconds and rounded up. Rejected requests get it as
    /// `Retry-After`.
    pub pause: u128,
    /// The rate in nginx's notation, which has no hours.
    pub nginx: String,
    /// Whether the rate in `nginx` was rounded up, because an hourly rate is not a whole number of requests per minute.
    #[serde(skip)]
    pub is_rounded: bool,
}

/// The number and the password file by which a template refers to a [`UserList`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct UserFile {
    /// Its position in [`Shared::user_lists`], from 1.
    pub number: usize,
    /// The path of the list's password file: see `passwords.rs`.
    pub file: String,
}

/// Users with one password each.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct UserList {
    /// The number and the password file by which templates refer to this list.
    #[serde(flatten)]
    pub names: UserFile,
    /// The users, sorted.
    pub users: Vec<UserModel>,
}

/// A user for basic authentication.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
pub struct UserModel {
    /// The user name.
    pub name: String,
    /// The bcrypt hash.
    #[serde(serialize_with = "expose")]
    pub hash: PasswordHash,
}

fn expose<S: Serializer>(hash: &PasswordHash, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(hash.expose())
}

/// The parts of a redirect's address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct RedirectModel {
    /// The redirect's target URL without query and fragment, and without a final `/*`.
    pub base: String,
    /// If the target ends with `/*`, the regular expression for the part of the request's path that `base` replaces.
    /// Otherwise empty.
    pub pattern: String,
    /// The target's own query, without the `?`.
    pub query: String,
    /// The target's fragment, with the `#`.
    pub fragment: String,
}

/// The prefix that `strip-path` removes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Strip {
    /// The path of the route, without a final slash.
    pub prefix: String,
    /// The regular expression that matches the prefix in the raw request path.
    pub pattern: String,
}

/// A response header that the setting `headers` sets or removes, as a template sees it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct HeaderModel {
    /// The name as it was written.
    pub name: String,
    /// The name in lower case.
    pub lower_name: String,
    /// The value, or empty to remove the header. It may have quotes, backslashes and `%`, but no `$` or line end.
    pub value: String,
    /// Whether the header is set only on responses with a status below 400.
    pub is_only_for_success: bool,
    /// Whether nginx can set it. nginx always sends its own `Server` and `Date`, unless it passes on the backend's.
    pub fits_nginx: bool,
}

/// The client lists, rate limits and user lists that a generated file declares once, so that several rules can refer to
/// them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Shared {
    /// Whether the generated file needs per-path rules for any pool.
    pub has_rules: bool,
    /// The lists of allowed client networks, from the `clients` settings of the rules.
    pub client_lists: Vec<ClientList>,
    /// The rate limits, from the `rate` settings of the rules.
    pub rates: Vec<RateModel>,
    /// The lists of users for basic authentication, from the `users` settings of the rules.
    pub user_lists: Vec<UserList>,
}

/// Returns a pool's table of per-path settings, or `None` if a template need not generate anything for it. That
/// includes a table whose only setting is the application-wide `clients` list, which the template variable `access`
/// already covers.
pub(crate) fn table(pool: &Pool) -> Option<&RuleTable> {
    let table = pool.rules.as_deref()?;
    let PathValues { clients, rate, redirect, max_body, .. } = &table.base;
    let response = table.base.of_backend(None);

    let has_path_rules = !table.below.is_empty() || *clients != pool.settings.root.clients;
    let has_limits = rate.is_some() || max_body.is_some() || response.timeout.is_some();
    let has_redirect = table.canonical.is_some() || redirect.is_some();
    let has_headers = !response.headers.is_empty();
    let strips_path = table.strip_path || has_stripping_backend(pool);

    let needs_rules = has_path_rules || has_limits || has_redirect || has_headers || table.has_users || strips_path;
    needs_rules.then_some(table)
}

/// Whether a pool's rules are unsafe to ignore in a template: that would expose a protected path, or not strip a path
/// prefix that a backend expects to be stripped.
pub(crate) fn is_guarded(pool: &Pool) -> bool {
    table(pool).is_some_and(|table| {
        table.has_users || has_stripping_backend(pool) || table.entries().any(|values| values.clients.is_some())
    })
}

fn has_stripping_backend(pool: &Pool) -> bool {
    pool.all_backends().any(|backend| backend.settings.strip_path)
}

/// Returns whether the generated configuration strips the route's prefix from request paths (`strip-path`) for `pool`.
/// If its backends disagree, the majority of the ready ones decides, unless all backends that get requests have the
/// opposite setting.
pub(crate) fn strips_path(pool: &Pool) -> bool {
    let usual = pool.rules.as_ref().is_some_and(|table| table.strip_path);
    let is_used = pool.backends.iter().any(|backend| backend.settings.strip_path == usual);
    if is_used || pool.backends.is_empty() { usual } else { !usual }
}

impl Shared {
    /// Returns the rules of a pool in the order in which they are tried, and adds their lists and rates to `self`.
    /// `members` are the addresses of the cluster's members, and `passwords` is the directory for password files.
    pub(crate) fn rules(&mut self, pool: &Pool, members: &BTreeSet<IpAddr>, passwords: &Path) -> Vec<RuleModel> {
        let Some(table) = table(pool) else { return Vec::new() };
        self.has_rules = true;

        let prefix = table.prefix.as_str().trim_end_matches('/');
        let strip = strips_path(pool).then(|| Strip { prefix: prefix.to_owned(), pattern: paths::written(prefix) });

        // Skip rules with conditions, such as on the HTTP method, because the templates cannot express them. If a
        // skipped rule must not be ignored, the route is generated without backends: see `Declaration::closes`.
        let is_plain = |values: &&PathValues| {
            let case = &values.case;
            case.extensions.is_empty() && case.methods.is_empty() && !matches!(case.place, Place::Written(_))
        };

        let mut rules = Vec::new();
        for values in table.entries().filter(is_plain) {
            let path = values.path.as_str().trim_end_matches('/');
            let response = values.of_backend(None);
            let rule = RuleModel {
                path: if values.path != table.base.path { path.to_owned() } else { String::new() },
                spelling: values.case.spelling.as_ref().map(ToString::to_string),
                pattern: paths::rule(prefix, path, &values.case),
                canonical: table.canonical.as_ref().map_or_default(ToString::to_string),
                clients: values.clients.as_ref().map(|clients| self.client_list(clients, members)),
                rate: values.rate.as_ref().map(|limit| self.rate(pool, limit)),
                users: values.users.as_ref().map_or_default(|users| self.user_files(users, passwords)),
                has_users: table.has_users,
                redirect: values.redirect.as_ref().map(redirect),
                max_body: values.max_body.map_or(0, |bytes| bytes.get().min(BODY_BYTES_MAX)),
                response_timeout: response.timeout.map_or(0, |timeout| timeout.as_millis().min(TIMEOUT_MS_MAX)),
                strip: strip.clone(),
                headers: response.headers.as_slice().iter().filter(|one| !one.is_added()).map(header).collect(),
            };
            rules.push(rule);
        }
        rules
    }

    fn client_list(&mut self, clients: &Clients, members: &BTreeSet<IpAddr>) -> ClientList {
        let networks = networks_text(&clients.networks(members));
        if let Some(known) = self.client_lists.iter().find(|list| list.networks == networks) {
            return known.clone();
        }

        let list = ClientList { number: self.client_lists.len() + 1, networks };
        self.client_lists.push(list.clone());
        list
    }

    fn rate(&mut self, pool: &Pool, limit: &RateLimit) -> RateModel {
        let count = limit.rate.count().get();
        let period = limit.rate.period();
        let burst = limit.burst.get();

        let rule = format!("{} {}", scope_text(pool), limit.rule);
        let amount = format!("{count}{}-{burst}", period.as_str());
        let key = format!("{rule} {amount}");
        if let Some(known) = self.rates.iter().find(|rate| rate.key == key) {
            return known.clone();
        }

        let number = self.rates.len() + 1;
        let mut name = format!("scrimp-rate-{}-{:08x}-{amount}", pool.app, fnv1a(&rule));
        // Make the name unique: a malicious backend could choose a path whose hash collides with another site's rule.
        if self.rates.iter().any(|rate| rate.name == name) {
            name = format!("{name}-{number}");
        }

        let interval_ns = limit.rate.interval().as_nanos();
        let rate = RateModel {
            number,
            name,
            key,
            burst,
            interval_ns,
            pause: interval_ns.div_ceil(1_000_000_000),
            nginx: match period {
                Period::Second => format!("{count}r/s"),
                Period::Minute => format!("{count}r/m"),
                Period::Hour => format!("{}r/m", count.div_ceil(60)),
            },
            is_rounded: period == Period::Hour && !count.is_multiple_of(60),
        };

        self.rates.push(rate.clone());
        rate
    }

    /// Splits the users for basic authentication into password files in which each name occurs once. There are several
    /// files only while backends disagree about a user's password.
    fn user_files(&mut self, users: &Users, passwords: &Path) -> Vec<UserFile> {
        let list = |at: usize| -> Vec<UserModel> {
            let users = users.as_slice().chunk_by(|a, b| a.name == b.name).filter_map(|same| same.get(at));
            users.map(|user| UserModel { name: user.name.to_string(), hash: user.hash.clone() }).collect()
        };
        (0..).map(list).take_while(|users| !users.is_empty()).map(|users| self.user_file(users, passwords)).collect()
    }

    fn user_file(&mut self, users: Vec<UserModel>, passwords: &Path) -> UserFile {
        if let Some(known) = self.user_lists.iter().find(|list| list.users == users) {
            return known.names.clone();
        }

        let mut hasher = DefaultHasher::new();
        users.hash(&mut hasher);
        let file = passwords.join(format!("{:016x}", hasher.finish())).to_string_lossy().into_owned();

        let names = UserFile { number: self.user_lists.len() + 1, file };
        self.user_lists.push(UserList { names: names.clone(), users });
        names
    }
}

fn redirect(RuleRedirect { rule, to }: &RuleRedirect) -> RedirectModel {
    let (base, pattern) = match to.base().strip_suffix('/') {
        Some(base) if to.keeps_rest() => (base, paths::written(rule.as_str())),
        _ => (to.base(), String::new()),
    };

    RedirectModel { base: base.to_owned(), pattern, query: to.query().to_owned(), fragment: to.fragment().to_owned() }
}

fn header(header: &FixedHeader) -> HeaderModel {
    let escaped_bytes = header.value().len() + header.value().matches(['"', '\\']).count();
    HeaderModel {
        name: header.name().to_owned(),
        lower_name: header.lower_name().to_owned(),
        value: header.value().to_owned(),
        is_only_for_success: header.is_only_for_success(),
        fits_nginx: header.name().len() <= NGINX_NAME_BYTES_MAX
            && escaped_bytes <= NGINX_VALUE_BYTES_MAX
            && !["server", "date"].contains(&header.lower_name()),
    }
}
