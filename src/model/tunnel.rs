//! The two ends of a tunnel connection: what a balancer asks for, and where the backend finds it.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::app::Protocol;
use crate::name::{AppName, Port};
use crate::pass::PassDigest;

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

/// The applications that this node offers, by their name and the port in the offer. The tunnel connects to nothing else.
pub type LocalApps = HashMap<(AppName, Port), (Protocol, LocalAddress)>;
