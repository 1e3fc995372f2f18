//! Arranges the routes of a site as applications with rules.
//!
//! A route becomes a rule of the application above it if it has the same backends. A guard that no key stands for becomes a
//! rule with `clients = "none"`, in each application above it.

use scrimp_model::app::{ClientRange, Clients, Redirect, Rule};
use scrimp_model::name::PathPrefix;

use crate::keys::Keys;
use crate::notes::Notes;
use crate::plan::app_name;
use crate::protection::{Guard, LineId};
use crate::site::{Move, PERMANENT, Route, Site, same_values};

/// The values of an application for one path and those below it.
#[derive(Clone)]
struct Level {
    path: PathPrefix,
    keys: Keys,
    enforced: Vec<LineId>,
    redirect: Option<Redirect>,
    /// Whether all clients are refused in place of a guard.
    is_closed: bool,
}

/// An application, before it gets a port and a name.
pub(super) struct Draft<'s> {
    pub(super) route: &'s Route,
    /// The application's own values, and then those of its rules. A shorter path comes first.
    levels: Vec<Level>,
}

impl Level {
    fn of(route: &Route) -> Self {
        let (path, keys, enforced) = (route.path.clone(), route.keys.clone(), route.enforced.clone());
        Self { path, keys, enforced, redirect: None, is_closed: false }
    }
}

/// Returns the last of these levels that covers a path.
fn level_for<'l>(levels: &'l [Level], path: &PathPrefix) -> Option<&'l Level> {
    levels.iter().rfind(|level| level.path.covers_any_case(path.as_str()))
}

impl Draft<'_> {
    /// Returns the application's own values as a rule, and its rules.
    pub(super) fn rules(&self) -> (Rule, Vec<Rule>) {
        let own = self.route.keys.rule(&self.route.path, &Keys::default());
        let rule = |(at, level): (usize, &Level)| {
            let above = level_for(&self.levels[..at], &level.path).map_or(&self.route.keys, |above| &above.keys);
            let rule = Rule { redirect: level.redirect.clone(), ..level.keys.rule(&level.path, above) };
            (rule != Rule::new(level.path.clone())).then_some(rule)
        };
        (own, self.levels.iter().enumerate().filter_map(rule).collect())
    }

    /// Returns the level for exactly this path. A new one has the values of the level above.
    fn level_at(&mut self, path: &PathPrefix) -> Option<&mut Level> {
        let above = level_for(&self.levels, path)?;
        if above.path.folded() != path.folded() {
            let level = Level { path: path.clone(), redirect: None, ..above.clone() };
            self.levels.push(level);
        }
        self.levels.iter_mut().rfind(|level| level.path.folded() == path.folded())
    }

    /// Adds a route as a rule. Returns whether that is possible.
    fn take(&mut self, route: &Route, notes: &mut Notes) -> bool {
        let own = self.route;
        let Some(above) = level_for(&self.levels, &route.path).filter(|_| own.has_target_of(route)) else {
            return false;
        };
        if above.path.folded() == route.path.folded() {
            if above.keys != route.keys {
                notes.list(&route.position, &route.setting, same_values(above.path.as_str()));
            }
            return true;
        }
        let is_redirected = |level: &Level| {
            level.redirect.as_ref().is_some_and(Redirect::keeps_rest) && level.path.covers_any_case(route.path.as_str())
        };
        let fits = (own.compress, own.streams_requests) == (route.compress, route.streams_requests)
            && route.keys.can_override(&above.keys)
            && !self.levels.iter().any(is_redirected);
        self.levels.extend(fits.then(|| Level::of(route)));
        fits
    }

    /// Refuses all clients at the path of a guard, unless a key stands for it. Returns whether that was needed.
    fn close(&mut self, guard: &Guard, path: &PathPrefix) -> bool {
        let is_open = |level: &Level| !level.is_closed && !level.enforced.contains(&guard.id);
        if !guard.can_close(self.route) || !level_for(&self.levels, path).is_some_and(is_open) {
            return false;
        }
        let Some(level) = self.level_at(path) else { return false };
        level.keys.clients = Clients::try_from(vec![ClientRange::None]).ok();
        level.is_closed = true;
        true
    }
}

/// A part of a site that has a path.
enum Part<'s> {
    Route(&'s Route),
    Move(&'s Move),
    Guard(&'s Guard),
}

/// Returns the applications for these routes of a site. No guard may block one of the routes: see `Protection::allows`.
pub(super) fn arrange<'s>(
    site: &'s Site,
    routes: &[&'s Route],
    lost: &'s [Guard],
    notes: &mut Notes,
) -> Vec<Draft<'s>> {
    let guards = site.guards.iter().chain(lost).filter(|guard| !guard.is_replaced(site));
    let mut parts: Vec<(PathPrefix, Part<'s>)> =
        routes.iter().map(|route| (route.path.clone(), Part::Route(route))).collect();
    parts.extend(site.moves.iter().map(|one| (one.path.clone(), Part::Move(one))));
    parts.extend(guards.filter_map(|guard| Some((guard.path.parse().ok()?, Part::Guard(guard)))));
    parts.sort_by_key(|(path, _)| path.segments().count());
    let mut drafts: Vec<Draft<'s>> = Vec::new();
    for (path, part) in parts {
        let nearest = drafts.iter_mut().rfind(|draft| draft.route.path.covers(path.as_str()));
        match part {
            Part::Route(route) => {
                if nearest.is_some_and(|draft| draft.take(route, notes)) {
                    continue;
                }
                if route.stripped.as_ref().is_none_or(|prefix| *prefix == route.path) {
                    drafts.push(Draft { route, levels: vec![Level::of(route)] });
                } else {
                    let message =
                        "scrimp strips the whole path of an application, so the values for this path are left out";
                    notes.list(&route.position, &route.setting, message);
                }
            }
            Part::Move(Move { position, setting, to, is_permanent, .. }) => {
                if nearest.is_none() {
                    notes.list(position, setting, "a redirect is a rule of an application, and none has this path");
                } else if !is_permanent {
                    notes.list(position, setting, PERMANENT);
                }
                for level in drafts.iter_mut().filter_map(|draft| draft.level_at(&path)) {
                    level.redirect.get_or_insert_with(|| to.clone());
                }
            }
            Part::Guard(guard) => {
                let is_enforced = |route: &&Route| route.path == path && route.enforced.contains(&guard.id);
                let is_served = routes.iter().any(is_enforced);
                for draft in &mut drafts {
                    if draft.close(guard, &path) && !is_served {
                        let message = format!(
                            "scrimp cannot follow this line, or it refuses requests. The application {} would get them, so \
                             it refuses all clients at {path} and below. If it may serve them, remove `clients` from \
                             that rule",
                            app_name(&site.name_of(draft.route))
                        );
                        notes.list(&guard.position, &guard.setting, message);
                    }
                }
            }
        }
    }
    drafts.sort_by_key(|draft| site.routes.iter().position(|route| std::ptr::eq(route, draft.route)));
    drafts
}
