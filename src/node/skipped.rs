//! Reports the sites that this node has skipped at its start, and holds their routes. See
//! [`scrimp_config::load_for_start`].

use scrimp_config::{Config, ConfigError};
use scrimp_model::name::SiteName;
use scrimp_offer::offering::Offering;
use scrimp_report::problem::{Alerting, Kind, Problem};

const SKIPPED_SITE: Kind = Kind::new("skipped-site", Alerting::Local("site files"));

/// Updates the problems, the held routes and the saved routes. Call it whenever `config` becomes the one in use.
pub(crate) fn update(config: &Config, offering: &Offering) {
    let problems = config.skipped.files.iter().map(|(file, errors)| {
        let errors: Vec<String> = errors.iter().map(ConfigError::to_string).collect();
        let text = format!("the site in {} is not served: {}", file.display(), errors.join("; "));
        Problem::new(file.display(), text).with_fix("correct the errors, then run `scrimp reload`")
    });
    SKIPPED_SITE.set(problems);

    offering.set_skipped(config.skipped.apps.iter().map(|saved| saved.app.clone()).collect());
    config.save_routes();
}

/// Announces the applications as deleted that the skipped `site` had in `old`, and that a command has left out of `new`.
pub(crate) async fn announce_deletions(old: &Config, site: &SiteName, new: &Config, offering: &Offering) {
    let names = old.skipped.apps.iter().filter(|saved| saved.site == *site).map(|saved| saved.app.name.clone());

    let mut deleted = offering.deletions();
    deleted.extend(names.filter(|name| new.apps.iter().all(|config| config.app.name != *name)));
    offering.restore_deletions(deleted).await;
}
