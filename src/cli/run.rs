//! Runs a command with the user, working directory and environment of a program. This serves `scrimp run`, and the
//! migration command of a deploy.
//!
//! A child process, `scrimp run --child`, replaces itself by the command. It has its own session and terminal.

mod terminal;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process, kill_process_group, set_parent_process_death_signal};
use scrimp_config::{ETC, ProcessConfig, Purpose, SiteFile, args};
use scrimp_model::name::{ProgramName, SiteName};
use scrimp_report::log;
use scrimp_supervisor::process;
use terminal::Terminal;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::ExitReason;
use super::drain::Signals;
use super::setup::{self, services};

/// Timeout for reading the remaining output after a command has exited. A background process that the command has left
/// behind could keep the pipe open forever.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn run(args: &args::Run) -> Result<(), ExitReason> {
    setup::check_writable(Path::new(ETC))?;
    if args.child {
        return become_command(args);
    }

    let mut signals = Signals::new()?;
    let mut command = command(&["run", "--child"], args.candidate.as_ref(), &args.program, &args.command);
    if args.candidate.is_some() {
        set_parent_process_death_signal(Some(Signal::TERM)).context("cannot follow the deploy")?;
        command.stdin(Stdio::null());
    }

    let terminal = Terminal::attach(&mut command).context("cannot open a pseudoterminal")?;
    let mut child = Group(command.spawn().context("cannot start the command")?);
    drop(command);

    let status = loop {
        tokio::select! {
            status = child.0.wait() => break status,
            signal = signals.next() => child.send(signal),
        }
    };

    if let Some(mut terminal) = terminal {
        let _ = timeout(OUTPUT_TIMEOUT, &mut terminal.output_ended).await;
    }

    Err(ExitReason::Status(status.map_or(1, process::exit_status)))
}

/// Runs a deploy's migration command with the user, directory and environment that `program` has in the version of
/// `site` that is being deployed. The command gets SIGTERM if the future is dropped or this process dies. It runs under
/// `scrimp run`, which keeps `lock` open, so that no second migration can start alongside it.
pub(super) async fn migrate(
    site: &SiteName,
    program: &ProgramName,
    words: &[OsString],
    lock: &File,
) -> anyhow::Result<()> {
    let (output, writer) = io::pipe()?;
    let mut command = command(&["run"], Some(site), program, words);
    command.stdin(lock.try_clone()?).stdout(writer.try_clone()?).stderr(writer).process_group(0);
    let mut child = Group(command.spawn()?);
    drop(command);

    // Relay the output through a pipe. If the command wrote directly to this process's output, a closed SSH connection
    // would kill it.
    let copied = copy(output, io::stdout());
    let status = process::exit_status(child.0.wait().await?);
    let _ = timeout(OUTPUT_TIMEOUT, copied).await;

    ensure!(status == 0, "the command has exited with status {status}");
    Ok(())
}

/// Copies bytes on a new thread. Keeps reading even if `to` is closed. The returned channel completes when `from`
/// reaches its end.
fn copy(mut from: impl Read + Send + 'static, mut to: impl Write + Send + 'static) -> oneshot::Receiver<()> {
    let (end, ended) = oneshot::channel();
    std::thread::spawn(move || {
        let mut bytes = [0; 4096];
        while let Ok(count @ 1..) = from.read(&mut bytes) {
            let _ = to.write_all(&bytes[..count]).and_then(|()| to.flush());
        }
        end.send(())
    });

    ended
}

/// A child process that leads a process group, or is about to. Dropping it sends SIGTERM to the group.
struct Group(Child);

impl Group {
    fn send(&self, signal: Signal) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process_group(group, signal).or_else(|_| kill_process(group, signal));
        }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.send(Signal::TERM);
    }
}

/// Builds the command line `scrimp SUBCOMMAND [--candidate=SITE] PROGRAM -- WORDS`.
fn command(subcommand: &[&str], candidate: Option<&SiteName>, program: &ProgramName, words: &[OsString]) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("scrimp").args(subcommand).args(candidate.map(|site| format!("--candidate={site}")));
    command.args([program.as_str(), "--"]).args(words);
    command
}

/// Replaces this process by the command, with the user, directory and variables of the program. Returns only on an
/// error.
fn become_command(args: &args::Run) -> Result<(), ExitReason> {
    let candidate = args.candidate.as_ref().map(|site| SiteFile::read(site, SiteFile::candidate_path(site)));
    let candidate = candidate.transpose().map_err(ExitReason::Invalid)?;
    let programs = match &candidate {
        Some(site) => setup::load_site_alone(site).programs,
        None => setup::load(&args::Common::default(), None, Purpose::Inspect)?.programs,
    };

    let Some(program) = programs.iter().find(|program| program.name == args.program) else {
        let names: Vec<&str> = programs.iter().map(|program| program.name.as_str()).collect();
        let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        return Err(ExitReason::Invalid(format!(
            "this machine has no program {}. Its programs: {known}",
            args.program
        )));
    };

    let mut variables = services::program_variables();
    let of_terminal = |name: &str| Some((name.into(), super::environment(name)?.into()));
    variables.extend(["TERM", "LANG"].into_iter().filter_map(of_terminal));

    let Err(error) =
        process::become_program(ProcessConfig { command: args.command.clone(), ..program.process.clone() }, variables);
    log::print_error(format_args!("scrimp: {error}"));
    Err(ExitReason::Status(error.exit_status()))
}
