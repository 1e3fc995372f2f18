//! A tunnel connection that behaves like a TCP connection to the application.
//!
//! In the tunnel, a TLS `close_notify` stands for a TCP FIN, the graceful close of one direction. Closing in any other
//! way stands for a TCP reset. A connection with [`Framing`] has frames for both instead, and stays open after them.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use scrimp_tunnel::{Connection, Framing};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::limit::admission::BackendSlot;

/// A tunnel connection that the backend has connected to its application.
#[derive(Debug)]
pub(crate) struct Tunnel(Box<Inner>);

#[derive(Debug)]
struct Inner {
    tls: Connection,
    framing: Option<Framing>,
    _slot: BackendSlot,
}

impl Tunnel {
    /// Wraps `tls`. `slot` accounts for the connection's second file descriptor, through which other threads can abort
    /// it.
    pub(crate) fn new(tls: Connection, framing: Option<Framing>, slot: BackendSlot) -> Self {
        Self(Box::new(Inner { tls, framing, _slot: slot }))
    }

    /// Returns the state of a connection that carries HTTP/1.1 in frames, or `None` for any other.
    pub(crate) fn framing(&self) -> Option<&Framing> {
        self.0.framing.as_ref()
    }

    /// See [`Framing::begin`]. Does nothing on a connection without frames.
    pub(crate) fn begin_request(&mut self, awaits_receipt: bool) {
        if let Some(framing) = &mut self.0.framing {
            framing.begin(awaits_receipt);
        }
    }

    /// See [`Framing::finish`]. A connection without frames ends with that of the application.
    pub(crate) fn finish_request(&mut self, keeps_alive: bool) -> bool {
        let Inner { tls, framing, .. } = &mut *self.0;
        framing.as_mut().map_or(keeps_alive, |framing| framing.finish(tls, keeps_alive))
    }

    /// Whether the connection must not be reused for another request, because it may be dead or about to be aborted.
    pub(crate) fn is_stale(&self) -> bool {
        self.0.tls.get_ref().0.in_use.is_stale()
    }

    /// Records whether the next request can be retried. If it can, the tunnel may abort this connection when it seems
    /// dead.
    pub(crate) fn set_retryable(&self, is_retryable: bool) {
        self.0.tls.get_ref().0.in_use.set_retryable(is_retryable);
    }

    /// Whether TLS records are buffered because the socket is full.
    pub(crate) fn has_unsent(&self) -> bool {
        self.0.tls.get_ref().1.wants_write()
    }

    /// Returns the TCP connection below the encryption.
    pub(crate) fn tcp(&self) -> &TcpStream {
        &self.0.tls.get_ref().0.tcp
    }
}

impl AsyncRead for Tunnel {
    /// Fails with `ConnectionReset` if the peer closes without `close_notify`. Otherwise a truncated response could
    /// pass as complete.
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Inner { tls, framing, .. } = &mut *self.0;
        let read = match framing {
            Some(framing) => framing.poll_read(cx, tls, buffer),
            None => Pin::new(tls).poll_read(cx, buffer),
        };

        read.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::ErrorKind::ConnectionReset.into(),
            _ => error,
        })
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Inner { tls, framing, .. } = &mut *self.0;
        match framing {
            Some(framing) => framing.poll_write(cx, tls, bytes),
            None => Pin::new(tls).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.0.framing.is_some() {
            let first = pieces.iter().find(|piece| !piece.is_empty());
            return self.poll_write(cx, first.map_or(&[], |piece| piece));
        }

        Pin::new(&mut self.0.tls).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.tls).poll_shutdown(cx)
    }
}

impl Drop for Tunnel {
    /// Closes the connection gracefully, unless [`reset_on_close`](super::stream::reset_on_close) was called. Otherwise
    /// the application would get a reset for each idle connection that the proxy closes.
    fn drop(&mut self) {
        let is_graceful = SockRef::from(self.tcp()).linger().is_ok_and(|linger| linger.is_none());
        if is_graceful {
            // Try only once to send `close_notify`. If that fails because the socket is full, the application also
            // misses buffered data, so it should see a reset and not a clean close.
            let _ = Pin::new(&mut self.0.tls).poll_shutdown(&mut Context::from_waker(Waker::noop()));
        }
    }
}
