//! The TCP socket below a tunnel connection.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use scrimp_model::pass::BackendKey;
use scrimp_sys::sock_diag;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::forgotten::SilenceTracker;
use crate::shared_time::SharedTime;

/// TCP keepalive for tunnel connections. Some routers forget a connection after 20 s of silence, so the first probe is
/// sent after 15 s, and a lost one is repeated after 19 s. A peer that acknowledges no probe is given up after 55 s.
pub(crate) const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(15)).with_interval(Duration::from_secs(4)).with_retries(10);

/// Time without an acknowledgement after which a peer counts as dead. It equals the time after which [`KEEPALIVE`]
/// gives up.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(55);

/// Interval of the checks whether a peer has been silent for [`SILENCE_MAX`].
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a future that yields a timeout error when the peer has acknowledged no data for 55 s.
///
/// Keepalive does not run while data is unacknowledged, and the kernel would retransmit for 15 minutes.
/// `TCP_USER_TIMEOUT` would not do, because it also disconnects a live peer that merely stops reading.
pub(crate) fn wait_until_dead(tcp: &TcpStream) -> impl Future<Output = io::Error> + use<> {
    let ends = tcp.local_addr().ok().zip(tcp.peer_addr().ok());
    let unacknowledged = move || ends.and_then(|(own, peer)| sock_diag::unacknowledged(own, peer).ok()?);

    async move {
        loop {
            tokio::time::sleep(SILENCE_CHECK_INTERVAL).await;
            if unacknowledged().is_some_and(|data| data.since_ack >= SILENCE_MAX) {
                return io::ErrorKind::TimedOut.into();
            }
        }
    }
}

/// Makes a tunnel connection whose client is gone close with a reset, if the peer has acknowledged all data. The peer can
/// still read that data. A normal close after a half close sends no packet, so the peer would keep the connection until
/// its keepalive fails, for about 75 s.
pub fn reset_if_delivered(tcp: &TcpStream) {
    let send_queue = || sock_diag::send_queue(tcp.local_addr()?, tcp.peer_addr()?);
    if send_queue().is_ok_and(|bytes| bytes == 0) {
        let _ = tcp.set_zero_linger();
    }
}

/// Sets `TCP_NODELAY` and TCP keepalive.
pub(crate) fn set_options(tcp: &TcpStream) {
    // Ignore errors: the connection also works without these options.
    let _ = tcp.set_nodelay(true);
    let _ = SockRef::from(tcp).set_tcp_keepalive(&KEEPALIVE);
}

/// Size of a read during a download. rustls asks for only 4 KiB at a time, and each read is a system call.
pub const READ_AHEAD_BYTES: usize = 32 * 1024;

/// A connection of a balancer to an application, through the tunnel.
pub type Connection = tokio_rustls::TlsStream<Socket>;

/// Lets the TLS layer accept each write whole. The caller must bound the buffer, by flushing it before the next write.
pub(crate) fn remove_buffer_limit(tls: &mut Connection) {
    match tls {
        Connection::Server(tls) => tls.get_mut().1.set_buffer_limit(None),
        Connection::Client(tls) => tls.get_mut().1.set_buffer_limit(None),
    }
}

/// The balancer's socket of a tunnel connection. Callers must not change its TCP keepalive, which keeps routers from
/// forgetting the connection.
#[derive(Debug)]
pub struct Socket {
    /// The connection to the backend.
    pub tcp: TcpStream,
    /// The connection's entry in the balancer's table of connections in use.
    pub in_use: InUse,
    /// Bytes that were read ahead. The buffer is freed whenever it is empty.
    ahead: VecDeque<u8>,
    /// Whether the last read filled the caller's buffer. More bytes are then likely to be waiting, so the next call
    /// reads ahead.
    is_busy: bool,
}

impl Socket {
    pub(crate) fn new(tcp: TcpStream) -> Self {
        Self { tcp, in_use: InUse(None), ahead: VecDeque::new(), is_busy: false }
    }

    /// Moves the socket to the current tokio runtime by registering a duplicate of it there. Returns the original
    /// socket.
    pub(crate) fn move_here(&mut self) -> io::Result<std::net::TcpStream> {
        let duplicate = TcpStream::from_std(self.tcp.as_fd().try_clone_to_owned()?.into())?;
        std::mem::replace(&mut self.tcp, duplicate).into_std()
    }
}

