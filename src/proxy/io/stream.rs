//! A connection to a client or a backend, with or without TLS.

use std::io::{self, IoSlice, Write as _};
use std::net::Shutdown;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvFlags, SendFlags};
use scrimp_tunnel::{Framing, READ_AHEAD_BYTES};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::coop::has_budget_remaining;
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

use crate::io::tls_socket::{BACKEND_BYTES, Carrier, TlsSocket, UNSENT_BYTES};
use crate::io::tunnel::Tunnel;

/// The ALPN identifier of HTTP/2.
pub(crate) const ALPN_HTTP2: &[u8] = b"h2";

/// A connection to a client or a backend.
#[derive(Debug)]
pub(crate) enum Stream {
    /// Without TLS.
    Plain(TcpStream),
    /// With TLS. Boxed, since it is much larger than a plain connection.
    Tls(Box<TlsStream<TlsSocket>>),
    /// Through the tunnel, to an application without TLS.
    Tunnel(Tunnel),
}

impl Stream {
    /// Returns the underlying TCP connection, for its socket options and addresses, or to choose how it closes. Do not
    /// read or write it directly if it carries TLS.
    pub(crate) fn tcp(&self) -> &TcpStream {
        match self {
            Self::Plain(tcp) => tcp,
            Self::Tls(tls) => tls.get_ref().0.tcp(),
            Self::Tunnel(tunnel) => tunnel.tcp(),
        }
    }

    /// Returns the TCP connection, or `None` if it carries TLS.
    pub(crate) fn plain(&self) -> Option<&TcpStream> {
        match self {
            Self::Plain(tcp) => Some(tcp),
            Self::Tls(_) | Self::Tunnel(_) => None,
        }
    }

    /// Returns the protocol that was negotiated with ALPN, if any.
    pub(crate) fn alpn(&self) -> Option<&[u8]> {
        match self {
            Self::Plain(_) | Self::Tunnel(_) => None,
            Self::Tls(tls) => tls.get_ref().1.alpn_protocol(),
        }
    }

    /// Returns `Pending` if there is certainly no input. With TLS it is always ready, because the TLS layer may have
    /// buffered input.
    pub(crate) fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll_readable(self.plain(), cx)
    }

    /// Reads into `room` after [`Self::poll_readable`] was ready. Returns `None` if the readiness was spurious; the
    /// caller must then call `poll_readable` again.
    pub(crate) fn poll_receive(&mut self, cx: &mut Context<'_>, room: &mut [u8]) -> Poll<io::Result<Option<usize>>> {
        StreamRef::of(self).poll_receive(cx, room)
    }

    /// Like `poll_write_vectored`, but buffers the records for a TLS client until `poll_flush`, or until there are 64
    /// KiB of them. One system call then sends them all.
    pub(crate) fn poll_write_batched(
        &mut self,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Self::Tls(tls) = self
            && let TlsStream::Server(tls) = &mut **tls
        {
            if let count @ 1.. = tls.get_mut().1.writer().write_vectored(pieces)? {
                return Poll::Ready(Ok(count));
            }

            // The TLS layer accepted nothing. Flush its buffer to make room, and try again.
            ready!(Pin::new(&mut *tls).poll_flush(cx))?;
            return Poll::Ready(tls.get_mut().1.writer().write_vectored(pieces));
        }

        Pin::new(self).poll_write_vectored(cx, pieces)
    }

    /// Whether the connection uses TLS to the client or the application. The tunnel's own encryption does not count.
    pub(crate) fn is_tls(&self) -> bool {
        matches!(self, Self::Tls(_))
    }

    /// Returns the tunnel connection, even if it carries the application's own TLS. `None` for a direct connection.
    pub(crate) fn tunnel(&self) -> Option<&Tunnel> {
        match self {
            Self::Plain(_) => None,
            Self::Tls(tls) => tls.get_ref().0.tunnel(),
            Self::Tunnel(tunnel) => Some(tunnel),
        }
    }

    /// See [`Tunnel::framing`].
    #[inline]
    pub(crate) fn framing(&self) -> Option<&Framing> {
        match self {
            Self::Plain(_) | Self::Tls(_) => None,
            Self::Tunnel(tunnel) => tunnel.framing(),
        }
    }

    /// See [`Tunnel::is_stale`]. A direct connection is never stale.
    pub(crate) fn is_stale(&self) -> bool {
        self.tunnel().is_some_and(Tunnel::is_stale)
    }

    /// Returns the bytes of memory that the TLS layers of a backend connection count against the budget of the client
    /// that uses it. The amount grows while the backend accepts no more data, so call this again after a write that may
    /// be longer than one TLS record.
    pub(crate) fn encryption_bytes(&self) -> usize {
        let layer = |has_unsent: bool| BACKEND_BYTES + if has_unsent { UNSENT_BYTES } else { 0 };
        let tunnel = |tunnel: &Tunnel| layer(tunnel.has_unsent()) + READ_AHEAD_BYTES;

        match self {
            Self::Plain(_) => 0,
            Self::Tls(tls) => layer(tls.get_ref().1.wants_write()) + tls.get_ref().0.tunnel().map_or(0, tunnel),
            Self::Tunnel(carrier) => tunnel(carrier),
        }
    }
}

