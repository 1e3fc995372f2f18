//! Sends the smoke tests of a new program. [`SmokeTrial`] decides.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use scrimp_config::AppConfig;
use scrimp_judge::deploy::{SmokeStep, SmokeTrial};
use scrimp_model::smoke::{Answer, Page, SmokeTest};
use tokio::time::sleep;

use scrimp_offer::offering::Offering;

/// A page that the new program does not serve, and no old program either.
pub(super) struct Remark {
    /// A sentence that names the page.
    pub(super) text: String,
    /// Whether its status is 4xx, as for the `/` of many APIs.
    pub(super) is_client_error: bool,
}

/// Tests `new_apps`, which may take the time `limit` to start. `old_apps` are those of the old program, if one runs.
///
/// # Errors
/// If the old program answers a page better. The text names it.
pub(super) async fn compare(
    offering: &Offering,
    new_apps: &[AppConfig],
    old_apps: &[AppConfig],
    limit: Duration,
) -> Result<Vec<Remark>, String> {
    let (mut remarks, deadline) = (Vec::new(), Instant::now() + limit);
    for (new, test) in new_apps.iter().filter_map(|new| Some((new, new.app.smoke_test()?))) {
        let old = old_apps.iter().find(|old| old.app.name == new.app.name);
        let trials = test.pages.iter().map(|page| try_page(offering, new, old, &test, page, deadline));
        remarks.extend(try_join_all(trials).await?.into_iter().flatten());
    }
    Ok(remarks)
}

async fn try_page(
    offering: &Offering,
    new: &AppConfig,
    old: Option<&AppConfig>,
    test: &SmokeTest,
    page: &Page,
    deadline: Instant,
) -> Result<Option<Remark>, String> {
    let describe = |answer| format!("the new program fails the smoke test of {}: GET {page} {answer}", new.app.name);
    let (mut trial, mut asked) = (SmokeTrial::new(deadline), Some(new));
    loop {
        let answer = match asked {
            Some(app) => offering.smoke_test(app, test, page).await,
            None => Answer::NotSent("no old program runs".to_owned()),
        };
        match trial.answer(answer, Instant::now()) {
            SmokeStep::Retry(pause) => sleep(pause).await,
            SmokeStep::AskOld => asked = old,
            SmokeStep::Passed => return Ok(None),
            SmokeStep::NoWorse(answer) => {
                let is_client_error = matches!(answer, Answer::Status(..500, _));
                let excuse = if old.is_some() { "the old program fails too" } else { "no old program runs" };
                return Ok(Some(Remark { text: format!("{}, but {excuse}", describe(answer)), is_client_error }));
            }
            SmokeStep::Refused(answer) => {
                let remedy = "If that change is meant, name another page in `smoke-test`";
                return Err(format!("{}. The old program passes, and serves on. {remedy}", describe(answer)));
            }
        }
    }
}
