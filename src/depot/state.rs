//! All that a depot knows, and the changes of it. This module does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::Failure;
use scrimp_model::key::ClusterKey;
use scrimp_model::member::{Member, Role, Roster};
use scrimp_model::name::SiteName;
use scrimp_model::pass::{Credentials, Pass};
use scrimp_model::version::is_before;
use scrimp_release::digest::Digest;
use scrimp_release::rollout::{self, Balancer, BalancerAction, Id, Keys, Machine, Orders, Outcome, Presence, Progress};
use scrimp_release::signed::{Chain, ChainError, StoredChain};
use scrimp_release::wire::Holdings;
use scrimp_report::UseReport;
use scrimp_report::releases::{ReleasesReport, SiteReleases};
use scrimp_trust::Trust;
use tokio::sync::{mpsc, oneshot, watch};

use crate::contents::Contents;
use crate::disk::Saved;
use crate::facts::{Known, machine_of};

/// The first version of scrimp that takes releases.
const RELEASES_SINCE: (u64, u64) = (0, 11);

/// The kinds of a depot's own problems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Trouble {
    Disk,
    DeployersFile,
    Fork,
    Missing,
}

/// The session of an applier. Its connection ends when this is dropped.
pub(crate) struct Session {
    /// Tells the session from an earlier one of the same machine.
    pub(crate) id: u64,
    pub(crate) pass: Arc<Pass>,
    /// Whether the applier takes releases, or why not.
    pub(crate) presence: Presence,
    pub(crate) orders: watch::Sender<Orders>,
    pub(crate) wanted: mpsc::Sender<Digest>,
}

/// A command that runs or waits.
pub(crate) struct Waiting {
    pub(crate) site: SiteName,
    pub(crate) progress: mpsc::Sender<Progress>,
    pub(crate) outcome: oneshot::Sender<Outcome>,
}

pub(crate) struct State {
    pub(crate) balancer: Balancer,
    pub(crate) chain: Option<Arc<Chain>>,
    /// The list of deployers that the machine's own file trusts.
    anchor: Option<Digest>,
    /// The parcels on the disk.
    pub(crate) contents: BTreeMap<Digest, Contents>,
    /// The parcels that were verified lately, each with the earliest time for its next check.
    pub(crate) next_checks: BTreeMap<Digest, Instant>,
    pub(crate) sessions: BTreeMap<Machine, Session>,
    pub(crate) commands: BTreeMap<Id, Waiting>,
    /// The tasks that wait until the next step is durable.
    pub(crate) waiters: Vec<oneshot::Sender<Result<(), Failure>>>,
    troubles: BTreeMap<Trouble, Failure>,
}

/// The result of a step. Nothing else in it may be seen before `to_save` is durable.
pub(crate) struct Step {
    pub(crate) to_save: Saved,
    pub(crate) orders: Vec<(watch::Sender<Orders>, Orders)>,
    /// The actions that concern commands.
    pub(crate) actions: Vec<BalancerAction>,
    pub(crate) waiters: Vec<oneshot::Sender<Result<(), Failure>>>,
    pub(crate) missing: BTreeMap<Digest, Vec<Machine>>,
    pub(crate) report: ReleasesReport,
}

/// Derives the keys that prove records.
pub(crate) fn keys_of(credentials: &Credentials) -> Keys {
    let (preferred, others) = credentials.cluster_keys.split_first().unwrap_or((&ClusterKey::PUBLIC, &[]));
    Keys::new(preferred, others)
}

/// Whether a member's version of scrimp knows no releases.
#[must_use]
pub fn is_too_old(member: &Member) -> bool {
    member.version.as_ref().is_some_and(|version| is_before(version, RELEASES_SINCE))
}

impl State {
    pub(crate) fn new(credentials: &Credentials, saved: &Saved) -> Self {
        Self {
            balancer: Balancer::new(keys_of(credentials), saved.records.values().cloned()),
            chain: saved.chain.clone(),
            anchor: None,
            contents: BTreeMap::new(),
            next_checks: BTreeMap::new(),
            sessions: BTreeMap::new(),
            commands: BTreeMap::new(),
            waiters: Vec::new(),
            troubles: BTreeMap::new(),
        }
    }

    /// Starts again from the disk, as after a crash. Ends all sessions and commands.
    pub(crate) fn restart(&mut self, credentials: &Credentials, saved: &Saved) {
        let (contents, troubles) = (std::mem::take(&mut self.contents), std::mem::take(&mut self.troubles));
        *self = Self { anchor: self.anchor, contents, troubles, ..Self::new(credentials, saved) };
    }

    pub(crate) fn set_trouble(&mut self, trouble: Trouble, failure: Option<Failure>) {
        match failure {
            Some(failure) => self.troubles.insert(trouble, failure),
            None => self.troubles.remove(&trouble),
        };
    }

    pub(crate) fn trouble(&self, trouble: Trouble) -> Option<&Failure> {
        self.troubles.get(&trouble)
    }

    /// Follows the machine's own file. The known lists stay only if they continue those of the file.
    pub(crate) fn trust(&mut self, mut trust: Trust) {
        self.anchor = Some(trust.anchor());
        if self.chain.as_deref() != trust.chain() {
            let _ = self.chain.as_ref().map(|chain| trust.update(&chain.stored()));
            self.chain = trust.chain().cloned().map(Arc::new);
        }
    }

