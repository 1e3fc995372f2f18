//! Tests of the gossip protocol in simulated clusters, and of the simulation itself.

use std::time::Duration;

use rand::RngExt as _;
use scrimp_model::app::AppState;
use scrimp_model::document::Topic;
use scrimp_model::member::{Member, Reach, Roster};
use scrimp_model::testing::{self, quick_or_usual};

use super::scenario::{self, Measure, Setup, offer};
use super::*;
use crate::core::{DATAGRAM_BYTES_MAX, Extension};

impl Simulation {
    fn ours(seed: u64) -> Self {
        Self::new(seed, Mode::Scrimp, 10)
    }

    /// Starts a node. Host 1 is the balancer in all tests.
    fn add(&mut self, host: u32, seeds: &[u32]) {
        let role = if host == 1 { Role::Balancer } else { Role::Backend };
        self.start(Start::new(host, role, Seeds::Fixed(seeds.to_vec()), offer(1, 1, 100)));
    }

    /// Moves a running node to another host.
    fn move_node(&mut self, from: u32, to: u32) {
        let host_count = self.hosts.len().max(to as usize + 1);
        self.hosts.resize_with(host_count, || None);
        self.latest_runs.resize(host_count, 0);

        self.hosts.swap(from as usize, to as usize);
        self.host_mut(to).unwrap().wake_at = None;
    }

    fn node(&self, host: u32) -> &Host {
        self.host(host).expect("the host has a node")
    }

    /// Runs until a condition holds and returns how long that took. Fails after `limit`.
    fn until(&mut self, limit: Duration, what: &str, condition: impl Fn(&Self) -> bool) -> Duration {
        let began = self.now;
        let until = began + limit;
        while !condition(self) {
            assert!(self.step(until), "seed {}: condition not met within {limit:?}: {what}", self.seed);
        }

        assert!(self.largest_datagram <= DATAGRAM_BYTES_MAX, "seed {}: {} bytes", self.seed, self.largest_datagram);
        let invalid: u64 = self.alive().map(|(_, node)| node.counters.invalid).sum();
        assert_eq!(invalid, 0, "seed {}: nodes refused valid messages", self.seed);

        self.now - began
    }

    fn roster(&self, host: u32) -> Option<&Roster> {
        self.host(host)?.roster.as_deref()
    }

    /// Returns the state in which `observer` sees `host`.
    fn state(&self, observer: u32, host: u32) -> Option<MemberState> {
        let mut members = self.roster(observer)?.members.iter();
        members.find(|member| member.address == address_of(host)).map(|member| member.state)
    }

    /// Returns whether every node sees exactly these hosts as active and knows their names and offers.
    fn all_see(&self, hosts: &[u32]) -> bool {
        self.alive().filter(|(_, node)| !node.has_left).all(|(_, node)| {
            let Some(roster) = &node.roster else { return false };
            let active: Vec<_> = roster.members.iter().filter(|member| member.state.is_active()).collect();

            active.len() == hosts.len()
                && hosts.iter().all(|host| {
                    active.iter().any(|member| {
                        member.address == address_of(*host) && member.name.is_some() && member.offer.is_some()
                    })
                })
        })
    }

    /// Returns how many applications of `host` are known to `observer`.
    fn apps_seen(&self, observer: u32, host: u32) -> usize {
        let members = &self.roster(observer).unwrap().members;
        let member = members.iter().find(|member| member.address == address_of(host));
        member.and_then(|member| member.offer.as_ref()).map_or(0, |offer| offer.apps.len())
    }
}

/// Starts a cluster of a balancer (host 1) and backends, and waits until all have joined.
fn cluster(seed: u64, hosts: u32) -> Simulation {
    let mut sim = Simulation::ours(seed);
    for host in 1..=hosts {
        sim.add(host, &[1]);
    }

    let all: Vec<u32> = (1..=hosts).collect();
    sim.until(30 * SECOND, "all nodes see each other", |sim| sim.all_see(&all));
    sim
}

#[test]
fn five_nodes_form_cluster_within_a_second() {
    for seed in testing::seeds(20) {
        let mut sim = Simulation::ours(seed);
        for host in 1..=5 {
            sim.add(host, &[1]);
        }

        let took = sim.until(SECOND, "all nodes see each other", |sim| sim.all_see(&[1, 2, 3, 4, 5]));
        assert!(took > Duration::ZERO);
    }
}

