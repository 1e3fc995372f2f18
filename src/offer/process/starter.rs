//! Starts a backend's program: directly if it has the user of the node, and otherwise through the launcher.

use std::io::{self, IsTerminal as _};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use rustix::process::{DumpableBehavior, Pid, set_dumpable_behavior};
use scrimp_config::{Config, ConfigErrors, ProgramConfig};
use scrimp_sys::program::inherited_variables;
use scrimp_sys::users;
use tokio::process::Command;

use super::account::Account;
use super::launcher::Launcher;
use super::spec::{ProcessSpec, Versions};
use super::{CommandError, Handle, Output, Program, with_huge_pages};

/// Reads the configuration again, from the same sources as at the start.
pub type ReadConfig = Box<dyn Fn() -> Result<Config, ConfigErrors> + Send>;

/// Starts the program of a backend.
pub struct Starter {
    read: ReadConfig,
    mode: LaunchMode,
}

enum LaunchMode {
    /// The program is a child of the node.
    Direct(Versions<ProcessSpec>),
    /// The launcher has the specs, because the node must not choose the command or see its variables.
    Launcher(Arc<Launcher>, Versions<ProgramConfig>),
}

impl Starter {
    /// Prepares the start of `program`, if there is one. In any case, a process that is not root then drops its
    /// capabilities. Must be called in a tokio runtime, and before a thread starts: each thread has its own.
    ///
    /// # Errors
    /// If the program could not start, or the capabilities stay.
    pub fn new(program: Option<&ProgramConfig>, read: ReadConfig) -> Result<Option<Self>, CommandError> {
        let fail = |error| CommandError::Other("the backend".to_owned(), error);
        let account = program.map(|program| Account::choose(program.user.as_deref()));
        let mode = match account.transpose().map_err(CommandError::User)?.flatten() {
            Some(_) if users::can_change_user() => {
                LaunchMode::Launcher(Launcher::start().map_err(fail)?, Versions::new())
            }
            _ => LaunchMode::Direct(Versions::new()),
        };
        users::drop_capabilities().map_err(fail)?;
        let Some(program) = program else { return Ok(None) };
        // Otherwise each process of the same user can read this one's environment and memory. This also ends core dumps.
        set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(|error| fail(error.into()))?;
        let mut starter = Self { read, mode };
        starter.propose(program.clone())?;
        starter.keep();
        Ok(Some(starter))
    }

    /// Returns whether the program has another user than this process.
    #[must_use]
    pub fn has_own_user(&self) -> bool {
        matches!(self.mode, LaunchMode::Launcher(..))
    }

    /// Returns the settings in use, or with `is_next` those from [`Starter::read_again`].
    pub(crate) fn config(&self, is_next: bool) -> Option<&ProgramConfig> {
        match &self.mode {
            LaunchMode::Direct(specs) => specs.get(is_next).ok().map(|spec| &spec.config),
            LaunchMode::Launcher(_, configs) => configs.get(is_next).ok(),
        }
    }

    /// Reads and checks `[program]` and the environment file. The old ones stay in use until [`Starter::keep`].
    pub(crate) fn read_again(&mut self) -> Result<(), CommandError> {
        self.propose(read_program(&self.read)?.0)
    }

    fn propose(&mut self, config: ProgramConfig) -> Result<(), CommandError> {
        match &mut self.mode {
            LaunchMode::Direct(specs) => {
                let spec = ProcessSpec::new(config, inherited_variables())?;
                if let Some(account) = &spec.account {
                    return Err(CommandError::cannot_become(&account.name));
                }
                specs.propose(spec);
            }
            LaunchMode::Launcher(launcher, configs) => {
                launcher.read_again(&config)?;
                configs.propose(config);
            }
        }
        Ok(())
    }

    /// Uses the settings from [`Starter::read_again`] for all further starts.
    pub(crate) fn keep(&mut self) {
        match &mut self.mode {
            LaunchMode::Direct(specs) => specs.keep(),
            LaunchMode::Launcher(launcher, configs) => {
                launcher.keep();
                configs.keep();
            }
        }
    }

    /// Starts the program, with the variables in `ports`. With `is_next`, it has the settings from
    /// [`Starter::read_again`], and the end of its output is kept: see [`Program::output`].
    pub(crate) fn start(&self, ports: &[(String, String)], is_next: bool) -> Result<Program, CommandError> {
        let (name, output) = (self.config(is_next).ok_or(CommandError::Empty)?.name(), Output::default());
        let fail = |error| CommandError::Other(name.display().to_string(), error);
        let streams = output.streams(name, is_next).map_err(fail)?;
        let handle = match &self.mode {
            LaunchMode::Direct(specs) => spawn(specs.get(is_next)?, ports, streams)?,
            LaunchMode::Launcher(launcher, _) => {
                let [first, second] = streams.map(|stream| output.write_only(stream).map_err(fail));
                Handle::Launched(launcher.launch(ports, [first?, second?], is_next)?)
            }
        };
        Ok(Program { handle, output })
    }

    /// Waits until no program can be started or stopped any more, because the launcher has ended.
    pub(crate) async fn wait_until_broken(&self) {
        match &self.mode {
            LaunchMode::Direct(_) => std::future::pending().await,
            LaunchMode::Launcher(launcher, _) => launcher.lost.cancelled().await,
        }
    }
}

/// Reads the configuration, and returns its `[program]` and its main file.
pub(super) fn read_program(read: &ReadConfig) -> Result<(ProgramConfig, Option<PathBuf>), CommandError> {
    let config = read().map_err(|config_errors| CommandError::Config(config_errors.to_string()))?;
    let missing = "the configuration has no [program] any more: add it, or restart the backend itself";
    let program = config.program.ok_or_else(|| CommandError::Config(missing.to_owned()))?;
    Ok((program, config.files.into_iter().next()))
}

/// Starts a program as a child of this process.
pub(super) fn spawn(
    spec: &ProcessSpec,
    ports: &[(String, String)],
    streams: [OwnedFd; 2],
) -> Result<Handle, CommandError> {
    let mut command = Command::from(spec.command(ports, streams)?);
    let input = if io::stdin().is_terminal() { Stdio::null() } else { Stdio::inherit() };
    command.stdin(input).kill_on_drop(true);
    let child = with_huge_pages(|| command.spawn()).map_err(|error| spec.explain(error))?;
    let group = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    Ok(Handle::Child { child, group })
}
