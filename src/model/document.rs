//! Documents that balancers fetch from each other through the gossip. The gossip does not know what they contain.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};

use crate::member::NodeId;

/// Identifies a document by its content: the first half of its SHA-256 digest.
pub type DocumentDigest = [u8; 16];

/// The indexes of the other active balancers.
pub type Indexes = BTreeMap<NodeId, DocumentDigest>;

/// Maximum length of a document.
pub const DOCUMENT_BYTES_MAX: usize = 64 * 1024;

/// The documents that a balancer offers to the others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Documents {
    /// The document that lists the others.
    pub index: DocumentDigest,
    /// All documents.
    pub all: HashMap<DocumentDigest, Arc<[u8]>>,
}

impl Documents {
    /// Returns the document with this digest, or the index for an empty one.
    #[must_use]
    pub fn get(&self, digest: &[u8]) -> Option<&Arc<[u8]>> {
        self.all.get(if digest.is_empty() { &self.index[..] } else { digest })
    }
}

/// Computes the first half of the SHA-256 digest.
#[must_use]
pub fn digest_of(bytes: &[u8]) -> DocumentDigest {
    let mut half = DocumentDigest::default();
    half.copy_from_slice(&digest(&SHA256, bytes).as_ref()[..16]);
    half
}
