//! Queries the kernel about this machine's TCP connections: their users, their send queues, and whether they wait for a
//! response.
//!
//! nginx does not report its requests to scrimp, and the proxy does not understand the protocols of TCP applications.
//! But for each connection, the kernel knows when data was last sent and received. The program `ss` uses the same
//! interface: see sock_diag(7).

use std::collections::{HashMap, HashSet};
use std::io::{self, Read as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, AF_NETLINK, IPPROTO_TCP, IPPROTO_UDP};
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags};
use scrimp_model::app::IpProtocol;
use scrimp_model::network::plain;
use socket2::{Domain, Protocol, Socket, Type};
use tracing::warn;

use crate::procfs;
use crate::time::cpu_time;

/// Minimum time between two queries for the traffic of all connections.
const INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Ratio of the delay after a traffic query to its CPU time. A query of 20 ms is followed by a delay of 400 ms, so the
/// queries use at most 5 % of a core.
const DELAY_FACTOR: u32 = 20;

/// A summary of the activity on this machine's connections to one remote address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// When the connection that has waited longest for a response last sent data. `None` if no connection waits for a
    /// response.
    pub oldest_wait: Option<Instant>,
    /// The latest time at which a connection that still waits for a response sent data. `None` if no connection waits
    /// for a response.
    pub newest_wait: Option<Instant>,
    /// When data last arrived from the address. `None` if no open connection has received any.
    pub last_received: Option<Instant>,
}

/// The traffic to a set of addresses, cached from the last query of the kernel.
#[derive(Debug, Default)]
pub struct KernelSockets {
    traffic: HashMap<SocketAddr, Traffic>,
    /// The earliest time for the next query.
    next_at: Option<Instant>,
    /// Whether a query has failed, so that the warning is logged only once.
    has_failed: bool,
}

impl KernelSockets {
    /// Returns the activity on this machine's connections to `address`, as of the last query of the kernel.
    pub fn to(&self, address: SocketAddr) -> Traffic {
        self.traffic.get(&plain(address)).copied().unwrap_or_default()
    }

    /// For tests: sets the traffic to an address.
    #[cfg(feature = "testing")]
    pub fn set(&mut self, address: SocketAddr, traffic: Traffic) {
        self.traffic.insert(address, traffic);
    }

    /// Queries the kernel for the connections to `addresses`. Does nothing if the last query was too recent.
    pub fn update(&mut self, addresses: impl Iterator<Item = SocketAddr>) {
        let began = Instant::now();
        if self.next_at.is_some_and(|next_at| began < next_at) {
            return;
        }

        let processor_time_before = cpu_time();
        let addresses = addresses.map(plain).collect();
        match query_traffic(&addresses, began) {
            Ok(traffic) => self.traffic = traffic,
            Err(error) if !self.has_failed => {
                self.has_failed = true;
                warn!(
                    "the kernel does not report which connections wait for a response: {error}: applications of TCP and of \
                     nginx that accept connections but never respond stay in use"
                );
            }
            Err(_) => {}
        }

        // Measure CPU time instead of elapsed time, so that other threads on a busy machine do not lengthen the delay.
        let took = cpu_time().saturating_sub(processor_time_before);
        self.next_at = Some(Instant::now() + (took * DELAY_FACTOR).max(INTERVAL_MIN));
    }
}

/// The netlink protocol of sock_diag(7), from `linux/netlink.h`.
const NETLINK_SOCK_DIAG: i32 = 4;

/// `INET_DIAG_NOCOOKIE` of `linux/inet_diag.h`: addresses and ports alone select the socket.
const NO_COOKIE: [u8; 8] = [0xff; 8];

/// Size of the receive buffer. The kernel puts at most this many bytes into one netlink datagram.
const RESPONSE_BYTES_MAX: usize = 32 * 1024;

/// Returns the traffic to each of `addresses` that has open connections.
fn query_traffic(addresses: &HashSet<SocketAddr>, now: Instant) -> io::Result<HashMap<SocketAddr, Traffic>> {
    // The kernel can filter by only one port. With several ports, request all connections (port 0), and filter below.
    let ports: HashSet<u16> = addresses.iter().map(SocketAddr::port).collect();
    let port = match ports.iter().next() {
        Some(port) if ports.len() == 1 => *port,
        _ => 0,
    };

    let has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
    let has_ipv6 = addresses.iter().any(SocketAddr::is_ipv6);
    let mut traffic = HashMap::new();
    for (family, is_needed) in [(AF_INET, has_ipv4), (AF_INET6, has_ipv6)] {
        if !is_needed {
            continue;
        }

        list(&request(family, port), |socket| {
            if let Some(connection) = Connection::read(socket)
                && addresses.contains(&connection.to)
            {
                connection.add_to(traffic.entry(connection.to).or_default(), now);
            }
        })?;
    }
    Ok(traffic)
}

