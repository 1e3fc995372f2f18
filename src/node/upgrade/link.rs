//! The protocol of a binary upgrade, between the old process and the new one. The old one first passes its sockets, and
//! then both send lines of text.
//!
//! ```text
//!  old process                               new process
//!  starts it with all sockets ─────────────► reads its configuration and takes the sockets
//!  takes the same paths       ◄── prepared ─ announces its lb.direct
//!  sends an OldNode           ── node ─────► keeps the routes, certificates and list of removed backends
//!  pauses its gossip          ── begin ────► joins the cluster, checks the result, opens its ports
//!                             ◄── ready ────
//!  tells systemd              ── finish ───► is this node now
//!  finishes its connections   ── open ─────► counts them for backends that drain
//!  closes streams to backends ◄── drains ─── lists the backends that drain
//! ```
//!
//! Until `finish`, the old process can resume. The new one may send `failed` with a reason at any time, and must do so
//! as early as it can: after `begin`, it gets all new tunnel connections, and requests that need one wait. Both skip the
//! lines that they do not know, so that later versions can add more.

use std::io;
use std::os::unix::net::UnixStream as StdStream;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

/// The environment variable that tells a process to replace its parent. Its standard input is then the link to that
/// parent.
pub(crate) const VARIABLE: &str = "SCRIMP_REPLACES";

/// Maximum length of a line of the upgrade protocol. It is large, because the `node` message holds all certificates and
/// routes, and the list of removed backends.
const LINE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// One end of the connection between the old and the new process during a binary upgrade.
#[derive(Debug)]
pub(crate) struct Link {
    stream: BufReader<UnixStream>,
    /// The bytes of the next line that have been received so far.
    line: Vec<u8>,
}

impl Link {
    pub(crate) fn new(stream: StdStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self { stream: BufReader::new(UnixStream::from_std(stream)?), line: Vec::new() })
    }

    /// Sends one line to the other process: the message type `word`, a space, and the payload `text`.
    pub(crate) async fn send(&mut self, word: &str, text: &str) -> io::Result<()> {
        self.stream.write_all(format!("{word} {text}\n").as_bytes()).await
    }

    /// Receives the next line as a word and the text after it. Returns `None` when the other process has closed the
    /// link. This is cancellation safe.
    pub(crate) async fn receive(&mut self) -> io::Result<Option<(String, String)>> {
        let room = LINE_BYTES_MAX.saturating_sub(self.line.len() as u64);
        match (&mut self.stream).take(room).read_until(b'\n', &mut self.line).await {
            // A reset means that the other process has exited with unread data, so treat it like a close.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            read => read?,
        };

        let line = String::from_utf8(std::mem::take(&mut self.line)).map_err(io::Error::other)?;
        let Some(line) = line.strip_suffix('\n') else { return Ok(None) };
        let (word, text) = line.split_once(' ').unwrap_or((line, ""));
        Ok(Some((word.to_owned(), text.to_owned())))
    }
}
