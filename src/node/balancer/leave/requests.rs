//! Handles `scrimp drain` and `undrain` on a balancer. First its clients move to other balancers, then its own
//! applications drain.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use scrimp_failover::leave::{Leave, Stage};
use scrimp_offer::DRAIN_TIMEOUT;
use scrimp_offer::offering::Offering;
use scrimp_report::balancers::Balancers;
use scrimp_report::requests::{BackendAction, BackendError, BackendRequest, Scope};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::{GONE_TEXT, LAST_TEXT, STUCK_TEXT};

/// Maximum number of `scrimp drain` requests that wait for this balancer's clients to move to other balancers. Beyond
/// that, the oldest request fails.
const WAITING_MAX: usize = 16;

/// How long `undrain` waits for the balancer to become ready, which normally takes 3 s.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

const UNMANAGED_TEXT: &str = "warning: clients still come to this balancer, because it has neither [lb.floating-ip] nor \
    names in [lb.dns]. Lead them elsewhere before you stop it";

/// The requests to drain this balancer.
pub(super) struct Requests {
    offering: Offering,
    /// Forwards drain and undrain requests to the task that manages this machine's own applications.
    apps: mpsc::Sender<BackendRequest>,
    balancers: Balancers,
    waiting: VecDeque<BackendRequest>,
}

impl Requests {
    pub(super) fn new(offering: Offering, apps: mpsc::Sender<BackendRequest>, balancers: Balancers) -> Self {
        Self { offering, apps, balancers, waiting: VecDeque::new() }
    }

    /// Continues a `scrimp drain` that was still waiting for the clients to move when an upgrade happened. The command
    /// was connected to the old process, so the reply is discarded.
    pub(super) fn resume(&mut self) {
        self.waiting.push_back(BackendRequest {
            is_forced: false,
            action: BackendAction::Drain,
            scope: Scope::All,
            apps: Vec::new(),
            program: None,
            limit: DRAIN_TIMEOUT,
            watch: None,
            reply: oneshot::channel().0,
        });
    }

    /// Handles a new request. `must_leave` is true if a stop signal or a termination notice makes the balancer leave
    /// anyway.
    pub(super) fn take(&mut self, request: BackendRequest, leave: &mut Leave, must_leave: bool) {
        match request.action {
            BackendAction::Drain if request.scope != Scope::Apps => {
                leave.begin_drain(Instant::now());

                let excess = (self.waiting.len() + 1).saturating_sub(WAITING_MAX);
                self.fail(excess, "too many commands wait for this drain, which continues");
                self.waiting.push_back(request);
            }
            BackendAction::Undrain if request.scope != Scope::Apps && leave.drain().is_some() => {
                leave.end_drain();
                self.fail(self.waiting.len(), "the drain was cancelled in the meantime (`scrimp undrain`)");

                if must_leave {
                    let text = "this balancer still leaves, because of a stop signal or a termination notice";
                    self.finish(request, async { text.to_owned() });
                } else {
                    self.finish(request, wait_until_ready(self.balancers.clone()));
                }
            }
            BackendAction::Undrain if request.scope == Scope::Failover => {
                self.finish(request, async { "this balancer was not drained".to_owned() });
            }
            _ => {
                let apps = self.apps.clone();
                tokio::spawn(async move { apps.send(request).await.is_ok() });
            }
        }
    }

    /// Replies to the pending `scrimp drain` requests, unless `stage` says that this balancer's clients are still
    /// moving to other balancers.
    pub(super) fn reply_to_waiting(&mut self, stage: Stage) {
        while stage.waits_until().is_none()
            && let Some(request) = self.waiting.pop_front()
        {
            let has_nothing = request.scope == Scope::All && !self.offering.has_apps();

            let error = match stage {
                Stage::Stuck => BackendError::Deadline(format!(
                    "not drained: {STUCK_TEXT}. It keeps leaving until `scrimp undrain`; `scrimp status` on the balancers says why"
                )),
                Stage::Last => BackendError::Failed(format!(
                    "not drained: {LAST_TEXT}. Start another one, or specify the applications to drain"
                )),
                Stage::Unmanaged if has_nothing => BackendError::Failed(format!(
                    "this balancer offers no application of its own machine: there is nothing to drain\n{UNMANAGED_TEXT}"
                )),
                _ => {
                    let text = if stage == Stage::Gone { GONE_TEXT } else { UNMANAGED_TEXT };
                    self.finish(request, async move { text.to_owned() });
                    continue;
                }
            };
            let _ = request.reply.send(Err(error));
        }
    }

    /// Fails the `count` oldest waiting requests with this error message.
    fn fail(&mut self, count: usize, text: &str) {
        for request in self.waiting.drain(..count) {
            let _ = request.reply.send(Err(BackendError::Failed(text.to_owned())));
        }
    }

    /// Applies a drain or undrain `request` to this machine's own applications, if it concerns them. Then replies with
    /// their result, followed by the message about the balancer itself that `failover` returns.
    fn finish(&self, mut request: BackendRequest, failover: impl Future<Output = String> + Send + 'static) {
        // Forward `undrain` even if this machine has no applications now. It clears the saved drain state, which would
        // otherwise apply to an application that is added again later.
        let has_apps = self.offering.has_apps();
        let concerns_apps = request.scope == Scope::All && (has_apps || request.action == BackendAction::Undrain);
        let apps = concerns_apps.then(|| self.apps.clone());

        let (sender, apps_outcome) = oneshot::channel();
        let reply = std::mem::replace(&mut request.reply, sender);

        tokio::spawn(async move {
            let Some(apps) = apps else {
                let _ = reply.send(Ok(failover.await));
                return;
            };

            // The channels close only when the node shuts down, so there is no result to report then.
            let _ = apps.send(request).await;
            let Ok(outcome) = apps_outcome.await else { return };

            let failover = failover.await;
            let _ =
                reply.send(outcome.map(|message| if has_apps { format!("{message}\n{failover}") } else { failover }));
        });
    }
}

/// Waits until this balancer is ready, so that the user can safely drain another one next. Returns the message for the
/// user.
async fn wait_until_ready(balancers: Balancers) -> String {
    let mut own = balancers.own();
    let is_ready = async { own.wait_for(|state| !state.is_leaving && state.readiness.is_ready()).await.is_ok() };

    match timeout(READY_TIMEOUT, is_ready).await {
        Ok(true) => "this balancer is ready for clients again".to_owned(),
        _ => "this balancer takes clients again as soon as it is ready; `scrimp status` says what it waits for"
            .to_owned(),
    }
}
