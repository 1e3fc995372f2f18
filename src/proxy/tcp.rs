//! The TCP (layer 4) proxy: each client connection gets one backend connection. TLS is passed through, and can be
//! routed by SNI.

pub(super) mod relay;
pub(crate) mod upgrade;

use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use scrimp_model::name::{Hostname, Port};
use scrimp_pools::backend::{Lease, Rank};
use scrimp_pools::pool::{Pool, PortRoutes};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::forward::attempt::{AttemptError, FailedAttempt};
use crate::io::proxy_protocol;
use crate::io::stream::{Stream, reset_on_close};
use crate::limit::fair_queue::Work;
use crate::limit::memory::{Account, Charge};
use crate::limit::scheduler;
use crate::settings::Config;
use crate::tcp::relay::{Endpoint, Payload};
use crate::tls::{self, BackendHello};
use crate::upstream::connect;
use crate::upstream::connect::is_local_error;
use crate::upstream::removal::run_until_removed;
use crate::upstream::retries::Attempts;
use crate::worker::{ConnectionGuard, Worker, is_full};

/// How often a client that waits for a backend checks whether the pool has changed.
const ROOM_INTERVAL: Duration = Duration::from_millis(100);

/// Memory of the future that connects to a backend.
const CONNECTING_BYTES: usize = 2 * 1024;

/// Serves one client until its connection closes. With `is_by_name`, the SNI in its `ClientHello` selects the
/// application.
///
/// This is not an `async fn`, because that would reserve space for the arguments twice in a future that lives as long
/// as the connection.
pub(super) fn serve(
    worker: Rc<Worker>,
    client: TcpStream,
    peer: SocketAddr,
    port: Port,
    is_by_name: bool,
    since: Instant,
    guard: ConnectionGuard,
) -> impl Future<Output = ()> {
    // Box the connecting phase, so that its memory is freed once the backend is connected.
    let connecting =
        Box::pin(connect(Rc::clone(&worker), client, peer, port, is_by_name, since, guard.account().charge(0)));
    let changes_seen = worker.changes.notifications();

    async move {
        let Some(Connected { mut client, peer, mut backend, ahead, lease }) = connecting.await else {
            return;
        };

        let counters = &worker.shared.counters;
        let client_end = Endpoint { stream: &mut client, ahead, sent: Some(&counters.bytes_in) };
        let backend_end = Endpoint { stream: &mut backend, ahead: Bytes::new(), sent: Some(&counters.bytes_out) };
        let relay =
            pin!(relay::run(&worker, guard.account(), &lease, peer.ip(), client_end, backend_end, Payload::Tcp));
        worker.run_while_admitted(lease.backend(), peer.ip(), None, changes_seen, relay).await;
    }
}

/// A client connection and the backend connection that was opened for it.
struct Connected {
    client: Stream,
    peer: SocketAddr,
    backend: Stream,
    /// Bytes to send to the backend before relaying starts: the PROXY protocol header, and what was read to find the
    /// SNI.
    ahead: Bytes,
    lease: Lease,
}

