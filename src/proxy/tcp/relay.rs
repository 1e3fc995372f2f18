//! Relays bytes in both directions between two connections. Each direction ends on its own (half-close).
//!
//! Small pieces are copied through a buffer. Bulk data between two connections without TLS is spliced through a pipe in
//! the kernel ([`crate::io::splice`]). Each direction chooses between the two by the size of its recent reads.

mod ending;

use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use ending::Ending;
pub(crate) use ending::Payload;
use rustix::net::SendFlags;
use scrimp_pools::backend::{self, Backend, BackendHealth, Lease, Load};
use scrimp_report::Counter;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

use crate::io::alarm::Alarm;
use crate::io::boundary::Boundaries;
use crate::io::buffer;
use crate::io::buffer::BUFFER_BYTES;
use crate::io::splice::{Bulk, Pipe};
use crate::io::stream::{Stream, StreamRef, is_readable, is_registered, receive, reset_on_close, transmit};
use crate::limit::memory::Account;
use crate::limit::scheduler;
use crate::limit::throttle::Throttle;
use crate::shared::Shared;
use crate::upstream::connect::{KEEPALIVE, keep_alive};
use crate::upstream::removal::RemovalWatch;
use crate::worker::Worker;

/// How long the input of one connection is read and discarded after the other has failed. Closing with unread input
/// would cause a reset, which destroys bytes that the peer has not received yet.
const LINGER_MAX: Duration = Duration::from_secs(30);

/// Interval of the checks whether a TLS client that is not being read has reset its connection.
const RESET_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// One side of a relay.
pub(crate) struct Endpoint<'a> {
    pub(crate) stream: &'a mut Stream,
    /// Bytes that were read from this side before the relay began.
    pub(crate) ahead: Bytes,
    /// Counts the bytes that this side sends.
    pub(crate) sent: Option<&'a Counter>,
}

/// Why a relay ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// Both sides have closed their direction.
    Finished,
    /// No bytes moved for the idle timeout.
    Idle,
    /// The client's connection failed.
    ClientBroke,
    /// The backend's connection failed.
    BackendBroke,
    /// The backend was removed, and its connections are cut.
    Removed,
    /// A drain requires both connections to be closed gracefully.
    Drained,
}

/// How long a backend that was declared down may leave bytes unacknowledged before its connection fails.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// Relays bytes until both directions have ended, a connection fails, no bytes move for `tcp-idle`, or the backend of
/// `lease` is drained or removed. Counts the outcome. `peer` is the address of the client.
///
/// If one connection fails, the other one is reset, so that its peer sees a failure too. The exception is a connection
/// that fails after its side has sent everything: then the relay counts as finished.
///
/// With thousands of connections, relaying a small piece costs mostly cache misses on the future's state. So the future
/// is kept small and flat, and this is not an `async fn`, which would reserve space for its arguments twice.
pub(crate) fn run<'a>(
    worker: &'a Worker,
    account: &Rc<Account>,
    lease: &'a Lease,
    peer: IpAddr,
    client: Endpoint<'a>,
    backend: Endpoint<'a>,
    payload: Payload,
) -> impl Future<Output = ()> + 'a {
    let shared = &*worker.shared;
    let load = &lease.backend().load;
    let idle = shared.config.load().timeouts.tcp_idle;
    let tls = account.charge(backend.stream.encryption_bytes());
    let buffers = account.charge(0);

    let mut relay = Relay::new(client, backend, load, idle);
    relay.is_upgraded = matches!(payload, Payload::WebSocket | Payload::Upgraded);
    let mut ending = Ending::new(worker, payload, &mut relay.down);
    if lease.backend().limits.has_bandwidth() {
        relay.limit(shared, lease.backend(), peer.to_canonical());
    }

    async move {
        let _tls = tls;
        let outcome = {
            let cancelled = pin!(load.removed.cancelled());
            let mut removal = RemovalWatch::new(shared, load, cancelled);
            let timer = pin!(tokio::time::sleep(relay.timeout()));
            let mut alarm = Alarm::new(timer);

            let outcome = poll_fn(|cx| match removal.poll(cx) {
                Poll::Ready(()) => Poll::Ready(Outcome::Removed),
                Poll::Pending => {
                    relay.limit_silence();
                    let polled = relay.poll(cx, &mut alarm);
                    buffers.set(relay.up.memory() + relay.down.memory());
                    ending.poll(cx, worker, lease, &mut relay, polled)
                }
            });
            outcome.await
        };

        // A side that had sent everything before its connection failed counts as finished, so that the other side still
        // gets all of it. A reset, or a close with unread input, would destroy the bytes that are queued in the kernel.
        relay.is_finished = match outcome {
            Outcome::Finished => true,
            Outcome::BackendBroke => relay.down.is_done,
            Outcome::ClientBroke => relay.up.is_done,
            Outcome::Idle | Outcome::Removed | Outcome::Drained => false,
        };

        if outcome != Outcome::Drained {
            // Count one more buffer against the memory budget: `linger` may need it to read and discard the remaining
            // input.
            buffers.set(buffers.bytes() + BUFFER_BYTES);
        }

        match outcome {
            Outcome::BackendBroke if relay.is_finished => Box::pin(linger(&mut relay.client, idle)).await,
            Outcome::ClientBroke if relay.is_finished => Box::pin(linger(&mut relay.backend, idle)).await,
            Outcome::BackendBroke => record_broken(shared, lease, &relay.client),
            Outcome::Removed => shared.counters.killed.inc(),
            Outcome::Drained => Box::pin(ending::close(&mut relay, lease)).await,
            Outcome::Finished | Outcome::Idle | Outcome::ClientBroke => {}
        }
    }
}

