//! The state that the balancers of a cluster share. Each balancer publishes one [`BalancerState`], and has a copy of
//! the state of each other balancer. A change reaches the others within about a second.
//!
//! A part of the node that needs to share something adds a field to [`BalancerState`], and is the only writer of that
//! field:
//!
//! ```text
//! balancers.publish(|state| state.readiness = Readiness::Ready);
//!
//! let mut others = balancers.others();
//! for other in others.get_and_update().iter().filter(|other| other.is_present()) { … }
//! ```
//!
//! The state is sent as JSON, so that versions may differ: a missing field gets its default, and an unknown one is
//! skipped. Other balancers may also see the default before a part has set its field. All fields together must fit into
//! 64 KiB, so each part limits its own. An upgrade passes the state on to the new process.
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use scrimp_model::alert::AlertState;
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role};
use scrimp_model::name::{DomainPattern, NodeName};
use scrimp_model::shared_settings::SharedSetting;
use scrimp_model::wire;
use scrimp_sys::watch::SendIfNew as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::Remark;
use crate::failover::FailoverState;
use crate::problem::{Alerting, Kind};

/// The problem that another balancer has stopped responding without leaving the cluster. The problem's subject is that
/// balancer's name.
pub const SILENT_BALANCER: Kind = Kind::new("silent-balancer", Alerting::Balancer);

/// Time after [`Silence::since`] at which a [`SILENT_BALANCER`] problem expires, even though the balancer has not
/// returned.
pub const SILENCE_KEPT: Duration = Duration::from_secs(3600);

/// The state that a balancer shares with the other balancers. It holds no secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BalancerState {
    /// Whether it is ready for clients.
    #[serde(with = "wire::part")]
    pub readiness: Readiness,
    /// The names of the certificates that it serves, at most 16 KiB of them.
    #[serde(with = "wire::parts")]
    pub certificates: BTreeSet<DomainPattern>,
    /// The settings on which all balancers must agree, in their [brief](SharedSetting::brief) form.
    #[serde(with = "wire::parts")]
    pub settings: Vec<SharedSetting>,
    /// The other balancers that this one has seen fall silent.
    pub silences: Silences,
    /// The balancer's alerts. `None` while it knows no balancer with a webhook.
    pub alerts: Option<AlertState>,
    /// Whether the balancer has loaded the list of removed backends. If so, its new process need not wait for that list
    /// after an upgrade.
    pub knows_removals: bool,
    /// Whether the balancer is in generate mode. If so, nginx or HAProxy keeps serving after the balancer has left.
    pub generates: bool,
    /// Whether the balancer wants its clients to move to other balancers: after a stop signal, `scrimp drain` or a
    /// termination notice.
    pub is_leaving: bool,
    /// Whether the balancer's status lists any problem.
    pub has_problems: bool,
    /// The balancer's addresses and probe results for the failover.
    pub failover: FailoverState,
}

impl BalancerState {
    /// Encodes the state as one line of JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Decodes the result of [`BalancerState::to_json`].
    ///
    /// # Errors
    /// If it is malformed.
    pub fn from_json(json: &[u8]) -> Result<Self, Remark> {
        serde_json::from_slice(json).map_err(|error| format!("its state is malformed: {error}").into())
    }
}

/// Whether a balancer is ready for clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Readiness {
    /// The balancer can serve its clients.
    Ready,
    /// The balancer cannot serve, for a reason such as "it reaches no ready backend".
    NotReady(Remark),
}

impl Readiness {
    /// Creates the readiness of a balancer that is not ready.
    #[must_use]
    pub fn not_ready(reason: impl Into<String>) -> Self {
        Self::NotReady(reason.into().into())
    }

    /// Whether the balancer is ready.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        *self == Self::Ready
    }

    /// Returns why the balancer is not ready, or `None` if it is.
    #[must_use]
    pub fn reason(&self) -> Option<&Remark> {
        match self {
            Self::Ready => None,
            Self::NotReady(reason) => Some(reason),
        }
    }
}

impl Default for Readiness {
    fn default() -> Self {
        Self::not_ready("it is starting")
    }
}

/// A balancer's record of the other balancers that fell silent. It is keyed by name, because a restart changes the
/// node id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silences {
    /// The balancers that have stopped responding without leaving the cluster, and have not been replaced.
    pub silent: BTreeMap<NodeName, Silence>,
    /// When each other balancer was first seen. This distinguishes a new balancer from one that has only restarted.
    pub joined: BTreeMap<NodeName, SystemTime>,
}

/// A balancer that fell silent without leaving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silence {
    /// The balancer's node id when it fell silent.
    pub id: NodeId,
    /// Its address for gossip.
    pub address: SocketAddr,
    /// When its silence was noticed.
    pub since: SystemTime,
}

/// One process of another balancer, as this balancer sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherBalancer {
    /// Identifies the process. It changes with each restart.
    pub id: NodeId,
    /// The balancer's name. After a restart, the old process may still be listed with the same name.
    pub name: NodeName,
    /// Its address for gossip.
    pub address: SocketAddr,
    /// Its state in the gossip.
    pub membership: MemberState,
    /// Whether the other balancer responds to this balancer's echo requests.
    pub reach: Reach,
    /// Whether it has announced that it is about to stop.
    pub is_stopping: bool,
    /// The newest state received from the balancer, or `None` before the first. It is kept after the balancer is gone.
    pub state: Option<Arc<BalancerState>>,
}

