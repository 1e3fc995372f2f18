//! Drains applications: takes them out of rotation without a failed request, and offers them again.
//!
//! ```text
//!  Ready ──► Finishing ── no balancer has a long request open ──► Draining or Pausing ── nothing is open ──► drained
//!               │  ▲                                                       │
//!               │  └────────────── something is still open after 2 s ──────┘
//!               └── shortly before the deadline ──► Closing
//! ```
//!
//! While an application is `Finishing`, balancers still use it for routes that have no other backend. In `Draining` or
//! `Pausing` they hold the requests for such routes, so that step must be short. The backend decides when to take each
//! step, because one balancer cannot know which requests the other balancers have open.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use scrimp_config::AppConfig;
use scrimp_health::Check;
use scrimp_model::Failure;
use scrimp_model::app::{App, AppState, Offer, Promotion};
use scrimp_model::member::{Member, MemberState, Role};
use scrimp_model::name::{AppName, NodeName};
use scrimp_report::requests::{BackendAction, BackendError, BackendRequest};
use scrimp_report::{JoinReport, LocalAppReport, NoticeReport, OfferFeedback, Reaction};
use scrimp_sys::state_file::{StateFile, Stored};
use scrimp_sys::watch::Watched as _;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::info;

use super::{Offering, Overrides, PROBE_TIMEOUT, target};
use crate::DRAIN_TIMEOUT;

/// Poll interval for the feedback of the balancers, and for probes of an application.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Timeout for the balancers to confirm that the applications are offered again.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a drain waits for open requests once the balancers have stopped using a route's last backend, and so queue
/// its new requests. They queue a request for only 5 s by default, and reloading nginx or HAProxy may take 2 s of that.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Time before a drain's deadline at which balancers close the TCP connections that are still in use. Short drains use
/// half of their time limit instead.
const CLOSING_TIME: Duration = Duration::from_secs(2);

/// Time that open requests get once balancers send no new ones. The last backend of a route takes requests until
/// shortly before the deadline, so its newest ones end after it. Short drains use a third of their time limit instead.
const LAST_REQUESTS_TIME: Duration = Duration::from_secs(10);

/// How long a drain still waits for a balancer that was declared down. The gossip declares that after about 3 s of
/// silence, which an overloaded balancer can exceed while it has requests open.
const COMEBACK_TIME: Duration = Duration::from_secs(10);

/// A balancer's feedback about its own applications, with the offer that the feedback refers to. `None` until the
/// balancer has built its first pools.
pub type OwnFeedback = Option<(Arc<Offer>, OfferFeedback)>;

/// The deadlines of one drain.
#[derive(Clone, Copy)]
struct Schedule {
    /// When the drain stops waiting, and lets the balancers close TCP connections.
    closing: Instant,
    /// When the drain fails if requests are still open.
    deadline: Instant,
}

impl Schedule {
    fn within(limit: Duration) -> Self {
        let deadline = Instant::now() + limit;
        Self { closing: deadline - CLOSING_TIME.min(limit / 2), deadline }
    }

    /// Like [`Self::within`], for applications that may get new requests until `closing`.
    fn while_serving(limit: Duration) -> Self {
        let Self { closing, deadline } = Self::within(limit);
        Self { closing, deadline: deadline.max(closing + LAST_REQUESTS_TIME.min(limit / 3)) }
    }
}

