//! HTTP/1.1 on a plain socket, for clients and origins: sends any bytes, and parses messages leniently. For strict
//! parsing, see `Reader`.

use std::io::{self, Read, Write};
use std::net::TcpStream;

use crate::oracle;

/// A request or a response.
#[derive(Debug, Clone, Default)]
pub struct Message {
    pub line: String,
    pub fields: Vec<(String, String)>,
    pub body: Vec<u8>,
    pub trailers: Vec<(String, String)>,
    /// Whether the connection was closed before the body was complete.
    pub is_cut: bool,
}

impl Message {
    /// Returns the value of a header, or `None` if it is missing. Fails if the header appears more than once.
    pub fn field(&self, name: &str) -> Option<&str> {
        let mut found = self.fields.iter().filter(|(field, _)| field.eq_ignore_ascii_case(name));
        let value = found.next().map(|(_, value)| value.as_str());
        assert!(found.next().is_none(), "the field {name} appears more than once: {self:?}");
        value
    }

    pub fn status(&self) -> u16 {
        self.line.split(' ').nth(1).unwrap().parse().unwrap()
    }

    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }
}

/// One side of an HTTP/1.1 connection.
pub struct Wire {
    pub stream: TcpStream,
    reader: io::BufReader<TcpStream>,
    /// The bytes of the current message's head.
    raw: Vec<u8>,
}

impl Wire {
    pub fn new(stream: TcpStream) -> Self {
        let reader = io::BufReader::new(stream.try_clone().unwrap());
        Self { stream, reader, raw: Vec::new() }
    }

    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).unwrap();
    }

    fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        match io::BufRead::read_line(&mut self.reader, &mut line) {
            Ok(count) if count > 0 => {
                self.raw.extend_from_slice(line.as_bytes());
                Some(line.trim_end_matches(['\r', '\n']).to_owned())
            }
            _ => None,
        }
    }

    fn fields(&mut self) -> Option<Vec<(String, String)>> {
        let mut fields = Vec::new();
        loop {
            let line = self.line()?;
            if line.is_empty() {
                return Some(fields);
            }

            let (name, value) = line.split_once(':').unwrap();
            fields.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
    }

    /// Reads the first line and the headers of a message. Returns `None` if the connection is closed first.
    pub fn head(&mut self) -> Option<Message> {
        self.raw.clear();
        let line = self.line()?;
        let message = Message { line, fields: self.fields()?, ..Message::default() };
        oracle::check(&self.raw);
        Some(message)
    }

    /// Returns the bytes of the head that [`Wire::head`] has read last.
    pub fn raw_head(&self) -> &[u8] {
        &self.raw
    }

    /// Reads a request with its body. Returns `None` if the connection is closed before the head is complete.
    pub fn request(&mut self) -> Option<Message> {
        let mut message = self.head()?;
        if message.field("transfer-encoding").is_some() || message.field("content-length").is_some() {
            self.body(&mut message);
        }
        Some(message)
    }

    /// Reads a response with its body.
    pub fn response(&mut self) -> Message {
        let mut message = self.head().expect("a response");
        if !matches!(message.status(), 100..=199 | 204 | 304) {
            self.body(&mut message);
        }
        message
    }

    /// Reads the body of `message`. Its headers say how long the body is. Without such headers, the body extends until
    /// the connection is closed.
    pub fn body(&mut self, message: &mut Message) {
        if message.field("transfer-encoding").is_some() {
            self.chunks(message);
        } else if let Some(length) = message.field("content-length").map(|length| length.parse().unwrap()) {
            message.is_cut = !self.exactly(length, &mut message.body);
        } else {
            message.is_cut = self.reader.read_to_end(&mut message.body).is_err();
        }
    }

    /// Reads a chunked body and its trailers into `message`.
    fn chunks(&mut self, message: &mut Message) {
        loop {
            let Some(size) = self.line().and_then(|line| usize::from_str_radix(&line, 16).ok()) else {
                message.is_cut = true;
                return;
            };
            if size == 0 {
                message.trailers = self.fields().unwrap_or_default();
                return;
            }

            message.is_cut = !self.exactly(size, &mut message.body) || self.line().is_none();
            if message.is_cut {
                return;
            }
        }
    }

    /// Appends `count` bytes from the connection to `into`. Returns `false` if the connection is closed first.
    fn exactly(&mut self, count: usize, into: &mut Vec<u8>) -> bool {
        let before = into.len();
        let read = (&mut self.reader).take(count as u64).read_to_end(into);
        read.is_ok() && into.len() - before == count
    }

    /// Reads until the connection is closed. An error means that it was reset.
    pub fn rest(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.reader.read_to_end(&mut bytes).map(|_| bytes)
    }

    pub fn read_some(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.reader.read(into)
    }

    pub fn read_exactly(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        assert!(self.exactly(count, &mut bytes), "the connection ended before {count} bytes had arrived");
        bytes
    }

    /// Returns whether bytes have arrived on the socket that were not read yet.
    pub fn is_readable(&self) -> bool {
        self.stream.set_nonblocking(true).unwrap();
        let is_readable = self.stream.peek(&mut [0]).is_ok();
        self.stream.set_nonblocking(false).unwrap();
        is_readable
    }
}

/// Returns a response with status 200 and this body.
pub fn ok(text: &str) -> Vec<u8> {
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}", text.len()).into_bytes()
}
