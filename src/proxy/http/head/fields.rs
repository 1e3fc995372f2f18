//! Parses the headers that control framing and the connection, such as `Content-Length`, `Transfer-Encoding`,
//! `Connection` and `Upgrade`. This module does no I/O.

use crate::http::head::{Field, Length};
use crate::http::names;
use crate::http::names::{FieldKind, is_token_byte};

/// Maximum number of names in `Connection`. This bounds the CPU time of a request, because each name is compared with
/// each header.
const CONNECTION_TOKENS_MAX: usize = 64;

/// Values of the headers that control framing and the connection.
#[derive(Default)]
pub(super) struct MessageFields<'b> {
    pub(super) host: Option<&'b [u8]>,
    length: Option<u64>,
    is_chunked: bool,
    connection_tokens: usize,
    is_close: bool,
    is_keep_alive: bool,
    is_upgrade: bool,
    pub(super) has_connection_options: bool,
    upgrade: Option<&'b [u8]>,
    has_more_upgrades: bool,
    pub(super) expectation: Expectation,
}

/// The value of `Expect`. If a request has several expectations, the variant that is declared last wins.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Expectation {
    #[default]
    Nothing,
    /// The client waits for `100 Continue` before it sends the body.
    Continue,
    /// An unsupported expectation, to which the proxy must respond with status 417.
    Unknown,
}

impl Expectation {
    /// Parses the value of one `Expect` header, which is a list that may be empty (RFC 9110, 10.1.1).
    pub(crate) fn of(value: &[u8]) -> Self {
        let read =
            |token: &[u8]| if token.eq_ignore_ascii_case(b"100-continue") { Self::Continue } else { Self::Unknown };
        names::tokens(value).map(read).max().unwrap_or_default()
    }
}

impl<'b> MessageFields<'b> {
    /// Reads all headers. Returns an error if one of them is invalid or contradicts another one.
    pub(super) fn read(fields: &[Field<'b>]) -> Result<Self, &'static str> {
        let mut message = Self::default();
        for field in fields {
            message.add(field)?;
        }
        Ok(message)
    }

    fn add(&mut self, field: &Field<'b>) -> Result<(), &'static str> {
        let value = field.value;
        match names::field_kind(field.name) {
            FieldKind::Host if self.host.replace(value).is_some() => {
                return Err("the request has more than one Host header");
            }
            FieldKind::ContentLength => {
                let length = parse_decimal(value).ok_or("Content-Length is not a number")?;
                if self.length.replace(length).is_some() {
                    return Err("there is more than one Content-Length header");
                }
            }
            FieldKind::TransferEncoding => {
                if self.is_chunked || !value.eq_ignore_ascii_case(b"chunked") {
                    return Err("only the Transfer-Encoding `chunked` is supported");
                }
                self.is_chunked = true;
            }
            FieldKind::Connection => self.add_connection_tokens(value)?,
            FieldKind::Upgrade => self.has_more_upgrades |= self.upgrade.replace(value).is_some(),
            FieldKind::Expect => self.expectation = self.expectation.max(Expectation::of(value)),
            _ => {}
        }

        Ok(())
    }

    /// Records the names in the value of one `Connection` header. Fails if the message has too many.
    #[inline(always)]
    fn add_connection_tokens(&mut self, value: &[u8]) -> Result<(), &'static str> {
        for token in names::tokens(value) {
            self.connection_tokens += 1;
            if self.connection_tokens > CONNECTION_TOKENS_MAX {
                return Err("Connection lists too many headers");
            }

            if token.eq_ignore_ascii_case(b"close") {
                self.is_close = true;
            } else if token.eq_ignore_ascii_case(b"keep-alive") {
                self.is_keep_alive = true;
            } else if token.eq_ignore_ascii_case(b"upgrade") {
                self.is_upgrade = true;
            } else {
                self.has_connection_options = true;
            }
        }

        Ok(())
    }

    /// Returns the length of the body, or `default` if no header declares one.
    pub(super) fn length(&self, is_http11: bool, default: Length) -> Result<Length, &'static str> {
        match (self.length, self.is_chunked) {
            (Some(_), true) => Err("there are both Content-Length and Transfer-Encoding"),
            (None, true) if !is_http11 => Err("HTTP/1.0 has no Transfer-Encoding"),
            (None, true) => Ok(Length::Chunked),
            (Some(length), false) => Ok(Length::Known(length)),
            (None, false) => Ok(default),
        }
    }

    /// Whether the sender accepts another message on the connection. HTTP/1.0 needs `keep-alive` for that.
    pub(super) fn keeps_alive(&self, is_http11: bool) -> bool {
        !self.is_close && (is_http11 || self.is_keep_alive)
    }

    /// Returns the protocol to which a client wants to switch, usually WebSocket. `None` if it requests no upgrade, or
    /// one that the proxy must not forward.
    pub(super) fn requested_upgrade(&self) -> Option<&'b [u8]> {
        self.upgrade().filter(|protocol| self.is_upgrade && may_switch_to(protocol))
    }

    /// Returns the value of `Upgrade`, or `None` if there is not exactly one such header.
    pub(super) fn upgrade(&self) -> Option<&'b [u8]> {
        if self.has_more_upgrades { None } else { self.upgrade }
    }
}

/// Whether `protocol` is the name of a single protocol other than a version of HTTP or TLS. Those are rejected because
/// after a switch to `h2c`, for example, the client could send requests that the proxy does not check.
fn may_switch_to(protocol: &[u8]) -> bool {
    const FORBIDDEN_PREFIXES: [&[u8]; 4] = [b"h2", b"h3", b"http", b"tls"];
    let has_prefix =
        |prefix: &&[u8]| protocol.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix));

    !protocol.is_empty()
        && protocol.iter().all(|byte| is_token_byte(*byte) || *byte == b'/')
        && !FORBIDDEN_PREFIXES.iter().any(has_prefix)
}

/// Parses a number that consists only of digits, with leading zeros allowed. Returns `None` for anything else, and for
/// a number of more than 63 bits, which is the limit in many other servers.
pub(crate) fn parse_decimal(text: &[u8]) -> Option<u64> {
    if text.is_empty() {
        return None;
    }

    let mut number: i64 = 0;
    for byte in text {
        if !byte.is_ascii_digit() {
            return None;
        }
        number = number.checked_mul(10)?.checked_add(i64::from(byte - b'0'))?;
    }

    Some(number.unsigned_abs())
}
