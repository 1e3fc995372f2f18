//! Tests of `scrimp demo`, the first command in the README.

use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use support::node::scrimp;
use support::{Running, promise, require};

/// Promised time from the start to the first answered request.
const FIRST_REQUEST_MAX: Duration = Duration::from_secs(1);
/// Promised resident memory (RSS) of an idle node. About nine tenths of it are pages of the program file, which the
/// kernel maps in blocks of 64 KiB and keeps in the page cache anyway.
const IDLE_BYTES_MAX: u64 = 24_000_000;

#[test]
#[ignore = "needs namespaces for port 8080"]
fn demo_replaces_a_killed_backend_without_failed_requests() {
    require::sandbox();
    let output = scrimp().args(["demo", "--for", "20s", "--json"]).output().unwrap();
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
    let first = Duration::from_millis(result["first_request_ms"].as_u64().unwrap());
    promise::time("first answered request of the demo", first, FIRST_REQUEST_MAX);
    for role in ["balancer", "backend"] {
        let bytes = result["idle_memory_bytes"][role].as_u64().unwrap();
        assert!(bytes > 0, "the demo has not measured the memory of the {role}");
        promise::at_most(
            &format!("memory of an idle {role}"),
            bytes as f64 / 1024.0,
            IDLE_BYTES_MAX as f64 / 1024.0,
            "KiB",
        );
    }
}

#[test]
#[ignore = "needs namespaces for port 8080"]
fn interrupted_demo_removes_its_folder() {
    require::sandbox();
    let directory = tempfile::tempdir().unwrap();
    let mut demo = scrimp()
        .args(["demo", "--for", "600s"])
        .env("TMPDIR", directory.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map(Running)
        .unwrap();
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(demo.0.stdout.take().unwrap()));
    let seen = lines.by_ref().map_while(Result::ok).any(|line| line.contains("all 3 backends serve"));
    assert!(seen, "the demo ended before all backends served");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    let pid = rustix::process::Pid::from_child(&demo.0);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert!(!demo.0.wait().unwrap().success(), "an interrupted demo must not report success");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "the demo has not removed its directory");
}
