//! A raw HTTP/2 client: sends any frames, even invalid ones, and records what the server sends.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Length of a frame's header, in bytes.
const HEAD_LENGTH: usize = 9;

// Frame types.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const PRIORITY: u8 = 2;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PUSH_PROMISE: u8 = 5;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

// Frame flags.
pub const ACK: u8 = 1;
pub const END_STREAM: u8 = 1;
pub const END_HEADERS: u8 = 4;
pub const PADDED: u8 = 8;
pub const PRIORITIZED: u8 = 0x20;

// Error codes.
pub const NO_ERROR: u32 = 0;
pub const PROTOCOL_ERROR: u32 = 1;
pub const INTERNAL_ERROR: u32 = 2;
pub const FLOW_CONTROL_ERROR: u32 = 3;
pub const STREAM_CLOSED: u32 = 5;
pub const FRAME_SIZE_ERROR: u32 = 6;
pub const REFUSED_STREAM: u32 = 7;
pub const CANCEL: u32 = 8;
pub const COMPRESSION_ERROR: u32 = 9;
pub const ENHANCE_YOUR_CALM: u32 = 11;

/// An HTTP/2 frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

impl Frame {
    pub fn new(kind: u8, flags: u8, stream: u32, payload: impl AsRef<[u8]>) -> Self {
        Self { kind, flags, stream, payload: payload.as_ref().to_vec() }
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut bytes = head(self.payload.len(), self.kind, self.flags, self.stream);
        bytes.extend_from_slice(&self.payload);
        bytes
    }

    pub fn is(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Reads the 32-bit number at offset `at` of the payload.
    pub fn number(&self, at: usize) -> u32 {
        u32::from_be_bytes(self.payload[at..at + 4].try_into().unwrap())
    }
}

/// Returns the 9-byte header of a frame.
pub fn head(length: usize, kind: u8, flags: u8, stream: u32) -> Vec<u8> {
    let mut bytes = (length as u32).to_be_bytes()[1..].to_vec();
    bytes.extend_from_slice(&[kind, flags]);
    bytes.extend_from_slice(&stream.to_be_bytes());
    bytes
}

/// Encodes one setting of a SETTINGS frame.
pub fn setting(name: u16, value: u32) -> Vec<u8> {
    [&name.to_be_bytes()[..], &value.to_be_bytes()].concat()
}

/// Encodes headers as an HPACK block of never-indexed literals without Huffman coding, so that the values stay
/// readable.
pub fn block<N: AsRef<[u8]>, V: AsRef<[u8]>>(fields: &[(N, V)]) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0x10);
        put_text(&mut block, name.as_ref());
        put_text(&mut block, value.as_ref());
    }
    block
}

/// Appends an HPACK string: its length with a 7-bit prefix, then its bytes.
pub fn put_text(block: &mut Vec<u8>, text: &[u8]) {
    put_number(block, 0, 7, text.len());
    block.extend_from_slice(text);
}

/// Appends an HPACK integer (RFC 7541, 5.1) whose prefix is the low `bits` bits of `first`.
pub fn put_number(block: &mut Vec<u8>, first: u8, bits: u32, mut number: usize) {
    let prefix_max = (1 << bits) - 1;
    if number < prefix_max {
        block.push(first | number as u8);
        return;
    }

    block.push(first | prefix_max as u8);
    number -= prefix_max;
    while number >= 128 {
        block.push(number as u8 | 128);
        number >>= 7;
    }
    block.push(number as u8);
}

/// Encodes the header block of a request: the four pseudo-headers, followed by the headers in `more`.
pub fn request<'a>(method: &'a str, path: &'a str, more: &[(&'a str, &'a str)]) -> Vec<u8> {
    let mut fields = vec![(":method", method), (":scheme", "http"), (":authority", "a.example"), (":path", path)];
    fields.extend_from_slice(more);
    block(&fields)
}

/// The response on one stream, as far as it has arrived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Response {
    pub informational: Vec<u16>,
    pub status: u16,
    pub fields: Vec<(String, String)>,
    pub body: Vec<u8>,
    pub trailers: Vec<(String, String)>,
    /// END_STREAM has arrived.
    pub is_complete: bool,
    /// RST_STREAM has arrived, with this code.
    pub reset: Option<u32>,
}

impl Response {
    pub fn field(&self, name: &str) -> Option<&str> {
        find(&self.fields, name)
    }

    pub fn trailer(&self, name: &str) -> Option<&str> {
        find(&self.trailers, name)
    }

    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    pub fn is_over(&self) -> bool {
        self.is_complete || self.reset.is_some()
    }
}

/// Returns the value of the header `name`. Panics if it appears more than once.
fn find<'a>(fields: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let mut values = fields.iter().filter(|(other, _)| other == name).map(|(_, value)| value.as_str());
    let first = values.next();
    assert!(values.next().is_none(), "the field {name} appears twice");
    first
}

/// A header block whose END_HEADERS has not arrived yet.
struct PartialBlock {
    stream: u32,
    /// The flags of the HEADERS frame that began the block.
    flags: u8,
    bytes: Vec<u8>,
}

