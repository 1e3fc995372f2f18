//! Compresses responses of applications that ask for it (`compress = true`).
//!
//! Only text is compressed, and only if the backend has not compressed it and does not forbid that. Event streams are
//! not compressed. Nor are responses for a client address that has no memory left for an encoder, or those
//! of a site that wants more CPU time than its worker can give it.

use std::io::{self, Write};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use flate2::write::GzEncoder;

use crate::forward::downstream::Downstream;
use crate::forward::filter::{BodyFilter, Drain};
use crate::http::chunked::Output;
use crate::http::head::{Field, Length, ResponseHead};
use crate::http::names::tokens;
use crate::limit::memory::{Account, Charge};
use crate::limit::scheduler;

/// Minimum length of a response that is compressed. Shorter ones hardly shrink.
const BYTES_MIN: u64 = 1000;

/// Maximum number of bytes that are compressed at once, so that other connections need not wait long.
const PIECE_BYTES: usize = 16 * 1024;

/// The compression levels of gzip and zstd. Low levels give most of the gain for little CPU time.
const GZIP_LEVEL: u32 = 4;
const ZSTD_LEVEL: i32 = 1;

/// A zstd window of 128 KiB keeps the memory small, for the client too.
const ZSTD_WINDOW_LOG: u32 = 17;

/// The media types that are compressed, in addition to `text/*`. The nginx template has the same list.
const TYPES: [&str; 7] = [
    "application/javascript",
    "application/json",
    "application/ld+json",
    "application/manifest+json",
    "application/rss+xml",
    "application/xml",
    "image/svg+xml",
];

/// A content coding that this proxy can produce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coding {
    Gzip,
    Zstd,
}

/// The body filter that compresses a response.
pub(crate) struct Compression {
    /// The coding that the client accepts. It is reset to `None` when the response's head shows that it stays
    /// uncompressed.
    coding: Option<Coding>,
    /// Created only when the client has room for bytes, and `None` until then.
    encoder: Option<Encoder>,
    /// The encoder's share of the client's memory budget. It is reserved when the response head is sent, because after
    /// announcing a `Content-Encoding` the proxy must compress.
    charge: Charge,
}

impl Compression {
    /// Creates the filter for a client that accepts this coding, or none.
    pub(crate) fn new(accepted: Option<Coding>, account: &Rc<Account>) -> Self {
        Self { coding: accepted, encoder: None, charge: account.charge(0) }
    }

    /// Reserves an encoder's memory in the budget of the client's IP address. Returns `false` if this connection would
    /// then use more than remains for the other connections from that address.
    fn reserve(&self, coding: Coding) -> bool {
        let account = self.charge.account();
        let has_room = account.bytes() + coding.memory() <= account.spare();
        if has_room {
            self.charge.set(coding.memory());
        }
        has_room
    }

    /// Returns the encoder, and creates it at the first call. `None` if the response stays uncompressed.
    fn encoder(&mut self) -> io::Result<Option<&mut Encoder>> {
        if let (Some(coding), None) = (self.coding, &self.encoder) {
            self.encoder = Some(Encoder::new(coding)?);
        }
        Ok(self.encoder.as_mut())
    }
}

impl BodyFilter for Compression {
    fn begin_response(&mut self, next: &mut dyn Downstream, head: &ResponseHead<'_, '_>, length: Length) -> Output {
        if !is_compressible(head, length) {
            self.coding = None;
            return next.begin_response(head, length);
        }

        // `Vary` makes caches keep the compressed and the uncompressed response apart.
        let mut fields = head.fields.to_vec();
        fields.push(Field { name: "vary", value: b"accept-encoding" });

        self.coding = self.coding.filter(|coding| !scheduler::is_site_overloading() && self.reserve(*coding));
        let Some(coding) = self.coding else {
            return next.begin_response(&ResponseHead { fields: &fields, ..*head }, length);
        };

        fields.push(Field { name: "content-encoding", value: coding.name() });
        // Byte ranges and strong ETags refer to the uncompressed response. So disable ranges, and weaken the ETag.
        fields.retain(|field| !field.name.eq_ignore_ascii_case("accept-ranges"));
        let mut weak_tag = b"W/".to_vec();
        if let Some(tag) = fields.iter_mut().find(|field| field.name.eq_ignore_ascii_case("etag"))
            && !tag.value.starts_with(b"W/")
        {
            weak_tag.extend_from_slice(tag.value);
            tag.value = &weak_tag;
        }

        let length = Length::UntilClose;
        next.begin_response(&ResponseHead { fields: &fields, length, ..*head }, length);
        Output::Plain
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, next: &mut dyn Downstream, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_drain(cx, next, Drain::Ready))?;
        if self.coding.is_some() && self.encoder.is_none() {
            ready!(next.poll_room(cx))?;
        }