/// Counts and logs that the connection to the backend of `lease` has failed, and records that as the backend's failure.
fn record_broken(shared: &Shared, lease: &Lease, client: &StreamRef<'_>) {
    shared.counters.broken.inc();
    lease.record_failure(Instant::now().into());

    let backend = lease.backend();
    shared.failures.record(backend.owner, &backend.app, || {
        let client = match client.tcp().peer_addr() {
            Ok(address) => address.ip().to_canonical().to_string(),
            Err(_) => "a client".to_owned(),
        };
        format!("connection for {client}: {backend} broke it off")
    });
}

/// The state of a relay.
struct Relay<'a> {
    /// From the client to the backend.
    up: Direction<'a>,
    /// From the backend to the client.
    down: Direction<'a>,
    client: StreamRef<'a>,
    backend: StreamRef<'a>,
    /// The backend's shared usage state, in which the relay records when bytes arrive from the backend.
    load: &'a Load,
    /// Whether the connection began as an HTTP request.
    is_upgraded: bool,
    /// The idle timeout.
    idle: Duration,
    /// When bytes last moved in either direction.
    moved_at: Instant,
    /// `false` while TCP keepalive still has to be enabled on the backend's connection. That happens only after the
    /// first 60 s of silence, since most connections close earlier, and never if `idle` is shorter. The client's
    /// connection inherits keepalive from the listening socket.
    has_keepalive: bool,
    /// Whether the machine of the backend is down.
    is_backend_down: bool,
    /// Detects a reset by a backend that has closed its direction. Such a backend is no longer read, so no read would
    /// notice it.
    backend_reset: Option<Pin<Box<dyn Future<Output = ()> + 'a>>>,
    /// Detects a reset by a client that is not being read at the moment, so that the backend does not work in vain.
    /// While the client is being read, the read reports the reset. For a TLS client, it is the timer of the next check.
    client_reset: Option<Pin<Box<dyn Future<Output = ()> + 'a>>>,
    /// Whether the last bytes went to the backend, which may be working on a request.
    is_response_due: bool,
    /// Whether one side received everything that the other one sent.
    is_finished: bool,
}

impl Drop for Relay<'_> {
    /// Resets both connections unless the relay has finished, for example if the backend was removed or the client
    /// evicted. Otherwise the peers would mistake the close for a graceful end.
    fn drop(&mut self) {
        if !self.is_finished {
            reset_on_close(self.client.tcp());
            reset_on_close(self.backend.tcp());
        }
    }
}

