//! Tests of `scrimp demo`, the first command in the README.
//!
//! `tests/run` sets `SCRIMP_TEST_RELEASE` to the path of a release build. Only with such a build are the times and the
//! memory checked that the project promises.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;

/// Promised time from the start to the first answered request.
const FIRST_REQUEST_MS_MAX: u64 = 1000;
/// Promised resident memory (RSS) of an idle balancer. About nine tenths of it are pages of the program file, which the
/// kernel maps in blocks of 64 KiB and keeps in the page cache anyway.
const BALANCER_BYTES_MAX: u64 = 15 << 20;
/// Promised resident memory of an idle backend.
const BACKEND_BYTES_MAX: u64 = 14 << 20;

/// Returns the program to test, and whether it is a release build.
fn program() -> (PathBuf, bool) {
    match std::env::var_os("SCRIMP_TEST_RELEASE") {
        Some(path) => (path.into(), true),
        None => (env!("CARGO_BIN_EXE_scrimp").into(), false),
    }
}

#[test]
fn demo_replaces_a_killed_backend_without_failed_requests() {
    let (program, is_release) = program();
    let output = Command::new(&program)
        .args(["demo", "--for", "20s", "--json"])
        .env("AWS_EC2_METADATA_DISABLED", "true")
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|error| panic!("{}: {error}", program.display()));
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{text}\n{errors}", output.status);
    let result: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(result["ok"], true);
    assert_eq!(result["failed"], 0);
    assert!(result["requests"].as_u64().unwrap() > 500, "the demo sent too few requests to prove anything");
    let killed = result["killed"].as_str().unwrap();
    let replacement = result["replacement"].as_str().unwrap();
    assert_ne!(killed, replacement);
    let answered_by = |backend: &str| result["by_backend"][backend].as_u64().unwrap();
    assert!(answered_by(killed) > 0 && answered_by(replacement) > 0);
    if is_release {
        let first = result["first_request_ms"].as_u64().unwrap();
        assert!(first <= FIRST_REQUEST_MS_MAX, "the first request was answered after {first} ms");
        let memory = |role: &str| result["idle_memory_bytes"][role].as_u64().unwrap();
        assert!((1..=BALANCER_BYTES_MAX).contains(&memory("balancer")), "balancer: {} bytes", memory("balancer"));
        assert!((1..=BACKEND_BYTES_MAX).contains(&memory("backend")), "backend: {} bytes", memory("backend"));
    }
}

#[test]
fn interrupted_demo_removes_its_folder() {
    let folder = tempfile::tempdir().unwrap();
    let mut child = Command::new(env!("CARGO_BIN_EXE_scrimp"))
        .args(["demo", "--for", "600s"])
        .env("TMPDIR", folder.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(child.stdout.take().unwrap()));
    let seen = lines.by_ref().map_while(Result::ok).any(|line| line.contains("all 3 backends serve"));
    assert!(seen, "the demo ended before all backends served");
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    let pid = rustix::process::Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert!(!child.wait().unwrap().success(), "an interrupted demo must not report success");
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0, "the demo has not removed its folder");
}
