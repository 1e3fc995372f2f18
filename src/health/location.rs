//! Finds the address at which an application listens on its own machine.
//!
//! With `socket` or `address`, the application is there and nowhere else. Without them, it is at the first of
//! 127.0.0.1, ::1 and the node's own address at which a program listens. From then on, another of these addresses
//! counts only if its socket belongs to the same user. So no other user can steal the requests by opening the same port
//! at another address.
//!
//! At a port that scrimp has chosen for a program, only the sockets of that program's user count.
//!
//! Balancers connect directly to the node's own address. An application that does not listen there is *local-only*:
//! only the tunnel reaches it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::app::Protocol;
use scrimp_model::tunnel::{LocalAddress, Location};
use scrimp_pools::backend::ConnectFailure;
use scrimp_sys::local_address::{is_local, source_for};
use scrimp_sys::procfs::{self, Socket};
use scrimp_sys::{descriptors, peer, sock_diag};
use tokio::time::timeout;

use crate::{ProbeError, Target, test_connect, udp};

const LOOPBACKS: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// The address at which the last search found an application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Listener {
    ip: IpAddr,
    /// The uid of the socket's owner. `None` for a port without a socket, which a NAT rule forwards to a container.
    user: Option<u32>,
}

/// Finds the local address at which the application `target` listens. Stores that address and the socket's owner in
/// `last`, for the next search. `advertised` is the node's address. `limit` is the timeout of each test connection.
///
/// # Errors
/// If nothing listens at the application's port, or only another user's program at another address.
pub(super) async fn find(
    target: &Target,
    advertised: Option<IpAddr>,
    last: &mut Option<Listener>,
    limit: Duration,
) -> Result<Location, ProbeError> {
    if let Some(location) = of_socket(target) {
        return Ok(location);
    }

    let own = advertised.and_then(own_address);
    let port = target.app.port.get();
    let is_udp = target.app.protocol == Protocol::Udp;
    let location = |ip, user| Location {
        address: LocalAddress::Ip(SocketAddr::new(ip, port)),
        is_local_only: own != Some(ip),
        user,
        source: None,
    };

    // Require that the listening socket belongs to the program's user only if scrimp has chosen the port, or if that
    // user has listened there before. A port from the configuration may rightly belong to another user's service, such
    // as a database.
    let program_user = target.user.filter(|user| *user != 0);
    let is_programs_port = target.has_auto_port || last.is_some_and(|last| last.user == program_user);
    let expected = if is_programs_port { program_user } else { None };

    if let Some(address) = target.address {
        let user = match expected {
            Some(expected) if is_local(address) => check_owner(address, port, is_udp, expected)?,
            _ => None,
        };
        return Ok(location(address, user));
    }

    let sockets = read_sockets(port, is_udp)?;
    if is_udp && sockets.is_empty() {
        // A container's port may have no socket on this machine, and UDP has no connect test. So assume that the
        // application is there, unless an earlier search has seen its socket.
        return if last.is_none() {
            Ok(location(own.unwrap_or(LOOPBACKS[0]), None))
        } else {
            Err(udp::not_bound(port))
        };
    }

    let mut search = Search { port, has_auto_port: target.has_auto_port, is_udp, sockets, own, limit, expected };
    let listener = *last.insert(search.confirmed_listener(*last).await?);
    let user = if listener.user == program_user { program_user } else { listener.user.and(expected) };
    let found = location(listener.ip, user);

    // If the application listens both on loopback and at the node's address, prefer the latter, so that tunneled and
    // direct connections reach the same socket. An internal application stays on loopback: only the tunnel connects to
    // it, and the application expects these connections to come from 127.0.0.2.
    let is_preferred =
        |own: IpAddr| own != listener.ip && search.user(own) == listener.user && !target.app.is_internal();
    let Some(own) = own.filter(|own| is_preferred(*own)) else { return Ok(found) };

    let loopback = LOOPBACKS[usize::from(own.is_ipv6())];
    Ok(match search.test(own).await {
        // The application has a socket at the node's address, but the test connection failed. A firewall may block this
        // machine's connections to itself and still admit the balancers, so let them try to connect directly. The
        // tunnel connects to loopback instead, but from the node's address.
        PortState::Silent if search.user(loopback) == listener.user => {
            Location { is_local_only: false, source: Some(own), ..location(loopback, user) }
        }
        PortState::Open | PortState::Silent => location(own, user),
        PortState::Closed => found,
    })
}

/// Checks that the socket listening at `ip` and `port` belongs to the uid `expected`. Returns that uid, or `None` if
/// there is no such socket.
fn check_owner(ip: IpAddr, port: u16, is_udp: bool, expected: u32) -> Result<Option<u32>, ProbeError> {
    let Some(user) = peer::user_at(&read_sockets(port, is_udp)?, ip) else { return Ok(None) };
    peer::check_user(user, expected, port).map_err(ProbeError::Failed)?;
    Ok(Some(expected))
}

