//! Content-addressed documents that balancers fetch from each other, such as ACME certificates. The gossip carries them
//! as opaque bytes. A balancer has one set of them for each [`Topic`].

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};

use crate::member::NodeId;

/// Identifies a document by its content: the first half of its SHA-256 digest.
pub type DocumentDigest = [u8; 16];

/// The subject of a set of documents that balancers fetch from each other. The discriminant is part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// The state that a balancer shares with the others, such as its readiness.
    State = 0,
    /// The certificates from ACME.
    Certificates = 1,
    /// The list of backends that were removed with `scrimp revoke`.
    Removals = 2,
    /// The routes that a balancer knows.
    Routes = 3,
}

impl Topic {
    /// Returns the topic with this number, or `None` if there is none.
    #[must_use]
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::State, Self::Certificates, Self::Removals, Self::Routes].into_iter().find(|topic| *topic as u8 == byte)
    }
}

/// For each other active balancer, the digest of its index: the document that lists all its documents on one topic.
pub type Indexes = BTreeMap<NodeId, DocumentDigest>;

/// Maximum length of a document in bytes.
pub const DOCUMENT_BYTES_MAX: usize = 64 * 1024;

/// The documents on one topic, such as certificates, that a balancer makes available for the other balancers to fetch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Documents {
    /// The digest of the index, which is the document that lists all other documents.
    pub index: DocumentDigest,
    /// The content of each document, including the index, by its digest.
    pub all: HashMap<DocumentDigest, Arc<[u8]>>,
}

impl Documents {
    /// Adds `bytes` as the index: the document that lists all other documents.
    pub fn set_index(&mut self, bytes: Vec<u8>) {
        self.index = digest_of(&bytes);
        self.all.insert(self.index, bytes.into());
    }

    /// Returns the document with this digest. An empty `digest` selects the index, which is the document that lists all
    /// others.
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
