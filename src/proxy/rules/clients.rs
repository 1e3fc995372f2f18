//! Enforces the setting `clients`: rejects a client that is not in the IP allowlist for the request's path.

use scrimp_model::app::Clients;

use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::http::request::Request;
use crate::rules::{RouteContext, Verdict};

/// Responds with status 403 if the path's allowlist does not contain the client.
pub(super) fn apply(route: &RouteContext<'_>, request: &Request, clients: &Clients) -> Verdict {
    let RouteContext { client, pool, table, .. } = route;
    let values = route.found.guard;

    let rule = if values.path == table.base.path { "" } else { values.path.as_str() };
    let separator = if rule.is_empty() { "" } else { ", rule " };
    let context = format_args!("HTTP port {}{separator}{rule}", client.port);

    match client.worker.list_admits(pool, clients, request.client, context) {
        true => Verdict::Continue(()),
        false => Verdict::Break(OwnResponse::page(Page::Forbidden)),
    }
}