impl OtherBalancer {
    /// Combines a member with its state. Returns `None` if the member is not known to be a balancer.
    #[must_use]
    pub fn new(member: &Member, state: Option<Arc<BalancerState>>) -> Option<Self> {
        if member.role != Some(Role::Balancer) {
            return None;
        }

        let name = member.name.clone()?;
        let Member { id, address, state: membership, reach, is_stopping, .. } = *member;
        Some(Self { id, name, address, membership, reach, is_stopping, state })
    }

    /// Returns whether the balancer is running: it has not left and is not silent. Echo replies take precedence over
    /// its state in the gossip.
    #[must_use]
    pub fn is_present(&self) -> bool {
        match (self.membership, self.reach) {
            (MemberState::Left, _) | (_, Reach::Silent) => false,
            (_, Reach::Responds) => true,
            (membership, Reach::Unknown) => membership.is_active(),
        }
    }

    /// Returns the balancer's readiness, or `None` if it is running but its state has not arrived yet.
    #[must_use]
    pub fn readiness(&self) -> Option<Readiness> {
        match self.membership {
            MemberState::Left => Some(Readiness::not_ready("it has left")),
            _ if !self.is_present() => Some(Readiness::not_ready("it is silent")),
            _ => self.state.as_ref().map(|state| state.readiness.clone()),
        }
    }

    /// Returns whether the balancer is running, and has reported that it is ready.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.readiness() == Some(Readiness::Ready)
    }
}

/// A handle to this balancer's shared state, and to the latest known states of the other balancers.
#[derive(Debug, Clone, Default)]
pub struct Balancers {
    own: watch::Sender<Arc<BalancerState>>,
    others: watch::Sender<Arc<Vec<OtherBalancer>>>,
}

impl Balancers {
    /// Changes the state of this balancer. If it is the same as before, nothing is sent. Every other balancer fetches
    /// each change over TCP, so keep counters and clocks out of the state. `change` must not use this handle, which is
    /// locked during the call.
    pub fn publish(&self, change: impl FnOnce(&mut BalancerState)) {
        self.own.send_if_modified(|last| {
            let mut next = BalancerState::clone(last);
            change(&mut next);

            let is_new = **last != next;
            if is_new {
                *last = Arc::new(next);
            }
            is_new
        });
    }

    /// Returns the state of this balancer.
    #[must_use]
    pub fn own(&self) -> watch::Receiver<Arc<BalancerState>> {
        self.own.subscribe()
    }

    /// Returns the other balancers in the roster, sorted by name. They stay for an hour after they are gone.
    #[must_use]
    pub fn others(&self) -> watch::Receiver<Arc<Vec<OtherBalancer>>> {
        self.others.subscribe()
    }

    /// Replaces the list of other balancers. Called by the task that exchanges states with them.
    pub fn set_others(&self, others: Vec<OtherBalancer>) {
        self.others.send_if_new(Arc::new(others));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_of_another_version_is_read() {
        let state = BalancerState::from_json(br#"{"readiness": "ready", "later": [1]}"#).unwrap();
        assert_eq!(state, BalancerState { readiness: Readiness::Ready, ..BalancerState::default() });
        assert_eq!(BalancerState::from_json(state.to_json().as_bytes()), Ok(state));
    }

    #[test]
    fn state_brings_no_control_character_and_no_invalid_name() {
        let state = BalancerState::from_json(br#"{"readiness": {"not_ready": "a\u001bb"}}"#).unwrap();
        assert_eq!(state.readiness.reason().unwrap().to_string(), "a b");
        assert!(BalancerState::from_json(br#"{"certificates": ["a;b"]}"#).unwrap().certificates.is_empty());
    }

    #[test]
    fn unchanged_state_is_not_sent() {
        let balancers = Balancers::default();
        let own = balancers.own();
        balancers.publish(|state| state.readiness = Readiness::default());
        assert!(!own.has_changed().unwrap());

        balancers.publish(|state| state.readiness = Readiness::Ready);
        assert!(own.has_changed().unwrap());
    }

    #[test]
    fn format_of_the_state() {
        use crate::failover::Reachability;
        use scrimp_model::shared_settings::SharedValue;
        use scrimp_model::testing::{Growth, check_format, check_json};

        let address = SocketAddr::from(([10, 0, 0, 2], 80));
        let since = SystemTime::UNIX_EPOCH;
        let state = BalancerState {
            readiness: Readiness::Ready,
            certificates: ["a.example".parse().unwrap()].into(),
            settings: vec![SharedSetting { key: "lb.hsts".into(), value: SharedValue::Unset }],
            silences: Silences {
                silent: [("lb-2".parse().unwrap(), Silence { id: NodeId(2), address, since })].into(),
                joined: [("lb-3".parse().unwrap(), since)].into(),
            },
            alerts: Some(AlertState { rank: Some(1), is_sender: true, ..AlertState::default() }),
            knows_removals: true,
            generates: true,
            is_leaving: true,
            has_problems: true,
            failover: FailoverState {
                probes: [(address, Reachability::Reached)].into(),
                serves_https: true,
                ..FailoverState::default()
            },
        };

        check_format("balancer-state.json", Growth::Json, state.to_json(), |json| BalancerState::from_json(json).ok());

        let mut known = check_json::<BalancerState>("balancer-state.json");
        let newer =
            ["ready", "Unset", "reached"].iter().fold(state.to_json(), |json, variant| json.replace(variant, "newer"));
        known.readiness = Readiness::default();
        known.settings.clear();
        known.failover.probes.clear();
        assert_eq!(BalancerState::from_json(newer.as_bytes()), Ok(known));
    }
}
