//! The key `rate`: how many requests a client may send in a second, a minute or an hour.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::shorten;

/// The unit of a [`Rate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Period {
    /// `s`.
    Second,
    /// `m`.
    Minute,
    /// `h`.
    Hour,
}

impl Period {
    /// Returns the unit as it is written.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Second => "s",
            Self::Minute => "m",
            Self::Hour => "h",
        }
    }

    /// Returns the length of the period.
    #[must_use]
    pub fn duration(self) -> Duration {
        match self {
            Self::Second => Duration::from_secs(1),
            Self::Minute => Duration::from_mins(1),
            Self::Hour => Duration::from_hours(1),
        }
    }
}

/// A rate such as `20/s`. Gossip and JSON carry it as text. To compare speeds, use [`Rate::interval`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rate {
    count: NonZeroU32,
    period: Period,
}

impl Rate {
    /// The largest number of requests in a rate, and the largest `burst`.
    pub const COUNT_MAX: u32 = 1_000_000;

    /// Returns the number of requests in each period.
    #[must_use]
    pub fn count(self) -> NonZeroU32 {
        self.count
    }

    /// Returns the unit.
    #[must_use]
    pub fn period(self) -> Period {
        self.period
    }

    /// Returns the time between two requests at this rate: from 1 µs to 1 h.
    #[must_use]
    pub fn interval(self) -> Duration {
        self.period.duration() / self.count.get()
    }
}

impl FromStr for Rate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let read = || {
            // The parser of integers would accept a leading `+`.
            if text.starts_with('+') {
                return None;
            }

            let (count, unit) = text.split_once('/')?;
            let count = count.parse().ok().filter(|count: &NonZeroU32| count.get() <= Self::COUNT_MAX)?;
            let period = [Period::Second, Period::Minute, Period::Hour].into_iter().find(|one| one.as_str() == unit)?;
            Some(Self { count, period })
        };

        read().ok_or_else(|| {
            format!(
                "expected 1 to {} requests with a unit, like \"20/s\", \"5/m\" or \"100/h\", or \"off\", found {:?}",
                Self::COUNT_MAX,
                shorten(text)
            )
        })
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.count, self.period.as_str())
    }
}

string_conversions!(Rate);
