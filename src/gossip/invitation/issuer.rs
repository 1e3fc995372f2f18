//! A balancer's decisions about invitations: which requests are valid, and which name and key a machine gets.
//!
//! One-time invitations are kept only in memory, so a restart revokes them. So does `scrimp revoke`, and adding or
//! removing a cluster key. For the most recent ones that are no longer valid, the balancer remembers why. A request
//! without the secret of a known invitation gets no response. This module does no I/O.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use scrimp_model::invitation::{Permissions, Terms};
use scrimp_model::key::{ClusterKey, KeyId};
use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::name::NodeName;
use scrimp_model::pass::{Credentials, Origin, Pass, Removals};
use scrimp_model::shared_settings::SharedSetting;
use scrimp_model::version::HIGHER_LIMITS_SINCE;
use scrimp_report::InvitationReport;
use scrimp_report::problem::Problem;

use super::wire::{Claim, Grant, Payload, Refusal, Request, SEEDS_MAX, Welcome, encode_response};
use super::{Anchor, Invitation, Ticket, encode};
use crate::KEYS_MAX;

/// Maximum number of unused one-time invitations.
pub(super) const OPEN_MAX: usize = 64;

/// Maximum number of remembered one-time invitations that were used, have expired or were revoked.
pub(super) const ENDED_MAX: usize = 64;

/// Maximum number of invitations whose last refusal is remembered.
pub(super) const REFUSED_MAX: usize = 10;

/// How long the status reports a refused invitation as a problem.
pub(super) const REFUSAL_SHOWN: Duration = Duration::from_secs(600);

/// Maximum length of a seed address in a `Welcome`, the response to an invited machine. The largest such response must
/// fit into one Noise message of 65,535 bytes.
pub(super) const SEED_BYTES_MAX: usize = 500;

/// Maximum size of the encoded settings in a `Welcome`, the response to an invited machine.
pub(super) const SETTINGS_BYTES_MAX: usize = 32_000;

/// Time after the balancer's start in which it admits no machine with a reusable invitation, because it must first
/// learn which names are taken.
pub(super) const WARM_UP: Duration = Duration::from_secs(2);

/// How long the node name in a newly issued credential is reserved. By then the node is in the roster, which keeps the
/// name taken.
const RESERVED_FOR: Duration = Duration::from_secs(60);

/// Maximum number of machines that one reusable invitation admits within [`RESERVED_FOR`].
pub(super) const RESERVED_MAX: usize = 256;

const NO_KEY: &str = "this cluster has no key yet: stop this balancer, and run `scrimp init`";
const NO_REMOVALS: &str = "this balancer does not know yet which names were removed: it must first reach another balancer or one of its seed stores";

/// The balancer's current state, as needed to create an invitation or to decide on a join request.
pub(crate) struct Facts<'a> {
    pub(crate) now: Instant,
    pub(crate) wall: SystemTime,
    pub(crate) roster: &'a Roster,
    /// The list of removed backends. `None` until the balancer has loaded it.
    pub(crate) removals: Option<&'a Removals>,
    /// The addresses of this balancer.
    pub(crate) addresses: &'a [SocketAddr],
    /// The seeds for a new machine.
    pub(crate) seeds: &'a [String],
    /// The settings in which balancers must agree.
    pub(crate) settings: &'a [SharedSetting],
}

/// The state of a balancer's invitations.
pub(crate) struct Issuer {
    started: Instant,
    /// The cluster keys, the one in use first.
    keys: Vec<ClusterKey>,
    /// The most recently deleted cluster keys. They serve only to verify the name and the permissions of a backend
    /// whose own key derives from one of them, when it asks for a new key to rejoin the cluster.
    retired: Vec<ClusterKey>,
    /// The list of removed backends at the last call of [`Issuer::set_removals`]. All open invitations are newer than
    /// the removals in it.
    removals: Arc<Removals>,
    open: Vec<Open>,
    /// The one-time invitations that are no longer valid, each with the reason, the oldest first.
    ended: VecDeque<(Open, End)>,
    /// The last refusal of each invitation, the oldest first.
    refused: VecDeque<Refused>,
    reserved: Vec<Reserved>,
    /// The digest of the newest list of deployers, if the cluster has one.
    pub(crate) anchor: Option<Anchor>,
}

