//! Authenticated encryption of datagrams. To "seal" is to encrypt, to "open" is to decrypt and verify, and an
//! "envelope" is the encrypted message. Forged, damaged, foreign and replayed messages are rejected.
//!
//! ```text
//! offset  length
//!  0       1      the kind of key (see `keyring`), 0x58 to 0x5b
//!  1       1      for a cluster key, the first byte of its id; else 0
//!  2      16      session: random, new for each key of a process
//! 18       4      counter, from 1
//! 22      16      only from an invited backend to a balancer: the digest of the backend's pass
//!          …      ciphertext and its tag of 16 bytes (AES-256-GCM-SIV, RFC 8452)
//! ```
//!
//! The header is authenticated too. Each session has its own encryption key: HKDF-SHA256 (RFC 5869) of the secret, the
//! kind, the session and the cluster's name. So the two directions of a backend key differ. The counter is the nonce,
//! and no pair of key and nonce is used twice, however many nodes share a secret.
//!
//! This module does no I/O.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::rand;
use scrimp_model::key::derive;
use scrimp_model::pass::PassDigest;

use super::keyring::{Keyring, Seal, Sender};
use super::replay::Window;

const SESSION_BYTES: usize = 16;
const HEADER_BYTES: usize = 2 + SESSION_BYTES + 4;
const TAG_BYTES: usize = 16;

/// Maximum number of bytes that encryption adds to a message.
pub(crate) const OVERHEAD_BYTES: usize = overhead_bytes(Seal::ToBalancer);

/// Maximum number of encryption sessions that are remembered for sending, and likewise for receiving.
const SESSIONS_MAX: usize = 8192;

/// When the table of encryption sessions is full, the sessions of a key that has more than this many are evicted first.
/// A process uses only one session per key, so an honest backend never has that many in use.
const SESSIONS_SHARE: usize = SESSIONS_MAX / 8;

/// Returns how many bytes encryption with this key adds to a message.
pub(crate) const fn overhead_bytes(seal: Seal) -> usize {
    HEADER_BYTES + TAG_BYTES + if matches!(seal, Seal::ToBalancer) { size_of::<PassDigest>() } else { 0 }
}

/// Why a received datagram cannot be decrypted, or is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenError {
    /// The datagram is too short, or its header has an unknown kind of key.
    Malformed,
    /// The datagram is encrypted with a cluster key that this node does not have, although it has others.
    UnknownKey,
    /// The datagram is encrypted with a cluster key, but this node has none, because it has joined by invitation.
    NoClusterKey,
    /// The datagram is encrypted for another kind of node, or with a backend-to-backend (mesh) key that this node
    /// lacks. Both are normal while a node joins.
    NotForThisNode,
    /// The datagram is damaged, or was encrypted with another key or for another cluster name.
    Unauthenticated,
    /// The datagram is a replay, or is older than the replay window.
    Replayed,
}

/// The kind of key with which a datagram is encrypted, as given in its header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Kind {
    /// The cluster key whose id begins with this byte.
    Cluster(u8),
    /// The key with which an invited backend encrypts its messages to balancers. Holds the digest of that backend's
    /// credential.
    ToBalancer(PassDigest),
    ToBackend,
    Mesh,
}

const CLUSTER: u8 = 0x58;
const TO_BALANCER: u8 = 0x59;
const TO_BACKEND: u8 = 0x5a;
const MESH: u8 = 0x5b;

/// Whether a datagram may come from a newer version of scrimp with another encryption format: it is long enough, but
/// its first byte is unknown.
pub(crate) fn may_be_newer(datagram: &[u8]) -> bool {
    datagram.len() >= HEADER_BYTES + TAG_BYTES && !(CLUSTER..=MESH).contains(&datagram[0])
}

impl Kind {
    /// Returns the first two bytes of an encrypted datagram, which identify the kind of key.
    fn bytes(self) -> [u8; 2] {
        match self {
            Self::Cluster(byte) => [CLUSTER, byte],
            Self::ToBalancer(_) => [TO_BALANCER, 0],
            Self::ToBackend => [TO_BACKEND, 0],
            Self::Mesh => [MESH, 0],
        }
    }

