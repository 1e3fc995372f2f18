//! How a cluster reacts to faults: lost packets, partitions, paused, killed and restarted nodes. Nodes are real
//! processes on hosts that are network namespaces.
//!
//! Each test has its own cluster. Conditions that must always hold are checked every [`sample`]. Violations are
//! collected in [`Findings`], and fail the test at its end. The short size has fewer nodes, checks and requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, iter};

use rustix::process::Signal;
use serde_json::Value;
use support::hosts::{GOSSIP_PORT, Lab, MemberView};
use support::node::{Via, http_get};
use support::{eventually_within, node, promise, short_or_full};

/// Goal: a backend whose machine has died gets no requests after this time.
const OUT_MAX: Duration = Duration::from_secs(2);
/// Goal: a node that was paused or restarted is back at all balancers after this time.
const BACK_MAX: Duration = Duration::from_secs(3);
/// Goal: after this time, nodes that can reach each other again list the same members.
const ONE_VIEW_MAX: Duration = Duration::from_secs(20);

/// Measured times may exceed their limits by this much, because a check can be late when all CPUs are busy.
const TOLERANCE: Duration = Duration::from_millis(100);
/// Timeout after which an expected event counts as missing.
const NEVER: Duration = Duration::from_secs(30);
/// The minimum number of requests that each target of a [`Load`] must serve.
const ANSWERS_MIN: u32 = 51;

/// Returns the interval of checks whether a condition still holds.
fn sample() -> Duration {
    Duration::from_millis(short_or_full(400, 200))
}

/// Returns the interval of checks when the time until an event is measured.
fn timed_sample() -> Duration {
    Duration::from_millis(short_or_full(200, 20))
}

/// Returns whether a balancer uses a backend normally, by the backend's entry in `/v1/apps`.
fn in_rotation(backend: &Value) -> bool {
    backend["state"] == "ready"
}

fn is_down(member: &MemberView) -> bool {
    member.state == "down"
}

// === what the nodes report ===

/// Returns the hosts that a balancer has in rotation for an application, sorted. A host that is listed twice appears
/// twice. `None` if the balancer does not respond.
fn rotation(lab: &Lab, lb: &str, app: &str) -> Option<Vec<String>> {
    let view = lab.node(lb).json("/v1/apps");
    let entries = view["apps"].as_array()?.iter().filter(|entry| entry["name"] == app);
    let backends = entries.flat_map(|entry| entry["backends"].as_array().into_iter().flatten());
    let mut names: Vec<String> = backends
        .filter(|backend| in_rotation(backend))
        .filter_map(|backend| Some(backend["node"].as_str()?.to_owned()))
        .collect();
    names.sort();
    Some(names)
}

fn is_in_rotation(lab: &Lab, lb: &str, app: &str, host: &str) -> Option<bool> {
    Some(rotation(lab, lb, app)?.iter().any(|name| name == host))
}

/// Returns the names of the members that a node considers alive, sorted. `None` while it suspects a member.
fn alive(lab: &Lab, host: &str) -> Option<Vec<String>> {
    let members = lab.members(host);
    let active = members.iter().filter(|seen| seen.is_active());
    active.map(|seen| (seen.state == "alive").then(|| seen.name.clone())).collect()
}

/// Waits until every node of `hosts` lists exactly these hosts as alive. Returns the time that this took, or `None`
/// after [`NEVER`].
fn time_to_one_view(lab: &Lab, hosts: &[&str]) -> Option<Duration> {
    let began = Instant::now();
    let mut left: Vec<&str> = hosts.to_vec();
    while began.elapsed() < NEVER {
        let mut wanted: Vec<&str> = hosts.to_vec();
        wanted.sort_unstable();
        // Check all of them once more at the end, because an early one may have changed its view again.
        left.retain(|host| alive(lab, host).is_none_or(|alive| alive != wanted));
        if left.is_empty() {
            left = hosts.to_vec();
            left.retain(|host| alive(lab, host).is_none_or(|alive| alive != wanted));
            if left.is_empty() {
                return Some(began.elapsed());
            }
        }
        thread::sleep(timed_sample());
    }
    None
}

fn wait_one_view(lab: &Lab, hosts: &[&str]) {
    let took = time_to_one_view(lab, hosts);
    let views = || hosts.iter().map(|host| format!("{host}: {:?}\n", lab.members(host))).collect::<String>();
    assert!(took.is_some(), "the nodes {hosts:?} do not agree on the members:\n{}", views());
}

