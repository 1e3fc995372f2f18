//! Limits of applications. They are not part of a node's record, because nodes of an earlier version refuse a record with
//! a new field. Those nodes ignore the message with the limits, and serve the applications without them.
//!
//! The limits are sent after each copy of the record that they belong to. They are repeated every 5 s, because datagrams
//! may get lost. Until those of a new record arrive, each application keeps its last ones. A node whose applications have
//! never had limits sends nothing.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use scrimp_model::app::{AppLimits, LIMITED_APPS_MAX};
use scrimp_model::name::{AppName, Port};

use super::{App, Core, Dropped, Message, NodeId, Peer};
use crate::record::postcard_bytes;

/// The limits of those applications of a record that have some, by their position in it.
type Positions = Vec<(u16, AppLimits)>;

/// The limits that a node has told.
#[derive(Debug, Default)]
pub(super) struct PeerLimits {
    /// The newest message, with the version of the record that it belongs to.
    received: Option<(u32, Positions)>,
    /// The limits in use.
    apps: BTreeMap<(AppName, Port), AppLimits>,
}

impl PeerLimits {
    /// Returns the applications of the record `version` with their limits.
    pub(super) fn apply(&mut self, version: u32, apps: &[App]) -> Vec<App> {
        if let Some((_, positions)) = self.received.as_ref().filter(|(received, _)| *received == version) {
            let app = |(at, limits): &(u16, AppLimits)| {
                let app = apps.get(usize::from(*at))?;
                Some(((app.name.clone(), app.port), *limits))
            };
            self.apps = positions.iter().filter_map(app).collect();
        }
        let mut apps = apps.to_vec();
        for app in apps.iter_mut().filter(|_| !self.apps.is_empty()) {
            app.limits = self.apps.get(&(app.name.clone(), app.port)).copied().unwrap_or_default();
            app.normalize();
        }
        apps
    }
}

impl Core {
    /// Encodes the limits of this node's applications for the next record.
    pub(super) fn set_limits(&mut self, apps: &[App]) {
        let limited = (0..).zip(apps).filter(|(_, app)| app.limits != AppLimits::default());
        let positions: Positions = limited.map(|(at, app)| (at, app.limits)).collect();
        if !positions.is_empty() || self.limits.is_some() {
            self.limits = Some(postcard_bytes(&positions));
        }
    }

    /// Sends the limits of this node's applications to one node.
    pub(super) fn send_limits(&mut self, addr: SocketAddr, node: NodeId) {
        if let Some(bytes) = self.limits.take() {
            self.send(addr, node, Message::Limits(&bytes));
            self.limits = Some(bytes);
        }
    }

    /// Sends the limits of this node's applications to all balancers again.
    pub(super) fn repeat_limits(&mut self) {
        let balancers = self.peers.iter().filter(|(_, peer)| self.limits.is_some() && peer.is_active_balancer());
        let balancers: Vec<(NodeId, SocketAddr)> = balancers.map(|(node, peer)| (*node, peer.addr)).collect();
        balancers.into_iter().for_each(|(node, addr)| self.send_limits(addr, node));
    }

    /// Handles the limits of another node. `version` is that of its record.
    pub(super) fn handle_limits(
        &mut self,
        now: Instant,
        node: NodeId,
        version: u32,
        bytes: &[u8],
    ) -> Result<(), Dropped> {
        let (positions, rest) = postcard::take_from_bytes::<Positions>(bytes).map_err(|_| Dropped::Invalid)?;
        if !rest.is_empty() || positions.len() > LIMITED_APPS_MAX {
            return Err(Dropped::Invalid);
        }
        let Some(peer) = self.peers.get_mut(&node) else { return Ok(()) };
        let received = (version, positions);
        // Most messages repeat the last one.
        if peer.limits.received.as_ref().is_some_and(|last| last.0 > version || *last == received) {
            return Ok(());
        }
        peer.limits.received = Some(received);
        if peer.update_limits() {
            self.schedule_publish(now);
        }
        Ok(())
    }
}

impl Peer {
    /// Uses new limits if they belong to the present record. Returns whether the offer has changed.
    fn update_limits(&mut self) -> bool {
        let last = self.offer.clone();
        self.refresh_offer();
        self.offer != last
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;
    use crate::simulation::scenario::offer;

    #[test]
    fn limits_stay_until_those_of_a_new_record_arrive() {
        let limits = AppLimits { connections: NonZeroU32::new(7), ..AppLimits::default() };
        let mut peer = PeerLimits { received: Some((2, vec![(1, limits), (9, limits)])), ..PeerLimits::default() };
        let apps: Vec<App> = offer(2, 0, 100).apps.into_iter().map(|(app, _)| app).collect();
        let [a, b] = [0, 1].map(|at: usize| apps[at].clone());
        let with = |app: &App| App { limits, ..app.clone() };
        assert_eq!(peer.apply(1, &[a.clone(), b.clone()]), [a.clone(), b.clone()], "they belong to another record");
        assert_eq!(peer.apply(2, &[a.clone(), b.clone()]), [a.clone(), with(&b)]);
        assert_eq!(peer.apply(3, std::slice::from_ref(&b)), [with(&b)], "the new limits are late");
        peer.received = Some((3, Vec::new()));
        assert_eq!(peer.apply(3, std::slice::from_ref(&b)), [b]);
    }
}
