//! Checks that the offer stays within the limits of the balancers, also while it has an old and a new version.
//!
//! One version of the applications must fit the limits. Balancers accept twice as many domains and bytes, so these two
//! limits never block a deploy. The number of applications has no such reserve, and a balancer of scrimp 0.10
//! has none at all. A deploy therefore checks that it leaves room for the next one.

use std::collections::BTreeSet;

use scrimp_config::{AppConfig, Config};
use scrimp_model::Failure;
use scrimp_model::app::{App, AppState, Offer, OfferError, VERSIONS_MAX};
use scrimp_model::name::{NodeName, SiteName};
use scrimp_model::rollout::Query;
use scrimp_model::version::HIGHER_LIMITS_SINCE;
use scrimp_model::worker::{OLD_WORKERS_MAX, ProgramKind};
use scrimp_sys::watch::Watched as _;

use super::{Apps, Offering};

/// The first release whose balancers accept [`VERSIONS_MAX`] versions in an offer.
const RESERVE_SINCE: (u64, u64) = (0, 11);

/// Why the balancers would not accept an offer.
#[derive(Debug, thiserror::Error)]
pub enum RoomError {
    /// The offer exceeds a limit.
    #[error(transparent)]
    Limit(#[from] OfferError),
    /// The offer exceeds a limit while it has two versions.
    #[error("an old and a new version count together, and {0}")]
    TwoVersions(OfferError),
    /// This balancer is too old to have a reserve for a second version.
    #[error("balancer {0} has no room for an old and a new version of this size: upgrade scrimp there")]
    NoReserve(NodeName),
    /// This balancer is too old to watch so many workers.
    #[error(
        "balancer {0} runs scrimp 0.10, which watches at most {OLD_WORKERS_MAX} workers of a backend, and these are \
         {1}: upgrade scrimp there"
    )]
    Workers(NodeName, usize),
    /// A deploy of this site would lack room.
    #[error("the site {0} could not be replaced without downtime: {1}")]
    Deploy(SiteName, Box<Self>),
}

impl From<RoomError> for Failure {
    fn from(error: RoomError) -> Self {
        error.to_string().into()
    }
}

impl Offering {
    /// Checks that the applications of a new configuration fit into one offer, together with those in containers.
    /// The `retired` ones stay in the offer until their programs have stopped.
    ///
    /// # Errors
    /// If the offer would be too large for the balancers.
    pub fn check_apps(&self, apps: &[AppConfig], retired: &[AppConfig]) -> Result<(), RoomError> {
        let current = self.apps.get();
        check_configured(apps.iter().chain(&current.containers))?;
        self.check_room(&Apps { running: [apps, retired].concat(), ..current })
    }

    /// Checks that all balancers can watch the workers that `new` adds. The workers that it removes count too, because
    /// they stay in the offer until they have stopped.
    ///
    /// # Errors
    /// If a balancer of scrimp 0.10 would miss some. The message has its name.
    pub fn check_workers(&self, new: &Config) -> Result<(), RoomError> {
        let current = self.apps.get().workers;
        let workers = new.programs.iter().filter(|program| program.kind(&new.apps) == ProgramKind::Worker);
        let added = workers.filter(|worker| !current.contains_key(&worker.name)).count();

        let count = current.len() + added;
        match self.balancer_before(HIGHER_LIMITS_SINCE) {
            Some(name) if added > 0 && count > OLD_WORKERS_MAX => Err(RoomError::Workers(name, count)),
            _ => Ok(()),
        }
    }

