//! Load generators, with limits on connections and time: wrk and h2load where they can do it, plain sockets otherwise.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore};

/// The host of all requests, and the name in the certificate.
pub const HOST: &str = "bench.example";

/// Read and write timeout of clients.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a load.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// Number of requests, connections or handshakes, depending on the row.
    pub units: u64,
    pub bytes: u64,
    pub took: Duration,
    pub p50: Option<Duration>,
    pub p99: Option<Duration>,
}

impl Outcome {
    pub fn of(mut latencies: Vec<Duration>, bytes: u64, took: Duration) -> Self {
        latencies.sort_unstable();
        let at =
            |share: f64| latencies.get(((latencies.len() as f64 * share) as usize).min(latencies.len().max(1) - 1));
        Self { units: latencies.len() as u64, bytes, took, p50: at(0.5).copied(), p99: at(0.99).copied() }
    }
}

/// Sends HTTP/1.1 requests with wrk as fast as possible. With `close`, each request has its own connection.
pub fn wrk(url: &str, connections: usize, seconds: u64, close: bool) -> anyhow::Result<Outcome> {
    let mut command = Command::new("wrk");
    command.args(["--threads", "1", "--latency"]);
    command.args(["--connections", &connections.to_string(), "--duration", &format!("{seconds}s")]);
    command.args(["--header", &format!("Host: {HOST}")]);
    if close {
        command.args(["--header", "Connection: close"]);
    }
    let text = output(command.arg(url))?;
    if let Some(line) = text.lines().find(|line| line.contains("Socket errors") || line.contains("Non-2xx")) {
        bail!("wrk: {}", line.trim());
    }
    let mut outcome = Outcome::default();
    for line in text.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [count, "requests", "in", took, ..] => {
                outcome.units = count.parse()?;
                outcome.took = duration(took.trim_end_matches(','))?;
            }
            ["50%", value] => outcome.p50 = Some(duration(value)?),
            ["99%", value] => outcome.p99 = Some(duration(value)?),
            _ => {}
        }
    }
    ensure!(outcome.units > 0, "wrk: no request succeeded");
    Ok(outcome)
}

/// Sends HTTP/2 requests (with prior knowledge) as fast as possible, `streams` at a time on each connection.
pub fn http2(address: SocketAddr, connections: usize, streams: usize, seconds: u64) -> anyhow::Result<Outcome> {
    let arguments = [
        format!("--duration={seconds}"),
        format!("--max-concurrent-streams={streams}"),
        format!("--header=:authority: {HOST}"),
        format!("http://{address}/"),
    ];
    h2load(&arguments, connections, &[])
}

/// Sends HTTP/1.1 requests over TLS as fast as possible. Uses h2load, because wrk sends an address as server name,
/// which some servers refuse.
pub fn https(address: SocketAddr, connections: usize, seconds: u64) -> anyhow::Result<Outcome> {
    h2load_tls(address, "/", Alpn::Http1, connections, vec![format!("--duration={seconds}")])
}

/// The protocol inside TLS.
#[derive(Debug, Clone, Copy)]
pub enum Alpn {
    Http1,
    Http2,
}

/// Runs h2load over TLS with further arguments. Fails unless the proxy agrees to TLS 1.3, AES-128-GCM, X25519 and this
/// protocol, so that all proxies do the same work.
pub fn h2load_tls(
    address: SocketAddr,
    path: &str,
    alpn: Alpn,
    connections: usize,
    mut arguments: Vec<String>,
) -> anyhow::Result<Outcome> {
    let protocol = match alpn {
        Alpn::Http1 => "http/1.1",
        Alpn::Http2 => "h2",
    };
    arguments.extend(matches!(alpn, Alpn::Http1).then(|| "--h1".to_owned()));
    arguments.extend(["--tls13-ciphers=TLS_AES_128_GCM_SHA256", "--groups=X25519"].map(str::to_owned));
    arguments.extend([format!("--connect-to={address}"), format!("https://{HOST}:{}{path}", address.port())]);
    let protocol = format!("Application protocol: {protocol}\n");
    let expected = ["TLS Protocol: TLSv1.3", "Cipher: TLS_AES_128_GCM_SHA256", "Server Temp Key: X25519 ", &protocol];
    h2load(&arguments, connections, &expected)
}