    /// Takes the newer lists of `other`. Only a source that `is_trusted` can supply the first ones without an anchor.
    pub(crate) fn update_chain(&mut self, other: &StoredChain, is_trusted: bool) -> Result<(), ChainError> {
        let chain = match (&self.chain, self.anchor) {
            (Some(own), _) if own.stored() == *other => return Ok(()),
            (Some(own), _) => {
                let mut chain = Chain::clone(own);
                chain.update(other)?;
                chain
            }
            (None, Some(anchor)) => other.verify(anchor)?,
            (None, None) if is_trusted => other.verify_without_anchor()?,
            (None, None) => return Ok(()),
        };
        self.chain = Some(Arc::new(chain));
        Ok(())
    }

    /// Takes the newer records and lists from a source that has the cluster key.
    pub(crate) fn merge(&mut self, holdings: &Holdings) {
        if let Some(chain) = &holdings.chain {
            let fix = "run `scrimp init --deployers` only on the first balancer, and copy its /etc/scrimp/deployers to \
                       the others";
            let fork = self.update_chain(chain, true).err();
            let fork = fork.map(|error| Failure::new(format!("the balancers have different deployers: {error}"), fix));
            self.set_trouble(Trouble::Fork, fork);
        }

        for sealed in &holdings.records {
            if let Err(error) = self.balancer.merge(sealed) {
                tracing::debug!("ignored a record of the site {}: {error}", sealed.record().site);
            }
        }
    }

    /// Begins a session, and ends the machine's earlier one. Returns false if there are too many.
    pub(crate) fn open(&mut self, session: Session) -> bool {
        let machine = machine_of(&session.pass);
        let has_room = self.balancer.opened(machine.clone());
        if has_room {
            self.sessions.insert(machine, session);
        }
        has_room
    }

    /// Whether the session with this id has not been replaced or ended.
    pub(crate) fn is_open(&self, machine: &Machine, id: u64) -> bool {
        self.sessions.get(machine).is_some_and(|session| session.id == id)
    }

    pub(crate) fn close(&mut self, machine: &Machine, id: u64) {
        if self.is_open(machine, id) {
            self.sessions.remove(machine);
            self.balancer.closed(machine);
        }
    }

    /// Whether the node with this credential may read a parcel. Another credential with its name counts for nothing.
    pub(crate) fn may_fetch(&self, pass: &Pass, parcel: Digest, roster: &Roster) -> bool {
        let machine = machine_of(pass);
        let passes = [(&machine, pass)].into();
        let known =
            Known { contents: &self.contents, passes, current: BTreeMap::new(), chain: None, roster, uses: &[] };
        self.balancer.may_fetch(&machine, parcel, &known)
    }

    /// Returns the machines, each with its presence and the credential of its best process.
    pub(crate) fn machines<'r>(&self, roster: &'r Roster) -> BTreeMap<Machine, (Presence, &'r Pass)> {
        let mut members: Vec<&Member> = roster.members.iter().collect();
        members.sort_by_key(|member| (member.role == Some(Role::Backend), member.is_running(), member.since));

        let mut machines = BTreeMap::new();
        for member in members {
            let Some(pass) = member.pass.as_deref() else { continue };
            let machine = machine_of(pass);
            let declared = self.sessions.get(&machine).map(|session| session.presence);

            // A balancer without a backend runs sites only if its machine asks for them.
            let is_bare = member.role != Some(Role::Backend) && declared != Some(Presence::Ready);
            if is_bare && !(member.is_running() && member.role == Some(Role::Balancer)) {
                continue;
            }
            let presence = match member {
                _ if is_bare || declared == Some(Presence::NoBackend) => Presence::NoBackend,
                _ if !member.is_running() => Presence::Down,
                _ if is_too_old(member) => Presence::TooOld,
                _ => declared.unwrap_or(Presence::Ready),
            };
            machines.insert(machine, (presence, pass));
        }
        machines
    }

    /// Decides what follows from all changes so far.
    pub(crate) fn step(&mut self, now: Instant, roster: &Roster, uses: &[UseReport]) -> Step {
        let machines = self.machines(roster);
        let presences: rollout::Roster = machines.iter().map(|(key, (presence, _))| (key.clone(), *presence)).collect();
        self.balancer.set_roster(presences);

        // The credential of a session comes last, so that it decides what its orders show.
        let of_members = machines.iter().map(|(machine, (_, pass))| (machine, *pass));
        let passes = of_members.chain(self.sessions.iter().map(|(machine, session)| (machine, &*session.pass)));
        let records = self.balancer.records().iter();
        let current = records.filter_map(|(site, sealed)| Some((site.clone(), sealed.record().current()?.code.digest)));
        let known = Known {
            contents: &self.contents,
            passes: passes.collect(),
            current: current.collect(),
            chain: self.chain.as_deref(),
            roster,
            uses,
        };

        let (mut orders, mut actions) = (Vec::new(), Vec::new());
        for action in self.balancer.step(now, &known) {
            match action {
                // The driver compares all records with those on the disk.
                BalancerAction::Persist(_) => {}
                BalancerAction::Send(machine, new) => {
                    orders.extend(self.sessions.get(&machine).map(|session| (session.orders.clone(), new)));
                }
                other => actions.push(other),
            }
        }

        Step {
            to_save: Saved { chain: self.chain.clone(), records: self.balancer.records().clone() },
            missing: self.balancer.missing(&known),
            report: self.report(&known),
            waiters: std::mem::take(&mut self.waiters),
            orders,
            actions,
        }
    }

    fn report(&self, known: &Known<'_>) -> ReleasesReport {
        let records = self.balancer.records();
        let sites = records.keys().chain(self.commands.values().map(|command| &command.site)).filter_map(|site| {
            let record = records.get(site).map(|sealed| sealed.record().clone());
            let status = self.balancer.status(site, known);
            (record.is_some() || status.progress.is_some()).then(|| (site.clone(), SiteReleases { record, status }))
        });
        ReleasesReport { sites: sites.collect(), failures: self.troubles.values().cloned().collect() }
    }
}
