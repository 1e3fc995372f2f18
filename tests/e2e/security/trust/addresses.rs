//! An attacker takes over the address of a backend that has died.

use support::node::{Cluster, Via, http_get};
use support::{Origin, eventually, ok};

#[test]
fn stranger_at_the_address_of_a_dead_backend_gets_no_request() {
    let (cluster, shop) = (Cluster::new(), Origin::named("shop"));
    let (at, lb, address) = (cluster.listen(), cluster.balancer("lb", "hold = \"100ms\""), shop.address);
    let mut web = cluster.invited_backend("web", &[], &[&format!("shop:{},listen={}", shop.port(), at.port())]);
    lb.wait_ready_via("shop", 1, Via::Direct);
    web.kill();
    // Keep sending requests: continuous responses from the address must not keep it in use.
    eventually("the node is down", || {
        let _ = http_get(at, "example.com", "/");
        lb.json("/v1/members").to_string().contains("\"down\"")
    });
    eventually("the site gets 503", || http_get(at, "example.com", "/").unwrap().0 == 503);
    shop.stop_listening();
    let stranger = Origin::http_at(&address.to_string(), |_| Some(ok("stranger")));
    for _ in 0..5 {
        assert_eq!(http_get(at, "example.com", "/").unwrap().0, 503);
    }
    lb.wait_problem(&["web is down, so application shop"]);
    drop(stranger);
}