fn wait_rotation(lab: &Lab, lb: &str, app: &str, hosts: &[&str]) {
    let context = || format!("{lb} has {:?}", rotation(lab, lb, app));
    let mut wanted = hosts.to_vec();
    wanted.sort_unstable();
    let what = format!("{app} of {wanted:?} in rotation at {lb}");
    eventually_within(NEVER, &what, context, || (rotation(lab, lb, app)? == wanted).then_some(()));
    let is_open = |listener: &Value| listener["addresses"].as_array().is_some_and(|at| !at.is_empty());
    lab.node(lb).wait_json("/v1/status", "all ports are open", |status| {
        status["listeners"].as_array().is_some_and(|all| !all.is_empty() && all.iter().all(is_open))
    });
}

/// Violations that a test has observed.
struct Findings {
    began: Instant,
    /// For each kind of violation: how often it was observed, and the details of the first time.
    kinds: BTreeMap<String, (u32, String)>,
}

impl Findings {
    fn new() -> Self {
        Self { began: Instant::now(), kinds: BTreeMap::new() }
    }

    /// Records a violation. The details are kept only for the first of each kind.
    fn note(&mut self, kind: impl Into<String>, detail: impl FnOnce() -> String) {
        let at = self.began.elapsed().as_secs_f64();
        self.kinds.entry(kind.into()).or_insert_with(|| (0, format!("at {at:.1} s {}", detail()))).0 += 1;
    }

    /// Records a violation unless `holds`.
    fn expect(&mut self, holds: bool, kind: impl Into<String>, detail: impl FnOnce() -> String) {
        if !holds {
            self.note(kind, detail);
        }
    }

    /// Checks a measured time against its promised limit. Records a violation if `took` is `None`: the event never
    /// came.
    fn expect_within(&mut self, what: &str, took: Option<Duration>, limit: Duration) {
        match took {
            Some(took) => promise::time(what, took, limit + TOLERANCE),
            None => self.note(what, || "never".to_owned()),
        }
    }

    /// Fails the test if there are violations.
    fn finish(self) {
        if self.kinds.is_empty() {
            return;
        }
        let report: String =
            self.kinds.iter().map(|(kind, (count, first))| format!("{kind}: {count} times, first {first}\n")).collect();
        panic!("{report}");
    }
}

/// Calls `check` with the time since the start, once in each `interval`, for the time `window`.
fn observe(window: Duration, interval: Duration, mut check: impl FnMut(Duration)) {
    let began = Instant::now();
    let mut next = began;
    while began.elapsed() < window {
        check(began.elapsed());
        // After a delay, continue with the normal interval instead of catching up.
        next = (next + interval).max(Instant::now());
        thread::sleep(next.saturating_duration_since(Instant::now()));
    }
}

/// Calls `check` like [`observe`] for 8 s after a pause, or 4 s in a short run. Then continues until `check` returns
/// that the paused node is back, at most until [`NEVER`].
fn observe_return(mut check: impl FnMut(Duration) -> bool) {
    let (began, window) = (Instant::now(), Duration::from_secs(short_or_full(4, 8)));
    let mut is_back = false;
    observe(window, timed_sample(), |at| is_back = check(at));
    while !is_back && began.elapsed() < NEVER {
        thread::sleep(timed_sample());
        is_back = check(began.elapsed());
    }
}

/// Records each of `hosts` that a balancer does not have in rotation exactly once, or considers down.
fn expect_in_use(lab: &Lab, found: &mut Findings, lb: &str, app: &str, hosts: &[&str]) {
    let Some(rotation) = rotation(lab, lb, app) else {
        return found.note(format!("{lb} does not answer"), String::new);
    };
    for host in hosts {
        let count = rotation.iter().filter(|name| name == host).count();
        found.expect(count == 1, format!("{host} is {count} times in rotation at {lb}"), || format!("{rotation:?}"));
    }
    let members = lab.members(lb);
    for seen in members.iter().filter(|seen| hosts.contains(&seen.name.as_str())) {
        found.expect(!is_down(seen), format!("{} is down at {lb}", seen.name), || format!("{seen:?}"));
    }
}

// === requests ===

/// Clients that send requests until they are stopped.
struct Load {
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<Tally>>,
}

/// The results of one client's requests.
#[derive(Default)]
struct Tally {
    name: String,
    answered: u32,
    /// The time of each failed request, and what happened.
    failed: Vec<(Instant, String)>,
    slowest: Duration,
}

impl Load {
    /// Starts `clients` clients on `host` for each named target.
    fn start(lab: &Lab, host: &str, targets: &[(&str, SocketAddr)], clients: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let share = ANSWERS_MIN.div_ceil(u32::try_from(clients).unwrap());
        let clients = iter::repeat_n(targets, clients).flatten().map(|(name, target)| {
            let (stop, name, target) = (Arc::clone(&stop), (*name).to_owned(), *target);
            lab.spawn(host, move || ask_until(&stop, name, target, share))
        });
        let clients = clients.collect();
        Self { stop, clients }
    }

