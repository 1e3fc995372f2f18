//! Promises: limits on time, memory and CPU use. A test takes the measurement, and `tests/run promises` enforces the
//! limit.
//!
//! Tests share a busy machine and run a debug build, so they enforce only a generous deadline themselves. The benchmark
//! runs the tests that `tests/bench/promises.txt` lists, collects their measurements, and fails if one is above its
//! limit. On a shared machine, it only warns about a time.

use std::io::Write as _;
use std::time::Duration;
use std::{env, fs};

use crate::{PATIENCE, repository};

/// The environment variable with the path of the file in which the benchmark collects measurements.
pub const FIGURES_VARIABLE: &str = "SCRIMP_TEST_FIGURES";

/// The units of memory and of counts. A figure with any other unit depends on the speed of the machine.
const SPEED_INDEPENDENT_UNITS: [&str; 5] = ["bytes", "KiB", "MB", "", "times a day"];

/// Records the duration `took` of `what`, so that the benchmark can enforce `limit`. The test itself fails only if the
/// limit is exceeded by more than [`PATIENCE`].
#[track_caller]
pub fn time(what: &str, took: Duration, limit: Duration) {
    at_most(what, took.as_secs_f64() * 1000.0, limit.as_secs_f64() * 1000.0, "ms");
    assert!(took <= limit + PATIENCE, "{what}: {took:?}, far above the limit of {limit:?}");
}

/// Records the resident memory (RSS) of an idle node, so that the benchmark can enforce the limit of 24 MB.
///
/// About 90 % of that memory is pages of the binary, which the kernel maps in blocks of 64 KiB. Their number depends on
/// the order of the code in the file. So to find the cost of a feature, compare only anonymous memory.
#[track_caller]
pub fn idle_memory(what: &str, kib: f64) {
    at_most(what, kib, 24e6 / 1024.0, "KiB");
}

/// Records the measured `value`, so that the benchmark can enforce that it is at most `limit`. The test itself does not
/// enforce that. `unit` is the unit of both numbers, such as `KiB`.
#[track_caller]
pub fn at_most(what: &str, value: f64, limit: f64, unit: &str) {
    assert!(value.is_finite(), "{what}: {value} is not a measurement");
    assert!(limit > 0.0, "{what}: assert a count that must be zero, so that each run judges it");
    println!("{what}: {value:.2} {unit}; the promise is at most {limit:.2}");

    // Recording a measurement needs the test's name, which only nextest provides. Skip it under other test runners.
    let Ok(test) = env::var("NEXTEST_TEST_NAME") else { return };
    assert!(tests().contains(&test), "the benchmark must judge this promise. Add {test} to tests/bench/promises.txt.");

    if let Some(path) = env::var_os(FIGURES_VARIABLE) {
        let figure = Figure { test, what: what.to_owned(), value, limit, unit: unit.to_owned() };
        let line = serde_json::to_string(&figure).unwrap() + "\n";
        // Append the line in one write, so that the lines of concurrent tests do not mix.
        fs::File::options().append(true).open(path).unwrap().write_all(line.as_bytes()).unwrap();
    }
}

/// Returns the names of the tests whose measurements the benchmark checks against limits, from
/// `tests/bench/promises.txt`.
pub fn tests() -> Vec<String> {
    let list = fs::read_to_string(repository("tests/bench/promises.txt")).unwrap();
    list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect()
}

/// One measurement. The file at [`FIGURES_VARIABLE`] has one per line, as JSON.
#[derive(serde::Serialize, serde::Deserialize)]
pub struct Figure {
    pub test: String,
    pub what: String,
    pub value: f64,
    pub limit: f64,
    pub unit: String,
}

impl Figure {
    /// Compares the figure with its limit. `is_shared` says that other people's jobs can slow down this machine.
    pub fn verdict(&self, is_shared: bool) -> Verdict {
        let depends_on_speed = !SPEED_INDEPENDENT_UNITS.contains(&self.unit.as_str());
        if self.value <= self.limit {
            Verdict::Kept
        } else if is_shared && depends_on_speed {
            Verdict::Slow
        } else {
            Verdict::Broken
        }
    }
}

/// The result of comparing a [`Figure`] with its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Kept,
    /// The figure is above its limit, but a shared machine can be the cause. The benchmark only warns.
    Slow,
    Broken,
}
