//! The rows with a real site's traffic: TLS, a browser's headers, and files with their usual headers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::contest::{BEST_PEER, Bench, Goal, Unit};
use crate::load::{self, Alpn, Outcome};
use crate::origins::{File, IMAGE, PAGE, SMALL};
use crate::peers::{Listener, Profile};

/// Number of new visitors that connect at once.
const VISITORS: usize = 800;
const COOKIE_BYTES: usize = 300;
/// Request headers as Chromium sends them. The cookie is added separately.
const HEADERS: [&str; 8] = [
    "user-agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36",
    "accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,image/apng,*/*;q=0.8",
    "accept-encoding: gzip, deflate, br, zstd",
    "accept-language: en-US,en;q=0.9",
    "referer: https://bench.example/products/list?page=2",
    "sec-ch-ua: \"Chromium\";v=\"140\", \"Not=A?Brand\";v=\"24\"",
    "sec-fetch-mode: navigate",
    "sec-fetch-site: same-origin",
];

/// Browsers that request one file again and again.
pub struct Browsers {
    file: File,
    alpn: Alpn,
    connections: usize,
    /// Requests at once on each connection.
    streams: usize,
}

pub const PAGES: Browsers = Browsers { file: PAGE, alpn: Alpn::Http2, connections: 16, streams: 4 };
pub const SINGLE: Browsers = Browsers { file: SMALL, alpn: Alpn::Http2, connections: 1, streams: 1 };
pub const SINGLE_PAGE: Browsers = Browsers { file: PAGE, ..SINGLE };
pub const IMAGES: Browsers = Browsers { file: IMAGE, alpn: Alpn::Http2, connections: 8, streams: 2 };

impl Bench {
    pub fn site_page(&mut self) -> anyhow::Result<()> {
        self.browse(Profile::Tls, &PAGES, 1.0)
    }

    pub fn site_single(&mut self) -> anyhow::Result<()> {
        self.browse(Profile::Tls, &SINGLE, 1.0)
    }

    pub fn site_http1(&mut self) -> anyhow::Result<()> {
        self.browse(Profile::Tls, &Browsers { file: PAGE, alpn: Alpn::Http1, connections: 32, streams: 1 }, 0.9)
    }

    pub fn site_image(&mut self) -> anyhow::Result<()> {
        self.browse(Profile::Tls, &IMAGES, 0.9)
    }

    pub fn site_visitor(&mut self) -> anyhow::Result<()> {
        let visitors = Browsers { file: PAGE, alpn: Alpn::Http2, connections: VISITORS, streams: 1 };
        let goals = [Goal { against: BEST_PEER, limit: 0.9 }];
        self.compete(Profile::Tls, Listener::Https, Unit::Time("visitor"), &goals, |at, seconds| {
            let (began, mut units) = (Instant::now(), 0);
            while began.elapsed() < Duration::from_secs(seconds) {
                let served = visitors.run(at, format!("--requests={VISITORS}"))?.units;
                ensure!(served == VISITORS as u64, "only {served} of {VISITORS} visitors got their page");
                units += served;
            }
            Ok(Outcome { units, took: began.elapsed(), ..Outcome::default() })
        })
    }

    pub fn site_all(&mut self) -> anyhow::Result<()> {
        self.browse(Profile::Everything, &PAGES, f64::INFINITY)?;
        // No other row needs these proxies.
        for peer in self.running.remove(&Profile::Everything).unwrap_or_default() {
            ensure!(peer.has_logged(PAGE.path), "{} has not logged its requests", peer.name);
        }
        Ok(())
    }

    fn browse(&mut self, profile: Profile, browsers: &Browsers, limit: f64) -> anyhow::Result<()> {
        let goals = [Goal { against: BEST_PEER, limit }];
        self.compete(profile, Listener::Https, Unit::Time("request"), &goals, |at, seconds| {
            browsers.run(at, format!("--duration={seconds}"))
        })
    }
}

impl Browsers {
    /// Runs h2load until `end`, which is one of its options. Fails if the bodies are smaller than the file.
    pub fn run(&self, address: SocketAddr, end: String) -> anyhow::Result<Outcome> {
        let mut random = fastrand::Rng::with_seed(1);
        let session: String = ("session=".len()..COOKIE_BYTES).map(|_| random.alphanumeric()).collect();
        let mut arguments = vec![end, format!("--max-concurrent-streams={}", self.streams)];
        arguments.extend(HEADERS.map(|header| format!("--header={header}")));
        arguments.push(format!("--header=cookie: session={session}"));
        let outcome = load::h2load_tls(address, self.file.path, self.alpn, self.connections, arguments)?;
        let each = outcome.bytes / outcome.units;
        ensure!(each >= self.file.bytes, "bodies have {each} of {} bytes: does the proxy compress?", self.file.bytes);
        Ok(outcome)
    }
}
