//! Carries out a planned leave, after a stop signal, `scrimp drain` or a termination notice. The balancer notifies the
//! other balancers, and keeps serving while its clients move to them. [`scrimp_failover::leave`] makes the decisions.

mod requests;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use requests::Requests;
use scrimp_admin::LEAVING;
use scrimp_failover::leave::{Drain, Facts, Leave, Stage};
use scrimp_failover::{Assignment, PublicDns, Settings};
use scrimp_gossip::Gossip;
use scrimp_model::name::NodeName;
use scrimp_offer::offering::{Offering, REQUESTS_MAX};
use scrimp_report::balancers::{Balancers, OtherBalancer};
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_report::requests::BackendRequest;
use scrimp_report::{NoticeReport, Reaction};
use scrimp_sys::time::{Time, sleep_until};
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use sd_notify::NotifyState;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::failover;
use crate::{Node, NodeEvent, ReadConfig, SAME_STOP, notify_systemd};

/// Time that the shutdown needs after the clients have moved. It equals `TimeoutStopSec` in the systemd unit.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval at which systemd is asked to extend its stop timeout. One request can extend it by at most 71 min.
const EXTEND_INTERVAL: Duration = Duration::from_secs(30);

/// The status entry for a balancer that still runs after its clients have moved to other balancers.
const LEFT: Kind = Kind::new("left", Alerting::Never).not_logged();

/// The floating IP or DNS record was not moved to another balancer in time.
const STUCK: Kind = Kind::new("leave-stuck", Alerting::Never);

const LAST_TEXT: &str = "this balancer keeps its floating IP or DNS record, because no other balancer is ready";
const STUCK_TEXT: &str = "clients may still come to this balancer: its address or DNS record was not moved in time";
const GONE_TEXT: &str = "the floating IP or DNS record has moved away: no new clients come";

/// A handle to the task that moves this balancer's clients to other balancers when it is drained or stopped.
pub(super) struct Handle {
    stop: CancellationToken,
    /// The progress of moving this balancer's clients to other balancers after a stop signal. `None` until the task
    /// that moves them has noticed the signal.
    stopping: watch::Receiver<Option<Stage>>,
    drain: watch::Receiver<Option<Drain>>,
}

impl Handle {
    /// Returns the progress of `scrimp drain`, so that the new process of an upgrade can continue the drain.
    pub(super) fn drain(&self) -> Option<Drain> {
        self.drain.get()
    }

    /// Begins to leave because of a stop signal, and waits until the clients have moved. Meanwhile it extends systemd's
    /// stop timeout. This is cancellation safe.
    pub(super) async fn stop(&mut self) {
        self.stop.cancel();

        while self.stopping.wait_for(Option::is_some).await.is_ok() {
            let Some(end) = self.stopping.get_and_update().and_then(Stage::waits_until) else { return };
            let needed = end.saturating_duration_since(Instant::now()) + STOP_TIMEOUT;
            let needed = u32::try_from(needed.as_micros()).unwrap_or(u32::MAX);
            notify_systemd(&[NotifyState::Stopping, NotifyState::ExtendTimeoutUsec(needed)]);

            if let Ok(Err(_)) = tokio::time::timeout(EXTEND_INTERVAL, self.stopping.changed()).await {
                return;
            }
        }
    }
}

