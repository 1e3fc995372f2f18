//! Helpers that find free ports, put sockets into the states that a test needs, and detect a peer's close or reset.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, Once};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::wait::until;

/// Raises the soft limit of file descriptors to the hard limit, once. The tests of one process need more than the usual
/// 1,024.
pub(crate) fn raise_descriptor_limit() {
    static RAISED: Once = Once::new();
    RAISED.call_once(|| {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    });
}

/// Returns a port that is free for TCP and UDP at all IPv4 addresses. It stays free before its server starts, and while
/// the server restarts: no other test of this process gets it, and the kernel only chooses ports from 32,768 on.
pub fn free_port() -> u16 {
    const FIRST: usize = 20_000;
    const COUNT: usize = 32_768 - FIRST;

    // Skip MongoDB's port: scrimp rejects an application there unless its protocol is specified.
    const MONGODB: u16 = 27_017;

    // Start at a random port, so that test processes in the same network are unlikely to get the same ports.
    static NEXT: LazyLock<AtomicUsize> = LazyLock::new(|| AtomicUsize::new(fastrand::usize(..COUNT)));

    let mut ports = (0..COUNT).map(|_| u16::try_from(FIRST + NEXT.fetch_add(1, Ordering::Relaxed) % COUNT).unwrap());
    ports.find(|port| *port != MONGODB && is_free(*port)).expect("all ports from 20,000 to 32,767 are in use")
}

/// Returns whether a server can bind `port` for TCP and UDP. The check neither listens nor binds a UDP socket: a child
/// process that another thread is starting inherits each socket for a moment, and would then block the port.
fn is_free(port: u16) -> bool {
    let probe = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    probe.set_reuse_address(true).unwrap();
    let udp_sockets = fs::read_to_string("/proc/thread-self/net/udp").unwrap();
    probe.bind(&SocketAddr::from(([0; 4], port)).into()).is_ok() && !udp_sockets.contains(&format!(":{port:04X} "))
}

/// Returns an address at which nothing listens, now or later.
pub fn closed_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port()))
}

/// An address at which connection attempts hang, because it belongs to a listener whose accept queue is full.
pub struct BlackHole {
    pub address: SocketAddr,
    _listener: socket2::Socket,
    _queued: Vec<socket2::Socket>,
}

impl BlackHole {
    pub fn new() -> Self {
        let listener = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        listener.set_reuse_address(true).unwrap();
        listener.bind(&address.into()).unwrap();
        listener.listen(0).unwrap();

        let queued = (0..4)
            .map(|_| {
                let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
                socket.set_nonblocking(true).unwrap();
                let _ = socket.connect(&address.into());
                socket
            })
            .collect();

        until("the queue is full", || TcpStream::connect_timeout(&address, Duration::from_millis(100)).is_err());
        Self { address, _listener: listener, _queued: queued }
    }
}

/// Reads until the connection is closed. An error means that it was reset.
pub fn read_all(mut stream: &TcpStream) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).map(|_| bytes)
}

pub fn read_exactly(mut stream: &TcpStream, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    stream.read_exact(&mut bytes).unwrap();
    bytes
}

/// Returns whether the other side has closed or reset this connection.
pub fn is_ended(stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    let mut byte = [0];
    let ended = match stream.peek(&mut byte) {
        Ok(count) => count == 0,
        Err(error) => error.kind() != io::ErrorKind::WouldBlock,
    };
    stream.set_nonblocking(false).unwrap();
    ended
}

/// Returns whether the other side has reset this connection. The kernel reports a reset only once.
pub fn is_reset(stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    let is_reset = stream.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset);
    stream.set_nonblocking(false).unwrap();
    is_reset
}

/// Sends `bytes` again and again, until the other side has read nothing for 300 ms.
pub fn fill(mut stream: &TcpStream, bytes: &[u8]) {
    stream.set_write_timeout(Some(Duration::from_millis(300))).unwrap();
    while stream.write_all(bytes).is_ok() {}
}

/// Closes a connection with a reset. `stream` must be its last handle.
pub fn reset(stream: TcpStream) {
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(stream);
}

/// Connects to `server` from the address `source`. With addresses in 127.0.0.0/8, a test can act as many different
/// clients.
pub fn connect_from(source: impl Into<std::net::IpAddr>, server: SocketAddr) -> io::Result<TcpStream> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(server), socket2::Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(source.into(), 0).into())?;
    socket.connect_timeout(&server.into(), crate::PATIENCE)?;
    socket.set_read_timeout(Some(crate::PATIENCE))?;
    Ok(socket.into())
}
