//! Builds the pools that a balancer would have if a made-up backend offered one application. `scrimp check` renders the
//! nginx or HAProxy template with them, to find warnings for that application. This module does no I/O.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::app::{App, AppState, Offer};
use scrimp_model::member::{Member, NodeId, Role, Roster};
use scrimp_model::pool_settings::{Allow, AllowRule, PoolSettings};
use scrimp_pools::pool::{PoolInputs, Pools};

/// The address of the made-up backend, from the range for documentation (RFC 5737).
const BACKEND: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// Returns the pools for one ready backend that offers `app`.
pub(crate) fn pools(app: &App, now: Instant) -> Pools {
    let member = Member {
        name: "sample".parse().ok(),
        role: Some(Role::Backend),
        offer: Some(Arc::new(Offer::new(vec![(app.clone(), AppState::Ready)]))),
        ..Member::new(NodeId(1), SocketAddr::from((BACKEND, 1)))
    };
    let Ok(cluster) = "sample".parse() else { return Pools::default() };
    let roster = Roster { cluster, me: NodeId(0), members: [member].into() };

    let ports = [app.listen].into();
    let allow = Allow { rules: vec![AllowRule { ports, ..AllowRule::default() }] };
    let direct = scrimp_model::pool_settings::Direct::Networks(vec![ipnet::Ipv4Net::default().into()]);
    let inputs =
        PoolInputs { settings: PoolSettings { allow, direct, ..PoolSettings::default() }, ..PoolInputs::default() };

    Pools::default().next(&roster, &inputs, now)
}
