//! Wall-clock time from the CA's `Date` header. Certificates are dated by the CA's clock, and the local clock can be
//! wrong for weeks or jump. This module does no I/O.

use std::time::{Duration, Instant, SystemTime};

use tokio::sync::watch;

/// Minimum change of the local wall clock that counts as a jump. Smaller changes are taken for ordinary clock
/// corrections.
const JUMP_MIN: Duration = Duration::from_secs(300);

/// The current time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Now {
    /// The monotonic clock.
    pub(super) instant: Instant,
    /// The wall-clock time.
    pub(super) clock: SystemTime,
    /// Whether `clock` is derived from the `Date` header of the ACME certificate authority, not from the local clock.
    pub(super) is_from_ca: bool,
}

/// A `Date` header from the CA, and the local clocks when it arrived.
#[derive(Debug, Clone, Copy)]
pub(super) struct CaDate {
    pub(super) date: SystemTime,
    pub(super) instant: Instant,
    pub(super) clock: SystemTime,
}

/// The latest `Date` header from the CA.
pub(super) type LastCaDate = watch::Sender<Option<CaDate>>;

impl Now {
    /// Extrapolates the time from the CA's latest `Date`. Falls back to the local `clock` if that has jumped since,
    /// because the machine may have been suspended.
    pub(super) fn new(instant: Instant, clock: SystemTime, ca_date: Option<CaDate>) -> Self {
        let date = ca_date.and_then(|ca_date| {
            let passed = instant.saturating_duration_since(ca_date.instant);
            let expected = ca_date.clock + passed;
            let jump = clock.duration_since(expected).unwrap_or_else(|error| error.duration());
            (jump < JUMP_MIN).then(|| ca_date.date + passed)
        });

        Self { instant, clock: date.unwrap_or(clock), is_from_ca: date.is_some() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn date_comes_from_the_authority_until_the_clock_jumps() {
        let day = Duration::from_secs(24 * 3600);
        let start = Instant::now();
        let wrong = SystemTime::UNIX_EPOCH + day;
        let date = SystemTime::UNIX_EPOCH + 20_000 * day;
        let ca_date = Some(CaDate { date, instant: start, clock: wrong });
        let at = |passed: Duration, clock: SystemTime| {
            let now = Now::new(start + passed, clock, ca_date);
            (now.clock, now.is_from_ca)
        };

        assert_eq!(at(day, wrong + day), (date + day, true));
        assert_eq!(at(day, wrong + day + JUMP_MIN / 2), (date + day, true));
        assert_eq!(at(day, date + day), (date + day, false), "the clock was set");
        assert_eq!(at(day, wrong), (wrong, false), "the clock went backwards");
    }
}
