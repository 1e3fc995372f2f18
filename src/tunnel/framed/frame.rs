//! The frames of a tunnel connection for HTTP/1.1.
//!
//! A frame is a header of 8 bytes and a payload. The header has the kind (1 byte), the length of the payload (3 bytes) and
//! an argument (4 bytes), in network byte order. Only `Data` has a payload so far. A later version may add kinds and
//! payloads, because a reader skips those that it does not know.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncBufRead;

const HEADER_BYTES: usize = 8;

/// Maximum length of the payload that this version sends. With a receipt and its own header, it fills 4 TLS records.
pub(super) const DATA_BYTES_MAX: usize = 64 * 1024 - 2 * HEADER_BYTES;

/// The header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Frame {
    /// Bytes of a request or a response.
    Data,
    /// From the balancer: the following data is a new request.
    Request {
        /// How many bytes the balancer has received for the previous request, modulo 2³². If the backend has sent more,
        /// the application has written beyond the end of its response.
        received: u32,
        /// Whether the balancer waits for the receipt. Otherwise it shares a packet with the response.
        awaits_receipt: bool,
    },
    /// From the balancer: close the connection to the application.
    Close,
    /// From the backend: at least one byte of the request was written to the application.
    Delivered,
    /// From the backend: no byte of the request was or will be written to the application.
    NotDelivered,
    /// From the backend: the application has closed its connection with a FIN.
    Closed,
    /// From the backend: the connection to the application has failed.
    Reset,
    /// A frame of a later version, or a payload that was skipped.
    Unknown,
}

impl Frame {
    /// Returns the header for a payload of `length` bytes, which must be at most [`DATA_BYTES_MAX`].
    pub(super) fn encode(self, length: usize) -> [u8; HEADER_BYTES] {
        let (kind, argument) = match self {
            Self::Data => (0, 0),
            Self::Request { received, awaits_receipt: false } => (1, received),
            Self::Request { received, awaits_receipt: true } => (2, received),
            Self::Close => (3, 0),
            Self::Delivered => (4, 0),
            Self::NotDelivered => (5, 0),
            Self::Closed => (6, 0),
            Self::Reset => (7, 0),
            Self::Unknown => (u8::MAX, 0),
        };

        let mut header = ((length as u64) << 32 | u64::from(argument)).to_be_bytes();
        header[0] = kind;
        header
    }

    /// Returns the frame and the length of its payload.
    fn decode(header: [u8; HEADER_BYTES]) -> (Self, usize) {
        let [kind, high, middle, low, argument @ ..] = header;
        let frame = match kind {
            0 => Self::Data,
            1 | 2 => Self::Request { received: u32::from_be_bytes(argument), awaits_receipt: kind == 2 },
            3 => Self::Close,
            4 => Self::Delivered,
            5 => Self::NotDelivered,
            6 => Self::Closed,
            7 => Self::Reset,
            _ => Self::Unknown,
        };

        (frame, u32::from_be_bytes([0, high, middle, low]) as usize)
    }
}

/// Splits a byte stream into frames. It buffers only a header, and leaves the payload in the stream's own buffer.
#[derive(Debug, Default)]
pub(super) struct Reader {
    header: [u8; HEADER_BYTES],
    /// How many bytes of the next header are in `header`.
    filled: usize,
    /// How many bytes of the current payload are unread.
    remaining: usize,
    is_data: bool,
}

