//! Connections to backends that belong to one client, because of connection-based authentication (NTLM, Negotiate).
//!
//! These schemes authenticate a connection, not a request (RFC 4559): each later request on it counts as the same
//! user's. Such a connection never returns to the worker's pool. It stays with the client's connection, and closes with
//! it.

use std::cell::RefCell;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use scrimp_pools::backend::{Backend, Lease};
use scrimp_pools::pool::Pool;

use crate::limit::admission::{Admission, BackendSlot};
use crate::limit::memory::{Account, Charge};
use crate::upstream::http1_pool::Upstream;

/// Maximum number of idle backend connections that are reserved for one client connection, because of NTLM or
/// Negotiate. Browsers also open at most 6 connections to a host.
const IDLE_MAX: usize = 6;

/// Memory of an idle connection without TLS.
const IDLE_BYTES: usize = 2 * 1024;

/// The idle backend connections that are reserved for one client connection, because it has authenticated on them with
/// NTLM or Negotiate. The most recently used one is last.
#[derive(Default)]
pub(crate) struct PrivateConnections(RefCell<Vec<Idle>>);

struct Idle {
    /// The original client. A trusted proxy may send requests of several clients over one connection.
    owner: IpAddr,
    backend: Arc<Backend>,
    upstream: Box<Upstream>,
    _memory: Charge,
}

impl Idle {
    fn connects(&self, owner: IpAddr, backend: &Backend) -> bool {
        self.owner == owner
            && Arc::ptr_eq(&self.backend.load, &backend.load)
            && self.backend.tunnel_pass() == backend.tunnel_pass()
    }
}

impl PrivateConnections {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Picks the backend of `pool` to which `owner` has a connection. Returns `None` if there is none, or if that
    /// backend has reached its limit of requests.
    pub(crate) fn pick(&self, owner: IpAddr, pool: &Pool) -> Option<Lease> {
        let connections = self.0.borrow();
        let backend = connections
            .iter()
            .rev()
            .find_map(|idle| pool.backends.iter().find(|backend| idle.connects(owner, backend)))?;
        Lease::within_limit(backend)
    }

    /// Takes an open connection to `backend` on which the client at `owner` has authenticated. Unlike the shared pool,
    /// it also takes one that has been idle for long, because a new connection would lose that login.
    pub(crate) fn take(&self, owner: IpAddr, backend: &Backend, server_name: Option<&str>) -> Option<Box<Upstream>> {
        let mut connections = self.0.borrow_mut();
        connections.retain_mut(|idle| idle.upstream.is_silent(true));

        let fits = |idle: &Idle| idle.connects(owner, backend) && idle.upstream.server_name.as_deref() == server_name;
        let at = connections.iter().rposition(fits)?;
        Some(connections.remove(at).upstream)
    }

    /// Keeps a connection for later requests of `owner`. Closes it instead if file descriptors are short: any client
    /// can make a connection private by sending NTLM credentials, and no other client can then reuse it.
    pub(crate) fn keep(
        &self,
        admission: &Arc<Admission>,
        account: &Rc<Account>,
        owner: IpAddr,
        backend: &Arc<Backend>,
        mut upstream: Box<Upstream>,
    ) {
        // Exchange the connection's slot in the limit on backend connections for one of the lowest priority, which
        // fails if slots are scarce. Release the old slot first, so that it counts as free.
        upstream.slot = None;
        upstream.slot = BackendSlot::take_spare(admission);
        if upstream.slot.is_none() {
            return;
        }

        upstream.input.release();
        let tls_bytes = upstream.stream.encryption_bytes();
        let _memory = account.charge(IDLE_BYTES + tls_bytes);

        let mut connections = self.0.borrow_mut();
        if connections.len() >= IDLE_MAX {
            connections.remove(0);
        }
        connections.push(Idle { owner, backend: Arc::clone(backend), upstream, _memory });
    }
}
