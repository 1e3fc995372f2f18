//! Lets a node start although the files of some sites have errors.
//!
//! Leaving out a site is not enough: the requests for its `example.com/admin` would go to the site that has
//! `example.com`, without a protection. The broken file cannot say which routes it has. So a node saves the routes of
//! the sites that it runs, and *holds* those of a skipped site: it offers them without ever becoming ready.
//!
//! A broken file may be one half of a change, such as a protection that moves there from another file. If one file is
//! skipped, only the files that the node has last run with the same text are used.
//!
//! The state file has one line for each application: its site, name, protocol, listen port, domains and paths.
//! Other lines begin with `+`, which no site's name does. `+use` has the application and the port of a `[[use]]`.
//! `+site` has the digest of a site's text, and `+main` that of the main file, if it has applications.
//! A later version may append words.
//!
//! ```text
//! shop admin http 80 example.com,www.example.com /admin
//! +use db 5432
//! +site shop 9f86d081884c7d659a2feaa0c55ad015
//! ```

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::str::FromStr;

use scrimp_model::app::App;
use scrimp_model::document::digest_of;
use scrimp_model::member::Role;
use scrimp_model::name::SiteName;
use scrimp_model::tunnel::{LocalAddress, SOCKET_PORT, USES_MAX, Use};
use scrimp_model::wire::DAMAGED;
use scrimp_sys::state_file::StateFile;

use super::error::{ConfigError, ConfigErrors, ErrorCollector, SourcePosition};
use super::key::to_hex;
use super::{AppConfig, Config, Purpose, SITES_D, Sources, app, site, uses};

/// The sites that a node has left out at its start.
#[derive(Debug, Clone, Default)]
pub struct Skipped {
    /// The skipped files, each with its errors.
    pub files: BTreeMap<PathBuf, Vec<ConfigError>>,
    /// The applications that the node ran before, and lacks now. Empty if no file is skipped.
    pub apps: Vec<SavedApp>,
    /// The `[[use]]` entries of the node's last run. Their ports stay open while a file is skipped: see [`hold_uses`].
    /// Empty if no file is skipped.
    uses: Vec<Use>,
    /// The digest of each site's file, as it was in the node's last run. Empty if no file is skipped.
    digests: BTreeMap<SiteName, String>,
}

/// The content of the state file: what the node has last run.
#[derive(Debug, Default, PartialEq, Eq)]
struct Saved {
    apps: Vec<SavedApp>,
    uses: Vec<Use>,
    /// The digest of each site's text.
    digests: BTreeMap<SiteName, String>,
    /// See [`Config::main_digest`].
    main_digest: Option<String>,
}

/// The routes of an application that a node has run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedApp {
    /// The site that had the application.
    pub site: SiteName,
    /// The application, without its settings and marked as held. Its port is a placeholder.
    pub app: App,
}

impl SavedApp {
    /// Whether `other` has the name or a route of this application.
    fn is_claimed_by(&self, other: &AppConfig) -> bool {
        self.app.name == other.app.name || app::share_route(&self.app, &other.app)
    }
}

/// Reads the configuration of a starting node. Skips the sites whose files have errors, or whose port for `files` is
/// taken: see [`Config::skipped`].
///
/// # Errors
/// All errors of the configuration, if one of them is not in a site's file. The same holds if the node has no saved
/// routes, as at its first start, because it then cannot know which requests a skipped site would protect. It also
/// holds if the main file has changed, and has or had applications.
pub fn load_for_start(sources: &Sources<'_>, role: Role) -> Result<Config, ConfigErrors> {
    let config = match super::load(sources, Purpose::Run(role)) {
        Ok(config) => config,
        Err(errors) => return skip_sites(sources, role).ok_or(errors),
    };

    let port_errors = ErrorCollector::default();
    reject_taken_ports(&config, &port_errors);
    if port_errors.is_empty() {
        return Ok(config);
    }

    // If the site cannot be skipped, the node fails when it opens the port. The configuration is still valid.
    Ok(skip_sites(sources, role).unwrap_or(config))
}

