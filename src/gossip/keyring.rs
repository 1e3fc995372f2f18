//! The keys of the gossip, and what each of them proves.
//!
//! | from | to | key |
//! |---|---|---|
//! | a holder of the cluster key | another holder | the cluster key |
//! | an invited backend | a balancer | that backend's key |
//! | a balancer | an invited backend | that backend's key |
//! | a backend | another backend, unless both are holders | the mesh key, which balancers hand out |
//!
//! This module does no I/O.

use std::fmt;
use std::sync::Arc;

use scrimp_model::key::{ClusterKey, KeyId, derive};
use scrimp_model::name::ClusterName;
use scrimp_model::pass::{BackendKey, Credentials, PassDigest, Removals};
use scrimp_model::wire;
use serde::{Deserialize, Serialize};

/// Maximum number of cluster keys per node: enough for the current, the next, the previous and a spare one.
pub const KEYS_MAX: usize = 4;

/// The key with which a message is sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Seal {
    /// The cluster key with this id.
    Cluster(KeyId),
    /// The key of this node, an invited backend, for its messages to a balancer.
    ToBalancer,
    /// The key of the invited backend whose credential has this digest. It is derived from the cluster key with this
    /// id.
    ToBackend(PassDigest, KeyId),
    /// The current mesh key, which all backends share for their messages to each other.
    Mesh,
}

/// What is known about the sender of a message, given the key that has decrypted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    /// The sender holds the cluster key with this id.
    Holder(KeyId),
    /// The sender is the invited backend whose credential has this digest. Its key is derived from the cluster key with
    /// this id.
    Invited(PassDigest, KeyId),
    /// The sender is a balancer. This node is an invited backend, and the message was encrypted with its own key, which
    /// balancers can derive.
    Balancer,
    /// The sender is some backend. The mesh key does not prove which one, so it can claim to be any other backend.
    Mesh,
}

impl Sender {
    /// Returns the key with which to seal a reply to this sender.
    pub(crate) fn reply_seal(self) -> Seal {
        match self {
            Self::Holder(key) => Seal::Cluster(key),
            Self::Invited(pass, key) => Seal::ToBackend(pass, key),
            Self::Balancer => Seal::ToBalancer,
            Self::Mesh => Seal::Mesh,
        }
    }

    /// Returns whether the sender is fully trusted, because it has the cluster key. An invited backend is trusted only
    /// about itself. A sender that has used the mesh key, which all backends share, is not trusted at all.
    pub(crate) fn is_trusted(self) -> bool {
        matches!(self, Self::Holder(_) | Self::Balancer)
    }
}

/// The key that all backends share to encrypt their gossip messages to each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct MeshKey(pub(crate) [u8; 32]);

impl MeshKey {
    /// Derives the key that all backends share. It changes whenever a backend is removed, or a cluster key is added or
    /// deleted.
    pub(crate) fn of(cluster_keys: &[ClusterKey], removals: &Removals) -> Self {
        let mut secrets: Vec<[u8; 32]> = cluster_keys.iter().map(|key| key.0).collect();
        secrets.sort_unstable();
        secrets.dedup();
        Self(derive(secrets.as_flattened(), "mesh key", &[&wire::encode(removals)]))
    }
}

impl fmt::Debug for MeshKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MeshKey(MASKED)")
    }
}

/// All keys of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Keyring {
    pub(crate) cluster: ClusterName,
    pub(crate) credentials: Arc<Credentials>,
    /// The digest of this node's pass (credential).
    pub(crate) pass: PassDigest,
    /// The cluster keys without duplicates, the preferred one first.
    cluster_keys: Vec<(KeyId, ClusterKey)>,
    /// The accepted keys for messages between backends, the one in use first. Empty on a balancer.
    pub(crate) mesh: Vec<MeshKey>,
}

