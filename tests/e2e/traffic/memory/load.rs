//! The load test: clients stall at each stage of each protocol. The balancer must stay within its memory budget, and serve
//! a visitor from another address.
//!
//! The budget is 16 MiB. With `SCRIMP_TEST_FULL` it is that of a machine with 512 MB, and there are more clients.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};
use std::{fs, thread};

use socket2::{Domain, Socket, Type};
use support::frames::{Client, DATA, END_HEADERS, END_STREAM, Frame, HEADERS, block, put_text, request};
use support::node::Via;
use support::{Origin, PATIENCE, connect_from, poll_slowly, promise, require, short_or_full, tls, until_within};

use super::MIB;
use super::site::{ATTACKER, AttackedSite, PROXY, VISITOR, h2c_origin, http2_start, on_each_stream, udp_origin};

/// Where the connections of an attack come from.
#[derive(Clone, Copy)]
enum Source {
    OneAddress,
    /// Each connection has its own address.
    ManyAddresses,
    /// A trusted proxy.
    Proxy,
}

impl Source {
    /// Returns the address of client `number`.
    fn address(self, number: u32) -> Ipv4Addr {
        match self {
            Self::OneAddress => ATTACKER,
            Self::ManyAddresses => Ipv4Addr::from(0x7f01_0001 + number),
            Self::Proxy => PROXY,
        }
    }
}

/// The use of TLS.
#[derive(Clone, Copy, PartialEq)]
enum Tls {
    Off,
    /// The port uses TLS, and the bytes are sent without a handshake.
    Raw,
    /// The bytes are sent through TLS.
    Inside,
    /// The bytes are written to the raw socket, after a TLS handshake.
    AfterHandshake,
}

/// Connections that send the same bytes, and read nothing.
struct Attack {
    /// The number of connections in a short run and in a full one.
    connections: (u32, u32),
    bytes: Vec<u8>,
    source: Source,
    tls: Tls,
    port: fn(&AttackedSite) -> SocketAddr,
    /// Whether each connection waits for the first byte of its response before the next one sends.
    is_paced: bool,
}

/// Returns the memory budget in bytes.
fn budget() -> u64 {
    short_or_full(16, 128) * MIB
}

/// Runs `attack` and keeps its result alive. Checks the peak of the resident memory, and that `visit` succeeds.
fn withstand<T>(site: &AttackedSite, attack: impl FnOnce() -> T, visit: impl Fn() -> std::io::Result<()>) {
    let visit = || {
        let began = Instant::now();
        visit().map(|()| began.elapsed())
    };
    site.set_budget(budget());
    visit().unwrap();
    let before = site.peak_bytes();
    let _clients = attack();
    let during = visit();
    site.wait_until_idle();
    let (peak, after) = (site.peak_bytes(), visit());
    println!("resident: {before} bytes at first, {peak} at most; {}", site.lb.json("/v1/status")["memory"]);
    // Allow a margin: the allocator has an overhead, and workers keep some buffers. With a budget of 128 MiB and the 17
    // MB of an idle release build, the limit is 195 MB.
    assert!(peak - before <= budget() / 4 * 5 + 10 * MIB, "the attack has taken {} MiB", (peak - before) / MIB);
    promise::at_most("resident memory at its peak", peak as f64 / 1e6, 200.0, "MB");
    println!("while the attack arrives, a visitor is served in {:?}", during.unwrap());
    promise::time(
        "a visitor is served beside the stalled clients",
        after.expect("a visitor is served"),
        Duration::from_secs(1),
    );
}

fn tunnelled_site(is_tls: bool) -> AttackedSite {
    let site = AttackedSite::start(is_tls, &format!("workers = 2\n{}", Via::Tunnel.setting()), "");
    site.lb.wait_ready_via("web", 1, Via::Tunnel);
    site
}

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

impl Attack {
    fn new(connections: (u32, u32), bytes: impl Into<Vec<u8>>) -> Self {
        Self {
            connections,
            bytes: bytes.into(),
            source: Source::OneAddress,
            tls: Tls::Off,
            port: |site| site.web,
            is_paced: false,
        }
    }