/// Reads the configuration without the sites that have errors. Returns `None` if that is not enough, or not safe.
///
/// It begins with the main file, and adds one site after the other. The position of an error would not tell which site
/// to skip: a mistake in one file can appear as a conflict in another.
fn skip_sites(sources: &Sources<'_>, role: Role) -> Option<Config> {
    let listing_errors = ErrorCollector::default();
    let directory = sources.reader(&listing_errors).files.directory;
    let all_files = site::list_files(&directory, &listing_errors);
    listing_errors.into_result(()).ok()?;

    let mut config = read_without(sources, role, &all_files, &all_files, &Saved::default()).ok()?;
    let saved = config.routes_file().load_parts(from_text, |text, _| text.lines().all(is_known_line)).content()?;

    // The main file cannot be skipped, and one of its protections may have moved into the broken file.
    if config.main_digest() != saved.main_digest {
        return None;
    }

    let mut files: BTreeMap<_, _> = all_files.iter().map(|file| (file.clone(), Vec::new())).collect();

    // Repeat while sites are added, because a site may take over a route once its former site is known to lack it.
    let mut has_added = true;
    while has_added {
        has_added = false;
        for file in Vec::from_iter(files.keys().cloned()) {
            files.remove(&file);
            let others = Vec::from_iter(files.keys().cloned());
            match read_without(sources, role, &all_files, &others, &saved) {
                Ok(larger) => {
                    config = larger;
                    has_added = true;
                }
                Err(ConfigErrors(errors)) => drop(files.insert(file, errors)),
            }
        }
    }

    // Hold the routes of a site without a file too, because a skipped file may be that site under a new name.
    let is_missing = |saved: &SavedApp| {
        config.texts.of(Some(&saved.site)).is_none() && !config.apps.iter().any(|other| saved.is_claimed_by(other))
    };
    let apps = saved.apps.into_iter().filter(is_missing).collect();
    config.skipped = Skipped { files, apps, uses: saved.uses, digests: saved.digests };

    let use_errors = ErrorCollector::default();
    hold_uses(&mut config, &use_errors);
    use_errors.into_result(config).ok()
}

/// Reads the configuration with `all_files` of `sites.d`, except the `skipped` ones. It is an error if an application
/// has a name or a route that is `saved` for a skipped file, or if a site's text differs from the `saved` one.
fn read_without(
    sources: &Sources<'_>,
    role: Role,
    all_files: &[PathBuf],
    skipped: &[PathBuf],
    saved: &Saved,
) -> Result<Config, ConfigErrors> {
    let config_errors = ErrorCollector::default();
    let mut reader = sources.reader(&config_errors);
    reader.site_paths = Some(all_files.iter().filter(|file| !skipped.contains(file)).cloned().collect());
    let config = super::read(sources, Purpose::Run(role), &reader, None, &config_errors);

    let skipped_sites: Vec<SiteName> = skipped.iter().filter_map(|file| site::name_of(file).ok()).collect();
    reject_claims(&config, saved.apps.iter().filter(|saved| skipped_sites.contains(&saved.site)), &config_errors);
    reject_taken_ports(&config, &config_errors);

    // A broken file has changed too, but only its errors help the user.
    if config_errors.is_empty() {
        reject_changes(&config, saved, &config_errors);
    }
    config_errors.into_result(config)
}

/// Records an error for each site that has a fixed port for `files` at which another program listens. Any user can bind
/// that port while the backend is stopped, which must not keep the other sites from starting.
fn reject_taken_ports(config: &Config, config_errors: &ErrorCollector) {
    if config.role != Some(Role::Backend) {
        return;
    }

    let has_fixed_server = |own: &&AppConfig| own.site.is_some() && own.files.is_some() && !own.has_auto_port;
    for own in config.apps.iter().filter(has_fixed_server) {
        let ip = own.address.unwrap_or_else(|| Ipv4Addr::LOCALHOST.into());
        let address = SocketAddr::new(ip, own.app.port.get());
        let is_taken = TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
        if is_taken {
            let name = &own.app.name;
            let message =
                format!("another program has {address}, where {name} serves its files: stop it, or use port auto");
            config_errors.add(position_of(config, own.site.as_ref()), message);
        }
    }
}

/// Records an error for each site of `config` that is new, or has another text than the node has last run.
fn reject_changes(config: &Config, saved: &Saved, config_errors: &ErrorCollector) {
    for (site, digest) in config.site_digests() {
        if saved.digests.get(&site) != Some(&digest) {
            let message = "this file has changed since it last ran, and the change may need another skipped file";
            config_errors.add(position_of(config, Some(&site)), message);
        }
    }
}

