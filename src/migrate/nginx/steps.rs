//! Runs the directives of nginx's rewrite module for one request: `return`, `rewrite`, `if` and `break`.

use scrimp_model::name::DomainPattern;

use super::location::ONLY_STRIPS;
use super::parse::Directive;
use super::scope::Scope;
use crate::handling::{Handling, NO_FIXED_ANSWER};
use crate::keys::{Keys, header};
use crate::pattern::{End, Pattern};
use crate::plan::Plan;
use crate::probe::{Mentions, Probe};
use crate::site::Site;

const NO_CONDITION: &str = "scrimp's rules depend only on host, path and method";

/// One request on its way through a server.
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
        *first = first.strip_prefix('(').unwrap_or(first);
    }
    if let [.., last] = &mut words[..] {
        *last = last.strip_suffix(')').unwrap_or(last);
    }
    words.into_iter().filter(|word| !word.is_empty()).map(|word| word.trim_matches(['"', '\''])).collect()
}

/// Returns the texts that the right side of a comparison stands for: itself, or the alternatives of `^(A|B)$`.
fn compared(operator: &str, value: &str) -> Option<Vec<String>> {
    match operator.trim_start_matches('!') {
        "=" => (!value.contains('$')).then(|| vec![value.to_owned()]),
        "~" => Pattern::regex(value, false)
            .globs
            .into_iter()
            .map(|one| (one.end == End::Here).then_some(one.start))
            .collect(),
        _ => None,
    }
}

/// Adds the paths and methods that the steps of a block tell apart.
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

/// Divides the hosts of a server into groups that no `if` tells apart.
pub(super) fn host_groups(server: &Directive, domains: &[DomainPattern]) -> Vec<Vec<DomainPattern>> {
    fn is_compared(block: &Directive, host: &str) -> bool {
        let names_it = |one: &Directive| matches!(condition(one)[..], [_, operator, value] if compared(operator, value).is_some_and(|all| all.iter().any(|name| name == host)));
        block.inner().iter().any(|one| one.name == "if" && names_it(one) || is_compared(one, host))
    }
    let (named, others): (Vec<_>, Vec<_>) =
        domains.iter().cloned().partition(|one| is_compared(server, &one.to_string()));
    let others = (named.is_empty() || !others.is_empty()).then_some(others);
    others.into_iter().chain(named.into_iter().map(|one| vec![one])).collect()
}

