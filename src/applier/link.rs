//! Reaches the balancers through the relay of a node on this machine: see [`scrimp_release::relay`].

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http::header::{CONNECTION, HOST, UPGRADE};
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use scrimp_model::backoff::Backoff;
use scrimp_model::name::NodeName;
use scrimp_release::relay::{self, Membership};
use scrimp_release::wire::{self, Hello};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

/// Timeout for the node to open a connection.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The delays while no node responds.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Maximum size of the node's refusal.
const REFUSAL_BYTES_MAX: usize = 4096;

/// A connection that the node relays.
pub(crate) type Stream = TokioIo<Upgraded>;

/// The node that relays now, or `None` while there is none.
pub(crate) type Link = watch::Receiver<Option<Arc<Node>>>;

/// A running node of this machine.
#[derive(Debug)]
pub(crate) struct Node {
    socket: PathBuf,
    pub(crate) membership: Membership,
}

/// The body of an error of the admin API.
#[derive(Deserialize)]
struct Refusal {
    error: String,
}

impl Node {
    /// Connects to a balancer's depot, and sends the first message.
    pub(crate) async fn open(&self, balancer: &NodeName, hello: &Hello) -> io::Result<Stream> {
        let mut stream = connect(&self.socket, &format!("{}?lb={balancer}", relay::PATH)).await?;
        send(&mut stream, hello, wire::HELLO_BYTES_MAX).await?;
        Ok(stream)
    }
}

/// Publishes the first node at one of `sockets` that relays, and finds it again after a restart or an upgrade. On a
/// balancer's machine that has had no site yet, the balancer relays, and the first deploy starts the backend.
pub(crate) async fn follow(sockets: fn() -> Vec<PathBuf>, link: watch::Sender<Option<Arc<Node>>>) {
    let mut retries = 0;
    let mut complaint = None;
    loop {
        for socket in sockets() {
            match connect(&socket, relay::PATH).await {
                Ok(mut stream) => {
                    info!("reaching the balancers through {}", socket.display());
                    while let Ok(membership) = receive(&mut stream).await {
                        link.send_replace(Some(Arc::new(Node { socket: socket.clone(), membership })));
                        (retries, complaint) = (0, None);
                    }
                    link.send_replace(None);
                }
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                    continue;
                }
                Err(error) if complaint.replace(error.kind()) != Some(error.kind()) => {
                    warn!("the node at {} relays no releases: {error}", socket.display());
                }
                Err(_) => {}
            }
            break;
        }

        sleep(RETRY.delay(retries)).await;
        retries = retries.saturating_add(1);
    }
}

async fn connect(socket: &Path, path: &str) -> io::Result<Stream> {
    let upgrade = async {
        let stream = TokioIo::new(UnixStream::connect(socket).await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.map_err(io::Error::other)?;
        tokio::spawn(connection.with_upgrades());

        let request = Request::post(path).header(HOST, "localhost").header(CONNECTION, "upgrade");
        let request = request.header(UPGRADE, relay::PROTOCOL).body(String::new()).map_err(io::Error::other)?;
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => hyper::upgrade::on(response).await.map_err(io::Error::other),
            StatusCode::NOT_FOUND => Err(io::Error::other("it runs an older version, until `scrimp reload`")),
            _ => {
                let body = Limited::new(response.into_body(), REFUSAL_BYTES_MAX).collect().await;
                let refusal: Refusal = serde_json::from_slice(&body.map_err(io::Error::other)?.to_bytes())?;
                Err(io::Error::other(refusal.error))
            }
        }
    };
    Ok(TokioIo::new(timeout(OPEN_TIMEOUT, upgrade).await??))
}

/// Sends a message, unless it is longer than `bytes_max`.
pub(crate) async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
    bytes_max: usize,
) -> io::Result<()> {
    stream.write_all(&wire::encode(message, bytes_max).map_err(io::Error::other)?).await?;
    stream.flush().await
}

/// Reads the next message. Memory grows only with the bytes that arrive.
pub(crate) async fn receive<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let mut prefix = [0; 4];
    stream.read_exact(&mut prefix).await?;
    let length = wire::length(prefix, wire::BYTES_MAX).map_err(io::Error::other)?;

    let mut json = Vec::new();
    stream.take(length as u64).read_to_end(&mut json).await?;
    (json.len() == length).ok_or(io::ErrorKind::UnexpectedEof)?;
    wire::decode(&json).map_err(io::Error::other)
}