        let Some(encoder) = self.encoder()? else { return next.poll_send(cx, bytes) };
        let piece = bytes.get(..PIECE_BYTES).unwrap_or(bytes);
        encoder.writer.write_all(piece)?;
        encoder.is_flushed = false;

        // Do not wait for the client here: the next call sends the output that it does not accept now.
        let _ = self.poll_drain(cx, next, Drain::Ready)?;
        Poll::Ready(Ok(piece.len()))
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>, next: &mut dyn Downstream, how: Drain) -> Poll<io::Result<()>> {
        // At the end, create the encoder if it is still missing: even an empty body needs a valid compressed form.
        let encoder = if how == Drain::End { self.encoder()? } else { self.encoder.as_mut() };
        let Some(encoder) = encoder else { return Poll::Ready(Ok(())) };

        match how {
            Drain::Ready => {}
            Drain::Flush => encoder.flush()?,
            Drain::End => encoder.finish()?,
        }

        while let Some(bytes @ [_, ..]) = encoder.writer.output().get(encoder.sent..) {
            encoder.sent += ready!(next.poll_send(cx, bytes))?;
        }

        encoder.writer.output().clear();
        encoder.sent = 0;
        Poll::Ready(Ok(()))
    }

    fn may_be_bypassed(&self) -> bool {
        self.coding.is_none()
    }
}

/// Returns the best coding that a request accepts. `values` are those of its `Accept-Encoding` headers.
pub(crate) fn accepted_coding<'b>(values: impl IntoIterator<Item = &'b [u8]>) -> Option<Coding> {
    let mut gzip = false;
    let mut zstd = false;

    for coding in values.into_iter().flat_map(tokens) {
        let mut parts = coding.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let name = parts.next().unwrap_or_default();

        // A quality of 0 means that the client rejects the coding.
        let is_refused = parts.any(|part| {
            let quality = part.strip_prefix(b"q=").or_else(|| part.strip_prefix(b"Q="));
            quality.is_some_and(|quality| quality.iter().all(|byte| matches!(byte, b'0' | b'.')))
        });

        gzip |= name.eq_ignore_ascii_case(b"gzip") && !is_refused;
        zstd |= name.eq_ignore_ascii_case(b"zstd") && !is_refused;
    }

    if zstd { Some(Coding::Zstd) } else { gzip.then_some(Coding::Gzip) }
}

/// Whether a response may be compressed for clients that accept it.
fn is_compressible(head: &ResponseHead<'_, '_>, length: Length) -> bool {
    let values = |name: &'static str| {
        head.fields.iter().filter(move |field| field.name.eq_ignore_ascii_case(name)).map(|field| field.value)
    };

    let is_short = matches!(length, Length::None | Length::Known(..BYTES_MIN));
    let is_text = values("content-type").next().is_some_and(|value| {
        let end = value.iter().position(|byte| *byte == b';').unwrap_or(value.len());
        let kind = value.get(..end).unwrap_or_default().trim_ascii().to_ascii_lowercase();
        (kind.starts_with(b"text/") && kind != b"text/event-stream")
            || TYPES.iter().any(|other| other.as_bytes() == kind)
    });
    let forbids_transform =
        values("cache-control").flat_map(tokens).any(|word| word.eq_ignore_ascii_case(b"no-transform"));
    let is_encoded = values("content-encoding").next().is_some();

    matches!(head.status, 200 | 403 | 404) && is_text && !is_short && !forbids_transform && !is_encoded
}

/// Compresses one response.
struct Encoder {
    writer: Writer,
    /// Number of compressed bytes that the client has taken.
    sent: usize,
    /// Whether the output covers all input so far, so that the encoder holds nothing back.
    is_flushed: bool,
    is_finished: bool,
}

/// The compressors. Each appends to a vector.
enum Writer {
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
}

impl Coding {
    /// Returns the memory of an encoder with its buffers, in bytes.
    fn memory(self) -> usize {
        match self {
            Self::Gzip => 448 * 1024,
            Self::Zstd => 1024 * 1024,
        }
    }

