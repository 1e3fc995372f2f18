//! The two ends of a tunnel connection: what a balancer asks for, and where the backend finds it.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::app::Protocol;
use crate::name::{AppName, Port};
use crate::pass::PassDigest;

/// The port in the offer of an application at a Unix socket. Nothing connects to it. Port 1 is not in use on real
/// machines, so a balancer beside the application does not keep a needed port closed for it.
pub const SOCKET_PORT: Port = Port::new(1).unwrap();

/// An application that a balancer reaches through the tunnel.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TunnelTarget {
    /// The node that offers it.
    pub node: PassDigest,
    /// The application.
    pub app: AppName,
    /// The port in the offer. It tells two programs of one application apart during a restart.
    pub port: Port,
    /// The node's address, for messages and for the name in the application's certificate. Nothing connects to it.
    pub node_address: SocketAddr,
}

/// The address of an application on its own machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalAddress {
    /// A TCP or UDP port.
    Ip(SocketAddr),
    /// A Unix socket.
    Unix(PathBuf),
}

impl fmt::Display for LocalAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Unix(path) => path.display().fmt(f),
        }
    }
}

/// The place at which a node has found one of its applications.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// The address to which health checks and the tunnel connect.
    pub address: LocalAddress,
    /// Whether the application does not listen at the node's address.
    pub is_local_only: bool,
}

/// The applications that this node offers, by their name and the port in the offer. The tunnel connects to nothing else.
pub type LocalApps = HashMap<(AppName, Port), (Protocol, LocalAddress)>;
