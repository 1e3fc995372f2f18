//! Clients of each protocol. Each has a thread and a fixed rate, checks each byte, and fails the test at its first error.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use fastrand::Rng;
use h2::client::{ResponseFuture, SendRequest};
use rustls::ClientConfig;
use support::tls::{self, Tls};
use support::{PATIENCE, connect_from, until_within};
use tokio::runtime::Runtime;

use super::DOMAIN;
use super::origin::{BINARY, CLOSE, MESSAGE_BYTES, SLOW_PATH, Transfer};

const PAGE_BYTES: usize = 20_000;
const FORM_BYTES: usize = 2_000;
const UPLOAD_BYTES: usize = 1_000_000;
const DOWNLOAD_BYTES: usize = 3_000_000;
/// The messages of a short WebSocket, TCP or UDP session.
const MESSAGES: usize = 5;
const MESSAGE_PAUSE: Duration = Duration::from_millis(100);

/// The listen ports of the applications.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub(super) web: u16,
    pub(super) chat: u16,
    pub(super) tcp: u16,
    pub(super) udp: u16,
}

struct Client {
    name: String,
    /// The number of finished turns.
    turns: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

/// Running clients. They stop on drop.
pub(super) struct Clients {
    random: Rng,
    is_over: Arc<AtomicBool>,
    all: Vec<Client>,
}

impl Clients {
    pub(super) fn new(seed: u64) -> Self {
        Self { random: Rng::with_seed(seed), is_over: Arc::default(), all: Vec::new() }
    }

    /// Starts the clients that an upgrade must not disturb, for the balancer `lb` at `ip`.
    pub(super) fn add_visitors(&mut self, lb: &str, ip: Ipv4Addr, ports: Ports) {
        let (web, tcp) = (SocketAddr::from((ip, ports.web)), SocketAddr::from((ip, ports.tcp)));
        let page_or_form = |random: &mut Rng| match random.u8(..4) {
            0 => Transfer::upload(random, FORM_BYTES),
            _ => Transfer::download(random, PAGE_BYTES),
        };
        let large =
            |random: &mut Rng| [Transfer::upload(random, UPLOAD_BYTES), Transfer::download(random, DOWNLOAD_BYTES)];

        let mut kept = None;
        self.add(lb, "a request on a kept HTTP/1.1 connection", 150, move |random| {
            let mut stream = kept.take().filter(is_open).map_or_else(|| visit(random, web, &tls::any_client()), Ok)?;
            kept = ask_http1(&mut stream, page_or_form(random))?.then_some(stream);
            Ok(())
        });
        let mut http2 = Http2::new(web);
        self.add(lb, "8 requests at once over HTTP/2", 700, move |random| {
            http2.ask(&[(); 8].map(|()| page_or_form(random)))
        });
        let returning = tls::any_client();
        self.add(lb, "a new TLS visitor", 500, move |random| {
            // Half of the visitors get a new TLS configuration, which has no session to resume.
            let config = if random.bool() { Arc::clone(&returning) } else { tls::any_client() };
            ask_http1(&mut visit(random, web, &config)?, page_or_form(random)).map(drop)
        });
        self.add(lb, "a large upload and download over HTTP/1.1", 3700, move |random| {
            large(random)
                .into_iter()
                .try_for_each(|one| ask_http1(&mut visit(random, web, &tls::any_client())?, one).map(drop))
        });
        let mut http2 = Http2::new(web);
        self.add(lb, "a large upload and download over HTTP/2", 4100, move |random| http2.ask(&large(random)));
        self.add(lb, "a short WebSocket", 1100, move |random| {
            let mut socket = open_websocket(random, web)?;
            converse(|| send_message(random, &mut socket))?;
            exchange(&mut socket, &[CLOSE, 0x80, 0, 0, 0, 0], &[CLOSE, 0])
        });
        self.add(lb, "a TCP connection", 1300, move |random| {
            let mut stream = connect(random, tcp)?;
            converse(|| {
                let bytes = Transfer::download(random, FORM_BYTES).part();
                exchange(&mut stream, bytes, bytes)
            })
        });
    }

