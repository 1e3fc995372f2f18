//! A strict HTTP/1.1 parser (RFC 9112): whatever the RFC does not allow is a flaw. It shares no code with scrimp's own
//! parser.

use std::io::{self, Read};
use std::net::TcpStream;

use crate::Message;

/// Maximum length of a line. No test sends a longer one.
const LINE_MAX: usize = 2 * 1024 * 1024;

/// Why no complete message could be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stop {
    /// The connection was closed between two messages.
    End,
    /// The connection was closed in the middle of a message.
    Incomplete,
    /// The connection was reset.
    Reset,
    /// The read timeout passed.
    Timeout,
    /// The message is invalid.
    Flaw(String),
}

pub type ReadResult<T> = Result<T, Stop>;

/// Reads messages from one direction of a connection.
pub struct Reader {
    stream: TcpStream,
    buffer: Vec<u8>,
    /// The offset of the first byte in `buffer` that is not parsed yet.
    at: usize,
    observer: Observer,
}

/// A callback that gets every byte that a [`Reader`] receives.
type Observer = Box<dyn FnMut(&[u8]) + Send>;

impl Reader {
    pub fn new(stream: &TcpStream) -> Self {
        Self::with_observer(stream, |_| {})
    }

    pub fn with_observer(stream: &TcpStream, observer: impl FnMut(&[u8]) + Send + 'static) -> Self {
        Self { stream: stream.try_clone().unwrap(), buffer: Vec::new(), at: 0, observer: Box::new(observer) }
    }

