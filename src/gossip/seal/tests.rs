//! Tests of the authenticated encryption of gossip messages.

use scrimp_model::key::{ClusterKey, KeyId};
use scrimp_model::pass::{Credentials, Removals};

use super::*;
use crate::keyring::MeshKey;
use crate::keyring::samples::{holder, invited, keys};

fn keyring(cluster: &str, credentials: Arc<Credentials>, mesh: &[u8]) -> Arc<Keyring> {
    let mut keyring = Keyring::new(cluster.parse().unwrap(), credentials);
    keyring.mesh = mesh.iter().map(|byte| MeshKey([*byte; 32])).collect();
    Arc::new(keyring)
}

fn balancer(cluster_keys: &[u8]) -> Cipher {
    Cipher::new(keyring("a", holder("lb", &keys(cluster_keys)), &[]))
}

fn backend(name: &str, mesh: &[u8]) -> Cipher {
    Cipher::new(keyring("a", invited(name, 1), mesh))
}

fn id(byte: u8) -> KeyId {
    ClusterKey([byte; 32]).id()
}

fn open(cipher: &mut Cipher, envelope: &[u8]) -> Result<Sender, OpenError> {
    let mut envelope = envelope.to_vec();
    cipher.open(&mut envelope).inspect(|opened| assert_eq!(opened.message, b"hello")).map(|opened| opened.sender)
}

/// Returns a test case for each kind of encryption key: the key's selector, a message encrypted with it, a cipher that
/// can decrypt the message, and the sender that decryption must report.
fn each_kind() -> Vec<(Seal, Vec<u8>, Cipher, Sender)> {
    let web = invited("web", 1).pass.digest();
    let cases = [
        (balancer(&[1]), Seal::Cluster(id(1)), balancer(&[2, 1]), Sender::Holder(id(1))),
        (backend("web", &[]), Seal::ToBalancer, balancer(&[2, 1]), Sender::Invited(web, id(1))),
        (balancer(&[2, 1]), Seal::ToBackend(web, id(1)), backend("web", &[]), Sender::Balancer),
        (backend("web", &[5]), Seal::Mesh, backend("db", &[6, 5]), Sender::Mesh),
    ];
    cases
        .into_iter()
        .map(|(mut from, seal, to, sender)| (seal, from.seal(seal, b"hello").unwrap(), to, sender))
        .collect()
}

#[test]
fn message_opens_only_once_and_names_its_sender() {
    for (seal, envelope, mut receiver, sender) in each_kind() {
        assert_eq!(envelope.len(), 5 + overhead_bytes(seal));
        assert!(!envelope.windows(5).any(|part| part == b"hello"));
        assert_eq!(open(&mut receiver, &envelope), Ok(sender));
        assert_eq!(open(&mut receiver, &envelope), Err(OpenError::Replayed));
    }
}

#[test]
fn damaged_or_truncated_envelope_is_refused() {
    for (seal, envelope, mut receiver, _) in each_kind() {
        for bit in 0..envelope.len() * 8 {
            let mut damaged = envelope.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(open(&mut receiver, &damaged).is_err(), "{seal:?}, bit {bit}");
        }
        for length in 0..envelope.len() {
            assert!(open(&mut receiver, &envelope[..length]).is_err(), "{seal:?}, {length} bytes");
        }

        assert!(receiver.receiving.is_empty(), "an envelope that is not authentic created a session");
        assert!(open(&mut receiver, &envelope).is_ok());
    }
}

#[test]
fn envelope_opens_only_with_its_key_and_cluster() {
    let envelope = balancer(&[1]).seal(Seal::Cluster(id(1)), b"hello").unwrap();
    assert_eq!(open(&mut balancer(&[2]), &envelope), Err(OpenError::UnknownKey));
    assert_eq!(open(&mut backend("web", &[1]), &envelope), Err(OpenError::NoClusterKey));

    let mut other_cluster = Cipher::new(keyring("b", holder("lb", &keys(&[1])), &[]));
    assert_eq!(open(&mut other_cluster, &envelope), Err(OpenError::Unauthenticated));
}

