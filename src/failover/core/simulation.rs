//! Simulates the failover logic in random histories: sequences of network partitions, crashes, restarts and provider
//! errors.
//!
//! The seeds are fixed. `SCRIMP_TEST_SEED` runs one history and prints its steps, and `SCRIMP_TEST_FULL` runs 10,000.

mod checks;
mod provider;
mod scenarios;
mod world;

use std::net::IpAddr;

use scrimp_model::testing::{given_seed, quick_or_usual, short_or_full};
use scrimp_provider::dns::RecordSet;
use scrimp_provider::floating::{Holder, MachineId};

use self::provider::{Health, TIMEOUT};
use self::world::{FOREIGN_SERVER, Kind, World};

/// Milliseconds within which the simulation must converge once all faults have stopped. It is this long because the
/// failover can wait up to 10 min before it replaces a silent balancer that has recently proved to be alive.
const SETTLE_TIME_MAX: u64 = 720_000;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    /// Starts a dead balancer, or upgrades a running one.
    Start,
    Restart,
    /// Replaces a machine with a new one, which may reuse the name or the addresses of the old one.
    Replace,
    ReplaceAll,
    Reload,
    Stop,
    Drain,
    DrainAll,
    Notice,
    Backend,
    AllBackends,
    CutGossip,
    CutAll,
    CutOneWay,
    Split,
    CutProvider,
    ProviderTrouble,
    Heal,
}

impl Fault {
    /// The faults to draw from. Those that appear twice are twice as likely.
    #[rustfmt::skip]
    const ALL: [Self; 23] = [
        Self::Kill, Self::Start, Self::Start, Self::Restart, Self::Replace, Self::ReplaceAll, Self::Reload, Self::Stop,
        Self::Drain, Self::DrainAll, Self::Backend, Self::AllBackends, Self::CutGossip, Self::CutAll, Self::CutAll,
        Self::CutOneWay, Self::Split, Self::CutProvider, Self::ProviderTrouble, Self::ProviderTrouble, Self::Heal,
        Self::Heal, Self::Notice,
    ];
}

impl World {
    /// Creates a random simulation with 2 to 4 machines, and with DNS records that an administrator or another cluster
    /// has made.
    fn random(seed: u64) -> Self {
        let kinds = [Kind::ConditionalDns, Kind::PlainDns, Kind::ALL[2 + (seed / 9 % 3) as usize]];
        let mut world = Self::new(seed, kinds[(seed % 3) as usize], 2 + (seed / 3 % 3) as usize);

        if world.kind.is_dns() && world.rng.u8(..4) == 0 {
            world.names.push("example.org".parse().unwrap());
        }
        for index in 0..world.machines.len() {
            world.replace(index);
        }

        // Swap two machines' addresses, so that the order of the addresses is not always that of the names.
        if world.rng.bool() {
            let [first, second] = world.machines.get_disjoint_mut([0, 1]).unwrap();
            std::mem::swap(&mut first.addresses, &mut second.addresses);
        }

        for name in world.names.clone() {
            for address in [FOREIGN_SERVER, [198, 51, 100, 2].into(), world.machines[0].addresses[0]] {
                if world.rng.u8(..6) == 0 {
                    world.put(RecordSet::A(name.clone()), address.to_string());
                    world.put(RecordSet::Marks(name.clone()), format!("shop-2 {address}"));
                }
            }
        }

        match world.rng.u8(..12) {
            0 if !world.kind.is_dns() => world.give_to("stranger", FOREIGN_SERVER),
            1 if !world.kind.is_dns() => world.give_to("dead", [198, 51, 100, 2].into()),
            _ => {}
        }

        world
    }

    fn put(&mut self, set: RecordSet, value: String) {
        self.provider.sets.entry(set).or_default().insert(value);
    }

    fn give_to(&mut self, machine: &str, address: IpAddr) {
        let address = (self.kind == Kind::Hetzner).then_some(address);
        self.provider.holder = Some(Holder { machine: MachineId(machine.to_owned()), address });
    }

    /// Replaces a machine by a new one, which runs no balancer yet.
    fn replace(&mut self, index: usize) {
        self.kill(index);

        let has_ipv6 = self.rng.u8(..3) == 0;
        let new = self.new_machine(has_ipv6);
        let old = std::mem::replace(&mut self.machines[index], new);

        match self.rng.u8(..4) {
            0 => self.machines[index].addresses = old.addresses,
            1 if self.kind != Kind::Exec => self.machines[index].name = old.name,
            _ => {}
        }
    }

    fn heal(&mut self) {
        self.health = Health::Good;
        for index in 0..self.machines.len() {
            self.set_links(index, true, true);
            self.machines[index].reaches_provider = true;
        }
    }