/// Lets the balancer reset a tunnel connection from another thread, through a second file descriptor. It is empty while
/// the connection is an idle spare.
#[derive(Debug)]
pub struct InUse(pub(crate) Option<Arc<Handle>>);

impl InUse {
    /// Whether the connection must not be reused for another request. That is the case if the backend has changed its
    /// address, key or process, or if another connection to it turned out to be dead.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.0.as_ref().is_some_and(|handle| handle.is_stale.load(Ordering::Relaxed))
    }

    /// Sets whether the next request is safe to retry. Only then does the balancer reset the connection when a router
    /// seems to have forgotten it.
    pub fn set_retryable(&self, is_retryable: bool) {
        if let Some(handle) = &self.0 {
            handle.is_retryable.store(is_retryable, Ordering::Relaxed);
        }
    }

    /// Returns when any tunnel connection from the same backend node last delivered data.
    pub(crate) fn last_data(&self) -> Option<Instant> {
        self.0.as_ref()?.last_data.get()
    }

    fn record_read(&self) {
        if let Some(handle) = &self.0 {
            handle.last_data.set(Instant::now());
            handle.silence.record_read();
        }
    }

    fn record_write(&self) {
        if let Some(handle) = &self.0 {
            handle.silence.record_write(Instant::now());
        }
    }
}

/// The IP address that a connection came from, and the key with which it has authenticated.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) ip: IpAddr,
    pub(crate) key: BackendKey,
}

/// Controls a connection from another thread.
#[derive(Debug)]
pub(crate) struct Handle {
    socket: std::net::TcpStream,
    pub(crate) source: Source,
    is_stale: AtomicBool,
    is_retryable: AtomicBool,
    /// When the node's tunnel last delivered data. All its connections share this.
    last_data: Arc<SharedTime>,
    silence: SilenceTracker,
}

impl Handle {
    pub(crate) fn new(socket: std::net::TcpStream, source: Source, last_data: Arc<SharedTime>) -> Self {
        Self {
            socket,
            source,
            is_stale: AtomicBool::new(false),
            is_retryable: AtomicBool::new(false),
            last_data,
            silence: SilenceTracker::default(),
        }
    }

    /// Whether the current request is safe to retry. See [`InUse::set_retryable`].
    pub(crate) fn is_retryable(&self) -> bool {
        self.is_retryable.load(Ordering::Relaxed)
    }

    /// Whether a router on the path seems to have lost its state for this connection, and drops its packets: see
    /// [`SilenceTracker::is_forgotten`]. Returns false if the kernel provides no TCP statistics.
    pub(crate) fn is_forgotten(&self) -> bool {
        self.silence.is_forgotten(self.last_data.get(), Instant::now(), || {
            sock_diag::unacknowledged(self.socket.local_addr().ok()?, self.socket.peer_addr().ok()?).ok()?
        })
    }

    pub(crate) fn mark_stale(&self) {
        self.is_stale.store(true, Ordering::Relaxed);
    }

    /// Resets the connection. Both the local task that uses it and the backend get `ECONNRESET`: see `AF_UNSPEC` in
    /// connect(2).
    pub(crate) fn cut(&self) {
        self.mark_stale();
        if rustix::net::connect_unspec(&self.socket).is_err() {
            let _ = self.socket.shutdown(std::net::Shutdown::Both);
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { tcp, in_use, ahead, is_busy } = &mut *self;
        let room = buffer.remaining();

        // During a download, read a large block ahead to save system calls. Otherwise read directly into `buffer`.
        if ahead.is_empty() && *is_busy {
            let mut bytes = Vec::with_capacity(READ_AHEAD_BYTES);
            ready!(pin!(tcp.read_buf(&mut bytes)).poll(cx))?;
            *ahead = bytes.into();
        } else if ahead.is_empty() {
            ready!(Pin::new(tcp).poll_read(cx, buffer))?;
        }

        // Hand out the bytes that were read ahead, and free their memory once none are left.
        let count = ahead.len().min(buffer.remaining());
        buffer.put_slice(&ahead.make_contiguous()[..count]);
        ahead.drain(..count);
        if ahead.is_empty() {
            *ahead = VecDeque::new();
        }

        if buffer.remaining() < room {
            in_use.record_read();
        }
        *is_busy = buffer.remaining() == 0;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.in_use.record_write();
        Pin::new(&mut self.tcp).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.in_use.record_write();
        Pin::new(&mut self.tcp).poll_write_vectored(cx, pieces)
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
