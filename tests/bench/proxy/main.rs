//! Benchmark of the proxy: the CPU time and memory that it needs, compared with nginx, HAProxy and, if installed,
//! a current nginx, Envoy and Caddy. `deploy/docs/performance.md` has the results, and `README.md` here the set-up.
//!
//! ```text
//! cargo bench --bench proxy -- [ROW...] [--rounds N] [--seconds N] [--quick] [--peers NAME,NAME]
//!                              [--scrimp [NAME=]PATH]... [--chart FILE.svg] [--strace] [--list]
//! ```
//!
//! The row `site` stands for all rows whose names begin with `site-`, and likewise `tunnel` and `far`. The rows of
//! `far` need root. Without `--scrimp`, the benchmark compiles and measures the static program that the packages
//! contain. With several, the goals apply to the first.
//!
//! Every proxy is a real process with one worker on one core. Load generators and origins run on another core. In each
//! round all proxies get the same load, one after another. A ratio is the median of the ratios within the rounds,
//! because the speed of the machine may change from round to round.
//!
//! If a goal is missed, the benchmark prints what was tried to reach it, and counts the system calls of all proxies.
//! It ends with a Markdown table of all goals.
//! The exit status is 1 only if something could not be measured.
#![allow(clippy::print_stdout, clippy::print_stderr)]
#![allow(missing_docs, unreachable_pub)]

mod chart;
mod contest;
mod far;
mod link;
mod load;
mod machine;
mod memory;
mod meter;
mod origins;
mod pairs;
mod parts;
mod peers;
mod process;
#[path = "../programs.rs"]
mod programs;
mod protocols;
mod report;
mod site;
mod tunnel;
mod visitor;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::SystemTime;

use anyhow::{Context as _, bail, ensure};
use contest::Bench;
use machine::Priority;
use origins::Origins;
use peers::{Kind, Setup};
use report::Report;
use rustix::thread::{CpuSet, sched_setaffinity};

/// Duration of a traced load. It is long, so that opening the connections hardly counts.
const TRACE_SECONDS: u64 = 5;
/// The words that select all rows whose names begin with them.
const GROUPS: [&str; 3] = ["site", "tunnel", "far"];
static PEERS: [Kind; 5] = [Kind::Haproxy, Kind::Nginx, Kind::NginxCurrent, Kind::Envoy, Kind::Caddy];

pub struct Options {
    rows: Vec<String>,
    rounds: usize,
    seconds: u64,
    peers: Vec<String>,
    scrimps: Vec<Kind>,
    traces: bool,
    chart: Option<PathBuf>,
}

/// A measurement, which prints a table.
pub struct Row {
    name: &'static str,
    title: &'static str,
    run: fn(&mut Bench) -> anyhow::Result<()>,
}

impl Row {
    fn is_selected_by(&self, word: &str) -> bool {
        let is_in_group = self.name.split_once('-').is_some_and(|(group, _)| group == word);
        self.name == word || (GROUPS.contains(&word) && is_in_group)
    }
}