    /// Returns the secrets that may decrypt a datagram with this kind of key, each with the sender that it would
    /// authenticate.
    fn secrets(self, keyring: &Keyring) -> Vec<(Sender, [u8; 32])> {
        let with_secret = |sender: Sender| Some((sender, keyring.secret(sender.reply_seal())?));
        match self {
            Self::Cluster(byte) => {
                keyring.ids().filter(|id| id.0[0] == byte).map(Sender::Holder).filter_map(with_secret).collect()
            }
            Self::ToBalancer(pass) => keyring.ids().filter_map(|id| with_secret(Sender::Invited(pass, id))).collect(),
            Self::ToBackend => with_secret(Sender::Balancer).into_iter().collect(),
            Self::Mesh => keyring.mesh.iter().map(|key| (Sender::Mesh, key.0)).collect(),
        }
    }

    /// Returns the error for a datagram that is encrypted with a key of this kind which this node does not have.
    fn missing(self, keyring: &Keyring) -> OpenError {
        match self {
            Self::Cluster(_) if keyring.is_invited() => OpenError::NoClusterKey,
            Self::Cluster(_) => OpenError::UnknownKey,
            _ => OpenError::NotForThisNode,
        }
    }
}

/// Identifies an encryption session: the messages that one process encrypts with one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct SessionId {
    kind: Kind,
    random: [u8; SESSION_BYTES],
}

impl SessionId {
    /// Derives the encryption key of the session.
    fn key(&self, secret: &[u8; 32], keyring: &Keyring) -> LessSafeKey {
        let context = [&self.kind.bytes()[..], &self.random, keyring.cluster.as_str().as_bytes()];
        let bytes = derive(secret, "gossip session", &context);
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, &bytes).expect("32 bytes are an AES-256 key"))
    }
}

/// The state of an encryption session for outgoing messages.
struct SendSession {
    id: SessionId,
    secret: [u8; 32],
    key: LessSafeKey,
    counter: u32,
}

impl SendSession {
    /// Begins an encryption session with the key that `seal` selects. Returns `None` if this node does not have that
    /// key.
    fn begin(seal: Seal, keyring: &Keyring) -> Option<Self> {
        let secret = keyring.secret(seal)?;
        let kind = match seal {
            Seal::Cluster(id) => Kind::Cluster(id.0[0]),
            Seal::ToBalancer => Kind::ToBalancer(keyring.pass),
            Seal::ToBackend(..) => Kind::ToBackend,
            Seal::Mesh => Kind::Mesh,
        };

        let mut id = SessionId { kind, random: [0; SESSION_BYTES] };
        rand::fill(&mut id.random).expect("the system has random bytes");
        Some(Self { id, secret, key: id.key(&secret, keyring), counter: 0 })
    }
}

/// The state for decrypting the messages of another node's encryption session, and for rejecting replays of them.
struct ReceiveSession {
    sender: Sender,
    secret: [u8; 32],
    key: LessSafeKey,
    /// Whether this node still has the session's key. The session is kept without it, so that replays of earlier
    /// messages are still rejected if the key is added again.
    is_accepted: bool,
    window: Window,
    /// The value of [`Cipher::opened`] at the session's last message, for evicting the least recently used session.
    last_opened: u64,
}

/// A decrypted message, with its authenticated sender.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Opened<'a> {
    pub(crate) sender: Sender,
    pub(crate) message: &'a [u8],
}

/// Encrypts and decrypts the datagrams of one node, and rejects replays.
pub(crate) struct Cipher {
    keyring: Arc<Keyring>,
    sending: HashMap<Seal, SendSession>,
    receiving: HashMap<SessionId, ReceiveSession>,
    /// The number of sessions in `receiving` for each encryption key. The keys of invited backends are told apart by
    /// the backend's credential.
    shares: HashMap<Kind, usize>,
    /// The number of messages decrypted so far.
    opened: u64,
}

impl Cipher {
    pub(crate) fn new(keyring: Arc<Keyring>) -> Self {
        Self { keyring, sending: HashMap::new(), receiving: HashMap::new(), shares: HashMap::new(), opened: 0 }
    }

    /// Replaces the keys. The sessions of keys that remain continue.
    pub(crate) fn rekey(&mut self, keyring: Arc<Keyring>) {
        self.sending.retain(|seal, session| keyring.secret(*seal) == Some(session.secret));
        for session in self.receiving.values_mut() {
            session.is_accepted = keyring.accepts(session.sender, &session.secret);
        }
        self.keyring = keyring;
    }