/// A joining node hears of a dead member from the other members, but never gets a response from that member itself. It
/// must not report this as a firewall problem.
#[test]
fn member_that_died_just_before_a_join_is_no_firewall_problem() {
    for seed in testing::seeds(100) {
        let mut sim = cluster(seed, 6);
        // Use a constant network delay, so that changing round-trip times do not make the node publish new rosters. The
        // dead member can then be suspected and declared down without any roster showing the suspicion.
        sim.network.delay = (MS / 10, MS / 10);
        sim.run(SECOND);

        sim.crash(6);
        sim.start(Start::new(7, Role::Balancer, Seeds::Fixed(vec![1]), offer(1, 1, 100)));
        sim.run(30 * SECOND);

        let problems = &sim.node(7).join.as_ref().unwrap().problems;
        assert!(problems.is_empty(), "seed {seed}: {problems:?}");
    }
}

#[test]
fn lone_node_keeps_trying_its_seed() {
    let mut sim = Simulation::ours(1);
    sim.add(2, &[1]);
    sim.run(120 * SECOND);

    let join = sim.node(2).join.clone().unwrap();
    assert!(join.alone);
    assert_eq!(join.contacts[0].outcome, "asked".into(), "the silent seed was not contacted over TCP");

    sim.add(1, &[]);
    sim.until(6 * SECOND, "the node has joined", |sim| sim.all_see(&[1, 2]));
    assert!(!sim.node(2).join.as_ref().unwrap().alone);
}

#[test]
fn largest_offer_reaches_balancer() {
    let mut sim = cluster(2, 3);

    sim.input(2, Input::Offer(offer(256, 4, 100)));
    let took = sim.until(SECOND, "the balancer has 256 applications", |sim| sim.apps_seen(1, 2) == 256);
    assert!(took < 300 * MS, "{took:?}");
    assert!(sim.apps_seen(3, 2) < 256, "a backend fetched applications that it does not need");
}

#[test]
fn changed_state_needs_no_second_pull() {
    let mut sim = cluster(3, 2);
    let mut large = offer(256, 4, 100);
    sim.input(2, Input::Offer(large.clone()));
    sim.until(SECOND, "the balancer has 256 applications", |sim| sim.apps_seen(1, 2) == 256);

    large.apps[7].1 = AppState::Draining;
    sim.input(2, Input::Offer(large));

    let is_draining = |sim: &Simulation| {
        let roster = sim.node(1).roster.as_ref().unwrap();
        let member = roster.members.iter().find(|member| member.address == address_of(2)).unwrap();
        member.offer.as_ref().unwrap().apps[7].1 == AppState::Draining
    };
    sim.until(200 * MS, "the balancer has the new state", is_draining);
}

#[test]
fn offer_is_delivered_when_all_members_acknowledge_or_time_out() {
    let mut sim = cluster(8, 4);

    let before = sim.node(2).times_heard;
    sim.input(2, Input::Offer(offer(2, 1, 100)));
    assert_eq!(sim.node(2).times_heard, before, "reported as delivered before it was sent");
    sim.until(100 * MS, "the offer is delivered", |sim| sim.node(2).times_heard > before);

    // Wait for the balancer's roster, which it publishes 20 ms after the offer arrives.
    sim.run(20 * MS);
    assert_eq!(sim.apps_seen(1, 2), 2);

    sim.crash(3);
    sim.input(2, Input::Offer(offer(3, 1, 100)));
    let took = sim.until(2 * SECOND, "the offer is delivered", |sim| sim.node(2).times_heard > before + 1);
    assert!(took > 500 * MS, "it was not sent several times to the dead node: {took:?}");
}

#[test]
fn missed_change_is_noticed_later() {
    for seed in testing::seeds(10) {
        let mut sim = cluster(seed, 3);

        // Drop all packets from host 2 to host 1 for 2 s. That is enough to lose every attempt to announce the changed
        // offer, but not to mark host 2 as down.
        sim.network.cut.insert((2, 1));
        sim.input(2, Input::Offer(offer(3, 1, 100)));
        sim.run(2 * SECOND);
        assert_eq!(sim.apps_seen(1, 2), 1);

        sim.network.cut.clear();
        sim.until(5 * SECOND, "the balancer has the change", |sim| sim.apps_seen(1, 2) == 3);
    }
}