/// Returns how many bytes were written to a TCP connection that its peer has not acknowledged yet. `ss` calls this
/// `Send-Q`.
///
/// # Errors
/// If the connection is closed, or the kernel rejects the query.
pub fn send_queue(own: SocketAddr, peer: SocketAddr) -> io::Result<usize> {
    let mut bytes = 0;
    find(IPPROTO_TCP, own, peer, |socket| bytes = socket.header.send_queue as usize)?;
    Ok(bytes)
}

/// Data of a TCP connection that the peer has not acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unacknowledged {
    /// How often in a row the retransmission timer has expired.
    pub retransmissions: u8,
    /// The current retransmission timeout. It doubles with each retransmission, so it is about as long as all earlier
    /// ones together.
    pub timeout: Duration,
    /// Time since data was last sent or retransmitted.
    pub since_sent: Duration,
    /// Time since the peer last acknowledged anything.
    pub since_ack: Duration,
}

/// Returns the state of the data that a TCP connection has sent, or `None` if the peer has acknowledged all of it. Data
/// that waits in the send queue because the peer does not read has not been sent, and does not count.
///
/// # Errors
/// If the connection is closed, or the kernel rejects the query.
pub fn unacknowledged(own: SocketAddr, peer: SocketAddr) -> io::Result<Option<Unacknowledged>> {
    let mut found = None;
    list(&request_for_one(IPPROTO_TCP, own, peer, ExtensionFlags::INFO), |socket| {
        found = socket.nlas.iter().find_map(|attribute| match attribute {
            Nla::TcpInfo(info) if info.unacked > 0 => Some(Unacknowledged {
                retransmissions: info.retransmits,
                timeout: Duration::from_micros(info.rto.into()),
                since_sent: Duration::from_millis(info.last_data_sent.into()),
                since_ack: Duration::from_millis(info.last_ack_recv.into()),
            }),
            _ => None,
        });
    })?;
    Ok(found)
}

/// Returns the TCP sockets that listen on `port`. Falls back to `/proc` only if the kernel lacks the module `tcp_diag`,
/// because each read there walks the kernel's whole hash table of connections.
///
/// # Errors
/// If the sockets cannot be read.
pub fn tcp_listeners(port: u16) -> io::Result<Vec<procfs::Socket>> {
    if !can_find(IpProtocol::Tcp) {
        return procfs::tcp_listeners(port);
    }

    let mut sockets = Vec::new();
    for family in [AF_INET, AF_INET6] {
        let request = InetRequest {
            family,
            protocol: IPPROTO_TCP,
            extensions: ExtensionFlags::empty(),
            states: StateFlags::LISTEN,
            socket_id: SocketId { source_port: port, ..SocketId::new_v4() },
        };

        list(&encode(request, NLM_F_DUMP), |socket| {
            let header = &socket.header;
            sockets.push(procfs::Socket {
                address: address(socket, Side::Own),
                inode: header.inode.into(),
                user: header.uid,
            });
        })?;
    }
    Ok(sockets)
}

/// Returns the user of the TCP socket that accepts connections to `address`, or `None` if there is none.
#[must_use]
pub fn user_of_listener(address: SocketAddr) -> Option<u32> {
    // Look up a connection from port 0. None exists, so the kernel returns the listener that would accept it.
    let mut user = None;
    let _ = find(IPPROTO_TCP, address, SocketAddr::new(address.ip(), 0), |socket| user = Some(socket.header.uid));

    // The lookup above misses a listener that is bound to a network interface, so fall back to the list of all
    // listeners.
    user.or_else(|| crate::peer::user_at(&tcp_listeners(address.port()).ok()?, address.ip()))
}

/// Returns the user of the socket at `client`, which is on this machine and connected to `server`. Returns `None` if
/// there is no such socket, or if no process has it open: the kernel would wrongly report root in that case.
#[must_use]
pub fn user_of_client(protocol: IpProtocol, client: SocketAddr, server: SocketAddr) -> Option<u32> {
    if !can_find(protocol) {
        let table = if protocol == IpProtocol::Tcp { "tcp" } else { "udp" };
        let socket = procfs::connected_socket(table, client, server).ok()??;
        return (socket.inode != 0).then_some(socket.user);
    }

    // Swap the addresses for UDP: the kernel treats them as source and destination of a datagram that the socket
    // receives.
    let (number, source, destination) = match protocol {
        IpProtocol::Tcp => (IPPROTO_TCP, client, server),
        IpProtocol::Udp => (IPPROTO_UDP, server, client),
    };

    let mut user = None;
    let result = find(number, source, destination, |socket| {
        // Compare the addresses: if the connection does not exist, the kernel returns a listener at the port instead.
        let is_requested = address(socket, Side::Own) == client && address(socket, Side::Remote) == server;
        let is_open = socket.header.inode != 0;
        user = (is_requested && is_open).then_some(socket.header.uid);
    });
    result.ok().and(user)
}

