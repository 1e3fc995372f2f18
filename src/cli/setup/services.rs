//! Starts the nodes of a new machine as services, and tests the seed stores with the permissions of such a service.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use scrimp_admin::view::StatusView;
use scrimp_config::Config;
use scrimp_model::member::Role;
use scrimp_report::{Contact, StoreReport};
use scrimp_supervisor::process::parse_variables;
use scrimp_sys::users;
use tokio::process::Command;
use tokio::time::sleep;

use super::{Setup, client};
use crate::client::Client;
use crate::service::Unit;
use crate::{ExitReason, print};

/// Timeout for a started service to join the cluster. If no balancer responds, the node reports the cause within 2 s,
/// so its status has it by then.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);

/// Poll interval for the state of the service.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The user of the balancer's service.
const BALANCER_USER: &str = "scrimp";

/// The service that applies releases.
const APPLIER: &str = "scrimp-applier";

/// The service manager of this machine.
#[derive(Clone, Copy)]
pub(super) enum Manager {
    Systemd,
    OpenRc,
}

impl Manager {
    /// Returns the running manager that has the service of a role, or `None` if there is no such service.
    pub(super) fn of(role: Role) -> Option<Self> {
        if Path::new("/run/systemd/system").is_dir() && Unit::of(role).is_some() {
            Some(Self::Systemd)
        } else if Path::new("/run/openrc").is_dir() && Path::new("/etc/init.d").join(service(role)).exists() {
            Some(Self::OpenRc)
        } else {
            None
        }
    }

    /// Starts a service now and at each boot. A running service is not restarted.
    async fn enable(self, role: Role) -> anyhow::Result<()> {
        let name = service(role);
        let commands = match self {
            // The backend's unit is ordered after multi-user.target, which may be waiting for the script that runs this
            // command. So queue the start with its dependencies, and then let it skip the order. A shutdown keeps it.
            Self::Systemd if role == Role::Backend && is_queued("multi-user.target").await => {
                wait_for_balancer_unit().await;
                vec![
                    format!("systemctl enable --quiet --now --no-block {name}"),
                    format!("systemctl start --job-mode=ignore-dependencies {name}"),
                ]
            }
            Self::Systemd => vec![format!("systemctl enable --quiet --now {name}")],
            Self::OpenRc => vec![format!("rc-update add {name}"), format!("rc-service {name} start")],
        };
        let log = match self {
            Self::Systemd => format!("`journalctl -u {name}`"),
            Self::OpenRc => format!("the log of {name}"),
        };

        run_all(&commands, &log).await
    }

    /// Returns the file with the variables of the balancer's service.
    fn variables_file(self) -> &'static str {
        match self {
            Self::Systemd => "/etc/default/scrimp",
            Self::OpenRc => "/etc/conf.d/scrimp-lb",
        }
    }
}

/// Runs commands of the service manager until one fails. `log` tells the user where to find the reason.
async fn run_all(commands: &[String], log: &str) -> anyhow::Result<()> {
    for line in commands {
        let mut words = line.split(' ');
        let program = words.next().unwrap_or_default();
        let status =
            Command::new(program).args(words).status().await.with_context(|| format!("cannot run {program}"))?;
        ensure!(status.success(), "`{line}` failed ({status}): {log} says why. Correct that, and run `{line}`");
    }

    Ok(())
}

/// Starts the service that applies releases, now and at each boot. Call this once the machine has its main file and its
/// deployers, and before [`start`], which may not return. A running service notices those files by itself.
pub(crate) async fn start_applier() -> Result<(), ExitReason> {
    let unit = format!("{APPLIER}.service");
    let started = if Path::new("/run/systemd/system").is_dir() && Unit::exists(&unit) {
        if Unit::is_masked(&unit) {
            return print(&format!("The service {APPLIER} is masked, so this machine takes no release."));
        }
        run_all(&[format!("systemctl enable --quiet --now {APPLIER}")], &format!("`journalctl -u {APPLIER}`")).await
    } else if Path::new("/run/openrc").is_dir() && Path::new("/etc/init.d").join(APPLIER).exists() {
        let commands = [format!("rc-update --quiet add {APPLIER}"), format!("rc-service --ifstopped {APPLIER} start")];
        run_all(&commands, &format!("the log of {APPLIER}")).await
    } else {
        return print(&format!(
            "This machine has no service {APPLIER}. To get releases, run `scrimp applier` as root."
        ));
    };
    Ok(started?)
}

