//! Thousands of simulated UDP clients on one socket.

use std::collections::HashMap;
use std::io::{IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::thread;
use std::time::{Duration, Instant};

use nix::libc;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, sendmsg, setsockopt, sockopt,
};

/// The IPv4 address of client 0, 127.16.0.0, as a number. Client N has this address plus N. No test binds an address in
/// that range.
const FIRST_CLIENT: u32 = 0x7f10_0000;

/// Maximum number of datagrams in flight. This many fit into all socket buffers on the way.
const BATCH_MAX: usize = 200;

/// A socket that sends from any address in 127.0.0.0/8, so that many clients need only one file descriptor.
pub struct UdpClients {
    socket: UdpSocket,
    to: SockaddrIn,
    control: Vec<u8>,
}

impl UdpClients {
    pub fn new(to: SocketAddr) -> Self {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None).unwrap();
        setsockopt(&socket, sockopt::Ipv4PacketInfo, &true).unwrap();
        let _ = socket.set_recv_buffer_size(4 * 1024 * 1024);
        socket.bind(&SocketAddr::from(([0, 0, 0, 0], 0)).into()).unwrap();
        let socket: UdpSocket = socket.into();

        let SocketAddr::V4(to) = to else { panic!("{to}") };
        Self { socket, to: SockaddrIn::from(to), control: nix::cmsg_space!(libc::in_pktinfo) }
    }

    fn client(number: u32) -> Ipv4Addr {
        Ipv4Addr::from(FIRST_CLIENT + number)
    }

    /// Sends a datagram from the address of client `number`.
    pub fn send(&self, number: u32, bytes: &[u8]) {
        let from = libc::in_addr { s_addr: u32::from(Self::client(number)).to_be() };
        let info = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: from, ipi_addr: libc::in_addr { s_addr: 0 } };
        let control = [ControlMessage::Ipv4PacketInfo(&info)];
        let slices = [IoSlice::new(bytes)];

        while sendmsg(self.socket.as_raw_fd(), &slices, &control, MsgFlags::empty(), Some(&self.to)).is_err() {
            thread::yield_now();
        }
    }

    /// Receives a datagram, and returns it with the number of the client that it is addressed to. Returns `None` if
    /// none arrives within `wait`.
    pub fn receive(&mut self, wait: Duration) -> Option<(u32, Vec<u8>)> {
        self.socket.set_read_timeout(Some(wait)).unwrap();
        let mut buffer = [0; 2048];

        let (length, to) = {
            let mut slices = [IoSliceMut::new(&mut buffer)];
            let flags = MsgFlags::empty();
            let message =
                recvmsg::<SockaddrIn>(self.socket.as_raw_fd(), &mut slices, Some(&mut self.control), flags).ok()?;
            let to = message.cmsgs().unwrap().find_map(|control| match control {
                ControlMessageOwned::Ipv4PacketInfo(info) => Some(u32::from_be(info.ipi_addr.s_addr)),
                _ => None,
            });
            (message.bytes, to.unwrap())
        };

        Some((to - FIRST_CLIENT, buffer[..length].to_vec()))
    }

    /// Sends the datagram `question` from each client, and resends it until each client has a reply. Returns the
    /// replies by client, as parsed by `read`, which must return `None` for a late reply to an earlier question. Fails
    /// if one client gets two different replies.
    pub fn ask_all<T: PartialEq>(
        &mut self,
        clients: std::ops::Range<u32>,
        question: impl Fn(u32) -> Vec<u8>,
        read: impl Fn(u32, &[u8]) -> Option<T>,
    ) -> HashMap<u32, T> {
        let mut replies = HashMap::new();
        let start = Instant::now();
        while replies.len() < clients.len() {
            assert!(start.elapsed() < Duration::from_secs(60), "{} of {} have replies", replies.len(), clients.len());

            let missing: Vec<u32> =
                clients.clone().filter(|client| !replies.contains_key(client)).take(BATCH_MAX).collect();
            for &client in &missing {
                self.send(client, &question(client));
            }

            for _ in &missing {
                let Some((client, datagram)) = self.receive(Duration::from_millis(300)) else {
                    break;
                };
                let Some(reply) = read(client, &datagram) else {
                    continue;
                };

                if let Some(earlier) = replies.get(&client) {
                    assert!(*earlier == reply, "client {client} got two different replies");
                }
                replies.insert(client, reply);
            }
        }

        replies
    }
}
