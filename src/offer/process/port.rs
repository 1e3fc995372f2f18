//! Chooses free ports for applications with port `auto`, and checks whether a program listens on a port.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;

use rustix::process::Pid;
use scrimp_model::name::Port;
use scrimp_sys::procfs;

/// The ports from which [`free_port`] chooses. The kernel's ephemeral ports begin at 32768 by default. Below that,
/// nothing takes a port by chance before the program opens it.
const FREE_PORTS: RangeInclusive<u16> = 20_000..=32_767;
/// Number of random ports to try.
const TRIES: usize = 1000;

/// Returns a port that no program on this machine uses, and that is not in `reserved`. Returns `None` if it finds none.
#[must_use]
pub fn free_port(reserved: &[Port]) -> Option<Port> {
    let random = (0..TRIES).filter_map(|_| Port::new(fastrand::u16(FREE_PORTS)));
    random.filter(|port| !reserved.contains(port)).find(|port| is_free(*port))
}

/// Returns whether no program on this machine uses the port, for TCP or UDP.
#[must_use]
pub fn is_free(port: Port) -> bool {
    // An error such as "no IPv6" does not mean that the port is in use.
    let is_taken = |bound: io::Result<()>| bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
    [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()].into_iter().all(|ip| {
        let address = (ip, port.get());
        !is_taken(TcpListener::bind(address).map(drop)) && !is_taken(UdpSocket::bind(address).map(drop))
    })
}

/// Returns whether a process of the group has a socket at the port.
pub(super) fn has_socket(group: Pid, port: Port) -> bool {
    let sockets = procfs::sockets_at(port.get()).unwrap_or_default();
    let group = group.as_raw_nonzero().get().cast_unsigned();
    let mut members = procfs::processes().filter(|process| process.stat().is_some_and(|stat| stat.group == group));
    members.any(|process| process.has_any(&sockets))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::OwnedFd;
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use scrimp_sys::testing::until;

    use super::*;

    #[test]
    fn port_of_another_program_is_not_free() {
        check_taken_port("127.0.0.1");
    }

    #[test]
    #[ignore = "needs IPv6"]
    fn ipv6_port_of_another_program_is_not_free() {
        check_taken_port("::1");
    }

    fn check_taken_port(address: &str) {
        let port = free_port(&[]).unwrap();
        let mut listener = None;
        until("the TCP port opens", || {
            listener = TcpListener::bind((address, port.get())).ok();
            listener.is_some()
        });
        assert!(!is_free(port), "TCP");
        drop(listener);
        until("the TCP port is free again", || is_free(port));
        let mut socket = None;
        until("the UDP port opens", || {
            socket = UdpSocket::bind((address, port.get())).ok();
            socket.is_some()
        });
        assert!(!is_free(port), "UDP");
        drop(socket);
        until("the UDP port is free again", || is_free(port));
    }

    #[test]
    fn group_with_a_port_is_found() {
        check_group_of_port("127.0.0.1");
    }

    #[test]
    #[ignore = "needs IPv6"]
    fn group_with_an_ipv6_port_is_found() {
        check_group_of_port("::1");
    }

    fn check_group_of_port(address: &str) {
        let listener = TcpListener::bind((address, 0)).unwrap();
        let port = Port::new(listener.local_addr().unwrap().port()).unwrap();
        // The program has the listener as its standard error, and closes it after the first line of input.
        let mut command = Command::new("sh");
        command.args(["-c", "read line; exec 2>&-; read line"]).process_group(0);
        let mut program = command.stdin(Stdio::piped()).stderr(OwnedFd::from(listener)).spawn().unwrap();
        let group = Pid::from_child(&program);
        assert!(has_socket(group, port));
        assert!(!has_socket(Pid::from_raw(i32::MAX).unwrap(), port), "another group has the socket");
        writeln!(program.stdin.as_mut().unwrap()).unwrap();
        until("the group has no socket at the port", || !has_socket(group, port));
        program.wait().unwrap();
    }
}
