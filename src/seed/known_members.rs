//! Remembers addresses in files: those of the members, so that a restarted node finds them while the seed stores are down,
//! and those at which clients have arrived.
//!
//! The file of the members is beside the admin socket, in a folder that the node can write to anyway. Its content is only a
//! hint: nodes without the cluster key do not answer.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use scrimp_admin::AdminAddr;
use scrimp_model::member::{Role, Roster};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Maximum number of addresses in the file. The gossip tries as many.
const ADDRESSES_MAX: usize = 16;
/// Minimum time between two writes.
const INTERVAL: Duration = Duration::from_secs(1);

/// A file with addresses. Without a path nothing is remembered.
pub(super) struct Remembered {
    path: Option<PathBuf>,
}

impl Remembered {
    /// Chooses a file with this extension beside the first unix socket among these addresses.
    pub(super) fn beside(admin: &[AdminAddr], extension: &str) -> Self {
        Self { path: path_beside(admin, extension) }
    }

    /// Uses this file.
    pub(super) fn at(path: PathBuf) -> Self {
        Self { path: Some(path) }
    }

    /// Returns the addresses in the file. Lines that are not addresses are ignored.
    pub(super) fn read(&self) -> Vec<SocketAddr> {
        let text = self.path.as_ref().and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).take(ADDRESSES_MAX).collect()
    }

    /// Writes the file. Errors are ignored: without it, the node learns the addresses again.
    pub(super) fn write<'a>(&self, addresses: impl IntoIterator<Item = &'a SocketAddr>) {
        if let Some(path) = &self.path {
            let lines: String = addresses.into_iter().map(|address| format!("{address}\n")).collect();
            let _ = replace(path, &lines);
        }
    }

    /// Writes the file when the members change, until `closed`. While this node is alone, the file stays as it is.
    pub(super) async fn keep(self, mut roster: watch::Receiver<Arc<Roster>>, closed: CancellationToken) {
        let mut written = Vec::new();
        loop {
            let members = addresses(&roster.get_and_update());
            if !members.is_empty() && members != written {
                self.write(&members);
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

/// Returns the path of a file with this extension beside the first unix socket among these addresses.
pub(super) fn path_beside(admin: &[AdminAddr], extension: &str) -> Option<PathBuf> {
    admin.iter().find_map(|address| match address {
        AdminAddr::Unix(socket) => Some(socket.with_extension(extension)),
        AdminAddr::Tcp(_) => None,
    })
}

/// Replaces a file, so that a crash leaves the old one or the new one.
pub(super) fn replace(path: &Path, text: &str) -> io::Result<()> {
    let new = path.with_added_extension("new");
    let _ = fs::remove_file(&new);
    // Unlike `fs::write`, this follows no symbolic link of another user.
    File::create_new(&new)?.write_all(text.as_bytes())?;
    fs::rename(&new, path)
}

/// Returns the addresses of the other active members, balancers first.
fn addresses(roster: &Roster) -> Vec<SocketAddr> {
    let others = roster.members.iter().filter(|member| member.id != roster.me && member.state.is_active());
    let mut others: Vec<_> = others.map(|member| (member.role != Some(Role::Balancer), member.address)).collect();
    others.sort();
    others.into_iter().map(|(_, address)| address).take(ADDRESSES_MAX).collect()
}