impl From<Carrier> for Stream {
    fn from(carrier: Carrier) -> Self {
        match carrier {
            Either::Left(tcp) => Self::Plain(tcp),
            Either::Right(tunnel) => Self::Tunnel(tunnel),
        }
    }
}

impl From<TcpStream> for Stream {
    fn from(tcp: TcpStream) -> Self {
        Self::Plain(tcp)
    }
}

impl From<TlsStream<TlsSocket>> for Stream {
    fn from(tls: TlsStream<TlsSocket>) -> Self {
        Self::Tls(Box::new(tls))
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => loop {
                ready!(tcp.poll_read_ready(cx))?;
                if let Some(count) = receive(tcp, buffer.initialize_unfilled())? {
                    buffer.advance(count);
                    return Poll::Ready(Ok(()));
                }
            },
            Self::Tls(tls) => read_tls(Pin::new(tls), cx, buffer),
            Self::Tunnel(tunnel) => Pin::new(tunnel).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        StreamRef::of(self.get_mut()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_write_vectored(cx, pieces),
            Self::Tls(tls) => Pin::new(tls).poll_write_vectored(cx, pieces),
            Self::Tunnel(tunnel) => Pin::new(tunnel).poll_write_vectored(cx, pieces),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        StreamRef::of(self.get_mut()).poll_flush(cx)
    }

    /// Shuts down the write side (half-close). With TLS, sends `close_notify` first.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_shutdown(cx),
            Self::Tls(tls) => Pin::new(tls).poll_shutdown(cx),
            Self::Tunnel(tunnel) => Pin::new(tunnel).poll_shutdown(cx),
        }
    }
}

