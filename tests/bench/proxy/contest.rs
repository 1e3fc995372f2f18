//! Puts a load on all proxies in turns, and compares the results with the goals.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::load::Outcome;
use crate::meter::Tree;
use crate::peers::{Kind, Listener, Peer, Profile, Setup};
use crate::protocols::TRIED;
use crate::report::{Comparison, Report, Verdict, number};
use crate::{Options, Row};

/// As [`Goal::against`]: the best of the other proxies in this run.
pub const BEST_PEER: &str = "best peer";

/// The unit of a row's values. Less is better, except for `Bytes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// CPU time for one unit of work with this name, in µs.
    Time(&'static str),
    /// GB per second of CPU time.
    Bytes,
    /// 99th percentile of the latency in µs.
    P99,
    /// Median time that a visitor waits, in ms.
    Wait,
}

impl Unit {
    pub fn title(self) -> String {
        match self {
            Self::Time(one) => format!("µs/{one}"),
            Self::Bytes => "GB/CPU s".to_owned(),
            Self::P99 => "p99 µs".to_owned(),
            Self::Wait => "ms".to_owned(),
        }
    }

    pub fn value(self, sample: &Sample) -> f64 {
        let spent = sample.spent.as_secs_f64();
        match self {
            Self::Time(_) => spent * 1e6 / sample.outcome.units as f64,
            Self::Bytes => sample.outcome.bytes as f64 / 1e9 / spent,
            Self::P99 => sample.outcome.p99.map_or(f64::NAN, |p99| p99.as_secs_f64() * 1e6),
            Self::Wait => micros(sample.outcome.p50) / 1e3,
        }
    }
}

/// The limit for our value divided by that of another entrant: the maximum, or the minimum for [`Unit::Bytes`].
pub struct Goal {
    pub against: &'static str,
    /// Infinite if the ratio is only reported.
    pub limit: f64,
}

/// A proxy and the load for it.
pub struct Entrant<'a> {
    pub name: String,
    /// `None`: the load goes directly to an origin.
    pub peer: Option<&'a Peer>,
    pub run: Box<dyn Fn() -> anyhow::Result<Outcome> + 'a>,
}

pub struct Sample {
    outcome: Outcome,
    spent: Duration,
    kernel_share: f64,
    memory_bytes: u64,
}

impl Sample {
    /// Runs a load, and measures the processes of the entrant with this name meanwhile.
    pub fn take(name: &str, tree: &Tree, run: impl FnOnce() -> anyhow::Result<Outcome>) -> anyhow::Result<Self> {
        let before = tree.spent();
        let outcome = run().with_context(|| name.to_owned())?;
        let after = tree.spent();
        let (spent, kernel_share) = (after.since(&before), after.kernel_share_since(&before));
        Ok(Self { outcome, spent, kernel_share, memory_bytes: tree.memory_bytes() })
    }
}

/// A sample for which no process was measured.
impl From<Outcome> for Sample {
    fn from(outcome: Outcome) -> Self {
        Self { outcome, spent: Duration::ZERO, kernel_share: f64::NAN, memory_bytes: 0 }
    }
}

impl Entrant<'_> {
    pub fn sample(&self) -> anyhow::Result<Sample> {
        let tree = self.peer.map_or_default(|peer| peer.tree.clone());
        Sample::take(&self.name, &tree, &self.run)
    }
}

/// The results of a row.
#[derive(Default)]
pub struct Results {
    pub verdicts: Vec<Verdict>,
    /// The name and the median value of each entrant.
    pub values: Vec<(String, f64)>,
}

/// The quartiles of our value divided by that of another entrant, over all rounds.
struct Ratio {
    low: f64,
    median: f64,
    high: f64,
}

impl Ratio {
    /// Compares the samples of two entrants round by round.
    fn between(unit: Unit, ours: &[Sample], theirs: &[Sample]) -> Self {
        let pairs = ours.iter().zip(theirs);
        let mut ratios: Vec<f64> = pairs.map(|(ours, theirs)| unit.value(ours) / unit.value(theirs)).collect();
        ratios.sort_by(f64::total_cmp);

        let [low, high] = [0.25, 0.75].map(|share| ratios[((ratios.len() - 1) as f64 * share).round() as usize]);
        Self { low, median: median(ratios), high }
    }
}

