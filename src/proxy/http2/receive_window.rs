//! Auto-tuning of HTTP/2 flow-control windows: they grow with the bandwidth-delay product of the connection.
//!
//! A peer can send one window in each round trip. 64 KiB are enough in a local network, but allow only 1.3 MB a second
//! if a round trip takes 50 ms. So windows grow while bodies are forwarded as quickly as they arrive. They shrink when
//! bodies pile up, or when memory is short. A peer may fill its window at any time, so a larger window is reserved in
//! full in the memory budget.
//!
//! The stream windows of a client never shrink. Chromium acknowledges a smaller window before it sends the DATA frames
//! that it has already queued, and `h2` then resets the upload with FLOW_CONTROL_ERROR. If memory is short, only the
//! window of the client's connection shrinks, which limits all its streams.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

use crate::limit::memory::{Account, Charge};

/// The smallest window of a stream: a peer may always have this many bytes in flight that the proxy has not forwarded.
pub(crate) const STREAM_BYTES_MIN: u32 = 64 * 1024;

/// The largest window of a stream: about 120 MB a second at a round trip of 50 ms.
const STREAM_BYTES_MAX: u32 = 8 << 20;

/// A flow-control window that is used up in less than this time does not grow. The round trip must be very short then,
/// so the window does not limit the sender's throughput.
const FAST: Duration = Duration::from_millis(1);

/// An HTTP/2 flow-control window does not grow if the sender takes longer than this to use it up. The window is then
/// large enough for any round-trip time.
const SLOW: Duration = Duration::from_millis(250);

/// The auto-tuned HTTP/2 flow-control windows for receiving on one connection: that of the connection, and that of its
/// streams.
pub(crate) struct ReceiveWindow {
    /// The base size of the connection's flow-control window in bytes. It applies while the stream windows have their
    /// minimum size.
    connection_bytes: u32,
    /// How many streams can fill an enlarged stream window at once without exhausting the connection's window for the
    /// other streams.
    large_streams: u32,
    /// On a client connection, the largest stream window announced so far, below which it must not shrink. `None` on a
    /// backend connection, whose stream windows may shrink.
    stream_floor: Option<Cell<u32>>,
    /// The flow-control window of each stream, in bytes.
    stream_bytes: Cell<u32>,
    /// The stream window size (`stream_bytes`) that was last announced to the peer.
    announced: Cell<u32>,
    /// The bytes reserved in the memory budget for flow-control windows that have grown beyond their minimum size.
    reserved: Charge,
    /// Bytes that were received but not forwarded yet.
    held: Cell<usize>,
    /// Bytes forwarded since `since`.
    forwarded: Cell<usize>,
    since: Cell<Instant>,
}

impl ReceiveWindow {
    pub(crate) fn new(account: &Rc<Account>, connection_bytes: u32, large_streams: u32) -> Self {
        Self {
            connection_bytes,
            large_streams,
            stream_floor: None,
            stream_bytes: Cell::new(STREAM_BYTES_MIN),
            announced: Cell::new(STREAM_BYTES_MIN),
            reserved: account.charge(0),
            held: Cell::new(0),
            forwarded: Cell::new(0),
            since: Cell::new(Instant::now()),
        }
    }

    /// Creates the flow-control windows for a client connection. The connection's window has room for one stream with
    /// an enlarged window, such as a large upload.
    pub(crate) fn of_client(account: &Rc<Account>, connection_bytes: u32) -> Self {
        let mut window = Self::new(account, connection_bytes, 1);
        window.stream_floor = Some(Cell::new(STREAM_BYTES_MIN));
        window
    }

    /// Records that `count` body bytes were received, and are held in memory until they are forwarded.
    pub(crate) fn add_held(&self, count: usize) {
        self.held.set(self.held.get() + count);
    }

    /// Records that `count` received bytes were forwarded or dropped. Reconsiders the window size each time a whole
    /// window has passed.
    pub(crate) fn remove_held(&self, count: usize) {
        self.held.set(self.held.get() - count);
        let forwarded = self.forwarded.get() + count;
        self.forwarded.set(forwarded);

        // After the window has shrunk, the peer may still use the rest of its old one. So release the reservation only
        // as fast as bytes are forwarded.
        let reserved = self.reserved.bytes();
        let needed = self.extra_bytes(self.stream_bytes.get());
        self.reserved.set(reserved.saturating_sub(count).max(needed));

        if forwarded >= self.stream_bytes.get() as usize {
            let now = Instant::now();
            self.resize(self.better_size(now - self.since.get()));
            self.since.set(now);
            self.forwarded.set(0);
        }
    }

    /// Returns the next size of the stream windows in bytes, given the `time` that it took to forward one whole window.
    fn better_size(&self, time: Duration) -> u32 {
        let size = self.stream_bytes.get();
        let held = self.held.get();

        // Shrink the windows when received bytes pile up, but only on a backend connection. A client's stream windows
        // cannot shrink, so only its connection window would, and one stalled body could then fill it and block the
        // other streams.
        let piles_up = self.stream_floor.is_none() && held > size as usize / 4 * 3;
        if self.reserved.account().is_short() || piles_up {
            (size / 4).max(STREAM_BYTES_MIN)
        } else if (FAST..SLOW).contains(&time) && held <= size as usize / 2 {
            (8 * size).min(STREAM_BYTES_MAX)
        } else {
            size
        }
    }

