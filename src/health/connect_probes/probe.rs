//! Sends one probe to an application, directly or through the tunnel.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use scrimp_model::tunnel::{INTERNAL_LISTEN, TunnelTarget};
use scrimp_pools::backend::{CONNECT_PROBE_TIMEOUT, ConnectFailure, Load};
use scrimp_pools::pool::{Endpoint, Path};
use scrimp_tunnel::{Frames, Tunnels};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

use crate::test_connect;

/// Round trips of a probe through the tunnel: up to 4 for a new connection, and one for the request.
const TUNNEL_ROUND_TRIPS: u32 = 5;

/// How an application has reacted to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reaction {
    Normal,
    /// The application sends data before its client does.
    SpeaksFirst,
}

/// The result of a probe. `Err(None)` means that the probe could not be sent, which says nothing about the application.
pub(super) type TestResult = Result<Reaction, Option<ConnectFailure>>;

/// A request that shows whether an application responds at all.
#[derive(Debug)]
pub(super) struct TestRequest {
    pub(super) bytes: Vec<u8>,
    /// Whether the probe half-closes the connection after it has sent `bytes`. The application is then expected to
    /// close the connection.
    pub(super) half_close: bool,
    /// The time that the application has to respond.
    pub(super) limit: Duration,
}

/// Probes the endpoint at `address`. Without a request, it only connects.
pub(super) async fn run(
    address: SocketAddr,
    endpoint: &Endpoint,
    request: Option<TestRequest>,
    tunnels: &Tunnels,
) -> TestResult {
    if lacks_frames(endpoint, tunnels).await {
        return Err(Some(ConnectFailure::Incompatible));
    }

    let began = std::time::Instant::now();
    let delay = |target: &TunnelTarget| TUNNEL_ROUND_TRIPS * tunnels.round_trip(target.node);
    let load = &endpoint.load;
    let result = match (&endpoint.tunnel, request) {
        (Some(target), Some(request)) => {
            send_request(record(tunnels.open_for_probe(target), load), request, delay(target)).await
        }
        (Some(target), None) => {
            let limit = CONNECT_PROBE_TIMEOUT + delay(target);
            connect(record(tunnels.probe(target), load), limit).await.map(|()| Reaction::Normal)
        }
        (None, Some(request)) => send_request(record(TcpStream::connect(address), load), request, Duration::ZERO).await,
        (None, None) => {
            connect(record(test_connect(address), load), CONNECT_PROBE_TIMEOUT).await.map(|()| Reaction::Normal)
        }
    };

    match (result, &endpoint.path) {
        // Do not report a missing tunnel as a probe failure: the pools already track whether a node has a tunnel.
        (Err(Some(ConnectFailure::Unreachable)), _) if endpoint.tunnel.is_some() => Err(None),
        // During an upgrade, the probe may have waited for a tunnel connection that this process did not accept.
        (Err(Some(ConnectFailure::NoAnswer | ConnectFailure::Silent)), _)
            if endpoint.tunnel.is_some() && tunnels.has_paused_since(began) =>
        {
            Err(None)
        }
        (Err(Some(failure)), Path::Direct { fallback: Some(target) }) if is_blocked(failure, target, tunnels).await => {
            Err(Some(ConnectFailure::Blocked))
        }
        _ => result,
    }
}

/// Returns whether the endpoint's requests need frames, which its backend does not understand. It takes a tunnel
/// connection only if the backend has left a request for frames unanswered.
async fn lacks_frames(endpoint: &Endpoint, tunnels: &Tunnels) -> bool {
    let needs_frames = endpoint.protocol.is_framed_in_tunnel() && endpoint.listen != INTERNAL_LISTEN;
    let Some(target) = &endpoint.tunnel else { return false };
    if !needs_frames || tunnels.frames(target.node) == Frames::Accepted {
        return false;
    }

    // The first unanswered request can close the tunnel until the backend dials again.
    let mut connected = tunnels.connected();
    let test = async {
        while connected.wait_for(|nodes| nodes.contains(&target.node)).await.is_ok() {
            match tunnels.open_framed(target).await {
                Err(error) if error.kind() == io::ErrorKind::HostUnreachable => continue,
                Ok((mut connection, _)) => _ = connection.shutdown().await,
                Err(_) => {}
            }
            return;
        }
    };

    let _ = timeout(CONNECT_PROBE_TIMEOUT + TUNNEL_ROUND_TRIPS * tunnels.round_trip(target.node), test).await;
    tunnels.frames(target.node) == Frames::Rejected
}

/// Returns whether a firewall blocks the direct path: the direct probe failed with `failure`, but the tunnel reaches
/// the application.
async fn is_blocked(failure: ConnectFailure, target: &TunnelTarget, tunnels: &Tunnels) -> bool {
    if failure == ConnectFailure::Silent || connect(tunnels.probe(target), CONNECT_PROBE_TIMEOUT).await.is_err() {
        return false;
    }

    // Try the direct path once more: the application may have started between the direct probe and the one through the
    // tunnel.
    let limit = if failure == ConnectFailure::NoAnswer { CONNECT_PROBE_TIMEOUT / 4 } else { CONNECT_PROBE_TIMEOUT };
    matches!(connect(test_connect(target.node_address), limit).await, Err(Some(_)))
}

/// Records in `load` when `connecting` succeeds. A deploy waits for that, and not for the end of the probe, because some
/// healthy applications never respond to a probe request.
async fn record<T>(connecting: impl Future<Output = io::Result<T>>, load: &Load) -> io::Result<T> {
    let connection = connecting.await?;
    load.is_probed.store(true, Ordering::Relaxed);
    Ok(connection)
}

async fn connect<T>(work: impl Future<Output = io::Result<T>>, limit: Duration) -> Result<T, Option<ConnectFailure>> {
    timeout(limit, work).await.unwrap_or_else(|late| Err(late.into())).map_err(|error| ConnectFailure::of(&error))
}

/// Sends a probe request. Any response counts as success, and so does a closed connection: the application has reacted.
/// `delay` is added to the timeouts, to allow for network latency.
async fn send_request(
    connecting: impl Future<Output = io::Result<impl AsyncRead + AsyncWrite + Unpin>>,
    request: TestRequest,
    delay: Duration,
) -> TestResult {
    let deadline = Instant::now() + request.limit + delay;
    let mut stream = connect(connecting, request.limit.min(CONNECT_PROBE_TIMEOUT) + delay).await?;

    let reaction = async {
        let is_sent = stream.write_all(&request.bytes).await.is_ok() && stream.flush().await.is_ok();
        if is_sent && (!request.half_close || stream.shutdown().await.is_ok()) {
            let has_data = stream.read(&mut [0]).await.is_ok_and(|length| length > 0);
            if request.half_close && has_data {
                return Reaction::SpeaksFirst;
            }
        }
        Reaction::Normal
    };
    timeout_at(deadline, reaction).await.map_err(|_| Some(ConnectFailure::Silent))
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test]
    async fn delay_of_the_line_does_not_count_against_the_application() {
        let limit = Duration::from_millis(10);
        let (near, mut far) = tokio::io::duplex(64);
        let connecting = async move {
            sleep(5 * limit).await;
            tokio::spawn(async move {
                sleep(5 * limit).await;
                far.write_u8(1).await
            });
            Ok::<_, io::Error>(near)
        };

        let request = TestRequest { bytes: b"ping".to_vec(), half_close: false, limit };
        assert_eq!(send_request(connecting, request, Duration::from_secs(60)).await, Ok(Reaction::Normal));
    }
}
