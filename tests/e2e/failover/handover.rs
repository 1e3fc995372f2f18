//! Balancers that leave as planned, under load from clients that respect the TTL.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use rustix::process::Signal;
use support::metadata::Metadata;
use support::traffic::{Load, Request};
use support::{PATIENCE, poll_slowly, promise};

use super::site::{FailoverSite, PAIR, TTL, Way};

/// A balancer serves for this long after its record is gone.
const LINGER: Duration = TTL.saturating_add(Duration::from_secs(5));

/// Returns a small load: a leaving balancer closes a connection after each request.
fn load() -> Load {
    Load { http1: 6, http2: 2, slow_every: 100, ..Load::light() }
}

#[derive(Debug, Clone, Copy)]
enum Cause {
    Drain,
    Notice,
    Term,
}

/// Lets a balancer leave. Returns the time at which it was withdrawn.
fn leave(site: &mut FailoverSite, host: &str, cause: Cause) -> Instant {
    let began = Instant::now();
    match cause {
        Cause::Drain => {
            let (status, text) = site.command(host, "drain");
            assert!(status.success(), "{text}");
        }
        Cause::Notice => fs::write(site.notice_file(host), "").unwrap(),
        Cause::Term => {
            site.lab.node(host).signal(Signal::TERM);
            assert!(site.lab.nodes.get_mut(host).unwrap().wait_end().success());
        }
    }
    if !site.way.is_floating() && !matches!(cause, Cause::Notice) {
        assert!(began.elapsed() >= LINGER, "{cause:?} has waited only {:?}", began.elapsed());
    }
    let withdrawn = site.wait_withdrawn(host);
    promise::time(&format!("from {cause:?} to the withdrawal"), withdrawn - began, Duration::from_secs(3));
    withdrawn
}

/// Lets a machine vanish as soon as its record has been gone for [`LINGER`] and it has no clients left.
fn switch_off(site: &mut FailoverSite, host: &str, withdrawn: Instant) {
    sleep(LINGER.saturating_sub(withdrawn.elapsed()));
    let is_idle = || (site.client_connections(host) == 0).then_some(());
    poll_slowly(PATIENCE, &format!("{host} has closed the connections of clients"), String::new, is_idle);
    site.vanish(host);
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn withdrawal_of_a_record_fails_no_request() {
    let mut site = FailoverSite::start(Way::Rfc2136, &["lb1", "lb2", "lb3", "lb4"]);
    let traffic = site.start_traffic(load());
    traffic.wait_for(100);
    let withdrawn = leave(&mut site, "lb1", Cause::Notice);
    leave(&mut site, "lb2", Cause::Drain);
    // `scrimp drain` has said that the machine can be killed.
    site.vanish("lb2");
    switch_off(&mut site, "lb1", withdrawn);
    leave(&mut site, "lb3", Cause::Term);
    traffic.wait_for(100);
    site.stop_traffic(traffic).check_all_succeeded();
    site.assert_never_empty();
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn move_of_the_address_fails_only_requests_in_progress() {
    const MOVE: Duration = Duration::from_secs(1);
    /// The time that the fake cloud may need to change the route.
    const ROUTING: Duration = Duration::from_millis(250);
    let mut site = FailoverSite::start(Way::Hetzner, &PAIR);
    site.cloud.set_action_time(MOVE);
    // Send no slow requests. Unlike a cloud, the lab would deliver a late response from the former holder, and the next
    // request on that connection would fail instead.
    let (traffic, began) = (site.start_traffic(Load { slow_every: 0, ..load() }), Instant::now());
    let mut moves = Vec::new();
    for cause in [Cause::Drain, Cause::Notice, Cause::Term] {
        site.wait_settled(&PAIR);
        traffic.wait_for(100);
        let holder = site.holder();
        moves.push(leave(&mut site, &holder, cause) + MOVE);
        match cause {
            Cause::Drain => assert!(site.command(&holder, "undrain").0.success()),
            Cause::Notice => fs::remove_file(site.notice_file(&holder)).unwrap(),
            Cause::Term => {}
        }
    }
    traffic.wait_for(100);
    let account = site.stop_traffic(traffic);
    account.check_executions();
    site.promise_changes("three balancers leave", began, 3);

    let failed = account.failed();
    // An HTTP/2 client has 4 requests open on each of at most 2 connections.
    let in_progress = load().http1 + 8 * load().http2;
    assert!(failed.len() <= in_progress * site.changes_since(began), "{failed:#?}");
    let is_at_move = |one: &Request| moves.iter().any(|at| one.began <= *at + ROUTING && *at <= one.ended);
    let others: Vec<&Request> = failed.into_iter().filter(|one| !is_at_move(one)).collect();
    assert!(others.is_empty(), "these failed requests were not in progress at a move ({moves:?}): {others:#?}");
}

#[test]
#[ignore = "needs namespaces, Knot and unbound"]
fn replacing_both_spot_balancers_fails_no_request() {
    let mut site = FailoverSite::new(Way::Rfc2136);
    let services = PAIR.map(|host| {
        let metadata = site.lab.inside(host, || Metadata::start("127.0.0.1:0", true));
        let node = format!("[node]\nnotices = \"aws\"\nnotices-endpoint = \"http://{}\"", metadata.address);
        site.start_balancer_with(host, &node);
        metadata
    });
    site.wait_settled(&PAIR);
    let traffic = site.start_traffic(load());
    traffic.wait_for(100);
    let steps = [("lb1", "lb3", ["lb2", "lb3"]), ("lb2", "lb4", ["lb3", "lb4"])];
    for ((old, new, after), metadata) in steps.into_iter().zip(&services) {
        let (noticed, end) =
            (Instant::now(), scrimp_sys::time::Time::from(SystemTime::now() + Duration::from_secs(120)));
        let notice = format!(r#"{{"action": "terminate", "time": "{end}"}}"#);
        metadata.set("/latest/meta-data/spot/instance-action", Some(&notice));
        let withdrawn = site.wait_withdrawn(old);
        site.start_balancer(new);
        switch_off(&mut site, old, withdrawn);
        // Google Cloud and Azure give 30 s of notice.
        promise::time("from a spot notice until the machine has no client", noticed.elapsed(), Duration::from_secs(30));
        site.wait_settled(&after);
    }
    traffic.wait_for(100);
    site.stop_traffic(traffic).check_all_succeeded();
    site.assert_never_empty();
}
