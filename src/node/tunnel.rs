//! Starts the balancer's and the backend's side of the tunnel, and gives them the node's gossip state, credentials and
//! applications.

use std::sync::Arc;

use scrimp_model::pass::{Credentials, Removals};
use scrimp_offer::offering::Offering;
use scrimp_report::balancers::BalancerState;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::{Agent, Tunnels};
use tokio::sync::watch;

use crate::Node;

impl Node {
    /// Starts the balancer's side of the tunnel. It requests idle connections from the backends, and closes the tunnels
    /// of backends that are removed or whose key is no longer valid.
    pub(super) fn start_tunnels(&mut self) {
        let tunnels = Arc::clone(&self.gossip.tunnels);
        let gossip = Arc::clone(&self.gossip);
        self.spawn_relay(tunnels.run(gossip.roster.clone(), move |requests| gossip.request_spares(requests)));

        // Spawn this task outside of the node's supervision, so that it keeps running after an upgrade: the replaced
        // process still has open connections, and must close those of a removed backend.
        let credentials = self.gossip.credentials.subscribe();
        let removals = self.gossip.removals.subscribe();
        tokio::spawn(set_access_rules(Arc::clone(&self.gossip.tunnels), credentials, removals, self.balancers.own()));
    }

    /// Starts the backend's side of the tunnel, which dials the balancers and connects them to the applications of
    /// `offering`.
    pub(super) fn start_agent(&mut self, offering: &Offering) {
        let agent = Agent {
            roster: self.gossip.roster.clone(),
            credentials: self.gossip.credentials.subscribe(),
            apps: offering.local_apps(),
            requests: self.gossip.spare_requests.subscribe(),
            bind: self.bind,
            relays: self.relays.clone(),
        };
        self.spawn_relay(agent.run());
    }
}

/// Passes each change of the node's credentials or of the list of removed backends to `tunnels`, which closes the
/// connections that are no longer allowed. Also tells it when this balancer's `state` says that the list is loaded.
async fn set_access_rules(
    tunnels: Arc<Tunnels>,
    mut credentials: watch::Receiver<Arc<Credentials>>,
    mut removals: watch::Receiver<Arc<Removals>>,
    mut state: watch::Receiver<Arc<BalancerState>>,
) {
    loop {
        // Read the flag before the list. It is set only after the list is loaded, so this order misses no removal.
        let knows_removals = state.get_and_update().knows_removals;
        tunnels.set_access_rules(credentials.get_and_update(), removals.get_and_update());
        if knows_removals {
            tunnels.set_removals_known();
        }

        tokio::select! {
            Ok(()) = state.changed(), if !knows_removals => {}
            Ok(()) = credentials.changed() => {}
            Ok(()) = removals.changed() => {}
            else => return,
        }
    }
}
