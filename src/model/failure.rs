//! An error as data: a message, a cause and a suggested fix.

use std::error::Error;
use std::{fmt, io};

use serde::{Deserialize, Serialize};

/// An error for the user. It is displayed as `TEXT: CAUSE. What to do: FIX`.
///
/// The parts stay separate until `Display` joins them, and no code parses the result. Text that is quoted from another
/// program can therefore never pose as the fix. JSON has the displayed sentence. To send a failure to another node
/// or process, use its [parts](Failure::into_parts).
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "String", into = "Box<str>")]
pub struct Failure {
    text: String,
    /// The description of the error behind this one.
    cause: Option<String>,
    fix: Option<String>,
}

impl Failure {
    /// Creates a failure with a suggested fix. Use `From` for one without.
    #[must_use]
    pub fn new(text: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::from(text.into()).with_fix(fix)
    }

    /// Returns the `Failure` that an I/O error wraps, or else a new one with the error's message.
    #[must_use]
    pub fn of(error: &io::Error) -> Self {
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Self>());
        inner.cloned().unwrap_or_else(|| error.to_string().into())
    }

    /// Wraps this failure in a new one with the message `text`. This one becomes the cause, and the fix is kept.
    #[must_use]
    pub fn context(&self, text: impl Into<String>) -> Self {
        Self { text: text.into(), cause: Some(self.description()), fix: self.fix.clone() }
    }

    /// Returns a copy whose description is passed through `change`, for example to add a prefix or to hide secrets.
    #[must_use]
    pub fn reword(&self, change: impl FnOnce(String) -> String) -> Self {
        Self { text: change(self.description()), cause: None, fix: self.fix.clone() }
    }

    /// Replaces the fix.
    #[must_use]
    pub fn with_fix(self, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..self }
    }

    /// Sets the fix, unless the failure already has one.
    #[must_use]
    pub fn or_fix(self, fix: impl Into<String>) -> Self {
        if self.fix.is_some() { self } else { self.with_fix(fix) }
    }

    /// Returns the description and the fix. `From` joins them again.
    #[must_use]
    pub fn into_parts(self) -> (String, Option<String>) {
        (self.description(), self.fix)
    }

    /// Returns the message followed by the cause, without the fix.
    #[must_use]
    pub fn description(&self) -> String {
        self.cause.as_ref().map_or_else(|| self.text.clone(), |cause| format!("{}: {cause}", self.text))
    }

    /// Returns what the user should do, if that is known.
    #[must_use]
    pub fn fix(&self) -> Option<&str> {
        self.fix.as_deref()
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self { text, cause: None, fix: None }
    }
}

impl From<(String, Option<String>)> for Failure {
    fn from((text, fix): (String, Option<String>)) -> Self {
        Self { text, cause: None, fix }
    }
}

impl From<Failure> for Box<str> {
    fn from(failure: Failure) -> Self {
        failure.to_string().into()
    }
}

impl From<&str> for Failure {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<&String> for Failure {
    fn from(text: &String) -> Self {
        text.clone().into()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description())?;
        if let Some(fix) = &self.fix {
            write!(f, ". What to do: {fix}")?;
        }
        Ok(())
    }
}

impl Error for Failure {}
