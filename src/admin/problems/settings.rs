//! Reports the settings that must be equal on all balancers, but differ. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use scrimp_model::name::NodeName;
use scrimp_model::shared_settings::{SharedSetting, SharedValue};
use scrimp_report::balancers::Balancers;
use scrimp_report::problem::{Alerting, Board, Kind, Problem};
use scrimp_sys::watch::Watched as _;

use super::START_DELAY;

/// The problem that balancers disagree about a setting. Logging is delayed, because settings differ for a moment while
/// the user changes one balancer after the other. It causes no alert: if a balancer refuses an application as a result,
/// that is a separate problem.
const SETTINGS_DIFFER: Kind = Kind::new("settings-differ", Alerting::Never).logged_after(START_DELAY);

/// Sets a problem for each setting for which another running balancer has a different value. `me` is this balancer's
/// name.
pub(super) fn set(board: &Board, me: &NodeName, balancers: &Balancers) {
    let own = balancers.own().get();
    let others = balancers.others().get();

    let running = others.iter().filter(|other| other.is_present());
    let mut settings_by_balancer: Vec<_> =
        running.filter_map(|other| Some((&other.name, &other.state.as_ref()?.settings[..]))).collect();
    settings_by_balancer.push((me, &own.settings));

    board.set(
        SETTINGS_DIFFER,
        own.settings.iter().filter_map(|setting| difference(&setting.key, &settings_by_balancer)),
    );
}

/// Returns a problem that lists each balancer's value of the setting `key`, or `None` if the values are equal. A
/// balancer without that setting is ignored: it runs an older version, or has a configuration in which the setting does
/// not apply.
fn difference(key: &str, balancers: &[(&NodeName, &[SharedSetting])]) -> Option<Problem> {
    let mut values: BTreeMap<&SharedValue, BTreeSet<&str>> = BTreeMap::new();
    for (name, settings) in balancers {
        if let Some(setting) = settings.iter().find(|setting| setting.key == key) {
            values.entry(&setting.value).or_default().insert(name.as_str());
        }
    }
    if values.len() < 2 {
        return None;
    }

    let describe = |(value, names)| format!("{value} on {}", Vec::from_iter(names).join(", "));
    let values: Vec<String> = values.into_iter().map(describe).collect();
    let step = if key.starts_with("lb.acme.") { "restart those that you change" } else { "run `scrimp reload`" };
    let problem = Problem::new(key, format!("the balancers differ in {key} ({})", values.join("; ")));
    Some(problem.with_fix(format!("give all of them the same value, then {step}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn balancers_are_grouped_by_their_values() {
        let names = ["a", "b", "c", "old"].map(|name| name.parse::<NodeName>().unwrap());
        let of = |value| [SharedSetting { key: "lb.hsts".into(), value }.brief()];
        let unset = of(SharedValue::Unset);
        let evil = of(SharedValue::public("1\n\x1b2".into()));
        let all = [(&names[3], &[][..]), (&names[0], &unset), (&names[1], &unset), (&names[2], &evil)];

        assert_eq!(difference("lb.hsts", &all[..3]), None);
        let text = difference("lb.hsts", &all).unwrap().to_string();
        assert!(text.starts_with("the balancers differ in lb.hsts (not set on a, b; 1  2 on c). "), "{text}");

        for bytes in [1000, 10_000] {
            let [one, other] = ["1", "2"].map(|end| of(SharedValue::public("x".repeat(bytes) + end)));
            assert!(difference("lb.hsts", &[(&names[0], &one), (&names[1], &one)]).is_none());
            assert!(difference("lb.hsts", &[(&names[0], &one), (&names[1], &other)]).is_some());
        }
    }
}
