//! The errors of all providers. This module does no I/O.

use std::time::Duration;

/// A failed call of a provider. The message names the endpoint or the token's file, and never has the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ProviderError {
    /// The class of the failure, which decides about the retry.
    pub kind: ErrorKind,
    /// What went wrong and where, in one line.
    pub message: String,
    /// What the user can do, if anything.
    pub remedy: Option<String>,
}

/// The class of a [`ProviderError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// No usable answer came: a timeout, a failed connection, status 5xx or a malformed response. A write may have
    /// happened all the same.
    Unavailable,
    /// The provider limits our calls. It may say how long to wait, which is at most an hour here.
    RateLimited(Option<Duration>),
    /// A conditional write found other values, or another action is in progress. Nothing was changed.
    Conflict,
    /// The call cannot succeed until the user acts: a wrong, expired or read-only token, or an unknown zone or address.
    Refused,
}

impl ProviderError {
    /// Creates an error without a remedy.
    #[must_use]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), remedy: None }
    }

    /// Adds what the user can do.
    #[must_use]
    pub fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: Some(remedy.into()), ..self }
    }
}
