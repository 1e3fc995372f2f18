//! Reads a release. It must be writable only by root, because it determines which command runs as which user.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use scrimp_config::SiteFile;
use scrimp_model::name::SiteName;
use scrimp_sys::permissions::{Untrusted, changeable_part, is_writable_by_others};

/// The end of each refusal. `chown` would turn the files and links that the other user has planted into root's own.
const NO_CHOWN: &str = "Do not just change the owner or the permissions: that user may have planted files there";

/// Returns the release's directory without links, and the site file at the relative path `file`.
pub(super) fn read(name: &SiteName, directory: &Path, file: &str) -> anyhow::Result<(String, SiteFile)> {
    check_protected(&directory.join(file))?;
    let directory = directory.canonicalize()?;
    let shown = directory.to_str().with_context(|| format!("{} is not UTF-8: rename it", directory.display()))?;
    check_content(&directory)?;

    let site = SiteFile::read(name, directory.join(file)).map_err(anyhow::Error::msg)?;
    // Reject a file without settings: it is probably the result of a failed copy.
    let has_settings =
        site.text.lines().any(|line| line.chars().find(char::is_ascii_graphic).is_some_and(|first| first != '#'));
    ensure!(has_settings, "{} is empty: to remove the site, run `scrimp delete {name}`", site.path.display());

    Ok((shown.to_owned(), site))
}

/// Checks that root can safely create, fill or delete the directory of a release, which need not exist. Fails if
/// another user can change the directory, its content or a directory above it, or could change new files there.
pub(super) fn check_directory(directory: &Path) -> anyhow::Result<()> {
    // A path that does not exist is only checked up to its first missing part. A later `..` could lead anywhere.
    let goes_up = directory.components().any(|component| component == Component::ParentDir);

    let part = match changeable_part(directory, Untrusted::OthersInNewFiles) {
        Ok(None) => find_writable(directory),
        Err(error) if error.kind() == ErrorKind::NotFound && !goes_up => return Ok(()),
        found => found,
    };
    let Some(part) = part.with_context(|| format!("cannot read {}", directory.display()))? else { return Ok(()) };

    bail!(
        "another user than root can change {}, and so could become root during a deploy: move it away, and let the \
         deploy create a new one. {NO_CHOWN}",
        part.display()
    )
}

/// Writes a release to the disk. Otherwise a power failure could leave the saved site without its code.
pub(super) fn flush(directory: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(directory)?)?)
}

/// Fails if a user other than root can change `file` or any part of its path.
pub(super) fn check_protected(file: &Path) -> anyhow::Result<()> {
    let part = changeable_part(file, Untrusted::Others).with_context(|| format!("cannot read {}", file.display()))?;
    let Some(part) = part.as_deref().map(Path::display) else { return Ok(()) };
    bail!("another user than root can change {part}: put a new copy where only root can write. {NO_CHOWN}")
}

/// Fails if a user other than root can change a file or directory of the release.
fn check_content(release: &Path) -> anyhow::Result<()> {
    let shown = release.display();
    let part = find_writable(release).with_context(|| format!("cannot read all of {shown}"))?;
    let Some(part) = part.as_deref().map(Path::display) else { return Ok(()) };
    bail!(
        "another user than root can change {part}: copy the release again as root, without its owners, as `tar -xo` does. \
         Keep uploads outside of it, behind a link. {NO_CHOWN}"
    )
}

/// Returns a file or directory of the release that another user can write to. Follows no links.
fn find_writable(release: &Path) -> io::Result<Option<PathBuf>> {
    let mut writable = None;
    walk(release, |path, metadata| {
        let is_writable = !metadata.is_symlink() && (metadata.uid() != 0 || is_writable_by_others(path, metadata)?);
        if is_writable {
            writable.get_or_insert_with(|| path.to_owned());
        }
        Ok(writable.is_none())
    })?;

    Ok(writable)
}

/// Calls `visit` for the directory `top` and for all that is below it. Follows no links below `top`. For a directory,
/// `visit` returns whether to enter it.
pub(super) fn walk(top: &Path, mut visit: impl FnMut(&Path, &Metadata) -> io::Result<bool>) -> io::Result<()> {
    let mut pending = vec![(top.to_owned(), top.metadata()?)];
    while let Some((path, metadata)) = pending.pop() {
        if visit(&path, &metadata)? && metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                pending.push((entry.path(), entry.metadata()?));
            }
        }
    }

    Ok(())
}