/// Returns whether systemd has yet to finish a job for `unit`, such as its start during a boot.
async fn is_queued(unit: &str) -> bool {
    let shown = Command::new("systemctl").args(["show", "--property=Job", "--value", unit]).output().await;
    shown.is_ok_and(|shown| !shown.stdout.trim_ascii().is_empty())
}

/// Waits up to [`JOIN_TIMEOUT`] while the boot starts a balancer on this machine, which must get the first gossip port.
async fn wait_for_balancer_unit() {
    let began = Instant::now();
    while began.elapsed() < JOIN_TIMEOUT && is_queued(&service(Role::Balancer)).await {
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the name of the command that runs a node.
pub(crate) fn command(role: Role) -> &'static str {
    if role == Role::Balancer { "lb" } else { "backend" }
}

fn service(role: Role) -> String {
    format!("scrimp-{}", command(role))
}

fn this_program() -> PathBuf {
    std::env::current_exe().unwrap_or_else(|_| PathBuf::from("scrimp"))
}

/// Runs `scrimp seeds --test` for the seed stores of `config`, as the user of the balancer's service and with its
/// environment variables. A test as root would use other credentials, and could create a directory in a store that the
/// service cannot access.
pub(crate) async fn test_stores(config: &Config) -> Result<(), ExitReason> {
    if config.cluster.seeds.is_empty() {
        return Ok(());
    }

    let mut test = Command::new(this_program());
    let mut fix = String::new();
    if let Some((manager, user)) = Manager::of(Role::Balancer).zip(users::user(BALANCER_USER)) {
        let file = manager.variables_file();
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let variables = parse_variables(&text).map_err(|line| anyhow!("{file}:{line}: expected NAME=value"))?;
        test.uid(user.id).gid(user.group).current_dir("/").env_clear().env("HOME", "/var/lib/scrimp").envs(variables);
        fix = format!(
            ". The test ran as the service does: as the user {BALANCER_USER}, with the variables in {file}, and without \
             those of this shell or your ~/.aws"
        );
    }

    test.args(["seeds", "--test", "--cluster", config.cluster.name.as_str()]);
    test.args(config.cluster.seed_urls().flat_map(|url| ["--seed", url]));
    if !test.status().await.context("cannot run `scrimp seeds --test`")?.success() {
        return Err(anyhow!("a seed store has failed the test, so nothing was changed{fix}").into());
    }

    Ok(())
}

/// Starts this machine's nodes that do not run yet, waits for them, and prints their state and then `advice`. If some
/// node has no system service, this process runs the first such node in the foreground with `exec`.
pub(crate) async fn start(setup: &Setup, advice: &str) -> Result<(), ExitReason> {
    let mut without_service = Vec::new();
    for role in &setup.roles {
        match Manager::of(*role) {
            Some(manager) => manager.enable(*role).await?,
            None if client(*role).is_running().await => {}
            None => without_service.push(*role),
        }
    }

    if let [role, others @ ..] = without_service.as_slice() {
        let name = service(*role);
        let word = command(*role);
        let mut text = format!(
            "This machine has no service {name}, so scrimp runs here until Ctrl-C. To start it again: scrimp {word}\n"
        );
        text.extend(others.iter().map(|other| format!("Also run `scrimp {}` in another terminal.\n", command(*other))));
        print(&(text + advice))?;

        let error = std::process::Command::new(this_program()).arg(word).exec();
        return Err(anyhow!("cannot start `scrimp {word}`: {error}").into());
    }

    for role in &setup.roles {
        let node = client(*role);
        let name = service(*role);
        if setup.is_first && *role == Role::Balancer {
            wait_until_started(&node, &name).await?;
        } else {
            wait_until_joined(&node, &name).await?;
        }
    }

    if let (Some(program), Some(Manager::Systemd)) = (&setup.program, Manager::of(Role::Backend)) {
        print(&format!("The program's log: journalctl -t {program}"))?;
    }

    if advice.is_empty() { Ok(()) } else { print(advice) }
}

/// Starts the backend's service for a site, and gives it time to join.
pub(crate) async fn start_backend(node: &Client) -> anyhow::Result<()> {
    let manager =
        Manager::of(Role::Backend).context("no backend runs on this machine: start `scrimp backend` first")?;
    manager.enable(Role::Backend).await?;
    wait(node, &service(Role::Backend), |view| !view.join.alone).await.map(drop)
}

/// Returns the environment variables that a program inherits. There are none if the backend runs as a service, which
/// does not see this shell's variables.
pub(crate) fn program_variables() -> Vec<(OsString, OsString)> {
    if Manager::of(Role::Backend).is_some() { Vec::new() } else { scrimp_sys::program::inherited_variables() }
}

/// Waits until a newly started balancer has determined its own address, and prints that address. It is not an error if
/// the balancer has found no other member.
async fn wait_until_started(node: &Client, name: &str) -> Result<(), ExitReason> {
    let has_started = |view: &StatusView| {
        let has_generated = view.generate.as_ref().is_none_or(|file| file.ok || file.error.is_some());
        has_generated && view.node.address.is_some() && is_settled(&view.seeds, view.join.alone)
    };
    let view = wait(node, name, has_started).await?;

    let address = view.node.address.as_deref().unwrap_or("an unknown address");
    print(&format!("{name} runs as the balancer {} at {address}{}", view.node.name, problems(&view)))
}

/// Returns whether a starting balancer has read all its seed stores, and has joined the cluster if they list another
/// node. Until it has joined, its address may still change to the one at which the other members see it.
fn is_settled(stores: &[StoreReport], is_alone: bool) -> bool {
    // A seed store with a single address lists only this balancer, which writes its own address before it reads the
    // store.
    let lists_another =
        |store: &StoreReport| store.contact.map_or(store.seeds > 1, |contact| contact != Contact::Itself);

    let has_queried_all = stores.iter().all(|store| store.ok || store.error.is_some());
    let has_yet_to_join = is_alone && stores.iter().any(lists_another);
    has_queried_all && !has_yet_to_join
}

/// Waits until the service has joined the cluster and reports no problem. After [`JOIN_TIMEOUT`], prints the remaining
/// problems, and fails if it has not joined.
pub(crate) async fn wait_until_joined(node: &Client, name: &str) -> Result<(), ExitReason> {
    let view = wait(node, name, |view| !view.join.alone && view.problems.is_empty()).await?;

    let cluster = &view.cluster;
    let problems = problems(&view);

    if view.join.alone {
        return Err(
            anyhow!("{name} runs and tries to join the cluster {cluster}, without success so far{problems}").into()
        );
    }

    print(&format!("{name} runs and has joined the cluster {cluster}{problems}"))
}

/// Returns the status of a node when `is_done` holds, or else after [`JOIN_TIMEOUT`].
async fn wait(node: &Client, name: &str, is_done: impl Fn(&StatusView) -> bool) -> anyhow::Result<StatusView> {
    let began = Instant::now();
    loop {
        let is_late = began.elapsed() > JOIN_TIMEOUT;
        match node.status().await {
            Ok(view) if is_late || is_done(&view) => return Ok(view),
            Err(error) if is_late => return Err(anyhow::Error::new(error).context(format!("{name} was started"))),
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

fn problems(view: &StatusView) -> String {
    view.problems.iter().map(|problem| format!("\nproblem: {problem}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn balancer_with_other_seeds_settles_only_when_it_has_joined() {
        for (seeds, contact, may_be_alone) in [
            (1, None, true),
            (1, Some(Contact::Itself), true),
            (2, None, false),
            (1, Some(Contact::Silent), false),
            (1, Some(Contact::Responded), false),
        ] {
            let stores = [StoreReport { ok: true, seeds, contact, ..StoreReport::default() }];
            assert_eq!([true, false].map(|is_alone| is_settled(&stores, is_alone)), [may_be_alone, true], "{stores:?}");
        }

        assert!(is_settled(&[], true) && !is_settled(&[StoreReport::default()], true));
    }
}
