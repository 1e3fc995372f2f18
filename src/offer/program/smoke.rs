//! Runs the smoke tests of a new program, and decides whether its deploy goes on.

use std::time::Duration;

use scrimp_config::AppConfig;
use scrimp_model::smoke::{SmokeFailure, SmokeTest};
use tokio::time::sleep;

use crate::offering::Offering;

/// Pause before a page that has failed is asked for again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Tests `new_apps`. Asks `old_apps`, those of the old program, only for the pages that fail twice. Returns a remark for
/// each application that fails no worse than before: the deploy may be its repair.
///
/// # Errors
/// If a page fails that the old program serves. The text names it.
pub(super) async fn compare(
    offering: &Offering,
    new_apps: &[AppConfig],
    old_apps: &[AppConfig],
) -> Result<Vec<String>, String> {
    let mut remarks = Vec::new();
    for new in new_apps {
        let Some((test, failures)) = fails_twice(offering, new).await else { continue };
        let Some(old) = old_apps.iter().find(|old| old.app.name == new.app.name) else {
            remarks.extend(failures.first().map(|first| format!("{}, but no old program ran", describe(new, first))));
            continue;
        };
        let old_failures = offering.smoke_test(old, &test).await;
        if let Some(failure) = failures.iter().find(|failure| !old_failures.iter().any(|old| old.path == failure.path))
        {
            return Err(format!("{}. The old program passes, and serves on", describe(new, failure)));
        }
        remarks
            .extend(failures.first().map(|first| format!("{}, but the old program fails too", describe(new, first))));
    }
    Ok(remarks)
}

/// Tests a program that has no old one beside it.
///
/// # Errors
/// If a page fails twice. The text names it.
pub(super) async fn check(offering: &Offering, apps: &[AppConfig]) -> Result<(), String> {
    for app in apps {
        if let Some(failure) = fails_twice(offering, app).await.and_then(|(_, failures)| failures.into_iter().next()) {
            return Err(describe(app, &failure));
        }
    }
    Ok(())
}

/// Returns the pages that fail twice, as a test, and their last failures. Returns `None` if there is none.
async fn fails_twice(offering: &Offering, app: &AppConfig) -> Option<(SmokeTest, Vec<SmokeFailure>)> {
    let (mut test, mut failures) = (app.app.smoke_test()?, Vec::new());
    for pause in [Duration::ZERO, RETRY_PAUSE] {
        sleep(pause).await;
        failures = offering.smoke_test(app, &test).await;
        test.pages.retain(|page| failures.iter().any(|failure| failure.path == page.path));
        if test.pages.is_empty() {
            return None;
        }
    }
    Some((test, failures))
}

fn describe(app: &AppConfig, failure: &SmokeFailure) -> String {
    format!("the new program fails the smoke test of {}: {failure}", app.app.name)
}
