//! The manual's `exec:` program, `deploy/examples/dns-lexicon`, with the real lexicon and PowerDNS.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use scrimp_provider::dns::{Dns, DnsProvider, RecordSet, Values};
use scrimp_provider::{ErrorKind, Program};
use support::knot::ZONE;
use support::pebble::use_dns_server;
use support::{Running, eventually, repository, require};

use super::{MARK, a, assert_error, client, host, values};

const API: &str = "http://127.0.0.1:8081";
const API_KEY: &str = "s3cr3tKeyOfPowerDns";

fn write_script(path: &Path, text: &str) {
    fs::write(path, format!("#!/bin/sh\n{text}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o700)).unwrap();
}

/// Returns a client that runs the example. Its file of variables has `variables`, and is in `directory`.
fn example(directory: &Path, variables: &str) -> Dns {
    let file = directory.join("lexicon.env");
    fs::write(&file, format!("PROVIDER=powerdns\n{variables}\n")).unwrap();

    let program = directory.join("program");
    let script = repository("deploy/examples/dns-lexicon");
    write_script(&program, &format!("LEXICON_ENV_FILE='{}' exec '{}' \"$@\"", file.display(), script.display()));
    client(DnsProvider::Program(Program(program)))
}

/// Starts PowerDNS with an empty zone. It is also the resolver of the sandbox, where lexicon looks up that zone.
fn start_powerdns(directory: &Path) -> Running {
    require::sandbox();
    let schema = require::file("/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql", "pdns-backend-sqlite3");
    let create = "import sqlite3, sys; sqlite3.connect('db').executescript(open(sys.argv[1]).read())";
    assert!(
        Command::new("python3").args(["-c", create]).arg(schema).current_dir(directory).status().unwrap().success()
    );

    let mut command = require::command("pdns_server");
    command.args(["--no-config", "--disable-syslog", "--security-poll-suffix=", "--socket-dir=."]);
    command.args(["--launch=gsqlite3", "--gsqlite3-database=db", "--local-address=127.0.0.1"]);
    command.args(["--cache-ttl=0", "--query-cache-ttl=0", "--negquery-cache-ttl=0"]);
    command.args(["--api=yes", "--webserver-port=8081", &format!("--api-key={API_KEY}")]);
    let server = Running(command.current_dir(directory).stdin(Stdio::null()).spawn().unwrap());

    let zone = format!(r#"{{"name": "{ZONE}.", "kind": "Native", "nameservers": ["ns.{ZONE}."]}}"#);
    let mut curl = require::command("curl");
    curl.args(["-fs", "--noproxy", "*", "-H", &format!("X-API-Key: {API_KEY}"), "-d", &zone]);
    curl.arg(format!("{API}/api/v1/servers/localhost/zones"));
    eventually("PowerDNS creates the zone", || curl.output().unwrap().status.success());

    use_dns_server(Ipv4Addr::LOCALHOST);
    server
}

/// Returns the values of a set, as PowerDNS serves them.
fn served(set: &RecordSet) -> Values {
    let output = require::command("kdig").args(["@127.0.0.1", "+short", &set.name(), set.record_type()]).output();
    let text = String::from_utf8(output.unwrap().stdout).unwrap();
    text.lines().filter(|line| !line.is_empty()).map(|line| line.trim_matches('"').to_owned()).collect()
}

#[tokio::test]
#[ignore = "interop: needs namespaces, lexicon and PowerDNS"]
async fn example_adds_lists_and_removes_records() {
    let directory = tempfile::tempdir().unwrap();
    let _server = start_powerdns(directory.path());
    let variables = |key: &str| {
        let tools = require::tool("lexicon/bin");
        let provider = format!("LEXICON_POWERDNS_PDNS_SERVER={API}\nLEXICON_POWERDNS_AUTH_TOKEN={key}");
        format!("PATH='{}':$PATH\nno_proxy='*'\n{provider}", tools.display())
    };

    let dns = example(directory.path(), &variables(API_KEY));
    for (set, [first, second]) in [
        (a(ZONE), ["192.0.2.1", "192.0.2.2"]),
        (RecordSet::Aaaa(host("www.eu.example.com")), ["2001:db8::1", "2001:db8::2"]),
        (RecordSet::Marks(host(ZONE)), ["-x_Y", MARK]),
    ] {
        dns.add(&set, first).await.unwrap();
        dns.add(&set, second).await.unwrap();
        assert_eq!(served(&set), values(&[first, second]));
        assert_eq!(dns.list(&set).await, Ok(values(&[first, second])));

        dns.remove(&set, first, None).await.unwrap();
        assert_eq!(served(&set), values(&[second]));
    }

    // A value may exist already or be gone already, and a set may become empty.
    dns.add(&a(ZONE), "192.0.2.2").await.unwrap();
    dns.remove(&a(ZONE), "192.0.2.2", None).await.unwrap();
    dns.remove(&a(ZONE), "192.0.2.2", None).await.unwrap();
    assert_eq!(dns.list(&a(ZONE)).await, Ok(values(&[])));

    // A failed read must not look like an empty set.
    let error = example(directory.path(), &variables("wrong")).list(&a(ZONE)).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "failed", API_KEY);
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn example_fails_if_lexicon_prints_false_or_raises_the_ttl() {
    let directory = tempfile::tempdir().unwrap();
    let dns = example(directory.path(), &format!("PATH='{}':$PATH", directory.path().display()));

    let fake_lexicon = |result: bool, ttl: u32| {
        let script = format!(r#"if [ "$2" = list ]; then echo '[{{"ttl": {ttl}}}]'; else echo {result}; fi"#);
        write_script(&directory.path().join("lexicon"), &script);
    };

    fake_lexicon(true, 86_400);
    assert!(dns.add(&a(ZONE), "192.0.2.1").await.is_err());

    for result in [true, false] {
        fake_lexicon(result, 1);
        assert_eq!(dns.add(&a(ZONE), "192.0.2.1").await.is_ok(), result);
        assert_eq!(dns.remove(&a(ZONE), "192.0.2.1", None).await.is_ok(), result);
    }
}