/// A one-time invitation that was not used yet.
struct Open {
    invitation: Invitation,
    ticket: Ticket,
    role: Role,
    /// If the invitation is for renewing a backend's key, the name of that backend. No other machine can use such an
    /// invitation.
    renews: Option<NodeName>,
    until: Instant,
    report: InvitationReport,
}

/// Why a one-time invitation is no longer valid.
enum End {
    /// The join request with this id has used the invitation. Later requests get this refusal.
    Used([u8; 16], Refusal),
    Expired,
    Revoked,
}

/// The last refused use of an invitation.
struct Refused {
    /// The id of the invitation, from [`Invitation::id`].
    id: String,
    from: IpAddr,
    refusal: Refusal,
    until: Instant,
}

/// A credential (pass) that was issued recently. Its node name is reserved, and a replay of the join request gets the
/// same credential.
struct Reserved {
    request: [u8; 16],
    pass: Pass,
    until: Instant,
}

/// The terms of an invitation whose secret a join request has proved to know.
struct Proved {
    /// The id of the invitation, from [`Invitation::id`].
    id: String,
    role: Role,
    origin: Origin,
    /// The permissions that the invitation gives. `None` if it specifies none.
    permissions: Option<Permissions>,
    /// If the invitation is for renewing a backend's key, the name of that backend. No other machine can use such an
    /// invitation.
    renews: Option<NodeName>,
    /// The refusal to send, if the invitation is no longer valid.
    ended: Option<Refusal>,
    /// The cluster key from which the invited backend's key will be derived. For a reusable invitation it is the
    /// cluster key that the invitation derives from, so that deleting it invalidates both the invitation and the
    /// backend's key. Otherwise an attacker with an old cluster key could get a backend key that survives the rotation.
    key: ClusterKey,
}

impl Proved {
    /// Creates a credential (pass) for `name` under this invitation. It states how often the name was removed so far,
    /// so that only a later removal revokes it.
    fn issue_pass(&self, id: [u8; 16], name: &NodeName, permissions: Permissions, removals: &Removals) -> Pass {
        Pass { id, node: removals.issue(self.key.id(), name), origin: self.origin.clone(), permissions }
    }
}

/// The result of a join request that was made with a known invitation.
pub(crate) struct Outcome {
    pub(crate) response: Vec<u8>,
    /// The machine that was admitted to the cluster. `None` if its join request was refused or was a replay.
    pub(crate) admitted: Option<Admitted>,
}

/// A machine that was admitted to the cluster with an invitation, described for the log.
pub(crate) struct Admitted {
    /// The id of the invitation that the machine has used, from [`Invitation::id`].
    pub(crate) invitation: String,
    pub(crate) role: Role,
    pub(crate) name: NodeName,
}

impl Issuer {
    pub(crate) fn new(started: Instant) -> Self {
        Self {
            started,
            keys: Vec::new(),
            retired: Vec::new(),
            removals: Arc::default(),
            open: Vec::new(),
            ended: VecDeque::new(),
            refused: VecDeque::new(),
            reserved: Vec::new(),
            anchor: None,
        }
    }

    /// Sets the cluster keys. If a key was added or removed, revokes all one-time invitations and returns their ids.
    pub(crate) fn set_keys(&mut self, keys: &[ClusterKey], now: Instant) -> Vec<String> {
        let keys = keys.iter().filter(|key| **key != ClusterKey::PUBLIC).cloned().collect();
        let mut deleted = std::mem::replace(&mut self.keys, keys);
        let old_count = deleted.len();
        deleted.retain(|key| !self.keys.contains(key));
        if deleted.is_empty() && old_count == self.keys.len() {
            return Vec::new();
        }

        self.retired = deleted.into_iter().chain(self.retired.drain(..)).take(KEYS_MAX).collect();
        self.revoke(None, now)
    }

