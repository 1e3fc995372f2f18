//! The rows that measure one protocol with the smallest or the largest messages.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::contest::{Bench, Entrant, Goal, Unit, median};
use crate::load;
use crate::parts::{count_ns, is_optimized};
use crate::peers::{Listener, Profile};

pub const CONNECTIONS: usize = 64;
const BULK_CONNECTIONS: usize = 4;
const TLS_CONNECTIONS: usize = 8;
const HANDSHAKES_A_SECOND: f64 = 1000.0;
const RELOAD_GAP: Duration = Duration::from_millis(100);
const HTTP2_CONNECTIONS: usize = 16;
const HTTP2_STREAMS: usize = 8;

/// For rows that have missed their goals: where the time goes, and what was tried to reduce it.
pub const TRIED: &[(&str, &str)] = &[
    (
        "site-single",
        "more than half of the time is spent outside the kernel, spread over hundreds of functions: none has 3 %. \
         Improvements that were kept: compile all crates of the request path for speed, and allocate with mimalloc. \
         Tried without a gain: huge pages for the heap, and reserving the table of response headers at once.",
    ),
    (
        "site-image",
        "a fifth of the time is encryption, an eighth is copying to `h2` and to rustls, and nearly half is the \
         kernel's. Improvements that were kept: aws-lc and rustls compiled for speed, and one write for all frames \
         of a turn. Tried, and dropped because they gained only 3 % together and took more memory: handing whole read \
         buffers to `h2` without a copy, and larger reads while another stream waits. A `memcpy` with `rep movsb` \
         gained 2 %.",
    ),
    (
        "layer7",
        "a request takes fewer system calls than in the other proxies. The cost of HTTP is computation: about 2 µs, \
         where a TCP round trip takes 1 µs. Improvements that were kept: parse heads in place and copy them line by \
         line, compare field names as machine words, ask for readiness only once per read, compile the crate for \
         speed (which also makes the TCP round trip faster, with which this row is compared).",
    ),
    (
        "tcp",
        "90 % of the time is spent in the kernel, and a third of the rest was spent waiting for memory. Improvements \
         that were kept: one small task per connection with its state close together, forward a small message in one \
         step, use the kernel's coarse clock, take no lock for a direction that waits, check a timer only after it \
         has fired.",
    ),
    (
        "connect",
        "seven eighths of the time are spent in the kernel, no more than with nginx. Improvements that were kept: \
         send the end of the stream together with the last bytes, and do not wait separately for a reset on a side \
         that is being read. The rest belongs to the async runtime: two calls of epoll_ctl when a connection ends, \
         and three memory blocks aligned to 128 bytes. Tried without a gain: our own epoll instance within the \
         runtime's (a sixth less computation, but the kernel wakes twice), connecting without a query of the socket's \
         error, setting TCP_NODELAY only before the second write, and saving 2 of 19 packets by acknowledging with \
         the first data. On a machine whose caches were shared with busy neighbours the ratio was 1.05.",
    ),
    (
        "tcp-bulk",
        "98 % of the time is spent in the kernel, nearly all of it for copying data from and to the load generator \
         and the origins. Tried without a gain: pipes of 64 KiB instead of 256 KiB. The ratio varies between 0.8 and \
         1.1 from run to run.",
    ),
];

impl Bench {
    pub fn http(&mut self) -> anyhow::Result<()> {
        let goals = [Goal { against: "haproxy", limit: 0.85 }];
        self.compete(Profile::Plain, Listener::Http, Unit::Time("request"), &goals, |at, seconds| {
            load::wrk(&format!("http://{at}/"), CONNECTIONS, seconds, false)
        })
    }

    pub fn layer7(&mut self) -> anyhow::Result<()> {
        self.start(Profile::Plain)?;
        let seconds = self.options.seconds;
        let mut entrants = Vec::new();
        for peer in &self.running[&Profile::Plain] {
            for (listener, name) in [(Listener::Http, peer.name.clone()), (Listener::Tcp, format!("{} tcp", peer.name))]
            {
                let Some(address) = peer.listener(listener) else { continue };
                let run = move || load::wrk(&format!("http://{address}/"), CONNECTIONS, seconds, false);
                entrants.push(Entrant { name, peer: Some(peer), run: Box::new(run) });
            }
        }
        let goals = [Goal { against: "scrimp tcp", limit: 1.1 }];
        self.in_turns(Unit::Time("request"), &goals, &entrants)
            .map(|results| self.report.verdicts.extend(results.verdicts))
    }

