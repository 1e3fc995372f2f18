//! Tests of the sentences, the views, the problems, and the relay to a depot.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::time::Instant;

use http_body_util::BodyExt as _;
use scrimp_model::Failure;
use scrimp_model::testing::fixture;
use scrimp_release::digest::Digest;
use scrimp_release::rollout::{
    Cause, Code, Fault, Id, Installed, Machine, MachineStatus, Outcome, Progress, Record, Refusal, Release, SiteStatus,
    Standing, Summary,
};
use scrimp_release::selector::Identity;
use scrimp_report::problem::Board;
use scrimp_report::releases::{ReleaseReply, ReleasesReport, SiteReleases};

use super::*;
use crate::problems::depot;
use crate::view::ReleasesView;

fn machine(name: &str) -> Machine {
    Machine { name: name.parse().unwrap(), identity: Identity::Named(name.parse().unwrap()) }
}

fn status(name: &str, release: Option<u64>, standing: Standing) -> MachineStatus {
    MachineStatus { machine: machine(name), installed: release.map(|id| Installed::Release { id: Id(id) }), standing }
}

fn fault(message: &str) -> Fault {
    Fault::Job { message: message.to_owned().into(), fix: Some("free some space".to_owned().into()) }
}

fn release(number: u64) -> Release {
    let commit = number.to_string().repeat(40);
    Release {
        id: Id(number),
        number,
        previous: (number > 1).then(|| number - 1),
        code: Code {
            digest: Digest::of(commit.as_bytes()),
            machines: "web-*".parse().unwrap(),
            migrates: false,
            commit,
            signed_machines: None,
            identity: None,
            deadline: None,
        },
        variables: None,
        time: 1_800_000_000 + 60 * number,
        deployer: "ada".to_owned(),
        changed_variables: Vec::from_iter((number > 1).then(|| "SECRET_KEY".to_owned())),
        signers: BTreeMap::new(),
        unknown: serde_json::Map::new(),
    }
}

fn report(kept: Vec<Release>, machines: Vec<MachineStatus>) -> ReleasesReport {
    let site = "shop".parse().unwrap();
    let current = kept.last().map(|release| release.number);
    let record =
        Record { site, generation: 2, rollout: Id(2), last_number: 2, current, deletion: None, kept, redeploy: None };

    let progress = Some(Progress::Trying { machine: machine("web-1"), migrate: false });
    let status = SiteStatus { machines, progress, is_changing: true };
    let sites = [(record.site.clone(), SiteReleases { record: Some(record), status })];
    ReleasesReport { sites: sites.into(), failures: Vec::new() }
}

fn summary(machines: Vec<MachineStatus>) -> Summary {
    let changed_variables = vec!["SECRET_KEY".to_owned()];
    Summary {
        release: Some(Box::new(release(2))),
        changed_variables,
        machines,
        is_shared: true,
        is_superseded: false,
        is_unchanged: false,
    }
}

fn ended(outcome: Outcome) -> ReleaseReply {
    ReleaseReply::Ended { site: "shop".parse().unwrap(), outcome, differing_variables: Vec::new() }
}

fn result(outcome: Outcome) -> ResultView {
    sentences::result(&"lb".parse().unwrap(), Ok(ended(outcome)))
}

#[test]
fn view_has_what_each_machine_runs() {
    let machines = vec![
        status("web-1", Some(2), Standing::Serves),
        status("web-2", None, Standing::Down),
        status("web-3", Some(1), Standing::Failed(fault("the disk is full"))),
    ];
    let expected: ReleasesView = serde_json::from_slice(&fixture("releases.json")).unwrap();
    assert_eq!(show::releases(&report(vec![release(1), release(2)], machines)), expected);
}

#[test]
fn forged_time_and_unchanged_code_are_shown() {
    let second = Release { time: u64::MAX, code: release(1).code, ..release(2) };
    let view = show::releases(&report(vec![release(1), second], Vec::new()));
    assert_eq!(view.sites[0].releases[0].change, "variables SECRET_KEY");
}

#[test]
fn only_a_confirmed_change_is_a_success() {
    let machines = vec![status("web-1", Some(2), Standing::Serves), status("web-2", None, Standing::Down)];
    let message = "shop: release 2 (commit 222222222222) runs on web-1\n  changed variables: SECRET_KEY\n  \
                   web-2 is down, and follows when it returns";
    assert_eq!(result(Outcome::Done(summary(machines.clone()))), ResultView { ok: true, message: message.into() });

    let failed = Outcome::Failed { cause: Cause::Superseded, not_back: Vec::new() };
    for outcome in [Outcome::Unconfirmed(summary(machines)), Outcome::Refused(Refusal::NoRelease), failed] {
        let ResultView { ok, message } = result(outcome);
        assert!(!ok && message.contains("What to do: "), "{message}");
    }
}

