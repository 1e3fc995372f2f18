//! The identity of a node: its pass, and the key that proves it.
//!
//! A balancer issues a [`Pass`] to each machine that it invites. The machine's [`BackendKey`] is derived from the cluster
//! key and the digest of the pass. So each balancer can check each backend without a list of members, and a backend
//! cannot change its pass. A node that has the cluster key issues its own pass. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::app::App;
use crate::document::digest_of;
use crate::invitation::Rights;
use crate::key::{ClusterKey, KeyId, derive};
use crate::name::{AppName, NodeName};

/// Maximum length of an encoded pass in bytes. It must fit into one datagram together with the node's record.
pub const PASS_BYTES_MAX: usize = 648;

/// The identity and the permissions of a node. It is not a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pass {
    /// Distinguishes passes that have the same name.
    pub id: [u8; 16],
    /// The name of the node.
    pub node: IssuedName,
    /// How the node got the pass.
    pub origin: Origin,
    /// The domains and internal applications that the node's invitation allows. Ignored for a node with the cluster
    /// key, which may do everything.
    pub rights: Rights,
}

/// How a node got its pass.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// The node has the cluster key and has issued the pass itself. `scrimp remove` cannot revoke such a pass.
    ClusterKey,
    /// The node has joined with an invitation for one machine.
    Invitation,
    /// The node has joined with the reusable invitation of this name.
    Reusable(IssuedName),
}

/// The name of a node or of a reusable invitation, as it was issued.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedName {
    /// The name.
    pub name: NodeName,
    /// The cluster key under which the name was issued. It has no meaning for a node that has the cluster key.
    pub key: KeyId,
    /// How often the name had been removed under `key` before it was issued: see [`Removals`].
    pub generation: u32,
}

impl Pass {
    /// See [`Rights::forbidden`].
    #[must_use]
    pub fn forbidden(&self, app: &App) -> Vec<String> {
        if self.origin == Origin::ClusterKey { Vec::new() } else { self.rights.forbidden(app) }
    }

    /// Whether the node may connect to an internal application.
    #[must_use]
    pub fn may_use(&self, app: &AppName) -> bool {
        self.origin == Origin::ClusterKey || self.rights.uses.contains(app)
    }

    /// Encodes the pass for the network and the key file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("a pass has only lists, texts and numbers")
    }

    /// Decodes a pass. Returns `None` if it is malformed, too long, or not in its canonical encoding. A pass is
    /// identified by the digest of its bytes, so it must have only one encoding.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > PASS_BYTES_MAX {
            return None;
        }

        let pass: Self = postcard::from_bytes(bytes).ok()?;
        (pass.encode() == bytes).then_some(pass)
    }

    /// Like [`Pass::decode`], but ignores the bytes after the pass.
    #[must_use]
    pub fn decode_first(bytes: &[u8]) -> Option<Self> {
        let (_, rest): (Self, _) = postcard::take_from_bytes(bytes).ok()?;
        Self::decode(&bytes[..bytes.len() - rest.len()])
    }

    /// Computes the digest.
    #[must_use]
    pub fn digest(&self) -> PassDigest {
        PassDigest(digest_of(&self.encode()))
    }
}

/// Identifies a pass, and with it a node across its restarts: the first half of the SHA-256 digest of its encoding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PassDigest(pub [u8; 16]);

impl fmt::Display for PassDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for PassDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The secret that one node shares with all balancers. The keys for gossip and for the tunnel are derived from it.
#[derive(Clone, PartialEq, Eq)]
pub struct BackendKey(pub [u8; 32]);

impl BackendKey {
    /// Derives the key that belongs to a pass.
    #[must_use]
    pub fn of(pass: PassDigest, cluster_key: &ClusterKey) -> Self {
        Self(derive(&cluster_key.0, "backend key", &[&pass.0]))
    }
}

impl fmt::Debug for BackendKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackendKey(MASKED)")
    }
}

/// The pass and the keys with which a node authenticates itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The node's pass.
    pub pass: Arc<Pass>,
    /// The key that belongs to the pass.
    pub key: BackendKey,
    /// The cluster keys, the one in use first. Empty on an invited backend.
    pub cluster_keys: Vec<ClusterKey>,
}

impl Credentials {
    /// Issues the pass of a node that has these cluster keys. Without a key it uses [`ClusterKey::PUBLIC`]. The same name
    /// and advertised address give the same pass, so the node keeps its pass when it restarts.
    #[must_use]
    pub fn self_issued(cluster_keys: &[ClusterKey], name: &NodeName, address: SocketAddr) -> Self {
        let cluster_keys = if cluster_keys.is_empty() { &[ClusterKey::PUBLIC] } else { cluster_keys };

        let node = IssuedName { name: name.clone(), key: KeyId::default(), generation: 0 };
        let id = digest_of(address.to_string().as_bytes());
        let pass = Arc::new(Pass { id, node, origin: Origin::ClusterKey, rights: Rights::default() });

        Self { key: BackendKey::of(pass.digest(), &cluster_keys[0]), pass, cluster_keys: cluster_keys.to_vec() }
    }

