//! The TLS keys that are derived from a backend key, and their verifiers. This module does no I/O.
//!
//! During a key rotation, a node with several cluster keys has one backend key for each. Its SNI lists the tags of all
//! of them. The balancer chooses the first key that it can derive, and sends its tag as the CA name in the
//! `CertificateRequest`.

use std::sync::Arc;
use std::{fmt, io};

use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::sign::any_eddsa_type;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use scrimp_model::key::{ClusterKey, derive};
use scrimp_model::pass::{BackendKey, Credentials, PassDigest};

use super::PROVIDER;

/// The bytes in front of the seed in an Ed25519 private key in PKCS #8 (RFC 8410, 10.3).
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// The last label of the SNI.
const SUFFIX: &str = ".scrimp";

/// A public identifier of a backend key, derived from the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Tag(u64);

impl Tag {
    fn of(key: &BackendKey) -> Self {
        let [a, b, c, d, e, f, g, h, ..] = derive(&key.0, "tunnel key tag", &[]);
        Self(u64::from_be_bytes([a, b, c, d, e, f, g, h]))
    }

    fn as_authority(self) -> DistinguishedName {
        DistinguishedName::in_sequence(&self.0.to_be_bytes())
    }
}

/// The SNI that a node sends: `DIGEST.TAG.scrimp`, in hexadecimal. `DIGEST` identifies the node's credential, and there
/// is one `TAG` to identify each of its keys.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Name {
    pub(super) pass: PassDigest,
    tags: Vec<Tag>,
}

impl Name {
    /// Parses an SNI. Returns `None` if it does not have the form `DIGEST.TAG.scrimp`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut labels = text.strip_suffix(SUFFIX)?.split('.');
        let pass = PassDigest(u128::from_str_radix(labels.next()?, 16).ok()?.to_be_bytes());
        let tags = labels.map(|label| u64::from_str_radix(label, 16).ok().map(Tag)).collect::<Option<_>>()?;
        Some(Self { pass, tags })
    }

    /// Returns the first backend key listed in this SNI that is derived from one of `cluster_keys`, or `None` if there
    /// is none.
    pub(super) fn find_key(&self, cluster_keys: &[ClusterKey]) -> Option<BackendKey> {
        let keys = cluster_keys.iter().map(|cluster_key| BackendKey::of(self.pass, cluster_key));
        let listed = keys.filter_map(|key| {
            let tag = Tag::of(&key);
            Some((self.tags.iter().position(|listed| *listed == tag)?, key))
        });
        listed.min_by_key(|(position, _)| *position).map(|(_, key)| key)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pass.fmt(f)?;
        self.tags.iter().try_for_each(|tag| write!(f, ".{:016x}", tag.0))?;
        f.write_str(SUFFIX)
    }
}

/// For the fuzzer: reads any bytes as an SNI.
#[cfg(feature = "testing")]
pub(crate) fn check_server_name(bytes: &[u8]) {
    if let Some(name) = Name::parse(&String::from_utf8_lossy(bytes)) {
        assert_eq!(Name::parse(&name.to_string()), Some(name));
    }
}

/// The key pairs of the node and of the balancer, both derived from one backend key.
#[derive(Debug)]
pub(super) struct Keys {
    tag: Tag,
    node: Arc<CertifiedKey>,
    pub(super) balancer: Arc<CertifiedKey>,
}

impl Keys {
    fn of(key: &BackendKey) -> io::Result<Self> {
        let pair = |purpose| key_pair(&derive(&key.0, purpose, &[])).map_err(io::Error::other);
        Ok(Self { tag: Tag::of(key), node: pair("tunnel node key")?, balancer: pair("tunnel balancer key")? })
    }
}

fn key_pair(seed: &[u8; 32]) -> Result<Arc<CertifiedKey>, Error> {
    let private = any_eddsa_type(&[&PKCS8_PREFIX[..], seed].concat().into())?;
    let public = private.public_key().ok_or(CertificateError::BadEncoding)?.to_vec();
    Ok(Arc::new(CertifiedKey::new(vec![public.into()], private)))
}

/// Whether `presented` is the public key of `pair`.
fn is_key_of(pair: &CertifiedKey, presented: &CertificateDer<'_>) -> bool {
    pair.cert.first().is_some_and(|public| public.as_ref() == presented.as_ref())
}

