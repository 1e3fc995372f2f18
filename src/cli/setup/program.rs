//! Builds a site's configuration file from command-line flags, and checks that its program can start.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use scrimp_config::{ProcessConfig, SiteFile, args};
use scrimp_model::member::Role;
use scrimp_model::name::SiteName;
use scrimp_report::log;
use scrimp_supervisor::process::{self, CommandError};
use scrimp_sys::users::{self, PROGRAM_USER};

use super::services::{Manager, program_variables};
use crate::ExitReason;
use crate::site::invalid;

/// Builds the site file that the flags in `options` describe, for a machine with this role: see
/// [`scrimp_config::compose_site`].
pub(crate) fn site(
    name: Option<&SiteName>,
    options: &args::SiteOptions,
    role: Role,
) -> Result<Option<SiteFile>, ExitReason> {
    let process = choose(options, role).map_err(invalid)?;
    Ok(scrimp_config::compose_site(name, options, process.as_ref())?)
}

/// Returns the program for a machine with this role, or `None` if no command is given. Fails if the program would not
/// be able to start.
#[expect(clippy::disallowed_methods, reason = "the user's shell sets this variable")]
fn choose(options: &args::SiteOptions, role: Role) -> anyhow::Result<Option<ProcessConfig>> {
    if options.command.is_empty() {
        let has_options = options.user.is_some() || options.directory.is_some() || options.environment_file.is_some();
        ensure!(!has_options, "--user, --directory and --environment-file are for a program: add its command after --");
        return Ok(None);
    }

    let program = ProcessConfig {
        command: options.command.clone(),
        directory: Some(absolute(options.directory.as_deref().unwrap_or_else(|| Path::new(".")))?),
        environment_file: options.environment_file.as_deref().map(absolute).transpose()?,
        site_variables: Vec::new(),
        user: choose_user(options.user.as_deref(), role)?,
    };

    let is_service = Manager::of(Role::Backend).is_some();
    let name = program.executable();
    let path = std::env::var_os("PATH").unwrap_or_default();
    match process::check(&program, program_variables()) {
        Ok(()) => Ok(Some(program)),
        Err(error @ CommandError::Directory(_)) if options.directory.is_none() => {
            bail!(
                "{error}. Then run this command in that directory, or set it with --directory. If the program needs \
                 no directory, add `--directory /`"
            )
        }
        // A command from nvm or a Python virtual environment is only in this shell's `PATH`, so suggest its absolute
        // path.
        Err(CommandError::NotFound(shown))
            if is_service
                && let Ok(file) = process::find_program(name, Path::new(""), &path)
                && file.is_absolute() =>
        {
            bail!("the service does not have the PATH of this shell: write {} in place of {shown}", file.display())
        }
        Err(error) => bail!("{error}"),
    }
}

/// Returns an absolute path. It keeps the symbolic links through which the shell has entered the current directory, so
/// that a link such as `/srv/shop/current` can later point to the next release.
#[expect(clippy::disallowed_methods, reason = "the user's shell sets this variable")]
fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    if path.is_absolute() {
        return Ok(path.components().collect());
    }

    let real = std::env::current_dir().context("cannot find the current directory")?;
    let is_current = |shown: &PathBuf| shown.is_absolute() && shown.canonicalize().is_ok_and(|target| target == real);
    let shown = std::env::var_os("PWD").map(PathBuf::from).filter(is_current);
    Ok(shown.unwrap_or(real).join(path).components().collect())
}

/// Returns the user of the program. `None` means that it runs as the user of scrimp.
fn choose_user(given: Option<&str>, role: Role) -> anyhow::Result<Option<String>> {
    if let Some(name) = given.or_else(|| users::user(PROGRAM_USER).map(|_| PROGRAM_USER)) {
        return Ok(Some(name.to_owned()));
    }

    let create = format!("useradd --system --user-group --create-home {PROGRAM_USER}");
    ensure!(
        role == Role::Backend,
        "a balancer's machine has the cluster key, so the program needs a user of its own: choose one with --user, or create \
         the default one with `{create}`"
    );

    log::print_error(format_args!(
        "There is no user {PROGRAM_USER}, so the program will run as the same user as scrimp, and can read this machine's \
         key. To prevent that, create it with `{create}`, and restart scrimp."
    ));
    Ok(None)
}
