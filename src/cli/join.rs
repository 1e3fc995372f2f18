//! `scrimp invite` and `scrimp join`: a new machine gets the cluster key and the seeds from a balancer.

use std::fs;
use std::io::{BufRead as _, IsTerminal as _, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, anyhow};
use rustix::fs::{Access, access};
use scrimp_config::{Purpose, Sources, args};
use scrimp_gossip::{Invitation, Welcome};
use scrimp_model::member::Role;
use scrimp_report::{InvitationReport, log};
use scrimp_sys::users;
use tokio::process::Command;
use tokio::time::sleep;

use super::service::Unit;
use super::{End, ask, environment, keygen, print, read_seed};
use crate::client::Client;

/// Timeout for a started service to join. It finds out why no balancer answers within 2 s.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Poll interval for the state of the service.
const PAUSE: Duration = Duration::from_millis(200);
/// Clocks that differ by less than this are considered equal.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);
/// Maximum length of an invitation from standard input.
const INPUT_BYTES_MAX: u64 = 1024;

pub(super) async fn invite(args: &args::Invite) -> Result<(), End> {
    let node = ask::client(&args.client).await?;
    match &args.revoke {
        Some(id) => revoke(&node, id).await,
        None if args.list => list(&node).await,
        None => create(&node, args.valid_for).await,
    }
}

async fn list(node: &Client) -> Result<(), End> {
    let all: Vec<InvitationReport> = node.get("/v1/invitations").await.map_err(anyhow::Error::new)?;
    if all.is_empty() {
        return print("this balancer has no invitations that can be used");
    }
    print(&all.iter().map(|one| format!("{}  valid until {}\n", one.id, one.expires)).collect::<String>())
}

/// Revokes the invitation with an id, or all. The invitation itself can stand for its id.
async fn revoke(node: &Client, given: &str) -> Result<(), End> {
    let id = given.parse::<Invitation>().map_or_else(|_| given.to_owned(), |invitation| invitation.id());
    if !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(anyhow!("--revoke: expected all, or an id from `scrimp invite --list`").into());
    }
    print(&node.post(&format!("/v1/invitations/revoke?id={id}")).await.map_err(anyhow::Error::new)?)
}

async fn create(node: &Client, valid_for: Duration) -> Result<(), End> {
    let path = format!("/v1/invite?for={}s", valid_for.as_secs().max(1));
    let text = node.post(&path).await.map_err(anyhow::Error::new)?;
    let invitation = text.parse::<Invitation>().map_err(anyhow::Error::msg)?;
    let address = invitation.address();
    if address.ip().is_loopback() {
        log::complain(format_args!(
            "Only this machine can use this line, because the balancer's address is {address}: set node.advertise."
        ));
    }
    // Standard output has only the line, so that scripts can use it.
    log::complain(format_args!(
        "Run this line as root on the new machine, within {}. It works once. Add --app NAME:PORT,domain=DOMAIN if an \
         application runs there, and --lb to make it a balancer. Keep the line secret: it gives access to the whole cluster. \
         `scrimp invite --revoke {}` revokes it.",
        humantime::format_duration(valid_for),
        invitation.id()
    ));
    print(&format!("scrimp join {invitation}"))
}

pub(super) async fn join(args: &args::Join) -> Result<(), End> {
    let invitation = read_invitation(&args.invitation)?;
    let role = if args.lb { Role::Balancer } else { Role::Backend };
    // Find all problems of this machine first, because an invitation works only once.
    scrimp_config::compose(role, &"default".parse().map_err(anyhow::Error::new)?, &[], &[], &args.apps)?;
    check_directory(Path::new(scrimp_config::ETC), role)?;
    if Client::new(scrimp_config::admin_socket(role), None).is_running().await {
        return Err(anyhow!("a {} runs on this machine already: stop it first", role.as_str()).into());
    }
    let welcome = scrimp_gossip::accept(&invitation).await.map_err(anyhow::Error::msg)?;
    if let Some(problem) = clock_problem(welcome.time, SystemTime::now()) {
        log::complain(problem);
    }
    write(Path::new(scrimp_config::ETC), role, &welcome, &args.apps)?;
    if role == Role::Balancer {
        name_missing_settings(&scrimp_config::not_copied(&welcome.settings))?;
    }
    start(role).await
}

/// Names the settings that the user must copy by hand. Fails if the balancer cannot start without them.
fn name_missing_settings(keys: &[&str]) -> Result<(), End> {
    if keys.is_empty() {
        return Ok(());
    }
    log::complain(format_args!(
        "An invitation carries no secrets and no long lists. Copy these settings from the other balancer: {}",
        keys.join(", ")
    ));
    let flags = args::Common::default();
    let sources = Sources { read_seed, ..Sources::new(&flags, &environment) };
    let checked = scrimp_config::load(&sources, Purpose::Check(Some(Role::Balancer)));
    checked
        .map(drop)
        .map_err(|errors| End::Invalid(format!("correct this, then start the service scrimp-lb:\n{errors}")))
}

/// Reads the invitation from the argument, or from standard input if that is `-`. The beginning of the line from `scrimp
/// invite` may still be there.
fn read_invitation(given: &str) -> anyhow::Result<Invitation> {
    let mut text = given.to_owned();
    if given == "-" {
        text.clear();
        if std::io::stdin().is_terminal() {
            log::complain("Paste the line from `scrimp invite`, and press Enter:");
        }
        let mut input = std::io::stdin().lock().take(INPUT_BYTES_MAX);
        input.read_line(&mut text).context("cannot read the invitation")?;
    }
    let word = text.split_whitespace().find(|word| !["scrimp", "join"].contains(word));
    word.unwrap_or_default().parse().map_err(anyhow::Error::msg)
}

