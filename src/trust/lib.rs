//! The file `/etc/scrimp/deployers`, which says whose releases this machine runs.
//!
//! Only `scrimp init` and `scrimp join` write it. It belongs to root, and all users can read it. A service that learns
//! of later lists passes them to [`Trust::update`], and keeps them in its own state directory.
//!
//! The file is JSON: `{"version": 1, "anchor": DIGEST, "chain": CHAIN}`. The chain is `null` if no balancer could send
//! it when the machine joined.

use std::io::ErrorKind;
use std::path::Path;

use scrimp_model::Failure;
use scrimp_release::digest::Digest;
use scrimp_release::signed::{Chain, ChainError, StoredChain};
use scrimp_sys::permissions::{Untrusted, changeable_part};
use scrimp_sys::{paths, state_file};
use serde::{Deserialize, Serialize};

/// The path of the file.
pub const FILE: &str = "/etc/scrimp/deployers";

/// The version of [`Content`].
const VERSION: u32 = 1;

/// The fix for a file that cannot be used.
const WRITE_AGAIN: &str = "move that file away, and run `scrimp join --deployers FILE` with the public SSH keys";

/// The list of deployers that a machine trusts, and the chain that it has verified from that list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trust {
    anchor: Digest,
    chain: Option<Chain>,
}

#[derive(Serialize, Deserialize)]
struct Content {
    version: u32,
    anchor: Digest,
    chain: Option<StoredChain>,
}

impl Trust {
    /// Trusts the newest list of `chain`.
    #[must_use]
    pub fn of(chain: Chain) -> Self {
        Self { anchor: chain.anchor(), chain: Some(chain) }
    }

    /// Trusts the list with the digest `anchor`, whose keys are not known yet.
    #[must_use]
    pub fn of_anchor(anchor: Digest) -> Self {
        Self { anchor, chain: None }
    }

    /// Returns the digest of the newest list that is trusted.
    #[must_use]
    pub fn anchor(&self) -> Digest {
        self.chain.as_ref().map_or(self.anchor, Chain::anchor)
    }

    /// Returns the verified lists, or `None` if only the anchor is known.
    #[must_use]
    pub fn chain(&self) -> Option<&Chain> {
        self.chain.as_ref()
    }

    /// Takes the newer lists of `other`, and returns whether it had any.
    ///
    /// # Errors
    /// If `other` is not valid, or branches off from the trusted lists. Nothing changes then.
    pub fn update(&mut self, other: &StoredChain) -> Result<bool, ChainError> {
        if let Some(chain) = &mut self.chain {
            return chain.update(other);
        }

        self.chain = Some(other.verify(self.anchor)?);
        Ok(true)
    }

    /// Reads and verifies the file at `path`, which is usually [`FILE`]. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// If the file is unreadable or damaged. For root, also if another user can change it.
    pub fn read(path: &Path) -> Result<Option<Self>, Failure> {
        let unusable = |cause: String| Failure::from(cause).context(format!("cannot use {}", path.display()));
        let bytes = match paths::read(path, state_file::BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(unusable(error.to_string()).with_fix("give it the owner root and the mode 644")),
        };

        if rustix::process::geteuid().is_root()
            && let Some(part) = changeable_part(path, Untrusted::Others).map_err(|error| unusable(error.to_string()))?
        {
            let part = part.display();
            let fix = format!("run `chown root {part}` and `chmod go-w {part}`");
            return Err(unusable(format!("other users than root can change {part}")).with_fix(fix));
        }

        Self::parse(&bytes).map(Some).map_err(|failure| failure.context(format!("cannot use {}", path.display())))
    }

    fn parse(bytes: &[u8]) -> Result<Self, Failure> {
        // The parser's error could quote a private key that was copied here by mistake.
        let content: Content = serde_json::from_slice(bytes)
            .map_err(|_| Failure::new("it is damaged, or scrimp has not written it", WRITE_AGAIN))?;
        if content.version != VERSION {
            return Err(Failure::new(format!("it has the unknown format {}", content.version), "upgrade scrimp"));
        }

        let chain = content.chain.map(|chain| chain.verify(content.anchor)).transpose();
        Ok(Self { anchor: content.anchor, chain: chain.map_err(|error| Failure::new(error.to_string(), WRITE_AGAIN))? })
    }

    /// Replaces the file at `path` atomically, and waits for the disk.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, path: &Path) -> Result<(), Failure> {
        let content = Content { version: VERSION, anchor: self.anchor, chain: self.chain.as_ref().map(Chain::stored) };
        let text = serde_json::to_string_pretty(&content).map_err(std::io::Error::other);
        text.and_then(|text| state_file::write_atomic(path, format!("{text}\n").as_bytes(), 0o644))
            .map_err(|error| Failure::of(&error).context(format!("cannot write {}", path.display())))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use scrimp_release::signed::Deployers;

    use super::*;

    const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB ada";

    fn chain(nonce: u8) -> Chain {
        Chain::found(Deployers::parse(KEY).unwrap(), [nonce; 32], SystemTime::UNIX_EPOCH)
    }

    #[test]
    fn anchor_accepts_only_its_own_chain() {
        let mut trust = Trust::of_anchor(chain(1).anchor());
        assert!(trust.update(&chain(2).stored()).is_err() && trust.chain().is_none());
        assert_eq!(trust.update(&chain(1).stored()), Ok(true));
        assert_eq!(trust, Trust::of(chain(1)));
    }

    #[test]
    fn file_is_read_back_unless_it_was_changed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("deployers");
        assert_eq!(Trust::read(&path), Ok(None));

        for trust in [Trust::of_anchor(chain(1).anchor()), Trust::of(chain(1))] {
            trust.write(&path).unwrap();
            assert_eq!(Trust::read(&path), Ok(Some(trust)));
        }

        for text in [fs::read_to_string(&path).unwrap().replace(" ada", " eve"), KEY.to_owned()] {
            fs::write(&path, text).unwrap();
            assert_eq!(Trust::read(&path).unwrap_err().fix(), Some(WRITE_AGAIN));
        }
    }
}
