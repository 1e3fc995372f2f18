//! The demo's clients: they send requests continuously and count the answers of each backend.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Number of clients. Each keeps one connection open.
const CLIENTS: usize = 4;
/// Pause of a client between two requests. All clients together send at most 400 requests per second.
const PAUSE: Duration = Duration::from_millis(10);
/// Timeout for one request.
const REQUEST_LIMIT: Duration = Duration::from_secs(10);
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
    let mut connection = None;
    while !stop.is_cancelled() {
        let answer = ask(target, &mut connection).await;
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
    ask(target, &mut None).await
}

/// Sends one request and returns the name of the backend that answered. Uses `connection` if it is still open, and
/// leaves the connection there for the next request.
async fn ask(target: SocketAddr, connection: &mut Option<SendRequest<Empty<Bytes>>>) -> anyhow::Result<String> {
    let mut sender = match connection.take() {
        Some(kept) if !kept.is_closed() => kept,
        _ => connect(target).await?,
    };
    let exchange = async {
        let request = Request::get("/").header("host", target.to_string()).body(Empty::new())?;
        let response = sender.send_request(request).await.context("no answer")?;
        let status = response.status();
        let name = response.headers().get("x-served-by").and_then(|name| name.to_str().ok()).map(str::to_owned);
        response.into_body().collect().await.context("the connection broke in the middle of the answer")?;
        anyhow::ensure!(status.is_success(), "the answer has status {status}");
        name.context("the answer has no x-served-by header")
    };
    let name = tokio::time::timeout(REQUEST_LIMIT, exchange)
        .await
        .with_context(|| format!("the request was not answered within {REQUEST_LIMIT:?}"))??;
    *connection = Some(sender);
    Ok(name)
}

async fn connect(target: SocketAddr) -> anyhow::Result<SendRequest<Empty<Bytes>>> {
    let stream = TcpStream::connect(target).await.context("cannot connect")?;
    stream.set_nodelay(true)?;
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}