/// Starts the task that carries out a leave. Returns its handle, and the channel for the requests of `scrimp drain` and
/// `undrain`. `closes_connections` is the switch from [`scrimp_proxy::Proxy::leaving`].
pub(super) fn start(
    node: &mut Node,
    failover: &failover::Handle,
    offering: &Offering,
    closes_connections: watch::Sender<bool>,
) -> (Handle, mpsc::Sender<BackendRequest>) {
    let (apps, app_requests) = mpsc::channel(REQUESTS_MAX);
    node.spawn(offering.clone().serve(app_requests, None, node.closed.clone()));
    let mut requests = Requests::new(offering.clone(), apps, node.balancers.clone());

    // After an upgrade, continue moving the clients to other balancers if the old process had begun to.
    let old = node.old.as_ref().map(|(_, old)| old).filter(|old| old.state.is_leaving);
    let resumed = old.map(|old| Leave::resume(old.drain, ttl(&failover.settings.get()), Instant::now()));
    let leave = resumed.unwrap_or_default();
    if leave.drain() == Some(Drain::Waiting) {
        requests.resume();
    }

    let task = Task {
        name: node.config.node.name.clone(),
        gossip: Arc::clone(&node.gossip),
        balancers: node.balancers.clone(),
        notices: node.notices.subscribe(),
        settings: failover.settings.subscribe(),
        assignment: failover.assignment.subscribe(),
        public_dns: failover.public_dns.subscribe(),
        closes_connections,
        stop: CancellationToken::new(),
        stopping: watch::Sender::default(),
        drain: watch::Sender::new(leave.drain()),
    };
    let handle = Handle { stop: task.stop.clone(), stopping: task.stopping.subscribe(), drain: task.drain.subscribe() };

    let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
    node.spawn_until_closed(task.run(leave, requests, receiver, node.stopping.clone()));
    (handle, sender)
}

/// The channels of the task that moves this balancer's clients to other balancers when it is drained or stopped.
struct Task {
    name: NodeName,
    gossip: Arc<Gossip>,
    balancers: Balancers,
    notices: watch::Receiver<Arc<NoticeReport>>,
    settings: watch::Receiver<Settings>,
    assignment: watch::Receiver<Assignment>,
    public_dns: watch::Receiver<PublicDns>,
    closes_connections: watch::Sender<bool>,
    stop: CancellationToken,
    stopping: watch::Sender<Option<Stage>>,
    drain: watch::Sender<Option<Drain>>,
}

impl Task {
    /// Drives the handover of this balancer's clients to other balancers, and re-evaluates its stage whenever an input
    /// changes. When `shutdown` is cancelled, it announces that this balancer is leaving for good.
    async fn run(
        mut self,
        mut leave: Leave,
        mut requests: Requests,
        mut receiver: mpsc::Receiver<BackendRequest>,
        shutdown: CancellationToken,
    ) {
        let mut others = self.balancers.others();
        let mut shown = Stage::Staying;
        let mut announced = None;
        let mut is_stopping = false;

        loop {
            let reaction = self.notices.get_and_update().reaction;
            let facts = self.facts(reaction, &others.get_and_update());
            let stage = leave.update(&facts, Instant::now());

            // Even if scrimp manages no floating IP or DNS record, a cloud's termination notice makes the balancer
            // report not ready, so that an external health check sends the clients elsewhere.
            let has_unmanaged_notice = stage == Stage::Unmanaged && reaction == Some(Reaction::Drain);
            let is_leaving = stage.is_leaving() || has_unmanaged_notice;
            if announced.replace(is_leaving) != Some(is_leaving) {
                self.announce(is_leaving).await;
            }

            self.closes_connections.send_if_new(stage.is_leaving());
            self.drain.send_if_new(leave.drain());
            if stage != shown {
                shown = stage;
                self.show(stage);
            }
            self.stopping.send_if_new(is_stopping.then_some(stage));
            requests.reply_to_waiting(stage);

            tokio::select! {
                () = shutdown.cancelled() => break,
                () = self.stop.cancelled(), if !is_stopping => {
                    is_stopping = true;
                    leave.stop(Instant::now());
                }
                Some(request) = receiver.recv() => requests.take(request, &mut leave, is_stopping || facts.has_notice),
                Ok(()) = self.notices.changed() => {}
                Ok(()) = self.assignment.changed() => {}
                Ok(()) = self.public_dns.changed() => {}
                Ok(()) = others.changed() => {}
                () = sleep_until(stage.waits_until()) => {}
            }
        }

        LEAVING.clear();
        LEFT.clear();
        self.announce(true).await;
    }

