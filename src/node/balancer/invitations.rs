//! Handles `scrimp invite`: creates, lists and revokes the invitations with which new machines join the cluster.

use std::sync::Arc;
use std::time::Duration;

use scrimp_admin::InvitationRequest;
use scrimp_model::invitation::Terms;
use scrimp_replication::removals::SeenInvitations;
use scrimp_sys::address::reachable_addresses;
use scrimp_sys::watch::Watched as _;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::Node;

/// Capacity of the channel for requests to create, list or revoke invitations.
const REQUESTS_MAX: usize = 4;

/// How long the creation of an invitation waits for the list of removed backends to load. An earlier removal that
/// arrives after the creation would revoke the invitation.
const REMOVALS_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval at which old reports of refused join attempts are removed from the status.
const UPDATE_INTERVAL: Duration = Duration::from_secs(30);

/// Starts to handle requests for invitations. Returns the channel for them.
pub(super) fn serve(node: &mut Node, seen: SeenInvitations) -> mpsc::Sender<InvitationRequest> {
    update_inviter(node);
    let removals_known = announce_removals(node);

    let (sender, mut requests) = mpsc::channel(REQUESTS_MAX);
    let inviter = Arc::clone(&node.gossip.inviter);
    let floating = node.floating.subscribe();

    // An invitation lists the machine's reachable addresses, unless the user has configured the one to advertise.
    let bind = node.config.node.finds_address().then_some(node.config.node.bind);

    node.spawn_until_closed(async move {
        while let Some(request) = requests.recv().await {
            match request {
                InvitationRequest::Create(terms, reply) => {
                    if let Terms::Reusable(name, ..) = &terms {
                        seen.add(name);
                    }
                    let _ = timeout(REMOVALS_TIMEOUT, removals_known.cancelled()).await;

                    let addresses = bind.and_then(|bind| reachable_addresses(bind, &floating.get()).ok());
                    let invitation = inviter.create(terms, &addresses.unwrap_or_default());
                    let _ = reply.send(invitation.map(|invitation| invitation.to_string()));
                }
                InvitationRequest::List(reply) => {
                    let _ = reply.send(inviter.list());
                }
                InvitationRequest::Revoke(id, reply) => {
                    let _ = reply.send(inviter.revoke(id.as_deref()));
                }
            }
        }
    });
    sender
}

/// Starts a task that refreshes the `Inviter`, which issues invitations, after each change of the cluster keys or of
/// the list of removed backends, and every [`UPDATE_INTERVAL`].
fn update_inviter(node: &mut Node) {
    let inviter = Arc::clone(&node.gossip.inviter);
    let mut credentials = node.gossip.credentials.subscribe();
    let mut removals = node.gossip.removals.subscribe();

    node.spawn_until_closed(async move {
        loop {
            inviter.update();
            tokio::select! {
                Ok(()) = credentials.changed() => {}
                Ok(()) = removals.changed() => {}
                () = sleep(UPDATE_INTERVAL) => {}
            }
        }
    });
}

/// Starts a task that tells the `Inviter`, which issues invitations, when this balancer knows the list of removed
/// backends. The returned token is cancelled right after that.
fn announce_removals(node: &mut Node) -> CancellationToken {
    let inviter = Arc::clone(&node.gossip.inviter);
    let mut state = node.balancers.own();
    let removals_known = CancellationToken::new();

    let announcement = removals_known.clone();
    node.spawn_until_closed(async move {
        if state.wait_for(|state| state.knows_removals).await.is_ok() {
            inviter.set_removals_known();
            announcement.cancel();
        }
    });
    removals_known
}
