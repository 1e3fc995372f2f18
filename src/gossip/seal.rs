//! Authenticated encryption of datagrams and TCP frames with the cluster key. To "seal" is to encrypt, to "open" is to
//! decrypt and verify, and an "envelope" is the encrypted message. Forged, damaged, foreign and replayed messages are
//! rejected.
//!
//! ```text
//! offset  length
//!  0       1      version, 0x51
//!  1       1      the first byte of the key's id
//!  2      16      session: random, new for each key of a process
//! 18       8      counter, from 1
//! 26       …      ciphertext and its tag of 16 bytes (AES-256-GCM-SIV, RFC 8452). The plaintext is:
//!          1        number of key ids; 0 if the sender has only the key of this envelope
//!          4 each   ids of the keys that the sender can open, the preferred one first
//!          …        the message
//! ```
//!
//! The first 26 bytes and the channel are authenticated too. Each session has its own encryption key: HKDF-SHA256
//! (RFC 5869) of the cluster key, the session and the cluster's name. The counter is the nonce. So no pair of key and
//! nonce is used twice, however many nodes share the cluster key.
//!
//! Each message names the keys that its sender can open. Two nodes with a common key can therefore always communicate,
//! even if they prefer different ones, and a cluster can rotate its keys node by node in any order.
//!
//! This module does no I/O.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aws_lc_rs::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use aws_lc_rs::rand;
use scrimp_model::key::KeyId;
use scrimp_model::name::ClusterName;

pub use super::cluster_key::KEYS_MAX;
use super::cluster_key::Key;
pub(crate) use super::cluster_key::KeySet;
use super::replay::Window;
use scrimp_model::key::ClusterKey;

const VERSION: u8 = 0x51;
const SESSION_BYTES: usize = 16;
const HEADER_BYTES: usize = 2 + SESSION_BYTES + 8;
const TAG_BYTES: usize = 16;
const ID_BYTES: usize = 4;

/// Maximum number of bytes that encryption adds to a message.
pub(crate) const OVERHEAD_BYTES: usize = HEADER_BYTES + 1 + ID_BYTES * KEYS_MAX + TAG_BYTES;

/// Maximum number of remembered sessions of other nodes; the least recently used one is evicted. A node has one session
/// for each key.
const SESSIONS_MAX: usize = 8192;

/// The transport of a message. A message that was sealed for one transport does not open on the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Channel {
    Datagram = 0,
    Stream = 1,
}

/// Why a message cannot be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenError {
    /// The envelope is too short or has an unknown version.
    Malformed,
    /// The envelope names a key that this node does not have.
    UnknownKey,
    /// The envelope is damaged, or sealed with another key or for another cluster name.
    Unauthenticated,
    /// The envelope is a replay, or is older than the replay window.
    Replayed,
}

/// The cluster keys of a node. It seals with the first one if possible and opens messages under all of them.
#[derive(Debug, Clone)]
pub(crate) struct Keyring {
    cluster: ClusterName,
    keys: Vec<Arc<Key>>,
}

impl Keyring {
    /// Creates a keyring without duplicate keys. Without any key it uses a publicly known one. This is allowed only on
    /// loopback; it keeps clusters with different names apart and needs no second code path.
    pub(crate) fn new(cluster: ClusterName, keys: &[ClusterKey]) -> Self {
        let public = [ClusterKey([0; 32])];
        let keys = if keys.is_empty() { &public[..] } else { keys };
        let mut ring: Vec<Arc<Key>> = Vec::new();
        for key in keys.iter().take(KEYS_MAX) {
            if ring.iter().all(|known| known.secret != *key) {
                ring.push(Arc::new(Key::new(key)));
            }
        }
        Self { cluster, keys: ring }
    }

    /// Creates a keyring with other keys for the same cluster.
    pub(crate) fn with(&self, keys: &[ClusterKey]) -> Self {
        Self::new(self.cluster.clone(), keys)
    }

    /// Returns the ids of the keys in their order.
    pub(crate) fn ids(&self) -> KeySet {
        self.keys.iter().map(|key| key.id).collect()
    }

    /// Returns the keys in their order.
    pub(super) fn secrets(&self) -> impl Iterator<Item = &ClusterKey> {
        self.keys.iter().map(|key| &key.secret)
    }

    /// Returns the name of the cluster.
    pub(super) fn cluster(&self) -> &ClusterName {
        &self.cluster
    }