/// A connection and everything that the server has sent on it.
pub struct Client {
    pub stream: TcpStream,
    input: Vec<u8>,
    decoder: fluke_hpack::Decoder<'static>,
    partial: Option<PartialBlock>,
    /// The server's settings.
    pub settings: BTreeMap<u16, u32>,
    /// The responses so far, by stream.
    pub responses: BTreeMap<u32, Response>,
    /// Sum of the server's WINDOW_UPDATE frames, by stream. Stream 0 is the connection.
    pub window_updates: BTreeMap<u32, usize>,
    /// Received frames that no other field records, for example SETTINGS and the acknowledgements of PING.
    pub frames: Vec<Frame>,
    /// Received GOAWAY frames: the last stream and the error code.
    pub goaways: Vec<(u32, u32)>,
    /// The server has closed the connection.
    pub is_closed: bool,
    /// Whether the client responds to each DATA frame with WINDOW_UPDATE frames for the same number of bytes.
    pub sends_window_updates: bool,
}

impl Client {
    /// Creates a client that has sent nothing yet, not even the connection preface.
    pub fn without_preface(stream: TcpStream) -> Self {
        stream.set_nodelay(true).unwrap();
        Self {
            stream,
            input: Vec::new(),
            decoder: fluke_hpack::Decoder::new(),
            partial: None,
            settings: BTreeMap::new(),
            responses: BTreeMap::new(),
            window_updates: BTreeMap::new(),
            frames: Vec::new(),
            goaways: Vec::new(),
            is_closed: false,
            sends_window_updates: true,
        }
    }

    /// Creates a client, and exchanges the connection preface and the settings with the server.
    pub fn new(stream: TcpStream) -> Self {
        Self::with(stream, &[])
    }

    /// Like [`Client::new`], with these settings.
    pub fn with(stream: TcpStream, settings: &[(u16, u32)]) -> Self {
        let mut client = Self::without_preface(stream);
        let settings: Vec<u8> = settings.iter().flat_map(|(name, value)| setting(*name, *value)).collect();
        client.send_bytes([PREFACE, &Frame::new(SETTINGS, 0, 0, settings).bytes()].concat());

        client.until("the server's SETTINGS and its ACK of ours", |client| {
            let is_settings = |flags: u8| move |frame: &Frame| frame.kind == SETTINGS && frame.flags == flags;
            client.frames.iter().any(is_settings(0)) && client.frames.iter().any(is_settings(ACK))
        });

        client.send(SETTINGS, ACK, 0, []);
        client.frames.clear();
        client
    }

    /// Sends bytes as they are. Ignores errors: if the server has closed the connection, the next read shows it.
    pub fn send_bytes(&mut self, bytes: impl AsRef<[u8]>) {
        let _ = self.stream.write_all(bytes.as_ref());
    }