    /// Stops the clients, records failed requests, and returns the duration of the slowest request.
    fn end(self, found: &mut Findings) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        let mut tallies: BTreeMap<String, Tally> = BTreeMap::new();
        for client in self.clients {
            let mut tally = client.join().unwrap();
            let all = tallies.entry(tally.name.clone()).or_default();
            all.answered += tally.answered;
            all.failed.append(&mut tally.failed);
            all.slowest = all.slowest.max(tally.slowest);
        }
        let slowest_of_all = tallies.values().map(|tally| tally.slowest).max().unwrap_or_default();
        for (name, tally) in tallies {
            let (answered, slowest) = (tally.answered, tally.slowest.as_millis());
            println!("{name}: {answered} answered, {} failed, the slowest took {slowest} ms", tally.failed.len());
            found
                .expect(answered >= ANSWERS_MIN, format!("too few requests: {name}"), || format!("{answered} answers"));
            for (asked, failed) in tally.failed {
                let at = asked.saturating_duration_since(found.began).as_secs_f64();
                found.note(format!("a request failed: {name}"), || format!("sent at {at:.1} s {failed}"));
            }
        }
        slowest_of_all
    }
}

/// Sends requests until `stop` is set, and then until `share` of them have been served or one has failed.
fn ask_until(stop: &AtomicBool, name: String, target: SocketAddr, share: u32) -> Tally {
    let pause = Duration::from_millis(short_or_full(150, 50));
    let mut tally = Tally { name, ..Tally::default() };
    while !stop.load(Ordering::Relaxed) || (tally.answered < share && tally.failed.is_empty()) {
        let asked = Instant::now();
        let result = http_get(target, "localhost", "/");
        tally.slowest = tally.slowest.max(asked.elapsed());
        match result {
            Ok((200, _)) => tally.answered += 1,
            other => tally.failed.push((asked, format!("(it took {} ms): {other:?}", asked.elapsed().as_millis()))),
        }
        thread::sleep(pause);
    }
    tally
}

// === faults and setup ===

/// Makes each host drop this share of the gossip datagrams that arrive.
fn lose_gossip(lab: &Lab, hosts: &[&str], percent: u32) {
    for host in hosts {
        let rule = format!("udp dport {GOSSIP_PORT} numgen random mod 100 < {percent} counter drop");
        lab.filter(host, &[rule]);
    }
}

/// Cuts the network between two groups of hosts, on all hosts at once. One after another would take seconds on a busy
/// machine. Until then packets would pass in one direction, which is another fault.
fn partition(lab: &Lab, halves: [&[&str]; 2]) {
    thread::scope(|scope| {
        for (half, other) in [(halves[0], halves[1]), (halves[1], halves[0])] {
            let others: Vec<String> = other.iter().map(|host| lab.address(host).to_string()).collect();
            for host in half {
                let rule = format!("ip saddr {{ {} }} counter drop", others.join(", "));
                scope.spawn(move || lab.filter(host, &[rule]));
            }
        }
    });
}

/// Removes the packet filters of all hosts at once.
fn heal(lab: &Lab, hosts: &[&str]) {
    thread::scope(|scope| {
        for host in hosts {
            scope.spawn(move || lab.filter(host, &[]));
        }
    });
}

/// Starts two balancers and a number of backends for the application `web`, and waits until all nodes agree on the
/// members. There is also a host `client` without a node.
fn cluster(backends: usize) -> (Lab, Vec<String>) {
    cluster_via(backends, Via::Direct)
}

/// Like [`cluster`], with balancers that use the path `via`.
fn cluster_via(backends: usize, via: Via) -> (Lab, Vec<String>) {
    let webs: Vec<String> = (1..=backends).map(|number| format!("web{number:02}")).collect();
    let mut hosts = vec!["lb1", "lb2", "client"];
    hosts.extend(webs.iter().map(String::as_str));
    let mut lab = Lab::new(&hosts, false);
    BALANCERS.into_iter().for_each(|lb| start_balancer(&mut lab, lb, via));
    for web in &webs {
        start_backend(&mut lab, web, &["web"]);
    }
    let began = Instant::now();
    hosts.retain(|host| *host != "client");
    wait_one_view(&lab, &hosts);
    let names: Vec<&str> = webs.iter().map(String::as_str).collect();
    for lb in BALANCERS {
        wait_rotation(&lab, lb, "web", &names);
        lab.node(lb).wait_ready_via("web", backends, via);
    }
    println!("{} nodes formed one cluster after {} ms", hosts.len(), began.elapsed().as_millis());
    (lab, webs)
}