impl Visit<'_> {
    /// Runs the steps of a block. Returns `None` if the request goes on.
    pub(super) fn run(&mut self, block: &Directive, scope: &Scope<'_>, plan: &mut Plan) -> Option<Handling> {
        for step in block.inner() {
            let unknown = |reason| Some(Handling::unknown(step.line(), reason));
            let has_only = |names: &[&str]| {
                step.inner().iter().all(|one| names.contains(&one.name.as_str()) && one.arg(0) != "$args")
            };
            match step.name.as_str() {
                "break" => break,
                "return" => return Some(self.answer(step, scope, plan)),
                "rewrite" => match (self.rewritten(step), step.arg(2)) {
                    (Some(None), _) => {}
                    (Some(Some(to)), flag) if ["permanent", "redirect"].contains(&flag) || to.contains("://") => {
                        // The query follows, unless the address ends with a question mark.
                        let to = to.strip_suffix('?').map_or_else(|| format!("{to}$is_args$args"), str::to_owned);
                        return Some(self.redirect(
                            step,
                            if flag == "permanent" { 301 } else { 302 },
                            &to,
                            scope,
                            plan,
                        ));
                    }
                    (Some(Some(to)), "break") if block.name == "location" && !to.contains(['$', '?']) => {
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
                        plan.notes.weaken(
                            &step.position,
                            &step.text(),
                            "scrimp cannot follow this condition, so it is left out",
                        );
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
        let (site, values) = (self.site, compared(operator, value)?);
        let own = match variable {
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
            // All hosts of the site give the same result: see `host_groups`. A wildcard stands for several.
            "$host" | "$http_host" if site.domains.iter().all(|domain| matches!(domain, DomainPattern::Exact(_))) => {
                site.domains.first()?.to_string()
            }
            _ => return None,
        };
        Some(values.contains(&own) != operator.starts_with('!'))
    }

    /// Returns the replacement of a `rewrite` with its `$1`, or `Some(None)` if it does not match. `None` if that is not known.
    #[allow(clippy::option_option, reason = "both layers are documented")]
    fn rewritten(&self, step: &Directive) -> Option<Option<String>> {
        let (regex, to) = (step.arg(0), step.arg(1));
        if !Pattern::regex(regex, false).matches(&self.path)? {
            return Some(None);
        }
        if !to.contains("$1") {
            return Some(Some(to.to_owned()));
        }
        // Only a last group for the rest of the path, behind a plain text.
        let (start, group) =
            regex.trim_end_matches('$').split_once('(').filter(|(_, group)| [".*)", "/.*)"].contains(group))?;
        let starts = Pattern::regex(&format!("^{}$", start.trim_start_matches('^')), false).globs;
        let is_anchored = regex.starts_with('^') || start.is_empty();
        let mut rests =
            starts.iter().filter(|one| one.end == End::Here).filter_map(|one| self.path.strip_prefix(&one.start));
        let rest = rests.find(|rest| is_anchored && (rest.starts_with('/') || !group.starts_with('/')))?;
        Some(Some(to.replace("$1", &format!("{PATH}{rest}"))))
    }

    /// Returns the response of a `return`.
    fn answer(&self, step: &Directive, scope: &Scope<'_>, plan: &mut Plan) -> Handling {
        let (status, text) =
            step.arg(0).parse::<u16>().map_or_else(|_| (302, step.arg(0)), |status| (status, step.arg(1)));
        if [301, 302, 303, 307, 308].contains(&status) {
            return self.redirect(step, status, text, scope, plan);
        }
        let mut keys = own_keys(scope, plan);
        let media_type = match self.path.rsplit('/').next().and_then(|name| name.rsplit_once('.')) {
            _ if text.is_empty() || status >= 400 || keys.sent_headers().any(|(name, _)| name == "content-type") => {
                Some("text/plain")
            }
            _ if scope.types.is_some() => None,
            Some((_, "txt")) => Some("text/plain"),
            Some((_, "html")) => Some("text/html"),
            Some((_, "json")) => Some("application/json"),
            Some((name, _)) if !name.is_empty() => None,
            _ => Some(scope.default_type.map_or("text/plain", |line| line.arg(0))),
        };
        match media_type.and_then(|one| header("Content-Type", one).ok()) {
            Some(one) if one.value() == "text/plain" => {}
            Some(one) => keys.set_header(one),
            None => plan.notes.list(
                &step.position,
                &step.text(),
                "this gets the type text/plain: set Content-Type in `headers`",
            ),
        }
        match text.contains('$') {
            true if status < 400 => Handling::unknown(step.line(), NO_FIXED_ANSWER),
            has_variable => {
                Handling::respond(step.line(), status, if has_variable || status == 204 { "" } else { text }, keys)
            }
        }
    }

    fn redirect(&self, step: &Directive, status: u16, to: &str, scope: &Scope<'_>, plan: &mut Plan) -> Handling {
        let name = self.server.find("server_name").map_or("", |names| names.arg(0));
        let to = to.replace("$scheme", self.site.scheme()).replace("$http_host", "$host").replace("$server_name", name);
        let to = to.replace("$request_uri", "$uri$is_args$args").replace("$uri", &format!("{PATH}{}", self.probe.path));
        let (to, keeps_query) = to.strip_suffix("$is_args$args").map_or((to.as_str(), false), |to| (to, true));
        let has_path = to.contains(PATH);
        if has_path && !keeps_query {
            plan.notes.list(&step.position, &step.text(), "nginx dropped the query here, and scrimp keeps it");
        }
        let (to, keys) = (to.replace(PATH, ""), own_keys(scope, plan));
        match to.replace("$host", "").contains('$') {
            true => Handling::unknown(step.line(), NO_FIXED_ANSWER),
            false => Handling::redirect(step.line(), status, (&to, keeps_query || has_path), self.site.scheme(), keys),
        }
    }
}

/// Marks the place in an address at which a part of the client's path begins.
const PATH: char = '\u{1}';

fn own_keys(scope: &Scope<'_>, plan: &mut Plan) -> Keys {
    scope.values.open_keys(plan).for_own_response()
}
