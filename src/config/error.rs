//! Configuration errors, each with its source position: a file and line, a flag or an environment variable.

use std::cell::RefCell;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The source position where a setting is given, or where it is missing.
///
/// It is printed as `FILE:LINE:COLUMN: KEY`, `--flag` or `SCRIMP_VARIABLE`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourcePosition {
    origin: Origin,
    line_column: Option<(usize, usize)>,
    key: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    /// A command line flag. A flag that can be repeated may include its value: `--bind`, `--app web:8080`.
    Flag(String),
    /// An environment variable.
    Variable(&'static str),
    /// A configuration file.
    File(Arc<Path>),
    /// No flag, variable or file, for example for a missing setting when there is no configuration file.
    Nowhere,
}

impl SourcePosition {
    pub(super) fn flag(flag: impl Into<String>) -> Self {
        Self::new(Origin::Flag(flag.into()))
    }

    pub(super) fn variable(name: &'static str) -> Self {
        Self::new(Origin::Variable(name))
    }

    pub(super) fn file(file: &Arc<Path>) -> Self {
        Self::new(Origin::File(Arc::clone(file)))
    }

    pub(super) fn nowhere() -> Self {
        Self::new(Origin::Nowhere)
    }

    fn new(origin: Origin) -> Self {
        Self { origin, line_column: None, key: String::new() }
    }

    /// Returns this source position with a line and a column, both counted from 1.
    pub(super) fn at(&self, line: usize, column: usize) -> Self {
        Self { line_column: Some((line, column)), ..self.clone() }
    }

    /// Returns the source position of `key` inside the table at this position.
    pub(super) fn key(&self, key: &str) -> Self {
        let dot = if self.key.is_empty() { "" } else { "." };
        // Keys come from the file and are printed to a terminal, so control characters must be escaped.
        let key = format!("{}{dot}{}", self.key, key.escape_debug());
        Self { key, ..self.clone() }
    }

    /// Returns the source position of an element of the list at this position. `number` counts from 1.
    pub(super) fn element(&self, number: usize) -> Self {
        Self { key: format!("{}[{number}]", self.key), ..self.clone() }
    }

    /// Returns the full path of the key: `lb.timeouts`.
    pub(super) fn key_path(&self) -> &str {
        &self.key
    }

    /// Returns the directory that relative paths in a value at this source position refer to: the directory of the
    /// configuration file, or else the current one (an empty path).
    pub(super) fn directory(&self) -> PathBuf {
        match &self.origin {
            Origin::File(file) => file.parent().map_or_default(Path::to_owned),
            _ => PathBuf::new(),
        }
    }

    /// Returns the path of the file, or `None` if this position is not in a file.
    pub(super) fn path(&self) -> Option<&Path> {
        if let Origin::File(file) = &self.origin { Some(file) } else { None }
    }

    /// Returns this source position without key and line, for a message about a whole file.
    pub(super) fn without_key(&self) -> Self {
        Self::new(self.origin.clone())
    }
}

impl fmt::Display for SourcePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.origin {
            Origin::Flag(text) => f.write_str(text)?,
            Origin::Variable(name) => f.write_str(name)?,
            Origin::File(file) => file.display().fmt(f)?,
            Origin::Nowhere => return f.write_str(if self.key.is_empty() { "configuration" } else { &self.key }),
        }

        if let Some((line, column)) = self.line_column {
            write!(f, ":{line}:{column}")?;
        }

        if self.key.is_empty() { Ok(()) } else { write!(f, ": {}", self.key) }
    }
}

/// One configuration error.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigError {
    /// The source position of the invalid or missing setting.
    pub position: SourcePosition,
    /// The problem and how to correct it.
    pub message: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.position, self.message)
    }
}

/// All errors in a configuration, ordered by source: flags, environment, files. Never empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors(pub Vec<ConfigError>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for config_error in &self.0 {
            writeln!(f, "{config_error}")?;
        }

        match self.0.len() {
            1 => f.write_str("1 error in the configuration"),
            many => write!(f, "{many} errors in the configuration"),
        }
    }
}

impl std::error::Error for ConfigErrors {}

/// Collects errors, so that reading continues after the first one and all are reported together.
#[derive(Debug, Default)]
pub(super) struct ErrorCollector(RefCell<Vec<ConfigError>>);

impl ErrorCollector {
    pub(super) fn add(&self, position: SourcePosition, message: impl Into<String>) {
        self.0.borrow_mut().push(ConfigError { position, message: message.into() });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Returns the errors, sorted and without duplicates.
    pub(super) fn into_sorted(self) -> Vec<ConfigError> {
        let mut config_errors = self.0.into_inner();
        config_errors.sort();
        config_errors.dedup();
        config_errors
    }

    /// Returns `value` if there were no errors, and the errors otherwise.
    pub(super) fn into_result<T>(self, value: T) -> Result<T, ConfigErrors> {
        if self.is_empty() { Ok(value) } else { Err(ConfigErrors(self.into_sorted())) }
    }
}