    /// Sets the list of removed backends. If it has a new removal, revokes all one-time invitations and returns their
    /// ids.
    ///
    /// Revoking only the renewals of the removed backend would not be enough. Any other invitation may have been pasted
    /// on that machine too, and would let it return under another name, or even as a balancer.
    pub(crate) fn set_removals(&mut self, removals: Arc<Removals>, now: Instant) -> Vec<String> {
        // Compare the pointers first, because this runs for each request, and the list can have 50,000 names.
        let has_new_removal = !Arc::ptr_eq(&self.removals, &removals) && !self.expected_removals().covers(&removals);
        self.removals = removals;

        if has_new_removal { self.revoke(None, now) } else { Vec::new() }
    }

    /// Returns the list of removed backends as it will be when the recently renewed credentials are in use. These
    /// entries remove no machine, so they are no reason to revoke invitations.
    fn expected_removals(&self) -> Removals {
        let keys: Vec<KeyId> = self.keys.iter().map(ClusterKey::id).collect();
        let mut expected = Removals::clone(&self.removals);
        for reserved in &self.reserved {
            expected.merge(&self.removals.replaced_by(&reserved.pass, &keys));
        }
        expected
    }

    /// Creates an invitation. `random` becomes the secret of a one-time invitation. The error says what to do.
    pub(crate) fn create(&mut self, terms: Terms, random: [u8; 16], facts: &Facts<'_>) -> Result<Invitation, String> {
        let key = self.keys.first().ok_or(NO_KEY)?;
        let (role, valid_for, permissions, renews) = match terms {
            Terms::Reusable(name, permissions) => {
                check_readable(Some(&permissions), facts.roster).map_err(|refusal| refusal.to_string())?;
                let name = facts.removals.ok_or(NO_REMOVALS)?.issue(key.id(), &name);
                return Invitation::reusable_with(
                    self.anchor,
                    key,
                    facts.roster.cluster.clone(),
                    facts.seeds.to_vec(),
                    name,
                    permissions,
                );
            }
            Terms::Balancer(_) if encode(&facts.settings).len() > SETTINGS_BYTES_MAX => {
                return Err("the settings of [lb] are too long for an invitation: copy the files by hand".to_owned());
            }
            Terms::Balancer(valid_for) => (Role::Balancer, valid_for, None, None),
            Terms::Backend(valid_for, permissions) => (Role::Backend, valid_for, permissions, None),
            Terms::Renewal(valid_for, name, permissions) => (Role::Backend, valid_for, permissions, Some(name)),
            Terms::Extension(valid_for, name, more) => {
                (Role::Backend, valid_for, Some(current_permissions(&name, facts)?.and(more)?), Some(name))
            }
        };

        check_readable(permissions.as_ref(), facts.roster).map_err(|refusal| refusal.to_string())?;

        self.expire(facts.now);
        if self.open.len() >= OPEN_MAX {
            return Err(format!(
                "{OPEN_MAX} invitations were not used yet: use one of them, or run `scrimp invite --revoke all`"
            ));
        }

        let ends = facts.now.checked_add(valid_for).zip(facts.wall.checked_add(valid_for));
        let (until, expires) = ends.ok_or("this time is too long")?;
        let invitation = Invitation::once(facts.addresses.to_vec(), role, expires, permissions, random);
        let report = InvitationReport { id: invitation.id(), expires: expires.into() };

        self.open.push(Open {
            invitation: invitation.clone(),
            ticket: invitation.ticket(),
            role,
            renews,
            until,
            report,
        });
        Ok(invitation)
    }

    /// Returns the one-time invitations that can still be used, the oldest first.
    pub(crate) fn list(&self, now: Instant) -> Vec<InvitationReport> {
        self.open.iter().filter(|open| open.until > now).map(|open| open.report.clone()).collect()
    }

    /// Revokes the one-time invitation with this id, or all for `None`. Returns the ids of the revoked invitations that
    /// were still valid.
    pub(crate) fn revoke(&mut self, id: Option<&str>, now: Instant) -> Vec<String> {
        self.expire(now);
        let is_named = |other: &str| id.is_none_or(|id| other == id);
        self.refused.retain(|refused| !is_named(&refused.id));
        self.end(|open| is_named(&open.report.id), || End::Revoked)
    }

