//! Inherited sockets: those that systemd (socket activation) or the old process of an upgrade has passed to this
//! process.
//!
//! Like the file descriptors themselves, their list belongs to the whole process. Each part takes the socket with its
//! address from the list, or opens a new one if the list has none.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use parking_lot::Mutex;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, recvmsg};
use socket2::{SockAddr, Socket, Type};

/// Maximum number of file descriptors in one message. The kernel allows 253 (`SCM_MAX_FD`).
const BATCH_MAX: usize = 128;

/// Labels of the messages that carry sockets to another process.
const KEPT: u8 = b'k';
const PASSED: u8 = b'p';
const END: u8 = b'.';

/// A socket that one process passes to another.
#[derive(Debug)]
pub struct PassedSocket {
    /// The socket.
    pub socket: Socket,
    /// Whether systemd keeps the socket open too. Then closing it here does not refuse clients: they wait in its queue.
    pub is_kept: bool,
}

static SOCKETS: Mutex<Vec<PassedSocket>> = Mutex::new(Vec::new());

/// Whether another process has all sockets of this one and uses them now.
static HAS_SUCCESSOR: AtomicBool = AtomicBool::new(false);

/// Records that another process uses the sockets of this one from now on. They must stay as they are when this process
/// closes them.
pub fn set_successor() {
    HAS_SUCCESSOR.store(true, Ordering::Release);
}

/// Returns whether another process uses the sockets of this one.
#[must_use]
pub fn has_successor() -> bool {
    HAS_SUCCESSOR.load(Ordering::Acquire)
}

/// Whether the process before this one still uses the sockets, in case this one fails.
static HAS_PREDECESSOR: AtomicBool = AtomicBool::new(false);

/// Records whether the process before this one still uses its sockets. They must stay as they are while it does.
pub fn set_predecessor(uses_sockets: bool) {
    HAS_PREDECESSOR.store(uses_sockets, Ordering::Release);
}

/// Returns whether another process uses the sockets of this one: its successor, or its predecessor while that may go on.
#[must_use]
pub fn are_shared() -> bool {
    has_successor() || HAS_PREDECESSOR.load(Ordering::Acquire)
}

/// Adds sockets that were passed to this process.
///
/// # Errors
/// If a file descriptor is not a socket.
pub fn add(given: Vec<OwnedFd>, is_kept: bool) -> io::Result<()> {
    for socket in given.into_iter().map(Socket::from) {
        socket.r#type()?;
        SOCKETS.lock().push(PassedSocket { socket, is_kept });
    }
    Ok(())
}

/// Takes the socket of this type that is bound to this address, if there is one.
#[must_use]
pub fn take(kind: Type, address: &SockAddr) -> Option<PassedSocket> {
    let mut sockets = SOCKETS.lock();
    let at = sockets.iter().position(|passed| passed.is_at(kind, address))?;
    Some(sockets.remove(at))
}

/// Takes the socket of the type `SOCK_SEQPACKET`, if there is one. Only the connection to a backend's launcher has it.
#[must_use]
pub fn take_packet_socket() -> Option<OwnedFd> {
    SOCKETS.lock().extract_if(.., |passed| passed.has_type(Type::SEQPACKET)).next().map(|passed| passed.socket.into())
}

/// Returns whether [`take`] would return a socket.
#[must_use]
pub fn has(kind: Type, address: &SockAddr) -> bool {
    SOCKETS.lock().iter().any(|passed| passed.is_at(kind, address))
}

/// Returns copies of the sockets that no part of this process has taken.
///
/// # Errors
/// If all file descriptors are in use.
pub fn copy_unused() -> io::Result<Vec<PassedSocket>> {
    SOCKETS.lock().iter().map(|passed| PassedSocket::copy(&passed.socket, passed.is_kept)).collect()
}

/// Closes the sockets of the process before this one that no part has taken. Those that systemd keeps open stay.
pub fn close_unused() {
    SOCKETS.lock().retain(|passed| passed.is_kept);
}

/// Returns how many sockets of the process before this one no part has taken.
#[must_use]
pub fn count_unused() -> usize {
    SOCKETS.lock().iter().filter(|passed| !passed.is_kept).count()
}

/// Returns the TCP addresses that systemd has opened and that no part of this process has taken.
#[must_use]
pub fn unused_ports() -> Vec<SocketAddr> {
    let sockets = SOCKETS.lock();
    let kept = sockets.iter().filter(|passed| passed.is_kept && passed.has_type(Type::STREAM));
    kept.filter_map(|passed| passed.socket.local_addr().ok()?.as_socket()).collect()
}

/// Returns the IPv6 addresses at which a socket from systemd that no part has taken would also receive IPv4.
#[must_use]
pub fn dual_stack() -> Vec<SocketAddr> {
    let address = |passed: &PassedSocket| passed.socket.local_addr().ok()?.as_socket();
    let is_dual = |passed: &&PassedSocket| {
        passed.is_kept
            && address(passed).is_some_and(|at| at.is_ipv6() && at.ip().is_unspecified())
            && passed.socket.only_v6().is_ok_and(|only| !only)
    };
    SOCKETS.lock().iter().filter(is_dual).filter_map(address).collect()
}