/// An encrypted message identifies its key by only one byte of the key's id, so in one of 256 key rotations the old and
/// the new key look the same.
#[test]
fn keys_whose_ids_share_the_first_byte_are_not_confused() {
    let old = 3;
    let new = 6;
    assert_eq!(id(old).0[0], id(new).0[0]);

    for (key, other) in [(old, new), (new, old)] {
        let mut sender = balancer(&[key]);
        let mut receiver = balancer(&[new, old]);
        let [first, second] = [(); 2].map(|()| sender.seal(Seal::Cluster(id(key)), b"hello").unwrap());
        assert_eq!(open(&mut receiver, &first), Ok(Sender::Holder(id(key))));
        assert_eq!(open(&mut balancer(&[other]), &first), Err(OpenError::Unauthenticated));

        receiver.rekey(keyring("a", holder("lb", &keys(&[other])), &[]));
        assert_eq!(open(&mut receiver, &second), Err(OpenError::UnknownKey), "a session has outlived its key");
    }
}

#[test]
fn backend_key_is_of_no_use_for_another_node() {
    let mut thief = backend("thief", &[5]);
    let web = invited("web", 1).pass.digest();
    for seal in [Seal::Cluster(id(1)), Seal::ToBackend(web, id(1))] {
        assert_eq!(thief.seal(seal, b"hello"), None);
    }

    for (seal, envelope, ..) in each_kind().into_iter().filter(|(seal, ..)| *seal != Seal::Mesh) {
        assert!(open(&mut thief, &envelope).is_err(), "{seal:?}");
    }

    let changed = Credentials { pass: Arc::clone(&invited("web", 1).pass), ..Credentials::clone(&invited("thief", 1)) };
    let forged = Cipher::new(keyring("a", Arc::new(changed), &[])).seal(Seal::ToBalancer, b"hello").unwrap();
    assert_eq!(open(&mut balancer(&[1]), &forged), Err(OpenError::Unauthenticated));
}

#[test]
fn replay_is_refused_after_key_changes() {
    let mut sender = backend("web", &[]);
    let mut receiver = balancer(&[1]);
    let rekey = |cipher: &mut Cipher, bytes: &[u8]| cipher.rekey(keyring("a", holder("lb", &keys(bytes)), &[]));
    let recorded = sender.seal(Seal::ToBalancer, b"hello").unwrap();
    assert!(open(&mut receiver, &recorded).is_ok());

    rekey(&mut receiver, &[2]);
    let next = sender.seal(Seal::ToBalancer, b"hello").unwrap();
    assert!(open(&mut receiver, &next).is_err(), "a session has outlived its key");

    rekey(&mut receiver, &[2, 1]);
    assert_eq!(open(&mut receiver, &recorded), Err(OpenError::Replayed), "the key was removed and added again");
    assert!(open(&mut receiver, &next).is_ok());
}

#[test]
fn session_ends_before_its_counter_repeats() {
    let mut sender = balancer(&[1]);
    let mut receiver = balancer(&[1]);
    let seal = Seal::Cluster(id(1));
    sender.seal(seal, b"hello").unwrap();
    sender.sending.get_mut(&seal).unwrap().counter = u32::MAX - 1;

    for _ in 0..2 {
        assert!(open(&mut receiver, &sender.seal(seal, b"hello").unwrap()).is_ok());
    }
    assert_eq!(receiver.receiving.len(), 2);
}

#[test]
fn number_of_sessions_is_limited() {
    let mut sender = balancer(&[1]);
    let mut receiver = balancer(&[1]);
    let seal = Seal::Cluster(id(1));

    for _ in 0..SESSIONS_MAX + 10 {
        sender.begin_sessions();
        assert!(open(&mut receiver, &sender.seal(seal, b"hello").unwrap()).is_ok());
    }
    assert_eq!(receiver.receiving.len(), SESSIONS_MAX);
}

