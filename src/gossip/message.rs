//! Messages between nodes, after decryption: a header ([`Stamp`]) and a body ([`Message`]). This module does no I/O.

use std::net::SocketAddr;

use bytes::{Buf, BufMut};
use scrimp_model::document::{DocumentDigest, Topic};
use scrimp_model::member::NodeId;

use super::codec::{get_address, put_address};

/// The header of every message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// The id of the sender.
    pub(crate) node: NodeId,
    /// Identifies the intended receiver by a part of its node id, which changes each time that node restarts.
    pub(crate) to: Tag,
    /// The address that the sender advertises.
    pub(crate) addr: SocketAddr,
    /// The version of the sender's member record (its description of itself). From this, a receiver notices that it has
    /// missed an update.
    pub(crate) version: u32,
}

/// The length of the longest message header: the kind of message (1), the sender's id (8), the receiver's tag (4), an
/// IPv6 address with its port (19), the version of the sender's member record (4) and a forwarding prefix ([`Hop`], 9).
pub(crate) const STAMP_BYTES_MAX: usize = 1 + 8 + 4 + 19 + 4 + 9;

/// The first byte of a [`Hop::To`].
const HOP_TO: u8 = 0x80;

/// The first byte of a [`Hop::Through`].
const HOP_THROUGH: u8 = 0x81;

/// Precedes a message that a balancer forwards from one backend to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hop {
    /// Asks the receiving balancer to forward the message to the backend with this id.
    To(NodeId),
    /// Marks a message that the balancer with this id has forwarded.
    Through(NodeId),
}

/// Prepends the forwarding prefix `hop` to an encoded message.
pub(crate) fn wrap(hop: Hop, message: &[u8]) -> Vec<u8> {
    let (kind, node) = match hop {
        Hop::To(node) => (HOP_TO, node),
        Hop::Through(node) => (HOP_THROUGH, node),
    };
    [&[kind][..], &node.0.to_be_bytes(), message].concat()
}

/// Splits a packet into its forwarding prefix and the encoded message. Returns `None` if it has no such prefix.
pub(crate) fn split_hop(mut bytes: &[u8]) -> Option<(Hop, &[u8])> {
    let hop = match bytes.try_get_u8().ok()? {
        HOP_TO => Hop::To,
        HOP_THROUGH => Hop::Through,
        _ => return None,
    };
    Some((hop(NodeId(bytes.try_get_u64().ok()?)), bytes))
}

/// Identifies the receiver of a message by half of its [`NodeId`], which is random and new at each start. A node only
/// handles messages with its own tag, so replaying messages from before its start has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tag(u32);

impl Tag {
    /// The wildcard tag, which every node accepts. It is used only for join requests, and for the credential that a
    /// backend sends before its first join request.
    pub(crate) const ANY: Self = Self(0);

    pub(crate) fn of(node: NodeId) -> Self {
        let half = (node.0 & u64::from(u32::MAX)) as u32;
        // Tag 0 is reserved as the wildcard, so a real id whose lower half is 0 gets tag 1.
        Self(if node == NodeId(0) { 0 } else { half.max(1) })
    }
}

