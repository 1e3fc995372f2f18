//! The format in which balancers store and exchange the names of removed backends. This module does no I/O.

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use scrimp_model::key::{ClusterKey, KeyId, derive};
use scrimp_model::name::ClusterName;
use scrimp_model::pass::{Generations, Removals};
use scrimp_model::wire;
use serde::{Deserialize, Serialize};

const VERSION: u64 = 2;

/// Maximum number of lists of removed backends. The state directory has one list for each cluster key under which a
/// backend was ever removed.
const LISTS_MAX: usize = 1000;

/// The names of removed backends, in one list for each cluster key. An HMAC (`proof`) authenticates a list. The JSON
/// form:
/// `{"version":2,"lists":[{"key":[1,2,3,4],"names":{"web-1":1},"proof":"…"}]}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredRemovals {
    version: u64,
    lists: Vec<List>,
}

/// The names of the backends that were removed under one cluster key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct List {
    key: KeyId,
    names: Generations,
    /// An HMAC-SHA256 of the JSON of `names`, keyed by the cluster key that `key` identifies. After a key rotation, an
    /// attacker who has only the old key therefore cannot add names to the new key's list.
    proof: Option<String>,
}

impl StoredRemovals {
    /// Converts the lists of removed backends to the stored form. A list gets a proof (an HMAC) only if its cluster key
    /// is among `keys`.
    #[must_use]
    pub fn new(removals: &Removals, cluster: &ClusterName, keys: &[ClusterKey]) -> Self {
        let list = |(key, names): (KeyId, &Generations)| {
            let tag = proof_key(cluster, keys, key).map(|secret| hmac::sign(&secret, &proven_text(names)));
            List { key, names: names.clone(), proof: tag.map(|tag| BASE64_URL_SAFE_NO_PAD.encode(tag)) }
        };
        Self { version: VERSION, lists: removals.lists().map(list).collect() }
    }

    /// Returns the removed backends from those lists whose proof (an HMAC) is valid for `cluster` under one of `keys`.
    /// Skips all other lists.
    #[must_use]
    pub fn proven(self, cluster: &ClusterName, keys: &[ClusterKey]) -> Removals {
        self.select(|List { key, names, proof }| {
            let Some(proof) = proof else { return false };
            let Ok(tag) = BASE64_URL_SAFE_NO_PAD.decode(proof) else { return false };
            let Some(secret) = proof_key(cluster, keys, *key) else { return false };

            hmac::verify(&secret, &proven_text(names), &tag).is_ok()
        })
    }

    /// Like [`StoredRemovals::proven`], but fails on an invalid proof instead of skipping its list.
    ///
    /// # Errors
    /// If the list of one of `keys` has a wrong proof.
    pub fn verified(self, cluster: &ClusterName, keys: &[ClusterKey]) -> Result<Removals, String> {
        let claimed = self.clone().select(|list| keys.iter().any(|key| key.id() == list.key));
        let proven = self.proven(cluster, keys);
        if proven != claimed {
            return Err(wire::DAMAGED.to_owned());
        }

        Ok(proven)
    }

    /// Returns the removed backends of all lists without verifying their HMACs. Use this only for data from the node's
    /// own state directory.
    #[must_use]
    pub fn unproven(self) -> Removals {
        self.select(|_| true)
    }

    fn select(self, is_trusted: impl Fn(&List) -> bool) -> Removals {
        let mut removals = Removals::default();
        for List { key, names, .. } in self.lists.into_iter().filter(is_trusted) {
            removals.merge(&Removals::of(key, names));
        }
        removals
    }

    /// Returns the JSON form. Equal removals and keys give equal text.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Parses the JSON form.
    ///
    /// # Errors
    /// If it is malformed, has too many lists or has another version.
    pub fn from_json(json: &[u8]) -> Result<Self, String> {
        // Limit the number of lists before parsing, because a parsed list takes many times the memory of its JSON.
        // Counting `{` is enough: the document opens with one, each list has two, and names cannot contain any.
        let braces_max = 1 + 2 * LISTS_MAX;
        let has_too_many_lists = json.iter().filter(|byte| **byte == b'{').nth(braces_max).is_some();
        if has_too_many_lists {
            return Err(wire::DAMAGED.to_owned());
        }

        wire::decode_stored(json, VERSION)
    }
}

/// Returns the bytes over which the HMAC of a list of removed backends is computed.
fn proven_text(names: &Generations) -> Vec<u8> {
    serde_json::to_vec(names).unwrap_or_default()
}

/// Derives the HMAC key from the cluster key with this `id`. Returns `None` if `keys` has no such key.
fn proof_key(cluster: &ClusterName, keys: &[ClusterKey], id: KeyId) -> Option<hmac::Key> {
    let key = keys.iter().find(|key| key.id() == id)?;
    Some(hmac::Key::new(hmac::HMAC_SHA256, &derive(&key.0, "removals", &[cluster.as_str().as_bytes()])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_holds_only_for_its_key_cluster_and_content() {
        let [old, new] = [1, 2].map(|byte| ClusterKey([byte; 32]));
        let both = [new.clone(), old.clone()];
        let cluster = "default".parse().unwrap();
        let [of_old, of_new] = [&old, &new].map(|key| Removals::of(key.id(), [("web-1".parse().unwrap(), 2)]));
        let mut all = of_old.clone();
        all.merge(&of_new);
        let json = StoredRemovals::new(&all, &cluster, &both).to_json();
        let read = |json: &str| StoredRemovals::from_json(json.as_bytes()).unwrap();

        assert_eq!(read(&json).proven(&cluster, &both), all);
        assert_eq!(read(&json).proven(&cluster, &both[..1]), of_new);
        assert!(read(&json).proven(&"second".parse().unwrap(), &both).is_empty());

        for forged in ["\"web-2\":2", "\"web-1\":1", "\"web-1\":2,\"web-2\":1", ""] {
            assert!(read(&json.replace("\"web-1\":2", forged)).proven(&cluster, &both).is_empty(), "{forged}");
        }

        let many =
            |count| StoredRemovals { version: VERSION, lists: vec![read(&json).lists[0].clone(); count] }.to_json();
        assert_eq!(
            [0, 1].map(|more| StoredRemovals::from_json(many(LISTS_MAX + more).as_bytes()).is_ok()),
            [true, false]
        );

        // An attacker who has stolen the old cluster key authenticates a list of removed backends with it, but labels
        // the list with the id of the new key.
        let mut forged = StoredRemovals::new(&of_old, &cluster, &both[1..]);
        forged.lists[0].key = new.id();
        assert!(forged.proven(&cluster, &both).is_empty());
    }

    #[test]
    fn format_of_the_removals() {
        use scrimp_model::testing::{Growth, check_text};
        let cluster = "shop".parse().unwrap();
        let keys = [ClusterKey([1; 32])];
        let removals = Removals::of(keys[0].id(), [("web-3".parse().unwrap(), 2)]);
        let json = StoredRemovals::new(&removals, &cluster, &keys).to_json();
        let read = |text: &str| StoredRemovals::from_json(text.as_bytes()).ok()?.verified(&cluster, &keys).ok();

        assert_eq!(check_text("removals.json", Growth::Json, &json, read), removals);
        assert_eq!(read(&json.replace("web-3", "web-4")), None);
        assert!((0..json.len()).all(|length| read(&json[..length]).is_none()));
    }
}
