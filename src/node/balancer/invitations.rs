//! Answers `scrimp invite`: creates, lists and revokes the invitations with which new machines join the cluster.

use std::sync::Arc;

use scrimp_admin::InvitationRequest;
use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::shared_settings::SharedSetting;
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, watch};

use crate::Node;

/// Number of requests that can wait.
const REQUESTS_MAX: usize = 4;
/// Maximum number of balancers whose addresses a new machine gets.
const ADDRESSES_MAX: usize = 8;

/// Starts to answer requests for invitations, which carry the newest `settings`. Returns the channel for them.
pub(crate) fn serve(node: &mut Node, settings: watch::Receiver<Vec<SharedSetting>>) -> mpsc::Sender<InvitationRequest> {
    let (requests, mut received) = mpsc::channel::<InvitationRequest>(REQUESTS_MAX);
    let (gossip, closed) = (Arc::clone(&node.gossip), node.closed.clone());
    let configured: Vec<String> = node.config.cluster.seed_urls().map(str::to_owned).collect();
    node.spawn(async move {
        while let Some(Some(request)) = closed.run_until_cancelled(received.recv()).await {
            match request {
                InvitationRequest::Create(valid_for, answer) => {
                    let seeds = seeds(&gossip.roster.get(), &configured);
                    let invitation = gossip.invite(seeds, settings.get(), valid_for).await;
                    let _ = answer.send(invitation.map(|invitation| invitation.to_string()));
                }
                InvitationRequest::List(answer) => drop(answer.send(gossip.invitations().await)),
                InvitationRequest::Revoke(id, answer) => {
                    let _ = answer.send(gossip.revoke_invitations(id).await);
                }
            }
        }
        closed.cancelled().await;
    });
    requests
}

/// Returns the seeds for a new machine: the addresses of the balancers, this one first, and the seeds of this node. So the
/// machine can join while it has no access to a seed store yet.
fn seeds(roster: &Roster, configured: &[String]) -> Vec<String> {
    let mut balancers: Vec<&Member> = roster.members.iter().filter(|member| is_used(member)).collect();
    balancers.sort_by_key(|member| (member.id != roster.me, member.address));
    let mut seeds: Vec<String> =
        balancers.into_iter().take(ADDRESSES_MAX).map(|member| member.address.to_string()).collect();
    for url in configured {
        if !seeds.contains(url) {
            seeds.push(url.clone());
        }
    }
    seeds
}

fn is_used(member: &Member) -> bool {
    member.role == Some(Role::Balancer) && member.state.is_active()
}
