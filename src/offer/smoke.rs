//! The smoke test of a deploy or a restart: each page that has worked before must still work afterwards.
//!
//! 1. [`SmokeRun::begin`] requests the pages from the old version with its old settings, before anything changes.
//! 2. [`SmokeRun::check`] requests them from the new version, each time that a part of it has started. A page that leads
//!    to a part that has not started yet waits for a later call.
//!
//! A [`Visit`] decides which requests a page needs, and [`SmokeTrial`] judges the results.
//!
//! Each page is requested at the main domain, and at further domains that both versions have. A domain or path that the
//! new version drops is not tested. If this machine does not serve the application yet, another machine's copy is the
//! old version. A page that the old version lacks must not fail or redirect in a loop, except in a restart with port
//! `auto`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use scrimp_config::AppConfig;
use scrimp_health::smoke::send_request;
use scrimp_judge::deploy::{SmokeStep, SmokeTrial, better_result};
use scrimp_judge::visit::{Address, Comparison, Site, Visit, VisitStep};
use scrimp_model::Failure;
use scrimp_model::app::App;
use scrimp_model::name::{AppName, SiteName};
use scrimp_model::rollout::{Surroundings, Survey};
use scrimp_model::smoke::{PageResult, SMOKE_TIMEOUT};
use scrimp_model::tunnel::Location;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout_at};

use crate::files::start_trial_server;
use crate::offering::{Offering, SLOW_START_FIX};

/// Maximum number of pages that are requested at the same time.
const PARALLEL_PAGES: usize = 8;

const FIX: &str = "If that change is intended, set another page in `smoke-test`";
const HTTPS_FIX: &str =
    "Give the host a certificate first. If a proxy in front of the balancers serves HTTPS, set lb.trusted-proxies";

/// Where each application of one version listens. `None` for one that should run, but does not listen.
type Locations = BTreeMap<AppName, Option<Location>>;

/// How the new version replaces the old one. That decides what a failed page is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replacement {
    /// The old version still runs, so it can be asked again.
    Alongside,
    /// Like `Alongside`, for `scrimp restart`. It lets a page fail if no old program runs, because it cannot restore one.
    RestartAlongside,
    /// The old version has stopped.
    InPlace,
}

/// The smoke test of one deploy or restart.
#[derive(Debug)]
pub struct SmokeRun {
    offering: Offering,
    old: Site,
    old_locations: Locations,
    new: Site,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The pages that the new version has not passed yet.
    pending: Vec<TestedPage>,
    /// The pages that the new version has passed.
    passed: Vec<TestedPage>,
    /// The applications of the new version that have started.
    locations: Locations,
    /// The servers for the files of the new version, until the deploy ends.
    file_servers: Vec<scrimp_files::Server>,
}

/// One page at one domain, with its result in the old version.
#[derive(Debug)]
struct TestedPage {
    comparison: Comparison,
    /// The result of the old version before the deploy.
    before: PageResult,
    /// Whether scrimp runs a program for the page's application.
    is_of_program: bool,
    /// Whether the page is the default one of static files below a path, like `/static`. These rarely have an index.
    is_asset_directory: bool,
}

/// The result of [`SmokeRun::check`] for one page.
enum Finding {
    Passed,
    /// The page fails, but that is no regression. The message is for the user.
    Remark(String),
    /// The page leads to an application that has not started yet.
    Postponed,
}

impl SmokeRun {
    /// Requests the pages of the smoke tests from the version of `site` that runs now. `new_apps` are all applications
    /// of the machine after the change. The pages are those of the site's applications that `is_tested` selects.
    /// They have `limit` together, because the deploy may be the fix for an old version that hangs. Without a
    /// `survey`, the test knows only this machine, and asks the balancers only which hosts lack HTTPS.
    pub async fn begin(
        offering: &Offering,
        site: Option<&SiteName>,
        new_apps: &[AppConfig],
        is_tested: impl Fn(&AppConfig) -> bool,
        limit: Duration,
        survey: Option<Survey>,
    ) -> Self {
        let old_apps = offering.apps();
        let is_own = |app: &&AppConfig| app.site.as_ref() == site;

        let mut old_locations = Locations::new();
        for app in old_apps.iter().filter(is_own) {
            old_locations.insert(app.app.name.clone(), offering.checked_location(app));
        }

        let tested: Vec<&AppConfig> = new_apps.iter().filter(is_own).filter(|app| is_tested(app)).collect();
        let survey = match survey {
            Some(survey) => survey,
            None => survey_schemes(offering, tested.iter().map(|config| config.app.clone()).collect()).await,
        };
        let old = version_of(site, &old_apps, survey.clone());
        let new = version_of(site, new_apps, survey);
        let mut run = Self { offering: offering.clone(), old, old_locations, new, state: Mutex::default() };

        let mut comparisons = Vec::new();
        for app in tested {
            comparisons.extend(run.new.comparisons(&app.app, &run.old).into_iter().map(|one| (app, one)));
        }

        let deadline = tokio::time::Instant::now() + limit.max(SMOKE_TIMEOUT);
        let record = async |(app, comparison): (&AppConfig, Comparison)| {
            // A page whose turn has not come must not count as broken, because that would excuse its new version.
            let before = timeout_at(deadline, run.request_old_twice(&comparison)).await;
            let before = before.unwrap_or_else(|_| PageResult::NotSent("the time is over".to_owned()));

            // An application that scrimp does not run may be started later. Test it only if it responds now.
            let is_external = app.program.is_none() && app.files.is_none();
            let is_testable = !is_external || matches!(before, PageResult::Status(..));

            let is_default_page = app.app.settings.smoke_test.is_none();
            let is_asset_directory = app.files.is_some() && is_default_page && comparison.page.path != "/";
            is_testable.then_some(TestedPage {
                comparison,
                before,
                is_of_program: app.program.is_some(),
                is_asset_directory,
            })
        };
        let recordings: Vec<_> = comparisons.into_iter().map(record).collect();
        let pages: Vec<Option<TestedPage>> = stream::iter(recordings).buffered(PARALLEL_PAGES).collect().await;

        run.state.get_mut().pending = pages.into_iter().flatten().collect();
        run
    }

