//! The handler of `scrimp alert --forget`.

use axum::body::Bytes;
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use scrimp_report::requests::ForgetRequest;

use super::routes::{Node, failure, parameter, run_command};

/// Ends the alert in the query, such as `id=3fa2b1c9`. The request body is read only to enforce its size limit.
pub(super) async fn forget(State(shared): Node, RawQuery(query): RawQuery, _: Bytes) -> Response {
    let Some(requests) = &shared.sources.alerts else {
        return failure(StatusCode::UNPROCESSABLE_ENTITY, "this node is a backend: run this command on a balancer");
    };
    let Some(Ok(id)) = parameter(query.as_deref(), "id").map(str::parse) else {
        return failure(StatusCode::BAD_REQUEST, "specify the alert with id=ID, as `scrimp status` shows it");
    };

    run_command(requests, |reply| ForgetRequest { id, reply }).await
}