    /// Starts the clients that need one process of the balancer for the whole test.
    pub(super) fn add_residents(&mut self, lb: &str, ip: Ipv4Addr, ports: Ports) {
        let mut socket = open_websocket(&mut self.random, (ip, ports.chat).into()).unwrap();
        self.add(lb, "a message on a lasting WebSocket", 200, move |random| send_message(random, &mut socket));
        self.add(lb, "a UDP flow", 1000, move |random| {
            let socket = UdpSocket::bind((source(random), 0))?;
            socket.connect((ip, ports.udp))?;
            socket.set_read_timeout(Some(PATIENCE))?;
            converse(|| {
                let (datagram, mut answer) = (Transfer::download(random, 500).part(), [0; 1500]);
                socket.send(datagram)?;
                let length = socket.recv(&mut answer).context("a datagram has no answer")?;
                ensure!(answer[..length] == *datagram, "the answer has other bytes");
                Ok(())
            })
        });
    }

    /// Sends `count` slow requests at once to the balancer at `ip`, and waits for their responses.
    pub(super) fn send_burst(&mut self, ip: Ipv4Addr, ports: Ports, count: usize) {
        let address = SocketAddr::from((ip, ports.web));
        let config = tls::any_client();
        let mut streams: Vec<Tls> = (0..count).map(|_| visit(&mut self.random, address, &config).unwrap()).collect();

        let request = format!("GET {SLOW_PATH} HTTP/1.1\r\nhost: {DOMAIN}\r\n\r\n");
        for stream in &mut streams {
            send(stream, request.as_bytes()).unwrap();
        }
        for stream in &mut streams {
            receive_head(stream, 200).unwrap();
        }
    }

    /// Starts a client that takes a turn every `milliseconds`. After a late turn it does not catch up.
    fn add(
        &mut self,
        lb: &str,
        what: &str,
        milliseconds: u64,
        mut turn: impl FnMut(&mut Rng) -> Result<()> + Send + 'static,
    ) {
        let (name, turns) = (format!("{what} at the {lb} balancer"), Arc::<AtomicU64>::default());
        let (mut random, is_over, count) = (self.random.fork(), Arc::clone(&self.is_over), Arc::clone(&turns));
        let run = move || {
            while !is_over.load(Ordering::Relaxed) {
                let start = Instant::now();
                if let Err(error) = turn(&mut random) {
                    let now = humantime::format_rfc3339_millis(SystemTime::now());
                    panic!("failed at {now}, after {:?}: {error:#}", start.elapsed());
                }
                count.fetch_add(1, Ordering::Relaxed);
                thread::sleep(Duration::from_millis(milliseconds).saturating_sub(start.elapsed()));
            }
        };
        let thread = thread::Builder::new().name(name.clone()).spawn(run).unwrap();
        self.all.push(Client { name, turns, thread });
    }

    /// Fails if a client has failed.
    pub(super) fn check(&self) {
        self.all.iter().for_each(|client| assert!(!client.thread.is_finished(), "{} has failed", client.name));
    }

    /// Waits until each client has finished another turn.
    pub(super) fn wait_for_each(&self) {
        let before: Vec<u64> = self.all.iter().map(|client| client.turns.load(Ordering::Relaxed)).collect();
        for (client, before) in self.all.iter().zip(before) {
            until_within(&client.name, 3 * PATIENCE, || {
                self.check();
                client.turns.load(Ordering::Relaxed) > before
            });
        }
    }