    /// Runs the attack against a new site.
    fn run(&self) {
        let site = AttackedSite::start(self.tls != Tls::Off, "workers = 2", "");
        withstand(&site, || self.send((self.port)(&site)), || self.visit(site.web));
    }

    /// Runs the attack against a new site whose backend is behind the tunnel.
    fn run_in_the_tunnel(&self) {
        let site = tunnelled_site(self.tls != Tls::Off);
        withstand(&site, || self.send(site.web), || self.visit(site.web));
    }

    /// Runs the attack against an h2c application, which the visitor uses too.
    fn run_against_h2c(&self, origin: &Origin) {
        let site = AttackedSite::start(false, "workers = 2", "");
        let (listen, _node) = site.add("h2c", origin.port(), "h2c");
        withstand(&site, || self.send(listen), || self.visit(listen));
    }

    /// Sends the attack to `target`, and returns its connections.
    fn send(&self, target: SocketAddr) -> Vec<Box<dyn Stream>> {
        // All connections are open before the first one sends, so that the balancer gets everything at once.
        let count = short_or_full(self.connections.0, self.connections.1);
        let mut all: Vec<_> = (0..count).filter_map(|number| self.connect(target, number)).collect();
        for stream in &mut all {
            // Ignore errors: they mean that the balancer has closed the connection, or has stopped reading.
            let _ = stream.write_all(&self.bytes).and_then(|()| stream.flush());
            if self.is_paced {
                let _ = stream.read(&mut [0]);
            }
        }
        all
    }

    /// Opens connection `number`. Returns `None` if the balancer has closed it during the handshake.
    fn connect(&self, target: SocketAddr, number: u32) -> Option<Box<dyn Stream>> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        // With a small receive buffer and MSS, the kernel buffers only kilobytes of a response.
        socket.set_recv_buffer_size(4096).and_then(|()| socket.set_tcp_mss(1000)).unwrap();
        socket.bind(&SocketAddr::from((self.source.address(number), 0)).into()).unwrap();
        socket.connect(&target.into()).unwrap();
        socket.set_write_timeout(Some(Duration::from_secs(1))).unwrap();
        socket.set_read_timeout(Some(6 * PATIENCE)).unwrap();
        let stream = TcpStream::from(socket);
        if matches!(self.tls, Tls::Off | Tls::Raw) {
            return Some(Box::new(stream));
        }
        let stream = tls::handshake(stream, &tls::any_client(), Some("a.example")).ok()?;
        Some(if self.tls == Tls::Inside { Box::new(stream) } else { Box::new(stream.sock) })
    }

    /// Gets a page as a visitor.
    fn visit(&self, target: SocketAddr) -> std::io::Result<()> {
        let stream = connect_from(VISITOR, target)?;
        // Use a long timeout: a debug build on a busy machine is slow to process an attack.
        stream.set_read_timeout(Some(6 * PATIENCE))?;
        let mut stream: Box<dyn Stream> = match self.tls {
            Tls::Off => Box::new(stream),
            _ => Box::new(tls::handshake(stream, &tls::any_client(), Some("a.example"))?),
        };
        assert_eq!(tls::get(&mut stream, "a.example", "/")?.1, "welcome");
        Ok(())
    }
}

/// Returns an HTTP/1 head without its last empty line.
fn head(line: &str, header: &str) -> String {
    format!("{line} HTTP/1.1\r\nhost: a.example\r\n{header}\r\n")
}

fn long_cookie() -> String {
    format!("cookie: {}", "x".repeat(31_000))
}

/// The HPACK code for the newest header of the dynamic table.
const NEWEST: u8 = 0x80 | 62;
/// The HPACK codes for `:method: GET` and `:scheme: http`.
const GET: u8 = 0x82;
const HTTP: u8 = 0x86;