const ROWS: &[Row] = &[
    Row { name: "site-page", title: "TLS, HTTP/2, page of 20 KB, 64 at once", run: Bench::site_page },
    Row { name: "site-single", title: "TLS, HTTP/2, 64 B, one request at a time", run: Bench::site_single },
    Row { name: "site-http1", title: "TLS, HTTP/1.1, page of 20 KB, 32 at once", run: Bench::site_http1 },
    Row { name: "site-image", title: "TLS, HTTP/2, image of 1 MB, 16 at once", run: Bench::site_image },
    Row { name: "site-visitor", title: "TLS, HTTP/2, new visitor: handshake and a page", run: Bench::site_visitor },
    Row { name: "site-all", title: "The page with log, rules, rate limit, two workers", run: Bench::site_all },
    Row { name: "http", title: "HTTP/1.1, keep-alive, 64 B, 64 connections", run: Bench::http },
    Row {
        name: "layer7",
        title: "HTTP/1.1, compared with our own TCP round trip: the cost of layer 7",
        run: Bench::layer7,
    },
    Row { name: "tcp", title: "TCP round trip: the same requests", run: Bench::tcp },
    Row { name: "connect", title: "TCP: connect, request, close", run: Bench::connect },
    Row { name: "tcp-bulk", title: "TCP, bodies of 64 MiB", run: Bench::tcp_bulk },
    Row { name: "http-bulk", title: "HTTP/1.1, bodies of 64 MiB", run: Bench::http_bulk },
    Row { name: "handshake", title: "TLS 1.3, full handshake, one request", run: Bench::full_handshakes },
    Row { name: "resume", title: "TLS 1.3, resumed handshake, one request", run: Bench::resumed_handshakes },
    Row {
        name: "reload",
        title: "TLS 1.3, 1,000 full handshakes a second, without and with reloads",
        run: Bench::reload,
    },
    Row { name: "https", title: "HTTPS, keep-alive, 64 B, 64 connections", run: Bench::https },
    Row { name: "http2", title: "HTTP/2 in, HTTP/1.1 out, 16 connections of 8 streams", run: Bench::http2 },
    Row { name: "latency", title: "HTTP/1.1 at half of HAProxy's maximum rate", run: Bench::latency },
    Row { name: "memory", title: "Memory: idle, 7,000 idle clients, storms of 10,000", run: Bench::memory },
    Row { name: "log", title: "HTTP/1.1 with a log of all requests, and counting their times", run: Bench::log },
    Row { name: "pick", title: "Picking one of 3 and of 10,000 backends", run: Bench::pick },
    Row { name: "render", title: "nginx's configuration for 10,000 backends", run: Bench::render },
    Row { name: "udp", title: "UDP: 64 B and an answer, 64 flows", run: Bench::udp },
    Row { name: "tunnel-page", title: "Both machines, page of 20 KB, 64 at once", run: Bench::tunnel_page },
    Row { name: "tunnel-single", title: "The page, one request at a time", run: Bench::tunnel_single },
    Row { name: "tunnel-small", title: "Both machines, 64 B, one request at a time", run: Bench::tunnel_small },
    Row { name: "tunnel-image", title: "Both machines, image of 1 MB, 16 at once", run: Bench::tunnel_image },
    Row { name: "tunnel-close", title: "The page, from a program that closes connections", run: Bench::tunnel_close },
    Row { name: "tunnel-file", title: "The page, from `files`", run: Bench::tunnel_file },
    Row { name: "tunnel-large", title: "The image, from `files`", run: Bench::tunnel_large_file },
    Row { name: "far-idle", title: "40 ms, page after one view and 70 idle seconds", run: Bench::far_idle },
    Row { name: "far-second", title: "40 ms, second view of a page after 3 s", run: Bench::far_second },
    Row { name: "far-steady", title: "40 ms, five pages a second", run: Bench::far_steady },
    Row { name: "far-burst", title: "40 ms, burst of 200 requests, repeated after 1 s", run: Bench::far_burst },
    Row { name: "far-memory", title: "Memory for 32 kept connections to each of ten backends", run: Bench::far_memory },
];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // `cargo test --all-targets` starts this program too, without `--bench`.
    if !arguments.iter().any(|argument| argument == "--bench")
        && (arguments.is_empty() || arguments.iter().any(|argument| argument == "--test"))
    {
        println!("skipped: run it with `cargo bench --bench proxy`");
        return ExitCode::SUCCESS;
    }
    if arguments.iter().any(|argument| argument == "--list") {
        ROWS.iter().for_each(|row| println!("{:14} {}", row.name, row.title));
        return ExitCode::SUCCESS;
    }
    let options = match options(arguments) {
        Ok(options) => options,
        Err(problem) => {
            eprintln!("{problem}");
            return ExitCode::from(2);
        }
    };
    match run(options) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(problem) => {
            eprintln!("cannot measure: {problem:#}");
            ExitCode::FAILURE
        }
    }
}

fn options(arguments: Vec<String>) -> Result<Options, String> {
    let (mut rounds, mut seconds) = (9, 1);
    let (mut rows, mut scrimps, mut peers, mut traces) = (Vec::new(), Vec::new(), None, false);
    let mut chart = None;
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| format!("{argument} needs a value"));
        let number = |value: String| {
            value
                .parse::<u64>()
                .ok()
                .filter(|n| (1..1000).contains(n))
                .ok_or("--rounds and --seconds need a number from 1 to 999")
        };
        match argument.as_str() {
            "--rounds" => rounds = number(value()?)? as usize,
            "--seconds" => seconds = number(value()?)?,
            "--quick" => rounds = 3,
            "--strace" => (traces, seconds) = (true, TRACE_SECONDS),
            "--peers" => peers = Some(value()?.split(',').map(str::to_owned).collect()),
            "--scrimp" => {
                let value = value()?;
                let (name, path) = value.split_once('=').unwrap_or(("scrimp", &value));
                scrimps.push(Kind::Scrimp { name: name.to_owned(), program: path.into() });
            }
            "--chart" => chart = Some(value()?.into()),
            "--bench" => {}
            other if other.starts_with('-') => return Err(format!("unknown option {other}")),
            row if ROWS.iter().any(|known| known.is_selected_by(row)) => rows.push(row.to_owned()),
            other => return Err(format!("unknown row {other}: --list shows all")),
        }
    }
    let peers: Vec<String> = peers.unwrap_or_else(|| PEERS.iter().map(|kind| kind.name().to_owned()).collect());
    if let Some(unknown) = peers.iter().find(|name| *name != "none" && PEERS.iter().all(|kind| kind.name() != *name)) {
        return Err(format!("unknown peer {unknown}: use {} or none", PEERS.each_ref().map(Kind::name).join(", ")));
    }
    Ok(Options { rows, rounds, seconds, peers, scrimps, traces, chart })
}

