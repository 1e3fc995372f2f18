//! Does the I/O for the alerting state machine (`Core`). Feeds it this balancer's problems and the other balancers'
//! states, shares and saves its list of alerts (the ledger), and posts its messages to the webhook.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::alert::{Alert, AlertState, Awaited, Ledger};
use scrimp_model::member::{NodeId, Roster};
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_pools::pool::Pools;
use scrimp_report::CertificateReport;
use scrimp_report::balancers::{Balancers, OtherBalancer};
use scrimp_report::problem::{self, Alerting, Kind, Problem};
use scrimp_report::requests::ForgetRequest;
use scrimp_sys::state_file::StateFile;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::core::{Core, Now, Peer, View};
use crate::evidence::{self, Baselines, Evidence};
use crate::message::Message;
use crate::probe::Probe;
use crate::settings::{Settings, Webhook};
use crate::{saved, webhook};

/// The problem that the webhook is unreachable, or has not accepted a message that is still due.
const WEBHOOK: Kind = Kind::new("alert-webhook", Alerting::Never);

/// The problem that an alert is open although its problem has disappeared, because no recovery was seen. It is delayed,
/// because the problems follow a change of the pools only after a moment.
const UNRESOLVED: Kind = Kind::new("unresolved-alert", Alerting::Never).shown_after(Duration::from_secs(1));

/// Interval at which the alerting state machine is updated while there is a problem or an alert.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);

/// Interval at which the alerting state machine is updated while there is neither a problem nor an alert.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time that a stopping balancer waits for the other balancers to learn which alerts it has sent.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a stopping balancer checks whether the other balancers have learned which alerts it has sent.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(20);

/// Delay before a failed write of the alerts to the state file is retried.
const SAVE_RETRY: Duration = Duration::from_secs(2);

/// Maximum time that a stopping balancer waits for the last write of its alerts to the state file.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of a balancer that its alerting task reads.
#[derive(Debug)]
pub struct Inputs {
    /// The name of the cluster.
    pub cluster: ClusterName,
    /// The name of this balancer.
    pub name: NodeName,
    /// The id of this balancer.
    pub id: NodeId,
    /// The settings, which a reload replaces.
    pub settings: watch::Receiver<Settings>,
    /// The states of all balancers.
    pub balancers: Balancers,
    /// The members of the cluster.
    pub roster: watch::Receiver<Arc<Roster>>,
    /// The pools of this balancer.
    pub pools: watch::Receiver<Arc<Pools>>,
    /// The state of the automatic certificates. `None` without automatic HTTPS.
    pub certificates: Option<watch::Receiver<Arc<Vec<CertificateReport>>>>,
    /// The file in which the known alerts are saved, so that they survive a restart or an upgrade.
    pub file: StateFile,
    /// Cancelled when the graceful shutdown begins. From then on, another balancer sends the alerts.
    pub stopping: CancellationToken,
}

/// Sends alerts until `closed` is cancelled. Then it finishes the webhook request in flight within 10 s, and saves the
/// known alerts within 5 s. Without a webhook it still tracks the alerts, for the status.
pub async fn run(inputs: Inputs, mut requests: mpsc::Receiver<ForgetRequest>, closed: CancellationToken) {
    let mut settings = inputs.settings.clone();
    let mut others = inputs.balancers.others();
    let stopping = inputs.stopping.clone();
    let mut driver = Driver::new(inputs);
    let writer =
        tokio::spawn(keep_saved(driver.inputs.file.clone(), driver.inputs.name.clone(), driver.saved.subscribe()));

    let mut probe = Probe::default();
    probe.configure(settings.get_and_update());

    loop {
        let is_stopping = stopping.is_cancelled();
        let was_cut_off = driver.core.is_cut_off();
        let pause = driver.update(&others.get_and_update(), &probe);
        if driver.core.is_cut_off() && !was_cut_off {
            probe.schedule(Duration::ZERO);
        }
        driver.show_problem(&probe);
        UNRESOLVED.set(driver.core.unresolved().map(unresolved));

        tokio::select! {
            biased;
            () = closed.cancelled() => break,
            Ok(()) = settings.changed() => {
                driver.core.reset_backoff();
                probe.configure(settings.get_and_update());
            }
            Some(request) = requests.recv() => driver.forget(request),
            () = driver.finish_post() => {}
            () = probe.finish() => {}
            () = stopping.cancelled(), if !is_stopping => {}
            Ok(()) = others.changed() => {}
            () = sleep(pause) => {}
        }
    }

    if driver.post.is_some() {
        driver.finish_post().await;
        driver.save();
    }

    // Dropping the driver closes the channel to the writer, which then finishes its last write and exits.
    drop(driver);
    let _ = timeout(SAVE_TIMEOUT, writer).await;
}

