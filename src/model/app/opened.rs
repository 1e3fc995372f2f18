//! Finds the protected paths that a change of a site opens. This module does no I/O.

use std::collections::BTreeSet;

use crate::app::{App, Rule, Transport, claimed_routes};
use crate::name::{DomainPattern, PathPrefix};

/// Returns the hosts and paths, such as `example.com/admin`, that the `old` applications protect and the `new` ones do
/// not. Rules with conditions, such as `methods`, count as if they applied to their whole path.
#[must_use]
pub fn opened_paths(old: &[&App], new: &[&App]) -> BTreeSet<String> {
    let mut opened = BTreeSet::new();
    for app in old {
        for (host, route) in claimed_routes(app) {
            // The port of a TCP application without domains closes with it.
            if host.is_none() && app.protocol.transport() != Transport::Http {
                continue;
            }

            let paths = protecting_rules(app).filter_map(|rule| overlap(&rule.path, &route));
            for path in paths.filter(|path| !is_protected(app, host.as_ref(), path, new)) {
                let host = host.as_ref().map_or_else(|| "*".to_owned(), ToString::to_string);
                opened.insert(format!("{host}{path}"));
            }
        }
    }
    opened
}

fn protecting_rules(app: &App) -> impl Iterator<Item = &Rule> {
    app.settings.all_rules().filter(|rule| rule.protects())
}

/// Returns the longer of two paths, or `None` if neither covers the other.
fn overlap<'a>(rule: &'a PathPrefix, route: &'a PathPrefix) -> Option<&'a PathPrefix> {
    if rule.covers_any_case(route.as_str()) { Some(route) } else { route.covers(rule.as_str()).then_some(rule) }
}

/// Whether the one among the `new` applications that gets the requests of `old` for `host` and `path` protects them.
fn is_protected(old: &App, host: Option<&DomainPattern>, path: &PathPrefix, new: &[&App]) -> bool {
    let on_same_port = new.iter().filter(|app| app.listen == old.listen);
    let ranked = on_same_port.filter_map(|app| Some((specificity(app, host, path)?, app)));

    let best = ranked.max_by_key(|(specificity, _)| *specificity);
    best.is_some_and(|(_, app)| protecting_rules(app).any(|rule| rule.path.covers_any_case(path.as_str())))
}

/// Ranks the best route of `app` for `host` and `path` as a balancer does: by its host, and then by its path. Returns
/// `None` if no route matches.
fn specificity(app: &App, host: Option<&DomainPattern>, path: &PathPrefix) -> Option<(usize, usize)> {
    let rank = |domain: &DomainPattern| match domain {
        DomainPattern::Exact(_) => usize::MAX,
        DomainPattern::Wildcard(parent) => parent.as_str().len(),
    };
    let matching = app.domains.iter().filter(|domain| host.is_some_and(|host| domain.covers(host)));
    let of_host = if app.domains.is_empty() { 0 } else { matching.map(rank).max()? };

    let of_path = app.paths.iter().filter(|own| own.covers(path.as_str())).map(|own| own.segments().count()).max()?;
    Some((of_host, of_path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::{Clients, Protocol};
    use crate::name::HTTP_PORT;

    fn app(name: &str, path: &str) -> App {
        let mut app = App {
            domains: vec!["shop.example".parse().unwrap()],
            paths: vec![path.parse().unwrap()],
            ..App::new(name.parse().unwrap(), Protocol::Http, "8080".parse().unwrap(), HTTP_PORT)
        };
        app.normalize();
        app
    }

    fn admin() -> App {
        let mut app = app("admin", "/admin");
        app.settings_mut().root.clients = Some(Clients::internal());
        app
    }

    #[test]
    fn opened_paths_are_those_that_lose_their_protection() {
        let plain = app("web", "/");
        let mut with_rule = plain.clone();
        let mut rule = Rule::new("/admin".parse().unwrap());
        rule.clients = Some(Clients::internal());
        with_rule.settings_mut().rules.push(rule);

        let opened = |old: &App, new: &[&App]| Vec::from_iter(opened_paths(&[old], new)).join(" ");
        assert_eq!(opened(&admin(), &[&plain]), "shop.example/admin");
        assert_eq!(opened(&with_rule, &[&plain]), "shop.example/admin");
        assert_eq!(opened(&admin(), &[&with_rule]), "");
        assert_eq!(opened(&with_rule, &[&plain, &admin()]), "");
        assert_eq!(opened(&plain, &[]), "");
    }
}
