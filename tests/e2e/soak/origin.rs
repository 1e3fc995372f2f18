//! The applications, and the requests that they understand.

use std::io::{self, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use support::{Origin, Wire, free_port};

/// The size of a WebSocket message, in bytes. Its length fits into the second byte of the frame.
pub(super) const MESSAGE_BYTES: u8 = 100;
/// The first byte of a WebSocket frame with a whole binary message.
pub(super) const BINARY: u8 = 0x82;
/// The first byte of a WebSocket close frame.
pub(super) const CLOSE: u8 = 0x88;

/// The path of an empty response that takes [`SLOW_TIME`].
pub(super) const SLOW_PATH: &str = "/slow";
const SLOW_TIME: Duration = Duration::from_secs(1);

/// Each body is a part of these bytes.
static CONTENT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut content = vec![0; 5_000_000];
    fastrand::Rng::with_seed(0).fill(&mut content);
    content
});

/// A download or an upload of a part of [`CONTENT`]. The path says which part, so that each side can check each byte.
#[derive(Clone, Copy)]
pub(super) struct Transfer {
    start: usize,
    length: usize,
    is_upload: bool,
}

impl Transfer {
    pub(super) fn download(random: &mut fastrand::Rng, length: usize) -> Self {
        Self { start: random.usize(..CONTENT.len() - length), length, is_upload: false }
    }

    pub(super) fn upload(random: &mut fastrand::Rng, length: usize) -> Self {
        Self { is_upload: true, ..Self::download(random, length) }
    }

    fn parse(line: &str) -> Option<Self> {
        let (start, length) = line.split(' ').nth(1)?.strip_prefix('/')?.split_once('/')?;
        Some(Self { start: start.parse().ok()?, length: length.parse().ok()?, is_upload: line.starts_with("POST") })
    }

    pub(super) fn method(self) -> &'static str {
        if self.is_upload { "POST" } else { "GET" }
    }

    pub(super) fn path(self) -> String {
        format!("/{}/{}", self.start, self.length)
    }

    pub(super) fn part(self) -> &'static [u8] {
        &CONTENT[self.start..][..self.length]
    }

    pub(super) fn request_body(self) -> &'static [u8] {
        if self.is_upload { self.part() } else { &[] }
    }

    pub(super) fn response_body(self) -> &'static [u8] {
        if self.is_upload { &self.part()[..16] } else { self.part() }
    }
}

/// Starts the application that serves each [`Transfer`], and echoes the messages of WebSockets.
pub(super) fn web() -> Origin {
    Origin::start(|stream| drop(serve(stream)))
}

fn serve(stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut wire = Wire::new(stream);
    while let Some(request) = wire.request() {
        if request.field("upgrade").is_some() {
            return echo_messages(wire);
        }
        if request.line.contains(SLOW_PATH) {
            thread::sleep(SLOW_TIME);
        }

        let (status, body) = match Transfer::parse(&request.line) {
            Some(transfer) if request.body == transfer.request_body() => ("200 OK", transfer.response_body()),
            Some(_) => ("400 The body has changed", &[][..]),
            // A health check, or a slow request.
            None => ("200 OK", &[][..]),
        };
        wire.stream.write_all(format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n", body.len()).as_bytes())?;
        wire.stream.write_all(body)?;
    }
    Ok(())
}

/// Serves a WebSocket whose client masks its frames with zeros.
fn echo_messages(mut wire: Wire) -> io::Result<()> {
    wire.stream.write_all(
        b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
          sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n",
    )?;
    let mut kind = [0];
    while wire.read_some(&mut kind)? == 1 {
        let length = wire.read_exactly(5)[0] & 0x7f;
        let payload = wire.read_exactly(length.into());
        wire.stream.write_all(&[&[kind[0], length][..], &payload].concat())?;
        if kind == [CLOSE] {
            break;
        }
    }
    Ok(())
}

/// The application that echoes datagrams. It stops on drop.
pub(super) struct UdpEcho {
    pub(super) port: u16,
}

impl UdpEcho {
    pub(super) fn start() -> Self {
        let port = free_port();
        let socket = UdpSocket::bind(("127.0.0.1", port)).unwrap();
        thread::spawn(move || {
            let mut datagram = [0; 1500];
            while let Ok((length, client)) = socket.recv_from(&mut datagram)
                && datagram[..length] != *b"end"
            {
                let _ = socket.send_to(&datagram[..length], client);
            }
        });
        Self { port }
    }
}

impl Drop for UdpEcho {
    fn drop(&mut self) {
        let _ = UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.send_to(b"end", ("127.0.0.1", self.port)));
    }
}
