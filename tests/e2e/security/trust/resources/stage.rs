//! A balancer with one worker and small limits, the shop that must not suffer, and the two sites that are attacked.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, fs, thread};

use scrimp_model::name::ClusterName;
use support::node::{Cluster, Node};
use support::pebble::Pebble;
use support::site::app;
use support::tls::{self, Authority};
use support::{Origin, PATIENCE, Wire, connect_from, eventually, free_port, ok};

use crate::security::trust::processor::words;

/// `lb.limits.memory` and `lb.limits.cache`, in bytes.
pub(super) const BUDGET: u64 = 32 << 20;
pub(super) const CACHE: u64 = 12 << 20;
/// `lb.limits.connections` and `lb.limits.udp-flows`.
pub(super) const CONNECTIONS: usize = 1000;
/// The limit of each node on file descriptors.
pub(super) const DESCRIPTORS: usize = 8192;
/// The number of the shop's cached pages. They take 1.3 MiB, which is less than the share of each site.
pub(super) const CACHED_PAGES: usize = 20;

pub(super) const HTTP: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 80);
pub(super) const HTTPS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 443);
pub(super) const UDP: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 5353);
/// A trusted proxy.
pub(super) const PROXY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);

/// The address of an attacker that has only one.
pub(super) const ATTACKER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 66);
/// The address of the shop's visitor.
pub(super) const CUSTOMER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 7);

/// The length of an attack, unless it needs longer to take effect.
const LENGTH: Duration = Duration::from_secs(4);
/// The time in which an attack must take effect. A debug build on a busy machine needs much of it.
pub(super) const LENGTH_MAX: Duration = Duration::from_secs(120);
/// The number of rounds after which an attacking client stops.
const ROUNDS_MAX: usize = 100_000;

/// The position of an attacker.
#[derive(Debug, Clone, Copy)]
pub(super) enum Role {
    /// Has the key for `evil.test`, and clients that ask for that site.
    Backend,
    /// Has clients that ask for `blog.test`, which has the same key as the shop.
    Visitor,
}

impl fmt::Display for Role {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(if matches!(self, Self::Backend) { "backend" } else { "visitor" })
    }
}

/// A backend whose key allows only the domains of its sites, and the use of the database.
pub(super) struct Machine {
    node: Node,
    usual_config: String,
}

impl Machine {
    fn start(cluster: &Cluster, name: &str, sites: &[&str], config: String) -> Self {
        let domains: String =
            sites.iter().map(|site| format!("--domain {site}.test --domain *.{site}.test ")).collect();
        let key = cluster.key_with(name, &format!("{domains}--use db"));
        Self { node: cluster.start("backend", name, &config, &["--key", &key]), usual_config: config }
    }

    /// Offers the applications in the TOML `apps`, in addition to the machine's sites.
    pub(super) fn offer(&self, apps: &str) {
        let config = format!("{}{apps}", self.usual_config);
        if fs::read_to_string(&self.node.config).unwrap() != config {
            fs::write(&self.node.config, config).unwrap();
            self.node.expect("reload", 0, &[]);
        }
    }
}

pub(super) struct Stage {
    pub(super) lb: Node,
    /// The backend of the shop and the blog.
    pub(super) good: Machine,
    pub(super) evil: Machine,
    /// The port of the application behind `evil.test` and `blog.test`.
    pub(super) origin_port: u16,
    /// The local ports at which the machines of the shop and of the attacker reach the database.
    pub(super) shop_database: u16,
    pub(super) evil_database: u16,
    /// The balancer's resident memory before the first attack, in KiB.
    idle_kib: u64,
    _parts: (Node, [Origin; 4], Authority, Pebble),
    pub(super) cluster: Cluster,
}

