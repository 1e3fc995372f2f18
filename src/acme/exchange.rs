//! Certificate exchange between balancers. Each balancer publishes an index, and one document per certificate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use scrimp_model::certificate::CertificateName;
use scrimp_model::document::{DOCUMENT_BYTES_MAX, DocumentDigest, Documents};
use scrimp_model::key::ClusterKey;
use scrimp_model::member::NodeId;
use scrimp_model::wire;
use scrimp_sys::watch::Watched as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::chains::{ChainError, Chains, Object};
use super::keys::KeySource;
use crate::reason::Reason;

/// A balancer's state for one certificate name, as it publishes it to the other balancers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) name: CertificateName,
    /// The balancer's certificate for this name: its `notBefore` in Unix seconds, and the digest by which other
    /// balancers fetch it.
    pub(super) certificate: Option<(u64, DocumentDigest)>,
    /// The digest of the balancer's pending ACME challenge for this domain name. Set only if the other balancers need
    /// it to respond to the CA: see [`Challenges`].
    pub(super) challenge: Option<[u8; 32]>,
    /// Whether the balancer is ordering a certificate at the moment.
    pub(super) is_ordering: bool,
    /// Whether the domain resolves to a public IP address, or needs none because it is validated with DNS-01.
    pub(super) is_public: bool,
    /// Why the balancer cannot get a certificate.
    pub(super) problem: Option<Reason>,
    /// The earlier attempts to get a certificate, or `None` if none is known.
    #[serde(with = "wire::added")]
    pub(super) attempts: Option<Attempts>,
}

/// The earlier attempts of all balancers to get the certificate of one name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attempts {
    /// The times of the orders that have failed within the last hour, in Unix milliseconds.
    pub(super) failed_orders: Vec<u64>,
    /// How many balancers have had their turn to order the first certificate. 0 if there is a certificate.
    pub(super) turn: u64,
}

/// A balancer's list of domain names with the state of their certificates, which the other balancers fetch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// One entry for each certificate name that the balancer knows.
    #[serde(with = "wire::parts")]
    pub(super) entries: Vec<Entry>,
    /// Whether an application occupies the balancer's port 443. Such a balancer orders no certificates.
    pub(super) no_https: bool,
    /// The [fingerprint](super::keys::Keys::tag) of the cluster key that the balancer uses to respond to ACME
    /// challenges.
    pub(super) key: Option<String>,
    /// The digests of the other balancers' ACME challenges that this balancer is ready to respond to. A balancer that
    /// orders a certificate waits until all others list its challenge here.
    pub(super) answered: Vec<[u8; 32]>,
    /// How often the balancer was reloaded since its start. Each increase ends the backoffs of the other balancers.
    #[serde(with = "wire::added")]
    pub(super) reloads: Option<u64>,
}

/// The index (list of certificates) of each other balancer, with a digest of that index and of this node's cluster
/// keys. If either changes, the digest no longer matches and the index is fetched again.
pub(super) type Others = BTreeMap<NodeId, (DocumentDigest, Arc<Index>)>;

/// The digests of this balancer's pending ACME challenges that the other balancers need: every TLS-ALPN-01 challenge,
/// and the HTTP-01 challenges for domains in the setting `lb.acme.pass-challenges`.
pub(super) type Challenges = BTreeMap<CertificateName, [u8; 32]>;

/// Whether all other balancers have confirmed that they can respond to the challenge with this digest.
pub(super) fn is_confirmed_by_all(others: &Others, digest: &[u8; 32]) -> bool {
    others.values().all(|(_, index)| index.answered.contains(digest))
}

/// Encodes the documents that other balancers fetch from this one: its certificates, and `index`, which lists their
/// domain names. Names that exceed the index's size limit are left out.
pub(super) fn documents(chains: &Chains, challenges: &Challenges, mut index: Index) -> Documents {
    let mut documents = Documents::default();
    index.key = chains.keys().map(|keys| keys.tag());
    for entry in &mut index.entries {
        entry.challenge = challenges.get(&entry.name).copied();
        entry.certificate = chains.document(&entry.name).map(|(not_before, digest, document)| {
            documents.all.insert(digest, Arc::clone(document));
            (seconds(not_before), digest)
        });
    }

    let mut bytes = wire::encode(&index);
    while bytes.len() > DOCUMENT_BYTES_MAX {
        index.entries.truncate(index.entries.len() * 9 / 10);
        bytes = wire::encode(&index);
    }

    documents.set_index(bytes);
    documents
}

/// Converts a time to Unix seconds.
pub(super) fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO).as_secs()
}

/// A handle that adds certificates from other balancers and from certificate stores.
#[derive(Debug, Clone)]
pub struct Inbox {
    pub(super) chains: watch::Sender<Arc<Chains>>,
    pub(super) others: watch::Sender<Arc<Others>>,
    pub(super) documents: watch::Sender<Arc<Documents>>,
    pub(super) may_order: watch::Sender<bool>,
    pub(super) keys: KeySource,
}