/// Returns the start of an HTTP/2 connection with 100 requests. Each has a header of `length` bytes `copies` times, which
/// HPACK sends once.
fn repeated_header(head: &[u8], flags: u8, length: usize, copies: usize) -> Vec<u8> {
    let mut first = [head, &[0x40]].concat();
    put_text(&mut first, b"x-filler");
    put_text(&mut first, &vec![b'x'; length]);
    first.extend(vec![NEWEST; copies.saturating_sub(1)]);
    let later = [head, &vec![NEWEST; copies]].concat();
    let frame = |stream| Frame::new(HEADERS, END_HEADERS | flags, stream, if stream == 1 { &first } else { &later });
    [http2_start(65_535), (1..200).step_by(2).flat_map(|stream| frame(stream).bytes()).collect()].concat()
}

/// 100 uploads with long heads on each connection, whose bodies never come.
fn http2_bomb() -> Attack {
    Attack::new((120, 1000), repeated_header(&request("POST", "/", &[("content-length", "1000")]), 0, 2400, 1))
}

/// Returns the first `count` bytes of TLS records with a `ClientHello` that has `length` bytes.
fn unfinished_hello(length: u16, count: usize) -> Vec<u8> {
    let message = [&[1, 0][..], &length.to_be_bytes(), &vec![3; length.into()]].concat();
    let record = |part: &[u8]| [&[22, 3, 1][..], &(part.len() as u16).to_be_bytes(), part].concat();
    message.chunks(16_000).flat_map(record).take(count).collect()
}

#[test]
fn http2_bomb_is_bounded() {
    http2_bomb().run();
}

#[test]
fn http2_bomb_over_tls_is_bounded() {
    Attack { tls: Tls::Inside, connections: (120, 800), ..http2_bomb() }.run();
}

#[test]
fn http2_bomb_of_many_addresses_is_bounded() {
    Attack { source: Source::ManyAddresses, ..http2_bomb() }.run();
}

#[test]
fn http2_bomb_behind_a_proxy_is_bounded() {
    let bytes = [b"PROXY TCP6 2001:db8::1 2001:db8::2 1000 80\r\n", &http2_bomb().bytes[..]].concat();
    Attack { source: Source::Proxy, bytes, ..http2_bomb() }.run();
}

#[test]
fn http2_heads_that_wait_to_be_accepted_are_bounded() {
    let bytes = repeated_header(&request("GET", "/hang", &[]), END_STREAM, 3900, 8);
    Attack { port: |site| site.narrow, ..Attack::new((40, 300), bytes) }.run();
}

#[test]
fn http2_heads_that_wait_for_a_receipt_in_the_tunnel_are_bounded() {
    let bytes = repeated_header(&request("GET", "/hang", &[]), END_STREAM, 3900, 8);
    Attack { is_paced: true, ..Attack::new((24, 100), bytes) }.run_in_the_tunnel();
}

#[test]
fn unfinished_http2_header_blocks_are_bounded() {
    // 700 short headers, and no CONTINUATION frame.
    let block = [&request("GET", "/", &[])[..], &[0x40, 1, b'a', 1, b'b'], &[NEWEST; 700]].concat();
    Attack::new((700, 3000), [http2_start(0), Frame::new(HEADERS, 0, 1, block).bytes()].concat()).run();
}

#[test]
fn read_buffers_behind_the_hpack_table_are_bounded() {
    // Each request adds its path to the table, and brings a read buffer full of body. The balancer refuses it at once.
    let request = |stream: u32| {
        let mut head = block(&[(":method", "POST"), (":scheme", "http"), (":authority", "a.example")]);
        head.extend([0x44, 1, b'/']);
        head.extend(block(&[("expect", "nothing")]));
        [
            Frame::new(HEADERS, END_HEADERS, stream, head).bytes(),
            Frame::new(DATA, END_STREAM, stream, [0; 9000]).bytes(),
        ]
    };
    Attack::new((50, 400), [http2_start(65_535), (1..200).step_by(2).flat_map(request).flatten().collect()].concat())
        .run();
}

#[test]
fn http2_trailers_are_bounded() {
    let heads = repeated_header(&request("POST", "/hang", &[("content-type", "application/grpc")]), 0, 3900, 0);
    let trailers = on_each_stream(HEADERS, END_HEADERS | END_STREAM, &[NEWEST; 2]);
    Attack { port: |site| site.narrow, ..Attack::new((60, 400), [heads, trailers].concat()) }.run();
}

