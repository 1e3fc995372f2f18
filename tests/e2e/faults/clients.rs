//! The traffic. Clients come to each balancer at a fixed rate, so a request that hangs delays no other one.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::history::Host;
use super::program::PAGE_BYTES;
use super::services;
use super::world::World;

pub(super) const SHOP: &str = "shop.example.com";
pub(super) const BLOG: &str = "blog.example.com";
pub(super) const STAGING: &str = "staging.example.com";
/// The backend whose programs connect to the internal applications.
pub(super) const USER: Host = Host::Firewall;
const TCP_PORT: u16 = 5432;
const UDP_PORT: u16 = 5353;
/// Time between two clients of a balancer.
const INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a client gives up.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Number of messages on a WebSocket or a TCP connection: few enough to finish within the grace period of a drain.
const MESSAGES: usize = 3;
const MESSAGE_PAUSE: Duration = Duration::from_millis(300);
/// How often a client sends a datagram, or a request that HTTP/2 has refused.
const ATTEMPTS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum App {
    Shop,
    /// Has a path of the shop's domain, so the shop would respond if a balancer forgot this application.
    Api,
    Blog,
    /// Another site whose application has the name `blog`.
    Staging,
    Stream,
    Datagram,
    /// An internal application.
    Database,
    /// A second internal application, on the same machines as the database.
    Cache,
    /// A host that no backend offers.
    Unknown,
}

impl App {
    pub(super) const SERVED: [Self; 8] =
        [Self::Shop, Self::Api, Self::Blog, Self::Staging, Self::Stream, Self::Datagram, Self::Database, Self::Cache];
    /// The internal applications, with their ports on [`USER`].
    pub(super) const INTERNAL: [(Self, u16); 2] = [(Self::Database, 3306), (Self::Cache, 6379)];

    /// Returns the application's port on [`USER`], or `None` if it is public.
    pub(super) fn use_port(self) -> Option<u16> {
        Self::INTERNAL.into_iter().find(|(app, _)| *app == self).map(|(_, port)| port)
    }

    pub(super) fn name(self) -> &'static str {
        ["shop", "api", "blog", "staging", "stream", "datagram", "database", "cache", "unknown"][self as usize]
    }

    pub(super) fn offered_name(self) -> &'static str {
        if self == Self::Staging { Self::Blog.name() } else { self.name() }
    }

    /// Returns the machines that run the application.
    pub(super) fn hosts(self, has_nginx: bool) -> &'static [Host] {
        match self {
            Self::Api | Self::Staging => &[Host::Firewall],
            Self::Blog => &[Host::Home],
            Self::Stream | Self::Datagram if has_nginx => &[],
            Self::Shop | Self::Stream | Self::Datagram => &Host::BACKENDS,
            Self::Database | Self::Cache => &[Host::Direct, Host::Home],
            Self::Unknown => &[],
        }
    }

    /// Returns the argument of `--app`.
    pub(super) fn spec(self) -> String {
        match self {
            Self::Stream => format!("stream:auto/tcp,listen={TCP_PORT},client=any,program=streams"),
            Self::Datagram => format!("datagram:auto/udp,listen={UDP_PORT},client=any,program=streams"),
            Self::Database | Self::Cache => {
                format!("{}:auto/tcp,internal=true,policy=round-robin,program=sites", self.name())
            }
            _ => format!(
                "{}:auto,domain={},path={},health=/up,program=sites",
                self.offered_name(),
                self.domain(),
                self.path()
            ),
        }
    }

    pub(super) fn domain(self) -> &'static str {
        match self {
            Self::Blog => BLOG,
            Self::Staging => STAGING,
            Self::Unknown => "unknown.example.com",
            _ => SHOP,
        }
    }

    fn path(self) -> &'static str {
        if self == Self::Api { "/api" } else { "/" }
    }
}

/// HTTP/2 uses TLS, and the other HTTP requests use port 80.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Get,
    Post,
    Http2Get,
    Http2Post,
    WebSocket,
    Tcp,
    /// Writes one line, and closes at once.
    Write,
    Udp,
}

