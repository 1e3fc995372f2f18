//! Tests how the pools treat backends that outlier detection has flagged. The detection itself is tested by the
//! simulation in `scrimp-judge`.

use scrimp_model::app::PolicyName;
use scrimp_model::section::Section;

use super::*;
use crate::outlier::{Outlier, Severity, Split};

fn nodes(count: u8) -> Vec<Node> {
    (1..=count).map(|id| node(id, &[app("a", &[], "/")])).collect()
}

fn key(id: u8) -> EndpointKey {
    ("a".parse().unwrap(), ([10, 0, 0, id], 8080).into())
}

fn pool_with(nodes: &[Node], findings: Findings) -> Arc<Pool> {
    let inputs = PoolInputs { findings: Arc::new(findings), ..PoolInputs::default() };
    Arc::clone(&next_with(&Pools::default(), nodes, &inputs).routes[0].pool)
}

/// Returns a pool of `nodes` whose first backends are flagged as outliers, one for each entry of `severities`.
fn with_outliers(nodes: &[Node], severities: &[Severity]) -> Arc<Pool> {
    let outlier = |severity: &Severity| Outlier {
        severity: *severity,
        since: Instant::now(),
        reason: String::new(),
        section: None,
    };
    pool_with(
        nodes,
        Findings { outliers: (1..).map(key).zip(severities.iter().map(outlier)).collect(), ..Findings::default() },
    )
}

#[test]
fn worst_half_of_the_backends_is_ejected() {
    assert_eq!(shown(&with_outliers(&nodes(2), &[Severity::Requests, Severity::SmokeTest])), "a 1");
    assert_eq!(shown(&with_outliers(&nodes(3), &[Severity::Unproven, Severity::Requests])), "a 1 3");
}

#[test]
fn ejected_backend_serves_when_it_is_the_last() {
    let mut nodes = nodes(2);
    nodes[1].reach = Reach::Silent;
    assert_eq!(shown(&with_outliers(&nodes, &[Severity::SmokeTest])), "a 1");
}

#[test]
fn only_near_backend_is_ejected_if_it_fails() {
    let mut nodes = nodes(3);
    for (node, ms) in nodes.iter_mut().zip([1, 80, 83]) {
        node.distance = Some(Duration::from_millis(ms));
        node.apps[0].0.settings_mut().policy = Some(PolicyName::Nearest);
    }

    let pool = with_outliers(&nodes, &[Severity::Requests]);
    assert!(shown(&pool) == "a 2 3" && pool.backends.iter().all(|backend| !backend.is_far));
}

#[test]
fn split_takes_half_of_one_section_and_spares_backups_and_a_broken_reference() {
    let moved = |priority, path, reference_fails: bool| {
        let mut nodes = nodes(2);
        let split = Arc::new(Split::new(1));
        nodes[1].apps[0].0.settings_mut().priority = priority;
        split.open(&Section::of("POST", "/cart/1"), 0, None);
        let pool = pool_with(&nodes, Findings { splits: [(key(1), split)].into(), ..Findings::default() });

        let pick = |_| pool.pick_for_request(client(), None, Some(&Section::of("POST", path)), false, &[])?.split;
        let moved = (0..400).filter_map(pick).filter(|request| request.is_at_reference);
        moved.map(|request| request.finish(reference_fails)).fold(0, |count, ()| count + 1)
    };

    assert!((70..130).contains(&moved(0, "/cart?2", false)));
    assert_eq!([moved(0, "/", false), moved(1, "/cart", false), moved(0, "/cart", true)], [0, 0, 4]);
}

#[test]
fn route_in_maintenance_outlasts_its_node_until_that_is_removed() {
    let mut drained = nodes(1).remove(0).with(AppState::Draining);
    drained.apps[0].0.status.stays_drained = true;
    let mut pools = pools(&[drained]);
    let mut inputs = PoolInputs::default();
    let mut now = Instant::now();

    for hours in [0, 24] {
        now += Duration::from_hours(hours);
        pools = next_at(&pools, &[], &inputs, now);
        assert!(pools.routes[0].pool.is_in_maintenance());
    }

    inputs.removed.insert("n1".parse().unwrap());
    let removed = next_at(&pools, &[], &inputs, now);
    assert!(next_at(&removed, &[], &inputs, now + Duration::from_mins(1)).routes.is_empty());
}
