//! The applier's state directory, and what the machine's sites run.
//!
//! | file | content |
//! |---|---|
//! | `lock` | keeps a second service from starting |
//! | `applier.deployers` | the newest lists of deployers |
//! | `sites/SITE/applier.state` | the site's [`SiteState`] |
//! | `sites/SITE/applier.by-hand` | the site before its first release: see [`ByHand`] |
//! | `sites/SITE/managed` | exists while a deploy by hand is refused |
//! | `sites/SITE/parcels` | the site's parcels |

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use scrimp_config::{ETC, SITES_D, SiteFile, VariableFiles};
use scrimp_depot::parcels::Parcels;
use scrimp_model::Failure;
use scrimp_model::name::SiteName;
use scrimp_release::rollout::{Id, Installed, Local, SiteState};
use scrimp_sys::state_file::{self, StateDirectory, StateFile};
use scrimp_sys::text;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::disk_failure;

/// The state directory. Only root can enter it.
const DIRECTORY: &str = "/var/lib/scrimp-applier";

/// The version of [`Versioned`].
const VERSION: u32 = 1;

/// The state directory.
#[derive(Debug, Clone)]
pub(crate) struct State(pub(crate) PathBuf);

/// A JSON file in the state directory. Its content only grows.
#[derive(Debug)]
pub(crate) struct Document(StateFile);

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u32,
    content: T,
}

/// A site that was deployed by hand. It runs again if the rollout of its first release fails.
#[derive(Serialize, Deserialize)]
pub struct ByHand {
    /// The saved site file.
    pub text: String,
    /// The saved environment file.
    pub variables: String,
    /// The deadline of the release that takes it over. Its own was not saved, and its programs are likely the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Duration>,
}

impl Default for State {
    fn default() -> Self {
        Self(DIRECTORY.into())
    }
}

impl State {
    /// Creates the directory, and locks it until the result is dropped.
    pub(crate) fn lock(&self) -> Result<File, Failure> {
        let path = self.0.join("lock");
        let file = create_directory(&self.0.join("sites")).and_then(|()| File::create(&path));
        let file = file.map_err(|error| disk_failure(&error, "create", &path))?;
        file.try_lock().map_err(|_| Failure::new("another applier runs on this machine", "stop one of them"))?;
        Ok(file)
    }

    pub(crate) fn deployers(&self) -> Document {
        Document::new(self.0.clone(), "deployers")
    }

    pub(crate) fn parcels(&self, site: &SiteName) -> Parcels {
        Parcels::new(self.site(site).join("parcels"))
    }

    /// Returns the stored states. One that is unreadable counts as missing: that removes no site, and the balancers
    /// send its record again.
    pub(crate) fn load(&self) -> Result<Vec<(SiteName, SiteState)>, Failure> {
        let sites = self.sites().map_err(|error| disk_failure(&error, "read", &self.0))?;
        sites.iter().for_each(|site| self.remove_if_empty(site));

        let load = |site: SiteName| Document::new(self.site(&site), "state").read().map(|state| (site, state));
        Ok(sites.into_iter().filter_map(load).collect())
    }

    pub(crate) fn persist(&self, site: &SiteName, state: &SiteState) -> Result<(), Failure> {
        Document::new(self.site(site), "state").write(state)
    }

    pub(crate) fn is_managed(&self, site: &SiteName) -> bool {
        self.site(site).join("managed").exists()
    }

    /// Ignores errors: a site that runs a release counts as managed even without the file.
    pub(crate) fn set_managed(&self, site: &SiteName, is_managed: bool) {
        let path = self.site(site).join("managed");
        if is_managed != path.exists() {
            let create = || create_directory(&self.site(site)).and_then(|()| File::create(&path)).map(drop);
            let _ = if is_managed { create() } else { fs::remove_file(&path) };
        }
    }

    pub(crate) fn forget(&self, site: &SiteName) {
        let _ = fs::remove_dir_all(self.site(site));
    }

    pub(crate) fn forget_by_hand(&self, site: &SiteName) {
        let _ = fs::remove_file(self.by_hand(site).0.path());
    }

    /// Deletes the directory of a site if it has no file, as after a claim that came to nothing.
    fn remove_if_empty(&self, site: &SiteName) {
        let _ = fs::remove_dir(self.parcels(site).directory());
        let _ = fs::remove_dir(self.site(site));
    }

    /// Returns the sites that have a directory here.
    pub(crate) fn sites(&self) -> io::Result<Vec<SiteName>> {
        site_names(&self.0.join("sites"), "")
    }

    /// Reads what is on the machine now.
    pub(crate) fn local(&self) -> io::Result<Local> {
        let parcels = self.sites()?.iter().flat_map(|site| self.parcels(site).list()).collect();
        let mut local = Local { parcels, ..Local::default() };
        for site in site_names(&Path::new(ETC).join(SITES_D), ".toml")? {
            let (installed, is_withdrawn) = inspect(&site);
            local.withdrawn.extend(is_withdrawn.then(|| site.clone()));
            local.sites.insert(site, installed);
        }
        Ok(local)
    }