/// Routes a client and connects to a backend, with failover to others. On `None`, the failure is already counted and
/// logged, and the client is closed. `hello` accounts for the memory of the bytes that are read to find the SNI.
fn connect(
    worker: Rc<Worker>,
    client: TcpStream,
    peer: SocketAddr,
    port: Port,
    is_by_name: bool,
    since: Instant,
    hello: Charge,
) -> impl Future<Output = Option<Connected>> {
    let config = worker.shared.config.load_full();

    async move {
        let shared = &worker.shared;
        let _future = hello.account().charge(CONNECTING_BYTES);

        let mut ahead = Bytes::new();
        let mut name = None;
        if is_by_name {
            let has_any = has_app_without_domain(&worker, port);
            let Some(found) = Box::pin(tls::read_sni(&client, since, &config.timeouts, has_any, &hello)).await else {
                // Log it if the client has sent no `ClientHello` in time, because that may point to a wrong
                // configuration. In protocols where the server speaks first, such as MySQL's, routing by SNI cannot
                // work, so the application must have no domain.
                if since.elapsed() >= config.timeouts.first_byte {
                    log_unserved(&worker, peer, port, None);
                }
                reset_on_close(&client);
                return None;
            };
            (ahead, name) = found;
        }

        // Look up the pool only now: the pools may have changed while the client was sending its SNI.
        let Some(mut pool) = route(&worker, &config, peer, port, name.as_ref()) else {
            reset_on_close(&client);
            return None;
        };
        hello.account().usage().set_owner(pool.owner);
        scheduler::assign(Work::Site(pool.owner));
        if hello.account().usage().is_provisional() && !Box::pin(worker.confirm_slot(hello.account().usage())).await {
            reset_on_close(&client);
            return None;
        }

        // The pool may be replaced while the client waits, even by that of another application. So check the IP
        // allowlist again at each lookup.
        let current = || current_pool(&worker, port, name.as_ref()).filter(|pool| admits(&worker, pool, peer, port));

        let mut failed = None;
        let mut attempts = Attempts::default();
        while attempts.allows_another() {
            let lease = tokio::select! {
                biased;
                lease = pick(&mut pool, &current, hello.account(), peer, attempts.addresses(), config.hold) => lease,
                // The client has reset its connection and needs no backend any more.
                _ = client.ready(Interest::ERROR) => return None,
            };
            let Some(lease) = lease else { break };
            if !attempts.is_empty() {
                shared.counters.retries.inc();
            }

            let connected = {
                let timeout = attempts.connect_timeout(&worker, &config, &pool, lease.backend());
                let is_retry = !attempts.is_empty();
                let connecting = pin!(connect::backend(&worker, &lease, BackendHello::default(), timeout, is_retry));
                tokio::select! {
                    biased;
                    connected = run_until_removed(shared, &lease, connecting) => connected,
                    _ = client.ready(Interest::ERROR) => return None,
                }
            };

            let connect_error = match connected {
                Some(Ok(backend)) => {
                    worker.with_pools(|pools| {
                        pools.note_plain_tcp(&pool, lease.backend(), peer.ip(), std::time::Instant::now);
                    });
                    let ahead = prepend_proxy_header(ahead, &lease, &client, peer);
                    return Some(Connected { client: client.into(), peer, backend, ahead, lease });
                }
                Some(Err(error)) => Some(error),
                None => None,
            };

            // Do not retry after a local error, such as a lack of file descriptors: other backends would fail too.
            let is_local = connect_error.as_ref().is_some_and(is_local_error);
            failed = Some(failed_attempt(&lease, connect_error));
            if is_local {
                break;
            }

            // No bytes were sent yet, so another backend can be tried.
            attempts.record_failure(lease.backend().address, false, config.timeouts.connect, Instant::now());
            pool = current().unwrap_or(pool);
        }

        record_no_backend(&worker, &pool, peer, port, failed.as_ref());
        None
    }
}

/// Returns the pool for a new client whose SNI is `name`. Returns `None`, and records why, if no application matches,
/// or if the application does not admit the client or has reached its limit of connections.
fn route(worker: &Worker, config: &Config, peer: SocketAddr, port: Port, name: Option<&Hostname>) -> Option<Arc<Pool>> {
    let Some(pool) = current_pool(worker, port, name) else {
        worker.shared.counters.empty_pool.inc();
        log_unserved(worker, peer, port, name);
        return None;
    };

    if !admits(worker, &pool, peer, port) {
        return None;
    }

    if is_full(&pool, config.limits.app_connections) {
        let reason = format_args!("{} has as many connections as lb.limits.app-connections allows", pool.app);
        log_failure(worker, &pool, peer, port, &reason);
        return None;
    }

    Some(pool)
}

/// Whether the IP allowlist of the pool's application admits the client at `peer`.
fn admits(worker: &Worker, pool: &Arc<Pool>, peer: SocketAddr, port: Port) -> bool {
    worker.admits(pool, peer.ip(), format_args!("TCP port {port}"))
}

/// Whether `port` has an application without a domain, which takes the clients that no other application matches.
fn has_app_without_domain(worker: &Worker, port: Port) -> bool {
    worker.with_pools(
        |pools| matches!(pools.tcp_port_routes(port), Some(PortRoutes::Tcp(routes)) if routes.any.is_some()),
    )
}

/// Puts a PROXY protocol header before the client's bytes in `ahead`, if the backend of `lease` expects one.
fn prepend_proxy_header(ahead: Bytes, lease: &Lease, client: &TcpStream, peer: SocketAddr) -> Bytes {
    if let Some(version) = lease.backend().settings.proxy_protocol
        && let Ok(local) = client.local_addr()
    {
        return [proxy_protocol::header(version, peer, local), ahead.into()].concat().into();
    }

    ahead
}