#[test]
fn only_the_dead_node_is_marked_down() {
    for seed in testing::seeds(20) {
        let mut sim = cluster(seed, 6);

        sim.crash(4);
        let took = sim.until(8 * SECOND, "the dead node is down", |sim| sim.all_see(&[1, 2, 3, 5, 6]));
        assert!(took > SECOND, "{took:?}");
        assert_eq!(sim.state(1, 4), Some(MemberState::Down));
    }
}

#[test]
fn leaving_node_is_seen_as_left_at_once_and_for_good() {
    for seed in testing::seeds(20) {
        let mut sim = cluster(seed, 5);

        sim.input(3, Input::Leave);
        let took = sim.until(300 * MS, "the node has left", |sim| sim.state(1, 3) == Some(MemberState::Left));
        assert!(took < 100 * MS, "{took:?}");
        sim.until(2 * SECOND, "its goodbye is sent", |sim| sim.node(3).has_left);

        sim.crash(3);
        sim.run(30 * SECOND);
        assert!(sim.all_see(&[1, 2, 4, 5]));
        assert_eq!(sim.state(1, 3), Some(MemberState::Left));
    }
}

#[test]
fn restarted_node_replaces_its_old_run() {
    for seed in testing::seeds(20) {
        let mut sim = cluster(seed, 4);

        sim.crash(2);
        sim.run(300 * MS);
        sim.add(2, &[1]);
        sim.until(3 * SECOND, "all nodes see each other, and the balancer sees the new run", |sim| {
            sim.all_see(&[1, 2, 3, 4]) && sim.seen(1, 2).is_active()
        });

        let run = sim.runs;
        let members = &sim.node(1).roster.as_ref().unwrap().members;
        let at_address: Vec<_> =
            members.iter().filter(|member| member.address == address_of(2)).map(|member| member.id).collect();
        assert_eq!(at_address, [secret_of(run).node()], "seed {seed}");
    }
}

/// Starts a balancer on host 4, and runs the simulation for 2 s. The balancer offers nothing, like a process whose
/// first health checks are still pending.
fn start_second_balancer(sim: &mut Simulation) -> NodeId {
    run_second_balancer(sim, 2 * SECOND)
}

fn run_second_balancer(sim: &mut Simulation, time: Duration) -> NodeId {
    sim.start(Start::new(4, Role::Balancer, Seeds::Fixed(vec![1]), Offer::default()));
    sim.run(time);
    secret_of(sim.runs).node()
}

/// Returns the entry of host 4 in the roster of the first balancer.
fn second_balancer(sim: &Simulation) -> &Member {
    let members = &sim.node(1).roster.as_ref().unwrap().members;
    members.iter().find(|member| member.address == address_of(4)).unwrap()
}

/// Returns a cluster whose second balancer had an application and routes, and has just crashed. Also returns the node
/// id that it had before the crash.
fn cluster_after_the_end_of_a_balancer(seed: u64) -> (Simulation, NodeId) {
    let mut sim = cluster(seed, 3);
    let old = start_second_balancer(&mut sim);

    sim.input(4, Input::Offer(offer(1, 1, 100)));
    sim.input(4, Input::Index(Topic::Routes, [1; 16]));
    sim.run(SECOND);
    sim.crash(4);
    (sim, old)
}

#[test]
fn replaced_balancer_stays_until_the_new_run_offers_applications() {
    let has_routes =
        |sim: &Simulation, run| sim.node(1).indexes.get(&Topic::Routes).is_some_and(|all| all.contains_key(&run));
    for (seed, has_offer) in testing::seeds(20).flat_map(|seed| [(seed, true), (seed, false)]) {
        let (mut sim, old) = cluster_after_the_end_of_a_balancer(seed);
        let new = start_second_balancer(&mut sim);
        assert_eq!(second_balancer(&sim).id, old, "seed {seed}");
        assert!(has_routes(&sim, old), "seed {seed}: the votes of a listed balancer are missing");

        if has_offer {
            sim.input(4, Input::Offer(offer(1, 1, 100)));
        }
        let limit = if has_offer { SECOND } else { 5 * SECOND };
        sim.until(limit, "only the new run counts", |sim| second_balancer(sim).id == new && !has_routes(sim, old));
    }
}

