//! A balancer with applications of all kinds, whose clients can stall at any stage.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;
use std::{fs, thread};

use socket2::SockRef;
use support::frames::{
    self, ACK, Client, DATA, END_HEADERS, END_STREAM, Frame, HEADERS, PREFACE, SETTINGS, WINDOW_UPDATE, setting,
};
use support::node::{Cluster, Node};
use support::site::app;
use support::tls::{self, Authority};
use support::{Origin, PATIENCE, Wire, free_port, ok, poll_slowly};

pub(super) const ATTACKER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 66);
pub(super) const VISITOR: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 7);
/// A trusted proxy.
pub(super) const PROXY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);

/// The field `:status: 200` of HPACK's static table.
pub(super) const STATUS_200: u8 = 0x88;

/// A balancer, and a backend that offers one server as four applications.
pub(super) struct AttackedSite {
    pub(super) lb: Node,
    /// An HTTP application that compresses. See [`serve`] for its paths. Trusted proxies send a PROXY header.
    pub(super) web: SocketAddr,
    /// The application with room for one request at a time.
    pub(super) narrow: SocketAddr,
    /// The application over TCP.
    pub(super) tcp: SocketAddr,
    /// The application over TCP, with a domain. The balancer reads a `ClientHello` first.
    pub(super) by_name: SocketAddr,
    /// The balancer's configuration, which ends in `[lb.limits]`.
    config: String,
    origin: Origin,
    _parts: (Node, Authority),
    cluster: Cluster,
}

impl AttackedSite {
    /// Starts the nodes, with timeouts so long that none closes a stalled client. `lb` and `limits` are keys of `[lb]`
    /// and `[lb.limits]`.
    pub(super) fn start(is_tls: bool, lb: &str, limits: &str) -> Self {
        let (cluster, authority, origin) = (Cluster::new(), Authority::new(), Origin::start(serve));
        let [web, narrow, tcp, by_name] = [(); 4].map(|()| cluster.listen());
        let certificate = tls::setting(&authority.site("site", &["a.example"]).files);
        let hold = if lb.contains("hold =") { "" } else { "hold = \"1m\"" };
        let config = format!(
            "{lb}\n{hold}\ntrusted-proxies = [\"{PROXY}/32\"]\nproxy-protocol = [{}]\n{}\n\
             [lb.timeouts]\nfirst-byte = \"5m\"\nheader = \"5m\"\nbody-progress = \"5m\"\n[lb.limits]\n{limits}\n",
            web.port(),
            if is_tls { &certificate } else { "" },
        );
        let lb = cluster.balancer("lb", &config);
        let port = origin.port();
        let apps = [
            format!("web:{port},listen={},compress=true", web.port()),
            format!("narrow:{port},listen={},connections=1", narrow.port()),
            format!("plain:{port}/tcp,listen={}", tcp.port()),
            format!("named:{port}/tcp,listen={},domain=a.example", by_name.port()),
        ];
        let backend = cluster.backend("one", &apps.each_ref().map(String::as_str));
        ["web", "narrow", "plain", "named"].into_iter().for_each(|app| lb.wait_ready_backends(app, 1));
        let config = fs::read_to_string(&lb.config).unwrap();
        Self { lb, web, narrow, tcp, by_name, config, origin, _parts: (backend, authority), cluster }
    }

    /// Adds an application of the kind `protocol` on a node of its own. Returns its listen address and that node.
    pub(super) fn add(&self, name: &str, port: u16, protocol: &str) -> (SocketAddr, Node) {
        let listen = self.cluster.listen();
        let node = self.cluster.backend(name, &[&format!("{name}:{port}/{protocol},listen={}", listen.port())]);
        self.lb.wait_ready_backends(name, 1);
        (listen, node)
    }

    /// Like [`AttackedSite::add`], for an application that gets its uploads as they arrive.
    pub(super) fn add_streamed(&self) -> (SocketAddr, Node) {
        self.add("streamed", self.origin.port(), "http,buffer-requests=false")
    }

    /// Adds an application on a node of its own, with paths to which the balancer itself responds: `/moved`,
    /// `/private`, `/limited` and `/down`. Returns its listen address and that node.
    pub(super) fn add_pages(&self) -> (SocketAddr, Node) {
        let (listen, users) = (self.cluster.listen(), self.cluster.path("users"));
        fs::write(&users, format!("ann:$2b$04${}\n", ".".repeat(53))).unwrap();
        let rules = format!(
            "domains = ['a.example']\nrule = [{{ path = '/moved', redirect = 'https://b.example/*' }}, \
             {{ path = '/private', users = {users:?} }}, {{ path = '/limited', rate = '1/h' }}]"
        );
        let apps = app("pages", "http", self.origin.port(), listen.port(), &rules)
            + &app("down", "http", free_port(), listen.port(), "domains = ['a.example']\npath = '/down'");
        let node = self.cluster.start("backend", "pages", &apps, &[]);
        self.lb.wait_ready_backends("pages", 1);
        (listen, node)
    }

    /// Reloads the balancer with a memory budget of `bytes`.
    pub(super) fn set_budget(&self, bytes: u64) {
        fs::write(&self.lb.config, format!("{}memory = {bytes}\n", self.config)).unwrap();
        println!("{}", self.lb.command("reload").1);
    }

