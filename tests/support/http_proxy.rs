//! A proxy with one HTTP application for any host, and an HTTP/1.1 client that sends raw bytes to it.

use std::io::Write;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::app::{App, AppState};
use scrimp_model::name::Port;
use scrimp_proxy::{Config, TemporaryFiles, Timeouts};

use crate::reader::{DefaultBody, ReadResult, Reader, Stop};
use crate::{Message, Node, SOON, TestProxy, Wire, frames, http_app};

pub const GET: &str = "GET / HTTP/1.1\r\nHost: a.example\r\n\r\n";
pub const POST: &str = "POST / HTTP/1.1\r\nHost: a.example\r\nContent-Length: 5\r\n\r\nhello";

/// An upper bound for the bytes that the connections client-proxy and proxy-backend can buffer while nothing is read.
/// The kernel's send and receive buffers hold up to 4 and 32 MiB per connection on usual machines, and the proxy's own
/// buffers are small.
pub const HELD_BYTES_MAX: usize = 80 << 20;

/// A timeout that never expires in a test, because it is far longer than any test waits.
pub const NEVER: Duration = Duration::from_secs(600);

/// Sets all timeouts to [`NEVER`]. A test that then shortens one knows which timeout has closed a connection.
pub fn without_timeouts(config: &mut Config) {
    config.timeouts = Timeouts {
        connect: NEVER,
        first_byte: NEVER,
        header: NEVER,
        body_progress: NEVER,
        idle: NEVER,
        response: NEVER,
        response_pause: NEVER,
        tcp_idle: NEVER,
        udp_idle: NEVER,
    };
}

/// Disables temporary files. The proxy then forwards responses at the speed of the client, and rejects request bodies
/// above 64 KiB.
pub fn without_files(config: &mut Config) {
    config.temporary_files = Arc::new(TemporaryFiles { size_max: 0, ..TemporaryFiles::default() });
}

/// A [`TestProxy`] that serves one application at `port`.
pub struct HttpProxy {
    pub proxy: TestProxy,
    pub port: Port,
}

/// All responses on one connection.
#[derive(Debug)]
pub struct Outcome {
    pub responses: Vec<Message>,
    /// Why no further response came.
    pub end: Stop,
}

impl Outcome {
    pub fn statuses(&self) -> Vec<u16> {
        self.responses.iter().map(Message::status).collect()
    }

    pub fn is_closed(&self) -> bool {
        matches!(self.end, Stop::End | Stop::Reset)
    }
}

impl HttpProxy {
    pub fn new(backends: &[SocketAddr]) -> Self {
        Self::with(backends, |_| {})
    }

    /// Starts a proxy with one worker, so that all clients share one pool of backend connections. `change` adjusts the
    /// proxy's other settings.
    pub fn with(backends: &[SocketAddr], change: impl FnOnce(&mut Config)) -> Self {
        let proxy = TestProxy::with(|config| {
            config.workers = 1;
            change(config);
        });
        Self::on(proxy, backends)
    }

    /// Replaces the application with one whose request bodies are streamed to the backend: `buffer-requests = false`.
    pub fn streaming(self, backends: &[SocketAddr]) -> Self {
        self.with_app(backends, |app, _| app.settings_mut().buffer_requests = Some(false))
    }

    /// Replaces the application with one that `change` has adjusted. It gets a new port, so that no client
    /// reaches the old application by accident.
    pub fn with_app(mut self, backends: &[SocketAddr], change: impl Fn(&mut App, &mut AppState)) -> Self {
        self.port = self.free_port();
        let mut nodes = self.nodes(backends);
        for (app, state) in nodes.iter_mut().flat_map(|node| &mut node.apps) {
            change(app, state);
        }

        self.publish(&nodes);
        self.until_bound(self.port);
        self
    }

    /// Makes `proxy` serve one application with these `backends` at a free port, and waits until that port is open.
    pub fn on(proxy: TestProxy, backends: &[SocketAddr]) -> Self {
        let port = proxy.free_port();
        let proxy = Self { proxy, port };

        proxy.publish(&proxy.nodes(backends));
        proxy.until_bound(port);
        proxy
    }

    /// Returns one `Node` for each address in `backends`, which offers the application `web` at that address.
    pub fn nodes(&self, backends: &[SocketAddr]) -> Vec<Node> {
        let app = |backend: &SocketAddr| http_app("web", self.port, *backend, &[], "/");
        (1..).zip(backends).map(|(id, backend)| Node::new(id, vec![app(backend)])).collect()
    }

    /// Opens a connection for HTTP/1.1.
    pub fn client(&self) -> Client {
        Client::new(self.connect(self.port))
    }

    /// Opens a connection for HTTP/2 and exchanges the settings.
    pub fn http2_client(&self) -> frames::Client {
        frames::Client::new(self.connect(self.port))
    }

    /// Opens a connection for a test that reads bytes and parts of messages itself.
    pub fn wire(&self) -> Wire {
        Wire::new(self.connect(self.port))
    }

    /// Sends a request on a new connection, and returns the response. Fails if an interim (1xx) response comes first.
    pub fn ask(&self, request: impl AsRef<[u8]>) -> Message {
        let mut client = self.client();
        client.send(&request);

        let method = String::from_utf8_lossy(request.as_ref().split(|byte| *byte == b' ').next().unwrap()).into_owned();
        let (interim, response) = client.reader.response(&method).expect("a response");
        assert!(interim.is_empty(), "interim responses: {interim:?}");
        response
    }

    pub fn get(&self, path: &str) -> Message {
        self.get_from("a.example", path)
    }

    pub fn get_from(&self, host: &str, path: &str) -> Message {
        self.ask(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n"))
    }
}

impl Deref for HttpProxy {
    type Target = TestProxy;

    fn deref(&self) -> &TestProxy {
        &self.proxy
    }
}

impl DerefMut for HttpProxy {
    fn deref_mut(&mut self) -> &mut TestProxy {
        &mut self.proxy
    }
}

/// A client that sends raw bytes and parses responses strictly.
pub struct Client {
    pub stream: TcpStream,
    pub reader: Reader,
}

impl Client {
    pub fn new(stream: TcpStream) -> Self {
        stream.set_nodelay(true).unwrap();
        let reader = Reader::new(&stream);
        Self { stream, reader }
    }

    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).unwrap();
    }

    /// Sends bytes; returns `false` if the proxy has stopped reading.
    pub fn try_send(&mut self, bytes: impl AsRef<[u8]>) -> bool {
        self.stream.write_all(bytes.as_ref()).is_ok()
    }

    /// Shuts down the sending half of the connection. The client can still read.
    pub fn close_write(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Write);
    }

    /// Reads the final response; skips interim ones.
    pub fn response(&mut self, method: &str) -> Message {
        self.reader.response(method).expect("a response").1
    }

    /// Reads the body of a response whose head was read before.
    pub fn body(&mut self, message: &mut Message) -> ReadResult<()> {
        self.reader.body(message, DefaultBody::UntilClose)
    }

    /// Reads responses until the connection closes, or nothing arrives within `limit`. `method` is that of the first
    /// request, which determines whether the first response has a body.
    pub fn outcome(&mut self, method: &str, limit: Duration) -> Outcome {
        self.stream.set_read_timeout(Some(limit)).unwrap();

        let mut responses = Vec::new();
        let end = loop {
            match self.reader.response(if responses.is_empty() { method } else { "" }) {
                Ok((_, response)) => responses.push(response),
                Err(end) => break end,
            }
        };

        self.stream.set_read_timeout(Some(SOON)).unwrap();
        Outcome { responses, end }
    }
}