const BALANCERS: [&str; 2] = ["lb1", "lb2"];

fn start_balancer(lab: &mut Lab, host: &str, via: Via) {
    lab.start_with(host, "lb", &format!("[lb]\n{}", via.setting()), &["--advertise", "interface:eth0"]);
}

fn start_backend(lab: &mut Lab, host: &str, apps: &[&str]) {
    lab.start_backend(host, apps, &["--advertise", "interface:eth0"]);
}

fn refs(names: &[String]) -> Vec<&str> {
    names.iter().map(String::as_str).collect()
}

/// Returns all names except `host`.
fn others<'a>(names: &'a [String], host: &str) -> Vec<&'a str> {
    names.iter().map(String::as_str).filter(|name| *name != host).collect()
}

/// Returns the names of the two balancers, then those of the backends.
fn all_nodes(webs: &[String]) -> Vec<&str> {
    BALANCERS.into_iter().chain(refs(webs)).collect()
}

fn load_on_both(lab: &Lab, clients: usize) -> Load {
    let targets = BALANCERS.map(|lb| (lb, lab.at(lb, 80)));
    Load::start(lab, "client", &targets, clients)
}

// === loss ===

#[test]
#[ignore = "needs namespaces and nft"]
fn gossip_loss_of_30_percent_removes_no_node() {
    let (backends, seconds) = short_or_full((8, 30), (18, 180));
    let (lab, webs) = cluster(backends);
    let all = all_nodes(&webs);
    if short_or_full(false, true) {
        print_idle_cpu(&lab, &all);
    }
    let mut found = Findings::new();
    let members = BALANCERS.map(|lb| identities(&lab, lb));
    let load = load_on_both(&lab, 1);
    lose_gossip(&lab, &all, 30);
    observe(Duration::from_secs(seconds), sample(), |_| {
        for (lb, before) in BALANCERS.iter().zip(&members) {
            expect_in_use(&lab, &mut found, lb, "web", &all[2..]);
            let now = identities(&lab, lb);
            found.expect(now == *before, format!("the members have changed at {lb}"), || format!("{now:?}"));
        }
    });
    for host in &all {
        let lost = lab.filtered(host);
        // Make sure that the filter has worked: expect at least 500 dropped datagrams per 180 s.
        found.expect(lost > 500 * seconds / 180, format!("too few datagrams were dropped at {host}"), || {
            format!("{lost} datagrams")
        });
        let renewals = lab.node(host).metric("scrimp_gossip_renewals_total");
        // A node renews its identity when it hears that others consider it down.
        found.expect(renewals == Some(0.0), format!("{host} was considered down"), || format!("{renewals:?} times"));
        let log = lab.node(host).log();
        // Parts of the log lines that report a lost member or the loss of all members (src/report/changes), or an
        // address used by two nodes (src/gossip/driver.rs).
        let texts = [" is down", "does not respond to this node", "is alone", "another node seems to use"];
        for line in log.lines().filter(|line| texts.iter().any(|text| line.contains(text))) {
            found.note(format!("{host} has logged a lost member"), || line.to_owned());
        }
    }
    load.end(&mut found);
    found.finish();
}

#[test]
#[ignore = "needs namespaces and nft"]
fn packet_loss_of_5_percent_removes_no_backend() {
    let (lab, webs) = cluster(6);
    let all = all_nodes(&webs);
    let mut found = Findings::new();
    let load = load_on_both(&lab, 4);
    // No loss between client and balancer: that would only test the kernel's TCP.
    let rule = format!("ip saddr != {} numgen random mod 100 < 5 counter drop", lab.address("client"));
    for host in &all {
        lab.filter(host, std::slice::from_ref(&rule));
    }
    observe(Duration::from_secs(20), sample(), |_| {
        for lb in BALANCERS {
            expect_in_use(&lab, &mut found, lb, "web", &all[2..]);
        }
    });
    for host in &all {
        found.expect(lab.filtered(host) > 0, format!("no packet was dropped at {host}"), String::new);
    }
    load.end(&mut found);
    found.finish();
}

/// Returns the names, ids and addresses of all members in any state. A restarted node has a new id.
fn identities(lab: &Lab, host: &str) -> Vec<(String, String, String)> {
    let mut all: Vec<_> = lab.members(host).into_iter().map(|seen| (seen.name, seen.id, seen.address)).collect();
    all.sort();
    all
}

