//! Asks the kernel which TCP connections of this machine wait for an answer.
//!
//! nginx does not tell scrimp about its requests, and the proxy does not understand the protocols of TCP applications.
//! But for each connection, the kernel knows when data was last sent and received. The program `ss` asks in the same way:
//! see sock_diag(7).

use std::collections::{HashMap, HashSet};
use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use socket2::{Domain, Protocol, Socket, Type};
use tracing::warn;

/// Shortest time between two questions.
const PAUSE_MIN: Duration = Duration::from_millis(200);
/// Questions take at most a twentieth of the processor: one of 20 ms is followed by a pause of 400 ms.
const PAUSE_FACTOR: u32 = 20;

/// The connections of this machine to one address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// When the data was sent that has waited longest for an answer. `None` if no connection waits.
    pub oldest_wait: Option<Instant>,
    /// When the newest data was sent that waits for an answer.
    pub newest_wait: Option<Instant>,
    /// When data last came from the address.
    pub heard: Option<Instant>,
}

/// The connections to some addresses, as the kernel last described them.
#[derive(Debug, Default)]
pub struct KernelSockets {
    traffic: HashMap<SocketAddr, Traffic>,
    next_at: Option<Instant>,
    has_failed: bool,
}

impl KernelSockets {
    /// Returns the traffic to an address.
    pub fn to(&self, address: SocketAddr) -> Traffic {
        self.traffic.get(&canonical(address)).copied().unwrap_or_default()
    }

    /// For tests: sets the traffic to an address.
    #[cfg(feature = "testing")]
    pub fn set(&mut self, address: SocketAddr, traffic: Traffic) {
        self.traffic.insert(address, traffic);
    }

    /// Asks the kernel about the connections to these addresses, unless it was asked just before.
    pub fn update(&mut self, addresses: impl Iterator<Item = SocketAddr>) {
        let began = Instant::now();
        if self.next_at.is_some_and(|next_at| began < next_at) {
            return;
        }
        let processor_time_before = processor_time();
        let addresses = addresses.map(canonical).collect();
        match ask(&addresses, began) {
            Ok(traffic) => self.traffic = traffic,
            Err(error) if !self.has_failed => {
                self.has_failed = true;
                warn!(
                    "the kernel does not tell which connections wait for an answer: {error}: applications of TCP and of \
                     nginx that accept connections but answer nothing stay in use"
                );
            }
            Err(_) => {}
        }
        // The time that other threads take on a busy machine does not count.
        let took = processor_time().saturating_sub(processor_time_before);
        self.next_at = Some(Instant::now() + (took * PAUSE_FACTOR).max(PAUSE_MIN));
    }
}

/// Returns how long this thread has run on a processor.
fn processor_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

const AF_NETLINK: i32 = 16;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const NETLINK_SOCK_DIAG: i32 = 4;
/// Types of netlink messages: an error, the end of the list, and a socket.
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// Length of the header of a netlink message.
const HEADER_BYTES: usize = 16;
/// Length of `struct inet_diag_msg`, which attributes follow.
const SOCKET_BYTES: usize = 72;
/// The attribute that holds a `struct tcp_info`. The request asks for it.
const INET_DIAG_INFO: u16 = 2;
/// The kernel sends at most this much at once.
const ANSWER_BYTES_MAX: usize = 32 * 1024;

/// Returns the traffic to each address that has open connections.
fn ask(addresses: &HashSet<SocketAddr>, now: Instant) -> io::Result<HashMap<SocketAddr, Traffic>> {
    let mut traffic = HashMap::new();
    let ports: HashSet<u16> = addresses.iter().map(SocketAddr::port).collect();
    // The kernel can select one port. 0 stands for all.
    let port = ports.iter().next().copied().filter(|_| ports.len() == 1).unwrap_or(0);
    for (family, is_needed) in
        [(AF_INET, addresses.iter().any(SocketAddr::is_ipv4)), (AF_INET6, addresses.iter().any(SocketAddr::is_ipv6))]
    {
        if is_needed {
            list(&request(family, Side::Remote, port), |body| {
                let connection = Connection::read(body).filter(|connection| addresses.contains(&connection.to));
                if let Some(connection) = connection {
                    connection.add_to(traffic.entry(connection.to).or_default(), now);
                }
            })?;
        }
    }
    Ok(traffic)
}

