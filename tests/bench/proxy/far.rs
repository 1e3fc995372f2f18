//! The rows with a backend at another provider: the time that a visitor waits, and the memory of kept connections.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::ensure;

use crate::contest::{Bench, Sample, Unit};
use crate::link::Link;
use crate::origins::Origins;
use crate::pairs::{Pair, Pairs, Site, Source};
use crate::peers::Setup;
use crate::process::{Process, START_TIMEOUT, free_address};
use crate::programs::find;
use crate::visitor::Visit;

/// Longer than the 60 s after which nginx closes all idle connections to a backend, and scrimp those it does not keep.
const IDLE_PAUSE: Duration = Duration::from_secs(70);
/// Longer than the 2 s after which gunicorn with threads closes idle connections.
const SECOND_VIEW_PAUSE: Duration = Duration::from_secs(3);
/// The number of first views that fit into [`SECOND_VIEW_PAUSE`].
const VIEWS_PER_SHORT_PAUSE: usize = 4;
const BURST_PAUSE: Duration = Duration::from_secs(1);
const BURST_REQUESTS: usize = 200;

const BACKENDS: usize = 10;
/// The number of connections that a balancer keeps to each backend of a quiet site.
const KEPT_CONNECTIONS: usize = 32;

/// The names of the sources of a page, in the order of [`Provider::sites`].
const SOURCES: [&str; 3] = ["gunicorn's default worker", "gunicorn with threads", "`files`"];
const APPLICATION: &str = "
def application(environ, start_response):
    with open('.' + environ['PATH_INFO'], 'rb') as file:
        body = file.read()
    start_response('200 OK', [('Content-Length', str(len(body)))])
    return [body]
";

/// The distant machine with its programs, and the link to it.
struct Provider {
    origins: Origins,
    /// With the default worker, and with threads.
    gunicorns: [(SocketAddr, Process); 2],
    link: Link,
}

impl Provider {
    fn start(setup: &Setup) -> anyhow::Result<Self> {
        let link = Link::new(setup.cores.proxy)?;
        let directory = tempfile::tempdir_in(&setup.directory)?.keep();
        let origins = link.far.inside(|| Origins::start(&directory))?;

        fs::write(origins.directory.join("pages.py"), APPLICATION)?;
        let gunicorns = link.far.inside(|| Ok([gunicorn(&origins, 1)?, gunicorn(&origins, 4)?]))?;
        Ok(Self { origins, gunicorns, link })
    }

    fn site<'a>(&'a self, setup: &'a Setup, source: Source<'a>) -> Site<'a> {
        Site { setup, near: &self.link.near, far: &self.link.far, source, backends: 1 }
    }

    /// Returns a site for each of [`SOURCES`].
    fn sites<'a>(&'a self, setup: &'a Setup) -> [Site<'a>; 3] {
        let [default, threads] = self.gunicorns.each_ref().map(|(address, _)| Source::Program(*address));
        [default, threads, Source::Files(&self.origins)].map(|source| self.site(setup, source))
    }

    /// Returns a site whose program keeps its connections.
    fn keeping_site<'a>(&'a self, setup: &'a Setup) -> Site<'a> {
        self.site(setup, Source::Program(self.origins.addresses[0]))
    }
}

/// Starts gunicorn for the files of `origins`. With one thread it uses its default worker, which closes each connection.
fn gunicorn(origins: &Origins, threads: usize) -> anyhow::Result<(SocketAddr, Process)> {
    let address = free_address();
    let arguments = [
        format!("--bind={address}"),
        format!("--threads={threads}"),
        format!("--chdir={}", origins.directory.display()),
        "pages".to_owned(),
    ];
    let log = origins.directory.join(format!("gunicorn-{threads}.log"));
    let process = Process::start(&find("gunicorn").map_err(anyhow::Error::msg)?, &arguments, &[], &log)?;

    let began = Instant::now();
    while TcpStream::connect(address).is_err() {
        ensure!(began.elapsed() < START_TIMEOUT, "gunicorn does not start: {}", process.log());
        thread::sleep(Duration::from_millis(20));
    }
    Ok((address, process))
}

impl Bench {
    pub fn far_idle(&mut self) -> anyhow::Result<()> {
        self.pages(0.9, |pairs| view_twice(pairs, IDLE_PAUSE))
    }

    pub fn far_second(&mut self) -> anyhow::Result<()> {
        self.pages(1.1, |pairs| {
            let mut samples = Vec::new();
            for group in pairs.chunks(VIEWS_PER_SHORT_PAUSE) {
                samples.extend(view_twice(group, SECOND_VIEW_PAUSE)?);
            }
            Ok(samples)
        })
    }

    pub fn far_steady(&mut self) -> anyhow::Result<()> {
        self.pages(1.1, |pairs| pairs.iter().map(|pair| Ok(pair.visit(Visit::SteadyPages)?.into())).collect())
    }

