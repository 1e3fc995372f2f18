//! Encrypts what balancers put into a store, as `src/gossip/PROTOCOL.md` specifies. This module does no I/O.
//!
//! Equal content gives equal bytes, so balancers can complete each other's uploads, and see that a store needs no
//! write. AES-GCM-SIV allows that: a repeated nonce reveals only whether two contents are equal.

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use scrimp_model::key::{ClusterKey, KeyId, derive};
use scrimp_model::name::ClusterName;
use scrimp_model::wire::{DAMAGED, decode_stored};
use scrimp_release::digest::Digest;
use scrimp_release::wire::Holdings;
use serde::{Deserialize, Serialize};

/// The number of bytes that encryption adds.
pub(super) const TAG_BYTES: usize = 16;

/// The version of [`Object`].
const VERSION: u64 = 1;

/// The id of a parcel in a store. It begins with the id of the cluster key.
pub(super) type FileId = [u8; 20];

/// A key for numbered messages.
#[derive(Clone)]
pub(super) struct Cipher([u8; 32]);

/// A balancer's holdings in a store.
#[derive(Serialize, Deserialize)]
struct Object {
    version: u64,
    /// For each cluster key, its id and the encrypted key of `content`, in Base64.
    keys: Vec<(KeyId, String)>,
    /// The encrypted JSON of the holdings, in Base64.
    content: String,
}

/// The result of reading an intact [`Object`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Opened {
    Holdings(Holdings),
    /// Only the cluster keys with these ids can read it.
    Foreign(Vec<KeyId>),
}

impl Cipher {
    /// Returns the cipher of a parcel's chunks.
    pub(super) fn of_parcel(key: &ClusterKey, cluster: &ClusterName, parcel: Digest) -> Self {
        Self(derive(&key.0, "stored parcel", &[&parcel.0, cluster.as_str().as_bytes()]))
    }

    fn of_content_keys(key: &ClusterKey, cluster: &ClusterName) -> Self {
        Self(derive(&key.0, "stored releases", &[cluster.as_str().as_bytes()]))
    }

    /// Encrypts the message with this number in place.
    pub(super) fn seal(&self, number: u32, mut bytes: Vec<u8>) -> Vec<u8> {
        let sealed = self.key().seal_in_place_append_tag(nonce(number), Aad::empty(), &mut bytes);
        sealed.expect("a message is far below the limit of 64 GiB");
        bytes
    }

    /// Decrypts the message with this number in place. Returns `None` if it is another one, or was changed.
    pub(super) fn open(&self, number: u32, mut bytes: Vec<u8>) -> Option<Vec<u8>> {
        let length = self.key().open_in_place(nonce(number), Aad::empty(), &mut bytes).ok()?.len();
        bytes.truncate(length);
        Some(bytes)
    }

    fn key(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, &self.0).expect("the key has 32 bytes"))
    }
}

fn nonce(number: u32) -> Nonce {
    let mut bytes = [0; 12];
    bytes[8..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Returns the id under which `key` stores a parcel. Without that key, it cannot be matched with the digest.
pub(super) fn file_id(key: &ClusterKey, cluster: &ClusterName, parcel: Digest) -> FileId {
    let name = derive(&key.0, "stored parcel name", &[&parcel.0, cluster.as_str().as_bytes()]);
    let mut id = [0; 20];
    id[..4].copy_from_slice(&key.id().0);
    id[4..].copy_from_slice(&name[..16]);
    id
}

/// Returns the id of the cluster key under which a file is stored.
pub(super) fn key_of([a, b, c, d, ..]: FileId) -> KeyId {
    KeyId([a, b, c, d])
}

/// Encrypts `holdings`, so that each of `keys` can read them. Returns `None` without a key.
pub(super) fn seal(holdings: &Holdings, keys: &[ClusterKey], cluster: &ClusterName) -> Option<Vec<u8>> {
    let json = serde_json::to_vec(holdings).ok()?;
    let ids: Vec<u8> = keys.iter().flat_map(|key| key.id().0).collect();
    // The content key depends on all keys, so that one which was deleted learns nothing from an earlier object.
    let content_key = derive(&keys.first()?.0, "stored releases content", &[&Digest::of(&json).0, &ids]);

    let wrap = |key| BASE64_STANDARD.encode(Cipher::of_content_keys(key, cluster).seal(0, content_key.to_vec()));
    let keys = keys.iter().map(|key| (key.id(), wrap(key))).collect();
    let content = BASE64_STANDARD.encode(Cipher(content_key).seal(0, json));
    serde_json::to_vec(&Object { version: VERSION, keys, content }).ok()
}

/// Reverses [`seal`]. The error is a clause like "it is damaged".
pub(super) fn open(bytes: &[u8], keys: &[ClusterKey], cluster: &ClusterName) -> Result<Opened, String> {
    let object: Object = decode_stored(bytes, VERSION)?;
    let own = object.keys.iter().find_map(|(id, wrapped)| Some((keys.iter().find(|key| key.id() == *id)?, wrapped)));
    let Some((key, wrapped)) = own else {
        return Ok(Opened::Foreign(object.keys.iter().map(|(id, _)| *id).collect()));
    };

    let content_key = decrypt(&Cipher::of_content_keys(key, cluster), wrapped).and_then(|key| key.try_into().ok());
    let json = content_key.and_then(|key| decrypt(&Cipher(key), &object.content)).ok_or(DAMAGED)?;
    serde_json::from_slice(&json).map(Opened::Holdings).map_err(|_| DAMAGED.to_owned())
}

fn decrypt(cipher: &Cipher, base64: &str) -> Option<Vec<u8>> {
    cipher.open(0, BASE64_STANDARD.decode(base64).ok()?)
}
