//! Opens connections to backends, directly or through the tunnel, and classifies connect errors.

use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::io::Errno;
use scrimp_model::app::{Protocol, Transport};
use scrimp_model::tunnel::TunnelTarget;
use scrimp_pools::backend::{Backend, Lease};
use scrimp_sys::descriptors;
use scrimp_sys::local_address::is_local;
use scrimp_sys::procfs;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio_util::either::Either;

use crate::io::stream::Stream;
use crate::io::tls_socket::Carrier;
use crate::io::tunnel::Tunnel;
use crate::limit::admission::BackendSlot;
use crate::shared::Shared;
use crate::tls::BackendHello;
use crate::worker::Worker;

/// TCP keepalive: the silence before the first probe, the interval between probes, and their number.
pub(crate) const KEEPALIVE: (Duration, Duration, u32) = (Duration::from_secs(60), Duration::from_secs(15), 4);

/// Connects to the backend of `lease`. `hello` matters only with TLS or the tunnel. An error is counted, and recorded
/// as the backend's failure unless this machine caused it.
///
/// `connect_timeout` is extended in two cases, up to the timeout for a response:
///
/// - The application is busy and no other backend is healthy. A busy application does not complete TLS handshakes, and
///   its listen queue may be full.
/// - The backend's tunnel still delivers data. On a slow link, a tunnel connection takes several long round trips. A
///   first attempt fails over instead if another backend is healthy. A retry (`is_retry`) keeps waiting, because the
///   next backend's link may be just as slow.
pub(crate) async fn backend(
    worker: &Worker,
    lease: &Lease,
    hello: BackendHello<'_>,
    connect_timeout: Duration,
    is_retry: bool,
) -> io::Result<Stream> {
    let shared = &worker.shared;
    let backend = lease.backend();
    let mut opening = pin!(open(shared, backend, hello));

    let mut timeout = connect_timeout;
    let mut waited = Duration::ZERO;
    let mut was_busy = false;
    let result = loop {
        if let Ok(result) = tokio::time::timeout(timeout, opening.as_mut()).await {
            break result;
        }
        waited += timeout;

        // Once the application was seen busy, keep extending the connect timeout even if it has recovered since: the
        // kernel may need seconds to retransmit a dropped SYN.
        was_busy |= worker.with_pools(|pools| pools.is_busy(backend));
        let has_no_alternative = !worker.with_pools(|pools| pools.has_healthy_besides(backend));
        let extension = match &backend.tunnel {
            _ if was_busy && has_no_alternative => Some(connect_timeout),
            Some(target) if has_no_alternative || is_retry => shared.tunnels.delivers_for(target.node),
            _ => None,
        };

        match extension {
            Some(extension) if waited < shared.config.load().timeouts.response => timeout = extension,
            _ => break Err(io::ErrorKind::TimedOut.into()),
        }
    };

    // An `h2` backend may reject a TLS handshake for HTTP/1.1, which upgrade requests need. Do not count that as a
    // failure, or any client could get the backend suspected by requesting upgrades.
    let is_http1_to_h2 = backend.protocol == Protocol::H2 && !hello.is_http2;
    if is_http1_to_h2 && result.as_ref().is_err_and(|error| !is_transient(error)) {
        return result;
    }

    let now = std::time::Instant::now();
    backend.load.record_connect(result.is_ok(), now);
    if let Err(error) = &result {
        shared.counters.connect_failures.inc();
        if !is_local_error(error) {
            lease.record_failure(now);
        }
    }

    result
}

/// Opens connections to backends as the proxy does for its requests, to test them. It counts no failures.
#[derive(Debug, Clone)]
pub struct Connector(pub(crate) Arc<Shared>);

impl Connector {
    /// Connects to `backend` as for a request to `host`, and closes the connection. Has no timeout.
    ///
    /// # Errors
    /// If the connect fails. The kind is `InvalidData` if the TLS handshake with the application has failed.
    pub async fn test(&self, backend: &Backend, host: Option<&str>) -> io::Result<()> {
        let host = if backend.protocol == Protocol::Https { host } else { None };
        open(&self.0, backend, BackendHello { host, ..BackendHello::ordinary(backend) }).await.map(drop)
    }
}