    /// Opens a frame from a stream. Replays need no check here, because each response repeats the random bytes of
    /// its request.
    pub(crate) fn open_frame<'a>(&self, envelope: &'a mut [u8]) -> Result<Opened<'a>, OpenError> {
        let ids = self.keys.iter().map(|key| key.id);
        try_keys(ids, envelope, |at, header, sealed| {
            let key = self.keys[at].session_key(&self.cluster, &header.session);
            header.open(Channel::Stream, &key, sealed)
        })
    }
}

/// Encrypts the messages of this process. All tasks share it.
pub(crate) struct Sealer {
    sessions: Vec<Arc<SendSession>>,
    /// The encoded list of this node's keys, which precedes each message.
    opens: Vec<u8>,
}

/// A session in which this process seals messages under one key.
struct SendSession {
    key: Arc<Key>,
    session_key: LessSafeKey,
    id: [u8; SESSION_BYTES],
    counter: AtomicU64,
}

impl Sealer {
    pub(crate) fn new(keyring: &Keyring) -> Self {
        Self { sessions: Vec::new(), opens: Vec::new() }.rekeyed(keyring)
    }

    /// Creates a sealer for another keyring. The sessions of keys that remain continue.
    pub(crate) fn rekeyed(&self, keyring: &Keyring) -> Self {
        let session = |key: &Arc<Key>| {
            let known = self.sessions.iter().find(|session| session.key.secret == key.secret);
            known.map_or_else(|| Arc::new(SendSession::new(Arc::clone(key), &keyring.cluster)), Arc::clone)
        };
        let ids = keyring.ids();
        let ids = if ids.as_slice().len() > 1 { ids.as_slice() } else { &[] };
        let mut opens = vec![ids.len() as u8];
        ids.iter().for_each(|id| opens.extend(id.0));
        Self { sessions: keyring.keys.iter().map(session).collect(), opens }
    }

    /// Returns the keys with which to seal a message for a node that opens the keys `opens`: the first common key, or
    /// simply the first if there is none. If the node's keys are unknown, returns all keys; the message is then sent
    /// once under each.
    pub(crate) fn keys_for(&self, opens: Option<&KeySet>) -> KeySet {
        let mut own = self.sessions.iter().map(|session| session.key.id);
        match opens {
            None => own.collect(),
            Some(opens) => {
                let shared = own.clone().find(|id| opens.as_slice().contains(id));
                shared.or_else(|| own.next()).into_iter().collect()
            }
        }
    }

    /// Seals a message with the key `with`, or with the first key if this node does not have that one.
    pub(crate) fn seal(&self, channel: Channel, with: KeyId, message: &[u8]) -> Vec<u8> {
        let session = self.sessions.iter().find(|session| session.key.id == with).unwrap_or(&self.sessions[0]);
        let counter = session.counter.fetch_add(1, Ordering::Relaxed);
        let mut envelope = Vec::with_capacity(message.len() + OVERHEAD_BYTES);
        envelope.extend([VERSION, session.key.id.0[0]]);
        envelope.extend(session.id);
        envelope.extend(counter.to_be_bytes());
        let additional = additional_data(channel, &envelope);
        envelope.extend(&self.opens);
        envelope.extend(message);
        let tag = session
            .session_key
            .seal_in_place_separate_tag(nonce(counter), additional, &mut envelope[HEADER_BYTES..])
            .expect("a message is far below the limit of 64 GiB for AES-GCM-SIV");
        envelope.extend(tag.as_ref());
        envelope
    }
}

impl SendSession {
    fn new(key: Arc<Key>, cluster: &ClusterName) -> Self {
        let mut id = [0; SESSION_BYTES];
        rand::fill(&mut id).expect("the system has random bytes");
        Self { session_key: key.session_key(cluster, &id), key, id, counter: AtomicU64::new(1) }
    }
}

/// An opened envelope.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Opened<'a> {
    pub(crate) message: &'a [u8],
    /// The key with which it was sealed.
    pub(crate) key: KeyId,
    /// The keys that its sender can open.
    pub(crate) accepted_keys: KeySet,
}

/// Decrypts the received messages of one channel, and rejects replays.
pub(crate) struct Opener {
    channel: Channel,
    cluster: ClusterName,
    keys: Vec<KeySessions>,
    /// Removed keys. If such a key is used again, replays of earlier messages must still be rejected.
    former: Vec<KeySessions>,
    /// The number of messages opened so far.
    opened: u64,
}

