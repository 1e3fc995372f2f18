//! Reads the sites: the files in `sites.d`, each with `[[program]]`, `[[app]]` and `[[use]]`.
//!
//! `scrimp deploy` appends a table `[release]` to the user's file. It has the release's directory, and the id of the
//! site's environment variables. New variables are staged in a file with that id in its name. They are found only
//! through the new site file, so one rename of that file applies both.
//!
//! Version 0.10.0 refuses other keys in that table. So the fingerprint of the release's files is in a comment, and an
//! edit of those files is recorded as a new id. Only the applier adds a key, while its machine cannot run the current
//! release.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use scrimp_model::name::{AppName, Release, SiteName};

use super::compose::quote;
use super::error::{ErrorCollector, SourcePosition};
use super::section::Section;
use super::source;
use super::texts::TextReader;
use super::tree::{self, Node, Parsed, Value};
use super::{ETC, Sources, value};

/// The directory next to the main file that has a file for each site.
pub const SITES_D: &str = "sites.d";

/// The directory for *candidates*: site files that are being deployed and are not saved yet. A reboot empties it.
pub const CANDIDATES: &str = "/run/scrimp-deploy";

/// The start of the comment that has the fingerprint of a release's files.
const FINGERPRINT_PREFIX: &str = "# Fingerprint of the release's files: ";

/// The start of the comment that has the id of a release that the applier has deployed.
const CLUSTER_RELEASE_PREFIX: &str = "# Release of the cluster: ";

/// The end of a site that is out of rotation.
const OUTDATED: &str = "\noutdated = true\n";

/// The file in [`CANDIDATES`] whose lock prevents concurrent changes to the sites.
pub const DEPLOY_LOCK: &str = "lock";

/// The start of the id that a site gets when its release was edited in place. Any new id restarts the programs that use
/// the site's variables. This one restarts the others too.
pub const EDIT_ID_PREFIX: &str = "edit-";

/// The keys whose relative paths are resolved against the release's directory.
const PATH_KEYS: [&str; 5] = ["directory", "environment-file", "files", "socket", "users"];

/// The text of a site that is not saved in `sites.d`. It is read in place of the saved file with the same name. An
/// empty text deletes the site.
#[derive(Debug, Clone)]
pub struct SiteFile {
    /// The name of the site.
    pub name: SiteName,
    /// The path that error messages show.
    pub path: PathBuf,
    /// The content, in TOML.
    pub text: String,
}

impl SiteFile {
    /// Returns the path at which the file of the site `name` is saved, below the configuration directory [`ETC`].
    #[must_use]
    pub fn installed_path(name: &SiteName) -> PathBuf {
        Path::new(ETC).join(SITES_D).join(format!("{name}.toml"))
    }

    /// Returns the path of a site's candidate. The command that deploys it holds an exclusive `flock` on that file.
    #[must_use]
    pub fn candidate_path(name: &SiteName) -> PathBuf {
        Path::new(CANDIDATES).join(format!("{name}.toml"))
    }

    /// Reads the file at `path` as the site `name`.
    ///
    /// # Errors
    /// If the file cannot be read, is longer than 1 MiB, or is not text. The message includes its path.
    pub fn read(name: &SiteName, path: PathBuf) -> Result<Self, String> {
        match source::read_text(&path) {
            Ok(text) => Ok(Self { name: name.clone(), path, text }),
            Err(error) => Err(format!("cannot read {}: {error}{}", path.display(), source::unreadable_fix(&path))),
        }
    }

    /// Returns the sites that are being deployed, from [`CANDIDATES`]. Skips the files that this process cannot read.
    pub(super) fn candidates() -> Vec<Self> {
        let files = source::list_directory(Path::new(CANDIDATES), &ErrorCollector::default());
        files.into_iter().filter_map(|path| Self::read(&name_of(&path).ok()?, path).ok()).collect()
    }

