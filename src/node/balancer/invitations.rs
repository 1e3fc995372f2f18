//! Answers `scrimp invite`: creates, lists and revokes the invitations with which new machines join the cluster.

use std::sync::Arc;

use scrimp_admin::InvitationRequest;
use scrimp_sys::address::reachable_addresses;
use tokio::sync::mpsc;

use crate::Node;

/// Number of requests that can wait.
const REQUESTS_MAX: usize = 4;

/// Starts to answer requests for invitations. Returns the channel for them.
pub(crate) fn serve(node: &mut Node) -> mpsc::Sender<InvitationRequest> {
    let (requests, mut received) = mpsc::channel::<InvitationRequest>(REQUESTS_MAX);
    let (inviter, mut credentials) = (Arc::clone(&node.gossip.inviter), node.credentials.subscribe());
    node.spawn_until_closed(async move {
        inviter.update_keys();
        while credentials.changed().await.is_ok() {
            inviter.update_keys();
        }
    });
    let inviter = Arc::clone(&node.gossip.inviter);
    // A configured address is the only one that an invitation names.
    let bind = Some(node.config.node.bind).filter(|_| node.config.node.finds_address());
    node.spawn_until_closed(async move {
        while let Some(request) = received.recv().await {
            match request {
                InvitationRequest::Create(terms, answer) => {
                    let local = bind.and_then(|bind| reachable_addresses(bind).ok()).unwrap_or_default();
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
