//! Keeps the texts from which a configuration was read.
//!
//! A command for one site must not apply the pending edits of other files. So a node keeps the texts that it runs, and
//! such a command makes it read only one file from disk: see [`Reread`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use scrimp_model::name::SiteName;

use super::source::{self, Files};
use super::{Config, SiteFile, site};

/// Selects the files that a running node reads from disk. It takes all others from the texts that it runs.
#[derive(Debug, Clone, Copy)]
pub enum Reread<'a> {
    /// All files, for a reload.
    All,
    /// One file, and the files that it refers to. A site without a file is deleted.
    File {
        /// The configuration that the node runs.
        running: &'a Config,
        /// The site whose file is read, or `None` for the main file.
        site: Option<&'a SiteName>,
    },
    /// The files that the new version of a site refers to. That version replaces the running one.
    Candidate {
        /// The configuration that the node runs.
        running: &'a Config,
        /// The new version, which is not saved yet.
        site: &'a SiteFile,
    },
}

/// Identifies a text. Two sites can refer to one `users` file, and run different versions of it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// The configuration file that refers to `path`, or that is `path`. `None` if a flag refers to it.
    owner: Option<PathBuf>,
    path: PathBuf,
}

impl Key {
    fn of_configuration_file(path: &Path) -> Self {
        Self { owner: Some(path.to_owned()), path: path.to_owned() }
    }

    /// Whether this identifies the file of a site, and not the main file or a file that another one refers to.
    fn is_of_site(&self, files: &Files) -> bool {
        self.owner.as_ref() == Some(&self.path) && self.owner != files.main
    }
}

/// The texts of the main file, the sites and their `users` files, as they were read.
#[derive(Clone, PartialEq, Eq)]
pub struct Texts {
    files: Files,
    contents: BTreeMap<Key, Arc<str>>,
}

/// Shows only the paths, because the texts can contain secrets.
impl fmt::Debug for Texts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.all().map(|(path, _)| path)).finish()
    }
}

impl Texts {
    /// Returns the path and the text of each file.
    pub fn all(&self) -> impl Iterator<Item = (&Path, &str)> {
        self.contents.iter().map(|(key, text)| (key.path.as_path(), &**text))
    }

    /// Returns the text of a site, or of the main file for `None`. The result is `None` if there is no such file.
    #[must_use]
    pub fn of(&self, site: Option<&SiteName>) -> Option<&str> {
        let key = Key::of_configuration_file(&self.files.path_of(site)?);
        self.contents.get(&key).map(|text| &**text)
    }

    /// Returns the name and the text of each site.
    pub(super) fn sites(&self) -> impl Iterator<Item = (SiteName, &str)> {
        let sites = self.contents.iter().filter(|(key, _)| key.is_of_site(&self.files));
        sites.filter_map(|(key, text)| Some((site::name_of(&key.path).ok()?, &**text)))
    }

    /// Returns the path of a site's file, or of the main file for `None`.
    pub(super) fn path_of(&self, site: Option<&SiteName>) -> Option<PathBuf> {
        self.files.path_of(site)
    }

    /// Returns the directory of the main file.
    pub(super) fn directory(&self) -> &Path {
        &self.files.directory
    }

    /// Replaces the text of a site, or of the main file for `None`. The files that it refers to keep their texts.
    pub fn replace(&mut self, site: Option<&SiteName>, text: &str) {
        if let Some(path) = self.files.path_of(site) {
            self.contents.insert(Key::of_configuration_file(&path), text.into());
        }
    }
}

/// Reads the files of one configuration, and records their texts.
#[derive(Default)]
pub(super) struct TextReader {
    pub(super) files: Files,
    /// The paths of the sites' files. `None` means all files that `sites.d` has now.
    pub(super) site_paths: Option<Vec<PathBuf>>,
    /// The texts that are used in place of the files on disk.
    kept: BTreeMap<Key, Arc<str>>,
    /// The text that is used in place of any other file on disk.
    placeholder: Option<&'static str>,
    read: RefCell<BTreeMap<Key, Arc<str>>>,
}

impl TextReader {
    /// Returns a reader that reads everything from disk.
    pub(super) fn from_disk(files: Files) -> Self {
        Self { files, ..Self::default() }
    }

    /// Returns a reader that opens no file, and returns `text` for each.
    pub(super) fn of_placeholder(text: &'static str) -> Self {
        Self { placeholder: Some(text), ..Self::default() }
    }

    /// Returns a reader that finds neither a main file nor a site in `directory`.
    pub(super) fn without_files(directory: &Path) -> Self {
        let files = Files { main: None, directory: directory.to_owned() };
        Self { files, site_paths: Some(Vec::new()), ..Self::default() }
    }

    /// Returns a reader that reads only the file of `site` from disk, or the main file for `None`, and the files that
    /// it refers to. All others come from `texts`.
    pub(super) fn of_one_file(texts: &Texts, site: Option<&SiteName>) -> Self {
        let files = texts.files.clone();
        let changed = files.path_of(site);

        let mut kept = texts.contents.clone();
        kept.retain(|key, _| key.owner != changed);

        let is_site = |key: &&Key| key.is_of_site(&files);
        let mut site_paths: Vec<PathBuf> = kept.keys().filter(is_site).map(|key| key.path.clone()).collect();
        if site.is_some() {
            site_paths.extend(changed.filter(|path| source::may_exist(path)));
        }

        Self { files, site_paths: Some(site_paths), kept, ..Self::default() }
    }

    /// Returns the text of `path`, and calls `from_disk` unless a text is kept for it. `owner` is the configuration
    /// file that refers to `path`, or that is `path`.
    pub(super) fn read(
        &self,
        owner: Option<&Path>,
        path: &Path,
        from_disk: fn(&Path) -> Result<String, String>,
    ) -> Result<Arc<str>, String> {
        let key = Key { owner: owner.map(Path::to_owned), path: path.to_owned() };
        let text = match self.kept.get(&key) {
            Some(text) => Arc::clone(text),
            None if let Some(text) = self.placeholder => text.into(),
            None => from_disk(path)?.into(),
        };

        self.read.borrow_mut().insert(key, Arc::clone(&text));
        Ok(text)
    }

    /// Returns the texts that [`TextReader::read`] has returned.
    pub(super) fn texts(&self) -> Texts {
        Texts { files: self.files.clone(), contents: self.read.borrow().clone() }
    }
}
