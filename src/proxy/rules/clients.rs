//! Refuses a client that is not in the application's IP allowlist, the setting `clients`.

use crate::http::page::Page;
use crate::rules::RouteContext;

/// Answers with status 403.
#[inline]
pub(super) fn apply(route: &RouteContext<'_>) -> Result<(), Page> {
    let RouteContext { client, address, pool } = route;
    let is_admitted = pool.settings.clients.is_none()
        || client.worker.admits(pool, *address, format_args!("HTTP port {}", client.port));
    if is_admitted { Ok(()) } else { Err(Page::Forbidden) }
}
