//! The path that removes a backend from the cluster.

use axum::Json;
use axum::body::Bytes;
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use scrimp_report::requests::RemovalRequest;
use tokio::sync::oneshot;

use super::routes::{Node, Via, failure, parameter};
use super::view::DoneView;

/// Removes the name in the query: `name=web-1`, optionally with `force=true`. Reads the body only to refuse a long one.
pub(super) async fn remove(State(shared): Node, RawQuery(query): RawQuery, _: Bytes) -> Response {
    // All users of this machine can use a loopback address, and a removal cannot be undone.
    if shared.via != Via::Unix && shared.token.is_none() {
        return failure(StatusCode::FORBIDDEN, "a removal needs the node's unix socket, or admin.token");
    }
    let Some(Ok(name)) = parameter(query.as_deref(), "name").map(str::parse) else {
        return failure(StatusCode::BAD_REQUEST, "name the backend or the reusable invitation with name=NAME");
    };
    let Some(requests) = &shared.sources.removals else {
        return failure(StatusCode::UNPROCESSABLE_ENTITY, "this node is a backend: run `scrimp remove` on a balancer");
    };
    let is_forced = parameter(query.as_deref(), "force") == Some("true");
    let (answer, answered) = oneshot::channel();
    let _ = requests.send(RemovalRequest { name, is_forced, answer }).await;
    match answered.await {
        Ok(Ok(message)) => Json(DoneView { message }).into_response(),
        Ok(Err(error)) => failure(StatusCode::UNPROCESSABLE_ENTITY, error),
        Err(_) => failure(StatusCode::SERVICE_UNAVAILABLE, "the node is shutting down"),
    }
}
