//! Reads what a site needs from the cluster, for a machine that does not run it. No path in the site is opened.

use scrimp_model::app::App;
use scrimp_model::name::AppName;
use scrimp_model::pass::Pass;

use super::app::{self, AppOrEngine};
use super::error::ErrorCollector;
use super::texts::TextReader;
use super::{ConfigErrors, SiteFile, site, uses};

/// The content that each `users` file is assumed to have.
const USERS: &str = "nobody:$2b$04$.....................................................";

/// The applications of a site, and the internal applications that it uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SiteNeeds {
    /// The applications. Their `users` are placeholders.
    pub apps: Vec<App>,
    /// The names in `[[use]]`.
    pub uses: Vec<AppName>,
}

impl SiteNeeds {
    /// Reads the site file of a release, which has no table `[release]` yet.
    ///
    /// # Errors
    /// If the syntax, an `[[app]]` or a `[[use]]` has errors. The other tables are not checked.
    pub fn read(mut file: SiteFile) -> Result<Self, ConfigErrors> {
        file.set_release(&format!("/srv/{}", file.name), None);
        let config_errors = ErrorCollector::default();
        let reader = TextReader::of_placeholder(USERS);
        let mut site = site::read_one(&file, &config_errors);

        let mut apps = Vec::new();
        for table in site.root.sections("app") {
            if let Some(AppOrEngine::App(app)) = app::read_app_or_engine(table, &reader) {
                apps.push(*app);
            }
        }
        let uses = uses::read(site.root.sections("use"), &apps).into_iter().map(|one| one.app).collect();

        drop(site);
        config_errors.into_result(Self { apps: apps.into_iter().map(|(_, config)| config.app).collect(), uses })
    }

    /// Whether a node with this credential may offer and use all of that.
    #[must_use]
    pub fn are_permitted(&self, pass: &Pass) -> bool {
        self.apps.iter().all(|app| pass.forbidden(app).is_empty()) && self.uses.iter().all(|app| pass.may_use(app))
    }

    /// Whether one of the applications has a route of `other`, or is an internal application with its name.
    #[must_use]
    pub fn collide_with(&self, other: &App) -> bool {
        self.apps.iter().any(|own| app::share_route(own, other) || own.shares_pool(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<SiteNeeds, ConfigErrors> {
        SiteNeeds::read(SiteFile { name: "shop".parse().unwrap(), path: "scrimp.toml".into(), text: text.to_owned() })
    }

    #[test]
    fn files_of_the_release_need_not_exist() {
        let text = "[[app]]\nname = 'shop'\nport = 'auto'\ndomains = ['example.com']\nusers = 'missing/users'\n\
                    files = 'missing/public'\n[[use]]\napp = 'db'\nport = 5432\n";
        let needs = read(text).unwrap();
        assert_eq!(needs.apps[0].domains, ["example.com".parse().unwrap()]);
        assert_eq!(needs.uses, ["db".parse::<AppName>().unwrap()]);
    }

    #[test]
    fn application_with_an_error_is_not_left_out() {
        let errors = read("[[app]]\nname = 'shop'\nport = 80\ndomains = ['a b']\n").unwrap_err();
        assert!(errors.to_string().contains("scrimp.toml:4"), "{errors}");
    }
}