/// The sessions of other nodes under one key.
struct KeySessions {
    key: Arc<Key>,
    sessions: HashMap<[u8; SESSION_BYTES], ReceiveSession>,
}

struct ReceiveSession {
    key: LessSafeKey,
    window: Window,
    /// The value of [`Opener::opened`] at the last message.
    last_opened: u64,
}

impl Opener {
    pub(crate) fn new(channel: Channel, keyring: &Keyring) -> Self {
        let mut opener =
            Self { channel, cluster: keyring.cluster.clone(), keys: Vec::new(), former: Vec::new(), opened: 0 };
        opener.rekey(keyring);
        opener
    }

    /// Replaces the keys. Keeps the sessions of keys that remain.
    pub(crate) fn rekey(&mut self, keyring: &Keyring) {
        let mut known: Vec<KeySessions> = self.keys.drain(..).chain(self.former.drain(..)).collect();
        for key in &keyring.keys {
            let at = known.iter().position(|entry| entry.key.secret == key.secret);
            let entry = at
                .map_or_else(|| KeySessions { key: Arc::clone(key), sessions: HashMap::new() }, |at| known.remove(at));
            self.keys.push(entry);
        }
        // The keys that were removed last come first.
        known.truncate(KEYS_MAX);
        self.former = known;
    }

    /// Decrypts an envelope in place and returns its content.
    pub(crate) fn open<'a>(&mut self, envelope: &'a mut [u8]) -> Result<Opened<'a>, OpenError> {
        let Self { channel, cluster, keys, opened, .. } = self;
        let ids: KeySet = keys.iter().map(|entry| entry.key.id).collect();
        let mut is_new_session = false;
        let outcome = try_keys(ids.as_slice().iter().copied(), envelope, |at, header, sealed| {
            let KeySessions { key, sessions } = &mut keys[at];
            if let Some(known) = sessions.get_mut(&header.session) {
                if !known.window.is_new(header.counter) {
                    return Err(OpenError::Replayed);
                }
                header.open(*channel, &known.key, sealed)?;
                known.window.mark(header.counter);
                *opened += 1;
                known.last_opened = *opened;
                return Ok(());
            }
            let session_key = key.session_key(cluster, &header.session);
            header.open(*channel, &session_key, sealed)?;
            // Only authentic messages create a session, so random data cannot fill the memory.
            let mut window = Window::default();
            window.mark(header.counter);
            *opened += 1;
            sessions.insert(header.session, ReceiveSession { key: session_key, window, last_opened: *opened });
            is_new_session = true;
            Ok(())
        });
        if is_new_session {
            self.forget_oldest();
        }
        outcome
    }

    fn session_count(&self) -> usize {
        self.keys.iter().chain(&self.former).map(|entry| entry.sessions.len()).sum()
    }

    /// Evicts the least recently used session if there are more than `SESSIONS_MAX`.
    fn forget_oldest(&mut self) {
        if self.session_count() <= SESSIONS_MAX {
            return;
        }
        let all = self.keys.iter_mut().chain(&mut self.former);
        let oldest = |entry: &KeySessions| {
            let oldest = entry.sessions.iter().min_by_key(|(_, session)| session.last_opened);
            oldest.map(|(id, session)| (session.last_opened, *id))
        };
        let found = all.filter_map(|entry| Some((oldest(entry)?, entry))).min_by_key(|(oldest, _)| *oldest);
        found.map(|((_, id), entry)| entry.sessions.remove(&id));
    }
}

/// The unencrypted part of an envelope.
struct Header {
    key_id: u8,
    session: [u8; SESSION_BYTES],
    counter: u64,
    additional: [u8; HEADER_BYTES],
}

impl Header {
    /// Splits an envelope into its header and the encrypted part.
    fn split(envelope: &mut [u8]) -> Option<(Self, &mut [u8])> {
        let (additional, sealed) = envelope.split_first_chunk_mut::<HEADER_BYTES>()?;
        let additional = *additional;
        let (&[version, key_id], rest) = additional.split_first_chunk()?;
        let (session, rest) = rest.split_first_chunk()?;
        let counter = u64::from_be_bytes(*rest.first_chunk()?);
        let is_complete = version == VERSION && sealed.len() >= TAG_BYTES;
        is_complete.then_some((Self { key_id, session: *session, counter, additional }, sealed))
    }

