//! Answers the questions of a rollout about keys, routes, databases and variables. This module does no I/O.

use std::collections::BTreeMap;

use scrimp_config::SiteNeeds;
use scrimp_model::app::App;
use scrimp_model::member::{Member, Roster};
use scrimp_model::name::{NodeName, SiteName};
use scrimp_model::pass::{Origin, Pass};
use scrimp_release::digest::Digest;
use scrimp_release::rollout::{Change, Conflict, Facts, Machine};
use scrimp_release::selector::Identity;
use scrimp_release::signed::Chain;
use scrimp_report::UseReport;

use crate::contents::{Contents, Fingerprints};

/// What a balancer knows at one moment.
pub(crate) struct Known<'a> {
    pub(crate) contents: &'a BTreeMap<Digest, Contents>,
    /// The credential by which each machine is judged.
    pub(crate) passes: BTreeMap<&'a Machine, &'a Pass>,
    /// The code of each site's current release.
    pub(crate) current: BTreeMap<SiteName, Digest>,
    pub(crate) chain: Option<&'a Chain>,
    pub(crate) roster: &'a Roster,
    pub(crate) uses: &'a [UseReport],
}

/// Returns the machine that a credential proves.
pub(crate) fn machine_of(pass: &Pass) -> Machine {
    Machine { name: pass.node.name.clone(), identity: Identity::of(pass) }
}

impl Known<'_> {
    fn needs(&self, code: Digest) -> Option<&SiteNeeds> {
        if let Some(Contents::Code { needs, .. }) = self.contents.get(&code) { Some(needs) } else { None }
    }

    /// Returns a route of `new` that another site has, in its release or by a deploy on one machine.
    fn route_conflict(&self, change: &Change<'_>, new: &SiteNeeds, old: Option<&SiteNeeds>) -> Option<Conflict> {
        let released = change.others.iter().filter_map(|(site, code)| Some((site, self.needs(*code)?)));
        let is_known = |site| site == change.site || released.clone().any(|(other, _)| other == site);

        // What a single machine offers must not keep a site from a route that it has already.
        let running = self.roster.members.iter().filter(|member| member.is_running());
        let offered = running
            .flat_map(offered_sites)
            .filter(|(site, app)| !is_known(*site) && !old.is_some_and(|old| old.collide_with(app)));

        let of_releases = released.clone().flat_map(|(site, needs)| needs.apps.iter().map(move |app| (site, app)));
        let (site, app) = of_releases.chain(offered).find(|(_, app)| new.collide_with(app))?;
        Some(Conflict::Route { route: describe(app, new), site: site.clone() })
    }

    /// Returns a database of `old` that is in use, and whose machine the change would drop.
    fn database_conflict(&self, change: &Change<'_>, new: Option<&SiteNeeds>, old: &SiteNeeds) -> Option<Conflict> {
        let stays = |node: &NodeName| change.dropped.iter().all(|machine| machine.name != *node);
        let is_used = |database: &&App| {
            let mut sites = change.others.iter().filter_map(|(_, code)| self.needs(*code)).chain(new);
            sites.any(|needs| needs.uses.contains(&database.name))
                || self.uses.iter().any(|report| report.app == database.name && stays(&report.node))
        };

        old.apps.iter().filter(|app| app.is_database()).filter(is_used).find_map(|database| {
            let machine = change.dropped.iter().find(|machine| self.may_serve(machine, database))?;
            Some(Conflict::Database { application: database.name.to_string(), machine: (*machine).clone() })
        })
    }

    /// Whether a machine may have the data of `database` that counts. One that is down is assumed to.
    fn may_serve(&self, machine: &Machine, database: &App) -> bool {
        let is_it = |member: &&Member| member.pass.as_deref().is_some_and(|pass| machine_of(pass) == *machine);
        let running = self.roster.members.iter().filter(|member| member.is_running()).filter(is_it);
        let mut offers = running.filter_map(|member| member.offer.as_deref()).peekable();

        offers.peek().is_none()
            || offers
                .flat_map(|offer| &offer.apps)
                .any(|(app, _)| app.name == database.name && app.status.standby_term.is_none())
    }
}

/// Returns the applications that a member may offer and does, each with its site.
fn offered_sites(member: &Member) -> impl Iterator<Item = (&SiteName, &App)> {
    member.offer.iter().zip(&member.pass).flat_map(|(offer, pass)| {
        let served = offer.apps.iter().filter(|(app, state)| !state.is_draining() && pass.forbidden(app).is_empty());
        served.filter_map(|(app, _)| Some((offer.sites.get(&app.name)?, app)))
    })
}

/// Describes the route of `app` that `new` has too.
fn describe(app: &App, new: &SiteNeeds) -> String {
    if app.is_internal() {
        return format!("the internal application {}", app.name);
    }

    let is_shared = |domain: &&_| new.apps.iter().any(|own| own.domains.contains(*domain));
    match app.domains.iter().find(is_shared) {
        Some(domain) => format!("{domain}{}", app.paths_text().trim_suffix('/')),
        None => format!("port {}", app.listen),
    }
}

impl Facts for Known<'_> {
    fn has(&self, parcel: Digest) -> bool {
        self.contents.contains_key(&parcel)
    }

    fn is_revoked(&self, parcel: Digest, signer: &str) -> bool {
        self.chain.is_some_and(|chain| chain.has_revoked(parcel, signer))
    }

    fn permits(&self, machine: &Machine, code: Digest) -> bool {
        let (Some(pass), Some(contents)) = (self.passes.get(machine), self.contents.get(&code)) else { return false };
        if pass.origin == Origin::ClusterKey {
            return true;
        }
        let Contents::Code { needs, machines } = contents else { return false };

        // Any key permits a site that offers and uses nothing. So no pattern gives it to the backend of another site.
        let (Identity::Named(name) | Identity::Invited(name)) = &machine.identity;
        let is_meant = pass.permissions.domains.is_none()
            || *needs != SiteNeeds::default()
            || machines.entries().any(|entry| entry == name.as_str());
        is_meant && needs.are_permitted(pass)
    }

    fn conflict(&self, change: &Change<'_>) -> Option<Conflict> {
        let new = change.release.and_then(|release| self.needs(release.code.digest));
        let old = self.current.get(change.site).and_then(|code| self.needs(*code));

        new.and_then(|new| self.route_conflict(change, new, old)).or_else(|| self.database_conflict(change, new, old?))
    }

    fn changed_variables(&self, old: Option<Digest>, new: Option<Digest>) -> Vec<String> {
        if old == new {
            return Vec::new();
        }
        fingerprints(self.contents, old).differences(&fingerprints(self.contents, new))
    }
}

/// Returns the variables in a parcel, or none if it is not here.
pub(crate) fn fingerprints(contents: &BTreeMap<Digest, Contents>, parcel: Option<Digest>) -> Fingerprints {
    match parcel.and_then(|parcel| contents.get(&parcel)) {
        Some(Contents::Variables(fingerprints)) => fingerprints.clone(),
        _ => Fingerprints::default(),
    }
}