impl<'a> Relay<'a> {
    fn new(client: Endpoint<'a>, backend: Endpoint<'a>, load: &'a Load, idle: Duration) -> Self {
        Self {
            up: Direction::new(client.ahead, client.sent),
            down: Direction::new(backend.ahead, backend.sent),
            client: StreamRef::of(client.stream),
            backend: StreamRef::of(backend.stream),
            load,
            is_upgraded: false,
            idle,
            moved_at: Instant::now(),
            has_keepalive: idle <= KEEPALIVE.0,
            is_backend_down: false,
            backend_reset: None,
            client_reset: None,
            is_response_due: false,
            is_finished: false,
        }
    }

    /// Keeps both directions within the bandwidth that the application allows.
    fn limit(&mut self, shared: &Shared, backend: &Backend, client: IpAddr) {
        // A trusted proxy forwards many clients, so its connections do not share the bandwidth of one address.
        let client = if shared.config.load().trusts(client) { None } else { Some(client) };

        for (half, direction) in [(&mut self.up, backend::Direction::Up), (&mut self.down, backend::Direction::Down)] {
            half.bulk.disable();
            half.throttle = Some(Box::new(Throttle::new(backend, direction, client, Arc::default())));
        }
    }

    /// If the backend is down, makes its connection fail once bytes stay unacknowledged for 20 s. By default, the
    /// kernel would retransmit for a quarter of an hour.
    fn limit_silence(&mut self) {
        if !self.is_backend_down && self.load.is_removed() && self.load.health() == BackendHealth::Down {
            self.is_backend_down = true;
            let _ = SockRef::from(self.backend.tcp()).set_tcp_user_timeout(Some(SILENCE_MAX));
        }
    }

    /// Returns how long the relay may be silent before it must act: first to enable keepalive, and after that to close
    /// as idle.
    fn timeout(&self) -> Duration {
        if self.has_keepalive { self.idle } else { KEEPALIVE.0 }
    }

    fn poll(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm<&mut Sleep>) -> Poll<Outcome> {
        let up_before = self.up.moved;
        let down_before = self.down.moved;
        let up = self.up.poll(cx, &mut self.client, &mut self.backend, self.down.is_done);
        let down = self.down.poll(cx, &mut self.backend, &mut self.client, self.up.is_done);
        match (up, down) {
            (Poll::Ready(Err(broke)), _) => {
                return Poll::Ready(broke.select(Outcome::ClientBroke, Outcome::BackendBroke));
            }
            (_, Poll::Ready(Err(broke))) => {
                return Poll::Ready(broke.select(Outcome::BackendBroke, Outcome::ClientBroke));
            }
            (Poll::Ready(Ok(())), Poll::Ready(Ok(()))) => return Poll::Ready(Outcome::Finished),
            _ => {}
        }

        let has_moved = self.up.moved != up_before || self.down.moved != down_before;
        if let Poll::Ready(outcome) = self.poll_reset(cx, has_moved) {
            return Poll::Ready(outcome);
        }

        if has_moved {
            self.moved_at = Instant::now();
            self.is_response_due = self.down.moved == down_before;
            if std::mem::take(&mut self.down.has_arrived) {
                let record = if self.is_upgraded { Load::record_upgraded_data } else { Load::record_success };
                record(self.load, self.moved_at.into());
            }
        }

        while alarm.poll(cx, self.moved_at + self.timeout()).is_ready() {
            if self.has_keepalive {
                return Poll::Ready(Outcome::Idle);
            }

            self.has_keepalive = true;
            // Leave a tunnel connection alone: it has a shorter keepalive of its own, which keeps NAT mappings open.
            if !self.backend.is_tunnel() {
                keep_alive(self.backend.tcp());
            }
        }

        Poll::Pending
    }

