//! The simulated network: loss, delay, duplicates and blocked links.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::rngs::StdRng;

/// The extra delay of a datagram that is stuck in a queue on its way.
const SPIKE: Duration = Duration::from_secs(2);

/// Loss in bursts (Gilbert-Elliott model): each link alternates between good and bad periods of random length.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bursts {
    /// The mean length of a good period.
    pub(super) good: Duration,
    /// The mean length of a bad period.
    pub(super) bad: Duration,
    /// The maximum length of a bad period.
    pub(super) longest: Duration,
    /// The share of datagrams that are lost in a bad period, from 0 to 1.
    pub(super) loss: f64,
}

/// The network. Hosts are identified by their index, and each direction of a link has its own state.
#[derive(Debug)]
pub(super) struct Network {
    /// The share of datagrams that are lost, from 0 to 1.
    pub(super) loss: f64,
    /// The shortest and the longest one-way delay. Delays are uniformly distributed between them.
    pub(super) delay: (Duration, Duration),
    /// The share of datagrams that arrive twice.
    pub(super) doubled: f64,
    /// The share of datagrams that arrive [`SPIKE`] late.
    pub(super) spikes: f64,
    pub(super) bursts: Option<Bursts>,
    /// Blocked links, from sender to receiver.
    pub(super) cut: HashSet<(u32, u32)>,
    /// For each host, the number of the network partition that it is in. Hosts without an entry are in part 0.
    pub(super) parts: Vec<u8>,
    /// Blocked connections between network partitions, from sender to receiver.
    pub(super) cut_parts: HashSet<(u8, u8)>,
    /// Hosts that receive nothing.
    pub(super) deaf: HashSet<u32>,
    /// Maps a host to the only other host with which it can communicate.
    pub(super) only: HashMap<u32, u32>,
    pub(super) links: HashMap<(u32, u32), Link>,
}

/// The current period of a link with burst loss: whether it is a bad one, and when it is over.
#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    is_bad: bool,
    until: Instant,
}

impl Default for Network {
    fn default() -> Self {
        Self {
            loss: 0.0,
            delay: (Duration::from_millis(1), Duration::from_millis(20)),
            doubled: 0.0,
            spikes: 0.0,
            bursts: None,
            cut: HashSet::new(),
            parts: Vec::new(),
            cut_parts: HashSet::new(),
            deaf: HashSet::new(),
            only: HashMap::new(),
            links: HashMap::new(),
        }
    }
}

impl Network {
    /// Creates the default network of the benchmark.
    pub(super) fn ordinary() -> Self {
        Self { loss: 0.01, doubled: 0.001, spikes: 0.000_01, ..Self::default() }
    }

    /// Returns whether the link from one host to another is open.
    pub(super) fn is_open(&self, from: u32, to: u32) -> bool {
        let part = |host: u32| self.parts.get(host as usize).copied().unwrap_or_default();
        let only = |host: u32, other: u32| self.only.get(&host).is_none_or(|only| *only == other);

        !self.deaf.contains(&to)
            && only(from, to)
            && only(to, from)
            && (self.cut.is_empty() || !self.cut.contains(&(from, to)))
            && (self.cut_parts.is_empty() || !self.cut_parts.contains(&(part(from), part(to))))
    }

    /// Returns the delays after which a datagram and its duplicate arrive. `None` stands for one that does not arrive.
    pub(super) fn carry(&mut self, rng: &mut StdRng, now: Instant, from: u32, to: u32) -> [Option<Duration>; 2] {
        if !self.is_open(from, to) || self.is_lost(rng, now, from, to) {
            return [None, None];
        }

        let spike = if self.spikes > 0.0 && rng.random_bool(self.spikes) { SPIKE } else { Duration::ZERO };
        let first = self.one_way(rng) + spike;
        let is_duplicated = self.doubled > 0.0 && rng.random_bool(self.doubled);

        [Some(first), is_duplicated.then(|| self.one_way(rng))]
    }

    /// Returns the time for a request over TCP with a response of `bytes`: one round trip to connect, one for the
    /// request, and one for each window of the response. The first window has 10 segments of 1,460 bytes (RFC 6928),
    /// and each further one is twice as large. A loss costs 200 ms, the minimum retransmission timeout on Linux.
    pub(super) fn stream(&self, rng: &mut StdRng, bytes: usize) -> Duration {
        let mut window = 10 * 1460;
        let mut sent = 0;
        let mut rounds = 2;
        while sent < bytes {
            sent += window;
            window *= 2;
            rounds += 1;
        }

        let mut took = Duration::ZERO;
        for _ in 0..rounds {
            took += self.one_way(rng) + self.one_way(rng);
            if rng.random_bool(self.loss) {
                took += Duration::from_millis(200);
            }
        }

        took
    }

    fn one_way(&self, rng: &mut StdRng) -> Duration {
        let shortest = self.delay.0.as_micros() as u64;
        let longest = self.delay.1.as_micros() as u64;
        Duration::from_micros(rng.random_range(shortest..=longest))
    }

    fn is_lost(&mut self, rng: &mut StdRng, now: Instant, from: u32, to: u32) -> bool {
        let mut loss = self.loss;
        if let Some(bursts) = self.bursts {
            let link = self.links.entry((from, to)).or_insert(Link { is_bad: true, until: now });
            while link.until <= now {
                link.is_bad = !link.is_bad;
                let mean = if link.is_bad { bursts.bad } else { bursts.good };
                // Draw the length of the next period from an exponential distribution.
                let time = mean.mul_f64(-rng.random_range(f64::EPSILON..1.0).ln());
                link.until += if link.is_bad { time.min(bursts.longest) } else { time };
            }

            if link.is_bad {
                loss = bursts.loss;
            }
        }

        loss > 0.0 && rng.random_bool(loss)
    }
}
