//! Accepts connections to the admin API and serves HTTP on them. Their number, size and duration are limited.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::Request;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use scrimp_sys::watch::Watched as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::bind::{Listener, SocketFile};
use super::relay::ClientUser;
use super::request_totals::RequestTotals;
use super::routes::{AllowedHosts, Shared, Via, router};
use super::{Admin, AdminAddr, Sources};

/// Maximum number of connections at one address. Further ones wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 64;

/// Timeout for a client to send a request head. It also limits the idle time between two requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum lifetime of a connection, so that clients that read slowly cannot occupy all connections. It is extended
/// while the node is still handling a request, such as a drain.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a request head. hyper does not allow less than 8 KiB.
const HEAD_BYTES_MAX: usize = 16 * 1024;

/// How long open requests can continue after the shutdown.
const GRACE: Duration = Duration::from_secs(1);

/// Delay after a failed accept, for example when no file descriptor is available.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An extension of each request. While its lock is held, the connection does not time out, so a handler takes it for a
/// response that streams.
#[derive(Debug, Clone)]
pub(super) struct Busy(pub(super) Arc<tokio::sync::Mutex<()>>);

pub(super) async fn run(admin: Admin, sources: Sources, shutdown: CancellationToken) {
    let totals = Arc::new(Mutex::new(RequestTotals::default()));
    let allowed_hosts = AllowedHosts::new(&sources.node.name, admin.hosts);

    let mut listeners = JoinSet::new();
    for listener in admin.listeners {
        let shared = Shared {
            sources: sources.clone(),
            totals: Arc::clone(&totals),
            token: admin.token.clone(),
            allowed_hosts: allowed_hosts.clone(),
            via: via(listener.address()),
        };
        listeners.spawn(listen(listener, router(shared), shutdown.clone()));
    }

    tokio::select! {
        // Check for shutdown first: all listeners return at a shutdown, which must not be mistaken for a failure.
        biased;
        () = shutdown.cancelled() => {}
        () = follow_pools(&sources, &totals) => {}
        // Give up if a listener has panicked, or cannot serve its address.
        Some(_) = listeners.join_next() => return,
    }

    while listeners.join_next().await.is_some() {}
}

fn via(address: &AdminAddr) -> Via {
    match address {
        AdminAddr::Unix(_) if address.is_read_only() => Via::ReadOnlyUnix,
        AdminAddr::Unix(_) => Via::Unix,
        AdminAddr::Tcp(bound) => Via::of(bound.ip()),
    }
}

/// Updates the totals with each change of the pools, so that they include backends that come and go between two
/// scrapes. Never returns.
async fn follow_pools(sources: &Sources, totals: &Mutex<RequestTotals>) {
    if let Some(mut pools) = sources.pools.clone() {
        loop {
            totals.lock().update(&pools.get_and_update());
            if pools.changed().await.is_err() {
                break;
            }
        }
    }

    std::future::pending::<()>().await;
}

async fn listen(listener: Listener, router: Router, shutdown: CancellationToken) {
    let address = listener.address().clone();
    // `from_std` fails only if the runtime cannot register another socket.
    let log_error = |error: io::Error| tracing::error!("cannot serve the admin API at {address}: {error}");

    match listener {
        Listener::Unix { listener, file, .. } => match UnixListener::from_std(listener) {
            Ok(listener) => accept_all(|| accept_unix(&listener), router, shutdown, Some(file)).await,
            Err(error) => log_error(error),
        },
        Listener::Tcp { listener, .. } => match TcpListener::from_std(listener) {
            Ok(listener) => accept_all(|| accept_tcp(&listener), router, shutdown, None).await,
            Err(error) => log_error(error),
        },
    }
}

async fn accept_unix(listener: &UnixListener) -> io::Result<(UnixStream, ClientUser)> {
    let (stream, _) = listener.accept().await?;
    let user = ClientUser(stream.peer_cred().ok().map(|client| client.uid()));
    Ok((stream, user))
}

async fn accept_tcp(listener: &TcpListener) -> io::Result<(TcpStream, ClientUser)> {
    Ok((listener.accept().await?.0, ClientUser(None)))
}

/// Serves at most [`CONNECTIONS_MAX`] connections at a time until `shutdown`. Then removes the socket `file`, and waits
/// for the open connections to close.
async fn accept_all<F, S>(accept: impl Fn() -> F, router: Router, shutdown: CancellationToken, file: Option<SocketFile>)
where
    F: Future<Output = io::Result<(S, ClientUser)>>,
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut connections = JoinSet::new();
    tracing::trace!("started: admin listener");

    loop {
        while connections.try_join_next().is_some() {}
        let is_full = connections.len() >= CONNECTIONS_MAX;

        tokio::select! {
            () = shutdown.cancelled() => break,
            _ = connections.join_next(), if is_full => {}
            accepted = accept(), if !is_full => match accepted {
                Ok((stream, user)) => {
                    connections.spawn(serve_connection(stream, user, router.clone(), shutdown.clone()));
                }
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }

    drop(file);
    while connections.join_next().await.is_some() {}
}

/// Serves one connection until the client closes it, it times out, or the server shuts down. Errors are not logged,
/// because they only concern the client.
async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    user: ClientUser,
    router: Router,
    shutdown: CancellationToken,
) {
    // This lock is held while a request is being handled, which postpones the connection's timeout.
    let busy = Arc::new(tokio::sync::Mutex::new(()));
    let router = TowerToHyperService::new(router);
    let service = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(user);

        // `CONNECTION_TIMEOUT` waits for a request in progress, but not for one with a body, because the client may
        // never finish sending that.
        let is_complete = request.body().is_end_stream();
        request.extensions_mut().insert(Busy(Arc::clone(&busy)));
        let response = router.call(request);
        let busy = Arc::clone(&busy);
        async move {
            let _busy = if is_complete { Some(busy.lock().await) } else { None };
            response.await
        }
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let timed_out = async {
        sleep(CONNECTION_TIMEOUT).await;
        let _idle = busy.lock().await;
    };

    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        _ = connection.as_mut() => return,
        () = timed_out => {}
        () = shutdown.cancelled() => {}
    }

    connection.as_mut().graceful_shutdown();
    let _ = timeout(GRACE, connection).await;
}

#[cfg(test)]
mod tests {
    use axum::routing::post;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_request_is_answered_and_idle_connection_ends() {
        let drain = || async {
            sleep(3 * CONNECTION_TIMEOUT).await;
            "drained"
        };
        let router = Router::new().route("/drain", post(drain));

        for (request, response, limit) in [
            ("POST /drain HTTP/1.1\r\nHost: a\r\n\r\n", "drained", 3 * CONNECTION_TIMEOUT),
            ("POST /dr", "", HEADER_TIMEOUT),
        ] {
            let start = tokio::time::Instant::now();
            let (mut client, server) = tokio::io::duplex(1000);
            let serving =
                tokio::spawn(serve_connection(server, ClientUser(None), router.clone(), CancellationToken::new()));

            client.write_all(request.as_bytes()).await.unwrap();
            let mut text = String::new();
            client.read_to_string(&mut text).await.unwrap();

            assert!(text.ends_with(response) && text.is_empty() == response.is_empty(), "{text}");
            assert_eq!(start.elapsed().as_secs(), limit.as_secs(), "{request}");
            serving.await.unwrap();
        }
    }
}
