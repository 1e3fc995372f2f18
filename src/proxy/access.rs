//! Enforces the setting `clients`, the IP allowlist of an application, for requests, connections and UDP flows. When
//! the list changes, open ones are closed if it no longer admits their client.

use std::cell::Cell;
use std::fmt;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use scrimp_model::app::Clients;
use scrimp_pools::backend::Backend;
use scrimp_pools::pool::Pool;

use crate::io::notify::{LocalNotify, Notified};
use crate::worker::Worker;

/// Tracks changes of the IP allowlists (the setting `clients`), so that open connections are woken to recheck their
/// client only then, and not at each of the far more frequent changes of the pools.
#[derive(Default)]
pub(crate) struct ListChanges {
    /// The last `Pools::clients_revision` that the worker has seen.
    revision: Cell<u64>,
    /// The value of the change counter of `Worker::changes` at the time when an IP allowlist last changed.
    changed_at: Cell<u64>,
    notify: Rc<LocalNotify>,
}

impl Worker {
    /// Whether the allowlist of a pool admits a client. A rejection is counted and logged. `context` starts the log
    /// line, for example "TCP port 5432".
    #[inline]
    pub(crate) fn admits(&self, pool: &Pool, client: IpAddr, context: impl fmt::Display) -> bool {
        pool.settings.root.clients.as_ref().is_none_or(|clients| self.list_admits(pool, clients, client, context))
    }

    /// Whether `clients`, the allowlist of an application or of one of its rules, admits a client. A rejection is
    /// counted and logged like in [`Worker::admits`].
    pub(crate) fn list_admits(
        &self,
        pool: &Pool,
        clients: &Clients,
        client: IpAddr,
        context: impl fmt::Display,
    ) -> bool {
        if self.with_pools(|pools| pools.list_admits(clients, client)) {
            return true;
        }

        let client = client.to_canonical();
        self.shared.counters.forbidden.inc();
        let app = &pool.app;
        self.shared.failures.record(pool.owner, app, || {
            format!(
                "{context} for {client}: refused by the setting `clients` of {app} ({:.200}): to serve this client, add its \
                 address there, or set clients = \"any\"",
                clients.to_string()
            )
        });
        false
    }

    /// Wakes the open connections if an allowlist has changed. Call it after each notification of `Worker::changes`.
    pub(crate) fn note_list_changes(&self) {
        let revision = self.with_pools(|pools| pools.clients_revision);
        if self.list_changes.revision.replace(revision) != revision {
            self.list_changes.changed_at.set(self.changes.notifications());
            self.list_changes.notify.notify_waiters();
        }
    }

    /// Whether a change of an IP allowlist has revoked a client's access to a backend. If so, counts and logs the
    /// rejection. Only changes after `since` are considered, which is the change counter of `Worker::changes` at the
    /// previous check. `path` is the path of the HTTP request, if it is known.
    pub(crate) fn is_revoked(&self, backend: &Backend, client: IpAddr, path: Option<&str>, since: u64) -> bool {
        if self.list_changes.changed_at.get() <= since
            || self.with_pools(|pools| pools.still_admits(backend, client, path))
        {
            return false;
        }

        let app = &backend.app;
        let client = client.to_canonical();
        self.shared.counters.forbidden.inc();
        let line = || format!("connection for {client}: closed, because the setting `clients` of {app} has changed");
        self.shared.failures.record(backend.owner, app, line);
        true
    }

    /// Runs `work` to completion. Returns `None` if the client loses its access first: see [`Worker::is_revoked`].
    pub(crate) fn run_while_admitted<'a, T>(
        &'a self,
        backend: &'a Backend,
        client: IpAddr,
        path: Option<&'a str>,
        mut since: u64,
        mut work: Pin<&'a mut impl Future<Output = T>>,
    ) -> impl Future<Output = Option<T>> + 'a {
        let mut notified = None;
        poll_fn(move |cx| {
            // Register the waker only once: a connection never moves to another task.
            if notified.is_none() {
                notified.insert(Notified::new(&self.list_changes.notify)).register(cx);
            }

            let changed_at = self.list_changes.changed_at.get();
            if changed_at > since {
                let last_check = std::mem::replace(&mut since, changed_at);
                if self.is_revoked(backend, client, path, last_check) {
                    return Poll::Ready(None);
                }
            }

            work.as_mut().poll(cx).map(Some)
        })
    }
}
