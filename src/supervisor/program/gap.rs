//! Measures the gap in the service of a program that must stop before its next process starts, for the message of
//! `scrimp deploy` and `scrimp restart`. This module does no I/O.

use std::time::{Duration, Instant};

use scrimp_deploy::restart::Cause;
use scrimp_model::name::AppName;

/// The time in which this machine does not serve the applications of a program.
pub(super) struct Gap {
    apps: Vec<AppName>,
    cause: Cause,
    began: Instant,
    /// When the applications were offered again. `None` while the gap lasts.
    ended: Option<Instant>,
    /// The length of the gap of a deploy, if this is the gap of its rollback.
    earlier: Duration,
}

impl Gap {
    /// Begins a gap. A rollback passes the gap of its deploy as `earlier`, so that the result covers both.
    pub(super) fn begin(apps: Vec<AppName>, cause: Cause, began: Instant, earlier: Option<Self>) -> Self {
        let earlier = earlier.map_or_default(|gap| gap.length(began));
        Self { apps, cause, began, ended: None, earlier }
    }

    /// Ends the gap, unless it has already ended.
    pub(super) fn end(&mut self, now: Instant) {
        self.ended.get_or_insert(now);
    }

    /// Lets the gap continue, because the new program has failed. The time in which that program was offered then
    /// counts as part of the gap.
    pub(super) fn reopen(&mut self) {
        self.ended = None;
    }

    fn length(&self, now: Instant) -> Duration {
        self.earlier + self.ended.unwrap_or(now).saturating_duration_since(self.began)
    }

    /// Tells the user which applications were not served, for how long, and why.
    pub(super) fn describe(&self, now: Instant) -> String {
        let apps = scrimp_report::list_names(self.apps.iter());
        let seconds = self.length(now).as_secs_f64();
        let gap = match self.ended {
            Some(_) => format!("This machine did not serve {apps} for {seconds:.1} s"),
            None => format!("This machine has not served {apps} for {seconds:.1} s so far"),
        };

        let cause = match self.cause {
            Cause::Database => "it is a database",
            Cause::FixedPort => "its port is fixed",
        };
        format!("{gap}: the old program had to stop first, because {cause}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_reports_the_gap_of_its_deploy_too() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let begin = |second, earlier| Gap::begin(vec!["web".parse().unwrap()], Cause::FixedPort, at(second), earlier);

        for (has_program_failed, expected) in [(false, "for 3.0 s:"), (true, "for 12.0 s:")] {
            let mut deploy = begin(0, None);
            deploy.end(at(1));
            if has_program_failed {
                deploy.reopen();
            }

            let mut rollback = begin(10, Some(deploy));
            rollback.end(at(12));
            let text = rollback.describe(at(20));
            assert!(text.contains(expected), "{text}");
        }
    }
}
