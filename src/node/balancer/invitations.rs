//! Answers `scrimp invite`: creates, lists and revokes the invitations with which new machines join the cluster.

use std::sync::Arc;
use std::time::Duration;

use scrimp_admin::InvitationRequest;
use scrimp_model::invitation::Terms;
use scrimp_replication::removals::SeenInvitations;
use scrimp_sys::address::reachable_addresses;
use scrimp_sys::watch::Watched as _;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::Node;

/// Number of requests that can wait.
const REQUESTS_MAX: usize = 4;
/// How long a new reusable invitation waits for the removals, which decide its generation.
const REMOVALS_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval in which old refusals are taken out of the status.
const UPDATE_INTERVAL: Duration = Duration::from_secs(30);

/// Starts to answer requests for invitations. Returns the channel for them.
pub(crate) fn serve(node: &mut Node, seen: SeenInvitations) -> mpsc::Sender<InvitationRequest> {
    let (requests, mut received) = mpsc::channel::<InvitationRequest>(REQUESTS_MAX);
    let (inviter, mut credentials) = (Arc::clone(&node.gossip.inviter), node.gossip.credentials.subscribe());
    node.spawn_until_closed(async move {
        inviter.update();
        while !matches!(timeout(UPDATE_INTERVAL, credentials.changed()).await, Ok(Err(_))) {
            inviter.update();
        }
    });
    let (inviter, mut state) = (Arc::clone(&node.gossip.inviter), node.balancers.own());
    let is_known = CancellationToken::new();
    let announce = is_known.clone();
    node.spawn_until_closed(async move {
        if state.wait_for(|state| state.knows_removals).await.is_ok() {
            inviter.set_removals_known();
            announce.cancel();
        }
    });
    let inviter = Arc::clone(&node.gossip.inviter);
    // A configured address is the only one that an invitation names.
    let bind = Some(node.config.node.bind).filter(|_| node.config.node.finds_address());
    let floating = node.floating.subscribe();
    node.spawn_until_closed(async move {
        while let Some(request) = received.recv().await {
            match request {
                InvitationRequest::Create(terms, answer) => {
                    if let Terms::Reusable(name, ..) = &terms {
                        seen.add(name);
                        let _ = timeout(REMOVALS_TIMEOUT, is_known.cancelled()).await;
                    }
                    let local =
                        bind.and_then(|bind| reachable_addresses(bind, &floating.get()).ok()).unwrap_or_default();
                    let _ = answer.send(inviter.create(terms, &local).map(|invitation| invitation.to_string()));
                }
                InvitationRequest::List(answer) => drop(answer.send(inviter.list())),
                InvitationRequest::Revoke(id, answer) => {
                    let _ = answer.send(inviter.revoke(id.as_deref()));
                }
            }
        }
    });
    requests
}
