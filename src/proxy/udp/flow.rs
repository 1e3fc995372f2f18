//! A UDP flow (one client and its backend), and the UDP state of a worker.

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::rc::Rc;
use std::sync::Arc;

use scrimp_pools::backend::Lease;
use scrimp_pools::pool::Pool;
use socket2::Socket;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::limit::admission::FlowSlot;
use crate::udp::flows::{FlowId, Flows};
use crate::udp::socket::Control;

/// Buffer size, larger than any datagram.
const BUFFER_BYTES: usize = 64 * 1024;

/// The flows of one worker.
#[derive(Debug)]
pub(crate) struct Udp {
    pub(crate) flows: RefCell<Flows<Entry>>,
    /// Notified when the first flow starts.
    pub(crate) flow_started: Notify,
    pub(crate) buffer: RefCell<Box<[u8]>>,
    pub(crate) control: RefCell<Control>,
}

impl Default for Udp {
    fn default() -> Self {
        Self {
            flows: RefCell::default(),
            flow_started: Notify::new(),
            buffer: RefCell::new(vec![0; BUFFER_BYTES].into_boxed_slice()),
            control: RefCell::default(),
        }
    }
}

/// An entry in a worker's table of UDP flows: the flow, and the resources that are released with it.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) flow: Rc<Flow>,
    /// The task that forwards the backend's replies.
    pub(crate) reply_task: AbortHandle,
    pub(crate) _slot: FlowSlot,
    /// The backends that this UDP flow has found unreachable since its client last got a reply.
    pub(crate) tried: Vec<SocketAddr>,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.reply_task.abort();
    }
}

/// A UDP flow: the state for relaying datagrams between one client and the backend chosen for it.
#[derive(Debug)]
pub(crate) struct Flow {
    pub(crate) listener: Rc<Listener>,
    pub(crate) client: SocketAddr,
    /// The address of this machine to which the client sends.
    pub(crate) local: IpAddr,
    pub(crate) backend: AsyncFd<Socket>,
    pub(crate) lease: Lease,
    /// The most recent version of the pool that still contained this flow's backend.
    pub(crate) pool: RefCell<Arc<Pool>>,
    /// The flow's id in its worker's table of UDP flows. `None` before it is inserted, and after the client was moved
    /// to another backend.
    pub(crate) id: Cell<Option<FlowId>>,
    /// When the oldest datagram that the backend has not replied to was sent to it. `None` if none was sent since its
    /// last reply.
    pub(crate) awaiting_since: Cell<Option<Instant>>,
    /// When the last datagram was sent.
    pub(crate) sent_at: Cell<Instant>,
    /// Whether a backend has ever replied to this client.
    pub(crate) has_reply: Cell<bool>,
    /// The network has reported that the backend is unreachable.
    pub(crate) is_unreachable: Cell<bool>,
}

/// A listening socket.
#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) socket: AsyncFd<Arc<UdpSocket>>,
    pub(crate) bound: SocketAddr,
}
