//! The rate-limited log of requests, connections and datagrams that failed because of a backend.
//!
//! Failures are collected in a [`Batch`], which is logged as a whole: immediately for the first failure after a quiet
//! period, and once per second after that. A batch describes at most [`DESCRIBED_MAX`] failures, and only counts the
//! rest.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use scrimp_model::name::AppName;
use scrimp_model::share::{Owner, Shares};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Interval at which the collected request failures are logged as one batch.
const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of failures that one batch describes. With one summary line for the remaining failures and one line
/// for a panic, the log gets at most 10 lines per second.
const DESCRIBED_MAX: usize = 8;

/// Maximum number of applications whose failures are counted separately.
const APPS_MAX: usize = 64;

/// Maximum number of applications that the summary line of a batch lists.
const APPS_LISTED: usize = 5;

/// The log of failures. All workers share it.
#[derive(Debug, Default)]
pub(crate) struct FailureLog {
    batch: Mutex<Batch>,
    /// Notified at the first failure of a batch.
    has_failed: Notify,
}

impl FailureLog {
    /// Records a failure of an application. `describe` returns the line for the log. It is called only if the batch has
    /// room for that line, so that thousands of failures per second cost little.
    pub(crate) fn record(&self, owner: Owner, app: &AppName, describe: impl FnOnce() -> String) {
        let mut batch = self.batch.lock();
        if batch.total == 0 {
            self.has_failed.notify_one();
        }
        batch.add(owner, app, describe);
    }

    /// Logs the collected failures, at most once per [`INTERVAL`], until `stop` is cancelled.
    pub(crate) async fn run(&self, stop: CancellationToken) {
        while stop.run_until_cancelled(self.has_failed.notified()).await.is_some() {
            self.write();
            let _ = stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await;
        }

        self.write();
    }

    fn write(&self) {
        let batch = std::mem::take(&mut *self.batch.lock());
        for line in batch.into_lines() {
            tracing::warn!(target: "scrimp_proxy", "{line}");
        }
    }
}

/// The failures since the last batch was logged.
#[derive(Debug, Default)]
struct Batch {
    /// Descriptions of some failures, the oldest first.
    lines: Vec<Described>,
    /// The number of `lines` of each owner.
    shares: Shares,
    /// The number of failures of the first [`APPS_MAX`] applications.
    counts: HashMap<AppName, usize>,
    /// The number of all failures.
    total: usize,
}

#[derive(Debug)]
struct Described {
    owner: Owner,
    app: AppName,
    text: String,
}

impl Batch {
    /// Counts a failure, and adds its description if there is room. In a full batch, the owner with the most lines loses
    /// its last one, unless `owner` already has its share.
    fn add(&mut self, owner: Owner, app: &AppName, describe: impl FnOnce() -> String) {
        self.total += 1;
        if let Some(count) = self.counts.get_mut(app) {
            *count += 1;
        } else if self.counts.len() < APPS_MAX {
            self.counts.insert(app.clone(), 1);
        }

        if self.lines.len() >= DESCRIBED_MAX {
            let Some(donor) = self.shares.donor_for(owner) else { return };
            let Some(last) = self.lines.iter().rposition(|line| line.owner == donor) else { return };
            self.lines.remove(last);
            self.shares.subtract(donor, 1);
        }

        self.lines.push(Described { owner, app: app.clone(), text: describe() });
        self.shares.add(owner, 1);
    }

    /// Returns the lines for the log. If some failures have no line of their own, a last line gives their number.
    fn into_lines(self) -> Vec<String> {
        // For each application, count the failures that have no log line of their own. Sort the largest count first.
        let described = |app: &AppName| self.lines.iter().filter(|line| line.app == *app).count();
        let omitted = self.counts.into_iter().map(|(app, count)| (count - described(&app), app));
        let mut omitted: Vec<(usize, AppName)> = omitted.filter(|(count, _)| *count > 0).collect();
        omitted.sort_unstable_by(|one, other| other.0.cmp(&one.0).then_with(|| one.1.cmp(&other.1)));

        let total = self.total - self.lines.len();
        let mut lines: Vec<String> = self.lines.into_iter().map(|line| line.text).collect();
        if total == 0 {
            return lines;
        }

        omitted.truncate(APPS_LISTED);
        let mut listed: Vec<String> = omitted.iter().map(|(count, app)| format!("{count} of {app}")).collect();
        let unlisted = total - omitted.iter().map(|(count, _)| count).sum::<usize>();
        if unlisted > 0 {
            listed.push(format!("{unlisted} of other applications"));
        }

        lines.push(format!("and {total} more failures in the last second: {}", listed.join(", ")));
        lines
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::share::KeyOwner;

    use super::*;

    /// Returns the log lines for a batch of `failures`. Each failure is an application's name, which also serves as its
    /// description. The first word of that name stands for its key.
    fn lines(failures: impl IntoIterator<Item = String>) -> Vec<String> {
        let mut batch = Batch::default();
        for failed in failures {
            let app: AppName = failed.parse().unwrap();
            let key = KeyOwner::named(failed.split('-').next().unwrap());
            batch.add(key.site(&app), &app, || failed);
            assert!(batch.lines.len() <= DESCRIBED_MAX && batch.counts.len() <= APPS_MAX);
        }
        batch.into_lines()
    }

    fn repeat(app: &str, count: usize) -> impl Iterator<Item = String> {
        std::iter::repeat_n(app.to_owned(), count)
    }

    #[test]
    fn few_failures_are_all_described() {
        assert_eq!(lines([]), [""; 0]);
        assert_eq!(
            lines(repeat("web", 5).chain(repeat("api", 3))),
            ["web", "web", "web", "web", "web", "api", "api", "api"]
        );
    }

    #[test]
    fn flood_of_one_application_leaves_room_for_others() {
        let described = lines(repeat("web", 10_000).chain(repeat("api", 90)).chain(repeat("db", 1)));
        let count = |app: &str| described.iter().filter(|line| *line == app).count();

        assert_eq!((count("web"), count("api"), count("db")), (3, 4, 1));
        assert_eq!(described[8..], ["and 10083 more failures in the last second: 9997 of web, 86 of api"]);
    }

    #[test]
    fn many_applications_get_one_line_each() {
        let apps = (0..2000).map(|at| format!("app-{}", at / 2));
        let described = lines(apps);

        assert_eq!(described.len(), DESCRIBED_MAX + 1);
        assert!((0..DESCRIBED_MAX).all(|at| described[at] == format!("app-{at}")), "{described:?}");
        let rest = "and 1992 more failures in the last second: 2 of app-10, 2 of app-11, 2 of app-12, 2 of app-13, \
                    2 of app-14, 1982 of other applications";
        assert_eq!(described[DESCRIBED_MAX], rest);
    }

    #[test]
    fn key_with_many_applications_leaves_half_of_the_lines() {
        let described = lines((0..2000).map(|at| format!("app-{at}")).chain(repeat("shop", 10)));
        assert_eq!(described.iter().filter(|line| *line == "shop").count(), 4);
    }
}
