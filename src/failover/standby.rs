//! Reports a problem if the cluster once had a second balancer, and has none now. A balancer that stops is not a
//! problem by itself, so nothing else would notify the user that it has not returned.

use std::time::{Duration, Instant};

use scrimp_model::alert::Awaited;
use scrimp_model::name::NodeName;
use scrimp_report::balancers::{Balancers, OtherBalancer};
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::state_file::StateFile;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

use crate::Settings;

const NO_STANDBY: Kind = Kind::new("no-standby", Alerting::Local("failover"));

/// Tracks the standby: the other balancer that was last seen ready, and so could take over if this one fails.
#[derive(Debug)]
struct Standby {
    name: Option<NodeName>,
    /// The time since which no other balancer has been ready.
    missing_since: Option<Instant>,
}

impl Standby {
    /// Records which other balancer is ready to take over (the standby). If none is ready any more, returns when that
    /// must be reported as a problem: `timeout` after the last one was lost. Without a `timeout`, returns `None` and
    /// forgets the last standby.
    fn update(&mut self, others: &[OtherBalancer], timeout: Option<Duration>, now: Instant) -> Option<Instant> {
        let ready = others.iter().find(|other| other.is_ready());
        self.missing_since = ready.is_none().then(|| self.missing_since.unwrap_or(now));

        let Some(timeout) = timeout else {
            self.name = None;
            return None;
        };
        if let Some(ready) = ready {
            self.name = Some(ready.name.clone());
        }

        let has_had_standby = self.name.is_some();
        if has_had_standby { Some(self.missing_since? + timeout) } else { None }
    }
}

fn write_line(name: &NodeName) -> String {
    format!("standby {name}\n")
}

fn parse_line(line: &str) -> Option<NodeName> {
    line.strip_prefix("standby ")?.split(' ').next()?.parse().ok()
}

fn no_standby_problem(name: &NodeName) -> Problem {
    Problem::new("lb.standby-timeout", format!("the site has no standby, because balancer {name} is gone or not ready"))
        .with_fix("start a second balancer, or set lb.standby-timeout = \"off\" and run `scrimp reload`")
        .awaits(Awaited::Balancer(name.clone()))
}

/// Keeps the problem of a missing standby up to date. Stores the name of the last standby in `file`, so that it
/// survives a restart. Never returns.
pub async fn run(balancers: Balancers, mut settings: watch::Receiver<Settings>, file: StateFile) {
    let mut others = balancers.others();
    let text = file.load_lines(|line| parse_line(line).is_some());
    let mut standby = Standby { name: text.lines().find_map(parse_line), missing_since: None };

    loop {
        let current = settings.get_and_update();
        let timeout = if current.is_on() { current.standby_timeout } else { None };
        let now = Instant::now();

        let saved_name = standby.name.clone();
        let due = standby.update(&others.get_and_update(), timeout, now);
        if standby.name != saved_name {
            file.write(&standby.name.as_ref().map_or_default(write_line));
        }

        let is_overdue = due.is_some_and(|due| due <= now);
        let problem = if is_overdue { standby.name.as_ref().map(no_standby_problem) } else { None };
        NO_STANDBY.set(problem);

        tokio::select! {
            Ok(()) = others.changed() => {}
            Ok(()) = settings.changed() => {}
            () = sleep_until(due.filter(|due| now < *due)) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_of_the_standby() {
        use scrimp_model::testing::{Growth, check_text};

        check_text("state-standby", Growth::Lines, &write_line(&"lb-2".parse().unwrap()), |text| {
            text.lines().find_map(parse_line)
        });
    }
}
