//! The routes that an application claims.

use super::{App, PATHS_MAX};
use crate::name::{DomainPattern, PathPrefix};

/// Returns each host and path that an application claims. `/api` and `/api/` are the same route.
#[must_use]
pub fn claimed_routes(app: &App) -> Vec<(Option<DomainPattern>, PathPrefix)> {
    if app.is_internal() {
        return Vec::new();
    }

    if !app.has_domains() {
        return vec![(None, PathPrefix::root())];
    }

    let paths = || app.paths.iter().take(PATHS_MAX).map(PathPrefix::trimmed);
    match app.domains.as_slice() {
        [] => paths().map(|path| (None, path)).collect(),
        domains => domains.iter().flat_map(|domain| paths().map(move |path| (Some(domain.clone()), path))).collect(),
    }
}