    fn facts(&mut self, reaction: Option<Reaction>, others: &[OtherBalancer]) -> Facts {
        // After a cloud's termination notice, move the clients to other balancers even if this node's reaction is
        // `KeepServing`. That reaction may only mean that this machine's applications must stay available, and other
        // balancers can reach those too.
        let has_notice = matches!(reaction, Some(Reaction::Drain | Reaction::KeepServing));
        let facts =
            Facts::new(self.assignment.get_and_update(), ttl(&self.settings.get()), has_notice, &self.name, others);
        Facts { public_dns: self.public_dns.get_and_update(), ..facts }
    }

    /// Tells the other balancers whether this one is leaving the cluster, by setting two flags.
    ///
    /// The flag in the gossip arrives at once, distinguishes a planned exit from a crash, and also determines whether
    /// this balancer reports ready. The flag in the balancer's shared state survives an upgrade, whose new process
    /// joins the gossip as a new member.
    async fn announce(&self, is_leaving: bool) {
        self.balancers.publish(|state| state.is_leaving = is_leaving);
        self.gossip.set_stopping(is_leaving).await;
    }

    /// Logs how far this balancer has got with handing its clients over to other balancers, and shows that in the
    /// status.
    fn show(&self, stage: Stage) {
        let problem = |text: &str| Problem::new(&self.name, text);
        let progress = match stage {
            Stage::Moving(_) => {
                Some("this balancer is leaving: it keeps serving until another one has taken over".to_owned())
            }
            Stage::Cached(end) => {
                let end = Time::from(SystemTime::now() + end.saturating_duration_since(Instant::now()));
                Some(format!(
                    "this balancer is leaving: it keeps serving until {end}, while resolvers may have its record"
                ))
            }
            _ => None,
        };

        match stage {
            Stage::Staying => info!("this balancer stays"),
            Stage::Last => info!("{LAST_TEXT}"),
            Stage::Gone => info!("{GONE_TEXT}"),
            _ => {
                if let Some(message) = &progress {
                    info!("{message}");
                }
            }
        }
        LEAVING.set(progress.as_deref().map(problem));

        let mut left = problem(GONE_TEXT);
        if self.drain.get().is_some() {
            left = left.with_fix("run `scrimp undrain` to bring it back");
        }
        LEFT.set((stage == Stage::Gone).then_some(left));

        let stuck = problem(STUCK_TEXT).with_fix("look at `scrimp status` on all balancers");
        STUCK.set((stage == Stage::Stuck).then_some(stuck));
    }
}

impl super::Balancer {
    /// Keeps serving after a stop signal, until the clients have moved or a second signal arrives.
    ///
    /// # Errors
    /// If a part of the balancer has stopped.
    pub(super) async fn hand_over(&mut self, read_config: &ReadConfig) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let event = tokio::select! {
                () = self.leave.stop() => return Ok(()),
                event = self.node.next_event() => event,
            };

            match event {
                NodeEvent::Stop if began.elapsed() < SAME_STOP => {}
                NodeEvent::Stop => {
                    warn!("second stop signal: this balancer no longer waits for its clients to move");
                    return Ok(());
                }
                NodeEvent::PartFailed(error) => return Err(error),
                NodeEvent::Upgrade => warn!("USR2 is ignored, because this balancer is stopping"),
                // Allow a reload, because it may correct the provider settings that the failover needs to move the
                // clients.
                NodeEvent::Reload(reply) => {
                    let outcome = self.reload(read_config).await;
                    self.node.finish_reload(reply, outcome);
                }
            }
        }
    }
}

/// Returns how long resolvers may cache the DNS records that scrimp updates for failover between balancers. Returns
/// `None` if it manages no such records.
fn ttl(settings: &Settings) -> Option<Duration> {
    settings.dns.as_ref().filter(|dns| !dns.names.is_empty()).map(|dns| dns.provider.cache_time())
}
