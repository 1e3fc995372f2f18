//! Maintains this node's offer: the applications that it advertises to the cluster, with their health and drain state.
//!
//! [`offering`] builds the offer, and is the place to start reading. [`containers`] and [`notices`] feed it, and
//! [`files`] serves applications that consist of static files. [`smoke`] tests a new version before it is offered.
//! The crate `scrimp-supervisor` runs the programs behind the applications.
//!
//! Two modules run on balancers: [`feedback`] responds to the offers of backends, and [`listed`] builds offers for
//! backends that run no scrimp and come from service discovery.

pub mod containers;
pub mod feedback;
pub mod files;
pub mod listed;
pub mod notices;
pub mod offering;
pub mod smoke;

use std::time::Duration;

/// Time that open requests get to finish in a graceful shutdown.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
