//! Tells the old process of an upgrade which backends drain. That process has left the gossip, but must still close its
//! long-lived connections to them. This module does no I/O.

use std::collections::BTreeSet;
use std::time::Instant;

use scrimp_model::app::AppState;
use scrimp_model::tunnel::is_internal;
use scrimp_pools::backend::{BackendHealth, Condition, Drain, HealthReason};
use scrimp_pools::pool::Pools;

/// The keyword that begins the line with which the new process of an upgrade tells the old one which backends drain.
pub(super) const WORD: &str = "drains";

/// Formats the draining backends as words like `web@10.0.0.11:8080`, with `!` appended if the drain has reached its
/// deadline. Also lists each internal application whose machine is down, with `?` appended.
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

/// Applies a list from [`write()`] to `pools`: marks the listed backends as draining or down, and clears the drain of
/// all others.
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

#[cfg(test)]
mod tests {
    use scrimp_model::app::Protocol;
    use scrimp_model::member::{Reach, Roster};
    use scrimp_model::testing::{Growth, check_text};
    use scrimp_pools::pool::PoolInputs;

    use super::*;

    #[test]
    fn format_of_the_drains() {
        let roster =
            Roster::of_one(([10, 0, 0, 2], 8080).into(), Protocol::Http, "80".parse().unwrap(), Reach::Responds);
        let pools = Pools::default().next_with(&[], &roster, &PoolInputs::default(), Instant::now());
        pools.loads().for_each(|load| {
            load.set_drain(Some(Drain { state: AppState::Closing, since: Instant::now(), is_last: false }));
        });

        check_text("handover-drains", Growth::After(b' '), &write(&pools), |text| {
            apply(text, &pools, Instant::now());
            Some(pools.loads().next()?.drain()?.state)
        });
    }
}