/// Returns whether the kernel has the module `tcp_diag` or `udp_diag` for `protocol`.
///
/// A missing module causes the same error as a closed socket, so this tests once with a socket that is known to exist.
/// Falling back to `/proc` after each such error instead would let any user stall the node with closed sockets.
fn can_find(protocol: IpProtocol) -> bool {
    fn finds(protocol: u8, own: io::Result<SocketAddr>) -> bool {
        own.and_then(|own| find(protocol, own, own, |_| {})).is_ok()
    }

    const ANY_PORT: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);
    static TCP: LazyLock<bool> =
        LazyLock::new(|| TcpListener::bind(ANY_PORT).is_ok_and(|socket| finds(IPPROTO_TCP, socket.local_addr())));
    static UDP: LazyLock<bool> =
        LazyLock::new(|| UdpSocket::bind(ANY_PORT).is_ok_and(|socket| finds(IPPROTO_UDP, socket.local_addr())));

    if protocol == IpProtocol::Tcp { *TCP } else { *UDP }
}

/// Calls `found` for the one socket with these addresses.
fn find(protocol: u8, own: SocketAddr, peer: SocketAddr, found: impl FnMut(&InetResponse)) -> io::Result<()> {
    list(&request_for_one(protocol, own, peer, ExtensionFlags::empty()), found)
}

/// Returns the request for the one socket with these addresses.
fn request_for_one(protocol: u8, own: SocketAddr, peer: SocketAddr, extensions: ExtensionFlags) -> Vec<u8> {
    let own = plain(own);
    let peer = plain(peer);
    let socket_id = SocketId {
        source_address: own.ip(),
        source_port: own.port(),
        destination_address: peer.ip(),
        destination_port: peer.port(),
        interface_id: 0,
        cookie: NO_COOKIE,
    };

    let family = if own.is_ipv4() { AF_INET } else { AF_INET6 };
    encode(InetRequest { family, protocol, extensions, states: StateFlags::all(), socket_id }, NLM_F_ACK)
}

/// Sends a netlink request, and calls `found` for each socket in the response.
fn list(request: &[u8], mut found: impl FnMut(&InetResponse)) -> io::Result<()> {
    let socket =
        Socket::new(Domain::from(i32::from(AF_NETLINK)), Type::DGRAM, Some(Protocol::from(NETLINK_SOCK_DIAG)))?;
    // Never block: the kernel produces the response during the `send` and `read` calls, so there is nothing to wait
    // for.
    socket.set_nonblocking(true)?;
    socket.send(request)?;

    let mut buffer = vec![0; RESPONSE_BYTES_MAX];
    loop {
        let length = (&socket).read(&mut buffer)?;
        let mut rest = buffer.get(..length).unwrap_or_default();
        while !rest.is_empty() {
            let (payload, next) = split_message(rest)?;
            match payload {
                NetlinkPayload::Done(_) => return Ok(()),
                // In netlink, an error message without a code is an acknowledgement. It ends the response to a query
                // for a single socket.
                NetlinkPayload::Error(error) if error.code.is_none() => return Ok(()),
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(response)) => found(&response),
                _ => {}
            }
            rest = next;
        }
    }
}

/// An end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Own,
    Remote,
}

/// Returns the request for all TCP connections to this remote port, or to any port for 0.
fn request(family: u8, port: u16) -> Vec<u8> {
    // Use the IPv4 wildcard for both families: it is encoded as all zeros, like that of IPv6.
    let socket_id = SocketId { destination_port: port, ..SocketId::new_v4() };
    let request = InetRequest {
        family,
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::INFO,
        states: StateFlags::ESTABLISHED,
        socket_id,
    };
    encode(request, NLM_F_DUMP)
}

fn encode(request: InetRequest, flags: u16) -> Vec<u8> {
    let mut message = NetlinkMessage::from(SockDiagMessage::InetRequest(request));
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();

    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

/// Returns one end of a connection.
fn address(socket: &InetResponse, side: Side) -> SocketAddr {
    let id = &socket.header.socket_id;
    plain(match side {
        Side::Own => SocketAddr::new(id.source_address, id.source_port),
        Side::Remote => SocketAddr::new(id.destination_address, id.destination_port),
    })
}

/// Parses the first netlink message. Also returns the bytes after it.
///
/// # Errors
/// If the message is damaged, or has the shorter `struct tcp_info` of a kernel before Linux 5.4.
fn split_message(bytes: &[u8]) -> io::Result<(NetlinkPayload<SockDiagMessage>, &[u8])> {
    let message = NetlinkMessage::deserialize(bytes).map_err(|error| io::Error::other(error.to_string()))?;
    let length = (message.header.length as usize).next_multiple_of(4);
    Ok((message.payload, bytes.get(length..).unwrap_or_default()))
}

/// A TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Connection {
    to: SocketAddr,
    /// Time since data was last sent.
    since_sent: Duration,
    /// Time since data was last received.
    since_received: Duration,
    has_received: bool,
}

