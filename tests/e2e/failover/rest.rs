//! The cost of the failover while nothing changes.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use support::node::Node;
use support::promise;

use super::site::{FailoverSite, PAIR, Way};

/// Time to wait before measuring: balancers read from the provider more often for a minute after a change.
const CALMING: Duration = Duration::from_secs(65);
/// The length of the measurement. At 120 reads an hour, it has room for 3 reads.
const WINDOW: Duration = Duration::from_secs(89);

#[test]
#[ignore = "benchmark: takes 3 minutes, and measures the memory of a release build"]
fn balancer_at_rest_reads_little_and_needs_little_memory() {
    support::evict_program();
    let mut sites = [Way::None, Way::Hetzner, Way::Rfc2136, Way::DnsProgram].map(FailoverSite::new);
    for site in &mut sites {
        PAIR.iter().for_each(|host| site.start_balancer(host));
    }
    sites.iter().for_each(|site| site.wait_settled(&PAIR));
    let [plain, hetzner, rfc2136, program] = &sites;
    sleep(CALMING);
    let (requests_before, runs_before) = (hetzner.cloud.calls().len(), program.knot.program_calls().len());
    sleep(WINDOW);

    let mut counts =
        BTreeMap::from([("requests to Hetzner".to_owned(), hetzner.cloud.calls().len() - requests_before)]);
    for arguments in &program.knot.program_calls()[runs_before..] {
        assert!(arguments.starts_with("list "), "a balancer at rest has written: {arguments}");
        *counts.entry(format!("runs of `{arguments}`")).or_default() += 1;
    }
    assert!(counts.len() > 1 && !counts.values().any(|count| *count == 0), "the balancers do not read: {counts:?}");
    for (what, count) in counts {
        promise::at_most(&format!("{what} by a balancer in {WINDOW:?}"), count as f64 / PAIR.len() as f64, 3.0, "");
    }

    let mean = |site: &FailoverSite, kib: fn(&Node) -> u64| {
        PAIR.map(|host| kib(site.lab.node(host)) as f64).iter().sum::<f64>() / 2.0
    };
    for site in [hetzner, rfc2136, program] {
        let (way, more) = (&site.way, mean(site, Node::anonymous_kib) - mean(plain, Node::anonymous_kib));
        promise::at_most(&format!("more data with {way:?}"), more, 1e6 / 1024.0, "KiB");
        // The limit is above the 24 MB of other idle nodes: a provider's client maps more code, and the balancer
        // measures 27 to 29 MB.
        promise::at_most(&format!("all memory with {way:?}"), mean(site, Node::resident_kib), 30e6 / 1024.0, "KiB");
    }
}
