//! A machine's part: runs the current release of each site that names it, and grants leases. This module does no I/O.

mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use scrimp_model::name::{NodeName, SiteName};

use self::site::Site;
pub use self::site::SiteState;
use super::message::{Fault, Installed, Orders, PARCELS_MAX, Report, SITES_MAX, Text};
use super::record::{Code, Id, Release};
use crate::digest::Digest;
use crate::selector::Identity;

/// Maximum number of sessions.
const SESSIONS_MAX: usize = 64;

/// What is on the machine now. It must be read from the machine itself, so that it is true after a power cut.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Local {
    /// What each site runs. A site that is missing here counts as deleted, so never pass a partial list.
    pub sites: BTreeMap<SiteName, Installed>,
    /// The sites whose release [`Job::Withdraw`] has taken out of rotation.
    pub withdrawn: BTreeSet<SiteName>,
    /// The complete parcels on disk.
    pub parcels: BTreeSet<Digest>,
}

/// Work on one site. A site has one job at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Job {
    /// Fetch and verify the parcels, unpack them, run `prepare`, and check the site file. What runs does not change.
    /// A release that was staged before must need no balancer.
    Stage {
        /// The release.
        release: Release,
        /// The balancer whose rollout this is. The others may refuse its parcels.
        balancer: Option<NodeName>,
    },
    /// Run `scrimp deploy` for a staged release. If the site was deployed by hand, first save that one durably.
    Activate {
        /// The release.
        release: Release,
        /// Whether to run its migration.
        migrate: bool,
        /// The value of `--watch`.
        watch: Option<Duration>,
    },
    /// Run `scrimp delete`, which drains the site and keeps its data.
    Remove(Removal),
    /// Take the outdated release out of rotation, until the next activation. It keeps running.
    Withdraw,
    /// Deploy the saved site again that was deployed by hand, because its takeover has failed.
    Restore,
}

/// Why a machine removes a site. A balancer's word is never enough.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removal {
    /// The site is deleted. Fetch and verify this parcel first.
    Deleted(Digest),
    /// The current code does not name the machine. Verify its signed `machines` first.
    Dropped(Code),
    /// A rollout has brought the site to the machine, and has not become current.
    Undone,
}

/// The end of a [`Job`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobResult {
    /// The release is staged.
    Staged {
        /// Whether its programs have port `auto`, so that all machines may switch together.
        is_seamless: bool,
    },
    /// Another job has succeeded.
    Done,
    /// The job has failed, and the site runs as before.
    Failed(Fault),
}

/// What the driver of an applier must do.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a deploy has only a few actions")]
pub enum ApplierAction {
    /// Replace the stored state of a site.
    Persist(SiteName, SiteState),
    /// Start a job, and call [`Applier::finished`] at its end.
    Start(SiteName, Job),
    /// Delete the other files of a site, before its next job. The site's data always stays.
    Prune {
        /// The site.
        site: SiteName,
        /// The unpacked releases to keep.
        releases: BTreeSet<Id>,
        /// The parcels to keep.
        parcels: BTreeSet<Digest>,
        /// Whether to keep the saved site that was deployed by hand.
        by_hand: bool,
    },
    /// Delete the stored state of a deleted site, with its parcels.
    Forget(SiteName),
    /// Send a message on the session with this balancer.
    Send(NodeName, Report),
}

/// The state machine of an applier. The [module](super) tells how to drive it.
#[derive(Debug)]
pub struct Applier {
    identity: Identity,
    sites: BTreeMap<SiteName, Site>,
    /// The deleted sites that have made room for others since the last step.
    forgotten: Vec<SiteName>,
    /// The last report on each session.
    sessions: BTreeMap<NodeName, Option<Report>>,
}

impl Applier {
    /// Starts with the stored states. A rollout that was running on this machine is over for it.
    #[must_use]
    pub fn new(identity: Identity, stored: impl IntoIterator<Item = (SiteName, SiteState)>) -> Self {
        let sites = stored.into_iter().map(|(name, state)| (name, Site::new(state))).collect();
        Self { identity, sites, forgotten: Vec::new(), sessions: BTreeMap::new() }
    }

    /// Begins a session. Returns false if there are too many: the driver then closes it.
    #[must_use]
    pub fn opened(&mut self, balancer: NodeName) -> bool {
        let has_room = self.sessions.len() < SESSIONS_MAX || self.sessions.contains_key(&balancer);
        if has_room {
            self.sessions.insert(balancer, None);
        }
        has_room
    }

    /// Ends a session. Its leases stay until they expire, so a rollout survives a new connection.
    pub fn closed(&mut self, balancer: &NodeName) {
        self.sessions.remove(balancer);
    }

    /// Takes a balancer's message.
    pub fn receive(&mut self, balancer: &NodeName, mut orders: Orders, now: Instant) {
        if !self.sessions.contains_key(balancer) {
            return;
        }
        for (name, order) in &orders.sites {
            // A deletion displaces no other, or a balancer would send them in turns for ever.
            let is_alive =
                order.claim.is_some() || order.record.as_ref().is_some_and(|it| it.record().current.is_some());
            if is_alive && self.sites.len() >= SITES_MAX && !self.sites.contains_key(name) {
                let is_spare = |name: &SiteName, site: &mut Site| site.is_deleted() && !orders.sites.contains_key(name);
                self.forgotten.extend(self.sites.extract_if(.., is_spare).next().map(|(name, _)| name));
            }
            if self.sites.len() < SITES_MAX {
                self.sites.entry(name.clone()).or_insert_with(|| Site::new(SiteState::default()));
            }
        }

        for (name, site) in &mut self.sites {
            site.receive(name, balancer, orders.sites.remove(name), now);
        }
    }

    /// Takes the result of a site's job.
    pub fn finished(&mut self, site: &SiteName, result: JobResult, now: Instant) {
        if let Some(site) = self.sites.get_mut(site) {
            site.finished(result, now);
        }
    }

    /// Takes a line of output from a site's job, for the user of its rollout. It must not have the value of a variable.
    pub fn printed(&mut self, site: &SiteName, line: Text) {
        if let Some(site) = self.sites.get_mut(site) {
            site.printed(line);
        }
    }

    /// Whether a site has a job or a lease, which a restart of the service would end.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.sites.values().any(Site::is_busy)
    }

    /// Whether a site belongs to the cluster on this machine, so that the applier would undo a deploy by hand.
    #[must_use]
    pub fn manages(&self, site: &SiteName) -> bool {
        self.sites.get(site).is_some_and(|site| site.is_managed(&self.identity))
    }

    /// Whether `step` must be called each second.
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        self.sites.values().any(Site::needs_ticks)
    }

    /// Decides what follows from all inputs so far.
    #[must_use]
    pub fn step(&mut self, now: Instant, local: &Local) -> Vec<ApplierAction> {
        let mut actions: Vec<_> = self.forgotten.drain(..).map(ApplierAction::Forget).collect();
        for (name, site) in &mut self.sites {
            site.step(name, &self.identity, local, now, &mut actions);
        }
        self.sites.retain(|_, site| !site.is_blank());

        let report = Report {
            sites: self.sites.iter().map(|(name, site)| (name.clone(), site.report())).collect(),
            parcels: local.parcels.iter().copied().take(PARCELS_MAX).collect(),
        };
        for (balancer, sent) in self.sessions.iter_mut().filter(|(_, sent)| sent.as_ref() != Some(&report)) {
            *sent = Some(report.clone());
            actions.push(ApplierAction::Send(balancer.clone(), report.clone()));
        }
        actions
    }
}