/// Describes a failed connect to the backend of `lease`. Without a `connect_error`, the backend was removed meanwhile.
fn failed_attempt(lease: &Lease, connect_error: Option<io::Error>) -> FailedAttempt {
    let error = if connect_error.is_some() { AttemptError::NotSent } else { AttemptError::BackendRemoved };
    FailedAttempt { backend: Arc::clone(lease.backend()), error, connect_error }
}

/// Picks a backend that is not in `tried`, or returns `None` if there is none.
///
/// Waits for at most `hold` while all backends are at their connection limits, or while the pool is empty, as during a
/// restart of its only backend. While waiting, it replaces `pool` with the result of `current`.
async fn pick(
    pool: &mut Arc<Pool>,
    current: &impl Fn() -> Option<Arc<Pool>>,
    account: &Account,
    peer: SocketAddr,
    tried: &[SocketAddr],
    hold: Duration,
) -> Option<Lease> {
    let mut until = None;
    loop {
        if let Some(lease) = pool.pick(peer.ip(), tried) {
            return Some(lease);
        }

        let limited = pool.limited_app(tried).cloned();
        let is_worth_waiting = limited.is_some() || pool.backends.is_empty();
        if hold.is_zero() || !is_worth_waiting {
            return None;
        }

        let until = *until.get_or_insert_with(|| Instant::now() + hold);
        tokio::select! {
            Some(()) = async { account.wait_for_room(limited.as_ref()?, Rank::First).await; Some(()) } => {}
            // Also wake up periodically, because the pool may have gained a backend with room.
            () = sleep(ROOM_INTERVAL) => {}
        }

        if Instant::now() >= until {
            return None;
        }
        *pool = current()?;
    }
}

/// Returns the current pool of `port` for a client whose SNI is `name`.
fn current_pool(worker: &Worker, port: Port, name: Option<&Hostname>) -> Option<Arc<Pool>> {
    worker.with_pools(|pools| match pools.tcp_port_routes(port) {
        Some(PortRoutes::Tcp(routes)) => routes.find(name.map(Hostname::as_str)).cloned(),
        _ => None,
    })
}

/// Counts and logs a client that no backend of `pool` could take. `failed` is the last attempt, if there was one.
fn record_no_backend(worker: &Worker, pool: &Pool, peer: SocketAddr, port: Port, failed: Option<&FailedAttempt>) {
    worker.shared.counters.empty_pool.inc();

    let log = |reason: &dyn fmt::Display| log_failure(worker, pool, peer, port, reason);
    match failed {
        Some(failed) => log(failed),
        None if pool.are_backends_full() => {
            log(&format_args!("{} has as many connections as its limit `connections` allows", pool.app));
        }
        None => log(&format_args!("{} has no backend that is ready", pool.app)),
    }
}

/// Logs why the application of `pool` could not serve the client at `peer`.
fn log_failure(worker: &Worker, pool: &Pool, peer: SocketAddr, port: Port, reason: &dyn fmt::Display) {
    let client = peer.ip().to_canonical();
    worker.shared.failures.record(pool.owner, &pool.app, || format!("TCP port {port} for {client}: {reason}"));
}

/// Logs that no application on `port` matches the client. `name` is the client's SNI.
fn log_unserved(worker: &Worker, peer: SocketAddr, port: Port, name: Option<&Hostname>) {
    let pool = worker.with_pools(|pools| match pools.tcp_port_routes(port) {
        Some(PortRoutes::Tcp(routes)) => routes.exact.values().chain(routes.wildcard.values()).next().cloned(),
        _ => None,
    });
    // Log nothing if the port has no application left: it is about to close.
    let Some(pool) = pool else { return };

    let app = &pool.app;
    worker.shared.failures.record(pool.owner, app, || {
        let client = peer.ip().to_canonical();
        let reason = match name {
            Some(name) => format!("no application has the domain {name}"),
            None => format!(
                "the client does not begin with TLS and a host name, so no application with a domain can serve it: offer \
                 {app} without a domain to serve all clients"
            ),
        };
        format!("TCP port {port} for {client}: {reason}")
    });
}