/// Calls `found` for each client that uses a TCP port of this machine, or has used it within the last minute, with the address
/// of the client and the own one.
pub fn clients(port: u16, mut found: impl FnMut(SocketAddr, SocketAddr)) -> io::Result<()> {
    for family in [AF_INET, AF_INET6] {
        let read = |body: &[u8]| Some((address(body, Side::Remote)?, address(body, Side::Own)?));
        list(&request(family, Side::Own, port), |body| {
            if let Some((client, own)) = read(body) {
                found(client, own);
            }
        })?;
    }
    Ok(())
}

/// Sends a request, and calls `found` for each socket in the answer.
fn list(request: &[u8], mut found: impl FnMut(&[u8])) -> io::Result<()> {
    let socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(Protocol::from(NETLINK_SOCK_DIAG)))?;
    // The kernel answers before `send` and `read` return.
    socket.set_nonblocking(true)?;
    socket.send(request)?;
    let mut buffer = vec![0; ANSWER_BYTES_MAX];
    loop {
        let length = (&socket).read(&mut buffer)?;
        let mut rest = buffer.get(..length).unwrap_or_default();
        while let Some((kind, body, next)) = split_message(rest) {
            match kind {
                NLMSG_DONE => return Ok(()),
                NLMSG_ERROR => {
                    let code = u32_at(body, 0).unwrap_or_default().cast_signed();
                    return Err(io::Error::from_raw_os_error(code.saturating_neg()));
                }
                _ => found(body),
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

/// Returns the request for all TCP connections with this port: a netlink header and `struct inet_diag_req_v2`. With the own
/// port, it includes connections that have ended a moment ago.
fn request(family: u8, side: Side, port: u16) -> Vec<u8> {
    const REQUEST_AND_DUMP: u16 = 0x301;
    const TCP: u8 = 6;
    const ESTABLISHED: u32 = 1 << 1;
    /// FIN_WAIT1, FIN_WAIT2, TIME_WAIT, CLOSE_WAIT, LAST_ACK and CLOSING.
    const ENDED: u32 = 1 << 4 | 1 << 5 | 1 << 6 | 1 << 8 | 1 << 9 | 1 << 11;
    const LENGTH: usize = HEADER_BYTES + 56;
    let mut bytes = (LENGTH as u32).to_ne_bytes().to_vec();
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend(REQUEST_AND_DUMP.to_ne_bytes());
    bytes.extend([0; 8]);
    let (info, states, ports) = match side {
        Side::Own => (0, ESTABLISHED | ENDED, [port, 0]),
        Side::Remote => (1 << (INET_DIAG_INFO - 1), ESTABLISHED, [0, port]),
    };
    bytes.extend([family, TCP, info, 0]);
    bytes.extend(states.to_ne_bytes());
    // 0 stands for any port.
    bytes.extend(ports.map(u16::to_be_bytes).as_flattened());
    bytes.resize(LENGTH, 0);
    bytes
}

/// Reads one end of a connection from a `struct inet_diag_msg`.
fn address(bytes: &[u8], side: Side) -> Option<SocketAddr> {
    let (port_at, ip_at) = match side {
        Side::Own => (4, 8),
        Side::Remote => (6, 24),
    };
    let port = u16::from_be_bytes(bytes.get(port_at..port_at + 2)?.try_into().ok()?);
    let ip: IpAddr = match *bytes.first()? {
        AF_INET => <[u8; 4]>::try_from(bytes.get(ip_at..ip_at + 4)?).ok()?.into(),
        _ => <[u8; 16]>::try_from(bytes.get(ip_at..ip_at + 16)?).ok()?.into(),
    };
    Some(canonical(SocketAddr::new(ip, port)))
}

/// Splits the first netlink message off: its type, its body, and the bytes after it.
fn split_message(bytes: &[u8]) -> Option<(u16, &[u8], &[u8])> {
    let length = u32_at(bytes, 0)? as usize;
    let body = bytes.get(HEADER_BYTES..length)?;
    Some((u16_at(bytes, 4)?, body, bytes.get(length.next_multiple_of(4)..).unwrap_or_default()))
}

/// A TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Connection {
    to: SocketAddr,
    /// Times since data was last sent and received.
    sent: Duration,
    received: Duration,
    has_received: bool,
}

impl Connection {
    /// Reads a `struct inet_diag_msg` and the `struct tcp_info` behind it.
    fn read(bytes: &[u8]) -> Option<Self> {
        let to = address(bytes, Side::Remote)?;
        let mut attributes = bytes.get(SOCKET_BYTES..)?;
        let info = loop {
            let length = usize::from(u16_at(attributes, 0)?);
            let value = attributes.get(4..length)?;
            if u16_at(attributes, 2)? == INET_DIAG_INFO {
                break value;
            }
            attributes = attributes.get(length.next_multiple_of(4)..)?;
        };
        let time = |at| Some(Duration::from_millis(u32_at(info, at)?.into()));
        let received_bytes = u64::from_ne_bytes(info.get(128..136)?.try_into().ok()?);
        Some(Self { to, sent: time(44)?, received: time(52)?, has_received: received_bytes > 0 })
    }

    /// Whether the last data has no answer. A new connection without any data also waits: some servers speak first.
    fn is_waiting(&self) -> bool {
        !self.has_received || self.sent < self.received
    }

    fn add_to(&self, traffic: &mut Traffic, now: Instant) {
        if self.has_received {
            traffic.heard = traffic.heard.max(now.checked_sub(self.received));
        }
        if let Some(sent) = now.checked_sub(self.sent).filter(|_| self.is_waiting()) {
            traffic.newest_wait = traffic.newest_wait.max(Some(sent));
            traffic.oldest_wait = Some(traffic.oldest_wait.map_or(sent, |oldest| oldest.min(sent)));
        }
    }
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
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
        let traffic = || ask(&HashSet::from([address]), Instant::now()).unwrap().remove(&address);
        assert_eq!(traffic(), None, "{ip}");
        let mut client = TcpStream::connect(address).unwrap();
        let mut server = listener.accept().unwrap().0;
        let before = Instant::now();
        client.write_all(b"question").unwrap();
        let asked = traffic().unwrap();
        assert!(asked.oldest_wait.is_some() && asked.heard.is_none(), "{asked:?}");
        std::thread::sleep(Duration::from_millis(50));
        server.write_all(b"answer").unwrap();
        client.read_exact(&mut [0; 6]).unwrap();
        let asking = Instant::now();
        let answered = traffic().unwrap();
        // The kernel tells ages, so a time is too early by as much as the query takes.
        let heard = answered.heard.map(|heard| heard + asking.elapsed());
        assert!(answered.oldest_wait.is_none() && heard > Some(before), "{answered:?}");
        std::thread::sleep(Duration::from_millis(50));
        client.write_all(b"question").unwrap();
        let again = traffic().unwrap();
        assert!(again.newest_wait > again.heard && again.heard.is_some(), "{again:?}");
    }

    #[test]
    fn kernel_tells_which_clients_use_a_port() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let own = listener.local_addr().unwrap();
        let seen = || {
            let mut seen = Vec::new();
            clients(own.port(), |client, own| seen.push((client, own))).unwrap();
            seen
        };
        assert_eq!(seen(), []);
        let mut client = TcpStream::connect(own).unwrap();
        let expected = [(client.local_addr().unwrap(), own)];
        assert_eq!(seen(), expected);
        // The server ends the connection first, as nginx does with idle ones.
        drop(listener.accept().unwrap());
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        drop(client);
        assert_eq!(seen(), expected);
    }

    #[test]
    fn damaged_messages_are_ignored() {
        let full = request(AF_INET, Side::Remote, 80);
        for length in 0..full.len() {
            assert_eq!(split_message(&full[..length]), None);
            assert_eq!(Connection::read(&full[..length]), None);
        }
        assert_eq!(Connection::read(&[0; 400]), None);
    }
}