    /// Returns the ids of the cluster keys, the one in use first.
    #[must_use]
    pub fn key_ids(&self) -> Vec<KeyId> {
        self.cluster_keys.iter().map(ClusterKey::id).collect()
    }

    /// Returns the credentials of an invited backend with this pass. They do not contain the cluster key.
    #[must_use]
    pub fn invited(pass: Pass, cluster_key: &ClusterKey) -> Self {
        Self { key: BackendKey::of(pass.digest(), cluster_key), pass: Arc::new(pass), cluster_keys: Vec::new() }
    }
}

/// How often each name was removed under one cluster key.
pub type Generations = BTreeMap<NodeName, u32>;

/// How often each name was removed with `scrimp remove`. A pass from an earlier generation of its name is invalid.
///
/// Each cluster key has its own list, which is discarded with that key, like its passes. An attacker who has stolen a
/// key therefore cannot fill the list of the next key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Removals(BTreeMap<KeyId, Generations>);

impl Removals {
    /// Maximum number of names under one key. Removals are never pruned: at ten a day, this lasts for 13 years.
    pub const NAMES_MAX: usize = 50_000;

    /// Creates removals that have only the list `names` for `key`.
    #[must_use]
    pub fn of(key: KeyId, names: impl IntoIterator<Item = (NodeName, u32)>) -> Self {
        let mut removals = Self::default();
        removals.merge(&Self([(key, names.into_iter().collect())].into()));
        removals
    }

    /// Returns the list of removed names for each key. No list is empty.
    pub fn lists(&self) -> impl Iterator<Item = (KeyId, &Generations)> {
        self.0.iter().map(|(key, names)| (*key, names))
    }

    /// Returns only the lists of those keys for which `is_wanted` is true.
    #[must_use]
    pub fn only(&self, is_wanted: impl Fn(KeyId) -> bool) -> Self {
        Self(self.lists().filter(|(key, _)| is_wanted(*key)).map(|(key, names)| (key, names.clone())).collect())
    }

    /// Merges `other` by taking the higher generation of each name, and returns the names that have changed. New names
    /// beyond [`Removals::NAMES_MAX`] are left out.
    pub fn merge(&mut self, other: &Self) -> BTreeSet<NodeName> {
        let mut changed = BTreeSet::new();
        for (key, name, generation) in other.entries() {
            if self.has_room(key, name) && generation > self.generation(key, name) {
                self.0.entry(key).or_default().insert(name.clone(), generation);
                changed.insert(name.clone());
            }
        }
        changed
    }

    /// Whether the list of `key` can take `name`.
    #[must_use]
    pub fn has_room(&self, key: KeyId, name: &NodeName) -> bool {
        self.0.get(&key).is_none_or(|names| names.len() < Self::NAMES_MAX || names.contains_key(name))
    }

    /// Whether nothing was removed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `name` was removed under any key.
    #[must_use]
    pub fn has(&self, name: &NodeName) -> bool {
        self.0.values().any(|names| names.contains_key(name))
    }

    /// Returns how many removals there were.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.entries().map(|(.., generation)| u64::from(generation)).sum()
    }

    /// Whether these lists have every removal of `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        other.entries().all(|(key, name, generation)| self.generation(key, name) >= generation)
    }

    /// Returns `name` with its current generation under `key`.
    #[must_use]
    pub fn issue(&self, key: KeyId, name: &NodeName) -> IssuedName {
        IssuedName { name: name.clone(), key, generation: self.generation(key, name) }
    }

    fn generation(&self, key: KeyId, name: &NodeName) -> u32 {
        self.0.get(&key).and_then(|names| names.get(name)).copied().unwrap_or(0)
    }

    fn entries(&self) -> impl Iterator<Item = (KeyId, &NodeName, u32)> {
        self.lists().flat_map(|(key, names)| names.iter().map(move |(name, generation)| (key, name, *generation)))
    }

    /// Whether the name was removed after it had been issued.
    #[must_use]
    pub fn revokes_name(&self, issued: &IssuedName) -> bool {
        self.generation(issued.key, &issued.name) > issued.generation
    }

    /// Whether the pass is revoked, because its node or the reusable invitation that it came from was removed.
    #[must_use]
    pub fn revokes(&self, pass: &Pass) -> bool {
        match &pass.origin {
            Origin::ClusterKey => false,
            Origin::Invitation => self.revokes_name(&pass.node),
            Origin::Reusable(invitation) => self.revokes_name(&pass.node) || self.revokes_name(invitation),
        }
    }
}
