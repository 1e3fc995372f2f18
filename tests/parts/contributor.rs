//! Tests a contributor's first build, and the messages on a machine that lacks a tool.

use std::collections::BTreeSet;
use std::process::Command;

use support::promise::{Figure, Verdict};
use support::repository;

/// Runs a test that needs nginx, with an empty `PATH`. Returns whether it succeeded, and its output.
fn run_without_nginx(options: &[&str]) -> (bool, String) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "generate::requests_reach_exactly_the_present_backends"]).args(options).env("PATH", "");
    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn missing_program_fails_the_test_and_names_the_fix() {
    let (has_passed, output) = run_without_nginx(&["--ignored"]);
    assert!(!has_passed, "{output}");
    let fix = "nginx is not on the PATH. Install it with `tests/install` or `apt-get install nginx";
    assert!(output.contains(fix), "{output}");
}

#[test]
fn skipped_test_is_reported_with_its_reason() {
    let (has_passed, output) = run_without_nginx(&[]);
    assert!(has_passed && output.contains("ignored, needs nginx"), "{output}");
}

#[test]
fn build_for_another_system_stops_with_one_sentence() {
    let directory = tempfile::tempdir().unwrap();
    let script = directory.path().join("build");
    let mut rustc = Command::new("rustc");
    rustc.args(["--edition=2024", "-o"]).arg(&script).arg(repository("src/model/build.rs"));
    assert!(rustc.status().unwrap().success());
    let errors = |system: &str| -> Vec<String> {
        let output = Command::new(&script).env("CARGO_CFG_TARGET_OS", system).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        text.lines().filter_map(|line| line.strip_prefix("cargo::error=")).map(str::to_owned).collect()
    };
    assert_eq!(errors("linux"), [""; 0]);
    assert_eq!(errors("macos"), ["scrimp runs only on Linux: build it in a Linux container or virtual machine."]);
}

#[test]
fn shared_runner_excuses_a_time_but_no_memory_or_count() {
    let rows = [
        ("ms", Verdict::Slow),
        ("× nginx", Verdict::Slow),
        ("% of a core", Verdict::Slow),
        ("KiB", Verdict::Broken),
        ("MB", Verdict::Broken),
        ("", Verdict::Broken),
    ];
    for (unit, on_shared_runner) in rows {
        let figure = |value| Figure { test: String::new(), what: String::new(), value, limit: 1.0, unit: unit.into() };
        assert_eq!(figure(1.0).verdict(true), Verdict::Kept, "{unit}");
        assert_eq!(figure(1.1).verdict(true), on_shared_runner, "{unit}");
        assert_eq!(figure(1.1).verdict(false), Verdict::Broken, "{unit}");
    }
}

/// Returns each crate of a build with its features.
fn crates(options: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--frozen", "--prefix=none", "--format={p} [{f}]"]).args(options).current_dir(repository(""));
    let output = cargo.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().filter(|line| !line.starts_with("scrimp v")).map(|line| line.replace(" (*)", "")).collect()
}

#[test]
#[ignore = "needs the crates of `cargo fetch`"]
fn tests_use_the_build_of_the_demo_and_packages_have_no_test_code() {
    let readme = std::fs::read_to_string(repository("README.md")).unwrap();
    let options = readme.lines().find_map(|line| line.strip_prefix("cargo run ")?.strip_suffix(" -- demo")).unwrap();
    let demo = crates(&options.split(' ').chain(["--edges=no-dev"]).collect::<Vec<_>>());
    let rebuilt = &demo - &crates(&[]);
    assert!(rebuilt.is_empty(), "the tests give these crates more features; add them to `testing`: {rebuilt:#?}");
    let has_test_code =
        |line: &&String| line.contains("testing]") || line.starts_with("tokio ") && line.contains("test-util");
    assert_eq!(crates(&["--edges=no-dev"]).iter().find(has_test_code), None);
}

/// Runs `tests/lint` on a directory with these files. Returns whether it succeeded, and its output.
fn lint(files: &[(&str, &str)]) -> (bool, String) {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    let output = Command::new(repository("tests/lint")).arg(directory.path()).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
#[ignore = "interop: needs the linters"]
fn lint_refuses_a_mistake_in_a_new_script_of_each_language() {
    support::require::tool("javascript-linters");
    let mistakes = [
        ("tests/tools/new", "#!/bin/sh\nrm -r $1/\n"),
        ("tests/e2e/new.sh", "cd $1\n"),
        ("tests/tools/new", "#!/usr/bin/env python3\nprint(undefined)\n"),
        ("tests/tools/new.mjs", "debugger;\n"),
        ("src/admin/page/new.js", "export const length = (text) => text.length;\n"),
    ];
    for (name, text) in mistakes {
        let (has_passed, output) = lint(&[(name, text)]);
        assert!(!has_passed && output.contains(name), "{name}: {output}");
    }

    let typed =
        "import { twice } from './dom.js';\n/** @param {number} one */\nexport const next = (one) => twice(one);\n";
    let (has_passed, output) = lint(&[
        ("deploy/install.sh", "#!/bin/sh\nrm -r $1/\n"),
        ("src/admin/page/dom.js", "export const twice = (one) => 2 * one;\n"),
        ("src/admin/page/new.js", typed),
    ]);
    assert!(has_passed, "{output}");
}
