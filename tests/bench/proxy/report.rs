//! The results of a run, and their table.

use std::fmt;

use crate::contest::Unit;

/// Everything that a run has measured.
#[derive(Default)]
pub struct Report {
    /// The day in UTC, such as `2026-12-26`.
    pub date: String,
    pub machine: String,
    /// Describes the rounds.
    pub samples: String,
    /// The name and the version of each proxy. The first is the scrimp to which the goals apply.
    pub versions: Vec<(String, String)>,
    pub verdicts: Vec<Verdict>,
    pub comparisons: Vec<Comparison>,
    pub failures: Vec<String>,
}

/// A figure and its goal: one line of the table.
pub struct Verdict {
    pub row: &'static str,
    pub work: String,
    /// Our value with its unit.
    pub ours: String,
    /// The name and the value of the other proxy. Like `ratio`, it is empty for an absolute goal.
    pub other: String,
    pub ratio: String,
    pub goal: String,
    /// `None` if there is no goal, or nothing to compare with.
    pub is_met: Option<bool>,
}

/// The values of all proxies in one row: one panel of the chart.
pub struct Comparison {
    pub title: &'static str,
    pub unit: Unit,
    pub values: Vec<(String, f64)>,
}

impl Verdict {
    fn result(&self) -> &'static str {
        match self.is_met {
            Some(true) => "met",
            Some(false) => "**missed**",
            None => "–",
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { row, ours, other, ratio, goal, .. } = self;
        write!(out, "{row}: {ours}, {other}, ratio {ratio}, goal {goal}: {}", self.result())
    }
}

impl Report {
    /// Returns one line each for the date, the machine and the versions.
    pub fn circumstances(&self) -> [String; 3] {
        let versions: Vec<String> = self.versions.iter().map(|(name, version)| format!("{name} {version}")).collect();
        [format!("{}, {}", self.date, self.samples), self.machine.clone(), versions.join(", ")]
    }

    /// Returns the circumstances, the table of all goals, and what could not be measured.
    pub fn markdown(&self) -> String {
        let mut text = self.circumstances().map(|line| format!("- {line}\n")).concat();
        text += "\n| row | work | scrimp | compared with | ratio (middle half) | goal | result |\n";
        text += "|---|---|---|---|---|---|---|\n";
        for verdict in &self.verdicts {
            let Verdict { row, work, ours, other, ratio, goal, .. } = verdict;
            text += &format!("| `{row}` | {work} | {ours} | {other} | {ratio} | {goal} | {} |\n", verdict.result());
        }
        for failure in &self.failures {
            text += &format!("\nCould not be measured: {failure}\n");
        }
        text
    }
}

/// Formats a value with about three digits.
pub fn number(value: f64) -> String {
    match value {
        value if value.is_nan() => "–".to_owned(),
        value if value >= 100.0 => format!("{value:.0}"),
        value if value >= 10.0 => format!("{value:.1}"),
        value => format!("{value:.2}"),
    }
}
