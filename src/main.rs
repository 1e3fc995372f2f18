//! The `scrimp` program. It reads the arguments and the configuration, runs a node or a command, and returns the exit
//! status.

use std::fmt::Display;
use std::process::ExitCode;

use clap::Parser as _;
use scrimp_cli::demo;
use scrimp_config::args::{Cli, Command, EXIT_CONFIG};
use scrimp_config::{Config, ConfigErrors, Purpose, Sources, args};
use scrimp_model::member::Role;
use scrimp_model::redact;
use scrimp_report::log;

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return wrong_usage(&error),
    };
    if let Command::Lb(_) = cli.command {
        if let Some(status) = scrimp_node::detach() {
            return status;
        }
        scrimp_node::connect_old_process();
    }
    // One thread is enough here: the proxy's workers and the gossip have their own threads.
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return failed(format!("cannot start the runtime: {error}")),
    };
    let status = runtime.block_on(run(cli.command));
    // Do not wait for threads that may hang in a DNS lookup or a file access.
    runtime.shutdown_background();
    status
}

/// Prints the help, the version or a mistake in the arguments. A mistake may quote a URL, and go to a service's log.
fn wrong_usage(error: &clap::Error) -> ExitCode {
    let message = error.render().to_string();
    let redacted = redact::urls_in(&message);
    if !error.use_stderr() || redacted == message {
        error.exit();
    }
    log::complain(redacted.trim_end());
    ExitCode::from(2)
}

async fn run(command: Command) -> ExitCode {
    match command {
        Command::Lb(args) => balancer(args).await,
        Command::Backend(backend) => self::backend(backend).await,
        Command::Demo(args) => match demo::run(&args).await {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(error) => failed(format!("{error:#}")),
        },
        Command::DemoApp(args) => done(demo::app::run(args.listen, &args.name).await),
        tool => scrimp_cli::run(tool).await.map_or_else(end, |()| ExitCode::SUCCESS),
    }
}

async fn balancer(args: args::Balancer) -> ExitCode {
    let load = move || {
        scrimp_config::load(&Sources { apps: &args.apps, ..sources(&args.common) }, Purpose::Run(Role::Balancer))
    };
    let config = match start(&load) {
        Ok(config) => config,
        Err(status) => return status,
    };
    match scrimp_node::run_balancer(config, Box::new(load)).await {
        // Templates and certificates belong to the configuration, so their errors have its exit status.
        Err(error) if error.is::<scrimp_generate::Error>() || error.is::<scrimp_proxy::tls::TlsError>() => {
            invalid(&format!("{error:#}"))
        }
        outcome => done(outcome),
    }
}

async fn backend(args: args::Backend) -> ExitCode {
    let program = args.command.clone();
    let load = move || {
        let sources = Sources { apps: &args.apps, restart: args.restart.as_deref(), ..sources(&args.common) };
        scrimp_config::load(&Sources { has_program: !args.command.is_empty(), ..sources }, Purpose::Run(Role::Backend))
    };
    let config = match start(&load) {
        Ok(config) => config,
        Err(status) => return status,
    };
    match scrimp_node::run_backend(config, &program, Box::new(load)).await {
        Ok(status) => ExitCode::from(status),
        Err(error) => match error.downcast_ref::<scrimp_offer::process::CommandError>() {
            Some(cause) => {
                complain(format_args!("scrimp: {cause}"));
                ExitCode::from(cause.exit_status())
            }
            None => failed(format!("{error:#}")),
        },
    }
}

fn sources(common: &args::Common) -> Sources<'_> {
    Sources { read_seed: scrimp_cli::read_seed, ..Sources::new(common, &scrimp_cli::environment) }
}

/// Reads the configuration and starts the log with its settings.
fn start(load: &impl Fn() -> Result<Config, ConfigErrors>) -> Result<Config, ExitCode> {
    let config = load().map_err(|config_errors| {
        complain(config_errors);
        ExitCode::from(EXIT_CONFIG)
    })?;
    log::init(config.log.format, &config.log.filter).map_err(|error| {
        complain(format_args!("scrimp: {error}"));
        ExitCode::from(EXIT_CONFIG)
    })?;
    Ok(config)
}

/// Prints a message for the user to standard error. If this process should replace an older one, that gets it too.
fn complain(message: impl Display) {
    log::complain(&message);
    scrimp_node::report_failure(&message.to_string());
}

fn done(outcome: anyhow::Result<()>) -> ExitCode {
    outcome.map_or_else(|error| failed(format!("{error:#}")), |()| ExitCode::SUCCESS)
}

fn failed(error: impl Display) -> ExitCode {
    complain(format_args!("scrimp: {error}"));
    ExitCode::FAILURE
}

fn invalid(error: &str) -> ExitCode {
    complain(format_args!("scrimp: {error}"));
    ExitCode::from(EXIT_CONFIG)
}

fn end(end: scrimp_cli::End) -> ExitCode {
    match end {
        scrimp_cli::End::Failed(error) => failed(format!("{error:#}")),
        scrimp_cli::End::ConfigErrors(config_errors) => {
            complain(config_errors);
            ExitCode::from(EXIT_CONFIG)
        }
        scrimp_cli::End::Invalid(error) => invalid(&error),
        scrimp_cli::End::Silent => ExitCode::FAILURE,
        scrimp_cli::End::Status(status) => ExitCode::from(status),
    }
}
