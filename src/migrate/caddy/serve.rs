//! Translates the handlers that answer requests into routes and redirects, with the changes of the handlers before them.

use scrimp_model::name::{DomainPattern, PathPrefix};

use super::keys::{self, Effect};
use super::matcher::{Matched, PathRule};
use super::{Context, NO_CHANGES, ONLY_STRIPS, guards, list, proxy, texts_of, tls};
use crate::json::Json;
use crate::plan::{Plan, app_name};
use crate::protection::{Guard, LineId};
use crate::site::{Move, Route, Site, Upstream};

impl Context<'_> {
    /// Returns the values that a `header`, `request_body` or `basic_auth` sets.
    pub(super) fn effects(&self, handler: &Json, matched: &Matched, site: &Site, plan: &mut Plan) -> Vec<Effect> {
        if handler.text_of("handler") == Some("authentication") {
            let host = site.domains.first().map_or_else(|| "web".to_owned(), ToString::to_string);
            let path = matched.paths.first().map_or("", |path| path.prefix.as_str());
            let file = format!("/etc/scrimp/{}.users", app_name(&format!("{host}{path}")));
            return keys::users(handler, &file, self.disk, plan).map(Effect::Users).into_iter().collect();
        }
        let mut effects = Vec::new();
        for (key, value) in handler.entries() {
            match (key.as_str(), value.text().parse()) {
                ("handler", _) => {}
                ("response", _) => effects.extend(keys::headers(value, plan).into_iter().map(Effect::Header)),
                ("max_size", Ok(bytes)) => effects.push(Effect::MaxBody(bytes)),
                _ => list(plan, value, NO_CHANGES),
            }
        }
        effects
    }

    pub(super) fn reverse_proxy(&self, handler: &Json, matched: &Matched, site: &mut Site, plan: &mut Plan) {
        let other_rewrite = || self.rewrites.first().filter(|_| !matched.paths.iter().all(|path| self.strips(path)));
        let upstream = if self.is_partial {
            list(
                plan,
                handler,
                "scrimp chooses applications by host and by the beginning of the path, so this is left out",
            );
            None
        } else if let Some(rewrite) = self.fallback.map(|(route, _)| route).or_else(|| other_rewrite().copied()) {
            list(plan, rewrite, ONLY_STRIPS);
            None
        } else {
            proxy::upstream(handler, plan)
        };
        let Some(upstream) = upstream else {
            // Its backend may check a login.
            plan.has_lost_backends = true;
            return guards::protect(handler, &matched.paths, site);
        };
        if let Some(path) = self.inexact {
            list(plan, path, "scrimp uses this for the path itself and for all below it, and for no others");
        }
        matched.paths.iter().for_each(|path| self.add_routes(handler, path, &upstream, site, plan));
    }

    /// Adds the routes of a `file_server`. Returns whether `files` can serve all of its paths.
    pub(super) fn files(&self, handler: &Json, matched: &Matched, site: &mut Site, plan: &mut Plan) -> bool {
        let upstream = |path: &PathRule| {
            let root = handler.text_of("root").or_else(|| keys::root(&self.changes, path))?;
            // Caddy always hides its own configuration.
            let is_outside = |file: &&str| file.contains("Caddyfile") && !file.starts_with(root);
            let hides_nothing = texts_of(handler, "hide").iter().all(is_outside);
            let is_plain =
                hides_nothing && handler.get("pass_thru").is_none() && (self.rewrites.is_empty() || self.strips(path));
            let is_file = path.prefix.segments().last().is_some_and(|name| name.contains('.'));
            Upstream::files(root, self.fallback.map(|(_, file)| file))
                .filter(|_| is_plain && (is_file || !path.is_exact))
        };
        let Some(upstreams) = matched.paths.iter().map(upstream).collect::<Option<Vec<Upstream>>>() else {
            return false;
        };
        handler
            .note_unknown_keys(&["handler", "hide", "root", "precompressed", "precompressed_order"], &mut plan.notes);
        for (path, upstream) in matched.paths.iter().zip(&upstreams) {
            self.add_routes(handler, path, upstream, site, plan);
        }
        true
    }

    /// Translates a `redir`. Returns whether scrimp supports this kind of redirect.
    pub(super) fn redirect(&self, handler: &Json, matched: &Matched, site: &mut Site, plan: &mut Plan) -> bool {
        let (position, setting, status) = (&handler.position, &handler.path, guards::status(handler));
        let location = handler.get("headers").and_then(|all| all.get("Location")?.texts().next());
        let Some(location) = location.filter(|_| ["301", "302", "307", "308"].contains(&status)) else { return false };
        let (start, is_permanent) = (location.strip_suffix("{http.request.uri}"), ["301", "308"].contains(&status));
        let whole = start.and_then(|start| start.split_once("://")).filter(|_| matched.paths == [PathRule::root()]);
        if let Some((scheme, host)) = whole.filter(|_| self.rewrites.is_empty() && !site.has_backends()) {
            let own_host = (host == "{http.request.host}").then(|| site.domains.clone());
            let Some(to) = own_host.or_else(|| Some(vec![host.parse::<DomainPattern>().ok()?])) else { return false };
            let is_secure = site.ports.iter().any(|(_, is_tls)| *is_tls);
            if to == site.domains && (is_secure || scheme != "https") {
                return false;
            }
            if is_secure {
                tls::certificates(self.server, self.tls, position, &site.domains, plan);
            }
            if scheme == "https" {
                plan.add_redirect(position, setting, site, to, is_permanent);
            } else {
                plan.add_alias(position, setting, site, host, is_permanent);
            }
            return true;
        }
        matched.paths.iter().all(|path| {
            let kept = if self.strips(path) { "" } else { path.prefix.as_str() };
            let to = match start {
                Some(start) if path.is_exact => format!("{start}{kept}"),
                Some(start) => format!("{start}{}/*", kept.trim_end_matches('/')),
                None => location.to_owned(),
            };
            let is_whole = path.is_exact || (start.is_some() && path.prefix.as_str().ends_with('/'));
            let is_plain = is_whole && (self.rewrites.is_empty() || self.strips(path));
            to.parse().is_ok_and(|to| {
                let (position, setting, replaced) = (position.clone(), setting.clone(), Some(LineId::of(handler)));
                is_plain
                    && site.add_move(Move { position, setting, replaced, path: path.prefix.clone(), to, is_permanent })
            })
        })
    }

    /// Whether the only rewrite so far has removed exactly this path.
    fn strips(&self, path: &PathRule) -> bool {
        let [rewrite] = self.rewrites[..] else { return false };
        let prefix = rewrite.text_of("strip_path_prefix").and_then(|prefix| prefix.parse::<PathPrefix>().ok());
        let is_own = prefix.is_some_and(|prefix| !prefix.is_root() && prefix.segments().eq(path.prefix.segments()));
        is_own && rewrite.entries().len() == 2 && !path.is_exact
    }

    /// Adds the route for a path, and one for each path below it that earlier handlers have changed.
    fn add_routes(&self, handler: &Json, path: &PathRule, upstream: &Upstream, site: &mut Site, plan: &mut Plan) {
        if site.prefix_route(&path.prefix).is_some() {
            return list(plan, handler, "an earlier route takes these requests");
        }
        let is_below = |other: &&PathRule| {
            !path.is_exact
                && *other != path
                && path.prefix.covers(other.prefix.as_str())
                && site.prefix_route(&other.prefix).is_none()
        };
        let mut paths: Vec<&PathRule> = self.changes.iter().map(|change| &change.path).filter(is_below).collect();
        paths.sort_unstable();
        paths.dedup();
        let stripped = self.strips(path).then(|| path.prefix.clone());
        let earlier = site.guards.len();
        for own in std::iter::once(path).chain(paths) {
            // An earlier handler runs first, even if its path is shorter.
            let around = site.guards[..earlier].iter().filter(|guard| guard.is_around(&own.prefix));
            let mut copies: Vec<Guard> = Vec::new();
            for guard in around.filter(|_| !own.is_exact) {
                if copies.iter().all(|copy| copy.id != guard.id) {
                    copies.push(Guard { path: own.prefix.to_string(), ..guard.clone() });
                }
            }
            site.guards.extend(copies);
            let mut route = Route::new(handler.position.clone(), handler.path.clone(), upstream.clone());
            (route.keys, route.enforced) = keys::keys(&self.changes, own);
            if !route.serves_files() {
                keys::add_proxy(handler, &mut route.keys, plan);
            }
            route.keys.fit_headers(&handler.position, &mut plan.notes);
            let (path, stripped) = (own.prefix.clone(), stripped.clone());
            site.routes.push(Route { path, is_exact: own.is_exact, stripped, compress: self.compress, ..route });
        }
    }
}