impl Keyring {
    /// Creates a keyring without mesh keys.
    pub(crate) fn new(cluster: ClusterName, credentials: Arc<Credentials>) -> Self {
        let mut cluster_keys = Vec::new();
        for entry in credentials.cluster_keys.iter().take(KEYS_MAX).map(|key| (key.id(), key.clone())) {
            if !cluster_keys.contains(&entry) {
                cluster_keys.push(entry);
            }
        }

        Self { cluster, pass: credentials.pass.digest(), credentials, cluster_keys, mesh: Vec::new() }
    }

    /// Returns whether this node is an invited backend, which has no cluster key.
    pub(crate) fn is_invited(&self) -> bool {
        self.cluster_keys.is_empty()
    }

    /// Returns the ids of the cluster keys, the preferred one first.
    pub(crate) fn ids(&self) -> impl Iterator<Item = KeyId> {
        self.cluster_keys.iter().map(|(id, _)| *id)
    }

    /// Whether this node has the cluster key with this id.
    pub(crate) fn has(&self, id: KeyId) -> bool {
        self.cluster_key(id).is_some()
    }

    fn cluster_key(&self, id: KeyId) -> Option<&ClusterKey> {
        self.cluster_keys.iter().find(|(known, _)| *known == id).map(|(_, key)| key)
    }

    /// Returns the encryption key that `seal` selects, or `None` if this node does not have it.
    pub(crate) fn secret(&self, seal: Seal) -> Option<[u8; 32]> {
        match seal {
            Seal::Cluster(id) => self.cluster_key(id).map(|key| key.0),
            Seal::ToBalancer => self.is_invited().then_some(self.credentials.key.0),
            Seal::ToBackend(pass, id) => self.cluster_key(id).map(|key| BackendKey::of(pass, key).0),
            Seal::Mesh => self.mesh.first().map(|key| key.0),
        }
    }

    /// Whether this node still accepts messages that `sender` has encrypted with the key `secret`.
    pub(crate) fn accepts(&self, sender: Sender, secret: &[u8; 32]) -> bool {
        match sender {
            Sender::Mesh => self.mesh.contains(&MeshKey(*secret)),
            _ => self.secret(sender.reply_seal()).as_ref() == Some(secret),
        }
    }
}

/// Keys and credentials for tests, simulations and the fuzzer.
#[cfg(any(test, feature = "testing"))]
pub(crate) mod samples {
    use std::sync::Arc;

    use scrimp_model::key::ClusterKey;
    use scrimp_model::pass::{Credentials, Origin, Pass, Removals};

    /// Returns a test cluster key for each of `bytes`, which consists of that byte repeated.
    pub(crate) fn keys(bytes: &[u8]) -> Vec<ClusterKey> {
        bytes.iter().map(|byte| ClusterKey([*byte; 32])).collect()
    }

    /// Returns the credentials of a node with these cluster keys.
    pub(crate) fn holder(name: &str, keys: &[ClusterKey]) -> Arc<Credentials> {
        Arc::new(Credentials::self_issued(keys, &name.parse().expect("a valid name"), ([10, 0, 0, 1], 7377).into()))
    }

    /// Returns the credentials of a backend that was invited under the cluster key that repeats the byte `key`.
    pub(crate) fn invited(name: &str, key: u8) -> Arc<Credentials> {
        let node = Removals::default().issue(ClusterKey([key; 32]).id(), &name.parse().expect("a valid name"));
        let pass = Pass {
            id: [key; 16],
            node,
            origin: Origin::Invitation,
            permissions: scrimp_model::invitation::Permissions::default(),
        };
        Arc::new(Credentials::invited(pass, &ClusterKey([key; 32])))
    }

    /// Returns a list of removed backends that contains only `name`. It belongs to the test cluster key `[1; 32]`.
    pub(crate) fn removal(name: &str) -> Removals {
        Removals::of(ClusterKey([1; 32]).id(), [(name.parse().expect("a valid name"), 1)])
    }
}