/// Returns the configured Unix socket of `target` as its location, or `None` if the application listens at a port.
pub(super) fn of_socket(target: &Target) -> Option<Location> {
    target.socket.clone().map(|path| LocalAddress::Unix(path).into())
}

/// Reads all sockets that listen at a port.
fn read_sockets(port: u16, is_udp: bool) -> Result<Vec<Socket>, ProbeError> {
    let sockets = if is_udp { procfs::udp_listeners(port) } else { sock_diag::tcp_listeners(port) };
    sockets.map_err(|error| {
        let fix =
            if descriptors::is_shortage(&error) { descriptors::RAISE_LIMIT } else { "set the application's `address`" };
        ProbeError::failed(Failure::new(format!("cannot read the sockets in /proc/self/net: {error}"), fix))
    })
}

/// Returns this machine's local address for the `advertised` one. The two differ if the machine is behind a NAT router.
fn own_address(advertised: IpAddr) -> Option<IpAddr> {
    // Any port will do for the route lookup, because no packet is sent.
    if is_local(advertised) { Some(advertised) } else { source_for(SocketAddr::new(advertised, 9)).ok() }
}

/// The state of a port at one address.
#[derive(PartialEq, Eq)]
enum PortState {
    Open,
    /// A socket listens, but a connect fails: its accept queue is full, or a firewall blocks it.
    Silent,
    Closed,
}

/// One search for the application at `port`.
struct Search {
    port: u16,
    has_auto_port: bool,
    is_udp: bool,
    /// All sockets that listen at the port.
    sockets: Vec<Socket>,
    /// The node's own address, as opposed to loopback.
    own: Option<IpAddr>,
    /// The timeout of each connect test.
    limit: Duration,
    /// The uid that must own the socket. `None` accepts any user.
    expected: Option<u32>,
}

impl Search {
    /// Like [`Self::listener`], but searches again if the program began to listen after the kernel's socket list was
    /// read into `sockets`. The result would otherwise lack the socket's owner, and later searches would mistake the
    /// program's sockets at other addresses for another user's.
    async fn confirmed_listener(&mut self, last: Option<Listener>) -> Result<Listener, ProbeError> {
        let listener = self.listener(last).await?;
        if listener.user.is_some() || last == Some(listener) {
            return Ok(listener);
        }

        self.sockets = read_sockets(self.port, self.is_udp)?;
        if self.user(listener.ip).is_some() { self.listener(last).await } else { Ok(listener) }
    }

    /// Returns the first address at which the application listens. `last` is the result of the previous search: its
    /// address is tried first, and other addresses count only if their socket has the same owner.
    async fn listener(&self, last: Option<Listener>) -> Result<Listener, ProbeError> {
        let mut addresses = Vec::from(LOOPBACKS);
        addresses.extend(self.own.filter(|own| !LOOPBACKS.contains(own)));
        addresses.sort_by_key(|ip| last.is_none_or(|last| last.ip != *ip));

        let mut foreign = None;
        let mut wrong_owner = None;
        for ip in addresses {
            let user = self.user(ip);
            if let Some(user) = user
                && let Some(expected) = self.expected
                && let Err(failure) = peer::check_user(user, expected, self.port)
            {
                wrong_owner = Some(failure);
            } else if last.is_some_and(|last| last.ip != ip && last.user != user) {
                foreign = foreign.or_else(|| user.map(|user| (SocketAddr::new(ip, self.port), user)));
            } else if self.test(ip).await != PortState::Closed {
                return Ok(Listener { ip, user });
            }
        }

        Err(ProbeError::Failed(wrong_owner.unwrap_or_else(|| self.not_found(last, foreign))))
    }

    /// Explains why the search has found no listener. `foreign` is the address and uid of a socket that was skipped
    /// because its owner differs from that of the `last` listener.
    fn not_found(&self, last: Option<Listener>, foreign: Option<(SocketAddr, u32)>) -> Failure {
        let port = self.port;
        let address = SocketAddr::new(last.map(|last| last.ip).or(self.own).unwrap_or(LOOPBACKS[0]), port);
        if let Some((other, user)) = foreign {
            return Failure::new(
                format!("nothing listens at {address} any more, and {other} belongs to another user ({user})"),
                "if that is the application, set its `address`, or restart scrimp",
            );
        }

        let tried_both = last.is_none() && !LOOPBACKS.contains(&address.ip());
        let tried = if tried_both { format!("{}:{port} or {address}", LOOPBACKS[0]) } else { address.to_string() };
        let fix = if self.has_auto_port {
            "make the program listen at the port in the variable PORT (with several applications: PORT_NAME)".to_owned()
        } else {
            format!("check that it runs, and that its port is {port}")
        };
        Failure::new(format!("cannot connect to {tried}: connection refused"), fix)
    }