    fn disturb(&mut self) {
        let all = 0..self.machines.len();
        let fault = self.rng.choice(Fault::ALL).unwrap();
        let index = self.rng.usize(all.clone());
        let other = (index + self.rng.usize(1..all.end)) % all.end;
        let flag = self.rng.bool();
        self.trace(format_args!("FAULT {fault:?} at {index}, with {other} and {flag}"));

        match fault {
            Fault::Kill => self.kill(index),
            Fault::Start => self.start(index),
            Fault::Restart => {
                self.kill(index);
                let downtime = self.rng.u64(..3000);
                self.pass(downtime);
                self.start(index);
            }
            Fault::Replace | Fault::ReplaceAll => {
                let replaced = if matches!(fault, Fault::Replace) { index..index + 1 } else { all };
                replaced.clone().for_each(|index| self.replace(index));
                replaced.for_each(|index| self.start(index));
            }
            Fault::Reload => self.reload(index),
            Fault::Stop => self.stop(index),
            Fault::Drain => self.drain(index, flag),
            Fault::DrainAll => all.for_each(|index| self.drain(index, flag)),
            Fault::Notice => self.set_notice(index, flag),
            Fault::Backend => self.set_backend(index, !self.machines[index].has_backend),
            Fault::AllBackends => all.for_each(|index| self.set_backend(index, flag)),
            Fault::CutGossip => self.set_links(index, false, true),
            Fault::CutAll => self.set_links(index, false, false),
            Fault::CutOneWay => self.set_link(index, other, flag, false),
            Fault::Split => {
                for (from, to) in all.clone().flat_map(|from| all.clone().map(move |to| (from, to))) {
                    let is_open = [index, other].contains(&from) == [index, other].contains(&to);
                    self.set_link(from, to, is_open, is_open);
                }
            }
            Fault::CutProvider => self.machines[index].reaches_provider = false,
            Fault::ProviderTrouble => {
                use Health::{Deaf, Down, Flaky, Limited, ReadOnly, Silent, Slow};
                self.health =
                    self.rng.choice([Slow, Slow, Flaky, Flaky, Flaky, Limited, ReadOnly, Down, Silent, Deaf]).unwrap();
            }
            Fault::Heal => self.heal(),
        }
    }

    /// Ends all simulated faults of the network and the provider, and makes sure that at least one balancer serves.
    /// Returns how many milliseconds the simulation then takes to converge.
    fn calm_down(&mut self) -> u64 {
        self.trace(format_args!("CALM"));
        self.heal();

        let survivor = self.rng.usize(..self.machines.len());
        let began = self.now;
        for index in 0..self.machines.len() {
            if index == survivor || self.rng.bool() {
                if self.machines[index].run.as_ref().is_none_or(|run| run.is_stopping) {
                    self.kill(index);
                    self.start(index);
                }
                self.drain(index, false);
                self.set_notice(index, false);
                self.set_backend(index, true);
            }
        }

        // Wait for write requests to the provider that have timed out, because the provider may still apply them.
        self.pass(2 * TIMEOUT);
        while let Some(flaw) = self.flaw() {
            assert!(self.now < began + SETTLE_TIME_MAX, "{flaw}");
            self.pass(5000);
        }

        self.now - began
    }
}

/// Statistics over several simulation runs.
#[derive(Debug, Default)]
struct Totals {
    changes: usize,
    emptied: usize,
    /// The number of simulation runs that took more than a minute to converge.
    slow: u64,
}

/// A guard that prints the random seed of a simulation run if the test panics.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("SCRIMP_TEST_SEED={}", self.0);
        }
    }
}

fn run_history(seed: u64, totals: &mut Totals) {
    let _seed = Seed(seed);
    let mut world = World::random(seed);

    for index in 0..world.machines.len() {
        world.start(index);
        let delay = world.rng.u64(..1500);
        world.pass(delay);
    }

    for _ in 0..world.rng.u8(3..=12) {
        let longest = world.rng.choice([300, 3000, 3000, 12_000, 12_000, 40_000]).unwrap();
        let delay = world.rng.u64(..longest);
        world.pass(delay);
        world.disturb();
    }

    let delay = world.rng.u64(..15_000);
    world.pass(delay);
    totals.slow += u64::from(world.calm_down() > 60_000);

    // After convergence, the only change still allowed is the deletion of leftover ownership TXT records.
    let changes = world.provider.changes.len();
    let end = world.now + SETTLE_TIME_MAX;
    world.pass(35_000);
    while world.has_stray_mark() {
        assert!(world.now < end, "a mark stays without its record");
        world.pass(5000);
    }

    assert_eq!(world.provider.changes.len(), changes, "a calm world has changed");
    totals.changes += changes;
    totals.emptied += world.emptied_count;
}

/// Runs the random simulations for one of the three kinds of provider. The seed selects the kind, so this uses every
/// third seed, beginning with `first`.
fn run_histories(first: u64) {
    let mut totals = Totals::default();
    if let Some(seed) = given_seed() {
        if seed % 3 == first {
            run_history(seed, &mut totals);
        }
        return;
    }

    let count = short_or_full(quick_or_usual(30, 300), 10_000);
    (first..count).step_by(3).for_each(|seed| run_history(seed, &mut totals));

    println!("{} histories: {totals:?}", count / 3);
    assert!(totals.changes as u64 > count / 3, "too little has happened");
    assert!(totals.slow <= count / 30);
}

#[test]
fn histories_with_conditional_writes_keep_the_rules() {
    run_histories(0);
}

#[test]
fn histories_without_conditional_writes_keep_the_rules() {
    run_histories(1);
}

#[test]
fn histories_with_a_floating_address_keep_the_rules() {
    run_histories(2);
}