#[test]
fn replaced_balancer_does_not_hide_the_death_of_the_new_run() {
    for seed in testing::seeds(20) {
        let (mut sim, old) = cluster_after_the_end_of_a_balancer(seed);
        start_second_balancer(&mut sim);
        sim.crash(4);
        sim.until(SECOND * 5 / 2, "the balancer is silent", |sim| second_balancer(sim).reach == Reach::Silent);
        assert_eq!(second_balancer(&sim).id, old, "seed {seed}: a short stall would close its connections");
    }
}

#[test]
fn balancer_that_dies_while_it_joins_again_is_shown_as_down() {
    let is_shown = |member: &Member| {
        member.address == address_of(4)
            && member.name.is_some()
            && !member.state.is_active()
            && member.reach == Reach::Silent
    };

    for seed in testing::seeds(20) {
        let (mut sim, _) = cluster_after_the_end_of_a_balancer(seed);

        // Crash the restarted balancer at a random point while it joins, so before or after the others have received
        // its name, which takes a few round trips.
        let lifetime = MS * sim.rng.random_range(0..100);
        run_second_balancer(&mut sim, lifetime);
        sim.crash(4);

        sim.until(40 * SECOND, "the balancer is down", |sim| {
            sim.node(1).roster.as_ref().unwrap().members.iter().any(is_shown)
        });
    }
}

#[test]
fn slow_upgrade_ends_the_silence_and_keeps_the_entry() {
    for seed in testing::seeds(20) {
        let (mut sim, old) = cluster_after_the_end_of_a_balancer(seed);
        sim.until(3 * SECOND, "the balancer is silent", |sim| second_balancer(sim).reach == Reach::Silent);

        start_second_balancer(&mut sim);
        let entry = second_balancer(&sim);
        assert_eq!((entry.id, entry.reach), (old, Reach::Responds), "seed {seed}");
    }
}

#[test]
fn packet_loss_marks_no_member_down() {
    for seed in testing::seeds(2) {
        let mut sim = cluster(seed, 10);

        sim.reset_counters();
        sim.network.loss = 0.3;
        sim.run(quick_or_usual(1, 5) * MINUTE);

        // This is stricter than the benchmark, which sets no limit on the members that are marked as down.
        let counted = (sim.false_removals, sim.identity_changes(), sim.false_downs);
        assert_eq!(counted, (0, 0, 0), "seed {seed}: backends removed, identities changed, members marked as down");

        sim.network.loss = 0.0;
        let all: Vec<u32> = (1..=10).collect();
        sim.until(20 * SECOND, "all nodes see each other", |sim| sim.all_see(&all));
    }
    is_met(1, |setup| scenario::false_removals(setup, 10, 0.3, quick_or_usual(20, 120) * SECOND));
}

#[test]
fn separate_clusters_merge_through_a_common_seed() {
    let mut sim = Simulation::ours(5);
    sim.invites = false;
    sim.add(1, &[]);
    sim.add(2, &[1]);
    sim.add(3, &[]);
    sim.add(4, &[3]);
    sim.run(3 * SECOND);

    assert!(!sim.all_see(&[1, 2, 3, 4]));

    sim.input(1, Input::Seeds(vec![address_of(1), address_of(3)]));
    sim.until(12 * SECOND, "all nodes see each other", |sim| sim.all_see(&[1, 2, 3, 4]));
}

#[test]
fn lone_node_joins_after_address_change() {
    let mut sim = Simulation::ours(6);
    sim.add(1, &[]);
    sim.add(2, &[]);

    sim.move_node(2, 9);
    sim.input(9, Input::LocalAddresses(vec![address_of(2).ip()]));
    sim.input(9, Input::LocalAddresses(vec![address_of(9).ip()]));
    sim.input(9, Input::Seeds(vec![address_of(1)]));

    sim.until(SECOND, "the node has joined", |sim| sim.all_see(&[1, 9]));
}

#[test]
fn authentic_random_bytes_change_nothing() {
    let mut sim = cluster(7, 3);

    // Compare the members without their distances, which echo requests keep changing.
    let plain = |member: &Member| Member { distance: None, ..member.clone() };
    let before: Vec<_> = sim.node(1).roster.as_ref().unwrap().members.iter().map(plain).collect();

    for length in 0..200_usize {
        let bytes: Vec<u8> = (0..length).map(|_| sim.rng.random()).collect();
        let sender = crate::keyring::Sender::Holder(samples::keys(&[1])[0].id());
        sim.input(1, Input::Message { from: address_of(2), sender, bytes: &bytes });
    }
    sim.run(5 * SECOND);

    assert_eq!(Vec::from_iter(sim.node(1).roster.as_ref().unwrap().members.iter().map(plain)), before);
}

