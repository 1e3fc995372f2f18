//! Zero-copy forwarding with `splice(2)`: moves bytes from one socket to another through a pipe in the kernel.
//!
//! A pipe is filled only when it is empty. Otherwise `EAGAIN` could mean a full pipe as well as an empty socket, and
//! EOF could be seen before all earlier bytes are written. A connection holds a pipe only while bytes are in transit.
//! The empty pipe then returns to the worker's pool for the next connection.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, pipe_with, splice};
use tokio::io::Interest;
use tokio::net::TcpStream;

/// Requested size of a pipe: 64 slots, each of which holds a packet or more. The kernel's default of 16 slots is too
/// small, because 23 KiB of packets from a network card fill it.
const PIPE_BYTES: usize = 256 * 1024;

/// Minimum size of a pipe, which is the kernel's default. A smaller pipe is not worth its two file descriptors.
const PIPE_BYTES_MIN: usize = 64 * 1024;

/// How many empty pipes a worker keeps.
const PIPES_KEPT: usize = 16;

/// A direction counts as a bulk transfer once this many bytes have arrived in consecutive reads of [`LARGE_BYTES`] or
/// more.
const BULK_BYTES: usize = 64 * 1024;

/// Minimum size of a read that counts towards a bulk transfer. Copying fewer bytes is faster than splicing them.
const LARGE_BYTES: usize = 8 * 1024;

/// After this many small reads in a row, a direction no longer counts as a bulk transfer.
const SMALL_MAX: u8 = 4;

thread_local! {
    static PIPES: RefCell<Pipes> = const { RefCell::new(Pipes { kept: Vec::new(), open: 0, limit: 16 }) };
}

/// The pipes of one worker.
struct Pipes {
    /// Empty pipes that wait to be reused.
    kept: Vec<Ends>,
    /// Number of open pipes, both in use and kept.
    open: usize,
    limit: usize,
}

struct Ends {
    reader: OwnedFd,
    writer: OwnedFd,
}

/// Sets how many pipes this thread may have. Each takes two file descriptors.
pub(crate) fn set_pipe_limit(limit: usize) {
    PIPES.with_borrow_mut(|pipes| pipes.limit = limit);
}

/// A pipe with the number of bytes in it.
pub(crate) struct Pipe {
    ends: Option<Ends>,
    held: usize,
}

impl Pipe {
    /// Takes an empty pipe. Returns `None` if the worker has too many, or if there are no file descriptors or memory
    /// left.
    pub(crate) fn take() -> Option<Self> {
        PIPES.with_borrow_mut(|pipes| {
            if let Some(ends) = pipes.kept.pop() {
                return Some(Self { ends: Some(ends), held: 0 });
            }

            if pipes.open >= pipes.limit {
                return None;
            }

            let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;

            // The kernel limits the total size of an unprivileged user's pipes. Beyond that limit new pipes are tiny,
            // so this worker stops opening more.
            let is_large = || fcntl_getpipe_size(&writer).is_ok_and(|bytes| bytes >= PIPE_BYTES_MIN);
            if fcntl_setpipe_size(&writer, PIPE_BYTES).is_err() && !is_large() {
                pipes.limit = pipes.open;
                return None;
            }

            pipes.open += 1;
            Some(Self { ends: Some(Ends { reader, writer }), held: 0 })
        })
    }

    /// Returns the number of bytes in the pipe.
    pub(crate) fn held(&self) -> usize {
        self.held
    }

    /// Reads the remaining bytes out of the pipe, and returns them.
    pub(crate) fn into_bytes(mut self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.held];
        while let Some(ends) = &self.ends
            && self.held > 0
        {
            let at = bytes.len() - self.held;
            match rustix::io::read(&ends.reader, &mut bytes[at..]) {
                Err(Errno::INTR) => {}
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => self.held -= read?,
            }
        }

        Ok(bytes)
    }

    /// Moves at most `limit` available bytes from a socket into the pipe, which must be empty. Returns their number, or
    /// 0 at EOF.
    pub(crate) fn fill(&mut self, from: impl AsFd, limit: usize) -> io::Result<usize> {
        let ends = match &self.ends {
            Some(ends) if self.held == 0 => ends,
            _ => return Err(io::ErrorKind::InvalidInput.into()),
        };

        self.held = retry(|| splice(&from, None, &ends.writer, None, limit.min(PIPE_BYTES), flags()))?;
        Ok(self.held)
    }

    /// Like [`Self::fill`], but waits until the socket is readable.
    pub(crate) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        from: &TcpStream,
        limit: usize,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(from.poll_read_ready(cx))?;
            match from.try_io(Interest::READABLE, || self.fill(from, limit)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return Poll::Ready(done),
            }
        }
    }

    /// Moves bytes from the pipe to a socket. Ready when some were moved.
    pub(crate) fn poll_empty(&mut self, cx: &mut Context<'_>, to: &TcpStream) -> Poll<io::Result<usize>> {
        loop {
            ready!(to.poll_write_ready(cx))?;
            match to.try_io(Interest::WRITABLE, || self.empty(to)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return Poll::Ready(done),
            }
        }
    }

    /// Moves bytes from the pipe to a socket, and returns how many.
    fn empty(&mut self, to: impl AsFd) -> io::Result<usize> {
        let Some(ends) = &self.ends else {
            return Err(io::ErrorKind::InvalidInput.into());
        };

        let count = retry(|| splice(&ends.reader, None, &to, None, self.held, flags()))?;
        if count == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }

        self.held = self.held.saturating_sub(count);
        Ok(count)
    }
}