    /// Lets the clients finish their turns, and prints their counts. Fails if one has failed.
    pub(super) fn stop(mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        for Client { name, turns, thread } in self.all.drain(..) {
            assert!(thread.join().is_ok(), "{name} has failed");
            println!("{} times {name}", turns.load(Ordering::Relaxed));
        }
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

/// Picks a client's address. It is nearly always new, so that a table that never forgets addresses shows up as a leak.
fn source(random: &mut Rng) -> Ipv4Addr {
    Ipv4Addr::new(127, random.u8(1..255), random.u8(..), random.u8(1..255))
}

fn connect(random: &mut Rng, address: SocketAddr) -> Result<TcpStream> {
    let stream = connect_from(source(random), address).context("cannot connect")?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    Ok(stream)
}

fn visit(random: &mut Rng, address: SocketAddr, config: &Arc<ClientConfig>) -> Result<Tls> {
    let stream = tls::handshake(connect(random, address)?, config, Some(DOMAIN)).context("the handshake has failed")?;
    stream.sock.set_write_timeout(Some(PATIENCE))?;
    Ok(stream)
}

/// Returns whether the balancer has left an idle connection open.
fn is_open(stream: &Tls) -> bool {
    stream.sock.set_nonblocking(true).unwrap();
    let is_silent = stream.sock.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
    stream.sock.set_nonblocking(false).unwrap();
    is_silent
}

fn send(stream: &mut impl Write, bytes: &[u8]) -> Result<()> {
    stream.write_all(bytes).and_then(|()| stream.flush()).context("cannot send")
}

fn receive(stream: &mut impl Read, expected: &[u8]) -> Result<()> {
    let mut answer = vec![0; expected.len()];
    stream.read_exact(&mut answer).context("the answer is cut")?;
    ensure!(answer == expected, "the answer has other bytes");
    Ok(())
}

fn exchange(stream: &mut (impl Read + Write), bytes: &[u8], expected: &[u8]) -> Result<()> {
    send(stream, bytes)?;
    receive(stream, expected)
}

/// Reads the head of a response that must have this status, and returns it in lower case.
fn receive_head(stream: &mut Tls, status: u16) -> Result<String> {
    let head = String::from_utf8(tls::read_head(stream).context("no response")?)?.to_ascii_lowercase();
    ensure!(head.starts_with(&format!("http/1.1 {status} ")), "the response is {head}");
    Ok(head)
}

/// Sends a request and checks its response. Returns whether the connection can be used again.
fn ask_http1(stream: &mut Tls, transfer: Transfer) -> Result<bool> {
    let (method, path, body) = (transfer.method(), transfer.path(), transfer.request_body());
    let length = if body.is_empty() { String::new() } else { format!("content-length: {}\r\n", body.len()) };
    send(stream, &[format!("{method} {path} HTTP/1.1\r\nhost: {DOMAIN}\r\n{length}\r\n").as_bytes(), body].concat())?;
    let head = receive_head(stream, 200)?;
    receive(stream, transfer.response_body())?;
    Ok(!head.contains("connection: close"))
}

/// Calls `message` for each message of a short session.
fn converse(mut message: impl FnMut() -> Result<()>) -> Result<()> {
    (0..MESSAGES).try_for_each(|_| message().map(|()| thread::sleep(MESSAGE_PAUSE)))
}

fn open_websocket(random: &mut Rng, address: SocketAddr) -> Result<Tls> {
    let mut stream = visit(random, address, &tls::any_client())?;
    let request = format!(
        "GET /socket HTTP/1.1\r\nhost: {DOMAIN}\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    send(&mut stream, request.as_bytes())?;
    receive_head(&mut stream, 101)?;
    Ok(stream)
}

fn send_message(random: &mut Rng, socket: &mut Tls) -> Result<()> {
    let payload = Transfer::download(random, MESSAGE_BYTES.into()).part();
    let masked = [&[BINARY, 0x80 | MESSAGE_BYTES, 0, 0, 0, 0][..], payload].concat();
    exchange(socket, &masked, &[&[BINARY, MESSAGE_BYTES][..], payload].concat())
}

/// A client that keeps its HTTP/2 connection for as long as the balancer allows.
struct Http2 {
    address: SocketAddr,
    runtime: Arc<Runtime>,
    kept: Option<SendRequest<Bytes>>,
}

impl Http2 {
    fn new(address: SocketAddr) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Self { address, runtime: Arc::new(runtime), kept: None }
    }

    /// Sends all requests at once, and checks their responses.
    fn ask(&mut self, transfers: &[Transfer]) -> Result<()> {
        let runtime = Arc::clone(&self.runtime);
        runtime.block_on(async {
            tokio::time::timeout(2 * PATIENCE, self.ask_until_processed(transfers.to_vec())).await
        })?
    }

    /// Like a browser, this repeats a request only if the balancer says that it has not processed it.
    async fn ask_until_processed(&mut self, mut transfers: Vec<Transfer>) -> Result<()> {
        for _ in 0..3 {
            let kept = match self.kept.take() {
                Some(sender) => sender.ready().await.ok(),
                None => None,
            };
            let mut sender = match kept {
                Some(sender) => sender,
                None => self.connect().await?,
            };
            let mut open = Vec::new();
            for transfer in transfers.drain(..) {
                open.push((transfer, Self::begin(&mut sender, transfer).await));
            }
            for (transfer, response) in open {
                match async { response?.await }.await {
                    Ok(response) => Self::check(response, transfer).await?,
                    Err(error) if is_unprocessed(&error) => transfers.push(transfer),
                    Err(error) => return Err(error).context("no response"),
                }
            }
            if transfers.is_empty() {
                self.kept = Some(sender);
                return Ok(());
            }
        }
        bail!("three connections have refused a request")
    }

    async fn connect(&self) -> Result<SendRequest<Bytes>> {
        let mut config = tls::client(rustls::ALL_VERSIONS);
        config.alpn_protocols = vec![b"h2".to_vec()];
        let stream = tokio::net::TcpStream::connect(self.address).await.context("cannot connect")?;
        stream.set_nodelay(true)?;
        let stream = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(DOMAIN.try_into()?, stream).await?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(1 << 20).initial_connection_window_size(16 << 20);
        let (sender, connection) = builder.handshake::<_, Bytes>(stream).await?;
        // Drive the connection on a thread, so that it handles PING and GOAWAY between turns too. Its errors reach the
        // requests.
        let runtime = Arc::clone(&self.runtime);
        thread::spawn(move || drop(runtime.block_on(connection)));
        Ok(sender)
    }

    async fn begin(sender: &mut SendRequest<Bytes>, transfer: Transfer) -> Result<ResponseFuture, h2::Error> {
        let (uri, body) = (format!("https://{DOMAIN}{}", transfer.path()), transfer.request_body());
        let request = http::Request::builder().method(transfer.method()).uri(uri).body(()).unwrap();
        std::future::poll_fn(|context| sender.poll_ready(context)).await?;
        let (response, mut stream) = sender.send_request(request, body.is_empty())?;
        if !body.is_empty() {
            // Ignore a failed send: if the stream has been closed, the response reports why.
            let _ = stream.send_data(Bytes::from_static(body), true);
        }
        Ok(response)
    }

    async fn check(response: http::Response<h2::RecvStream>, transfer: Transfer) -> Result<()> {
        ensure!(response.status() == 200, "the response has status {}", response.status());
        let (mut body, mut rest) = (response.into_body(), transfer.response_body());
        while let Some(piece) = body.data().await {
            let piece = piece.context("the answer is cut")?;
            rest = rest.strip_prefix(&piece[..]).context("the answer has other bytes")?;
            body.flow_control().release_capacity(piece.len())?;
        }
        ensure!(rest.is_empty(), "the answer lacks {} bytes", rest.len());
        Ok(())
    }
}

/// Returns whether the balancer has refused a stream, or has left it out of a graceful GOAWAY.
fn is_unprocessed(error: &h2::Error) -> bool {
    let reason = if error.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
    error.is_remote() && error.reason() == Some(reason)
}
