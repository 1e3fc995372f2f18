//! Leaves out the applications that would get the requests of another site.
//!
//! If a host has no application at a request's path, scrimp passes the request to the application of a wildcard domain,
//! or to the one for any host. It also serves the domains of port 80 on port 443. Both can expose what another site
//! protected. `layout.rs` does the same check within each site.
//!
//! Any backend may check a login, whatever its name is. So one backend's requests never go to another backend.

#[cfg(test)]
mod tests;

use scrimp_model::app::Transport;
use scrimp_model::name::{DomainPattern, HTTP_PORT, HTTPS_PORT};

use crate::layout::Draft;
use crate::notes::Notes;
use crate::plan::Redirect;
use crate::site::{Sample, Site};

/// Removes each application that would expose a request that another site protected, and adds a note for it.
pub(super) fn leave_out_exposing_apps(sites: &mut [Site], redirects: &[Redirect], notes: &mut Notes) {
    // Check the sites with the broadest domains last. When an application is removed, its requests fall through to
    // those sites, whose applications may then expose protected requests too.
    let mut order: Vec<usize> = (0..sites.len()).collect();
    let breadth = |domain: &DomainPattern| match domain {
        DomainPattern::Exact(_) => 0,
        DomainPattern::Wildcard(parent) => 256 - parent.as_str().len(),
    };
    order.sort_by_key(|at| sites[*at].domains.iter().map(breadth).max().unwrap_or(usize::MAX));

    for at in order {
        let mut left_out: Vec<Draft> = Vec::new();
        let mut drafts = std::mem::take(&mut sites[at].drafts);

        // Check longer paths first. When an application is removed, its requests fall through to those with shorter
        // paths.
        for index in (0..drafts.len()).rev() {
            let site = &sites[at];
            let draft = &drafts[index];
            let exposed = sites
                .iter()
                .filter(|other| !std::ptr::eq(site, *other) && shares_requests(site, other, redirects))
                .find_map(|other| Some((other, exposed_sample(site, draft, other)?)));

            let message = match exposed {
                Some((other, sample)) => other.reason_for_leaving_out(sample, false),
                None if left_out.iter().any(|inner| draft.path.covers(inner.path.as_str())) => {
                    "this would get the requests of an application that is left out, so it is left out too".to_owned()
                }
                None => continue,
            };
            notes.list(&draft.line.position, &draft.line.setting, message);
            left_out.push(drafts.remove(index));
        }

        sites[at].drafts = drafts;
    }
}

/// Returns a sample request that the site `other` protected on the old server, but that would now reach `draft`, an
/// application of `site`.
fn exposed_sample<'o>(site: &Site, draft: &Draft, other: &'o Site) -> Option<&'o Sample> {
    if draft.target.upstream.protocol.transport() != Transport::Http {
        return None;
    }

    let is_same_port = site.port == other.port;
    let is_narrower = !other.domains.is_empty() && !other.domains.iter().any(|domain| site.domains.contains(domain));
    let is_exposed = |sample: &Sample| {
        let path = &sample.probe.path;
        let matters = sample.old.is_restricted() || (is_same_port && !other.is_unserved);
        let has_own_application = other.drafts.iter().any(|own| own.path.covers(path) && !own.serves_files());
        let stays_with_other = is_same_port && is_narrower && has_own_application;
        matters && draft.path.covers(path) && !stays_with_other && draft.exposes(sample)
    };

    if let Some(sample) = other.samples.iter().find(|sample| is_exposed(sample)) {
        return Some(sample);
    }

    // `other` has no sample requests for the paths that only `site` mentions. Check these paths too, assuming that
    // `other` handles them like any path that it does not mention.
    let probes = site.samples.iter().map(|sample| &sample.probe);
    probes.filter(|probe| draft.path.covers(&probe.path) && probe.is_general()).find_map(|probe| {
        other
            .samples_for(&probe.path)
            .find(|sample| is_exposed(&Sample { probe: probe.clone(), old: sample.old.clone() }))
    })
}

/// Whether an application of `site` can get requests that the old server passed to `other`.
fn shares_requests(site: &Site, other: &Site, redirects: &[Redirect]) -> bool {
    let is_mine = |host: &DomainPattern| site.domains.is_empty() || site.domains.iter().any(|own| own.covers(host));
    let shares_host = other.domains.iter().any(is_mine)
        || other.hides_all_hosts
        || (site.domains.is_empty() && other.domains.is_empty());

    // An application on port 80 can also get requests that the old server handled on port 443. That is because scrimp
    // serves the application's domains on both ports, and does not redirect a host to HTTPS if an application on port
    // 80 matches it.
    let is_redirected =
        |host: &DomainPattern| redirects.iter().flat_map(|redirect| &redirect.from).any(|from| from.covers(host));
    let gets_https_requests = site.port == HTTP_PORT
        && other.port == HTTPS_PORT
        && (!site.domains.is_empty() || other.domains.iter().any(is_redirected));

    shares_host && (site.port == other.port || gets_https_requests)
}
