//! A FastCGI client for the role "responder". Each request has a connection of its own, because a kept one holds a worker.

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
use tokio_util::task::AbortOnDropHandle;

// The types of records, from section 8 of the specification.
const BEGIN_REQUEST: u8 = 1;
const END_REQUEST: u8 = 3;
const PARAMS: u8 = 4;
const STDIN: u8 = 5;
const STDOUT: u8 = 6;
const STDERR: u8 = 7;

const CONTENT_BYTES_MAX: usize = u16::MAX as usize;
/// The longest pause in a request's body, as in nginx. A worker waits meanwhile.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// How PHP logs an error that ends a script. `END_REQUEST` does not tell.
const FATAL_ERRORS: [&str; 2] = ["PHP message: PHP Fatal error", "PHP message: PHP Parse error"];

/// The socket of an FPM.
pub(crate) struct Client {
    socket: PathBuf,
    /// Requests wait here, and not in the kernel. So no script runs for a visitor who has given up.
    workers: Arc<Semaphore>,
}

impl Client {
    pub(crate) fn new(socket: PathBuf, workers: u16) -> Self {
        Self { socket, workers: Arc::new(Semaphore::new(workers.into())) }
    }

    /// Sends the result of [`encode_head`], and begins to send the body. A script may answer before it has read that.
    pub(crate) async fn send(&self, head: &[u8], body: Incoming) -> io::Result<Output> {
        let worker = Arc::clone(&self.workers).acquire_owned().await.map_err(io::Error::other)?;
        let (reader, mut writer) = UnixStream::connect(&self.socket).await?.into_split();
        writer.write_all(head).await?;
        let upload = Some(AbortOnDropHandle::new(tokio::spawn(upload(body, writer))));
        Ok(Output { reader: BufReader::new(reader), upload, has_crashed: false, _worker: worker })
    }
}

fn record(kind: u8, content: &[u8]) -> Vec<u8> {
    let [high, low] = (content.len() as u16).to_be_bytes();
    // The version, the type, the id of the request, the length, and no padding.
    [&[1, kind, 0, 1, high, low, 0, 0], content].concat()
}

/// Encodes the beginning of a request. Returns `None` if a variable does not fit into one record, which FPM demands.
pub(crate) fn encode_head(variables: &[(String, Vec<u8>)]) -> Option<Vec<u8>> {
    // The content selects the role "responder" (1), without the flag that keeps the connection open.
    let mut head = record(BEGIN_REQUEST, &[0, 1, 0, 0, 0, 0, 0, 0]);

    let mut content = Vec::new();
    for (name, value) in variables {
        // The highest bit marks a length of four bytes.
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

/// Reads the whole body even if FPM takes no more. Otherwise the kernel resets the client's connection, with the response.
async fn upload(mut body: Incoming, mut writer: OwnedWriteHalf) {
    while let Some(frame) = tokio::time::timeout(BODY_TIMEOUT, body.frame()).await.transpose() {
        let Ok(Ok(frame)) = frame else { return };
        for part in frame.into_data().unwrap_or_default().chunks(CONTENT_BYTES_MAX) {
            let _ = writer.write_all(&record(STDIN, part)).await;
        }
    }
    let _ = writer.write_all(&record(STDIN, &[])).await;
}

/// The standard output of a script. Dropping it closes the connection.
pub(crate) struct Output {
    reader: BufReader<OwnedReadHalf>,
    upload: Option<AbortOnDropHandle<()>>,
    /// Whether a fatal error has ended the script.
    pub(crate) has_crashed: bool,
    _worker: OwnedSemaphorePermit,
}

impl Output {
    /// Returns the next bytes, or `None` when the script has ended. The end of the connection before that is an error.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let record = self.read_record().await.map_err(|error| match error.kind() {
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => io::Error::other("its worker has died"),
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
                // FPM also writes a script's errors to its own log.
                (STDERR, text) => {
                    self.has_crashed |= FATAL_ERRORS.iter().any(|error| String::from_utf8_lossy(&text).contains(error));
                }
                _ => {}
            }
        }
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
