//! Seals the messages of a simulated host. Encryption takes time and memory, so most simulations only append a label
//! that identifies the key.

use std::sync::Arc;

use scrimp_model::key::{ClusterKey, KeyId};
use scrimp_model::pass::PassDigest;

use crate::keyring::{Keyring, Seal, Sender};
use crate::seal::{Cipher, OpenError, Opened};

/// The length of the label that the simulation appends to a message instead of encrypting it. The label identifies the
/// encryption key: 1 byte for its kind, and 16 for the digest of a credential (pass) or the first bytes of the key that
/// backends share.
const LABEL_BYTES: usize = 1 + 16;

/// Encrypts and decrypts messages like the driver, or pretends to.
pub(super) struct Envelope {
    pub(super) keyring: Arc<Keyring>,
    cipher: Option<Cipher>,
    /// If the simulation skips encryption: the id of the cluster key that every sender is assumed to have, or to have
    /// been invited with.
    issuer: KeyId,
}

impl Envelope {
    pub(super) fn new(keyring: Arc<Keyring>, encrypts: bool) -> Self {
        Self { cipher: encrypts.then(|| Cipher::new(Arc::clone(&keyring))), keyring, issuer: ClusterKey([1; 32]).id() }
    }

    pub(super) fn rekey(&mut self, keyring: Arc<Keyring>) {
        if let Some(cipher) = &mut self.cipher {
            cipher.rekey(Arc::clone(&keyring));
        }
        self.keyring = keyring;
    }

    pub(super) fn begin_sessions(&mut self) {
        if let Some(cipher) = &mut self.cipher {
            cipher.begin_sessions();
        }
    }

    /// Seals a message. Returns `None` if the host does not have the key.
    pub(super) fn seal(&mut self, seal: Seal, mut message: Vec<u8>) -> Option<Vec<u8>> {
        if let Some(cipher) = &mut self.cipher {
            return cipher.seal(seal, &message);
        }

        let (kind, name) = match seal {
            Seal::Cluster(_) => (0, [0; 16]),
            Seal::ToBalancer => (1, self.keyring.pass.0),
            Seal::ToBackend(pass, _) => (2, pass.0),
            Seal::Mesh => (3, *self.keyring.mesh.first()?.0.first_chunk()?),
        };

        message.push(kind);
        message.extend(name);
        Some(message)
    }

    pub(super) fn open<'a>(&mut self, datagram: &'a mut [u8]) -> Result<Opened<'a>, OpenError> {
        if let Some(cipher) = &mut self.cipher {
            return cipher.open(datagram);
        }

        let (message, [kind, name @ ..]) = datagram.split_last_chunk::<LABEL_BYTES>().ok_or(OpenError::Malformed)?;
        let sender = match (kind, self.keyring.is_invited()) {
            (0, false) => Sender::Holder(self.issuer),
            (0, true) => return Err(OpenError::NoClusterKey),
            (1, false) => Sender::Invited(PassDigest(*name), self.issuer),
            (2, true) if *name == self.keyring.pass.0 => Sender::Balancer,
            (3, _) if self.keyring.mesh.iter().any(|key| key.0.starts_with(name)) => Sender::Mesh,
            _ => return Err(OpenError::NotForThisNode),
        };

        Ok(Opened { sender, message })
    }
}
