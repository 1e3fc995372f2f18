//! The public keys of deployers, in the format of `authorized_keys`. This module does no I/O.

use std::fmt;

use ssh_key::PublicKey;
use ssh_key::public::KeyData;

use super::signature::{fingerprint, is_supported};

/// Maximum number of keys in a list.
const DEPLOYERS_MAX: usize = 100;

/// Maximum size of a key's type and Base64. With it, the keys of a list always fit into a parcel.
const KEY_BYTES_MAX: usize = 2048;

/// Maximum number of characters that are kept of a key's comment.
const COMMENT_CHARS_MAX: usize = 80;

/// The starts of the names of all key types. No option starts like that.
const TYPE_PREFIXES: [&str; 3] = ["ssh-", "ecdsa-", "sk-"];

/// A public key that may sign parcels. It is displayed as its fingerprint and its comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deployer {
    key: KeyData,
    /// The key's type and its Base64.
    encoded: String,
    comment: String,
}

/// One or more different keys. They are displayed as a file that [`Deployers::parse`] reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deployers(Vec<Deployer>);

/// Why a file of public keys is refused. No message quotes the file, because it could be a private key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDeployers {
    /// The line with this number restricts its key.
    #[error("line {0} has options, but a deployer is root on the machines: use a copy of the file without that line")]
    Options(usize),
    /// The line with this number has no key.
    #[error("line {0} is not a public SSH key: copy the one line of a file like ~/.ssh/id_ed25519.pub")]
    Malformed(usize),
    /// The line with this number has a certificate, or a key of another type or size.
    #[error("line {0} is not an Ed25519 key, an ECDSA key, or an RSA key of 2048 to 8192 bits: remove that line")]
    Unsupported(usize),
    /// The file has no key, or too many.
    #[error("list 1 to {DEPLOYERS_MAX} public SSH keys, one on each line")]
    Count,
}

impl Deployer {
    /// Returns the fingerprint as `ssh-keygen -l` prints it, as in `SHA256:nThbg6kX…`.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        fingerprint(&self.key)
    }

    /// Returns the key's comment, such as `ada@laptop`. It is short and printable, and can be empty.
    #[must_use]
    pub fn comment(&self) -> &str {
        &self.comment
    }

    fn parse(line: &str, number: usize) -> Result<Self, InvalidDeployers> {
        let is_type = |word: &&str| TYPE_PREFIXES.iter().any(|prefix| word.starts_with(prefix));
        let words: Vec<&str> = line.split_whitespace().collect();
        let (kind, base64, comment) = match &words[..] {
            [kind, base64, comment @ ..] if is_type(kind) => (kind, base64, comment.join(" ")),
            [_, rest @ ..] if rest.iter().any(is_type) => return Err(InvalidDeployers::Options(number)),
            _ => return Err(InvalidDeployers::Malformed(number)),
        };
        (!kind.contains("-cert-")).ok_or(InvalidDeployers::Unsupported(number))?;

        let encoded = format!("{kind} {base64}");
        let key = KeyData::from(PublicKey::from_openssh(&encoded).map_err(|_| InvalidDeployers::Malformed(number))?);
        (is_supported(&key) && encoded.len() <= KEY_BYTES_MAX).ok_or(InvalidDeployers::Unsupported(number))?;

        let comment = comment.chars().filter(|c| !c.is_control()).take(COMMENT_CHARS_MAX).collect();
        Ok(Self { key, encoded, comment })
    }
}

impl Deployers {
    /// Reads a file like `authorized_keys`. It skips empty lines, comments and repeated keys.
    pub fn parse(text: &str) -> Result<Self, InvalidDeployers> {
        let mut deployers = Self(Vec::new());
        for (line, number) in text.replace("\r\n", "\n").split(['\n', '\r']).zip(1..) {
            // Files that were joined with `cat` can have a byte order mark on any line.
            let line = line.trim_start_matches('\u{feff}').trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            let deployer = Deployer::parse(line, number)?;
            if deployers.find(&deployer.key).is_none() {
                (deployers.0.len() < DEPLOYERS_MAX).ok_or(InvalidDeployers::Count)?;
                deployers.0.push(deployer);
            }
        }

        if deployers.0.is_empty() { Err(InvalidDeployers::Count) } else { Ok(deployers) }
    }

    /// Returns the deployers in the order of their file.
    pub fn iter(&self) -> impl Iterator<Item = &Deployer> {
        self.0.iter()
    }

    /// Whether both have the same keys, in any order and with any comments.
    #[must_use]
    pub fn has_same_keys(&self, other: &Self) -> bool {
        self.0.len() == other.0.len() && self.iter().all(|deployer| other.find(&deployer.key).is_some())
    }

    pub(super) fn find(&self, key: &KeyData) -> Option<&Deployer> {
        self.iter().find(|deployer| deployer.key == *key)
    }
}

impl fmt::Display for Deployer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(format!("{} {}", self.fingerprint(), self.comment).trim_end())
    }
}

impl fmt::Display for Deployers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter().try_for_each(|one| writeln!(f, "{}", format!("{} {}", one.encoded, one.comment).trim_end()))
    }
}
