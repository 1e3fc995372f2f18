//! Proves records with the cluster key, and ranks them. This module does no I/O.
//!
//! A record travels as the text that its author wrote, so fields of later versions survive. It has a proof for each
//! cluster key of the balancer that passed it on, so it stays valid while the key changes.

use std::sync::Arc;

use aws_lc_rs::{constant_time, hmac};
use scrimp_model::key::{ClusterKey, KeyId, derive};
use serde::{Deserialize, Serialize};

use super::record::Record;
use crate::digest::Digest;

/// Maximum length of a record's text. With its proofs, it fits into one replicated document.
const TEXT_BYTES_MAX: usize = 48 * 1024;

/// Maximum number of proofs of a record.
const PROOFS_MAX: usize = 8;

/// The highest generation that passes from one cluster key to the next. Only a thief gets beyond it, and the new key
/// must have generations left to overrule that record.
const INHERITED_GENERATION_MAX: u64 = 1 << 52;

/// The keys with which a balancer proves records.
#[derive(Debug, Clone)]
pub struct Keys {
    preferred: ProofKey,
    others: Vec<ProofKey>,
}

#[derive(Debug, Clone)]
struct ProofKey(KeyId, hmac::Key);

/// The HMAC of a record's digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Proof {
    key: KeyId,
    mac: Digest,
}

/// A record with its proofs, as it is stored and sent. Only a balancer can tell whether they are valid.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub struct Sealed(Arc<Parsed>);

#[derive(Debug)]
struct Parsed {
    stored: Stored,
    digest: Digest,
    record: Record,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Stored {
    record: String,
    proofs: Vec<Proof>,
}

/// Why a record is not accepted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRecord {
    /// The record exceeds a limit.
    #[error("the record of a site is too large")]
    TooLarge,
    /// The text is no record.
    #[error("the record of a site is damaged")]
    Damaged,
    /// No cluster key of this balancer proves the record.
    #[error("the record of a site was not written with this cluster's key")]
    Unproved,
    /// The record is of a further site, beyond the limit.
    #[error("the cluster has too many sites")]
    TooManySites,
}

impl ProofKey {
    fn new(key: &ClusterKey) -> Self {
        Self(key.id(), hmac::Key::new(hmac::HMAC_SHA256, &derive(&key.0, "site record", &[])))
    }

    fn prove(&self, digest: Digest) -> Proof {
        let mut mac = Digest([0; 32]);
        mac.0.copy_from_slice(hmac::sign(&self.1, &digest.0).as_ref());
        Proof { key: self.0, mac }
    }

    fn has_proved(&self, sealed: &Sealed) -> bool {
        let expected = self.prove(sealed.digest()).mac;
        let mut proofs = sealed.0.stored.proofs.iter();
        proofs.any(|proof| constant_time::verify_slices_are_equal(&proof.mac.0, &expected.0).is_ok())
    }
}

impl Keys {
    /// Derives the keys from the cluster key that the balancer prefers, and from the others that it accepts.
    #[must_use]
    pub fn new(preferred: &ClusterKey, others: &[ClusterKey]) -> Self {
        let others = others.iter().take(PROOFS_MAX - 1).map(ProofKey::new).collect();
        Self { preferred: ProofKey::new(preferred), others }
    }

    /// Whether one of the keys proves `sealed`.
    pub(super) fn accept(&self, sealed: &Sealed) -> bool {
        self.preferred.has_proved(sealed) || self.others.iter().any(|key| key.has_proved(sealed))
    }

    /// Whether `sealed` claims a proof by the preferred key.
    pub(super) fn is_renewed(&self, sealed: &Sealed) -> bool {
        sealed.0.stored.proofs.iter().any(|proof| proof.key == self.preferred.0)
    }

    /// Writes a new record. One that is too large loses its oldest releases.
    pub(super) fn seal(&self, mut record: Record) -> Sealed {
        loop {
            let text = serde_json::to_string(&record).expect("a record has only text as keys");
            if text.len() <= TEXT_BYTES_MAX || !record.forget_oldest(None) {
                return self.prove(text, record);
            }
        }
    }

    /// Returns a trusted record with the proofs of these keys.
    pub(super) fn renew(&self, sealed: &Sealed) -> Sealed {
        let record = sealed.record().clone();
        if record.generation > INHERITED_GENERATION_MAX && !self.preferred.has_proved(sealed) {
            return self.seal(Record { generation: INHERITED_GENERATION_MAX, ..record });
        }
        self.prove(sealed.0.stored.record.clone(), record)
    }

    fn prove(&self, text: String, record: Record) -> Sealed {
        let digest = Digest::of(text.as_bytes());
        let others = self.others.iter().filter(|_| record.generation <= INHERITED_GENERATION_MAX);
        let proofs = [&self.preferred].into_iter().chain(others).map(|key| key.prove(digest)).collect();
        Sealed(Arc::new(Parsed { stored: Stored { record: text, proofs }, digest, record }))
    }
}

impl Sealed {
    /// Returns the content.
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.0.record
    }

    /// Returns the digest of the content, without the proofs.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.0.digest
    }

    /// Returns the value by which the higher of two records wins.
    pub(super) fn rank(&self) -> (u64, Digest) {
        (self.record().generation, self.digest())
    }
}

impl PartialEq for Sealed {
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest() && self.0.stored.proofs == other.0.stored.proofs
    }
}

impl Eq for Sealed {}

impl TryFrom<Stored> for Sealed {
    type Error = InvalidRecord;

    fn try_from(stored: Stored) -> Result<Self, InvalidRecord> {
        if stored.record.len() > TEXT_BYTES_MAX || stored.proofs.len() > PROOFS_MAX {
            return Err(InvalidRecord::TooLarge);
        }

        let record: Record = serde_json::from_str(&stored.record).map_err(|_| InvalidRecord::Damaged)?;
        if record.current().is_some() == record.deletion.is_some() {
            return Err(InvalidRecord::Damaged);
        }
        Ok(Self(Arc::new(Parsed { digest: Digest::of(stored.record.as_bytes()), stored, record })))
    }
}

impl From<Sealed> for Stored {
    fn from(sealed: Sealed) -> Self {
        sealed.0.stored.clone()
    }
}
