//! Finds the cluster again without a seed store, by sending join requests to former members. Their addresses survive a
//! reboot.

use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_gossip::Gossip;
use scrimp_model::member::Role;
use scrimp_seed::{KnownMember, KnownMembers};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::Node;

/// Interval between the join requests of an isolated node. There is no backoff, because the network may come up at any
/// time, and a round costs at most 16 small datagrams.
const ISOLATED_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which a balancer that is not isolated contacts the missing balancers. This merges parts of a cluster
/// that started while they could not reach each other.
const BALANCER_INTERVAL: Duration = Duration::from_secs(5);

/// Starts the tasks that save the members, and send join requests to the missing ones. `is_isolated` says whether this
/// node is alone, or is a backend that knows no balancer.
pub(super) fn start(node: &mut Node, role: Role, is_isolated: watch::Receiver<bool>) {
    let file = KnownMembers::new(&node.config.state);
    let (known, known_rx) = watch::channel(file.read());

    node.spawn(file.keep(known, node.gossip.roster.clone(), node.closed.clone()));
    node.spawn_until_closed(request_joins(Arc::clone(&node.gossip), role, known_rx, is_isolated));
}

async fn request_joins(
    gossip: Arc<Gossip>,
    role: Role,
    known: watch::Receiver<Vec<KnownMember>>,
    is_isolated: watch::Receiver<bool>,
) {
    let mut last = Instant::now();
    loop {
        let is_isolated = is_isolated.get();
        let seeks_balancers = role == Role::Balancer && last.elapsed() >= BALANCER_INTERVAL;
        if is_isolated || seeks_balancers {
            let wanted = known.get().into_iter().filter(|member| is_isolated || member.role == Role::Balancer);
            gossip.request_join(wanted.map(|member| member.address).collect()).await;
            last = Instant::now();
        }

        sleep(ISOLATED_INTERVAL).await;
    }
}
