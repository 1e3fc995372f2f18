//! The sentences about rollouts. Each names the machine and the fix, and none has the value of a variable.
//! This module does no I/O.

use scrimp_model::Failure;
use scrimp_model::name::{NodeName, SiteName};
use scrimp_release::rollout::{
    Cause, Conflict, Fault, MachineStatus, Outcome, Progress, Refusal, Release, Standing, Summary, Text,
};
use scrimp_report::list_names;
use scrimp_report::releases::ReleaseReply;

use crate::view::ResultView;

/// Number of digits of a commit that messages show.
const COMMIT_DIGITS: usize = 12;

pub(super) fn progress(progress: &Progress) -> String {
    match progress {
        Progress::Queued => "waiting for another rollout of this site".to_owned(),
        Progress::Starting => "contacting the machines".to_owned(),
        Progress::Copying => "copying to the other balancers and the seed stores".to_owned(),
        Progress::Staging => "the machines fetch, verify and prepare the release".to_owned(),
        Progress::Trying { machine, migrate: true } => {
            format!("{} runs the migration, and tries the release", machine.name)
        }
        Progress::Trying { machine, migrate: false } => format!("{} tries the release", machine.name),
        Progress::Spreading { done, total } => format!("the release runs on {done} of {total} machines"),
        Progress::Confirming => "the change is current, and the machines confirm it".to_owned(),
        Progress::Returning => "the rollout has failed, and the machines return".to_owned(),
        Progress::Output { machine, lines } => {
            let lines = lines.iter().flat_map(|text| text.as_str().lines());
            Vec::from_iter(lines.map(|line| format!("  {}: {line}", machine.name))).join("\n")
        }
    }
}

/// Describes the end of a command on the balancer `balancer`.
pub(super) fn result(balancer: &NodeName, reply: Result<ReleaseReply, Failure>) -> ResultView {
    let (ok, message) = match reply {
        Ok(ReleaseReply::Asked(text)) => (true, text),
        Ok(ReleaseReply::Ended { site, outcome, differing_variables }) => {
            let mut lines = ending(balancer, &site, &outcome);
            lines.extend(local_difference(&site, &differing_variables));
            (matches!(outcome, Outcome::Done(_)), lines.join("\n"))
        }
        Ok(ReleaseReply::Deployers { number, deployers, unshared }) => {
            let mut lines = vec![format!("list {number} of deployers is in force on {balancer}:")];
            lines.extend(deployers.iter().map(|deployer| format!("  {}", quote(deployer))));

            // A balancer without the list would still accept a removed deployer, so that is no success.
            let ok = unshared.is_none();
            lines.extend(unshared.map(|why| why.context("the list has not reached the whole cluster").to_string()));
            (ok, lines.join("\n"))
        }
        Ok(ReleaseReply::Unfinished(why)) => {
            (false, why.context(format!("{balancer} cannot finish the request")).to_string())
        }
        Err(why) => (false, why.context(format!("{balancer} refuses the request, so nothing has changed")).to_string()),
    };
    ResultView { ok, message }
}

/// Describes a command that the depot has dropped without a result.
pub(super) fn abandoned(balancer: &NodeName) -> Failure {
    Failure::new(
        format!("{balancer} has stopped before the end of the command. All machines end with the same release"),
        "see which one with `scrimp releases`, and repeat the command if it is the old one",
    )
}

fn local_difference(site: &SiteName, names: &[String]) -> Option<String> {
    (!names.is_empty()).then(|| {
        let names = names.join(", ");
        format!(
            "{site}.env differs from the cluster's variables in {names}. Only a deploy with --env applies that file"
        )
    })
}

fn ending(balancer: &NodeName, site: &SiteName, outcome: &Outcome) -> Vec<String> {
    match outcome {
        Outcome::Done(summary) => [done(site, summary)].into_iter().chain(details(balancer, site, summary)).collect(),
        Outcome::Unconfirmed(summary) => {
            [unconfirmed(site, summary).to_string()].into_iter().chain(details(balancer, site, summary)).collect()
        }
        Outcome::Refused(reason) => {
            vec![refusal(balancer, site, reason).context(format!("{site} is unchanged")).to_string()]
        }
        Outcome::Failed { cause, not_back } => {
            let mut lines =
                vec![failed(balancer, cause).context(format!("the rollout of {site} has failed")).to_string()];
            if not_back.is_empty() {
                lines.push("no machine keeps the change. A migration that has run is not undone".to_owned());
            } else {
                let names = list_names(not_back.iter().map(|status| &status.machine.name));
                lines.push(format!("the change is cancelled, but these machines are not back yet: {names}"));
                lines.extend(exceptions(site, not_back));
            }
            lines
        }
    }
}

