//! Passes drains between the processes of an upgrade, as text. This module does no I/O.
//!
//! The new process learns which applications of this machine are drained. The old one has left the gossip, and learns which
//! backends drain later: it must end its streams to them.

use std::collections::BTreeSet;
use std::time::Instant;

use scrimp_failover::leave;
use scrimp_model::app::AppState;
use scrimp_model::backend::{BackendHealth, Condition, Drain, HealthReason};
use scrimp_model::name::AppName;
use scrimp_model::pool::Pools;
use scrimp_model::tunnel::is_internal;

/// The first word of the line that lists the draining backends.
pub(super) const WORD: &str = "drains";
/// The word for drained applications of this machine, among the addresses of the members. Their names follow after commas.
const DRAINED: &str = "drained";

/// Writes the drained applications of this machine. No names mean all.
pub(super) fn write_own(drained: Option<&[AppName]>) -> String {
    let with_names = |names: &[AppName]| names.iter().fold(DRAINED.to_owned(), |text, name| format!("{text},{name}"));
    drained.map(with_names).unwrap_or_default()
}

/// Finds the result of [`write_own`] among other words.
pub(super) fn read_own(text: &str) -> Option<Vec<AppName>> {
    let names = text.split(' ').find_map(|word| word.strip_prefix(DRAINED))?;
    Some(names.split(',').filter_map(|name| name.parse().ok()).collect())
}

/// Writes the progress of `scrimp drain` on the balancer itself, as one more word among the addresses of the members.
pub(super) fn write_leave(drain: Option<leave::Drain>) -> &'static str {
    match drain {
        None => "",
        Some(leave::Drain::Waiting) => "leaving",
        Some(leave::Drain::Finished) => "left",
    }
}

/// Finds the result of [`write_leave`] among other words.
pub(super) fn read_leave(text: &str) -> Option<leave::Drain> {
    let is_there = |drain: &leave::Drain| text.split(' ').any(|word| word == write_leave(Some(*drain)));
    [leave::Drain::Waiting, leave::Drain::Finished].into_iter().find(is_there)
}

/// Lists the backends that drain, as in `web@10.0.0.11:8080`. A `!` follows if the drain has reached its deadline.
/// An internal application whose machine is down has a `?`.
pub(super) fn write(pools: &Pools) -> String {
    let words = pools.all_loads().filter_map(|((app, address), load)| {
        let mark = if load.drain()?.state == AppState::Closing { "!" } else { "" };
        Some(format!("{app}@{address}{mark}"))
    });
    let down = pools
        .endpoints
        .iter()
        .filter(|((_, address), one)| is_internal(*address) && one.load.health() == BackendHealth::Down);
    let down = down.map(|((app, address), _)| format!("{app}@{address}?"));
    Vec::from_iter(words.chain(down).collect::<BTreeSet<_>>()).join(" ")
}

/// Sets the drains of all loads in `pools` to those in the result of [`write()`].
pub(super) fn apply(text: &str, pools: &Pools, now: Instant) {
    let words: BTreeSet<&str> = text.split(' ').collect();
    for ((app, address), load) in pools.all_loads() {
        let mut states = [("", AppState::Draining), ("!", AppState::Closing)].into_iter();
        let found = states.find(|(mark, _)| words.contains(format!("{app}@{address}{mark}").as_str()));
        let since = load.drain().map_or(now, |drain| drain.since);
        load.set_drain(found.map(|(_, state)| Drain { state, since, is_last: false }));
        if words.contains(format!("{app}@{address}?").as_str()) {
            load.set_condition(&Condition { app_state: AppState::Ready, reason: HealthReason::NodeDown, since });
            load.mark_removed();
        }
    }
}
