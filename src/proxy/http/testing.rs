//! Entry points for tests and the fuzzer, which parse messages without a connection.

use std::mem::MaybeUninit;

use crate::http::chunked::{Decoder, Output};
use crate::http::head::{FIELDS_INLINE, Length, Scan, parse_request};
use crate::http::page::Page;
use crate::http::request_id::RequestId;
use crate::http::write::{ClientInfo, write_request};
use crate::settings::Limits;

/// How the body that follows a head is framed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Body {
    /// No body.
    None,
    /// A body of this many bytes.
    Known(u64),
    /// A chunked body.
    Chunked,
    /// A body that ends with the connection.
    UntilClose,
}

impl From<Length> for Body {
    fn from(length: Length) -> Self {
        match length {
            Length::None => Self::None,
            Length::Known(length) => Self::Known(length),
            Length::Chunked => Self::Chunked,
            Length::UntilClose => Self::UntilClose,
        }
    }
}

/// A request that the HTTP parser has accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Length of the head, without empty lines before it.
    pub head_bytes: usize,
    /// How its body is framed.
    pub body: Body,
    /// Whether another request may follow on the connection.
    pub keeps_alive: bool,
    /// The head that a backend gets.
    pub forwarded: Vec<u8>,
}

/// A response that the HTTP parser has accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// Length of the head.
    pub head_bytes: usize,
    /// The status code.
    pub status: u16,
    /// How its body is framed, according to the header fields.
    pub body: Body,
    /// Whether the connection can be used for another request.
    pub keeps_alive: bool,
}

/// Parses the first request in `bytes` as a client's connection does. Returns `None` if its head is not complete.
///
/// # Errors
/// Returns the status code with which the request is rejected.
pub fn check_request(bytes: &[u8], limits: &Limits) -> Result<Option<Request>, u16> {
    let bytes = bytes.strip_prefix(b"\r\n").unwrap_or(bytes);
    let mut scan = Scan::default();
    let Some(end) = scan.find_request(bytes, limits).map_err(Page::status)? else {
        return Ok(None);
    };

    let mut room = vec![MaybeUninit::uninit(); limits.header_fields.max(FIELDS_INLINE)];
    let head = parse_request(&bytes[..end], &mut room, limits, false).map_err(Page::status)?;

    let mut forwarded = Vec::new();
    let client = ClientInfo { peer: "192.0.2.1", address: [192, 0, 2, 1].into(), is_trusted: false, is_tls: false };
    let written = write_request(&head, &client, &mut RequestId::Given("1f".into()), &mut forwarded);
    forwarded.drain(..written.start);

    Ok(Some(Request { head_bytes: end, body: head.length.into(), keeps_alive: head.keeps_alive, forwarded }))
}

/// Parses the first response in `bytes` as a backend's connection does. Returns `None` if its head is not complete.
///
/// # Errors
/// Returns the reason why the response is rejected.
pub fn check_response(bytes: &[u8]) -> Result<Option<Response>, &'static str> {
    let mut scan = Scan::default();
    let Some(end) = scan.find_response(bytes)? else {
        return Ok(None);
    };

    scan.read_response(&bytes[..end], |head| {
        Some(Response { head_bytes: end, status: head.status, body: head.length.into(), keeps_alive: head.keeps_alive })
    })
}

/// A decoded chunked body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dechunked {
    /// The decoded body. It is encoded in chunks again if `dechunk` was called with `is_framed`.
    pub bytes: Vec<u8>,
    /// The trailers as HTTP/1 header lines, if the body was decoded without chunk framing.
    pub trailers: Vec<u8>,
    /// Number of input bytes that were processed.
    pub consumed: usize,
    /// Whether the body has ended.
    pub is_done: bool,
}

/// Decodes a chunked body that arrives in pieces.
///
/// # Errors
/// Returns the reason why the body is rejected.
pub fn dechunk(pieces: &[&[u8]], is_framed: bool) -> Result<Dechunked, &'static str> {
    let mut decoder = Decoder::new(if is_framed { Output::Framed } else { Output::Plain });
    let mut waiting = Vec::new();
    let mut bytes = Vec::new();
    let mut consumed = 0;

    for piece in pieces {
        waiting.extend_from_slice(piece);
        let step = decoder.step(&mut waiting)?;
        bytes.extend_from_slice(&waiting[..step.produced]);
        waiting.drain(..step.consumed);
        consumed += step.consumed;
    }

    Ok(Dechunked { bytes, trailers: decoder.trailers().to_vec(), consumed, is_done: decoder.is_done() })
}
