//! The subcommands of `scrimp` that do not run a node, such as `scrimp check` and `scrimp status`.
//!
//! Most commands have a module of their name. `ask` holds `status`, `members`, `apps`, `reload`, `revoke` and
//! `healthcheck`. `site` holds `deploy`, `add` and `delete`, and `releases` also `publish` and `rollback`. `setup` has
//! the steps that `init` and `join` share.
//! [`client`] calls the admin API, and [`table`] formats its responses. The flags are defined in `scrimp_config::args`.

mod alert;
mod ask;
mod check;
pub mod client;
mod colour;
pub mod demo;
mod deployers;
mod drain;
mod explain;
mod init;
mod invite;
mod join;
mod keygen;
mod password;
mod releases;
mod render;
mod run;
mod seeds;
mod service;
mod setup;
mod site;
pub mod table;
mod top;
mod translate;
mod ui;

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use clap::CommandFactory as _;
use scrimp_config::args::{Cli, Command};
use scrimp_config::{Config, ConfigErrors, Purpose, Sources, args};
use scrimp_model::Failure;
use scrimp_seed::SeedUrl;
use scrimp_sys::address;
use scrimp_sys::address::Advertise;

/// The reason why a command failed. It determines the exit status.
#[derive(Debug)]
pub enum ExitReason {
    /// An error at run time.
    Failed(anyhow::Error),
    /// The configuration is invalid.
    ConfigErrors(ConfigErrors),
    /// A file that the configuration refers to is invalid, such as a certificate.
    Invalid(String),
    /// The command has printed its result and exits with this status, such as that of a program that it has run.
    Status(u8),
}

impl From<anyhow::Error> for ExitReason {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(error)
    }
}

impl From<ConfigErrors> for ExitReason {
    fn from(config_errors: ConfigErrors) -> Self {
        Self::ConfigErrors(config_errors)
    }
}

/// Runs a command that prints a result and exits.
///
/// # Errors
/// If the command fails, or if it is one that runs a node or the demo.
pub async fn run(command: Command) -> Result<(), ExitReason> {
    match command {
        Command::Check(args) => check::run(&args).await,
        Command::Status(args) => ask::status(&args).await,
        Command::Members(args) => ask::members(&args).await,
        Command::Apps(args) => ask::apps(&args).await,
        Command::Ui(args) => ui::run(&args).await,
        Command::Top(args) => top::run(&args).await,
        Command::Explain(args) => explain::explain(&args).await,
        Command::Errors(args) => ask::errors(&args).await,
        Command::Events(args) => explain::events(&args).await,
        Command::Alert(args) => alert::run(&args).await,
        Command::Reload(args) => {
            // When systemd runs this as `ExecReload=`, it inherits the capabilities of the backend's unit. Drop them,
            // because a reload needs none.
            scrimp_sys::users::drop_capabilities().map_err(anyhow::Error::from)?;
            ask::reload(&args).await
        }
        Command::Drain(args) => drain::drain(args).await,
        Command::Undrain(args) => drain::undrain(&args).await,
        Command::Restart(args) => drain::restart(args).await,
        Command::Add(args) => site::add(&args).await,
        Command::Deploy(args) => site::deploy(&args).await,
        Command::Delete(args) => site::delete(&args).await,
        Command::Publish => releases::publish().await,
        Command::Releases(args) => releases::list(&args).await,
        Command::Rollback(args) => releases::rollback(&args).await,
        Command::Applier => site::managed::serve().await,
        Command::ApplierTask => site::managed::run_task().await,
        Command::Run(args) => run::run(&args).await,
        Command::Healthcheck(args) => ask::healthcheck(&args).await,
        Command::Render(args) => render::run(&args).await,
        Command::Translate(args) => translate::run(&args),
        Command::Seeds(args) => seeds::run(&args).await,
        Command::Keygen(args) => keygen::run(&args),
        Command::Password(args) => password::run(&args),
        Command::Init(args) => init::run(&args).await,
        Command::Invite(args) => invite::run(&args).await,
        Command::Join(args) => join::run(&args).await,
        Command::Revoke(args) => ask::revoke(&args).await,
        Command::Admit(args) => ask::admit(&args).await,
        Command::Open(args) => ask::open(&args).await,
        Command::Addresses => addresses().await,
        Command::Completions { shell } => completions(shell),
        Command::ManPages { directory } => man_pages(&directory),
        Command::Demo(_)
        | Command::DemoApp(_)
        | Command::Lb(_)
        | Command::Backend(_)
        | Command::Launcher(_)
        | Command::Php(_)
        | Command::Fpm { .. }
        | Command::Helper => Err(anyhow::anyhow!("this command does not belong here").into()),
    }
}

