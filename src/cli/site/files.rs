//! Writes the candidate of a site, its new version that is not saved yet, into `/run`, and saves the site in
//! `/etc/scrimp`.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use scrimp_config::{CANDIDATES, DEPLOY_LOCK, ETC, SITES_D, SiteFile, VariableFiles};
use scrimp_model::name::SiteName;
use scrimp_report::log;
use scrimp_sys::state_file::write_atomic;
use scrimp_sys::{text, users};

use crate::setup::create_directory;

/// How long a command waits for the lock. Another deploy holds it during its migration, and while its workers finish.
const LOCK_TIMEOUT: Duration = Duration::from_mins(30);

/// Interval between two attempts to take the lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The files of one site, and the exclusive lock for changing the sites of this machine. Dropping this deletes the
/// site's new version (the candidate) from `/run`.
pub(super) struct SiteFiles {
    name: SiteName,
    /// The directory `sites.d`, which contains the saved sites.
    directory: PathBuf,
    /// The file with the site's new, unsaved version, locked while the deploy runs. When it is closed, the backend
    /// reverts to the saved version.
    candidate: Option<File>,
    /// The locked file [`DEPLOY_LOCK`].
    pub(super) lock: File,
}

impl SiteFiles {
    /// Waits for the lock, and cleans up after a command that was killed.
    pub(super) fn lock(name: &SiteName) -> anyhow::Result<Self> {
        let directory = Path::new(ETC).join(SITES_D);
        let path = Path::new(CANDIDATES).join(DEPLOY_LOCK);
        create_directory(Path::new(CANDIDATES))?;
        let failed = || format!("cannot lock {}", path.display());
        let lock = OpenOptions::new().append(true).create(true).mode(0o600).open(&path).with_context(failed)?;

        match wait_for_lock(&lock, LOCK_TIMEOUT) {
            Err(TryLockError::WouldBlock) => bail!(
                "another deploy is still in progress here after {}: `pgrep -a scrimp` shows it. Stop it, or try again later",
                humantime::format_duration(LOCK_TIMEOUT)
            ),
            locked => locked.with_context(failed)?,
        }

        create_directory(&directory)?;
        let files = Self { name: name.clone(), directory, candidate: None, lock };
        files.clean_up().with_context(|| format!("cannot change {}", files.directory.display()))?;
        Ok(files)
    }

    /// Returns the saved site, or `None` if there is none that can be read.
    pub(super) fn installed(&self) -> Option<SiteFile> {
        SiteFile::read(&self.name, SiteFile::installed_path(&self.name)).ok()
    }

    /// Returns whether the site has a saved file, even an empty or unreadable one.
    pub(super) fn exists(&self) -> bool {
        SiteFile::installed_path(&self.name).symlink_metadata().is_ok()
    }

    /// Returns the text of the saved site. It is empty if there is none.
    pub(super) fn installed_text(&self) -> String {
        self.installed().map_or_default(|site| site.text)
    }

    /// Returns the site's saved variables, or `None` if there are none that can be read.
    pub(super) fn variables(&self) -> Option<String> {
        text::read_verbatim(File::open(self.variable_files(None).installed).ok()?, u64::MAX).ok()
    }

    fn variable_files(&self, site: Option<&SiteFile>) -> VariableFiles {
        VariableFiles::new(&self.directory, &self.name, site.and_then(SiteFile::variables_id).as_deref())
    }

    /// Writes the site's new version (the candidate) and its environment variables to files from which the backend can
    /// try it out. Locks the candidate's file.
    pub(super) fn write_candidate(&mut self, site: &SiteFile, variables: Option<&str>) -> anyhow::Result<()> {
        let path = SiteFile::candidate_path(&self.name);
        let write = || -> io::Result<File> {
            if let Some(variables) = variables {
                write_atomic(&self.variable_files(Some(site)).candidate, variables.as_bytes(), 0o600)?;
            }

            // Keep the file private until it is locked, because any user who can read it could take the lock first.
            write_atomic(&path, site.text.as_bytes(), 0o600)?;
            let file = File::open(&path)?;
            file.lock()?;
            users::share_with_group(&path, 0o640);
            Ok(file)
        };

        self.candidate = Some(write().with_context(|| format!("cannot write {}", path.display()))?);
        Ok(())
    }

