//! The first offer of a backend's new process in an upgrade. [`Offered`] decides whether it may take over.

use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::app::AppState;
use scrimp_offer::offering::Offering;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::connected_balancers;
use tokio::time::{Instant, sleep};

use crate::Node;
use crate::upgrade::check::Offered;
use crate::upgrade::{OldNode, sockets};

/// Interval between two checks of the balancers.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Timeout for the tunnels that must exist before the first offer. The old process sends no gossip meanwhile, and would
/// be declared down after about 3 s.
const TUNNELS_TIMEOUT: Duration = Duration::from_millis(2500);

/// Publishes the first offer of the new process in an upgrade, and waits until the balancers accept and reach this
/// process as they did the `old` one.
///
/// # Errors
/// If an application that worked fails its health check or is refused, or if a balancer is not reached by the
/// `deadline`.
pub(super) async fn offer_like_old_process(
    node: &Node,
    offering: &Offering,
    old: &OldNode,
    deadline: Instant,
) -> Result<(), Failure> {
    // The applications keep running and serving during an upgrade. Wait for their health checks before publishing the
    // first offer, which would otherwise announce them as still starting and so interrupt their traffic.
    offering.wait_until_checked().await;
    old.offered.check_health(&offering.checked())?;

    // A balancer changes the path as soon as it has the offer. Without a tunnel, its requests would fail from then on.
    if old.offered.may_move_into_tunnel() {
        offering.open_tunnel();
        wait_for_tunnels(&old.offered, node, offering).await?;
    }

    match &old.drained {
        Some(names) => offering.override_state(names, Some(AppState::Draining)).await,
        None => offering.publish().await,
    }

    sockets::wait_for_members(&node.gossip, Some(&old.members)).await;
    offering.wait_until_confirmed().await;
    wait_for_balancers(&old.offered, node, offering, deadline).await
}

/// Waits until each balancer of the `old` process has accepted a tunnel. One that does not respond at all causes no
/// error, because it may have died.
async fn wait_for_tunnels(old: &Offered, node: &Node, offering: &Offering) -> Result<(), Failure> {
    let deadline = Instant::now() + TUNNELS_TIMEOUT;

    loop {
        let knows_all = old.knows_all_balancers(&node.gossip.roster.get());
        let outcome = check_tunnels(old, node, offering);
        if (knows_all && outcome.is_ok()) || Instant::now() >= deadline {
            return outcome;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the balancers accept and reach this process as they did the `old` one.
async fn wait_for_balancers(old: &Offered, node: &Node, offering: &Offering, deadline: Instant) -> Result<(), Failure> {
    loop {
        let join = offering.join_report();
        old.check_feedback(&join)?;

        match old.check_contact(&join).and_then(|()| check_tunnels(old, node, offering)) {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

fn check_tunnels(old: &Offered, node: &Node, offering: &Offering) -> Result<(), Failure> {
    // A backend without applications dials no tunnel.
    if offering.local_apps().get().is_empty() {
        return Ok(());
    }
    old.check_tunnels(&node.gossip.roster.get(), &connected_balancers())
}
