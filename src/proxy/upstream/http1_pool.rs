//! The keep-alive pool of HTTP/1.1 connections to backends. Each worker has its own.

use std::cell::RefCell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use foldhash::HashMap;
use scrimp_model::app::Protocol;
use scrimp_model::pass::PassDigest;
use scrimp_model::share::{Owner, Shares};
use scrimp_pools::backend::{Backend, Load};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use crate::io::buffer::Input;
use crate::io::stream::{Stream, has_input, is_closed_by_peer, is_readable};
use crate::limit::admission::{Admission, BackendSlot};

/// Number of idle connections of one worker to one backend that are preferred: the newest ones. They are enough for the
/// assets of a page, which a browser requests all at once.
const PREFERRED: usize = 32;

/// Number of idle connections of one worker from which it keeps only the [`PREFERRED`] ones. Idle connections do not
/// count against the memory budget, and this many take about 10 MB in the tunnel.
const CROWDED: usize = 1024;

/// Idle timeout of a pooled connection.
const IDLE_AGE_MAX: Duration = Duration::from_secs(60);

/// Idle timeout of the [`PREFERRED`] tunnel connections. It is long, because replacing one takes up to 4 round trips,
/// which each visitor of a quiet site would wait for.
const TUNNEL_IDLE_AGE_MAX: Duration = Duration::from_hours(1);

/// How long a connection may have been idle to be used for a request that cannot be retried. Applications close idle
/// connections, some after only a second. If a request crosses with that close, the proxy cannot know whether it was
/// processed. In the tunnel the backend would report that, but the older connection itself may be dead, and only a new one
/// is tested before use.
pub(crate) const IDLE_AGE_MAX_NO_RETRY: Duration = Duration::from_millis(900);

/// A connection to a backend that is available for one request. It is kept in a box, because each request moves it
/// about ten times.
pub(crate) struct Upstream {
    pub(crate) stream: Stream,
    /// Bytes that were read but not processed yet.
    pub(crate) input: Input,
    /// The connection's slot in the limit on backend connections. `None` for the one connection that each client may
    /// always have, regardless of that limit.
    pub(crate) slot: Option<BackendSlot>,
    /// The SNI of the connection, if it depends on the request.
    pub(crate) server_name: Option<Box<str>>,
    /// Whether the connection is reserved for one client because of NTLM or Negotiate: see `upstream::private`.
    pub(crate) is_private: bool,
}

impl Upstream {
    pub(crate) fn new(stream: Stream, slot: Option<BackendSlot>, server_name: Option<Box<str>>) -> Self {
        Self { stream, input: Input::of_backend(), slot, server_name, is_private: false }
    }

    /// Whether the backend has neither closed the idle connection nor sent unexpected bytes.
    ///
    /// The runtime notices such events a little later than the kernel. With `checks_kernel`, a system call closes that
    /// gap. Without it, there is a system call only if the runtime has seen an event on the socket.
    #[inline]
    pub(super) fn is_silent(&mut self, checks_kernel: bool) -> bool {
        let Self { stream, input, .. } = self;
        let is_silent = stream.plain().is_some_and(|tcp| !is_readable(tcp)) || {
            // Use `unconstrained`, because a task that has used up its tokio budget would always get `Pending` and see
            // an empty socket.
            let reading = pin!(unconstrained(poll_fn(|cx| input.poll_fill(cx, stream))));
            reading.poll(&mut Context::from_waker(Waker::noop())).is_pending()
        };

        if !is_silent || !checks_kernel {
            return is_silent;
        }

        // A frame may only report that the application has closed its connection. The backend then connects again, so
        // the tunnel connection is usable unless it was closed itself.
        let is_framed = stream.framing().is_some();
        if is_framed { !is_closed_by_peer(stream.tcp()) } else { !has_input(stream.tcp()) }
    }

    /// Ends a request whose response was read completely. `keeps_alive` says whether the application accepts another request
    /// on its connection. Returns whether this connection can be reused.
    #[inline]
    pub(crate) fn finish_request(&mut self, keeps_alive: bool) -> bool {
        match &mut self.stream {
            Stream::Plain(_) | Stream::Tls(_) => keeps_alive,
            Stream::Tunnel(tunnel) => tunnel.finish_request(keeps_alive),
        }
    }

    /// Prepares the connection for the idle pool. Returns `false` if the limit on backend connections has no slot for
    /// it. The caller must then close it: each client may have only one connection beyond that limit, and may need it
    /// for another backend.
    #[inline]
    fn become_idle(&mut self, admission: &Arc<Admission>) -> bool {
        if self.slot.is_none() {
            self.slot = BackendSlot::take(admission, 0);
        }

        // Return the buffer to its pool: an idle connection needs none, and the worker's next read can reuse it while
        // it is still in the CPU cache.
        self.input.release();
        self.slot.is_some()
    }
}