/// Runs h2load. Fails if a request fails, or if the output lacks one of the `expected` texts.
fn h2load(arguments: &[String], connections: usize, expected: &[&str]) -> anyhow::Result<Outcome> {
    let log = tempfile::NamedTempFile::new()?;
    let mut command = Command::new("h2load");
    command.args(["--threads=1", &format!("--clients={connections}")]);
    command.arg("--log-file").arg(log.path());
    let began = Instant::now();
    let text = output(command.args(arguments))?;
    let took = began.elapsed();
    for part in expected.iter().chain(&[" 0 failed, 0 errored"]) {
        ensure!(text.contains(part), "h2load does not report {part:?}:\n{text}");
    }
    // The line of the traffic ends with the bytes of all bodies: `1.91MB (2000000) data`.
    let bytes = text.lines().find_map(|line| line.strip_suffix(") data")?.rsplit_once('(')?.1.parse().ok());
    let bytes = bytes.with_context(|| format!("h2load does not report its traffic:\n{text}"))?;
    // Each line of the log is a request: start, status, duration in µs.
    let mut latencies = Vec::new();
    for line in std::fs::read_to_string(log.path())?.lines() {
        match line.split('\t').collect::<Vec<_>>()[..] {
            [_, "200", micros, ..] => latencies.push(Duration::from_micros(micros.parse()?)),
            // A request that was not finished at the end.
            [_, "-1", ..] => {}
            _ => bail!("h2load: {line}"),
        }
    }
    ensure!(!latencies.is_empty(), "h2load: no request succeeded");
    Ok(Outcome::of(latencies, bytes, took))
}

/// Runs a program and returns its output. It is killed after 60 s.
fn output(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let mut bounded = Command::new("timeout");
    bounded.args(["--signal=KILL", "60", &program]).args(command.get_args());
    let output = bounded.stdin(Stdio::null()).output().context("cannot run timeout")?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let (status, error) = (output.status, String::from_utf8_lossy(&output.stderr));
    ensure!(status.success(), "{program}: {status} {error}{text}");
    Ok(text)
}

/// Parses a duration in wrk's format: `812.00us`, `1.25ms`, `1.00s`.
fn duration(word: &str) -> anyhow::Result<Duration> {
    let unit = word.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let value: f64 = word[..word.len() - unit.len()].parse().with_context(|| format!("{word} is not a duration"))?;
    let seconds = match unit {
        "us" => value / 1e6,
        "ms" => value / 1e3,
        "s" => value,
        "m" => value * 60.0,
        _ => bail!("{word} is not a duration"),
    };
    Ok(Duration::from_secs_f64(seconds))
}

pub fn request(path: &str, close: bool) -> String {
    let close = if close { "Connection: close\r\n" } else { "" };
    format!("GET {path} HTTP/1.1\r\nHost: {HOST}\r\n{close}\r\n")
}

/// An HTTP/1.1 connection with one request at a time.
pub struct Client {
    stream: BufReader<TcpStream>,
    line: String,
}

impl Client {
    pub fn connect(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream: BufReader::with_capacity(512, stream), line: String::new() })
    }

    pub fn send(&mut self, path: &str) -> io::Result<()> {
        self.stream.get_mut().write_all(request(path, false).as_bytes())
    }

    /// Reads the head of the next response. Returns the name of the origin that sent it, and the length of the body,
    /// which follows.
    pub fn head(&mut self) -> anyhow::Result<(String, u64)> {
        let (mut origin, mut length) = (String::new(), 0);
        self.next_line()?;
        ensure!(self.line.contains(" 200"), "the response is {:?}", self.line.trim());
        loop {
            self.next_line()?;
            let Some((name, value)) = self.line.trim().split_once(": ") else {
                return Ok((origin, length));
            };
            if name.eq_ignore_ascii_case("content-length") {
                length = value.parse()?;
            } else if name.eq_ignore_ascii_case("x-origin") {
                origin = value.to_owned();
            }
        }
    }

    fn next_line(&mut self) -> anyhow::Result<()> {
        self.line.clear();
        ensure!(self.stream.read_line(&mut self.line)? > 0, "the connection was closed");
        Ok(())
    }

    /// Reads the next response with its body, and returns the name of the origin that sent it.
    pub fn answer(&mut self) -> anyhow::Result<String> {
        let (origin, length) = self.head()?;
        io::copy(&mut (&mut self.stream).take(length), &mut io::sink())?;
        Ok(origin)
    }

    pub fn ask(&mut self, path: &str) -> anyhow::Result<String> {
        self.send(path)?;
        self.answer()
    }
}

