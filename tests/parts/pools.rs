//! The time that a balancer needs to compute its pools.

use std::time::{Duration, Instant};

use scrimp_model::app::App;
use scrimp_model::member::{NodeId, Roster};
use scrimp_pools::pool::{PoolInputs, Pools};
use support::nginx::{member, web};
use support::promise;

#[test]
fn pools_of_900_routes_are_computed_quickly() {
    let names: Vec<String> = (0..900).map(|number| format!("site-{number}.example.com")).collect();
    let app = |number: usize| {
        let domains: Vec<&str> = names.iter().skip(number).step_by(256).map(String::as_str).collect();
        web(&format!("app-{number}"), 8080, 80, &domains)
    };
    let apps: Vec<App> = (0..256).map(app).collect();
    let roster = |backends: u64| {
        let members = (1..=backends).map(|number| member(number, &format!("10.0.0.{number}"), apps.clone())).collect();
        Roster { cluster: "test".parse().unwrap(), me: NodeId(0), members }
    };
    let (first, smaller) = (Pools::default().next(&roster(10), &PoolInputs::default(), Instant::now()), roster(9));
    let start = Instant::now();
    let second = first.next(&smaller, &PoolInputs::default(), start);
    promise::time("pools of 900 routes after a backend has left", start.elapsed(), Duration::from_millis(500));
    assert_eq!(second.routes.len(), 900);
}
