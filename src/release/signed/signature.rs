//! The signatures of `ssh-keygen -Y sign`. `ssh-key` parses them, and aws-lc verifies them. This module does no I/O.
//!
//! OpenSSH specifies the formats in its files PROTOCOL.sshsig and PROTOCOL.u2f.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use aws_lc_rs::signature::{self as lc, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use ssh_key::encoding::Decoder;
use ssh_key::public::{KeyData, RsaPublicKey};
use ssh_key::{Algorithm, EcdsaCurve, HashAlg, SshSig};

use crate::digest::Digest;

/// The argument of `ssh-keygen -n`. A signature for another purpose, as for a Git commit, has another one.
const NAMESPACE: &str = "scrimp-parcel";

/// Maximum size of a signature's text. That of the largest RSA key has 3 KiB.
pub(super) const SIGNATURE_BYTES_MAX: usize = 8 * 1024;

/// The sizes of the RSA keys that aws-lc accepts.
const RSA_BITS: RangeInclusive<u32> = 2048..=8192;

/// The flag with which a security key says that somebody has touched it.
const USER_PRESENT: u8 = 1;

/// A detached signature of a parcel, which is well-formed but not verified. Its text is that of `ssh-keygen`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Signature {
    text: String,
    parsed: Box<SshSig>,
}

/// The error for a text that is no [`Signature`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the signature is not one of `ssh-keygen -Y sign -n {NAMESPACE}`")]
pub struct InvalidSignature;

impl Signature {
    /// Returns the key that the signature names.
    pub(super) fn key(&self) -> &KeyData {
        self.parsed.public_key()
    }

    /// Whether the signature covers the SHA-512 hash of the parcel. Otherwise it covers its [`Digest`].
    pub(super) fn uses_sha512(&self) -> bool {
        self.parsed.hash_alg() == HashAlg::Sha512
    }

    /// Whether [its key](Self::key) has signed the parcel with this hash.
    pub(super) fn covers(&self, hash: &[u8]) -> bool {
        SshSig::signed_data_for_prehash(NAMESPACE, self.parsed.hash_alg(), hash)
            .is_ok_and(|message| verify(self.key(), self.parsed.signature(), &message).is_some())
    }
}

/// Whether signatures of `key` can be verified.
pub(super) fn is_supported(key: &KeyData) -> bool {
    match key {
        KeyData::Ed25519(_) | KeyData::Ecdsa(_) | KeyData::SkEd25519(_) | KeyData::SkEcdsaSha2NistP256(_) => true,
        KeyData::Rsa(key) => RSA_BITS.contains(&key.key_size()),
        _ => false,
    }
}

/// Returns the fingerprint of `key`, as `ssh-keygen -l` prints it.
pub(super) fn fingerprint(key: &KeyData) -> String {
    key.fingerprint(HashAlg::Sha256).to_string()
}

fn verify(key: &KeyData, signature: &ssh_key::Signature, message: &[u8]) -> Option<()> {
    let bytes = signature.as_bytes();
    match (key, signature.algorithm()) {
        (KeyData::Ed25519(key), Algorithm::Ed25519) => verify_ed25519(&key.0, bytes, message),
        (KeyData::Ecdsa(key), Algorithm::Ecdsa { curve }) if curve == key.curve() => {
            verify_ecdsa(curve, key.as_sec1_bytes(), bytes, message)
        }
        // Without a hash, the algorithm is that with SHA-1.
        (KeyData::Rsa(key), Algorithm::Rsa { hash: Some(hash) }) => verify_rsa(key, hash, bytes, message),
        (KeyData::SkEd25519(key), Algorithm::SkEd25519) => {
            let (bytes, message) = of_security_key(key.application(), bytes, message)?;
            verify_ed25519(&key.public_key().0, bytes, &message)
        }
        (KeyData::SkEcdsaSha2NistP256(key), Algorithm::SkEcdsaSha2NistP256) => {
            let (bytes, message) = of_security_key(key.application(), bytes, message)?;
            verify_ecdsa(EcdsaCurve::NistP256, key.ec_point().as_bytes(), bytes, &message)
        }
        _ => None,
    }
}

fn verify_ed25519(key: &[u8], signature: &[u8], message: &[u8]) -> Option<()> {
    UnparsedPublicKey::new(&lc::ED25519, key).verify(message, signature).ok()
}

fn verify_ecdsa(curve: EcdsaCurve, key: &[u8], signature: &[u8], message: &[u8]) -> Option<()> {
    let (algorithm, width) = match curve {
        EcdsaCurve::NistP256 => (&lc::ECDSA_P256_SHA256_FIXED, 32),
        EcdsaCurve::NistP384 => (&lc::ECDSA_P384_SHA384_FIXED, 48),
        EcdsaCurve::NistP521 => (&lc::ECDSA_P521_SHA512_FIXED, 66),
    };

    // SSH writes the two numbers with their lengths, and aws-lc reads them with a fixed width.
    let mut decoder = Decoder::from_bytes(signature).ok()?;
    let mut fixed = vec![0; 2 * width];
    for number in fixed.chunks_mut(width) {
        decoder.read_mpint_bytes(number).ok()?;
    }

    UnparsedPublicKey::new(algorithm, key).verify(message, &fixed).ok()
}

fn verify_rsa(key: &RsaPublicKey, hash: HashAlg, signature: &[u8], message: &[u8]) -> Option<()> {
    let algorithm = match hash {
        HashAlg::Sha256 => &lc::RSA_PKCS1_2048_8192_SHA256,
        HashAlg::Sha512 => &lc::RSA_PKCS1_2048_8192_SHA512,
        _ => return None,
    };
    let key = RsaPublicKeyComponents { n: key.n().as_bytes(), e: key.e().as_bytes() };
    key.verify(algorithm, message, signature).ok()
}

/// Returns the bare signature of a security key, and what the device has signed. Like sshd, this requires a touch.
fn of_security_key<'a>(application: &str, signature: &'a [u8], message: &[u8]) -> Option<(&'a [u8], Vec<u8>)> {
    let (bare, flags_and_counter) = signature.split_last_chunk::<5>()?;
    let signed = [&Digest::of(application.as_bytes()).0[..], flags_and_counter, &Digest::of(message).0].concat();
    (flags_and_counter[0] & USER_PRESENT != 0).then_some((bare, signed))
}

impl TryFrom<String> for Signature {
    type Error = InvalidSignature;

    fn try_from(text: String) -> Result<Self, InvalidSignature> {
        (text.len() <= SIGNATURE_BYTES_MAX).ok_or(InvalidSignature)?;
        let parsed = SshSig::from_pem(&text).map_err(|_| InvalidSignature)?;
        (parsed.namespace() == NAMESPACE).ok_or(InvalidSignature)?;
        Ok(Self { text, parsed: Box::new(parsed) })
    }
}

impl FromStr for Signature {
    type Err = InvalidSignature;

    fn from_str(text: &str) -> Result<Self, InvalidSignature> {
        text.to_owned().try_into()
    }
}

impl From<Signature> for String {
    fn from(signature: Signature) -> Self {
        signature.text
    }
}

impl fmt::Display for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Signature({})", fingerprint(self.key()))
    }
}
