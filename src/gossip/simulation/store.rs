//! The simulated seed store. It may be empty, outdated, slow or failing.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How the store responds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Health {
    /// Responds after 30 to 100 ms.
    #[default]
    Works,
    /// Responds after this delay.
    Slow(Duration),
    /// Returns errors.
    Fails,
}

/// A simulated seed store, in which hosts publish their addresses to find each other.
#[derive(Debug, Default)]
pub(super) struct Store {
    pub(super) health: Health,
    /// One object for each host: its address and when it was written. `None` stands for a time before the simulation.
    objects: BTreeMap<u32, (SocketAddr, Option<Instant>)>,
}

impl Store {
    /// Adds an outdated entry for a host that no longer exists.
    pub(super) fn leave_stale(&mut self, owner: u32, addr: SocketAddr) {
        self.objects.insert(owner, (addr, None));
    }

    pub(super) fn write(&mut self, owner: u32, addr: SocketAddr, now: Instant) {
        self.objects.insert(owner, (addr, Some(now)));
    }

    pub(super) fn remove(&mut self, owner: u32) {
        self.objects.remove(&owner);
    }

    /// Returns the addresses of all hosts except the reader, the newest first.
    pub(super) fn read(&self, reader: SocketAddr) -> Vec<SocketAddr> {
        let mut found: Vec<_> = self.objects.values().filter(|(addr, _)| *addr != reader).collect();
        found.sort_by_key(|(_, written)| std::cmp::Reverse(*written));
        found.into_iter().map(|(addr, _)| *addr).collect()
    }
}