    fn by_hand(&self, site: &SiteName) -> Document {
        Document::new(self.site(site), "by-hand")
    }

    fn site(&self, site: &SiteName) -> PathBuf {
        self.0.join("sites").join(site.as_str())
    }
}

impl Document {
    fn new(directory: PathBuf, kind: &str) -> Self {
        Self(StateDirectory { path: directory, prefix: "applier".to_owned() }.file(kind))
    }

    /// Returns the content, or `None` if the file is missing or unreadable. An unreadable one gets a backup.
    pub(crate) fn read<T: DeserializeOwned>(&self) -> Option<T> {
        // The parser's error could quote the value of a variable.
        let parse = |text: &str| match serde_json::from_str(text) {
            Ok(Versioned { version: VERSION, content }) => Ok(content),
            _ => Err("it is damaged, or from a later version"),
        };
        self.0.load(parse).content()
    }

    /// Replaces the file, and waits for the disk.
    pub(crate) fn write(&self, content: &impl Serialize) -> Result<(), Failure> {
        let path = self.0.path();
        let write = || {
            path.parent().map_or(Ok(()), create_directory)?;
            state_file::write_atomic(path, &serde_json::to_vec(&Versioned { version: VERSION, content })?, 0o600)
        };
        write().map_err(|error| disk_failure(&error, "write", path))
    }
}

impl ByHand {
    /// Stores this as the site to return to, and waits for the disk.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, site: &SiteName) -> Result<(), Failure> {
        State::default().by_hand(site).write(self)
    }

    /// Returns what [`ByHand::save`] has stored.
    #[must_use]
    pub fn load(site: &SiteName) -> Option<Self> {
        State::default().by_hand(site).read()
    }
}

/// Returns what the machine runs under the name of a site.
pub(crate) fn installed(site: &SiteName) -> Installed {
    inspect(site).0
}

/// Like [`installed`], and also returns whether that is out of rotation.
fn inspect(site: &SiteName) -> (Installed, bool) {
    let path = SiteFile::installed_path(site);
    match SiteFile::read(site, path.clone()) {
        Ok(file) => (describe(&file), file.is_outdated()),
        Err(_) if path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) => {
            (Installed::Nothing, false)
        }
        Err(_) => (Installed::Unknown, false),
    }
}

fn describe(file: &SiteFile) -> Installed {
    if let Some(id) = file.cluster_release() {
        return Installed::Release { id: Id(id) };
    }

    let sites = file.path.parent().unwrap_or(&file.path);
    let VariableFiles { staged, installed, .. } = VariableFiles::new(sites, &file.name, file.variables_id().as_deref());
    let is_variable = |line: &str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let has_variables = match text::read_file(if staged.exists() { &staged } else { &installed }, state_file::BYTES_MAX)
    {
        Ok(text) => text.lines().any(is_variable),
        Err(error) => error.kind() != ErrorKind::NotFound,
    };
    Installed::ByHand { has_variables }
}

/// Returns the entries of a directory that are the name of a site and `suffix`. A missing directory has none.
fn site_names(directory: &Path, suffix: &str) -> io::Result<Vec<SiteName>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    Ok(entries.iter().filter_map(|entry| entry.file_name().to_str()?.strip_suffix(suffix)?.parse().ok()).collect())
}

/// Creates a private directory with its parents, so that it survives a power failure.
fn create_directory(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|_| !path.is_dir()) else { return Ok(()) };
    create_directory(parent)?;
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    File::open(parent)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_survives_a_restart_and_a_damaged_one_is_left_out() {
        let directory = tempfile::tempdir().unwrap();
        let state = State(directory.path().join("state"));
        let _lock = state.lock().unwrap();
        assert!(state.lock().is_err());

        let promised: SiteState = serde_json::from_str(r#"{"promised":7}"#).unwrap();
        let [shop, blog] = ["shop", "blog"].map(|name| name.parse::<SiteName>().unwrap());
        state.persist(&shop, &promised).unwrap();
        state.persist(&blog, &promised).unwrap();
        fs::write(state.site(&blog).join("applier.state"), "{").unwrap();

        assert_eq!(state.load().unwrap(), [(shop.clone(), promised)]);
        state.forget(&shop);
        assert_eq!(state.load().unwrap(), []);
    }

    #[test]
    fn saved_site_tells_who_has_deployed_it() {
        let sites = tempfile::tempdir().unwrap();
        let path = sites.path().join("shop.toml");
        let mut file = SiteFile { name: "shop".parse().unwrap(), path: path.clone(), text: String::new() };
        file.set_release("/srv/shop/v1", None);
        assert_eq!(describe(&file), Installed::ByHand { has_variables: false });

        for (text, has_variables) in [("\n# none\n", false), ("KEY=1\n", true)] {
            fs::write(path.with_extension("env"), text).unwrap();
            assert_eq!(describe(&file), Installed::ByHand { has_variables });
        }

        file.set_cluster_release(9);
        assert_eq!(describe(&file), Installed::Release { id: Id(9) });
    }
}
