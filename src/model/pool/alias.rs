//! Gives each tunnelled endpoint an alias: a loopback address that stands for it in pools and generated files.
//!
//! Two homes can have the same private address, and two machines the same router. So the node's address cannot identify
//! such an endpoint. The alias follows from the names of node and application, the port, and a secret of the balancer. It
//! stays the same across restarts. After a collision the later endpoint gets the next free address.
//!
//! Without the secret, a backend could choose a name that collides with another site. After a restart or an upgrade it
//! might then get that site's alias, while nginx still has the old file.

use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, SocketAddr};

use super::Pools;
use crate::key::derive;
use crate::name::{AppName, NodeName, Port};
use crate::pass::PassDigest;
use crate::tunnel::{ALIAS_PORT, ALIAS_PREFIX, TunnelTarget};

/// Maximum number of addresses that are tried for one endpoint, of 65,536.
const CANDIDATES_MAX: usize = 1024;

/// A [`TunnelTarget`] without the node's address, which may change.
type Holder = (PassDigest, AppName, Port);

fn holder(target: &TunnelTarget) -> Holder {
    (target.node, target.app.clone(), target.port)
}

/// The aliases of the last pools and of the next ones.
#[derive(Default)]
pub(super) struct Aliases {
    by_holder: HashMap<Holder, SocketAddr>,
    taken: HashSet<SocketAddr>,
}

impl Aliases {
    /// Keeps the aliases in `last` that belong to one of `nodes`.
    pub(super) fn new(last: &Pools, nodes: &HashSet<PassDigest>) -> Self {
        let mut aliases = Self::default();
        for ((_, alias), endpoint) in &last.endpoints {
            if let Some(target) = endpoint.tunnel.as_ref().filter(|target| nodes.contains(&target.node)) {
                aliases.by_holder.insert(holder(target), *alias);
                aliases.taken.insert(*alias);
            }
        }
        aliases
    }

    /// Returns the alias that `target` has already.
    pub(super) fn get(&self, target: &TunnelTarget) -> Option<SocketAddr> {
        self.by_holder.get(&holder(target)).copied()
    }

    /// Returns the alias of `target`, which `node` offers. Returns `None` if none is free.
    pub(super) fn assign(&mut self, secret: u128, node: &NodeName, target: &TunnelTarget) -> Option<SocketAddr> {
        if let Some(alias) = self.get(target) {
            return Some(alias);
        }
        let names = format!("{node} {} {}", target.app, target.port);
        let [high, low, ..] = derive(&secret.to_be_bytes(), "alias", &[names.as_bytes()]);
        let first = u16::from_be_bytes([high, low]);
        let mut candidates = (first..=u16::MAX).chain(0..first).take(CANDIDATES_MAX).map(numbered);
        let alias = candidates.find(|alias| !self.taken.contains(alias))?;
        self.by_holder.insert(holder(target), alias);
        self.taken.insert(alias);
        Some(alias)
    }
}

fn numbered(number: u16) -> SocketAddr {
    let ([a, b], [c, d]) = (ALIAS_PREFIX, number.to_be_bytes());
    SocketAddr::from((Ipv4Addr::new(a, b, c, d), ALIAS_PORT))
}
