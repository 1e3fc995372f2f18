//! The applications of this machine: runs the user's program, offers the applications to the cluster, and drains them.
//!
//! On a balancer, [`listed`] makes the offers for backends that run no scrimp and come from service discovery.

pub mod containers;
pub mod feedback;
pub mod files;
pub mod listed;
pub mod notices;
pub mod offering;
pub mod process;
pub mod program;

use std::time::Duration;

/// Timeout of a graceful shutdown: for a node to finish open requests, and for a backend's program to exit.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