async fn open(shared: &Shared, backend: &Backend, hello: BackendHello<'_>) -> io::Result<Stream> {
    // The futures for the tunnel and for TLS are boxed, so that they do not enlarge this future for a direct connection
    // without TLS.
    let carrier = match &backend.tunnel {
        Some(target) => Box::pin(open_tunnel(shared, backend.address, target, hello.is_framed)).await?,
        None if is_own_listener(&shared.listening.load(), backend.address) => {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        None => {
            let stream = connect(backend.address).await?;
            if backend.protocol.transport() == Transport::Http {
                // An HTTP response may pause for a long time, so only keepalive can detect a dead backend. For other
                // protocols, the relay detects silence.
                keep_alive(&stream);
            }
            Either::Left(stream)
        }
    };

    if backend.protocol.is_tls() {
        return Box::pin(shared.tls.connect(carrier, backend, hello)).await;
    }
    Ok(Stream::from(carrier))
}

/// Connects through the tunnel. After an upgrade of scrimp, the new process owns the idle tunnel connections. The old
/// process then connects to the backend's loopback address `alias` instead, from which the new process relays into the
/// tunnel.
async fn open_tunnel(
    shared: &Shared,
    alias: SocketAddr,
    target: &TunnelTarget,
    is_framed: bool,
) -> io::Result<Carrier> {
    let slot = BackendSlot::take(&shared.admission, 0).ok_or(Errno::MFILE)?;
    let opened = match is_framed {
        true => shared.tunnels.open_framed(target).await.map(|(tls, framing)| Tunnel::new(tls, Some(framing), slot)),
        false => shared.tunnels.open(target).await.map(|tls| Tunnel::new(tls, None, slot)),
    };

    match opened {
        Err(error) if error.kind() == io::ErrorKind::NotConnected => connect(alias).await.map(Either::Left),
        opened => opened.map(Either::Right),
    }
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    // Detect a TCP self-connect: a socket that connects to a closed ephemeral port on this machine can be given that
    // same port as its source.
    if local_ports().contains(&address.port()) && stream.local_addr()? == address {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }

    set_options(&stream);
    Ok(stream)
}

/// Whether `address` is one of the proxy's own listen addresses, so that traffic to it would loop forever. Check this
/// before connecting, because the connection itself would already start the loop.
pub(crate) fn is_own_listener(listening: &[SocketAddr], address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    listening.iter().any(|own| {
        let matches_wildcard = || own.ip().is_unspecified() && own.is_ipv4() == ip.is_ipv4() && is_local(ip);
        own.port() == address.port() && (own.ip() == ip || matches_wildcard())
    })
}

/// Returns the kernel's range of ephemeral ports.
fn local_ports() -> &'static RangeInclusive<u16> {
    static PORTS: OnceLock<RangeInclusive<u16>> = OnceLock::new();
    PORTS.get_or_init(|| procfs::ephemeral_ports().unwrap_or(0..=u16::MAX))
}

/// Sets `TCP_NODELAY`, and `SO_OOBINLINE` so that urgent bytes are not dropped. Accepted connections inherit both from
/// the listening socket.
pub(crate) fn set_options<'a>(socket: impl Into<SockRef<'a>>) {
    let socket = socket.into();
    // Ignore errors: the connection works without these options.
    let _ = socket.set_tcp_nodelay(true);
    let _ = socket.set_out_of_band_inline(true);
}

/// Switches on TCP keepalive, which detects peers that have vanished.
pub(crate) fn keep_alive<'a>(socket: impl Into<SockRef<'a>>) {
    let (idle_time, interval, probes) = KEEPALIVE;
    let keepalive = TcpKeepalive::new().with_time(idle_time).with_interval(interval).with_retries(probes);
    let _ = socket.into().set_tcp_keepalive(&keepalive);
}

/// Whether the error is the fault of this machine rather than the backend: it has run out of file descriptors, ports or
/// memory.
pub(crate) fn is_local_error(error: &io::Error) -> bool {
    descriptors::is_shortage(error)
        || matches!(Errno::from_io_error(error), Some(Errno::NOMEM | Errno::NOBUFS | Errno::ADDRNOTAVAIL))
}

/// Whether a backend that has caused this error may accept a connection soon. That holds for all errors except a failed
/// TLS handshake, because a bad certificate does not fix itself.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    error.kind() != io::ErrorKind::InvalidData
}

/// Explains an error of [`backend`], as the rest of a sentence that begins with the backend.
pub(crate) fn explain(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "refused the connection".to_owned(),
        io::ErrorKind::TimedOut => {
            "did not accept the connection in time (lb.timeouts.connect): a firewall may drop it".to_owned()
        }
        io::ErrorKind::InvalidData => format!("failed the TLS handshake: {error}"),
        _ if is_local_error(error) => format!("was not tried, because this machine is short of resources: {error}"),
        _ => format!("cannot be reached: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_listen_ports_are_recognized() {
        let listening =
            ["0.0.0.0:80", "192.0.2.1:81", "127.0.0.1:82", "[::]:83"].map(|address| address.parse().unwrap());
        for (address, expected) in [
            ("127.0.0.1:80", true),
            ("127.0.0.2:80", true),
            ("[::ffff:127.0.0.1]:80", true),
            ("127.0.0.1:79", false),
            ("[::1]:80", false),
            ("203.0.113.1:80", false),
            ("192.0.2.1:81", true),
            ("192.0.2.2:81", false),
            ("127.0.0.2:82", false),
            ("[::1]:83", true),
            ("127.0.0.1:83", false),
        ] {
            assert_eq!(is_own_listener(&listening, address.parse().unwrap()), expected, "{address}");
        }
    }

    /// `set_options` ignores errors, so only this test would notice an option that is not set.
    #[tokio::test]
    async fn backend_connections_send_small_pieces_at_once() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = connect(listener.local_addr().unwrap()).await.unwrap();
        assert!(stream.nodelay().unwrap());
        assert!(SockRef::from(&stream).out_of_band_inline().unwrap());
    }
}