    pub fn far_burst(&mut self) -> anyhow::Result<()> {
        let provider = Provider::start(&self.setup)?;
        let pairs = Pairs::start(&self.pair_kinds(), &[provider.keeping_site(&self.setup)])?;

        let mut samples = Vec::new();
        for _ in 0..self.far_rounds() {
            for pair in &pairs.0 {
                pair.visit(Visit::Burst(BURST_REQUESTS))?;
                thread::sleep(BURST_PAUSE);
                samples.push(pair.visit(Visit::Burst(BURST_REQUESTS))?.into());
            }
        }
        drop(pairs);

        let samples = deal(samples, self.pair_kinds().len());
        self.judge_pairs(self.row.title, Unit::Wait, 1.25, &samples);
        Ok(())
    }

    /// Measures a balancer's anonymous memory after bursts and a pause. The kernel's sockets do not count.
    ///
    /// The allocator keeps some memory after a burst, even without connections. So a second balancer gets the same
    /// bursts and then loses its backends. The cost of the connections is the difference between the two.
    pub fn far_memory(&mut self) -> anyhow::Result<()> {
        let provider = Provider::start(&self.setup)?;
        let site = Site { backends: BACKENDS, ..provider.keeping_site(&self.setup) };
        let mut pairs = Pairs::start(&self.options.scrimps[..1], &[site, site])?;
        let before: Vec<u64> = pairs.0.iter().map(|pair| pair.balancer().anonymous_bytes()).collect();

        // In the first burst, some requests reuse a connection instead of waiting for a new one.
        for _ in 0..3 {
            visit_all(&pairs.0, Visit::AssetBurst(BACKENDS * KEPT_CONNECTIONS))?;
        }
        pairs.0[1].stop_backends();
        thread::sleep(IDLE_PAUSE);

        let growth = |at: usize| pairs.0[at].balancer().anonymous_bytes().saturating_sub(before[at]) as f64 / 1e6;
        let (with, without) = (growth(0), growth(1));
        let connections = pairs.0[0].connections()?;
        drop(pairs);

        println!("  growth: {with:.2} MB with {connections} tunnel connections, and {without:.2} MB without any");
        ensure!(connections >= BACKENDS * KEPT_CONNECTIONS, "the balancer has kept only {connections} connections");
        self.judge(self.row.title, with - without, 4.0, "MB");
        Ok(())
    }

    /// Returns the number of rounds for these rows. They need fewer, because round trips vary less than CPU time.
    fn far_rounds(&self) -> usize {
        self.options.rounds.div_ceil(3)
    }

    /// Measures a row of page loads for each source. `sample_each` returns one sample for each pair.
    ///
    /// Each round has its own pairs. A kept connection remembers where its slow start has ended, so one disturbance
    /// would otherwise affect all later rounds.
    fn pages(
        &mut self,
        limit: f64,
        sample_each: impl FnOnce(&[Pair<'_>]) -> anyhow::Result<Vec<Sample>>,
    ) -> anyhow::Result<()> {
        let (kinds, rounds) = (self.pair_kinds(), self.far_rounds());
        let provider = Provider::start(&self.setup)?;
        let sites: Vec<_> = provider.sites(&self.setup).into_iter().flat_map(|site| vec![site; rounds]).collect();
        let pairs = Pairs::start(&kinds, &sites)?;

        let mut samples = sample_each(&pairs.0)?.into_iter();
        drop(pairs);

        for source in SOURCES {
            let work = format!("{}: {source}", self.row.title);
            println!("  {work}");
            let of_source = samples.by_ref().take(kinds.len() * rounds).collect();
            self.judge_pairs(&work, Unit::Wait, limit, &deal(of_source, kinds.len()));
        }
        Ok(())
    }
}

/// Visits one pair after another, and returns when each visit has ended.
fn visit_all(pairs: &[Pair<'_>], visit: Visit) -> anyhow::Result<Vec<Instant>> {
    pairs.iter().map(|pair| pair.visit(visit).map(|_| Instant::now())).collect()
}

/// Loads the page twice from each pair, and returns the samples of the second views. The pairs wait side by side, so
/// all first views should fit into `pause`.
fn view_twice(pairs: &[Pair<'_>], pause: Duration) -> anyhow::Result<Vec<Sample>> {
    let ends = visit_all(pairs, Visit::Page)?;

    let mut samples = Vec::new();
    for (pair, end) in pairs.iter().zip(ends) {
        thread::sleep(pause.saturating_sub(end.elapsed()));
        samples.push(pair.visit(Visit::Page)?.into());
    }
    Ok(samples)
}

/// Turns the samples of several rounds into one list for each of `kinds` entrants.
fn deal(samples: Vec<Sample>, kinds: usize) -> Vec<Vec<Sample>> {
    let mut lists: Vec<Vec<Sample>> = (0..kinds).map(|_| Vec::new()).collect();
    for (at, sample) in samples.into_iter().enumerate() {
        lists[at % kinds].push(sample);
    }
    lists
}
