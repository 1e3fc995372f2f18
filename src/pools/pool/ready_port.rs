//! Reserves port 80 for the balancers' readiness endpoint (the ready path) while the failover is on.
//!
//! Balancers consider a peer unreachable if that endpoint does not respond. So no application may take port 80.

use std::collections::BTreeMap;

use scrimp_model::app::{IpProtocol, Transport};
use scrimp_model::ready_path::PORT;

use super::LocalPorts;
use super::claims::{Claims, RouteBuilder, RouteKey};
use super::destination::Refusal;

/// Keeps port 80 free for the balancers' readiness checks. Refuses the TCP applications that claim it as their listen
/// port, and a local application that itself runs on it.
pub(super) fn refuse_rivals(
    builder: &mut RouteBuilder<'_>,
    claims: &mut BTreeMap<RouteKey, Claims>,
    local_ports: &mut LocalPorts,
) {
    let reason = format!(
        "port {PORT} is needed for the readiness checks of balancers, because [lb.dns] or [lb.floating-ip] is set"
    );
    let refusal = Refusal { reason, fix: "give the application another listen port" };

    for (_, rivals) in claims.extract_if(.., |key, _| (key.0, key.1) == (PORT, Transport::Tcp)) {
        builder.refuse(&rivals, &refusal);
    }
    builder.http_ports.push(PORT);

    if let Some(local) = local_ports.remove(&(PORT, IpProtocol::Tcp)) {
        let refusal = Refusal { fix: "run the application at another port", ..refusal };
        builder.refused.extend(local.node.map(|node| refusal.of(node, &local.name)));
    }
}
