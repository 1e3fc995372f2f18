//! Connects a spare to an application of this node, and copies the bytes in both directions.
//!
//! The application sees the end of a connection as it would on the direct path: `close_notify` becomes a half close, and
//! any other end becomes a reset. An idle connection has no buffer besides that of TLS.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use scrimp_model::app::{Protocol, Transport};
use scrimp_model::tunnel::{LocalAddress, LocalApps, LocalTarget, Location};
use scrimp_sys::peer;
use scrimp_sys::probe::test_connect;
use socket2::SockRef;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::debug;

use crate::Connection;
use crate::wire::{self, Open, Status, send_status};

/// The backend's end of a tunnel connection.
pub(crate) type Stream = tokio_rustls::client::TlsStream<TcpStream>;

/// The size of one read from an application: 4 TLS records. No more than that waits for a slow balancer.
const READ_BYTES: usize = 64 * 1024;
/// Interval of the attempts to connect to a Unix socket whose listen queue is full.
const FULL_QUEUE_INTERVAL: Duration = Duration::from_millis(20);

/// Serves a spare on which the balancer has begun to send.
pub(crate) async fn serve(mut tls: Box<Stream>, apps: Arc<LocalApps>) {
    let Ok(Open { app, port, is_probe }) = wire::receive(&mut tls).await else { return };
    let found = apps.get(&(app.clone(), port)).cloned();
    drop(apps);
    let outcome = match found.as_ref().map(|target| (target, target.protocol, &target.location.address)) {
        None | Some((_, Protocol::Udp, LocalAddress::Unix(_))) => reply_and_close(&mut tls, Status::Unknown).await,
        Some((_, Protocol::Udp, LocalAddress::Ip(address))) => Box::pin(crate::udp::serve(&mut *tls, *address)).await,
        Some((.., LocalAddress::Ip(address))) if is_probe => probe(&mut tls, *address).await,
        Some((target, ..)) => relay(&mut tls, target).await,
    };
    if let Err(error) = outcome {
        debug!("a tunnel connection to {app} has failed: {error}");
    }
}

async fn reply_and_close(tls: &mut Stream, status: Status) -> io::Result<()> {
    send_status(tls, status).await?;
    tls.shutdown().await
}

/// Answers whether an application accepts connections.
async fn probe(tls: &mut Stream, address: SocketAddr) -> io::Result<()> {
    match unless_abandoned(tls, test_connect(address)).await {
        Ok(()) => reply_and_close(tls, Status::Connected).await,
        Err(error) => reply_and_close(tls, Status::Refused).await.and(Err(error)),
    }
}