    /// Returns the most memory that the balancer has had resident (`VmHWM`), in bytes.
    pub(super) fn peak_bytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.lb.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        1024 * line.trim_end_matches("kB").trim().parse::<u64>().unwrap()
    }

    /// Waits until the balancer has processed an attack. Stable memory alone does not show that it has finished, because
    /// memory stops growing at the budget.
    pub(super) fn wait_until_idle(&self) {
        poll_slowly(6 * PATIENCE, "the balancer is at rest", String::new, || {
            let (before, cpu_before) = (self.peak_bytes(), self.lb.cpu_time());
            thread::sleep(Duration::from_millis(600));
            let is_idle = self.lb.cpu_time().saturating_sub(cpu_before) < Duration::from_millis(150);
            let is_stable = self.peak_bytes() < before + 100_000;
            (is_idle && is_stable).then_some(())
        });
    }
}

/// Serves one connection of the balancer.
fn serve(mut stream: TcpStream) {
    // Limit the send buffer, or the kernel would take megabytes for each stalled client.
    SockRef::from(&stream).set_send_buffer_size(16 * 1024).unwrap();
    let Some(request) = stream.try_clone().ok().and_then(|copy| Wire::new(copy).head()) else { return };
    let head = match request.line.split(' ').nth(1).unwrap_or_default() {
        "/hang" => return drop(io::copy(&mut stream, &mut io::sink())),
        "/endless" => {
            let head = b"HTTP/1.1 200 OK\r\ncontent-length: 1000000000\r\n\r\n";
            return drop(io::copy(&mut head.chain(io::repeat(0)), &mut stream));
        }
        "/download" => "200 OK\r\ncontent-length: 500000",
        "/text" => "200 OK\r\ncontent-length: 500000\r\ncontent-type: text/plain",
        "/page" => "200 OK\r\ncontent-length: 5000\r\ncontent-type: text/html\r\nconnection: close",
        "/socket" => "101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket",
        _ => {
            let answer = String::from_utf8(ok("welcome")).unwrap().replacen("\r\n", "\r\nconnection: close\r\n", 1);
            return drop(stream.write_all(answer.as_bytes()));
        }
    };
    // Random bytes, so that compression does not shrink them.
    static BODY: std::sync::LazyLock<Vec<u8>> =
        std::sync::LazyLock::new(|| std::iter::repeat_with(|| fastrand::u8(..)).take(500_000).collect());
    let body = if head.contains("html") { &BODY[..5000] } else { &BODY };
    let _ = stream.write_all(format!("HTTP/1.1 {head}\r\n\r\n").as_bytes()).and_then(|()| stream.write_all(body));
    let _ = stream.read(&mut [0]);
}

/// Serves an h2c connection that allows `streams` requests at a time. `answer` gets the HEADERS frame of each.
pub(super) fn serve_h2c(mut stream: TcpStream, streams: u32, answer: impl Fn(&mut Client, &Frame)) {
    if stream.read_exact(&mut [0; PREFACE.len()]).is_err() {
        return;
    }
    let mut peer = Client::without_preface(stream);
    peer.send(SETTINGS, 0, 0, setting(3, streams));
    let (mut input, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(count @ 1..) = peer.stream.read(&mut buffer) {
        input.extend_from_slice(&buffer[..count]);
        while let Some(frame) = frames::next(&input) {
            input.drain(..9 + frame.payload.len());
            match frame.kind {
                SETTINGS if !frame.is(ACK) => peer.send(SETTINGS, ACK, 0, []),
                HEADERS => answer(&mut peer, &frame),
                _ => {}
            }
        }
    }
}

/// Starts an h2c application that allows `streams` requests on a connection, and serves those without a body. An upload
/// gets no more than its first window, and a response that stalls after `pieces` frames of 16,000 bytes.
pub(super) fn h2c_origin(streams: u32, pieces: usize) -> Origin {
    let answer = move |peer: &mut Client, head: &Frame| {
        if head.is(END_STREAM) {
            peer.send(HEADERS, END_HEADERS, head.stream, frames::block(&[(":status", "200"), ("content-length", "7")]));
            peer.send(DATA, END_STREAM, head.stream, "welcome");
        } else {
            peer.send(HEADERS, END_HEADERS, head.stream, [STATUS_200]);
            (0..pieces).for_each(|_| peer.send(DATA, 0, head.stream, [0; 16_000]));
        }
    };
    Origin::start(move |stream| serve_h2c(stream, streams, answer))
}

/// Starts a UDP application that replies to each datagram, and returns its port.
pub(super) fn udp_origin() -> u16 {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = socket.local_addr().unwrap().port();
    thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut [0; 16]) {
            let _ = socket.send_to(b"welcome", client);
        }
    });
    port
}

/// Returns the first bytes of an HTTP/2 client whose streams have this window.
pub(super) fn http2_start(window: u32) -> Vec<u8> {
    let frames = [
        Frame::new(SETTINGS, 0, 0, setting(4, window)),
        Frame::new(SETTINGS, ACK, 0, []),
        Frame::new(WINDOW_UPDATE, 0, 0, (1_u32 << 30).to_be_bytes()),
    ];
    PREFACE.iter().copied().chain(frames.iter().flat_map(Frame::bytes)).collect()
}

/// Returns the same frame for each of the first 100 streams.
pub(super) fn on_each_stream(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    (1..200).step_by(2).flat_map(|stream| Frame::new(kind, flags, stream, payload).bytes()).collect()
}