    /// Sets the stream windows to `size` bytes. Growth is capped so that it takes at most half of the spare memory.
    fn resize(&self, mut size: u32) {
        let reserved = self.reserved.bytes();
        let available = reserved + self.reserved.account().spare() / 2;
        while self.extra_bytes(size) > available && size > self.stream_bytes.get() {
            size = (size / 2).max(self.stream_bytes.get());
        }

        self.stream_bytes.set(size);
        self.reserved.set(reserved.max(self.extra_bytes(size)));
    }

    /// Returns how many bytes the connection's window needs beyond `connection_bytes` if the stream windows have this
    /// size.
    fn extra_bytes(&self, size: u32) -> usize {
        if size > STREAM_BYTES_MIN { (self.large_streams * size) as usize } else { 0 }
    }

    /// Whether the peer may still be entitled to a flow-control window above the minimum size, so that memory is
    /// reserved for it.
    pub(crate) fn is_large(&self) -> bool {
        self.reserved.bytes() > 0
    }

    /// Resets the windows to their smallest size, and releases the reserved memory. Call it only while the connection
    /// has no streams, so that the peer cannot send any data.
    pub(crate) fn reset(&self) {
        self.stream_bytes.set(STREAM_BYTES_MIN);
        self.reserved.set(0);
    }

    /// Announces a changed stream window through `set_stream`, which returns false while the peer has not acknowledged
    /// an earlier change. Returns the new window of the connection, or `None` if there is nothing to announce now.
    ///
    /// `open` is the number of open streams. If it exceeds `large_streams`, the windows return to their smallest size.
    pub(crate) fn announce(&self, open: usize, set_stream: impl FnOnce(u32) -> bool) -> Option<u32> {
        if open > self.large_streams as usize {
            self.resize(STREAM_BYTES_MIN);
        }

        let size = self.stream_bytes.get();
        if size == self.announced.get() {
            return None;
        }

        let may_set_streams = self.stream_floor.as_ref().is_none_or(|floor| size > floor.get());
        if may_set_streams {
            if !set_stream(size) {
                return None;
            }
            if let Some(floor) = &self.stream_floor {
                floor.set(size);
            }
        }

        self.announced.set(size);
        Some(self.connection_bytes + self.extra_bytes(size) as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates forwarding one full stream window of data in `time`. Returns the resulting window size in KiB.
    fn forward(window: &ReceiveWindow, time: Duration) -> u32 {
        let bytes = window.stream_bytes.get() as usize;
        window.since.set(Instant::now() - time);
        window.add_held(bytes);
        window.remove_held(bytes);
        window.stream_bytes.get() / 1024
    }

    #[test]
    fn windows_grow_with_the_distance() {
        let window = ReceiveWindow::new(&Account::standalone(128 << 20), 1000, 1);
        let after = |millis| forward(&window, Duration::from_millis(millis));
        assert_eq!(window.better_size(Duration::from_micros(900)), STREAM_BYTES_MIN, "a local network");
        assert_eq!([50, 300, 50, 50, 50].map(after), [512, 512, 4096, 8192, 8192]);

        assert_eq!(window.announce(0, |_| false), None, "an earlier change is not confirmed");
        assert_eq!(window.announce(0, |size| size == 8 << 20), Some((8 << 20) + 1000));
        assert_eq!(window.announce(0, |_| true), None);

        // The window shrinks when received bytes pile up.
        window.add_held(7 << 20);
        assert_eq!(after(50), 2048);
        assert_eq!(window.announce(0, |_| true), Some((2 << 20) + 1000));

        // The windows return to their smallest size when too many streams share the connection.
        assert_eq!(window.announce(2, |_| true), Some(1000));
    }

    #[test]
    fn stream_windows_of_a_client_never_shrink() {
        let memory = Account::standalone(128 << 20);
        let window = ReceiveWindow::of_client(&memory, 1000);
        let next = || forward(&window, Duration::from_millis(50));
        assert_eq!([next(), next()], [512, 4096]);
        assert_eq!(window.announce(0, |size| size == 4 << 20), Some((4 << 20) + 1000));

        // A client's window keeps its size even if received bytes pile up.
        window.add_held(4 << 20);
        assert_eq!(next(), 4096);

        // When other requests take all memory, only the connection's window shrinks.
        let _others = memory.charge(128 << 20);
        assert_eq!(next(), 1024);
        assert_eq!(window.announce(0, |size| panic!("stream windows shrink to {size}")), Some((1 << 20) + 1000));
    }

    #[test]
    fn windows_share_the_memory() {
        let memory = Account::standalone(128 << 20);
        let spare = memory.spare();
        let windows: Vec<ReceiveWindow> = (0..100).map(|_| ReceiveWindow::new(&memory, 0, 1)).collect();

        for _ in 0..10 {
            let sizes: Vec<u32> = windows.iter().map(|window| forward(window, Duration::from_millis(50))).collect();
            assert!(sizes.iter().any(|size| *size > 64), "{sizes:?}");
            let reserved: usize = windows.iter().map(|window| window.reserved.bytes()).sum();
            assert!(reserved == memory.bytes() && reserved <= spare / 2, "{reserved}");
        }

        drop(windows);
        assert_eq!(memory.spare(), spare);
    }
}