impl Stage {
    pub(super) fn start() -> Self {
        let mut cluster = Cluster::new();
        cluster.under = vec!["prlimit".to_owned(), format!("--nofile={DESCRIPTORS}")];
        let pebble = in_background(|| Pebble::start(Ipv4Addr::LOCALHOST, &[]));
        cluster.env = vec![("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string())];

        let authority = Authority::new();
        let lb = cluster.balancer_at(HTTP.ip(), "lb", &balancer_config(&cluster, &authority, &pebble), &[]);

        let text = words();
        let shop = Origin::start({
            let text = text.clone();
            move |stream| serve(stream, &text)
        });
        let attacked = in_background(|| Origin::start(move |stream| serve(stream, &text)));
        let database = Origin::echo();
        let login = Origin::http(|_| {
            thread::sleep(Duration::from_millis(20));
            Some(ok(""))
        });

        let services = [
            app("sso", "http", login.port(), 80, "domains = ['sso.test']\nauth-path = '/'\nconnections = 1"),
            app("echo", "udp", udp_echo(), UDP.port(), ""),
            format!("[[app]]\nname = 'db'\nprotocol = 'tcp'\nport = {}\ninternal = true\n", database.port()),
        ];
        let services = cluster.start("backend", "services", &services.concat(), &[]);

        let shop_database = free_port();
        let sites = site(&cluster, "shop", &shop, 4) + &site(&cluster, "blog", &attacked, 11);
        let good = Machine::start(&cluster, "good", &["shop", "blog"], sites + &use_database(shop_database));

        let evil_database = free_port();
        let evil_config = site(&cluster, "evil", &attacked, 11) + &use_database(evil_database);
        let evil = Machine::start(&cluster, "evil", &["evil"], evil_config);

        for app in ["sso", "echo", "db", "shop", "blog", "evil"] {
            lb.wait_ready_backends(app, 1);
        }
        Self {
            idle_kib: lb.resident_kib(),
            origin_port: attacked.port(),
            lb,
            good,
            evil,
            shop_database,
            evil_database,
            _parts: (services, [shop, attacked, database, login], authority, pebble),
            cluster,
        }
    }

    /// Waits until the last attack is over, fills the shop's cache, and resets the peak of the balancer's memory.
    pub(super) fn prepare(&self) {
        self.good.offer("");
        self.evil.offer("");
        eventually("all connections have closed", || self.metric("scrimp_connections_open") == 0);
        eventually("the shop's pages are cached", || self.cached_pages() == CACHED_PAGES);
        fs::write(format!("/proc/{}/clear_refs", self.lb.child.id()), "5").unwrap();
    }

    /// Gets a page of the shop from its backend, on a new TLS connection. Returns whether that has succeeded.
    pub(super) fn visit(&self) -> bool {
        let page = || {
            let mut stream = tls::handshake(connect(CUSTOMER, HTTPS)?, &tls::any_client(), Some("shop.test"))?;
            tls::get(&mut stream, "shop.test", "/")
        };
        page().inspect_err(|error| println!("a visit has failed: {error}")).is_ok_and(|(_, body)| body == "welcome")
    }

    /// Asks for each of the shop's pages that may be cached, and returns the number of hits.
    pub(super) fn cached_pages(&self) -> usize {
        let is_hit = |number: &usize| {
            let response = ask(new_address(), &request("GET", "shop", &format!("/cached/page?{number}"), ""));
            response.is_ok_and(|response| is_hit(&response))
        };
        (0..CACHED_PAGES).filter(is_hit).count()
    }

    /// Returns by how many bytes the peak of the resident memory since [`Self::prepare`] exceeds the idle balancer's.
    pub(super) fn memory_growth(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.lb.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        let peak_kib: u64 = line.trim_end_matches("kB").trim().parse().unwrap();
        1024 * peak_kib.saturating_sub(self.idle_kib)
    }

    pub(super) fn cluster_name(&self) -> ClusterName {
        self.lb.json("/v1/status")["cluster"].as_str().unwrap().parse().unwrap()
    }

    /// Returns a metric of the balancer, or 0 if it has none with that name yet.
    pub(super) fn metric(&self, name: &str) -> u64 {
        self.lb.metric(name).unwrap_or_default() as u64
    }
}

/// One attack in progress.
pub(super) struct Attack<'a> {
    pub(super) stage: &'a Stage,
    pub(super) role: Role,
    /// The attacked site. It has HTTPS at `SITE.test`, and HTTP at `clear.SITE.test`.
    pub(super) site: &'static str,
    began: Instant,
}

impl<'a> Attack<'a> {
    pub(super) fn new(stage: &'a Stage, role: Role) -> Self {
        let site = if matches!(role, Role::Backend) { "evil" } else { "blog" };
        Self { stage, role, site, began: Instant::now() }
    }