    fn open(&self, channel: Channel, key: &LessSafeKey, sealed: &mut [u8]) -> Result<(), OpenError> {
        match key.open_in_place(nonce(self.counter), additional_data(channel, &self.additional), sealed) {
            Ok(_) => Ok(()),
            Err(_) => Err(OpenError::Unauthenticated),
        }
    }
}

/// Tries each key whose id begins with the byte in the envelope. That is rarely more than one; if it is, the ciphertext
/// is copied first, because a failed attempt destroys it.
fn try_keys<'a>(
    ids: impl Iterator<Item = KeyId> + Clone,
    envelope: &'a mut [u8],
    mut open: impl FnMut(usize, &Header, &mut [u8]) -> Result<(), OpenError>,
) -> Result<Opened<'a>, OpenError> {
    let (header, sealed) = Header::split(envelope).ok_or(OpenError::Malformed)?;
    let candidates = ids.enumerate().filter(|(_, id)| id.0[0] == header.key_id);
    let copy = if candidates.clone().count() > 1 { sealed.to_vec() } else { Vec::new() };
    let mut refusal = OpenError::UnknownKey;
    for (tried, (at, key)) in candidates.enumerate() {
        if tried > 0 {
            sealed.copy_from_slice(&copy);
        }
        match open(at, &header, sealed) {
            Ok(()) => return read_opened(key, &sealed[..sealed.len() - TAG_BYTES]),
            // A replay under one key is more informative than a failure to open under the other.
            Err(_) if refusal == OpenError::Replayed => {}
            Err(error) => refusal = error,
        }
    }
    Err(refusal)
}

/// Reads the decrypted part of an envelope.
fn read_opened(key: KeyId, bytes: &[u8]) -> Result<Opened<'_>, OpenError> {
    let (count, rest) = bytes.split_first().ok_or(OpenError::Malformed)?;
    let (ids, message) = rest.split_at_checked(usize::from(*count) * ID_BYTES).ok_or(OpenError::Malformed)?;
    let (ids, _) = ids.as_chunks::<ID_BYTES>();
    let accepted_keys =
        if ids.is_empty() { [key].into_iter().collect() } else { ids.iter().copied().map(KeyId).collect() };
    Ok(Opened { message, key, accepted_keys })
}