/// Prints the CPU time that idle balancers and backends use.
fn print_idle_cpu(lab: &Lab, hosts: &[&str]) {
    const WINDOW: Duration = Duration::from_secs(30);
    let used = || -> Vec<u64> { hosts.iter().map(|host| cpu_ms(lab.node(host).child.id())).collect() };
    let before = used();
    let began = Instant::now();
    observe(WINDOW, WINDOW, |_| {});
    let took = began.elapsed();
    for (host, (before, after)) in hosts.iter().zip(before.iter().zip(used())).take(4) {
        let percent = (after - before) as f64 / took.as_secs_f64() / 10.0;
        let program = lab.cluster.program.display();
        println!("{host}, idle: {} ms of CPU in {} s: {percent:.2} % ({program})", after - before, took.as_secs());
    }
}

/// Returns the CPU time of a process in ms, in steps of 10 ms.
fn cpu_ms(pid: u32) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    // The second field is the program's name in parentheses, which may contain spaces.
    let (_, rest) = stat.rsplit_once(')').unwrap();
    let ticks: u64 = rest.split_whitespace().skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum();
    // Linux reports 100 ticks a second on every machine.
    ticks * 10
}

// === pauses ===

/// Pauses a backend's node for `pause`. Checks that it is noticed, returns soon, and marks no other node as down.
fn pause_backend(lab: &Lab, webs: &[String], pause: Duration) {
    let (paused, rest) = (webs[0].as_str(), others(webs, &webs[0]));
    let mut found = Findings::new();
    let load = load_on_both(lab, 2);
    lab.node(paused).signal(Signal::STOP);
    // Only the scrimp process is paused. Its application still responds and may stay in use.
    let mut missed = BALANCERS.map(|_| None);
    observe(pause, timed_sample(), |at| {
        for (lb, missed) in BALANCERS.iter().zip(&mut missed) {
            expect_in_use(lab, &mut found, lb, "web", &rest);
            let is_missed = |seen: &MemberView| seen.name == paused && (seen.reach == "silent" || is_down(seen));
            if missed.is_none() && lab.members(lb).iter().any(is_missed) {
                *missed = Some(at);
            }
        }
    });
    for (lb, missed) in BALANCERS.iter().zip(missed) {
        found.expect_within(&format!("{lb} notices the pause"), missed, OUT_MAX);
    }
    lab.node(paused).signal(Signal::CONT);
    let mut back: [Option<Duration>; 2] = [None; 2];
    let mut sees_all = None;
    observe_return(|at| {
        for (lb, back) in BALANCERS.iter().zip(&mut back) {
            expect_in_use(lab, &mut found, lb, "web", &rest);
            let members = lab.members(lb);
            // Tolerate a suspicion from the pause that arrives late. It takes no backend out of use.
            let is_well = |seen: &MemberView| seen.state == "alive" || back.is_some() && seen.is_active();
            let is_alive = members.iter().any(|seen| seen.name == paused && is_well(seen) && seen.reach == "responds");
            let is_back = is_alive && is_in_rotation(lab, lb, "web", paused) == Some(true);
            match back {
                None if is_back => *back = Some(at),
                Some(at) => {
                    found
                        .expect(is_back, format!("{lb} loses the resumed backend again"), || format!("back at {at:?}"));
                }
                None => {}
            }
        }
        let seen = lab.members(paused);
        for seen in seen.iter().filter(|seen| is_down(seen)) {
            found.note(format!("the resumed backend considers {} down", seen.name), || format!("{seen:?}"));
        }
        if sees_all.is_none() && seen.iter().filter(|seen| seen.state == "alive").count() == webs.len() + 2 {
            sees_all = Some(at);
        }
        sees_all.is_some() && back.iter().all(Option::is_some)
    });
    for (lb, back) in BALANCERS.iter().zip(back) {
        found.expect_within(&format!("back at {lb} after a pause of {} s", pause.as_secs()), back, BACK_MAX);
    }
    found.expect_within("the resumed backend considers all nodes alive", sees_all, BACK_MAX);
    load.end(&mut found);
    found.finish();
}

