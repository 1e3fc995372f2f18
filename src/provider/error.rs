//! The errors of all providers. This module does no I/O.

use std::time::Duration;

/// A failed call to a provider. The message includes the endpoint or the path of the token file, but never the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ProviderError {
    /// The class of the failure, from which the caller decides whether and when to retry.
    pub kind: ErrorKind,
    /// A one-line description of what went wrong, and where.
    pub message: String,
    /// A suggested fix, if there is one.
    pub fix: Option<String>,
}

/// The class of a [`ProviderError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// No usable response arrived: a timeout, a failed connection, status 5xx or a malformed response. A write may have
    /// taken effect anyway.
    Unavailable,
    /// The provider's rate limit was hit. Holds the delay that the provider requests, if any, capped at one hour.
    RateLimited(Option<Duration>),
    /// A conditional DNS write found other values than expected, or the provider is still busy with another operation
    /// on the zone or the floating IP address. Nothing was changed.
    Conflict,
    /// The call cannot succeed until the user acts: a wrong, expired or read-only token, or an unknown zone or address.
    Refused,
}

impl ProviderError {
    /// Creates an error without a suggested fix for the user.
    #[must_use]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), fix: None }
    }

    /// Adds a suggested fix.
    #[must_use]
    pub fn with_fix(self, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..self }
    }
}