    /// Returns a problem for each invitation that was refused lately, and was not used or revoked since.
    pub(crate) fn problems(&self, now: Instant) -> Vec<Problem> {
        let problem = |Refused { id, from, refusal, .. }: &Refused| {
            let (reason, hint) = refusal.explain();
            Problem::new(id, format!("invitation {id} was refused for {from}: {reason}")).with_fix(hint)
        };
        self.refused.iter().filter(|refused| refused.until > now).map(problem).collect()
    }

    fn expire(&mut self, now: Instant) {
        self.end(|open| open.until <= now, || End::Expired);
        self.reserved.retain(|reserved| reserved.until > now);
    }

    /// Invalidates the open one-time invitations that match, and returns their ids.
    fn end(&mut self, matches: impl Fn(&Open) -> bool, why: impl Fn() -> End) -> Vec<String> {
        let mut ids = Vec::new();
        for open in self.open.extract_if(.., |open| matches(open)) {
            ids.push(open.report.id.clone());
            self.ended.push_back((open, why()));
        }

        self.ended.drain(..self.ended.len().saturating_sub(ENDED_MAX));
        ids
    }

    /// Responds to a request from the address `from`. Returns `None` if it lacks the secret of a known invitation.
    pub(crate) fn respond(&mut self, request: &Request, from: IpAddr, facts: &Facts<'_>) -> Option<Outcome> {
        self.expire(facts.now);
        let (proved, (responder, payload)) = self
            .candidates(request, facts)
            .into_iter()
            .find_map(|(secret, proved)| Some((proved, request.open(secret)?)))?;

        let is_replay = self.replayed(request).is_some();
        let grant = match self.grant(request, payload, &proved, facts) {
            Ok(grant) => grant,
            Err(refusal) => {
                let response = responder.respond(&encode_response(Err(refusal.clone())))?;
                self.note_refusal(Refused { id: proved.id, from, refusal, until: facts.now + REFUSAL_SHOWN });
                return Some(Outcome { response, admitted: None });
            }
        };

        let response = responder.respond(&encode_response(Ok(welcome(grant.clone(), self.anchor, facts))))?;
        if is_replay {
            return Some(Outcome { response, admitted: None });
        }

        let (role, name) = match grant {
            Grant::Balancer { name, .. } => (Role::Balancer, name),
            Grant::Backend(Credentials { pass, .. }) => {
                let until = facts.now + RESERVED_FOR;
                self.reserved.push(Reserved { request: request.id(), pass: Pass::clone(&pass), until });
                (Role::Backend, pass.node.name.clone())
            }
        };

        let used = || End::Used(request.id(), Refusal::Used(from, role, name.clone()));
        self.end(|open| open.ticket == request.ticket, used);
        self.refused.retain(|refused| refused.id != proved.id);
        Some(Outcome { response, admitted: Some(Admitted { invitation: proved.id, role, name }) })
    }

    /// Remembers a refusal for the status. Skips [`Refusal::TryLater`], because the machine then retries by itself.
    fn note_refusal(&mut self, new: Refused) {
        if new.refusal != Refusal::TryLater {
            self.refused.retain(|refused| refused.id != new.id);
            self.refused.push_back(new);
            self.refused.drain(..self.refused.len().saturating_sub(REFUSED_MAX));
        }
    }

    /// Returns the invitation secrets that a join request may have been made with, each with the terms of its
    /// invitation.
    fn candidates(&self, request: &Request, facts: &Facts<'_>) -> Vec<([u8; 16], Proved)> {
        match &request.ticket {
            Ticket::Once(_) => self.one_time_candidates(request, facts.now),
            Ticket::Reusable(name, permissions) | Ticket::Anchored(name, permissions, _) => {
                // The request does not say from which cluster key the reusable invitation is derived, so try each key.
                let candidate = |key: &ClusterKey| {
                    let proved = Proved {
                        id: name.name.to_string(),
                        role: Role::Backend,
                        origin: Origin::Reusable(name.clone()),
                        permissions: Some(permissions.clone()),
                        renews: None,
                        ended: None,
                        key: key.clone(),
                    };
                    (request.ticket.secret(&facts.roster.cluster, key), proved)
                };
                self.keys.iter().map(candidate).collect()
            }
        }
    }

