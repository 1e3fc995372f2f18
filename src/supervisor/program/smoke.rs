//! Sends the requests for the smoke tests of a new program. [`SmokeTrial`] judges the responses.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use scrimp_config::AppConfig;
use scrimp_judge::deploy::{SmokeStep, SmokeTrial};
use scrimp_model::smoke::{Page, PageResult, SmokeTest};
use scrimp_offer::offering::Offering;
use tokio::time::sleep;

/// A page that fails its smoke test on the new program, but is no regression: the old program fails it too, or none is
/// running.
pub(super) struct Remark {
    /// A message for the user that says which page failed the smoke test, and how it responded.
    pub(super) text: String,
    /// Whether the status is 4xx. That is often harmless: many APIs respond so at `/`.
    pub(super) is_client_error: bool,
}

/// Runs the smoke tests of `new_apps`, with retries for up to `limit` while the program starts. A page that fails is
/// compared with `old_apps`, which is empty if no old program runs. Returns the pages that fail in both.
///
/// # Errors
/// If the old program passes a page that the new one fails. The message reports that page.
pub(super) async fn compare(
    offering: &Offering,
    new_apps: &[AppConfig],
    old_apps: &[AppConfig],
    limit: Duration,
) -> Result<Vec<Remark>, String> {
    let deadline = Instant::now() + limit;
    let mut remarks = Vec::new();

    for (new, test) in new_apps.iter().filter_map(|new| Some((new, new.app.smoke_test()?))) {
        let old = old_apps.iter().find(|old| old.app.name == new.app.name);
        let trials = test.pages.iter().map(|page| try_page(offering, new, old, &test, page, deadline));
        remarks.extend(try_join_all(trials).await?.into_iter().flatten());
    }

    Ok(remarks)
}

/// Smoke-tests one page on the `new` application, and on the `old` one if that fails. Returns `None` if the page
/// passes, a `Remark` that describes the failure if both fail, and an error if only the new one fails.
async fn try_page(
    offering: &Offering,
    new: &AppConfig,
    old: Option<&AppConfig>,
    test: &SmokeTest,
    page: &Page,
    deadline: Instant,
) -> Result<Option<Remark>, String> {
    let describe =
        |response| format!("the new program fails the smoke test of {}: GET {page} {response}", new.app.name);
    let mut trial = SmokeTrial::new(deadline);
    let mut tested_app = Some(new);

    loop {
        let response = match tested_app {
            Some(app) => offering.smoke_test(app, test, page).await,
            None => PageResult::NotSent("no old program runs".to_owned()),
        };

        match trial.record_result(response, Instant::now()) {
            SmokeStep::Retry(delay) => sleep(delay).await,
            SmokeStep::AskOld => tested_app = old,
            SmokeStep::Passed => return Ok(None),
            SmokeStep::NoWorse(response) => {
                let is_client_error = matches!(response, PageResult::Status(..500, _));
                let excuse = if old.is_some() { "the old program fails too" } else { "no old program runs" };
                return Ok(Some(Remark { text: format!("{}, but {excuse}", describe(response)), is_client_error }));
            }
            SmokeStep::Refused(response) => {
                let hint = "If that change is intended, set another page in `smoke-test`";
                return Err(format!("{}. The old program passes, and keeps serving. {hint}", describe(response)));
            }
        }
    }
}
