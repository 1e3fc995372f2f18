//! Follows the lists of deployers, from the one that root has given to this machine.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use scrimp_model::Failure;
use scrimp_release::signed::{Chain, ChainError, StoredChain};
use scrimp_sys::watch::Watched as _;
use scrimp_trust::Trust;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::state::{Document, State};

/// The deployers whom this machine trusts now.
#[derive(Debug)]
pub(crate) struct Deployers {
    trust: watch::Sender<Trust>,
    /// Root's file, and its stamp when it was read.
    file: (PathBuf, Option<Stamp>),
    saved: Document,
    is_unsaved: AtomicBool,
}

/// Tells a file from its replacement, and from its state before a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp(u64, u64, i64, i64);

impl Stamp {
    pub(crate) fn of(path: &Path) -> Option<Self> {
        fs::metadata(path).ok().map(|file| Self(file.dev(), file.ino(), file.ctime(), file.ctime_nsec()))
    }
}

impl Deployers {
    /// Reads root's file, and the later lists in the state directory. Returns `None` if root's file does not exist.
    pub(crate) fn read(path: &Path, state: &State) -> Result<Option<Self>, Failure> {
        let file = (path.to_owned(), Stamp::of(path));
        let Some(mut trust) = Trust::read(path)? else { return Ok(None) };

        let saved = state.deployers();
        if let Some(Err(error)) = saved.read().map(|later| trust.update(&later)) {
            warn!("the saved lists of deployers do not continue {}, and are ignored: {error}", path.display());
        }
        Ok(Some(Self { trust: watch::Sender::new(trust), file, saved, is_unsaved: AtomicBool::new(false) }))
    }

    /// Returns whether root has changed or deleted its file since it was read.
    pub(crate) fn is_outdated(&self) -> bool {
        Stamp::of(&self.file.0) != self.file.1
    }

    pub(crate) fn chain(&self) -> Result<Chain, Failure> {
        self.trust.get().chain().cloned().ok_or_else(|| {
            let fix = "compare /etc/scrimp/deployers on this machine with that of a balancer";
            Failure::new("no balancer has sent a list of deployers that this machine trusts", fix)
        })
    }

    /// Takes a balancer's lists. Returns this machine's if the balancer lacks one of them.
    pub(crate) fn update(&self, theirs: &StoredChain) -> Result<Option<StoredChain>, ChainError> {
        let mut trust = self.trust.get();
        if !trust.update(theirs)? {
            return Ok(trust.chain().map(Chain::stored).filter(|ours| ours != theirs));
        }

        info!("this machine now follows list {} of deployers", trust.chain().map_or(0, Chain::number));
        self.trust.send_replace(trust);
        self.is_unsaved.store(true, Ordering::Relaxed);
        if let Err(failure) = self.save() {
            warn!("{failure}");
        }
        Ok(None)
    }

    /// Writes the lists unless they are on the disk. Otherwise a removed deployer could return after a reboot.
    pub(crate) fn save(&self) -> Result<(), Failure> {
        if self.is_unsaved.load(Ordering::Relaxed) {
            self.saved.write(&self.chain()?.stored())?;
            self.is_unsaved.store(false, Ordering::Relaxed);
        }
        Ok(())
    }
}