    /// Ready if a side that is not being read has reset its connection. `has_moved` says whether bytes moved in this
    /// poll.
    #[inline]
    fn poll_reset(&mut self, cx: &mut Context<'_>, has_moved: bool) -> Poll<Outcome> {
        // Watch for a reset by the client while no read would detect it: the client has half-closed, or the backend
        // accepts no more bytes. Skip this while data flows and the waker is already registered, because each poll
        // takes a lock.
        let is_watched = has_moved && self.client_reset.is_some();
        if let Some(client) = self.client.plain()
            && !(self.up.awaits_data() || is_watched)
            && self.client_reset.get_or_insert_with(|| Box::pin(broken(client))).as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Outcome::ClientBroke);
        }

        let is_unread_tls = self.client.plain().is_none() && !self.up.is_waiting;
        if is_unread_tls && self.poll_tls_reset(cx).is_ready() {
            return Poll::Ready(Outcome::ClientBroke);
        }

        if let Some(backend) = self.backend.plain()
            && self.down.is_done
            && self.backend_reset.get_or_insert_with(|| Box::pin(broken(backend))).as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Outcome::BackendBroke);
        }

        Poll::Pending
    }

    /// Ready if the connection of a TLS client has failed. It uses a timer, because [`broken`] would borrow the stream,
    /// whose reads and writes need exclusive access.
    #[cold]
    fn poll_tls_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let timer = self.client_reset.get_or_insert_with(|| Box::pin(tokio::time::sleep(RESET_CHECK_INTERVAL)));
            ready!(timer.as_mut().poll(cx));
            self.client_reset = None;

            if let Ok(Some(_)) = self.client.tcp().take_error() {
                return Poll::Ready(());
            }
        }
    }
}

/// Reads and discards input until the peer closes its side, for at most `idle` or [`LINGER_MAX`].
async fn linger(side: &mut StreamRef<'_>, idle: Duration) {
    let rest = async {
        let mut buffer = buffer::take_read_buffer();
        while poll_fn(|cx| side.poll_read(cx, &mut buffer)).await.is_ok_and(|count| count > 0) {}
        buffer::return_read_buffer(Some(buffer));
    };

    let is_still_open = tokio::time::timeout(idle.min(LINGER_MAX), rest).await.is_err();
    if is_still_open && side.is_tunnel() {
        scrimp_tunnel::reset_if_delivered(side.tcp());
    }
}

/// Waits for an error on a connection without TLS.
async fn broken(stream: &TcpStream) {
    let _ = stream.ready(Interest::ERROR).await;
}

/// The connection that failed, as seen by one direction.
enum BrokenSide {
    From,
    To,
}

impl BrokenSide {
    /// Returns `from` if the sender's connection failed, else `to`.
    fn select(&self, from: Outcome, to: Outcome) -> Outcome {
        match self {
            Self::From => from,
            Self::To => to,
        }
    }
}

/// Whether a direction has input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Readiness {
    Unknown,
    /// Input is available. This state is detected without taking the runtime's lock.
    Readable,
    /// No input is available, and the runtime will wake the task when some arrives.
    Registered,
}

/// One direction of a relay. Holds no buffer and no pipe while it is idle.
struct Direction<'a> {
    /// Its bytes from `start` to `end` have been read but not yet written.
    buffer: Option<Vec<u8>>,
    start: usize,
    end: usize,
    pipe: Option<Pipe>,
    bulk: Bulk,
    /// `None` if the application has no bandwidth limit.
    throttle: Option<Box<Throttle>>,
    /// Tracks the frame boundaries in the bytes that were read. Only set for the backend's side of a WebSocket.
    boundaries: Option<Box<Boundaries>>,
    /// The receiver's TLS layer may still hold written bytes.
    needs_flush: bool,
    is_eof: bool,
    is_done: bool,
    /// A read error that came right after the buffered bytes. It is reported once they are written.
    broke: Option<io::Error>,
    readiness: Readiness,
    /// Whether nothing is buffered, so that this direction waits for input to read.
    is_waiting: bool,
    /// All available input was read, so the next read returns bytes that have newly arrived.
    is_drained: bool,
    /// Newly arrived bytes were read, which proves that the sender is alive. Bytes that were queued in the kernel
    /// because of a slow receiver do not prove that.
    has_arrived: bool,
    /// Whether the first read began with a TLS record. `None` before that read.
    is_tls: Option<bool>,
    /// Number of reads and writes that moved bytes.
    moved: u64,
    counter: Option<&'a Counter>,
}