    pub fn tcp(&mut self) -> anyhow::Result<()> {
        let goals = [Goal { against: "haproxy", limit: 0.95 }, Goal { against: "nginx", limit: 1.0 }];
        self.compete(Profile::Plain, Listener::Tcp, Unit::Time("round trip"), &goals, |at, seconds| {
            load::wrk(&format!("http://{at}/"), CONNECTIONS, seconds, false)
        })
    }

    pub fn connect(&mut self) -> anyhow::Result<()> {
        let goals = [Goal { against: "nginx", limit: 1.0 }];
        self.compete(Profile::Plain, Listener::Tcp, Unit::Time("connection"), &goals, |at, seconds| {
            load::wrk(&format!("http://{at}/"), CONNECTIONS, seconds, true)
        })
    }

    pub fn tcp_bulk(&mut self) -> anyhow::Result<()> {
        let goals = [Goal { against: "haproxy", limit: 1.0 }];
        self.compete(Profile::Plain, Listener::TcpBulk, Unit::Bytes, &goals, |at, seconds| {
            load::bulk(at, BULK_CONNECTIONS, Duration::from_secs(seconds))
        })
    }

    pub fn http_bulk(&mut self) -> anyhow::Result<()> {
        let goals = [Goal { against: "nginx", limit: 2.0 }];
        self.compete(Profile::Plain, Listener::HttpBulk, Unit::Bytes, &goals, |at, seconds| {
            load::bulk(at, BULK_CONNECTIONS, Duration::from_secs(seconds))
        })
    }

    pub fn full_handshakes(&mut self) -> anyhow::Result<()> {
        self.handshakes(false)
    }

    pub fn resumed_handshakes(&mut self) -> anyhow::Result<()> {
        self.handshakes(true)
    }

    fn handshakes(&mut self, resumes: bool) -> anyhow::Result<()> {
        let goals = [Goal { against: "haproxy", limit: 1.0 }];
        let certificate = self.setup.certificate.clone();
        self.compete(Profile::Tls, Listener::Https, Unit::Time("handshake"), &goals, |at, seconds| {
            load::handshakes(at, &certificate, resumes, TLS_CONNECTIONS, Duration::from_secs(seconds))
        })
    }

    /// Compares the latency of handshakes without reloads and with a reload every [`RELOAD_GAP`].
    pub fn reload(&mut self) -> anyhow::Result<()> {
        self.start(Profile::Tls)?;
        let ours = self.options.scrimps[0].name();
        let peer = &self.running[&Profile::Tls][0];
        let address = peer.listener(Listener::Https).context("the proxy has no such listener")?;
        let (certificate, time) = (&self.setup.certificate, Duration::from_secs(self.options.seconds));
        let calm = move || {
            let outcome = load::handshakes_at_rate(address, certificate, HANDSHAKES_A_SECOND, TLS_CONNECTIONS, time)?;
            let rate = outcome.units as f64 / outcome.took.as_secs_f64();
            ensure!(rate >= 0.95 * HANDSHAKES_A_SECOND, "the proxy handled only {rate:.0} handshakes a second");
            Ok(outcome)
        };
        let reloading = move || {
            let is_over = AtomicBool::new(false);
            thread::scope(|scope| {
                let reloads = scope.spawn(|| {
                    while !is_over.load(Ordering::Relaxed) {
                        peer.reload()?;
                        thread::sleep(RELOAD_GAP);
                    }
                    anyhow::Ok(())
                });
                let outcome = calm();
                is_over.store(true, Ordering::Relaxed);
                reloads.join().map_err(|_| anyhow::anyhow!("the reloads panicked"))??;
                outcome
            })
        };
        let entrants = [
            Entrant { name: ours.to_owned(), peer: Some(peer), run: Box::new(reloading) },
            Entrant { name: "no reloads".to_owned(), peer: Some(peer), run: Box::new(calm) },
        ];
        let goals = [Goal { against: "no reloads", limit: 1.2 }];
        self.in_turns(Unit::P99, &goals, &entrants).map(|results| self.report.verdicts.extend(results.verdicts))
    }

