//! The rules of both ends of a framed tunnel connection. They do no I/O, so a test can try each order of events.

#[cfg(test)]
mod tests;

use super::frame::Frame;

/// The balancer's end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct BalancerEnd {
    pub(super) stage: Stage,
    /// How many bytes of the current response were received, modulo 2³².
    received: u32,
}

/// The state of the balancer's current request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    /// No request is in progress.
    #[default]
    Idle,
    /// The receipt has not arrived. All frames before it belong to the previous request.
    Sent,
    /// The application has received a byte of the request, and its response may arrive.
    Delivered,
    /// The application has closed its connection, and all its bytes were received.
    Closed,
    /// The connection to the application has failed after it received a byte of the request.
    Reset,
    /// The application has received no byte of the request.
    NotDelivered,
    /// The backend has sent a frame that is not allowed, such as data without a request.
    Broken,
}

impl BalancerEnd {
    /// Begins a request. Returns the frame to send before its first byte.
    pub(super) fn begin(&mut self, awaits_receipt: bool) -> Frame {
        self.stage = Stage::Sent;
        Frame::Request { received: std::mem::take(&mut self.received), awaits_receipt }
    }

    /// Handles a frame from the backend. The payload of a `Data` frame belongs to the response only if the stage is then
    /// [`Stage::Delivered`].
    pub(super) fn receive(&mut self, frame: Frame) {
        self.stage = match (self.stage, frame) {
            (Stage::Sent, Frame::Delivered) => Stage::Delivered,
            (Stage::Sent, Frame::NotDelivered) => Stage::NotDelivered,
            (Stage::Delivered, Frame::Closed) => Stage::Closed,
            (Stage::Delivered, Frame::Reset) => Stage::Reset,

            (Stage::Sent | Stage::Delivered, Frame::Data)
            | (Stage::Idle | Stage::Sent, Frame::Closed | Frame::Reset)
            | (_, Frame::Unknown) => self.stage,

            _ => Stage::Broken,
        };
    }

    /// Records that `count` bytes of the response were received.
    pub(super) fn count(&mut self, count: usize) {
        self.received = add_wrapping(self.received, count);
    }

    /// Ends a request whose response is complete. `keeps_alive` says whether that response allows another request on the
    /// application's connection. Returns a frame to send.
    pub(super) fn finish(&mut self, keeps_alive: bool) -> Option<Frame> {
        let is_open = self.stage == Stage::Delivered;
        if matches!(self.stage, Stage::Delivered | Stage::Closed | Stage::Reset) {
            self.stage = Stage::Idle;
        }

        (is_open && !keeps_alive).then_some(Frame::Close)
    }
}

/// The backend's end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct BackendEnd {
    pub(super) local: Local,
    /// How many bytes were read from the application since the current request began, modulo 2³².
    sent: u32,
    /// Whether the balancer waits for the receipt of the current request.
    is_receipt_awaited: bool,
    /// Whether the request was delivered, and its receipt was not sent yet.
    owes_receipt: bool,
}

/// The state of the backend's connection to the application.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Local {
    /// The connection is closed. The rest of the request is discarded.
    Disconnected,
    /// The request needs a new connection.
    Connecting,
    /// No byte of the request was written. Nothing is read, because it could not be the response.
    #[default]
    Unwritten,
    /// Both directions are copied.
    Open,
    /// A write has failed. The rest of the request is discarded, but the application may have sent a response.
    WriteFailed {
        /// Whether the write has received a reset. The kernel reports that only once, so a read would see a normal close.
        was_reset: bool,
    },
}

/// An event at the backend's end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// [`Frame::Request`] has arrived. `is_silent` says that the application's connection has no unread bytes, FIN or reset.
    Request {
        received: u32,
        awaits_receipt: bool,
        is_silent: bool,
    },
    /// [`Frame::Close`] has arrived.
    Close,
    Connected,
    ConnectFailed,
    /// At least one byte was written to the application.
    Written,
    WriteFailed {
        was_reset: bool,
    },
    /// This many bytes, at least one, were read from the application.
    Read(usize),
    /// A read has returned the end of the stream, or an error.
    ReadEnded {
        has_failed: bool,
    },
}

impl BackendEnd {
    /// Whether to write the request's bytes to the application.
    pub(super) fn writes(self) -> bool {
        matches!(self.local, Local::Unwritten | Local::Open)
    }

    /// Whether to read from the application.
    pub(super) fn reads(self) -> bool {
        matches!(self.local, Local::Open | Local::WriteFailed { .. })
    }

    /// Handles an event. Returns the frames to send, in order.
    pub(super) fn handle(&mut self, event: Event) -> [Option<Frame>; 2] {
        let frame = self.advance(event);

        // Hold the receipt back until there is another frame, unless the balancer waits for it. That saves a packet for each
        // request.
        let sends_receipt = self.owes_receipt && (frame.is_some() || self.is_receipt_awaited);
        self.owes_receipt &= !sends_receipt;
        [sends_receipt.then_some(Frame::Delivered), frame]
    }

    fn advance(&mut self, event: Event) -> Option<Frame> {
        match (event, self.local) {
            (Event::Request { received, awaits_receipt, is_silent }, _) => {
                // After surplus bytes, whether already sent or still unread, more of them could pass as the next response.
                let is_reusable = self.writes() && is_silent && received == self.sent;
                let local = if is_reusable { Local::Unwritten } else { Local::Connecting };
                *self = Self { local, sent: 0, is_receipt_awaited: awaits_receipt, owes_receipt: false };
            }
            (Event::Close, _) => self.local = Local::Disconnected,
            (Event::Connected, _) => self.local = Local::Unwritten,

            (Event::ConnectFailed, _) | (Event::WriteFailed { .. }, Local::Unwritten) => {
                self.local = Local::Disconnected;
                return Some(Frame::NotDelivered);
            }
            (Event::Written, before) => {
                self.local = Local::Open;
                self.owes_receipt |= before == Local::Unwritten;
            }
            (Event::WriteFailed { was_reset }, _) => self.local = Local::WriteFailed { was_reset },

            (Event::Read(count), _) => {
                self.sent = add_wrapping(self.sent, count);
                return Some(Frame::Data);
            }
            (Event::ReadEnded { has_failed }, before) => {
                self.local = Local::Disconnected;
                let is_reset = has_failed || before == Local::WriteFailed { was_reset: true };
                return Some(if is_reset { Frame::Reset } else { Frame::Closed });
            }
        }

        None
    }
}

/// Adds `count` to a counter of bytes. The counters of both ends differ only by the bytes in flight, which are far fewer than 2³².
#[allow(clippy::cast_possible_truncation)]
fn add_wrapping(counter: u32, count: usize) -> u32 {
    counter.wrapping_add(count as u32)
}
