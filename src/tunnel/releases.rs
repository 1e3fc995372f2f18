//! The connections to a balancer's depot, which carry releases. They yield to the traffic of visitors.

mod window;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use scrimp_model::pass::{BackendKey, Credentials, Pass};
use scrimp_sys::sock_diag;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};
use tokio_rustls::{client, server};

use self::window::Window;
use crate::Tunnels;
use crate::socket::{SILENCE_MAX, Socket};
use crate::tls::{self, Accepted, Purpose};

/// The send buffer that takes the place of the [`Window`] if the kernel does not report on sockets.
const BLIND_BUFFER_BYTES: usize = 64 * 1024;

/// The traffic class "lower effort" (RFC 8622).
const LOWER_EFFORT: u32 = 1 << 2;

/// The number of connections of this process that have ever filled their window.
static TRANSFERS_BEGUN: AtomicU64 = AtomicU64::new(0);

/// An authenticated stream of bytes between a node and a balancer's depot. It fails if the peer is dead, or has read
/// nothing of waiting data, for about a minute.
#[derive(Debug)]
pub struct ReleaseStream {
    end: End,
    window: Window,
    /// The wait for room in the window.
    pause: Option<Pin<Box<Sleep>>>,
    /// The last known value of [`TRANSFERS_BEGUN`], once this connection is among them.
    transfers_begun: Option<u64>,
}

#[derive(Debug)]
enum End {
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
        let began = Instant::now();
        let stream = tls::connect(tcp, credentials, Purpose::Releases).await?;
        // The handshake and the credential take one round trip each.
        Ok(Self::new(End::Dialed(Box::new(stream)), began.elapsed() / 2))
    }

    fn new(end: End, round_trip: Duration) -> Self {
        Self { end, window: Window::new(round_trip, Instant::now()), pause: None, transfers_begun: None }
    }

    /// Waits until the kernel has all written bytes. Those that are still in the TLS layer would count as acknowledged.
    fn poll_handover(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = self.inner().poll_flush(cx);
        if flushed.is_pending() {
            self.window.record_full_socket(self.unacknowledged(), Instant::now());
        }
        flushed
    }

    /// Waits until the window has room. The kernel announces no acknowledgement, so this has to ask it repeatedly.
    fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.window.is_full() {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(cx));
            }

            self.make_room_for_new_transfers();
            let (queued, now) = (self.unacknowledged(), Instant::now());
            self.window.observe(queued, now);
            self.pause = self.window.is_full().then(|| Box::pin(sleep(self.window.pause(now))));
        }
        Poll::Ready(())
    }

    fn make_room_for_new_transfers(&mut self) {
        let known = self.transfers_begun.get_or_insert_with(|| TRANSFERS_BEGUN.fetch_add(1, Ordering::Relaxed) + 1);
        let begun = TRANSFERS_BEGUN.load(Ordering::Relaxed);
        if std::mem::replace(known, begun) != begun {
            self.window.make_room();
        }
    }

    /// Returns the number of bytes that wait in the socket. If the connection has ended, the next write reports that.
    fn unacknowledged(&self) -> usize {
        let tcp = match &self.end {
            End::Dialed(stream) => stream.get_ref().0,
            End::Accepted(stream) => &stream.get_ref().0.tcp,
        };

        let queued = tcp.peer_addr().and_then(|peer| sock_diag::send_queue(tcp.local_addr()?, peer));
        queued.unwrap_or_else(|_| {
            let _ = SockRef::from(tcp).set_send_buffer_size(BLIND_BUFFER_BYTES);
            0
        })
    }

    fn inner(&mut self) -> Pin<&mut dyn Duplex> {
        match &mut self.end {
            End::Dialed(stream) => Pin::new(&mut **stream as &mut dyn Duplex),
            End::Accepted(stream) => Pin::new(&mut **stream as &mut dyn Duplex),
        }
    }
}

trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

impl ReleaseClient {
    /// Takes a connection with the purpose [`Purpose::Releases`].
    #[must_use]
    pub fn new(Accepted { stream, pass, key, round_trip, .. }: Accepted) -> Self {
        set_options(&stream.get_ref().0.tcp);
        Self { stream: ReleaseStream::new(End::Accepted(Box::new(stream)), round_trip), pass, key }
    }

    /// Moves the socket to the current runtime, so that its traffic costs the thread of the handshakes nothing.
    ///
    /// # Errors
    /// If no file descriptor is free.
    pub fn move_here(&mut self) -> io::Result<()> {
        match &mut self.stream.end {
            End::Accepted(stream) => stream.get_mut().0.move_here().map(drop),
            End::Dialed(_) => Ok(()),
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
    let _ = socket.set_tcp_user_timeout(Some(SILENCE_MAX));
    let _ = socket.set_tos_v4(LOWER_EFFORT);
    let _ = socket.set_tclass_v6(LOWER_EFFORT);
}

impl AsyncRead for ReleaseStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().inner().poll_read(cx, buffer)
    }
}

impl AsyncWrite for ReleaseStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_handover(cx))?;
        ready!(this.poll_room(cx));

        let length = bytes.len().min(this.window.write_bytes_max());
        let written = ready!(this.inner().poll_write(cx, &bytes[..length]))?;
        this.window.record_write(written, Instant::now());
        Poll::Ready(Ok(written))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().inner().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().inner().poll_shutdown(cx)
    }
}
