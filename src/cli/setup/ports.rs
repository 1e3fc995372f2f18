//! Checks that the ports of a new balancer are free, and lists those that a firewall must allow.

use scrimp_config::GOSSIP_PORT;
use scrimp_model::Failure;
use scrimp_model::member::Role;
use scrimp_sys::procfs::{self, Socket, SocketOwner};

use super::Setup;

/// The gossip port of a backend that runs alongside a balancer.
const SECOND_GOSSIP_PORT: u16 = GOSSIP_PORT + 1;

/// Checks that the ports for HTTP and HTTPS are free. The error lists each taken port and its process.
pub(crate) fn check_web() -> Result<(), Failure> {
    check([80, 443].into_iter().map(|port| ("TCP", port, procfs::tcp_listeners(port))))
}

/// Checks that the TCP and UDP gossip ports of the nodes that `setup` installs are free. The error lists each taken
/// port and its process.
pub(super) fn check_gossip(setup: &Setup) -> Result<(), Failure> {
    let ports = [GOSSIP_PORT, SECOND_GOSSIP_PORT].into_iter().take(setup.roles.len());
    check(
        ports.flat_map(|port| [("TCP", port, procfs::tcp_listeners(port)), ("UDP", port, procfs::udp_listeners(port))]),
    )
}

fn check(ports: impl Iterator<Item = (&'static str, u16, std::io::Result<Vec<Socket>>)>) -> Result<(), Failure> {
    let taken: Vec<String> = ports
        .filter_map(|(protocol, port, sockets)| {
            // Treat the port as free if /proc cannot be read. If it is taken, the node reports that when it starts.
            let sockets = sockets.ok().filter(|sockets| !sockets.is_empty())?;
            let owner = SocketOwner::of(&sockets).map(|owner| owner.to_string());
            Some(format!("{} has {protocol} port {port}", owner.as_deref().unwrap_or("another program")))
        })
        .collect();

    if taken.is_empty() { Ok(()) } else { Err(taken.join(", ").into()) }
}

/// Returns a message with the ports to open in a firewall. It is empty for a backend, which needs no open port.
pub(crate) fn to_open(setup: &Setup) -> String {
    let gossip = match setup.roles.as_slice() {
        [Role::Balancer] => GOSSIP_PORT.to_string(),
        [Role::Balancer, Role::Backend] => format!("{GOSSIP_PORT} and {SECOND_GOSSIP_PORT}"),
        _ => return String::new(),
    };

    format!(
        "If this machine or its provider has a firewall, open these ports:\n  TCP 80 and 443, for visitors\n  TCP and UDP \
         {gossip}, for the other machines"
    )
}
