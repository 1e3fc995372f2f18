//! The backend's side of the tunnel: keeps idle connections open to each balancer, through which the balancer reaches
//! this node's applications.

pub(crate) mod dialer;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::member::{Member, MemberState, Role, Roster};
use scrimp_model::pass::Credentials;
use scrimp_model::tunnel::LocalApps;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::sync::{broadcast, watch};
use tokio_util::task::TaskTracker;

use self::dialer::{Dialer, Orders};
use crate::SpareRequest;

/// How long a node keeps the tunnel of its old credential after a renewal that only adds permissions. Each balancer
/// uses that tunnel until the gossip has told it of the new credential.
const RENEWAL_OVERLAP: Duration = Duration::from_secs(10);

/// The channels that control the dialer tasks, by the address of their balancer. Dropping a channel stops its task.
type Dialers = HashMap<SocketAddr, watch::Sender<Orders>>;

/// The dialer tasks of this node's previous credential, during [`RENEWAL_OVERLAP`].
struct Overlap {
    _dialers: Dialers,
    ends_at: Instant,
}

/// Dials the balancers, and connects them to the applications of this node. A balancer with applications dials itself
/// too.
#[derive(Debug)]
pub struct Agent {
    /// The members of the cluster, among which the agent finds the balancers.
    pub roster: watch::Receiver<Arc<Roster>>,
    /// This node's credential (pass) and cryptographic keys. When they change, all idle tunnel connections are
    /// replaced.
    pub credentials: watch::Receiver<Arc<Credentials>>,
    /// The applications of this node. The agent connects a balancer to no other address.
    pub apps: watch::Receiver<Arc<LocalApps>>,
    /// The balancers' requests for more idle tunnel connections (spares).
    pub requests: broadcast::Receiver<SpareRequest>,
    /// The address at which this node listens.
    pub bind: SocketAddr,
    /// Tracks one task for each connection in use. These tasks keep running after the agent has stopped.
    pub relays: TaskTracker,
}

impl Agent {
    /// Runs until one of the agent's input channels is closed. Dropping the future closes the idle tunnel connections.
    pub async fn run(mut self) {
        let mut dialers = Dialers::new();
        let mut overlap: Option<Overlap> = None;
        let mut credentials = self.credentials.get_and_update();
        self.update(&mut dialers, &credentials);

        loop {
            let changed = tokio::select! {
                biased;
                changed = self.credentials.changed() => changed,
                changed = self.roster.changed() => changed,
                changed = self.apps.changed() => changed,
                () = sleep_until(overlap.as_ref().map(|overlap| overlap.ends_at)) => {
                    overlap = None;
                    continue;
                }
                request = self.requests.recv() => match request {
                    Ok(request) => {
                        self.forward(&dialers, request);
                        continue;
                    }
                    // Missing a request for more tunnel connections does no harm, because the balancer repeats it.
                    Err(broadcast::error::RecvError::Lagged(_)) => continue,
                    Err(broadcast::error::RecvError::Closed) => return,
                },
            };
            if changed.is_err() {
                return;
            }

            // When the credentials change, restart all dialer tasks, which replaces all idle tunnel connections.
            let newest = self.credentials.get_and_update();
            if newest != credentials {
                let former =
                    Overlap { _dialers: std::mem::take(&mut dialers), ends_at: Instant::now() + RENEWAL_OVERLAP };
                overlap = newest.pass.extends(&credentials.pass).then_some(former);
                credentials = newest;
            }
            self.update(&mut dialers, &credentials);
        }
    }

    /// Starts and stops dialer tasks, so that each balancer in the roster has one. A balancer that is reported as down
    /// keeps its idle tunnel connections and may request more, because the report may be false.
    fn update(&self, dialers: &mut Dialers, credentials: &Arc<Credentials>) {
        let roster = self.roster.get();
        let has_apps = !self.apps.get().is_empty();

        // A restarted balancer can appear in the roster several times with the same address. The address is active if
        // any of these members is.
        let mut wanted: HashMap<SocketAddr, bool> = HashMap::new();
        for balancer in balancers(&roster) {
            *wanted.entry(self.address_of(balancer, &roster)).or_default() |= balancer.state.is_active();
        }

        dialers.retain(|address, _| wanted.contains_key(address));
        for (address, is_active) in wanted {
            let orders = dialers.entry(address).or_insert_with(|| {
                let (orders, receiver) = watch::channel(Orders::default());
                let dialer = Dialer::new(address, Arc::clone(credentials), self.apps.clone(), self.relays.clone());
                tokio::spawn(dialer.run(receiver));
                orders
            });

            let keeps_spares = has_apps && is_active;
            let is_down = !is_active;
            orders.send_if_modified(|orders| {
                let is_modified = orders.keeps_spares != keeps_spares || orders.is_down != is_down;
                orders.keeps_spares = keeps_spares;
                orders.is_down = is_down;
                is_modified
            });
        }
    }

    /// Passes a request for more idle tunnel connections to the task that dials the requesting balancer. Ignores the
    /// request if its sender is not a balancer.
    fn forward(&self, dialers: &Dialers, request: SpareRequest) {
        let roster = self.roster.get();
        let sender = balancers(&roster).find(|balancer| balancer.id == request.node);
        if let Some(orders) = sender.and_then(|sender| dialers.get(&self.address_of(sender, &roster))) {
            orders.send_modify(|orders| {
                orders.requests += 1;
                orders.waiting = request.waiting;
            });
        }
    }

    /// Returns the address at which to dial a balancer. If the balancer is this node, it returns a local address,
    /// because a machine often cannot reach its own public address.
    fn address_of(&self, balancer: &Member, roster: &Roster) -> SocketAddr {
        if balancer.id != roster.me {
            return balancer.address;
        }

        match self.bind.ip() {
            // Use 127.0.0.1 for both families: a socket at `[::]` accepts IPv4 too, and some machines have no `::1`.
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) | IpAddr::V6(Ipv6Addr::UNSPECIFIED) => {
                (Ipv4Addr::LOCALHOST, self.bind.port()).into()
            }
            _ => self.bind,
        }
    }
}

/// Returns the balancers that have not left.
pub(crate) fn balancers(roster: &Roster) -> impl Iterator<Item = &Member> {
    roster.members.iter().filter(|member| member.role == Some(Role::Balancer) && member.state != MemberState::Left)
}
