//! The socket below a TLS connection. It estimates the memory of the TLS layer from the traffic, because rustls does
//! not report it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::either::Either;

use crate::io::tunnel::Tunnel;
use crate::limit::memory::Charge;

/// Memory of an idle TLS connection: its state, its keys and a read buffer of 4 KiB.
const IDLE_BYTES: usize = 14 * 1024;

/// Memory of a full read buffer of rustls: 64 KiB of one incomplete handshake message.
const FULL_BYTES: usize = 72 * 1024;

/// Memory that rustls needs for 64 KiB of unsent records. They occupy up to five allocations if the first record is
/// partly sent, and the allocator rounds a full record up to 20 KiB.
pub(super) const UNSENT_BYTES: usize = 5 * 20 * 1024;

/// Memory that is counted for a TLS connection to a backend while a client uses it: the state, and one record each way.
pub(super) const BACKEND_BYTES: usize = IDLE_BYTES + 2 * 18 * 1024;

/// The transport below the TLS session with a client or an application: a direct TCP connection, or one through the
/// tunnel.
pub(crate) type Carrier = Either<TcpStream, Tunnel>;

/// A connection that carries TLS.
#[derive(Debug)]
pub(crate) struct TlsSocket {
    carrier: Carrier,
    /// The connection's share of the memory budget. `None` for a connection to a backend: it outlives its clients, so
    /// each request that uses it is charged for it instead.
    charge: Option<Charge>,
    /// Bytes that were read since the TLS layer last returned data.
    undelivered: usize,
    /// Highest value of `undelivered` so far. This peak counts against the memory budget, because a peer can keep the
    /// read buffer of rustls from shrinking.
    undelivered_max: usize,
    /// Whether the socket has not accepted all of the last write.
    is_blocked: bool,
}

impl TlsSocket {
    /// Wraps the connection of a client. `hello_bytes` is the size of its `ClientHello`, which rustls has already read.
    pub(crate) fn to_client(tcp: TcpStream, charge: Charge, hello_bytes: usize) -> Self {
        let socket = Self { charge: Some(charge), undelivered_max: hello_bytes, ..Self::to_backend(Either::Left(tcp)) };
        socket.count_memory();
        socket
    }

    /// Wraps a connection to a backend.
    pub(crate) fn to_backend(carrier: Carrier) -> Self {
        Self { carrier, charge: None, undelivered: 0, undelivered_max: 0, is_blocked: false }
    }

    /// Returns the TCP connection below all encryption.
    pub(crate) fn tcp(&self) -> &TcpStream {
        match &self.carrier {
            Either::Left(tcp) => tcp,
            Either::Right(tunnel) => tunnel.tcp(),
        }
    }

    /// Returns the TCP connection, or `None` if it belongs to the tunnel.
    pub(crate) fn into_tcp(self) -> Option<TcpStream> {
        match self.carrier {
            Either::Left(tcp) => Some(tcp),
            Either::Right(_) => None,
        }
    }

    /// Returns the tunnel connection below this socket, or `None` for a direct connection.
    pub(crate) fn tunnel(&self) -> Option<&Tunnel> {
        match &self.carrier {
            Either::Left(_) => None,
            Either::Right(tunnel) => Some(tunnel),
        }
    }

    /// Records that the TLS layer has returned plaintext, which shows that it is not buffering a long incomplete
    /// message.
    pub(crate) fn record_delivery(&mut self) {
        self.undelivered = 0;
    }

    fn count_memory(&self) {
        if let Some(charge) = &self.charge {
            // A received record counts twice, because it is in memory both encrypted and decrypted.
            let received = (2 * self.undelivered_max).min(FULL_BYTES);
            let unsent = if self.is_blocked { UNSENT_BYTES } else { 0 };
            charge.set(IDLE_BYTES + received + unsent);
        }
    }

    /// Records the result of a write of `length` bytes, and returns it.
    fn record_write(&mut self, written: Poll<io::Result<usize>>, length: usize) -> Poll<io::Result<usize>> {
        let is_blocked = !matches!(written, Poll::Ready(Ok(count)) if count == length);
        let was_blocked = std::mem::replace(&mut self.is_blocked, is_blocked);
        if was_blocked != is_blocked {
            self.count_memory();
        }

        written
    }
}

impl AsyncRead for TlsSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.carrier).poll_read(cx, buffer);
        self.undelivered = self.undelivered.saturating_add(buffer.filled().len() - before);

        if self.undelivered > self.undelivered_max {
            self.undelivered_max = self.undelivered.min(FULL_BYTES);
            self.count_memory();
        }

        read
    }
}

impl AsyncWrite for TlsSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.carrier).poll_write(cx, bytes);
        self.record_write(written, bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.carrier).poll_write_vectored(cx, pieces);
        self.record_write(written, pieces.iter().map(|piece| piece.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.carrier).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.carrier).poll_shutdown(cx)
    }
}