/// Waits for at most 5 s until this balancer is no longer the one that sends the cluster's alerts, and the other
/// balancers know which alerts it has sent. Call this during a graceful shutdown, before leaving the cluster.
pub async fn hand_over(balancers: &Balancers) {
    let is_done = || {
        let own = balancers.own().get();
        let others = balancers.others().get();
        let Some(own) = &own.alerts else { return true };

        let mut states = others.iter().filter(|other| other.is_present()).filter_map(state_of);
        !own.is_sender && states.all(|state| state.ledger.covers(&own.ledger))
    };

    let wait = async {
        while !is_done() {
            sleep(HAND_OVER_INTERVAL).await;
        }
    };
    let _ = timeout(HAND_OVER_TIMEOUT, wait).await;
}

/// Returns the problem that shows an open alert for which no recovery was seen.
fn unresolved(alert: &Alert) -> Problem {
    let cause = match alert.awaited() {
        Some(Awaited::Site(site)) => format!("{site} has no backend"),
        Some(Awaited::Response(_)) => "it has responded to no request since".to_owned(),
        Some(Awaited::Page(page)) => format!("{page} has not worked since"),
        Some(Awaited::Worker(name, node)) => format!("no machine runs the worker {name}, as {node} did"),
        Some(Awaited::Backend(node)) => format!("{node} is gone"),
        Some(Awaited::Served(app, node)) => format!("{app} of {node} is gone, or has served no request since"),
        Some(Awaited::Section(app, node, section)) => {
            format!("{app} of {node} is gone, or has not served {section} since")
        }
        Some(Awaited::Certificate(_)) => "it has not been issued".to_owned(),
        Some(Awaited::Balancer(node) | Awaited::Observer(node)) => format!("balancer {node} is gone or not ready"),
        Some(Awaited::Overflow(_)) => "this balancer has started since".to_owned(),
        None => "a newer version has raised it".to_owned(),
    };

    let subject = &alert.subject;
    Problem::new(subject, format!("the alert about {subject} is still open: {cause}"))
        .with_fix(format!("repair it, or run `scrimp alert --forget {}` if it is gone for good", subject.id()))
}

fn state_of(other: &OtherBalancer) -> Option<&AlertState> {
    other.state.as_ref()?.alerts.as_ref()
}

struct Driver {
    inputs: Inputs,
    core: Core,
    baselines: Baselines,
    started: Instant,
    /// Passes each new version of the known alerts to the task [`keep_saved`], which writes it to the state file.
    saved: watch::Sender<Ledger>,
    /// The alert message that is being sent to the webhook, and the task that sends it.
    post: Option<(Message, JoinHandle<Result<(), String>>)>,
    /// The error of the last post that has failed.
    post_error: Option<String>,
}

impl Driver {
    fn new(inputs: Inputs) -> Self {
        let saved = saved::read(&inputs.file, &inputs.name);

        // After an upgrade, start from the alerts that the old process has passed on. They are complete even if it
        // could not write them to the state file.
        let mut ledger = inputs.balancers.own().get().alerts.clone().unwrap_or_default().ledger;
        ledger.merge(&saved, clock());

        let core = Core::new(inputs.name.clone(), inputs.id, &ledger, clock(), fastrand::u64(..));
        Self {
            inputs,
            core,
            baselines: Baselines::default(),
            started: Instant::now(),
            saved: watch::Sender::new(saved),
            post: None,
            post_error: None,
        }
    }

    fn now(&self) -> Now {
        Now { uptime: self.started.elapsed(), clock: clock() }
    }

    /// Updates the alerting state machine, shares its state with the other balancers, and starts a webhook request if a
    /// message is due. Returns the time until the next update.
    fn update(&mut self, others: &[OtherBalancer], probe: &Probe) -> Duration {
        let Settings { webhook, after, .. } = self.inputs.settings.get();
        if webhook.is_none() {
            self.post_error = None;
        }

        // Merge the alerts of the process that this one replaces, and of balancers that are gone. They may have sent
        // messages that must not be repeated.
        if self.core.is_settling() {
            self.core.merge(&saved::read(&self.inputs.file, &self.inputs.name), clock());
        }
        for last in others.iter().filter(|other| !other.is_present()).filter_map(state_of) {
            self.core.merge(&last.ledger, clock());
        }

        self.baselines.update(self.core.state(), &self.inputs.pools.get());
        let message = self.core.update(&self.view(others, after, webhook.is_some(), probe));
        self.save();
        if self.inputs.balancers.own().get().alerts.as_ref() != Some(self.core.state()) {
            self.inputs.balancers.publish(|state| state.alerts = Some(self.core.state().clone()));
        }

        if let Some((message, webhook)) = message.zip(webhook) {
            self.start_post(message, webhook);
        }
        if self.core.is_idle() { IDLE_INTERVAL } else { BUSY_INTERVAL }
    }

