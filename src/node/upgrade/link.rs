//! The protocol of a binary upgrade, between the old process and the new one. After the sockets, both send lines of
//! text.
//!
//! ```text
//!  old process                               new process
//!  starts it with all sockets ─────────────► reads its configuration and takes the sockets
//!                             ◄── prepared ─
//!  pauses its gossip          ── begin ────► joins the cluster and opens its ports
//!                             ◄── ready ────
//!  tells systemd              ── finish ───► is this node now
//!  finishes its connections
//! ```
//!
//! Until `finish`, the old process can go on as before. The new one may send `failed` with a reason at any time.

use std::io;
use std::os::unix::net::UnixStream as StdStream;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

/// Environment variable of a process that must replace its parent. Its standard input is the connection.
pub(crate) const VARIABLE: &str = "SCRIMP_REPLACES";

/// Maximum length of a line. The addresses of 4,096 members take at most half of it.
const LINE_BYTES_MAX: u64 = 512 * 1024;

/// One end of the connection.
#[derive(Debug)]
pub(crate) struct Link(BufReader<UnixStream>);

impl Link {
    pub(crate) fn new(stream: StdStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self(BufReader::new(UnixStream::from_std(stream)?)))
    }

    /// Sends a word, and further text after a space.
    pub(crate) async fn send(&mut self, word: &str, text: &str) -> io::Result<()> {
        self.0.write_all(format!("{word} {text}\n").as_bytes()).await
    }

    /// Receives the next line as a word and the text after it. Returns `None` at the end of the connection.
    pub(crate) async fn receive(&mut self) -> io::Result<Option<(String, String)>> {
        let mut line = String::new();
        match (&mut self.0).take(LINE_BYTES_MAX).read_line(&mut line).await {
            // The other process has ended without reading everything.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            read => read?,
        };
        let Some(line) = line.strip_suffix('\n') else { return Ok(None) };
        let (word, text) = line.split_once(' ').unwrap_or((line, ""));
        Ok(Some((word.to_owned(), text.to_owned())))
    }
}
