//! The provider `exec:PROGRAM`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use scrimp_provider::dns::{Dns, DnsProvider, RecordSet};
use scrimp_provider::{ErrorKind, Program};
use support::knot::{Knot, ZONE};
use support::{eventually_async, require};
use tempfile::TempDir;

use super::{MARK, a, assert_error, assert_round_trips, assert_write_check_keeps_marks, client, host, values};

/// Returns a DNS client that runs `text` as a shell script, and the directory of the script.
fn script(text: &str) -> (Dns, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("dns");
    fs::write(&path, format!("#!/bin/sh\ncd \"${{0%/*}}\"\n{text}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
    (client(DnsProvider::Program(Program(path))), directory)
}

#[tokio::test]
#[ignore = "needs knot"]
async fn values_are_added_listed_and_removed() {
    let knot = Knot::start();
    let dns = client(DnsProvider::Program(Program(knot.program())));
    assert_round_trips(&dns, &[ZONE], |set| knot.records(&set.name(), set.record_type())).await;
    assert_write_check_keeps_marks(&dns, |set| knot.records(&set.name(), set.record_type())).await;
    let calls = knot.program_calls();
    for call in
        ["list example.com A", "add example.com A 192.0.2.1 77", "remove _scrimp.example.com TXT shop 192.0.2.1"]
    {
        assert!(calls.iter().any(|made| made == call), "{call}: {calls:?}");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn values_are_read_in_any_spelling() {
    let (dns, _directory) = script(r#"printf ' 2001:DB8:0::1\r\n\n2001:db8::1'"#);
    assert_eq!(dns.list(&RecordSet::Aaaa(host(ZONE))).await, Ok(values(&["2001:db8::1"])));
    let (dns, _directory) = script(r#"printf '%s\n' 'shop 192.0.2.1' '"a " "\"b"'"#);
    assert_eq!(dns.list(&RecordSet::Marks(host(ZONE))).await, Ok(values(&[MARK, "a \"b"])));
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn failed_or_garbled_list_is_no_set() {
    for (text, expected) in [
        ("set -x; echo 192.0.2.1; : 'Bearer hunter2'; exit 3", "/dns list example.com A` failed (exit status: 3)"),
        ("head -c 1000000 /dev/zero | tr '\\0' x >&2; exit 1", "failed (exit status: 1)"),
        ("echo 192.0.2.1; kill -9 $$", "failed (signal: 9"),
        ("echo 192.0.2.1; echo hunter2", "A` has printed a line that is not an address"),
        ("yes 192.0.2.1 | head -n 100000", "printed more than 65536 bytes"),
    ] {
        let (dns, _directory) = script(text);
        let error = dns.list(&a(ZONE)).await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, expected, "hunter2");
        assert!(error.message.len() < 400, "{error}");
    }
    let (dns, _directory) = script("echo hunter2; echo hunter2 >&2; exit 1");
    let error = dns.add(&RecordSet::Marks(host(ZONE)), MARK).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, " add _scrimp.example.com TXT 'shop 192.0.2.1' 77` failed", "hunter2");
    let error = client(DnsProvider::Program(Program("/nonexistent".into()))).list(&a(ZONE)).await.unwrap_err();
    assert_error(&error, ErrorKind::Refused, "/nonexistent cannot be started", "hunter2");
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn program_gets_no_variable_of_scrimp() {
    // This test needs the environment variable `SCRIMP_TEST_SANDBOX`, which the sandbox sets.
    require::sandbox();
    let (dns, _directory) = script("env | cut -d = -f 1");
    let names = dns.list(&RecordSet::Marks(host(ZONE))).await.unwrap();
    assert!(names.contains("PATH") && !names.iter().any(|name| name.starts_with("SCRIMP_")), "{names:?}");
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn hanging_or_abandoned_program_is_killed_with_its_children() {
    for is_abandoned in [false, true] {
        let (dns, directory) = script("sleep 600 & echo $! >child; wait");
        let call = tokio::spawn(async move { dns.list(&a(ZONE)).await });
        let child = || fs::read_to_string(directory.path().join("child")).unwrap_or_default();
        eventually_async("the program has a child", async || child().ends_with('\n')).await;
        if is_abandoned {
            call.abort();
        } else {
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(31)).await;
            tokio::time::resume();
            assert_error(&call.await.unwrap().unwrap_err(), ErrorKind::Unavailable, "within 30s", "hunter2");
        }
        // A process that has exited has an empty command line, even before it is reaped.
        let command_line = format!("/proc/{}/cmdline", child().trim());
        eventually_async("the child has ended", async || fs::read(&command_line).unwrap_or_default().is_empty()).await;
    }
}