    /// Handles `scrimp alert --forget`. The next update saves the change, and shares it with the other balancers.
    fn forget(&mut self, ForgetRequest { id, reply }: ForgetRequest) {
        let outcome = match self.core.forget(id) {
            Some(subject) => Ok(format!("the alert about {subject} has ended without a recovery")),
            None => Err(format!("no alert {id} is waiting for a recovery: `scrimp status` shows the IDs")),
        };

        if let Ok(message) = &outcome {
            info!("{message}");
        }
        let _ = reply.send(outcome);
    }

    /// Reports in the node's status whether the alert webhook is failing. Shows the error from sending an alert if
    /// there is one, because it is more informative than that of the connectivity `probe`.
    fn show_problem(&self, probe: &Probe) {
        let post_error = if self.core.is_failing() { self.post_error.as_deref() } else { None };
        let error = post_error.or(probe.error.as_deref());

        WEBHOOK.set(error.map(|error| {
            Problem::new("lb.alerts.webhook", error).with_fix("check lb.alerts.webhook with `scrimp alert --test`")
        }));
    }

    fn view(&self, others: &[OtherBalancer], after: Duration, has_webhook: bool, probe: &Probe) -> View {
        let Inputs { name, balancers, stopping, .. } = &self.inputs;
        let peer = |other: &OtherBalancer| Peer {
            name: other.name.clone(),
            id: other.id,
            is_ready: other.is_ready(),
            state: state_of(other).cloned(),
        };

        View {
            now: self.now(),
            after,
            can_send: has_webhook && !stopping.is_cancelled(),
            has_sender: has_webhook || others.iter().filter_map(state_of).any(|state| state.rank.is_some()),
            webhook_reached: probe.reached.map(|at| at.saturating_duration_since(self.started)),
            reaches_remote_backend: self.inputs.roster.get().reaches_remote_backend(),
            is_ready: balancers.own().get().readiness.is_ready(),
            findings: problem::board().findings(name, Instant::now()),
            evidence: self.evidence(),
            peers: others.iter().filter(|other| other.is_present()).map(peer).collect(),
        }
    }

    /// Collects the evidence of recoveries. Skips that work while there is neither a problem nor an alert.
    fn evidence(&self) -> BTreeMap<Awaited, Evidence> {
        if self.core.is_idle() {
            return BTreeMap::new();
        }

        let Inputs { roster, pools, certificates, .. } = &self.inputs;
        let certificates = certificates.as_ref().map_or_default(|reports| reports.get().to_vec());
        let alerts = self.core.state().ledger.alerts();
        evidence::collect(alerts, &self.baselines, &roster.get(), &pools.get(), &certificates, Instant::now())
    }

    fn start_post(&mut self, message: Message, Webhook { url, format }: Webhook) {
        let post = message.content().post(format, &self.inputs.cluster, &self.inputs.name);
        self.post = Some((message, tokio::spawn(async move { webhook::send(&url, post).await })));
    }

    /// Waits for the webhook request in flight, and records its outcome. Never returns if there is none. It is cancel
    /// safe.
    async fn finish_post(&mut self) {
        let Some((_, task)) = &mut self.post else { return pending().await };
        let outcome = task.await.unwrap_or_else(|error| Err(format!("cannot send an alert: {error}")));
        let Some((message, _)) = self.post.take() else { return };

        self.core.posted(&message, outcome.is_ok(), self.now());
        match outcome {
            Ok(()) => info!("sent an alert ({}): {}", message.content().state, message.subjects()),
            Err(error) => self.post_error = Some(error),
        }
    }

    /// Passes the known alerts to the task [`keep_saved`] if they have changed.
    fn save(&self) {
        self.saved.send_if_new(self.core.state().ledger.clone());
    }
}

/// Writes each new version of the known alerts to `file`, so that it survives a power failure, and retries a failed
/// write. Returns when the sender of `ledgers` is dropped.
async fn keep_saved(file: StateFile, balancer: NodeName, mut ledgers: watch::Receiver<Ledger>) {
    let mut is_open = ledgers.changed().await.is_ok();
    while is_open {
        let file = file.clone();
        let balancer = balancer.clone();
        let mut ledger = ledgers.get_and_update();
        let write = move || {
            // During an upgrade two processes write the file, so merge with its content instead of overwriting it.
            ledger.merge(&saved::read(&file, &balancer), clock());
            file.write_durably(&serde_json::to_string(&ledger).unwrap_or_default())
        };
        let is_written = matches!(spawn_blocking(write).await, Ok(Ok(())));

        is_open = if is_written {
            ledgers.changed().await.is_ok()
        } else {
            // Retry after a delay, or as soon as the alerts have changed again.
            !matches!(timeout(SAVE_RETRY, ledgers.changed()).await, Ok(Err(_)))
        };
    }
}

/// Returns the time since 1970.
fn clock() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}
