//! State that all streams of a client's connection share.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::forward::client::Client;
use crate::http2::receive_window::ReceiveWindow;
use crate::http2::wire::Wire;
use crate::server::http2::footprint::Footprint;
use crate::server::http2::send_budget::SendBudget;

/// The connection's initial receive window: how many bytes a client may send, on all streams together, before they are
/// forwarded.
pub(crate) const WINDOW_BYTES: u32 = 512 * 1024;

/// Once the request heads that wait for a backend total this many bytes, nothing more is read from the client. That
/// cannot deadlock, because these heads can be sent without further input. Heads of requests whose body is received
/// first do not count.
const WAITING_BYTES_MAX: usize = 256 * 1024;

/// Up to this many bytes of request heads may always be kept after they were sent, for a retry with another backend.
/// More are kept only while there is spare memory.
const KEPT_BYTES_MIN: usize = 256 * 1024;

/// A client's connection.
pub(crate) struct Session {
    pub(crate) client: Rc<Client>,
    pub(crate) wire: Wire,
    pub(crate) budget: Rc<SendBudget>,
    pub(crate) window: Rc<ReceiveWindow>,
    pub(crate) footprint: Footprint,
    /// Number of requests in progress.
    pub(crate) open: Cell<usize>,
    pub(crate) idle_since: Cell<Instant>,
    /// Total bytes of the request heads that were not sent to a backend yet.
    waiting_bytes: Cell<usize>,
    /// Total bytes of the request heads that are kept for a retry.
    kept_bytes: Cell<usize>,
    /// Wakes the task that reads from the client.
    reader: RefCell<Option<Waker>>,
    /// Lets only one request at a time connect to a backend while slots for backend connections are scarce.
    pub(crate) connect_permit: Semaphore,
}

impl Session {
    pub(crate) fn new(client: Rc<Client>, wire: Wire) -> Self {
        let account = &client.account;
        Self {
            budget: Rc::new(SendBudget::new(account)),
            window: Rc::new(ReceiveWindow::of_client(account, WINDOW_BYTES)),
            footprint: Footprint::new(account, client.config.limits.header_bytes),
            client,
            wire,
            open: Cell::new(0),
            idle_since: Cell::new(Instant::now()),
            waiting_bytes: Cell::new(0),
            kept_bytes: Cell::new(0),
            reader: RefCell::new(None),
            connect_permit: Semaphore::new(1),
        }
    }

    /// Whether frames wait to be written.
    pub(crate) fn is_sending(&self) -> bool {
        !self.budget.is_empty() || self.wire.blocked_since().is_some()
    }

    /// Whether no request is in progress and all responses were written.
    pub(crate) fn is_idle(&self) -> bool {
        self.open.get() == 0 && !self.is_sending()
    }

    /// Ready when another request may be accepted.
    pub(crate) fn poll_room(&self, cx: &Context<'_>) -> Poll<()> {
        if self.waiting_bytes.get() < WAITING_BYTES_MAX {
            return Poll::Ready(());
        }

        *self.reader.borrow_mut() = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// The state of a request's head in the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Head {
    /// The head was not sent to a backend yet.
    Waiting,
    /// The head was sent to a backend, and is kept for a retry.
    Kept,
    Freed,
}

/// A request in progress. It counts in its [`Session`] until it is dropped.
pub(crate) struct OpenRequest {
    pub(crate) session: Rc<Session>,
    /// Size of the request's head in bytes.
    pub(crate) header_bytes: usize,
    head: Head,
    /// How many other requests were in progress when this one arrived.
    pub(crate) others: usize,
}

impl OpenRequest {
    pub(crate) fn new(session: &Rc<Session>, header_bytes: usize) -> Self {
        let others = session.open.get();
        session.open.set(others + 1);
        session.waiting_bytes.set(session.waiting_bytes.get() + header_bytes);
        Self { session: Rc::clone(session), header_bytes, head: Head::Waiting, others }
    }

    /// Records that the request's head was sent to a backend. Returns whether the memory limits allow keeping it for a
    /// retry.
    pub(crate) fn record_head_sent(&mut self) -> bool {
        if self.head == Head::Waiting {
            self.head_freed();

            let session = &self.session;
            let kept = session.kept_bytes.get() + self.header_bytes;
            let may_keep = kept <= KEPT_BYTES_MIN || self.header_bytes <= session.client.account.spare() / 2;
            if may_keep {
                session.kept_bytes.set(kept);
                self.head = Head::Kept;
            }
        }

        self.head == Head::Kept
    }

    /// Records that the request's head was freed, so that its bytes no longer count against the connection's limits.
    pub(crate) fn head_freed(&mut self) {
        let session = &self.session;
        match std::mem::replace(&mut self.head, Head::Freed) {
            Head::Waiting => {
                session.waiting_bytes.set(session.waiting_bytes.get() - self.header_bytes);
                if let Some(reader) = session.reader.take() {
                    reader.wake();
                }
            }
            Head::Kept => session.kept_bytes.set(session.kept_bytes.get() - self.header_bytes),
            Head::Freed => {}
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.head_freed();

        let session = &self.session;
        session.open.set(session.open.get() - 1);
        session.idle_since.set(Instant::now());

        if std::thread::panicking() {
            session.client.worker.shared.counters.panics.inc();
        }
    }
}
