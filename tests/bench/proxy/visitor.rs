//! A visitor who loads pages over HTTP/2. Each load fails unless all responses have status 200 and their whole body.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use h2::client::SendRequest;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use crate::load::{self, HOST, Outcome};
use crate::origins::{HTML, SMALL, assets};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The windows of Chromium.
const STREAM_WINDOW_BYTES: u32 = 6 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 15 << 20;
/// Requests at once on one connection. All proxies allow that many.
const STREAMS: usize = 50;

const STEADY_GAP: Duration = Duration::from_millis(200);
const STEADY_PAGES: u32 = 15;
/// The first pages of a steady load open connections, and do not count.
const WARM_UP_PAGES: usize = 5;

/// The kinds of load that a visitor can cause.
#[derive(Clone, Copy)]
pub enum Visit {
    /// Requests one small file.
    Small,
    /// Loads the HTML, and then all assets at once.
    Page,
    /// Begins five pages a second, each on a new connection.
    SteadyPages,
    /// Requests a small file this many times at once.
    Burst(usize),
    /// Requests this many assets at once.
    AssetBurst(usize),
}

impl Visit {
    /// Returns the times of the pages or of the burst. They do not include the visitor's own handshake.
    pub fn run(self, address: SocketAddr, certificate: &[u8]) -> anyhow::Result<Outcome> {
        let mut config = Arc::unwrap_or_clone(load::tls(certificate, false)?);
        config.alpn_protocols = vec![b"h2".to_vec()];
        let visitor = Visitor { address, tls: Arc::new(config).into() };

        let began = Instant::now();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let times = runtime.block_on(async { tokio::time::timeout(TIMEOUT, self.times(visitor)).await })??;
        Ok(Outcome::of(times, 0, began.elapsed()))
    }

    async fn times(self, visitor: Visitor) -> anyhow::Result<Vec<Duration>> {
        let small = (SMALL.path.to_owned(), SMALL.bytes);
        let time = match self {
            Self::Small => visitor.burst(vec![small]).await?,
            Self::Page => visitor.page().await?,
            Self::SteadyPages => return visitor.steady_pages().await,
            Self::Burst(count) => visitor.burst(vec![small; count]).await?,
            Self::AssetBurst(count) => visitor.burst(assets().cycle().take(count).collect()).await?,
        };
        Ok(vec![time])
    }
}

#[derive(Clone)]
struct Visitor {
    address: SocketAddr,
    tls: TlsConnector,
}

impl Visitor {
    async fn connect(&self) -> anyhow::Result<SendRequest<Bytes>> {
        let socket = TcpStream::connect(self.address).await?;
        socket.set_nodelay(true)?;
        let stream = self.tls.connect(ServerName::try_from(HOST)?, socket).await?;

        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(STREAM_WINDOW_BYTES).initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (sender, connection) = builder.handshake(stream).await?;
        tokio::spawn(connection);
        Ok(sender)
    }

    async fn page(self) -> anyhow::Result<Duration> {
        let sender = self.connect().await?;
        let began = Instant::now();
        get(sender.clone(), HTML.path.to_owned(), HTML.bytes).await?;
        get_all(&[sender], assets()).await?;
        Ok(began.elapsed())
    }

    async fn steady_pages(self) -> anyhow::Result<Vec<Duration>> {
        let mut pace = tokio::time::interval(STEADY_GAP);
        let mut pages = Vec::new();
        for _ in 0..STEADY_PAGES {
            pace.tick().await;
            pages.push(tokio::spawn(self.clone().page()));
        }

        let mut times = Vec::new();
        for page in pages {
            times.push(page.await??);
        }
        Ok(times.split_off(WARM_UP_PAGES))
    }

    async fn burst(self, files: Vec<(String, u64)>) -> anyhow::Result<Duration> {
        let mut senders = Vec::new();
        for _ in 0..files.len().div_ceil(STREAMS) {
            senders.push(self.connect().await?);
        }

        let began = Instant::now();
        get_all(&senders, files.into_iter()).await?;
        Ok(began.elapsed())
    }
}

/// Requests all files at once, spread over the connections. Each file is a path and a size.
async fn get_all(senders: &[SendRequest<Bytes>], files: impl Iterator<Item = (String, u64)>) -> anyhow::Result<()> {
    let requests = files.zip(senders.iter().cycle()).map(|((path, bytes), sender)| get(sender.clone(), path, bytes));
    let requests: JoinSet<_> = requests.collect();
    requests.join_all().await.into_iter().collect()
}

async fn get(sender: SendRequest<Bytes>, path: String, bytes: u64) -> anyhow::Result<()> {
    let request = http::Request::get(format!("https://{HOST}{path}")).body(())?;
    let (response, _) = sender.ready().await?.send_request(request, true)?;
    let response = response.await.with_context(|| path.clone())?;
    ensure!(response.status() == 200, "{path} has status {}", response.status());

    let mut body = response.into_body();
    let mut received = 0;
    while let Some(data) = body.data().await {
        let length = data?.len();
        body.flow_control().release_capacity(length)?;
        received += length as u64;
    }
    ensure!(received == bytes, "{path} has {received} of {bytes} bytes");
    Ok(())
}