    /// Returns the uid that owns the socket that receives at `ip`, or `None` if there is no such socket.
    fn user(&self, ip: IpAddr) -> Option<u32> {
        peer::user_at(&self.sockets, ip)
    }

    async fn test(&self, ip: IpAddr) -> PortState {
        let has_socket = self.user(ip).is_some();
        if self.is_udp {
            return if has_socket { PortState::Open } else { PortState::Closed };
        }

        match timeout(self.limit, test_connect(SocketAddr::new(ip, self.port))).await {
            Ok(Ok(())) => PortState::Open,
            // Treat the port as closed if the connection is refused, even if the kernel lists a socket for it: a socket
            // at `::` may be IPv6-only, which the list does not show.
            Ok(Err(error)) if ConnectFailure::of(&error) == Some(ConnectFailure::Refused) => PortState::Closed,
            _ if has_socket => PortState::Silent,
            _ => PortState::Closed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "10.0.0.2";

    /// Returns a `Search` for a UDP application, with a fake socket list. `bound` has the IP address and the owner's
    /// uid of each socket.
    fn search(bound: &[(&str, u32)]) -> Search {
        let socket =
            |&(ip, user): &(&str, u32)| Socket { address: SocketAddr::new(ip.parse().unwrap(), 53), inode: 1, user };
        let sockets = bound.iter().map(socket).collect();
        Search {
            port: 53,
            has_auto_port: false,
            is_udp: true,
            sockets,
            own: OWN.parse().ok(),
            limit: Duration::ZERO,
            expected: None,
        }
    }

    #[tokio::test]
    async fn application_changes_its_address_only_with_the_same_user() {
        for (last, bound, expected) in [
            (None, vec![("0.0.0.0", 1)], Some("127.0.0.1")),
            (None, vec![("::1", 1)], Some("::1")),
            (None, vec![(OWN, 1)], Some(OWN)),
            (None, vec![(OWN, 2), ("127.0.0.1", 1)], Some("127.0.0.1")),
            (None, vec![("127.0.0.53", 1)], None),
            (Some(OWN), vec![(OWN, 1), ("127.0.0.1", 2)], Some(OWN)),
            (Some(OWN), vec![("127.0.0.1", 2)], None),
            (Some(OWN), vec![("127.0.0.1", 1)], Some("127.0.0.1")),
            (Some("::1"), vec![("::1", 1), ("127.0.0.1", 2)], Some("::1")),
            (Some("127.0.0.1"), vec![(OWN, 2)], None),
            (Some("127.0.0.1"), vec![("127.0.0.1", 2)], Some("127.0.0.1")),
            // The node's address has changed since the last search. The application must be found at the new address.
            (Some("10.0.0.3"), vec![(OWN, 1)], Some(OWN)),
        ] {
            let last = last.map(|ip| Listener { ip: ip.parse().unwrap(), user: Some(1) });
            let found = search(&bound).listener(last).await.ok().map(|listener| listener.ip.to_string());
            assert_eq!(found.as_deref(), expected, "{last:?} {bound:?}");
        }
    }

    #[tokio::test]
    async fn program_that_listens_during_the_search_has_its_user() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        let limit = Duration::from_secs(30);

        // Start with an empty socket list, as if the search had read the kernel's list just before the program began to
        // listen.
        let mut early = Search { port, is_udp: false, own: None, limit, ..search(&[]) };
        let listener = early.confirmed_listener(None).await.unwrap();
        assert!(listener.user.is_some(), "{listener:?}");
    }

    #[tokio::test]
    async fn application_that_was_never_found_is_missed_at_both_addresses() {
        let error = search(&[]).listener(None).await.unwrap_err().to_string();
        assert!(error.starts_with("cannot connect to 127.0.0.1:53 or 10.0.0.2:53: "), "{error}");
    }

    #[test]
    fn most_exact_socket_decides_the_user() {
        let search = search(&[("::", 1), ("0.0.0.0", 2), ("::ffff:10.0.0.2", 3)]);
        assert_eq!(["::1", "127.0.0.1", OWN].map(|ip| search.user(ip.parse().unwrap())), [Some(1), Some(2), Some(3)]);
    }

    #[tokio::test]
    async fn only_the_sockets_of_the_program_count_at_its_port() {
        let find = async |bound| Search { expected: Some(1), ..search(bound) }.listener(None).await;
        assert!(find(&[("127.0.0.1", 1), ("127.0.0.9", 2)]).await.is_ok());
        assert_eq!(find(&[("127.0.0.1", 2), ("::1", 1)]).await.unwrap().ip, LOOPBACKS[1]);
        assert!(find(&[("0.0.0.0", 2)]).await.unwrap_err().to_string().contains("has taken port 53"));
    }
}
