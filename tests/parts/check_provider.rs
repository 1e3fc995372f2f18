//! Runs `tests/tools/check-provider`, which is meant for real providers, against the fakes. `dns::hosted` and
//! `dns::route53` run it against their own fakes.

#[path = "../tools/check-provider/check.rs"]
mod check;

use std::fs;
use std::future::{pending, ready};

use support::cloud::{Cloud, Provider, READ_ONLY_TOKEN};
use support::knot::{Key, Knot};

const NAME: &str = "check.example.com";

async fn run(config: &str, answer: &str, stop: impl Future<Output = ()>) -> Result<(), String> {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("check.toml");
    fs::write(&file, config).unwrap();
    Box::pin(check::run(&file, answer.as_bytes(), stop)).await.map_err(|error| format!("{error:#}"))
}

/// Runs the provider check with `settings` as lines of `[lb.dns]`. `answer` is the user's input at the confirmation
/// prompt.
pub(crate) async fn run_dns(settings: &str, answer: &str) -> Result<(), String> {
    run(&format!("[lb.dns]\nnames = '{NAME}'\n{settings}"), answer, pending()).await
}

#[tokio::test]
async fn address_moves_only_with_consent_and_returns() {
    for provider in Provider::ALL {
        let cloud = Cloud::start(provider, [203, 0, 113, 100].into());
        cloud.add_server("first", [203, 0, 113, 1].into());
        cloud.add_server("second", [203, 0, 113, 2].into());
        let config = format!("[lb]\npublic-addresses = '203.0.113.2'\n{}", cloud.config());
        assert!(run(&config, "yes", pending()).await.unwrap_err().starts_with("no server has"));
        cloud.assign("first");
        assert!(run(&config, "", pending()).await.unwrap_err().starts_with("not confirmed"));
        assert!(cloud.calls().iter().all(|call| call.method == "GET"));

        cloud.set_action_time(std::time::Duration::ZERO);
        assert_eq!(run(&config, "yes", pending()).await, Ok(()));
        assert_eq!(run(&config, "yes", ready(())).await.unwrap_err(), "interrupted");
        cloud.write_token(READ_ONLY_TOKEN);
        let error = run(&config, "yes", pending()).await.unwrap_err();
        assert!(error.starts_with("cannot test the write access") && !error.contains(READ_ONLY_TOKEN), "{error}");
        let moves: Vec<_> = cloud.moves().into_iter().map(|(_, server)| server).collect();
        assert_eq!(moves, ["second", "first", "second", "first"]);
    }
}

#[tokio::test]
#[ignore = "needs knot"]
async fn records_change_only_with_consent_and_at_an_unused_name() {
    let knot = Knot::start();
    let settings = knot.settings(Key::Writer);
    assert!(run_dns(&settings, "no").await.unwrap_err().starts_with("not confirmed"));
    assert_eq!(knot.serial(), 1);

    // Each run requires a name without records, so it also verifies that the previous run has cleaned up.
    let config = format!("[lb.dns]\nnames = '{NAME}'\n{settings}");
    assert_eq!(run(&config, "yes", ready(())).await.unwrap_err(), "interrupted");
    assert_eq!(run_dns(&settings, "yes").await, Ok(()));
    assert_eq!(run_dns(&format!("provider = 'exec:{}'", knot.program().display()), "yes").await, Ok(()));

    // This program fails after it has added the second address.
    let faulty = knot.program().with_file_name("faulty");
    fs::copy(knot.program(), &faulty).unwrap();
    let script = format!("#!/bin/sh\n{} \"$@\" && [ \"$1 $4\" != 'add 192.0.2.2' ]", knot.program().display());
    fs::write(&faulty, script).unwrap();
    let error = run_dns(&format!("provider = 'exec:{}'", faulty.display()), "yes").await.unwrap_err();
    assert!(error.starts_with("cannot add 192.0.2.2") && knot.records(NAME, "A").is_empty(), "{error}");

    knot.add(NAME, "AAAA", "2001:db8::1");
    let serial = knot.serial();
    assert!(run_dns(&settings, "yes").await.unwrap_err().starts_with("there are AAAA records"));
    assert_eq!(knot.serial(), serial);
}
