//! The balancer's end of a spare: an idle tunnel connection that a backend has opened in advance.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use scrimp_model::pass::Pass;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncBufRead as _;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use crate::socket::{KEEPALIVE, Socket, Source};
use crate::tls::Accepted;
use crate::wire::{self, Open, Status};

/// Lower limit of the ACK timeout. When an idle tunnel connection is put to use, it counts as dead if the backend's
/// kernel acknowledges nothing for 3 round trips, but at least for this time.
const ACK_TIMEOUT_MIN: Duration = Duration::from_millis(300);

/// Upper limit of the ACK timeout, which is derived from the round trip of the handshake. A busy backend makes that
/// round trip look longer than it is.
const ACK_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// Upper limit of the ACK timeout while other connections of the backend deliver data, because the ACK may be queued
/// behind that data.
const ACK_TIMEOUT_BEHIND_DATA: Duration = Duration::from_secs(4);

/// An idle tunnel connection is closed if the backend acknowledges no keepalive probe for this time. The balancer thus
/// notices a blocked tunnel even without clients. Closing an idle connection fails no request, so the timeout can be
/// short.
const SPARE_SILENCE_MAX: Duration = Duration::from_secs(11);
const SPARE_KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(6)).with_interval(Duration::from_secs(1));

/// An idle tunnel connection, which waits until a client needs it.
#[derive(Debug)]
pub(super) struct Spare {
    pub(super) stream: Box<TlsStream<Socket>>,
    pub(super) pass: Arc<Pass>,
    pub(super) source: Source,
    pub(super) arrived: Instant,
    /// The round trip during the handshake.
    pub(super) round_trip: Duration,
}

/// How an idle tunnel connection was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    /// The backend has closed the connection with `close_notify`, and keeps running.
    Closed,
    /// The backend's kernel has closed the connection without `close_notify`, because the process has exited.
    Exited,
    /// The connection was reset, or has timed out. The path to the backend may have changed.
    Broken,
}

impl Spare {
    pub(super) fn new(accepted: Accepted) -> io::Result<Self> {
        let Accepted { stream, pass, key, round_trip, .. } = accepted;
        let source = Source { ip: stream.get_ref().0.tcp.peer_addr()?.ip().to_canonical(), key };
        let _ = SockRef::from(&stream.get_ref().0.tcp).set_tcp_keepalive(&SPARE_KEEPALIVE);
        let spare = Self { stream: Box::new(stream), pass, source, arrived: Instant::now(), round_trip };

        // Set `TCP_USER_TIMEOUT` too, because the kernel sends no keepalive probes while the last data of the handshake
        // is unacknowledged.
        spare.set_ack_timeout(Some(SPARE_SILENCE_MAX));
        Ok(spare)
    }

    /// Returns `Ready` when data has arrived, or with the kind of loss when the connection has closed.
    pub(super) fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Loss>> {
        Poll::Ready(match ready!(Pin::new(&mut *self.stream).poll_fill_buf(cx)) {
            Ok([]) => Err(Loss::Closed),
            Ok(_) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(Loss::Exited),
            Err(_) => Err(Loss::Broken),
        })
    }

    /// Asks the backend to connect to an application, and returns its reply. Only the TCP acknowledgement has a
    /// timeout, so that a slow backend or a full listen queue does not look like a dead connection.
    pub(super) async fn request_open(&mut self, open: &Open) -> Result<Status, Loss> {
        let ack_timeout = (3 * self.round_trip).clamp(ACK_TIMEOUT_MIN, ACK_TIMEOUT_MAX);
        self.set_ack_timeout(Some(ack_timeout));

        // Ignore a failed write: the read below reports how the connection was lost.
        let _ = wire::send(&mut self.stream, open).await;

        // Wait for the reply in short steps, so that the ACK timeout can be extended between them.
        let began = Instant::now();
        while began.elapsed() < ACK_TIMEOUT_BEHIND_DATA {
            if let Ok(input) = timeout(ACK_TIMEOUT_MIN / 3, poll_fn(|cx| self.poll_input(cx))).await {
                input?;
                break;
            }

            // Count the ACK timeout from the last data on the backend's other connections, because the ACK may be
            // queued behind that data.
            let last_data = self.stream.get_ref().0.in_use.last_data().unwrap_or(began);
            let limit = last_data.saturating_duration_since(began) + ack_timeout;
            self.set_ack_timeout(Some(limit.min(ACK_TIMEOUT_BEHIND_DATA)));
        }
        poll_fn(|cx| self.poll_input(cx)).await?;

        // The reply has arrived, so switch to the more tolerant timeouts of a connection in use.
        self.set_ack_timeout(None);
        let _ = SockRef::from(&self.stream.get_ref().0.tcp).set_tcp_keepalive(&KEEPALIVE);

        wire::receive_status(&mut self.stream).await.map_err(|_| Loss::Broken)
    }

    fn set_ack_timeout(&self, limit: Option<Duration>) {
        let _ = SockRef::from(&self.stream.get_ref().0.tcp).set_tcp_user_timeout(limit);
    }
}