/// The summary of the samples of a row.
#[derive(Default)]
pub struct Summary<'a> {
    /// The name and the median value of each entrant.
    values: Vec<(String, f64)>,
    /// Our ratio to each other entrant, by its name.
    ratios: BTreeMap<&'a str, Ratio>,
}

impl Summary<'_> {
    /// Returns the median value of an entrant, or NaN if it was not measured.
    fn value_of(&self, name: &str) -> f64 {
        self.values.iter().find(|(entrant, _)| entrant == name).map_or(f64::NAN, |(_, value)| *value)
    }

    /// Returns our median ratio to an entrant, or NaN if there is none.
    fn ratio_to(&self, name: &str) -> f64 {
        self.ratios.get(name).map_or(f64::NAN, |ratio| ratio.median)
    }
}

pub struct Bench {
    /// The proxies, started when a row first needs them.
    pub running: BTreeMap<Profile, Vec<Peer>>,
    pub setup: Setup,
    pub kinds: Vec<Kind>,
    pub options: Options,
    /// The row that is being measured.
    pub row: &'static Row,
    pub report: Report,
}

impl Bench {
    /// Reports that something in the current row could not be measured.
    pub fn fail(&mut self, problem: &anyhow::Error) {
        println!("  could not be measured: {problem:#}");
        self.report.failures.push(format!("{}: {problem:#}", self.row.name));
    }

    /// Starts the proxies with this profile, if they do not run yet. Fails if the first scrimp does not run.
    pub fn start(&mut self, profile: Profile) -> anyhow::Result<()> {
        if !self.running.contains_key(&profile) {
            let mut peers = Vec::new();
            for kind in self.kinds.clone().iter().filter(|kind| kind.supports(profile)) {
                match kind.start(&self.setup, profile) {
                    Ok(peer) => peers.push(peer),
                    Err(problem) => self.fail(&problem),
                }
            }
            self.running.insert(profile, peers);
        }
        let ours = self.options.scrimps[0].name();
        ensure!(self.running[&profile].iter().any(|peer| peer.name == ours), "{ours} does not run");
        Ok(())
    }

    /// Puts the same load on every proxy that has this profile and this kind of listener.
    pub fn compete(
        &mut self,
        profile: Profile,
        listener: Listener,
        unit: Unit,
        goals: &[Goal],
        run: impl Fn(SocketAddr, u64) -> anyhow::Result<Outcome>,
    ) -> anyhow::Result<()> {
        self.start(profile)?;
        let (seconds, run) = (self.options.seconds, &run);
        let entrants = self.running[&profile].iter().filter_map(|peer| {
            let address = peer.listener(listener)?;
            Some(Entrant { name: peer.name.clone(), peer: Some(peer), run: Box::new(move || run(address, seconds)) })
        });
        let results = self.in_turns(unit, goals, &entrants.collect::<Vec<_>>())?;
        self.record(unit, results);
        Ok(())
    }

    /// Adds the results of the current row to the table and to the chart.
    pub fn record(&mut self, unit: Unit, results: Results) {
        self.report.verdicts.extend(results.verdicts);
        self.report.comparisons.push(Comparison { title: self.row.title, unit, values: results.values });
    }

    /// Adds a figure of the current row to the table, with its upper limit.
    pub fn judge(&mut self, work: &str, value: f64, limit: f64, unit: &str) {
        self.report.verdicts.push(Verdict {
            row: self.row.name,
            work: work.to_owned(),
            ours: format!("{} {unit}", number(value)),
            other: String::new(),
            ratio: String::new(),
            goal: format!("≤ {limit} {unit}"),
            is_met: Some(value <= limit),
        });
    }

