//! The connections to a balancer's depot, which carry releases. They yield to the traffic of visitors.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use scrimp_model::pass::{BackendKey, Credentials, Pass};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{client, server};

use crate::Tunnels;
use crate::socket::{SILENCE_MAX, Socket};
use crate::tls::{self, Accepted, Purpose};

/// The usual size of the send buffer, which the kernel doubles. It limits the bytes in flight, so a transfer adds at
/// most 10 ms to the queue of a link with 100 Mbit/s.
const WINDOW_BYTES_MAX: usize = 64 * 1024;

/// The smallest send buffer. With less, a transfer would wait for delayed acknowledgements.
const WINDOW_BYTES_MIN: usize = 16 * 1024;

/// The sum of the send buffers of a balancer's transfers.
const WINDOWS_BYTES: usize = 128 * 1024;

/// The traffic class "lower effort" (RFC 8622).
const LOWER_EFFORT: u32 = 1 << 2;

/// An authenticated stream of bytes between a node and a balancer's depot. It fails if the peer is dead, or has read
/// nothing of waiting data, for about a minute.
#[derive(Debug)]
pub enum ReleaseStream {
    /// The end of the node that has connected.
    Dialed(Box<client::TlsStream<TcpStream>>),
    /// The balancer's end.
    Accepted(Box<server::TlsStream<Socket>>),
}

/// A connection that a balancer has accepted for its depot.
#[derive(Debug)]
pub struct ReleaseClient {
    /// The connection.
    pub stream: ReleaseStream,
    /// The node's credential.
    pub pass: Arc<Pass>,
    key: BackendKey,
}

impl ReleaseStream {
    /// Does the handshake with a balancer. Has no timeout.
    ///
    /// # Errors
    /// As for [`tls::connect`]. A balancer without a depot closes the connection.
    pub async fn connect(tcp: TcpStream, credentials: &Credentials) -> io::Result<Self> {
        set_options(&tcp);
        Ok(Self::Dialed(Box::new(tls::connect(tcp, credentials, Purpose::Releases).await?)))
    }

    /// Limits the bytes in flight to a fair part of what `transfers` simultaneous ones may have together.
    pub fn share_link(&self, transfers: usize) {
        let tcp = match self {
            Self::Dialed(stream) => stream.get_ref().0,
            Self::Accepted(stream) => &stream.get_ref().0.tcp,
        };
        let bytes = (WINDOWS_BYTES / transfers.max(1)).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        let _ = SockRef::from(tcp).set_send_buffer_size(bytes);
    }

    fn inner(self: Pin<&mut Self>) -> Pin<&mut dyn Duplex> {
        match self.get_mut() {
            Self::Dialed(stream) => Pin::new(&mut **stream as &mut dyn Duplex),
            Self::Accepted(stream) => Pin::new(&mut **stream as &mut dyn Duplex),
        }
    }
}

trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

impl ReleaseClient {
    /// Takes a connection with the purpose [`Purpose::Releases`].
    #[must_use]
    pub fn new(Accepted { stream, pass, key, .. }: Accepted) -> Self {
        set_options(&stream.get_ref().0.tcp);
        Self { stream: ReleaseStream::Accepted(Box::new(stream)), pass, key }
    }

    /// Moves the socket to the current runtime, so that its traffic costs the thread of the handshakes nothing.
    ///
    /// # Errors
    /// If no file descriptor is free.
    pub fn move_here(&mut self) -> io::Result<()> {
        match &mut self.stream {
            ReleaseStream::Accepted(stream) => stream.get_mut().0.move_here().map(drop),
            ReleaseStream::Dialed(_) => Ok(()),
        }
    }

    /// Returns a future that completes when the node is removed from the cluster, or its cluster key is deleted.
    pub fn revoked(&self, tunnels: Arc<Tunnels>) -> impl Future<Output = ()> + Send + use<> {
        let (pass, key) = (Arc::clone(&self.pass), self.key.clone());
        async move { tunnels.wait_until_revoked(&pass, &key).await }
    }
}

fn set_options(tcp: &TcpStream) {
    // Ignore errors: the connection also works without these options, and only one of the two families applies.
    let socket = SockRef::from(tcp);
    let _ = socket.set_send_buffer_size(WINDOW_BYTES_MAX);
    let _ = socket.set_tcp_user_timeout(Some(SILENCE_MAX));
    let _ = socket.set_tos_v4(LOWER_EFFORT);
    let _ = socket.set_tclass_v6(LOWER_EFFORT);
}

impl AsyncRead for ReleaseStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_read(cx, buffer)
    }
}

impl AsyncWrite for ReleaseStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.inner().poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_shutdown(cx)
    }
}
