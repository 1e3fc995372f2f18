//! Finds the address at which an application listens on its own machine.
//!
//! The search goes to `socket` or `address` if one is set. Otherwise it goes to the node's own address, then to 127.0.0.1 and ::1.
//! The own address comes first, so that the tunnel and the direct path reach the same program.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use scrimp_model::app::Protocol;
use scrimp_model::backend::ConnectFailure;
use scrimp_model::tunnel::{LocalAddress, Location};
use scrimp_sys::local_address::{is_local, source_for};
use scrimp_sys::procfs;
use tokio::time::timeout;

use crate::{ProbeError, Target, test_connect};

const LOOPBACKS: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// Finds the application. `advertised` is the node's address. The test of the own address takes at most `limit`; the
/// caller limits the other tests.
///
/// # Errors
/// If nothing listens at its port.
pub(super) async fn find(target: &Target, advertised: Option<IpAddr>, limit: Duration) -> Result<Location, ProbeError> {
    if let Some(location) = of_socket(target) {
        return Ok(location);
    }
    // An `address` that is not this machine's belongs to a container. Only a balancer can test a port that leads to it.
    let own = advertised.and_then(own_address).filter(|_| target.address.is_none_or(is_local));
    let at = |ip| SocketAddr::new(ip, target.app.port.get());
    let (ip, is_local_only) = match (target.address, own) {
        (Some(address), own) if own.is_none_or(|own| own == address) => (address, false),
        (address, own) if target.app.protocol == Protocol::Udp => {
            let sockets = procfs::udp_listeners(target.app.port.get()).unwrap_or_default();
            let bound: Vec<IpAddr> = sockets.iter().map(|socket| socket.address.ip().to_canonical()).collect();
            choose_udp(address, own, &bound)
        }
        (address, own) => search_tcp(address.map(at), own.map(at), at, limit).await?,
    };
    Ok(Location { address: LocalAddress::Ip(at(ip)), is_local_only })
}

/// Returns the place of an application at a Unix socket, which needs no search.
pub(super) fn of_socket(target: &Target) -> Option<Location> {
    target.socket.clone().map(|path| Location { address: LocalAddress::Unix(path), is_local_only: true })
}

/// Returns the address of this machine behind the advertised one. They differ if a NAT router has the advertised one.
fn own_address(advertised: IpAddr) -> Option<IpAddr> {
    // The port does not matter: nothing is sent.
    if is_local(advertised) { Some(advertised) } else { source_for(SocketAddr::new(advertised, 9)).ok() }
}

/// Returns the address at which the application accepts connections, and whether `own` refuses them.
async fn search_tcp(
    configured: Option<SocketAddr>,
    own: Option<SocketAddr>,
    at: impl Fn(IpAddr) -> SocketAddr,
    limit: Duration,
) -> Result<(IpAddr, bool), ProbeError> {
    let test_own = async || match own {
        Some(own) => timeout(limit, test_connect(own)).await.unwrap_or_else(|late| Err(late.into())),
        None => Err(io::ErrorKind::AddrNotAvailable.into()),
    };
    let at_own = || configured.or(own).map(|address| (address.ip(), false));
    let first = test_own().await;
    if let (Ok(()), Some(found)) = (&first, at_own()) {
        return Ok(found);
    }
    let others = configured.map_or_else(|| LOOPBACKS.map(&at).to_vec(), |configured| vec![configured]);
    for other in others.iter().filter(|other| Some(**other) != own) {
        if test_connect(*other).await.is_err() {
            continue;
        }
        // After another error, a firewall may forbid this machine to connect to itself, but not the balancers.
        if !is_refused(&first) {
            return Ok((other.ip(), false));
        }
        // The application may have opened all addresses between the two tests.
        return Ok(match (test_own().await, at_own()) {
            (Ok(()), Some(found)) => found,
            _ => (other.ip(), true),
        });
    }
    let address = configured.or(own).unwrap_or_else(|| at(LOOPBACKS[0]));
    // The application may listen only at the own address, with a full listen queue.
    if configured.is_none() && first.is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
        return Err(ProbeError::TimedOut(format!("no answer from {address} within {} ms", limit.as_millis())));
    }
    Err(ProbeError::Failed(format!(
        "cannot connect to {address}: connection refused: does it run, and is its port {}?",
        address.port()
    )))
}

fn is_refused(result: &io::Result<()>) -> bool {
    result.as_ref().is_err_and(|error| ConnectFailure::of(error) == Some(ConnectFailure::Refused))
}

/// Returns the address of a UDP application whose sockets are `bound` to these addresses, and whether none of them
/// receives at `own`. A container's port may have no socket on this machine.
fn choose_udp(configured: Option<IpAddr>, own: Option<IpAddr>, bound: &[IpAddr]) -> (IpAddr, bool) {
    // A socket at `::` usually receives IPv4 too.
    let receives =
        |ip: &IpAddr| bound.iter().any(|at| at == ip || at.is_unspecified() && (at.is_ipv6() || ip.is_ipv4()));
    let found = configured.or_else(|| own.into_iter().chain(LOOPBACKS).find(receives));
    let ip = found.or(own).unwrap_or(LOOPBACKS[0]);
    let is_elsewhere = if bound.is_empty() { ip.is_loopback() } else { receives(&ip) };
    (ip, is_elsewhere && own.is_some_and(|own| own != ip && !receives(&own)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn udp_application_is_found_by_its_sockets() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        for (configured, bound, expected, is_local_only) in [
            (None, vec!["0.0.0.0"], "10.0.0.2", false),
            (None, vec!["::"], "10.0.0.2", false),
            (None, vec!["127.0.0.1", "10.0.0.2"], "10.0.0.2", false),
            (None, vec!["127.0.0.1"], "127.0.0.1", true),
            (None, vec!["::1"], "::1", true),
            (None, vec![], "10.0.0.2", false),
            (Some("127.0.0.1"), vec!["0.0.0.0"], "127.0.0.1", false),
            (Some("127.0.0.53"), vec!["127.0.0.53"], "127.0.0.53", true),
            (Some("127.0.0.1"), vec![], "127.0.0.1", true),
        ] {
            let bound: Vec<IpAddr> = bound.into_iter().map(ip).collect();
            let found = choose_udp(configured.map(ip), Some(ip("10.0.0.2")), &bound);
            assert_eq!(found, (ip(expected), is_local_only), "{configured:?} {bound:?}");
        }
    }
}