/// Pauses a balancer for `pause`. Checks that it is noticed, returns soon, and marks no other node as down. Clients use
/// the paused balancer only after the pause, because during it their requests would just wait.
fn pause_balancer(lab: &Lab, webs: &[String], pause: Duration) {
    let ([other, paused], backends) = (BALANCERS, refs(webs));
    let mut all = all_nodes(webs);
    all.sort_unstable();
    let mut found = Findings::new();
    let load_on = |lb| Load::start(lab, "client", &[(lb, lab.at(lb, 80))], 2);
    let load = load_on(other);
    lab.node(paused).signal(Signal::STOP);
    let mut is_noticed = false;
    observe(pause, sample(), |_| {
        expect_in_use(lab, &mut found, other, "web", &backends);
        is_noticed |= lab.members(other).iter().any(|seen| seen.name == paused && is_down(seen));
    });
    found.expect(is_noticed, "the pause was not noticed", String::new);
    lab.node(paused).signal(Signal::CONT);
    let load_on_paused = load_on(paused);
    let mut back = None;
    observe_return(|at| {
        for lb in BALANCERS {
            expect_in_use(lab, &mut found, lb, "web", &backends);
        }
        for seen in lab.members(paused).iter().filter(|seen| is_down(seen)) {
            found.note(format!("the resumed balancer considers {} down", seen.name), || format!("{seen:?}"));
        }
        let sees_all_alive = |lb| alive(lab, lb).is_some_and(|alive| alive == all);
        match back {
            None if BALANCERS.into_iter().all(sees_all_alive) => back = Some(at),
            // A probe that the pause has interrupted can still end in a suspicion, which the member refutes.
            Some(since) => {
                for lb in BALANCERS {
                    let members = lab.members(lb);
                    let has_all =
                        all.iter().all(|host| members.iter().any(|seen| seen.name == *host && seen.is_active()));
                    found.expect(has_all, format!("{lb} loses a node again"), || {
                        format!("back at {since:?}: {members:?}")
                    });
                }
            }
            None => {}
        }
        back.is_some()
    });
    found.expect_within(&format!("after a pause of {} s the balancer is back", pause.as_secs()), back, BACK_MAX);
    let slowest = load_on_paused.end(&mut found);
    found.expect_within("the slowest request to the resumed balancer", Some(slowest), OUT_MAX);
    load.end(&mut found);
    found.finish();
}

fn pause_backend_then_balancer(pause: Duration) {
    let (lab, webs) = cluster(5);
    pause_backend(&lab, &webs, pause);
    pause_balancer(&lab, &webs, pause);
}

#[test]
#[ignore = "needs namespaces"]
fn node_paused_for_15_s_marks_no_peer_down() {
    pause_backend_then_balancer(Duration::from_secs(15));
}

#[test]
#[ignore = "long: two pauses of 60 s"]
fn node_paused_for_60_s_marks_no_peer_down() {
    pause_backend_then_balancer(Duration::from_secs(60));
}

// === deaths ===

#[test]
#[ignore = "needs namespaces"]
fn power_loss_of_backends_fails_no_request() {
    cut_power(Via::Direct);
}

#[test]
#[ignore = "needs namespaces"]
fn power_loss_of_backends_fails_no_request_in_the_tunnel() {
    cut_power(Via::Tunnel);
}

fn cut_power(via: Via) {
    let (mut lab, webs) = cluster_via(8, via);
    let mut found = Findings::new();
    let load = load_on_both(&lab, 8);
    // Kill every third backend, one after another. Several, because the time until a death is noticed depends on where
    // the balancer is in its round of probes. No two neighbours, because a request that was at a dying backend is sent
    // to the next one, which must not be dying too.
    let (dying, living): (Vec<_>, Vec<_>) = webs.iter().enumerate().partition(|(number, _)| number % 3 == 0);
    let living: Vec<&str> = living.into_iter().map(|(_, web)| web.as_str()).collect();
    for (_, dead) in dying {
        let died = Instant::now();
        lab.plug(dead, "down");
        lab.nodes.get_mut(dead).unwrap().kill();
        let mut out: [Option<Duration>; 2] = [None; 2];
        while died.elapsed() < NEVER && out.iter().any(Option::is_none) {
            for (lb, out) in BALANCERS.iter().zip(&mut out) {
                expect_in_use(&lab, &mut found, lb, "web", &living);
                if out.is_none() && is_in_rotation(&lab, lb, "web", dead) == Some(false) {
                    *out = Some(died.elapsed());
                }
            }
            thread::sleep(timed_sample());
        }
        for (lb, out) in BALANCERS.iter().zip(out) {
            found.expect_within(&format!("{dead} without power is out of rotation at {lb}"), out, OUT_MAX);
        }
    }
    // Requests at a dead backend are sent to another one as soon as the balancer notices the death.
    let slowest = load.end(&mut found);
    found.expect_within("the slowest request while backends died", Some(slowest), OUT_MAX);
    found.finish();
}

/// When a killed backend is started again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Restart {
    /// Before any node can have noticed its death.
    AtOnce,
    /// After both balancers consider it down.
    OnceDown,
}

