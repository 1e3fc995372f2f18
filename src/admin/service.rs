//! How a balancer uses the backends of its pools, in words.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use scrimp_model::backend::{BackendHealth, FULL_SHARE, HealthReason};
use scrimp_model::member::NodeId;
use scrimp_model::name::AppName;
use scrimp_model::pool::{Pool, Pools, Unreachable};

/// How a balancer uses a backend.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Service {
    /// The backend gets requests only because its route has no healthy one.
    pub(super) is_last_resort: bool,
    /// The backend is new, and does not get its full share yet.
    pub(super) is_new: bool,
    /// The backend gets only requests that no backend with a smaller priority number takes.
    pub(super) is_backup: bool,
    /// The policy `nearest` gives the backend only a few requests.
    pub(super) is_far: bool,
    /// The backend is an outlier, and gets no requests.
    pub(super) is_ejected: bool,
}

/// Returns state and reason of a backend whose application is ready. `unreachable` is set if this node cannot connect to
/// it. `service` is `None` if it gets no requests.
pub(super) fn ready(
    reason: HealthReason,
    unreachable: Option<&Unreachable>,
    service: Option<Service>,
) -> (&'static str, Option<Cow<'static, str>>) {
    let service = service.unwrap_or_default();
    let explanation = reason.explanation();
    if reason.health() == BackendHealth::Healthy {
        let new = service.is_new.then_some("it is new, and gets its full share of requests within 10 s");
        let backup = service
            .is_backup
            .then_some("a backup: it gets requests while no backend with a smaller `priority` can take them");
        let far =
            service.is_far.then_some("far: while nearer backends have room, the far ones get 2 % of the requests");
        return ("ready", explanation.or(backup).or(far).or(new).map(Into::into));
    }
    let mut text = explanation.unwrap_or_default().to_owned();
    if let Some(unreachable) = unreachable {
        text += &format!(": {}", unreachable.reason());
    }
    if service.is_last_resort {
        text += "; last resort, no other is left";
    }
    ("suspected", Some(text.into()))
}

/// Returns the backends of all pools.
pub(super) fn served(pools: &Pools) -> HashMap<(NodeId, &AppName, SocketAddr), Service> {
    let mut seen: HashSet<*const Pool> = HashSet::new();
    let mut served: HashMap<_, Service> = HashMap::new();
    // Many routes can share one pool.
    for pool in pools.all_pools().filter(|pool| seen.insert(Arc::as_ptr(pool))) {
        for (at, backend) in pool.all_backends().enumerate() {
            let service: &mut Service = served.entry((backend.node, &pool.app, backend.address)).or_default();
            service.is_last_resort |= pool.is_last_resort;
            service.is_backup |= at >= pool.backends.len();
            service.is_far |= backend.is_far;
            service.is_new |= backend.tenths < FULL_SHARE;
        }
        for backend in &pool.ejection.ejected {
            served.entry((backend.node, &pool.app, backend.address)).or_default().is_ejected = true;
        }
    }
    served
}