/// Runs `connect` until the balancer gives up. The balancer sends nothing before the answer, so any input means that.
async fn unless_abandoned<T>(tls: &mut Stream, connect: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::select! {
        connected = connect => connected,
        _ = tls.fill_buf() => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Returns the source address for a connection to an application, or `None` if the kernel may choose it.
///
/// Servers such as Redis obey any client from 127.0.0.1, so clients of the balancer come from 127.0.0.2. HTTP comes from
/// 127.0.0.1, as behind a local nginx: applications accept `X-Forwarded-For` from there.
pub(crate) fn source_for(protocol: Protocol, address: SocketAddr) -> Option<SocketAddr> {
    let is_needed = protocol.transport() != Transport::Http && address.is_ipv4() && address.ip().is_loopback();
    is_needed.then_some((Ipv4Addr::new(127, 0, 0, 2), 0).into())
}

/// Connects to an application. Waits while the listen queue of a Unix socket is full, as a TCP connect does.
async fn connect(protocol: Protocol, location: &Location) -> io::Result<Box<dyn peer::Stream>> {
    let source = match location.address {
        LocalAddress::Ip(address) => source_for(protocol, address),
        LocalAddress::Unix(_) => None,
    };
    loop {
        match peer::connect(location, source).await {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => tokio::time::sleep(FULL_QUEUE_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

/// Connects, answers the balancer, and copies until both directions have ended.
async fn relay(tls: &mut Stream, target: &LocalTarget) -> io::Result<()> {
    // The clients of an internal application must not look like a local proxy, which HTTP servers trust.
    let protocol = if target.is_internal { Protocol::Tcp } else { target.protocol };
    let mut app = match unless_abandoned(tls, connect(protocol, &target.location)).await {
        Ok(app) => app,
        Err(error) => return reply_and_close(tls, Status::Refused).await.and(Err(error)),
    };

    send_status(tls, Status::Connected).await?;
    copy(tls, protocol, target.is_internal, &mut app).await.map_err(|cut| cut.error)
}

/// Copies between a balancer and a program of this machine, until both directions have ended. A failure resets both.
///
/// An internal connection also fails when its balancer is dead, so that no pool hangs and no row stays locked.
pub(crate) async fn copy<A: AsyncRead + AsyncWrite + AsFd + Unpin>(
    tls: &mut Stream,
    protocol: Protocol,
    is_internal: bool,
    app: &mut A,
) -> Result<(), Cut> {
    tls.get_mut().1.set_buffer_limit(None);
    let dead = is_internal.then(|| Box::pin(crate::losses::wait_for(tls.get_ref().0)));
    let mut relay = Relay::new(&mut *tls, &mut *app);
    let copy = poll_fn(|cx| relay.poll(cx));
    let outcome = match dead {
        Some(dead) => tokio::select! {
            biased;
            outcome = copy => outcome,
            () = dead => Err(io::Error::other("the balancer is dead")),
        },
        None => copy.await,
    };
    let is_unanswered = relay.download != Flow::Open && relay.has_sent_last;
    let is_one_way = relay.writes == 0;
    let Err(error) = outcome else { return Ok(()) };

    // A missing `close_notify` is not a failure for HTTP: health checks close without it, and HTTP's own framing shows
    // whether a request is complete.
    if error.kind() == io::ErrorKind::UnexpectedEof && protocol.transport() == Transport::Http {
        return Ok(());
    }

    reset_on_close(app);
    reset_on_close(tls.get_ref().0);
    Err(Cut { error, is_unanswered, is_one_way })
}

/// Copies between a tunnel connection and the client of an alias, until both directions have ended or the client is gone.
/// Otherwise a backend could hold the connection for ever, by neither sending nor reading.
///
/// A client that has only ended its data may wait for any time. It is gone when the kernel has closed its connection, which
/// is checked every `interval`. That needs TCP keepalive: a close looks like a half close until a packet is sent.
pub(crate) async fn copy_for_client(
    tls: &mut Connection,
    client: &mut TcpStream,
    interval: Duration,
) -> io::Result<()> {
    match tls {
        Connection::Server(tls) => tls.get_mut().1.set_buffer_limit(None),
        Connection::Client(tls) => tls.get_mut().1.set_buffer_limit(None),
    }

    let mut relay = Relay::new(tls, client);
    let mut last_reads = None;
    loop {
        match timeout(interval, poll_fn(|cx| relay.poll(cx))).await {
            Ok(outcome) => return outcome,
            Err(_) if relay.app.peer_addr().is_ok() => {}
            // The kernel delivers the rest.
            Err(_) if relay.download == Flow::Closed => return Ok(()),
            // The backend does not take the client's last data.
            Err(elapsed) if last_reads == Some(relay.reads) => return Err(elapsed.into()),
            Err(_) => last_reads = Some(relay.reads),
        }
    }
}

/// Makes a socket send a reset when it is closed.
pub(crate) fn reset_on_close(socket: &impl AsFd) {
    let _ = SockRef::from(socket).set_linger(Some(Duration::ZERO));
}

/// The state of one direction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Flow {
    Open,
    /// The sender has ended its data, and the receiver must still be told.
    Closing,
    Closed,
}

/// A tunnel connection and its connection to the application. At an alias, the client takes the place of the application.
pub(crate) struct Relay<'a, T, A> {
    tls: &'a mut T,
    app: &'a mut A,
    /// From the balancer to the application.
    upload: Flow,
    /// From the application to the balancer.
    download: Flow,
    /// The error of the last write to the application. Data that it has sent before is still delivered.
    write_error: Option<io::Error>,
    /// The number of reads from the application.
    pub(crate) reads: u64,
    /// The number of writes to the application.
    pub(crate) writes: u64,
    /// Whether the application has received bytes, and has sent none since.
    pub(crate) is_response_due: bool,
    /// Whether the application has sent bytes, and has received none since.
    has_sent_last: bool,
    /// Whether bytes wait because the application reads slowly.
    is_upload_stalled: bool,
    /// Whether bytes wait because the tunnel connection is slow.
    is_download_stalled: bool,
}

impl<'a, T: AsyncBufRead + AsyncWrite + Unpin, A: AsyncRead + AsyncWrite + Unpin> Relay<'a, T, A> {
    /// The buffer of `tls` must have no limit: each write must take all bytes.
    pub(crate) fn new(tls: &'a mut T, app: &'a mut A) -> Self {
        Self {
            tls,
            app,
            upload: Flow::Open,
            download: Flow::Open,
            write_error: None,
            reads: 0,
            writes: 0,
            is_response_due: false,
            has_sent_last: false,
            is_upload_stalled: false,
            is_download_stalled: false,
        }
    }

    /// Whether bytes wait for a slow receiver.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_upload_stalled || self.is_download_stalled
    }

    /// Whether the application has ended its data.
    pub(crate) fn is_download_closed(&self) -> bool {
        self.download == Flow::Closed
    }

    /// Reads no more for the application, and sends it a half close.
    pub(crate) fn end_upload(&mut self) {
        self.upload = self.upload.max(Flow::Closing);
    }

    /// Like [`Relay::end_upload`], for the other direction.
    pub(crate) fn end_download(&mut self) {
        self.download = self.download.max(Flow::Closing);
    }

    /// Copies until both directions have ended.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let upload = self.poll_upload(cx)?;
        ready!(self.poll_download(cx))?;
        upload.map(|()| self.write_error.take().map_or(Ok(()), Err))
    }

    fn poll_upload(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.upload == Flow::Open {
            // Flush first, because `app` has a buffer if it is a TLS stream. Ignore an error: the next write reports
            // it.
            self.is_upload_stalled = true;
            let _ = ready!(Pin::new(&mut self.app).poll_flush(cx));
            self.is_upload_stalled = false;

            let bytes = ready!(Pin::new(&mut *self.tls).poll_fill_buf(cx))?;
            if bytes.is_empty() {
                self.upload = Flow::Closing;
                break;
            }

            // The flag stays set if `ready!` returns early.
            self.is_upload_stalled = true;
            match ready!(Pin::new(&mut self.app).poll_write(cx, bytes)) {
                Ok(count) => Pin::new(&mut *self.tls).consume(count),
                Err(error) => {
                    self.upload = Flow::Closed;
                    self.write_error = Some(error);
                }
            }
            self.is_upload_stalled = false;

            self.writes += 1;
            self.is_response_due = true;
            self.has_sent_last = false;
        }
        if self.upload == Flow::Closing {
            // If this fails, reading fails too.
            let _ = ready!(Pin::new(&mut self.app).poll_shutdown(cx));
            self.upload = Flow::Closed;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_download(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut storage = [MaybeUninit::uninit(); READ_BYTES];
        while self.download == Flow::Open {
            // Send the previous data before reading more, because the TLS buffer has no limit.
            self.is_download_stalled = true;
            ready!(Pin::new(&mut *self.tls).poll_flush(cx))?;
            self.is_download_stalled = false;

            let mut buffer = ReadBuf::uninit(&mut storage);
            ready!(Pin::new(&mut self.app).poll_read(cx, &mut buffer))?;
            self.reads += 1;
            self.is_response_due = false;
            self.has_sent_last |= !buffer.filled().is_empty();
            match buffer.filled() {
                [] => self.download = Flow::Closing,
                bytes => match Pin::new(&mut *self.tls).poll_write(cx, bytes)? {
                    Poll::Ready(count) if count == bytes.len() => {}
                    // This needs a buffer limit.
                    _ => return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
                },
            }
        }
        // The kernel reports a reset only once. If the write took it, the end of the data is not a half close.
        if let Some(reset) = self.write_error.take_if(|error| error.kind() == io::ErrorKind::ConnectionReset) {
            return Poll::Ready(Err(reset));
        }
        if self.download == Flow::Closing {
            ready!(Pin::new(&mut *self.tls).poll_shutdown(cx))?;
            self.download = Flow::Closed;
        }
        Poll::Ready(Ok(()))
    }
}

/// The failure of a [`copy`].
pub(crate) struct Cut {
    pub(crate) error: io::Error,
    /// Whether the local program had sent all its data, and got no answer to the last. Then nothing shows that it has arrived.
    pub(crate) is_unanswered: bool,
    /// Whether the local program got no data at all.
    pub(crate) is_one_way: bool,
}