/// Kills a backend and starts it again at the same address. Checks that it returns soon and is never listed twice.
fn restart(lab: &mut Lab, found: &mut Findings, host: &str, how: Restart, what: &str) {
    let old = own_id(lab, host);
    lab.nodes.get_mut(host).unwrap().kill();
    let killed = Instant::now();
    if how == Restart::OnceDown {
        let is_down_at = |lb| lab.members(lb).iter().any(|seen| seen.id == old && is_down(seen));
        let context = || format!("{:?}", BALANCERS.map(|lb| lab.members(lb)));
        eventually_within(NEVER, &format!("{host} is down at both balancers"), context, || {
            BALANCERS.into_iter().all(is_down_at).then_some(())
        });
    }
    let started = Instant::now();
    start_backend(lab, host, &["web"]);
    if how == Restart::AtOnce {
        promise::time(&format!("{what}: the new process starts"), killed.elapsed(), Duration::from_millis(300));
    }
    let mut back: [Option<Duration>; 2] = [None; 2];
    let mut end = None;
    while end.is_none_or(|end: Instant| Instant::now() < end) && started.elapsed() < NEVER {
        let at = started.elapsed();
        let new = own_id(lab, host);
        for (lb, back) in BALANCERS.iter().zip(&mut back) {
            let members = lab.members(lb);
            let active: Vec<&MemberView> =
                members.iter().filter(|seen| seen.name == host && seen.is_active()).collect();
            found.expect(active.len() <= 1, format!("{what}: two members at {lb}"), || format!("{active:?}"));
            let rotation = rotation(lab, lb, "web").unwrap_or_default();
            let count = rotation.iter().filter(|name| *name == host).count();
            found.expect(count <= 1, format!("{what}: twice in rotation at {lb}"), || format!("{rotation:?}"));
            let is_back = count == 1 && active.iter().any(|seen| seen.id == new && seen.state == "alive") && new != old;
            match back {
                None if is_back => *back = Some(at),
                Some(since) => {
                    let detail = || format!("back after {since:?}, at {at:?}: {active:?} {rotation:?}");
                    found.expect(is_back, format!("{what}: {lb} loses the backend again"), detail);
                }
                None => {}
            }
        }
        // Keep watching for a while, to check that the backend stays in rotation.
        if end.is_none() && back.iter().all(Option::is_some) {
            end = Some(Instant::now() + BACK_MAX);
        }
        thread::sleep(timed_sample());
    }
    for (lb, back) in BALANCERS.iter().zip(back) {
        found.expect_within(&format!("{what}: back at {lb}"), back, BACK_MAX);
    }
}

/// Returns a node's id, which is new after each start. Empty while the node does not respond.
fn own_id(lab: &Lab, host: &str) -> String {
    lab.node(host).json("/v1/status")["node"]["id"].as_str().unwrap_or_default().to_owned()
}

#[test]
#[ignore = "needs namespaces"]
fn restarted_backend_returns_soon_and_only_once() {
    restart_in_both_ways(Via::Direct);
}

#[test]
#[ignore = "needs namespaces"]
fn restarted_backend_returns_soon_and_only_once_in_the_tunnel() {
    restart_in_both_ways(Via::Tunnel);
}

fn restart_in_both_ways(via: Via) {
    let (mut lab, webs) = cluster_via(4, via);
    let mut found = Findings::new();
    restart(&mut lab, &mut found, &webs[0], Restart::AtOnce, "restarted at once");
    restart(&mut lab, &mut found, &webs[1], Restart::OnceDown, "restarted once down");
    found.finish();
}

#[test]
#[ignore = "needs namespaces and faketime"]
fn restart_with_earlier_clock_returns_backend_soon() {
    support::use_debug_build();
    let clock = node::clock_one_hour_back();
    let (mut lab, webs) = cluster(4);
    let mut found = Findings::new();
    lab.cluster.env.extend(clock);
    restart(&mut lab, &mut found, &webs[0], Restart::AtOnce, "an hour back, at once");
    restart(&mut lab, &mut found, &webs[1], Restart::OnceDown, "an hour back, once down");
    // The log contains both starts, with the time of the node's clock in each line.
    let log = lab.node(&webs[1]).log();
    let (first, last) = (log.lines().next().unwrap_or_default(), log.lines().last().unwrap_or_default());
    assert!(last.get(..16) < first.get(..16), "the clock was not set back:\n{first}\n{last}");
    found.finish();
}

// === partitions ===

const LEFT: [&str; 4] = ["lb1", "a1", "a2", "a3"];
const RIGHT: [&str; 4] = ["lb2", "b1", "b2", "b3"];