    /// Adds `started` to the applications of the new version that can be tested, and tests the pages that need no
    /// others. An application that is still starting has `limit` to respond. Returns a message for each page that
    /// fails, but is no regression.
    ///
    /// # Errors
    /// If a page is worse than in the old version, or fails without an old version to compare with. The message reports
    /// that page.
    pub async fn check(
        &self,
        started: &[AppConfig],
        replacement: Replacement,
        limit: Duration,
    ) -> Result<Vec<String>, Failure> {
        let mut state = self.state.lock().await;
        for app in started {
            self.add(&mut state, app).await?;
        }

        let deadline = Instant::now() + limit;
        let State { pending, passed, locations, .. } = &mut *state;
        let trials: Vec<_> = pending.iter().map(|page| self.try_page(page, locations, replacement, deadline)).collect();
        let findings: Vec<Finding> = stream::iter(trials).buffered(PARALLEL_PAGES).try_collect().await?;

        let mut remarks = Vec::new();
        for (page, finding) in std::mem::take(pending).into_iter().zip(findings) {
            match finding {
                Finding::Passed => passed.push(page),
                Finding::Remark(remark) => remarks.push(remark),
                Finding::Postponed => pending.push(page),
            }
        }
        Ok(remarks)
    }

    /// Tests the pages again that have passed already. A page may depend on a program that has been replaced since, such
    /// as the API behind a front end.
    ///
    /// # Errors
    /// As for [`Self::check`].
    pub async fn repeat(&self, limit: Duration) -> Result<(), Failure> {
        let mut state = self.state.lock().await;
        let State { pending, passed, .. } = &mut *state;
        pending.append(passed);
        drop(state);

        self.check(&[], Replacement::InPlace, limit).await.map(|_| ())
    }

    /// Finds where a started application of the new version listens. For static files, starts a server of their own,
    /// because the running one must keep serving the old files.
    async fn add(&self, state: &mut State, app: &AppConfig) -> Result<(), Failure> {
        let name = &app.app.name;
        if state.locations.contains_key(name) {
            return Ok(());
        }

        let trial =
            start_trial_server(app).map_err(|error| format!("application {name}: cannot try its files: {error}"))?;
        let location = match trial {
            Some((server, trial_app)) => {
                state.file_servers.push(server);
                self.offering.locate(&trial_app).await
            }
            // Only the health check verifies that the program's user owns a port that scrimp has chosen.
            None if app.has_auto_port => self.offering.checked_location(app),
            None => self.offering.locate(app).await,
        };

        state.locations.insert(name.clone(), location);
        Ok(())
    }