impl<'a> Direction<'a> {
    fn new(ahead: Bytes, counter: Option<&'a Counter>) -> Self {
        let end = ahead.len();
        Self {
            buffer: (end > 0).then(|| ahead.into()),
            start: 0,
            end,
            pipe: None,
            bulk: Bulk::default(),
            throttle: None,
            boundaries: None,
            needs_flush: false,
            is_eof: false,
            is_done: false,
            broke: None,
            readiness: Readiness::Unknown,
            is_waiting: false,
            is_drained: true,
            has_arrived: false,
            is_tls: None,
            moved: 0,
            counter,
        }
    }

    /// Ready when all bytes and the EOF have been passed on. `is_last` means that the other direction has already
    /// finished: the connection is about to close then, so the EOF needs no system call of its own.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut StreamRef<'_>,
        to: &mut StreamRef<'_>,
        is_last: bool,
    ) -> Poll<Result<(), BrokenSide>> {
        self.update_readiness(from);
        if self.awaits_data() {
            return Poll::Pending;
        }

        if std::mem::take(&mut self.is_waiting)
            && self.readiness == Readiness::Readable
            && let (Some(from), Some(to)) = (from.plain(), to.plain())
            && !self.bulk.is_active()
            && self.throttle.is_none()
        {
            self.forward_directly(cx, from, to)?;
            if self.awaits_data() {
                return Poll::Pending;
            }
        }

        let mut has_read = false;
        while !self.is_done {
            let count = ready!(self.advance(cx, from, to, is_last))?;

            // Yield only after a write, so that the bytes which were just read need not wait for the next turn.
            if has_read && count == 0 {
                ready!(scheduler::poll_continue(cx));
            }
            has_read |= count > 0;
        }

        Poll::Ready(Ok(()))
    }

    /// Whether there is nothing to do until input arrives, and the runtime will wake the task then.
    fn awaits_data(&self) -> bool {
        self.is_waiting && self.readiness == Readiness::Registered
    }

    /// Checks whether new input has arrived. Call it once at the start of each poll.
    fn update_readiness(&mut self, from: &StreamRef<'_>) {
        if self.readiness == Readiness::Registered && from.plain().is_some_and(is_readable) {
            self.readiness = Readiness::Readable;
        }
    }

    /// Performs the next step: writes what is buffered, flushes, passes on the EOF, or reads. Returns the number of
    /// bytes read.
    fn advance(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut StreamRef<'_>,
        to: &mut StreamRef<'_>,
        is_last: bool,
    ) -> Poll<Result<usize, BrokenSide>> {
        if let (Some(pipe), Some(to)) = (self.pipe.as_mut().filter(|pipe| pipe.held() > 0), to.plain()) {
            ready!(pipe.poll_empty(cx, to)).map_err(|_| BrokenSide::To)?;
            self.moved += 1;
            return Poll::Ready(Ok(0));
        }

        if !self.waiting().is_empty() {
            return self.write(cx, to).map_ok(|()| 0).map_err(|_| BrokenSide::To);
        }

        if self.needs_flush {
            ready!(to.poll_flush(cx)).map_err(|_| BrokenSide::To)?;
            self.needs_flush = false;
        }

        if self.is_eof {
            let closes_now = is_last && to.plain().is_some();
            if !closes_now {
                ready!(to.poll_close_write(cx)).map_err(|_| BrokenSide::To)?;
            }
            self.is_done = true;
            self.release();
            return Poll::Ready(Ok(0));
        }

        self.read(cx, from, to).map_err(|_| BrokenSide::From)
    }

    /// Fast path for small messages: one read and one write while nothing is buffered. Leaves the rest to
    /// [`Self::advance`].
    fn forward_directly(&mut self, cx: &mut Context<'_>, from: &TcpStream, to: &TcpStream) -> Result<(), BrokenSide> {
        self.readiness = Readiness::Unknown;
        let buffer = self.buffer.insert(buffer::take_read_buffer());
        let received = receive(from, buffer).map_err(|_| BrokenSide::From)?;
        self.start = 0;
        self.end = received.unwrap_or(0);
        match received {
            Some(count @ 1..) => self.record_read(count),
            Some(_) => self.is_eof = true,
            None => {}
        }

        if self.end > 0 {
            self.read_more(cx, from);
            self.follow_messages();
        }

        // Write now only if the input is exhausted. Otherwise more bytes, an EOF or an error follow, which `advance`
        // handles.
        if self.readiness == Readiness::Registered {
            if let Some(sent @ 1..) = transmit(to, self.waiting(), SendFlags::empty()).map_err(|_| BrokenSide::To)? {
                self.start = sent;
                self.moved += 1;
            }

            // Set `is_drained`, which means that the next read returns fresh bytes, only if everything was written.
            // Otherwise the next bytes may wait in the kernel for long, so reading them does not prove that the sender
            // is still alive.
            if self.start == self.end {
                self.is_drained = true;
                self.is_waiting = true;
                buffer::return_read_buffer(self.buffer.take());
            }
        }

        Ok(())
    }

    /// Tracks the WebSocket frames in a buffer that was just filled. If a drain is closing the connection, truncates
    /// the buffer at the next message boundary.
    #[inline]
    fn follow_messages(&mut self) {
        if let (Some(boundaries), Some(buffer)) = (&mut self.boundaries, &self.buffer) {
            self.end = boundaries.pass(buffer.get(..self.end).unwrap_or_default());
        }
    }

    /// Counts bytes that were read.
    fn record_read(&mut self, count: usize) {
        if self.is_tls.is_none() {
            // A TLS record begins with its content type, from 20 to 23, and the major version 3 (RFC 8446, 5.1).
            self.is_tls = Some(matches!(self.waiting(), [20..=23, 3, ..]));
        }

        self.bulk.record(count);
        self.moved += 1;
        self.has_arrived |= std::mem::take(&mut self.is_drained);
        if let Some(counter) = self.counter {
            counter.add(count as u64);
        }
    }

    /// Returns the memory of the buffer in bytes.
    fn memory(&self) -> usize {
        self.buffer.as_ref().map_or(0, Vec::capacity)
    }

    /// Returns the buffered bytes that have not been written yet.
    fn waiting(&self) -> &[u8] {
        match &self.buffer {
            Some(buffer) => buffer.get(self.start..self.end).unwrap_or_default(),
            None => &[],
        }
    }

    fn write(&mut self, cx: &mut Context<'_>, to: &mut StreamRef<'_>) -> Poll<io::Result<()>> {
        let waiting = self.end - self.start;
        let permitted = match &mut self.throttle {
            Some(throttle) => ready!(throttle.poll_permit(cx, waiting)),
            None => waiting,
        };

        let bytes = self.waiting().get(..permitted).unwrap_or_default();
        let is_last = self.is_eof && permitted == waiting;
        let count = ready!(if is_last { to.poll_write_last(cx, bytes) } else { to.poll_write(cx, bytes) })?;
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }

        if let Some(throttle) = &mut self.throttle {
            throttle.record(count);
        }
        self.start += count;
        if self.start == self.end && self.buffer.as_ref().is_some_and(|bytes| bytes.len() != BUFFER_BYTES) {
            // This buffer held the bytes that were read before the relay began. Drop it instead of reusing it, because
            // it has the wrong size for reads.
            self.buffer = None;
        }

        self.needs_flush = to.plain().is_none();
        // Writes count as progress too: with a slow receiver, the next read has to wait until the whole buffer is
        // written.
        self.moved += 1;
        Poll::Ready(Ok(()))
    }

    fn read(&mut self, cx: &mut Context<'_>, from: &mut StreamRef<'_>, to: &StreamRef<'_>) -> Poll<io::Result<usize>> {
        if let Some(error) = self.broke.take() {
            return Poll::Ready(Err(error));
        }

        let polled = match (from.plain(), to.plain()) {
            _ if self.readiness == Readiness::Registered => Poll::Pending,
            (Some(tcp), Some(_)) if self.bulk.is_active() && self.take_pipe() => match self.fill(cx, tcp) {
                // This socket does not support splice. Nothing was read, so fall back to copying.
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => {
                    self.bulk.disable();
                    self.copy(cx, from)
                }
                filled => filled,
            },
            _ => self.copy(cx, from),
        };

        let count = match polled {
            Poll::Ready(read) => read?,
            Poll::Pending => {
                self.is_drained = true;
                if from.plain().is_some() && is_registered() {
                    self.readiness = Readiness::Registered;
                }
                self.is_waiting = true;
                self.release();
                return Poll::Pending;
            }
        };

        if count == 0 {
            self.is_eof = true;
        } else {
            self.record_read(count);
        }
        Poll::Ready(Ok(count))
    }

    /// Reads into the buffer. Returns the number of bytes, which is 0 at EOF.
    fn copy(&mut self, cx: &mut Context<'_>, from: &mut StreamRef<'_>) -> Poll<io::Result<usize>> {
        loop {
            // Wait for input before taking a buffer, so that an idle connection holds none.
            if std::mem::replace(&mut self.readiness, Readiness::Unknown) != Readiness::Readable {
                ready!(from.poll_readable(cx))?;
            }

            self.pipe = None;
            let buffer = self.buffer.get_or_insert_with(buffer::take_read_buffer);
            if let Some(count) = ready!(from.poll_receive(cx, buffer))? {
                self.start = 0;
                self.end = count;
                if count > 0
                    && let Some(tcp) = from.plain()
                {
                    self.read_more(cx, tcp);
                }

                let count = self.end;
                self.follow_messages();
                return Poll::Ready(Ok(count));
            }
        }
    }

    /// Reads again in case the EOF follows right after the buffered bytes, so that both can be passed on in one packet.
    /// That makes a connection with one short response 5 % cheaper. Makes no system call unless there is more input.
    fn read_more(&mut self, cx: &mut Context<'_>, from: &TcpStream) {
        let Some(room) = self.buffer.as_mut().and_then(|buffer| buffer.get_mut(self.end..)) else { return };
        if room.is_empty() {
            return;
        }

        match from.poll_read_ready(cx).map(|_| receive(from, room)) {
            Poll::Pending if is_registered() => self.readiness = Readiness::Registered,
            Poll::Pending => {}
            Poll::Ready(Ok(Some(0))) => self.is_eof = true,
            Poll::Ready(Ok(count)) => self.end += count.unwrap_or(0),
            Poll::Ready(Err(error)) => self.broke = Some(error),
        }
    }

    /// Splices input into the pipe, or reads it into the buffer where splice cannot go on. Returns the number of bytes,
    /// which is 0 at EOF.
    fn fill(&mut self, cx: &mut Context<'_>, from: &TcpStream) -> Poll<io::Result<usize>> {
        loop {
            self.readiness = Readiness::Unknown;
            ready!(from.poll_read_ready(cx))?;
            let Some(pipe) = &mut self.pipe else {
                return Poll::Ready(Err(io::ErrorKind::InvalidInput.into()));
            };

            let buffer = &mut self.buffer;
            let mut copied = 0;
            let filled = from.try_io(Interest::READABLE, || {
                match pipe.fill(from, usize::MAX) {
                    // The socket is empty, at EOF, or before an urgent byte. Fall through to a normal read, which can
                    // move past an urgent byte where splice cannot.
                    Ok(0) => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    done => return done,
                }

                let buffer = buffer.get_or_insert_with(buffer::take_read_buffer);
                copied = rustix::io::retry_on_intr(|| rustix::io::read(from, &mut buffer[..]))?;
                Ok(copied)
            });

            self.start = 0;
            self.end = copied;
            match filled {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return Poll::Ready(done),
            }
        }
    }

    /// Acquires a kernel pipe for splicing unless this direction already has one, and returns whether it has one now.
    /// If so, returns the read buffer to its pool, since it is not needed.
    fn take_pipe(&mut self) -> bool {
        if self.pipe.is_none() {
            self.pipe = Pipe::take();
        }
        if self.pipe.is_some() {
            buffer::return_read_buffer(self.buffer.take());
        }
        self.pipe.is_some()
    }

    /// Gives back the buffer and the pipe.
    fn release(&mut self) {
        buffer::return_read_buffer(self.buffer.take());
        self.pipe = None;
    }
}

impl Drop for Direction<'_> {
    fn drop(&mut self) {
        buffer::return_read_buffer(self.buffer.take());
    }
}

#[cfg(test)]
mod tests;