/// Runs `count` clients, each on its own thread, and merges their latencies and bytes.
fn clients(
    count: usize,
    each: impl Fn(usize, Instant) -> anyhow::Result<(Vec<Duration>, u64)> + Sync,
) -> anyhow::Result<Outcome> {
    let began = Instant::now();
    let (mut latencies, mut bytes) = (Vec::new(), 0);
    thread::scope(|scope| {
        let each = &each;
        let threads: Vec<_> = (0..count).map(|at| scope.spawn(move || each(at, began))).collect();
        for thread in threads {
            let (more, more_bytes) = thread.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
            latencies.extend(more);
            bytes += more_bytes;
        }
        anyhow::Ok(())
    })?;
    Ok(Outcome::of(latencies, bytes, began.elapsed()))
}

/// One connection of a load with a fixed request rate.
struct Paced {
    client: Client,
    /// Time at which the next request is due.
    due: Instant,
    /// Start of the latency of the current request, if there is one.
    from: Option<Instant>,
    /// The last response came after the next request was due.
    is_behind: bool,
    answer: Vec<u8>,
}

/// Sends requests at a fixed rate, spread evenly over the connections. If a slow response delays the next request, the
/// latency of that request counts from the time at which it was due. A delay by this client itself does not count.
pub fn at_rate(address: SocketAddr, connections: usize, rate: f64, time: Duration) -> anyhow::Result<Outcome> {
    const SHORTEST_SLEEP: Duration = Duration::from_micros(20);
    let gap = Duration::from_secs_f64(connections as f64 / rate);
    let text = request("/", false);
    let mut all = Vec::new();
    for _ in 0..connections {
        let mut client = Client::connect(address)?;
        client.ask("/")?;
        client.stream.get_ref().set_nonblocking(true)?;
        all.push(Paced { client, due: Instant::now(), from: None, is_behind: false, answer: Vec::new() });
    }
    let began = Instant::now();
    all.iter_mut().enumerate().for_each(|(at, paced)| paced.due = began + gap.mul_f64(at as f64 / connections as f64));
    let (mut latencies, mut buffer) = (Vec::new(), [0; 2048]);
    while began.elapsed() < time {
        let now = Instant::now();
        for paced in all.iter_mut().filter(|paced| paced.from.is_none() && paced.due <= now) {
            paced.client.stream.get_mut().write_all(text.as_bytes())?;
            paced.from = Some(if paced.is_behind { paced.due } else { now });
            paced.due += gap;
        }
        let next = all.iter().filter(|paced| paced.from.is_none()).map(|paced| paced.due).min();
        let left = next.map_or(Duration::from_millis(10), |due| due.saturating_duration_since(Instant::now()));
        let ready: Vec<usize> = {
            let fds = all.iter().map(|paced| PollFd::new(paced.client.stream.get_ref(), PollFlags::IN));
            let mut fds: Vec<PollFd<'_>> = fds.collect();
            let left = Timespec::try_from(left.max(SHORTEST_SLEEP))?;
            poll(&mut fds, Some(&left))?;
            (0..fds.len()).filter(|at| !fds[*at].revents().is_empty()).collect()
        };
        for at in ready {
            let paced = &mut all[at];
            let count = paced.client.stream.get_mut().read(&mut buffer)?;
            ensure!(count > 0, "the connection was closed");
            paced.answer.extend_from_slice(&buffer[..count]);
            if paced.answer.ends_with(&[b'x'; 64]) {
                ensure!(paced.answer.starts_with(b"HTTP/1.1 200"), "{:?}", String::from_utf8_lossy(&paced.answer));
                paced.answer.clear();
                latencies.extend(paced.from.take().map(|from| from.elapsed()));
                paced.is_behind = paced.due <= Instant::now();
            }
        }
    }
    Ok(Outcome::of(latencies, 0, began.elapsed()))
}

/// Downloads large bodies one after another. The last one is aborted when the time is over.
pub fn bulk(address: SocketAddr, connections: usize, time: Duration) -> anyhow::Result<Outcome> {
    clients(connections, |_, began| {
        let mut client = Client::connect(address)?;
        let (mut bytes, mut buffer) = (0, vec![0; 1 << 18]);
        while began.elapsed() < time {
            client.send("/bulk")?;
            let (_, length) = client.head()?;
            let mut body = (&mut client.stream).take(length);
            while body.limit() > 0 && began.elapsed() < time {
                let count = body.read(&mut buffer)?;
                ensure!(count > 0, "the connection was closed within a body");
                bytes += count as u64;
            }
        }
        Ok((Vec::new(), bytes))
    })
}

/// Makes the configuration of a TLS 1.3 client. If it `resumes`, all handshakes after the first one resume a session.
pub fn tls(certificate: &[u8], resumes: bool) -> anyhow::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(certificate.to_vec()))?;
    // Leave out the post-quantum key exchange: it takes more work, and only some proxies support it.
    let provider = Arc::new(CryptoProvider {
        cipher_suites: vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![aws_lc_rs::kx_group::X25519],
        ..aws_lc_rs::default_provider()
    });
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    if !resumes {
        config.resumption = Resumption::disabled();
    }
    Ok(Arc::new(config))
}