    /// Unlocks the file with the site's new, unsaved version. This signals the backend to abort the current step of the
    /// deploy.
    pub(super) fn release_candidate(&mut self) {
        self.candidate = None;
    }

    /// Saves the site with its environment variables, or deletes both if the site is empty. The change is atomic, even
    /// across a power failure: a single rename or removal of the site's file commits it.
    pub(super) fn save(&self, site: &SiteFile, variables: Option<&str>) -> anyhow::Result<()> {
        let path = SiteFile::installed_path(&self.name);
        let files = self.variable_files(Some(site));

        let save = || {
            if site.text.is_empty() {
                unless_missing(fs::remove_file(&path))?;
                File::open(&self.directory)?.sync_all()?;
                return unless_missing(fs::remove_file(&files.installed));
            }

            if let Some(variables) = variables {
                write_atomic(&files.staged, variables.as_bytes(), 0o600)?;
            }
            if self.installed_text() != site.text {
                write_atomic(&path, site.text.as_bytes(), 0o644)?;
            }

            // Ignore a failed cleanup: the site is already saved.
            let _ = self.clean_up();
            Ok(())
        };

        save().with_context(|| format!("cannot change {}", path.display()))
    }

    /// Cleans up after a deploy. Renames the saved site's staged file of environment variables to its final name, if
    /// that is still pending. Deletes the site's other temporary files, and the unsaved versions (candidates) of all
    /// sites.
    fn clean_up(&self) -> io::Result<()> {
        for entry in fs::read_dir(CANDIDATES)?.flatten().filter(|entry| entry.file_name() != DEPLOY_LOCK) {
            fs::remove_file(entry.path())?;
        }

        let VariableFiles { staged, installed, .. } = self.variable_files(self.installed().as_ref());
        unless_missing(fs::rename(staged, installed))?;

        let is_own =
            |file: &str| file.starts_with('.') && file.trim_start_matches('.').starts_with(&format!("{}.", self.name));
        for path in fs::read_dir(&self.directory)?.flatten().map(|entry| entry.path()) {
            let is_temporary = path.extension().is_some_and(|extension| extension == "env" || extension == "tmp");
            if is_temporary && is_own(&path.file_name().unwrap_or_default().to_string_lossy()) {
                fs::remove_file(path)?;
            }
        }

        Ok(())
    }
}

impl Drop for SiteFiles {
    fn drop(&mut self) {
        let _ = self.clean_up();
    }
}

/// Locks `file` as soon as no other process has it locked. Fails with `WouldBlock` after `timeout`.
fn wait_for_lock(file: &File, timeout: Duration) -> Result<(), TryLockError> {
    let deadline = Instant::now() + timeout;
    let is_taken = |outcome: &Result<(), TryLockError>| matches!(outcome, Err(TryLockError::WouldBlock));

    let mut outcome = file.try_lock();
    if is_taken(&outcome) {
        let limit = humantime::format_duration(timeout);
        log::print_error(format_args!("waiting up to {limit} for another deploy on this machine to finish"));
    }

    while is_taken(&outcome) && Instant::now() < deadline {
        std::thread::sleep(LOCK_POLL_INTERVAL);
        outcome = file.try_lock();
    }
    outcome
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_for_another_deploy_times_out() {
        let [first, second] = [(); 2].map(|()| File::open("/proc/self/environ").unwrap());
        wait_for_lock(&first, LOCK_POLL_INTERVAL).unwrap();
        assert!(matches!(wait_for_lock(&second, LOCK_POLL_INTERVAL), Err(TryLockError::WouldBlock)));
    }
}