    /// Requests one page from the new version, with retries until `deadline`, and compares it with the old version.
    async fn try_page(
        &self,
        page: &TestedPage,
        locations: &Locations,
        replacement: Replacement,
        deadline: Instant,
    ) -> Result<Finding, Failure> {
        let mut trial = SmokeTrial::new(deadline);
        let (failure, address) = loop {
            let Some((result, address)) = visit(&self.new, &page.comparison.new, locations).await else {
                return Ok(Finding::Postponed);
            };

            match trial.record_result(result.clone(), Instant::now()) {
                SmokeStep::Retry(delay) => sleep(delay).await,
                SmokeStep::Passed => return Ok(Finding::Passed),
                _ => break (result, address),
            }
        };

        // The old version may have failed by chance before the deploy, or a migration may have broken it since. So
        // ask it again if it still runs.
        let old_now =
            if replacement == Replacement::InPlace { None } else { Some(self.request_old(&page.comparison).await) };
        let old_serves = matches!(old_now, Some(PageResult::Status(..500, _)));
        let reference = old_now.into_iter().fold(self.best_known_result(page, &address), better_result);

        let noun = page.noun();
        let description = page.describe(&failure, &address);
        let is_starting = matches!(failure, PageResult::Status(503, _) | PageResult::TimedOut(_));
        let fix = match failure {
            PageResult::MissingHttps => HTTPS_FIX.to_owned(),
            _ if is_starting && page.is_of_program => format!("{SLOW_START_FIX}. {FIX}"),
            _ => FIX.to_owned(),
        };
        let has_reference = !matches!(reference, PageResult::NotSent(_));
        match trial.record_result(reference, Instant::now()) {
            SmokeStep::Refused(_) if old_serves => {
                Err(format!("{description}. The old {noun} passes, and keeps serving. {fix}").into())
            }
            SmokeStep::Refused(_) => {
                Err(format!("{description}. The old {noun} has passed before the deploy. {fix}").into())
            }
            SmokeStep::NoWorse(_) if page.is_asset_directory && matches!(failure, PageResult::Status(404, _)) => {
                Ok(Finding::Passed)
            }
            SmokeStep::NoWorse(_) if has_reference => {
                Ok(Finding::Remark(format!("{description}, but the old {noun} fails too")))
            }
            SmokeStep::NoWorse(_) => {
                // Without a reference, a status of 4xx is often harmless: many APIs respond so at `/`. And a new site may
                // get its certificate later.
                let may_be_harmless = matches!(failure, PageResult::Status(..500, _) | PageResult::MissingHttps);
                if !may_be_harmless && replacement != Replacement::RestartAlongside {
                    return Err(format!("{description}. {fix}").into());
                }

                let is_new_page = page.comparison.old.is_none() && !self.old.apps.is_empty();
                let excuse = if is_new_page { "that address is new".to_owned() } else { format!("no old {noun} runs") };
                Ok(Finding::Remark(format!("{description}, but {excuse}")))
            }
            _ => Ok(Finding::Passed),
        }
    }

    /// Returns the best result that a page had before the deploy, on this machine or on another one. `failed_at` is the
    /// address at which the new version fails.
    fn best_known_result(&self, page: &TestedPage, failed_at: &Address) -> PageResult {
        let elsewhere = self.new.result_elsewhere(&page.comparison, failed_at);
        elsewhere.into_iter().fold(page.before.clone(), better_result)
    }

    /// Requests a page from the old version, and again if it fails at once. One stray error must not excuse the new
    /// version.
    async fn request_old_twice(&self, comparison: &Comparison) -> PageResult {
        match self.request_old(comparison).await {
            first @ (PageResult::Status(500.., _) | PageResult::Broken(_)) => {
                better_result(first, self.request_old(comparison).await)
            }
            first => first,
        }
    }

    async fn request_old(&self, comparison: &Comparison) -> PageResult {
        let visited = match &comparison.old {
            Some(address) => visit(&self.old, address, &self.old_locations).await,
            None => None,
        };
        visited.map_or_else(|| PageResult::NotSent("the old version has no such page".to_owned()), |(result, _)| result)
    }
}

impl TestedPage {
    /// Returns what messages call a version of the page's application.
    fn noun(&self) -> &'static str {
        if self.is_of_program { "program" } else { "version" }
    }

    /// Describes how the page has failed in the new version. `address` is where its redirects have led.
    fn describe(&self, failure: &PageResult, address: &Address) -> String {
        let Comparison { app, page, .. } = &self.comparison;
        let place = if self.comparison.is_main(address) && self.comparison.is_main(&self.comparison.new) {
            String::new()
        } else {
            format!(" (at {address})")
        };
        format!("the new {} fails the smoke test of {}: GET {page} {failure}{place}", self.noun(), app.name)
    }
}

/// Returns a survey that has only the hosts of `apps` without HTTPS.
async fn survey_schemes(offering: &Offering, mut apps: Vec<App>) -> Survey {
    apps.retain(|app| !app.is_internal() && app.smoke_test().is_some());
    let plain_hosts = offering.survey(apps).await.surroundings.plain_hosts;
    Survey { surroundings: Surroundings { plain_hosts, ..Surroundings::default() }, ..Survey::default() }
}

/// Splits the applications of a machine into those of `site` and the others.
fn version_of(site: Option<&SiteName>, apps: &[AppConfig], survey: Survey) -> Site {
    let (own, others): (Vec<&AppConfig>, Vec<&AppConfig>) = apps.iter().partition(|app| app.site.as_ref() == site);
    let plain = |apps: Vec<&AppConfig>| apps.into_iter().map(|app| app.app.clone()).collect();
    Site { apps: plain(own), neighbours: plain(others), survey }
}

/// Opens `address` in one version of a site. Returns the result, and the last address that was requested. Returns `None`
/// if a request must go to an application that is not in `locations`.
async fn visit(site: &Site, address: &Address, locations: &Locations) -> Option<(PageResult, Address)> {
    let mut visit = Visit::new(site, address.clone());
    let mut step = visit.step();

    loop {
        let request = match step {
            VisitStep::Send(request) => request,
            VisitStep::Done(result) => return Some((result, visit.address().clone())),
        };

        let response = match locations.get(&request.app)? {
            Some(location) => send_request(&request, location).await,
            None => Err(PageResult::NotSent(format!("application {} does not listen", request.app))),
        };
        step = response.map_or_else(VisitStep::Done, |response| visit.record(response));
    }
}
