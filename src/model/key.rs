//! The secret keys of a cluster, and key derivation. This module does no I/O.

use std::fmt;

use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use serde::{Deserialize, Serialize};

/// The cluster key: 32 secret bytes. Only balancers need it.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey(pub [u8; 32]);

impl ClusterKey {
    /// The key of a cluster without a key file. It is publicly known, so such a cluster may use only loopback
    /// addresses.
    pub const PUBLIC: Self = Self([0; 32]);

    /// Returns the public id of the key, for messages and files that must not contain the key itself.
    #[must_use]
    pub fn id(&self) -> KeyId {
        let [a, b, c, d, ..] = derive(&self.0, "key id", &[]);
        KeyId([a, b, c, d])
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey(MASKED)")
    }
}

/// A short name of a cluster key for places where the key itself must not appear.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyId(pub [u8; 4]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", u32::from_be_bytes(self.0))
    }
}

/// Derives a key from `secret` with HKDF-SHA256 (RFC 5869). Each use has its own `purpose`, which must not contain a
/// zero byte. The parts of `context` are concatenated without separators, so only the last one may vary in length.
/// Document each new purpose in `src/gossip/PROTOCOL.md`.
#[must_use]
pub fn derive(secret: &[u8], purpose: &str, context: &[&[u8]]) -> [u8; 32] {
    let info = [&[purpose.as_bytes(), &[0]], context].concat();
    let mut key = [0; 32];
    let extracted = Salt::new(HKDF_SHA256, b"scrimp").extract(secret);
    extracted.expand(&info, HKDF_SHA256).and_then(|output| output.fill(&mut key)).expect("32 bytes are one block");
    key
}