/// A borrowed [`Stream`], which both directions of a relay use.
pub(crate) enum StreamRef<'a> {
    Plain(&'a TcpStream),
    Tls(Pin<&'a mut TlsStream<TlsSocket>>),
    Tunnel(Pin<&'a mut Tunnel>),
}

impl<'a> StreamRef<'a> {
    pub(crate) fn of(stream: &'a mut Stream) -> Self {
        match stream {
            Stream::Plain(tcp) => Self::Plain(tcp),
            Stream::Tls(tls) => Self::Tls(Pin::new(tls)),
            Stream::Tunnel(tunnel) => Self::Tunnel(Pin::new(tunnel)),
        }
    }

    /// Returns the TCP connection, or `None` if it carries TLS.
    pub(crate) fn plain(&self) -> Option<&'a TcpStream> {
        match self {
            Self::Plain(tcp) => Some(tcp),
            Self::Tls(_) | Self::Tunnel(_) => None,
        }
    }

    pub(crate) fn tcp(&self) -> &TcpStream {
        match self {
            Self::Plain(tcp) => tcp,
            Self::Tls(tls) => tls.get_ref().0.tcp(),
            Self::Tunnel(tunnel) => tunnel.tcp(),
        }
    }

    /// Whether the connection goes through the tunnel.
    pub(crate) fn is_tunnel(&self) -> bool {
        match self {
            Self::Plain(_) => false,
            Self::Tls(tls) => tls.get_ref().0.tunnel().is_some(),
            Self::Tunnel(_) => true,
        }
    }

    /// See [`Stream::poll_readable`].
    pub(crate) fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll_readable(self.plain(), cx)
    }

    /// See [`Stream::poll_receive`].
    pub(crate) fn poll_receive(&mut self, cx: &mut Context<'_>, room: &mut [u8]) -> Poll<io::Result<Option<usize>>> {
        match self {
            Self::Plain(tcp) => Poll::Ready(receive(tcp, room)),
            Self::Tls(tls) => {
                let mut room = ReadBuf::new(room);
                read_tls(tls.as_mut(), cx, &mut room).map_ok(|()| Some(room.filled().len()))
            }
            Self::Tunnel(tunnel) => {
                let mut room = ReadBuf::new(room);
                tunnel.as_mut().poll_read(cx, &mut room).map_ok(|()| Some(room.filled().len()))
            }
        }
    }

    /// Reads available bytes into `room`. Returns their number, or 0 at EOF.
    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>, room: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.poll_readable(cx))?;
            if let Some(count) = ready!(self.poll_receive(cx, room))? {
                return Poll::Ready(Ok(count));
            }
        }
    }

    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send(cx, bytes, SendFlags::empty())
    }

    /// Like [`Self::poll_write`], for the last bytes before the write side is shut down. Sets `MSG_MORE`, so that the
    /// kernel may send the bytes and the FIN in one packet.
    pub(crate) fn poll_write_last(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send(cx, bytes, SendFlags::MORE)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, bytes: &[u8], flags: SendFlags) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(tcp) => poll_transmit(tcp, cx, bytes, flags),
            Self::Tls(tls) => tls.as_mut().poll_write(cx, bytes),
            Self::Tunnel(tunnel) => tunnel.as_mut().poll_write(cx, bytes),
        }
    }

    /// Returns `Ready` once the TLS layer, if any, has written all of its buffered records.
    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Plain(_) => Poll::Ready(Ok(())),
            Self::Tls(tls) => tls.as_mut().poll_flush(cx),
            Self::Tunnel(tunnel) => tunnel.as_mut().poll_flush(cx),
        }
    }

    /// Shuts down the write side (half-close).
    pub(crate) fn poll_close_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Plain(tcp) => Poll::Ready(SockRef::from(*tcp).shutdown(Shutdown::Write)),
            Self::Tls(tls) => tls.as_mut().poll_shutdown(cx),
            Self::Tunnel(tunnel) => tunnel.as_mut().poll_shutdown(cx),
        }
    }
}

/// Reads from a TLS connection. Also flushes the replies that the TLS layer generates itself, such as the alert that
/// rejects a renegotiation. Otherwise the peer would not get them until the next response.
///
/// Some programs close the connection without a `close_notify` alert. This counts as EOF, as in nginx: the length of a
/// response shows whether it is complete.
fn read_tls(
    mut tls: Pin<&mut TlsStream<TlsSocket>>,
    cx: &mut Context<'_>,
    buffer: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let result = tls.as_mut().poll_read(cx, buffer);
    if result.is_ready() {
        TlsStream::get_mut(&mut tls).0.record_delivery();
    }

    if result.is_pending() && tls.get_ref().1.wants_write() {
        // Ignore `Pending`: if the socket is full, the next write sends the buffered records.
        let _ = tls.as_mut().poll_flush(cx)?;
    }

    match result {
        Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
        result => result,
    }
}

/// Whether there may be input. Takes no lock, and does not register the task.
pub(crate) fn is_readable(tcp: &TcpStream) -> bool {
    tcp.try_io(Interest::READABLE, || Ok(())).is_ok()
}

/// Whether bytes, EOF or an error have arrived. Makes a system call, so it also sees events that the runtime has not
/// noticed yet.
pub(crate) fn has_input(tcp: &TcpStream) -> bool {
    !matches!(rustix::net::recv(tcp, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT), Err(Errno::AGAIN))
}

