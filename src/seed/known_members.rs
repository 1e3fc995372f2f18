//! Saves the addresses of the members, so that a restarted node finds its cluster while the seed stores are down.
//!
//! The file is only a hint: nodes without the cluster key do not answer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::member::{Role, Roster};
use scrimp_sys::state_file::{StateDirectory, StateFile};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Maximum number of addresses in the file. The gossip tries as many.
const ADDRESSES_MAX: usize = 16;
/// Minimum time between two writes.
const INTERVAL: Duration = Duration::from_secs(1);

/// The file with the gossip addresses of the members that this node knew last.
#[derive(Debug)]
pub struct KnownMembers(StateFile);

impl KnownMembers {
    /// Chooses the file in the state directory.
    #[must_use]
    pub fn new(state: &StateDirectory) -> Self {
        Self(state.runtime_file("members"))
    }

    /// Returns at most 16 addresses, balancers first. The list is empty if the file cannot be read.
    #[must_use]
    pub fn read(&self) -> Vec<SocketAddr> {
        self.0.read_lines(ADDRESSES_MAX)
    }

    /// Writes the file when the members change, until `closed`. While this node is alone, the file stays as it is.
    pub async fn keep(self, mut roster: watch::Receiver<Arc<Roster>>, closed: CancellationToken) {
        let mut written = Vec::new();
        loop {
            let members = addresses(&roster.get_and_update());
            if !members.is_empty() && members != written {
                self.0.write_lines(&members);
                written = members;
            }
            let next_change = async {
                let is_open = roster.changed().await.is_ok();
                tokio::time::sleep(INTERVAL).await;
                is_open
            };
            if closed.run_until_cancelled(next_change).await != Some(true) {
                return;
            }
        }
    }
}

/// Returns the addresses of the other active members, balancers first.
fn addresses(roster: &Roster) -> Vec<SocketAddr> {
    let others = roster.members.iter().filter(|member| member.id != roster.me && member.state.is_active());
    let mut others: Vec<_> = others.map(|member| (member.role != Some(Role::Balancer), member.address)).collect();
    others.sort();
    others.into_iter().map(|(_, address)| address).take(ADDRESSES_MAX).collect()
}
