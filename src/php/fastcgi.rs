//! A FastCGI client for the role "responder". Each request uses a new connection, because a keep-alive connection would
//! occupy a PHP worker.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

// The record types, from section 8 of the FastCGI specification.
const BEGIN_REQUEST: u8 = 1;
const END_REQUEST: u8 = 3;
const PARAMS: u8 = 4;
const STDIN: u8 = 5;
const STDOUT: u8 = 6;
const STDERR: u8 = 7;

/// Maximum size of a record's content, whose length field has 16 bits.
const CONTENT_BYTES_MAX: usize = u16::MAX as usize;

/// Timeout between two reads of a request's body, as in nginx. A stalled upload occupies a PHP worker.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The log messages by which a fatal error in a script is recognized. The `END_REQUEST` record does not report such an
/// error.
const FATAL_ERRORS: [&str; 2] = ["PHP message: PHP Fatal error", "PHP message: PHP Parse error"];

/// A client for the Unix socket of PHP-FPM.
pub(crate) struct Client {
    socket: PathBuf,
    /// One permit per PHP worker. Requests queue here rather than in the socket's backlog, so that no script runs for a
    /// visitor who has already disconnected.
    workers: Arc<Semaphore>,
    /// The time after which FPM kills a script.
    timeout: Duration,
}

impl Client {
    pub(crate) fn new(socket: PathBuf, workers: u16, timeout: Duration) -> Self {
        Self { socket, workers: Arc::new(Semaphore::new(workers.into())), timeout }
    }

    /// Sends `head`, the result of [`encode_head`], and uploads the body in a background task, because a script may
    /// respond before it has read the body.
    pub(crate) async fn send(&self, head: &[u8], body: Incoming) -> io::Result<Output> {
        let worker = Arc::clone(&self.workers).acquire_owned().await.map_err(io::Error::other)?;

        // FPM looks for overdue scripts three times in each timeout.
        let deadline = Instant::now() + self.timeout;
        let give_up_at = deadline + self.timeout / 3 + Duration::from_secs(1);

        let (reader, mut writer) = UnixStream::connect(&self.socket).await?.into_split();
        writer.write_all(head).await?;

        let upload = Some(AbortOnDropHandle::new(tokio::spawn(upload(body, writer))));
        Ok(Output { reader: BufReader::new(reader), upload, has_crashed: false, deadline, give_up_at, _worker: worker })
    }
}

fn record(kind: u8, content: &[u8]) -> Vec<u8> {
    let [high, low] = (content.len() as u16).to_be_bytes();
    // The record's header: version, type, request id (2 bytes), content length (2 bytes), padding length, and a
    // reserved byte.
    [&[1, kind, 0, 1, high, low, 0, 0], content].concat()
}

/// Encodes the beginning of a request. Returns `None` if a variable is too large for one record, because FPM cannot
/// read a variable that spans records.
pub(crate) fn encode_head(variables: &[(String, Vec<u8>)]) -> Option<Vec<u8>> {
    // The content selects the role "responder" (1), without the flag that keeps the connection open.
    let mut head = record(BEGIN_REQUEST, &[0, 1, 0, 0, 0, 0, 0, 0]);

    let mut content = Vec::new();
    for (name, value) in variables {
        // Always encode a length in four bytes, which FastCGI marks by the highest bit.
        let lengths = [name.len(), value.len()].map(|length| (length as u32 | 1 << 31).to_be_bytes());
        let pair = [lengths.as_flattened(), name.as_bytes(), value].concat();
        if pair.len() > CONTENT_BYTES_MAX {
            return None;
        }

        if content.len() + pair.len() > CONTENT_BYTES_MAX {
            head.extend(record(PARAMS, &std::mem::take(&mut content)));
        }
        content.extend(pair);
    }

    Some([head, record(PARAMS, &content), record(PARAMS, &[])].concat())
}

/// Sends a request's body to FPM. Keeps reading the body even if FPM accepts no more: with unread data, the kernel
/// would reset the client's connection, and the response would be lost.
async fn upload(mut body: Incoming, mut writer: OwnedWriteHalf) {
    while let Some(frame) = tokio::time::timeout(BODY_TIMEOUT, body.frame()).await.transpose() {
        let Ok(Ok(frame)) = frame else { return };
        for part in frame.into_data().unwrap_or_default().chunks(CONTENT_BYTES_MAX) {
            let _ = writer.write_all(&record(STDIN, part)).await;
        }
    }

    let _ = writer.write_all(&record(STDIN, &[])).await;
}

/// Returns the error for a script that FPM has killed.
pub(crate) fn timed_out() -> io::Error {
    io::Error::other("it was killed at the time limit. If it needs longer, raise --timeout")
}

/// The standard output of a script. Dropping it closes the connection.
pub(crate) struct Output {
    reader: BufReader<OwnedReadHalf>,
    upload: Option<AbortOnDropHandle<()>>,
    /// Whether a fatal error has aborted the script.
    pub(crate) has_crashed: bool,
    /// The earliest time at which FPM kills the script.
    deadline: Instant,
    /// The time at which FPM has certainly killed the script. The caller must drop this value then, even if the
    /// connection is still open: a command that the script has started keeps it open.
    pub(crate) give_up_at: Instant,
    _worker: OwnedSemaphorePermit,
}

impl Output {
    /// Returns the next bytes of output, or `None` when the script has finished. It is an error if the connection
    /// closes before that.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let record = self.read_record().await.map_err(|error| match error.kind() {
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => self.lost_worker(),
                _ => error,
            });

            match record? {
                (STDOUT, content) if !content.is_empty() => return Ok(Some(content.into())),
                (END_REQUEST, _) => {
                    // Let the upload finish in the background, so that the client's whole body is read.
                    if let Some(upload) = self.upload.take() {
                        upload.detach();
                    }
                    return Ok(None);
                }
                // Only look for fatal errors. Logging is not needed, because FPM writes a script's errors to its own
                // log.
                (STDERR, text) => {
                    self.has_crashed |= FATAL_ERRORS.iter().any(|error| String::from_utf8_lossy(&text).contains(error));
                }
                _ => {}
            }
        }
    }

    /// Returns the error for a connection that has closed before the script has finished.
    fn lost_worker(&self) -> io::Error {
        if Instant::now() >= self.deadline { timed_out() } else { io::Error::other("its worker has died") }
    }

    async fn read_record(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let [_, kind, _, _, high, low, padding, _] = self.reader.read_u64().await?.to_be_bytes();
        let length = usize::from(u16::from_be_bytes([high, low]));

        let mut content = vec![0; length + usize::from(padding)];
        self.reader.read_exact(&mut content).await?;
        content.truncate(length);
        Ok((kind, content))
    }
}