fn additional_data(channel: Channel, header: &[u8]) -> Aad<[u8; HEADER_BYTES + 1]> {
    let mut bytes = [0; HEADER_BYTES + 1];
    bytes[..HEADER_BYTES].copy_from_slice(header);
    bytes[HEADER_BYTES] = channel as u8;
    Aad::from(bytes)
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[NONCE_LEN - 8..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Encryption without a network, for benchmarks.
#[cfg(feature = "testing")]
pub mod sealing {
    use scrimp_model::key::KeyId;

    use super::{Channel, ClusterKey, Keyring, OpenError, Opener};

    /// Encrypts messages with the first of its keys.
    pub struct Sender(super::Sealer, KeyId);

    /// Decrypts datagrams, and rejects replays.
    pub struct Receiver(Opener);

    fn keyring(cluster: &str, keys: &[ClusterKey]) -> Keyring {
        Keyring::new(cluster.parse().expect("a valid cluster name"), keys)
    }

    impl Sender {
        /// Creates a sender with these keys.
        #[must_use]
        pub fn new(cluster: &str, keys: &[ClusterKey]) -> Self {
            let ring = keyring(cluster, keys);
            Self(super::Sealer::new(&ring), ring.ids().as_slice()[0])
        }

        /// Encrypts a message into a datagram.
        #[must_use]
        pub fn seal(&self, message: &[u8]) -> Vec<u8> {
            self.0.seal(Channel::Datagram, self.1, message)
        }
    }

    impl Receiver {
        /// Creates a receiver with these keys.
        #[must_use]
        pub fn new(cluster: &str, keys: &[ClusterKey]) -> Self {
            Self(Opener::new(Channel::Datagram, &keyring(cluster, keys)))
        }

        /// Decrypts and verifies a datagram in place.
        ///
        /// # Errors
        /// Returns the reason if the datagram cannot be opened.
        pub fn open(&mut self, datagram: &mut [u8]) -> Result<(), &'static str> {
            self.0.open(datagram).map(drop).map_err(|refusal| match refusal {
                OpenError::Malformed => "malformed",
                OpenError::UnknownKey => "unknown key",
                OpenError::Unauthenticated => "unauthenticated",
                OpenError::Replayed => "replayed",
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::hkdf;
    use proptest::prelude::*;

    use super::*;

    fn keyring(cluster: &str, keys: &[u8]) -> Keyring {
        let keys: Vec<_> = keys.iter().map(|byte| ClusterKey([*byte; 32])).collect();
        Keyring::new(cluster.parse().unwrap(), &keys)
    }

    /// A node that seals and opens datagrams.
    struct Node {
        sealer: Sealer,
        opener: Opener,
    }

    impl Node {
        fn new(cluster: &str, keys: &[u8]) -> Self {
            let ring = keyring(cluster, keys);
            Self { sealer: Sealer::new(&ring), opener: Opener::new(Channel::Datagram, &ring) }
        }

        fn rekey(&mut self, keys: &[u8]) {
            let ring = keyring("a", keys);
            self.sealer = self.sealer.rekeyed(&ring);
            self.opener.rekey(&ring);
        }

        /// Seals a datagram with the first key.
        fn seal(&self, message: &[u8]) -> Vec<u8> {
            self.seal_with(Channel::Datagram, 0, message)
        }

        fn seal_with(&self, channel: Channel, key: usize, message: &[u8]) -> Vec<u8> {
            self.sealer.seal(channel, self.sealer.sessions[key].key.id, message)
        }

        fn open(&mut self, envelope: &[u8]) -> Result<Vec<u8>, OpenError> {
            self.opener.open(&mut envelope.to_vec()).map(|opened| opened.message.to_vec())
        }
    }

    #[test]
    fn message_opens_only_once() {
        let mut node = Node::new("a", &[1]);
        let envelope = node.seal(b"hello");
        assert_eq!(envelope.len(), 5 + HEADER_BYTES + 1 + TAG_BYTES);
        assert!(!envelope.windows(5).any(|part| part == b"hello"));
        assert_eq!(node.open(&envelope), Ok(b"hello".to_vec()));
        assert_eq!(node.open(&envelope), Err(OpenError::Replayed));
        assert_eq!(Node::new("a", &[1, 2, 3, 4]).seal(b"hello").len(), 5 + OVERHEAD_BYTES);
    }

    #[test]
    fn damaged_or_truncated_envelope_is_refused() {
        let mut node = Node::new("a", &[1]);
        let envelope = node.seal(b"hello");
        for bit in 0..envelope.len() * 8 {
            let mut damaged = envelope.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(node.open(&damaged).is_err(), "bit {bit}");
        }
        for length in 0..envelope.len() {
            assert!(node.open(&envelope[..length]).is_err(), "{length} bytes");
        }
        assert_eq!(node.opener.session_count(), 0, "an envelope that is not authentic created a session");
        assert!(node.open(&envelope).is_ok());
    }

    #[test]
    fn envelope_opens_only_with_its_key_cluster_and_channel() {
        let node = Node::new("a", &[1]);
        let envelope = node.seal(b"hello");
        assert_eq!(Node::new("a", &[2]).open(&envelope), Err(OpenError::UnknownKey));
        assert_eq!(Node::new("b", &[1]).open(&envelope), Err(OpenError::Unauthenticated));
        let ring = keyring("a", &[1]);
        assert_eq!(ring.open_frame(&mut envelope.clone()), Err(OpenError::Unauthenticated));
        let frame = node.seal_with(Channel::Stream, 0, b"frame");
        assert_eq!(ring.open_frame(&mut frame.clone()).unwrap().message, b"frame");
        assert_eq!(Node::new("a", &[1]).open(&frame), Err(OpenError::Unauthenticated));
    }

    #[test]
    fn message_names_the_keys_of_its_sender() {
        let (old, new, mut both) = (Node::new("a", &[1]), Node::new("a", &[2, 1]), Node::new("a", &[2, 1]));
        let id = |byte: u8| ClusterKey([byte; 32]).id();
        let mut envelope = old.seal(b"x");
        let opened = both.opener.open(&mut envelope).unwrap();
        assert_eq!((opened.key, opened.accepted_keys.as_slice()), (id(1), &[id(1)][..]));
        assert_eq!(both.sealer.keys_for(Some(&opened.accepted_keys)).as_slice(), [id(1)]);
        let mut envelope = new.seal(b"x");
        let opened = both.opener.open(&mut envelope).unwrap();
        assert_eq!((opened.key, opened.accepted_keys.as_slice()), (id(2), &[id(2), id(1)][..]));
        assert_eq!(both.sealer.keys_for(Some(&opened.accepted_keys)).as_slice(), [id(2)]);
        assert_eq!(both.sealer.keys_for(None).as_slice(), [id(2), id(1)], "unknown keys of the receiver");
        let foreign = [id(9)].into_iter().collect();
        assert_eq!(both.sealer.keys_for(Some(&foreign)).as_slice(), [id(2)]);
        assert_eq!(Node::new("a", &[1]).open(&new.seal(b"x")), Err(OpenError::UnknownKey));
    }

    /// An envelope names its key by a single byte, which two keys may have in common.
    #[test]
    fn keys_with_equal_first_id_byte_both_open() {
        let first_bytes: Vec<u8> = (0..=255).map(|byte| ClusterKey([byte; 32]).id().0[0]).collect();
        let pairs = (0..=255_usize).flat_map(|a| (0..a).map(move |b| (a, b)));
        let (a, b) = pairs.clone().find(|(a, b)| first_bytes[*a] == first_bytes[*b]).unwrap();
        let keys = [a as u8, b as u8];
        assert_ne!(ClusterKey([keys[0]; 32]).id(), ClusterKey([keys[1]; 32]).id());
        let (sender, mut receiver) = (Node::new("a", &keys), Node::new("a", &keys));
        for _ in 0..3 {
            for key in [0, 1] {
                let envelope = sender.seal_with(Channel::Datagram, key, b"hello");
                assert_eq!(receiver.open(&envelope), Ok(b"hello".to_vec()));
                assert_eq!(receiver.open(&envelope), Err(OpenError::Replayed));
                let mut damaged = envelope;
                damaged[HEADER_BYTES] ^= 1;
                damaged[HEADER_BYTES - 1] = 200;
                assert_eq!(receiver.open(&damaged), Err(OpenError::Unauthenticated));
                let frame = sender.seal_with(Channel::Stream, key, b"frame");
                assert_eq!(keyring("a", &keys).open_frame(&mut frame.clone()).unwrap().message, b"frame");
            }
        }
        assert_eq!(receiver.opener.session_count(), 2);
    }

    #[test]
    fn replay_is_refused_after_key_changes() {
        let (sender, mut receiver) = (Node::new("a", &[1]), Node::new("a", &[1]));
        let recorded = sender.seal(b"x");
        assert!(receiver.open(&recorded).is_ok());
        for keys in [&[1, 2][..], &[2, 1], &[3, 4, 2, 1]] {
            receiver.rekey(keys);
            assert_eq!(receiver.open(&recorded), Err(OpenError::Replayed), "{keys:?}");
        }
        receiver.rekey(&[2]);
        assert_eq!(receiver.open(&recorded), Err(OpenError::UnknownKey));
        receiver.rekey(&[2, 1]);
        assert_eq!(receiver.open(&recorded), Err(OpenError::Replayed), "the key was removed and added again");
        assert!(receiver.open(&sender.seal(b"y")).is_ok());
        for key in 10..40 {
            receiver.rekey(&[key]);
        }
        assert!(receiver.opener.former.len() <= KEYS_MAX, "{} removed keys are kept", receiver.opener.former.len());
    }

    #[test]
    fn session_ends_only_with_its_key() {
        let mut sender = Node::new("a", &[1]);
        let session = |node: &Node| node.sealer.sessions[0].id;
        let first = session(&sender);
        sender.rekey(&[1, 2]);
        assert_eq!(session(&sender), first);
        sender.rekey(&[2, 1]);
        assert_ne!(session(&sender), first);
        sender.rekey(&[1]);
        assert_eq!(session(&sender), first);
        assert_eq!(sender.sealer.opens, [0], "a node with a single key does not name it");
    }

    #[test]
    fn duplicate_key_counts_once() {
        assert_eq!(keyring("a", &[1, 2, 1]).ids(), keyring("a", &[1, 2]).ids());
    }

    #[test]
    fn key_derivation_matches_hkdf() {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, b"scrimp cluster key").extract(&[7; 32]);
        let mut expected = [0; 32];
        secret.expand(&[b"scrimp key id"], hkdf::HKDF_SHA256).unwrap().fill(&mut expected).unwrap();
        assert_eq!(ClusterKey([7; 32]).id().0, expected[..4]);
    }

    #[test]
    fn number_of_sessions_is_limited() {
        let ring = keyring("a", &[1]);
        let mut opener = Opener::new(Channel::Datagram, &ring);
        let with = ring.ids().as_slice()[0];
        for _ in 0..SESSIONS_MAX + 10 {
            let sealer = Sealer::new(&ring);
            assert!(opener.open(&mut sealer.seal(Channel::Datagram, with, b"x")).is_ok());
        }
        assert_eq!(opener.session_count(), SESSIONS_MAX);
    }

    #[test]
    fn authentic_message_with_truncated_key_list_is_malformed() {
        for bytes in [&[][..], &[1, 0, 0, 0], &[255; 255]] {
            assert_eq!(read_opened(KeyId::default(), bytes), Err(OpenError::Malformed));
        }
        let many: Vec<u8> = [&[9][..], &[3; 36], b"x"].concat();
        let opened = read_opened(KeyId::default(), &many).unwrap();
        assert_eq!((opened.accepted_keys.as_slice().len(), opened.message), (KEYS_MAX, &b"x"[..]));
    }

    /// Nodes that all send datagrams to each other.
    struct Cluster {
        nodes: Vec<Node>,
        rings: Vec<Vec<u8>>,
        /// `opens[a][b]`: the keys of `b`, as far as `a` knows them from datagrams.
        opens: Vec<Vec<Option<KeySet>>>,
    }

    impl Cluster {
        /// Sends a message under each key that `from` chooses for `to`. At least one of the datagrams must open.
        fn send(&mut self, from: usize, to: usize) -> Result<(), TestCaseError> {
            let opens = self.opens[from][to];
            let keys = self.nodes[from].sealer.keys_for(opens.as_ref());
            let mut received = 0;
            for key in keys.as_slice() {
                let mut envelope = self.nodes[from].sealer.seal(Channel::Datagram, *key, b"hello");
                if let Ok(opened) = self.nodes[to].opener.open(&mut envelope) {
                    prop_assert_eq!(opened.message, b"hello");
                    self.opens[to][from] = Some(opened.accepted_keys);
                    received += 1;
                }
            }
            prop_assert!(received > 0, "{} {:?} to {} {:?}", from, &self.rings[from], to, &self.rings[to]);
            Ok(())
        }

        fn share(a: &[u8], b: &[u8]) -> bool {
            a.iter().any(|key| b.contains(key))
        }

        /// Gives a node other keys if it still has one in common with each other node. It then sends a message to all.
        fn change(&mut self, at: usize, ring: Vec<u8>) -> Result<bool, TestCaseError> {
            let is_allowed = (0..self.rings.len()).all(|other| other == at || Self::share(&ring, &self.rings[other]));
            if is_allowed && !ring.is_empty() && ring.len() <= KEYS_MAX {
                self.nodes[at].rekey(&ring);
                self.rings[at] = ring;
                for other in (0..self.rings.len()).filter(|other| *other != at) {
                    self.send(at, other)?;
                }
            }
            Ok(is_allowed)
        }
    }

    proptest! {
        /// Random nodes add, prefer and remove keys. As long as each two have a common key, they can communicate.
        #[test]
        fn nodes_with_common_key_always_communicate(
            steps in proptest::collection::vec((0..5_usize, 0..3_u8, 1..6_u8, 0..5_usize, 0..5_usize), 1..120),
        ) {
            let mut cluster = Cluster {
                nodes: (0..5).map(|_| Node::new("a", &[1])).collect(),
                rings: vec![vec![1]; 5],
                opens: vec![vec![None; 5]; 5],
            };
            for (at, step, key, from, to) in steps {
                let mut ring = cluster.rings[at].clone();
                let position = ring.iter().position(|known| *known == key);
                match (step, position) {
                    (0, None) => ring.push(key),
                    (1, Some(position)) => ring.swap(0, position),
                    (2, Some(position)) => drop(ring.remove(position)),
                    _ => {}
                }
                cluster.change(at, ring)?;
                if from != to {
                    cluster.send(from, to)?;
                }
            }
        }
    }
}