/// Runs a case of the benchmark and returns the measures that miss their goals.
fn broken(setup: &Setup, case: impl Fn(&Setup) -> Vec<Measure>) -> Vec<String> {
    let mut measures = case(setup);
    for measure in &mut measures {
        measure.values.sort_by(f64::total_cmp);
    }

    let broken = measures.iter().filter(|measure| !measure.is_met());
    broken.map(|measure| format!("{}: {:?} {}", measure.name, measure.values, measure.unit)).collect()
}

/// Runs the short version of the benchmark scenario `case` with several random seeds, and asserts that all its
/// measurements meet their goals.
fn is_met(seeds: u64, case: impl Fn(&Setup) -> Vec<Measure>) {
    for seed in testing::seeds(seeds) {
        let broken = broken(&Setup::new(seed, Mode::Scrimp, true), &case);
        assert!(broken.is_empty(), "seed {seed}: {broken:?}");
    }
}

/// Returns the number of members for cases that simulate many minutes.
fn member_count() -> u32 {
    quick_or_usual(6, 10)
}

#[test]
fn same_seed_gives_same_run() {
    let run = || {
        let mut sim = Simulation::new(7, Mode::Scrimp, 8);
        sim.network = Network { loss: 0.5, ..Network::ordinary() };
        (500..506).for_each(|old| sim.store.leave_stale(old, address_of(old)));
        (0..8).for_each(|host| sim.begin(host, 3, Seeds::Store));

        sim.run(quick_or_usual(10, 60) * SECOND);
        sim.crash(5);
        sim.run(20 * SECOND);

        let bytes: Vec<u64> = sim.alive().map(|(_, node)| node.counters.bytes_out).collect();
        (sim.events, bytes)
    };

    assert_eq!(run(), run());
}

#[test]
fn most_losses_happen_in_bursts() {
    let bursts = network::Bursts { good: 10 * SECOND, bad: SECOND, longest: MINUTE, loss: 0.9 };
    let mut network = Network { bursts: Some(bursts), ..Network::default() };
    let mut rng = StdRng::seed_from_u64(1);
    let start = Instant::now();

    let is_lost = |at: u32| network.carry(&mut rng, start + 100 * MS * at, 1, 2)[0].is_none();
    let lost: Vec<bool> = (0..100_000).map(is_lost).collect();
    let share = lost.iter().filter(|lost| **lost).count() as f64 / 100_000.0;
    assert!((0.07..0.095).contains(&share), "90 % are lost in about a tenth of the time: {share}");

    let after_loss = lost.windows(2).filter(|pair| pair[0]).map(|pair| pair[1]);
    let (again, all) = after_loss.fold((0, 0), |(again, all), lost| (again + i32::from(lost), all + 1));
    assert!(f64::from(again) / f64::from(all) > 0.7, "only {again} of {all} losses are followed by another");
}

#[test]
fn stream_duration_follows_slow_start() {
    let delay = (10 * MS, 10 * MS);
    let network = Network { delay, ..Network::default() };
    let mut rng = StdRng::seed_from_u64(1);

    assert_eq!(network.stream(&mut rng, 64 * 1024), 5 * 20 * MS);
    assert_eq!(network.stream(&mut rng, 1000), 3 * 20 * MS);
}

#[test]
fn resumed_host_reads_socket_before_timers() {
    let mut sim = cluster(1, 3);

    sim.pause(2);
    let before = sim.node(2).counters;
    sim.run(SECOND);
    assert_eq!(sim.node(2).counters.datagrams_in, before.datagrams_in);
    assert_eq!(sim.node(2).counters.datagrams_out, before.datagrams_out);

    sim.resume(2);
    assert!(sim.node(2).counters.datagrams_in > before.datagrams_in, "the waiting datagrams were not read");
    assert!(sim.node(2).core.next_deadline().unwrap() > sim.now, "the timers were not handled");
    assert_eq!(sim.node(2).counters.unread, 0, "timers were handled before the datagrams");
}

