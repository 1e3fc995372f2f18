//! The health of a backend: whether this balancer uses it, why, and since when.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use scrimp_model::Failure;
use scrimp_model::app::AppState;
use scrimp_model::member::{Member, MemberState, Reach};

/// Condition of one application at one address.
///
/// A backend gets new requests if its application is ready and its health is [`BackendHealth::Healthy`]. If a route has
/// no such backend, the ready ones with the best health are its last resort.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Condition {
    /// The state that the backend reports itself. It takes effect immediately. A busy application counts as ready here,
    /// with the reason [`HealthReason::CheckTimesOut`].
    pub app_state: AppState,
    /// The reason for the backend's health.
    pub reason: HealthReason,
    /// Time at which `app_state` or the health last changed. Moving from one stage of a drain to the next does not
    /// count as a change.
    pub since: Instant,
}

/// The drain of one application at one address, as this balancer carries it out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drain {
    /// The stage that the drain has reached.
    pub state: AppState,
    /// Time at which this balancer learned of the drain. The grace period counts from here.
    pub since: Instant,
    /// Whether the backend still gets new requests despite the drain, because it is the last backend of a route.
    pub is_last: bool,
}

/// Health of a backend according to gossip, this balancer's probes and recent responses. The best comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
#[repr(u8)]
pub enum BackendHealth {
    /// The backend responds, even if it is draining. Its open requests keep waiting for their responses, and do not
    /// fail over to another backend.
    #[default]
    Healthy,
    /// The backend's node responds, but the application does not respond in time. It may be working on a slow request.
    Busy,
    /// The backend does not respond to this balancer's probes, but may come back. Open requests without side effects
    /// fail over to another backend, and all others wait.
    Suspected,
    /// The backend's node is down. At the moment when it goes down, its open requests fail over to another backend or
    /// are aborted.
    Down,
}

/// The observations from which the health of a backend follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HealthReason {
    /// The backend's node is alive in gossip, and this balancer's probes have not failed.
    Alive,
    /// The backend's node is suspected in gossip, but this balancer's probes have not failed.
    SuspectedByMember,
    /// The backend's node is down in gossip, but responds to this balancer's probes.
    RespondsToProbes,
    /// The backend's node is down or does not respond to probes, but the backend has sent data within the last second.
    ServedRecently,
    /// The application's health check times out.
    CheckTimesOut,
    /// The backend's node does not respond to this balancer's probes.
    NoAnswer,
    /// The backend's node is down in gossip and does not respond to this balancer's probes.
    NodeDown,
    /// The backend's node responds, but this balancer cannot connect to the application.
    CannotConnect {
        /// Why the last attempt to connect has failed.
        failure: ConnectFailure,
        /// Whether the backend has sent data within the last second, over connections that were already open.
        is_serving: bool,
    },
}

/// Timeout of a TCP connect that probes whether an application is reachable.
pub const CONNECT_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why an application cannot be used although its node responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectFailure {
    /// The connection was refused: nothing listens at the address, or a firewall rejects the connection.
    Refused,
    /// The connect timed out after [`CONNECT_PROBE_TIMEOUT`]. Most likely a firewall drops the packets.
    NoAnswer,
    /// The network reports that the address cannot be reached. Some firewalls reject connections in this way.
    Unreachable,
    /// The firewall of the connecting machine forbids the connection.
    Forbidden,
    /// The connection opens, but the application sends nothing while requests wait for it.
    Silent,
    /// The direct connect fails, but one through the tunnel succeeds.
    Blocked,
    /// The application needs the tunnel, and its node has none to this balancer.
    NoTunnel,
    /// The node connects to the application for a probe, but not in the tunnel's mode that requests need.
    Incompatible,
}

impl Condition {
    /// Returns the health that follows from the reason.
    #[must_use]
    pub fn health(&self) -> BackendHealth {
        self.reason.health()
    }

    /// Returns the health that decides whether open requests fail over. It differs from [`Self::health`] if connects
    /// fail: a backend that still sends data over its open connections is healthy, and one that sends nothing is
    /// suspected.
    pub(super) fn health_for_open_requests(&self) -> BackendHealth {
        match self.reason {
            HealthReason::CannotConnect { is_serving: true, .. } => BackendHealth::Healthy,
            HealthReason::CannotConnect { .. } => BackendHealth::Suspected,
            reason => reason.health(),
        }
    }
}

