//! Runs the directives of nginx's rewrite module for one request: `return`, `rewrite`, `if` and `break`. This file
//! calls them steps.

use scrimp_model::name::DomainPattern;

use super::location::ONLY_STRIPS;
use super::parse::Directive;
use super::scope::Scope;
use crate::handling::{Handling, NO_FIXED_RESPONSE};
use crate::keys::{Keys, header};
use crate::pattern::{End, Pattern};
use crate::plan::Plan;
use crate::probe::{Mentions, Probe};
use crate::site::Site;

const NO_CONDITION: &str = "scrimp's rules depend only on host, path and method";

/// A marker character that is inserted into the target URL of an nginx redirect or rewrite, just before any part that
/// is copied from the request's path.
const PATH: char = '\u{1}';

/// The effect of an nginx `rewrite` directive on one request.
enum Rewrite {
    /// The regular expression does not match the path.
    NoMatch,
    /// The directive rewrites the request to this URL or path, in which `$1` is already filled in.
    To(String),
    /// The regular expression, or its use of `$1`, is not understood.
    Unknown,
}

/// The state of one sample request while nginx's handling of it in a `server` block is simulated.
#[derive(Clone)]
pub(super) struct Visit<'v> {
    pub(super) site: &'v Site,
    pub(super) probe: &'v Probe,
    pub(super) server: &'v Directive,
    /// The path, after `rewrite … break`.
    pub(super) path: String,
}

/// Returns the words of the condition of an `if`, without its parentheses and quotes.
pub(super) fn condition(directive: &Directive) -> Vec<&str> {
    let mut words: Vec<&str> = directive.args.iter().map(String::as_str).collect();
    if let [first, ..] = &mut words[..] {
        *first = first.trim_prefix('(');
    }
    if let [.., last] = &mut words[..] {
        *last = last.trim_suffix(')');
    }

    words.into_iter().filter(|word| !word.is_empty()).map(|word| word.trim_matches(['"', '\''])).collect()
}

/// Returns the strings that the right side of a comparison matches: the value itself for `=`, or the alternatives of a
/// regular expression like `^(A|B)$`. Returns `None` if it is not such a fixed list.
fn compared(operator: &str, value: &str) -> Option<Vec<String>> {
    match operator.trim_start_matches('!') {
        "=" => (!value.contains('$')).then(|| vec![value.to_owned()]),
        "~" => Pattern::regex(value, false)
            .globs
            .into_iter()
            .map(|glob| (glob.end == End::Here).then_some(glob.start))
            .collect(),
        _ => None,
    }
}

/// Adds the paths of a block's `rewrite` directives and the methods of its `if` directives to `mentions`.
pub(super) fn mention(block: &Directive, mentions: &mut Mentions) {
    for step in block.inner() {
        match (step.name.as_str(), &condition(step)[..]) {
            ("rewrite", _) => mentions.add("", &Pattern::regex(step.arg(0), false)),
            ("if", ["$request_method", operator, value]) => {
                mentions.add_methods(compared(operator, value).iter().flatten().map(String::as_str));
                mention(step, mentions);
            }
            ("if", _) => mention(step, mentions),
            _ => {}
        }
    }
}

/// Divides the hosts of a server into groups, so that each `if` has the same result for all hosts of a group.
pub(super) fn host_groups(server: &Directive, domains: &[DomainPattern]) -> Vec<Vec<DomainPattern>> {
    let (compared, others): (Vec<_>, Vec<_>) =
        domains.iter().cloned().partition(|domain| is_compared(server, &domain.to_string()));

    // A server without hosts needs one empty group, which stands for any host.
    let mut groups = Vec::new();
    if !others.is_empty() || domains.is_empty() {
        groups.push(others);
    }
    groups.extend(compared.into_iter().map(|domain| vec![domain]));
    groups
}

/// Whether any `if` within `block` compares a variable with `host`.
fn is_compared(block: &Directive, host: &str) -> bool {
    let mentions_host = |step: &Directive| {
        let [_, operator, value] = condition(step)[..] else { return false };
        compared(operator, value).is_some_and(|names| names.iter().any(|name| name == host))
    };
    block.inner().iter().any(|inner| (inner.name == "if" && mentions_host(inner)) || is_compared(inner, host))
}