    pub fn https(&mut self) -> anyhow::Result<()> {
        let goals = [Goal { against: "haproxy", limit: 1.0 }];
        self.compete(Profile::Tls, Listener::Https, Unit::Time("request"), &goals, |at, seconds| {
            load::https(at, CONNECTIONS, seconds)
        })
    }

    pub fn http2(&mut self) -> anyhow::Result<()> {
        let goals = [Goal { against: "nginx", limit: 0.9 }];
        self.compete(Profile::Plain, Listener::Http2, Unit::Time("request"), &goals, |at, seconds| {
            load::http2(at, HTTP2_CONNECTIONS, HTTP2_STREAMS, seconds)
        })
    }

    pub fn latency(&mut self) -> anyhow::Result<()> {
        self.start(Profile::Plain)?;
        let plain = &self.running[&Profile::Plain];
        let reference = plain.iter().find(|peer| peer.name == "haproxy").unwrap_or(&plain[0]);
        let address = reference.listener(Listener::Http).context("the proxy has no such listener")?;
        let outcome = load::wrk(&format!("http://{address}/"), CONNECTIONS, 2, false)?;
        let rate = outcome.units as f64 / outcome.took.as_secs_f64() / 2.0;
        println!("  {rate:.0} requests a second, half of the maximum of {}", reference.name);
        let time = Duration::from_secs(self.options.seconds);
        let origin = self.setup.origins.addresses[0];
        let mut entrants: Vec<Entrant<'_>> = Vec::new();
        for peer in &self.running[&Profile::Plain] {
            let Some(address) = peer.listener(Listener::Http) else { continue };
            let run = move || load::at_rate(address, CONNECTIONS, rate, time);
            entrants.push(Entrant { name: peer.name.clone(), peer: Some(peer), run: Box::new(run) });
        }
        let run = move || load::at_rate(origin, CONNECTIONS, rate, time);
        entrants.push(Entrant { name: "no proxy".to_owned(), peer: None, run: Box::new(run) });
        let goals = [Goal { against: "haproxy", limit: 1.0 }];
        let results = self.in_turns(Unit::P99, &goals, &entrants)?;
        drop(entrants);
        self.record(Unit::P99, results);
        Ok(())
    }

    pub fn udp(&mut self) -> anyhow::Result<()> {
        let goals = [Goal { against: "nginx", limit: 1.0 }];
        self.compete(Profile::Plain, Listener::Udp, Unit::Time("round trip"), &goals, |at, seconds| {
            load::datagrams(at, CONNECTIONS, Duration::from_secs(seconds))
        })
    }

    pub fn log(&mut self) -> anyhow::Result<()> {
        let kind = &self.options.scrimps[0];
        let [logged, plain] = [kind.start(&self.setup, Profile::Plain)?, kind.start(&self.setup, Profile::Plain)?];
        logged.log_requests()?;
        let seconds = self.options.seconds;
        let entrants = [(kind.name(), &logged), ("without log", &plain)].map(|(name, peer)| {
            let address = peer.listener(Listener::Http);
            let url = format!("http://{}/", address.expect("each scrimp listens for HTTP"));
            let run = move || load::wrk(&url, CONNECTIONS, seconds, false);
            Entrant { name: name.to_owned(), peer: Some(peer), run: Box::new(run) }
        });
        let goals = [Goal { against: "without log", limit: 1.05 }];
        let results = self.in_turns(Unit::Time("request"), &goals, &entrants)?;
        self.report.verdicts.extend(results.verdicts);
        if is_optimized() {
            let request = Unit::Time("request").value(&entrants[1].sample()?) * 1000.0;
            let count = median((0..self.options.rounds).map(|_| count_ns()).collect());
            self.judge("Counting a response and its time, as a share of a request", count / request * 100.0, 1.0, "%");
        }
        Ok(())
    }
}