impl Connection {
    /// Parses one socket of a netlink response. Returns `None` if it has no `struct tcp_info`.
    fn read(socket: &InetResponse) -> Option<Self> {
        let info = socket.nlas.iter().find_map(|attribute| match attribute {
            Nla::TcpInfo(info) => Some(info),
            _ => None,
        })?;

        Some(Self {
            to: address(socket, Side::Remote),
            since_sent: Duration::from_millis(info.last_data_sent.into()),
            since_received: Duration::from_millis(info.last_data_recv.into()),
            has_received: info.bytes_received > 0,
        })
    }

    /// Returns whether the data that was sent last has had no response. A connection that has never received anything
    /// counts as waiting even if it has sent nothing, because some servers speak first.
    fn is_waiting(&self) -> bool {
        !self.has_received || self.since_sent < self.since_received
    }

    fn add_to(&self, traffic: &mut Traffic, now: Instant) {
        if self.has_received {
            traffic.last_received = traffic.last_received.max(now.checked_sub(self.since_received));
        }

        if self.is_waiting()
            && let Some(sent) = now.checked_sub(self.since_sent)
        {
            traffic.newest_wait = traffic.newest_wait.max(Some(sent));
            traffic.oldest_wait = Some(traffic.oldest_wait.map_or(sent, |oldest| oldest.min(sent)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn kernel_tells_which_connections_wait() {
        check_waiting_connections("127.0.0.1");
    }

    #[test]
    #[ignore = "needs IPv6"]
    fn kernel_tells_which_ipv6_connections_wait() {
        check_waiting_connections("::1");
    }

    fn check_waiting_connections(ip: &str) {
        let listener = TcpListener::bind((ip, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let traffic = || query_traffic(&HashSet::from([address]), Instant::now()).unwrap().remove(&address);
        assert_eq!(traffic(), None, "{ip}");

        let mut client = TcpStream::connect(address).unwrap();
        let mut server = listener.accept().unwrap().0;
        let before = Instant::now();
        client.write_all(b"question").unwrap();
        let asked = traffic().unwrap();
        assert!(asked.oldest_wait.is_some() && asked.last_received.is_none(), "{asked:?}");

        std::thread::sleep(Duration::from_millis(50));
        server.write_all(b"answer").unwrap();
        client.read_exact(&mut [0; 6]).unwrap();
        let asking = Instant::now();
        let answered = traffic().unwrap();
        // The kernel reports how long ago data arrived, so the computed time is too early by up to the duration of the
        // query. Add that duration.
        let last_received = answered.last_received.map(|last_received| last_received + asking.elapsed());
        assert!(answered.oldest_wait.is_none() && last_received > Some(before), "{answered:?}");

        std::thread::sleep(Duration::from_millis(50));
        client.write_all(b"question").unwrap();
        let again = traffic().unwrap();
        assert!(again.newest_wait > again.last_received && again.last_received.is_some(), "{again:?}");
    }

    #[test]
    fn kernel_tells_how_much_is_unacknowledged() {
        check_send_queue("127.0.0.1", "127.0.0.1");
    }

    #[test]
    #[ignore = "needs IPv6"]
    fn kernel_tells_how_much_is_unacknowledged_on_ipv6_sockets() {
        check_send_queue("::1", "::1");
        check_send_queue("::ffff:127.0.0.1", "127.0.0.1");
    }

    fn check_send_queue(listen: &str, connect: &str) {
        let listener = TcpListener::bind((listen, 0)).unwrap();
        let _client = TcpStream::connect((connect, listener.local_addr().unwrap().port())).unwrap();
        let (mut server, peer) = listener.accept().unwrap();
        let own = server.local_addr().unwrap();
        assert_eq!(send_queue(own, peer).unwrap(), 0, "{listen}");

        server.set_nonblocking(true).unwrap();
        let written: usize = std::iter::from_fn(|| server.write(&vec![0; 64 << 10]).ok()).sum();
        let queued = send_queue(own, peer).unwrap();
        assert!((1..written).contains(&queued), "{listen}: {queued} of {written} bytes");
    }

    #[test]
    fn damaged_messages_are_refused() {
        let full = request(AF_INET, 80);
        for length in 0..full.len() {
            assert!(split_message(&full[..length]).is_err());
        }
        assert!(split_message(&[0; 400]).is_err());
    }
}