/// Idle connections by backend. The most recently used one is taken first.
#[derive(Default)]
pub(crate) struct UpstreamPool {
    idle: RefCell<HashMap<Key, Vec<Idle>>>,
    /// Each idle connection holds a clone, so the reference count gives their number.
    counter: Rc<()>,
}

/// The address and the protocol of a backend, and its [`Backend::tunnel_pass`].
type Key = (SocketAddr, Protocol, Option<PassDigest>);

#[inline]
fn key(backend: &Backend) -> Key {
    (backend.address, backend.protocol, backend.tunnel_pass())
}

struct Idle {
    upstream: Box<Upstream>,
    load: Arc<Load>,
    owner: Owner,
    since: Instant,
    _counted: Rc<()>,
}

impl Idle {
    /// Whether a request can be sent over the connection: it has not expired, its backend accepts requests, and the
    /// backend has neither closed it nor sent bytes. If the request cannot be retried, the last check uses a system
    /// call to be certain.
    fn is_usable(&mut self, is_retryable: bool, now: Instant) -> bool {
        let age_max = if self.upstream.stream.tunnel().is_some() { TUNNEL_IDLE_AGE_MAX } else { IDLE_AGE_MAX };

        now.duration_since(self.since) < age_max
            && accepts_work(&self.load)
            && !self.upstream.stream.is_stale()
            && self.upstream.is_silent(!is_retryable)
    }
}

impl UpstreamPool {
    /// Takes an idle connection to this backend out of the pool. A request that cannot be retried only gets a
    /// connection that has been idle for less than [`IDLE_AGE_MAX_NO_RETRY`].
    pub(crate) fn take(
        &self,
        backend: &Backend,
        server_name: Option<&str>,
        is_retryable: bool,
        now: Instant,
    ) -> Option<Box<Upstream>> {
        let mut by_backend = self.idle.borrow_mut();
        let idle = by_backend.get_mut(&key(backend))?;
        let newest =
            |idle: &[Idle]| idle.iter().rposition(|entry| entry.upstream.server_name.as_deref() == server_name);

        // Try the connections from newest to oldest, and close those that are no longer usable.
        loop {
            let index = newest(idle)?;
            if !is_retryable && now.duration_since(idle.get(index)?.since) >= IDLE_AGE_MAX_NO_RETRY {
                return None;
            }

            let mut candidate = idle.remove(index);
            if candidate.is_usable(is_retryable, now) {
                return Some(candidate.upstream);
            }
        }
    }

    /// Puts a connection that has been idle since `since` into the pool. Closes it instead if its backend accepts no
    /// new requests, or if the limit on backend connections is reached and its owner has its share.
    pub(crate) fn keep(
        &self,
        admission: &Arc<Admission>,
        backend: &Backend,
        mut upstream: Box<Upstream>,
        since: Instant,
    ) {
        if !accepts_work(&backend.load) {
            return;
        }

        if !upstream.become_idle(admission) {
            let Some(slot) = self.take_slot_of_largest(backend.owner) else { return };
            upstream.slot = Some(slot);
        }

        let mut by_backend = self.idle.borrow_mut();
        let idle = by_backend.entry(key(backend)).or_default();
        if idle.len() >= PREFERRED && self.is_crowded(admission) {
            idle.remove(0);
        }

        let load = Arc::clone(&backend.load);
        idle.push(Idle { upstream, load, owner: backend.owner, since, _counted: Rc::clone(&self.counter) });
    }

    /// Whether idle connections take too much memory, or file descriptors that another worker may need. A worker can
    /// close only its own idle connections.
    fn is_crowded(&self, admission: &Admission) -> bool {
        Rc::strong_count(&self.counter) > CROWDED || !admission.has_spare_backend_slots()
    }

    /// Closes the oldest idle connection of the largest owner, and returns its slot. Returns `None` if `newcomer` already
    /// has its share of the idle connections.
    #[cold]
    fn take_slot_of_largest(&self, newcomer: Owner) -> Option<BackendSlot> {
        let mut by_backend = self.idle.borrow_mut();
        let shares: Shares = by_backend.values().filter_map(|idle| Some((idle.first()?.owner, idle.len()))).collect();
        let donor = shares.donor_for(newcomer)?;

        let of_donor = by_backend.values_mut().filter(|idle| idle.first().is_some_and(|first| first.owner == donor));
        let oldest = of_donor.min_by_key(|idle| idle[0].since)?;
        oldest.remove(0).upstream.slot.take()
    }

