//! The argument of `scrimp open`.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

/// Identifies the closed routes of one site for `scrimp open`: 16 hexadecimal digits. A backend chooses the names of its
/// routes, so these are not safe to paste into a shell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClosedId(pub u64);

impl fmt::Display for ClosedId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for ClosedId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(Self)
    }
}
