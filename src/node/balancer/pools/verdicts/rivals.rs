//! Keeps a site from taking the clients of another site, as a staging copy with the domain of production would.
//!
//! Applications with the same name and route share a pool. That is right for one site on several machines. So a dry run
//! compares the names of the sites. The pools do not, because a site that is being renamed must keep all its machines.

use scrimp_model::Failure;
use scrimp_model::app::App;
use scrimp_model::member::{Member, MemberState, Roster};
use scrimp_report::OfferProblem;

/// Checks that none of the `proposed` applications of `member` joins the pool of another site. A machine that is down
/// counts, because it may return. An application that shares the pool already may stay there.
pub(super) fn check(roster: &Roster, member: &Member, proposed: &[App]) -> Result<(), OfferProblem> {
    let Some(own) = &member.offer else { return Ok(()) };
    let is_other = |other: &&Member| other.name != member.name && other.state != MemberState::Left;

    for other in roster.last_runs().filter(is_other) {
        let (Some(node), Some(offer)) = (&other.name, &other.offer) else { continue };

        for (rival, _) in offer.apps.iter().filter(|(app, _)| !offer.deleted.contains(&app.name)) {
            let name = &rival.name;
            let (Some(own_site), Some(site)) = (own.sites.get(name), offer.sites.get(name)) else { continue };
            let joins = || {
                proposed.iter().any(|app| app.shares_pool(rival))
                    && !own.apps.iter().any(|(old, _)| old.shares_pool(rival))
            };

            if own_site != site && joins() {
                let reason = format!("it would get the clients of the site {site} on {node}");
                let fix = if rival.is_internal() {
                    format!("give it another name, or deploy it as {site}")
                } else {
                    format!("give it other domains, or deploy it as {site}")
                };
                return Err(OfferProblem::Refused(name.clone(), Failure::new(reason, fix).into()));
            }
        }
    }
    Ok(())
}