    /// Checks that the offer has room for a deploy of `site`, after which the machine has the applications `new`. It
    /// must also have room for the next deploy of that site, and of each site that has room now.
    ///
    /// # Errors
    /// The message reports the site that lacks room, and the limit.
    pub fn check_room_for_deploy(&self, site: &SiteName, new: &[AppConfig]) -> Result<(), RoomError> {
        let Apps { running, old, containers, .. } = self.apps.get();
        let no_room = |site: &SiteName, cause| RoomError::Deploy(site.clone(), Box::new(cause));

        let has_new_file_server = |app: &AppConfig| {
            let differs = |old: &AppConfig| old.app != App { port: old.app.port, ..app.app.clone() };
            app.files.is_some() && running.iter().any(|old| old.app.name == app.app.name && differs(old))
        };
        let of_site = new.iter().filter(|app| app.site.as_ref() == Some(site));
        let next: Vec<&AppConfig> = of_site.filter(|app| overlaps(app) || has_new_file_server(app)).collect();
        if !next.is_empty() {
            let all = running.iter().chain(&old).chain(&containers).chain(next);
            self.check_versions(all, None).map_err(|cause| no_room(site, cause))?;
        }

        let check_next_deploy = |apps: &[AppConfig], site: &SiteName| {
            let next = apps.iter().filter(|app| app.site.as_ref() == Some(site) && overlaps(app));
            self.check_versions(apps.iter().chain(&containers).chain(next), None)
        };
        let sites: BTreeSet<&SiteName> = new.iter().filter(|app| overlaps(app)).flat_map(|app| &app.site).collect();
        for other in sites {
            if let Err(cause) = check_next_deploy(new, other)
                && (other == site || check_next_deploy(&running, other).is_ok())
            {
                return Err(no_room(other, cause));
            }
        }
        Ok(())
    }

    /// Fails if a running balancer would not accept an offer with all versions in `apps`.
    pub(super) fn check_room(&self, apps: &Apps) -> Result<(), RoomError> {
        self.check_versions(apps.all(), apps.query.clone())?;
        largest_offer(apps.all()).check_versions(VERSIONS_MAX).map_err(RoomError::Limit)
    }

    /// Fails if `apps` and `query` together are too large for a running balancer.
    fn check_versions<'a>(
        &self,
        apps: impl Iterator<Item = &'a AppConfig>,
        query: Option<Query>,
    ) -> Result<(), RoomError> {
        let offer = Offer { query, ..largest_offer(apps) };
        check_limits(&offer, VERSIONS_MAX).map_err(RoomError::TwoVersions)?;

        match self.balancer_before(RESERVE_SINCE) {
            Some(name) if check_limits(&offer, 1).is_err() => Err(RoomError::NoReserve(name)),
            _ => Ok(()),
        }
    }

    /// Returns a running balancer whose version is from before `release`.
    fn balancer_before(&self, release: (u64, u64)) -> Option<NodeName> {
        let roster = self.gossip.roster.get();
        roster.balancers_before(release).find(|balancer| balancer.is_running())?.name.clone()
    }
}

/// Fails if `apps`, which are one version of this node's applications, exceed a limit.
pub(super) fn check_configured<'a>(apps: impl Iterator<Item = &'a AppConfig>) -> Result<(), RoomError> {
    largest_offer(apps).check().map_err(RoomError::Limit)
}

/// Checks only the size of `offer`. Two versions of an application may have the same port here, because the port of
/// the new one is not chosen yet.
fn check_limits(offer: &Offer, versions: usize) -> Result<(), OfferError> {
    match offer.check_versions(versions) {
        Err(OfferError::SameName(_)) => Ok(()),
        other => other,
    }
}

/// Whether each deploy of the application's program offers the application twice.
fn overlaps(app: &AppConfig) -> bool {
    app.has_auto_port && app.program.is_some() && !app.app.is_database()
}

/// Returns the offer of `apps`, with all fields that the node may add at run time.
fn largest_offer<'a>(apps: impl Iterator<Item = &'a AppConfig>) -> Offer {
    let entry = |config: &AppConfig| {
        let is_run_by_scrimp = config.program.is_some() || config.files.is_some();
        (config.app.with_largest_settings(is_run_by_scrimp), AppState::Ready)
    };
    Offer::new(apps.map(entry).collect())
}
