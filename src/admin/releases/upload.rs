//! Turns the body of a request into a blocking reader, with only a few pieces in memory.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::Body;
use bytes::{Buf as _, Bytes};
use http_body_util::BodyExt as _;
use scrimp_report::releases::Upload;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Maximum number of pieces that wait for the reader. The server's buffer limits the size of each.
const PIECES_MAX: usize = 16;

/// Time after which a sender that is silent is given up.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// The size of an upload so far.
#[derive(Debug, Default)]
pub(super) struct Received(AtomicU64);

impl Received {
    pub(super) fn megabytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed) / 1_000_000
    }
}

/// Starts a task that reads `body`. Once the reader is dropped, the task discards the rest, until the connection ends.
pub(super) fn relay(body: Body) -> (Upload, Arc<Received>) {
    let (sender, pieces) = mpsc::channel(PIECES_MAX);
    let received = Arc::<Received>::default();

    let counter = Arc::clone(&received);
    tokio::spawn(async move {
        if let Err(error) = copy(body, &sender, &counter).await {
            let _ = sender.send(Err(error)).await;
        }
    });
    (Upload(Box::new(Reader { pieces, piece: Bytes::new() })), received)
}

async fn copy(mut body: Body, pieces: &mpsc::Sender<io::Result<Bytes>>, received: &Received) -> io::Result<()> {
    let silent = |_| io::Error::other(format!("nothing has arrived for {} s", SILENCE_MAX.as_secs()));

    while let Some(frame) = timeout(SILENCE_MAX, body.frame()).await.map_err(silent)? {
        if let Ok(piece) = frame.map_err(io::Error::other)?.into_data() {
            received.0.fetch_add(piece.len() as u64, Ordering::Relaxed);
            let _ = pieces.send(Ok(piece)).await;
        }
    }
    Ok(())
}

struct Reader {
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    piece: Bytes,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let Some(piece) = self.pieces.blocking_recv() else { return Ok(0) };
            self.piece = piece?;
        }
        (&mut self.piece).reader().read(buffer)
    }
}
