//! The form in which balancers store and exchange their removals. This module does no I/O.

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use scrimp_model::key::{ClusterKey, derive};
use scrimp_model::name::ClusterName;
use scrimp_model::pass::Removals;
use serde::{Deserialize, Serialize};

/// The removals with proofs of their origin. The JSON form: `{"version":1,"removals":{"web-1":1},"proofs":["…"]}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredRemovals {
    version: u32,
    /// The removals. Trust those from a seed store only if they are [proven](StoredRemovals::is_proven).
    pub removals: Removals,
    /// An HMAC-SHA256 under each cluster key of the writer. So the object stays valid while the key is replaced.
    proofs: Vec<String>,
}

impl StoredRemovals {
    /// Wraps removals for a place that needs no proof: the state directory, or a connection between balancers.
    #[must_use]
    pub fn new(removals: Removals) -> Self {
        Self { version: 1, removals, proofs: Vec::new() }
    }

    /// Adds a proof for each key.
    #[must_use]
    pub fn with_proofs(self, cluster: &ClusterName, keys: &[ClusterKey]) -> Self {
        let text = self.proven_text();
        let proof = |key| BASE64_URL_SAFE_NO_PAD.encode(hmac::sign(&proof_key(cluster, key), &text));
        Self { proofs: keys.iter().map(proof).collect(), ..self }
    }

    /// Whether a holder of one of these keys has written the removals for this cluster.
    #[must_use]
    pub fn is_proven(&self, cluster: &ClusterName, keys: &[ClusterKey]) -> bool {
        /// More than a node has keys. Each proof costs a pass over the text.
        const PROOFS_MAX: usize = 16;
        let text = self.proven_text();
        let mut proofs = self.proofs.iter().take(PROOFS_MAX).flat_map(|proof| BASE64_URL_SAFE_NO_PAD.decode(proof));
        proofs.any(|proof| keys.iter().any(|key| hmac::verify(&proof_key(cluster, key), &text, &proof).is_ok()))
    }

    fn proven_text(&self) -> Vec<u8> {
        serde_json::to_vec(&self.removals).unwrap_or_default()
    }

    /// Returns the JSON form. Equal removals and keys give equal text.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Parses the JSON form. Returns `None` if it is malformed or has another version.
    #[must_use]
    pub fn from_json(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok().filter(|stored: &Self| stored.version == 1)
    }
}

fn proof_key(cluster: &ClusterName, key: &ClusterKey) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &derive(&key.0, "removals", &[cluster.as_str().as_bytes()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_holds_only_for_its_keys_cluster_and_content() {
        let [old, new, other] = [1, 2, 3].map(|byte| [ClusterKey([byte; 32])]);
        let cluster = "default".parse().unwrap();
        let removals = Removals([("web-1".parse().unwrap(), 2)].into());
        let json = StoredRemovals::new(removals).with_proofs(&cluster, &[new.clone(), old.clone()].concat()).to_json();
        let read = |json: &str| StoredRemovals::from_json(json.as_bytes()).unwrap();
        assert!(read(&json).is_proven(&cluster, &old) && read(&json).is_proven(&cluster, &new));
        assert!(!read(&json).is_proven(&cluster, &other));
        assert!(!read(&json).is_proven(&"second".parse().unwrap(), &new));
        for forged in ["\"web-2\":2", "\"web-1\":1", "\"web-1\":2,\"web-2\":1", ""] {
            assert!(!read(&json.replace("\"web-1\":2", forged)).is_proven(&cluster, &new), "{forged}");
        }
    }
}