impl Reader {
    /// Returns the next frame, or `None` at the end of the stream. Keeps returning [`Frame::Data`] until its whole payload
    /// was consumed. Each call does a bounded amount of work.
    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut (impl AsyncBufRead + Unpin),
    ) -> Poll<io::Result<Option<Frame>>> {
        if self.remaining > 0 && self.is_data {
            return Poll::Ready(Ok(Some(Frame::Data)));
        }
        if self.remaining > 0 {
            return self.poll_skip(cx, stream).map_ok(|()| Some(Frame::Unknown));
        }

        // A header may be split between TLS records.
        while self.filled < HEADER_BYTES {
            let bytes = ready!(Pin::new(&mut *stream).poll_fill_buf(cx))?;
            if bytes.is_empty() {
                return Poll::Ready(Ok(None));
            }

            let count = bytes.len().min(HEADER_BYTES - self.filled);
            self.header[self.filled..][..count].copy_from_slice(&bytes[..count]);
            self.filled += count;
            Pin::new(&mut *stream).consume(count);
        }

        let (frame, length) = Frame::decode(self.header);
        self.filled = 0;
        self.remaining = length;
        self.is_data = frame == Frame::Data;

        // Hide an empty `Data` frame, because a caller would take zero bytes for the end of a response.
        let is_empty_data = self.is_data && length == 0;
        Poll::Ready(Ok(Some(if is_empty_data { Frame::Unknown } else { frame })))
    }

    /// Returns the next bytes of the current payload, at least one. Fails if the stream ends first.
    pub(super) fn poll_payload<'a>(
        &self,
        cx: &mut Context<'_>,
        stream: &'a mut (impl AsyncBufRead + Unpin),
    ) -> Poll<io::Result<&'a [u8]>> {
        Poll::Ready(match ready!(Pin::new(stream).poll_fill_buf(cx))? {
            [] => Err(io::ErrorKind::UnexpectedEof.into()),
            bytes => Ok(&bytes[..bytes.len().min(self.remaining)]),
        })
    }

    /// Removes the first `count` bytes that [`Self::poll_payload`] has returned.
    pub(super) fn consume(&mut self, stream: &mut (impl AsyncBufRead + Unpin), count: usize) {
        self.remaining -= count;
        Pin::new(stream).consume(count);
    }

    /// Discards the next bytes of the current payload.
    pub(super) fn poll_skip(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut (impl AsyncBufRead + Unpin),
    ) -> Poll<io::Result<()>> {
        let count = ready!(self.poll_payload(cx, stream))?.len();
        self.consume(stream, count);
        Poll::Ready(Ok(()))
    }
}

/// Returns the known frames in `stream`, and the bytes of all `Data` frames.
#[cfg(any(test, feature = "testing"))]
fn read_all(mut stream: impl AsyncBufRead + Unpin) -> (Vec<Frame>, Vec<u8>) {
    let cx = &mut Context::from_waker(std::task::Waker::noop());
    let mut reader = Reader::default();
    let mut frames = Vec::new();
    let mut data = Vec::new();

    while let Poll::Ready(Ok(Some(frame))) = reader.poll_frame(cx, &mut stream) {
        match frame {
            Frame::Data => {
                let Poll::Ready(Ok(bytes)) = reader.poll_payload(cx, &mut stream) else { break };
                let count = bytes.len();
                data.extend_from_slice(bytes);
                reader.consume(&mut stream, count);
            }
            Frame::Unknown => {}
            known => frames.push(known),
        }
    }

    (frames, data)
}

/// For the fuzzer: reads any bytes as frames.
///
/// # Panics
/// If the result depends on how the bytes are split.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn check(bytes: &[u8]) {
    assert_eq!(read_all(bytes), read_all(tokio::io::BufReader::with_capacity(3, bytes)));
}

#[cfg(test)]
mod tests {
    use scrimp_model::testing::{Growth, check_format};

    use super::*;

    #[test]
    fn format_of_the_frames() {
        let frames = [
            Frame::Request { received: 0x0102_0304, awaits_receipt: false },
            Frame::Request { received: 0, awaits_receipt: true },
            Frame::Close,
            Frame::Delivered,
            Frame::NotDelivered,
            Frame::Closed,
            Frame::Reset,
        ];
        let mut bytes = frames.map(|frame| frame.encode(0)).concat();
        bytes.extend(Frame::Data.encode(5));
        bytes.extend(b"hello");

        check(&bytes);
        let read = check_format("tunnel-frames", Growth::Never, bytes, |bytes| Some(read_all(bytes)));
        assert_eq!(read, (frames.to_vec(), b"hello".to_vec()));
    }

    #[test]
    fn frames_and_payloads_of_a_later_version_are_skipped() {
        let bytes =
            [&Frame::Unknown.encode(3)[..], b"new", &Frame::Closed.encode(4), b"more", &Frame::Data.encode(2), b"ok"];

        check(&bytes.concat());
        assert_eq!(read_all(&bytes.concat()[..]), (vec![Frame::Closed], b"ok".to_vec()));
    }
}