impl Visit<'_> {
    /// Runs the `return`, `rewrite`, `if` and `break` directives of a block. Returns `None` if none of them responds,
    /// so that nginx continues with the request.
    pub(super) fn run(&mut self, block: &Directive, scope: &Scope<'_>, plan: &mut Plan) -> Option<Handling> {
        for step in block.inner() {
            let unknown = |reason| Some(Handling::unknown(step.line(), reason));
            let has_only = |names: &[&str]| {
                step.inner().iter().all(|inner| names.contains(&inner.name.as_str()) && inner.arg(0) != "$args")
            };

            match step.name.as_str() {
                "break" => break,
                "return" => return Some(self.respond(step, scope, plan)),
                "rewrite" => match (self.rewrite(step), step.arg(2)) {
                    (Rewrite::NoMatch, _) => {}
                    (Rewrite::To(to), flag) if ["permanent", "redirect"].contains(&flag) || to.contains("://") => {
                        // nginx appends the client's query, unless the replacement ends with a question mark.
                        let to = to.strip_suffix('?').map_or_else(|| format!("{to}$is_args$args"), str::to_owned);
                        let status = if flag == "permanent" { 301 } else { 302 };
                        return Some(self.redirect(step, status, &to, scope, plan));
                    }
                    (Rewrite::To(to), "break") if block.name == "location" && !to.contains(['$', '?']) => {
                        self.path = to.replace(PATH, "");
                        break;
                    }
                    _ => return unknown(ONLY_STRIPS),
                },

                "if" if has_only(&["set"]) => {}
                "if" => match self.holds(step, plan) {
                    Some(false) => {}
                    Some(true) if step.find("return").or_else(|| step.find("rewrite")).is_some() => {
                        let inner =
                            scope.enter(step.inner(), "", plan, |name| ["return", "rewrite", "break"].contains(&name));
                        return self.clone().run(step, &inner, plan).or_else(|| unknown(NO_CONDITION));
                    }
                    _ if has_only(&["set", "add_header", "expires", "access_log", "gzip"]) => {
                        let message = "scrimp cannot follow this condition, so it is left out";
                        plan.notes.weaken(&step.position, &step.text(), message);
                    }
                    _ => return unknown(NO_CONDITION),
                },
                _ => {}
            }
        }
        None
    }

    /// Whether the condition of an `if` holds. `None` if that depends on more than host, port and method.
    fn holds(&self, step: &Directive, plan: &mut Plan) -> Option<bool> {
        let (variable, operator, value) = match condition(step)[..] {
            [variable] => (variable, "!=", ""),
            [variable, operator] => (variable, operator, ""),
            [variable, operator, value] => (variable, operator, value),
            _ => return None,
        };
        let values = compared(operator, value)?;

        let site = self.site;
        let actual = match variable {
            "$scheme" => site.scheme().to_owned(),
            "$http_x_forwarded_proto" => {
                plan.notes.list(&step.position, &step.text(), "scrimp reads this header only from lb.trusted-proxies");
                site.scheme().to_owned()
            }
            "$https" | "$ssl_protocol" if !site.is_tls => String::new(),
            "$https" => "on".to_owned(),
            "$ssl_protocol" if values == [""] => "TLSv1.3".to_owned(),
            "$server_port" => site.port.to_string(),
            "$request_method" => self.probe.method.clone(),
            // Evaluate the condition for the site's first host only: `host_groups` has grouped the hosts so that each
            // `if` has the same result for all of them. That does not work for a wildcard, which stands for many hosts.
            "$host" | "$http_host" if site.domains.iter().all(|domain| matches!(domain, DomainPattern::Exact(_))) => {
                site.domains.first()?.to_string()
            }
            _ => return None,
        };
        Some(values.contains(&actual) != operator.starts_with('!'))
    }

    /// Returns the effect of a `rewrite` directive on this request.
    fn rewrite(&self, step: &Directive) -> Rewrite {
        let regex = step.arg(0);
        let to = step.arg(1);

        match Pattern::regex(regex, false).matches(&self.path) {
            None => Rewrite::Unknown,
            Some(false) => Rewrite::NoMatch,
            Some(true) if !to.contains("$1") => Rewrite::To(to.to_owned()),
            Some(true) => match self.captured(regex) {
                Some(rest) => Rewrite::To(to.replace("$1", &format!("{PATH}{rest}"))),
                None => Rewrite::Unknown,
            },
        }
    }

    /// Returns the part of the path that `regex` captures as `$1`. Returns `None` unless `regex` is a literal prefix
    /// followed by one group for the rest of the path, such as `^/a/(.*)$`.
    fn captured(&self, regex: &str) -> Option<&str> {
        let (start, group) =
            regex.trim_end_matches('$').split_once('(').filter(|(_, group)| [".*)", "/.*)"].contains(group))?;
        let is_anchored = regex.starts_with('^') || start.is_empty();
        if !is_anchored {
            return None;
        }

        let prefixes = Pattern::regex(&format!("^{}$", start.trim_start_matches('^')), false).globs;
        let mut rests =
            prefixes.iter().filter(|glob| glob.end == End::Here).filter_map(|glob| self.path.strip_prefix(&glob.start));
        rests.find(|rest| rest.starts_with('/') || !group.starts_with('/'))
    }

    /// Returns the response of a `return`.
    fn respond(&self, step: &Directive, scope: &Scope<'_>, plan: &mut Plan) -> Handling {
        // `return URL` without a status is a redirect with 302.
        let (status, text) = match step.arg(0).parse::<u16>() {
            Ok(status) => (status, step.arg(1)),
            Err(_) => (302, step.arg(0)),
        };
        if [301, 302, 303, 307, 308].contains(&status) {
            return self.redirect(step, status, text, scope, plan);
        }

        let mut keys = own_keys(scope, plan);
        let has_type = keys.sent_headers().any(|(name, _)| name == "content-type");
        let needs_type = !text.is_empty() && status < 400 && !has_type;
        if needs_type {
            match self.media_type(scope).and_then(|media_type| header("Content-Type", media_type).ok()) {
                Some(header) if header.value() == "text/plain" => {}
                Some(header) => keys.set_header(header),
                None => {
                    let message = "this gets the type text/plain: set Content-Type in `headers`";
                    plan.notes.list(&step.position, &step.text(), message);
                }
            }
        }

        // scrimp can only send a fixed body, so it cannot translate one with nginx variables. Send an error response
        // without its body, and treat any other response as untranslatable.
        let has_variable = text.contains('$');
        if has_variable && status < 400 {
            return Handling::unknown(step.line(), NO_FIXED_RESPONSE);
        }
        let body = if has_variable || status == 204 { "" } else { text };
        Handling::respond(step.line(), status, body, keys)
    }

    /// Returns the media type that nginx gives the body of a `return`, which depends on the extension of the request's
    /// path. `None` if it is not known.
    fn media_type<'s>(&self, scope: &Scope<'s>) -> Option<&'s str> {
        if scope.types.is_some() {
            return None;
        }

        match self.path.rsplit('/').next().and_then(|name| name.rsplit_once('.')) {
            Some((_, "txt")) => Some("text/plain"),
            Some((_, "html")) => Some("text/html"),
            Some((_, "json")) => Some("application/json"),
            Some((name, _)) if !name.is_empty() => None,
            _ => Some(scope.default_type.map_or("text/plain", |line| line.arg(0))),
        }
    }

    /// Returns the redirect of a `return` or `rewrite` to the URL `to`. It is unknown if the URL has unsupported
    /// variables.
    fn redirect(&self, step: &Directive, status: u16, to: &str, scope: &Scope<'_>, plan: &mut Plan) -> Handling {
        let name = self.server.find("server_name").map_or("", |names| names.arg(0));
        let to = to.replace("$scheme", self.site.scheme()).replace("$http_host", "$host").replace("$server_name", name);
        let to = to.replace("$request_uri", "$uri$is_args$args").replace("$uri", &format!("{PATH}{}", self.probe.path));
        let (to, keeps_query) = to.strip_suffix("$is_args$args").map_or((to.as_str(), false), |to| (to, true));

        let has_path = to.contains(PATH);
        if has_path && !keeps_query {
            plan.notes.list(&step.position, &step.text(), "nginx dropped the query here, and scrimp keeps it");
        }

        let to = to.replace(PATH, "");
        let keys = own_keys(scope, plan);
        if to.replace("$host", "").contains('$') {
            return Handling::unknown(step.line(), NO_FIXED_RESPONSE);
        }
        Handling::redirect(step.line(), status, (&to, keeps_query || has_path), self.site.scheme(), keys)
    }
}

/// Returns the scrimp settings that apply to a response of `return` or `rewrite`. They have no IP allowlist and no
/// passwords, because nginx sends such a response before its access checks.
fn own_keys(scope: &Scope<'_>, plan: &mut Plan) -> Keys {
    scope.values.open_keys(plan).for_own_response()
}
