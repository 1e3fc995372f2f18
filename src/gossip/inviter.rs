//! Connects a balancer's invitations with the clock, the log and the state of the node. All decisions are in
//! `invitation/issuer.rs`.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Instant, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use scrimp_model::invitation::Terms;
use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::shared_settings::SharedSetting;
use scrimp_report::InvitationReport;
use scrimp_report::problem::{Alerting, Kind, board};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tracing::info;

use crate::Access;
use crate::invitation::issuer::{Admitted, Facts, Issuer};
use crate::invitation::wire::Request;
use crate::invitation::{Anchor, Invitation};

/// Maximum number of balancers whose addresses a new machine gets.
const BALANCERS_MAX: usize = 8;

/// The problem in the status when a machine has presented an invitation's secret, but this balancer has refused to
/// issue it a key.
const REFUSED: Kind = Kind::new("refused-invitation", Alerting::Never);

/// Creates, lists and revokes the invitations of a balancer, and responds to the machines that use them. Any thread can
/// use it.
pub struct Inviter {
    issuer: Mutex<Issuer>,
    access: Access,
    knows_removals: AtomicBool,
    roster: watch::Receiver<Arc<Roster>>,
    join_settings: watch::Sender<Arc<JoinSettings>>,
}

/// The parts of a balancer's configuration that it sends to a machine which joins with an invitation.
#[derive(Debug, Default)]
pub struct JoinSettings {
    /// The configured seeds.
    pub seeds: Vec<String>,
    /// The settings that must be the same on all balancers. They are sent only to machines that join as balancers.
    pub settings: Vec<SharedSetting>,
}

impl Inviter {
    pub(crate) fn new(access: Access, roster: watch::Receiver<Arc<Roster>>) -> Self {
        Self {
            issuer: Mutex::new(Issuer::new(Instant::now())),
            access,
            knows_removals: AtomicBool::new(false),
            roster,
            join_settings: watch::Sender::default(),
        }
    }

    /// Replaces the seeds and settings that new machines get.
    pub fn set_handout(&self, join_settings: JoinSettings) {
        self.join_settings.send_replace(Arc::new(join_settings));
    }

    /// Sets the list of deployers that new machines trust.
    pub fn set_anchor(&self, anchor: Option<Anchor>) {
        self.issuer.lock().anchor = anchor;
    }

    /// Starts to accept backends that join with an invitation. Call it once the balancer has read the list of removed
    /// backends: before that, it might issue a credential that is already revoked.
    pub fn set_removals_known(&self) {
        self.knows_removals.store(true, Ordering::Release);
    }

    /// Revokes all one-time invitations if a backend was removed, or a cluster key was added or removed. Also updates
    /// the refused invitations in the status.
    pub fn update(&self) {
        let issuer = self.lock();
        board().set_with_endings(REFUSED, issuer.problems(Instant::now()), |_| None);
    }

    /// Creates an invitation. It contains this balancer's advertised address, and the first address in `local` that has
    /// the other IP version.
    ///
    /// # Errors
    /// If this node has no cluster key, or if too many invitations are unused. The error says what to do.
    pub fn create(&self, terms: Terms, local: &[IpAddr]) -> Result<Invitation, String> {
        let allows = match &terms {
            Terms::Balancer(time) => format!("one balancer can use it within {} s", time.as_secs()),
            Terms::Backend(time, _) => format!("one backend can use it within {} s", time.as_secs()),
            Terms::Renewal(time, name, _) | Terms::Extension(time, name, _) => {
                format!("it can renew the key of {name} within {} s", time.as_secs())
            }
            Terms::Reusable(..) => "any number of backends can use it".to_owned(),
        };

        let invitation = self.with_facts(local, |facts| self.lock().create(terms, rand::random(), facts))?;
        info!("invitation {} was created: {allows}", invitation.id());
        Ok(invitation)
    }

    /// Returns the one-time invitations that can still be used, the oldest first.
    pub fn list(&self) -> Vec<InvitationReport> {
        self.lock().list(Instant::now())
    }

