//! The state that both ends of a tunnel connection for UDP need: the queue of outgoing frames, and the table of flows.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;

use super::drops;
use super::flows::Flows;
use super::frame::{self, Flow};

/// Datagrams are dropped while this many bytes wait for the connection.
const QUEUE_BYTES_MAX: usize = 256 * 1024;

/// Minimum free space for one read. It is the size of a TLS record.
const READ_BYTES: usize = 16 * 1024;

/// Minimum interval between two searches for idle flows.
const SWEEP_MIN: Duration = Duration::from_millis(100);

/// One end of a tunnel connection for UDP. `T` is the state of a flow.
#[derive(Debug)]
pub(super) struct Link<T> {
    /// The description of the application, for warnings.
    app: String,
    pub(super) flows: Mutex<Flows<T>>,
    queue: Mutex<Vec<u8>>,
    has_frames: Notify,
}

impl<T> Link<T> {
    pub(super) fn new(app: String, flows_max: usize) -> Self {
        Self { app, flows: Mutex::new(Flows::new(flows_max)), queue: Mutex::default(), has_frames: Notify::new() }
    }

    /// Queues a datagram for the other end. Drops it if the queue is full.
    pub(super) fn send(&self, flow: Flow, datagram: &[u8]) {
        let mut queue = self.queue.lock();
        if queue.len() < QUEUE_BYTES_MAX {
            frame::encode(flow, datagram, &mut queue);
            self.has_frames.notify_one();
        } else {
            drops::record(1, &self.app, "they come faster than the connection carries them");
        }
    }

    /// Writes the queued datagrams to `stream`, and passes the datagrams that arrive on it to `deliver`. Returns when
    /// the connection has closed.
    pub(super) async fn run(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        deliver: impl FnMut(Flow, &[u8]),
    ) -> io::Result<()> {
        let (reader, writer) = tokio::io::split(stream);
        let ended = tokio::select! {
            ended = read(reader, deliver) => ended,
            ended = self.write(writer) => ended,
        };

        self.count_lost(ended.as_ref().err().map_or(ErrorKind::UnexpectedEof, io::Error::kind));
        ended
    }

    /// Counts the datagrams that are lost because the connection has failed with `error`.
    fn count_lost(&self, error: ErrorKind) {
        let queue = self.queue.lock();
        let mut rest = &queue[..];
        let queued = std::iter::from_fn(|| frame::decode(&mut rest)).count();

        // After a timeout or a reset, an unknown number of datagrams is lost in transit, so count at least one.
        let has_lost_in_transit =
            matches!(error, ErrorKind::TimedOut | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe);
        drops::record(queued.max(has_lost_in_transit.into()), &self.app, error);
    }

    async fn write(&self, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
        loop {
            self.has_frames.notified().await;
            let frames = std::mem::take(&mut *self.queue.lock());
            writer.write_all(&frames).await?;
            writer.flush().await?;
        }
    }

    /// Sleeps for a quarter of `idle`, and then removes the flows that have been idle for at least `idle`. Returns
    /// whether any flow is left.
    pub(super) async fn sweep(&self, idle: Duration) -> bool {
        tokio::time::sleep((idle / 4).max(SWEEP_MIN)).await;
        let mut flows = self.flows.lock();
        flows.expire(Instant::now(), idle);
        !flows.is_empty()
    }
}

async fn read(mut reader: impl AsyncRead + Unpin, mut deliver: impl FnMut(Flow, &[u8])) -> io::Result<()> {
    // Between reads, the buffer holds at most one incomplete frame.
    let mut buffer = Vec::new();
    loop {
        buffer.reserve(READ_BYTES);
        if reader.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }

        let mut rest = &buffer[..];
        while let Some((flow, datagram)) = frame::decode(&mut rest) {
            deliver(flow, datagram);
        }
        buffer.drain(..buffer.len() - rest.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_are_dropped_while_the_queue_is_full() {
        let link = Link::<()>::new("dns".to_owned(), 1);
        (0..1000).for_each(|_| link.send(frame::REFUSED, &[0; 1016]));
        assert_eq!(link.queue.lock().len(), QUEUE_BYTES_MAX);
        assert!(drops::DROPPED.load(std::sync::atomic::Ordering::Relaxed) >= 744, "256 datagrams fit");

        link.count_lost(ErrorKind::ConnectionReset);
        assert!(drops::DROPPED.load(std::sync::atomic::Ordering::Relaxed) >= 1000);
    }
}
