//! Ports of the balancer's own machine that belong to applications there.
//!
//! The balancer does not open these ports. Otherwise the application could not start again, and its health checks would
//! reach the balancer instead. A backend that was invited only for certain domains reserves no port, because it could
//! thereby close the ports of other sites.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use scrimp_model::app::IpProtocol;
use scrimp_model::member::{Member, MemberState, NodeId, Roster};
use scrimp_model::name::{AppName, Port};
use serde::{Deserialize, Serialize};

use super::destination::ClusterMap;
use crate::backend::{BackendHealth, HealthReason};

/// Time for which the port of a local application stays reserved after its backend is gone, so that it can restart.
pub const PORT_RESERVATION: Duration = Duration::from_secs(30);

/// The local application at each port.
pub type LocalPorts = BTreeMap<(Port, IpProtocol), LocalApp>;

/// An application that a backend on the balancer's own machine offers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalApp {
    /// The application's name.
    pub name: AppName,
    /// The node that offers the application; `None` after that node is gone.
    #[serde(skip)]
    pub(super) node: Option<NodeId>,
    /// The time at which the application's backend was first found missing; `None` while it is there.
    #[serde(skip)]
    gone_since: Option<Instant>,
}

impl LocalApp {
    /// Returns when the reservation of this application's port expires, or `None` while its backend is still present.
    pub(super) fn free_at(&self) -> Option<Instant> {
        self.gone_since.map(|since| since + PORT_RESERVATION)
    }
}

/// Finds the ports of all local applications in `roster`, and keeps those of `last` that are still reserved.
pub(super) fn find(last: &LocalPorts, roster: &Roster, map: &ClusterMap<'_>, now: Instant) -> LocalPorts {
    let is_up = |member: &&Member| {
        member.state != MemberState::Left && HealthReason::of(member).health() != BackendHealth::Down
    };
    // Find the members on this machine. Skip those behind NAT, whose address proves nothing: all machines behind one
    // router share it.
    let is_here =
        |member: &&Member| member.id == roster.me || (!member.is_behind_nat && map.is_here(member.address.ip()));

    let mut ports = LocalPorts::new();
    for member in roster.members.iter().filter(is_up).filter(is_here).filter(|member| !member.is_limited()) {
        for (app, _) in member.offer.iter().flat_map(|offer| &offer.apps) {
            let port = (app.port, app.protocol.transport().ip_protocol());
            ports.insert(port, LocalApp { name: app.name.clone(), node: Some(member.id), gone_since: None });
        }
    }

    // The port of an application that is gone stays reserved for a while, so that the application can restart.
    for (port, app) in last {
        let app = LocalApp { node: None, gone_since: app.gone_since.or(Some(now)), ..app.clone() };
        if app.free_at().is_some_and(|free_at| now < free_at) {
            ports.entry(*port).or_insert(app);
        }
    }

    ports
}