impl Offering {
    /// Carries out a request to drain applications or to offer them again.
    pub(super) async fn apply(&self, request: &BackendRequest) -> Result<String, BackendError> {
        let names = &request.apps[..];
        let limit = request.limit;
        self.check_names(names)?;

        let is_balancer = self.gossip.roster.get().this_node().is_some_and(|me| me.role == Some(Role::Balancer));
        let is_drain = matches!(request.action, BackendAction::Pause | BackendAction::Drain);
        if is_balancer && is_drain && !self.has_apps() {
            let text = "this balancer offers no application of its own machine: there is nothing to drain";
            return Err(BackendError::Failed(text.to_owned()));
        }

        let too_late = |failure: Failure| BackendError::Deadline(failure.to_string());
        let mut saved = Ok(());
        let text = match request.action {
            BackendAction::Pause => {
                self.check_not_paused(names)?;
                self.drain(names, AppState::Pausing, limit).await?
            }
            BackendAction::Resume | BackendAction::Restart => self.undrain(names, limit).await.map_err(too_late)?,
            BackendAction::Drain => {
                saved = self.set_persistent_drain(names, Some(AppState::Draining));
                self.drain(names, AppState::Draining, limit).await?
            }
            BackendAction::Undrain => {
                let undrain = async {
                    saved = self.set_persistent_drain(names, None);
                    self.undrain(names, limit).await
                };
                let promotion = if request.is_forced { Promotion::Forced } else { Promotion::Asked };
                self.promote(names, promotion, undrain).await.map_err(too_late)?
            }
        };

        Ok(match saved {
            Ok(()) => text,
            Err(error) => format!("{text}\nwarning: this will not survive a restart: {error}"),
        })
    }

    /// Restores the persistent drains from `file`, and saves later ones there. Call it before the first offer.
    ///
    /// A balancer restores only the drains of databases. If the file is unreadable, all databases are drained, because
    /// another machine may have become their primary.
    #[must_use]
    pub fn with_saved_drains(mut self, file: StateFile) -> Self {
        let mut saved = Overrides::default();
        let stored = Overrides::load(&file);
        match &stored {
            Stored::Missing => {}
            Stored::Read(read) => saved.clone_from(read),
            Stored::Unreadable(_) => saved.change(&[], |_| Some(AppState::Draining)),
        }

        let is_balancer = self.own_feedback.is_some();
        let keeps_only_databases = is_balancer || matches!(stored, Stored::Unreadable(_));
        if keeps_only_databases {
            let unfiltered = std::mem::take(&mut saved);
            for database in self.known_apps().into_iter().filter(App::is_database) {
                saved.reset(&[database.name], &unfiltered);
            }
            if saved != unfiltered {
                file.write(&saved.to_text());
            }
        }

        if saved != Overrides::default() {
            info!("the last `scrimp drain` is still in effect: `scrimp undrain` cancels it");
        }
        self.drains.persistent.send_replace(saved);
        self.drains.current.send_replace(self.drains.persistent.get());
        self.drains.file = Some(file);
        self
    }

    /// Runs one health probe with the `new` settings of an application, before they replace settings that work. Skips
    /// applications that have no health check, or belong to a program that scrimp runs. An application that is not ready
    /// now is probed only if it serves the static files of a release.
    ///
    /// # Errors
    /// If the probe fails.
    pub async fn check_replacement(&self, new: &AppConfig) -> Result<(), Failure> {
        let name = &new.app.name;
        let is_ready =
            self.published.reports.get().iter().any(|old| old.app.name == *name && old.state == AppState::Ready);
        let is_release_of_files = new.files.as_ref().is_some_and(|files| files.release.is_some());
        let must_respond = is_ready || is_release_of_files;
        if !must_respond || new.program.is_some() || new.health == Check::None {
            return Ok(());
        }

        // If the application serves static files, no file server runs with the new settings yet. Start a temporary one
        // for the probe.
        let trial = crate::files::start_trial_server(new)
            .map_err(|error| format!("application {name}: cannot try its files: {error}"))?;
        let target = target(trial.as_ref().map_or(new, |(_, app)| app));

        let advertised = self.gossip.roster.get().this_node().map(|me| me.address.ip());
        match scrimp_health::probe(&target, advertised, PROBE_TIMEOUT).await {
            Ok(_) => Ok(()),
            Err(reason) => Err(format!("application {name} does not respond with its new settings: {reason}").into()),
        }
    }

    /// Keeps `names` drained until `scrimp undrain`, because the previous scrimp process had drained them before an
    /// upgrade.
    pub async fn continue_drain(&self, names: &[AppName]) {
        self.drains.persistent.send_modify(|lasting| lasting.change(names, |_| Some(AppState::Draining)));
        self.override_state(names, Some(AppState::Draining)).await;
    }