impl Inbox {
    /// Parses an index from another balancer, and returns it with the documents that this balancer needs from it.
    ///
    /// # Errors
    /// If the index is malformed.
    pub fn read(&self, index: &[u8]) -> Result<(Index, Vec<DocumentDigest>), String> {
        let index: Index = wire::decode(index).ok_or("the index is malformed")?;

        let chains = self.chains.get();

        let is_wanted = |name: &CertificateName, not_before: u64, digest: DocumentDigest| {
            let Some((own_not_before, own_digest, _)) = chains.document(name) else { return true };
            // `notBefore` has a resolution of one second. On a tie, fetch the peer's certificate if the key of ours is
            // derived from an old cluster key: the peer's may already use the new one.
            let is_later = (seconds(own_not_before), !chains.has_old_key(name)) < (not_before, true);
            // If our certificate is not from the configured CA, fetch the peer's whenever it differs, even if it looks
            // older: issue dates from two CAs cannot be compared.
            own_digest != digest && (is_later || chains.has_other_ca(name))
        };

        let mut wanted = Vec::new();
        for entry in &index.entries {
            if let Some((not_before, digest)) = entry.certificate
                && is_wanted(&entry.name, not_before, digest)
            {
                wanted.push(digest);
            }
        }
        Ok((index, wanted))
    }

    /// Adds a certificate from another balancer, unless the current one is at least as new.
    ///
    /// # Errors
    /// If the certificate is malformed, or this cluster cannot use it.
    pub fn add(&self, document: &[u8]) -> Result<(), ChainError> {
        let issued = wire::decode(document).ok_or(ChainError::Unreadable)?;

        let mut result = Ok(false);
        self.chains.send_if_modified(|chains| {
            result = Arc::make_mut(chains).add(&issued, SystemTime::now());
            result == Ok(true)
        });
        result.map(drop)
    }

    /// Adds the certificates from the JSON that [`Inbox::to_json`] wrote. Returns how many were accepted.
    ///
    /// # Errors
    /// If the JSON is damaged or has another version.
    pub fn restore(&self, object: &[u8]) -> Result<usize, String> {
        let Object { certificates, .. } = wire::decode_stored(object, 1)?;

        let mut count = 0;
        self.chains.send_if_modified(|chains| {
            let chains = Arc::make_mut(chains);
            // Skip rejected certificates silently: they date from before a change of the cluster key.
            count = certificates.iter().filter(|issued| chains.add(issued, SystemTime::now()) == Ok(true)).count();
            count > 0
        });
        Ok(count)
    }

    /// Serializes all certificates as JSON for a certificate store. The JSON holds no private key.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        self.chains.get().to_json()
    }

    /// Whether there are no certificates.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.chains.get().dates().next().is_none()
    }

    /// Replaces the cluster keys. New certificates use the first one. If the keys have changed, the other balancers and
    /// the stores are read again: they may have certificates that the former keys could not verify.
    pub fn rekey(&self, secrets: &[ClusterKey]) {
        let keys = self.keys.derive(secrets);
        self.chains.send_modify(|chains| Arc::make_mut(chains).set_keys(keys));

        // Wake the task that exchanges certificates with the other balancers, so that it fetches their certificate
        // lists again and checks them with the new keys.
        self.documents.send_modify(|_| ());
    }

    /// Returns a fingerprint of the cluster keys in use, which changes whenever they do.
    pub(super) fn key_tags(&self) -> String {
        self.chains.get().key_tags()
    }

    /// Allows ordering certificates from the CA. Call it after the certificate stores were read, so that no stored
    /// certificate is ordered again.
    pub fn start_orders(&self) {
        self.may_order.send_replace(true);
    }

    /// Stores the index (list of certificates) that the balancer `node` has published. Call it only after the needed
    /// certificates from that index were fetched and added.
    pub fn record_index(&self, node: NodeId, digest: DocumentDigest, index: Index) {
        self.others.send_modify(|others| {
            Arc::make_mut(others).insert(node, (digest, Arc::new(index)));
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_of_the_index() {
        use scrimp_model::testing::{Growth, check_format};
        let problem = Some(Reason::new("no").with_fix("mend it"));
        let entry = Entry {
            name: "a.de".parse().unwrap(),
            certificate: Some((5, [1; 16])),
            challenge: Some([2; 32]),
            is_ordering: true,
            is_public: false,
            problem,
            attempts: None,
        };
        let index = Index {
            entries: vec![entry.clone()],
            no_https: true,
            key: Some("tag".into()),
            answered: vec![[3; 32]],
            reloads: None,
        };

        check_format("certificates-index", Growth::Bytes, wire::encode(&index), wire::decode::<Index>);

        let attempts = Some(Attempts { failed_orders: vec![6], turn: 7 });
        let failing = Index { entries: vec![Entry { attempts, ..entry.clone() }], reloads: Some(8), ..index.clone() };
        check_format("certificates-index-attempts", Growth::Bytes, wire::encode(&failing), wire::decode::<Index>);

        let newer = (vec![wire::Part(Some((entry, "new field")))], index.no_https, &index.key, &index.answered);
        assert_eq!(wire::decode(&wire::encode(&newer)), Some(index));
    }
}