#[test]
fn http2_bodies_are_bounded() {
    let head = request("POST", "/hang", &[("content-type", "application/grpc"), ("content-length", "100000")]);
    let heads = on_each_stream(HEADERS, END_HEADERS, &head);
    let bytes = [http2_start(0), heads, on_each_stream(DATA, 0, &[0; 5000])].concat();
    Attack { port: |site| site.narrow, ..Attack::new((80, 500), bytes) }.run();
}

#[test]
fn tiny_http2_frames_are_bounded() {
    let head = Frame::new(HEADERS, END_HEADERS, 1, request("POST", "/", &[("content-length", "100000")]));
    let bytes = [http2_start(0), head.bytes(), Frame::new(DATA, 0, 1, [0]).bytes().repeat(1600)].concat();
    Attack::new((200, 1000), bytes).run();
}

#[test]
fn unread_http2_responses_are_bounded() {
    let head = request("GET", "/text", &[("accept-encoding", "zstd")]);
    let heads = (1..10).step_by(2).flat_map(|id| Frame::new(HEADERS, END_HEADERS | END_STREAM, id, &head).bytes());
    Attack::new((100, 600), [http2_start(1 << 20), heads.collect()].concat()).run();
}

/// Sends 100 requests on each HTTP/2 connection for a page that the balancer generates itself, with this status. The
/// client's window admits no body, and HPACK sends the headers once.
fn leave_pages_unread(host: &str, path: &str, status: u16) {
    let error_page = tempfile::NamedTempFile::new().unwrap();
    fs::write(&error_page, "x".repeat(60_000) + "{status} {message} {request-id}.").unwrap();
    let site =
        AttackedSite::start(false, &format!("workers = 2\nhold = '0s'\nerror-page = [{:?}]", error_page.path()), "");
    let (listen, _node) = site.add_pages();
    let header = if status == 417 { ("expect", "nothing") } else { ("accept", "text/html") };
    let (mut first, mut later) = (vec![GET, HTTP], vec![GET, HTTP]);
    for (age, (name, value)) in (0..3).rev().zip([(":authority", host), (":path", path), header]) {
        first.push(0x40);
        put_text(&mut first, name.as_bytes());
        put_text(&mut first, value.as_bytes());
        later.push(NEWEST + age);
    }
    let frame = |id| Frame::new(HEADERS, END_HEADERS | END_STREAM, id, if id == 1 { &first } else { &later }).bytes();
    let mut client = Client::new(connect_from(ATTACKER, listen).unwrap());
    client.send_bytes([frame(1), frame(3)].concat());
    assert!([client.response(1).status, client.response(3).status].contains(&status));
    let attack = Attack::new((200, 1500), [http2_start(0), (1..200).step_by(2).flat_map(frame).collect()].concat());
    withstand(&site, || attack.send(listen), || attack.visit(listen));
}

#[test]
fn unread_pages_for_an_unknown_host_are_bounded() {
    leave_pages_unread("unknown.example", "/", 404);
}

#[test]
fn unread_pages_for_refused_heads_are_bounded() {
    leave_pages_unread("a.example", "/", 417);
}

#[test]
fn unread_redirects_are_bounded() {
    leave_pages_unread("a.example", &format!("/moved/{}", "x".repeat(3000)), 301);
}

#[test]
fn unread_requests_for_a_password_are_bounded() {
    leave_pages_unread("a.example", "/private", 401);
}

#[test]
fn unread_refusals_of_a_rate_are_bounded() {
    leave_pages_unread("a.example", "/limited", 429);
}

#[test]
fn unread_custom_error_pages_are_bounded() {
    leave_pages_unread("a.example", "/down", 503);
}

#[test]
fn unfinished_http1_heads_are_bounded() {
    Attack::new((900, 7000), head("GET /", &long_cookie())).run();
}

#[test]
fn unfinished_http1_heads_of_many_addresses_are_bounded() {
    Attack { source: Source::ManyAddresses, ..Attack::new((900, 7000), head("GET /", &long_cookie())) }.run();
}