    /// Sets or clears the persistent drain of `names`, and saves it so that it survives a power failure. An error means
    /// only that it was not saved: a machine with a full disk can still be drained.
    pub(super) fn set_persistent_drain(&self, names: &[AppName], state: Option<AppState>) -> Result<(), Failure> {
        self.drains.persistent.send_modify(|lasting| lasting.change(names, |_| state));
        self.save_drains()
    }

    /// Writes the persistent drains to the state file, unless it is up to date.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save_drains(&self) -> Result<(), Failure> {
        let Some(file) = &self.drains.file else { return Ok(()) };
        let persistent = self.drains.persistent.get();
        let is_empty = persistent == Overrides::default();

        let mut result = match Overrides::load(file) {
            Stored::Missing if is_empty => Ok(()),
            Stored::Read(saved) if saved == persistent => Ok(()),
            _ => file.write_durably(&persistent.to_text()),
        };

        // A missing file also means that nothing is drained, and removing it works even on a full disk.
        if result.is_err() && is_empty {
            result = std::fs::remove_file(file.path());
        }
        result.map_err(|error| format!("cannot write {}: {error}", file.path().display()).into())
    }

    /// Fails if one of `names` is not an application of this node. An application that was drained by name is accepted
    /// even while it is missing, for example while its container is replaced.
    fn check_names(&self, names: &[AppName]) -> Result<(), BackendError> {
        let known = self.names();
        let overrides = self.drains.current.get();
        let Some(unknown) = names.iter().find(|name| !known.contains(name) && !overrides.knows(name)) else {
            return Ok(());
        };

        let known = if known.is_empty() { "none".to_owned() } else { join_names(&known) };
        Err(BackendError::Failed(format!("this node has no application {unknown}: its applications are {known}")))
    }

    /// Fails if one of `names`, or any application if it is empty, has a temporary drain. The end of that drain would
    /// offer the application again, in the middle of a second one.
    fn check_not_paused(&self, names: &[AppName]) -> Result<(), BackendError> {
        let current = self.drains.current.get();
        let persistent = self.drains.persistent.get();
        let is_named = |name: &AppName| names.is_empty() || names.contains(name);
        let is_paused = |name: &AppName| current.of(name).is_some() && persistent.of(name).is_none();

        let Some(name) = self.names().into_iter().find(|name| is_named(name) && is_paused(name)) else { return Ok(()) };
        Err(BackendError::Failed(format!(
            "another command has drained {name}, and has not finished. If it was killed, run `scrimp undrain {name}`"
        )))
    }

    /// Drains the applications in `names`, or all if it is empty, and waits until no balancer uses them. `goal` is
    /// their final state: `Draining` or `Pausing`. Balancers that have been down for 10 s are ignored.
    ///
    /// # Errors
    /// If the applications are undrained in the meantime, or the drain takes longer than `limit` and up to 8 s for the
    /// last requests. After a timeout the applications stay drained, and the message lists the balancers that still use
    /// them.
    pub async fn drain(&self, names: &[AppName], goal: AppState, limit: Duration) -> Result<String, BackendError> {
        info!("draining: the balancers have {limit:?} to finish open requests");

        // Remember which applications are not drained yet. If the drain has to retry, only these may return to
        // `Finishing`, a state in which they can get requests again.
        let in_use: Vec<AppName> =
            self.names().into_iter().filter(|name| self.drains.current.get().of(name).is_none()).collect();

        let first_step = |state| match state {
            None => Some(AppState::Finishing),
            Some(AppState::Closing) => Some(AppState::Draining),
            state => state,
        };
        self.drains.current.send_modify(|overrides| overrides.change(names, first_step));

        let mut overrides = self.drains.current.subscribe();
        let undrained = async {
            let _ = overrides.wait_for(|overrides| !overrides.are_drained(names)).await;
        };
        tokio::select! {
            biased;
            () = undrained => {
                let text = "the applications were offered again in the meantime (`scrimp undrain`)";
                return Err(BackendError::Failed(text.to_owned()));
            }
            drained = self.take_steps(names, &in_use, goal, Schedule::while_serving(limit)) => {
                drained.map_err(|busy| BackendError::Deadline(format!("not drained within {limit:?}: {busy}")))?;
            }
        }

        let subject =
            if names.is_empty() { "this node".to_owned() } else { format!("{} of this node", join_names(names)) };
        let text = format!("drained: no balancer uses {subject} any more");
        info!("{text}");
        Ok(text)
    }

    /// Moves the applications in `names` through the states of a drain, up to `goal`. If requests stay open for too
    /// long, those that are also in `in_use` return to `Finishing`, in which they can get requests again, and the drain
    /// retries.
    async fn take_steps(
        &self,
        names: &[AppName],
        in_use: &[AppName],
        goal: AppState,
        schedule: Schedule,
    ) -> Result<(), StillInUse> {
        let is_named = |name: &&AppName| names.is_empty() || names.contains(name);
        let in_use: Vec<AppName> = in_use.iter().filter(is_named).cloned().collect();
        self.publish().await;

        while self.wait_until_unused(names, schedule.closing).await.is_ok() {
            self.step(names, |state| if state == AppState::Draining { state } else { goal }).await;

            // Wait until every balancer has applied the new state, before the short wait for open requests starts.
            // Otherwise a slow reload of nginx would use up that wait and cause a retry, which needs further reloads.
            let _ = self.wait_for_counts(names, schedule.closing, |open| open.is_some()).await;
            let pause_end = schedule.closing.min(Instant::now() + PAUSE_MAX);
            if self.wait_until_unused(names, pause_end).await.is_ok() && !self.may_balancer_come_back() {
                return Ok(());
            }
            if Instant::now() >= schedule.closing {
                break;
            }

            // Requests are still open, and the balancers cannot queue new ones for much longer. So let the applications
            // serve again, and retry. Do not call `step` with an empty list, which would select all applications.
            if !in_use.is_empty() {
                self.step(&in_use, |state| if state == goal { AppState::Finishing } else { state }).await;
            }
        }

        self.step(names, |_| AppState::Closing).await;
        self.wait_until_unused(names, schedule.deadline).await
    }

    /// Applies `next` to the state of each application in `names` that is draining, and publishes the offer.
    async fn step(&self, names: &[AppName], next: impl Fn(AppState) -> AppState) {
        let next = |state: Option<AppState>| state.map(|state| if state.is_draining() { next(state) } else { state });
        self.drains.current.send_modify(|overrides| overrides.change(names, next));
        self.publish().await;
    }

    /// Waits until no balancer uses `apps`, the applications of an old program.
    ///
    /// # Errors
    /// If that takes longer than `limit`. The message lists the balancers that still use the applications.
    pub async fn drain_old(&self, apps: &[AppConfig], limit: Duration) -> Result<(), StillInUse> {
        let schedule = Schedule::within(limit);
        let names: Vec<AppName> = apps.iter().map(|app| app.app.name.clone()).collect();
        if names.is_empty() || self.wait_until_unused(&names, schedule.closing).await.is_ok() {
            return Ok(());
        }

        self.change_apps(|own| own.closing.extend_from_slice(apps));
        self.publish().await;
        self.wait_until_unused(&names, schedule.deadline).await
    }

    /// Returns whether the program of `apps`, which has not drained in time, must keep running. It must while a balancer
    /// has not confirmed the drain at all. Only one version of an application is kept, so that restarts cannot fill the
    /// memory.
    pub fn is_still_needed(&self, apps: &[AppConfig]) -> bool {
        let is_other_version =
            |old: &AppConfig| apps.iter().any(|app| app.app.name == old.app.name && app.app.port != old.app.port);
        self.has_unconfirmed_drain() && !self.apps.get().old.iter().any(is_other_version)
    }

    /// Waits until all running balancers have confirmed the drain of `apps`, however long that takes, and have had time
    /// to finish their requests.
    pub async fn wait_until_unneeded(&self, apps: &[AppConfig]) {
        let names: Vec<AppName> = apps.iter().map(|app| app.app.name.clone()).collect();
        loop {
            let was_unconfirmed = self.has_unconfirmed_drain();
            if self.wait_until_unused(&names, Instant::now() + DRAIN_TIMEOUT).await.is_ok() || !was_unconfirmed {
                return;
            }
        }
    }

    fn has_unconfirmed_drain(&self) -> bool {
        self.gossip.join.get().feedback.values().any(|feedback| feedback.open.is_none())
    }

    /// Waits until no balancer has anything open at the draining applications in `names`, or at all of them if it is
    /// empty. At the `deadline`, the error lists the balancers that still do. A balancer that has just gone down
    /// delays the result, but causes no error.
    async fn wait_until_unused(&self, names: &[AppName], deadline: Instant) -> Result<(), StillInUse> {
        loop {
            self.wait_for_counts(names, deadline, |open| open == Some(0)).await?;
            if !self.may_balancer_come_back() {
                return Ok(());
            }

            // A balancer that comes back has its open requests counted again, so repeat the first wait afterwards.
            while self.may_balancer_come_back() {
                if timeout_at(deadline, sleep(POLL_INTERVAL)).await.is_err() {
                    return Ok(());
                }
            }
        }
    }

    /// Returns whether a balancer was declared down less than [`COMEBACK_TIME`] ago, and has not restarted since.
    fn may_balancer_come_back(&self) -> bool {
        let has_just_gone_down = |member: &Member| {
            member.state == MemberState::Down && member.since.elapsed().is_ok_and(|time| time < COMEBACK_TIME)
        };
        let roster = self.gossip.roster.get();
        roster.last_runs().filter(|member| member.role == Some(Role::Balancer)).any(has_just_gone_down)
    }

    /// Waits until `accepts` is true for each balancer's count of open requests to `names`. A count is `None` until the
    /// balancer has applied the current step of the drain.
    async fn wait_for_counts(
        &self,
        names: &[AppName],
        deadline: Instant,
        accepts: fn(Option<u32>) -> bool,
    ) -> Result<(), StillInUse> {
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let report = self.gossip.wait_for_feedback(remaining).await;
            let open_here = self.own_feedback().and_then(|own| own.open);

            let is_done = |report: &JoinReport| {
                accepts(open_here) && report.feedback.values().all(|feedback| accepts(feedback.open_at(names)))
            };
            let is_any_draining = self.published.reports.get().iter().any(|app| app.state.is_draining());
            if !is_any_draining || report.as_ref().is_some_and(is_done) {
                return Ok(());
            }

            if remaining.is_zero() {
                let report = report.unwrap_or_else(|| JoinReport::clone(&self.gossip.join.get()));
                return Err(StillInUse::new(&report, names, open_here));
            }
            sleep(POLL_INTERVAL.min(remaining)).await;
        }
    }

    /// Returns this node's report, as a balancer, on the applications that it offers itself, such as their number of
    /// open requests. Returns `None` if that report still refers to an older offer. A node that serves no clients
    /// reports zero open requests.
    pub(super) fn own_feedback(&self) -> Option<OfferFeedback> {
        let Some(own) = &self.own_feedback else {
            return Some(OfferFeedback { open: Some(0), ..OfferFeedback::default() });
        };

        let (offer, feedback) = own.get()?;
        let is_counted = |report: &LocalAppReport| offer.apps.contains(&(report.app.clone(), report.state));
        self.published.reports.get().iter().all(is_counted).then_some(feedback)
    }

    /// Waits until the applications in `names`, or all if it is empty, are healthy, and offers them again. Applications
    /// with a persistent drain stay drained.
    ///
    /// # Errors
    /// If an application is not healthy within `limit`. The other applications are offered anyway.
    pub async fn undrain(&self, names: &[AppName], limit: Duration) -> Result<String, Failure> {
        let deadline = Instant::now() + limit;
        let persistent = self.drains.persistent.get();
        let is_named = |name: &AppName| (names.is_empty() || names.contains(name)) && persistent.of(name).is_none();

        let failure = self.wait_until_healthy(is_named, deadline).await.err();
        self.resume(names).await;

        // A persistent drain or a termination notice keeps the applications drained, so do not report them as offered.
        if self.drains.persistent.get().are_drained(names) {
            return Ok("the applications stay drained until `scrimp undrain`".to_owned());
        }
        let notice = NoticeReport::clone(&self.notices.get());
        if notice.reaction == Some(Reaction::Drain) {
            let text = notice.text.unwrap_or_default();
            return Ok(format!("the applications are offered again when the termination notice is withdrawn ({text})"));
        }

        let text = if names.is_empty() {
            "the applications are offered again".to_owned()
        } else {
            format!("offered again: {}", join_names(names))
        };
        info!("{text}");
        if let Some(failure) = failure {
            return Err(format!("{failure}; it is offered as soon as it responds").into());
        }

        // Report success only once the offer shows the applications as healthy, and the balancers have applied it.
        let is_starting = |report: &LocalAppReport| report.state == AppState::Starting && is_named(&report.app.name);
        let mut offered = self.offered();
        let _ = timeout_at(deadline, offered.wait_for(|reports| !reports.iter().any(is_starting))).await;
        self.wait_until_confirmed().await;
        Ok(text)
    }

    /// Waits until the applications that `is_named` selects pass their health checks.
    ///
    /// # Errors
    /// If an application still fails at the `deadline`. The message reports which one, and why.
    pub async fn wait_until_healthy(
        &self,
        is_named: impl Fn(&AppName) -> bool,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let apps = self.apps.get();
        let targets = apps.running.iter().chain(&apps.containers).filter(|app| is_named(&app.app.name)).map(target);
        let targets: Vec<_> = targets.filter(|target| target.check != Check::None).collect();

        // Probe now instead of using the last report, which may predate a restart of the application.
        let mut failure = None;
        for target in &targets {
            let advertised = self.gossip.roster.get().this_node().map(|me| me.address.ip());
            while let Err(reason) = scrimp_health::probe(target, advertised, PROBE_TIMEOUT).await {
                if Instant::now() >= deadline {
                    failure = Some(format!("{} does not respond: {reason}", target.app.name).into());
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }

        failure.map_or(Ok(()), Err)
    }

    /// Ends the temporary drain of the applications in `names`, or of all if it is empty, without waiting for their
    /// health checks. Persistent drains stay in effect.
    pub async fn resume(&self, names: &[AppName]) {
        self.drains.current.send_modify(|overrides| overrides.reset(names, &self.drains.persistent.get()));
        self.publish().await;
    }

    /// Waits until all balancers have applied the newest offer, for at most 2 s.
    pub async fn wait_until_confirmed(&self) {
        let _ = self.gossip.wait_for_feedback(CONFIRM_TIMEOUT).await;
    }
}

fn join_names<'a>(names: impl IntoIterator<Item = &'a AppName>) -> String {
    names.into_iter().map(AppName::as_str).collect::<Vec<_>>().join(", ")
}

