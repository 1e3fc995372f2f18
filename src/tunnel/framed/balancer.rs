//! The balancer's end of a framed tunnel connection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncWrite as _, ReadBuf};

use super::frame::{DATA_BYTES_MAX, Frame, Reader};
use super::states::{BalancerEnd, Stage};
use crate::socket::{Connection, remove_buffer_limit};
use crate::wire::malformed;

/// Maximum number of frames and TLS records that one read handles. A backend could otherwise occupy a worker with frames that
/// have no data.
const STEPS_MAX: usize = 64;

/// Maximum size of a request that surely fits into the backend's local socket, even if the application reads none of it.
const BUFFERED_BYTES_MAX: usize = 64 * 1024;

/// Sends HTTP/1.1 requests over a connection from [`Tunnels::open_framed`](crate::Tunnels::open_framed), one after another.
///
/// From [`Self::begin`] to [`Self::finish`], reads and writes behave like those of a TCP connection to the application.
#[derive(Debug)]
pub struct Framing {
    end: BalancerEnd,
    reader: Reader,
    /// The frame that begins the current request. It shares a TLS record with the first bytes.
    unsent: Option<Frame>,
    /// Whether the caller must be woken when the receipt arrives.
    awaits_receipt: bool,
    /// How many bytes of the current request were written.
    written: usize,
}

impl Framing {
    pub(crate) fn new(tls: &mut Connection) -> Self {
        // TLS must accept a frame whole. Its buffer is still bounded, because each write waits until it is empty.
        remove_buffer_limit(tls);
        Self { end: BalancerEnd::default(), reader: Reader::default(), unsent: None, awaits_receipt: false, written: 0 }
    }

    /// Begins a request. With `awaits_receipt`, the backend reports at once whether it has delivered the first byte: see
    /// [`Self::is_receipt_pending`].
    pub fn begin(&mut self, awaits_receipt: bool) {
        self.unsent = Some(self.end.begin(awaits_receipt));
        self.awaits_receipt = awaits_receipt;
        self.written = 0;
    }

    /// Whether it is still unknown if the application gets the request. Only [`Self::poll_read`] changes this.
    #[must_use]
    pub fn is_receipt_pending(&self) -> bool {
        self.end.stage == Stage::Sent
    }

    /// Whether the backend has reported that the application got no byte of the request, so that it is safe to send again.
    #[must_use]
    pub fn is_undelivered(&self) -> bool {
        self.end.stage == Stage::NotDelivered
    }

    /// Ends a request whose response was read completely. Unless it `keeps_alive`, the backend closes its connection to the
    /// application. Returns whether the tunnel connection can carry another request.
    pub fn finish(&mut self, tls: &mut Connection, keeps_alive: bool) -> bool {
        if let Some(close) = self.end.finish(keeps_alive) {
            // The application may have rejected an upload without reading it. The backend would then still wait to write
            // it, and the next request would wait behind it.
            if self.written > BUFFERED_BYTES_MAX {
                return false;
            }

            // Do not wait. The socket is full only if the application has not read its request.
            let cx = &mut Context::from_waker(Waker::noop());
            let written = Pin::new(&mut *tls).poll_write(cx, &close.encode(0));
            if !matches!(written, Poll::Ready(Ok(_))) || tls.get_ref().1.wants_write() {
                return false;
            }
        }

        self.end.stage == Stage::Idle
    }

    /// Writes bytes of the request, and returns their number. A flush of `tls` must follow the last write.
    pub fn poll_write(&mut self, cx: &mut Context<'_>, tls: &mut Connection, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(Pin::new(&mut *tls).poll_flush(cx))?;

        let bytes = &bytes[..bytes.len().min(DATA_BYTES_MAX)];
        self.written = self.written.saturating_add(bytes.len());

        let request = self.unsent.take().map(|frame| frame.encode(0));
        let header = Frame::Data.encode(bytes.len());
        let pieces = [request.as_slice().as_flattened(), &header, bytes].map(IoSlice::new);

        let length: usize = pieces.iter().map(|piece| piece.len()).sum();
        Poll::Ready(match Pin::new(tls).poll_write_vectored(cx, &pieces)? {
            Poll::Ready(count) if count == length => Ok(bytes.len()),
            // This cannot happen, because the TLS buffer has no limit.
            _ => Err(io::ErrorKind::BrokenPipe.into()),
        })
    }

    /// Reads bytes of the response. Reads none if the application has closed its connection with a FIN. Between two
    /// requests, stays pending while the connection is usable.
    ///
    /// # Errors
    /// If the application's connection or the tunnel connection has ended in any other way, if the request
    /// [is undelivered](Self::is_undelivered), or if the backend breaks the protocol.
    pub fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        tls: &mut Connection,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let filled = self.poll_fill(cx, tls, buffer);

        // Return the bytes first. The next read fails again, because neither a stage nor a socket recovers.
        if buffer.remaining() < room { Poll::Ready(Ok(())) } else { filled }
    }

    /// Handles frames until `buffer` is full or the response has ended.
    fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        tls: &mut Connection,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        for _ in 0..STEPS_MAX {
            match self.end.stage {
                Stage::Idle | Stage::Sent | Stage::Delivered if buffer.remaining() > 0 => {}
                Stage::Idle | Stage::Sent | Stage::Delivered | Stage::Closed => return Poll::Ready(Ok(())),
                Stage::Reset | Stage::NotDelivered => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
                Stage::Broken => return Poll::Ready(Err(malformed())),
            }

            // The end of the tunnel connection is an error, because only the frame `Closed` can complete a response.
            let frame = ready!(self.reader.poll_frame(cx, tls))?.ok_or(io::ErrorKind::ConnectionReset)?;
            self.end.receive(frame);

            match (frame, self.end.stage) {
                (Frame::Data, Stage::Delivered) => {
                    let bytes = ready!(self.reader.poll_payload(cx, tls))?;
                    let count = bytes.len().min(buffer.remaining());
                    buffer.put_slice(&bytes[..count]);
                    self.reader.consume(tls, count);
                    self.end.count(count);
                }
                (Frame::Data, Stage::Sent) => ready!(self.reader.poll_skip(cx, tls))?,
                (Frame::Delivered, _) if self.awaits_receipt => cx.waker().wake_by_ref(),
                _ => {}
            }
        }

        cx.waker().wake_by_ref();
        Poll::Pending
    }
}
