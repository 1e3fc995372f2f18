//! Turns the settings of a program into a command that is ready to start.
//!
//! A program is started from a short-lived thread. If it sets `PR_SET_PDEATHSIG` itself, that signal can arrive
//! immediately.

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::{Access, access};
use rustix::process::{Signal, set_parent_process_death_signal, setsid};
use scrimp_config::ProcessConfig;
use scrimp_model::name::Port;
use scrimp_sys::users;
use serde::{Deserialize, Serialize};

use super::account::Account;
use super::environment::HiddenLine;
use super::helper::Task;
use super::{CommandError, environment, explain};

/// The program's `PATH` if it inherits none. It equals the default for systemd services: see systemd.exec(5).
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Checks that a program can start: its user, its directory, its command and its variables. Starts nothing. `inherited`
/// has the variables that the program would get from its backend.
///
/// # Errors
/// The first reason why the program could not start. Checking a program of another user also fails if this process
/// cannot change users.
pub fn check(config: &ProcessConfig, inherited: Vec<(OsString, OsString)>) -> Result<(), CommandError> {
    let account = Account::choose(config.user.as_deref())?;
    ProcessSpec::read(config.clone(), account, inherited, HiddenLine::Refuse).map(drop)
}

/// Replaces this process with a program, in a new session. The program keeps the standard streams, and gets SIGTERM
/// when its parent dies.
///
/// # Errors
/// Like [`check`].
pub fn become_program(config: ProcessConfig, inherited: Vec<(OsString, OsString)>) -> Result<Infallible, CommandError> {
    let account = Account::choose(config.user.as_deref())?;
    let spec = ProcessSpec::new(config, account, inherited)?;

    setsid().map_err(|error| spec.explain(error.into()))?;
    // Make standard input the controlling terminal. Ignore a failure: it may be no terminal, or belong to another
    // session.
    let _ = rustix::process::ioctl_tiocsctty(io::stdin());

    if let Some(Account { name, user, groups, .. }) = &spec.account {
        users::change_to(user, groups, true).map_err(|_| CommandError::cannot_become(name))?;
    }

    // Set the parent death signal only after changing the user, because that change clears it.
    set_parent_process_death_signal(Some(Signal::TERM)).map_err(|error| spec.explain(error.into()))?;

    let mut command = spec.command(&[])?;
    Err(spec.explain(super::with_huge_pages(|| command.stdin(Stdio::inherit()).exec())))
}

/// Searches for a program as `execvp` does: relative to `directory`, and in the directories of `path` if `name` has no
/// slash.
///
/// # Errors
/// `PermissionDenied` if this thread may not execute it, and otherwise `NotFound`.
pub fn find_program(name: &Path, directory: &Path, path: &OsStr) -> io::Result<PathBuf> {
    let has_slash = name.as_os_str().as_encoded_bytes().contains(&b'/');
    let places: Vec<PathBuf> = if has_slash { vec![PathBuf::new()] } else { std::env::split_paths(path).collect() };

    let mut kind = io::ErrorKind::NotFound;
    for file in places.iter().map(|place| directory.join(place).join(name)) {
        match access(&file, Access::EXEC_OK) {
            Ok(()) if file.is_file() => return Ok(file),
            // Report a permission error only for the program itself. An inaccessible directory in `PATH` does not show
            // that the program is there.
            Err(rustix::io::Errno::ACCESS) if has_slash || file.exists() => kind = io::ErrorKind::PermissionDenied,
            _ => {}
        }
    }
    Err(kind.into())
}

/// The validated settings of a program, with the environment variables and the resolved working directory from the time
/// of the validation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProcessSpec {
    config: ProcessConfig,
    /// The working directory with all symbolic links resolved. A restart after a crash reuses it, because the link may
    /// meanwhile point to a release that a deploy has rejected.
    release: Option<OsString>,
    /// `None` for the user of this process.
    pub(super) account: Option<Account>,
    /// The program's environment variables, except those that tell it its ports. If a name occurs twice, the later
    /// value wins.
    variables: Vec<(OsString, OsString)>,
}

impl ProcessSpec {
    /// Collects the program's environment, and checks that `account` can enter its directory and execute it.
    pub(super) fn new(
        config: ProcessConfig,
        account: Option<Account>,
        inherited: Vec<(OsString, OsString)>,
    ) -> Result<Self, CommandError> {
        Self::read(config, account, inherited, HiddenLine::Report)
    }

    fn read(
        config: ProcessConfig,
        account: Option<Account>,
        inherited: Vec<(OsString, OsString)>,
        hidden_line: HiddenLine,
    ) -> Result<Self, CommandError> {
        let mut variables = vec![(OsString::from("PATH"), OsString::from(DEFAULT_PATH))];
        variables.extend(inherited);

        if let Some(Account { name, home, .. }) = &account {
            if !users::can_change_user() {
                return Err(CommandError::cannot_become(name));
            }

            // Drop or replace the variables that describe the user of this process.
            variables.retain(|(name, _)| !name.as_encoded_bytes().starts_with(b"XDG_"));
            variables.extend([("HOME".into(), home.into()), ("USER".into(), name.into())]);
            variables.push(("LOGNAME".into(), name.into()));
        }

        // The site's environment file has several possible paths. Use the first that is not known to be missing, so
        // that an inaccessible file causes an error instead of being skipped.
        let site_file = || config.site_variables.iter().find(|file| !matches!(file.try_exists(), Ok(false)));
        if let Some(file) = config.environment_file.as_ref().or_else(site_file) {
            let read = environment::read(file, account.as_ref(), hidden_line)?;
            variables.extend(read.into_iter().map(|(name, value)| (name.into(), value.into())));
        }

        let spec = Self { config, release: None, account, variables };
        let release = Task::Verify(spec.clone()).run(spec.account.as_ref())?;
        Ok(Self { release, ..spec })
    }