/// The body of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Message<'a> {
    /// A packet of foca, which implements the SWIM protocol.
    Swim(&'a [u8]),
    /// A packet of the SWIM library `foca`, with a shortened header: see [`super::codec::shorten`].
    ShortSwim(&'a [u8]),
    /// Requests the receiver's member record (its description of itself).
    RecordRequest,
    /// Contains the sender's member record (its description of itself). The receiver acknowledges it.
    Record(&'a [u8]),
    /// Acknowledges that this version of the receiver's member record has arrived.
    RecordAck(u32),
    /// Tests whether the receiver is reachable. The reply repeats the number.
    EchoRequest(u32),
    /// Replies to an echo request, with its number.
    EchoReply(u32),
    /// Replies to a join request. The newcomer learns the sender's id from the header and can then join.
    JoinReply,
    /// Tells a joining node that its join request came from this address, which differs from the address that it
    /// advertises.
    ObservedAddress(SocketAddr),
    /// Requests from a balancer the current addresses of the other balancer with this id.
    AddressRequest(NodeId),
    /// Replies to an address request with one address of the balancer with this id.
    OtherAddress(NodeId, SocketAddr),
    /// Tells the receiver that the cluster knows a node at its address with a later start time (epoch), given here.
    /// Either the receiver's clock went back, or another node uses the same address.
    NewerEpoch(u64),
    /// Reports to a backend which problems the sender, a balancer, has with its applications.
    Feedback(&'a [u8]),
    /// Sent by a balancer to request the receiver's list of applications over TCP, because the list did not fit into
    /// the receiver's member record.
    AppsRequest,
    /// Requests more tunnel connections from a backend. The number says how many clients wait for one.
    SpareRequest(u16),
    /// Requests the time of the receiver's clock.
    TimeRequest,
    /// The time of the sender's clock in Unix seconds.
    Time(u64),
    /// Tells a balancer the digest of the sender's current list of shared documents on one topic, such as certificates
    /// or routes.
    Index(Topic, DocumentDigest),
    /// Sends a balancer a backend's pass (credential), and the secret which proves that the backend owns its node id.
    Pass(&'a [u8]),
    /// Requests the pass (credential) of an invited backend. The header gives the backend the balancer's current node
    /// id, which it needs to address its reply.
    PassRequest,
    /// Notifies an invited backend that the sender, a balancer, does not accept its key.
    Refused(Refusal),
    /// Gives a backend the mesh key, with which invited backends encrypt messages to each other, and the list of the
    /// other balancers.
    Mesh(&'a [u8]),
    /// Acknowledges this version of a balancer's [`Message::Mesh`].
    MeshAck(u32),
}

/// Why a balancer does not accept the key of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The backend was removed with `scrimp revoke`.
    Removed,
    /// The cluster key from which the backend's key is derived was deleted.
    KeyDeleted,
    /// The balancer knows too many other backends that have joined with the same reusable invitation.
    InvitationFull,
}

impl Message<'_> {
    /// Returns the first byte of the encoded message. [`decode`] has the inverse mapping.
    fn kind(self) -> u8 {
        match self {
            Self::Swim(_) => 0,
            Self::RecordRequest => 1,
            Self::Record(_) => 2,
            Self::RecordAck(_) => 3,
            Self::EchoRequest(_) => 4,
            Self::EchoReply(_) => 5,
            Self::JoinReply => 6,
            Self::NewerEpoch(_) => 7,
            Self::ObservedAddress(_) => 8,
            Self::Feedback(_) => 9,
            Self::TimeRequest => 10,
            Self::Time(_) => 11,
            Self::Index(..) => 12,
            Self::AppsRequest => 20,
            Self::SpareRequest(_) => 24,
            Self::AddressRequest(_) => 32,
            Self::OtherAddress(..) => 33,
            Self::ShortSwim(_) => 34,
            Self::Pass(_) => 48,
            Self::PassRequest => 49,
            Self::Refused(Refusal::Removed) => 50,
            Self::Refused(Refusal::KeyDeleted) => 51,
            Self::Refused(Refusal::InvitationFull) => 54,
            Self::Mesh(_) => 52,
            Self::MeshAck(_) => 53,
        }
    }

    fn put_body(self, bytes: &mut Vec<u8>) {
        match self {
            Self::Swim(body)
            | Self::ShortSwim(body)
            | Self::Pass(body)
            | Self::Mesh(body)
            | Self::Record(body)
            | Self::Feedback(body) => bytes.put_slice(body),
            Self::RecordAck(number) | Self::MeshAck(number) | Self::EchoRequest(number) | Self::EchoReply(number) => {
                bytes.put_u32(number);
            }
            Self::SpareRequest(waiting) => bytes.put_u16(waiting),
            Self::NewerEpoch(number) | Self::Time(number) => bytes.put_u64(number),
            Self::ObservedAddress(addr) => put_address(bytes, addr),
            Self::AddressRequest(node) => bytes.put_u64(node.0),
            Self::OtherAddress(node, addr) => {
                bytes.put_u64(node.0);
                put_address(bytes, addr);
            }
            Self::Index(topic, digest) => {
                bytes.put_u8(topic as u8);
                bytes.put_slice(&digest);
            }
            Self::AppsRequest
            | Self::RecordRequest
            | Self::PassRequest
            | Self::Refused(_)
            | Self::JoinReply
            | Self::TimeRequest => {}
        }
    }
}

/// Encodes a header and a message.
pub(crate) fn encode(stamp: &Stamp, message: Message<'_>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(STAMP_BYTES_MAX + 64);

    bytes.put_u8(message.kind());
    bytes.put_u64(stamp.node.0);
    bytes.put_u32(stamp.to.0);
    put_address(&mut bytes, stamp.addr);
    bytes.put_u32(stamp.version);

    message.put_body(&mut bytes);
    bytes
}

/// Decodes a header. Also returns the kind of the message, and its body.
pub(crate) fn decode_stamp(mut bytes: &[u8]) -> Option<(Stamp, u8, &[u8])> {
    let kind = bytes.try_get_u8().ok()?;
    let stamp = Stamp {
        node: NodeId(bytes.try_get_u64().ok()?),
        to: Tag(bytes.try_get_u32().ok()?),
        addr: get_address(&mut bytes).ok()?,
        version: bytes.try_get_u32().ok()?,
    };
    Some((stamp, kind, bytes))
}

/// Decodes a header and a message, and ignores trailing bytes. Returns `None` if the message is malformed or of an
/// unknown kind.
pub(crate) fn decode(bytes: &[u8]) -> Option<(Stamp, Message<'_>)> {
    let (stamp, kind, mut bytes) = decode_stamp(bytes)?;
    let message = match kind {
        0 => Message::Swim(bytes),
        1 => Message::RecordRequest,
        2 => Message::Record(bytes),
        3 if bytes.len() >= 4 => Message::RecordAck(bytes.get_u32()),
        4 if bytes.len() >= 4 => Message::EchoRequest(bytes.get_u32()),
        5 if bytes.len() >= 4 => Message::EchoReply(bytes.get_u32()),
        6 => Message::JoinReply,
        7 if bytes.len() >= 8 => Message::NewerEpoch(bytes.get_u64()),
        8 => Message::ObservedAddress(get_address(&mut bytes).ok()?),
        9 => Message::Feedback(bytes),
        10 => Message::TimeRequest,
        11 if bytes.len() >= 8 => Message::Time(bytes.get_u64()),
        12 => Message::Index(Topic::from_byte(*bytes.first()?)?, *bytes.get(1..)?.first_chunk()?),
        20 => Message::AppsRequest,
        24 if bytes.len() >= 2 => Message::SpareRequest(bytes.get_u16()),
        32 if bytes.len() >= 8 => Message::AddressRequest(NodeId(bytes.get_u64())),
        33 if bytes.len() > 8 => Message::OtherAddress(NodeId(bytes.get_u64()), get_address(&mut bytes).ok()?),
        34 => Message::ShortSwim(bytes),
        48 => Message::Pass(bytes),
        49 => Message::PassRequest,
        50 => Message::Refused(Refusal::Removed),
        51 => Message::Refused(Refusal::KeyDeleted),
        54 => Message::Refused(Refusal::InvitationFull),
        52 => Message::Mesh(bytes),
        53 if bytes.len() >= 4 => Message::MeshAck(bytes.get_u32()),
        _ => return None,
    };
    Some((stamp, message))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_unknown_node_has_the_tag_any() {
        assert_eq!(Tag::of(NodeId(0)), Tag::ANY);
        assert_ne!(Tag::of(NodeId(1 << 32)), Tag::ANY);
        assert_ne!(Tag::of(NodeId(1)), Tag::of(NodeId(2)));
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            let _ = decode(&bytes);
        }
    }
}