/// The balancers that still use an application at the deadline of its drain.
#[derive(Debug, Clone)]
pub struct StillInUse {
    /// The name of each balancer, or `None` for this one, with its number of open requests. That number is `None` if
    /// the balancer has not confirmed the drain.
    balancers: Vec<(Option<NodeName>, Option<u32>)>,
}

impl StillInUse {
    /// Finds the balancers that use `names`. `open_here` is the number of this node itself.
    fn new(report: &JoinReport, names: &[AppName], open_here: Option<u32>) -> Self {
        let others = report.feedback.iter().map(|(name, feedback)| (Some(name.clone()), feedback.open_at(names)));
        Self { balancers: others.chain([(None, open_here)]).filter(|(_, open)| *open != Some(0)).collect() }
    }
}

impl fmt::Display for StillInUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (name, open)) in self.balancers.iter().enumerate() {
            if at > 0 {
                f.write_str("; ")?;
            }
            match name {
                Some(name) => write!(f, "balancer {name}")?,
                None => f.write_str("this balancer")?,
            }
            match open {
                Some(open) => {
                    write!(f, " still has {open} open (requests, connections or old workers of nginx or HAProxy)")?;
                }
                None => f.write_str(" has not confirmed that it sends nothing new")?,
            }
        }
        Ok(())
    }
}
