//! Key derivation: the P-256 keys of the account and of all certificates come from the cluster
//! key, so no balancer has to send or store a private key. This module does no I/O.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use rustls_pki_types::PrivatePkcs8KeyDer;
use scrimp_model::key::{ClusterKey, derive};
use scrimp_model::name::ClusterName;
use scrimp_model::redact;
use serde_json::{Value, json};

/// The order of the curve P-256, big-endian. A valid private key is smaller than this number.
const P256_ORDER: [u8; 32] = [
    0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xbc, 0xe6, 0xfa, 0xad, 0xa7,
    0x17, 0x9e, 0x84, 0xf3, 0xb9, 0xca, 0xc2, 0xfc, 0x63, 0x25, 0x51,
];

/// The fixed PKCS#8 prefix of a P-256 key without its public key. The 32 bytes of the private key follow it.
const PKCS8_HEAD: [u8; 35] = [
    0x30, 0x41, 2, 1, 0, 0x30, 0x13, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3,
    1, 7, 4, 0x27, 0x30, 0x25, 2, 1, 1, 4, 0x20,
];

/// The cluster and the CA for which [`Keys`] are derived from the cluster keys.
#[derive(Debug, Clone)]
pub(super) struct KeySource {
    pub(super) cluster: ClusterName,
    /// The URL of the CA's directory.
    pub(super) directory: Box<str>,
}

impl KeySource {
    pub(super) fn derive(&self, secrets: &[ClusterKey]) -> Vec<Arc<Keys>> {
        secrets.iter().map(|secret| Arc::new(Keys::new(secret, &self.cluster, &self.directory))).collect()
    }
}

/// The keys that a cluster uses with one CA.
pub(super) struct Keys {
    secret: ClusterKey,
    /// The cluster's name and the CA's directory URL. They are inputs of the key derivation, so that each cluster has a
    /// separate ACME account at each CA.
    scope: String,
    /// The URL of the CA's directory, without a password or a query.
    authority: String,
    thumbprint: Box<str>,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keys({:?})", self.scope)
    }
}

impl Keys {
    pub(super) fn new(secret: &ClusterKey, cluster: &ClusterName, directory: &str) -> Self {
        let scope = format!("{cluster} {directory}");
        let authority = redact::url(directory);
        let mut keys = Self { secret: secret.clone(), scope, authority, thumbprint: "".into() };

        // The thumbprint is a hash of the JWK, whose members `jwk` writes in the order that RFC 7638 requires.
        let digest = digest(&SHA256, jwk(&keys.account()).to_string().as_bytes());
        keys.thumbprint = BASE64_URL_SAFE_NO_PAD.encode(digest).into();
        keys
    }

    /// Returns the URL of the CA's directory, without secrets. It identifies the CA in a stored certificate.
    pub(super) fn authority(&self) -> &str {
        &self.authority
    }

    /// Returns the key of the account.
    pub(super) fn account(&self) -> PrivatePkcs8KeyDer<'static> {
        self.private_key("acme account", &self.scope)
    }

    /// Returns the thumbprint of the account's key, which is part of the response to every challenge (RFC 8555, 8.1).
    pub(super) fn thumbprint(&self) -> &str {
        &self.thumbprint
    }

    /// Returns the key of the certificate that results from an order.
    pub(super) fn certificate(&self, order: &str) -> PrivatePkcs8KeyDer<'static> {
        self.private_key("acme certificate", order)
    }

    /// Returns a MAC that proves that a certificate comes from a balancer with these keys. `parts` are its name, its
    /// CA, its order and its chain.
    pub(super) fn proof(&self, parts: [&str; 4]) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(derive(&self.secret.0, "acme proof", &[parts.join("\n").as_bytes()]))
    }

    /// Returns a public fingerprint of the cluster key. It is the same on all balancers with this key, whichever CA
    /// they use.
    pub(super) fn tag(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(&derive(&self.secret.0, "acme tag", &[])[..12])
    }

    /// Whether `proof` is the MAC that [`Keys::proof`] computes for a certificate's `parts`.
    pub(super) fn is_proof(&self, proof: &str, parts: [&str; 4]) -> bool {
        verify_slices_are_equal(self.proof(parts).as_bytes(), proof.as_bytes()).is_ok()
    }

    /// Derives a P-256 key from the cluster key. The derivation includes a counter, which is incremented until the
    /// result is a valid private key.
    fn private_key(&self, purpose: &str, context: &str) -> PrivatePkcs8KeyDer<'static> {
        let mut scalar = [0; 32];
        for counter in 0..=u8::MAX {
            scalar = derive(&self.secret.0, purpose, &[&[counter], context.as_bytes()]);
            if scalar != [0; 32] && scalar < P256_ORDER {
                break;
            }
        }

        [&PKCS8_HEAD[..], &scalar].concat().into()
    }
}

/// Returns the public key of a derived key as an uncompressed point: 4, x, y.
pub(super) fn public_key_of(key: &PrivatePkcs8KeyDer<'_>) -> Vec<u8> {
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key.secret_pkcs8_der())
        .map(|pair| pair.public_key().as_ref().to_vec())
        .expect("derived keys are valid")
}

/// Returns the public key of a derived key as a JWK (RFC 7517).
pub(super) fn jwk(key: &PrivatePkcs8KeyDer<'_>) -> Value {
    let point = public_key_of(key);
    let (x, y) = point[1..].split_at(32);
    let [x, y] = [x, y].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
    json!({ "crv": "P-256", "kty": "EC", "x": x, "y": y })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(byte: u8, cluster: &str, directory: &str) -> Keys {
        Keys::new(&ClusterKey([byte; 32]), &cluster.parse().unwrap(), directory)
    }

    #[test]
    fn derived_keys_never_change() {
        // These values must never change: balancers of different versions share the account and the certificates.
        let keys = keys(7, "default", "https://ca.example/directory");
        assert_eq!(keys.thumbprint(), "_0rPi9t1ogm7uKh5sJLVPkxFJahrfU-IM8mUPZtnVeY");
        let public = public_key_of(&keys.certificate("https://ca.example/order/1"));
        assert_eq!(BASE64_URL_SAFE_NO_PAD.encode(&public[1..9]), "VukXDwgFXrk");
    }

    #[test]
    fn account_depends_on_secret_cluster_and_authority() {
        let all = [("a", "x", 1), ("b", "x", 1), ("a", "y", 1), ("a", "x", 2)];
        let mut thumbprints = all.map(|(cluster, url, byte)| keys(byte, cluster, url).thumbprint.clone());
        thumbprints.sort();
        assert!(thumbprints.windows(2).all(|pair| pair[0] != pair[1]), "{thumbprints:?}");
    }
}
