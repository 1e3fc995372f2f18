//! Reports the protected paths that a deploy or a deletion opens.

use scrimp_config::{Config, Purpose, SiteFile};
use scrimp_model::app::{App, opened_paths};

use crate::setup;

/// Returns one line for each path that the installed site `old` protects, and the configuration `new` does not. Call it
/// before the new version of the site is saved.
pub(super) fn lines(old: &SiteFile, new: &Config) -> Vec<String> {
    // A site whose other files are broken or gone can still be replaced. Its own text then shows most protections.
    let installed = setup::load_for_site(None, Purpose::Inspect);
    let installed = installed.map_or_else(|_| setup::load_site_alone(old), |(config, _)| config);

    let of_site = installed.apps.iter().filter(|config| config.site.as_ref() == Some(&old.name));
    let old_apps: Vec<&App> = of_site.map(|config| &config.app).collect();
    let new_apps: Vec<&App> = new.apps.iter().map(|config| &config.app).collect();

    let paths = opened_paths(&old_apps, &new_apps);
    paths.iter().map(|path| format!("this opens {path}: no application of this machine protects it any more")).collect()
}