    /// Revokes the one-time invitation with this id, or all for `None`. Returns how many were revoked.
    pub fn revoke(&self, id: Option<&str>) -> usize {
        let revoked = self.lock().revoke(id, Instant::now());
        for id in &revoked {
            info!("invitation {id} was revoked by a command");
        }

        self.update();
        revoked.len()
    }

    /// Returns the response to the request of a new machine, or `None` if the request is invalid.
    pub(crate) fn respond(&self, request: &[u8], from: IpAddr) -> Option<Vec<u8>> {
        let request = Request::decode(request)?;
        let outcome = self.with_facts(&[], |facts| self.lock().respond(&request, from, facts))?;
        self.update();

        if let Some(Admitted { invitation, role, name }) = outcome.admitted {
            let key = if role == Role::Balancer { "the cluster key" } else { "a key of its own" };
            info!("{from} has used invitation {invitation}: it is the {} {name}, and has {key} now", role.as_str());
        }
        Some(outcome.response)
    }

    /// Calls `decide` with a snapshot of the balancer's state that invitations depend on, such as the roster and the
    /// seeds. `local` are this machine's addresses.
    fn with_facts<T>(&self, local: &[IpAddr], decide: impl FnOnce(&Facts<'_>) -> T) -> T {
        // Read the flag before the list of removed backends. The flag is set only after the list is loaded, so in this
        // order a set flag guarantees a complete list.
        let knows_removals = self.knows_removals.load(Ordering::Acquire);
        let roster = self.roster.get();
        let removals = self.access.removals.get();
        let join_settings = self.join_settings.get();
        let addresses = own_addresses(&roster, local);

        decide(&Facts {
            now: Instant::now(),
            wall: SystemTime::now(),
            roster: &roster,
            removals: knows_removals.then_some(&removals),
            addresses: &addresses,
            seeds: &seeds(&addresses, &roster, &join_settings.seeds),
            settings: &join_settings.settings,
        })
    }

    /// Locks the `Issuer`, which keeps the invitations, and first updates it with the current cluster keys and the
    /// list of removed backends. An invitation is therefore revoked before this balancer confirms a removal.
    fn lock(&self) -> MutexGuard<'_, Issuer> {
        let mut issuer = self.issuer.lock();
        for id in issuer.set_keys(&self.access.credentials.get().cluster_keys, Instant::now()) {
            info!("invitation {id} was revoked because a cluster key was added or removed");
        }
        for id in issuer.set_removals(self.access.removals.get(), Instant::now()) {
            info!("invitation {id} was revoked because a backend was removed");
        }
        issuer
    }
}

impl fmt::Debug for Inviter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inviter").finish_non_exhaustive()
    }
}

/// Returns this balancer's advertised address, followed by the first address in `local` that has the other IP version.
fn own_addresses(roster: &Roster, local: &[IpAddr]) -> Vec<SocketAddr> {
    let Some(me) = roster.this_node().map(|member| member.address) else { return Vec::new() };
    let other = local.iter().find(|ip| ip.is_ipv4() != me.is_ipv4()).map(|ip| SocketAddr::new(*ip, me.port()));
    std::iter::once(me).chain(other).collect()
}

/// Returns the seeds for a new machine: the addresses of the balancers, this one first, and the configured seeds. So
/// the machine can join while it has no access to a seed store yet.
fn seeds(own: &[SocketAddr], roster: &Roster, configured: &[String]) -> Vec<String> {
    let is_other_balancer =
        |member: &&Member| member.id != roster.me && member.role == Some(Role::Balancer) && member.state.is_active();
    let others = roster.members.iter().filter(is_other_balancer).map(|member| &member.address).take(BALANCERS_MAX - 1);

    let mut seeds: Vec<String> = own.iter().chain(others).map(ToString::to_string).collect();
    for url in configured {
        if !seeds.contains(url) {
            seeds.push(url.clone());
        }
    }
    seeds
}
