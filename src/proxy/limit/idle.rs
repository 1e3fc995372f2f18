//! The idle keep-alive clients of one worker, which are evicted when connection slots run out.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::net::IpAddr;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::time::Instant;

use crate::io::lru::{List, Table};

/// Minimum idle time before a client can be evicted. Until then, it may be about to send another request.
pub(crate) const IDLE_MIN: Duration = Duration::from_secs(1);

/// When an idle client must be evicted, it is chosen among this many clients that have been idle longest.
const COMPARED: usize = 32;

/// The idle keep-alive clients of one worker thread.
#[derive(Default)]
pub(crate) struct IdleClients {
    inner: RefCell<Inner>,
}

#[derive(Default)]
struct Inner {
    /// All clients that have been idle at least once.
    clients: Table<Client>,
    idle: List,
}

struct Client {
    address: IpAddr,
    waker: Option<Waker>,
    state: State,
    idle_since: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Busy,
    Idle,
    /// The client was evicted: its task was woken to close the connection.
    Closing,
}

impl IdleClients {
    /// Whether no client is idle.
    pub(crate) fn is_empty(&self) -> bool {
        self.inner.borrow().idle.len() == 0
    }

    /// Wakes the tasks of all idle clients.
    pub(crate) fn wake(&self) {
        let inner = self.inner.borrow();
        inner.clients.iter(&inner.idle).filter_map(|(_, client)| client.waker.as_ref()).for_each(Waker::wake_by_ref);
    }

    /// Evicts an idle client. Among the clients that have been idle longest, it picks one of the address with the most
    /// `connections`. Returns `false` if no client has been idle for [`IDLE_MIN`].
    pub(crate) fn close_one(&self, now: Instant, connections: impl Fn(IpAddr) -> usize) -> bool {
        let mut inner = self.inner.borrow_mut();
        let found = inner
            .clients
            .iter(&inner.idle)
            .take(COMPARED)
            .take_while(|(_, client)| now.saturating_duration_since(client.idle_since) >= IDLE_MIN)
            .min_by_key(|(_, client)| Reverse(connections(client.address)));
        let Some((at, client)) = found else { return false };

        if let Some(waker) = &client.waker {
            waker.wake_by_ref();
        }
        inner.end_idle(at, State::Closing);
        true
    }
}

impl Inner {
    /// Takes the client at position `at` off the idle list, and sets its `state`, which must not be `Idle`.
    fn end_idle(&mut self, at: u32, state: State) {
        let Some(client) = self.clients.get_mut(at) else { return };
        if std::mem::replace(&mut client.state, state) == State::Idle {
            self.clients.unlink(&mut self.idle, at);
        }
    }
}

/// A connection's handle to its entry in [`IdleClients`]. It exists whether the client is idle or busy.
pub(crate) struct IdleClient {
    idle_clients: Rc<IdleClients>,
    address: IpAddr,
    /// The client's index in the table of `idle_clients`. `None` until it is idle for the first time.
    at: Option<u32>,
}

impl IdleClient {
    pub(crate) fn new(idle_clients: &Rc<IdleClients>, address: IpAddr) -> Self {
        Self { idle_clients: Rc::clone(idle_clients), address, at: None }
    }

    /// Marks the client as idle since `idle_since`. The task of `cx` is woken when it must close.
    pub(crate) fn set_idle(&mut self, cx: &Context<'_>, idle_since: Instant) {
        let mut inner = self.idle_clients.inner.borrow_mut();
        let Inner { clients, idle } = &mut *inner;
        let address = self.address;
        let at = *self
            .at
            .get_or_insert_with(|| clients.insert(Client { address, waker: None, state: State::Busy, idle_since }));
        let Some(client) = clients.get_mut(at) else { return };

        if !client.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            client.waker = Some(cx.waker().clone());
        }

        if client.state == State::Busy {
            client.state = State::Idle;
            client.idle_since = idle_since;
            clients.link(idle, at);
        }
    }

    /// Marks the client as busy: it has sent something.
    pub(crate) fn set_busy(&mut self) {
        if let Some(at) = self.at {
            self.idle_clients.inner.borrow_mut().end_idle(at, State::Busy);
        }
    }

    /// Whether the client was chosen for eviction, and has sent nothing since.
    pub(crate) fn must_close(&self) -> bool {
        let inner = self.idle_clients.inner.borrow();
        self.at.and_then(|at| inner.clients.get(at)).is_some_and(|client| client.state == State::Closing)
    }
}

impl Drop for IdleClient {
    fn drop(&mut self) {
        let Some(at) = self.at else { return };

        let mut inner = self.idle_clients.inner.borrow_mut();
        inner.end_idle(at, State::Busy);
        let client = inner.clients.remove(at);

        // Release the borrow before dropping the waker. It may be the last owner of its task, whose destructor can
        // borrow the table again.
        drop(inner);
        drop(client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_idle_longest_is_closed_first() {
        let idle_clients = Rc::new(IdleClients::default());
        let cx = Context::from_waker(Waker::noop());
        let now = Instant::now();
        let mut clients = [0, 1, 2, 3].map(|_| IdleClient::new(&idle_clients, [192, 0, 2, 1].into()));
        for client in &mut clients {
            client.set_idle(&cx, now);
        }

        // The first client has sent another request, and the last one has left.
        clients[0].set_busy();
        clients[0].set_idle(&cx, now + IDLE_MIN);
        let [first, second, third, last] = clients;
        drop(last);
        assert!(!idle_clients.close_one(now, |_| 1), "none has been idle for long enough");

        let later = now + IDLE_MIN;
        for (is_found, closing) in
            [(true, [false, true, false]), (true, [false, true, true]), (false, [false, true, true])]
        {
            assert_eq!(idle_clients.close_one(later, |_| 1), is_found);
            assert_eq!([&first, &second, &third].map(IdleClient::must_close), closing);
        }
        assert!(idle_clients.close_one(later + IDLE_MIN, |_| 1) && first.must_close());

        let mut again = second;
        again.set_busy();
        assert!(!again.must_close(), "it has sent another request");

        drop((first, again, third));
        assert_eq!(idle_clients.inner.borrow().clients.positions(), 0);
    }

    #[test]
    fn address_with_most_connections_is_closed_first() {
        let idle_clients = Rc::new(IdleClients::default());
        let now = Instant::now();
        let mut clients = [1, 3, 2, 3].map(|last| IdleClient::new(&idle_clients, [192, 0, 2, last].into()));
        for client in &mut clients {
            client.set_idle(&Context::from_waker(Waker::noop()), now);
        }

        let connections = |address| if address == IpAddr::from([192, 0, 2, 3]) { 2 } else { 1 };
        let closing = || {
            assert!(idle_clients.close_one(now + IDLE_MIN, connections));
            clients.each_ref().map(IdleClient::must_close)
        };

        assert_eq!(closing(), [false, true, false, false]);
        assert_eq!(closing(), [false, true, false, true]);
        assert_eq!(closing(), [true, true, false, true]);
    }
}
