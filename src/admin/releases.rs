//! The handlers of `scrimp publish`, `scrimp rollback` and `scrimp releases`.
//!
//! The depot runs a command. A handler only relays its input and its progress, so a lost client stops nothing.

pub(crate) mod sentences;
pub(crate) mod show;
#[cfg(test)]
mod tests;
mod upload;

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use scrimp_model::name::NodeName;
use scrimp_release::rollout::Progress;
use scrimp_report::releases::{DepotHandle, ReleaseAction, ReleaseRequest};
use scrimp_sys::channel_body::ChannelBody;
use scrimp_sys::watch::Watched as _;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep};

use self::upload::Received;
use super::routes::{Node, Shared, Via, failure, parameter};
use super::serve::Busy;
use super::view::{ResultView, UpdateView};

/// The uploads that may run at once. They must leave connections for other commands, such as a rollback.
static UPLOADS: Semaphore = Semaphore::const_new(32);

/// Maximum number of steps that wait for a client.
const STEPS_MAX: usize = 64;

/// Time after which a step that still runs is shown again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(15);

/// Time after which a client that reads nothing is given up.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

const ON_BACKEND: &str = "this node is a backend: run this command on a balancer";

pub(super) async fn list(State(shared): Node) -> Response {
    match &shared.sources.depot {
        Some(depot) => Json(show::releases(&depot.report.get())).into_response(),
        None => failure(StatusCode::UNPROCESSABLE_ENTITY, ON_BACKEND),
    }
}

/// Passes the request of the deploy script in the body to the depot, which verifies it.
pub(super) async fn publish(State(shared): Node, Extension(busy): Extension<Busy>, body: Body) -> Response {
    // Begin to read before any refusal. A client that cannot finish a write may never see the response.
    let (input, received) = upload::relay(body);

    let depot = match depot_for_change(&shared) {
        Ok(depot) => depot,
        Err((status, reason)) => return failure(status, reason),
    };
    let Ok(permit) = UPLOADS.try_acquire() else {
        let text = format!("{} has too many deploys at once: try again when one has ended", shared.sources.node.name);
        return failure(StatusCode::SERVICE_UNAVAILABLE, text);
    };

    let (command, response) = Command::new(&shared, depot, received);
    tokio::spawn(async move {
        let _held = (permit, busy.0.lock().await);
        command.run(ReleaseAction::Publish(input)).await;
    });
    response
}

/// Returns a site to a kept release. The query is like `site=shop`, or `site=shop&number=3`. The request body is read
/// only to enforce its size limit.
pub(super) async fn rollback(
    State(shared): Node,
    Extension(busy): Extension<Busy>,
    RawQuery(query): RawQuery,
    _: Bytes,
) -> Response {
    let depot = match depot_for_change(&shared) {
        Ok(depot) => depot,
        Err((status, reason)) => return failure(status, reason),
    };
    let Some(Ok(site)) = parameter(query.as_deref(), "site").map(str::parse) else {
        return failure(StatusCode::BAD_REQUEST, "site is not the name of a site");
    };
    let Ok(number) = parameter(query.as_deref(), "number").map(str::parse).transpose() else {
        return failure(StatusCode::BAD_REQUEST, "number is not the number of a release");
    };

    let (command, response) = Command::new(&shared, depot, Arc::default());
    tokio::spawn(async move {
        let _held = busy.0.lock().await;
        command.run(ReleaseAction::Rollback { site, number }).await;
    });
    response
}

fn depot_for_change(shared: &Shared) -> Result<&DepotHandle, (StatusCode, &'static str)> {
    // Require the unix socket or a token, because any user of this machine can connect to a loopback address.
    if shared.via != Via::Unix && shared.token.is_none() {
        return Err((StatusCode::FORBIDDEN, "a change of releases needs the node's unix socket, or admin.token"));
    }
    shared.sources.depot.as_ref().ok_or((StatusCode::UNPROCESSABLE_ENTITY, ON_BACKEND))
}

/// The link between one command of the depot and its client.
struct Command {
    balancer: NodeName,
    requests: mpsc::Sender<ReleaseRequest>,
    received: Arc<Received>,
    lines: mpsc::Sender<Bytes>,
}

impl Command {
    /// Returns the command, and the response that gets its lines.
    fn new(shared: &Shared, depot: &DepotHandle, received: Arc<Received>) -> (Self, Response) {
        let (lines, body) = ChannelBody::new(STEPS_MAX);
        let response = ([(CONTENT_TYPE, "application/x-ndjson")], Body::new(body)).into_response();
        (
            Self { balancer: shared.sources.node.name.clone(), requests: depot.requests.clone(), received, lines },
            response,
        )
    }

    /// Submits the command, and relays its progress until it ends or the client is gone.
    async fn run(self, action: ReleaseAction) {
        let (progress, mut steps) = mpsc::channel(STEPS_MAX);
        let (reply, mut replied) = oneshot::channel();

        // A failed send drops `reply`, which is handled below as a shutdown.
        let _ = self.requests.send(ReleaseRequest { action, progress, reply }).await;

        let (mut step, mut since) = (None, Instant::now());
        let reply = loop {
            let text = tokio::select! {
                // Show all steps before the result.
                biased;
                Some(next) = steps.recv() => match next {
                    Progress::Output { .. } => sentences::progress(&next),
                    _ => {
                        since = Instant::now();
                        step.insert(sentences::progress(&next)).clone()
                    }
                },
                reply = &mut replied => break reply,
                () = sleep(REMINDER_INTERVAL) => self.reminder(step.as_deref(), since),
            };
            if !self.send(&UpdateView { progress: Some(text), result: None }).await {
                return;
            }
        };

        let result = match reply {
            Ok(reply) => sentences::result(&self.balancer, reply),
            Err(_) => ResultView { ok: false, message: sentences::abandoned(&self.balancer).to_string() },
        };
        self.send(&UpdateView { progress: None, result: Some(result) }).await;
    }

    fn reminder(&self, step: Option<&str>, since: Instant) -> String {
        let seconds = since.elapsed().as_secs();
        match (step, self.received.megabytes()) {
            (Some(step), _) => format!("{step} ({seconds} s so far)"),
            (None, 0) => format!("waiting for {} ({seconds} s so far)", self.balancer),
            (None, megabytes) => format!("{} has received {megabytes} MB ({seconds} s so far)", self.balancer),
        }
    }

    /// Returns whether the client still reads.
    async fn send(&self, update: &UpdateView) -> bool {
        let Ok(json) = serde_json::to_string(update) else { return false };
        self.lines.send_timeout((json + "\n").into(), CLIENT_TIMEOUT).await.is_ok()
    }
}
