//! The demo's load generator: sends requests continuously and counts the responses of each backend.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::header::CONNECTION;
use http::{Request, StatusCode};
use parking_lot::Mutex;
use scrimp_sys::http_client::{Client, Route};
use scrimp_sys::tls_client::Trust;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::app::{NAME_HEADER, PAGE_PATH, VERSION_HEADER};
use super::{BAD_VERSION, TIMEOUT};

/// Number of clients. Each sends one request at a time.
const CLIENTS: usize = 4;

/// Delay between two requests of a client. All clients together send at most 400 requests per second.
const REQUEST_DELAY: Duration = Duration::from_millis(10);

/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a response body. The demo's application sends much less.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// Time without a response from the bad version after which it counts as gone. It must exceed the 0.1 s for which
/// nginx's old and new workers overlap in a reload.
const QUIET: Duration = Duration::from_secs(1);

/// Shortest delay between two checks of a condition.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// Longest delay between two checks of a condition.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The results of all requests so far. Each request is in one of `by_backend`, `bad_version` and `failed`.
#[derive(Debug, Clone, Default)]
pub(super) struct Counts {
    pub(super) by_backend: BTreeMap<String, u64>,
    /// The successful requests, by the version that responded. These are the same requests as in `by_backend`.
    pub(super) by_version: BTreeMap<u8, u64>,
    /// Requests that got status 500 from the bad version before its rollback. Clients only see these errors with nginx.
    pub(super) bad_version: u64,
    pub(super) failed: u64,
    /// The error message of the first failed request.
    pub(super) first_failure: Option<String>,
}

impl Counts {
    pub(super) fn requests(&self) -> u64 {
        self.by_backend.values().sum::<u64>() + self.bad_version + self.failed
    }

    pub(super) fn to_text(&self) -> String {
        let requests = self.requests();
        let failed = self.failed;
        match self.bad_version {
            0 => format!("{requests} requests, {failed} failed"),
            bad => format!("{requests} requests, {bad} got the bad version's 500, {failed} failed otherwise"),
        }
    }
}

/// A response of the demo's application.
struct Reply {
    status: StatusCode,
    backend: String,
    version: u8,
}

/// The state that all clients share.
#[derive(Default)]
struct Tally {
    counts: Counts,
    /// The version in the latest response of each backend.
    versions: BTreeMap<String, u8>,
    is_bad_version_deployed: bool,
}

impl Tally {
    /// Counts a request. `began_in_bad_deploy` says whether it was sent while the bad version was deployed.
    fn add(&mut self, reply: anyhow::Result<Reply>, began_in_bad_deploy: bool) {
        let may_be_bad = began_in_bad_deploy || self.is_bad_version_deployed;
        if let Ok(reply) = &reply {
            self.versions.insert(reply.backend.clone(), reply.version);
        }

        let failure = match reply {
            Ok(Reply { status: StatusCode::OK, backend, version }) => {
                *self.counts.by_backend.entry(backend).or_default() += 1;
                *self.counts.by_version.entry(version).or_default() += 1;
                return;
            }
            Ok(Reply { status: StatusCode::INTERNAL_SERVER_ERROR, version: BAD_VERSION, .. }) if may_be_bad => {
                self.counts.bad_version += 1;
                return;
            }
            Ok(Reply { status, backend, version }) => format!("version {version} on {backend} returned {status}"),
            Err(error) => format!("{error:#}"),
        };

        self.counts.failed += 1;
        self.counts.first_failure.get_or_insert(failure);
    }
}

/// The demo's load generator: the running HTTP clients, and the results of their requests.
pub(super) struct Load {
    tally: Arc<Mutex<Tally>>,
    stop: CancellationToken,
    clients: Vec<AbortOnDropHandle<()>>,
}

impl Load {
    /// Starts the clients. Without `keep_alive`, each request has its own connection. nginx needs that: it closes idle
    /// connections at each reload, and unlike browsers, these clients do not retry a request that was in flight.
    pub(super) fn start(target: SocketAddr, keep_alive: bool) -> Self {
        let tally = Arc::default();
        let stop = CancellationToken::new();

        let spawn =
            |_| AbortOnDropHandle::new(tokio::spawn(client(target, keep_alive, Arc::clone(&tally), stop.clone())));
        let clients = (0..CLIENTS).map(spawn).collect();
        Self { tally, stop, clients }
    }

    pub(super) fn counts(&self) -> Counts {
        self.tally.lock().counts.clone()
    }

    /// Waits for a new response of `backend` from this `version`.
    pub(super) async fn served_by(&self, backend: &str, version: u8) -> anyhow::Result<()> {
        self.tally.lock().versions.remove(backend);
        let served = poll(|| std::future::ready(self.tally.lock().versions.get(backend) == Some(&version))).await;
        served.with_context(|| format!("{backend} does not serve version {version}"))
    }