impl PassedSocket {
    /// Copies the file descriptor of a socket.
    ///
    /// # Errors
    /// If all file descriptors are in use.
    pub fn copy(socket: impl AsFd, is_kept: bool) -> io::Result<Self> {
        Ok(Self { socket: socket.as_fd().try_clone_to_owned()?.into(), is_kept })
    }

    fn has_type(&self, kind: Type) -> bool {
        self.socket.r#type().is_ok_and(|own| own == kind)
    }

    fn is_at(&self, kind: Type, address: &SockAddr) -> bool {
        self.has_type(kind) && self.socket.local_addr().is_ok_and(|own| own == *address)
    }
}

/// Takes ownership of file descriptors of which only the numbers are known. A message to this process itself turns them
/// into owned ones.
///
/// # Errors
/// If one of them is not open.
pub fn own(numbers: &[RawFd]) -> io::Result<Vec<OwnedFd>> {
    let (here, there) = UnixStream::pair()?;
    let mut owned = Vec::new();
    for batch in numbers.chunks(BATCH_MAX) {
        send_batch(&here, 0, batch)?;
        owned.extend(receive(&there)?.1);
    }
    // The message has made copies.
    for number in numbers {
        let _ = nix::unistd::close(*number);
    }
    Ok(owned)
}

/// Sends copies of sockets to the process that replaces this one.
///
/// # Errors
/// If that process has closed the connection.
pub fn send(to: &UnixStream, sockets: &[PassedSocket]) -> io::Result<()> {
    for (label, is_kept) in [(KEPT, true), (PASSED, false)] {
        let numbers = sockets.iter().filter(|passed| passed.is_kept == is_kept).map(|passed| passed.socket.as_raw_fd());
        for batch in numbers.collect::<Vec<_>>().chunks(BATCH_MAX) {
            send_batch(to, label, batch)?;
        }
    }
    send_batch(to, END, &[])
}

/// Receives all sockets that the process before this one has sent with [`send`], and adds them to the list.
///
/// # Errors
/// If the connection ends before that.
pub fn receive_all(from: &UnixStream) -> io::Result<()> {
    loop {
        match receive(from)? {
            (END, _) => return Ok(()),
            (label, descriptors) => add(descriptors, label == KEPT)?,
        }
    }
}

fn send_batch(to: &UnixStream, label: u8, batch: &[RawFd]) -> io::Result<()> {
    let control = [ControlMessage::ScmRights(batch)];
    let control = if batch.is_empty() { &[][..] } else { &control[..] };
    sendmsg::<()>(to.as_raw_fd(), &[IoSlice::new(&[label])], control, MsgFlags::MSG_NOSIGNAL, None)?;
    Ok(())
}

/// Receives one byte and the file descriptors that came with it, if any.
fn receive(from: &UnixStream) -> io::Result<(u8, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut label = [0];
    let message = recvmsg(from, &mut [IoSliceMut::new(&mut label)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    if message.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if message.flags.contains(ReturnFlags::CTRUNC) {
        return Err(io::Error::other("the limit of open files is too low (LimitNOFILE=, ulimit -n)"));
    }

    let descriptors = control.drain().filter_map(|part| match part {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    Ok((label[0], descriptors.flatten().collect()))
}

/// Held by tests that use the inherited sockets, which all threads share. A running proxy takes the unused ones.
#[cfg(any(test, feature = "testing"))]
pub static TEST_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};
    use std::os::fd::IntoRawFd as _;

    use super::*;

    #[test]
    fn sockets_are_found_by_type_and_address() {
        let _sockets = TEST_LOCK.blocking_lock();

        // Use an address of its own, so that no other test takes the TCP port after it is closed.
        let tcp = TcpListener::bind("127.0.0.73:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp_at = tcp.local_addr().unwrap();
        let udp_at = udp.local_addr().unwrap();
        add(own(&[tcp.into_raw_fd(), udp.into_raw_fd()]).unwrap(), true).unwrap();
        assert!(take(Type::DGRAM, &tcp_at.into()).is_none());
        assert_eq!(unused_ports(), [tcp_at]);
        let taken = take(Type::STREAM, &tcp_at.into()).unwrap();
        assert!(taken.is_kept && taken.socket.is_listener().unwrap());
        assert!(unused_ports().is_empty() && take(Type::STREAM, &tcp_at.into()).is_none());
        drop(taken);
        assert!(TcpListener::bind(tcp_at).is_ok(), "a copy of the socket is still open");
        assert!(take(Type::DGRAM, &udp_at.into()).is_some());
        // Another process gets copies of the same sockets.
        let (here, there) = UnixStream::pair().unwrap();
        let all: Vec<TcpListener> = (0..2 * BATCH_MAX + 1).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let copies = all.iter().zip(0..).map(|(passed, at)| PassedSocket::copy(passed, at == 7).unwrap());
        send(&here, &copies.collect::<Vec<_>>()).unwrap();
        receive_all(&there).unwrap();
        assert_eq!(count_unused(), 2 * BATCH_MAX);
        assert_eq!(unused_ports(), [all[7].local_addr().unwrap()]);
        close_unused();
        assert_eq!(copy_unused().unwrap().len(), 1);
        let file = std::fs::File::open("/dev/null").unwrap();
        assert!(add(vec![file.into()], true).is_err());
        SOCKETS.lock().clear();
    }
}