/// Checks that the directory has no configuration yet, and that this user can write to it.
fn check_directory(directory: &Path, role: Role) -> anyhow::Result<()> {
    let command = command(role);
    for name in ["scrimp.toml", "scrimp.json", "cluster.key"] {
        let file = directory.join(name);
        // A dangling symbolic link counts as existing.
        if file.symlink_metadata().is_ok() {
            return Err(anyhow!(
                "{} exists, so this machine is configured already. Start it with `scrimp {command}`, or move the file away \
                 to join another cluster. The invitation was not used",
                file.display()
            ));
        }
    }
    let existing = directory.ancestors().find(|directory| directory.exists()).unwrap_or(directory);
    access(existing, Access::WRITE_OK | Access::EXEC_OK)
        .map_err(|error| anyhow!("cannot write to {}: {error}: run this as root", directory.display()))
}

/// Returns the name of the command that runs a node.
fn command(role: Role) -> &'static str {
    if role == Role::Balancer { "lb" } else { "backend" }
}

/// Describes the clock skew between this machine and the balancer, if there is any. `theirs` is a Unix time in seconds.
fn clock_problem(theirs: u64, ours: SystemTime) -> Option<String> {
    let ours = ours.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let difference = ours.abs_diff(theirs);
    let direction = if ours > theirs { "ahead of" } else { "behind" };
    (difference > CLOCK_TOLERANCE.as_secs()).then(|| {
        format!(
            "the clock of this machine is {} min {direction} that of the balancer: set the wrong one, for example with \
             `timedatectl set-ntp true`, or certificates and S3 stores may fail",
            difference.div_ceil(60)
        )
    })
}

/// Writes the key and the configuration. Leaves neither if one of them fails.
fn write(directory: &Path, role: Role, welcome: &Welcome, apps: &[String]) -> Result<(), End> {
    let is_plain = |seed: &String| !seed.contains(|c: char| c.is_whitespace() || c.is_control());
    let seeds: Vec<String> = welcome.seeds.iter().filter_map(|seed| read_seed(seed).ok()).filter(is_plain).collect();
    let text = scrimp_config::compose(role, &welcome.cluster, &seeds, &welcome.settings, apps)?;
    let keys: Vec<String> = welcome.keys.iter().map(scrimp_config::key_line).collect();
    let (key, main) = (directory.join("cluster.key"), directory.join("scrimp.toml"));
    if !directory.exists() {
        // The service has another user, who must be able to enter the directory whatever this process's umask is.
        let created = fs::create_dir_all(directory);
        let opened = created.and_then(|()| fs::set_permissions(directory, fs::Permissions::from_mode(0o755)));
        opened.with_context(|| format!("cannot create {}", directory.display()))?;
    }
    keygen::write(&key, &keys.join("\n"), 0o600)?;
    users::share_with_group(&key, 0o640);
    keygen::write(&main, text.trim_end(), 0o644).inspect_err(|_| drop(fs::remove_file(&key)))?;
    print(&format!("wrote {} and {}", key.display(), main.display()))
}

/// Starts the node as a service of this machine. Without one, this process becomes the node.
async fn start(role: Role) -> Result<(), End> {
    let name = format!("scrimp-{}", command(role));
    let commands = if Path::new("/run/systemd/system").is_dir() && Unit::of(role).is_some() {
        vec![format!("systemctl enable --now {name}")]
    } else if Path::new("/run/openrc").is_dir() && Path::new("/etc/init.d").join(&name).exists() {
        vec![format!("rc-update add {name}"), format!("rc-service {name} start")]
    } else {
        let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("scrimp"));
        print(&format!(
            "This machine has no service {name}, so scrimp runs here until Ctrl-C. To start it again: scrimp {}",
            command(role)
        ))?;
        let error = std::process::Command::new(program).arg(command(role)).exec();
        return Err(anyhow!("cannot start `scrimp {}`: {error}", command(role)).into());
    };
    for line in &commands {
        let mut words = line.split(' ');
        let program = words.next().unwrap_or_default();
        let status =
            Command::new(program).args(words).status().await.with_context(|| format!("cannot run {program}"))?;
        if !status.success() {
            return Err(anyhow!("`{line}` failed ({status}): the log of {name} says why").into());
        }
    }
    wait_until_joined(&Client::new(scrimp_config::admin_socket(role), None), &name).await
}

/// Waits until the service has joined the cluster and reports no problem, for at most [`JOIN_TIMEOUT`]. Prints the problems
/// that it has then.
async fn wait_until_joined(node: &Client, name: &str) -> Result<(), End> {
    let began = Instant::now();
    let view = loop {
        let is_late = began.elapsed() > JOIN_TIMEOUT;
        match node.status().await {
            Ok(view) if is_late || (!view.alone.alone && view.problems.is_empty()) => break view,
            Err(error) if is_late => {
                return Err(anyhow::Error::new(error).context(format!("{name} was started")).into());
            }
            _ => sleep(PAUSE).await,
        }
    };
    let problems: String = view.problems.iter().map(|problem| format!("\nproblem: {problem}")).collect();
    if view.alone.alone {
        return Err(anyhow!(
            "{name} runs and tries to join the cluster {}, without success so far{problems}",
            view.cluster
        )
        .into());
    }
    print(&format!("{name} runs and has joined the cluster {}{problems}", view.cluster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_that_is_off_by_more_than_a_minute_is_named() {
        let ours = UNIX_EPOCH + Duration::from_secs(10_000);
        assert_eq!(clock_problem(10_060, ours), None);
        assert!(clock_problem(10_061, ours).unwrap().contains("2 min behind"));
        assert!(clock_problem(6_400, ours).unwrap().contains("60 min ahead of"));
    }
}
