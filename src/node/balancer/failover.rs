//! Starts the failover of a balancer, and connects it with the other parts.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use scrimp_failover::probes::Probes;
use scrimp_failover::{Place, Settings};
use tokio::sync::watch;

/// The channels between the failover and the other parts of a balancer. Each has one writer.
#[derive(Debug, Clone)]
pub(crate) struct Handle {
    /// The settings in use. A reload replaces them.
    pub(crate) settings: watch::Sender<Settings>,
    /// The results of the probes of the ready path.
    pub(crate) probes: watch::Sender<Arc<Probes>>,
    /// Further addresses to probe: those of records and holders that belong to no known balancer.
    pub(crate) suspects: watch::Sender<BTreeSet<IpAddr>>,
    /// Whether new clients are led to this balancer.
    pub(crate) place: watch::Sender<Place>,
    /// Counts how often this balancer has lost its place without planning to.
    pub(crate) losses: watch::Sender<u64>,
    /// Counts the address records that this balancer has added.
    pub(crate) records_added: watch::Sender<u64>,
}

impl Handle {
    /// Creates the channels. Until the provider has answered, the balancer may have a place.
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            settings: watch::Sender::new(settings.clone()),
            probes: watch::Sender::default(),
            suspects: watch::Sender::default(),
            place: watch::Sender::new(if settings.is_on() { Place::Last } else { Place::Unmanaged }),
            losses: watch::Sender::default(),
            records_added: watch::Sender::default(),
        }
    }
}