/// The TLS keys and the SNI of the node that opens a tunnel connection to a balancer.
#[derive(Debug)]
pub(super) struct NodeSide {
    pub(super) name: Name,
    keys: Vec<Keys>,
}

impl NodeSide {
    pub(super) fn new(credentials: &Credentials) -> io::Result<Self> {
        let pass = credentials.pass.digest();
        let further = credentials.cluster_keys.iter().skip(1).map(|cluster_key| BackendKey::of(pass, cluster_key));
        let backend_keys = std::iter::once(credentials.key.clone()).chain(further);
        let keys = backend_keys.map(|key| Keys::of(&key)).collect::<io::Result<Vec<_>>>()?;
        Ok(Self { name: Name { pass, tags: keys.iter().map(|keys| keys.tag).collect() }, keys })
    }
}

impl ResolvesClientCert for NodeSide {
    fn resolve(&self, authorities: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let chosen = self.keys.iter().find(|keys| authorities.contains(&keys.tag.as_authority().as_ref()))?;
        Some(Arc::clone(&chosen.node))
    }

    fn only_raw_public_keys(&self) -> bool {
        true
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The methods that the verifiers of both sides share: they accept only raw Ed25519 keys, and only in TLS 1.3.
macro_rules! verify_raw_ed25519_keys {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &PROVIDER.signature_verification_algorithms;
            verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signature, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for NodeSide {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_known = self.keys.iter().any(|keys| is_key_of(&keys.balancer, presented));
        if is_known { Ok(ServerCertVerified::assertion()) } else { Err(CertificateError::UnknownIssuer.into()) }
    }

    verify_raw_ed25519_keys!();
}

/// The keys of the balancer for one connection.
#[derive(Debug)]
pub(super) struct BalancerSide {
    pub(super) keys: Keys,
    authority: [DistinguishedName; 1],
}

impl BalancerSide {
    pub(super) fn new(key: &BackendKey) -> io::Result<Self> {
        let keys = Keys::of(key)?;
        Ok(Self { authority: [keys.tag.as_authority()], keys })
    }
}

impl ClientCertVerifier for BalancerSide {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.authority
    }

    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let is_known = is_key_of(&self.keys.node, presented);
        if is_known { Ok(ClientCertVerified::assertion()) } else { Err(CertificateError::UnknownIssuer.into()) }
    }

    verify_raw_ed25519_keys!();
}

#[cfg(test)]
mod tests {
    use scrimp_model::testing::{backend, vector, vector_bytes};

    use super::*;
    use crate::tls::Purpose;
    use crate::wire::{self, Hello};

    #[tokio::test]
    async fn handshake_matches_the_vectors() {
        let side = NodeSide::new(&backend()).unwrap();
        assert_eq!(vector("server name"), side.name.to_string());
        assert_eq!(vector_bytes("node public key"), side.keys[0].node.cert[0].as_ref());
        assert_eq!(vector_bytes("balancer public key"), side.keys[0].balancer.cert[0].as_ref());

        let mut hello = Vec::new();
        wire::send(&mut hello, &Hello { purpose: Purpose::Spare, pass: (*backend().pass).clone() }).await.unwrap();
        assert_eq!(vector_bytes("hello"), hello);
    }

    #[test]
    fn each_side_accepts_only_the_key_of_the_other() {
        let credentials = crate::tests::invited("web-1");
        let node = NodeSide::new(&credentials).unwrap();
        let balancer = BalancerSide::new(&credentials.key).unwrap();
        let own = &balancer.keys;
        let foreign = Keys::of(&BackendKey([9; 32])).unwrap();
        let name = ServerName::try_from("a").unwrap();
        let now = UnixTime::now();

        let accepted = [&own.node, &own.balancer, &foreign.node, &foreign.balancer].map(|pair| {
            let key = &pair.cert[0];
            (
                balancer.verify_client_cert(key, &[], now).is_ok(),
                node.verify_server_cert(key, &[], &name, &[], now).is_ok(),
            )
        });
        assert_eq!(accepted, [(true, false), (false, true), (false, false), (false, false)]);
    }
}