/// Connects, sends a request and reads until the connection is closed. Returns whether the handshake resumed a session,
/// and the response.
pub fn handshake(address: SocketAddr, config: &Arc<ClientConfig>) -> anyhow::Result<(bool, Vec<u8>)> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_nodelay(true)?;
    let mut connection = ClientConnection::new(Arc::clone(config), ServerName::try_from(HOST)?)?;
    let mut stream = rustls::Stream::new(&mut connection, &mut socket);
    stream.write_all(request("/", true).as_bytes())?;
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        // A server may close without close_notify: the response is complete by its Content-Length.
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error.into()),
        _ => {}
    }
    ensure!(answer.starts_with(b"HTTP/1.1 200"), "the response is {:?}", String::from_utf8_lossy(&answer));
    Ok((connection.handshake_kind() == Some(HandshakeKind::Resumed), answer))
}

/// Makes handshakes as fast as possible. Each client resumes only its own sessions.
pub fn handshakes(
    address: SocketAddr,
    certificate: &[u8],
    resumes: bool,
    connections: usize,
    time: Duration,
) -> anyhow::Result<Outcome> {
    clients(connections, |_, began| {
        let config = tls(certificate, resumes)?;
        let (mut latencies, mut resumed) = (Vec::new(), 0);
        while began.elapsed() < time {
            let from = Instant::now();
            resumed += usize::from(handshake(address, &config)?.0);
            latencies.push(from.elapsed());
        }
        let expected = if resumes { latencies.len() - 1 } else { 0 };
        ensure!(resumed == expected, "{resumed} of {} sessions were resumed", latencies.len());
        Ok((latencies, 0))
    })
}

/// Makes full handshakes at a fixed rate, spread evenly over the clients. Latencies count as in [`at_rate`].
pub fn handshakes_at_rate(
    address: SocketAddr,
    certificate: &[u8],
    rate: f64,
    connections: usize,
    time: Duration,
) -> anyhow::Result<Outcome> {
    let gap = Duration::from_secs_f64(connections as f64 / rate);
    clients(connections, |client, began| {
        let config = tls(certificate, false)?;
        let mut due = began + gap.mul_f64(client as f64 / connections as f64);
        let (mut latencies, mut is_behind) = (Vec::new(), false);
        while began.elapsed() < time {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let from = if is_behind { due } else { Instant::now() };
            handshake(address, &config)?;
            latencies.push(from.elapsed());
            due += gap;
            is_behind = due <= Instant::now();
        }
        Ok((latencies, 0))
    })
}

/// Sends a datagram and waits for the reply.
pub fn datagram(socket: &UdpSocket) -> io::Result<()> {
    let mut buffer = [0; 128];
    socket.send(&[7; 64])?;
    socket.recv(&mut buffer).map(|_| ())
}

pub fn udp_client(address: SocketAddr, timeout: Duration) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((address.ip(), 0))?;
    socket.connect(address)?;
    socket.set_read_timeout(Some(timeout))?;
    Ok(socket)
}

/// Exchanges datagrams as fast as possible, one at a time in each flow. A lost one is given up after 100 ms and does
/// not count.
pub fn datagrams(address: SocketAddr, flows: usize, time: Duration) -> anyhow::Result<Outcome> {
    clients(flows, |_, began| {
        let socket = udp_client(address, Duration::from_millis(100))?;
        let mut latencies = Vec::new();
        while began.elapsed() < time {
            let from = Instant::now();
            if datagram(&socket).is_ok() {
                latencies.push(from.elapsed());
            }
        }
        Ok((latencies, 0))
    })
}

/// Opens connections, sends one request on each, and keeps them open.
pub fn idle(address: SocketAddr, count: usize) -> anyhow::Result<Vec<Client>> {
    (0..count)
        .map(|_| {
            let mut client = Client::connect(address)?;
            client.ask("/")?;
            Ok(client)
        })
        .collect()
}

/// Opens `count` connections, sends a request on all of them at the same time, and closes them after the responses.
pub fn storm(address: SocketAddr, count: usize) -> anyhow::Result<()> {
    let mut all = (0..count).map(|_| Client::connect(address)).collect::<io::Result<Vec<_>>>()?;
    for client in &mut all {
        client.send("/")?;
    }
    for client in &mut all {
        client.answer()?;
    }
    Ok(())
}