    /// Returns the secret and the terms of the one-time invitation that a request is for, even if that is no longer
    /// valid. The list is empty if the invitation is unknown, or if the request is a replay of the one that used it.
    fn one_time_candidates(&self, request: &Request, now: Instant) -> Vec<([u8; 16], Proved)> {
        let ended = self.ended.iter().map(|(open, end)| (open, Some(end)));
        let mut known = self.open.iter().map(|open| (open, None)).chain(ended);
        let Some((open, end)) = known.find(|(open, _)| open.ticket == request.ticket) else { return Vec::new() };
        let Some(key) = self.keys.first() else { return Vec::new() };

        let ended = match end {
            None => None,
            // Ignore a replay of the join request instead of reporting that the invitation was used twice: any
            // eavesdropper can send the request again.
            Some(End::Used(by, _)) if *by == request.id() => return Vec::new(),
            Some(End::Used(_, refusal)) => Some(refusal.clone()),
            Some(End::Expired) => Some(Refusal::Expired((now - open.until).as_secs() / 60 + 1)),
            Some(End::Revoked) => Some(Refusal::Revoked),
        };

        let proved = Proved {
            id: open.report.id.clone(),
            role: open.role,
            origin: Origin::Invitation,
            permissions: open.invitation.permissions().cloned(),
            renews: open.renews.clone(),
            ended,
            key: key.clone(),
        };
        vec![(open.invitation.secret, proved)]
    }

    /// Returns the credential that was already issued for this join request, if the request is a replay.
    fn replayed(&self, request: &Request) -> Option<&Pass> {
        let id = request.id();
        self.reserved.iter().find(|reserved| reserved.request == id).map(|reserved| &reserved.pass)
    }

    /// Decides which name and keys the sender of a join request gets. `proved` is the invitation whose secret the
    /// sender knows.
    fn grant(&self, request: &Request, payload: Payload, proved: &Proved, facts: &Facts<'_>) -> Result<Grant, Refusal> {
        let Payload { claim, version } = payload;
        if let Some(refusal) = &proved.ended {
            return Err(refusal.clone());
        }

        let is_proved_renewal_of = |name: &NodeName| match &claim {
            Claim::Renewal(old) => is_same_name(&old.node.name, name) && self.proves_old_key(request, old),
            Claim::Balancer(_) | Claim::Backend(_) => false,
        };
        if let Some(name) = &proved.renews
            && !is_proved_renewal_of(name)
        {
            return Err(Refusal::OnlyRenewalOf(name.clone()));
        }

        let (wanted, old) = match claim {
            Claim::Balancer(_) if proved.role != Role::Balancer => return Err(Refusal::OnlyBackend),
            Claim::Balancer(wanted) if version.is_none() && has_large_permissions(facts.roster) => {
                return Err(Refusal::OldBalancer(wanted));
            }
            // Treat the wanted name as taken only if an active member has it, so that a new balancer can replace a dead
            // one under the same name.
            Claim::Balancer(wanted) => {
                let name = free_name(&wanted, request.id(), |name| is_active_member(facts.roster, name));
                return Ok(Grant::Balancer { name, keys: self.keys.clone(), settings: facts.settings.to_vec() });
            }
            Claim::Backend(wanted) => (wanted, None),
            Claim::Renewal(old) => (old.node.name.clone(), Some(old)),
        };

        let removals = facts.removals.ok_or(Refusal::TryLater)?;
        self.check_reusable(&proved.origin, removals, facts.now)?;
        check_readable(proved.permissions.as_ref(), facts.roster)?;

        let pass = match (self.replayed(request), old) {
            (Some(issued), _) => issued.clone(),
            (None, None) => {
                let is_taken = |name: &NodeName| self.is_taken(name, &proved.origin, facts.roster, removals);
                let name = free_name(&wanted, request.id(), is_taken);
                proved.issue_pass(request.id(), &name, proved.permissions.clone().unwrap_or_default(), removals)
            }
            (None, Some(old)) => self.renew_pass(request, &old, proved, facts.roster, removals)?,
        };
        Ok(Grant::Backend(Credentials::invited(pass, &proved.key)))
    }