/// Returns the sites that are still skipped after a deploy or a reload of one file. That file belongs to `site`, which
/// is no longer skipped, or is the main file for `None`. `new` is the configuration after the change.
///
/// Records an error if an application of `new` has a name or a route of a site that is still skipped.
pub(super) fn remaining(old: &Skipped, site: Option<&SiteName>, new: &Config, errors: &ErrorCollector) -> Skipped {
    let mut skipped = old.clone();
    if let Some(site) = site {
        skipped.files.retain(|file, _| site::name_of(file).ok().as_ref() != Some(site));
        skipped.apps.retain(|saved| saved.site != *site);
        skipped.digests.remove(site);
    }
    if skipped.files.is_empty() {
        return Skipped::default();
    }

    reject_claims(new, skipped.apps.iter(), errors);
    skipped
}

/// Adds the `[[use]]` ports that the node had before it skipped a site to `config`. The programs of other sites may
/// connect there too, so another user who bound such a port would get their passwords.
///
/// Records an error if an application has one of these ports, or if there are too many.
pub(super) fn hold_uses(config: &mut Config, config_errors: &ErrorCollector) {
    const FIX: &str = "correct the skipped sites first";

    for held in &config.skipped.uses {
        let is_open = config.uses.iter().any(|other| other.address == held.address);
        if is_open {
            continue;
        }

        if let Some(rival) = config.apps.iter().find(|app| uses::listens_at(app, &held.address)) {
            let message =
                format!("{} cannot have {}, which still leads to {}: {FIX}", rival.app.name, held.address, held.app);
            config_errors.add(position_of(config, rival.site.as_ref()), message);
        }
        config.uses.push(held.clone());
    }

    if config.uses.len() > USES_MAX {
        let message = format!("a machine has at most {USES_MAX} of [[use]], with those of skipped sites: {FIX}");
        config_errors.add(SourcePosition::nowhere(), message);
    }
}

/// Returns the position of a site's file, or of the main file for `None`.
fn position_of(config: &Config, site: Option<&SiteName>) -> SourcePosition {
    let file = config.texts.path_of(site);
    file.map_or_else(SourcePosition::nowhere, |file| SourcePosition::file(&file.into()))
}

/// Records an error for each of the `held` applications whose name or route an application of `config` has.
fn reject_claims<'a>(config: &Config, held: impl Iterator<Item = &'a SavedApp>, config_errors: &ErrorCollector) {
    for saved in held {
        let Some(rival) = config.apps.iter().find(|other| saved.is_claimed_by(other)) else { continue };

        let message = format!(
            "{} has the name or a route of application {} in the skipped site {}: correct that site first",
            rival.app.name, saved.app.name, saved.site
        );
        config_errors.add(position_of(config, rival.site.as_ref()), message);
    }
}

impl Config {
    /// Saves the routes of the sites for [`load_for_start`], and waits for the disk if they have changed. Does nothing on
    /// a machine without `sites.d`. Ignores errors, because a node must run without a state directory too.
    pub fn save_routes(&self) {
        if !self.texts.directory().join(SITES_D).is_dir() {
            return;
        }

        let is_served = |config: &&AppConfig| self.role == Some(Role::Backend) || !config.needs_backend();
        let saved = |config: &AppConfig| Some(SavedApp { site: config.site.clone()?, app: config.app.clone() });
        let mut apps: Vec<SavedApp> = self.apps.iter().filter(is_served).filter_map(saved).collect();
        apps.extend_from_slice(&self.skipped.apps);

        // A balancer opens no `[[use]]` ports.
        let uses = if self.role == Some(Role::Backend) { self.uses.clone() } else { Vec::new() };

        // Keep the saved digest of each skipped site. If the user restores its file, the next start then finds it
        // unchanged, and runs it even while another file is broken.
        let mut digests = self.skipped.digests.clone();
        digests.extend(self.site_digests());

        let text = to_text(&Saved { apps, uses, digests, main_digest: self.main_digest() });
        let file = self.routes_file();
        let is_saved = file.peek(|old| Ok(old == text)).content() == Some(true);
        if !is_saved {
            let _ = file.write_durably(&text);
        }
    }

    fn site_digests(&self) -> impl Iterator<Item = (SiteName, String)> {
        self.texts.sites().map(|(site, text)| (site, text_digest(text)))
    }

