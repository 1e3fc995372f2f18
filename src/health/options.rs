//! The optional parts of a health check: another port, and the expected statuses.
//!
//! This module does no I/O.

use std::fmt;
use std::str::FromStr;

use http::StatusCode;
use scrimp_model::name::Port;

/// The optional parts of a health check. The default has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckOptions {
    /// A separate TCP port to probe. The application's own port must be open too. With `None`, the own port is probed.
    pub port: Option<Port>,
    /// The statuses of a healthy application. Empty means 200 to 399.
    pub statuses: Vec<StatusRange>,
}

impl CheckOptions {
    /// Checks the status of a response. The error is the end of a message whose subject is the request, as in "GET /up
    /// returns 500".
    pub(super) fn check_status(&self, status: StatusCode) -> Result<(), String> {
        let number = status.as_u16();
        match self.statuses.as_slice() {
            [] if status.is_success() || status.is_redirection() => Ok(()),
            [] => Err(format!("returns {number}")),
            ranges if ranges.iter().any(|range| (range.first..=range.last).contains(&number)) => Ok(()),
            ranges => {
                let expected: Vec<String> = ranges.iter().map(ToString::to_string).collect();
                Err(format!("returns {number}, expected {}", expected.join(" or ")))
            }
        }
    }
}

/// One status such as `401`, or a range such as `200-299`, within 200 to 599.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatusRange {
    first: u16,
    last: u16,
}

impl FromStr for StatusRange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.parse::<u16>(), last.parse::<u16>()) {
            (Ok(first @ 200..), Ok(last @ ..600)) if first <= last => Ok(Self { first, last }),
            _ => Err("a status from 200 to 599, or a range like \"200-299\""),
        }
    }
}

impl fmt::Display for StatusRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last { write!(f, "{}", self.first) } else { write!(f, "{}-{}", self.first, self.last) }
    }
}
