//! The start of the `scrimp` program. It reads the arguments and the configuration, and runs a node or a command.
//!
//! This code is not in `main.rs`, to keep the binary small: an `async fn` is compiled in the crate that awaits it, and
//! the binary's crate is optimized for speed, while this one is optimized for size. See the release profile in
//! `Cargo.toml`.

use std::fmt::Display;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser as _;
use clap::error::{ContextKind, ContextValue};
use scrimp_cli::demo;
use scrimp_config::args::{Cli, Command, EXIT_CONFIG};
use scrimp_config::{Config, ConfigErrors, Reread, Sources, args};
use scrimp_model::member::Role;
use scrimp_model::redact;
use scrimp_node::ReadConfig;
use scrimp_report::log;
use scrimp_supervisor::process::{self, CommandError};

/// The time after which an idle thread for blocking work exits, and so frees the pages that the allocator keeps for it.
/// Such threads take turns at the work. With tokio's 10 s, all threads of a burst of DNS lookups would stay, and each
/// would keep the memory of the routing tables that it has computed.
const BLOCKING_THREAD_IDLE: Duration = Duration::from_millis(50);

/// Runs the program, and returns its exit status.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return wrong_usage(&error),
    };

    // If this process is taking over from an old one in an upgrade, connect to the old process first, so that any later
    // startup error is reported to it.
    if let Command::Lb(_) | Command::Backend(_) = cli.command {
        if let Some(status) = scrimp_node::detach() {
            return status;
        }
        scrimp_node::connect_old_process();
    }

    // Close inherited file descriptors: a program that runs as another user must not get files that root's shell has
    // left open.
    if matches!(cli.command, Command::Launcher(_) | Command::Helper | Command::Run(_))
        && let Err(error) = scrimp_sys::descriptors::close_inherited()
    {
        return failed(format!("cannot list the open files in /proc: {error}"));
    }

    // One thread is enough here: the proxy's workers and the gossip have their own threads.
    let runtime =
        tokio::runtime::Builder::new_current_thread().thread_keep_alive(BLOCKING_THREAD_IDLE).enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return failed(format!("cannot start the runtime: {error}")),
    };

    let status = runtime.block_on(run(cli.command));
    // Do not wait for threads that may hang in a DNS lookup or a file access.
    runtime.shutdown_background();
    status
}

/// Prints the help, the version or a usage error. Credentials in quoted URLs are redacted, because the error may go to
/// a service's log.
fn wrong_usage(error: &clap::Error) -> ExitCode {
    if let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand)
        && let Some(tip) = args::tip_for(word)
    {
        log::print_error(format_args!("scrimp has no command {word}: {tip}"));
        return ExitCode::from(2);
    }

    let message = error.render().to_string();
    let redacted = redact::urls_in(&message);
    if !error.use_stderr() || redacted == message {
        error.exit();
    }
    log::print_error(redacted.trim_end());
    ExitCode::from(2)
}

async fn run(command: Command) -> ExitCode {
    match command {
        Command::Lb(args) => balancer(args).await,
        Command::Backend(backend) => self::backend(backend).await,
        Command::Launcher(args) => {
            let read = Box::new(move || scrimp_config::processes(&backend_sources(&args)));
            done(process::serve_launcher(read).map_err(Into::into))
        }
        Command::Helper => done(process::serve_helper().map_err(Into::into)),
        Command::Php(args) => php(&args).await,
        Command::Fpm { program, directory } => {
            failed(format!("cannot start {}: {}", program.display(), scrimp_php::become_fpm(&program, &directory)))
        }
        Command::Demo(args) => match demo::run(&args).await {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(error) => failed(format!("{error:#}")),
        },
        Command::DemoApp(args) => done(demo::app::run(args).await),
        tool => scrimp_cli::run(tool).await.map_or_else(end, |()| ExitCode::SUCCESS),
    }
}

async fn balancer(args: args::Balancer) -> ExitCode {
    let config = match first_config(&balancer_sources(&args), Role::Balancer).and_then(start_log) {
        Ok(config) => config,
        Err(status) => return status,
    };

    let load: ReadConfig =
        Arc::new(move |scope| scrimp_config::reread(&balancer_sources(&args), Role::Balancer, scope));
    match scrimp_node::run_balancer(config, load).await {
        // An invalid template or certificate is a configuration error, so exit with the status for an invalid
        // configuration.
        Err(error) if error.is::<scrimp_generate::Error>() || error.is::<scrimp_proxy::tls::TlsError>() => {
            invalid(&format!("{error:#}"))
        }
        outcome => done(outcome),
    }
}

