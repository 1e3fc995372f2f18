//! The unpacked releases of a site, in `/srv/SITE/releases`. Each call blocks.
//!
//! A release's directory is named like `7-1a2b3c4-9f8e7d6c`: its number, its commit, and the end of its id. The status
//! shows that name. Each release has its own, even if only its variables are new.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use scrimp_config::SiteFile;
use scrimp_model::Failure;
use scrimp_model::name::SiteName;
use scrimp_release::rollout::{Id, Release};
use scrimp_sys::permissions::{Untrusted, changeable_part};
use scrimp_sys::{paths, state_file};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::disk_failure;
use crate::unpack::{self, UnpackError};

/// The file that marks a release as unpacked and prepared. It has the release's id and parcels.
const COMPLETE: &str = ".complete";

/// The script that root runs in each new release.
pub(crate) const PREPARE: &str = "prepare";

/// The number of hexadecimal digits that a name has of the commit.
const COMMIT_DIGITS: usize = 7;

/// Maximum number of bytes that are read of [`COMPLETE`], and of the first line of [`PREPARE`].
const LINE_BYTES_MAX: u64 = 4096;

/// The directory of one release.
#[derive(Debug, Clone)]
pub(crate) struct Directory {
    pub(crate) path: PathBuf,
    site: SiteName,
    /// The text of [`COMPLETE`]. No archive can have it, because it has the digest of that archive.
    pub(crate) mark: String,
}

/// Returns the directory with the releases of a site.
pub(crate) fn of_site(site: &SiteName) -> PathBuf {
    Path::new("/srv").join(site.as_str()).join("releases")
}

impl Directory {
    /// Returns the directory of `release` in `releases`. `commit` must come from the signed header.
    pub(crate) fn new(releases: &Path, site: &SiteName, release: &Release, commit: &str) -> Self {
        let name = format!("{}-{commit:.COMMIT_DIGITS$}-{}", release.number, short(release.id));
        let mark = release.parcels().fold(format!("{}\n", release.id), |mark, parcel| format!("{mark}{parcel}\n"));
        Self { path: releases.join(name), site: site.clone(), mark }
    }

    /// Returns whether the release is unpacked and prepared. Fails if another user could change it.
    pub(crate) fn is_complete(&self) -> Result<bool, Failure> {
        check_protected(&self.path)?;
        Ok(paths::read(&self.path.join(COMPLETE), LINE_BYTES_MAX).is_ok_and(|mark| mark == self.mark.as_bytes()))
    }

    /// Replaces the content by that of a tar.gz. Returns whether it has a [`PREPARE`] to run.
    pub(crate) fn unpack(&self, archive: impl Read, cancelled: &CancellationToken) -> Result<bool, Failure> {
        // A balancer chooses the name, and must not make this machine delete the files that are in use.
        if is_in_use(&self.site, &self.path) {
            let text = format!("the site runs in {}, but that is not this release", self.path.display());
            return Err(Failure::new(text, "deploy again"));
        }

        let failed = |error: io::Error| disk_failure(&error, "unpack the release into", &self.path);
        self.remove()?;
        DirBuilder::new().recursive(true).mode(0o755).create(&self.path).map_err(failed)?;
        check_protected(&self.path)?;

        let room = unpack::room(&self.path).map_err(failed)?;
        unpack::unpack(archive, &self.path, room, cancelled).map_err(|error| match error {
            UnpackError::Io(error) => failed(error),
            other => Failure::new(other.to_string(), "correct the files of the release, and deploy again"),
        })?;
        self.has_prepare()
    }

    fn has_prepare(&self) -> Result<bool, Failure> {
        let path = self.path.join(PREPARE);
        if !path.exists() {
            return Ok(false);
        }
        check_protected(&path)?;

        let mut line = Vec::new();
        let read = |file: File| BufReader::new(file.take(LINE_BYTES_MAX)).read_until(b'\n', &mut line);
        File::open(&path).and_then(read).map_err(|error| disk_failure(&error, "read", &path))?;
        if line.contains(&b'\r') {
            return Err(Failure::new("prepare has Windows line endings (CRLF)", "commit it with LF line endings"));
        }
        Ok(true)
    }

    /// Waits until all files are on the disk, and only then marks the release as complete.
    pub(crate) fn complete(&self) -> Result<(), Failure> {
        let complete = || {
            rustix::fs::syncfs(File::open(&self.path)?)?;
            state_file::write_atomic(&self.path.join(COMPLETE), self.mark.as_bytes(), 0o600)
        };
        complete().map_err(|error| disk_failure(&error, "write", &self.path))
    }

    /// Deletes the directory, unless the site runs in it.
    pub(crate) fn remove(&self) -> Result<(), Failure> {
        if is_in_use(&self.site, &self.path) { Ok(()) } else { remove(&self.path) }
    }
}

