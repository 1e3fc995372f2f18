//! The handler of `scrimp alert --forget`.

use axum::Json;
use axum::body::Bytes;
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use scrimp_report::requests::ForgetRequest;
use tokio::sync::oneshot;

use super::routes::{Node, failure, parameter, shutting_down};
use super::view::DoneView;

/// Ends the alert in the query, such as `id=3fa2b1c9`. The request body is read only to enforce its size limit.
pub(super) async fn forget(State(shared): Node, RawQuery(query): RawQuery, _: Bytes) -> Response {
    let Some(requests) = &shared.sources.alerts else {
        return failure(StatusCode::UNPROCESSABLE_ENTITY, "this node is a backend: run this command on a balancer");
    };
    let Some(Ok(id)) = parameter(query.as_deref(), "id").map(str::parse) else {
        return failure(StatusCode::BAD_REQUEST, "specify the alert with id=ID, as `scrimp status` shows it");
    };

    // A failed send drops `reply`, which is handled below as a shutdown.
    let (reply, replied) = oneshot::channel();
    let _ = requests.send(ForgetRequest { id, reply }).await;
    match replied.await {
        Ok(Ok(message)) => Json(DoneView { message }).into_response(),
        Ok(Err(error)) => failure(StatusCode::UNPROCESSABLE_ENTITY, error),
        Err(_) => shutting_down(),
    }
}
