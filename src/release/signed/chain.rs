//! The numbered lists of deployers, each signed by a deployer of the one before. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::deployers::{Deployer, Deployers, InvalidDeployers};
use super::header::InvalidHeader;
use super::parcel::{PARCEL_FORMAT, TEXT_BYTES_MAX};
use super::signature::{Signature, fingerprint};
use super::verifier::{Refusal, Verifier, check_cluster, open, read_time};
use crate::digest::Digest;

/// Maximum number of parcels that a list keeps. A site has at most three. The script has this limit too.
pub const KEEPS_MAX: usize = 2000;

/// Maximum size of the parcels of all lists. Their JSON, with escapes and signatures, is larger.
pub const CHAIN_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum number of lists.
const LISTS_MAX: usize = 1000;

/// The value of the key `kind`.
const KIND: &str = "deployers";

/// The version of [`StoredChain`].
const VERSION: u32 = 1;

/// All lists of a cluster's deployers, verified from the first to the newest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    earlier: Vec<List>,
    newest: List,
}

/// A [`Chain`] in a file or a message. Nothing in it is verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredChain {
    version: u32,
    /// The parcel of the first list.
    first: String,
    later: Vec<StoredList>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredList {
    parcel: String,
    signature: Signature,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct List {
    digest: Digest,
    deployers: Deployers,
    keeps: BTreeSet<Digest>,
    parcel: String,
    /// Only the first list has none.
    signature: Option<Signature>,
}

/// Why a list of deployers, or a chain of them, is not trusted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// The signature or the header of a list is refused.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The keys of a list are not valid.
    #[error("in the list of deployers, {0}")]
    Keys(#[from] InvalidDeployers),
    /// A list is not UTF-8.
    #[error("the list of deployers is not text: save it with the encoding UTF-8")]
    Encoding,
    /// A list is not the successor of the one with this number.
    #[error("the list of deployers does not follow list {0}: if another deployer has just changed it, try again")]
    NotNext(usize),
    /// The chain lacks a list that this machine trusts.
    #[error("the lists of deployers do not include {0}, which this machine trusts")]
    NoAnchor(Digest),
    /// The chain would exceed a limit.
    #[error("a cluster can have {LISTS_MAX} lists of deployers with {} MiB in all", CHAIN_BYTES_MAX >> 20)]
    Full,
    /// A list would keep too many parcels.
    #[error("a list of deployers can keep {KEEPS_MAX} files of releases: delete sites that you no longer need")]
    TooManyKeeps,
    /// The stored form has this unknown version.
    #[error("the lists of deployers have the unknown format {0}: upgrade scrimp on this machine")]
    Version(u32),
}

impl From<InvalidHeader> for ChainError {
    fn from(error: InvalidHeader) -> Self {
        Self::Refused(error.into())
    }
}

impl List {
    fn new(parcel: &[u8], keys: &[u8], keeps: Vec<Digest>, signature: Option<Signature>) -> Result<Self, ChainError> {
        (keys.len() <= TEXT_BYTES_MAX).ok_or(Refusal::TextTooLarge)?;
        (keeps.len() <= KEEPS_MAX).ok_or(ChainError::TooManyKeeps)?;

        let text = |bytes| str::from_utf8(bytes).map_err(|_| ChainError::Encoding);
        Ok(Self {
            digest: Digest::of(parcel),
            deployers: Deployers::parse(text(keys)?)?,
            keeps: keeps.into_iter().collect(),
            parcel: text(parcel)?.to_owned(),
            signature,
        })
    }

    fn find(&self, fingerprint: &str) -> Option<&Deployer> {
        self.deployers.iter().find(|deployer| deployer.fingerprint() == fingerprint)
    }
}

impl Chain {
    /// Makes the first list of a new cluster. No other cluster may have the same `nonce`: it gives clusters with the
    /// same keys different ids.
    #[must_use]
    pub fn found(deployers: Deployers, nonce: [u8; 32], now: SystemTime) -> Self {
        let time = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let nonce = Digest(nonce);
        let parcel = format!("{PARCEL_FORMAT}\nkind {KIND}\nnumber 1\ntime {time}\nnonce {nonce}\n\n{deployers}");

        let digest = Digest::of(parcel.as_bytes());
        Self {
            earlier: Vec::new(),
            newest: List { digest, deployers, keeps: BTreeSet::new(), parcel, signature: None },
        }
    }

    /// Returns the cluster's id, which never changes.
    #[must_use]
    pub fn cluster(&self) -> Digest {
        self.first().digest
    }

    /// Returns the digest of the newest list, which a new invitation carries.
    #[must_use]
    pub fn anchor(&self) -> Digest {
        self.newest.digest
    }

    /// Returns the number of the newest list. The first one has 1.
    #[must_use]
    pub fn number(&self) -> usize {
        self.earlier.len() + 1
    }

    /// Returns the keys of the newest list.
    #[must_use]
    pub fn deployers(&self) -> &Deployers {
        &self.newest.deployers
    }

    /// Returns the removed deployers whose parcels the newest list may keep valid. A digest does not tell its signer.
    #[must_use]
    pub fn kept_signers(&self) -> Vec<&Deployer> {
        if self.newest.keeps.is_empty() {
            return Vec::new();
        }
        let earlier = self.earlier.iter().flat_map(|list| list.deployers.iter());
        let mut removed: BTreeMap<_, _> = earlier.map(|deployer| (deployer.fingerprint(), deployer)).collect();
        for deployer in self.deployers().iter() {
            removed.remove(&deployer.fingerprint());
        }
        removed.into_values().collect()
    }

    /// Whether a list has exactly these keys, and no other key has had the last word.
    ///
    /// A machine that knows only the keys, and no anchor, must require that. Public keys are no secret: a stolen balancer
    /// could make up a first list with its own key, and a second one that has the expected keys and keeps its parcels.
    #[must_use]
    pub fn is_vouched_by(&self, keys: &Deployers) -> bool {
        let is_own = |signature: &Signature| keys.find(signature.key()).is_some();
        self.earlier.iter().any(|list| list.deployers.has_same_keys(keys))
            || (self.newest.deployers.has_same_keys(keys) && self.newest.signature.as_ref().is_none_or(is_own))
    }

    /// Appends the next list. After an error the chain is unchanged.
    pub fn append(&mut self, parcel: &[u8], signature: Signature) -> Result<(), ChainError> {
        let bytes = self.lists().map(|list| list.parcel.len()).sum::<usize>() + parcel.len();
        (self.number() < LISTS_MAX && bytes <= CHAIN_BYTES_MAX).ok_or(ChainError::Full)?;

        // That a list keeps a parcel never entitles its signer to make the next list.
        self.current_signer(&signature)?;
        let mut verifier = Verifier::new(signature.clone());
        verifier.update(parcel)?;
        verifier.check_signature()?;

        let (mut header, keys) = open(parcel, KIND)?;
        check_cluster(&mut header, self)?;
        let position: (usize, Digest) = (header.required("number")?, header.required("previous")?);
        (position == (self.number() + 1, self.anchor())).ok_or_else(|| ChainError::NotNext(self.number()))?;

        read_time(&mut header)?;
        let list = List::new(parcel, keys, header.all("keep")?, Some(signature))?;
        header.finish()?;

        self.earlier.push(std::mem::replace(&mut self.newest, list));
        Ok(())
    }

    /// Takes the newer lists of `other`, and returns whether it had any. An older chain changes nothing, and one that
    /// branches off is an error. So a removed deployer cannot return to a machine that knows of the removal.
    pub fn update(&mut self, other: &StoredChain) -> Result<bool, ChainError> {
        let other = other.verify_without_anchor()?;
        let agrees = self.lists().zip(other.lists()).all(|(ours, theirs)| ours.digest == theirs.digest);
        agrees.ok_or_else(|| ChainError::NoAnchor(self.anchor()))?;

        let is_newer = other.number() > self.number();
        if is_newer {
            *self = other;
        }
        Ok(is_newer)
    }

    /// Whether a parcel that was verified with this `signature` and an earlier chain is still valid.
    #[must_use]
    pub fn still_accepts(&self, signature: &Signature, parcel: Digest) -> bool {
        self.signer_of(signature, parcel).is_ok()
    }

    /// Returns the deployer with this fingerprint, from the newest list that has one.
    #[must_use]
    pub fn deployer(&self, fingerprint: &str) -> Option<&Deployer> {
        [&self.newest].into_iter().chain(self.earlier.iter().rev()).find_map(|list| list.find(fingerprint))
    }

    /// Whether a parcel has lost its validity, because the deployer with the fingerprint `signer` has been removed.
    #[must_use]
    pub fn has_revoked(&self, parcel: Digest, signer: &str) -> bool {
        !self.newest.keeps.contains(&parcel) && self.newest.find(signer).is_none() && self.deployer(signer).is_some()
    }

    /// Returns the form for files and messages.
    #[must_use]
    pub fn stored(&self) -> StoredChain {
        let signed = |list: &List| Some(StoredList { signature: list.signature.clone()?, parcel: list.parcel.clone() });
        let later = self.lists().filter_map(signed).collect();
        StoredChain { version: VERSION, first: self.first().parcel.clone(), later }
    }

    /// Returns the deployer whom `signature` names, if that one may sign something new.
    pub(super) fn current_signer(&self, signature: &Signature) -> Result<&Deployer, Refusal> {
        self.newest.deployers.find(signature.key()).ok_or_else(|| match self.earlier_signer(signature) {
            Some(deployer) => Refusal::RemovedKey(deployer.fingerprint()),
            None => Refusal::UnknownKey(fingerprint(signature.key())),
        })
    }

    /// Returns the deployer whom `signature` names, if that one may have signed the parcel with this digest.
    pub(super) fn signer_of(&self, signature: &Signature, parcel: Digest) -> Result<&Deployer, Refusal> {
        self.current_signer(signature).or_else(|refusal| {
            self.earlier_signer(signature).filter(|_| self.newest.keeps.contains(&parcel)).ok_or(refusal)
        })
    }

    fn earlier_signer(&self, signature: &Signature) -> Option<&Deployer> {
        self.earlier.iter().rev().find_map(|list| list.deployers.find(signature.key()))
    }

    fn first(&self) -> &List {
        self.earlier.first().unwrap_or(&self.newest)
    }

    fn lists(&self) -> impl Iterator<Item = &List> {
        self.earlier.iter().chain([&self.newest])
    }
}

impl StoredChain {
    /// Verifies all lists. One of them must have the digest `anchor`.
    pub fn verify(&self, anchor: Digest) -> Result<Chain, ChainError> {
        let chain = self.verify_without_anchor()?;
        let is_anchored = chain.lists().any(|list| list.digest == anchor);
        if is_anchored { Ok(chain) } else { Err(ChainError::NoAnchor(anchor)) }
    }

    /// Verifies only that the lists follow each other. Anybody can make such a chain, so its source must be trusted.
    ///
    /// The lists before an anchor need their signatures too. A deployer signs the digest of the previous list as a
    /// balancer reports it, so that digest alone could lead to a list that the balancer has made up.
    pub fn verify_without_anchor(&self) -> Result<Chain, ChainError> {
        (self.version == VERSION).ok_or(ChainError::Version(self.version))?;

        let (mut header, keys) = open(self.first.as_bytes(), KIND)?;
        let is_first = header.required::<usize>("number")? == 1;
        is_first.ok_or_else(|| InvalidHeader::value("number", "the first list is missing"))?;
        read_time(&mut header)?;
        header.required::<Digest>("nonce")?;
        header.finish()?;

        let mut chain =
            Chain { earlier: Vec::new(), newest: List::new(self.first.as_bytes(), keys, Vec::new(), None)? };
        for list in &self.later {
            chain.append(list.parcel.as_bytes(), list.signature.clone())?;
        }
        Ok(chain)
    }
}