    /// Counts the errors of the bad version separately, until [`Self::wait_for_end_of_bad_version`] returns.
    pub(super) fn expect_bad_version(&self) {
        self.tally.lock().is_bad_version_deployed = true;
    }

    /// Waits until the bad version has sent no response for [`QUIET`]. Its later errors count as failed requests.
    pub(super) async fn wait_for_end_of_bad_version(&self) -> anyhow::Result<()> {
        let is_quiet = || async {
            let before = self.counts().bad_version;
            tokio::time::sleep(QUIET).await;
            self.counts().bad_version == before
        };

        poll(is_quiet).await.context("the bad version still responds after its rollback")?;
        self.tally.lock().is_bad_version_deployed = false;
        Ok(())
    }

    pub(super) async fn stop(self) -> Counts {
        self.stop.cancel();
        for client in self.clients {
            let _ = client.await;
        }

        self.tally.lock().counts.clone()
    }
}

/// Sends requests to `target` until this number of different backends has responded.
pub(super) async fn wait_for_backends(target: SocketAddr, backends: usize) -> anyhow::Result<()> {
    let seen = Mutex::new(BTreeSet::new());
    let client = http_client();

    let has_all = || async {
        let reply = send_request(target, false, &client).await;
        let mut seen = seen.lock();
        if let Ok(reply) = reply {
            seen.insert(reply.backend);
        }
        seen.len() >= backends
    };
    poll(has_all).await
}

/// Waits until `condition` holds, at most for [`TIMEOUT`].
pub(super) async fn poll<F: Future<Output = bool>>(mut condition: impl FnMut() -> F) -> anyhow::Result<()> {
    let began = tokio::time::Instant::now();
    let attempts = async {
        while !condition().await {
            // Check less often the longer the wait takes. That adds at most 5 % to the times that the demo prints.
            tokio::time::sleep((began.elapsed() / 20).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
        }
    };

    tokio::time::timeout(TIMEOUT, attempts).await.with_context(|| format!("this did not happen within {TIMEOUT:?}"))
}

async fn client(target: SocketAddr, keep_alive: bool, tally: Arc<Mutex<Tally>>, stop: CancellationToken) {
    let client = http_client();
    while !stop.is_cancelled() {
        let began_in_bad_deploy = tally.lock().is_bad_version_deployed;
        let reply = send_request(target, keep_alive, &client).await;
        tally.lock().add(reply, began_in_bad_deploy);
        tokio::time::sleep(REQUEST_DELAY).await;
    }
}

fn http_client() -> Client {
    Client::new(&Route::Direct, &Trust::default(), Some(REQUEST_TIMEOUT))
}

/// Sends one request, without a retry, so that each failure counts. A response that comes from the balancer instead of
/// the application is an error.
async fn send_request(target: SocketAddr, keep_alive: bool, client: &Client) -> anyhow::Result<Reply> {
    let request = Request::get(format!("http://{target}{PAGE_PATH}"));
    let request = if keep_alive { request } else { request.header(CONNECTION, "close") }.body(Bytes::new())?;
    let (head, body) = client.send(&request).await?.into_parts();
    body.read(BODY_BYTES_MAX).await.context("the connection broke in the middle of the response")?;

    let header = |name: &str| {
        let value = head.headers.get(name).and_then(|value| value.to_str().ok());
        value.with_context(|| format!("the response has status {} and is not from the application", head.status))
    };

    Ok(Reply {
        status: head.status,
        backend: header(NAME_HEADER)?.to_owned(),
        version: header(VERSION_HEADER)?.parse()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_bad_version_in_its_deploy_count_apart() {
        let count = |status: u16, version, is_deployed, began_in_bad_deploy| {
            let mut tally = Tally { is_bad_version_deployed: is_deployed, ..Tally::default() };
            let reply = Reply { status: StatusCode::from_u16(status).unwrap(), backend: "web-1".into(), version };
            tally.add(Ok(reply), began_in_bad_deploy);

            assert_eq!(tally.counts.requests(), 1);
            (tally.counts.bad_version, tally.counts.failed)
        };

        assert_eq!(count(200, 2, true, true), (0, 0));
        assert_eq!(count(500, BAD_VERSION, true, false), (1, 0));
        assert_eq!(count(500, BAD_VERSION, false, true), (1, 0));
        assert_eq!(count(500, BAD_VERSION, false, false), (0, 1), "sent after the rollback");
        assert_eq!(count(500, 2, true, true), (0, 1), "from a good version");
        assert_eq!(count(502, BAD_VERSION, true, true), (0, 1));
    }
}