#[test]
#[ignore = "needs namespaces and nft"]
fn partitioned_cluster_serves_on_both_sides_and_reunites() {
    let hosts: Vec<&str> = LEFT.into_iter().chain(RIGHT).collect();
    let mut lab = Lab::new(&[hosts.as_slice(), &["client"]].concat(), false);
    start_balancer(&mut lab, "lb1", Via::Direct);
    start_balancer(&mut lab, "lb2", Via::Direct);
    for (side, app) in [(&LEFT, "left,listen=8081"), (&RIGHT, "right,listen=8082")] {
        for host in &side[1..] {
            start_backend(&mut lab, host, &["both,listen=80", app]);
        }
    }
    wait_one_view(&lab, &hosts);
    let backends = [&LEFT[1..], &RIGHT[1..]].concat();
    let expected = [("both", backends.as_slice()), ("left", &LEFT[1..]), ("right", &RIGHT[1..])];
    for lb in BALANCERS {
        for (app, hosts) in expected {
            wait_rotation(&lab, lb, app, hosts);
        }
    }
    let mut found = Findings::new();
    let targets = [
        ("both at lb1", "lb1", 80),
        ("left at lb1", "lb1", 8081),
        ("both at lb2", "lb2", 80),
        ("right at lb2", "lb2", 8082),
    ];
    let targets = targets.map(|(name, lb, port)| (name, lab.at(lb, port)));
    let load = Load::start(&lab, "client", &targets, 2);
    partition(&lab, [&LEFT, &RIGHT]);
    observe(Duration::from_secs(20), sample(), |_| {
        for (lb, own, side) in [("lb1", "left", &LEFT), ("lb2", "right", &RIGHT)] {
            expect_in_use(&lab, &mut found, lb, own, &side[1..]);
            expect_known(&lab, &mut found, lb, &["both", "left", "right"]);
        }
    });
    for host in &hosts {
        found.expect(lab.filtered(host) > 0, format!("no packet was dropped at {host}"), String::new);
    }
    heal(&lab, &hosts);
    found.expect_within("all nodes agree after a partition", time_to_one_view(&lab, &hosts), ONE_VIEW_MAX);
    for lb in BALANCERS {
        for (app, hosts) in expected {
            wait_rotation(&lab, lb, app, hosts);
        }
    }
    load.end(&mut found);
    found.finish();
}

/// Records applications that a balancer has forgotten. Their clients would get 404 in place of 503.
fn expect_known(lab: &Lab, found: &mut Findings, lb: &str, apps: &[&str]) {
    let view = lab.node(lb).json("/v1/apps");
    for app in apps {
        let entry = view["apps"].as_array().into_iter().flatten().find(|entry| entry["name"] == *app);
        let backends = entry.and_then(|entry| entry["backends"].as_array()).map_or(0, Vec::len);
        found.expect(backends > 0, format!("{app} has no backend at {lb}"), || format!("{entry:?}"));
    }
}

#[test]
#[ignore = "needs namespaces and nft"]
fn independently_started_clusters_merge() {
    let (left, right) = (["lb1", "a1"], ["lb2", "b1"]);
    let hosts = [left, right].concat();
    let mut lab = Lab::new(&hosts, false);
    partition(&lab, [&left, &right]);
    start_balancer(&mut lab, "lb1", Via::Direct);
    start_balancer(&mut lab, "lb2", Via::Direct);
    start_backend(&mut lab, "a1", &["web"]);
    start_backend(&mut lab, "b1", &["web"]);
    wait_one_view(&lab, &left);
    wait_one_view(&lab, &right);
    let mut found = Findings::new();
    heal(&lab, &hosts);
    found.expect_within("all nodes of both clusters agree", time_to_one_view(&lab, &hosts), ONE_VIEW_MAX);
    for lb in BALANCERS {
        wait_rotation(&lab, lb, "web", &["a1", "b1"]);
    }
    found.finish();
}

#[test]
#[ignore = "needs namespaces and nft"]
fn node_that_receives_no_gossip_removes_no_peer() {
    let (lab, webs) = cluster(6);
    let (deaf, rest, all) = (webs[0].as_str(), others(&webs, &webs[0]), all_nodes(&webs));
    let mut found = Findings::new();
    let load = load_on_both(&lab, 2);
    lab.filter(deaf, &[format!("udp dport {GOSSIP_PORT} counter drop")]);
    observe(Duration::from_secs(30), sample(), |_| {
        for lb in BALANCERS {
            expect_in_use(&lab, &mut found, lb, "web", &rest);
            let other = BALANCERS.into_iter().find(|other| *other != lb);
            let down = lab.members(lb).into_iter().find(|seen| Some(seen.name.as_str()) == other && is_down(seen));
            found.expect(down.is_none(), format!("the other balancer is down at {lb}"), || format!("{down:?}"));
        }
    });
    let lost = lab.filtered(deaf);
    found.expect(lost > 10, "too few datagrams were dropped", || format!("{lost} datagrams"));
    heal(&lab, &[deaf]);
    found.expect_within("all nodes agree after one was deaf", time_to_one_view(&lab, &all), ONE_VIEW_MAX);
    for lb in BALANCERS {
        wait_rotation(&lab, lb, "web", &refs(&webs));
    }
    load.end(&mut found);
    found.finish();
}