    /// Measures all entrants in turns, prints a table, and compares the results with the goals.
    pub fn in_turns(&self, unit: Unit, goals: &[Goal], entrants: &[Entrant<'_>]) -> anyhow::Result<Results> {
        if self.options.traces {
            return trace(entrants).map(|()| Results::default());
        }

        let samples = self.measure(entrants, Entrant::sample)?;
        let names: Vec<&str> = entrants.iter().map(|entrant| entrant.name.as_str()).collect();
        let summary = self.summarize(unit, &names, &samples);

        let verdicts: Vec<Verdict> = goals.iter().map(|goal| self.verdict(unit, goal, &summary)).collect();
        for verdict in &verdicts {
            println!("  {verdict}");
        }
        if verdicts.iter().any(|verdict| verdict.is_met == Some(false)) {
            self.explain_missed_goal(unit, entrants, &summary);
        }

        Ok(Results { verdicts, values: summary.values })
    }

    /// Returns the samples of each entrant, one per round. Each round begins with another entrant.
    pub fn measure<T>(
        &self,
        entrants: &[T],
        sample: impl Fn(&T) -> anyhow::Result<Sample>,
    ) -> anyhow::Result<Vec<Vec<Sample>>> {
        // Warm up: the first load is slower.
        for entrant in entrants {
            sample(entrant)?;
        }

        let mut samples: Vec<Vec<Sample>> = entrants.iter().map(|_| Vec::new()).collect();
        for round in 0..self.options.rounds {
            for turn in 0..entrants.len() {
                let at = (round + turn) % entrants.len();
                samples[at].push(sample(&entrants[at])?);
            }
        }
        Ok(samples)
    }

    /// Computes the medians and ratios from the samples of each entrant, and prints them as a table.
    pub fn summarize<'a>(&self, unit: Unit, names: &[&'a str], samples: &[Vec<Sample>]) -> Summary<'a> {
        let ours = self.options.scrimps[0].name();
        let our_samples = names.iter().position(|name| *name == ours).map(|at| &samples[at]);

        println!(
            "  {:14} {:>14} {:>22} {:>9} {:>10} {:>8} {:>8} {:>8}",
            "",
            unit.title(),
            "ours ÷ it (middle half)",
            "kernel, %",
            if unit == Unit::Bytes { "MB/s" } else { "/s" },
            "p50 µs",
            "p99 µs",
            "MB"
        );

        let mut summary = Summary::default();
        for (&name, samples) in names.iter().zip(samples) {
            let mut ratio_text = String::new();
            if let Some(our_samples) = our_samples
                && name != ours
            {
                let ratio = Ratio::between(unit, our_samples, samples);
                ratio_text = format!("{:.2} ({:.2} to {:.2})", ratio.median, ratio.low, ratio.high);
                summary.ratios.insert(name, ratio);
            }

            let median_of = |value: &dyn Fn(&Sample) -> f64| median(samples.iter().map(value).collect());
            let value = median_of(&|sample| unit.value(sample));
            summary.values.push((name.to_owned(), value));

            let per_second = median_of(&|sample| {
                let count =
                    if unit == Unit::Bytes { sample.outcome.bytes as f64 / 1e6 } else { sample.outcome.units as f64 };
                count / sample.outcome.took.as_secs_f64()
            });
            println!(
                "  {name:14} {:>14} {ratio_text:>22} {:>9} {per_second:>10.0} {:>8} {:>8} {:>8}",
                number(value),
                number(median_of(&|sample| sample.kernel_share * 100.0)),
                number(median_of(&|sample| micros(sample.outcome.p50))),
                number(median_of(&|sample| micros(sample.outcome.p99))),
                number(median_of(&|sample| sample.memory_bytes as f64 / 1e6)),
            );
        }
        summary
    }

    /// Returns the name of the other proxy against which our ratio is worst, or `None` if there is no ratio to any.
    fn best_peer(&self, unit: Unit, summary: &Summary<'_>) -> Option<&str> {
        let badness = |name: &str| if unit == Unit::Bytes { -summary.ratio_to(name) } else { summary.ratio_to(name) };
        let peers = self.kinds.iter().filter(|kind| !kind.is_scrimp()).map(Kind::name);
        peers.filter(|name| summary.ratios.contains_key(name)).max_by(|a, b| badness(a).total_cmp(&badness(b)))
    }

    /// Compares the results of the current row with one goal.
    pub fn verdict(&self, unit: Unit, goal: &Goal, summary: &Summary<'_>) -> Verdict {
        let ours = self.options.scrimps[0].name();
        let against = match goal.against {
            BEST_PEER => self.best_peer(unit, summary).unwrap_or(BEST_PEER).to_owned(),
            name => name.replace("scrimp", ours),
        };

        let ratio = summary.ratio_to(&against);
        let is_met = if unit == Unit::Bytes { ratio >= goal.limit } else { ratio <= goal.limit };

        let sign = if unit == Unit::Bytes { "≥" } else { "≤" };
        let spread =
            summary.ratios.get(against.as_str()).map(|Ratio { low, high, .. }| format!(" ({low:.2} to {high:.2})"));
        let whose = if goal.against == BEST_PEER { BEST_PEER } else { &against };
        Verdict {
            row: self.row.name,
            work: self.row.title.to_owned(),
            ours: format!("{} {}", number(summary.value_of(ours)), unit.title()),
            other: format!("{against}: {}", number(summary.value_of(&against))),
            ratio: number(ratio) + &spread.unwrap_or_default(),
            goal: if goal.limit.is_finite() {
                format!("{sign} {:.2} × {whose}", goal.limit)
            } else {
                "none".to_owned()
            },
            is_met: (goal.limit.is_finite() && !ratio.is_nan()).then_some(is_met),
        }
    }

    /// Prints what helps to understand a missed goal: whether scrimp is worse than nginx, the known analysis of the
    /// current row, and the system calls of each entrant.
    fn explain_missed_goal(&self, unit: Unit, entrants: &[Entrant<'_>], summary: &Summary<'_>) {
        let row = self.row.name;
        if let Some(ratio) = summary.ratios.get("nginx") {
            let is_worse = if unit == Unit::Bytes { ratio.median < 1.0 } else { ratio.median > 1.0 };
            let may_be_equal = if unit == Unit::Bytes { ratio.high >= 1.0 } else { ratio.low <= 1.0 };
            let verdict = match (is_worse, may_be_equal) {
                (false, _) => "no worse",
                (true, true) => "not clearly worse: the middle half of the ratios includes 1.00",
                (true, false) => "worse",
            };
            println!("  {row} compared with nginx: {:.2}, {verdict}", ratio.median);
        }

        if let Some((_, tried)) = TRIED.iter().find(|(name, _)| *name == row) {
            println!("  analysis: {tried}");
        }

        if unit != Unit::P99
            && let Err(problem) = trace(entrants)
        {
            println!("  the system calls could not be counted: {problem:#}");
        }
    }
}

