//! The handlers that create, list and revoke invitations. They work only on a balancer's unix socket, and not on its
//! read-only one.

use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use scrimp_model::invitation::{Permissions, Terms};
use scrimp_report::InvitationReport;
use tokio::sync::oneshot;

use super::routes::{Node, Shared, Via, failure, parameter};
use super::view::DoneView;

/// How long an invitation is valid if the request does not say.
const VALIDITY_DEFAULT: Duration = Duration::from_secs(3600);

/// Maximum time that an invitation is valid.
const VALIDITY_MAX: Duration = Duration::from_secs(24 * 3600);

/// A request about invitations, which only a balancer can handle. Each variant has a channel for the reply.
#[derive(Debug)]
pub enum InvitationRequest {
    /// Creates an invitation with these terms. The reply is the invitation's text, or the reason why it was not
    /// created.
    Create(Terms, oneshot::Sender<Result<String, String>>),
    /// Lists the invitations that can still be used.
    List(oneshot::Sender<Vec<InvitationReport>>),
    /// Revokes the invitation with this id, or all invitations for `None`. The reply is the number of revoked
    /// invitations.
    Revoke(Option<String>, oneshot::Sender<usize>),
}

/// Creates an invitation with the terms in the query: see [`parse_terms`]. The request body is read only to enforce its
/// size limit.
pub(super) async fn create(State(shared): Node, RawQuery(query): RawQuery, _: Bytes) -> Response {
    let terms = match parse_terms(query.as_deref()) {
        Ok(terms) => terms,
        Err(error) => return failure(StatusCode::BAD_REQUEST, error),
    };

    match send_request(&shared, |reply| InvitationRequest::Create(terms, reply)).await {
        Ok(Ok(message)) => Json(DoneView { message }).into_response(),
        Ok(Err(error)) => failure(StatusCode::UNPROCESSABLE_ENTITY, error),
        Err((status, error)) => failure(status, error),
    }
}

/// Parses `for=1h`, `lb=true`, `reusable=NAME`, `renew=NAME`, `only=true` and any number of `domain=DOMAIN`,
/// `offer=APP` and `use=APP`. Rejects other parameters: if a misspelled `domain` were ignored, the invitation would
/// allow all domains.
fn parse_terms(query: Option<&str>) -> Result<Terms, String> {
    const PREFIXES: [&str; 6] = ["for=", "reusable=", "renew=", "domain=", "offer=", "use="];

    let parts = query.unwrap_or_default().split('&').filter(|part| !part.is_empty());
    let is_known =
        |part: &str| PREFIXES.iter().any(|prefix| part.starts_with(prefix)) || matches!(part, "lb=true" | "only=true");
    if !parts.clone().all(is_known) {
        return Err(
            "the parameters are for=DURATION, lb=true, reusable=NAME, renew=NAME, only=true, domain=DOMAIN, offer=APP and use=APP"
                .to_owned(),
        );
    }

    let valid_for = match parameter(query, "for").map_or(Ok(VALIDITY_DEFAULT), humantime::parse_duration) {
        Ok(duration) if duration <= VALIDITY_MAX => duration,
        _ => return Err("an invitation is valid for a duration such as 1h, at most 24h".to_owned()),
    };
    let values = |prefix: &str| -> Vec<&str> { parts.clone().filter_map(|part| part.strip_prefix(prefix)).collect() };
    let permissions = Permissions::parse(&values("domain="), &values("offer="), &values("use="))?;
    let lb = parameter(query, "lb");
    let reusable = parameter(query, "reusable");

    if let Some(name) = parameter(query, "renew") {
        if lb.is_some() || reusable.is_some() {
            return Err("a renewal is for one backend, and is never reusable".to_owned());
        }

        let name = name.parse().map_err(|error| format!("renew: {error}"))?;
        return Ok(match permissions {
            Some(added) if parameter(query, "only").is_none() => Terms::Extension(valid_for, name, added),
            permissions => Terms::Renewal(valid_for, name, permissions),
        });
    }

    match (lb, reusable, permissions) {
        (Some(_), None, None) => Ok(Terms::Balancer(valid_for)),
        (Some(_), ..) => Err("the invitation of a balancer has no domains, and is never reusable".to_owned()),
        (None, None, permissions) => Ok(Terms::Backend(valid_for, permissions)),
        (None, Some(_), None) => Err("a reusable invitation needs a domain, or * for all".to_owned()),
        (None, Some(name), Some(permissions)) => {
            name.parse().map(|name| Terms::Reusable(name, permissions)).map_err(|error| format!("reusable: {error}"))
        }
    }
}

/// Lists the invitations that can still be used.
pub(super) async fn list(State(shared): Node) -> Response {
    match send_request(&shared, InvitationRequest::List).await {
        Ok(invitations) => Json(invitations).into_response(),
        Err((status, error)) => failure(status, error),
    }
}

/// Revokes the invitations that the query selects: `id=1a2b3c4d` or `id=all`. The request body is read only to enforce
/// its size limit.
pub(super) async fn revoke(State(shared): Node, RawQuery(query): RawQuery, _: Bytes) -> Response {
    let Some(id) = parameter(query.as_deref(), "id") else {
        return failure(StatusCode::BAD_REQUEST, "specify the invitation with id=ID, or all with id=all");
    };
    let selected = (id != "all").then(|| id.to_ascii_lowercase());

    let message = match send_request(&shared, |reply| InvitationRequest::Revoke(selected, reply)).await {
        Ok(0) if id != "all" => {
            let error = "this balancer has no such invitation: it was used, has expired or is from another balancer; \
                         see `scrimp invite --list` and the log";
            return failure(StatusCode::NOT_FOUND, error);
        }
        Ok(1) => "revoked 1 invitation".to_owned(),
        Ok(count) => format!("revoked {count} invitations"),
        Err((status, error)) => return failure(status, error),
    };
    Json(DoneView { message }).into_response()
}

/// Passes a request to the balancer, and returns its reply. The error is the status and the message for the client.
async fn send_request<T>(
    shared: &Shared,
    request: impl FnOnce(oneshot::Sender<T>) -> InvitationRequest,
) -> Result<T, (StatusCode, &'static str)> {
    // Keep invitations off TCP: any user of this machine can connect to a loopback address, and traffic over the
    // network can be intercepted.
    if shared.via != Via::Unix {
        let error = "an invitation gives access to the cluster key, so ask for it through the node's unix socket";
        return Err((StatusCode::FORBIDDEN, error));
    }
    let Some(requests) = &shared.sources.invitations else {
        return Err((StatusCode::UNPROCESSABLE_ENTITY, "this node is a backend: run `scrimp invite` on a balancer"));
    };

    // A failed send drops `reply`, which is handled below as a shutdown.
    let (reply, replied) = oneshot::channel();
    let _ = requests.send(request(reply)).await;
    replied.await.map_err(|_| (StatusCode::SERVICE_UNAVAILABLE, "the node is shutting down"))
}