/// The clients of one round. Their order is random, so that they do not keep step with round robin.
const ROUND: [(Protocol, App); 15] = [
    (Protocol::Get, App::Shop),
    (Protocol::Get, App::Shop),
    (Protocol::Get, App::Api),
    (Protocol::Get, App::Blog),
    (Protocol::Get, App::Staging),
    (Protocol::Get, App::Unknown),
    (Protocol::Post, App::Shop),
    (Protocol::Post, App::Api),
    (Protocol::Http2Get, App::Blog),
    (Protocol::Http2Post, App::Shop),
    (Protocol::WebSocket, App::Shop),
    (Protocol::Tcp, App::Stream),
    (Protocol::Tcp, App::Stream),
    (Protocol::Udp, App::Datagram),
    (Protocol::Udp, App::Datagram),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Answer {
    /// The program on `host` has responded as `app`.
    From {
        app: String,
        host: String,
    },
    /// The balancer itself has responded with this status.
    Status(u16),
    /// The client considers this line delivered.
    Written(String),
    Failed(String),
}

impl Answer {
    fn of_program(text: &str) -> Self {
        let (app, host) = text.trim().split_once(' ').unwrap_or((text, ""));
        Self::From { app: app.to_owned(), host: host.to_owned() }
    }

    fn of_http(status: u16, body: &str) -> Result<Self> {
        ensure!(status != 200 || body.len() == PAGE_BYTES, "the page is cut");
        Ok(if status == 200 { Self::of_program(body) } else { Self::Status(status) })
    }
}

/// One request, or one session of messages.
#[derive(Debug, Clone)]
pub(super) struct Exchange {
    /// The balancer, or [`USER`] for an internal application.
    pub(super) balancer: Host,
    pub(super) protocol: Protocol,
    pub(super) app: App,
    pub(super) began: Instant,
    pub(super) ended: Instant,
    pub(super) answer: Answer,
}

impl Exchange {
    /// Whether the exchange has got the right response.
    pub(super) fn is_served(&self) -> bool {
        match &self.answer {
            Answer::From { app, .. } => app == self.app.name(),
            answer => self.app == App::Unknown && *answer == Answer::Status(404),
        }
    }
}

pub(super) struct Clients {
    /// The exchanges that have finished.
    pub(super) exchanges: Arc<Mutex<Vec<Exchange>>>,
    running: DropGuard,
    threads: [JoinHandle<()>; 2],
}

impl Clients {
    pub(super) fn start(world: &World) -> Self {
        let (exchanges, stop) = (Arc::<Mutex<Vec<Exchange>>>::default(), CancellationToken::new());
        let balancers = world.balancers().map(|one| (one.host, Arc::clone(&one.address), connector(world))).collect();
        let loopback = vec![(USER, Arc::new(Mutex::new([127, 0, 0, 1].into())), connector(world))];
        let queries = [(Protocol::Tcp, App::Database), (Protocol::Tcp, App::Cache), (Protocol::Write, App::Cache)];
        let threads =
            [("client", balancers, &ROUND[..]), (USER.name(), loopback, &queries)].map(|(host, targets, round)| {
                let work = Self::send(world, targets, round.to_vec(), Arc::clone(&exchanges), stop.clone());
                world.lab.spawn(host, || support::nginx::block_on(work))
            });
        Self { exchanges, running: stop.drop_guard(), threads }
    }

    /// Returns the task that sends the clients of `round` to each of `balancers`, until `stop`.
    fn send(
        world: &World,
        balancers: Vec<(Host, Arc<Mutex<IpAddr>>, TlsConnector)>,
        mut round: Vec<(Protocol, App)>,
        log: Arc<Mutex<Vec<Exchange>>>,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> + use<> {
        let mut rng = fastrand::Rng::with_seed(world.history.seed);
        round.retain(|(_, app)| *app == App::Unknown || !app.hosts(world.history.has_nginx).is_empty());
        let rounds = std::iter::repeat_with(move || {
            rng.shuffle(&mut round);
            round.clone()
        });
        async move {
            let mut tasks = JoinSet::new();
            for (number, (protocol, app)) in rounds.flatten().enumerate().take_while(|_| !stop.is_cancelled()) {
                for (balancer, address, tls) in &balancers {
                    let target = format!("{}?{balancer}-{number}", app.path());
                    let client = Client {
                        balancer: *balancer,
                        ip: *address.lock().unwrap(),
                        protocol,
                        app,
                        target,
                        tls: tls.clone(),
                    };
                    let log = Arc::clone(&log);
                    tasks.spawn(async move {
                        let exchange = client.run().await;
                        log.lock().unwrap().push(exchange);
                    });
                }
                sleep(INTERVAL).await;
            }
            tasks.join_all().await;
        }
    }

    /// Waits for the open exchanges, and returns all.
    pub(super) fn stop(self) -> Vec<Exchange> {
        drop(self.running);
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        std::mem::take(&mut self.exchanges.lock().unwrap())
    }
}

/// Returns a connector for HTTP/2 that trusts only pebble.
fn connector(world: &World) -> TlsConnector {
    let (file, mut roots) = (world.lab.inside(services::HOST, || world.services.pebble.root()), RootCertStore::empty());
    roots.add(CertificateDer::from_pem_file(file).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let mut config =
        builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config).into()
}

struct Client {
    balancer: Host,
    ip: IpAddr,
    protocol: Protocol,
    app: App,
    /// The path, with a query that no other request has.
    target: String,
    tls: TlsConnector,
}

impl Client {
    async fn run(self) -> Exchange {
        let (Self { balancer, protocol, app, .. }, began) = (&self, Instant::now());
        let result = timeout(TIMEOUT, self.ask()).await.context("no answer").flatten();
        let answer = result.unwrap_or_else(|error| Answer::Failed(format!("{error:#}")));
        Exchange { balancer: *balancer, protocol: *protocol, app: *app, began, ended: Instant::now(), answer }
    }

    async fn ask(&self) -> Result<Answer> {
        match self.protocol {
            Protocol::Get => self.http1("GET", "connection: close\r\n\r\n").await,
            Protocol::Post => self.http1("POST", "connection: close\r\ncontent-length: 5\r\n\r\norder").await,
            Protocol::Http2Get => self.http2("GET").await,
            Protocol::Http2Post => self.http2("POST").await,
            Protocol::WebSocket => self.websocket().await,
            Protocol::Tcp => self.tcp().await,
            Protocol::Write => self.write().await,
            Protocol::Udp => self.udp().await,
        }
    }

    async fn connect(&self, port: u16) -> Result<TcpStream> {
        let stream = timeout(TIMEOUT / 3, TcpStream::connect((self.ip, port))).await?.context("cannot connect")?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Sends a request whose head continues with `rest`. Returns the status, and the connection after the response's
    /// head.
    async fn send(&self, method: &str, rest: &str) -> Result<(u16, BufReader<TcpStream>)> {
        let mut stream = BufReader::new(self.connect(80).await?);
        let request = format!("{method} {} HTTP/1.1\r\nhost: {}\r\n{rest}", self.target, self.app.domain());
        stream.write_all(request.as_bytes()).await?;
        let status = read_line(&mut stream).await?.get(9..12).context("no status")?.parse()?;
        while read_line(&mut stream).await? != "\r\n" {}
        Ok((status, stream))
    }

    async fn http1(&self, method: &str, rest: &str) -> Result<Answer> {
        let ((status, mut stream), mut body) = (self.send(method, rest).await?, String::new());
        timeout(TIMEOUT / 3, stream.read_to_string(&mut body)).await.context("the page stalls")??;
        Answer::of_http(status, &body)
    }

    /// Like a browser, this repeats a request that the balancer has refused without processing it (RFC 9113, 8.7).
    async fn http2(&self, method: &str) -> Result<Answer> {
        let is_refused = |error: &h2::Error| error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM);
        for _ in 1..ATTEMPTS {
            match self.http2_once(method).await {
                Err(error) if error.downcast_ref().is_some_and(is_refused) => {}
                result => return result,
            }
        }
        self.http2_once(method).await
    }

    async fn http2_once(&self, method: &str) -> Result<Answer> {
        let domain = self.app.domain();
        let stream = self.tls.connect(domain.try_into()?, self.connect(443).await?).await?;
        let (mut sender, connection) = h2::client::Builder::new().handshake::<_, Bytes>(stream).await?;
        tokio::spawn(connection);
        let request =
            http::Request::builder().method(method).uri(format!("https://{domain}{}", self.target)).body(())?;
        let (mut response, mut body) = (sender.send_request(request, true)?.0.await?, Vec::new());
        while let Some(piece) = response.body_mut().data().await {
            body.extend_from_slice(&piece?);
        }
        Answer::of_http(response.status().as_u16(), &String::from_utf8(body)?)
    }

    async fn websocket(&self) -> Result<Answer> {
        let upgrade = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                       sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
        let ((status, mut stream), mut name) = (self.send("GET", upgrade).await?, String::new());
        if status != 101 {
            return Ok(Answer::Status(status));
        }
        for _ in 0..MESSAGES {
            sleep(MESSAGE_PAUSE).await;
            // An empty text message, masked with zeros.
            stream.write_all(&[0x81, 0x80, 0, 0, 0, 0]).await?;
            ensure!(stream.read_u16().await? >> 8 == 0x81, "the WebSocket is closed");
            name = read_line(&mut stream).await?;
        }
        Ok(Answer::of_program(&name))
    }

    async fn tcp(&self) -> Result<Answer> {
        let mut stream = BufReader::new(self.connect(self.app.use_port().unwrap_or(TCP_PORT)).await?);
        let (name, message) = (read_line(&mut stream).await?, format!("{}\n", self.target));
        for _ in 0..MESSAGES {
            sleep(MESSAGE_PAUSE).await;
            stream.write_all(message.as_bytes()).await?;
            let echo = read_line(&mut stream).await?;
            if echo != message {
                return Ok(Answer::of_program(&echo));
            }
        }
        Ok(Answer::of_program(&name))
    }

    async fn write(&self) -> Result<Answer> {
        let mut stream = self.connect(self.app.use_port().unwrap()).await?;
        stream.write_all(format!("write {}\n", self.target).as_bytes()).await?;
        Ok(Answer::Written(self.target.clone()))
    }

    async fn udp(&self) -> Result<Answer> {
        let (socket, mut answer) = (UdpSocket::bind("0.0.0.0:0").await?, [0; 64]);
        socket.connect((self.ip, UDP_PORT)).await?;
        for _ in 0..ATTEMPTS {
            socket.send(b"?").await?;
            if let Ok(length) = timeout(Duration::from_secs(1), socket.recv(&mut answer)).await {
                return Ok(Answer::of_program(str::from_utf8(&answer[..length?])?));
            }
        }
        bail!("no answer to {ATTEMPTS} datagrams")
    }
}

async fn read_line(stream: &mut BufReader<TcpStream>) -> Result<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    ensure!(line.ends_with('\n'), "the connection has ended");
    Ok(line)
}