#[test]
fn queued_and_pipelined_requests_are_bounded() {
    let bytes = (head("GET /hang", &long_cookie()) + "\r\n").repeat(2);
    Attack { port: |site| site.narrow, ..Attack::new((700, 5000), bytes) }.run();
}

#[test]
fn paused_large_uploads_are_bounded() {
    let bytes = head("POST /", "content-length: 8000000") + "\r\n" + &"x".repeat(7_000_000);
    Attack::new((7, 40), bytes).run();
}

#[test]
fn paused_small_uploads_are_bounded() {
    let bytes = head("POST /", "transfer-encoding: chunked") + "\r\nffff\r\n" + &"x".repeat(60_000);
    Attack { source: Source::ManyAddresses, ..Attack::new((700, 4000), bytes) }.run();
}

#[test]
fn unread_compressed_responses_of_many_addresses_are_bounded() {
    let bytes = head("GET /text", "accept-encoding: gzip") + "\r\n";
    Attack { source: Source::ManyAddresses, ..Attack::new((200, 2000), bytes) }.run();
}

#[test]
fn unread_tls_responses_are_bounded() {
    Attack { tls: Tls::Inside, ..Attack::new((400, 2500), head("GET /download", "accept: */*") + "\r\n") }.run();
}

fn websocket() -> String {
    head("GET /socket", "connection: upgrade\r\nupgrade: websocket") + "\r\n"
}

#[test]
fn unread_websockets_are_bounded() {
    Attack { tls: Tls::Inside, ..Attack::new((400, 2500), websocket()) }.run();
}

#[test]
fn unread_websockets_in_the_tunnel_are_bounded() {
    Attack { is_paced: true, ..Attack::new((300, 3000), websocket()) }.run_in_the_tunnel();
}

#[test]
fn burst_of_unread_websockets_in_the_tunnel_is_bounded() {
    Attack { tls: Tls::Inside, ..Attack::new((300, 3000), websocket()) }.run_in_the_tunnel();
}

#[test]
#[ignore = "needs namespaces"]
fn uploads_that_stall_in_the_tunnel_are_bounded() {
    require::sandbox();
    // Limit the TCP buffers, or the kernel would take megabytes for each connection.
    fs::write("/proc/sys/net/ipv4/tcp_wmem", "4096 65536 65536").unwrap();
    fs::write("/proc/sys/net/ipv4/tcp_rmem", "4096 524288 524288").unwrap();
    let site = tunnelled_site(false);
    let (listen, _node) = site.add_streamed();
    let open = |_| {
        let mut stream = connect_from(ATTACKER, listen).unwrap();
        let head = head("POST /endless", "content-length: 1000000000") + "\r\nx";
        let _ = stream.write_all(head.as_bytes()).and_then(|()| stream.read(&mut [0]));
        stream.set_nonblocking(true).unwrap();
        stream
    };
    let attack = || {
        let (all, piece): (Vec<TcpStream>, _) = ((0..short_or_full(120, 1000)).map(open).collect(), vec![0; 400_000]);
        let send = || all.iter().filter_map(|mut stream| stream.write(&piece).ok()).sum::<usize>();
        poll_slowly(12 * PATIENCE, "all uploads stall", String::new, || (send() == 0).then_some(()));
        all
    };
    withstand(&site, attack, || Attack::new((0, 0), "").visit(site.web));
}

#[test]
fn unread_tcp_connections_are_bounded() {
    Attack { port: |site| site.tcp, ..Attack::new((900, 4000), head("GET /download", "accept: */*") + "\r\n") }.run();
}

#[test]
fn unfinished_tls_hellos_are_bounded() {
    Attack { tls: Tls::Raw, ..Attack::new((800, 3500), unfinished_hello(65_000, 60_000)) }.run();
}

#[test]
fn unfinished_tls_records_are_bounded() {
    let bytes = [&[23, 3, 3, 0x40, 0][..], &[0; 16_000]].concat();
    Attack { tls: Tls::AfterHandshake, ..Attack::new((500, 7000), bytes) }.run();
}