    /// Returns the digest of the main file, or `None` if it has no applications.
    fn main_digest(&self) -> Option<String> {
        let text = self.texts.of(None)?;
        let has_apps = self.apps.iter().any(|config| config.site.is_none());
        has_apps.then(|| text_digest(text))
    }

    fn routes_file(&self) -> StateFile {
        self.state.file("sites")
    }
}

fn text_digest(text: &str) -> String {
    to_hex(&digest_of(text.as_bytes()))
}

fn to_text(saved: &Saved) -> String {
    let app_line = |SavedApp { site, app }: &SavedApp| {
        let domains = join(&app.domains);
        let paths = join(&app.paths);
        format!("{site} {} {} {} {domains} {paths}\n", app.name, app.protocol, app.listen)
    };

    // Leave out Unix sockets, because another user cannot take their place.
    let use_line = |Use { app, address }: &Use| match address {
        LocalAddress::Ip(address) => Some(format!("+use {app} {}\n", address.port())),
        LocalAddress::Unix(_) => None,
    };

    let apps = saved.apps.iter().map(app_line);
    let uses = saved.uses.iter().filter_map(use_line);
    let sites = saved.digests.iter().map(|(site, digest)| format!("+site {site} {digest}\n"));
    let main = saved.main_digest.iter().map(|digest| format!("+main {digest}\n"));
    apps.chain(uses).chain(sites).chain(main).collect()
}

/// Parses the state file. Skips unknown lines, unless it has no others.
fn from_text(text: &str) -> Result<Saved, String> {
    let saved = Saved {
        apps: text.lines().filter_map(read_app).collect(),
        uses: text.lines().filter_map(read_use).collect(),
        digests: text.lines().filter_map(read_site_digest).collect(),
        main_digest: text.lines().find_map(read_main_digest),
    };

    let is_whole = text.is_empty() || (text.ends_with('\n') && !text.contains('\0') && saved != Saved::default());
    if is_whole { Ok(saved) } else { Err(DAMAGED.to_owned()) }
}

fn is_known_line(line: &str) -> bool {
    read_app(line).is_some()
        || read_use(line).is_some()
        || read_site_digest(line).is_some()
        || read_main_digest(line).is_some()
}

fn read_site_digest(line: &str) -> Option<(SiteName, String)> {
    let ["+site", site, digest, ..] = Vec::from_iter(line.split(' '))[..] else { return None };
    Some((site.parse().ok()?, digest.to_owned()))
}

fn read_main_digest(line: &str) -> Option<String> {
    let ["+main", digest, ..] = Vec::from_iter(line.split(' '))[..] else { return None };
    Some(digest.to_owned())
}

fn read_use(line: &str) -> Option<Use> {
    let ["+use", app, port, ..] = Vec::from_iter(line.split(' '))[..] else { return None };

    let port: u16 = port.parse().ok()?;
    Some(Use { app: app.parse().ok()?, address: LocalAddress::Ip((Ipv4Addr::LOCALHOST, port).into()) })
}

fn read_app(line: &str) -> Option<SavedApp> {
    let [site, name, protocol, listen, domains, paths, ..] = Vec::from_iter(line.split(' '))[..] else { return None };

    let mut app = App::new(name.parse().ok()?, protocol.parse().ok()?, SOCKET_PORT, listen.parse().ok()?);
    app.domains = split(domains)?;
    app.paths = split(paths)?;
    app.status.is_held = true;
    Some(SavedApp { site: site.parse().ok()?, app })
}

/// Writes a list as one word. An empty list is `-`.
fn join(list: &[impl ToString]) -> String {
    let words: Vec<String> = list.iter().map(ToString::to_string).collect();
    if words.is_empty() { "-".to_owned() } else { words.join(",") }
}

fn split<T: FromStr>(word: &str) -> Option<Vec<T>> {
    word.split(',').filter(|item| *item != "-").map(|item| item.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use scrimp_model::testing::{Growth, check_text};

    use super::*;

    #[test]
    fn format_of_the_saved_routes() {
        let text = "shop admin http 80 *.example.com,example.com /admin,/api\nmail smtp tcp 25 - /\n+use db 5432\n\
            +site shop 9f86d081884c7d659a2feaa0c55ad015\n+main 60303ae22b998861bce3b28f33eec1be\n";
        let saved = from_text(text).unwrap();
        assert_eq!(to_text(&saved), text);
        assert_eq!(check_text("state-sites", Growth::Lines, text, |text| from_text(text).ok()), saved);
    }
}