/// Whether the peer has closed or reset the connection, even behind unread bytes. Makes a system call, like [`has_input`].
pub(crate) fn is_closed_by_peer(tcp: &TcpStream) -> bool {
    let mut sockets = [PollFd::new(tcp, PollFlags::RDHUP)];
    poll(&mut sockets, Some(&Timespec::default())) != Ok(0)
}

/// Whether a poll that just returned `Pending` has registered the task's waker. It has not if the task has used up its
/// cooperative scheduling budget in tokio. The runtime then polls the task again soon anyway.
pub(crate) fn is_registered() -> bool {
    has_budget_remaining()
}

fn poll_readable(plain: Option<&TcpStream>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
    plain.map_or(Poll::Ready(Ok(())), |tcp| tcp.poll_read_ready(cx))
}

/// Reads available bytes, or returns `None` if there are none. Bypasses the C library's wrapper, whose support for
/// thread cancellation costs time.
///
/// After a short read, the socket counts as not readable until the kernel reports more input. This cannot hide an EOF,
/// because the runtime never clears that state.
pub(crate) fn receive(tcp: &TcpStream, buffer: &mut [u8]) -> io::Result<Option<usize>> {
    call_if_ready(tcp, Interest::READABLE, buffer.len(), || {
        rustix::net::recv(tcp, &mut *buffer, RecvFlags::empty()).map(|(_, count)| count)
    })
}

/// Writes as many bytes as the socket accepts, or returns `None` if it accepts none. After a short write, the socket
/// counts as not writable until the kernel reports room.
pub(crate) fn transmit(tcp: &TcpStream, bytes: &[u8], flags: SendFlags) -> io::Result<Option<usize>> {
    call_if_ready(tcp, Interest::WRITABLE, bytes.len(), || rustix::net::send(tcp, bytes, flags | SendFlags::NOSIGNAL))
}

fn poll_transmit(tcp: &TcpStream, cx: &mut Context<'_>, bytes: &[u8], flags: SendFlags) -> Poll<io::Result<usize>> {
    loop {
        if let Some(count) = transmit(tcp, bytes, flags)? {
            return Poll::Ready(Ok(count));
        }
        ready!(tcp.poll_write_ready(cx))?;
    }
}

/// Runs the read or write `call` if the socket is ready. Returns the number of bytes transferred, or `None` if the call
/// would block.
///
/// If fewer than `wanted` bytes were transferred, clears the socket's readiness in the runtime. This saves the next
/// system call, which would only fail with `EAGAIN`.
fn call_if_ready(
    tcp: &TcpStream,
    interest: Interest,
    wanted: usize,
    mut call: impl FnMut() -> rustix::io::Result<usize>,
) -> io::Result<Option<usize>> {
    let mut moved = None;
    let result = tcp.try_io(interest, || {
        let count = retry_on_intr(&mut call)?;
        moved = Some(count);

        // Returning `WouldBlock` makes `try_io` clear the readiness.
        let is_short = (1..wanted).contains(&count);
        if is_short { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
    });

    match result {
        Err(error) if moved.is_none() && error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(moved),
    }
}

/// Makes closing the connection send a TCP reset (RST), so that the peer does not mistake it for a graceful close.
pub(crate) fn reset_on_close(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// Undoes [`reset_on_close`], so that the connection closes gracefully again.
pub(crate) fn end_on_close(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(None);
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn closed_connection_has_input_at_once() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (backend, _) = listener.accept().await.unwrap();
        assert!(!has_input(&tcp));

        drop(backend);
        // This task has not yielded since the peer closed the connection, so the kernel has seen the EOF but tokio has
        // not.
        assert!(has_input(&tcp) && !is_readable(&tcp));
    }

    #[tokio::test]
    async fn close_is_seen_behind_unread_bytes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut backend = listener.accept().await.unwrap().0.into_std().unwrap();

        backend.write_all(b"frame").unwrap();
        assert!(has_input(&tcp) && !is_closed_by_peer(&tcp));

        drop(backend);
        assert!(is_closed_by_peer(&tcp));
    }
}