async fn backend(args: args::Backend) -> ExitCode {
    let start = || {
        let config = first_config(&backend_sources(&args), Role::Backend)?;
        if scrimp_node::is_successor() {
            check_downgrade(&config)?;
        }

        // Prepare before any thread starts: capabilities are dropped per thread, so an earlier thread would keep them.
        let launcher = scrimp_node::prepare_backend(&config).map_err(|error| cannot_start(&error))?;
        start_log(config).map(|config| (config, launcher))
    };
    let (config, launcher) = match start() {
        Ok(started) => started,
        Err(status) => return status,
    };

    let load: ReadConfig = Arc::new(move |scope| scrimp_config::reread(&backend_sources(&args), Role::Backend, scope));
    match scrimp_node::run_backend(config, launcher, load).await {
        Ok(status) => ExitCode::from(status),
        Err(error) => error.downcast_ref().map_or_else(|| failed(format!("{error:#}")), cannot_start),
    }
}

/// Reads the configuration with which a node begins. An upgrade skips no site, because the old process still serves it.
fn first_config(sources: &Sources<'_>, role: Role) -> Result<Config, ExitCode> {
    let config = if scrimp_node::is_successor() {
        scrimp_config::reread(sources, role, Reread::All)
    } else {
        scrimp_config::load_for_start(sources, role)
    };
    config.map_err(wrong_config)
}

/// Refuses to replace the old process if this version could not start one of its programs again.
fn check_downgrade(config: &Config) -> Result<(), ExitCode> {
    for program in &config.programs {
        let checked = program.process.check_scrimp_command();
        checked.map_err(|message| invalid(&format!("program {}: {message}", program.name)))?;
    }
    Ok(())
}

async fn php(args: &args::Php) -> ExitCode {
    let port = scrimp_cli::environment("PORT");
    let path = scrimp_cli::environment("PATH").unwrap_or_default();
    let options = scrimp_php::Options {
        directory: &args.directory,
        scripts: &args.scripts,
        has_path_info: args.path_info,
        workers: args.workers,
        timeout: args.timeout,
        fpm: args.fpm.as_deref(),
        port: port.as_deref(),
        search_path: &path,
    };

    match scrimp_php::run(options).await {
        Err(scrimp_php::Error::Invalid(text)) => invalid(&text),
        outcome => done(outcome.map_err(Into::into)),
    }
}

fn balancer_sources(args: &args::Balancer) -> Sources<'_> {
    Sources { apps: &args.apps, ..sources(&args.common) }
}

fn backend_sources(args: &args::Backend) -> Sources<'_> {
    let sources = Sources { apps: &args.apps, restart: args.restart.as_deref(), ..sources(&args.common) };
    Sources { command: &args.command, has_program: false, ..sources }
}

fn cannot_start(error: &CommandError) -> ExitCode {
    print_error(format_args!("scrimp: {error}"));
    ExitCode::from(error.exit_status())
}

fn sources(common: &args::Common) -> Sources<'_> {
    Sources { read_seed: scrimp_cli::read_seed, ..Sources::new(common, &scrimp_cli::environment) }
}

fn wrong_config(config_errors: ConfigErrors) -> ExitCode {
    print_error(config_errors);
    ExitCode::from(EXIT_CONFIG)
}

/// Starts the log with the settings of the configuration.
fn start_log(config: Config) -> Result<Config, ExitCode> {
    log::init(config.log.format, &config.log.filter).map_err(|error| invalid(&error))?;
    Ok(config)
}

/// Prints a message for the user to standard error. In an upgrade, the old process gets it too.
fn print_error(message: impl Display) {
    log::print_error(&message);
    scrimp_node::report_failure(&message.to_string());
}

/// Returns the exit status for `outcome`, after printing its error.
fn done(outcome: anyhow::Result<()>) -> ExitCode {
    outcome.map_or_else(|error| failed(format!("{error:#}")), |()| ExitCode::SUCCESS)
}

/// Prints `error`, and returns exit status 1.
fn failed(error: impl Display) -> ExitCode {
    print_error(format_args!("scrimp: {error}"));
    ExitCode::FAILURE
}

/// Prints `error`, and returns the exit status for an invalid configuration.
fn invalid(error: &str) -> ExitCode {
    print_error(format_args!("scrimp: {error}"));
    ExitCode::from(EXIT_CONFIG)
}

/// Reports how a command has failed, and returns its exit status.
fn end(end: scrimp_cli::ExitReason) -> ExitCode {
    match end {
        scrimp_cli::ExitReason::Failed(error) => failed(format!("{error:#}")),
        scrimp_cli::ExitReason::ConfigErrors(config_errors) => wrong_config(config_errors),
        scrimp_cli::ExitReason::Invalid(error) => invalid(&error),
        scrimp_cli::ExitReason::Status(status) => ExitCode::from(status),
    }
}
