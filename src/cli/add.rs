//! `scrimp add`: puts another program or application on a machine that has joined.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use scrimp_config::{Addition, Config, ETC, Form, NewFile, ProcessConfig, ProgramConfig, Purpose, Sources, args};
use scrimp_model::deploy::TRIAL;
use scrimp_model::member::Role;
use scrimp_report::{ProgramState, log};
use scrimp_sys::users::PROGRAM_USER;

use super::drain::Signals;
use super::service::Unit;
use super::setup::{self, Setup, program, services};
use super::{End, keygen, print, read_seed};

pub(super) async fn run(args: &args::Add) -> Result<(), End> {
    setup::main_file().context("this machine is in no cluster yet: use `scrimp init` or `scrimp join`")?;
    setup::check_writable(Path::new(ETC))?;
    let flags = args::Common::default();
    let old = setup::load(&flags, &[], Purpose::Inspect)?;
    let role = old.role.unwrap_or(Role::Backend);
    let invalid = |error: anyhow::Error| End::Invalid(format!("{error:#}"));
    let process = program::choose(&args.program, role).map_err(invalid)?;
    check_user(args, process.as_ref(), &old).map_err(invalid)?;
    check_applied(&old).await?;
    let has_program = process.is_some() || old.programs.iter().any(|program| program.name == args.name);
    let files = scrimp_config::compose_addition(&Addition {
        program: has_program.then_some(&args.name),
        process: process.as_ref(),
        stop_timeout: args.stop_timeout.as_deref(),
        apps: &args.apps,
    })?;
    let sources = Sources { added: &files, has_program: false, read_seed, ..Sources::new(&flags, &|_| None) };
    let new = scrimp_config::load(&sources, Purpose::Check(Some(role)))?;
    let setup = Setup::new(role, &new, new.programs.first().map(|program| program.name.clone()));
    if setup.roles.contains(&Role::Backend) {
        let new = scrimp_config::load(&sources, Purpose::Check(Some(Role::Backend)))?;
        scrimp_config::check_invited(&old.apps, &new).map_err(End::Invalid)?;
        let closed = Unit::of(Role::Backend).and_then(|unit| unit.inaccessible_files(&new, Role::Backend));
        closed.map_or(Ok(()), |closed| Err(End::Invalid(closed)))?;
    }
    // From here on, a signal must not leave half of the files behind.
    let signals = Signals::new()?;
    let mut written = Vec::new();
    let added = match files.iter().try_for_each(|file| write(file).map(|path| written.push(path))) {
        Ok(()) => reload(&setup).await,
        Err(error) => Err(error),
    };
    let report = match added {
        Ok(report) => report,
        Err(error) => {
            written.iter().for_each(|path| drop(fs::remove_file(path)));
            // Otherwise the status would go on to name the refusal.
            let _ = reload(&setup).await;
            return Err(error.context("nothing was added").into());
        }
    };
    drop(signals);
    let names: Vec<String> = written.iter().map(|path| path.display().to_string()).collect();
    print(&format!(
        "wrote {}\n{report}To remove it, delete these files and run `scrimp reload`.",
        names.join(" and ")
    ))?;
    if let ([first], true) = (&old.programs[..], process.is_some()) {
        log::complain(format_args!(
            "This machine has several programs now. Name one in your deploy scripts: `scrimp restart {}`.",
            first.name
        ));
    }
    let roles = setup.roles.last().copied().into_iter().collect();
    let program = process.is_some().then(|| args.name.clone());
    services::start(&Setup { roles, program, is_first: true }, "").await?;
    if process.is_none() {
        return Ok(());
    }
    if args.apps.is_empty() {
        // A worker has no health check. Only an early exit can show that it is broken.
        print(&format!("the worker {} is on trial for {TRIAL:?}", args.name))?;
        tokio::time::sleep(TRIAL).await;
    }
    let unknown = || format!("{} is added, but its state is unknown", args.name);
    let status = setup::client(Role::Backend).status().await.with_context(unknown)?;
    let added = status.programs.into_iter().find(|one| one.name == args.name.as_str());
    match added.and_then(|added| added.failure) {
        Some(failure) => Err(anyhow!("{} is added, but does not stay up: read its log\n{failure}", args.name).into()),
        None => Ok(()),
    }
}

/// Fails if the files have lost a program that still runs. The reload would stop it, even after a refusal.
async fn check_applied(old: &Config) -> anyhow::Result<()> {
    let running = setup::client(Role::Backend).status().await.map(|status| status.programs).unwrap_or_default();
    let mut removed = running.iter().filter(|program| {
        program.state != ProgramState::Stopping
            && old.programs.iter().all(|written| written.name.as_str() != program.name)
    });
    // A `[program]` without `name` may run under the name of an earlier application.
    let is_renamed = |program: &ProgramConfig| {
        program.form == Form::Unnamed && running.iter().all(|one| one.name != program.name.as_str())
    };
    let renamed = old.programs.iter().filter(|program| is_renamed(program)).count();
    match removed.nth(renamed) {
        Some(program) => bail!("the files no longer have the program {}: run `scrimp reload` first", program.name),
        None => Ok(()),
    }
}

/// Fails if a program would share the default user with another one, without `--user`.
fn check_user(args: &args::Add, process: Option<&ProcessConfig>, old: &Config) -> anyhow::Result<()> {
    let has_default = |process: &ProcessConfig| process.user.as_deref().is_none_or(|user| user == PROGRAM_USER);
    let other = old.programs.iter().find(|program| has_default(&program.process));
    if let Some(other) = other.filter(|_| process.is_some() && args.program.user.is_none()) {
        let (name, other) = (&args.name, &other.name);
        bail!(
            "{other} has the default user already, and programs of one user can read each other's variables: run \
             `useradd --system --user-group --create-home {name}`, and add --user {name}"
        );
    }
    Ok(())
}

fn write(file: &NewFile) -> anyhow::Result<PathBuf> {
    let path = Path::new(ETC).join(&file.path);
    ensure!(path.symlink_metadata().is_err(), "{} exists: choose another name", path.display());
    if let Some(directory) = path.parent().filter(|directory| !directory.exists()) {
        // The service must be able to enter it, and only root may change it, whatever this process's umask is.
        let created =
            fs::create_dir(directory).and_then(|()| fs::set_permissions(directory, fs::Permissions::from_mode(0o755)));
        created.with_context(|| format!("cannot create {}", directory.display()))?;
    }
    keygen::write(&path, file.text.trim_end(), 0o644).map(|()| path)
}

/// Reloads the nodes that run. The backend comes last, so that no refusal follows the start of a program. Returns a line
/// for the last answer.
async fn reload(setup: &Setup) -> anyhow::Result<String> {
    let mut report = String::new();
    for role in
        [Role::Balancer, Role::Backend].into_iter().filter(|role| setup.roles.contains(role) || *role == Role::Backend)
    {
        let node = setup::client(role);
        if node.is_running().await {
            report = node.post("/v1/reload").await.map_err(|error| anyhow!("{error}"))? + "\n";
        }
    }
    Ok(report)
}
