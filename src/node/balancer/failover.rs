//! Starts the failover of a balancer.

use std::sync::Arc;

pub(crate) use scrimp_failover::driver::Handle;
use scrimp_failover::driver::{Driver, delegation, token_check};
use scrimp_failover::standby;
use scrimp_pools::pool::Pools;
use tokio::sync::watch;

use crate::Node;

/// Starts the failover, which moves the floating IP or DNS records to a ready balancer. In an upgrade, call this only
/// after taking over from the old process, so that the two never both call the provider's API. The failover runs until
/// the node closes, so that it can direct clients to another balancer during a graceful shutdown.
pub(super) fn start(
    node: &mut Node,
    handle: &Handle,
    pools: watch::Receiver<Arc<Pools>>,
    sources: &mut scrimp_admin::Sources,
) {
    sources.failover = Some(handle.reports.subscribe());
    sources.failover_counters = Some(Arc::clone(&handle.counters));

    let driver = Driver {
        cluster: node.config.cluster.name.clone(),
        node: node.config.node.name.clone(),
        balancers: node.balancers.clone(),
        handle: handle.clone(),
    };
    node.spawn_until_closed(driver.run());
    node.spawn_until_closed(delegation::run(node.config.cluster.name.clone(), node.balancers.clone(), handle.clone()));

    let file = node.config.state.file("standby");
    node.spawn_until_closed(standby::run(node.balancers.clone(), handle.settings.subscribe(), file));
    node.spawn_until_closed(token_check::run(handle.settings.subscribe(), pools, node.config.node.name.clone()));
}