fn done(site: &SiteName, summary: &Summary) -> String {
    let Some(release) = &summary.release else { return format!("{site}: deleted. Its data stays on the machines") };

    let serving = summary.machines.iter().filter(|status| status.standing == Standing::Serves);
    let unchanged = if summary.is_unchanged { "unchanged: " } else { "" };
    format!("{site}: {unchanged}{} runs on {}", name_of(release), list_names(serving.map(|one| &one.machine.name)))
}

fn unconfirmed(site: &SiteName, summary: &Summary) -> Failure {
    let change = summary.release.as_deref().map_or_else(|| "the deletion".to_owned(), name_of);
    let is_served = summary.machines.iter().any(|status| status.standing == Standing::Serves);

    let (state, fix) = if summary.is_superseded {
        ("was current, but another rollout has replaced it", "see which release is current with")
    } else if summary.release.is_some() && !is_served {
        ("is current, but no machine serves it", "repair the machines below, and check them with")
    } else {
        ("is current, but not all running machines have confirmed it", "follow the machines below with")
    };
    Failure::new(format!("{change} of {site} {state}"), format!("{fix} `scrimp releases {site}`"))
}

fn name_of(release: &Release) -> String {
    let commit: String = release.code.commit.chars().take(COMMIT_DIGITS).collect();
    format!("release {} (commit {commit})", release.number)
}

/// Returns the lines below the heading of a committed change.
fn details(balancer: &NodeName, site: &SiteName, summary: &Summary) -> Vec<String> {
    let mut lines = Vec::new();
    if !summary.changed_variables.is_empty() {
        lines.push(format!("  changed variables: {}", summary.changed_variables.join(", ")));
    }
    lines.extend(exceptions(site, &summary.machines));

    if !summary.is_shared {
        let text = format!("  {balancer} could not tell each balancer and seed store about the change");
        lines.push(Failure::new(text, "run `scrimp status` on each balancer").to_string());
    }
    lines
}

fn exceptions(site: &SiteName, machines: &[MachineStatus]) -> impl Iterator<Item = String> {
    machines.iter().filter_map(move |status| standing(site, status)).map(|why| format!("  {why}"))
}

/// Says why a machine does not serve the current release of `site`. Returns `None` if it does.
pub(crate) fn standing(site: &SiteName, status: &MachineStatus) -> Option<Failure> {
    let name = &status.machine.name;
    Some(match &status.standing {
        Standing::Serves => return None,
        Standing::Changing => format!("{name} is still changing").into(),
        Standing::Down => format!("{name} is down, and follows when it returns").into(),
        Standing::Stopped => format!("{site} is stopped on {name} by `scrimp delete`, until the next deploy").into(),
        Standing::AwaitsDeploy => {
            format!("{name} is listed by its name, so it gets {site} from the next deploy").into()
        }
        Standing::Failed(reason) => {
            fault(name, reason).context(format!("{name} cannot run the current release of {site}, and retries"))
        }
        Standing::NotRemoved(reason) => {
            fault(name, reason).context(format!("{name} still runs {site}, because it cannot remove it, and retries"))
        }
        Standing::Silent => silent(name),
        Standing::Forbidden => forbidden(name, site),
        Standing::TooOld => too_old(name),
        Standing::NoDeployers => no_deployers(name),
        Standing::NoBackend => no_backend(name),
    })
}

fn refusal(balancer: &NodeName, site: &SiteName, refusal: &Refusal) -> Failure {
    let list = format!("`scrimp releases {site}`");
    match refusal {
        Refusal::NoRelease => Failure::new(
            "it has no release",
            "check the site's name with `scrimp releases`, or deploy a commit of it first",
        ),
        Refusal::NotKept(Some(number)) => {
            Failure::new(format!("its release {number} is not kept"), format!("choose a number from {list}"))
        }
        Refusal::NotKept(None) => Failure::new(
            "no release before the current one is kept",
            format!("choose a number from {list}, or deploy an older commit"),
        ),
        Refusal::NoMachine => Failure::new(
            "no running machine matches `machines` and can take the release",
            "compare `machines` in deploy.conf with `scrimp members`. List a machine of a reusable invitation by the \
             name of that invitation",
        ),
        Refusal::TooOld(machine) => too_old(&machine.name),
        Refusal::NoDeployers(machine) => no_deployers(&machine.name),
        Refusal::NoBackend(machine) => no_backend(&machine.name),
        Refusal::Forbidden(machine) => forbidden(&machine.name, site),
        Refusal::Silent(machine) => silent(&machine.name),
        Refusal::Conflict(Conflict::Route { route, site: other }) => Failure::new(
            format!("the site {other} has its route {route}"),
            format!("use another domain or path in the site file of {site}, or delete {other} first"),
        ),
        Refusal::Conflict(Conflict::Database { application, machine }) => Failure::new(
            format!("it would leave {}, whose database {application} is in use", machine.name),
            format!("keep {} in `machines`, or move the database first: see guides/database.md", machine.name),
        ),
        Refusal::ParcelMissing(_) => Failure::new(
            format!("{balancer} lacks a file of that release, and has found no copy"),
            "start a balancer or a machine that had the release, or deploy its commit again with --env",
        ),
        Refusal::Revoked(number) => Failure::new(
            format!("its release {number} is no longer valid: it was signed by a deployer who has been removed"),
            format!("check its commit in {list}, and deploy that again with --env"),
        ),
        Refusal::Busy => Failure::new(
            format!("too many commands wait on {balancer}, or this one has waited for too long"),
            "try again when `scrimp releases` shows no rollout",
        ),
        Refusal::TooManySites => Failure::new(
            format!("{balancer} has no room for another site"),
            "use the name of a deleted site, or another cluster",
        ),
        Refusal::GenerationExhausted => Failure::new(
            "its record was forged, so someone else has the cluster key",
            "replace the cluster key: see guides/stolen-machine.md",
        ),
    }
}

