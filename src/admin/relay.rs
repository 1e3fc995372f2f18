//! `POST /v1/relay`: hands a connection of this machine's applier to the node. See [`scrimp_release::relay`].

use axum::Extension;
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::http::header::{CONNECTION, UPGRADE};
use axum::response::{IntoResponse as _, Response};
use hyper_util::rt::TokioIo;
use scrimp_model::Failure;
use scrimp_model::name::NodeName;
use scrimp_release::relay::PROTOCOL;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

use super::routes::{Node, failure, shutting_down};

/// The Unix user of the process that has sent a request. It is unknown over TCP.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientUser(pub(super) Option<u32>);

/// A request for a connection that the node relays.
#[derive(Debug)]
pub struct RelayRequest {
    /// The balancer to connect to. `None` asks for the node's membership.
    pub balancer: Option<NodeName>,
    /// Receives whether the node is ready to relay.
    pub reply: oneshot::Sender<Result<(), Failure>>,
    /// The applier's connection.
    pub client: RelayClient,
}

/// A connection that leaves HTTP once its request has a positive reply.
#[derive(Debug)]
pub struct RelayClient(hyper::upgrade::OnUpgrade);

impl RelayClient {
    /// Waits for the connection. Returns `None` if the applier has closed it.
    pub async fn stream(self) -> Option<impl AsyncRead + AsyncWrite + Unpin + Send> {
        self.0.await.ok().map(TokioIo::new)
    }
}

#[derive(Deserialize)]
pub(super) struct Parameters {
    lb: Option<NodeName>,
}

pub(super) async fn open(
    State(shared): Node,
    Extension(ClientUser(user)): Extension<ClientUser>,
    Query(Parameters { lb }): Query<Parameters>,
    mut request: Request,
) -> Response {
    // The connection speaks for the machine, and carries the values of variables.
    if user != Some(0) {
        return failure(StatusCode::FORBIDDEN, "only root may use this path, on the unix socket");
    }
    if request.headers().get(UPGRADE).is_none_or(|protocol| protocol != PROTOCOL) {
        return failure(StatusCode::BAD_REQUEST, "this path is only for `scrimp applier`");
    }
    let Some(relay) = &shared.sources.relay else { return shutting_down() };

    let (reply, replied) = oneshot::channel();
    let _ =
        relay.send(RelayRequest { balancer: lb, reply, client: RelayClient(hyper::upgrade::on(&mut request)) }).await;
    match replied.await {
        Ok(Ok(())) => (StatusCode::SWITCHING_PROTOCOLS, [(CONNECTION, "upgrade"), (UPGRADE, PROTOCOL)]).into_response(),
        Ok(Err(error)) => failure(StatusCode::BAD_GATEWAY, error.to_string()),
        Err(_) => shutting_down(),
    }
}