    /// Discards the encryption sessions for sending, so that the next messages start new ones.
    pub(crate) fn begin_sessions(&mut self) {
        self.sending.clear();
    }

    /// Encrypts a message with the key that `seal` selects. Returns `None` if this node does not have that key.
    pub(crate) fn seal(&mut self, seal: Seal, message: &[u8]) -> Option<Vec<u8>> {
        if self.sending.len() > SESSIONS_MAX {
            self.begin_sessions();
        }

        let session = match self.sending.entry(seal) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(SendSession::begin(seal, &self.keyring)?),
        };

        session.counter += 1;
        let mut envelope = Vec::with_capacity(message.len() + OVERHEAD_BYTES);
        envelope.extend(session.id.kind.bytes());
        envelope.extend(session.id.random);
        envelope.extend(session.counter.to_be_bytes());
        if let Kind::ToBalancer(pass) = session.id.kind {
            envelope.extend(pass.0);
        }

        let header_bytes = envelope.len();
        envelope.extend(message);
        let (header, body) = envelope.split_at_mut(header_bytes);
        let tag = session.key.seal_in_place_separate_tag(nonce(session.counter), Aad::from(&*header), body);
        envelope.extend(tag.expect("a message is far below the limit of 64 GiB for AES-GCM-SIV").as_ref());

        // Close the session before its counter wraps around, because a nonce must never repeat.
        if session.counter == u32::MAX {
            self.sending.remove(&seal);
        }
        Some(envelope)
    }

    /// Decrypts an envelope in place and returns its content.
    pub(crate) fn open<'a>(&mut self, envelope: &'a mut [u8]) -> Result<Opened<'a>, OpenError> {
        let (header, sealed) = Header::split(envelope).ok_or(OpenError::Malformed)?;
        let kind = header.session.kind;

        let sender = match self.receiving.get_mut(&header.session) {
            Some(known) if !known.is_accepted => return Err(kind.missing(&self.keyring)),
            Some(known) if !known.window.is_new(header.counter.into()) => return Err(OpenError::Replayed),
            Some(known) => {
                header.open(&known.key, sealed)?;
                known.window.mark(header.counter.into());
                known.last_opened = self.opened;
                known.sender
            }
            None => self.open_first(&header, sealed)?,
        };

        self.opened += 1;
        Ok(Opened { sender, message: &sealed[..sealed.len() - TAG_BYTES] })
    }

    /// Decrypts the first message of a session. Only an authentic message creates a session, so forged datagrams cannot
    /// fill the memory.
    fn open_first(&mut self, header: &Header<'_>, sealed: &mut [u8]) -> Result<Sender, OpenError> {
        let kind = header.session.kind;
        let secrets = kind.secrets(&self.keyring);

        // Keep a copy if several keys may match, because a failed attempt destroys the ciphertext.
        let copy = if secrets.len() > 1 { sealed.to_vec() } else { Vec::new() };

        for (tried, (sender, secret)) in secrets.iter().copied().enumerate() {
            if tried > 0 {
                sealed.copy_from_slice(&copy);
            }

            let key = header.session.key(&secret, &self.keyring);
            if header.open(&key, sealed).is_ok() {
                let mut window = Window::default();
                window.mark(header.counter.into());
                let session =
                    ReceiveSession { sender, secret, key, is_accepted: true, window, last_opened: self.opened };
                self.make_room();
                self.receiving.insert(header.session, session);
                *self.shares.entry(kind).or_default() += 1;
                return Ok(sender);
            }
        }

        // A datagram between backends does not identify its (mesh) key. So if decryption fails, report a missing key
        // rather than a forgery: the sender may use a key that this node lacks.
        let is_missing = secrets.is_empty() || kind == Kind::Mesh;
        Err(if is_missing { kind.missing(&self.keyring) } else { OpenError::Unauthenticated })
    }

    /// Evicts the least recently used decryption session if the table of sessions is full. That loses the session's
    /// replay protection. So if one key has more than `SESSIONS_SHARE` sessions, one of those is evicted, and a flood
    /// under one key cannot expose other keys to replays.
    fn make_room(&mut self) {
        if self.receiving.len() < SESSIONS_MAX {
            return;
        }

        let largest = self.shares.iter().filter(|(_, count)| **count > SESSIONS_SHARE).max_by_key(|(_, count)| **count);
        let sessions = self.receiving.iter().filter(|(id, _)| largest.is_none_or(|(kind, _)| id.kind == *kind));
        let Some(oldest) = sessions.min_by_key(|(_, session)| session.last_opened).map(|(id, _)| *id) else { return };

        self.receiving.remove(&oldest);
        if let Entry::Occupied(mut share) = self.shares.entry(oldest.kind) {
            *share.get_mut() -= 1;
            if *share.get() == 0 {
                share.remove();
            }
        }
    }
}

