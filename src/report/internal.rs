//! The state of internal applications for the nodes that use them. This module does no I/O.

use scrimp_model::alert::Awaited;
use scrimp_model::name::{AppName, NodeName};

use crate::problem::Problem;

/// Whether a node can connect to an internal application through one balancer, the best state first. The discriminants
/// are part of the tunnel's wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// A backend is ready.
    Ready = 0,
    /// Like `Ready`, but this balancer is stopping, so the node prefers other balancers.
    Stopping = 1,
    /// The balancer has backends, but cannot reach them. A connection may still succeed.
    Failing = 2,
    /// The node or the backends have reached their connection limit.
    Full = 3,
    /// A machine offers the application, but it is starting or draining.
    NotReady = 4,
    /// No machine that has permission to offer the application does so.
    NotOffered = 5,
    /// The node's invitation does not permit it to use the application.
    NotAllowed = 6,
}

impl Availability {
    /// All states.
    pub const ALL: [Self; 7] =
        [Self::Ready, Self::Stopping, Self::Failing, Self::Full, Self::NotReady, Self::NotOffered, Self::NotAllowed];
}

/// Whether a node can reach one internal application that it is configured to use (a `[[use]]` table).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UseReport {
    /// The internal application.
    pub app: AppName,
    /// The node that uses the application.
    pub node: NodeName,
    /// Whether the node can connect to the application.
    pub state: Availability,
}

impl UseReport {
    /// Returns a problem for the status if the node's connections to the internal application are refused. The problem
    /// is attributed to the node if it lacks permission, and otherwise to the application.
    #[must_use]
    pub fn problem(&self) -> Option<Problem> {
        let Self { app, node, state } = self;
        let (text, fix) = match state {
            Availability::Ready | Availability::Stopping => return None,
            Availability::Failing | Availability::NotReady => (
                format!("{app} is not ready, so connections to it are refused"),
                "run `scrimp apps` on a balancer, and `scrimp status` on the machines that it lists".to_owned(),
            ),
            Availability::Full => (
                format!("a connection of {node} to {app} was refused, because too many are open"),
                "shrink the connection pools: the limits are 512 for each `[[use]]` and balancer, and the application's `connections`"
                    .to_owned(),
            ),
            Availability::NotOffered => (
                format!("no machine offers {app}, so connections to it are refused"),
                format!("start its machine, which needs `scrimp invite --offer {app}` and internal = true"),
            ),
            Availability::NotAllowed => (
                format!("{node} is not allowed to use {app}"),
                format!("to allow it, run `scrimp invite --renew {node} --use {app}` on a balancer"),
            ),
        };

        let problem = match state {
            Availability::NotAllowed => Problem::new(node, text).awaits(Awaited::Backend(node.clone())),
            _ => Problem::new(app, text).alerts_as(format_args!("application {app}")),
        };
        Some(problem.with_fix(fix))
    }
}