    /// Closes all idle connections to free file descriptors. Returns whether there were any.
    pub(crate) fn clear(&self) -> bool {
        let by_backend = std::mem::take(&mut *self.idle.borrow_mut());
        by_backend.values().any(|idle| !idle.is_empty())
    }

    /// Drops connections that are closed or old, or whose backend accepts no new requests.
    pub(crate) fn sweep(&self, admission: &Admission, now: Instant) {
        self.idle.borrow_mut().retain(|_, idle| {
            idle.retain_mut(|idle| idle.is_usable(true, now));

            // Only the newest connections may stay after the normal idle timeout, and only while the pool is not crowded.
            let preferred = if self.is_crowded(admission) { 0 } else { PREFERRED };
            let older = &idle[..idle.len().saturating_sub(preferred)];
            let expired = older.iter().take_while(|idle| now.duration_since(idle.since) >= IDLE_AGE_MAX).count();
            idle.drain(..expired);

            !idle.is_empty()
        });
    }
}

fn accepts_work(load: &Load) -> bool {
    !load.is_removed() && !load.is_unready()
}

#[cfg(test)]
mod tests {
    use scrimp_model::member::{Reach, Roster};
    use scrimp_model::name::Port;
    use scrimp_model::share::KeyOwner;
    use scrimp_pools::pool::{PoolInputs, Pools};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Returns a listener, and a backend with its address.
    async fn listening_backend() -> (TcpListener, Backend) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let roster = Roster::of_one(address, Protocol::Http, Port::new(80).unwrap(), Reach::Responds);
        let pools = Pools::default().next(&roster, &PoolInputs::default(), Instant::now().into());
        (listener, Backend::clone(&pools.routes[0].pool.backends[0]))
    }

    /// Returns limits under which half of `descriptors` are for extra backend connections.
    fn admission_with(descriptors: usize) -> Arc<Admission> {
        let mut admission = Admission::default();
        admission.descriptors = descriptors;
        Arc::new(admission)
    }

    #[tokio::test]
    async fn burst_keeps_its_connections_unless_descriptors_are_scarce() {
        let (listener, backend) = listening_backend().await;

        for (descriptors, expected) in [(1000, 64), (100, PREFERRED)] {
            let admission = admission_with(descriptors);
            let pool = UpstreamPool::default();
            let count = || pool.idle.borrow().values().flatten().count();

            let mut accepted = Vec::new();
            for _ in 0..64 {
                let stream = Stream::Plain(TcpStream::connect(backend.address).await.unwrap());
                accepted.push(listener.accept().await.unwrap());
                pool.keep(&admission, &backend, Box::new(Upstream::new(stream, None, None)), Instant::now());
            }
            pool.sweep(&admission, Instant::now());
            assert_eq!(count(), expected);

            pool.sweep(&admission, Instant::now() + IDLE_AGE_MAX);
            assert_eq!(count(), 0, "only tunnel connections stay longer");
        }
    }

    #[tokio::test]
    async fn post_takes_no_old_connection_in_place_of_a_closed_one() {
        let (listener, backend) = listening_backend().await;
        let admission = admission_with(1000);
        let pool = UpstreamPool::default();
        let start = Instant::now();
        let now = start + IDLE_AGE_MAX_NO_RETRY;

        let mut accepted = Vec::new();
        for since in [start, now] {
            let stream = Stream::Plain(TcpStream::connect(backend.address).await.unwrap());
            accepted.push(listener.accept().await.unwrap());
            pool.keep(&admission, &backend, Box::new(Upstream::new(stream, None, None)), since);
        }
        drop(accepted.pop());

        assert!(pool.take(&backend, None, false, now).is_none());
        assert!(pool.take(&backend, None, true, now).is_some());
    }

    #[tokio::test]
    async fn key_with_many_sites_leaves_idle_connections_to_another() {
        let (_listener, listening) = listening_backend().await;
        let address = listening.address;
        let admission = admission_with(16);
        let pool = UpstreamPool::default();

        let sites_of_flood = (1..=20).map(|port| ("flood", port));
        for (key, port) in sites_of_flood.clone().chain([("shop", 99); 10]).chain(sites_of_flood) {
            let backend = Backend {
                owner: KeyOwner::named(key).site(&format!("app-{port}").parse().unwrap()),
                address: SocketAddr::new(address.ip(), port),
                ..listening.clone()
            };
            let stream = Stream::Plain(TcpStream::connect(address).await.unwrap());
            pool.keep(&admission, &backend, Box::new(Upstream::new(stream, None, None)), Instant::now());
        }

        let shares: Shares = pool.idle.borrow().values().flatten().map(|idle| (idle.owner, 1)).collect();
        assert_eq!(["flood", "shop"].map(|key| shares.of_key(KeyOwner::named(key))), [4, 4]);
    }
}