/// Deletes the releases that are neither `kept` nor in use. Entries with other names are not the applier's, and stay.
pub(crate) fn prune(releases: &Path, site: &SiteName, kept: &BTreeSet<Id>) {
    let is_kept = |id: &str| kept.iter().any(|kept| short(*kept) == id);
    for entry in fs::read_dir(releases).into_iter().flatten().flatten() {
        let is_old = entry.file_name().to_str().and_then(id_in_name).is_some_and(|id| !is_kept(id));
        if is_old
            && !is_in_use(site, &entry.path())
            && let Err(failure) = remove(&entry.path())
        {
            warn!("{site}: an old release stays: {failure}");
        }
    }
}

fn short(id: Id) -> String {
    format!("{:08x}", id.0 & 0xffff_ffff)
}

/// Returns the end of the id in the name of a release's directory, or `None` for any other name.
fn id_in_name(name: &str) -> Option<&str> {
    let (number, rest) = name.split_once('-')?;
    let (commit, id) = rest.split_once('-')?;
    let is_hex = |text: &str, length| text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    (number.parse::<u64>().is_ok() && is_hex(commit, COMMIT_DIGITS) && is_hex(id, 8)).then_some(id)
}

fn is_in_use(site: &SiteName, directory: &Path) -> bool {
    let running = SiteFile::read(site, SiteFile::installed_path(site)).ok().and_then(|file| file.release_directory());
    running.is_some() && running == directory.canonicalize().ok()
}

fn remove(directory: &Path) -> Result<(), Failure> {
    check_protected(directory)?;
    if !directory.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Ok(());
    }

    // Remove the mark first, so that a half-deleted release does not count as complete. What remains of it is closed.
    let remove = || {
        fs::set_permissions(directory, Permissions::from_mode(0o700))?;
        if fs::remove_file(directory.join(COMPLETE)).is_ok() {
            File::open(directory)?.sync_all()?;
        }
        fs::remove_dir_all(directory)
    };
    remove().map_err(|error| disk_failure(&error, "delete", directory))
}

/// Fails if another user can change `path`, which need not exist, or new files below it. That user could replace
/// [`PREPARE`], and become root.
fn check_protected(path: &Path) -> Result<(), Failure> {
    match changeable_part(path, Untrusted::OthersInNewFiles) {
        Ok(None) => Ok(()),
        Ok(Some(part)) => Err(Failure::new(
            format!("another user than root can change {}, and so could become root during a deploy", part.display()),
            "move it away, and let the deploy create a new one. Do not just change the owner or the permissions: that \
             user may have planted files there",
        )),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(disk_failure(&error, "read", path)),
    }
}

#[cfg(test)]
mod tests {
    use scrimp_release::digest::Digest;

    use super::*;

    fn directory(releases: &Path, variables: &[u8]) -> Directory {
        let code = serde_json::json!({"digest": Digest::of(b""), "machines": "*", "migrates": false, "commit": "../x"});
        let release = serde_json::json!({
            "id": 0x1111_2222_0000_00ab_u64, "number": 7, "code": code, "variables": Digest::of(variables),
            "time": 0, "deployer": "",
        });
        Directory::new(releases, &"shop".parse().unwrap(), &serde_json::from_value(release).unwrap(), "0123456789ab")
    }

    #[test]
    fn only_names_of_the_applier_are_pruned() {
        assert_eq!(directory(Path::new("/releases"), b"").path, Path::new("/releases/7-0123456-000000ab"));
        assert_eq!(id_in_name("7-0123456-000000ab"), Some("000000ab"));

        for name in ["0123456789ab", "20270110-120000", "2027-01-10", "v7-0123456-000000ab", "7-0123456-000000ab.old"] {
            assert_eq!(id_in_name(name), None, "{name}");
        }
    }

    #[test]
    fn mark_differs_with_the_parcels_of_a_release() {
        let [one, other] = [b"A=1", b"A=2"].map(|variables| directory(Path::new("/releases"), variables));
        assert_eq!(one.path, other.path);
        assert_ne!(one.mark, other.mark);
    }

    #[test]
    fn directory_that_others_can_change_is_neither_filled_nor_deleted() {
        let shared = tempfile::tempdir().unwrap();
        fs::set_permissions(shared.path(), Permissions::from_mode(0o777)).unwrap();
        let release = directory(shared.path(), b"");
        fs::create_dir(&release.path).unwrap();

        let refusal = release.unpack(&b""[..], &CancellationToken::new()).unwrap_err();
        assert!(refusal.description().starts_with("another user than root can change"), "{refusal}");
        prune(shared.path(), &release.site, &BTreeSet::new());
        assert!(release.is_complete().is_err() && release.path.exists());
    }
}