#[test]
fn throttled_host_sends_only_in_its_turns() {
    let mut sim = cluster(2, 3);
    sim.throttle(2);
    let Pace::Throttled(phase) = sim.node(2).pace else { panic!("the host is not throttled") };

    let until = sim.now + 10 * SECOND;
    let mut sent = sim.node(2).counters.datagrams_out;
    let mut turns = 0;

    while sim.step(until) {
        if sim.node(2).counters.datagrams_out > sent {
            sent = sim.node(2).counters.datagrams_out;
            let elapsed = (sim.now - sim.start + phase).as_millis() % 200;
            assert!(elapsed < 10, "sent {elapsed} ms after the start of a turn");
            turns += 1;
        }
    }

    assert!(turns > 10);
}

#[test]
fn plain_foca_renames_members_under_loss() {
    let setup = Setup::new(0, Mode::PlainFoca, true);
    let lossy = scenario::false_removals(&setup, 10, 0.3, 5 * MINUTE);
    assert!(lossy[1].values[0] > 10.0, "members kept their identities: {lossy:?}");

    let dead = scenario::stop_using_dead(&setup, 10);
    assert!(dead[0].values.iter().all(|took| (3.0..15.0).contains(took)), "{dead:?}");
    assert_eq!(dead[1].values[0], 0.0);
}

#[test]
fn dead_backend_leaves_rotation_within_2_seconds() {
    // Run the full version: the short one has only three deaths, which is too few for a median.
    is_met(2, |setup| scenario::stop_using_dead(&Setup { quick: false, ..*setup }, 10));
}

#[test]
#[ignore = "slow: 8 s of CPU time"]
fn loss_bursts_and_churn_remove_no_healthy_backend() {
    is_met(1, |setup| scenario::false_removals(setup, 20, 0.05, 10 * MINUTE));
    is_met(2, |setup| scenario::bursts(setup, 10));
    is_met(1, |setup| scenario::churn(setup, 20, 6 * MINUTE));
}

#[test]
fn restarts_of_half_the_cluster_affect_no_other_member() {
    is_met(2, |setup| scenario::restart_storm(setup, quick_or_usual(10, 20), MINUTE));
}

#[test]
fn throttled_nodes_do_not_affect_healthy_ones() {
    is_met(2, |setup| scenario::throttled(setup, 10, 2 * MINUTE));
}

#[test]
fn paused_node_marks_no_peer_down() {
    is_met(4, |setup| scenario::paused(setup, 10));
}

#[test]
fn repeatedly_paused_balancer_marks_no_peer_down() {
    is_met(2, |setup| scenario::stuttering(setup, member_count()));
}

#[test]
fn node_that_cannot_receive_removes_no_other() {
    is_met(2, |setup| scenario::deaf(setup, member_count()));
}

#[test]
fn node_with_a_single_link_removes_no_other() {
    is_met(2, |setup| scenario::one_link(setup, member_count()));
}

#[test]
fn partition_heals_and_empties_no_pool() {
    is_met(4, |setup| scenario::partition(setup, member_count()));
}

#[test]
fn cluster_started_at_once_converges_in_3_seconds() {
    is_met(4, |setup| scenario::cold_start(setup, 20, 3.0));
}

#[test]
fn change_reaches_all_members_within_6_gossip_intervals() {
    is_met(4, |setup| scenario::change(setup, 10, 6.0));
}

#[test]
fn five_balancers_learn_of_drain_at_once() {
    is_met(2, |setup| scenario::drain(setup, 10));
}

#[test]
fn idle_cluster_sends_little() {
    is_met(2, |setup| scenario::traffic(setup, 10));
}

#[test]
fn large_offer_is_near_the_limit() {
    let apps: Vec<_> = scenario::large_offer(102).apps.into_iter().map(|(app, _)| app).collect();
    let bytes = crate::record::encode_apps(&apps.into()).len();
    assert!((60 * 1024..=64 * 1024).contains(&bytes), "{bytes}");
}

#[test]
fn large_offers_reach_all_balancers_in_5_seconds() {
    is_met(1, |setup| scenario::metadata(setup, 4));
}

#[test]
fn restarted_node_joins_even_if_clock_went_back() {
    is_met(2, scenario::restart);
}