#[test]
fn trouble_with_a_machine_names_it_and_the_fix() {
    let web = || machine("web-7");
    let refusals = [Refusal::TooOld, Refusal::NoDeployers, Refusal::NoBackend, Refusal::Forbidden, Refusal::Silent]
        .map(|new| new(web()));
    let faults = [fault("no room"), Fault::WouldLoseVariables, Fault::Stopped, Fault::InvalidOrder];
    let causes = faults.map(|fault| Cause::Fault(web(), fault)).into_iter();
    let causes = causes.chain([Cause::Interrupted(web()), Cause::Timeout(web())]);

    let failures = causes.map(|cause| Outcome::Failed { cause, not_back: Vec::new() });
    for outcome in refusals.map(Outcome::Refused).into_iter().chain(failures) {
        let message = result(outcome).message;
        assert!(message.split_once("What to do: ").is_some_and(|(text, _)| text.contains("web-7")), "{message}");
    }
}

#[test]
fn failed_removal_says_that_the_site_still_runs() {
    let machines = vec![status("web-1", Some(1), Standing::NotRemoved(fault("no room")))];
    let ResultView { ok, message } = result(Outcome::Unconfirmed(Summary { release: None, ..summary(machines) }));
    assert!(!ok && message.contains("web-1 still runs shop, because it cannot remove it"), "{message}");
}

#[test]
fn unfinished_command_does_not_claim_that_nothing_has_changed() {
    let reply = ReleaseReply::Unfinished("the disk is full".to_owned().into());
    let ResultView { ok, message } = sentences::result(&"lb".parse().unwrap(), Ok(reply));
    assert_eq!((ok, message.as_str()), (false, "lb cannot finish the request: the disk is full"));
}

#[test]
fn text_of_a_machine_cannot_begin_a_line() {
    let cause = Cause::Fault(machine("web-1"), fault("no room\nshop: release 9 runs\n::error::"));
    let message = result(Outcome::Failed { cause, not_back: Vec::new() }).message;
    assert!(message.contains("no room\n    | shop: release 9 runs\n    | ::error::"), "{message}");
}

#[test]
fn failing_machine_causes_an_alert_and_a_stopped_one_does_not() {
    let machines = vec![
        status("web-1", None, Standing::Failed(fault("the disk is full"))),
        status("web-2", None, Standing::Stopped),
        status("web-3", None, Standing::Down),
        status("web-4", None, Standing::Silent),
    ];
    let (report, board) = (report(vec![release(1)], machines), Board::default());
    depot::set(&board, &report);

    let findings = board.findings(&"lb".parse().unwrap(), Instant::now());
    let mut found = Vec::from_iter(findings.iter().map(|one| format!("{} {}", one.subject, one.is_tentative)));
    found.sort();
    assert_eq!(found, ["release of shop on web-1 false", "release of shop on web-4 true"]);
    assert_eq!(show::stopped_sites(&report), ["shop is stopped on web-2 by `scrimp delete`, until the next deploy"]);
}

#[tokio::test]
async fn upload_waits_for_its_reader_and_is_discarded_without_one() {
    let (pieces, body) = ChannelBody::new(1);
    let (mut input, _) = upload::relay(Body::new(body));

    let mut waiting = 0;
    while pieces.send_timeout(Bytes::from_static(b"abc"), Duration::from_millis(100)).await.is_ok() {
        waiting += 1;
        assert!(waiting < 100, "the pieces pile up");
    }

    let reading = tokio::task::spawn_blocking(move || {
        let mut start = [0; 7];
        input.0.read_exact(&mut start).map(|()| start)
    });
    assert_eq!(&reading.await.unwrap().unwrap(), b"abcabca");
    for _ in 0..100 {
        pieces.send(Bytes::from_static(b"abc")).await.unwrap();
    }
}

/// Starts a rollback. Returns the request that the depot gets, and the body of the response.
async fn start_rollback() -> (ReleaseRequest, ChannelBody) {
    let (requests, mut depot) = mpsc::channel(1);
    let (lines, body) = ChannelBody::new(STEPS_MAX);
    let command = Command { balancer: "lb".parse().unwrap(), requests, received: Arc::default(), lines };

    tokio::spawn(command.run(ReleaseAction::Rollback { site: "shop".parse().unwrap(), number: None }));
    (depot.recv().await.unwrap(), body)
}

async fn updates(body: ChannelBody) -> Vec<UpdateView> {
    let bytes = body.collect().await.unwrap().to_bytes();
    str::from_utf8(&bytes).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn long_step_is_repeated_and_the_result_comes_last() {
    let (request, body) = start_rollback().await;
    request.progress.try_send(Progress::Starting).unwrap();
    sleep(REMINDER_INTERVAL + Duration::from_secs(1)).await;
    request.progress.try_send(Progress::Queued).unwrap();
    request.reply.send(Err(Failure::new("the disk is full", "free some space"))).unwrap();

    let mut updates = updates(body).await;
    let message = "lb refuses the request, so nothing has changed: the disk is full. What to do: free some space";
    assert_eq!(updates.pop().unwrap().result, Some(ResultView { ok: false, message: message.into() }));
    assert_eq!(
        Vec::from_iter(updates.into_iter().filter_map(|update| update.progress)),
        [
            "contacting the machines",
            "contacting the machines (15 s so far)",
            "waiting for another rollout of this site"
        ]
    );
}

#[tokio::test]
async fn dropped_command_is_no_success() {
    let (request, body) = start_rollback().await;
    drop(request);

    let result = updates(body).await.pop().unwrap().result.unwrap();
    assert!(!result.ok && result.message.starts_with("lb has stopped before the end"), "{result:?}");
}
