//! Starts the alerts and the heartbeat of a balancer.

use std::sync::Arc;

use scrimp_admin::Sources;
use scrimp_alert::{Inputs, Settings, heartbeat};
use scrimp_pools::pool::Pools;
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, watch};

use crate::Node;

/// Starts the tasks that send alerts and heartbeat requests. Returns the channel through which a reload passes them new
/// settings. In a binary upgrade, call this only after taking over from the old process, or both would send the same
/// alert.
pub(super) fn start(
    node: &mut Node,
    pools: watch::Receiver<Arc<Pools>>,
    sources: &mut Sources,
) -> watch::Sender<Settings> {
    let (requests, received) = mpsc::channel(1);
    sources.alerts = Some(requests);

    let settings = watch::Sender::new(node.config.lb.alerts.clone());
    let inputs = Inputs {
        cluster: node.config.cluster.name.clone(),
        name: node.config.node.name.clone(),
        id: node.gossip.roster.get().me,
        settings: settings.subscribe(),
        balancers: node.balancers.clone(),
        roster: node.gossip.roster.clone(),
        pools,
        certificates: sources.https.clone(),
        file: node.config.state.file("alerts"),
        stopping: node.stopping.clone(),
    };
    node.spawn(scrimp_alert::run(inputs, received, node.closed.clone()));

    let own = node.balancers.own();
    node.spawn_until_closed(heartbeat::run(settings.subscribe(), move || own.get().readiness.is_ready()));
    settings
}