    /// Adds the table `[release]`. It goes to the end of the file, so that errors keep the user's line numbers.
    pub fn set_release(&mut self, directory: &str, variables: Option<&str>) {
        self.text += &format!("\n# Written by `scrimp deploy`.\n[release]\ndirectory = {}\n", quote(directory));
        if let Some(id) = variables {
            self.text += &format!("variables = {}\n", quote(id));
        }
    }

    /// Returns the id of the site's environment variables from `[release]`, or `None` if it is missing or invalid.
    #[must_use]
    pub fn variables_id(&self) -> Option<String> {
        self.release_table().variables_id
    }

    /// Returns the directory from `[release]`, or `None` if the site was not deployed.
    #[must_use]
    pub fn release_directory(&self) -> Option<PathBuf> {
        self.release_table().directory
    }

    /// Adds the fingerprint of the release's files. Call this after [`Self::set_release`].
    pub fn set_fingerprint(&mut self, fingerprint: &str) {
        self.text.extend([FINGERPRINT_PREFIX, fingerprint, "\n"]);
    }

    /// Returns the fingerprint of the release's files, or `None` if the site was saved without one.
    #[must_use]
    pub fn fingerprint(&self) -> Option<&str> {
        self.text.lines().rev().find_map(|line| line.strip_prefix(FINGERPRINT_PREFIX))
    }

    /// Marks the site as the cluster's release with this id. Call this after [`Self::set_release`].
    pub fn set_cluster_release(&mut self, id: u64) {
        self.text += &format!("{CLUSTER_RELEASE_PREFIX}{id:016x}\n");
    }

    /// Returns the id of the cluster's release, or `None` if the site was deployed by hand.
    #[must_use]
    pub fn cluster_release(&self) -> Option<u64> {
        // Read only the table that a deploy has appended. The user's part may be a copy of a saved site.
        let mut lines = self.text.lines().rev().take_while(|line| *line != "[release]");
        u64::from_str_radix(lines.find_map(|line| line.strip_prefix(CLUSTER_RELEASE_PREFIX))?, 16).ok()
    }

    /// Makes the applications of a deployed site the last backups, because other machines run the current release.
    pub fn set_outdated(&mut self) {
        if !self.is_outdated() {
            self.text += OUTDATED;
        }
    }

    /// Returns whether [`Self::set_outdated`] has marked the site.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.text.ends_with(OUTDATED)
    }

    fn release_table(&self) -> ReleaseTable {
        let ignored = ErrorCollector::default();
        read_release(Section::new(self.parse(&ignored).root, &ignored).section("release"))
    }

    fn parse(&self, config_errors: &ErrorCollector) -> Parsed {
        tree::parse(&Arc::from(self.path.as_path()), &self.text, config_errors)
    }
}

/// The paths that the file with a site's environment variables has in the three stages of a deploy.
#[derive(Debug, Clone)]
pub struct VariableFiles {
    /// The path of the site's environment file while a deploy is still testing the new release.
    pub candidate: PathBuf,
    /// The temporary path of the site's environment file while a deploy saves the site's configuration.
    pub staged: PathBuf,
    /// The final path of the site's environment file after a deploy: `NAME.env`.
    pub installed: PathBuf,
}

impl VariableFiles {
    /// Returns the paths of the environment file of the site `name` in the directory `sites`. `id` identifies the
    /// version of its variables.
    #[must_use]
    pub fn new(sites: &Path, name: &SiteName, id: Option<&str>) -> Self {
        let hidden = format!(".{name}.{}.env", id.unwrap_or_default());
        Self {
            candidate: Path::new(CANDIDATES).join(&hidden),
            staged: sites.join(hidden),
            installed: sites.join(format!("{name}.env")),
        }
    }
}

/// A site that is parsed, but whose tables are not read yet.
pub(super) struct Site<'n> {
    pub(super) name: SiteName,
    pub(super) path: PathBuf,
    pub(super) root: Section<'n>,
    /// Whether the file was read and parsed without an error.
    pub(super) is_fully_parsed: bool,
    /// The directory of the site's release, if it was deployed.
    pub(super) release: Option<PathBuf>,
    /// The paths at which the site's environment file may be, depending on the stage of a deploy: see
    /// [`VariableFiles`].
    pub(super) variables: Vec<PathBuf>,
    /// The site's id, if it begins with [`EDIT_ID_PREFIX`].
    pub(super) edit_id: Option<String>,
    /// Whether the site is out of rotation: see [`SiteFile::set_outdated`].
    pub(super) is_outdated: bool,
}

