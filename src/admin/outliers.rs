//! Shows the findings of outlier detection ([`scrimp_pools::outlier`]) as problems, and as the state of a backend.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use scrimp_model::alert::Awaited;
use scrimp_model::name::AppName;
use scrimp_pools::outlier::{Outlier, Severity};
use scrimp_pools::pool::Pools;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};

use crate::problems::sites::Site;

/// The kind of status problem for a backend that fails requests which the other backends serve successfully.
const BACKEND_ERRORS: Kind = Kind::new("backend-errors", Alerting::Shared("backend"));

/// Reports a problem in the status for each backend that outlier detection has proven to be broken.
pub(super) fn set_problems(board: &Board, pools: &Pools, sites: &[Site<'_>]) {
    let in_use = pools.all_pools().flat_map(|pool| pool.all_backends());
    let in_use: BTreeSet<(&AppName, SocketAddr)> = in_use.map(|backend| (&backend.app, backend.address)).collect();

    let proven = pools.findings.outliers.iter().filter(|(_, outlier)| outlier.severity != Severity::Unproven);
    let backends = proven.filter_map(|(key @ (app, address), outlier)| {
        let endpoint = pools.endpoints.get(key)?;
        let node = &endpoint.node_name;
        let subject = format!("{app} of {node} at {}", endpoint.shown_address(*address));
        let site = sites.iter().find(|site| site.has(app, node) && site.route.domain.is_some());
        let site = site.map_or_default(|site| format!(" ({})", site.route.site_name()));

        let text = if in_use.contains(&(app, *address)) {
            format!("{subject}{site} is broken, but still gets requests: {}", outlier.reason)
        } else {
            format!("{subject}{site} is ejected: {}", outlier.reason)
        };
        let fix = format!("read the application's log on {node}");

        // A backend from service discovery is not a member, and may leave its list at any time. So do not wait for it.
        let is_member = pools.node_addresses.contains_key(&endpoint.node);
        let awaited = match &outlier.section {
            Some(section) => Awaited::Section(app.clone(), node.clone(), section.clone()),
            None => Awaited::Served(app.clone(), node.clone()),
        };
        let problem = Problem::new(&subject, text).with_fix(fix).alerts_as(format_args!("{app} of {node}"));
        Some(problem.owned_by(endpoint.owner).awaits(is_member.then_some(awaited)))
    });

    board.set(BACKEND_ERRORS, backends);
}

/// The note that tells the user when an ejected backend gets requests again.
const EJECTED_OUTLOOK: &str = "it returns when that works again";

/// The note that tells the user why an outlier is not ejected.
const NOT_EJECTED_OUTLOOK: &str = "it still gets requests, because at most half of the backends are ejected";

/// Returns the state that the status shows for a backend that outlier detection has flagged, and an explanation.
pub(super) fn state(outlier: &Outlier, is_ejected: bool) -> (&'static str, Option<String>) {
    let (state, outlook) = match outlier.severity {
        _ if !is_ejected => ("ready", NOT_EJECTED_OUTLOOK),
        Severity::Unproven => ("busy", "other backends get its requests while that page is checked"),
        Severity::SmokeTest | Severity::Requests => ("ejected", EJECTED_OUTLOOK),
    };
    (state, Some(format!("{}; {outlook}", outlier.reason)))
}
