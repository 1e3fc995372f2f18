//! Translates the configuration of scrimplb, nginx and Caddy into one for scrimp (`scrimp translate`).
//!
//! ```text
//! scrimplb's JSON ──► scrimplb ─┐
//! nginx -T ─────────► nginx ────┼──► plan ──► print ──► config.toml, with what to run on which machine
//! caddy adapt ──────► caddy ────┘       └───► notes ──► the lines that could not be translated
//! ```
//!
//! `probe.rs` makes one sample request (a probe) for each kind of request that a site's configuration distinguishes.
//! The translators work out what the old server does with each probe (`handling.rs`). `layout.rs` adds applications and
//! rules until scrimp's own rule table handles the probes in the same way, and notes each difference that remains.
//!
//! This crate does no I/O. Each setting of the input is translated, or known to change no response, or listed in
//! [`Notes::findings`]. Access control fails closed: a setting that is not known to be harmless may refuse requests, so
//! scrimp does not serve the requests that it applies to. `tests/tools/compare_translation.py` compares the results with
//! the real servers.

mod backend;
mod caddy;
mod handling;
mod json;
mod keys;
mod layout;
mod nginx;
mod notes;
mod pattern;
mod plan;
mod print;
mod probe;
mod protection;
mod scrimplb;
mod site;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use json::Json;
pub use notes::{Finding, Notes, SourceLine};
pub use plan::{Origin, Plan};

/// Why an input cannot be read at all.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TranslateError {
    /// The input is malformed.
    #[error("{position}: {message}")]
    Syntax {
        /// The file and line of the error.
        position: SourceLine,
        /// The description of the syntax error.
        message: String,
    },
    /// The input's format is not supported. The message says what to do.
    #[error("{0}")]
    Unknown(&'static str),
}

/// An input file: its name, for messages, and its content.
pub type Input = (Arc<str>, String);

/// Gives access to the files that a configuration refers to: those of nginx's `include`, and password files.
pub trait FileSource {
    /// Returns the content of a file.
    ///
    /// # Errors
    /// If the file cannot be read.
    fn read(&self, path: &str) -> io::Result<String>;

    /// Returns the names in a directory, in any order.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn list(&self, directory: &str) -> io::Result<Vec<String>>;
}

/// Files in memory, by path.
impl FileSource for BTreeMap<&str, &str> {
    fn read(&self, path: &str) -> io::Result<String> {
        self.get(path).map(|text| (*text).to_owned()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        Ok(self.keys().filter_map(|path| path.strip_prefix(directory)?.split('/').next()).map(str::to_owned).collect())
    }
}

/// Translates a configuration, which may be in several files. The format is detected from the content. The plan's
/// `Display` prints the `config.toml`.
///
/// # Errors
/// If the files are malformed, or their format is not supported.
pub fn translate(files: &[Input], file_source: &dyn FileSource) -> Result<Plan, TranslateError> {
    let mut plan = Plan::default();

    let is_json = files.iter().all(|(_, text)| text.trim_start().starts_with('{'));
    let result =
        if is_json { read_json(files, file_source, &mut plan) } else { nginx::read(files, file_source, &mut plan) };

    // If the files are in a known but unsupported format, advice for that format helps more than a syntax error.
    result.map_err(|error| unsupported_format_fix(files).map_or(error, TranslateError::Unknown))?;

    plan.finish();
    Ok(plan)
}

/// Adds the configuration of Caddy or scrimplb to `plan`.
fn read_json(files: &[Input], file_source: &dyn FileSource, plan: &mut Plan) -> Result<(), TranslateError> {
    let mut documents: Vec<Json> =
        files.iter().map(|(name, text)| Json::parse(name, text)).collect::<Result<_, _>>()?;

    match documents.as_mut_slice() {
        [caddy] if caddy.get("apps").is_some() => caddy::read(caddy, file_source, plan),
        all if all.iter().all(scrimplb::is_known) => scrimplb::read(all, plan)?,
        _ => {
            return Err(TranslateError::Unknown(
                "this JSON is neither scrimplb's configuration nor from `caddy adapt`",
            ));
        }
    }
    Ok(())
}

/// Returns advice if the files are a Caddyfile or an HAProxy configuration, which cannot be translated directly.
fn unsupported_format_fix(files: &[Input]) -> Option<&'static str> {
    // Lines that end with a semicolon are nginx's syntax, so they are no sign of another format.
    let lines = || files.iter().flat_map(|(_, text)| text.lines()).filter(|line| !line.trim_end().ends_with(';'));
    let has_directive =
        |names: &[&str]| lines().any(|line| line.split_whitespace().next().is_some_and(|name| names.contains(&name)));

    if has_directive(&["reverse_proxy", "php_fastcgi", "file_server", "respond", "redir", "import"]) {
        Some(
            "this is a Caddyfile, which Caddy must translate first: run `caddy adapt --config /etc/caddy/Caddyfile | scrimp \
             translate - > config.toml`, with the path of your file",
        )
    } else if has_directive(&["global", "defaults", "frontend", "backend"]) {
        Some(
            "HAProxy's configuration is not supported: write an [[app]] for each `backend`, with its servers in `backends` and \
             the hosts and path that lead to it in `domains` and `path`, see settings.md",
        )
    } else {
        None
    }
}