    fn name(self) -> &'static [u8] {
        match self {
            Self::Gzip => b"gzip",
            Self::Zstd => b"zstd",
        }
    }
}

impl Encoder {
    fn new(coding: Coding) -> io::Result<Self> {
        let writer = match coding {
            Coding::Gzip => Writer::Gzip(GzEncoder::new(Vec::new(), flate2::Compression::new(GZIP_LEVEL))),
            Coding::Zstd => {
                let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), ZSTD_LEVEL)?;
                encoder.window_log(ZSTD_WINDOW_LOG)?;
                Writer::Zstd(encoder)
            }
        };
        Ok(Self { writer, sent: 0, is_flushed: true, is_finished: false })
    }

    /// Makes the encoder emit the output for all input so far.
    fn flush(&mut self) -> io::Result<()> {
        // Do not flush a finished encoder: it has nothing left, and `GzEncoder` would panic.
        if !self.is_flushed && !self.is_finished {
            self.writer.flush()?;
            self.is_flushed = true;
        }
        Ok(())
    }

    /// Finishes the compressed stream, unless it is already finished.
    fn finish(&mut self) -> io::Result<()> {
        if !self.is_finished {
            self.writer.finish()?;
            self.is_finished = true;
        }
        Ok(())
    }
}

impl Writer {
    fn output(&mut self) -> &mut Vec<u8> {
        match self {
            Self::Gzip(encoder) => encoder.get_mut(),
            Self::Zstd(encoder) => encoder.get_mut(),
        }
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Gzip(encoder) => encoder.write_all(bytes),
            Self::Zstd(encoder) => encoder.write_all(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Gzip(encoder) => encoder.flush(),
            Self::Zstd(encoder) => encoder.flush(),
        }
    }

    fn finish(&mut self) -> io::Result<()> {
        match self {
            Self::Gzip(encoder) => encoder.try_finish(),
            Self::Zstd(encoder) => encoder.do_finish(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::mem::MaybeUninit;

    use super::*;
    use crate::http::head::parse_response;

    #[test]
    fn finished_encoder_can_be_flushed() {
        for coding in [Coding::Gzip, Coding::Zstd] {
            let mut encoder = Encoder::new(coding).unwrap();
            encoder.writer.write_all(&[b'x'; 100_000]).unwrap();
            encoder.is_flushed = false;

            encoder.finish().unwrap();
            let length = encoder.writer.output().len();

            encoder.flush().unwrap();
            encoder.finish().unwrap();
            assert_eq!(encoder.writer.output().len(), length, "{coding:?}");
        }
    }

    #[test]
    fn best_accepted_coding_is_chosen() {
        let choose = |value: &str| accepted_coding([value.as_bytes()]);
        assert_eq!(choose("gzip, deflate, br, zstd"), Some(Coding::Zstd));
        assert_eq!(choose("deflate, GZIP;q=0.5"), Some(Coding::Gzip));
        assert_eq!(choose("gzip, zstd; q=0.0"), Some(Coding::Gzip));
        assert_eq!(choose("br, identity, gzip;q=0"), None);
        assert_eq!(accepted_coding([]), None);
    }

    #[test]
    fn only_plain_text_is_compressed() {
        let is_compressible = |status: u16, fields: &str| {
            let mut room = [const { MaybeUninit::uninit() }; 100];
            let text = format!("HTTP/1.1 {status} X\r\n{fields}\r\n\r\n");
            let head = parse_response(text.as_bytes(), &mut room).unwrap();
            is_compressible(&head, head.length)
        };
        let html = "Content-Type: Text/HTML; charset=utf-8";

        assert!(is_compressible(200, html) && is_compressible(404, "Content-Type: application/json"));
        assert!(is_compressible(200, &format!("{html}\r\nContent-Length: 1000\r\nCache-Control: private")));
        assert!(!is_compressible(206, html) && !is_compressible(200, "Content-Length: 5000"));
        for more in ["Content-Length: 999", "Content-Encoding: br", "Cache-Control: private, No-Transform"] {
            assert!(!is_compressible(200, &format!("{html}\r\n{more}")), "{more}");
        }
        for kind in ["text/event-stream", "image/png", "application/grpc", "application/octet-stream"] {
            assert!(!is_compressible(200, &format!("Content-Type: {kind}")), "{kind}");
        }
    }
}