/// Runs the rows and prints their results. Returns whether everything could be measured.
fn run(mut options: Options) -> anyhow::Result<bool> {
    for program in ["nginx", "wrk", "h2load", "setpriv", "taskset", "openssl"] {
        programs::find(program).map_err(anyhow::Error::msg)?;
    }
    if options.scrimps.is_empty() {
        options.scrimps.push(Kind::Scrimp { name: "scrimp".to_owned(), program: static_program()? });
    }
    let date = humantime::format_rfc3339(SystemTime::now()).to_string()[..10].to_owned();
    // Count the cores before this thread is bound to one.
    let mut report = Report { date, machine: machine::describe(), ..Report::default() };
    report.samples = format!("medians of {} rounds of {} s", options.rounds, options.seconds);
    let descriptors = machine::raise_descriptors();
    let cores = machine::cores()?;
    // New threads and processes inherit the core from this thread.
    let mut own = CpuSet::new();
    own.set(cores.load);
    sched_setaffinity(None, &own)?;
    let priority = Priority::take();
    println!("machine:  {}", report.machine);
    println!("priority: {}", if priority.is_some() { "high (nice -10)" } else { "normal (high needs root)" });
    println!("cores:    {} for the proxies, {} for load and origins", cores.proxy, cores.load);
    println!("samples:  {}, the proxies in turns\n", report.samples);
    let mut kinds = Vec::new();
    let peers = PEERS.iter().filter(|kind| options.peers.iter().any(|name| name == kind.name()));
    for kind in options.scrimps.iter().chain(peers) {
        match kind.program().and_then(|program| Ok((kind.version(&program)?, program))) {
            Ok((version, program)) => {
                println!("{:14} {version}, {}", kind.name(), program.display());
                if program.iter().any(|part| part == "debug") {
                    println!("NOTE: this is a debug build, whose results mean nothing");
                }
                report.versions.push((kind.name().to_owned(), version));
                kinds.push(kind.clone());
            }
            Err(problem) if kind.is_scrimp() => bail!(problem),
            Err(problem) => println!("{:14} left out: {problem:#}", kind.name()),
        }
    }
    if cfg!(debug_assertions) {
        println!("NOTE: the benchmark is a debug build. Its own clients are slow, and it does not judge its own code.");
    }
    let directory = tempfile::tempdir()?;
    let certificate = peers::certificate(directory.path())?;
    let origins = Origins::start(directory.path())?;
    let setup = Setup { directory: directory.path().to_owned(), cores, descriptors, certificate, origins };
    let mut bench = Bench { running: BTreeMap::new(), setup, kinds, options, row: &ROWS[0], report };
    for row in ROWS {
        if !bench.options.rows.is_empty() && !bench.options.rows.iter().any(|word| row.is_selected_by(word)) {
            continue;
        }
        println!("\n{}: {}", row.name, row.title);
        bench.row = row;
        if let Err(problem) = (row.run)(&mut bench) {
            bench.fail(&problem);
        }
    }
    println!("\n{}", bench.report.markdown());
    if let Some(file) = &bench.options.chart {
        fs::write(file, chart::svg(&bench.report)).with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(bench.report.failures.is_empty())
}

/// Compiles the static program for this machine as a release does, and returns its path.
fn static_program() -> anyhow::Result<PathBuf> {
    println!("compiling the static program; --scrimp PATH measures another one");
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/packages/build"));
    // Remove the variables that `cargo bench` has set. Otherwise, build scripts that watch them would run again.
    for (name, _) in
        std::env::vars().filter(|(name, _)| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
    {
        command.env_remove(name);
    }
    command.arg("--program").stdin(Stdio::inherit()).stderr(Stdio::inherit());
    let output = command.output().context("cannot run deploy/packages/build")?;
    ensure!(output.status.success(), "deploy/packages/build has failed: see above, or use --scrimp PATH");
    Ok(String::from_utf8(output.stdout)?.trim_end().into())
}
