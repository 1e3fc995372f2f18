//! Finds and reads the configuration files, and reads settings from flags and environment variables.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use scrimp_model::name::SiteName;
use scrimp_sys::{paths, text};

use super::SITES_D;
use super::error::{ErrorCollector, SourcePosition};
use super::texts::TextReader;
use super::tree::{self, Node, Parsed, quote};

/// The usual name of the main file in `/etc/scrimp`. `init` and `join` write this file.
pub const MAIN_FILE: &str = "config.toml";

/// The names that the main file may have, one for each syntax.
pub const MAIN_FILES: [&str; 2] = [MAIN_FILE, "config.json"];

/// The former names of the [`MAIN_FILES`], in the same order. A file with such a name is an error.
pub const FORMER_MAIN_FILES: [&str; 2] = ["scrimp.toml", "scrimp.json"];

/// Maximum size of a configuration file, enough for about 10,000 applications.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Maximum number of files in `sites.d`. A node offers at most 256 applications.
const FILES_MAX: usize = 1024;

/// Returns the value of an environment variable. An empty value counts as not set.
pub(super) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Returns a setting from its flag, or else from its environment variable.
pub(super) fn from_flag_or_env(
    flag: Option<&str>,
    name: &str,
    variable: &'static str,
    env: Environment<'_>,
) -> Option<Node> {
    if let Some(text) = flag {
        return Some(Node::word(SourcePosition::flag(name), text));
    }

    let text = env(variable).filter(|text| !text.trim().is_empty())?;
    Some(Node::word(SourcePosition::variable(variable), text.trim()))
}

/// Like [`from_flag_or_env`], for a setting with several values. In the environment variable they are separated by
/// commas.
pub(super) fn list_from_flag_or_env(
    flags: &[String],
    name: &str,
    variable: &'static str,
    env: Environment<'_>,
) -> Vec<Node> {
    if !flags.is_empty() {
        return flags.iter().map(|text| Node::word(SourcePosition::flag(name), text)).collect();
    }

    let text = env(variable).unwrap_or_default();
    let words = text.split(',').map(str::trim).filter(|word| !word.is_empty());
    words.map(|word| Node::word(SourcePosition::variable(variable), word)).collect()
}

/// Returns the application SPECs from `--app`, or else from `SCRIMP_APP`, where white space separates them. The source
/// position of each includes the SPEC, so that an error shows which one is meant.
pub(super) fn specs_from_flag_or_env(flags: &[String], env: Environment<'_>) -> Vec<(SourcePosition, String)> {
    let positioned =
        |origin: &str, spec: &str| (SourcePosition::flag(format!("{origin} {}", quote(spec))), spec.to_owned());
    if !flags.is_empty() {
        return flags.iter().map(|spec| positioned("--app", spec)).collect();
    }

    let text = env("SCRIMP_APP").unwrap_or_default();
    text.split_whitespace().map(|spec| positioned("SCRIMP_APP", spec)).collect()
}

/// The configuration files to read.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Files {
    /// The main file, if there is one.
    pub(super) main: Option<PathBuf>,
    /// The directory of the main file, in which `sites.d` is looked up.
    pub(super) directory: PathBuf,
}

impl Files {
    /// Returns the path of a site's file, or of the main file for `None`. The result is `None` without a main file.
    pub(super) fn path_of(&self, site: Option<&SiteName>) -> Option<PathBuf> {
        match site {
            Some(site) => Some(self.directory.join(SITES_D).join(format!("{site}.toml"))),
            None => self.main.clone(),
        }
    }
}

