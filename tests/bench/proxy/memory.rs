//! The row that measures the memory of each proxy.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use crate::contest::{Bench, median, micros};
use crate::load;
use crate::peers::{Listener, Peer, Profile};
use crate::protocols::CONNECTIONS;
use crate::report::number;

const IDLE_CLIENTS: usize = 7000;
/// Requests per second for measuring latency: a tenth of what a proxy can handle.
const GENTLE_RATE: f64 = 10_000.0;
const STORM_CLIENTS: usize = 10_000;
const STORMS: usize = 3;

impl Bench {
    /// Measures new processes, because those of the other rows hold memory from their loads.
    pub fn memory(&mut self) -> anyhow::Result<()> {
        // Limit the clients to 36 % of the file descriptors, because scrimp keeps some in reserve: with 20,000 it
        // accepts 7,266 clients, and closes further ones.
        let storm_clients = STORM_CLIENTS.min(self.setup.descriptors as usize * 36 / 100);
        ensure!(
            storm_clients >= IDLE_CLIENTS,
            "the limit of {} open files is too low: raise it to 20,000",
            self.setup.descriptors
        );
        if storm_clients < STORM_CLIENTS {
            println!(
                "  storms of {storm_clients} clients only, because of the limit of {} open files",
                self.setup.descriptors
            );
        }
        println!(
            "  {:14} {:>8} {:>12} {:>10} {:>10} {:>12} {:>12} {:>10} {:>16}",
            "MB", "idle", "with 7,000", "KB each", "after", "first storm", "last storm", "after/idle", "p99 µs, busy"
        );
        for kind in self.kinds.clone() {
            let measured = kind.start(&self.setup, Profile::Plain).and_then(|peer| Footprint::of(&peer, storm_clients));
            let footprint = match measured {
                Ok(footprint) => footprint,
                Err(problem) => {
                    self.fail(&problem.context(kind.name().to_owned()));
                    continue;
                }
            };
            let each = footprint.busy.saturating_sub(footprint.idle) as f64 / IDLE_CLIENTS as f64 / 1000.0;
            let mb = |bytes: u64| format!("{:.1}", bytes as f64 / 1e6);
            let [first, last] = [footprint.storms[0], footprint.storms[STORMS - 1]];
            let back = footprint.after as f64 / footprint.idle as f64;
            println!(
                "  {:14} {:>8} {:>12} {each:>10.1} {:>10} {:>12} {:>12} {back:>10.2} {:>8} {:>7}",
                kind.name(),
                mb(footprint.idle),
                mb(footprint.busy),
                mb(footprint.after),
                mb(first),
                mb(last),
                number(footprint.p99_alone),
                number(footprint.p99_beside)
            );
            if kind.name() == self.options.scrimps[0].name() {
                self.judge("Memory of an idle balancer", footprint.idle as f64 / 1e6, 24.0, "MB");
                self.judge("Memory for an idle client", each, 10.0, "KB");
                self.judge("Memory after 7,000 clients have left, against before", back, 1.1, "×");
                let work = format!("Memory after the third storm of {storm_clients} clients, against the first");
                self.judge(&work, last as f64 / first as f64, 1.1, "×");
                let slowdown = footprint.p99_beside / footprint.p99_alone;
                self.judge("p99 beside 7,000 idle clients, against without", slowdown, 2.0, "×");
            }
        }
        Ok(())
    }
}

/// The memory of a proxy in bytes, and the latency of requests in µs.
struct Footprint {
    /// Before any client.
    idle: u64,
    /// With [`IDLE_CLIENTS`] idle clients.
    busy: u64,
    /// After the idle clients have disconnected.
    after: u64,
    /// After each of the storms.
    storms: Vec<u64>,
    /// Without other clients.
    p99_alone: f64,
    /// With [`IDLE_CLIENTS`] idle clients.
    p99_beside: f64,
}

impl Footprint {
    fn of(peer: &Peer, storm_clients: usize) -> anyhow::Result<Self> {
        let address = peer.listener(Listener::Http).context("the proxy has no such listener")?;
        let settled = || {
            thread::sleep(Duration::from_secs(2));
            peer.tree.memory_bytes()
        };
        let idle = settled();
        let clients = load::idle(address, IDLE_CLIENTS)?;
        let busy = settled();
        let p99 = || {
            let sample = || load::at_rate(address, CONNECTIONS, GENTLE_RATE, Duration::from_secs(1));
            let samples: anyhow::Result<Vec<f64>> = (0..5).map(|_| Ok(micros(sample()?.p99))).collect();
            anyhow::Ok(median(samples?))
        };
        let p99_beside = p99()?;
        drop(clients);
        // Returns the lowest memory use. Some proxies release memory late, so sample until it has not dropped by 1 MiB
        // for 12 s.
        let lowest = || {
            let (mut least, mut since) = (peer.tree.memory_bytes(), Instant::now());
            while since.elapsed() < Duration::from_secs(12) {
                thread::sleep(Duration::from_millis(500));
                let now = peer.tree.memory_bytes();
                if now + (1 << 20) < least {
                    since = Instant::now();
                }
                least = least.min(now);
            }
            least
        };
        let after = lowest();
        let mut storms = Vec::new();
        for _ in 0..STORMS {
            load::storm(address, storm_clients)?;
            storms.push(lowest());
        }
        Ok(Self { idle, busy, after, storms, p99_alone: p99()?, p99_beside })
    }
}