    /// Returns the address for the attacker's next connection. The site of a backend has any number of visitors, each
    /// of whom uses little. A visitor has one address, and uses much.
    pub(super) fn source(&self) -> Ipv4Addr {
        match self.role {
            Role::Backend => new_address(),
            Role::Visitor => ATTACKER,
        }
    }

    /// Lets each of `clients` threads call `round` again and again, with its number. A round returns how much it has
    /// achieved. Stops after [`LENGTH`] if the sum is at least `wanted` by then, and returns the sum.
    ///
    /// Panics if the sum stays lower, because such an attack would prove nothing.
    #[track_caller]
    pub(super) fn repeat(&self, clients: u8, wanted: u64, round: impl Fn(u8) -> io::Result<u64> + Sync) -> u64 {
        let sum = AtomicU64::new(0);
        let goes_on = || {
            let length = if sum.load(Ordering::Relaxed) < wanted { LENGTH_MAX } else { LENGTH };
            self.began.elapsed() < length
        };
        let client = |number| {
            for _ in (0..ROUNDS_MAX).take_while(|_| goes_on()) {
                // Ignore an error: the balancer may close the connections of an attacker.
                sum.fetch_add(round(number).unwrap_or(0), Ordering::Relaxed);
            }
        };

        thread::scope(|scope| {
            for number in 0..clients {
                scope.spawn(move || client(number));
            }
        });

        let sum = sum.into_inner();
        assert!(sum >= wanted, "the attack has achieved only {sum} of {wanted}");
        sum
    }

    /// Waits until the attack has lasted [`LENGTH`].
    pub(super) fn hold(&self) {
        thread::sleep(LENGTH.saturating_sub(self.began.elapsed()));
    }

