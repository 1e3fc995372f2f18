//! Applications in maintenance: all their backends are drained until `scrimp undrain`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use scrimp_model::name::AppName;
use scrimp_model::pool::{Pools, Route};
use scrimp_report::problem::{Alerting, Board, Kind};

use crate::problems::sites;

/// A maintenance lasts so long that it may have been forgotten.
const LONG_MAINTENANCE: Kind = Kind::new("long-maintenance", Alerting::Shared("maintenance of"));
/// The time after which a maintenance is a problem.
const USUAL_MAX: Duration = Duration::from_hours(1);

/// Returns the applications in maintenance.
pub(super) fn apps(pools: &Pools) -> BTreeSet<&AppName> {
    pools.routes.iter().filter(|route| route.pool.is_in_maintenance()).map(|route| &route.pool.app).collect()
}

pub(super) fn set_problems(board: &Board, pools: &Pools, now: Instant) {
    let is_long = |route: &Route| route.pool.drained_since.is_some_and(|since| now >= since + USUAL_MAX);
    let sites = sites::all(pools);
    let long = sites.iter().filter(|site| site.route.pool.is_in_maintenance() && is_long(site.route));
    let problems = long.map(|site| {
        let node = site.route.nodes.first().map_or("its machine", |node| node.as_str());
        site.problem(format!("{site} has been in maintenance for more than an hour"))
            .with_remedy(format!("run `scrimp undrain` on {node}, or `scrimp remove --force` if that is gone for good"))
    });
    board.set(LONG_MAINTENANCE, problems);
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn maintenance_causes_an_alert_after_an_hour() {
        let (board, began) = (Board::default(), Instant::now());
        let pools = Pools::with_known_routes("80 * / shop unlimited - web-1 maintenance", (began, SystemTime::now()));
        let alerts = [59, 60].map(|minutes| {
            let now = began + Duration::from_mins(minutes);
            set_problems(&board, &pools, now);
            board.findings(&"lb".parse().unwrap(), now).len()
        });
        assert_eq!(alerts, [0, 1]);
    }
}
