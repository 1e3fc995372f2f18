//! `scrimp php`: a program that starts PHP-FPM, and serves a directory of scripts and static files over HTTP.
//!
//! ```text
//!  request ──► root: which file? ──► a static file ──► scrimp_files
//!                                └─► a script ──► cgi: its variables ──► fastcgi ──► fpm
//! ```
//!
//! The program has only the permissions of the site's user, and knows nothing of the cluster.

mod cgi;
mod fastcgi;
mod fpm;
mod respond;
mod root;

use std::io;
use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub use fpm::become_fpm;
use tokio::signal::unix::{SignalKind, signal};

use crate::fpm::Fpm;
use crate::respond::Site;
use crate::root::DocumentRoot;

/// The settings of `scrimp php`.
#[derive(Debug, Clone, Copy)]
pub struct Options<'a> {
    /// The document root. Its links are followed once, at the start.
    pub directory: &'a Path,
    /// Paths like `/wp-admin`, at or below which scripts may run. Scripts directly in `directory` may always run.
    pub scripts: &'a [String],
    /// Whether a script gets the rest of the path as `PATH_INFO`.
    pub has_path_info: bool,
    /// Maximum number of scripts that run at once.
    pub workers: u16,
    /// The time after which a script is killed, in whole seconds.
    pub timeout: Duration,
    /// The binary of PHP-FPM. With `None`, it is searched for in `PATH` and `/usr/sbin`.
    pub fpm: Option<&'a Path>,
    /// The value of the environment variable `PORT`.
    pub port: Option<&'a str>,
    /// The value of the environment variable `PATH`.
    pub search_path: &'a str,
}

/// The reason why `scrimp php` has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting is invalid, and FPM was not started. The message says how to fix it.
    #[error("{0}")]
    Invalid(String),
    /// FPM or the port has failed.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// Writes a line to the program's log.
fn print_fix(line: &str) {
    scrimp_report::log::print_error(format_args!("scrimp php: {line}"));
}

/// Serves until SIGTERM or SIGINT, and then finishes the open requests.
///
/// # Errors
/// If a setting is invalid, if FPM or the port cannot be started, or if FPM exits by itself.
pub async fn run(options: Options<'_>) -> Result<(), Error> {
    let invalid = |text: &str| Error::Invalid(text.to_owned());
    let port = options.port.and_then(|port| port.parse::<NonZeroU16>().ok());
    let port = port
        .ok_or_else(|| invalid("the variable PORT has no port: give the application port = \"auto\", or set PORT"))?;

    let root = DocumentRoot::new(options.directory, options.scripts, options.has_path_info).map_err(Error::Invalid)?;
    let program = fpm::find(options.fpm, options.search_path).map_err(Error::Invalid)?;
    if rustix::process::geteuid().is_root() {
        return Err(invalid("scripts must not run as root: give the program a user, with --user or user = \"NAME\""));
    }

    root.log_protections();

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    let mut fpm = Fpm::start(&program, options.workers, options.timeout).await?;
    let listener = scrimp_files::listen((Ipv4Addr::LOCALHOST, port.get()).into())
        .map_err(|error| io::Error::other(format!("cannot listen at 127.0.0.1:{port}: {error}")))?;
    let site = Arc::new(Site::new(root, fastcgi::Client::new(fpm.socket(), options.workers, options.timeout)));

    let mut is_stopping = false;
    let stop = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        is_stopping = true;
    };
    let outcome = tokio::select! {
        biased;
        served = scrimp_files::serve(listener, scrimp_files::HalfClose::Cancel, stop, move |request| Arc::clone(&site).respond(request)) => served,
        exit = fpm.exit() => Err(exit),
    };

    fpm.stop().await;

    // Ignore errors after a stop signal: a supervisor may have sent the signal to FPM too, which then exits early.
    if is_stopping { Ok(()) } else { Ok(outcome?) }
}