/// Chooses the files to read. The main file is `named` if that is given, or else the one of [`MAIN_FILES`] that exists in
/// `etc`.
pub(super) fn locate(named: Option<&Path>, etc: &Path, config_errors: &ErrorCollector) -> Files {
    if let Some(file) = named {
        let directory = file.parent().unwrap_or_else(|| Path::new(""));
        return Files { main: Some(file.to_owned()), directory: directory.to_owned() };
    }

    // Ignoring such a file would start a node without its settings.
    for (former, name) in FORMER_MAIN_FILES.into_iter().zip(MAIN_FILES) {
        let file = etc.join(former);
        if file.exists() {
            let message = format!("the main file has a new name: rename it to {}", etc.join(name).display());
            config_errors.add(SourcePosition::file(&Arc::from(file)), message);
        }
    }

    let mut found = MAIN_FILES.map(|name| etc.join(name)).into_iter().filter(|file| may_exist(file));
    let main = found.next();

    if let Some(second) = found.next() {
        let first = etc.join(MAIN_FILE);
        config_errors.add(
            SourcePosition::file(&Arc::from(second)),
            format!("both files exist, this one and {}: remove one", first.display()),
        );
    }

    Files { main, directory: etc.to_owned() }
}

/// Returns whether a file exists. One that cannot be accessed counts as existing, so that reading it reports the error.
pub(super) fn may_exist(file: &Path) -> bool {
    !matches!(file.metadata(), Err(error) if error.kind() == ErrorKind::NotFound)
}

/// Reads and parses a file. If it cannot be read, records an error at `named` (the flag or variable that specifies the
/// file), or else at the file itself. Without a file, returns an empty tree.
pub(super) fn parse_file(
    reader: &TextReader,
    path: Option<&Path>,
    named: Option<SourcePosition>,
    config_errors: &ErrorCollector,
) -> Parsed {
    let Some(path) = path else {
        return Parsed { root: Node::empty(SourcePosition::nowhere()), is_fully_parsed: true };
    };

    let file = Arc::from(path);
    match reader.read(Some(path), path, read_text) {
        Ok(text) => tree::parse(&file, &text, config_errors),
        Err(error) => {
            let position = SourcePosition::file(&file);
            let message = format!("cannot read {}: {error}{}", path.display(), unreadable_fix(path));
            config_errors.add(named.unwrap_or_else(|| position.clone()), message);
            Parsed { root: Node::empty(position), is_fully_parsed: false }
        }
    }
}

/// Lists the TOML files of a directory, sorted by name. Hidden files are ignored.
pub(super) fn list_directory(directory: &Path, config_errors: &ErrorCollector) -> Vec<PathBuf> {
    let position = || SourcePosition::file(&Arc::from(directory));
    let mut files: Vec<PathBuf> = match std::fs::read_dir(directory) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()).filter(|path| is_visible_toml(path)).collect(),
        Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
        Err(error) => {
            config_errors.add(position(), format!("cannot read this directory: {error}: check its permissions"));
            return Vec::new();
        }
    };

    files.sort();
    if files.len() > FILES_MAX {
        let count = files.len();
        config_errors.add(position(), format!("this directory has {count} files, more than {FILES_MAX}: remove some"));
        files.truncate(FILES_MAX);
    }
    files
}

fn is_visible_toml(path: &Path) -> bool {
    let is_hidden = path.file_name().is_none_or(|name| name.as_encoded_bytes().starts_with(b"."));
    !is_hidden && path.extension().is_some_and(|extension| extension == "toml")
}

/// Returns a suggested fix to append to the error about a file that cannot be read. It is empty if the cause is unknown.
pub(super) fn unreadable_fix(path: &Path) -> &'static str {
    match paths::open(path).map_err(|error| error.kind()) {
        Err(ErrorKind::NotFound) => ": check the path",
        Err(ErrorKind::PermissionDenied) => {
            ": run scrimp as a user that may read it, or give that user read permission"
        }
        Ok(_) if path.is_dir() => ": specify a file in it",
        _ => "",
    }
}

/// Reads a text file of at most 1 MiB.
pub(super) fn read_text(path: &Path) -> Result<String, String> {
    text::read_file(path, FILE_BYTES_MAX).map_err(|error| error.to_string())
}
