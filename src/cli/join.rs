//! `scrimp join`: a new machine gets its key and the seeds from a balancer, and starts.

mod redeem;
mod renew;

use std::fs;
use std::io::{BufRead as _, IsTerminal as _, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, anyhow};
use rustix::fs::{Access, access};
use scrimp_config::{Purpose, Sources, args};
use scrimp_gossip::{Applicant, Grant, Invitation, Welcome};
use scrimp_model::member::Role;
use scrimp_model::pass::Pass;
use scrimp_report::log;
use scrimp_sys::users;
use tokio::process::Command;
use tokio::time::sleep;

use super::service::Unit;
use super::{End, environment, inspect, keygen, print, read_seed};
use crate::client::Client;

/// Timeout for a started service to join. It finds out why no balancer answers within 2 s.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Poll interval for the state of the service.
const PAUSE: Duration = Duration::from_millis(200);
/// Clocks that differ by less than this are considered equal.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);
/// Maximum length of an invitation from standard input.
const INPUT_BYTES_MAX: u64 = 4096;

pub(super) async fn run(args: &args::Join) -> Result<(), End> {
    let invitation = read_invitation(&args.invitation)?;
    if args.renew {
        return renew::run(args, &invitation).await;
    }
    let role = if args.lb { Role::Balancer } else { Role::Backend };
    // Find all problems of this machine first, because an invitation may work only once.
    scrimp_config::compose(role, &"default".parse().map_err(anyhow::Error::new)?, &[], &[], &args.apps)?;
    check_directory(Path::new(scrimp_config::ETC), role)?;
    if Client::new(scrimp_config::admin_socket(role), None).is_running().await {
        return Err(anyhow!("a {} runs on this machine already: stop it first", role.as_str()).into());
    }
    let name = inspect(&args::Common { name: args.name.clone(), ..args::Common::default() })?.node.name;
    let applicant = if args.lb { Applicant::Balancer(name) } else { Applicant::Backend(name) };
    let welcome = redeem::redeem(&invitation, &applicant).await?;
    if let Some(problem) = clock_problem(welcome.time, SystemTime::now()) {
        log::complain(problem);
    }
    write(Path::new(scrimp_config::ETC), &welcome, &args.apps)?;
    match &welcome.grant {
        Grant::Balancer { settings, .. } => name_missing_settings(&scrimp_config::not_copied(settings))?,
        Grant::Backend(credentials) => print(&describe(&credentials.pass))?,
    }
    start(role).await
}

/// Says which name a backend has, and which domains it may offer.
fn describe(pass: &Pass) -> String {
    let list = |domains: &Vec<_>| domains.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let domains = pass.domains.as_ref().map_or_else(|| "any domain".to_owned(), list);
    format!("This machine is the backend {}, and may offer {domains}.", pass.node.name)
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
                "{} exists, so this machine is configured already. Start it with `scrimp {command}`, get a backend a new key \
                 with --renew, or move the file away to join another cluster. The invitation was not used",
                file.display()
            ));
        }
    }
    check_writable(directory)
}

/// Checks that this user can write to the directory, or create it.
fn check_writable(directory: &Path) -> anyhow::Result<()> {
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
fn write(directory: &Path, Welcome { cluster, grant, seeds, .. }: &Welcome, apps: &[String]) -> Result<(), End> {
    let (text, keys) = match grant {
        Grant::Balancer { name, keys, settings } => {
            let mut text = scrimp_config::compose(Role::Balancer, cluster, seeds, settings, apps)?;
            if *name != scrimp_config::host_name() {
                text += &format!("\n[node]\nname = \"{name}\"\n");
            }
            (text, keys.iter().map(scrimp_config::key_line).collect::<Vec<_>>().join("\n"))
        }
        Grant::Backend(credentials) => (
            scrimp_config::compose(Role::Backend, cluster, seeds, &[], apps)?,
            scrimp_config::backend_key_text(credentials),
        ),
    };
    let (key, main) = (directory.join("cluster.key"), directory.join("scrimp.toml"));
    if !directory.exists() {
        // The service has another user, who must be able to enter the directory whatever this process's umask is.
        let created = fs::create_dir_all(directory);
        let opened = created.and_then(|()| fs::set_permissions(directory, fs::Permissions::from_mode(0o755)));
        opened.with_context(|| format!("cannot create {}", directory.display()))?;
    }
    keygen::write(&key, &keys, 0o600)?;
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
