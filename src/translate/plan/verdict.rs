//! Reports for each site of the old server whether it will work with scrimp.

use scrimp_model::name::{HTTP_PORT, HTTPS_PORT};

use super::{Plan, Service};
use crate::handling::Action;
use crate::layout::Draft;
use crate::notes::{Line, shown};
use crate::probe::Shape;
use crate::site::{Sample, Site};

impl Plan {
    /// Returns the lines of the translation summary that say whether a site will work with scrimp. `None` if the site
    /// served nothing, or if its host names are not known.
    pub(super) fn verdict(&self, site: &Site) -> Option<String> {
        let is_empty = site.drafts.is_empty() && site.samples.iter().all(Sample::serves_nothing);
        if is_empty || (site.is_unserved && site.domains.is_empty()) {
            return None;
        }

        let host = site.domains.first().map_or_else(|| "any host".to_owned(), ToString::to_string);
        let name = format!("{host}, port {}", site.port);
        let is_kept = |draft: &&Draft| self.services.iter().any(|service| service.stands_for(site, draft));
        let drafts: Vec<&Draft> = site.drafts.iter().filter(is_kept).collect();
        if drafts.is_empty() {
            return Some(format!("{name}: does not work: it is left out"));
        }

        // Compare how the old server and scrimp handle the ordinary sample requests. For each directive of the old
        // configuration, collect at most one request that no longer works. Also collect the directives whose requests
        // lose a limit or a header.
        let mut broken: Vec<&Sample> = Vec::new();
        let mut weaker: Vec<&Line> = site.weaker.iter().collect();
        for sample @ Sample { probe, old } in site.samples.iter().filter(|sample| is_usual(sample)) {
            let new = drafts.iter().rfind(|draft| draft.path.covers(&probe.path)).map(|draft| draft.handle(probe));
            let working = new.filter(|new| new.refusal().is_none() && has_same_content(&old.action, &new.action));

            if let Some(new) = working {
                let is_weaker = old.target().is_some() && !old.with_guards_of(&new).is_same(&new);
                if is_weaker && !weaker.contains(&&old.line) {
                    weaker.push(&old.line);
                }
            } else if broken.iter().all(|other| other.old.line != old.line) {
                broken.push(sample);
            }
        }

        let files =
            if drafts.iter().any(|draft| draft.serves_files()) { " once a backend serves its files" } else { "" };
        let requests: Vec<String> = broken.iter().map(|sample| shown(&sample.probe.text())).collect();
        let mut lines = vec![if requests.is_empty() {
            format!("{name}: works{files}")
        } else {
            format!("{name}: works in part{files}: check {}", requests.join(", "))
        }];
        lines.extend(weaker.iter().map(|line| format!("  weaker: {}: {}", line.position, shown(&line.setting))));
        Some(lines.join("\n"))
    }
}

impl Service {
    /// Whether this planned application was made from `draft`, a preliminary application of `site`, even if it has
    /// since been merged with other applications.
    fn stands_for(&self, site: &Site, draft: &Draft) -> bool {
        let app = &self.app;
        let upstream = &draft.target.upstream;
        let has_port = app.listen == site.port || (app.listen, site.port) == (HTTP_PORT, HTTPS_PORT);
        let has_host = site.domains.first().map_or(app.domains.is_empty(), |host| app.domains.contains(host));
        let has_backends = upstream.backends.starts_with(&self.backends) && upstream.local == self.local;
        has_port && has_host && has_backends && app.paths.iter().any(|path| path.covers(draft.path.as_str()))
    }
}

/// Whether a sample request is an ordinary one rather than an edge case: the old server served it, and its path is
/// exactly a path of the old configuration, or lies below one.
fn is_usual(sample: &Sample) -> bool {
    let probe = &sample.probe;
    !sample.serves_nothing() && !probe.has_other_case && (probe.is_mentioned || probe.shape == Shape::Below)
}

/// Whether the old server's action and scrimp's give a request the same content. The status of a redirect may differ.
fn has_same_content(old: &Action, new: &Action) -> bool {
    old == new || matches!((old, new), (Action::Redirect(_, old), Action::Redirect(_, new)) if old == new)
}