/// Returns the flags for `splice`. Omits `MORE`, with which the kernel would hold back the last bytes until more
/// follow.
fn flags() -> SpliceFlags {
    SpliceFlags::MOVE | SpliceFlags::NONBLOCK
}

/// Calls `splice` again for as long as a signal interrupts it.
fn retry(mut splice: impl FnMut() -> rustix::io::Result<usize>) -> io::Result<usize> {
    loop {
        match splice() {
            Err(Errno::INTR) => {}
            other => return Ok(other?),
        }
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        let Some(ends) = self.ends.take() else { return };
        let is_empty = self.held == 0;

        // Ignore the error: the pool of pipes is already destroyed if the thread is exiting.
        let _ = PIPES.try_with(|pipes| {
            let mut pipes = pipes.borrow_mut();
            if is_empty && pipes.kept.len() < PIPES_KEPT {
                pipes.kept.push(ends);
            } else {
                pipes.open -= 1;
            }
        });
    }
}

/// Detects whether one direction of a connection carries so much data that `splice` pays off.
#[derive(Debug, Default)]
pub(crate) struct Bulk {
    /// The bytes of the current streak of large reads.
    bytes: usize,
    /// Small reads since the last large one.
    small_reads: u8,
    is_disabled: bool,
}

impl Bulk {
    pub(crate) fn is_active(&self) -> bool {
        self.bytes >= BULK_BYTES && !self.is_disabled
    }

    /// Turns splicing off for this direction, because its socket does not support it.
    pub(crate) fn disable(&mut self) {
        self.is_disabled = true;
    }

    /// Records a read of `bytes` bytes.
    pub(crate) fn record(&mut self, bytes: usize) {
        if bytes >= LARGE_BYTES {
            self.bytes = self.bytes.saturating_add(bytes);
            self.small_reads = 0;
        } else if !self.is_active() || self.small_reads + 1 >= SMALL_MAX {
            self.bytes = 0;
            self.small_reads = 0;
        } else {
            self.small_reads += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let one = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (one, listener.accept().unwrap().0)
    }

    #[test]
    fn large_pieces_make_bulk_and_small_ones_end_it() {
        let mut bulk = Bulk::default();
        for _ in 0..1000 {
            bulk.record(LARGE_BYTES - 1);
        }
        assert!(!bulk.is_active(), "small pieces are never bulk");

        (0..7).for_each(|_| bulk.record(LARGE_BYTES));
        assert!(!bulk.is_active());
        bulk.record(1);
        (0..7).for_each(|_| bulk.record(LARGE_BYTES));
        assert!(!bulk.is_active(), "a small piece restarts the count");
        bulk.record(LARGE_BYTES);
        assert!(bulk.is_active());

        for _ in 0..10 {
            (1..SMALL_MAX).for_each(|_| bulk.record(1));
            bulk.record(LARGE_BYTES);
        }
        assert!(bulk.is_active());

        (0..SMALL_MAX).for_each(|_| bulk.record(1));
        assert!(!bulk.is_active());
    }

    #[test]
    fn pipes_are_limited_and_reused_when_empty() {
        set_pipe_limit(2);
        let (mut far, near) = pair();
        let one = Pipe::take().unwrap();
        let mut two = Pipe::take().unwrap();
        assert!(Pipe::take().is_none());

        drop(one);
        let one = Pipe::take().unwrap();
        far.write_all(b"left behind").unwrap();
        assert_eq!(two.fill(&near, usize::MAX).unwrap(), 11);
        assert!(two.fill(&near, usize::MAX).is_err(), "the pipe is not empty");

        drop((one, two));
        let pipes = [Pipe::take().unwrap(), Pipe::take().unwrap()];
        assert!(Pipe::take().is_none());

        let (mut other, to) = pair();
        for mut pipe in pipes {
            far.write_all(b"new").unwrap();
            assert_eq!((pipe.fill(&near, usize::MAX).unwrap(), pipe.empty(&to).unwrap(), pipe.held()), (3, 3, 0));
            let mut read = [0; 3];
            other.read_exact(&mut read).unwrap();
            assert_eq!(&read, b"new", "no bytes of an earlier connection");
        }
    }

    #[test]
    fn end_is_seen_when_the_pipe_is_empty() {
        let (mut far, near) = pair();
        far.write_all(b"the last").unwrap();
        drop(far);

        let mut pipe = Pipe::take().unwrap();
        assert_eq!(pipe.fill(&near, usize::MAX).unwrap(), 8);
        let (mut other, to) = pair();
        assert_eq!(pipe.empty(&to).unwrap(), 8);

        assert_eq!(pipe.fill(&near, usize::MAX).unwrap(), 0);
        drop(to);
        let mut read = String::new();
        other.read_to_string(&mut read).unwrap();
        assert_eq!(read, "the last");
    }
}
