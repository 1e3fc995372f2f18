//! Finds an application of the cluster that keeps this balancer from serving HTTPS on port 443.
//!
//! No certificate is ordered during such a conflict, because a site with a certificate would take the port from that
//! application. If a program outside of scrimp occupies the port, certificates are still ordered, and the proxy or the
//! generator reports the conflict.
//!
//! This module does no I/O.

use scrimp_model::app::{IpProtocol, Transport};
use scrimp_model::name::HTTPS_PORT;
use scrimp_pools::pool::{Pools, Route};
use scrimp_report::CertificateReport;

use crate::reason::Reason;

/// Describes the application that occupies port 443, with a suggested fix. Returns `None` if the port is free for HTTPS.
pub(super) fn conflict(pools: &Pools) -> Option<Reason> {
    let is_tcp = |route: &&Route| route.listen == HTTPS_PORT && route.transport == Transport::Tcp;
    let owner = match pools.routes.iter().find(is_tcp) {
        Some(route) => format!("the TCP application {}", route.pool.app),
        None => {
            format!("the application {} of this machine", pools.local_ports.get(&(HTTPS_PORT, IpProtocol::Tcp))?.name)
        }
    };

    let fix = "give it another port, or set lb.acme.mode = \"off\" and restart scrimp";
    Some(Reason::new(format!("{owner} has port 443")).with_fix(fix))
}

/// Adds to a certificate's `report` that its names get no HTTPS because another application occupies port 443.
pub(super) fn explain(conflict: &Reason, report: &mut CertificateReport) {
    report.no_redirect = report.expires.map(|_| conflict.to_string());
    conflict.set_cause_of(&format!("{} is served without HTTPS", report.names.join(", ")), report);
}