    /// Issues a new credential (pass), with the same name, to a backend that claims to have the credential `old`.
    fn renew_pass(
        &self,
        request: &Request,
        old: &Pass,
        proved: &Proved,
        roster: &Roster,
        removals: &Removals,
    ) -> Result<Pass, Refusal> {
        let name = &old.node.name;
        let is_valid = !removals.revokes(old) && !is_superseded(old, roster);
        let proves = |keys: &[ClusterKey]| is_valid && request.proves(old, keys);

        // A deleted cluster key may be stolen, so a credential issued under it cannot take over the name of an active
        // member.
        let may_reclaim_name = || proves(&self.retired) && !is_active_member(roster, name);
        let id = if proves(&self.keys) {
            // Reuse the id of the old credential if the backend joined by invitation. It then remains the same member,
            // provided that the rest of the credential and the cluster key are unchanged too.
            if old.origin == Origin::ClusterKey { request.id() } else { old.id }
        } else if !self.is_taken(name, &proved.origin, roster, removals) || may_reclaim_name() {
            request.id()
        } else {
            return Err(Refusal::NameTaken(name.clone()));
        };

        let permissions = match &proved.permissions {
            Some(permissions) => permissions.clone(),
            None if self.proves_old_key(request, old) => old.permissions.clone(),
            // The machine has not proved that it owns the old credential. Do not copy the permissions from it, because
            // they could be made up.
            None => return Err(Refusal::UnknownDomains),
        };
        let mut pass = proved.issue_pass(id, name, permissions, removals);

        // The next generation revokes the old credential, once the backend uses the new one. Stay in that generation if
        // the old credential is such a renewal itself, and has not been used yet.
        let is_old_ahead = old.node.key == pass.node.key && old.node.generation > pass.node.generation;
        if proves(&self.keys) && (is_old_ahead || old.loses_permissions(&pass.permissions)) {
            pass.node.generation = pass.node.generation.saturating_add(1);
        }

        // If the backend originally joined with a reusable invitation, keep that in its new credential, so that `scrimp
        // revoke` with the name of that invitation still expels it.
        if let (Origin::Reusable(invitation), Origin::Invitation) = (&old.origin, &proved.origin)
            && is_valid
            && self.proves_old_key(request, old)
        {
            pass.origin = Origin::Reusable(removals.issue(proved.key.id(), &invitation.name));
        }
        Ok(pass)
    }

    /// Returns whether a request proves that its sender has the backend key for the credential `old`, derived from a
    /// current or a deleted cluster key.
    fn proves_old_key(&self, request: &Request, old: &Pass) -> bool {
        request.proves(old, &self.keys) || request.proves(old, &self.retired)
    }

    /// Checks that a reusable invitation may admit a machine now.
    fn check_reusable(&self, origin: &Origin, removals: &Removals, now: Instant) -> Result<(), Refusal> {
        let Origin::Reusable(invitation) = origin else { return Ok(()) };
        if removals.revokes_name(invitation) {
            return Err(Refusal::Removed(invitation.name.clone()));
        }

        let admitted = self.reserved.iter().filter(|reserved| reserved.pass.origin == *origin).count();
        if now < self.started + WARM_UP || admitted >= RESERVED_MAX { Err(Refusal::TryLater) } else { Ok(()) }
    }

    /// Returns whether a node name belongs to a member, even one that is down, or to a machine that is about to join.
    /// The name of a reusable invitation is taken too. Otherwise `scrimp revoke NAME` would revoke that invitation
    /// along with the machine of the same name.
    fn is_taken(&self, name: &NodeName, origin: &Origin, roster: &Roster, removals: &Removals) -> bool {
        let names_invitation =
            |origin: &Origin| matches!(origin, Origin::Reusable(one) if is_same_name(&one.name, name));
        let holds = |pass: &Pass| {
            !removals.revokes(pass) && (is_same_name(&pass.node.name, name) || names_invitation(&pass.origin))
        };
        let was_removed = |member: &Member| !member.state.is_active() && removals.has(name);
        let member_holds = |member: &Member| match &member.pass {
            Some(pass) => holds(pass),
            None => has_name(member, name) && !was_removed(member),
        };

        names_invitation(origin)
            || roster.members.iter().any(member_holds)
            || self.reserved.iter().any(|reserved| holds(&reserved.pass))
    }
}

