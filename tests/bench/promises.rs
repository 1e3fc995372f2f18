//! Checks every promise about time, memory and CPU use, and fails if one is broken.
//!
//! ```text
//! tests/run promises [NAME...]
//! ```
//!
//! It runs the tests in `promises.txt` whose names contain a NAME, at full size. They report figures through
//! `support::promise`. Tests in `tests/e2e` measure the program that the packages install. The others measure a debug build in
//! their own process, which is slower.
//!
//! Six tests run in parallel, and can disturb each other. So a test with a broken promise is measured once more, alone,
//! and that run counts. The report shows both runs. A test that fails is not run again.
//!
//! GitHub's hosted runners share their processors, so a time above its limit is only a warning there.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, ExitCode};

use support::promise::{self, FIGURES_VARIABLE, Figure, Verdict};

fn main() -> ExitCode {
    let mut names: Vec<String> = std::env::args().skip(1).collect();
    if names.extract_if(.., |word| word == "--bench").count() == 0 {
        println!("skipped: run it with `tests/run promises`");
        return ExitCode::SUCCESS;
    }
    let mut open = promise::tests();
    open.retain(|test| names.is_empty() || names.iter().any(|name| test.contains(name)));
    assert!(!open.is_empty(), "no test in tests/bench/promises.txt matches {names:?}");

    let (count, mut has_failed) = (open.len(), false);
    let mut last_figures = BTreeMap::new();
    for (title, threads) in [("side by side", 6), ("alone", 1)] {
        if !open.is_empty() {
            let (have_passed, results) = measure(&open, threads);
            println!("== measured {title}");
            results.iter().for_each(|(test, figures)| print(test, figures));
            let silent: Vec<_> = open.extract_if(.., |test| !results.contains_key(test)).collect();
            silent.iter().for_each(|test| println!("{test}\n    FAILED: it has measured nothing"));
            has_failed |= !have_passed || !silent.is_empty();
            open.retain(|test| results[test].iter().any(|figure| verdict(figure) != Verdict::Kept));
            last_figures.extend(results);
        }
    }

    let figures: Vec<&Figure> = last_figures.values().flatten().collect();
    for figure in figures.iter().filter(|figure| verdict(figure) == Verdict::Slow) {
        let Figure { test, what, value, limit, unit } = figure;
        println!("::warning::{test}: {what}: {value:.2} {unit} on a shared runner; the promise is at most {limit:.2}");
    }
    let is_broken = figures.iter().any(|figure| verdict(figure) == Verdict::Broken);

    println!("promises: {} of {count} tests have a figure above its limit", open.len());
    if has_failed {
        println!("promises: a test has failed, so its figures mean nothing");
    }
    if is_broken || has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn verdict(figure: &Figure) -> Verdict {
    let is_shared = std::env::var("RUNNER_ENVIRONMENT").is_ok_and(|runner| runner == "github-hosted");
    figure.verdict(is_shared)
}

/// Runs `tests`. Returns whether all have passed, and the figures of each one that has reported any.
fn measure(tests: &[String], threads: usize) -> (bool, BTreeMap<String, Vec<Figure>>) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(support::repository("tests/run"));
    command.args(["--profile", "long", "--test-threads", &threads.to_string(), "--", "--exact"]).args(tests);
    // Cargo's variables for this benchmark would make the inner Cargo rebuild dependencies.
    for (name, _) in
        std::env::vars().filter(|(name, _)| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
    {
        command.env_remove(name);
    }
    command
        .env(FIGURES_VARIABLE, file.path())
        .env("SCRIMP_TEST_FULL", "1")
        .env("SCRIMP_TEST_PROGRAM", support::program());
    let have_passed = command.status().unwrap().success();

    let mut figures = BTreeMap::<_, Vec<_>>::new();
    for line in fs::read_to_string(file.path()).unwrap().lines() {
        let figure: Figure = serde_json::from_str(line).unwrap();
        figures.entry(figure.test.clone()).or_default().push(figure);
    }
    (have_passed, figures)
}

/// Prints the worst figure of each promise that a test has made.
fn print(test: &str, figures: &[Figure]) {
    let mut sorted: Vec<&Figure> = figures.iter().collect();
    sorted.sort_by(|a, b| a.what.cmp(&b.what).then((b.value - b.limit).total_cmp(&(a.value - a.limit))));
    sorted.dedup_by_key(|figure| &figure.what);
    println!("{test}");
    for figure @ Figure { what, value, limit, unit, .. } in sorted {
        let verdict = match verdict(figure) {
            Verdict::Kept => "ok",
            Verdict::Slow => "slow",
            Verdict::Broken => "BROKEN",
        };
        println!("    {verdict:<6} {value:>10.2} of {limit:>10.2} {unit:<5} {what}");
    }
}