    /// Builds the command, with `ports` as additional variables. Call this with the permissions of the program's user.
    pub(super) fn command(&self, ports: &[(String, Port)]) -> Result<Command, CommandError> {
        let executable = self.config.executable();
        let directory = self.directory()?;

        // The configured working directory may be a symbolic link that a deploy moves to a new release. If the
        // executable is inside it, use the resolved directory for the executable too, so that both come from the same
        // release.
        let in_release =
            || Some(directory.as_ref()?.join(executable.strip_prefix(self.config.directory.as_ref()?).ok()?));
        let mut command = Command::new(in_release().as_deref().unwrap_or(executable));

        command.args(self.config.command.iter().skip(1)).env_clear();
        command.envs(self.variables.iter().cloned()).envs(ports.iter().map(|(name, port)| (name, port.to_string())));
        if let Some(directory) = directory {
            command.env("PWD", &directory).current_dir(directory);
        }
        command.stdin(Stdio::null());
        Ok(command)
    }

    /// Turns an I/O error from starting the program into an error for the user.
    pub(super) fn explain(&self, error: io::Error) -> CommandError {
        let directory = self.config.directory.clone().unwrap_or_default();
        explain(self.config.executable(), self.find(&directory).ok().as_deref(), &self.user(), error)
    }

    /// Searches for the program's file, with its own `PATH` and relative to `directory`.
    fn find(&self, directory: &Path) -> io::Result<PathBuf> {
        let path = self.variables.iter().rfind(|(name, _)| name == "PATH").map(|(_, path)| path.as_os_str());
        find_program(self.config.executable(), directory, path.unwrap_or_default())
    }

    fn user(&self) -> String {
        self.account.as_ref().map_or_else(|| super::OWN_USER.to_owned(), |account| format!("the user {}", account.name))
    }

    /// Returns the program's working directory with symbolic links resolved, so that it stays the same when a deploy
    /// points a link at a new release. Reuses the result from the validation, unless that directory was deleted. `None`
    /// means that no directory is configured. Call this with the permissions of the program's user.
    pub(super) fn directory(&self) -> Result<Option<PathBuf>, CommandError> {
        let release = self.release.as_ref().map(Path::new).filter(|release| release.exists());
        let Some(directory) = release.or(self.config.directory.as_deref()) else { return Ok(None) };

        // Appending "." makes the check fail unless the path is a directory that this user may enter.
        let can_enter = access(directory.join("."), Access::EXEC_OK).map_err(io::Error::from);
        can_enter.and_then(|()| directory.canonicalize()).map(Some).map_err(|error| {
            let shown = directory.display();
            CommandError::Directory(match error.kind() {
                io::ErrorKind::PermissionDenied => format!(
                    "{} cannot enter {shown}: move the program to a directory such as /srv/NAME, and make that readable \
                     with `chmod -R a+rX`",
                    self.user()
                ),
                _ => format!("cannot enter {shown}: {error}; create this directory, or correct the path"),
            })
        })
    }

    /// Checks that this thread can enter the working directory and execute the program. Returns the resolved directory.
    pub(super) fn verify(&self) -> Result<Option<PathBuf>, CommandError> {
        let name = self.config.executable().display().to_string();
        let directory = self.directory()?;

        let file = self.find(&directory.clone().unwrap_or_default()).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => CommandError::NotFound(name.clone()),
            _ => self.explain(error),
        })?;
        match super::script::wrong_line_endings(&file) {
            Some(cause) => Err(CommandError::NoInterpreter(name, cause)),
            None => Ok(directory),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn program_stays_in_its_release_until_that_is_deleted() {
        let temporary = tempfile::tempdir().unwrap();
        let [first, second, link] =
            ["v1", "v2", "current"].map(|name| temporary.path().canonicalize().unwrap().join(name));
        let install = |release: &Path| {
            fs::create_dir(release).unwrap();
            symlink("/bin/sh", release.join("run")).unwrap();
            let _ = fs::remove_file(&link);
            symlink(release, &link).unwrap();
        };

        install(&first);
        let config = ProcessConfig {
            command: vec![link.join("run").into()],
            directory: Some(link.clone()),
            ..ProcessConfig::default()
        };
        let spec = ProcessSpec::new(config, None, Vec::new()).unwrap();
        let assert_starts = |release: &Path| {
            let command = spec.command(&[]).unwrap();
            assert_eq!(command.get_current_dir(), Some(release));
            assert_eq!(command.get_program(), release.join("run"));
        };

        install(&second);
        assert_starts(&first);

        fs::remove_dir_all(&first).unwrap();
        assert_starts(&second);
    }
}
