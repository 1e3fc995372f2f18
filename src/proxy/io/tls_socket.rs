//! The socket below a TLS connection. It counts the memory of the TLS layer, which rustls does not tell.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::limit::memory::Charge;

/// Memory of an idle TLS connection: its state, its keys and a read buffer of 4 KiB.
const IDLE_BYTES: usize = 14 * 1024;
/// Memory of a full buffer of rustls: 64 KiB of records to send, or of one incomplete handshake message.
const FULL_BYTES: usize = 72 * 1024;
/// Memory that is counted for a TLS connection to a backend while a client uses it: the state, and one record each way.
pub(crate) const BACKEND_BYTES: usize = IDLE_BYTES + 2 * 18 * 1024;

/// A TCP connection that carries TLS.
#[derive(Debug)]
pub(crate) struct TlsSocket {
    pub(crate) tcp: TcpStream,
    /// `None` towards a backend. Its connection outlives clients, so each exchange counts it.
    charge: Option<Charge>,
    /// Bytes that were read since the TLS layer last returned data.
    undelivered: usize,
    /// Highest value of `undelivered`. A peer can keep the read buffer from shrinking.
    undelivered_max: usize,
    /// Whether the socket has not accepted all of the last write.
    is_blocked: bool,
}

impl TlsSocket {
    /// Wraps the connection of a client. rustls has already got its `ClientHello`, which had `hello_bytes`.
    pub(crate) fn to_client(tcp: TcpStream, charge: Charge, hello_bytes: usize) -> Self {
        let socket = Self { charge: Some(charge), undelivered_max: hello_bytes, ..Self::to_backend(tcp) };
        socket.count_memory();
        socket
    }

    /// Wraps a connection to a backend.
    pub(crate) fn to_backend(tcp: TcpStream) -> Self {
        Self { tcp, charge: None, undelivered: 0, undelivered_max: 0, is_blocked: false }
    }

    /// Records that the TLS layer has returned data, so that it holds no long incomplete message.
    pub(crate) fn record_delivery(&mut self) {
        self.undelivered = 0;
    }

    fn count_memory(&self) {
        if let Some(charge) = &self.charge {
            // A record is in memory twice: encrypted and decrypted.
            let received = (2 * self.undelivered_max).min(FULL_BYTES);
            charge.set(IDLE_BYTES + received + if self.is_blocked { FULL_BYTES } else { 0 });
        }
    }

    /// Records the result of a write of `length` bytes, and returns it.
    fn record_write(&mut self, written: Poll<io::Result<usize>>, length: usize) -> Poll<io::Result<usize>> {
        let is_blocked = !matches!(written, Poll::Ready(Ok(count)) if count == length);
        if std::mem::replace(&mut self.is_blocked, is_blocked) != is_blocked {
            self.count_memory();
        }
        written
    }
}

impl AsyncRead for TlsSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.tcp).poll_read(cx, buffer);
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
        let written = Pin::new(&mut self.tcp).poll_write(cx, bytes);
        self.record_write(written, bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.tcp).poll_write_vectored(cx, pieces);
        self.record_write(written, pieces.iter().map(|piece| piece.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}