/// Returns the value of an environment variable, for [`Sources::env`].
#[must_use]
#[expect(clippy::disallowed_methods, reason = "the crate config reads its variables through this function")]
pub fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Validates the address of a seed and returns its canonical form, for [`Sources::read_seed`].
///
/// # Errors
/// If the address is invalid.
pub fn read_seed(url: &str) -> Result<String, Failure> {
    url.parse::<SeedUrl>().map(|url| url.to_string()).map_err(|error| error.to_string().into())
}

/// Reads the configuration for a CLI command that needs only some settings. Key files are not read, and settings that
/// only a running node needs may be missing.
fn inspect(common: &args::Common) -> Result<Config, ConfigErrors> {
    let sources = Sources { read_seed, ..Sources::new(common, &environment) };
    scrimp_config::load(&sources, Purpose::Inspect)
}

/// Writes text to standard output, and appends a newline if it has none.
///
/// # Errors
/// If it cannot be written, because the reader has closed the pipe or the disk is full.
pub fn write_out(text: &str) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    let end = if text.ends_with('\n') { "" } else { "\n" };
    write!(out, "{text}{end}").and_then(|()| out.flush())
}

/// Prints the result of a command. If the reader has closed the pipe, as `head` does, this succeeds too.
fn print(text: &str) -> Result<(), ExitReason> {
    match write_out(text) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(anyhow::Error::new(error).context("cannot write to standard output").into())
        }
        _ => Ok(()),
    }
}

/// Prints `view` as indented JSON that is safe for a terminal.
fn print_json(view: &impl serde::Serialize) -> Result<(), ExitReason> {
    let json = serde_json::to_string_pretty(view).map_err(anyhow::Error::new)?;
    print(&scrimp_report::log::escape_json(&json))
}

/// Like [`print()`], for output of [`table`]. Adds colour if standard output is a terminal.
fn print_table(text: &str) -> Result<(), ExitReason> {
    print(&colour::for_stdout(text))
}

/// Prints the addresses of this machine, and the one that `advertise = "auto"` chooses.
async fn addresses() -> Result<(), ExitReason> {
    let local = address::local_addresses().context("cannot list the addresses of this machine")?;
    let bind = SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, scrimp_config::GOSSIP_PORT));
    let auto = address::resolve(&Advertise::Auto, bind, &[]).await;

    let width = local.iter().map(|address| address.interface.len()).max().unwrap_or(0);
    let mut text = String::new();
    for address in &local {
        let is_auto = auto.as_ref().is_ok_and(|(chosen, _)| chosen.ip() == address.ip);
        let mark = if is_auto { "  <- auto" } else { "" };
        text += &format!("{:width$}  {}{mark}\n", address.interface, address.ip);
    }

    match auto {
        Ok((chosen, reason)) => text += &format!("\nadvertise = \"auto\" chooses {}: {reason}\n", chosen.ip()),
        Err(error) => text += &format!("\nadvertise = \"auto\" finds no address: {error}\n"),
    }
    text += "After a member has responded, auto uses the address at which the members see this node.\n";

    print(&text)
}

fn completions(shell: clap_complete::Shell) -> Result<(), ExitReason> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "scrimp", &mut script);
    print(&String::from_utf8_lossy(&script))
}

/// Writes `scrimp.1`, and `scrimp-COMMAND.1` for each command that is not hidden.
fn man_pages(directory: &Path) -> Result<(), ExitReason> {
    let written = std::fs::create_dir_all(directory).and_then(|()| clap_mangen::generate_to(Cli::command(), directory));
    Ok(written.with_context(|| format!("cannot write the man pages to {}", directory.display()))?)
}
