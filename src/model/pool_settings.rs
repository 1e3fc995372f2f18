//! The settings of a balancer that decide how offers become pools.

mod allow;
mod direct;

pub use allow::{Allow, AllowRule};
pub use direct::Direct;

use crate::Failure;
use crate::app::{PRIVATE_NETWORKS, PolicyName};

/// The settings in `[lb]` that decide how offers become pools. A reload replaces them as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolSettings {
    /// The domains and listen ports that backends may claim (`lb.allow`).
    pub allow: Allow,
    /// The networks in which requests may travel in clear text (`lb.direct`).
    pub direct: Direct,
    /// Why the tunnel may refuse nginx or HAProxy. Without `lb.direct`, requests then stay direct where they can.
    pub tunnel_obstacle: Option<Failure>,
    /// The default load balancing policy.
    pub policy: PolicyName,
    /// Whether port 80 redirects to HTTPS at all (`lb.https-redirect`).
    pub https_redirect: bool,
    /// Whether requests can wait for a backend. In nginx and HAProxy they cannot: see
    /// [`AppState::Pausing`](crate::app::AppState::Pausing).
    pub can_hold: bool,
    /// Whether `lb.hold = "0s"` turns off the built-in proxy's queue, so that no request waits for a backend.
    pub lacks_queue: bool,
    /// Whether the proxy loads another copy of the system's CA bundle for each configuration block that has a backend
    /// with TLS. nginx does, so such backends cost it more memory.
    pub copies_ca_bundle: bool,
    /// Whether port 80 stays open even without routes, because the failover is on and needs the readiness check there.
    pub keeps_port_80: bool,
    /// Whether `lb.trusted-proxies` covers all addresses of an IP family, so that any client can forge its address.
    pub trusts_any_proxy: bool,
    /// Whether `lb.trusted-proxies` is set. A proxy in front may then serve HTTPS for hosts without a certificate here.
    pub has_trusted_proxies: bool,
    /// Whether automatic HTTPS is on, so that a new host may get a certificate.
    pub has_acme: bool,
    /// The largest request body that the proxy can buffer: `lb.temporary-files.max-size`. `None` in generate mode.
    pub buffered_bytes_max: Option<u64>,
}

impl PoolSettings {
    /// Returns the value of `lb.direct` that chooses the same paths as these settings.
    #[must_use]
    pub fn effective_direct(&self) -> Direct {
        match (&self.direct, &self.tunnel_obstacle) {
            (Direct::Unset, Some(_)) => Direct::Networks(PRIVATE_NETWORKS.to_vec()),
            (direct, _) => direct.clone(),
        }
    }
}

impl Default for PoolSettings {
    fn default() -> Self {
        Self {
            allow: Allow::default(),
            direct: Direct::Unset,
            tunnel_obstacle: None,
            policy: PolicyName::default(),
            https_redirect: true,
            can_hold: true,
            lacks_queue: false,
            copies_ca_bundle: false,
            keeps_port_80: false,
            trusts_any_proxy: false,
            has_trusted_proxies: false,
            has_acme: false,
            buffered_bytes_max: None,
        }
    }
}