impl Site<'_> {
    pub(super) fn release_name(&self) -> Option<Release> {
        self.release.as_ref()?.file_name()?.to_str()?.parse().ok()
    }
}

/// Reads the sites in `sites.d`, sorted by name. [`Sources::site`] replaces the saved site with the same name.
pub(super) fn read_all<'n>(
    reader: &TextReader,
    sources: &Sources<'_>,
    config_errors: &'n ErrorCollector,
) -> Vec<Site<'n>> {
    let files = &reader.files;
    let directory = files.directory.join(SITES_D);
    let mut sites = Vec::new();

    let paths = reader.site_paths.clone().unwrap_or_else(|| list_files(&files.directory, config_errors));
    for path in paths {
        match name_of(&path) {
            Ok(name) if sources.site.is_some_and(|new| new.name == name) => {}
            Ok(name) => {
                let parsed = source::parse_file(reader, Some(&path), None, config_errors);
                sites.push(open(name, path, parsed, &directory, config_errors));
            }
            Err(error) => config_errors.add(SourcePosition::file(&path.into()), error.to_string()),
        }
    }

    if let Some(new) = sources.site {
        let has_app_flags = || !source::specs_from_flag_or_env(sources.apps, sources.env).is_empty();
        if files.directory != sources.etc || has_app_flags() {
            let message =
                format!("this node does not take its applications from {ETC}: start it without --config and --app");
            config_errors.add(SourcePosition::nowhere(), message);
        }
        sites.push(open(new.name.clone(), new.path.clone(), new.parse(config_errors), &directory, config_errors));
    }

    sites.sort_by(|one, other| one.name.cmp(&other.name));
    sites
}

/// Lists the files of the sites. `etc` is the directory of the main file.
pub(super) fn list_files(etc: &Path, config_errors: &ErrorCollector) -> Vec<PathBuf> {
    source::list_directory(&etc.join(SITES_D), config_errors)
}

pub(super) fn name_of(path: &Path) -> io::Result<SiteName> {
    path.file_stem().unwrap_or_default().to_string_lossy().parse().map_err(io::Error::other)
}

/// Reads a site that belongs to no directory of this machine.
pub(super) fn read_one<'n>(file: &SiteFile, config_errors: &'n ErrorCollector) -> Site<'n> {
    open(file.name.clone(), file.path.clone(), file.parse(config_errors), Path::new(ETC), config_errors)
}

/// Turns a parsed file into a [`Site`]: takes out `[release]`, and resolves the paths against its directory.
fn open<'n>(
    name: SiteName,
    path: PathBuf,
    parsed: Parsed,
    sites: &Path,
    config_errors: &'n ErrorCollector,
) -> Site<'n> {
    let is_fully_parsed = parsed.is_fully_parsed;
    let mut tree = parsed.root_or_empty();
    let release = read_release(Section::new(tree.clone(), config_errors).section("release"));

    if let Value::Table(tables) = &mut tree.value {
        tables.retain(|table| table.key != "release");
        if let Some(directory) = &release.directory {
            for table in tables {
                resolve_paths(&mut table.node, directory);
            }
        }
    }

    let VariableFiles { candidate, staged, installed } =
        VariableFiles::new(sites, &name, release.variables_id.as_deref());
    let variables = vec![candidate, staged, installed];
    let edit_id = release.variables_id.filter(|id| id.starts_with(EDIT_ID_PREFIX));
    let root = Section::new(tree, config_errors);
    Site {
        name,
        path,
        root,
        is_fully_parsed,
        release: release.directory,
        variables,
        edit_id,
        is_outdated: release.is_outdated,
    }
}

/// The table `[release]` of a site.
struct ReleaseTable {
    directory: Option<PathBuf>,
    variables_id: Option<String>,
    is_outdated: bool,
}

