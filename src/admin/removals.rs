//! The handlers of `scrimp revoke` and `scrimp admit`, which remove backends from the cluster and admit them.

use axum::body::Bytes;
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use scrimp_report::requests::{RemovalAction, RemovalRequest};

use super::routes::{Node, Via, failure, parameter, run_command};

/// Removes the backend or reusable invitation in the query: `name=web-1`, optionally with `force=true`. The request
/// body is read only to enforce its size limit.
pub(super) async fn remove(node: Node, RawQuery(query): RawQuery, _: Bytes) -> Response {
    let Some(Ok(name)) = parameter(query.as_deref(), "name").map(str::parse) else {
        return failure(StatusCode::BAD_REQUEST, "specify the backend or the reusable invitation with name=NAME");
    };

    let is_forced = parameter(query.as_deref(), "force") == Some("true");
    send_request(node, RemovalAction::Remove { name, is_forced }).await
}

/// Makes the balancer stop waiting for the list of removed backends, so that it admits backends again. The query may
/// list backends to remove first: `except=web-1,web-2`.
pub(super) async fn admit(node: Node, RawQuery(query): RawQuery, _: Bytes) -> Response {
    let lists = query.iter().flat_map(|query| query.split('&')).filter_map(|part| part.strip_prefix("except="));
    match lists.flat_map(|names| names.split_terminator(',')).map(str::parse).collect() {
        Ok(exceptions) => send_request(node, RemovalAction::Admit(exceptions)).await,
        Err(_) => failure(StatusCode::BAD_REQUEST, "except is not a list of names such as web-1,web-2"),
    }
}

/// Passes a request to remove or admit backends to this node's balancer, and turns its reply into an HTTP response.
async fn send_request(State(shared): Node, action: RemovalAction) -> Response {
    // Require the unix socket or a token: any user of this machine can connect to a loopback address, and a removal
    // cannot be undone.
    if shared.via != Via::Unix && shared.token.is_none() {
        return failure(StatusCode::FORBIDDEN, "a removal needs the node's unix socket, or admin.token");
    }
    let Some(requests) = &shared.sources.removals else {
        return failure(StatusCode::UNPROCESSABLE_ENTITY, "this node is a backend: run this command on a balancer");
    };

    run_command(requests, |reply| RemovalRequest { action, reply }).await
}