    pub fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: impl AsRef<[u8]>) {
        self.send_bytes(Frame::new(kind, flags, stream, payload).bytes());
    }

    pub fn get(&mut self, stream: u32, path: &str) {
        self.send(HEADERS, END_HEADERS | END_STREAM, stream, request("GET", path, &[]));
    }

    /// Sends the HEADERS frame of a POST request whose body follows in DATA frames.
    pub fn post(&mut self, stream: u32, path: &str, more: &[(&str, &str)]) {
        self.send(HEADERS, END_HEADERS, stream, request("POST", path, more));
    }

    pub fn data(&mut self, stream: u32, flags: u8, bytes: impl AsRef<[u8]>) {
        self.send(DATA, flags, stream, bytes);
    }

    pub fn reset(&mut self, stream: u32, code: u32) {
        self.send(RST_STREAM, 0, stream, code.to_be_bytes());
    }

    pub fn window(&mut self, stream: u32, more: u32) {
        self.send(WINDOW_UPDATE, 0, stream, more.to_be_bytes());
    }

    /// Waits until a stream has ended or was reset, and returns the response.
    pub fn response(&mut self, stream: u32) -> Response {
        self.until(&format!("a response on stream {stream}"), |client| {
            client.responses.get(&stream).is_some_and(Response::is_over)
        });
        self.responses.remove(&stream).unwrap()
    }

    /// Sends a GET request and waits for its response.
    pub fn ask(&mut self, stream: u32, path: &str) -> Response {
        self.get(stream, path);
        self.response(stream)
    }

    /// Sends a PING, and returns whether the server acknowledges it before it closes the connection.
    pub fn is_alive(&mut self) -> bool {
        let mark = *b"alive?!.";
        self.send(PING, 0, 0, mark);
        let is_pong = |frame: &Frame| frame.kind == PING && frame.flags == ACK && frame.payload == mark;
        self.until("the ACK of a PING, or the close", |client| client.is_closed || client.frames.iter().any(is_pong));

        let is_alive = self.frames.iter().any(is_pong);
        self.frames.retain(|frame| !is_pong(frame));
        is_alive
    }

    /// Reads until `condition` holds. Fails with the description `what` if the connection closes first, or if the
    /// timeout `SOON` passes.
    pub fn until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        let holds = self.until_within(super::SOON, condition);
        assert!(holds, "did not arrive: {what}; GOAWAY frames {:?}, other frames {:?}", self.goaways, self.frames);
    }

    /// Reads until `condition` holds, the connection closes or `limit` has passed. Returns whether the condition holds.
    pub fn until_within(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let start = Instant::now();
        while !condition(self) {
            let remaining = limit.saturating_sub(start.elapsed());
            if self.is_closed || remaining.is_zero() {
                return false;
            }
            self.read(remaining);
        }
        true
    }

    /// Waits up to `limit` for bytes and processes the frames that are complete. Does not wait if `limit` is 0.
    pub fn read(&mut self, limit: Duration) {
        // For a `limit` of 0, use a non-blocking read. A short timeout would still wait, because the kernel rounds
        // timeouts up to several milliseconds.
        self.stream.set_nonblocking(limit.is_zero()).unwrap();
        self.stream.set_read_timeout(Some(limit.max(Duration::from_millis(1)))).unwrap();

        let mut buffer = [0; 65536];
        let result = self.stream.read(&mut buffer);
        self.stream.set_nonblocking(false).unwrap();

        match result {
            Ok(0) => self.is_closed = true,
            Ok(count) => self.input.extend_from_slice(&buffer[..count]),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {}
            Err(_) => self.is_closed = true,
        }

        let mut at = 0;
        while let Some(frame) = next(&self.input[at..]) {
            at += HEAD_LENGTH + frame.payload.len();
            self.handle_frame(frame);
        }
        self.input.drain(..at);
    }

    fn handle_frame(&mut self, frame: Frame) {
        match frame.kind {
            HEADERS | CONTINUATION => self.handle_header_frame(&frame),
            DATA => {
                let count = frame.payload.len() as u32;
                let is_last = frame.is(END_STREAM);
                let response = self.responses.entry(frame.stream).or_default();
                assert!(!response.is_complete, "DATA after the end of stream {}", frame.stream);
                response.body.extend_from_slice(&frame.payload);
                response.is_complete |= is_last;

                if self.sends_window_updates && count > 0 {
                    self.window(0, count);
                    if !is_last {
                        self.window(frame.stream, count);
                    }
                }
            }
            RST_STREAM => {
                let code = frame.number(0);
                self.responses.entry(frame.stream).or_default().reset.get_or_insert(code);
            }
            SETTINGS if frame.flags == 0 => {
                for setting in frame.payload.chunks(6) {
                    let value = u32::from_be_bytes(setting[2..].try_into().unwrap());
                    self.settings.insert(u16::from_be_bytes([setting[0], setting[1]]), value);
                }
                self.frames.push(frame);
            }
            // Acknowledge each PING: a draining proxy waits for the ACK before it closes the connection.
            PING if frame.flags == 0 => self.send(PING, ACK, 0, &frame.payload),
            WINDOW_UPDATE => *self.window_updates.entry(frame.stream).or_default() += frame.number(0) as usize,
            GOAWAY => self.goaways.push((frame.number(0), frame.number(4))),
            _ => self.frames.push(frame),
        }
    }

    /// Collects a HEADERS or CONTINUATION frame. Once its header block is complete, adds that to the stream's response.
    fn handle_header_frame(&mut self, frame: &Frame) {
        let new_block = PartialBlock { stream: frame.stream, flags: frame.flags, bytes: Vec::new() };
        let PartialBlock { stream, flags, mut bytes } = self.partial.take().unwrap_or(new_block);
        assert_eq!((stream, frame.kind == CONTINUATION), (frame.stream, !bytes.is_empty()));
        assert!(frame.kind == CONTINUATION || !frame.is(PADDED | PRIORITIZED));

        bytes.extend_from_slice(&frame.payload);
        if !frame.is(END_HEADERS) {
            self.partial = Some(PartialBlock { stream, flags, bytes });
            return;
        }

        let text = |bytes: Vec<u8>| bytes.into_iter().map(char::from).collect::<String>();
        let fields = self.decoder.decode(&bytes).unwrap();
        let mut fields: Vec<(String, String)> = fields.into_iter().map(|(n, v)| (text(n), text(v))).collect();

        let response = self.responses.entry(stream).or_default();
        assert!(!response.is_complete, "HEADERS after the end of stream {stream}");
        if response.status == 0 {
            let (name, status) = fields.remove(0);
            assert_eq!(name, ":status");
            let status = status.parse().unwrap();
            if status < 200 {
                response.informational.push(status);
            } else {
                response.status = status;
                response.fields = fields;
            }
        } else {
            response.trailers = fields;
        }

        response.is_complete |= flags & END_STREAM != 0;
    }
}

/// Parses the first frame of `bytes`. `None` if it is incomplete.
pub fn next(bytes: &[u8]) -> Option<Frame> {
    let head = bytes.get(..HEAD_LENGTH)?;
    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
    let stream = u32::from_be_bytes(head[5..].try_into().unwrap()) & (u32::MAX >> 1);
    let payload = bytes.get(HEAD_LENGTH..HEAD_LENGTH + length)?;
    Some(Frame::new(head[3], head[4], stream, payload))
}