/// Prints the system calls that each entrant makes for one unit of work, counted by strace.
fn trace(entrants: &[Entrant<'_>]) -> anyhow::Result<()> {
    for entrant in entrants {
        let Some(worker) = entrant.peer.and_then(|peer| peer.tree.worker()) else { continue };
        entrant.sample()?;
        let file = tempfile::NamedTempFile::new()?;
        let mut tracer = Command::new("strace")
            .args(["-f", "-c", "-U", "name,calls,errors", "-p", &worker.to_string(), "-o"])
            .arg(file.path())
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("cannot start strace (apt-get install strace)")?;
        let is_traced = || {
            let status = fs::read_to_string(format!("/proc/{worker}/status")).unwrap_or_default();
            status.lines().any(|line| line.strip_prefix("TracerPid:").is_some_and(|pid| pid.trim() != "0"))
        };
        let began = Instant::now();
        while !is_traced() {
            ensure!(began.elapsed() < Duration::from_secs(5), "strace did not attach within 5 s");
            thread::sleep(Duration::from_millis(10));
        }
        let sample = entrant.sample();
        kill_process(Pid::from_child(&tracer), Signal::INT)?;
        tracer.wait()?;
        let outcome = sample?.outcome;
        let units = if outcome.units > 0 { outcome.units as f64 } else { outcome.bytes as f64 / 1e6 };
        let each = if outcome.units > 0 { "unit" } else { "MB" };
        let mut calls: Vec<(f64, String)> = Vec::new();
        for line in fs::read_to_string(file.path())?.lines() {
            if let [name, count, errors @ ..] = &line.split_whitespace().collect::<Vec<_>>()[..]
                && let Ok(count) = count.parse::<f64>()
            {
                let failed = errors.first().and_then(|word| word.parse::<f64>().ok()).unwrap_or(0.0) / units;
                let failed = if failed >= 0.005 { format!(" ({failed:.2} failed)") } else { String::new() };
                calls.push((count / units, format!("{name} {:.2}{failed}", count / units)));
            }
        }
        calls.sort_by(|(a, _), (b, _)| b.total_cmp(a));
        let shown: Vec<String> = calls.into_iter().filter(|(count, _)| *count >= 0.005).map(|(_, text)| text).collect();
        println!("  {:14} system calls per {each}: {}", entrant.name, shown.join(", "));
    }
    Ok(())
}

pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        count if count % 2 == 1 => values[count / 2],
        count => f64::midpoint(values[count / 2 - 1], values[count / 2]),
    }
}

pub fn micros(time: Option<Duration>) -> f64 {
    time.map_or(f64::NAN, |time| time.as_secs_f64() * 1e6)
}
