//! The cluster keys: their public ids, and the encryption keys that are derived from them. This module does no I/O.

use aws_lc_rs::aead::{AES_256_GCM_SIV, LessSafeKey, UnboundKey};
use aws_lc_rs::hmac;
use scrimp_model::key::{ClusterKey, KeyId};
use scrimp_model::name::ClusterName;

/// Maximum number of cluster keys per node: enough for the current, the next, the previous and a spare one.
pub const KEYS_MAX: usize = 4;

/// The ids of a node's cluster keys, the preferred one first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct KeySet {
    ids: [KeyId; KEYS_MAX],
    count: usize,
}

impl KeySet {
    pub(crate) fn as_slice(&self) -> &[KeyId] {
        &self.ids[..self.count]
    }
}

impl FromIterator<KeyId> for KeySet {
    /// Ignores all ids after the first [`KEYS_MAX`].
    fn from_iter<I: IntoIterator<Item = KeyId>>(ids: I) -> Self {
        let mut set = Self::default();
        for id in ids.into_iter().take(KEYS_MAX) {
            set.ids[set.count] = id;
            set.count += 1;
        }
        set
    }
}

/// A cluster key, prepared for the derivation of session keys.
#[derive(Debug)]
pub(super) struct Key {
    pub(super) secret: ClusterKey,
    pub(super) id: KeyId,
    /// The result of HKDF-Extract as an HMAC key. It is stored because each new session needs it.
    derive: hmac::Key,
}

impl Key {
    pub(super) fn new(secret: &ClusterKey) -> Self {
        let extracted = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"scrimp cluster key"), &secret.0);
        let derive = hmac::Key::new(hmac::HMAC_SHA256, extracted.as_ref());
        Self { secret: secret.clone(), id: secret.id(), derive }
    }

    /// Derives the encryption key of a session.
    pub(super) fn session_key(&self, cluster: &ClusterName, session: &[u8]) -> LessSafeKey {
        let bytes = expand(&self.derive, &[b"scrimp session key", session, cluster.as_str().as_bytes()]);
        // The only possible error is a wrong key length, and 32 bytes is the right one.
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, &bytes).expect("32 bytes are an AES-256 key"))
    }
}

/// Derives 32 bytes with HKDF-Expand (RFC 5869). They are a single block of HMAC-SHA256.
pub(super) fn expand(extracted: &hmac::Key, info: &[&[u8]]) -> [u8; 32] {
    let mut context = hmac::Context::with_key(extracted);
    info.iter().for_each(|part| context.update(part));
    context.update(&[1]);
    let mut bytes = [0; 32];
    bytes.copy_from_slice(context.sign().as_ref());
    bytes
}