    /// Reads from the connection into the buffer, and returns the number of bytes. Returns 0 if the peer has closed the
    /// connection.
    fn fill(&mut self) -> ReadResult<usize> {
        let mut bytes = [0; 16 * 1024];
        let count = self.stream.read(&mut bytes).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Stop::Timeout,
            _ => Stop::Reset,
        })?;
        (self.observer)(&bytes[..count]);

        self.buffer.drain(..std::mem::take(&mut self.at));
        self.buffer.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    /// Returns whether there is a byte to parse, after reading more if needed. `false` if the peer has closed the
    /// connection.
    fn has_input(&mut self) -> ReadResult<bool> {
        Ok(self.at < self.buffer.len() || self.fill()? > 0)
    }

    fn byte(&mut self) -> ReadResult<u8> {
        if !self.has_input()? {
            return Err(Stop::Incomplete);
        }

        self.at += 1;
        Ok(self.buffer[self.at - 1])
    }

    /// Reads a line, which must end with CR LF, and returns it without them.
    fn line(&mut self) -> ReadResult<Vec<u8>> {
        let mut line = Vec::new();
        loop {
            match self.byte()? {
                b'\r' => match self.byte()? {
                    b'\n' => return Ok(line),
                    _ => return flaw("a bare carriage return", &line),
                },
                b'\n' => return flaw("a bare line feed", &line),
                byte => line.push(byte),
            }

            if line.len() > LINE_MAX {
                return flaw("an endless line", &line[..100]);
            }
        }
    }

    /// Reads headers or trailers up to and including the empty line, and appends their bytes to `raw`.
    fn fields(&mut self, raw: &mut Vec<u8>) -> ReadResult<Vec<(String, String)>> {
        let mut fields = Vec::new();
        loop {
            let line = self.line()?;
            raw.extend_from_slice(&line);
            raw.extend_from_slice(b"\r\n");
            if line.is_empty() {
                return Ok(fields);
            }

            let Some(colon) = line.iter().position(|byte| *byte == b':') else {
                return flaw("a field without colon", &line);
            };
            let name = latin1(&line[..colon]);
            let value = latin1(&line[colon + 1..]);

            let is_token = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
            if name.is_empty() || !name.chars().all(is_token) {
                return flaw("an invalid field name", &line);
            }
            if value.chars().any(is_forbidden_control) {
                return flaw("an invalid field value", &line);
            }

            fields.push((name.to_ascii_lowercase(), value.trim_matches([' ', '\t']).to_owned()));
        }
    }

    /// Reads the first line and the headers of a message. Returns them both parsed and as raw bytes.
    pub fn head(&mut self) -> ReadResult<(Message, Vec<u8>)> {
        if !self.has_input()? {
            return Err(Stop::End);
        }

        let line = self.line()?;
        let mut raw = [&line, &b"\r\n"[..]].concat();
        let fields = self.fields(&mut raw)?;
        Ok((Message { line: latin1(&line), fields, ..Message::default() }, raw))
    }

    /// Reads the body and the trailers of a message. `default` says which body it has if no header gives its length.
    pub fn body(&mut self, message: &mut Message, default: DefaultBody) -> ReadResult<()> {
        let values = |name: &str| -> Vec<String> {
            message.fields.iter().filter(|(field, _)| field == name).map(|(_, value)| value.clone()).collect()
        };
        let lengths = values("content-length");
        let codings = values("transfer-encoding");

        match (lengths.as_slice(), codings.as_slice()) {
            ([], [coding]) if coding.eq_ignore_ascii_case("chunked") => self.chunks(message),
            ([length], []) if !length.is_empty() && length.bytes().all(|byte| byte.is_ascii_digit()) => {
                let Ok(length) = length.parse::<u64>() else { return flaw("an invalid length", length.as_bytes()) };
                self.exactly(length, &mut message.body)
            }
            ([], []) if default == DefaultBody::Empty => Ok(()),
            ([], []) => self.until_end(&mut message.body),
            _ => flaw("an invalid length", format!("{lengths:?} {codings:?}").as_bytes()),
        }
    }

    fn chunks(&mut self, message: &mut Message) -> ReadResult<()> {
        loop {
            let line = self.line()?;
            let digits = line.split(|byte| *byte == b';').next().unwrap_or_default();
            let text =
                std::str::from_utf8(digits).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_hexdigit()));
            let Some(size) = text.and_then(|text| u64::from_str_radix(text, 16).ok()) else {
                return flaw("an invalid chunk size", &line);
            };

            if size == 0 {
                message.trailers = self.fields(&mut Vec::new())?;
                return Ok(());
            }

            self.exactly(size, &mut message.body)?;
            let end = self.line()?;
            if !end.is_empty() {
                return flaw("bytes after a chunk", &end);
            }
        }
    }

    fn exactly(&mut self, mut count: u64, into: &mut Vec<u8>) -> ReadResult<()> {
        while count > 0 {
            if !self.has_input()? {
                return Err(Stop::Incomplete);
            }

            let part = usize::try_from(count).unwrap_or(usize::MAX).min(self.buffer.len() - self.at);
            into.extend_from_slice(&self.buffer[self.at..self.at + part]);
            self.at += part;
            count -= part as u64;
        }
        Ok(())
    }

    /// Reads until the connection is closed. An error means that it was reset or that the read timeout passed.
    pub fn until_end(&mut self, into: &mut Vec<u8>) -> ReadResult<()> {
        loop {
            into.extend_from_slice(&self.buffer[self.at..]);
            self.at = self.buffer.len();
            if self.fill()? == 0 {
                return Ok(());
            }
        }
    }

    /// Reads until the connection is closed or reset, or the read timeout passes. Returns the bytes, and why reading
    /// stopped.
    pub fn rest(&mut self) -> (Vec<u8>, Stop) {
        let mut bytes = Vec::new();
        let stop = self.until_end(&mut bytes).err().unwrap_or(Stop::End);
        (bytes, stop)
    }

    /// Reads the response to a request with `method`. Returns the interim responses (1xx) before it, and the final one.
    pub fn response(&mut self, method: &str) -> ReadResult<(Vec<Message>, Message)> {
        let mut interim = Vec::new();
        loop {
            let (mut message, _) = self.head()?;
            let Some(status) = status(&message.line) else {
                return flaw("an invalid status line", message.line.as_bytes());
            };

            match status {
                101 => return Ok((interim, message)),
                100..=199 => {
                    let is_framed =
                        |(name, _): &(String, String)| name == "content-length" || name == "transfer-encoding";
                    if message.fields.iter().any(is_framed) {
                        return flaw("an interim response with a length", message.line.as_bytes());
                    }
                    interim.push(message);
                }
                _ if method == "HEAD" || status == 204 || status == 304 => return Ok((interim, message)),
                _ => {
                    match self.body(&mut message, DefaultBody::UntilClose) {
                        Err(Stop::Incomplete | Stop::Reset) => message.is_cut = true,
                        other => other?,
                    }
                    return Ok((interim, message));
                }
            }
        }
    }
}

/// The body of a message that has neither Content-Length nor Transfer-Encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultBody {
    /// The message has no body. This applies to requests.
    Empty,
    /// The body is all bytes until the connection is closed. This applies to responses.
    UntilClose,
}

/// Returns the status code of a status line, or `None` if the line is invalid.
fn status(line: &str) -> Option<u16> {
    let rest = line.strip_prefix("HTTP/1.1 ").or_else(|| line.strip_prefix("HTTP/1.0 "))?;
    let (digits, reason) = rest.split_at_checked(3)?;
    let is_valid = digits.bytes().all(|byte| byte.is_ascii_digit())
        && reason.starts_with(' ')
        && !reason.chars().any(is_forbidden_control);
    if !is_valid {
        return None;
    }

    digits.parse().ok().filter(|status| *status >= 100)
}

/// Returns whether `character` is forbidden in header values and reason phrases: any ASCII control except a tab.
fn is_forbidden_control(character: char) -> bool {
    character.is_ascii_control() && character != '\t'
}

fn flaw<T>(what: &str, bytes: &[u8]) -> ReadResult<T> {
    Err(Stop::Flaw(format!("{what}: {:?}", latin1(&bytes[..bytes.len().min(200)]))))
}

/// Decodes bytes as Latin-1, which unlike UTF-8 can represent every byte without loss.
pub fn latin1(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| char::from(*byte)).collect()
}