#[test]
fn flood_of_sessions_evicts_only_those_of_its_key() {
    let mut thief = backend("thief", &[5]);
    let web = invited("web", 1).pass.digest();
    let to_balancer = vec![(backend("web", &[]), Seal::ToBalancer), (balancer(&[1]), Seal::Cluster(id(1)))];
    let to_backend = vec![(balancer(&[1]), Seal::ToBackend(web, id(1)))];

    for (mut receiver, flood, mut honest) in
        [(balancer(&[1]), Seal::ToBalancer, to_balancer), (backend("web", &[5]), Seal::Mesh, to_backend)]
    {
        let mut recorded = Vec::new();
        for sessions in [SESSIONS_MAX + 10, 10] {
            for (sender, seal) in &mut honest {
                sender.begin_sessions();
                recorded.push(sender.seal(*seal, b"hello").unwrap());
                assert!(open(&mut receiver, recorded.last().unwrap()).is_ok());
            }
            for _ in 0..sessions {
                thief.begin_sessions();
                assert!(open(&mut receiver, &thief.seal(flood, b"hello").unwrap()).is_ok());
            }
        }

        for envelope in recorded {
            assert_eq!(open(&mut receiver, &envelope), Err(OpenError::Replayed), "{flood:?}");
        }
        assert_eq!((receiver.receiving.len(), receiver.shares.values().sum::<usize>()), (SESSIONS_MAX, SESSIONS_MAX));
    }
}

#[test]
fn mesh_key_changes_with_removals_and_keys_but_not_their_order() {
    let none = Removals::default();
    let one = crate::keyring::samples::removal("web");
    let key = MeshKey::of(&keys(&[2, 1]), &none);
    assert_eq!(key, MeshKey::of(&keys(&[1, 2]), &none));
    assert_ne!(key, MeshKey::of(&keys(&[2]), &none));
    assert_ne!(key, MeshKey::of(&keys(&[2, 1]), &one));
}

#[test]
fn envelopes_match_the_vectors() {
    use scrimp_model::member::NodeId;
    use scrimp_model::testing::{self, CLUSTER_KEY, vector_bytes};

    use crate::message::{Message, Stamp, Tag, encode};

    let web = Arc::new(testing::backend());
    let node = crate::identity::RunSecret([3; 16]).node();
    assert_eq!(vector_bytes("key id"), CLUSTER_KEY.id().0);
    assert_eq!(vector_bytes("pass"), web.pass.encode());
    assert_eq!(vector_bytes("pass digest"), web.pass.digest().0);
    assert_eq!(vector_bytes("backend key"), web.key.0);
    assert_eq!(vector_bytes("node id"), node.0.to_be_bytes());

    let stamp = Stamp { node, to: Tag::of(NodeId(0x5566_7788)), addr: ([10, 0, 0, 11], 7377).into(), version: 1 };
    let message = encode(&stamp, Message::EchoRequest(7));
    assert_eq!(vector_bytes("message"), message);

    let lb = holder("lb", &[CLUSTER_KEY]);
    for (name, sender, seal) in [
        ("envelope 0x58", &lb, Seal::Cluster(CLUSTER_KEY.id())),
        ("envelope 0x59", &web, Seal::ToBalancer),
        ("envelope 0x5a", &lb, Seal::ToBackend(web.pass.digest(), CLUSTER_KEY.id())),
        ("envelope 0x5b", &web, Seal::Mesh),
    ] {
        let mut cipher = Cipher::new(keyring("shop", Arc::clone(sender), &[5]));
        let mut session = SendSession::begin(seal, &cipher.keyring).unwrap();
        session.id.random = [4; SESSION_BYTES];
        session.key = session.id.key(&session.secret, &cipher.keyring);
        cipher.sending.insert(seal, session);

        assert_eq!(Some(vector_bytes(name)), cipher.seal(seal, &message), "{name}");
    }
}