/// Returns the permissions of the backend `name`, read from the credentials of the active members with that name, or of
/// the newest one if none is active. Fails if they are unknown or differ between these members.
fn current_permissions(name: &NodeName, Facts { roster, removals, .. }: &Facts<'_>) -> Result<Permissions, String> {
    let removals = removals.ok_or(NO_REMOVALS)?;
    let runs = roster.members.iter().filter(|member| member.state.is_active()).chain(roster.last_runs());
    let passes =
        runs.filter(|run| run.role == Some(Role::Backend) && has_name(run, name)).filter_map(|run| run.pass.as_ref());
    let mut permissions = passes.filter(|pass| !removals.revokes(pass)).map(|pass| &pass.permissions);

    // Require all members with this name to have the same permissions. One of them may be an attacker with a stolen
    // earlier key that has more permissions.
    match permissions.next() {
        Some(first) if permissions.all(|other| other == first) => Ok(first.clone()),
        _ => Err(format!(
            "this balancer does not know the current permissions of {name}: check the name in `scrimp members`, or \
             list all its permissions and add --only"
        )),
    }
}

/// Checks that all balancers can read a credential with `permissions`. A stopped balancer counts too, because it may
/// only be rebooting.
fn check_readable(permissions: Option<&Permissions>, roster: &Roster) -> Result<(), Refusal> {
    if !permissions.is_some_and(Permissions::is_large) {
        return Ok(());
    }

    match roster.balancers_before(HIGHER_LIMITS_SINCE).find_map(|balancer| balancer.name.clone()) {
        Some(name) => Err(Refusal::OldBalancer(name)),
        None => Ok(()),
    }
}

/// Returns whether a member has permissions that a balancer of scrimp 0.10 cannot read.
fn has_large_permissions(roster: &Roster) -> bool {
    roster.last_runs().flat_map(|member| &member.pass).any(|pass| pass.permissions.is_large())
}

fn welcome(grant: Grant, anchor: Option<Anchor>, facts: &Facts<'_>) -> Welcome {
    let seeds = facts.seeds.iter().filter(|seed| seed.len() <= SEED_BYTES_MAX).take(SEEDS_MAX).cloned().collect();
    let time = facts.wall.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    Welcome { cluster: facts.roster.cluster.clone(), grant, seeds, time, anchor }
}

/// Returns whether two names differ at most in case, so that people would confuse them.
fn is_same_name(a: &NodeName, b: &NodeName) -> bool {
    a.as_str().eq_ignore_ascii_case(b.as_str())
}

fn has_name(member: &Member, name: &NodeName) -> bool {
    member.name.as_ref().is_some_and(|own| is_same_name(own, name))
}

fn is_active_member(roster: &Roster, name: &NodeName) -> bool {
    roster.members.iter().any(|member| member.state.is_active() && has_name(member, name))
}

/// Returns whether the credential `old` has been replaced: active invited backends have its node name, but all use
/// other credentials. `old` may then be an earlier one with more permissions, or one that an attacker has forged with a
/// stolen cluster key.
fn is_superseded(old: &Pass, roster: &Roster) -> bool {
    let passes =
        roster.members.iter().filter(|member| member.state.is_active()).filter_map(|member| member.pass.as_deref());
    let mut namesakes =
        passes.filter(|pass| pass.origin != Origin::ClusterKey && is_same_name(&pass.node.name, &old.node.name));
    namesakes.clone().next().is_some() && namesakes.all(|pass| pass != old)
}

/// Returns `wanted` if it is free, and else a name like `web-3fa9`. The digits are random, so that two balancers do not
/// choose the same ones.
fn free_name(wanted: &NodeName, [a, b, ..]: [u8; 16], is_taken: impl Fn(&NodeName) -> bool) -> NodeName {
    let stem: String = wanted.as_str().chars().take(56).collect();
    let numbers = u32::from(u16::from_be_bytes([a, b]))..u32::MAX;
    let others = numbers.filter_map(|number| format!("{stem}-{number:04x}").parse().ok());

    let mut names = std::iter::once(wanted.clone()).chain(others);
    names.find(|name| !is_taken(name)).expect("there are more names than members")
}
