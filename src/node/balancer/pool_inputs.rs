//! The channels that carry the inputs of the pools. Each has one writer.

use std::sync::Arc;

use scrimp_model::pool::{ConnectFailures, ListedApp, Machine, PoolInputs, PoolSettings, SecureHosts};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

/// The receiving ends of the channels.
pub(super) struct InputChannels {
    /// Written by a reload.
    pub(super) settings: watch::Receiver<PoolSettings>,
    /// Written by the probes of backends.
    pub(super) connect_failures: watch::Receiver<Arc<ConnectFailures>>,
    /// Written by the task that watches certificates.
    pub(super) secure_hosts: watch::Receiver<SecureHosts>,
    /// Written by service discovery.
    pub(super) listed: watch::Receiver<Arc<Vec<ListedApp>>>,
}

impl InputChannels {
    /// Returns the newest inputs, and marks them as seen.
    pub(super) fn read(&mut self, machine: Machine) -> PoolInputs {
        PoolInputs {
            settings: self.settings.get_and_update(),
            machine,
            connect_failures: self.connect_failures.get_and_update(),
            secure_hosts: self.secure_hosts.get_and_update(),
            listed: self.listed.get_and_update(),
        }
    }

    /// Waits until an input changes. Returns `false` if all writers have ended. An input keeps its last value after its
    /// writer has ended.
    pub(super) async fn changed(&mut self) -> bool {
        tokio::select! {
            Ok(()) = self.settings.changed() => true,
            Ok(()) = self.connect_failures.changed() => true,
            Ok(()) = self.secure_hosts.changed() => true,
            Ok(()) = self.listed.changed() => true,
            else => false,
        }
    }
}