#[test]
fn cluster_restarts_with_outdated_seed_store() {
    is_met(2, scenario::cluster_restart);
}

#[test]
fn isolated_and_early_nodes_find_the_others() {
    is_met(2, scenario::left_behind);
    is_met(2, scenario::late_balancers);
}

#[test]
fn two_survivors_of_five_mark_the_dead_down() {
    is_met(30, scenario::most_die);
}

#[test]
fn network_outage_empties_no_pool() {
    is_met(1, |setup| scenario::blackout(setup, 10));
}

/// Each of scrimp's extensions to the SWIM protocol of `foca` is needed: without it, some benchmark scenario misses its
/// target. The other tests show that the same scenarios meet their targets with all extensions.
#[test]
#[ignore = "slow: 14 s of CPU time"]
fn disabling_any_extension_breaks_a_goal() {
    let broken = |extension, case: &dyn Fn(&Setup) -> Vec<Measure>| {
        let setup = |seed| Setup { without: Some(extension), ..Setup::new(seed, Mode::Scrimp, true) };
        let broken = (0..2).map(|seed| broken(&setup(seed), case)).find(|broken| !broken.is_empty());
        println!("without {extension:?}: {:?}", broken.unwrap_or_else(|| panic!("{extension:?} has no effect")));
    };

    broken(Extension::EchoRequests, &|setup| scenario::stop_using_dead(setup, 10));
    broken(Extension::Forwarding, &|setup| scenario::calm(&setup.with_homes(1), 10));
    broken(Extension::TurnUndeadFilter, &|setup| scenario::false_removals(setup, 10, 0.3, MINUTE));
    broken(Extension::Transmissions, &|setup| scenario::false_removals(setup, 20, 0.3, 2 * MINUTE));
    broken(Extension::Announcements, &|setup| scenario::partition(setup, 10));
    broken(Extension::StallCorrection, &|setup| scenario::stuttering(setup, 10));
    broken(Extension::DownConfirmation, &|setup| scenario::deaf(setup, 10));
    broken(Extension::Rejoin, &scenario::most_die);
    broken(Extension::JoinRetries, &scenario::late_balancers);
    broken(Extension::NewerEpochNotice, &scenario::restart);
}

#[test]
fn failing_seed_store_costs_no_member() {
    is_met(2, scenario::store_failing);
}

#[test]
fn duplicate_address_affects_no_other_member() {
    is_met(1, scenario::duplicate_address);
}

#[test]
fn dead_members_do_not_reappear() {
    is_met(1, |setup| scenario::ghosts(setup, member_count()));
}

#[test]
fn key_rotation_loses_no_datagram() {
    is_met(1, |setup| scenario::key_rotation(setup, 6));
}

/// A cluster key rotation removes the old key before one node has received the new key. Only that node is cut off, and
/// only until it gets the new key.
#[test]
fn early_key_removal_cuts_off_only_the_late_node() {
    for (seed, early) in [(0, 1..=7), (1, 1..=7), (2, 1..=1)] {
        let mut sim = Simulation::ours(seed);
        sim.seals = true;
        sim.invites = false;
        (1..=8).for_each(|host| sim.add(host, &[1]));
        let all: Vec<u32> = (1..=8).collect();
        sim.until(30 * SECOND, "all nodes see each other", |sim| sim.all_see(&all));
        sim.run(10 * SECOND);

        for keys in [&[1, 2][..], &[2, 1]] {
            (1..=7).for_each(|host| sim.change_keys(host, keys));
            sim.run(2 * SECOND);
        }

        sim.reset_counters();
        sim.host_mut(8).unwrap().is_impaired = true;
        early.for_each(|host| sim.change_keys(host, &[2]));
        sim.run(MINUTE);

        let renewed: u64 =
            sim.alive().filter(|(host, _)| *host != 8).map(|(_, node)| node.counters.identity_changes).sum();
        assert_eq!((sim.false_removals, sim.false_downs, renewed), (0, 0, 0), "seed {seed}");
        assert_eq!(sim.state(1, 8), None, "seed {seed}: the balancer has no common key with the late node");

        sim.change_keys(8, &[2]);
        sim.host_mut(8).unwrap().is_impaired = false;
        sim.until(20 * SECOND, "all nodes see each other again", |sim| sim.all_see(&all) && !sim.seen(1, 8).is_removed);
    }
}