    /// Runs `attack`, and calls `probe` meanwhile. Returns the attack's result and the duration of the slowest probe.
    pub(super) fn alongside<T: Send>(&self, attack: impl FnOnce() -> T + Send, probe: impl Fn()) -> (T, Duration) {
        thread::scope(|scope| {
            let attack = scope.spawn(attack);
            let mut slowest = Duration::ZERO;
            while !attack.is_finished() {
                thread::sleep(Duration::from_millis(200));
                let began = Instant::now();
                probe();
                slowest = slowest.max(began.elapsed());
            }
            (attack.join().unwrap(), slowest)
        })
    }
}

/// Calls `work` on a thread with the lowest priority, which the threads that it starts inherit. An attacker has machines
/// of its own, so its clients must not take the cores from the balancer and the shop.
pub(super) fn in_background<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let lowered = || {
        rustix::process::setpriority_process(Some(rustix::thread::gettid()), 19).unwrap();
        work()
    };
    thread::scope(|scope| scope.spawn(lowered).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// Returns a client address that no earlier call has returned.
pub(super) fn new_address() -> Ipv4Addr {
    static NEXT: AtomicU32 = AtomicU32::new(0x7f40_0000);
    NEXT.fetch_add(1, Ordering::Relaxed).into()
}

pub(super) fn connect(source: impl Into<Ipv4Addr>, server: SocketAddr) -> io::Result<TcpStream> {
    let stream = connect_from(source.into(), server)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(3 * PATIENCE))?;
    stream.set_write_timeout(Some(3 * PATIENCE))?;
    Ok(stream)
}

/// Returns the head of a request for a site's HTTP port. Each line of `headers` ends with CRLF.
pub(super) fn request(method: &str, site: &str, path: &str, headers: &str) -> String {
    format!("{method} {path} HTTP/1.1\r\nhost: clear.{site}.test\r\n{headers}\r\n")
}

/// Sends `requests` on a new connection. Adds `Connection: close` to the last one, and returns all responses.
pub(super) fn ask(source: Ipv4Addr, requests: &str) -> io::Result<Vec<u8>> {
    let (head, body) = requests.rsplit_once("\r\n\r\n").unwrap();
    let mut stream = connect(source, HTTP)?;
    stream.write_all(format!("{head}\r\nconnection: close\r\n\r\n{body}").as_bytes())?;

    let mut responses = Vec::new();
    io::Read::read_to_end(&mut stream, &mut responses)?;
    Ok(responses)
}

/// Returns the head of the first response, in lower case.
pub(super) fn head(responses: &[u8]) -> String {
    String::from_utf8_lossy(&tls::read_head(&mut &*responses).unwrap_or_default()).to_lowercase()
}

/// Returns the status of the first response, or 0 if there is none.
pub(super) fn status(responses: &[u8]) -> u16 {
    head(responses).get(9..12).map_or(0, |digits| digits.parse().unwrap())
}

pub(super) fn is_hit(responses: &[u8]) -> bool {
    head(responses).contains("cache-status: scrimp; hit")
}

/// Returns the balancer's settings. No timeout ends an attack. The CA gets orders only for the names that an attack
/// writes to `/etc/hosts`, because no other domain resolves.
fn balancer_config(cluster: &Cluster, authority: &Authority, pebble: &Pebble) -> String {
    let certificate = tls::setting(&authority.site("sites", &["shop.test", "blog.test", "evil.test"]).files);
    let directory = cluster.path("");
    let acme = pebble.directory();

    format!(
        "workers = 1\ntrusted-proxies = ['{PROXY}/32']\n{certificate}\
         [lb.acme]\nmode = 'on'\nauthority = '{acme}'\n\
         [lb.timeouts]\nfirst-byte = '5m'\nheader = '5m'\nbody-progress = '5m'\nresponse = '5m'\n\
         [lb.temporary-files]\ndirectory = {directory:?}\nmax-size = '8MiB'\n\
         [lb.limits]\nmemory = {BUDGET}\ncache = {CACHE}\nconnections = {CONNECTIONS}\nudp-flows = {CONNECTIONS}\n"
    )
}

/// Returns the two applications of a site, for HTTPS and for HTTP. Its password has the bcrypt cost `cost`.
fn site(cluster: &Cluster, name: &str, origin: &Origin, cost: u8) -> String {
    let users = cluster.path(&format!("{name}.users"));
    fs::write(&users, format!("ann:$2b${cost:02}${}\n", ".".repeat(53))).unwrap();

    let keys = format!(
        "domains = ['clear.{name}.test']\ncompress = true\nrule = [{{ path = '/cached', cache = '1h' }}, \
         {{ path = '/login', users = {users:?} }}, {{ path = '/sso', auth = 'sso.test' }}, \
         {{ path = '/limited', rate = '1/h', respond = 204 }}]"
    );
    app(name, "http", origin.port(), HTTPS.port(), &format!("domains = ['{name}.test']"))
        + &app(&format!("{name}-clear"), "http", origin.port(), HTTP.port(), &keys)
}

fn use_database(port: u16) -> String {
    format!("[[use]]\napp = 'db'\nport = {port}\n")
}

/// Serves one connection of the balancer. The last segment of a path selects the response, which repeats `text`.
fn serve(stream: TcpStream, text: &[u8]) {
    stream.set_nodelay(true).unwrap();
    let mut wire = Wire::new(stream);
    let sized = |blocks: usize| {
        (format!("200 OK\r\ncontent-type: text/html\r\ncontent-length: {}", blocks * text.len()), blocks)
    };

    while let Some(request) = wire.request() {
        let path = request.line.split([' ', '?']).nth(1).unwrap_or_default();
        let (head, blocks) = match path.rsplit('/').next().unwrap_or_default() {
            "page" => sized(1),
            "text" => sized(30),
            "download" => sized(16_000),
            "socket" => ("101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: raw".to_owned(), 16_000),
            "hang" => continue,
            "fail" => return,
            _ => {
                let _ = wire.stream.write_all(&ok("welcome"));
                continue;
            }
        };

        let head = format!("HTTP/1.1 {head}\r\n\r\n");
        let mut pieces = [head.as_bytes()].into_iter().chain(std::iter::repeat_n(text, blocks));
        if pieces.try_for_each(|piece| wire.stream.write_all(piece)).is_err() {
            return;
        }
    }
}

/// Starts a UDP server that echoes each datagram, and returns its port.
fn udp_echo() -> u16 {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = socket.local_addr().unwrap().port();

    thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&buffer[..length], client);
        }
    });
    port
}