fn failed(balancer: &NodeName, cause: &Cause) -> Failure {
    let repair = format!("repair what `scrimp status` on {balancer} reports, and try again");
    match cause {
        Cause::Copy(Some(text)) => Failure::new(format!("a copy has failed: {}", quote(text.as_str())), repair),
        Cause::Copy(None) => Failure::new("the copies to the balancers and seed stores took too long", repair),
        Cause::Fault(machine, reason) => {
            fault(&machine.name, reason).context(format!("{} cannot run the release", machine.name))
        }
        Cause::Interrupted(machine) => Failure::new(
            format!("{} went down, restarted or lost its connection", machine.name),
            format!("look at {} in `scrimp members`, and try again", machine.name),
        ),
        Cause::Timeout(machine) => Failure::new(format!("{} took too long", machine.name), read_log(&machine.name)),
        Cause::Revoked => Failure::new(
            "the release was signed by a deployer who has been removed meanwhile",
            "deploy again with another key",
        ),
        Cause::Superseded => Failure::new(
            "a rollout at another balancer has changed the site meanwhile",
            "see that change with `scrimp releases`, and try again",
        ),
    }
}

fn fault(machine: &NodeName, fault: &Fault) -> Failure {
    match fault {
        Fault::Job { message, fix } => {
            let fix = fix.as_ref().map(Text::as_str).map_or_else(|| read_log(machine), quote);
            Failure::new(quote(message.as_str()), fix)
        }
        Fault::WouldLoseVariables => Failure::new(
            "its site was deployed by hand with variables, and the release has none",
            "put those variables into SITE.env beside deploy.conf, and deploy a commit with --env",
        ),
        Fault::Stopped => Failure::new("`scrimp delete` has stopped the site there", "deploy again to start it"),
        Fault::InvalidOrder | Fault::Unknown => Failure::new(
            "it and the balancer do not understand each other",
            format!("run the same version of scrimp on {machine} and the balancers, and try again"),
        ),
    }
}

fn read_log(machine: &NodeName) -> String {
    format!("read `journalctl -u scrimp-applier` on {machine}")
}

fn silent(machine: &NodeName) -> Failure {
    Failure::new(
        format!("{machine} runs, but its service scrimp-applier does not respond"),
        format!(
            "start that service on {machine}, or read its log. If {machine} has joined without deployers, run `scrimp \
             join --deployers FILE` there"
        ),
    )
}

fn forbidden(machine: &NodeName, site: &SiteName) -> Failure {
    Failure::new(
        format!("the key of {machine} does not permit all domains and internal applications of {site}"),
        format!("add them with `scrimp invite --renew {machine}`, or leave {machine} out of `machines`"),
    )
}

fn too_old(machine: &NodeName) -> Failure {
    Failure::new(
        format!("the version of scrimp on {machine} takes no releases"),
        format!("upgrade scrimp on {machine}, or leave it out of `machines`"),
    )
}

fn no_deployers(machine: &NodeName) -> Failure {
    Failure::new(
        format!("{machine} has no deployers, so it takes no releases"),
        format!("run `scrimp join --deployers FILE` as root on {machine}, or leave it out of `machines`"),
    )
}

fn no_backend(machine: &NodeName) -> Failure {
    Failure::new(
        format!("{machine} is a balancer, and takes no releases"),
        format!(
            "leave it out of `machines`, or run `scrimp init --backend` as root on {machine}. Each deployer can then \
             read the cluster key"
        ),
    )
}

/// Marks each further line of a machine's text, so that none can pose as a line of scrimp, or as a command to a CI
/// runner.
fn quote(text: &str) -> String {
    text.trim().trim_end_matches('.').replace('\n', "\n    | ")
}
