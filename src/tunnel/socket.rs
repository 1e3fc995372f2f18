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

/// Some routers forget a connection after 20 s of silence. A lost probe is repeated before that, after 19 s. A peer that
/// answers no probe is given up after 55 s.
pub(crate) const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(15)).with_interval(Duration::from_secs(4)).with_retries(10);

/// Time without an acknowledgement after which a peer is dead. [`KEEPALIVE`] has the same.
const SILENCE_MAX: Duration = Duration::from_secs(55);
/// Interval of the checks for that.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a future that fails when the peer has acknowledged no data for 55 s. Keepalive does not run meanwhile, and the kernel
/// would try for 15 minutes. Unlike with `TCP_USER_TIMEOUT`, a peer may stop reading for any time.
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

/// Sets `TCP_NODELAY` and TCP keepalive.
pub(crate) fn set_options(tcp: &TcpStream) {
    // A connection works without these options too.
    let _ = tcp.set_nodelay(true);
    let _ = SockRef::from(tcp).set_tcp_keepalive(&KEEPALIVE);
}

/// Size of a read during a download. rustls asks for only 4 KiB at a time, and each read is a system call.
pub const READ_AHEAD_BYTES: usize = 32 * 1024;

/// A connection of a balancer to an application, through the tunnel.
pub type Connection = tokio_rustls::TlsStream<Socket>;

/// The balancer's socket of a tunnel connection. Leave its TCP keepalive as it is.
#[derive(Debug)]
pub struct Socket {
    /// The connection to the backend.
    pub tcp: TcpStream,
    /// Its entry in the balancer's table.
    pub in_use: InUse,
    /// Bytes that were read ahead. It has no memory while it is empty.
    ahead: VecDeque<u8>,
    /// Whether the last read has filled its buffer, so that more bytes are likely to wait.
    is_busy: bool,
}

impl Socket {
    pub(crate) fn new(tcp: TcpStream) -> Self {
        Self { tcp, in_use: InUse(None), ahead: VecDeque::new(), is_busy: false }
    }

    /// Registers a duplicate of the socket with the present runtime, and returns the socket that was used until now.
    pub(crate) fn move_here(&mut self) -> io::Result<std::net::TcpStream> {
        let duplicate = TcpStream::from_std(self.tcp.as_fd().try_clone_to_owned()?.into())?;
        std::mem::replace(&mut self.tcp, duplicate).into_std()
    }
}

/// Lets the balancer cut a connection from another thread, through a second file descriptor. A spare has none.
#[derive(Debug)]
pub struct InUse(pub(crate) Option<Arc<Handle>>);

impl InUse {
    /// Whether the connection must not be reused for another request. The backend has a new address, key or process since, or
    /// another connection to it was dead.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.0.as_ref().is_some_and(|handle| handle.is_stale.load(Ordering::Relaxed))
    }

    /// Says whether the request that follows can be sent again without harm. Only then is the connection cut if a router
    /// seems to have forgotten it.
    pub fn set_repeatable(&self, is_repeatable: bool) {
        if let Some(handle) = &self.0 {
            handle.is_repeatable.store(is_repeatable, Ordering::Relaxed);
        }
    }

    /// Returns when any connection of the same node last delivered data.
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

/// Where a connection came from, and the key that it has proved.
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
    is_repeatable: AtomicBool,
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
            is_repeatable: AtomicBool::new(false),
            last_data,
            silence: SilenceTracker::default(),
        }
    }

    /// See [`InUse::set_repeatable`].
    pub(crate) fn is_repeatable(&self) -> bool {
        self.is_repeatable.load(Ordering::Relaxed)
    }

    /// See [`Watch::is_forgotten`]. Without an answer of the kernel, a connection is not forgotten.
    pub(crate) fn is_forgotten(&self) -> bool {
        self.silence.is_forgotten(self.last_data.get(), Instant::now(), || {
            sock_diag::unacknowledged(self.socket.local_addr().ok()?, self.socket.peer_addr().ok()?).ok()?
        })
    }

    pub(crate) fn mark_stale(&self) {
        self.is_stale.store(true, Ordering::Relaxed);
    }

    /// Resets the connection. Both its user and the backend get `ECONNRESET`: see `AF_UNSPEC` in connect(2).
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
        if ahead.is_empty() && *is_busy {
            let mut bytes = Vec::with_capacity(READ_AHEAD_BYTES);
            ready!(pin!(tcp.read_buf(&mut bytes)).poll(cx))?;
            *ahead = bytes.into();
        } else if ahead.is_empty() {
            ready!(Pin::new(tcp).poll_read(cx, buffer))?;
        }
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