/// The unencrypted header of an encrypted datagram.
struct Header<'a> {
    session: SessionId,
    counter: u32,
    bytes: &'a [u8],
}

impl<'a> Header<'a> {
    /// Splits an envelope into its header and the encrypted part.
    fn split(envelope: &'a mut [u8]) -> Option<(Self, &'a mut [u8])> {
        let (start, rest) = envelope.split_first_chunk::<2>()?;
        let (random, rest) = rest.split_first_chunk()?;
        let (counter, rest) = rest.split_first_chunk()?;
        let (kind, pass_bytes) = match *start {
            [CLUSTER, byte] => (Kind::Cluster(byte), 0),
            [TO_BALANCER, 0] => (Kind::ToBalancer(PassDigest(*rest.first_chunk()?)), size_of::<PassDigest>()),
            [TO_BACKEND, 0] => (Kind::ToBackend, 0),
            [MESH, 0] => (Kind::Mesh, 0),
            _ => return None,
        };

        let session = SessionId { kind, random: *random };
        let counter = u32::from_be_bytes(*counter);
        let (bytes, sealed) = envelope.split_at_mut_checked(HEADER_BYTES + pass_bytes)?;
        (sealed.len() >= TAG_BYTES).then_some((Self { session, counter, bytes }, sealed))
    }

    fn open(&self, key: &LessSafeKey, sealed: &mut [u8]) -> Result<(), OpenError> {
        match key.open_in_place(nonce(self.counter), Aad::from(self.bytes), sealed) {
            Ok(_) => Ok(()),
            Err(_) => Err(OpenError::Unauthenticated),
        }
    }
}

fn nonce(counter: u32) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[NONCE_LEN - 4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Encrypts and decrypts gossip datagrams without a network, for benchmarks.
#[cfg(feature = "testing")]
pub mod sealing {
    use std::sync::Arc;

    use scrimp_model::key::ClusterKey;

    use super::{Cipher, Keyring, OpenError, Seal};
    use crate::keyring::samples::holder;

    /// Encrypts messages with the first of its keys.
    pub struct Sender(Cipher, Seal);

    /// Decrypts datagrams, and rejects replays.
    pub struct Receiver(Cipher);

    fn cipher(cluster: &str, keys: &[ClusterKey]) -> Cipher {
        Cipher::new(Arc::new(Keyring::new(cluster.parse().expect("a valid cluster name"), holder("node", keys))))
    }

    impl Sender {
        /// Creates a sender with these keys.
        #[must_use]
        pub fn new(cluster: &str, keys: &[ClusterKey]) -> Self {
            Self(cipher(cluster, keys), Seal::Cluster(keys[0].id()))
        }

        /// Encrypts a message into a datagram.
        #[must_use]
        pub fn seal(&mut self, message: &[u8]) -> Vec<u8> {
            self.0.seal(self.1, message).unwrap_or_default()
        }
    }

    impl Receiver {
        /// Creates a receiver with these keys.
        #[must_use]
        pub fn new(cluster: &str, keys: &[ClusterKey]) -> Self {
            Self(cipher(cluster, keys))
        }

        /// Decrypts and verifies a datagram in place.
        ///
        /// # Errors
        /// Returns the reason if the datagram cannot be opened.
        pub fn open(&mut self, datagram: &mut [u8]) -> Result<(), &'static str> {
            self.0.open(datagram).map(drop).map_err(|refusal| match refusal {
                OpenError::Malformed => "malformed",
                OpenError::UnknownKey | OpenError::NoClusterKey | OpenError::NotForThisNode => "unknown key",
                OpenError::Unauthenticated => "unauthenticated",
                OpenError::Replayed => "replayed",
            })
        }
    }
}

#[cfg(test)]
mod tests;