#[test]
fn unfinished_hellos_for_passthrough_are_bounded() {
    Attack { port: |site| site.by_name, ..Attack::new((2000, 8000), unfinished_hello(16_000, 15_900)) }.run();
}

#[test]
fn unfinished_proxy_headers_are_bounded() {
    let bytes = [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x0f\xf0"[..], &[0; 4000]].concat();
    // More connections would exceed 20,000 file descriptors, and those of a trusted proxy are not evicted to free
    // descriptors.
    Attack { source: Source::Proxy, ..Attack::new((2000, 6000), bytes) }.run();
}

/// 100 gRPC calls on each connection. Their uploads stall, and the client's window admits no response.
fn stalled_calls() -> Attack {
    let heads = on_each_stream(HEADERS, END_HEADERS, &request("POST", "/", &[("content-type", "application/grpc")]));
    Attack::new((12, 100), [http2_start(0), heads, on_each_stream(DATA, 0, &[0; 5000])].concat())
}

#[test]
fn stalled_h2c_uploads_are_bounded() {
    Attack { connections: (60, 500), ..stalled_calls() }.run_against_h2c(&h2c_origin(100, 0));
}

#[test]
fn unread_h2c_responses_are_bounded() {
    stalled_calls().run_against_h2c(&h2c_origin(100, 3));
}

#[test]
fn h2c_connections_of_many_addresses_are_bounded() {
    // Each call needs its own connection to the application.
    let bytes = head("POST /", "content-type: application/grpc\r\ncontent-length: 1000") + "\r\nx";
    let attack = Attack { source: Source::ManyAddresses, is_paced: true, ..Attack::new((900, 4000), bytes) };
    attack.run_against_h2c(&h2c_origin(1, 0));
}

/// Sends large datagrams, each from a new socket, until the balancer has seen more clients than it has room for.
fn flood(site: &AttackedSite, target: SocketAddr, source: Source) {
    let metric = |name| site.lb.metric(name).unwrap_or_default();
    let (datagram, mut numbers) = (vec![0; 30_000], 0..);
    until_within("the flows are at their limit", 6 * PATIENCE, || {
        for number in numbers.by_ref().take(500) {
            UdpSocket::bind((source.address(number), 0)).unwrap().send_to(&datagram, target).unwrap();
            // Pace the flood: the balancer's socket buffer holds only a few of these datagrams.
            thread::sleep(Duration::from_micros(50));
        }
        let clients = metric("scrimp_udp_flows_total") + metric(r#"scrimp_udp_dropped_total{reason="full"}"#);
        clients >= short_or_full(3000.0, 15_000.0)
    });
    let used = site.lb.json("/v1/status")["memory"]["used_bytes"].as_u64().unwrap();
    assert!((MIB..budget() / 4 + MIB).contains(&used), "flows count, up to a quarter of the budget: {used} bytes");
}

/// Queries a UDP application as a new visitor, and resends the datagram if it gets no reply.
fn visit_over_udp(target: SocketAddr) -> std::io::Result<()> {
    let (socket, mut answer) = (UdpSocket::bind((VISITOR, 0))?, [0; 7]);
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    until_within("a visitor is served", 6 * PATIENCE, || {
        socket.send_to(b"hello", target).and_then(|_| socket.recv(&mut answer)).is_ok()
    });
    assert_eq!(&answer, b"welcome");
    Ok(())
}

/// Floods a UDP application that never replies. The visitor uses another one, which shares the limit of flows.
fn run_udp_flood(source: Source) {
    let (site, silent) = (AttackedSite::start(false, "workers = 2", ""), UdpSocket::bind("127.0.0.1:0").unwrap());
    let (attacked, _node) = site.add("silent", silent.local_addr().unwrap().port(), "udp");
    let (visited, _other_node) = site.add("greeter", udp_origin(), "udp");
    withstand(&site, || flood(&site, attacked, source), || visit_over_udp(visited));
}

#[test]
fn unanswered_udp_flows_are_bounded() {
    run_udp_flood(Source::OneAddress);
}

#[test]
fn unanswered_udp_flows_of_many_addresses_are_bounded() {
    run_udp_flood(Source::ManyAddresses);
}
