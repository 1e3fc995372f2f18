//! Content-addressed documents that balancers fetch from each other, such as ACME certificates. The gossip carries them
//! as opaque bytes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};

use crate::member::NodeId;

/// Identifies a document by its content: the first half of its SHA-256 digest.
pub type DocumentDigest = [u8; 16];

/// The digest of the index document of each other active balancer.
pub type Indexes = BTreeMap<NodeId, DocumentDigest>;

/// Maximum length of a document in bytes.
pub const DOCUMENT_BYTES_MAX: usize = 64 * 1024;

/// The documents that a balancer offers to the others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Documents {
    /// The digest of the document that lists the others.
    pub index: DocumentDigest,
    /// All documents.
    pub all: HashMap<DocumentDigest, Arc<[u8]>>,
}

impl Documents {
    /// Returns the document with this digest, or the index if `digest` is empty.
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
