//! The demo's load generator: sends requests continuously and counts the responses of each backend.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::Request;
use scrimp_sys::http_client::{Client, Route};
use scrimp_sys::tls_client::Trust;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Number of clients. Each keeps one connection open.
const CLIENTS: usize = 4;
/// Pause of a client between two requests. All clients together send at most 400 requests per second.
const PAUSE: Duration = Duration::from_millis(10);
/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response body. The demo's application sends much less.
const BODY_BYTES_MAX: usize = 64 * 1024;
/// Pause between two checks while waiting for an answer.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The results of all requests so far.
#[derive(Debug, Clone, Default)]
pub(super) struct Counts {
    pub(super) by_backend: BTreeMap<String, u64>,
    pub(super) failed: u64,
    /// The error message of the first failed request.
    pub(super) first_failure: Option<String>,
}

impl Counts {
    pub(super) fn requests(&self) -> u64 {
        self.by_backend.values().sum::<u64>() + self.failed
    }

    pub(super) fn to_text(&self) -> String {
        let counts: Vec<String> = self.by_backend.iter().map(|(name, count)| format!("{name} {count}")).collect();
        format!("{} requests, {} failed ({})", self.requests(), self.failed, counts.join(", "))
    }
}

/// The running clients.
pub(super) struct Load {
    counts: Arc<Mutex<Counts>>,
    stop: CancellationToken,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    pub(super) fn start(target: SocketAddr) -> Self {
        let counts = Arc::new(Mutex::new(Counts::default()));
        let stop = CancellationToken::new();
        let clients = (0..CLIENTS).map(|_| tokio::spawn(client(target, Arc::clone(&counts), stop.clone()))).collect();
        Self { counts, stop, clients }
    }

    pub(super) fn counts(&self) -> Counts {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until `backend` has answered a request.
    pub(super) async fn answered_by(&self, backend: &str, limit: Duration) -> anyhow::Result<()> {
        poll(limit, || std::future::ready(self.counts().by_backend.contains_key(backend))).await
    }

    pub(super) async fn stop(self) -> Counts {
        self.stop.cancel();
        for client in self.clients {
            let _ = client.await;
        }
        self.counts.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Sends requests to `target` until one is answered.
pub(super) async fn first_answer(target: SocketAddr, limit: Duration) -> anyhow::Result<()> {
    poll(limit, || async { ask_once(target).await.is_ok() }).await
}

/// Sends requests to `target` until this number of different backends has answered.
pub(super) async fn answers_from(target: SocketAddr, backends: usize, limit: Duration) -> anyhow::Result<()> {
    let seen = Mutex::new(std::collections::BTreeSet::new());
    let ask = || async {
        let Ok(name) = ask_once(target).await else {
            return false;
        };
        let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.insert(name);
        seen.len() >= backends
    };
    poll(limit, ask).await
}

/// Waits until `condition` holds, at most for `limit`.
async fn poll<F: Future<Output = bool>>(limit: Duration, mut condition: impl FnMut() -> F) -> anyhow::Result<()> {
    let attempts = async {
        while !condition().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(limit, attempts).await.with_context(|| format!("this did not happen within {limit:?}"))
}

async fn client(target: SocketAddr, counts: Arc<Mutex<Counts>>, stop: CancellationToken) {
    let client = http_client();
    while !stop.is_cancelled() {
        let answer = ask(target, &client).await;
        {
            let mut counts = counts.lock().unwrap_or_else(PoisonError::into_inner);
            match answer {
                Ok(name) => *counts.by_backend.entry(name).or_default() += 1,
                Err(error) => {
                    counts.failed += 1;
                    counts.first_failure.get_or_insert_with(|| format!("{error:#}"));
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn ask_once(target: SocketAddr) -> anyhow::Result<String> {
    ask(target, &http_client()).await
}

fn http_client() -> Client {
    Client::new(&Route::Direct, &Trust::default(), Some(REQUEST_TIMEOUT))
}

/// Sends one request and returns the name of the backend that answered. There is no retry, so that each failure counts.
async fn ask(target: SocketAddr, client: &Client) -> anyhow::Result<String> {
    let request = Request::get(format!("http://{target}/")).body(Bytes::new())?;
    let (head, body) = client.send(&request).await?.into_parts();
    body.read(BODY_BYTES_MAX).await.context("the connection broke in the middle of the answer")?;
    anyhow::ensure!(head.status.is_success(), "the answer has status {}", head.status);
    let name = head.headers.get("x-served-by").and_then(|name| name.to_str().ok());
    name.map(str::to_owned).context("the answer has no x-served-by header")
}