fn read_release(mut section: Section<'_>) -> ReleaseTable {
    let directory = section.take("directory", value::path);
    // The id becomes part of a file name, so allow only the characters of an application's name.
    let id = section.take("variables", value::parse::<AppName>);
    let is_outdated = section.take("outdated", value::boolean).unwrap_or_default();
    section.finish();

    ReleaseTable { directory, variables_id: id.map(String::from), is_outdated }
}

/// Resolves the relative paths in a list of tables, and in their rules, against the directory `release`.
fn resolve_paths(list: &mut Node, release: &Path) {
    let Value::List(tables) = &mut list.value else { return };
    for table in tables {
        let Value::Table(entries) = &mut table.value else { continue };
        for entry in entries {
            match &mut entry.node.value {
                // An empty string and `users = "off"` are not paths, so leave them unchanged.
                Value::Text(text) if text.is_empty() || (entry.key == "users" && text == "off") => {}
                Value::Text(text) if PATH_KEYS.contains(&entry.key.as_str()) => {
                    *text = release.join(&*text).components().collect::<PathBuf>().to_string_lossy().into_owned();
                }
                _ if entry.key == "rule" => resolve_paths(&mut entry.node, release),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_of_an_edited_site() {
        use scrimp_model::testing::{Growth, check_text};
        let mut site = SiteFile { name: "shop".parse().unwrap(), path: "shop.toml".into(), text: String::new() };
        site.set_release("/srv/shop/v1", Some(&format!("{EDIT_ID_PREFIX}0123456789abcdef")));
        site.set_fingerprint("00112233445566778899aabbccddeeff");

        let read = |text: &str| {
            let site = SiteFile { text: text.to_owned(), ..site.clone() };
            Some((site.variables_id()?, site.fingerprint()?.to_owned()))
        };
        let (id, fingerprint) = check_text("site-edited.toml", Growth::Never, &site.text, read);
        assert!(id.starts_with(EDIT_ID_PREFIX));
        assert_eq!(fingerprint, "00112233445566778899aabbccddeeff");
    }

    #[test]
    fn only_the_appended_table_names_a_release_of_the_cluster() {
        let text = format!("{CLUSTER_RELEASE_PREFIX}01\n");
        let mut site = SiteFile { name: "shop".parse().unwrap(), path: "shop.toml".into(), text };
        site.set_release("/srv/shop/v1", None);
        assert_eq!(site.cluster_release(), None);

        site.set_cluster_release(u64::MAX);
        site.set_fingerprint("00");
        assert_eq!(site.cluster_release(), Some(u64::MAX));
    }

    #[test]
    fn format_of_a_site_for_an_old_launcher() {
        use scrimp_model::testing::{Growth, check_text};
        let etc = tempfile::tempdir().unwrap();
        let flags = crate::args::Common::default();
        let env = |_: &str| None::<String>;
        let path = etc.path().join("sites.d/shop.toml");
        std::fs::create_dir(path.parent().unwrap()).unwrap();
        std::fs::write(etc.path().join("config.toml"), "").unwrap();

        let read = |text: &str| {
            std::fs::write(&path, text).unwrap();
            Some(crate::processes(&Sources { etc: etc.path(), ..Sources::new(&flags, &env) }).ok()?.pop()?.process)
        };

        let text = "[[program]]\nname = 'shop'\ncommand = ['serve']\nuser = 'shop'\n".to_owned();
        let mut site = SiteFile { name: "shop".parse().unwrap(), path: path.clone(), text };
        site.set_release("/srv/shop/v1", Some("0123456789abcdef"));
        let process = check_text("site.toml", Growth::Never, &site.text, read);

        // Unknown keys and values from a newer version are ignored, unless they change how the program is started.
        assert_eq!(
            read(&(site.text.replace("user =", "newer = 1\nstop-timeout = 'never'\nuser =") + "newer = 1")),
            Some(process)
        );
        assert_eq!(
            read(&site.text.replace("user = 'shop'", "user = ['shop']")),
            None,
            "the program would get the default user"
        );
    }
}
