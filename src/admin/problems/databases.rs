//! Reports the databases that more than one machine offers. This module does no I/O.

use std::time::Duration;

use scrimp_model::alert::Awaited;
use scrimp_model::name::AppName;
use scrimp_pools::pool::{Database, Pools};
use scrimp_report::list_names;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};

/// The kind of problem that is reported when several machines offer the same database, and one of them therefore gets
/// no connections. Logging is delayed, because a starting balancer needs 3 s to choose the machine of a new database.
const SECOND_OFFER: Kind =
    Kind::new("second-database", Alerting::Shared("database")).logged_after(Duration::from_secs(4));

pub(super) fn set(board: &Board, pools: &Pools) {
    board.set(SECOND_OFFER, pools.databases.iter().filter_map(|(app, database)| problem(app, database)));
}

fn problem(app: &AppName, Database { waiting, claimant, .. }: &Database) -> Option<Problem> {
    let nodes = list_names(waiting.iter().map(|offer| &offer.name));
    let (text, fix) = match &waiting.first()?.behind {
        Some(primary) if claimant.is_none() => (
            format!("{primary} has the database {app}, so its second offer by {nodes} gets no connections"),
            format!(
                "delete that offer, or move the database (guides/database.md), or set `policy` on all its machines. \
                 If the first machine is lost, restore the data on the new one, and run `scrimp undrain {app} --force` there"
            ),
        ),
        _ if waiting.len() > 1 => (
            format!("several machines offer the database {app}, so none gets connections: {nodes}"),
            format!(
                "run `scrimp undrain {app}` on the machine with the newest data, and `scrimp drain {app}` on the others"
            ),
        ),
        _ => (
            format!("the balancers have not chosen {nodes} for the database {app}, so it gets no connections"),
            format!(
                "if it has the newest data, run `scrimp undrain {app}` there, with `--force` if the last machine is gone. \
                 The balancers must reach each other over TCP. A new one that reaches none of its seeds waits for `scrimp admit`"
            ),
        ),
    };

    let fix = claimant.as_ref().map_or(fix, |claimant| {
        format!(
            "{claimant} reports the newest data, from a move that this balancer has missed. Start the other balancers, or \
             run `scrimp undrain {app}` on {claimant}, after `scrimp drain {app}` on the former machine if that still runs"
        )
    });

    Some(Problem::new(app, text).with_fix(fix).awaits(Awaited::site(format!("application {app}"))))
}
