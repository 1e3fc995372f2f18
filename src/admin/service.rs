//! Describes how a balancer uses each backend of its pools, for the state and the reason in `/v1/apps`.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use scrimp_model::member::NodeId;
use scrimp_model::name::AppName;
use scrimp_pools::backend::{BackendHealth, FULL_SHARE, HealthReason};
use scrimp_pools::pool::{Pool, Pools, Unreachable};

/// How a balancer uses a backend.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    /// The backend gets requests only because its route has no healthy one.
    pub(super) is_last_resort: bool,
    /// The backend is new, and does not get its full share yet.
    pub(super) is_new: bool,
    /// The backend gets only requests that no backend with a smaller priority number takes.
    pub(super) is_backup: bool,
    /// The backend is far from this balancer, so the policy `nearest` gives it only a few requests.
    pub(super) is_far: bool,
    /// The backend is an outlier, and gets no requests.
    pub(super) is_ejected: bool,
}

/// Returns the state and the reason to show for a backend whose application is ready. `unreachable` is set if this node
/// cannot connect to the backend. `usage` is `None` if the backend is in no pool, and so gets no requests.
pub(super) fn ready_state(
    reason: HealthReason,
    unreachable: Option<&Unreachable>,
    usage: Option<Usage>,
) -> (&'static str, Option<Cow<'static, str>>) {
    let usage = usage.unwrap_or_default();
    let explanation = reason.explanation();

    if reason.health() == BackendHealth::Healthy {
        let note = if usage.is_backup {
            Some("a backup: it gets requests while no backend with a smaller `priority` can take them")
        } else if usage.is_far {
            Some("far: while nearer backends have room, the far ones get 2 % of the requests")
        } else if usage.is_new {
            Some("it is new, and gets its full share of requests within 10 s")
        } else {
            None
        };
        return ("ready", explanation.or(note).map(Into::into));
    }

    let mut text = explanation.unwrap_or_default().to_owned();
    if let Some(unreachable) = unreachable {
        text += &format!(": {}", unreachable.reason());
    }
    if usage.is_last_resort {
        text += "; last resort, no other is left";
    }
    ("suspected", Some(text.into()))
}

/// Returns how each backend of all pools is used, by its node, application and address.
pub(super) fn usage_by_backend(pools: &Pools) -> HashMap<(NodeId, &AppName, SocketAddr), Usage> {
    let mut seen: HashSet<*const Pool> = HashSet::new();
    let mut usages: HashMap<_, Usage> = HashMap::new();

    // Many routes can share one pool, so visit each pool only once.
    for pool in pools.all_pools().filter(|pool| seen.insert(Arc::as_ptr(pool))) {
        for (index, backend) in pool.all_backends().enumerate() {
            let usage = usages.entry((backend.node, &pool.app, backend.address)).or_default();
            usage.is_last_resort |= pool.is_last_resort;
            usage.is_backup |= index >= pool.backends.len();
            usage.is_far |= backend.is_far;
            usage.is_new |= backend.tenths < FULL_SHARE;
        }

        for backend in &pool.ejection.ejected {
            usages.entry((backend.node, &pool.app, backend.address)).or_default().is_ejected = true;
        }
    }
    usages
}
