//! Checks whether an untrusted user can change a file or its path.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, Mode, access};
use rustix::io::Errno;
use rustix::process::geteuid;

/// Maximum number of path components to visit, which stops a loop of links. A path of `PATH_MAX` bytes has no more.
const PARTS_MAX: usize = 2048;

/// The users that must not be able to change a path.
#[derive(Debug, Clone, Copy)]
pub enum Untrusted {
    /// The user of this thread, with its groups, must not be able to replace the checked file or write to it.
    ThisUser,
    /// No user but root may be able to put another file at the checked path. Any symbolic or hard link counts as
    /// unsafe, because another user may have created it.
    AllButRoot,
    /// No user but root and the members of root's group may be able to replace the checked file or write to it. Links
    /// that root owns count as safe.
    Others,
}

/// Returns whether a file or directory is writable by all users, or by a group other than root's. Root's group is
/// exempt because `git archive` makes files group-writable.
#[must_use]
pub fn is_writable_by_others(metadata: &Metadata) -> bool {
    let is_world_writable = metadata.mode() & 0o002 != 0;
    let is_group_writable = metadata.mode() & 0o020 != 0;
    is_world_writable || (is_group_writable && metadata.gid() != 0)
}

impl Untrusted {
    fn can_change(self, part: &Path, metadata: &Metadata) -> bool {
        // Write permission on a sticky directory such as /tmp is harmless: only the owner of an entry can replace it.
        let is_sticky = metadata.is_dir() && Mode::from_raw_mode(metadata.mode()).contains(Mode::SVTX);

        match self {
            Self::ThisUser => {
                let is_writable = !is_sticky && !metadata.is_symlink() && access(part, Access::WRITE_OK).is_ok();
                metadata.uid() == geteuid().as_raw() || is_writable
            }
            Self::Others => {
                let is_writable = !is_sticky && !metadata.is_symlink() && is_writable_by_others(metadata);
                metadata.uid() != 0 || is_writable
            }
            Self::AllButRoot => {
                let is_shared = !is_sticky && metadata.is_dir() && metadata.mode() & 0o022 != 0;
                let is_link = metadata.is_symlink() || (metadata.is_file() && metadata.nlink() > 1);
                metadata.uid() != 0 || is_shared || is_link
            }
        }
    }
}

/// Returns the first directory, link or file on a path that `untrusted` can change, or `None` if the path is safe. It
/// starts at `/` and follows links as the kernel does. Each part is reached only through safe parts, so it cannot be
/// replaced after its check.
///
/// # Errors
/// If a part does not exist or is inaccessible to this thread, or the links form a loop.
pub fn changeable_part(path: &Path, untrusted: Untrusted) -> io::Result<Option<PathBuf>> {
    let mut part = PathBuf::new();
    let mut rest = std::path::absolute(path)?;

    for _ in 0..PARTS_MAX {
        let mut names = rest.components();
        let Some(name) = names.next() else { return Ok(None) };
        part.push(name);
        rest = names.as_path().to_owned();

        let metadata = part.symlink_metadata()?;
        if untrusted.can_change(&part, &metadata) {
            return Ok(Some(part));
        }

        if metadata.is_symlink() {
            rest = part.read_link()?.join(rest);
            part.pop();
        }
    }
    Err(Errno::LOOP.into())
}