impl HealthReason {
    /// Returns the health reason of a member that has not left, from its gossip state and this balancer's probes alone.
    /// The node is considered down only if gossip says so and it does not respond to probes.
    #[must_use]
    pub fn of(member: &Member) -> Self {
        match (member.state, member.reach) {
            (MemberState::Alive, Reach::Unknown | Reach::Responds) => Self::Alive,
            (MemberState::Suspect, Reach::Unknown | Reach::Responds) => Self::SuspectedByMember,
            (MemberState::Alive | MemberState::Suspect, Reach::Silent) => Self::NoAnswer,
            (MemberState::Down | MemberState::Left, Reach::Responds) => Self::RespondsToProbes,
            (MemberState::Down | MemberState::Left, Reach::Unknown | Reach::Silent) => Self::NodeDown,
        }
    }

    /// Returns the reason after the application's health check has timed out. A reason that is already unhealthy is
    /// kept.
    #[must_use]
    pub(crate) fn with_check_timeout(self) -> Self {
        if self.health() == BackendHealth::Healthy { Self::CheckTimesOut } else { self }
    }

    /// Returns the health of a backend for which this is the reason.
    #[must_use]
    pub fn health(self) -> BackendHealth {
        match self {
            Self::Alive | Self::SuspectedByMember | Self::RespondsToProbes | Self::ServedRecently => {
                BackendHealth::Healthy
            }
            Self::CheckTimesOut | Self::CannotConnect { failure: ConnectFailure::Silent, .. } => BackendHealth::Busy,
            Self::NoAnswer | Self::CannotConnect { .. } => BackendHealth::Suspected,
            Self::NodeDown => BackendHealth::Down,
        }
    }

    /// Returns the explanation that the status shows, or `None` if there is nothing to explain.
    #[must_use]
    pub fn explanation(self) -> Option<&'static str> {
        match self {
            Self::Alive => None,
            Self::SuspectedByMember => Some("another member did not hear from its node; it still gets requests"),
            Self::RespondsToProbes => {
                Some("the gossip reports its node as down, but it responds: it still gets requests")
            }
            Self::ServedRecently => {
                Some("it does not respond to this balancer's probes, but has served within the last second")
            }
            Self::CheckTimesOut => Some("its health check times out: it may be busy"),
            Self::NoAnswer => Some("it does not respond to this balancer's probes"),
            Self::NodeDown => Some("its node is down"),
            Self::CannotConnect { failure: ConnectFailure::Silent, .. } => Some("it does not respond to this balancer"),
            Self::CannotConnect { failure: ConnectFailure::NoTunnel, .. } => {
                Some("its node has no tunnel to this balancer")
            }
            Self::CannotConnect { .. } => Some("this balancer cannot connect to it"),
        }
    }
}

impl ConnectFailure {
    /// Returns the failure behind a connect error. Returns `None` for errors that say nothing about the other side: for
    /// example, this machine has run out of file descriptors, ports or memory.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<Self> {
        match error.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => Some(Self::Refused),
            io::ErrorKind::TimedOut => Some(Self::NoAnswer),
            io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => Some(Self::Unreachable),
            io::ErrorKind::PermissionDenied => Some(Self::Forbidden),
            _ => None,
        }
    }

    /// Returns the error, its likely cause and a fix, for connects from `from` to `to`. The message uses addresses
    /// instead of "this machine", because it may be shown on either node.
    #[must_use]
    pub fn explain(self, from: IpAddr, to: SocketAddr) -> Failure {
        let port = to.port();
        match self {
            Self::Refused if to.ip().is_loopback() => {
                Failure::new("connection refused", "check that it listens on that port")
            }
            Self::Refused => Failure::new(
                "connection refused",
                "make it listen on that address, because other machines cannot reach 127.0.0.1",
            ),
            Self::NoAnswer => {
                let limit = CONNECT_PROBE_TIMEOUT.as_secs();
                Failure::new(
                    format!("no response within {limit} s: a firewall drops the port"),
                    format!("allow TCP {port} from {from}"),
                )
            }
            Self::Unreachable => Failure::new(
                "a firewall rejects the port, or a route is missing",
                format!("allow TCP {port} from {from}"),
            ),
            Self::Forbidden => {
                Failure::new(format!("forbidden by the firewall of {from}"), format!("allow outgoing TCP to {to}"))
            }
            Self::Blocked => Failure::new("a firewall blocks the port", format!("allow TCP {port} from {from}")),
            Self::NoTunnel => format!("its node has no tunnel to {from}").into(),
            Self::Incompatible => Failure::new(
                "its version of scrimp does not understand the requests in the tunnel",
                "follow \"Upgrading\" in the changelog",
            ),
            Self::Silent => Failure::new(
                "the connection opens, but the application sends no response",
                "check whether it is busy, stopped or stuck",
            ),
        }
    }
}
